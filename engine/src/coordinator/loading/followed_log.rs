//! The index of a followed log.
//!
//! With the index, an election reads only the log's tail. On the leader, the partition's shard also looks up ids in it.
//! Three background tasks maintain the index:
//!
//! - `catch_up` extends it to the high watermark, or rebuilds it after a compaction or truncation.
//! - `verify` checks the CRCs of the batches that the load skipped because a checkpoint covered them.
//! - `checkpoint` writes the index to a checkpoint file, so that a restart need not replay the whole log. It is in
//!   [`checkpointing`](super::checkpointing).
//!
//! A second file, the [id offsets](crate::replay::transactions::resume::id_offsets), is cheaper to keep current. An
//! index that was loaded with it is *provisional*: it can serve requests, and `verify` replaces it with a complete one.
//!
//! An index is *valid* while it has the log's state as of the offset at which the index ends. It is *extensible* while
//! the log has had only appends since the index was loaded. After a compaction pass, for example, an index is still
//! valid, but it must be rebuilt to cover more records.
//!
//! The log's *compaction gate* is a lock that makes both the cleaner and a deletion of the log wait.
//!
//! Locks are taken in this order: the compaction gate, `loading`, `state`. A shard's `scanning` lock also comes before
//! `state`, and is only tried here, never waited for.

use std::cell::Cell;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::id_offsets::IdOffsetsUpkeep;
use super::loaded_log::LoadedLog;
use super::schedule::CheckpointSchedule;
use crate::coordinator::shard::Shard;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::{Log, LogVersion};
use crate::replay::{Cancel, Checkpoints, Observer, Replay};
use crate::runtime::scheduler::Occasion;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// On the leader, the index advances only in steps of this many offsets. It can lag there, because the shard that
/// serves the partition has the newer state in memory.
const LEADER_STEP: Threshold<i64> = Threshold::new(1024, &[1, 8]);
/// The step for `advance` that makes it extend an index that lags by even one offset.
pub(super) const ANY_LAG: i64 = 1;
/// The `until` of a load that reads to the end of the log.
pub(super) const LOG_END: Option<Offset> = None;

/// Settings of the standby, which keeps a followed log's index current.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct StandbyConfig {
    /// Where checkpoints are read and written. Default [`Checkpoints::Auto`].
    pub checkpoints: Checkpoints,
    /// A log below this size gets no checkpoint. A log that has grown by less gets no new one before shutdown. Default
    /// 1 MiB.
    pub checkpoint_bytes_min: u64,
    /// The throughput of background checkpoints and CRC checks, at least 1. Default 256 MiB.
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
pub(crate) enum StandbyTask {
    CatchUp,
    Verify,
    Checkpoint,
}

/// How a background task has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    Done,
    /// Another thread was using the index or the log, so the task must be repeated soon.
    Blocked,
}

/// The earlier work that a load may start from, instead of replaying the whole log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resume {
    /// The current index, or else the checkpoint or the id offsets. This is for a load that requests may wait for.
    Fastest,
    /// The current index, or else the checkpoint.
    FromIndex,
    /// Only the checkpoint, so that the result is not provisional.
    FromCheckpoint,
}

/// A followed log with its index.
pub(crate) struct FollowedLog {
    pub(crate) log: Arc<Log>,
    pub(crate) config: StandbyConfig,
    /// Stops the background tasks.
    pub(crate) cancel: Cancel,
    replay: Replay,
    /// Held while the index is loaded or discarded.
    pub(super) loading: Mutex<()>,
    pub(super) state: Mutex<IndexState>,
    pub(super) id_offsets: IdOffsetsUpkeep,
}

#[derive(Default)]
pub(super) struct IndexState {
    index: Option<LoadedLog>,
    /// Whether the index was rebuilt since the shard last adopted one. The shard's older index pins replaced segments.
    is_rebuilt: bool,
    /// Whether a [stale](super::checkpointing) checkpoint may exist.
    pub(super) may_have_stale_file: bool,
    /// While this is set, loads use no checkpoint, because they would skip the corrupt batches that it covers.
    corruption: Option<FoundCorruption>,
    /// The failure of each task's last attempt, indexed by `StandbyTask`.
    failures: [Option<String>; 3],
    pub(super) schedule: CheckpointSchedule,
    bytes_replayed: u64,
    records_replayed: u64,
}

impl IndexState {
    /// Makes `index` the current index. `base` is the index that its load extended, or `None` if it was rebuilt.
    fn record_load(&mut self, partition: i32, index: &LoadedLog, base: Option<&LoadedLog>) {
        // Count only what this load replayed, and not what it took from its base or from a checkpoint.
        let checkpoint = index.outcome.checkpoint();
        let records_of = |index: &LoadedLog| index.outcome.stats().map_or(0, |stats| stats.records);
        let skipped_bytes = base.map_or(checkpoint.covered_bytes, LoadedLog::bytes);
        let skipped_records = base.map_or(checkpoint.covered_records, records_of);
        self.bytes_replayed += index.bytes().saturating_sub(skipped_bytes);
        self.records_replayed += records_of(index).saturating_sub(skipped_records);

        if base.is_none() {
            tracing::debug!(partition, ?checkpoint, "built the standby index");
            if !index.outcome.is_provisional() {
                self.schedule.loaded(&checkpoint);
            }
            self.is_rebuilt = true;
            self.may_have_stale_file = !checkpoint.is_used;
        }

        self.index = Some(index.clone());
        self.corruption = None;
    }
}

/// Corruption that a background task has found in the log.
#[derive(Clone)]
struct FoundCorruption {
    /// The log's version when the task started.
    version: LogVersion,
    reason: String,
}

impl FollowedLog {
    /// `replay` supplies the default load options.
    pub(crate) fn new(log: Arc<Log>, config: StandbyConfig, replay: Replay) -> Self {
        Self {
            id_offsets: IdOffsetsUpkeep::new(&log, &config.checkpoints, config.checkpoint_bytes_min),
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

    pub(super) fn has_extensible_index(&self) -> bool {
        self.index().is_some_and(|index| index.is_extensible(&self.log))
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
            error: state.failures.iter().flatten().next().cloned(),
        }
    }

    /// The damage that a background task has found, until a load succeeds.
    pub(crate) fn corruption(&self) -> Option<String> {
        self.state.lock().corruption.as_ref().map(|corruption| corruption.reason.clone())
    }

    /// Counts the ids below the high watermark. While the index waits to be rebuilt, counts the ids of the old one.
    pub(crate) fn ids(&self) -> usize {
        // The background tasks report failures.
        let _ = self.replace_provisional();
        if self.has_extensible_index() {
            let _ = self.advance(ANY_LAG);
        }
        // Counting the ids of a provisional index would replay the whole log, which closing could not cancel.
        let index = self.index().filter(|index| !index.outcome.is_provisional());
        index.and_then(|index| index.outcome.map()?.len().ok()).unwrap_or(0)
    }

    // ---- loads ----

    /// Returns an index that lacks at most a short tail. Waits for a background load only if there is no such index.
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
        self.load(replay, LOG_END, Resume::Fastest, observer, cancel)
    }

    /// Advances the index to the high watermark if that is at least `step` offsets ahead, or rebuilds it.
    pub(super) fn advance(&self, step: i64) -> Result<Attempt, Error> {
        let Some(_loading) = self.loading.try_lock() else { return Ok(Attempt::Blocked) };
        let high_watermark = self.log.high_watermark();
        let earlier = self.index();
        if let Some(index) = &earlier
            && high_watermark.0 - index.end().0 < step
            && index.is_extensible(&self.log)
        {
            return Ok(Attempt::Done);
        }

        match &earlier {
            // A valid index can serve requests during the load, so the load need not settle for a provisional result.
            Some(index) if index.is_valid(&self.log) => {
                let until = high_watermark.max(index.end());
                self.load_in_background(Some(until), Resume::FromIndex)?;
            }
            // Load the whole log. After a restart, the high watermark may be far below the end of the checkpoint.
            _ => self.load_in_background(LOG_END, Resume::Fastest)?,
        }
        Ok(Attempt::Done)
    }

    /// Replaces a provisional index with a complete one.
    fn replace_provisional(&self) -> Result<(), Error> {
        let provisional = || self.index().filter(|index| index.outcome.is_provisional());
        if provisional().is_none() {
            return Ok(());
        }
        let _loading = self.loading.lock();
        // Another thread may have replaced it while this one waited for the lock.
        let Some(index) = provisional() else { return Ok(()) };
        let until = if index.is_valid(&self.log) {
            Some(index.end().max(self.log.high_watermark()))
        } else {
            LOG_END
        };
        self.load_in_background(until, Resume::FromCheckpoint)
    }

    /// Loads on one thread, and also finds the prepared transactions for the next election. The caller holds `loading`.
    fn load_in_background(&self, until: Option<Offset>, resume: Resume) -> Result<(), Error> {
        let earlier = self.index();
        let replay = self.replay().threads(NonZero::<usize>::MIN);
        let index = self.load(&replay, until, resume, &mut (), &self.cancel)?;
        let prepared = Some(Arc::new(index.find_prepared(&self.log, earlier.as_ref())?));
        self.state.lock().index = Some(LoadedLog { derived: prepared, ..index });
        Ok(())
    }

    /// Loads the log up to `until`, or to its end, and makes the result the current index. The caller holds `loading`.
    pub(super) fn load(
        &self,
        replay: &Replay,
        until: Option<Offset>,
        resume: Resume,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<LoadedLog, Error> {
        let log = &*self.log;
        let earlier = self.index();
        let is_corrupt = self.state.lock().corruption.is_some();
        let checkpoints = if is_corrupt { &Checkpoints::Off } else { &self.config.checkpoints };
        let may_use_id_offsets = resume == Resume::Fastest && !is_corrupt;
        // The load uses the id offsets only if they save it this many bytes, and never if this is `None`.
        let saved_bytes_min = if may_use_id_offsets { self.id_offsets.step_bytes_min() } else { None };

        let new_replay = || {
            let replay = replay.clone().checkpoints(checkpoints.clone()).of_log(log, until);
            replay.id_offsets_if_saving(saved_bytes_min)
        };
        let possible_base = if resume == Resume::FromCheckpoint { None } else { earlier.as_ref() };
        let (index, base) = self.extend_or_rebuild(possible_base, &new_replay, observer, cancel)?;

        self.state.lock().record_load(self.partition(), &index, base);
        Ok(index)
    }

    /// Runs a replay, with `earlier` as its [base](crate::replay::transactions::resume) if that is extensible. Returns
    /// the new index, and the base if one was used.
    fn extend_or_rebuild<'a>(
        &self,
        earlier: Option<&'a LoadedLog>,
        new_replay: &dyn Fn() -> Replay,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<(LoadedLog, Option<&'a LoadedLog>), Error> {
        // The replay is repeated if the log changes under it, so each attempt chooses its own base.
        let last_base = Cell::new(None);
        let next_attempt = || {
            let replay = new_replay();
            let base = earlier.filter(|index| index.is_extensible(&self.log));
            last_base.set(base);
            match base {
                Some(base) => replay.after(Arc::clone(&base.outcome), &base.version),
                None => replay,
            }
        };
        let index = LoadedLog::new(&self.log, &next_attempt, observer, cancel)?;
        Ok((index, last_base.get()))
    }

    // ---- background tasks ----

    /// Runs a task and records its result. If it finds the log corrupt, the index is discarded.
    pub(crate) fn attempt(
        &self,
        task: StandbyTask,
        run: impl FnOnce() -> Result<Attempt, Error>,
    ) -> Result<Attempt, Error> {
        // A closed or failed log is followed again once it is reopened.
        let Ok(version) = self.log.settled_view().map(|view| view.version()) else {
            return Ok(Attempt::Done);
        };

        let corruption = self.state.lock().corruption.clone();
        // Only a truncation can remove the damage.
        let is_corrupt =
            corruption.is_some_and(|corruption| !version.is_truncated_since(&corruption.version));
        if is_corrupt || self.cancel.is_cancelled() {
            return Ok(Attempt::Done);
        }

        let result = match run() {
            Err(Error::Cancelled) => Ok(Attempt::Done),
            result => result,
        };
        self.state.lock().failures[task as usize] = result.as_ref().err().map(Error::to_string);

        if let Err(error @ Error::Corrupt(_)) = &result {
            let _loading = self.loading.lock();
            let mut state = self.state.lock();
            state.index = None;
            state.corruption = Some(FoundCorruption { version, reason: error.to_string() });
        }
        result
    }

    /// Whether a task has work. `CatchUp` is due only if the index must be rebuilt or the task has failed, and not
    /// merely because the log has grown.
    pub(crate) fn is_due(&self, task: StandbyTask) -> bool {
        match task {
            StandbyTask::CatchUp => {
                let has_failed = self.state.lock().failures[task as usize].is_some();
                has_failed || !self.has_extensible_index()
            }
            StandbyTask::Verify => self.index().is_some_and(|index| !index.outcome.checkpoint().is_verified),
            // If the check fails, the task counts as due, so that it runs and reports the error.
            StandbyTask::Checkpoint => {
                self.is_removal_due() || self.is_checkpoint_due(Occasion::Running).unwrap_or(true)
            }
        }
    }

    /// Brings the index up to date. If `shard` serves the log, hands it the new index, so that it can drop the decoded
    /// ids that the index now covers.
    pub(crate) fn catch_up(&self, shard: Option<&Shard>, now_ms: i64) -> Result<Attempt, Error> {
        self.state.lock().schedule.set_log_bytes(self.log.appended_size());
        let step = if shard.is_some() { LEADER_STEP.get() } else { ANY_LAG };
        let attempt = self.advance(step)?;

        let Some((shard, index)) = shard.zip(self.index()) else { return Ok(attempt) };
        // Renewing the shard visits every id that it has decoded in memory. To spread that cost, wait until the index
        // has advanced by a number of offsets in proportion to those ids.
        let growth_min = LEADER_STEP.get().max(shard.decoded() as i64 / 4);
        let has_grown = index.end().0 - shard.loaded_to().0 >= growth_min;
        let needs_renewal = has_grown || self.state.lock().is_rebuilt;
        if !needs_renewal {
            return Ok(attempt);
        }

        let is_renewed = self.renew(shard, now_ms);
        if is_renewed || shard.has_resigned() { Ok(attempt) } else { Ok(Attempt::Blocked) }
    }

    /// Hands the index to the shard, and returns whether the shard has adopted it; see [`Shard::renew`].
    pub(super) fn renew(&self, shard: &Shard, now_ms: i64) -> bool {
        // A scan of the shard's ids holds this lock, and needs the shard's index to stay the same.
        let Some(_no_scans) = shard.scanning.try_write() else { return false };
        let was_rebuilt = std::mem::take(&mut self.state.lock().is_rebuilt);
        let is_renewed = self.index().is_some_and(|index| {
            // Check the acknowledgement before the validity. Acknowledged records are never truncated, so an index that
            // passes both checks in this order cannot become invalid afterwards.
            let is_current = shard.has_acknowledged(&index.outcome) && index.is_valid(&self.log);
            if is_current { shard.renew(&index.outcome, now_ms) } else { false }
        });
        // If the shard has not adopted a rebuilt index, set the flag again, so that the next call tries again.
        self.state.lock().is_rebuilt |= was_rebuilt && !is_renewed;
        is_renewed
    }

    /// Replaces a provisional index, and checks the CRCs of the segments that the index's checkpoint let it skip.
    pub(crate) fn verify(&self, pace: &dyn Fn(u64) -> ControlFlow<()>) -> Result<Attempt, Error> {
        self.replace_provisional()?;
        if let Some(index) = self.index().filter(|index| !index.outcome.checkpoint().is_verified) {
            index.outcome.verify_skipped(pace)?;
        }
        Ok(Attempt::Done)
    }
}
