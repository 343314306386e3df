//! A simulated kernel that runs real threads one at a time, in an order that a seed decides, on a simulated clock.
//!
//! A thread runs until it blocks or reaches a preemption point: a storage call, a reading of the wall clock, or waking
//! another thread. There it may be switched out, or paused for long enough that timers fire in the middle of its work.
//! At the engine's locks and atomics, [`preemption`] may hold it back until no other thread can run. When every thread is
//! blocked, the clock moves to the first deadline.
//!
//! No other thread may start or exit during a run. Both take a lock in the standard library, and a wake-up does not pass
//! between the real kernel and the simulated one.

use std::backtrace::Backtrace;
use std::cell::{Cell, RefCell};
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, Barrier, Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use nix::libc::pthread_t;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use redrive::producer_state::CommittedRecords;
use redrive::{Isolation, Offset};
use redrive_tests::isolation::is_child;
use redrive_tests::logs::Rng;

use crate::interpose::{self, Kernel, Timeout};
use crate::rules::{Invariant, Violation};
use crate::{is_tracing, preemption};

/// The wall clock at the start of a run.
pub(crate) const START: Duration = Duration::from_secs(1_900_000_000);
/// The time that each reading of the monotonic clock takes. `parking_lot` hands a lock over fairly unless it did so in
/// the last millisecond for a lock with a similar address. With this step it always does, so addresses do not matter.
const CLOCK_STEP: Duration = Duration::from_millis(1);
/// The time that a yield takes, so that a thread which spins lets timers fire.
const YIELD_STEP: Duration = Duration::from_micros(100);
/// The yields after a wait that keep the turn. Locks and channels yield a few times before they block.
const FREE_YIELDS: u32 = 12;
/// The longest time for which a thread is held back while others keep running.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// The preemption points after which a thread loses its turn at the latest, as it would on a real kernel.
const TIME_SLICE: u64 = 20_000;
/// The time after the last [`Scheduler::reseed`] at which a run counts as hanging. Every timeout of a store is shorter.
const TIME_LIMIT: Duration = Duration::from_secs(300);
/// The limit within [`Scheduler::without_timeouts`]. A loop that sleeps until a request timeout takes longer.
const PROMPT_LIMIT: Duration = Duration::from_secs(20);

/// The monotonic clock at the end of the last run. It never goes back within a process, and starts after any real
/// uptime. The lock is held during a run, because two runs would share the wait queues of `parking_lot`.
static MONOTONIC: Mutex<Duration> = Mutex::new(Duration::from_secs(1 << 32));
/// The first panic of a simulated thread in the current run. The engine catches those of its own threads.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

thread_local! {
    static CURRENT: RefCell<Option<Arc<SimulatedThread>>> = const { RefCell::new(None) };
    /// The yields of this thread since its last wait.
    static YIELDS: Cell<u32> = const { Cell::new(0) };
    static GIVES_WAY: Cell<bool> = const { Cell::new(false) };
}

/// Why a run did not return.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The threads that were left. They stay blocked until the process ends.
    Hang(Vec<String>),
    Panic(String),
}

impl From<Failure> for Violation {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Hang(threads) => {
                Invariant::Progress.violated(format!("these threads do not end: {threads:?}"))
            }
            Failure::Panic(message) => Invariant::NoPanic.violated(message),
        }
    }
}

pub(crate) struct Scheduler {
    state: Mutex<State>,
    ended: Condvar,
}

struct State {
    threads: Vec<Slot>,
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
    /// Whether a wait ends at its timeout. A sleep always does.
    has_timeouts: bool,
    /// The monotonic clock.
    now: Duration,
    started: Duration,
    /// The part of the run in which every thread was blocked.
    waited: Duration,
    /// The time at which the run counts as hanging.
    limit: Duration,
    wall_clock_offset: Duration,
    /// A hash of every choice so far.
    fingerprint: u64,
}

/// The scheduler's record of a thread that has not exited.
struct Slot {
    number: usize,
    turn: Arc<Condvar>,
    handle: Option<pthread_t>,
    thread: Option<Thread>,
    blocked_on: Option<Event>,
    deadline: Option<Duration>,
    has_timed_out: bool,
    /// Of the threads that are held back, the highest goes on first. Each hold draws it again, so some outlast many others.
    priority: u64,
    /// Where it last blocked without a deadline, while a history is traced.
    backtrace: Option<Backtrace>,
}

/// The event that a blocked thread waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// A wake-up at this address.
    Futex(usize),
    /// The exit of the thread with this number.
    Exit(usize),
    /// The end of a sleep.
    Deadline,
    /// No other thread can run. A thread that waits for this is *held back*.
    OthersBlocked,
}

/// A thread's own handle on the scheduler, which serves its system calls.
struct SimulatedThread {
    scheduler: Arc<Scheduler>,
    number: usize,
    turn: Arc<Condvar>,
}

/// Locks a mutex even if it is poisoned, because the run reports the panic itself.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `main` and every thread that it starts. Returns its result and a hash of the schedule.
pub(crate) fn simulate<T: Send + 'static>(
    seed: u64,
    main: impl FnOnce(&Scheduler) -> T + Send + 'static,
) -> (Result<T, Failure>, u64) {
    static SETUP: Once = Once::new();
    assert!(is_child() || is_tracing(), "a test that simulates must begin with `ran_in_child`");
    let mut monotonic = lock(&MONOTONIC);
    SETUP.call_once(|| {
        record_panics();
        interpose::keep_freed_memory();
        grow_wait_queues();
        // The first reader of a process draws hash keys, which would shift the random numbers of only the first run.
        drop(CommittedRecords::new([], Offset(0), Isolation::ReadCommitted, []));
    });

    let scheduler = Arc::new(Scheduler::new(seed, *monotonic));
    let first = scheduler.add_thread();
    let result = Arc::new(Mutex::new(None));
    let shared_result = Arc::clone(&result);
    let main_thread = thread::spawn(move || {
        stay_on_this_cpu();
        let scheduler = Arc::clone(&first.scheduler);
        interpose::run_under(Arc::new(first), || {
            let result = panic::catch_unwind(AssertUnwindSafe(|| main(&scheduler)));
            *lock(&shared_result) = result.ok();
        });
        // This thread exits on the real kernel.
        drop(scheduler.wait_for_end());
    });

    let has_main_ended = scheduler.wait_for_end().threads.iter().all(|slot| slot.number != 0);
    if has_main_ended {
        main_thread.join().expect("its panics are caught");
    }

    let state = lock(&scheduler.state);
    reset_engine();
    *monotonic = state.now + Duration::from_secs(1);
    let result = match (lock(&PANIC).take(), lock(&result).take()) {
        (Some(message), _) => Err(Failure::Panic(message)),
        (None, Some(result)) if state.threads.is_empty() => Ok(result),
        (None, _) => Err(Failure::Hang(state.threads.iter().map(Slot::describe).collect())),
    };
    (result, state.fingerprint)
}

/// Restores the state of the process that a run may have changed.
pub(crate) fn reset_engine() {
    preemption::stop();
    redrive::internals::vary_thresholds(0);
}

/// Lets the scheduler switch to another thread.
#[track_caller]
pub(crate) fn preempt() {
    preemption::visit(panic::Location::caller());
    with_current(SimulatedThread::preempt);
}

/// Lets the other threads run until they block. On the real kernel, it gives them a moment.
pub(crate) fn hold_back() {
    if with_current(SimulatedThread::hold_back).is_none() {
        thread::sleep(Duration::from_micros(50));
    }
}

/// Fixed priorities for held threads, below the random ones of [`hold_back`]. The higher one goes on first.
#[derive(Clone, Copy)]
pub(crate) enum Rank {
    Overtaken = 0,
    Latecomer = 1,
}

pub(crate) fn hold_back_as(rank: Rank) {
    if with_current(|thread| thread.hold_with(rank as u64)).is_none() {
        hold_back();
    }
}

/// From now on, the calling thread is held back whenever it wakes another, as when it releases a lock that is waited for.
pub(crate) fn give_way() {
    GIVES_WAY.set(true);
}

/// Returns `None`, without calling `call`, on a thread outside the simulation.
fn with_current(call: impl FnOnce(&SimulatedThread)) -> Option<()> {
    interpose::with_kernel(|_| {
        CURRENT.with_borrow(|current| call(current.as_ref().expect("a simulated thread")))
    })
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
    thread::scope(|scope| {
        let threads = Vec::from_iter((0..THREADS).map(|_| scope.spawn(wait)));
        // The end of a scope does not wait for its threads to exit.
        threads.into_iter().for_each(|thread| thread.join().expect("a wait without a panic"));
    });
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
            threads: Vec::new(),
            threads_started: 0,
            running: Some(0),
            turn_length: 0,
            random: Rng::new(seed),
            switch_rate: 0,
            pause_rate: 0,
            has_timeouts: true,
            now,
            started: now,
            waited: Duration::ZERO,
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
            preemption::reseed(state.random.draw());
        });
    }

    /// Runs `work` while no wait of any thread times out. A lost wake-up is then a hang, even in a loop that also polls.
    pub(crate) fn without_timeouts<T>(&self, work: impl FnOnce() -> T) -> T {
        let limit = self.with_state(|state| {
            state.has_timeouts = false;
            std::mem::replace(&mut state.limit, state.now + PROMPT_LIMIT)
        });
        let result = work();
        self.with_state(|state| {
            state.has_timeouts = true;
            state.limit = limit;
        });
        result
    }

    /// Pauses no thread until the next [`reseed`](Self::reseed). Threads are still switched and held back.
    pub(crate) fn stop_pauses(&self) {
        self.with_state(|state| state.pause_rate = 0);
    }

    /// The time so far in which no thread could run. Unlike the clock, it leaves out the [`CLOCK_STEP`]s.
    pub(crate) fn waited(&self) -> Duration {
        self.with_state(|state| state.waited)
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

    fn wait_for_end(&self) -> MutexGuard<'_, State> {
        let state = self.ended.wait_while(lock(&self.state), |state| state.running.is_some());
        state.unwrap_or_else(PoisonError::into_inner)
    }

    fn add_thread(self: &Arc<Self>) -> SimulatedThread {
        let mut state = lock(&self.state);
        let number = state.threads_started;
        state.threads_started += 1;
        let turn = Arc::new(Condvar::new());
        let slot = Slot {
            number,
            turn: Arc::clone(&turn),
            handle: None,
            thread: None,
            blocked_on: None,
            deadline: None,
            has_timed_out: false,
            priority: 0,
            backtrace: None,
        };
        state.threads.push(slot);
        SimulatedThread { scheduler: Arc::clone(self), number, turn }
    }

    /// Gives the turn to the next thread, or ends the run.
    fn switch(&self, mut state: MutexGuard<'_, State>) {
        let previous = state.running;
        state.running = state.choose();
        state.turn_length = 0;
        if state.running == previous {
            return;
        }
        let next = state.running.map(|number| Arc::clone(&state.slot(number).turn));
        drop(state);
        next.as_deref().unwrap_or(&self.ended).notify_all();
    }
}

impl State {
    fn unix_time(&self) -> Duration {
        self.now - self.started + self.wall_clock_offset
    }

    fn slot(&mut self, number: usize) -> &mut Slot {
        self.threads.iter_mut().find(|slot| slot.number == number).expect("a thread that has not exited")
    }

    /// Picks a runnable thread. If there is none, it picks one that is held back, or else moves the clock.
    fn choose(&mut self) -> Option<usize> {
        while self.now < self.limit {
            let mut runnable = Vec::new();
            let mut held = None;
            let mut first_deadline = self.limit;
            for slot in &mut self.threads {
                match (slot.blocked_on, slot.deadline) {
                    (None, _) => runnable.push(slot.number),
                    (_, None) => {}
                    (Some(Event::Futex(_)), _) if !self.has_timeouts => {}
                    (_, Some(deadline)) if deadline <= self.now => {
                        slot.unblock();
                        slot.has_timed_out = true;
                        runnable.push(slot.number);
                    }
                    (Some(Event::OthersBlocked), _) => held = held.max(Some((slot.priority, slot.number))),
                    (_, Some(deadline)) => first_deadline = first_deadline.min(deadline),
                }
            }

            if runnable.is_empty() {
                runnable.extend(held.map(|(_, number)| number));
            }
            if !runnable.is_empty() {
                let number = *self.random.pick(&runnable);
                self.slot(number).unblock();
                self.fingerprint = self.fingerprint.wrapping_mul(1_000_003).wrapping_add(number as u64);
                return Some(number);
            }
            self.waited += first_deadline - self.now;
            self.now = first_deadline;
        }
        None
    }

    fn wake(&mut self, event: Event, count: usize) -> usize {
        let waiting = self.threads.iter_mut().filter(|slot| slot.blocked_on == Some(event));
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
        let may_hang = deadline.is_none() || !state.has_timeouts && matches!(event, Event::Futex(_));
        let slot = state.slot(self.number);
        slot.thread.get_or_insert_with(thread::current);
        slot.blocked_on = Some(event);
        slot.deadline = deadline;
        slot.has_timed_out = false;
        slot.backtrace = (is_tracing() && may_hang).then(Backtrace::force_capture);
        self.scheduler.switch(state);
        !self.wait_for_turn().slot(self.number).has_timed_out
    }

    fn pause(&self, mut state: MutexGuard<'_, State>) {
        let longest_ms = *state.random.pick(&[2, 20, 200]);
        let pause = Duration::from_millis(1 + state.random.below(longest_ms));
        drop(state);
        self.sleep(Timeout::After(pause));
    }

    fn hold_back(&self) {
        let mut state = self.state();
        // A pause lets background tasks start.
        if state.has_timeouts && state.pause_rate > 0 && state.once_in(6) {
            return self.pause(state);
        }
        let priority = state.random.draw();
        drop(state);
        self.hold_with(priority);
    }

    fn hold_with(&self, priority: u64) {
        self.state().slot(self.number).priority = priority;
        self.block(Event::OthersBlocked, Some(Timeout::After(HOLD_MAX)));
    }

    fn preempt(&self) {
        let mut state = self.state();
        let State { pause_rate, switch_rate, .. } = *state;
        state.turn_length += 1;
        if state.turn_length > TIME_SLICE || state.has_timeouts && state.once_in(pause_rate) {
            self.pause(state);
        } else if state.once_in(switch_rate) {
            self.scheduler.switch(state);
            drop(self.wait_for_turn());
        }
    }
}

impl Kernel for SimulatedThread {
    fn wait(&self, address: usize, timeout: Option<Timeout>) -> bool {
        YIELDS.set(0);
        self.block(Event::Futex(address), timeout)
    }

    fn wake(&self, address: usize, count: usize) -> usize {
        let woken = self.state().wake(Event::Futex(address), count);
        if woken > 0 && GIVES_WAY.get() {
            self.hold_with(Rank::Latecomer as u64);
        }
        self.preempt();
        woken
    }

    fn sleep(&self, timeout: Timeout) {
        self.block(Event::Deadline, Some(timeout));
    }

    fn yield_now(&self) {
        if YIELDS.replace(YIELDS.get() + 1) < FREE_YIELDS {
            return;
        }
        let mut state = self.state();
        state.now += YIELD_STEP;
        // It may be spinning until a thread goes on that is held back.
        if state.once_in(4) {
            state.wake(Event::OthersBlocked, usize::MAX);
        }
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
        state.threads.retain(|slot| slot.number != self.number);
        state.wake(Event::Exit(self.number), usize::MAX);
        self.scheduler.switch(state);
    }

    fn join(&self, handle: pthread_t) {
        let state = self.state();
        let found = state.threads.iter().find(|slot| slot.handle == Some(handle)).map(|slot| slot.number);
        drop(state);
        if let Some(number) = found {
            self.block(Event::Exit(number), None);
        }
    }
}
