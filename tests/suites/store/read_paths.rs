//! The fast paths of `read_committed` and `Table::iter`, against the simple loop and against what was written.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;

use redrive::batch::{BatchBuilder, BatchFrame, Compression, EndTransactionMarker, NewRecord};
use redrive::log::ReadUpTo;
use redrive::store::{Record, Store, StoreError, Topic, TopicConfig};
use redrive::types::ProducerId;
use redrive::{Isolation, Offset};
use redrive_tests::logs::Rng;
use redrive_tests::scale::{scaled, scratch_dir};

use super::support::{DIR, Outcome, in_memory};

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
        let codecs = &[Compression::None, Compression::Lz4][..=seed as usize % 2];
        let committed = write_random_log(rng, &topic, codecs)?;
        let end = topic.offsets(0)?.end;

        let mut paged = Vec::new();
        let mut next = 0;
        while next < end {
            let mut records = topic.read_committed(0, next..)?;
            let page = collect(records.by_ref().take(*rng.pick(&[1, 7, 100])))?;
            let mut simple = topic.partition(0)?.log().records(Offset(next), Isolation::ReadCommitted);
            for fast in &page {
                let record = simple.next()?.ok_or("a record")?;
                assert_eq!(
                    (record.offset.0, record.value),
                    (fast.offset, fast.value.as_deref()),
                    "seed {seed}"
                );
            }
            paged.extend(page);
            next = records.next_offset();
        }
        assert!(paged == committed, "seed {seed}");

        for _ in 0..10 {
            let start = rng.below(end as u64) as i64;
            let range = start..start + rng.below(2000) as i64;
            let expected = committed.iter().filter(|record| range.contains(&record.offset));
            assert!(
                collect(topic.read_committed(0, range.clone())?)?.iter().eq(expected),
                "seed {seed}, {range:?}"
            );
        }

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
            assert!(frame.size() < 8400 && frame.verify().is_ok());
            assert_eq!(frame.base_sequence(), next);
            next += frame.records_count();
        }
        assert_eq!(collect(topic.read_committed(0, ..)?)?.len(), count as usize);
        // In one batch, a record would take at least 114 bytes.
        assert!(partition.log().size() < u64::from(count) * 115);
    }
    Ok(())
}

#[test]
fn later_pages_of_a_large_batch_do_not_read_it_again_until_one_has_finished_it() -> Outcome {
    let dir = scratch_dir()?;
    let store = Store::open(&dir)?;
    let topic = store.topic("events", TopicConfig::partitions(1).set("compression.type", "lz4"))?;
    commit_many(&store, &topic, 1000)?;
    assert_eq!(collect(topic.read_committed(0, 100..200)?)?.len(), 100);

    // Damage shows whether the stored batch is read.
    let segment = dir.path().join("events-0/00000000000000000000.log");
    std::fs::File::options().write(true).open(segment)?.write_all_at(b"damage", 100)?;
    let rest = collect(topic.read_committed(0, 200..)?)?;
    assert_eq!((rest.len(), &rest[0].value), (800, &Some(vec![200; 100])));
    assert!(collect(topic.read_committed(0, 200..)?).is_err_and(|error| error.to_string().contains("CRC")));
    Ok(())
}
