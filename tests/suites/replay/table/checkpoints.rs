//! A table's checkpoint is a cache: a valid one shortens the load, and a stale or damaged one changes no answer.

use std::sync::Arc;

use redrive::internals::{TableCheckpoint, TableSettings, TableSnapshot};
use redrive::io::FileSystem;
use redrive::log::Log;
use redrive::log_dir::LogDir;
use redrive::{Error, Isolation, Offset};
use redrive_tests::corpus::fixtures;
use redrive_tests::harness::log::{Fixture, NOW, every_batch, log_name, memory, on_disk, places};
use redrive_tests::logs::{BatchSpec, Codec, TRANSACTIONAL};

use super::model::{CHECKPOINT, Model, append, checkpointed, key, keyed};
use crate::support::overwrite;

/// The producer of the transaction in [`batches`].
const PRODUCER: i64 = 7;

// The outcomes of a marker.
const COMMIT: bool = true;
const ABORT: bool = false;

/// Two segments, with updates, a tombstone, a long key, and an aborted transaction whose marker is last.
fn batches() -> Vec<BatchSpec> {
    let aborted = BatchSpec {
        attributes: TRANSACTIONAL,
        producer_id: PRODUCER,
        producer_epoch: 0,
        base_sequence: 0,
        ..keyed(42, Codec::None, 0..3)
    };
    vec![
        keyed(0, Codec::None, 0..20),
        keyed(20, Codec::None, 10..30),
        BatchSpec::single(40, key(5), None),
        BatchSpec::single(41, vec![b'k'; 1200], Some(b"long".to_vec())),
        aborted,
        BatchSpec::marker(45, PRODUCER, 0, ABORT, 0),
    ]
}

/// Writes [`batches`], and returns the settings that use their checkpoint.
fn written(dir: &Fixture, batches: &[BatchSpec]) -> (Log, TableSettings) {
    let log = dir.open(&every_batch());
    append(&log, &batches[..1]);
    log.roll(NOW).expect("a roll");
    append(&log, &batches[1..]);

    let settings = checkpointed(dir, &log);
    (log, settings)
}

#[test]
fn a_load_after_a_checkpoint_scans_only_the_tail() {
    for dir in places() {
        let mut batches = batches();
        let (log, settings) = written(&dir, &batches);

        // The first tail has both updates and new keys, and the second only new keys.
        for (base_offset, keys) in [(46, 25..35), (56, 35..45)] {
            let tail = keyed(base_offset, Codec::Lz4, keys);
            append(&log, std::slice::from_ref(&tail));

            let table = TableSnapshot::load(&log, &settings).expect("a table");
            assert_eq!(table.checkpoint().end_offset, Offset(base_offset));
            assert_eq!(table.scanned_bytes(), tail.encode().len() as u64);

            batches.push(tail);
            Model::of(&batches, &log, Isolation::ReadCommitted).check(&table, "resumed");
            table.write_checkpoint(settings.checkpoint.as_ref().expect("a path")).expect("a checkpoint");
        }
    }
}

#[test]
fn a_checkpoint_of_another_log_is_rejected() {
    // Each row has a part of the reason for the rejection, and the change that causes it.
    type Change = fn(&Log, &mut TableSettings, &mut Vec<BatchSpec>);
    let rows: [(&str, Change); 4] = [
        ("the other isolation level", |_, settings, _| settings.isolation = Isolation::ReadUncommitted),
        ("the log start offset has moved from 0 to 3", |log, _, _| {
            log.increment_log_start_offset(Offset(3)).expect("a log start offset");
        }),
        ("was compacted or truncated", |log, _, batches| {
            log.truncate_to(Offset(42), NOW).expect("a truncation");
            batches.truncate(4);
        }),
        ("was rewritten", |log, _, batches| {
            log.truncate_to(Offset(45), NOW).expect("a truncation");
            batches[5] = BatchSpec::marker(45, PRODUCER, 0, COMMIT, 0);
            append(log, &batches[5..]);
        }),
    ];

    for (reason, change) in rows {
        for dir in places() {
            let mut batches = batches();
            let (log, mut settings) = written(&dir, &batches);
            change(&log, &mut settings, &mut batches);

            let table = TableSnapshot::load(&log, &settings).expect(reason);
            assert!(
                table.checkpoint().rejected.as_ref().is_some_and(|found| found.contains(reason)),
                "{table:?}"
            );
            Model::of(&batches, &log, settings.isolation).check(&table, reason);
        }
    }
}

/// The checkpoint ends at the start of an open transaction, before the marker that decides its last records.
#[test]
fn a_marker_that_changes_after_the_covered_bytes_rejects_the_checkpoint() {
    let mut batches = batches();
    batches[5] = BatchSpec { base_offset: 45, producer_id: PRODUCER + 1, ..batches[4].clone() };
    batches.push(BatchSpec::marker(48, PRODUCER, 0, ABORT, 0));
    let dir = memory().0;
    let (log, settings) = written(&dir, &batches);

    // Replace the abort marker with a commit marker.
    log.truncate_to(Offset(48), NOW).expect("a truncation");
    batches[6] = BatchSpec::marker(48, PRODUCER, 0, COMMIT, 0);
    append(&log, &batches[6..]);

    let table = TableSnapshot::load(&log, &settings).expect("a table");
    assert_eq!(table.checkpoint().rejected.as_deref(), Some("the aborted transactions have changed"));
    assert_eq!(table.get(&key(0)).expect("a lookup").as_deref(), Some(&b"42"[..]));
}

#[test]
fn a_damaged_or_truncated_file_changes_no_answer() {
    let dir = memory().0;
    let batches = batches();
    let (log, settings) = written(&dir, &batches);
    let model = Model::of(&batches, &log, Isolation::ReadCommitted);
    let good = dir.file(CHECKPOINT);

    let mut used = 0;
    for at in (0..good.len()).step_by(11) {
        let mut flipped = good.clone();
        flipped[at] ^= 1 << (at % 8);
        for bytes in [&flipped[..], &good[..at]] {
            dir.put(CHECKPOINT, bytes);
            let table = TableSnapshot::load(&log, &settings).expect("a table");
            used += usize::from(table.checkpoint().is_used);
            model.check(&table, &format!("byte {at}"));
        }
    }
    assert_eq!(used, 0, "the load checks all of a small file");
}

#[test]
fn damage_that_a_checkpoint_skips_is_found_by_the_lookup() {
    let dir = on_disk();
    let (log, settings) = written(&dir, &batches());
    log.close().expect("a clean shutdown");
    drop(log);

    // This byte is in the first record.
    overwrite(&dir.path(log_name(0)), 70, b"X");

    // As a tool opens it, through an overlay.
    let root = LogDir::open(Arc::new(FileSystem), &dir.directory).expect("a directory");
    let log = root.open_log(&root.partitions()[0]).expect("a log").log;
    let looked_up = TableSnapshot::load(&log, &settings).and_then(|table| {
        assert_eq!(table.get(&key(29)).expect("a lookup").as_deref(), Some(&b"39"[..]));
        table.get(&key(0))
    });
    // Without birth times, the load compares the content and then refuses the log itself.
    assert!(matches!(&looked_up, Err(Error::Corrupt(found)) if found.position == 0), "{looked_up:?}");
}

#[test]
fn the_fixture_of_version_3_is_used_and_that_of_version_1_is_replaced() {
    for (name, is_current) in [("table-checkpoint-v1.bin", false), ("table-checkpoint-v3.bin", true)] {
        let dir = memory().0;
        let batches = batches();
        let (log, own) = written(&dir, &batches);
        let model = Model::of(&batches, &log, Isolation::ReadCommitted);
        let mut with_fixture = own.clone();
        with_fixture.checkpoint =
            Some(TableCheckpoint { storage: Arc::new(FileSystem), path: fixtures().join(name) });

        for (settings, is_used) in [(&with_fixture, is_current), (&own, true)] {
            let table = TableSnapshot::load(&log, settings).expect("a table");
            model.check(&table, name);
            assert_eq!(table.checkpoint().rejected.is_none(), is_used, "{name}");
            assert_eq!(table.scanned_bytes() == 0, is_used, "{name}");
            table.write_checkpoint(own.checkpoint.as_ref().expect("a path")).expect("a checkpoint");
        }
    }
}
