//! Loads a partition of `__transaction_state` and installs its shard. The load of a followed log can start from that
//! log's index.
//!
//! A worker claims a queued partition and loads it without holding the manager's lock. A newer election or a
//! resignation may supersede the load at any time, so each step checks that the claim still holds.

use std::sync::{Arc, Weak};
use std::time::Instant;
use std::{fmt, thread};

use super::election::{LedPartition, LoadState};
use super::followed_log::{ANY_LAG, FollowedLog};
use super::loaded_log::LoadedLog;
use super::state_manager::{LedPartitions, TransactionStateManager};
use crate::coordinator::shard::{Leadership, Shard, TakeOvers};
use crate::coordinator::state_machine::CoordinatorError;
use crate::format::error::{Error, Reason};
use crate::log::Log;
use crate::replay::{Cancel, Observer, Progress, Replay, has_only_grown};

impl TransactionStateManager {
    /// Claims the next load. The order is fewest failures, most requests since the election, then the
    /// earliest election. The caller must then [resume](Self::resume_transactions) the unfinished transactions, even if
    /// no load was due: a finished load leaves that to a queued one, which may have been cancelled since.
    pub(crate) fn claim_without_resuming(&self, now_ms: i64) -> Option<PartitionLoad<'_>> {
        let mut partitions = self.partitions.lock();
        let due = partitions.all().filter(|partition| partition.is_due(now_ms));
        let next = due.max_by_key(|partition| partition.rank())?;
        let cancel = Cancel::new();
        next.state = LoadState::Loading(cancel.clone());
        next.progress = Progress::default();
        Some(PartitionLoad {
            manager: self,
            // `own` promises that nothing appends during the load, which holds because the previous shard resigns
            // first.
            replay: next.replay().own(),
            log: Arc::clone(&next.election.log),
            previous_shard: Weak::clone(&next.previous_shard),
            last_load: next.last_load.take(),
            cancel,
            now_ms,
            claimed_at: Instant::now(),
        })
    }

    /// Resumes the unfinished transactions of the served partitions. It stops as soon as a load is due, because loads
    /// have priority. Calls `refused` for each partition that fails.
    pub(crate) fn resume_transactions(&self, now_ms: i64, refused: &mut dyn FnMut(i32, &Error)) {
        let mut take_overs = TakeOvers::default();
        while let Some(shard) = self.next_to_resume(now_ms) {
            let Err(error) = take_overs.run(&shard) else { continue };
            if let Some(led) = self.partitions.lock().served_by(&shard) {
                // The next load must read the log again, and must first wait for this shard to resign.
                led.last_load = None;
                led.previous_shard = Arc::downgrade(&shard);
                led.fail(error.to_string(), is_transient(&error), now_ms, &self.config);
            }
            shard.resign();
            refused(shard.partition(), &error);
        }
    }

    /// Returns a shard that has yet to resume its unfinished transactions, unless a load is due.
    fn next_to_resume(&self, now_ms: i64) -> Option<Arc<Shard>> {
        let mut partitions = self.partitions.lock();
        let is_load_due = partitions.all().any(|led| led.is_due(now_ms));
        if is_load_due {
            return None;
        }
        partitions.all().filter_map(|led| led.shard().ok()).find(|shard| shard.needs_take_over())
    }

    /// Whether a served log has had only appends since its load. If not, drops the cached load, which cannot be reused
    /// and pins the disk space of compacted segments.
    pub(crate) fn has_only_grown(&self, shard: &Arc<Shard>) -> bool {
        let version_at_load = |led: &mut LedPartition| Some(led.last_load.as_ref()?.version.clone());
        let Some(version) = self.partitions.lock().served_by(shard).and_then(version_at_load) else {
            return false;
        };

        // Check without the lock, because the check may wait for an append. An error means that the log has failed or
        // is closed. Such a log needs a new election anyway, so it counts as unchanged.
        let is_reusable = has_only_grown(shard.log(), &version).unwrap_or(true);
        if !is_reusable && let Some(led) = self.partitions.lock().served_by(shard) {
            led.last_load = None;
        }
        is_reusable
    }

    /// Reloads a served partition while it serves requests, so that its shard can drop the idle ids that it has decoded
    /// in memory; see [`Shard::renew`].
    /// Returns `false` if the new map was not adopted; a later call may succeed.
    ///
    /// Cost: one load, and memory for a second map while it runs.
    ///
    /// # Errors
    /// Any load error. The partition is still served.
    pub(crate) fn renew(&self, partition: i32, now_ms: i64) -> Result<bool, Error> {
        let renewable = |led: &mut LedPartition| Some((led.shard().ok()?, led.replay()));
        let Some((shard, replay)) = self.partitions.lock().partition(partition).and_then(renewable) else {
            return Ok(false);
        };

        if let Some(followed) = self.followed(shard.log()) {
            followed.advance(ANY_LAG)?;
            return Ok(followed.renew(&shard, now_ms));
        }

        let loaded = LoadedLog::new(shard.log(), &|| replay.clone(), &mut (), &Cancel::new())?;
        // Check the acknowledgement first. Acknowledged records are never truncated, so no truncation can outdate the
        // new map after `has_only_grown` has returned.
        let is_current =
            shard.has_acknowledged(&loaded.outcome) && has_only_grown(shard.log(), &loaded.version)?;
        if !is_current {
            return Ok(false);
        }
        let is_adopted = shard.renew(&loaded.outcome, now_ms);
        if !is_adopted {
            return Ok(false);
        }

        if let Some(led) = self.partitions.lock().served_by(&shard) {
            led.last_load = Some(loaded);
        }
        Ok(true)
    }
}

/// A claimed partition load. Dropping it without calling [`run`](Self::run) queues it again.
#[must_use = "clients wait for the partition until it is loaded"]
pub struct PartitionLoad<'m> {
    manager: &'m TransactionStateManager,
    log: Arc<Log>,
    replay: Replay,
    /// The previous shard, which must resign before the log is read.
    previous_shard: Weak<Shard>,
    /// An earlier load of the log, which may be reused.
    last_load: Option<LoadedLog>,
    /// Cancels the load. It also identifies the claim, because the partition's state has a clone of it.
    cancel: Cancel,
    now_ms: i64,
    claimed_at: Instant,
}

/// The result of [`PartitionLoad::try_publish`].
enum Publication {
    Served(Arc<Shard>),
    /// The load's claim no longer holds.
    Superseded,
    /// The claim holds, but a newer election needs a shard with its epoch. That shard may reuse this load.
    Retry(LoadedLog),
}

impl fmt::Debug for PartitionLoad<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartitionLoad").field("log", self.log.topic_partition()).finish_non_exhaustive()
    }
}

impl PartitionLoad<'_> {
    /// Returns the partition number.
    pub fn partition(&self) -> i32 {
        self.log.topic_partition().partition
    }

    /// Loads the partition and serves it under the latest known epoch. Returns `None` if the coordinator resigned or
    /// the log was reopened during the load.
    ///
    /// An earlier epoch's load is reused if the log has only grown. Unfinished transactions are resumed once no other
    /// load is queued.
    ///
    /// # Errors
    /// Any load error, and [`Error::Config`] if the log has records of a later leader epoch than the election's.
    /// Clients then get CoordinatorNotAvailable, and no markers are sent.
    pub fn run(self) -> Result<Option<Arc<Shard>>, Error> {
        let manager = self.manager;
        let now_ms = self.now_ms;
        let result = self.run_without_resuming();
        manager.resume_transactions(now_ms, &mut |_, _| {});
        result
    }

    /// Gives this load threads in proportion to its part of all logs that are queued or loading. It suits a caller that
    /// runs a load on each core.
    pub(crate) fn share_threads(&mut self) {
        let mut partitions = self.manager.partitions.lock();
        let unloaded =
            partitions.all().filter(|led| matches!(led.state, LoadState::Queued | LoadState::Loading(_)));
        let all_bytes: u64 = unloaded.map(|led| led.election.log.appended_size()).sum();
        drop(partitions);

        let share = self.log.appended_size() as f64 / all_bytes.max(1) as f64;
        self.replay = self.replay.clone().share_threads(share.min(1.0));
    }

    /// Like `run`, but does not [resume](TransactionStateManager::resume_transactions) unfinished transactions.
    pub(crate) fn run_without_resuming(mut self) -> Result<Option<Arc<Shard>>, Error> {
        let error = match self.load() {
            Ok(served) => return Ok(served),
            Err(error) => error,
        };
        let is_recorded = self.record_failure(error.to_string(), is_transient(&error));
        // The error of a superseded load is ignored.
        if is_recorded { Err(error) } else { Ok(None) }
    }

    /// Loads until the log and the epoch have stayed the same throughout, then serves the shard. Returns `None` if this
    /// load was superseded.
    fn load(&mut self) -> Result<Option<Arc<Shard>>, Error> {
        if let Some(previous_shard) = self.previous_shard.upgrade() {
            // Resigning waits for the shard's append in progress.
            previous_shard.resign();
        }

        let followed = self.manager.followed(&self.log);
        loop {
            let version = self.log.settled_view()?.version();
            let loaded = self.reuse_or_load(followed.as_deref())?;

            let Some(leadership) = self.latest_leadership() else { return Ok(None) };
            let shard = Arc::new(Shard::install(
                Arc::clone(&self.log),
                Arc::clone(&loaded.outcome),
                leadership,
                Arc::clone(&self.manager.producer_ids),
                Arc::clone(&self.manager.pinned_ids),
                self.now_ms,
            )?);
            if followed.is_some() {
                // The index may list the prepared transactions already, which spares the shard a search for them.
                shard.shorten_take_over(loaded.derived.clone());
            }
            self.check_epochs(leadership.epoch)?;

            // If the log was rewritten while the shard was installed, try again. The next attempt reuses this load if
            // it still can.
            if !has_only_grown(&self.log, &version)? {
                self.last_load = Some(loaded);
                continue;
            }
            match self.try_publish(loaded, shard, leadership.epoch, followed.is_some()) {
                Publication::Served(shard) => return Ok(Some(shard)),
                Publication::Superseded => return Ok(None),
                Publication::Retry(loaded) => self.last_load = Some(loaded),
            }
        }
    }

    /// Makes `shard` serve the partition and the held requests, if `epoch` is still that of the latest election.
    fn try_publish(
        &self,
        loaded: LoadedLog,
        shard: Arc<Shard>,
        epoch: i32,
        is_followed: bool,
    ) -> Publication {
        let mut partitions = self.manager.partitions.lock();
        let Some(led) = partitions.claimed_by(self) else { return Publication::Superseded };
        if led.election.leadership.epoch != epoch {
            return Publication::Retry(loaded);
        }

        // Keep the load for the next election. A followed log keeps its own index.
        led.last_load = (!is_followed).then_some(loaded);
        led.state = LoadState::Served(Arc::clone(&shard));
        let elected_at = led.elected_at;
        let first_request_at = led.first_request_at;
        let released = self.manager.hold_queue.release(self.partition());

        // Record for the metrics how long the partition was unavailable.
        let windows = &mut partitions.windows;
        if let Some(first_request_at) = first_request_at {
            windows.asked.record(first_request_at.elapsed());
        }
        windows.queued.record(self.claimed_at.duration_since(elected_at));
        windows.elected.record(elected_at.elapsed());
        drop(partitions);

        let elapsed = elected_at.elapsed();
        tracing::info!(partition = self.partition(), epoch, ?elapsed, "loaded and serving");
        released.deliver(&Ok(Arc::clone(&shard)));
        Publication::Served(shard)
    }

    /// Returns the index of a followed log, or else the last load if it is still recent, or else loads the log.
    fn reuse_or_load(&mut self, followed: Option<&FollowedLog>) -> Result<LoadedLog, Error> {
        let last_load = self.last_load.take();
        if let Some(followed) = followed {
            return followed.for_election(&self.replay, &mut &*self, &self.cancel);
        }

        if let Some(last_load) = last_load {
            if has_only_grown(&self.log, &last_load.version)? && last_load.is_most_of(&self.log) {
                return Ok(last_load);
            }
            // There may not be enough memory for two maps.
            drop(last_load);
        }
        LoadedLog::new(&self.log, &|| self.replay.clone(), &mut &*self, &self.cancel)
    }

    /// The epoch and settings of the partition's latest election, or `None` if this load was superseded.
    fn latest_leadership(&self) -> Option<Leadership> {
        self.manager.partitions.lock().claimed_by(self).map(|partition| partition.election.leadership)
    }

    /// Fails if the log has records of a later leader epoch, which means that this election is stale.
    fn check_epochs(&self, epoch: i32) -> Result<(), Error> {
        match self.log.leader_epochs().latest_epoch() {
            Some(written) if written > epoch => Err(Error::Config {
                reason: format!(
                    "{} has records of leader epoch {written}, so the election for epoch {epoch} is stale",
                    self.log.topic_partition()
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Records a failure, and fails the requests that wait for the load. Returns `false`, and does neither, if this
    /// load was superseded.
    fn record_failure(&self, reason: String, is_transient: bool) -> bool {
        let mut partitions = self.manager.partitions.lock();
        let Some(partition) = partitions.claimed_by(self) else { return false };
        partition.fail(reason, is_transient, self.now_ms, &self.manager.config);
        let released = self.manager.hold_queue.release(self.partition());
        drop(partitions);
        released.deliver(&Err(CoordinatorError::CoordinatorNotAvailable));
        true
    }
}

/// Publishes the load's progress.
impl Observer for &PartitionLoad<'_> {
    fn progress(&mut self, progress: &Progress) {
        if let Some(partition) = self.manager.partitions.lock().claimed_by(self) {
            partition.progress = *progress;
        }
    }
}

impl Drop for PartitionLoad<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let is_transient = true;
            self.record_failure("its load panicked".to_owned(), is_transient);
        }

        // The partition is still claimed only if the load was never run. Queue it again.
        let last_load = self.last_load.take();
        if let Some(partition) = self.manager.partitions.lock().claimed_by(self) {
            partition.last_load = last_load;
            partition.state = LoadState::Queued;
        }
    }
}

/// Whether a retry may succeed without operator action.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Io { .. }
        | Error::Changed { .. }
        | Error::Memory { .. }
        | Error::Threads { .. }
        | Error::IoUnavailable { .. } => true,
        // The log was truncated during the read.
        Error::Corrupt(corruption) => matches!(corruption.reason, Reason::Shrunk { .. }),
        _ => false,
    }
}

impl LedPartitions {
    /// Returns a load's partition, unless the load was superseded.
    fn claimed_by(&mut self, load: &PartitionLoad<'_>) -> Option<&mut LedPartition> {
        let is_claimed = |partition: &LedPartition| match &partition.state {
            LoadState::Loading(cancel) => Arc::ptr_eq(&cancel.flag(), &load.cancel.flag()),
            _ => false,
        };
        self.partition(load.partition()).filter(|partition| is_claimed(partition))
    }
}
