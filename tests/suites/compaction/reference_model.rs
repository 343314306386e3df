//! Compares the cleaner with a reference model of Kafka's rules on random logs and settings, checking the log and its
//! invariants after each pass.
//!
//! For a long run: `REDRIVE_SEEDS=20000 REDRIVE_FIRST_SEED=1000 cargo test --release -p redrive-tests --test compaction
//! reference_model:: -- --nocapture`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use redrive::compaction::Cleaner;
use redrive::log::{Log, LogConfig, LogState};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, epochs, memory, state};
use redrive_tests::models::compaction::{AbortEntry, ParsedBatch, PassInput, clean, parse};

use crate::harness::notation::with_map_for;
use crate::harness::random_log::{
    Consumed, RandomWriter, aborted, difference, pass_input, random_config, range_from, segments, view,
};

const COMMITTED: Isolation = Isolation::ReadCommitted;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// Invariants that any cleaner must preserve.
struct Before {
    offsets: [i64; 4],
    epochs: Vec<Vec<i64>>,
    consumed: Vec<Consumed>,
    producers: BTreeMap<i64, ProducerPosition>,
}

/// Epoch of a producer; last sequence and last offset of its newest batch.
type ProducerPosition = (i16, Option<(i32, i64)>);

fn producers(log: &Log) -> BTreeMap<i64, ProducerPosition> {
    let producers = log.producer_state();
    let position = producers.entries().map(|entry| {
        let last = entry.last_batch().map(|last| (last.metadata.last_sequence, last.metadata.last_offset.0));
        (entry.producer_id().0, (entry.producer_epoch(), last))
    });
    position.collect()
}

impl Before {
    fn new(log: &Log) -> Self {
        Self {
            offsets: [
                log.log_start_offset(),
                log.high_watermark(),
                log.last_stable_offset(),
                log.log_end_offset(),
            ]
            .map(|offset| offset.0),
            epochs: epochs(log),
            consumed: view(log, log.log_start_offset().0, COMMITTED),
            producers: producers(log),
        }
    }

    /// Checks that consumers lose only superseded records, records without a key, and expired tombstones.
    fn check_view(&self, log: &Log, pass: &PassInput, end_offset: i64) {
        let consumed = view(log, self.offsets[0], COMMITTED);
        let (old, new): (BTreeSet<_>, BTreeSet<_>) =
            (self.consumed.iter().collect(), consumed.iter().collect());
        assert_eq!(new.difference(&old).next(), None, "nothing is new");
        let horizons: BTreeMap<i64, i64> = pass.segments.iter().flat_map(|(_, bytes)| parse(bytes)).fold(
            BTreeMap::new(),
            |mut horizons, batch| {
                let horizon = batch.horizon().unwrap_or(i64::MAX);
                horizons.extend(batch.records.iter().map(|record| (record.offset, horizon)));
                horizons
            },
        );
        for record @ (offset, key, value) in old.difference(&new) {
            let has_successor =
                || old.iter().any(|(later, other, _)| later > offset && *later < end_offset && other == key);
            let is_due = value.is_none() && horizons[offset] <= pass.now_ms;
            assert!(*offset < end_offset, "{record:?} is gone, the end was {end_offset}");
            assert!(key.is_none() || is_due || has_successor(), "{record:?} is gone");
        }
        for from in self.offsets[0]..=self.offsets[3] {
            let expected: Vec<Consumed> =
                consumed.iter().filter(|(offset, ..)| *offset >= from).cloned().collect();
            assert_eq!(view(log, from, COMMITTED), expected, "from {from}");
        }
    }

    fn check(&self, log: &Log, pass: &PassInput, end_offset: i64) {
        let now = Self::new(log);
        assert_eq!((now.offsets, &now.epochs), (self.offsets, &self.epochs));
        assert_eq!(now.producers, self.producers);
        self.check_view(log, pass, end_offset);
        assert_eq!(log.check_transaction_indexes(Offset(0)).expect("a check"), [], "wrong indexes");
    }

    /// Checks that recovery from the segments alone yields the same producers and committed records.
    fn check_rebuilt(&self, dir: &Fixture, log: &Log) {
        let copy = copy_of(dir, &[".snapshot", ".txnindex", ".index", ".timeindex", "abort-counts"]);
        let from = LogState {
            log_start_offset: Some(log.log_start_offset()),
            high_watermark: Some(log.high_watermark()),
            // No producer expires, even if its latest record or marker, and so its timestamp, was removed.
            now_ms: 0,
            ..state(false)
        };
        let (rebuilt, report) = copy.open_as(&log.config(), &from);
        assert!(!report.lost_records(), "{report:?}");
        let offsets = [rebuilt.log_start_offset(), rebuilt.high_watermark(), rebuilt.last_stable_offset()];
        assert_eq!(offsets.map(|offset| offset.0), self.offsets[..3]);
        assert_eq!(rebuilt.log_end_offset().0, self.offsets[3]);
        let consumed = view(log, self.offsets[0], COMMITTED);
        assert_eq!(view(&rebuilt, self.offsets[0], COMMITTED), consumed);
        let batches: Vec<ParsedBatch> = segments(log).iter().flat_map(|(_, bytes)| parse(bytes)).collect();
        let rebuilt = producers(&rebuilt);
        for (id, position) in &self.producers {
            let is_found = match position.1 {
                // State below the log start offset may be dropped.
                Some((_, last)) => last >= self.offsets[0],
                // An emptied marker does not restore its producer's epoch, as in Kafka.
                None => batches.iter().rfind(|batch| batch.header.producer_id == *id).is_some_and(|batch| {
                    !batch.records.is_empty() && batch.header.base_offset >= self.offsets[0]
                }),
            };
            let found = rebuilt.get(id).map(|found| match position.1 {
                Some(_) => *found,
                // The log may still hold a batch from before the producer expired.
                None => (found.0, None),
            });
            assert!(!is_found || found == Some(*position), "producer {id} was {position:?} and is {found:?}");
        }
    }
}

/// Copies a log's files, except those with these suffixes.
fn copy_of(dir: &Fixture, without: &[&str]) -> Fixture {
    let copy = memory().0;
    for (name, bytes) in dir.files() {
        if !without.iter().any(|suffix| name.ends_with(suffix)) && !name.ends_with(".deleted") {
            copy.put(name, &bytes);
        }
    }
    copy
}

struct Run {
    dir: Fixture,
    log: Log,
    writer: RandomWriter,
    first_dirty: i64,
    counts: BTreeMap<&'static str, usize>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut writer = RandomWriter::new(seed);
        let (dir, config) = (memory().0, random_config(&mut writer.rng));
        let log = dir.open(&config);
        Self { dir, log, writer, first_dirty: 0, counts: BTreeMap::new() }
    }

    fn config(&self) -> LogConfig {
        self.log.config()
    }

    fn count(&mut self, context: &'static str, happened: bool) {
        *self.counts.entry(context).or_default() += usize::from(happened);
    }

    /// Simulates the activity between two passes.
    fn write_and_advance(&mut self) {
        let batches = *self.writer.rng.pick(&[0, 10, 40]);
        self.writer.write(&self.log, batches);
        let (high_watermark, end) = (self.log.high_watermark().0, self.log.log_end_offset().0);
        let rng = &mut self.writer.rng;
        match rng.below(4) {
            0 => {
                let to = high_watermark + rng.below((end - high_watermark + 1) as u64) as i64;
                self.log.update_high_watermark(Offset(to)).expect("an offset");
            }
            1 => {
                self.log.update_high_watermark(Offset(end)).expect("an offset");
            }
            _ => self.writer.settle(&self.log),
        }
        let rng = &mut self.writer.rng;
        self.writer.now_ms += *rng.pick(&[0, 1000, 30_000, 50_000, 90_000]);
        let expired = rng.once_in(3) && self.log.remove_expired_producers(self.writer.now_ms) > 0;
        let starts_inside = rng.once_in(6);
        if starts_inside {
            let (start, stable) = (self.log.log_start_offset().0, self.log.last_stable_offset().0);
            let to = start + rng.below(((stable - start) / 3 + 1) as u64) as i64;
            self.log.increment_log_start_offset(Offset(to)).expect("an offset");
            if rng.once_in(2) {
                self.log.delete_old_segments(self.writer.now_ms).expect("deleted");
            }
        }
        self.count("producers expired", expired);
        self.count("log start moved", starts_inside);
    }

    fn pass(&mut self) {
        let start = self.log.log_start_offset().0;
        let rng = &mut self.writer.rng;
        // A checkpoint may be lost.
        let dirty =
            if rng.once_in(6) { rng.below(self.first_dirty as u64 + 1) as i64 } else { self.first_dirty };
        let range = range_from(&self.log, dirty.max(start));
        if range.first_dirty_offset >= range.first_uncleanable_offset {
            return;
        }
        let keys_max = *rng.pick(&[1, 2, 5, 10, 1000, 1000]);
        let now_ms = self.writer.now_ms;
        let pass = pass_input(&self.log, range, now_ms, keys_max);
        let before = Before::new(&self.log);
        let expected = clean(&pass);
        let mut cleaner = Cleaner::new(&with_map_for(keys_max)).expect("a cleaner");
        let report = cleaner.clean(&self.log, range, now_ms, &|_| ControlFlow::Continue(())).expect("a pass");
        if let Some(difference) = difference(&self.log, &expected.batches) {
            panic!("{difference}\n{range:?}, {keys_max} keys, now {now_ms}, {:?}", pass.last_records);
        }
        assert_eq!(report.end_offset.0, expected.end_offset);
        // A segment is not rewritten just to drop a redundant index entry. The entry is removed with its marker.
        let is_redundant = |[id, first, marker, _]: &AbortEntry| {
            let of_it =
                |batch: &&ParsedBatch| batch.header.producer_id == *id && batch.last_offset() >= *first;
            let retained: Vec<ParsedBatch> =
                expected.batches.iter().flat_map(|batch| parse(&batch.bytes)).collect();
            let mut of_it = retained.iter().filter(of_it);
            of_it.next().is_some_and(|batch| batch.last_offset() == *marker && batch.horizon().is_some())
        };
        let (entries, mut spared) = (aborted(&self.log), 0);
        let entries = entries.into_iter().filter(|entry| {
            let is_spared = !expected.aborted.contains(entry) && is_redundant(entry);
            spared += usize::from(is_spared);
            !is_spared
        });
        assert_eq!(entries.collect::<Vec<_>>(), expected.aborted);
        assert!(spared < 3, "{spared} entries of transactions without data");
        before.check(&self.log, &pass, expected.end_offset);
        if self.writer.rng.once_in(3) {
            before.check_rebuilt(&self.dir, &self.log);
        }
        self.first_dirty = expected.end_offset;
        let bytes: usize = pass.segments.iter().map(|(_, bytes)| bytes.len()).sum();
        let retained: usize = segments(&self.log).iter().map(|(_, bytes)| bytes.len()).sum();
        self.count("passes", true);
        self.count("passes that removed something", retained < bytes);
        self.count("passes with a full map", report.end_offset < range.first_uncleanable_offset);
        self.count(
            "passes with a high watermark below the end",
            self.log.high_watermark() < self.log.log_end_offset(),
        );
        self.count("merged segments", report.replaced > report.written);
        let emptied = expected.batches.iter().any(|batch| batch.bytes.len() == 61);
        self.count("emptied batches", emptied);
        self.count("recompressed batches", expected.batches.iter().any(|batch| batch.is_recompressed));
    }
}

#[test]
fn every_pass_on_a_random_log_matches_the_model() {
    let (first, seeds) = (setting("REDRIVE_FIRST_SEED", 0), setting("REDRIVE_SEEDS", 60));
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for seed in first..first + seeds {
        let _seed = SeedOnPanic(seed);
        let mut run = Run::new(seed);
        for _ in 0..6 {
            run.write_and_advance();
            run.pass();
        }
        assert!(run.config().check().is_ok());
        run.counts.iter().for_each(|(context, count)| *counts.entry(context).or_default() += count);
    }
    println!("seeds {first}..{}: {counts:?}", first + seeds);
    assert!(counts.values().all(|count| *count as u64 * 10 > seeds), "{counts:?}");
}

/// Prints the seed if the test panics.
struct SeedOnPanic(u64);

impl Drop for SeedOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}", self.0);
        }
    }
}
