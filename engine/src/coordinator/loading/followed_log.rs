//! The index of a followed log, which is kept current whether or not this broker leads it.

use std::cell::Cell;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::loaded_log::LoadedLog;
use super::schedule::CheckpointSchedule;
use crate::coordinator::services::has_passed;
use crate::coordinator::shard::Shard;
use crate::error::Error;
use crate::io::storage::remove_if_there;
use crate::log::Log;
use crate::machine::sync::Mutex;
use crate::replay::{Cancel, Checkpoints, Observer, Replay};
use crate::threshold::Threshold;
use crate::types::Offset;

/// A leader's index advances in steps of this many offsets, because its shard has the newer state.
const LEADER_STEP: Threshold<i64> = Threshold::new(1024, &[1, 8]);
/// The backoff after a background task fails.
const RETRY_MS: i64 = 10_000;

/// Settings for [`TransactionCoordinator::follow`](crate::coordinator::TransactionCoordinator::follow).
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct StandbyConfig {
    /// Where checkpoints are read and written. Default [`Checkpoints::Auto`].
    pub checkpoints: Checkpoints,
    /// A smaller log gets no checkpoint, and a shorter tail causes no new one before shutdown. Default 1 MiB.
    pub checkpoint_bytes_min: u64,
    /// The read throughput of background checkpoints and CRC checks, at least 1. Default 256 MiB.
    pub io_max_bytes_per_second: f64,
}

impl Default for StandbyConfig {
    fn default() -> Self {
        Self {
            checkpoints: Checkpoints::Auto,
            checkpoint_bytes_min: 1 << 20,
            io_max_bytes_per_second: f64::from(256 << 20),
        }
    }
}

/// The state of a followed partition's index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StandbyStatus {
    /// The number of offsets between the index and the log end, which an election would read.
    pub lag: u64,
    /// The offset after the last indexed record, or `None` without an index.
    pub indexed_offset: Option<Offset>,
    /// The offset after the last record in the checkpoint, or `None` without a valid one.
    pub checkpoint_offset: Option<Offset>,
    /// The total size of the checkpoints written.
    pub checkpoint_bytes_written: u64,
    /// Whether the CRCs of all indexed batches have been checked, including those that a checkpoint covers.
    pub is_verified: bool,
    /// The memory used by the index, in bytes.
    pub index_bytes: usize,
    /// The log bytes that were replayed to build and extend the index.
    pub bytes_replayed: u64,
    /// The number of records in those bytes.
    pub records_replayed: u64,
    /// The failure of a background task, until it succeeds.
    pub error: Option<String>,
}

/// Background tasks, which back off independently.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Task {
    CatchUp,
    Verify,
    Checkpoint,
}

/// A followed log with its index.
pub(crate) struct FollowedLog {
    pub(crate) log: Arc<Log>,
    pub(crate) config: StandbyConfig,
    /// Stops the background tasks.
    pub(crate) cancel: Cancel,
    replay: Replay,
    /// Held while the index is loaded or discarded.
    loading: Mutex<()>,
    state: Mutex<IndexState>,
}

#[derive(Default)]
struct IndexState {
    index: Option<LoadedLog>,
    /// Whether the shard may still use an older index, which pins replaced segments.
    is_rebuilt: bool,
    /// Whether a checkpoint file may exist that does not match the log.
    may_have_stale_file: bool,
    /// The log's truncation count when corruption was found. A checkpoint would hide it, so none is used.
    corrupt_at: Option<u64>,
    /// The time and reason of each task's failure.
    failures: [Option<(i64, String)>; 3],
    schedule: CheckpointSchedule,
    bytes_replayed: u64,
    records_replayed: u64,
}

impl FollowedLog {
    /// `replay` supplies the default load options.
    pub(crate) fn new(log: Arc<Log>, config: StandbyConfig, replay: Replay) -> Self {
        Self {
            log,
            config,
            cancel: Cancel::new(),
            replay,
            loading: Mutex::default(),
            state: Mutex::default(),
        }
    }

    pub(crate) fn partition(&self) -> i32 {
        self.log.topic_partition().partition
    }

    pub(crate) fn replay(&self) -> Replay {
        self.replay.clone().limits(self.log.limits())
    }

    pub(crate) fn index(&self) -> Option<LoadedLog> {
        self.state.lock().index.clone()
    }

    pub(crate) fn status(&self) -> StandbyStatus {
        let index = self.index().filter(|index| index.is_valid(&self.log));
        let indexed_offset = index.as_ref().map(LoadedLog::end);
        let offsets = self.log.offsets();
        let lag = offsets.log_end_offset.0 - indexed_offset.unwrap_or(offsets.log_start_offset).0;
        let state = self.state.lock();
        StandbyStatus {
            lag: lag.try_into().unwrap_or(0),
            indexed_offset,
            checkpoint_offset: state.schedule.end_offset(),
            checkpoint_bytes_written: state.schedule.bytes_written,
            is_verified: index.as_ref().is_some_and(|index| index.outcome.checkpoint().is_verified),
            index_bytes: index.as_ref().and_then(|index| index.outcome.map()).map_or(0, |map| map.bytes()),
            bytes_replayed: state.bytes_replayed,
            records_replayed: state.records_replayed,
            error: state.failures.iter().flatten().next().map(|(_, reason)| reason.clone()),
        }
    }

    /// Counts the ids below the high watermark, or those of an older index while a new one is due.
    pub(crate) fn ids(&self) -> usize {
        if self.index().is_some_and(|index| index.is_extensible(&self.log)) {
            // The background task reports failures.
            let _ = self.advance(1);
        }
        self.index().and_then(|index| Some(index.outcome.map()?.len())).unwrap_or(0)
    }

    // ---- loads ----

    /// Returns an index that lacks at most a short tail. Waits for a background load only if there is none.
    pub(super) fn for_election(
        &self,
        replay: &Replay,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<LoadedLog, Error> {
        if let Some(index) = self.index()
            && index.can_serve(&self.log)?
        {
            return Ok(index);
        }
        let _loading = self.loading.lock();
        self.load(replay, None, observer, cancel)
    }

    /// Advances the index to the high watermark if that is at least `step` offsets ahead, or rebuilds it.
    pub(super) fn advance(&self, step: i64) -> Result<(), Error> {
        let Some(_loading) = self.loading.try_lock() else { return Ok(()) };
        let high_watermark = self.log.high_watermark();
        let earlier = self.index();
        let until = match &earlier {
            Some(index) if high_watermark.0 - index.end().0 < step && index.is_extensible(&self.log) => {
                return Ok(());
            }
            Some(index) if index.is_valid(&self.log) => Some(high_watermark.max(index.end())),
            // After a restart, the high watermark may be far below the checkpoint.
            _ => None,
        };
        let index = self.load(&self.replay().threads(NonZero::<usize>::MIN), until, &mut (), &self.cancel)?;
        let prepared = Some(Arc::new(index.find_prepared(&self.log, earlier.as_ref())?));
        self.state.lock().index = Some(LoadedLog { prepared, ..index });
        Ok(())
    }

    /// The caller holds `loading`.
    fn load(
        &self,
        replay: &Replay,
        until: Option<Offset>,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<LoadedLog, Error> {
        let log = &*self.log;
        let earlier = self.index();
        let base = || earlier.as_ref().filter(|index| index.is_extensible(log));
        let is_corrupt = self.state.lock().corrupt_at.is_some();
        let checkpoints = if is_corrupt { &Checkpoints::Off } else { &self.config.checkpoints };
        let base_bytes = Cell::new(None);
        let replay = || {
            let replay = replay.clone().checkpoints(checkpoints.clone()).of_log(log, until);
            let base = base();
            base_bytes.set(base.map(LoadedLog::bytes));
            match base {
                Some(base) => replay.after(Arc::clone(&base.outcome)),
                None => replay,
            }
        };
        let index = LoadedLog::new(log, &replay, observer, cancel)?;
        let mut state = self.state.lock();
        let checkpoint = index.outcome.checkpoint();
        state.bytes_replayed +=
            index.bytes().saturating_sub(base_bytes.get().unwrap_or(checkpoint.covered_bytes));
        let records = |index: &LoadedLog| index.outcome.stats().map_or(0, |stats| stats.records);
        let skipped = base_bytes.get().and(earlier.as_ref()).map_or(checkpoint.covered_records, records);
        state.records_replayed += records(&index).saturating_sub(skipped);
        if base_bytes.get().is_none() {
            tracing::debug!(partition = self.partition(), ?checkpoint, "built the standby index");
            state.schedule.loaded(&checkpoint);
            state.is_rebuilt = true;
            state.may_have_stale_file = !checkpoint.is_used;
        }
        state.index = Some(index.clone());
        state.corrupt_at = None;
        Ok(index)
    }

    // ---- background tasks ----

    /// Runs a task unless it is backing off. Fails only if it finds the log corrupt, and then discards the index.
    pub(crate) fn attempt(
        &self,
        task: Task,
        now_ms: i64,
        run: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        // A closed or failed log is followed again once it is reopened.
        let Ok(truncations) = self.log.all_truncations() else { return Ok(()) };
        let state = self.state.lock();
        let failure = state.failures[task as usize].as_ref();
        let is_waiting = failure.is_some_and(|(failed_ms, _)| !has_passed(*failed_ms, RETRY_MS, now_ms));
        if is_waiting || state.corrupt_at == Some(truncations) || self.cancel.is_cancelled() {
            return Ok(());
        }
        drop(state);
        let error = run().err().filter(|error| !matches!(error, Error::Cancelled));
        self.state.lock().failures[task as usize] = error.as_ref().map(|error| (now_ms, error.to_string()));
        let Some(error) = error else { return Ok(()) };
        tracing::warn!(partition = self.partition(), ?task, %error, "standby task failed");
        if !matches!(error, Error::Corrupt(_)) {
            return Ok(());
        }
        let _loading = self.loading.lock();
        let mut state = self.state.lock();
        state.index = None;
        state.corrupt_at = Some(truncations);
        Err(error)
    }

    /// Brings the index up to date. If `shard` serves the log, lets it release what the index now covers.
    pub(crate) fn catch_up(&self, shard: Option<&Shard>, now_ms: i64) -> Result<(), Error> {
        self.state.lock().schedule.set_log_bytes(self.log.size());
        self.advance(if shard.is_some() { LEADER_STEP.get() } else { 1 })?;
        if let Some((shard, index)) = shard.zip(self.index())
            && let Some(loaded_to) = shard.loaded_to()
        {
            // Eviction visits every decoded id, so it waits for a proportional number of records.
            let is_due = index.end().0 - loaded_to.0 >= LEADER_STEP.get().max(shard.decoded() as i64 / 4);
            if is_due || self.state.lock().is_rebuilt {
                self.renew(shard, now_ms);
            }
        }
        Ok(())
    }

    /// Hands the index to the shard; see [`Shard::renew`].
    pub(super) fn renew(&self, shard: &Shard, now_ms: i64) -> bool {
        let Some(_no_scans) = shard.scanning.try_write() else { return false };
        let is_rebuilt = std::mem::take(&mut self.state.lock().is_rebuilt);
        // Order matters: acknowledged records are never truncated, so the second check stays true.
        let is_renewed = self.index().is_some_and(|index| {
            shard.has_acknowledged(&index.outcome)
                && index.is_valid(&self.log)
                && shard.renew(&index.outcome, now_ms)
        });
        self.state.lock().is_rebuilt |= is_rebuilt && !is_renewed;
        is_renewed
    }

    /// Checks the CRCs of the segments that the index's checkpoint let it skip.
    pub(crate) fn verify(&self, pace: &dyn Fn(u64) -> ControlFlow<()>) -> Result<(), Error> {
        let unverified = self.index().filter(|index| !index.outcome.checkpoint().is_verified);
        unverified.map_or(Ok(()), |index| index.outcome.verify_skipped(pace))
    }

    /// Writes a checkpoint if one is due and the log is not being compacted.
    pub(crate) fn checkpoint(&self, pace: &dyn Fn(u64) -> ControlFlow<()>) -> Result<(), Error> {
        self.remove_stale_checkpoint()?;
        if self.index().is_some()
            && self.is_checkpoint_due(false)?
            && let Some(_gate) = self.log.compaction.try_enter()
        {
            self.write_checkpoint(pace, &self.cancel)?;
        }
        Ok(())
    }

    /// Writes a checkpoint at full speed unless it would save little, and returns its size.
    pub(crate) fn checkpoint_now(&self) -> Result<u64, Error> {
        if self.index().is_some_and(|index| !index.is_extensible(&self.log)) {
            self.state.lock().may_have_stale_file = true;
        }
        self.remove_stale_checkpoint()?;
        if !self.is_checkpoint_due(true)? {
            return Ok(0);
        }
        let Ok(_gate) = self.log.compaction.enter() else { return Ok(0) };
        if !self.index().is_some_and(|index| index.is_extensible(&self.log)) {
            // This finds out whether the file on disk still matches.
            let _loading = self.loading.lock();
            self.load(&self.replay(), None, &mut (), &Cancel::new())?;
        }
        match self.is_checkpoint_due(true)? {
            true => self.write_checkpoint(&|_| ControlFlow::Continue(()), &Cancel::new()),
            false => Ok(0),
        }
    }

    /// A log that has shrunk below the minimum gets no new checkpoint, so every later load would reject the old one.
    fn remove_stale_checkpoint(&self) -> Result<(), Error> {
        let log = &*self.log;
        let may_be_stale = self.state.lock().may_have_stale_file;
        if may_be_stale
            && log.size() < self.config.checkpoint_bytes_min
            && let Some(_gate) = log.compaction.try_enter()
            && let Some(path) = self.config.checkpoints.path_of(&log.directory(), log.topic_partition())
        {
            remove_if_there(&*log.storage(), &path).map_err(Error::io("remove", path))?;
            self.state.lock().may_have_stale_file = false;
        }
        Ok(())
    }

    fn is_checkpoint_due(&self, is_shutdown: bool) -> Result<bool, Error> {
        let bytes_min = self.config.checkpoint_bytes_min;
        if self.config.checkpoints == Checkpoints::Off || self.log.size() < bytes_min {
            return Ok(false);
        }
        let Some(index) = self.index().filter(|index| index.is_extensible(&self.log)) else {
            return Ok(is_shutdown);
        };
        let bytes = replicated_bytes(&self.log)?;
        let schedule = &mut self.state.lock().schedule;
        if !index.outcome.checkpoint().is_used {
            schedule.abandoned();
        }
        Ok(schedule.is_due(bytes, bytes_min, is_shutdown))
    }

    /// The caller holds the compaction gate, which also makes a deletion of the directory wait.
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
        // A concurrent load must not record what it found on disk before this write.
        let _loading = self.loading.lock();
        let covered = whole.is_valid(log).then(|| (whole.end(), whole.bytes()));
        self.state.lock().schedule.wrote(bytes, covered);
        Ok(bytes)
    }
}

/// The size of the batches below the high watermark.
fn replicated_bytes(log: &Log) -> Result<u64, Error> {
    let held = log.view();
    let end = held.offsets().high_watermark;
    let count = held.pinned_segments().partition_point(|segment| segment.base_offset() <= end);
    let Some((last, before)) = held.pinned_segments()[..count].split_last() else { return Ok(0) };
    let in_last = last.find(end)?.map_or(last.size(), |batch| batch.position);
    Ok(in_last + before.iter().map(|segment| segment.size()).sum::<u64>())
}
