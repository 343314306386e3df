//! The errors and notes that a verification reports, each with its message, stable name and default severity.

use std::fmt;
use std::path::PathBuf;

use crate::format::batch::{ControlError, CrcMismatch, FrameError, RecordError};
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log::CheckpointError;
use crate::log::producer_state::SnapshotError;
use crate::log_dir::files::IdentityError;

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Data or a file is wrong.
    Error,
    /// Informational: leftover files, normal effects of a crash, or a check that was skipped.
    Note,
}

impl Severity {
    /// `error` or `note`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Note => "note",
        }
    }
}

/// An error or note about one file or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Error or note.
    pub severity: Severity,
    /// The partition; `None` for a finding about the log directory itself.
    pub topic_partition: Option<TopicPartition>,
    /// The file or directory.
    pub path: PathBuf,
    /// Byte position of the batch or entry in the file.
    pub position: Option<u64>,
    /// Offset of the batch, record or entry.
    pub offset: Option<Offset>,
    /// Whether a broker repairs this at startup without losing a flushed record.
    pub is_repaired_at_start: bool,
    /// The kind of finding, with details.
    pub kind: FindingKind,
}

impl Finding {
    /// Whether it says that a file cannot be read.
    pub fn is_unreadable(&self) -> bool {
        matches!(self.kind, FindingKind::Unreadable(_))
    }

    /// Whether a broker is likely to exit at startup because of it, or to take the log directory offline.
    pub fn stops_startup(&self) -> bool {
        if self.severity == Severity::Note || self.is_repaired_at_start {
            return false;
        }
        match self.kind {
            // Only a missing `meta.properties` stops a broker. It discards a partition that lacks `partition.metadata`.
            FindingKind::MissingFile => self.topic_partition.is_none(),
            // Undecodable records stop a broker only outside a partition, which means in `bootstrap.checkpoint`.
            FindingKind::Records(_) => self.topic_partition.is_none(),
            FindingKind::ForeignName
            | FindingKind::MisleadingName
            | FindingKind::Identity(_)
            | FindingKind::Checkpoint(_)
            | FindingKind::DuplicatePartition { .. }
            | FindingKind::LongerThanData { .. }
            | FindingKind::SegmentTooLarge { .. }
            | FindingKind::TransactionIndexVersion(_)
            | FindingKind::Producer(_)
            | FindingKind::MissingMetadataSnapshot { .. }
            | FindingKind::QuorumState(_)
            | FindingKind::DiskFull(_)
            | FindingKind::NodeConflict(_)
            | FindingKind::InactiveReplica(_) => true,
            _ => false,
        }
    }

    /// Whether this is a note about a wrong file that changes no answer now, but can after a truncation or a crash.
    pub fn is_latent(&self) -> bool {
        let is_wrong =
            self.kind.is_wrong_snapshot() || matches!(self.kind, FindingKind::DuplicateSegment { .. });
        self.severity == Severity::Note && is_wrong
    }
}

/// Formats the location and the reason on one line.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())?;
        if let Some(offset) = self.offset {
            write!(f, " at offset {offset}")?;
        }
        if let Some(position) = self.position {
            let separator = if self.offset.is_some() { "," } else { " at" };
            write!(f, "{separator} byte {position}")?;
        }
        write!(f, ": {}", self.kind)
    }
}

/// The kinds of [`Finding`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FindingKind {
    // ---- logs ----
    /// No batch can be parsed at this position. Verification resumes at the next valid batch, if any.
    #[error("no batch can be read here: {0}")]
    Frame(FrameError),
    /// The checksum of a batch is wrong.
    #[error(transparent)]
    Crc(CrcMismatch),
    /// The log ends with an incomplete write, which a broker truncates at startup.
    #[error("incomplete write of {bytes} bytes, which a broker truncates at startup: {reason}")]
    TornTail {
        /// Bytes from here to the end of the file.
        bytes: u64,
        /// Why the first of these bytes are not a valid batch.
        reason: String,
    },
    /// Bytes follow the last batch despite a clean shutdown. A broker cannot load the partition.
    #[error("{bytes} bytes follow the last batch despite a clean shutdown: {fault}")]
    LongerThanData {
        /// Bytes from here to the end of the file.
        bytes: u64,
        /// Why they are not a valid batch.
        fault: FrameError,
    },
    /// A header field is inconsistent with the rest of the header.
    #[error("header field {field} is {value}, which is inconsistent with the rest of the header")]
    HeaderField {
        /// Kafka's name of the field.
        field: &'static str,
        /// Its value.
        value: i64,
    },
    /// Offsets do not increase between records, batches or segments.
    #[error("offset out of order: found {found}, expected at least {expected}")]
    OffsetGoesBack {
        /// Minimum valid offset at this position.
        expected: Offset,
        /// Actual offset.
        found: Offset,
    },
    /// A batch begins below the base offset of its segment.
    #[error("the batch begins at {found}, below the base offset {base} of its segment")]
    BelowBase {
        /// Base offset of the segment.
        base: Offset,
        /// Base offset of the batch.
        found: Offset,
    },
    /// A batch ends more than `i32::MAX` offsets above the base offset of its segment.
    #[error("the batch ends at {found}, more than 2147483647 above the segment's base offset {base}")]
    OutOfReach {
        /// Base offset of the segment.
        base: Offset,
        /// Last offset of the batch.
        found: Offset,
    },
    /// A record's offset exceeds the last offset of its batch.
    #[error("record offset {found} exceeds the batch's last offset {last}")]
    RecordBeyondBatch {
        /// Last offset according to the batch header.
        last: Offset,
        /// Offset of the record.
        found: Offset,
    },
    /// The batch payload as a whole cannot be decoded.
    #[error("cannot decode the records: {0}")]
    Records(String),
    /// A record is malformed.
    #[error(transparent)]
    Record(RecordError),
    /// A control record is malformed.
    #[error("control record: {0}")]
    Control(ControlError),
    /// A batch with a record count of 0 has a payload.
    #[error("the batch has no records but a payload of {bytes} bytes")]
    PayloadOfNoRecords {
        /// Size of the payload.
        bytes: u64,
    },
    /// The header's max timestamp does not match the records.
    #[error("the max timestamp is {header} in the header but {records} in the records")]
    MaxTimestamp {
        /// Max timestamp in the header.
        header: i64,
        /// Max timestamp of the records.
        records: i64,
    },
    /// The records were skipped: this build lacks the codec, or they exceed the decompression limit.
    #[error("the records were not checked: {0}")]
    NotChecked(String),
    /// A segment exceeds the maximum of `i32::MAX` bytes.
    #[error("segment size {bytes} exceeds the maximum of 2147483647 bytes")]
    SegmentTooLarge {
        /// Its size.
        bytes: u64,
    },
    /// The log end offset is below the checkpointed log start offset.
    #[error("the log ends at {end}, below its log start offset {start}")]
    EndsBelowLogStart {
        /// Offset after the last readable batch.
        end: Offset,
        /// Log start offset of the checkpoint.
        start: Offset,
    },

    // ---- leader epochs ----
    /// The leader epoch decreases from one batch to the next.
    #[error("the leader epoch decreases from {last} to {found}")]
    EpochGoesBack {
        /// Epoch of the previous batch.
        last: i32,
        /// Epoch of the batch.
        found: i32,
    },
    /// A batch's leader epoch differs from `leader-epoch-checkpoint`.
    #[error("the batch has leader epoch {batch}, but leader-epoch-checkpoint has {}", or_none(*checkpoint))]
    EpochMismatch {
        /// Epoch of the batch.
        batch: i32,
        /// Checkpointed epoch for this offset.
        checkpoint: Option<i32>,
    },
    /// Entries of `leader-epoch-checkpoint` do not increase in both fields; a broker drops some.
    #[error("{dropped} entries do not increase in both epoch and start offset")]
    EpochsNotRising {
        /// Number of dropped entries.
        dropped: usize,
    },
    /// An epoch starts after the log end offset.
    #[error("epoch {epoch} starts at {found}, after the log end offset {end}")]
    EpochBeyondLog {
        /// The epoch.
        epoch: i32,
        /// Its start offset.
        found: Offset,
        /// Offset after the last readable batch.
        end: Offset,
    },

    // ---- indexes ----
    /// The index size is not a multiple of the entry size.
    #[error("file size {bytes} is not a multiple of the entry size {entry_bytes}")]
    IndexSize {
        /// Size of the file.
        bytes: u64,
        /// Size of an entry.
        entry_bytes: u64,
    },
    /// An index entry is a duplicate or out of order.
    #[error("the entry is a duplicate or out of order")]
    IndexOrder,
    /// An entry's offset is below the base offset, or its position is negative.
    #[error("the entry points before the start of the segment")]
    IndexBelowSegment,
    /// An offset index entry does not match the batch at its position.
    #[error("the entry points at byte {position}, {}", at_position(*found))]
    IndexEntryFalse {
        /// The entry's position.
        position: u64,
        /// Last offset of the batch that begins there, if one does.
        found: Option<Offset>,
    },
    /// An offset index entry points to an earlier batch than its own; lookups still work. Brokers before 4.0
    /// write such entries when they append several batches at once.
    #[error("the entry points at byte {position}, an earlier batch with last offset {found}")]
    IndexEntryEarly {
        /// The entry's position.
        position: u64,
        /// Last offset of the batch there.
        found: Offset,
    },
    /// An entry points past the last readable batch.
    #[error("the entry points past the last readable batch, which ends at byte {data_end}, offset {end}")]
    IndexBeyondLog {
        /// Byte position after the last readable batch.
        data_end: u64,
        /// Offset after the last readable batch.
        end: Offset,
    },
    /// A time index entry does not point to the first batch with its timestamp.
    #[error("the entry has timestamp {timestamp}, {}", at_offset(*found))]
    TimeEntryFalse {
        /// The entry's timestamp.
        timestamp: i64,
        /// Max timestamp up to and including the batch with the entry's offset; `None` if there is no such
        /// batch.
        found: Option<i64>,
    },
    /// A valid time index entry points to a record other than the last of its batch.
    #[error("the entry points inside a batch with last offset {last}")]
    TimeEntryInside {
        /// Last offset of the batch.
        last: Offset,
    },
    /// Trailing zeros of a preallocated file, normal under a running broker or after a crash.
    #[error("the file ends with {bytes} preallocated zero bytes")]
    Preallocated {
        /// Number of zero bytes.
        bytes: u64,
    },
    /// Trailing zeros in an index that a broker will not rebuild, and so reads as entries.
    #[error("the index ends with {bytes} zero bytes, which a broker reads as entries")]
    Padding {
        /// Number of zero bytes.
        bytes: u64,
    },
    /// Segments lack an index file. A broker creates it at startup.
    #[error("{count} segments have no {suffix}")]
    MissingIndexes {
        /// Number of segments.
        count: u64,
        /// The suffix of the missing files.
        suffix: &'static str,
    },

    // ---- transaction indexes ----
    /// A segment with aborted transactions has no transaction index, so their records appear committed.
    #[error("the file is missing, so {count} aborted transactions appear committed")]
    MissingTransactionIndex {
        /// Number of aborted transactions visible in the log.
        count: u64,
    },
    /// An aborted transaction is not in the transaction index: its records look like committed ones.
    #[error("no entry for the aborted transaction of producer {producer_id} from offset {first_offset}")]
    AbortedTransactionMissing {
        /// The producer.
        producer_id: ProducerId,
        /// First offset of the transaction.
        first_offset: Offset,
    },
    /// A transaction index entry matches no aborted transaction, so committed records may be hidden.
    #[error("the log has no aborted transaction of producer {producer_id} from offset {first_offset}")]
    AbortedTransactionFalse {
        /// The entry's producer id.
        producer_id: ProducerId,
        /// The entry's first offset.
        first_offset: Offset,
    },
    /// An entry's last stable offset is too high, so lookups can miss aborted transactions. Followers write
    /// such entries when one fetch contains several transactions. A note if it hides no aborted transaction.
    #[error("the entry has last stable offset {index}, but the log shows {log}")]
    StableOffsetTooLarge {
        /// Last stable offset in the entry.
        index: Offset,
        /// Last stable offset computed from the log.
        log: Offset,
    },
    /// A transaction index entry has an unknown version, which Kafka cannot read.
    #[error("the entry has unknown version {0}, expected 0")]
    TransactionIndexVersion(i16),

    // ---- producer snapshots ----
    /// A snapshot cannot be used.
    #[error(transparent)]
    Snapshot(SnapshotError),
    /// A snapshot holds a producer twice.
    #[error("duplicate entry for producer {0}")]
    RepeatedProducer(ProducerId),
    /// The snapshot's offset is after the log end offset.
    #[error("the snapshot is after the log end offset {end}")]
    SnapshotBeyondLog {
        /// Offset after the last readable batch.
        end: Offset,
    },
    /// The snapshot's offset is inside a batch.
    #[error("the snapshot offset is inside the batch {first} to {last}")]
    SnapshotInsideBatch {
        /// First offset of the batch.
        first: Offset,
        /// Last offset of the batch.
        last: Offset,
    },
    /// A snapshot entry has an invalid field.
    #[error("invalid {field} {value} for producer {producer_id}")]
    SnapshotEntry {
        /// The producer.
        producer_id: ProducerId,
        /// Kafka's name of the field.
        field: &'static str,
        /// Its value.
        value: i64,
    },
    /// A producer's state differs between the snapshot and the log.
    #[error("{field} of producer {producer_id} is {snapshot}, but the log shows {log}")]
    SnapshotDiffers {
        /// The producer.
        producer_id: ProducerId,
        /// Kafka's name of the field.
        field: &'static str,
        /// In the snapshot, −1 = none.
        snapshot: i64,
        /// Value from replaying the log, −1 = none.
        log: i64,
    },
    /// A producer with an open transaction is missing in a snapshot.
    #[error("no entry for producer {producer_id}, whose transaction is open since offset {first_offset}")]
    OpenTransactionMissing {
        /// The producer.
        producer_id: ProducerId,
        /// First offset of its transaction.
        first_offset: Offset,
    },
    /// A snapshot lists a producer that should appear in the log but does not.
    #[error("producer {producer_id}{} does not appear in the log", with_batch(*last_offset))]
    ProducerNotInLog {
        /// The producer.
        producer_id: ProducerId,
        /// Last offset of its latest batch according to the snapshot, if any.
        last_offset: Option<Offset>,
    },
    /// Producers of the log are missing in a snapshot: expired before it was written, or lost.
    #[error("{count} producers in the log have no entry: they expired or were lost")]
    ProducersMissing {
        /// Number of such producers.
        count: u64,
    },
    /// A producer's batches are inconsistent. A broker that replays them cannot load the partition.
    #[error("{0}")]
    Producer(String),

    // ---- small files and names ----
    /// A checkpoint file cannot be read.
    #[error(transparent)]
    Checkpoint(CheckpointError),
    /// `meta.properties` or `partition.metadata` cannot be read.
    #[error(transparent)]
    Identity(IdentityError),
    /// A checkpoint lists a partition more than once; the last entry wins.
    #[error("duplicate entry for {0}")]
    RepeatedPartition(TopicPartition),
    /// A checkpointed offset is after the log end offset, so records were lost.
    #[error("records are missing: {partition} is checkpointed at {found} but its log ends at {end}")]
    CheckpointBeyondLog {
        /// The partition.
        partition: TopicPartition,
        /// Offset of the checkpoint.
        found: Offset,
        /// Offset after the last readable batch.
        end: Offset,
    },
    /// A checkpoint names a negative offset.
    #[error("negative offset {found} for {partition}")]
    NegativeOffset {
        /// The partition.
        partition: TopicPartition,
        /// The checkpointed value.
        found: i64,
    },
    /// A file or directory that Kafka did not create. A directory at the top level stops a broker, so it is an error.
    #[error("not a Kafka file or partition directory")]
    ForeignName,
    /// A foreign file with the suffix of a segment file or a metadata snapshot. A broker fails on it or mistakes it for
    /// one.
    #[error("not a valid name for a segment file or snapshot; a broker fails on it or mistakes it for one")]
    MisleadingName,
    /// A file from an interrupted or pending operation: `.deleted`, `.cleaned`, `.swap` or `.tmp`.
    #[error("left over from an unfinished deletion, compaction or rewrite")]
    Leftover,
    /// An index file without its log. A broker removes it.
    #[error("index file without a segment")]
    NoSegment,
    /// A file or directory that was skipped.
    #[error("{0}")]
    PassedOver(String),
    /// One broker has two directories for the same partition.
    #[error("duplicate partition: also found in {}", other.display())]
    DuplicatePartition {
        /// The other directory.
        other: PathBuf,
    },
    /// A file or directory cannot be read.
    #[error("cannot be read: {0}")]
    Unreadable(String),
    /// The running broker modified or deleted the file while it was read.
    #[error("changed while it was read: {0}")]
    Changed(String),
    /// A required file is missing. Without `meta.properties` a broker does not start, and without `partition.metadata`
    /// it discards the partition's log.
    #[error("the file is missing, and a KRaft broker needs it")]
    MissingFile,
    /// Another file shows that records existed which are no longer in the log.
    #[error("records are missing between offsets {} and {}, according to {}", offsets.start, offsets.end, evidence.display())]
    MissingRecords {
        /// The missing offsets.
        offsets: std::ops::Range<Offset>,
        /// The file that refers to them.
        evidence: PathBuf,
    },
    /// A replica is a prefix of the authoritative one.
    #[error("{0}")]
    ReplicaLags(String),
    /// A replica has other records than the authoritative one, or another topic id. It is only a note if the differing
    /// records are the uncommitted tail of a former leader.
    #[error("{0}")]
    ReplicaDiverges(String),
    /// A log lacks records that are in a crashed store's journal, or does not match that journal.
    #[error("{0}")]
    Journal(String),
    /// A log's `redrive-manifest` is damaged, so that a lost segment would go unnoticed, or does not list a segment with records.
    #[error("{0}")]
    Manifest(String),

    // ---- the group coordinator ----
    /// Kafka 4.4's load of a `__consumer_offsets` partition fails at this record.
    #[error("the group coordinator cannot load this partition: {0}")]
    GroupLoad(String),
    /// A group has offsets in a partition other than the one that its id selects.
    #[error(
        "group {group:.100} belongs in partition {expected} of {partition_count}, so its coordinator will not find these offsets"
    )]
    MisplacedGroup {
        /// The group id.
        group: String,
        /// The partition in which a coordinator looks for it.
        expected: i32,
        /// The partition count in the cluster metadata.
        partition_count: u32,
    },
    /// Some group records have a layout that only the release that wrote them can load.
    #[error(
        "has records of the consumer group preview in Kafka 3.7 or the share group preview in 4.0, which later releases cannot load"
    )]
    PreviewRecords,

    // ---- KRaft and the node ----
    /// The metadata log has lost its first records, and no snapshot replaces them.
    #[error("the metadata log starts at offset {log_start}, but no snapshot reaches that far")]
    MissingMetadataSnapshot {
        /// Base offset of the first segment.
        log_start: Offset,
    },
    /// `quorum-state` is malformed.
    #[error("cannot read the quorum state: {0}")]
    QuorumState(String),
    /// A file contradicts another log directory of its node, or the node's configuration.
    #[error("{0}")]
    NodeConflict(String),
    /// A `-stray`, `-future` or `-delete` directory has a fault that stops a broker, which loads those too.
    #[error("a broker also loads this inactive replica, and fails: {0}")]
    InactiveReplica(String),
    /// A time index that startup does not rebuild lacks the segment's largest timestamp. A broker reads that timestamp
    /// from the last entry, and uses it for lookups by time and for retention.
    #[error("the time index lacks the segment's largest timestamp, {timestamp}")]
    TimeIndexIncomplete {
        /// The largest timestamp of the segment's batches.
        timestamp: i64,
    },
    /// A transaction index entry's last stable offset is too low. Lookups only read further.
    #[error("the entry has last stable offset {index}, but the log shows {log}")]
    StableOffsetTooSmall {
        /// Last stable offset in the entry.
        index: Offset,
        /// Last stable offset computed from the log.
        log: Offset,
    },
    /// A segment begins with all batches of the previous one, and its base offset is inside its first batch. A broker
    /// serves each record once, but a truncation leaves the removed ones readable in the previous segment.
    #[error("repeats the batches of {}; a broker serves them once, but would truncate only this file", original.display())]
    DuplicateSegment {
        /// The previous segment.
        original: PathBuf,
    },
    /// A compacted log was closed cleanly at an offset after its last batch. Two causes leave exactly these files: a
    /// follower was truncated into a compaction gap, which is harmless, or the last segment was lost with its indexes.
    #[error(
        "the last batch ends at {end}, but the log was closed at {closed_at}: a follower was truncated into a \
         compaction gap, or the records in between are lost"
    )]
    UncertainEnd {
        /// Offset after the last batch.
        end: Offset,
        /// The recovery point, which is also the offset of the last producer snapshot.
        closed_at: Offset,
    },
    /// A log directory's file system has no free block or inode. The CLI checks this, because the `Storage` trait does
    /// not report free space.
    #[error("{0}")]
    DiskFull(String),

    // ---- retention ----
    /// A segment has a timestamp more than an hour after the time given to [`Verify::now`](super::Verify::now).
    #[error(
        "a record has the future timestamp {timestamp}, so until then retention by time deletes neither this segment \
         nor any later one"
    )]
    FutureTimestamp {
        /// The largest timestamp of the segment's batches.
        timestamp: i64,
    },
    /// Retention has deleted the first records of a coordinator's log. The CLI checks this.
    #[error("{0}")]
    CoordinatorLogStart(String),
    /// The settings of a coordinator's topic let retention delete its records. The CLI checks this.
    #[error("{0}")]
    CoordinatorRetention(String),

    /// The only controller has partitions but no metadata log, so it starts without topics. The CLI checks this.
    #[error("{0}")]
    MissingMetadataLog(String),
    /// `meta.properties` has a version that a later release of Kafka may have written.
    #[error(
        "version {0} is unknown to this release of redrive and to Kafka 4.4, so the file was not checked"
    )]
    UnknownVersion(i32),
    /// A group has committed an offset after the end of this log. The CLI checks this.
    #[error(
        "group {group:.100} has committed offset {committed}, after the log end offset {end}, so it will skip the new \
         records up to there"
    )]
    CommitBeyondLog {
        /// The group id.
        group: String,
        /// The committed offset.
        committed: Offset,
        /// The log end offset.
        end: Offset,
    },
}

fn or_none(epoch: Option<i32>) -> String {
    epoch.map_or_else(|| "none".to_owned(), |epoch| epoch.to_string())
}

fn with_batch(last_offset: Option<Offset>) -> String {
    last_offset.map_or_else(String::new, |offset| format!(" (last offset {offset})"))
}

/// Completes the message "the entry points at byte 120, ".
fn at_position(found: Option<Offset>) -> String {
    match found {
        Some(offset) => format!("where the batch has last offset {offset}"),
        None => "where no batch begins".to_owned(),
    }
}

/// Completes the message "the entry has timestamp 1000, ".
fn at_offset(found: Option<i64>) -> String {
    match found {
        Some(timestamp) => {
            format!("but its batch is not the first to reach it; the max timestamp there is {timestamp}")
        }
        None => "but no batch contains its offset".to_owned(),
    }
}

impl FindingKind {
    /// A stable kebab-case word, for machine-readable output.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Frame(_) => "bad-frame",
            Self::Crc(_) => "crc",
            Self::TornTail { .. } => "torn-tail",
            Self::LongerThanData { .. } => "longer-than-data",
            Self::HeaderField { .. } => "header-field",
            Self::OffsetGoesBack { .. } => "offset-goes-back",
            Self::BelowBase { .. } => "below-base",
            Self::OutOfReach { .. } => "out-of-reach",
            Self::RecordBeyondBatch { .. } => "record-beyond-batch",
            Self::Records(_) => "records",
            Self::Record(_) => "record",
            Self::Control(_) => "control-record",
            Self::PayloadOfNoRecords { .. } => "payload-of-no-records",
            Self::MaxTimestamp { .. } => "max-timestamp",
            Self::NotChecked(_) => "not-checked",
            Self::SegmentTooLarge { .. } => "segment-too-large",
            Self::EndsBelowLogStart { .. } => "ends-below-log-start",
            Self::EpochGoesBack { .. } => "epoch-goes-back",
            Self::EpochMismatch { .. } => "epoch-mismatch",
            Self::EpochsNotRising { .. } => "epochs-not-rising",
            Self::EpochBeyondLog { .. } => "epoch-beyond-log",
            Self::IndexSize { .. } => "index-size",
            Self::IndexOrder => "index-order",
            Self::IndexBelowSegment => "index-below-segment",
            Self::IndexEntryFalse { .. } => "index-entry-false",
            Self::IndexEntryEarly { .. } => "index-entry-early",
            Self::IndexBeyondLog { .. } => "index-beyond-log",
            Self::TimeEntryFalse { .. } => "time-entry-false",
            Self::TimeEntryInside { .. } => "time-entry-inside",
            Self::Preallocated { .. } => "preallocated",
            Self::Padding { .. } => "padding",
            Self::MissingIndexes { .. } => "missing-indexes",
            Self::MissingTransactionIndex { .. } => "missing-transaction-index",
            Self::AbortedTransactionMissing { .. } => "aborted-transaction-missing",
            Self::AbortedTransactionFalse { .. } => "aborted-transaction-false",
            Self::StableOffsetTooLarge { .. } => "stable-offset-too-large",
            Self::TransactionIndexVersion(_) => "transaction-index-version",
            Self::Snapshot(_) => "snapshot",
            Self::RepeatedProducer(_) => "repeated-producer",
            Self::SnapshotBeyondLog { .. } => "snapshot-beyond-log",
            Self::SnapshotInsideBatch { .. } => "snapshot-inside-batch",
            Self::SnapshotEntry { .. } => "snapshot-entry",
            Self::SnapshotDiffers { .. } => "snapshot-differs",
            Self::OpenTransactionMissing { .. } => "open-transaction-missing",
            Self::ProducerNotInLog { .. } => "producer-not-in-log",
            Self::ProducersMissing { .. } => "producers-missing",
            Self::Producer(_) => "producer",
            Self::Checkpoint(_) => "checkpoint",
            Self::Identity(_) => "identity",
            Self::RepeatedPartition(_) => "repeated-partition",
            Self::CheckpointBeyondLog { .. } => "checkpoint-beyond-log",
            Self::NegativeOffset { .. } => "negative-offset",
            Self::ForeignName => "foreign-name",
            Self::MisleadingName => "misleading-name",
            Self::Leftover => "leftover",
            Self::NoSegment => "no-segment",
            Self::PassedOver(_) => "passed-over",
            Self::DuplicatePartition { .. } => "duplicate-partition",
            Self::Unreadable(_) => "unreadable",
            Self::Changed(_) => "changed",
            Self::MissingFile => "missing-file",
            Self::MissingRecords { .. } => "missing-records",
            Self::ReplicaLags(_) => "replica-lags",
            Self::ReplicaDiverges(_) => "replica-diverges",
            Self::Journal(_) => "journal",
            Self::Manifest(_) => "manifest",
            Self::GroupLoad(_) => "group-load",
            Self::MisplacedGroup { .. } => "misplaced-group",
            Self::PreviewRecords => "preview-records",
            Self::MissingMetadataSnapshot { .. } => "missing-metadata-snapshot",
            Self::QuorumState(_) => "quorum-state",
            Self::NodeConflict(_) => "node-conflict",
            Self::InactiveReplica(_) => "inactive-replica",
            Self::TimeIndexIncomplete { .. } => "time-index-incomplete",
            Self::StableOffsetTooSmall { .. } => "stable-offset-too-small",
            Self::DuplicateSegment { .. } => "duplicate-segment",
            Self::UncertainEnd { .. } => "uncertain-end",
            Self::DiskFull(_) => "disk-full",
            Self::FutureTimestamp { .. } => "future-timestamp",
            Self::CoordinatorLogStart(_) => "coordinator-log-start",
            Self::CoordinatorRetention(_) => "coordinator-retention",
            Self::MissingMetadataLog(_) => "missing-metadata-log",
            Self::UnknownVersion(_) => "unknown-version",
            Self::CommitBeyondLog { .. } => "commit-beyond-log",
        }
    }

    /// Whether a producer snapshot has contents that a broker would load, although they are wrong.
    pub(super) fn is_wrong_snapshot(&self) -> bool {
        matches!(
            self,
            Self::RepeatedProducer(_)
                | Self::SnapshotInsideBatch { .. }
                | Self::SnapshotEntry { .. }
                | Self::SnapshotDiffers { .. }
                | Self::OpenTransactionMissing { .. }
                | Self::ProducerNotInLog { .. }
        )
    }

    /// The default severity of this kind; see [`Finding::severity`] for the actual one.
    pub fn severity(&self) -> Severity {
        match self {
            Self::TornTail { .. }
            | Self::NotChecked(_)
            | Self::IndexEntryEarly { .. }
            | Self::TimeEntryInside { .. }
            | Self::Preallocated { .. }
            | Self::MissingIndexes { .. }
            | Self::Snapshot(_)
            | Self::StableOffsetTooSmall { .. }
            | Self::ProducersMissing { .. }
            | Self::RepeatedPartition(_)
            | Self::NegativeOffset { .. }
            | Self::ForeignName
            | Self::Leftover
            | Self::NoSegment
            | Self::ReplicaLags(_)
            | Self::PassedOver(_)
            | Self::PreviewRecords
            | Self::DuplicateSegment { .. }
            | Self::UncertainEnd { .. }
            | Self::FutureTimestamp { .. }
            | Self::CoordinatorRetention(_)
            | Self::UnknownVersion(_)
            | Self::CommitBeyondLog { .. }
            | Self::Changed(_) => Severity::Note,
            _ => Severity::Error,
        }
    }
}
