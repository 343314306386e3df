//! The options, operations and faults that a seed chooses.

use std::num::NonZero;
use std::sync::Arc;

use redrive::compaction::{CleanerConfig, LogCleanerConfig};
use redrive::internals::Sabotage;
use redrive::io::{FileCache, Storage};
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::{Durability, GroupCommit, LogsOptions, TopicPartition};
use redrive_tests::logs::Rng;
use redrive_tests::workload::{Kind, Shape};

use super::planted::Bug;
use crate::faults::{Fault, FaultKind};

pub(super) const DIRECTORY: &str = "/data";
/// The time after a change at which the cleaner looks at a log.
pub(super) const CLEANER_BACKOFF_MS: u64 = 200;
/// A compaction lag that no history reaches.
const NEVER_MS: i64 = 1 << 50;

/// Who appends to a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writer {
    Coordinator,
    Producers,
}

impl Writer {
    pub(super) const ALL: [Self; 2] = [Self::Coordinator, Self::Producers];

    pub(super) fn partition(self) -> TopicPartition {
        match self {
            Self::Coordinator => TopicPartition::new("__transaction_state", 0),
            Self::Producers => TopicPartition::new("topic", 3),
        }
    }
}

/// The mix of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mix {
    Ordinary,
    /// With recovery checkpoints and more truncations.
    Checkpoints,
    /// Transactions that span small segments, with compaction, retention, deep truncations and crashes.
    Compaction,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) seed: u64,
    pub(super) mix: Mix,
    pub(super) durability: Durability,
    /// Whether the history runs the jobs as one of its operations, and `Logs` has no threads.
    pub(super) is_manual: bool,
    /// Whether the jobs compact the logs. If not, the workloads run their own passes. The model must know when a pass can
    /// run, so this needs the manual mode.
    pub(super) has_cleaner: bool,
    /// Whether appends share a write, where the durability mode allows that.
    pub(super) coalesces: bool,
    /// The capacity of a file cache that is so small that the logs must close and reopen their files.
    open_files_max: Option<NonZero<usize>>,
    /// Some histories never delete, so that all producer state can be rebuilt from the log.
    deletes: bool,
    /// One in so many steps has a fault.
    fault_rate: u64,
    pub(super) thresholds: u64,
    pub(super) bug: Option<Bug>,
}

// The weights of the operations other than appends. `Settings::weights` combines them.
pub(super) const ORDINARY: [(Kind, u64); 11] = [
    (Kind::Roll, 8),
    (Kind::Flush, 12),
    (Kind::Sync, 8),
    (Kind::RunJobs, 12),
    (Kind::CheckpointOffsets, 3),
    (Kind::Replicate, 8),
    (Kind::TruncateTail, 4),
    (Kind::RemoveDeleted, 4),
    (Kind::AssignEpoch, 4),
    (Kind::CleanRestart, 2),
    (Kind::Compact, 4),
];
const DELETIONS: [(Kind, u64); 2] = [(Kind::DeleteMost, 7), (Kind::Reset, 1)];
const CHECKPOINTS: [(Kind, u64); 2] = [(Kind::CheckpointRecovery, 44), (Kind::TruncateTail, 9)];
pub(super) const COMPACTION: [(Kind, u64); 16] = [
    (Kind::Roll, 16),
    (Kind::Sync, 8),
    (Kind::Replicate, 20),
    (Kind::Compact, 60),
    (Kind::DeleteStable, 4),
    (Kind::DeleteToBoundary, 4),
    (Kind::TruncateAnywhere, 1),
    (Kind::TruncateToHead, 1),
    (Kind::TruncateAtRemovedMarker, 20),
    (Kind::Flush, 2),
    (Kind::RunJobs, 2),
    (Kind::CheckpointOffsets, 2),
    (Kind::CheckpointRecovery, 2),
    (Kind::RemoveDeleted, 2),
    (Kind::CleanRestart, 1),
    (Kind::UncleanRestart, 2),
];

impl Settings {
    pub(super) fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut random = Rng::new(seed);
        let modes = [
            Durability::PageCache,
            Durability::EachAppend,
            Durability::Group(GroupCommit::default()),
            Durability::OnFlush,
        ];
        let durability = modes[seed as usize % modes.len()];
        let may_coalesce = matches!(durability, Durability::Group(_) | Durability::OnFlush);
        let is_manual = random.once_in(3);

        Self {
            seed,
            mix: *random.pick(&[Mix::Ordinary, Mix::Ordinary, Mix::Checkpoints, Mix::Compaction]),
            durability,
            is_manual,
            has_cleaner: is_manual && random.once_in(2),
            coalesces: may_coalesce && random.once_in(2),
            open_files_max: NonZero::new(random.below(12) as usize).filter(|files| files.get() <= 5),
            deletes: random.once_in(2),
            fault_rate: *random.pick(&[2, 4, 16]),
            thresholds: if random.once_in(2) { 0 } else { random.draw() },
            bug,
        }
    }

    pub(super) fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    pub(super) fn steps(&self) -> usize {
        if self.mix == Mix::Compaction { 200 } else { 40 }
    }

    /// The mode that the logs really have.
    pub(super) fn actual_durability(&self) -> Durability {
        if self.has_bug(Bug::ShowsUnsynced) { Durability::PageCache } else { self.durability }
    }

    pub(super) fn options(&self, mut storage: Arc<dyn Storage>) -> LogsOptions {
        let config = LogConfig {
            segment_bytes: if self.mix == Mix::Compaction { 500 } else { 1500 },
            index_interval_bytes: 200,
            segment_index_bytes: 4096,
            file_delete_delay_ms: 0,
            cleanup_policy: if self.has_cleaner { CleanupPolicy::COMPACT } else { CleanupPolicy::DELETE },
            min_cleanable_dirty_ratio: 0.0,
            // `__transaction_state` is compacted whatever the policy, so only this keeps the jobs away from it.
            min_compaction_lag_ms: if self.has_cleaner { 0 } else { NEVER_MS },
            // The pass after the one that finds a marker without records removes it.
            delete_retention_ms: 0,
            retention_ms: -1,
            producer_id_expiration_ms: i64::from(i32::MAX),
            ..LogConfig::default()
        };
        let cleaner = LogCleanerConfig {
            cleaner: CleanerConfig { dedupe_buffer_bytes: 4096, ..CleanerConfig::default() },
            backoff_ms: CLEANER_BACKOFF_MS,
            ..LogCleanerConfig::default()
        };
        if let Some(open_files_max) = self.open_files_max {
            storage = Arc::new(FileCache::new(storage, open_files_max));
        }

        let options =
            LogsOptions::new(config).storage(storage).cleaner(cleaner).durability(self.actual_durability());
        if self.is_manual { options.manual() } else { options }
    }

    pub(super) fn shape(&self) -> Shape {
        let ordinary = Shape {
            transactional_ids: 1,
            idempotent_ids: 1,
            keys: 6,
            records_max: 3,
            padding: 10..=400,
            ..Shape::default()
        };
        match self.mix {
            Mix::Ordinary => ordinary,
            Mix::Checkpoints => Shape { tail: 3, ..ordinary },
            Mix::Compaction => {
                Shape { transactional_ids: 2, keys: 60, records_max: 2, padding: 100..=150, ..ordinary }
            }
        }
    }

    pub(super) fn weights(&self, writer: Writer) -> Vec<(Kind, u64)> {
        let mut weights = match writer {
            Writer::Coordinator => vec![(Kind::Coordinate, 52)],
            Writer::Producers if self.mix == Mix::Compaction => {
                vec![(Kind::Idempotent, 36), (Kind::Transactional, 10), (Kind::Marker, 10)]
            }
            Writer::Producers => vec![
                (Kind::Idempotent, 52),
                (Kind::Transactional, 24),
                (Kind::Marker, 12),
                (Kind::SpareMarker, 4),
            ],
        };
        if self.mix == Mix::Compaction {
            weights.extend(COMPACTION);
            return weights;
        }

        weights.extend(ORDINARY);
        if self.deletes {
            weights.extend(DELETIONS);
        }
        if self.mix == Mix::Checkpoints {
            weights.extend(CHECKPOINTS);
        }
        weights
    }

    /// Draws the fault of a step, if it has one.
    pub(super) fn step_fault(&self, random: &mut Rng) -> Option<Fault> {
        // This bug shows only after a failed sync, a kill and a power loss in a row.
        if matches!(self.bug, Some(Bug::Disk(Sabotage::Forget(_)))) {
            let kind = *random.pick(&[FaultKind::FailedSync, FaultKind::FailedSync, FaultKind::PowerLoss]);
            return random.once_in(2).then(|| Fault { kind, skip: 0, repeats: 0, ..any_fault(random) });
        }
        // A long history of compaction must get somewhere between its faults.
        let rate = if self.mix == Mix::Compaction { 3 * self.fault_rate } else { self.fault_rate };
        random.once_in(rate).then(|| any_fault(random))
    }
}

pub(super) fn any_fault(random: &mut Rng) -> Fault {
    let kind = *random.pick(&FaultKind::ALL);
    let can_repeat = matches!(kind, FaultKind::Io | FaultKind::DiskFull | FaultKind::TooManyFiles);
    // An append makes one call, and a pass or an open dozens.
    let calls = *random.pick(&[1, 2, 8, 64]);
    Fault {
        kind,
        call: None,
        skip: random.below(calls),
        repeats: if can_repeat && random.once_in(4) { u64::MAX } else { 0 },
        seed: random.draw(),
    }
}
