//! Runs many races, on the simulated kernel and on the real one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use redrive_tests::isolation::ran_in_child;
use redrive_tests::scale::{scaled, scratch_dir, seeds, setting};

use super::plan::WEIGHTS;
use super::race::{self, Platform, Successes};
use crate::disk::Disk;
use crate::history::FileSystem;
use crate::rules::Checked;
use crate::scheduler::{Failure, reset_engine, simulate};
use crate::{IS_TRACING, events};

/// A run stops after so many failed races.
const FAILURES_MAX: usize = 5;
/// The time after which a race on the real kernel counts as hanging.
const REAL_TIME_LIMIT: Duration = Duration::from_secs(120);

/// Also returns a hash of the schedule.
fn run_simulated(seed: u64) -> (Checked<Successes>, u64) {
    // The subscriber affects the schedule, so it must not depend on whether a history has run before.
    events::listen();
    let (result, fingerprint) = simulate(seed, move |scheduler| {
        race::run(seed, Platform::Simulated(scheduler, &Disk::new(seed, FileSystem::Local)))
    });
    (result.unwrap_or_else(|failure| Err(failure.into())), fingerprint)
}

fn run_real(seed: u64) -> Checked<Successes> {
    let directory = scratch_dir().expect("a directory");
    let path = directory.path().to_owned();
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || sender.send(race::run(seed, Platform::Real(&path))));
    let result = match receiver.recv_timeout(REAL_TIME_LIMIT) {
        Ok(result) => result,
        Err(RecvTimeoutError::Timeout) => panic!("race {seed} hangs"),
        Err(RecvTimeoutError::Disconnected) => panic!("race {seed} has panicked"),
    };
    reset_engine();
    result
}

/// Runs races, and returns the first seed that has failed. If none has, each operation must have succeeded at least as
/// often as its weight for every full 100 races.
fn search(default_count: u64, run: impl Fn(u64) -> Checked<Successes>) -> Result<(), u64> {
    let seeds = seeds(0, default_count);
    let mut totals = Successes::new();
    let mut failed = Vec::new();
    for seed in seeds.clone() {
        match run(seed) {
            Ok(successes) => successes
                .into_iter()
                .for_each(|(operation, count)| *totals.entry(operation).or_default() += count),
            Err(violation) => {
                println!("race {seed}: {:?}: {}", violation.invariant, violation.detail);
                failed.push(seed);
            }
        }
        if failed.len() == FAILURES_MAX {
            break;
        }
    }
    if let Some(seed) = failed.first() {
        return Err(*seed);
    }

    let races = seeds.end - seeds.start;
    for (operation, weight) in WEIGHTS {
        let count = totals.get(&operation).copied().unwrap_or(0);
        assert!(count >= races / 100 * weight, "{operation:?} has succeeded only {count} times");
    }
    println!("{totals:?}\n{races} races from seed {} without a violation", seeds.start);
    Ok(())
}

#[test]
fn no_race_violates_an_invariant() {
    if let Some(seed) = setting("REDRIVE_RACE") {
        IS_TRACING.store(true, Ordering::Relaxed);
        return assert_eq!(run_simulated(seed).0.err(), None);
    }
    if ran_in_child() {
        return;
    }
    if let Err(seed) = search(scaled(20, 1000), |seed| run_simulated(seed).0) {
        panic!("REDRIVE_RACE={seed} cargo test -p redrive-simulation -- --nocapture no_race");
    }
}

#[test]
fn races_on_real_threads_and_files_keep_the_invariants() {
    if ran_in_child() {
        return;
    }
    assert_eq!(
        search(scaled(4, 50), run_real),
        Ok(()),
        "this seed has failed, with a schedule that may not repeat"
    );
}

#[test]
fn a_race_repeats_its_schedule_exactly() {
    if ran_in_child() {
        return;
    }
    for seed in 0..scaled(3, 30) {
        assert_eq!(run_simulated(seed), run_simulated(seed), "seed {seed}");
    }
}

#[test]
fn a_lost_wake_up_in_a_polling_loop_is_a_hang_only_without_timeouts() {
    if ran_in_child() {
        return;
    }
    let set_without_waking = || {
        let is_set = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_set.load(Ordering::Relaxed) {
                    thread::park_timeout(Duration::from_millis(10));
                }
            });
            thread::sleep(Duration::from_millis(5));
            is_set.store(true, Ordering::Relaxed);
        });
    };
    assert!(simulate(0, move |_| set_without_waking()).0.is_ok());
    let (result, _) = simulate(0, move |scheduler| scheduler.without_timeouts(set_without_waking));
    assert!(matches!(result, Err(Failure::Hang(_))), "{result:?}");
}
