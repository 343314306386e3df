//! Compares transactional reads with a reference model, a plain list of batches. Random runs of two dozen producers
//! cover markers, duplicates, fencing, followers, rolls, truncation, compaction and restarts with lost files. After
//! each step, the last stable offset and reads from every offset must match.
//!
//! The normal run is bounded. A long one: `REDRIVE_SEEDS=2000 REDRIVE_FIRST_SEED=100 cargo test --release -p redrive-tests
//! --test log committed::random::readers -- --nocapture`.

use std::collections::{BTreeMap, BTreeSet};

use super::support::{COMMITTED, UNCOMMITTED, bounds};
use super::workload::{Plant, Run};
use redrive::log::{Fetch, FetchLimits, LogConfig};
use redrive::producer_state::{ConsumeOptions, Isolation};
use redrive::types::Offset;
use redrive_tests::models::read_committed::Shown;

/// What holds after every step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Invariant {
    /// The last stable offset is where the reference model has it.
    Stable,
    /// No batch comes that reaches the limit of the reader's isolation.
    Limit,
    /// The batches that come are those that follow, and some come where there are any.
    Batches,
    /// No record is shown that is not there for this reader: an aborted one, a marker.
    NothingElse,
    /// Every record is shown that is there for this reader.
    Complete,
    /// A reader goes on after the last batch that came.
    Position,
    /// Indexes that are right are not found to be wrong.
    NoAlarm,
}

type Violation = (Invariant, String);

impl Run {
    fn fetch(&self, from: i64, bytes_max: u32, isolation: Isolation) -> Fetch {
        let limits = FetchLimits { bytes_max, at_least_one: true };
        let fetch = |isolation| self.log().fetch(Offset(from), &limits, isolation).expect("a fetch");
        let mut fetched = fetch(isolation);
        let held = self.log().snapshot();
        let entries =
            || held.segments().iter().flat_map(|segment| segment.aborted_transactions().expect("entries"));
        match self.plant {
            Some(Plant::OneIndex) if let Some((base, _)) = fetched.position => {
                let next =
                    held.segments().iter().map(|segment| segment.base_offset()).find(|next| *next > base);
                fetched.aborted_transactions.retain(|entry| next.is_none_or(|next| entry.last_offset < next));
            }
            Some(Plant::AllEntries) => fetched.aborted_transactions = entries().collect(),
            Some(Plant::NoStableOffset) if isolation == COMMITTED => {
                fetched.read = fetch(UNCOMMITTED).read;
            }
            _ => {}
        }
        fetched
    }

    fn stable(&self) -> i64 {
        match self.plant {
            Some(Plant::EarlyMarkers) => {
                let open = self.log().producer_state().first_undecided_offset();
                open.map_or(self.high_watermark, |open| open.0.clamp(self.start, self.high_watermark))
            }
            _ => self.log().last_stable_offset().0,
        }
    }

    /// What one fetch gives.
    fn check_fetch(
        &self,
        from: i64,
        bytes_max: u32,
        isolation: Isolation,
        limit: i64,
    ) -> Result<(), Violation> {
        let fetch = self.fetch(from, bytes_max, isolation);
        let place = || format!("from {from}, {bytes_max} bytes, {isolation:?}, limit {limit}");
        let found = bounds(&fetch.bytes);
        if found.iter().any(|(_, last)| *last >= limit) {
            return Err((Invariant::Limit, format!("{found:?} {}", place())));
        }
        let readable = self.twin.readable(from, limit);
        let skipped = usize::from(self.plant == Some(Plant::SkipsBatch) && found.len() > 1);
        let came: Vec<usize> = readable.iter().copied().take(found.len()).collect();
        let expected = came.iter().map(|number| &self.twin.batches[*number]);
        let expected = expected.map(|batch| (batch.base_offset, batch.last_offset()));
        if !expected.eq(found[skipped..].iter().copied()) || found.is_empty() != readable.is_empty() {
            return Err((Invariant::Batches, format!("{found:?} {}", place())));
        }
        let (mut records, mut given) = (fetch.records(), Vec::new());
        if self.plant == Some(Plant::Markers) {
            records = records.options(ConsumeOptions { control_records: true, ..ConsumeOptions::default() });
        }
        while let Some(record) = records.next().expect("a record") {
            given.push((record.offset.0, record.key.map(<[u8]>::to_vec), record.value.map(<[u8]>::to_vec)));
        }
        let shown = |number: &usize| self.twin.shown(*number, isolation == COMMITTED, from);
        check_records(&given, &came.iter().flat_map(shown).collect::<Vec<_>>(), &place())?;
        let next = match self.plant {
            Some(Plant::LastRecord) => given.last().map_or(from, |(offset, ..)| offset + 1),
            _ => records.next_offset().0,
        };
        if next != found.last().map_or(from, |(_, last)| last + 1) {
            return Err((Invariant::Position, format!("{next} {}", place())));
        }
        Ok(())
    }

    /// All that holds; from every offset if `is_thorough`.
    fn check(&mut self, is_thorough: bool) -> Result<(), Violation> {
        let stable = self.stable();
        let least = self.uncleaned.last_stable(self.start, self.high_watermark, 0);
        let most = self.twin.last_stable(self.start, self.high_watermark, self.known_from);
        if !(least..=most).contains(&stable) {
            return Err((Invariant::Stable, format!("{stable}, not {least} to {most}")));
        }
        self.count(if least == most { "stable offset is known" } else { "stable offset is one of two" });
        if self.lacks_indexes && self.plant != Some(Plant::LostIndex) {
            self.log().check_transaction_indexes(Offset(0)).expect("a look");
        }
        let (start, end, log) = (self.start, self.end, self.log());
        for (isolation, limit) in [(UNCOMMITTED, self.high_watermark), (COMMITTED, stable)] {
            let (mut records, mut given) = (log.records(Offset(start), isolation), Vec::new());
            while let Some(record) = records.next().expect("a record") {
                given.push((
                    record.offset.0,
                    record.key.map(<[u8]>::to_vec),
                    record.value.map(<[u8]>::to_vec),
                ));
            }
            let numbers = self.twin.readable(start, limit);
            let shown = |number: &usize| self.twin.shown(*number, isolation == COMMITTED, start);
            let expected: Vec<Shown> = numbers.iter().flat_map(shown).collect();
            check_records(&given, &expected, &format!("all, {isolation:?}, limit {limit}"))?;
            let from = if is_thorough { start } else { end.max(start + 8) - 8 };
            for from in from..=end {
                for bytes_max in [1, 250, 700] {
                    self.check_fetch(from, bytes_max, isolation, limit)?;
                }
            }
            self.check_fetch(start, 1 << 20, isolation, limit)?;
        }
        if is_thorough && self.plant != Some(Plant::LostIndex) {
            let wrong = log.check_transaction_indexes(Offset(0)).expect("a look");
            if !wrong.is_empty() {
                return Err((Invariant::NoAlarm, format!("{wrong:?}")));
            }
        }
        Ok(())
    }
}

fn check_records(given: &[Shown], expected: &[Shown], place: &str) -> Result<(), Violation> {
    let (given, expected): (BTreeSet<_>, BTreeSet<_>) = (given.iter().collect(), expected.iter().collect());
    if let Some((offset, ..)) = given.difference(&expected).next() {
        return Err((Invariant::NothingElse, format!("{offset} {place}")));
    }
    match expected.difference(&given).next() {
        Some((offset, ..)) => Err((Invariant::Complete, format!("{offset} {place}"))),
        None => Ok(()),
    }
}

fn config(segment_bytes: u32, segment_index_bytes: u32, index_interval_bytes: u32) -> LogConfig {
    LogConfig {
        segment_bytes,
        segment_index_bytes,
        index_interval_bytes,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

/// Small segments, indexes with little room, one large segment with few entries.
fn configs() -> [LogConfig; 3] {
    [config(1200, 4096, 0), config(4000, 60, 100), config(1 << 20, 4096, 300)]
}

const STEPS: usize = 160;

fn run(seed: u64, config: &LogConfig, plant: Option<Plant>) -> Result<Run, (Invariant, String)> {
    let mut run = Run::new(seed, config.clone(), plant);
    for step in 0..STEPS {
        let before = run.counts.clone();
        run.step();
        run.check(step % 16 == 15).map_err(|(invariant, what)| {
            let did: Vec<_> =
                run.counts.iter().filter(|(did, count)| before.get(*did) != Some(count)).collect();
            (invariant, format!("{what}; seed {seed}, step {step}, {did:?}, {} bytes", config.segment_bytes))
        })?;
    }
    Ok(run)
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

#[test]
fn readers_get_what_the_twin_says() {
    let (first, seeds) = (setting("REDRIVE_FIRST_SEED", 0), setting("REDRIVE_SEEDS", 12));
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for seed in first..first + seeds {
        for config in &configs() {
            let run =
                run(seed, config, None).unwrap_or_else(|(invariant, what)| panic!("{invariant:?}: {what}"));
            run.counts.iter().for_each(|(step, count)| *counts.entry(step).or_default() += count);
        }
    }
    println!("seeds {first}..{}: {counts:?}", first + seeds);
    // A run that gets nowhere proves nothing.
    assert_eq!(counts.len(), 19, "{counts:?}");
    assert!(counts.values().all(|count| *count as u64 >= seeds), "{counts:?}");
    assert!(counts["stable offset is known"] > 3 * counts["stable offset is one of two"], "{counts:?}");
}

#[test]
fn planted_bugs_are_found() {
    let plants = [
        (Plant::OneIndex, Invariant::NothingElse),
        (Plant::AllEntries, Invariant::Complete),
        (Plant::EarlyMarkers, Invariant::Stable),
        (Plant::NoStableOffset, Invariant::Limit),
        (Plant::LastRecord, Invariant::Position),
        (Plant::Markers, Invariant::NothingElse),
        (Plant::SkipsBatch, Invariant::Batches),
        (Plant::LostIndex, Invariant::NothingElse),
        (Plant::ForeignEntry, Invariant::NoAlarm),
    ];
    let invariants: BTreeSet<Invariant> = plants.iter().map(|(_, invariant)| *invariant).collect();
    assert_eq!(invariants.len(), 7, "each has a bug");
    for (plant, invariant) in plants {
        let found = (0..30).find_map(|seed| run(seed, &configs()[0], Some(plant)).err());
        let (found, what) = found.unwrap_or_else(|| panic!("{plant:?} is not found"));
        assert_eq!(found, invariant, "{plant:?}: {what}");
    }
}
