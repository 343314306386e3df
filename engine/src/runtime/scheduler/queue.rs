//! Tracks which jobs are waiting, ready and running. It starts no thread and reads no clock, so it can be tested step
//! by step.
//!
//! A job waits for a deadline, and then joins the ready jobs of its lane. One of the lane's threads takes it.
//!
//! A job may have a deadline on the monotonic clock and another on the wall clock. After a run, it may have to wait:
//! for its *interval*, the minimum time between two starts, or for a *backoff* if the run has failed. Most jobs have
//! one run at a time. A job with `Role::Queue` empties a queue of its own, and may run on all threads of its lane at
//! once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::thread::ThreadId;
use std::time::Instant;
use std::{iter, mem};

use super::job::{Due, Failure, Job, Policy, Role, backoff_ms};
use crate::sys::machine::sync::Condvar;

/// The backoff after a job's first failure, unless its interval is shorter.
const FIRST_BACKOFF_MS: i64 = 10_000;
/// The minimum backoff of a job that writes a cache to a full disk. Each attempt briefly takes the space that appends
/// need.
const FULL_DISK_BACKOFF_MS: i64 = 3_600_000;

pub(super) struct JobQueue<J> {
    policy: Box<dyn Fn(&J) -> Policy + Send>,
    /// The state of each job for which there is something to remember.
    entries: BTreeMap<J, JobState>,
    pub(super) lanes: BTreeMap<&'static str, JobLane<J>>,
    /// The jobs that wait for the monotonic clock, earliest first.
    deadlines: BTreeSet<(Instant, J)>,
    /// The jobs that wait for the wall clock, by Unix time in ms.
    wall_deadlines: BTreeSet<(i64, J)>,
    /// Selects the jobs that no longer start.
    is_retired: fn(&J) -> bool,
    /// The deadlines until which the dispatcher sleeps, one for each clock. Only an earlier deadline needs to wake it.
    awaited_deadline: Option<Instant>,
    awaited_wall_deadline_ms: Option<i64>,
    /// Whether the dispatcher must wake, because a deadline is earlier than the awaited one or a lane needs a thread.
    pub(super) needs_dispatcher: bool,
}

pub(super) struct JobLane<J> {
    ready: VecDeque<J>,
    /// The number of threads that the lane has now.
    pub(super) threads: usize,
    threads_max: usize,
    /// The number of jobs that were taken and have not finished.
    busy: usize,
    /// Notified for each job that becomes ready.
    pub(super) wake: Arc<Condvar>,
}

struct JobState {
    policy: Policy,
    /// How many times the job is in its lane's list of ready jobs. It exceeds 1 only for a job that empties a queue.
    ready: usize,
    running_on: Vec<ThreadId>,
    /// Whether the job became due during a run. That run may have missed the cause, so the job must run again.
    must_run_again: bool,
    /// Whether the wall clock was set back during a run, whose readings may then lie far in the future.
    has_stale_clock: bool,
    deadline: Option<Instant>,
    wall_deadline_ms: Option<i64>,
    /// The end of the job's interval or backoff.
    not_before_ms: Option<i64>,
    /// `None` unless the last run has failed.
    failures: Option<FailureStreak>,
}

/// The consecutive failures of a job.
struct FailureStreak {
    count: u32,
    last_reason: String,
}

/// How a run has ended.
pub(super) enum RunOutcome {
    /// `next` is when the job wants to run again. `started_ms` is read only for a job that has an interval.
    Done {
        next: Option<Due>,
        started_ms: Option<i64>,
    },
    Failed {
        failure: Failure,
        failed_ms: i64,
    },
}

impl<J> JobLane<J> {
    pub(super) fn needs_thread(&self) -> bool {
        self.threads < self.threads_max && self.ready.len() + self.busy > self.threads
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }
}

impl JobState {
    fn new(policy: Policy) -> Self {
        Self {
            policy,
            ready: 0,
            running_on: Vec::new(),
            must_run_again: false,
            has_stale_clock: false,
            deadline: None,
            wall_deadline_ms: None,
            not_before_ms: None,
            failures: None,
        }
    }

    /// Whether the state has nothing to remember, so that it can be removed.
    fn is_blank(&self) -> bool {
        let is_pending = self.ready > 0 || self.deadline.is_some() || self.wall_deadline_ms.is_some();
        !is_pending && self.running_on.is_empty() && self.not_before_ms.is_none() && self.failures.is_none()
    }

    /// Records a failure, and starts the backoff before the next attempt.
    fn fail(&mut self, failure: Failure, failed_ms: i64) {
        let count = self.failures.as_ref().map_or(1, |streak| streak.count.saturating_add(1));
        let first_ms = FIRST_BACKOFF_MS.min(self.policy.interval_ms.unwrap_or(i64::MAX));
        let mut wait_ms = backoff_ms(first_ms.max(1), count);
        if failure.is_disk_full && self.policy.role == Role::Cache {
            wait_ms = wait_ms.max(FULL_DISK_BACKOFF_MS);
        }
        self.not_before_ms = Some(failed_ms.saturating_add(wait_ms));
        self.failures = Some(FailureStreak { count, last_reason: failure.reason });
    }
}

impl<J: Job> JobQueue<J> {
    pub(super) fn new(policy: Box<dyn Fn(&J) -> Policy + Send>) -> Self {
        Self {
            policy,
            entries: BTreeMap::new(),
            lanes: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            wall_deadlines: BTreeSet::new(),
            is_retired: |_| false,
            awaited_deadline: None,
            awaited_wall_deadline_ms: None,
            needs_dispatcher: false,
        }
    }

    fn entry(&mut self, job: &J) -> &mut JobState {
        if !self.entries.contains_key(job) {
            self.entries.insert(job.clone(), JobState::new((self.policy)(job)));
        }
        self.entries.get_mut(job).expect("the entry was just inserted")
    }

    // ---- becoming due ----

    /// Makes a job start at `due` or earlier, but not during its interval or backoff.
    pub(super) fn schedule(&mut self, job: &J, due: Due) {
        if (self.is_retired)(job) {
            return;
        }
        match (due, self.entry(job).not_before_ms) {
            (Due::Now, None) => self.make_ready(job),
            (Due::Now, Some(not_before_ms)) => self.set_wall_deadline(job, not_before_ms),
            // When this deadline passes, `advance_to` schedules the job again, which applies `not_before_ms`.
            (Due::At(deadline), _) => self.set_deadline(job, deadline),
            (Due::WallClock(due_ms), not_before_ms) => {
                self.set_wall_deadline(job, due_ms.max(not_before_ms.unwrap_or(i64::MIN)));
            }
        }
    }

    /// Sets a job's monotonic deadline, unless the job already has one that is no later.
    fn set_deadline(&mut self, job: &J, deadline: Instant) {
        let entry = self.entry(job);
        if entry.deadline.is_some_and(|current| current <= deadline) {
            return;
        }
        if let Some(later) = entry.deadline.replace(deadline) {
            self.deadlines.remove(&(later, job.clone()));
        }
        if self.awaited_deadline.is_none_or(|awaited| deadline < awaited) {
            self.awaited_deadline = Some(deadline);
            self.needs_dispatcher = true;
        }
        self.deadlines.insert((deadline, job.clone()));
    }

    /// Sets a job's wall-clock deadline, unless the job already has one that is no later.
    fn set_wall_deadline(&mut self, job: &J, due_ms: i64) {
        let entry = self.entry(job);
        if entry.wall_deadline_ms.is_some_and(|current_ms| current_ms <= due_ms) {
            return;
        }
        if let Some(later_ms) = entry.wall_deadline_ms.replace(due_ms) {
            self.wall_deadlines.remove(&(later_ms, job.clone()));
        }
        if self.awaited_wall_deadline_ms.is_none_or(|awaited_ms| due_ms < awaited_ms) {
            self.awaited_wall_deadline_ms = Some(due_ms);
            self.needs_dispatcher = true;
        }
        self.wall_deadlines.insert((due_ms, job.clone()));
    }

    /// Removes and returns a job's deadlines.
    fn take_deadlines(&mut self, job: &J) -> [Option<Due>; 2] {
        let entry = self.entry(job);
        let deadline = entry.deadline.take();
        let wall_deadline_ms = entry.wall_deadline_ms.take();
        if let Some(deadline) = deadline {
            self.deadlines.remove(&(deadline, job.clone()));
        }
        if let Some(due_ms) = wall_deadline_ms {
            self.wall_deadlines.remove(&(due_ms, job.clone()));
        }
        [deadline.map(Due::At), wall_deadline_ms.map(Due::WallClock)]
    }

    fn make_ready(&mut self, job: &J) {
        let entry = self.entry(job);
        let Policy { lane: lane_name, threads, role, .. } = entry.policy;
        let runs_max = if role == Role::Queue { threads } else { 1 };
        if entry.ready + entry.running_on.len() >= runs_max {
            // The job has all the runs that it may have. If one has yet to start, it will see whatever made the job
            // due. If all have started, the job must run again afterwards.
            if entry.ready == 0 {
                entry.must_run_again = true;
            }
            return;
        }

        entry.ready += 1;
        let lane = self.lanes.entry(lane_name).or_insert_with(|| JobLane {
            ready: VecDeque::new(),
            threads: 0,
            threads_max: threads,
            busy: 0,
            wake: Arc::default(),
        });
        debug_assert_eq!(lane.threads_max, threads, "the jobs of a lane disagree about its threads");
        lane.ready.push_back(job.clone());
        lane.wake.notify_one();
        self.needs_dispatcher |= lane.needs_thread();
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn next_wall_deadline_ms(&self) -> Option<i64> {
        self.wall_deadlines.first().map(|(due_ms, _)| *due_ms)
    }

    /// Records that the dispatcher is going to sleep until the next deadlines.
    pub(super) fn await_deadlines(&mut self) {
        self.awaited_deadline = self.next_deadline();
        self.awaited_wall_deadline_ms = self.next_wall_deadline_ms();
        self.needs_dispatcher = false;
    }

    /// Schedules the jobs whose deadlines have passed.
    pub(super) fn advance_to(&mut self, now: Instant) {
        while self.next_deadline().is_some_and(|deadline| deadline <= now)
            && let Some((_, job)) = self.deadlines.pop_first()
        {
            self.entry(&job).deadline = None;
            self.schedule(&job, Due::Now);
        }
    }

    /// Moves the jobs whose wall-clock deadlines have passed to the ready lists.
    pub(super) fn advance_wall_clock_to(&mut self, now_ms: i64) {
        while self.next_wall_deadline_ms().is_some_and(|due_ms| due_ms <= now_ms)
            && let Some((_, job)) = self.wall_deadlines.pop_first()
        {
            let entry = self.entry(&job);
            entry.wall_deadline_ms = None;
            entry.not_before_ms = None;
            self.make_ready(&job);
        }
    }

    /// Ends every wait for the wall clock, so that a clock which was set back postpones no job.
    pub(super) fn reset_wall_clock(&mut self) {
        self.advance_wall_clock_to(i64::MAX);
        for entry in self.entries.values_mut() {
            entry.not_before_ms = None;
            entry.has_stale_clock = !entry.running_on.is_empty();
        }
    }

    // ---- running ----

    /// The lane of each job that is ready.
    pub(super) fn lanes_of_ready_jobs(&self) -> Vec<&'static str> {
        self.lanes.iter().flat_map(|(&name, lane)| iter::repeat_n(name, lane.ready.len())).collect()
    }

    /// Takes the next ready job of a lane. After the run, the caller must [`release`](Self::release) the lane and
    /// [`finish`](Self::finish) the job.
    pub(super) fn take(&mut self, lane: &str, thread: ThreadId) -> Option<(J, Policy)> {
        let lane = self.lanes.get_mut(lane)?;
        let job = lane.ready.pop_front()?;
        lane.busy += 1;
        self.entry(&job).ready -= 1;
        let policy = self.start(&job, thread);
        Some((job, policy))
    }

    /// Records that a thread of the lane is free for another job.
    pub(super) fn release(&mut self, lane: &str) {
        self.lanes.get_mut(lane).expect("a lane is never removed").busy -= 1;
    }

    /// Records that a job runs on a thread.
    pub(super) fn start(&mut self, job: &J, thread: ThreadId) -> Policy {
        let entry = self.entry(job);
        entry.running_on.push(thread);
        let policy = entry.policy;
        // This run does the work that the deadlines were set for, so they are dropped. A job that empties a queue keeps
        // its deadlines, because they may be for items that are not due yet.
        if policy.role != Role::Queue {
            self.take_deadlines(job);
        }
        policy
    }

    /// Records the end of a run, and schedules the job's next one.
    pub(super) fn finish(&mut self, job: &J, thread: ThreadId, outcome: RunOutcome) {
        let entry = self.entry(job);
        let index = entry.running_on.iter().position(|other| *other == thread);
        entry.running_on.swap_remove(index.expect("a job finishes on the thread that started it"));
        let must_run_again = mem::take(&mut entry.must_run_again);
        let repeat = must_run_again.then_some(Due::Now);
        let next = match outcome {
            // `reset_wall_clock` could not end the waits that this run asks for, so they end here.
            RunOutcome::Done { next, .. } if entry.has_stale_clock => {
                entry.not_before_ms = None;
                entry.failures = None;
                if matches!(next, Some(Due::WallClock(_))) { Some(Due::Now) } else { next }
            }
            RunOutcome::Done { next, started_ms } => {
                let interval = started_ms.zip(entry.policy.interval_ms);
                entry.not_before_ms =
                    interval.map(|(started_ms, interval_ms)| started_ms.saturating_add(interval_ms));
                entry.failures = None;
                next
            }
            // `failed_ms` is read after the run, so the backoff follows a clock that was set back during it.
            RunOutcome::Failed { failure, failed_ms } => {
                entry.fail(failure, failed_ms);
                // `schedule` postpones this retry to the end of the backoff.
                Some(Due::Now)
            }
        };
        if entry.running_on.is_empty() {
            entry.has_stale_clock = false;
        }

        // The deadlines that were set during the run must respect the new interval or backoff. So remove them, and
        // schedule them again.
        let deadlines = if entry.not_before_ms.is_some() { self.take_deadlines(job) } else { [None; 2] };
        for due in [repeat, next].into_iter().chain(deadlines).flatten() {
            self.schedule(job, due);
        }
        if self.entry(job).is_blank() {
            self.entries.remove(job);
        }
    }

    /// The name of a job whose last run has failed, and the reason. Jobs that only write caches are left out.
    pub(super) fn failure(&self) -> Option<(&'static str, String)> {
        for entry in self.entries.values().filter(|entry| entry.policy.role != Role::Cache) {
            if let Some(streak) = &entry.failures {
                return Some((entry.policy.name, streak.last_reason.clone()));
            }
        }
        None
    }

    // ---- ending ----

    /// Keeps the selected jobs from starting, now and later. It replaces an earlier selection.
    pub(super) fn retire(&mut self, is_retired: fn(&J) -> bool) {
        self.is_retired = is_retired;
        self.cancel(&is_retired);
    }

    pub(super) fn is_retired(&self, job: &J) -> bool {
        (self.is_retired)(job)
    }

    /// Whether a retired job still runs on a thread other than `caller`.
    pub(super) fn has_retired_run(&self, caller: ThreadId) -> bool {
        let runs_elsewhere = |entry: &JobState| entry.running_on.iter().any(|thread| *thread != caller);
        self.entries.iter().any(|(job, entry)| runs_elsewhere(entry) && self.is_retired(job))
    }

    /// Cancels the selected jobs, and forgets their intervals and failures.
    pub(super) fn forget(&mut self, is_selected: &dyn Fn(&J) -> bool) {
        self.cancel(is_selected);
        // A running job keeps its entry, because `finish` needs it.
        self.entries.retain(|job, entry| !is_selected(job) || !entry.running_on.is_empty());
    }

    fn cancel(&mut self, is_selected: &dyn Fn(&J) -> bool) {
        self.deadlines.retain(|(_, job)| !is_selected(job));
        self.wall_deadlines.retain(|(_, job)| !is_selected(job));
        for lane in self.lanes.values_mut() {
            lane.ready.retain(|job| !is_selected(job));
        }
        for (_, entry) in self.entries.iter_mut().filter(|(job, _)| is_selected(job)) {
            entry.ready = 0;
            entry.must_run_again = false;
            entry.deadline = None;
            entry.wall_deadline_ms = None;
        }
    }
}
