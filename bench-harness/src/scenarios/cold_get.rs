//! Measures the startup and the lookups of a table that is not in the page cache.
//!
//! Each step runs in a child process: `fill` creates the table, `start` opens it and gets one key, and `gets` looks up
//! random keys.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::engines::{self, Engine, Layout, expect_record, redrive_and_fjall};
use super::steady::Workload;
use super::table_logs::scramble;
use crate::data::files_below;
use crate::facts::storage_read_bytes;
use crate::page_cache::{self, Cache};
use crate::storage_reads::StorageReads;
use crate::suite::{Bench, Benchmark, EngineName, Outcome, Unit, alternating};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "cold-get",
    "Lookups in a table outside the page cache, against fjall",
    "A table is filled and closed, and its files are evicted. One process then opens it, gets one key and waits until the \
     engine has stopped reading. After another eviction, a second process gets random keys. Bytes are those read from storage, \
     and requests those of the whole device. redrive also runs with commits of 1 MB instead of 100 kB.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([5, 5], [1, 1])
.child(child);

const LARGE_COMMITS: &str = "redrive, commits of 1 MB";

/// The settings that a child process gets.
#[derive(Serialize, Deserialize)]
struct ColdCase {
    dir: PathBuf,
    engine: EngineName,
    workload: Workload,
    /// The number of random keys that the step `gets` looks up.
    gets: u64,
    /// An engine has stopped reading once it has read nothing for this long.
    quiet: Duration,
}

/// The result of the step `start`.
#[derive(Serialize, Deserialize)]
struct Started {
    seconds_to_first_get: f64,
    to_first_get: StorageReads,
    until_quiet: StorageReads,
}

/// The result of the step `gets`.
#[derive(Serialize, Deserialize)]
struct Gets {
    latencies: Vec<Duration>,
    reads: StorageReads,
}

fn run(b: &mut Bench) -> Outcome {
    if storage_read_bytes().is_none() {
        b.skip("cold-get", "the kernel does not count the bytes that a process reads from storage");
        return Ok(());
    }
    let workload =
        Workload { keys: b.size(200, 1_000_000, 1_000_000), value_bytes: 1000, commit_records: 100 };
    let gets = b.size(20, 2000, 2000);
    let quiet = Duration::from_millis(b.size(20, 2000, 2000));

    let mut cases = Vec::new();
    let usual = redrive_and_fjall(b).into_iter().map(|(name, engine)| (name, engine, workload));
    let large_commits = (LARGE_COMMITS, EngineName::Redrive, Workload { commit_records: 1000, ..workload });
    for (name, engine, workload) in usual.chain([large_commits]) {
        let dir = b.temp_dir()?;
        let case = ColdCase { dir: dir.path().to_owned(), engine, workload, gets, quiet };
        b.in_child::<()>(&[&serde_json::to_string(&case)?, "fill"])?;
        cases.push((name, case, dir));
    }

    for round in b.rounds() {
        b.record("keys and values", Unit::Bytes, workload.bytes(workload.keys));
        for (name, case, _) in alternating(round, &cases) {
            measure(b, name, case)?;
        }
    }

    b.cost("redrive, read until quiet", "keys and values").required(0.03).goal(0.001);
    b.cost("redrive, median get", "fjall, median get").required(1.5).goal(0.8);
    for what in ["open and first get", "read per get"] {
        b.cost(format!("redrive, {what}"), format!("fjall, {what}"));
    }
    Ok(())
}

/// Runs the steps `start` and `gets` once, and records their samples.
fn measure(b: &mut Bench, name: &str, case: &ColdCase) -> Outcome {
    let (started, not_cold): (Started, _) = run_cold(b, case, "start")?;
    started.to_first_get.record(b, name, "until the first get", &not_cold);
    started.until_quiet.record(b, name, "until quiet", &not_cold);
    // Recording a sample clears `b.invalid`, so it is set again before each one.
    b.invalid = not_cold;
    b.record(format!("{name}, open and first get"), Unit::Seconds, started.seconds_to_first_get);

    let (mut gets, not_cold): (Gets, _) = run_cold(b, case, "gets")?;
    gets.reads.per(case.gets).record(b, name, "per get", &not_cold);
    gets.latencies.sort_unstable();
    let median = gets.latencies[gets.latencies.len() / 2];
    b.invalid.clone_from(&not_cold);
    b.record(format!("{name}, median get"), Unit::Seconds, median.as_secs_f64());
    b.invalid = not_cold;
    b.latencies(format!("{name}, get"), gets.latencies);
    Ok(())
}

/// Evicts the files and runs a step. Also returns why its samples are invalid, if some pages stayed in the cache.
fn run_cold<T: DeserializeOwned>(b: &Bench, case: &ColdCase, step: &str) -> Outcome<(T, Option<String>)> {
    let eviction = page_cache::bring_and_check(&files_below(&case.dir)?, Cache::Cold)?;
    let not_cold = eviction.err();
    Ok((b.in_child(&[&serde_json::to_string(case)?, step])?, not_cold))
}

/// Takes a [`ColdCase`] as JSON, and the name of a step.
fn child(arguments: &[String]) -> Outcome {
    let [case, step] = arguments else { return Err("expected a case and a step".into()) };
    let case: ColdCase = serde_json::from_str(case)?;
    let read_before = StorageReads::now(&case.dir)?;
    let started = Instant::now();
    let engine = engines::open(case.engine, &case.dir, Layout::one_topic(1))?;
    let reply = match step.as_str() {
        "fill" => serde_json::to_string(&case.workload.fill(&*engine)?)?,
        "start" => serde_json::to_string(&case.get_and_wait(&*engine, started, read_before)?)?,
        "gets" => serde_json::to_string(&case.get_random_keys(&*engine)?)?,
        _ => return Err(format!("unknown step {step}").into()),
    };
    println!("{reply}");
    engine.close()
}

impl ColdCase {
    /// Gets one key, and then waits until the engine has stopped reading in the background. `started` and `read_before`
    /// were taken before the engine was opened.
    fn get_and_wait(
        &self,
        engine: &dyn Engine,
        started: Instant,
        read_before: StorageReads,
    ) -> Outcome<Started> {
        expect_record(engine, &self.workload.record(self.workload.keys / 2, 0))?;
        let seconds_to_first_get = started.elapsed().as_secs_f64();
        let mut read = StorageReads::now(&self.dir)?;
        let to_first_get = read.since(read_before);
        loop {
            thread::sleep(self.quiet);
            let read_now = StorageReads::now(&self.dir)?;
            if read_now.bytes == read.bytes {
                return Ok(Started {
                    seconds_to_first_get,
                    to_first_get,
                    until_quiet: read.since(read_before),
                });
            }
            read = read_now;
        }
    }

    fn get_random_keys(&self, engine: &dyn Engine) -> Outcome<Gets> {
        // The first get may load an index. The step `start` measures that cost, so this get is not timed.
        expect_record(engine, &self.workload.record(0, 0))?;
        let read_before = StorageReads::now(&self.dir)?;
        let mut latencies = Vec::new();
        for number in 0..self.gets {
            let record = self.workload.record(scramble(number) % self.workload.keys, 0);
            let started = Instant::now();
            expect_record(engine, &record)?;
            latencies.push(started.elapsed());
        }
        Ok(Gets { latencies, reads: StorageReads::now(&self.dir)?.since(read_before) })
    }
}
