//! Malformed requests and resource limits.

use std::io::{ErrorKind, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kafka_protocol::messages::ProduceRequest;
use redrive::Store;
use redrive::io::FileSystem;
use redrive_server::Server;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;

use crate::harness::{Socket, TestServer, config, eventually};
use crate::requests::*;

#[test]
fn a_bad_request_closes_only_its_connection() {
    let server = TestServer::start(&["--max-request-bytes=100000"]);
    let mut bystander = server.connect();
    let cases: [(&str, &[u8]); 8] = [
        ("negative size", b"\xff\xff\xff\xff"),
        ("size above the limit", &100_001_u32.to_be_bytes()),
        ("no header", b"\0\0\0\0"),
        ("unknown API", b"\0\0\0\x0a\x03\xe7\0\0\0\0\0\0\0\0"),
        ("unsupported version", &frame(&fetch(0), 13)),
        ("no body", b"\0\0\0\x0a\0\x03\0\x01\0\0\0\0\0\0"),
        ("huge array", b"\0\0\0\x0e\0\x03\0\x01\0\0\0\0\0\0\x7f\xff\xff\xff"),
        ("too many fields", &frame(&metadata(&vec![""; 20_000]), 1)),
    ];
    for (offset, (name, bytes)) in (0..).zip(cases) {
        let mut socket = server.connect();
        socket.0.write_all(bytes).unwrap();
        assert_eq!(socket.receive_frame(), None, "{name}");
        assert_eq!(bystander.produce(&produce(None, b""), 12), Ok(offset), "{name}");
    }
}

#[test]
fn a_stalled_request_times_out() {
    let server = TestServer::start(&["--transfer-timeout-ms=20"]);
    let mut socket = server.connect();
    socket.0.write_all(&frame(&fetch(0), 12)[..20]).unwrap();
    assert_eq!(socket.receive_frame(), None);
}

#[test]
fn connections_are_limited() {
    let server = TestServer::start(&["--max-connections=1"]);
    let mut first = server.connect();
    assert!(first.is_waiting());
    assert_eq!(server.connect().receive_frame(), None);
    drop(first);
    eventually("a free connection", || {
        let mut socket = server.connect();
        socket.send(&fetch(0), 12);
        socket.receive_frame().is_some()
    });
}

/// Stalled connections would keep their memory for longer than the tests wait.
const NO_TIMEOUT: &str = "--transfer-timeout-ms=600000";

#[test]
fn half_sent_requests_are_charged_only_for_what_has_arrived() {
    let server = TestServer::start(&["--max-in-flight-bytes=4000000", NO_TIMEOUT]);
    let large = frame(&produce(None, &[0; 900_000]), 12);
    let mut stalled = [(); 50].map(|()| server.connect());
    stalled.iter_mut().for_each(|socket| socket.0.write_all(&large[..1000]).unwrap());
    assert!(stalled[49].is_waiting());
    assert_eq!(server.connect().produce(&produce(None, &[0; 20_000]), 12), Ok(0));
    stalled[0].0.write_all(&large[1000..]).unwrap();
    assert_eq!(stalled[0].receive::<ProduceRequest>(12).responses[0].partition_responses[0].base_offset, 1);
}

#[test]
fn a_stalled_request_is_closed_only_when_others_need_its_memory() {
    let server = TestServer::start(&["--max-in-flight-bytes=10000", NO_TIMEOUT]);
    let (mut stalled, large) = ([server.connect(), server.connect()], produce(None, &[0; 20_000]));
    // One takes the memory for partial requests, and the other that for whole ones.
    stalled.iter_mut().for_each(|socket| socket.0.write_all(&frame(&large, 12)[..20]).unwrap());
    assert!((0..2).all(|_| stalled.iter_mut().all(|socket| socket.is_waiting())));
    assert_eq!(server.connect().produce(&produce(None, b"small"), 12), Ok(0));
    assert!(stalled.iter_mut().all(|socket| socket.is_waiting()));
    assert_eq!(server.connect().produce(&large, 12), Ok(1));
    assert!(stalled.iter_mut().any(|socket| !socket.is_waiting()));
}

#[test]
fn a_pause_within_a_request_is_tolerated_while_whole_requests_wait() {
    let server = TestServer::start(&["--max-in-flight-bytes=4000000", NO_TIMEOUT]);
    let (small, large) = (frame(&produce(None, &[0; 20_000]), 12), frame(&produce(None, &[0; 900_000]), 12));
    let (mut pausing, mut others) = (server.connect(), [(); 2].map(|()| server.connect()));
    pausing.0.write_all(&small[..1000]).unwrap();
    assert!(pausing.is_waiting());
    // One takes the memory for whole requests, and is closed because the other waits for it.
    others.iter_mut().for_each(|socket| socket.0.write_all(&large[..66_000]).unwrap());
    eventually("a closed connection", || !others.iter_mut().all(Socket::is_waiting));
    pausing.0.write_all(&small[1000..]).unwrap();
    assert_eq!(pausing.receive::<ProduceRequest>(12).responses[0].partition_responses[0].error_code, 0);
}

#[test]
fn a_whole_request_does_not_queue_behind_every_stalled_one() {
    let server = TestServer::start(&["--max-in-flight-bytes=7000000", NO_TIMEOUT]);
    let (large, mut stalled) =
        (frame(&produce(None, &[0; 900_000]), 12), [(); 50].map(|()| server.connect()));
    // Each outgrows its share of the memory for partial requests.
    stalled.iter_mut().for_each(|socket| socket.0.write_all(&large[..66_000]).unwrap());
    assert!(server.connect().is_waiting());
    assert_eq!(server.connect().produce(&produce(None, &[0; 20_000]), 12), Ok(0));
    assert!(stalled.iter_mut().any(Socket::is_waiting));
}

#[test]
fn paused_consumers_cannot_keep_the_memory_for_responses() {
    let server = TestServer::start(&["--max-in-flight-bytes=500000", NO_TIMEOUT]);
    let mut socket = server.connect();
    assert_eq!(socket.produce(&produce(None, &[7; 900_000]), 12), Ok(0));
    let mut paused = [(); 3].map(|()| server.connect());
    // More responses than the socket buffers hold.
    paused.iter_mut().for_each(|socket| socket.0.write_all(&frame(&fetch(0), 12).repeat(100)).unwrap());
    assert!(server.connect().is_waiting());
    for _ in 0..20 {
        assert!(
            socket.call(&fetch(0), 12).responses[0].partitions[0].records.as_ref().unwrap().len() > 900_000
        );
    }
}

#[test]
fn new_transactional_ids_are_limited_in_length_and_number() {
    let server = TestServer::start(&["--max-transactional-id-bytes=5", "--max-transactional-ids=3"]);
    let mut socket = server.connect();
    let ids = ["a", "a", "a", "a", "sixth!", "fifth", "c", "d", "a", "c", "e"];
    assert_eq!(ids.map(|id| socket.call(&init(id), 5).error_code), [0, 0, 0, 0, 53, 0, 0, 53, 0, 0, 53]);
    assert_eq!(socket.call(&init("").with_transactional_id(None), 5).error_code, 0);
}

#[test]
fn long_polls_do_not_delay_large_requests() {
    let server = TestServer::start(&["--max-in-flight-bytes=8000"]);
    let mut poll = fetch(0).with_max_wait_ms(30_000).with_rack_id(text(&"r".repeat(5000)));
    poll.topics[0].partitions[0].partition = 1;
    let mut pollers = [server.connect(), server.connect()];
    pollers.iter_mut().for_each(|socket| socket.send(&poll, 12));
    // Only one of them fits in the memory for long polls.
    let mut waiting = || pollers.iter_mut().map(|socket| usize::from(socket.is_waiting())).sum::<usize>();
    eventually("an early response", || waiting() == 1);
    assert_eq!(server.connect().produce(&produce(None, &[0; 20_000]), 12), Ok(0));
    assert_eq!(waiting(), 1);
}

#[test]
fn producers_without_acks_cannot_outrun_replication() {
    let server = TestServer::start(&["--max-in-flight-bytes=10000", "--raft-entry-bytes=1"]);
    let mut socket = server.connect();
    socket.0.write_all(&frame(&produce(None, &[0; 1000]).with_acks(0), 12).repeat(100)).unwrap();
    let replicated = socket.call(&list_offsets(-1), 7).topics[0].partitions[0].offset;
    assert!(replicated >= 90, "{replicated}");
}

#[test]
fn growing_a_topic_counts_towards_the_partition_limit_and_deleting_it_frees_them() {
    let server = TestServer::start(&["--max-partitions=5"]);
    let mut socket = server.connect();
    let codes = [i32::MAX, 5, 4]
        .map(|count| socket.call(&create_partitions("orders", count), 3).results[0].error_code);
    assert_eq!(codes, [44, 44, 0]);
    let results = socket.call(&delete_topics(&["missing", "orders"]), 5).responses;
    assert_eq!([results[0].error_code, results[1].error_code], [3, 0]);
    assert_eq!(socket.call(&create_topic("next", 4, 1, ("retention.ms", "-1")), 7).topics[0].error_code, 0);
}

#[test]
fn writes_and_metadata_continue_while_a_topic_is_created() {
    let gate = Arc::new(Mutex::new(()));
    let held = Arc::clone(&gate);
    let storage = hooked(Arc::new(FileSystem), move |call, path| {
        if call == "create_dir" && path.ends_with("new-1") {
            drop(held.lock());
        }
        Ok(())
    });
    let options = Store::options().storage(storage).set("redrive.hold.max.ms", 60_000);
    let server = TestServer::with_store(options, &[]);
    let mut admin = server.connect();
    let mut socket = server.connect();

    let closed = gate.lock();
    admin.send(&create_topic("new", 150, 1, ("retention.ms", "-1")), 7);
    eventually("the first partition", || server.dir.path().join("new-0").exists());
    assert_eq!(socket.produce(&produce(None, b""), 12), Ok(0));
    assert_eq!(socket.call(&metadata(&["orders"]), 12).topics[0].partitions.len(), 2);
    assert!(!server.dir.path().join("new-1").exists());
    drop(closed);

    // Metadata for the new topic waits for all of its partitions.
    let new = metadata(&["new"]).with_allow_auto_topic_creation(false);
    assert_eq!(socket.call(&new, 12).topics[0].partitions.len(), 150);
    admin.receive_frame();
}

#[test]
fn abandoned_requests_cannot_exceed_the_partition_limit() {
    let server = TestServer::start(&["--max-partitions=7"]);
    let create = |name: u8| create_topic(&name.to_string(), 4, 1, ("retention.ms", "-1"));
    (0..10).for_each(|name| server.connect().send(&create(name), 6));
    let mut socket = server.connect();
    socket.call(&create(10), 6);
    // Once this write is acknowledged, all earlier proposals are applied.
    assert_eq!(socket.produce(&produce(None, b""), 12), Ok(0));
    assert_eq!(socket.call(&metadata(&[]), 0).topics.len(), 3);
}

fn mutate(rng: &mut Rng, request: &mut Vec<u8>) {
    const EXTREMES: [&[u8]; 5] =
        [&[0; 4], &[0xff; 8], b"\x7f\xff\xff\xff\xff\xff\xff\xff", b"\x80\0\0\0", b"\xff\xff\xff\xff\x0f"];
    let position = rng.below(request.len() as u64) as usize;
    match rng.below(8) {
        0 => request.truncate(position + 1),
        1 => request.insert(position, rng.draw() as u8),
        2..5 => request[position] ^= 1 << rng.below(8),
        _ => request[position..]
            .iter_mut()
            .zip(*rng.pick(&EXTREMES))
            .take(1 << rng.below(4))
            .for_each(|(byte, new)| *byte = *new),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mutated_requests_are_answered_or_refused() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(config(&dir, &["--max-partitions=8"]), Store::options()).await.unwrap();
    let (samples, mut rng, mut answered, mut refused) = (samples(), Rng::new(1), 0, 0);
    for sample in &samples {
        server.respond(sample.clone()).await.unwrap();
    }
    for _ in 0..scaled(4000, 200_000) {
        let mut request = rng.pick(&samples).to_vec();
        (0..=rng.below(3)).for_each(|_| mutate(&mut rng, &mut request));
        // The timeout ends long polls.
        match tokio::time::timeout(Duration::from_millis(10), server.respond(request.clone().into())).await {
            Ok(Ok(response)) => {
                assert!(response.is_empty() || response[4..8] == request[4..8], "{request:?}");
                answered += 1;
            }
            Ok(Err(error)) => {
                assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}: {request:?}");
                refused += 1;
            }
            Err(_) => {}
        }
    }
    assert!(answered > 300 && refused > 300, "{answered} answered, {refused} refused");
    server.run(async {}).await.unwrap();
    Server::start(config(&dir, &[]), Store::options()).await.unwrap().run(async {}).await.unwrap();
}
