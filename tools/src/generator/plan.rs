//! Turns a [`Spec`] into a plan: how many ids and transactions there are, which time they span, and which ids belong to
//! which partition.
//!
//! An id is represented by a number, from which [`Ids`] computes its text.

use std::num::NonZero;
use std::ops::ControlFlow;

use redrive::transaction_log::partition_for;

use super::error::GenerateError;
use super::ids::Ids;
use super::life::End;
use super::random::{Chance, mix};
use super::spec::{DAY_MS, Scenario, Spec, Volume};
use super::topics::TopicSets;

/// The partition that has most ids in [`Scenario::HotPartition`].
const HOT_PARTITION: u32 = 0;
/// The hot partition's share of all ids.
const HOT_SHARE: f64 = 0.9;
/// The number of ids in [`Scenario::Streams`], if the size is given in bytes.
const STREAMS_IDS: u64 = 256;
/// The number of ids that are assigned between two checks for cancellation.
const CANCEL_CHECK_INTERVAL: u64 = 1 << 20;
/// One id in this many belongs to a client from before KIP-890.
const OLDER_CLIENTS: u64 = 8;

/// The settings that every kind of log has.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogLayout {
    pub(super) topic: &'static str,
    pub(super) seed: u64,
    pub(super) partitions: NonZero<u32>,
    pub(super) segment_bytes: u32,
    pub(super) threads: NonZero<usize>,
    /// The estimated size of all log files.
    pub(super) bytes: u64,
}

/// Everything that the partitions have in common.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) spec: Spec,
    /// The number of ids in all partitions.
    pub(super) ids: u64,
    /// The number of transactions of each id.
    pub(super) transactions: u32,
    /// The number of transactions that are open at once, in all partitions.
    pub(super) window: u64,
    pub(super) timeout_ms: i32,
    pub(super) start_ms: i64,
    /// The probability that a transaction aborts.
    pub(super) aborts: Chance,
    /// The probability that a superseded record is left out, as if compacted.
    pub(super) gaps: Chance,
    pub(super) topics: TopicSets,
    pub(super) names: Ids,
    /// The estimated size of all log files.
    pub(super) bytes: u64,
    /// The cumulative shares of the final states, in the order of [`ENDS`].
    ends: [Chance; ENDS.len()],
}

/// The final states whose share the specification sets. All other ids end with a completed transaction.
const ENDS: [End; 5] = [End::Tombstone, End::Ongoing, End::PrepareCommit, End::PrepareAbort, End::Empty];

/// The numbers of each partition's ids, in ascending order.
#[derive(Debug, Default)]
pub(super) struct Assignment {
    pub(super) partitions: Vec<Vec<u32>>,
    /// One more than the highest number.
    pub(super) numbers_end: u64,
}

impl Plan {
    /// Plans a log. `transaction_bytes` is the size of one transaction, which converts a requested size into counts.
    pub(super) fn new(spec: &Spec, transaction_bytes: f64) -> Result<Self, GenerateError> {
        // These counts are estimates, so rounding does not matter. A cast from a float saturates.
        let (ids, transactions_per_id) = match (spec.volume, spec.scenario) {
            (Volume::Ids(ids), _) => (ids, spec.transactions.get()),
            (Volume::Bytes(bytes), Scenario::Streams) => {
                let all_transactions = (bytes as f64 / transaction_bytes).max(1.0);
                let ids = STREAMS_IDS.min(all_transactions as u64);
                (ids, ((all_transactions / ids as f64).round() as u32).max(1))
            }
            (Volume::Bytes(bytes), _) => {
                let id_bytes = transaction_bytes * f64::from(spec.transactions.get());
                let ids = (bytes as f64 / id_bytes).round().max(1.0) as u64;
                if ids > u64::from(u32::MAX) {
                    let sentence = format!("{bytes} bytes take more ids than {}", u32::MAX);
                    return Err(GenerateError::Spec(sentence));
                }
                (ids, spec.transactions.get())
            }
        };
        let bytes = (transaction_bytes * ids as f64 * f64::from(transactions_per_id)) as u64;
        Ok(Self::with(spec, ids, transactions_per_id, bytes))
    }

    /// Plans a log with the given counts. `transactions` is the number for each id, and `bytes` is the estimated size.
    pub(super) fn with(spec: &Spec, ids: u64, transactions: u32, bytes: u64) -> Self {
        let window = u64::from(spec.window.get()).min(ids);
        let transaction_ms = if spec.scenario == Scenario::Flink { 10_000 } else { 100 };
        let span_ms = u128::from(ids) * u128::from(transactions) * transaction_ms / u128::from(window);
        // The log spans at most a day, because a broker would at once expire ids that were last used a week ago.
        let span_ms = i64::try_from(span_ms).unwrap_or(DAY_MS).clamp(1000, DAY_MS);

        let mut sum = 0.0;
        let shares = &spec.ends;
        let ends =
            [shares.tombstones, shares.ongoing, shares.prepare_commit, shares.prepare_abort, shares.empty]
                .map(|share| {
                    sum += share;
                    Chance::new(sum.min(1.0))
                });

        Self {
            spec: spec.clone(),
            ids,
            transactions,
            window,
            timeout_ms: match spec.scenario {
                Scenario::Streams => 10_000,
                Scenario::Flink => 900_000,
                _ => 60_000,
            },
            start_ms: spec.now_ms - span_ms,
            aborts: Chance::new(spec.aborts),
            gaps: Chance::new(spec.gaps),
            topics: TopicSets::new(spec.scenario, spec.seed),
            names: Ids::new(spec.id_shape, spec.scenario, spec.seed),
            bytes,
            ends,
        }
    }

    /// How the id of this number ends.
    pub(super) fn end_of(&self, number: u32) -> End {
        // The constant makes this choice independent of the others that are derived from the same number.
        let random = mix(mix(u64::from(number)) ^ self.spec.seed ^ 0xe2d);
        let at = self.ends.iter().position(|share| share.happens(random));
        at.map_or(End::Complete, |at| ENDS[at])
    }

    /// Whether the id with this number has a client that uses KIP-890, provided that the cluster supports it.
    pub(super) fn is_newer_client(&self, number: u32) -> bool {
        !mix(mix(u64::from(number)) ^ self.spec.seed ^ 0xc11).is_multiple_of(OLDER_CLIENTS)
    }
}

/// Picks `count` names, and assigns each to the partition that Kafka would hash it to. `name` writes the name for a
/// number.
pub(super) fn assign_names(
    layout: &LogLayout,
    scenario: Scenario,
    count: u64,
    name: impl Fn(u32, &mut Vec<u8>),
    mut check_cancelled: impl FnMut() -> ControlFlow<()>,
) -> Result<Assignment, GenerateError> {
    let mut partitions = vec![Vec::new(); layout.partitions.get() as usize];
    // Names hash evenly to partitions. To make one partition hot, keep all its names but only a fraction of the others.
    // For example, with 10 partitions, each of the other 9 keeps 1/81 of its names, so the hot one has 90% of all.
    let others = f64::from((layout.partitions.get() - 1).max(1));
    let is_hot = scenario == Scenario::HotPartition && layout.partitions.get() > 1;
    let kept = Chance::new(if is_hot { (1.0 - HOT_SHARE) / HOT_SHARE / others } else { 1.0 });

    let mut id = Vec::new();
    let mut taken = 0;
    let mut numbers_end = 0;
    while taken < count {
        if numbers_end % CANCEL_CHECK_INTERVAL == 0 && check_cancelled().is_break() {
            return Err(GenerateError::Cancelled);
        }
        let Ok(number) = u32::try_from(numbers_end) else {
            let sentence = format!("there are not enough names for {count} ids with a hot partition");
            return Err(GenerateError::Spec(sentence));
        };

        numbers_end += 1;
        id.clear();
        name(number, &mut id);
        let partition = partition_for(&id, layout.partitions).unsigned_abs();
        if is_hot && partition != HOT_PARTITION {
            let random = mix(mix(u64::from(number)) ^ layout.seed ^ 0x507);
            if !kept.happens(random) {
                continue;
            }
        }
        partitions[partition as usize].push(number);
        taken += 1;
    }
    Ok(Assignment { partitions, numbers_end })
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::super::spec::EndShares;
    use super::*;
    use crate::generator::workload::Workload;

    fn plan(change: impl FnOnce(&mut Spec)) -> Plan {
        let mut spec = Spec::new(Scenario::UpdateHeavy, 5, 1_700_000_000_000);
        change(&mut spec);
        sample::plan(&spec).expect("a good specification")
    }

    #[test]
    fn ids_end_in_the_shares_asked_for() {
        let plan = plan(|spec| {
            spec.ends = EndShares {
                tombstones: 0.3,
                ongoing: 0.2,
                prepare_commit: 0.1,
                prepare_abort: 0.05,
                empty: 0.15,
            };
        });
        let share = |end| (0..100_000).filter(|&number| plan.end_of(number) == end).count() as f64 / 1e5;
        for (end, expected) in ENDS.into_iter().zip([0.3, 0.2, 0.1, 0.05, 0.15]) {
            assert!((share(end) - expected).abs() < 0.01, "{end:?} {}", share(end));
        }
        assert!((share(End::Complete) - 0.2).abs() < 0.01);
    }

    #[test]
    fn most_ids_are_in_the_hot_partition() {
        let plan = plan(|spec| {
            spec.scenario = Scenario::HotPartition;
            spec.volume = Volume::Ids(20_000);
        });
        let assignment = plan.assignment(|| ControlFlow::Continue(())).expect("enough names");
        assert_eq!(assignment.partitions.iter().map(Vec::len).sum::<usize>(), 20_000);
        let hot = assignment.partitions[0].len();
        assert!((17_500..18_500).contains(&hot), "{hot}");
        assert!(assignment.partitions.iter().all(|numbers| !numbers.is_empty()));
    }

    #[test]
    fn assigning_can_be_cancelled() {
        let plan = plan(|_| ());
        let cancelled = plan.assignment(|| ControlFlow::Break(()));
        assert!(matches!(cancelled, Err(GenerateError::Cancelled)));
    }

    #[test]
    fn a_byte_target_scales_ids_or_transactions() {
        let heavy = plan(|spec| spec.volume = Volume::Bytes(100_000_000));
        assert_eq!(heavy.transactions, 5);
        assert!((15_000..30_000).contains(&heavy.ids), "{}", heavy.ids);
        let streams = plan(|spec| {
            *spec = Spec::new(Scenario::Streams, 5, 1_700_000_000_000);
            spec.volume = Volume::Bytes(100_000_000);
        });
        assert_eq!(streams.ids, STREAMS_IDS);
        assert!((200..800).contains(&streams.transactions), "{}", streams.transactions);
        assert_eq!(plan(|spec| spec.volume = Volume::Bytes(1)).ids, 1);
    }
}
