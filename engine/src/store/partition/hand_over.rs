//! Decides which appends of a partition are [handed over](crate::store::context::blocking) to the store's threads, and keeps their order.

use std::sync::atomic::Ordering;

use super::partition::Partition;
use crate::store::context::job::BLOCKING_QUEUES;
use crate::store::task::is_in_block_on;

impl Partition {
    /// Whether a future must [hand over](Self::hand_over) an append of at most `bytes`, instead of running it in its poll.
    pub(crate) fn must_hand_over(&self, bytes: usize, max_timestamp: i64) -> bool {
        let context = &self.0.context;
        // The child of a `fork` has no threads, and its append fails at once.
        if context.check().is_err() {
            return false;
        }
        if self.0.handed_over.load(Ordering::Acquire) > 0 {
            return true;
        }
        // A thread that is blocked in any case would only lose time by waiting for another.
        !is_in_block_on() && self.log().append_may_sync(bytes, max_timestamp, context.now_ms())
    }

    /// Queues an append to this partition now, behind those that were handed over before it.
    pub(crate) fn hand_over<T, F>(&self, append: F) -> impl Future<Output = T> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        self.0.handed_over.fetch_add(1, Ordering::AcqRel);
        let counted = HandedOver(self.clone());
        self.0.context.blocking.start(self.0.serial % BLOCKING_QUEUES, move || {
            let _counted = counted;
            append()
        })
    }
}

/// Counts an append in its partition's `handed_over`, until it has ended.
struct HandedOver(Partition);

impl Drop for HandedOver {
    fn drop(&mut self) {
        self.0.0.handed_over.fetch_sub(1, Ordering::AcqRel);
    }
}
