//! Loads a partition of `__transaction_state` and installs its *shard*, which then serves the partition's requests.
//!
//! A worker claims a queued partition and loads it without holding the manager's lock. A newer election or a
//! resignation may supersede the load at any time, so each step checks that the claim still holds.

use std::sync::{Arc, Weak};
use std::time::Instant;
use std::{fmt, thread};

use super::election::{LedPartition, LoadState};
use super::loaded_log::{LoadedLog, has_only_grown};
use super::state_manager::{LedPartitions, TransactionStateManager};
use crate::coordinator::shard::{IdleValues, Shard};
use crate::coordinator::state_machine::CoordinatorError;
use crate::error::{Error, Reason};
use crate::log::Log;
use crate::replay::{Cancel, Observer, Progress, Replay};

impl TransactionStateManager {
    /// Claims the next load. The order is fewest failures, most requests since the election, highest priority, then
    /// earliest election. If no load is due, resumes the served partitions' unfinished transactions and returns `None`.
    pub fn next_load(&self, now_ms: i64) -> Option<PartitionLoad<'_>> {
        let load = self.next_due(now_ms);
        if load.is_none() {
            // A finished load does not resume transactions while another load is queued, and leaves that to the queued
            // load. That load may have been cancelled since, so resume them here.
            self.take_over(now_ms, &mut |_, _| {});
        }
        load
    }

    /// Like `next_load`, but does not [resume](Self::take_over) unfinished transactions.
    pub(crate) fn next_due(&self, now_ms: i64) -> Option<PartitionLoad<'_>> {
        let mut partitions = self.partitions.lock();
        let due = partitions.all().filter(|partition| partition.is_due(now_ms));
        let next = due.max_by_key(|partition| partition.rank())?;
        let cancel = Cancel::new();
        next.state = LoadState::Loading(cancel.clone());
        next.progress = Progress::default();
        Some(PartitionLoad {
            manager: self,
            // `own` promises that nothing appends during the load. That holds because the previous shard resigns first.
            replay: next.replay().own(),
            log: Arc::clone(&next.election.log),
            before: Weak::clone(&next.before),
            read: next.read.take(),
            cancel,
            now_ms,
            claimed_at: Instant::now(),
        })
    }

    /// Resumes the unfinished transactions of served partitions, unless a load is due, which has priority. Calls
    /// `refused` for each partition that fails.
    pub(crate) fn take_over(&self, now_ms: i64, refused: &mut dyn FnMut(i32, &Error)) {
        loop {
            let shard = {
                let mut partitions = self.partitions.lock();
                let is_left =
                    |known: &mut LedPartition| known.shard().ok().filter(|shard| shard.needs_take_over());
                let is_waiting = partitions.all().any(|known| known.is_due(now_ms));
                if is_waiting { None } else { partitions.all().find_map(is_left) }
            };

            let Some(shard) = shard else { return };
            let Err(error) = shard.take_over() else { continue };
            if let Some(known) = self.partitions.lock().served_by(&shard) {
                // The next load must wait for this shard to resign.
                known.read = None;
                known.before = Arc::downgrade(&shard);
                known.fail(error.to_string(), is_transient(&error), now_ms, &self.config);
            }
            shard.resign();
            refused(shard.partition(), &error);
        }
    }

    /// Whether a served log has had only appends since its load. If not, drops the cached load, which cannot be reused
    /// and pins the disk space of compacted segments.
    pub(crate) fn has_only_grown(&self, shard: &Arc<Shard>) -> bool {
        let before = |known: &mut LedPartition| Some(known.read.as_ref()?.version.clone());
        let Some(before) = self.partitions.lock().served_by(shard).and_then(before) else { return false };
        // Check without the lock, because this may wait for an append. A failed log needs a new election anyway.
        let has_only_grown = has_only_grown(shard.log(), &before).unwrap_or(true);
        if !has_only_grown && let Some(known) = self.partitions.lock().served_by(shard) {
            known.read = None;
        }
        has_only_grown
    }

    /// Reloads a served partition while it serves requests, so that its shard can drop the idle ids that it has decoded
    /// in memory; see [`Shard::renew`].
    /// Returns `false` if the new map was not adopted; a later call may succeed.
    ///
    /// Cost: one load, and memory for a second map while it runs.
    ///
    /// # Errors
    /// Any load error. The partition is still served.
    pub fn renew(&self, partition: i32, now_ms: i64) -> Result<bool, Error> {
        let served = |known: &mut LedPartition| {
            let shard = known.shard().ok()?;
            (shard.leadership().idle_values == IdleValues::InLog).then(|| (shard, known.replay()))
        };
        let Some((shard, replay)) = self.partitions.lock().partition(partition).and_then(served) else {
            return Ok(false);
        };

        if let Some(followed) = self.followed(shard.log()) {
            followed.advance(1)?;
            return Ok(followed.renew(&shard, now_ms));
        }

        let read = LoadedLog::new(shard.log(), &|| replay.clone(), &mut (), &Cancel::new())?;
        // Check the acknowledgement first. Acknowledged records are never truncated, so no truncation can outdate the
        // new map after `has_only_grown` has returned.
        if !shard.has_acknowledged(&read.outcome)
            || !has_only_grown(shard.log(), &read.version)?
            || !shard.renew(&read.outcome, now_ms)
        {
            return Ok(false);
        }

        if let Some(known) = self.partitions.lock().served_by(&shard) {
            known.read = Some(read);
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
    before: Weak<Shard>,
    /// An earlier load of the log, which may be reused.
    read: Option<LoadedLog>,
    cancel: Cancel,
    now_ms: i64,
    claimed_at: Instant,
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
        let result = self.serve();
        manager.take_over(now_ms, &mut |_, _| {});
        result
    }

    /// Like `run`, but does not [resume](TransactionStateManager::take_over) unfinished transactions.
    pub(crate) fn serve(mut self) -> Result<Option<Arc<Shard>>, Error> {
        match self.load() {
            // The guard records the failure. It is false if this load was superseded, and the error is then ignored.
            Err(error) if self.refuse(error.to_string(), is_transient(&error)) => Err(error),
            Err(_) => Ok(None),
            Ok(served) => Ok(served),
        }
    }

    /// Loads until the log and the epoch have stayed the same throughout, then serves the shard. Returns `None` if this
    /// load was superseded.
    fn load(&mut self) -> Result<Option<Arc<Shard>>, Error> {
        if let Some(before) = self.before.upgrade() {
            // Resigning waits for the shard's append in progress.
            before.resign();
        }

        let followed = self.manager.followed(&self.log);
        loop {
            let version = self.log.settled_view()?.version();
            // Use the index of a followed log, or else an earlier load that is still recent, or else load the log.
            let read = match (self.read.take(), &followed) {
                (_, Some(followed)) => followed.for_election(&self.replay, &mut &*self, &self.cancel)?,
                (Some(read), _)
                    if has_only_grown(&self.log, &read.version)? && read.is_most_of(&self.log) =>
                {
                    read
                }
                (outdated, _) => {
                    // There may not be enough memory for two maps.
                    drop(outdated);
                    LoadedLog::new(&self.log, &|| self.replay.clone(), &mut &*self, &self.cancel)?
                }
            };

            let newest = self
                .manager
                .partitions
                .lock()
                .claimed_by(self)
                .map(|partition| partition.election.leadership);
            let Some(leadership) = newest else { return Ok(None) };
            let shard = Arc::new(Shard::install(
                Arc::clone(&self.log),
                Arc::clone(&read.outcome),
                leadership,
                Arc::clone(&self.manager.producer_ids),
                self.now_ms,
            )?);
            if followed.is_some() {
                shard.shorten_take_over(read.prepared.clone());
            }
            self.check_epochs(leadership.epoch)?;

            // Serve the shard, unless the log was rewritten or a newer election arrived while it was installed.
            if has_only_grown(&self.log, &version)? {
                let mut partitions = self.manager.partitions.lock();
                let Some(partition) = partitions.claimed_by(self) else { return Ok(None) };
                if partition.election.leadership.epoch == leadership.epoch {
                    // Keep the load for the next election. A followed log keeps its own index.
                    partition.read = followed.is_none().then_some(read);
                    partition.state = LoadState::Served(Arc::clone(&shard));
                    let elected = partition.elected;
                    let asked = partition.asked;
                    let released = self.manager.hold_queue.release(self.partition());

                    let windows = &mut partitions.windows;
                    if let Some(asked) = asked {
                        windows.asked.record(asked.elapsed());
                    }
                    windows.queued.record(self.claimed_at.duration_since(elected));
                    windows.elected.record(elected.elapsed());
                    drop(partitions);

                    let partition = self.partition();
                    let elapsed = elected.elapsed();
                    tracing::info!(partition, epoch = leadership.epoch, ?elapsed, "loaded and serving");
                    released.deliver(&Ok(Arc::clone(&shard)));
                    return Ok(Some(shard));
                }
            }

            self.read = Some(read);
        }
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

    /// Records a failure. Returns `false` if this load was superseded.
    fn refuse(&self, reason: String, is_transient: bool) -> bool {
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
            self.refuse("its load panicked".to_owned(), true);
        }
        let read = self.read.take();
        if let Some(partition) = self.manager.partitions.lock().claimed_by(self) {
            partition.read = read;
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
