//! The reasons for which `redrive abort` refuses to write a marker, each with its message and exit status.

use std::fmt;

use redrive::producer_state::OngoingTransaction;
use redrive::types::{Offset, ProducerId, TopicPartition};

use crate::failure::Status;
use crate::output::text::first_few;

/// Maximum number of transactions named in a message.
const NAMED_MAX: usize = 5;

/// How the user has named the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    OfProducer(ProducerId),
    /// By its first offset.
    Since(Offset),
}

impl Wanted {
    pub(super) fn matches(self, transaction: &OngoingTransaction) -> bool {
        match self {
            Self::OfProducer(producer_id) => transaction.producer_id == producer_id,
            Self::Since(offset) => transaction.first_offset == offset,
        }
    }
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OfProducer(producer_id) => write!(f, "of producer {producer_id}"),
            Self::Since(offset) => write!(f, "that begins at offset {offset}"),
        }
    }
}

/// Why nothing was written, as a sentence.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    /// No such transaction is open.
    #[error("{partition} has no open transaction {wanted}; {}", list_open(open))]
    NotOpen { partition: TopicPartition, wanted: Wanted, open: Vec<OngoingTransaction> },
    /// The transaction's coordinator will complete it. `state` is a clause that gives the transactional id and its
    /// state.
    #[error("{} does not hang: {state}, and has the partition", subject(partition, transaction))]
    Coordinated { partition: TopicPartition, transaction: OngoingTransaction, state: String },
    /// The inputs do not show whether the transaction hangs.
    #[error(
        "{} may not hang: {reason}; pass the log directories with __transaction_state to --coordinator, or \
         use --even-if-undecided",
        subject(partition, transaction)
    )]
    Undecided { partition: TopicPartition, transaction: OngoingTransaction, reason: String },
    /// The transaction log shows that the transaction was committed, or a missing part hides whether it was.
    #[error(
        "{} was not aborted: {reason}; pass --even-if-committed to accept that loss",
        subject(partition, transaction)
    )]
    Committed { partition: TopicPartition, transaction: OngoingTransaction, reason: String },
    /// An epoch on the command line does not match.
    #[error(
        "{} has producer epoch {} and coordinator epoch {}; correct or omit the epoch options",
        subject(partition, transaction), transaction.producer_epoch, transaction.coordinator_epoch
    )]
    OtherEpoch { partition: TopicPartition, transaction: OngoingTransaction },
    /// Only a leader may append to a partition that has several replicas. `location` says where they are, as in "on
    /// brokers 1, 2".
    #[error(
        "{partition} has other replicas, {location}: a marker on only one is lost, or makes them diverge; start the \
         brokers and use kafka-transactions.sh abort"
    )]
    OtherReplica { partition: TopicPartition, location: String },
    /// The inputs do not show whether the partition has other replicas, and the user has not accepted that.
    #[error("{0}")]
    UnknownReplicas(String),
    /// The log must be recovered first.
    #[error("{reason}; start and stop the broker, or run: {command}")]
    NeedsRecovery { reason: String, command: String },
}

impl Refusal {
    /// The stable name in JSON output.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::NotOpen { .. } => "not-open",
            Self::Coordinated { .. } => "coordinated",
            Self::Undecided { .. } => "undecided",
            Self::Committed { .. } => "committed",
            Self::OtherEpoch { .. } => "other-epoch",
            Self::OtherReplica { .. } => "other-replica",
            Self::UnknownReplicas(_) => "unknown-replicas",
            Self::NeedsRecovery { .. } => "needs-recovery",
        }
    }

    /// The exit status. It is the one that `find-hanging` uses: 3 if the inputs cannot decide, and 1 for a problem.
    pub(super) fn status(&self) -> Status {
        match self {
            Self::Undecided { .. } | Self::UnknownReplicas(_) => Status::Unreadable,
            _ => Status::FoundWrong,
        }
    }
}

/// Names the transaction at the start of a message.
fn subject(partition: &TopicPartition, transaction: &OngoingTransaction) -> String {
    let OngoingTransaction { producer_id, first_offset, .. } = transaction;
    format!("{partition}: the transaction of producer {producer_id} that is open since offset {first_offset}")
}

/// Lists the open transactions, as in "open transactions: producer 7 since offset 120, 9 since offset 300".
fn list_open(open: &[OngoingTransaction]) -> String {
    if open.is_empty() {
        return "no transaction is open".to_owned();
    }
    let name = |one: &OngoingTransaction| format!("{} since offset {}", one.producer_id, one.first_offset);
    format!("open transactions: producer {}", first_few(open.iter().map(name), NAMED_MAX))
}
