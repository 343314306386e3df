//! [`Spec`], which describes the transaction log to generate, with its defaults and limits.

use std::num::NonZero;

use super::error::GenerateError;

/// Maximum number of partitions.
pub const PARTITIONS_MAX: u32 = 200;

/// The workload to simulate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// Many ids, each with several transactions, 2000 of them open at once
    UpdateHeavy,
    /// One record per id, as in a fully compacted log
    Distinct,
    /// As update-heavy, with nine of ten ids in one partition
    HotPartition,
    /// Kafka Streams, exactly-once v2: few and busy ids, one per stream thread, each commits every 100 ms
    Streams,
    /// Flink: a new id per subtask and checkpoint, never used again
    Flink,
}

impl Scenario {
    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::UpdateHeavy => "update-heavy",
            Self::Distinct => "distinct",
            Self::HotPartition => "hot-partition",
            Self::Streams => "streams",
            Self::Flink => "flink",
        }
    }
}

/// The size of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volume {
    /// A number of transactional ids, from 1 to 2^32 − 1.
    Ids(u64),
    /// An approximate size in bytes, accurate to a few percent above a few thousand records. Scales the number of ids,
    /// or for [`Scenario::Streams`] the number of transactions.
    Bytes(u64),
}

/// The version of record values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ValueVersions {
    /// transaction.version 0: no tagged fields
    V0,
    /// transaction.version 2: tagged fields; one client in eight still uses the older protocol
    V1,
    /// v0 up to the middle of each partition, then v1, as after an upgrade of the cluster
    Mixed,
}

/// The format of transactional ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum IdShape {
    /// One long prefix and 16 hexadecimal digits: 41 bytes
    Prefix,
    /// 32 random hexadecimal digits, grouped as in a UUID: 36 bytes
    Random,
    /// Names like those of services, Kafka Streams or Flink
    Real,
}

/// Shares of ids by final state. The rest end in CompleteCommit or CompleteAbort.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EndShares {
    /// Expired: the last record is a tombstone.
    pub tombstones: f64,
    /// Open transactions.
    pub ongoing: f64,
    /// A commit that was decided and not completed.
    pub prepare_commit: f64,
    /// An abort that was decided and not completed.
    pub prepare_abort: f64,
    /// The client restarted and has been idle since.
    pub empty: f64,
}

impl EndShares {
    /// Every id ends with a completed transaction.
    pub const COMPLETE: Self =
        Self { tombstones: 0.0, ongoing: 0.0, prepare_commit: 0.0, prepare_abort: 0.0, empty: 0.0 };

    fn all(&self) -> [f64; 5] {
        [self.tombstones, self.ongoing, self.prepare_commit, self.prepare_abort, self.empty]
    }
}

/// The log to generate. Equal values give the same bytes, regardless of the thread count.
#[derive(Clone, Debug, PartialEq)]
pub struct Spec {
    /// The workload.
    pub scenario: Scenario,
    /// The random seed.
    pub seed: u64,
    /// The size.
    pub volume: Volume,
    /// Transactions of each id.
    pub transactions: NonZero<u32>,
    /// Partitions of the topic, at most [`PARTITIONS_MAX`].
    pub partitions: NonZero<u32>,
    /// Maximum segment size (`transaction.state.log.segment.bytes`), from 1 to 2^31 − 1. A larger batch gets its own
    /// segment.
    pub segment_bytes: u32,
    /// The version of record values.
    pub value_versions: ValueVersions,
    /// The final states of ids.
    pub ends: EndShares,
    /// Share of completed transactions that were aborted.
    pub aborts: f64,
    /// Share of superseded records that compaction has removed, leaving offset gaps.
    pub gaps: f64,
    /// The format of ids.
    pub id_shape: IdShape,
    /// Transactions open at once, in all partitions together.
    pub window: NonZero<u32>,
    /// Unix time in ms at which the log ends.
    pub now_ms: i64,
    /// Number of threads; at most one per partition is used.
    pub threads: NonZero<usize>,
}

/// The default of [`Spec::segment_bytes`], Kafka's own.
pub(crate) const SEGMENT_BYTES: u32 = 104_857_600;

/// Converts a constant that is known not to be zero.
pub(super) const fn non_zero(number: u32) -> NonZero<u32> {
    NonZero::new(number).expect("not zero")
}

impl Spec {
    /// Returns the scenario's defaults: 50 partitions, value version 1, one thread, and 100,000 ids.
    /// [`Scenario::Streams`] has 256 ids with 1,000 transactions each.
    pub fn new(scenario: Scenario, seed: u64, now_ms: i64) -> Self {
        let (ids, transactions) = match scenario {
            Scenario::UpdateHeavy | Scenario::HotPartition => (100_000, 5),
            Scenario::Distinct | Scenario::Flink => (100_000, 1),
            Scenario::Streams => (256, 1000),
        };
        let window = match scenario {
            Scenario::UpdateHeavy | Scenario::HotPartition | Scenario::Distinct => 2000,
            // Every id has a transaction open.
            Scenario::Streams => u32::MAX,
            Scenario::Flink => FLINK_SUBTASKS,
        };
        let id_shape = match scenario {
            Scenario::UpdateHeavy | Scenario::HotPartition | Scenario::Distinct => IdShape::Prefix,
            Scenario::Streams | Scenario::Flink => IdShape::Real,
        };

        Self {
            scenario,
            seed,
            volume: Volume::Ids(ids),
            transactions: non_zero(transactions),
            partitions: non_zero(50),
            segment_bytes: SEGMENT_BYTES,
            value_versions: ValueVersions::V1,
            ends: EndShares {
                tombstones: 0.01,
                ongoing: 0.02,
                prepare_commit: 0.001,
                prepare_abort: 0.0005,
                empty: 0.01,
            },
            aborts: 0.04,
            gaps: if scenario == Scenario::Distinct { 1.0 } else { 0.0 },
            id_shape,
            window: non_zero(window),
            now_ms,
            threads: NonZero::<usize>::MIN,
        }
    }

    /// # Errors
    /// [`GenerateError::Spec`] with a sentence that says what is accepted.
    pub(crate) fn check(&self) -> Result<(), GenerateError> {
        let refuse = |sentence: String| Err(GenerateError::Spec(sentence));
        match self.volume {
            Volume::Ids(ids) if ids == 0 || ids > u64::from(u32::MAX) => {
                return refuse(format!("the number of ids must be from 1 to {}, not {ids}", u32::MAX));
            }
            Volume::Bytes(0) => return refuse("the log size must be at least 1 byte".to_owned()),
            _ => {}
        }
        if self.partitions.get() > PARTITIONS_MAX {
            return refuse(format!("at most {PARTITIONS_MAX} partitions, not {}", self.partitions));
        }
        if self.segment_bytes == 0 || i32::try_from(self.segment_bytes).is_err() {
            return refuse(format!(
                "segment bytes must be from 1 to {}, not {}",
                i32::MAX,
                self.segment_bytes
            ));
        }
        if self.scenario == Scenario::Flink && self.transactions.get() > 1 {
            return refuse("a Flink id has one transaction; increase --ids instead".to_owned());
        }

        let is_share = |share: &f64| (0.0..=1.0).contains(share);
        let mut shares = self.ends.all().into_iter().chain([self.aborts, self.gaps]);
        if let Some(bad) = shares.find(|share| !is_share(share)) {
            return refuse(format!("a share must be from 0 to 1, not {bad}"));
        }
        let sum: f64 = self.ends.all().iter().sum();
        // Decimal shares that add up to 1 may exceed it by a rounding error.
        if sum > 1.0 + 1e-9 {
            return refuse(format!("the shares of final states add up to {sum}, which is more than 1"));
        }

        // A log starts at most a day before its end. The upper bound keeps sums of times from overflowing.
        if !(DAY_MS * 2..=i64::MAX / 4).contains(&self.now_ms) {
            return refuse(format!(
                "the end time {} is out of range; pass a Unix time in ms after 1970-01-03",
                self.now_ms
            ));
        }
        Ok(())
    }
}

/// Milliseconds of a day.
pub(super) const DAY_MS: i64 = 86_400_000;

/// The number of Flink subtasks that write in parallel. Each takes a new id for every checkpoint.
pub(super) const FLINK_SUBTASKS: u32 = 64;
