//! Verifies before a swap that the new segments hold exactly the latest record of each key, unchanged.
//!
//! The check queries the key map directly and rereads both sets of files, so it is independent of the marks, rules and
//! writer. Records are compared by order-independent sums of hashes.

use std::ops::ControlFlow;

use super::dirty::Dirty;
use super::key_map::KeyMap;
use super::records::{Batch, Reader, visit};
use super::sum::Sum;
use super::transactions::{CleanedTransactions, Role};
use super::{CleaningRange, Pace};
use crate::error::Error;
use crate::segment::{Frame, Segment};
use crate::types::Offset;

/// The inputs of the check.
pub(super) struct Check<'a> {
    pub(super) range: CleaningRange,
    pub(super) dirty: &'a Dirty,
    pub(super) map: &'a KeyMap,
    pub(super) now_ms: i64,
    pub(super) legacy_tombstones_from_ms: i64,
}

impl Check<'_> {
    /// Adds the records of `segment` that must be retained. `transactions` is the state at its start.
    pub(super) fn add_newest(
        &self,
        segment: &Segment,
        transactions: &mut CleanedTransactions,
        reader: &mut Reader,
        sum: &mut Sum,
        pace: &mut Pace<'_>,
    ) -> Result<(), Error> {
        let mut number = self.dirty.first_number(segment.base_offset());
        let is_modified_late = segment.modified_ms()? > self.legacy_tombstones_from_ms;
        visit(segment, Offset(0), |at| {
            pace.spend(at.size)?;
            let batch = Batch::checked(segment, at);
            let is_due = match &batch.frame {
                Frame::Batch(frame) => frame.delete_horizon_ms().is_some_and(|ms| ms <= self.now_ms),
                Frame::Legacy(_) => !is_modified_late,
            };
            let role = batch.role(transactions)?;
            if batch.is_control() {
                return Ok(ControlFlow::Continue(()));
            }
            let is_old = batch.last_offset() < self.range.first_dirty_offset;
            reader.each(&batch, |record| {
                let own = number;
                number += usize::from(!is_old);
                let is_newest = |key| match self.map.newest(key) {
                    None => true,
                    Some(newest) => !is_old && newest == own,
                };
                let is_behind = !is_old && own >= self.dirty.known_end;
                let stays =
                    is_behind || record.key.is_some_and(is_newest) && !(record.value.is_none() && is_due);
                if stays && role == Role::Data {
                    sum.add(&record);
                }
            })?;
            Ok(ControlFlow::Continue(()))
        })
    }
}
