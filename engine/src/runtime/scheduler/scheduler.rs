//! The scheduler's threads: the dispatcher, and those of the lanes. A lane's thread runs jobs until none is left, waits
//! briefly for another, and ends. A *retired* job is one that may no longer start.
//!
//! The `JobQueue` does the bookkeeping, and the owner's `Runner` does the work of each job.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, io, mem};

use parking_lot::MutexGuard;

use super::job::{Due, Job, Occasion, Policy, Role, Runner, WallClock};
use super::queue::{JobQueue, RunOutcome};
use crate::format::error::{Error, panic_message};
use crate::sys::machine::fork::Process;
use crate::sys::machine::sync::{Condvar, Mutex};
use crate::sys::threshold::Threshold;

/// How long a thread waits for another job before it ends. The value in brackets is an alternative for tests.
const LINGER: Threshold<Duration> = Threshold::new(Duration::from_millis(500), &[Duration::from_millis(20)]);
/// How often one call of `run_due` looks for jobs. Without a limit, the appends of other threads could keep it from returning.
const ROUNDS_MAX: u32 = 16;

/// A handle of a scheduler. Its lock is last in the lock order, so a caller may schedule jobs while holding any other.
#[derive(Clone)]
pub(crate) struct Scheduler<J> {
    shared: Arc<SchedulerShared<J>>,
}

struct SchedulerShared<J> {
    state: Mutex<SchedulerState<J>>,
    clock: WallClock,
    /// The process that has the threads.
    process: Process,
    /// Wakes the dispatcher.
    dispatcher: Condvar,
    /// Notified when a retired job finishes.
    finished: Condvar,
}

struct SchedulerState<J> {
    queue: JobQueue<J>,
    /// Set by `start`, and cleared by `close`. A runner may hold a handle of the scheduler, so clearing it also breaks
    /// that reference cycle.
    runner: Option<Arc<dyn Runner<J>>>,
    /// The dispatcher and the live threads of the lanes.
    threads: Vec<JoinHandle<()>>,
    /// The thread that ended last. The next thread to end joins it, so a close has to wait only for this one and the
    /// live ones.
    last_ended: Option<JoinHandle<()>>,
    /// The latest reading of the wall clock, which shows when it is set back.
    latest_wall_ms: i64,
}

type Locked<'a, J> = MutexGuard<'a, SchedulerState<J>>;

impl<J> fmt::Debug for Scheduler<J> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scheduler").finish_non_exhaustive()
    }
}

impl<J: Job> Scheduler<J> {
    /// Creates a scheduler that collects jobs until it is [started](Self::start).
    pub(crate) fn new(policy: impl Fn(&J) -> Policy + Send + 'static, clock: WallClock) -> Self {
        let state = SchedulerState {
            queue: JobQueue::new(Box::new(policy)),
            runner: None,
            threads: Vec::new(),
            last_ended: None,
            latest_wall_ms: i64::MIN,
        };
        let shared = SchedulerShared {
            state: Mutex::new(state),
            clock,
            process: Process::current(),
            dispatcher: Condvar::new(),
            finished: Condvar::new(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Starts the dispatcher, which lives until [`close`](Self::close). The dispatcher starts all other threads. So
    /// they inherit the affinity and priority of this thread, not of whichever thread schedules a job.
    pub(crate) fn start(&self, runner: Arc<dyn Runner<J>>) -> Result<(), Error> {
        let mut state = self.shared.state.lock();
        assert!(state.runner.is_none(), "a scheduler starts once");
        let scheduler = self.clone();
        let shared_runner = Arc::clone(&runner);
        let dispatcher = spawn("jobs", move || scheduler.dispatch(&shared_runner));
        state.threads.push(dispatcher.map_err(|source| Error::Threads { threads: 1, source })?);
        state.runner = Some(runner);
        Ok(())
    }

    /// Like [`start`](Self::start), but jobs then run only in [`run_due`](Self::run_due).
    pub(crate) fn start_without_threads(&self, runner: Arc<dyn Runner<J>>) {
        let earlier = self.shared.state.lock().runner.replace(runner);
        assert!(earlier.is_none(), "a scheduler starts once");
    }

    /// Runs the jobs that are due on this thread, and then those that they have made due.
    pub(crate) fn run_due(&self) {
        let mut state = self.shared.state.lock();
        let Some(runner) = state.runner.clone() else { return };
        for _ in 0..ROUNDS_MAX {
            state.queue.advance_to(Instant::now());
            self.advance_wall_clock(&mut state, &*runner);
            let lanes = state.queue.lanes_of_ready_jobs();
            if lanes.is_empty() {
                break;
            }
            for lane in lanes {
                self.run_next(&mut state, &*runner, lane);
            }
        }
        // Release the lock first. `runner` may be the last reference, and must not be dropped under the lock.
        drop(state);
    }

    /// Makes a job start at `due` or earlier, but not during its interval or backoff. It has no effect on a retired
    /// job.
    pub(crate) fn schedule(&self, job: &J, due: Due) {
        if self.is_forked() {
            return;
        }
        let mut state = self.shared.state.lock();
        state.queue.schedule(job, due);
        self.wake_dispatcher(&mut state);
    }

    /// Runs a job on this thread, even if it is retired or backing off. The job may be running on another thread too,
    /// and its work must allow that.
    pub(crate) fn run_here(&self, job: &J, occasion: Occasion) {
        let mut state = self.shared.state.lock();
        let Some(runner) = state.runner.clone() else { return };
        let policy = state.queue.start(job, thread::current().id());
        let outcome = self.run(&mut state, &*runner, job, policy, occasion);
        self.finish(&mut state, job, outcome);
        // Release the lock first. `runner` may be the last reference, and must not be dropped under the lock.
        drop(state);
    }

    /// The name of a job whose last run has failed, and the reason. Jobs that write caches are left out.
    pub(crate) fn failure(&self) -> Option<(&'static str, String)> {
        self.shared.state.lock().queue.failure()
    }

    /// Cancels the selected jobs, and forgets their intervals and failures.
    pub(crate) fn forget(&self, is_selected: impl Fn(&J) -> bool) {
        self.shared.state.lock().queue.forget(&is_selected);
    }

    /// Keeps the selected jobs from starting, now and later. The selection must include any earlier one.
    pub(crate) fn retire(&self, is_retired: fn(&J) -> bool) {
        self.shared.state.lock().queue.retire(is_retired);
    }

    /// Waits for the retired jobs that are running, except on this thread.
    pub(crate) fn wait_for_retired(&self) {
        let caller = thread::current().id();
        self.shared
            .finished
            .wait_while(&mut self.shared.state.lock(), |state| state.queue.has_retired_run(caller));
    }

    /// Retires all jobs, and waits for the threads to end. A job may call this, and its own thread then ends once the
    /// job returns.
    pub(crate) fn close(&self) {
        let mut state = self.shared.state.lock();
        state.queue.retire(|_| true);
        let runner = state.runner.take();
        let mut threads = mem::take(&mut state.threads);
        threads.extend(state.last_ended.take());
        for lane in state.queue.lanes.values() {
            lane.wake.notify_all();
        }
        drop(state);

        self.shared.dispatcher.notify_one();
        for thread in threads.into_iter().filter(|thread| thread.thread().id() != thread::current().id()) {
            // The result is always `Ok`, because the panics of jobs are caught.
            let _ = thread.join();
        }
        drop(runner);
    }

    /// Whether the calling thread is one of the scheduler's.
    pub(crate) fn is_own_thread(&self) -> bool {
        let caller = thread::current().id();
        self.shared.state.lock().threads.iter().any(|thread| thread.thread().id() == caller)
    }

    /// Whether this is the child of a `fork`, which has none of the threads and must not wait for their locks.
    pub(crate) fn is_forked(&self) -> bool {
        self.shared.process.is_forked()
    }

    fn wake_dispatcher(&self, state: &mut SchedulerState<J>) {
        if mem::take(&mut state.queue.needs_dispatcher) {
            self.shared.dispatcher.notify_one();
        }
    }

    // ---- the dispatcher ----

    /// The body of the dispatcher thread. It runs until `close` clears the runner.
    fn dispatch(&self, runner: &Arc<dyn Runner<J>>) {
        let mut state = self.shared.state.lock();
        while state.runner.is_some() {
            if state.queue.next_deadline().is_some() {
                state.queue.advance_to(Instant::now());
            }
            let wall_sleep = self.advance_wall_clock(&mut state, &**runner);
            // A close may have happened while the lock was released to read the clock.
            if state.runner.is_none() {
                break;
            }
            let lane_without_thread = self.start_threads(&mut state, runner);
            if let Some(lane) = lane_without_thread {
                // No thread can be started for this lane, perhaps ever. Requests may be waiting, so run its job here.
                self.run_next(&mut state, &**runner, lane);
                continue;
            }

            state.queue.await_deadlines();
            let wall_deadline = wall_sleep.map(|sleep| Instant::now() + sleep);
            match state.queue.next_deadline().into_iter().chain(wall_deadline).min() {
                Some(deadline) => _ = self.shared.dispatcher.wait_until(&mut state, deadline),
                None => self.shared.dispatcher.wait(&mut state),
            }
        }
    }

    /// Moves the jobs that are due by the wall clock to the ready lists. Returns how long to sleep for the others, or
    /// `None` if no job waits for the wall clock.
    fn advance_wall_clock(&self, state: &mut Locked<'_, J>, runner: &dyn Runner<J>) -> Option<Duration> {
        // Do not read the clock if no job waits for it.
        state.queue.next_wall_deadline_ms()?;
        let Some(now_ms) = self.read_wall_clock(state, runner) else {
            return Some(self.shared.clock.sleep_max);
        };
        state.queue.advance_wall_clock_to(now_ms);
        let left_ms = state.queue.next_wall_deadline_ms()?.abs_diff(now_ms);
        Some(Duration::from_millis(left_ms).min(self.shared.clock.sleep_max))
    }

    /// Calls the user's clock without the lock. Returns `None` if it panics.
    fn read_wall_clock(&self, state: &mut Locked<'_, J>, runner: &dyn Runner<J>) -> Option<i64> {
        // Copy the latest reading before the lock is released. While it is released, another thread may store a reading
        // that is later than ours. Comparing with that one would make it look as if the clock had been set back.
        let earlier_ms = state.latest_wall_ms;
        let now_ms = MutexGuard::unlocked(state, || catch_panic(runner, "clock", &self.shared.clock.now_ms))?;
        if now_ms < earlier_ms {
            state.queue.reset_wall_clock();
            self.wake_dispatcher(state);
            state.latest_wall_ms = now_ms;
        }
        state.latest_wall_ms = state.latest_wall_ms.max(now_ms);
        Some(now_ms)
    }

    /// Starts the threads that ready jobs need. Returns a lane that has ready jobs, has no thread, and cannot get one.
    fn start_threads(
        &self,
        state: &mut SchedulerState<J>,
        runner: &Arc<dyn Runner<J>>,
    ) -> Option<&'static str> {
        let mut lane_without_thread = None;
        for (&name, lane) in &mut state.queue.lanes {
            while lane.needs_thread() {
                let scheduler = self.clone();
                let runner = Arc::clone(runner);
                match spawn(name, move || scheduler.work(&*runner, name)) {
                    Ok(thread) => state.threads.push(thread),
                    Err(error) => {
                        tracing::warn!(lane = name, %error, "cannot start a thread; its jobs will share one");
                        if lane.threads == 0 && lane.has_ready() {
                            lane_without_thread = Some(name);
                        }
                        break;
                    }
                }
                lane.threads += 1;
            }
        }
        lane_without_thread
    }

    // ---- the threads of a lane ----

    /// The body of a lane's thread. It runs until the scheduler closes, or until no job has arrived for `LINGER`.
    fn work(&self, runner: &dyn Runner<J>, lane: &'static str) {
        let mut state = self.shared.state.lock();
        let wake = Arc::clone(&state.queue.lanes[lane].wake);
        loop {
            // Run all ready jobs.
            while self.run_next(&mut state, runner, lane) {}
            if state.runner.is_none() {
                return;
            }
            let has_timed_out = wake.wait_for(&mut state, LINGER.get()).timed_out();
            if has_timed_out && !state.queue.lanes[lane].has_ready() {
                break;
            }
        }

        state.queue.lanes.get_mut(lane).expect("a lane is never removed").threads -= 1;
        // A thread cannot join itself. So this one leaves its handle for the next thread that ends, and joins the
        // thread that ended before it. If its handle is missing, a close has taken it and will join it.
        let own_index =
            state.threads.iter().position(|thread| thread.thread().id() == thread::current().id());
        let Some(own_index) = own_index else { return };
        let own_handle = state.threads.swap_remove(own_index);
        let previous = state.last_ended.replace(own_handle);
        drop(state);
        if let Some(previous) = previous {
            let _ = previous.join();
        }
    }

    /// Runs a ready job of a lane, and returns whether there was one.
    fn run_next(&self, state: &mut Locked<'_, J>, runner: &dyn Runner<J>, lane: &str) -> bool {
        let Some((job, policy)) = state.queue.take(lane, thread::current().id()) else { return false };
        let outcome = self.run(state, runner, &job, policy, Occasion::Running);
        // Release the lane first, so that a job which is due again needs no second thread.
        state.queue.release(lane);
        self.finish(state, &job, outcome);
        true
    }

    /// Runs a job that has been recorded as running, without the lock.
    fn run(
        &self,
        state: &mut Locked<'_, J>,
        runner: &dyn Runner<J>,
        job: &J,
        policy: Policy,
        occasion: Occasion,
    ) -> RunOutcome {
        // The start time is needed only to apply the job's interval.
        let started_ms =
            if policy.interval_ms.is_some() { self.read_wall_clock(state, runner) } else { None };
        let run = || {
            tracing::trace!(?job, "running a background job");
            let result = runner.run(job, occasion);
            if let Err(failure) = &result {
                tracing::warn!(?job, reason = failure.reason, "background job failed");
            }
            result
        };
        match MutexGuard::unlocked(state, || catch_panic(runner, policy.name, run)) {
            Some(Ok(next)) => RunOutcome::Done { next, started_ms },
            Some(Err(failure)) => {
                let failed_ms = self.read_wall_clock(state, runner).unwrap_or(state.latest_wall_ms);
                RunOutcome::Failed { failure, failed_ms }
            }
            // The job panicked. One that empties a queue runs again, for the rest of its queue.
            None => RunOutcome::Done { next: (policy.role == Role::Queue).then_some(Due::Now), started_ms },
        }
    }

    fn finish(&self, state: &mut SchedulerState<J>, job: &J, outcome: RunOutcome) {
        state.queue.finish(job, thread::current().id(), outcome);
        self.wake_dispatcher(state);
        if state.queue.is_retired(job) {
            self.shared.finished.notify_all();
        }
    }
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(format!("redrive-{name}")).spawn(body)
}

/// Returns the result of `work`. If it panics, reports that to the runner and returns `None`.
fn catch_panic<J, T>(runner: &dyn Runner<J>, name: &'static str, work: impl FnOnce() -> T) -> Option<T> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => Some(result),
        Err(panic) => {
            runner.panicked(name, panic_message(&*panic));
            None
        }
    }
}
