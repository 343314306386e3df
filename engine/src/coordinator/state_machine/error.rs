//! Coordinator errors.

use crate::transaction_log::TransactionState;

/// The reason a request failed. Variants are named after Kafka's errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CoordinatorError {
    /// The id's partition is loading, or the controller has not yet granted more producer ids.
    #[error("the coordinator is loading; retry")]
    CoordinatorLoadInProgress,
    /// The record may not have reached enough replicas.
    #[error("the coordinator is not available; find the coordinator again and retry")]
    CoordinatorNotAvailable,
    /// Another broker is the coordinator.
    #[error("this broker is not the coordinator; find the coordinator again")]
    NotCoordinator,
    /// Keeping a prepared transaction (KIP-939) is not supported.
    #[error("keeping a prepared transaction is not supported")]
    UnsupportedVersion,
    /// The request is inconsistent or has no valid transactional id.
    #[error("invalid request; check the transactional id, producer id and epoch")]
    InvalidRequest,
    /// The transaction's state does not allow the request.
    #[error("the request is invalid in the transaction's current state")]
    InvalidTxnState,
    /// The transactional id is unknown or has another producer id.
    #[error("the transactional id is unknown or has another producer id; initialize the producer again")]
    InvalidProducerIdMapping,
    /// The timeout is not positive or exceeds `transaction.max.timeout.ms`.
    #[error("the transaction timeout must be between 1 and transaction.max.timeout.ms")]
    InvalidTransactionTimeout,
    /// Another operation on the id is in progress. Retry.
    #[error("another operation on the transactional id is in progress; retry")]
    ConcurrentTransactions,
    /// The client is not authorized to use the id or two-phase commit.
    #[error("transactional id authorization failed; check the ACLs and transaction.two.phase.commit.enable")]
    TransactionalIdAuthorizationFailed,
    /// The id is unknown (DescribeTransactions).
    #[error("the transactional id is not known")]
    TransactionalIdNotFound,
    /// The pattern is not a valid [`IdPattern`](crate::coordinator::IdPattern).
    #[error("the transactional id pattern is not a valid RE2/J regular expression, or is too large")]
    InvalidRegularExpression,
    /// A newer producer has the id.
    #[error("fenced by a newer producer with the same transactional id; close this producer")]
    ProducerFenced,
    /// The partition is not in the transaction, which can only be aborted.
    #[error("the partition is not in the transaction; abort the transaction")]
    TransactionAbortable,
    /// The record exceeds the log's size limit (UNKNOWN_SERVER_ERROR).
    #[error("the transaction's record is too large; use fewer partitions or raise max.message.bytes")]
    RecordTooLarge,
    /// An internal error of the coordinator (UNKNOWN_SERVER_ERROR).
    #[error(transparent)]
    IllegalTransition(#[from] IllegalTransition),
    /// A log error that is passed to the client unchanged.
    #[error("the append to the transaction log failed with {}", .0.name)]
    Append(AppendFailure),
}

impl CoordinatorError {
    /// Returns Kafka's name for the error.
    pub fn error_name(&self) -> &'static str {
        self.error().0
    }

    /// Returns the protocol error code.
    pub fn error_code(&self) -> i16 {
        self.error().1
    }

    /// Returns the error code for a request's API key and version. Versions that predate PRODUCER_FENCED get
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

/// Kafka's error for a failed append. The code determines how it is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendFailure {
    /// The name, such as `NOT_ENOUGH_REPLICAS`.
    pub name: &'static str,
    /// The protocol code, such as 19.
    pub code: i16,
}

impl From<AppendFailure> for CoordinatorError {
    /// Maps an append error to the client's error, as TransactionStateManager.appendTransactionToLog does.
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

/// An invalid state transition, caused by a coordinator bug or by bad loaded state. The transaction is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IllegalTransition {
    /// The state machine has no such transition.
    #[error("illegal transition from {from} to {to}")]
    State {
        /// The current state.
        from: TransactionState,
        /// The target state.
        to: TransactionState,
    },
    /// Another transition is pending.
    #[error("illegal transition to {to} while {pending} is pending")]
    Pending {
        /// The pending state.
        pending: TransactionState,
        /// The target state.
        to: TransactionState,
    },
    /// The appended record is not the pending one.
    #[error("a record with state {appended} was appended, but that state is not pending")]
    NotPending {
        /// State in the record.
        appended: TransactionState,
    },
    /// The transaction has changed and no longer matches the appended record.
    #[error("the appended {appended} record does not match the transaction's current state")]
    Diverged {
        /// State in the record.
        appended: TransactionState,
    },
    /// The producer id or the epoch is negative.
    #[error("illegal transition to {to} without a producer id and epoch")]
    NoProducer {
        /// The target state.
        to: TransactionState,
    },
    /// The producer epoch is exhausted, and the client expects an epoch other than the last.
    #[error("the producer epoch is exhausted; start a new producer")]
    EpochExhausted,
    /// Only PrepareCommit and PrepareAbort transactions have outstanding markers.
    #[error("a transaction in {state} has no outstanding markers")]
    NoMarkers {
        /// The current state.
        state: TransactionState,
    },
}
