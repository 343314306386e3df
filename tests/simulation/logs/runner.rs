//! Runs a history: its steps, the failures and crashes that follow their faults, and the restarts.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use redrive::internals::vary_thresholds;
use redrive::io::Storage;
use redrive::{Error, Logs};
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::Rng;
use redrive_tests::models::partition::{Invariant, Survival, violated};
use redrive_tests::workload::{Counts, Kind, Operation};

use super::closed::check_clean_restarts;
use super::planted::{self, Bug};
use super::settings::{CLEANER_BACKOFF_MS, DIRECTORY, Mix, Settings, Writer, any_fault};
use super::tracked::{Checked, TrackedLog};
use crate::disk::Disk;
use crate::faults::{Fault, FaultKind};
use crate::history::FileSystem;
use crate::scheduler::{Failure, START, Scheduler, simulate};
use crate::{events, trace};

/// The time within which the jobs start that a change has made due.
const JOB_TIME: Duration = Duration::from_millis(2 * CLEANER_BACKOFF_MS);
/// The time within which the checkpoint files are written after a change.
const CHECKPOINT_TIME: Duration = Duration::from_secs(6);

/// What a history has exercised.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    pub(super) kinds: Counts,
    pub(super) events: BTreeMap<&'static str, u64>,
    pub(super) faults: BTreeMap<FaultKind, u64>,
}

impl Coverage {
    pub(super) fn add(&mut self, other: &Self) {
        self.kinds.add(&other.kinds);
        other.events.iter().for_each(|(event, count)| *self.events.entry(event).or_default() += count);
        other.faults.iter().for_each(|(kind, count)| *self.faults.entry(*kind).or_default() += count);
    }
}

pub(super) struct Runner<'a> {
    pub(super) settings: Settings,
    scheduler: &'a Scheduler,
    pub(super) disk: Arc<Disk>,
    /// Chooses the faults, the schedules and the outcomes of crashes.
    random: Rng,
    /// `None` while the directory is closed.
    logs: Option<Logs>,
    pub(super) tracked: [TrackedLog; 2],
    /// How much of the logs the next open must find.
    survival: Survival,
    /// Whether a fault has struck this process. From then on any call may fail, but none may lose a record.
    has_faulted: bool,
    coverage: Coverage,
}

/// Runs the history of a seed. The outer error is a hang or a panic.
pub(super) fn run(seed: u64, bug: Option<Bug>) -> Result<Checked<Coverage>, Failure> {
    events::listen();
    let settings = Settings::new(seed, bug);
    let (result, _) = simulate(seed, move |scheduler| {
        trace(|| format!("{settings:?}"));
        vary_thresholds(settings.thresholds);
        // The jobs must see the time at which the workloads write their records.
        scheduler.set_wall_clock_back(START - Duration::from_millis(NOW.unsigned_abs()));

        let mut runner = Runner::new(settings, scheduler);
        let result = runner.run();

        // After a violation, this only stops the threads.
        runner.disk.crash(FaultKind::Kill, 0);
        runner.abandon();
        runner.tracked.iter().for_each(|tracked| runner.coverage.kinds.add(&tracked.workload.counts));
        runner.coverage.events.extend(runner.disk.events());
        result.map(|()| runner.coverage)
    });
    result
}

impl<'a> Runner<'a> {
    fn new(settings: Settings, scheduler: &'a Scheduler) -> Self {
        let disk = Disk::new(settings.seed, FileSystem::Local);
        disk.storage.create_dir(Path::new(DIRECTORY)).expect("a directory");
        disk.storage.sync_directory(Path::new("/")).expect("a disk without faults");
        if let Some(Bug::Disk(sabotage)) = settings.bug {
            disk.storage.sabotage(sabotage);
        }

        Self {
            settings,
            scheduler,
            disk,
            random: Rng::new(!settings.seed),
            logs: None,
            tracked: Writer::ALL.map(|writer| TrackedLog::new(settings, writer)),
            survival: Survival::All,
            has_faulted: false,
            coverage: Coverage::default(),
        }
    }

    fn run(&mut self) -> Checked {
        self.restart()?;
        for _ in 0..self.settings.steps() {
            let operations = self.draw_operations();
            let fault = self.settings.step_fault(&mut self.random);
            self.run_step(operations, fault)?;
        }

        // Whatever happened, the logs must recover from a last crash, and their new guarantees must hold too.
        self.crash_at_random();
        planted::damage_crashed(&self.settings, &self.disk);
        self.restart()?;
        for kinds in [
            [Kind::Coordinate, Kind::Idempotent],
            [Kind::Coordinate, Kind::Idempotent],
            [Kind::Sync, Kind::Transactional],
        ] {
            let operations = [0, 1].map(|number| {
                let tracked = &mut self.tracked[number];
                tracked.workload.draw_kind(&tracked.log(), kinds[number])
            });
            self.run_step(operations, None)?;
        }
        self.crash(FaultKind::PowerLoss);
        self.restart()?;

        check_clean_restarts(self)
    }

    fn count(&mut self, event: &'static str) {
        *self.coverage.events.entry(event).or_default() += 1;
    }

    fn logs(&self) -> &Logs {
        self.logs.as_ref().expect("an open directory")
    }

    // ---- steps ----

    /// Draws an operation for the producers' log, and sometimes one for the coordinator's.
    fn draw_operations(&mut self) -> [Option<Operation>; 2] {
        // Transactions need more steps than a coordinator's records do.
        let one_in = if self.settings.mix == Mix::Compaction { 5 } else { 2 };
        let has_coordinator = self.random.once_in(one_in);
        let [coordinator, producers] = &mut self.tracked;
        [has_coordinator.then(|| coordinator.draw()), Some(producers.draw())]
    }

    fn run_step(&mut self, operations: [Option<Operation>; 2], fault: Option<Fault>) -> Checked {
        trace(|| format!("{operations:?}, {fault:?}"));
        self.scheduler.reseed(self.random.draw());

        // An operation on the whole directory runs alone. Where the jobs compact, so does each pass.
        let has_cleaner = self.settings.has_cleaner;
        let is_pass = |operation: &Operation| matches!(operation, Operation::Compact { .. });
        let runs_alone =
            |operation: &&Operation| operation.needs_owner() || has_cleaner && is_pass(operation);
        match operations.iter().flatten().find(runs_alone) {
            Some(Operation::Restart { is_clean: true }) => return self.close_and_restart(fault),
            Some(Operation::Restart { is_clean: false }) => {
                self.crash_at_random();
                return self.restart();
            }
            Some(operation) => return self.run_upkeep(operation, fault),
            None => {}
        }

        // The jobs do not know of a workload's own pass, so they must have deleted their segments before it.
        if operations.iter().flatten().any(is_pass) && !self.settings.is_manual {
            thread::sleep(JOB_TIME * 5);
        }
        self.disk.arm(fault);
        let disk = &*self.disk;
        let results = thread::scope(|scope| {
            let threads =
                Vec::from_iter(self.tracked.iter_mut().zip(&operations).map(|(tracked, operation)| {
                    scope.spawn(move || operation.as_ref().map_or(Ok(None), |one| tracked.run(one, disk)))
                }));
            Vec::from_iter(threads.into_iter().map(|thread| thread.join().expect("no panic")))
        });
        let errors = results.into_iter().collect::<Checked<Vec<_>>>()?;

        let mut failed = [None, None];
        for (number, operation) in operations.iter().enumerate() {
            failed[number] = operation.as_ref().filter(|_| errors[number].is_some());
        }
        self.end_step(fault, errors.iter().flatten().next(), failed)
    }

    /// Lets the jobs run, or asks `Logs` for a pass.
    fn run_upkeep(&mut self, operation: &Operation, fault: Option<Fault>) -> Checked {
        self.disk.arm(fault);
        let result = match operation {
            Operation::Compact { .. } => {
                self.tracked.iter().try_for_each(|tracked| self.logs().compact(&tracked.log()).map(drop))
            }
            Operation::CheckpointOffsets => self.run_jobs(CHECKPOINT_TIME),
            _ => self.run_jobs(JOB_TIME),
        };
        self.end_step(fault, result.err().as_ref(), [None, None])?;

        if self.settings.has_cleaner {
            // The models must learn of the passes before a truncation removes the records that justify them.
            self.tracked.iter_mut().try_for_each(|tracked| tracked.check(Survival::All))?;
        }
        Ok(())
    }

    fn run_jobs(&self, time: Duration) -> Result<(), Error> {
        // One job may make another one due.
        for _ in 0..4 {
            thread::sleep(time / 4);
            if self.settings.is_manual {
                self.logs().run_due_jobs()?;
            }
        }
        self.logs().check()
    }

    /// Ends the fault of a step, and deals with what it has caused. `failed` has each log's operation if that has failed.
    fn end_step(
        &mut self,
        fault: Option<Fault>,
        error: Option<&Error>,
        failed: [Option<&Operation>; 2],
    ) -> Checked {
        let struck = self.end_fault(fault);
        if struck.is_some_and(|fault| fault.kind.is_crash()) {
            return self.restart();
        }
        if let Some(error) = error.filter(|_| !self.has_faulted) {
            return violated(Invariant::Answers, format!("a call has failed without a fault: {error}"));
        }

        if struck.is_none() && error.is_none() {
            for tracked in &mut self.tracked {
                tracked.note_durable_records();
                // A read would write the coalesced appends, and so hide their loss.
                if !self.settings.coalesces || self.random.once_in(3) {
                    tracked.note_visible_records()?;
                }
            }
            return Ok(());
        }

        if needs_reboot(struck) {
            self.crash(FaultKind::PowerLoss);
            return self.restart();
        }
        match self.random.below(6) {
            0 => self.close_and_restart(None),
            1 | 2 => {
                self.crash_at_random();
                self.restart()
            }
            _ => self.continue_after_failure(failed),
        }
    }

    /// Disarms the disk, and returns the fault if it has struck. After a crash, the directory is no longer open.
    fn end_fault(&mut self, fault: Option<Fault>) -> Option<Fault> {
        let struck = self.disk.struck();
        self.disk.arm(None);
        let kind = struck?;
        *self.coverage.faults.entry(kind).or_default() += 1;

        self.has_faulted = true;
        if kind.is_crash() {
            self.note_crash(kind);
        } else if !self.settings.is_manual {
            // A job may be about to record that its sync has failed. A kill before that is outside the fault model.
            thread::sleep(JOB_TIME * 5);
        }
        fault
    }

    /// Goes on in the same process, as a broker does: it reopens only the logs that are poisoned.
    fn continue_after_failure(&mut self, failed: [Option<&Operation>; 2]) -> Checked {
        self.count("survived faults");
        for (number, failed) in failed.into_iter().enumerate() {
            match failed {
                Some(Operation::Compact { .. }) => self.count("survived faults in a pass"),
                Some(Operation::Truncate(_)) => self.count("survived faults in a truncation"),
                _ => {}
            }

            let log = self.tracked[number].log();
            // Only a sync reports that coalesced appends could not be written. It also keeps a sync in the background from
            // showing more records in the middle of the check.
            if log.durability().is_synced() {
                let _ = log.sync();
            }
            if !log.is_poisoned() {
                self.tracked[number].check(Survival::All)?;
                continue;
            }

            drop(log);
            self.tracked[number].use_poisoned(failed)?;
            self.tracked[number].set_log(None);
            // The first attempt may report a loss, which the model judges.
            if let Err(error) = self.open_log(number).or_else(|_| self.open_log(number)) {
                return violated(Invariant::Opens, format!("a poisoned log: {error}"));
            }
            self.count("reopened logs");
            let survival = self.survival_with_page_cache();
            self.tracked[number].check(survival)?;
        }
        Ok(())
    }

    // ---- crashes and restarts ----

    fn crash_at_random(&mut self) {
        let kind = *self.random.pick(&[FaultKind::Kill, FaultKind::PowerLoss]);
        self.crash(kind);
    }

    fn crash(&mut self, kind: FaultKind) {
        self.disk.crash(kind, self.random.draw());
        self.disk.arm(None);
        self.note_crash(kind);
    }

    fn note_crash(&mut self, kind: FaultKind) {
        self.abandon();
        if kind == FaultKind::Kill {
            return self.allow(self.survival_with_page_cache());
        }

        self.allow(if self.settings.actual_durability().is_synced() {
            Survival::Prefix
        } else {
            Survival::Any
        });
        // A refused append is cut off without a sync.
        self.tracked.iter_mut().for_each(|tracked| tracked.has_met_full_disk = false);
    }

    /// Drops the handles of a process that has crashed. The disk ignores what they still try.
    fn abandon(&mut self) {
        self.tracked.iter_mut().for_each(|tracked| tracked.set_log(None));
        self.logs = None;
    }

    /// How much of a log must be left if the power stays on.
    fn survival_with_page_cache(&self) -> Survival {
        // With coalescing, only a completed ticket guarantees anything.
        if self.settings.coalesces { Survival::Prefix } else { Survival::All }
    }

    /// Lets the next open find as little as `survival` says.
    fn allow(&mut self, survival: Survival) {
        self.survival = self.survival.max(survival);
    }

    fn close_and_restart(&mut self, fault: Option<Fault>) -> Checked {
        self.disk.arm(fault);
        let closed = self.close();
        let struck = self.end_fault(fault);
        if let Err(error) = closed {
            if !self.has_faulted {
                return violated(Invariant::Opens, format!("a close has failed without a fault: {error}"));
            }
            self.allow(self.survival_with_page_cache());
        }

        if needs_reboot(struck) {
            self.crash(FaultKind::PowerLoss);
        }
        self.restart()
    }

    /// Closes the directory. If that succeeds, every record must survive.
    pub(super) fn close(&mut self) -> Result<(), Error> {
        self.tracked.iter_mut().for_each(|tracked| tracked.set_log(None));
        self.logs.take().expect("an open directory").close()?;
        for TrackedLog { workload, .. } in &mut self.tracked {
            workload.model.promised = workload.model.data_end();
        }
        Ok(())
    }

    /// Opens the directory and checks it. Sometimes a first attempt meets a fault, and the process crashes again.
    fn restart(&mut self) -> Checked {
        if self.random.once_in(3) {
            let fault = any_fault(&mut self.random);
            trace(|| format!("an open with {fault:?}"));
            self.disk.arm(Some(fault));
            if self.open().is_err() {
                self.count("interrupted opens");
            }

            let struck = self.end_fault(Some(fault));
            if needs_reboot(struck) {
                self.crash(FaultKind::PowerLoss);
            } else {
                self.crash_at_random();
            }
        }
        self.open_and_check()
    }

    pub(super) fn open_and_check(&mut self) -> Checked {
        trace(|| "an open".to_owned());
        self.scheduler.reseed(self.random.draw());
        self.open().or_else(|error| violated(Invariant::Opens, error.to_string()))?;
        self.has_faulted = false;

        let survival = std::mem::replace(&mut self.survival, Survival::All);
        self.tracked.iter_mut().try_for_each(|tracked| tracked.check(survival))
    }

    fn open(&mut self) -> Result<(), Error> {
        self.logs = Some(Logs::open(DIRECTORY, self.settings.options(self.disk.mount()))?);
        (0..self.tracked.len()).try_for_each(|number| self.open_log(number))
    }

    fn open_log(&mut self, number: usize) -> Result<(), Error> {
        let name = self.tracked[number].writer.partition();
        let log = self.logs().log(&name.topic, name.partition)?;
        self.tracked[number].set_log(Some(log));
        Ok(())
    }
}

/// Whether the disk may have refused even the record of a failed sync. Only a reboot is safe then.
fn needs_reboot(struck: Option<Fault>) -> bool {
    struck.is_some_and(|fault| fault.kind == FaultKind::Io && fault.repeats > 0)
}
