//! Runs one schedule: the first operation, the second one inside it, and then what an owner does afterwards.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use redrive::internals::{Crash, crashed_copy, vary_thresholds};
use redrive::io::Storage;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::{Error, Offset, StoreError};

use super::checks::Reading;
use super::ledger::{Ledger, NOW_MS, PARTITIONS, Removal, Survives, Write};
use super::operations::Step::{Append, Checkpoint, Close, Create, Delete, On, Open, Sync};
use super::operations::{Operation, SHORT, earlier_steps, preparing_steps};
use super::second_fault::{SecondFault, SecondFaultInjector};
use super::session::{Moment, Moments, Scrutiny, Session};
use super::settings::{Feature, Owner, Setting};
use crate::disk::{Disk, Phase};
use crate::faults::{Call, FaultKind};
use crate::rules::{Checked, Invariant};
use crate::scheduler::{Rank, give_way, hold_back_as, lock, simulate};
use crate::trace;

/// With this seed, the first sync that fails writes nothing, which is the worst that it can do.
const DISK_SEED: u64 = 6;
/// The longest pause. If the second operation waits for the first, the owner's jobs run for this long.
const PAUSE: Duration = Duration::from_secs(1);
/// `Logs` writes its checkpoint files five seconds after the open, and then at most every five seconds.
const UNTIL_CHECKPOINTS_ARE_PROMPT: Duration = Duration::from_secs(11);

#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    pub(super) setting: &'static Setting,
    pub(super) first: &'static Operation,
    pub(super) second: &'static Operation,
    /// The number of the [`Point`] at which the first operation pauses. With `None`, the second one follows it.
    pub(super) point: Option<usize>,
    /// The error of the call at that point. The pause then comes before the caller sees the error.
    pub(super) error: Option<FaultKind>,
    pub(super) second_fault: Option<SecondFault>,
}

/// A place at which the first operation can pause: before a storage call of any thread, or after a sync. A sync that
/// returns late has missed what other threads did in between.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    pub(super) call: Call,
    pub(super) phase: Phase,
}

/// The value of `REDRIVE_PAIRS` that reruns it.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let point = self.point.map_or("end".to_owned(), |point| point.to_string());
        let error = self.error.map_or("ok".to_owned(), |error| format!("{error:?}"));
        write!(f, "{}/{}/{}/{point}/{error}", self.setting.name, self.first.name, self.second.name)?;
        self.second_fault.map_or(Ok(()), |fault| write!(f, "/{fault}"))
    }
}

/// The closed directory from which all schedules of a setting start.
#[derive(Clone)]
pub(super) struct Base {
    storage: CrashStorage,
    ledger: Ledger,
}

impl Base {
    pub(super) fn new(setting: &'static Setting) -> Self {
        let (base, _) = simulate(0, move |_| {
            vary_thresholds(setting.thresholds());
            let storage = Disk::new(DISK_SEED, setting.file_system()).storage.clone();
            let session = Session::new(setting, storage.clone(), Ledger::default());
            session.run(&[Open]).and_then(|()| session.run(&earlier_steps(setting))).expect("a healthy disk");
            Self { storage, ledger: session.ledger().clone() }
        });
        base.expect("a directory")
    }
}

#[derive(Default)]
pub(super) struct Outcome {
    /// The points that the first operation has passed, up to its pause.
    pub(super) points: Vec<Point>,
    /// The moments whose crash states are yet to be checked.
    pub(super) moments: Vec<Moment>,
    /// In a schedule with a second fault, the calls that it could have struck.
    pub(super) later_calls: Vec<Call>,
}

/// Watches the storage calls of a schedule, and interrupts the chosen one.
struct Interrupter {
    schedule: Schedule,
    state: Mutex<Progress>,
    second_fault: Arc<SecondFaultInjector>,
}

#[derive(Default)]
struct Progress {
    stage: Stage,
    outcome: Outcome,
    /// Until the session gets them.
    moments: Option<Moments>,
    second: Option<JoinHandle<()>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// Neither operation runs.
    #[default]
    Idle,
    /// The first operation has not reached its pause.
    Counting,
    /// The chosen call is about to fail.
    Failing,
    /// The second operation has started.
    Interrupted,
}

impl Interrupter {
    fn on_call(&self, session: &Arc<Session>, call: Call, phase: Phase) {
        let is_sync = call.is_sync();
        let stage = lock(&self.state).stage;
        match stage {
            // No other call can use a directory while it is being opened.
            Stage::Counting if session.is_opening.load(Relaxed) => {}
            // Other operations have the points of a close.
            Stage::Counting if self.schedule.first.is_first_open() && !session.ledger().is_disowned() => {}
            Stage::Counting if phase == Phase::Before || is_sync => {
                self.count(session, Point { call, phase })
            }
            Stage::Counting => {}
            Stage::Failing => {
                self.second_fault.set_counting(true);
                self.pause(session);
            }
            Stage::Idle | Stage::Interrupted => {}
        }
        if phase == Phase::After {
            return;
        }

        // Just before a sync, a crash can lose the most.
        if is_sync && (stage != Stage::Idle || session.disk.awaits_good_sync()) {
            session.keep_moment(|| format!("before a {call:?}"));
        }
        self.second_fault.before_call(session, call);
    }

    fn count(&self, session: &Arc<Session>, point: Point) {
        let mut state = lock(&self.state);
        let is_chosen = self.schedule.point == Some(state.outcome.points.len());
        state.outcome.points.push(point);

        match self.schedule.error {
            Some(kind) if is_chosen => {
                state.stage = Stage::Failing;
                session.fail_next(kind, point.call);
            }
            None if is_chosen => {
                drop(state);
                self.pause(session);
            }
            _ => {}
        }
    }

    fn start_keeping_moments(&self, session: &Session) {
        if let Some(moments) = lock(&self.state).moments.take() {
            session.start_keeping(moments);
        }
    }

    /// Starts the second operation, and waits until it has ended or is stuck behind the calling thread.
    fn pause(&self, session: &Arc<Session>) {
        trace(|| "  the first operation pauses".to_owned());
        lock(&self.state).stage = Stage::Interrupted;
        self.start_keeping_moments(session);

        let (running, ended) = mpsc::channel::<()>();
        let session = Arc::clone(session);
        let steps = self.schedule.second.steps;
        let run = move || {
            let _running = running;
            let _ = session.run(steps);
        };
        let second = thread::Builder::new().name("second".to_owned()).spawn(run).expect("a thread");
        lock(&self.state).second = Some(second);
        let _ = ended.recv_timeout(PAUSE);
        // If the second operation waits for a lock, it goes on as soon as that is free.
        give_way();
        trace(|| "  the first operation goes on".to_owned());
    }
}

impl Schedule {
    /// The outcome has the `moments` from the pause on.
    pub(super) fn run(self, base: &Base, moments: Moments) -> Checked<Outcome> {
        let storage = crashed_copy(&base.storage, Crash::Kill);
        let session = Session::new(self.setting, storage, base.ledger.clone());
        let (result, _) = simulate(0, move |_| {
            vary_thresholds(self.setting.thresholds());
            let second_fault = Arc::new(SecondFaultInjector::new(self.second_fault));
            let outcome = self
                .run_operations(&session, moments, Arc::clone(&second_fault))
                .and_then(|outcome| finish(&session, &second_fault).map(|()| outcome));
            second_fault.set_counting(false);
            let moments = session.take_moments();
            session.end();
            outcome.map(|outcome| Outcome { moments, later_calls: second_fault.take_calls(), ..outcome })
        });
        result?
    }

    fn run_operations(
        self,
        session: &Arc<Session>,
        moments: Moments,
        second_fault: Arc<SecondFaultInjector>,
    ) -> Checked<Outcome> {
        prepare(session).expect("a healthy disk");
        trace(|| "  the first operation starts".to_owned());

        let state = Mutex::new(Progress { moments: Some(moments), ..Progress::default() });
        let interrupter = Arc::new(Interrupter { schedule: self, state, second_fault });
        let watcher = Arc::clone(&interrupter);
        let watched = Arc::downgrade(session);
        session.disk.watch(move |call, phase| {
            watched.upgrade().inspect(|session| watcher.on_call(session, call, phase));
        });

        // A schedule with a pause has no moment before it that this one lacks.
        if self.point.is_none() {
            interrupter.start_keeping_moments(session);
        }
        lock(&interrupter.state).stage = Stage::Counting;
        let first = session.run(self.first.steps);

        if self.point.is_none() {
            let is_excused = first.is_ok() || session.has_fault.load(Relaxed);
            Invariant::Availability.require(is_excused, || format!("an operation fails alone: {first:?}"))?;
            interrupter.pause(session);
        }
        let second = lock(&interrupter.state).second.take();
        second.expect("a schedule that repeats its calls").join().expect("an operation without a panic");
        // The paused thread may be that of a job, which the first operation does not wait for.
        hold_back_as(Rank::Overtaken);

        let mut state = lock(&interrupter.state);
        state.stage = Stage::Idle;
        session.verdict().map(|()| std::mem::take(&mut state.outcome))
    }
}

fn prepare(session: &Arc<Session>) -> Result<(), StoreError> {
    session.run(&[Open])?;
    session.is_opening.store(false, Relaxed);
    if session.setting.owner == Owner::Logs {
        thread::sleep(UNTIL_CHECKPOINTS_ARE_PROMPT);
    }
    session.run(&preparing_steps(session.setting))?;

    let mut ledger = session.ledger();
    ledger.prepared = Some(ledger.writes.len());
    Ok(())
}

/// Goes on as an owner would. Whatever the operations have done, the logs must take appends again, and be right.
fn finish(session: &Arc<Session>, second_fault: &SecondFaultInjector) -> Checked {
    let has_fault = session.has_fault.load(Relaxed);
    if second_fault.has_fault() {
        // Any of these calls may fail. The owner then tries once more, on a healthy disk.
        let _ = recover(session);
        use_old_handles(session);
        second_fault.set_counting(false);
    }
    match recover(session) {
        Ok(()) => {}
        Err(error) if session.refuses_half_deleted(&error) => return Ok(()),
        Err(error) => {
            return Err(Invariant::Availability.violated(format!("the logs do not recover: {error}")));
        }
    }
    use_old_handles(session);
    session.keep_moment(|| "after calls on old handles".to_owned());

    // A file cache reports the failed sync of a file that it has closed only at that file's next sync.
    let may_fail = has_fault && session.setting.has(Feature::SmallCache) || second_fault.has_fault();
    let require = |result: Result<(), StoreError>| match result {
        Err(error) if !may_fail => {
            Err(Invariant::Availability.violated(format!("a later call fails: {error}")))
        }
        _ => Ok(()),
    };

    let current = [0, 1].map(|partition| session.handle(partition).expect("a recovered log").0);
    let is_needed = |write: &Write| {
        write.survives >= Survives::Kill || write.offsets.is_some() && current.contains(&write.handle)
    };
    let are_commits_whole = !has_fault;
    // The logs now show how each race went, and they are synced.
    for serial in session.check(&is_needed, are_commits_whole)? {
        let write = &mut session.ledger().writes[serial];
        write.removal = Removal::None;
        write.promise(Survives::PowerLoss);
    }

    // Bytes that were trusted after their sync had failed show only now.
    let cut_power = |when: &str| {
        if has_fault {
            session.keep_moment_for(Scrutiny::PowerCut, || when.to_owned());
        }
    };
    cut_power("after the recovery");

    second_fault.set_counting(true);
    require(session.run(&[Checkpoint]))?;
    if session.setting.owner == Owner::Logs {
        // Time passes only once its threads have nothing left to sync.
        thread::sleep(Duration::from_millis(1));
    }
    let pending = session.ledger().writes.iter().position(|write| write.has_pending_ticket);
    Invariant::Progress.require(pending.is_none(), || format!("a ticket never completes: {pending:?}"))?;

    // A close also reports a job that has failed, and has not been retried yet.
    match session.run(&[Close]) {
        Err(StoreError::Background { .. }) if has_fault => {}
        Err(StoreError::Storage(error)) if has_fault && matches!(*error, Error::Background { .. }) => {}
        closed => require(closed)?,
    }
    cut_power("after the close");
    session.verdict()
}

/// Gets a working log for each partition, and appends to it.
fn recover(session: &Arc<Session>) -> Result<(), StoreError> {
    const ATTEMPTS: usize = 3;
    let attempt = || {
        for partition in 0..PARTITIONS {
            if session.ledger().unfinished_deletions[partition] > 0 && !session.setting.is_store() {
                session.run(&[On(partition), Delete])?;
                session.ledger().unfinished_deletions[partition] = 0;
            }
        }
        session.run(&[Checkpoint, Create, Append(SHORT), Sync, On(1), Create, Append(SHORT), Sync])
    };

    let mut recovered = attempt();
    for _ in 1..ATTEMPTS {
        if recovered.is_ok() {
            break;
        }
        // A bare log that was not closed must recover while its directory stays open.
        if session.setting.is_store() || session.has_closed.load(Relaxed) {
            let _ = session.run(&[Close]);
            session.run(&[Open])?;
        } else if session.setting.owner == Owner::Logs {
            // After a failed write of the reserve, the logs refuse appends until a job has repeated that write.
            thread::sleep(Duration::from_secs(1));
        }
        recovered = attempt();
    }
    recovered
}

/// Another thread may still have the handle of a log that was closed, deleted or reopened. Its calls may fail, but must
/// not harm the log that has taken its place.
fn use_old_handles(session: &Session) {
    for handle in session.old_handles() {
        let log = &handle.log;
        trace(|| format!("  calls on an old handle of {}", log.topic_partition()));
        log.size();
        let _ = Reading::of(&log.view());
        let _ = log.sync();
        let _ = log.sync_and_publish();
        let _ = log.update_high_watermark(log.high_watermark());
        let _ = log.flush(log.log_end_offset());
        let _ = log.roll(NOW_MS);
        let _ = log.checkpoint_recovery(0);
        let _ = log.check_transaction_indexes(Offset(0));
        let _ = log.delete_old_segments(NOW_MS);
        let _ = log.remove_deleted(i64::MAX);
        let _ = log.close();
    }
}

#[test]
fn the_failed_sync_of_a_schedule_writes_nothing() {
    let storage = crashed_copy(&CrashStorage::new(DISK_SEED), Crash::Kill);
    let file = storage.create_file("/file".as_ref()).expect("a file");
    file.write_at(0, b"lost").expect("a write");
    storage.set_fault(storage.operations(), CrashFault::Io);
    file.sync_data().expect_err("a failed sync");

    assert_eq!(crashed_copy(&storage, Crash::KeepsAll).content("/file"), Some(Vec::new()));
}
