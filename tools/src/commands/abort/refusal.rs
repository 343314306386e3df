//! Why a transaction is not aborted.

use std::fmt;

use redrive::producer_state::OngoingTransaction;
use redrive::types::{Offset, ProducerId, TopicPartition};

use crate::failure::Status;

/// Most transactions that are named in a sentence.
const NAMED_MAX: usize = 5;

/// Which transaction is meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    OfProducer(ProducerId),
    Since(Offset),
}

impl Wanted {
    pub(super) fn is(self, transaction: &OngoingTransaction) -> bool {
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
    /// It is not there.
    #[error("{partition} has no open transaction {wanted}; {}", list(open))]
    NotOpen { partition: TopicPartition, wanted: Wanted, open: Vec<OngoingTransaction> },
    /// Its coordinator is going to end it.
    #[error("{} does not hang: {state}, and has the partition", place(partition, transaction))]
    Coordinated { partition: TopicPartition, transaction: OngoingTransaction, state: String },
    /// What would tell whether it hangs is not there.
    #[error(
        "{} may not hang: {reason}; give the directories that have __transaction_state by --coordinator, or \
         say --even-if-undecided",
        place(partition, transaction)
    )]
    Undecided { partition: TopicPartition, transaction: OngoingTransaction, reason: String },
    /// The transaction log shows that it was committed.
    #[error(
        "{} was not aborted: {reason}; pass --even-if-committed to accept that loss",
        place(partition, transaction)
    )]
    Committed { partition: TopicPartition, transaction: OngoingTransaction, reason: String },
    /// An epoch on the command line does not match.
    #[error(
        "{} has producer epoch {} and coordinator epoch {}; correct or omit the epoch options",
        place(partition, transaction), transaction.producer_epoch, transaction.coordinator_epoch
    )]
    OtherEpoch { partition: TopicPartition, transaction: OngoingTransaction },
    /// Only a leader may append to a partition that has several replicas.
    #[error(
        "{partition} has other replicas, {place}: a marker that only one has is lost, or makes them differ; let the brokers \
         run, and abort the transaction by kafka-transactions.sh"
    )]
    OtherReplica { partition: TopicPartition, place: String },
    /// Nothing can be added to the log as it is.
    #[error("{reason}; start and stop the broker, or run: {command}")]
    NeedsRecovery { reason: String, command: String },
}

impl Refusal {
    /// A word that stays.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::NotOpen { .. } => "not-open",
            Self::Coordinated { .. } => "coordinated",
            Self::Undecided { .. } => "undecided",
            Self::Committed { .. } => "committed",
            Self::OtherEpoch { .. } => "other-epoch",
            Self::OtherReplica { .. } => "other-replica",
            Self::NeedsRecovery { .. } => "needs-recovery",
        }
    }

    /// The exit status that goes with it, as with `find-hanging`.
    pub(super) fn status(&self) -> Status {
        match self {
            Self::Undecided { .. } => Status::Unreadable,
            _ => Status::FoundWrong,
        }
    }
}

fn place(partition: &TopicPartition, transaction: &OngoingTransaction) -> String {
    let OngoingTransaction { producer_id, first_offset, .. } = transaction;
    format!("{partition}: the transaction of producer {producer_id} that is open since offset {first_offset}")
}

fn list(open: &[OngoingTransaction]) -> String {
    if open.is_empty() {
        return "none is open there".to_owned();
    }
    let name = |one: &OngoingTransaction| format!("{} since offset {}", one.producer_id, one.first_offset);
    let named: Vec<_> = open.iter().take(NAMED_MAX).map(name).collect();
    let more = match open.len().saturating_sub(NAMED_MAX) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("open are those of producer {}{more}", named.join(", "))
}
