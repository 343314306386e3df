//! A store whose directory was copied, so that its checkpoints name other inodes.

use std::path::Path;
use std::process::Command;

use redrive::coordinator::ProducerIdAndEpoch;
use redrive::offsets_log::OffsetCommit;
use redrive::producer_state::ProducerEntry;
use redrive::store::{FetchedOffset, Store, TopicConfig, block_on};
use redrive::{Durability, TopicPartition};
use redrive_tests::scale::scratch_dir;

use super::support::{Outcome, START_MS, clock, commit};

/// So many that the producers become idle.
const IDS: usize = 1200;
/// Their blocks are too large to be read at once.
const OFFSETS: i32 = 5000;

fn open(directory: &Path) -> Outcome<Store> {
    let options = Store::options()
        .clock(clock())
        .durability(Durability::PageCache)
        .set("transaction.state.log.num.partitions", 1)
        .set("log.cleaner.threads", 0)
        .set("redrive.checkpoint.min.bytes", 1);
    Ok(options.open(directory)?)
}

#[derive(Debug, PartialEq)]
struct Answers {
    ids: Vec<ProducerIdAndEpoch>,
    producers: Vec<ProducerEntry>,
    offsets: Vec<(TopicPartition, FetchedOffset)>,
}

fn answers(directory: &Path) -> Outcome<Answers> {
    let store = open(directory)?;
    let broker = store.broker();
    let mut ids = Vec::new();
    for number in 0..IDS {
        ids.push(block_on(broker.describe_transaction(format!("id-{number}").as_bytes()))?.producer());
    }
    let producers = broker.partition("orders", 0)?.log().producer_state()?.snapshot().entries;
    let offsets = block_on(broker.fetch_offsets("group", None, true))?;
    store.close()?;
    Ok(Answers { ids, producers, offsets })
}

#[test]
fn a_store_copied_with_cp_gives_the_same_ids_producers_and_offsets() -> Outcome {
    let parent = scratch_dir()?;
    let original = parent.path().join("original");
    let store = open(&original)?;
    let orders = store.topic("orders", TopicConfig::partitions(1))?;

    for number in 0..IDS {
        commit(&store.producer(format!("id-{number}").as_str())?, &orders, "value")?;
    }

    let entry = |n: i32| (TopicPartition::new("input", n), OffsetCommit::new(7 * i64::from(n), START_MS));
    let committed = Vec::from_iter((0..OFFSETS).map(entry));
    block_on(store.broker().commit_offsets("group", &committed, None))?;
    store.close()?;

    let copy = parent.path().join("copy");
    assert!(Command::new("cp").arg("-a").arg(&original).arg(&copy).status()?.success());
    for checkpoint in [
        "__transaction_state-0/redrive-checkpoint",
        "__consumer_offsets-0/redrive-offsets-checkpoint",
        "orders-0/redrive-recovery-checkpoint",
    ] {
        assert!(copy.join(checkpoint).exists(), "{checkpoint}");
    }

    let expected = answers(&original)?;
    assert_eq!(expected.producers.len(), IDS);
    let fetched = committed.into_iter().map(|(name, offset)| (name, FetchedOffset::Committed(offset)));
    assert_eq!(expected.offsets, Vec::from_iter(fetched));

    // The second open finds the checkpoints that the copy has written itself.
    for _ in 0..2 {
        assert_eq!(answers(&copy)?, expected);
    }
    Ok(())
}
