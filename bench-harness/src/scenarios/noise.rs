//! A trial of the benchmark's own method on this machine: does it invent a difference, and does it find a real one?
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within` takes a time budget in seconds.

use redrive::replay::CpuPath;

use crate::job::{Job, LoadOptions, Work};
use crate::suite::{Bench, Benchmark, Dataset, Outcome, Unit, Writer, alternating};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "noise",
    "The method on this machine",
    "Each sample is a fresh process that loads a small log ten times. Some runs compare that with itself, and the others with \
     eleven loads, which plants a slowdown of 10%.",
    run,
);

const LOADS: u32 = 10;
const PLANTED_LOADS: u32 = 11;
const SECONDS_PER_RUN: u64 = 10;

fn run(b: &mut Bench) -> Outcome {
    let partitions = 1;
    let data = b.dataset(Writer::Distinct, b.size(100, 2000, 2000), partitions)?;

    let runs = b.size(2, 20, 20);
    let mut differed = 0;
    for number in 1..=runs {
        let finding = compare(b, &data, &format!("run {number}"), "again", LOADS)?;
        if finding != Finding::NoClearDifference {
            differed += 1;
        }
    }
    b.note(format!(
        "The same work differed from itself in {differed} of {runs} runs. At most 2 of 20 are expected."
    ));

    let runs = b.size(1, 10, 10);
    let mut found = 0;
    for number in 1..=runs {
        let finding = compare(b, &data, &format!("planted run {number}"), "10% more work", PLANTED_LOADS)?;
        if finding == Finding::Slower {
            found += 1;
        }
    }
    b.note(format!(
        "A planted 10% was found in {found} of {runs} runs. At least 9 of 10 are expected on an idle machine."
    ));
    Ok(())
}

/// What a report says about a case and its baseline.
#[derive(PartialEq)]
enum Finding {
    Faster,
    NoClearDifference,
    Slower,
}

/// Measures one run. Its baseline, named `run`, makes `LOADS` loads. Its case, named `{run}, {name}`, makes `loads`
/// loads.
fn compare(b: &mut Bench, data: &Dataset, run: &str, name: &str, loads: u32) -> Outcome<Finding> {
    let case = format!("{run}, {name}");
    for round in b.rounds_within(SECONDS_PER_RUN) {
        for (case, loads) in alternating(round, [(run, LOADS), (case.as_str(), loads)]) {
            let seconds = time_loads(b, data, loads)?;
            b.record(case, Unit::Seconds, seconds);
        }
    }

    let ratio = b.cost(&case, run).clone();
    let cost = b.median_ratio(&ratio).ok_or("no round has a valid sample")?;
    if cost.is_unclear() {
        Ok(Finding::NoClearDifference)
    } else if cost.median >= 1.0 {
        Ok(Finding::Slower)
    } else {
        Ok(Finding::Faster)
    }
}

/// Returns the seconds of `loads` equal loads in a fresh process.
fn time_loads(b: &Bench, data: &Dataset, loads: u32) -> Outcome<f64> {
    // The first load of a process is slower than the others, so it is not counted.
    let work = Work::Redrive(LoadOptions { loads: loads + 1, ..LoadOptions::USUAL });
    let measured =
        Job { root: data.root.clone(), work, answer: false }.run_in(&b.options.program, CpuPath::Auto)?;
    Ok(measured.times.iter().skip(1).map(|once| once.seconds).sum())
}
