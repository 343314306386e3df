//! Fetch responses that wait unread in their sockets.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::FetchRequest;
use redrive::io::FileSystem;
use redrive::{Offset, Store};
use redrive_tests::harness::log::{Fixture, NOW};
use redrive_tests::seccomp::as_system_service;
use redrive_wire::Client;
use tempfile::tempdir;

use crate::harness::{Socket, TestServer, eventually};
use crate::outcome::HasOutcome;
use crate::program::start;
use crate::requests::{delete_topics, fetch, produce};
use crate::versions::{FETCH_OLDEST, FETCH_WITH_LAST_FETCHED_EPOCH};

const SEGMENT: &str = "orders-0/00000000000000000000.log";
/// Two values of this size are enough for `sendfile`, and fit in a socket's receive buffer.
const VALUE_BYTES: usize = 26_000;

/// Returns a connection on which the whole response to a fetch of at least `bytes` has arrived.
fn unread_fetch(mut socket: Socket, bytes: usize) -> Socket {
    socket.send(&fetch(0));
    let mut peeked = vec![0; 2 * bytes];
    eventually("the response", || socket.0.peek(&mut peeked).unwrap() > bytes);
    socket
}

fn receive_records(socket: &mut Socket, version: i16) -> Bytes {
    socket.receive_at::<FetchRequest>(version).responses[0].partitions[0].records.clone().unwrap()
}

#[test]
fn a_response_that_exceeds_the_socket_buffers_outlasts_its_topic() {
    for version in [FETCH_OLDEST, FETCH_WITH_LAST_FETCHED_EPOCH] {
        let server = TestServer::in_dir(tempdir().unwrap(), Store::options(), &[]);
        let mut admin = server.connect();
        for offset in 0..10 {
            assert_eq!(admin.produce(&produce(None, &vec![offset as u8; 900_000])), Ok(offset));
        }
        let segment = fs::read(server.dir.path().join(SEGMENT)).unwrap();

        let mut everything = fetch(0);
        everything.topics[0].partitions[0].partition_max_bytes = i32::MAX;
        let mut consumer = server.connect();
        consumer.send_at(&everything, version);
        consumer.0.peek(&mut [0]).unwrap();
        assert_eq!(admin.ask(&delete_topics(&["orders"])).outcome(), Ok(()));

        assert!(receive_records(&mut consumer, version) == segment, "version {version}");
    }
}

#[test]
fn a_response_outlasts_a_kill_of_the_server_and_a_truncation_by_another_process() {
    let dir = tempdir().unwrap();
    // The filter also shows that a service may send files.
    let (process, [address, _]) = as_system_service(|| start(dir.path()));
    Client::new(&[address]).create_topic("orders", 1, 1, &[]).unwrap();
    let mut producer = Socket::connect(address);
    for offset in 0..2 {
        assert_eq!(producer.produce(&produce(None, &[7; VALUE_BYTES])), Ok(offset));
    }
    let segment = fs::read(dir.path().join(SEGMENT)).unwrap();
    let mut consumer = unread_fetch(Socket::connect(address), segment.len());

    drop(process);
    let partition = Fixture::on(Arc::new(FileSystem), dir.path().join("orders-0"));
    let (log, _) = partition.open_unclean(&Default::default());
    assert!(log.truncate_to(Offset(1), NOW).unwrap());

    assert!(receive_records(&mut consumer, FETCH_WITH_LAST_FETCHED_EPOCH) == segment);
}

/// Only a program that bypasses the engine can change sent bytes, and so show that they were not copied.
#[test]
#[ignore = "needs ext4, XFS or Btrfs; run by .ci/run external"]
fn the_records_in_a_socket_are_the_pages_of_the_segment() {
    let server = TestServer::in_dir(tempdir().unwrap(), Store::options(), &[]);
    assert_eq!(server.connect().produce(&produce(None, &[7; 2 * VALUE_BYTES])), Ok(0));
    let mut consumer = unread_fetch(server.connect(), 2 * VALUE_BYTES);

    let segment = File::options().write(true).open(server.dir.path().join(SEGMENT)).unwrap();
    segment.write_all_at(b"changed", 1000).unwrap();

    assert_eq!(&receive_records(&mut consumer, FETCH_WITH_LAST_FETCHED_EPOCH)[1000..1007], b"changed");
}
