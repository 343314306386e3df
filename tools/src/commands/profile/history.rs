//! The second pass over a loaded partition: superseded records, and whether Kafka's cleaner could remove them.
//!
//! An id needs a counter only from its first record to its latest, so a compacted log needs almost none.

use std::mem;

use redrive::Error;
use redrive::batch::{HEADER_LEN, Record};
use redrive::inspect::IdHistory;
use redrive::log::SegmentInfo;
use redrive::transaction_log::{Key, TransactionState, Value, decode_utf8};
use redrive::types::Offset;

use super::counters::Counters;
use super::ids::{BusiestId, IDS_MAX, rank};
use super::latest::{Latest, Wide};
use crate::load_model::Work;

const SAMPLE_RECORDS: u64 = 256;

/// The parts of a log.
pub(super) struct Layout<'a> {
    pub(super) segments: &'a [SegmentInfo],
    /// The number of bytes before the broker's active segment.
    pub(super) closed_bytes: u64,
    /// The end of the load. A running broker may have appended more.
    pub(super) end: Offset,
}

/// Statistics of the records that are not live.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The superseded records that a compaction pass would remove.
    pub(super) cleanable: Work,
    /// The superseded records that it could remove only after the active segment has rolled.
    pub(super) active: Work,
    /// The tombstones and transaction markers, which stay for `delete.retention.ms` after their first compaction pass.
    pub(super) tombstones: Work,
    /// The time of the first record that is in the active segment and after the last gap.
    pub(super) active_since_ms: Option<i64>,
    /// The offset after the last gap. Only compaction leaves gaps, so it has come at least this far.
    pub(super) last_gap: i64,
    /// The first timestamp of each segment that has records.
    pub(super) first_ms: Vec<Option<i64>>,
    /// The timestamp of one record in every [`SAMPLE_RECORDS`].
    pub(super) sampled_ms: Vec<i64>,
    pub(super) wide: Wide,
    pub(super) busiest: Vec<BusiestId>,
}

impl History {
    /// The share of the records that were written after a time.
    pub(super) fn share_after(&self, ms: i64) -> f64 {
        self.sampled_ms.iter().filter(|sample| **sample > ms).count() as f64
            / self.sampled_ms.len().max(1) as f64
    }

    /// The cleaner does not read the active segment, so it keeps one record of each key that continues there.
    pub(super) fn keep_cleanable(&mut self, keys: u64) {
        let kept = self.cleanable.scaled((keys as f64 / self.cleanable.records.max(1) as f64).min(1.0));
        (self.active, self.cleanable) = (self.active + kept, self.cleanable - kept);
    }

    /// Reads the log, and adds the superseded records to the groups of `latest`. Fails on a corrupt batch even after a
    /// lenient load, since the counts would be wrong.
    pub(super) fn read(
        partition: i32,
        log: &IdHistory<'_>,
        layout: &Layout<'_>,
        latest: &mut Latest,
        counters: Counters,
    ) -> Result<Self, Error> {
        let (offsets, groups) = mem::take(&mut latest.offsets);
        let mut live = offsets.into_iter().zip(groups).peekable();
        let mut pass = Pass::new(partition, layout, counters);
        log.each_record(|record, _, position| {
            if record.offset >= layout.end {
                return Ok(());
            }
            pass.advance(record, position);
            let Some(Ok(Key::TransactionalId(id))) = record.key.map(Key::parse) else { return Ok(()) };
            let id = decode_utf8(id);
            // A running broker's cleaner may have removed records since the first pass.
            while live.next_if(|(offset, _)| *offset < record.offset).is_some() {}
            if let Some((_, group)) = live.next_if(|(offset, _)| *offset == record.offset) {
                let superseded = pass.counters.take(&id);
                let group = &mut latest.groups.all[usize::from(group)];
                group.records += superseded;
                // The record before a completed transaction's is its decision, which lists the topics.
                if superseded > 0 && !group.example_has_topics && is_completed(record) {
                    group.offer_example(id.as_bytes());
                }
                pass.rank(&id, superseded + 1);
            } else {
                pass.add_superseded(&id, record);
            }
            Ok::<_, Error>(())
        })?;
        Ok(pass.finish())
    }
}

fn is_completed(record: &Record<'_>) -> bool {
    let Some(Ok(Value::Known(fields))) = record.value.map(Value::parse) else { return false };
    let completed = [TransactionState::CompleteCommit, TransactionState::CompleteAbort];
    fields.transaction().is_ok_and(|transaction| completed.contains(&transaction.state()))
}

struct Pass<'a> {
    partition: i32,
    cursor: Cursor<'a>,
    history: History,
    counters: Counters,
}

/// The position of a pass in the log.
pub(super) struct Cursor<'a> {
    layout: &'a Layout<'a>,
    pub(super) segment: usize,
    /// The size of the segments before `segment`.
    bytes_before: u64,
    next_offset: Offset,
    records: u64,
    pub(super) is_in_active: bool,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(layout: &'a Layout<'a>) -> (Self, History) {
        let history = History { first_ms: vec![None; layout.segments.len()], ..History::default() };
        (
            Self {
                layout,
                segment: 0,
                bytes_before: 0,
                next_offset: Offset(0),
                records: 0,
                is_in_active: false,
            },
            history,
        )
    }

    /// Moves to a record. Returns whether it is the first of the active segment.
    #[inline]
    pub(super) fn advance(&mut self, record: &Record<'_>, position: u64, history: &mut History) -> bool {
        let (segments, was_in_active) = (self.layout.segments, self.is_in_active);
        while segments.get(self.segment + 1).is_some_and(|next| next.base_offset <= record.offset) {
            self.bytes_before += segments[self.segment].len;
            self.segment += 1;
        }
        history.first_ms[self.segment].get_or_insert(record.timestamp);
        self.records += 1;
        if self.records.is_multiple_of(SAMPLE_RECORDS) {
            history.sampled_ms.push(record.timestamp);
        }
        if mem::replace(&mut self.next_offset, record.offset.next()) != record.offset {
            (history.last_gap, history.active_since_ms) = (record.offset.0, None);
        }
        self.is_in_active |= self.bytes_before + position >= self.layout.closed_bytes;
        if self.is_in_active {
            history.active_since_ms.get_or_insert(record.timestamp);
        }
        self.is_in_active && !was_in_active
    }
}

impl<'a> Pass<'a> {
    fn new(partition: i32, layout: &'a Layout<'a>, counters: Counters) -> Self {
        let (cursor, history) = Cursor::new(layout);
        Self { partition, cursor, history, counters }
    }

    #[inline]
    fn advance(&mut self, record: &Record<'_>, position: u64) {
        if self.cursor.advance(record, position, &mut self.history) {
            self.history
                .keep_cleanable((self.counters.len() as u64).saturating_sub(self.history.tombstones.records));
        }
    }

    fn add_superseded(&mut self, id: &str, record: &Record<'_>) {
        self.counters.add(id);
        let history = &mut self.history;
        let topic_partitions = match &record.value.map(Value::parse) {
            // They share batches.
            None => {
                return history.tombstones +=
                    Work { records: 1, bytes: record.size as u64, ..Work::default() };
            }
            Some(Ok(Value::Known(fields))) => history.wide.measure(id.as_bytes(), fields.partitions(), false),
            Some(_) => 0,
        };
        // Coordinators write each value in its own batch.
        let bytes = (HEADER_LEN + record.size) as u64;
        let total = if self.cursor.is_in_active { &mut history.active } else { &mut history.cleanable };
        *total += Work { records: 1, bytes, topic_partitions, ..Work::default() };
    }

    #[inline]
    fn rank(&mut self, id: &str, records: u64) {
        let stays_ahead = |other: &BusiestId| (other.records, id) > (records, &other.transactional_id);
        let busy = || BusiestId {
            partition: self.partition,
            transactional_id: id.into(),
            records,
            records_error: 0,
        };
        rank(&mut self.history.busiest, stays_ahead, busy);
    }

    fn finish(mut self) -> History {
        // The remaining counters belong to expired ids.
        let counters = mem::replace(&mut self.counters, Counters::new(0));
        let error = counters.error();
        counters.top(IDS_MAX).iter().for_each(|(id, records)| self.rank(id, *records));
        self.history.busiest.iter_mut().for_each(|id| id.records_error = error);
        self.history
    }
}
