//! A *job* is one partition whose log is to be replayed into a map. It has the chosen replica, the segments of that
//! replica, and the part of the log that need not be scanned.
//!
//! The segments are listed once, with their sizes. The scan reads exactly that listing, even if the log keeps growing.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::format::error::{Error, Reason};
use crate::format::types::{Offset, TopicPartition};
use crate::log::segment::{Access, Next, SegmentReader};
use crate::log::{Addresses, LogListing, SegmentInfo};
use crate::log_dir::{Lengths, LogDir, Notice, PartitionDir};
use crate::replay::scan::open_log::OpenLog;
use crate::replay::scan::stats::{PartitionStats, Skipped, SkippedRange};
use crate::replay::scan::{IoUsed, LoadContext, LogRange, ScanStart};
use crate::sys::io::Storage;
use crate::sys::machine::sync::Mutex;

/// Where a partition's segments come from.
#[derive(Clone, Copy)]
pub(super) enum LogOrigin<'a> {
    /// The files in a log directory.
    Directory {
        log_dir: &'a LogDir,
        /// Whether this process owns the log, so that the directory's lock is not that of a running broker.
        is_own: bool,
        /// Whether to stop at the offset up to which the partition is flushed and replicated.
        durable_only: bool,
        /// An offset at which to stop.
        until: Option<Offset>,
    },
    /// The segments of a log that this process has open.
    Open(&'a OpenLog),
}

/// The part of a log that a load need not scan, because a checkpoint or an earlier load has its state. The default
/// covers nothing.
pub(super) trait Covered: Default + Send + Sync {
    /// Where the scan continues.
    fn end(&self) -> &ScanStart;

    /// A value that covers nothing, for when the partition must be scanned again from its start. It may record
    /// `reason`.
    fn rejected(&self, _reason: &str) -> Self {
        Self::default()
    }
}

/// A kind of log that is always scanned whole needs only the default [`ScanStart`].
impl Covered for ScanStart {
    fn end(&self) -> &ScanStart {
        self
    }
}

/// One partition to be loaded.
pub(super) struct PartitionJob<'a, C> {
    pub(super) origin: LogOrigin<'a>,
    /// Opens only the files that were listed.
    pub(super) storage: Arc<dyn Storage>,
    /// The prefix of the log whose state is already known, and which the scan skips.
    pub(super) covered: C,
    pub(super) topic_partition: TopicPartition,
    pub(super) directory: PathBuf,
    /// Warnings for the caller, such as files that were ignored.
    pub(super) notices: Vec<Notice>,
    /// The segments, unless the partition was refused before the scan.
    pub(super) listing: Option<Arc<LogListing>>,
    /// Converts between positions in the segments and addresses, which count bytes from the start of the listing.
    pub(super) addresses: Addresses,
    /// The reason for refusing the partition before its scan. It is taken out when it is reported.
    pub(super) refusal: Mutex<Option<Error>>,
    /// Time spent listing the directory and sampling the page cache.
    pub(super) open: Duration,
}

impl LogOrigin<'_> {
    pub(super) fn storage(self) -> Arc<dyn Storage> {
        match self {
            Self::Directory { log_dir, .. } => Arc::clone(log_dir.storage()),
            Self::Open(log) => Arc::clone(&log.files.storage),
        }
    }
}

impl<'a, C: Covered> PartitionJob<'a, C> {
    /// Lists the segments of the chosen replica. An error is kept as the job's refusal, so that it affects only this
    /// partition.
    pub(super) fn list(
        origin: LogOrigin<'a>,
        partition: &PartitionDir,
        notices: Vec<Notice>,
        begun: Instant,
    ) -> Self {
        let mut job = Self::unlisted(origin, partition);
        let listed = job.list_segments(partition, notices);
        *job.refusal.get_mut() = listed.err();
        job.open = begun.elapsed();
        job
    }

    /// A job that only reports `error`.
    pub(super) fn refused(
        origin: LogOrigin<'a>,
        partition: &PartitionDir,
        error: Error,
        begun: Instant,
    ) -> Self {
        Self { refusal: Mutex::new(Some(error)), open: begun.elapsed(), ..Self::unlisted(origin, partition) }
    }

    fn unlisted(origin: LogOrigin<'a>, partition: &PartitionDir) -> Self {
        Self {
            origin,
            storage: origin.storage(),
            covered: C::default(),
            topic_partition: partition.topic_partition.clone(),
            directory: partition.path.clone(),
            notices: Vec::new(),
            listing: None,
            addresses: Addresses::default(),
            refusal: Mutex::new(None),
            open: Duration::ZERO,
        }
    }

    /// Fills in the job's storage, listing, addresses and notices. After an error, the job still has no listing.
    fn list_segments(&mut self, partition: &PartitionDir, mut notices: Vec<Notice>) -> Result<(), Error> {
        let listing = match self.origin {
            LogOrigin::Directory { log_dir, is_own, durable_only, until } => {
                let is_broker_running = log_dir.is_held() && !is_own;
                // Pinning lists the segments, and returns a storage that reads exactly those files.
                let mut pinned = log_dir.pin_with(partition, is_broker_running, Lengths::OfLogs)?;
                self.storage = pinned.storage;

                // The load stops at the durable end or at `until`, whichever is lower.
                let durable_end = if durable_only { log_dir.durable_offset(&pinned.snapshot) } else { None };
                if let Some(end) = durable_end.into_iter().chain(until).min() {
                    shorten_listing(&*self.storage, &mut pinned.snapshot, end)?;
                }
                notices.extend(pinned.notices);
                pinned.snapshot
            }
            LogOrigin::Open(log) => {
                self.storage = Arc::new(log.files.clone());
                log.wanted()?
            }
        };

        self.addresses = Addresses::of(&listing)?;
        self.listing = Some(Arc::new(listing));
        self.notices = notices;
        Ok(())
    }

    /// The size of the log without its covered part.
    pub(super) fn bytes_to_scan(&self) -> u64 {
        self.listing.as_ref().map_or(0, |log| self.covered.end().remaining(log))
    }

    /// The load's shared context, with this partition's storage and I/O mode.
    pub(super) fn context<'c>(&'c self, shared: &LoadContext<'c>) -> LoadContext<'c> {
        // A resumed scan starts in the middle of the log. Mapping and direct I/O pay off only for whole segments.
        let io = if self.covered.end().is_resumed() { IoUsed::Pread } else { shared.io };
        LoadContext { storage: &*self.storage, io, config: shared.config.clone(), ..*shared }
    }

    /// The range of the log that is to be scanned.
    ///
    /// # Errors
    /// The reason for refusing the partition before its scan. Only the first call gets it.
    pub(super) fn take_range(&self, context: &LoadContext<'_>) -> Result<LogRange<'_>, Error> {
        let Some(listing) = &self.listing else {
            return Err(self.refusal.lock().take().unwrap_or(Error::Cancelled));
        };
        if context.is_stopped() {
            return Err(Error::Cancelled);
        }
        Ok(LogRange { listing, addresses: &self.addresses, start: self.covered.end() })
    }

    /// Whether a load failed because the log was compacted, or truncated by a running broker, after it was listed.
    pub(super) fn is_outdated(&self, error: &Error) -> bool {
        let LogOrigin::Directory { log_dir, .. } = self.origin else { return false };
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
        // Skip the check for a log that this process has open, and for a load that stops at a given offset.
        let LogOrigin::Directory { log_dir, is_own: false, until: None, .. } = self.origin else {
            return Ok(());
        };
        let has_gaps = stats.gaps > 0;
        let missing =
            log_dir.missing_after_scan(&*self.storage, log, stats.log_end_offset, has_gaps, segment_ends)?;
        let Some(missing) = missing else { return Ok(()) };

        if !lenient {
            return Err(Error::MissingRecords(Box::new(missing)));
        }

        let offset = missing.offsets.start;
        let reason = missing.to_string();
        // The list is bounded, so make space for this entry.
        stats.skipped.places.truncate(Skipped::PLACES_MAX - 1);
        let path = missing.directory;
        stats.skipped.places.push(SkippedRange { path, offset, position: 0, reason, is_data_error: true });
        Ok(())
    }

    /// The non-empty segments, or none if the scan resumes in the middle of the log.
    pub(super) fn segments_of_full_scan(&self) -> impl Iterator<Item = &SegmentInfo> {
        let listing = self.listing.as_ref().filter(|_| !self.covered.end().is_resumed());
        listing.into_iter().flat_map(|listing| &listing.segments).filter(|segment| segment.len > 0)
    }
}

/// Shortens a listing so that it has no batch with an offset at or after `end`. No file is changed. Corruption is left
/// for the scan to report.
fn shorten_listing(storage: &dyn Storage, log: &mut LogListing, end: Offset) -> Result<(), Error> {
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
