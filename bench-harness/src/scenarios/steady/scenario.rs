//! The `steady` scenario: updates and reads a table at fixed rates, for each engine and value size. This file chooses
//! the sizes and records the figures. A `Life` is one such case, which runs in processes of its own.
//!
//! A *subject* is an engine with its number of partitions, and the *peers* are the engines other than redrive. Each
//! `b.size` picks a value for a smoke, a default or a full run.

use std::time::Duration;

use redrive_tools::text::counted;

use super::life::{GET_PERIOD, Life, SteadyFigures, child};
use super::model::Workload;
use crate::scenarios::engines::NEEDS_PEERS;
use crate::scenarios::nodes::finish_writeback;
use crate::suite::{Bench, Benchmark, EngineName, Outcome, Timeline, Unit, count, figure, quantity};

pub(crate) const BENCHMARK: Benchmark = Benchmark::new(
    "steady",
    "A table under steady updates, against fjall and redb",
    "One thread durably commits updates of random keys while another reads, both on a fixed schedule and with default \
     options. A latency includes the wait for earlier requests. Disk use includes unlinked files that are still open or \
     mapped. Each run ends with a kill, and every value is checked against a model.",
    run,
)
// Disk space and then memory, each at the default and at the full size.
.gib([3, 6], [2, 2])
.child(child);

/// The share of the scheduled requests that an engine must serve to sustain their rate.
const SUSTAINED: f64 = 0.98;

fn run(b: &mut Bench) -> Outcome {
    let options = b.options.steady.clone();
    let mut subjects = options.subjects();
    let selects_a_peer = subjects.iter().any(|(engine, _)| *engine != EngineName::Redrive);
    if selects_a_peer && !cfg!(feature = "peers") {
        // A peer that the user has named is an error. A peer that is only selected by default is skipped.
        if !options.engine.is_empty() {
            return Err(format!("--engine names a peer; {NEEDS_PEERS}").into());
        }
        b.skip("redb and fjall", NEEDS_PEERS);
        subjects.retain(|(engine, _)| *engine == EngineName::Redrive);
    }

    let default_length = Duration::from_millis(b.size(120, 40_000, 160_000));
    let length = options.seconds.map_or(default_length, |seconds| Duration::from_secs(seconds.into()));
    let commit_period = Duration::from_secs(1) / options.commits_per_second.unwrap_or(125);
    let eviction_period = options.evict_ms.map(|ms| Duration::from_millis(ms.into()));

    for _ in b.rounds_or(1) {
        b.record("length of a run", Unit::Seconds, length.as_secs_f64());
        for value_bytes in options.value_sizes() {
            let workload = workload(b, value_bytes);
            describe(b, workload, commit_period, length);
            for &(engine, partitions) in &subjects {
                let dir = b.temp_dir()?;
                let life = Life {
                    dir: dir.path().to_owned(),
                    engine,
                    partitions,
                    workload,
                    commit_period,
                    length,
                    eviction_period,
                };
                eprintln!("      {}", name(&life));
                measure(b, &life).map_err(|error| format!("{}: {error}", name(&life)))?;
            }
        }
    }
    Ok(())
}

/// Returns the number of keys and the commit size for a value size. At the default rate, the commits write as many
/// records as the table has keys every ten seconds.
fn workload(b: &Bench, value_bytes: u32) -> Workload {
    let keys = if value_bytes < 500 { 1_000_000 } else { 250_000 };
    let commit_records = keys / 1250;
    Workload {
        keys: b.options.steady.keys.unwrap_or(b.size(100, keys, keys)),
        value_bytes: value_bytes as usize,
        commit_records: b.size(25, commit_records, commit_records),
    }
}

fn value_size(workload: Workload) -> String {
    quantity(workload.value_bytes as f64, Unit::Bytes)
}

fn subject(life: &Life) -> String {
    match life.engine {
        EngineName::Redrive => format!("redrive, {}", counted(life.partitions as u64, "partition")),
        EngineName::Fjall => "fjall".to_owned(),
        EngineName::Redb => "redb".to_owned(),
    }
}

fn name(life: &Life) -> String {
    format!("{}, {}", value_size(life.workload), subject(life))
}

fn describe(b: &mut Bench, workload: Workload, commit_period: Duration, length: Duration) {
    let size = value_size(workload);
    let live_bytes = workload.bytes(workload.keys);
    let rate = workload.bytes(workload.commit_records) / commit_period.as_secs_f64();
    b.record(format!("{size}, live data"), Unit::Bytes, live_bytes);
    b.record(format!("{size}, scheduled write rate"), Unit::BytesPerSecond, rate);
    b.note(format!(
        "With {size} values, the table has {} keys. A commit of {} records is due every {}, which writes {} times the live data.",
        count(workload.keys as f64),
        workload.commit_records,
        quantity(commit_period.as_secs_f64(), Unit::Seconds),
        figure(rate * length.as_secs_f64() / live_bytes),
    ));
}

fn measure(b: &mut Bench, life: &Life) -> Outcome {
    let name = name(life);
    finish_writeback(b)?;
    let (measured, acknowledged) = life.spawn(b)?;
    record_writes(b, life, &measured);
    record_resources(b, life, &measured);
    record_latencies(b, life, &measured);
    if let Some(reads) = measured.reads {
        let invalid = None;
        reads.record(b, &name, "in the run", &invalid);
    }

    finish_writeback(b)?;
    let seconds = life.spawn_restart(b, acknowledged).map_err(|error| format!("after the kill: {error}"))?;
    b.record(format!("{name}, first get after a kill"), Unit::Seconds, seconds);

    if life.engine == EngineName::Redrive {
        let size = value_size(life.workload);
        b.cost(format!("{name}, peak disk"), format!("{size}, live data")).required(4.0).goal(2.0);
        let fjall = format!("{size}, fjall");
        let amplification = "write amplification";
        b.cost(format!("{name}, {amplification}"), format!("{fjall}, {amplification}"))
            .required(1.3)
            .goal(0.7);
        for what in ["commit, p99.9", "commit, longest", "get, p99", "first get after a kill"] {
            b.cost(format!("{name}, {what}"), format!("{fjall}, {what}"));
        }
    }
    Ok(())
}

fn record_writes(b: &mut Bench, life: &Life, measured: &SteadyFigures) {
    let name = name(life);
    let commits = measured.commits.histogram().len();
    let committed = life.workload.bytes(commits * life.workload.commit_records);
    b.record(format!("{name}, write rate"), Unit::BytesPerSecond, committed / life.length.as_secs_f64());
    for (what, bytes) in [
        ("write amplification", measured.written_bytes),
        ("write amplification in storage", measured.storage_bytes),
    ] {
        // On a tmpfs, no bytes reach storage, and the figure is left out.
        if let Some(bytes) = bytes.filter(|bytes| *bytes > 0.0) {
            b.record(format!("{name}, {what}"), Unit::Count, bytes / committed);
        }
    }
}

fn record_resources(b: &mut Bench, life: &Life, SteadyFigures { resources, .. }: &SteadyFigures) {
    let name = name(life);
    let peak = |points: &[(f64, f64)]| points.iter().map(|(_, value)| *value).fold(0.0, f64::max);
    let live_bytes = life.workload.bytes(life.workload.keys);
    b.record(format!("{name}, peak disk per live byte"), Unit::Count, peak(&resources.disk) / live_bytes);
    for (what, unit, points) in [
        ("disk", Unit::Bytes, &resources.disk),
        ("heap", Unit::Bytes, &resources.heap),
        ("mapped memory", Unit::Bytes, &resources.mapped),
        ("descriptors", Unit::Count, &resources.descriptors),
    ] {
        b.record(format!("{name}, peak {what}"), unit, peak(points));
        plot(b, life, what, unit, points);
    }
}

fn record_latencies(b: &mut Bench, life: &Life, measured: &SteadyFigures) {
    let name = name(life);
    for (request, latencies, period) in
        [("commit", &measured.commits, life.commit_period), ("get", &measured.gets, GET_PERIOD)]
    {
        let histogram = latencies.histogram();
        b.histogram(format!("{name}, {request}"), &histogram);
        for (what, percentile) in [("p99.9", 99.9), ("longest", 100.0)] {
            let seconds = histogram.value_at_percentile(percentile) as f64 / 1e9;
            b.record(format!("{name}, {request}, {what}"), Unit::Seconds, seconds);
        }
        plot(b, life, &format!("p99 of {request}s"), Unit::Seconds, &latencies.p99);
        plot(b, life, &format!("longest {request}"), Unit::Seconds, &latencies.longest);

        let scheduled = life.length.div_duration_f64(period);
        let served = histogram.len() as f64 / scheduled;
        if served < SUSTAINED {
            b.note(format!(
                "\"{name}\" did not sustain the rate: it served {}% of the scheduled {request}s, whose latencies measure the backlog.",
                figure(served * 100.0)
            ));
        }
    }
    b.record(format!("{name}, most CPU time in one get"), Unit::Seconds, measured.get_cpu_max.as_secs_f64());
}

fn plot(b: &mut Bench, life: &Life, what: &str, unit: Unit, points: &[(f64, f64)]) {
    let name = format!("{what}, {} values", value_size(life.workload));
    b.timeline(Timeline { name, line: subject(life), unit, points: points.to_vec() });
}
