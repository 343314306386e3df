//! The error codes of each version of each request about storage or transactions. One script with written-out results
//! runs against the server, the example broker and Kafka.

use std::fmt::Debug;
use std::net::SocketAddr;

use kafka_protocol::ResponseError;
use kafka_protocol::ResponseError::*;
use kafka_protocol::messages::*;
use redrive::batch::{BatchBuilder, Compression, NewRecord};
use redrive::{Clock, Offset, SystemClock};
use redrive_kafka::Kafka;

use crate::harness::{Socket, TestServer, eventually};
use crate::outcome::{HasOutcome, Outcome, outcome_of};
use crate::requests::groups::Member;
use crate::requests::*;
use crate::versions::*;

/// A partition that no topic of the script has.
const UNKNOWN_PARTITION: i32 = 9;
/// A leader epoch that no partition of the script reaches.
const FUTURE_EPOCH: i32 = 1000;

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
    eventually("the group coordinator", || Socket::connect(address).ask(&find).outcome().is_ok());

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
    eventually("the group coordinator", || script.socket.commit_offset(&Member::new("warm-up"), 0).is_ok());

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
        let mut wrong = self.clone();
        wrong.identity.id.0 += 1_000_000;
        wrong
    }

    fn produce(&self) -> ProduceRequest {
        produce(Some(self.identity), b"").with_transactional_id(Some(self.id.clone()))
    }

    fn add(&self, partitions: &[i32]) -> AddPartitionsToTxnRequest {
        add_partitions(self.identity, partitions).with_v3_and_below_transactional_id(self.id.clone())
    }

    fn add_group(&self) -> AddOffsetsToTxnRequest {
        Member::new("simple").add_offsets(self.identity).with_transactional_id(self.id.clone())
    }

    fn commit(&self) -> EndTxnRequest {
        commit(self.identity).with_transactional_id(self.id.clone())
    }

    fn abort(&self) -> EndTxnRequest {
        self.commit().with_committed(false)
    }
}

/// Sends the cases, and collects the answers that differ from the expected ones, so that one difference does not hide
/// another.
struct Script {
    socket: Socket,
    /// The API and version whose cases are running.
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
            // Metadata creates the topic.
            socket.call(&metadata(&[topic]), METADATA_WITHOUT_TOPIC_IDS);
            let mut request = list_offsets(LATEST);
            request.topics[0].name = text(topic);
            eventually("a leader", || socket.ask(&request).outcome().is_ok());
        }

        let find = FindCoordinatorRequest::default().with_key_type(TRANSACTION_KEY).with_key(text("warm-up"));
        eventually("the coordinator", || {
            socket.ask(&find).outcome().is_ok()
                && socket.call(&init("warm-up"), INIT_PRODUCER_ID_WITH_FENCED).outcome().is_ok()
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

    /// Starts a producer, which fences any earlier one of the id.
    fn take_over(&mut self, id: &str) -> Producer {
        let response = self.socket.call(&init(id), INIT_PRODUCER_ID_WITH_FENCED);
        assert_eq!(response.outcome(), Ok(()), "{id}");
        let identity = Identity { id: response.producer_id, epoch: response.producer_epoch };
        Producer { id: text(id), identity }
    }

    /// Returns a producer whose id has since had two others. A coordinator could take the previous one for a retry.
    fn fenced_producer(&mut self) -> Producer {
        let fenced = self.producer();
        self.take_over(&fenced.id);
        self.take_over(&fenced.id);
        fenced
    }

    /// Expects an outcome for each topic of a Produce request.
    fn expect_produced(&mut self, case: &str, request: &ProduceRequest, expected: &[Outcome]) {
        let response = self.socket.call(request, self.version);

        // Kafka does not keep the order of the request.
        let found = Vec::from_iter(request.topic_data.iter().map(|topic| {
            let results = response.responses.iter().find(|results| results.name == topic.name);
            outcome_of(results.unwrap().partition_responses[0].error_code)
        }));
        self.expect(case, found.as_slice(), expected);
    }

    fn produce_plain(&mut self, version: i16) {
        let valid = batch(RECORD_TIMESTAMP, |_| {});
        let wrong_crc = [&valid[..valid.len() - 1], &[1]].concat();
        let zstd = batch(RECORD_TIMESTAMP, |batch| _ = batch.compression(Compression::Zstd));
        let zstd_outcome = if version < PRODUCE_WITH_ZSTD { Err(UnsupportedCompressionType) } else { Ok(()) };

        let producer_id = redrive::ProducerId(5_000_000 + i64::from(version));
        // A producer whose last batch is older than `producer.id.expiration.ms` could expire between two cases.
        let now_ms = SystemClock.now_ms();
        let idempotent = |epoch, sequence| {
            produce_bytes(batch(now_ms, |batch| _ = batch.producer(producer_id, epoch, sequence)))
        };

        for (case, request, expected) in [
            ("a valid batch", produce(None, b""), Ok(())),
            ("an unknown topic", produce_to("missing", 0), Err(UnknownTopicOrPartition)),
            ("an unknown partition", produce_to("orders", UNKNOWN_PARTITION), Err(UnknownTopicOrPartition)),
            ("a negative partition", produce_to("orders", -1), Err(UnknownTopicOrPartition)),
            (
                "the topic of the transaction coordinator",
                produce_to("__transaction_state", 0),
                Err(InvalidTopicException),
            ),
            (
                "the topic of the group coordinator",
                produce_to("__consumer_offsets", 0),
                Err(InvalidTopicException),
            ),
            ("acks=2", produce(None, b"").with_acks(2), Err(InvalidRequiredAcks)),
            (
                "acks=2 for an unknown topic",
                produce_to("missing", 0).with_acks(2),
                Err(UnknownTopicOrPartition),
            ),
            ("no batch", produce_bytes(Vec::new()), Err(InvalidRecord)),
            ("part of a batch", produce_bytes(valid[..valid.len() - 1].to_vec()), Err(InvalidRecord)),
            ("two batches", produce_bytes(valid.repeat(2)), Err(InvalidRecord)),
            ("a wrong checksum", produce_bytes(wrong_crc), Err(CorruptMessage)),
            ("a batch above max.message.bytes", produce(None, &vec![0; 1 << 20]), Err(MessageTooLarge)),
            (
                "a timestamp far in the future",
                produce_bytes(batch(i64::MAX / 2, |_| {})),
                Err(InvalidTimestamp),
            ),
            ("zstd", produce_bytes(zstd), zstd_outcome),
            ("a producer's first batch", idempotent(1, 0), Ok(())),
            ("the same batch again", idempotent(1, 0), Ok(())),
            ("a gap in the sequence", idempotent(1, 5), Err(OutOfOrderSequenceNumber)),
            ("an older epoch", idempotent(0, 1), Err(InvalidProducerEpoch)),
        ] {
            self.expect_produced(case, &request, &[expected]);
        }
    }

    fn produce_transactional(&mut self, version: i16) {
        let not_added = match version {
            ..PRODUCE_WITH_ABORTABLE => Err(InvalidTxnState),
            PRODUCE_WITH_ABORTABLE => Err(TransactionAbortable),
            PRODUCE_WITH_IMPLICIT_ADD.. => Ok(()),
        };

        let added = self.producer();
        self.socket.ask(&added.add(&[0]));
        let fenced = self.fenced_producer();
        let unknown_id = self.producer().produce().with_transactional_id(Some(text("unknown")));

        for (case, request, expected) in [
            ("an added partition", added.produce(), Ok(())),
            ("a partition that was not added", self.producer().produce(), not_added),
            ("a fenced producer", fenced.produce(), Err(InvalidProducerEpoch)),
            ("another producer id", added.with_wrong_producer_id().produce(), Err(InvalidProducerIdMapping)),
            ("an unknown transactional id", unknown_id, Err(InvalidProducerIdMapping)),
            (
                "no transactional id",
                added.produce().with_transactional_id(None),
                Err(TransactionalIdAuthorizationFailed),
            ),
        ] {
            self.expect_produced(case, &request, &[expected]);
        }

        // A plain batch in the same request is refused only if the whole request is.
        let without_id = added.produce().with_transactional_id(None);
        let unauthorized = Err(TransactionalIdAuthorizationFailed);
        for (case, mut request, transactional, plain) in [
            (
                "a partition that was not added, and a plain batch",
                self.producer().produce(),
                not_added,
                Ok(()),
            ),
            ("a fenced producer, and a plain batch", fenced.produce(), Err(InvalidProducerEpoch), Ok(())),
            ("no transactional id, and a plain batch", without_id, unauthorized, unauthorized),
        ] {
            request.topic_data.extend(produce_to("other", 0).topic_data);
            self.expect_produced(case, &request, &[transactional, plain]);
        }
    }

    fn fetch(&mut self, version: i16) {
        let changed = |change: fn(&mut fetch_request::FetchTopic)| {
            let mut request = fetch(0);
            change(&mut request.topics[0]);
            request
        };
        let unknown_partition = changed(|topic| topic.partitions[0].partition = UNKNOWN_PARTITION);

        let mut cases = vec![
            ("records of which some have zstd", fetch(0), Ok(())),
            ("an internal topic", changed(|topic| topic.topic = text("__transaction_state")), Ok(())),
            (
                "an unknown topic",
                changed(|topic| topic.topic = text("missing")),
                Err(UnknownTopicOrPartition),
            ),
            ("an unknown partition", unknown_partition, Err(UnknownTopicOrPartition)),
            ("an offset beyond the end", fetch(1_000_000), Err(OffsetOutOfRange)),
            ("a negative offset", fetch(-1), Err(OffsetOutOfRange)),
        ];
        if version >= FETCH_WITH_LEADER_EPOCH {
            let request = changed(|topic| topic.partitions[0].current_leader_epoch = FUTURE_EPOCH);
            cases.push(("a future leader epoch", request, Err(UnknownLeaderEpoch)));
        }
        if version >= FETCH_WITH_LAST_FETCHED_EPOCH {
            let request = changed(|topic| topic.partitions[0].last_fetched_epoch = FUTURE_EPOCH);
            cases.push(("a future last fetched epoch", request, Err(OffsetOutOfRange)));
        }

        for (case, request, expected) in cases {
            let response = self.socket.call(&request, version);
            let has_high_watermark = response.responses[0].partitions[0].high_watermark != NO_OFFSET;
            self.expect(case, response.outcome(), expected);
            self.expect(&format!("{case}, has a high watermark"), has_high_watermark, expected.is_ok());
        }

        if version >= FETCH_WITH_SESSIONS {
            let response = self.socket.call(&fetch(0).with_session_id(5).with_session_epoch(1), version);
            self.expect("an unknown session", outcome_of(response.error_code), Err(FetchSessionIdNotFound));
        }
    }

    fn list_offsets(&mut self, version: i16) {
        let changed = |change: fn(&mut list_offsets_request::ListOffsetsTopic)| {
            let mut request = list_offsets(LATEST);
            change(&mut request.topics[0]);
            request
        };
        let unknown_partition = changed(|topic| topic.partitions[0].partition_index = UNKNOWN_PARTITION);
        let repeated_partition = changed(|topic| topic.partitions.extend_from_within(..));
        let max_timestamp_outcome =
            if version < LIST_OFFSETS_WITH_MAX_TIMESTAMP { Err(UnsupportedVersion) } else { Ok(()) };

        let mut cases = vec![
            ("the latest offset", list_offsets(LATEST), Ok(())),
            ("the earliest offset", list_offsets(EARLIEST), Ok(())),
            ("a time", list_offsets(RECORD_TIMESTAMP), Ok(())),
            ("the largest timestamp", list_offsets(MAX_TIMESTAMP), max_timestamp_outcome),
            ("the earliest local offset", list_offsets(EARLIEST_LOCAL), Err(UnsupportedVersion)),
            ("an unknown negative timestamp", list_offsets(-99), Err(UnsupportedVersion)),
            ("an unknown topic", changed(|topic| topic.name = text("missing")), Err(UnknownTopicOrPartition)),
            ("an unknown partition", unknown_partition, Err(UnknownTopicOrPartition)),
            ("a repeated partition", repeated_partition, Err(InvalidRequest)),
        ];
        if version >= LIST_OFFSETS_WITH_LEADER_EPOCH {
            let request = changed(|topic| topic.partitions[0].current_leader_epoch = FUTURE_EPOCH);
            cases.push(("a future leader epoch", request, Err(UnknownLeaderEpoch)));
        }

        for (case, request, expected) in cases {
            for found in self.socket.call(&request, version).topics.remove(0).partitions {
                self.expect(case, outcome_of(found.error_code), expected);
                self.expect(&format!("{case}, has an offset"), found.offset != NO_OFFSET, expected.is_ok());
            }
        }
    }

    fn init_producer_id(&mut self, version: i16) {
        let Producer { id, identity } = self.fenced_producer();
        let fenced = fencing_error(version, INIT_PRODUCER_ID_WITH_FENCED);
        let with_timeout = |ms| init(&id).with_transaction_timeout_ms(ms);

        let mut cases = vec![
            ("no transactional id", init("").with_transactional_id(None), Ok(())),
            ("an empty transactional id", init(""), Err(InvalidRequest)),
            ("no timeout", with_timeout(0), Err(InvalidTransactionTimeout)),
            ("a timeout above the limit", with_timeout(900_001), Err(InvalidTransactionTimeout)),
        ];
        if version >= INIT_PRODUCER_ID_WITH_EPOCH {
            let without_epoch = init(&id).with_producer_id(identity.id);
            cases.push(("a producer id without an epoch", without_epoch.clone(), Err(InvalidRequest)));
            cases.push(("a fenced producer", without_epoch.with_producer_epoch(identity.epoch), Err(fenced)));
        }

        for (case, request, expected) in cases {
            let found = self.socket.call(&request, version).outcome();
            self.expect(case, found, expected);
        }
    }

    fn add_partitions(&mut self, version: i16) {
        let producer = self.producer();
        let fenced = fencing_error(version, ADD_PARTITIONS_WITH_FENCED);
        let empty_id = producer.add(&[0]).with_v3_and_below_transactional_id(text(""));
        let mut internal = producer.add(&[0]);
        internal.v3_and_below_topics[0].name = text("__transaction_state");

        for (case, request, expected) in [
            (
                "a known and an unknown partition",
                producer.add(&[0, UNKNOWN_PARTITION]),
                vec![Err(OperationNotAttempted), Err(UnknownTopicOrPartition)],
            ),
            ("an empty transactional id", empty_id, vec![Err(InvalidRequest)]),
            (
                "another producer id",
                producer.with_wrong_producer_id().add(&[0]),
                vec![Err(InvalidProducerIdMapping)],
            ),
            ("a fenced producer", self.fenced_producer().add(&[0]), vec![Err(fenced)]),
            ("an internal topic", internal, vec![Err(TopicAuthorizationFailed)]),
            ("a known partition", producer.add(&[0]), vec![Ok(())]),
            ("the same partition again", producer.add(&[0]), vec![Ok(())]),
        ] {
            let mut response = self.socket.call(&request, version);
            let results = &mut response.results_by_topic_v3_and_below[0].results_by_partition;
            results.sort_by_key(|result| result.partition_index);
            let found = results.iter().map(|result| outcome_of(result.partition_error_code)).collect();
            self.expect(case, found, expected);
        }
    }

    fn end_transaction(&mut self, version: i16) {
        let producer = self.producer();
        self.socket.ask(&producer.add(&[0]));
        let fenced = fencing_error(version, END_TXN_WITH_FENCED);
        let empty_abort = if version < END_TXN_WITH_EPOCH_BUMP { Err(InvalidTxnState) } else { Ok(()) };

        let mut cases = vec![
            (
                "an empty transactional id",
                producer.commit().with_transactional_id(text("")),
                Err(InvalidRequest),
            ),
            (
                "another producer id",
                producer.with_wrong_producer_id().commit(),
                Err(InvalidProducerIdMapping),
            ),
            ("a fenced producer", self.fenced_producer().commit(), Err(fenced)),
            ("a commit", producer.commit(), Ok(())),
            ("the same commit again", producer.commit(), Ok(())),
            ("an abort after the commit", producer.abort(), Err(InvalidTxnState)),
            ("an abort without a transaction", self.producer().abort(), empty_abort),
        ];
        // With an epoch bump, the answers to this case differ. See docs/reference/differences-from-kafka.md.
        if version < END_TXN_WITH_EPOCH_BUMP {
            cases.push(("a commit without a transaction", self.producer().commit(), Err(InvalidTxnState)));
        }

        for (case, request, expected) in cases {
            // Kafka answers CONCURRENT_TRANSACTIONS until it has written the markers.
            let mut found = Err(ConcurrentTransactions);
            eventually("the markers", || {
                found = self.socket.call(&request, version).outcome();
                found != Err(ConcurrentTransactions)
            });
            self.expect(case, found, expected);
        }
    }

    fn commit_offsets(&mut self, version: i16) {
        let simple = Member::new("simple");
        let stranger = Member { id: text("stranger"), generation: 1, ..Member::new("missing") };
        let unknown_group =
            if version < OFFSET_COMMIT_WITH_NOT_FOUND { IllegalGeneration } else { GroupIdNotFound };
        let mut long_metadata = simple.commit(0, 1);
        long_metadata.topics[0].partitions[0].committed_metadata = Some(text(&"m".repeat(4097)));

        for (case, request, expected) in [
            ("a valid offset", simple.commit(0, 1), Ok(())),
            ("an unknown partition", simple.commit(UNKNOWN_PARTITION, 1), Err(UnknownTopicOrPartition)),
            ("metadata above the limit", long_metadata, Err(OffsetMetadataTooLarge)),
            ("a member of an unknown group", stranger.commit(0, 1), Err(unknown_group)),
        ] {
            let found = self.socket.call(&request, version).outcome();
            self.expect(case, found, expected);
        }
    }

    fn add_offsets(&mut self, version: i16) {
        let fenced = fencing_error(version, ADD_OFFSETS_WITH_FENCED);
        for (case, producer, expected) in [
            ("the current producer", self.producer(), Ok(())),
            ("another producer id", self.producer().with_wrong_producer_id(), Err(InvalidProducerIdMapping)),
            ("a fenced producer", self.fenced_producer(), Err(fenced)),
        ] {
            let found = self.socket.call(&producer.add_group(), version).outcome();
            self.expect(case, found, expected);
        }
    }

    fn commit_offsets_in_transaction(&mut self, version: i16) {
        let by = |producer: &Producer| {
            Member::new("simple").commit_in(producer.identity, 1).with_transactional_id(producer.id.clone())
        };
        let added = self.producer();
        assert_eq!(self.socket.ask(&added.add_group()).outcome(), Ok(()));

        let not_added = match version {
            ..TXN_OFFSET_COMMIT_WITH_ABORTABLE => Err(InvalidTxnState),
            TXN_OFFSET_COMMIT_WITH_ABORTABLE => Err(TransactionAbortable),
            TXN_OFFSET_COMMIT_WITH_IMPLICIT_ADD.. => Ok(()),
        };

        let mut unknown_partition = by(&added);
        unknown_partition.topics[0].partitions[0].partition_index = UNKNOWN_PARTITION;
        let mut long_metadata = by(&added);
        long_metadata.topics[0].partitions[0].committed_metadata = Some(text(&"m".repeat(4097)));

        for (case, request, expected) in [
            ("an added group", by(&added), Ok(())),
            ("an unknown partition", unknown_partition, Err(UnknownTopicOrPartition)),
            ("metadata above the limit", long_metadata, Err(OffsetMetadataTooLarge)),
            ("a group that was not added", by(&self.producer()), not_added),
            ("another producer id", by(&added.with_wrong_producer_id()), Err(InvalidProducerIdMapping)),
            ("a fenced producer", by(&self.fenced_producer()), Err(InvalidProducerEpoch)),
        ] {
            let found = self.socket.call(&request, version).outcome();
            self.expect(case, found, expected);
        }
    }

    fn epoch_ends(&mut self, version: i16) {
        for (case, request, expected) in [
            ("a future epoch", epoch_end(0, NO_LEADER_EPOCH, FUTURE_EPOCH), Ok(())),
            ("a future leader epoch", epoch_end(0, FUTURE_EPOCH, 0), Err(UnknownLeaderEpoch)),
            (
                "an unknown partition",
                epoch_end(UNKNOWN_PARTITION, NO_LEADER_EPOCH, 0),
                Err(UnknownTopicOrPartition),
            ),
        ] {
            let found = self.socket.call(&request, version).topics.remove(0).partitions.remove(0);
            self.expect(case, outcome_of(found.error_code), expected);
            self.expect(&format!("{case}, epoch"), found.leader_epoch, NO_LEADER_EPOCH);
            self.expect(&format!("{case}, end offset"), found.end_offset, NO_OFFSET);
        }
    }

    fn delete_records(&mut self, version: i16) {
        for (case, topic, offset, expected) in [
            ("an offset in the log", "orders", 1, Ok(())),
            ("an offset beyond the end", "orders", 1_000_000, Err(OffsetOutOfRange)),
            ("a negative offset", "orders", -2, Err(OffsetOutOfRange)),
            ("an unknown topic", "missing", 0, Err(UnknownTopicOrPartition)),
            ("an internal topic", "__consumer_offsets", 0, Err(InvalidTopicException)),
        ] {
            let found = self.socket.call(&delete_records(topic, offset), version).outcome();
            self.expect(case, found, expected);
        }
    }
}

/// Builds a batch of one record, whose header `prepare` can change.
fn batch(timestamp: i64, prepare: impl FnOnce(&mut BatchBuilder)) -> Vec<u8> {
    let mut batch = BatchBuilder::new(Offset(0));
    prepare(&mut batch);
    batch.push(&NewRecord { timestamp, ..NewRecord::default() }).unwrap().build().unwrap()
}

/// The error for a fenced producer, in an API that has had PRODUCER_FENCED from version `since`.
fn fencing_error(version: i16, since: i16) -> ResponseError {
    if version < since { InvalidProducerEpoch } else { ProducerFenced }
}
