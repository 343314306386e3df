//! The markers that a replicated leader has appended, and has not acknowledged to their coordinator.
//!
//! The coordinator repeats such a marker about ten times a second. If each repetition were appended, a stalled log would
//! keep growing, and with slow replication the newest copy would never be acknowledged in time.

use std::collections::btree_map::{BTreeMap, Entry};
use std::time::Instant;

use crate::format::batch::TransactionMarker;
use crate::format::types::{Offset, ProducerId};
use crate::log::{Log, MarkerRequest, MarkersAppended};
use crate::store::error::Result;

/// Belongs to one leadership of one partition. Its lock is taken after `roles`, and before the log's.
#[derive(Default)]
pub(crate) struct PendingMarkers {
    /// Each producer's last marker.
    by_producer: BTreeMap<ProducerId, FirstCopy>,
}

struct FirstCopy {
    marker: TransactionMarker,
    offset: Offset,
    /// When the request arrived that has appended it.
    arrived: Instant,
}

impl PendingMarkers {
    /// Appends the markers that are not pending yet, by calling `write`. A pending one gets the offset of its first copy.
    pub(crate) fn append_new(
        &mut self,
        log: &Log,
        markers: &[MarkerRequest],
        arrived: Instant,
        write: impl FnOnce(&[MarkerRequest]) -> Result<MarkersAppended>,
    ) -> Result<MarkersAppended> {
        let copies = Vec::from_iter(markers.iter().map(|request| self.find(log, request)));
        let new = markers.iter().zip(&copies).filter(|(_, copy)| copy.is_none());
        let new = Vec::from_iter(new.map(|(request, _)| *request));
        let MarkersAppended { results, ticket } = write(&new)?;
        for (MarkerRequest { marker, .. }, result) in new.into_iter().zip(&results) {
            if let Ok(offset) = *result {
                self.by_producer.insert(marker.producer_id, FirstCopy { marker, offset, arrived });
            }
        }

        let mut new_results = results.into_iter();
        let results = copies.into_iter().filter_map(|copy| copy.map(Ok).or_else(|| new_results.next()));
        Ok(MarkersAppended { results: results.collect(), ticket })
    }

    /// The offset of a pending marker that has had all the effects of this one.
    fn find(&self, log: &Log, request: &MarkerRequest) -> Option<Offset> {
        let TransactionMarker { producer_id, producer_epoch, .. } = request.marker;
        let first = self.by_producer.get(&producer_id)?;
        // Before transaction version 2, the marker of the producer's next transaction can be the same.
        let is_of_same_transaction =
            || request.transaction_version >= 2 || !log.has_begun_transaction(producer_id, producer_epoch);
        (first.marker == request.marker && is_of_same_transaction()).then_some(first.offset)
    }

    /// Forgets a marker that is acknowledged, unless its producer has a later one. Returns when its request arrived.
    pub(crate) fn remove(&mut self, producer_id: ProducerId, offset: Offset) -> Option<Instant> {
        match self.by_producer.entry(producer_id) {
            Entry::Occupied(last) if last.get().offset == offset => Some(last.remove().arrived),
            _ => None,
        }
    }
}
