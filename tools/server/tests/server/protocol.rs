//! Responses and error codes, by request version.

use std::collections::BTreeSet;

use bytes::Buf;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::*;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::types::Offset;
use redrive_wire::Protocol;

use crate::harness::{Socket, TestServer};
use crate::requests::*;

fn added(socket: &mut Socket, producer: Identity, partitions: &[i32], version: i16) -> Vec<i16> {
    let topics = socket.call(&add_partitions(producer, partitions), version).results_by_topic_v3_and_below;
    topics[0].results_by_partition.iter().map(|result| result.partition_error_code).collect()
}

fn first(mut response: FetchResponse) -> PartitionData {
    response.responses.remove(0).partitions.remove(0)
}

#[test]
fn exactly_the_advertised_versions_are_served() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    // Kafka also lists these versions of Produce without serving them.
    let mut served = BTreeSet::from([(0, 0), (0, 1), (0, 2)]);
    for mut request in samples() {
        socket.send_frame(&request);
        let api = (request.get_i16(), request.get_i16());
        assert_eq!(
            socket.receive_frame().map(|mut frame| frame.get_i32()),
            Some(request.get_i32()),
            "{api:?}"
        );
        served.insert(api);
    }
    let apis = socket.call(&ApiVersionsRequest::default(), 0).api_keys;
    assert_eq!(
        served,
        apis.iter()
            .flat_map(|api| (api.min_version..=api.max_version).map(|version| (api.api_key, version)))
            .collect()
    );

    socket.send_frame(b"\0\x12\0\x63\0\0\0\x07");
    assert_eq!(socket.receive_frame().unwrap(), &b"\0\0\0\x07\0\x23\0\0\0\x01\0\x12\0\0\0\x04"[..]);
    assert_eq!(socket.call(&ApiVersionsRequest::default(), 3).error_code, 42);
}

#[test]
fn the_transaction_version_is_advertised() {
    let request = ApiVersionsRequest::default()
        .with_client_software_name(text("a"))
        .with_client_software_version(text("1"));
    for (flags, level) in [(&[][..], Some(2)), (&["--set=transaction.version=0"], None)] {
        let features = TestServer::start(flags).connect().call(&request, 4).finalized_features;
        assert_eq!(features.first().map(|feature| feature.max_version_level), level);
    }
}

#[test]
fn both_protocols_share_partitions() {
    let server = TestServer::start(&[]);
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
    let zombie = socket.init(0);
    assert_eq!(added(&mut socket, zombie, &[0], 0), [0]);
    assert_eq!(socket.produce(&produce(Some(zombie), b"lost"), 3), Ok(0));
    let survivor = socket.init(0);
    for (version, code) in [(0, 47), (1, 47), (2, 90), (3, 90)] {
        assert_eq!(added(&mut socket, zombie, &[0], version), [code]);
        assert_eq!(socket.call(&commit(zombie), version).error_code, code);
    }
    // Partition 0 knows the new epoch. Partition 1 has to ask the coordinator.
    for (partition, version) in [(0, 3), (0, 12), (1, 3), (1, 12)] {
        let mut request = produce(Some(zombie), b"lost");
        request.topic_data[0].partition_data[0].index = partition;
        assert_eq!(socket.produce(&request, version), Err(47));
    }
    for _retry in 0..2 {
        assert_eq!(socket.produce(&produce(Some(survivor), b"kept"), 12), Ok(2));
    }
    let next = socket.call(&commit(survivor), 5);
    assert_eq!((next.error_code, next.producer_id, next.producer_epoch), (0, survivor.0, survivor.1 + 1));
    assert_eq!(server.client().read_committed("orders", 0).unwrap(), ["kept"]);
}

#[test]
fn rejected_writes_leave_the_log_empty() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let producer = socket.init(5);
    assert_eq!(added(&mut socket, producer, &[0, 2], 3), [55, 3]);
    let to_topic = |name| {
        let mut request = produce(None, b"");
        request.topic_data[0].name = text(name);
        request
    };
    let mut corrupt = produce(None, b"");
    let records = corrupt.topic_data[0].partition_data[0].records.as_mut().unwrap();
    *records = [&records[..records.len() - 1], &[1]].concat().into();
    let (mut no_epoch, mut batch) = (produce(None, b""), BatchBuilder::new(Offset(0)));
    batch.producer(redrive::types::ProducerId(5), -1, 0).push(&NewRecord::default()).unwrap();
    no_epoch.topic_data[0].partition_data[0].records = Some(batch.build().unwrap().into());
    for (request, version, code) in [
        (no_epoch, 12, 87),
        (produce(Some(producer), b""), 10, 48),
        (produce(Some(producer), b""), 11, 120),
        (produce(Some(producer), b"").with_transactional_id(None), 12, 53),
        (produce(None, b"").with_acks(2), 12, 21),
        (produce(None, &vec![0; 2 << 20]), 12, 10),
        (corrupt, 12, 2),
        (to_topic("missing"), 12, 3),
        (to_topic("__transaction_state"), 12, 17),
    ] {
        assert_eq!(socket.produce(&request, version), Err(code));
    }
    socket.send(&produce(None, b"first").with_acks(0), 12);
    assert_eq!(socket.produce(&produce(None, b"second"), 12), Ok(1));
    socket.send(&to_topic("missing").with_acks(0), 12);
    assert_eq!(socket.receive_frame(), None);
}

#[test]
fn a_partition_that_never_held_a_record_takes_only_sequence_0_first() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let mut send = |producer, sequence| {
        let (mut request, mut batch) = (produce(None, b""), BatchBuilder::new(Offset(0)));
        batch
            .producer(redrive::types::ProducerId(producer), 0, sequence)
            .push(&NewRecord::default())
            .unwrap();
        request.topic_data[0].partition_data[0].records = Some(batch.build().unwrap().into());
        socket.produce(&request, 12)
    };
    assert_eq!([send(5, 1), send(5, 0), send(5, 1), send(6, 9)], [Err(45), Ok(0), Ok(1), Ok(2)]);
}

#[test]
fn internal_topics_cannot_be_changed_by_clients() {
    let server = TestServer::start(&[]);
    let (mut socket, state) = (server.connect(), "__transaction_state");
    let codes = [
        socket.call(&delete_topics(&[state]), 5).responses[0].error_code,
        socket.call(&delete_records(state, 0), 2).topics[0].partitions[0].error_code,
        socket.call(&create_partitions(state, 2), 3).results[0].error_code,
        socket.call(&create_topic("__consumer_offsets", 1, 1, ("retention.ms", "1")), 7).topics[0].error_code,
    ];
    assert_eq!(codes, [17; 4]);
}

#[test]
fn a_marker_cannot_fence_the_coordinator() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let epoch = socket.call(&metadata(&["orders"]), 9).topics[0].partitions[0].leader_epoch;
    let markers = [i32::MAX, epoch, epoch + 1].map(|epoch| abort_marker(7, epoch).markers).concat();
    let results = socket.call(&WriteTxnMarkersRequest::default().with_markers(markers), 1).markers;
    assert_eq!([0, 1, 2].map(|index| results[index].topics[0].partitions[0].error_code), [42, 0, 42]);
    assert_eq!(socket.produce(&produce(None, b""), 12), Ok(1));
}

#[test]
fn a_long_poll_waits_for_the_commit() {
    let server = TestServer::start(&[]);
    let [mut producer, mut committed, mut uncommitted] = [(); 3].map(|()| server.connect());
    let identity = producer.init(5);
    committed.send(&fetch(0).with_max_wait_ms(30_000).with_isolation_level(1), 4);
    uncommitted.send(&fetch(0).with_max_wait_ms(30_000), 12);
    assert!(uncommitted.is_waiting());
    assert_eq!(producer.produce(&produce(Some(identity), b"apples"), 12), Ok(0));
    let open = first(uncommitted.receive::<FetchRequest>(12));
    assert_eq!((open.last_stable_offset, open.high_watermark, open.aborted_transactions), (0, 1, None));
    assert!(committed.is_waiting());
    for (timestamp, offsets) in [(-1, [1, 0]), (-2, [0, 0]), (-3, [0, -1]), (1000, [0, -1]), (1001, [-1, -1])]
    {
        let found = [0, 1].map(|level| {
            producer.call(&list_offsets(timestamp).with_isolation_level(level), 7).topics[0].partitions[0]
                .offset
        });
        assert_eq!(found, offsets, "timestamp {timestamp}");
    }
    assert_eq!(producer.call(&commit(identity), 5).error_code, 0);
    let decided = first(committed.receive::<FetchRequest>(4));
    assert_eq!(decided.last_stable_offset, 2);
    assert!(decided.records.unwrap().starts_with(&open.records.unwrap()));
}

#[test]
fn fetch_checks_sizes_offsets_and_epochs() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    assert_eq!(socket.produce(&produce(None, b"apples"), 12), Ok(0));
    let twice = fetch(0).with_topics([fetch(0).topics, fetch(0).topics].concat());
    for (max_bytes, expected) in [(1, [74, 0]), (147, [74, 0]), (148, [74, 74])] {
        let topics = socket.call(&twice.clone().with_max_bytes(max_bytes), 12).responses;
        assert_eq!([0, 1].map(|index| topics[index].partitions[0].records.as_ref().unwrap().len()), expected);
    }
    let epoch = socket.call(&metadata(&["orders"]), 9).topics[0].partitions[0].leader_epoch;
    for (offset, epoch, code) in
        [(1, epoch, 0), (2, -1, 1), (-1, -1, 1), (0, epoch - 1, 74), (0, epoch + 1, 75)]
    {
        let mut request = fetch(offset).with_max_wait_ms(1);
        request.topics[0].partitions[0].current_leader_epoch = epoch;
        assert_eq!(first(socket.call(&request, 12)).error_code, code);
    }
    assert_eq!(socket.call(&fetch(0).with_session_id(5).with_session_epoch(1), 12).error_code, 70);
}

#[test]
fn topics_are_validated_and_auto_created() {
    let server =
        TestServer::start(&["--default-partitions=3", "--max-partitions=8", "--advertise=localhost:1234"]);
    let (mut socket, valid) = (server.connect(), ("min.insync.replicas", "1"));
    for (request, code) in [
        (create_topic("../new", 1, 1, valid), 17),
        (create_topic("__cluster_metadata", 1, 1, valid), 17),
        (create_topic("orders", 1, 1, valid), 36),
        (create_topic("new", 0, 1, valid), 37),
        (create_topic("new", 1, 3, valid), 38),
        (create_topic("new", 1, 1, ("min.insync.replicas", "2")), 40),
        (create_topic("new", 1, 1, (&"x".repeat(32_767), "1")), 40),
        (create_topic("new", i32::MAX, 1, valid), 44),
        (create_topic("new", -1, -1, valid).with_validate_only(true), 0),
    ] {
        let result = socket.call(&request, 4).topics.remove(0);
        assert_eq!((result.error_code, result.error_message.is_some()), (code, code != 0));
    }
    let mut topics = |request, version| -> Vec<_> {
        socket
            .call::<MetadataRequest>(&request, version)
            .topics
            .iter()
            .map(|topic| (topic.error_code, topic.partitions.len()))
            .collect()
    };
    assert_eq!(topics(metadata(&["new"]).with_allow_auto_topic_creation(false), 9), [(3, 0)]);
    crate::harness::eventually("the topic", || {
        topics(metadata(&["a/b", "new", "new", "too-many"]), 9) == [(17, 0), (0, 3), (44, 0)]
    });
    assert_eq!(topics(metadata(&[]), 0), [(0, 1), (0, 3), (0, 2)]);
    assert_eq!(topics(metadata(&[]), 1), []);
    let found = socket.call(&FindCoordinatorRequest::default().with_key_type(1).with_key(text("billing")), 1);
    assert_eq!((found.host.as_str(), found.port), ("localhost", 1234));
}
