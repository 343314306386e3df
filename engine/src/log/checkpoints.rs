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
//! them: a swap of compacted segments, a new log start offset, a truncation, another roll, a recovery checkpoint and a
//! close.

use std::sync::Arc;

use super::log::Log;
use super::recovery::{CheckpointFile, RecoveryCheckpoint};
use super::state_files::{snapshot_crc, write_producers};
use super::writer::{DeferredSnapshot, Writer};
use crate::error::Error;
use crate::scheduler::{Occasion, Payoff};
use crate::segment::ResumePoint;

/// A checkpoint is due only after the log has grown by this many bytes for each byte of idle producers (those without
/// an open transaction) that the checkpoint would write.
const LOG_BYTES_PER_BYTE: u64 = 4;

impl Log {
    /// Flushes the log and records its end and producer state, so that
    /// [`LogManager::open_resuming`](crate::log_dir::LogManager::open_resuming) scans only later batches after a crash.
    /// Writes no checkpoint, and returns false, unless the active segment has grown by `min_bytes` since the last one.
    ///
    /// Once a log with over 1,024 producers has a checkpoint, its rolls leave their producer snapshot to the next call.
    /// After a crash before that call, redrive or Kafka rebuilds the snapshot from the previous one and the sealed segment. A
    /// restart leaves idle producers in the checkpoint until they are needed. It loads the newest snapshot instead if the
    /// checkpoint is damaged or missing, or if Kafka or an earlier release has appended since.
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
        let has_new_aborts = self.vouch_for_aborts(&segment)?;
        segment.write_buffered()?;
        writer.recovery_checkpoint = CheckpointFile::At(point);
        // This lock keeps truncations out until the file is written.
        let mut deferred = self.deferred_snapshot.lock();
        let syncing = self.core.lock_syncs();
        drop(writer);

        // Everything up to the checkpoint must be durable before the file is written.
        let flushed = self.core.check().and_then(|()| match point.next_offset {
            end if end > self.recovery_point() => self.core.flush_locked(&syncing, end),
            // The batches are durable already, but a recovery that resumed from a checkpoint leaves its index entries
            // unflushed.
            _ => segment.flush().inspect_err(|error| self.core.fail_unless_transient(error)),
        });
        drop((segment, syncing));

        let mut file = self.written_checkpoint.lock();
        // The earlier file is updated in place only if it is known to be intact.
        let earlier = file.take().filter(|_| is_file_intact);
        let written = flushed
            // Recovery trusts the transaction index up to the checkpoint.
            .and_then(|()| if has_new_aborts { self.sync_facts() } else { Ok(()) })
            // The log may have rolled since the start of this call.
            .and_then(|()| self.write_deferred_locked(&mut deferred))
            .and_then(|()| checkpoint.write(&*self.core.storage, &self.directory(), earlier))
            .map(|written| *file = written);
        drop((file, deferred));

        // Losing the checkpoint is harmless, because it is a cache. But a failed sync of the directory may also have
        // lost the names of segments, so that failure poisons the log.
        if let Err(error) = &written
            && self.core.storage.has_failed()
        {
            self.core.fail_unless_transient(error);
        }
        written.map(|()| true).inspect_err(|_| self.lock().recovery_checkpoint = CheckpointFile::Unchecked)
    }

    /// Like [`checkpoint_recovery`](Self::checkpoint_recovery), but only if the checkpoint saves more than it costs.
    ///
    /// The cost counts as a scan of `cost_bytes`, or of more if many idle producers change between two checkpoints. So
    /// the bytes written to checkpoints stay proportional to the bytes appended.
    pub(crate) fn checkpoint_recovery_if_due(
        &self,
        occasion: Occasion,
        bytes_min: u64,
        cost_bytes: u64,
    ) -> Result<bool, Error> {
        let update_bytes = self.written_checkpoint.lock().as_ref().map_or(0, |file| file.update_bytes);
        let mut writer = self.lock();
        self.check_writable(&writer)?;
        let covered = covered_bytes(&mut writer);
        let has_many_producers = writer.producers.is_large();
        let payoff = Payoff {
            saved_bytes: recovery_tail_bytes(&mut writer),
            cost_bytes: cost_bytes.max(LOG_BYTES_PER_BYTE * update_bytes),
            discount: None,
        };
        drop(writer);
        if has_many_producers && (occasion == Occasion::Closing || covered.is_none()) {
            // Without a new checkpoint, the next open would load the producer snapshot, which is many times larger.
            self.checkpoint_recovery(0)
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
        let covered = covered_bytes(writer);
        if recovery_tail_bytes(writer) >= min_bytes.max(1) {
            return writer.active().segment().resume_point().map(Some);
        }

        // Right after a roll, a checkpoint still pays off for many producers, because it loads faster than their snapshot.
        let base_offset = writer.active().base_offset();
        let replaces_snapshot = min_bytes == 0
            && covered.is_none()
            && writer.producers.is_large()
            && writer.producers.map_end_offset() == base_offset;
        if replaces_snapshot
            && let Some(tail_crc) = snapshot_crc(&*self.core.storage, &writer.directory, base_offset)
        {
            return Ok(Some(ResumePoint { tail_crc, ..writer.active().segment().resume_point()? }));
        }
        Ok(None)
    }

    /// Writes a checkpoint if the last one is from before a roll. Call it before a compaction swap, which would invalidate that
    /// older checkpoint.
    pub(super) fn checkpoint_after_roll(&self) -> Result<(), Error> {
        if self.deferred_snapshot.lock().is_some() {
            self.checkpoint_recovery(0)?;
        }
        Ok(())
    }

    /// Writes the snapshot that a roll has deferred, if any. The caller holds no lock, so appends continue, and a roll
    /// may defer another snapshot. A change that depends on the snapshot must therefore also call
    /// [`settle_snapshots`](Self::settle_snapshots) under its lock.
    pub(super) fn write_deferred_snapshot(&self) -> Result<(), Error> {
        self.check_process()?;
        let written = self.settle_snapshots();
        self.core.notify();
        written
    }

    /// Waits for a checkpoint or snapshot that is being written, and writes a deferred snapshot. No other write starts
    /// while the caller holds the writer lock. The caller must not hold the sync lock.
    pub(super) fn settle_snapshots(&self) -> Result<(), Error> {
        self.write_deferred_locked(&mut self.deferred_snapshot.lock())
    }

    fn write_deferred_locked(&self, deferred: &mut DeferredSnapshot) -> Result<(), Error> {
        let Some(producers) = deferred else { return Ok(()) };
        self.core.check()?;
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
    let covered = covered_bytes(writer).unwrap_or(0);
    writer.active().size().saturating_sub(covered)
}

/// The position of the last checkpoint, if that is in the active segment and has shown no damage.
fn covered_bytes(writer: &mut Writer) -> Option<u64> {
    if writer.checkpoint_status.take_damage() {
        writer.recovery_checkpoint = CheckpointFile::Unchecked;
    }
    let CheckpointFile::At(point) = writer.recovery_checkpoint else { return None };
    (point.base_offset == writer.active().base_offset()).then_some(point.position.into())
}
