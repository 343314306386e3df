//! Expiration of idle ids, at scale and with failures.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use crate::broker::Broker;
use crate::world::{NOW, value};
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::coordinator::{
    CoordinatorError, Election, IdleValues, InitProducerIdRequest, PendingAnswer, TransactionVersion,
};
use redrive::log::{CoordinatorRecord, Log, LogConfig};
use redrive::transaction_log::TransactionState::{CompleteCommit, Empty, Ongoing};
use redrive::transaction_log::{ValueVersion, encode_key};
use redrive::types::Offset;

const DAY_MS: i64 = 86_400_000;
/// `transactional.id.expiration.ms`
const EXPIRATION_MS: i64 = 7 * DAY_MS;

const WAYS: [IdleValues; 2] = [IdleValues::InLog, IdleValues::Decoded];

/// So many ids in each partition, all complete.
fn loaded(partition_count: u32, ids: usize, idle_values: IdleValues) -> (Broker, Vec<Vec<String>>) {
    let broker = Broker::idle(partition_count, |services| services);
    let partitions = (0..partition_count as i32).map(|partition| {
        let ids: Vec<String> = broker.ids(partition).take(ids).collect();
        for id in &ids {
            broker.write_value(partition, id, &value(CompleteCommit, &[]), 0);
        }
        let mut election: Election = broker.election(partition, 0);
        election.leadership.idle_values = idle_values;
        broker.elect_for(election);
        ids
    });
    let ids = partitions.collect();
    (broker, ids)
}

/// The ids of the tombstones in a partition, batch by batch, with the bytes of each batch.
fn tombstones(broker: &Broker, partition: i32) -> Vec<(usize, Vec<String>)> {
    let mut batches = Vec::new();
    for batch in broker.batches(partition) {
        let gone = batch.records.iter().filter(|record| record.value.is_none());
        let id = |key: &[u8]| String::from_utf8(key[4..].to_vec()).expect("an id");
        let ids: Vec<_> = gone.map(|record| id(record.key.as_deref().expect("a key"))).collect();
        if !ids.is_empty() {
            batches.push((batch.bytes.len(), ids));
        }
    }
    batches
}

#[test]
fn c02_t293_many_ids_in_small_batches() {
    for idle_values in WAYS {
        let (broker, ids) = loaded(2, 500, idle_values);
        for log in &broker.logs {
            log.set_config(LogConfig { max_message_bytes: 512, ..log.config() }).expect("a sane setting");
        }
        broker.clock.advance(EXPIRATION_MS);
        broker.coordinator.tend();
        broker.poll();
        for (partition, ids) in ids.iter().enumerate() {
            let batches = tombstones(&broker, partition as i32);
            assert!(batches.len() > 10 && batches.iter().all(|(bytes, _)| *bytes <= 512), "{idle_values:?}");
            let gone: Vec<String> = batches.into_iter().flat_map(|(_, ids)| ids).collect();
            assert_eq!(gone.len(), ids.len(), "each of them once");
            assert_eq!(gone.iter().collect::<BTreeSet<_>>(), ids.iter().collect());
            assert!(ids.iter().all(|id| broker.state(id).is_none()));
        }
        // Nothing is left to do.
        let end = broker.logs[0].log_end_offset();
        broker.clock.advance(EXPIRATION_MS);
        broker.coordinator.tend();
        assert_eq!(broker.logs[0].log_end_offset(), end);
    }
}

#[test]
fn c02_t294_no_tombstone_fits() {
    for idle_values in WAYS {
        let (broker, ids) = loaded(1, 20, idle_values);
        let (log, config) = (&broker.logs[0], broker.logs[0].config());
        log.set_config(LogConfig { max_message_bytes: 16, ..config }).expect("a sane setting");
        broker.clock.advance(EXPIRATION_MS);
        broker.coordinator.tend();
        assert_eq!(tombstones(&broker, 0), []);
        assert_eq!(broker.cluster.notes.lock().expect("no panic").len(), 1);
        let is_as_before = |id: &String| {
            let transaction = broker.transaction(id).expect("it is known");
            (transaction.state(), transaction.pending_state()) == (CompleteCommit, None)
        };
        assert!(ids[0].iter().all(is_as_before));
        log.set_config(config).expect("a sane setting");
        broker.clock.advance(DAY_MS);
        broker.coordinator.tend();
        broker.poll();
        assert!(ids[0].iter().all(|id| broker.state(id).is_none()));
    }
}

#[test]
fn an_id_that_is_too_long_for_a_batch_keeps_no_other_from_being_removed() {
    for idle_values in WAYS {
        let broker = Broker::idle(1, |services| services);
        let long = "x".repeat(1000);
        for id in ["a", "b", &long, "c", "d"] {
            broker.write_value(0, id, &value(Empty, &[]), 0);
        }
        let mut election = broker.election(0, 0);
        election.leadership.idle_values = idle_values;
        broker.elect_for(election);
        let log = &broker.logs[0];
        log.set_config(LogConfig { max_message_bytes: 500, ..log.config() }).expect("a sane setting");
        let now_ms = NOW + EXPIRATION_MS;
        assert!(broker.shard("a").remove_expired(now_ms).is_err());
        broker.poll();
        let left = ["a", "b", &long, "c", "d"].map(|id| broker.state(id).is_some());
        assert_eq!(left, [false, false, true, false, false], "{idle_values:?}");
    }
}

/// Kafka's requests have no room for them either, but for some that are no text.
#[test]
fn an_id_that_fits_into_no_record_is_not_taken() {
    let broker = Broker::new(1);
    let shard = broker.shard("a");
    for id in [vec![b'x'; 32_768], vec![0xff; 20_000]] {
        let (reply, answer) = PendingAnswer::new();
        shard.init_producer_id(&id, &InitProducerIdRequest::new(60_000), NOW, reply);
        broker.poll();
        assert_eq!(answer.answer(), Some(Err(CoordinatorError::InvalidRequest)));
    }
    drop(broker.init("a"));
    broker.poll();
    assert_eq!(shard.remove_expired(NOW + EXPIRATION_MS).expect("tombstones"), 1);
}

#[test]
fn c02_t295_a_partition_whose_log_is_gone() {
    let (broker, ids) = loaded(2, 3, IdleValues::InLog);
    broker.logs[1].close().expect("a log");
    broker.clock.advance(EXPIRATION_MS);
    broker.coordinator.tend();
    broker.poll();
    assert!(ids[0].iter().all(|id| broker.state(id).is_none()));
    assert_eq!((tombstones(&broker, 0).len(), tombstones(&broker, 1).len()), (1, 0));
    let notes = broker.cluster.notes.lock().expect("no panic");
    assert!(notes.len() == 1 && notes[0].starts_with("1 not removed"), "{notes:?}");
}

#[test]
fn c02_t299_gone_before_its_tombstone_is_acknowledged() {
    for idle_values in WAYS {
        let (broker, ids) = loaded(1, 3, idle_values);
        let id = &ids[0][0];
        let old = broker.shard(id);
        broker.cluster.is_behind.store(true, Ordering::Relaxed);
        broker.clock.advance(EXPIRATION_MS);
        broker.coordinator.tend();
        broker.poll();
        let answer = broker.init(id);
        assert_eq!(answer.try_recv(), Ok(Err(CoordinatorError::ConcurrentTransactions)));
        // The next coordinator has loaded the tombstones.
        broker.elect(0, 1);
        broker.cluster.is_behind.store(false, Ordering::Relaxed);
        broker.poll();
        old.acknowledge(i64::MAX);
        assert_eq!(broker.state(id), None);
        let answer = broker.init(id);
        broker.poll();
        assert_eq!(answer.try_recv().expect("an answer").expect("a producer").producer_epoch, 0);
    }
}

#[test]
fn a_tombstone_that_is_cut_off_leaves_the_id() {
    let (broker, ids) = loaded(1, 3, IdleValues::InLog);
    let end = broker.logs[0].log_end_offset();
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    broker.clock.advance(EXPIRATION_MS);
    broker.coordinator.tend();
    assert!(broker.logs[0].log_end_offset() > end);
    let _ = broker.shard("a").truncate_to(end, 0).expect("a log");
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    for id in &ids[0] {
        assert_eq!(broker.state(id), Some(CompleteCommit));
        let answer = broker.init(id);
        broker.poll();
        assert!(answer.try_recv().expect("an answer").is_ok());
    }
}

#[test]
fn a_second_pass_writes_no_tombstone_again() {
    let (broker, ids) = loaded(1, 600, IdleValues::InLog);
    let shard = broker.shard(&ids[0][0]);
    broker.cluster.is_behind.store(true, Ordering::Relaxed);
    let expire = || shard.remove_expired(NOW + 2 * EXPIRATION_MS).expect("tombstones");
    assert_eq!([expire(), expire()], [600, 0]);
    broker.cluster.is_behind.store(false, Ordering::Relaxed);
    broker.poll();
    assert_eq!((broker.state(&ids[0][0]), expire()), (None, 0));
}

#[test]
fn an_id_that_is_used_again_stays() {
    let (broker, ids) = loaded(1, 3, IdleValues::InLog);
    let id = &ids[0][0];
    broker.clock.advance(EXPIRATION_MS - 1);
    broker.begin(id, &[1], TransactionVersion::V2);
    broker.clock.advance(1);
    broker.coordinator.tend();
    broker.poll();
    assert_eq!([0, 1, 2].map(|number| broker.state(&ids[0][number])), [Some(Ongoing), None, None]);
    // A tombstone would not show in memory, but the next election would lose the id.
    let written: Vec<_> = tombstones(&broker, 0).into_iter().flat_map(|(_, ids)| ids).collect();
    assert_eq!(written, ids[0][1..]);
}

#[test]
fn c02_t137_how_often_is_looked_for_what_is_open_too_long() {
    let broker = Broker::new(1);
    let id = broker.id(0);
    broker.begin(&id, &[1], TransactionVersion::V2);
    // Nothing is due at the first look, a minute later.
    broker.clock.advance(60_000);
    broker.coordinator.tend();
    assert_eq!(broker.transaction(&id).expect("it is known").pending_state(), None);
    broker.clock.advance(9_999);
    broker.coordinator.tend();
    assert_eq!(broker.transaction(&id).expect("it is known").pending_state(), None);
    broker.clock.advance(1);
    broker.coordinator.tend();
    assert!(broker.transaction(&id).expect("it is known").pending_state().is_some());
}

#[test]
fn a_clock_that_is_set_back_keeps_nobody_from_looking() {
    let broker = Broker::new(1);
    let id = broker.id(0);
    broker.clock.advance(DAY_MS);
    broker.coordinator.tend();
    broker.clock.advance(-DAY_MS);
    broker.begin(&id, &[1], TransactionVersion::V2);
    broker.coordinator.tend();
    broker.clock.advance(70_000);
    broker.coordinator.tend();
    assert!(broker.transaction(&id).expect("it is known").pending_state().is_some());
    assert!(broker.logs[0].high_watermark() > Offset(0));
}

#[test]
fn ids_that_are_idle_again_are_left_to_the_log() {
    let (broker, ids) = loaded(1, 300, IdleValues::InLog);
    let (id, ids) = (&ids[0][0], &ids[0][1..]);
    let shard = broker.shard(id);
    for id in ids {
        shard.describe(id.as_bytes()).expect("the leader").expect("it was loaded");
    }
    let producer = broker.begin(id, &[0], TransactionVersion::V2);
    assert_eq!(shard.decoded(), 300);
    let before = shard.describe(ids[7].as_bytes());

    broker.clock.advance(DAY_MS);
    let now_ms = redrive::coordinator::Clock::now_ms(&*broker.clock);
    assert!(broker.coordinator.states().renew(0, now_ms).expect("a load"));
    assert_eq!(shard.decoded(), 1, "only the open one stays");
    assert_eq!(shard.describe(ids[7].as_bytes()), before);
    assert_eq!(broker.transaction(id).expect("it is open").producer(), producer);
    assert!(!broker.coordinator.states().renew(1, now_ms).expect("nothing to load"), "nobody serves it");

    // The next coordinator begins with the newer load.
    broker.elect(0, 1);
    assert_eq!(broker.transaction(id).expect("it is open").producer(), producer);
    assert_eq!(broker.shard(id).describe(ids[7].as_bytes()), before);
}

/// Cleans all that was written so far.
fn clean(log: &Log, now_ms: i64) {
    log.roll(now_ms).expect("a roll");
    let range =
        CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: log.last_stable_offset() };
    let mut cleaner = Cleaner::new(&CleanerConfig { dedupe_buffer_bytes: 1 << 16, ..Default::default() });
    let cleaner = cleaner.as_mut().expect("a cleaner");
    let report = cleaner.clean(log, range, now_ms, &|_| ControlFlow::Continue(())).expect("a cleaning");
    assert!(report.replaced > 0);
    log.remove_deleted(i64::MAX).expect("removed");
}

#[test]
fn idle_ids_are_known_though_the_log_is_cleaned() {
    for idle_values in WAYS {
        let broker = Broker::idle(1, |services| services);
        let ids: Vec<String> = broker.ids(0).take(9).collect();
        // Without the first record every other one lies where its predecessor was.
        broker.write_value(0, &ids[0], &value(Ongoing, &[]), 0);
        for id in &ids {
            broker.write_value(0, id, &value(CompleteCommit, &[]), 0);
        }
        let mut election = broker.election(0, 0);
        election.leadership.idle_values = idle_values;
        broker.elect_for(election);
        let log = &broker.logs[0];
        let first = Arc::downgrade(&log.snapshot().segments()[0]);
        clean(log, NOW);
        assert_eq!(broker.state(&ids[1]), Some(CompleteCommit), "{idle_values:?}");
        // What the cleaner has taken away does not take room for ever.
        broker.clock.advance(DAY_MS);
        broker.coordinator.tend();
        assert!(first.upgrade().is_none(), "{idle_values:?}");
        assert!(ids.iter().all(|id| broker.state(id) == Some(CompleteCommit)), "{idle_values:?}");
    }
}

/// Its tombstone was cleaned away, and it had been read before there was one.
#[test]
fn an_id_that_is_gone_does_not_come_back_with_the_next_election() {
    let (broker, ids) = loaded(1, 3, IdleValues::InLog);
    broker.clock.advance(EXPIRATION_MS);
    broker.coordinator.tend();
    broker.poll();
    for days in [7, 9] {
        clean(&broker.logs[0], NOW + days * DAY_MS);
        broker.write_value(0, "another", &value(Empty, &[]), 0);
    }
    assert!(tombstones(&broker, 0).is_empty());
    broker.elect(0, 1);
    assert_eq!([0, 1, 2].map(|number| broker.state(&ids[0][number])), [None; 3]);
}

#[test]
fn ids_that_are_gone_take_no_memory_in_the_end() {
    let broker = Broker::idle(1, |services| services);
    let (mut keys, mut bytes) = (Vec::new(), Vec::new());
    for number in 0..100_000 {
        let mut key = Vec::new();
        encode_key(format!("id-{number}").as_bytes(), &mut key).expect("a key");
        keys.push(key);
    }
    value(CompleteCommit, &[]).encode(ValueVersion::V1, &mut bytes).expect("a value");
    let record = |key| CoordinatorRecord { timestamp_ms: NOW, key, value: Some(&bytes) };
    let records = keys.iter().map(|key| record(&key[..]));
    broker.logs[0].append_coordinator_records(records, 0, NOW).expect("an append");
    broker.replicate(0);
    broker.elect(0, 0);
    let shard = broker.shard("id-0");

    broker.clock.advance(EXPIRATION_MS);
    thread::scope(|scope| {
        let tending = scope.spawn(|| broker.coordinator.tend());
        while !tending.is_finished() {
            broker.poll();
        }
    });
    broker.poll();
    assert_eq!(shard.describe(b"id-0"), Ok(None));
    // If all tombstones were replicated by then they have been left to a newer load already.
    broker.clock.advance(DAY_MS);
    broker.coordinator.tend();
    assert_eq!((shard.decoded(), shard.removed()), (0, 0));
    assert_eq!(shard.describe(b"id-0"), Ok(None));
}
