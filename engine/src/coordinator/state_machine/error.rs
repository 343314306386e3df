//! What requests are refused with.

use crate::transaction_log::TransactionState;

/// Why a request came to nothing. A variant stands for one of Kafka's errors and has its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CoordinatorError {
    /// The partition of the id is being loaded, or no producer id is left until the controller grants more.
    #[error("the coordinator is loading")]
    CoordinatorLoadInProgress,
    /// The record may not have reached enough replicas.
    #[error("the coordinator cannot write now")]
    CoordinatorNotAvailable,
    /// Another broker is the coordinator.
    #[error("another broker is the coordinator")]
    NotCoordinator,
    /// What is asked for is not built (KIP-939: to keep a prepared transaction).
    #[error("a prepared transaction cannot be kept")]
    UnsupportedVersion,
    /// A request that contradicts itself, or has no transactional id.
    #[error("the request is not valid")]
    InvalidRequest,
    /// The transaction is in no state in which this can be asked for.
    #[error("the state of the transaction does not allow this")]
    InvalidTxnState,
    /// The transactional id is not known, or has another producer id.
    #[error("the transactional id does not have this producer id")]
    InvalidProducerIdMapping,
    /// The time-out is not positive, or too large.
    #[error("the transaction time-out is not allowed")]
    InvalidTransactionTimeout,
    /// Another operation on the id is not finished: try again.
    #[error("another operation on the transactional id is not finished")]
    ConcurrentTransactions,
    /// The client may not use the id, or two-phase commit.
    #[error("the client is not allowed to do this with the transactional id")]
    TransactionalIdAuthorizationFailed,
    /// No transaction of the id is known (DescribeTransactions).
    #[error("the transactional id is not known")]
    TransactionalIdNotFound,
    /// A pattern that is no regular expression.
    #[error("the pattern is no regular expression")]
    InvalidRegularExpression,
    /// A newer producer has the id.
    #[error("a newer producer has the transactional id")]
    ProducerFenced,
    /// The partition is not in the transaction, which can only be aborted.
    #[error("the partition is not in the transaction")]
    TransactionAbortable,
    /// The record is larger than the log takes (UNKNOWN_SERVER_ERROR).
    #[error("the record of the transaction is too large for the log")]
    RecordTooLarge,
    /// A fault of the coordinator, not of the client (UNKNOWN_SERVER_ERROR).
    #[error(transparent)]
    IllegalTransition(#[from] IllegalTransition),
    /// An error of the log that clients are told as it is.
    #[error("the log answered {}", .0.name)]
    Append(AppendFailure),
}

impl CoordinatorError {
    /// Kafka's name of the error.
    pub fn error_name(&self) -> &'static str {
        self.error().0
    }

    /// The code of [`error_name`](Self::error_name) on the wire.
    pub fn error_code(&self) -> i16 {
        self.error().1
    }

    /// The code for a client whose request has this API key and version: PRODUCER_FENCED is newer than some of them, which get
    /// INVALID_PRODUCER_EPOCH (KIP-588).
    pub fn error_code_for(&self, api_key: i16, version: i16) -> i16 {
        let fenced_since = match api_key {
            // InitProducerId
            22 => 4,
            // AddPartitionsToTxn, AddOffsetsToTxn, EndTxn
            24..=26 => 2,
            _ => 0,
        };
        if *self == Self::ProducerFenced && version < fenced_since { 47 } else { self.error_code() }
    }

    fn error(&self) -> (&'static str, i16) {
        match self {
            Self::RecordTooLarge | Self::IllegalTransition(_) => ("UNKNOWN_SERVER_ERROR", -1),
            Self::CoordinatorLoadInProgress => ("COORDINATOR_LOAD_IN_PROGRESS", 14),
            Self::CoordinatorNotAvailable => ("COORDINATOR_NOT_AVAILABLE", 15),
            Self::NotCoordinator => ("NOT_COORDINATOR", 16),
            Self::UnsupportedVersion => ("UNSUPPORTED_VERSION", 35),
            Self::InvalidRequest => ("INVALID_REQUEST", 42),
            Self::InvalidTxnState => ("INVALID_TXN_STATE", 48),
            Self::InvalidProducerIdMapping => ("INVALID_PRODUCER_ID_MAPPING", 49),
            Self::InvalidTransactionTimeout => ("INVALID_TRANSACTION_TIMEOUT", 50),
            Self::ConcurrentTransactions => ("CONCURRENT_TRANSACTIONS", 51),
            Self::TransactionalIdAuthorizationFailed => ("TRANSACTIONAL_ID_AUTHORIZATION_FAILED", 53),
            Self::ProducerFenced => ("PRODUCER_FENCED", 90),
            Self::TransactionalIdNotFound => ("TRANSACTIONAL_ID_NOT_FOUND", 105),
            Self::InvalidRegularExpression => ("INVALID_REGULAR_EXPRESSION", 128),
            Self::TransactionAbortable => ("TRANSACTION_ABORTABLE", 120),
            Self::Append(failure) => (failure.name, failure.code),
        }
    }
}

/// Kafka's error for an append that failed: its name, and its code on the wire, which decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendFailure {
    /// Such as `NOT_ENOUGH_REPLICAS`.
    pub name: &'static str,
    /// Such as 19.
    pub code: i16,
}

impl From<AppendFailure> for CoordinatorError {
    /// What a client is told whose record could not be appended (TransactionStateManager.appendTransactionToLog).
    fn from(failure: AppendFailure) -> Self {
        match failure.code {
            // UNKNOWN_TOPIC_OR_PARTITION, REQUEST_TIMED_OUT, NOT_ENOUGH_REPLICAS, NOT_ENOUGH_REPLICAS_AFTER_APPEND
            3 | 7 | 19 | 20 => Self::CoordinatorNotAvailable,
            // NOT_LEADER_OR_FOLLOWER, KAFKA_STORAGE_ERROR
            6 | 56 => Self::NotCoordinator,
            // MESSAGE_TOO_LARGE, RECORD_LIST_TOO_LARGE
            10 | 18 => Self::RecordTooLarge,
            _ => Self::Append(failure),
        }
    }
}

/// A transition that the state of a transaction does not allow: a fault of the coordinator, or of what it had loaded.
/// Nothing has changed then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IllegalTransition {
    /// No transaction goes from the one to the other.
    #[error("a transaction cannot go from {from} to {to}")]
    State {
        /// State of the transaction.
        from: TransactionState,
        /// Where it was to go.
        to: TransactionState,
    },
    /// Another transition is not finished.
    #[error("a transaction cannot go to {to}, {pending} is pending")]
    Pending {
        /// The one that is not finished.
        pending: TransactionState,
        /// Where it was to go.
        to: TransactionState,
    },
    /// What was appended is not what the transaction waits for.
    #[error("a record says {appended}, which is not pending")]
    NotPending {
        /// State in the record.
        appended: TransactionState,
    },
    /// The record that was appended does not follow from the transaction, which has changed since.
    #[error("a record that says {appended} does not follow from the transaction as it is")]
    Diverged {
        /// State in the record.
        appended: TransactionState,
    },
    /// The producer id or the epoch is negative.
    #[error("a transaction without a producer cannot go to {to}")]
    NoProducer {
        /// Where it was to go.
        to: TransactionState,
    },
    /// The epochs of the producer id are used up, and the client names another one than the last.
    #[error("the epochs of the producer id are used up")]
    EpochExhausted,
    /// Markers belong to PrepareCommit and PrepareAbort.
    #[error("a transaction in {state} waits for no markers")]
    NoMarkers {
        /// State of the transaction.
        state: TransactionState,
    },
}
