//! A log directory of compacted logs: first while a test prepares it, and then under the jobs of `Logs`.

use std::path::Path;
use std::sync::Arc;

use redrive::compaction::LogCleanerConfig;
use redrive::internals::{LogManager, OffsetCheckpoint};
use redrive::io::Storage;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::testing::{MemoryStorage, Operation};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::handle::{ManualLogs, options, recovered};
use redrive_tests::harness::log::{NOW, every_batch, fill};

pub(crate) const LOG_DIR: &str = "/r";
pub(crate) const CHECKPOINT: &str = "cleaner-offset-checkpoint";

pub(crate) fn partition(number: i32) -> TopicPartition {
    TopicPartition::new("t", number)
}

/// Returns settings under which any dirty log is eligible.
pub(crate) fn compacted() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, min_cleanable_dirty_ratio: 0.0, ..every_batch() }
}

/// Appends and replicates segments with these record counts, leaving an empty active segment.
pub(crate) fn append_segments(log: &Log, segments: &[i64]) {
    for records in segments {
        fill(log, *records);
        log.roll(NOW).expect("rolled");
    }
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
}

/// The files of a log directory in memory.
#[derive(Clone)]
pub(crate) struct Files(pub(crate) MemoryStorage);

impl Files {
    pub(crate) fn storage(&self) -> Arc<dyn Storage> {
        Arc::new(self.0.clone())
    }

    /// The first dirty offset of a partition in the checkpoint file.
    pub(crate) fn checkpoint(&self, number: i32) -> Option<i64> {
        let bytes = self.0.content(format!("{LOG_DIR}/{CHECKPOINT}"))?;
        let file = OffsetCheckpoint::parse(&bytes).expect("a valid file");
        file.get(&partition(number)).map(|offset| offset.0)
    }

    pub(crate) fn checkpoint_text(&self) -> String {
        String::from_utf8(self.0.content(format!("{LOG_DIR}/{CHECKPOINT}")).expect("a file")).expect("text")
    }

    /// Inverts a byte of a segment. A second call restores it.
    pub(crate) fn flip(&self, number: i32, base: i64, position: u64) {
        let path = format!("{LOG_DIR}/t-{number}/{base:020}.log");
        let byte = self.0.content(&path).expect("a segment")[position as usize];
        let file = self.0.open_writable(Path::new(&path)).expect("a segment");
        file.write_at(position, &[!byte]).expect("written");
    }

    /// The number of passes that have begun.
    pub(crate) fn passes(&self) -> usize {
        let is_pass_file = |path: &Path| path.to_string_lossy().contains("redrive-compacting-");
        let operations = self.0.operations().into_iter();
        operations
            .filter(|operation| matches!(operation, Operation::CreateFile(path) if is_pass_file(path)))
            .count()
    }
}

/// A log directory that runs no job.
pub(crate) struct TestLogDir {
    pub(crate) files: Files,
    pub(crate) root: LogManager,
}

impl TestLogDir {
    pub(crate) fn new() -> Self {
        let files = Files(MemoryStorage::new());
        files.0.create_directory(LOG_DIR);
        let (root, _) = recovered(&files.storage(), Path::new(LOG_DIR), &compacted(), NOW);
        Self { files, root }
    }

    /// Creates the partitions 0, 1 and so on. `segments` has the record count of each one's segments.
    pub(crate) fn with_logs(segments: &[&[i64]]) -> Self {
        let log_dir = Self::new();
        for (number, segments) in (0..).zip(segments) {
            append_segments(&log_dir.create(number), segments);
        }
        log_dir
    }

    /// Returns a partition's log, and creates it if it is new.
    pub(crate) fn create(&self, number: i32) -> Arc<Log> {
        self.root.create(&partition(number), None, compacted(), NOW).expect("a log")
    }

    /// Closes the directory, and gives its partitions these first dirty offsets.
    pub(crate) fn closed(self, checkpoints: &[i64]) -> Files {
        self.root.close(1).expect("closed");
        let entries: String =
            checkpoints.iter().enumerate().map(|(number, offset)| format!("t {number} {offset}\n")).collect();
        self.files.0.write(format!("{LOG_DIR}/{CHECKPOINT}"), format!("0\n{}\n{entries}", checkpoints.len()));
        self.files
    }

    /// Opens the [closed](Self::closed) directory in a handle whose cleaner looks at each change at once.
    pub(crate) fn with_cleaner(self, config: &LogConfig, checkpoints: &[i64]) -> (ManualLogs, Files) {
        let files = self.closed(checkpoints);
        let cleaner = LogCleanerConfig { backoff_ms: 0, ..LogCleanerConfig::default() };
        let options = options(files.storage(), config.clone()).cleaner(cleaner);
        (ManualLogs::open(LOG_DIR, options).expect("a log directory"), files)
    }
}

pub(crate) fn raise_log_start(log: &Log, offset: i64) {
    assert!(log.increment_log_start_offset(Offset(offset)).expect("an offset"));
}
