//! Reads the statistics of a loaded partition of the transaction log.
//!
//! One pass is enough while the files are as they were loaded. That is not so if a broker's cleaner has replaced a
//! file, or if a lenient load has skipped corruption. Two passes are then used: the first reads the live (latest)
//! records through the loaded map, and the second reads the superseded records from the files. Those two
//! passes run on one thread.
//!
//! `LiveRecordStats` has the statistics of the live records, and `History` those of the superseded ones. A group here is the set
//! of transactional ids that have one name pattern, such as `kafka-sink-*`.

use std::hash::BuildHasher;
use std::ops::ControlFlow;

use hashbrown::DefaultHashBuilder;
use redrive::Error;
use redrive::batch::HEADER_LEN;
use redrive::internals::inspect::IdHistory;
use redrive::internals::{BatchRange, LogWalk, SharedWalk, ValueOutline, WalkBuffers, WalkedRecord};
use redrive::replay::PartitionMap;
use redrive::transaction_log::{Key, TransactionState, decode_utf8};
use redrive::types::Offset;

use super::busiest::{Busiest, ChunkIds};
use super::chunks::{ChunkPass, ChunkedLog, SEARCH_BYTES, SUMMARY_BYTES_MAX};
use super::counters::Counters;
use super::groups::{GroupLinks, Groups};
use super::history::{ChunkTimes, Cursor, History, Place};
use super::latest::{Context, LatestPass, LiveRecordStats, WideRecordStats};
use crate::load_model::Work;

/// The offset of each live record and the index of its id's group, in log order.
#[derive(Default)]
pub(crate) struct LiveOffsets {
    offsets: Vec<Offset>,
    groups: Vec<u16>,
}

/// What one [chunk](super::chunks) adds to the [`History`].
#[derive(Default)]
struct ChunkHistory {
    times: ChunkTimes,
    ids: ChunkIds,
    superseded: Work,
    tombstones: Work,
    wide: WideRecordStats,
    /// Whether every counter keeps the text of its id. That is needed if the pass may not reach each id's live record.
    names_all_ids: bool,
}

impl ChunkHistory {
    fn clear(&mut self) {
        self.times.clear();
        self.ids.clear();
        self.superseded = Work::default();
        self.tombstones = Work::default();
        self.wide = WideRecordStats::default();
    }

    fn is_full(&self) -> bool {
        self.times.bytes() + self.ids.bytes() >= SUMMARY_BYTES_MAX
    }

    /// Adds the next record, with the hash of its id. A live record comes with the index of its group.
    #[inline(always)]
    fn add(&mut self, record: &WalkedRecord<'_>, hash: u64, group: Option<u16>) {
        self.times.add(record.offset, record.timestamp);
        let Some(id) = record.id else { return };
        if let Some(group) = group {
            return self.ids.add_live(hash, id, record.value, group);
        }

        // There is no outline for a tombstone or a value of an unknown version. After either, the id may have no live
        // record to read its text from, so the text is kept now.
        let outline = record.value.and_then(ValueOutline::of);
        self.ids.add_superseded(hash, (outline.is_none() || self.names_all_ids).then_some(id));
        if record.value.is_none() {
            // Tombstones share batches, so no batch header is added to their size.
            self.tombstones += Work { records: 1, bytes: record.size as u64, ..Work::default() };
            return;
        }

        let topic_partitions = outline.map_or(0, |value| value.partitions);
        let is_live = false;
        self.wide.measure(id, topic_partitions, is_live);
        // Coordinators write each value in its own batch.
        let bytes = (HEADER_LEN + record.size) as u64;
        self.superseded += Work { records: 1, bytes, topic_partitions, ..Work::default() };
    }
}

/// Collects the [`History`] of a partition from its chunks.
struct HistoryPass {
    cursor: Cursor,
    history: History,
    busiest: Busiest,
}

impl HistoryPass {
    fn new(partition: i32, log: &ChunkedLog<'_>, counters: Counters) -> Self {
        let (cursor, history) = Cursor::new(log.layout, log.stats.records);
        Self { cursor, history, busiest: Busiest::new(partition, counters) }
    }

    /// Adds the next chunk. `group_indexes` has the index in `groups` of each group of the chunk.
    fn merge(&mut self, chunk: &ChunkHistory, place: Place, groups: &mut Groups, group_indexes: &[u16]) {
        let history = &mut self.history;
        let enters_active_segment = self.cursor.advance(&chunk.times, place, history);
        if enters_active_segment {
            // If an id has had no live record yet, either a tombstone has deleted it, or its live record is in the
            // active segment.
            history.keep_cleanable(self.busiest.unfinished_ids().saturating_sub(history.tombstones.records));
        }

        let superseded = if place.is_active { &mut history.active } else { &mut history.cleanable };
        *superseded += chunk.superseded;
        history.tombstones += chunk.tombstones;
        history.wide.merge(&chunk.wide);
        self.busiest.add(&chunk.ids, &mut groups.all, group_indexes);
    }

    fn finish(self) -> History {
        History { busiest: self.busiest.finish(), ..self.history }
    }
}

/// The pass that reads all statistics at once.
struct TransactionPass<'a> {
    partition: i32,
    walk: &'a SharedWalk<'a>,
    context: &'a Context<'a>,
}

struct TransactionChunk {
    latest_pass: LatestPass,
    links: GroupLinks,
    history: ChunkHistory,
    live_count: usize,
    buffers: WalkBuffers,
}

struct TransactionTotals {
    latest: LiveRecordStats,
    history_pass: HistoryPass,
    live_count: usize,
}

impl ChunkPass for TransactionPass<'_> {
    type Summary = TransactionChunk;
    type Totals = TransactionTotals;

    /// The walk has a buffer of its own.
    const BUFFER_BYTES: usize = SEARCH_BYTES;

    fn new_summary(&self) -> TransactionChunk {
        TransactionChunk {
            latest_pass: LatestPass::new(self.partition, self.context),
            links: GroupLinks::default(),
            history: ChunkHistory::default(),
            live_count: 0,
            buffers: WalkBuffers::default(),
        }
    }

    fn read(
        &self,
        chunk: &mut TransactionChunk,
        place: Place,
        batches: &mut BatchRange<'_>,
    ) -> Result<(), Error> {
        let TransactionChunk { latest_pass, history, live_count, buffers, .. } = chunk;
        latest_pass.latest.clear();
        history.clear();
        // These two buffers describe the live records among the `records` of one call.
        let mut group_indexes = Vec::new();
        let mut live_indexes = Vec::new();

        let mut visit = |records: &[WalkedRecord<'_>], hashes: &[u64]| {
            // Collects the indexes of the live records. They come at random, so a branch would be mispredicted.
            // Instead, every index is written, and `count` moves past it only if the record is live.
            live_indexes.resize(records.len(), 0);
            let mut count = 0;
            for (index, record) in records.iter().enumerate() {
                live_indexes[count] = index;
                count += usize::from(record.live.is_some());
            }
            let live_records = live_indexes[..count].iter().map(|index| &records[*index]);
            group_indexes.clear();
            group_indexes.extend(
                live_records
                    .clone()
                    .map(|record| latest_pass.latest.groups.index(record.id.unwrap_or_default())),
            );

            for (record, group) in live_records.zip(&group_indexes) {
                if let Some(entry) = record.entry() {
                    latest_pass.add(entry, *group);
                }
            }

            // The history takes every record in order. Each live one comes with its group, the next in the buffer.
            let mut remaining_groups = group_indexes.iter().copied();
            for (record, hash) in records.iter().zip(hashes) {
                let group = if record.live.is_some() { remaining_groups.next() } else { None };
                history.add(record, *hash, group);
            }
            if history.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        *live_count = self.walk.range(
            place.segment,
            batches.reader,
            batches.until,
            batches.limits,
            buffers,
            &mut visit,
        )?;
        Ok(())
    }

    fn can_merge(&self, chunk: &TransactionChunk, totals: &TransactionTotals) -> bool {
        chunk.links.can_merge(&chunk.latest_pass.latest.groups, &totals.latest.groups)
    }

    fn catch_up(&self, chunk: &mut TransactionChunk, totals: &TransactionTotals) {
        chunk.links.catch_up(&mut chunk.latest_pass.latest.groups, &totals.latest.groups);
    }

    fn merge(&self, chunk: &mut TransactionChunk, place: Place, totals: &mut TransactionTotals) {
        totals.latest.merge(&chunk.latest_pass.latest, &mut chunk.links);
        totals.history_pass.merge(&chunk.history, place, &mut totals.latest.groups, &chunk.links.indexes);
        totals.live_count += chunk.live_count;
    }
}

/// Reads all statistics in one pass.
pub(super) fn read_all(
    partition: i32,
    walk: &LogWalk<'_>,
    log: &ChunkedLog<'_>,
    counters: Counters,
    context: &Context<'_>,
) -> Result<(LiveRecordStats, History), Error> {
    let history_pass = HistoryPass::new(partition, log, counters);
    let mut totals = TransactionTotals { latest: LiveRecordStats::default(), history_pass, live_count: 0 };
    walk.share(|walk| {
        // A running broker may have appended records, of which the map knows nothing.
        let loaded_log = ChunkedLog { storage: &*walk.files(), listing: walk.listing(), ..*log };
        loaded_log.run(&TransactionPass { partition, walk, context }, &mut totals)?;
        walk.check_complete(totals.live_count)
    })?;

    totals.latest.groups.finish();
    Ok((totals.latest, totals.history_pass.finish()))
}

/// The first of two passes, which reads the live records through the map.
pub(crate) fn read_latest(
    partition: i32,
    map: &PartitionMap,
    context: &Context<'_>,
) -> Result<(LiveRecordStats, LiveOffsets), Error> {
    let mut pass = LatestPass::new(partition, context);
    let ids = map.len()?;
    let mut live = LiveOffsets { offsets: Vec::with_capacity(ids), groups: Vec::with_capacity(ids) };
    map.for_each(&TransactionState::ALL, |entry| {
        let group = pass.latest.groups.index(entry.stored_id());
        pass.add(entry, group);
        live.offsets.push(entry.offset());
        live.groups.push(group);
        if context.cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok((pass.latest, live))
}

/// The second of two passes, which reads the files and adds the superseded records to the groups of `latest`. It fails
/// on a corrupt batch even after a lenient load, since the counts would be wrong.
pub(super) fn read_history(
    partition: i32,
    log: &ChunkedLog<'_>,
    counters: Counters,
    latest: &mut LiveRecordStats,
    live: LiveOffsets,
) -> Result<History, Error> {
    let mut live = live.offsets.into_iter().zip(live.groups).peekable();
    let mut pass = HistoryPass::new(partition, log, counters);
    let group_indexes = Vec::from_iter(0..latest.groups.all.len() as u16);
    // If a file had been replaced, the first pass has loaded the map again, and so may have seen newer records. An id's
    // live record can then be after the end of the first load. This pass stops there, so it must keep the id's text from
    // an earlier record.
    let mut chunk = ChunkHistory { names_all_ids: true, ..ChunkHistory::default() };
    let mut chunk_place = Place::default();
    let hasher = DefaultHashBuilder::default();

    let records = IdHistory::new(log.storage, log.listing)
        .until_tail(log.stats.tail.as_ref())
        .limits(log.limits.clone())
        .cancel(log.cancel.clone());
    let read = records.each_record(|record, _, position| {
        let offset = record.offset;
        if offset >= log.stats.log_end_offset {
            return Ok(());
        }

        let segment = log.layout.segment_of(offset);
        let place = Place { segment, is_active: position >= log.layout.closed_bytes_in(segment) };
        if place != chunk_place || chunk.is_full() {
            pass.merge(&chunk, chunk_place, &mut latest.groups, &group_indexes);
            chunk.clear();
            chunk_place = place;
        }

        let id = match record.key.map(Key::parse) {
            Some(Ok(Key::TransactionalId(id))) => Some(id),
            _ => None,
        };

        // A running broker's cleaner may have removed records since the first pass, so their offsets are skipped.
        while live.next_if(|(live_offset, _)| *live_offset < offset).is_some() {}
        let live_entry = live.next_if(|(live_offset, _)| *live_offset == offset);

        let walked = WalkedRecord {
            position,
            offset,
            timestamp: record.timestamp,
            size: record.size,
            id,
            value: record.value,
            live: None,
        };
        let hash = hasher.hash_one(id.map(decode_utf8));
        chunk.add(&walked, hash, live_entry.map(|(_, group)| group));
        Ok(())
    });

    pass.merge(&chunk, chunk_place, &mut latest.groups, &group_indexes);
    latest.groups.finish();
    read.map(|()| pass.finish())
}
