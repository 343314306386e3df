//! Compares a log with a reference model, a plain list of batches, on random operations under different segment and
//! index settings. Batches, offsets, epochs and producers must match after each step.

use std::collections::BTreeMap;

use redrive::internals::CoordinatorRecord;
use redrive::io::Region;
use redrive::log::validate::AppendOrigin;
use redrive::log::{LeaderRequest, Log, LogConfig, LogState};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, batches_from, epochs, every_batch, memory, on_disk, producers, request, state, timed,
    transactional,
};
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng};
use redrive_tests::scale::scaled;

/// Producer ids from this one on are transactional.
const TRANSACTIONAL_FROM: i64 = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Producer {
    epoch: i16,
    /// Last sequence, last offset and offset delta of the newest data batch.
    batch: Option<(i32, i64, i32)>,
    time: i64,
    coordinator_epoch: i32,
    open: Option<i64>,
    /// Offset of its first batch, ever.
    since: i64,
}

/// The reference model.
#[derive(Clone, Debug, Default)]
struct Model {
    /// All batches, also those below the log start.
    batches: Vec<BatchSpec>,
    start: i64,
    end: i64,
    high_watermark: i64,
    epochs: Vec<Vec<i64>>,
}

impl Model {
    fn append(&mut self, batch: &BatchSpec) {
        let epoch = i64::from(batch.partition_leader_epoch);
        if self.epochs.last().is_none_or(|last| last[0] != epoch || last[1] > batch.base_offset) {
            self.epochs.retain(|entry| entry[0] < epoch && entry[1] < batch.base_offset);
            self.epochs.push(vec![epoch, batch.base_offset]);
        }
        self.end = batch.last_offset() + 1;
        self.batches.push(batch.clone());
    }

    fn truncate(&mut self, target: i64) {
        self.end = self.end.min(target);
        self.batches.retain(|batch| batch.last_offset() < target);
        self.epochs.retain(|entry| entry[1] < self.end);
        self.high_watermark = self.high_watermark.min(self.end);
    }

    fn restart(&mut self, offset: i64) {
        *self = Self { start: offset, end: offset, high_watermark: offset, ..Self::default() };
    }

    fn raise_start(&mut self, offset: i64) {
        self.start = offset;
        if let Some(at) = self.epochs.iter().rposition(|entry| entry[1] <= offset) {
            self.epochs.drain(..at);
            self.epochs[0][1] = offset;
        }
    }

    /// The batches at or after the log start.
    fn readable(&self) -> Vec<Vec<u8>> {
        let readable = self.batches.iter().filter(|batch| batch.last_offset() >= self.start);
        readable.map(BatchSpec::encode).collect()
    }

    fn producers(&self) -> BTreeMap<i64, Producer> {
        let mut known: BTreeMap<i64, Producer> = BTreeMap::new();
        for batch in self.batches.iter().filter(|batch| batch.producer_id >= 0) {
            let fresh = Producer {
                epoch: batch.producer_epoch,
                batch: None,
                time: -1,
                coordinator_epoch: -1,
                open: None,
                since: batch.base_offset,
            };
            let producer = known.entry(batch.producer_id).or_insert(fresh);
            if producer.epoch != batch.producer_epoch {
                (producer.epoch, producer.batch) = (batch.producer_epoch, None);
            }
            let largest = batch.records.iter().map(|record| record.timestamp_delta).max().unwrap_or(0);
            producer.time = batch.base_timestamp + largest;
            if batch.attributes & 0x20 != 0 {
                (producer.open, producer.coordinator_epoch) = (None, 0);
            } else {
                let delta = batch.records.len() as i32 - 1;
                producer.batch = Some((batch.base_sequence + delta, batch.last_offset(), delta));
                if batch.attributes & 0x10 != 0 {
                    producer.open = producer.open.or(Some(batch.base_offset));
                }
            }
        }
        known
    }
}

struct Run {
    dir: Fixture,
    config: LogConfig,
    log: Option<Log>,
    model: Model,
    rng: Rng,
    epoch: i32,
    /// Whether to truncate inside batches. The log end after a restart then depends on the segment layout.
    truncates_anywhere: bool,
    counts: BTreeMap<&'static str, usize>,
    /// Regions that readers have borrowed, and a copy of each.
    borrowed: Vec<(Region, Vec<u8>)>,
}

impl Run {
    fn new(dir: Fixture, seed: u64, config: LogConfig, truncates_anywhere: bool) -> Self {
        let log = Some(dir.open(&config));
        let (model, rng) = (Model::default(), Rng::new(seed));
        let (counts, borrowed) = (BTreeMap::new(), Vec::new());
        Self { dir, config, log, model, rng, epoch: 0, truncates_anywhere, counts, borrowed }
    }

    fn log(&self) -> &Log {
        self.log.as_ref().expect("an open log")
    }

    /// Occasionally borrows every segment, or releases the borrowed regions.
    fn borrow(&mut self) {
        if self.rng.once_in(6) {
            let view = self.log().view();
            let regions = view.segments().iter().map(|segment| segment.bytes().expect("bytes"));
            let regions: Vec<_> = regions.map(|region| (region.clone(), region.to_vec())).collect();
            self.borrowed.extend(regions);
        } else if self.rng.once_in(6) {
            self.borrowed.clear();
        }
    }

    fn below(&mut self, bound: i64) -> i64 {
        self.rng.below(bound.unsigned_abs()).cast_signed()
    }

    /// A batch of one to four records of random sizes and times.
    fn batch(&mut self, base_offset: i64) -> BatchSpec {
        let times: Vec<i64> = (0..=self.below(4)).map(|_| NOW - 5000 + self.below(10_000)).collect();
        let mut batch = timed(base_offset, &times);
        for record in &mut batch.records {
            let value = vec![b'v'; self.rng.below(30) as usize];
            *record = RecordSpec { value: Some(value), ..record.clone() };
        }
        BatchSpec { partition_leader_epoch: self.epoch, ..batch }
    }

    /// A random batch with the producer's next sequence.
    fn produced(&mut self, base_offset: i64, producer_id: i64) -> BatchSpec {
        let batch = self.batch(base_offset);
        let known = self.model.producers().remove(&producer_id);
        let (mut epoch, mut sequence) = (0, 0);
        if let Some(producer) = known {
            epoch = producer.epoch;
            sequence = producer.batch.map_or(0, |(last, _, _)| last + 1);
            if producer.open.is_none() && self.rng.once_in(8) {
                (epoch, sequence) = (epoch + 1, 0);
            }
        }
        BatchSpec { producer_id, producer_epoch: epoch, base_sequence: sequence, ..batch }
    }

    fn lead(&mut self, batch: &BatchSpec, origin: AppendOrigin) {
        let sent = BatchSpec { base_offset: 0, partition_leader_epoch: -1, ..batch.clone() };
        let request = LeaderRequest { origin, ..request(self.epoch, NOW) };
        let info = self.log().append_as_leader(&mut sent.encode(), &request);
        let info = info.expect("an append").expect("a batch");
        assert_eq!((info.first_offset.0, info.last_offset.0), (batch.base_offset, batch.last_offset()));
        assert!(!info.is_duplicate);
        self.model.append(batch);
    }

    fn step(&mut self) {
        let end = self.model.end;
        let step = match self.below(24) {
            0..=4 => {
                let batch = self.batch(end);
                self.lead(&batch, AppendOrigin::Client);
                "leader"
            }
            5..=7 => {
                let id = 1 + self.below(4);
                let batch = self.produced(end, id);
                self.lead(&batch, AppendOrigin::Client);
                "producer"
            }
            8..=10 => {
                self.follow();
                "follower"
            }
            11..=12 => {
                self.mark();
                "marker"
            }
            13..=14 => {
                self.coordinate();
                "coordinator"
            }
            15 => {
                self.log().roll(NOW).expect("rolled");
                "roll"
            }
            16 => {
                self.truncate();
                "truncate"
            }
            17 if self.rng.once_in(5) => {
                let offset = self.below(end + 20);
                self.log().truncate_fully_and_start_at(Offset(offset), None, NOW).expect("restarted");
                self.model.restart(offset);
                "restart"
            }
            18 => {
                let to = self.below(end + 3);
                let now = self.log().update_high_watermark(Offset(to)).expect("an offset");
                self.model.high_watermark = to.clamp(self.model.start, end);
                assert_eq!(now.0, self.model.high_watermark);
                "high watermark"
            }
            19 => {
                self.raise_start();
                "log start"
            }
            20 => {
                let up_to = self.below(end + 1);
                self.log().flush(Offset(up_to)).expect("flushed");
                assert!(self.log().recovery_point().0 >= up_to.min(end));
                "flush"
            }
            21 => {
                let now = if self.rng.once_in(2) { i64::MAX } else { NOW };
                self.log().remove_deleted(now).expect("removed");
                "removal"
            }
            22 => {
                self.reopen(true);
                "clean"
            }
            23 => {
                self.reopen(false);
                "unclean"
            }
            _ => {
                self.epoch += 1;
                "epoch"
            }
        };
        *self.counts.entry(step).or_default() += 1;
    }

    fn follow(&mut self) {
        let (mut at, mut batches) = (self.model.end, Vec::new());
        let before = self.model.clone();
        for _ in 0..=self.below(3) {
            at += if self.rng.once_in(4) { self.below(20) } else { 0 };
            let id = TRANSACTIONAL_FROM + self.below(3);
            let batch = match self.below(3) {
                0 => self.batch(at),
                1 => self.produced(at, id - TRANSACTIONAL_FROM + 1),
                _ => transactional(self.produced(at, id)),
            };
            at = batch.last_offset() + 1;
            // The next batch's sequence depends on this one.
            self.model.append(&batch);
            batches.push(batch);
        }
        self.model = before;
        let bytes: Vec<u8> = batches.iter().flat_map(BatchSpec::encode).collect();
        let info = self.log().append_as_follower(&bytes, i32::MAX, NOW).expect("an append").expect("batches");
        assert_eq!((info.first_offset.0, info.last_offset.0), (batches[0].base_offset, at - 1));
        batches.iter().for_each(|batch| self.model.append(batch));
    }

    fn mark(&mut self) {
        let known = self.model.producers();
        let Some((id, producer)) = known.iter().find(|(_, producer)| producer.open.is_some()) else { return };
        let is_commit = self.rng.once_in(2);
        let marker = BatchSpec {
            base_timestamp: NOW,
            partition_leader_epoch: self.epoch,
            ..BatchSpec::marker(self.model.end, *id, producer.epoch, is_commit, 0)
        };
        self.lead(&marker, AppendOrigin::Coordinator);
    }

    fn coordinate(&mut self) {
        let batches: Vec<BatchSpec> = (0..=self.below(4))
            .map(|number| {
                let key = vec![b'k'; 1 + self.rng.below(20) as usize];
                let value = (!self.rng.once_in(3)).then(|| vec![b'v'; self.rng.below(20) as usize]);
                BatchSpec {
                    base_timestamp: NOW + number,
                    partition_leader_epoch: self.epoch,
                    ..BatchSpec::single(self.model.end + number, key, value)
                }
            })
            .collect();
        let records = batches.iter().map(|batch| CoordinatorRecord {
            timestamp_ms: batch.base_timestamp,
            key: batch.records[0].key.as_deref().expect("a key"),
            value: batch.records[0].value.as_deref(),
        });
        let info = self.log().append_coordinator_records(records, self.epoch, NOW).expect("an append");
        let info = info.expect("records");
        assert_eq!(info.first_offset.0, self.model.end);
        batches.iter().for_each(|batch| self.model.append(batch));
    }

    /// An offset after a batch that can be read, the log start, or the end.
    fn boundary(&mut self) -> i64 {
        let Model { batches, start, end, .. } = &self.model;
        let (start, end) = (*start, *end);
        let boundaries =
            batches.iter().map(|batch| batch.last_offset() + 1).filter(|boundary| *boundary >= start);
        let boundaries: Vec<i64> = boundaries.chain([start, end]).collect();
        // Prefer recent boundaries.
        let from = boundaries.len() - boundaries.len().min(12);
        *self.rng.pick(&boundaries[from..])
    }

    fn truncate(&mut self) {
        let mut target = self.boundary();
        if self.truncates_anywhere && self.rng.once_in(3) {
            target = self.model.start + self.below(self.model.end - self.model.start + 3);
        }
        let changes = self.log().truncate_to(Offset(target), NOW).expect("truncated");
        assert_eq!(changes, target < self.model.end);
        self.model.truncate(target);
        assert!(self.log().recovery_point().0 <= self.model.end);
    }

    fn raise_start(&mut self) {
        let boundary = self.boundary();
        self.log().update_high_watermark(Offset(self.model.end)).expect("an offset");
        self.model.high_watermark = self.model.end;
        let moved = self.log().increment_log_start_offset(Offset(boundary)).expect("moved");
        assert_eq!(moved, boundary > self.model.start);
        if moved {
            self.model.raise_start(boundary);
        }
        let before = self.log().segments_count();
        let deleted = self.log().delete_old_segments(NOW).expect("deleted");
        assert_eq!(self.log().segments_count(), before - deleted.count());
    }

    fn reopen(&mut self, is_clean: bool) {
        let log = self.log.take().expect("an open log");
        if is_clean {
            log.close().expect("closed");
        }
        let from = LogState {
            recovery_point: log.recovery_point(),
            log_start_offset: Some(log.log_start_offset()),
            high_watermark: Some(log.high_watermark()),
            ..state(is_clean)
        };
        drop(log);
        let (log, report) = self.dir.open_as(&self.config, &from);
        assert!(!report.lost_records(), "{report:?}");
        assert_eq!(is_clean, report.segments.is_empty(), "{report:?}");
        let end = log.log_end_offset().0;
        // An epoch without a batch is forgotten.
        self.model.epochs.retain(|entry| entry[1] < end);
        let found = epochs(&log);
        if !is_clean && self.model.epochs.is_empty() && !found.is_empty() {
            // Like Kafka, recovery restores it from a batch below the log start that is still in its segment.
            assert!(self.model.readable().is_empty());
            let last = self.model.batches.last().expect("a batch");
            assert_eq!(found, [[i64::from(last.partition_leader_epoch), self.model.start]]);
            self.model.epochs = found;
        }
        if self.truncates_anywhere && end < self.model.end {
            // A log end in a gap between batches is not stored anywhere.
            let min = self.model.batches.last().map_or(self.model.start, |batch| batch.last_offset() + 1);
            assert!(end >= min.max(self.model.start));
            self.model.truncate(end);
        }
        self.log = Some(log);
    }

    fn check(&self, why: &str) {
        assert!(
            self.borrowed.iter().all(|(region, copy)| region[..] == copy[..]),
            "borrowed bytes changed, {why}"
        );
        let (log, model) = (self.log(), &self.model);
        let offsets = log.offsets();
        assert_eq!(offsets.log_end_offset.0, model.end, "end, {why}");
        assert_eq!(offsets.log_start_offset.0, model.start, "start, {why}");
        assert_eq!(offsets.high_watermark.0, model.high_watermark, "high watermark, {why}");
        assert_eq!(epochs(log), model.epochs, "epochs, {why}");
        assert!(batches_from(log, model.start) == model.readable(), "batches, {why}");
        let mut known = model.producers();
        for entry in producers(log) {
            let Some(expected) = known.remove(&entry.producer_id.0) else {
                panic!("{entry:?} has no batch in the log, {why}");
            };
            // The state of a producer with batches below the log start depends on the segment layout.
            if expected.since < model.start {
                continue;
            }
            let found = Producer {
                epoch: entry.producer_epoch,
                batch: entry.last_batch.map(|b| (b.last_sequence, b.last_offset.0, b.offset_delta)),
                time: entry.last_timestamp,
                coordinator_epoch: entry.coordinator_epoch,
                open: entry.current_txn_first_offset.map(|offset| offset.0),
                since: expected.since,
            };
            assert_eq!(found, expected, "producer {}, {why}", entry.producer_id.0);
        }
        assert!(known.values().all(|producer| producer.since < model.start), "{known:?}, {why}");
        assert_eq!(log.producer_state().map_end_offset().0, model.end, "map end, {why}");
    }
}

fn config(segment_bytes: u32, segment_index_bytes: u32, index_interval_bytes: u32) -> LogConfig {
    LogConfig { segment_bytes, segment_index_bytes, index_interval_bytes, ..every_batch() }
}

/// Small and large segments, small and large indexes, sparse and dense index entries.
fn configs() -> [LogConfig; 5] {
    [
        config(1000, 4096, 0),
        config(1000, 60, 0),
        config(4000, 4096, 300),
        config(1 << 20, 4096, 4096),
        config(1 << 20, 120, 100),
    ]
}

fn run(dir: Fixture, seed: u64, config: &LogConfig, steps: usize, anywhere: bool) -> Run {
    let mut run = Run::new(dir, seed, config.clone(), anywhere);
    for step in 0..steps {
        let before = run.counts.clone();
        run.step();
        run.borrow();
        let what = run.counts.iter().find(|(step, count)| before.get(*step) != Some(count));
        run.check(&format!("seed {seed}, step {step}, {what:?}, {config:?}"));
    }
    run
}

/// The reference model has no segments, so logs that match it also match each other.
#[test]
fn random_operations_match_the_model_under_all_segment_settings() {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for seed in 0..scaled(8, 40) {
        let mut models = Vec::new();
        for config in &configs() {
            let run = run(memory().0, seed, config, 150, false);
            run.counts.iter().for_each(|(step, count)| *counts.entry(step).or_default() += count);
            models.push((run.model.readable(), run.model.end));
        }
        assert!(models.windows(2).all(|pair| pair[0] == pair[1]), "seed {seed}");
    }
    assert_eq!(counts.len(), 15, "{counts:?}");
    assert!(counts.values().all(|count| *count > scaled(3, 20)), "{counts:?}");
}

#[test]
fn random_operations_with_truncation_inside_batches_match_the_model() {
    for seed in 100..scaled(105, 130) {
        for config in &configs() {
            run(memory().0, seed, config, 150, true);
        }
    }
}

#[test]
fn random_operations_on_the_file_system_match_the_model() {
    for seed in 200..scaled(202, 215) {
        for config in &configs() {
            run(on_disk(), seed, config, 80, true);
        }
    }
}
