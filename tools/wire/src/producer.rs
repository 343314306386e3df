//! A blocking transactional producer for tests and benchmarks.

use std::collections::{HashMap, HashSet};
use std::time::UNIX_EPOCH;

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, ProduceRequest, ProducerId,
    TransactionalId,
};
use kafka_protocol::records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType};

use crate::routing::{Client, RequestError, check_error_code, first, str_bytes, unanswered};

/// The value of `acks` that waits for all in-sync replicas.
const ACKS_ALL: i16 = -1;

/// A topic's name and a partition's index.
type TopicPartition = (String, i32);

/// The transaction protocol (KIP-890).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Protocol {
    /// The client adds partitions explicitly.
    V1,
    /// Produce adds partitions, and every transaction bumps the epoch.
    V2,
}

/// A transactional producer with `acks=all`. After an error, repeat the same call or create a new producer.
pub struct Producer {
    /// The client that sends its requests.
    pub client: Client,
    id: TransactionalId,
    protocol: Protocol,
    producer_id: ProducerId,
    epoch: i16,
    /// The sequence number of the next record for each partition.
    sequences: HashMap<TopicPartition, i32>,
    /// The partitions that have been added to the open transaction. Only protocol V1 needs them.
    added: HashSet<TopicPartition>,
}

impl Producer {
    /// Obtains a producer id and fences earlier producers of `id`. Transactions time out after 10 minutes.
    pub fn init(mut client: Client, id: &str, protocol: Protocol) -> Result<Self, RequestError> {
        let id = TransactionalId(str_bytes(id));
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(id.clone()))
            .with_transaction_timeout_ms(600_000);
        let (producer_id, epoch) = client.retry(|client| {
            let version = 4;
            let response = client.call_coordinator(&id, &request, version)?;
            check_error_code(response.error_code).map(|()| (response.producer_id, response.producer_epoch))
        })?;
        Ok(Self {
            client,
            id,
            protocol,
            producer_id,
            epoch,
            sequences: HashMap::new(),
            added: HashSet::new(),
        })
    }

    /// The current producer id.
    pub fn producer_id(&self) -> i64 {
        self.producer_id.0
    }

    /// Writes a record to each partition, with one request per leader. Begins a transaction if none is open.
    pub fn send(&mut self, topic: &str, partitions: &[i32], value: &[u8]) -> Result<(), RequestError> {
        let keys = || partitions.iter().map(|partition| (topic.to_owned(), *partition));
        if self.protocol == Protocol::V1 && keys().any(|key| !self.added.contains(&key)) {
            self.add_partitions(topic, partitions)?;
            self.added.extend(keys());
        }

        let mut pending = keys().map(|key| self.batch(&key, value)).collect::<Result<Vec<_>, _>>()?;
        // The request's version selects the protocol: from version 12 on, Produce adds its partitions itself.
        let version = if self.protocol == Protocol::V1 { 9 } else { 12 };
        // Each round sends the batches of one leader, and leaves the others pending.
        while !pending.is_empty() {
            pending = self.client.retry(|client| {
                let leader = client.leader(topic, pending[0].index)?;
                let (batches, others) = pending
                    .iter()
                    .cloned()
                    .partition(|batch| client.leader(topic, batch.index) == Ok(leader));
                let data = TopicProduceData::default()
                    .with_name(str_bytes(topic).into())
                    .with_partition_data(batches);
                let request = ProduceRequest::default()
                    .with_transactional_id(Some(self.id.clone()))
                    .with_acks(ACKS_ALL)
                    .with_timeout_ms(30_000)
                    .with_topic_data(vec![data]);
                let response = client.call(leader, &request, version)?;
                for result in first(response.responses)?.partition_responses {
                    check_error_code(result.error_code)?;
                }
                Ok(others)
            })?;
        }

        keys().for_each(|key| *self.sequences.entry(key).or_default() += 1);
        Ok(())
    }

    /// Commits or aborts the open transaction.
    pub fn end(&mut self, commit: bool) -> Result<(), RequestError> {
        let request = EndTxnRequest::default()
            .with_transactional_id(self.id.clone())
            .with_producer_id(self.producer_id)
            .with_producer_epoch(self.epoch)
            .with_committed(commit);
        // From version 5 on, EndTxn bumps the epoch.
        let version = if self.protocol == Protocol::V1 { 3 } else { 5 };
        let response = self.client.retry(|client| {
            let response = client.call_coordinator(&self.id, &request, version)?;
            check_error_code(response.error_code).map(|()| response)
        })?;

        self.added.clear();
        if self.protocol == Protocol::V2 {
            self.producer_id = response.producer_id;
            self.epoch = response.producer_epoch;
            self.sequences.clear();
        }
        Ok(())
    }

    fn add_partitions(&mut self, topic: &str, partitions: &[i32]) -> Result<(), RequestError> {
        let added = AddPartitionsToTxnTopic::default()
            .with_name(str_bytes(topic).into())
            .with_partitions(partitions.to_vec());
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.id.clone())
            .with_v3_and_below_producer_id(self.producer_id)
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![added]);
        self.client.retry(|client| {
            // Fetching metadata auto-creates the topic.
            client.leader(topic, partitions[0])?;
            let version = 3;
            let response = client.call_coordinator(&self.id, &request, version)?;
            let results = first(response.results_by_topic_v3_and_below)?.results_by_partition;
            let codes = results.iter().map(|result| result.partition_error_code);
            // If one partition fails, the others report that they were not attempted. Report the real error.
            codes
                .filter(|code| *code != ResponseError::OperationNotAttempted.code())
                .try_for_each(check_error_code)
        })
    }

    /// Encodes a batch of one record for a partition, with that partition's next sequence number.
    fn batch(&self, key: &TopicPartition, value: &[u8]) -> Result<PartitionProduceData, RequestError> {
        let record = Record {
            transactional: true,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: -1,
            producer_id: self.producer_id.0,
            producer_epoch: self.epoch,
            timestamp_type: TimestampType::Creation,
            offset: 0,
            sequence: self.sequences.get(key).copied().unwrap_or(0),
            timestamp: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64,
            key: None,
            value: Some(Bytes::copy_from_slice(value)),
            headers: Default::default(),
        };
        let mut bytes = BytesMut::new();
        let options = RecordEncodeOptions { version: 2, compression: Compression::None };
        RecordBatchEncoder::encode(&mut bytes, [&record], &options).map_err(unanswered)?;
        let (_topic, partition) = key;
        Ok(PartitionProduceData::default().with_index(*partition).with_records(Some(bytes.freeze())))
    }
}
