//! The same requests to this server and to a Kafka broker must get the answers written out here.

use std::fmt::Debug;
use std::net::SocketAddr;

use bytes::Bytes;
use kafka_protocol::messages::*;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::types::Offset;
use redrive_kafka::Kafka;
use uuid::Uuid;

use crate::harness::{Socket, TestServer, eventually};
use crate::requests::*;

const UNKNOWN_ID: Uuid = Uuid::from_u128(0x0123_4567_89ab_cdef);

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
    session.create("orders", ("retention.ms", "-1"));
    session.create("compacted", ("cleanup.policy", "compact"));
    session.produce();
    session.epochs();
    session.metadata();
    session.configs();
    session.delete_records();
    session.create_partitions();
    session.delete_topics();
    assert!(session.differences.is_empty(), "{}", session.differences.join("\n"));
}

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

    fn create(&mut self, name: &str, config: (&str, &str)) {
        self.socket.call(&create_topic(name, 2, 1, config).with_timeout_ms(30_000), 7);
        let mut request = list_offsets(-1);
        request.topics[0].name = text(name);
        eventually("a leader", || self.socket.call(&request, 7).topics[0].partitions[0].error_code == 0);
    }

    fn describe(&mut self, name: &str) -> metadata_response::MetadataResponseTopic {
        self.socket.call(&metadata(&[name]).with_allow_auto_topic_creation(false), 12).topics.remove(0)
    }

    /// Leaves five records in partition 0, the last three in one batch.
    fn produce(&mut self) {
        let with = |records: Option<Bytes>| {
            let mut request = produce(None, b"");
            request.topic_data[0].partition_data[0].records = records;
            request
        };
        let valid = produce(None, b"apples").topic_data[0].partition_data[0].records.clone().unwrap();
        let mut three = BatchBuilder::new(Offset(0));
        (0..3).for_each(|_| _ = three.push(&NewRecord { timestamp: 1000, ..NewRecord::default() }).unwrap());
        for (case, request, expected) in [
            ("acks=1 without a timeout", produce(None, b"").with_acks(1).with_timeout_ms(0), Ok(0)),
            ("empty records", with(Some(Bytes::new())), Err(87)),
            ("part of a header", with(Some(valid.slice(..10))), Err(87)),
            ("part of a batch", with(Some(valid.slice(..valid.len() - 1))), Err(87)),
            ("two batches", with(Some(valid.repeat(2).into())), Err(87)),
            ("zeros", with(Some(vec![0; 80].into())), Err(2)),
            ("acks=2", produce(None, b"").with_acks(2), Err(21)),
        ] {
            let found = self.socket.produce(&request, 12);
            self.expect(case, found, expected);
        }
        let mut request = frame(&produce(None, b""), 12)[4..].to_vec();
        request[10..14].copy_from_slice(b"\xff\xfe\xc3(");
        self.socket.send_frame(&request);
        let result =
            self.socket.receive::<ProduceRequest>(12).responses.remove(0).partition_responses.remove(0);
        self.expect("a client id that is not UTF-8", (result.error_code, result.base_offset), (0, 1));
        assert_eq!(self.socket.produce(&with(Some(three.build().unwrap().into())), 12), Ok(2));
    }

    fn epochs(&mut self) {
        let epoch = self.describe("orders").partitions[0].leader_epoch;
        for (partition, current, wanted, expected) in [
            (0, epoch, epoch, (0, epoch, 5)),
            (1, -1, epoch, (0, epoch, 0)),
            (0, -1, epoch + 1, (0, -1, -1)),
            (0, -1, -1, (0, -1, -1)),
            (0, epoch + 1, epoch, (75, -1, -1)),
            (9, -1, epoch, (3, -1, -1)),
        ] {
            let found = &self.socket.call(&epoch_end(partition, current, wanted), 4).topics[0].partitions[0];
            let found = (found.error_code, found.leader_epoch, found.end_offset);
            self.expect(("OffsetForLeaderEpoch", partition, current, wanted), found, expected);
        }
        for (offset, last_epoch, expected) in [
            (2, epoch, (0, -1, -1)),
            (9, epoch, (0, epoch, 5)),
            (2, epoch + 1, (1, -1, -1)),
            (9, -1, (1, -1, -1)),
        ] {
            let mut request = fetch(offset);
            request.topics[0].partitions[0].last_fetched_epoch = last_epoch;
            let data = &self.socket.call(&request, 12).responses[0].partitions[0];
            let found = (data.error_code, data.diverging_epoch.epoch, data.diverging_epoch.end_offset);
            self.expect(("last_fetched_epoch", offset, last_epoch), found, expected);
        }
    }

    fn metadata(&mut self) {
        let id = self.socket.call(&metadata(&["orders"]), 10).topics[0].topic_id;
        self.expect("version 10 has an id", id.is_nil(), false);
        for (id, expected) in [(id, (0, Some(text("orders")), 2)), (UNKNOWN_ID, (100, None, 0))] {
            let topic = self.socket.call(&metadata_by_id(id), 12).topics.remove(0);
            self.expect("the id of a topic found by id", topic.topic_id, id);
            self.expect("Metadata by id", (topic.error_code, topic.name, topic.partitions.len()), expected);
        }
        for (name, code) in [("missing", 3), ("a/b", 17)] {
            let found = self.describe(name).error_code;
            self.expect(("Metadata", name), found, code);
        }
        let known = self.socket.call(&metadata(&[]), 12);
        let cluster = self.socket.call(&DescribeClusterRequest::default(), 2);
        self.expect(
            "DescribeCluster",
            (Some(cluster.cluster_id), cluster.controller_id, cluster.brokers[0].port),
            (known.cluster_id, known.controller_id, known.brokers[0].port),
        );
        for (endpoint_type, code) in [(2, 114), (9, 115)] {
            let found =
                self.socket.call(&DescribeClusterRequest::default().with_endpoint_type(endpoint_type), 2);
            self.expect(("DescribeCluster", endpoint_type), found.error_code, code);
        }
    }

    fn configs(&mut self) {
        let node = self.socket.call(&metadata(&[]), 12).controller_id.to_string();
        for (kind, name, key, expected) in [
            (2, "compacted", "cleanup.policy", Ok(Some(("compact", true)))),
            (2, "orders", "cleanup.policy", Ok(Some(("delete", false)))),
            (2, "orders", "max.message.bytes", Ok(Some(("1048588", false)))),
            (2, "orders", "message.timestamp.type", Ok(Some(("CreateTime", false)))),
            (2, "orders", "min.cleanable.dirty.ratio", Ok(Some(("0.5", false)))),
            (2, "orders", "min.insync.replicas", Ok(Some(("1", false)))),
            (2, "orders", "nonsense", Ok(None)),
            (2, "missing", "cleanup.policy", Err(3)),
            (2, "a/b", "cleanup.policy", Err(17)),
            (4, &node, "log.cleanup.policy", Ok(Some(("delete", false)))),
            (4, "", "log.cleanup.policy", Ok(None)),
            (4, "77", "log.cleanup.policy", Err(42)),
        ] {
            let result = self.socket.call(&describe_config(kind, name, key), 4).results.remove(0);
            let config =
                result.configs.first().map(|set| (set.value.as_deref().unwrap(), set.config_source == 1));
            let found = if result.error_code == 0 { Ok(config) } else { Err(result.error_code) };
            self.expect(("DescribeConfigs", name, key), found, expected);
        }
    }

    fn delete_records(&mut self) {
        for (topic, offset, expected) in [
            ("orders", 3, (0, 3)),
            ("orders", 1, (0, 3)),
            ("orders", 6, (1, -1)),
            ("orders", -2, (1, -1)),
            ("missing", 0, (3, -1)),
            ("compacted", 0, (44, -1)),
            ("orders", -1, (0, 5)),
        ] {
            let found = &self.socket.call(&delete_records(topic, offset), 2).topics[0].partitions[0];
            self.expect(("DeleteRecords", topic, offset), (found.error_code, found.low_watermark), expected);
        }
        let earliest = self.socket.call(&list_offsets(-2), 7).topics[0].partitions[0].offset;
        let deleted = self.socket.call(&fetch(4), 12).responses[0].partitions[0].error_code;
        self.expect("reading deleted records", (earliest, deleted), (5, 1));
    }

    fn create_partitions(&mut self) {
        let twice = [create_partitions("orders", 3).topics, create_partitions("orders", 4).topics].concat();
        for (case, request, code) in [
            ("an unknown topic", create_partitions("missing", 3), 3),
            ("the same count", create_partitions("orders", 2), 37),
            ("a lower count", create_partitions("orders", -1), 37),
            ("a repeated topic", create_partitions("orders", 3).with_topics(twice), 42),
            ("validation", create_partitions("orders", 9).with_validate_only(true), 0),
            ("growth", create_partitions("orders", 3), 0),
        ] {
            let found =
                self.socket.call(&request, 3).results.iter().map(|result| result.error_code).collect();
            self.expect(("CreatePartitions", case), found, vec![code]);
        }
        let mut request = produce(None, b"");
        request.topic_data[0].partition_data[0].index = 2;
        eventually("the new partition", || self.socket.produce(&request, 12) == Ok(0));
    }

    fn delete_topics(&mut self) {
        let [orders, compacted] = ["orders", "compacted"].map(|name| self.describe(name).topic_id);
        for (case, request, version, code) in [
            ("an unknown name", delete_topics(&["missing"]), 5, 3),
            ("a repeated name", delete_topics(&["orders", "orders"]), 5, 42),
            ("an unknown id", delete_topic_by(None, UNKNOWN_ID), 6, 100),
            ("a name and an id", delete_topic_by(Some("orders"), orders), 6, 42),
            ("neither", delete_topic_by(None, Uuid::nil()), 6, 42),
            ("by id", delete_topic_by(None, compacted), 6, 0),
            ("by name", delete_topics(&["orders"]), 1, 0),
            ("again", delete_topic_by(Some("orders"), Uuid::nil()), 6, 3),
        ] {
            let found = self
                .socket
                .call(&request, version)
                .responses
                .iter()
                .map(|result| result.error_code)
                .collect();
            self.expect(("DeleteTopics", case), found, vec![code]);
        }
        eventually("the deletion", || self.describe("orders").error_code == 3);
        self.create("orders", ("retention.ms", "-1"));
        let (topic, first) = (self.describe("orders"), self.socket.produce(&produce(None, b""), 12));
        self.expect(
            "a recreated topic",
            (topic.topic_id == orders, topic.partitions.len(), first),
            (false, 2, Ok(0)),
        );
    }
}
