//! Runs a script on a log directory in crash-simulating storage, and checks it after recovery.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::Error;
use redrive::durability::{Durability, GroupCommit, Syncer, Ticket};
use redrive::inspect::verify::{Finding, Severity, Verify};
use redrive::internals::{CoordinatorRecord, Sabotage};
use redrive::io::{FileCache, Storage, WritableFile};
use redrive::log::validate::AppendOrigin;
use redrive::log::{AppendError, Appended, LeaderRequest, Log, LogConfig, LogState};
use redrive::log_dir::{LogDirRecovery, LogManager, OpenOptions};
use redrive::producer_state::{ProducerEntry, ProducerSnapshot, ProducerStateManager};
use redrive::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use redrive::testing::{CrashFault, CrashStorage, MemoryStorage, Operation};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::logs::{BatchSpec, RecordSpec, Rng, TRANSACTIONAL};

use super::model::{Batch, Ending, Fingerprint, Invariant, Model, Pending, Violation, read_all, violated};
use super::script::Step;

const NOW: i64 = 1_700_000_000_000;
const ROOT: &str = "/d";
const PRODUCER: i64 = 7;
const TRANSACTIONAL_PRODUCER: i64 = 8;

/// A planted bug that the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plant {
    Sabotage(Sabotage),
    /// Appends count as guaranteed at once.
    PromisesEarly,
    /// A checkpoint file is damaged before startup.
    DamagedCheckpoint,
    /// A clean shutdown does not write its marker.
    NoCleanShutdown,
    /// A producer snapshot has a wrong epoch.
    WrongSnapshot,
    /// Readers see unsynced batches.
    ShowsUnsynced,
    /// A failed log is reported as accepting appends.
    Unpoisoned,
    /// A byte of an index changes.
    WrongIndex,
}

/// The settings and the fault of one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    pub(crate) durability: Durability,
    /// The index of the storage operation that fails, and how it fails.
    pub(crate) fault: Option<(usize, CrashFault)>,
    pub(crate) ending: Ending,
    pub(crate) plant: Option<Plant>,
    /// Whether to run `Verify` at the end, which is the slowest check.
    pub(crate) verifies: bool,
    /// Whether to use a file cache, write coalescing and resumed recovery.
    pub(crate) is_tuned: bool,
}

/// Totals over all runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) scenarios: u64,
    pub(crate) crashes: u64,
    pub(crate) operations: u64,
    pub(crate) appends: u64,
    pub(crate) starts: u64,
    pub(crate) recovery_crashes: u64,
    pub(crate) rewritten: u64,
}

/// Seeds rotate through the durability modes.
pub(crate) fn durability(seed: u64) -> Durability {
    match seed % 4 {
        0 => Durability::PageCache,
        1 => Durability::EachAppend,
        2 => Durability::Group(GroupCommit::default()),
        _ => Durability::OnFlush,
    }
}

fn partitions() -> [TopicPartition; 2] {
    [TopicPartition::new("__transaction_state", 0), TopicPartition::new("topic", 3)]
}

fn config() -> LogConfig {
    LogConfig {
        segment_bytes: 1500,
        index_interval_bytes: 200,
        segment_index_bytes: 4096,
        file_delete_delay_ms: 0,
        producer_id_expiration_ms: i64::from(i32::MAX),
        ..LogConfig::default()
    }
}

struct Runner<'c> {
    storage: CrashStorage,
    scenario: Scenario,
    counts: &'c mut Counts,
    models: [Model; 2],
    root: Option<LogManager>,
    syncer: Arc<Syncer>,
    tickets: Vec<(usize, Ticket)>,
    epochs: [i32; 2],
    values: u64,
    /// The storage operations before each crash.
    traces: Vec<Vec<Operation>>,
}

/// Why a script stopped early.
enum Stopped {
    /// A storage operation failed.
    Failed,
    Violated(Violation),
}

impl From<Violation> for Stopped {
    fn from(violation: Violation) -> Self {
        Self::Violated(violation)
    }
}

/// Runs a script, crashes, and checks recovery. Returns the number of storage operations before the crash.
pub(crate) fn run(script: &[Step], scenario: Scenario, counts: &mut Counts) -> Result<usize, Violation> {
    let storage = CrashStorage::new(scenario.seed);
    storage.create_dir(Path::new(ROOT)).expect("a directory");
    storage.sync_directory(Path::new("/")).expect("synced");
    storage.kill();
    if let Some(Plant::Sabotage(sabotage)) = scenario.plant {
        storage.sabotage(sabotage);
    }
    if let Some((at, fault)) = scenario.fault {
        storage.set_fault(at, fault);
    }
    counts.scenarios += 1;
    let mut runner = Runner {
        storage,
        scenario,
        counts,
        models: Default::default(),
        root: None,
        syncer: Syncer::without_threads(),
        tickets: Vec::new(),
        epochs: [0; 2],
        values: 0,
        traces: Vec::new(),
    };
    let result = runner.run_script(script);
    let operations = runner.storage.operations();
    runner.counts.operations += operations as u64;
    let result = match result {
        Err(Stopped::Violated(violation)) => Err(violation),
        Err(Stopped::Failed) => runner.after_a_failure().and_then(|()| runner.end()),
        Ok(()) => runner.end(),
    };
    result.map(|()| operations).map_err(|mut violation| {
        violation.traces = std::mem::take(&mut runner.traces);
        violation.traces.push(runner.storage.trace());
        violation
    })
}

impl Runner<'_> {
    fn log(&self, partition: usize) -> Arc<Log> {
        let root = self.root.as_ref().expect("an open root");
        root.log(&partitions()[partition]).expect("an open log")
    }

    fn coalesces(&self) -> bool {
        self.scenario.is_tuned
            && matches!(self.scenario.durability, Durability::Group(_) | Durability::OnFlush)
    }

    fn try_open(&mut self) -> Result<LogDirRecovery, Error> {
        let options = OpenOptions {
            threads: NonZero::<usize>::MIN,
            config: &|_| config(),
            may_reset: false,
            now_ms: NOW,
            progress: None,
        };
        self.syncer = Syncer::without_threads();
        self.tickets.clear();
        self.counts.starts += 1;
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
            let log = root.create(&partition, None, config(), NOW)?;
            let durability = match self.scenario.plant {
                Some(Plant::ShowsUnsynced) => Durability::PageCache,
                _ => self.scenario.durability,
            };
            log.set_write_coalescing(self.scenario.is_tuned);
            log.set_durability(durability, Some(Arc::clone(&self.syncer)))?;
        }
        self.root = Some(root);
        Ok(recovery)
    }

    fn run_script(&mut self, script: &[Step]) -> Result<(), Stopped> {
        self.try_open().map_err(|_| Stopped::Failed)?;
        self.record_guarantees()?;
        for step in script {
            self.apply(*step)?;
            // A read would write the coalesced appends.
            if !(self.coalesces() && matches!(step, Step::Append { .. } | Step::InTransaction)) {
                self.record_guarantees()?;
            }
            if (0..2).any(|partition| self.log(partition).is_poisoned()) {
                return Err(Stopped::Failed);
            }
        }
        Ok(())
    }

    /// Records the guarantees that tickets and logs have given so far.
    fn record_guarantees(&mut self) -> Result<(), Violation> {
        let done = |ticket: &Ticket| matches!(ticket.status(), Some(Ok(())));
        let promises =
            self.scenario.durability.is_synced() && self.scenario.plant != Some(Plant::ShowsUnsynced);
        for (partition, ticket) in &self.tickets {
            let model = &mut self.models[*partition];
            // Tickets of truncated records no longer guarantee anything.
            if promises && done(ticket) && ticket.offset().0 <= model.end {
                model.promised = model.promised.max(ticket.offset().0);
            }
        }
        self.tickets.retain(|(_, ticket)| ticket.status().is_none());
        for partition in 0..2 {
            let log = self.log(partition);
            let model = &mut self.models[partition];
            match self.scenario.plant {
                Some(Plant::PromisesEarly) => model.promised = model.end,
                Some(Plant::ShowsUnsynced) if self.scenario.durability.is_synced() => {
                    model.seen = log.log_end_offset().0;
                }
                _ => {}
            }
            model.record_guarantees(&log)?;
        }
        Ok(())
    }

    fn apply(&mut self, step: Step) -> Result<(), Stopped> {
        match step {
            Step::Append { partition: 0, count, bytes } => self.append_records(count, bytes),
            Step::Append { count, bytes, .. } => {
                let (sequence, spec) = self.next_batch(PRODUCER, count, bytes);
                self.append_batch(BatchSpec { base_sequence: sequence, ..spec }, AppendOrigin::Client)
            }
            Step::InTransaction => {
                let (sequence, spec) = self.next_batch(TRANSACTIONAL_PRODUCER, 1, 40);
                let attributes = spec.attributes | TRANSACTIONAL;
                self.append_batch(
                    BatchSpec { base_sequence: sequence, attributes, ..spec },
                    AppendOrigin::Client,
                )
            }
            Step::Marker { is_commit } => {
                let marker = BatchSpec::marker(0, TRANSACTIONAL_PRODUCER, 0, is_commit, 0);
                let marker = BatchSpec { base_timestamp: NOW, ..marker };
                self.append_batch(marker, AppendOrigin::Coordinator)
            }
            Step::Roll(partition) => failed(self.log(partition).roll(NOW)),
            Step::Flush { partition, except } => {
                let log = self.log(partition);
                let offset = Offset((log.log_end_offset().0 - except).max(0));
                failed(log.flush(offset))?;
                let model = &mut self.models[partition];
                model.promised = model.promised.max(model.data_end_below(offset.0));
                Ok(())
            }
            Step::Sync(partition) => {
                failed(self.log(partition).sync())?;
                let model = &mut self.models[partition];
                model.promised = model.data_end();
                Ok(())
            }
            Step::SyncWaiting => {
                self.syncer.sync_waiting();
                Ok(())
            }
            Step::Checkpoint => failed(self.root.as_ref().expect("an open root").checkpoint()),
            Step::CheckpointRecovery(partition) => failed(self.log(partition).checkpoint_recovery(0)),
            Step::RaiseHighWatermark(partition) => {
                let log = self.log(partition);
                failed(log.increment_high_watermark(log.log_end_offset()))
            }
            Step::Truncate { partition, by } => self.truncate(partition, by),
            Step::Reset { partition, above } => {
                let log = self.log(partition);
                // Every third time inside the log.
                let end = log.log_end_offset().0;
                let offset = if above % 3 == 0 { end / 2 } else { end + above };
                self.models[partition].pending = Pending::Reset(offset);
                failed(log.truncate_fully_and_start_at(Offset(offset), None, NOW))?;
                self.models[partition].reset(offset);
                Ok(())
            }
            Step::Delete { partition, except } => {
                let log = self.log(partition);
                let offset = (log.high_watermark().0 - except).max(0);
                self.models[partition].pending = Pending::Delete(offset);
                failed(log.increment_log_start_offset(Offset(offset)))?;
                failed(log.delete_old_segments(NOW))?;
                let model = &mut self.models[partition];
                (model.deleted, model.pending) = (model.deleted.max(offset), Pending::Nothing);
                Ok(())
            }
            Step::RemoveDeleted(partition) => failed(self.log(partition).remove_deleted(NOW)),
            Step::NewEpoch(partition) => {
                self.epochs[partition] += 1;
                failed(self.log(partition).assign_leader_epoch(self.epochs[partition]))
            }
            Step::CleanRestart => {
                let root = self.root.take().expect("an open root");
                let closed = root.close(1);
                if closed.is_err() {
                    return Err(Stopped::Failed);
                }
                self.models.iter_mut().for_each(|model| model.promised = model.data_end());
                self.try_open().map(drop).map_err(|_| Stopped::Failed)
            }
        }
    }

    fn truncate(&mut self, partition: usize, by: i64) -> Result<(), Stopped> {
        let log = self.log(partition);
        let offset = (log.log_end_offset().0 - by).max(log.log_start_offset().0);
        self.models[partition].pending = Pending::Truncate(offset);
        let result = log.truncate_to(Offset(offset), NOW);
        failed(result)?;
        let model = &mut self.models[partition];
        model.truncate(offset);
        // Truncation syncs the log.
        model.promised = model.data_end();
        Ok(())
    }

    fn append_records(&mut self, count: usize, bytes: usize) -> Result<(), Stopped> {
        let log = self.log(0);
        let values: Vec<Vec<u8>> = (0..count).map(|_| self.value(bytes)).collect();
        let base = log.log_end_offset().0;
        let expected = values.iter().enumerate().map(|(number, value)| {
            let base = base + number as i64;
            Batch { base, last: base, fingerprint: Fingerprint::Value(value.clone()) }
        });
        self.models[0].pending = Pending::Append(expected.collect());
        let records = values.iter().map(|value| CoordinatorRecord {
            timestamp_ms: NOW,
            key: b"id",
            value: Some(value),
        });
        let result = log.append_coordinator_records(records, self.epochs[0], NOW);
        self.appended(0, result)
    }

    fn append_batch(&mut self, spec: BatchSpec, origin: AppendOrigin) -> Result<(), Stopped> {
        let log = self.log(1);
        let base = log.log_end_offset().0;
        let mut bytes = spec.encode();
        let last = base + spec.records.len() as i64 - 1;
        let expected = Batch { base, last, fingerprint: Fingerprint::Bytes(bytes.clone()) };
        self.models[1].pending = Pending::Append(vec![expected]);
        let request = LeaderRequest {
            origin,
            leader_epoch: self.epochs[1],
            now_ms: NOW,
            verification_guard: None,
            transaction_version: 0,
        };
        let result = log.append_as_leader(&mut bytes, &request);
        if let Err(AppendError::Producer(_)) = &result {
            // After a truncation, the producer's state may reject the batch.
            self.models[1].pending = Pending::Nothing;
            return Ok(());
        }
        self.appended(1, result)
    }

    fn appended(
        &mut self,
        partition: usize,
        result: Result<Option<Appended>, AppendError>,
    ) -> Result<(), Stopped> {
        match result {
            Ok(Some(appended)) => {
                self.counts.appends += 1;
                let model = &mut self.models[partition];
                if let Pending::Append(batches) = std::mem::take(&mut model.pending)
                    && !appended.is_duplicate
                {
                    model.append(batches);
                }
                self.tickets.push((partition, appended.ticket));
                Ok(())
            }
            Ok(None) => violated(Invariant::Kept, "nothing was appended").map_err(Stopped::from),
            Err(AppendError::Log(_)) => Err(Stopped::Failed),
            Err(other) => violated(Invariant::Kept, format!("an append was refused: {other}"))?,
        }
    }

    fn value(&mut self, bytes: usize) -> Vec<u8> {
        self.values += 1;
        let mut value = format!("{:08}-{:08}", self.scenario.seed, self.values).into_bytes();
        value.resize(value.len() + bytes, b'.');
        value.extend(self.values.to_be_bytes());
        value
    }

    /// The next sequence number and batch of a producer.
    fn next_batch(&mut self, producer_id: i64, count: usize, bytes: usize) -> (i32, BatchSpec) {
        let producers = self.log(1).producer_state();
        let last = producers.entry(ProducerId(producer_id)).and_then(|entry| entry.last_batch().copied());
        let sequence = last.map_or(0, |last| last.metadata.last_sequence + 1);
        let value = self.value(bytes);
        let records =
            (0..count).map(|delta| RecordSpec::new(delta as i32, b"k".to_vec(), Some(value.clone())));
        let (producer_epoch, base_timestamp) = (0, NOW);
        let spec = BatchSpec {
            producer_id,
            producer_epoch,
            base_timestamp,
            records: records.collect(),
            ..BatchSpec::default()
        };
        (sequence, spec)
    }

    /// Checks that a failed log is readable and refuses appends.
    fn after_a_failure(&mut self) -> Result<(), Violation> {
        let Some(root) = &self.root else { return Ok(()) };
        let is_alive = self.scenario.fault.is_some_and(|(_, fault)| fault != CrashFault::Stop);
        for (number, partition) in partitions().iter().enumerate() {
            let Some(log) = root.log(partition) else { continue };
            // A dead process cannot reopen files: its last rename may have taken effect without returning.
            if is_alive || !self.scenario.is_tuned {
                read_all(&log)?;
            }
            if log.is_poisoned() && is_alive {
                let again = log.append_coordinator_records(
                    [CoordinatorRecord { timestamp_ms: NOW, key: b"id", value: None }],
                    self.epochs[number],
                    NOW,
                );
                let refused = matches!(again, Err(AppendError::Log(Error::Poisoned { .. })));
                if !refused || self.scenario.plant == Some(Plant::Unpoisoned) {
                    return violated(Invariant::Poisoned, format!("{again:?} after a failure"));
                }
            }
        }
        Ok(())
    }

    // ---- crashes ----

    fn end(&mut self) -> Result<(), Violation> {
        let ending = self.scenario.ending;
        self.crash(ending);
        let at = self.scenario.fault.map_or(0, |(at, _)| at as u64);
        let rng = &mut Rng::new(self.scenario.seed << 32 ^ at ^ 0x5eed);
        self.plant_before_startup();
        // In half of the runs, startup crashes too.
        if rng.once_in(2) && ending != Ending::Reopen {
            self.storage.set_fault(rng.below(40) as usize, CrashFault::Stop);
            if self.try_open().is_err() {
                self.counts.recovery_crashes += 1;
            }
            self.crash(ending);
        }
        self.start(ending, true)?;
        // The recovered log's new guarantees must hold too.
        for count in 1..3 {
            for partition in 0..2 {
                let step = Step::Append { partition, count, bytes: 50 };
                self.must_succeed(step)?;
            }
        }
        self.must_succeed(Step::Sync(0))?;
        self.must_succeed(Step::SyncWaiting)?;
        self.must_succeed(Step::InTransaction)?;
        self.crash(Ending::PowerLoss);
        self.start(Ending::PowerLoss, false)?;
        self.check_clean_restarts()
    }

    /// Applies a step while no fault is injected.
    fn must_succeed(&mut self, step: Step) -> Result<(), Violation> {
        match self.apply(step) {
            Ok(()) => self.record_guarantees(),
            Err(Stopped::Violated(violation)) => Err(violation),
            Err(Stopped::Failed) => violated(Invariant::Opens, format!("{step:?} fails after startup")),
        }
    }

    fn crash(&mut self, ending: Ending) {
        self.counts.crashes += 1;
        self.traces.push(self.storage.trace());
        if self.scenario.is_tuned && ending != Ending::Reopen {
            // Dropped after the crash, a log would reopen its file and write its buffer.
            self.storage.set_fault(0, CrashFault::Stop);
            self.root = None;
        }
        match ending {
            Ending::PowerLoss => {
                let at = self.scenario.fault.map_or(0, |(at, _)| at as u64);
                self.storage.power_loss(
                    Rng::new(self.scenario.seed << 40 ^ at << 8 ^ self.traces.len() as u64).draw(),
                );
            }
            Ending::Kill => self.storage.kill(),
            Ending::Reopen => {}
        }
        self.root = None;
        self.storage.clear_fault();
        if ending == Ending::Reopen
            && matches!(self.scenario.plant, Some(Plant::Sabotage(Sabotage::Forget(_))))
        {
            self.storage.kill();
        }
    }

    fn start(&mut self, ending: Ending, is_first: bool) -> Result<(), Violation> {
        let recovery = match self.try_open() {
            Ok(recovery) => recovery,
            Err(error) => return violated(Invariant::Opens, format!("{error}")),
        };
        let rewritten = recovery.partitions.values().filter(|log| log.sync_had_failed).count();
        self.counts.rewritten += rewritten as u64;
        // With coalescing, only a completed ticket guarantees anything.
        let checked_as = if self.coalesces() { Ending::PowerLoss } else { ending };
        let full = matches!(self.scenario.fault, Some((_, CrashFault::DiskFull))) && is_first;
        for partition in 0..2 {
            let log = self.log(partition);
            let model = &mut self.models[partition];
            let is_absent = match &model.pending {
                Pending::Append(batches) => !batches.iter().any(Batch::is_marker),
                _ => false,
            };
            let failed = is_absent && full && ending != Ending::PowerLoss;
            if failed && log.log_end_offset().0 > model.end {
                let what = format!("ends at {}, not {}", log.log_end_offset(), model.end);
                return violated(Invariant::FailedIsAbsent, what);
            }
            model.check(&log, checked_as)?;
            let is_deleted = model.deleted > 0;
            self.check_producers(&log, is_deleted)?;
        }
        self.record_guarantees()
    }

    /// Checks producer state against one that is rebuilt from the batches alone.
    fn check_producers(&self, log: &Log, is_deleted: bool) -> Result<(), Violation> {
        let memory = MemoryStorage::new();
        for base in log.segment_base_offsets() {
            let name =
                SegmentFileName { offset: base, kind: SegmentFileKind::Log, state: SegmentFileState::Live }
                    .to_string();
            let bytes = self.storage.content(log.directory().join(&name)).expect("a segment");
            memory.write(Path::new("/m").join(log.topic_partition().to_string()).join(name), bytes);
        }
        let state = LogState {
            log_start_offset: Some(log.log_start_offset()),
            high_watermark: Some(log.high_watermark()),
            now_ms: NOW,
            ..LogState::default()
        };
        let directory = Path::new("/m").join(log.topic_partition().to_string());
        let made = Log::open(Arc::new(memory), &directory, log.topic_partition().clone(), config(), &state);
        let (reference, _) = match made {
            Ok(made) => made,
            Err(error) => return violated(Invariant::Opens, format!("a bare copy: {error}")),
        };
        let (own, reference) = (log.producer_state(), reference.producer_state());
        for entry in reference.entries() {
            let mut expected = entry.to_snapshot();
            let found = own.entry(entry.producer_id()).map(|entry| entry.to_snapshot());
            if let Some(found) = &found
                && is_deleted
            {
                // Snapshots also cover deleted markers and transaction starts.
                expected.coordinator_epoch = found.coordinator_epoch;
                expected.current_txn_first_offset = found.current_txn_first_offset;
                // They also cover deleted batches that are newer than a segment that reappeared.
                let last = |entry: &ProducerEntry| entry.last_batch.map(|batch| batch.last_offset);
                if last(found) > last(&expected) {
                    expected.last_batch = found.last_batch;
                }
            }
            if found.as_ref() != Some(&expected) {
                let what = format!("{}: {found:?} instead of {expected:?}", log.topic_partition());
                return violated(Invariant::Producers, what);
            }
        }
        let open = |producers: &ProducerStateManager| producers.ongoing_transactions().collect::<Vec<_>>();
        if !is_deleted && open(&own) != open(&reference) {
            let what =
                format!("{}: {:?} are open, not {:?}", log.topic_partition(), open(&own), open(&reference));
            return violated(Invariant::Producers, what);
        }
        Ok(())
    }

    /// Two clean restarts must recover and change nothing.
    fn check_clean_restarts(&mut self) -> Result<(), Violation> {
        let mut before = None;
        for round in 0..2 {
            let root = self.root.take().expect("an open root");
            if let Err(error) = root.close(1) {
                return violated(Invariant::Opens, format!("a clean shutdown: {error}"));
            }
            self.models.iter_mut().for_each(|model| model.promised = model.data_end());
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
            let mut found = Vec::new();
            for partition in 0..2 {
                let log = self.log(partition);
                self.models[partition].check(&log, Ending::Kill)?;
                found.push((log.offsets(), log.leader_epochs().entries().to_vec(), read_all(&log)?));
            }
            if before.replace(found.clone()).is_some_and(|before| before != found) {
                return violated(Invariant::Idempotent, "a second startup changed the log");
            }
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
                let mut wrong = report.all_findings().filter(|finding| {
                    // Leftovers of a failed operation are notes, not errors. Deleted batches can reappear without their
                    // leader epochs.
                    (finding.severity != Severity::Note || finding.kind.name() == "epoch-mismatch")
                        && !self.concerns_deleted_batches(finding)
                });
                wrong.next().map_or(Ok(()), |finding| violated(Invariant::Verified, format!("{finding:?}")))
            }
            Err(error) => violated(Invariant::Verified, error.to_string()),
        }
    }

    fn concerns_deleted_batches(&self, finding: &Finding) -> bool {
        let partition = partitions().iter().position(|own| Some(own) == finding.topic_partition.as_ref());
        let deleted = partition.map_or(0, |partition| self.models[partition].deleted);
        let is_below = |max_end: i64| finding.offset.is_some_and(|offset| offset.0 <= max_end);
        match finding.kind.name() {
            "epoch-mismatch" => is_below(deleted - 1),
            // A snapshot covers deleted batches, of which only the older ones may reappear.
            "snapshot-differs" => is_below(deleted),
            _ => false,
        }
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
            let file: Arc<dyn WritableFile> = file;
            file.write_at(0, bytes).expect("written");
        }
    }

    fn change_file(&self, suffix: &str, change: impl Fn(&mut Vec<u8>)) {
        for partition in partitions() {
            let dir: PathBuf = Path::new(ROOT).join(partition.to_string());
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

fn failed<T, E>(result: Result<T, E>) -> Result<(), Stopped> {
    result.map(drop).map_err(|_| Stopped::Failed)
}
