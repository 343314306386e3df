//! The report of a recovery, which both output formats print.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{FileChange, SalvageReport, SalvagedLog, Segment, SegmentFileState, StoreFileKind};
use redrive::io::Storage;
use redrive::log::LogRecovery;
use redrive::log_dir::{MissingRecords, Notice, NoticeKind};
use redrive::types::{Offset, TopicPartition};

use crate::failure::Status;
use crate::output::json::ErrorJson;

/// How to recover.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) threads: NonZero<usize>,
    pub(super) may_reset: bool,
    pub(super) is_dry_run: bool,
    pub(super) accepts_loss: bool,
    pub(super) index_interval_bytes: u32,
    pub(super) segment_index_bytes: u32,
}

/// The result for a log directory.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) root: PathBuf,
    pub(super) is_dry_run: bool,
    /// Whether the directory had been shut down cleanly.
    pub(super) was_clean: bool,
    /// All partitions, sorted.
    pub(super) partitions: Vec<PartitionReport>,
    /// Files and directories that were not opened as partitions.
    pub(super) notices: Vec<Notice>,
    /// What `--accept-data-loss` has given up in a damaged store. It is empty for a broker's directory.
    pub(super) salvage: SalvageReport,
    /// The small files that were damaged or outdated, each with the reason for its repair.
    pub(super) repairs: BTreeMap<PathBuf, String>,
    /// Every file and directory that the recovery has changed.
    pub(super) files: BTreeMap<PathBuf, FileChange>,
    /// The error about a partition that a store without a journal still lacks.
    pub(super) missing_partition: Option<String>,
}

/// The result for a partition.
#[derive(Debug)]
pub(super) struct PartitionReport {
    pub(super) topic_partition: TopicPartition,
    pub(super) outcome: Outcome,
}

#[derive(Debug)]
pub(super) enum Outcome {
    Recovered(Box<Recovered>),
    Refused { sentence: String, hint: &'static str, error: Box<ErrorJson> },
}

/// A recovered partition.
#[derive(Debug)]
pub(super) struct Recovered {
    pub(super) log_start_offset: Offset,
    pub(super) log_end_offset: Offset,
    pub(super) recovery: LogRecovery,
    /// Whether truncations of this log are known to be harmless. That needs a store's journal, which must show that
    /// the log still has every acknowledged record. Also, each truncation must have begun at zeros, not at a torn
    /// batch.
    pub(super) is_complete: bool,
    /// Records that were already lost before recovery.
    pub(super) missing: Option<MissingRecords>,
    /// What `--accept-data-loss` has dropped or repaired in this log of a store.
    pub(super) salvaged: Option<SalvagedLog>,
    /// The first removed offset of each truncated segment, by base offset.
    pub(super) truncated_at: BTreeMap<Offset, Offset>,
}

impl PartitionReport {
    pub(super) fn status(&self) -> Status {
        match &self.outcome {
            Outcome::Recovered(recovered) if recovered.lost_records() => Status::FoundWrong,
            Outcome::Recovered(_) => Status::Fine,
            Outcome::Refused { error, .. } => error.status,
        }
    }

    pub(super) fn recovered(&self) -> Option<&Recovered> {
        match &self.outcome {
            Outcome::Recovered(recovered) => Some(recovered),
            Outcome::Refused { .. } => None,
        }
    }
}

impl Recovered {
    pub(super) fn lost_records(&self) -> bool {
        let has_lossy_recovery = self.recovery.lost_records() && !self.is_complete;
        has_lossy_recovery
            || self.missing.is_some()
            || self.salvaged.as_ref().is_some_and(SalvagedLog::has_loss)
    }

    /// Whether there is more to say about the partition than which files have changed. Leader epochs do not count,
    /// because every startup trims them to the log.
    pub(super) fn has_findings(&self) -> bool {
        let LogRecovery { tidied, segments, producers, sync_had_failed, .. } = &self.recovery;
        self.lost_records()
            || !tidied.is_empty()
            || !segments.is_empty()
            || !producers.unusable.is_empty()
            || self.salvaged.is_some()
            || *sync_had_failed
    }
}

impl Report {
    /// The number of inactive replicas, such as a future replica of a move, whose recovery failed.
    pub(super) fn inactive_failed(&self) -> usize {
        self.notices.iter().filter(|notice| matches!(notice.kind, NoticeKind::InactiveFailed(_))).count()
    }

    pub(super) fn recovered(&self) -> impl Iterator<Item = &Recovered> {
        self.partitions.iter().filter_map(PartitionReport::recovered)
    }

    /// Number of scanned segments.
    pub(super) fn segments(&self) -> usize {
        self.recovered().map(|recovered| recovered.recovery.segments.len()).sum()
    }

    /// Bytes removed by each truncation.
    pub(super) fn truncations(&self) -> impl Iterator<Item = u64> {
        let segments = self.recovered().flat_map(|recovered| &recovered.recovery.segments);
        segments.filter_map(|segment| Some(segment.cut.as_ref()?.bytes))
    }

    /// Bytes removed by each truncation that has lost records, or may have.
    pub(super) fn lossy_truncations(&self) -> impl Iterator<Item = u64> {
        let incomplete = self.recovered().filter(|recovered| !recovered.is_complete);
        let segments = incomplete.flat_map(|recovered| &recovered.recovery.segments);
        segments.filter_map(|segment| Some(segment.cut.as_ref()?.bytes))
    }

    /// Number of segments deleted after a truncation.
    pub(super) fn dropped(&self) -> usize {
        self.recovered().map(|recovered| recovered.recovery.dropped.len()).sum()
    }

    /// Logs that were emptied.
    pub(super) fn resets(&self) -> usize {
        self.recovered().filter(|recovered| recovered.recovery.was_reset).count()
    }

    /// Partitions that could not be opened.
    pub(super) fn refused(&self) -> usize {
        self.partitions.len() - self.recovered().count()
    }

    /// The changed files of a partition, and its directory if that was created.
    pub(super) fn files_of(&self, partition: &TopicPartition) -> Vec<(&Path, FileChange)> {
        let directory = self.root.join(partition.to_string());
        let files =
            self.files.range(directory.clone()..).take_while(|(path, _)| path.starts_with(&directory));
        files.map(|(path, change)| (path.as_path(), *change)).collect()
    }

    /// Whether anything was done to a partition that was recovered.
    pub(super) fn is_changed(&self, partition: &PartitionReport) -> bool {
        let has_files = || !self.files_of(&partition.topic_partition).is_empty();
        partition.recovered().is_some_and(|recovered| recovered.has_findings() || has_files())
    }

    /// Partitions that were changed.
    pub(super) fn changed(&self) -> usize {
        self.partitions.iter().filter(|partition| self.is_changed(partition)).count()
    }

    /// Whether the directory needed no more than what every startup and clean shutdown writes.
    pub(super) fn had_nothing_to_do(&self) -> bool {
        self.was_clean
            && self.refused() == 0
            && !self.recovered().any(Recovered::has_findings)
            && self.repairs.is_empty()
            && self.files.iter().all(|(path, change)| is_routine(path, *change))
    }
}

/// The word for a change of a file, such as "created". The text and the JSON output both use it.
pub(super) fn participle(change: FileChange) -> &'static str {
    match change {
        FileChange::Created => "created",
        FileChange::Modified => "modified",
        FileChange::Removed => "removed",
    }
}

/// Whether a change is one that a startup and a clean shutdown make to a healthy directory.
fn is_routine(path: &Path, change: FileChange) -> bool {
    use StoreFileKind::{
        CleanShutdown, HighWatermarks, Journal, Lock, LogStarts, RecoveryPoints, SpareJournal,
    };
    let kind = path.file_name().and_then(|name| StoreFileKind::of(name.to_str()?));
    // These files are written whenever they are absent. Replacing or removing one is a repair.
    if matches!(
        kind,
        Some(
            StoreFileKind::ProducerSnapshot
                | StoreFileKind::AbortCounts
                | StoreFileKind::Manifest
                | StoreFileKind::ManifestWitness
        )
    ) {
        return change == FileChange::Created;
    }
    matches!(
        kind,
        Some(Lock | CleanShutdown | RecoveryPoints | LogStarts | HighWatermarks | Journal | SpareJournal)
    )
}

/// The end offsets of the truncated segments of the partition in `directory`, by base offset.
pub(super) fn truncated_at(
    storage: &Arc<dyn Storage>,
    directory: &Path,
    recovery: &LogRecovery,
) -> Result<BTreeMap<Offset, Offset>, Error> {
    let mut ends = BTreeMap::new();
    for segment in recovery.segments.iter().filter(|segment| segment.cut.is_some()) {
        let base_offset = segment.base_offset;
        // A later step may have deleted the segment.
        if !recovery.was_reset
            && storage.resolve(&directory.join(format!("{:020}.log", base_offset.0))).is_ok()
        {
            let segment = Segment::open(Arc::clone(storage), directory, base_offset, SegmentFileState::Live)?;
            ends.insert(base_offset, segment.next_offset()?);
        }
    }
    Ok(ends)
}
