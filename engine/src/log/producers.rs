//! A log's producer state as a whole: copies of it, and expiration.
//!
//! An *idle* producer has no open transaction. The recovery checkpoint stores idle producers in *blocks*, which an open
//! log may leave *unread* until it needs them. So a complete copy of the state may have to read that file.

use std::time::Duration;

use super::log::Log;
use crate::error::Error;
use crate::producer_state::ProducerStateManager;

/// The writer lock is unfair, so without a pause expiration would take it again before a waiting append wakes up.
const EXPIRATION_PAUSE: Duration = Duration::from_micros(100);

impl Log {
    /// A copy of the producer state. The copy is cheap, but its `entries` decodes every producer.
    ///
    /// The first call may read the idle producers of the [recovery checkpoint](Self::checkpoint_recovery). If that fails for any
    /// reason, the copy lacks some of them, and an open log is poisoned. [`try_producer_state`](Self::try_producer_state) returns
    /// the error instead.
    pub fn producer_state(&self) -> ProducerStateManager {
        self.try_producer_state().unwrap_or_else(|error| {
            tracing::warn!(partition = %self.topic_partition(), %error, "a copy of the producer state is incomplete");
            if self.lock().active.is_some() {
                self.core.fail(&error);
            }
            let mut producers = self.clone_producers_without_io();
            producers.forget_unread();
            producers
        })
    }

    /// Like [`producer_state`](Self::producer_state), but the copy is always complete. Appends can run concurrently.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corrupt`] if idle producers can be neither read nor rebuilt. That poisons the log, unless the
    /// error is transient, such as a lack of descriptors.
    pub fn try_producer_state(&self) -> Result<ProducerStateManager, Error> {
        let mut producers = self.clone_producers_without_io();
        let Err(error) = producers.read_all_idle() else { return Ok(producers) };
        // A concurrent truncation may have emptied the log, which fails the read. The log then no longer needs the
        // blocks, and its current state is complete.
        let current = self.clone_producers_without_io();
        if !current.has_unread() {
            return Ok(current);
        }
        self.core.fail_unless_transient(&error);
        Err(error)
    }

    /// Reads the remaining blocks of the recovery checkpoint without the writer lock. It does so through a copy of the
    /// state. That also serves the log's own state, because all copies share their blocks.
    pub(super) fn read_idle_blocks(&self) -> Result<(), Error> {
        let has_unread = self.lock().producers.has_unread();
        if has_unread {
            self.try_producer_state()?;
        }
        Ok(())
    }

    /// A copy of the producer state that does no I/O. The caller must [read](ProducerStateManager::read_all_idle) the idle
    /// producers before it looks at them.
    pub(crate) fn clone_producers_without_io(&self) -> ProducerStateManager {
        self.lock().producers.clone()
    }

    /// Removes producers and verifications that have been idle for `producer.id.expiration.ms`, and returns the
    /// number of producers. Call it about every ten minutes. Appends can run concurrently.
    ///
    /// It does no I/O. Expired producers that share an unread block of the recovery checkpoint with others are dropped when that
    /// block is read, and are not counted.
    pub fn remove_expired_producers(&self, now_ms: i64) -> usize {
        // Expire the savepoints' unread blocks too. Savepoints are earlier copies of the state, to which a truncation
        // can return. They must not depend on a block that the log will never read.
        self.lock().savepoints.iter_mut().for_each(|state| state.expire_unread(now_ms));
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
