//! Compares transactional reads with a reference model, a plain list of batches. Random runs of two dozen producers
//! cover markers, duplicates, fencing, followers, rolls, truncation, compaction and restarts with lost files. After
//! each step, the last stable offset and reads from every offset must match.
//!
//! [`Run`] performs the steps, and this file checks each [`Invariant`]. A second test injects each [`Bug`] to show that
//! the checks can fail. The first test runs without one.
//!
//! The normal run is bounded. A long one: `REDRIVE_SEEDS=2000 REDRIVE_FIRST_SEED=100 cargo test --release -p
//! redrive-tests --test log read_committed::random::reads -- --nocapture`.

use std::collections::BTreeSet;

use redrive::log::{Fetch, FetchLimits, LogConfig};
use redrive::producer_state::{ConsumeOptions, Isolation};
use redrive::types::Offset;
use redrive_tests::harness::log::every_batch;
use redrive_tests::models::partition::{Partition, Shown};
use redrive_tests::scale::seeds;
use redrive_tests::workload::{Counts, Kind, Shape, consumed};

use super::restarts::{Bug, Run};
use super::support::{COMMITTED, UNCOMMITTED, bounds};

/// One step in this many is followed by fetches from every offset.
const THOROUGH_EVERY: usize = 16;
/// After the other steps, fetches start at most this far below the log end.
const RECENT_OFFSETS: i64 = 8;

const WEIGHTS: [(Kind, u64); 16] = [
    (Kind::Transactional, 16),
    (Kind::Plain, 2),
    (Kind::Idempotent, 4),
    (Kind::Marker, 10),
    (Kind::SpareMarker, 2),
    (Kind::Retry, 2),
    (Kind::Fenced, 2),
    (Kind::Follow, 6),
    (Kind::Roll, 2),
    (Kind::Flush, 2),
    (Kind::RaiseHighWatermark, 6),
    (Kind::TruncateAtBoundary, 2),
    (Kind::DeleteSome, 2),
    (Kind::CleanRestart, 1),
    (Kind::UncleanRestart, 1),
    (Kind::CompactElsewhere, 4),
];

fn shape() -> Shape {
    Shape {
        transactional_ids: 24,
        idempotent_ids: 6,
        batches_max: 4,
        padding: 0..=2,
        compresses: true,
        ..Shape::default()
    }
}

/// Totals over all runs.
#[derive(Debug, Default)]
struct Totals {
    kinds: Counts,
    /// See [`Run::losses`].
    losses: u64,
    /// Checks at which the model knew the last stable offset, and those at which it knew only a range.
    exact: u64,
    bounded: u64,
}

/// The properties that must hold after every step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Invariant {
    /// The last stable offset matches the reference model's.
    Stable,
    /// No fetched batch reaches the limit of the isolation level.
    Limit,
    /// A fetch returns the next batches, and at least one if any is readable.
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

/// A broken invariant, and the details for the failure message.
type Violation = (Invariant, String);

impl Run {
    fn model(&self) -> &Partition {
        &self.workload.model
    }

    /// Fetches from the log, and falsifies the response if the run has a [`Bug`].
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

    /// The log's last stable offset, falsified if the run has a [`Bug`].
    fn stable(&self) -> i64 {
        match self.bug {
            Some(Bug::EarlyMarkers) => {
                let open = self.log().producer_state().unwrap().first_undecided_offset();
                let Partition { start, high_watermark, .. } = *self.model();
                open.map_or(high_watermark, |open| open.0.clamp(start, high_watermark))
            }
            _ => self.log().last_stable_offset().0,
        }
    }

    /// Checks the batches, the records and the next position of one fetch, which must stay below `limit`.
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

        let readable = self.model().readable(from, limit);
        let skipped = usize::from(self.bug == Some(Bug::SkipsBatch) && found.len() > 1);
        let fetched = readable.clone().take(found.len());
        let expected = fetched.clone().map(|number| &self.model().batches[number]);
        let expected = expected.map(|batch| (batch.base_offset, batch.last_offset()));
        if !expected.eq(found[skipped..].iter().copied()) || found.is_empty() != readable.is_empty() {
            return Err((Invariant::Batches, format!("{found:?} {}", context())));
        }

        let mut records = fetch.records();
        if self.bug == Some(Bug::Markers) {
            records = records.options(ConsumeOptions { control_records: true, ..ConsumeOptions::default() });
        }
        let mut delivered = Vec::new();
        while let Some(record) = records.next().expect("a record") {
            delivered.push((
                record.offset.0,
                record.key.map(<[u8]>::to_vec),
                record.value.map(<[u8]>::to_vec),
            ));
        }
        let shown = |number: usize| self.model().shown(number, isolation == COMMITTED, from);
        check_records(&delivered, &fetched.flat_map(shown).collect::<Vec<_>>(), &context)?;

        let next = match self.bug {
            Some(Bug::LastRecord) => delivered.last().map_or(from, |(offset, ..)| offset + 1),
            _ => records.next_offset().0,
        };
        if next != found.last().map_or(from, |(_, last)| last + 1) {
            return Err((Invariant::Position, format!("{next} {}", context())));
        }
        Ok(())
    }

    /// Checks and returns the last stable offset. The model gives a range, because the log may have forgotten some
    /// transactions: see [`Run::known_from`].
    fn check_last_stable_offset(&self, totals: &mut Totals) -> Result<i64, Violation> {
        let model = self.model();
        let stable = self.stable();
        let min = model.last_stable_uncompacted();
        let max = model.last_stable(self.known_from);
        if !(min..=max).contains(&stable) {
            return Err((Invariant::Stable, format!("{stable}, not {min} to {max}")));
        }
        if min == max {
            totals.exact += 1;
        } else {
            totals.bounded += 1;
        }

        Ok(stable)
    }

    /// Checks every invariant: from every offset if `is_thorough`, otherwise from the last few.
    fn check(&self, is_thorough: bool, totals: &mut Totals) -> Result<(), Violation> {
        let model = self.model();
        let stable = self.check_last_stable_offset(totals)?;

        // This call also rebuilds the lost indexes.
        if self.lacks_indexes && self.bug != Some(Bug::LostIndex) {
            self.log().check_transaction_indexes(Offset(0)).expect("a check");
        }

        let Partition { start, high_watermark, end, .. } = *model;
        let log = self.log();
        for (isolation, limit) in [(UNCOMMITTED, high_watermark), (COMMITTED, stable)] {
            let delivered = consumed(&mut log.records(Offset(start), isolation));
            let shown = |number: usize| model.shown(number, isolation == COMMITTED, start);
            let expected: Vec<Shown> = model.readable(start, limit).flat_map(shown).collect();
            check_records(&delivered, &expected, &|| format!("all, {isolation:?}, limit {limit}"))?;

            let first = if is_thorough { start } else { (end - RECENT_OFFSETS).max(start) };
            for from in first..=end {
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

fn check_records(
    delivered: &[Shown],
    expected: &[Shown],
    context: &dyn Fn() -> String,
) -> Result<(), Violation> {
    if delivered == expected {
        return Ok(());
    }

    let context = context();
    let delivered: BTreeSet<_> = delivered.iter().collect();
    let expected: BTreeSet<_> = expected.iter().collect();
    if let Some((offset, ..)) = delivered.difference(&expected).next() {
        return Err((Invariant::NothingElse, format!("{offset} {context}")));
    }
    match expected.difference(&delivered).next() {
        Some((offset, ..)) => Err((Invariant::Complete, format!("{offset} {context}"))),
        None => Err((Invariant::NothingElse, format!("a repeated or reordered record {context}"))),
    }
}

/// Small segments; small indexes; one large segment with a sparse index.
fn configs() -> [LogConfig; 3] {
    [
        LogConfig {
            segment_bytes: 1200,
            segment_index_bytes: 4096,
            index_interval_bytes: 0,
            ..every_batch()
        },
        LogConfig {
            segment_bytes: 4000,
            segment_index_bytes: 60,
            index_interval_bytes: 100,
            ..every_batch()
        },
        LogConfig {
            segment_bytes: 1 << 20,
            segment_index_bytes: 4096,
            index_interval_bytes: 300,
            ..every_batch()
        },
    ]
}

const STEPS: usize = 160;

fn run(seed: u64, config: &LogConfig, bug: Option<Bug>, totals: &mut Totals) -> Result<(), Violation> {
    let mut run = Run::new(seed, shape(), config.clone(), bug);
    for step in 0..STEPS {
        let operation = run.step(&WEIGHTS);
        let is_thorough = (step + 1).is_multiple_of(THOROUGH_EVERY);
        run.check(is_thorough, totals).map_err(|(invariant, what)| {
            (
                invariant,
                format!("{what}; seed {seed}, step {step}, {operation:?}, {} bytes", config.segment_bytes),
            )
        })?;
    }

    totals.kinds.add(&run.workload.counts);
    totals.losses += run.losses;
    Ok(())
}

#[test]
fn reads_match_the_model_after_every_random_step() {
    let seeds = seeds(0, 12);
    let totals = &mut Totals::default();
    for seed in seeds.clone() {
        for config in &configs() {
            run(seed, config, None, totals)
                .unwrap_or_else(|(invariant, what)| panic!("{invariant:?}: {what}"));
        }
    }

    println!("seeds {seeds:?}: {totals:?}");

    // The runs must have covered every operation and fault, and mostly have known the exact last stable offset.
    let count = seeds.end - seeds.start;
    totals.kinds.assert_at_least(count, &WEIGHTS);
    assert!(totals.losses >= count, "{totals:?}");
    assert!(totals.bounded >= count, "{totals:?}");
    assert!(totals.exact > 3 * totals.bounded, "{totals:?}");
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
        let found =
            (0..30).find_map(|seed| run(seed, &configs()[0], Some(bug), &mut Totals::default()).err());
        let (found, what) = found.unwrap_or_else(|| panic!("{bug:?} is not found"));
        assert_eq!(found, invariant, "{bug:?}: {what}");
    }
}
