//! The markers that a replicated leader has appended, and has not acknowledged to their coordinator.
//!
//! The coordinator repeats such a marker about ten times a second. If each repetition were appended, a stalled log would
//! keep growing, and with slow replication the newest copy would never be acknowledged in time.

use std::collections::BTreeMap;

use crate::batch::TransactionMarker;
use crate::log::{Log, MarkerRequest, MarkersAppended};
use crate::store::error::Result;
use crate::types::{Offset, ProducerId};

/// Belongs to one leadership of one partition. Its lock is taken after `roles`, and before the log's.
#[derive(Default)]
pub(crate) struct PendingMarkers {
    /// Each producer's last marker, and its offset.
    by_producer: BTreeMap<ProducerId, (TransactionMarker, Offset)>,
    /// The last marker for which a request has waited in vain.
    overdue: Option<Offset>,
}

impl PendingMarkers {
    /// Appends the markers that are not pending yet, by calling `write`. A pending one gets the offset of its first copy.
    pub(crate) fn append_new(
        &mut self,
        log: &Log,
        markers: &[MarkerRequest],
        write: impl FnOnce(&[MarkerRequest]) -> Result<MarkersAppended>,
    ) -> Result<MarkersAppended> {
        let copies = Vec::from_iter(markers.iter().map(|request| self.find(log, request)));
        let new = markers.iter().zip(&copies).filter(|(_, copy)| copy.is_none());
        let new = Vec::from_iter(new.map(|(request, _)| *request));
        let MarkersAppended { results, ticket } = write(&new)?;
        for (MarkerRequest { marker, .. }, result) in new.into_iter().zip(&results) {
            if let Ok(offset) = result {
                self.by_producer.insert(marker.producer_id, (marker, *offset));
            }
        }

        let mut new_results = results.into_iter();
        let results = copies.into_iter().filter_map(|copy| copy.map(Ok).or_else(|| new_results.next()));
        Ok(MarkersAppended { results: results.collect(), ticket })
    }

    /// The offset of a pending marker that has had all the effects of this one.
    fn find(&self, log: &Log, request: &MarkerRequest) -> Option<Offset> {
        let producer_id = request.marker.producer_id;
        let (marker, offset) = self.by_producer.get(&producer_id)?;
        // Before transaction version 2, the marker of the producer's next transaction can be the same.
        let is_of_same_transaction =
            || request.transaction_version >= 2 || !log.has_begun_transaction(producer_id);
        (*marker == request.marker && is_of_same_transaction()).then_some(*offset)
    }

    /// Forgets a marker that is acknowledged, unless its producer has a later one.
    pub(crate) fn remove(&mut self, producer_id: ProducerId, offset: Offset) {
        if self.by_producer.get(&producer_id).is_some_and(|(_, last)| *last == offset) {
            self.by_producer.remove(&producer_id);
        }
    }

    pub(crate) fn set_overdue(&mut self, offset: Offset) {
        self.overdue = Some(offset);
    }

    /// Whether the high watermark has still not passed an overdue marker.
    pub(crate) fn is_stalled(&self, log: &Log) -> bool {
        self.overdue.is_some_and(|offset| log.high_watermark() <= offset)
    }
}
