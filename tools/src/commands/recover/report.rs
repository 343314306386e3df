//! Runs the recovery and collects its report.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{ColdCollect, ColdSort, SalvageReport, SalvagedLog, Segment, read_small};
use redrive::io::{FileSystem, Storage};
use redrive::log::{Log, LogConfig, LogRecovery};
use redrive::log_dir::files::CleanShutdown;
use redrive::log_dir::files::layout::CLEAN_SHUTDOWN;
use redrive::log_dir::{
    JournalStatus, LogDir, LogManager, MissingRecords, Notice, NoticeKind, OpenOptions, PartitionDir,
};
use redrive::segment::SegmentFileState;
use redrive::types::{Offset, TopicPartition};

use super::{control_records, salvage};
use crate::failure::Failure;
use crate::input::partition::open_root;
use crate::input::preflight::preflight;
use crate::output::json::ErrorJson;
use crate::output::text::now_ms;
use crate::parallel::parallel_map;
use crate::progress::Bar;

const CLEAN_SHUTDOWN_BYTES_MAX: usize = 64 << 10;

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
#[derive(Debug)]
pub(super) struct Report {
    pub(super) root: PathBuf,
    pub(super) is_dry_run: bool,
    /// Whether it had been shut down cleanly.
    pub(super) was_clean: bool,
    /// All partitions, sorted.
    pub(super) partitions: Vec<PartitionReport>,
    /// Files and directories that were not opened as partitions.
    pub(super) notices: Vec<Notice>,
    /// Empty unless the directory is a store's.
    pub(super) salvage: SalvageReport,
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
    /// Records that were already lost before recovery.
    pub(super) missing: Option<MissingRecords>,
    pub(super) salvaged: Option<SalvagedLog>,
    /// The first removed offset of each truncated segment, by base offset.
    pub(super) truncated_at: BTreeMap<Offset, Offset>,
}

impl PartitionReport {
    /// Whether nothing was lost or refused.
    pub(super) fn is_fine(&self) -> bool {
        self.recovered().is_some_and(|recovered| !recovered.lost_records())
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
        self.recovery.lost_records()
            || self.missing.is_some()
            || self.salvaged.as_ref().is_some_and(SalvagedLog::has_loss)
    }

    /// Whether anything had to be done.
    pub(super) fn is_changed(&self) -> bool {
        let LogRecovery { tidied, segments, producers, epochs_changed, sync_had_failed, .. } = &self.recovery;
        self.lost_records()
            || !(tidied.is_empty() && segments.is_empty() && producers.unusable.is_empty())
            || self.salvaged.is_some()
            || *epochs_changed
            || *sync_had_failed
    }
}

impl Report {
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

    /// Partitions that were changed.
    pub(super) fn changed(&self) -> usize {
        self.recovered().filter(|recovered| recovered.is_changed()).count()
    }
}

/// Recovers and closes a log directory. The second value is the result of closing it.
pub(super) fn recover(
    directory: &Path,
    settings: &Settings,
    shows_progress: bool,
) -> Result<(Report, Result<(), Error>), Failure> {
    // Opens read-only first, so that a mistyped path creates nothing.
    let found = open_root(Arc::new(FileSystem), directory)?;
    let futures =
        found.notices().iter().filter(|notice| notice.kind == NoticeKind::Future).map(|notice| &*notice.path);
    let paths: Vec<_> = found.partitions().iter().map(|one| &*one.path).chain(futures).collect();
    let storage = preflight(&found, &paths, settings.is_dry_run)?;
    let had_clean_shutdown = found.is_clean_shutdown();
    let salvage = salvage::run(&found, &storage, settings.accepts_loss)?;
    let found = if salvage.is_some() { LogDir::open(Arc::clone(&storage), found.root())? } else { found };
    let salvage = salvage.unwrap_or_default();
    match found.journal_status() {
        Ok(JournalStatus::Inconsistent(_)) if settings.accepts_loss => {
            LogDir::open(Arc::clone(&storage), found.root())?.discard_journal()?
        }
        Ok(JournalStatus::Inconsistent(error)) => return Err(error.into()),
        _ => {}
    }
    // An unreadable partition is reported when it is opened.
    let find = |one: &PartitionDir| Some((one.topic_partition.clone(), found.missing_records(one).ok()??));
    let mut missing: BTreeMap<_, _> =
        parallel_map(found.partitions(), settings.threads, find)?.into_iter().flatten().collect();
    let check = |one: &PartitionDir| {
        let (log, _) = found.listing(one)?;
        control_records::check(&log)?;
        let start = log.log_start_checkpoint;
        let is_accepted = |loss: &MissingRecords| {
            settings.accepts_loss
                || loss.may_be_unflushed
                || settings.may_reset && start > Some(loss.offsets.start)
        };
        match missing.get(&one.topic_partition) {
            Some(loss) if !is_accepted(loss) => Err(Error::MissingRecords(Box::new(loss.clone()))),
            _ => Ok(()),
        }
    };
    let resolved = found.root();
    let broker_epoch = read_small(&*storage, &resolved.join(CLEAN_SHUTDOWN), CLEAN_SHUTDOWN_BYTES_MAX)
        .ok()
        .and_then(|bytes| CleanShutdown::parse(&bytes).broker_epoch);

    let now_ms = now_ms();
    let config = LogConfig {
        index_interval_bytes: settings.index_interval_bytes,
        segment_index_bytes: settings.segment_index_bytes,
        // There are no concurrent readers.
        file_delete_delay_ms: 0,
        ..LogConfig::default()
    };
    let bar = Bar::new("recovering", shows_progress);
    let progress = |done, total| bar.partitions(done, total);
    let opened = LogManager::open_checked(
        Arc::clone(&storage),
        resolved,
        &OpenOptions {
            threads: settings.threads,
            config: &|_| config.clone(),
            may_reset: settings.may_reset,
            // No producer expires: the directory may have been written long ago, and a broker forgets them by itself.
            now_ms: 0,
            progress: Some(&progress),
        },
        &check,
    );
    drop(bar);
    let (root, recovery) = opened?;
    let was_clean = had_clean_shutdown && recovery.was_clean;
    let mut partitions = Vec::with_capacity(recovery.partitions.len() + root.failed().len());
    for (topic_partition, recovery) in recovery.partitions {
        let Some(log) = root.log(&topic_partition) else { continue };
        log.remove_deleted(now_ms)?;
        let recovered = Recovered {
            log_start_offset: log.log_start_offset(),
            log_end_offset: log.log_end_offset(),
            missing: missing.remove(&topic_partition),
            salvaged: salvage.logs.get(&topic_partition).cloned(),
            truncated_at: truncated_at(&storage, &log, &recovery)?,
            recovery,
        };
        partitions
            .push(PartitionReport { topic_partition, outcome: Outcome::Recovered(Box::new(recovered)) });
    }
    partitions.extend(root.failed().iter().map(|(topic_partition, error)| PartitionReport {
        topic_partition: topic_partition.clone(),
        outcome: Outcome::Refused {
            sentence: error.to_string(),
            hint: match error {
                Error::EndsBelowLogStart { .. } => "; --reset empties it, as a broker would",
                Error::MissingRecords(_) => "; --accept-data-loss recovers it without them",
                _ => "",
            },
            error: Box::new(error.into()),
        },
    }));
    partitions.cold_sort_by(|a, b| a.topic_partition.cmp(&b.topic_partition));
    let report = Report {
        root: root.path().to_path_buf(),
        is_dry_run: settings.is_dry_run,
        was_clean,
        partitions,
        notices: root.notices().to_vec(),
        salvage,
    };
    // The previous broker epoch asserts that nothing is missing.
    let keeps_epoch = was_clean && report.partitions.iter().all(PartitionReport::is_fine);
    let closed = root.close(broker_epoch.filter(|_| keeps_epoch).unwrap_or(-1));
    Ok((report, closed))
}

/// The end offsets of the truncated segments.
fn truncated_at(
    storage: &Arc<dyn Storage>,
    log: &Log,
    recovery: &LogRecovery,
) -> Result<BTreeMap<Offset, Offset>, Error> {
    let there: BTreeSet<Offset> = log.segment_base_offsets().into_iter().cold_collect();
    let mut ends = BTreeMap::new();
    for segment in recovery.segments.iter().filter(|segment| segment.cut.is_some()) {
        let base_offset = segment.base_offset;
        if there.contains(&base_offset) {
            let storage = Arc::clone(storage);
            let segment = Segment::open(storage, &log.directory(), base_offset, SegmentFileState::Live)?;
            ends.insert(base_offset, segment.next_offset()?);
        }
    }
    Ok(ends)
}
