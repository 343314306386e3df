//! Decides when a log gets a recovery checkpoint.
//!
//! Crash recovery has to scan each log's [tail](crate::runtime::checkpoint), so the recovery checkpoints bound its work. *The
//! minimum* in the constants below is the setting `redrive.checkpoint.min.bytes`.

use std::cmp::Reverse;

use super::core::LogsCore;
use super::job::OwnerJob;
use crate::format::error::Error;
use crate::log::Log;
use crate::runtime::scheduler::{Due, Occasion};
use crate::sys::cold::ColdSort;
use crate::sys::threshold::Threshold;

/// Before the close, a recovery checkpoint is written only once the tail is this many times the minimum, because the
/// checkpoint delays commits by several syncs.
const RUNNING_TAIL_FACTOR: u64 = 4;
/// The tails of all logs may add up to this many times the minimum. Beyond that, the logs with the longest tails get an
/// *early* checkpoint.
const ALL_TAILS_FACTOR: Threshold<u64> = Threshold::new(16, &[1]);
/// A tail below the minimum divided by this gets no early checkpoint. Scanning it takes less time than opening its log.
const SHORT_TAIL_DIVISOR: u64 = 4;
/// The most early checkpoints that one run of `checkpoint_longest_logs` writes, which bounds the syncs that they add.
const EARLY_CHECKPOINTS_MAX: usize = 32;

impl<J: OwnerJob> LogsCore<J> {
    /// Whether [`checkpoint_log`](Self::checkpoint_log) may have work. It does no I/O.
    pub(super) fn may_checkpoint_log(&self, log: &Log, has_many_producers: bool, occasion: Occasion) -> bool {
        let Some(bytes_min) = self.settings.recovery_checkpoint_bytes_min else { return false };
        has_many_producers || log.appended_size() >= worthwhile_bytes(bytes_min, occasion)
    }

    /// Writes a recovery checkpoint if one is due.
    pub(super) fn checkpoint_log(&self, log: &Log, occasion: Occasion) -> Result<(), Error> {
        let Some(bytes_min) = self.settings.recovery_checkpoint_bytes_min else { return Ok(()) };
        log.checkpoint_recovery_if_due(occasion, bytes_min, worthwhile_bytes(bytes_min, occasion)).map(drop)
    }

    /// Whether a log's growth may give [`checkpoint_longest_logs`](Self::checkpoint_longest_logs) work. It does no I/O.
    pub(super) fn may_have_long_tail(&self, log: &Log) -> bool {
        let bytes_min = self.settings.recovery_checkpoint_bytes_min;
        bytes_min.is_some_and(|bytes_min| log.appended_size() >= long_tail_bytes(bytes_min))
    }

    /// Checkpoints the logs with the longest tails, until the sum of all tails is within the limit.
    pub(super) fn checkpoint_longest_logs(
        &self,
        has_stopped: &dyn Fn() -> bool,
    ) -> Result<Option<Due>, Error> {
        let Some(bytes_min) = self.settings.recovery_checkpoint_bytes_min else { return Ok(None) };
        let long_bytes = long_tail_bytes(bytes_min);
        let allowed_bytes = bytes_min.saturating_mul(ALL_TAILS_FACTOR.get());
        let logs = self.logs();
        let mut tails = Vec::from_iter(logs.iter().map(|log| (log.recovery_tail_bytes(), log)));
        let mut total_bytes: u64 = tails.iter().map(|(bytes, _)| bytes).sum();
        tails.retain(|(bytes, _)| *bytes >= long_bytes);
        tails.cold_sort_by_key(|(bytes, _)| Reverse(*bytes));

        let mut written = 0;
        // One log's failure must not keep the others from their checkpoints.
        let mut failure = None;
        for (bytes, log) in tails {
            if total_bytes <= allowed_bytes || written == EARLY_CHECKPOINTS_MAX || has_stopped() {
                break;
            }
            let cost_bytes = long_bytes;
            match log.checkpoint_recovery_if_due(Occasion::Running, long_bytes, cost_bytes) {
                Ok(is_written) => {
                    if is_written {
                        written += 1;
                        total_bytes -= bytes;
                    }
                }
                // The log was deleted or reopened meanwhile.
                Err(_) if log.compaction.is_closed() => {}
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        if let Some(error) = failure {
            return Err(error);
        }
        // If this run has stopped at its limit of checkpoints, run again at once.
        Ok((written == EARLY_CHECKPOINTS_MAX).then_some(Due::Now))
    }
}

/// The growth of a log that justifies a recovery checkpoint.
fn worthwhile_bytes(bytes_min: u64, occasion: Occasion) -> u64 {
    let factor = if occasion == Occasion::Closing { 1 } else { RUNNING_TAIL_FACTOR };
    bytes_min.saturating_mul(factor)
}

/// The shortest tail that gets an early checkpoint.
fn long_tail_bytes(bytes_min: u64) -> u64 {
    bytes_min.div_ceil(SHORT_TAIL_DIVISOR)
}
