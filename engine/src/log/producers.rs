//! Copies and expires a log's producer state, without making appends wait for long.
//!
//! An open log reads a block of its [recovery checkpoint](super::recovery) only when it needs one of the block's idle
//! producers. A complete copy of the state must first read the blocks that are still unread.

use std::ops::ControlFlow;
use std::time::Duration;

use super::log::Log;
use super::producer_state::ProducerStateManager;
use super::segment::Frame;
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};

/// The writer lock is unfair, so without a pause expiration would take it again before a waiting append wakes up.
const EXPIRATION_PAUSE: Duration = Duration::from_micros(100);

impl Log {
    /// A copy of the producer state. The copy is cheap, but its `entries` decodes every producer.
    ///
    /// The first call may read the idle producers of the [recovery checkpoint](Self::checkpoint_recovery). Appends can
    /// run concurrently.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corrupt`] if idle producers can be neither read nor rebuilt. That poisons the log,
    /// unless the error is transient, such as a lack of descriptors.
    pub fn producer_state(&self) -> Result<ProducerStateManager, Error> {
        let mut producers = self.clone_producers_without_io();
        let Err(error) = producers.read_all_idle() else { return Ok(producers) };

        // The read also fails if a concurrent truncation has emptied the log. The log then has no unread blocks left,
        // so a new copy is complete.
        let current = self.clone_producers_without_io();
        if !current.has_unread() {
            return Ok(current);
        }
        self.core.fail_unless_transient(&error);
        Err(error)
    }

    /// Reads the unread blocks of the recovery checkpoint, without holding the writer lock.
    pub(super) fn read_checkpointed_producers(&self) -> Result<(), Error> {
        let has_unread = self.lock().producers.has_unread();
        if has_unread {
            // A copy of the state shares its blocks with the log's own state. So the blocks that this copy reads are
            // then in memory for the log too, and the copy itself is not needed.
            self.producer_state()?;
        }
        Ok(())
    }

    /// A copy of the producer state that does no I/O. The caller must [read](ProducerStateManager::read_all_idle) the
    /// idle producers before it looks at them.
    pub(crate) fn clone_producers_without_io(&self) -> ProducerStateManager {
        self.lock().producers.clone()
    }

    /// The coordinator epoch of a producer's last marker, or −1.
    pub(crate) fn coordinator_epoch(&self, producer_id: ProducerId) -> i32 {
        let producers = &mut self.lock().producers;
        // If the read fails, so does the producer's next append.
        let entry =
            producers.read_idle(producer_id).ok().and_then(|()| producers.snapshot_entry(producer_id));
        entry.map_or(-1, |entry| entry.coordinator_epoch)
    }

    /// Whether a producer has ended a transaction at or after `offset`, and has since opened another.
    ///
    /// Cost: if its open transaction began after `offset`, a scan of the headers in between.
    pub(crate) fn has_moved_on(&self, producer_id: ProducerId, offset: Offset) -> Result<bool, Error> {
        let open_since = self.lock().producers.transaction_start(producer_id);
        let Some(open_since) = open_since.filter(|open_since| *open_since > offset) else { return Ok(false) };

        let view = self.view();
        let mut has_marker = false;
        for segment in &view.segments()[view.segment_number(offset)..] {
            segment.visit_from(offset, |found| {
                if found.frame.base_offset() >= open_since {
                    return Ok(ControlFlow::Break(()));
                }
                if let Frame::Batch(batch) = &found.frame {
                    has_marker |= batch.is_control() && batch.producer_id() == producer_id;
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(has_marker)
    }

    /// Whether a producer has an open transaction, or a guard that a marker with this producer epoch would invalidate.
    pub(crate) fn has_begun_transaction(&self, producer_id: ProducerId, marker_epoch: i16) -> bool {
        let producers = &self.lock().producers;
        let is_open = producers.transaction_start(producer_id).is_some();
        let verification = producers.verification_state_entry(producer_id);
        is_open || verification.is_some_and(|entry| !entry.outlives_marker(marker_epoch))
    }

    /// Invalidates every guard that [`start_verification`](Self::start_verification) has returned.
    pub(crate) fn cancel_verifications(&self) {
        self.lock().producers.cancel_verifications();
    }

    /// Removes the producers and verifications that have not been used for `producer.id.expiration.ms`, and returns the
    /// number of producers that it removed. Call it about every ten minutes. Appends can run concurrently.
    ///
    /// It does no I/O, so it removes an unread block of the recovery checkpoint only if all its producers have expired.
    /// The expired producers of any other unread block are dropped when that block is read, and are not counted.
    pub fn remove_expired_producers(&self, now_ms: i64) -> usize {
        // Savepoints are earlier copies of the state, to which a truncation can return. The log is about to drop its
        // expired blocks without reading them, and a truncation may later remove their file. A savepoint that still
        // listed such a block could then not read it, so the savepoints drop these blocks too.
        self.lock().savepoints.iter_mut().for_each(|state| state.expire_unread(now_ms));

        // Work in short steps, and release the writer lock between them.
        let mut removed = 0;
        let mut resume_at = None;
        loop {
            let mut writer = self.lock();
            let before = writer.producers.len();
            resume_at = writer.producers.remove_some_expired(resume_at, now_ms);
            let removed_in_step = before.saturating_sub(writer.producers.len());
            drop(writer);
            removed += removed_in_step;
            if resume_at.is_none() {
                return removed;
            }
            if removed_in_step > 0 {
                std::thread::sleep(EXPIRATION_PAUSE);
            }
        }
    }
}
