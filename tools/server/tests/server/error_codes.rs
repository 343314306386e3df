//! The error codes of each version of each request about storage or transactions. One script with written-out results runs against
//! the server, the example broker and Kafka.

use std::fmt::Debug;
use std::net::SocketAddr;

use bytes::Bytes;
use kafka_protocol::messages::*;
use redrive::batch::{BatchBuilder, Compression, NewRecord};
use redrive::{Clock, Offset, SystemClock};
use redrive_kafka::Kafka;

use crate::harness::{Socket, TestServer, eventually};
use crate::requests::groups::Member;
use crate::requests::*;

/// A partition that no topic of the script has.
const UNKNOWN_PARTITION: i32 = 9;

#[test]
fn the_server_gives_kafkas_error_codes() {
    let server = TestServer::start(&[]);
    check_data_and_transactions(server.address);
    check_offsets_and_deletions(server.address);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep oracle"]
fn kafka_gives_the_same_error_codes() {
    let kafka = Kafka::for_test();
    let dir = tempfile::tempdir().unwrap();
    let settings = ["log.retention.ms=-1", "transaction.state.log.num.partitions=1"];
    let broker = kafka.start(dir.path(), &settings).unwrap();
    let address = broker.address().parse().unwrap();
    // Kafka creates `__consumer_offsets` on this request.
    let find = FindCoordinatorRequest::default().with_key(text("any"));
    eventually("the group coordinator", || Socket::connect(address).call(&find, 3).error_code == 0);
    check_data_and_transactions(address);
    check_offsets_and_deletions(address);
}

/// Checks the requests that the example broker serves too.
pub(crate) fn check_data_and_transactions(address: SocketAddr) {
    let mut script = Script::new(address);
    script.each_version(ApiKey::Produce, 3..=12, Script::produce_plain);
    script.each_version(ApiKey::Produce, 3..=12, Script::produce_transactional);
    script.each_version(ApiKey::Fetch, 4..=12, Script::fetch);
    script.each_version(ApiKey::ListOffsets, 1..=7, Script::list_offsets);
    script.each_version(ApiKey::InitProducerId, 0..=5, Script::init_producer_id);
    script.each_version(ApiKey::AddPartitionsToTxn, 0..=3, Script::add_partitions);
    script.each_version(ApiKey::EndTxn, 0..=5, Script::end_transaction);
    script.finish();
}

fn check_offsets_and_deletions(address: SocketAddr) {
    let mut script = Script::new(address);
    eventually("the group coordinator", || {
        script.socket.commit_offset(&Member::new("warm-up").commit(0, 0), 9) == 0
    });
    script.each_version(ApiKey::OffsetCommit, 2..=9, Script::commit_offsets);
    script.each_version(ApiKey::AddOffsetsToTxn, 0..=4, Script::add_offsets);
    script.each_version(ApiKey::TxnOffsetCommit, 0..=5, Script::commit_offsets_in_transaction);
    script.each_version(ApiKey::OffsetForLeaderEpoch, 2..=4, Script::epoch_ends);
    script.each_version(ApiKey::DeleteRecords, 0..=2, Script::delete_records);
    script.finish();
}

/// A transactional id with a producer id and epoch.
#[derive(Clone)]
struct Producer {
    id: TransactionalId,
    identity: Identity,
}

impl Producer {
    fn with_wrong_producer_id(&self) -> Self {
        let (producer_id, epoch) = self.identity;
        Self { id: self.id.clone(), identity: (ProducerId(producer_id.0 + 1_000_000), epoch) }
    }

    fn produce(&self) -> ProduceRequest {
        produce(Some(self.identity), b"").with_transactional_id(Some(self.id.clone()))
    }

    fn add(&self, partitions: &[i32]) -> AddPartitionsToTxnRequest {
        add_partitions(self.identity, partitions).with_v3_and_below_transactional_id(self.id.clone())
    }

    fn end(&self, committed: bool) -> EndTxnRequest {
        commit(self.identity).with_transactional_id(self.id.clone()).with_committed(committed)
    }
}

/// Sends the cases, and collects the answers that differ from the expected ones, so that one difference does not hide another.
struct Script {
    socket: Socket,
    api: ApiKey,
    version: i16,
    /// The number of transactional ids so far.
    ids: usize,
    differences: Vec<String>,
}

impl Script {
    /// Waits until the topics `orders` and `other` have leaders, and the transaction coordinator answers.
    fn new(address: SocketAddr) -> Self {
        let mut socket = Socket::connect(address);
        for topic in ["orders", "other"] {
            socket.call(&metadata(&[topic]), 9);
            let mut request = list_offsets(-1);
            request.topics[0].name = text(topic);
            eventually("a leader", || socket.call(&request, 7).topics[0].partitions[0].error_code == 0);
        }
        let find = FindCoordinatorRequest::default().with_key_type(1).with_key(text("warm-up"));
        eventually("the coordinator", || {
            socket.call(&find, 3).error_code == 0 && socket.call(&init("warm-up"), 4).error_code == 0
        });
        Self { socket, api: ApiKey::Produce, version: 0, ids: 0, differences: Vec::new() }
    }

    fn each_version(&mut self, api: ApiKey, versions: impl Iterator<Item = i16>, cases: fn(&mut Self, i16)) {
        self.api = api;
        for version in versions {
            self.version = version;
            cases(self, version);
        }
    }

    fn expect<T: PartialEq + Debug>(&mut self, case: &str, found: T, expected: T) {
        if found != expected {
            self.differences
                .push(format!("{:?} v{}, {case}: {found:?} instead of {expected:?}", self.api, self.version));
        }
    }

    fn finish(self) {
        assert!(self.differences.is_empty(), "{}", self.differences.join("\n"));
    }

    /// Returns the producer of a new transactional id.
    fn producer(&mut self) -> Producer {
        self.ids += 1;
        self.take_over(&format!("{:?}-{}", self.api, self.ids))
    }

    fn take_over(&mut self, id: &str) -> Producer {
        let response = self.socket.call(&init(id), 4);
        assert_eq!(response.error_code, 0, "{id}");
        Producer { id: text(id), identity: (response.producer_id, response.producer_epoch) }
    }

    /// Returns a producer whose id has since had two others. A coordinator could take the previous one for a retry.
    fn fenced_producer(&mut self) -> Producer {
        let fenced = self.producer();
        self.take_over(&fenced.id);
        self.take_over(&fenced.id);
        fenced
    }

    /// Expects an error code for each partition of a Produce request.
    fn expect_produced(&mut self, case: &str, request: &ProduceRequest, expected: &[i16]) {
        let response = self.socket.call(request, self.version);
        // Kafka does not keep the order of the request.
        let code = |topic: &produce_request::TopicProduceData| {
            let results = response.responses.iter().find(|results| results.name == topic.name);
            results.unwrap().partition_responses[0].error_code
        };
        self.expect(case, &Vec::from_iter(request.topic_data.iter().map(code))[..], expected);
    }

    fn produce_plain(&mut self, version: i16) {
        let to = |topic: &str, partition| {
            let mut request = produce(None, b"");
            request.topic_data[0].name = text(topic);
            request.topic_data[0].partition_data[0].index = partition;
            request
        };
        let valid = batch(1000, |_| {});
        let wrong_crc = [&valid[..valid.len() - 1], &[1]].concat();
        let zstd = batch(1000, |batch| _ = batch.compression(Compression::Zstd));
        let producer_id = redrive::ProducerId(5_000_000 + i64::from(version));
        // A producer whose last batch is older than `producer.id.expiration.ms` could expire between two cases.
        let now_ms = SystemClock.now_ms();
        let idempotent = |epoch, sequence| {
            with_records(batch(now_ms, |batch| _ = batch.producer(producer_id, epoch, sequence)))
        };
        for (case, request, code) in [
            ("a valid batch", produce(None, b""), 0),
            ("an unknown topic", to("missing", 0), 3),
            ("an unknown partition", to("orders", UNKNOWN_PARTITION), 3),
            ("a negative partition", to("orders", -1), 3),
            ("the topic of the transaction coordinator", to("__transaction_state", 0), 17),
            ("the topic of the group coordinator", to("__consumer_offsets", 0), 17),
            ("acks=2", produce(None, b"").with_acks(2), 21),
            ("acks=2 for an unknown topic", to("missing", 0).with_acks(2), 3),
            ("no batch", with_records(Vec::new()), 87),
            ("part of a batch", with_records(valid[..valid.len() - 1].to_vec()), 87),
            ("two batches", with_records(valid.repeat(2)), 87),
            ("a wrong checksum", with_records(wrong_crc), 2),
            ("a batch above max.message.bytes", produce(None, &vec![0; 1 << 20]), 10),
            ("a timestamp far in the future", with_records(batch(i64::MAX / 2, |_| {})), 32),
            ("zstd", with_records(zstd), if version < 7 { 76 } else { 0 }),
            ("a producer's first batch", idempotent(1, 0), 0),
            ("the same batch again", idempotent(1, 0), 0),
            ("a gap in the sequence", idempotent(1, 5), 45),
            ("an older epoch", idempotent(0, 1), 47),
        ] {
            self.expect_produced(case, &request, &[code]);
        }
    }

    fn produce_transactional(&mut self, version: i16) {
        let not_added = match version {
            ..11 => 48,
            11 => 120,
            // The request adds the partition itself.
            _ => 0,
        };
        let added = self.producer();
        self.socket.call(&added.add(&[0]), 3);
        let fenced = self.fenced_producer();
        let unknown_id = self.producer().produce().with_transactional_id(Some(text("unknown")));
        for (case, request, code) in [
            ("an added partition", added.produce(), 0),
            ("a partition that was not added", self.producer().produce(), not_added),
            ("a fenced producer", fenced.produce(), 47),
            ("another producer id", added.with_wrong_producer_id().produce(), 49),
            ("an unknown transactional id", unknown_id, 49),
            ("no transactional id", added.produce().with_transactional_id(None), 53),
        ] {
            self.expect_produced(case, &request, &[code]);
        }

        let and_plain_batch = |mut request: ProduceRequest| {
            request.topic_data.push(produce(None, b"").topic_data.remove(0).with_name(text("other")));
            request
        };
        for (case, request, codes) in [
            ("a partition that was not added, and a plain batch", self.producer().produce(), [not_added, 0]),
            ("a fenced producer, and a plain batch", fenced.produce(), [47, 0]),
            ("no transactional id, and a plain batch", added.produce().with_transactional_id(None), [53, 53]),
        ] {
            self.expect_produced(case, &and_plain_batch(request), &codes);
        }
    }

    fn fetch(&mut self, version: i16) {
        let changed = |change: fn(&mut fetch_request::FetchTopic)| {
            let mut request = fetch(0);
            change(&mut request.topics[0]);
            request
        };
        for (case, since, request, code) in [
            ("records of which some have zstd", 4, fetch(0), 0),
            ("an internal topic", 4, changed(|topic| topic.topic = text("__transaction_state")), 0),
            ("an unknown topic", 4, changed(|topic| topic.topic = text("missing")), 3),
            (
                "an unknown partition",
                4,
                changed(|topic| topic.partitions[0].partition = UNKNOWN_PARTITION),
                3,
            ),
            ("an offset beyond the end", 4, fetch(1_000_000), 1),
            ("a negative offset", 4, fetch(-1), 1),
            (
                "a future leader epoch",
                9,
                changed(|topic| topic.partitions[0].current_leader_epoch = 1000),
                75,
            ),
            (
                "a future last fetched epoch",
                12,
                changed(|topic| topic.partitions[0].last_fetched_epoch = 1000),
                1,
            ),
        ] {
            if version >= since {
                let data = self.socket.call(&request, version).responses.remove(0).partitions.remove(0);
                self.expect(case, (data.error_code, data.high_watermark == -1), (code, code != 0));
            }
        }
        if version >= 7 {
            let found =
                self.socket.call(&fetch(0).with_session_id(5).with_session_epoch(1), version).error_code;
            self.expect("an unknown session", found, 70);
        }
    }

    fn list_offsets(&mut self, version: i16) {
        let changed = |change: fn(&mut list_offsets_request::ListOffsetsTopic)| {
            let mut request = list_offsets(-1);
            change(&mut request.topics[0]);
            request
        };
        for (case, since, request, code) in [
            ("the latest offset", 1, list_offsets(-1), 0),
            ("the earliest offset", 1, list_offsets(-2), 0),
            ("a time", 1, list_offsets(1000), 0),
            ("the largest timestamp", 1, list_offsets(-3), if version < 7 { 35 } else { 0 }),
            ("the earliest local offset", 1, list_offsets(-4), 35),
            ("an unknown negative timestamp", 1, list_offsets(-99), 35),
            ("an unknown topic", 1, changed(|topic| topic.name = text("missing")), 3),
            (
                "an unknown partition",
                1,
                changed(|topic| topic.partitions[0].partition_index = UNKNOWN_PARTITION),
                3,
            ),
            ("a repeated partition", 1, changed(|topic| topic.partitions.extend_from_within(..)), 42),
            (
                "a future leader epoch",
                4,
                changed(|topic| topic.partitions[0].current_leader_epoch = 1000),
                75,
            ),
        ] {
            if version >= since {
                for found in self.socket.call(&request, version).topics.remove(0).partitions {
                    self.expect(case, (found.error_code, found.offset == -1), (code, code != 0));
                }
            }
        }
    }

    fn init_producer_id(&mut self, version: i16) {
        let Producer { id, identity: (producer_id, epoch) } = self.fenced_producer();
        let without_epoch = init(&id).with_producer_id(producer_id);
        for (case, since, request, code) in [
            ("no transactional id", 0, init("").with_transactional_id(None), 0),
            ("an empty transactional id", 0, init(""), 42),
            ("no timeout", 0, init(&id).with_transaction_timeout_ms(0), 50),
            ("a timeout above the limit", 0, init(&id).with_transaction_timeout_ms(900_001), 50),
            ("a producer id without an epoch", 3, without_epoch.clone(), 42),
            (
                "a fenced producer",
                3,
                without_epoch.with_producer_epoch(epoch),
                if version < 4 { 47 } else { 90 },
            ),
        ] {
            if version >= since {
                let found = self.socket.call(&request, version).error_code;
                self.expect(case, found, code);
            }
        }
    }

    fn add_partitions(&mut self, version: i16) {
        let producer = self.producer();
        let fenced = if version < 2 { 47 } else { 90 };
        let mut internal = producer.add(&[0]);
        internal.v3_and_below_topics[0].name = text("__transaction_state");
        for (case, request, codes) in [
            ("a known and an unknown partition", producer.add(&[0, UNKNOWN_PARTITION]), &[55, 3][..]),
            (
                "an empty transactional id",
                producer.add(&[0]).with_v3_and_below_transactional_id(text("")),
                &[42],
            ),
            ("another producer id", producer.with_wrong_producer_id().add(&[0]), &[49]),
            ("a fenced producer", self.fenced_producer().add(&[0]), &[fenced]),
            ("an internal topic", internal, &[29]),
            ("a known partition", producer.add(&[0]), &[0]),
            ("the same partition again", producer.add(&[0]), &[0]),
        ] {
            let mut results = self
                .socket
                .call(&request, version)
                .results_by_topic_v3_and_below
                .remove(0)
                .results_by_partition;
            results.sort_by_key(|result| result.partition_index);
            self.expect(
                case,
                &Vec::from_iter(results.iter().map(|result| result.partition_error_code))[..],
                codes,
            );
        }
    }

    fn end_transaction(&mut self, version: i16) {
        let producer = self.producer();
        self.socket.call(&producer.add(&[0]), 3);
        let mut cases = vec![
            ("an empty transactional id", producer.end(true).with_transactional_id(text("")), 42),
            ("another producer id", producer.with_wrong_producer_id().end(true), 49),
            ("a fenced producer", self.fenced_producer().end(true), if version < 2 { 47 } else { 90 }),
            ("a commit", producer.end(true), 0),
            ("the same commit again", producer.end(true), 0),
            ("an abort after the commit", producer.end(false), 48),
            ("an abort without a transaction", self.producer().end(false), if version < 5 { 48 } else { 0 }),
        ];
        // In version 5, docs/reference/differences-from-kafka.md lists this as a difference.
        if version < 5 {
            cases.push(("a commit without a transaction", self.producer().end(true), 48));
        }
        for (case, request, code) in cases {
            // Kafka answers CONCURRENT_TRANSACTIONS until it has written the markers.
            let mut found = 0;
            eventually("the markers", || {
                found = self.socket.call(&request, version).error_code;
                found != 51
            });
            self.expect(case, found, code);
        }
    }

    fn commit_offsets(&mut self, version: i16) {
        let simple = Member::new("simple");
        let stranger = Member { id: text("stranger"), generation: 1, ..Member::new("missing") };
        let mut long_metadata = simple.commit(0, 1);
        long_metadata.topics[0].partitions[0].committed_metadata = Some(text(&"m".repeat(4097)));
        for (case, request, code) in [
            ("a valid offset", simple.commit(0, 1), 0),
            ("an unknown partition", simple.commit(UNKNOWN_PARTITION, 1), 3),
            ("metadata above the limit", long_metadata, 12),
            ("a member of an unknown group", stranger.commit(0, 1), if version < 9 { 22 } else { 69 }),
        ] {
            let found = self.socket.commit_offset(&request, version);
            self.expect(case, found, code);
        }
    }

    /// Returns the error code of AddOffsetsToTxn.
    fn add_group(&mut self, producer: &Producer, version: i16) -> i16 {
        let request = Member::new("simple").add_offsets(producer.identity);
        self.socket.call(&request.with_transactional_id(producer.id.clone()), version).error_code
    }

    fn add_offsets(&mut self, version: i16) {
        for (case, producer, code) in [
            ("the current producer", self.producer(), 0),
            ("another producer id", self.producer().with_wrong_producer_id(), 49),
            ("a fenced producer", self.fenced_producer(), if version < 2 { 47 } else { 90 }),
        ] {
            let found = self.add_group(&producer, version);
            self.expect(case, found, code);
        }
    }

    fn commit_offsets_in_transaction(&mut self, version: i16) {
        let by = |producer: &Producer| {
            Member::new("simple").commit_in(producer.identity, 1).with_transactional_id(producer.id.clone())
        };
        let added = self.producer();
        assert_eq!(self.add_group(&added, 3), 0);
        let not_added = match version {
            ..4 => 48,
            4 => 120,
            // The request adds the group's partition itself.
            _ => 0,
        };
        let mut unknown_partition = by(&added);
        unknown_partition.topics[0].partitions[0].partition_index = UNKNOWN_PARTITION;
        let mut long_metadata = by(&added);
        long_metadata.topics[0].partitions[0].committed_metadata = Some(text(&"m".repeat(4097)));
        for (case, request, code) in [
            ("an added group", by(&added), 0),
            ("an unknown partition", unknown_partition, 3),
            ("metadata above the limit", long_metadata, 12),
            ("a group that was not added", by(&self.producer()), not_added),
            ("another producer id", by(&added.with_wrong_producer_id()), 49),
            ("a fenced producer", by(&self.fenced_producer()), 47),
        ] {
            let found = self.socket.call(&request, version).topics[0].partitions[0].error_code;
            self.expect(case, found, code);
        }
    }

    fn epoch_ends(&mut self, version: i16) {
        for (case, request, code) in [
            ("a future epoch", epoch_end(0, -1, 1000), 0),
            ("a future leader epoch", epoch_end(0, 1000, 0), 75),
            ("an unknown partition", epoch_end(UNKNOWN_PARTITION, -1, 0), 3),
        ] {
            let found = self.socket.call(&request, version).topics.remove(0).partitions.remove(0);
            self.expect(case, (found.error_code, found.leader_epoch, found.end_offset), (code, -1, -1));
        }
    }

    fn delete_records(&mut self, version: i16) {
        for (case, topic, offset, code) in [
            ("an offset in the log", "orders", 1, 0),
            ("an offset beyond the end", "orders", 1_000_000, 1),
            ("a negative offset", "orders", -2, 1),
            ("an unknown topic", "missing", 0, 3),
            ("an internal topic", "__consumer_offsets", 0, 17),
        ] {
            let found =
                self.socket.call(&delete_records(topic, offset), version).topics[0].partitions[0].error_code;
            self.expect(case, found, code);
        }
    }
}

/// Builds a batch of one record, whose header `prepare` can change.
fn batch(timestamp: i64, prepare: impl FnOnce(&mut BatchBuilder)) -> Vec<u8> {
    let mut batch = BatchBuilder::new(Offset(0));
    prepare(&mut batch);
    batch.push(&NewRecord { timestamp, ..NewRecord::default() }).unwrap().build().unwrap()
}

fn with_records(records: Vec<u8>) -> ProduceRequest {
    let mut request = produce(None, b"");
    request.topic_data[0].partition_data[0].records = Some(Bytes::from(records));
    request
}
