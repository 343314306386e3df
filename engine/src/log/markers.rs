//! Ending transactions on a partition: what its leader does with the markers of a WriteTxnMarkers request.

use super::append::AppendError;
use super::partition::Log;
use super::validate::StoredBatch;
use super::writer::{MarkerBuffers, Writer};
use crate::batch::{MARKER_LEN, TransactionMarker};
use crate::producer_state::{NotTaken, ProducerRejection};
use crate::segment::BatchFacts;
use crate::sync::Ticket;
use crate::types::Offset;

/// A marker that a coordinator wants to be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkerRequest {
    /// What it says.
    pub marker: TransactionMarker,
    /// Version of transactions that the producer uses: 0, 1 or 2. A request that does not say it means 0.
    pub transaction_version: i16,
}

/// What became of markers.
#[derive(Debug)]
pub struct MarkersAppended {
    /// For each marker, in order, its offset or why it was refused.
    pub results: Vec<Result<Offset, ProducerRejection>>,
    /// Done once the accepted ones are as durable as the log's mode promises; `None` where there are none.
    pub ticket: Option<Ticket>,
}

impl MarkerBuffers {
    /// Takes markers from the front into a group, until one has to wait for the next.
    fn take(
        &mut self,
        writer: &Writer,
        markers: &[MarkerRequest],
        now_ms: i64,
        results: &mut Vec<Result<Offset, ProducerRejection>>,
    ) {
        // No append is larger than a segment.
        let most = (writer.config.segment_bytes as usize / MARKER_LEN).max(1);
        for MarkerRequest { marker, transaction_version } in markers {
            if self.batches.len() == most {
                return;
            }
            let (group, offset) = (&mut self.group, self.batches.next_offset());
            match writer.producers.check_marker(group, marker, *transaction_version, offset, now_ms) {
                Ok(()) => results.push(Ok(self.batches.push(marker, now_ms))),
                Err(NotTaken::Rejected(rejection)) => results.push(Err(rejection)),
                Err(NotTaken::IsThere) => return,
            }
        }
    }
}

impl Log {
    /// Appends markers as the leader, those that the rules allow (KIP-98, KIP-1228): one that ends no transaction is
    /// written all the same, so that whoever sends it again gets the same answer. Markers of several producers are written
    /// together; where one producer has several, each follows the one before.
    ///
    /// Cost of each: a look-up, 78 bytes encoded, their checksum; of all: one write, and one more for the transaction index
    /// where some end by ABORT.
    ///
    /// # Errors
    /// [`AppendError`], if the log takes nothing or cannot be written to. Some of the markers may be in it then; sending all of
    /// them again is harmless.
    pub fn append_markers(
        &self,
        markers: &[MarkerRequest],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<MarkersAppended, AppendError> {
        let appended = self.write_markers(markers, leader_epoch, now_ms)?;
        if let Some(ticket) = &appended.ticket {
            self.sync_each_append(ticket)?;
        }
        Ok(appended)
    }

    /// As [`append_markers`](Self::append_markers), and leaves it to the caller to bring them to the device where the mode is to
    /// do that at once.
    pub(crate) fn write_markers(
        &self,
        markers: &[MarkerRequest],
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<MarkersAppended, AppendError> {
        self.change(|writer| {
            self.check_epoch(leader_epoch)?;
            // Taken out while the writer is borrowed; an error loses no more than their memory.
            let mut buffers = std::mem::take(&mut writer.markers);
            let mut results = Vec::with_capacity(markers.len());
            let mut bytes = 0;
            while results.len() < markers.len() {
                buffers.batches.restart(self.log_end_offset(), leader_epoch);
                buffers.group.clear();
                buffers.take(writer, &markers[results.len()..], now_ms, &mut results);
                bytes += self.write_group(writer, &buffers, leader_epoch, now_ms)?;
            }
            writer.markers = buffers;
            let ticket = (bytes > 0).then(|| self.core.ticket(self.log_end_offset(), bytes));
            Ok(MarkersAppended { results, ticket })
        })
    }

    /// Writes a group; how many bytes.
    fn write_group(
        &self,
        writer: &mut Writer,
        buffers: &MarkerBuffers,
        leader_epoch: i32,
        now_ms: i64,
    ) -> Result<usize, AppendError> {
        let MarkerBuffers { batches, group } = buffers;
        let bytes = batches.bytes();
        if bytes.is_empty() {
            return Ok(0);
        }
        let first = batches.next_offset().0 - batches.len() as i64;
        writer.facts.clear();
        writer.facts.extend((first..batches.next_offset().0).map(Offset).map(|offset| BatchFacts {
            size: MARKER_LEN as u32,
            base_offset: offset,
            last_offset: offset,
            max_timestamp: now_ms,
        }));
        writer.stored.clear();
        writer.stored.push(StoredBatch {
            position: 0,
            size: MARKER_LEN,
            base_offset: Offset(first),
            last_offset: Offset(first),
            max_timestamp: now_ms,
            leader_epoch: Some(leader_epoch),
        });
        self.write(writer, bytes, now_ms, |producers, log_end| producers.apply_markers(group, log_end))?;
        Ok(bytes.len())
    }
}
