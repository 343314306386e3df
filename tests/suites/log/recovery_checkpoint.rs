//! Crash recovery from a recovery checkpoint, against recovery of whole segments.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::Durability;
use redrive::internals::verify::{Severity, Verify};
use redrive::internals::{LogManager, open_like_kafka};
use redrive::log::{Log, LogConfig};
use redrive::log_dir::LogDir;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::handle::recovered;
use redrive_tests::harness::log::{
    Fixture, NOW, bounds, every_batch, follow, index_name, log_name, memory, places, singles,
};

use crate::support::{ANY_GROWTH, BROKER_EPOCH, RECOVERY_CHECKPOINT, open_options};
use crate::truncation::{batch, derived_state};

fn config() -> LogConfig {
    LogConfig { index_interval_bytes: 200, ..every_batch() }
}

#[derive(Clone, Copy)]
enum Recovery {
    FromCheckpoint,
    WholeSegments,
}

struct Opened {
    manager: LogManager,
    log: Arc<Log>,
    scanned_batches: u64,
}

fn open(dir: &Fixture, how: Recovery) -> Opened {
    let (manager, recovery) = match how {
        Recovery::FromCheckpoint => recovered(&dir.storage, dir.log_dir(), &config(), NOW),
        Recovery::WholeSegments => {
            let options = open_options(1, NOW, &|_| config());
            open_like_kafka(Arc::clone(&dir.storage), dir.log_dir(), &options).expect("opened")
        }
    };

    let log = manager.create(&TopicPartition::new("t", 0), None, config(), NOW).expect("a log");
    let segments = recovery.partitions.values().flat_map(|log| &log.segments);
    Opened { manager, log, scanned_batches: segments.map(|segment| segment.batches).sum() }
}

fn append(log: &Log, seed: u64, end: i64) {
    for offset in log.log_end_offset().0..end {
        follow(log, &[batch(seed, offset, 20)]);
    }
}

/// Writes 40 batches with a checkpoint after 30, and crashes after `then`.
fn crash(dir: &Fixture, seed: u64, then: impl Fn(&Log)) {
    let Opened { manager, log, .. } = open(dir, Recovery::FromCheckpoint);
    append(&log, seed, 30);
    log.update_high_watermark(Offset(15)).expect("an offset");
    manager.checkpoint().expect("written");

    assert!(!log.checkpoint_recovery(1 << 20).expect("a log"), "the log has grown too little");
    assert!(log.checkpoint_recovery(ANY_GROWTH).expect("a checkpoint"));
    assert!(!log.checkpoint_recovery(ANY_GROWTH).expect("a log"), "the checkpoint is current");

    append(&log, seed, 40);
    then(&log);
}

/// The number of batches that each kind of [`Recovery`] scanned.
#[derive(Debug, PartialEq)]
struct Scanned {
    resumed: u64,
    full: u64,
}

/// Asserts that both kinds of recovery give the same state and files.
fn recover_both(dir: Fixture, prepare: impl Fn(&Fixture)) -> Scanned {
    let recover = |dir: Fixture, how| {
        prepare(&dir);
        let Opened { manager, log, scanned_batches } = open(&dir, how);
        let state = derived_state(&log);
        manager.close(BROKER_EPOCH).expect("a clean shutdown");
        let mut files = dir.files();
        files.retain(|name, _| name.ends_with("index") || name.ends_with(".log"));
        (scanned_batches, state, files)
    };

    let (resumed, resumed_state, resumed_files) = recover(dir, Recovery::FromCheckpoint);
    let (full, full_state, full_files) = recover(memory().0, Recovery::WholeSegments);
    assert_eq!(resumed_state, full_state);
    assert_eq!(resumed_files, full_files);
    Scanned { resumed, full }
}

#[test]
fn recovery_scans_only_the_batches_after_the_checkpoint() {
    for seed in 0..8 {
        assert_eq!(
            recover_both(memory().0, |dir| crash(dir, seed, |_| {})),
            Scanned { resumed: 10, full: 40 }
        );

        let roll = |log: &Log| {
            log.roll(NOW).expect("a roll");
            append(log, seed, 45);
        };
        assert_eq!(recover_both(memory().0, |dir| crash(dir, seed, roll)), Scanned { resumed: 15, full: 45 });
    }

    for dir in places() {
        let tear = |dir: &Fixture| {
            crash(dir, 1, |_| {});
            dir.edit(log_name(0), |bytes| _ = bytes.pop());
        };
        assert_eq!(recover_both(dir, tear), Scanned { resumed: 9, full: 39 });
    }
}

#[test]
fn a_truncation_removes_only_a_checkpoint_that_it_reaches() {
    for (end, is_kept) in [(35, true), (30, true), (29, false)] {
        let dir = memory().0;
        crash(&dir, 1, |log| _ = log.truncate_to(Offset(end), NOW).expect("a truncation"));
        assert_eq!(dir.with_suffix(RECOVERY_CHECKPOINT).len(), usize::from(is_kept));
        assert_eq!(bounds(&open(&dir, Recovery::FromCheckpoint).log), singles(0..end));
    }
}

#[test]
fn a_damaged_or_stale_checkpoint_is_ignored() {
    let other = memory().0;
    crash(&other, 100, |_| {});

    // The log needs a transaction index, so that the last case can empty it.
    let aborts_early = |seed: &u64| {
        let dir = memory().0;
        append(&dir.open(&config()), *seed, 30);
        !dir.with_suffix(".txnindex").is_empty()
    };
    let seed = (0..100).find(aborts_early).expect("an abort before the checkpoint");

    let check = |name: &str, damage: &dyn Fn(&mut Vec<u8>)| {
        let Scanned { resumed, full } = recover_both(memory().0, |dir| {
            crash(dir, seed, |_| {});
            dir.edit(name, damage);
        });
        assert_eq!(resumed, full, "{name}");
    };

    for at in (0..150).step_by(13) {
        check(RECOVERY_CHECKPOINT, &|bytes| bytes[at] ^= 1);
        check(RECOVERY_CHECKPOINT, &|bytes| bytes.truncate(at));
    }
    check(RECOVERY_CHECKPOINT, &|bytes| *bytes = other.file(RECOVERY_CHECKPOINT));
    for kind in ["log", "index", "timeindex", "txnindex"] {
        check(&index_name(0).replace("index", kind), &Vec::clear);
    }
}

#[test]
fn version_1_is_written_and_read() {
    let dir = memory().0;
    crash(&dir, 1, |_| {});
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/recovery-checkpoint-v1.bin");
    assert_eq!(dir.file(RECOVERY_CHECKPOINT), std::fs::read(fixture).expect("the fixture"));
    assert_eq!(open(&dir, Recovery::FromCheckpoint).scanned_batches, 10);
}

#[test]
fn checkpoint_files_do_not_disturb_opening_verifying_copying_or_deleting() {
    let dir = memory().0;
    let names = ["redrive-checkpoint", "redrive-checkpoint.tmp", "redrive-recovery-checkpoint.tmp"];
    crash(&dir, 1, |_| {});
    for name in &names {
        dir.put(name, b"anything");
    }

    open(&dir, Recovery::FromCheckpoint).manager.close(BROKER_EPOCH).expect("a clean shutdown");
    assert_eq!(dir.file(names[0]), b"anything");

    let verify = Verify::open(Arc::clone(&dir.storage), [dir.log_dir()]).expect("opened");
    let report = verify.run(&AtomicBool::new(false), &mut |_| {}).expect("a report");
    assert!(report.all_findings().all(|finding| finding.severity == Severity::Note), "{report:?}");

    let log_dir = LogDir::open(Arc::clone(&dir.storage), dir.log_dir()).expect("opened");
    assert_eq!(bounds(&log_dir.open_log(&log_dir.partitions()[0]).expect("a copy").log), singles(0..40));

    let (logs, _) = dir.open_in_logs(&config(), Durability::PageCache);
    assert!(logs.delete("t", 0).expect("deleted"));
    logs.close().expect("closed");
    let entries = dir.storage.list(dir.log_dir()).expect("a directory");
    assert!(entries.iter().all(|entry| !entry.name.to_string_lossy().starts_with("t-0")), "{entries:?}");
}
