//! Runs a workload on a log directory in crash-simulating storage, and checks it after each failure and crash.
//!
//! A [`run`] has three phases:
//!
//! 1. [`Runner::run_workload`] applies random operations to each log and to its model. [`Runner::record_guarantees`]
//!    notes in the model which records the log has promised to keep.
//! 2. [`Runner::crash_and_check_recovery`] crashes, restarts, and compares each log with its model. It then appends again,
//!    and repeats the comparison after a power loss.
//! 3. [`Runner::check_clean_restarts`] requires that the recovered directory needs no further recovery.
//!
//! Each branch on a [`Plant`] is a deliberate bug, which proves that a check can fail. Ordinary runs take none of them.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::Error;
use redrive::batch::BatchFrame;
use redrive::durability::{Durability, Syncer, Ticket};
use redrive::inspect::verify::{Finding, Severity, Verify};
use redrive::internals::{CoordinatorRecord, Sabotage};
use redrive::io::{FileCache, Storage};
use redrive::log::{AppendError, Appended, Log};
use redrive::log_dir::{LogDirRecovery, LogManager, OpenOptions};
use redrive::producer_state::ProducerSnapshot;
use redrive::testing::{CrashFault, CrashStorage};
use redrive_tests::harness::faults::Ending;
use redrive_tests::harness::log::{NOW, cleanable_from};
use redrive_tests::logs::Rng;
use redrive_tests::models::partition::{Batch, Invariant, Pending, Survival, Violation, violated};
use redrive_tests::workload::{
    Counts, Kind, Operation, Outcome, Stopped, Workload, check_producers, found, read_all,
};

use super::scenario::{COORDINATOR_LOG, DATA_LOG, Faults, Mix, PARTITIONS, Plant, Scenario, partitions};

const ROOT: &str = "/d";

/// Totals over all runs.
#[derive(Clone, Debug, Default)]
pub(super) struct Totals {
    pub(super) scenarios: u64,
    pub(super) crashes: u64,
    pub(super) operations: u64,
    pub(super) appends: u64,
    pub(super) starts: u64,
    pub(super) recovery_crashes: u64,
    /// Logs that were written again after a failed sync.
    pub(super) rewritten: u64,
    /// Failures after which the workload went on, and those of them that were in a compaction pass or a truncation.
    pub(super) survived: u64,
    pub(super) survived_passes: u64,
    pub(super) survived_truncations: u64,
    pub(super) kinds: Counts,
}

/// A violation, and the history that led to it.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) violation: Violation,
    /// The operations, each followed by its storage operations.
    pub(super) history: Vec<String>,
}

/// An entry of the history.
enum Event {
    /// An operation on a partition, and the number of its first storage operation.
    Began { partition: usize, operation: Operation, at: usize },
    /// The storage operations since the last reboot or kill.
    Crashed(Ending, Vec<redrive::testing::Operation>),
}

struct Runner<'t> {
    storage: CrashStorage,
    scenario: Scenario,
    totals: &'t mut Totals,
    /// Chooses partitions, faults and the outcomes of crashes.
    rng: Rng,
    workloads: [Workload; PARTITIONS],
    /// `None` while the directory is closed, and after a failed startup.
    manager: Option<LogManager>,
    syncer: Arc<Syncer>,
    /// The tickets that still wait, each with its partition.
    tickets: Vec<(usize, Ticket)>,
    /// The number of the storage operation at which the next of the repeated faults is injected.
    next_fault: Option<usize>,
    events: Vec<Event>,
}

/// Runs a workload, crashes, and checks recovery. Returns the number of storage operations before the crash.
pub(super) fn run(scenario: Scenario, totals: &mut Totals) -> Result<usize, Failure> {
    let storage = CrashStorage::new(scenario.seed);
    storage.create_dir(Path::new(ROOT)).expect("a directory");
    storage.sync_directory(Path::new("/")).expect("synced");
    // The kill restarts the numbering of storage operations, so that the setup does not count.
    storage.kill();

    if let Some(Plant::Sabotage(sabotage)) = scenario.plant {
        storage.sabotage(sabotage);
    }
    if let Faults::At(at, fault) = scenario.faults {
        storage.set_fault(at, fault);
    }

    totals.scenarios += 1;
    let mut runner = Runner {
        storage,
        scenario,
        totals,
        rng: Rng::new(scenario.seed),
        workloads: [1, 2].map(|number| Workload::new(scenario.seed << 2 | number, scenario.shape())),
        manager: None,
        syncer: Syncer::without_threads(),
        tickets: Vec::new(),
        next_fault: None,
        events: Vec::new(),
    };

    let result = runner.run_workload();
    let operations = runner.storage.operations();
    runner.totals.operations += operations as u64;
    runner.workloads.iter().for_each(|workload| runner.totals.kinds.add(&workload.counts));

    let result = result.and_then(|()| runner.crash_and_check_recovery());
    match result.and_then(|()| runner.check_clean_restarts()) {
        Ok(()) => Ok(operations),
        Err(violation) => Err(Failure { violation, history: runner.history() }),
    }
}

impl Runner<'_> {
    fn manager(&self) -> &LogManager {
        self.manager.as_ref().expect("an open log directory")
    }

    fn log(&self, partition: usize) -> Arc<Log> {
        self.manager().log(&partitions()[partition]).expect("an open log")
    }

    /// Whether appends stay in the log's buffer until a sync or a read.
    fn coalesces(&self) -> bool {
        self.scenario.is_tuned
            && matches!(self.scenario.durability(), Durability::Group(_) | Durability::OnFlush)
    }

    fn has_plant(&self, plant: Plant) -> bool {
        self.scenario.plant == Some(plant)
    }

    fn has_fault(&self, wanted: CrashFault) -> bool {
        matches!(self.scenario.faults, Faults::At(_, fault) if fault == wanted)
    }

    fn try_open(&mut self) -> Result<LogDirRecovery, Error> {
        let config = self.scenario.config();
        let options = OpenOptions {
            threads: NonZero::<usize>::MIN,
            config: &|_| config.clone(),
            may_reset: false,
            now_ms: NOW,
            progress: None,
        };
        self.syncer = Syncer::without_threads();
        self.tickets.clear();
        self.totals.starts += 1;

        let storage = Arc::new(self.storage.clone());
        let (manager, recovery) = if self.scenario.is_tuned {
            // The cache is so small that the logs must close and reopen their files.
            let open_files_max = NonZero::new(1 + self.scenario.seed as usize % 5).expect("not 0");
            let cache = FileCache::new(storage, open_files_max);
            LogManager::open_resuming(Arc::new(cache), Path::new(ROOT), &options, &|_| Ok(()))?
        } else {
            LogManager::open(storage, Path::new(ROOT), &options)?
        };
        if let Some((partition, error)) = manager.failed().first_key_value() {
            return Err(Error::NotRead { path: partition.to_string().into(), reason: error.to_string() });
        }

        for partition in partitions() {
            let log = manager.create(&partition, None, config.clone(), NOW)?;
            let durability = match self.scenario.plant {
                Some(Plant::ShowsUnsynced) => Durability::PageCache,
                _ => self.scenario.durability(),
            };
            log.set_write_coalescing(self.scenario.is_tuned);
            log.set_durability(durability, Some(Arc::clone(&self.syncer)))?;
        }
        self.manager = Some(manager);
        Ok(recovery)
    }

    // ---- the workload ----

    /// Runs the steps, up to the first failure unless the scenario continues after those.
    fn run_workload(&mut self) -> Result<(), Violation> {
        let continues = self.scenario.ending == Ending::Continue;
        match self.try_open() {
            Ok(_) => self.record_guarantees()?,
            Err(_) if continues => self.restart_and_check(Ending::Reopen)?,
            Err(_) => return Ok(()),
        }

        let weights = [COORDINATOR_LOG, DATA_LOG].map(|partition| self.scenario.weights(partition));
        for _ in 0..self.scenario.steps {
            self.inject_next_fault();
            let partition = self.draw_partition();
            let log = self.log(partition);
            let operation = self.workloads[partition].draw(&log, &weights[partition]);
            drop(log);

            let has_failed = match self.apply(partition, &operation) {
                Ok(()) => (0..PARTITIONS).any(|partition| self.log(partition).is_poisoned()),
                Err(Stopped::Failed(_)) => true,
                Err(Stopped::Violated(violation)) => return Err(violation),
            };
            if has_failed {
                self.check_failed_logs()?;
                if !continues {
                    break;
                }
                self.continue_after_error(partition, &operation)?;
            }
        }
        Ok(())
    }

    fn draw_partition(&mut self) -> usize {
        // Transactions need more steps than a coordinator's records do.
        let one_in = if self.scenario.mix == Mix::Compaction { 5 } else { 2 };
        if self.rng.once_in(one_in) { COORDINATOR_LOG } else { DATA_LOG }
    }

    /// With repeated faults, schedules another one once the last has fired.
    fn inject_next_fault(&mut self) {
        let Faults::Repeated(distance) = self.scenario.faults else { return };
        let now = self.storage.operations();
        if self.next_fault.is_none_or(|at| at < now) {
            let at = now + self.rng.below(distance) as usize;
            self.storage.set_fault(at, *self.rng.pick(&[CrashFault::Io, CrashFault::ShortWrite]));
            self.next_fault = Some(at);
        }
    }

    fn apply(&mut self, partition: usize, operation: &Operation) -> Result<(), Stopped> {
        self.events.push(Event::Began {
            partition,
            operation: operation.clone(),
            at: self.storage.operations(),
        });
        match *operation {
            Operation::RunSyncer => self.syncer.sync_waiting(),
            Operation::CheckpointOffsets => self.manager().checkpoint()?,
            Operation::Restart { is_clean: true } => {
                self.close()?;
                self.try_open()?;
                (0..PARTITIONS).try_for_each(|partition| self.check_log(partition, Survival::All))?;
            }
            Operation::Restart { is_clean: false } => {
                let ending = *self.rng.pick(&[Ending::Kill, Ending::PowerLoss]);
                self.crash(ending);
                self.restart_and_check(ending)?;
            }
            _ => self.run_on_log(partition, operation)?,
        }

        // Recording the guarantees reads the log, which would write the coalesced appends and so hide their loss.
        let is_append = matches!(operation, Operation::Lead(_) | Operation::Coordinate(_));
        let is_buffered = is_append && self.coalesces();
        if !is_buffered {
            self.record_guarantees()?;
        }
        Ok(())
    }

    fn run_on_log(&mut self, partition: usize, operation: &Operation) -> Result<(), Stopped> {
        let log = self.log(partition);
        let workload = &mut self.workloads[partition];
        if let Outcome::Appended(appended) = workload.try_run(&log, operation)? {
            self.totals.appends += 1;
            self.tickets.push((partition, appended.ticket));
        }
        if matches!(operation, Operation::Sync) && self.has_plant(Plant::ExtraAppend) {
            let _ = append_tombstone(&log);
        }
        Ok(())
    }

    fn close(&mut self) -> Result<(), Error> {
        self.manager.take().expect("an open log directory").close(1)?;
        for Workload { model, .. } in &mut self.workloads {
            model.promised = model.data_end();
        }
        Ok(())
    }

    /// Records the guarantees that tickets and logs have given so far.
    fn record_guarantees(&mut self) -> Result<(), Violation> {
        self.record_completed_tickets();
        self.record_durable_and_visible_offsets()
    }

    /// In a mode that syncs, a completed ticket promises that its records survive a power loss.
    fn record_completed_tickets(&mut self) {
        let is_synced = self.scenario.durability().is_synced();
        let promises = is_synced && !self.has_plant(Plant::ShowsUnsynced);
        for (partition, ticket) in &self.tickets {
            let model = &mut self.workloads[*partition].model;
            // Tickets of truncated records no longer guarantee anything.
            if promises && matches!(ticket.status(), Some(Ok(()))) && ticket.offset().0 <= model.end {
                model.promised = model.promised.max(model.data_end_below(ticket.offset().0));
            }
        }
        self.tickets.retain(|(_, ticket)| ticket.status().is_none());
    }

    /// Records below the durable offset must survive. In a mode that syncs, so must those that a reader could see.
    fn record_durable_and_visible_offsets(&mut self) -> Result<(), Violation> {
        let is_synced = self.scenario.durability().is_synced();
        for partition in 0..PARTITIONS {
            let log = self.log(partition);
            let model = &mut self.workloads[partition].model;
            match self.scenario.plant {
                Some(Plant::PromisesEarly) => model.promised = model.end,
                Some(Plant::ReportsDurableEarly) => model.durable = model.end,
                Some(Plant::ShowsUnsynced) if is_synced => model.seen = log.log_end_offset().0,
                _ => {}
            }

            model.durable = model.durable.max(model.data_end_below(log.durable_offset().0));
            if log.durability().is_synced() {
                let batches = read_all(&log)?;
                let last = batches.last().and_then(|bytes| BatchFrame::new(bytes).ok());
                model.seen = model.seen.max(last.map_or(0, |frame| frame.last_offset().0 + 1));
                model.seen = model.seen.max(model.data_end_below(log.high_watermark().0));
            }
        }
        Ok(())
    }

    // ---- failures ----

    /// Checks that a failed log is readable and refuses appends.
    fn check_failed_logs(&self) -> Result<(), Violation> {
        let Some(manager) = &self.manager else { return Ok(()) };
        let is_alive = !self.has_fault(CrashFault::Stop);
        for log in manager.logs() {
            // A dead process cannot reopen files: its last rename may have taken effect without returning.
            if is_alive || !self.scenario.is_tuned {
                read_all(&log)?;
            }
            if log.is_poisoned() && is_alive {
                let again = append_tombstone(&log);
                let refused = matches!(again, Err(AppendError::Log(Error::Poisoned { .. })));
                if !refused || self.has_plant(Plant::Unpoisoned) {
                    return violated(Invariant::Poisoned, format!("{again:?} after a failure"));
                }
            }
        }
        Ok(())
    }

    /// Goes on after a single I/O error, as a broker's threads do.
    fn continue_after_error(
        &mut self,
        failed_partition: usize,
        operation: &Operation,
    ) -> Result<(), Violation> {
        self.totals.survived += 1;
        self.totals.survived_passes += u64::from(matches!(operation, Operation::Compact { .. }));
        self.totals.survived_truncations += u64::from(matches!(operation, Operation::Truncate(_)));

        if self.manager.is_none() {
            self.storage.clear_fault();
            return self.restart_and_check(Ending::Reopen);
        }

        for partition in 0..PARTITIONS {
            let log = self.log(partition);
            if self.coalesces() {
                // Only the next sync reports that coalesced appends could not be written.
                let _ = log.sync();
            }
            if log.is_poisoned() {
                let is_retried = partition == failed_partition && !operation.needs_owner();
                keep_using_poisoned(&log, is_retried.then_some(operation));
                self.reopen_poisoned(partition)?;
            } else if partition == failed_partition {
                self.check_log(partition, Survival::All)?;
            }
        }
        self.record_guarantees()
    }

    /// Reopens one log while the other stays open, and checks it.
    fn reopen_poisoned(&mut self, partition: usize) -> Result<(), Violation> {
        // The first attempt may meet the next fault.
        let reopen = || self.manager().reopen(&partitions()[partition], NOW);
        if let Err(error) = reopen().or_else(|_| reopen()) {
            return violated(Invariant::Opens, format!("a poisoned log: {error}"));
        }
        self.check_log(partition, self.survival(Ending::Reopen))
    }

    // ---- crashes ----

    /// Crashes as the scenario says, and checks the recovery from that crash and from a later power loss.
    fn crash_and_check_recovery(&mut self) -> Result<(), Violation> {
        let ending = match self.scenario.ending {
            Ending::Continue => Ending::PowerLoss,
            ending => ending,
        };
        if let Faults::At(at, _) = self.scenario.faults {
            // The runs of one seed share their workload, but each gets a different crash.
            self.rng = Rng::new(self.scenario.seed << 32 ^ at as u64);
        }
        self.crash(ending);
        self.plant_before_startup();

        // In half of the runs, startup crashes too.
        if self.rng.once_in(2) && ending != Ending::Reopen {
            self.storage.set_fault(self.rng.below(40) as usize, CrashFault::Stop);
            if self.try_open().is_err() {
                self.totals.recovery_crashes += 1;
            }
            self.crash(ending);
        }
        self.restart_and_check(ending)?;

        // The recovered log's new guarantees must hold too.
        let appends = [(COORDINATOR_LOG, Kind::Coordinate), (DATA_LOG, Kind::Idempotent)];
        let others = [
            (COORDINATOR_LOG, Kind::Sync),
            (COORDINATOR_LOG, Kind::RunSyncer),
            (DATA_LOG, Kind::Transactional),
        ];
        for (partition, kind) in appends.into_iter().chain(appends).chain(others) {
            self.must_succeed(partition, kind)?;
        }

        self.crash(Ending::PowerLoss);
        self.restart_and_check(Ending::PowerLoss)
    }

    /// Applies an operation while no fault is injected.
    fn must_succeed(&mut self, partition: usize, kind: Kind) -> Result<(), Violation> {
        let log = self.log(partition);
        let operation = self.workloads[partition].draw_kind(&log, kind).expect("an operation");
        match self.apply(partition, &operation) {
            Ok(()) => self.record_guarantees(),
            Err(Stopped::Violated(violation)) => Err(violation),
            Err(Stopped::Failed(error)) => {
                violated(Invariant::Opens, format!("{kind:?} after startup: {error}"))
            }
        }
    }

    fn crash(&mut self, ending: Ending) {
        self.totals.crashes += 1;
        let trace = self.storage.trace();
        if self.scenario.is_tuned && ending != Ending::Reopen {
            // A log that is dropped after the crash would reopen its file and write its buffer, which a dead process cannot.
            // So the logs are dropped first, while the storage refuses every operation.
            self.storage.set_fault(0, CrashFault::Stop);
            self.manager = None;
        }

        // Reopening leaves the storage as it is, except that the sabotage which loses a file needs a kill.
        let forgets_a_file = matches!(self.scenario.plant, Some(Plant::Sabotage(Sabotage::Forget(_))));
        match ending {
            Ending::PowerLoss => self.storage.power_loss(self.rng.draw()),
            Ending::Reopen if !forgets_a_file => {}
            _ => self.storage.kill(),
        }

        // A kill or a power loss has reset the trace, so the history needs the copy.
        if self.storage.operations() == 0 {
            self.events.push(Event::Crashed(ending, trace));
        }

        self.manager = None;
        self.storage.clear_fault();
        self.next_fault = None;
    }

    /// How much of a log must be left after this ending.
    fn survival(&self, ending: Ending) -> Survival {
        let is_synced = self.scenario.durability().is_synced() && !self.has_plant(Plant::ShowsUnsynced);
        match ending {
            Ending::PowerLoss if !is_synced => Survival::Any,
            Ending::PowerLoss => Survival::Prefix,
            // With coalescing, only a completed ticket guarantees anything.
            _ if self.coalesces() => Survival::Prefix,
            _ => Survival::All,
        }
    }

    /// Opens the directory after `ending`, and checks both logs.
    fn restart_and_check(&mut self, ending: Ending) -> Result<(), Violation> {
        let recovery = self.try_open().or_else(|error| violated(Invariant::Opens, error.to_string()))?;
        self.totals.rewritten +=
            recovery.partitions.values().filter(|log| log.sync_had_failed).count() as u64;

        for partition in 0..PARTITIONS {
            if self.has_fault(CrashFault::DiskFull) && ending != Ending::PowerLoss {
                self.check_failed_append_is_absent(partition)?;
            }
            self.check_log(partition, self.survival(ending))?;
        }
        self.record_guarantees()
    }

    /// An append that a full disk has refused must not appear at the next startup.
    fn check_failed_append_is_absent(&self, partition: usize) -> Result<(), Violation> {
        let model = &self.workloads[partition].model;
        let Pending::Append(failed) = &model.pending else { return Ok(()) };

        // An abort marker can be in the log although its append failed: the transaction index is written after it.
        let has_marker = failed.iter().any(Batch::is_control);
        let end = self.log(partition).log_end_offset().0;
        if end > model.end && !has_marker {
            return violated(Invariant::FailedIsAbsent, format!("ends at {end}, not {}", model.end));
        }
        Ok(())
    }

    /// Checks a log against its model, which then continues from the batches that have survived.
    fn check_log(&mut self, partition: usize, survival: Survival) -> Result<(), Violation> {
        let log = self.log(partition);
        let model = &mut self.workloads[partition].model;
        if self.scenario.plant == Some(Plant::ReopensTransactions) {
            model.ended_for_good.extend(log.ongoing_transactions().iter().map(|open| open.first_offset.0));
        }
        let checked = model.check(&found(&log)?, survival).and_then(|()| check_producers(&log, model));
        checked.map_err(|Violation { invariant, what }| Violation {
            invariant,
            what: format!("partition {partition}: {what}"),
        })
    }

    /// Two clean restarts must recover and change nothing.
    fn check_clean_restarts(&mut self) -> Result<(), Violation> {
        let mut before = None;
        for round in 0..2 {
            self.close().or_else(|error| violated(Invariant::Opens, format!("a clean shutdown: {error}")))?;
            if self.has_plant(Plant::NoCleanShutdown) {
                let _ = self.storage.remove_file(&Path::new(ROOT).join(".kafka_cleanshutdown"));
            }
            if round == 0 && self.scenario.verifies {
                self.verify()?;
            }

            let recovery = match self.try_open() {
                Ok(recovery) => recovery,
                Err(error) => return violated(Invariant::Opens, format!("after a clean shutdown: {error}")),
            };
            for (partition, log) in &recovery.partitions {
                // Startup removes `.deleted` files.
                let tidied = log.tidied.iter().any(|name| !name.ends_with(".deleted"));
                if !recovery.was_clean || !log.segments.is_empty() || tidied {
                    return violated(Invariant::Idempotent, format!("{partition}: {log:?}"));
                }
            }

            let mut contents = Vec::new();
            for partition in 0..PARTITIONS {
                let log = self.log(partition);
                let found = found(&log)?;
                self.workloads[partition].model.check(&found, Survival::All)?;
                contents.push((log.offsets(), log.leader_epochs().entries().to_vec(), found));
            }
            if before.as_ref().is_some_and(|before| *before != contents) {
                return violated(Invariant::Idempotent, "a second startup changed the log");
            }
            before = Some(contents);
        }
        Ok(())
    }

    /// Runs [`Verify`] on the closed directory.
    fn verify(&self) -> Result<(), Violation> {
        if self.has_plant(Plant::WrongIndex) {
            self.change_files(".index", |bytes| {
                if let Some(byte) = bytes.get_mut(7) {
                    *byte ^= 1;
                }
            });
        }

        let storage = Arc::new(self.storage.clone());
        let report = Verify::open(storage, [Path::new(ROOT)])
            .and_then(|verify| verify.run(&AtomicBool::new(false), &mut |_| {}))
            .or_else(|error| violated(Invariant::Verified, error.to_string()))?;

        for finding in report.all_findings() {
            // Leftovers of a failed operation are harmless notes.
            let is_serious = finding.severity != Severity::Note
                || finding.is_latent()
                || finding.kind.name() == "epoch-mismatch";
            if is_serious && !self.concerns_deleted_batches(finding) {
                return violated(Invariant::Verified, format!("{finding:?}"));
            }
        }
        Ok(())
    }

    /// Whether a finding only shows that a crash has undone a deletion, which is allowed.
    fn concerns_deleted_batches(&self, finding: &Finding) -> bool {
        let partition = partitions().iter().position(|own| Some(own) == finding.topic_partition.as_ref());
        let Some(Workload { model, .. }) = partition.map(|partition| &self.workloads[partition]) else {
            return false;
        };

        let Some(offset) = finding.offset else { return false };

        match finding.kind.name() {
            // Deleted batches can reappear without their leader epochs.
            "epoch-mismatch" => offset.0 < model.deleted,
            // A snapshot covers deleted batches, of which only the older ones may reappear.
            "snapshot-differs" => offset.0 <= model.deleted,
            _ => false,
        }
    }

    /// Formats the events for [`Failure::history`].
    fn history(&self) -> Vec<String> {
        let mut lines = Vec::new();
        // Each of these lines has the number of a storage operation. Those numbers restart at every crash.
        let mut since_crash = Vec::new();
        let last = Event::Crashed(Ending::Continue, self.storage.trace());
        for event in self.events.iter().chain([&last]) {
            match event {
                Event::Began { partition, operation, at } => {
                    since_crash.push((*at, format!("{partition}: {operation:?}")))
                }
                Event::Crashed(ending, trace) => {
                    since_crash.extend(
                        trace.iter().enumerate().map(|(at, call)| (at, format!("    {at:03} {call:?}"))),
                    );

                    // The sort is stable, so each operation precedes its first storage operation.
                    since_crash.sort_by_key(|(at, _)| *at);
                    lines.extend(since_crash.drain(..).map(|(_, line)| line));
                    lines.push(format!("{ending:?}"));
                }
            }
        }
        lines
    }

    // ---- planted bugs that change files ----

    fn plant_before_startup(&self) {
        match self.scenario.plant {
            Some(Plant::DamagedCheckpoint) => {
                // The file announces seven entries and has none.
                self.put(&Path::new(ROOT).join("recovery-point-offset-checkpoint"), b"0\n7\n");
            }
            Some(Plant::WrongSnapshot) => self.change_files(".snapshot", |bytes| {
                if let Ok(mut snapshot) = ProducerSnapshot::parse(bytes)
                    && let Some(entry) = snapshot.entries.first_mut()
                {
                    entry.producer_epoch += 1;
                    *bytes = snapshot.encode().expect("encoded");
                }
            }),
            _ => {}
        }
    }

    fn put(&self, path: &Path, bytes: &[u8]) {
        let _ = self.storage.remove_file(path);
        if let Ok(file) = self.storage.create_file(path) {
            file.write_at(0, bytes).expect("written");
        }
    }

    /// Changes every file with this suffix in both partitions.
    fn change_files(&self, suffix: &str, change: impl Fn(&mut Vec<u8>)) {
        for partition in partitions() {
            let dir = Path::new(ROOT).join(partition.to_string());
            for entry in self.storage.list(&dir).unwrap_or_default() {
                if entry.name.to_string_lossy().ends_with(suffix) {
                    let path = dir.join(&entry.name);
                    let mut bytes = self.storage.content(&path).unwrap_or_default();
                    change(&mut bytes);
                    self.put(&path, &bytes);
                }
            }
        }
    }
}

/// Acts as the threads that do not know of the failure yet. Whatever they try must leave the files recoverable.
fn keep_using_poisoned(log: &Log, retry: Option<&Operation>) {
    let pass = Operation::Compact { range: cleanable_from(log, 0), keys_max: 1000 };
    for operation in retry.into_iter().chain([&pass, &Operation::RemoveDeleted(i64::MAX)]) {
        let _ = operation.perform(log, NOW);
    }
}

/// Appends a record that no model has.
fn append_tombstone(log: &Log) -> Result<Option<Appended>, AppendError> {
    let epoch = log.leader_epochs().latest_epoch().unwrap_or(0);
    log.append_coordinator_records(
        [CoordinatorRecord { timestamp_ms: NOW, key: b"id", value: None }],
        epoch,
        NOW,
    )
}
