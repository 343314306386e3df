//! The errors of a store, with their Kafka error codes and their kinds of [`io::Error`].

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use crate::coordinator::CoordinatorError;
use crate::format::error::{Error, kafka};
use crate::format::types::TopicPartition;
use crate::log::{AppendError, Log};
use crate::log_dir::files::Uuid;
use crate::log_dir::shortage::Shortage;

/// An error keeps this much of a name, which is more than any valid topic name has.
pub(crate) const NAME_CHARS_MAX: usize = 256;

/// The result of a call to a [`Store`](super::Store) or one of its handles.
pub type Result<T, E = StoreError> = std::result::Result<T, E>;

/// An error from a [`Store`](super::Store) or one of its handles.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// A topic name or transactional id is not allowed.
    #[error("invalid name {name:?}: {reason}")]
    InvalidName {
        /// The first 256 characters of the name.
        name: String,
        /// The rule that it breaks.
        reason: &'static str,
    },
    /// A property is unknown, out of range or in conflict with the log directory.
    #[error("{0}")]
    InvalidConfig(String),
    /// The topic already exists.
    #[error("topic {0:?} already exists")]
    TopicExists(String),
    /// The store has no such partition.
    #[error("this store has no partition {} of topic {:?}; create or grow the topic", .0.partition, .0.topic)]
    UnknownPartition(TopicPartition),
    /// The offset of a read, a wait or an [expectation](super::Transaction::expect_no_records_from) is beyond the end of
    /// the log. On a follower, it may only be lagging.
    #[error(
        "offset {offset} is beyond the end of {partition}, which is {end}; the topic was recreated, restored or truncated, so read it from the start"
    )]
    OffsetBeyondEnd {
        /// The partition.
        partition: TopicPartition,
        /// The reader's offset.
        offset: i64,
        /// The log end offset.
        end: i64,
    },
    /// A record or transaction exceeds a limit. The record was not added.
    #[error("{bytes} bytes for {partition} exceed the limit of {limit}; send less or raise {property}")]
    TooLarge {
        /// The record's partition.
        partition: TopicPartition,
        /// The size in bytes, including the maximum framing overhead.
        bytes: usize,
        /// The limit in bytes.
        limit: usize,
        /// The property that sets the limit.
        property: &'static str,
    },
    /// A key that the transaction has [read](super::Transaction::get) has changed. Nothing was committed.
    ///
    /// The conflict may come from a client's open transaction that has a record of the key, or that holds back the last
    /// stable offset before such a record. It then recurs until that transaction ends.
    #[error("key {} of topic {topic:?} has changed since it was read; run the transaction again", quoted(.key))]
    Conflict {
        /// The topic.
        topic: String,
        /// The key.
        key: Vec<u8>,
    },
    /// A partition has records where the transaction [expected none](super::Transaction::expect_no_records_from), or may have
    /// had them before a deletion or compaction. Nothing was committed.
    #[error(
        "{partition} has changed at or after offset {offset}; read it from there and run the transaction again"
    )]
    OffsetConflict {
        /// The partition.
        partition: TopicPartition,
        /// The offset from which no records were expected.
        offset: i64,
    },
    /// A topic has gained partitions between a [`put`](super::Transaction::put) or `remove` of an unread key and its
    /// commit, so the key may belong to another partition now. Nothing was committed.
    #[error(
        "topic {topic:?} has gained partitions since the transaction wrote its keys; run the transaction again"
    )]
    PartitionsAdded {
        /// The topic.
        topic: String,
    },
    /// The log rejected a batch and is unchanged.
    #[error(transparent)]
    Rejected(Arc<AppendError>),
    /// The coordinator rejected a request, for example from a [fenced](Self::is_fenced) producer.
    #[error(transparent)]
    Coordinator(#[from] CoordinatorError),
    /// A partition of `__transaction_state` cannot be served, for the given reason.
    #[error("the coordinator is not available: {0}")]
    Unavailable(String),
    /// The partition is a follower, or its role changed during the call.
    #[error("this store does not lead {0}; find the leader and retry")]
    NotLeader(TopicPartition),
    /// The call is allowed only on a follower.
    #[error("this store leads {0}; call become_follower first")]
    NotFollower(TopicPartition),
    /// Another store or a broker has the log directory open.
    #[error("{} is already open in a store or broker; close that first, or clone its Store", .0.display())]
    Locked(PathBuf),
    /// The disk or quota is full. Acknowledged commits are intact. If an open fails with this, the message says whether
    /// space or inodes are lacking, and how much it needs.
    #[error("{}", describe_full_disk(.0))]
    DiskFull(Arc<Error>),
    /// Reading or writing failed. After a failed write or sync, reopen the store.
    #[error(transparent)]
    Storage(Arc<Error>),
    /// A background task failed.
    #[error("{task} failed in the background: {reason}")]
    Background {
        /// The task, such as `compaction`.
        task: &'static str,
        /// The cause.
        reason: String,
    },
    /// The store was opened [read-only](super::StoreOptions::read_only).
    #[error("the store is read-only; open it without read_only to write")]
    ReadOnly,
    /// The process is the child of a `fork`, and has inherited the store without its threads. Nothing was changed.
    #[error("{}", crate::sys::machine::fork::FORKED)]
    Forked,
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
    /// A client's request breaks a rule of Kafka's protocol. Nothing was changed.
    #[error("{reason}")]
    Protocol {
        /// Kafka's error code, which is the same in every version of the request.
        code: i16,
        /// The rule.
        reason: &'static str,
    },
    /// A [replicated](super::StoreOptions::replicated) store has held a request for its whole timeout, because the previous step of the
    /// transactional id waits for a high watermark that has not moved. A Kafka client gets CONCURRENT_TRANSACTIONS, and retries.
    #[error(
        "the transactional id waits for the high watermark of {partition}, which stays at {high_watermark} while the log ends at {end}; \
         replicate the records and call Partition::set_high_watermark"
    )]
    NotReplicated {
        /// The partition.
        partition: TopicPartition,
        /// Its high watermark.
        high_watermark: i64,
        /// Its log end offset.
        end: i64,
    },
    /// A [table](super::Table#replicas) on a leader has waited for `request.timeout.ms`, and may still lack an acknowledged commit.
    #[error(
        "{partition} may have acknowledged commits after its last stable offset {offset}; \
         read again once its open transactions have ended and its records are replicated"
    )]
    #[non_exhaustive]
    Unstable {
        /// The partition.
        partition: TopicPartition,
        /// Its last stable offset.
        offset: i64,
    },
    /// A [verification](super::VerificationSender) has failed, for example because the coordinator is loading, has
    /// moved or cannot be reached. Nothing was appended.
    #[error("cannot verify the transaction with the leader of {coordinator}: {} ({code}); retry", kafka::error_name(*.code))]
    #[non_exhaustive]
    Unverified {
        /// The transactional id's partition of `__transaction_state`.
        coordinator: TopicPartition,
        /// The coordinator's error code, or NETWORK_EXCEPTION (13) if it has not answered.
        code: i16,
    },
    /// A follower's topic has the name of its leader's, but another id.
    #[error(
        "topic {topic:?} has id {leader} on the leader and {follower} on the follower; \
         take the follower out of the in-sync replicas, delete its topic, and create it with TopicConfig::id"
    )]
    #[non_exhaustive]
    InconsistentTopicId {
        /// The topic.
        topic: String,
        /// The leader's id.
        leader: Uuid,
        /// The follower's id.
        follower: Uuid,
    },
}

impl StoreError {
    /// Whether a newer producer has taken over the transactional id.
    pub fn is_fenced(&self) -> bool {
        matches!(self, Self::Coordinator(CoordinatorError::ProducerFenced))
    }

    /// Whether something that the transaction depends on has changed. The producer stays usable, and a new transaction
    /// may succeed.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict { .. } | Self::OffsetConflict { .. } | Self::PartitionsAdded { .. })
    }

    /// Returns Kafka's protocol error code. For a response, use [`error_code_for`](Self::error_code_for).
    pub fn error_code(&self) -> i16 {
        match self {
            Self::Storage(error) if matches!(**error, Error::OffsetOutOfRange { .. }) => {
                kafka::OFFSET_OUT_OF_RANGE
            }
            Self::OffsetBeyondEnd { .. } => kafka::OFFSET_OUT_OF_RANGE,
            Self::UnknownPartition(_) => kafka::UNKNOWN_TOPIC_OR_PARTITION,
            Self::NotLeader(_) | Self::NotFollower(_) | Self::ReadOnly | Self::Forked | Self::Closed => {
                kafka::NOT_LEADER_OR_FOLLOWER
            }
            Self::TooLarge { .. } => kafka::MESSAGE_TOO_LARGE,
            Self::Conflict { .. } | Self::OffsetConflict { .. } | Self::PartitionsAdded { .. } => {
                CoordinatorError::TransactionAbortable.error_code()
            }
            Self::Unavailable(_) => kafka::COORDINATOR_NOT_AVAILABLE,
            Self::InvalidName { .. } => kafka::INVALID_TOPIC_EXCEPTION,
            Self::TopicExists(_) => kafka::TOPIC_ALREADY_EXISTS,
            Self::InvalidConfig(_) => kafka::INVALID_CONFIG,
            Self::Locked(_) | Self::DiskFull(_) | Self::Storage(_) | Self::Background { .. } => {
                kafka::KAFKA_STORAGE_ERROR
            }
            Self::Rejected(error) => error.code().unwrap_or(kafka::UNKNOWN_SERVER_ERROR),
            Self::Coordinator(error) => error.error_code(),
            Self::Protocol { code, .. } | Self::Unverified { code, .. } => *code,
            Self::InconsistentTopicId { .. } => kafka::INCONSISTENT_TOPIC_ID,
            Self::NotReplicated { .. } => kafka::CONCURRENT_TRANSACTIONS,
            Self::Unstable { .. } => kafka::OFFSET_NOT_AVAILABLE,
        }
    }

    /// Returns the error code that a client expects for a request's API key and version.
    /// [`error::error_code_for`](crate::error::error_code_for) lists how it differs from [`error_code`](Self::error_code).
    pub fn error_code_for(&self, api_key: i16, version: i16) -> i16 {
        match self {
            Self::Protocol { code, .. } => *code,
            Self::Unverified { code, .. } => kafka::for_unverified(*code, api_key, version),
            _ => kafka::error_code_for(self.error_code(), api_key, version),
        }
    }

    /// The closest kind of [`io::Error`].
    fn io_kind(&self) -> ErrorKind {
        match self {
            Self::InvalidName { .. }
            | Self::InvalidConfig(_)
            | Self::OffsetBeyondEnd { .. }
            | Self::TooLarge { .. }
            | Self::NotFollower(_)
            | Self::InconsistentTopicId { .. }
            | Self::Protocol { .. } => ErrorKind::InvalidInput,
            Self::TopicExists(_) => ErrorKind::AlreadyExists,
            Self::UnknownPartition(_) => ErrorKind::NotFound,
            Self::Locked(_) => ErrorKind::ResourceBusy,
            Self::DiskFull(_) => ErrorKind::StorageFull,
            Self::ReadOnly => ErrorKind::ReadOnlyFilesystem,
            Self::NotReplicated { .. } | Self::Unstable { .. } => ErrorKind::TimedOut,
            Self::Storage(error) => error.io_kind(),
            Self::Rejected(error) => error.io_kind(),
            Self::Coordinator(error) => coordinator_io_kind(error),
            Self::Conflict { .. }
            | Self::OffsetConflict { .. }
            | Self::PartitionsAdded { .. }
            | Self::Unavailable(_)
            | Self::Unverified { .. }
            | Self::NotLeader(_)
            | Self::Background { .. }
            | Self::Forked
            | Self::Closed => ErrorKind::Other,
        }
    }

    /// Converts an error from `log`. [`Error::Poisoned`] has its cause only as text, so this asks the log whether the
    /// cause was a full disk.
    pub(crate) fn from_log(log: &Log, error: impl Into<Self>) -> Self {
        match error.into() {
            Self::Storage(error) if matches!(*error, Error::Poisoned { .. }) && log.is_disk_full() => {
                Self::DiskFull(error)
            }
            error => error,
        }
    }

    /// A client has tried to write to an internal topic.
    pub(crate) fn coordinator_only(topic: &str) -> Self {
        Self::invalid_name(topic, "only the coordinator writes to this topic")
    }

    pub(crate) fn invalid_name(name: &str, reason: &'static str) -> Self {
        Self::InvalidName { name: name.chars().take(NAME_CHARS_MAX).collect(), reason }
    }
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        match error {
            Error::HeldByBroker { path } => Self::Locked(path),
            Error::Config { reason } => Self::InvalidConfig(reason),
            error if error.is_disk_full() => Self::DiskFull(Arc::new(error)),
            error => Self::Storage(Arc::new(error)),
        }
    }
}

impl From<AppendError> for StoreError {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::Log(error) => error.into(),
            error => Self::Rejected(Arc::new(error)),
        }
    }
}

/// The kind is the closest one, such as `NotFound`, `StorageFull` or, for damage, `InvalidData`.
/// `io::Error::downcast` returns the original.
impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        Self::new(error.io_kind(), error)
    }
}

/// The kind is `ResourceBusy` if the same request can succeed later.
impl From<CoordinatorError> for io::Error {
    fn from(error: CoordinatorError) -> Self {
        Self::new(coordinator_io_kind(&error), error)
    }
}

fn coordinator_io_kind(error: &CoordinatorError) -> ErrorKind {
    use CoordinatorError::*;
    match error {
        CoordinatorLoadInProgress | ConcurrentTransactions => ErrorKind::ResourceBusy,
        TransactionalIdAuthorizationFailed | ProducerFenced => ErrorKind::PermissionDenied,
        TransactionalIdNotFound => ErrorKind::NotFound,
        UnsupportedVersion => ErrorKind::Unsupported,
        InvalidRequest
        | InvalidTxnState
        | InvalidProducerIdMapping
        | InvalidTransactionTimeout
        | InvalidRegularExpression
        | TransactionAbortable
        | RecordTooLarge => ErrorKind::InvalidInput,
        CoordinatorNotAvailable | NotCoordinator | IllegalTransition(_) | Append(_) => ErrorKind::Other,
    }
}

/// A key for a message: its first 256 bytes, with all but printable ASCII escaped.
fn quoted(key: &[u8]) -> String {
    let shown = &key[..key.len().min(256)];
    let rest = if shown.len() < key.len() { "..." } else { "" };
    format!("\"{}\"{rest}", shown.escape_ascii())
}

/// Turns the error `ReadOnly` into success, for callers to which a read-only store is not a failure.
pub(crate) fn ignore_read_only(result: Result<()>) -> Result<()> {
    if matches!(result, Err(StoreError::ReadOnly)) { Ok(()) } else { result }
}

/// The error of an open has its own remedy, which needs no open store.
fn describe_full_disk(cause: &Error) -> String {
    if Shortage::is_cause_of(cause) {
        return cause.to_string();
    }
    format!(
        "the disk is full; reopen the store, and free some space, for example with delete_topic ({cause})"
    )
}
