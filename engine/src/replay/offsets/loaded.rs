//! The public results of loading `__consumer_offsets`, and the [`LogKind`] that plugs this log into the generic load.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::builder::{BuiltOffsets, OffsetsBuilder};
use super::map::OffsetMap;
use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::LogListing;
use crate::log_dir::Notice;
use crate::replay::job::PartitionJob;
use crate::replay::log_kind::{LogKind, OutcomeSummary};
use crate::replay::omission::Omission;
use crate::replay::scan::stats::PartitionStats;
use crate::replay::scan::{Finished, IoUsed, LoadContext, ScanStart};
use crate::sys::io::Cache;
use crate::sys::machine::cpu::CpuPath;

/// The result of loading one partition of `__consumer_offsets`.
#[derive(Debug)]
#[non_exhaustive]
pub struct OffsetsPartition {
    /// The partition.
    pub topic_partition: TopicPartition,
    /// Its directory.
    pub directory: PathBuf,
    /// Ignored files in the directory, and notices about other replicas.
    pub notices: Vec<Notice>,
    /// The complete map, or the reason for refusing the partition. Markers count as control batches, not as records.
    pub result: Result<(OffsetMap, PartitionStats), Error>,
}

impl OffsetsPartition {
    /// The map, if the partition was loaded.
    pub fn map(&self) -> Option<&OffsetMap> {
        self.result.as_ref().ok().map(|(map, _)| map)
    }

    /// The statistics, if the partition was loaded.
    pub fn stats(&self) -> Option<&PartitionStats> {
        self.result.as_ref().ok().map(|(_, stats)| stats)
    }

    /// Why the partition was refused, if it was.
    pub fn error(&self) -> Option<&Error> {
        self.result.as_ref().err()
    }
}

/// `__consumer_offsets` as a kind of log.
pub(in crate::replay) struct OffsetsLog;

impl LogKind for OffsetsLog {
    type Builder = OffsetsBuilder;
    /// This load uses no checkpoint, so it skips nothing: the scan always starts at the default, the log's first byte.
    type Covered = ScanStart;
    type Map = OffsetMap;
    type Outcome = OffsetsPartition;

    const TOPIC: &str = CONSUMER_OFFSETS_TOPIC;

    fn map(
        &self,
        Finished { built, stats, .. }: Finished<BuiltOffsets>,
        _: &PartitionJob<'_, ScanStart>,
        _: &Arc<LogListing>,
        context: &LoadContext<'_>,
    ) -> Result<(OffsetMap, PartitionStats), Error> {
        let stats = PartitionStats { map_bytes: built.bytes as u64, ..stats };
        Ok((OffsetMap::new(built, Arc::clone(context.hasher)), stats))
    }

    fn outcome(
        &self,
        job: &PartitionJob<'_, ScanStart>,
        result: Result<(OffsetMap, PartitionStats), Error>,
    ) -> OffsetsPartition {
        OffsetsPartition {
            topic_partition: job.topic_partition.clone(),
            directory: job.directory.clone(),
            notices: job.notices.clone(),
            result,
        }
    }

    fn summary(outcome: &OffsetsPartition) -> OutcomeSummary<'_> {
        let result = outcome.result.as_ref().map(|(map, stats)| (map.counts().offsets as usize, stats));
        OutcomeSummary { partition: &outcome.topic_partition, result }
    }

    fn into_error(outcome: OffsetsPartition) -> Option<Error> {
        outcome.result.err()
    }
}

/// The result of [`Replay::run_offsets`](crate::replay::Replay::run_offsets): an outcome for every requested partition.
#[derive(Debug)]
#[non_exhaustive]
pub struct LoadedOffsets {
    /// The topic.
    pub topic: String,
    /// Outcomes by partition number.
    pub partitions: Vec<OffsetsPartition>,
    /// The records that are not in the segments. Empty without [`skip_refused`](crate::replay::Replay::skip_refused).
    pub omissions: Vec<Omission>,
    /// Notices about the log directories, such as ignored entries.
    pub notices: Vec<Notice>,
    /// Number of worker threads.
    pub threads: usize,
    /// The I/O mode.
    pub io: IoUsed,
    /// Sampled page cache residency before the load.
    pub cache: Cache,
    /// The CPU path that was used; never [`CpuPath::Auto`].
    pub cpu: CpuPath,
    /// Peak memory use of the maps in bytes, including the commits of open transactions.
    pub peak_map_bytes: u64,
    /// A running broker has locked one of the directories, so the result is not a consistent snapshot.
    pub is_moving: bool,
    /// Whether the load skips corrupt ranges instead of refusing their partitions.
    pub lenient: bool,
    /// Time from opening the first directory until every offset could be queried.
    pub elapsed: Duration,
}

impl LoadedOffsets {
    /// The maps of the loaded partitions.
    pub fn maps(&self) -> impl Iterator<Item = &OffsetMap> {
        self.partitions.iter().filter_map(OffsetsPartition::map)
    }

    /// Partitions that were refused. There are none without [`skip_refused`](crate::replay::Replay::skip_refused).
    pub fn refused(&self) -> impl Iterator<Item = &OffsetsPartition> {
        self.partitions.iter().filter(|outcome| outcome.result.is_err())
    }

    /// Whether no partition was refused, and no record skipped or omitted. That always holds for a load that is neither
    /// [lenient](crate::replay::Replay::lenient) nor [partial](crate::replay::Replay::skip_refused).
    pub fn is_complete(&self) -> bool {
        self.omissions.is_empty()
            && self.partitions.iter().all(|outcome| outcome.stats().is_some_and(|stats| !stats.skipped.any()))
    }
}
