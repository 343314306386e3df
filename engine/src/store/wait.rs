//! Waiting for records on several partitions.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use super::error::Result;
use super::store::Store;
use super::task::block_for;
use super::topic::Topic;

impl Store {
    /// Blocks until any of several partitions, each given as topic, partition and offset, has a committed record at or
    /// after its offset. Returns the indexes in `positions` of all that have one, or none after `timeout`.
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
            return Err(self.failed().await);
        }
        let mut waits = Vec::with_capacity(positions.len());
        for (topic, partition, offset) in positions {
            topic.partition(*partition)?;
            waits.push(Box::pin(topic.wait_async(*partition, *offset)));
        }
        poll_fn(|context| {
            let (mut ready, mut failure) = (Vec::new(), None);
            for (index, wait) in waits.iter_mut().enumerate() {
                match wait.as_mut().poll(context) {
                    Poll::Ready(Ok(())) => ready.push(index),
                    Poll::Ready(Err(error)) => failure = Some(error),
                    Poll::Pending => {}
                }
            }
            // A stopped store stays readable, so its remaining records come before its error.
            match failure {
                _ if !ready.is_empty() => Poll::Ready(Ok(ready)),
                Some(error) => Poll::Ready(Err(error)),
                None => Poll::Pending,
            }
        })
        .await
    }
}
