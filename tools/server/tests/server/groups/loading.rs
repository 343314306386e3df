//! A consumer's requests while a new coordinator takes long to load its groups.
//!
//! A [`Relay`] holds back a request of the Java consumer, while the server restarts on [`SlowLoads`]. The request then
//! meets the loading coordinator. It must get Kafka's answer, and the consumer must carry on afterwards.

use kafka_protocol::ResponseError::{CoordinatorLoadInProgress, RebalanceInProgress};
use kafka_protocol::messages::{ApiKey, HeartbeatRequest, SyncGroupRequest};
use kafka_protocol::protocol::Request;
use redrive_kafka::Kafka;

use super::relay::Relay;
use super::slow_loads::SlowLoads;
use crate::harness::{TIMEOUT, TestServer, eventually};
use crate::outcome::HasOutcome;
use crate::programs::Program;
use crate::requests::groups::Member;
use crate::requests::produce;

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
