//! Counts the runs of the store's background jobs, and checks that they come to rest.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{LazyLock, Mutex};
use std::thread;
use std::time::Duration;

use redrive::Store;

use crate::history::FileSystem;
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;
use crate::world::World;

/// The time in which the work that is due ends. It includes the cleaner's longest backoff.
const WORK_TIME: Duration = Duration::from_secs(20);
const QUIET_TIME: Duration = Duration::from_secs(8);
/// Deadlines may still pass in the quiet time, but a job that polls runs more often than this.
const QUIET_RUNS_MAX: u64 = 20;
/// How often the quiet time may begin again, so that work that never ends is still found.
const QUIET_REPEATS_MAX: u32 = 8;
/// These jobs have work in each of their intervals while there are many producers or ids, which some histories pretend.
const PERIODIC: [&str; 2] = ["ExpireProducers", "ExpireIds"];
/// These jobs work in many steps, and a deadline can start them at any time: the abort of a timed-out transaction starts
/// the id offsets, and retention leaves space to free.
const STEPPED: [&str; 2] = ["CheckpointIdOffsets", "Free"];

/// The runs of each job, by its debug text.
static RUNS: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

/// The name of every kind of job, from the engine's source.
pub(crate) fn kinds() -> impl Iterator<Item = &'static str> {
    let sources = [
        include_str!("../../engine/src/store/context/job.rs"),
        include_str!("../../engine/src/logs/core/job.rs"),
    ];
    let declarations =
        |source: &'static str| source.split_once("\nimpl ").expect("the enums precede their methods").0;
    let lines = sources.into_iter().map(declarations).flat_map(str::lines);
    let variants = lines.filter_map(|line| line.strip_prefix("    ")?.strip_suffix(','));
    // It is compiled only with the `metrics` feature, and does no I/O of its own.
    variants.filter(|name| name.chars().all(char::is_alphabetic) && *name != "PublishMetrics")
}

/// Counts a run, and returns the kind of its job.
pub(crate) fn note_run(job: &str) -> Option<&'static str> {
    static KINDS: LazyLock<Vec<&str>> = LazyLock::new(|| kinds().collect());

    let job = job.strip_prefix("Core(").and_then(|job| job.strip_suffix(')')).unwrap_or(job);
    *lock(&RUNS).entry(job.to_owned()).or_default() += 1;
    let name = job.strip_prefix("Partition(").and_then(|rest| rest.split(',').next()).unwrap_or(job);
    KINDS.iter().copied().find(|kind| *kind == name)
}

pub(crate) fn take_runs() -> BTreeMap<String, u64> {
    mem::take(&mut lock(&RUNS))
}

/// Leaves a store alone for a long time. It must have met no fault, and then does all that is due and nothing more.
pub(crate) fn check_rest(world: &World, store: &Store) -> Checked {
    thread::sleep(WORK_TIME);
    let busy = polling_jobs(world, QUIET_REPEATS_MAX);
    Invariant::Progress.require(busy.is_empty(), || format!("an idle store keeps running {busy:?}"))?;

    // An open transaction can keep the cleaner waiting, and a deadline can give it new work at any moment.
    let is_stable = store.broker().partitions().iter().all(|partition| {
        let offsets = partition.offsets();
        offsets.last_stable_offset == offsets.log_end_offset
    });
    let has_backlog = || {
        thread::sleep(WORK_TIME / 4);
        store.metrics().cleaner_backlog_bytes > 0
    };
    let is_stuck = is_stable && (0..5).all(|_| has_backlog());
    Invariant::Progress.require(!is_stuck, || "the cleaner of an idle store has a backlog".to_owned())?;

    let unverified = store.metrics().partitions_unverified;
    Invariant::Progress.require(unverified == 0, || format!("{unverified} indexes are still unverified"))?;
    world.count_event("long idle times", 1);
    Ok(())
}

/// Waits for the quiet time, and returns the jobs that ran too often in it. After work that has many steps, it tries up
/// to `repeats` more times.
fn polling_jobs(world: &World, repeats: u32) -> BTreeMap<String, u64> {
    take_runs();
    thread::sleep(QUIET_TIME);
    let mut busy = take_runs();

    // A compaction of many passes can outlast the work time, and each pass starts the jobs that follow the log.
    let is_compacting = busy.keys().any(|job| job.starts_with("Partition(Compact,"));
    busy.retain(|job, runs| {
        *runs > QUIET_RUNS_MAX && !PERIODIC.iter().any(|periodic| job.contains(periodic))
    });
    // NFS cannot remove a directory while a reader has one of its files open, and no event tells when that ends.
    if world.settings.file_system == FileSystem::Nfs {
        // Each attempt also schedules `Free`.
        busy.remove("RemovePartitions").and_then(|_| busy.remove("Free"));
    }

    let has_only_steps = busy.keys().all(|job| STEPPED.iter().any(|stepped| job.contains(stepped)));
    if !busy.is_empty() && (is_compacting || has_only_steps) && repeats > 0 {
        return polling_jobs(world, repeats - 1);
    }
    busy
}
