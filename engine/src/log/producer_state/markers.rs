//! Bulk appends of transaction markers. The phases match [`analyze_batch`](ProducerStateManager::analyze_batch) and
//! [`apply_analysis`](ProducerStateManager::apply_analysis), but markers are validated before encoding, so no batch is
//! parsed.
//!
//! Only an active producer has a slot in the [table](super::table). Validation looks up each slot once, and keeps it
//! for the second phase.

use std::collections::HashSet;

use super::rules::{self, KnownState, Marker};
use super::transactions::CompletedTransaction;
use super::{ProducerRejection, ProducerStateManager};
use crate::format::batch::TransactionMarker;
use crate::format::types::{Offset, ProducerId};
use crate::sys::machine::prefetch::prefetch;
use crate::sys::producer_hash::ProducerHash;

/// Stands in for the slot number of a producer that has no slot in the [table](super::table), because it is idle or
/// new.
const NO_SLOT: u32 = u32::MAX;
/// The maximum number of markers whose producers are looked up together, so that their cache misses overlap.
const LOOKUPS_MAX: usize = 64;

/// The producers of the markers that have been validated and wait to be written. A group has at most one marker per
/// producer, so no marker affects the validation of another.
#[derive(Clone, Debug, Default)]
pub(crate) struct MarkerGroup {
    /// The slot number of each marker's producer, or [`NO_SLOT`].
    slots: Vec<u32>,
    /// For each slot number, whether its producer is in the group.
    in_group_by_slot: Vec<bool>,
    /// The producers in the group that have no slot.
    without_slot: HashSet<ProducerId, ProducerHash>,
}

/// The reason a marker was not added to a group.
#[derive(Clone, Debug)]
pub(crate) enum NotTaken {
    /// The group already has a marker for this producer, which must be written first.
    AlreadyInGroup,
    /// The marker failed validation.
    Rejected(ProducerRejection),
}

impl MarkerGroup {
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn clear(&mut self) {
        for slot in self.slots.drain(..) {
            if let Some(is_in_group) = self.in_group_by_slot.get_mut(slot as usize) {
                *is_in_group = false;
            }
        }
        self.without_slot.clear();
    }
}

/// The fields of a requested marker that affect producer state.
#[inline(always)]
fn content(marker: &TransactionMarker, offset: Offset, timestamp: i64) -> Marker {
    let TransactionMarker { producer_epoch, end, .. } = *marker;
    let coordinator_epoch = end.coordinator_epoch;
    let is_aborted = !end.committed;
    Marker { producer_epoch, coordinator_epoch, offset, timestamp, is_aborted, is_transactional: true }
}

/// Checks a marker against its producer's state, and checks that a batch can hold its fields.
#[inline(always)]
fn check(
    marker: &TransactionMarker,
    content: &Marker,
    known: &KnownState,
    version: i16,
) -> Result<(), ProducerRejection> {
    rules::check_marker(marker.producer_id, content, known, version)?;
    let invalid = |field, value| Err(ProducerRejection::MarkerField { field, value });
    match (marker.producer_id.0, marker.producer_epoch, content.timestamp) {
        (id @ ..0, _, _) => invalid("producerId", id),
        (_, epoch @ ..0, _) => invalid("producerEpoch", epoch.into()),
        (_, _, timestamp @ ..-1) => invalid("timestamp", timestamp),
        _ => Ok(()),
    }
}

impl ProducerStateManager {
    /// Validates markers and adds them to the group, stopping at the first that cannot be added. The markers get
    /// consecutive offsets, starting at `first`. `marker_and_version` returns a request's marker and its producer's
    /// transaction version: 0, 1 or 2.
    pub(crate) fn check_markers<R>(
        &self,
        group: &mut MarkerGroup,
        requests: &[R],
        marker_and_version: impl Fn(&R) -> (&TransactionMarker, i16),
        first: Offset,
        timestamp: i64,
    ) -> Result<(), NotTaken> {
        let MarkerGroup { slots, in_group_by_slot, without_slot } = group;
        in_group_by_slot.resize(self.producers.slots(), false);
        let in_group_by_slot = &mut in_group_by_slot[..];

        let mut offset = first;
        let mut rest = requests;
        // Producers are looked up a chunk at a time. Chunks start small, because a rejected marker wastes the rest of
        // its chunk's lookups, which the next call repeats.
        let mut chunk_len = 2;
        while let Some(chunk) = rest.split_off(..chunk_len.min(rest.len())).filter(|chunk| !chunk.is_empty())
        {
            chunk_len = LOOKUPS_MAX.min(4 * chunk_len);
            let start = slots.len();
            slots.extend(chunk.iter().map(|request| {
                let (marker, _) = marker_and_version(request);
                let Some(slot) = self.producers.number(marker.producer_id) else { return NO_SLOT };
                // An entry may span two cache lines.
                let entry = self.producers.at(slot);
                prefetch(entry);
                prefetch(&entry.coordinator_epoch);
                slot
            }));

            for (index, (request, &slot)) in chunk.iter().zip(&slots[start..]).enumerate() {
                let (marker, version) = marker_and_version(request);
                let content = content(marker, offset, timestamp);
                // Check the marker, and if it passes, record that its producer is in the group. `NO_SLOT` is beyond the
                // end of the slice, so `None` means that the producer has no slot.
                let taken = match in_group_by_slot.get_mut(slot as usize) {
                    Some(true) => Err(NotTaken::AlreadyInGroup),
                    Some(is_in_group) => {
                        let checked =
                            check(marker, &content, &KnownState::of(self.producers.at(slot)), version);
                        if checked.is_ok() {
                            *is_in_group = true;
                        }
                        checked.map_err(NotTaken::Rejected)
                    }
                    None if without_slot.contains(&marker.producer_id) => Err(NotTaken::AlreadyInGroup),
                    None => {
                        let checked =
                            check(marker, &content, &self.state_without_slot(marker.producer_id), version);
                        if checked.is_ok() {
                            without_slot.insert(marker.producer_id);
                        }
                        checked.map_err(NotTaken::Rejected)
                    }
                };
                if let Err(reason) = taken {
                    slots.truncate(start + index);
                    return Err(reason);
                }
                offset = offset.next();
            }
        }
        Ok(())
    }

    /// Like [`apply_analysis`](Self::apply_analysis), for the markers of a group that has been written. The state must
    /// not have changed since they were validated.
    // Inlined into its large caller, the loop would run out of registers.
    #[inline(never)]
    pub(crate) fn apply_markers<'m>(
        &mut self,
        group: &MarkerGroup,
        markers: impl Iterator<Item = &'m TransactionMarker>,
        timestamp: i64,
        log_end_offset: Offset,
    ) -> Vec<CompletedTransaction> {
        let mut completed = Vec::with_capacity(group.len());
        let offsets = (log_end_offset.0 - group.len() as i64..log_end_offset.0).map(Offset);
        for ((&slot, offset), marker) in group.slots.iter().zip(offsets).zip(markers) {
            let producer_id = marker.producer_id;
            let content = content(marker, offset, timestamp);
            let slot = if slot == NO_SLOT { self.producers.insert(producer_id) } else { slot };
            if let Some(first_offset) = self.record_marker(producer_id, slot, &content) {
                let last_offset = offset;
                let is_aborted = content.is_aborted;
                // A placeholder, which `end_all` replaces below.
                let last_stable_offset = offset;
                completed.push(CompletedTransaction {
                    producer_id,
                    first_offset,
                    last_offset,
                    is_aborted,
                    last_stable_offset,
                });
            }
        }

        self.transactions.end_all(&mut completed);
        self.producers.evict_if_due();
        self.map_end_offset = log_end_offset;
        completed
    }

    /// The state of a producer without a slot, which is either idle or new.
    fn state_without_slot(&self, producer_id: ProducerId) -> KnownState {
        self.producers.idle.get(producer_id).as_ref().map_or(KnownState::NOTHING, KnownState::of)
    }
}
