//! The third step of a load: combining the plan and the partitions' outcomes into the result that the caller gets.
//!
//! The result is a [`Loaded`] for `__transaction_state`, and a [`LoadedOffsets`] for `__consumer_offsets`.

use std::sync::Arc;
use std::time::Duration;

use super::execute::Executed;
use super::log_kind::LogKind;
use super::offsets::{LoadedOffsets, OffsetsPartition};
use super::omission::Omission;
use super::plan::Plan;
use super::scan::IoUsed;
use super::transactions::loaded::replayed_partition::{Identity, Loaded, ReplayedPartition};
use crate::format::error::Error;
use crate::log_dir::{LogDir, Notice};
use crate::sys::io::Cache;
use crate::sys::machine::cpu::CpuKind;

/// The result of a load of any kind. [`Loaded`] documents the fields.
pub(super) struct Report<O> {
    topic: String,
    partitions: Vec<O>,
    omissions: Vec<Omission>,
    notices: Vec<Notice>,
    threads: usize,
    io: IoUsed,
    cache: Cache,
    identity: Identity,
    cpu: CpuKind,
    peak_map_bytes: u64,
    is_moving: bool,
    lenient: bool,
    elapsed: Duration,
    decoding: Duration,
}

impl<O> Report<O> {
    pub(super) fn new(
        plan: &Plan<'_, impl LogKind>,
        executed: Executed<O>,
        omissions: Vec<Omission>,
    ) -> Result<Self, Error> {
        Ok(Self {
            topic: plan.topic.to_owned(),
            partitions: executed.outcomes,
            omissions,
            notices: plan.directories.iter().flat_map(LogDir::notices).cloned().collect(),
            threads: executed.threads,
            io: plan.io,
            cache: plan.cache,
            identity: plan.settings.identity,
            cpu: plan.cpu,
            peak_map_bytes: executed.peak_map_bytes,
            is_moving: is_moving(plan)?,
            lenient: plan.settings.lenient,
            elapsed: executed.elapsed,
            decoding: plan.started.elapsed().saturating_sub(executed.elapsed),
        })
    }

    /// Fails with [`Error::Refused`] if a partition was refused.
    pub(super) fn require_all<K: LogKind<Outcome = O>>(self) -> Result<Self, Error> {
        let refused = self.partitions.iter().map(K::summary).filter(|summary| summary.result.is_err());
        let partitions: Vec<_> = refused.map(|summary| summary.partition.clone()).collect();
        if partitions.is_empty() {
            return Ok(self);
        }
        let cause = self.partitions.into_iter().find_map(K::into_error).expect("a partition was refused");
        Err(Error::Refused { partitions, cause: Box::new(cause) })
    }
}

/// Whether the logs may have changed during the load: another process held a directory's lock at its start, or holds it
/// now.
fn is_moving(plan: &Plan<'_, impl LogKind>) -> Result<bool, Error> {
    if plan.is_locked {
        return Ok(true);
    }
    // The locks on this process's own logs are not those of another process.
    if plan.settings.is_own {
        return Ok(false);
    }

    for directory in plan.directories {
        if directory.is_held_now()? {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Report<Arc<ReplayedPartition>> {
    pub(super) fn into_loaded(self) -> Loaded {
        Loaded {
            topic: self.topic,
            partitions: self.partitions,
            omissions: self.omissions,
            notices: self.notices,
            threads: self.threads,
            io: self.io,
            cache: self.cache,
            identity: self.identity,
            crc: self.cpu.crc_name(),
            cpu: self.cpu.path(),
            peak_map_bytes: self.peak_map_bytes,
            is_moving: self.is_moving,
            lenient: self.lenient,
            elapsed: self.elapsed,
            decoding: self.decoding,
        }
    }
}

impl Report<OffsetsPartition> {
    pub(super) fn into_loaded_offsets(self) -> LoadedOffsets {
        LoadedOffsets {
            topic: self.topic,
            partitions: self.partitions,
            omissions: self.omissions,
            notices: self.notices,
            threads: self.threads,
            io: self.io,
            cache: self.cache,
            cpu: self.cpu.path(),
            peak_map_bytes: self.peak_map_bytes,
            is_moving: self.is_moving,
            lenient: self.lenient,
            elapsed: self.elapsed,
        }
    }
}
