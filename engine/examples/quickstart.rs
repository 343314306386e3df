//! Commits a transaction and reads it back: `cargo run --example quickstart`

use redrive::{Store, TopicConfig};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(&dir)?;
    let orders = store.topic("orders", TopicConfig::partitions(2).compacted())?;
    let producer = store.producer("billing")?; // Fences older producers with this id.

    let mut txn = producer.begin()?;
    txn.send(&orders, 0, "order-1", "12 apples")?;
    txn.send(&orders, 1, "order-2", "3 pears")?;
    txn.commit()?; // Durable and visible. Dropping the transaction aborts it.

    for record in orders.read_committed(0, ..)? {
        println!("{:?}", record?);
    }
    Ok(store.close()?)
}
