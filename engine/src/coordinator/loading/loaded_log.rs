//! The coordinator's [load of a log](OpenLogLoad), and the checks of whether an election or a later load can reuse it.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::coordinator::shard::PreparedTransactions;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::Frame;
use crate::log::{Log, LogChange};
use crate::replay::{OpenLogLoad, has_only_grown};
use crate::sys::threshold::Threshold;

/// A new election reuses a load if at most this many offsets have been appended since.
const APPENDED_MAX: Threshold<i64> = Threshold::new(50_000, &[5]);

/// A load with its transactions in PrepareCommit or PrepareAbort. Only a background load looks for them.
pub(crate) type LoadedLog = OpenLogLoad<Option<Arc<PreparedTransactions>>>;

impl LoadedLog {
    /// Finds the prepared transactions. If little was appended since an earlier load, it updates that load's set from
    /// the new records, and so need not read each prepared transaction again.
    pub(super) fn find_prepared(
        &self,
        log: &Log,
        earlier: Option<&Self>,
    ) -> Result<PreparedTransactions, Error> {
        if let Some(earlier) = earlier
            && earlier.is_most_of(log)
            && earlier.end() <= self.end()
            && let Some(earlier_prepared) = &earlier.derived
        {
            let updated = earlier_prepared.advanced(log, self.end());
            // The update is right only if the log has had nothing but appends, up to the end of the update's read.
            if let Ok(prepared) = updated
                && earlier.is_extensible(log)
            {
                return Ok(prepared);
            }
        }
        PreparedTransactions::read(&self.outcome, self.end())
    }

    /// Whether this load covers most of the log: so little was appended since that decoding it record by record is
    /// faster than a reload.
    pub(super) fn is_most_of(&self, log: &Log) -> bool {
        log.log_end_offset().0 - self.end().0 <= APPENDED_MAX.get()
    }

    /// Whether an incremental load can build on this one.
    pub(super) fn is_extensible(&self, log: &Log) -> bool {
        has_only_grown(log, &self.version).unwrap_or(false)
    }

    /// Whether the map and a short tail of the log give the current state.
    pub(super) fn can_serve(&self, log: &Log) -> Result<bool, Error> {
        if !self.is_most_of(log) {
            return Ok(false);
        }
        match log.settled_view()?.version().change_since(&self.version, self.end()) {
            LogChange::Appended => Ok(true),
            // The log was compacted or truncated. Its tail can be applied only if no record of it was removed.
            LogChange::Rewritten { log_start: None, .. } => has_every_offset(log, self.end()),
            // The log start offset has moved, or records that the map includes may be gone.
            LogChange::Rewritten { log_start: Some(_), .. } | LogChange::MustReload => Ok(false),
        }
    }
}

/// Whether the log has a record at every offset from `from` to its end. A missing record may have been a tombstone that
/// compaction deleted, and a reader of the tail would then keep the deleted id.
fn has_every_offset(log: &Log, from: Offset) -> Result<bool, Error> {
    let view = log.view();
    let mut next = from;
    let first = view.segments().partition_point(|segment| segment.base_offset() <= from).saturating_sub(1);
    for segment in &view.segments()[first..] {
        segment.visit_from(from, |found| match found.frame {
            Frame::Batch(batch) if batch.base_offset() == next => {
                next.0 += i64::from(batch.records_count());
                Ok(ControlFlow::Continue(()))
            }
            _ => Ok(ControlFlow::Break(())),
        })?;
    }
    Ok(next >= view.offsets().log_end_offset)
}
