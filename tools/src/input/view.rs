//! `LoadView`, which presents a finished load of either coordinator's log in one form, so that commands can share the
//! code that reports on it.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::num::NonZero;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redrive::Error;
use redrive::io::Cache;
use redrive::log_dir::{LogDir, Notice, PinnedLog};
use redrive::replay::{
    CpuPath, IoUsed, Loaded, LoadedOffsets, OffsetsPartition, Omission, PartitionStats, ReplayedPartition,
};
use redrive::types::TopicPartition;

use super::coverage::{Coverage, Evidence};
use crate::failure::Status;
use crate::output::json::{ErrorJson, RefusedJson, write_field, write_json};
use crate::process::memory;

pub(crate) struct LoadView<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partitions: Vec<PartitionView<'a>>,
    pub(crate) threads: usize,
    pub(crate) io: IoUsed,
    pub(crate) cache: Cache,
    pub(crate) cpu: CpuPath,
    pub(crate) peak_map_bytes: u64,
    /// Whether a broker was running, so that the load is not a consistent snapshot.
    pub(crate) is_moving: bool,
    pub(crate) lenient: bool,
    pub(crate) elapsed: Duration,
    /// The partitions that the input is known to lack, if the command answers for the whole topic.
    pub(crate) missing_partitions: Option<BTreeSet<i32>>,
    omissions: &'a [Omission],
    coverage: OnceLock<Vec<Coverage>>,
}

pub(crate) struct PartitionView<'a> {
    pub(crate) name: &'a TopicPartition,
    directory: &'a Path,
    pub(crate) notices: &'a [Notice],
    /// An error means that the partition was refused.
    pub(crate) result: Result<&'a PartitionStats, &'a Error>,
}

/// The results of the two loaders have the same fields, but no common type.
macro_rules! view_of {
    ($loaded:ty, $partition:ty) => {
        impl<'a> From<&'a $loaded> for LoadView<'a> {
            fn from(loaded: &'a $loaded) -> Self {
                Self {
                    topic: &loaded.topic,
                    partitions: loaded.partitions.iter().map(PartitionView::from).collect(),
                    threads: loaded.threads,
                    io: loaded.io,
                    cache: loaded.cache,
                    cpu: loaded.cpu,
                    peak_map_bytes: loaded.peak_map_bytes,
                    is_moving: loaded.is_moving,
                    lenient: loaded.lenient,
                    elapsed: loaded.elapsed,
                    missing_partitions: None,
                    omissions: &loaded.omissions,
                    coverage: OnceLock::new(),
                }
            }
        }

        impl<'a> From<&'a $partition> for PartitionView<'a> {
            fn from(outcome: &'a $partition) -> Self {
                Self {
                    name: &outcome.topic_partition,
                    directory: &outcome.directory,
                    notices: &outcome.notices,
                    result: outcome.result.as_ref().map(|(_, stats)| stats),
                }
            }
        }
    };
}

view_of!(Loaded, Arc<ReplayedPartition>);
view_of!(LoadedOffsets, OffsetsPartition);

impl LoadView<'_> {
    /// The coverage of each partition, which lists the offsets that the load did not see. The first call reads a few
    /// small files of each log directory.
    pub(crate) fn coverage(&self) -> &[Coverage] {
        self.coverage.get_or_init(|| {
            let mut evidence = Evidence::default();
            self.partitions
                .iter()
                .map(|one| evidence.of_load(one.name, one.directory, one.result, self.omissions))
                .collect()
        })
    }

    /// Marks the records that retention has deleted as harmless, once it is known that the coordinators need none of
    /// them.
    pub(crate) fn confirm_state(&mut self) {
        // Compute the coverage first, if that has not happened yet.
        self.coverage();
        self.coverage.get_mut().into_iter().flatten().for_each(Coverage::confirm_state);
    }

    /// The worst status of a partition's coverage.
    pub(crate) fn status(&self) -> Status {
        self.coverage().iter().map(Coverage::status).fold(Status::Fine, Status::worst)
    }

    /// The statistics of each partition that was not refused.
    pub(crate) fn stats(&self) -> impl Iterator<Item = &PartitionStats> {
        self.partitions.iter().filter_map(|partition| partition.result.ok())
    }

    /// The number of threads for a second pass. It is that of the load, or lower if the memory is too small for that
    /// many. `bytes` estimates the memory that a thread needs for a partition.
    pub(crate) fn threads_holding(&self, bytes: impl Fn(&PartitionStats) -> u64) -> NonZero<usize> {
        let threads = NonZero::new(self.threads).unwrap_or(NonZero::<usize>::MIN);
        memory::threads_holding(self.stats().map(bytes).max().unwrap_or(0), threads)
    }

    pub(crate) fn refused_json(&self) -> Vec<RefusedJson> {
        let refused = |view: &PartitionView<'_>| {
            Some(RefusedJson { partition: view.name.partition, error: ErrorJson::from(view.result.err()?) })
        };
        self.partitions.iter().filter_map(refused).collect()
    }

    /// Starts a JSON document up to the array `name`. The caller closes it with `]}`.
    pub(crate) fn write_head(&self, out: &mut dyn Write, name: &str) -> io::Result<()> {
        out.write_all(b"{\"topic\":")?;
        write_json(out, &self.topic)?;
        write!(out, ",\"moving\":{},\"lenient\":{},\"refused\":", self.is_moving, self.lenient)?;
        write_json(out, &self.refused_json())?;
        write_field(out, "coverage", &self.coverage())?;
        if let Some(missing) = &self.missing_partitions {
            write_field(out, "missingPartitions", missing)?;
        }
        write!(out, ",\"{name}\":[")
    }

    /// Lists the segments of each partition again for a second pass. Gives `None` for one that can no longer be listed.
    pub(crate) fn pin_logs(&self, dirs: &[LogDir]) -> Vec<Option<PinnedLog>> {
        let pin = |path: &Path| {
            dirs.iter().find_map(|dir| {
                dir.pin(dir.partitions().iter().find(|partition| partition.path == path)?).ok()
            })
        };
        self.partitions.iter().map(|partition| pin(partition.directory)).collect()
    }
}
