//! The single pass that `redrive profile` makes over a loaded log, against a plain reader and the map's entries.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;

use redrive::Error;
use redrive::Offset;
use redrive::internals::inspect::IdHistory;
use redrive::internals::{LogWalk, ValueOutline};
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive::replay::{Cancel, IoChoice, IoUsed};
use redrive::transaction_log::{Key, Value, decode_utf8};
use redrive_tests::harness::replay::{PARTITION, Root, run_one};
use redrive_tests::logs::{BatchSpec, Rng, SegmentFile, Shape, TransactionValue, encode_key, random_log};
use redrive_tests::scale::{scaled, scratch_dir};

use super::support::{TORN_TAIL, batch_starts, offset_checkpoint, segment_of};

const MODES: [(IoChoice, IoUsed); 2] = [(IoChoice::Mmap, IoUsed::Mmap), (IoChoice::Pread, IoUsed::Pread)];

fn parsed_outline(value: &[u8]) -> Option<ValueOutline> {
    let Value::Known(fields) = Value::parse(value).unwrap() else { return None };
    Some(ValueOutline {
        partitions: fields.partitions().into_iter().flatten().flat_map(|topic| topic.partition_ids()).count()
            as u64,
        transaction_timeout_ms: fields.transaction_timeout_ms,
        last_update_timestamp_ms: fields.last_update_timestamp_ms,
        start_timestamp_ms: fields.start_timestamp_ms,
    })
}

/// A record, as the walk or the plain reader reports it.
#[derive(PartialEq)]
struct Visited {
    position: u64,
    offset: Offset,
    timestamp: i64,
    size: usize,
    id: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    outline: Option<ValueOutline>,
}

/// Asserts that a walk visits the records of a plain reader, and marks those of the map. Returns the number of live records.
fn assert_walk_is_right(root: &Root, what: &str) -> usize {
    let dir = scratch_dir().unwrap();
    root.on_disk(dir.path());
    let log_dir = LogDir::open(Arc::new(FileSystem), dir.path()).unwrap();
    let (listing, _) = log_dir.listing(&log_dir.partitions()[0]).unwrap();
    let cancel = Cancel::new();

    let mut live = 0;
    for (choice, io) in MODES {
        let outcome = run_one(&redrive::replay(dir.path()).unwrap().io(choice));
        let map = outcome.map().unwrap_or_else(|| panic!("{what}: {:?}", outcome.error()));

        let mut expected = Vec::new();
        let read =
            IdHistory::new(&FileSystem, &listing).until(&outcome).each_record(|record, _, position| {
                let id = match Key::parse(record.key.unwrap()).unwrap() {
                    Key::TransactionalId(id) => Some(id.to_vec()),
                    Key::Unknown { .. } => None,
                };
                let value = record.value.map(<[u8]>::to_vec);
                let outline = record.value.filter(|_| id.is_some()).and_then(parsed_outline);
                expected.push(Visited {
                    position,
                    offset: record.offset,
                    timestamp: record.timestamp,
                    size: record.size,
                    id,
                    value,
                    outline,
                });
                Ok::<_, Error>(())
            });
        read.unwrap();

        let mut found = Vec::new();
        let mut hashed = BTreeSet::new();
        let mut entries = Vec::new();
        let walk = LogWalk::new(map, io, &cancel);
        assert!(walk.is_start_of(&listing), "{what}");
        let walked = walk.for_each_hashed(&mut |records, hashes| {
            assert_eq!(records.len(), hashes.len());
            for (record, hash) in records.iter().zip(hashes) {
                hashed.extend(record.id.map(|id| (decode_utf8(id).into_owned(), *hash)));
                let id = record.id.map(<[u8]>::to_vec);
                let value = record.value.map(<[u8]>::to_vec);
                let outline = record.id.and(record.value).and_then(ValueOutline::of);
                found.push(Visited {
                    position: record.position,
                    offset: record.offset,
                    timestamp: record.timestamp,
                    size: record.size,
                    id,
                    value,
                    outline,
                });
                entries.extend(record.entry().map(|entry| entry.to_entry()));
            }
        });
        walked.unwrap_or_else(|error| panic!("{what}: {error}"));

        assert!(found == expected, "{what}, {io:?}");
        assert!(entries == map.iter().map(Result::unwrap).collect::<Vec<_>>(), "{what}, {io:?}");
        let (ids, hashes): (BTreeSet<_>, BTreeSet<_>) = hashed.iter().cloned().unzip();
        assert_eq!([ids.len(), hashes.len()], [hashed.len(); 2], "{what}: each id has one hash of its own");
        live = entries.len();
    }
    live
}

#[test]
fn a_walk_of_a_random_log_visits_every_record_and_marks_the_entries_of_the_map() {
    let mut live = 0;
    let seeds = scaled(60, 2000);
    for seed in 0..seeds {
        let rng = &mut Rng::new(seed);
        let shape = if seed % 2 == 0 { Shape::broker_like() } else { Shape::default() };
        let mut log = random_log(seed, &shape);
        if rng.once_in(4) {
            log.segments.last_mut().unwrap().bytes.extend(TORN_TAIL);
        }
        let mut root = Root::of(&log.segments);
        if rng.once_in(4) {
            let start = rng.below(log.log_end_offset as u64 + 1);
            root = root.file("log-start-offset-checkpoint", offset_checkpoint(start as i64));
        }
        live += assert_walk_is_right(&root, &format!("seed {seed}"));
    }
    assert!(live > 3 * seeds as usize, "{live}");
}

/// Ids that are each updated 50 times and then left alone, so that live records are all over a log with a small index.
fn updates(ids: i64) -> SegmentFile {
    let batch = |offset: i64| {
        let mut value = TransactionValue::default().encode();
        // Bytes after the last field are ignored. They make the log long, and one batch larger than any read.
        value.resize(if offset == 777 { 200_000 } else { 700 }, 0);
        BatchSpec::single(offset, encode_key(0, format!("id-{}", offset / 50).as_bytes()), Some(value))
            .encode()
    };
    SegmentFile { base_offset: 0, bytes: (0..50 * ids).flat_map(batch).collect() }
}

#[test]
fn a_walk_of_a_log_far_larger_than_its_index_marks_every_entry() {
    assert_eq!(assert_walk_is_right(&Root::of(&[updates(200)]), "updates"), 200);
}

#[test]
fn a_walk_by_positioned_reads_fails_on_new_damage_and_on_cancellation() {
    let dir = scratch_dir().unwrap();
    let mut segment = updates(2);
    Root::of(std::slice::from_ref(&segment)).on_disk(dir.path());
    let outcome = run_one(&redrive::replay(dir.path()).unwrap().io(IoChoice::Pread));
    let cancel = Cancel::new();
    let walk = LogWalk::new(outcome.map().unwrap(), IoUsed::Pread, &cancel);

    segment.bytes[500] ^= 1;
    fs::write(dir.path().join(PARTITION).join(segment.file_name()), &segment.bytes).unwrap();
    assert!(matches!(walk.for_each(&mut |_| {}), Err(Error::Changed { position: 0, .. })));

    cancel.cancel();
    assert!(matches!(walk.for_each(&mut |_| {}), Err(Error::Cancelled)));
}

#[test]
fn an_iterator_over_a_log_that_has_changed_gives_the_entries_before_the_change_and_fails() {
    let segment = segment_of(0..4000);
    let starts = Vec::from_iter(batch_starts(&segment.bytes));

    let dir = scratch_dir().unwrap();
    Root::of(std::slice::from_ref(&segment)).on_disk(dir.path());
    let outcome = run_one(&redrive::replay(dir.path()).unwrap());

    // The second read starts after about 128 KiB, and includes some bytes before its first batch.
    let second_read = starts[1..].partition_point(|start| *start < 128 << 10);
    for intact in (second_read - 2..second_read + 8).chain([3000]) {
        let end = starts[intact];
        let mut flipped = segment.bytes.clone();
        flipped[end + 70] ^= 1;
        for changed in
            [&segment.bytes[..end], &segment.bytes[..end + 5], &segment.bytes[..end + 70], &flipped]
        {
            fs::write(dir.path().join(PARTITION).join(segment.file_name()), changed).unwrap();
            let mut entries = Vec::from_iter(outcome.map().unwrap().iter());
            assert!(matches!(entries.pop(), Some(Err(Error::Changed { .. }))), "after {intact} batches");
            assert!(entries.into_iter().map(|entry| entry.unwrap().offset().0).eq(0..intact as i64));
        }
    }
}
