//! Tests that a store's logs are compacted even if every lifetime of the store is short.

use std::num::NonZero;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::*;
use crate::format::types::TopicPartition;
use crate::log::append::CoordinatorRecord;
use crate::log::core::Reclaim;
use crate::log::{CleanupPolicy, KeptTombstones, LogConfig};
use crate::log_dir::{OpenOptions, open_like_kafka};
use crate::sys::io::Storage;
use crate::sys::io::memory::MemoryStorage;
use crate::sys::machine::thread_probe::{eventually, spawn_until_blocked};

const NOW: i64 = 1_700_000_000_000;
const MB: u64 = 1_000_000;

/// One lifetime of a store, without background jobs.
struct StoreLifetime {
    root: Arc<LogManager>,
    log: Arc<Log>,
    cleaner: StoreCleaner,
}

impl StoreLifetime {
    /// A close may compact 10 MB.
    fn start(storage: &Arc<dyn Storage>, now_ms: i64) -> Self {
        let config = LogConfig {
            cleanup_policy: CleanupPolicy::COMPACT,
            delete_retention_ms: 0,
            segment_index_bytes: 1 << 16,
            ..LogConfig::default()
        };
        let options = OpenOptions {
            threads: NonZero::<usize>::MIN,
            config: &|_| config.clone(),
            may_reset: false,
            now_ms,
            progress: None,
        };
        let root =
            Arc::new(open_like_kafka(Arc::clone(storage), Path::new("/root"), &options).expect("a root").0);
        let log = root.create(&TopicPartition::new("t", 0), None, config.clone(), now_ms).expect("a log");
        log.set_reclaim(Reclaim { compacts_dead_data: true, ..Reclaim::default() });
        let config = LogCleanerConfig { io_max_bytes_per_second: 1e8, ..LogCleanerConfig::default() };
        let cleaner = StoreCleaner::new(config, Box::new(move || now_ms));
        let cleaner = cleaner.expect("a cleaner");
        cleaner.start(Arc::clone(&root), Box::new(|_, _| {}));
        Self { root, log, cleaner }
    }

    fn append(&self, key: &[u8], value: Option<&[u8]>) {
        let record = CoordinatorRecord { timestamp_ms: NOW, key, value };
        self.log.append_as_coordinator([record], 0, NOW).expect("an append");
        self.log.update_high_watermark(self.log.log_end_offset()).expect("an offset");
    }

    /// Writes `megabytes` MB of updates to the same two keys.
    fn update(&self, megabytes: u8) {
        (0..megabytes).for_each(|number| self.append(&[number % 2], Some(&vec![0; MB as usize])));
    }

    /// Returns the log's size in MB.
    fn end(self) -> u64 {
        self.cleaner.stop();
        Arc::into_inner(self.root).expect("the last reference").close(0).expect("a close");
        self.log.size() / MB
    }

    fn close(self) -> u64 {
        self.cleaner.before_close(vec![Arc::clone(&self.log)]);
        self.end()
    }
}

fn storage() -> Arc<dyn Storage> {
    let memory = MemoryStorage::new();
    memory.create_directory("/root");
    Arc::new(memory)
}

#[test]
fn a_close_leaves_a_long_pass_to_later_lifetimes_until_the_log_has_grown_by_half() {
    let storage = storage();
    let sizes = [18, 8, 2, 2].map(|megabytes| {
        let store = StoreLifetime::start(&storage, NOW);
        store.update(megabytes);
        store.close()
    });
    assert_eq!(sizes, [18, 26, 2, 4]);
}

#[test]
fn a_close_marks_a_neglected_log_also_while_a_checkpoint_has_its_gate() {
    let storage = storage();
    let store = StoreLifetime::start(&storage, NOW);
    store.update(18);
    let gate = store.log.compaction.enter().expect("an open log");
    thread::scope(|scope| {
        spawn_until_blocked(scope, || store.cleaner.before_close(vec![Arc::clone(&store.log)]));
        // The flag lifts the throttle of the checkpoint that the close waits for.
        eventually(|| store.log.compaction.is_hurried());
        drop(gate);
    });
    store.end();

    let store = StoreLifetime::start(&storage, NOW);
    assert_eq!(store.cleaner.dead_data.neglected_bytes(&store.log), Some(store.log.size()));
}

#[test]
fn a_start_after_a_crash_marks_a_log_without_waiting_for_a_checkpoint_that_has_its_gate() {
    let storage = storage();
    let store = StoreLifetime::start(&storage, NOW);
    store.update(6);
    let gate = store.log.compaction.enter().expect("an open log");
    // The gate is reentrant, so the start runs on another thread.
    thread::scope(|scope| {
        scope.spawn(|| store.cleaner.after_crash(&[Arc::clone(&store.log)]));
    });
    drop(gate);
    store.end();

    let store = StoreLifetime::start(&storage, NOW);
    assert_eq!(store.cleaner.dead_data.neglected_bytes(&store.log), Some(store.log.size()));
}

#[test]
fn a_close_does_not_pay_the_throttle_for_a_pass_that_it_has_cancelled() {
    let store = StoreLifetime::start(&storage(), NOW);
    store.update(6);
    let debt = store.cleaner.passes.throttle.wait_after(1_000_000 * MB, Instant::now());
    assert!(debt >= Duration::from_secs(600), "{debt:?}");
    store.cleaner.before_close(vec![Arc::clone(&store.log)]);
    assert_eq!(store.cleaner.dead_data.neglected_bytes(&store.log), None, "the close has examined the log");
}

#[test]
fn a_start_after_a_crash_compacts_only_a_log_that_the_cleaner_has_not_reached_since_it_was_smaller() {
    for (has_time, expected) in [(false, [6, 12, 18, 24, 30, 8]), (true, [6, 12, 18, 24, 30, 36])] {
        let storage = storage();
        let sizes = [0, 1, 2, 3, 4, 5].map(|number| {
            let store = StoreLifetime::start(&storage, NOW);
            store.cleaner.after_crash(&[Arc::clone(&store.log)]);
            if has_time && number == 3 {
                // Nothing is due yet, so this only clears the mark.
                assert_eq!(store.cleaner.step(&store.log), Step::Idle(None));
            }
            store.update(6);
            store.end()
        });
        assert_eq!(sizes, expected);
    }
}

#[test]
fn the_background_leaves_a_log_alone_until_a_start_after_a_crash_has_caught_up() {
    let store = StoreLifetime::start(&storage(), NOW);
    store.update(20);
    store.cleaner.expect_after_crash();
    assert_eq!(store.cleaner.step(&store.log), Step::Blocked);
    store.cleaner.after_crash(&[Arc::clone(&store.log)]);
    assert_eq!(store.cleaner.step(&store.log), Step::Compacted);
}

#[test]
fn tombstones_that_a_pass_has_had_to_keep_cause_no_further_pass() {
    let storage = storage();
    let store = StoreLifetime::start(&storage, NOW);
    (0..18).for_each(|number| store.append(&vec![number; MB as usize], None));
    *store.log.compaction.kept_tombstones.lock() = Some(KeptTombstones::All);
    let steps = [(); 3].map(|()| store.cleaner.step(&store.log));
    assert_eq!(steps, [Step::Compacted, Step::Compacted, Step::Idle(None)]);
    assert_eq!(store.close(), 18);

    let store = StoreLifetime::start(&storage, NOW + 60_000);
    assert_eq!(store.cleaner.step(&store.log), Step::Idle(None));
}
