//! The client with which restarts and failovers of `redrive-server` and of Kafka are timed. In both clusters, one node
//! leads every partition.
//!
//! The client resumes a *history*, the transactions that have filled the store. It reads a *position*, which is a
//! group's committed offset, and then commits a record.

use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{GroupId, OffsetFetchRequest, TopicName};
use redrive_wire::{Client, Connection, Producer, Protocol};

use super::history::{History, VALUE};
use crate::scenarios::nodes::{WAIT_LIMIT, now};
use crate::suite::Outcome;

/// The last version of OffsetFetch with a single group.
const OFFSET_FETCH_VERSION: i16 = 7;

/// The answer to OffsetFetch for a group that has committed nothing.
pub(super) const NO_POSITION: i64 = -1;

/// The argument with which `Producer::end` commits instead of aborting.
const COMMIT: bool = true;

/// The application that wrote a history, now over the network.
pub(super) struct Application {
    pub(super) history: History,
    /// The right answer to its OffsetFetch.
    pub(super) position: i64,
    pub(super) addresses: Vec<SocketAddr>,
    /// The pause between two attempts of a request.
    pub(super) backoff: Duration,
}

/// The Unix times, in seconds, at which the client's first requests were answered.
pub(super) struct ResumeTimes {
    pub(super) fetched: f64,
    pub(super) committed: f64,
}

/// An answer to OffsetFetch that differs from the committed position.
#[derive(Debug, thiserror::Error)]
#[error("OffsetFetch returned {found} instead of {expected}")]
pub(super) struct WrongPosition {
    pub(super) found: i64,
    pub(super) expected: i64,
}

impl Application {
    fn client(&self) -> Client {
        let mut client = Client::new(&self.addresses);
        client.retry_backoff = self.backoff;
        client.retry_timeout = WAIT_LIMIT;
        client
    }

    /// Creates the history's topic on a single node.
    pub(super) fn create_topic(&self) -> Outcome {
        let name = self.history.topic_name();
        let mut client = self.client();
        let replicas = 1;
        client.create_topic(name, self.history.partitions, replicas, &[])?;
        // Wait until every partition exists, by reading each of them.
        for partition in 0..self.history.partitions {
            client.read_committed(name, partition)?;
        }
        Ok(())
    }

    pub(super) fn leader(&self) -> Outcome<SocketAddr> {
        Ok(self.client().find_coordinator(&self.history.id(0))?)
    }

    /// Reads the position, and commits a record with the oldest id.
    pub(super) fn resume(&self) -> Outcome<ResumeTimes> {
        self.read_position()?;
        let fetched = now();
        let mut producer = Producer::init(self.client(), &self.history.id(0), Protocol::V2)?;
        producer.send(self.history.topic_name(), &[0], &VALUE)?;
        producer.end(COMMIT)?;
        Ok(ResumeTimes { fetched, committed: now() })
    }

    /// Commits with another id for a while, and leaves its last transaction open.
    pub(super) fn commit_for(&self, duration: Duration) -> Outcome {
        let mut producer = Producer::init(self.client(), &self.history.id(1), Protocol::V2)?;
        let started = Instant::now();
        loop {
            producer.send(self.history.topic_name(), &[0, 1], &VALUE)?;
            if started.elapsed() >= duration {
                return Ok(());
            }
            producer.end(COMMIT)?;
        }
    }

    /// Retries OffsetFetch until it is answered, and checks the answer.
    pub(super) fn read_position(&self) -> Outcome {
        let mut client = self.client();
        let started = Instant::now();
        loop {
            let leader = client.find_coordinator(&self.history.id(0))?;
            match self.fetch(leader) {
                Ok(position) if position == self.position => return Ok(()),
                Ok(found) => return Err(WrongPosition { found, expected: self.position }.into()),
                Err(error) if started.elapsed() > WAIT_LIMIT => {
                    return Err(format!("OffsetFetch failed for {WAIT_LIMIT:?}: {error}").into());
                }
                Err(_) => thread::sleep(self.backoff),
            }
        }
    }

    /// Asks one node for the position, and asks again for as long as that node is loading.
    fn fetch(&self, node: SocketAddr) -> Outcome<i64> {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(TopicName(self.history.topic_name().into()))
            .with_partition_indexes(vec![0]);
        let request = OffsetFetchRequest::default()
            .with_group_id(GroupId(self.history.reader(0).into()))
            .with_topics(Some(vec![topic]))
            .with_require_stable(true);

        let mut connection = Connection::connect(node, WAIT_LIMIT)?;
        let started = Instant::now();
        loop {
            let response = connection.call_at(&request, OFFSET_FETCH_VERSION)?;
            let partition = response.topics.first().and_then(|topic| topic.partitions.first());
            let error = ResponseError::try_from_code(response.error_code)
                .or_else(|| ResponseError::try_from_code(partition?.error_code));
            match error {
                None => return Ok(partition.ok_or("the response has no partition")?.committed_offset),
                Some(ResponseError::CoordinatorLoadInProgress) if started.elapsed() < WAIT_LIMIT => {
                    thread::sleep(self.backoff);
                }
                Some(error) => return Err(error.into()),
            }
        }
    }
}
