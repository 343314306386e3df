//! Crash simulation. Seeded scripts run on two partitions, with a fault or a crash at each storage operation in turn.
//! After the restart every invariant must hold.
//!
//! The normal run is bounded. A long one: `REDRIVE_SEEDS=2000 REDRIVE_FIRST_SEED=100 cargo test --release -p
//! redrive-tests --test durability -- --nocapture simulation::`. A seed that fails is run alone by `REDRIVE_SEEDS=1`.

mod model;
mod runner;
mod script;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Instant;

use model::{Ending, Invariant, Violation};
use redrive::internals::Sabotage;
use redrive::testing::CrashFault;
use redrive_tests::scale::scaled;
use runner::{Counts, Plant, Scenario, durability, run};
use script::{Step, script, script_with_checkpoints};

const STEPS: usize = 40;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// The faults to inject, each with the way in which the process then ends.
const FAULTS: [Fault; 9] = [
    (CrashFault::Stop, Ending::PowerLoss),
    (CrashFault::Stop, Ending::Kill),
    (CrashFault::Io, Ending::PowerLoss),
    (CrashFault::Io, Ending::Kill),
    (CrashFault::Io, Ending::Reopen),
    (CrashFault::ShortWrite, Ending::Kill),
    (CrashFault::DiskFull, Ending::Reopen),
    // If even the failure cannot be recorded, only a reboot is safe.
    (CrashFault::IoFromHere, Ending::PowerLoss),
    (CrashFault::ReadOnly, Ending::PowerLoss),
];

fn describe(steps: &[Step], scenario: &Scenario, violation: &Violation) -> String {
    let Violation { invariant, what, traces } = violation;
    let mut text = format!("{invariant:?}: {what}\n{scenario:?}\n{steps:?}\n");
    for (number, trace) in traces.iter().enumerate() {
        for (at, operation) in trace.iter().enumerate() {
            let _ = writeln!(text, "{number}.{at:03} {operation:?}");
        }
    }
    text
}

#[test]
fn invariants_hold_after_a_fault_at_any_operation() {
    fail_every_operation(false);
}

#[test]
fn invariants_hold_with_a_file_cache_coalescing_and_resumed_recovery() {
    fail_every_operation(true);
}

fn fail_every_operation(is_tuned: bool) {
    let (first, seeds) = (setting("REDRIVE_FIRST_SEED", 1), setting("REDRIVE_SEEDS", scaled(4, 8)));
    // A short run injects one of the faults at each operation, in rotation.
    let stride = if std::env::var_os("REDRIVE_SEEDS").is_some() { 1 } else { scaled(FAULTS.len(), 1) };
    let begin = Instant::now();
    let counts = &mut Counts::default();
    for seed in first..first + seeds {
        let steps =
            if is_tuned { script_with_checkpoints(seed, scaled(18, STEPS)) } else { script(seed, STEPS) };
        let baseline = Scenario {
            seed,
            durability: durability(seed),
            fault: None,
            ending: Ending::Kill,
            plant: None,
            is_tuned,
            verifies: true,
        };
        let operations = run(&steps, baseline, counts)
            .unwrap_or_else(|violation| panic!("{}", describe(&steps, &baseline, &violation)));
        let one = std::env::var("REDRIVE_FAULT").ok().map(|text| text.parse::<usize>().expect("a number"));
        for at in (0..operations).filter(|at| one.is_none_or(|one| one == *at)) {
            for (number, (fault, ending)) in FAULTS.into_iter().enumerate().skip(at % stride).step_by(stride)
            {
                let verifies = (at + number) % 16 == 0;
                let scenario = Scenario { fault: Some((at, fault)), ending, verifies, ..baseline };
                if let Err(violation) = run(&steps, scenario, counts) {
                    panic!("{}", describe(&steps, &scenario, &violation));
                }
            }
        }
    }
    let Counts { scenarios, crashes, operations, appends, starts, recovery_crashes, rewritten } = *counts;
    println!(
        "seeds {first}..{}: {scenarios} scenarios, {crashes} crashes, {operations} operations, {appends} appends, {starts} \
         starts, {recovery_crashes} of them crashed, {rewritten} logs written again after a failed sync; {:.1} s",
        first + seeds,
        begin.elapsed().as_secs_f64()
    );
    // Guards against a workload that does nothing.
    let at_least = |per_seed: u64| seeds * per_seed / stride as u64;
    assert!(scenarios > at_least(500) && appends > at_least(1000), "{counts:?}");
    assert!(recovery_crashes > at_least(20) && rewritten > at_least(1), "{counts:?}");
}

type Fault = (CrashFault, Ending);

/// Returns the invariants that a planted bug violates, searching until `wanted` is among them.
fn found(plant: Plant, faults: &[Fault], wanted: Invariant) -> BTreeSet<Invariant> {
    let mut found = BTreeSet::new();
    let counts = &mut Counts::default();
    for seed in 1..9 {
        let steps = script(seed, STEPS);
        let baseline = Scenario {
            seed,
            durability: durability(seed),
            fault: None,
            ending: Ending::Kill,
            plant: Some(plant),
            is_tuned: false,
            verifies: true,
        };
        let operations = match run(&steps, baseline, counts) {
            Ok(operations) => operations,
            Err(violation) => {
                found.insert(violation.invariant);
                continue;
            }
        };
        for at in (0..operations).step_by(scaled(7, 3)) {
            if found.contains(&wanted) {
                return found;
            }
            for (fault, ending) in faults {
                let scenario = Scenario { fault: Some((at, *fault)), ending: *ending, ..baseline };
                if let Err(violation) = run(&steps, scenario, counts) {
                    found.insert(violation.invariant);
                }
            }
        }
    }
    found
}

const POWER: [Fault; 1] = [(CrashFault::Stop, Ending::PowerLoss)];
const IN_PLACE: [Fault; 1] = [(CrashFault::Io, Ending::Reopen)];
const FULL: [Fault; 1] = [(CrashFault::DiskFull, Ending::Reopen)];

#[test]
fn planted_bugs_violate_every_invariant() {
    let plants: [(Plant, &[Fault], Invariant); 12] = [
        (Plant::Sabotage(Sabotage::NoSync), &POWER, Invariant::Kept),
        (Plant::Sabotage(Sabotage::NoDirectorySync), &POWER, Invariant::Kept),
        (Plant::Sabotage(Sabotage::Rot(".log")), &POWER, Invariant::Kept),
        (Plant::PromisesEarly, &POWER, Invariant::Kept),
        (Plant::Sabotage(Sabotage::KeepsOldBytes(".log")), &POWER, Invariant::NothingElse),
        (Plant::DamagedCheckpoint, &POWER, Invariant::Opens),
        (Plant::NoCleanShutdown, &POWER, Invariant::Idempotent),
        (Plant::WrongSnapshot, &POWER, Invariant::Producers),
        (Plant::ShowsUnsynced, &POWER, Invariant::Seen),
        (Plant::Sabotage(Sabotage::Forget("redrive-sync-failed")), &IN_PLACE, Invariant::Durable),
        (Plant::Unpoisoned, &IN_PLACE, Invariant::Poisoned),
        (Plant::WrongIndex, &POWER, Invariant::Verified),
    ];
    let mut fired = BTreeSet::new();
    for (plant, faults, invariant) in plants {
        let found = found(plant, faults, invariant);
        println!("{plant:?}: {found:?}");
        assert!(found.contains(&invariant), "{plant:?} led to {found:?}");
        fired.insert(invariant);
    }
    let found = found(Plant::Sabotage(Sabotage::KeepsOldBytes(".log")), &FULL, Invariant::FailedIsAbsent);
    assert!(found.contains(&Invariant::FailedIsAbsent), "{found:?}");
    fired.insert(Invariant::FailedIsAbsent);
    assert_eq!(fired, BTreeSet::from(Invariant::ALL), "every invariant was violated");
}
