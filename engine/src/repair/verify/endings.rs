//! Derives the expected transaction index from the batches and markers of the log.
//!
//! The log cannot confirm every entry: compaction removes aborted records before their marker and entry, and
//! retention deletes the segment in which a transaction began. An entry that may be correct is accepted.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::format::batch::{BatchFrame, ControlRecord, Decompressor, EndTransactionMarker, Limits};
use crate::format::types::{Offset, ProducerId};
use crate::log::producer_state::AbortedTransaction;
use crate::log::producer_state::transactions::CompletedTransaction;
use crate::sys::producer_hash::ProducerHash;

/// Tracks how transactions end: which are open at the current batch, and which were aborted in the current segment.
/// Takes about 40 bytes per producer.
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
    previous_marker: Option<Offset>,
    /// First offset of the oldest transaction with records that is still open, or else the offset after the marker.
    last_stable_offset: Offset,
    /// The aborted transaction according to producer state.
    transaction: Option<AbortedTransaction>,
    /// The log is exact from this offset up to the marker: producer state was known, and no records were missing.
    exact_from: Offset,
}

/// A difference between a transaction index and the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IndexDifference {
    /// This entry is missing, so the records appear committed.
    Missing(AbortedTransaction),
    /// The entry with this number contradicts the log, so records may appear aborted.
    Wrong { number: usize },
    /// The entry with this number has a last stable offset above the `correct` one.
    StableOffsetTooLarge { number: usize, correct: Offset },
    /// The entry with this number has a last stable offset below the `correct` one, which only makes lookups read
    /// further.
    StableOffsetTooSmall { number: usize, correct: Offset },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EntryVerdict {
    Correct,
    Wrong,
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
        let ProducerSinceMarker { marker: previous_marker, first_record } = *producer;
        *producer = ProducerSinceMarker { marker: Some(marker), first_record: None };
        if let Some(first) = first_record {
            self.open.remove(&first);
        }

        if !committed {
            let last_stable_offset = self.open.first().copied().unwrap_or(marker.next());
            let transaction = completed.and_then(CompletedTransaction::aborted);
            let abort = Abort {
                producer_id,
                first_record,
                previous_marker,
                last_stable_offset,
                transaction,
                exact_from,
            };
            self.aborts.insert(marker, abort);
        }
    }

    /// Compares an index with the aborts seen since [`next_segment`](Self::next_segment).
    pub(super) fn compare(&self, entries: &[AbortedTransaction]) -> Vec<IndexDifference> {
        let mut differences = Vec::new();
        let mut indexed_markers = BTreeSet::new();
        for (number, entry) in entries.iter().enumerate() {
            let Some(abort) = self.aborts.get(&entry.last_offset) else {
                differences.push(IndexDifference::Wrong { number });
                continue;
            };
            // A second entry for the same marker is wrong, even if its fields are right.
            let is_repeated = indexed_markers.contains(&entry.last_offset);
            let verdict = if is_repeated { EntryVerdict::Wrong } else { abort.check(entry) };
            if verdict != EntryVerdict::Wrong {
                indexed_markers.insert(entry.last_offset);
            }

            let correct = abort.last_stable_offset;
            match verdict {
                EntryVerdict::Correct => {}
                EntryVerdict::Wrong => differences.push(IndexDifference::Wrong { number }),
                EntryVerdict::StableOffsetTooLarge => {
                    differences.push(IndexDifference::StableOffsetTooLarge { number, correct });
                }
                EntryVerdict::StableOffsetTooSmall => {
                    differences.push(IndexDifference::StableOffsetTooSmall { number, correct });
                }
            }
        }

        // An abort needs an entry only if the log still has some of its records.
        let missing = self.aborts.iter().filter(|(marker, _)| !indexed_markers.contains(*marker));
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
        let from_state = self.transaction.as_ref();
        let first_offsets = [self.first_record, from_state.map(|aborted| aborted.first_offset)];
        let from_log = self.last_stable_offset;
        Some(AbortedTransaction {
            producer_id: self.producer_id,
            first_offset: first_offsets.into_iter().flatten().min()?,
            last_offset: marker,
            last_stable_offset: from_state
                .map_or(from_log, |aborted| aborted.last_stable_offset.min(from_log)),
        })
    }

    /// Checks an entry that refers to this marker.
    fn check(&self, entry: &AbortedTransaction) -> EntryVerdict {
        // The transaction must begin after the producer's previous marker, and no later than its first remaining
        // record.
        let is_possible = entry.producer_id == self.producer_id
            && entry.first_offset < entry.last_offset
            && self.previous_marker.is_none_or(|previous| entry.first_offset > previous)
            && self.first_record.is_none_or(|first| entry.first_offset <= first);

        // Below `exact_from`, records may have been removed. The index may have been written before that removal and
        // the producer snapshots after it, or the reverse. So an offset in that range cannot be checked against the
        // expected entry.
        let is_uncheckable = |offset| (Offset(0)..self.exact_from).contains(&offset);
        let expected = self.expected(entry.last_offset);
        let first = entry.first_offset;
        let stable = entry.last_stable_offset;
        let is_start_accepted =
            is_uncheckable(first) || expected.is_some_and(|expected| first >= expected.first_offset);
        let is_stable_too_small =
            !is_uncheckable(stable) && expected.is_some_and(|expected| stable < expected.last_stable_offset);

        if !is_possible || !is_start_accepted {
            EntryVerdict::Wrong
        } else if stable > self.last_stable_offset {
            EntryVerdict::StableOffsetTooLarge
        } else if is_stable_too_small {
            EntryVerdict::StableOffsetTooSmall
        } else {
            EntryVerdict::Correct
        }
    }
}
