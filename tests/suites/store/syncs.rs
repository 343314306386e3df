//! The syncs and writes that a commit or a checkpoint takes.

use std::ops::ControlFlow;
use std::sync::Arc;

use redrive::replay::{Checkpoints, Replay};
use redrive::testing::{CrashStorage, Operation};
use redrive::{Durability, GroupCommit, StoreError, TopicConfig, block_on};

use super::image::is_segment;
use super::journal::{commit_numbers, quiet};
use super::support::{DIR, Outcome, commit, with_orders};

/// The syncs, and the writes to the journal and to segments, of `work`.
fn cost(storage: &CrashStorage, work: impl FnOnce() -> Result<(), StoreError>) -> Outcome<[usize; 3]> {
    let start = storage.operations();
    work()?;
    let mut counts = [0; 3];
    for operation in &storage.trace()[start..] {
        match operation {
            Operation::Write { path, .. } => counts[1 + usize::from(is_segment(path))] += 1,
            _ => counts[0] += 1,
        }
    }
    Ok(counts)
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
        let (wide, producer) = (store.topic("wide", TopicConfig::partitions(20))?, store.producer("p")?);
        commit(&producer, &wide, "first")?;
        // A background thread can flush the journal in the middle of a commit, which then takes two frames.
        let costs = (0..5).map(|_| cost(&storage, || commit(&producer, &wide, "second")));
        assert_eq!(costs.collect::<Outcome<Vec<_>>>()?.into_iter().min(), Some([syncs, 1, 3 + 2 * 20]));
        assert_eq!(cost(&storage, || wide.append(0, "key", "third").map(drop))?, [syncs, 1, 1]);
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
        (0..2).try_for_each(|_| txn.send(&topic, 0, "key", &value))?;
        txn.commit()
    };
    let expected = [3, 2, 3 + 2 + 1];
    // On a busy machine, a background job can flush the journal in the middle of several commits in a row.
    let mut costs = Vec::new();
    while !costs.contains(&expected) && costs.len() < 30 {
        costs.push(cost(&storage, commit)?);
    }
    assert_eq!(costs.into_iter().min(), Some(expected));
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
    let (storage, gate) = (CrashStorage::new(0), Arc::new(std::sync::Mutex::new(())));
    let held = Arc::clone(&gate);
    let (store, orders) = with_orders(quiet(&storage).on_append(move |_| drop(held.lock())))?;
    let producers = (0..20).map(|id| store.producer(&id.to_string())).collect::<Result<Vec<_>, _>>()?;
    commit(&producers[0], &orders, "first")?;
    let commit_all = || {
        // The first group stops in the callback.
        let (closed, mut commits) = (gate.lock(), Vec::new());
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
        let [syncs, _, writes] = cost(&storage, commit_all)?;
        costs.push((syncs, writes));
    }
    let (syncs, writes) = costs.into_iter().min().ok_or("no run")?;
    assert!(syncs <= 2 && writes <= 10, "{syncs} syncs, {writes} writes");
    Ok(())
}
