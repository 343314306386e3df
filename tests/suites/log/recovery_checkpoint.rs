//! Crash recovery from a recovery checkpoint, against recovery of whole segments.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::inspect::verify::{Severity, Verify};
use redrive::log::{Log, LogConfig};
use redrive::log_dir::{LogDir, LogManager};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{
    Fixture, NOW, bounds, every_batch, follow, index_name, log_name, memory, places, singles,
};

use crate::support::open_options;
use crate::truncation::{batch, derived_state};

const FILE: &str = "redrive-recovery-checkpoint";

fn config() -> LogConfig {
    LogConfig { index_interval_bytes: 200, ..every_batch() }
}

fn log_dir_of(dir: &Fixture) -> &Path {
    dir.directory.parent().expect("a log directory")
}

/// Also returns the number of batches that recovery scanned.
fn open(dir: &Fixture, resumes: bool) -> (LogManager, Arc<Log>, u64) {
    let options = open_options(1, NOW, &|_| config());
    let open = if resumes { LogManager::open_resuming } else { LogManager::open_checked };
    let (manager, recovery) =
        open(Arc::clone(&dir.storage), log_dir_of(dir), &options, &|_| Ok(())).expect("opened");
    let log = manager.create(&TopicPartition::new("t", 0), None, config(), NOW).expect("a log");
    (
        manager,
        log,
        recovery.partitions.values().flat_map(|log| &log.segments).map(|segment| segment.batches).sum(),
    )
}

fn append(log: &Log, seed: u64, end: i64) {
    (log.log_end_offset().0..end).for_each(|offset| _ = follow(log, &[batch(seed, offset, 20)]));
}

/// Writes 40 batches with a checkpoint after 30, and crashes after `then`.
fn crash(dir: &Fixture, seed: u64, then: impl Fn(&Log)) {
    let (manager, log, _) = open(dir, true);
    append(&log, seed, 30);
    log.update_high_watermark(Offset(15)).expect("an offset");
    manager.checkpoint().expect("written");
    let written = [1 << 20, 0, 0].map(|min_bytes| log.checkpoint_recovery(min_bytes).expect("a checkpoint"));
    assert_eq!(written, [false, true, false]);
    append(&log, seed, 40);
    then(&log);
}

/// Checks both kinds of recovery against each other, and returns the number of batches that each scanned.
fn recover_both(dir: Fixture, prepare: impl Fn(&Fixture)) -> [u64; 2] {
    let [resumed, full] = [(dir, true), (memory().0, false)].map(|(dir, resumes)| {
        prepare(&dir);
        let (manager, log, scanned) = open(&dir, resumes);
        let state = derived_state(&log);
        manager.close(1).expect("a clean shutdown");
        let mut files = dir.files();
        files.retain(|name, _| name.ends_with("index") || name.ends_with(".log"));
        (scanned, (state, files))
    });
    assert_eq!(resumed.1, full.1);
    [resumed.0, full.0]
}

#[test]
fn recovery_scans_only_the_batches_after_the_checkpoint() {
    for seed in 0..8 {
        assert_eq!(recover_both(memory().0, |dir| crash(dir, seed, |_| {})), [10, 40]);
        let roll = |log: &Log| {
            log.roll(NOW).expect("a roll");
            append(log, seed, 45);
        };
        assert_eq!(recover_both(memory().0, |dir| crash(dir, seed, roll)), [15, 45]);
    }
    for dir in places() {
        let tear = |dir: &Fixture| {
            crash(dir, 1, |_| {});
            dir.edit(log_name(0), |bytes| _ = bytes.pop());
        };
        assert_eq!(recover_both(dir, tear), [9, 39]);
    }
}

#[test]
fn a_truncation_removes_only_a_checkpoint_that_it_reaches() {
    for (end, is_kept) in [(35, true), (30, true), (29, false)] {
        let dir = memory().0;
        crash(&dir, 1, |log| _ = log.truncate_to(Offset(end), NOW).expect("a truncation"));
        assert_eq!(dir.with_suffix(FILE).len(), usize::from(is_kept));
        assert_eq!(bounds(&open(&dir, true).1), singles(0..end));
    }
}

#[test]
fn a_damaged_or_stale_checkpoint_is_ignored() {
    let other = memory().0;
    crash(&other, 100, |_| {});
    let aborts_early = |seed: &u64| {
        let dir = memory().0;
        append(&dir.open(&config()), *seed, 30);
        !dir.with_suffix(".txnindex").is_empty()
    };
    let seed = (0..100).find(aborts_early).expect("an abort before the checkpoint");
    let check = |name: &str, damage: &dyn Fn(&mut Vec<u8>)| {
        let [resumed, full] = recover_both(memory().0, |dir| {
            crash(dir, seed, |_| {});
            dir.edit(name, damage);
        });
        assert_eq!(resumed, full, "{name}");
    };
    for at in (0..150).step_by(13) {
        check(FILE, &|bytes| bytes[at] ^= 1);
        check(FILE, &|bytes| bytes.truncate(at));
    }
    check(FILE, &|bytes| *bytes = other.file(FILE));
    for kind in ["log", "index", "timeindex", "txnindex"] {
        check(&index_name(0).replace("index", kind), &Vec::clear);
    }
}

#[test]
fn version_1_is_written_and_read() {
    let dir = memory().0;
    crash(&dir, 1, |_| {});
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/recovery-checkpoint-v1.bin");
    assert_eq!(dir.file(FILE), std::fs::read(fixture).expect("the fixture"));
    assert_eq!(open(&dir, true).2, 10);
}

#[test]
fn checkpoint_files_do_not_disturb_opening_verifying_copying_or_deleting() {
    let (dir, names) =
        (memory().0, ["redrive-checkpoint", "redrive-checkpoint.tmp", "redrive-recovery-checkpoint.tmp"]);
    crash(&dir, 1, |_| {});
    names.iter().for_each(|name| dir.put(name, b"anything"));
    open(&dir, true).0.close(1).expect("a clean shutdown");
    assert_eq!(dir.file(names[0]), b"anything");
    let verify = Verify::open(Arc::clone(&dir.storage), [log_dir_of(&dir)]).expect("opened");
    let report = verify.run(&AtomicBool::new(false), &mut |_| {}).expect("a report");
    assert!(report.all_findings().all(|finding| finding.severity == Severity::Note), "{report:?}");
    let log_dir = LogDir::open(Arc::clone(&dir.storage), log_dir_of(&dir)).expect("opened");
    assert_eq!(bounds(&log_dir.open_log(&log_dir.partitions()[0]).expect("a copy").log), singles(0..40));
    let (manager, log, _) = open(&dir, false);
    manager.delete(log.topic_partition(), NOW).expect("deleted");
    assert_eq!(manager.remove_deleted(i64::MAX).expect("removed"), 1);
}
