//! Runs many seeds.

use std::sync::atomic::Ordering;

use redrive_tests::isolation::ran_in_child;
use redrive_tests::scale::{scaled, seeds, setting};

use super::calls::Omission;
use super::rounds::{self, Counts, Finding, OPERATIONS};
use crate::scheduler::simulate;
use crate::{IS_TRACING, events};

/// The number of seeds among which each omission must show.
const PLANTED_RUN: u64 = 60;

fn run(seed: u64, omission: Option<Omission>) -> Result<Counts, Finding> {
    events::listen();
    let (result, _) = simulate(seed, move |scheduler| rounds::run(seed, scheduler, omission));
    result.unwrap_or_else(|failure| Err(Finding::Failure(format!("{failure:?}"))))
}

#[test]
fn every_history_of_transactions_that_read_is_serializable() {
    if let Some(seed) = setting("REDRIVE_SERIAL") {
        IS_TRACING.store(true, Ordering::Relaxed);
        return assert_eq!(run(seed, None).err(), None);
    }
    if ran_in_child() {
        return;
    }
    let seeds = seeds(0, scaled(20, 1000));
    let mut totals = Counts::new();
    for seed in seeds.clone() {
        let counts = run(seed, None).unwrap_or_else(|finding| {
            panic!("{finding:?}\nREDRIVE_SERIAL={seed} cargo test -p redrive-simulation -- --nocapture every_history")
        });
        counts.into_iter().for_each(|(name, count)| *totals.entry(name).or_default() += count);
    }
    let events = events::take_counts();
    let paths = Vec::from_iter(
        events::OF_CONFLICTS.iter().map(|(_, name)| *name).chain(["batches of several commits"]),
    );
    totals.extend(paths.iter().map(|name| ((*name).to_owned(), events.get(name).copied().unwrap_or(0))));
    println!("{totals:?}");

    let operations = OPERATIONS.map(|(operation, _)| format!("{operation:?}"));
    for name in operations.iter().map(String::as_str).chain(paths).chain(["Commit conflict", "interrupted"]) {
        let count = totals.get(name).copied().unwrap_or(0);
        assert!(count >= (seeds.end - seeds.start) / 10, "{name} has occurred only {count} times");
    }
}

#[test]
fn the_search_finds_each_check_that_the_workload_leaves_out() {
    if ran_in_child() {
        return;
    }
    for omission in [Omission::Get, Omission::ExpectNoRecords, Omission::SnapshotAll] {
        let finding = (0..PLANTED_RUN).find_map(|seed| run(seed, Some(omission)).err());
        let is_expected = match finding {
            Some(Finding::TornSnapshot(_)) => omission == Omission::SnapshotAll,
            Some(Finding::NoSerialOrder(_)) => omission != Omission::SnapshotAll,
            _ => false,
        };
        assert!(is_expected, "{omission:?}: {finding:?}");
    }
}
