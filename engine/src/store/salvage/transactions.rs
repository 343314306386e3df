//! The part of a salvage that ends the transactions which a loss has left in doubt, by planning new markers.
//!
//! If a transaction has lost its marker, it would share the outcome of its producer's next one. If an open transaction
//! has lost its coordinator's records, it could get the markers of the previous one. Either could commit aborted
//! records. A *gap* is a range of lost offsets, and a *run* is a producer's transactional records with no marker or gap
//! between them.
//!
//! Under transaction version 2, each transaction has its *own* producer epoch. Its markers, and the coordinator's
//! record of its decision, have the next epoch. So any of those that is intact, in any log, gives the outcome. Under
//! earlier versions, an epoch is *shared* by several transactions and identifies none. A transaction in doubt whose
//! outcome is not known is aborted.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use super::plan::{LogPlan, Part};
use super::survey::indexed_aborts;
use crate::batch::cursor::Frame;
use crate::batch::{
    BatchFrame, ControlRecord, Decompressor, EndTransactionMarker, Limits, TransactionMarker,
};
use crate::cold::ColdSort;
use crate::error::Error;
use crate::io::Storage;
use crate::transaction_log::TransactionState::{
    self, CompleteAbort, CompleteCommit, Ongoing, PrepareAbort, PrepareCommit,
};
use crate::transaction_log::{TRANSACTION_STATE_TOPIC, Value};
use crate::types::{Offset, ProducerId};

/// A run of records whose marker is in doubt, because a gap or the end of the log comes before any marker.
struct Doubt {
    producer_id: ProducerId,
    epoch: i16,
    /// From the first record to the end of the last.
    offsets: Range<i64>,
    /// The gaps between the records and the producer's next batch, as indexes into `LogDoubts::gaps`.
    gaps: Range<usize>,
    /// The epoch of the producer's next batch. For a marker it is one less, which under version 2 is the epoch of the
    /// records that the marker ends.
    next_epoch: Option<i16>,
    /// The producer's next marker, with its offset.
    next_marker: Option<(i64, TransactionMarker)>,
    /// The coordinator epoch of the producer's previous marker.
    coordinator_epoch: i32,
}

#[derive(Default)]
struct LogDoubts {
    doubts: Vec<Doubt>,
    /// The gaps that may have had a marker. Each shrinks as new markers take its offsets.
    gaps: Vec<Range<i64>>,
}

/// The intact records about a producer, from all logs.
#[derive(Default)]
struct Evidence {
    /// Whether the transaction was committed, by the epoch of its markers or its decision.
    outcomes: HashMap<i16, bool>,
    /// The last epoch that was seen to have a transaction of version 2.
    last_own_epoch: Option<i16>,
    /// The last epoch that was seen to serve several transactions.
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
        producers.extend(found.doubts.iter().map(|doubt| (doubt.producer_id, Evidence::default())));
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
        if !found.doubts.is_empty() {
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

/// Finds the runs of transactional records whose marker a gap may have taken, or that have no marker.
fn find_doubts(storage: &dyn Storage, log: &LogPlan) -> Result<LogDoubts, Error> {
    let mut found = LogDoubts::default();
    // Each producer's records since its last marker, split at the gaps.
    let mut open = BTreeMap::<ProducerId, Vec<Doubt>>::new();
    let mut coordinator_epochs = HashMap::new();
    log.visit(storage, &mut |part| {
        if let Part::Gap(edit) = part
            && !edit.is_one_data_batch
        {
            found.gaps.push(edit.gap.clone());
        }

        let Some(batch) = transactional(&part) else { return Ok(()) };
        let producer_id = batch.producer_id();
        let epoch = batch.producer_epoch();
        let offsets = batch.base_offset().0..batch.last_offset().next().0;
        let gap_count = found.gaps.len();

        let runs = open.entry(producer_id).or_default();
        if let Some(last) = runs.last_mut() {
            // Records continue the last run if no gap has come since it began.
            if !batch.is_control() && last.gaps.start == gap_count {
                last.offsets.end = offsets.end;
                return Ok(());
            }
            last.gaps.end = gap_count;
            last.next_epoch = Some(epoch.saturating_sub(batch.is_control().into()));
        }

        if !batch.is_control() {
            let coordinator_epoch = coordinator_epochs.get(&producer_id).copied().unwrap_or(0);
            runs.push(Doubt {
                producer_id,
                epoch,
                offsets,
                gaps: gap_count..gap_count,
                next_epoch: None,
                next_marker: None,
                coordinator_epoch,
            });
        } else if let Some(marker) = marker_of(&batch) {
            coordinator_epochs.insert(producer_id, marker.end.coordinator_epoch);
            let before_gaps =
                open.remove(&producer_id).into_iter().flatten().filter(|run| !run.gaps.is_empty());
            found
                .doubts
                .extend(before_gaps.map(|run| Doubt { next_marker: Some((offsets.start, marker)), ..run }));
        }
        Ok(())
    })?;

    // The runs that no marker follows.
    for mut run in open.into_values().flatten() {
        if run.next_epoch.is_none() {
            run.gaps.end = found.gaps.len();
        }
        found.doubts.push(run);
    }
    Ok(found)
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
            evidence.add_outcome(epoch, end.committed);
            // A marker with the epoch of its records shows a shared epoch. A commit with another epoch shows version 2.
            match open.remove(&producer_id) {
                Some(records_epoch) if records_epoch == epoch => evidence.add_shared_epoch(epoch),
                // An abort proves nothing, because earlier versions also raise the epoch when an abort fences.
                Some(records_epoch) if end.committed => evidence.add_own_epoch(records_epoch),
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
    let whole_from = log.report.lost_offsets.last().map_or(0, |lost| lost.end);
    let mut decompressor = Decompressor::new();
    let limits = Limits::default();
    log.visit(storage, &mut |part| {
        let Part::Batch(Frame::Batch(batch), _) = part else { return Ok(()) };
        // The load of the partition reports the records that are malformed in spite of their CRC.
        let Ok(records) = batch.without_crc_check().records(&mut decompressor, &limits) else {
            return Ok(());
        };
        for record in records.map_while(Result::ok) {
            let Some(Ok(Value::Known(value))) = record.value.map(Value::parse) else { continue };
            let Some(evidence) = producers.get_mut(&value.producer_id) else { continue };
            let Some(state) = value.state() else { continue };

            let epoch = value.producer_epoch;
            evidence.current = (!has_lost_end && record.offset.0 >= whole_from).then_some((state, epoch));
            let is_commit = matches!(state, PrepareCommit | CompleteCommit);
            let is_version_2 = value.client_transaction_version >= 2;
            if is_commit || matches!(state, PrepareAbort | CompleteAbort) {
                evidence.add_outcome(epoch, is_commit);
            }
            // Trust the version only in a commit or an ongoing transaction. In an abort, it may be the coordinator's
            // version instead of the client's. A commit has the epoch after that of its records.
            if is_version_2 && (is_commit || state == Ongoing) {
                evidence.add_own_epoch(epoch.saturating_sub(is_commit.into()));
            }
            if is_commit && !is_version_2 {
                evidence.add_shared_epoch(epoch);
            }
        }
        Ok(())
    })
}

impl Evidence {
    /// Notes an outcome for an epoch. If the evidence disagrees, the abort wins.
    fn add_outcome(&mut self, epoch: i16, is_commit: bool) {
        *self.outcomes.entry(epoch).or_insert(true) &= is_commit;
    }

    fn add_own_epoch(&mut self, epoch: i16) {
        self.last_own_epoch = self.last_own_epoch.max(Some(epoch));
    }

    fn add_shared_epoch(&mut self, epoch: i16) {
        self.last_shared_epoch = self.last_shared_epoch.max(Some(epoch));
    }

    /// Whether all records of an epoch are of one transaction.
    fn is_own_epoch(&self, epoch: i16) -> bool {
        self.last_shared_epoch < Some(epoch) && Some(epoch) <= self.last_own_epoch
    }

    /// Whether the records need no new marker, because the producer's next batch, or else the coordinator's current
    /// transaction, belongs to the same transaction. With its own epoch, equal epochs show that. With a shared epoch,
    /// it is certain only if no gap is in between.
    fn is_continued(&self, doubt: &Doubt) -> bool {
        let continuing_epoch = match (doubt.next_epoch, self.current) {
            (Some(epoch), _) | (None, Some((Ongoing, epoch))) => epoch,
            (None, Some((PrepareCommit | PrepareAbort, epoch))) => epoch.saturating_sub(1),
            (None, _) => return false,
        };
        if self.is_own_epoch(doubt.epoch) { continuing_epoch == doubt.epoch } else { doubt.gaps.is_empty() }
    }
}

/// Plans a marker for each run in doubt that would not get its true outcome otherwise.
fn add_markers(
    storage: &dyn Storage,
    log: &mut LogPlan,
    found: LogDoubts,
    producers: &Producers,
) -> Result<(), Error> {
    let LogDoubts { mut doubts, mut gaps } = found;
    // The transaction indexes may still list aborts whose markers were in the gaps.
    let mut aborts = Vec::new();
    for segment in &log.segments {
        aborts.extend(indexed_aborts(storage, &log.partition.path, Offset(segment.offsets.start))?);
        aborts.retain(|abort| gaps.iter().any(|gap| gap.contains(&abort.last_offset.0)));
    }

    // The gaps may have too few offsets for all new markers. Serve the transactions with their own epoch first: each
    // has certainly lost a marker, so the gaps have an offset for it.
    doubts
        .cold_sort_by_key(|doubt| (!producers[&doubt.producer_id].is_own_epoch(doubt.epoch), doubt.gaps.end));

    let mut at_end = BTreeMap::new();
    for doubt in doubts {
        let producer_id = doubt.producer_id;
        let evidence = &producers[&producer_id];
        let own_gaps = &mut gaps[doubt.gaps.clone()];
        let is_indexed_abort = aborts.iter().any(|abort| {
            abort.producer_id == producer_id
                && (abort.first_offset.0..abort.last_offset.0).contains(&doubt.offsets.start)
        });
        if evidence.is_continued(&doubt) && !is_indexed_abort {
            continue;
        }

        // The transaction commits only if its epoch identifies it, and the evidence for that epoch is a commit.
        let is_own_epoch = evidence.is_own_epoch(doubt.epoch);
        let producer_epoch = doubt.epoch.saturating_add(is_own_epoch.into());
        let outcome = evidence.outcomes.get(&producer_epoch).copied().filter(|_| is_own_epoch);
        let end = EndTransactionMarker {
            committed: outcome == Some(true) && !is_indexed_abort,
            coordinator_epoch: doubt.coordinator_epoch,
        };
        let mut marker = TransactionMarker { producer_id, producer_epoch, end };

        // The marker goes to the end of the log if no later batch of the producer follows, and otherwise into a gap.
        let mut ended = doubt.offsets.clone();
        if doubt.next_epoch.is_none() {
            marker = *at_end.entry(producer_id).or_insert(marker);
        } else if let Some(offset) = own_gaps.iter_mut().find_map(Range::next_back) {
            log.markers.insert(offset, marker);
        } else if let Some((offset, next)) = doubt.next_marker {
            // The gaps have no offset left. So this run must share the outcome of the records up to the producer's next
            // marker, and that marker is replaced by an abort.
            marker = TransactionMarker { end: EndTransactionMarker { committed: false, ..next.end }, ..next };
            ended.end = offset;
            log.markers.insert(offset, marker);
        } else {
            // There is neither an offset nor a later marker, so abort all the producer's records at the end of the log.
            marker.end.committed = false;
            ended.end = log.end_offset();
            at_end.insert(producer_id, marker);
        }

        let is_known_abort = outcome == Some(false) && ended == doubt.offsets;
        if !marker.end.committed && !is_known_abort {
            log.report.aborted_offsets.push(ended);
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
