//! Runs one case of the `steady` scenario in two child processes. The first fills a table, updates and reads it on a
//! fixed schedule, and kills itself. The second restarts the engine and checks that no acknowledged commit was lost.
//!
//! The `Model` knows the values that each read may return.

use std::hash::{BuildHasher, RandomState};
use std::os::unix::process::ExitStatusExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{process, thread};

use nix::sys::signal::{Signal, raise};
use nix::time::ClockId;
use serde::{Deserialize, Serialize};

use super::model::{Model, Workload};
use super::resources::Resources;
use crate::facts::{anonymous_bytes, storage_written_bytes, written_bytes};
use crate::page_cache::evict_in_use;
use crate::scenarios::arrivals::{Latencies, Window};
use crate::scenarios::engines::{self, Engine, Layout, key};
use crate::scenarios::table_logs::scramble;
use crate::storage_reads::StorageReads;
use crate::suite::{Bench, EngineName, Outcome};

pub(super) const GET_PERIOD: Duration = Duration::from_millis(1);
const SAMPLE_PERIOD: Duration = Duration::from_millis(100);

/// The settings of one case, which the child processes get as JSON.
#[derive(Serialize, Deserialize)]
pub(super) struct Life {
    pub(super) dir: PathBuf,
    pub(super) engine: EngineName,
    pub(super) partitions: i32,
    pub(super) workload: Workload,
    pub(super) commit_period: Duration,
    /// The measured time.
    pub(super) length: Duration,
    /// How often the engine's files are evicted from the page cache during that time.
    pub(super) eviction_period: Option<Duration>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SteadyFigures {
    pub(super) commits: Latencies,
    pub(super) gets: Latencies,
    pub(super) get_cpu_max: Duration,
    pub(super) resources: Resources,
    /// The bytes passed to write calls, if the kernel counts them.
    pub(super) written_bytes: Option<f64>,
    /// The bytes that were sent to storage, if the kernel counts them.
    pub(super) storage_bytes: Option<f64>,
    /// The reads from storage, which are measured only in a run with evictions.
    pub(super) reads: Option<StorageReads>,
}

/// Takes a [`Life`] as JSON, and for a restart the number of acknowledged commits.
pub(super) fn child(arguments: &[String]) -> Outcome {
    match arguments {
        [life] => serde_json::from_str::<Life>(life)?.run(),
        [life, acknowledged] => serde_json::from_str::<Life>(life)?.restart(acknowledged.parse()?),
        _ => Err("expected a case, and optionally a number of commits".into()),
    }
}

impl Life {
    /// Runs the workload in a new process. Also returns the number of commits acknowledged before the kill.
    pub(super) fn spawn(&self, b: &Bench) -> Outcome<(SteadyFigures, u64)> {
        let output = b.child(&[&serde_json::to_string(self)?]).output()?;
        let is_killed = output.status.signal() == Some(Signal::SIGKILL as i32);
        match String::from_utf8(output.stdout)?.trim().split_once('\n') {
            Some((measured, acknowledged)) if is_killed => {
                Ok((serde_json::from_str(measured)?, acknowledged.parse()?))
            }
            _ => {
                Err(format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status).into())
            }
        }
    }

    /// Restarts the engine in a new process and checks every value. Returns the seconds until the first `get` ended.
    pub(super) fn spawn_restart(&self, b: &Bench, acknowledged: u64) -> Outcome<f64> {
        b.in_child(&[&serde_json::to_string(self)?, &acknowledged.to_string()])
    }

    /// Fills the table, measures it, checks every key and then kills the process.
    fn run(&self) -> Outcome {
        let model = Model::new(self.workload);
        let heap_before_open = anonymous_bytes()?;
        let engine = engines::open(self.engine, &self.dir, Layout::one_topic(self.partitions))?;
        self.workload.fill(&*engine)?;
        model.check_read(0, |key| engine.get(key))?;
        let measured = self.measure(&*engine, &model, heap_before_open)?;

        // Keep writing until the kill, because an idle engine would finish its background work and so restart sooner.
        // If checking all keys takes more than half the run's length, pause the writer until the check is done, so that
        // it cannot fill the disk.
        let is_checked = AtomicBool::new(false);
        let endless = Window { start: Instant::now(), length: Duration::MAX };
        let may_write = || is_checked.load(Ordering::Relaxed) || endless.start.elapsed() < self.length / 2;
        let mut ticks = endless.ticks(self.commit_period).filter(|_| may_write());
        let keep_writing = || ticks.try_for_each(|_| commit(&*engine, &model).map(drop));
        let check_key = |number: u64| model.check_read(number, |key| engine.get(key));

        thread::scope(|scope| {
            scope.spawn(|| or_exit(keep_writing));
            or_exit(|| (0..self.workload.keys).try_for_each(check_key));
            is_checked.store(true, Ordering::Relaxed);
            or_exit(|| self.reply_and_die(&model, &measured));
        });
        Ok(())
    }

    /// Runs the measured time. One thread commits, one reads, one may evict files, and this one samples the resources.
    fn measure(&self, engine: &dyn Engine, model: &Model, heap_before_open: f64) -> Outcome<SteadyFigures> {
        let written_before = written_bytes();
        let storage_before = storage_written_bytes();
        let has_evictions = self.eviction_period.is_some();
        let reads_before = if has_evictions { Some(StorageReads::now(&self.dir)?) } else { None };
        let growth = |before: Option<f64>, after: Option<f64>| Some(after? - before?);

        let window = Window { start: Instant::now(), length: self.length };
        thread::scope(|scope| {
            let writer = scope.spawn(|| {
                or_exit(|| {
                    let ticks = window.ticks(self.commit_period);
                    Latencies::measure(ticks, self.commit_period, || commit(engine, model))
                })
            });
            let reader = scope.spawn(|| or_exit(|| self.read(window, engine, model)));
            if let Some(period) = self.eviction_period {
                scope.spawn(move || {
                    or_exit(|| Ok(window.ticks(period).try_for_each(|_| evict_in_use(&self.dir))?))
                });
            }

            let resources =
                or_exit(|| Resources::measure(window.ticks(SAMPLE_PERIOD), &self.dir, heap_before_open));
            let commits = writer.join().map_err(|_| "the writer panicked")?;
            let (gets, get_cpu_max) = reader.join().map_err(|_| "the reader panicked")?;

            let reads = match reads_before {
                Some(before) => Some(StorageReads::now(&self.dir)?.since(before)),
                None => None,
            };
            Ok(SteadyFigures {
                reads,
                commits,
                gets,
                get_cpu_max,
                resources,
                written_bytes: growth(written_before, written_bytes()),
                storage_bytes: growth(storage_before, storage_written_bytes()),
            })
        })
    }

    /// Reads random keys. Also returns the most CPU time that this thread spent in one `get`.
    fn read(&self, window: Window, engine: &dyn Engine, model: &Model) -> Outcome<(Latencies, Duration)> {
        let cpu_time = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from);
        let mut cpu_max = Duration::ZERO;
        let mut random = 0;
        let latencies = Latencies::measure(window.ticks(GET_PERIOD), GET_PERIOD, || {
            random = scramble(random);
            let mut elapsed = Duration::ZERO;
            model.check_read(random % self.workload.keys, |key| {
                let cpu_before = cpu_time()?;
                let started = Instant::now();
                let value = engine.get(key);
                elapsed = started.elapsed();
                cpu_max = cpu_max.max(cpu_time()?.saturating_sub(cpu_before));
                value
            })?;
            Ok(elapsed)
        })?;
        Ok((latencies, cpu_max))
    }

    /// Prints the figures, waits a random time, prints the number of acknowledged commits, and kills this process.
    fn reply_and_die(&self, model: &Model, measured: &SteadyFigures) -> Outcome {
        println!("{}", serde_json::to_string(measured)?);

        let longest_delay = (self.length / 10).min(Duration::from_secs(15));
        let random = RandomState::new().hash_one(0);
        thread::sleep(longest_delay.mul_f64(random as f64 / u64::MAX as f64));

        // Holding the guard blocks further acknowledgements, so the printed number stays true until the kill.
        let acknowledged = model.acknowledged();
        println!("{acknowledged}");
        Ok(raise(Signal::SIGKILL)?)
    }

    /// Opens the engine after the kill, checks every key, and prints the seconds until the first `get` returned.
    fn restart(&self, acknowledged: u64) -> Outcome {
        let model = Model::new(self.workload);
        // A commit's number determines its records, so the count alone brings the model to its state at the kill.
        (0..acknowledged).for_each(|_| model.acknowledge());

        let started = Instant::now();
        let engine = engines::open(self.engine, &self.dir, Layout::one_topic(self.partitions))?;
        let first = engine.get(&key(0))?;
        let seconds = started.elapsed().as_secs_f64();

        model.check_read(0, |_| Ok(first))?;
        model.check_recovered(|key| engine.get(key))?;
        let keys = engine.count_keys()?;
        if keys != self.workload.keys {
            return Err(format!("the table has {keys} keys instead of {}", self.workload.keys).into());
        }
        println!("{seconds}");
        Ok(())
    }
}

/// Makes the next commit, and returns the time that it spent in the engine.
fn commit(engine: &dyn Engine, model: &Model) -> Outcome<Duration> {
    let records = model.next_commit();
    let started = Instant::now();
    engine.commit(&records)?;
    let elapsed = started.elapsed();
    model.acknowledge();
    Ok(elapsed)
}

/// Ends the process if a thread's work fails or panics, because the other threads would run on.
fn or_exit<T>(work: impl FnOnce() -> Outcome<T>) -> T {
    let outcome = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err("a thread panicked".into()));
    outcome.unwrap_or_else(|error| {
        eprintln!("{error}");
        process::exit(1)
    })
}
