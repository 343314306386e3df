//! Looks up the latest value of a key: `cargo run --example table`

use redrive::{Store, TopicConfig};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let store = Store::open(&dir)?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;
    let table = stock.table()?; // Loads the topic, and then follows it.

    let mut txn = store.producer("warehouse")?.begin()?;
    txn.put(&table, "apples", "12")?;
    txn.put(&table, "pears", "3")?;
    txn.remove(&table, "pears")?;
    txn.commit()?;

    let apples = table.get("apples")?.ok_or("no apples")?;
    println!("{} apples, {} key", str::from_utf8(&apples)?, table.len()?);
    Ok(store.close()?)
}
