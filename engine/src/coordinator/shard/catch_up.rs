//! Reads the records that were appended to a log after it was loaded, which is cheaper than loading it again.

use std::ops::ControlFlow;

use crate::format::batch::Decompressor;
use crate::format::error::{Error, Reason};
use crate::format::state_record::{self, StateValue};
use crate::format::transaction_log::{Key, TransactionMetadata};
use crate::format::types::Offset;
use crate::log::Log;
use crate::log::segment::Frame;

/// Calls `see` in log order for each record at or after `from`, with `None` for a tombstone. Validates as replay does,
/// but decodes every value, so it suits few records.
///
/// # Errors
/// [`Error::Corrupt`], [`Error::Unsupported`] or [`Error::Io`]. The records seen so far are then incomplete.
pub(super) fn read_from(
    log: &Log,
    from: Offset,
    mut see: impl FnMut(Offset, &[u8], Option<TransactionMetadata>),
) -> Result<(), Error> {
    let mut decompressor = Decompressor::new();
    let limits = log.limits();
    let view = log.view();
    let first = view.segments().partition_point(|segment| segment.base_offset() <= from).saturating_sub(1);

    for segment in &view.segments()[first..] {
        segment.visit_from(from, |found| {
            let corrupt = |reason| segment.corrupt(found.position, found.frame.base_offset(), reason);
            let Frame::Batch(frame) = &found.frame else {
                return Err(corrupt(Reason::LegacyFormat(1)));
            };
            let batch = frame.verify().map_err(|fault| corrupt(fault.into()))?;
            if frame.is_control() {
                return Ok(ControlFlow::Continue(()));
            }

            let records = batch.records(&mut decompressor, &limits);
            for record in records.map_err(|fault| corrupt(Reason::records(fault)))? {
                let record = record.map_err(|fault| corrupt(fault.into()))?;
                let offset = record.offset;
                if offset < from {
                    continue;
                }
                let Key::TransactionalId(id) = state_record::key(&record).map_err(corrupt)? else { continue };
                match state_record::value(&record).map_err(corrupt)? {
                    StateValue::Tombstone => see(offset, id, None),
                    StateValue::Known { transaction, .. } => see(offset, id, Some(transaction.to_metadata())),
                    StateValue::Unknown { .. } => {}
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(())
}
