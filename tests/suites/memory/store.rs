//! The memory of a buffered transaction.

use redrive::{Store, TopicConfig};

use crate::{ALLOCATOR, ran_in_child};

#[test]
fn a_full_transaction_uses_little_more_than_buffer_memory() -> Result<(), Box<dyn std::error::Error>> {
    const LIMIT: usize = 16 << 20;
    if ran_in_child() {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let store = Store::options().set("buffer.memory", LIMIT).open(&dir)?;
    let (topic, producer) = (store.topic("orders", TopicConfig::partitions(30))?, store.producer("p")?);
    for (partitions, size) in [(1, 1000), (30, 1000), (30, 530_000), (1, 530_000), (30, 270_000)] {
        let (value, before) = (vec![0; size], ALLOCATOR.current_usage());
        ALLOCATOR.reset_peak_usage();
        let mut txn = producer.begin()?;
        let sent =
            (0..).take_while(|number| txn.send(&topic, number % partitions, "key", &value).is_ok()).count();
        txn.commit()?;
        let peak = ALLOCATOR.peak_usage() - before;
        assert!(
            sent * size > LIMIT * 9 / 10 && peak < LIMIT * 5 / 4,
            "{partitions} × {size}: {sent} records, {peak} bytes"
        );
    }
    Ok(())
}
