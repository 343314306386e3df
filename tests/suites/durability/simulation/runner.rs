//! Runs a workload on a log directory in crash-simulating storage, and checks it after each failure and crash.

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
    root: Option<LogManager>,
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
        root: None,
        syncer: Syncer::without_threads(),
        tickets: Vec::new(),
        next_fault: None,
        events: Vec::new(),
    };

    let result = runner.run_workload();
    let operations = runner.storage.operations();
    runner.totals.operations += operations as u64;
    runner.workloads.iter().for_each(|workload| runner.totals.kinds.add(&workload.counts));
    match result.and_then(|()| runner.end()) {
        Ok(()) => Ok(operations),
        Err(violation) => Err(Failure { violation, history: runner.history() }),
    }
}

impl Runner<'_> {
    fn root(&self) -> &LogManager {
        self.root.as_ref().expect("an open root")
    }

    fn log(&self, partition: usize) -> Arc<Log> {
        self.root().log(&partitions()[partition]).expect("an open log")
    }

    /// Whether appends stay in the log's buffer until a sync or a read.
    fn coalesces(&self) -> bool {
        self.scenario.is_tuned
            && matches!(self.scenario.durability(), Durability::Group(_) | Durability::OnFlush)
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
        let (root, recovery) = if self.scenario.is_tuned {
            let cache =
                FileCache::new(storage, NonZero::new(1 + self.scenario.seed as usize % 5).expect("not 0"));
            LogManager::open_resuming(Arc::new(cache), Path::new(ROOT), &options, &|_| Ok(()))?
        } else {
            LogManager::open(storage, Path::new(ROOT), &options)?
        };
        if let Some((partition, error)) = root.failed().first_key_value() {
            return Err(Error::NotRead { path: partition.to_string().into(), reason: error.to_string() });
        }

        for partition in partitions() {
            let log = root.create(&partition, None, config.clone(), NOW)?;
            let durability = match self.scenario.plant {
                Some(Plant::ShowsUnsynced) => Durability::PageCache,
                _ => self.scenario.durability(),
            };
            log.set_write_coalescing(self.scenario.is_tuned);
            log.set_durability(durability, Some(Arc::clone(&self.syncer)))?;
        }
        self.root = Some(root);
        Ok(recovery)
    }

    // ---- the workload ----

    /// Runs the steps, up to the first failure unless the scenario continues after those.
    fn run_workload(&mut self) -> Result<(), Violation> {
        let continues = self.scenario.ending == Ending::Continue;
        match self.try_open() {
            Ok(_) => self.record_guarantees()?,
            Err(_) if continues => self.start(Ending::Reopen)?,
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
                self.carry_on(partition, &operation)?;
            }
        }
        Ok(())
    }

    fn draw_partition(&mut self) -> usize {
        // Transactions need more steps than a coordinator's records do.
        let one_in = if self.scenario.mix == Mix::Compaction { 5 } else { 2 };
        if self.rng.once_in(one_in) { COORDINATOR_LOG } else { DATA_LOG }
    }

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
            Operation::CheckpointOffsets => self.root().checkpoint()?,
            Operation::Restart { is_clean: true } => {
                self.close()?;
                self.try_open()?;
                (0..PARTITIONS).try_for_each(|partition| self.check_log(partition, Survival::All))?;
            }
            Operation::Restart { is_clean: false } => {
                let ending = *self.rng.pick(&[Ending::Kill, Ending::PowerLoss]);
                self.crash(ending);
                self.start(ending)?;
            }
            _ => self.run_on_log(partition, operation)?,
        }

        // A read would write the coalesced appends.
        if !(self.coalesces() && matches!(operation, Operation::Lead(_) | Operation::Coordinate(_))) {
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
        if matches!(operation, Operation::Sync) && self.scenario.plant == Some(Plant::ExtraAppend) {
            let _ = append_tombstone(&log);
        }
        Ok(())
    }

    fn close(&mut self) -> Result<(), Error> {
        self.root.take().expect("an open root").close(1)?;
        for Workload { model, .. } in &mut self.workloads {
            model.promised = model.data_end();
        }
        Ok(())
    }

    /// Records the guarantees that tickets and logs have given so far.
    fn record_guarantees(&mut self) -> Result<(), Violation> {
        let is_synced = self.scenario.durability().is_synced();
        let promises = is_synced && self.scenario.plant != Some(Plant::ShowsUnsynced);
        for (partition, ticket) in &self.tickets {
            let model = &mut self.workloads[*partition].model;
            // Tickets of truncated records no longer guarantee anything.
            if promises && matches!(ticket.status(), Some(Ok(()))) && ticket.offset().0 <= model.end {
                model.promised = model.promised.max(model.data_end_below(ticket.offset().0));
            }
        }
        self.tickets.retain(|(_, ticket)| ticket.status().is_none());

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
        let Some(root) = &self.root else { return Ok(()) };
        let is_alive = !self.has_fault(CrashFault::Stop);
        for log in root.logs() {
            // A dead process cannot reopen files: its last rename may have taken effect without returning.
            if is_alive || !self.scenario.is_tuned {
                read_all(&log)?;
            }
            if log.is_poisoned() && is_alive {
                let again = append_tombstone(&log);
                let refused = matches!(again, Err(AppendError::Log(Error::Poisoned { .. })));
                if !refused || self.scenario.plant == Some(Plant::Unpoisoned) {
                    return violated(Invariant::Poisoned, format!("{again:?} after a failure"));
                }
            }
        }
        Ok(())
    }

    /// Goes on after a single I/O error, as a broker's threads do.
    fn carry_on(&mut self, failed: usize, operation: &Operation) -> Result<(), Violation> {
        self.totals.survived += 1;
        self.totals.survived_passes += u64::from(matches!(operation, Operation::Compact { .. }));
        self.totals.survived_truncations += u64::from(matches!(operation, Operation::Truncate(_)));

        if self.root.is_none() {
            self.storage.clear_fault();
            return self.start(Ending::Reopen);
        }

        for partition in 0..PARTITIONS {
            let log = self.log(partition);
            if self.coalesces() {
                // Only the next sync reports that coalesced appends could not be written.
                let _ = log.sync();
            }
            if log.is_poisoned() {
                // Other threads do not know of the failure yet. Whatever they try must leave the files recoverable.
                let retry = Some(operation).filter(|_| partition == failed && !operation.needs_owner());
                let pass = Operation::Compact { range: cleanable_from(&log, 0), keys_max: 1000 };
                for operation in retry.into_iter().chain([&pass, &Operation::RemoveDeleted(i64::MAX)]) {
                    let _ = operation.perform(&log, NOW);
                }

                // The first attempt may meet the next fault.
                let reopen = || self.root().reopen(log.topic_partition(), NOW);
                if let Err(error) = reopen().or_else(|_| reopen()) {
                    return violated(Invariant::Opens, format!("a poisoned log: {error}"));
                }
                self.check_log(partition, self.survival(Ending::Reopen))?;
            } else if partition == failed {
                self.check_log(partition, Survival::All)?;
            }
        }
        self.record_guarantees()
    }

    // ---- crashes ----

    /// Crashes as the scenario says, and checks the recovery, a later power loss and clean restarts.
    fn end(&mut self) -> Result<(), Violation> {
        let ending = match self.scenario.ending {
            Ending::Continue => Ending::PowerLoss,
            ending => ending,
        };
        if let Faults::At(at, _) = self.scenario.faults {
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
        self.start(ending)?;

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
        self.start(Ending::PowerLoss)?;
        self.check_clean_restarts()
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
            // Dropped after the crash, a log would reopen its file and write its buffer.
            self.storage.set_fault(0, CrashFault::Stop);
            self.root = None;
        }

        let forgets = matches!(self.scenario.plant, Some(Plant::Sabotage(Sabotage::Forget(_))));
        match ending {
            Ending::PowerLoss => self.storage.power_loss(self.rng.draw()),
            Ending::Reopen if !forgets => {}
            _ => self.storage.kill(),
        }

        // A kill or a power loss has reset the trace, so the history needs the copy.
        if self.storage.operations() == 0 {
            self.events.push(Event::Crashed(ending, trace));
        }

        self.root = None;
        self.storage.clear_fault();
        self.next_fault = None;
    }

    /// How much of a log must be left after this ending.
    fn survival(&self, ending: Ending) -> Survival {
        let is_synced =
            self.scenario.durability().is_synced() && self.scenario.plant != Some(Plant::ShowsUnsynced);
        match ending {
            Ending::PowerLoss if !is_synced => Survival::Any,
            Ending::PowerLoss => Survival::Prefix,
            // With coalescing, only a completed ticket guarantees anything.
            _ if self.coalesces() => Survival::Prefix,
            _ => Survival::All,
        }
    }

    /// Opens the directory after `ending`, and checks both logs.
    fn start(&mut self, ending: Ending) -> Result<(), Violation> {
        let recovery = self.try_open().or_else(|error| violated(Invariant::Opens, error.to_string()))?;
        self.totals.rewritten +=
            recovery.partitions.values().filter(|log| log.sync_had_failed).count() as u64;

        for partition in 0..PARTITIONS {
            let end = self.log(partition).log_end_offset().0;
            let model = &self.workloads[partition].model;

            // An abort marker can be in the log although its append failed: the transaction index is written after it.
            let must_be_absent =
                matches!(&model.pending, Pending::Append(batches) if !batches.iter().any(Batch::is_control));
            if must_be_absent
                && self.has_fault(CrashFault::DiskFull)
                && ending != Ending::PowerLoss
                && end > model.end
            {
                return violated(Invariant::FailedIsAbsent, format!("ends at {end}, not {}", model.end));
            }
            self.check_log(partition, self.survival(ending))?;
        }
        self.record_guarantees()
    }

    /// Checks a log against its model, which then adopts it.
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
            if self.scenario.plant == Some(Plant::NoCleanShutdown) {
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

    fn verify(&self) -> Result<(), Violation> {
        if self.scenario.plant == Some(Plant::WrongIndex) {
            self.change_file(".index", |bytes| {
                if let Some(byte) = bytes.get_mut(7) {
                    *byte ^= 1;
                }
            });
        }

        let storage = Arc::new(self.storage.clone());
        let report = Verify::open(storage, [Path::new(ROOT)])
            .and_then(|verify| verify.run(&AtomicBool::new(false), &mut |_| {}));
        match report {
            Ok(report) => {
                // Leftovers of a failed operation are notes, not errors. Deleted batches can reappear without their
                // leader epochs.
                let is_serious = |finding: &Finding| {
                    finding.severity != Severity::Note
                        || finding.is_latent()
                        || finding.kind.name() == "epoch-mismatch"
                };
                let mut wrong = report
                    .all_findings()
                    .filter(|finding| is_serious(finding) && !self.concerns_deleted_batches(finding));
                wrong.next().map_or(Ok(()), |finding| violated(Invariant::Verified, format!("{finding:?}")))
            }
            Err(error) => violated(Invariant::Verified, error.to_string()),
        }
    }

    fn concerns_deleted_batches(&self, finding: &Finding) -> bool {
        let partition = partitions().iter().position(|own| Some(own) == finding.topic_partition.as_ref());
        let Some(Workload { model, .. }) = partition.map(|partition| &self.workloads[partition]) else {
            return false;
        };

        let deleted = model.deleted;
        let is_below = |max_end: i64| finding.offset.is_some_and(|offset| offset.0 <= max_end);
        match finding.kind.name() {
            "epoch-mismatch" => is_below(deleted - 1),
            // A snapshot covers deleted batches, of which only the older ones may reappear.
            "snapshot-differs" => is_below(deleted),
            _ => false,
        }
    }

    /// Formats the events for [`Failure::history`].
    fn history(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut began = Vec::new();
        let last = Event::Crashed(Ending::Continue, self.storage.trace());
        for event in self.events.iter().chain([&last]) {
            match event {
                Event::Began { partition, operation, at } => {
                    began.push((*at, format!("{partition}: {operation:?}")))
                }
                Event::Crashed(ending, trace) => {
                    began.extend(
                        trace.iter().enumerate().map(|(at, call)| (at, format!("    {at:03} {call:?}"))),
                    );

                    // The sort is stable, so each operation precedes its first storage operation.
                    began.sort_by_key(|(at, _)| *at);
                    lines.extend(began.drain(..).map(|(_, line)| line));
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
                self.put(&Path::new(ROOT).join("recovery-point-offset-checkpoint"), b"0\n7\n");
            }
            Some(Plant::WrongSnapshot) => self.change_file(".snapshot", |bytes| {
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

    fn change_file(&self, suffix: &str, change: impl Fn(&mut Vec<u8>)) {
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

/// Appends a record that no model has.
fn append_tombstone(log: &Log) -> Result<Option<Appended>, AppendError> {
    let epoch = log.leader_epochs().latest_epoch().unwrap_or(0);
    log.append_coordinator_records(
        [CoordinatorRecord { timestamp_ms: NOW, key: b"id", value: None }],
        epoch,
        NOW,
    )
}
