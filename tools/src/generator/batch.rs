//! Encodes generated `__transaction_state` records, in batches like those that a coordinator appends. Partition lists
//! are encoded in advance, so a state change allocates nothing.

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::internals::CoordinatorBatches;
use redrive::transaction_log::{TransactionState, ValueVersion, encode_key};
use redrive::types::Offset;

const NO_PRODUCER_ID: i64 = -1;

/// The tags of a value's tagged fields.
const TAG_PREVIOUS_PRODUCER_ID: u8 = 0;
const TAG_NEXT_PRODUCER_ID: u8 = 1;
const TAG_CLIENT_VERSION: u8 = 2;

/// The state that a coordinator stores for an id (Kafka's TxnTransitMetadata).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StateImage<'a> {
    pub(super) version: ValueVersion,
    pub(super) producer_id: i64,
    pub(super) producer_epoch: i16,
    pub(super) timeout_ms: i32,
    pub(super) state: TransactionState,
    /// The field `transactionPartitions`, encoded for the version.
    pub(super) partitions: &'a [u8],
    pub(super) last_update_ms: i64,
    pub(super) start_ms: i64,
    /// This field and those below exist only in version 1. A producer id of −1 means none.
    pub(super) previous_producer_id: i64,
    pub(super) next_producer_id: i64,
    pub(super) client_version: i16,
}

impl StateImage<'_> {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.version.code().to_be_bytes());
        out.extend_from_slice(&self.producer_id.to_be_bytes());
        out.extend_from_slice(&self.producer_epoch.to_be_bytes());
        out.extend_from_slice(&self.timeout_ms.to_be_bytes());
        out.extend_from_slice(&self.state.code().to_be_bytes());
        out.extend_from_slice(self.partitions);
        out.extend_from_slice(&self.last_update_ms.to_be_bytes());
        out.extend_from_slice(&self.start_ms.to_be_bytes());
        if self.version == ValueVersion::V0 {
            return;
        }

        // Version 1 ends with the number of tagged fields, and then each field's tag, size and value.
        let has_previous = self.previous_producer_id != NO_PRODUCER_ID;
        let has_next = self.next_producer_id != NO_PRODUCER_ID;
        let has_client_version = self.client_version != 0;
        out.push(u8::from(has_previous) + u8::from(has_next) + u8::from(has_client_version));
        if has_previous {
            out.extend_from_slice(&[TAG_PREVIOUS_PRODUCER_ID, size_of::<i64>() as u8]);
            out.extend_from_slice(&self.previous_producer_id.to_be_bytes());
        }
        if has_next {
            out.extend_from_slice(&[TAG_NEXT_PRODUCER_ID, size_of::<i64>() as u8]);
            out.extend_from_slice(&self.next_producer_id.to_be_bytes());
        }
        if has_client_version {
            out.extend_from_slice(&[TAG_CLIENT_VERSION, size_of::<i16>() as u8]);
            out.extend_from_slice(&self.client_version.to_be_bytes());
        }
    }
}

/// Encodes each state change as one batch.
pub(super) struct StateEncoder {
    batches: CoordinatorBatches,
    value: Vec<u8>,
    pub(super) leader_epoch: i32,
}

impl StateEncoder {
    pub(super) fn new(leader_epoch: i32) -> Self {
        Self { batches: CoordinatorBatches::new(Offset(0), leader_epoch), value: Vec::new(), leader_epoch }
    }

    pub(super) fn encode(
        &mut self,
        offset: i64,
        timestamp_ms: i64,
        key: &[u8],
        image: &StateImage<'_>,
    ) -> &[u8] {
        self.value.clear();
        image.write(&mut self.value);
        self.batches.restart(Offset(offset), self.leader_epoch);
        self.batches.push(timestamp_ms, key, Some(&self.value)).expect("ids and topics are short");
        self.batches.bytes()
    }
}

/// Appends one batch with a tombstone for each key, as a coordinator does when ids expire.
pub(super) fn write_tombstones(
    out: &mut Vec<u8>,
    offset: i64,
    leader_epoch: i32,
    timestamp_ms: i64,
    keys: &[Vec<u8>],
) {
    let mut builder = BatchBuilder::new(Offset(offset));
    builder.leader_epoch(leader_epoch);
    for key in keys {
        let record = NewRecord { timestamp: timestamp_ms, key: Some(key), value: None, headers: &[] };
        builder.push(&record).expect("a hundred short keys fit into a batch");
    }
    out.extend_from_slice(&builder.build().expect("no codec, and few bytes"));
}

/// Overwrites `key` with the record key of a transactional id.
pub(super) fn set_key(key: &mut Vec<u8>, id: &[u8]) {
    key.clear();
    encode_key(id, key).expect("ids are shorter than 32 KiB");
}

#[cfg(test)]
mod tests {
    use redrive::batch::{BatchFrame, Decompressor, Limits};
    use redrive::transaction_log::{TransactionMetadata, Value};
    use redrive::types::ProducerId;

    use super::*;

    /// Encodes the same record through `TransactionMetadata` and `BatchBuilder`.
    fn by_the_engine(offset: i64, timestamp: i64, key: &[u8], image: &StateImage<'_>) -> Vec<u8> {
        let metadata = TransactionMetadata {
            producer_id: ProducerId(image.producer_id),
            producer_epoch: image.producer_epoch,
            transaction_timeout_ms: image.timeout_ms,
            state: image.state,
            partitions: (image.state != TransactionState::Empty).then(Vec::new),
            last_update_timestamp_ms: image.last_update_ms,
            start_timestamp_ms: image.start_ms,
            previous_producer_id: ProducerId(image.previous_producer_id),
            next_producer_id: ProducerId(image.next_producer_id),
            next_producer_epoch: -1,
            client_transaction_version: image.client_version,
            unknown_tagged_fields: Vec::new(),
        };
        let mut value = Vec::new();
        metadata.encode(image.version, &mut value).unwrap();
        let mut builder = BatchBuilder::new(Offset(offset));
        builder.leader_epoch(5);
        builder.push(&NewRecord { timestamp, key: Some(key), value: Some(&value), headers: &[] }).unwrap();
        builder.build().unwrap()
    }

    #[test]
    fn batches_equal_those_of_the_engines_builder() {
        let mut image = StateImage {
            version: ValueVersion::V1,
            producer_id: 1007,
            producer_epoch: 32_766,
            timeout_ms: 60_000,
            state: TransactionState::CompleteCommit,
            partitions: &[1],
            last_update_ms: 1_700_000_000_123,
            start_ms: 1_700_000_000_000,
            previous_producer_id: 1007,
            next_producer_id: -1,
            client_version: 2,
        };
        for id_bytes in [1, 36, 58, 59, 60, 61, 300, 9000] {
            for (previous, next, client) in [(1007, -1, 2), (-1, -1, 0), (7, 9, 2), (-1, 9, 0)] {
                let mut key = Vec::new();
                set_key(&mut key, &vec![b'x'; id_bytes]);
                image.previous_producer_id = previous;
                image.next_producer_id = next;
                image.client_version = client;
                let out = StateEncoder::new(5).encode(1 << 40, 1_700_000_000_125, &key, &image).to_vec();
                assert_eq!(out, by_the_engine(1 << 40, 1_700_000_000_125, &key, &image), "{image:?}");
            }
        }

        let mut key = Vec::new();
        set_key(&mut key, b"id");
        let image = StateImage {
            version: ValueVersion::V0,
            state: TransactionState::Empty,
            partitions: &[255; 4],
            start_ms: -1,
            previous_producer_id: -1,
            client_version: 0,
            ..image
        };
        let out =
            StateEncoder::new(5).encode(0, 3, &key, &StateImage { next_producer_id: -1, ..image }).to_vec();
        assert_eq!(out, by_the_engine(0, 3, &key, &StateImage { next_producer_id: -1, ..image }));
    }

    #[test]
    fn tombstones_in_a_batch_have_consecutive_offsets() {
        let keys: Vec<Vec<u8>> = (0..70u8)
            .map(|n| {
                let mut key = Vec::new();
                set_key(&mut key, &[n]);
                key
            })
            .collect();
        let mut out = Vec::new();
        write_tombstones(&mut out, 40, 3, 1000, &keys);
        let (frame, rest) = BatchFrame::parse(&out).unwrap();
        assert!(rest.is_empty());
        let mut decompressor = Decompressor::new();
        let records = frame.verify().unwrap().records(&mut decompressor, &Limits::default()).unwrap();
        for (n, record) in records.enumerate() {
            let record = record.unwrap();
            assert_eq!((record.offset.0, record.value), (40 + n as i64, None));
            assert_eq!(record.key, Some(&keys[n][..]));
        }
        assert!(Value::parse(&[]).is_err());
    }
}
