//! Runs many histories of `Logs`, and searches them for the planted bugs.

use std::sync::atomic::Ordering;

use redrive_tests::isolation::ran_in_child;
use redrive_tests::scale::{seeds, setting};

use super::planted::PLANTED;
use super::runner::{Coverage, run};
use super::settings::{COMPACTION, ORDINARY};
use crate::IS_TRACING;
use crate::faults::FaultKind;

/// The number of histories in a default run.
const SHORT_RUN: u64 = 80;
/// The number of histories that must have each kind of compaction once.
const HISTORIES_PER_COMPACTION: u64 = 60;
/// The number of histories among which each planted bug must show.
const PLANTED_RUN: u64 = 300;

/// Each event, and the number of histories that must have it once.
const FLOORS: [(&str, u64); 8] = [
    ("compaction swaps", 1),
    ("deleted segments", 1),
    ("rolls", 1),
    ("survived faults", 2),
    ("interrupted opens", 4),
    ("reopened logs", 4),
    ("survived faults in a pass", 30),
    ("survived faults in a truncation", 100),
];

/// Guards against histories that do nothing.
fn check_floors(coverage: &Coverage, histories: u64) {
    coverage.kinds.assert_at_least(histories / 8, &ORDINARY);
    if histories >= HISTORIES_PER_COMPACTION {
        coverage.kinds.assert_at_least(histories / HISTORIES_PER_COMPACTION, &COMPACTION);
    }
    for (event, histories_for_one) in FLOORS {
        let count = coverage.events.get(event).copied().unwrap_or(0);
        assert!(count >= histories / histories_for_one, "only {count} {event}");
    }
    for kind in FaultKind::ALL {
        let count = coverage.faults.get(&kind).copied().unwrap_or(0);
        assert!(count >= histories / 8, "{kind:?} has struck only {count} times");
    }
}

#[test]
fn no_logs_history_violates_an_invariant() {
    if let Some(seed) = setting("REDRIVE_LOGS") {
        IS_TRACING.store(true, Ordering::Relaxed);
        run(seed, None).expect("no hang or panic").expect("no violation");
        return;
    }
    if ran_in_child() {
        return;
    }

    let seeds = seeds(0, SHORT_RUN);
    let mut total = Coverage::default();
    let mut failed = Vec::new();
    for seed in seeds.clone() {
        match run(seed, None) {
            Ok(Ok(coverage)) => total.add(&coverage),
            failure => {
                println!("seed {seed}: {failure:?}");
                failed.push(seed);
            }
        }
    }

    println!("{total:?}");
    let rerun = "REDRIVE_LOGS=SEED cargo test -p redrive-simulation -- --nocapture no_logs";
    assert!(failed.is_empty(), "the seeds {failed:?} have failed; rerun one with {rerun}");
    check_floors(&total, seeds.end - seeds.start);
}

#[test]
#[ignore = "is slow, and tests only the simulation; run by .ci/run external"]
fn the_histories_of_logs_find_each_planted_bug() {
    if ran_in_child() {
        return;
    }

    let mut missed = Vec::new();
    for (bug, invariant) in PLANTED {
        let violates = |seed: &u64| matches!(run(*seed, Some(bug)), Ok(Err(violation)) if violation.invariant == invariant);
        match (0..PLANTED_RUN).find(violates) {
            Some(seed) => println!("{bug:?} violates {invariant:?} with seed {seed}"),
            None => missed.push((bug, invariant)),
        }
    }
    assert!(missed.is_empty(), "no history has found {missed:?}");
}
