//! An election, and the state of the partition that this broker then leads: queued, loading, served or refused.

use std::cmp::Reverse;
use std::num::NonZero;
use std::sync::{Arc, Weak};
use std::time::Instant;

use super::loaded_log::LoadedLog;
use super::metrics::OpenWindow;
use crate::coordinator::services::has_passed;
use crate::coordinator::shard::{Leadership, Shard};
use crate::coordinator::state_machine::CoordinatorError;
use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log::Log;
use crate::replay::{Cancel, Progress, Replay};

/// Settings of a [`TransactionStateManager`](super::TransactionStateManager).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateManagerConfig {
    /// Maximum time that a request is held, in ms. Keep it below every client's request timeout.
    pub hold_ms_max: u32,
    /// Maximum number of held requests across all partitions.
    pub held_max: usize,
    /// Initial retry backoff in ms, measured from the start of the failed load and doubled after each failure.
    pub retry_ms_min: u32,
    /// Maximum retry backoff in ms.
    pub retry_ms_max: u32,
}

impl Default for StateManagerConfig {
    /// Holds up to 10,000 requests for 3 s, a third of the shortest known client timeout. The backoff grows from 100 ms
    /// to 30 s.
    fn default() -> Self {
        Self { hold_ms_max: 3_000, held_max: 10_000, retry_ms_min: 100, retry_ms_max: 30_000 }
    }
}

/// The election of this broker as leader of a `__transaction_state` partition.
#[derive(Clone, Debug)]
pub struct Election {
    /// The partition's log.
    pub log: Arc<Log>,
    /// The epoch and settings under which the partition is served.
    pub leadership: Leadership,
    /// The topic's current partition count.
    pub partition_count: NonZero<u32>,
    /// Load options: the log directory, threads and memory budget.
    pub replay: Replay,
}

impl Election {
    /// Creates an election with Kafka's defaults and the log's [limits](Log::limits). The log is loaded from its own
    /// directory.
    ///
    /// # Errors
    /// [`Error::Config`] for the log of a store, which has its own coordinator; those of [`Replay::open`].
    pub fn new(log: Arc<Log>, epoch: i32, partition_count: NonZero<u32>) -> Result<Self, Error> {
        log.refuse_in_store("a second coordinator", "Broker::coordinator")?;
        let storage = log.storage();
        let directory = log.directory();
        let replay = Replay::open(storage, [directory.parent().unwrap_or(&directory)])?.limits(log.limits());
        Ok(Self { log, leadership: Leadership::new(epoch), partition_count, replay })
    }
}

/// A partition that this broker leads.
pub(super) struct LedPartition {
    /// The latest election.
    pub(super) election: Election,
    pub(super) state: LoadState,
    /// The shard that served the partition before this election. It must resign before the log is read.
    pub(super) previous_shard: Weak<Shard>,
    /// The last load of this log, for reuse.
    pub(super) last_load: Option<LoadedLog>,
    /// The election's position among all elections that the manager has accepted.
    election_number: u64,
    pub(super) elected_at: Instant,
    /// When the first request arrived that could not be served.
    pub(super) first_request_at: Option<Instant>,
    /// The number of requests that could not be served since the election.
    requests: u64,
    /// The number of failed loads since the election.
    failures: u32,
    /// Progress of the current or last load.
    pub(super) progress: Progress,
}

pub(super) enum LoadState {
    /// Waiting for a thread.
    Queued,
    Loading(Cancel),
    Served(Arc<Shard>),
    /// The load failed, or the log is corrupt.
    Refused {
        reason: String,
        /// When the load is retried, or `None` if only a new election loads the partition again.
        retry: Option<LoadRetry>,
    },
}

/// The backoff after a load has failed with a transient error.
#[derive(Clone, Copy)]
pub(super) struct LoadRetry {
    /// The Unix time in ms from which the backoff is measured.
    failed_ms: i64,
    backoff_ms: i64,
}

impl LedPartition {
    pub(super) fn new(election: Election, election_number: u64, previous_shard: Weak<Shard>) -> Self {
        Self {
            election,
            state: LoadState::Queued,
            previous_shard,
            last_load: None,
            election_number,
            elected_at: Instant::now(),
            first_request_at: None,
            requests: 0,
            failures: 0,
            progress: Progress::default(),
        }
    }

    /// Whether an election must be ignored. An election with the current epoch is a duplicate, unless the load has
    /// failed, the shard has resigned by itself, or the log was reopened.
    pub(super) fn is_stale_or_duplicate(&self, election: &Election) -> bool {
        let current_epoch = self.election.leadership.epoch;
        let new_epoch = election.leadership.epoch;
        let has_stopped = match &self.state {
            LoadState::Refused { .. } => true,
            LoadState::Served(shard) => shard.has_resigned(),
            LoadState::Queued | LoadState::Loading(_) => false,
        };
        let is_reopened = !Arc::ptr_eq(&self.election.log, &election.log);
        let needs_new_load = has_stopped || is_reopened;

        let is_stale = new_epoch < current_epoch;
        let is_duplicate = new_epoch == current_epoch && !needs_new_load;
        is_stale || is_duplicate
    }

    /// Applies an election and returns the shard that must resign.
    pub(super) fn elect(&mut self, election: Election, election_number: u64) -> Option<Arc<Shard>> {
        let is_same_log = Arc::ptr_eq(&self.election.log, &election.log);
        // The last load can be reused only for the same log.
        let last_load = self.last_load.take().filter(|_| is_same_log);
        match &self.state {
            // The running load will be served under the new epoch.
            LoadState::Loading(_) if is_same_log => self.election = election,
            LoadState::Served(shard) => {
                let old_shard = Arc::clone(shard);
                *self =
                    Self { last_load, ..Self::new(election, election_number, Arc::downgrade(&old_shard)) };
                return Some(old_shard);
            }
            state => {
                if let LoadState::Loading(cancel) = state {
                    cancel.cancel();
                }
                self.election = election;
                self.state = LoadState::Queued;
                self.last_load = last_load;
                self.failures = 0;
            }
        }
        None
    }

    /// Returns the current or previous shard.
    pub(super) fn last_shard(&self) -> Weak<Shard> {
        match &self.state {
            LoadState::Served(shard) => Arc::downgrade(shard),
            LoadState::Queued | LoadState::Loading(_) | LoadState::Refused { .. } => {
                Weak::clone(&self.previous_shard)
            }
        }
    }

    /// Like `shard`, but counts a request that cannot be served. That count moves the partition up in the load queue.
    pub(super) fn shard_for_request(&mut self) -> Result<Arc<Shard>, CoordinatorError> {
        let shard = self.shard();
        if shard.is_err() {
            self.requests += 1;
            self.first_request_at.get_or_insert_with(Instant::now);
        }
        shard
    }

    /// Returns the shard that serves the partition, or the error that a request would get.
    pub(super) fn shard(&self) -> Result<Arc<Shard>, CoordinatorError> {
        match &self.state {
            // A shard whose log has failed would respond with NotCoordinator, although this broker is still the leader.
            LoadState::Served(shard) if shard.log().is_poisoned() => {
                Err(CoordinatorError::CoordinatorNotAvailable)
            }
            LoadState::Served(shard) => Ok(Arc::clone(shard)),
            LoadState::Refused { .. } => Err(CoordinatorError::CoordinatorNotAvailable),
            LoadState::Queued | LoadState::Loading(_) => Err(CoordinatorError::CoordinatorLoadInProgress),
        }
    }

    /// Returns why the partition is unavailable, unless it is merely loading.
    pub(super) fn refusal(&self) -> Option<String> {
        match &self.state {
            LoadState::Refused { reason, .. } => Some(reason.clone()),
            // After an I/O error the log must be reopened.
            LoadState::Served(shard) => shard.log().check_not_poisoned().err().map(|error| error.to_string()),
            LoadState::Queued | LoadState::Loading(_) => None,
        }
    }

    pub(super) fn is_loading(&self) -> bool {
        matches!(self.state, LoadState::Queued | LoadState::Loading(_))
    }

    /// Returns the time since the election and the load's progress, for the metrics. `None` once the partition is
    /// served.
    pub(super) fn open_window(&self) -> Option<OpenWindow> {
        let progress = match self.state {
            LoadState::Served(_) => return None,
            LoadState::Loading(_) => Some(self.progress),
            LoadState::Queued | LoadState::Refused { .. } => None,
        };
        Some(OpenWindow { elapsed: self.elected_at.elapsed(), progress })
    }

    /// Whether a load should start now.
    pub(super) fn is_due(&self, now_ms: i64) -> bool {
        match &self.state {
            LoadState::Queued => true,
            LoadState::Refused { retry, .. } => {
                retry.is_some_and(|retry| has_passed(retry.failed_ms, retry.backoff_ms, now_ms))
            }
            LoadState::Loading(_) | LoadState::Served(_) => false,
        }
    }

    /// The Unix time in ms at which a failed load is retried.
    pub(super) fn retry_ms(&self) -> Option<i64> {
        let LoadState::Refused { retry: Some(retry), .. } = &self.state else { return None };
        Some(retry.failed_ms.saturating_add(retry.backoff_ms))
    }

    /// The partition's rank in the load queue, where the highest rank loads first. The order is fewest failures, most
    /// requests, then earliest election. Failures come first so that a failing partition cannot
    /// starve the others.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        (Reverse(self.failures), self.requests, Reverse(self.election_number))
    }

    /// The options with which the partition is loaded.
    pub(super) fn replay(&self) -> Replay {
        let TopicPartition { topic, partition } = self.election.log.topic_partition();
        // A partial load must never be served. Counting live bytes would cost time, and nothing here uses them.
        let replay = self.election.replay.clone().topic(topic).partitions([*partition]).lenient(false);
        replay.counts_live_bytes(false)
    }

    /// Marks the partition unavailable until the next election, and cancels its load.
    pub(super) fn refuse_without_retry(&mut self, reason: String) {
        self.refuse(reason, None);
    }

    /// Marks the partition unavailable and cancels its load.
    fn refuse(&mut self, reason: String, retry: Option<LoadRetry>) {
        if let LoadState::Loading(cancel) = &self.state {
            cancel.cancel();
        }
        let partition = self.election.log.topic_partition().partition;
        tracing::error!(partition, reason, will_retry = retry.is_some(), "cannot serve partition");
        self.state = LoadState::Refused { reason, retry };
    }

    /// Records a failed load, and schedules a retry if the error is transient.
    pub(super) fn fail(
        &mut self,
        reason: String,
        is_transient: bool,
        now_ms: i64,
        config: &StateManagerConfig,
    ) {
        let doubled_ms = i64::from(config.retry_ms_min) << self.failures.min(31);
        self.failures += 1;
        // A zero backoff would make the loader spin.
        let backoff_ms = doubled_ms.min(config.retry_ms_max.into()).max(1);
        self.refuse(reason, is_transient.then_some(LoadRetry { failed_ms: now_ms, backoff_ms }));
    }

    /// Cancels the load or resigns the shard.
    pub(super) fn shut_down(self) {
        match self.state {
            LoadState::Loading(cancel) => cancel.cancel(),
            LoadState::Served(shard) => shard.resign(),
            LoadState::Queued | LoadState::Refused { .. } => {}
        }
    }
}
