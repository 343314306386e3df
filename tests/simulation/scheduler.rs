//! A simulated kernel that runs real threads one at a time, in an order that a seed decides, on a simulated clock.
//!
//! A thread runs until it blocks or reaches a preemption point: a storage call, a reading of the wall clock, or waking
//! another thread. There it may be switched out, or paused for long enough that timers fire in the middle of its work.
//! When every thread is blocked, the clock moves to the first deadline.

use std::backtrace::Backtrace;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Barrier, Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use nix::libc::pthread_t;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use redrive_tests::logs::Rng;

use crate::interpose::{self, Kernel, Timeout};
use crate::is_tracing;

/// The wall clock at the start of a run.
const START: Duration = Duration::from_secs(1_900_000_000);
/// The time that each reading of the monotonic clock takes. `parking_lot` hands a lock over fairly unless it did so in
/// the last millisecond for a lock with a similar address. With this step it always does, so addresses do not matter.
const CLOCK_STEP: Duration = Duration::from_millis(1);
/// The time that a yield takes, so that a thread which spins lets timers fire.
const YIELD_STEP: Duration = Duration::from_micros(100);
/// The preemption points after which a thread loses its turn at the latest, as it would on a real kernel.
const TIME_SLICE: u64 = 20_000;
/// The time after the last [`Scheduler::reseed`] at which a run counts as hanging. Every timeout of a store is shorter.
const TIME_LIMIT: Duration = Duration::from_secs(150);

/// The monotonic clock at the end of the last run. It never goes back within a process, and starts after any real
/// uptime. The lock is held during a run, because two runs would share the wait queues of `parking_lot`.
static MONOTONIC: Mutex<Duration> = Mutex::new(Duration::from_secs(1 << 32));
/// The first panic of a simulated thread in the current run. The engine catches those of its own threads.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

thread_local! {
    static CURRENT: RefCell<Option<Arc<SimulatedThread>>> = const { RefCell::new(None) };
}

/// Why a run did not return.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The threads that were left. They stay blocked until the process ends.
    Hang(Vec<String>),
    Panic(String),
}

pub(crate) struct Scheduler {
    state: Mutex<State>,
    ended: Condvar,
}

struct State {
    threads: BTreeMap<usize, Slot>,
    threads_started: usize,
    /// `None` once the run has ended.
    running: Option<usize>,
    /// The preemption points that the running thread has passed since it got its turn.
    turn_length: u64,
    random: Rng,
    /// One in so many preemption points switches threads, or none for 0.
    switch_rate: u64,
    /// One in so many preemption points pauses the thread, or none for 0.
    pause_rate: u64,
    now: Duration,
    started: Duration,
    limit: Duration,
    wall_clock_offset: Duration,
    /// A hash of every choice so far.
    fingerprint: u64,
}

struct Slot {
    turn: Arc<Condvar>,
    handle: Option<pthread_t>,
    thread: Option<Thread>,
    blocked_on: Option<Event>,
    deadline: Option<Duration>,
    has_timed_out: bool,
    /// Where it last blocked without a deadline, while a history is traced.
    backtrace: Option<Backtrace>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Futex(usize),
    Exit(usize),
    Deadline,
}

struct SimulatedThread {
    scheduler: Arc<Scheduler>,
    number: usize,
    turn: Arc<Condvar>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `main` and every thread that it starts. Returns its result and a hash of the schedule.
pub(crate) fn simulate<T: Send + 'static>(
    seed: u64,
    main: impl FnOnce(&Scheduler) -> T + Send + 'static,
) -> (Result<T, Failure>, u64) {
    static SETUP: Once = Once::new();
    SETUP.call_once(|| {
        record_panics();
        grow_wait_queues();
    });
    let mut monotonic = lock(&MONOTONIC);
    let scheduler = Arc::new(Scheduler::new(seed, *monotonic));
    let first = scheduler.add_thread();
    let result = Arc::new(Mutex::new(None));
    let shared_result = Arc::clone(&result);
    thread::spawn(move || {
        stay_on_this_cpu();
        let scheduler = Arc::clone(&first.scheduler);
        interpose::run_under(Arc::new(first), || {
            let result = panic::catch_unwind(AssertUnwindSafe(|| main(&scheduler)));
            *lock(&shared_result) = result.ok();
        });
    });
    let state = scheduler.ended.wait_while(lock(&scheduler.state), |state| state.running.is_some());
    let state = state.unwrap_or_else(PoisonError::into_inner);
    *monotonic = state.now + Duration::from_secs(1);
    let result = match (lock(&PANIC).take(), lock(&result).take()) {
        (Some(message), _) => Err(Failure::Panic(message)),
        (None, Some(result)) if state.threads.is_empty() => Ok(result),
        (None, _) => Err(Failure::Hang(state.threads.values().map(Slot::describe).collect())),
    };
    (result, state.fingerprint)
}

/// Lets the scheduler switch to another thread.
pub(crate) fn preempt() {
    interpose::with_kernel(|_| {
        CURRENT.with_borrow(|current| current.as_ref().expect("a simulated thread").preempt());
    });
}

fn record_panics() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let is_simulated = interpose::with_kernel(|_| ()).is_some();
        if is_simulated {
            lock(&PANIC).get_or_insert_with(|| panic.to_string());
        }
        print(panic);
    }));
}

/// `parking_lot` reads the clock when it adds wait queues for more threads. That must not happen in just some runs.
fn grow_wait_queues() {
    const THREADS: usize = 512;
    let all_waited = Barrier::new(THREADS);
    let wait = || {
        parking_lot::Condvar::new().wait_for(&mut parking_lot::Mutex::new(()).lock(), Duration::ZERO);
        all_waited.wait();
    };
    thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(wait))));
}

/// Switching is several times faster between threads on one CPU. New threads inherit this.
fn stay_on_this_cpu() {
    let mut cpus = CpuSet::new();
    if sched_getcpu().and_then(|cpu| cpus.set(cpu)).is_ok() {
        let _ = sched_setaffinity(Pid::from_raw(0), &cpus);
    }
}

impl Scheduler {
    fn new(seed: u64, now: Duration) -> Self {
        let state = State {
            threads: BTreeMap::new(),
            threads_started: 0,
            running: Some(0),
            turn_length: 0,
            random: Rng::new(seed),
            switch_rate: 0,
            pause_rate: 0,
            now,
            started: now,
            limit: now + TIME_LIMIT,
            wall_clock_offset: START,
            fingerprint: 0,
        };
        Self { state: Mutex::new(state), ended: Condvar::new() }
    }

    /// Restarts the random choices and the time limit. A step then keeps its schedule when earlier ones are removed.
    pub(crate) fn reseed(&self, seed: u64) {
        self.with_state(|state| {
            state.random = Rng::new(seed);
            state.switch_rate = *state.random.pick(&[0, 2, 4, 16, 64]);
            state.pause_rate = *state.random.pick(&[0, 0, 16, 64, 256]);
            state.limit = state.now + TIME_LIMIT;
        });
    }

    /// Sets the wall clock forward.
    pub(crate) fn step_wall_clock(&self, step: Duration) {
        self.with_state(|state| state.wall_clock_offset += step);
    }

    pub(crate) fn set_wall_clock_back(&self, step: Duration) {
        self.with_state(|state| state.wall_clock_offset -= step);
    }

    /// The wall clock in Unix time. Unlike `SystemTime::now`, this is no preemption point.
    pub(crate) fn now_ms(&self) -> i64 {
        self.with_state(|state| state.unix_time().as_millis() as i64)
    }

    /// Threads without the turn also take the state's lock, so it must block through the real kernel.
    fn with_state<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        interpose::with_kernel(|_| access(&mut lock(&self.state))).expect("a simulated thread")
    }

    fn add_thread(self: &Arc<Self>) -> SimulatedThread {
        let mut state = lock(&self.state);
        let number = state.threads_started;
        state.threads_started += 1;
        let turn = Arc::new(Condvar::new());
        let slot = Slot {
            turn: Arc::clone(&turn),
            handle: None,
            thread: None,
            blocked_on: None,
            deadline: None,
            has_timed_out: false,
            backtrace: None,
        };
        state.threads.insert(number, slot);
        SimulatedThread { scheduler: Arc::clone(self), number, turn }
    }

    /// Gives the turn to the next thread, or ends the run.
    fn switch(&self, mut state: MutexGuard<'_, State>) {
        state.running = state.choose();
        state.turn_length = 0;
        let next = state.running.map(|number| Arc::clone(&state.threads[&number].turn));
        drop(state);
        next.as_deref().unwrap_or(&self.ended).notify_one();
    }
}

impl State {
    fn unix_time(&self) -> Duration {
        self.now - self.started + self.wall_clock_offset
    }

    fn slot(&mut self, number: usize) -> &mut Slot {
        self.threads.get_mut(&number).expect("a thread that has not exited")
    }

    /// Picks a runnable thread, after moving the clock if there is none.
    fn choose(&mut self) -> Option<usize> {
        while self.now < self.limit {
            let mut runnable = 0;
            for slot in self.threads.values_mut() {
                if slot.deadline.is_some_and(|deadline| deadline <= self.now) {
                    slot.unblock();
                    slot.has_timed_out = true;
                }
                runnable += u64::from(slot.blocked_on.is_none());
            }
            if runnable > 0 {
                let index = self.random.below(runnable) as usize;
                let (&number, _) =
                    self.threads.iter().filter(|(_, slot)| slot.blocked_on.is_none()).nth(index)?;
                self.fingerprint = self.fingerprint.wrapping_mul(1_000_003).wrapping_add(number as u64);
                return Some(number);
            }
            self.now = self.threads.values().filter_map(|slot| slot.deadline).min()?;
        }
        None
    }

    fn wake(&mut self, event: Event, count: usize) -> usize {
        let waiting = self.threads.values_mut().filter(|slot| slot.blocked_on == Some(event));
        waiting.take(count).map(Slot::unblock).count()
    }

    fn once_in(&mut self, rate: u64) -> bool {
        rate > 0 && self.random.once_in(rate)
    }
}

impl Slot {
    fn unblock(&mut self) {
        self.blocked_on = None;
        self.deadline = None;
    }

    fn describe(&self) -> String {
        let name = self.thread.as_ref().and_then(Thread::name).unwrap_or("unnamed");
        let waits_forever = self.blocked_on.is_some() && self.deadline.is_none();
        if let Some(backtrace) = &self.backtrace {
            println!("thread {name} is blocked at\n{backtrace}");
        }
        format!("{name}{}", if waits_forever { " (blocked)" } else { "" })
    }
}

impl SimulatedThread {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.scheduler.state)
    }

    fn wait_for_turn(&self) -> MutexGuard<'_, State> {
        let state = self.turn.wait_while(self.state(), |state| state.running != Some(self.number));
        state.unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns false if the timeout came before the event.
    fn block(&self, event: Event, timeout: Option<Timeout>) -> bool {
        let mut state = self.state();
        let deadline = timeout.map(|timeout| match timeout {
            Timeout::After(time) => state.now.saturating_add(time),
            Timeout::At(time) => time,
        });
        let slot = state.slot(self.number);
        slot.thread.get_or_insert_with(thread::current);
        slot.blocked_on = Some(event);
        slot.deadline = deadline;
        slot.has_timed_out = false;
        slot.backtrace = (is_tracing() && deadline.is_none()).then(Backtrace::force_capture);
        self.scheduler.switch(state);
        !self.wait_for_turn().slot(self.number).has_timed_out
    }

    fn preempt(&self) {
        let mut state = self.state();
        let State { pause_rate, switch_rate, .. } = *state;
        state.turn_length += 1;
        if state.turn_length > TIME_SLICE || state.once_in(pause_rate) {
            let longest_ms = *state.random.pick(&[2, 20, 200]);
            let pause = Duration::from_millis(1 + state.random.below(longest_ms));
            drop(state);
            self.sleep(Timeout::After(pause));
        } else if state.once_in(switch_rate) {
            self.scheduler.switch(state);
            drop(self.wait_for_turn());
        }
    }
}

impl Kernel for SimulatedThread {
    fn wait(&self, address: usize, timeout: Option<Timeout>) -> bool {
        self.block(Event::Futex(address), timeout)
    }

    fn wake(&self, address: usize, count: usize) -> usize {
        let woken = self.state().wake(Event::Futex(address), count);
        self.preempt();
        woken
    }

    fn sleep(&self, timeout: Timeout) {
        self.block(Event::Deadline, Some(timeout));
    }

    fn yield_now(&self) {
        let mut state = self.state();
        state.now += YIELD_STEP;
        self.scheduler.switch(state);
        drop(self.wait_for_turn());
    }

    /// This is no preemption point, because `parking_lot` calls it while it holds one of its wait queues.
    fn monotonic_time(&self) -> Duration {
        let mut state = self.state();
        state.now += CLOCK_STEP;
        state.now
    }

    fn unix_time(&self) -> Duration {
        let time = self.state().unix_time();
        self.preempt();
        time
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let mut state = self.state();
        bytes.fill_with(|| state.random.draw() as u8);
    }

    fn spawn(&self) -> Arc<dyn Kernel> {
        Arc::new(self.scheduler.add_thread())
    }

    fn set_handle(&self, handle: pthread_t) {
        self.state().slot(self.number).handle = Some(handle);
    }

    fn enter(&self) {
        let scheduler = Arc::clone(&self.scheduler);
        CURRENT.set(Some(Arc::new(Self { scheduler, number: self.number, turn: Arc::clone(&self.turn) })));
        drop(self.wait_for_turn());
    }

    fn exit(&self) {
        let mut state = self.state();
        state.threads.remove(&self.number);
        state.wake(Event::Exit(self.number), usize::MAX);
        self.scheduler.switch(state);
    }

    fn join(&self, handle: pthread_t) {
        let state = self.state();
        let found =
            state.threads.iter().find(|(_, slot)| slot.handle == Some(handle)).map(|(number, _)| *number);
        drop(state);
        if let Some(number) = found {
            self.block(Event::Exit(number), None);
        }
    }
}
