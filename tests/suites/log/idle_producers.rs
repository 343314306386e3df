//! Logs with so many producers that most are idle: their recovery checkpoints and deferred snapshots.
//!
//! A log keeps its recently used producers active, and packs the idle ones. `keep_active_producers` lowers that
//! limit, so that a few dozen producers suffice. With idle producers, a roll leaves its snapshot to be written later.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use redrive::internals::LogManager;
use redrive::log::{Log, LogConfig, LogRecovery, MarkerRequest};
use redrive::producer_state::ProducerSnapshot;
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::handle::recovered;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{
    Fixture, NOW, follow, lead, lead_at, memory, producers, snapshots, transactional,
};
use redrive_tests::logs::BatchSpec;

use crate::support::{
    ANY_GROWTH, BROKER_EPOCH, COMMIT, DAY_MS, RECOVERY_CHECKPOINT, compact, failing, from_producer,
    producer_ids, test_partition,
};

// The layout of a recovery checkpoint: a header, a link to the newest header, and blocks of idle producers.
const VERSION_FIELD: Range<usize> = 4..8;
const HEADER_LENGTH_AT: usize = 68;
const LINK_BYTES: usize = 16;

fn open_at(dir: &Fixture, now_ms: i64) -> (LogManager, Arc<Log>, LogRecovery) {
    let (manager, mut recovery) = recovered(&dir.storage, dir.log_dir(), &LogConfig::default(), now_ms);
    let log = manager.create(&test_partition(), None, LogConfig::default(), now_ms).expect("a log");
    (manager, log, recovery.partitions.remove(&test_partition()).unwrap_or_default())
}

fn open(dir: &Fixture) -> (LogManager, Arc<Log>, LogRecovery) {
    open_at(dir, NOW)
}

/// Ends the process, with a clean shutdown or a crash.
fn stop(manager: LogManager, log: Arc<Log>, is_closed: bool) {
    drop(log);
    if is_closed {
        manager.close(BROKER_EPOCH).expect("a clean shutdown");
    }
}

/// Producer n writes sequence 7 of epoch 3 at offset n.
/// Odd producers write 1 ms later than even ones.
fn batch(id: i64) -> BatchSpec {
    BatchSpec { base_timestamp: NOW + id % 2, ..from_producer(id).epoch(3).sequence(7).at(id).batch() }
}

fn append(log: &Log, ids: Range<i64>) {
    follow(log, &Vec::from_iter(ids.map(batch)));
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

/// A log with 40 producers, and a checkpoint after the first 30.
fn checkpointed(dir: &Fixture) -> (LogManager, Arc<Log>) {
    let (manager, log, _) = open(dir);
    log.keep_active_producers(8);
    append(&log, 0..30);
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    append(&log, 30..40);
    (manager, log)
}

/// Each producer's retry is a duplicate, and neither its earlier epoch nor a gap in its sequence is accepted.
#[track_caller]
fn assert_known(log: &Log, count: i64) {
    assert_eq!(log.producer_state().unwrap().len() as i64, count);
    for id in 0..count {
        let retry = lead(log, &from_producer(id).epoch(3).sequence(7).batch());
        assert!(retry.is_duplicate);
        assert_eq!(retry.first_offset, Offset(id));

        let refusal = |batch| lead_at(log, &batch, 0, NOW).expect_err("a refusal").error_name();
        assert_eq!(refusal(from_producer(id).epoch(2).sequence(8).batch()), Some("INVALID_PRODUCER_EPOCH"));
        assert_eq!(
            refusal(from_producer(id).epoch(3).sequence(9).batch()),
            Some("OUT_OF_ORDER_SEQUENCE_NUMBER")
        );

        // A marker of the earlier epoch is fenced too.
        let marker =
            MarkerRequest { transaction_version: 1, ..MarkerRequest::new(ProducerId(id), 2, COMMIT) };
        let appended = log.append_markers(&[marker], 0, NOW);
        assert!(matches!(appended, Err(redrive::log::AppendError::MarkerRejected { .. })));
    }
}

/// The number of batches that recovery read because no checkpoint covered them.
fn scanned_batches(recovery: &LogRecovery) -> u64 {
    recovery.segments[0].batches
}

/// Asserts that an open scans this many batches, and then knows this many producers.
#[track_caller]
fn assert_recovers(dir: &Fixture, scanned: u64, known: i64) {
    let (_manager, log, recovery) = open(dir);
    assert_eq!(scanned_batches(&recovery), scanned);
    assert_known(&log, known);
}

fn ids_in_snapshot(dir: &Fixture, offset: i64) -> Vec<i64> {
    let snapshot = ProducerSnapshot::parse(&dir.file(format!("{offset:020}.snapshot"))).expect("a snapshot");
    snapshot.entries.iter().map(|entry| entry.producer_id.0).collect()
}

#[test]
fn a_clean_restart_knows_every_producer_without_reading_a_snapshot() {
    let dir = memory().0;
    let (manager, log, _) = open(&dir);
    append(&log, 0..17_000);
    log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint");
    manager.close(BROKER_EPOCH).expect("a clean shutdown");
    assert!(dir.file(RECOVERY_CHECKPOINT).len() < 10 * 17_000, "under 10 bytes per producer");
    assert_eq!(ids_in_snapshot(&dir, 17_000), Vec::from_iter(0..17_000));

    let (_manager, log, recovery) = open(&dir);
    assert_eq!(recovery.producers.snapshot, None);
    assert_eq!(recovery.producers.replayed_batches, 0);
    assert_known(&log, 17_000);
}

#[test]
fn damage_to_any_byte_of_a_checkpoint_loses_no_producer() {
    let dir = memory().0;
    drop(checkpointed(&dir));
    let header_len = link_at(&dir.file(RECOVERY_CHECKPOINT));

    for at in (0..dir.file(RECOVERY_CHECKPOINT).len()).step_by(7) {
        let dir = memory().0;
        drop(checkpointed(&dir));
        dir.edit(RECOVERY_CHECKPOINT, |bytes| if at % 3 == 0 { bytes.truncate(at) } else { bytes[at] ^= 1 });

        // Damage after the header leaves the point from which recovery resumes.
        assert_recovers(&dir, if at < header_len { 40 } else { 10 }, 40);
    }
}

/// A log with 17,000 producers in its first checkpoint, and 100 more in an update. Also returns the first file.
fn updated(dir: &Fixture) -> (LogManager, Arc<Log>, Vec<u8>) {
    let (manager, log, _) = open(dir);
    append(&log, 0..17_000);
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    let first = dir.file(RECOVERY_CHECKPOINT);

    append(&log, 17_000..17_100);
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    (manager, log, first)
}

/// The position of the link, after the first header.
fn link_at(file: &[u8]) -> usize {
    u32::from_be_bytes(*file[HEADER_LENGTH_AT..].first_chunk().expect("a header")) as usize
}

#[test]
fn a_later_checkpoint_appends_only_the_producers_that_have_changed() {
    let dir = memory().0;
    let (manager, log, first) = updated(&dir);
    drop((manager, log));

    // The first blocks are unchanged, and the file has grown by less than a quarter.
    let file = dir.file(RECOVERY_CHECKPOINT);
    let blocks = link_at(&first) + LINK_BYTES..first.len();
    assert_eq!(file[blocks.clone()], first[blocks]);
    assert!((first.len() + 1..first.len() * 5 / 4).contains(&file.len()), "{} bytes", file.len());

    assert_recovers(&dir, 0, 17_100);
}

#[test]
fn a_damaged_link_or_newest_header_leaves_the_first_checkpoint() {
    for is_link in [true, false] {
        let dir = memory().0;
        drop(updated(&dir));
        dir.edit(RECOVERY_CHECKPOINT, |bytes| {
            let at = if is_link { link_at(bytes) + 7 } else { bytes.len() - 1 };
            bytes[at] ^= 1;
        });

        assert_recovers(&dir, 100, 17_100);
    }
}

#[test]
fn a_deleted_checkpoint_is_written_whole_again() {
    let dir = memory().0;
    let (manager, log, _) = updated(&dir);

    dir.remove(RECOVERY_CHECKPOINT);
    append(&log, 17_100..17_200);
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    drop((manager, log));

    assert_recovers(&dir, 0, 17_200);
}

#[test]
fn updates_for_returning_producers_keep_their_last_batches_and_a_bounded_file() {
    let dir = memory().0;
    let (manager, log, first) = updated(&dir);

    // The returning producers are spread evenly over the 17,000 ids.
    let returning = || (0..60).map(|round| round * 283);
    for id in returning() {
        lead(&log, &from_producer(id).epoch(3).sequence(8).batch());
        assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
        assert!(dir.file(RECOVERY_CHECKPOINT).len() < first.len() * 9 / 4, "after producer {id}");
    }
    let before = producers(&log);
    drop((manager, log));

    let (_manager, log, recovery) = open(&dir);
    assert_eq!(scanned_batches(&recovery), 0);
    assert_eq!(producers(&log), before);
    assert!(returning().all(|id| lead(&log, &from_producer(id).epoch(3).sequence(8).batch()).is_duplicate));
}

#[test]
fn version_3_is_written_and_read_and_version_2_is_replaced() {
    let fixture = |version: u8| {
        let name = format!("fixtures/recovery-checkpoint-v{version}.bin");
        std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(name)).expect("the fixture")
    };

    for version in [2, 3] {
        let dir = memory().0;
        let (manager, log) = checkpointed(&dir);
        follow(
            &log,
            &[
                transactional(from_producer(5).epoch(3).sequence(8).records(2).at(40).batch()),
                from_producer(6).epoch(3).sequence(8).records(3).at(42).batch(),
                from_producer(7).epoch(4).at(45).batch(),
            ],
        );
        log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint");
        let before = producers(&log);
        drop((manager, log));
        assert_eq!(dir.file(RECOVERY_CHECKPOINT), fixture(3));

        dir.put(RECOVERY_CHECKPOINT, &fixture(version));
        let (_manager, log, recovery) = open(&dir);
        assert_eq!(scanned_batches(&recovery) == 0, version == 3);
        assert_eq!(producers(&log), before);
        assert_eq!(log.ongoing_transactions()[0].first_offset, Offset(40));

        // Unlike a snapshot, it also has a producer's earlier batches.
        if version == 3 {
            assert_eq!(lead(&log, &from_producer(6).epoch(3).sequence(7).batch()).first_offset, Offset(6));
        }
        assert_eq!(
            log.checkpoint_recovery(ANY_GROWTH).expect("a log"),
            version == 2,
            "only version 2 is replaced"
        );
    }
}

#[test]
fn changes_by_a_program_that_ignores_the_checkpoint_are_not_hidden_by_it() {
    for (truncated_to, end) in [(40, 50), (35, 36), (20, 25)] {
        for is_closed in [false, true] {
            let dir = memory().0;
            checkpointed(&dir).0.close(BROKER_EPOCH).expect("a clean shutdown");

            // Hiding the file makes this run act like a program that does not know it.
            let stale = dir.file(RECOVERY_CHECKPOINT);
            dir.remove(RECOVERY_CHECKPOINT);
            let (manager, log, _) = open(&dir);
            log.truncate_to(Offset(truncated_to), NOW).expect("a truncation");
            append(&log, truncated_to..end);
            stop(manager, log, is_closed);

            dir.put(RECOVERY_CHECKPOINT, &stale);
            assert_known(&open(&dir).1, end);
        }
    }
}

#[test]
fn idle_producers_expire_in_a_running_log_and_when_a_checkpoint_is_loaded() {
    let dir = memory().0;
    let (manager, log, _) = open(&dir);
    // Small pages, so that expiration takes several steps.
    log.keep_active_producers(3);
    append(&log, 0..2000);
    log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint");

    let odd = Vec::from_iter((1..2000).step_by(2));
    assert_eq!(log.remove_expired_producers(NOW + DAY_MS - 1), 0);
    assert_eq!(log.remove_expired_producers(NOW + DAY_MS), 1000, "the even producers");
    assert_eq!(producer_ids(&log), odd);

    drop((manager, log));
    assert_eq!(producer_ids(&open_at(&dir, NOW + DAY_MS).1), odd);
}

#[test]
fn a_deferred_snapshot_is_written_before_anything_that_depends_on_it() {
    let changes: [fn(&Log); 6] = [
        |log| _ = log.checkpoint_recovery(u64::MAX).expect("no checkpoint"),
        |log| _ = log.roll(NOW).expect("a roll"),
        |log| _ = log.truncate_to(Offset(42), NOW).expect("a truncation"),
        |log| _ = log.increment_log_start_offset(Offset(35)).expect("an offset"),
        |log| log.close().expect("closed"),
        |log| _ = compact(log).expect("a pass"),
    ];

    for change in changes {
        let dir = memory().0;
        let (_manager, log) = checkpointed(&dir);
        log.roll(NOW).expect("a roll");
        append(&log, 40..45);
        assert!(snapshots(&dir).is_empty());

        change(&log);
        assert_eq!(ids_in_snapshot(&dir, 40), Vec::from_iter(0..40));
    }
}

#[test]
fn a_snapshot_with_producers_whose_records_are_deleted_is_not_deferred() {
    let dir = memory().0;
    let (_manager, log) = checkpointed(&dir);
    log.increment_log_start_offset(Offset(35)).expect("an offset");
    log.roll(NOW).expect("a roll");
    assert_eq!(ids_in_snapshot(&dir, 40), Vec::from_iter(0..40));
}

#[test]
fn a_crash_before_a_deferred_snapshot_loses_no_producer() {
    for (is_flushed, has_checkpoint) in [(false, true), (true, true), (false, false), (true, false)] {
        let dir = memory().0;
        let (manager, log) = checkpointed(&dir);
        log.roll(NOW).expect("a roll");
        append(&log, 40..45);
        if is_flushed {
            log.flush(Offset(45)).expect("flushed");
            manager.checkpoint().expect("written");
        }
        drop((manager, log));
        if !has_checkpoint {
            dir.remove(RECOVERY_CHECKPOINT);
        }

        let (_manager, log, _) = open(&dir);
        assert_known(&log, 45);
        // With a checkpoint, the restart waits for no snapshot.
        assert_eq!(snapshots(&dir).is_empty(), has_checkpoint);

        log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint");
        assert_eq!(ids_in_snapshot(&dir, 40), Vec::from_iter(0..40));
    }
}

#[test]
fn appends_and_syncs_complete_while_a_snapshot_or_checkpoint_is_written() {
    // Once armed, the storage pauses each write of either file, and sends the test a channel that resumes it.
    let (dir, files) = memory();
    let (paused, pauses) = mpsc::channel::<mpsc::Sender<()>>();
    let is_armed = Arc::new(AtomicBool::new(false));
    let armed = Arc::clone(&is_armed);
    let pausing = hooked(Arc::new(files), move |call, path| {
        let name = path.to_string_lossy();
        let is_watched = name.contains(".snapshot") || name.contains(RECOVERY_CHECKPOINT);
        if call == "write_at" && is_watched && armed.load(Ordering::Relaxed) {
            let (resume, resumed) = mpsc::channel();
            paused.send(resume).expect("a test");
            resumed.recv_timeout(std::time::Duration::from_secs(60)).expect("an append that is not blocked");
        }
        Ok(())
    });

    let dir = Fixture::on(pausing, &dir.directory);
    let (_manager, log) = checkpointed(&dir);
    is_armed.store(true, Ordering::Relaxed);
    log.roll(NOW).expect("a roll");

    // The call writes the deferred snapshot and then the checkpoint. One producer appends during each write.
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint")));
        for id in [40, 41] {
            let resume = pauses.recv().expect("a write");
            append(&log, id..id + 1);
            log.sync().expect("a sync");
            // The checkpoint takes several writes, of which only the first is paused.
            is_armed.store(id == 40, Ordering::Relaxed);
            resume.send(()).expect("a paused write");
        }
    });
    assert_eq!(ids_in_snapshot(&dir, 40), Vec::from_iter(0..40));
}

#[test]
fn a_checkpoint_at_the_start_of_a_segment_spares_a_restart_the_snapshot() {
    for (end, is_closed) in [(40, true), (40, false), (45, false)] {
        let dir = memory().0;
        let (manager, log) = checkpointed(&dir);
        log.roll(NOW).expect("a roll");
        assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a log"));
        assert!(!log.checkpoint_recovery(ANY_GROWTH).expect("a log"), "the checkpoint is current");

        append(&log, 40..end);
        stop(manager, log, is_closed);

        let (_manager, log, recovery) = open(&dir);
        assert_eq!(recovery.producers.snapshot, None);
        assert_eq!(snapshots(&dir), [40]);
        assert_known(&log, end);
    }
}

#[test]
fn a_checkpoint_of_other_producers_at_the_same_offset_is_ignored() {
    for is_rolled in [false, true] {
        let [dir, other] = [0, 1000].map(|first_id| {
            let dir = memory().0;
            let (manager, log, _) = open(&dir);
            log.keep_active_producers(8);
            follow(
                &log,
                &Vec::from_iter((0..40).map(|id| BatchSpec { producer_id: first_id + id, ..batch(id) })),
            );
            if is_rolled {
                log.roll(NOW).expect("a roll");
            }
            assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
            manager.close(BROKER_EPOCH).expect("a clean shutdown");
            dir
        });

        dir.put(RECOVERY_CHECKPOINT, &other.file(RECOVERY_CHECKPOINT));
        assert_known(&open(&dir).1, 40);
    }
}

#[test]
fn a_deferred_snapshot_that_does_not_fit_leaves_no_file_and_lets_retention_free_the_disk() {
    let (dir, files) = memory();
    let is_snapshot_write = |call: &str, path: &str| call == "write_at" && path.contains(".snapshot");
    let (storage, is_full) = failing(Arc::new(files), ErrorKind::StorageFull, is_snapshot_write);
    let dir = Fixture::on(storage, &dir.directory);
    let (_manager, log) = checkpointed(&dir);
    for id in 40..43 {
        log.roll(NOW).expect("a roll");
        append(&log, id..id + 1);
    }

    is_full.store(true, Ordering::Relaxed);
    assert!(log.checkpoint_recovery(ANY_GROWTH).is_err());
    assert!(dir.with_suffix(".tmp").is_empty());

    log.increment_log_start_offset(Offset(40)).expect("an offset");
    assert_eq!(log.delete_old_segments(NOW).expect("retention").count(), 1);

    is_full.store(false, Ordering::Relaxed);
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    assert_eq!(ids_in_snapshot(&dir, 42), Vec::from_iter(0..42));
}

#[test]
fn version_1_with_many_producers_is_loaded_and_then_replaced_without_an_append() {
    let dir = memory().0;
    let (manager, log, _) = open(&dir);

    // While all producers are active, the checkpoint has version 1.
    log.keep_active_producers(2000);
    append(&log, 0..1100);
    log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint");
    assert_eq!(dir.file(RECOVERY_CHECKPOINT)[VERSION_FIELD], 1_u32.to_be_bytes());
    drop((manager, log));

    let (_manager, log, recovery) = open(&dir);
    assert_eq!(scanned_batches(&recovery), 0);
    assert_known(&log, 1100);

    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    assert_eq!(dir.file(RECOVERY_CHECKPOINT)[VERSION_FIELD], 3_u32.to_be_bytes());
}
