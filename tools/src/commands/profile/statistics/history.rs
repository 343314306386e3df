//! Statistics of the superseded records, and whether Kafka's cleaner could remove them. A record is live if it is the
//! latest of its key, and otherwise superseded.
//!
//! To find the busiest transactional ids, a pass over the log counts each id's records. An id needs a counter only
//! between its first record and its live one, so a compacted log needs almost no counters.
//!
//! Amounts of records are given as `Work`: the counts that determine how long Kafka takes to load them.

use std::borrow::Cow;
use std::hint::select_unpredictable;
use std::mem;

use redrive::batch::HEADER_LEN;
use redrive::internals::{ValueOutline, WalkedRecord, status_code};
use redrive::log::SegmentInfo;
use redrive::transaction_log::{TransactionState, decode_utf8};
use redrive::types::Offset;

use super::counters::Counters;
use super::groups::Group;
use super::ids::{BusiestId, IDS_MAX, rank};
use super::latest::Wide;
use crate::load_model::Work;

const SAMPLE_RECORDS: u64 = 256;

/// Where the closed segments of a log end, and where its load ended.
pub(crate) struct Layout<'a> {
    pub(crate) segments: &'a [SegmentInfo],
    /// The number of bytes before the broker's active segment.
    pub(crate) closed_bytes: u64,
    /// The end of the load. A running broker may have appended more.
    pub(crate) end: Offset,
}

/// Statistics of the records that are not live.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The superseded records that a compaction pass would remove.
    pub(crate) cleanable: Work,
    /// The superseded records that it could remove only after the active segment has rolled.
    pub(crate) active: Work,
    /// The tombstones and transaction markers, which stay for `delete.retention.ms` after their first compaction pass.
    pub(crate) tombstones: Work,
    /// The time of the first record that is both in the active segment and at or after `last_gap`.
    pub(crate) active_since_ms: Option<i64>,
    /// The offset after the last gap in the offsets. Only compaction leaves gaps, so the cleaner has reached this
    /// offset.
    pub(crate) last_gap: i64,
    /// The first timestamp of each segment that has records.
    pub(crate) first_ms: Vec<Option<i64>>,
    /// The timestamp of one record in every [`SAMPLE_RECORDS`].
    pub(crate) sampled_ms: Vec<i64>,
    /// The superseded records that list very many partitions.
    pub(crate) wide: Wide,
    pub(crate) busiest: Vec<BusiestId>,
}

impl History {
    /// The share of the records that were written after a time.
    pub(crate) fn share_after(&self, ms: i64) -> f64 {
        self.sampled_ms.iter().filter(|sample| **sample > ms).count() as f64
            / self.sampled_ms.len().max(1) as f64
    }

    /// Moves about `keys` records from `cleanable` to `active`.
    ///
    /// `keys` is the number of keys that have records in the closed segments, but whose live record is in the active
    /// segment. The cleaner does not read the active segment. It therefore takes each such key's last record in the
    /// closed segments for the live one, and keeps it.
    pub(crate) fn keep_cleanable(&mut self, keys: u64) {
        let kept_share = (keys as f64 / self.cleanable.records.max(1) as f64).min(1.0);
        let kept = self.cleanable.scaled(kept_share);
        self.active += kept;
        self.cleanable = self.cleanable - kept;
    }
}

/// Collects the [`History`] of a partition of the transaction log.
pub(crate) struct HistoryPass<'a> {
    partition: i32,
    cursor: Cursor<'a>,
    history: History,
    counters: Counters,
    /// Whether every counter keeps the text of its id. That is needed if the pass may not reach each id's live record.
    pub(crate) names_all_ids: bool,
}

/// The position of a pass in the log.
pub(crate) struct Cursor<'a> {
    layout: &'a Layout<'a>,
    pub(crate) segment: usize,
    /// The size of the segments before `segment`.
    bytes_before: u64,
    /// The base offset of the next segment. It starts at the minimum, so that the first record enters a segment too.
    segment_end: Offset,
    /// The offset of the next record if there is no gap.
    next_offset: Offset,
    /// The number of records so far.
    records: u64,
    pub(crate) is_in_active: bool,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(layout: &'a Layout<'a>) -> (Self, History) {
        let history = History { first_ms: vec![None; layout.segments.len()], ..History::default() };
        let cursor = Self {
            layout,
            segment: 0,
            bytes_before: 0,
            segment_end: Offset(i64::MIN),
            next_offset: Offset(0),
            records: 0,
            is_in_active: false,
        };
        (cursor, history)
    }

    /// Moves to a record, whose batch is at `position` in its segment. Returns whether it is the first record of the
    /// active segment.
    #[inline(always)]
    pub(crate) fn advance(
        &mut self,
        offset: Offset,
        timestamp: i64,
        position: u64,
        history: &mut History,
    ) -> bool {
        if offset >= self.segment_end {
            self.enter_segment(offset);
            history.first_ms[self.segment].get_or_insert(timestamp);
        }

        self.records += 1;
        if self.records.is_multiple_of(SAMPLE_RECORDS) {
            history.sampled_ms.push(timestamp);
        }

        // In a compacted log, gaps come at random, so a branch on `is_gap` would often be mispredicted.
        let expected_offset = mem::replace(&mut self.next_offset, offset.next());
        let is_gap = expected_offset != offset;
        history.last_gap = select_unpredictable(is_gap, offset.0, history.last_gap);

        let was_in_active = self.is_in_active;
        self.is_in_active |= self.bytes_before + position >= self.layout.closed_bytes;
        if self.is_in_active {
            let since_ms = history.active_since_ms.unwrap_or(timestamp);
            history.active_since_ms = Some(select_unpredictable(is_gap, timestamp, since_ms));
        }
        self.is_in_active && !was_in_active
    }

    #[cold]
    fn enter_segment(&mut self, offset: Offset) {
        let segments = self.layout.segments;
        while segments.get(self.segment + 1).is_some_and(|next| next.base_offset <= offset) {
            self.bytes_before += segments[self.segment].len;
            self.segment += 1;
        }
        self.segment_end = segments.get(self.segment + 1).map_or(Offset(i64::MAX), |next| next.base_offset);
    }
}

impl<'a> HistoryPass<'a> {
    pub(crate) fn new(partition: i32, layout: &'a Layout<'a>, counters: Counters) -> Self {
        let (cursor, history) = Cursor::new(layout);
        Self { partition, cursor, history, counters, names_all_ids: false }
    }

    /// Adds the next record, with the hash of its id. `group` is `None` for a superseded record. For a live record, it
    /// is the set of ids with the same name pattern, and the id's superseded records are added to it.
    #[inline(always)]
    pub(crate) fn add(&mut self, record: &WalkedRecord<'_>, hash: u64, group: Option<&mut Group>) {
        let enters_active_segment =
            self.cursor.advance(record.offset, record.timestamp, record.position, &mut self.history);
        if enters_active_segment {
            // An id that still has a counter has had no live record yet. Either a tombstone has deleted it, or its live
            // record is in the active segment.
            let ids_live_in_active =
                (self.counters.len() as u64).saturating_sub(self.history.tombstones.records);
            self.history.keep_cleanable(ids_live_in_active);
        }

        let Some(id) = record.id else { return };
        let Some(group) = group else { return self.add_superseded(id, hash, record.value, record.size) };

        let id = canonical(id);
        let superseded = self.counters.take(hash);
        group.records += superseded;
        // A completed transaction lists no topics, but the record before it does. So this id can serve as the group's
        // example, which should lead to a topic.
        if superseded > 0 && !group.example_has_topics && record.value.is_some_and(is_completed) {
            group.offer_completed(&id);
        }
        self.rank(&id, superseded + 1);
    }

    #[inline(always)]
    fn add_superseded(&mut self, id: &[u8], hash: u64, value: Option<&[u8]>, size: usize) {
        self.counters.add(hash);
        let history = &mut self.history;
        let outline = value.and_then(ValueOutline::of);
        if outline.is_none() || self.names_all_ids {
            // There is no outline for a tombstone or a value of an unknown version. After either, the id may have no
            // live record to read its text from, so the text is kept now.
            self.counters.name(hash, &canonical(id));
        }

        if value.is_none() {
            // Tombstones share batches, so no batch header is added to their size.
            history.tombstones += Work { records: 1, bytes: size as u64, ..Work::default() };
            return;
        }

        let topic_partitions = outline.map_or(0, |value| value.partitions);
        let is_live = false;
        history.wide.measure(id, topic_partitions, is_live);
        // Coordinators write each value in its own batch.
        let bytes = (HEADER_LEN + size) as u64;
        let total = if self.cursor.is_in_active { &mut history.active } else { &mut history.cleanable };
        *total += Work { records: 1, bytes, topic_partitions, ..Work::default() };
    }

    /// Offers an id to the ranking of the busiest. More records rank first, and then the lower id.
    #[inline(always)]
    fn rank(&mut self, id: &[u8], records: u64) {
        let stays_ahead = move |other: &BusiestId| {
            other.records > records
                || (other.records == records && is_after(id, other.transactional_id.as_bytes()))
        };
        let partition = self.partition;
        let busy = move || BusiestId {
            partition,
            transactional_id: decode_utf8(id).into_owned(),
            records,
            records_error: 0,
        };
        rank(&mut self.history.busiest, stays_ahead, busy);
    }

    pub(crate) fn finish(mut self) -> History {
        // An id that still has a counter had no live record, so it has expired. It can still be among the busiest.
        let counters = mem::replace(&mut self.counters, Counters::new(0));
        let error = counters.error();
        counters.top(IDS_MAX).iter().for_each(|(id, records)| self.rank(id, *records));
        self.history.busiest.iter_mut().for_each(|id| id.records_error = error);
        self.history
    }
}

/// The UTF-8 bytes of the text that Kafka decodes from an id.
#[inline(always)]
fn canonical(id: &[u8]) -> Cow<'_, [u8]> {
    if is_ascii(id) {
        return Cow::Borrowed(id);
    }
    match decode_utf8(id) {
        Cow::Borrowed(_) => Cow::Borrowed(id),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    }
}

/// A faster [`slice::is_ascii`]. It combines the id's 16-byte words with OR, and tests the high bits once. The last 16
/// bytes are read as a further word, which may overlap the one before, so that no loop over single bytes is needed.
#[inline(always)]
fn is_ascii(id: &[u8]) -> bool {
    const HIGH_BITS: u128 = u128::from_be_bytes([0x80; 16]);
    let Some(last) = id.last_chunk() else { return id.is_ascii() };
    let (words, _) = id.as_chunks::<16>();
    let all = words.iter().fold(u128::from_be_bytes(*last), |all, word| all | u128::from_be_bytes(*word));
    all & HIGH_BITS == 0
}

/// Computes `id > other`. It compares 16 bytes at a time, which avoids a call to `memcmp` if the ids differ early.
#[inline(always)]
fn is_after(id: &[u8], other: &[u8]) -> bool {
    let (parts, _) = id.as_chunks::<16>();
    let (other_parts, _) = other.as_chunks::<16>();
    for (part, other_part) in parts.iter().zip(other_parts) {
        if part != other_part {
            return u128::from_be_bytes(*part) > u128::from_be_bytes(*other_part);
        }
    }
    id > other
}

fn is_completed(value: &[u8]) -> bool {
    let state = status_code(value).and_then(TransactionState::from_code);
    matches!(state, Some(TransactionState::CompleteCommit | TransactionState::CompleteAbort))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_by_words_agree_with_those_by_bytes() {
        let mut ids = Vec::new();
        for len in [0, 1, 15, 16, 17, 32, 41] {
            ids.push(vec![b'm'; len]);
            for (at, byte) in (0..len).flat_map(|at| [(at, b'a'), (at, 0x80)]) {
                let mut id = vec![b'm'; len];
                id[at] = byte;
                ids.push(id);
            }
        }
        for id in &ids {
            assert_eq!(is_ascii(id), id.is_ascii(), "{id:?}");
            ids.iter().for_each(|other| assert_eq!(is_after(id, other), id > other, "{id:?} {other:?}"));
        }
    }
}
