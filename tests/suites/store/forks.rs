//! A child process that has inherited an open store or log through `fork`.
//!
//! Each test starts with `ran_in_child`, which runs it again in a process of its own, away from the other tests' threads.

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use fork::Fork;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Pid, alarm};
use redrive::io::{FileCache, FileSystem, Storage};
use redrive::log::LogConfig;
use redrive::store::{Store, StoreError, TopicConfig};
use redrive::{Logs, LogsOptions};
use redrive::{TransactionFilter, block_on};
use redrive_tests::files::files_below;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::isolation::ran_in_child;

use super::support::{Outcome, commit, init, values_of};

/// Gives a copy of `inherited` to `work` in a child process, and returns the original once the child has succeeded.
fn in_forked_child<T>(inherited: T, work: impl FnOnce(T) -> Outcome) -> Outcome<T> {
    let Fork::Parent(child) = fork::fork()? else {
        // The signal ends a child that hangs.
        alarm::set(60);
        let result = catch_unwind(AssertUnwindSafe(|| work(inherited).expect("the child succeeds")));
        std::process::exit(result.is_err().into());
    };

    let child = Pid::from_raw(child);
    assert_eq!(waitpid(child, None)?, WaitStatus::Exited(child, 0));
    Ok(inherited)
}

#[track_caller]
fn assert_forked<T>(result: Result<T, StoreError>) {
    assert!(matches!(result.as_ref().err(), Some(StoreError::Forked)), "{:?}", result.err());
}

/// The length of each file, by path.
fn lengths(directory: &Path) -> Outcome<BTreeMap<PathBuf, u64>> {
    files_below(directory).into_iter().map(|path| Ok((path.clone(), path.metadata()?.len()))).collect()
}

#[test]
fn a_childs_calls_fail_and_leave_the_parents_files_and_lock() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let directory = tempfile::tempdir()?;
    let store = Store::open(&directory)?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;
    let producer = store.producer("p")?;
    commit(&producer, &stock, "before")?;
    let table = stock.table()?;
    let mut pending = producer.begin()?;
    pending.send(&stock, 0, "key", "pending")?;
    let before = lengths(directory.path())?;

    let handles = (store, stock, producer, table, pending);
    let (store, stock, _, _, pending) =
        in_forked_child(handles, |(store, stock, producer, table, pending)| {
            assert_forked(pending.commit());
            assert_forked(producer.begin());
            assert_forked(store.producer("other"));
            assert_forked(stock.append(0, "key", "child"));
            assert_forked(block_on(stock.append_async(0, "key", "child")));
            assert_forked(stock.read_committed(0, ..));
            assert_forked(stock.wait(0, 9, Duration::MAX));
            assert_forked(stock.compact());
            assert_forked(stock.delete_records(0, 1));
            assert_forked(stock.table());
            assert_forked(table.get("key"));
            assert_forked(table.len());
            assert_forked(table.checkpoint());
            assert_forked(store.position("reader", &stock, 0));
            assert_forked(store.topic("new", TopicConfig::partitions(1)));
            assert_forked(store.delete_topic("stock"));
            assert_forked(store.backup(directory.path().join("backup")));
            assert_forked(store.release_reserve());
            assert_forked(store.remove_deleted());
            assert_forked(store.sync());
            assert_forked(store.check());
            assert_forked(init(&store.broker(), b"id"));
            assert_forked(store.broker().list_transactions(&TransactionFilter::default()));
            assert_forked(Err::<(), _>(block_on(store.failed())));
            assert_forked(store.close());
            Ok(())
        })?;

    assert_eq!(lengths(directory.path())?, before);
    assert!(matches!(Store::open(&directory), Err(StoreError::Locked(_))));

    pending.commit()?;
    store.close()?;
    drop(stock);

    let store = Store::open(&directory)?;
    assert_eq!(values_of(&store, "stock", 0)?, ["before", "pending"]);
    Ok(())
}

#[test]
fn a_child_does_not_wait_for_the_locks_of_a_busy_parent() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let directory = tempfile::tempdir()?;
    let store = Store::open(&directory)?;
    let stock = store.topic("stock", TopicConfig::partitions(1).compacted())?;

    let is_done = AtomicBool::new(false);
    let keep_busy = || {
        while !is_done.load(Ordering::SeqCst) {
            commit(&store.producer("busy")?, &stock, "value")?;
            stock.table()?.checkpoint()?;
            stock.compact()?;
        }
        Ok::<_, StoreError>(())
    };

    let fork_repeatedly = || -> Outcome {
        for _ in 0..20 {
            in_forked_child((store.producer("p")?, stock.table()?), |(producer, table)| {
                assert_forked(commit(&producer, &stock, "child"));
                assert_forked(table.len());
                assert_forked(stock.compact());
                assert_eq!(store.metrics().partitions_ready, 0);
                assert_forked(store.close());
                Ok(())
            })?;
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        let busy = scope.spawn(keep_busy);
        let forked = catch_unwind(AssertUnwindSafe(fork_repeatedly));
        is_done.store(true, Ordering::SeqCst);
        busy.join().expect("no panic")?;
        forked.expect("every child succeeds")
    })
}

/// A table or a reader can hold the last handle of a segment that compaction has replaced.
#[test]
fn a_child_drops_a_file_while_its_parent_renames_another() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let directory = tempfile::tempdir()?;
    let renaming = Arc::new(Barrier::new(2));
    let in_hook = Arc::clone(&renaming);
    let storage = hooked(Arc::new(FileSystem), move |call, _| {
        if call == "rename" {
            // Once for the start of the rename, and once for the end of the child.
            in_hook.wait();
            in_hook.wait();
        }
        Ok(())
    });

    let cache = FileCache::new(storage, NonZero::new(8).ok_or("no limit")?);
    let inherited = cache.create_file(&directory.path().join("inherited"))?;
    let [from, to] = ["from", "to"].map(|name| directory.path().join(name));
    fs::write(&from, "")?;

    std::thread::scope(|scope| {
        scope.spawn(|| cache.rename(&from, &to).expect("a rename"));
        renaming.wait();
        let forked = catch_unwind(AssertUnwindSafe(|| {
            in_forked_child(inherited, |file| {
                drop(file);
                Ok(())
            })
        }));
        renaming.wait();
        forked.expect("the child ends").map(drop)
    })
}

#[test]
fn a_child_reads_an_inherited_read_only_store_and_a_later_one_opens_its_own() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let directory = tempfile::tempdir()?;
    let store = Store::open(directory.path().join("inherited"))?;
    store.topic("stock", TopicConfig::partitions(1))?.append(0, "key", "parent")?;
    store.close()?;

    let store = Store::options().read_only().open(directory.path().join("inherited"))?;
    let store = in_forked_child(store, |inherited| {
        assert_eq!(values_of(&inherited, "stock", 0)?, ["parent"]);
        Ok(inherited.close()?)
    })?;

    // A child may start threads only if the parent had none at the fork.
    store.close()?;
    in_forked_child((), |()| {
        let own = Store::open(directory.path().join("own"))?;
        assert_eq!(own.topic("stock", TopicConfig::partitions(1))?.append(0, "key", "child")?, 0);
        Ok(own.close()?)
    })?;
    Ok(())
}

#[test]
fn a_child_cannot_change_or_unlock_inherited_logs() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let directory = tempfile::tempdir()?;
    // Without threads, no job changes the files meanwhile.
    let open = || Logs::open(&directory, LogsOptions::new(LogConfig::default()).manual());

    let logs = open()?;
    let log = logs.log("orders", 0)?;
    let before = lengths(directory.path())?;

    let _logs = in_forked_child(logs, |logs| {
        let refusals =
            [log.roll(0).err(), log.close().err(), logs.delete("orders", 0).err(), logs.close().err()];
        for refusal in refusals {
            assert!(refusal.ok_or("a change was accepted")?.to_string().contains("through fork"));
        }
        Ok(())
    })?;

    assert_eq!(lengths(directory.path())?, before);
    assert!(matches!(open(), Err(redrive::Error::HeldByBroker { .. })));
    Ok(())
}

/// The child shares its parent's open file description, so a lease on that one would not show it.
#[test]
fn a_child_reads_its_inherited_record_after_the_parent_has_freed_the_segment() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }
    let dir = tempfile::tempdir()?;
    let store = Store::open(&dir)?;
    let topic = store.topic("t", TopicConfig::partitions(1).compacted())?;
    for _ in 0..4 {
        topic.append(0, "key", vec![7; 900_000])?;
    }
    let record = topic.read_committed(0, 3..)?.next().ok_or("no record")??;

    let (mut freed, parent) = std::io::pipe()?;
    let Fork::Parent(child) = fork::fork()? else {
        drop(parent);
        // This returns once the parent has closed its end.
        let _ = std::io::Read::read(&mut freed, &mut [0]);
        std::process::exit((record.value() != Some(&[7; 900_000])).into());
    };
    drop(record);
    topic.compact()?;
    store.remove_deleted()?;
    drop(parent);

    let child = Pid::from_raw(child);
    assert_eq!(waitpid(child, None)?, WaitStatus::Exited(child, 0));
    Ok(())
}
