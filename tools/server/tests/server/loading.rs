//! Requests while the transaction coordinator loads its partitions. The server *holds* such a request: it delays the
//! answer until the load ends, for up to `redrive.hold.max.ms`.

use std::num::NonZero;
use std::pin::pin;
use std::sync::{Arc, mpsc};

use futures_util::FutureExt;
use kafka_protocol::ResponseError::{
    ConcurrentTransactions, CoordinatorLoadInProgress, NotEnoughReplicas, TransactionalIdNotFound,
};
use kafka_protocol::messages::{InitProducerIdRequest, ListTransactionsRequest, MetadataRequest};
use parking_lot::Mutex;
use redrive::coordinator::CoordinatorObserver;
use redrive::transaction_log::partition_for;
use redrive::{Store, StoreOptions};
use redrive_tests::scale::scratch_dir;

use crate::harness::{TIMEOUT, TestServer, respond};
use crate::outcome::HasOutcome;
use crate::requests::*;
use crate::versions::{INIT_PRODUCER_ID_WITH_FENCED, METADATA_WITHOUT_TOPIC_IDS};

/// More partitions than a store loads at once.
const PARTITIONS: NonZero<u32> = NonZero::new(20).unwrap();

/// Stops each loader thread after its first partition.
struct StopLoaders {
    /// Gets the partition that a thread has loaded.
    served: mpsc::Sender<i32>,
    /// Blocks the threads until its sender is dropped.
    gate: Mutex<mpsc::Receiver<()>>,
}

impl CoordinatorObserver for StopLoaders {
    fn served(&self, partition: i32, _: i32) {
        let _ = self.served.send(partition);
        let _ = self.gate.lock().recv();
    }
}

/// Returns a store's options with [`StopLoaders`], the sender of its gate, and the receiver of its partitions.
fn stop_loaders(hold_ms: u32) -> (StoreOptions, mpsc::Sender<()>, mpsc::Receiver<i32>) {
    let (gate, gate_receiver) = mpsc::channel();
    let (served_sender, served) = mpsc::channel();
    let store = Store::options()
        .set("transaction.state.log.num.partitions", PARTITIONS)
        .set("redrive.hold.max.ms", hold_ms)
        .observer(Arc::new(StopLoaders { served: served_sender, gate: gate_receiver.into() }));
    (store, gate, served)
}

/// Waits until all loaders have stopped, because a free one would take a held request's partition first. Returns the
/// partitions that they have loaded.
fn wait_for_loaders(served: &mpsc::Receiver<i32>) -> Vec<i32> {
    // The store has a loader for each core, within these bounds.
    let loaders = std::thread::available_parallelism().unwrap().get().clamp(2, 16);
    (0..loaders).map(|_| served.recv_timeout(TIMEOUT).unwrap()).collect()
}

/// A transactional id whose partition meets a condition.
fn id_where(is_wanted: impl Fn(i32) -> bool) -> String {
    let mut ids = (0..1000).map(|number| format!("id-{number}"));
    ids.find(|id| is_wanted(partition_for(id.as_bytes(), PARTITIONS))).unwrap()
}

/// A server that is stuck in its load.
struct Loading {
    /// The load continues when this is dropped. It is the first field, because a shutdown waits for the loaders.
    gate: Option<mpsc::Sender<()>>,
    server: TestServer,
    /// A transactional id whose partition is not loaded.
    id: String,
}

impl Loading {
    fn with_hold_ms(hold_ms: u32) -> Self {
        let (store, gate, served) = stop_loaders(hold_ms);
        let server = TestServer::with_store(store, &[]);
        let served = wait_for_loaders(&served);
        Self { gate: Some(gate), server, id: id_where(|partition| !served.contains(&partition)) }
    }

    fn resume(&mut self) {
        self.gate = None;
    }
}

#[test]
fn held_requests_are_answered_in_order_after_the_load() {
    let mut loading = Loading::with_hold_ms(100_000);
    let mut producer = loading.server.connect();
    let mut admin = loading.server.connect();

    // Metadata needs no coordinator, but follows a held request on its connection.
    producer.send(&init(&loading.id));
    producer.send_at(&metadata(&["orders"]), METADATA_WITHOUT_TOPIC_IDS);
    admin.send(&ListTransactionsRequest::default());
    assert_eq!(loading.server.connect().produce(&produce(None, b"unaffected")), Ok(0));
    assert!(producer.is_waiting());
    assert!(admin.is_waiting());

    loading.resume();
    assert_eq!(producer.receive::<InitProducerIdRequest>().outcome(), Ok(()));
    assert_eq!(producer.receive_at::<MetadataRequest>(METADATA_WITHOUT_TOPIC_IDS).topics.len(), 1);
    assert_eq!(admin.receive::<ListTransactionsRequest>().outcome(), Ok(()));
}

#[test]
fn a_held_request_is_dropped_when_its_client_leaves() {
    let mut loading = Loading::with_hold_ms(100_000);
    let mut socket = loading.server.connect();

    socket.send(&init(&loading.id));
    socket.0.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(socket.receive_frame(), None);

    loading.resume();
    assert_eq!(loading.server.connect().ask(&describe(&loading.id)).outcome(), Err(TransactionalIdNotFound));
}

#[test]
fn an_init_that_waits_for_the_id_limit_does_not_fence_its_own_repetition() {
    let (store, gate, served) = stop_loaders(100_000);
    TestServer::in_dir_after(scratch_dir().unwrap(), store, &["--max-transactional-ids=2"], async |server| {
        let init_id = async |id| respond(server, &init(id), INIT_PRODUCER_ID_WITH_FENCED).await;
        let served = wait_for_loaders(&served);
        let loaded = id_where(|partition| served.contains(&partition));
        let loading = id_where(|partition| !served.contains(&partition));

        // After two records the limit may be reached, so the server looks the next id up, and waits for its load.
        for _ in 0..2 {
            assert_eq!(init_id(&loaded).await, Ok(()));
        }
        let mut abandoned = pin!(init_id(&loading));
        assert_eq!(abandoned.as_mut().now_or_never(), None);

        drop(gate);
        assert_eq!(init_id(&loading).await, Ok(()));
        assert_eq!(abandoned.await, Err(ConcurrentTransactions));
    });
}

#[test]
fn a_long_load_is_reported() {
    let loading = Loading::with_hold_ms(20);
    let id = &loading.id;
    let mut socket = loading.server.connect();

    let response = socket.ask(&init(id));
    assert_eq!(response.outcome(), Err(CoordinatorLoadInProgress));
    assert_eq!(response.producer_id.0, -1);
    assert_eq!(response.producer_epoch, -1);

    let producer = Identity::default();
    let end = commit(producer).with_transactional_id(text(id));
    assert_eq!(socket.ask(&end).outcome(), Err(CoordinatorLoadInProgress));
    assert_eq!(socket.ask(&describe(id)).outcome(), Err(CoordinatorLoadInProgress));
    assert_eq!(socket.ask(&ListTransactionsRequest::default()).outcome(), Err(CoordinatorLoadInProgress));

    // Clients expect no coordinator's error from Produce, so they get another that they retry.
    let write = produce(Some(producer), b"").with_transactional_id(Some(text(id)));
    assert_eq!(socket.produce(&write), Err(NotEnoughReplicas));
}
