//! The load state of one partition that this broker leads.

use std::cmp::Reverse;
use std::num::NonZero;
use std::sync::{Arc, Weak};
use std::time::Instant;

use super::metrics::OpenWindow;
use crate::coordinator::services::has_passed;
use crate::coordinator::shard::{Leadership, Shard};
use crate::coordinator::state_machine::CoordinatorError;
use crate::error::Error;
use crate::log::{HeldLog, Log};
use crate::replay::{Cancel, Observer, PartitionOutcome, Progress, Replay};
use crate::types::TopicPartition;

/// Settings of a [`TransactionStateManager`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateManagerConfig {
    /// Longest time for which a request is held, ms. Should be below the request time-out of every client.
    pub hold_ms_max: u32,
    /// Most requests that are held at once, for all partitions together.
    pub held_max: usize,
    /// Time from the start of a load that failed until it is tried again, ms: doubled with each failure.
    pub retry_ms_min: u32,
    /// Most that it becomes.
    pub retry_ms_max: u32,
}

impl Default for StateManagerConfig {
    /// 3 s, which is a third of the shortest time-out that clients are known to have; 10,000; 100 ms to 30 s.
    fn default() -> Self {
        Self { hold_ms_max: 3_000, held_max: 10_000, retry_ms_min: 100, retry_ms_max: 30_000 }
    }
}

/// Most offsets behind a load that are read when its partition is led under a newer epoch; with more it is loaded anew.
const APPENDED_MAX: i64 = 50_000;

/// This broker leads a partition of `__transaction_state` from an epoch on.
#[derive(Clone, Debug)]
pub struct Election {
    /// The partition.
    pub log: Arc<Log>,
    /// Under what it is served.
    pub leadership: Leadership,
    /// How many partitions the topic has by now.
    pub partition_count: NonZero<u32>,
    /// How the log is loaded: from the log directory that has it, with so many threads and so much memory.
    pub replay: Replay,
    /// Where equally many requests wait for partitions, the one with the highest is loaded first.
    pub priority: i32,
}

impl Election {
    /// With Kafka's defaults. The log is read from the directory that has it; see [`Replay`] for how.
    ///
    /// # Errors
    /// Those of [`Replay::open`].
    pub fn new(log: Arc<Log>, epoch: i32, partition_count: NonZero<u32>) -> Result<Self, Error> {
        let (storage, directory) = (log.storage(), log.directory());
        let replay = Replay::open(storage, [directory.parent().unwrap_or(&directory)])?.limits(log.limits());
        Ok(Self { log, leadership: Leadership::new(epoch), partition_count, replay, priority: 0 })
    }
}

/// A partition that this broker leads.
pub(super) struct Partition {
    /// The newest.
    pub(super) election: Election,
    pub(super) state: State,
    /// Whoever served it before: nothing is read until he has ended.
    pub(super) before: Weak<Shard>,
    /// What was read of the log, if that is the same one.
    pub(super) read: Option<LoadedLog>,
    /// Rises with each election.
    turn: u64,
    pub(super) elected: Instant,
    pub(super) asked: Option<Instant>,
    requests: u64,
    failures: u32,
    /// Of the load that runs, or ran last.
    pub(super) progress: Progress,
}

pub(super) enum State {
    /// Waits for a thread.
    Queued,
    /// A thread is at it.
    Loading(Cancel),
    Served(Arc<Shard>),
    Refused {
        reason: String,
        /// When that was, and after how long it is tried again, ms; if that can help.
        retry: Option<(i64, i64)>,
    },
}

/// What a load has found in a log.
pub(super) struct LoadedLog {
    pub(super) outcome: Arc<PartitionOutcome>,
    /// The log as it was before.
    pub(super) log: LogVersion,
}

#[derive(Clone)]
pub(super) struct LogVersion {
    held: HeldLog,
    truncations: u64,
}

impl LogVersion {
    pub(super) fn new(log: &Log) -> Result<Self, Error> {
        Ok(Self { truncations: log.all_truncations()?, held: log.snapshot() })
    }

    /// Whether the log has only grown since: it was neither cut nor cleaned.
    pub(super) fn is_prefix_of(&self, log: &Log) -> Result<bool, Error> {
        // Waits for a cleaner that just now gives its files their names.
        let now = Self::new(log)?;
        let (before, segments) = (self.held.segments(), now.held.segments());
        let is_there = |(number, segment)| segments.get(number).is_some_and(|now| Arc::ptr_eq(now, segment));
        Ok(self.truncations == now.truncations && before.iter().enumerate().all(is_there))
    }
}

impl LoadedLog {
    pub(super) fn new(
        log: &Log,
        replay: &Replay,
        observer: &mut dyn Observer,
        cancel: &Cancel,
    ) -> Result<Self, Error> {
        loop {
            let before = LogVersion::new(log)?;
            let loaded = replay.run_with(&mut *observer, cancel)?;
            let outcome = loaded.partitions.into_iter().next().ok_or(Error::Cancelled)?;
            if !before.is_prefix_of(log)? {
                // What was read may be of two logs, and what is wrong with it of neither.
                continue;
            }
            let outcome = match Arc::try_unwrap(outcome) {
                Ok(PartitionOutcome { result: Err(error), .. }) => return Err(error),
                Ok(outcome) => Arc::new(outcome),
                Err(outcome) => outcome,
            };
            // Values are read when somebody asks for them: a cleaner may have put other files there by then.
            outcome.hold(before.held.segments())?;
            return Ok(Self { outcome, log: before });
        }
    }

    /// Whether little was appended since. That is read one by one, which takes longer than a load where it is much.
    pub(super) fn is_most_of(&self, log: &Log) -> bool {
        let end = log.log_end_offset().0;
        self.outcome.stats().is_some_and(|stats| end - stats.log_end_offset.0 <= APPENDED_MAX)
    }
}

impl Partition {
    pub(super) fn new(election: Election, turn: u64, before: Weak<Shard>) -> Self {
        Self {
            election,
            state: State::Queued,
            before,
            read: None,
            turn,
            elected: Instant::now(),
            asked: None,
            requests: 0,
            failures: 0,
            progress: Progress::default(),
        }
    }

    /// Whether an election says nothing new. One with the same epoch does if the partition was refused, if its shard had to resign
    /// by itself, or if its log was opened again.
    pub(super) fn knows(&self, election: &Election) -> bool {
        let (known, epoch) = (self.election.leadership.epoch, election.leadership.epoch);
        let is_over = match &self.state {
            State::Refused { .. } => true,
            State::Served(shard) => shard.has_resigned(),
            State::Queued | State::Loading(_) => false,
        };
        let is_tried_again = is_over || !Arc::ptr_eq(&self.election.log, &election.log);
        known > epoch || known == epoch && !is_tried_again
    }

    /// Gives back the shard that has to end.
    pub(super) fn elect(&mut self, election: Election, turn: u64) -> Option<Arc<Shard>> {
        let is_same_log = Arc::ptr_eq(&self.election.log, &election.log);
        let read = self.read.take().filter(|_| is_same_log);
        match &self.state {
            // What it reads is served under the new epoch.
            State::Loading(_) if is_same_log => self.election = election,
            State::Served(shard) => {
                let ended = Arc::clone(shard);
                *self = Self { read, ..Self::new(election, turn, Arc::downgrade(&ended)) };
                return Some(ended);
            }
            state => {
                if let State::Loading(cancel) = state {
                    cancel.cancel();
                }
                (self.election, self.state, self.read, self.failures) = (election, State::Queued, read, 0);
            }
        }
        None
    }

    /// Who serves it, or did last.
    pub(super) fn last_shard(&self) -> Weak<Shard> {
        match &self.state {
            State::Served(shard) => Arc::downgrade(shard),
            State::Queued | State::Loading(_) | State::Refused { .. } => Weak::clone(&self.before),
        }
    }

    /// Whom a request has to ask.
    pub(super) fn ask(&mut self) -> Result<Arc<Shard>, CoordinatorError> {
        let shard = self.shard();
        if shard.is_err() {
            self.requests += 1;
            self.asked.get_or_insert_with(Instant::now);
        }
        shard
    }

    pub(super) fn shard(&self) -> Result<Arc<Shard>, CoordinatorError> {
        match &self.state {
            // It could only say that another broker is the coordinator.
            State::Served(shard) if shard.log().is_poisoned() => {
                Err(CoordinatorError::CoordinatorNotAvailable)
            }
            State::Served(shard) => Ok(Arc::clone(shard)),
            State::Refused { .. } => Err(CoordinatorError::CoordinatorNotAvailable),
            State::Queued | State::Loading(_) => Err(CoordinatorError::CoordinatorLoadInProgress),
        }
    }

    /// Why it cannot be asked, if that does not pass by itself soon.
    pub(super) fn refusal(&self) -> Option<String> {
        match &self.state {
            State::Refused { reason, .. } => Some(reason.clone()),
            // After an error of the device: the log has to be opened again.
            State::Served(shard) if shard.log().is_poisoned() => {
                shard.log().all_truncations().err().map(|error| error.to_string())
            }
            State::Served(_) | State::Queued | State::Loading(_) => None,
        }
    }

    pub(super) fn is_loading(&self) -> bool {
        matches!(self.state, State::Queued | State::Loading(_))
    }

    /// For how long it is not served, if it is not.
    pub(super) fn open_window(&self) -> Option<OpenWindow> {
        let progress = match self.state {
            State::Served(_) => return None,
            State::Loading(_) => Some(self.progress),
            State::Queued | State::Refused { .. } => None,
        };
        Some(OpenWindow { elapsed: self.elected.elapsed(), progress })
    }

    pub(super) fn is_due(&self, now_ms: i64) -> bool {
        match &self.state {
            State::Queued => true,
            State::Refused { retry, .. } => {
                retry.is_some_and(|(failed_ms, wait_ms)| has_passed(failed_ms, wait_ms, now_ms))
            }
            State::Loading(_) | State::Served(_) => false,
        }
    }

    /// The highest is loaded first. One that failed must not keep the others from it.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        (Reverse(self.failures), self.requests, self.election.priority, Reverse(self.turn))
    }

    pub(super) fn replay(&self) -> Replay {
        let TopicPartition { topic, partition } = self.election.log.topic_partition();
        // Nothing may be missing, and nobody asks how much of the log lives.
        let replay = self.election.replay.clone().topic(topic).partitions([*partition]).lenient(false);
        replay.counts_live_bytes(false)
    }

    /// Whoever loads it can stop.
    pub(super) fn refuse(&mut self, reason: String, retry: Option<(i64, i64)>) {
        if let State::Loading(cancel) = &self.state {
            cancel.cancel();
        }
        let partition = self.election.log.topic_partition().partition;
        tracing::error!(partition, reason, will_retry = retry.is_some(), "cannot serve partition");
        self.state = State::Refused { reason, retry };
    }

    /// It could not be loaded, and is tried again later if that can help.
    pub(super) fn fail(
        &mut self,
        reason: String,
        is_transient: bool,
        now_ms: i64,
        config: &StateManagerConfig,
    ) {
        let wait_ms = i64::from(config.retry_ms_min) << self.failures.min(31);
        self.failures += 1;
        // Without a pause whoever loads would do nothing else.
        let wait_ms = wait_ms.min(config.retry_ms_max.into()).max(1);
        self.refuse(reason, is_transient.then_some((now_ms, wait_ms)));
    }

    /// Nobody has it any more.
    pub(super) fn end(self) {
        match self.state {
            State::Loading(cancel) => cancel.cancel(),
            State::Served(shard) => shard.resign(),
            State::Queued | State::Refused { .. } => {}
        }
    }
}
