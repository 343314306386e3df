//! `bench flamegraph`: samples with perf and draws with inferno.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use clap::ValueEnum;
use inferno::collapse::Collapse;
use inferno::collapse::perf::Folder as Collapser;

use super::paths::HotPath;
use super::section::Section;
use crate::error::{BenchError, Outcome};
use crate::facts::Facts;
use crate::suite::stdout_of;

/// Sampling frequencies in Hz. A whole scenario runs for longer than a hot path, so it is sampled less often.
const TRIAL_HERTZ: &str = "99";
const HOT_PATH_HERTZ: &str = "997";
const SCENARIO_HERTZ: &str = "199";
/// The approximate number of records in a hot path's input.
const RECORDS: u64 = 4_000_000;

/// Writes `out/NAME.svg` and returns a list of the hottest functions.
///
/// `name` is a [`HotPath`], which is profiled without its setup, or any other scenario, which is profiled whole.
pub fn run(name: &str, out: &Path, scratch: &Path) -> Outcome<String> {
    let stacks = record(name, scratch)?;
    let facts = Facts::here(scratch);
    let mut options = inferno::flamegraph::Options::default();
    options.title = format!("bench flamegraph {name}");
    options.subtitle = Some(format!("commit {}, {} build, {}", facts.short_commit(), facts.build, facts.cpu));
    options.deterministic = true;
    options.min_width = 0.15;

    let mut svg = Vec::new();
    let path = out.join(name).with_extension("svg");
    inferno::flamegraph::from_lines(&mut options, stacks.lines(), &mut svg)?;
    fs::write(&path, svg).map_err(BenchError::io("write", &path))?;
    Ok(format!("{}\n{}", path.display(), hottest(&stacks)))
}

/// Profiles a hot path or a scenario, and returns its stacks in the folded format: one line per stack, with its number
/// of samples.
fn record(name: &str, scratch: &Path) -> Outcome<String> {
    let samples = scratch.join("perf.data");
    let sections = sample(name, scratch, &samples)?;
    fold_stacks(&samples, &sections)
}

/// Returns the start of a `perf record` command line. The caller adds the command to profile.
fn perf_record(hertz: &str, samples: &Path) -> Command {
    let mut perf = Command::new("perf");
    // Virtual machines often have no cycle counter. DWARF unwinding needs no special build.
    perf.args("record -B -N -e cpu-clock -k CLOCK_REALTIME --call-graph dwarf,32768 -F".split(' '));
    perf.args([hertz, "-o"]).arg(samples).arg("--");
    perf
}

/// Runs a hot path or a scenario under perf, which writes the file `samples`. Returns the *sections*: the time ranges
/// in which the process did the measured work.
fn sample(name: &str, scratch: &Path, samples: &Path) -> Outcome<Vec<Section>> {
    // Try perf on a trivial command first.
    stdout_of(perf_record(TRIAL_HERTZ, samples).arg("true"))
        .map_err(|error| format!("{error}; install perf and set kernel.perf_event_paranoid to 1"))?;

    let ignore_case = false;
    if let Ok(path) = HotPath::from_str(name, ignore_case) {
        let input = path.prepare(scratch, RECORDS)?;
        let mut perf = perf_record(HOT_PATH_HERTZ, samples);
        let repeats = match path {
            HotPath::CheckpointLoad | HotPath::MarkerAppend => 300,
            HotPath::Window => 20,
            _ => 5,
        };
        path.append_command(&mut perf, input.path(), repeats)?;
        // A hot path prints its sections.
        let sections = serde_json::from_slice(&stdout_of(&mut perf)?)?;
        Ok(sections)
    } else {
        let arguments = ["all", "--only", name, "--rounds=1", "--against=none", "--data"];
        stdout_of(
            perf_record(SCENARIO_HERTZ, samples).arg(env::current_exe()?).args(arguments).arg(scratch),
        )?;
        // A scenario is profiled whole, so one section covers all time.
        Ok(vec![[0.0, f64::MAX]])
    }
}

/// Returns the folded stacks of the samples that perf took during the sections.
fn fold_stacks(samples: &Path, sections: &[Section]) -> Outcome<String> {
    let mut perf = Command::new("perf");
    // With inlined frames, perf can report an inlined function in place of the one that really ran.
    perf.args(["script", "-F", "comm,tid,time,event,ip,sym,dso", "--no-inline", "-i"]).arg(samples);
    let script = within(&String::from_utf8_lossy(&stdout_of(&mut perf)?), sections);

    let mut options = inferno::collapse::perf::Options::default();
    let mut folded = Vec::new();
    options.annotate_kernel = true;
    Collapser::from(options).collapse(script.as_bytes(), &mut folded)?;
    Ok(String::from_utf8(folded)?.lines().filter_map(shorten).collect())
}

/// Removes type arguments, the modules of types and the frames of thread startup from a folded stack.
fn shorten(line: &str) -> Option<String> {
    let (stack, samples) = line.rsplit_once(' ')?;
    let frames: Vec<_> = stack.split(';').map(without_type_arguments).collect();
    // The first frame is the process's name. Start at the first later frame of redrive, if there is one.
    let first = (1..frames.len()).find(|&index| frames[index].contains("redrive")).unwrap_or(0);
    Some(format!("{} {samples}\n", without_modules(&frames[first..].join(";"))))
}

/// Removes the modules before each type and trait, so `<a::B as a::C>::f` becomes `<B as C>::f`. A picture truncates a
/// label at its end, which is where the name is. A free function keeps its path.
fn without_modules(stack: &str) -> String {
    let ends_path = |c: char| !c.is_alphanumeric() && c != '_' && c != ':';
    let mut shortened = String::new();
    for path in stack.split_inclusive(ends_path) {
        let mut starts = std::iter::once(0).chain(path.match_indices("::").map(|(at, _)| at + 2));
        let first_type = starts.find(|&start| path[start..].starts_with(char::is_uppercase));
        shortened += &path[first_type.unwrap_or(0)..];
    }
    shortened
}

/// Truncates a frame at its first type arguments, so `f::<u8>` becomes `f`. An `::<impl B>` is part of the path, and
/// is kept.
fn without_type_arguments(frame: &str) -> &str {
    let arguments = frame.match_indices("::<").find(|(at, _)| !frame[*at..].starts_with("::<impl "));
    arguments.map_or(frame, |(at, _)| &frame[..at])
}

/// Keeps the samples of `perf script` that were taken during the sections.
fn within(script: &str, sections: &[Section]) -> String {
    // A sample is a paragraph. Its time is the first word that is a number followed by a colon, such as "2.5:".
    let is_inside = |sample: &&str| {
        let time = sample.split_whitespace().find_map(|word| word.strip_suffix(':')?.parse::<f64>().ok());
        time.is_some_and(|time| sections.iter().any(|&[start, end]| (start..end).contains(&time)))
    };
    script.split_inclusive("\n\n").filter(is_inside).collect()
}

/// Lists the functions with the most self time. Kernel time is grouped by system call or fault.
fn hottest(stacks: &str) -> String {
    let mut functions = BTreeMap::new();
    for (stack, samples) in stacks.lines().filter_map(|line| line.rsplit_once(' ')) {
        // Charge a stack to its system call, or else to its outermost kernel frame, or else to its innermost frame.
        // The names of kernel frames end in "_[k]".
        let mut kernel_frames = stack.split(';').filter(|frame| frame.ends_with("_[k]"));
        let system_call = kernel_frames.clone().find(|frame| frame.contains("_sys_"));
        let outermost_kernel_frame = kernel_frames.next();
        let innermost_frame = stack.rsplit(';').next();
        let function = system_call.or(outermost_kernel_frame).or(innermost_frame).unwrap_or_default();
        *functions.entry(function).or_insert(0.0) += samples.parse().unwrap_or(0.0);
    }

    let total: f64 = functions.values().sum();
    let mut functions: Vec<(&str, f64)> = functions.into_iter().collect();
    functions.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    functions
        .iter()
        .take(12)
        .map(|(name, samples)| format!("{:5.1}%  {name}\n", 100.0 * samples / total))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setup_is_left_out_and_kernel_time_is_grouped() {
        let samples = ["1.5", "2.5", "3.5"].map(|time| format!("bench 7 {time}: cpu-clock:\n\t1 f (x)\n\n"));
        assert_eq!(within(&samples.concat(), &[[2.0, 3.0]]), samples[1]);
        assert_eq!(
            shorten("bench;main;redrive::f::<u8>;a::<impl B>::c 2").expect("a stack"),
            "redrive::f;a::<impl B>::c 2\n"
        );
        assert_eq!(
            shorten("bench;<redrive::cpu::Crcs as redrive::cpu::Loop>::avx2;a::B::c 1").expect("a stack"),
            "<Crcs as Loop>::avx2;B::c 1\n"
        );
        let stacks = "main;f 1\nmain;f;fault_[k];a_[k] 1\nmain;g;fault_[k];b_[k] 2\n";
        assert_eq!(hottest(stacks), " 75.0%  fault_[k]\n 25.0%  f\n");
    }
}
