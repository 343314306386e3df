//! Detection of hanging transactions (KIP-664).
//!
//! A transaction that is open in a data partition is *coordinated* if its coordinator still tracks it there, and so
//! will write its marker. It is *hanging* if no coordinator will.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::contents::{CONSUMER_OFFSETS, count_records, was_committed};
use super::coordinators::{Coordinators, IdState, Purpose};
use super::inspector::Inspector;
use super::producers::{DataPartitions, LatestMarkers, Producers};
use super::scan::Watch;
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::LogOffsets;
use crate::log::producer_state::OngoingTransaction;
use crate::log_dir::{Notice, PartitionDir};

/// The timeout of a two-phase-commit transaction, which may stay open indefinitely (KIP-939).
const TWO_PHASE_TIMEOUT_MS: i32 = i32::MAX;

/// The result of [`Inspector::open_transactions`].
#[derive(Debug, Default)]
#[non_exhaustive]
#[must_use = "a partition may have been refused; check `refused`"]
pub struct OpenTransactions {
    /// Sorted by partition and first offset.
    pub transactions: Vec<Diagnosis>,
    /// Number of data partitions read.
    pub partitions: usize,
    /// Data and `__transaction_state` partitions without a readable replica.
    pub refused: Vec<(TopicPartition, Error)>,
    /// One message for each data partition that could be read only in part.
    pub damage: Vec<String>,
    /// Replicas that lag, diverge or are damaged.
    pub notices: Vec<Notice>,
    /// The replica that was read of each data partition.
    pub replicas: Vec<CheckedReplica>,
}

/// A replica that was searched for open transactions.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CheckedReplica {
    /// Its directory.
    pub partition: PartitionDir,
    /// Its offsets.
    pub offsets: LogOffsets,
    /// The corruption or loss because of which it could be read only in part, if any.
    pub damage: Option<String>,
}

/// An open transaction in one partition, checked against coordinator state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The replica that was read.
    pub partition: PartitionDir,
    /// The replica's offsets.
    pub offsets: LogOffsets,
    /// The transaction according to the partition.
    pub transaction: OngoingTransaction,
    /// Whether a coordinator will complete it.
    pub verdict: Verdict,
    /// Whether the verdict is [`UndecidedReason::IncompleteLog`] only because the inputs are from a `redrive-server`
    /// node. Such a node may not have caught up after installing a snapshot.
    pub may_be_catching_up: bool,
    /// The transactional id that has the producer id, or had it before its last rotation.
    pub owner: Option<Arc<IdState>>,
    /// The transaction log shows that this transaction was committed, but its marker is missing. Aborting it would
    /// discard committed records. `false` proves nothing, since compaction may have removed the decision. It is `false`
    /// once all of the transaction's records in this partition are deleted.
    ///
    /// It is also set with [`is_commit_in_doubt`](Self::is_commit_in_doubt).
    pub committed: bool,
    /// The producer has a commit, but the part of the partition that shows whether it ended this transaction or an
    /// earlier one is deleted or unreadable.
    pub is_commit_in_doubt: bool,
    /// Number of its records in this partition, if they were counted. Coordinated transactions usually are not.
    pub records: Option<u64>,
    /// In `__consumer_offsets`, up to 20 consumer groups whose offsets it commits.
    pub groups: BTreeSet<String>,
}

/// Whether a coordinator will complete an open transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A coordinator tracks the transaction and will write the marker.
    Coordinated,
    /// No coordinator will write the marker.
    Hanging,
    /// The inputs are not enough to decide.
    Undecided(UndecidedReason),
}

/// The reason for [`Verdict::Undecided`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UndecidedReason {
    /// The marker may be in a corrupt or missing part of the data partition, or the node
    /// [may be catching up](Diagnosis::may_be_catching_up).
    IncompleteLog,
    /// No `__transaction_state` partition was loaded.
    NoTransactionLog,
    /// The owner may be in these `__transaction_state` partitions (at most 1,000 are listed), which were not loaded.
    MissingPartitions(Vec<i32>),
    /// The transaction is newer than the transaction log, which ends at this Unix time in ms.
    NewerThanLog(i64),
}

impl Inspector {
    /// Diagnoses the open transactions of the data partitions that `select` accepts.
    ///
    /// Reads each partition's producer state and, if a transaction is open, loads `__transaction_state`. That log's
    /// history is read only if a transaction is not coordinated.
    ///
    /// # Errors
    /// [`Error::ClusterMismatch`], [`Error::Cancelled`]. Unreadable partitions are part of the result.
    pub fn open_transactions(
        &self,
        select: impl Fn(&TopicPartition) -> bool,
    ) -> Result<OpenTransactions, Error> {
        let mut report = OpenTransactions::default();
        let data = self.read_data(select, LatestMarkers::Skip, &mut report)?;
        report.partitions = data.len();
        report.damage = data.values().filter_map(|one| one.damage.clone()).collect();
        report.replicas = Vec::from_iter(data.values().map(|one| CheckedReplica {
            partition: one.partition.clone(),
            offsets: one.offsets,
            damage: one.damage.clone(),
        }));

        // Usually every open transaction is coordinated, and the ids with an open transaction are enough to show that.
        // The history of the transaction log costs more, so read it only if some transaction is not coordinated.
        let watch = Watch::new(&data);
        let mut coordinators = Coordinators::default();
        let mut is_all_coordinated = watch.producers.is_empty();
        for purpose in [Purpose::OpenIds, Purpose::History] {
            if is_all_coordinated {
                break;
            }
            let partition_count = None;
            coordinators = Coordinators::load(self, &watch, purpose, partition_count)?;
            report.transactions =
                data.values().flat_map(|producers| diagnose(producers, &coordinators)).collect();
            self.drop_completed(&data, &mut report)?;
            is_all_coordinated = report.transactions.iter().all(|open| open.verdict == Verdict::Coordinated);
        }

        for open in report.transactions.chunk_by_mut(|a, b| a.partition == b.partition) {
            self.add_contents(&data[&open[0].partition.topic_partition], &coordinators, open);
        }

        report.refused.extend(coordinators.refused);
        report.notices.extend(coordinators.notices);
        tracing::debug!(
            partitions = data.len(),
            open = report.transactions.len(),
            "checked open transactions"
        );
        Ok(report)
    }

    /// Reads the producers of the selected data partitions. Adds the notices and the unreadable partitions to `report`.
    pub(crate) fn read_data(
        &self,
        select: impl Fn(&TopicPartition) -> bool,
        latest_markers: LatestMarkers,
        report: &mut OpenTransactions,
    ) -> Result<DataPartitions<'_>, Error> {
        let select = |name: &TopicPartition| name.topic != TRANSACTION_STATE_TOPIC && select(name);
        let (reads, notices) =
            self.read_partitions(select, |dir, partition| Producers::read(dir, partition, latest_markers))?;
        report.notices = notices;
        let mut data = DataPartitions::new();
        for (name, read) in reads {
            match read {
                Ok(producers) => {
                    data.insert(name, producers);
                }
                Err(error) => report.refused.push((name, error)),
            }
        }
        Ok(data)
    }

    /// Fills in `committed`, `records` and `groups` for open transactions of one partition. These need its records.
    pub(crate) fn add_contents(
        &self,
        producers: &Producers<'_>,
        coordinators: &Coordinators<'_>,
        open: &mut [Diagnosis],
    ) {
        let name = &producers.partition.topic_partition;
        let opened = std::cell::LazyCell::new(|| {
            let copy = producers.dir.open_log(producers.partition).ok()?;
            Some((copy.log.producer_state().ok()?, copy.log))
        });
        for Diagnosis { transaction, verdict, committed, is_commit_in_doubt, records, groups, .. } in open {
            // Count the records of a coordinated transaction only in `__consumer_offsets`, where they name its groups.
            let is_coordinated = *verdict == Verdict::Coordinated;
            if is_coordinated && name.topic != CONSUMER_OFFSETS {
                continue;
            }

            *records = opened.as_ref().and_then(|(state, log)| {
                let last_offset = state.entry(transaction.producer_id)?.to_snapshot().last_batch?.last_offset;
                count_records(log, transaction, last_offset, groups)
            });
            // Once retention has deleted all of its records, an abort loses nothing.
            if !is_coordinated && *records != Some(0) {
                let log = opened.as_ref().map(|(_, log)| log);
                let is_committed = was_committed(name, transaction, coordinators, log, &self.limits);
                // In doubt, warn: an abort of a committed transaction cannot be undone.
                *committed = is_committed.unwrap_or(true);
                *is_commit_in_doubt = is_committed.is_none();
            }
        }
    }

    /// Drops the transactions that a running broker completed between the reads of the data and of the coordinators.
    fn drop_completed(&self, data: &DataPartitions<'_>, report: &mut OpenTransactions) -> Result<(), Error> {
        let needs_reread = |name: &TopicPartition| {
            data.get(name).is_some_and(|one| one.dir.is_held() && !one.open.is_empty())
        };
        let reread = self.read_data(needs_reread, LatestMarkers::Skip, &mut OpenTransactions::default())?;
        report.transactions.retain_mut(|diagnosis| {
            let name = &diagnosis.partition.topic_partition;
            if let Some(now) = reread.get(name) {
                return now.open.iter().any(|open| open.first_offset == diagnosis.transaction.first_offset);
            }
            // If the second read has failed, the transaction may have been completed since the first.
            if needs_reread(name) && diagnosis.verdict == Verdict::Hanging {
                diagnosis.verdict = Verdict::Undecided(UndecidedReason::IncompleteLog);
            }
            true
        });
        Ok(())
    }
}

impl Diagnosis {
    /// Whether the transaction has been idle for five minutes longer than `max_timeout_ms`
    /// (`transaction.max.timeout.ms`). A coordinated two-phase commit is never late. This ignores the transaction's own
    /// timeout, which is in the metadata of its [`owner`](Self::owner).
    pub fn is_late(&self, now_ms: i64, max_timeout_ms: i64) -> bool {
        let has_no_timeout = (self.owner.as_ref())
            .is_some_and(|owner| owner.metadata.transaction_timeout_ms == TWO_PHASE_TIMEOUT_MS);
        let may_stay_open = self.verdict == Verdict::Coordinated && has_no_timeout;
        self.transaction.is_late(now_ms, max_timeout_ms) && !may_stay_open
    }
}

/// Decides for each open transaction of a partition whether a coordinator will complete it.
pub(crate) fn diagnose(producers: &Producers<'_>, coordinators: &Coordinators<'_>) -> Vec<Diagnosis> {
    let diagnose_one = |&transaction: &OngoingTransaction| {
        let OngoingTransaction { producer_id, producer_epoch, last_timestamp, .. } = transaction;
        let completing = coordinators.completing(producer_id, &producers.partition.topic_partition);
        let owner = completing.or(coordinators.owner(producer_id)).cloned();
        let has_newer_epoch =
            owner.as_ref().is_some_and(|owner| owner.has_not_reached_epoch(producer_id, producer_epoch));

        let verdict = if completing.is_some() {
            Verdict::Coordinated
        } else if producers.damage.is_some() {
            Verdict::Undecided(UndecidedReason::IncompleteLog)
        } else if coordinators.partitions.is_empty() {
            Verdict::Undecided(UndecidedReason::NoTransactionLog)
        } else if owner.is_none() && !coordinators.missing.is_empty() {
            Verdict::Undecided(UndecidedReason::MissingPartitions(coordinators.missing.clone()))
        } else if let Some(until_ms) = coordinators.known_until_ms
            && (last_timestamp > until_ms || has_newer_epoch)
        {
            Verdict::Undecided(UndecidedReason::NewerThanLog(until_ms))
        } else {
            Verdict::Hanging
        };

        // A `redrive-server` node that is behind its leader may not have the coordinator's latest state yet.
        let may_be_catching_up =
            verdict == Verdict::Hanging && coordinators.server_lag.may_explain(owner.is_some());
        let verdict =
            if may_be_catching_up { Verdict::Undecided(UndecidedReason::IncompleteLog) } else { verdict };

        Diagnosis {
            partition: producers.partition.clone(),
            offsets: producers.offsets,
            transaction,
            verdict,
            may_be_catching_up,
            owner,
            committed: false,
            is_commit_in_doubt: false,
            records: None,
            groups: BTreeSet::new(),
        }
    };
    producers.open.iter().map(diagnose_one).collect()
}
