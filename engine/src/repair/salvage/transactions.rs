//! Plans new markers for the transactions of a damaged store whose outcome a loss has left in doubt.
//!
//! If a transaction has lost its marker, it would share the outcome of its producer's next one. If an open transaction
//! has lost its coordinator's records, it could get the markers of the previous one. Either could commit aborted
//! records. A *fragment* of a transaction is a producer's transactional records with no marker or gap between them.
//!
//! The true outcome can be found only if the producer epoch identifies the transaction:
//!
//! - Under transaction version 2, each transaction has an *exclusive* epoch. Its markers, and the coordinator's record
//!   of its decision, have the next epoch. So any of those that is intact, in any log, gives the outcome.
//! - Under earlier versions, an epoch is *shared* by several transactions and identifies none.
//!
//! A transaction in doubt whose outcome is not known is aborted.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;

use super::plan::{Edit, LogPlan, Part};
use super::survey::indexed_aborts;
use crate::format::batch::cursor::Frame;
use crate::format::batch::{
    BatchFrame, ControlRecord, Decompressor, EndTransactionMarker, Limits, TransactionMarker,
};
use crate::format::error::Error;
use crate::format::transaction_log::TransactionState::{
    self, CompleteAbort, CompleteCommit, Ongoing, PrepareAbort, PrepareCommit,
};
use crate::format::transaction_log::{TRANSACTION_STATE_TOPIC, Value};
use crate::format::types::{Offset, ProducerId};
use crate::sys::cold::ColdSort;
use crate::sys::io::Storage;

/// A fragment whose marker is in doubt, because a gap or the end of the log comes before any marker.
struct Fragment {
    producer_id: ProducerId,
    epoch: i16,
    /// From the first record to the end of the last.
    offsets: Range<i64>,
    /// The gaps between the records and the producer's next batch, as indexes into `LogDoubts::gaps`.
    gap_indexes: Range<usize>,
    /// The epoch of the producer's next batch, if there is one. If that batch is a marker, this is the marker's epoch
    /// minus one, which under version 2 is the epoch of the records that the marker ends.
    next_epoch: Option<i16>,
    /// The producer's next marker, with its offset.
    next_marker: Option<(i64, TransactionMarker)>,
    /// The coordinator epoch of the producer's previous marker.
    coordinator_epoch: i32,
}

/// The fragments in doubt in one log, and that log's gaps.
#[derive(Default)]
struct LogDoubts {
    fragments: Vec<Fragment>,
    /// The offsets of the gaps that may have had a marker. Each shrinks as new markers take its offsets.
    gaps: Vec<Range<i64>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransactionOutcome {
    Commit,
    Abort,
}

/// The intact records about a producer, from all logs.
#[derive(Default)]
struct Evidence {
    /// The outcomes, by the epoch of the transaction's markers or of the coordinator's decision.
    outcomes: HashMap<i16, TransactionOutcome>,
    /// The highest epoch that was seen to be exclusive.
    last_exclusive_epoch: Option<i16>,
    /// The highest epoch that was seen to be shared.
    last_shared_epoch: Option<i16>,
    /// The state and epoch of the coordinator's last record, unless a later one may be lost.
    current: Option<(TransactionState, i16)>,
}

type Producers = HashMap<ProducerId, Evidence>;

/// Adds a marker to the plans for each transaction in doubt. `has_lost_ends` means that the journal was lost, so any
/// log may lack its last records without a gap that shows it.
pub(super) fn end_doubtful(
    storage: &dyn Storage,
    logs: &mut [LogPlan],
    has_lost_ends: bool,
) -> Result<(), Error> {
    if !has_lost_ends && logs.iter().all(|log| log.report.lost_offsets.is_empty()) {
        return Ok(());
    }

    let mut producers = Producers::new();
    let mut all_doubts = Vec::new();
    for log in &*logs {
        let found = find_doubts(storage, log)?;
        producers.extend(found.fragments.iter().map(|fragment| (fragment.producer_id, Evidence::default())));
        all_doubts.push(found);
    }

    for log in &*logs {
        if log.partition.topic_partition.topic == TRANSACTION_STATE_TOPIC {
            read_decisions(storage, log, has_lost_ends, &mut producers)?;
        } else {
            read_markers(storage, log, &mut producers)?;
        }
    }

    for (log, found) in logs.iter_mut().zip(all_doubts) {
        if !found.fragments.is_empty() {
            add_markers(storage, log, found, &producers)?;
        }
    }
    Ok(())
}

/// A transactional batch with records. Compaction leaves empty ones, which neither begin nor end anything.
fn transactional<'a>(part: &Part<'a>) -> Option<BatchFrame<'a>> {
    let Part::Batch(Frame::Batch(batch), _) = part else { return None };
    (batch.is_transactional() && batch.records_count() > 0).then_some(*batch)
}

fn marker_of(batch: &BatchFrame<'_>) -> Option<TransactionMarker> {
    let mut decompressor = Decompressor::new();
    let mut records = batch.without_crc_check().records(&mut decompressor, &Limits::default()).ok()?;
    let end = ControlRecord::parse(&records.next()?.ok()?).ok()?.marker?;
    Some(TransactionMarker { producer_id: batch.producer_id(), producer_epoch: batch.producer_epoch(), end })
}

/// Finds the fragments whose marker a gap may have taken, or that have no marker.
fn find_doubts(storage: &dyn Storage, log: &LogPlan) -> Result<LogDoubts, Error> {
    let mut search = DoubtSearch::default();
    log.visit(storage, &mut |part| {
        if let Part::Gap(edit) = part {
            search.on_gap(edit);
        }
        match transactional(&part) {
            Some(batch) if batch.is_control() => search.on_marker(&batch),
            Some(batch) => search.on_records(&batch),
            None => {}
        }
        Ok(())
    })?;
    Ok(search.finish())
}

/// The state of [`find_doubts`], which visits a log in offset order.
#[derive(Default)]
struct DoubtSearch {
    found: LogDoubts,
    /// Each producer's records since its last marker, split at the gaps.
    open: BTreeMap<ProducerId, Vec<Fragment>>,
    /// The coordinator epoch of each producer's last marker.
    coordinator_epochs: HashMap<ProducerId, i32>,
}

impl DoubtSearch {
    fn on_gap(&mut self, edit: &Edit) {
        if !edit.is_one_data_batch {
            self.found.gaps.push(edit.gap.clone());
        }
    }

    /// Extends the producer's last fragment, or starts a new one if a gap has come since that began.
    fn on_records(&mut self, batch: &BatchFrame<'_>) {
        let producer_id = batch.producer_id();
        let epoch = batch.producer_epoch();
        let offsets = batch.base_offset().0..batch.last_offset().next().0;
        let next_gap_index = self.found.gaps.len();

        let fragments = self.open.entry(producer_id).or_default();
        if let Some(last) = fragments.last_mut() {
            let has_gap_since_last = last.gap_indexes.start != next_gap_index;
            if !has_gap_since_last {
                last.offsets.end = offsets.end;
                return;
            }
            last.gap_indexes.end = next_gap_index;
            last.next_epoch = Some(epoch);
        }

        fragments.push(Fragment {
            producer_id,
            epoch,
            offsets,
            gap_indexes: next_gap_index..next_gap_index,
            next_epoch: None,
            next_marker: None,
            coordinator_epoch: self.coordinator_epochs.get(&producer_id).copied().unwrap_or(0),
        });
    }

    /// Ends the producer's open fragments, if the control batch has a readable marker.
    fn on_marker(&mut self, batch: &BatchFrame<'_>) {
        let producer_id = batch.producer_id();
        if let Some(last) = self.open.entry(producer_id).or_default().last_mut() {
            last.gap_indexes.end = self.found.gaps.len();
            last.next_epoch = Some(batch.producer_epoch().saturating_sub(1));
        }

        let Some(marker) = marker_of(batch) else { return };
        self.coordinator_epochs.insert(producer_id, marker.end.coordinator_epoch);

        // A fragment with no gap before this marker has its true outcome. The others are in doubt.
        let next_marker = Some((batch.base_offset().0, marker));
        for fragment in self.open.remove(&producer_id).unwrap_or_default() {
            if !fragment.gap_indexes.is_empty() {
                self.found.fragments.push(Fragment { next_marker, ..fragment });
            }
        }
    }

    /// Adds the fragments that no marker follows.
    fn finish(mut self) -> LogDoubts {
        for mut fragment in self.open.into_values().flatten() {
            if fragment.next_epoch.is_none() {
                fragment.gap_indexes.end = self.found.gaps.len();
            }
            self.found.fragments.push(fragment);
        }
        self.found
    }
}

/// Collects what the markers in a data log say about the producers in doubt.
fn read_markers(storage: &dyn Storage, log: &LogPlan, producers: &mut Producers) -> Result<(), Error> {
    // The epoch of each producer's records since the last gap or marker.
    let mut open = HashMap::new();
    log.visit(storage, &mut |part| {
        if let Part::Gap(_) = part {
            open.clear();
        }
        let Some(batch) = transactional(&part) else { return Ok(()) };
        let Some(evidence) = producers.get_mut(&batch.producer_id()) else { return Ok(()) };
        let epoch = batch.producer_epoch();
        if !batch.is_control() {
            open.insert(batch.producer_id(), epoch);
        } else if let Some(TransactionMarker { producer_id, end, .. }) = marker_of(&batch) {
            if end.committed {
                evidence.add_commit(epoch);
            } else {
                evidence.add_abort(epoch);
            }
            // A marker with the epoch of its records shows a shared epoch. A commit with another epoch shows version 2.
            match open.remove(&producer_id) {
                Some(records_epoch) if records_epoch == epoch => evidence.add_shared_epoch(epoch),
                // An abort proves nothing, because earlier versions also raise the epoch when an abort fences.
                Some(records_epoch) if end.committed => evidence.add_exclusive_epoch(records_epoch),
                _ => {}
            }
        }
        Ok(())
    })
}

/// Collects what a partition of the transaction log says about the producers in doubt.
fn read_decisions(
    storage: &dyn Storage,
    log: &LogPlan,
    has_lost_end: bool,
    producers: &mut Producers,
) -> Result<(), Error> {
    // No record is lost from this offset on.
    let complete_from = log.report.lost_offsets.last().map_or(0, |lost| lost.end);
    let mut decompressor = Decompressor::new();
    let limits = Limits::default();
    log.visit(storage, &mut |part| {
        let Part::Batch(Frame::Batch(batch), _) = part else { return Ok(()) };
        let records = match batch.without_crc_check().records(&mut decompressor, &limits) {
            Ok(records) => records,
            // The batch may be valid. Without its decisions, the salvage could abort a committed transaction.
            Err(fault) if fault.is_unsupported() => {
                let reason = format!("offset {}: {fault}", batch.base_offset());
                return Err(Error::io("read", &log.partition.path)(io::Error::other(reason)));
            }
            // Skip records that are malformed in spite of their CRC. The coordinator reports them when it loads this log.
            Err(_) => return Ok(()),
        };
        for record in records.map_while(Result::ok) {
            let Some(Ok(Value::Known(value))) = record.value.map(Value::parse) else { continue };
            let Some(evidence) = producers.get_mut(&value.producer_id) else { continue };
            let Some(state) = value.state() else { continue };

            let epoch = value.producer_epoch;
            let may_have_lost_later_record = has_lost_end || record.offset.0 < complete_from;
            evidence.current = if may_have_lost_later_record { None } else { Some((state, epoch)) };

            let is_version_2 = value.client_transaction_version >= 2;
            match state {
                Ongoing if is_version_2 => evidence.add_exclusive_epoch(epoch),
                PrepareCommit | CompleteCommit => {
                    evidence.add_commit(epoch);
                    if is_version_2 {
                        // The commit has the epoch after that of its records.
                        evidence.add_exclusive_epoch(epoch.saturating_sub(1));
                    } else {
                        evidence.add_shared_epoch(epoch);
                    }
                }
                // The version in an abort proves nothing, because it may be the coordinator's instead of the client's.
                PrepareAbort | CompleteAbort => evidence.add_abort(epoch),
                _ => {}
            }
        }
        Ok(())
    })
}

impl Evidence {
    /// Notes a commit, unless other evidence shows an abort for this epoch. If the evidence disagrees, the abort wins.
    fn add_commit(&mut self, epoch: i16) {
        self.outcomes.entry(epoch).or_insert(TransactionOutcome::Commit);
    }

    fn add_abort(&mut self, epoch: i16) {
        self.outcomes.insert(epoch, TransactionOutcome::Abort);
    }

    fn add_exclusive_epoch(&mut self, epoch: i16) {
        self.last_exclusive_epoch = self.last_exclusive_epoch.max(Some(epoch));
    }

    fn add_shared_epoch(&mut self, epoch: i16) {
        self.last_shared_epoch = self.last_shared_epoch.max(Some(epoch));
    }

    /// Whether all records of an epoch are of one transaction.
    ///
    /// The evidence about this epoch itself may be lost, so a later exclusive epoch counts too. A producer keeps its
    /// transaction version from one epoch to the next, except at an upgrade. It is therefore taken to have used version
    /// 2 ever since the last epoch that was seen to be shared.
    fn is_exclusive(&self, epoch: i16) -> bool {
        // `None` sorts lowest: without a shared epoch the first test passes, and without an exclusive one the second
        // fails.
        self.last_shared_epoch < Some(epoch) && Some(epoch) <= self.last_exclusive_epoch
    }

    /// Whether a fragment's transaction continues after it, so that the fragment needs no new marker. It may continue
    /// in the producer's next batch or, if there is none, as the coordinator's current transaction.
    fn is_continued(&self, fragment: &Fragment) -> bool {
        let following_epoch = match (fragment.next_epoch, self.current) {
            (Some(epoch), _) | (None, Some((Ongoing, epoch))) => epoch,
            // Under version 2, a decision has the epoch after that of its records.
            (None, Some((PrepareCommit | PrepareAbort, epoch))) => epoch.saturating_sub(1),
            (None, _) => return false,
        };
        if self.is_exclusive(fragment.epoch) {
            following_epoch == fragment.epoch
        } else {
            // A shared epoch proves nothing, so the transaction is certain to continue only if no marker can be lost.
            fragment.gap_indexes.is_empty()
        }
    }
}

/// Plans a marker for each fragment in doubt that would not get its true outcome otherwise.
fn add_markers(
    storage: &dyn Storage,
    log: &mut LogPlan,
    found: LogDoubts,
    producers: &Producers,
) -> Result<(), Error> {
    let LogDoubts { mut fragments, mut gaps } = found;
    // The transaction indexes may still list aborts whose markers were in the gaps.
    let mut aborts = Vec::new();
    for segment in &log.segments {
        aborts.extend(indexed_aborts(storage, &log.partition.path, Offset(segment.offsets.start))?);
        aborts.retain(|abort| gaps.iter().any(|gap| gap.contains(&abort.last_offset.0)));
    }

    // The gaps may have too few offsets for all new markers. Serve the transactions with an exclusive epoch first: each
    // has certainly lost a marker, so the gaps have an offset for it.
    fragments.cold_sort_by_key(|fragment| {
        let rank: u8 = if producers[&fragment.producer_id].is_exclusive(fragment.epoch) { 0 } else { 1 };
        (rank, fragment.gap_indexes.end)
    });

    // The markers that go after the end of the log, at most one for each producer.
    let mut at_end = BTreeMap::new();
    for fragment in fragments {
        let producer_id = fragment.producer_id;
        let evidence = &producers[&producer_id];
        let is_indexed_abort = aborts.iter().any(|abort| {
            abort.producer_id == producer_id
                && (abort.first_offset.0..abort.last_offset.0).contains(&fragment.offsets.start)
        });
        if evidence.is_continued(&fragment) && !is_indexed_abort {
            continue;
        }

        // The transaction commits only if its epoch identifies it, and the evidence for that epoch is a commit.
        let is_exclusive = evidence.is_exclusive(fragment.epoch);
        let producer_epoch = if is_exclusive { fragment.epoch.saturating_add(1) } else { fragment.epoch };
        let outcome = if is_exclusive { evidence.outcomes.get(&producer_epoch).copied() } else { None };
        let end = EndTransactionMarker {
            committed: outcome == Some(TransactionOutcome::Commit) && !is_indexed_abort,
            coordinator_epoch: fragment.coordinator_epoch,
        };
        let wanted = TransactionMarker { producer_id, producer_epoch, end };
        let placed =
            place_marker(log, &fragment, wanted, &mut gaps[fragment.gap_indexes.clone()], &mut at_end);

        // Report an abort as a loss, unless it affects only this fragment, and the evidence shows that the fragment was
        // aborted.
        let is_known_abort = outcome == Some(TransactionOutcome::Abort) && placed.offsets == fragment.offsets;
        if !placed.is_commit && !is_known_abort {
            log.report.aborted_offsets.push(placed.offsets);
        }
    }

    log.report.aborted_offsets.cold_sort_by_key(|offsets| offsets.start);
    if !at_end.is_empty() {
        let end = log.end_offset();
        log.extend(log.segments.len() - 1, end.saturating_add(at_end.len() as i64));
        log.markers.extend((end..log.end_offset()).zip(at_end.into_values()));
    }
    Ok(())
}

/// The effect of the marker that was planned for a fragment.
struct PlacedMarker {
    is_commit: bool,
    /// The offsets of the fragment. They extend further if the producer's later records had to be aborted with it.
    offsets: Range<i64>,
}

/// Finds an offset for the marker that ends `fragment`, in the `gaps` after the fragment or at the end of the log. If
/// there is no such offset before the producer's next batch, the later records are aborted together with the fragment.
fn place_marker(
    log: &mut LogPlan,
    fragment: &Fragment,
    mut marker: TransactionMarker,
    gaps: &mut [Range<i64>],
    at_end: &mut BTreeMap<ProducerId, TransactionMarker>,
) -> PlacedMarker {
    // If no later batch of the producer follows, the marker goes to the end of the log. If the producer already has a
    // marker there, that one applies to this fragment too.
    if fragment.next_epoch.is_none() {
        let marker = at_end.entry(fragment.producer_id).or_insert(marker);
        return PlacedMarker { is_commit: marker.end.committed, offsets: fragment.offsets.clone() };
    }

    // Take the last offset of the first gap that has one left.
    if let Some(gap) = gaps.iter_mut().find(|gap| gap.start < gap.end) {
        gap.end -= 1;
        log.markers.insert(gap.end, marker);
        return PlacedMarker { is_commit: marker.end.committed, offsets: fragment.offsets.clone() };
    }

    // The gaps have no offset left. So this fragment must share the outcome of the records up to the producer's next
    // marker, and that marker is replaced by an abort.
    if let Some((offset, mut next)) = fragment.next_marker {
        next.end.committed = false;
        log.markers.insert(offset, next);
        return PlacedMarker { is_commit: false, offsets: fragment.offsets.start..offset };
    }

    // There is neither an offset nor a later marker, so abort all the producer's records at the end of the log.
    marker.end.committed = false;
    at_end.insert(fragment.producer_id, marker);
    PlacedMarker { is_commit: false, offsets: fragment.offsets.start..log.end_offset() }
}
