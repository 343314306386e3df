//! Runs a history: opens the store when a step needs it, runs the step's operations, and checks the store after each.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use redrive::internals::vary_thresholds;
use redrive_tests::logs::Rng;

use crate::damage::{self, Image};
use crate::events;
use crate::faults::{Fault, FaultKind};
use crate::history::{Focus, History, Mode, Operation, Step, TableChecks};
use crate::jobs::{self, check_rest};
use crate::lookups::{check_lookups, check_state_records};
use crate::lost_segments;
use crate::observe::{Access, Observer, check_followed_ids, check_replayed_ids, verify};
use crate::offline::{self, Backup, BackupTarget};
use crate::operations::{Action, Unfetched, Waiter};
use crate::overdue::overdue;
use crate::planted::Bug;
use crate::power_losses::{self, Promise, Remains};
use crate::process::Process;
use crate::producers::check_producers;
use crate::rules::{Checked, Invariant, Moment};
use crate::scheduler::{lock, simulate};
use crate::tables::{check_tables, keep_tables};
use crate::trace;
use crate::world::{Coverage, DIRECTORY, World};

/// The most backups that are checked in a history without [`Focus::Backups`]. Each costs as much as two restarts.
const BACKUPS_MAX: usize = 2;
/// The changes to the disk by which an operation may start later than the others of its step.
const START_DELAY_MAX: u64 = 128;
/// About the changes to the disk that an open makes.
const OPEN_CHANGES: u64 = 48;
/// The simulated time within which decided transactions must get their markers, and overdue work must be done.
const SETTLING: Duration = Duration::from_secs(50);

pub(crate) struct Outcome {
    pub(crate) result: Checked,
    pub(crate) coverage: Coverage,
    /// A hash of the schedule and of every storage call.
    pub(crate) fingerprint: u64,
}

pub(crate) fn run(history: &History, bug: Option<Bug>) -> Outcome {
    events::listen();
    let history = history.clone();
    let (result, schedule) = simulate(history.seed, move |scheduler| {
        trace(|| format!("{:?}", history.settings));
        vary_thresholds(history.settings.thresholds);
        // The counts of the previous run are discarded.
        events::take_counts();
        jobs::take_runs();
        let world = World::new(scheduler, &history, bug);

        let mut runner = Runner {
            world: &world,
            process: None,
            backups: Vec::new(),
            images: Vec::new(),
            promises: Vec::new(),
            remains: Vec::new(),
        };
        let result = runner.run(&history);

        // After a violation, this only stops the threads.
        world.disk.crash(FaultKind::Kill, 0);
        drop(runner);
        vary_thresholds(0);

        events::take_counts().into_iter().for_each(|(event, count)| world.count_event(event, count));
        world.count_event("rotated ids", world.model().rotated_ids);
        world.count_event("expired ids", world.model().expired_ids);
        world.disk.events().into_iter().for_each(|(event, count)| world.count_event(event, count));
        let coverage = lock(&world.coverage).clone();
        Outcome { result, coverage, fingerprint: world.disk.fingerprint() }
    });

    match result {
        Ok(outcome) => Outcome { fingerprint: outcome.fingerprint ^ schedule, ..outcome },
        Err(failure) => {
            Outcome { result: Err(failure.into()), coverage: Coverage::default(), fingerprint: schedule }
        }
    }
}

struct Runner<'a> {
    world: &'a World<'a>,
    process: Option<Process>,
    backups: Vec<Backup>,
    /// The directory after each process.
    images: Vec<Image>,
    /// Those of the last process, until the next one has opened the store.
    promises: Vec<Promise>,
    remains: Vec<Remains>,
}

impl Runner<'_> {
    fn run(&mut self, history: &History) -> Checked {
        history.steps.iter().try_for_each(|step| self.run_step(step))?;

        let mut random = Rng::new(!history.seed);
        self.check_survivor(&mut random)?;

        // Whatever happened, the store must recover from a last crash, finish every transaction and take new ones.
        self.world.crash(random.draw());
        self.end_process(&mut random)?;
        self.run_each(&[Operation::Settle, Operation::Commit, Operation::Close], &mut random)?;

        // A backup is durable, whatever the store's own durability.
        self.world.disk.crash(FaultKind::PowerLoss, random.draw());
        for backup in self.backups.drain(..) {
            self.world.scheduler.reseed(random.draw());
            offline::check_backup(self.world, backup, &mut random)?;
        }

        if !self.remains.is_empty() {
            random.pick(&self.remains).check(self.world, &mut random)?;
        }

        damage::check_copies(self.world, &self.images, &mut random)?;
        damage::check_routes(self.world, &self.images, &mut random)
    }

    /// A store that reports no failure some time after a fault must work without a restart.
    fn check_survivor(&mut self, random: &mut Rng) -> Checked {
        let Some(process) = self.process.as_mut().filter(|process| process.has_faulted) else {
            return Ok(());
        };
        // A role change that has failed leaves a follower, which only the next start elects again.
        if process.store.broker().partitions().iter().any(|partition| partition.leader_epoch().is_none()) {
            return Ok(());
        }
        // A sync that fails when the file cache closes a file is reported by that file's next sync, however late.
        if self.world.settings.properties.contains(&("redrive.max.open.files", "4")) {
            return Ok(());
        }

        self.world.scheduler.reseed(random.draw());
        // Beyond the delay of every retry.
        self.world.scheduler.step_wall_clock(Duration::from_secs(600));
        thread::sleep(Duration::from_secs(1));
        if process.store.check().is_err() {
            return Ok(());
        }

        process.has_faulted = false;
        // A job may have logged the fault after the last check.
        events::take_failure();
        self.world.count_event("survived faults", 1);
        self.run_each(&[Operation::Settle, Operation::Commit], random)
    }

    /// Runs each operation as a step without faults.
    fn run_each(&mut self, operations: &[Operation], random: &mut Rng) -> Checked {
        for operation in operations {
            let operations = vec![(*operation, random.draw())];
            self.run_step(&Step { seed: random.draw(), open_faults: Vec::new(), operations, fault: None })?;
        }
        Ok(())
    }

    fn run_step(&mut self, step: &Step) -> Checked {
        let world = self.world;
        world.scheduler.reseed(step.seed);
        world.model().step += 1;
        let operations: Vec<_> = step.operations.iter().map(|(operation, _)| *operation).collect();
        trace(|| format!("step {}: {operations:?}", world.model().step));
        let mut random = Rng::new(step.seed);

        if let [operation @ (Operation::OpenReadOnly | Operation::OpenWithoutSegment)] = operations[..] {
            return self.run_offline(operation, step.fault, &mut random);
        }
        if self.process.is_none() {
            // A machine may restart with a clock that is behind.
            if random.once_in(8) {
                world.set_clock_back(Duration::from_secs(3));
            }
            self.open(&step.open_faults)?;
            world.scheduler.reseed(step.seed);
        }

        // Tables that are open during a deletion or a change of settings must follow it.
        let watches_tables = world.settings.tables != TableChecks::Unused
            && operations.iter().any(|operation| operation.is_administrative())
            && !self.process().has_faulted
            && !random.once_in(4);
        if watches_tables {
            keep_tables(world, self.process())?;
        }

        self.run_with_fault(step, &operations, &mut random)?;

        let process = self.process();
        let is_follower = lock(&world.unfetched).is_some();
        if process.is_dead(world) || process.is_closed.load(Ordering::Relaxed) || is_follower {
            return self.end_process(&mut random);
        }

        // Tables are checked first, so that the background tasks have had no time to rebuild them.
        if watches_tables {
            check_tables(world, &process.store, process.has_faulted)?;
        }
        self.check_after_step(step, &operations, &mut random)?;

        // An application usually reopens a stopped store, but may keep calling it.
        if self.process().is_stopped() && !random.once_in(4) {
            self.end_process(&mut random)?;
        }
        Ok(())
    }

    /// Ends the process with a close or a crash, and runs an operation on the directory that it leaves.
    fn run_offline(&mut self, operation: Operation, fault: Option<Fault>, random: &mut Rng) -> Checked {
        if self.process.is_some() && random.once_in(2) {
            self.world.crash(random.draw());
        }
        self.end_process(random)?;

        if random.once_in(2) {
            self.interrupt_open(random);
        }
        offline::run(self.world, operation, fault, random)
    }

    /// Runs the step's operations while its fault is armed, and keeps their backups for the end of the history.
    fn run_with_fault(&mut self, step: &Step, operations: &[Operation], random: &mut Rng) -> Checked {
        let world = self.world;
        let before = operations.contains(&Operation::Backup).then(|| world.model().clone());

        world.disk.arm(step.fault);
        let backups = self.run_operations(step)?;
        if step.fault.is_some() {
            // Markers and syncs follow their calls, and the fault may strike them too.
            thread::sleep(Duration::from_millis(random.below(20)));
        }
        self.end_fault(operations);

        let limit = if world.settings.focus == Focus::Backups { 3 * BACKUPS_MAX } else { BACKUPS_MAX };
        for target in backups.into_iter().take(limit - self.backups.len()) {
            let model = world.model().during_step(before.as_ref().expect("the model before a backup"));
            self.backups.push(Backup { target, model });
        }
        Ok(())
    }

    /// Checks the open store. Unless it has met a fault, it must also finish the work that the step has given it time for.
    fn check_after_step(&self, step: &Step, operations: &[Operation], random: &mut Rng) -> Checked {
        let world = self.world;
        let process = self.process();
        if process.has_faulted {
            return self.check(Moment::default());
        }

        if operations == [Operation::Rest] {
            check_rest(world, &process.store)?;
            world.scheduler.reseed(step.seed);
        }
        if matches!(operations, [Operation::StepClock | Operation::Idle | Operation::Rest]) {
            wait_for_none(|| overdue(world, &process.store))?;
        }

        if operations == [Operation::Settle] {
            wait_for_none(|| self.unsettled())?;
            self.check(Moment { is_settled: true, is_recovered: false })?;
            self.observer().check_followed_offsets()?;
            check_followed_ids(world, &self.process().store)?;
        } else {
            self.check(Moment::default())?;
        }
        check_lookups(world, &process.store, random)
    }

    fn process(&self) -> &Process {
        self.process.as_ref().expect("an open store")
    }

    /// Runs each operation on its own thread, and returns the backups among them.
    fn run_operations(&self, step: &Step) -> Checked<Vec<BackupTarget>> {
        let process = self.process();
        lock(&process.changed_topics).clear();

        let run = |index: usize| {
            let (operation, seed) = step.operations[index];
            let mut concurrent: Vec<_> = step.operations.iter().map(|(other, _)| *other).collect();
            concurrent.remove(index);
            let mut random = Rng::new(seed);
            // Otherwise an operation's first call would meet only the first calls of the others.
            if !concurrent.is_empty() && random.once_in(2) {
                self.let_others_run(random.below(START_DELAY_MAX) as usize);
            }

            let mut action =
                Action { world: self.world, process, operation, concurrent, random, backup: None };
            action.run().map(|()| action.backup)
        };

        let results: Vec<_> = match step.operations.len() {
            1 => vec![run(0)],
            count => thread::scope(|scope| {
                let spawn = |index: usize| {
                    let name = format!("{:?}", step.operations[index].0);
                    thread::Builder::new()
                        .name(name)
                        .spawn_scoped(scope, move || run(index))
                        .expect("a thread")
                };
                let threads: Vec<_> = (0..count).map(spawn).collect();
                threads
                    .into_iter()
                    .map(|thread| thread.join().expect("an operation without a panic"))
                    .collect()
            }),
        };
        results.into_iter().filter_map(Result::transpose).collect()
    }

    /// Yields until other threads have made so many changes to the disk, or have had enough turns to.
    fn let_others_run(&self, changes: usize) {
        let goal = self.world.disk.changes() + changes;
        let turns = (0..2 * changes).take_while(|_| self.world.disk.changes() < goal);
        turns.for_each(|_| thread::yield_now());
    }

    /// Disarms the disk, and returns whether a fault has struck these operations.
    fn end_fault(&mut self, operations: &[Operation]) -> bool {
        let struck = self.world.disk.struck();
        self.world.disk.arm(None);
        let Some(fault) = struck else { return false };
        operations.iter().for_each(|operation| self.world.count_fault(*operation, fault));
        self.world.model().may_have_open = true;
        if let Some(process) = &mut self.process {
            process.has_faulted = true;
        }
        true
    }

    /// Tries to open the store until a process survives, with the next of `faults` in each attempt, and checks it.
    fn open(&mut self, faults: &[Fault]) -> Checked {
        let world = self.world;
        let mut faults = faults.iter().copied();
        while self.process.is_none() {
            world.disk.arm(faults.next());
            events::take_failure();
            let started = Process::start(world).map(|process| self.process = Some(process));
            trace(|| format!("  open: {:?}", started.as_ref().map_err(ToString::to_string)));
            let has_faulted = self.end_fault(&[Operation::Open]);
            if let Err(error) = started {
                Invariant::Availability.require(has_faulted, || format!("open failed: {error}"))?;
            }
            self.process.take_if(|process| process.is_dead(world));
        }
        world.count_success(Operation::Open);
        let promises = std::mem::take(&mut self.promises);
        power_losses::check_durable_offsets(&self.process().store, &promises)?;

        // In the default mode, an open ends every transaction that it finds.
        let is_settled = world.settings.mode == Mode::Default && !self.process().has_faulted;
        if is_settled {
            let unsettled = self.unsettled();
            Invariant::Progress.require(unsettled.is_empty(), || format!("open has left {unsettled:?}"))?;
        }
        self.check(Moment { is_recovered: true, is_settled })
    }

    /// Kills a process during its start, or else right after it.
    fn interrupt_open(&self, random: &mut Rng) {
        let world = self.world;
        // Until its first open has finished, a directory is not a store.
        if world.model().topics.is_empty() {
            return;
        }

        let skip = random.below(OPEN_CHANGES);
        world.disk.arm(Some(Fault {
            kind: FaultKind::Kill,
            call: None,
            skip,
            repeats: 0,
            seed: random.draw(),
        }));

        let started = Process::start(world);
        world.count_event("interrupted opens", started.is_err().into());
        world.crash(random.draw());
        drop(started);
        world.disk.arm(None);
    }

    /// Closes the store unless it has crashed, and checks the directory after a clean shutdown.
    fn end_process(&mut self, random: &mut Rng) -> Checked {
        let world = self.world;
        let Some(process) = self.process.take() else { return Ok(()) };
        let is_healthy = !process.has_faulted && !process.is_dead(world);
        self.promises = power_losses::promises_of(world, &process.store);
        let closed = process.end()?;
        trace(|| format!("  close: {:?}", closed.as_ref().map_err(ToString::to_string)));
        world.model().may_have_open = true;
        self.remains.extend(Remains::take(world, self.promises.clone()));

        if is_healthy {
            closed.map_err(|error| Invariant::Availability.violated(format!("close failed: {error}")))?;
            if world.has_bug(Bug::CloseCorruptsSegment) {
                offline::corrupt_segment(world);
            }
            // The batches of a deposed leader are arbitrary.
            if !lock(&world.unfetched).as_ref().is_some_and(Unfetched::has_diverged) {
                verify(world, Path::new(DIRECTORY))?;
            }
            // A follower that has not caught up lacks records of the model.
            if lock(&world.unfetched).is_none() {
                check_replayed_ids(world)?;
            }
        }

        // The next process may run on the same boot or after a reboot.
        if random.once_in(2) {
            world.crash(random.draw());
        }

        let seed = world.model().step as u64;
        lost_segments::check(world, &mut Rng::new(seed))?;

        // A replica has no journal, and is replaced if it is damaged.
        if !world.is_replicated() {
            self.images.push(Image::take(world));
        }
        damage::damage_checkpoints(world, &mut Rng::new(seed));
        Ok(())
    }

    fn observer(&self) -> Observer<'_> {
        let process = self.process();
        Observer {
            world: self.world,
            store: &process.store,
            may_fail: process.has_faulted,
            access: Access::Writable,
            may_be_truncated: self.world.is_replicated(),
        }
    }

    /// Checks all that the store shows against the model, and joins the waiters whose waits must have ended.
    fn check(&self, moment: Moment) -> Checked {
        let process = self.process();
        let seen = self.observer().observe()?;
        self.world.model().check(&seen, moment)?;

        if self.world.settings.tables == TableChecks::EveryStep || moment.is_settled || moment.is_recovered {
            check_tables(self.world, &process.store, process.has_faulted)?;
        }
        if !process.has_faulted && (moment.is_settled || moment.is_recovered) {
            check_producers(self.world, &process.store)?;
            check_state_records(&process.store)?;
        }

        if let Some(failure) = events::take_failure().filter(|_| !process.has_faulted) {
            return Err(Invariant::Availability.violated(format!("without a fault:{failure}")));
        }
        let is_stopped = process.is_stopped();
        Invariant::Availability.require(!is_stopped || process.has_faulted, || {
            format!("the store has stopped without a fault: {:?}", process.store.check())
        })?;

        // A replica leaves the positions to its caller, and a stopped store to the next open.
        if !is_stopped && !self.world.is_replicated() {
            self.observer().check_deleted_positions()?;
        }

        let must_end = |waiter: &mut Waiter| is_stopped || waiter.must_end(&seen);
        let ending: Vec<_> = lock(&process.waiters).extract_if(.., must_end).collect();
        self.world.count_event("ended waits", ending.len() as u64);
        ending.into_iter().try_for_each(Waiter::join)
    }

    /// The partitions with records that readers cannot see yet.
    fn unsettled(&self) -> Vec<String> {
        let mut unsettled = Vec::new();
        for partition in self.process().store.broker().partitions() {
            let name = partition.topic_partition();
            let offsets = partition.offsets();
            // The coordinator may be expiring an id.
            if offsets.last_stable_offset < offsets.log_end_offset && name.topic != "__transaction_state" {
                unsettled.push(format!("{name} at {offsets:?}"));
            }
        }
        unsettled
    }
}

/// Polls until `unfinished` lists nothing, for about [`SETTLING`].
fn wait_for_none(unfinished: impl Fn() -> Vec<String>) -> Checked {
    let mut pause = Duration::from_millis(50);
    while pause < SETTLING {
        if unfinished().is_empty() {
            return Ok(());
        }
        thread::sleep(pause);
        pause *= 2;
    }
    Err(Invariant::Progress.violated(format!("the store does not finish with {:?}", unfinished())))
}
