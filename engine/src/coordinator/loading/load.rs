//! How a partition of `__transaction_state` comes to be served.

use std::fmt;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Instant;

use super::partition::{LoadedLog, Partition, State};
use super::state_manager::{Partitions, TransactionStateManager};
use crate::coordinator::shard::{IdleValues, Shard};
use crate::coordinator::state_machine::CoordinatorError;
use crate::error::{Error, Reason};
use crate::log::Log;
use crate::replay::{Cancel, Observer, Progress, Replay};

impl TransactionStateManager {
    /// The load that is to be run next: of the partition that most requests have asked for since its election, then of that with
    /// the highest priority, then of the one that was elected first. Those that failed before come last. `None` if no partition
    /// waits for a thread; what others left in those that are served has been looked for then.
    pub fn next_load(&self, now_ms: i64) -> Option<PartitionLoad<'_>> {
        let load = self.next_due(now_ms);
        if load.is_none() {
            // The last load has left it to one that never came, as its partition went.
            self.take_over(now_ms, &mut |_, _| {});
        }
        load
    }

    /// The same, but what others left is still to be [looked for](Self::take_over).
    pub(crate) fn next_due(&self, now_ms: i64) -> Option<PartitionLoad<'_>> {
        let mut partitions = self.partitions.lock();
        let due = partitions.all().filter(|partition| partition.is_due(now_ms));
        let next = due.max_by_key(|partition| partition.rank())?;
        let cancel = Cancel::new();
        (next.state, next.progress) = (State::Loading(cancel.clone()), Progress::default());
        Some(PartitionLoad {
            manager: self,
            // Who served it before appends nothing any more.
            replay: next.replay().own(),
            log: Arc::clone(&next.election.log),
            before: Weak::clone(&next.before),
            read: next.read.take(),
            cancel,
            now_ms,
            claimed_at: Instant::now(),
        })
    }

    /// Looks for what others left open or half ended in the partitions that are served, unless one waits to be loaded: clients
    /// wait for that. Tells of each that is refused for it.
    pub(crate) fn take_over(&self, now_ms: i64, refused: &mut dyn FnMut(i32, &Error)) {
        loop {
            let shard = {
                let mut partitions = self.partitions.lock();
                let is_left = |known: &mut Partition| known.shard().ok().filter(|shard| shard.is_left_over());
                let is_waiting = partitions.all().any(|known| known.is_due(now_ms));
                if is_waiting { None } else { partitions.all().find_map(is_left) }
            };
            let Some(shard) = shard else { return };
            let Err(error) = shard.take_over() else { continue };
            // It was read a moment ago.
            if let Some(known) = self.partitions.lock().served_by(&shard) {
                // Nothing is read again before it has ended.
                (known.read, known.before) = (None, Arc::downgrade(&shard));
                known.fail(error.to_string(), is_transient(&error), now_ms, &self.config);
            }
            shard.resign();
            refused(shard.partition(), &error);
        }
    }

    /// Whether the log of a partition that is served has only grown since it was read. If not, what was read is given up: the next
    /// election could not use it, and it keeps the room of what a cleaner has taken away.
    pub(crate) fn has_only_grown(&self, shard: &Arc<Shard>) -> bool {
        let before = |known: &mut Partition| Some(known.read.as_ref()?.log.clone());
        let Some(before) = self.partitions.lock().served_by(shard).and_then(before) else { return false };
        // With nothing locked: it may wait for an append. Whose log has failed has to be elected anew.
        let has_only_grown = before.is_prefix_of(shard.log()).unwrap_or(true);
        if !has_only_grown && let Some(known) = self.partitions.lock().served_by(shard) {
            known.read = None;
        }
        has_only_grown
    }

    /// Loads the log of a partition that is served once more, and leaves to it the ids that are decoded and idle: see
    /// [`Shard::renew`]. Requests go on meanwhile. `false` if nothing was left to it, which may be otherwise the next time.
    ///
    /// Cost: a load, and for its time the memory of a second map.
    ///
    /// # Errors
    /// Those of the load; the partition is served as before.
    pub fn renew(&self, partition: i32, now_ms: i64) -> Result<bool, Error> {
        let served = |known: &mut Partition| {
            let shard = known.shard().ok()?;
            (shard.leadership().idle_values == IdleValues::InLog).then(|| (shard, known.replay()))
        };
        let Some((shard, replay)) = self.partitions.lock().partition(partition).and_then(served) else {
            return Ok(false);
        };
        let read = LoadedLog::new(shard.log(), &replay, &mut (), &Cancel::new())?;
        // In this order: what is acknowledged is cut no more, so that all that was read is there still when it is left to it.
        if !shard.has_acknowledged(&read.outcome)
            || !read.log.is_prefix_of(shard.log())?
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

/// A partition that a thread has taken up. Dropped without having [run](Self::run), it waits for another one.
#[must_use = "clients wait for the partition until it is loaded"]
pub struct PartitionLoad<'m> {
    manager: &'m TransactionStateManager,
    log: Arc<Log>,
    replay: Replay,
    before: Weak<Shard>,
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
    /// Which partition.
    pub fn partition(&self) -> i32 {
        self.log.topic_partition().partition
    }

    /// Loads the partition, and serves it from then on, under the newest epoch that is known by then. `None` if it was resigned
    /// meanwhile, or its log opened again.
    ///
    /// What was read under an older epoch is not read again if the log has only grown since. Transactions that others left
    /// open or half ended are looked for once no partition waits for a thread any more.
    ///
    /// # Errors
    /// Why it cannot be loaded. It is refused then: clients get CoordinatorNotAvailable, and no marker is sent.
    pub fn run(self) -> Result<Option<Arc<Shard>>, Error> {
        let (manager, now_ms) = (self.manager, self.now_ms);
        let result = self.serve();
        manager.take_over(now_ms, &mut |_, _| {});
        result
    }

    /// The same, but what others left is still to be [looked for](TransactionStateManager::take_over).
    pub(crate) fn serve(mut self) -> Result<Option<Arc<Shard>>, Error> {
        match self.load() {
            Err(error) if self.refuse(error.to_string(), is_transient(&error)) => Err(error),
            Err(_) => Ok(None),
            Ok(served) => Ok(served),
        }
    }

    fn load(&mut self) -> Result<Option<Arc<Shard>>, Error> {
        if let Some(before) = self.before.upgrade() {
            // Waits for whoever appends for it.
            before.resign();
        }
        loop {
            let read = match self.read.take() {
                Some(read) if read.log.is_prefix_of(&self.log)? && read.is_most_of(&self.log) => read,
                outdated => {
                    // Two maps may be more than there is memory for.
                    drop(outdated);
                    LoadedLog::new(&self.log, &self.replay, &mut &*self, &self.cancel)?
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
            self.check_epochs(leadership.epoch)?;
            if read.log.is_prefix_of(&self.log)? {
                let mut partitions = self.manager.partitions.lock();
                let Some(partition) = partitions.claimed_by(self) else { return Ok(None) };
                if partition.election.leadership.epoch == leadership.epoch {
                    partition.read = Some(read);
                    partition.state = State::Served(Arc::clone(&shard));
                    let (elected, asked) = (partition.elected, partition.asked);
                    let released = self.manager.hold_queue.release(self.partition());
                    let windows = &mut partitions.windows;
                    asked.into_iter().for_each(|asked| windows.asked.record(asked.elapsed()));
                    windows.queued.record(self.claimed_at.duration_since(elected));
                    windows.elected.record(elected.elapsed());
                    drop(partitions);
                    let (partition, elapsed) = (self.partition(), elected.elapsed());
                    tracing::info!(partition, epoch = leadership.epoch, ?elapsed, "loaded and serving");
                    released.tell(&Ok(Arc::clone(&shard)));
                    return Ok(Some(shard));
                }
            }
            self.read = Some(read);
        }
    }

    /// Whoever has another leader's records in his log is no leader any more, and hears of it soon.
    fn check_epochs(&self, epoch: i32) -> Result<(), Error> {
        match self.log.leader_epochs().latest_epoch() {
            Some(written) if written > epoch => Err(Error::Config {
                reason: format!(
                    "{} has records of leader epoch {written}, and is led here under epoch {epoch}",
                    self.log.topic_partition()
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Whether it was the load of the partition still.
    fn refuse(&self, reason: String, is_transient: bool) -> bool {
        let mut partitions = self.manager.partitions.lock();
        let Some(partition) = partitions.claimed_by(self) else { return false };
        partition.fail(reason, is_transient, self.now_ms, &self.manager.config);
        let released = self.manager.hold_queue.release(self.partition());
        drop(partitions);
        released.tell(&Err(CoordinatorError::CoordinatorNotAvailable));
        true
    }
}

/// Says how far the load is, for whoever asks meanwhile.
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
            partition.state = State::Queued;
        }
    }
}

/// Whether what went wrong may go well the next time, without anybody doing something about it.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Io { .. }
        | Error::Changed { .. }
        | Error::Memory { .. }
        | Error::Threads { .. }
        | Error::IoUnavailable { .. } => true,
        // It was cut while it was read.
        Error::Corrupt(corruption) => matches!(corruption.reason, Reason::Shrunk { .. }),
        _ => false,
    }
}

impl Partitions {
    /// The partition of a load, unless it is somebody else's by now.
    fn claimed_by(&mut self, load: &PartitionLoad<'_>) -> Option<&mut Partition> {
        self.partition(load.partition()).filter(|partition| {
matches!(&partition.state, State::Loading(cancel) if Arc::ptr_eq(&cancel.flag(), &load.cancel.flag()))})
    }
}
