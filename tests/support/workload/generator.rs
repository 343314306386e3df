//! Draws operations and their batches.

use std::ops::RangeInclusive;

use redrive::log::Log;
use redrive::types::ProducerId;

use super::operation::{Kind, Operation};
use crate::harness::log::{NOW, cleanable_from};
use crate::logs::{BatchSpec, Codec, DELETE_HORIZON, LOG_APPEND_TIME, RecordSpec, Rng, TRANSACTIONAL};
use crate::models::partition::{Batch, Fate, Partition};

/// The relative frequency of each kind of operation.
pub type Weights = [(Kind, u64)];

const COORDINATOR_EPOCH: i32 = 3;
/// How far ahead the delete horizon of an earlier pass may be, in ms.
const HORIZON_MS_MAX: i64 = 100_000;
/// The steps of the clock, in ms. They are on both sides of those horizons.
const CLOCK_STEPS_MS: [i64; 5] = [0, 1000, 30_000, 50_000, 90_000];
/// How many of the last batches count as recent.
const RECENT_BATCHES: usize = 12;

/// The shape of a workload's batches.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Producer ids from 1 to this are transactional.
    pub transactional_ids: i64,
    /// So many ids after those are only idempotent.
    pub idempotent_ids: i64,
    /// The number of different keys.
    pub keys: i64,
    /// Records in a batch, and in an append of a coordinator.
    pub records_max: i64,
    /// Batches in an append of a follower.
    pub batches_max: i64,
    /// Bytes in a value after its serial number.
    pub padding: RangeInclusive<i64>,
    /// How far timestamps are from the clock, in ms.
    pub time_spread_ms: i64,
    /// Whether a third of the batches are compressed.
    pub compresses: bool,
    /// Whether a follower gets what only a leader's log has: gaps inside batches, empty batches, delete horizons and
    /// append times. Some of those records have no key.
    pub has_leftovers: bool,
    /// How many offsets the tail of the log has, for truncations, flushes and deletions.
    pub tail: i64,
    /// Whether producers learn their epoch and sequence from the log. The model knows them only until compaction, a
    /// crash or the loss of a snapshot makes the log forget them.
    pub asks_log: bool,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            transactional_ids: 3,
            idempotent_ids: 4,
            keys: 20,
            records_max: 4,
            batches_max: 3,
            padding: 0..=20,
            time_spread_ms: 0,
            compresses: false,
            has_leftovers: false,
            tail: 12,
            asks_log: true,
        }
    }
}

/// A seeded source of operations.
#[derive(Clone, Debug)]
pub struct Generator {
    /// The source of every choice. A suite may draw from it too.
    pub rng: Rng,
    /// The shape of later batches.
    pub shape: Shape,
    /// The clock, as Unix time in ms.
    pub now_ms: i64,
    /// The leader epoch of later batches.
    pub leader_epoch: i32,
    /// The number of values so far, which makes each unique.
    values: u64,
}

/// The role in which the log gets a batch. Only a follower gets [leftovers](Shape::has_leftovers).
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

/// A batch in a follower's append.
#[derive(Clone, Copy)]
enum Replicated {
    /// The marker of an open transaction. If none is open, a transactional batch takes its place.
    ClosingMarker,
    /// A marker, whether or not its producer has an open transaction.
    AnyMarker,
    Plain,
    Idempotent,
    Transactional,
}

const REPLICATED_WEIGHTS: [(Replicated, u64); 5] = [
    (Replicated::ClosingMarker, 6),
    (Replicated::AnyMarker, 1),
    (Replicated::Plain, 3),
    (Replicated::Idempotent, 3),
    (Replicated::Transactional, 7),
];

/// The epoch and sequence of a producer's next batch, and whether the producer has an open transaction.
#[derive(Clone, Copy, Debug, Default)]
struct Position {
    epoch: i16,
    sequence: i32,
    is_open: bool,
}

impl Position {
    /// The position after these batches, which are given newest first.
    fn after<'a>(batches: impl Iterator<Item = &'a Batch>, producer_id: i64) -> Self {
        let mut own = batches.filter(|batch| batch.producer_id == producer_id).peekable();
        let Some(newest) = own.peek().copied() else { return Self::default() };
        let epoch = newest.producer_epoch;
        let data = own.find(|batch| !batch.is_control()).filter(|batch| batch.producer_epoch == epoch);
        Self { epoch, sequence: data.map_or(0, Batch::next_sequence), is_open: newest.is_in_transaction() }
    }

    fn in_model(model: &Partition, producer_id: i64) -> Self {
        Self::after(model.uncompacted.iter().rev(), producer_id)
    }
}

impl Generator {
    /// Starts at the time [`NOW`], in leader epoch 0.
    pub fn new(seed: u64, shape: Shape) -> Self {
        Self { rng: Rng::new(seed), shape, now_ms: NOW, leader_epoch: 0, values: 0 }
    }

    /// A number from 0 to `bound`, exclusive.
    pub fn below(&mut self, bound: i64) -> i64 {
        self.rng.below(bound.unsigned_abs()).cast_signed()
    }

    fn within(&mut self, range: RangeInclusive<i64>) -> i64 {
        range.start() + self.below(range.end() - range.start() + 1)
    }

    /// Picks a kind by its weight.
    pub fn kind(&mut self, weights: &Weights) -> Kind {
        self.rng.pick_weighted(weights)
    }

    // ---- operations ----

    /// Draws an operation, or returns `None` if the log allows none of this kind.
    pub fn operation(&mut self, kind: Kind, model: &Partition, log: &Log) -> Option<Operation> {
        let Partition { start, high_watermark, end, .. } = *model;
        let Shape { transactional_ids, idempotent_ids, tail, .. } = self.shape;
        Some(match kind {
            Kind::Plain => Operation::Lead(Batch::new(self.data(end))),
            Kind::Idempotent => {
                let id = transactional_ids + 1 + self.below(idempotent_ids);
                Operation::Lead(self.produced(end, id, self.position(model, log, id), Role::Leader))
            }
            Kind::Transactional => {
                let id = 1 + self.below(transactional_ids);
                Operation::Lead(self.produced(end, id, self.position(model, log, id), Role::Leader))
            }
            Kind::Marker | Kind::SpareMarker => {
                let is_wanted = |id: &i64| Position::in_model(model, *id).is_open == (kind == Kind::Marker);
                let ids: Vec<i64> = (1..=transactional_ids).filter(is_wanted).collect();
                let id = self.pick(&ids)?;
                Operation::Lead(self.next_marker(end, id, self.position(model, log, id), Role::Leader))
            }
            Kind::Retry => Operation::Retry(self.retry(model)?),
            Kind::Fenced => Operation::Fenced(self.fenced(model)?),
            Kind::Follow => Operation::Follow(self.replicated(model)),
            Kind::Coordinate => {
                let count = 1 + self.below(self.shape.records_max);
                Operation::Coordinate(
                    (end..end + count).map(|offset| Batch::new(self.single(offset))).collect(),
                )
            }
            Kind::NextEpoch | Kind::AssignEpoch => {
                Operation::NewEpoch { epoch: self.leader_epoch + 1, is_assigned: kind == Kind::AssignEpoch }
            }
            Kind::Roll => Operation::Roll,
            Kind::Flush if self.rng.once_in(2) => Operation::Flush(self.within(0..=end)),
            Kind::Flush => Operation::Flush(self.within((end - tail / 3).max(0)..=end)),
            Kind::Sync => Operation::Sync,
            Kind::SetHighWatermark => Operation::SetHighWatermark(self.within(0..=end + 2)),
            Kind::RaiseHighWatermark => Operation::RaiseHighWatermark(self.within(high_watermark..=end)),
            Kind::Replicate => Operation::RaiseHighWatermark(end),
            Kind::TruncateAtBoundary => Operation::Truncate(self.recent_boundary(model, end)),
            Kind::TruncateTail => Operation::Truncate((end - 1 - self.below(tail)).max(start)),
            Kind::TruncateToHead => Operation::Truncate(start + self.below(tail)),
            Kind::TruncateAtRemovedMarker => Operation::Truncate(self.removed_marker(model)? - self.below(2)),
            Kind::TruncateAnywhere => Operation::Truncate(self.within(start..=end + 2)),
            Kind::Reset => Operation::Reset(self.below(end + 20)),
            Kind::DeleteToBoundary => Operation::Delete {
                start: self.recent_boundary(model, high_watermark),
                deletes_segments: true,
            },
            Kind::DeleteSome => self.delete_up_to(start, (high_watermark - start) / 4),
            Kind::DeleteStable => self.delete_up_to(start, (log.last_stable_offset().0 - start) / 3),
            Kind::DeleteMost => Operation::Delete {
                start: (high_watermark - self.below(tail)).max(0),
                deletes_segments: true,
            },
            Kind::RemoveDeleted => Operation::RemoveDeleted(*self.rng.pick(&[self.now_ms, i64::MAX])),
            Kind::CheckpointRecovery => Operation::CheckpointRecovery,
            Kind::AdvanceClock => Operation::AdvanceClock(*self.rng.pick(&CLOCK_STEPS_MS)),
            Kind::ExpireProducers => Operation::ExpireProducers,
            Kind::Compact => self.compaction_pass(model, log)?,
            Kind::CompactElsewhere => {
                let end = cleanable_from(log, 0).first_uncleanable_offset;
                (end > log.segment_base_offsets()[0]).then_some(Operation::CompactElsewhere(end.0))?
            }
            Kind::CheckpointOffsets => Operation::CheckpointOffsets,
            Kind::RunJobs => Operation::RunJobs,
            Kind::CleanRestart => Operation::Restart { is_clean: true },
            Kind::UncleanRestart => Operation::Restart { is_clean: false },
        })
    }

    /// The markers that end every open transaction, for a follower.
    pub fn closing_markers(&mut self, model: &Partition) -> Vec<Batch> {
        let mut markers = Vec::new();
        for id in 1..=self.shape.transactional_ids {
            let position = Position::in_model(model, id);
            if position.is_open {
                markers.push(self.next_marker(
                    model.end + markers.len() as i64,
                    id,
                    position,
                    Role::Follower,
                ));
            }
        }
        markers
    }

    fn pick(&mut self, items: &[i64]) -> Option<i64> {
        (!items.is_empty()).then(|| *self.rng.pick(items))
    }

    /// The end of one of the last batches up to `limit`, or the log start.
    fn recent_boundary(&mut self, model: &Partition, limit: i64) -> i64 {
        let ends = model.batches.iter().rev().map(|batch| batch.last_offset() + 1);
        let ends = ends.filter(|end| (model.start..=limit).contains(end));
        let recent: Vec<i64> = ends.chain([model.start]).take(RECENT_BATCHES).collect();
        *self.rng.pick(&recent)
    }

    /// The offset of a marker that compaction has removed, after the log start, of a transaction from before it.
    fn removed_marker(&mut self, model: &Partition) -> Option<i64> {
        let mut markers = Vec::new();
        for (number, batch) in model.uncompacted.iter().enumerate() {
            if batch.base_offset < model.start && model.ended_for_good.contains(&batch.base_offset) {
                markers.extend(Fate::of_first(&model.uncompacted[number..]).marker());
            }
        }
        markers.retain(|marker| *marker > model.start);
        self.pick(&markers)
    }

    fn delete_up_to(&mut self, start: i64, offsets: i64) -> Operation {
        Operation::Delete {
            start: self.within(start..=start + offsets),
            deletes_segments: self.rng.once_in(2),
        }
    }

    fn compaction_pass(&mut self, model: &Partition, log: &Log) -> Option<Operation> {
        // The cleaner checkpoint may have been lost.
        let first_dirty =
            if self.rng.once_in(6) { self.within(0..=model.first_dirty) } else { model.first_dirty };
        let range = cleanable_from(log, first_dirty.max(model.start));
        let keys_max = *self.rng.pick(&[1, 2, 5, 10, 1000, 1000]);
        (range.first_dirty_offset < range.first_uncleanable_offset)
            .then_some(Operation::Compact { range, keys_max })
    }

    // ---- batches of producers ----

    /// Where a producer continues on a leader.
    fn position(&self, model: &Partition, log: &Log, producer_id: i64) -> Position {
        let mut position = Position::in_model(model, producer_id);
        let is_data = |batch: &&Batch| batch.producer_id == producer_id && !batch.is_control();
        let is_deleted =
            model.uncompacted.iter().rfind(is_data).is_some_and(|data| data.base_offset < model.start);
        if !self.shape.asks_log && is_deleted && !position.is_open && position.sequence > 0 {
            // The log may know only a later marker, and then expects sequence 0. A new epoch is right in both cases.
            return Position { epoch: position.epoch + 1, sequence: 0, is_open: false };
        }

        if self.shape.asks_log
            && let Some(known) = log.producer_state().unwrap().entry(ProducerId(producer_id))
        {
            let sequence = known.last_batch().map_or(0, |last| last.metadata.last_sequence + 1);
            position.sequence = if known.producer_epoch() >= position.epoch { sequence } else { 0 };
            position.epoch = position.epoch.max(known.producer_epoch());
        }
        position
    }

    /// A producer's next batch. Between transactions it sometimes starts a new epoch.
    fn produced(&mut self, base_offset: i64, producer_id: i64, mut position: Position, role: Role) -> Batch {
        if !position.is_open && self.rng.once_in(8) {
            position = Position { epoch: position.epoch + 1, sequence: 0, is_open: false };
        }
        let data =
            if role == Role::Follower { self.replicated_data(base_offset) } else { self.data(base_offset) };
        let flag = if producer_id <= self.shape.transactional_ids { TRANSACTIONAL } else { 0 };
        Batch::new(BatchSpec {
            producer_id,
            producer_epoch: position.epoch,
            base_sequence: position.sequence,
            attributes: data.attributes | flag,
            ..data
        })
    }

    /// A producer's next marker, which sometimes starts a new epoch.
    fn next_marker(&mut self, offset: i64, producer_id: i64, position: Position, role: Role) -> Batch {
        let epoch = position.epoch + i16::from(self.rng.once_in(3));
        let marker = self.marker(offset, producer_id, epoch);
        Batch::new(if role == Role::Follower { self.with_earlier_horizon(marker) } else { marker })
    }

    /// The newest batch of a random producer, if the log must know it: compaction has left it, above the log start.
    fn newest_known<'m>(&mut self, model: &'m Partition, ids: i64) -> Option<&'m Batch> {
        let id = 1 + self.below(ids);
        let newest = model.uncompacted.iter().rfind(|batch| batch.producer_id == id)?;
        let stored = model.batches.iter().rfind(|batch| batch.base_offset == newest.base_offset)?;
        // The empty header of a marker does not restore its epoch.
        let is_known = stored.base_offset >= model.start && stored.commits() == newest.commits();
        is_known.then_some(newest)
    }

    /// A producer's newest data batch, if the log must recognize it as a duplicate.
    fn retry(&mut self, model: &Partition) -> Option<Batch> {
        let newest = self.newest_known(model, self.shape.transactional_ids + self.shape.idempotent_ids)?;
        // A marker of the same epoch leaves the batch before it as the one to recognize.
        let is_data = |batch: &&Batch| batch.producer_id == newest.producer_id && !batch.is_control();
        let data = model.uncompacted.iter().rfind(is_data)?;
        let is_stored = model.batches.iter().any(|batch| batch.base_offset == data.base_offset);
        let is_known =
            is_stored && data.base_offset >= model.start && data.producer_epoch == newest.producer_epoch;
        is_known.then(|| data.clone())
    }

    /// A batch in the epoch before its producer's current one.
    fn fenced(&mut self, model: &Partition) -> Option<Batch> {
        let newest = self.newest_known(model, self.shape.transactional_ids)?;
        let position = Position::in_model(model, newest.producer_id);
        // `is_open` keeps `produced` from starting a new epoch.
        let stale = Position { epoch: position.epoch - 1, is_open: true, ..position };
        (stale.epoch >= 0).then(|| self.produced(model.end, newest.producer_id, stale, Role::Leader))
    }

    /// The batches of one append of a follower.
    fn replicated(&mut self, model: &Partition) -> Vec<Batch> {
        let count = 1 + self.below(self.shape.batches_max);
        // Few producers, so that one has several transactions in an append.
        let ids = if count > 1 { self.shape.transactional_ids.min(4) } else { self.shape.transactional_ids };

        let mut batches: Vec<Batch> = Vec::new();
        for _ in 0..count {
            let end = batches.last().map_or(model.end, |last| last.last_offset() + 1);
            let offset = if self.rng.once_in(6) { end + self.below(12) } else { end };
            let position = |id| Position::after(model.uncompacted.iter().chain(&batches).rev(), id);
            let open: Vec<i64> = (1..=ids).filter(|id| position(*id).is_open).collect();
            let any_id = 1 + self.below(ids);

            let batch = match (self.rng.pick_weighted(&REPLICATED_WEIGHTS), self.pick(&open)) {
                (Replicated::ClosingMarker, Some(id)) => {
                    self.next_marker(offset, id, position(id), Role::Follower)
                }
                (Replicated::AnyMarker, _) => {
                    self.next_marker(offset, any_id, position(any_id), Role::Follower)
                }
                (Replicated::Plain, _) => Batch::new(self.replicated_data(offset)),
                (Replicated::Idempotent, _) => {
                    let id = self.shape.transactional_ids + 1 + self.below(self.shape.idempotent_ids);
                    self.produced(offset, id, position(id), Role::Follower)
                }
                (Replicated::Transactional, _) | (Replicated::ClosingMarker, None) => {
                    self.produced(offset, any_id, position(any_id), Role::Follower)
                }
            };
            batches.push(batch);
        }
        batches
    }

    // ---- batches ----

    /// A commit or abort marker.
    pub fn marker(&mut self, offset: i64, producer_id: i64, epoch: i16) -> BatchSpec {
        let marker = BatchSpec::marker(offset, producer_id, epoch, self.rng.once_in(2), COORDINATOR_EPOCH);
        self.stamped(BatchSpec { last_offset_delta: Some(0), ..marker })
    }

    /// A batch of one record, as a coordinator writes it.
    pub fn single(&mut self, offset: i64) -> BatchSpec {
        let records = vec![self.record(0)];
        self.stamped(BatchSpec {
            base_offset: offset,
            last_offset_delta: Some(0),
            records,
            ..BatchSpec::default()
        })
    }

    /// A batch that a leader accepts, without a producer.
    pub fn data(&mut self, base_offset: i64) -> BatchSpec {
        let count = 1 + self.below(self.shape.records_max) as i32;
        let mut records: Vec<RecordSpec> = (0..count).map(|delta| self.record(delta)).collect();
        let spread = self.shape.time_spread_ms;
        for record in &mut records[1..] {
            record.timestamp_delta = self.within(-spread..=spread);
            if self.rng.once_in(6) {
                record.headers.push((b"h".to_vec(), None));
            }
        }

        let is_compressed = self.shape.compresses && self.rng.once_in(3);
        let codec = if is_compressed { *self.rng.pick(&Codec::ALL) } else { Codec::None };
        let last_offset_delta = Some(count - 1);
        self.stamped(BatchSpec { base_offset, codec, last_offset_delta, records, ..BatchSpec::default() })
    }

    /// A record, of which one in five is a tombstone.
    fn record(&mut self, offset_delta: i32) -> RecordSpec {
        let key = format!("k{}", self.below(self.shape.keys)).into_bytes();
        self.values += 1;
        let padding = vec![b'a' + (self.values % 26) as u8; self.within(self.shape.padding.clone()) as usize];
        let value = [self.values.to_string().into_bytes(), padding].concat();
        RecordSpec::new(offset_delta, key, (!self.rng.once_in(5)).then_some(value))
    }

    /// Gives a batch the current leader epoch, and a timestamp near the clock.
    fn stamped(&mut self, batch: BatchSpec) -> BatchSpec {
        let spread = self.shape.time_spread_ms;
        let base_timestamp = self.now_ms + self.within(-spread..=spread);
        BatchSpec { partition_leader_epoch: self.leader_epoch, base_timestamp, ..batch }
    }

    /// Like [`data`](Self::data), with the leftovers of earlier passes if the shape has them.
    fn replicated_data(&mut self, base_offset: i64) -> BatchSpec {
        let mut batch = self.data(base_offset);
        if !self.shape.has_leftovers {
            return batch;
        }

        // Leave gaps, as if compaction had removed records.
        let mut removed = 0;
        for record in &mut batch.records {
            removed += if self.rng.once_in(12) { 1 + self.below(3) as i32 } else { 0 };
            record.offset_delta += removed;
            if self.rng.once_in(14) {
                record.key = None;
            }
        }
        removed += if self.rng.once_in(12) { self.below(4) as i32 } else { 0 };
        batch.last_offset_delta = Some(batch.records.len() as i32 - 1 + removed);

        if self.rng.once_in(10) {
            batch.attributes |= LOG_APPEND_TIME;
            batch.max_timestamp = Some(batch.base_timestamp);
            batch.records.iter_mut().for_each(|record| record.timestamp_delta = 0);
        }

        if self.rng.once_in(15) {
            // Compaction has left only the header.
            let max_timestamp = Some(batch.base_timestamp);
            return BatchSpec {
                records: Vec::new(),
                codec: Codec::None,
                base_timestamp: -1,
                max_timestamp,
                ..batch
            };
        }
        self.with_earlier_horizon(batch)
    }

    /// Sometimes sets the delete horizon of an earlier pass.
    fn with_earlier_horizon(&mut self, mut batch: BatchSpec) -> BatchSpec {
        if self.shape.has_leftovers && self.rng.once_in(12) {
            let horizon = self.now_ms + self.below(HORIZON_MS_MAX);
            for record in &mut batch.records {
                record.timestamp_delta += batch.base_timestamp - horizon;
            }
            batch.base_timestamp = horizon;
            batch.attributes |= DELETE_HORIZON;
        }
        batch
    }
}
