//! The report of a compaction or dry run.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use redrive::Error;
use redrive::log_dir::PartitionDir;
use redrive::replay::{Loaded, ReplayedPartition};

use super::cleaning::Cleaned;

/// All partitions that were chosen.
#[derive(Debug)]
pub(super) struct Report {
    /// The directory, links followed.
    pub(super) root: PathBuf,
    /// The cleaned copy; `None` for a dry run, and where a partition was refused.
    pub(super) out: Option<PathBuf>,
    pub(super) partitions: Vec<PartitionReport>,
    /// Loads of what was there and of the copy. Only the transaction log is loaded.
    pub(super) before: Option<Loaded>,
    pub(super) after: Option<Loaded>,
}

#[derive(Debug)]
pub(super) struct PartitionReport {
    pub(super) dir: PartitionDir,
    pub(super) cleaned: Result<Cleaned, Error>,
    pub(super) before: Option<Arc<ReplayedPartition>>,
    pub(super) after: Option<Arc<ReplayedPartition>>,
}

impl PartitionReport {
    /// A transaction log that does not load is not compacted.
    pub(super) fn outcome(&self) -> Result<&Cleaned, &Error> {
        let unreadable = self.before.as_ref().and_then(|before| before.error());
        unreadable.map_or(self.cleaned.as_ref(), Err)
    }

    /// Bytes of the newest records: only a load knows them.
    pub(super) fn live_bytes(&self) -> Option<u64> {
        self.before.as_ref()?.live_bytes()
    }

    /// Load time before and after compaction.
    pub(super) fn load_times(&self) -> Option<[Duration; 2]> {
        let elapsed = |load: &Option<Arc<ReplayedPartition>>| Some(load.as_ref()?.stats()?.elapsed);
        let before = elapsed(&self.before)?;
        let Cleaned { bytes_before, bytes_after, .. } = *self.outcome().ok()?;
        Some([before, elapsed(&self.after).unwrap_or_else(|| estimate(before, bytes_before, bytes_after))])
    }
}

impl Report {
    /// Partitions that are cleaned, or would be.
    pub(super) fn cleaned(&self) -> impl Iterator<Item = &Cleaned> {
        self.partitions.iter().filter_map(|partition| partition.outcome().ok())
    }

    pub(super) fn refused(&self) -> usize {
        self.partitions.len() - self.cleaned().count()
    }

    /// The sum of a figure over the cleaned partitions.
    pub(super) fn sum(&self, figure: impl Fn(&Cleaned) -> u64) -> u64 {
        self.cleaned().map(figure).sum()
    }

    /// Bytes of the newest records, if they are known of every partition that is cleaned.
    pub(super) fn live_bytes(&self) -> Option<u64> {
        self.partitions.iter().filter(|one| one.outcome().is_ok()).map(PartitionReport::live_bytes).sum()
    }

    /// Total load time before and after compaction, or `None` if nothing is compacted.
    pub(super) fn load_times(&self) -> Option<[Duration; 2]> {
        self.cleaned().next()?;
        let before = self.before.as_ref()?.elapsed;
        let bytes = [self.sum(|one| one.bytes_before), self.sum(|one| one.bytes_after)];
        let after = self.after.as_ref().map(|after| after.elapsed);
        Some([before, after.unwrap_or_else(|| estimate(before, bytes[0], bytes[1]))])
    }
}

/// Load time is roughly proportional to size.
fn estimate(before: Duration, bytes_before: u64, bytes_after: u64) -> Duration {
    before.mul_f64(bytes_after as f64 / bytes_before.max(1) as f64)
}
