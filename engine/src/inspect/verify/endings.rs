//! Derives the expected transaction index from the batches and markers of the log.
//!
//! The log cannot confirm every entry: compaction removes aborted records before their marker and entry, and
//! retention deletes the segment in which a transaction began. An entry that may be correct is accepted.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::batch::{BatchFrame, ControlRecord, Decompressor, EndTransactionMarker, Limits};
use crate::producer_state::AbortedTransaction;
use crate::producer_state::ProducerHash;
use crate::producer_state::transactions::CompletedTransaction;
use crate::types::{Offset, ProducerId};

/// Transactions seen in the log, and the aborts of the current segment. Takes about 40 bytes per producer.
#[derive(Debug, Default)]
pub(super) struct Endings {
    /// No consumer reads the records below this offset, and a rebuilt index may ignore them.
    log_start: Offset,
    producers: HashMap<ProducerId, ProducerSinceMarker, ProducerHash>,
    /// First records of the transactions that are open here.
    open: BTreeSet<Offset>,
    /// By offset of the marker.
    aborts: BTreeMap<Offset, Abort>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ProducerSinceMarker {
    /// Offset of its newest marker.
    marker: Option<Offset>,
    /// First offset of a batch with records in a transaction since then.
    first_record: Option<Offset>,
}

#[derive(Clone, Copy, Debug)]
struct Abort {
    producer_id: ProducerId,
    /// Where its records begin, if any were seen.
    first_record: Option<Offset>,
    /// The producer's previous marker; the transaction began after it.
    before: Option<Offset>,
    /// First offset of the oldest open transaction with records, or the offset after the marker.
    stable: Offset,
    /// The aborted transaction according to producer state.
    transaction: Option<AbortedTransaction>,
    /// From this offset on, producer state was known and no records were missing when the marker was reached.
    exact_from: Offset,
}

/// A difference between a transaction index and the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IndexDifference {
    /// This entry is missing, so the records appear committed.
    Missing(AbortedTransaction),
    /// The entry at this index contradicts the log, so records may appear aborted.
    False(usize),
    /// The entry at this index has a higher last stable offset than the given, correct one.
    StableOffsetTooLarge(usize, Offset),
    /// The entry at this index has a lower last stable offset than the correct one, which only makes lookups read further.
    StableOffsetTooSmall(usize, Offset),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryVerdict {
    True,
    False,
    StableOffsetTooLarge,
    StableOffsetTooSmall,
}

impl Endings {
    pub(super) fn new(log_start: Offset) -> Self {
        Self { log_start, ..Self::default() }
    }

    /// Applies the next batch. `completed` is the transaction that the batch ended, according to producer state.
    /// `exact_from` is the offset from which that state is known and no records are missing.
    pub(super) fn observe(
        &mut self,
        frame: &BatchFrame<'_>,
        completed: Option<&CompletedTransaction>,
        exact_from: Offset,
    ) {
        if !frame.is_transactional() {
            return;
        }

        let producer_id = frame.producer_id();
        let producer = self.producers.entry(producer_id).or_default();
        if !frame.is_control() {
            if frame.records_count() > 0
                && frame.last_offset() >= self.log_start
                && producer.first_record.is_none()
            {
                producer.first_record = Some(frame.base_offset());
                self.open.insert(frame.base_offset());
            }
            return;
        }

        let Some(EndTransactionMarker { committed, .. }) = marker_of(frame) else { return };
        let marker = frame.base_offset();
        let ProducerSinceMarker { marker: before, first_record } = *producer;
        *producer = ProducerSinceMarker { marker: Some(marker), first_record: None };
        if let Some(first) = first_record {
            self.open.remove(&first);
        }

        if !committed {
            let stable = self.open.first().copied().unwrap_or(marker.next());
            let transaction = completed.and_then(CompletedTransaction::aborted);
            let abort = Abort { producer_id, first_record, before, stable, transaction, exact_from };
            self.aborts.insert(marker, abort);
        }
    }

    /// Compares an index with the aborts seen since [`next_segment`](Self::next_segment).
    pub(super) fn compare(&self, entries: &[AbortedTransaction]) -> Vec<IndexDifference> {
        let mut differences = Vec::new();
        let mut found = BTreeSet::new();
        for (number, entry) in entries.iter().enumerate() {
            let Some(abort) = self.aborts.get(&entry.last_offset) else {
                differences.push(IndexDifference::False(number));
                continue;
            };
            let verdict = abort.check(entry);
            // A second entry for the same marker is false, even if its fields are right.
            let is_first = verdict != EntryVerdict::False && found.insert(entry.last_offset);
            match verdict {
                EntryVerdict::True if is_first => {}
                EntryVerdict::StableOffsetTooLarge if is_first => {
                    differences.push(IndexDifference::StableOffsetTooLarge(number, abort.stable));
                }
                EntryVerdict::StableOffsetTooSmall if is_first => {
                    differences.push(IndexDifference::StableOffsetTooSmall(number, abort.stable));
                }
                _ => differences.push(IndexDifference::False(number)),
            }
        }

        let missing = self.aborts.iter().filter(|(marker, _)| !found.contains(marker));
        let missing = missing.filter(|(_, abort)| abort.first_record.is_some());
        differences.extend(
            missing.filter_map(|(marker, abort)| abort.expected(*marker).map(IndexDifference::Missing)),
        );
        differences
    }

    /// Ends a segment. Returns the marker offset and first record of each of its aborts that has records.
    pub(super) fn next_segment(&mut self) -> impl Iterator<Item = (Offset, Offset)> + use<> {
        let aborts = std::mem::take(&mut self.aborts).into_iter();
        aborts.filter_map(|(marker, abort)| Some((marker, abort.first_record?)))
    }
}

/// The marker in a control batch, unless compaction removed it. Malformed markers are reported elsewhere.
fn marker_of(frame: &BatchFrame<'_>) -> Option<EndTransactionMarker> {
    let mut decompressor = Decompressor::new();
    let mut records = frame.without_crc_check().records(&mut decompressor, &Limits::default()).ok()?;
    let record = records.next()?.ok()?;
    ControlRecord::parse(&record).ok()?.marker
}

impl Abort {
    /// The expected index entry; `None` if the marker ended no transaction.
    fn expected(&self, marker: Offset) -> Option<AbortedTransaction> {
        let known = self.transaction.as_ref();
        let first = [self.first_record, known.map(|known| known.first_offset)].into_iter().flatten().min()?;
        Some(AbortedTransaction {
            producer_id: self.producer_id,
            first_offset: first,
            last_offset: marker,
            last_stable_offset: known.map_or(self.stable, |known| known.last_stable_offset.min(self.stable)),
        })
    }

    /// Checks an entry that refers to this marker.
    fn check(&self, entry: &AbortedTransaction) -> EntryVerdict {
        let may_be_true = entry.producer_id == self.producer_id
            && entry.first_offset < entry.last_offset
            && self.before.is_none_or(|before| entry.first_offset > before)
            && self.first_record.is_none_or(|first| entry.first_offset <= first);

        // Below `exact_from`, records may have been removed. The index may be from before that and the snapshots from
        // after, or the reverse. So an offset in that range cannot be checked against the expected entry.
        let is_unknown = |offset| (Offset(0)..self.exact_from).contains(&offset);
        let expected = self.expected(entry.last_offset);
        let first = entry.first_offset;
        let stable = entry.last_stable_offset;
        let is_true = is_unknown(first) || expected.is_some_and(|expected| first >= expected.first_offset);
        let is_too_small =
            !is_unknown(stable) && expected.is_some_and(|expected| stable < expected.last_stable_offset);

        match may_be_true && is_true {
            false => EntryVerdict::False,
            true if stable > self.stable => EntryVerdict::StableOffsetTooLarge,
            true if is_too_small => EntryVerdict::StableOffsetTooSmall,
            true => EntryVerdict::True,
        }
    }
}
