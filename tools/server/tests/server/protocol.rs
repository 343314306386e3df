//! One node's answers about API versions, transactions, records and topics, and the effects of those requests.
//!
//! [`error_codes`](crate::error_codes) goes through the errors of every version, and compares them with Kafka's.

use std::collections::BTreeSet;

use bytes::Buf;
use kafka_protocol::ResponseError;
use kafka_protocol::ResponseError::*;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::*;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::types::Offset;
use redrive_wire::Protocol;

use crate::harness::{Socket, TestServer, eventually};
use crate::outcome::{HasOutcome, Outcome, outcome_of};
use crate::requests::*;
use crate::versions::*;

/// The outcome for each partition of an AddPartitionsToTxn request.
fn added(response: AddPartitionsToTxnResponse) -> Vec<Outcome> {
    let results = &response.results_by_topic_v3_and_below[0].results_by_partition;
    results.iter().map(|result| outcome_of(result.partition_error_code)).collect()
}

/// One record of a producer that has no transaction.
fn produce_idempotent(producer_id: i64, epoch: i16, sequence: i32) -> ProduceRequest {
    let mut batch = BatchBuilder::new(Offset(0));
    batch.producer(redrive::types::ProducerId(producer_id), epoch, sequence);
    batch.push(&NewRecord::default()).unwrap();
    produce_bytes(batch.build().unwrap())
}

fn leader_epoch(socket: &mut Socket) -> i32 {
    socket.call(&metadata(&["orders"]), METADATA_WITHOUT_TOPIC_IDS).topics[0].partitions[0].leader_epoch
}

fn first_partition(mut response: FetchResponse) -> PartitionData {
    response.responses.remove(0).partitions.remove(0)
}

#[test]
fn exactly_the_advertised_versions_are_served() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();

    // Kafka also lists the first versions of Produce without serving them.
    let mut served =
        BTreeSet::from_iter((0..PRODUCE_OLDEST).map(|version| (ApiKey::Produce as i16, version)));
    for mut request in samples() {
        socket.send_frame(&request);
        let key = request.get_i16();
        let version = request.get_i16();
        let correlation_id = request.get_i32();
        let answered_id = socket.receive_frame().map(|mut frame| frame.get_i32());
        assert_eq!(answered_id, Some(correlation_id), "API {key}, version {version}");
        served.insert((key, version));
    }

    let mut advertised = BTreeSet::new();
    for api in socket.call(&ApiVersionsRequest::default(), API_VERSIONS_OLDEST).api_keys {
        advertised.extend((api.min_version..=api.max_version).map(|version| (api.api_key, version)));
    }
    assert_eq!(served, advertised);
}

#[test]
fn api_versions_refuses_a_future_version_and_a_nameless_client() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();

    // A client that is too new learns, in the oldest format, which versions of ApiVersions it can use.
    let key = (ApiKey::ApiVersions as i16).to_be_bytes();
    let future_version = 99_i16.to_be_bytes();
    let correlation_id = 7_i32.to_be_bytes();
    socket.send_frame(&[&key[..], &future_version, &correlation_id].concat());
    let expected = [
        &correlation_id[..],
        &UnsupportedVersion.code().to_be_bytes(),
        &1_i32.to_be_bytes(), // The number of APIs.
        &key,
        &0_i16.to_be_bytes(), // The oldest version.
        &4_i16.to_be_bytes(), // The newest version.
    ];
    assert_eq!(socket.receive_frame().unwrap(), expected.concat());

    let nameless = ApiVersionsRequest::default();
    assert_eq!(socket.call(&nameless, API_VERSIONS_WITH_SOFTWARE_NAME).outcome(), Err(InvalidRequest));
}

#[test]
fn the_transaction_version_is_advertised() {
    let request = ApiVersionsRequest::default()
        .with_client_software_name(text("a"))
        .with_client_software_version(text("1"));

    for (flags, level) in [(&[][..], Some(2)), (&["--set=transaction.version=0"], None)] {
        let features = TestServer::start(flags).connect().ask(&request).finalized_features;
        assert_eq!(features.first().map(|feature| feature.max_version_level), level);
    }
}

#[test]
fn both_protocols_share_partitions() {
    let server = TestServer::start(&[]);

    // Four producers each commit their even transactions, and abort the odd ones.
    std::thread::scope(|scope| {
        for (id, protocol) in (0..4).zip([Protocol::V1, Protocol::V2].repeat(2)) {
            let mut producer = server.producer(&id.to_string(), protocol);
            scope.spawn(move || {
                for number in 0..6 {
                    producer.send("orders", &[0, 1], &[id, number]).unwrap();
                    producer.end(number % 2 == 0).unwrap();
                }
            });
        }
    });

    // The sort is stable, so the comparison also checks the order of each producer's records.
    let expected: Vec<_> = (0..4).flat_map(|id| [0, 2, 4].map(|number| vec![id, number])).collect();
    for partition in [0, 1] {
        let mut values = server.client().read_committed("orders", partition).unwrap();
        values.sort_by_key(|value| value[0]);
        assert_eq!(values, expected);
    }
}

#[test]
fn a_fenced_producer_gets_the_error_of_its_version() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let zombie = socket.init_producer_at(INIT_PRODUCER_ID_OLDEST);
    let add = add_partitions(zombie, &[0]);
    assert_eq!(added(socket.call(&add, ADD_PARTITIONS_OLDEST)), [Ok(())]);
    assert_eq!(socket.produce_at(&produce(Some(zombie), b"lost"), PRODUCE_OLDEST), Ok(0));

    // AddPartitionsToTxn and EndTxn got the newer error in the same version.
    let survivor = socket.init_producer_at(INIT_PRODUCER_ID_OLDEST);
    for version in 0..=END_TXN_WITHOUT_ABORTABLE {
        let error = if version < END_TXN_WITH_FENCED { InvalidProducerEpoch } else { ProducerFenced };
        assert_eq!(added(socket.call(&add, version)), [Err(error)]);
        assert_eq!(socket.call(&commit(zombie), version).outcome(), Err(error));
    }

    // Partition 0 knows the new epoch. Partition 1 has to ask the coordinator.
    for partition in [0, 1] {
        let mut request = produce(Some(zombie), b"lost");
        request.topic_data[0].partition_data[0].index = partition;
        assert_eq!(socket.produce_at(&request, PRODUCE_OLDEST), Err(InvalidProducerEpoch));
        assert_eq!(socket.produce_at(&request, PRODUCE_WITH_IMPLICIT_ADD), Err(InvalidProducerEpoch));
    }

    // The survivor's record follows the zombie's record and its ABORT marker.
    for _retry in 0..2 {
        assert_eq!(socket.produce(&produce(Some(survivor), b"kept")), Ok(2));
    }

    let ended = socket.ask(&commit(survivor));
    assert_eq!(ended.outcome(), Ok(()));
    assert_eq!(ended.producer_id, survivor.id);
    assert_eq!(ended.producer_epoch, survivor.epoch + 1);
    assert_eq!(server.client().read_committed("orders", 0).unwrap(), ["kept"]);
}

#[test]
fn rejected_writes_leave_the_log_empty() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let producer = socket.init_producer();

    // Partition 2 does not exist, so partition 0 is not added either.
    let response = socket.ask(&add_partitions(producer, &[0, 2]));
    assert_eq!(added(response), [Err(OperationNotAttempted), Err(UnknownTopicOrPartition)]);
    let transactional = produce(Some(producer), b"");
    assert_eq!(socket.produce_at(&transactional, PRODUCE_WITHOUT_ABORTABLE), Err(InvalidTxnState));
    assert_eq!(socket.produce_at(&transactional, PRODUCE_WITH_ABORTABLE), Err(TransactionAbortable));

    let without_id = transactional.with_transactional_id(None);
    let mut corrupt = produce(None, b"");
    let records = corrupt.topic_data[0].partition_data[0].records.as_mut().unwrap();
    *records = [&records[..records.len() - 1], &[1]].concat().into();
    for (case, request, error) in [
        ("a producer id without an epoch", produce_idempotent(5, -1, 0), InvalidRecord),
        ("no transactional id", without_id, TransactionalIdAuthorizationFailed),
        ("acks=2", produce(None, b"").with_acks(2), InvalidRequiredAcks),
        ("a batch above max.message.bytes", produce(None, &vec![0; 2 << 20]), MessageTooLarge),
        ("a wrong checksum", corrupt, CorruptMessage),
        ("an unknown topic", produce_to("missing", 0), UnknownTopicOrPartition),
        ("an internal topic", produce_to("__transaction_state", 0), InvalidTopicException),
    ] {
        assert_eq!(socket.produce(&request), Err(error), "{case}");
    }

    // The log is still empty, so the next two records get the offsets 0 and 1.
    socket.send(&produce(None, b"first").with_acks(0));
    assert_eq!(socket.produce(&produce(None, b"second")), Ok(1));

    // With acks=0, closing the connection is the only way to report an error.
    socket.send(&produce_to("missing", 0).with_acks(0));
    assert_eq!(socket.receive_frame(), None);
}

#[test]
fn a_partition_that_never_held_a_record_takes_only_sequence_0_first() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let mut send = |producer_id, sequence| socket.produce(&produce_idempotent(producer_id, 0, sequence));

    let first_producer = 5;
    assert_eq!(send(first_producer, 1), Err(OutOfOrderSequenceNumber));
    assert_eq!(send(first_producer, 0), Ok(0));
    assert_eq!(send(first_producer, 1), Ok(1));

    // From now on, an unknown producer could be one whose state has expired.
    let later_producer = 6;
    assert_eq!(send(later_producer, 9), Ok(2));
}

#[test]
fn internal_topics_cannot_be_changed_by_clients() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();

    let existing = "__transaction_state";
    assert_eq!(socket.ask(&delete_topics(&[existing])).outcome(), Err(InvalidTopicException));
    assert_eq!(socket.ask(&delete_records(existing, 0)).outcome(), Err(InvalidTopicException));
    assert_eq!(socket.ask(&create_partitions(existing, 2)).outcome(), Err(InvalidTopicException));

    let create = create_topic("__consumer_offsets", 1, 1, ("retention.ms", "1"));
    assert_eq!(socket.ask(&create).outcome(), Err(InvalidTopicException));
}

#[test]
fn a_marker_cannot_fence_the_coordinator() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();

    // The coordinator's epoch is the leader epoch. A marker with a higher one would fence it.
    let epoch = leader_epoch(&mut socket);
    let markers = [i32::MAX, epoch, epoch + 1].map(|epoch| abort_marker(7, epoch).markers).concat();
    let results = socket.ask(&WriteTxnMarkersRequest::default().with_markers(markers)).markers;
    let outcomes = results.iter().map(|marker| outcome_of(marker.topics[0].partitions[0].error_code));
    assert_eq!(Vec::from_iter(outcomes), [Err(InvalidRequest), Ok(()), Err(InvalidRequest)]);

    // Only the accepted marker has taken an offset.
    assert_eq!(socket.produce(&produce(None, b"")), Ok(1));
}

#[test]
fn a_long_poll_waits_for_the_commit() {
    let server = TestServer::start(&[]);
    let mut producer = server.connect();
    let mut committed = server.connect();
    let mut uncommitted = server.connect();
    let identity = producer.init_producer();

    let poll = |level| fetch(0).with_max_wait_ms(30_000).with_isolation_level(level);
    committed.send_at(&poll(READ_COMMITTED), FETCH_OLDEST);
    uncommitted.send(&poll(READ_UNCOMMITTED));
    assert!(uncommitted.is_waiting());

    // The record of an open transaction wakes only one consumer.
    assert_eq!(producer.produce(&produce(Some(identity), b"apples")), Ok(0));
    let open = first_partition(uncommitted.receive::<FetchRequest>());
    assert_eq!(open.last_stable_offset, 0);
    assert_eq!(open.high_watermark, 1);
    assert_eq!(open.aborted_transactions, None);
    assert!(committed.is_waiting());

    // ListOffsets hides the record from `read_committed` too.
    for (timestamp, uncommitted_offset, committed_offset) in [
        (LATEST, 1, 0),
        (EARLIEST, 0, 0),
        (MAX_TIMESTAMP, 0, NO_OFFSET),
        (RECORD_TIMESTAMP, 0, NO_OFFSET),
        (RECORD_TIMESTAMP + 1, NO_OFFSET, NO_OFFSET),
    ] {
        let mut offset = |level| {
            let request = list_offsets(timestamp).with_isolation_level(level);
            producer.ask(&request).topics[0].partitions[0].offset
        };
        assert_eq!(offset(READ_UNCOMMITTED), uncommitted_offset, "timestamp {timestamp}");
        assert_eq!(offset(READ_COMMITTED), committed_offset, "timestamp {timestamp}");
    }

    // The commit wakes the other consumer.
    assert_eq!(producer.ask(&commit(identity)).outcome(), Ok(()));
    let decided = first_partition(committed.receive_at::<FetchRequest>(FETCH_OLDEST));
    assert_eq!(decided.last_stable_offset, 2);
    assert!(decided.records.unwrap().starts_with(&open.records.unwrap()));
}

#[test]
fn fetch_exceeds_its_size_limit_only_for_the_first_batch() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    assert_eq!(socket.produce(&produce(None, b"apples")), Ok(0));

    // The request names the partition twice. The first batch is always returned, and the second only if it fits.
    let twice = fetch(0).with_topics([fetch(0).topics, fetch(0).topics].concat());
    let both_batches = 2 * APPLES_BATCH_BYTES as i32;
    for (max_bytes, second_bytes) in [(1, 0), (both_batches - 1, 0), (both_batches, APPLES_BATCH_BYTES)] {
        let topics = socket.ask(&twice.clone().with_max_bytes(max_bytes)).responses;
        let bytes = |index: usize| topics[index].partitions[0].records.as_ref().unwrap().len();
        assert_eq!(bytes(0), APPLES_BATCH_BYTES, "max_bytes {max_bytes}");
        assert_eq!(bytes(1), second_bytes, "max_bytes {max_bytes}");
    }
}

#[test]
fn fetch_refuses_wrong_offsets_epochs_and_sessions() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    assert_eq!(socket.produce(&produce(None, b"apples")), Ok(0));

    let epoch = leader_epoch(&mut socket);
    for (case, offset, epoch, expected) in [
        ("the end of the log", 1, epoch, Ok(())),
        ("an offset beyond the end", 2, NO_LEADER_EPOCH, Err(OffsetOutOfRange)),
        ("a negative offset", -1, NO_LEADER_EPOCH, Err(OffsetOutOfRange)),
        ("an earlier epoch", 0, epoch - 1, Err(FencedLeaderEpoch)),
        ("a future epoch", 0, epoch + 1, Err(UnknownLeaderEpoch)),
    ] {
        let mut request = fetch(offset).with_max_wait_ms(1);
        request.topics[0].partitions[0].current_leader_epoch = epoch;
        assert_eq!(socket.ask(&request).outcome(), expected, "{case}");
    }

    let unknown_session = fetch(0).with_session_id(5).with_session_epoch(1);
    assert_eq!(outcome_of(socket.ask(&unknown_session).error_code), Err(FetchSessionIdNotFound));
}

#[test]
fn topics_are_validated_and_auto_created() {
    let server = TestServer::start(&["--default-partitions=3", "--max-partitions=8"]);
    let mut socket = server.connect();

    let valid = ("min.insync.replicas", "1");
    for (case, request, expected) in [
        ("a path as the name", create_topic("../new", 1, 1, valid), Err(InvalidTopicException)),
        ("a reserved name", create_topic("__cluster_metadata", 1, 1, valid), Err(InvalidTopicException)),
        ("an existing topic", create_topic("orders", 1, 1, valid), Err(TopicAlreadyExists)),
        ("no partitions", create_topic("new", 0, 1, valid), Err(InvalidPartitions)),
        ("more replicas than nodes", create_topic("new", 1, 3, valid), Err(InvalidReplicationFactor)),
        ("an impossible value", create_topic("new", 1, 1, ("min.insync.replicas", "2")), Err(InvalidConfig)),
        ("a huge property name", create_topic("new", 1, 1, (&"x".repeat(32_767), "1")), Err(InvalidConfig)),
        ("too many partitions", create_topic("new", i32::MAX, 1, valid), Err(PolicyViolation)),
        ("a dry run with the defaults", create_topic("new", -1, -1, valid).with_validate_only(true), Ok(())),
    ] {
        let response = socket.call(&request, CREATE_TOPICS_WITH_BROKER_DEFAULTS);
        assert_eq!(response.outcome(), expected, "{case}");
        assert_eq!(response.topics[0].error_message.is_some(), expected.is_err(), "{case}");
    }

    // None of those requests has created the topic.
    let look_up = metadata(&["new"]).with_allow_auto_topic_creation(false);
    let response = socket.call(&look_up, METADATA_WITHOUT_TOPIC_IDS);
    assert_eq!(partition_counts(response), [Err(UnknownTopicOrPartition)]);

    // Metadata creates it once. Three more partitions would then exceed the limit.
    let create = metadata(&["a/b", "new", "new", "too-many"]);
    eventually("the topic", || {
        let response = socket.call(&create, METADATA_WITHOUT_TOPIC_IDS);
        partition_counts(response) == [Err(InvalidTopicException), Ok(3), Err(PolicyViolation)]
    });

    // The topics are now `__transaction_state`, `new` and `orders`.
    assert_eq!(partition_counts(socket.call(&metadata(&[]), METADATA_OLDEST)), [Ok(1), Ok(3), Ok(2)]);
    assert_eq!(partition_counts(socket.call(&metadata(&[]), METADATA_WITH_NULL_TOPICS)), []);
}

#[test]
fn clients_are_sent_to_the_advertised_address() {
    let server = TestServer::start(&["--advertise=localhost:1234"]);
    let mut socket = server.connect();

    let find = FindCoordinatorRequest::default().with_key_type(TRANSACTION_KEY).with_key(text("billing"));
    let coordinator = socket.call(&find, FIND_COORDINATOR_WITH_KEY_TYPE);
    assert_eq!(coordinator.host.as_str(), "localhost");
    assert_eq!(coordinator.port, 1234);
}

/// The number of partitions of each topic. A topic with an error must have none.
fn partition_counts(response: MetadataResponse) -> Vec<Result<usize, ResponseError>> {
    let counts = response.topics.iter().map(|topic| {
        let outcome = outcome_of(topic.error_code);
        assert!(outcome.is_ok() || topic.partitions.is_empty(), "{topic:?}");
        outcome.map(|()| topic.partitions.len())
    });
    counts.collect()
}
