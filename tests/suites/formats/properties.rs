//! Seeded property tests of the codecs, checked against the independent encoder and the reference decoder.

use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use redrive::batch::{BatchBuilder, BatchFrame, Compression, Decompressor, Limits, NewRecord};
use redrive::transaction_log::{Key, Value, encode_key};
use redrive::types::Offset;
use redrive_tests::logs::{self, BatchSpec, Codec, RecordSpec, TopicPartitions, TransactionValue};
use redrive_tests::naive;
use redrive_tests::scale::scaled;

use crate::support::{HEADER_BYTES, MAGIC_AT};

/// Random or compressible bytes, with lengths on both sides of the one-byte varint limits.
fn bytes() -> BoxedStrategy<Vec<u8>> {
    prop_oneof![vec(any::<u8>(), 0..20), (any::<u8>(), 0..300_usize).prop_map(|(byte, len)| vec![byte; len])]
        .boxed()
}

prop_compose! {
    fn record()(
        timestamp_delta in -(1_i64 << 40)..1 << 40,
        offset_delta in 1..10_000,
        key in option::of(bytes()),
        value in option::of(bytes()),
        headers in vec((vec(b'a'..=b'z', 0..8), option::of(bytes())), 0..3),
    ) -> RecordSpec {
        RecordSpec { attributes: 0, timestamp_delta, offset_delta, key, value, headers }
    }
}

prop_compose! {
    fn batch()(
        base_offset in 0..i64::MAX / 2,
        partition_leader_epoch in 0..i32::MAX,
        codec in select(Codec::ALL.to_vec()),
        mut records in vec(record(), 1..8),
    ) -> BatchSpec {
        // Each record was drawn with its distance from the previous one. The first record is the batch's base.
        records[0].offset_delta = 0;
        records[0].timestamp_delta = 0;
        for n in 1..records.len() {
            records[n].offset_delta += records[n - 1].offset_delta;
        }
        BatchSpec { base_offset, partition_leader_epoch, codec, records, ..BatchSpec::default() }
    }
}

prop_compose! {
    /// A value in a state that may have partitions, with tags that this version does not know.
    fn value()(
        version in 0..=1_i16,
        status in 1..=3_i8,
        (producer_id, producer_epoch, transaction_timeout_ms) in any::<(i64, i16, i32)>(),
        (last_update_timestamp_ms, start_timestamp_ms) in any::<(i64, i64)>(),
        topics in btree_map(vec(b'a'..=b'z', 1..150), vec(any::<i32>(), 1..150), 0..4),
        tags in btree_map(4..100_000_u32, bytes(), 0..3),
    ) -> TransactionValue {
        let topic = |(topic, partition_ids)| TopicPartitions { topic, partition_ids, tags: Vec::new() };
        TransactionValue {
            version,
            producer_id,
            producer_epoch,
            transaction_timeout_ms,
            status,
            partitions: Some(topics.into_iter().map(topic).collect()),
            last_update_timestamp_ms,
            start_timestamp_ms,
            tags: tags.into_iter().collect(),
            trailing: Vec::new(),
        }
    }
}

fn decode(bytes: &[u8], spec: &BatchSpec) -> Option<Vec<RecordSpec>> {
    let batch = BatchFrame::new(bytes).ok()?.verify().ok()?;
    let mut decompressor = Decompressor::new();
    let records = batch.records(&mut decompressor, &Limits::default()).ok()?;
    records
        .map(|record| {
            let record = record.ok()?;
            Some(RecordSpec {
                attributes: 0,
                timestamp_delta: record.timestamp - spec.base_timestamp,
                offset_delta: (record.offset.0 - spec.base_offset) as i32,
                key: record.key.map(Vec::from),
                value: record.value.map(Vec::from),
                headers: record
                    .headers()
                    .map(|header| (header.key.to_vec(), header.value.map(Vec::from)))
                    .collect(),
            })
        })
        .collect()
}

fn encode(spec: &BatchSpec) -> Vec<u8> {
    let mut builder = BatchBuilder::new(Offset(spec.base_offset));
    builder.leader_epoch(spec.partition_leader_epoch);
    builder.compression(Compression::from_id(spec.codec.id() as u8).expect("a codec"));
    for record in &spec.records {
        let headers: Vec<_> =
            record.headers.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();
        let new = NewRecord {
            timestamp: spec.base_timestamp + record.timestamp_delta,
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers: &headers,
        };
        builder.push_at(Offset(spec.base_offset + i64::from(record.offset_delta)), &new).expect("a record");
    }
    builder.build().expect("a batch")
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: scaled(128, 10_000),
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn batches_decode_to_their_records(spec in batch()) {
        prop_assert_eq!(decode(&spec.encode(), &spec), Some(spec.records));
    }

    #[test]
    fn built_batches_match_the_reference(spec in batch()) {
        let built = encode(&spec);
        let plain = BatchSpec { codec: Codec::None, ..spec };
        let expected = plain.encode();
        let reference = naive::next_batch(&built, built.len() as u64).expect("valid").expect("a batch");
        prop_assert_eq!(&reference.decompress(1 << 20).expect("a payload")[..], &expected[HEADER_BYTES..]);
        prop_assert_eq!(encode(&plain), expected);
    }

    #[test]
    fn truncated_and_corrupt_batches_are_refused(spec in batch(), at: Index, flip in 1..=u8::MAX) {
        let mut bytes = spec.encode();
        prop_assert_eq!(decode(&bytes[..at.index(bytes.len())], &spec), None);

        // The CRC does not cover the fields before the magic byte.
        *at.get_mut(&mut bytes[MAGIC_AT..]) ^= flip;
        prop_assert_eq!(decode(&bytes, &spec), None);
    }

    #[test]
    fn keys_match_the_reference(id in bytes(), at: Index) {
        let mut key = Vec::new();
        encode_key(&id, &mut key).expect("a short id");
        prop_assert_eq!(&key, &logs::encode_key(0, &id));
        prop_assert_eq!(Key::parse(&key), Ok(Key::TransactionalId(&id)));
        prop_assert!(Key::parse(&key[..at.index(key.len())]).is_err());
    }

    #[test]
    fn values_round_trip_and_truncated_ones_are_refused(value in value(), at: Index) {
        let bytes = value.encode();
        let Ok(Value::Known(fields)) = Value::parse(&bytes) else { panic!("not decoded") };
        prop_assert_eq!(fields.producer_id.0, value.producer_id);
        prop_assert_eq!(fields.last_update_timestamp_ms, value.last_update_timestamp_ms);
        prop_assert_eq!(fields.start_timestamp_ms, value.start_timestamp_ms);

        let mut again = Vec::new();
        let metadata = fields.transaction().expect("a transaction").to_metadata();
        metadata.encode(fields.version, &mut again).expect("encoded");
        prop_assert_eq!(&again, &bytes);

        prop_assert!(Value::parse(&bytes[..at.index(bytes.len())]).is_err());
    }
}
