//! The workload's requests over Kafka's protocol.

use std::thread;
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, CreateTopicsRequest, DeleteRecordsRequest, EndTxnRequest,
    FindCoordinatorRequest, InitProducerIdRequest, ProduceRequest, TransactionalId,
};
use kafka_protocol::protocol::{Request, StrBytes};
use redrive::coordinator::{Clock, SystemClock};
use redrive_wire::Connection;

use crate::workload::{Identity, PARTITIONS, Partition, Producer, Writer};

/// Longer than a restart.
const RETRY_LIMIT: Duration = Duration::from_secs(300);

/// Longer than a restart. Kafka 4.4 can drop the markers of a transaction that times out during startup (KAFKA-20734).
const TRANSACTION_TIMEOUT_MS: i32 = 600_000;

// Request versions. Those of Produce and EndTxn select the transaction version.
const CREATE_TOPICS_VERSION: i16 = 4;
const FIND_COORDINATOR_VERSION: i16 = 2;
const INIT_PRODUCER_ID_VERSION: i16 = 4;
const ADD_PARTITIONS_VERSION: i16 = 3;
const DELETE_RECORDS_VERSION: i16 = 1;
const PRODUCE_VERSION: i16 = 9;
const PRODUCE_WITH_IMPLICIT_ADD: i16 = 12;
const END_TXN_VERSION: i16 = 3;
const END_TXN_WITH_EPOCH_BUMP: i16 = 5;

/// The key type with which FindCoordinator looks for a transaction coordinator.
const TRANSACTION_KEY: i8 = 1;
const ACKS_ALL: i16 = -1;

/// The program that the nodes run.
#[derive(PartialEq)]
pub(crate) enum Target {
    Kafka,
    Server,
}

struct Node {
    address: String,
    connection: Option<Connection>,
}

impl Node {
    /// Returns `None` if the node does not answer. The next call then connects again.
    fn call<R: Request>(&mut self, request: &R, version: i16) -> Option<R::Response> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::connect(&self.address, Duration::from_secs(20)).ok()?,
        };
        let response = connection.call_at(request, version).ok()?;
        self.connection = Some(connection);
        Some(response)
    }
}

/// Tries the nodes in turn instead of looking up leaders.
pub(crate) struct Client {
    nodes: Vec<Node>,
    target: Target,
}

impl Client {
    pub(crate) fn new(addresses: impl IntoIterator<Item = String>, target: Target) -> Self {
        let nodes = addresses.into_iter().map(|address| Node { address, connection: None }).collect();
        Self { nodes, target }
    }

    /// Repeats a request until it succeeds or fails for good. `code` finds the error code in a response.
    fn call<R: Request>(
        &mut self,
        request: &R,
        version: i16,
        code: fn(&R::Response) -> i16,
    ) -> Option<R::Response> {
        let started = Instant::now();
        while started.elapsed() < RETRY_LIMIT {
            for node in &mut self.nodes {
                let Some(response) = node.call(request, version) else { continue };
                match ResponseError::try_from_code(code(&response)) {
                    None | Some(ResponseError::TopicAlreadyExists) => return Some(response),
                    // A node has not registered yet.
                    Some(ResponseError::InvalidReplicationFactor) => {}
                    Some(ResponseError::ConcurrentTransactions) => {}
                    Some(error) if error.is_retriable() => {}
                    Some(_) => return None,
                }
            }
            thread::sleep(Duration::from_millis(10));
        }
        panic!("no node answered API {} for {RETRY_LIMIT:?}", R::KEY)
    }
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

fn transactional_id(producer: &Producer) -> Option<TransactionalId> {
    producer.transactional_id.as_deref().map(|id| text(id).into())
}

impl Writer for Client {
    fn segment_bytes_property(&self) -> &'static str {
        if self.target == Target::Kafka { "internal.segment.bytes" } else { "segment.bytes" }
    }

    fn now_ms(&self) -> i64 {
        SystemClock.now_ms()
    }

    fn create_topic(&mut self, name: &str, properties: &[(&str, &str)]) -> Option<()> {
        let config = |(name, value): &(&str, &str)| {
            CreatableTopicConfig::default().with_name(text(name)).with_value(Some(text(value)))
        };
        let topic = CreatableTopic::default()
            .with_name(text(name).into())
            .with_num_partitions(PARTITIONS)
            .with_replication_factor(self.nodes.len() as i16)
            .with_configs(properties.iter().map(config).collect());
        let request = CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(20_000);
        self.call(&request, CREATE_TOPICS_VERSION, |response| response.topics[0].error_code)?;

        // This makes Kafka create `__transaction_state`.
        let request = FindCoordinatorRequest::default().with_key(text("any")).with_key_type(TRANSACTION_KEY);
        self.call(&request, FIND_COORDINATOR_VERSION, |response| response.error_code).map(drop)
    }

    fn init(&mut self, producer: &Producer) -> Option<Identity> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(transactional_id(producer))
            .with_transaction_timeout_ms(TRANSACTION_TIMEOUT_MS);
        let response = self.call(&request, INIT_PRODUCER_ID_VERSION, |response| response.error_code)?;
        Some(Identity { id: response.producer_id.0, epoch: response.producer_epoch })
    }

    fn add_partition(&mut self, producer: &Producer, (topic, number): Partition) -> Option<()> {
        let topic =
            AddPartitionsToTxnTopic::default().with_name(text(topic).into()).with_partitions(vec![number]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(transactional_id(producer)?)
            .with_v3_and_below_producer_id(producer.identity.id.into())
            .with_v3_and_below_producer_epoch(producer.identity.epoch)
            .with_v3_and_below_topics(vec![topic]);

        self.call(&request, ADD_PARTITIONS_VERSION, |response| {
            response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        })
        .map(drop)
    }

    fn produce(&mut self, producer: &Producer, (topic, number): Partition, batch: Vec<u8>) -> Option<i64> {
        let partition = PartitionProduceData::default().with_index(number).with_records(Some(batch.into()));
        let topic =
            TopicProduceData::default().with_name(text(topic).into()).with_partition_data(vec![partition]);
        // With one acknowledgement, a leader gets records that it may have to truncate.
        let acks = if producer.transactional_id.is_some() { ACKS_ALL } else { 1 };
        let request = ProduceRequest::default()
            .with_transactional_id(transactional_id(producer))
            .with_acks(acks)
            .with_timeout_ms(10_000)
            .with_topic_data(vec![topic]);

        let version = if producer.bumps_epoch { PRODUCE_WITH_IMPLICIT_ADD } else { PRODUCE_VERSION };
        let response =
            self.call(&request, version, |response| response.responses[0].partition_responses[0].error_code)?;
        Some(response.responses[0].partition_responses[0].base_offset)
    }

    fn end(&mut self, producer: &Producer, commits: bool) -> Option<Identity> {
        let request = EndTxnRequest::default()
            .with_transactional_id(transactional_id(producer)?)
            .with_producer_id(producer.identity.id.into())
            .with_producer_epoch(producer.identity.epoch)
            .with_committed(commits);

        let version = if producer.bumps_epoch { END_TXN_WITH_EPOCH_BUMP } else { END_TXN_VERSION };
        let response = self.call(&request, version, |response| response.error_code)?;
        Some(Identity { id: response.producer_id.0, epoch: response.producer_epoch })
    }

    fn delete_records(&mut self, (topic, number): Partition, below: i64) -> Option<()> {
        // Of the two programs, only Kafka is soaked with this request.
        if self.target != Target::Kafka {
            return None;
        }

        let partition = DeleteRecordsPartition::default().with_partition_index(number).with_offset(below);
        let topic =
            DeleteRecordsTopic::default().with_name(text(topic).into()).with_partitions(vec![partition]);
        let request = DeleteRecordsRequest::default().with_topics(vec![topic]).with_timeout_ms(10_000);
        self.call(&request, DELETE_RECORDS_VERSION, |response| response.topics[0].partitions[0].error_code)
            .map(drop)
    }
}
