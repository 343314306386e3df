//! A commit does not wait for the open transaction of a broker client.

use std::pin::pin;
use std::task::Poll;
use std::thread;

use redrive::coordinator::InitProducerIdRequest;
use redrive::store::Store;
use redrive::{PartitionSet, TransactionVersion};

use super::support::{
    COMMIT, Outcome, append_as_client, batch, clock, eventually, in_memory, poll_once, values, with_orders,
};

/// Raises every high watermark to the end of its log, as followers would.
fn replicate(store: &Store) {
    for partition in store.broker().partitions() {
        partition.set_high_watermark(partition.offsets().log_end_offset).expect("a leader");
    }
}

/// Replicates until the call has ended.
pub(super) fn replicated<F: Future>(store: &Store, call: F) -> F::Output {
    let mut call = pin!(call);
    let mut output = None;
    eventually(|| {
        replicate(store);
        if let Poll::Ready(result) = poll_once(call.as_mut()) {
            output = Some(result);
        }
        output.is_some()
    });
    output.expect("the call has ended")
}

#[test]
fn a_commit_at_the_log_start_ends_although_a_transaction_with_deleted_records_is_open() -> Outcome {
    const CLIENT: &[u8] = b"client";
    const VERSION: TransactionVersion = TransactionVersion::V2;
    const LEADER_EPOCH: i32 = 1;
    // The clock stands still, so the client's transaction never times out.
    let options = in_memory().clock(clock()).set("transaction.state.log.num.partitions", 1).replicated();
    let (store, orders) = with_orders(options)?;
    let broker = store.broker();
    for partition in broker.partitions() {
        partition.become_leader(LEADER_EPOCH)?;
    }
    let producer = replicated(&store, store.producer_async("own"))?;

    let client =
        replicated(&store, broker.init_producer_id(Some(CLIENT), &InitProducerIdRequest::new(60_000)))?;
    let partitions = PartitionSet::from_iter([("orders", 0)]);
    replicated(&store, broker.add_partitions(CLIENT, client, &partitions, VERSION))?;
    let partition = broker.partition("orders", 0)?;
    let mut records = batch(client, "key", "deleted");
    thread::scope(|scope| {
        let append = scope.spawn(|| {
            append_as_client(&broker, &partition, &mut records, CLIENT, VERSION).expect("an append")
        });
        eventually(|| {
            replicate(&store);
            append.is_finished()
        });
    });
    orders.delete_records(0, 1)?;

    let mut transaction = producer.begin()?;
    transaction.send(&orders, 0, "key", "own")?;
    replicated(&store, transaction.commit_async())?;

    // The client's transaction hides the record until it ends.
    assert!(values(&orders, 0).is_empty());
    replicated(&store, broker.end_transaction(CLIENT, client, COMMIT, VERSION))?;
    eventually(|| {
        replicate(&store);
        values(&orders, 0) == ["own"]
    });
    Ok(())
}
