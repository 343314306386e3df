//! The result of `redrive find-hanging`: its findings, their kinds and the exit status.

use std::collections::BTreeMap;
use std::path::PathBuf;

use redrive::producer_state::OngoingTransaction;
use redrive::types::{ProducerId, TopicPartition};
use serde::Serialize;

use crate::cluster::partitions::EndOffsets;
use crate::diagnosis::facts::Deadline;
use crate::diagnosis::step::Step;
use crate::failure::Status;
use crate::input::coverage::Coverage;
use crate::output::json::ErrorJson;

/// The age above which a transaction that is within its timeout is listed as long-running. It is the default of
/// `transaction.timeout.ms`.
const LONG_RUNNING_MS: i64 = 60_000;

#[derive(Debug)]
pub(super) struct HangingReport {
    /// Set if a live cluster was asked.
    pub(super) cluster_id: Option<String>,
    /// Whether a broker was running, so that the result is not a consistent snapshot.
    pub(super) is_moving: bool,
    pub(super) now_ms: i64,
    /// The number of data partitions that were checked.
    pub(super) partitions: usize,
    /// An entry for each open transaction in each of its partitions.
    pub(super) open: Vec<OngoingTransaction>,
    pub(super) refused: Vec<Refused>,
    /// How much of each data partition's log could be read. It is empty for a live cluster.
    pub(super) coverage: Vec<Coverage>,
    /// ACLs may have hidden topics.
    pub(super) hides_topics: bool,
    /// The number of selected partitions that the directories are known to lack.
    pub(super) missing: usize,
    /// Sorted by partition and first offset.
    pub(super) findings: Vec<TransactionFinding>,
}

/// A partition without a readable replica, or whose leader did not answer.
#[derive(Debug, Serialize)]
pub(super) struct Refused {
    topic: String,
    partition: i32,
    error: ErrorJson,
}

/// An open transaction that needs attention, in one of its partitions.
#[derive(Debug)]
pub(super) struct TransactionFinding {
    pub(super) kind: FindingKind,
    pub(super) partition: TopicPartition,
    /// The directory of the replica that was read. It is `None` for a live cluster.
    pub(super) path: Option<PathBuf>,
    pub(super) transaction: OngoingTransaction,
    /// The partition's offsets, unless the leader did not answer.
    pub(super) offsets: Option<EndOffsets>,
    pub(super) owner: Option<TransactionOwner>,
    /// Set if the id's coordinator is going to end the transaction.
    pub(super) deadline: Option<Deadline>,
    pub(super) reason: String,
    /// Whether the transaction log shows that the transaction was committed, or a missing part hides whether it was.
    pub(super) committed: bool,
    pub(super) records: Option<u64>,
    /// The consumer groups whose offsets the transaction holds up.
    pub(super) groups: Vec<String>,
    pub(super) remedy: Vec<Step>,
}

/// The transactional id that has a transaction's producer id.
#[derive(Debug)]
pub(super) struct TransactionOwner {
    pub(super) id: Vec<u8>,
    /// The name of the id's state, such as "Ongoing".
    pub(super) state: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FindingKind {
    /// No coordinator will complete the transaction.
    Hanging,
    /// The transaction has been open for well over its timeout.
    Late,
    /// The inputs do not show whether the transaction hangs.
    Undecided,
    /// The transaction is within its timeout, so nothing is wrong with the cluster, but it has blocked consumers for a
    /// while.
    LongRunning,
}

impl FindingKind {
    /// The kind of a transaction that a coordinator is going to end. `None` if it needs no attention.
    pub(super) fn of_coordinated(deadline: Deadline, now_ms: i64, max_timeout_ms: i64) -> Option<Self> {
        if deadline.is_missed(now_ms, max_timeout_ms) {
            return Some(Self::Late);
        }
        let is_old = now_ms.saturating_sub(deadline.start_ms) > LONG_RUNNING_MS;
        // A transaction whose timeout has only just ended is not listed, because its coordinator is about to abort it.
        let is_within_timeout = deadline.at_ms().is_none_or(|at_ms| now_ms <= at_ms);
        (is_old && is_within_timeout && !deadline.is_decided).then_some(Self::LongRunning)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Hanging => "hanging",
            Self::Late => "late",
            Self::Undecided => "undecided",
            Self::LongRunning => "long-running",
        }
    }
}

impl Refused {
    pub(super) fn new(name: TopicPartition, error: ErrorJson) -> Self {
        Self { topic: name.topic, partition: name.partition, error }
    }
}

impl TransactionFinding {
    pub(super) fn new(
        kind: FindingKind,
        partition: TopicPartition,
        transaction: OngoingTransaction,
        reason: String,
    ) -> Self {
        Self {
            kind,
            partition,
            path: None,
            transaction,
            offsets: None,
            owner: None,
            deadline: None,
            reason,
            committed: false,
            records: None,
            groups: Vec::new(),
            remedy: Vec::new(),
        }
    }
}

impl HangingReport {
    /// Groups the findings by transaction. A transaction has one finding in each of its partitions.
    pub(super) fn by_transaction(&self) -> Vec<Vec<&TransactionFinding>> {
        let mut transactions = BTreeMap::<_, Vec<_>>::new();
        for finding in &self.findings {
            transactions.entry((producer(&finding.transaction), finding.kind)).or_default().push(finding);
        }
        transactions.into_values().collect()
    }

    /// The number of transactions of one kind.
    pub(super) fn count(&self, kind: FindingKind) -> usize {
        self.by_transaction().iter().filter(|findings| findings[0].kind == kind).count()
    }

    /// The number of open transactions. A producer can have a running transaction and, in other partitions, an earlier
    /// one that hangs. Those count as two.
    pub(super) fn distinct_transactions(&self) -> usize {
        // For each producer, count the partitions in which its transaction is open but does not hang.
        let mut running_partitions = BTreeMap::<_, isize>::new();
        for transaction in &self.open {
            *running_partitions.entry(producer(transaction)).or_default() += 1;
        }
        for finding in self.findings.iter().filter(|finding| finding.kind == FindingKind::Hanging) {
            *running_partitions.entry(producer(&finding.transaction)).or_default() -= 1;
        }
        running_partitions.values().filter(|count| **count > 0).count() + self.count(FindingKind::Hanging)
    }

    /// Number of partitions that could not be checked in full.
    pub(super) fn incomplete(&self) -> usize {
        self.refused.len()
            + self.missing
            + self.coverage.iter().filter(|coverage| !coverage.is_complete()).count()
    }

    /// The exit status. A damaged log is a problem in the data, whereas a limit or a leader that does not answer only
    /// leaves the result unknown.
    pub(super) fn status(&self) -> Status {
        let has_refused_log = self.refused.iter().any(|refused| refused.error.status == Status::FoundWrong);
        let has_damage =
            has_refused_log || self.coverage.iter().any(|coverage| coverage.status() == Status::FoundWrong);
        if self.count(FindingKind::Hanging) + self.count(FindingKind::Late) > 0 || has_damage {
            Status::FoundWrong
        } else if self.count(FindingKind::Undecided) + self.incomplete() > 0 || self.hides_topics {
            Status::Unreadable
        } else {
            Status::Fine
        }
    }

    /// Time since the transaction's last record, if that has a timestamp.
    pub(super) fn idle_ms(&self, finding: &TransactionFinding) -> Option<u64> {
        let last = finding.transaction.last_timestamp;
        (last >= 0).then(|| self.now_ms.saturating_sub(last).try_into().unwrap_or(0))
    }
}

/// The producer id and epoch, which identify a transaction across partitions.
fn producer(transaction: &OngoingTransaction) -> (ProducerId, i16) {
    (transaction.producer_id, transaction.producer_epoch)
}

/// Explains a finding about a transaction that a coordinator is going to end. `state` names its id and state.
pub(super) fn coordinated_reason(state: &str, deadline: Deadline, now_ms: i64) -> String {
    match deadline.is_decided {
        true => format!("{state}, and no marker has been written"),
        false => format!("{state}, and no marker has been written; {}", deadline.describe(now_ms)),
    }
}
