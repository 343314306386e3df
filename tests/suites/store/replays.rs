//! A replay of a store's or a server's directory has every acknowledged record, or it fails.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use redrive::io::{FileSystem, Storage};
use redrive::log_dir::LogDir;
use redrive::replay::Replay;
use redrive::testing::CrashStorage;
use redrive::{Error, Store, TopicPartition};
use redrive_tests::corpus::fixtures;
use redrive_tests::files::copy_tree;

use super::image::{Image, capture, is_journal, kill, lose_power, restore};
use super::support::{DIR, Outcome, STATE, quiet, with_orders};

const OFFSETS: &str = "__consumer_offsets";

/// Opens a store with three partitions of `__transaction_state`, in which five ids commit a position each.
fn with_commits(storage: &CrashStorage) -> Outcome<Store> {
    let (store, orders) = with_orders(quiet(storage).set("transaction.state.log.num.partitions", 3))?;
    for number in 0..5 {
        let mut txn = store.producer(&format!("id-{number}"))?.begin()?;
        txn.send(&orders, 0, "order", "12 apples")?;
        txn.set_position(&format!("reader-{number}"), &orders, 0, number)?;
        txn.commit()?;
    }
    Ok(store)
}

fn replay(storage: &CrashStorage) -> Result<Replay, Error> {
    Replay::open(Arc::new(storage.clone()), [DIR])
}

fn committed_ids(replay: &Replay) -> Result<u64, Error> {
    let loaded = replay.run()?;
    let committed = redrive::transaction_log::TransactionState::CompleteCommit;
    loaded.maps().map(|map| Ok(map.by_state()?.count(committed))).sum()
}

fn positions(replay: &Replay) -> Result<u64, Error> {
    Ok(replay.run_offsets()?.maps().map(|map| map.counts().offsets).sum())
}

/// The cause of a refusal, after checking that it names the way to a partial result.
#[track_caller]
fn cause<T: std::fmt::Debug>(result: Result<T, Error>) -> Error {
    let error = result.expect_err("a refusal");
    assert!(error.to_string().contains("skip_refused"), "{error}");
    let Error::Refused { cause, .. } = error else { panic!("{error}") };
    *cause
}

#[test]
fn after_a_power_loss_a_replay_is_whole_or_fails_until_the_store_is_opened() -> Outcome {
    let mut refusals = [0, 0];
    for seed in 0..12 {
        let storage = CrashStorage::new(seed);
        lose_power(&storage, &with_commits(&storage)?, seed);

        let replay = replay(&storage)?;
        let partial = replay.clone().skip_refused();
        let are_complete = [partial.run()?.is_complete(), partial.run_offsets()?.is_complete()];
        for (log, count) in [committed_ids(&replay), positions(&replay)].into_iter().enumerate() {
            assert_eq!(count.is_ok(), are_complete[log], "seed {seed}");
            if let Ok(count) = count {
                assert_eq!(count, 5, "seed {seed}");
            } else {
                assert!(matches!(cause(count), Error::NeedsRecovery { .. }), "seed {seed}");
                refusals[log] += 1;
            }
        }

        // A partition that is named by its path is checked too.
        let paths = (0..3).map(|number| format!("{DIR}/{STATE}-{number}"));
        assert_eq!(Replay::open(Arc::new(storage.clone()), paths)?.run().is_ok(), are_complete[0]);

        quiet(&storage).open(DIR)?.close()?;
        assert_eq!((committed_ids(&replay)?, positions(&replay)?), (5, 5), "seed {seed}");
    }
    assert!(refusals.iter().all(|count| *count > 0), "{refusals:?}");
    Ok(())
}

#[test]
fn a_running_store_and_a_killed_one_are_replayed_whole() -> Outcome {
    let storage = CrashStorage::new(0);
    let store = with_commits(&storage)?;
    let replay = replay(&storage)?;
    assert_eq!((committed_ids(&replay)?, positions(&replay)?), (5, 5));

    kill(&storage, &store);
    assert_eq!((committed_ids(&replay)?, positions(&replay)?), (5, 5));
    Ok(())
}

#[test]
fn a_crashed_store_that_lacks_a_partition_or_its_journal_is_refused() -> Outcome {
    let storage = CrashStorage::new(0);
    kill(&storage, &with_commits(&storage)?);
    let without = |is_lost: &dyn Fn(&Path) -> bool| {
        let image: Image = capture(&storage).into_iter().filter(|(path, _)| !is_lost(path)).collect();
        replay(&restore(&image))
    };

    // No checkpoint has an offset for the last partition yet, so only the settings show that it is missing.
    let replay = without(&|path| path.starts_with(format!("{STATE}-2")))?;
    assert!(cause(replay.run()).to_string().contains(&format!("{STATE}-2")));
    assert_eq!(positions(&replay)?, 5, "the other topic is whole");
    assert!(replay.partitions([0, 1]).run()?.is_complete(), "the chosen partitions are whole");

    assert!(cause(without(&is_journal)?.run()).to_string().contains("its journal is missing"));
    assert_eq!(
        committed_ids(&without(&|path| path.starts_with("orders-0"))?)?,
        5,
        "no data partition is needed"
    );
    Ok(())
}

#[test]
fn a_server_is_refused_after_a_crash_because_of_its_raft_log() -> Outcome {
    let replay = |name: &str| redrive::replay(fixtures().join("released-56e8cf9").join(name));
    assert!(replay("server-clean")?.run()?.is_complete());

    assert!(cause(replay("server-killed")?.run()).to_string().contains("Raft log"));
    let partial = replay("server-killed")?.skip_refused().run()?;
    assert!(!partial.is_complete() && partial.maps().count() == 1);
    assert_eq!(partial.omissions[0].partitions, [TopicPartition::new(STATE, 0)]);
    assert!(matches!(partial.get("unknown"), Err(Error::Incomplete { .. })));
    Ok(())
}

#[test]
fn a_servers_partitions_count_as_whole_while_it_runs_but_not_without_its_state_file() -> Outcome {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("node");
    copy_tree(&fixtures().join("released-56e8cf9/server-clean"), &path)?;
    let store = Store::open(&path)?;
    store.topic(OFFSETS, redrive::TopicConfig::consumer_offsets(1))?;
    store.close()?;
    let may_lack_records = || LogDir::open(Arc::new(FileSystem), &path)?.may_lack_raft_records();

    fs::write(path.join("redrive-raft-state"), "damaged")?;
    assert!(may_lack_records()?);
    fs::remove_file(path.join("redrive-raft-state"))?;
    assert!(may_lack_records()?);

    let running = FileSystem.lock_file(&path.join(".lock"))?;
    assert!(may_lack_records()?, "the server has yet to apply its Raft log");
    running.end_recovery();
    assert!(!may_lack_records()?);
    assert!(redrive::replay(&path)?.run_offsets()?.is_complete());

    drop(running);
    assert!(matches!(cause(redrive::replay(&path)?.run_offsets()), Error::NeedsRecovery { .. }));
    Ok(())
}

#[test]
fn the_directories_of_all_releases_are_replayed_whole_unless_a_server_was_killed() -> Outcome {
    let mut replayed = 0;
    for release in fs::read_dir(fixtures())? {
        let release = release?;
        if !release.file_name().as_encoded_bytes().starts_with(b"released-") {
            continue;
        }
        for dir in fs::read_dir(release.path())? {
            let dir = dir?.path();
            let has = |topic| dir.join(format!("{topic}-0")).exists();
            if has(STATE) && !dir.ends_with("server-killed") {
                let replay = redrive::replay(&dir)?;
                let explain = |error| format!("{}: {error}", dir.display());
                assert!(replay.run().map_err(explain)?.is_complete());
                assert!(!has(OFFSETS) || replay.run_offsets().map_err(explain)?.is_complete());
                replayed += 1;
            }
        }
    }
    assert!(replayed >= 20, "only {replayed} directories were found");
    Ok(())
}
