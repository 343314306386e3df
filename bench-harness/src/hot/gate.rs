//! `bench gate`: counts the instructions of each hot path with callgrind, and compares them with a stored baseline.
//!
//! Only a path's *sections* are counted: the parts that it marks as measured work, without its setup.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::paths::HotPath;
use super::section::{BEGIN, END};
use crate::error::{BenchError, Outcome};
use crate::facts::Facts;
use crate::suite::stdout_of;

/// The accepted change in either direction. A gain fails too: if it were not recorded in the baseline, a later loss of
/// the same size would go unnoticed.
const TOLERANCE: f64 = 0.03;
/// The version of the baseline file's format.
const FORMAT: u32 = 1;
const REPEATS: u32 = 10;
/// The approximate number of records in a path's input.
const RECORDS: u64 = 100_000;

/// The action of [`run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// Compare with the baseline.
    Check,
    /// Replace the baseline.
    Update,
    /// Give each path 10% more work, and pass only if each is reported as slower.
    SelfTest,
}

/// The contents of `instructions.json`.
#[derive(Serialize, Deserialize)]
struct Baseline {
    format: u32,
    /// Counts depend on the compiler, the architecture and the profile.
    build: String,
    instructions: BTreeMap<String, u64>,
}

/// Prints a line for each hot path and returns whether all passed. Inputs are written below `scratch`.
pub fn run(file: &Path, mode: Mode, scratch: &Path) -> Outcome<bool> {
    stdout_of(Command::new("valgrind").arg("--version"))
        .map_err(|error| format!("{error}; install valgrind"))?;

    let facts = Facts::here(scratch);
    let lto =
        option_env!("CARGO_PROFILE_RELEASE_LTO").map(|lto| format!(" with lto={lto}")).unwrap_or_default();
    let build = format!("{}, {}, {}{lto}", facts.rustc, std::env::consts::ARCH, facts.build);

    let mut baseline = match mode {
        Mode::Update => Baseline { format: FORMAT, build: build.clone(), instructions: BTreeMap::new() },
        _ => serde_json::from_slice(&fs::read(file).map_err(BenchError::io("read", file))?)
            .map_err(BenchError::content(file.to_string_lossy()))?,
    };
    if baseline.format != FORMAT || baseline.build != build {
        let problem = format!("{} is for {}, but this is {build}", file.display(), baseline.build);
        return Err(
            format!("{problem}; use that build, or record your own with --update --baseline FILE").into()
        );
    }

    // The self-test runs eleven repeats against the baseline's ten, which is 10% more work.
    let repeats = if mode == Mode::SelfTest { REPEATS + 1 } else { REPEATS };
    let expected = if mode == Mode::SelfTest { SLOWER } else { OK };
    let mut has_passed = true;
    for &path in HotPath::value_variants().iter().filter(|path| path.is_counted()) {
        let name = path.to_string();
        let counted = count(path, repeats, scratch)?;
        if mode == Mode::Update {
            baseline.instructions.insert(name.clone(), counted);
        }
        let before =
            baseline.instructions.get(&name).ok_or(format!("{name} has no baseline; run with --update"))?;
        let change = counted as f64 / *before as f64 - 1.0;
        println!("{name:20} {counted:>12} instructions {:+6.2}%  {}", change * 100.0, verdict(change));
        has_passed &= verdict(change) == expected;
    }

    if mode == Mode::Update {
        fs::write(file, serde_json::to_string_pretty(&baseline)? + "\n")
            .map_err(BenchError::io("write", file))?;
    }
    Ok(has_passed)
}

const OK: &str = "ok";
const SLOWER: &str = "SLOWER";

fn verdict(change: f64) -> &'static str {
    if change < -TOLERANCE {
        "FASTER: record it with --update"
    } else if change <= TOLERANCE {
        OK
    } else {
        SLOWER
    }
}

/// Counts the instructions of all threads during the path's sections.
fn count(path: HotPath, repeats: u32, scratch: &Path) -> Outcome<u64> {
    let input = path.prepare(scratch, RECORDS)?;
    let dumps = tempfile::tempdir_in(scratch)?;
    let mut valgrind = Command::new("valgrind");
    valgrind.current_dir(&dumps).args([
        "--quiet",
        "--tool=callgrind",
        "--callgrind-out-file=out",
        "--combine-dumps=yes",
    ]);
    // A section calls the function `BEGIN` at its start, which resets the count, and `END` at its end, which dumps it.
    valgrind.args([format!("--zero-before={BEGIN}"), format!("--dump-before={END}")]);
    path.append_command(&mut valgrind, input.path(), repeats)?;

    let sections: Vec<serde_json::Value> = serde_json::from_slice(&stdout_of(&mut valgrind)?)?;
    let text = fs::read_to_string(dumps.path().join("out"))?;
    let totals: Vec<u64> =
        text.lines().filter_map(|line| line.strip_prefix("totals: ")?.trim().parse().ok()).collect();

    // callgrind writes one dump for each section, and a last dump when the process exits.
    if totals.len() != sections.len() + 1 {
        return Err(format!("callgrind did not find the sections of {path}; use an unstripped build").into());
    }
    Ok(typical_total(&totals[..sections.len()], repeats))
}

/// Returns the total of the sections as if every repeat had the median count. A plain sum would be unstable: with a few
/// random hash seeds in a hundred, a table overflows and grows once more. One such repeat would exceed the tolerance.
fn typical_total(sections: &[u64], repeats: u32) -> u64 {
    let per_repeat = sections.len() / repeats as usize;
    let mut counts: Vec<u64> = sections.chunks(per_repeat).map(|repeat| repeat.iter().sum()).collect();
    counts.sort_unstable();
    counts[counts.len() / 2] * u64::from(repeats)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_expensive_repeat_does_not_change_the_total() {
        assert_eq!(typical_total(&[1, 9, 1, 500, 1, 9], 3), 30);
    }

    #[test]
    fn an_instruction_count_passes_only_within_the_tolerance() {
        assert_eq!([-0.02, 0.0, 0.02, 0.04, f64::NAN].map(verdict), [OK, OK, OK, SLOWER, SLOWER]);
        assert!(verdict(-0.04).starts_with("FASTER"));
    }
}
