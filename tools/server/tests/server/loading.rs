//! Requests during a load window.

use std::num::NonZero;
use std::sync::{Arc, mpsc};

use kafka_protocol::messages::{InitProducerIdRequest, ListTransactionsRequest, MetadataRequest, ProducerId};
use parking_lot::Mutex;
use redrive::Store;
use redrive::coordinator::CoordinatorObserver;
use redrive::transaction_log::partition_for;

use crate::harness::{TIMEOUT, TestServer};
use crate::requests::*;

/// More partitions than a store loads at once.
const PARTITIONS: NonZero<u32> = NonZero::new(20).unwrap();

/// Reports each loader thread's first partition, and stops the thread until the gate is dropped.
struct Gate(Mutex<mpsc::Receiver<()>>, mpsc::Sender<i32>);

impl CoordinatorObserver for Gate {
    fn served(&self, partition: i32, _: i32) {
        let _ = self.1.send(partition);
        let _ = self.0.lock().recv();
    }
}

/// Returns a server, its gate, and an id on a partition that is not loaded.
fn loading(hold_ms: u32) -> (TestServer, mpsc::Sender<()>, String) {
    let (gate, receiver) = mpsc::channel();
    let store = Store::options()
        .set("transaction.state.log.num.partitions", PARTITIONS)
        .set("redrive.hold.max.ms", hold_ms);
    let (sender, served) = mpsc::channel();
    let server = TestServer::with_store(store.observer(Arc::new(Gate(receiver.into(), sender))), &[]);
    // The store has a loader for each core, within these bounds. A free one would take a held request's partition first.
    let loaders = std::thread::available_parallelism().unwrap().get().clamp(2, 16);
    let served = Vec::from_iter((0..loaders).map(|_| served.recv_timeout(TIMEOUT)));
    let id = (0..100)
        .map(|number| format!("id-{number}"))
        .find(|id| !served.contains(&Ok(partition_for(id.as_bytes(), PARTITIONS))));
    (server, gate, id.unwrap())
}

#[test]
fn held_requests_are_answered_in_order_after_the_load() {
    let (server, gate, id) = loading(100_000);
    let (mut producer, mut admin) = (server.connect(), server.connect());
    producer.send(&init(&id), 5);
    producer.send(&metadata(&["orders"]), 9);
    admin.send(&ListTransactionsRequest::default(), 2);
    assert_eq!(server.connect().produce(&produce(None, b"unaffected"), 12), Ok(0));
    assert!(producer.is_waiting() && admin.is_waiting());
    drop(gate);
    assert_eq!(producer.receive::<InitProducerIdRequest>(5).error_code, 0);
    assert_eq!(producer.receive::<MetadataRequest>(9).topics.len(), 1);
    assert_eq!(admin.receive::<ListTransactionsRequest>(2).error_code, 0);
}

#[test]
fn a_held_request_is_dropped_when_its_client_leaves() {
    let (server, gate, id) = loading(100_000);
    let mut socket = server.connect();
    socket.send(&init(&id), 5);
    socket.0.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(socket.receive_frame(), None);
    drop(gate);
    assert_eq!(server.connect().call(&describe(&id), 0).transaction_states[0].error_code, 105);
}

#[test]
fn a_long_load_is_reported() {
    let (server, _gate, id) = loading(20);
    let (mut socket, producer) = (server.connect(), (ProducerId(0), 0));
    let response = socket.call(&init(&id), 5);
    assert_eq!((response.error_code, response.producer_id.0, response.producer_epoch), (14, -1, -1));
    assert_eq!(socket.call(&commit(producer).with_transactional_id(text(&id)), 5).error_code, 14);
    assert_eq!(socket.call(&describe(&id), 0).transaction_states[0].error_code, 14);
    assert_eq!(socket.call(&ListTransactionsRequest::default(), 2).error_code, 14);
    assert_eq!(
        socket.produce(&produce(Some(producer), b"").with_transactional_id(Some(text(&id))), 12),
        Err(19)
    );
}
