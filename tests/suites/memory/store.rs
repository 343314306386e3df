//! The memory of a buffered transaction, of committed offsets, and of calls beside much other data.

use std::time::{Duration, Instant};

use redrive::offsets_log::OffsetCommit;
use redrive::store::block_on;
use redrive::{Durability, Store, TopicConfig, TopicPartition};
use redrive_tests::isolation::ran_in_child;

use crate::{ALLOCATOR, peak_of};

#[test]
fn a_full_transaction_uses_little_more_than_buffer_memory() -> Result<(), Box<dyn std::error::Error>> {
    const LIMIT: usize = 16 << 20;
    if ran_in_child() {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let store = Store::options().set("buffer.memory", LIMIT).open(&dir)?;
    let topic = store.topic("orders", TopicConfig::partitions(30))?;
    let producer = store.producer("p")?;
    for (partitions, size) in [(1, 1000), (30, 1000), (30, 530_000), (1, 530_000), (30, 270_000)] {
        let value = vec![0; size];
        let before = ALLOCATOR.current_usage();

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
    let offset_count = ids.len() * offsets.len();
    let before = ALLOCATOR.current_usage();

    let wait_for_bytes_per_offset = |limit: usize| {
        let started = Instant::now();
        while let bytes = ALLOCATOR.current_usage().saturating_sub(before) / offset_count
            && bytes > limit
        {
            assert!(started.elapsed() < Duration::from_secs(30), "{bytes} bytes for each offset");
            std::thread::yield_now();
        }
    };

    ids.iter().try_for_each(|id| block_on(groups.commit(id, &offsets, None)?).map(drop))?;
    // Each offset counts with a key of 19 bytes and a value of 24.
    assert_eq!(groups.offset_bytes()?, 40_000 * (19 + 24));
    wait_for_bytes_per_offset(65);

    ids.iter().try_for_each(|id| block_on(groups.delete_group(id)?).map(drop))?;
    assert_eq!(groups.offset_bytes()?, 0);
    wait_for_bytes_per_offset(12);
    Ok(())
}

/// The lowest peak of several calls, because background work allocates too.
fn least_peak(mut call: impl FnMut(usize) -> redrive::Result<()>) -> redrive::Result<usize> {
    let mut least = usize::MAX;
    for number in 0..10 {
        let (result, peak) = peak_of(|| call(number));
        result?;
        least = least.min(peak);
    }
    Ok(least)
}

#[test]
fn deleting_a_topic_does_not_list_the_readers_of_other_topics() -> Result<(), Box<dyn std::error::Error>> {
    if ran_in_child() {
        return Ok(());
    }

    let dir = redrive_tests::scale::scratch_dir()?;
    let store = Store::open(&dir)?;
    let topic = |number: usize| store.topic(&format!("t{number}"), TopicConfig::partitions(1));

    // Topic t10 has 20,000 readers, and each of the others has one.
    let popular = topic(10)?;
    let mut txn = store.producer("p")?.begin()?;
    (0..20_000).try_for_each(|reader| txn.set_position(&reader.to_string(), &popular, 0, 0))?;
    (0..10).try_for_each(|number| txn.set_position("7", &topic(number)?, 0, 0))?;
    txn.commit()?;
    store.close()?;

    let store = Store::open(&dir)?;
    let peak = least_peak(|number| store.delete_topic(&format!("t{number}")))?;
    assert!(peak < 400_000, "{peak} bytes");

    let offsets = |group| block_on(store.broker().fetch_offsets(group, None, true));
    assert_eq!(offsets("7")?.len(), 1);
    store.delete_topic("t10")?;
    assert_eq!([offsets("7")?, offsets("19999")?], [[], []]);
    Ok(())
}

#[test]
fn counting_beside_a_snapshot_does_not_copy_the_moved_keys() -> Result<(), Box<dyn std::error::Error>> {
    if ran_in_child() {
        return Ok(());
    }

    let dir = redrive_tests::scale::scratch_dir()?;
    let store = Store::open(&dir)?;
    let topic = store.topic("t", TopicConfig::partitions(2))?;
    let producer = store.producer("p")?;

    // Each of 20,000 keys is written to both partitions.
    let mut txn = producer.begin()?;
    (0..40_000).try_for_each(|number| txn.send(&topic, number % 2, (number / 2).to_string(), ""))?;
    txn.commit()?;

    let table = topic.table()?;
    let peak = least_peak(|number| {
        let before = table.snapshot_all()?;
        let mut txn = producer.begin()?;
        txn.delete(&topic, topic.partition_for(number.to_string()), number.to_string())?;
        txn.commit()?;
        assert_eq!(before.len()?, 20_000 - number);
        assert_eq!(table.len()?, 19_999 - number);
        Ok(())
    })?;
    assert!(peak < 400_000, "{peak} bytes");
    assert_eq!(table.iter()?.count(), 19_990);
    Ok(())
}
