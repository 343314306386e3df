//! Idle producers that a restart leaves in the blocks of the recovery checkpoint until they are needed.
//!
//! If a block turns out to be damaged, the log rebuilds its producers from a snapshot and the later batches.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use redrive::internals::LogManager;
use redrive::log::{Log, LogConfig};
use redrive::producer_state::ProducerSnapshot;
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::handle::recovered;
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::harness::log::{
    Fixture, NOW, follow, lead, lead_at, lead_marker, log_name, memory, producers, range, transactional,
};
use redrive_tests::logs::{BatchSpec, Rng};
use redrive_tests::scale::scaled;

use crate::support::{
    ANY_GROWTH, BROKER_EPOCH, CLEAN_SHUTDOWN, COMMIT, CRASH, DAY_MS, RECOVERY_CHECKPOINT, from_producer,
    producer_ids, remove_all, test_partition,
};

/// Enough producers that an open does not read their blocks.
const PRODUCERS: i64 = 6000;
/// The offset of the batch that most tests retry, and its producer. See [`checkpointed`].
const SAMPLE_OFFSET: i64 = 2500;
const SAMPLE_ID: i64 = 2 * SAMPLE_OFFSET;
/// A producer id above all those in the checkpoint.
const NEW_ID: i64 = 1 << 40;
/// Reading only the checkpoint's header takes fewer bytes than this.
const HEADER_READ_LIMIT: usize = 4096;
/// A position after the checkpoint's header, and before the end of its first block.
const IN_FIRST_BLOCK: usize = 2000;

/// Counts a log's reads, and lets a test disturb them.
#[derive(Default)]
struct Reads {
    checkpoint_bytes: AtomicUsize,
    snapshot_bytes: AtomicUsize,
    are_failing: AtomicBool,
    /// Runs before the checkpoint is next opened.
    interruption: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

struct Counting(Arc<Reads>);

impl Hooks for Counting {
    fn before(&self, call: &'static str, path: &Path) -> io::Result<()> {
        if call == "open" && path.ends_with(RECOVERY_CHECKPOINT) {
            let interruption = self.0.interruption.lock().expect("no panic").take();
            if let Some(interrupt) = interruption {
                interrupt();
            }
        }
        let fails = call == "read_at" && self.0.are_failing.load(SeqCst);
        if fails { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    fn after_read(&self, path: &Path, _: u64, bytes: &mut [u8]) {
        if path.ends_with(RECOVERY_CHECKPOINT) {
            self.0.checkpoint_bytes.fetch_add(bytes.len(), SeqCst);
        } else if path.extension().is_some_and(|extension| extension == "snapshot") {
            self.0.snapshot_bytes.fetch_add(bytes.len(), SeqCst);
        }
    }
}

struct Opened {
    manager: LogManager,
    log: Arc<Log>,
    reads: Arc<Reads>,
}

fn open_at(dir: &Fixture, now_ms: i64) -> Opened {
    let reads = Arc::new(Reads::default());
    let storage = with_hooks(Arc::clone(&dir.storage), Counting(Arc::clone(&reads)));
    let (manager, _) = recovered(&storage, dir.log_dir(), &LogConfig::default(), now_ms);
    let log = manager.create(&test_partition(), None, LogConfig::default(), now_ms).expect("a log");
    Opened { manager, log, reads }
}

fn open(dir: &Fixture) -> Opened {
    open_at(dir, NOW)
}

/// Producer 2n has written sequence 7 of epoch 3 at offset n, and n ms after `NOW`. After a crash there is no snapshot.
fn checkpointed(count: i64, is_closed: bool) -> Fixture {
    let dir = memory().0;
    let Opened { manager, log, .. } = open(&dir);
    let batch =
        |n| BatchSpec { base_timestamp: NOW + n, ..from_producer(2 * n).epoch(3).sequence(7).at(n).batch() };
    follow(&log, &Vec::from_iter((0..count).map(batch)));
    log.update_high_watermark(Offset(count)).expect("an offset");

    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    if is_closed {
        manager.close(BROKER_EPOCH).expect("a clean shutdown");
    }
    dir
}

#[track_caller]
fn assert_retry_is_duplicate(log: &Log, n: i64) {
    let retry = lead(log, &from_producer(2 * n).epoch(3).sequence(7).batch());
    assert!(retry.is_duplicate);
    assert_eq!(retry.first_offset, Offset(n));
}

#[test]
fn a_restart_and_a_lookup_each_read_a_few_pages_of_a_large_checkpoint() {
    for is_closed in [true, false] {
        let dir = checkpointed(40_000, is_closed);
        assert!(dir.file(RECOVERY_CHECKPOINT).len() > 300_000);

        let Opened { log, reads, manager: _manager } = open(&dir);
        assert!(reads.checkpoint_bytes.swap(0, SeqCst) < HEADER_READ_LIMIT);

        for n in [0, 31_234, 39_999] {
            assert_retry_is_duplicate(&log, n);
            assert!((1..12_000).contains(&reads.checkpoint_bytes.swap(0, SeqCst)));
        }

        assert!(!lead(&log, &from_producer(NEW_ID).batch()).is_duplicate);
        assert_eq!(reads.checkpoint_bytes.load(SeqCst), 0);
        assert_eq!(reads.snapshot_bytes.load(SeqCst), 0);
    }
}

#[test]
fn damage_in_any_block_gives_a_rebuild_and_the_same_producers() {
    for is_closed in [true, false] {
        let expected = producers(&open(&checkpointed(PRODUCERS, is_closed)).log);
        assert_eq!(expected.len() as i64, PRODUCERS);

        let len = checkpointed(PRODUCERS, is_closed).file(RECOVERY_CHECKPOINT).len();
        for at in (IN_FIRST_BLOCK..len).step_by(scaled(12_001, 997)) {
            let dir = checkpointed(PRODUCERS, is_closed);
            let Opened { log, reads, manager: _manager } = open(&dir);
            dir.edit(
                RECOVERY_CHECKPOINT,
                |bytes| if at % 3 == 0 { bytes.truncate(at) } else { bytes[at] ^= 1 },
            );

            for n in (0..PRODUCERS).step_by(61) {
                assert_retry_is_duplicate(&log, n);
            }
            assert_eq!(producers(&log), expected, "byte {at}");
            assert_eq!(reads.snapshot_bytes.load(SeqCst) > 0, is_closed);
        }
    }
}

#[test]
fn every_use_of_a_producer_finds_it_with_or_without_the_checkpoint() {
    let uses: [fn(&Log); 7] = [
        |log| {
            assert!(
                lead_at(log, &from_producer(SAMPLE_ID).epoch(2).sequence(8).batch(), 0, NOW).is_err(),
                "a fenced batch"
            )
        },
        |log| {
            let sequence = 8;
            let old_epoch = 2;
            let supports_epoch_bump = true;
            let started =
                log.start_verification(ProducerId(SAMPLE_ID), sequence, old_epoch, supports_epoch_bump, NOW);
            assert!(started.is_err(), "a fenced producer");
        },
        |log| _ = follow(log, &[from_producer(SAMPLE_ID).epoch(3).sequence(8).at(PRODUCERS).batch()]),
        |log| _ = lead_marker(log, SAMPLE_ID, 3, COMMIT),
        |log| {
            // The producers at offsets 0 to 2399 expire.
            log.remove_expired_producers(NOW + DAY_MS + 2399);
            assert_eq!(log.producer_state().unwrap().len(), 3600);
        },
        |log| _ = log.truncate_to(Offset(PRODUCERS - 1), NOW).expect("a truncation"),
        |log| {
            lead(log, &from_producer(NEW_ID).batch());
            log.roll(NOW).expect("a roll");
            assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
        },
    ];

    for first_use in uses {
        for is_deleted in [false, true] {
            let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
            let Opened { log, manager: _manager, .. } = open(&dir);
            if is_deleted {
                dir.remove(RECOVERY_CHECKPOINT);
            }

            first_use(&log);
            for n in [SAMPLE_OFFSET, 4000] {
                assert_retry_is_duplicate(&log, n);
            }
        }
    }
}

#[test]
fn a_rebuild_keeps_a_transaction_that_was_open_at_the_checkpoint() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let Opened { manager, log, .. } = open(&dir);
    follow(&log, &[transactional(from_producer(SAMPLE_ID).epoch(3).sequence(8).at(PRODUCERS).batch())]);
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    drop((manager, log));

    damage_blocks(&dir);
    let Opened { log, manager: _manager, .. } = open(&dir);
    let open = Vec::from_iter(log.ongoing_transactions().iter().map(|it| it.producer_id.0));
    assert_eq!(open, [SAMPLE_ID]);
    assert_eq!(producers(&log).len(), PRODUCERS as usize);
}

#[test]
fn a_transient_read_error_fails_the_request_without_a_rebuild_or_poisoning() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let Opened { log, reads, manager: _manager } = open(&dir);

    reads.are_failing.store(true, SeqCst);
    let error = lead_at(&log, &from_producer(SAMPLE_ID).epoch(3).sequence(7).batch(), 0, NOW)
        .expect_err("a failed read");
    assert!(error.to_string().contains(RECOVERY_CHECKPOINT), "{error}");
    assert!(log.producer_state().is_err());

    reads.are_failing.store(false, SeqCst);
    assert_retry_is_duplicate(&log, SAMPLE_OFFSET);
    assert_eq!(log.log_end_offset(), Offset(PRODUCERS));
    assert_eq!(reads.snapshot_bytes.load(SeqCst), 0);
}

#[test]
fn a_restart_drops_the_expired_producers_without_reading_their_blocks() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let Opened { log, reads, manager: _manager } = open_at(&dir, NOW + DAY_MS + 2999);
    assert!(reads.checkpoint_bytes.load(SeqCst) < HEADER_READ_LIMIT);
    assert_eq!(producer_ids(&log), Vec::from_iter((3000..PRODUCERS).map(|n| 2 * n)));
}

/// New producers have the odd ids, so their pages grow between the unread blocks.
#[test]
fn random_appends_among_unread_blocks_give_the_producers_of_a_log_that_has_read_them_all() {
    for seed in 0..scaled(3, 100) {
        let [lazy, eager] = [false, true].map(|reads_all| {
            let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
            let Opened { log, manager: _manager, .. } = open(&dir);
            log.keep_active_producers(2);
            if reads_all {
                // A truncation reads every block.
                append_without_producer(&log);
                log.truncate_to(Offset(PRODUCERS), NOW).expect("a truncation");
            }

            let mut rng = Rng::new(seed);
            let first_ids = [0, 1000, 2 * PRODUCERS - 20, rng.below(10_000) as i64];
            for offset in PRODUCERS..PRODUCERS + 300 {
                let id = rng.pick(&first_ids) + rng.below(900) as i64;
                follow(&log, &[from_producer(id).epoch(3).sequence(offset as i32).at(offset).batch()]);
            }
            producers(&log)
        });
        assert_eq!(lazy, eager, "seed {seed}");
    }
}

/// Leaves the header, and no whole block.
fn damage_blocks(dir: &Fixture) {
    dir.edit(RECOVERY_CHECKPOINT, |bytes| bytes.truncate(IN_FIRST_BLOCK));
}

fn append_without_producer(log: &Log) {
    let end = log.log_end_offset().0;
    follow(log, &[range(end, end)]);
}

fn delete_segments_below(log: &Log, offset: i64) {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log.increment_log_start_offset(Offset(offset)).expect("an offset");
    assert_eq!(log.delete_old_segments(NOW).expect("retention").count(), 1);
}

#[derive(PartialEq)]
enum FirstSegment {
    Kept,
    Deleted,
}

/// Like `checkpointed`, with the checkpoint in a second segment, whose only batch has no producer.
fn rolled(first_segment: FirstSegment, is_closed: bool) -> Fixture {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let Opened { manager, log, .. } = open(&dir);
    log.roll(NOW).expect("a roll");
    append_without_producer(&log);
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));

    if first_segment == FirstSegment::Deleted {
        delete_segments_below(&log, PRODUCERS);
    }
    if is_closed {
        manager.close(BROKER_EPOCH).expect("a clean shutdown");
    }
    dir
}

#[track_caller]
fn assert_knows_all(log: &Log) {
    assert_retry_is_duplicate(log, SAMPLE_OFFSET);
    assert_eq!(log.producer_state().unwrap().len() as i64, PRODUCERS);
}

/// A retry fails with this text, and the next open will not find the checkpoint.
#[track_caller]
fn assert_rebuild_fails(dir: &Fixture, log: &Log, text: &str) {
    let error = lead_at(log, &from_producer(SAMPLE_ID).epoch(3).sequence(7).batch(), 0, NOW)
        .expect_err("a failed rebuild");
    assert!(error.to_string().contains(text), "{error}");
    assert!(log.is_poisoned());
    assert!(!dir.names().iter().any(|name| name == RECOVERY_CHECKPOINT));
}

#[test]
fn a_damaged_checkpoint_in_a_sealed_segment_loses_no_producer_to_retention() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let Opened { manager, log, .. } = open(&dir);
    // The high watermark stays below the roll's snapshot, so the next open does not load that.
    append_without_producer(&log);
    log.roll(NOW).expect("a roll");
    manager.close(BROKER_EPOCH).expect("a clean shutdown");

    damage_blocks(&dir);
    let Opened { log, manager: _manager, .. } = open(&dir);
    delete_segments_below(&log, PRODUCERS + 1);
    assert_knows_all(&log);
}

#[test]
fn retention_reads_all_blocks_only_before_it_deletes_a_segment() {
    let dir = rolled(FirstSegment::Kept, CLEAN_SHUTDOWN);
    let Opened { log, reads, manager: _manager } = open(&dir);
    assert_eq!(log.delete_old_segments(NOW).expect("retention").count(), 0);
    assert!(reads.checkpoint_bytes.load(SeqCst) < HEADER_READ_LIMIT);

    delete_segments_below(&log, PRODUCERS);
    dir.remove(RECOVERY_CHECKPOINT);
    remove_all(&dir, ".snapshot");
    assert_knows_all(&log);
}

#[test]
fn an_open_that_deletes_the_snapshot_at_the_log_start_loses_no_producer_to_damage() {
    for is_damaged_before in [true, false] {
        let dir = rolled(FirstSegment::Deleted, CRASH);
        if is_damaged_before {
            damage_blocks(&dir);
        }

        let Opened { log, manager: _manager, .. } = open(&dir);
        damage_blocks(&dir);
        assert_knows_all(&log);
    }
}

#[test]
fn a_rebuild_without_a_snapshot_for_the_deleted_segments_fails() {
    let dir = rolled(FirstSegment::Deleted, CLEAN_SHUTDOWN);
    let Opened { log, reads, manager: _manager } = open(&dir);
    assert!(reads.checkpoint_bytes.load(SeqCst) < HEADER_READ_LIMIT);

    damage_blocks(&dir);
    remove_all(&dir, ".snapshot");
    assert_rebuild_fails(&dir, &log, "no intact producer snapshot covers the deleted segments");
}

#[test]
fn a_rebuild_from_a_snapshot_that_lacks_a_producer_fails() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let Opened { log, manager: _manager, .. } = open(&dir);
    damage_blocks(&dir);
    dir.edit(format!("{PRODUCERS:020}.snapshot"), |bytes| {
        let mut snapshot = ProducerSnapshot::parse(bytes).expect("a snapshot");
        snapshot.entries.remove(SAMPLE_OFFSET as usize);
        *bytes = snapshot.encode().expect("a snapshot");
    });
    assert_rebuild_fails(&dir, &log, "the snapshot and the log have only");
}

#[test]
fn a_truncation_back_to_a_superseded_checkpoint_keeps_its_cached_batches_without_the_file() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let Opened { manager, log, .. } = open(&dir);
    follow(&log, &[from_producer(SAMPLE_ID).epoch(3).sequence(8).at(PRODUCERS).batch()]);
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    for _ in 0..2 {
        append_without_producer(&log);
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    manager.close(BROKER_EPOCH).expect("a clean shutdown");

    let Opened { log, reads, manager: _manager } = open(&dir);
    assert!(reads.snapshot_bytes.swap(0, SeqCst) > 0);

    dir.remove(RECOVERY_CHECKPOINT);
    log.truncate_to(Offset(PRODUCERS + 2), NOW).expect("a truncation");
    assert_eq!(reads.snapshot_bytes.load(SeqCst), 0);
    assert_knows_all(&log);
}

/// Flips a bit of the producer epoch in the batch at offset 3000.
fn damage_batch(dir: &Fixture) {
    let batch_bytes = from_producer(0).epoch(3).sequence(7).batch().encode().len();
    dir.edit(log_name(0), |bytes| bytes[3000 * batch_bytes + 52] ^= 1);
}

#[test]
fn a_rebuild_over_a_batch_with_a_wrong_crc_fails() {
    let dir = checkpointed(PRODUCERS, CRASH);
    damage_blocks(&dir);
    damage_batch(&dir);
    let Opened { log, manager: _manager, .. } = open(&dir);
    assert_rebuild_fails(&dir, &log, &log_name(0));
}

#[test]
fn an_open_whose_rebuild_fails_recovers_without_the_checkpoint() {
    let dir = checkpointed(PRODUCERS, CRASH);
    dir.edit(log_name(0), |bytes| {
        bytes.extend(from_producer(SAMPLE_ID).epoch(3).sequence(8).at(PRODUCERS).batch().encode())
    });
    damage_blocks(&dir);
    damage_batch(&dir);

    let Opened { log, manager: _manager, .. } = open(&dir);
    assert_eq!(log.log_end_offset(), Offset(3000));
    assert_eq!(log.producer_state().unwrap().len(), 3000);
    assert_retry_is_duplicate(&log, SAMPLE_OFFSET);
}

#[test]
fn expired_producers_in_every_block_are_dropped_without_a_read_at_the_open_or_at_expiration() {
    let dir = memory().0;
    let Opened { manager, log, .. } = open(&dir);
    let batch = |n| BatchSpec {
        base_timestamp: NOW + n % 3,
        ..from_producer(2 * n).epoch(3).sequence(7).at(n).batch()
    };
    follow(&log, &Vec::from_iter((0..PRODUCERS).map(batch)));
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    manager.close(BROKER_EPOCH).expect("a clean shutdown");

    let Opened { log, reads, manager: _manager } = open_at(&dir, NOW + DAY_MS);
    log.remove_expired_producers(NOW + DAY_MS + 1);
    // A clock that steps back revives no producer.
    log.remove_expired_producers(NOW);

    assert!(reads.checkpoint_bytes.load(SeqCst) < HEADER_READ_LIMIT);
    assert_eq!(producer_ids(&log), Vec::from_iter((2..PRODUCERS).step_by(3).map(|n| 2 * n)));
}

#[test]
fn a_full_truncation_during_a_copy_of_the_state_gives_the_new_state_and_poisons_nothing() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let Opened { log, reads, manager: _manager } = open(&dir);

    let truncated = Arc::clone(&log);
    *reads.interruption.lock().expect("no panic") = Some(Box::new(move || {
        truncated.truncate_fully_and_start_at(Offset(0), None, NOW).expect("a truncation");
        follow(&truncated, &[from_producer(NEW_ID).batch()]);
    }));

    assert_eq!(producer_ids(&log), [NEW_ID]);
    assert!(!log.is_poisoned());
}

#[test]
fn a_deleted_log_reads_no_producers_from_its_old_path() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    let files = dir.files();
    let Opened { log, manager: _manager, .. } = open(&dir);

    log.rename_directory(&dir.directory.with_extension("0-delete")).expect("renamed");
    for (name, bytes) in &files {
        dir.put(name, bytes);
    }
    let error = log.producer_state().expect_err("a deleted log");
    assert!(error.to_string().contains("deleted"), "{error}");
}

#[test]
fn a_damaged_checkpoint_is_replaced_once_even_if_the_log_has_not_grown() {
    let dir = checkpointed(PRODUCERS, CLEAN_SHUTDOWN);
    damage_blocks(&dir);
    let Opened { manager, log, .. } = open(&dir);
    assert_retry_is_duplicate(&log, SAMPLE_OFFSET);

    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a log"));
    assert!(!log.checkpoint_recovery(ANY_GROWTH).expect("a log"), "the checkpoint is current");
    manager.close(BROKER_EPOCH).expect("a clean shutdown");

    let Opened { log, reads, manager: _manager } = open(&dir);
    assert_knows_all(&log);
    assert_eq!(reads.snapshot_bytes.load(SeqCst), 0);
}
