//! A log's producer state as a whole: copies of it, and expiration.

use std::time::Duration;

use super::log::Log;
use crate::error::Error;
use crate::producer_state::ProducerStateManager;

/// The writer lock is unfair, so without a pause expiration would take it again before a waiting append wakes up.
const EXPIRATION_PAUSE: Duration = Duration::from_micros(100);

impl Log {
    /// A copy of the producer state. The copy is cheap, but its `entries` decodes every producer.
    ///
    /// The first call may read the idle producers of the [recovery checkpoint](Self::checkpoint_recovery). If some can neither
    /// be read nor rebuilt, the copy lacks them, and the log is poisoned.
    pub fn producer_state(&self) -> ProducerStateManager {
        let mut producers = self.partly_read_producers();
        if let Err(error) = producers.read_all_idle() {
            self.core.fail(&error);
            producers.forget_unread();
        }
        producers
    }

    /// Like [`producer_state`](Self::producer_state), but a failure is returned, and poisons nothing.
    pub(crate) fn try_producer_state(&self) -> Result<ProducerStateManager, Error> {
        let mut producers = self.partly_read_producers();
        producers.read_all_idle()?;
        Ok(producers)
    }

    /// A copy of the producer state that does no I/O. The caller must [read](ProducerStateManager::read_all_idle) the idle
    /// producers before it looks at them.
    pub(crate) fn partly_read_producers(&self) -> ProducerStateManager {
        self.lock().producers.clone()
    }

    /// Removes producers and verifications that have been idle for `producer.id.expiration.ms`, and returns the
    /// number of producers. Call it about every ten minutes. Appends can run concurrently.
    pub fn remove_expired_producers(&self, now_ms: i64) -> usize {
        let mut removed = 0;
        let mut next = None;
        loop {
            let mut writer = self.lock();
            let before = writer.producers.len();
            next = writer.producers.remove_some_expired(next, now_ms);
            let count = before.saturating_sub(writer.producers.len());
            drop(writer);
            removed += count;
            if next.is_none() {
                return removed;
            }
            if count > 0 {
                std::thread::sleep(EXPIRATION_PAUSE);
            }
        }
    }
}
