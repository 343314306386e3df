//! The result of `redrive compact`: each partition's size before and after compaction, and for the transaction log its
//! load times. In a dry run, the figures after compaction are predictions.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use redrive::Error;
use redrive::log_dir::PartitionDir;
use redrive::replay::{Loaded, ReplayedPartition};

use super::cleaning::Cleaned;

/// The result for all selected partitions.
#[derive(Debug)]
pub(super) struct CompactionReport {
    /// The input directory, as a canonical path.
    pub(super) root: PathBuf,
    /// The compacted copy. It is `None` after a dry run, or if a partition was refused.
    pub(super) out: Option<PathBuf>,
    pub(super) partitions: Vec<CompactedPartition>,
    /// The loads of the input and of the copy. Only the transaction log is loaded.
    pub(super) before: Option<Loaded>,
    pub(super) after: Option<Loaded>,
}

#[derive(Debug)]
pub(super) struct CompactedPartition {
    pub(super) dir: PartitionDir,
    pub(super) cleaned: Result<Cleaned, Error>,
    pub(super) before: Option<Arc<ReplayedPartition>>,
    pub(super) after: Option<Arc<ReplayedPartition>>,
}

impl CompactedPartition {
    /// The result of the compaction, or why the partition is refused. A transaction log that does not load is refused
    /// too.
    pub(super) fn outcome(&self) -> Result<&Cleaned, &Error> {
        match self.before.as_ref().and_then(|before| before.error()) {
            Some(load_error) => Err(load_error),
            None => self.cleaned.as_ref(),
        }
    }

    /// The size of each id's newest record, in total. It is known only if the partition was loaded.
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

impl CompactionReport {
    /// The partitions that were compacted, or would be.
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

    /// The total of the live bytes, if they are known for every compacted partition.
    pub(super) fn live_bytes(&self) -> Option<u64> {
        self.partitions.iter().filter(|one| one.outcome().is_ok()).map(CompactedPartition::live_bytes).sum()
    }

    /// Total load time before and after compaction, or `None` if nothing is compacted.
    pub(super) fn load_times(&self) -> Option<[Duration; 2]> {
        let has_cleaned_partition = self.cleaned().next().is_some();
        if !has_cleaned_partition {
            return None;
        }
        let before = self.before.as_ref()?.elapsed;
        let bytes_before = self.sum(|one| one.bytes_before);
        let bytes_after = self.sum(|one| one.bytes_after);
        let after = self.after.as_ref().map(|after| after.elapsed);
        Some([before, after.unwrap_or_else(|| estimate(before, bytes_before, bytes_after))])
    }
}

/// Estimates the load time after compaction, which is roughly proportional to the log's size.
fn estimate(before: Duration, bytes_before: u64, bytes_after: u64) -> Duration {
    before.mul_f64(bytes_after as f64 / bytes_before.max(1) as f64)
}
