//! Tables of random logs and of real ones, against reference models.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use redrive::compaction::Cleaner;
use redrive::internals::{TableCheckpoint, TableSettings, TableSnapshot};
use redrive::io::FileSystem;
use redrive::log::{Log, LogConfig};
use redrive::log_dir::LogDir;
use redrive::replay::{CpuPath, IoChoice};
use redrive::{Isolation, Offset};
use redrive_tests::harness::log::{
    Fixture, NOW, cleanable_from, every_batch, follow, memory, on_disk, with_map_for,
};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, Rng, TRANSACTIONAL};
use redrive_tests::scale::{scaled, seeds};
use redrive_tests::{corpus, vectors};

use super::model::{Model, append, checkpointed, key, keyed, settings};
use crate::support::HEADER_BYTES;

#[derive(Clone, Copy)]
enum BatchKind {
    Marker,
    /// One in three has lost its records to compaction. The others are transactional.
    SometimesEmptied,
    Transactional,
    Plain,
}

/// What happens to the log after some appends.
#[derive(Clone, Copy)]
enum LogEvent {
    Roll,
    Truncation,
    NewLogStart,
    Nothing,
}

/// What happens to the table after it has caught up.
#[derive(Clone, Copy)]
enum TableEvent {
    Checkpoint,
    Load,
    Nothing,
}

/// When a snapshot is compared with the model.
#[derive(Clone, Copy)]
enum Check {
    AtTheEnd,
    Now,
    Never,
}

/// A log, and the batches that it holds.
struct History {
    rng: Rng,
    log: Log,
    batches: Vec<BatchSpec>,
    keys: u64,
    codecs: Vec<Codec>,
}

impl History {
    fn new(seed: u64, dir: &Fixture) -> Self {
        let mut rng = Rng::new(seed);
        let index_interval_bytes = *rng.pick(&[0, 700, 1 << 20]);
        let log =
            dir.open(&LogConfig { index_interval_bytes, segment_index_bytes: 1 << 16, ..every_batch() });
        let keys = *rng.pick(&[5, 200, 5000]);
        let codec_sets: [&[Codec]; 3] = [&[Codec::None], &[Codec::None, Codec::Lz4], &Codec::ALL];
        let codecs = codec_sets[seed as usize % 3].to_vec();
        Self { rng, log, batches: Vec::new(), keys, codecs }
    }

    /// Keys have lengths around those of a varint, a vector and a block. Many differ only in their last byte or their length.
    fn key(&mut self) -> Vec<u8> {
        let number = self.rng.below(self.keys);
        let paddings = [0, 0, 0, 1, 18, 30, 31, 61, 62, 63, 126, 127, 1100];
        let mut key = vec![0; paddings[number as usize % paddings.len()]];
        key.extend((number as u16 / paddings.len() as u16).to_be_bytes());
        if number == 0 { Vec::new() } else { key }
    }

    fn record(&mut self, offset_delta: i32) -> RecordSpec {
        let key = (!self.rng.once_in(30)).then(|| self.key());
        let len = if self.rng.once_in(200) { 9000 } else { *self.rng.pick(&[0, 1, 20, 63, 64, 200]) };
        let value = (!self.rng.once_in(6)).then(|| vec![self.rng.draw() as u8; len]);
        let header = (b"trace".to_vec(), self.rng.once_in(2).then(|| vec![7; 3]));
        RecordSpec {
            attributes: 0,
            timestamp_delta: *self.rng.pick(&[0, 0, 0, 70, -5, 1 << 22, 1 << 30, 1 << 36]),
            offset_delta,
            key,
            value,
            headers: if self.rng.once_in(10) { vec![header] } else { Vec::new() },
        }
    }

    fn data_batch(&mut self, base_offset: i64) -> BatchSpec {
        let offset_stride = *self.rng.pick(&[1, 1, 1, 3, 5000, 1 << 20]);
        let count = *self.rng.pick(&[1, 1, 2, 10, 80]);
        let records = (0..count).map(|number| self.record(number * offset_stride)).collect();
        BatchSpec { base_offset, codec: *self.rng.pick(&self.codecs), records, ..BatchSpec::default() }
    }

    fn append(&mut self) {
        let gap = if self.rng.once_in(10) { *self.rng.pick(&[1, 100, 1 << 31]) } else { 0 };
        let base_offset = self.log.log_end_offset().0 + gap;
        let producer_id = self.rng.below(3) as i64;

        let kinds = [
            (BatchKind::Marker, 4),
            (BatchKind::SometimesEmptied, 1),
            (BatchKind::Transactional, 3),
            (BatchKind::Plain, 4),
        ];
        let batch = match self.rng.pick_weighted(&kinds) {
            BatchKind::Marker => BatchSpec::marker(base_offset, producer_id, 0, !self.rng.once_in(3), 0),
            BatchKind::SometimesEmptied if self.rng.once_in(3) => BatchSpec::emptied(base_offset, 3),
            BatchKind::SometimesEmptied | BatchKind::Transactional => BatchSpec {
                attributes: TRANSACTIONAL,
                producer_id,
                producer_epoch: 0,
                base_sequence: 0,
                ..self.data_batch(base_offset)
            },
            BatchKind::Plain => self.data_batch(base_offset),
        };

        follow(&self.log, std::slice::from_ref(&batch));
        self.batches.push(batch);
    }

    /// The base offset of some batch from the log start offset on, or the log end offset.
    fn boundary(&mut self) -> Offset {
        let back = self.rng.below(8) as usize;
        let batch = self
            .batches
            .iter()
            .rev()
            .nth(back)
            .filter(|batch| batch.base_offset >= self.log.log_start_offset().0);
        batch.map_or(self.log.log_end_offset(), |batch| Offset(batch.base_offset))
    }

    /// Appends some batches, applies a [`LogEvent`], and raises the high watermark, usually to the log end.
    fn step(&mut self) {
        for _ in 0..*self.rng.pick(&[1, 2, 4, 25]) {
            self.append();
        }

        let events = [
            (LogEvent::Roll, 3),
            (LogEvent::Truncation, 1),
            (LogEvent::NewLogStart, 1),
            (LogEvent::Nothing, 11),
        ];
        match self.rng.pick_weighted(&events) {
            LogEvent::Roll => drop(self.log.roll(NOW).expect("a roll")),
            LogEvent::Truncation => {
                let end = self.boundary();
                self.log.truncate_to(end, NOW).expect("a truncation");
                self.batches.retain(|batch| batch.base_offset < end.0);
            }
            LogEvent::NewLogStart => {
                // The new log start offset may be inside a batch.
                let start = self.log.log_start_offset().0 + self.rng.below(100) as i64;
                let start = Offset(start).min(self.log.last_stable_offset());
                self.log.increment_log_start_offset(start).expect("a log start offset");
            }
            LogEvent::Nothing => {}
        }

        let replicated = if self.rng.once_in(4) { self.boundary() } else { self.log.log_end_offset() };
        self.log.update_high_watermark(replicated.max(self.log.high_watermark())).expect("a high watermark");
    }

    fn settings(&mut self) -> TableSettings {
        let mut settings = settings(*self.rng.pick(&[1, 1, 3]));
        let paths: Vec<CpuPath> = CpuPath::ALL.into_iter().filter(|path| path.is_supported()).collect();
        settings.cpu = *self.rng.pick(&paths);
        settings.io = *self.rng.pick(&[IoChoice::Auto, IoChoice::Pread]);
        settings.isolation = *self.rng.pick(&[Isolation::ReadCommitted, Isolation::ReadUncommitted]);
        settings.chunk_bytes = *self.rng.pick(&[HEADER_BYTES, 2000, 1 << 20]);
        settings.cache_bytes = *self.rng.pick(&[0, 20_000, 1 << 24]);
        settings
    }
}

#[test]
fn random_histories_give_the_tables_of_the_model() {
    let mut resumed = 0;
    let mut reloaded = 0;
    for seed in seeds(0, scaled(12, 600)) {
        let dir = if seed % 4 == 0 { on_disk() } else { memory().0 };
        let mut history = History::new(seed, &dir);
        let checkpoint = TableCheckpoint { storage: Arc::clone(&dir.storage), path: dir.path("table") };
        let mut settings = history.settings();
        settings.checkpoint = Some(checkpoint.clone());
        let mut table = TableSnapshot::load(&history.log, &settings).expect("an empty table");

        let mut kept = Vec::new();
        for step in 0..24 {
            let what = format!("seed {seed}, step {step}");
            history.step();
            let log = &history.log;
            let model = Model::of(&history.batches, log, settings.isolation);
            if table.is_current(log) {
                model.check(&table, &what);
            }

            reloaded += usize::from(table.is_outdated(log));
            table = table.catch_up(log).expect(&what);
            assert!(table.is_current(log), "{what}");

            let events = [(TableEvent::Checkpoint, 1), (TableEvent::Load, 1), (TableEvent::Nothing, 4)];
            match history.rng.pick_weighted(&events) {
                TableEvent::Checkpoint => drop(table.write_checkpoint(&checkpoint).expect(&what)),
                TableEvent::Load => {
                    table = TableSnapshot::load(log, &settings).expect(&what);
                    resumed += usize::from(table.checkpoint().is_used);
                }
                TableEvent::Nothing => {}
            }

            // Some snapshots are first read after everything else has happened to their log.
            match history.rng.pick_weighted(&[(Check::AtTheEnd, 1), (Check::Now, 2), (Check::Never, 3)]) {
                Check::AtTheEnd => kept.push((table.clone(), model, what)),
                Check::Now => model.check(&table, &what),
                Check::Never => {}
            }
        }
        kept.iter().for_each(|(table, model, what)| model.check(table, what));

        // Loads with other settings, and without the checkpoint, also equal the model.
        for _ in 0..2 {
            let settings = history.settings();
            let table = TableSnapshot::load(&history.log, &settings).expect("a table");
            Model::of(&history.batches, &history.log, settings.isolation)
                .check(&table, &format!("seed {seed}: {settings:?}"));
        }
    }
    assert!(resumed >= 5 && reloaded >= 5, "{resumed} loads from a checkpoint, {reloaded} reloads");
}

#[test]
fn threads_that_grow_one_table_lose_no_update() {
    for codecs in [[Codec::None; 2], [Codec::Lz4; 2], [Codec::None, Codec::Zstd]] {
        let dir = memory().0;
        let log = dir.open(&LogConfig { segment_bytes: 200_000, ..every_batch() });
        let mut rng = Rng::new(1);
        let batch = |number: i64| {
            let codec = *rng.pick(&codecs);
            keyed(200 * number, codec, (0..200).map(|_| rng.below(20_000) as i64))
        };
        let batches: Vec<BatchSpec> = (0..200).map(batch).collect();
        append(&log, &batches);

        let mut settings = settings(4);
        settings.chunk_bytes = 4000;
        // The first table takes a small part of the budget, so it grows several times.
        settings.memory_budget = Some(if codecs == [Codec::None; 2] { 500_000 } else { 1_300_000 });
        let table = TableSnapshot::load(&log, &settings).expect("a table");
        Model::of(&batches, &log, Isolation::ReadCommitted).check(&table, &format!("{codecs:?}"));
    }
}

#[test]
fn compaction_outdates_a_snapshot_and_changes_no_value() {
    let dir = on_disk();
    let log = dir.open(&every_batch());
    let batches: Vec<BatchSpec> = (0..12)
        .map(|number| keyed(10 * number, Codec::ALL[number as usize % 6], number..number + 10))
        .collect();
    for pair in batches.chunks(2) {
        append(&log, pair);
        log.roll(NOW).expect("a roll");
    }

    let model = Model::of(&batches, &log, Isolation::ReadCommitted);
    let before = TableSnapshot::load(&log, &settings(1)).expect("a table");
    let mut cleaner = Cleaner::new(&with_map_for(100)).expect("a cleaner");
    cleaner.clean(&log, cleanable_from(&log, 0), NOW, &|_| ControlFlow::Continue(())).expect("a pass");
    log.remove_deleted(i64::MAX).expect("the old segments are removed");

    assert!(before.is_outdated(&log));
    assert!(!before.is_current(&log));
    model.check(&before, "the old snapshot");

    // The batches have the keys 0 to 20, and compaction has left one record of each.
    let after = before.catch_up(&log).expect("a table");
    assert_eq!(after.counts().records, 21);
    for number in 0..21 {
        assert_eq!(after.get(&key(number)).expect("a lookup"), before.get(&key(number)).expect("a lookup"));
    }
}

/// The last value of each key that a consumer reads, without deleted keys. `None` if the consumer fails.
fn last_values(log: &Log, isolation: Isolation) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut values = BTreeMap::new();
    let mut records = log.records(Offset(0), isolation);
    while let Some(record) = records.next().ok()? {
        let Some(key) = record.key else { continue };
        match record.value {
            Some(value) => values.insert(key.to_vec(), value.to_vec()),
            None => values.remove(key),
        };
    }
    Some(values)
}

#[test]
fn every_partition_of_the_corpus_gives_the_last_values_of_a_consumer() {
    let mut keys = 0;
    for path in corpus::cases().iter().flat_map(|case| &case.data_dirs) {
        let Ok(dir) = LogDir::open(Arc::new(FileSystem), path) else { continue };
        for partition in dir.partitions().iter().step_by(scaled(5, 1)) {
            let Ok(copy) = dir.open_log(partition) else { continue };
            for isolation in [Isolation::ReadCommitted, Isolation::ReadUncommitted] {
                let Some(expected) = last_values(&copy.log, isolation) else { continue };

                let mut settings = settings(1);
                settings.isolation = isolation;
                let what = format!("{}, {isolation:?}", partition.path.display());
                let records = TableSnapshot::load(&copy.log, &settings).expect(&what).records().expect(&what);
                let entries = records.map(|record| record.expect(&what));
                let found: BTreeMap<_, _> =
                    entries.map(|record| (record.key().to_vec(), record.value().to_vec())).collect();
                assert!(found == expected, "{what}");
                keys += found.len();
            }
        }
    }
    assert!(keys > 1000, "{keys} keys");
}

#[test]
fn messages_of_old_formats_give_the_records_that_kafka_decodes() {
    let mut keys = 0;
    for vector in vectors::list("legacy_messages") {
        let dir = memory().0;
        let log = dir.open(&every_batch());
        log.append_as_follower(&vectors::bytes(vector, "hex").expect("a message"), 0, NOW)
            .expect("an append");
        log.update_high_watermark(log.log_end_offset()).expect("a high watermark");

        let settings = checkpointed(&dir, &log);

        let table = TableSnapshot::load(&log, &settings).expect("a table");
        assert_eq!(table.checkpoint().rejected, None);
        let records = vector["decoded"]["records"].as_array().expect("records");
        let entries = records.iter().filter_map(|record| Some((vectors::bytes(record, "key_hex")?, record)));
        for (key, expected) in entries.collect::<BTreeMap<_, _>>() {
            assert_eq!(
                table.get(&key).expect("a lookup").as_deref(),
                vectors::bytes(expected, "value_hex").as_deref()
            );
            let offset = table.latest(&key).expect("a lookup").map(|record| record.offset().0);
            assert_eq!(offset, expected["offset"].as_i64());
            keys += 1;
        }
    }
    assert!(keys >= 4, "{keys} keys");
}
