//! The errors of an append, and the results of several markers, which such an error can have.

use std::io::{self, ErrorKind};

use super::epochs::NegativeEpoch;
use super::log::Failure;
use super::producer_state::ProducerRejection;
use super::validate::AppendRejection;
use crate::format::batch::BuildError;
use crate::format::error::{Error, kafka};
use crate::format::transaction_log::{EncodeError, IdTooLong};
use crate::format::types::Offset;
use crate::runtime::durability::{NotDurable, Ticket, WhyNotDurable};

/// A failed append.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The batch failed validation.
    #[error(transparent)]
    Rejected(#[from] AppendRejection),
    /// The batch conflicts with its producer's state.
    #[error(transparent)]
    Producer(#[from] ProducerRejection),
    /// A marker conflicts with its producer's state, so its transaction stays open. The other markers of the call were
    /// appended, unless they were rejected too.
    #[error("a marker was rejected: {first}")]
    MarkerRejected {
        /// The reason for the first rejection.
        first: ProducerRejection,
        /// The result of each marker, and the ticket for the appended ones.
        appended: Box<MarkersAppended>,
    },
    /// A record cannot be encoded.
    #[error(transparent)]
    Record(#[from] BuildError),
    /// The leader epoch is negative.
    #[error(transparent)]
    LeaderEpoch(#[from] NegativeEpoch),
    /// The write failed, or the log no longer accepts writes.
    #[error(transparent)]
    Log(#[from] Error),
    /// The batch was appended but may be lost, because another thread truncated the log before the sync.
    #[error(transparent)]
    NotDurable(#[from] NotDurable),
    /// A transactional id cannot be encoded.
    #[error(transparent)]
    Id(#[from] IdTooLong),
    /// The state of a transactional id cannot be encoded.
    #[error(transparent)]
    State(#[from] EncodeError),
}

impl AppendError {
    /// The Kafka error name for the client, or `None` for a broker-internal error.
    pub fn error_name(&self) -> Option<&'static str> {
        self.code().map(kafka::error_name)
    }

    pub(crate) fn code(&self) -> Option<i16> {
        match self {
            Self::Rejected(rejection) => rejection.error_code(),
            Self::Producer(rejection) | Self::MarkerRejected { first: rejection, .. } => {
                Some(rejection.error_code())
            }
            // Only a follower truncates, so this broker is no longer the leader, and the producer must find the new
            // one.
            Self::NotDurable(NotDurable { reason: WhyNotDurable::Truncated(_), .. }) => {
                Some(kafka::NOT_LEADER_OR_FOLLOWER)
            }
            Self::Log(_) | Self::NotDurable(_) => Some(kafka::KAFKA_STORAGE_ERROR),
            Self::Record(_) | Self::LeaderEpoch(_) | Self::Id(_) | Self::State(_) => None,
        }
    }

    /// The closest kind of [`io::Error`].
    pub(crate) fn io_kind(&self) -> ErrorKind {
        match self {
            Self::Rejected(_)
            | Self::Producer(_)
            | Self::MarkerRejected { .. }
            | Self::Record(_)
            | Self::LeaderEpoch(_)
            | Self::Id(_)
            | Self::State(_) => ErrorKind::InvalidInput,
            Self::Log(error) => error.io_kind(),
            Self::NotDurable(_) => ErrorKind::Other,
        }
    }
}

/// A rejected batch is `InvalidInput`. `io::Error::downcast` returns the original.
impl From<AppendError> for io::Error {
    fn from(error: AppendError) -> Self {
        Self::new(error.io_kind(), error)
    }
}

/// The kind is `Other`.
impl From<NotDurable> for io::Error {
    fn from(error: NotDurable) -> Self {
        Self::other(error)
    }
}

impl Failure for AppendError {
    fn of_storage(&self) -> Option<&Error> {
        match self {
            Self::Log(error) => error.of_storage(),
            _ => None,
        }
    }
}

/// The result of appending markers.
#[derive(Debug)]
pub struct MarkersAppended {
    /// For each marker, in order, its offset. Only [`AppendError::MarkerRejected`] has rejections here.
    pub results: Vec<Result<Offset, ProducerRejection>>,
    /// Completes when the accepted markers are durable according to the log's mode. `None` if all were rejected.
    pub ticket: Option<Ticket>,
}

impl MarkersAppended {
    /// Fails with [`AppendError::MarkerRejected`] unless every marker was appended.
    pub(crate) fn require_all(self) -> Result<Self, AppendError> {
        match self.results.iter().find_map(|result| result.as_ref().err()).cloned() {
            None => Ok(self),
            Some(first) => Err(AppendError::MarkerRejected { first, appended: Box::new(self) }),
        }
    }
}
