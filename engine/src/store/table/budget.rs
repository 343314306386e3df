//! Enforces a table's memory limit. Each of its parts, such as the index of one partition, holds a share of one common
//! budget.

use std::sync::atomic::Ordering;

use crate::format::error::Error;
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::Partition;
use crate::sys::machine::sync::AtomicU64;

/// The memory that the parts of one table hold together.
#[derive(Debug)]
pub(crate) struct TableBudget {
    limit: Option<u64>,
    used: AtomicU64,
}

impl TableBudget {
    pub(super) fn new(limit: Option<u64>) -> Self {
        Self { limit, used: AtomicU64::new(0) }
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// The bytes that are left, if there is a limit.
    pub(super) fn free(&self) -> Option<u64> {
        self.limit.map(|limit| limit.saturating_sub(self.used()))
    }

    /// Changes a part's share from `held` to `wanted`. If that exceeds the limit, it fails and changes nothing. `keys`
    /// counts the keys for the error message, and is called only then.
    pub(super) fn resize(
        &self,
        held: &mut u64,
        wanted: u64,
        partition: &Partition,
        keys: impl FnOnce() -> usize,
    ) -> Result<()> {
        let limit = self.limit.unwrap_or(u64::MAX);
        let total = |used: u64| used - *held + wanted;
        let total_if_it_fits = |used| Some(total(used)).filter(|total| *total <= limit);
        if let Err(used) = self.used.try_update(Ordering::Relaxed, Ordering::Relaxed, total_if_it_fits) {
            let reason = format!("the table's budget is {limit} bytes; raise TableOptions::memory_bytes_max");
            let partition = partition.topic_partition().clone();
            return Err(Error::Memory { partition, needed: total(used), ids: keys() as u64, reason }.into());
        }
        *held = wanted;
        Ok(())
    }

    pub(super) fn release(&self, held: &mut u64) {
        self.used.fetch_sub(std::mem::take(held), Ordering::Relaxed);
    }
}

pub(super) fn is_out_of_memory(error: &StoreError) -> bool {
    matches!(error, StoreError::Storage(error) if matches!(**error, Error::Memory { .. }))
}
