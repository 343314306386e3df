//! The format of `result.json`, which holds every sample of one `bench run`.
//!
//! A run measures each configuration once per *round*. A *row* has the samples of one configuration. A loader's
//! *answer* is a digest of the state that it has loaded. The *naive loader* is the simple reference implementation.

use std::fmt;
use std::fs;
use std::num::NonZero;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::answer::Answer;
use crate::data::Made;
use crate::error::BenchError;
use crate::facts::Facts;
use crate::job::{IdentityName, IoName, Once};
use crate::matrix::scenario::Scenario;
use crate::page_cache::Cache;
pub use crate::statistics::Spread;

/// Version of the file's format.
pub const FORMAT: u32 = 1;
/// Name of the file.
const NAME: &str = "result.json";

/// A run of a scenario.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunResult {
    /// [`FORMAT`].
    pub format: u32,
    /// Start of the run, as Unix time in ms.
    pub started_ms: i64,
    /// The scenario, with command-line overrides applied.
    pub scenario: Scenario,
    /// The generated log.
    pub data: Made,
    /// The hardware and build.
    pub machine: Facts,
    /// CPU scaling probes, taken before each round.
    pub probes: Vec<Probe>,
    /// One row per configuration.
    pub rows: Vec<Row>,
}

/// The throughput of several threads relative to one.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probe {
    /// The round, from 0.
    pub round: u32,
    /// The threads.
    pub threads: NonZero<usize>,
    /// The speed-up.
    pub ratio: f64,
    /// Whether each thread had its own core.
    pub is_enough: bool,
}

/// The samples of one configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// The configuration.
    pub key: RowKey,
    /// Each repeat.
    pub samples: Vec<Sample>,
    /// The digest of the result.
    pub answer: Option<Answer>,
}

/// A configuration. Rows with equal keys are comparable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowKey {
    /// The loader.
    pub loader: Loader,
    /// State of the page cache before.
    pub cache: Cache,
    /// Threads.
    pub threads: NonZero<usize>,
}

/// The loader being measured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Loader {
    /// The read bandwidth baseline.
    Read,
    /// redrive.
    Redrive {
        /// The id comparison mode.
        identity: IdentityName,
        /// The requested I/O mode.
        io: IoName,
        /// Fresh or reused memory.
        memory: Memory,
    },
    /// The naive loader, with fresh memory.
    Naive,
    /// A real broker. Only the time of its loading thread counts.
    Broker {
        /// Its version.
        version: String,
        /// Fresh: the first load after its start. Reused: after another election, in a warm JVM.
        memory: Memory,
    },
}

/// The memory that a load starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Memory {
    /// A new process.
    Fresh,
    /// Memory freed by an earlier load in the same process.
    Reused,
}

impl fmt::Display for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let threads = |f: &mut fmt::Formatter<'_>| {
            write!(f, ", {} thread{}", self.threads, if self.threads.get() == 1 { "" } else { "s" })
        };

        match &self.loader {
            Loader::Read if self.cache == Cache::Cold => f.write_str("direct read")?,
            Loader::Read => {
                f.write_str("read bandwidth")?;
                threads(f)?;
            }
            Loader::Redrive { identity, io, memory } => {
                f.write_str("redrive")?;
                if *identity == IdentityName::Hash {
                    f.write_str(" hash")?;
                }
                if *io == IoName::Pread {
                    f.write_str(" pread")?;
                }
                threads(f)?;
                if *memory == Memory::Reused {
                    f.write_str(", reused")?;
                }
            }
            Loader::Naive => f.write_str("naive loader")?,
            Loader::Broker { version, memory: Memory::Fresh } => write!(f, "broker {version}, first load")?,
            Loader::Broker { version, memory: Memory::Reused } => {
                write!(f, "broker {version}, elected again")?
            }
        }

        if self.cache == Cache::Cold { f.write_str(", cold") } else { Ok(()) }
    }
}

/// One repeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The zero-based round. Samples of one round run back to back.
    pub round: u32,
    /// The reason this sample is excluded, if it is.
    pub invalid: Option<String>,
    /// The measurement.
    #[serde(flatten)]
    pub once: Once,
}

impl Row {
    /// Returns the valid samples.
    pub fn valid(&self) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(|sample| sample.invalid.is_none())
    }

    /// Returns the spread of the valid times, in seconds.
    pub fn seconds(&self) -> Option<Spread> {
        Spread::of(self.valid().map(|sample| sample.once.seconds))
    }

    /// Returns the time of `other` divided by this row's, for each round.
    pub fn times_faster_than(&self, other: &Self) -> Vec<f64> {
        let same_round = |sample: &Sample| other.valid().find(|other| other.round == sample.round);
        self.valid()
            .filter_map(|sample| Some(same_round(sample)?.once.seconds / sample.once.seconds))
            .collect()
    }
}

impl RunResult {
    /// Returns the row of the read baseline for `key`. A warm baseline must have the same number of threads. There is
    /// only one cold baseline.
    pub fn read_for(&self, key: &RowKey) -> Option<&Row> {
        let is_cold = key.cache == Cache::Cold;
        self.rows.iter().find(|row| {
            row.key.loader == Loader::Read
                && row.key.cache == key.cache
                && (is_cold || row.key.threads == key.threads)
        })
    }

    /// Returns the naive loader's row that has the same page cache state as `key`.
    pub fn naive_for(&self, key: &RowKey) -> Option<&Row> {
        self.rows.iter().find(|row| row.key.loader == Loader::Naive && row.key.cache == key.cache)
    }

    /// The row of a broker's first load.
    pub fn broker(&self) -> Option<&Row> {
        self.rows.iter().find(|row| matches!(row.key.loader, Loader::Broker { memory: Memory::Fresh, .. }))
    }

    /// Returns the distinct answers of the loaders.
    pub fn answers(&self) -> Vec<&Answer> {
        let mut different = Vec::new();
        for answer in self.rows.iter().filter_map(|row| row.answer.as_ref()) {
            if !different.contains(&answer) {
                different.push(answer);
            }
        }
        different
    }

    /// Returns whether all loaders agree with each other and with the scenario's expected digest.
    pub fn is_right(&self) -> bool {
        match self.answers()[..] {
            [] => true,
            [answer] => match &self.scenario.answer {
                Some(expected) => answer.sha256 == *expected,
                None => true,
            },
            _ => false,
        }
    }

    /// Reads `result.json` in a directory, or the file itself.
    ///
    /// # Errors
    /// [`BenchError::Io`], [`BenchError::Content`].
    pub fn read(path: &Path) -> Result<Self, BenchError> {
        let path = if path.is_dir() { path.join(NAME) } else { path.to_path_buf() };
        let text = fs::read(&path).map_err(BenchError::io("read", &path))?;
        let name = path.to_string_lossy().into_owned();
        let result: Self = serde_json::from_slice(&text).map_err(BenchError::content(name.clone()))?;
        if result.format != FORMAT {
            let reason = format!("unsupported result format {}; this build reads {FORMAT}", result.format);
            return Err(BenchError::Content { path: name, reason });
        }
        Ok(result)
    }

    /// Writes `result.json` into a directory.
    ///
    /// # Errors
    /// [`BenchError::Io`], [`BenchError::Content`].
    pub fn write(&self, dir: &Path) -> Result<(), BenchError> {
        let path = dir.join(NAME);
        let mut text = serde_json::to_vec_pretty(self).map_err(BenchError::content(NAME))?;
        text.push(b'\n');
        fs::write(&path, text).map_err(BenchError::io("write", &path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_pair_valid_samples_of_the_same_round() {
        let row = |seconds: &[(u32, f64, bool)]| Row {
            key: RowKey { loader: Loader::Naive, cache: Cache::Warm, threads: NonZero::<usize>::MIN },
            samples: seconds
                .iter()
                .map(|&(round, seconds, is_valid)| Sample {
                    round,
                    invalid: (!is_valid).then(|| "disturbed".to_owned()),
                    once: Once { seconds, ..Once::default() },
                })
                .collect(),
            answer: None,
        };
        let fast = row(&[(0, 1.0, true), (1, 2.0, true), (2, 1.0, false), (4, 1.0, true)]);
        let slow = row(&[(1, 8.0, true), (0, 3.0, true), (2, 9.0, true), (3, 9.0, true)]);
        assert_eq!(fast.times_faster_than(&slow), [3.0, 4.0]);
        assert_eq!(fast.seconds().expect("valid ones").max, 2.0);
    }
}
