//! The broker level of `Store`: a leader and a follower in one process. Leadership moves in the middle of a
//! transaction, and the client commits it on the other replica.
//!
//! `cargo run --example broker`

use std::thread;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::{
    Broker, Clock, Durability, FetchLimits, InitProducerIdRequest, Isolation::ReadCommitted, Offset,
    ProducerIdAndEpoch, ReadUpTo, Store, SystemClock, TopicConfig, TransactionVersion::V2, block_on,
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const ID: &[u8] = b"billing";
const FETCH_BYTES_MAX: u32 = 1 << 20;
const TRANSACTION_TIMEOUT_MS: i32 = 60_000;

/// Copies new batches to the follower, then acknowledges them. A real broker does this over the network, woken by
/// `StoreOptions::on_append`.
fn replicate(leader: &Broker, follower: &Broker) -> Result {
    for (from, to) in leader.partitions().iter().zip(follower.partitions()) {
        let start = to.offsets().log_end_offset;
        let at_least_one_batch = true;
        let read = from.log().read(start, FETCH_BYTES_MAX, ReadUpTo::LogEnd, at_least_one_batch)?;
        to.append_as_follower(&read.bytes)?;
        let replicated = to.offsets().log_end_offset;
        to.set_high_watermark(replicated)?;
        from.set_high_watermark(replicated)?;
    }
    Ok(())
}

/// Elects `leader`, and replicates while `client` runs.
fn lead<T: Send>(
    leader: &Broker,
    follower: &Broker,
    epoch: i32,
    client: impl Future<Output = Result<T>> + Send,
) -> Result<T> {
    for (new, old) in leader.partitions().iter().zip(follower.partitions()) {
        old.become_follower()?;
        old.truncate_to(new.offsets().log_end_offset)?;
        new.become_leader(epoch)?;
    }
    thread::scope(|scope| {
        let client = scope.spawn(|| block_on(client));
        while !client.is_finished() {
            replicate(leader, follower)?;
            thread::yield_now();
        }
        client.join().map_err(|_| "the client panicked")?
    })
}

async fn produce(broker: &Broker) -> Result<ProducerIdAndEpoch> {
    let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
    let producer = broker.init_producer_id(Some(ID), &request).await?;

    let base_sequence = 0;
    let mut batch = BatchBuilder::new(Offset(0));
    batch.producer(producer.producer_id, producer.producer_epoch, base_sequence).transactional();
    batch.push(&NewRecord {
        timestamp: SystemClock.now_ms(),
        value: Some(b"12 apples"),
        ..NewRecord::default()
    })?;

    let ack = broker.append(&broker.partition("orders", 0)?, &mut batch.build()?, Some((ID, V2))).await?;
    println!("first broker: offset {} is replicated", ack.await?.first_offset);
    Ok(producer)
}

async fn commit_and_fetch(broker: &Broker, producer: ProducerIdAndEpoch) -> Result {
    let committed = true;
    broker.end_transaction(ID, producer, committed, V2).await?;

    let orders = broker.partition("orders", 0)?;
    orders.wait_for(Offset(0), ReadCommitted).await?;
    let mut records = orders.fetch(Offset(0), &FetchLimits::default(), ReadCommitted)?.records();
    let value = records.next()?.and_then(|record| record.value).ok_or("the record is missing")?;
    println!("second broker: committed {:?}", String::from_utf8_lossy(value));
    Ok(())
}

fn main() -> Result {
    let dir = tempfile::tempdir()?;
    let options = Store::options().replicated().durability(Durability::PageCache);
    let first = options.clone().open(dir.path().join("a"))?;
    let second = options.open(dir.path().join("b"))?;
    let orders = first.topic("orders", TopicConfig::partitions(1))?;
    second.topic("orders", orders.config())?;

    let first = first.broker();
    let second = second.broker();
    let producer = lead(&first, &second, 0, produce(&first))?;
    lead(&second, &first, 1, commit_and_fetch(&second, producer))
}
