//! The crate's error type.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::corruption::{Corruption, Reason};
use crate::format::types::{Offset, TopicPartition};
use crate::sys::io::FileChanged;
use crate::sys::io::storage::ReplaceError;

/// An error from the storage engine. The message is self-contained and includes the cause.
///
/// | remedy | variants, in the order below |
/// |---|---|
/// | change the call or its settings | [`Config`](Self::Config) to [`Unsupported`](Self::Unsupported) |
/// | remove the cause and retry | [`Io`](Self::Io) to [`Cancelled`](Self::Cancelled) |
/// | reopen the log or load it again | [`Poisoned`](Self::Poisoned) to [`Changed`](Self::Changed) |
/// | repair the files or use another replica | [`Corrupt`](Self::Corrupt) to [`NotLoaded`](Self::NotLoaded) |
/// | report a bug | [`CleaningDiffers`](Self::CleaningDiffers) to [`Panicked`](Self::Panicked) |
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    // ---- change the call or its settings ----
    /// A setting or argument is invalid. That includes an election whose leader epoch is older than its log's.
    #[error("{reason}")]
    Config {
        /// The value, and the rule that it breaks.
        reason: String,
    },
    /// The path is neither a log directory nor a partition directory.
    #[error("{} is not a Kafka log directory: {reason}", path.display())]
    NotALogDirectory {
        /// The path as given.
        path: PathBuf,
        /// The expected content that was not found.
        reason: &'static str,
    },
    /// The directories lack a requested partition, or have no partition of the topic.
    #[error("no {} of topic {topic:?} in {}", list_partitions(partitions), list_paths(paths))]
    NoPartitions {
        /// The topic.
        topic: String,
        /// The missing partitions; empty if the caller did not select any by number.
        partitions: Vec<i32>,
        /// The directories.
        paths: Vec<PathBuf>,
    },
    /// The log directories belong to different clusters.
    #[error(
        "{} has cluster.id {:?} but {} has {:?}; pass the log directories of one cluster",
        directories[0].0.display(), directories[0].1, directories[1].0.display(), directories[1].1
    )]
    ClusterMismatch {
        /// Two of the directories, each with its `cluster.id`.
        directories: Box<[(PathBuf, String); 2]>,
    },
    /// The directory belongs to a deleted topic with the same name.
    #[error("{} has topic id {found}, not {expected}: it belongs to another topic with the same name", path.display())]
    InconsistentTopicId {
        /// The partition directory.
        path: PathBuf,
        /// The requested topic id, in Kafka's text form.
        expected: String,
        /// The id in `partition.metadata`.
        found: String,
    },
    /// The offset is outside the log.
    #[error("offset {offset} of {partition} is not between {log_start} and {log_end}")]
    OffsetOutOfRange {
        /// The partition.
        partition: TopicPartition,
        /// The requested offset.
        offset: Offset,
        /// The log start offset.
        log_start: Offset,
        /// The log end offset.
        log_end: Offset,
    },
    /// The offset is negative.
    #[error("offset {offset} is negative")]
    NegativeOffset {
        /// The offset.
        offset: Offset,
    },
    /// The requested I/O mode is unavailable. Choose another mode, or automatic selection.
    #[error("cannot use I/O mode {io}{}: {source}; choose auto or another mode", path.as_ref().map(|path| format!(" for {}", path.display())).unwrap_or_default())]
    IoUnavailable {
        /// The I/O mode; see [`IoUsed::name`](crate::replay::IoUsed::name).
        io: &'static str,
        /// The file that does not support the mode; `None` if the kernel does not.
        path: Option<PathBuf>,
        /// The OS error.
        source: io::Error,
    },
    /// The id map ran out of memory. Raise the memory budget, or load fewer partitions.
    #[error("{partition} needs {needed} bytes for its map with {ids} ids so far; {reason}")]
    Memory {
        /// The partition.
        partition: TopicPartition,
        /// Total size of all maps in bytes, including the allocation that failed.
        needed: u64,
        /// Number of ids in the partition's map at the time.
        ids: u64,
        /// The budget that was exceeded, or the OS error.
        reason: String,
    },
    /// The partition is too large for the id map's record addresses.
    #[error(
        "{partition} has {bytes} bytes, above the limit of {most} for a load; a log cleaner must shrink it first"
    )]
    LogTooLong {
        /// The partition.
        partition: TopicPartition,
        /// Total segment size, in bytes.
        bytes: u64,
        /// Maximum supported size, in bytes.
        most: u64,
    },
    /// The data may be valid, but this build cannot read it.
    #[error("{} at offset {offset}, byte {position}: {reason}", path.display())]
    #[non_exhaustive]
    Unsupported {
        /// The file.
        path: PathBuf,
        /// Base offset of the batch.
        offset: Offset,
        /// Byte position of the batch.
        position: u64,
        /// The unsupported feature.
        reason: String,
        /// Whether the cause is a record version that Kafka cannot load either, and not a limit or a missing codec.
        is_unknown_version: bool,
    },

    // ---- remove the cause and retry ----
    /// A system call failed. Check the path, its permissions and the disk.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The attempted operation, as a verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// Threads could not be started.
    #[error("cannot start {threads} threads: {source}")]
    Threads {
        /// Number of threads requested.
        threads: usize,
        /// The OS error.
        source: io::Error,
    },
    /// A running broker has locked the log directory. It may truncate files at any time, so they cannot be
    /// memory-mapped.
    #[error("a running broker holds {}: stop it before writing to or memory-mapping its files", path.display())]
    HeldByBroker {
        /// The log directory.
        path: PathBuf,
    },
    /// A background job of [`Logs`](crate::Logs) has failed. It is retried, unless it has panicked.
    #[error("{task} has failed in the background: {reason}")]
    Background {
        /// The name of the job, such as `retention`.
        task: &'static str,
        /// Its error.
        reason: String,
    },
    /// The operation was cancelled.
    #[error("cancelled")]
    Cancelled,

    // ---- reopen the log or load it again ----
    /// An earlier write or sync failed, so the state on disk is unknown. Reopen the log.
    #[error("{partition} no longer accepts writes: {reason}; reopen the log")]
    Poisoned {
        /// The partition.
        partition: TopicPartition,
        /// The original failure.
        reason: Arc<str>,
    },
    /// The log was closed.
    #[error("{partition} was closed")]
    Closed {
        /// The partition.
        partition: TopicPartition,
    },
    /// The log needs recovery before it can accept writes.
    #[error("{} has to be recovered first: {reason}", path.display())]
    NeedsRecovery {
        /// The log directory or partition directory.
        path: PathBuf,
        /// The problem that recovery would repair.
        reason: String,
    },
    /// An index file is unusable. Recovering its segment rebuilds it from the log.
    #[error("index {}: {reason}", path.display())]
    Index {
        /// The file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The log changed after it was loaded, so the value cannot be read. Load it again.
    #[error("{} changed at byte {position} after it was loaded: {reason}; load it again", path.display())]
    Changed {
        /// The segment, or the partition directory if the log was truncated.
        path: PathBuf,
        /// Byte position of the batch.
        position: u64,
        /// The mismatch.
        reason: String,
    },

    // ---- repair the files or use another replica ----
    /// The log is corrupt. Restore the partition from another replica, or read it in lenient mode.
    #[error(transparent)]
    Corrupt(Box<Corruption>),
    /// Other files in the log directory show that a partition has lost records.
    #[error(transparent)]
    MissingRecords(Box<MissingRecords>),
    /// A directory lacks acknowledged data, or its files are from different points in time. No file was changed, unless
    /// the reason says that recovery could not keep the records.
    #[error("{} does not match the rest of its directory: {reason}", path.display())]
    Inconsistent {
        /// The partition directory, segment or journal file.
        path: PathBuf,
        /// The mismatch, and the remedy.
        reason: String,
    },
    /// The log ends before its log start offset, so records are missing. A broker would empty the log.
    #[error("{partition} ends at {end}, below its log start offset {log_start}")]
    EndsBelowLogStart {
        /// The partition.
        partition: TopicPartition,
        /// The log end offset.
        end: Offset,
        /// The log start offset.
        log_start: Offset,
    },
    /// A checkpoint file is malformed. Repair it, or move it out of the log directory.
    #[error("checkpoint {}: {reason}", path.display())]
    Checkpoint {
        /// The file.
        path: PathBuf,
        /// The cause, with its line number.
        reason: String,
    },
    /// Two directories hold the same partition. A broker would refuse to start.
    #[error("duplicate partition {partition}: found in both {} and {}; keep only one", first.display(), second.display())]
    DuplicatePartition {
        /// The partition.
        partition: TopicPartition,
        /// The first directory.
        first: PathBuf,
        /// The second directory.
        second: PathBuf,
    },
    /// A name in the log refers to an unsupported kind of file: a symlink out of the directory, a pipe, or a
    /// directory in place of a segment.
    #[error("{} belongs to the log but cannot be read: {reason}", path.display())]
    NotRead {
        /// The file or directory.
        path: PathBuf,
        /// The kind of file found.
        reason: String,
    },
    /// A [replay](crate::replay()) would lack records: a partition is corrupt, unreadable or absent, or its newest records
    /// may be only in a journal or a Raft log.
    #[error(
        "cannot replay {}: {cause}; `Replay::skip_refused` gives a partial result",
        name_partitions(partitions)
    )]
    Refused {
        /// The partitions that were found to lack records.
        partitions: Vec<TopicPartition>,
        /// The first reason, such as [`Corrupt`](Self::Corrupt) or [`NeedsRecovery`](Self::NeedsRecovery).
        cause: Box<Error>,
    },
    /// The id was not found, but it may be in a partition that was refused.
    #[error("{} of the partitions were refused, so the id may exist in one of them; repair them or load another replica", partitions.len())]
    Incomplete {
        /// The refused partitions.
        partitions: Vec<TopicPartition>,
    },
    /// The call needs the map of a partition whose load was refused.
    #[error("{partition} was not loaded: {reason}")]
    NotLoaded {
        /// The partition.
        partition: TopicPartition,
        /// The error that refused it.
        reason: String,
    },

    // ---- report a bug ----
    /// Compaction output failed its self-check: it does not preserve the latest record of every key. No
    /// segment was replaced. This indicates a bug or faulty hardware.
    #[error("compaction of {partition} failed its self-check: {reason}; nothing was replaced")]
    CleaningDiffers {
        /// The partition.
        partition: TopicPartition,
        /// The mismatch.
        reason: String,
    },
    /// Compaction panicked, which is a bug in this crate. The log is either unchanged or poisoned.
    #[error("compaction of {partition} panicked: {reason}")]
    Panicked {
        /// The partition.
        partition: TopicPartition,
        /// The panic message.
        reason: String,
    },
}

/// Offsets that are absent from a log although another file shows that they existed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} is incomplete: records from offset {} up to {} are missing, according to {}; {remedy}{}",
    directory.display(), offsets.start, offsets.end, evidence.display(), copy_advice(evidence, *may_be_unflushed)
)]
#[non_exhaustive]
pub struct MissingRecords {
    /// The partition directory.
    pub directory: PathBuf,
    /// The missing offsets. More may be missing.
    pub offsets: std::ops::Range<Offset>,
    /// The file that shows the loss.
    pub evidence: PathBuf,
    /// Whether a power failure could explain the loss: the shutdown was unclean and the offsets were not yet flushed.
    pub may_be_unflushed: bool,
    pub(crate) remedy: &'static str,
}

impl MissingRecords {
    pub(crate) fn new(
        directory: PathBuf,
        offsets: std::ops::Range<Offset>,
        evidence: PathBuf,
        may_be_unflushed: bool,
    ) -> Self {
        let remedy = "restore the missing segments or use another replica";
        Self { directory, offsets, evidence, may_be_unflushed, remedy }
    }
}

fn copy_advice(evidence: &std::path::Path, may_be_unflushed: bool) -> &'static str {
    if may_be_unflushed || !evidence.ends_with("redrive-manifest") {
        return "";
    }
    "; if this is a copy of a running directory, or over an older copy, copy the stopped directory into an empty one"
}

/// The `operation` of an [`Error::Io`] from a failed sync.
const SYNC: &str = "sync";

fn list_partitions(partitions: &[i32]) -> String {
    match partitions {
        [] => "partition".to_owned(),
        [one] => format!("partition {one}"),
        some => format!("partitions {}", some.iter().map(i32::to_string).collect::<Vec<_>>().join(", ")),
    }
}

fn name_partitions(partitions: &[TopicPartition]) -> String {
    match partitions {
        [one] => one.to_string(),
        some => format!("{} partitions", some.len()),
    }
}

fn list_paths(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}

impl Error {
    /// Returns a `map_err` adapter that builds an [`Io`](Self::Io) error. If the call failed because the file was
    /// changed under the reader, the adapter builds a `Changed` error instead.
    pub(crate) fn io(operation: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| {
            if FileChanged::caused(&source) {
                Self::Changed { path, position: 0, reason: source.to_string() }
            } else {
                Self::Io { operation, path, source }
            }
        }
    }

    /// Like [`io`](Self::io), for errors that [`is_failed_sync`](Self::is_failed_sync) must recognize.
    pub(crate) fn sync(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        Self::io(SYNC, path)
    }

    /// Like [`io`](Self::io), for a failed atomic file replacement.
    pub(crate) fn replace(path: impl Into<PathBuf>) -> impl FnOnce(ReplaceError) -> Self {
        let path = path.into();
        move |ReplaceError { is_sync, source }| {
            let operation = if is_sync { SYNC } else { "write" };
            Self::Io { operation, path, source }
        }
    }

    /// Builds an [`Unsupported`](Self::Unsupported) error for something that only this build or its limits lack.
    pub(crate) fn unsupported(path: PathBuf, offset: Offset, position: u64, reason: String) -> Self {
        Self::Unsupported { path, offset, position, reason, is_unknown_version: false }
    }

    /// Whether the cause is in the stored data, and so calls for a repair. It is not for a wrong argument, a limit, a
    /// failed system call, or a file that has changed under its reader.
    pub fn is_data_error(&self) -> bool {
        match self {
            Self::Unsupported { is_unknown_version, .. } => *is_unknown_version,
            Self::Refused { cause, .. } => cause.is_data_error(),
            Self::Changed { .. } => false,
            _ => self.io_kind() == io::ErrorKind::InvalidData,
        }
    }

    /// Whether the failed call cannot have changed a file. That is so if file descriptors ran out, or if the call was
    /// an open, a read, a mapping or a listing. `EIO` never counts, because it shows that the disk is failing.
    pub(crate) fn is_transient(&self) -> bool {
        let Self::Io { operation, source, .. } = self else { return false };
        match source.raw_os_error() {
            Some(nix::libc::EMFILE | nix::libc::ENFILE) => true,
            Some(nix::libc::EIO) => false,
            _ => matches!(*operation, "open" | "read" | "map" | "list"),
        }
    }

    /// Whether the disk or quota is full.
    pub(crate) fn is_disk_full(&self) -> bool {
        let Self::Io { source, .. } = self else { return false };
        matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }

    /// Whether a sync failed, in which case the page cache may hold data that never reached the disk.
    pub(crate) fn is_failed_sync(&self) -> bool {
        matches!(self, Self::Io { operation: SYNC, .. })
    }

    /// A stable kebab-case name of the variant, for machine-readable output.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Io { .. } => "io",
            Self::Corrupt(_) => "corrupt",
            Self::Unsupported { .. } => "unsupported",
            Self::NotALogDirectory { .. } => "not-a-log-directory",
            Self::NoPartitions { .. } => "no-partitions",
            Self::DuplicatePartition { .. } => "duplicate-partition",
            Self::NotRead { .. } => "not-read",
            Self::Refused { .. } => "refused",
            Self::Incomplete { .. } => "incomplete",
            Self::HeldByBroker { .. } => "held-by-broker",
            Self::IoUnavailable { .. } => "io-unavailable",
            Self::LogTooLong { .. } => "log-too-long",
            Self::Memory { .. } => "memory",
            Self::Changed { .. } => "changed",
            Self::CleaningDiffers { .. } => "cleaning-differs",
            Self::Cancelled => "cancelled",
            Self::Threads { .. } => "threads",
            Self::Index { .. } => "index",
            Self::Checkpoint { .. } => "checkpoint",
            Self::Config { .. } => "config",
            Self::OffsetOutOfRange { .. } => "offset-out-of-range",
            Self::NegativeOffset { .. } => "negative-offset",
            Self::EndsBelowLogStart { .. } => "ends-below-log-start",
            Self::NeedsRecovery { .. } => "needs-recovery",
            Self::InconsistentTopicId { .. } => "inconsistent-topic-id",
            Self::Poisoned { .. } => "poisoned",
            Self::Panicked { .. } => "panicked",
            Self::Closed { .. } => "closed",
            Self::ClusterMismatch { .. } => "cluster-mismatch",
            Self::MissingRecords(_) => "missing-records",
            Self::Inconsistent { .. } => "inconsistent",
            Self::NotLoaded { .. } => "not-loaded",
            Self::Background { .. } => "background",
        }
    }
}

impl Corruption {
    /// Returns [`Error::Corrupt`], or [`Error::Unsupported`] if the cause is a limit or a missing codec.
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self { path, offset, position, reason: Reason::Compression(fault), .. }
                if fault.is_unsupported() =>
            {
                Error::unsupported(path, offset, position, fault.to_string())
            }
            corruption => Error::Corrupt(Box::new(corruption)),
        }
    }
}

/// Returns the message of a caught panic.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("no message").to_owned()
}
