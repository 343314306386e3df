//! The same requests to this server and to a Kafka broker must get the answers written out here.

use std::fmt::Debug;
use std::net::SocketAddr;

use kafka_protocol::ResponseError::*;
use kafka_protocol::messages::*;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::types::Offset;
use redrive_kafka::Kafka;
use uuid::Uuid;

use crate::harness::{Socket, TestServer, eventually};
use crate::outcome::{HasOutcome, outcome_of};
use crate::requests::*;
use crate::versions::{
    DELETE_TOPICS_OLDEST, DELETE_TOPICS_WITH_IDS, DELETE_TOPICS_WITHOUT_IDS, DefaultVersion,
    METADATA_WITH_TOPIC_IDS,
};

const UNKNOWN_ID: Uuid = Uuid::from_u128(0x0123_4567_89ab_cdef);
const UNKNOWN_PARTITION: i32 = 9;
/// The end offset of partition 0 after [`Session::produce`].
const LOG_END: i64 = 5;

/// A leader epoch, and the offset after its last record.
#[derive(Debug, PartialEq)]
struct EpochEnd {
    epoch: i32,
    end_offset: i64,
}

const NO_EPOCH_END: EpochEnd = EpochEnd { epoch: NO_LEADER_EPOCH, end_offset: NO_OFFSET };

/// The answer of DescribeConfigs about one property.
#[derive(Debug, PartialEq)]
enum Property<'a> {
    SetOnTopic(&'a str),
    Inherited(&'a str),
    Absent,
}

#[test]
fn the_server_gives_kafkas_answers() {
    check_all(TestServer::start(&[]).address);
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn kafka_gives_the_same_answers() {
    let kafka = Kafka::for_test();
    let dir = tempfile::tempdir().unwrap();
    let broker = kafka.start(dir.path(), &["log.retention.ms=-1"]).unwrap();
    check_all(broker.address().parse().unwrap());
}

fn check_all(address: SocketAddr) {
    let mut session = Session { socket: Socket::connect(address), differences: Vec::new() };
    session.create("orders", KEEP_FOREVER);
    session.create("compacted", ("cleanup.policy", "compact"));

    // Each step builds on the topics and records that the earlier ones have left.
    session.produce();
    session.epochs();
    session.metadata();
    session.cluster();
    session.configs();
    session.delete_records();
    session.create_partitions();
    session.delete_topics();

    assert!(session.differences.is_empty(), "{}", session.differences.join("\n"));
}

/// Collects the answers that differ from the expected ones, so that one difference does not hide another.
struct Session {
    socket: Socket,
    differences: Vec<String>,
}

impl Session {
    fn expect<T: PartialEq + Debug>(&mut self, case: impl Debug, found: T, expected: T) {
        if found != expected {
            self.differences.push(format!("{case:?}: {found:?} instead of {expected:?}"));
        }
    }

    /// Creates a topic with two partitions, and waits for its leader.
    fn create(&mut self, name: &str, config: (&str, &str)) {
        self.socket.ask(&create_topic(name, 2, 1, config).with_timeout_ms(30_000));

        let mut request = list_offsets(LATEST);
        request.topics[0].name = text(name);
        eventually("a leader", || self.socket.ask(&request).outcome().is_ok());
    }

    fn describe(&mut self, name: &str) -> metadata_response::MetadataResponseTopic {
        self.socket.ask(&metadata(&[name]).with_allow_auto_topic_creation(false)).topics.remove(0)
    }

    /// Leaves five records in partition 0, the last three in one batch.
    fn produce(&mut self) {
        let valid = produce(None, b"apples").topic_data[0].partition_data[0].records.clone().unwrap();
        for (case, request, expected) in [
            ("acks=1 without a timeout", produce(None, b"").with_acks(1).with_timeout_ms(0), Ok(0)),
            ("empty records", produce_bytes(Vec::new()), Err(InvalidRecord)),
            ("part of a header", produce_bytes(valid.slice(..10)), Err(InvalidRecord)),
            ("part of a batch", produce_bytes(valid.slice(..valid.len() - 1)), Err(InvalidRecord)),
            ("two batches", produce_bytes(valid.repeat(2)), Err(InvalidRecord)),
            ("zeros", produce_bytes(vec![0; 80]), Err(CorruptMessage)),
            ("acks=2", produce(None, b"").with_acks(2), Err(InvalidRequiredAcks)),
        ] {
            let found = self.socket.produce(&request);
            self.expect(case, found, expected);
        }

        let case = "a client id that is not UTF-8";
        let mut request = unframed(&produce(None, b""), ProduceRequest::DEFAULT_VERSION).to_vec();
        let client_id = &mut request[10..14];
        client_id.copy_from_slice(b"\xff\xfe\xc3(");
        self.socket.send_frame(&request);
        let response = self.socket.receive::<ProduceRequest>();
        self.expect(case, response.outcome(), Ok(()));
        self.expect(case, response.responses[0].partition_responses[0].base_offset, 1);

        let mut batch = BatchBuilder::new(Offset(0));
        for _ in 0..3 {
            batch.push(&NewRecord { timestamp: RECORD_TIMESTAMP, ..NewRecord::default() }).unwrap();
        }
        assert_eq!(self.socket.produce(&produce_bytes(batch.build().unwrap())), Ok(2));
    }

    fn epochs(&mut self) {
        let epoch = self.describe("orders").partitions[0].leader_epoch;
        let ends_at = |end_offset| EpochEnd { epoch, end_offset };

        let unknown_partition = epoch_end(UNKNOWN_PARTITION, NO_LEADER_EPOCH, epoch);
        for (case, request, expected, expected_end) in [
            ("the current epoch", epoch_end(0, epoch, epoch), Ok(()), ends_at(LOG_END)),
            ("an empty partition", epoch_end(1, NO_LEADER_EPOCH, epoch), Ok(()), ends_at(0)),
            ("a future epoch", epoch_end(0, NO_LEADER_EPOCH, epoch + 1), Ok(()), NO_EPOCH_END),
            ("no epoch", epoch_end(0, NO_LEADER_EPOCH, NO_LEADER_EPOCH), Ok(()), NO_EPOCH_END),
            ("a future leader", epoch_end(0, epoch + 1, epoch), Err(UnknownLeaderEpoch), NO_EPOCH_END),
            ("an unknown partition", unknown_partition, Err(UnknownTopicOrPartition), NO_EPOCH_END),
        ] {
            let found = &self.socket.ask(&request).topics[0].partitions[0];
            let end = EpochEnd { epoch: found.leader_epoch, end_offset: found.end_offset };
            self.expect(("OffsetForLeaderEpoch", case), outcome_of(found.error_code), expected);
            self.expect(("OffsetForLeaderEpoch", case), end, expected_end);
        }

        // Fetch tells a client where its log diverges from the leader's.
        for (case, offset, last_epoch, expected, expected_end) in [
            ("inside the epoch", 2, epoch, Ok(()), NO_EPOCH_END),
            ("beyond the epoch's end", 9, epoch, Ok(()), ends_at(LOG_END)),
            ("in a future epoch", 2, epoch + 1, Err(OffsetOutOfRange), NO_EPOCH_END),
            ("beyond the end, without an epoch", 9, NO_LEADER_EPOCH, Err(OffsetOutOfRange), NO_EPOCH_END),
        ] {
            let mut request = fetch(offset);
            request.topics[0].partitions[0].last_fetched_epoch = last_epoch;
            let response = self.socket.ask(&request);

            let diverging = &response.responses[0].partitions[0].diverging_epoch;
            let end = EpochEnd { epoch: diverging.epoch, end_offset: diverging.end_offset };
            self.expect(("Fetch", case), response.outcome(), expected);
            self.expect(("Fetch", case), end, expected_end);
        }
    }

    fn metadata(&mut self) {
        let id = self.socket.call(&metadata(&["orders"]), METADATA_WITH_TOPIC_IDS).topics[0].topic_id;
        self.expect("the topic's id is nil", id.is_nil(), false);

        for (case, id, expected, name, partitions) in [
            ("Metadata by a known id", id, Ok(()), Some(text("orders")), 2),
            ("Metadata by an unknown id", UNKNOWN_ID, Err(UnknownTopicId), None, 0),
        ] {
            let topic = self.socket.ask(&metadata_by_id(id)).topics.remove(0);
            self.expect(case, topic.topic_id, id);
            self.expect(case, outcome_of(topic.error_code), expected);
            self.expect(case, topic.name, name);
            self.expect(case, topic.partitions.len(), partitions);
        }

        for (name, expected) in
            [("missing", Err(UnknownTopicOrPartition)), ("a/b", Err(InvalidTopicException))]
        {
            let found = outcome_of(self.describe(name).error_code);
            self.expect(("Metadata", name), found, expected);
        }
    }

    fn cluster(&mut self) {
        const CONTROLLER_ENDPOINT: i8 = 2;
        const UNKNOWN_ENDPOINT: i8 = 9;

        // DescribeCluster agrees with Metadata.
        let known = self.socket.ask(&metadata(&[]));
        let cluster = self.socket.ask(&DescribeClusterRequest::default());
        self.expect("the cluster id", Some(cluster.cluster_id), known.cluster_id);
        self.expect("the controller", cluster.controller_id, known.controller_id);
        self.expect("the broker's port", cluster.brokers[0].port, known.brokers[0].port);

        for (endpoint_type, expected) in [
            (CONTROLLER_ENDPOINT, Err(MismatchedEndpointType)),
            (UNKNOWN_ENDPOINT, Err(UnsupportedEndpointType)),
        ] {
            let request = DescribeClusterRequest::default().with_endpoint_type(endpoint_type);
            let found = self.socket.ask(&request).outcome();
            self.expect(("DescribeCluster", endpoint_type), found, expected);
        }
    }

    fn configs(&mut self) {
        use Property::*;

        /// The `config_source` of a topic's own property.
        const DYNAMIC_TOPIC_CONFIG: i8 = 1;

        let node = self.socket.ask(&metadata(&[])).controller_id.to_string();
        for (resource_type, name, key, expected) in [
            (TOPIC_RESOURCE, "compacted", "cleanup.policy", Ok(SetOnTopic("compact"))),
            (TOPIC_RESOURCE, "orders", "cleanup.policy", Ok(Inherited("delete"))),
            (TOPIC_RESOURCE, "orders", "max.message.bytes", Ok(Inherited("1048588"))),
            (TOPIC_RESOURCE, "orders", "message.timestamp.type", Ok(Inherited("CreateTime"))),
            (TOPIC_RESOURCE, "orders", "min.cleanable.dirty.ratio", Ok(Inherited("0.5"))),
            (TOPIC_RESOURCE, "orders", "min.insync.replicas", Ok(Inherited("1"))),
            (TOPIC_RESOURCE, "orders", "nonsense", Ok(Absent)),
            (TOPIC_RESOURCE, "missing", "cleanup.policy", Err(UnknownTopicOrPartition)),
            (TOPIC_RESOURCE, "a/b", "cleanup.policy", Err(InvalidTopicException)),
            (BROKER_RESOURCE, &node, "log.cleanup.policy", Ok(Inherited("delete"))),
            (BROKER_RESOURCE, "", "log.cleanup.policy", Ok(Absent)),
            (BROKER_RESOURCE, "77", "log.cleanup.policy", Err(InvalidRequest)),
        ] {
            let result = self.socket.ask(&describe_config(resource_type, name, key)).results.remove(0);
            let property = result.configs.first().map_or(Absent, |config| {
                let value = config.value.as_deref().unwrap();
                if config.config_source == DYNAMIC_TOPIC_CONFIG {
                    SetOnTopic(value)
                } else {
                    Inherited(value)
                }
            });
            let found = outcome_of(result.error_code).map(|()| property);
            self.expect(("DescribeConfigs", name, key), found, expected);
        }
    }

    fn delete_records(&mut self) {
        /// The offset that stands for the high watermark in this request.
        const HIGH_WATERMARK: i64 = -1;

        for (case, request, expected, log_start) in [
            ("inside a batch", delete_records("orders", 3), Ok(()), 3),
            ("below the log start", delete_records("orders", 1), Ok(()), 3),
            ("beyond the end", delete_records("orders", LOG_END + 1), Err(OffsetOutOfRange), NO_OFFSET),
            ("a negative offset", delete_records("orders", -2), Err(OffsetOutOfRange), NO_OFFSET),
            ("an unknown topic", delete_records("missing", 0), Err(UnknownTopicOrPartition), NO_OFFSET),
            ("a compacted topic", delete_records("compacted", 0), Err(PolicyViolation), NO_OFFSET),
            ("all records", delete_records("orders", HIGH_WATERMARK), Ok(()), LOG_END),
        ] {
            let response = self.socket.ask(&request);
            self.expect(("DeleteRecords", case), response.outcome(), expected);
            self.expect(("DeleteRecords", case), response.topics[0].partitions[0].low_watermark, log_start);
        }

        let earliest = self.socket.offset_for(EARLIEST);
        self.expect("the earliest offset after the deletion", earliest, LOG_END);
        let fetched = self.socket.ask(&fetch(LOG_END - 1)).outcome();
        self.expect("reading a deleted record", fetched, Err(OffsetOutOfRange));
    }

    fn create_partitions(&mut self) {
        let twice = [create_partitions("orders", 3).topics, create_partitions("orders", 4).topics].concat();
        for (case, request, expected) in [
            ("an unknown topic", create_partitions("missing", 3), Err(UnknownTopicOrPartition)),
            ("the same count", create_partitions("orders", 2), Err(InvalidPartitions)),
            ("a lower count", create_partitions("orders", -1), Err(InvalidPartitions)),
            ("a repeated topic", create_partitions("orders", 3).with_topics(twice), Err(InvalidRequest)),
            ("validation", create_partitions("orders", 9).with_validate_only(true), Ok(())),
            ("growth", create_partitions("orders", 3), Ok(())),
        ] {
            let results = self.socket.ask(&request).results;
            let found = results.iter().map(|result| outcome_of(result.error_code)).collect();
            self.expect(("CreatePartitions", case), found, vec![expected]);
        }

        eventually("the new partition", || self.socket.produce(&produce_to("orders", 2)) == Ok(0));
    }

    fn delete_topics(&mut self) {
        let orders = self.describe("orders").topic_id;
        let compacted = self.describe("compacted").topic_id;
        let with_names = DELETE_TOPICS_WITHOUT_IDS;
        let with_ids = DELETE_TOPICS_WITH_IDS;

        for (case, request, version, expected) in [
            ("an unknown name", delete_topics(&["missing"]), with_names, Err(UnknownTopicOrPartition)),
            ("a repeated name", delete_topics(&["orders", "orders"]), with_names, Err(InvalidRequest)),
            ("an unknown id", delete_topic_by(None, UNKNOWN_ID), with_ids, Err(UnknownTopicId)),
            ("a name and an id", delete_topic_by(Some("orders"), orders), with_ids, Err(InvalidRequest)),
            ("neither", delete_topic_by(None, Uuid::nil()), with_ids, Err(InvalidRequest)),
            ("by id", delete_topic_by(None, compacted), with_ids, Ok(())),
            ("by name", delete_topics(&["orders"]), DELETE_TOPICS_OLDEST, Ok(())),
            ("again", delete_topic_by(Some("orders"), Uuid::nil()), with_ids, Err(UnknownTopicOrPartition)),
        ] {
            let results = self.socket.call(&request, version).responses;
            let found = results.iter().map(|result| outcome_of(result.error_code)).collect();
            self.expect(("DeleteTopics", case), found, vec![expected]);
        }
        eventually("the deletion", || {
            outcome_of(self.describe("orders").error_code) == Err(UnknownTopicOrPartition)
        });

        // A new topic of the same name inherits nothing.
        self.create("orders", KEEP_FOREVER);
        let topic = self.describe("orders");
        let first_offset = self.socket.produce(&produce(None, b""));
        self.expect("a recreated topic has the old id", topic.topic_id == orders, false);
        self.expect("the partitions of a recreated topic", topic.partitions.len(), 2);
        self.expect("the first offset of a recreated topic", first_offset, Ok(0));
    }
}
