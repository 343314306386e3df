//! `Store::wait_any`, which waits until any of several partitions has a new committed record.

use std::time::Duration;

use super::store::Store;
use super::topic::Topic;
use crate::format::types::Offset;
use crate::read_committed::Isolation::ReadCommitted;
use crate::store::error::Result;
use crate::store::partition::partition::Partition;
use crate::store::partition::wait_set::first_ready;
use crate::store::task::block_for;

impl Store {
    /// Blocks until any of several partitions, each given as topic, partition and offset, has a committed record at or
    /// after its offset. Returns the indexes in `positions` of all that have one, or none after `timeout`.
    ///
    /// Cost: linear in `positions`, however often partitions change during the wait without becoming ready. Read all
    /// that are returned before calling again.
    ///
    /// ```no_run
    /// # use {redrive::{Store, store::Topic}, std::time::Duration};
    /// # fn follow(store: &Store, orders: &Topic, refunds: &Topic) -> Result<(), redrive::StoreError> {
    /// let mut positions = [(orders, 0, 0), (orders, 1, 0), (refunds, 0, 0)];
    /// for ready in store.wait_any(&positions, Duration::from_secs(60))? {
    ///     let (topic, partition, next) = &mut positions[ready];
    ///     let mut records = topic.read_committed(*partition, *next..)?;
    ///     for record in &mut records {
    ///         println!("{:?}", record?);
    ///     }
    ///     *next = records.next_offset();
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of [`Topic::wait`].
    pub fn wait_any(&self, positions: &[(&Topic, i32, i64)], timeout: Duration) -> Result<Vec<usize>> {
        block_for(self.wait_any_async(positions), timeout).unwrap_or(Ok(Vec::new()))
    }

    /// Like [`wait_any`](Self::wait_any), as a future without a timeout. Drop it to cancel the wait.
    pub async fn wait_any_async(&self, positions: &[(&Topic, i32, i64)]) -> Result<Vec<usize>> {
        if positions.is_empty() {
            // No partition can become ready, so the wait ends only when the store stops.
            return Err(self.failed().await);
        }
        // First look for records that are already there, which saves setting up the waits.
        let mut ready = Vec::new();
        for (index, (topic, partition, offset)) in positions.iter().enumerate() {
            let partition = topic.partition(*partition)?;
            partition.check_reader(Offset(*offset), partition.offsets())?;
            if has_record(&partition, Offset(*offset)) {
                ready.push(index);
            }
        }
        if !ready.is_empty() {
            return Ok(ready);
        }
        let waits = positions.iter().map(|(topic, partition, offset)| topic.wait_async(*partition, *offset));
        first_ready(waits.collect()).await
    }
}

/// Whether a committed record is readable at or after `offset`. A failed read counts as none, and the wait then reports
/// the error.
fn has_record(partition: &Partition, offset: Offset) -> bool {
    let log = partition.log();
    log.last_stable_offset() > offset && matches!(log.records(offset, ReadCommitted).next(), Ok(Some(_)))
}
