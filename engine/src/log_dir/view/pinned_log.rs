//! Consistent listings of a partition that a broker may be writing to.

use std::sync::Arc;

use super::log_dir::{Lengths, ListedSegments, LogDir, PartitionDir};
use super::notice::Notice;
use super::segments::open_at_tail;
use crate::format::batch::LOG_OVERHEAD;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::{Listing, Next, nonzero_end};
use crate::log::{LogListing, RecoveryPoint, SegmentInfo, retry_if_changed};
use crate::sys::io::{FileChanged, Storage};

/// Kafka's minimum `segment.bytes`. A shorter file cannot be preallocated, so if its broker is stopped, zeros at its
/// end come from a crash.
const PREALLOCATED_BYTES_MIN: u64 = 1 << 20;
/// The number of attempts, about 0.1 s in total, that wait for a running broker to finish an append or a
/// [swap](crate::compaction).
const WAITING_ATTEMPTS: u32 = 8;

/// A partition's segments at one moment, with access to exactly those files.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PinnedLog {
    /// The segments. The length of the active segment excludes preallocated space.
    pub snapshot: LogListing,
    /// Entries of the partition directory that were skipped.
    pub notices: Vec<Notice>,
    /// A read-only view of the partition as it was listed. It holds no descriptors, and follows a segment that is
    /// renamed to `.deleted`. Reading a file that is gone or replaced fails with [`Error::Changed`]; see
    /// [`retry_if_changed`].
    pub storage: Arc<dyn Storage>,
}

impl LogDir {
    /// Like [`listing`](Self::listing), for callers that go on to read the files.
    ///
    /// Cost: two listings and three `stat` calls per segment. Under a running broker, also the batches after the last
    /// index entry.
    ///
    /// # Errors
    /// Same as [`listing`](Self::listing), and [`Error::Changed`] if the directory changes during every attempt.
    pub fn pin(&self, partition: &PartitionDir) -> Result<PinnedLog, Error> {
        self.pin_with(partition, self.is_held(), Lengths::All)
    }

    /// Like `pin`, with a choice of the file lengths to read.
    ///
    /// `is_live` says whether an append or a swap can be in flight. It differs from [`is_held`](Self::is_held) only for
    /// a replay of this process's own logs: their directory is held, but their owner does not append during the load.
    pub(crate) fn pin_with(
        &self,
        partition: &PartitionDir,
        is_live: bool,
        lengths: Lengths,
    ) -> Result<PinnedLog, Error> {
        let mut attempts = 0;
        retry_if_changed(|| {
            let ListedSegments { mut log, notices, mut files } = self.list_segments(partition, lengths)?;
            let is_end_settled = self.trim_preallocation(&mut log, &mut files, is_live);
            let is_settled = is_end_settled && !files.has_swaps();

            attempts += 1;
            if is_live && !is_settled && attempts <= WAITING_ATTEMPTS {
                // This error makes `retry_if_changed` wait and try again.
                return Err(Error::io("list", &partition.path)(FileChanged::error()));
            }
            Ok(PinnedLog { snapshot: log, notices, storage: Arc::new(files) })
        })
    }

    /// Takes preallocated zeros off the listed length of the active segment, which may have them after a crash or while
    /// its log is open. Returns whether the end is settled, which means that no append appears to be in flight.
    fn trim_preallocation(&self, log: &mut LogListing, files: &mut Listing, is_live: bool) -> bool {
        let recovery = log.recovery;
        let Some(active) = log.segments.last_mut() else { return true };
        // An open log keeps its zeros while nothing is appended, so this depends on the lock and not on `is_live`.
        let may_be_preallocated = !recovery.clean_shutdown
            && active.len <= i32::MAX as u64
            && (self.is_held() || active.len >= PREALLOCATED_BYTES_MIN);
        if !may_be_preallocated {
            return true;
        }

        let Some((written_len, end_offset)) = written_end(files, active, is_live) else { return false };
        // Drop the zeros only if the batches reach the recovery point. Zeros below that point are lost
        // data, which readers must report.
        let reaches_recovery_point = recovery.recovery_point != RecoveryPoint::Unreadable
            && end_offset >= recovery.recovery_point.as_broker();
        if reaches_recovery_point {
            active.len = written_len;
            files.set_active_len(written_len);
        }
        true
    }
}

/// The position and offset after the last batch, if only zeros follow it. Returns `None` if anything else follows it or
/// the segment cannot be read, and leaves that for the segment's readers to report.
fn written_end(storage: &dyn Storage, segment: &SegmentInfo, is_live: bool) -> Option<(u64, Offset)> {
    // Find the last non-zero byte first, so that later appends do not matter. The last batch may end after that byte,
    // because it may itself end in zeros.
    let data_end = nonzero_end(&*storage.open(&segment.path).ok()?, segment.len).ok()?;
    // So few zeros in a stopped broker's segment do not count as preallocated space.
    if !is_live && segment.len - data_end < LOG_OVERHEAD as u64 {
        return None;
    }
    if data_end == 0 {
        return Some((0, segment.base_offset));
    }
    let mut reader = open_at_tail(storage, segment).ok()?;
    while let Ok(Next::Frame(found)) = reader.next() {
        let end = found.position + found.size;
        if end >= data_end {
            return found.frame.verify().ok().map(|()| (end, found.frame.last_offset().next()));
        }
    }
    None
}
