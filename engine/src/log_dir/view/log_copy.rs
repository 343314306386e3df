//! Opens logs for reading without changing their files.

use std::io::ErrorKind;
use std::num::NonZero;
use std::sync::Arc;

use super::log_dir::{LogDir, PartitionDir};
use super::remembered::ParsedHighWatermarks;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{Log, LogConfig, LogListing, LogRecovery, LogState, RecoveryPoint, retry_if_changed};
use crate::log_dir::files::OffsetCheckpoint;
use crate::log_dir::files::layout::{CHECKPOINT_BYTES_MAX, HIGH_WATERMARKS};
use crate::sys::io::storage::read_small;
use crate::sys::io::{FileCache, Overlay, Storage};

/// Commands open a log on each thread, so one log gets only this fraction of a process's open files.
const OPEN_FILES_DIVISOR: usize = 8;

/// A partition's log, recovered as a broker would recover it, with all changes kept in memory.
#[derive(Debug)]
pub struct LogCopy {
    /// The log. No operation on it changes its files.
    pub log: Log,
    /// The truncations and index rebuilds that were needed.
    pub recovery: LogRecovery,
    /// The checkpointed high watermark, which may be up to five seconds old. Later records were not known to be
    /// replicated.
    pub checkpointed_high_watermark: Option<Offset>,
}

impl LogDir {
    /// **This takes no lock, does not check for lost segments, and stores no append.** To write, use [`Logs::open`](crate::Logs::open).
    ///
    /// Opens one of the [`partitions`](Self::partitions) for reading. Missing indexes and snapshots are rebuilt in
    /// memory, and checkpoints are optional. Use [`Log::check_transaction_indexes`] to detect missing transaction
    /// indexes, and [`check_complete`](Self::check_complete) to detect missing segments.
    ///
    /// The whole log counts as replicated, as it does with a single replica. If the directory is
    /// [held](Self::is_held), the open transactions are those of the running broker. Otherwise they are those that a
    /// startup would find, which after a crash can lack one that began below the log start offset.
    ///
    /// Cost: the end of each segment and of its indexes, and the batches after the latest producer snapshot. After a crash,
    /// also one scan of the segments at or after the recovery point. Without a recovery point, CRCs are checked only in the
    /// last segment and in segments without an index.
    ///
    /// # Errors
    /// [`Error::Corrupt`] for corruption that would also stop a broker; [`Error::Checkpoint`] for malformed leader epochs;
    /// [`Error::EndsBelowLogStart`]; those of [`listing`](Self::listing).
    pub fn open_log(&self, partition: &PartitionDir) -> Result<LogCopy, Error> {
        self.open_pinned(partition, None)
    }

    /// Like [`open_log`](Self::open_log), but uses the [checkpointed](LogCopy::checkpointed_high_watermark) high
    /// watermark if there is one, as a starting broker does.
    ///
    /// # Errors
    /// As [`open_log`](Self::open_log).
    pub fn open_log_as_left(&self, partition: &PartitionDir) -> Result<LogCopy, Error> {
        self.open_pinned(partition, self.high_watermark(partition)?)
    }

    fn open_pinned(
        &self,
        partition: &PartitionDir,
        high_watermark: Option<Offset>,
    ) -> Result<LogCopy, Error> {
        retry_if_changed(|| {
            let pinned = self.pin(partition)?;
            let changes = Overlay::new(Arc::clone(&pinned.storage));
            let copy = self.open_log_at(&changes, partition, &pinned.snapshot, high_watermark)?;
            if self.is_held() {
                copy.log.adopt_running_brokers_producers(&*pinned.storage)?;
            }
            Ok(copy)
        })
    }

    /// As [`open_log`](Self::open_log), with the changes in an overlay that the caller has.
    pub(crate) fn open_log_over(
        &self,
        changes: &Overlay,
        partition: &PartitionDir,
    ) -> Result<LogCopy, Error> {
        let (listing, _) = self.listing(partition)?;
        let high_watermark = None;
        self.open_log_at(changes, partition, &listing, high_watermark)
    }

    /// Opens the log with its writes going to `changes`. Without a `high_watermark`, the whole log counts as
    /// replicated.
    fn open_log_at(
        &self,
        changes: &Overlay,
        partition: &PartitionDir,
        listing: &LogListing,
        high_watermark: Option<Offset>,
    ) -> Result<LogCopy, Error> {
        let last_base_offset = listing.segments.last().map_or(Offset(0), |segment| segment.base_offset);
        let state = LogState {
            clean_shutdown: listing.recovery.clean_shutdown,
            recovery_point: match listing.recovery.recovery_point {
                RecoveryPoint::Absent => last_base_offset,
                point => point.as_broker(),
            },
            log_start_offset: listing.log_start_checkpoint,
            high_watermark,
            may_reset: false,
            // Expires no producer: the directory may be old.
            now_ms: 0,
        };
        let storage = self.within_file_limit(changes, listing.segments.len());
        let config = LogConfig { producer_id_expiration_ms: i64::from(i32::MAX), ..LogConfig::default() };
        let topic_partition = partition.topic_partition.clone();
        let (log, recovery) = Log::open(storage, &partition.path, topic_partition, config, &state)?;
        if high_watermark.is_none() {
            log.increment_high_watermark_unguarded(log.log_end_offset())?;
        }
        Ok(LogCopy { log, recovery, checkpointed_high_watermark: self.high_watermark(partition)? })
    }

    /// Returns the storage for a log with this many segments. An open log holds a descriptor for each segment, so if
    /// there are too many, the storage is wrapped in a cache that closes idle files.
    fn within_file_limit(&self, changes: &Overlay, segments: usize) -> Arc<dyn Storage> {
        let storage = Arc::new(changes.clone());
        // A running broker may delete a segment, which then stays readable only if it is open. So under a running
        // broker the log gets the whole limit.
        let divisor = if self.is_held() { 1 } else { OPEN_FILES_DIVISOR };
        let limit = NonZero::new(FileCache::default_limit().get() / divisor).unwrap_or(NonZero::<usize>::MIN);
        if segments > limit.get() { Arc::new(FileCache::new(storage, limit)) } else { storage }
    }

    fn high_watermark(&self, partition: &PartitionDir) -> Result<Option<Offset>, Error> {
        let path = self.root().join(HIGH_WATERMARKS);
        let bytes = match read_small(&**self.storage(), &path, CHECKPOINT_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(Error::io("read", path)(e)),
        };

        let mut parsed = self.parsed_high_watermarks.lock();
        if parsed.bytes != bytes {
            // A broker treats a malformed checkpoint as empty.
            let entries = OffsetCheckpoint::parse(&bytes).unwrap_or_default().entries.into_iter().collect();
            *parsed = ParsedHighWatermarks { bytes, entries };
        }
        Ok(parsed.entries.get(&partition.topic_partition).copied())
    }
}
