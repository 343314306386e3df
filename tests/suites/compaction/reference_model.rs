//! Compares the cleaner with a reference model of Kafka's rules on random logs and settings, checking the log and its
//! invariants after each pass.
//!
//! A [`Run`] alternates between random writes and a pass. Each pass must give the model's batches. It must also preserve
//! what [`BeforePass`] has captured, which would expose a mistake that the cleaner and the model share.
//!
//! For a long run: `REDRIVE_SEEDS=20000 REDRIVE_FIRST_SEED=1000 cargo test --release -p redrive-tests --test compaction
//! reference_model:: -- --nocapture`.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::{LogState, vary_thresholds};
use redrive::log::{Log, LogOffsets};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, NOW, epochs, memory, state, with_map_for};
use redrive_tests::isolation::ran_in_child;
use redrive_tests::logs::BatchSpec;
use redrive_tests::models::compaction::{AbortEntry, PassInput, RetainedBatch, clean, parse};
use redrive_tests::models::partition::Shown;
use redrive_tests::scale::{scaled, seeds};
use redrive_tests::workload::{Kind, Operation, Outcome, Workload};

use crate::harness::random_log::{
    ProducerPosition, WRITES, aborted, consume, difference, pass_input, producers, random_config,
    random_workload, segments,
};
use crate::harness::{UNCLEAN_SHUTDOWN, notation};

const COMMITTED: Isolation = Isolation::ReadCommitted;
/// The size of a batch without records.
const BATCH_HEADER_BYTES: usize = 61;

/// The state of a log before a pass. Its methods check what any correct cleaner preserves of it.
struct BeforePass {
    offsets: LogOffsets,
    epochs: Vec<Vec<i64>>,
    /// The offset, key and value of each record that a read_committed consumer sees.
    consumed: Vec<Shown>,
    producers: BTreeMap<i64, ProducerPosition>,
}

impl BeforePass {
    fn new(log: &Log) -> Self {
        Self {
            offsets: log.offsets(),
            epochs: epochs(log),
            consumed: consume(log, log.log_start_offset().0, COMMITTED),
            producers: producers(log),
        }
    }

    /// Checks that consumers lose only superseded records, records without a key, and expired tombstones.
    fn check_consumers(&self, log: &Log, pass: &PassInput, end_offset: i64) {
        let consumed = consume(log, self.offsets.log_start_offset.0, COMMITTED);
        let old = BTreeSet::from_iter(&self.consumed);
        let new = BTreeSet::from_iter(&consumed);
        assert_eq!(new.difference(&old).next(), None, "nothing is new");

        // Each record's delete horizon, by offset.
        let mut horizons = BTreeMap::new();
        for batch in pass.segments.iter().flat_map(|(_, bytes)| parse(bytes)) {
            let horizon = batch.horizon().unwrap_or(i64::MAX);
            horizons.extend(batch.records.iter().map(|record| (record.offset, horizon)));
        }

        for record @ (offset, key, value) in old.difference(&new) {
            let has_successor =
                || old.iter().any(|(later, other, _)| later > offset && *later < end_offset && other == key);
            let is_expired_tombstone = value.is_none() && horizons[offset] <= pass.now_ms;
            assert!(*offset < end_offset, "{record:?} is gone, the end was {end_offset}");
            assert!(key.is_none() || is_expired_tombstone || has_successor(), "{record:?} is gone");
        }

        // A consumer sees the same records wherever it starts.
        for from in self.offsets.log_start_offset.0..=self.offsets.log_end_offset.0 {
            let expected: Vec<Shown> =
                consumed.iter().filter(|(offset, ..)| *offset >= from).cloned().collect();
            assert_eq!(consume(log, from, COMMITTED), expected, "from {from}");
        }
    }

    fn check(&self, log: &Log, pass: &PassInput, end_offset: i64) {
        let now = Self::new(log);
        assert_eq!(now.offsets, self.offsets);
        assert_eq!(now.epochs, self.epochs);
        assert_eq!(now.producers, self.producers);
        self.check_consumers(log, pass, end_offset);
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
            ..state(UNCLEAN_SHUTDOWN)
        };
        let (rebuilt, report) = copy.open_as(&log.config(), &from);
        assert!(!report.lost_records(), "{report:?}");
        assert_eq!(rebuilt.offsets(), self.offsets);
        let consumed = consume(log, self.offsets.log_start_offset.0, COMMITTED);
        assert_eq!(consume(&rebuilt, self.offsets.log_start_offset.0, COMMITTED), consumed);
        self.check_rebuilt_producers(log, &rebuilt);
    }

    /// Checks that the compacted log still has the batches from which recovery learns each producer's position.
    fn check_rebuilt_producers(&self, log: &Log, rebuilt: &Log) {
        let batches = notation::batches(log);
        let rebuilt = producers(rebuilt);
        for (id, position) in &self.producers {
            let must_survive = match position.last_batch {
                // State below the log start offset may be dropped.
                Some(last) => last.offset >= self.offsets.log_start_offset.0,
                // The producer's state comes from a marker alone.
                None => batches
                    .iter()
                    .rfind(|batch| batch.header.producer_id == *id)
                    .is_some_and(|batch| batch.header.base_offset >= self.offsets.log_start_offset.0),
            };
            let found = rebuilt.get(id).map(|found| match position.last_batch {
                Some(_) => *found,
                // The log may still hold a batch from before the producer expired.
                None => ProducerPosition { last_batch: None, ..*found },
            });
            assert!(
                !must_survive || found == Some(*position),
                "producer {id} was {position:?} and is {found:?}"
            );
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

/// How the high watermark moves before a pass.
#[derive(Clone, Copy)]
enum Replication {
    Partial,
    Full,
    /// See [`Workload::settle`].
    Settled,
}

/// The log of one seed, and how often it has met each situation that the test must cover.
struct Run {
    dir: Fixture,
    log: Log,
    workload: Workload,
    counts: BTreeMap<&'static str, usize>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut workload = random_workload(seed);
        let (dir, _) = memory();
        let config = random_config(&mut workload.generator.rng);
        let log = dir.open(&config);
        Self { dir, log, workload, counts: BTreeMap::new() }
    }

    fn count(&mut self, situation: &'static str, happened: bool) {
        *self.counts.entry(situation).or_default() += usize::from(happened);
    }

    /// Draws and runs an operation.
    fn perform(&mut self, kind: Kind) -> Outcome {
        let operation = self.workload.draw_kind(&self.log, kind).expect("an operation");
        self.workload.run(&self.log, &operation)
    }

    /// Simulates the activity between two passes.
    fn write_and_advance(&mut self) {
        let writes = *self.workload.generator.rng.pick(&[0, 11, 45]);
        self.workload.run_some(&self.log, &WRITES, writes);
        let choices = [Replication::Partial, Replication::Full, Replication::Settled, Replication::Settled];
        match *self.workload.generator.rng.pick(&choices) {
            Replication::Partial => _ = self.perform(Kind::RaiseHighWatermark),
            Replication::Full => _ = self.perform(Kind::Replicate),
            Replication::Settled => self.workload.settle(&self.log),
        }

        self.perform(Kind::AdvanceClock);
        let expired = self.workload.generator.rng.once_in(3)
            && matches!(self.perform(Kind::ExpireProducers), Outcome::Expired(1..));
        let moves_log_start = self.workload.generator.rng.once_in(6);
        if moves_log_start {
            self.perform(Kind::DeleteStable);
        }
        self.count("producers expired", expired);
        self.count("log start moved", moves_log_start);
    }

    /// Compares the transaction indexes with the model's entries. `retained` are the model's batches.
    fn check_aborted(&self, expected: &[AbortEntry], retained: &[RetainedBatch]) {
        // An entry is redundant if only the marker of its transaction is left, with a delete horizon. The model drops such an
        // entry. The cleaner does not rewrite a segment just for that, and removes the entry together with the marker.
        let is_redundant = |[id, first, marker, _]: &AbortEntry| {
            let mut batches = retained.iter().flat_map(|batch| parse(&batch.bytes));
            let first_left =
                batches.find(|batch| batch.header.producer_id == *id && batch.last_offset() >= *first);
            first_left.is_some_and(|batch| batch.last_offset() == *marker && batch.horizon().is_some())
        };
        let (spared, needed): (Vec<_>, Vec<_>) = aborted(&self.log)
            .into_iter()
            .partition(|entry| !expected.contains(entry) && is_redundant(entry));
        assert_eq!(needed, expected);
        assert!(spared.len() < 3, "entries of transactions without data: {spared:?}");
    }

    /// Runs a pass on the log and on the model, and compares the results.
    fn pass(&mut self) {
        let drawn = self.workload.draw_kind(&self.log, Kind::Compact);
        let Some(operation @ Operation::Compact { range, keys_max }) = drawn else { return };
        let now_ms = self.workload.generator.now_ms;
        let pass = pass_input(&self.log, range, now_ms, keys_max);
        let before = BeforePass::new(&self.log);
        let expected = clean(&pass);

        let Outcome::Compacted(report) = self.workload.run(&self.log, &operation) else {
            panic!("no report")
        };
        if let Some(difference) = difference(&self.log, &expected.batches) {
            panic!("{difference}\n{range:?}, {keys_max} keys, now {now_ms}, {:?}", pass.last_records);
        }
        assert_eq!(report.end_offset.0, expected.end_offset);
        self.check_aborted(&expected.aborted, &expected.batches);
        before.check(&self.log, &pass, expected.end_offset);
        if self.workload.generator.rng.once_in(3) {
            before.check_rebuilt(&self.dir, &self.log);
        }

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
        let emptied = expected.batches.iter().any(|batch| batch.bytes.len() == BATCH_HEADER_BYTES);
        self.count("emptied batches", emptied);
        self.count("recompressed batches", expected.batches.iter().any(|batch| batch.is_recompressed));
    }
}

#[test]
fn every_pass_on_a_random_log_matches_the_model() {
    check_random_logs(|| {});
}

/// Lowered thresholds divide these small segments into parts, which several threads then read.
#[test]
fn a_pass_in_many_parts_on_several_threads_matches_the_model() {
    if ran_in_child() {
        return;
    }
    let mut thresholds = 0;
    check_random_logs(|| {
        // One threshold shrinks the key map, which the model would have to know.
        loop {
            thresholds += 1;
            vary_thresholds(thresholds);
            if has_whole_key_map() {
                break;
            }
        }
    });
}

fn has_whole_key_map() -> bool {
    const KEYS: usize = 30;
    let log = memory().0.open(&notation::compacted());
    for key in 0..KEYS {
        notation::append(&log, &BatchSpec::single(key as i64, key.to_string().into_bytes(), Some(vec![])));
    }
    notation::seal(&log);
    notation::clean(&log, &with_map_for(KEYS), 0, NOW).expect("a pass").keys == KEYS
}

/// Checks six passes on the log of each seed. `before_log` runs while no log is open.
fn check_random_logs(mut before_log: impl FnMut()) {
    let seeds = seeds(0, scaled(20, 60));
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for seed in seeds.clone() {
        let _seed = SeedOnPanic(seed);
        before_log();
        let mut run = Run::new(seed);
        for _ in 0..6 {
            run.write_and_advance();
            run.pass();
        }
        assert!(run.log.config().check().is_ok());
        run.counts.iter().for_each(|(situation, count)| *counts.entry(situation).or_default() += count);
    }

    println!("seeds {seeds:?}: {counts:?}");
    // Each situation must occur more than once per ten seeds.
    assert!(counts.values().all(|count| *count as u64 * 10 > seeds.end - seeds.start), "{counts:?}");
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
