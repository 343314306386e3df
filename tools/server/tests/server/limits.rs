//! Malformed requests and resource limits.
//!
//! `--max-in-flight-bytes` sizes separate budgets of memory: for partial requests, whole requests, long polls and
//! responses. The tests exhaust one budget with slow clients, and check that other clients are still served.
//!
//! A large request arrives in parts, which are charged to the budget for partial requests. Once it is complete, or is
//! refused a part, it is charged in full to the budget for whole requests. A stalled connection is closed when another
//! waits for its budget. The server's `transfer.rs` has these rules.
//!
//! Partial requests and whole requests each have a budget of `--max-in-flight-bytes`:
//!
//! - A request of up to 4 KiB uses neither.
//! - A larger one first takes a *part* of up to 64 KiB from the budget for partial requests. A further part may take at
//!   most 1/32 of that budget, and less as it fills. So 4 MB is too little for a second part of 192 KiB.
//! - Once it has arrived or is refused a part, it reserves its size plus that of its largest decoded form in the budget
//!   for whole requests. A reservation is capped at the whole budget.

use std::io::Write;
use std::sync::{Arc, Mutex};

use kafka_protocol::ResponseError::{
    PolicyViolation, TransactionalIdAuthorizationFailed, UnknownTopicOrPartition,
};
use kafka_protocol::messages::ProduceRequest;
use redrive::Store;
use redrive::io::FileSystem;
use redrive_tests::harness::hooked::hooked;

use crate::harness::{Socket, TestServer, encode, eventually};
use crate::outcome::{HasOutcome, outcome_of};
use crate::requests::*;
use crate::versions::{
    CREATE_TOPICS_WITHOUT_IDS, FETCH_WITH_TOPIC_IDS, METADATA_OLDEST, METADATA_WITH_NULL_TOPICS,
};

#[test]
fn a_bad_request_closes_only_its_connection() {
    let server = TestServer::start(&["--max-request-bytes=100000"]);
    let mut bystander = server.connect();

    // A frame starts with its size (4 bytes), API key (2), version (2), correlation id (4) and client id length (2).
    // API 3 is Metadata, whose body starts with the number of topics.
    let cases: [(&str, &[u8]); 8] = [
        ("negative size", b"\xff\xff\xff\xff"),
        ("size above the limit", &100_001_u32.to_be_bytes()),
        ("no header", b"\0\0\0\0"),
        ("unknown API", b"\0\0\0\x0a\x03\xe7\0\0\0\0\0\0\0\0"),
        ("unsupported version", &frame(&fetch(0), FETCH_WITH_TOPIC_IDS)),
        ("no body", b"\0\0\0\x0a\0\x03\0\x01\0\0\0\0\0\0"),
        ("huge array", b"\0\0\0\x0e\0\x03\0\x01\0\0\0\0\0\0\x7f\xff\xff\xff"),
        ("too many fields", &frame(&metadata(&vec![""; 20_000]), METADATA_WITH_NULL_TOPICS)),
    ];

    for (offset, (name, bytes)) in (0..).zip(cases) {
        let mut socket = server.connect();
        socket.0.write_all(bytes).unwrap();
        assert_eq!(socket.receive_frame(), None, "{name}");
        assert_eq!(bystander.produce(&produce(None, b"")), Ok(offset), "{name}");
    }
}

#[test]
fn a_stalled_request_times_out() {
    let server = TestServer::start(&["--transfer-timeout-ms=20"]);
    let mut socket = server.connect();
    socket.0.write_all(&encode(&fetch(0))[..20]).unwrap();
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
        socket.send(&fetch(0));
        socket.receive_frame().is_some()
    });
}

/// Slightly more than the 64 KiB of a request's first part, so that the server needs more memory for the request.
const BEYOND_FIRST_PART: usize = 66_000;

/// Stalled connections would keep their memory for longer than the tests wait.
const NO_TIMEOUT: &str = "--transfer-timeout-ms=600000";

#[test]
fn half_sent_requests_are_charged_only_for_what_has_arrived() {
    let server = TestServer::start(&["--max-in-flight-bytes=4000000", NO_TIMEOUT]);
    let large = encode(&produce(None, &[0; 900_000]));

    // In full, these requests would need 45 MB. Their first parts fit in the budget.
    let mut stalled = [(); 50].map(|()| server.connect());
    for socket in &mut stalled {
        socket.0.write_all(&large[..1000]).unwrap();
    }
    assert!(stalled[49].is_waiting());

    assert_eq!(server.connect().produce(&produce(None, &[0; 20_000])), Ok(0));

    // A stalled request can still finish.
    stalled[0].0.write_all(&large[1000..]).unwrap();
    let finished = stalled[0].receive::<ProduceRequest>();
    assert_eq!(finished.responses[0].partition_responses[0].base_offset, 1);
}

#[test]
fn a_stalled_request_is_closed_only_when_others_need_its_memory() {
    let server = TestServer::start(&["--max-in-flight-bytes=10000", NO_TIMEOUT]);
    let mut stalled = [server.connect(), server.connect()];
    let large = produce(None, &[0; 20_000]);

    // One takes the memory for partial requests, and the other that for whole ones.
    for socket in &mut stalled {
        socket.0.write_all(&encode(&large)[..20]).unwrap();
    }
    // Each check takes 100 ms. The four checks and the two below outlast the 500 ms for which a transfer may stall.
    for _ in 0..2 {
        assert!(stalled.iter_mut().all(Socket::is_waiting));
    }

    // A small request needs none of their memory.
    assert_eq!(server.connect().produce(&produce(None, b"small")), Ok(0));
    assert!(stalled.iter_mut().all(Socket::is_waiting));

    // A large request does.
    assert_eq!(server.connect().produce(&large), Ok(1));
    assert!(stalled.iter_mut().any(|socket| !socket.is_waiting()));
}

#[test]
fn a_pause_within_a_request_is_tolerated_while_whole_requests_wait() {
    let server = TestServer::start(&["--max-in-flight-bytes=4000000", NO_TIMEOUT]);
    let small = encode(&produce(None, &[0; 20_000]));
    let large = encode(&produce(None, &[0; 900_000]));
    let mut pausing = server.connect();
    let mut others = [(); 2].map(|()| server.connect());

    pausing.0.write_all(&small[..1000]).unwrap();
    assert!(pausing.is_waiting());

    // One takes the memory for whole requests, and is closed because the other waits for it.
    for socket in &mut others {
        socket.0.write_all(&large[..BEYOND_FIRST_PART]).unwrap();
    }
    eventually("a closed connection", || !others.iter_mut().all(Socket::is_waiting));

    // The paused request holds only a part, for which no other request has waited.
    pausing.0.write_all(&small[1000..]).unwrap();
    assert_eq!(pausing.receive::<ProduceRequest>().outcome(), Ok(()));
}

#[test]
fn a_whole_request_does_not_queue_behind_every_stalled_one() {
    let server = TestServer::start(&["--max-in-flight-bytes=7000000", NO_TIMEOUT]);
    let large = encode(&produce(None, &[0; 900_000]));
    let mut stalled = [(); 50].map(|()| server.connect());

    // Each outgrows its share of the memory for partial requests.
    for socket in &mut stalled {
        socket.0.write_all(&large[..BEYOND_FIRST_PART]).unwrap();
    }
    // This wait gives the server time to read those requests.
    assert!(server.connect().is_waiting());

    // The whole request is answered before all stalled ones have been closed.
    assert_eq!(server.connect().produce(&produce(None, &[0; 20_000])), Ok(0));
    assert!(stalled.iter_mut().any(Socket::is_waiting));
}

#[test]
fn paused_consumers_cannot_keep_the_memory_for_responses() {
    let server = TestServer::start(&["--max-in-flight-bytes=500000", NO_TIMEOUT]);
    let mut socket = server.connect();
    assert_eq!(socket.produce(&produce(None, &[7; 900_000])), Ok(0));

    let mut paused = [(); 3].map(|()| server.connect());
    // Each consumer asks for more responses than the socket buffers hold, and reads none.
    for socket in &mut paused {
        socket.0.write_all(&encode(&fetch(0)).repeat(100)).unwrap();
    }
    // This wait gives the server time to read those requests.
    assert!(server.connect().is_waiting());

    for _ in 0..20 {
        let response = socket.ask(&fetch(0));
        let records = response.responses[0].partitions[0].records.as_ref().unwrap();
        assert!(records.len() > 900_000);
    }
}

#[test]
fn new_transactional_ids_are_limited_in_length_and_number() {
    let server = TestServer::start(&["--max-transactional-id-bytes=5", "--max-transactional-ids=3"]);
    let mut socket = server.connect();
    let mut init_id = |id| socket.ask(&init(id)).outcome();

    // An id counts once, however often it is used.
    for _ in 0..4 {
        assert_eq!(init_id("a"), Ok(()));
    }

    // The second id may have five bytes, but not six.
    assert_eq!(init_id("sixth!"), Err(TransactionalIdAuthorizationFailed));
    assert_eq!(init_id("fifth"), Ok(()));

    // After the third id, only known ids are accepted.
    assert_eq!(init_id("c"), Ok(()));
    assert_eq!(init_id("d"), Err(TransactionalIdAuthorizationFailed));
    assert_eq!(init_id("a"), Ok(()));
    assert_eq!(init_id("c"), Ok(()));
    assert_eq!(init_id("e"), Err(TransactionalIdAuthorizationFailed));

    // A producer without an id is not limited.
    assert_eq!(socket.ask(&init("").with_transactional_id(None)).outcome(), Ok(()));
}

#[test]
fn long_polls_do_not_delay_large_requests() {
    let server = TestServer::start(&["--max-in-flight-bytes=8000"]);

    // The rack id makes the request large. Partition 1 stays empty, so no record ends the wait.
    let mut poll = fetch(0).with_max_wait_ms(30_000).with_rack_id(text(&"r".repeat(5000)));
    poll.topics[0].partitions[0].partition = 1;

    let mut pollers = [server.connect(), server.connect()];
    for socket in &mut pollers {
        socket.send(&poll);
    }
    // Only one of them fits in the memory for long polls.
    let mut waiting = || pollers.iter_mut().map(|socket| usize::from(socket.is_waiting())).sum::<usize>();
    eventually("an early response", || waiting() == 1);

    assert_eq!(server.connect().produce(&produce(None, &[0; 20_000])), Ok(0));
    assert_eq!(waiting(), 1);
}

#[test]
fn producers_without_acks_cannot_outrun_replication() {
    let server = TestServer::start(&["--max-in-flight-bytes=10000", "--raft-entry-bytes=1"]);
    let mut socket = server.connect();

    // The memory holds at most ten of these requests, so the rest are replicated before the next request is read.
    let request = encode(&produce(None, &[0; 1000]).with_acks(0));
    socket.0.write_all(&request.repeat(100)).unwrap();
    let replicated = socket.offset_for(LATEST);
    assert!(replicated >= 90, "{replicated}");
}

#[test]
fn growing_a_topic_counts_towards_the_partition_limit_and_deleting_it_frees_them() {
    let server = TestServer::start(&["--max-partitions=5"]);
    let mut socket = server.connect();

    // The transaction log takes one of the five partitions.
    assert_eq!(socket.ask(&create_partitions("orders", i32::MAX)).outcome(), Err(PolicyViolation));
    assert_eq!(socket.ask(&create_partitions("orders", 5)).outcome(), Err(PolicyViolation));
    assert_eq!(socket.ask(&create_partitions("orders", 4)).outcome(), Ok(()));

    let results = socket.ask(&delete_topics(&["missing", "orders"])).responses;
    assert_eq!(outcome_of(results[0].error_code), Err(UnknownTopicOrPartition));
    assert_eq!(outcome_of(results[1].error_code), Ok(()));
    assert_eq!(socket.ask(&create_topic("next", 4, 1, KEEP_FOREVER)).outcome(), Ok(()));
}

#[test]
fn writes_and_metadata_continue_while_a_topic_is_created() {
    // While the test holds the gate, the creation is stuck at the topic's second partition.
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
    admin.send(&create_topic("new", 150, 1, KEEP_FOREVER));
    eventually("the first partition", || server.dir.path().join("new-0").exists());
    assert_eq!(socket.produce(&produce(None, b"")), Ok(0));
    assert_eq!(socket.ask(&metadata(&["orders"])).topics[0].partitions.len(), 2);
    assert!(!server.dir.path().join("new-1").exists());
    drop(closed);

    // Metadata for the new topic waits for all of its partitions.
    let new = metadata(&["new"]).with_allow_auto_topic_creation(false);
    assert_eq!(socket.ask(&new).topics[0].partitions.len(), 150);
    admin.receive_frame();
}

#[test]
fn abandoned_requests_cannot_exceed_the_partition_limit() {
    let server = TestServer::start(&["--max-partitions=7"]);
    let create = |name: u8| create_topic(&name.to_string(), 4, 1, KEEP_FOREVER);

    // The node's two topics have three partitions in all, so only one more topic fits. Ten clients ask for one, and
    // disconnect at once.
    for name in 0..10 {
        server.connect().send_at(&create(name), CREATE_TOPICS_WITHOUT_IDS);
    }
    let mut socket = server.connect();
    socket.call(&create(10), CREATE_TOPICS_WITHOUT_IDS);

    // Once this write is acknowledged, all earlier proposals are applied.
    assert_eq!(socket.produce(&produce(None, b"")), Ok(0));
    assert_eq!(socket.call(&metadata(&[]), METADATA_OLDEST).topics.len(), 3);
}
