//! Expiration of idle ids, at scale and with failures.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread;

use redrive::batch::BatchFrame;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::coordinator::{
    Clock, CoordinatorError, CoordinatorObserver, InitProducerIdRequest, TransactionVersion,
};
use redrive::internals::{CoordinatorRecord, PendingAnswer, Services, StateManagerSteps};
use redrive::log::Log;
use redrive::producer_state::ProducerStateManager;
use redrive::transaction_log::TransactionMetadata;
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::types::{Offset, ProducerId};
use redrive_tests::logs::{BatchSpec, RecordSpec, TRANSACTIONAL};

use crate::harness::broker::{Broker, init_and_poll, producer, serving, set_max_message_bytes};
use crate::harness::topic::{key_bytes, value, value_bytes};
use crate::harness::{
    ANY_RECORD_FITS, COMMIT, CONCURRENT, DAY_MS, EXPIRATION_MS, IDLE_VALUES, IdleValues, LOADED_ID,
    NO_RECORD_FITS, NOW, TRANSACTION_TIMEOUT_MS, V2,
};

/// Loads `ids` completed transactions into each partition, and returns their ids by partition.
fn loaded(partition_count: u32, ids: usize, idle_values: IdleValues) -> (Broker, Vec<Vec<String>>) {
    let broker = Broker::unelected(partition_count);
    let partitions = (0..partition_count as i32).map(|partition| {
        let ids: Vec<String> = broker.ids(partition).take(ids).collect();
        for id in &ids {
            broker.write_value(partition, id, &value(CompleteCommit, &[]), 0);
        }
        broker.elect(partition, 0);
        broker.place(&ids, idle_values);
        ids
    });
    let ids = partitions.collect();
    (broker, ids)
}

/// Returns the size and ids of each batch that has tombstones.
fn tombstones(broker: &Broker, partition: i32) -> Vec<(usize, Vec<String>)> {
    let mut batches = Vec::new();
    for batch in broker.batches(partition) {
        let expired = batch.records.iter().filter(|record| record.value.is_none());
        let id = |key: &[u8]| String::from_utf8(key[4..].to_vec()).expect("an id");
        let ids: Vec<_> = expired.map(|record| id(record.key.as_deref().expect("a key"))).collect();
        if !ids.is_empty() {
            batches.push((batch.bytes.len(), ids));
        }
    }
    batches
}

#[test]
fn each_expired_id_gets_one_tombstone_within_the_batch_size_limit() {
    for idle_values in IDLE_VALUES {
        let (broker, ids) = loaded(2, 500, idle_values);
        (0..2).for_each(|partition| set_max_message_bytes(&broker, partition, 512));

        broker.maintain_after(EXPIRATION_MS);
        broker.poll();

        for (partition, ids) in ids.iter().enumerate() {
            let batches = tombstones(&broker, partition as i32);
            assert!(batches.len() > 10 && batches.iter().all(|(bytes, _)| *bytes <= 512), "{idle_values:?}");
            let expired: Vec<String> = batches.into_iter().flat_map(|(_, ids)| ids).collect();
            assert_eq!(expired.len(), ids.len(), "one tombstone per id");
            assert_eq!(expired.iter().collect::<BTreeSet<_>>(), ids.iter().collect());
            assert!(ids.iter().all(|id| broker.state(id).is_none()));
        }

        // A second check writes nothing.
        let end = broker.logs[0].log_end_offset();
        broker.maintain_after(EXPIRATION_MS);
        assert_eq!(broker.logs[0].log_end_offset(), end);
    }
}

#[test]
fn ids_are_unchanged_while_no_tombstone_fits_and_expire_later() {
    for idle_values in IDLE_VALUES {
        let (broker, ids) = loaded(1, 20, idle_values);
        set_max_message_bytes(&broker, 0, NO_RECORD_FITS);

        broker.maintain_after(EXPIRATION_MS);
        assert_eq!(tombstones(&broker, 0), []);
        assert_eq!(broker.cluster.events.lock().expect("no panic").len(), 1);
        let is_as_before = |id: &String| {
            let transaction = broker.known(id);
            (transaction.state(), transaction.pending_state()) == (CompleteCommit, None)
        };
        assert!(ids[0].iter().all(is_as_before));

        set_max_message_bytes(&broker, 0, ANY_RECORD_FITS);
        broker.maintain_after(DAY_MS);
        broker.poll();
        assert!(ids[0].iter().all(|id| broker.state(id).is_none()));
    }
}

#[test]
fn an_id_too_long_for_a_batch_does_not_block_the_expiration_of_others() {
    for idle_values in IDLE_VALUES {
        let long = "x".repeat(1000);
        let ids = ["a", "b", &long, "c", "d"];
        let broker = serving(&ids.map(|id| (id, value(Empty, &[]))), V2);
        broker.place(ids, idle_values);

        set_max_message_bytes(&broker, 0, 500);
        let now_ms = NOW + EXPIRATION_MS;
        assert!(broker.shard("a").remove_expired(now_ms).is_err());
        broker.poll();
        let left = ["a", "b", &long, "c", "d"].map(|id| broker.state(id).is_some());
        assert_eq!(left, [false, false, true, false, false], "{idle_values:?}");
    }
}

/// Such an id could never get a tombstone. Kafka's requests can carry one only if it is not UTF-8.
#[test]
fn an_id_too_long_for_a_record_key_is_rejected() {
    let broker = Broker::new(1);
    let shard = broker.shard("a");
    for id in [vec![b'x'; 32_768], vec![0xff; 20_000]] {
        let (reply, answer) = PendingAnswer::new();
        shard.init_producer_id(&id, &InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS), NOW, reply);
        broker.poll();
        assert_eq!(answer.answer(), Some(Err(CoordinatorError::InvalidRequest)));
    }

    drop(broker.init("a"));
    broker.poll();
    assert_eq!(shard.remove_expired(NOW + EXPIRATION_MS).expect("tombstones"), 1);
}

#[test]
fn a_closed_log_is_reported_and_other_partitions_still_expire() {
    let (broker, ids) = loaded(2, 3, IdleValues::InLog);
    broker.logs[1].close().expect("a log");

    broker.maintain_after(EXPIRATION_MS);
    broker.poll();
    assert!(ids[0].iter().all(|id| broker.state(id).is_none()));
    assert_eq!(tombstones(&broker, 0).len(), 1);
    assert_eq!(tombstones(&broker, 1).len(), 0);
    let events = broker.cluster.events.lock().expect("no panic");
    assert_eq!(events.len(), 1, "{events:?}");
    assert!(events[0].starts_with("1 maintenance failed"), "{events:?}");
}

#[test]
fn a_failover_before_the_tombstone_is_acknowledged_still_removes_the_id() {
    for idle_values in IDLE_VALUES {
        let (broker, ids) = loaded(1, 3, idle_values);
        let id = &ids[0][0];
        let old = broker.shard(id);

        broker.cluster.stall_replication();
        broker.maintain_after(EXPIRATION_MS);
        broker.poll();
        let answer = broker.init(id);
        assert_eq!(answer.try_recv(), Ok(Err(CoordinatorError::ConcurrentTransactions)));

        // The next coordinator has loaded the tombstones.
        broker.elect(0, 1);
        broker.cluster.resume_replication();
        broker.poll();
        old.acknowledge(i64::MAX);
        assert_eq!(broker.state(id), None);

        assert_eq!(init_and_poll(&broker, id).expect("a producer").producer_epoch, 0);
    }
}

#[test]
fn a_truncated_tombstone_leaves_the_id_usable() {
    let (broker, ids) = loaded(1, 3, IdleValues::InLog);
    let end = broker.logs[0].log_end_offset();
    broker.cluster.stall_replication();
    broker.maintain_after(EXPIRATION_MS);
    assert!(broker.logs[0].log_end_offset() > end);

    let _ = broker.shard("a").truncate_to(end, 0).expect("a log");
    broker.cluster.resume_replication();
    for id in &ids[0] {
        assert_eq!(broker.state(id), Some(CompleteCommit));
        assert!(init_and_poll(&broker, id).is_ok());
    }
}

#[test]
fn a_second_pass_writes_no_tombstone_again() {
    let (broker, ids) = loaded(1, 600, IdleValues::InLog);
    let shard = broker.shard(&ids[0][0]);
    broker.cluster.stall_replication();
    let expire = || shard.remove_expired(NOW + 2 * EXPIRATION_MS).expect("tombstones");
    assert_eq!([expire(), expire()], [600, 0]);

    broker.cluster.resume_replication();
    broker.poll();
    assert_eq!(broker.state(&ids[0][0]), None);
    assert_eq!(expire(), 0);
}

#[test]
fn an_id_used_just_before_its_expiration_gets_no_tombstone() {
    let (broker, ids) = loaded(1, 3, IdleValues::InLog);
    let id = &ids[0][0];
    broker.clock.advance(EXPIRATION_MS - 1);
    broker.begin(id, &[1], TransactionVersion::V2);

    broker.maintain_after(1);
    broker.poll();
    assert_eq!([0, 1, 2].map(|number| broker.state(&ids[0][number])), [Some(Ongoing), None, None]);

    // A tombstone would not show in memory, but the next election would lose the id.
    let written: Vec<_> = tombstones(&broker, 0).into_iter().flat_map(|(_, ids)| ids).collect();
    assert_eq!(written, ids[0][1..]);
}

#[test]
fn renewal_evicts_idle_ids_from_memory_without_changing_their_state() {
    let (broker, ids) = loaded(1, 300, IdleValues::InLog);
    let id = &ids[0][0];
    let ids = &ids[0][1..];
    let shard = broker.shard(id);
    for id in ids {
        shard.describe(id.as_bytes()).expect("the leader").expect("a loaded id");
    }
    let producer = broker.begin(id, &[0], TransactionVersion::V2);
    assert_eq!(shard.decoded(), 300);
    let before = shard.describe(ids[7].as_bytes());

    broker.clock.advance(DAY_MS);
    let now_ms = broker.clock.now_ms();
    assert!(broker.coordinator.states().renew(0, now_ms).expect("a load"));
    assert_eq!(shard.decoded(), 1, "only the open one stays");
    assert_eq!(shard.describe(ids[7].as_bytes()), before);
    assert_eq!(broker.transaction(id).expect("an open transaction").producer(), producer);
    assert!(
        !broker.coordinator.states().renew(1, now_ms).expect("nothing to load"),
        "partition 1 is not served"
    );

    // The next election starts from the renewed map.
    broker.elect(0, 1);
    assert_eq!(broker.transaction(id).expect("an open transaction").producer(), producer);
    assert_eq!(broker.shard(id).describe(ids[7].as_bytes()), before);
}

#[test]
fn an_id_that_is_evicted_soon_after_a_change_keeps_its_last_epoch() {
    let (broker, ids) = loaded(1, 2, IdleValues::InLog);
    let shard = broker.shard(&ids[0][0]);
    for (id, version) in ids[0].iter().zip([TransactionVersion::V2, TransactionVersion::V1]) {
        let producer = broker.begin(id, &[0], version);
        drop(broker.end(id, producer, COMMIT, version));
        broker.poll();
        broker.write_markers();
    }

    // Only transaction version 2 bumps the epoch with a commit, and so has a last epoch.
    let describe = || [0, 1].map(|number| broker.transaction(&ids[0][number]).expect("an id"));
    let before = describe();
    assert_eq!(before[0].last_producer_epoch(), before[0].producer().producer_epoch - 1);
    assert_eq!(before[1].last_producer_epoch(), -1);

    // The ids are evicted once they have been idle for more than a second.
    for (step_ms, decoded) in [(1000, 2), (1, 0), (890_000, 0)] {
        broker.clock.advance(step_ms);
        assert!(broker.coordinator.states().renew(0, broker.clock.now_ms()).expect("a load"));
        assert_eq!(shard.decoded(), decoded);
        assert_eq!(describe(), before);
    }
}

/// Compacts the whole log.
fn clean(log: &Log, now_ms: i64) {
    log.roll(now_ms).expect("a roll");
    let range =
        CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: log.last_stable_offset() };
    let mut cleaner = Cleaner::new(&CleanerConfig { dedupe_buffer_bytes: 1 << 16, ..Default::default() });
    let cleaner = cleaner.as_mut().expect("a cleaner");
    let report = cleaner.clean(log, range, now_ms, &|_| ControlFlow::Continue(())).expect("a pass");
    assert!(report.replaced > 0);
    log.remove_deleted(i64::MAX).expect("removed");
}

#[test]
fn idle_ids_survive_compaction_and_replaced_segments_are_released() {
    for idle_values in IDLE_VALUES {
        let broker = Broker::unelected(1);
        let ids: Vec<String> = broker.ids(0).take(9).collect();

        // Compaction removes this record, which shifts every other record by one position.
        broker.write_value(0, &ids[0], &value(Ongoing, &[]), 0);
        for id in &ids {
            broker.write_value(0, id, &value(CompleteCommit, &[]), 0);
        }
        broker.elect(0, 0);
        broker.place(&ids, idle_values);

        let log = &broker.logs[0];
        let first = Arc::downgrade(&log.view().segments()[0]);
        clean(log, NOW);
        assert_eq!(broker.state(&ids[1]), Some(CompleteCommit), "{idle_values:?}");

        // Maintenance releases the replaced segment.
        broker.maintain_after(DAY_MS);
        assert!(first.upgrade().is_none(), "{idle_values:?}");
        assert!(ids.iter().all(|id| broker.state(id) == Some(CompleteCommit)), "{idle_values:?}");
    }
}

/// The previous load saw the id before its tombstone, which compaction has since removed.
#[test]
fn an_expired_id_does_not_return_after_compaction_and_an_election() {
    let (broker, ids) = loaded(1, 3, IdleValues::InLog);
    broker.maintain_after(EXPIRATION_MS);
    broker.poll();

    // The first pass sets the tombstones' delete horizon, and the second removes them.
    for days in [7, 9] {
        clean(&broker.logs[0], NOW + days * DAY_MS);
        broker.write_value(0, "another", &value(Empty, &[]), 0);
    }
    assert!(tombstones(&broker, 0).is_empty());

    broker.elect(0, 1);
    assert_eq!([0, 1, 2].map(|number| broker.state(&ids[0][number])), [None; 3]);
}

#[test]
fn expired_ids_eventually_use_no_memory() {
    let broker = Broker::unelected(1);
    let keys = Vec::from_iter((0..100_000).map(|number| key_bytes(&format!("id-{number}"))));
    let bytes = value_bytes(&value(CompleteCommit, &[]));
    let record = |key| CoordinatorRecord { timestamp_ms: NOW, key, value: Some(&bytes) };
    let records = keys.iter().map(|key| record(&key[..]));
    broker.logs[0].append_as_coordinator(records, 0, NOW).expect("an append");
    broker.replicate(0);
    broker.elect(0, 0);
    let shard = broker.shard("id-0");

    broker.clock.advance(EXPIRATION_MS);
    thread::scope(|scope| {
        let maintenance = scope.spawn(|| broker.coordinator.run_maintenance());
        while !maintenance.is_finished() {
            broker.poll();
        }
    });
    broker.poll();
    assert_eq!(shard.describe(b"id-0"), Ok(None));

    // Ids whose tombstones were replicated in time have already been evicted.
    broker.maintain_after(DAY_MS);
    assert_eq!(shard.decoded(), 0);
    assert_eq!(shard.removed(), 0);
    assert_eq!(shard.describe(b"id-0"), Ok(None));
}

#[test]
fn an_id_stays_usable_after_its_tombstone_or_abort_cannot_be_written() {
    let broker = serving(&["a", "b"].map(|id| (id, value(CompleteCommit, &[]))), V2);
    broker.clock.advance(EXPIRATION_MS);
    set_max_message_bytes(&broker, 0, NO_RECORD_FITS);
    assert!(broker.shard("a").remove_expired(NOW + EXPIRATION_MS).is_err());

    set_max_message_bytes(&broker, 0, ANY_RECORD_FITS);
    assert_eq!(init_and_poll(&broker, "a"), Ok(producer(LOADED_ID, 2)));
    assert_eq!(broker.shard("a").remove_expired(NOW + EXPIRATION_MS).expect("a log"), 1);
    broker.poll();
    assert_eq!([broker.state("a"), broker.state("b")], [Some(Empty), None]);

    // The same holds for an abort.
    assert!(broker.answer(broker.add("a", producer(LOADED_ID, 2), &[1], V2)).is_ok());
    set_max_message_bytes(&broker, 0, NO_RECORD_FITS);
    assert_eq!(init_and_poll(&broker, "a"), Err(CoordinatorError::RecordTooLarge));

    set_max_message_bytes(&broker, 0, ANY_RECORD_FITS);
    assert_eq!(init_and_poll(&broker, "a"), CONCURRENT);
    broker.write_markers();

    // The abort took epoch 3.
    assert_eq!(init_and_poll(&broker, "a"), Ok(producer(LOADED_ID, 4)));
}

#[test]
fn tombstones_of_thousands_of_ids_are_split_at_the_batch_size_limit() {
    let ids: Vec<String> = (0..12_000).map(|number| format!("{number:0200}")).collect();
    let values: Vec<_> = ids.iter().map(|id| (&**id, value(CompleteAbort, &[]))).collect();
    let broker = serving(&values, V2);
    let batch_bytes_max = 1 << 20;
    set_max_message_bytes(&broker, 0, batch_bytes_max);
    assert_eq!(broker.shard("a").remove_expired(NOW + EXPIRATION_MS).expect("a log"), ids.len());
    broker.poll();

    let batches = broker.batches(0);
    let batches: Vec<_> = batches.iter().filter(|batch| batch.records[0].value.is_none()).collect();
    assert!(batches.len() > 1 && batches.iter().all(|batch| batch.bytes.len() <= batch_bytes_max as usize));
    assert_eq!(batches.iter().map(|batch| batch.records.len()).sum::<usize>(), ids.len());
    assert!(ids.iter().all(|id| broker.state(id).is_none()));
}

#[test]
fn an_id_that_never_got_an_epoch_expires_with_the_others() {
    let broker = serving(&[("b", value(Empty, &[]))], V2);
    set_max_message_bytes(&broker, 0, NO_RECORD_FITS);
    assert_eq!(init_and_poll(&broker, "a"), Err(CoordinatorError::RecordTooLarge));
    assert_eq!(broker.known("a").producer().producer_epoch, -1);

    set_max_message_bytes(&broker, 0, ANY_RECORD_FITS);
    assert_eq!(broker.shard("a").remove_expired(NOW + 8 * DAY_MS).expect("a log"), 2);
    broker.poll();
    assert_eq!([broker.state("a"), broker.state("b")], [None, None]);
}

#[test]
fn an_id_with_a_pending_tombstone_is_blocked_and_then_starts_afresh() {
    let broker = serving(&[("a", value(CompleteCommit, &[]))], V2);
    broker.cluster.stall_replication();
    assert_eq!(broker.shard("a").remove_expired(NOW + EXPIRATION_MS).expect("a log"), 1);
    let answer = broker.add("a", producer(LOADED_ID, 1), &[1], V2);
    assert_eq!(answer.try_recv(), Ok(CONCURRENT));

    broker.cluster.resume_replication();
    broker.poll();
    assert_eq!(broker.state("a"), None);

    broker.elect(0, 1);
    assert_eq!(broker.state("a"), None);
    assert_eq!(init_and_poll(&broker, "a").expect("a producer").producer_epoch, 0);
    assert_eq!(broker.records("a"), [(0, Some(CompleteCommit)), (0, None), (1, Some(Empty))]);
}

#[test]
fn only_idle_ids_that_reached_the_expiration_time_are_removed() {
    let now_ms = NOW + 100 * DAY_MS;
    let states = [Empty, CompleteCommit, CompleteAbort, Ongoing, PrepareCommit, PrepareAbort];
    let open = |state| !matches!(state, Empty | CompleteCommit | CompleteAbort);
    let names = states.map(|state| state.to_string());
    let mut values: Vec<_> = names
        .iter()
        .zip(states)
        .map(|(id, state)| (&**id, value(state, if open(state) { &[1] } else { &[] })))
        .collect();
    for (id, age_ms) in [("just", EXPIRATION_MS), ("younger", EXPIRATION_MS - 1)] {
        let last_update_timestamp_ms = now_ms - age_ms;
        values.push((id, TransactionMetadata { last_update_timestamp_ms, ..value(Empty, &[]) }));
    }

    let broker = serving(&values, V2);
    assert_eq!(broker.shard("a").remove_expired(now_ms).expect("a log"), 4);
    broker.poll();
    let left: Vec<_> = values.iter().map(|(id, _)| *id).filter(|id| broker.state(id).is_some()).collect();
    assert_eq!(left, ["Ongoing", "PrepareCommit", "PrepareAbort", "younger"]);
}

#[test]
fn a_deposed_coordinator_writes_no_tombstone_and_its_late_acknowledgement_is_harmless() {
    let broker = Broker::new(1);
    broker.write(0, CompleteCommit, &[]);
    broker.elect(0, 1);
    let id = broker.id(0);
    let old = broker.shard(&broker.id(0));
    let now_ms = broker.clock.now_ms() + EXPIRATION_MS;

    // A new election happens before the tombstone is written.
    broker.elect(0, 2);
    let end = broker.logs[0].log_end_offset();
    assert_eq!(old.remove_expired(now_ms).expect("no error"), 0);
    assert_eq!(broker.logs[0].log_end_offset(), end);
    assert_eq!(broker.state(&id), Some(CompleteCommit));

    // A new election happens between the append and its acknowledgement.
    let old = broker.shard(&id);
    broker.cluster.stall_replication();
    assert_eq!(old.remove_expired(now_ms).expect("an append"), 1);
    broker.elect(0, 3);
    broker.cluster.resume_replication();
    broker.poll();
    old.acknowledge(now_ms);
    assert_eq!(broker.state(&id), None);
    assert_eq!(broker.records(&id).last(), Some(&(2, None)));
}

struct PanickingObserver;

impl CoordinatorObserver for PanickingObserver {
    fn maintenance_failed(&self, partition: i32, _: &str) {
        panic!("injected panic for partition {partition}");
    }
}

#[test]
fn a_panicking_observer_does_not_stop_expiration_in_other_partitions() {
    let observer = Arc::new(PanickingObserver);
    let broker = Broker::unelected_with(2, |services| Services { observer, ..services });
    for partition in [0, 1] {
        broker.write(partition, CompleteCommit, &[]);
        broker.elect(partition, 0);
    }

    // No tombstone fits.
    set_max_message_bytes(&broker, 0, NO_RECORD_FITS);
    broker.maintain_after(EXPIRATION_MS);
    broker.poll();
    assert_eq!([0, 1].map(|partition| broker.state(&broker.id(partition)).is_some()), [true, false]);
}

#[test]
fn a_data_partition_does_not_expire_a_producer_whose_newer_epoch_has_an_open_transaction() {
    const PRODUCER_EXPIRATION_MS: i64 = 1000;
    let mut state = ProducerStateManager::new(PRODUCER_EXPIRATION_MS);
    let data = |base_offset, producer_epoch| BatchSpec {
        base_offset,
        attributes: TRANSACTIONAL,
        producer_id: 1,
        producer_epoch,
        base_sequence: 0,
        records: vec![RecordSpec::default()],
        ..BatchSpec::default()
    };

    // Epoch 0 commits, and epoch 1 stays open.
    for (batch, ms) in [(data(0, 0), 0), (BatchSpec::marker(1, 1, 0, COMMIT, 0), 0), (data(2, 1), 500)] {
        let batch = BatchSpec { base_timestamp: NOW + ms, ..batch }.encode();
        state.replay_batch(&BatchFrame::new(&batch).expect("a batch")).expect("in order");
    }

    for now_ms in [NOW + PRODUCER_EXPIRATION_MS, NOW + 10 * PRODUCER_EXPIRATION_MS] {
        assert_eq!(state.remove_expired(now_ms), 0);
        let entry = state.entry(ProducerId(1)).expect("a known id");
        assert_eq!(entry.producer_epoch(), 1);
        assert_eq!(entry.current_txn_first_offset(), Some(Offset(2)));
    }
}

#[test]
fn an_id_does_not_expire_early_if_its_commit_is_acknowledged_with_an_older_time() {
    let open = TransactionMetadata { producer_epoch: 2, ..value(Ongoing, &[1]) };
    let broker = serving(&[("a", open)], V2);
    let shard = broker.shard("a");

    // One thread reads the clock, which then steps forward, and another thread appends the commit.
    let before_step = broker.clock.now_ms();
    broker.clock.advance(EXPIRATION_MS);
    let after_step = broker.clock.now_ms();
    let answer = broker.end("a", producer(LOADED_ID, 2), COMMIT, V2);
    shard.append_waiting(after_step);
    broker.replicate(0);
    shard.acknowledge(before_step);
    assert_eq!(answer.try_recv(), Ok(Ok(producer(LOADED_ID, 3))));

    let [decided] = &shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
    shard.markers_written(decided, &decided.partitions, after_step);
    broker.poll();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
    assert_eq!(shard.remove_expired(after_step + EXPIRATION_MS - 1).expect("a scan"), 0);
    assert_eq!(shard.remove_expired(after_step + EXPIRATION_MS).expect("a scan"), 1);
}
