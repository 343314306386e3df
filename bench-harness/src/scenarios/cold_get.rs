//! Starting on a table that is not in the page cache, and looking up keys in it.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::engines::{self, Engine, Layout, expect_record, redrive_and_fjall};
use super::steady::Workload;
use super::table_logs::scramble;
use crate::facts::storage_read_bytes;
use crate::page_cache::{self, Cache};
use crate::suite::{Bench, Benchmark, EngineName, Outcome, Unit};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "cold-get",
    "Lookups in a table outside the page cache, against fjall",
    "A table is filled and closed, and its files are evicted. One process then opens it, gets one key and waits until the \
     engine has stopped reading. After another eviction, a second process gets random keys. Bytes are those read from storage.",
    run,
)
.gib([4, 4], [1, 1])
.child(child);

#[derive(Serialize, Deserialize)]
struct Case {
    dir: PathBuf,
    engine: EngineName,
    workload: Workload,
    gets: u64,
    /// An engine has stopped reading once it has read nothing for this long.
    quiet: Duration,
}

/// The result of the step `start`.
#[derive(Serialize, Deserialize)]
struct Started {
    seconds_to_first_get: f64,
    bytes_to_first_get: f64,
    bytes_until_quiet: f64,
}

/// The result of the step `gets`.
#[derive(Serialize, Deserialize)]
struct Gets {
    latencies: Vec<Duration>,
    bytes: f64,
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
    for (name, engine) in redrive_and_fjall(b) {
        let dir = b.temp_dir()?;
        let case = Case { dir: dir.path().to_owned(), engine, workload, gets, quiet };
        b.in_child::<()>(&[&serde_json::to_string(&case)?, "fill"])?;
        cases.push((name, case, dir));
    }
    for _ in b.rounds() {
        b.record("keys and values", Unit::Bytes, workload.bytes(workload.keys));
        for (name, case, _) in &cases {
            measure(b, name, case)?;
        }
    }
    b.cost("redrive, read until quiet", "keys and values").required(0.03).goal(0.001);
    for what in ["open and first get", "read per get"] {
        b.cost(format!("redrive, {what}"), format!("fjall, {what}"));
    }
    Ok(())
}

fn measure(b: &mut Bench, name: &str, case: &Case) -> Outcome {
    let (started, not_cold): (Started, _) = run_cold(b, case, "start")?;
    for (what, unit, value) in [
        ("open and first get", Unit::Seconds, started.seconds_to_first_get),
        ("read until the first get", Unit::Bytes, started.bytes_to_first_get),
        ("read until quiet", Unit::Bytes, started.bytes_until_quiet),
    ] {
        b.invalid.clone_from(&not_cold);
        b.record(format!("{name}, {what}"), unit, value);
    }
    let (gets, not_cold): (Gets, _) = run_cold(b, case, "gets")?;
    b.invalid.clone_from(&not_cold);
    b.record(format!("{name}, read per get"), Unit::Bytes, gets.bytes / case.gets as f64);
    b.invalid = not_cold;
    b.latencies(format!("{name}, get"), gets.latencies);
    Ok(())
}

/// Evicts the files and runs a step. Also returns why its samples are invalid, if some pages stayed in the cache.
fn run_cold<T: DeserializeOwned>(b: &Bench, case: &Case, step: &str) -> Outcome<(T, Option<String>)> {
    let not_cold = page_cache::bring_and_check(&files_below(&case.dir)?, Cache::Cold)?.err();
    Ok((b.in_child(&[&serde_json::to_string(case)?, step])?, not_cold))
}

fn files_below(dir: &Path) -> Outcome<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(files_below(&path)?);
        } else {
            files.push(path);
        }
    }
    Ok(files)
}

/// Takes a [`Case`] as JSON, and the name of a step.
fn child(arguments: &[String]) -> Outcome {
    let [case, step] = arguments else { return Err("expected a case and a step".into()) };
    let case: Case = serde_json::from_str(case)?;
    let read_before = read_bytes()?;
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

fn read_bytes() -> Outcome<f64> {
    Ok(storage_read_bytes().ok_or("the kernel reports no read_bytes")?)
}

impl Case {
    /// `started` and `read_before` are from before the engine was opened.
    fn get_and_wait(&self, engine: &dyn Engine, started: Instant, read_before: f64) -> Outcome<Started> {
        expect_record(engine, &self.workload.record(self.workload.keys / 2, 0))?;
        let seconds_to_first_get = started.elapsed().as_secs_f64();
        let mut read = read_bytes()?;
        let bytes_to_first_get = read - read_before;
        loop {
            thread::sleep(self.quiet);
            let read_now = read_bytes()?;
            if read_now == read {
                return Ok(Started {
                    seconds_to_first_get,
                    bytes_to_first_get,
                    bytes_until_quiet: read - read_before,
                });
            }
            read = read_now;
        }
    }

    fn get_random_keys(&self, engine: &dyn Engine) -> Outcome<Gets> {
        // The first get may load an index, and the other step measures that.
        expect_record(engine, &self.workload.record(0, 0))?;
        let read_before = read_bytes()?;
        let mut latencies = Vec::new();
        for number in 0..self.gets {
            let record = self.workload.record(scramble(number) % self.workload.keys, 0);
            let started = Instant::now();
            expect_record(engine, &record)?;
            latencies.push(started.elapsed());
        }
        Ok(Gets { latencies, bytes: read_bytes()? - read_before })
    }
}
