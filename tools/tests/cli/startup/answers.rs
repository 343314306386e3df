//! Everything that a client can ask a broker about the data of the [workload](super::workload).

use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::list_offsets_response::ListOffsetsPartitionResponse;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{
    BrokerId, DescribeProducersRequest, DescribeTransactionsRequest, FetchRequest, GroupId,
    ListOffsetsRequest, MetadataRequest, OffsetFetchRequest, OffsetForLeaderEpochRequest, TopicName,
    TransactionalId,
};
use redrive_wire::{ClientError, Connection};

use super::node::GROUPS;
use super::workload::{BATCH_BYTES_MAX, PARTITIONS, RECORDS_MAX, TRANSACTIONAL_IDS};
use crate::cluster::protocol::{
    CONSUMER_REPLICA_ID, COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, DESCRIBE_PRODUCERS_VERSION,
    DESCRIBE_TRANSACTIONS_VERSION, EARLIEST, FETCH_VERSION, LATEST, LIST_OFFSETS_VERSION, METADATA_VERSION,
    NO_ERROR, NOT_COORDINATOR, OFFSET_FETCH_VERSION, OFFSET_FOR_LEADER_EPOCH_VERSION, READ_COMMITTED,
    READ_UNCOMMITTED,
};

/// The positions of fields in a batch's header.
const LENGTH: usize = 8;
const MAX_TIMESTAMP: usize = 35;
const PRODUCER_ID: usize = 43;
/// The errors of a coordinator that is loading, unavailable or elsewhere.
const NO_COORDINATOR: [i16; 3] = [COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR];

/// A broker's answers as lines of text, which can be compared with another's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Answers {
    /// The topics, committed offsets and transaction states.
    pub(super) node: Vec<String>,
    partitions: Vec<Vec<String>>,
}

impl Answers {
    pub(super) fn ask(broker: &mut Connection) -> Result<Self, ClientError> {
        let mut answers = Self { node: Vec::new(), partitions: vec![Vec::new(); PARTITIONS as usize] };
        answers.ask_node(broker)?;
        for offset in 0..RECORDS_MAX {
            answers.ask_record(broker, offset)?;
        }
        for end in [EARLIEST, LATEST] {
            answers.ask_times(broker, &[end; PARTITIONS as usize])?;
        }
        answers.ask_epochs(broker)?;
        answers.ask_producers(broker)?;
        Ok(answers)
    }

    /// The answers about a partition of `orders`.
    pub(super) fn of(&self, partition: i32) -> &[String] {
        &self.partitions[partition as usize]
    }

    /// Keeps the comparisons from passing on answers that say nothing.
    pub(super) fn assert_complete(&self) {
        let node = self.node.join("\n");
        for expected in ["topic latest", "billing: error 0, [30]", "unfinished: error 0, Ongoing"] {
            assert!(node.contains(expected), "{node}");
        }
        for lines in &self.partitions {
            let count = |text| lines.iter().filter(|line| line.contains(text)).count();
            assert!(count("aborted: true") >= 8 && count("aborted: false") >= 8, "{lines:#?}");
            assert!(count("time: error 0") > 16 && count("epoch: error 0") == 3, "{lines:#?}");
            // Error 1 is OFFSET_OUT_OF_RANGE, so the fetches have passed the end of the log.
            assert!(count("fetch: error 1,") > 0 && count("open transaction") == 1, "{lines:#?}");
        }
    }

    fn add(&mut self, partition: i32, line: String) {
        self.partitions[partition as usize].push(line);
    }

    fn ask_node(&mut self, broker: &mut Connection) -> Result<(), ClientError> {
        for topic in broker.call_at(&MetadataRequest::default().with_topics(None), METADATA_VERSION)?.topics {
            let name = topic.name.unwrap_or_default();
            self.node.push(format!("topic {} with {} partitions", name.as_str(), topic.partitions.len()));
        }

        for group in broker.call_at(&offset_fetch(), OFFSET_FETCH_VERSION)?.groups {
            let partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
            let offsets: Vec<_> = partitions.map(|partition| partition.committed_offset).collect();
            self.node.push(format!("{}: error {}, {offsets:?}", group.group_id.as_str(), group.error_code));
        }

        for id in broker.call_at(&describe_transactions(), DESCRIBE_TRANSACTIONS_VERSION)?.transaction_states
        {
            self.node.push(format!(
                "{}: error {}, {}, producer {} epoch {}",
                id.transactional_id.as_str(),
                id.error_code,
                id.transaction_state,
                id.producer_id.0,
                id.producer_epoch
            ));
        }

        // The mutations replace these logs, which a client can also read.
        for (topic, partition) in [("__consumer_offsets", 1), ("__transaction_state", 0)] {
            let partition = FetchPartition::default().with_partition(partition).with_partition_max_bytes(1);
            let topic =
                FetchTopic::default().with_topic(TopicName(topic.into())).with_partitions(vec![partition]);
            let response =
                broker.call_at(&FetchRequest::default().with_topics(vec![topic]), FETCH_VERSION)?;
            let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
            self.node.extend(partitions.map(|data| format!("first batch: {:?}", first_batch(data))));
        }
        self.node.sort();
        Ok(())
    }

    /// Reads one offset of each partition through the offset and transaction indexes, and looks up its timestamp.
    fn ask_record(&mut self, broker: &mut Connection, offset: i64) -> Result<(), ClientError> {
        let mut timestamps = [LATEST; PARTITIONS as usize];
        for data in fetch(broker, offset, READ_UNCOMMITTED)? {
            let batch = first_batch(&data);
            if let Some(timestamp) = int64(batch, MAX_TIMESTAMP) {
                timestamps[data.partition_index as usize] = timestamp.max(0);
            }
            self.add(data.partition_index, format!("fetch: error {}, {batch:?}", data.error_code));
        }

        for data in fetch(broker, offset, READ_COMMITTED)? {
            // A broker may list more transactions than the batch needs.
            let mut aborted = data.aborted_transactions.iter().flatten();
            let line = match int64(first_batch(&data), PRODUCER_ID) {
                Some(id) => {
                    let is_aborted = aborted.any(|one| one.producer_id.0 == id && one.first_offset <= offset);
                    format!("aborted: {is_aborted}")
                }
                None => format!("not committed: error {}", data.error_code),
            };
            self.add(data.partition_index, line);
        }

        self.ask_times(broker, &timestamps)
    }

    fn ask_times(&mut self, broker: &mut Connection, timestamps: &[i64]) -> Result<(), ClientError> {
        for found in list_offsets(broker, timestamps)? {
            // The end of the log has the current leader epoch, which depends on the number of elections.
            let epoch = (timestamps[found.partition_index as usize] != LATEST).then_some(found.leader_epoch);
            let line = format!("time: error {}, offset {}, epoch {epoch:?}", found.error_code, found.offset);
            self.add(found.partition_index, line);
        }
        Ok(())
    }

    /// Asks where the old leader epochs end, as a follower or a consumer does after an election.
    fn ask_epochs(&mut self, broker: &mut Connection) -> Result<(), ClientError> {
        for epoch in 0..3 {
            let partition =
                |index| OffsetForLeaderPartition::default().with_partition(index).with_leader_epoch(epoch);
            let topic = OffsetForLeaderTopic::default()
                .with_topic(orders())
                .with_partitions((0..PARTITIONS).map(partition).collect());
            let request = OffsetForLeaderEpochRequest::default()
                .with_replica_id(BrokerId(CONSUMER_REPLICA_ID))
                .with_topics(vec![topic]);
            for end in broker
                .call_at(&request, OFFSET_FOR_LEADER_EPOCH_VERSION)?
                .topics
                .into_iter()
                .flat_map(|topic| topic.partitions)
            {
                let line = format!(
                    "epoch: error {}, {} ends at {}",
                    end.error_code, end.leader_epoch, end.end_offset
                );
                self.add(end.partition, line);
            }
        }
        Ok(())
    }

    fn ask_producers(&mut self, broker: &mut Connection) -> Result<(), ClientError> {
        let topic =
            TopicRequest::default().with_name(orders()).with_partition_indexes((0..PARTITIONS).collect());
        let response = broker.call_at(
            &DescribeProducersRequest::default().with_topics(vec![topic]),
            DESCRIBE_PRODUCERS_VERSION,
        )?;
        for partition in response.topics.into_iter().flat_map(|topic| topic.partitions) {
            // Producers without an open transaction expire as the fixture ages.
            for open in partition.active_producers.iter().filter(|one| one.current_txn_start_offset >= 0) {
                self.add(partition.partition_index, format!("open transaction: {open:?}"));
            }
        }
        Ok(())
    }
}

/// Whether every partition has a leader, and both coordinators answer.
pub(super) fn is_serving(broker: &mut Connection) -> Result<bool, ClientError> {
    let ends = list_offsets(broker, &[LATEST; PARTITIONS as usize])?;
    let groups = broker.call_at(&offset_fetch(), OFFSET_FETCH_VERSION)?.groups;
    let ids = broker.call_at(&describe_transactions(), DESCRIBE_TRANSACTIONS_VERSION)?.transaction_states;
    let mut codes = groups.iter().map(|group| group.error_code).chain(ids.iter().map(|id| id.error_code));
    Ok(ends.iter().all(|end| end.error_code == NO_ERROR) && !codes.any(|code| NO_COORDINATOR.contains(&code)))
}

fn orders() -> TopicName {
    TopicName("orders".into())
}

fn offset_fetch() -> OffsetFetchRequest {
    let group = |id: &'static str| {
        OffsetFetchRequestGroup::default().with_group_id(GroupId(id.into())).with_topics(None)
    };
    OffsetFetchRequest::default().with_groups(GROUPS.map(|(id, _)| group(id)).into())
}

fn describe_transactions() -> DescribeTransactionsRequest {
    let ids = TRANSACTIONAL_IDS.map(|id| TransactionalId(id.into()));
    DescribeTransactionsRequest::default().with_transactional_ids(ids.into())
}

fn fetch(
    broker: &mut Connection,
    offset: i64,
    isolation_level: i8,
) -> Result<Vec<PartitionData>, ClientError> {
    let partition = |index| {
        FetchPartition::default()
            .with_partition(index)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(BATCH_BYTES_MAX)
    };
    let topic =
        FetchTopic::default().with_topic(orders()).with_partitions((0..PARTITIONS).map(partition).collect());
    let request = FetchRequest::default().with_isolation_level(isolation_level).with_topics(vec![topic]);
    Ok(broker
        .call_at(&request, FETCH_VERSION)?
        .responses
        .into_iter()
        .flat_map(|topic| topic.partitions)
        .collect())
}

/// Looks up one timestamp in each partition.
fn list_offsets(
    broker: &mut Connection,
    timestamps: &[i64],
) -> Result<Vec<ListOffsetsPartitionResponse>, ClientError> {
    let partition = |(timestamp, index): (&i64, i32)| {
        ListOffsetsPartition::default().with_partition_index(index).with_timestamp(*timestamp)
    };
    let topic = ListOffsetsTopic::default()
        .with_name(orders())
        .with_partitions(timestamps.iter().zip(0..).map(partition).collect());
    let request =
        ListOffsetsRequest::default().with_replica_id(BrokerId(CONSUMER_REPLICA_ID)).with_topics(vec![topic]);
    Ok(broker
        .call_at(&request, LIST_OFFSETS_VERSION)?
        .topics
        .into_iter()
        .flat_map(|topic| topic.partitions)
        .collect())
}

/// The bytes after the first batch depend on where the segment ends.
fn first_batch(data: &PartitionData) -> &[u8] {
    let bytes = data.records.as_deref().unwrap_or_default();
    let length = bytes.get(LENGTH..).and_then(<[u8]>::first_chunk).map(|field| u32::from_be_bytes(*field));
    length.and_then(|length| bytes.get(..LENGTH + 4 + length as usize)).unwrap_or(bytes)
}

fn int64(batch: &[u8], at: usize) -> Option<i64> {
    batch.get(at..)?.first_chunk().map(|field| i64::from_be_bytes(*field))
}
