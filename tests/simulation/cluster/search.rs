//! Runs many seeds, without and with planted bugs.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use redrive_tests::isolation::ran_in_child;
use redrive_tests::scale::{scaled, seeds, setting};

use super::plan::Bug;
use super::run::run;
use crate::IS_TRACING;
use crate::rules::Invariant;

/// The seeds within which each planted bug must show.
const PLANTED_SEEDS_MAX: u64 = 100;

/// The least count of each event in 100 seeds. The floor of a shorter run is rounded down, so the default run
/// does not require an event whose floor here is below 10.
const FLOORS: &[(&str, u64)] = &[
    ("abandoned requests", 200),
    ("aborts during a Produce", 20),
    ("acknowledged deletions", 15),
    ("changes of protocol", 100),
    ("commits before version 2", 150),
    ("commits in version 2", 150),
    ("compaction swaps", 500),
    ("copies after a long absence", 10),
    ("delayed messages", 500),
    ("deleted segments", 500),
    ("deleted topics", 4),
    ("disk faults", 10),
    ("diverged followers", 80),
    ("dropped messages", 500),
    ("ExpireIds", 200),
    ("ExpireProducers", 200),
    ("fetched offsets", 200),
    ("fetches across a gap", 50),
    ("index checkpoints", 50),
    ("late markers", 20),
    ("late requests", 20),
    ("lost files", 10),
    ("lost leaders", 4),
    ("offsets checkpoints", 50),
    ("offsets that were not available", 200),
    ("piles of stalled commits", 4),
    ("reads of tables", 200),
    ("recovery checkpoints", 200),
    ("recreated topics", 2),
    ("remote additions", 200),
    ("remote verifications", 200),
    ("repeated messages", 150),
    ("resets inside a batch", 4),
    ("Retention", 200),
    ("slow networks", 4),
    ("stalled marker requests", 500),
    ("stalled partitions", 4),
    ("timeouts", 20),
];

/// Each bug, the invariant that it violates, and a part of the violation's text.
const PLANTED: [(Bug, Invariant, &str); 12] = [
    (Bug::AsksOnlyOwnCoordinator, Invariant::Protocol, "denies it"),
    (Bug::AsksForEachPartition, Invariant::Protocol, "instead of 1"),
    (Bug::AsksForOpenTransaction, Invariant::Protocol, "instead of 0"),
    (Bug::MovedCoordinatorMeansNotLeader, Invariant::Protocol, "denies it"),
    (Bug::TakesGuardAfterAnswer, Invariant::Atomicity, "aborted"),
    (Bug::IgnoresDivergence, Invariant::Replicas, "another has had"),
    (Bug::AnnouncesOnlyBeforeSync, Invariant::Progress, ""),
    (Bug::DrawsOwnTopicIds, Invariant::Positions, "has offset None"),
    (Bug::ListsOffsetsAtOnce, Invariant::Lookups, "has fallen"),
    (Bug::ResetsToStartOfBatch, Invariant::Durability, "deleted"),
    (Bug::RollsAfterGap, Invariant::Verify, "MissingRecords"),
    (Bug::DeclaresDroppedVersion, Invariant::Atomicity, "aborted"),
];

#[test]
fn no_cluster_violates_an_invariant() {
    if let Some(seed) = setting("REDRIVE_CLUSTER") {
        IS_TRACING.store(true, Ordering::Relaxed);
        return assert_eq!(run(seed, None).result, Ok(()));
    }
    if ran_in_child() {
        return;
    }

    let seeds = seeds(0, scaled(10, 20));
    let clusters = seeds.end - seeds.start;
    let mut counts = BTreeMap::<_, u64>::new();
    let mut failures = Vec::new();
    for seed in seeds.clone() {
        let outcome = run(seed, None);
        outcome.counts.into_iter().for_each(|(event, count)| *counts.entry(event).or_default() += count);
        if let Err(violation) = outcome.result {
            println!("seed {seed}: {:?}: {}", violation.invariant, violation.detail);
            failures.push(seed);
        }
    }

    println!("{counts:?}");
    let rerun = "REDRIVE_CLUSTER=SEED cargo test -p redrive-simulation -- --nocapture no_cluster";
    assert!(failures.is_empty(), "seeds {failures:?} have failed; trace one with {rerun}");
    for (event, floor) in FLOORS {
        let count = counts.get(event).copied().unwrap_or(0);
        assert!(count >= floor * clusters / 100, "only {count} {event}");
    }
    println!("{clusters} clusters from seed {} without a violation", seeds.start);
}

#[test]
fn offsets_that_differing_topic_ids_hide_cause_a_warning() {
    if ran_in_child() {
        return;
    }
    let mut outcomes = (0..PLANTED_SEEDS_MAX).map(|seed| run(seed, Some(Bug::DrawsOwnTopicIds)));
    let outcome = outcomes.find(|outcome| outcome.result.is_err()).expect("a failover of a group");
    assert!(outcome.counts.contains_key("warnings of another topic id"), "{:?}", outcome.result);
}

#[test]
#[ignore = "is slow, and tests only the simulation; run by .ci/deep long"]
fn each_planted_bug_of_a_cluster_is_found() {
    if ran_in_child() {
        return;
    }
    let mut missed = Vec::new();
    for (bug, invariant, text) in PLANTED {
        let shows = |seed: &u64| {
            run(*seed, Some(bug))
                .result
                .is_err_and(|found| found.invariant == invariant && found.detail.contains(text))
        };
        let Some(seed) = (0..PLANTED_SEEDS_MAX).find(shows) else {
            missed.push(bug);
            continue;
        };
        assert_eq!(run(seed, None).result, Ok(()), "seed {seed} fails without {bug:?} too");
        println!("{bug:?} violates {invariant:?} with seed {seed}");
    }
    assert_eq!(missed, [], "no seed shows these bugs");
}
