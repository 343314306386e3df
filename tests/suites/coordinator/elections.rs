//! Elections, resignations and the state after a load.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use redrive::Error;
use redrive::coordinator::{
    CoordinatorError, PartitionSet, ProducerIdAndEpoch, ProducerIds, StateManagerConfig,
    TransactionStateManager, TransactionVersion,
};
use redrive::transaction_log::TransactionMetadata;
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::types::{Offset, ProducerId};

use crate::harness::topic::{Topic, World, append_and_acknowledge, init, value};
use crate::harness::{Answer, NOW};

#[test]
fn c02_t001_neither_served_nor_loading() {
    let world = World::new();
    assert_eq!(world.error(0), Some(CoordinatorError::NotCoordinator));
    assert_eq!(world.manager.shard(None).err(), Some(CoordinatorError::InvalidRequest));
    assert_eq!(world.manager.shard(Some(b"")).err(), Some(CoordinatorError::InvalidRequest));
}

#[test]
fn c02_t002_loading() {
    let world = World::new();
    let _load = world.take_up(0, 0);
    assert_eq!(world.error(0), Some(CoordinatorError::CoordinatorLoadInProgress));
    assert_eq!(world.error(1), Some(CoordinatorError::NotCoordinator));
}

#[test]
fn c02_t003_served_and_loading_again() {
    let world = World::new();
    let old = world.load(0, 3);
    let _load = world.take_up(0, 4);
    assert_eq!(world.error(0), Some(CoordinatorError::CoordinatorLoadInProgress));
    // A stale handle rejects further requests.
    assert_eq!(old.describe(world.id(0).as_bytes()), Err(CoordinatorError::NotCoordinator));
}

#[test]
fn c02_t005_one_partition_goes() {
    let world = World::new();
    let _ = (world.load(0, 0), world.load(1, 0));
    world.manager.resign(0, None);
    assert_eq!(
        [0, 1].map(|partition| world.error(partition)),
        [Some(CoordinatorError::NotCoordinator), None]
    );
    assert_eq!(world.manager.served().into_keys().collect::<Vec<_>>(), [1]);
}

#[test]
fn c02_t200_a_load_and_a_resignation() {
    let world = World::new();
    for (state, partitions) in [(Ongoing, &[0][..]), (Ongoing, &[0, 1]), (PrepareCommit, &[0, 1])] {
        world.write(0, state, partitions);
    }
    for (state, partitions) in [(Ongoing, &[1][..]), (PrepareAbort, &[1]), (CompleteAbort, &[]), (Empty, &[])]
    {
        world.write(1, state, partitions);
    }
    assert_eq!(world.error(0), Some(CoordinatorError::NotCoordinator));
    let shards = [0, 1].map(|partition| world.load(partition, 0));
    assert_eq!([world.state(&shards[0], 0), world.state(&shards[1], 1)], [Some(PrepareCommit), Some(Empty)]);
    world.manager.resign(0, Some(1));
    assert_eq!(world.error(0), Some(CoordinatorError::NotCoordinator));
}

#[test]
fn c02_t209_deleted_while_it_is_loaded() {
    let world = World::new();
    let load = world.take_up(0, 0);
    world.manager.resign(0, None);
    assert!(load.run().expect("no fault").is_none());
    assert_eq!(world.error(0), Some(CoordinatorError::NotCoordinator));
}

#[test]
fn c02_t210_resigned_while_it_is_loaded() {
    let world = World::new();
    let load = world.take_up(0, 0);
    world.manager.resign(0, Some(1));
    assert!(load.run().expect("no fault").is_none());
    assert_eq!(world.error(0), Some(CoordinatorError::NotCoordinator));
}

#[test]
fn c02_t211_a_resignation_that_comes_late() {
    let world = World::new();
    let load = world.take_up(0, 5);
    world.manager.resign(0, Some(5));
    world.manager.resign(0, Some(4));
    assert!(load.run().expect("a load").is_some());
    world.manager.resign(0, Some(5));
    assert_eq!(world.error(0), None);
}

#[test]
fn c02_t221_another_leader_before_the_load_ends() {
    let world = World::new();
    world.write(0, PrepareCommit, &[1]);
    let load = world.take_up(0, 0);
    world.write_value(0, &world.id(0), &value(PrepareAbort, &[1]), 1);
    let refused = load.run();
    assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    assert_eq!(world.error(0), Some(CoordinatorError::CoordinatorNotAvailable));
    assert!(world.manager.served().is_empty() && world.manager.next_load(i64::MAX).is_none());
    world.manager.resign(0, Some(1));
    assert_eq!(world.error(0), Some(CoordinatorError::NotCoordinator));
}

#[test]
fn c02_t006_an_id_that_comes_twice_at_once() {
    let world = World::new();
    let (shard, id) = (world.load(0, 0), world.id(0));
    let ask = || init(&shard, &id, ProducerIdAndEpoch::NONE);
    let asked = thread::scope(|scope| {
        let threads = [(); 2].map(|()| scope.spawn(ask));
        threads.map(|thread| thread.join().expect("no panic"))
    });
    append_and_acknowledge(&world, &shard, 0);
    let mut answers: Vec<Answer> = asked.iter().map(|told| told.recv().expect("an answer")).collect();
    answers.sort_by_key(Result::is_err);
    // The first producer id is the only one that was taken.
    let producer = ProducerIdAndEpoch::first(ProducerId(10));
    assert_eq!(answers, [Ok(producer), Err(CoordinatorError::ConcurrentTransactions)]);
    let stored = shard.describe(id.as_bytes()).expect("the leader").expect("it is known");
    assert_eq!((stored.producer(), world.logs[0].log_end_offset()), (producer, Offset(1)));
}

#[test]
fn c02_t007_a_transaction_while_others_are_elected() {
    let world = World::new();
    world.load(0, 0);
    let (id, has_ended) = (world.id(0), AtomicBool::new(false));
    let shard = || world.manager.shard(Some(id.as_bytes())).expect("it is served");
    thread::scope(|scope| {
        scope.spawn(|| {
            for epoch in 0.. {
                if has_ended.load(Ordering::Relaxed) {
                    break;
                }
                assert!(world.elect(1, epoch));
            }
        });
        let told = init(&shard(), &id, ProducerIdAndEpoch::NONE);
        append_and_acknowledge(&world, &shard(), 0);
        let producer = told.recv().expect("an answer").expect("a producer");
        let partitions: PartitionSet = [("orders", 1)].into_iter().collect();
        let v2 = TransactionVersion::V2;
        let is_added = |answer: Answer| assert!(answer.is_ok());
        shard().add_partitions(id.as_bytes(), producer, &partitions, v2, NOW, Box::new(is_added));
        append_and_acknowledge(&world, &shard(), 0);
        shard().end_transaction(id.as_bytes(), producer, true, v2, NOW, Box::new(is_added));
        append_and_acknowledge(&world, &shard(), 0);
        for decided in shard().take_decided(usize::MAX) {
            shard().markers_written(&decided, &decided.partitions, NOW);
        }
        append_and_acknowledge(&world, &shard(), 0);
        has_ended.store(true, Ordering::Relaxed);
    });
    assert_eq!(world.state(&shard(), 0), Some(CompleteCommit));
}

#[test]
fn c02_t217_how_long_a_load_took() {
    let world = World::new();
    let elected = world.manager.windows().elected;
    assert_eq!((elected.count(), elected.max(), elected.mean()), (0, None, None));
    world.load(0, 0);
    let elected = world.manager.windows().elected;
    assert!(elected.count() == 1 && elected.max().is_some() && elected.mean().is_some(), "{elected:?}");
}

#[test]
fn c02_t219_another_number_of_partitions() {
    let world = World::new();
    let old = world.load(0, 0);
    let mut election = world.election(0, 1);
    election.partition_count = 3.try_into().expect("not 0");
    let refused = world.manager.become_leader(election);
    assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    assert_eq!(world.error(0), Some(CoordinatorError::CoordinatorNotAvailable));
    assert!(world.manager.refused()[&0].contains("3 partitions"), "{:?}", world.manager.refused());
    assert_eq!(old.describe(world.id(0).as_bytes()), Err(CoordinatorError::NotCoordinator));
    // Nothing waits for a load that never comes.
    assert!(world.manager.next_load(i64::MAX).is_none());
    // A partition that there is not.
    let mut election = world.election(1, 0);
    election.partition_count = 1.try_into().expect("not 0");
    assert!(matches!(world.manager.become_leader(election), Err(Error::NoPartitions { .. })));
}

#[test]
fn c02_t227_a_rotated_producer_id_that_was_loaded() {
    let world = World::new();
    let rotated = TransactionMetadata {
        producer_id: ProducerId(11),
        producer_epoch: 0,
        previous_producer_id: ProducerId(10),
        ..value(CompleteCommit, &[])
    };
    world.write_value(0, &world.id(0), &rotated, 0);
    let old = ProducerIdAndEpoch { producer_id: ProducerId(10), producer_epoch: 32766 };
    let told = init(&world.load(0, 0), &world.id(0), old);
    assert_eq!(told.recv().expect("an answer"), Err(CoordinatorError::ProducerFenced));
}

#[test]
fn c02_t317_whether_all_can_be_listed() {
    let world = World::new();
    // Which partitions there are is not known yet.
    assert!(world.manager.is_loading());
    world.manager.elections_known();
    assert!(!world.manager.is_loading());
    let load = world.take_up(0, 0);
    assert!(world.manager.is_loading());
    load.run().expect("a load");
    assert!(!world.manager.is_loading());
}

#[test]
fn fc_09_elected_again_when_the_log_is_another() {
    let world = World::new();
    for id in ["a", "b"] {
        world.write_value(0, id, &value(Ongoing, &[1]), 3);
    }
    let old = world.load(0, 3);
    assert!(old.describe(b"b").is_ok_and(|found| found.is_some()));
    world.logs[0].truncate_fully_and_start_at(Offset(0), None, NOW).expect("a truncation");
    for _ in 0..2 {
        world.write_value(0, "a", &value(CompleteCommit, &[]), 5);
    }
    let shard = world.load(0, 5);
    let state = |id: &str| shard.describe(id.as_bytes()).expect("the leader").map(|found| found.state());
    assert_eq!([state("a"), state("b")], [Some(CompleteCommit), None]);
    world.manager.resign(0, None);
    assert_eq!(world.error(0), Some(CoordinatorError::NotCoordinator));
    assert!(world.manager.windows().open.is_empty());
}

/// Signals the call, then blocks until released. The calling shard stays locked.
struct Slow(Sender<()>, Mutex<Receiver<()>>);

impl ProducerIds for Slow {
    fn next(&self) -> Option<ProducerId> {
        self.0.send(()).expect("somebody listens");
        self.1.lock().expect("no panic").recv().ok().map(|()| ProducerId(7))
    }
}

/// One thread hears of the resignation, another one of the next election.
#[test]
fn nothing_is_loaded_before_who_served_it_has_ended() {
    let ((tell, asked), (go_on, told)) = (mpsc::channel(), mpsc::channel());
    let topic = Topic::new(1);
    let ids = Arc::new(Slow(tell, Mutex::new(told)));
    let manager = TransactionStateManager::new(topic.partition_count(), ids, StateManagerConfig::default());
    let take_up = |epoch| {
        assert!(manager.become_leader(topic.election(0, epoch)).expect("a partition of the topic"));
        manager.next_load(NOW).expect("it waits")
    };
    let before = take_up(0).run().expect("a load").expect("it is served");
    thread::scope(|scope| {
        // Dropped by a panic, it lets the others go on.
        let go_on = go_on;
        scope.spawn(|| drop(init(&before, "a", ProducerIdAndEpoch::NONE)));
        asked.recv().expect("it is asked");
        scope.spawn(|| manager.resign(0, None));
        while manager.shard(Some(b"a")).is_ok() {
            thread::yield_now();
        }
        let load = take_up(1);
        let loading = scope.spawn(move || load.run().expect("a load").is_some());
        // It would not take long.
        for _ in 0..50 {
            thread::sleep(Duration::from_millis(1));
            assert!(!loading.is_finished());
        }
        go_on.send(()).expect("it waits");
        assert!(loading.join().expect("no panic"));
    });
}

#[test]
fn fc_10_resignations_and_elections_during_a_load() {
    let mut world = World::new();
    let load = world.take_up(0, 7);
    world.manager.resign(0, Some(6));
    assert!(load.run().expect("a load").is_some());
    for epoch in [Some(9), None] {
        let load = world.take_up(0, 8);
        world.manager.resign(0, epoch);
        assert!(load.run().expect("no fault").is_none());
        assert!(world.manager.served().is_empty() && world.manager.windows().open.is_empty());
    }
    // Two loads overlap only if the log was opened again, and the newer one counts.
    world.write(0, PrepareCommit, &[1]);
    let older = world.election(0, 7);
    world.open_again(0);
    let newer = world.election(0, 8);
    let loads = [older, newer].map(|election| {
        assert!(world.manager.become_leader(election).expect("a partition of the topic"));
        world.manager.next_load(NOW).expect("a load")
    });
    let [older, newer] = loads;
    let shard = newer.run().expect("a load").expect("it is served");
    assert!(older.run().expect("no fault").is_none());
    assert!(Arc::ptr_eq(&shard, &world.manager.served()[&0]));
}

#[test]
fn fc_11_an_epoch_that_stays() {
    let world = World::new();
    world.load(0, 4);
    for _ in 0..20 {
        assert!(!world.elect(0, 4));
    }
    assert!(world.manager.next_load(NOW).is_none());
    assert_eq!(world.manager.windows().elected.count(), 1);
}

#[test]
fn fc_12_a_window_begins_with_the_election() {
    let world = World::new();
    assert!(world.elect(0, 0) && world.elect(1, 0));
    let begun = Instant::now();
    world.manager.next_load(NOW).expect("the first").run().expect("a load");
    let first = begun.elapsed();
    let second = world.manager.next_load(NOW).expect("the second");
    assert_eq!(world.manager.windows().open.into_keys().collect::<Vec<_>>(), [1]);
    second.run().expect("a load");
    let windows = world.manager.windows();
    assert_eq!((windows.queued.count(), windows.elected.count()), (2, 2));
    // All the while the first was loaded, the second waited; histograms are right to 1 %.
    assert!(windows.queued.max().expect("two") >= first.mul_f64(0.99), "{windows:?}, {first:?}");
    assert!(windows.elected.max() >= windows.queued.max());
    // One that never ends keeps no other from it.
    let stuck = world.take_up(0, 1);
    world.load(1, 1);
    assert_eq!(world.manager.windows().open.into_keys().collect::<Vec<_>>(), [0]);
    drop(stuck);
}
