//! Decides when a checkpoint of a partition's index is worth writing.
//!
//! A checkpoint saves the next load from replaying the log bytes that it covers. To bound the extra writes, each
//! checkpoint adds a *debt* in proportion to its size: a number of bytes that must be appended to the log before the
//! next checkpoint. After a checkpoint of 1 MiB, for example, the log must grow by 8 MiB.

use crate::format::types::Offset;
use crate::replay::CheckpointStatus;
use crate::runtime::scheduler::{Occasion, Payoff};

/// The debt for each byte of a checkpoint, in log bytes.
const LOG_BYTES_PER_BYTE: u64 = 8;
/// Writing a checkpoint reads the whole log, so it waits until the log has grown by one part in this many.
const GROWTH_DIVISOR: u64 = 8;
/// At shutdown, a checkpoint is written once the log has grown by one part in this many.
const SHUTDOWN_GROWTH_DIVISOR: u64 = 128;

/// A checkpoint file that matches the log.
#[derive(Clone, Copy, Debug)]
struct CurrentCheckpoint {
    end_offset: Offset,
    covered_bytes: u64,
    /// Whether the index was loaded from this file.
    is_loaded: bool,
    /// Whether every load must compare the whole log with this file, because the segments were copied.
    needs_full_read: bool,
}

/// One partition's checkpoint and write budget.
#[derive(Debug, Default)]
pub(super) struct CheckpointSchedule {
    current: Option<CurrentCheckpoint>,
    /// The debt that the latest checkpoint added.
    latest_cost: u64,
    /// The log bytes still to be appended to pay for all checkpoints.
    debt: u64,
    /// The log's size at the last call of `set_log_bytes`.
    log_bytes: u64,
    pub(super) bytes_written: u64,
}

impl CheckpointSchedule {
    pub(super) fn end_offset(&self) -> Option<Offset> {
        self.current.map(|current| current.end_offset)
    }

    /// Pays off debt with the log's growth since the last call.
    pub(super) fn set_log_bytes(&mut self, bytes: u64) {
        self.debt = self.debt.saturating_sub(bytes.saturating_sub(self.log_bytes));
        self.log_bytes = bytes;
    }

    /// Records what a load found on disk.
    pub(super) fn loaded(&mut self, status: &CheckpointStatus) {
        // A load that used a checkpoint and is already verified has had to read the whole log.
        let CheckpointStatus { end_offset, covered_bytes, is_verified, .. } = *status;
        self.current = status.is_used.then_some(CurrentCheckpoint {
            end_offset,
            covered_bytes,
            is_loaded: true,
            needs_full_read: is_verified,
        });
        if status.is_used {
            self.latest_cost = LOG_BYTES_PER_BYTE * status.bytes;
        }
    }

    /// Records that the index no longer uses the checkpoint that it was loaded from.
    pub(super) fn abandoned(&mut self) {
        self.current.take_if(|current| current.is_loaded);
    }

    /// Records that a checkpoint of `file_bytes` was written. `covered` is the offset at which it ends and the log
    /// bytes that it covers, or `None` if the checkpoint is already [stale](super::checkpointing).
    pub(super) fn wrote(&mut self, file_bytes: u64, covered: Option<(Offset, u64)>) {
        self.current = covered.map(|(end_offset, covered_bytes)| CurrentCheckpoint {
            end_offset,
            covered_bytes,
            is_loaded: false,
            needs_full_read: false,
        });
        self.latest_cost = LOG_BYTES_PER_BYTE * file_bytes;
        self.debt += self.latest_cost;
        self.bytes_written += file_bytes;
    }

    /// Whether to write a checkpoint that would cover `log_bytes` of the log.
    pub(super) fn is_due(&self, log_bytes: u64, bytes_min: u64, occasion: Occasion) -> bool {
        let useful = self.current.filter(|current| !current.needs_full_read);

        // Debt delays a checkpoint, except at a close or on request. If there is no useful checkpoint, only the debt
        // that remains from the checkpoints before the latest one counts.
        let tolerated_debt = if useful.is_some() { 0 } else { self.latest_cost };
        let is_in_debt = self.debt > tolerated_debt;
        if is_in_debt && occasion == Occasion::Running {
            return false;
        }

        let Some(CurrentCheckpoint { covered_bytes, .. }) = useful else {
            let payoff = Payoff { saved_bytes: log_bytes, cost_bytes: 0, discount: None };
            return payoff.is_due(occasion, bytes_min);
        };

        let saved_bytes = log_bytes.saturating_sub(covered_bytes);
        let cost_bytes = self.latest_cost.max(covered_bytes / GROWTH_DIVISOR);
        let bytes_min = match occasion {
            Occasion::Closing => covered_bytes / SHUTDOWN_GROWTH_DIVISOR + 1,
            Occasion::Running | Occasion::Requested => bytes_min,
        };
        Payoff { saved_bytes, cost_bytes, discount: None }.is_due(occasion, bytes_min)
    }
}
