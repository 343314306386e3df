//! Readers' positions, and the exactly-once example.

#[path = "../../../engine/examples/exactly_once.rs"]
#[expect(dead_code, reason = "the tests bring their own input instead of `main`")]
mod example;

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::time::Duration;

use redrive::coordinator::TransactionVersion;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit};
use redrive::store::{Producer, Store, StoreError, Topic, TopicConfig, block_on};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::types::TopicPartition;
use redrive_tests::scale::scaled;

use super::image::lose_power;
use super::support::{
    COMMIT, DAY_MS, DIR, Outcome, clock, eager, in_memory, init, on, poll_once, values, with_orders,
};

/// The environment variable that makes a test the child process, and names its directory.
const CHILD: &str = "REDRIVE_EXACTLY_ONCE";

/// Commits a reader's position in partition 1.
fn commit_position(producer: &Producer, reader: &str, topic: &Topic, next: i64) -> Result<(), StoreError> {
    let mut txn = producer.begin()?;
    txn.set_position(reader, topic, 1, next)?;
    txn.commit()
}

#[test]
fn only_a_committed_transaction_moves_a_position() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    assert_eq!(store.position("a", &orders, 1)?, None);
    assert_eq!(store.topics().len(), 2);

    let old = store.producer("p")?;
    commit_position(&old, "a", &orders, 7)?;
    commit_position(&old, "b", &orders, 8)?;

    // Neither a dropped transaction nor a fenced producer moves it.
    old.begin()?.set_position("a", &orders, 1, 9)?;
    let mut txn = store.producer("p")?.begin()?;
    assert!(commit_position(&old, "a", &orders, 10).is_err_and(|error| error.is_fenced()));
    let positions =
        || [("a", 0), ("a", 1), ("b", 1)].map(|(name, at)| store.position(name, &orders, at).expect("read"));
    assert_eq!(positions(), [None, Some(7), Some(8)]);

    // A transaction's last position counts, even if it is lower.
    txn.set_position("a", &orders, 1, 11)?;
    txn.set_position("a", &orders, 1, 3)?;
    txn.commit()?;
    assert_eq!(positions(), [None, Some(3), Some(8)]);
    Ok(())
}

#[test]
fn bad_positions_are_refused_and_leave_the_transaction_usable() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    let (_other, foreign) = with_orders(in_memory())?;
    let mut txn = store.producer("p")?.begin()?;
    let longest = "r".repeat(32_767);

    for (reader, topic) in [("", &orders), (&format!("{longest}r"), &orders), ("a", &foreign)] {
        assert!(matches!(txn.set_position(reader, topic, 0, 1), Err(StoreError::InvalidName { .. })));
        assert!(matches!(store.position(reader, topic, 0), Err(StoreError::InvalidName { .. })));
    }
    assert!(matches!(txn.set_position("a", &orders, 2, 1), Err(StoreError::UnknownPartition(_))));
    assert!(matches!(txn.set_position("a", &orders, 0, -1), Err(StoreError::InvalidConfig(_))));

    txn.set_position(&longest, &orders, 0, 1)?;
    txn.commit()?;
    assert_eq!(store.position(&longest, &orders, 0)?, Some(1));
    Ok(())
}

#[test]
fn the_topic_of_positions_is_compacted_and_refuses_changes_that_would_lose_them() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    let offsets =
        store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::partitions(1).set("segment.bytes", 4096))?;
    let producer = store.producer("p")?;
    commit_position(&producer, "a", &orders, 1)?;
    offsets.compact()?;

    for config in [TopicConfig::partitions(2), TopicConfig::partitions(1).set("cleanup.policy", "delete")] {
        assert!(matches!(store.topic(CONSUMER_OFFSETS_TOPIC, config), Err(StoreError::InvalidConfig(_))));
    }
    assert!(matches!(offsets.append(0, "k", "v"), Err(StoreError::InvalidName { .. })));

    // `send` is released, and programs that keep their own offsets there depend on it.
    producer.begin()?.send(&offsets, 0, "k", "v")?;
    assert_eq!(store.position("a", &orders, 1)?, Some(1));
    Ok(())
}

#[test]
fn positions_survive_compaction_idleness_reopening_and_a_backup() -> Outcome {
    let storage = CrashStorage::new(0);
    let clock = clock();
    let (store, orders) = with_orders(on(&storage).clock(clock.clone()))?;
    let producer = store.producer("p")?;
    for next in 1..=20 {
        commit_position(&producer, "a", &orders, next)?;
    }

    clock.advance(400 * DAY_MS);
    let offsets = store.get_topic(CONSUMER_OFFSETS_TOPIC).ok_or("no topic")?;
    offsets.compact()?;
    assert_eq!(values(&offsets, 0).len(), 1);
    assert_eq!(store.position("a", &orders, 1)?, Some(20));

    store.backup("/backup")?;
    store.close()?;
    assert!(matches!(store.position("a", &orders, 1), Err(StoreError::Closed)));

    for (options, path) in [(on(&storage), DIR), (on(&storage).read_only(), "/backup")] {
        let store = options.clock(clock.clone()).open(path)?;
        assert_eq!(store.position("a", &store.get_topic("orders").ok_or("no topic")?, 1)?, Some(20));
    }
    Ok(())
}

#[test]
fn a_recreated_topic_has_no_positions() -> Outcome {
    let (store, old) = with_orders(in_memory())?;
    let producer = store.producer("p")?;
    commit_position(&producer, "a", &old, 5)?;
    let mut late = producer.begin()?;
    late.set_position("a", &old, 1, 6)?;

    store.delete_topic("orders")?;
    assert_eq!(block_on(store.broker().fetch_offsets("a", None, true))?, []);

    late.commit()?;
    assert_eq!(store.position("a", &store.topic("orders", TopicConfig::partitions(2))?, 1)?, None);
    Ok(())
}

#[test]
fn a_position_waits_only_for_the_open_transaction_that_has_set_it() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    let broker = store.broker();
    let version = TransactionVersion::V2;
    let begin = |id: &[u8], partition| -> Outcome<_> {
        let producer = init(&broker, id)?;
        let transaction = block_on(broker.verify_offsets(id, producer, "a", version))?;
        let offsets = [(TopicPartition::new("orders", partition), OffsetCommit::new(5, 1))];
        block_on(broker.commit_offsets("a", &offsets, Some(transaction)))?;
        Ok(producer)
    };

    let first = begin(b"first", 0)?;
    let _stays_open = begin(b"second", 1)?;
    let mut position = pin!(store.position_async("a", &orders, 0));
    assert!(poll_once(position.as_mut()).is_pending());

    block_on(broker.end_transaction(b"first", first, COMMIT, version))?;
    assert_eq!(block_on(position)?, Some(5));
    Ok(())
}

/// Writes the example's input.
fn add_words(store: &Store, count: usize) -> Outcome {
    let words = store.topic("words", TopicConfig::partitions(2))?;
    let producer = store.producer("source")?;
    // Each read of the example decodes a batch from its start.
    for first in (0..count).step_by(500) {
        let mut txn = producer.begin()?;
        for number in first..count.min(first + 500) {
            txn.send(&words, number as i32 % 2, "", format!("word {number:07}"))?;
        }
        txn.commit()?;
    }
    Ok(())
}

/// Lets the example finish, and checks its output.
fn assert_each_once(store: &Store, count: usize) -> Outcome {
    example::process(store)?;
    let output = store.get_topic("capitals").ok_or("no topic")?;
    let mut found = [values(&output, 0), values(&output, 1)].concat();
    found.sort();
    assert_eq!(found.len(), count);
    assert!(found.into_iter().eq((0..count).map(|number| format!("WORD {number:07}"))));
    Ok(())
}

#[test]
fn the_example_repeats_and_loses_nothing_after_a_power_loss_at_any_operation() -> Outcome {
    for at in (0..).step_by(scaled(11, 1)) {
        let storage = CrashStorage::new(at as u64);
        let store = on(&storage).open(DIR)?;
        add_words(&store, 70)?;

        storage.set_fault(storage.operations() + at, CrashFault::Stop);
        let is_finished = example::process(&store).is_ok();
        lose_power(&storage, &store, at as u64);

        let restart = || assert_each_once(&on(&storage).open(DIR)?, 70);
        restart().map_err(|error| format!("operation {at}: {error}"))?;

        if is_finished {
            assert!(at > 40, "only {at} operations");
            break;
        }
    }
    Ok(())
}

#[test]
fn the_example_repeats_and_loses_nothing_through_sigkills() -> Outcome {
    if let Some(dir) = std::env::var_os(CHILD) {
        return Ok(example::process(&eager().open(dir)?)?);
    }

    let dir = tempfile::tempdir()?;
    let kills = scaled(4, 100);
    // Far more than the children get through, so that each is killed while it works.
    let count = 15_000 + 500 * kills;
    add_words(&eager().open(&dir)?, count)?;

    for run in 0..kills {
        let name = "positions::the_example_repeats_and_loses_nothing_through_sigkills";
        let mut child = Command::new(std::env::current_exe()?)
            .args(["--exact", name, "--nocapture"])
            .env(CHILD, dir.path())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("no pipe")?).lines().map_while(Result::ok);

        // Every fourth child is killed without waiting for a commit, often during recovery.
        let is_killed_early = run % 4 == 2;
        let commits = if is_killed_early { 0 } else { 1 + run * 7 % 20 };
        let pause_us = if is_killed_early { 20_000 } else { 1_000 };
        assert_eq!(lines.by_ref().filter(|line| line.contains("processed")).take(commits).count(), commits);
        std::thread::sleep(Duration::from_micros(run as u64 * 7919 % pause_us));
        child.kill()?;
        assert_eq!(child.wait()?.signal(), Some(nix::libc::SIGKILL), "child {run} ended by itself");
    }

    assert_each_once(&eager().open(&dir)?, count)
}
