//! Injects a crash or I/O error at each storage operation of a compaction pass. Each segment group must be either
//! unchanged or compacted, and the next pass finishes the rest.
//!
//! The normal run is bounded. A long one: `REDRIVE_SEEDS=500 REDRIVE_FIRST_SEED=100 cargo test --release -p redrive-tests
//! --test cleaner crashes:: -- --nocapture`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::compaction::{Cleaner, CleaningRange, CleaningReport};
use redrive::io::{CrashFault, CrashStorage, Storage};
use redrive::log::{CleanupPolicy, Log, LogConfig, LogState};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::harness::log::{self as harness, Fixture, epochs, state};
use redrive_tests::models::compaction::{Parsed, parse};
use redrive_tests::scale::scaled;

use crate::harness::random_log::{Shown, Writer, random_config, range_from, room_for, segments, view};

const COMMITTED: Isolation = Isolation::ReadCommitted;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// What follows a change that went wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    PowerLoss,
    Kill,
    /// The log is opened again by the same process.
    Reopen,
    /// Nothing: the log is used on, unless it takes nothing more.
    GoesOn,
}

const FAULTS: [(CrashFault, Ending); 9] = [
    (CrashFault::Stop, Ending::PowerLoss),
    (CrashFault::Stop, Ending::Kill),
    (CrashFault::Io, Ending::PowerLoss),
    (CrashFault::Io, Ending::Kill),
    (CrashFault::Io, Ending::GoesOn),
    (CrashFault::ShortWrite, Ending::GoesOn),
    (CrashFault::DiskFull, Ending::Reopen),
    (CrashFault::IoFromHere, Ending::PowerLoss),
    (CrashFault::ReadOnly, Ending::Kill),
];

type Bytes = Vec<(i64, Vec<u8>)>;

struct World {
    storage: CrashStorage,
    place: Fixture,
    log: Log,
    now_ms: i64,
    range: CleaningRange,
    /// All of the log before the cleaning.
    before: Bytes,
}

impl World {
    /// The same log for the same seed, all of it durable.
    fn new(seed: u64) -> Self {
        let storage = CrashStorage::new(seed);
        storage.create_dir(Path::new("/d")).expect("a folder");
        storage.sync_directory(Path::new("/")).expect("synced");
        storage.kill();
        let place = Fixture::on(Arc::new(storage.clone()), "/d/t-0");
        let mut writer = Writer::new(seed);
        let config = random_config(&mut writer.rng);
        let log = place.open(&config);
        writer.write(&log, 30);
        writer.settle(&log);
        let mut first_dirty_offset = 0;
        if seed.is_multiple_of(3) {
            // One that was cleaned before.
            first_dirty_offset =
                clean(&log, range_from(&log, 0), writer.now_ms).expect("a cleaning").end_offset.0;
            writer.now_ms += 60_000;
            writer.write(&log, 15);
            writer.settle(&log);
        }
        log.flush(log.log_end_offset()).expect("flushed");
        log.remove_deleted(writer.now_ms).expect("removed");
        if seed % 2 == 1 {
            // Leftovers of a failed pass that could not delete its output.
            place.put("00000000000000000001.log.cleaned", b"");
        }
        storage.sync_directory(&place.directory).expect("synced");
        let (range, before) = (range_from(&log, first_dirty_offset), segments(&log));
        Self { storage, place, log, now_ms: writer.now_ms, range, before }
    }

    fn clean(&self) -> Result<CleaningReport, Error> {
        clean(&self.log, self.range, self.now_ms)
    }

    fn reopen(self, is_all_known: bool) -> Self {
        let from = LogState {
            recovery_point: if is_all_known { self.log.recovery_point() } else { Offset(0) },
            log_start_offset: Some(self.log.log_start_offset()),
            high_watermark: Some(self.log.high_watermark()),
            now_ms: self.now_ms,
            ..state(false)
        };
        let config = self.log.config();
        drop(self.log);
        let (log, report) = self.place.open_as(&config, &from);
        assert!(!report.lost_records(), "{report:?}");
        Self { log, ..self }
    }
}

fn clean(log: &Log, range: CleaningRange, now_ms: i64) -> Result<CleaningReport, Error> {
    Cleaner::new(&room_for(1000))?.clean(log, range, now_ms, &|_| ControlFlow::Continue(()))
}

/// What is in the segments from one offset up to another.
fn between(segments: &Bytes, start: i64, end: i64) -> Vec<u8> {
    let inside = segments.iter().filter(|(base, _)| (start..end).contains(base));
    inside.flat_map(|(_, bytes)| bytes.clone()).collect()
}

/// Whether each group is unchanged or compacted. Old segments after a compacted group's last batch may reappear,
/// because swap recovery cannot tell that they belonged to it.
fn check_groups(found: &Bytes, before: &Bytes, cleaned: &Bytes) -> Result<usize, String> {
    let mut count = 0;
    for (number, (start, new)) in cleaned.iter().enumerate() {
        let end = cleaned.get(number + 1).map_or(i64::MAX, |next| next.0);
        let (own, old) = (between(found, *start, end), between(before, *start, end));
        let next_offset = parse(new).last().map_or(*start, |batch| batch.last_offset() + 1);
        let came_back = before.iter().filter(|(base, _)| *base >= next_offset && *base < end);
        let mut allowed: Vec<Vec<u8>> = vec![old, new.clone()];
        allowed.extend(came_back.map(|(base, _)| [new.clone(), between(before, *base, end)].concat()));
        if !allowed.contains(&own) {
            return Err(format!("{start} to {end}: {:?}", parse(&own)));
        }
        count += usize::from(own == *new);
    }
    Ok(count)
}

/// What a log has, but for markers and times: delete horizons depend on when and how often a log was cleaned.
fn data(log: &Log) -> Vec<(i64, i64, Vec<Shown>)> {
    let batches = segments(log).into_iter().flat_map(|(_, bytes)| parse(&bytes));
    let records = |batch: &Parsed| {
        let records = batch.records.iter();
        records.map(|record| (record.offset, record.key.clone(), record.value.clone())).collect()
    };
    let data = batches.filter(|batch| !batch.header.is_control());
    data.map(|batch| (batch.header.base_offset, batch.last_offset(), records(&batch))).collect()
}

/// Epoch of each producer, and offset and sequence of its newest batch.
fn producers(log: &Log) -> BTreeMap<i64, (i16, Option<(i64, i32)>)> {
    let producers = log.producer_state();
    let known = producers.entries().map(|entry| {
        let last = entry.last_batch().map(|last| (last.metadata.last_offset.0, last.metadata.last_sequence));
        (entry.producer_id().0, (entry.producer_epoch(), last))
    });
    known.collect()
}

fn run(seed: u64, at: usize, fault: CrashFault, ending: Ending, whole: &Whole) -> Result<bool, String> {
    let world = World::new(seed);
    let first = world.storage.operations();
    world.storage.set_fault(first + at, fault);
    let result = world.clean();
    let is_over = result.is_ok();
    let known = producers(&world.log);
    let log_end = world.log.log_end_offset();
    let world = match ending {
        Ending::GoesOn if !world.log.is_poisoned() => {
            world.storage.clear_fault();
            world
        }
        Ending::PowerLoss => {
            world.storage.power_loss(seed ^ at as u64);
            world.storage.clear_fault();
            world.reopen(at.is_multiple_of(2))
        }
        Ending::Kill => {
            world.storage.kill();
            world.storage.clear_fault();
            world.reopen(at.is_multiple_of(2))
        }
        Ending::Reopen | Ending::GoesOn => {
            world.storage.clear_fault();
            world.reopen(at.is_multiple_of(2))
        }
    };
    let log = &world.log;
    let cleaned = check_groups(&segments(log), &world.before, &whole.cleaned)?;
    if is_over && cleaned < whole.cleaned.len() {
        return Err(format!("{cleaned} groups are cleaned, and the cleaning said that it was done"));
    }
    let expect = |is_so: bool, what: &str| if is_so { Ok(()) } else { Err(what.to_owned()) };
    expect(log.log_end_offset() == log_end, "the log end")?;
    expect(epochs(log) == whole.epochs, "leader epochs")?;
    expect(producers(log) == known, &format!("{:?}\nnot {known:?}", producers(log)))?;
    let shown: BTreeSet<Shown> = view(log, 0, COMMITTED).into_iter().collect();
    expect(shown.is_subset(&whole.shown_before), "readers see what they did not see")?;
    expect(shown.is_superset(&whole.shown_after), "readers miss something")?;
    world.clean().map_err(|error| format!("the next cleaning: {error}"))?;
    expect(
        data(log) == whole.data,
        &format!("after another cleaning {:?}\nnot {:?}", data(log), whole.data),
    )?;
    expect(
        view(log, 0, COMMITTED).into_iter().collect::<BTreeSet<_>>() == whole.shown_after,
        "the view then",
    )?;
    let names = world.place.names();
    let is_left_over = |name: &&String| name.ends_with(".cleaned") || name.ends_with(".swap");
    expect(names.iter().find(is_left_over).is_none(), &format!("files are left over: {names:?}"))?;
    Ok(is_over)
}

/// A pass without faults.
struct Whole {
    changes: usize,
    cleaned: Bytes,
    epochs: Vec<Vec<i64>>,
    shown_before: BTreeSet<Shown>,
    shown_after: BTreeSet<Shown>,
    /// After another one.
    data: Vec<(i64, i64, Vec<Shown>)>,
}

impl Whole {
    fn new(seed: u64) -> Self {
        let world = World::new(seed);
        let shown_before = view(&world.log, 0, COMMITTED).into_iter().collect();
        let first = world.storage.operations();
        world.clean().expect("a cleaning");
        let changes = world.storage.operations() - first;
        let cleaned = segments(&world.log);
        let shown_after = view(&world.log, 0, COMMITTED).into_iter().collect();
        world.clean().expect("a cleaning");
        let (data, epochs) = (data(&world.log), epochs(&world.log));
        Self { changes, cleaned, epochs, shown_before, shown_after, data }
    }
}

#[test]
fn every_change_fails_once() {
    let (first, seeds) = (setting("REDRIVE_FIRST_SEED", 0), setting("REDRIVE_SEEDS", scaled(1, 3)));
    let (mut runs, mut changes, mut over) = (0, 0, 0);
    for seed in first..first + seeds {
        let whole = Whole::new(seed);
        changes += whole.changes;
        for at in 0..whole.changes {
            // Three of them each time, and all of them in three seeds.
            let faults = FAULTS
                .iter()
                .enumerate()
                .filter(|(number, _)| (number + at + seed as usize).is_multiple_of(3));
            for (_, &(fault, ending)) in faults {
                match run(seed, at, fault, ending, &whole) {
                    Ok(is_over) => over += usize::from(is_over),
                    Err(what) => panic!("seed {seed}, change {at}, {fault:?}, {ending:?}: {what}"),
                }
                runs += 1;
            }
        }
    }
    println!("seeds {first}..{}: {changes} changes, {runs} runs, {over} went through", first + seeds);
    assert!(changes as u64 > 50 * seeds, "{changes} changes");
}

#[test]
fn newer_records_are_on_the_device_before_older_ones_go_for_them() {
    for seed in 0..scaled(5, 20) {
        let storage = CrashStorage::new(seed);
        storage.create_dir(Path::new("/d")).expect("a folder");
        storage.sync_directory(Path::new("/")).expect("synced");
        let place = Fixture::on(Arc::new(storage.clone()), "/d/t-0");
        let config = LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() };
        let log = place.open(&config);
        for offset in 0..2 {
            harness::follow(&log, &[harness::range(offset, offset)]);
            log.roll(harness::NOW).expect("a roll");
            if offset == 0 {
                log.flush(Offset(1)).expect("flushed");
            }
        }
        log.update_high_watermark(Offset(2)).expect("an offset");
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: Offset(2) };
        clean(&log, range, harness::NOW).expect("a cleaning");
        drop(log);
        storage.power_loss(seed);
        let (log, _) = place.open_unclean(&config);
        assert_eq!(harness::bounds(&log), [(1, 1)], "seed {seed}");
    }
}
