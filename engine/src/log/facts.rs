//! Records a log's [facts](crate::log::journal::Facts) in its journal. A log without a journal records nothing.
//!
//! Recovery checks the log's files that have no checksum against those facts.
//!
//! If a file and the journal differ, recovery trusts the journal. So each fact must be durable in the journal before
//! anything depends on it:
//!
//! | fact | is durable |
//! |---|---|
//! | log start offset, cleaner offset | before its checkpoint file changes |
//! | leader epochs | with the epoch's first batch, or with the deletion of a segment |
//! | transaction index | before recovery would stop rebuilding it: at a roll, a swap, a recovery checkpoint and a close |

use super::journal::{AbortDigest, Fact};
use super::log::Log;
use super::segment::segment::Segment;
use super::writer::Writer;
use crate::format::error::Error;
use crate::sys::lock_order::{Lock, debug_assert_held};

impl Log {
    pub(crate) fn has_journal(&self) -> bool {
        self.core.journal.get().is_some()
    }

    pub(crate) fn has_failed_journal(&self) -> bool {
        self.core.journal.get().is_some_and(|log| log.journal.check().is_err())
    }

    /// Queues a fact for the journal's next frame, and returns whether it is new.
    pub(crate) fn queue_fact(&self, fact: Fact) -> bool {
        self.core.journal.get().is_some_and(|log| log.queue_fact(fact))
    }

    /// Makes the queued facts durable.
    pub(crate) fn sync_facts(&self) -> Result<(), Error> {
        self.core.journal.get().map_or(Ok(()), |log| log.journal.sync())
    }

    /// Makes a fact durable. It skips the sync for an unchanged fact, so other code must not queue that value unsynced.
    pub(crate) fn record_fact(&self, fact: Fact) -> Result<(), Error> {
        let Some(log) = self.core.journal.get() else { return Ok(()) };
        // An unchanged fact is not durable if the sync of the call that queued it has failed.
        if log.queue_fact(fact) { log.journal.sync() } else { log.journal.check() }
    }

    /// Records the id of a topic that had none when the log joined the journal.
    pub(crate) fn record_topic_id(&self, topic_id: [u8; 16]) {
        if let Some(log) = self.core.journal.get() {
            log.set_topic_id(topic_id);
        }
    }

    /// Queues the leader epochs and the digests of all transaction indexes.
    pub(crate) fn queue_file_facts(&self) -> Result<(), Error> {
        let writer = self.lock();
        self.queue_epochs(&writer);
        for segment in &self.core.view.load_full().segments {
            self.queue_abort_digest(segment)?;
        }
        Ok(())
    }

    /// Writes the leader epochs to their file after a change, and queues them for the journal. They are queued even if
    /// the write fails, because they stay changed in memory.
    pub(super) fn store_epochs(&self, writer: &mut Writer) -> Result<(), Error> {
        let written = writer.write_epochs(&*self.core.storage);
        self.queue_epochs(writer);
        written
    }

    pub(super) fn queue_epochs(&self, writer: &Writer) {
        let epochs = writer.epochs.entries().iter().map(|entry| (entry.epoch, entry.start_offset));
        self.queue_fact(Fact::Epochs(epochs.collect()));
    }

    /// Adds the new entries of a segment's transaction index to the digest of that index, and queues the digest.
    /// Returns whether the digest covers any entry.
    pub(super) fn queue_abort_digest(&self, segment: &Segment) -> Result<bool, Error> {
        debug_assert_held(Lock::LogWriter);
        let Some(log) = self.core.journal.get() else { return Ok(false) };
        let known = log.aborts(segment.base_offset());
        let digest = segment.aborted_after(known.count as usize)?.fold(known, AbortDigest::with);
        log.queue_fact(Fact::Aborts(segment.base_offset(), digest));
        Ok(digest.count > 0)
    }

    /// Drops the digest of a segment that is being deleted or replaced.
    pub(super) fn clear_abort_digest(&self, segment: &Segment) {
        self.queue_fact(Fact::Aborts(segment.base_offset(), AbortDigest::default()));
    }
}
