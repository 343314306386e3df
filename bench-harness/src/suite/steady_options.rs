//! The flags of `bench steady`.

use std::time::Duration;

use clap::{ValueEnum, value_parser};
use serde::{Deserialize, Serialize};

/// A key-value engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub(crate) enum EngineName {
    Redrive,
    Fjall,
    Redb,
}

/// Selects and resizes the cases of the `steady` scenario.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
pub struct SteadyOptions {
    /// Run only these engines; fjall and redb need a build with `--features peers`
    #[arg(long, value_delimiter = ',')]
    pub(crate) engine: Vec<EngineName>,
    /// The size of a value [default: 1000 and 100]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(16..=4000))]
    pub(crate) value_bytes: Option<u32>,
    /// The partitions of redrive's topic [default: 1 and 16]
    #[arg(long, value_name = "N", value_parser = value_parser!(i32).range(1..=1000))]
    pub(crate) partitions: Option<i32>,
    /// The measured time of each case, which is added to --timeout [default: 40; 160 with --full]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=10_000_000))]
    pub(crate) seconds: Option<u32>,
    /// The number of keys [default: 250000; 1000000 for values under 500 bytes]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) keys: Option<u64>,
    /// The scheduled rate of commits [default: 125]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=100_000))]
    pub(crate) commits_per_second: Option<u32>,
    /// Evict the engine's files from the page cache every N ms, as for a table that is larger than memory
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) evict_ms: Option<u32>,
}

impl SteadyOptions {
    /// Returns the time that `--seconds` asks for, in one round of all selected cases.
    pub fn requested_time(&self) -> Duration {
        let cases = self.value_sizes().len() * self.subjects().len();
        Duration::from_secs(u64::from(self.seconds.unwrap_or(0)) * cases as u64)
    }

    pub(crate) fn value_sizes(&self) -> Vec<u32> {
        self.value_bytes.map_or(vec![1000, 100], |bytes| vec![bytes])
    }

    /// Returns each selected engine with its number of partitions. fjall and redb do not partition a table, so each of
    /// them runs once.
    pub(crate) fn subjects(&self) -> Vec<(EngineName, i32)> {
        let partitions = self.partitions.map_or(vec![1, 16], |count| vec![count]);
        let ours = partitions.into_iter().map(|count| (EngineName::Redrive, count));
        let all = ours.chain([(EngineName::Fjall, 1), (EngineName::Redb, 1)]);
        all.filter(|(engine, _)| self.engine.is_empty() || self.engine.contains(engine)).collect()
    }
}
