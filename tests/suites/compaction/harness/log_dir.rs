//! A log directory of compacted logs, and a log cleaner without threads.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use redrive::Error;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningReport, LogCleaner, LogCleanerConfig};
use redrive::io::Storage;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::log_dir::{LogManager, OpenOptions};
use redrive::testing::MemoryStorage;
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::log::{NOW, every_batch, fill};

pub(crate) const CHECKPOINT: &str = "cleaner-offset-checkpoint";

pub(crate) fn partition(number: i32) -> TopicPartition {
    TopicPartition::new("t", number)
}

/// Returns settings under which any dirty log is eligible.
pub(crate) fn compacted() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, min_cleanable_dirty_ratio: 0.0, ..every_batch() }
}

pub(crate) fn settings(dedupe_buffer_bytes: usize) -> CleanerConfig {
    CleanerConfig { dedupe_buffer_bytes, ..CleanerConfig::default() }
}

/// Appends and replicates segments with these record counts, leaving an empty active segment.
pub(crate) fn append_segments(log: &Log, segments: &[i64]) {
    for records in segments {
        fill(log, *records);
        log.roll(NOW).expect("rolled");
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

/// A log directory in memory.
pub(crate) struct TestLogDir {
    pub(crate) memory: MemoryStorage,
    pub(crate) path: String,
    pub(crate) root: Arc<LogManager>,
}

pub(crate) fn open(memory: &MemoryStorage, path: &str, config: &LogConfig) -> Result<LogManager, Error> {
    let storage: Arc<dyn Storage> = Arc::new(memory.clone());
    let options = OpenOptions {
        threads: NonZero::new(1).expect("one"),
        config: &|_| config.clone(),
        may_reset: false,
        now_ms: NOW,
        progress: None,
    };
    LogManager::open(storage, Path::new(path), &options).map(|(root, _)| root)
}

impl TestLogDir {
    pub(crate) fn new(path: &str) -> Self {
        let memory = MemoryStorage::new();
        memory.create_directory(path);
        let root = Arc::new(open(&memory, path, &compacted()).expect("a log directory"));
        Self { memory, path: path.to_owned(), root }
    }

    /// Creates the partitions 0, 1 and so on. `segments` has the record count of each one's segments, and `checkpoints` its
    /// first dirty offset, if any.
    pub(crate) fn with_logs(segments: &[Vec<i64>], checkpoints: &[i64]) -> Self {
        let root = Self::new("/r");
        for (number, segments) in (0..).zip(segments) {
            append_segments(&root.create(number, &compacted()), segments);
        }
        root.reopened(&compacted(), checkpoints)
    }

    /// Reopens the directory after a clean shutdown, with new cleaner checkpoints.
    pub(crate) fn reopened(self, config: &LogConfig, checkpoints: &[i64]) -> Self {
        let Self { memory, path, root } = self;
        Arc::into_inner(root).expect("the only reference").close(1).expect("closed");
        let entries: String =
            checkpoints.iter().enumerate().map(|(number, offset)| format!("t {number} {offset}\n")).collect();
        memory.write(format!("{path}/{CHECKPOINT}"), format!("0\n{}\n{entries}", checkpoints.len()));
        let root = Arc::new(open(&memory, &path, config).expect("a log directory"));
        Self { memory, path, root }
    }

    pub(crate) fn create(&self, number: i32, config: &LogConfig) -> Arc<Log> {
        self.root.create(&partition(number), None, config.clone(), NOW).expect("a log")
    }

    pub(crate) fn log(&self, number: i32) -> Arc<Log> {
        self.root.log(&partition(number)).expect("an open log")
    }

    pub(crate) fn checkpoint(&self, number: i32) -> Option<i64> {
        self.root.cleaner_offset(&partition(number)).map(|offset| offset.0)
    }

    /// Returns the text of the checkpoint file.
    pub(crate) fn checkpoint_text(&self) -> String {
        let bytes = self.memory.content(format!("{}/{CHECKPOINT}", self.path)).expect("a file");
        String::from_utf8(bytes).expect("text")
    }

    pub(crate) fn raise_log_start(&self, number: i32, offset: i64) {
        let moved = self.log(number).increment_log_start_offset(Offset(offset)).expect("an offset");
        assert!(moved);
    }

    /// Inverts a byte of a segment. A second call restores it.
    pub(crate) fn flip(&self, number: i32, base: i64, position: u64) {
        let path = format!("{}/t-{number}/{base:020}.log", self.path);
        let byte = self.memory.content(&path).expect("a segment")[position as usize];
        let file = self.memory.open_writable(Path::new(&path)).expect("a segment");
        file.write_at(position, &[!byte]).expect("written");
    }
}

/// A log cleaner that runs one pass per call, and its clock.
pub(crate) struct ManualCleaner {
    pub(crate) service: LogCleaner,
    pub(crate) clock: Arc<AtomicI64>,
    cleaner: Cleaner,
}

impl ManualCleaner {
    pub(crate) fn new(roots: &[&TestLogDir]) -> Self {
        let clock = Arc::new(AtomicI64::new(NOW));
        let config = LogCleanerConfig { threads: 0, ..LogCleanerConfig::default() };
        let roots = roots.iter().map(|root| Arc::clone(&root.root)).collect();
        let now = Arc::clone(&clock);
        let service = LogCleaner::start(roots, config, move || now.load(Ordering::Relaxed));
        let cleaner = Cleaner::new(&settings(1 << 20)).expect("a cleaner");
        Self { service: service.expect("a service"), clock, cleaner }
    }

    /// Runs a pass if a log is eligible, and returns its partition number and result.
    pub(crate) fn clean(&mut self) -> Option<(i32, Result<CleaningReport, Error>)> {
        let (partition, result) = self.service.clean_next(&mut self.cleaner)?;
        Some((partition.partition, result))
    }

    /// Runs a pass that must succeed, and returns its partition.
    pub(crate) fn clean_successfully(&mut self) -> Option<i32> {
        let (partition, result) = self.clean()?;
        result.unwrap_or_else(|error| panic!("{partition}: {error}"));
        Some(partition)
    }
}
