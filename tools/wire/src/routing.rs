//! A blocking client that finds leaders and coordinators, and retries across failovers.

use std::collections::{HashMap, HashSet, hash_map::Entry};
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    CreateTopicsRequest, DescribeTransactionsRequest, FetchRequest, FindCoordinatorRequest, MetadataRequest,
};
use kafka_protocol::protocol::{Request, StrBytes};
use kafka_protocol::records::RecordBatchDecoder;

use crate::client::Connection;

/// The isolation level `read_committed` in a Fetch request.
const READ_COMMITTED: i8 = 1;
/// The key type of a transactional id in a FindCoordinator request.
const TRANSACTION_KEY: i8 = 1;

// The versions at which requests are sent.
const CREATE_TOPICS_VERSION: i16 = 4;
const DESCRIBE_TRANSACTIONS_VERSION: i16 = 0;
const FETCH_VERSION: i16 = 11;
const FIND_COORDINATOR_VERSION: i16 = 2;
const METADATA_VERSION: i16 = 9;

/// A request that failed permanently, or whose retries ran out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The broker answered with an error code.
    #[error("the broker answered {0}")]
    Rejected(ResponseError),
    /// No usable response arrived, so the request may or may not have taken effect.
    #[error("no usable response: {0}")]
    Unanswered(String),
}

/// A minimal client for tests and benchmarks. It trusts the brokers, and has one request in flight.
pub struct Client {
    /// How long to wait for one response on a new connection. Default 10 s.
    pub request_timeout: Duration,
    /// How long to retry a request. Default 120 s.
    pub retry_timeout: Duration,
    /// The pause before a retry. Default 2 ms.
    pub retry_backoff: Duration,
    bootstrap: Vec<SocketAddr>,
    /// The number of failed attempts so far. It selects the bootstrap server.
    failures: usize,
    connections: HashMap<SocketAddr, Connection>,
    /// The known coordinators, by transactional id.
    coordinators: HashMap<String, SocketAddr>,
    /// The known leaders, by topic and partition.
    leaders: HashMap<String, HashMap<i32, SocketAddr>>,
}

impl Client {
    /// Creates a client, which connects on first use.
    pub fn new(bootstrap: &[SocketAddr]) -> Self {
        Self {
            request_timeout: Duration::from_secs(10),
            retry_timeout: Duration::from_secs(120),
            retry_backoff: Duration::from_millis(2),
            bootstrap: bootstrap.to_vec(),
            failures: 0,
            connections: HashMap::new(),
            coordinators: HashMap::new(),
            leaders: HashMap::new(),
        }
    }

    /// Creates a topic unless it exists.
    pub fn create_topic(
        &mut self,
        name: &str,
        partitions: i32,
        replicas: i16,
        properties: &[(&str, &str)],
    ) -> Result<(), RequestError> {
        let configs = properties.iter().map(|(key, value)| {
            CreatableTopicConfig::default().with_name(str_bytes(key)).with_value(Some(str_bytes(value)))
        });
        let topic = CreatableTopic::default()
            .with_name(str_bytes(name).into())
            .with_num_partitions(partitions)
            .with_replication_factor(replicas)
            .with_configs(configs.collect());
        let request = CreateTopicsRequest::default().with_topics(vec![topic]);
        self.retry(|client| {
            let response = client.call_any(&request, CREATE_TOPICS_VERSION)?;
            match check_error_code(first(response.topics)?.error_code) {
                Err(RequestError::Rejected(ResponseError::TopicAlreadyExists)) => Ok(()),
                other => other,
            }
        })
    }

    /// Returns the address of a transactional id's coordinator, bypassing the cache.
    pub fn find_coordinator(&mut self, id: &str) -> Result<SocketAddr, RequestError> {
        self.coordinators.remove(id);
        self.retry(|client| client.coordinator(id))
    }

    /// Returns the state of a transactional id, such as `CompleteCommit`.
    pub fn transaction_state(&mut self, id: &str) -> Result<String, RequestError> {
        let request =
            DescribeTransactionsRequest::default().with_transactional_ids(vec![str_bytes(id).into()]);
        self.retry(|client| {
            let response = client.call_coordinator(id, &request, DESCRIBE_TRANSACTIONS_VERSION)?;
            let state = first(response.transaction_states)?;
            check_error_code(state.error_code).map(|()| state.transaction_state.to_string())
        })
    }

    /// Returns the committed values of an uncompressed partition that starts at offset 0. Retries while a transaction
    /// is open, and finally fails with `OffsetNotAvailable`.
    pub fn read_committed(&mut self, topic: &str, partition: i32) -> Result<Vec<Bytes>, RequestError> {
        let mut offset = 0;
        let mut values = Vec::new();
        loop {
            let data = self.retry(|client| client.fetch(topic, partition, offset))?;
            if offset >= data.high_watermark {
                return Ok(values);
            }
            offset = filter_committed(data, &mut values)?;
        }
    }

    fn fetch(&mut self, topic: &str, partition: i32, offset: i64) -> Result<PartitionData, RequestError> {
        let leader = self.leader(topic, partition)?;
        let partition = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(1 << 20);
        let topic =
            FetchTopic::default().with_topic(str_bytes(topic).into()).with_partitions(vec![partition]);
        let request = FetchRequest::default().with_isolation_level(READ_COMMITTED).with_topics(vec![topic]);
        let response = self.call(leader, &request, FETCH_VERSION)?;
        let data = first(first(response.responses)?.partitions)?;
        check_error_code(data.error_code)?;
        // An open transaction hides the records from the last stable offset on. Return an error that is retried.
        if (data.last_stable_offset..data.high_watermark).contains(&offset) {
            return Err(RequestError::Rejected(ResponseError::OffsetNotAvailable));
        }
        Ok(data)
    }

    /// Repeats `attempt` after a retriable error. Unless the coordinator was merely busy, it also looks up all leaders
    /// and coordinators again.
    pub(crate) fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        use ResponseError::{ConcurrentTransactions, CoordinatorLoadInProgress};
        let start = Instant::now();
        loop {
            let error = match attempt(self) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            match error {
                RequestError::Rejected(ConcurrentTransactions | CoordinatorLoadInProgress) => {}
                RequestError::Rejected(code) if !code.is_retriable() => return Err(error),
                _ => {
                    self.failures += 1;
                    self.coordinators.clear();
                    self.leaders.clear();
                }
            }
            if start.elapsed() >= self.retry_timeout {
                return Err(error);
            }
            std::thread::sleep(self.retry_backoff);
        }
    }

    /// Sends a request to one broker. After a failure it drops the connection, so that the next call reconnects.
    pub(crate) fn call<R: Request>(
        &mut self,
        to: SocketAddr,
        request: &R,
        version: i16,
    ) -> Result<R::Response, RequestError> {
        let connection = match self.connections.entry(to) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(Connection::connect(to, self.request_timeout).map_err(unanswered)?)
            }
        };
        let response = connection.call_at(request, version).map_err(unanswered);
        if response.is_err() {
            self.connections.remove(&to);
        }
        response
    }

    /// Sends a request to a bootstrap server. After each failure, the next server is used.
    fn call_any<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, RequestError> {
        if self.bootstrap.is_empty() {
            return Err(unanswered("no bootstrap address"));
        }
        let server = self.bootstrap[self.failures % self.bootstrap.len()];
        self.call(server, request, version)
    }

    pub(crate) fn call_coordinator<R: Request>(
        &mut self,
        id: &str,
        request: &R,
        version: i16,
    ) -> Result<R::Response, RequestError> {
        let coordinator = self.coordinator(id)?;
        self.call(coordinator, request, version)
    }

    fn coordinator(&mut self, id: &str) -> Result<SocketAddr, RequestError> {
        if let Some(address) = self.coordinators.get(id) {
            return Ok(*address);
        }
        let request =
            FindCoordinatorRequest::default().with_key(str_bytes(id)).with_key_type(TRANSACTION_KEY);
        let found = self.call_any(&request, FIND_COORDINATOR_VERSION)?;
        check_error_code(found.error_code)?;
        let address = resolve(&found.host, found.port)?;
        self.coordinators.insert(id.to_owned(), address);
        Ok(address)
    }

    pub(crate) fn leader(&mut self, topic: &str, partition: i32) -> Result<SocketAddr, RequestError> {
        if !self.leaders.contains_key(topic) {
            let topics = vec![MetadataRequestTopic::default().with_name(Some(str_bytes(topic).into()))];
            let request = MetadataRequest::default().with_topics(Some(topics));
            let metadata = self.call_any(&request, METADATA_VERSION)?;
            let found = first(metadata.topics)?;
            check_error_code(found.error_code)?;
            let mut leaders = HashMap::new();
            for broker in &metadata.brokers {
                let address = resolve(&broker.host, broker.port)?;
                let led = found.partitions.iter().filter(|partition| partition.leader_id == broker.node_id);
                leaders.extend(led.map(|partition| (partition.partition_index, address)));
            }
            self.leaders.insert(topic.to_owned(), leaders);
        }
        self.leaders[topic]
            .get(&partition)
            .copied()
            .ok_or(RequestError::Rejected(ResponseError::LeaderNotAvailable))
    }
}

/// Appends the values that a `read_committed` consumer returns, and returns the next offset to fetch.
fn filter_committed(data: PartitionData, values: &mut Vec<Bytes>) -> Result<i64, RequestError> {
    let mut bytes = data.records.unwrap_or_default();
    let mut aborted = data.aborted_transactions.unwrap_or_default();
    // Descending order, so that `pop_if` takes the earliest aborted transaction first.
    aborted.sort_by_key(|transaction| -transaction.first_offset);
    // The producers whose aborted transaction has begun, and has not reached its marker yet.
    let mut aborting = HashSet::new();
    let mut next_offset = None;

    // A decoding error only ends the loop, because the last batch of a fetch may be incomplete. If that batch is really
    // corrupt, it comes first in the next fetch, which then has no readable record and fails.
    while let Ok(batch) = RecordBatchDecoder::decode(&mut bytes) {
        for record in batch.records {
            while let Some(transaction) = aborted.pop_if(|next| next.first_offset <= record.offset) {
                aborting.insert(transaction.producer_id.0);
            }
            next_offset = Some(record.offset + 1);
            if record.control {
                aborting.remove(&record.producer_id);
            } else if !aborting.contains(&record.producer_id) {
                values.push(record.value.unwrap_or_default());
            }
        }
    }
    next_offset.ok_or_else(|| unanswered("a fetch returned no readable record"))
}

fn resolve(host: &str, port: i32) -> Result<SocketAddr, RequestError> {
    first((host, u16::try_from(port).map_err(unanswered)?).to_socket_addrs().map_err(unanswered)?)
}

/// The first item of a list that must not be empty, such as the only topic in a response.
pub(crate) fn first<T>(items: impl IntoIterator<Item = T>) -> Result<T, RequestError> {
    items.into_iter().next().ok_or_else(|| unanswered("a required list is empty"))
}

pub(crate) fn check_error_code(code: i16) -> Result<(), RequestError> {
    ResponseError::try_from_code(code).map_or(Ok(()), |error| Err(RequestError::Rejected(error)))
}

pub(crate) fn str_bytes(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(crate) fn unanswered(reason: impl ToString) -> RequestError {
    RequestError::Unanswered(reason.to_string())
}
