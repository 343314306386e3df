//! `bench run`: applies the flags to a load scenario, measures every combination of its settings, and prints and saves
//! the results.

use std::fs;
use std::num::NonZero;
use std::path::PathBuf;
use std::process::ExitCode;

use redrive::replay::CpuPath;
use redrive_bench::data::Named;
use redrive_bench::error::BenchError;
use redrive_bench::job::{IdentityName, IoName, OnCpu};
use redrive_bench::matrix::run::{Settings, run_supervised};
use redrive_bench::matrix::scenario::{Against, Scenario};
use redrive_bench::matrix::table;
use redrive_bench::page_cache::Cache;
use redrive_bench::suite::Outcome;
use redrive_tools::generate::IdShape;

use crate::{bench_data, cpu_path, program};

#[derive(clap::Args)]
pub(crate) struct RunArguments {
    /// A load/ name from `bench list`, or a TOML file
    scenario: String,
    /// Directory for result.json, percentiles.txt and table.txt; created if missing
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Number of rounds [default: the scenario's]
    #[arg(long)]
    repeats: Option<NonZero<u32>>,
    /// Baselines: read, naive, broker:4.4.0 [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    against: Option<Vec<Against>>,
    /// Numbers of threads [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    threads: Option<Vec<NonZero<usize>>>,
    /// The id comparison mode [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    identity: Option<Vec<IdentityName>>,
    /// States of the page cache [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    cache: Option<Vec<Cache>>,
    /// I/O modes for warm loads [default: the scenario's]
    #[arg(long, value_delimiter = ',')]
    io: Option<Vec<IoName>>,
    /// CPU path for replay: auto, avx512, avx2, neon or portable
    #[arg(long, default_value = "auto", value_parser = cpu_path)]
    cpu: CpuPath,
    /// The format of the ids [default: the scenario's]
    #[arg(long)]
    id_shape: Option<IdShape>,
    /// Number of broker startups, if a broker is measured
    #[arg(long, default_value = "1")]
    broker_starts: NonZero<u32>,
    /// Cache directory for generated logs [default: target/bench-data]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// Replaces a setting of the scenario if its flag was given.
fn set<T>(field: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *field = given;
    }
}

pub(crate) fn run(arguments: RunArguments) -> Outcome<ExitCode> {
    let mut scenario = Scenario::find(&arguments.scenario)?;

    let measure = &mut scenario.measure;
    set(&mut measure.repeats, arguments.repeats);
    set(&mut measure.against, arguments.against);
    set(&mut measure.threads, arguments.threads);
    set(&mut measure.identities, arguments.identity);
    set(&mut measure.caches, arguments.cache);
    set(&mut measure.io, arguments.io);
    if let Some(shape) = arguments.id_shape.map(Named)
        && shape != scenario.data.id_shape
    {
        // The expected digest does not apply to other ids.
        scenario.data.id_shape = shape;
        scenario.answer = None;
    }

    // Fail on a bad output directory before measuring.
    if let Some(out) = &arguments.out {
        fs::create_dir_all(out).map_err(BenchError::io("create", out))?;
    }

    let program = program()?;
    let data = arguments.data.unwrap_or_else(|| bench_data(&program));
    let settings = Settings { data, broker_starts: arguments.broker_starts, program };
    let result = run_supervised(&scenario, &settings, arguments.cpu)?;

    let table = format!("{}CPU path: {}\n", table::table(&result), arguments.cpu);
    print!("{table}");
    if let Some(out) = &arguments.out {
        let json = serde_json::to_string_pretty(&OnCpu::new(arguments.cpu, &result)).unwrap_or_default();
        for (name, text) in [
            ("result.json", json + "\n"),
            ("percentiles.txt", table::percentiles(&result)),
            ("table.txt", table),
        ] {
            let path = out.join(name);
            fs::write(&path, text).map_err(BenchError::io("write", &path))?;
        }
    }

    // A wrong answer invalidates the measurements.
    Ok(if result.is_right() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
