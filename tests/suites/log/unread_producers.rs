//! Idle producers that a restart leaves in the blocks of the recovery checkpoint until they are needed.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use redrive::log::{Log, LogConfig};
use redrive::log_dir::LogManager;
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::hooked::{Hooks, with_hooks};
use redrive_tests::harness::log::{
    Fixture, NOW, follow, lead, lead_at, lead_marker, memory, produced, producers, transactional,
};
use redrive_tests::logs::{BatchSpec, Rng};
use redrive_tests::scale::scaled;

use crate::support::{open_options, test_partition};

const FILE: &str = "redrive-recovery-checkpoint";
const DAY_MS: i64 = 86_400_000;
/// Their blocks are too large to be read at once.
const PRODUCERS: i64 = 6000;

#[derive(Default)]
struct Reads {
    checkpoint_bytes: AtomicUsize,
    snapshot_bytes: AtomicUsize,
    are_failing: AtomicBool,
}

struct Counting(Arc<Reads>);

impl Hooks for Counting {
    fn before(&self, call: &'static str, _: &Path) -> io::Result<()> {
        let fails = call == "read_at" && self.0.are_failing.load(SeqCst);
        if fails { Err(io::ErrorKind::OutOfMemory.into()) } else { Ok(()) }
    }

    fn after_read(&self, path: &Path, _: u64, bytes: &mut [u8]) {
        if path.ends_with(FILE) {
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
    let options = open_options(1, now_ms, &|_| LogConfig::default());
    let root = dir.directory.parent().expect("a log directory");
    let (manager, _) = LogManager::open_resuming(storage, root, &options, &|_| Ok(())).expect("opened");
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
    let batch = |n| BatchSpec { base_timestamp: NOW + n, ..produced(n, 1, 2 * n, 3, 7) };
    follow(&log, &Vec::from_iter((0..count).map(batch)));
    log.update_high_watermark(Offset(count)).expect("an offset");
    assert!(log.checkpoint_recovery(0).expect("a checkpoint"));
    if is_closed {
        manager.close(1).expect("a clean shutdown");
    }
    dir
}

#[track_caller]
fn assert_retry_is_duplicate(log: &Log, n: i64) {
    let retry = lead(log, &produced(0, 1, 2 * n, 3, 7));
    assert_eq!((retry.is_duplicate, retry.first_offset), (true, Offset(n)));
}

#[test]
fn a_restart_and_a_lookup_each_read_a_few_pages_of_a_large_checkpoint() {
    for is_closed in [true, false] {
        let dir = checkpointed(40_000, is_closed);
        assert!(dir.file(FILE).len() > 300_000);
        let Opened { log, reads, manager: _manager } = open(&dir);
        assert!(reads.checkpoint_bytes.swap(0, SeqCst) < 4096);
        for n in [0, 31_234, 39_999] {
            assert_retry_is_duplicate(&log, n);
            assert!((1..12_000).contains(&reads.checkpoint_bytes.swap(0, SeqCst)));
        }
        assert!(!lead(&log, &produced(0, 1, 1 << 40, 0, 0)).is_duplicate);
        assert_eq!([&reads.checkpoint_bytes, &reads.snapshot_bytes].map(|it| it.load(SeqCst)), [0, 0]);
    }
}

#[test]
fn damage_in_any_block_gives_a_rebuild_and_the_same_producers() {
    for is_closed in [true, false] {
        let expected = producers(&open(&checkpointed(PRODUCERS, is_closed)).log);
        assert_eq!(expected.len() as i64, PRODUCERS);
        let len = checkpointed(PRODUCERS, is_closed).file(FILE).len();
        for at in (2000..len).step_by(scaled(12_001, 997)) {
            let dir = checkpointed(PRODUCERS, is_closed);
            let Opened { log, reads, manager: _manager } = open(&dir);
            dir.edit(FILE, |bytes| if at % 3 == 0 { bytes.truncate(at) } else { bytes[at] ^= 1 });
            (0..PRODUCERS).step_by(61).for_each(|n| assert_retry_is_duplicate(&log, n));
            assert_eq!(producers(&log), expected, "byte {at}");
            assert_eq!(reads.snapshot_bytes.load(SeqCst) > 0, is_closed);
        }
    }
}

#[test]
fn every_use_of_a_producer_finds_it_with_or_without_the_checkpoint() {
    let uses: [fn(&Log); 7] = [
        |log| assert!(lead_at(log, &produced(0, 1, 5000, 2, 8), 0, NOW).is_err(), "a fenced batch"),
        |log| {
            assert!(log.start_verification(ProducerId(5000), 8, 2, true, NOW).is_err(), "a fenced producer")
        },
        |log| _ = follow(log, &[produced(PRODUCERS, 1, 5000, 3, 8)]),
        |log| _ = lead_marker(log, 5000, 3, true),
        |log| assert_eq!(log.remove_expired_producers(NOW + DAY_MS + 2399), 2400),
        |log| _ = log.truncate_to(Offset(PRODUCERS - 1), NOW).expect("a truncation"),
        |log| {
            lead(log, &produced(0, 1, 1 << 40, 0, 0));
            log.roll(NOW).expect("a roll");
            assert!(log.checkpoint_recovery(0).expect("a checkpoint"));
        },
    ];
    for first_use in uses {
        for is_deleted in [false, true] {
            let dir = checkpointed(PRODUCERS, true);
            let Opened { log, manager: _manager, .. } = open(&dir);
            if is_deleted {
                dir.remove(FILE);
            }
            first_use(&log);
            [2500, 4000].into_iter().for_each(|n| assert_retry_is_duplicate(&log, n));
        }
    }
}

#[test]
fn a_rebuild_keeps_a_transaction_that_was_open_at_the_checkpoint() {
    let dir = checkpointed(PRODUCERS, true);
    let Opened { manager, log, .. } = open(&dir);
    follow(&log, &[transactional(produced(PRODUCERS, 1, 5000, 3, 8))]);
    assert!(log.checkpoint_recovery(0).expect("a checkpoint"));
    drop((manager, log));
    dir.edit(FILE, |bytes| bytes.truncate(2000));
    let Opened { log, manager: _manager, .. } = open(&dir);
    let open = Vec::from_iter(log.ongoing_transactions().iter().map(|it| it.producer_id.0));
    assert_eq!((open, producers(&log).len()), (vec![5000], PRODUCERS as usize));
}

#[test]
fn a_producer_that_can_be_neither_read_nor_rebuilt_fails_its_append_until_it_can() {
    let dir = checkpointed(PRODUCERS, true);
    let Opened { log, reads, manager: _manager } = open(&dir);
    reads.are_failing.store(true, SeqCst);
    let error = lead_at(&log, &produced(0, 1, 5000, 3, 7), 0, NOW).expect_err("a failed read");
    assert!(error.to_string().contains(".snapshot"), "{error}");
    reads.are_failing.store(false, SeqCst);
    assert_retry_is_duplicate(&log, 2500);
    assert_eq!(log.log_end_offset(), Offset(PRODUCERS));
}

#[test]
fn a_copy_of_the_state_that_lacks_producers_poisons_the_log() {
    let dir = checkpointed(PRODUCERS, true);
    let Opened { log, reads, manager: _manager } = open(&dir);
    reads.are_failing.store(true, SeqCst);
    assert_eq!(log.producer_state().entries().count(), 0);
    reads.are_failing.store(false, SeqCst);
    assert!(lead_at(&log, &produced(0, 1, 1, 0, 0), 0, NOW).is_err());
}

#[test]
fn a_restart_reads_only_the_block_in_which_the_expired_producers_end() {
    let dir = checkpointed(PRODUCERS, true);
    let Opened { log, reads, manager: _manager } = open_at(&dir, NOW + DAY_MS + 2999);
    assert!(reads.checkpoint_bytes.load(SeqCst) < 8192);
    let ids = Vec::from_iter(producers(&log).iter().map(|entry| entry.producer_id.0));
    assert_eq!(ids, Vec::from_iter((3000..PRODUCERS).map(|n| 2 * n)));
}

/// New producers have the odd ids, so their pages grow between the unread blocks.
#[test]
fn random_appends_among_unread_blocks_give_the_producers_of_a_log_that_has_read_them_all() {
    for seed in 0..scaled(3, 100) {
        let [lazy, eager] = [false, true].map(|reads_all| {
            let dir = checkpointed(PRODUCERS, true);
            let Opened { log, manager: _manager, .. } = open(&dir);
            log.keep_active_producers(2);
            if reads_all {
                // A truncation reads every block.
                follow(&log, &[produced(PRODUCERS, 1, -1, -1, -1)]);
                log.truncate_to(Offset(PRODUCERS), NOW).expect("a truncation");
            }
            let mut rng = Rng::new(seed);
            let first_ids = [0, 1000, 2 * PRODUCERS - 20, rng.below(10_000) as i64];
            for offset in PRODUCERS..PRODUCERS + 300 {
                let id = rng.pick(&first_ids) + rng.below(900) as i64;
                follow(&log, &[produced(offset, 1, id, 3, offset as i32)]);
            }
            producers(&log)
        });
        assert_eq!(lazy, eager, "seed {seed}");
    }
}
