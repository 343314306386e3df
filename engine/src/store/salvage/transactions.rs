//! Ends the transactions that a loss has left in doubt.
//!
//! Without its marker, a transaction would share the outcome of its producer's next one. Without its coordinator's records, an
//! open transaction could get the markers of the previous one. Either could commit aborted records.
//!
//! Under transaction version 2, each transaction has its own epoch, and its markers and its decision have the next. So any of
//! those that is intact, in any log, gives the outcome. Every other transaction in doubt is aborted.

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

/// Records of one transaction that no marker follows before a gap or the end of their log.
struct Doubt {
    producer_id: ProducerId,
    epoch: i16,
    /// From the first record to the end of the last.
    offsets: Range<i64>,
    /// The numbers of the gaps between the records and the producer's next batch.
    gaps: Range<usize>,
    /// The epoch of the producer's next batch, less one if that is a marker.
    next_epoch: Option<i16>,
    /// The producer's next marker, with its offset.
    next_marker: Option<(i64, TransactionMarker)>,
    /// The coordinator epoch of the producer's previous marker.
    coordinator_epoch: i32,
}

#[derive(Default)]
struct LogDoubts {
    doubts: Vec<Doubt>,
    /// The unused offsets of each gap that may have had a marker.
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

/// Adds markers to the plans. With `has_lost_ends`, any log may lack its last records without showing it.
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
            match open.remove(&producer_id) {
                Some(records_epoch) if records_epoch == epoch => evidence.add_shared_epoch(epoch),
                // Earlier versions also raise the epoch for an abort that fences.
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
            // The version in an abort may be the coordinator's own.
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

    /// Whether the records get their true outcome without a new marker, from the log or from the coordinator.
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
    let mut aborts = Vec::new();
    for segment in &log.segments {
        aborts.extend(indexed_aborts(storage, &log.partition.path, Offset(segment.offsets.start))?);
        aborts.retain(|abort| gaps.iter().any(|gap| gap.contains(&abort.last_offset.0)));
    }

    // A transaction with its own epoch has certainly lost its marker, so the gaps have an offset for it.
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
            // The gaps are full, so the records up to the next marker must share one outcome.
            marker = TransactionMarker { end: EndTransactionMarker { committed: false, ..next.end }, ..next };
            ended.end = offset;
            log.markers.insert(offset, marker);
        } else {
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
