//! The syncs and writes that a commit or a checkpoint takes.

use std::ops::ControlFlow;
use std::sync::Arc;

use redrive::replay::{Checkpoints, Replay};
use redrive::testing::{CrashStorage, Operation};
use redrive::{Durability, GroupCommit, StoreError, TopicConfig, block_on};

use super::image::is_segment;
use super::journal::commit_numbers;
use super::support::{DIR, Outcome, commit, quiet, with_orders};

/// A commit writes Ongoing, PrepareCommit and CompleteCommit to `__transaction_state`.
const STATE_WRITES: usize = 3;

/// Counts of storage operations. Costs are ordered by their syncs first.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    /// Any operation but a write counts as a sync.
    syncs: usize,
    journal_writes: usize,
    segment_writes: usize,
}

fn cost(storage: &CrashStorage, work: impl FnOnce() -> Result<(), StoreError>) -> Outcome<Cost> {
    let start = storage.operations();
    work()?;

    let mut cost = Cost::default();
    for operation in &storage.trace()[start..] {
        match operation {
            Operation::Write { path, .. } if is_segment(path) => cost.segment_writes += 1,
            Operation::Write { .. } => cost.journal_writes += 1,
            _ => cost.syncs += 1,
        }
    }
    Ok(cost)
}

#[test]
fn a_commit_takes_one_sync_and_two_writes_per_partition() -> Outcome {
    let delayed = GroupCommit {
        appends: 1000,
        interval: std::time::Duration::from_millis(1),
        ..GroupCommit::default()
    };
    for (durability, syncs) in [
        (Durability::Group(GroupCommit::default()), 1),
        (Durability::Group(delayed), 1),
        (Durability::EachAppend, 1),
        (Durability::PageCache, 0),
    ] {
        let storage = CrashStorage::new(0);
        let store = quiet(&storage).durability(durability).open(DIR)?;
        let wide = store.topic("wide", TopicConfig::partitions(20))?;
        let producer = store.producer("p")?;
        commit(&producer, &wide, "first")?;

        // A background thread can flush the journal in the middle of a commit, which then takes two frames.
        let costs = (0..5).map(|_| cost(&storage, || commit(&producer, &wide, "second")));
        let cheapest = costs.collect::<Outcome<Vec<_>>>()?.into_iter().min();
        assert_eq!(cheapest, Some(Cost { syncs, journal_writes: 1, segment_writes: STATE_WRITES + 2 * 20 }));

        let append = cost(&storage, || wide.append(0, "key", "third").map(drop))?;
        assert_eq!(append, Cost { syncs, journal_writes: 1, segment_writes: 1 });
    }
    Ok(())
}

#[test]
fn a_large_commit_of_several_batches_takes_three_syncs() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = quiet(&storage).open(DIR)?;
    let topic = store.topic("large", TopicConfig::partitions(1))?;
    let producer = store.producer("p")?;
    let value = vec![7; 600_000];
    let commit = || {
        let mut txn = producer.begin()?;
        for _ in 0..2 {
            txn.send(&topic, 0, "key", &value)?;
        }
        txn.commit()
    };

    // The topic gets two batches and a marker.
    let expected = Cost { syncs: 3, journal_writes: 2, segment_writes: STATE_WRITES + 2 + 1 };
    // On a busy machine, a background job can flush the journal in the middle of several commits in a row.
    let mut costs = Vec::new();
    while !costs.contains(&expected) && costs.len() < 30 {
        costs.push(cost(&storage, commit)?);
    }
    assert_eq!(costs.into_iter().min(), Some(expected));
    Ok(())
}

#[test]
fn a_restart_and_a_commit_change_no_manifest() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = quiet(&storage).open(DIR)?;
    let orders = store.topic("orders", TopicConfig::partitions(1).set("segment.bytes", 1024))?;
    while orders.partition(0)?.log().segments_count() < 3 {
        orders.append(0, "key", "value")?;
    }
    store.close()?;
    let changes =
        || storage.trace().iter().filter(|one| format!("{one:?}").contains("redrive-manifest")).count();
    let before = changes();

    let store = quiet(&storage).open(DIR)?;
    commit(&store.producer("p")?, &store.get_topic("orders").ok_or("no topic")?, "value")?;
    store.close()?;

    assert!(before > 0);
    assert_eq!(changes(), before);
    Ok(())
}

/// Such a sync could take an error that the log must see.
#[test]
fn an_index_checkpoint_does_not_sync_its_partitions_directory() -> Outcome {
    let storage = CrashStorage::new(0);
    let (store, orders) = with_orders(quiet(&storage))?;
    commit_numbers(&store, &orders, 0..3)?;
    store.close()?;

    let loaded = Replay::open(Arc::new(storage.clone()), [DIR])?.run()?;
    loaded.partitions[0].write_checkpoint(&Checkpoints::Auto, &|_| ControlFlow::Continue(()))?;
    assert!(matches!(storage.trace()[..], [.., Operation::SyncData(_), Operation::Rename { .. }]));
    Ok(())
}

#[test]
fn commits_that_wait_share_their_sync_and_writes() -> Outcome {
    let storage = CrashStorage::new(0);
    let gate = Arc::new(std::sync::Mutex::new(()));
    let held = Arc::clone(&gate);
    let (store, orders) = with_orders(quiet(&storage).on_append(move |_| drop(held.lock())))?;
    let producers = (0..20).map(|id| store.producer(&id.to_string())).collect::<Result<Vec<_>, _>>()?;
    commit(&producers[0], &orders, "first")?;

    let commit_all = || {
        // The first group stops in the callback.
        let closed = gate.lock();
        let mut commits = Vec::new();
        for producer in &producers {
            let mut txn = producer.begin()?;
            txn.send(&orders, 0, "key", "value")?;
            commits.push(txn.commit_async());
        }
        drop(closed);
        commits.into_iter().try_for_each(block_on)
    };

    // A background thread can flush the journal in between, which costs one more sync.
    let mut costs = Vec::new();
    for _ in 0..8 {
        store.sync()?;
        costs.push(cost(&storage, commit_all)?);
    }
    let cheapest = costs.into_iter().min_by_key(|cost| (cost.syncs, cost.segment_writes)).ok_or("no run")?;
    assert!(cheapest.syncs <= 2, "{cheapest:?}");
    assert!(cheapest.segment_writes <= 10, "{cheapest:?}");
    Ok(())
}
