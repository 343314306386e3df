//! Crash simulation. Seeded workloads run on two partitions, with a fault or a crash at each storage operation in turn,
//! or with one I/O error after another. After each restart every invariant must hold.
//!
//! [`scenario`] describes one run, and [`runner`] executes and checks it. This file chooses the scenarios.
//!
//! The normal run is bounded. A long one: `REDRIVE_SEEDS=2000 REDRIVE_FIRST_SEED=100 cargo test --release -p
//! redrive-tests --test durability -- --nocapture simulation::`. A seed that fails is run alone by `REDRIVE_SEEDS=1`, and
//! one of its storage operations by `REDRIVE_FAULT`.

mod runner;
mod scenario;

use std::collections::BTreeSet;

use redrive::internals::Sabotage;
use redrive::testing::CrashFault;
use redrive_tests::harness::faults::{Case, Ending, FULL_DISK, Failure, IO_ERROR, POWER_LOSS, Sweep};
use redrive_tests::models::partition::Invariant;
use redrive_tests::scale::{scaled, seeds, setting};
use runner::{Totals, run};
use scenario::{COMPACTION, Faults, Mix, Plant, Scenario};

const STEPS: usize = 40;

/// Returns the number of storage operations before the crash.
#[track_caller]
fn assert_holds(scenario: Scenario, totals: &mut Totals) -> usize {
    run(scenario, totals).unwrap_or_else(|runner::Failure { violation, history }| {
        panic!("{}\n{violation:?}\n{scenario:?}", history.join("\n"))
    })
}

#[test]
fn invariants_hold_after_a_fault_at_any_operation() {
    fail_every_operation(Mix::Ordinary, STEPS);
}

#[test]
fn invariants_hold_with_a_file_cache_coalescing_and_resumed_recovery() {
    fail_every_operation(Mix::Checkpoints, scaled(23, 53));
}

fn fail_every_operation(mix: Mix, steps: usize) {
    let seeds = seeds(1, scaled(4, 8));
    // A short run injects one of the faults at about half of the operations, in rotation.
    let stride = if setting("REDRIVE_SEEDS").is_some() { 1 } else { scaled(21, 1) };

    // If even the failure cannot be recorded, only a reboot is safe.
    let sweep = Sweep::of_all_failures().one_in(stride, 0).except(|fault, ending| {
        matches!(fault, CrashFault::IoFromHere | CrashFault::ReadOnly) && ending != Ending::PowerLoss
    });

    let totals = &mut Totals::default();
    for seed in seeds.clone() {
        let baseline = Scenario::new(seed, mix, steps);
        // The run without a fault counts the storage operations that can fail.
        let operations = assert_holds(baseline, totals);
        sweep.at(0..operations, |Case { at, fault, ending, number, .. }| {
            // `Verify` is slow, so only one run in 16 has it.
            let verifies = (at + number) % 16 == 0;
            assert_holds(Scenario { faults: Faults::At(at, fault), ending, verifies, ..baseline }, totals);
        });
    }
    println!("seeds {seeds:?}: {totals:?}");

    // Guards against a workload that does nothing.
    let at_least = |per_seed: u64| (seeds.end - seeds.start) * per_seed / stride as u64;
    assert!(totals.scenarios > at_least(560), "{totals:?}");
    assert!(totals.appends > at_least(1120), "{totals:?}");
    assert!(totals.recovery_crashes > at_least(23), "{totals:?}");
    assert!(totals.rewritten > at_least(2), "{totals:?}");
}

#[test]
fn invariants_hold_while_compaction_and_truncation_go_on_after_io_errors() {
    // Seeds 27 and 41 truncate a log where only the removed offsets show that a transaction has ended.
    let seeds = seeds(24, scaled(20, 400));
    let totals = &mut Totals::default();
    for seed in seeds.clone() {
        let baseline = Scenario::new(seed, Mix::Compaction, 200);
        // Four consecutive seeds cover the durability modes, so each mode runs both ways.
        let is_tuned = seed % 8 >= 4;
        assert_holds(
            Scenario { faults: Faults::Repeated(150), ending: Ending::Continue, is_tuned, ..baseline },
            totals,
        );
    }

    println!("seeds {seeds:?}: {totals:?}");
    let count = seeds.end - seeds.start;
    totals.kinds.assert_at_least(count / 8, &COMPACTION);
    assert!(totals.survived_passes >= count, "{totals:?}");
    assert!(totals.survived_truncations >= count / 4, "{totals:?}");
}

/// Returns the invariants that a planted bug violates, searching until `wanted` is among them.
fn violated_by(plant: Plant, (fault, ending): Failure, wanted: Invariant) -> BTreeSet<Invariant> {
    let mut found = BTreeSet::new();
    let totals = &mut Totals::default();

    // Seed 4 does not sync, so most bugs show there soonest.
    for seed in [4, 1, 2, 3].into_iter().chain(5..=32) {
        let baseline = Scenario { plant: Some(plant), ..Scenario::new(seed, Mix::Ordinary, STEPS) };
        let operations = run(baseline, totals).unwrap_or_else(|failure| {
            found.insert(failure.violation.invariant);
            0
        });

        for at in (0..operations).step_by(scaled(7, 3)) {
            if found.contains(&wanted) {
                break;
            }
            let scenario = Scenario { faults: Faults::At(at, fault), ending, ..baseline };
            found.extend(run(scenario, totals).err().map(|failure| failure.violation.invariant));
        }
        if found.contains(&wanted) {
            break;
        }
    }
    found
}

/// The suite of real kills has the bugs for `Unchanged`, `InPlace` and `NoGap`.
#[test]
fn planted_bugs_violate_every_invariant() {
    let plants = [
        (Plant::Sabotage(Sabotage::NoSync), POWER_LOSS, Invariant::Kept),
        (Plant::Sabotage(Sabotage::NoDirectorySync), POWER_LOSS, Invariant::Kept),
        (Plant::Sabotage(Sabotage::Rot(".log")), POWER_LOSS, Invariant::Kept),
        (Plant::PromisesEarly, POWER_LOSS, Invariant::Kept),
        (Plant::Sabotage(Sabotage::KeepsOldBytes(".log")), POWER_LOSS, Invariant::NothingElse),
        (Plant::Sabotage(Sabotage::KeepsOldBytes(".log")), FULL_DISK, Invariant::FailedIsAbsent),
        (Plant::DamagedCheckpoint, POWER_LOSS, Invariant::Opens),
        (Plant::NoCleanShutdown, POWER_LOSS, Invariant::Idempotent),
        (Plant::WrongSnapshot, POWER_LOSS, Invariant::Producers),
        (Plant::ShowsUnsynced, POWER_LOSS, Invariant::Seen),
        (Plant::Sabotage(Sabotage::Forget("redrive-sync-failed")), IO_ERROR, Invariant::Kept),
        (Plant::ReportsDurableEarly, POWER_LOSS, Invariant::Durable),
        (Plant::Unpoisoned, IO_ERROR, Invariant::Poisoned),
        (Plant::WrongIndex, POWER_LOSS, Invariant::Verified),
        (Plant::ExtraAppend, POWER_LOSS, Invariant::Answers),
        (Plant::ReopensTransactions, POWER_LOSS, Invariant::StaysEnded),
    ];

    for (plant, fault, invariant) in plants {
        let found = violated_by(plant, fault, invariant);
        assert!(found.contains(&invariant), "{plant:?} led to {found:?}");
    }
    let fired = BTreeSet::from(plants.map(|(_, _, invariant)| invariant));
    assert_eq!(fired.len(), 12, "every invariant of the simulation was violated");
}
