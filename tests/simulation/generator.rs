//! Draws the steps of a [history](crate::history): the operations that run together, and the faults that they meet.

use std::iter::Cycle;
use std::slice;

use redrive_tests::logs::Rng;

use crate::faults::{Call, Fault, FaultKind};
use crate::history::{Focus, Mode, Operation, Settings, Step, Syncs, TableChecks};

/// Each operation, its usual weight, and about how many storage calls it makes.
const OPERATIONS: [(Operation, u64, u64); 51] = [
    (Operation::Commit, 30, 16),
    (Operation::CommitMany, 6, 128),
    (Operation::CommitTogether, 8, 24),
    (Operation::CommitLarge, 2, 16),
    (Operation::Prepare, 4, 8),
    (Operation::CommitPrepared, 5, 8),
    (Operation::Abort, 2, 8),
    (Operation::NewProducer, 3, 8),
    (Operation::FencedCommit, 3, 8),
    (Operation::Append, 8, 8),
    (Operation::AppendMany, 3, 128),
    (Operation::AppendIdempotent, 6, 8),
    (Operation::AppendOldEpoch, 3, 4),
    (Operation::AppendInvalid, 2, 4),
    (Operation::BrokerInit, 3, 8),
    (Operation::BrokerSend, 14, 16),
    (Operation::BrokerSendOffsets, 4, 16),
    (Operation::BrokerEnd, 10, 16),
    (Operation::BrokerOverlap, 5, 48),
    (Operation::BrokerFencedSend, 2, 8),
    (Operation::CommitOffsets, 3, 8),
    (Operation::DeleteOffsets, 2, 8),
    (Operation::CreateTopic, 7, 64),
    (Operation::GrowTopic, 2, 32),
    (Operation::ReconfigureTopic, 2, 8),
    (Operation::DeleteTopic, 3, 64),
    (Operation::ReplaceTopic, 2, 128),
    (Operation::DeleteRecords, 3, 32),
    (Operation::Compact, 9, 128),
    (Operation::Sync, 2, 32),
    (Operation::FreeSpace, 1, 16),
    (Operation::Backup, 2, 256),
    (Operation::WriteInternal, 2, 8),
    (Operation::Read, 5, 4),
    (Operation::Wait, 4, 4),
    (Operation::KeepTable, 16, 16),
    (Operation::ReadTable, 12, 8),
    (Operation::LoadWideTable, 1, 128),
    (Operation::Inspect, 2, 4),
    (Operation::Idle, 4, 64),
    (Operation::Rest, 2, 64),
    (Operation::StepClock, 6, 64),
    (Operation::SetClockBack, 2, 64),
    (Operation::ChangeRole, 6, 16),
    (Operation::Refetch, 10, 64),
    (Operation::Diverge, 10, 64),
    (Operation::Close, 4, 128),
    (Operation::Crash, 6, 2),
    (Operation::Settle, 2, 16),
    (Operation::OpenReadOnly, 1, 64),
    (Operation::OpenWithoutSegment, 1, 64),
];
/// About how many storage calls an open makes.
const OPEN_CALLS: u64 = 256;
/// The most attempts in a row to open the store that meet a fault.
const OPEN_FAULTS_MAX: usize = 3;

pub(crate) struct Generator {
    pub(crate) random: Rng,
    /// Each operation as often as its weight.
    operations: Vec<Operation>,
    /// Most steps take the next of these, if there are any.
    cycle: Cycle<slice::Iter<'static, Operation>>,
    faults: Vec<FaultKind>,
    /// Whether power losses strike long writes.
    tears_writes: bool,
    /// Whether most writes and most recoveries meet a fault at one of their first syncs.
    chains_faults: bool,
    /// One in so many steps has a fault.
    fault_rate: u64,
    /// One in so many steps has several operations.
    concurrency_rate: u64,
}

impl Generator {
    pub(crate) fn all_operations() -> impl Iterator<Item = Operation> {
        OPERATIONS.iter().map(|(operation, ..)| *operation)
    }

    /// Each history lacks some operations and favours others, which reaches deeper states than a fixed mix.
    pub(crate) fn new(mut random: Rng, settings: &Settings) -> Self {
        let mut operations = Vec::new();
        for (operation, weight, _) in OPERATIONS {
            let factor = match operation {
                Operation::KeepTable | Operation::ReadTable => {
                    (settings.tables != TableChecks::Unused).into()
                }
                Operation::Backup | Operation::ReplaceTopic | Operation::LoadWideTable
                    if settings.mode == Mode::Replicated =>
                {
                    0
                }
                _ if settings.focus != Focus::Everything => settings.focus.factor(operation),
                Operation::ChangeRole | Operation::Refetch | Operation::Diverge
                    if settings.mode != Mode::Replicated =>
                {
                    0
                }

                Operation::Commit | Operation::CreateTopic => 1,
                _ => *random.pick(&[0, 1, 1, 3]),
            };
            operations.extend((0..weight * factor).map(|_| operation));
        }

        let mut faults = Vec::from(FaultKind::ALL);
        // One EIO has the most places to strike.
        faults.push(FaultKind::Io);
        let tears_writes = settings.focus == Focus::TornWrites;
        if tears_writes {
            faults = vec![FaultKind::PowerLoss, FaultKind::PowerLoss, FaultKind::FailedSync];
        }
        faults.retain(|kind| *kind != FaultKind::PowerLoss || settings.syncs != Syncs::PageCache);

        let fault_rate = if tears_writes { 2 } else { *random.pick(&[2, 4, 4, 8, 1000]) };
        let concurrency_rate = *random.pick(&[1, 2, 4, 8]);
        let cycle = if random.once_in(2) { settings.focus.cycle() } else { &[] };
        Self {
            random,
            operations,
            cycle: cycle.iter().cycle(),
            faults,
            tears_writes,
            chains_faults: settings.focus == Focus::Recovery && settings.syncs != Syncs::PageCache,
            fault_rate,
            concurrency_rate,
        }
    }

    fn choose_operations(&mut self) -> Vec<Operation> {
        if !self.random.once_in(8)
            && let Some(next) = self.cycle.next()
        {
            return vec![*next];
        }
        let count = if self.random.once_in(self.concurrency_rate) { 2 + self.random.below(3) } else { 1 };
        (0..count).map(|_| *self.random.pick(&self.operations)).collect()
    }

    pub(crate) fn step(&mut self) -> Step {
        let mut operations = self.choose_operations();
        // A compaction pass is brief, and would otherwise seldom meet these.
        let meets_compaction = operations.iter().any(|operation| {
            matches!(
                operation,
                Operation::Backup | Operation::Refetch | Operation::DeleteTopic | Operation::Close
            )
        });
        if meets_compaction && self.random.once_in(2) {
            operations.push(Operation::Compact);
        }

        // A table's load is brief too.
        let replaces_segments = operations.iter().any(|operation| {
            matches!(
                operation,
                Operation::Compact | Operation::Refetch | Operation::DeleteRecords | Operation::DeleteTopic
            )
        });
        if replaces_segments && self.operations.contains(&Operation::ReadTable) && self.random.once_in(3) {
            operations.push(*self.random.pick(&[Operation::KeepTable, Operation::ReadTable]));
        }

        // Alone, a crash finds a store at rest.
        if operations == [Operation::Crash] && self.random.once_in(2) {
            operations.push(*self.random.pick(&self.operations));
        }

        if let Some(alone) = operations.iter().find(|operation| operation.runs_alone()) {
            operations = vec![*alone];
        }
        self.step_of(operations)
    }

    /// Returns steps that test the effect of `step`, and that chance alone would seldom put after it.
    pub(crate) fn follow_ups(&mut self, step: &Step, settings: &Settings) -> Vec<Step> {
        let has = |wanted| step.operations.iter().any(|(operation, _)| *operation == wanted);
        let mut steps = Vec::new();

        // A copy or a restart must keep the change, before a roll or a checkpoint records it a second time.
        let is_administrative = step.operations.iter().any(|(operation, _)| operation.is_administrative());
        if is_administrative && self.random.once_in(4) {
            let copy = if settings.mode == Mode::Replicated { Operation::Crash } else { Operation::Backup };
            let next = self.random.pick_weighted(&[(copy, 2), (Operation::Close, 1)]);
            steps.push(self.step_of(vec![next]));
        }

        let may_expire_ids = has(Operation::StepClock) && settings.focus == Focus::Everything;
        if may_expire_ids && self.random.once_in(4) {
            steps.push(self.step_of(vec![Operation::CommitTogether]));
        }

        // The replaced producer is gone after the next restart, so it would otherwise seldom get its turn.
        if has(Operation::NewProducer) && self.random.once_in(2) {
            steps.push(self.step_of(vec![Operation::FencedCommit]));
        }

        // Likewise, most transactions of clients would end in a restart or a timeout.
        let sends = has(Operation::BrokerSend) || has(Operation::BrokerSendOffsets);
        if sends && self.random.once_in(4) {
            steps.push(self.step_of(vec![Operation::BrokerEnd]));
        }
        steps
    }

    /// Draws the faults and seeds for a step with these operations.
    pub(crate) fn step_of(&mut self, operations: Vec<Operation>) -> Step {
        let listed = OPERATIONS.iter().filter(|(operation, ..)| operations.contains(operation));
        let calls = listed.map(|(.., calls)| calls).sum();

        let mut open_faults = Vec::new();
        while !self.tears_writes
            && open_faults.len() < OPEN_FAULTS_MAX
            && self.random.once_in(self.fault_rate)
        {
            open_faults.push(self.fault(OPEN_CALLS));
        }
        let mut fault = self.random.once_in(self.fault_rate).then(|| self.fault(calls));

        if self.chains_faults {
            use FaultKind::{FailedSync, Kill, PowerLoss};
            fault = Some(self.fault_at_sync(&[FailedSync, FailedSync, Kill], 3));
            open_faults.clear();
            if self.random.once_in(4) {
                open_faults.push(self.fault_at_sync(&[FailedSync, Kill], 8));
            }
            // The first syncs decide what a recovery keeps. Before them, a power loss is no second fault.
            let skip = *self.random.pick(&[1, 1, 1, 2, 2, 3, 4, 6]);
            open_faults.push(Fault { skip, ..self.fault_at_sync(&[PowerLoss], 1) });
        }

        Step {
            seed: self.random.draw(),
            open_faults,
            operations: operations.into_iter().map(|operation| (operation, self.random.draw())).collect(),
            fault,
        }
    }

    /// Returns a fault that strikes within so many syncs.
    fn fault_at_sync(&mut self, kinds: &[FaultKind], syncs: u64) -> Fault {
        let kind = *self.random.pick(kinds);
        let skip = self.random.below(syncs);
        Fault { kind, call: Some(Call::Sync), skip, repeats: 0, seed: self.random.draw() }
    }

    /// Returns a fault that is likely to strike within so many calls.
    fn fault(&mut self, calls: u64) -> Fault {
        let kind = *self.random.pick(&self.faults);
        if self.tears_writes && kind == FaultKind::PowerLoss {
            return Fault {
                kind,
                call: Some(Call::LongWrite),
                skip: self.random.pick_weighted(&[(0, 2), (1, 1)]),
                repeats: 0,
                seed: self.random.draw(),
            };
        }

        // Aiming at one kind of call reaches the rare ones, such as a rename.
        let call = self.random.once_in(2).then(|| *self.random.pick(kind.calls()));

        // The estimate gives each kind of call an eighth of all calls. The shift favours the early ones.
        let matching_calls = calls * call.map_or(kind.calls().len() as u64, |_| 1) / 8;
        let skip = self.random.below(1 + matching_calls) >> self.random.below(3);

        let seed = self.random.draw();
        let lasts = matches!(kind, FaultKind::DiskFull | FaultKind::TooManyFiles);
        let repeats = if lasts { [0, 3, 100, 100][seed as usize % 4] } else { 0 };
        Fault { kind, call, skip, repeats, seed }
    }
}
