//! Bulk appends of transaction markers. The phases match [`analyze`](ProducerStateManager::analyze) and
//! [`apply`](ProducerStateManager::apply), but markers are validated before encoding, so no batch is parsed.

use std::collections::HashSet;

use super::hash::ProducerHash;
use super::rules::{self, Known, Marker};
use super::transactions::CompletedTransaction;
use super::{ProducerRejection, ProducerStateManager};
use crate::batch::TransactionMarker;
use crate::machine::prefetch::prefetch;
use crate::types::{Offset, ProducerId};

/// Validated markers waiting to be written. At most one per producer, so they are independent.
#[derive(Clone, Debug, Default)]
pub(crate) struct MarkerGroup {
    /// Each marker with its producer's slot number, if the producer is known.
    markers: Vec<(ProducerId, Option<u32>, Marker)>,
    /// Bitset of those slot numbers.
    known: Vec<u64>,
    /// Producers without a slot.
    unknown: HashSet<ProducerId, ProducerHash>,
}

/// The reason a marker was not added to a group.
#[derive(Clone, Debug)]
pub(crate) enum NotTaken {
    /// The group already has a marker for this producer, which must be written first.
    IsThere,
    /// The marker failed validation.
    Rejected(ProducerRejection),
}

impl MarkerGroup {
    pub(crate) fn clear(&mut self) {
        for (_, number, _) in self.markers.drain(..) {
            if let Some(number) = number {
                self.known[number as usize / 64] = 0;
            }
        }
        self.unknown.clear();
    }

    #[inline]
    fn has(&self, producer_id: ProducerId, number: Option<u32>) -> bool {
        match number {
            Some(number) => {
                let word = self.known.get(number as usize / 64);
                word.is_some_and(|word| word >> (number % 64) & 1 == 1)
            }
            None => self.unknown.contains(&producer_id),
        }
    }

    #[inline]
    fn push(&mut self, producer_id: ProducerId, number: Option<u32>, marker: Marker) {
        match number {
            Some(number) => {
                let word = number as usize / 64;
                if word >= self.known.len() {
                    self.known.resize((word + 1).next_power_of_two(), 0);
                }
                self.known[word] |= 1 << (number % 64);
            }
            None => drop(self.unknown.insert(producer_id)),
        }
        self.markers.push((producer_id, number, marker));
    }
}

impl ProducerStateManager {
    /// Looks up a producer's slot number for [`check_marker`](Self::check_marker), and prefetches its state.
    #[inline]
    pub(crate) fn slot(&self, producer_id: ProducerId) -> Option<u32> {
        self.producers.number(producer_id).inspect(|number| prefetch(self.producers.at(*number)))
    }

    /// Validates a marker for `offset` and adds it to the group. `number` is its producer's [slot](Self::slot), and
    /// `transaction_version` is the producer's: 0, 1 or 2.
    #[inline]
    pub(crate) fn check_marker(
        &self,
        group: &mut MarkerGroup,
        marker: &TransactionMarker,
        number: Option<u32>,
        transaction_version: i16,
        offset: Offset,
        timestamp: i64,
    ) -> Result<(), NotTaken> {
        let TransactionMarker { producer_id, producer_epoch, end } = *marker;
        if group.has(producer_id, number) {
            return Err(NotTaken::IsThere);
        }
        let known = number.map_or(Known::NOTHING, |number| Known::of(self.producers.at(number)));
        let marker = Marker {
            producer_epoch,
            coordinator_epoch: end.coordinator_epoch,
            offset,
            timestamp,
            is_aborted: !end.committed,
            is_transactional: true,
        };
        rules::check_marker(producer_id, &marker, &known, transaction_version).map_err(NotTaken::Rejected)?;
        let invalid = |field, value| Err(NotTaken::Rejected(ProducerRejection::MarkerField { field, value }));
        match (producer_id.0, producer_epoch, timestamp) {
            (..0, _, _) => return invalid("producerId", producer_id.0),
            (_, ..0, _) => return invalid("producerEpoch", producer_epoch.into()),
            (_, _, ..-1) => return invalid("timestamp", timestamp),
            _ => group.push(producer_id, number, marker),
        }
        Ok(())
    }

    /// Like [`apply`](Self::apply), for a group that has been written. The state must not have changed since
    /// the markers were validated.
    pub(crate) fn apply_markers(
        &mut self,
        group: &MarkerGroup,
        log_end_offset: Offset,
    ) -> Vec<CompletedTransaction> {
        let mut completed = Vec::with_capacity(group.markers.len());
        for (producer_id, number, marker) in &group.markers {
            let number = number.unwrap_or_else(|| self.producers.insert(*producer_id));
            if let Some(ended) = self.apply_marker(*producer_id, number, marker) {
                completed.push(ended);
            }
        }
        self.map_end_offset = log_end_offset;
        completed
    }
}
