//! Compares the load times of an old and a new `redrive` executable, which take turns on the same logs.
//!
//! Both run as separate executables. The CLI built into `bench` has another allocator, so it cannot stand in for
//! either.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within` takes a time budget in seconds.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use redrive_kafka::Process;
use serde::Deserialize;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};

use super::offsets_logs;
use crate::data::hex;
use crate::error::BenchError;
use crate::suite::{
    Bench, Benchmark, Cache, Outcome, Unit, Writer, alternating, count, output_of, stdout_of, timed,
};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "binaries",
    "Two executables",
    "An old and a new `redrive` take turns on the same warm logs, with one thread and a fresh process for each load. \
     A load has the time that the executable reports, and a whole command is timed from outside. The commands are \
     `replay` and `offsets --pending`.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 8], [3, 10]);

/// The time budget for the rounds on one log.
const SECONDS_PER_WORKLOAD: u64 = 20;
/// The names of the executables, in the order of [`Options::binaries`](crate::suite::Options::binaries).
const SIDES: [&str; 2] = ["old", "new"];

/// The coordinator whose log is loaded.
#[derive(Clone, Copy)]
enum Coordinator {
    Transaction,
    Group,
}

/// A log and the way in which it is loaded.
struct BinaryWorkload<'a> {
    name: String,
    coordinator: Coordinator,
    /// The log directory.
    root: &'a Path,
    /// The value of `--io`.
    io: &'static str,
    /// The number of ids that a load must report. In an offsets log, these are the keys.
    ids: u64,
    records: u64,
}

/// An executable's report of one load.
#[derive(Debug, PartialEq, Deserialize)]
struct ReportedLoad {
    seconds: f64,
    ids: u64,
    records: u64,
}

fn run(b: &mut Bench) -> Outcome {
    let programs = b.options.binaries.clone().ok_or("name the executables with --binaries OLD NEW")?;
    let programs = [programs[0].as_path(), programs[1].as_path()];
    note_versions(b, programs)?;

    let compacted = b.standard_dataset()?;
    let partitions = 4;
    let update_heavy = b.dataset(Writer::UpdateHeavy, b.size(300, 100_000, 1_000_000), partitions)?;
    for (name, data) in [("compacted", compacted), ("update-heavy", update_heavy)] {
        b.note(format!("For \"{name}\": {data}"));
        for io in ["mmap", "pread"] {
            let workload = BinaryWorkload {
                name: format!("{name}, {io}"),
                coordinator: Coordinator::Transaction,
                root: &data.root,
                io,
                ids: data.ids,
                records: data.records,
            };
            take_turns(b, programs, &workload)?;
        }
    }

    let has_offsets = |program: &&Path| stdout_of(command(program).args(["offsets", "--help"])).is_ok();
    if !programs.iter().all(has_offsets) {
        b.skip("the offsets log", "an executable has no `offsets` command");
        return Ok(());
    }
    let keys = b.size(2_000, 1_000_000, 3_000_000);
    let logs = offsets_logs::generate(b, keys, "distinct")?;
    b.note(format!(
        "The offsets log has one partition, and one commit for each of {} keys.",
        count(keys as f64)
    ));
    let workload = BinaryWorkload {
        name: "compacted offsets".to_owned(),
        coordinator: Coordinator::Group,
        root: logs.path(),
        io: "auto",
        ids: keys,
        records: keys,
    };
    take_turns(b, programs, &workload)
}

/// Identifies the old and the new executable in the notes.
pub(super) fn note_versions(b: &mut Bench, programs: [&Path; 2]) -> Outcome {
    for (side, program) in SIDES.iter().zip(programs) {
        b.note(format!("The {side} executable is {}.", identify(program)?));
    }
    Ok(())
}

/// Returns the version and a digest, because builds between two releases have the same version.
fn identify(program: &Path) -> Outcome<String> {
    let version = stdout_of(command(program).arg("--version"))?;
    let version = String::from_utf8_lossy(&version);
    if !version.starts_with("redrive ") {
        return Err(format!("{} is not a `redrive` executable; check --binaries", program.display()).into());
    }
    let bytes = fs::read(program).map_err(BenchError::io("read", program))?;
    Ok(format!("{}, with SHA-256 {:.12}", version.trim(), hex(&Sha256::digest(bytes))))
}

/// Times the loads of one workload, with the two executables taking turns.
fn take_turns(b: &mut Bench, programs: [&Path; 2], workload: &BinaryWorkload<'_>) -> Outcome {
    // This also brings both executables into the page cache.
    compare_listings(b, programs, workload)?;
    let name = &workload.name;
    let loads = SIDES.map(|side| format!("{name}, {side}"));
    let commands = SIDES.map(|side| format!("{name}, whole command, {side}"));
    for round in b.rounds_within(SECONDS_PER_WORKLOAD) {
        for side in alternating(round, 0..SIDES.len()) {
            b.cache(workload.root, Cache::Warm)?;
            let (load, command_seconds) = timed(|| workload.load(programs[side]));
            let load = load?;
            let what = format!("the ids and records of \"{}\" and of the generator", loads[side]);
            b.same_answer(what, (load.ids, load.records), (workload.ids, workload.records))?;
            // `b.invalid` is set if the cache was not warm. Recording a sample clears it, so restore it for the second.
            let invalid = b.invalid.clone();
            b.record(&loads[side], Unit::Seconds, load.seconds);
            b.invalid = invalid;
            b.record(&commands[side], Unit::Seconds, command_seconds);
        }
    }
    for [old, new] in [loads, commands] {
        b.speedup(new, old);
    }
    Ok(())
}

/// Returns a command for a `redrive` executable, whose log output does not depend on the environment.
pub(super) fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    // These would filter or colour the log line that has a load's time.
    command.env_remove("RUST_LOG").env("NO_COLOR", "1").stdin(Stdio::null());
    command
}

impl BinaryWorkload<'_> {
    fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = command(program);
        command.args(arguments).args(["--threads=1", "--io", self.io]).arg(self.root);
        command
    }

    fn load(&self, program: &Path) -> Outcome<ReportedLoad> {
        let mut command = match self.coordinator {
            Coordinator::Transaction => self.command(program, &["replay", "--format=json"]),
            // The log has no pending commit, so that no row is printed. Only -v gives the time of the load.
            Coordinator::Group => self.command(program, &["offsets", "--pending", "-v"]),
        };
        let Output { stdout, stderr, .. } = output_of(&mut command)?;
        let stderr = String::from_utf8_lossy(&stderr);
        let load = match self.coordinator {
            Coordinator::Transaction => serde_json::from_slice(&stdout).ok(),
            Coordinator::Group => stderr.lines().find_map(logged_load),
        };
        Ok(load.ok_or_else(|| format!("{command:?} did not report the time and the counts of its load"))?)
    }

    /// Starts a process that prints a line of JSON for each id or committed offset, in sorted order.
    fn list(
        &self,
        program: &Path,
    ) -> Outcome<(Process, impl Iterator<Item = std::io::Result<String>> + use<>)> {
        let subcommand = match self.coordinator {
            Coordinator::Transaction => "list",
            Coordinator::Group => "offsets",
        };
        let mut command = self.command(program, &[subcommand, "--format=ndjson", "--quiet"]);
        let mut child = command.stdout(Stdio::piped()).spawn().map_err(BenchError::io("start", program))?;
        let lines = BufReader::with_capacity(1 << 16, child.stdout.take().expect("it is piped")).lines();
        Ok((Process(child), lines))
    }
}

/// Parses the line that the engine logs for a loaded partition.
fn logged_load(line: &str) -> Option<ReportedLoad> {
    let field = |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name));
    let elapsed = field("stats.elapsed=")?;
    let units = [("ns", 1e9), ("µs", 1e6), ("ms", 1e3), ("s", 1.0)];
    let (number, per_second) =
        units.into_iter().find_map(|(unit, per_second)| Some((elapsed.strip_suffix(unit)?, per_second)))?;
    Some(ReportedLoad {
        seconds: number.parse::<f64>().ok()? / per_second,
        ids: field("ids=")?.parse().ok()?,
        records: field("stats.records=")?.parse().ok()?,
    })
}

/// Fails unless both executables list the same rows, one for each id of the log.
fn compare_listings(b: &Bench, [old, new]: [&Path; 2], workload: &BinaryWorkload<'_>) -> Outcome {
    let name = &workload.name;
    let (old_process, mut old_rows) = workload.list(old)?;
    let (new_process, mut new_rows) = workload.list(new)?;
    let mut rows = 0;
    loop {
        match (old_rows.next().transpose()?, new_rows.next().transpose()?) {
            (None, None) => break,
            (Some(old), Some(new)) if is_same_row(&old, &new) => rows += 1,
            (old, new) => {
                let [old, new] = [old, new].map(|row| row.unwrap_or_else(|| "no row".to_owned()));
                let row = rows + 1;
                return Err(format!("the answers differ in row {row} of \"{name}\": {old} and {new}").into());
            }
        }
    }
    for (side, mut process) in SIDES.iter().zip([old_process, new_process]) {
        let status = process.0.wait()?;
        if !status.success() {
            return Err(format!("the {side} executable failed to list \"{name}\" ({status})").into());
        }
    }
    b.same_answer(format!("the rows of \"{name}\" and the generator's ids"), rows, workload.ids)
}

/// Whether the new row has every field of the old one, with the same value. A release may add fields.
fn is_same_row(old: &str, new: &str) -> bool {
    if old == new {
        return true;
    }
    let [Ok(old), Ok(new)] = [old, new].map(serde_json::from_str::<Map<String, Value>>) else { return false };
    old.iter().all(|(field, value)| new.get(field) == Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_may_gain_fields_but_not_lose_or_change_them() {
        let old = r#"{"id":"a","offset":1}"#;
        assert!(is_same_row(old, old));
        assert!(is_same_row(old, r#"{"id":"a","epoch":3,"offset":1}"#));
        for new in [r#"{"id":"a","offset":2}"#, r#"{"id":"a"}"#, "error"] {
            assert!(!is_same_row(old, new), "{new}");
        }
    }

    #[test]
    fn a_logged_load_is_read_in_every_unit() {
        for (elapsed, seconds) in [("500ns", 5e-7), ("250µs", 0.00025), ("62.5ms", 0.0625), ("1.5s", 1.5)] {
            let line = format!("INFO loaded partition=t-0 ids=3 stats.records=4 stats.elapsed={elapsed}");
            assert_eq!(logged_load(&line), Some(ReportedLoad { seconds, ids: 3, records: 4 }));
        }
        assert_eq!(logged_load("INFO loading partitions=1 bytes=337"), None);
    }
}
