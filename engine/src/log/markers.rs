//! The leader's handling of the markers in a WriteTxnMarkers request.
//!
//! A request can have many markers. They are validated and written in *marker groups*, so that many markers share one
//! write.

use super::append_error::{AppendError, MarkersAppended};
use super::log::Log;
use super::producer_state::{MarkerGroup, NotTaken, ProducerRejection, ProducerStateManager};
use super::segment::writer::BatchFacts;
use super::writer::{Bypass, Writer};
use crate::format::batch::marker::{MARKER_LEN, MarkerBatches};
use crate::format::batch::{EndTransactionMarker, TransactionMarker};
use crate::format::types::{Offset, ProducerId};

/// A marker to write for a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkerRequest {
    /// The marker.
    pub marker: TransactionMarker,
    /// The producer's transaction version: 0, 1 or 2. Use 0 if the request has none.
    pub transaction_version: i16,
}

impl MarkerRequest {
    /// A marker that commits or aborts a producer's transaction, with coordinator epoch 0 and transaction version 0.
    pub const fn new(producer_id: ProducerId, producer_epoch: i16, committed: bool) -> Self {
        let end = EndTransactionMarker { committed, coordinator_epoch: 0 };
        Self { marker: TransactionMarker { producer_id, producer_epoch, end }, transaction_version: 0 }
    }
}

/// Validates a prefix of `markers`. Each valid marker is added to `group` and encoded in `batches`. Every marker of the
/// prefix, valid or not, gets an entry in `results`.
///
/// The group ends before a marker whose producer is already in it, because that marker must be checked against the
/// result of the producer's earlier marker.
fn fill_group(
    producers: &ProducerStateManager,
    mut markers: &[MarkerRequest],
    now_ms: i64,
    group: &mut MarkerGroup,
    batches: &mut MarkerBatches,
    results: &mut Vec<Result<Offset, ProducerRejection>>,
) {
    loop {
        let len_before = group.len();
        let first_offset = batches.next_offset();
        // This adds markers to the group until one cannot be added, and then says why.
        let stop_reason = producers.check_markers(
            group,
            markers,
            |request| (&request.marker, request.transaction_version),
            first_offset,
            now_ms,
        );
        let (accepted, after) = markers.split_at(group.len() - len_before);
        batches.extend(accepted.iter().map(|request| &request.marker), now_ms);
        let offset_of = |number: i64| Offset(first_offset.0.saturating_add(number));
        results.extend((0..accepted.len() as i64).map(|number| Ok(offset_of(number))));

        // A rejected marker does not end the group: record its error, and continue with the next marker.
        let Err(NotTaken::Rejected(rejection)) = stop_reason else { return };
        results.push(Err(rejection));
        markers = &after[1..];
    }
}

impl Log {
    /// Appends the markers that pass validation (KIP-98, KIP-1228), as the leader. A marker that ends no transaction
    /// is still written, so a retry gets the same answer. Markers of different producers share a write, and those of
    /// one producer are written in order.
    ///
    /// With transaction version 2, a marker needs a higher producer epoch than the transaction's batches.
    ///
    /// [The crate's example](crate#use-all-five-parts) commits one transaction and aborts another.
    ///
    /// Cost: a lookup and a 78-byte batch per marker, one write in total, and one more for the transaction index if
    /// any marker is an ABORT.
    ///
    /// # Errors
    /// [`AppendError::MarkerRejected`], with the result of each marker; the valid ones are appended. Another
    /// [`AppendError`] if the log cannot be written. Some markers may then have been appended; retrying all of them is
    /// safe.
    pub fn append_markers(
        &self,
        markers: &[MarkerRequest],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<MarkersAppended, AppendError> {
        self.refuse_in_store("Log::append_markers", "Broker::write_markers")?;
        self.append_markers_unguarded(markers, leader_epoch, now_ms)?.require_all()
    }

    /// Like [`append_markers`](Self::append_markers), also on a store's log. A rejected marker does not fail it.
    pub(crate) fn append_markers_unguarded(
        &self,
        markers: &[MarkerRequest],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<MarkersAppended, AppendError> {
        let appended = self.write_markers_unguarded(markers, leader_epoch, now_ms)?;
        if let Some(ticket) = &appended.ticket {
            self.sync_each_append(ticket)?;
        }
        Ok(appended)
    }

    /// Whether an append in this leader epoch first waits for syncs: those of `leader-epoch-checkpoint`, or of the
    /// [inherited changes](super::inherited).
    pub(crate) fn must_sync_before_append(&self, leader_epoch: i32) -> bool {
        let writer = self.lock();
        let stores_epoch = writer.epochs.latest_epoch() != Some(leader_epoch) && !writer.defers_epochs;
        let syncs_inherited = writer.has_inherited_changes && self.core.storage.is_sync_required();
        writer.are_epochs_dirty || stores_epoch || syncs_inherited
    }

    /// Whether an append is synced before it returns.
    pub(crate) fn syncs_each_append(&self) -> bool {
        self.core.syncs_each_append()
    }

    /// Like [`append_markers`](Self::append_markers), but the caller must check the results, and sync in `EachAppend`
    /// mode.
    pub(crate) fn write_markers(
        &self,
        markers: &[MarkerRequest],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<MarkersAppended, AppendError> {
        self.refuse_in_store("Log::append_markers", "Broker::write_markers")?;
        self.write_markers_unguarded(markers, leader_epoch, now_ms)
    }

    pub(crate) fn write_markers_unguarded(
        &self,
        markers: &[MarkerRequest],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<MarkersAppended, AppendError> {
        self.change(|writer| {
            let (results, bytes) = self.write_marker_groups(writer, markers, leader_epoch, now_ms)?;
            let ticket = (bytes > 0).then(|| self.core.ticket(self.log_end_offset(), bytes));
            Ok(MarkersAppended { results, ticket })
        })
    }

    /// Writes the valid markers, one group at a time. Returns each marker's result, and the bytes written.
    pub(super) fn write_marker_groups(
        &self,
        writer: &mut Writer,
        markers: &[MarkerRequest],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<(Vec<Result<Offset, ProducerRejection>>, usize), AppendError> {
        self.check_epoch(leader_epoch)?;
        // Some producers may still be only in the recovery checkpoint's file. Load those that the markers name.
        if writer.producers.has_unread() {
            markers.iter().try_for_each(|request| writer.producers.read_idle(request.marker.producer_id))?;
        }

        // No append is larger than a segment.
        let count_max = markers.len().min(writer.config.segment_bytes as usize / MARKER_LEN).max(1);
        // The buffer is not kept per log, because with many logs a fresh allocation is more likely to be in the CPU
        // cache.
        let mut batches = MarkerBatches::with_capacity(self.log_end_offset(), leader_epoch, count_max);
        // Take the reusable buffer out of the writer, because `write_group` borrows the whole writer. An early return
        // drops the buffer, which only costs a new allocation.
        let mut group = std::mem::take(&mut writer.markers);
        let mut results = Vec::with_capacity(markers.len());
        let mut bytes = 0;

        while results.len() < markers.len() {
            batches.restart(self.log_end_offset(), leader_epoch);
            group.clear();
            let done = results.len();
            let candidates = &markers[done..markers.len().min(done + count_max)];
            fill_group(&writer.producers, candidates, now_ms, &mut group, &mut batches, &mut results);

            let checked = candidates.iter().zip(&results[done..]);
            let accepted = checked.filter(|(_, result)| result.is_ok()).map(|(request, _)| &request.marker);
            bytes += self.write_group(writer, &group, accepted, &batches, leader_epoch, now_ms)?;
        }
        writer.markers = group;
        Ok((results, bytes))
    }

    /// Writes a group, and returns its size in bytes. `markers` are the group's markers, and `batches` their encoding.
    fn write_group<'m>(
        &self,
        writer: &mut Writer,
        group: &MarkerGroup,
        markers: impl Iterator<Item = &'m TransactionMarker>,
        batches: &MarkerBatches,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<usize, AppendError> {
        let bytes = batches.bytes();
        if bytes.is_empty() {
            return Ok(0);
        }

        // One entry describes all the markers, because they have the same size and timestamp.
        let base_offset = Offset(batches.next_offset().0 - batches.len() as i64);
        writer.batch_facts.clear();
        let last_offset = Offset(batches.next_offset().0 - 1);
        writer.batch_facts.push(BatchFacts {
            size: bytes.len() as u32,
            base_offset,
            last_offset,
            max_timestamp: now_ms,
        });

        writer.set_append_epoch(leader_epoch);
        self.write_batches_or_markers(
            writer,
            bytes,
            Some(MARKER_LEN as u32),
            Bypass::Never,
            now_ms,
            |producers, log_end| producers.apply_markers(group, markers, now_ms, log_end),
        )?;
        Ok(bytes.len())
    }
}
