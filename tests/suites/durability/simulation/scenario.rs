//! The settings, operations and faults of a run.

use redrive::durability::{Durability, GroupCommit};
use redrive::internals::Sabotage;
use redrive::log::LogConfig;
use redrive::testing::CrashFault;
use redrive::types::TopicPartition;
use redrive_tests::harness::faults::Ending;
use redrive_tests::workload::{Kind, Shape};

/// The storage operations that fail.
#[derive(Clone, Copy, Debug)]
pub(super) enum Faults {
    None,
    /// The operation with this number.
    At(usize, CrashFault),
    /// Single I/O errors, with up to so many operations between them. It needs [`Ending::Continue`].
    Repeated(u64),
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

/// A planted bug that the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plant {
    Sabotage(Sabotage),
    /// Appends count as guaranteed at once.
    PromisesEarly,
    /// The durable offset is the log end offset.
    ReportsDurableEarly,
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
    /// A sync also appends a record.
    ExtraAppend,
    /// Every open transaction counts as one that compaction has ended.
    ReopensTransactions,
}

/// One run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) mix: Mix,
    pub(super) steps: usize,
    pub(super) faults: Faults,
    /// With [`Ending::Continue`], the failed operation is retried, a poisoned log is reopened by itself, and the workload
    /// goes on until the power fails.
    pub(super) ending: Ending,
    pub(super) plant: Option<Plant>,
    /// Whether to run `Verify` at the end, which is the slowest check.
    pub(super) verifies: bool,
    /// Whether to use a file cache, write coalescing and resumed recovery.
    pub(super) is_tuned: bool,
}

pub(super) const PARTITIONS: usize = 2;
/// The index of the partition that a coordinator writes.
pub(super) const COORDINATOR_LOG: usize = 0;
/// The index of the partition that producers write.
pub(super) const DATA_LOG: usize = 1;

pub(super) fn partitions() -> [TopicPartition; PARTITIONS] {
    [TopicPartition::new("__transaction_state", 0), TopicPartition::new("topic", 3)]
}

// The weights of the operations other than appends. `Scenario::weights` combines them.
const ORDINARY: [(Kind, u64); 11] = [
    (Kind::Roll, 8),
    (Kind::Flush, 12),
    (Kind::Sync, 8),
    (Kind::RunSyncer, 20),
    (Kind::CheckpointOffsets, 8),
    (Kind::Replicate, 8),
    (Kind::TruncateTail, 4),
    (Kind::RemoveDeleted, 4),
    (Kind::AssignEpoch, 4),
    (Kind::CleanRestart, 4),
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
    (Kind::RunSyncer, 2),
    (Kind::CheckpointOffsets, 2),
    (Kind::CheckpointRecovery, 2),
    (Kind::RemoveDeleted, 2),
    (Kind::CleanRestart, 1),
    (Kind::UncleanRestart, 2),
];

impl Scenario {
    /// A run without faults that ends with a kill.
    pub(super) fn new(seed: u64, mix: Mix, steps: usize) -> Self {
        let is_tuned = mix == Mix::Checkpoints;
        Self {
            seed,
            mix,
            steps,
            faults: Faults::None,
            ending: Ending::Kill,
            plant: None,
            verifies: true,
            is_tuned,
        }
    }

    /// Seeds rotate through the durability modes.
    pub(super) fn durability(&self) -> Durability {
        match self.seed % 4 {
            0 => Durability::PageCache,
            1 => Durability::EachAppend,
            2 => Durability::Group(GroupCommit::default()),
            _ => Durability::OnFlush,
        }
    }

    pub(super) fn config(&self) -> LogConfig {
        LogConfig {
            segment_bytes: if self.mix == Mix::Compaction { 500 } else { 1500 },
            index_interval_bytes: 200,
            segment_index_bytes: 4096,
            file_delete_delay_ms: 0,
            // The pass after the one that finds a marker without records removes it.
            delete_retention_ms: 0,
            retention_ms: -1,
            producer_id_expiration_ms: i64::from(i32::MAX),
            ..LogConfig::default()
        }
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

    pub(super) fn weights(&self, partition: usize) -> Vec<(Kind, u64)> {
        let mut weights = match partition {
            COORDINATOR_LOG => vec![(Kind::Coordinate, 52)],
            _ if self.mix == Mix::Compaction => {
                vec![(Kind::Idempotent, 36), (Kind::Transactional, 10), (Kind::Marker, 10)]
            }
            _ => vec![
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
        // Some seeds never delete, so that all producer state can be rebuilt from the log.
        if !(self.seed / 4).is_multiple_of(2) {
            weights.extend(DELETIONS);
        }
        if self.mix == Mix::Checkpoints {
            weights.extend(CHECKPOINTS);
        }
        weights
    }
}
