//! The state, errors and small helpers that the request handlers share.
//!
//! A `Budget` is an amount of memory from which requests reserve bytes. Each stage of a request has its own budget.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;
use redrive::{Broker, StoreError, TopicConfig};
use tokio::sync::{Mutex, watch};

use super::id_count::IdCount;
use crate::budget::Budget;
use crate::config::Config;
use crate::groups::Coordinator;
use crate::metrics::Metrics;
use crate::replication::{self, Node, View};

/// Kafka's limit for a topic's name.
const TOPIC_NAME_BYTES_MAX: usize = 249;
/// Two Raft entries of the default size: one in flight, and the next.
const UNREPLICATED_BYTES_MAX: u32 = 8 << 20;

/// The `current_leader_epoch` with which the broker does not check the epoch.
pub(super) const ANY_LEADER_EPOCH: i32 = -1;

/// The state of the server that all connections share.
pub(crate) struct Context {
    pub(crate) config: Config,
    pub(crate) node: Node,
    pub(crate) groups: Coordinator,
    pub(crate) metrics: Arc<Metrics>,
    /// The memory for requests that have arrived only in part.
    pub(crate) receiving: Budget,
    /// The memory for whole requests, while they are handled.
    pub(crate) requests: Budget,
    /// The memory for encoded responses, until they are sent.
    pub(crate) responses: Budget,
    /// The memory for Fetch requests that wait for records.
    pub(super) long_polls: Budget,
    /// The memory for batches with `acks=0` that are not yet replicated, and that no request waits for.
    pub(super) unreplicated: Budget,
    pub(super) broker: Broker,
    /// Held from checking the partition limit until the topic exists.
    pub(super) creating_topic: Arc<Mutex<()>>,
    /// Lets one request at a time build a response whose size grows with the store, such as a list of all transactions.
    /// Such a response is built before its memory is reserved in `responses`, so only this lock limits that memory.
    pub(super) listing: Mutex<()>,
    pub(super) id_count: Mutex<IdCount>,
    is_stopped: watch::Sender<bool>,
}

impl Context {
    pub(crate) fn new(config: Config, node: Node) -> Self {
        Self {
            groups: Coordinator::new(config.groups.clone(), node.clone()),
            metrics: Arc::default(),
            receiving: Budget::new(config.limits.max_in_flight_bytes),
            requests: Budget::new(config.limits.max_in_flight_bytes),
            responses: Budget::new(config.limits.max_in_flight_bytes),
            long_polls: Budget::new(config.limits.max_in_flight_bytes),
            unreplicated: Budget::new(config.limits.max_in_flight_bytes.min(UNREPLICATED_BYTES_MAX)),
            broker: node.store().broker(),
            creating_topic: Arc::default(),
            listing: Mutex::default(),
            id_count: Mutex::default(),
            is_stopped: watch::Sender::new(false),
            config,
            node,
        }
    }

    /// Ends long polls, and closes each connection after its current request.
    pub(crate) fn stop(&self) {
        self.is_stopped.send_replace(true);
    }

    pub(crate) async fn stopped(&self) {
        drop(self.is_stopped.subscribe().wait_for(|is_stopped| *is_stopped).await);
    }

    /// Returns the current view of the cluster. During an election it waits for the new leader, because an election
    /// takes less time than a client would back off after an error.
    ///
    /// Fails if this node cannot catch up with a leader, which closes the connection. A response would be worse: the
    /// client would trust its stale contents and keep using this node. After a disconnect, the client tries another.
    pub(super) async fn view(&self) -> io::Result<View> {
        let behind =
            || io::Error::new(io::ErrorKind::ConnectionAborted, "this node has not caught up with a leader");
        self.node.current_view().await.ok_or_else(behind)
    }

    /// Waits until the store has every topic change that was acknowledged before the call. Fails as
    /// [`view`](Self::view) does.
    pub(super) async fn catch_up(&self) -> io::Result<()> {
        self.view().await?;
        self.node.settled().await;
        Ok(())
    }
}

/// An error for one entry of a response.
#[derive(Clone)]
pub(super) struct ApiError {
    pub(super) code: i16,
    pub(super) message: Option<StrBytes>,
}

impl ApiError {
    pub(super) fn new(error: ResponseError, message: impl ToString) -> Self {
        // A message may quote the request, and must fit a 16-bit length.
        let message: String = message.to_string().chars().take(500).collect();
        Self { code: error.code(), message: Some(message.into()) }
    }

    pub(super) fn disk_full() -> Self {
        Self::new(
            ResponseError::KafkaStorageError,
            "a node's disk is almost full; delete a topic or records, or add space",
        )
    }
}

impl From<ResponseError> for ApiError {
    fn from(error: ResponseError) -> Self {
        Self { code: error.code(), message: None }
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        if error.error_code() == ResponseError::KafkaStorageError.code() {
            tracing::error!(%error, "a request failed");
        }
        match error {
            // The message would repeat the topic's name for each partition, and so multiply the size of the response.
            StoreError::UnknownPartition(_) => ResponseError::UnknownTopicOrPartition.into(),
            error => Self::new(ResponseError::Unknown(error.error_code()), error),
        }
    }
}

impl From<replication::Error> for ApiError {
    fn from(error: replication::Error) -> Self {
        match error {
            replication::Error::Store(error) => error.into(),
            replication::Error::NoLeader => Self::new(ResponseError::RequestTimedOut, error),
            error => Self::new(ResponseError::UnknownServerError, error),
        }
    }
}

/// Converts a client's timeout. The cap bounds how long a request keeps its memory.
pub(super) fn wait_limit(ms: i32) -> Duration {
    Duration::from_millis(ms.clamp(0, 30_000) as u64)
}

/// The error for a topic that does not exist, which depends on whether the name is valid.
pub(super) fn unknown_topic(name: &str) -> ApiError {
    match TopicConfig::partitions(1).validate(name) {
        Ok(()) => ResponseError::UnknownTopicOrPartition.into(),
        Err(invalid) => invalid.into(),
    }
}

pub(super) fn text(bytes: impl AsRef<[u8]>) -> StrBytes {
    String::from_utf8_lossy(bytes.as_ref()).into_owned().into()
}

/// Returns the name under which to look up a topic. A name that is too long to exist becomes the empty name, so that it
/// is not hashed or copied for each partition in the request.
pub(super) fn lookup_name(topic: &str) -> &str {
    if topic.len() > TOPIC_NAME_BYTES_MAX { "" } else { topic }
}
