//! Lookups of a table's newest records, which its background job has not indexed yet.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

use redrive::{Error, Store, StoreError, Topic};
use redrive_tests::logs::Rng;

use super::client::Client;
use super::support::{ABORT, COMMIT, Outcome, eventually_some, in_memory};
use super::tables::{get, one_partition, with_stock, write};

/// Has a broker's client write a key, calls `while_open`, and then aborts its transaction.
fn write_and_abort(store: &Store, stock: &Topic, key: &str, while_open: impl FnOnce() -> Outcome) -> Outcome {
    write_as_client(store, stock, &[key], ABORT, while_open)
}

fn write_as_client(
    store: &Store,
    stock: &Topic,
    keys: &[&str],
    is_committed: bool,
    while_open: impl FnOnce() -> Outcome,
) -> Outcome {
    // The previous transaction may still be completing.
    let mut client = eventually_some(|| Client::new(store, "client").ok());
    client.send(stock.name(), keys, "from the client")?;
    while_open()?;
    client.end(is_committed)
}

#[derive(Clone, Copy)]
enum Operation {
    Abort,
    GetBeforeAbort,
    Delete,
    Append,
    Commit,
}

const OPERATION_WEIGHTS: [(Operation, u64); 5] = [
    (Operation::Abort, 1),
    (Operation::GetBeforeAbort, 1),
    (Operation::Delete, 18),
    (Operation::Append, 20),
    (Operation::Commit, 60),
];

#[test]
fn gets_between_random_commits_appends_and_aborts_give_the_values_of_a_map() -> Outcome {
    let (store, stock) = with_stock(in_memory(), one_partition().set("segment.bytes", 1 << 20))?;
    let table = stock.table()?;
    let mut random = Rng::new(3);
    let mut model = BTreeMap::<String, String>::new();

    for step in 0..1500 {
        let key = format!("key-{}", random.below(40));
        let value = format!("{step:01000}");
        match random.pick_weighted(&OPERATION_WEIGHTS) {
            Operation::Abort => write_and_abort(&store, &stock, &key, || Ok(()))?,
            Operation::GetBeforeAbort => write_and_abort(&store, &stock, &key, || {
                assert_eq!(get(&table, &key)?.as_ref(), model.get(&key), "step {step}, while it is open");
                Ok(())
            })?,
            Operation::Delete => {
                write(&store, &stock, 0, &format!("{key}=deleted {key}"))?;
                model.remove(&key);
            }
            Operation::Append => {
                stock.append(0, &key, &value)?;
                model.insert(key.clone(), value);
            }
            Operation::Commit => {
                write(&store, &stock, 0, &format!("{key}=replaced {key}={value}"))?;
                model.insert(key.clone(), value);
            }
        }

        for key in [key, format!("key-{}", random.below(40))] {
            assert_eq!(get(&table, &key)?.as_ref(), model.get(&key), "step {step}");
        }
    }
    Ok(())
}

fn delete_part_of_an_open_batch_and_commit() -> Outcome {
    // The client's timestamp is old, and must not cause a new segment.
    let config = one_partition().set("cleanup.policy", "compact,delete").set("segment.ms", i64::MAX);
    let (store, stock) = with_stock(in_memory(), config.set("retention.ms", -1))?;

    let mut table = None;
    write_as_client(&store, &stock, &["apples", "pears", "plums"], COMMIT, || {
        stock.delete_records(0, 2)?;
        table = Some(stock.table()?);
        Ok(())
    })?;

    let table = table.ok_or("no table")?;
    assert_eq!(get(&table, "apples")?, None);
    assert_eq!(get(&table, "pears")?, None);
    assert_eq!(get(&table, "plums")?.as_deref(), Some("from the client"));
    Ok(())
}

#[test]
fn a_record_that_is_deleted_before_its_transaction_commits_stays_deleted() -> Outcome {
    // The background often scans the batch before the first `get` does.
    (0..20).try_for_each(|_| delete_part_of_an_open_batch_and_commit())
}

/// Updates a key, damages it in the log, and returns whether a `get` reports that.
fn is_damaged_key_reported() -> Outcome<bool> {
    let directory = tempfile::tempdir()?;
    let store = Store::open(&directory)?;
    let stock = store.topic("stock", one_partition())?;
    stock.append(0, "apples", "old")?;
    let table = stock.table()?;
    let path = directory.path().join("stock-0/00000000000000000000.log");
    let segment = OpenOptions::new().write(true).open(&path)?;

    stock.append(0, "apples", "new")?;
    // The key is followed by the value, its length and the header count.
    segment.write_all_at(b"X", segment.metadata()?.len() - 6)?;
    Ok(matches!(table.get("apples"), Err(StoreError::Storage(error)) if matches!(*error, Error::Corrupt(_))))
}

#[test]
fn a_damaged_key_in_the_newest_batch_fails_a_get_instead_of_giving_the_older_value() {
    // In a rare attempt, the background scans the batch before it is damaged.
    assert!((0..5).any(|_| is_damaged_key_reported().expect("a store")));
}
