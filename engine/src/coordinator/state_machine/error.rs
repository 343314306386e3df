//! The errors of coordinator requests, and the Kafka error codes that clients get for them.

use crate::format::error::kafka;
use crate::format::transaction_log::TransactionState;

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
    #[error(
        "this broker is not the coordinator; find the coordinator again \
         (a partition's leader can ask another broker's coordinator only with StoreOptions::verifications)"
    )]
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
        match self {
            Self::Append(failure) => failure.name,
            _ => kafka::error_name(self.error_code()),
        }
    }

    /// Returns the protocol error code.
    pub fn error_code(&self) -> i16 {
        match self {
            Self::RecordTooLarge | Self::IllegalTransition(_) => kafka::UNKNOWN_SERVER_ERROR,
            Self::CoordinatorLoadInProgress => kafka::COORDINATOR_LOAD_IN_PROGRESS,
            Self::CoordinatorNotAvailable => kafka::COORDINATOR_NOT_AVAILABLE,
            Self::NotCoordinator => kafka::NOT_COORDINATOR,
            Self::UnsupportedVersion => kafka::UNSUPPORTED_VERSION,
            Self::InvalidRequest => kafka::INVALID_REQUEST,
            Self::InvalidTxnState => kafka::INVALID_TXN_STATE,
            Self::InvalidProducerIdMapping => kafka::INVALID_PRODUCER_ID_MAPPING,
            Self::InvalidTransactionTimeout => kafka::INVALID_TRANSACTION_TIMEOUT,
            Self::ConcurrentTransactions => kafka::CONCURRENT_TRANSACTIONS,
            Self::TransactionalIdAuthorizationFailed => kafka::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
            Self::ProducerFenced => kafka::PRODUCER_FENCED,
            Self::TransactionalIdNotFound => kafka::TRANSACTIONAL_ID_NOT_FOUND,
            Self::InvalidRegularExpression => kafka::INVALID_REGULAR_EXPRESSION,
            Self::TransactionAbortable => kafka::TRANSACTION_ABORTABLE,
            Self::Append(failure) => failure.code,
        }
    }

    /// Returns the error code that a client expects for a request's API key and version, by the rules of
    /// [`error_code_for`](crate::error::error_code_for).
    pub fn error_code_for(&self, api_key: i16, version: i16) -> i16 {
        kafka::error_code_for(self.error_code(), api_key, version)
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

impl AppendFailure {
    pub(crate) fn new(code: i16) -> Self {
        Self { name: kafka::error_name(code), code }
    }
}

impl From<AppendFailure> for CoordinatorError {
    /// Maps an append error to the client's error, as TransactionStateManager.appendTransactionToLog does.
    fn from(failure: AppendFailure) -> Self {
        match failure.code {
            kafka::UNKNOWN_TOPIC_OR_PARTITION
            | kafka::REQUEST_TIMED_OUT
            | kafka::NOT_ENOUGH_REPLICAS
            | kafka::NOT_ENOUGH_REPLICAS_AFTER_APPEND => Self::CoordinatorNotAvailable,
            kafka::NOT_LEADER_OR_FOLLOWER | kafka::KAFKA_STORAGE_ERROR => Self::NotCoordinator,
            kafka::MESSAGE_TOO_LARGE | kafka::RECORD_LIST_TOO_LARGE => Self::RecordTooLarge,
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
    /// The id's producer epoch is exhausted, and the epoch in the InitProducerId request is not the id's current one.
    #[error("the producer epoch is exhausted; start a new producer")]
    EpochExhausted,
    /// Only PrepareCommit and PrepareAbort transactions have outstanding markers.
    #[error("a transaction in {state} has no outstanding markers")]
    NoMarkers {
        /// The current state.
        state: TransactionState,
    },
}
