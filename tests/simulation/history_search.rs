//! Runs many histories, and shrinks one that fails.
//!
//! Tests start in the order of their names. This module has the slowest test, so it is named to start early.

use std::collections::BTreeSet;
use std::env;
use std::fmt::Write;
use std::process::Command;
use std::sync::atomic::Ordering;

use redrive_tests::isolation::ran_in_child;
use redrive_tests::scale::{scaled, seeds, setting};

use crate::events::COUNTED;
use crate::faults::FaultKind;
use crate::history::{History, Operation};
use crate::planted::{self, Bug};
use crate::rules::Invariant;
use crate::runner::run;
use crate::world::Coverage;
use crate::{IS_TRACING, damage, jobs};

/// The number of histories in a default run.
pub(crate) const SHORT_RUN: u64 = 120;
/// A run stops after so many failed histories.
const FAILURES_MAX: usize = 40;

/// Removes operations and faults for as long as the same invariant is violated, and returns the parts that are left.
fn shrink(history: &History, bug: Option<Bug>, invariant: Invariant) -> BTreeSet<usize> {
    let still_fails = |parts: &BTreeSet<usize>| {
        run(&history.only(parts), bug).result.is_err_and(|violation| violation.invariant == invariant)
    };
    let mut kept: BTreeSet<_> = (0..history.parts()).collect();
    let mut chunk = kept.len();
    loop {
        chunk = chunk.div_ceil(2);
        let before = Vec::from_iter(kept.iter().copied());
        // Later parts go first, because the earlier ones do not depend on them.
        for removed in before.rchunks(chunk.max(1)) {
            let fewer = kept.iter().copied().filter(|part| !removed.contains(part)).collect();
            if still_fails(&fewer) {
                kept = fewer;
            }
        }
        if chunk <= 1 && kept.len() == before.len() {
            return kept;
        }
    }
}

/// The value of `REDRIVE_HISTORY` for some parts of a history.
fn name(seed: u64, parts: &BTreeSet<usize>) -> String {
    let parts: Vec<_> = parts.iter().map(usize::to_string).collect();
    format!("{seed}:{}", parts.join(","))
}

/// The reverse of [`name`]. A seed alone stands for the whole history.
fn parse(name: &str) -> Option<History> {
    let Some((seed, parts)) = name.split_once(':') else { return name.parse().ok().map(History::generate) };
    let parts: Result<_, _> = parts.split_terminator(',').map(str::parse).collect();
    Some(History::generate(seed.parse().ok()?).only(&parts.ok()?))
}

/// Shrinks a failed history, and returns its steps with the command that reruns them.
fn report(history: &History, invariant: Invariant) -> String {
    let parts = shrink(history, None, invariant);
    let short = history.only(&parts);
    let mut text = format!("{:?}\n", run(&short, None).result);
    for step in &short.steps {
        let operations: Vec<_> = step.operations.iter().map(|(operation, _)| operation).collect();
        let open_faults: Vec<_> = step.open_faults.iter().map(|fault| fault.kind).collect();
        let fault = step.fault.map(|fault| fault.kind);
        writeln!(text, "  {operations:?}, fault {fault:?}, faults while opening {open_faults:?}")
            .expect("a string");
    }
    let name = name(history.seed, &parts);
    format!("{text}REDRIVE_HISTORY={name} cargo test -p redrive-simulation -- --nocapture no_history")
}

fn print_coverage(coverage: &Coverage) {
    print!("{:<20}{:>10}", "operation", "succeeded");
    FaultKind::ALL.iter().for_each(|fault| print!("{:>13}", format!("{fault:?}")));
    for operation in Operation::all() {
        print!("\n{:<20}{:>10}", format!("{operation:?}"), coverage.succeeded.get(&operation).unwrap_or(&0));
        for fault in FaultKind::ALL {
            print!("{:>13}", coverage.faulted.get(&(operation, fault)).unwrap_or(&0));
        }
    }
    println!("\n{:#?}", coverage.events);
}

/// Fails if an event, an operation or a fault was too rare for this number of histories. The floors round down, so those
/// of the rare events and of the faults apply only to runs longer than [`SHORT_RUN`].
fn check_floors(coverage: &Coverage, histories: u64) {
    const EVENTS: &[&str] = &[
        "checked backups",
        "checkpoints with idle producers",
        "compaction swaps",
        "compared lookups",
        "compared producers",
        "compared tables",
        "complete compactions",
        "crashes at acknowledgements",
        "damaged id offsets",
        "damaged index checkpoints",
        "damaged offsets checkpoints",
        "damaged recovery checkpoints",
        "deferred snapshots",
        "deleted files in use",
        "deleted segments",
        "ended waits",
        "expired ids",
        "files of an older version",
        "files that are missing",
        "files that are truncated",
        "files with a flipped bit",
        "files with a zeroed block",
        "index checkpoints",
        "interrupted opens",
        "journal switches",
        "kept snapshots",
        "long idle times",
        "moved keys",
        "offsets beyond the end",
        "offsets checkpoints",
        "other crash states",
        "power losses in PageCache mode",
        "recovered directories",
        "recovery checkpoints",
        "refused commits among others",
        "refused directories",
        "refused replicas",
        "removed segments",
        "replayed ids",
        "retries in later steps",
        "rolls",
        "rotated ids",
        "routes after a topic change",
        "routes with a zeroed tail",
        "salvaged directories",
        "shortened segments",
        "steps of freeing",
        "survived faults",
        "table checkpoints",
        "tables from checkpoints",
        "tables with shared keys",
        "truncations refused for a socket",
        "unclean truncations",
        "updates of id offsets",
        "updates of recovery checkpoints",
        "verified directories",
    ];

    let usual = EVENTS.iter().map(|event| (*event, histories / 50));
    let rare = COUNTED.iter().map(|(_, event)| *event).chain(jobs::kinds()).chain(damage::usual_files());
    let faulted_freeing = [("faults while freeing", histories / 2000)];
    for (event, floor) in usual.chain(rare.map(|event| (event, histories / 200))).chain(faulted_freeing) {
        let count = coverage.events.get(event).copied().unwrap_or(0);
        assert!(count >= floor, "only {count} {event}");
    }

    for operation in Operation::all() {
        let count = coverage.succeeded.get(&operation).copied().unwrap_or(0);
        assert!(count >= histories / 100, "{operation:?} has succeeded only {count} times");
        for fault in FaultKind::ALL.into_iter().filter(|fault| operation.can_meet(*fault)) {
            let count = coverage.faulted.get(&(operation, fault)).copied().unwrap_or(0);
            assert!(count >= histories / 2000, "{operation:?} has met {fault:?} only {count} times");
        }
    }
}

/// Reruns one history with a trace of its operations and storage calls.
fn rerun(name: &str) {
    let history =
        parse(name).expect("REDRIVE_HISTORY is a seed, optionally with a colon and a list of parts");
    IS_TRACING.store(true, Ordering::Relaxed);
    let outcome = run(&history, None);
    IS_TRACING.store(false, Ordering::Relaxed);
    println!("fingerprint {}", outcome.fingerprint);
    assert_eq!(outcome.result, Ok(()));
}

#[test]
fn no_history_violates_an_invariant() {
    if let Ok(name) = env::var("REDRIVE_HISTORY") {
        return rerun(&name);
    }
    if ran_in_child() {
        return;
    }

    let seeds = seeds(0, SHORT_RUN);
    let count = seeds.end - seeds.start;
    let mut coverage = Coverage::default();
    let mut failures = Vec::new();
    for seed in seeds.clone() {
        let outcome = run(&History::generate(seed), None);
        coverage.add(&outcome.coverage);
        if let Err(violation) = outcome.result {
            println!("seed {seed}: {:?}: {}", violation.invariant, violation.detail);
            failures.push((seed, violation.invariant));
            if failures.len() == FAILURES_MAX {
                break;
            }
        }
    }

    print_coverage(&coverage);
    if let Some((seed, invariant)) = failures.first() {
        assert!(setting("REDRIVE_SHRINK") != Some(0), "{} histories have failed", failures.len());
        panic!(
            "{} histories have failed; the first: {}",
            failures.len(),
            report(&History::generate(*seed), *invariant)
        );
    }
    check_floors(&coverage, count);
    println!("{count} histories from seed {} without a violation", seeds.start);
}

#[test]
fn a_seed_repeats_its_schedule_and_storage_calls_exactly_in_another_process() {
    if ran_in_child() {
        return;
    }

    let mut fingerprints = BTreeSet::new();
    for seed in 0..scaled(3, 60) {
        let fingerprint = run(&History::generate(seed), None).fingerprint;
        let mut rerun = Command::new(env::current_exe().expect("the test binary"));
        rerun.args(["--nocapture", "no_history"]).env("REDRIVE_HISTORY", seed.to_string());
        let output = rerun.output().expect("a process");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "seed {seed} has failed in another process: {stderr}");

        let is_same =
            String::from_utf8_lossy(&output.stdout).contains(&format!("fingerprint {fingerprint}\n"));
        assert!(is_same, "seed {seed} has run differently");
        assert!(fingerprints.insert(fingerprint), "seed {seed} has run like an earlier one");
    }
}

#[test]
fn a_failure_shrinks_to_a_short_history_that_its_name_reruns() {
    if ran_in_child() {
        return;
    }
    let bug = Bug::NewProducerTakesAnotherId;
    let history = planted::find(bug, Invariant::Fencing).expect("a failing history");
    let parts = shrink(&history, Some(bug), Invariant::Fencing);
    // A topic, two producers and the commit. Depending on the schedule, a few more parts are needed.
    assert!(
        history.parts() > 16 && parts.len() <= 8,
        "{} of {} parts are left",
        parts.len(),
        history.parts()
    );
    let short = parse(&name(history.seed, &parts)).expect("a valid name");
    assert_eq!(
        run(&short, Some(bug)).result.map_err(|violation| violation.invariant),
        Err(Invariant::Fencing)
    );
}
