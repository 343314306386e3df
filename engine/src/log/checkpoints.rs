//! Writing recovery checkpoints and deferred producer snapshots, concurrently with appends.
//!
//! A recovery checkpoint stores a flushed point in the active segment and the producer state there, so that crash
//! recovery scans only the later batches.
//!
//! A roll normally writes a producer snapshot in Kafka's format, at 46 bytes per producer. With many producers, the
//! roll *defers* the snapshot: it keeps a copy of the state, and the next checkpoint writes the file. After a crash in
//! between, redrive and Kafka can both rebuild the snapshot from the previous snapshot and the sealed segment.
//!
//! A deferred snapshot must therefore be written before any step that changes those two inputs, or lets recovery skip
//! them. These steps are the replacement of segments by compaction, a new log start offset, a truncation, another roll,
//! a recovery checkpoint and a close.

use std::sync::Arc;

use super::log::Log;
use super::recovery_checkpoint::{CheckpointFile, RecoveryCheckpoint};
use super::segment::ResumePoint;
use super::state_files::{snapshot_crc, write_producers};
use super::writer::{DeferredSnapshot, Writer};
use crate::format::error::Error;
use crate::runtime::scheduler::{Occasion, Payoff};
use crate::sys::lock_order::{LOG_LOCKS, debug_assert_released};

/// A checkpoint is due only after the log has grown by this many bytes for each byte that the checkpoint would write.
const LOG_BYTES_PER_BYTE: u64 = 4;

/// As the `min_bytes` of a checkpoint, this asks for one however little the log has grown.
const ANY_GROWTH: u64 = 0;

impl Log {
    /// Flushes the log and records its end and producer state, so that an open after a crash scans only later batches.
    /// Earlier ones are trusted, as those in flushed segments always are. The upkeep calls this by itself as the log grows.
    /// Writes no checkpoint, and returns false, unless the active segment has grown by `min_bytes` since the last one.
    ///
    /// Once a log with over 1,024 producers has a checkpoint, its rolls leave their producer snapshot to the next call.
    /// After a crash before that call, redrive or Kafka rebuilds the snapshot from the previous one and the sealed
    /// segment. A restart leaves idle producers in the checkpoint until they are needed. It loads the newest snapshot
    /// instead if the checkpoint is damaged or missing, or if Kafka or an earlier release has appended since.
    ///
    /// Cost: up to seven syncs, of which five delay tickets. The file has 46 bytes per producer, or
    /// [far fewer](crate::producer_state::ProducerStateManager) if there are many, and then only the changed ones are
    /// written again. Appends can run concurrently.
    ///
    /// # Errors
    /// As [`flush`](Self::flush), and [`Error::Closed`]. Failing to write the checkpoint file does not poison the log,
    /// but failing to sync its directory does.
    pub fn checkpoint_recovery(&self, min_bytes: u64) -> Result<bool, Error> {
        self.write_deferred_snapshot()?;
        let written = self.write_recovery_checkpoint(min_bytes);
        self.core.notify();
        written
    }

    fn write_recovery_checkpoint(&self, min_bytes: u64) -> Result<bool, Error> {
        let mut writer = self.lock();
        self.check_writable(&writer)?;
        let segment = Arc::clone(writer.active().segment());
        let Some(point) = self.next_resume_point(&mut writer, min_bytes)? else { return Ok(false) };

        // Copy the state under the writer lock, and write it without that lock.
        let is_file_intact = matches!(writer.recovery_checkpoint, CheckpointFile::At(_));
        let checkpoint = RecoveryCheckpoint { point, producers: writer.producers.clone() };
        // A store's journal has a digest of each transaction index, against which recovery checks that index.
        let has_aborts = self.queue_abort_digest(&segment)?;
        segment.write_buffered()?;
        writer.recovery_checkpoint = CheckpointFile::At(point);
        // This lock keeps truncations out until the file is written.
        let mut deferred = self.deferred_snapshot.lock();
        let syncing = self.core.lock_syncs();
        drop(writer);

        // Everything up to the checkpoint must be durable before the file is written.
        let flushed = self.core.check_not_poisoned().and_then(|()| {
            if point.next_offset > self.recovery_point() {
                self.core.flush_locked(&syncing, point.next_offset)
            } else {
                // The batches are durable already. But if the log was recovered from a checkpoint, their index entries
                // may not be.
                segment.flush().inspect_err(|error| self.core.fail_unless_transient(error))
            }
        });
        drop((segment, syncing));

        let mut written_file = self.written_checkpoint.lock();
        // The earlier file is updated in place only if it is known to be intact.
        let earlier_file = written_file.take().filter(|_| is_file_intact);
        let written = flushed.and_then(|()| {
            // Recovery does not rebuild the transaction index below the checkpoint, so its digest must be durable.
            // An unchanged digest may not be, because the call that queued it may have failed.
            if has_aborts {
                self.sync_facts()?;
            }
            // The log may have rolled, and deferred another snapshot, since the start of this call.
            self.write_deferred_locked(&mut deferred)?;
            *written_file = checkpoint.write(&*self.core.storage, &self.directory(), earlier_file)?;
            Ok(())
        });
        drop((written_file, deferred));

        // Losing the checkpoint is harmless, because it is a cache. But a failed sync of the directory may also have
        // lost the names of segments, so that failure poisons the log.
        if let Err(error) = &written
            && self.core.storage.has_failed()
        {
            self.core.fail_unless_transient(error);
        }
        if written.is_err() {
            self.lock().recovery_checkpoint = CheckpointFile::Unchecked;
        }
        written.map(|()| true)
    }

    /// Like [`checkpoint_recovery`](Self::checkpoint_recovery), but only if the checkpoint saves more than it costs.
    ///
    /// Both the saving and the cost are measured in bytes of log that recovery scans. The cost is at least
    /// `cost_bytes`, and grows with the size of the last update of the file. So the bytes written to checkpoints stay
    /// proportional to the bytes appended.
    pub(crate) fn checkpoint_recovery_if_due(
        &self,
        occasion: Occasion,
        bytes_min: u64,
        cost_bytes: u64,
    ) -> Result<bool, Error> {
        let update_bytes = self.written_checkpoint.lock().as_ref().map_or(0, |file| file.update_bytes);
        let mut writer = self.lock();
        self.check_writable(&writer)?;
        let lacks_checkpoint = checkpoint_position(&mut writer).is_none();
        let has_many_producers = writer.producers.is_large();
        let payoff = Payoff {
            saved_bytes: recovery_tail_bytes(&mut writer),
            cost_bytes: cost_bytes.max(LOG_BYTES_PER_BYTE * update_bytes),
            discount: None,
        };
        drop(writer);
        if has_many_producers && (occasion == Occasion::Closing || lacks_checkpoint) {
            // Without a new checkpoint, the next open would load the producer snapshot, which is many times larger.
            self.checkpoint_recovery(ANY_GROWTH)
        } else if payoff.is_due(occasion, bytes_min) {
            self.checkpoint_recovery(bytes_min)
        } else {
            self.write_deferred_snapshot().map(|()| false)
        }
    }

    /// The bytes of the active segment that crash recovery would scan, or 0 if the log cannot write a checkpoint.
    pub(crate) fn recovery_tail_bytes(&self) -> u64 {
        let mut writer = self.lock();
        if self.check_writable(&writer).is_err() {
            return 0;
        }
        recovery_tail_bytes(&mut writer)
    }

    /// Returns the end of the log as the point for a new checkpoint, unless that is too close to the last checkpoint.
    fn next_resume_point(&self, writer: &mut Writer, min_bytes: u64) -> Result<Option<ResumePoint>, Error> {
        let lacks_checkpoint = checkpoint_position(writer).is_none();
        if recovery_tail_bytes(writer) >= min_bytes.max(1) {
            return writer.active().segment().resume_point().map(Some);
        }

        // Right after a roll, the active segment is empty, so there is no scan to save. With many producers, a
        // checkpoint still pays off, because it loads faster than their snapshot. It has no batch to be tied to, so it
        // records the CRC of that snapshot instead.
        let base_offset = writer.active().base_offset();
        let replaces_snapshot = min_bytes == ANY_GROWTH
            && lacks_checkpoint
            && writer.producers.is_large()
            && writer.producers.map_end_offset() == base_offset;
        if replaces_snapshot
            && let Some(tail_crc) = snapshot_crc(&*self.core.storage, &writer.directory, base_offset)
        {
            return Ok(Some(ResumePoint { tail_crc, ..writer.active().segment().resume_point()? }));
        }
        Ok(None)
    }

    /// Writes a checkpoint if a roll has deferred its snapshot, which means that the last checkpoint is from before
    /// that roll. Call it before compaction replaces segments, which would invalidate that older checkpoint.
    pub(super) fn checkpoint_after_roll(&self) -> Result<(), Error> {
        if self.deferred_snapshot.lock().is_some() {
            self.checkpoint_recovery(ANY_GROWTH)?;
        }
        Ok(())
    }

    /// Writes the snapshot that a roll has deferred, if any. Appends continue meanwhile, and a roll
    /// may defer another snapshot. A change that depends on the snapshot must therefore also call
    /// [`finish_snapshot_writes`](Self::finish_snapshot_writes) under the writer lock.
    pub(super) fn write_deferred_snapshot(&self) -> Result<(), Error> {
        debug_assert_released(LOG_LOCKS);
        self.check_process()?;
        let written = self.finish_snapshot_writes();
        self.core.notify();
        written
    }

    /// Waits for a checkpoint or snapshot that is being written, and writes a deferred snapshot. If the caller holds
    /// the writer lock, no other such write starts until it releases that lock.
    pub(super) fn finish_snapshot_writes(&self) -> Result<(), Error> {
        self.write_deferred_locked(&mut self.deferred_snapshot.lock())
    }

    fn write_deferred_locked(&self, deferred: &mut DeferredSnapshot) -> Result<(), Error> {
        let Some(producers) = deferred else { return Ok(()) };
        self.core.check_not_poisoned()?;
        write_producers(&*self.core.storage, &self.directory(), producers).inspect_err(|error| {
            // The sync of the directory may also have lost the new segment's name.
            if error.is_failed_sync() {
                self.core.fail_unless_transient(error);
            }
        })?;
        *deferred = None;
        Ok(())
    }
}

/// The bytes of the active segment after the last checkpoint, which crash recovery would scan.
fn recovery_tail_bytes(writer: &mut Writer) -> u64 {
    let covered = checkpoint_position(writer).unwrap_or(0);
    writer.active().size().saturating_sub(covered)
}

/// The byte position of the last checkpoint in the active segment. Returns `None` if the checkpoint is in an earlier
/// segment, or if there is none that is known to be intact.
fn checkpoint_position(writer: &mut Writer) -> Option<u64> {
    // If a read has found the file damaged, forget the checkpoint, so that the file is written again.
    let is_damaged = writer.checkpoint_status.take_damage();
    if is_damaged {
        writer.recovery_checkpoint = CheckpointFile::Unchecked;
    }
    let CheckpointFile::At(point) = writer.recovery_checkpoint else { return None };
    (point.base_offset == writer.active().base_offset()).then_some(point.position.into())
}
