//! A follower's fetches, and a leader's first moments.

use std::future::{pending, ready};
use std::pin::pin;
use std::sync::{Arc, Mutex};

use redrive::batch::BatchBuilder;
use redrive::io::Storage;
use redrive::replay::Replay;
use redrive::testing::{CrashStorage, ManualClock};
use redrive::{
    Clock, Durability, FetchedPartition, FollowerFetch, ListOffsetsParams, ListOffsetsPartition, NewRecord,
    Offset, Partition, ReadUpTo, Store, StoreError, StoreOptions, Topic, TopicConfig, Uuid, block_on,
};

use super::protocol::{
    FENCED_LEADER_EPOCH, INCONSISTENT_TOPIC_ID, LEADER_NOT_AVAILABLE, OFFSET_NOT_AVAILABLE,
};
use super::support::{
    DAY_MS, DIR, LOG_END, Outcome, START_MS, STATE, assert_verifies, clock, eventually, in_memory, init, on,
    poll_once, values, with_orders,
};

const FETCH_BYTES: u32 = 1 << 20;

/// A store with one replica of `orders-0`.
struct Replica {
    storage: CrashStorage,
    clock: Arc<ManualClock>,
    store: Store,
    topic: Topic,
    partition: Partition,
}

/// Only the tests compact.
fn options(storage: &CrashStorage) -> StoreOptions {
    on(storage).replicated().set("log.cleaner.backoff.ms", i32::MAX)
}

fn replicas<const N: usize>() -> [Replica; N] {
    let config = TopicConfig::partitions(1).id(Uuid([1; 16])).compacted().set("segment.bytes", 1024);
    let clock = clock();
    [(); N].map(|()| Replica::open(config.clone(), &clock).expect("a store"))
}

impl Replica {
    fn open(config: TopicConfig, clock: &Arc<ManualClock>) -> Outcome<Self> {
        let storage = CrashStorage::new(0);
        let store = options(&storage).clock(clock.clone()).open(DIR)?;
        let topic = store.topic("orders", config)?;
        Ok(Self { storage, clock: clock.clone(), store, partition: topic.partition(0)?, topic })
    }

    /// Opens the closed store again.
    fn reopen(&mut self) -> Outcome {
        self.store = options(&self.storage).clock(self.clock.clone()).open(DIR)?;
        self.topic = self.store.get_topic("orders").ok_or("no topic")?;
        self.partition = self.topic.partition(0)?;
        Ok(())
    }

    /// Appends one batch. A word is a record's key and value, or with a leading minus that key's tombstone.
    fn append(&self, words: &str) -> Outcome {
        let mut batch = BatchBuilder::new(Offset(0));
        for word in words.split(' ') {
            let key = word.trim_start_matches('-');
            let value = (key == word).then_some(word.as_bytes());
            batch.push(&NewRecord {
                timestamp: self.clock.now_ms(),
                key: Some(key.as_bytes()),
                value,
                headers: &[],
            })?;
        }

        drop(self.partition.append(&mut batch.build()?, None)?);
        Ok(self.partition.log().sync()?)
    }

    /// Appends a batch, and raises the high watermark over it.
    fn commit(&self, words: &str) -> Outcome {
        self.append(words)?;
        Ok(self.partition.set_high_watermark(LOG_END)?)
    }

    /// Returns the response, and whether the request counts as progress.
    fn answer(&self, request: &FollowerFetch) -> Result<(FetchedPartition, bool), StoreError> {
        let mut counts = false;
        let requests = [request.clone()];
        let broker = self.store.broker();
        let mut results =
            block_on(broker.fetch_for_follower(&requests, FETCH_BYTES, ready(()), |_| counts = true));
        Ok((results.remove(0)?, counts))
    }

    /// Fetches until nothing changes, and returns the offsets that have counted as progress.
    fn follow(&self, leader: &Self) -> Outcome<Vec<i64>> {
        self.partition.become_follower()?;
        let epoch = leader.partition.leader_epoch().ok_or("no leader")?;

        let mut counted = Vec::new();
        for _ in 0..100 {
            let request = self.partition.next_fetch(epoch)?;
            let (fetched, counts) = leader.answer(&request)?;
            counted.extend(counts.then_some(request.fetch_offset.0));
            self.partition.apply_fetch(&request, &fetched)?;
            if self.partition.next_fetch(epoch)? == request {
                return Ok(counted);
            }
        }
        Err("the follower does not catch up".into())
    }

    fn words(&self) -> String {
        values(&self.topic, 0).join(" ")
    }
}

#[test]
fn on_append_comes_again_and_a_long_poll_ends_once_the_bytes_can_be_read() -> Outcome {
    let calls = Arc::new(Mutex::new(0));
    let counter = calls.clone();
    let options = in_memory().replicated().durability(Durability::OnFlush);
    let (store, orders) = with_orders(options.on_append(move |_| *counter.lock().expect("a lock") += 1))?;
    let partition = orders.partition(0)?;
    let requests = [partition.next_fetch(0)?];
    partition.become_leader(0)?;

    let broker = store.broker();
    let mut fetch = pin!(broker.fetch_for_follower(&requests, FETCH_BYTES, pending(), |_| {}));
    let mut batch = BatchBuilder::new(Offset(0)).push(&NewRecord::default())?.build()?;
    drop(partition.append(&mut batch, None)?);
    assert!(poll_once(fetch.as_mut()).is_pending());

    // The caller of `sync` may hold a lock that the callback takes.
    let held = calls.lock().expect("a lock");
    assert_eq!(*held, 1);
    partition.log().sync()?;
    drop(held);

    assert_eq!(*block_on(fetch).remove(0)?.records, batch);
    eventually(|| *calls.lock().expect("a lock") == 2);
    Ok(())
}

#[test]
fn a_follower_that_has_diverged_in_two_epochs_counts_only_after_its_truncation() -> Outcome {
    let [a, b] = replicas();
    a.partition.become_leader(0)?;
    a.commit("shared")?;
    b.follow(&a)?;

    // The two lead in turns, and neither fetches from the other.
    for (leader, epoch, words) in [(&a, 1, "a1"), (&b, 2, "b2 b2"), (&a, 3, "a3 a3"), (&b, 4, "b4")] {
        leader.partition.become_leader(epoch)?;
        leader.append(words)?;
    }
    b.commit("last")?;

    assert_eq!(a.follow(&b)?, [1, 5]);
    assert_eq!(a.words(), "shared b2 b2 b4 last");
    Ok(())
}

#[test]
fn a_diverged_follower_without_leader_epochs_truncates() -> Outcome {
    for has_lost_file in [true, false] {
        let [mut old, new] = replicas();
        old.partition.become_leader(0)?;
        old.commit("shared")?;
        new.follow(&old)?;
        old.append("lost lost")?;
        new.partition.become_leader(1)?;
        new.commit("b1 b2 b3")?;

        if has_lost_file {
            old.store.close()?;
            old.storage.remove_file(format!("{DIR}/orders-0/leader-epoch-checkpoint").as_ref())?;
            old.reopen()?;
            assert_eq!(old.partition.next_fetch(1)?.last_fetched_epoch, 0, "the open rebuilds the epochs");
        } else {
            // A follower of an earlier release sends no epoch. It keeps only what is below its high watermark.
            old.partition.become_follower()?;
            let mut request = old.partition.next_fetch(1)?;
            request.last_fetched_epoch = -1;
            let (fetched, counts) = new.answer(&request)?;
            assert_eq!((fetched.diverging_epoch.map(|end| end.end_offset), counts), (Some(Offset(1)), false));
        }
        old.follow(&new)?;
        assert_eq!(old.words(), "shared b1 b2 b3");
    }
    Ok(())
}

#[test]
fn a_late_response_of_an_earlier_leader_truncates_nothing() -> Outcome {
    let [follower, empty] = replicas();
    follower.partition.become_leader(0)?;
    follower.append("kept")?;
    follower.partition.become_follower()?;

    empty.partition.become_leader(1)?;
    let request = follower.partition.next_fetch(1)?;
    let (late, _) = empty.answer(&request)?;
    assert!(late.diverging_epoch.is_some());

    follower.partition.next_fetch(2)?;
    follower.partition.apply_fetch(&request, &late)?;
    assert_eq!(follower.partition.offsets().log_end_offset, Offset(1));
    assert_eq!(
        follower.partition.next_fetch(1).map_err(|error| error.error_code()),
        Err(FENCED_LEADER_EPOCH)
    );
    assert!(matches!(follower.partition.become_leader(1), Err(StoreError::InvalidConfig(_))));
    Ok(())
}

#[test]
fn a_divergence_that_compaction_has_hidden_from_the_leader_is_truncated() -> Outcome {
    let [old, second, third] = replicas();
    old.partition.become_leader(0)?;
    old.commit("shared")?;
    second.follow(&old)?;
    old.append("diverged")?;

    // The third replica never sees offset 1, where epoch 1 has begun.
    second.partition.become_leader(1)?;
    second.commit("key")?;
    second.commit("key")?;
    second.topic.compact()?;
    third.follow(&second)?;
    third.partition.become_leader(2)?;

    old.follow(&third)?;
    assert_eq!(old.words(), "shared key");
    Ok(())
}

#[test]
fn a_follower_that_has_missed_a_tombstone_copies_the_log_again() -> Outcome {
    let [leader, follower] = replicas();
    leader.partition.become_leader(0)?;

    // A timestamp in the future must not make the follower look current.
    leader.clock.advance(9 * DAY_MS);
    leader.commit("deleted kept")?;
    leader.clock.advance(-9 * DAY_MS);
    follower.follow(&leader)?;

    // Two passes remove the tombstone before the follower fetches again.
    leader.commit("-deleted")?;
    for _ in 0..2 {
        leader.commit("later")?;
        leader.topic.compact()?;
        leader.clock.advance(2 * DAY_MS);
    }
    assert_eq!(leader.words(), "kept later");

    follower.follow(&leader)?;
    assert_eq!(follower.words(), "kept later");
    Ok(())
}

#[test]
fn a_follower_with_another_topic_id_is_refused_with_the_remedy() -> Outcome {
    let [leader] = replicas();
    leader.partition.become_leader(0)?;

    let follower = Replica::open(leader.topic.config().without_id(), &leader.clock)?;
    let error = leader.answer(&follower.partition.next_fetch(0)?).expect_err("a refusal");
    assert_eq!(error.error_code(), INCONSISTENT_TOPIC_ID);
    assert!(error.to_string().contains("TopicConfig::id"), "{error}");
    Ok(())
}

#[test]
fn a_reset_inside_a_batch_keeps_its_records_deleted_through_a_power_loss() -> Outcome {
    let [leader, fetching, copying] = replicas();
    leader.partition.become_leader(0)?;
    leader.commit("a b")?;
    leader.commit("c d e")?;
    leader.topic.delete_records(0, 3)?;

    fetching.follow(&leader)?;
    copying.partition.reset(Offset(3))?;
    let read = leader.partition.log().read(Offset(3), FETCH_BYTES, ReadUpTo::LogEnd, true)?;
    copying.partition.append_as_follower(&read.bytes)?;
    copying.partition.set_high_watermark(Offset(5))?;

    for follower in [fetching, copying] {
        assert_eq!(follower.words(), "d e");

        follower.storage.set_fault(follower.storage.operations(), redrive::testing::CrashFault::Stop);
        let _ = follower.store.close();
        follower.storage.power_loss(0);
        let offsets = options(&follower.storage).open(DIR)?.broker().partition("orders", 0)?.offsets();
        assert_eq!(offsets.log_start_offset..offsets.log_end_offset, Offset(3)..Offset(5));
    }
    Ok(())
}

#[test]
fn a_new_leader_lists_no_end_until_its_high_watermark_has_reached_its_epoch() -> Outcome {
    const LATEST: i64 = -1;
    const EARLIEST: i64 = -2;
    const CONSUMER: i32 = -1;
    const READ_UNCOMMITTED: i8 = 0;
    const NO_LEADER_EPOCH: i32 = -1;
    // Clients know OFFSET_NOT_AVAILABLE from version 5 on.
    const LIST_OFFSETS_V4: i16 = 4;
    const LIST_OFFSETS_V5: i16 = 5;

    // Epoch 1 starts at offset 2, while the high watermark is 1.
    let [replica] = replicas();
    replica.partition.become_leader(0)?;
    replica.commit("a")?;
    replica.clock.advance(1);
    replica.append("b")?;
    replica.partition.become_leader(1)?;
    replica.append("c")?;

    let list = |version, timestamp| {
        let params = ListOffsetsParams { version, replica_id: CONSUMER, isolation_level: READ_UNCOMMITTED };
        let wanted = ListOffsetsPartition {
            topic: "orders",
            partition: 0,
            current_leader_epoch: NO_LEADER_EPOCH,
            timestamp,
        };
        let found = replica.store.broker().list_offsets(&params, &[wanted]).remove(0);
        found.map(|found| found.map(|found| found.offset.0)).map_err(|error| error.error_code())
    };

    for time in [EARLIEST, START_MS] {
        assert_eq!(list(LIST_OFFSETS_V5, time), Ok(Some(0)), "time {time}");
    }
    for time in [LATEST, START_MS + 1, START_MS + 2] {
        assert_eq!(list(LIST_OFFSETS_V5, time), Err(OFFSET_NOT_AVAILABLE), "time {time}");
    }
    assert_eq!(list(LIST_OFFSETS_V4, LATEST), Err(LEADER_NOT_AVAILABLE));

    replica.partition.set_high_watermark(Offset(2))?;
    for (time, offset) in [
        (LATEST, Some(2)),
        (EARLIEST, Some(0)),
        (START_MS, Some(0)),
        (START_MS + 1, Some(1)),
        (START_MS + 2, None),
    ] {
        assert_eq!(list(LIST_OFFSETS_V5, time), Ok(offset), "time {time}");
    }
    Ok(())
}

#[test]
fn a_follower_that_rolls_at_its_leaders_gap_is_complete_unless_it_loses_a_segment() -> Outcome {
    let source = in_memory().open(DIR)?;
    init(&source.broker(), b"id")?;
    let record = source.broker().partition(STATE, 0)?.log().read(Offset(0), 1, ReadUpTo::LogEnd, true)?.bytes;
    // Ten copies of that batch with consecutive base offsets, which the CRC does not cover.
    let ten_from = |first: i64| {
        let at = |offset: i64| [&offset.to_be_bytes(), &record[size_of::<i64>()..]].concat();
        Vec::from_iter((first..first + 10).flat_map(at))
    };

    // The last gap is longer than any segment.
    for (after_gap, lost) in [(50, 10), (50, 20), (50, 60), (50, 70), (1 << 32, (1_i64 << 32) + 10)] {
        let storage = CrashStorage::new(0);
        let store = options(&storage).set("transaction.state.log.segment.bytes", 1500).open(DIR)?;
        for first in [0, 10, after_gap, after_gap + 10, after_gap + 20, after_gap + 30] {
            store.broker().partition(STATE, 0)?.append_as_follower(&ten_from(first))?;
        }
        store.close()?;

        let checkpoint = format!("{DIR}/cleaner-offset-checkpoint");
        if storage.content(&checkpoint).is_none() {
            storage.create_file(checkpoint.as_ref())?.write_at(0, b"0\n0\n")?;
        }

        let replay = || Replay::open(Arc::new(storage.clone()), [DIR])?.run();
        assert!(replay()?.is_complete());
        assert_verifies(&storage, DIR)?;

        for extension in ["log", "index", "timeindex"] {
            storage.remove_file(format!("{DIR}/{STATE}-0/{lost:020}.{extension}").as_ref())?;
        }
        assert!(matches!(replay(), Err(redrive::Error::Refused { .. })), "without segment {lost}");
    }
    Ok(())
}

#[test]
fn two_runs_from_one_backup_issue_different_producer_ids() -> Outcome {
    for (case, step_ms) in [("the clock advances", 10), ("the file is ahead of the clock", 0)] {
        let clock = clock();
        let options = in_memory().clock(clock.clone());
        let next_id = |store: &Store| {
            block_on(store.broker().init_producer_id(None, &redrive::InitProducerIdRequest::new(1)))
        };

        let store = options.clone().open(DIR)?;
        next_id(&store)?;
        store.backup("/backup")?;
        store.close()?;

        clock.advance(step_ms);
        let running = next_id(&options.clone().open(DIR)?)?;
        clock.advance(step_ms);
        assert_ne!(next_id(&options.open("/backup")?)?, running, "{case}");
    }
    Ok(())
}

/// A leader with several segments, and a follower that has them all.
fn caught_up() -> Outcome<[Replica; 2]> {
    let [leader, follower] = replicas();
    leader.partition.become_leader(1)?;
    for number in 0..50 {
        leader.commit(&format!("key-{number}"))?;
    }
    follower.follow(&leader)?;
    Ok([leader, follower])
}

#[test]
fn a_follower_that_has_lost_a_segment_is_refused_until_it_gives_up_the_later_ones_and_fetches_them() -> Outcome
{
    for lost_number in [0, 1] {
        let [leader, mut follower] = caught_up()?;
        let lost = follower.partition.log().segment_base_offsets()[lost_number];
        follower.store.close()?;
        for extension in ["log", "index", "timeindex"] {
            follower.storage.remove_file(format!("{DIR}/orders-0/{:020}.{extension}", lost.0).as_ref())?;
        }

        let options = options(&follower.storage).clock(follower.clock.clone());
        let error = options.clone().open(DIR).err().ok_or("the replica opens")?.to_string();
        assert!(
            error.contains(&format!("from offset {lost} ")) && error.contains("accept_data_loss"),
            "{error}"
        );

        options.accept_data_loss().open(DIR)?.close()?;
        follower.reopen()?;
        let offsets = follower.partition.offsets();
        assert_eq!((offsets.log_start_offset, offsets.log_end_offset), (Offset(0), lost));

        follower.follow(&leader)?;
        assert_eq!(follower.words(), leader.words());
        assert_eq!(values(&follower.topic, 0).len(), 50);
    }
    Ok(())
}

#[test]
fn a_follower_whose_recovery_would_cut_a_sealed_segment_is_refused_until_its_end_is_deleted() -> Outcome {
    let [leader, mut follower] = caught_up()?;
    let bases = follower.partition.log().segment_base_offsets();
    follower.store.close()?;
    let path = |base: Offset, extension| format!("{DIR}/orders-0/{:020}.{extension}", base.0);
    let mut bytes = follower.storage.content(path(bases[1], "log")).ok_or("no segment")?;
    *bytes.last_mut().ok_or("no batch")? ^= 1;
    follower.storage.open_writable(path(bases[1], "log").as_ref())?.write_at(0, &bytes)?;
    follower.storage.remove_file(path(bases[1], "index").as_ref())?;

    let options = options(&follower.storage).clock(follower.clock.clone());
    let error = options.open(DIR).err().ok_or("the replica opens")?.to_string();
    assert!(error.contains("cannot fetch the middle of a log"), "{error}");

    for base in &bases[1..] {
        follower.storage.remove_file(path(*base, "log").as_ref())?;
    }
    follower.reopen()?;
    follower.follow(&leader)?;
    assert_eq!(follower.words(), leader.words());
    Ok(())
}

#[test]
fn replicas_without_a_shared_source_start_their_producer_ids_far_apart() -> Outcome {
    let first_id = || -> Outcome<i64> {
        // Each store's clock shows the same time.
        let store = in_memory().clock(clock()).replicated().open(DIR)?;
        let request = redrive::InitProducerIdRequest::new(60_000);
        Ok(block_on(store.broker().init_producer_id(None, &request))?.producer_id.0)
    };
    let ids = [first_id()?, first_id()?];
    // This fails by chance once in 2^28 runs.
    assert!(ids[0].abs_diff(ids[1]) > 1 << 32, "{ids:?}");
    Ok(())
}
