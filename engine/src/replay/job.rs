//! One partition to load: its replica and its listed segments.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::transactions::loaded::partition_map::PartitionMap;
use super::transactions::query::{LogAccess, LogRecords};
use super::transactions::resume::checkpoint::Image;
use super::transactions::resume::id_offsets::IdOffsets;
use super::transactions::resume::{Base, OpenCheckpoint};
use crate::batch::Limits;
use crate::checkpoint::Mismatch;
use crate::error::{Error, Reason};
use crate::io::Storage;
use crate::log::{Addresses, LogListing, SegmentInfo};
use crate::log_dir::{Lengths, LogDir, Notice, PartitionDir};
use crate::machine::sync::Mutex;
use crate::scan::checkpoint::Checkpoints;
use crate::scan::open_log::OpenLog;
use crate::scan::stats::{PartitionStats, Skipped, SkippedRange};
use crate::scan::{Context, IoUsed, LogRange};
use crate::segment::{Access, Next, SegmentReader};
use crate::throttle::Pacer;
use crate::types::{Offset, TopicPartition};

/// Where a partition's segments come from.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    Directory {
        log_dir: &'a LogDir,
        /// Whether this process has the log open.
        is_own: bool,
        durable_only: bool,
        until: Option<Offset>,
    },
    Open(&'a OpenLog),
}

/// One partition to be loaded.
pub(super) struct Job<'a> {
    pub(super) origin: Origin<'a>,
    /// Opens only the files that were listed.
    storage: Arc<dyn Storage>,
    pub(super) base: Base,
    /// How the load may read the records that a checkpoint covers.
    pub(super) covered_access: LogAccess,
    pub(super) topic_partition: TopicPartition,
    pub(super) directory: PathBuf,
    pub(super) notices: Vec<Notice>,
    /// The segments, unless the partition was refused before the scan.
    pub(super) snapshot: Option<Arc<LogListing>>,
    pub(super) addresses: Addresses,
    /// Taken when it is reported.
    pub(super) refusal: Mutex<Option<Error>>,
    /// Time spent listing the directory and sampling the page cache.
    pub(super) open: Duration,
}

impl Origin<'_> {
    pub(super) fn storage(self) -> Arc<dyn Storage> {
        match self {
            Self::Directory { log_dir, .. } => Arc::clone(log_dir.storage()),
            Self::Open(log) => Arc::clone(&log.files.storage),
        }
    }
}

impl<'a> Job<'a> {
    /// Lists the segments of the chosen replica, unless choosing one failed.
    pub(super) fn list(
        origin: Origin<'a>,
        partition: &PartitionDir,
        notices: Result<Vec<Notice>, Error>,
        begun: Instant,
    ) -> Self {
        let mut storage = origin.storage();
        let listed = notices.and_then(|notices| match origin {
            Origin::Directory { log_dir, is_own, durable_only, until } => {
                let mut pinned =
                    log_dir.pin_with(partition, log_dir.is_held() && !is_own, Lengths::OfLogs)?;
                storage = pinned.storage;
                let durable_end = log_dir.durable_offset(&pinned.snapshot).filter(|_| durable_only);
                if let Some(end) = durable_end.into_iter().chain(until).min() {
                    truncate(&*storage, &mut pinned.snapshot, end)?;
                }
                Ok((pinned.snapshot, [notices, pinned.notices].concat()))
            }
            Origin::Open(log) => {
                storage = Arc::new(log.files.clone());
                Ok((log.wanted()?, notices))
            }
        });
        let addressed = listed.and_then(|(snapshot, notices)| {
            let addresses = Addresses::of(&snapshot)?;
            Ok((Arc::new(snapshot), addresses, notices))
        });
        let (snapshot, addresses, notices, refusal) = match addressed {
            Ok((snapshot, addresses, notices)) => (Some(snapshot), addresses, notices, None),
            Err(error) => (None, Addresses::default(), Vec::new(), Some(error)),
        };
        Self {
            origin,
            storage,
            base: Base::default(),
            covered_access: LogAccess::Positioned,
            topic_partition: partition.topic_partition.clone(),
            directory: partition.path.clone(),
            notices,
            snapshot,
            addresses,
            refusal: Mutex::new(refusal),
            open: begun.elapsed(),
        }
    }

    /// What an earlier map of the same open log covers. The log has had only appends since.
    pub(super) fn base_after(&self, earlier: &PartitionMap) -> Option<Base> {
        let (Origin::Open(_), Some(log)) = (self.origin, &self.snapshot) else { return None };
        earlier.stack().base_for(log)
    }

    /// Continues from the partition's checkpoint if it matches the log, and records the reason otherwise.
    pub(super) fn resume_checkpoint(
        &mut self,
        checkpoints: &Checkpoints,
        may_map: bool,
        lenient: bool,
        pace: Pacer<'_>,
    ) {
        let Some((log, path)) = self.snapshot.as_ref().and_then(|log| Some((log, checkpoints.path(log)?)))
        else {
            return;
        };
        let begun = Instant::now();
        let image = match lenient {
            true => Err(Mismatch::Unsuitable("a lenient load reads the whole log")),
            false => Image::open(&*self.origin.storage(), &path, may_map),
        };
        match image.and_then(|image| OpenCheckpoint::new(image, &*self.storage, log, pace)) {
            Ok(checkpoint) => {
                self.base.end = checkpoint.end();
                self.base.checkpoint = Some(Arc::new(checkpoint));
                // A running broker may truncate a segment, and reading its mapping would then raise SIGBUS.
                if may_map && matches!(self.origin, Origin::Directory { log_dir, .. } if !log_dir.is_held()) {
                    self.covered_access = LogAccess::MayMap;
                }
            }
            Err(reason) => {
                match reason {
                    Mismatch::Absent => {}
                    // Every compaction pass causes this.
                    Mismatch::Segment(..) if matches!(self.origin, Origin::Open(_)) => {
                        tracing::info!(?path, %reason, "the checkpoint is outdated; replaying the log");
                    }
                    _ => tracing::warn!(?path, %reason, "cannot use the checkpoint; replaying the log"),
                }
                self.base.rejected = Some(reason.to_string());
            }
        }
        self.open += begun.elapsed();
    }

    /// Continues from the id offsets of an open log instead, if they match it and save enough bytes.
    pub(super) fn resume_id_offsets(&mut self, saved_bytes_min: u64) {
        let (Origin::Open(_), Some(log)) = (self.origin, &self.snapshot) else { return };
        let Some(tail_bytes_max) = self.bytes().checked_sub(saved_bytes_min) else { return };
        let begun = Instant::now();
        match IdOffsets::open(&*self.storage, log) {
            Ok((id_offsets, end)) if end.remaining(log) <= tail_bytes_max => {
                tracing::debug!(partition = %self.topic_partition, "loading from the id offsets");
                self.base = Base { id_offsets: Some(Arc::new(id_offsets)), end, ..Base::default() };
            }
            Ok(_) | Err(Mismatch::Absent) => {}
            Err(reason) => {
                tracing::info!(partition = %self.topic_partition, %reason, "cannot use the id offsets")
            }
        }
        self.open += begun.elapsed();
    }

    /// The bytes to replay.
    pub(super) fn bytes(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |log| self.base.end.remaining(log))
    }

    /// The reader of the loaded records.
    pub(super) fn records(&self, snapshot: &Arc<LogListing>, limits: Limits) -> LogRecords {
        let (storage, pinned) = match self.origin {
            Origin::Directory { .. } => (Arc::clone(&self.storage), OnceLock::new()),
            Origin::Open(log) => (self.origin.storage(), OnceLock::from(log.files.segments.clone())),
        };
        let snapshot = Arc::clone(snapshot);
        let addresses = self.addresses.clone();
        LogRecords { storage, snapshot, addresses, limits, pinned }
    }

    pub(super) fn context<'c>(&'c self, shared: &Context<'c>) -> Context<'c> {
        // Mapping and direct I/O pay off only for whole segments.
        let io = if self.base.end.is_resumed() { IoUsed::Pread } else { shared.io };
        Context { storage: &*self.storage, io, rules: shared.rules.clone(), ..*shared }
    }

    /// What is to be scanned.
    ///
    /// # Errors
    /// The reason for refusing the partition before its scan. Only the first call gets it.
    pub(super) fn take_range(&self, context: &Context<'_>) -> Result<LogRange<'_>, Error> {
        match &self.snapshot {
            Some(_) if context.is_stopped() => Err(Error::Cancelled),
            Some(snapshot) => Ok(LogRange { snapshot, addresses: &self.addresses, start: &self.base.end }),
            None => Err(self.refusal.lock().take().unwrap_or(Error::Cancelled)),
        }
    }

    /// Whether a load failed because the log was compacted, or truncated by a running broker, after it was listed.
    pub(super) fn is_outdated(&self, error: &Error) -> bool {
        let Origin::Directory { log_dir, .. } = self.origin else { return false };
        match error {
            Error::Corrupt(found) => log_dir.is_held() && matches!(found.reason, Reason::Shrunk { .. }),
            _ => matches!(error, Error::Changed { .. }),
        }
    }

    /// Refuses a log that has lost segments. A lenient load records the loss instead.
    pub(super) fn check_complete(
        &self,
        log: &LogListing,
        stats: &mut PartitionStats,
        segment_ends: &[Option<Offset>],
        lenient: bool,
    ) -> Result<(), Error> {
        let Origin::Directory { log_dir, is_own: false, until: None, .. } = self.origin else {
            return Ok(());
        };
        let Some(missing) = log_dir.missing_after_scan(
            &*self.storage,
            log,
            stats.log_end_offset,
            stats.gaps > 0,
            segment_ends,
        )?
        else {
            return Ok(());
        };
        if !lenient {
            return Err(Error::MissingRecords(Box::new(missing)));
        }
        let offset = missing.offsets.start;
        let reason = missing.to_string();
        stats.skipped.places.truncate(Skipped::PLACES_MAX - 1);
        stats.skipped.places.push(SkippedRange { path: missing.directory, offset, position: 0, reason });
        Ok(())
    }

    /// The non-empty segments, if all of them are read.
    pub(super) fn segments(&self) -> impl Iterator<Item = &SegmentInfo> {
        let snapshot = self.snapshot.as_ref().filter(|_| !self.base.end.is_resumed());
        snapshot.into_iter().flat_map(|snapshot| &snapshot.segments).filter(|segment| segment.len > 0)
    }
}

/// Drops the batches that reach `end` from a listing. Corruption is left for the scan to report.
fn truncate(storage: &dyn Storage, log: &mut LogListing, end: Offset) -> Result<(), Error> {
    let end = end.max(log.log_start_offset());
    log.segments.retain(|segment| segment.base_offset <= end);
    let Some(last) = log.segments.last_mut() else { return Ok(()) };
    let access = Access::Positioned { buffer_bytes: 256 << 10 };
    let mut reader = SegmentReader::open(storage, &last.path, last.base_offset, last.len, access)?;
    while let Next::Frame(found) = reader.next()? {
        if found.frame.last_offset() >= end {
            last.len = found.position;
            break;
        }
    }
    Ok(())
}
