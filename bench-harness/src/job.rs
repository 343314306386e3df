//! Runs one measurement in its own process.
//!
//! A fresh process has no pre-faulted memory or warm allocator. A load is timed from opening the directory until any
//! id can be looked up, the counts by state are known and the pending completions are listed.
//!
//! The parent passes a `Job` as JSON on the command line, and the process prints a `Measured` as JSON. The job is a
//! load by redrive, or one of two baselines: a plain read of the segments, or a load by the *naive loader*, which is
//! the simple reference implementation. A load's *answer* is a digest of the state that it has loaded.

use std::collections::BTreeMap;
use std::fs;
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
use crate::data;
use crate::error::BenchError;
use crate::page_cache::{Cache, bring_and_check};
use crate::read;

/// The subcommand under which a program must call [`Job::answer_on_stdout`] with the argument after it.
pub const SUBCOMMAND: &str = "measure-once";

/// The id comparison mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IdentityName {
    /// Compare the full id
    Exact,
    /// Compare a keyed hash of the id
    Hash,
}

impl From<IdentityName> for Identity {
    fn from(name: IdentityName) -> Self {
        match name {
            IdentityName::Exact => Self::Exact,
            IdentityName::Hash => Self::Hash,
        }
    }
}

/// The I/O mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum IoName {
    /// Select by page cache state
    Auto,
    /// Mapped files
    Mmap,
    /// Positioned reads
    Pread,
}

impl IoName {
    /// The mode that the load must report, or `None` for any.
    pub(crate) fn reported(self) -> Option<&'static str> {
        match self {
            Self::Auto => None,
            Self::Mmap => Some("mmap"),
            Self::Pread => Some("pread"),
        }
    }
}

impl From<IoName> for IoChoice {
    fn from(name: IoName) -> Self {
        match name {
            IoName::Auto => Self::Auto,
            IoName::Mmap => Self::Mmap,
            IoName::Pread => Self::Pread,
        }
    }
}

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Work {
    /// Read mapped bytes.
    Read {
        /// Reader threads.
        threads: NonZero<usize>,
    },
    /// Read with direct I/O.
    ReadDirect,
    /// Load with redrive repeatedly. Loads after the first reuse memory.
    Redrive {
        /// Threads to load with.
        threads: NonZero<usize>,
        /// The id comparison mode.
        identity: IdentityName,
        /// The I/O mode.
        io: IoName,
        /// Number of loads.
        loads: u32,
    },
    /// Load with the naive loader.
    Naive,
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
    /// Elapsed time as defined in the [module docs](self). For reads, the best of several passes.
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
    /// For reads of mapped bytes: bytes per second that memcpy copied in the same process.
    pub memcpy_bytes_per_second: f64,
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
    pub fn run_in(&self, program: &Path) -> Result<Measured, BenchError> {
        self.run_in_on(program, CpuPath::Auto)
    }

    pub(crate) fn run_in_on(&self, program: &Path, cpu: CpuPath) -> Result<Measured, BenchError> {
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

    /// Prepares the page cache, and does the work in a new process. Fails unless the work found `totals`: the log's
    /// bytes, ids and records. Returns the measurement, and any reasons to exclude it as invalid.
    pub(crate) fn sample(
        &self,
        program: &Path,
        cpu: CpuPath,
        cache: Cache,
        totals: [u64; 3],
    ) -> Result<(Measured, Vec<String>), BenchError> {
        let mut invalid = Vec::new();
        if let Err(wrong_cache_state) = bring_and_check(&data::segments(&self.root)?, cache)? {
            invalid.push(wrong_cache_state);
        }
        let measured = self.run_in_on(program, cpu)?;

        // A plain read decodes nothing, so it finds the log's bytes but no ids or records.
        let [bytes, _ids, _records] = totals;
        let read_totals = [bytes, 0, 0];
        let (expected, asked_io) = match self.work {
            Work::Redrive { io, loads, .. } => (vec![totals; loads as usize], io.reported()),
            Work::Naive => (vec![totals], None),
            Work::Read { .. } | Work::ReadDirect => (vec![read_totals], None),
        };
        let found: Vec<_> = measured.times.iter().map(|once| [once.bytes, once.ids, once.records]).collect();
        if found != expected {
            let problem = format!("{self:?} found {found:?} bytes, ids and records, not {expected:?}");
            return Err(BenchError::Load(problem));
        }

        for once in &measured.times {
            if let Some(asked) = asked_io
                && asked != once.io
            {
                invalid.push(format!("io was {}, not {asked}", once.io));
            }
            if once.bytes as f64 / once.seconds < once.memcpy_bytes_per_second {
                invalid.push("reading was slower than memcpy, so it is not an upper bound".to_owned());
            }
        }
        Ok((measured, invalid))
    }

    /// Runs a job given as JSON and returns the JSON reply.
    ///
    /// # Errors
    /// If the job is invalid or fails.
    pub fn answer_on_stdout(job: &str) -> Result<String, BenchError> {
        let JobOnCpu { cpu_path, job } = serde_json::from_str(job).map_err(BenchError::content("a job"))?;
        let cpu = cpu_path.parse::<CpuPath>().map_err(BenchError::content("a job"))?;
        serde_json::to_string(&job.run_on(cpu)?).map_err(BenchError::content("an answer"))
    }

    /// Does the work in this process.
    ///
    /// # Errors
    /// [`BenchError::Io`], [`BenchError::Load`].
    pub fn run(&self) -> Result<Measured, BenchError> {
        self.run_on(CpuPath::Auto)
    }

    fn run_on(&self, cpu: CpuPath) -> Result<Measured, BenchError> {
        match &self.work {
            Work::Read { threads } => {
                let read = read::warm(&data::segments(&self.root)?, *threads)?;
                let (copied, time) = read.copied;
                let once = Once {
                    seconds: read.best.as_secs_f64(),
                    bytes: read.bytes,
                    memcpy_bytes_per_second: copied as f64 / time.as_secs_f64(),
                    io: "mmap".to_owned(),
                    ..Once::default()
                };
                Ok(Measured { times: vec![once], answer: None })
            }
            Work::ReadDirect => {
                let read = read::cold(&data::segments(&self.root)?)?;
                let once = Once {
                    seconds: read.best.as_secs_f64(),
                    bytes: read.bytes,
                    io: "direct".to_owned(),
                    ..Once::default()
                };
                Ok(Measured { times: vec![once], answer: None })
            }
            Work::Redrive { threads, identity, io, loads } => {
                let mut measured = Measured::default();
                for _ in 0..*loads {
                    let (once, loaded) = redrive_once(&self.root, *threads, *identity, *io, cpu)?;
                    measured.times.push(once);
                    let is_last_load = measured.times.len() == *loads as usize;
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
fn redrive_once(
    root: &Path,
    threads: NonZero<usize>,
    identity: IdentityName,
    io: IoName,
    cpu: CpuPath,
) -> Result<(Once, Loaded), BenchError> {
    let failed = |error: redrive::Error| BenchError::Load(format!("redrive: {error}"));
    let started = Instant::now();
    let loaded = Replay::open(Arc::new(FileSystem), [root])
        .map_err(failed)?
        .threads(threads)
        .identity(identity.into())
        .io(io.into())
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

/// The peak resident memory of this process in bytes (`VmHWM`).
pub(crate) fn resident_bytes_peak() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default();
    let kilobytes = line.split_whitespace().next().and_then(|number| number.parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1024
}
