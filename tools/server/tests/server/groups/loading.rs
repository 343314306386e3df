//! A consumer's requests while a new coordinator takes long to load its groups.
//!
//! In the Java test, a [`Relay`] holds back a consumer's request, while the server restarts on [`SlowLoads`]. The request
//! then meets the loading coordinator. It must get Kafka's answer, and the consumer must carry on afterwards.

use std::pin::pin;

use futures_util::FutureExt;
use kafka_protocol::ResponseError::{
    CoordinatorLoadInProgress, CoordinatorNotAvailable, RebalanceInProgress,
};
use kafka_protocol::messages::{ApiKey, HeartbeatRequest, SyncGroupRequest};
use kafka_protocol::protocol::Request;
use redrive_kafka::Kafka;

use super::relay::Relay;
use super::slow_loads::SlowLoads;
use crate::harness::{TIMEOUT, TestServer, eventually, respond};
use crate::outcome::HasOutcome;
use crate::programs::Program;
use crate::requests::groups::Member;
use crate::requests::{commit, produce};
use crate::versions::{ADD_OFFSETS_WITH_FENCED, END_TXN_WITHOUT_ABORTABLE, TXN_OFFSET_COMMIT_WITH_ABORTABLE};

#[test]
fn offsets_that_wait_for_a_load_do_not_join_the_next_transaction() {
    let disk = SlowLoads::default();
    let options = || disk.options().set("redrive.hold.max.ms", 60_000);
    let member = Member::new("g");
    let server = TestServer::with_store(options(), &[]);
    let producer = server.connect().init_producer();
    // An empty log would need no load.
    assert_eq!(server.connect().commit_offset(&member, 1), Ok(()));
    let dir = server.stop();

    let loading = disk.block();
    let server = TestServer::in_dir_after(dir, options(), &[], async |server| {
        let begin = async || respond(server, &member.add_offsets(producer), ADD_OFFSETS_WITH_FENCED).await;
        let send_offset = async |offset| {
            respond(server, &member.commit_in(producer, offset), TXN_OFFSET_COMMIT_WITH_ABORTABLE).await
        };
        let end = async |committed| {
            respond(server, &commit(producer).with_committed(committed), END_TXN_WITHOUT_ABORTABLE).await
        };

        // AddOffsetsToTxn needs no group, so it is answered during the load.
        assert_eq!(begin().await, Ok(()));
        let mut abandoned = pin!(send_offset(2));
        assert_eq!(abandoned.as_mut().now_or_never(), None);
        drop(loading);

        assert_eq!(end(false).await, Ok(()));
        assert_eq!(begin().await, Ok(()));
        assert_eq!(send_offset(3).await, Ok(()));
        assert_eq!(abandoned.await, Err(CoordinatorNotAvailable));
        assert_eq!(end(true).await, Ok(()));
    });

    let mut socket = server.connect();
    eventually("the marker", || socket.stable_offset(&member).is_ok());
    assert_eq!(socket.stable_offset(&member), Ok(3));
}

#[test]
#[ignore = "needs Java; run by .ci/run external"]
fn the_java_consumer_outlasts_a_load_that_meets_its_sync_and_its_heartbeat() {
    let kafka = Kafka::for_test();
    let disk = SlowLoads::default();
    let relay = Relay::start();
    let advertise = format!("--advertise={}", relay.address);
    let mut server = TestServer::with_store(disk.options(), &[&advertise]);
    relay.route_to(server.address);

    // An empty log would need no load, so another group commits an offset.
    assert_eq!(server.connect().commit_offset(&Member::new("other"), 0), Ok(()));

    // The relay must expect the SyncGroup before the consumer starts.
    let arguments = "consumer.ConsoleConsumer --topic orders --group g --from-beginning --max-messages 2 \
                     --command-property heartbeat.interval.ms=100";
    let mut held_sync = Some(relay.hold_next(ApiKey::SyncGroup));
    let mut java = Program::java(&kafka, &[relay.address], arguments);

    // The expected answers are Kafka's.
    for (api, expected, value) in
        [(ApiKey::SyncGroup, Err(RebalanceInProgress), "apples"), (ApiKey::Heartbeat, Ok(()), "pears")]
    {
        let arrival = held_sync.take().unwrap_or_else(|| relay.hold_next(api));
        let held = arrival.recv_timeout(TIMEOUT).unwrap();

        // While the relay holds the request, the server restarts and gets stuck in its load.
        let dir = server.stop();
        let loading = disk.block();
        server = TestServer::in_dir(dir, disk.options(), &[&advertise]);
        relay.route_to(server.address);

        // The loading server answers the request, and the consumer gets that answer.
        let mut socket = server.connect();
        socket.send_frame(&held.request);
        let response = socket.receive_frame().unwrap();
        assert_eq!(socket.ask(&Member::new("g").describe()).outcome(), Err(CoordinatorLoadInProgress));
        let answer = match api {
            ApiKey::SyncGroup => decode::<SyncGroupRequest>(&held.request, &response).outcome(),
            _ => decode::<HeartbeatRequest>(&held.request, &response).outcome(),
        };
        relay.answer(held, &response);
        drop(loading);

        // After the load, the consumer still reads.
        socket.produce(&produce(None, value.as_bytes())).unwrap();
        eventually(value, || java.printed().contains(value) || !java.is_running());
        assert!(java.printed().contains(value), "{}", java.printed());
        assert_eq!(answer, expected, "{api:?}");
    }
    java.finish().unwrap();
}

/// Decodes a response with the version and correlation id in the header of its request.
fn decode<R: Request>(request: &[u8], response: &bytes::Bytes) -> R::Response {
    let version = i16::from_be_bytes([request[2], request[3]]);
    let correlation_id = i32::from_be_bytes(request[4..8].try_into().unwrap());
    redrive_wire::decode_response::<R>(response.clone(), version, correlation_id, 1000).unwrap()
}
