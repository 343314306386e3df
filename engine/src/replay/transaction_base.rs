//! Decides on the base of a load.
//!
//! The base is the part that one of these covers, in order of preference:
//!
//! 1. An earlier load of the same open log.
//! 2. The [id offsets](super::transactions::resume::id_offsets). They are used only if they save enough scanning compared with the index
//!    checkpoint, or with a full scan if there is no checkpoint.
//! 3. The [index checkpoint](super::transactions::checkpoint).

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use super::job::{Covered, LogOrigin, PartitionJob};
use super::scan::checkpoint::Checkpoints;
use super::scan::{Cancel, IoChoice, ScanStart};
use super::settings::LoadSettings;
use super::transactions::checkpoint::Image;
use super::transactions::loaded::partition_map::PartitionMap;
use super::transactions::query::LogAccess;
use super::transactions::resume::base_checkpoint::OpenCheckpoint;
use super::transactions::resume::id_offsets::IdOffsets;
use super::transactions::resume::stack::Base;
use crate::runtime::checkpoint::Mismatch;
use crate::runtime::throttle::Pacer;

/// The state from which a load of the transaction log continues.
pub(in crate::replay) struct Resumed {
    pub(in crate::replay) base: Base,
    /// How the load may read the records that a checkpoint covers.
    pub(in crate::replay) access: LogAccess,
}

impl Default for Resumed {
    fn default() -> Self {
        Self { base: Base::default(), access: LogAccess::Positioned }
    }
}

impl Covered for Resumed {
    fn end(&self) -> &ScanStart {
        &self.base.end
    }

    /// An empty base, for loading the partition again in full. If this base had a checkpoint, the result records
    /// `reason` as the reason for not using it.
    fn rejected(&self, reason: &str) -> Self {
        let rejected = match self.base.checkpoint {
            Some(_) => Some(reason.to_owned()),
            None => self.base.rejected.clone(),
        };
        Self { base: Base { rejected, ..Base::default() }, ..Self::default() }
    }
}

/// Lets a job skip what an earlier load or else a checkpoint covers.
pub(in crate::replay) fn resume(
    settings: &LoadSettings,
    job: &mut PartitionJob<'_, Resumed>,
    cancel: &Cancel,
) {
    let earlier = settings.earlier.as_ref().and_then(|earlier| earlier.map());
    if let Some(base) = earlier.and_then(|map| base_after(job, map)) {
        job.covered.base = base;
        return;
    }

    let pace = |_| if cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) };
    let may_map = matches!(settings.io, IoChoice::Auto | IoChoice::Mmap);
    resume_checkpoint(job, &settings.checkpoints, may_map, settings.lenient, &pace);
    if let Some(saved_bytes_min) = settings.id_offsets_saving_min {
        resume_id_offsets(job, saved_bytes_min);
    }
}

/// The base that an earlier map of the same open log provides. The log must have had only appends since.
fn base_after(job: &PartitionJob<'_, Resumed>, earlier: &PartitionMap) -> Option<Base> {
    let (LogOrigin::Open(_), Some(log)) = (job.origin, &job.listing) else { return None };
    earlier.stack().base_for(log)
}

/// Continues from the partition's checkpoint if it matches the log. If it does not, records why.
fn resume_checkpoint(
    job: &mut PartitionJob<'_, Resumed>,
    checkpoints: &Checkpoints,
    may_map: bool,
    lenient: bool,
    pace: Pacer<'_>,
) {
    let Some(log) = job.listing.as_ref() else { return };
    let Some(path) = checkpoints.path(log) else { return };

    let begun = Instant::now();
    let image = if lenient {
        Err(Mismatch::Unsuitable("a lenient load reads the whole log"))
    } else {
        Image::open(&*job.origin.storage(), &path, may_map)
    };
    match image.and_then(|image| OpenCheckpoint::new(image, &*job.storage, log, pace)) {
        Ok(checkpoint) => {
            job.covered.base.end = checkpoint.end();
            job.covered.base.checkpoint = Some(Arc::new(checkpoint));
            // A running broker holds the directory's lock. It may truncate a segment, and reading a mapping of that
            // segment would then raise SIGBUS. So map only the segments of a directory that is not locked.
            let is_unlocked_directory =
                matches!(job.origin, LogOrigin::Directory { log_dir, .. } if !log_dir.is_held());
            if may_map && is_unlocked_directory {
                job.covered.access = LogAccess::MayMap;
            }
        }
        Err(reason) => {
            match reason {
                Mismatch::Absent => {}
                // Every compaction pass of an open log causes this, so it is no reason for a warning.
                Mismatch::Segment(..) if matches!(job.origin, LogOrigin::Open(_)) => {
                    tracing::info!(?path, %reason, "the checkpoint is outdated; replaying the log");
                }
                _ => tracing::warn!(?path, %reason, "cannot use the checkpoint; replaying the log"),
            }
            job.covered.base.rejected = Some(reason.to_string());
        }
    }
    job.open += begun.elapsed();
}

/// Continues from the id offsets of an open log instead, if they match it and save enough bytes.
fn resume_id_offsets(job: &mut PartitionJob<'_, Resumed>, saved_bytes_min: u64) {
    let (LogOrigin::Open(_), Some(log)) = (job.origin, &job.listing) else { return };
    // `bytes_to_scan` is what the load reads without the id offsets. With them, the tail that is left to scan must be
    // smaller by at least `saved_bytes_min`.
    let Some(tail_bytes_max) = job.bytes_to_scan().checked_sub(saved_bytes_min) else { return };
    let begun = Instant::now();
    match IdOffsets::open(&*job.storage, log) {
        Ok((id_offsets, end)) if end.remaining(log) <= tail_bytes_max => {
            tracing::debug!(partition = %job.topic_partition, "loading from the id offsets");
            job.covered.base = Base { id_offsets: Some(Arc::new(id_offsets)), end, ..Base::default() };
        }
        Ok(_) | Err(Mismatch::Absent) => {}
        Err(reason) => {
            tracing::info!(partition = %job.topic_partition, %reason, "cannot use the id offsets")
        }
    }
    job.open += begun.elapsed();
}
