//! Runs one measurement in its own process.
//!
//! A fresh process has no pre-faulted memory or warm allocator. A load is timed from opening the directory until any
//! id can be looked up, the counts by state are known and the pending completions are listed.
//!
//! The parent passes a `Job` as JSON on the command line, and the process prints a `Measured` as JSON. The job is a
//! load by redrive, or by the *naive loader*, which is the simple reference implementation. A load's *answer* is a
//! digest of the state that it has loaded.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use redrive::io::FileSystem;
use redrive::replay::{CpuPath, Identity, IoChoice, Loaded, Replay};
use redrive::testing::MemoryStorage;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC as TOPIC;
use redrive_naive::{self as naive, NaiveMap, NaiveOptions};
use serde::{Deserialize, Serialize};

use crate::answer::{self, Answer};
use crate::error::BenchError;
use crate::logs::ONE_THREAD;

/// The subcommand under which a program must call [`Job::answer_on_stdout`] with the argument after it.
pub const SUBCOMMAND: &str = "measure-once";

/// A request to a measuring process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The log directory.
    pub root: PathBuf,
    /// The operation to time.
    pub work: Work,
    /// Whether to digest the result, outside the timed section.
    pub answer: bool,
}

/// The kinds of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Work {
    /// Load with redrive.
    Redrive(LoadOptions),
    /// Load with the naive loader.
    Naive,
}

/// How redrive loads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadOptions {
    /// Threads to load with.
    pub threads: NonZero<usize>,
    /// Whether ids are told apart only by a keyed hash, instead of by their bytes.
    pub is_by_hash: bool,
    /// Whether the load uses `pread`, instead of choosing its I/O mode by the state of the page cache.
    pub uses_pread: bool,
    /// Number of loads. Those after the first reuse memory.
    pub loads: u32,
}

impl LoadOptions {
    /// One load on one thread, with default options.
    pub const USUAL: Self = Self { threads: ONE_THREAD, is_by_hash: false, uses_pread: false, loads: 1 };

    /// One load on this many threads, with default options.
    pub fn on(threads: NonZero<usize>) -> Self {
        Self { threads, ..Self::USUAL }
    }
}

/// The reply of a measuring process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Measured {
    /// One measurement per repetition.
    pub times: Vec<Once>,
    /// The digest of the result.
    pub answer: Option<Answer>,
}

/// One measurement. Fields that do not apply are zero or empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Once {
    /// Elapsed time as defined in the [module docs](self).
    pub seconds: f64,
    /// Bytes of the segments.
    pub bytes: u64,
    /// Live ids.
    pub ids: u64,
    /// Records.
    pub records: u64,
    /// Ids that must be completed.
    pub pending: u64,
    /// Ids by state.
    pub by_state: BTreeMap<String, u64>,
    /// Bytes of redrive's maps when they were published.
    pub map_bytes: u64,
    /// Peak bytes of redrive's maps.
    pub map_bytes_peak: u64,
    /// The I/O mode used.
    pub io: String,
}

/// A job whose JSON also has a `cpu_path` field: the instruction set that replay uses, such as `avx2`.
#[derive(Debug, Serialize, Deserialize)]
struct JobOnCpu {
    cpu_path: String,
    #[serde(flatten)]
    job: Job,
}

/// Returns the CPU path that replay uses on this machine when asked for `cpu`.
///
/// # Errors
/// If this machine does not support `cpu`.
pub fn resolve_cpu(cpu: CpuPath) -> Result<CpuPath, redrive::Error> {
    // A replay reports its CPU path, so replay one empty segment in memory.
    let storage = MemoryStorage::new();
    storage.write(format!("/logs/{TOPIC}-0/{:020}.log", 0), Vec::new());
    Ok(Replay::open(Arc::new(storage), ["/logs"])?.cpu(cpu).run()?.cpu)
}

impl Job {
    /// Does the work in a new process of this program.
    ///
    /// # Errors
    /// [`BenchError::Load`] with what the process wrote to stderr.
    pub fn run_in(&self, program: &Path, cpu: CpuPath) -> Result<Measured, BenchError> {
        let job = serde_json::to_string(&JobOnCpu { cpu_path: cpu.to_string(), job: self.clone() })
            .map_err(BenchError::content("a job"))?;
        let output = Command::new(program)
            .args([SUBCOMMAND, &job])
            .stdin(Stdio::null())
            .output()
            .map_err(BenchError::io("start", program))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(BenchError::Load(format!("{job}: {}: {}", output.status, stderr.trim())));
        }
        serde_json::from_slice(&output.stdout).map_err(BenchError::content("the answer of a process"))
    }

    /// Runs a job given as JSON and returns the JSON reply.
    ///
    /// # Errors
    /// If the job is invalid or fails.
    pub fn answer_on_stdout(job: &str) -> Result<String, BenchError> {
        let JobOnCpu { cpu_path, job } = serde_json::from_str(job).map_err(BenchError::content("a job"))?;
        let cpu = cpu_path.parse::<CpuPath>().map_err(BenchError::content("a job"))?;
        serde_json::to_string(&job.run(cpu)?).map_err(BenchError::content("an answer"))
    }

    /// Does the work in this process.
    ///
    /// # Errors
    /// [`BenchError::Io`], [`BenchError::Load`].
    pub fn run(&self, cpu: CpuPath) -> Result<Measured, BenchError> {
        match self.work {
            Work::Redrive(options) => {
                let mut measured = Measured::default();
                for _ in 0..options.loads {
                    let (once, loaded) = redrive_once(&self.root, options, cpu)?;
                    measured.times.push(once);
                    let is_last_load = measured.times.len() == options.loads as usize;
                    if self.answer && is_last_load {
                        measured.answer = Some(answer::of_redrive(&loaded)?);
                    }
                }
                Ok(measured)
            }
            Work::Naive => {
                let (once, partitions) = naive_once(&self.root)?;
                let answer = self.answer.then(|| answer::of_naive(&partitions));
                Ok(Measured { times: vec![once], answer })
            }
        }
    }
}

/// Times one load by redrive, and returns the measurement and the loaded state.
fn redrive_once(root: &Path, options: LoadOptions, cpu: CpuPath) -> Result<(Once, Loaded), BenchError> {
    let failed = |error: redrive::Error| BenchError::Load(format!("redrive: {error}"));
    let identity = if options.is_by_hash { Identity::Hash } else { Identity::Exact };
    let io = if options.uses_pread { IoChoice::Pread } else { IoChoice::Auto };

    let started = Instant::now();
    let loaded = Replay::open(Arc::new(FileSystem), [root])
        .map_err(failed)?
        .threads(options.threads)
        .identity(identity)
        .io(io)
        .cpu(cpu)
        .run()
        .map_err(failed)?;
    let mut by_state = BTreeMap::new();
    for map in loaded.maps() {
        for (state, count) in map.by_state().map_err(failed)?.iter() {
            *by_state.entry(state.name()).or_insert(0) += count;
        }
    }
    let pending: Vec<_> = loaded.pending_completion().collect::<Result<_, _>>().map_err(failed)?;
    let elapsed = started.elapsed();

    if cpu != CpuPath::Auto && loaded.cpu != cpu {
        return Err(BenchError::Load(format!("redrive used the CPU path {}, not {cpu}", loaded.cpu)));
    }
    let stats = || loaded.partitions.iter().filter_map(|outcome| outcome.stats());
    let once = Once {
        bytes: stats().map(|stats| stats.bytes).sum(),
        ids: stats().map(|stats| stats.by_state.total() as u64).sum(),
        records: stats().map(|stats| stats.records).sum(),
        map_bytes: stats().map(|stats| stats.map_bytes).sum(),
        map_bytes_peak: loaded.peak_map_bytes,
        io: loaded.io.name().to_owned(),
        ..common_fields(elapsed, by_state, pending.len())
    };
    Ok((once, loaded))
}

/// Times one load by the naive loader, and returns the measurement and the map of each partition.
fn naive_once(root: &Path) -> Result<(Once, BTreeMap<i32, NaiveMap>), BenchError> {
    let failed = |error| BenchError::Load(format!("the naive loader: {error}"));
    let started = Instant::now();
    let loaded = naive::load_root(root, TOPIC, &NaiveOptions::default()).map_err(failed)?;
    let partitions: BTreeMap<i32, NaiveMap> = loaded
        .into_iter()
        .map(|(number, map)| map.map(|map| (number, map)))
        .collect::<Result<_, _>>()
        .map_err(failed)?;
    let mut by_state = BTreeMap::new();
    let mut pending = Vec::new();
    for (id, entry) in partitions.values().flat_map(|map| &map.entries) {
        *by_state.entry(entry.state).or_insert(0) += 1;
        if matches!(entry.state, "PrepareCommit" | "PrepareAbort") {
            pending.push((id, entry));
        }
    }
    let elapsed = started.elapsed();

    let once = Once {
        bytes: partitions.values().map(|map| map.bytes).sum(),
        ids: partitions.values().map(|map| map.entries.len() as u64).sum(),
        records: partitions.values().map(|map| map.records).sum(),
        io: "pread".to_owned(),
        ..common_fields(elapsed, by_state, pending.len())
    };
    Ok((once, partitions))
}

/// Fills the fields common to both loaders, outside the timed section.
fn common_fields(elapsed: Duration, by_state: BTreeMap<&'static str, u64>, pending: usize) -> Once {
    Once {
        seconds: elapsed.as_secs_f64(),
        // Omit the states that have no id, which the two loaders would list differently.
        by_state: by_state
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(state, count)| (state.to_owned(), count))
            .collect(),
        pending: pending as u64,
        ..Once::default()
    }
}
