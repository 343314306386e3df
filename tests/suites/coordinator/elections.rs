//! Elections, resignations and the state after a load.
//!
//! A partition's *window* is the time for which it is unavailable after an election. It is open until the load finishes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use redrive::Error;
use redrive::coordinator::{
    CoordinatorError, PartitionSet, ProducerIdAndEpoch, ProducerIds, TransactionStateManager,
    TransactionVersion,
};
use redrive::internals::{StateManagerConfig, StateManagerSteps};
use redrive::transaction_log::TransactionMetadata;
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::types::{Offset, ProducerId};
use redrive_tests::thread_probe::spawn_until_blocked;

use crate::harness::topic::{ManagerFixture, Topic, append_and_acknowledge, init, send_init, value};
use crate::harness::{Answer, COMMIT, NOW};

#[test]
fn a_partition_that_is_not_led_gets_not_coordinator_and_a_missing_id_is_invalid() {
    let fixture = ManagerFixture::new();
    assert_eq!(fixture.error(0), Some(CoordinatorError::NotCoordinator));
    assert_eq!(fixture.manager.shard(None).err(), Some(CoordinatorError::InvalidRequest));
    assert_eq!(fixture.manager.shard(Some(b"")).err(), Some(CoordinatorError::InvalidRequest));
}

#[test]
fn only_a_loading_partition_reports_a_load_in_progress() {
    let fixture = ManagerFixture::new();
    let _load = fixture.start_load(0, 0);
    assert_eq!(fixture.error(0), Some(CoordinatorError::CoordinatorLoadInProgress));
    assert_eq!(fixture.error(1), Some(CoordinatorError::NotCoordinator));
}

#[test]
fn a_new_election_stops_serving_until_its_load_finishes() {
    let fixture = ManagerFixture::new();
    let old = fixture.load(0, 3);
    let _load = fixture.start_load(0, 4);
    assert_eq!(fixture.error(0), Some(CoordinatorError::CoordinatorLoadInProgress));

    // A stale handle rejects further requests.
    assert_eq!(old.describe(fixture.id(0).as_bytes()), Err(CoordinatorError::NotCoordinator));
}

#[test]
fn resigning_one_partition_leaves_the_others_served() {
    let fixture = ManagerFixture::new();
    let _ = (fixture.load(0, 0), fixture.load(1, 0));

    fixture.manager.resign(0, None);
    assert_eq!(
        [0, 1].map(|partition| fixture.error(partition)),
        [Some(CoordinatorError::NotCoordinator), None]
    );
    assert_eq!(fixture.manager.served().into_keys().collect::<Vec<_>>(), [1]);
}

#[test]
fn a_load_serves_the_last_record_of_each_id_until_resignation() {
    let fixture = ManagerFixture::new();
    for (state, partitions) in [(Ongoing, &[0][..]), (Ongoing, &[0, 1]), (PrepareCommit, &[0, 1])] {
        fixture.write(0, state, partitions);
    }
    for (state, partitions) in [(Ongoing, &[1][..]), (PrepareAbort, &[1]), (CompleteAbort, &[]), (Empty, &[])]
    {
        fixture.write(1, state, partitions);
    }
    assert_eq!(fixture.error(0), Some(CoordinatorError::NotCoordinator));

    let shards = [0, 1].map(|partition| fixture.load(partition, 0));
    assert_eq!(
        [fixture.state(&shards[0], 0), fixture.state(&shards[1], 1)],
        [Some(PrepareCommit), Some(Empty)]
    );

    fixture.manager.resign(0, Some(1));
    assert_eq!(fixture.error(0), Some(CoordinatorError::NotCoordinator));
}

#[test]
fn a_resignation_without_a_newer_epoch_is_ignored() {
    let fixture = ManagerFixture::new();
    let load = fixture.start_load(0, 5);
    fixture.manager.resign(0, Some(5));
    fixture.manager.resign(0, Some(4));
    assert!(load.run().expect("a load").is_some());
    fixture.manager.resign(0, Some(5));
    assert_eq!(fixture.error(0), None);
}

#[test]
fn a_load_that_finds_a_newer_leader_epoch_is_refused_without_retry() {
    let fixture = ManagerFixture::new();
    fixture.write(0, PrepareCommit, &[1]);
    let load = fixture.start_load(0, 0);
    fixture.write_value(0, &fixture.id(0), &value(PrepareAbort, &[1]), 1);

    let refused = load.run();
    assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    assert_eq!(fixture.error(0), Some(CoordinatorError::CoordinatorNotAvailable));
    assert!(fixture.manager.served().is_empty());
    assert!(fixture.manager.next_load(i64::MAX).is_none());

    fixture.manager.resign(0, Some(1));
    assert_eq!(fixture.error(0), Some(CoordinatorError::NotCoordinator));
}

#[test]
fn concurrent_requests_for_a_new_id_create_it_once() {
    let fixture = ManagerFixture::new();
    let shard = fixture.load(0, 0);
    let id = fixture.id(0);
    let ask = || init(&shard, &id);
    let asked = thread::scope(|scope| {
        let threads = [(); 2].map(|()| scope.spawn(ask));
        threads.map(|thread| thread.join().expect("no panic"))
    });
    append_and_acknowledge(&fixture, &shard, 0);

    let mut answers: Vec<Answer> = asked.iter().map(|receiver| receiver.recv().expect("an answer")).collect();
    answers.sort_by_key(Result::is_err);

    // The stored producer id is the first one allocated.
    let producer = ProducerIdAndEpoch::first(ProducerId(10));
    assert_eq!(answers, [Ok(producer), Err(CoordinatorError::ConcurrentTransactions)]);
    let stored = shard.describe(id.as_bytes()).expect("the leader").expect("a known id");
    assert_eq!(stored.producer(), producer);
    assert_eq!(fixture.logs[0].log_end_offset(), Offset(1));
}

#[test]
fn elections_of_another_partition_do_not_disturb_a_transaction() {
    let fixture = ManagerFixture::new();
    fixture.load(0, 0);
    let id = fixture.id(0);
    let has_ended = AtomicBool::new(false);
    let shard = || fixture.manager.shard(Some(id.as_bytes())).expect("a served partition");
    thread::scope(|scope| {
        scope.spawn(|| {
            for epoch in 0.. {
                if has_ended.load(Ordering::Relaxed) {
                    break;
                }
                assert!(fixture.elect(1, epoch));
            }
        });

        let receiver = init(&shard(), &id);
        append_and_acknowledge(&fixture, &shard(), 0);
        let producer = receiver.recv().expect("an answer").expect("a producer");
        let partitions: PartitionSet = [("orders", 1)].into_iter().collect();
        let v2 = TransactionVersion::V2;
        let must_succeed = |answer: Answer| assert!(answer.is_ok());
        shard().add_partitions(id.as_bytes(), producer, &partitions, v2, NOW, Box::new(must_succeed));
        append_and_acknowledge(&fixture, &shard(), 0);
        shard().end_transaction(id.as_bytes(), producer, COMMIT, v2, NOW, Box::new(must_succeed));
        append_and_acknowledge(&fixture, &shard(), 0);
        for decided in shard().take_decided(usize::MAX) {
            shard().markers_written(&decided, &decided.partitions, NOW);
        }
        append_and_acknowledge(&fixture, &shard(), 0);
        has_ended.store(true, Ordering::Relaxed);
    });
    assert_eq!(fixture.state(&shard(), 0), Some(CompleteCommit));
}

#[test]
fn a_finished_load_records_its_duration() {
    let fixture = ManagerFixture::new();
    let elected = fixture.manager.windows().elected;
    assert_eq!(elected.count(), 0);
    assert_eq!(elected.max(), None);
    assert_eq!(elected.mean(), None);

    fixture.load(0, 0);
    let elected = fixture.manager.windows().elected;
    assert_eq!(elected.count(), 1, "{elected:?}");
    assert!(elected.max().is_some(), "{elected:?}");
    assert!(elected.mean().is_some(), "{elected:?}");
}

#[test]
fn an_election_with_a_wrong_partition_count_is_refused() {
    let fixture = ManagerFixture::new();
    let old = fixture.load(0, 0);
    let mut election = fixture.election(0, 1);
    election.partition_count = 3.try_into().expect("not 0");

    let refused = fixture.manager.become_leader(election);
    assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    assert_eq!(fixture.error(0), Some(CoordinatorError::CoordinatorNotAvailable));
    assert!(fixture.manager.refused()[&0].contains("3 partitions"), "{:?}", fixture.manager.refused());
    assert_eq!(old.describe(fixture.id(0).as_bytes()), Err(CoordinatorError::NotCoordinator));

    // No load is left in the queue.
    assert!(fixture.manager.next_load(i64::MAX).is_none());

    // The partition number is out of range.
    let mut election = fixture.election(1, 0);
    election.partition_count = 1.try_into().expect("not 0");
    assert!(matches!(fixture.manager.become_leader(election), Err(Error::NoPartitions { .. })));
}

#[test]
fn a_loaded_rotation_fences_the_previous_producer_id() {
    let fixture = ManagerFixture::new();
    let rotated = TransactionMetadata {
        producer_id: ProducerId(11),
        producer_epoch: 0,
        previous_producer_id: ProducerId(10),
        ..value(CompleteCommit, &[])
    };
    fixture.write_value(0, &fixture.id(0), &rotated, 0);

    let old = ProducerIdAndEpoch { producer_id: ProducerId(10), producer_epoch: 32766 };
    let receiver = send_init(&fixture.load(0, 0), &fixture.id(0), old, NOW);
    assert_eq!(receiver.recv().expect("an answer"), Err(CoordinatorError::ProducerFenced));
}

#[test]
fn the_manager_is_loading_until_all_elections_are_known_and_loaded() {
    let fixture = ManagerFixture::new();
    assert!(fixture.manager.is_loading());

    fixture.manager.elections_known();
    assert!(!fixture.manager.is_loading());

    let load = fixture.start_load(0, 0);
    assert!(fixture.manager.is_loading());
    load.run().expect("a load");
    assert!(!fixture.manager.is_loading());
}

#[test]
fn a_new_election_after_the_log_was_replaced_keeps_no_old_state() {
    let fixture = ManagerFixture::new();
    for id in ["a", "b"] {
        fixture.write_value(0, id, &value(Ongoing, &[1]), 3);
    }
    let old = fixture.load(0, 3);
    assert!(old.describe(b"b").is_ok_and(|found| found.is_some()));

    fixture.logs[0].truncate_fully_and_start_at(Offset(0), None, NOW).expect("a truncation");
    for _ in 0..2 {
        fixture.write_value(0, "a", &value(CompleteCommit, &[]), 5);
    }
    let shard = fixture.load(0, 5);
    let state = |id: &str| shard.describe(id.as_bytes()).expect("the leader").map(|found| found.state());
    assert_eq!([state("a"), state("b")], [Some(CompleteCommit), None]);

    fixture.manager.resign(0, None);
    assert_eq!(fixture.error(0), Some(CoordinatorError::NotCoordinator));
    assert!(fixture.manager.windows().open.is_empty());
}

/// Signals the call, then blocks until released. The calling shard stays locked.
struct BlockingIds {
    called: Sender<()>,
    released: Mutex<Receiver<()>>,
}

impl ProducerIds for BlockingIds {
    fn next(&self) -> Option<ProducerId> {
        self.called.send(()).expect("a receiver");
        self.released.lock().expect("no panic").recv().ok().map(|()| ProducerId(7))
    }
}

/// One thread handles the resignation while another handles the next election.
#[test]
fn a_load_waits_until_the_previous_shard_has_resigned() {
    let (sender, asked) = mpsc::channel();
    let (resume, receiver) = mpsc::channel();
    let topic = Topic::new(1);
    let ids = Arc::new(BlockingIds { called: sender, released: Mutex::new(receiver) });
    let manager = TransactionStateManager::without_coordinator(
        topic.partition_count(),
        ids,
        StateManagerConfig::default(),
    );
    let start_load = |epoch| {
        assert!(manager.become_leader(topic.election(0, epoch)).expect("a partition of the topic"));
        manager.next_load(NOW).expect("a queued load")
    };
    let before = start_load(0).run().expect("a load").expect("a served partition");

    thread::scope(|scope| {
        // Owned here so that a panic releases the other threads.
        let resume = resume;

        // The request holds the old shard's lock, so the resignation cannot finish.
        scope.spawn(|| drop(init(&before, "a")));
        asked.recv().expect("a producer id request");
        scope.spawn(|| manager.resign(0, None));
        while manager.shard(Some(b"a")).is_ok() {
            thread::yield_now();
        }

        let load = start_load(1);
        let loading = spawn_until_blocked(scope, move || load.run().expect("a load").is_some());
        assert!(!loading.is_finished());

        resume.send(()).expect("a receiver");
        assert!(loading.join().expect("no panic"));
    });
}

#[test]
fn only_the_newest_election_or_resignation_during_a_load_takes_effect() {
    let mut fixture = ManagerFixture::new();
    let load = fixture.start_load(0, 7);
    fixture.manager.resign(0, Some(6));
    assert!(load.run().expect("a load").is_some());

    // The partition moves to another broker, or is deleted.
    for epoch in [Some(9), None] {
        let load = fixture.start_load(0, 8);
        fixture.manager.resign(0, epoch);
        assert!(load.run().expect("no error").is_none());
        assert_eq!(fixture.error(0), Some(CoordinatorError::NotCoordinator));
        assert!(fixture.manager.served().is_empty());
        assert!(fixture.manager.windows().open.is_empty());
    }

    // Two loads overlap only if the log was reopened.
    fixture.write(0, PrepareCommit, &[1]);
    let older = fixture.election(0, 7);
    fixture.reopen(0);
    let newer = fixture.election(0, 8);
    let loads = [older, newer].map(|election| {
        assert!(fixture.manager.become_leader(election).expect("a partition of the topic"));
        fixture.manager.next_load(NOW).expect("a load")
    });

    let [older, newer] = loads;
    let shard = newer.run().expect("a load").expect("a served partition");
    assert!(older.run().expect("no error").is_none());
    assert!(Arc::ptr_eq(&shard, &fixture.manager.served()[&0]));
}

#[test]
fn repeated_elections_in_the_same_epoch_load_once() {
    let fixture = ManagerFixture::new();
    fixture.load(0, 4);
    for _ in 0..20 {
        assert!(!fixture.elect(0, 4));
    }
    assert!(fixture.manager.next_load(NOW).is_none());
    assert_eq!(fixture.manager.windows().elected.count(), 1);
}

#[test]
fn the_unavailability_window_includes_time_in_the_load_queue() {
    let fixture = ManagerFixture::new();
    assert!(fixture.elect(0, 0));
    assert!(fixture.elect(1, 0));
    let begun = Instant::now();
    fixture.manager.next_load(NOW).expect("the first").run().expect("a load");
    let first = begun.elapsed();
    let second = fixture.manager.next_load(NOW).expect("the second");
    assert_eq!(fixture.manager.windows().open.into_keys().collect::<Vec<_>>(), [1]);
    second.run().expect("a load");

    let windows = fixture.manager.windows();
    assert_eq!(windows.queued.count(), 2);
    assert_eq!(windows.elected.count(), 2);

    // The second partition was queued during the whole first load. Histograms are accurate to 1 %.
    assert!(windows.queued.max().expect("two") >= first.mul_f64(0.99), "{windows:?}, {first:?}");
    assert!(windows.elected.max() >= windows.queued.max());

    // A stuck load keeps only its own window open.
    let stuck = fixture.start_load(0, 1);
    fixture.load(1, 1);
    assert_eq!(fixture.manager.windows().open.into_keys().collect::<Vec<_>>(), [0]);
    drop(stuck);
}
