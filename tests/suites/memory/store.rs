//! The memory of a buffered transaction, and of committed offsets.

use std::time::{Duration, Instant};

use redrive::offsets_log::OffsetCommit;
use redrive::store::block_on;
use redrive::{Durability, Store, TopicConfig, TopicPartition};
use redrive_tests::isolation::ran_in_child;

use crate::ALLOCATOR;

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

#[test]
fn committed_offsets_are_packed_and_deleted_ones_are_freed() -> Result<(), Box<dyn std::error::Error>> {
    if ran_in_child() {
        return Ok(());
    }
    let dir = redrive_tests::scale::scratch_dir()?;
    let options =
        Store::options().durability(Durability::PageCache).set("redrive.journal.file.bytes", 1 << 16);
    let store =
        options.set("redrive.checkpoint.enable", false).set("redrive.checkpoint.min.bytes", 1).open(&dir)?;
    let groups = block_on(store.broker().group_partition("any"))?;
    let offsets =
        Vec::from_iter((0..100).map(|n| (TopicPartition::new("orders", n), OffsetCommit::new(1, 1))));
    let ids = Vec::from_iter((100..500).map(|number| number.to_string()));
    let before = ALLOCATOR.current_usage();
    let wait_for_bytes_per_offset = |limit: usize| {
        let started = Instant::now();
        while let bytes = ALLOCATOR.current_usage().saturating_sub(before) / 40_000
            && bytes > limit
        {
            assert!(started.elapsed() < Duration::from_secs(30), "{bytes} bytes for each offset");
            std::thread::yield_now();
        }
    };
    ids.iter().try_for_each(|id| block_on(groups.commit(id, &offsets, None)?).map(drop))?;
    assert_eq!(groups.offset_bytes()?, 40_000 * (19 + 24));
    wait_for_bytes_per_offset(65);
    ids.iter().try_for_each(|id| block_on(groups.delete_group(id)?).map(drop))?;
    assert_eq!(groups.offset_bytes()?, 0);
    wait_for_bytes_per_offset(12);
    Ok(())
}
