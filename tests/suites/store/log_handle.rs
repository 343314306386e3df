//! Writes through `Partition::log`: each works with the store, or fails and names the right call.

use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord, TransactionMarker};
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::Election;
use redrive::log::{LeaderRequest, Log, LogConfig, MarkerRequest};
use redrive::log_dir::{LedLog, end_transactions};
use redrive::testing::CrashStorage;
use redrive::{Durability, EndedTransaction, Offset, ProducerId, Store, Topic, TopicConfig};

use super::support::{DIR, Outcome, START_MS, STATE, assert_verifies, commit, on, values_of};

type Write = fn(&Arc<Log>) -> Outcome;

const ABORT_MARKER: TransactionMarker = TransactionMarker {
    producer_id: ProducerId(7),
    producer_epoch: 0,
    end: EndTransactionMarker { committed: false, coordinator_epoch: 0 },
};

fn batch_at(offset: Offset) -> Outcome<Vec<u8>> {
    let record = NewRecord { timestamp: 1, key: Some(b"key"), ..NewRecord::default() };
    Ok(BatchBuilder::new(offset).leader_epoch(0).push(&record)?.build()?)
}

/// Opens a store whose topic has the committed values `a` and `b`, at offsets 0 and 2.
fn filled(disk: &CrashStorage, config: TopicConfig) -> Outcome<(Store, Topic)> {
    let store = on(disk).set("log.cleaner.threads", 0).open(DIR)?;
    let topic = store.topic("orders", config)?;
    let producer = store.producer("billing")?;
    commit(&producer, &topic, "a")?;
    commit(&producer, &topic, "b")?;
    Ok((store, topic))
}

/// Commits `c`, and returns the values after the store was closed, verified and opened again.
fn values_after_a_restart(disk: &CrashStorage, store: Store, topic: &Topic) -> Outcome<Vec<String>> {
    commit(&store.producer("billing")?, topic, "c")?;
    store.close()?;
    assert_verifies(disk, DIR)?;

    let reopened = on(disk).set("log.cleaner.threads", 0).open(DIR)?;
    values_of(&reopened, "orders", 0)
}

#[test]
fn a_write_that_would_bypass_the_store_changes_nothing_and_names_the_right_call() -> Outcome {
    let end_transaction: Write = |log| {
        let partitions = vec![log.topic_partition().clone()];
        let ended = EndedTransaction { marker: ABORT_MARKER, transaction_version: 0, partitions };
        let lead = |_: &_| Ok(LedLog { log: Arc::clone(log), leader_epoch: 0 });
        let mut ended = end_transactions(&[ended], START_MS, lead, |_, _| {}).remove(0);
        ended.partitions.remove(0)?;
        Ok(())
    };
    let compact: Write = |log| {
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: Offset(0) };
        let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
        Ok(cleaner.clean(log, range, START_MS, &|_| ControlFlow::Continue(())).map(drop)?)
    };

    // Each write comes with the call that its error must name.
    let writes: [(&str, Write); 15] = [
        ("Topic::compact", compact),
        ("Broker::coordinator", |log| Ok(Election::new(Arc::clone(log), 9, NonZero::<u32>::MIN).map(drop)?)),
        ("Partition::truncate_to", |log| Ok(log.truncate_to(Offset(2), START_MS).map(drop)?)),
        ("Partition::reset", |log| Ok(log.truncate_fully_and_start_at(Offset(9), None, START_MS)?)),
        ("Broker::produce", |log| {
            Ok(log.append_as_leader(&mut batch_at(Offset(0))?, &LeaderRequest::new(0, START_MS)).map(drop)?)
        }),
        ("Partition::append_as_follower", |log| {
            Ok(log.append_as_follower(&batch_at(Offset(4))?, 0, START_MS).map(drop)?)
        }),
        ("Broker::write_markers", |log| {
            let markers = [MarkerRequest { marker: ABORT_MARKER, transaction_version: 0 }];
            let appended = log.append_markers(&markers, 0, START_MS)?;
            panic!("the whole call must fail, but its results are {:?}", appended.results)
        }),
        ("Broker::write_markers", end_transaction),
        ("Partition::become_leader", |log| Ok(log.assign_leader_epoch(5).map(drop)?)),
        ("Partition::set_high_watermark", |log| Ok(log.update_high_watermark(Offset(0)).map(drop)?)),
        ("Partition::set_high_watermark", |log| Ok(log.increment_high_watermark(Offset(4)).map(drop)?)),
        ("Store::topic", |log| Ok(log.set_config(LogConfig::default())?)),
        ("StoreOptions::durability", |log| Ok(log.set_durability(Durability::PageCache)?)),
        ("Store::delete_topic", |log| Ok(log.rename_directory(Path::new("/data/elsewhere"))?)),
        ("Store::close", |log| Ok(log.close()?)),
    ];

    let disk = CrashStorage::new(0);
    let (store, topic) = filled(&disk, TopicConfig::partitions(1))?;
    let partition = topic.partition(0)?;
    let before = partition.offsets();

    for (replacement, write) in writes {
        let message = write(partition.log()).expect_err(replacement).to_string();
        assert!(message.starts_with("orders-0 belongs to a Store"), "{message}");
        assert!(message.contains(replacement), "{message}");
        assert_eq!(partition.offsets(), before, "{message}");
    }

    let state = store.broker().partition(STATE, 0)?;
    let refused = state.log().increment_log_start_offset(Offset(1)).expect_err("the ids' records are needed");
    assert!(refused.to_string().contains("Topic::compact"), "{refused}");
    assert_eq!(values_after_a_restart(&disk, store, &topic)?, ["a", "b", "c"]);
    Ok(())
}

#[test]
fn the_other_writes_work_with_the_store() -> Outcome {
    let free_prefix: Write = |log| {
        log.roll(START_MS)?;
        log.increment_log_start_offset(Offset(4))?;
        log.delete_segments_below_start(START_MS)?;
        Ok(log.remove_deleted(i64::MAX).map(drop)?)
    };
    let compact: Write = |log| {
        log.roll(START_MS)?;
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: Offset(4) };
        let mut cleaner = Cleaner::new(&CleanerConfig::default())?;
        Ok(cleaner.clean(log, range, START_MS, &|_| ControlFlow::Continue(())).map(drop)?)
    };
    let change_settings: Write = |log| {
        log.set_write_coalescing(false);
        log.set_transaction_verification(false);
        log.set_limits(log.limits());
        Ok(())
    };

    let all = &["a", "b", "c"][..];
    // Each write comes with the values that are left after it and one more commit.
    let writes: [(&str, Write, &[&str]); 10] = [
        ("a roll", |log| Ok(log.roll(START_MS).map(drop)?), all),
        ("a sync", |log| Ok(log.sync()?), all),
        ("a flush", |log| Ok(log.flush(Offset(4))?), all),
        ("a recovery checkpoint", |log| Ok(log.checkpoint_recovery(0).map(drop)?), all),
        ("a check of the indexes", |log| Ok(log.check_transaction_indexes(Offset(0)).map(drop)?), all),
        (
            "retention, which the topic does not have",
            |log| Ok(log.delete_old_segments(i64::MAX).map(drop)?),
            all,
        ),
        ("the expiration of producers", |log| Ok(_ = log.remove_expired_producers(i64::MAX)), all),
        ("settings that are not stored", change_settings, all),
        ("freeing a prefix", free_prefix, &["c"]),
        ("a compaction pass", compact, &["b", "c"]),
    ];

    for (case, write, expected) in writes {
        let disk = CrashStorage::new(0);
        let (store, topic) = filled(&disk, TopicConfig::partitions(1).compacted())?;
        write(topic.partition(0)?.log())?;
        assert_eq!(values_after_a_restart(&disk, store, &topic)?, expected, "{case}");
    }
    Ok(())
}
