//! The fast paths of `read_committed` and `Table::iter`, against the simple loop and against what was written.

use std::collections::BTreeMap;
use std::path::Path;

use redrive::batch::{BatchBuilder, BatchFrame, Compression, EndTransactionMarker, NewRecord};
use redrive::log::ReadUpTo;
use redrive::store::{Record, Store, StoreError, Topic, TopicConfig};
use redrive::types::ProducerId;
use redrive::{Isolation, Offset};
use redrive_tests::logs::Rng;
use redrive_tests::scale::{scaled, scratch_dir};

use super::layout::{HEADER_BYTES, LEADER_EPOCH_AT};
use super::support::{DIR, Outcome, flip_in_file, in_memory};

const PRODUCERS: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Written {
    offset: i64,
    timestamp: i64,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: usize,
}

fn collect(records: impl Iterator<Item = Result<Record, StoreError>>) -> Result<Vec<Written>, StoreError> {
    let written = |record: Record| Written {
        offset: record.offset(),
        timestamp: record.timestamp(),
        key: record.key().map(<[u8]>::to_vec),
        value: record.value().map(<[u8]>::to_vec),
        headers: record.headers().count(),
    };
    records.map(|record| record.map(written)).collect()
}

/// Appends interleaved transactions with gaps, and returns the committed records.
fn write_random_log(rng: &mut Rng, topic: &Topic, codecs: &[Compression]) -> Outcome<Vec<Written>> {
    const STEPS: usize = 60;
    let partition = topic.partition(0)?;
    let mut open = vec![Vec::new(); PRODUCERS];
    let mut committed = Vec::new();
    let mut offset = 0;
    for step in 0..STEPS + PRODUCERS {
        offset += rng.pick(&[0, 0, 0, 0, 3, 700]);
        // The last steps end the transaction of each producer.
        let producer = step.checked_sub(STEPS).unwrap_or_else(|| rng.below(PRODUCERS as u64) as usize);
        let mut batch = BatchBuilder::new(Offset(offset));
        batch.leader_epoch(0).transactional();

        if step >= STEPS || rng.once_in(3) {
            let marker = EndTransactionMarker { committed: !rng.once_in(3), coordinator_epoch: 0 };
            batch.producer(ProducerId(producer as i64), 0, -1).control().push_marker(1, marker)?;
            committed.extend(open[producer].drain(..).filter(|_| marker.committed));
            offset += 1;
        } else {
            batch.producer(ProducerId(producer as i64), 0, 0).compression(*rng.pick(codecs));
            for _ in 0..*rng.pick(&[1, 1, 2, 10, 400]) {
                let key = (!rng.once_in(10)).then(|| rng.below(5000).to_string().into_bytes());
                let value = (!rng.once_in(10)).then(|| vec![offset as u8; rng.below(150) as usize]);
                let headers = &[(&b"name"[..], None); 2][..*rng.pick(&[0, 0, 0, 2])];
                let timestamp = *rng.pick(&[1, 2, 5000, 1 << 40]);
                batch.push(&NewRecord {
                    timestamp,
                    key: key.as_deref(),
                    value: value.as_deref(),
                    headers,
                })?;
                open[producer].push(Written { offset, timestamp, key, value, headers: headers.len() });
                offset += 1;
            }
        }
        partition.append_as_follower(&batch.build()?)?;
    }

    partition.log().sync()?;
    partition.set_high_watermark(Offset(offset))?;
    committed.sort();
    Ok(committed)
}

#[test]
fn pages_ranges_and_tables_of_a_random_log_have_its_committed_records() -> Outcome {
    for seed in 0..scaled(8, 300) {
        let rng = &mut Rng::new(seed);
        let store = in_memory().replicated().open(DIR)?;
        let config = TopicConfig::partitions(1).set("segment.bytes", 100_000).set("segment.ms", i64::MAX);
        let topic = store.topic("events", config)?;
        let codecs: &[_] =
            if seed % 2 == 1 { &[Compression::None, Compression::Lz4] } else { &[Compression::None] };
        let committed = write_random_log(rng, &topic, codecs)?;
        let end = topic.offsets(0)?.end;

        // Pages of random sizes agree with `Log::records`, and add up to the whole log.
        let mut paged = Vec::new();
        let mut next = 0;
        while next < end {
            let mut records = topic.read_committed(0, next..)?;
            let page = collect(records.by_ref().take(*rng.pick(&[1, 7, 100])))?;
            let mut simple = topic.partition(0)?.log().records(Offset(next), Isolation::ReadCommitted);
            for fast in &page {
                let record = simple.next()?.ok_or("no record")?;
                assert_eq!(record.offset.0, fast.offset, "seed {seed}");
                assert_eq!(record.value, fast.value.as_deref(), "seed {seed}");
            }
            paged.extend(page);
            next = records.next_offset();
        }
        assert!(paged == committed, "seed {seed}");

        // A range has exactly the committed records within it.
        for _ in 0..10 {
            let start = rng.below(end as u64) as i64;
            let range = start..start + rng.below(2000) as i64;
            let expected = committed.iter().filter(|record| range.contains(&record.offset));
            assert!(
                collect(topic.read_committed(0, range.clone())?)?.iter().eq(expected),
                "seed {seed}, {range:?}"
            );
        }

        // A table has the latest record of each key, unless that is a tombstone.
        let latest = BTreeMap::from_iter(committed.iter().map(|record| (&record.key, record.offset)));
        let is_live = |record: &&Written| {
            record.key.is_some() && record.value.is_some() && latest[&record.key] == record.offset
        };
        assert!(collect(topic.table()?.iter()?)?.iter().eq(committed.iter().filter(is_live)), "seed {seed}");
    }
    Ok(())
}

fn commit_many(store: &Store, topic: &Topic, count: u32) -> Outcome {
    let mut txn = store.producer("writer")?.begin()?;
    for number in 0..count {
        txn.send(topic, 0, number.to_be_bytes(), [number as u8; 100])?;
    }

    // The transaction finds its own write in a later batch.
    assert_eq!(txn.get(&topic.table()?, 200_u32.to_be_bytes())?.as_deref(), Some(&[200; 100][..]));
    Ok(txn.commit()?)
}

#[test]
fn a_large_commit_is_stored_as_small_batches_with_consecutive_sequences() -> Outcome {
    for count in [500, 20_000] {
        let store = in_memory().open(DIR)?;
        let topic = store.topic("events", TopicConfig::partitions(1))?;
        commit_many(&store, &topic, count)?;

        let partition = topic.partition(0)?;
        let mut next = 0;
        while next < count as i32 {
            let read = partition.log().read(Offset(next.into()), 1, ReadUpTo::LastStable, true)?;
            let frame = BatchFrame::new(&read.bytes)?;
            assert!(frame.size() < 8400);
            assert!(frame.verify().is_ok());
            assert_eq!(frame.base_sequence(), next);
            next += frame.records_count();
        }

        assert_eq!(collect(topic.read_committed(0, ..)?)?.len(), count as usize);
        // In one batch, a record would take at least 114 bytes.
        assert!(partition.log().size() < u64::from(count) * 115);
    }
    Ok(())
}

/// Changes one byte of the first segment.
fn flip(dir: &Path, position: u64, bits: u8) -> Outcome {
    flip_in_file(&dir.join("events-0/00000000000000000000.log"), position as usize, bits)
}

/// Opens a follower whose topic has batches of so many records.
fn follower(dir: &Path, codec: Compression, counts: &[u32]) -> Outcome<Topic> {
    let topic = Store::options().replicated().open(dir)?.topic("events", TopicConfig::partitions(1))?;
    let partition = topic.partition(0)?;
    for count in counts {
        let mut batch = BatchBuilder::new(partition.log().log_end_offset());
        batch.leader_epoch(0).compression(codec);
        for number in 0..*count {
            batch.push(&NewRecord {
                timestamp: 1,
                value: Some(&[number as u8; 100]),
                ..NewRecord::default()
            })?;
        }
        partition.append_as_follower(&batch.build()?)?;
    }
    partition.log().sync()?;
    partition.set_high_watermark(partition.log().log_end_offset())?;
    Ok(topic)
}

#[test]
fn later_pages_of_a_large_batch_check_only_their_own_records_until_one_has_finished_it() -> Outcome {
    for codec in [Compression::None, Compression::Lz4] {
        let dir = scratch_dir()?;
        let topic = follower(dir.path(), codec, &[1000])?;
        let read = |offsets| collect(topic.read_committed(0, offsets)?);

        assert_eq!([read(100..150)?.len(), read(150..200)?.len()], [50, 50]);

        // Damage near the start shows which reads check those bytes. A decompressed copy is still intact.
        flip(dir.path(), 250, 1)?;
        assert_eq!(read(1..2).is_ok(), codec == Compression::Lz4);
        let rest = read(200..1000)?;
        assert_eq!(rest.len(), 800);
        assert_eq!(rest[0].value, Some(vec![200; 100]));

        // That read has finished the batch, so the next one checks all of it again.
        assert!(read(200..1000).is_err_and(|error| error.to_string().contains("CRC")));
    }
    Ok(())
}

#[test]
fn a_flipped_length_or_base_offset_under_an_open_log_is_reported_with_its_place() -> Outcome {
    // Ten records of 109 bytes.
    const BATCH_BYTES: u64 = HEADER_BYTES as u64 + 10 * 109;
    const OFFSET_AND_LENGTH_BITS: u64 = 8 * LEADER_EPOCH_AT as u64;
    let dir = scratch_dir()?;
    let topic = follower(dir.path(), Compression::None, &[10; 12])?;

    for (batch, bit) in (0..12).flat_map(|batch| (0..OFFSET_AND_LENGTH_BITS).map(move |bit| (batch, bit))) {
        let position = batch * BATCH_BYTES;
        flip(dir.path(), position + bit / 8, 1 << (bit % 8))?;

        let mut records = topic.read_committed(0, ..)?;
        let error = collect(records.by_ref()).expect_err("a corrupt batch").to_string();
        assert!(error.contains(&format!("at offset {}, byte {position}:", 10 * batch)), "bit {bit}: {error}");
        assert_eq!(records.next_offset(), 10 * batch as i64);
        flip(dir.path(), position + bit / 8, 1 << (bit % 8))?;
    }

    // A follower can truncate such a batch, after which the one before it is the last.
    flip(dir.path(), 8 * BATCH_BYTES + 5, 1)?;
    topic.partition(0)?.truncate_to(Offset(80))?;
    assert_eq!(collect(topic.read_committed(0, ..)?)?.len(), 80);
    flip(dir.path(), 7 * BATCH_BYTES + 5, 1)?;
    assert!(collect(topic.read_committed(0, ..)?).is_err());
    Ok(())
}
