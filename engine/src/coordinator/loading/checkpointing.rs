//! Writes and removes the checkpoint and the id offsets of a [followed log](super::followed_log), whose order of locks
//! applies here too.
//!
//! A checkpoint is *stale* if it no longer matches the log. Normally the next checkpoint replaces it. If the log has
//! become too small to get another, the stale one is removed.

use std::num::NonZero;
use std::ops::ControlFlow;

use super::followed_log::{Attempt, FollowedLog, LOG_END, Resume};
use super::loaded_log::LoadedLog;
use crate::format::error::Error;
use crate::log::Log;
use crate::replay::{Cancel, Checkpoints, remove_id_offsets};
use crate::runtime::scheduler::Occasion;
use crate::runtime::throttle::Throttle;
use crate::sys::io::storage::remove_if_there;

impl FollowedLog {
    /// Whether [`checkpoint_id_offsets`](Self::checkpoint_id_offsets) has work. It does no I/O.
    pub(crate) fn are_id_offsets_due(&self) -> bool {
        self.index().is_some_and(|index| self.id_offsets.is_due(&self.log, &index))
    }

    /// Adds some of the indexed records to the id offsets, and returns whether more are due.
    ///
    /// Only an owner that never deletes the log may call this. A deletion waits for the holder of the log's compaction
    /// gate, but this method does not hold that gate.
    pub(crate) fn checkpoint_id_offsets(&self, throttle: &Throttle) -> Result<bool, Error> {
        let Some(index) = self.index() else { return Ok(false) };
        let pace = |bytes| throttle.pace(bytes, &|| self.cancel.is_cancelled());
        match self.id_offsets.write(&self.log, &index, &pace) {
            Err(Error::Cancelled) => Ok(false),
            written => written,
        }
    }

    /// Writes a checkpoint if one is due and the log is not being compacted.
    pub(crate) fn checkpoint(&self, pace: &dyn Fn(u64) -> ControlFlow<()>) -> Result<Attempt, Error> {
        self.remove_stale_checkpoint()?;
        if self.is_checkpoint_due(Occasion::Running)? {
            let Some(_gate) = self.log.compaction.try_enter() else { return Ok(Attempt::Blocked) };
            self.write_checkpoint(pace, &self.cancel)?;
        }
        Ok(Attempt::Done)
    }

    /// Writes a checkpoint at full speed unless it would save little, and returns its size.
    pub(crate) fn checkpoint_now(&self) -> Result<u64, Error> {
        if self.index().is_some_and(|index| !index.is_extensible(&self.log)) {
            self.state.lock().may_have_stale_file = true;
        }
        self.remove_stale_checkpoint()?;
        if !self.is_checkpoint_due(Occasion::Closing)? {
            return Ok(0);
        }

        let Ok(_gate) = self.log.compaction.enter() else { return Ok(0) };
        if !self.has_extensible_index() {
            // The load finds out whether the checkpoint on disk still matches the log.
            let _loading = self.loading.lock();
            self.load(&self.replay(), LOG_END, Resume::FromCheckpoint, &mut (), &Cancel::new())?;
        }
        // The wait for the gate or the load may have made the checkpoint unnecessary.
        if !self.is_checkpoint_due(Occasion::Closing)? {
            return Ok(0);
        }
        self.write_checkpoint(&|_| ControlFlow::Continue(()), &Cancel::new())
    }

    /// Whether a stale checkpoint may exist that no new one will replace, because the log has shrunk below the
    /// minimum size. Every later load would read that file only to reject it.
    pub(super) fn is_removal_due(&self) -> bool {
        let may_be_stale = self.state.lock().may_have_stale_file;
        may_be_stale
            && self.config.checkpoints != Checkpoints::Off
            && self.log.appended_size() < self.config.checkpoint_bytes_min
    }

    fn remove_stale_checkpoint(&self) -> Result<(), Error> {
        let log = &*self.log;
        if self.is_removal_due()
            && let Some(_gate) = log.compaction.try_enter()
            && let Some(path) = self.config.checkpoints.path_of(&log.directory(), log.topic_partition())
        {
            remove_if_there(&*log.storage(), &path).map_err(Error::io("remove", path))?;
            remove_id_offsets(log)?;
            self.state.lock().may_have_stale_file = false;
        }
        Ok(())
    }

    pub(super) fn is_checkpoint_due(&self, occasion: Occasion) -> Result<bool, Error> {
        let bytes_min = self.config.checkpoint_bytes_min;
        if self.config.checkpoints == Checkpoints::Off || self.log.appended_size() < bytes_min {
            return Ok(false);
        }
        let Some(index) = self.index().filter(|index| index.is_extensible(&self.log)) else {
            // The index must be rebuilt first. Only a close does that for the sake of a checkpoint.
            return Ok(occasion == Occasion::Closing);
        };
        // Skip the checkpoint while the id offsets are current. They too keep the load after a crash short, and take
        // far less I/O.
        if occasion == Occasion::Running
            && (index.outcome.is_provisional() || self.id_offsets.are_current(&self.log, &index))
        {
            return Ok(false);
        }

        let bytes = replicated_bytes(&self.log)?;
        let schedule = &mut self.state.lock().schedule;
        if !index.outcome.checkpoint().is_used {
            schedule.abandoned();
        }
        Ok(schedule.is_due(bytes, bytes_min, occasion))
    }

    /// Replays the durable, replicated part of the log and writes its checkpoint. Returns the file's size.
    ///
    /// The caller holds the log's compaction gate.
    fn write_checkpoint(&self, pace: &dyn Fn(u64) -> ControlFlow<()>, cancel: &Cancel) -> Result<u64, Error> {
        let log = &*self.log;
        if log.durable_offset() < log.high_watermark() {
            log.sync()?;
        }

        let until = || Some(log.high_watermark().min(log.durable_offset()));
        let replay = || self.replay().threads(NonZero::<usize>::MIN).of_log(log, until());
        let whole = LoadedLog::new(log, &replay, &mut (), cancel)?;
        if pace(whole.bytes()).is_break() {
            return Err(Error::Cancelled);
        }
        let bytes = whole.outcome.write_checkpoint(&self.config.checkpoints, pace)?;

        // Wait for a concurrent load. It may have found the older checkpoint, and must not record that one in the
        // schedule after this one.
        let _loading = self.loading.lock();
        let covered = whole.is_valid(log).then(|| (whole.end(), whole.bytes()));
        self.state.lock().schedule.wrote(bytes, covered);
        Ok(bytes)
    }
}

/// The size of the batches below the high watermark.
fn replicated_bytes(log: &Log) -> Result<u64, Error> {
    let view = log.view();
    let end = view.offsets().high_watermark;
    let count = view.segments().partition_point(|segment| segment.base_offset() <= end);
    let Some((last, before)) = view.segments()[..count].split_last() else { return Ok(0) };
    let in_last = last.find(end)?.map_or(last.size(), |batch| batch.position);
    Ok(in_last + before.iter().map(|segment| segment.size()).sum::<u64>())
}
