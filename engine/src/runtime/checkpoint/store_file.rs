//! The list of every kind of file that a store writes, with what protects the file and what its damage means.
//!
//! A file's *tie* is the evidence that it belongs to the logs as they are now, and is not stale or from another
//! directory. The [journal](crate::log::journal) keeps copies of some small files.
//!
//! `tests/suites/store/files.rs` fails if a store writes a file that is not listed here, and damages each file that is.

use super::checkpoint::Checkpoint;

/// The suffixes of a file that is being replaced or deleted.
const TEMPORARY_SUFFIXES: [&str; 4] = [".tmp", ".cleaned", ".swap", ".deleted"];

/// A kind of file in a store's directory or in one of its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum StoreFileKind {
    /// A segment of a log.
    Segment,
    /// The commit journal.
    Journal,
    /// One of redrive's caches.
    Checkpoint(Checkpoint),
    /// A segment's offset index.
    OffsetIndex,
    /// A segment's time index.
    TimeIndex,
    /// A segment's aborted transactions.
    TransactionIndex,
    /// The number of entries in each transaction index.
    AbortCounts,
    /// The producer state at an offset.
    ProducerSnapshot,
    /// The first offset of each leader epoch.
    LeaderEpochs,
    /// Each log's flushed end.
    RecoveryPoints,
    /// Each log's high watermark.
    HighWatermarks,
    /// Each log's first dirty offset.
    CleanerOffsets,
    /// Each log's start offset.
    LogStarts,
    /// A partition's topic id.
    TopicId,
    /// The ends of a topic's logs when it grew.
    PartitionsAdded,
    /// The owner of the directory, and the properties of the store and its topics.
    Settings,
    /// The start of the next block of producer ids.
    ProducerIds,
    /// The topic changes that have begun.
    TopicChanges,
    /// An empty file that a store creates and a broker deletes. While it exists, no other program has opened the
    /// directory.
    Witness,
    /// Shows by its presence that every log is durable.
    CleanShutdown,
    /// Shows by its presence that a sync has failed.
    SyncFailed,
    /// Shows by its presence that a compaction pass is unfinished.
    Compacting,
    /// The lock of the directory.
    Lock,
    /// The next file of the journal.
    SpareJournal,
    /// Space for recovery on a full disk.
    Reserve,
    /// A segment as it was before the repair of an overlap.
    OverlapBackup,
    /// Shows by its presence that a salvage, which repairs a damaged store, is unfinished.
    Salvaging,
    /// The future contents of a file, during a salvage.
    Staged,
    /// Bytes that a salvage has removed.
    Removed,
    /// The sealed segments of a log.
    Manifest,
    /// Keeps the manifest beside it valid. It is named like a [`Witness`](Self::Witness), but any managed log has one.
    ManifestWitness,
    /// Shows by its presence that a bare log has no replicas. A store keeps it, but never creates it.
    Unreplicated,
    /// A `meta.properties` that keeps Kafka from starting on the directory.
    Guard,
    /// The `meta.properties` of the broker whose directory was adopted.
    AdoptedIdentity,
}

/// The meaning of damage to a file, or of its loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterDamage {
    /// The file may have the only copy of some records. The open or the read that needs them fails.
    LosesRecords,
    /// No other file has all its contents. The open is refused, or continues without them.
    LosesFacts,
    /// The file records an event. Without it, recovery does not know that the event happened.
    LosesEvidence,
    /// The journal's copy replaces the file, unless another program has opened the directory since.
    Restored,
    /// The file is rebuilt from the logs, and every answer stays the same.
    Rebuilt,
    /// Nothing reads the file's contents.
    Harmless,
}

/// The description of a [`StoreFileKind`].
#[derive(Clone, Copy, Debug)]
pub struct FileFacts {
    /// The file name, in which `#` stands for digits and a final `*` for any text.
    pub name: &'static str,
    /// The checksums in the file.
    pub checksum: Option<&'static str>,
    /// The evidence that the file belongs to the logs as they are now.
    pub tie: Option<&'static str>,
    /// The meaning of its damage.
    pub after_damage: AfterDamage,
}

impl StoreFileKind {
    /// Every kind.
    pub const ALL: &[Self] = &[
        Self::Segment,
        Self::Journal,
        Self::Checkpoint(Checkpoint::Index),
        Self::Checkpoint(Checkpoint::IdOffsets),
        Self::Checkpoint(Checkpoint::Offsets),
        Self::Checkpoint(Checkpoint::Table),
        Self::Checkpoint(Checkpoint::Recovery),
        Self::Checkpoint(Checkpoint::CleanerEstimate),
        Self::OffsetIndex,
        Self::TimeIndex,
        Self::TransactionIndex,
        Self::AbortCounts,
        Self::ProducerSnapshot,
        Self::LeaderEpochs,
        Self::RecoveryPoints,
        Self::HighWatermarks,
        Self::CleanerOffsets,
        Self::LogStarts,
        Self::TopicId,
        Self::PartitionsAdded,
        Self::Settings,
        Self::ProducerIds,
        Self::TopicChanges,
        Self::Manifest,
        // This comes first, because the pattern of the other witness files matches it too.
        Self::ManifestWitness,
        Self::Witness,
        Self::Unreplicated,
        Self::CleanShutdown,
        Self::SyncFailed,
        Self::Compacting,
        Self::Lock,
        Self::SpareJournal,
        Self::Reserve,
        Self::OverlapBackup,
        Self::Salvaging,
        Self::Staged,
        Self::Removed,
        Self::Guard,
        Self::AdoptedIdentity,
    ];

    /// The description of this kind.
    pub fn facts(self) -> FileFacts {
        use AfterDamage::{Harmless, LosesEvidence, LosesFacts, LosesRecords, Rebuilt, Restored};
        match self {
            Self::Segment => FileFacts::new("#.log", LosesRecords)
                .checked_by("a CRC of each batch, without its base offset, length, leader epoch and magic")
                .tied_by("it is the log"),
            Self::Journal => FileFacts::new("redrive-journal-#", LosesRecords)
                .checked_by("a CRC of each frame")
                .tied_by("the end of each log, and the size of its sealed segments"),

            Self::Checkpoint(Checkpoint::Index) => FileFacts::new(Checkpoint::Index.name(), Rebuilt)
                .checked_by("a CRC of the header and of each block")
                .tied_by("the identity, length and CRC of every segment"),
            Self::Checkpoint(Checkpoint::IdOffsets) => FileFacts::new(Checkpoint::IdOffsets.name(), Rebuilt)
                .checked_by("a tree of CRCs")
                .tied_by("the identity, length and CRC of one segment"),
            Self::Checkpoint(Checkpoint::Offsets) => FileFacts::new(Checkpoint::Offsets.name(), Rebuilt)
                .checked_by("a tree of CRCs")
                .tied_by("the identity, length and CRC of one segment, and no gap after it"),
            Self::Checkpoint(Checkpoint::Table) => FileFacts::new(Checkpoint::Table.name(), Rebuilt)
                .checked_by("a CRC of the header and of each block")
                .tied_by("every segment, a CRC of each of its pages, and the aborted transactions"),
            Self::Checkpoint(Checkpoint::Recovery) => FileFacts::new(Checkpoint::Recovery.name(), Rebuilt)
                .checked_by("a tree of CRCs")
                .tied_by("a position, and a CRC of the bytes before it"),
            Self::Checkpoint(Checkpoint::CleanerEstimate) => {
                FileFacts::new(Checkpoint::CleanerEstimate.name(), Rebuilt)
                    .checked_by("a CRC of the file")
                    .tied_by("the size of the sampled batches")
            }

            Self::Manifest => FileFacts::new("redrive-manifest", Rebuilt)
                .checked_by("a CRC of the file")
                .tied_by("the tag in its witness file"),
            Self::ManifestWitness => {
                FileFacts::new("09223372036854775805.index.deleted", Rebuilt).tied_by("the manifest's tags")
            }
            Self::OffsetIndex => FileFacts::new("#.index", Rebuilt)
                .tied_by("its name, and the batch at each entry that is used"),
            Self::TimeIndex => FileFacts::new("#.timeindex", Rebuilt).tied_by("its name, and spot checks"),
            Self::TransactionIndex => FileFacts::new("#.txnindex", Rebuilt)
                .tied_by("a checksum in the journal, and the abort counts"),
            Self::AbortCounts => {
                FileFacts::new("redrive-abort-counts", Rebuilt).tied_by("the base offsets of the segments")
            }
            Self::ProducerSnapshot => FileFacts::new("#.snapshot", Rebuilt)
                .checked_by("a CRC of the file")
                .tied_by("the offset in its name"),
            Self::LeaderEpochs => {
                FileFacts::new("leader-epoch-checkpoint", Rebuilt).tied_by("a copy in the journal")
            }

            Self::RecoveryPoints => FileFacts::new("recovery-point-offset-checkpoint", Rebuilt)
                .tied_by("the log's end in the journal"),
            Self::HighWatermarks => FileFacts::new("replication-offset-checkpoint", Rebuilt)
                .tied_by("the log's end in the journal"),
            Self::CleanerOffsets => {
                FileFacts::new("cleaner-offset-checkpoint", Rebuilt).tied_by("a copy in the journal")
            }
            Self::LogStarts => {
                FileFacts::new("log-start-offset-checkpoint", Restored).tied_by("a copy in the journal")
            }
            Self::TopicId => FileFacts::new("partition.metadata", Restored).tied_by("a copy in the journal"),
            Self::PartitionsAdded => {
                FileFacts::new("redrive-partitions-added", Restored).tied_by("a copy in the journal")
            }
            Self::Settings => FileFacts::new("redrive-store.conf", LosesFacts).tied_by(
                "the journal's checksum of each topic's id and policy, and its copy of the expiration times",
            ),
            Self::ProducerIds => FileFacts::new("redrive-producer-ids", LosesFacts)
                .tied_by("the next producer id in the journal"),
            Self::TopicChanges => FileFacts::new("redrive-topic-change", LosesFacts).tied_by("the topic ids"),

            Self::Witness => FileFacts::new("0922337203685477580#.index.deleted", LosesEvidence),
            Self::Unreplicated => FileFacts::new("09223372036854775799.index.deleted", LosesEvidence),
            Self::CleanShutdown => FileFacts::new(".kafka_cleanshutdown", LosesEvidence),
            Self::SyncFailed => FileFacts::new("redrive-sync-failed", LosesEvidence),
            Self::Guard => FileFacts::new("meta.properties", LosesEvidence),
            Self::AdoptedIdentity => FileFacts::new("redrive-adopted-identity", LosesEvidence),
            Self::Compacting => {
                FileFacts::new("redrive-compacting-#", LosesEvidence).tied_by("the offset in its name")
            }

            Self::Lock => FileFacts::new(".lock", Harmless),
            Self::SpareJournal => FileFacts::new("redrive-journal-spare", Harmless),
            Self::Reserve => FileFacts::new("redrive-reserve", Harmless),
            Self::OverlapBackup => FileFacts::new("redrive-overlap-*", Harmless),
            Self::Salvaging => FileFacts::new("redrive-salvaging", LosesEvidence),
            Self::Staged => FileFacts::new("redrive-staged-*", LosesRecords),
            Self::Removed => FileFacts::new("redrive-removed-*", Harmless),
        }
    }

    /// Returns the kind of the file with this name. A temporary suffix such as `.tmp` or `.deleted` is ignored.
    pub fn of(name: &str) -> Option<Self> {
        if let Some(kind) = Self::ALL.iter().copied().find(|kind| kind.facts().matches(name)) {
            return Some(kind);
        }
        // No kind has this name, so remove one temporary suffix and try again.
        let without_suffix = TEMPORARY_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix))?;
        Self::of(without_suffix)
    }
}

impl FileFacts {
    fn new(name: &'static str, after_damage: AfterDamage) -> Self {
        Self { name, checksum: None, tie: None, after_damage }
    }

    fn checked_by(self, checksum: &'static str) -> Self {
        Self { checksum: Some(checksum), ..self }
    }

    fn tied_by(self, tie: &'static str) -> Self {
        Self { tie: Some(tie), ..self }
    }

    fn matches(&self, name: &str) -> bool {
        if let Some(prefix) = self.name.strip_suffix('*') {
            return name.starts_with(prefix);
        }
        let Some((prefix, suffix)) = self.name.split_once('#') else { return name == self.name };
        let digits = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
        digits.is_some_and(|digits| digits.parse::<u64>().is_ok())
    }
}
