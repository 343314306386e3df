//! Compares transactional reads with a reference model, a plain list of batches. Random runs of two dozen producers
//! cover markers, duplicates, fencing, followers, rolls, truncation, compaction and restarts with lost files. After
//! each step, the last stable offset and reads from every offset must match.
//!
//! The normal run is bounded. A long one: `REDRIVE_SEEDS=2000 REDRIVE_FIRST_SEED=100 cargo test --release -p
//! redrive-tests
//! --test log read_committed::random::reads -- --nocapture`.

use std::collections::{BTreeMap, BTreeSet};

use redrive::log::{Fetch, FetchLimits, LogConfig};
use redrive::producer_state::{ConsumeOptions, Isolation};
use redrive::types::Offset;
use redrive_tests::harness::log::every_batch;
use redrive_tests::models::read_committed::Shown;

use super::support::{COMMITTED, UNCOMMITTED, bounds};
use super::workload::{Bug, Run};

/// The properties that must hold after every step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Invariant {
    /// The last stable offset matches the reference model's.
    Stable,
    /// No fetched batch reaches the limit of the isolation level.
    Limit,
    /// A fetch returns the next batches, and at min one if any is readable.
    Batches,
    /// No aborted record or marker is delivered.
    NothingElse,
    /// Every visible record is delivered.
    Complete,
    /// The reader's position is after the last fetched batch.
    Position,
    /// Correct transaction indexes pass the check.
    NoAlarm,
}

type Violation = (Invariant, String);

impl Run {
    fn fetch(&self, from: i64, bytes_max: u32, isolation: Isolation) -> Fetch {
        let limits = FetchLimits { bytes_max, at_least_one: true };
        let fetch = |isolation| self.log().fetch(Offset(from), &limits, isolation).expect("a fetch");
        let mut fetched = fetch(isolation);
        let view = self.log().view();
        let entries =
            || view.segments().iter().flat_map(|segment| segment.aborted_transactions().expect("entries"));
        match self.bug {
            Some(Bug::OneIndex) if let Some((base, _)) = fetched.position => {
                let next =
                    view.segments().iter().map(|segment| segment.base_offset()).find(|next| *next > base);
                fetched.aborted_transactions.retain(|entry| next.is_none_or(|next| entry.last_offset < next));
            }
            Some(Bug::AllEntries) => fetched.aborted_transactions = entries().collect(),
            Some(Bug::NoStableOffset) if isolation == COMMITTED => {
                fetched.read = fetch(UNCOMMITTED).read;
            }
            _ => {}
        }
        fetched
    }

    fn stable(&self) -> i64 {
        match self.bug {
            Some(Bug::EarlyMarkers) => {
                let open = self.log().producer_state().first_undecided_offset();
                open.map_or(self.high_watermark, |open| open.0.clamp(self.start, self.high_watermark))
            }
            _ => self.log().last_stable_offset().0,
        }
    }

    fn check_fetch(
        &self,
        from: i64,
        bytes_max: u32,
        isolation: Isolation,
        limit: i64,
    ) -> Result<(), Violation> {
        let fetch = self.fetch(from, bytes_max, isolation);
        let context = || format!("from {from}, {bytes_max} bytes, {isolation:?}, limit {limit}");
        let found = bounds(&fetch.bytes);
        if found.iter().any(|(_, last)| *last >= limit) {
            return Err((Invariant::Limit, format!("{found:?} {}", context())));
        }
        let readable = self.model.readable(from, limit);
        let skipped = usize::from(self.bug == Some(Bug::SkipsBatch) && found.len() > 1);
        let fetched: Vec<usize> = readable.iter().copied().take(found.len()).collect();
        let expected = fetched.iter().map(|number| &self.model.batches[*number]);
        let expected = expected.map(|batch| (batch.base_offset, batch.last_offset()));
        if !expected.eq(found[skipped..].iter().copied()) || found.is_empty() != readable.is_empty() {
            return Err((Invariant::Batches, format!("{found:?} {}", context())));
        }
        let (mut records, mut delivered) = (fetch.records(), Vec::new());
        if self.bug == Some(Bug::Markers) {
            records = records.options(ConsumeOptions { control_records: true, ..ConsumeOptions::default() });
        }
        while let Some(record) = records.next().expect("a record") {
            delivered.push((
                record.offset.0,
                record.key.map(<[u8]>::to_vec),
                record.value.map(<[u8]>::to_vec),
            ));
        }
        let shown = |number: &usize| self.model.shown(*number, isolation == COMMITTED, from);
        check_records(&delivered, &fetched.iter().flat_map(shown).collect::<Vec<_>>(), &context())?;
        let next = match self.bug {
            Some(Bug::LastRecord) => delivered.last().map_or(from, |(offset, ..)| offset + 1),
            _ => records.next_offset().0,
        };
        if next != found.last().map_or(from, |(_, last)| last + 1) {
            return Err((Invariant::Position, format!("{next} {}", context())));
        }
        Ok(())
    }

    /// Checks every invariant: from every offset if `is_thorough`, otherwise from the last few.
    fn check(&mut self, is_thorough: bool) -> Result<(), Violation> {
        let stable = self.stable();
        let min = self.uncleaned.last_stable(self.start, self.high_watermark, 0);
        let max = self.model.last_stable(self.start, self.high_watermark, self.known_from);
        if !(min..=max).contains(&stable) {
            return Err((Invariant::Stable, format!("{stable}, not {min} to {max}")));
        }
        self.count(if min == max { "stable offset is known" } else { "stable offset is one of two" });
        if self.lacks_indexes && self.bug != Some(Bug::LostIndex) {
            self.log().check_transaction_indexes(Offset(0)).expect("a check");
        }
        let (start, end, log) = (self.start, self.end, self.log());
        for (isolation, limit) in [(UNCOMMITTED, self.high_watermark), (COMMITTED, stable)] {
            let (mut records, mut delivered) = (log.records(Offset(start), isolation), Vec::new());
            while let Some(record) = records.next().expect("a record") {
                delivered.push((
                    record.offset.0,
                    record.key.map(<[u8]>::to_vec),
                    record.value.map(<[u8]>::to_vec),
                ));
            }
            let numbers = self.model.readable(start, limit);
            let shown = |number: &usize| self.model.shown(*number, isolation == COMMITTED, start);
            let expected: Vec<Shown> = numbers.iter().flat_map(shown).collect();
            check_records(&delivered, &expected, &format!("all, {isolation:?}, limit {limit}"))?;
            let from = if is_thorough { start } else { end.max(start + 8) - 8 };
            for from in from..=end {
                for bytes_max in [1, 250, 700] {
                    self.check_fetch(from, bytes_max, isolation, limit)?;
                }
            }
            self.check_fetch(start, 1 << 20, isolation, limit)?;
        }
        if is_thorough && self.bug != Some(Bug::LostIndex) {
            let wrong = log.check_transaction_indexes(Offset(0)).expect("a check");
            if !wrong.is_empty() {
                return Err((Invariant::NoAlarm, format!("{wrong:?}")));
            }
        }
        Ok(())
    }
}

fn check_records(delivered: &[Shown], expected: &[Shown], context: &str) -> Result<(), Violation> {
    let (delivered, expected): (BTreeSet<_>, BTreeSet<_>) =
        (delivered.iter().collect(), expected.iter().collect());
    if let Some((offset, ..)) = delivered.difference(&expected).next() {
        return Err((Invariant::NothingElse, format!("{offset} {context}")));
    }
    match expected.difference(&delivered).next() {
        Some((offset, ..)) => Err((Invariant::Complete, format!("{offset} {context}"))),
        None => Ok(()),
    }
}

fn config(segment_bytes: u32, segment_index_bytes: u32, index_interval_bytes: u32) -> LogConfig {
    LogConfig { segment_bytes, segment_index_bytes, index_interval_bytes, ..every_batch() }
}

/// Small segments; small indexes; one large segment with a sparse index.
fn configs() -> [LogConfig; 3] {
    [config(1200, 4096, 0), config(4000, 60, 100), config(1 << 20, 4096, 300)]
}

const STEPS: usize = 160;

fn run(seed: u64, config: &LogConfig, bug: Option<Bug>) -> Result<Run, (Invariant, String)> {
    let mut run = Run::new(seed, config.clone(), bug);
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
fn reads_match_the_model_after_every_random_step() {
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
    // Every kind of step must have occurred.
    assert_eq!(counts.len(), 19, "{counts:?}");
    assert!(counts.values().all(|count| *count as u64 >= seeds), "{counts:?}");
    assert!(counts["stable offset is known"] > 3 * counts["stable offset is one of two"], "{counts:?}");
}

#[test]
fn each_injected_bug_violates_the_expected_invariant() {
    let bugs = [
        (Bug::OneIndex, Invariant::NothingElse),
        (Bug::AllEntries, Invariant::Complete),
        (Bug::EarlyMarkers, Invariant::Stable),
        (Bug::NoStableOffset, Invariant::Limit),
        (Bug::LastRecord, Invariant::Position),
        (Bug::Markers, Invariant::NothingElse),
        (Bug::SkipsBatch, Invariant::Batches),
        (Bug::LostIndex, Invariant::NothingElse),
        (Bug::ForeignEntry, Invariant::NoAlarm),
    ];
    let invariants: BTreeSet<Invariant> = bugs.iter().map(|(_, invariant)| *invariant).collect();
    assert_eq!(invariants.len(), 7, "every invariant is covered");
    for (bug, invariant) in bugs {
        let found = (0..30).find_map(|seed| run(seed, &configs()[0], Some(bug)).err());
        let (found, what) = found.unwrap_or_else(|| panic!("{bug:?} is not found"));
        assert_eq!(found, invariant, "{bug:?}: {what}");
    }
}
