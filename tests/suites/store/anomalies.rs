//! The anomalies of Adya's "Weak Consistency", each with `x` = 10 and `y` = 20 in different partitions.

use std::collections::BTreeSet;
use std::thread;

use redrive::{Producer, StoreError, Table, TopicConfig, Transaction};

use super::replication::{lead, replicated};
use super::shop::{Shop, assert_conflict};
use super::support::{ABORT, DIR, Outcome, in_memory};

#[test]
fn no_dirty_write_mixes_the_values_of_two_transactions() -> Outcome {
    let shop = Shop::new()?;
    let mut first = shop.begin()?;
    let mut second = shop.begin()?;

    shop.put(&mut first, "x", "11")?;
    shop.put(&mut second, "x", "12")?;
    shop.put(&mut second, "y", "22")?;
    shop.put(&mut first, "y", "21")?;

    first.commit()?;
    assert_eq!(shop.values(), ["11", "21"]);
    second.commit()?;
    assert_eq!(shop.values(), ["12", "22"]);
    Ok(())
}

#[test]
fn no_dirty_write_comes_between_the_records_of_a_large_transaction() -> Outcome {
    #[derive(Clone, Copy, Debug)]
    struct Case {
        large_reads: bool,
        other_reads: bool,
        is_other_large: bool,
    }
    let cases = [
        Case { large_reads: false, other_reads: false, is_other_large: false },
        Case { large_reads: false, other_reads: false, is_other_large: true },
        Case { large_reads: true, other_reads: false, is_other_large: false },
        Case { large_reads: false, other_reads: true, is_other_large: false },
        Case { large_reads: true, other_reads: true, is_other_large: true },
        Case { large_reads: true, other_reads: false, is_other_large: true },
    ];

    let shop = Shop::new()?;
    let write = |value: &str, reads: bool, is_large: bool| {
        let mut txn = shop.begin()?;
        if reads {
            shop.get(&mut txn, "unchanged")?;
        }
        shop.put(&mut txn, "x", value)?;
        shop.put(&mut txn, "y", value)?;
        if is_large {
            shop.pad(&mut txn)?;
        }
        Ok::<_, StoreError>(txn)
    };

    for case in cases.repeat(4) {
        // The store's thread would take turns between the two, at each of their batches.
        let large = write("large", case.large_reads, true)?;
        let other = write("other", case.other_reads, case.is_other_large)?;
        let large = large.commit_async();
        let other = other.commit_async();
        redrive::block_on(large).and(redrive::block_on(other))?;

        let [x, y] = shop.values();
        assert_eq!(x, y, "{case:?}");
    }
    Ok(())
}

#[test]
fn no_aborted_read_shows_the_value_of_a_transaction_that_aborts() -> Outcome {
    let shop = Shop::new()?;
    let mut writer = shop.begin()?;
    let mut reader = shop.begin()?;

    shop.put(&mut writer, "x", "101")?;
    let client = shop.open_as_client("y", "201")?;
    assert_eq!([shop.get(&mut reader, "x")?, shop.get(&mut reader, "y")?], ["10", "20"]);

    writer.abort();
    shop.end_as_client(client, ABORT)?;
    assert_eq!([shop.get(&mut reader, "x")?, shop.get(&mut reader, "y")?], ["10", "20"]);
    Ok(reader.commit()?)
}

#[test]
fn no_intermediate_read_shows_a_value_that_its_transaction_replaces() -> Outcome {
    let shop = Shop::new()?;
    let mut writer = shop.begin()?;
    let mut reader = shop.begin()?;

    shop.put(&mut writer, "x", "101")?;
    assert_eq!(shop.get(&mut reader, "x")?, "10");

    shop.put(&mut writer, "x", "11")?;
    writer.commit()?;
    assert_eq!(shop.get(&mut reader, "x")?, "11");
    assert_conflict(reader.commit(), "x");
    Ok(())
}

#[test]
fn no_circular_information_flow_lets_two_transactions_read_each_other() -> Outcome {
    let shop = Shop::new()?;
    let mut first = shop.begin()?;
    let mut second = shop.begin()?;

    shop.put(&mut first, "x", "11")?;
    shop.put(&mut second, "y", "22")?;
    assert_eq!([shop.get(&mut first, "y")?, shop.get(&mut second, "x")?], ["20", "10"]);

    first.commit()?;
    assert_conflict(second.commit(), "x");
    assert_eq!(shop.values(), ["11", "20"]);
    Ok(())
}

#[test]
fn no_lost_update_lets_two_increments_start_from_one_value() -> Outcome {
    let shop = Shop::new()?;
    let mut first = shop.begin()?;
    let mut second = shop.begin()?;
    assert_eq!([shop.add(&mut first, "x", 1)?, shop.add(&mut second, "x", 5)?], [11, 15]);

    first.commit()?;
    assert_conflict(second.commit(), "x");
    assert_eq!(shop.values(), ["11", "20"]);
    Ok(())
}

#[test]
fn no_lost_update_occurs_among_threads_that_retry_by_themselves() -> Outcome {
    let shop = Shop::new()?;
    let shared = shop.producer()?;

    // Six threads add 30 each. Three of them share a producer, and every other one commits asynchronously.
    thread::scope(|scope| {
        for number in 0..6 {
            let shop = &shop;
            let shared = &shared;
            scope.spawn(move || {
                let producer = if number < 3 { shared.clone() } else { shop.producer().expect("a producer") };
                let increment = || {
                    let mut txn = producer.begin()?;
                    shop.add(&mut txn, "x", 1)?;
                    if number % 2 == 0 { txn.commit() } else { redrive::block_on(txn.commit_async()) }
                };
                for _ in 0..30 {
                    while let Err(error) = increment() {
                        assert!(error.is_conflict(), "{error}");
                    }
                }
            });
        }
    });

    assert_eq!(shop.values(), ["190", "20"]);
    Ok(())
}

#[test]
fn no_read_skew_passes_the_commit_of_a_transaction_that_only_reads() -> Outcome {
    let shop = Shop::new()?;
    let mut reader = shop.begin()?;
    assert_eq!(shop.get(&mut reader, "x")?, "10");

    shop.set(&[("x", "12"), ("y", "18")])?;
    assert_eq!(shop.get(&mut reader, "y")?, "18");
    assert_conflict(reader.commit(), "x");
    Ok(())
}

#[test]
fn no_write_skew_lets_each_of_two_transactions_change_what_the_other_has_read() -> Outcome {
    let shop = Shop::new()?;
    let mut first = shop.begin()?;
    let mut second = shop.begin()?;
    for txn in [&mut first, &mut second] {
        assert_eq!([shop.get(txn, "x")?, shop.get(txn, "y")?], ["10", "20"]);
    }

    shop.put(&mut first, "x", "-20")?;
    shop.put(&mut second, "y", "-10")?;

    first.commit()?;
    assert_conflict(second.commit(), "x");
    assert_eq!(shop.values(), ["-20", "20"]);
    Ok(())
}

#[test]
fn no_write_skew_spans_two_topics_or_keys_without_a_value() -> Outcome {
    let shop = Shop::new()?;
    let orders = shop.store.topic("orders", TopicConfig::partitions(1))?;
    let mut first = shop.begin()?;
    let mut second = shop.begin()?;

    assert!(first.get(&orders.table()?, "order")?.is_none());
    shop.put(&mut first, "closed", "yes")?;
    assert_eq!(shop.get(&mut second, "closed")?, "");
    second.send(&orders, 0, "order", "1")?;

    first.commit()?;
    assert_conflict(second.commit(), "closed");
    Ok(())
}

#[test]
fn concurrent_commits_of_the_same_keys_have_one_winner_for_all_of_them() -> Outcome {
    // The second commit writes the keys in the opposite order, so any overlap shows.
    let cases = [
        ("Two large commits.", [1000, 1000]),
        ("A small commit during a large one.", [1000, 1]),
        ("A large commit behind a queued small one.", [1, 1000]),
        ("Two small commits.", [1, 1]),
    ];
    for ((case, value_bytes), is_replicated) in
        cases.into_iter().flat_map(|case| [(case, false), (case, true)])
    {
        let store = if is_replicated { in_memory().replicated() } else { in_memory() }.open(DIR)?;
        let table = store.topic("prices", TopicConfig::partitions(2))?.table()?;
        if is_replicated {
            lead(&store, 1)?;
        }
        let run = |commits: Vec<_>| {
            commits.into_iter().try_for_each(|commit| match is_replicated {
                true => replicated(&store, commit),
                false => redrive::block_on(commit),
            })
        };

        let keys = Vec::from_iter((0..1000).map(|key| key.to_string()));
        let mut transactions = Vec::new();
        for (writer, id) in ["first", "second"].into_iter().enumerate() {
            let producer = if is_replicated {
                replicated(&store, store.producer_async(id))?
            } else {
                store.producer(id)?
            };
            let mut txn = producer.begin()?;
            for step in 0..keys.len() {
                let key = if writer == 0 { &keys[step] } else { &keys[keys.len() - 1 - step] };
                txn.put(&table, key, vec![writer as u8; value_bytes[writer]])?;
            }
            transactions.push(txn);
        }
        run(transactions.into_iter().map(|txn| txn.commit_async()).collect())?;

        let winners = table.iter()?.map(|record| Ok(record?.value().map(|value| value[0])));
        let winners = winners.collect::<Result<BTreeSet<_>, StoreError>>()?;
        assert_eq!(winners.len(), 1, "{case} Replicated: {is_replicated}");
    }
    Ok(())
}

#[test]
fn a_commit_whose_keys_may_have_moved_to_new_partitions_conflicts_and_wins_for_none() -> Outcome {
    // The larger values make a large commit.
    for (is_replicated, value_bytes) in [(false, 1), (false, 20_000), (true, 1)] {
        let store = if is_replicated { in_memory().replicated() } else { in_memory() }.open(DIR)?;
        let grow = |partitions| -> Outcome<Table> {
            let topic = store.topic("prices", TopicConfig::partitions(partitions).compacted())?;
            if is_replicated {
                lead(&store, partitions)?;
            }
            Ok(topic.table()?)
        };
        let table = grow(1)?;
        let producer = |id| match is_replicated {
            true => replicated(&store, store.producer_async(id)),
            false => store.producer(id),
        };
        let put_all = |producer: &Producer, value: u8| -> Outcome<Transaction> {
            let mut txn = producer.begin()?;
            (0..20_u8).try_for_each(|key| txn.put(&table, [key], vec![value; value_bytes]))?;
            Ok(txn)
        };
        let commit = |txn: Transaction| match is_replicated {
            true => replicated(&store, txn.commit_async()),
            false => txn.commit(),
        };
        let winners = || -> Outcome<BTreeSet<u8>> {
            (0..20_u8).map(|key| Ok(table.get([key])?.ok_or("no value")?[0])).collect()
        };

        let slow = producer("slow")?;
        let outdated = put_all(&slow, 1)?;
        grow(2)?;
        commit(put_all(&producer("fast")?, 2)?)?;
        let result = commit(outdated);
        assert_eq!(winners()?, BTreeSet::from([2]), "replicated: {is_replicated}");
        assert!(
            result.is_err_and(|error| error.is_conflict() && error.to_string().contains("gained partitions"))
        );

        commit(put_all(&slow, 3)?)?;
        assert_eq!(winners()?, BTreeSet::from([3]), "replicated: {is_replicated}");
    }
    Ok(())
}
