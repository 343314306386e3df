//! Reads entries from a part of the log in which most batches are wanted, as after compaction.
//!
//! There it is faster to check every batch than to parse the wanted ones one by one. The checks are those of the
//! replay's [fast path](crate::replay::transactions::batches), whose loops verify the framing and the CRCs of a whole
//! run. It returns the run's view, and a `Single` with the positions of each record's fields.

use std::ops::ControlFlow;

use super::entry::EntryRef;
use crate::format::transaction_log::TransactionState;
use crate::format::transaction_log::value::status_code;
use crate::format::types::Offset;
use crate::replay::scan::ScanWindow;
use crate::replay::transactions::batches::fast_path::RunScratch;
use crate::replay::transactions::batches::framing::Single;
use crate::replay::transactions::batches::layout::{RUN_START, RunView, batch_size, bytes};
use crate::replay::transactions::checkpoint::IdLocation;
use crate::sys::machine::cpu::Cpu;
use crate::sys::threshold::Threshold;

/// The replay's loops check a batch at about a third of the cost of parsing it alone, but they check the unwanted ones
/// too. So they are used while this many wanted records are within [`DENSE_BYTES`].
const DENSE_RECORDS: Threshold<usize> = Threshold::new(16, &[1]);
const DENSE_BYTES: u64 = 6 << 10;

/// Visits the first records of `wanted`, as long as they are dense and in the window, and removes them from `wanted`.
/// Here `window.at` must be a byte position in the whole log, as the `batch` of a location is. The caller reads the
/// remaining records, and reports any error.
#[inline(always)]
pub(super) fn visit_dense(
    cpu: impl Cpu,
    scratch: &mut RunScratch,
    window: ScanWindow<'_>,
    wanted: &mut &[IdLocation],
    visit: &mut dyn FnMut(EntryRef<'_>) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let checks_crcs = true;
    while let Some([first, .., last]) = wanted.get(..=DENSE_RECORDS.get()) {
        // The next wanted records must be close together, and in the window.
        let window_end = window.at + window.len as u64;
        if last.batch >= (first.batch + DENSE_BYTES).min(window_end) {
            break;
        }
        let first_index = (first.batch - window.at) as usize;
        let Some((view, singles, _)) = scratch.frame(cpu, window, first_index, checks_crcs) else { break };

        // The run starts with the first wanted record. Step through it, and visit the batches that are wanted.
        let mut left = *wanted;
        let mut start = RUN_START;
        for single in singles {
            let size = batch_size(view, start);
            if let [IdLocation { batch, ordinal: 0, state }, rest @ ..] = left
                && *batch == first.batch + (start - RUN_START) as u64
            {
                let Some(entry) = entry(view, single, start, size, *state) else { break };
                visit(entry)?;
                left = rest;
            }
            start += size;
        }

        // The run had no usable record, so leave the rest to the caller.
        if left.len() == wanted.len() {
            break;
        }
        *wanted = left;
    }
    ControlFlow::Continue(())
}

/// The record of the batch at `start`, if it has a value in the expected state and no headers.
#[inline(always)]
fn entry<'v>(
    view: &'v RunView,
    single: &Single,
    start: usize,
    size: usize,
    state: TransactionState,
) -> Option<EntryRef<'v>> {
    let value_at = usize::from(single.value_at);
    let is_tombstone = value_at == start;
    // The batch's last byte is the header count.
    let value = view.get(value_at..start + size)?.strip_suffix(&[0])?;
    if is_tombstone || status_code(value) != Some(state.code()) {
        return None;
    }
    let id = view[single.id_at.into()..].get(..single.id_len.into())?;
    let offset = Offset(i64::from_be_bytes(*bytes(view, start)));
    Some(EntryRef { offset, state, stored_bytes: size as u32, id, value })
}
