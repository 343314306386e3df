//! Injects a crash or I/O error at each storage operation of a compaction pass. Each segment group must be either
//! unchanged or compacted, and the next pass finishes the rest.
//!
//! A [`Scenario`] is the same log for every fault. The [`Baseline`] is its pass without a fault, with which [`run`]
//! compares each failed pass.
//!
//! For a long run: `REDRIVE_SEEDS=500 REDRIVE_FIRST_SEED=100 cargo test --release -p redrive-tests --test compaction
//! crashes_random:: -- --nocapture`.

use std::collections::BTreeSet;
use std::sync::Arc;

use redrive::Error;
use redrive::compaction::{Cleaner, CleaningRange, CleaningReport};
use redrive::internals::LogState;
use redrive::io::Storage;
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::producer_state::Isolation;
use redrive::testing::CrashStorage;
use redrive::types::Offset;
use redrive_tests::harness::faults::{Case, Ending, Sweep, disk_with};
use redrive_tests::harness::log::{self as harness, Fixture, cleanable_from, epochs, state};
use redrive_tests::models::compaction::{ParsedBatch, parse};
use redrive_tests::models::partition::Shown;
use redrive_tests::scale::{scaled, seeds};

use crate::harness::notation::{batches, with_map_for};
use crate::harness::random_log::{WRITES, consume, producers, random_config, random_workload, segments};
use crate::harness::{UNCLEAN_SHUTDOWN, unthrottled};

const COMMITTED: Isolation = Isolation::ReadCommitted;

/// The base offset and bytes of each segment.
type Segments = Vec<(i64, Vec<u8>)>;

/// A log that is ready for a pass.
struct Scenario {
    storage: CrashStorage,
    dir: Fixture,
    log: Log,
    now_ms: i64,
    range: CleaningRange,
    /// The segments before the pass.
    before: Segments,
}

impl Scenario {
    /// Writes a fully durable log that depends only on the seed.
    fn new(seed: u64) -> Self {
        let storage = disk_with("/d", seed);
        let dir = Fixture::on(Arc::new(storage.clone()), "/d/t-0");
        let mut workload = random_workload(seed);
        let config = random_config(&mut workload.generator.rng);
        let log = dir.open(&config);
        workload.run_some(&log, &WRITES, 34);
        workload.settle(&log);

        let mut first_dirty_offset = 0;
        if seed.is_multiple_of(3) {
            // Start from a log that was compacted before.
            first_dirty_offset =
                clean(&log, cleanable_from(&log, 0), workload.generator.now_ms).expect("a pass").end_offset.0;
            workload.generator.now_ms += 60_000;
            workload.run_some(&log, &WRITES, 17);
            workload.settle(&log);
        }

        log.flush(log.log_end_offset()).expect("flushed");
        log.remove_deleted(workload.generator.now_ms).expect("removed");
        if seed % 2 == 1 {
            // Leftovers of a failed pass that could not delete its output.
            dir.put("00000000000000000001.log.cleaned", b"");
        }
        storage.sync_directory(&dir.directory).expect("synced");

        let range = cleanable_from(&log, first_dirty_offset);
        let before = segments(&log);
        Self { storage, dir, log, now_ms: workload.generator.now_ms, range, before }
    }

    fn clean(&self) -> Result<CleaningReport, Error> {
        clean(&self.log, self.range, self.now_ms)
    }

    /// Opens the log again, as after an unclean shutdown.
    fn reopen(self, recovery_point: Offset) -> Self {
        let from = LogState {
            recovery_point,
            log_start_offset: Some(self.log.log_start_offset()),
            high_watermark: Some(self.log.high_watermark()),
            now_ms: self.now_ms,
            ..state(UNCLEAN_SHUTDOWN)
        };
        let config = self.log.config();
        drop(self.log);
        let (log, report) = self.dir.open_as(&config, &from);
        assert!(!report.lost_records(), "{report:?}");
        Self { log, ..self }
    }
}

fn clean(log: &Log, range: CleaningRange, now_ms: i64) -> Result<CleaningReport, Error> {
    Cleaner::new(&with_map_for(1000))?.clean(log, range, now_ms, &unthrottled)
}

/// Returns the bytes of the segments whose base offset is in `start..end`.
fn between(segments: &Segments, start: i64, end: i64) -> Vec<u8> {
    let inside = segments.iter().filter(|(base, _)| (start..end).contains(base));
    inside.flat_map(|(_, bytes)| bytes.clone()).collect()
}

/// Checks that each group is unchanged or compacted, and returns the number of compacted ones. Old segments after a
/// compacted group's last batch may reappear, because swap recovery cannot tell that they belonged to it.
fn check_groups(found: &Segments, before: &Segments, cleaned: &Segments) -> Result<usize, String> {
    let mut count = 0;
    // Each segment of the pass without faults stands for one group, which ends where the next segment starts.
    for (number, (start, compacted)) in cleaned.iter().enumerate() {
        let end = cleaned.get(number + 1).map_or(i64::MAX, |(next_start, _)| *next_start);
        let unchanged = between(before, *start, end);
        let mut allowed = vec![unchanged, compacted.clone()];

        let compacted_end = parse(compacted).last().map_or(*start, |batch| batch.last_offset() + 1);
        for (base, _) in before.iter().filter(|(base, _)| (compacted_end..end).contains(base)) {
            let reappeared = between(before, *base, end);
            allowed.push([compacted.clone(), reappeared].concat());
        }

        let actual = between(found, *start, end);
        if !allowed.contains(&actual) {
            return Err(format!("{start} to {end}: {:?}", parse(&actual)));
        }
        count += usize::from(actual == *compacted);
    }
    Ok(count)
}

#[derive(Debug, PartialEq)]
struct DataBatch {
    base_offset: i64,
    last_offset: i64,
    records: Vec<Shown>,
}

/// Returns the data batches without timestamps. Delete horizons depend on when and how often a log was compacted.
fn data(log: &Log) -> Vec<DataBatch> {
    let records = |batch: &ParsedBatch| {
        let records = batch.records.iter();
        records.map(|record| (record.offset, record.key.clone(), record.value.clone())).collect()
    };
    let data = batches(log).into_iter().filter(|batch| !batch.header.is_control());
    data.map(|batch| DataBatch {
        base_offset: batch.header.base_offset,
        last_offset: batch.last_offset(),
        records: records(&batch),
    })
    .collect()
}

fn require(holds: bool, failure: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(failure.to_owned()) }
}

/// Runs a pass that fails as `case` says, and checks the log. Returns whether the pass succeeded nevertheless.
fn run(seed: u64, case: Case, baseline: &Baseline) -> Result<bool, String> {
    let scenario = Scenario::new(seed);
    case.inject(&scenario.storage);
    let result = scenario.clean();
    let succeeded = result.is_ok();
    let producers_before = producers(&scenario.log);
    let log_end = scenario.log.log_end_offset();

    Case { seed, ..case }.end(&scenario.storage);
    let stays_open = case.ending == Ending::Continue && !scenario.log.is_poisoned();
    let scenario = if stays_open {
        scenario
    } else {
        // Half of the cases recover every segment, as if the recovery point had not been checkpointed.
        let recovery_point =
            if case.at.is_multiple_of(2) { scenario.log.recovery_point() } else { Offset(0) };
        scenario.reopen(recovery_point)
    };
    let log = &scenario.log;

    let cleaned = check_groups(&segments(log), &scenario.before, &baseline.cleaned)?;
    if succeeded && cleaned < baseline.cleaned.len() {
        return Err(format!("the pass succeeded but compacted only {cleaned} groups"));
    }

    require(log.log_end_offset() == log_end, "the log end")?;
    require(epochs(log) == baseline.epochs, "leader epochs")?;
    require(producers(log) == producers_before, &format!("{:?}\nnot {producers_before:?}", producers(log)))?;
    let consumed: BTreeSet<Shown> = consume(log, 0, COMMITTED).into_iter().collect();
    require(consumed.is_subset(&baseline.consumed_before), "consumers see new records")?;
    require(consumed.is_superset(&baseline.consumed_after), "consumers miss records")?;

    check_next_pass(&scenario, baseline)?;
    Ok(succeeded)
}

/// Checks that another pass finishes the work, and leaves no temporary file.
fn check_next_pass(scenario: &Scenario, baseline: &Baseline) -> Result<(), String> {
    let log = &scenario.log;
    scenario.clean().map_err(|error| format!("the next pass: {error}"))?;
    require(
        data(log) == baseline.data,
        &format!("after another pass {:?}\nnot {:?}", data(log), baseline.data),
    )?;
    require(
        consume(log, 0, COMMITTED).into_iter().collect::<BTreeSet<_>>() == baseline.consumed_after,
        "committed records after another pass",
    )?;

    let names = scenario.dir.names();
    let is_left_over = |name: &&String| name.ends_with(".cleaned") || name.ends_with(".swap");
    require(names.iter().find(is_left_over).is_none(), &format!("files are left over: {names:?}"))
}

/// A pass without faults.
struct Baseline {
    operations: usize,
    cleaned: Segments,
    epochs: Vec<Vec<i64>>,
    consumed_before: BTreeSet<Shown>,
    consumed_after: BTreeSet<Shown>,
    /// The data after a second pass.
    data: Vec<DataBatch>,
}

impl Baseline {
    fn new(seed: u64) -> Self {
        let scenario = Scenario::new(seed);
        let consumed_before = consume(&scenario.log, 0, COMMITTED).into_iter().collect();

        let first = scenario.storage.operations();
        scenario.clean().expect("a pass");
        let operations = scenario.storage.operations() - first;
        let cleaned = segments(&scenario.log);
        let consumed_after = consume(&scenario.log, 0, COMMITTED).into_iter().collect();

        scenario.clean().expect("a pass");
        let data = data(&scenario.log);
        let epochs = epochs(&scenario.log);
        Self { operations, cleaned, epochs, consumed_before, consumed_after, data }
    }
}

#[test]
fn a_fault_at_any_operation_leaves_each_group_unchanged_or_compacted() {
    let seeds = seeds(0, scaled(1, 3));
    let mut runs = 0;
    let mut operations = 0;
    let mut completed = 0;
    for seed in seeds.clone() {
        let baseline = Baseline::new(seed);
        operations += baseline.operations;

        // A third of the failures per operation, so that three seeds cover all of them.
        Sweep::of_all_failures().one_in(3, seed).at(0..baseline.operations, |case| {
            let succeeded = run(seed, case, &baseline).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            completed += usize::from(succeeded);
            runs += 1;
        });
    }

    println!("seeds {seeds:?}: {operations} operations, {runs} runs, {completed} completed");
    assert!(operations as u64 > 50 * (seeds.end - seeds.start), "{operations} operations");
}

#[test]
fn newer_records_are_synced_before_the_records_they_supersede_are_removed() {
    for seed in 0..scaled(5, 20) {
        let storage = disk_with("/d", seed);
        let dir = Fixture::on(Arc::new(storage.clone()), "/d/t-0");
        let config = LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() };
        let log = dir.open(&config);

        // Two records have the same key, and only the older one is flushed.
        for offset in 0..2 {
            harness::follow(&log, &[harness::range(offset, offset)]);
            log.roll(harness::NOW).expect("a roll");
            if offset == 0 {
                log.flush(Offset(1)).expect("flushed");
            }
        }
        log.update_high_watermark(Offset(2)).expect("an offset");

        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: Offset(2) };
        clean(&log, range, harness::NOW).expect("a pass");
        drop(log);
        storage.power_loss(seed);
        let (log, _) = dir.open_unclean(&config);
        assert_eq!(harness::bounds(&log), [(1, 1)], "seed {seed}");
    }
}
