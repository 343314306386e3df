//! Order, reuse and failure of partition loads.

use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use redrive::Error;
use redrive::coordinator::{CoordinatorError, TransactionFilter, TransactionVersion};
use redrive::internals::{Shard, StateManagerConfig, StateManagerSteps};
use redrive::io::Storage;
use redrive::replay::Replay;
use redrive::testing::Fault;
use redrive::transaction_log::TransactionState::{CompleteCommit, Ongoing, PrepareCommit};
use redrive::types::Offset;
use redrive_tests::harness::hooked::hooked;

use crate::harness::broker::{Broker, set_max_message_bytes, with_blocking_observer};
use crate::harness::topic::ManagerFixture;
use crate::harness::{COMMIT, EXPIRATION_MS, LONG_MS, NO_RECORD_FITS, NOW, SEGMENT};
use crate::waiting_requests::{hold, outcome};

#[test]
fn loads_are_ordered_by_demand_then_election() {
    let fixture = ManagerFixture::with(5, StateManagerConfig::default());
    for partition in [3, 0, 1, 2, 4] {
        let election = fixture.election(partition, 0);
        fixture.manager.become_leader(election).expect("a partition of the topic");
    }

    // Partition 4 gets one request and partition 2 gets two. Partition 3 was elected first.
    let _request = hold(&fixture, 4);
    assert_eq!([(); 2].map(|()| fixture.error(2)), [Some(CoordinatorError::CoordinatorLoadInProgress); 2]);

    // A load that is dropped without running returns to the queue.
    assert_eq!(fixture.manager.next_load(NOW).map(|load| load.partition()), Some(2));
    let loads: Vec<_> = std::iter::from_fn(|| fixture.manager.next_load(NOW)).collect();
    assert_eq!(loads.iter().map(|load| load.partition()).collect::<Vec<_>>(), [2, 4, 3, 0, 1]);
}

#[test]
fn a_load_that_fails_with_an_io_error_is_retried_with_backoff() {
    let config = StateManagerConfig { retry_ms_min: 100, retry_ms_max: 300, ..Default::default() };
    let fixture = ManagerFixture::with(2, config);
    fixture.write(0, Ongoing, &[1]);
    fixture.memory.inject(SEGMENT, Fault::Open(ErrorKind::PermissionDenied));
    assert!(fixture.elect(0, 0));

    let mut now_ms = NOW;
    for wait_ms in [100, 200, 300, 300] {
        assert!(matches!(fixture.manager.next_load(now_ms).expect("a load").run(), Err(Error::Io { .. })));
        assert_eq!(fixture.error(0), Some(CoordinatorError::CoordinatorNotAvailable));
        assert!(fixture.manager.next_load(now_ms + wait_ms - 1).is_none());
        now_ms += wait_ms;
    }

    // A first attempt comes before a retry, whatever the demand.
    assert!(fixture.elect(1, 0));
    let next = [(); 2].map(|()| fixture.manager.next_load(now_ms).expect("a load"));
    assert_eq!(next.each_ref().map(|load| load.partition()), [1, 0]);

    // Short reads are harmless, and replace the fault.
    fixture.memory.inject(SEGMENT, Fault::ShortReads(100));
    let [_, load] = next;
    assert_eq!(fixture.state(&load.run().expect("a load").expect("a served partition"), 0), Some(Ongoing));
}

#[test]
fn a_panicking_load_fails_its_waiting_requests_and_is_retried() {
    let fixture = ManagerFixture::new();
    fixture.write(0, Ongoing, &[1]);
    let mut election = fixture.election(0, 0);
    let panicking = hooked(Arc::new(fixture.memory.clone()), |call, path| {
        assert!(call != "open" || path != Path::new(SEGMENT), "injected panic");
        Ok(())
    });
    election.replay = Replay::open(panicking, ["/logs"]).expect("a directory");
    fixture.manager.become_leader(election).expect("a partition of the topic");

    let load = fixture.manager.next_load(NOW).expect("a load");
    let request = hold(&fixture, 0);
    assert!(catch_unwind(AssertUnwindSafe(|| load.run())).is_err());
    assert_eq!(outcome(&request, NOW), Some(Err(CoordinatorError::CoordinatorNotAvailable)));
    assert!(fixture.manager.next_load(NOW).is_none());
    assert!(fixture.manager.next_load(NOW + 100).is_some());
}

#[test]
fn a_stuck_load_reports_its_progress_and_blocks_no_other_load() {
    let fixture = ManagerFixture::new();
    let wide: Vec<i32> = (0..1000).collect();
    for _ in 0..100 {
        fixture.write(0, Ongoing, &wide);
    }
    let first = fixture.logs[0].size();
    fixture.logs[0].roll(NOW).expect("a segment");
    fixture.write(0, PrepareCommit, &wide);

    // Each opening of the second segment waits for a message. The listing opens it first, and gets the only one, so the load
    // blocks when its scan reaches that segment.
    let (open_gate, gate) = mpsc::channel();
    open_gate.send(()).expect("a receiver");
    let gate = Mutex::new(gate);
    let segment = PathBuf::from(format!("/logs/__transaction_state-0/{:020}.log", 100));
    let storage = hooked(Arc::new(fixture.memory.clone()), move |call, path| {
        if call == "open" && path == segment {
            // Stops blocking once the sender is dropped.
            let _ = gate.lock().expect("no panic").recv();
        }
        Ok(())
    });

    let mut election = fixture.election(0, 0);
    let replay = Replay::open(storage, ["/logs"]).expect("a directory");
    election.replay = replay.progress_interval(Duration::from_millis(1));
    fixture.manager.become_leader(election).expect("a partition of the topic");
    let open = || fixture.manager.windows().open;
    assert_eq!(open()[&0].progress, None, "the load has not started");

    thread::scope(|scope| {
        let stuck = fixture.manager.next_load(NOW).expect("a load");
        let stuck = scope.spawn(|| stuck.run().expect("a load"));
        let progress = loop {
            assert!(open()[&0].elapsed < Duration::from_secs(60), "the load reports no progress");
            match open()[&0].progress.filter(|progress| progress.bytes > 0) {
                Some(progress) => break progress,
                None => thread::yield_now(),
            }
        };
        assert_eq!(progress.bytes, first);
        assert_eq!(progress.bytes_total, fixture.logs[0].size());

        fixture.load(1, 0);
        assert_eq!(open().into_keys().collect::<Vec<_>>(), [0]);

        drop(open_gate);
        let shard = stuck.join().expect("no panic").expect("a served partition");
        assert_eq!(fixture.state(&shard, 0), Some(PrepareCommit));
    });
    assert!(open().is_empty());
}

#[test]
fn a_newer_epoch_reuses_the_previous_load_unless_the_log_was_truncated() {
    let fixture = ManagerFixture::new();
    for state in [Ongoing, Ongoing, PrepareCommit] {
        fixture.write(0, state, &[1]);
    }
    let epoch = |shard: &Shard| shard.take_decided(usize::MAX)[0].marker.end.coordinator_epoch;
    assert_eq!(epoch(&fixture.load(0, 0)), 0);

    // From here on, a load succeeds only if it does not read the log again.
    fixture.damage_first_record();
    assert_eq!(epoch(&fixture.load(0, 1)), 1);

    // An election during a load is merged into that load.
    let load = fixture.start_load(0, 2);
    assert!(fixture.elect(0, 3));
    assert!(fixture.manager.next_load(NOW).is_none());
    assert_eq!(epoch(&load.run().expect("a load").expect("a served partition")), 3);

    // A truncation invalidates the previous load.
    fixture.logs[0].truncate_to(Offset(2), NOW).expect("a truncation");
    assert!(matches!(fixture.start_load(0, 4).run(), Err(Error::Corrupt(_))));
}

#[test]
fn a_reopened_log_is_reloaded_in_the_same_epoch() {
    let mut fixture = ManagerFixture::new();
    fixture.write(0, Ongoing, &[1]);
    let old = fixture.load(0, 0);
    fixture.logs[0].close().expect("a log that is open");

    // A log that rejects writes cannot be served, and waiting does not help.
    assert!(matches!(fixture.start_load(0, 1).run(), Err(Error::Closed { .. })));
    assert!(fixture.manager.next_load(i64::MAX).is_none());

    fixture.reopen(0);
    let shard = fixture.load(0, 1);
    assert_eq!(fixture.state(&shard, 0), Some(Ongoing));
    assert_eq!(old.describe(fixture.id(0).as_bytes()), Err(CoordinatorError::NotCoordinator));

    fixture.reopen(0);
    fixture.load(0, 1);
}

#[test]
fn fifty_concurrent_loads_each_serve_their_final_state() {
    let fixture = ManagerFixture::with(50, StateManagerConfig::default());
    for state in [Ongoing, PrepareCommit, CompleteCommit] {
        for partition in 0..50 {
            fixture.write(partition, state, if state == CompleteCommit { &[] } else { &[1] });
        }
    }
    assert!((0..50).all(|partition| fixture.elect(partition, 0)));

    let seen = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while let Some(load) = fixture.manager.next_load(NOW) {
                    load.run().expect("a load");
                }
            });
        }
        for partition in (0..50).rev() {
            let shard = hold(&fixture, partition).wait().expect("a served partition");
            seen.lock().expect("no panic").push(fixture.state(&shard, partition));
        }
    });
    assert_eq!(seen.into_inner().expect("no panic"), [Some(CompleteCommit); 50]);
}

#[test]
fn a_load_does_not_wait_for_the_expiration_of_ids() {
    let (broker, events, release) = with_blocking_observer(3);
    for partition in [0, 1] {
        broker.write(partition as i32, CompleteCommit, &[]);
        release.send(()).expect("a receiver");
        broker.elect(partition as i32, 0);
        assert_eq!(events.recv().expect("a load"), format!("{partition} served"));

        // No tombstone fits.
        set_max_message_bytes(&broker, partition, NO_RECORD_FITS);
    }

    broker.clock.advance(EXPIRATION_MS);
    thread::scope(|scope| {
        scope.spawn(|| broker.coordinator.run_maintenance());
        assert_eq!(events.recv().expect("a failure"), "0 maintenance failed");
        assert!(broker.coordinator.become_leader(broker.election(2, 0)).expect("a partition of the topic"));
        scope.spawn(|| broker.coordinator.load_next());

        // The expiration is still blocked in the observer.
        assert_eq!(events.recv().expect("a load"), "2 served");
        drop(release);
    });
    assert_eq!(events.try_iter().collect::<Vec<_>>(), ["1 maintenance failed"]);
}

/// Returns the error, if any, for a request to this partition.
fn refusal(broker: &Broker, partition: i32) -> Option<CoordinatorError> {
    broker.coordinator.shard("", Some(broker.id(partition).as_bytes())).err()
}

/// Writes a prepared commit and its completion. A partial load would resend the markers.
fn with_completed_commit() -> Broker {
    let broker = Broker::unelected(1);
    for (state, partitions) in [(Ongoing, &[1][..]), (PrepareCommit, &[1]), (CompleteCommit, &[])] {
        broker.write(0, state, partitions);
    }
    broker
}

/// The positions of the three batches of [`with_completed_commit`].
fn batch_positions() -> [usize; 3] {
    let batches = with_completed_commit().batches(0);
    [0, 1, 2].map(|number| batches[..number].iter().map(|batch| batch.bytes.len()).sum())
}

#[test]
fn a_partly_readable_log_is_loaded_completely_or_refused() {
    // Each fault hides at least the completion record.
    let [_, _, completion_at] = batch_positions();
    let completion_at = completion_at as u64;
    let faults = [
        Fault::ReadAt(completion_at),
        Fault::Open(ErrorKind::PermissionDenied),
        Fault::ShrinksWhenOpened(completion_at),
        Fault::ShrinksWhenRead(completion_at),
    ];

    for fault in faults {
        let broker = with_completed_commit();
        broker.memory.inject(SEGMENT, fault);
        check_refused(&broker, &format!("{fault:?}"));

        // This harmless fault replaces the other.
        broker.memory.inject(SEGMENT, Fault::ShortReads(usize::MAX));
        assert_eq!(broker.coordinator.load_next(), Some(0));
        check_ended(&broker);
    }
}

#[test]
fn records_that_are_missing_from_the_file_during_the_replay_are_read_through_the_log() {
    let [ongoing_at, prepare_at, completion_at] = batch_positions();
    for left in [ongoing_at, prepare_at, completion_at, completion_at + 30] {
        let broker = with_completed_commit();
        let original = broker.memory.content(SEGMENT).expect("a segment");
        broker.memory.write(SEGMENT, &original[..left]);
        broker.elect(0, 0);
        check_ended(&broker);
    }
}

/// Checks that clients get COORDINATOR_NOT_AVAILABLE instead of an unknown id, and that no marker is sent.
fn check_refused(broker: &Broker, context: &str) {
    broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition");
    for _ in 0..3 {
        assert_eq!(broker.coordinator.load_next(), Some(0), "{context}");
        assert_eq!(refusal(broker, 0), Some(CoordinatorError::CoordinatorNotAvailable), "{context}");
        assert_eq!(broker.coordinator.load_next(), None, "{context}: the retry is delayed");
        broker.poll_after(LONG_MS);
    }
    assert!(broker.cluster.requests().is_empty(), "{context}");
    assert_eq!(broker.cluster.events.lock().expect("no panic").len(), 3, "{context}");
}

fn check_ended(broker: &Broker) {
    broker.poll();
    assert_eq!(broker.state(&broker.id(0)), Some(CompleteCommit));
    assert!(broker.cluster.requests().is_empty());
}

#[test]
fn a_wrong_partition_count_fails_waiting_requests_and_shows_in_listings() {
    let broker = Broker::unelected(1);
    let id = broker.id(0);
    let held = {
        broker.coordinator.become_leader(broker.election(0, 0)).expect("a partition");
        broker.coordinator.hold("", Some(id.as_bytes()))
    };

    let mut election = broker.election(0, 1);
    election.partition_count = 2.try_into().expect("not 0");
    assert!(matches!(broker.coordinator.become_leader(election), Err(Error::Config { .. })));
    assert_eq!(held.wait().err(), Some(CoordinatorError::CoordinatorNotAvailable));
    broker.coordinator.states().elections_known();

    // The partition must not report a load in progress forever.
    for _ in 0..3 {
        assert_eq!(broker.coordinator.load_next(), None);
        assert_eq!(refusal(&broker, 0), Some(CoordinatorError::CoordinatorNotAvailable));
        let listing = broker.coordinator.list("", &TransactionFilter::default()).expect("nothing is loading");
        assert_eq!(listing.missing[&0], CoordinatorError::CoordinatorNotAvailable);
        broker.poll_after(LONG_MS);
    }

    assert!(broker.coordinator.states().refused()[&0].contains("2 partitions"));
    broker.elect(0, 2);
    assert_eq!(refusal(&broker, 0), None);
}

#[test]
fn a_corrupt_log_is_refused_until_a_later_load_succeeds() {
    let fixture = ManagerFixture::new();
    for state in [Ongoing, PrepareCommit, Ongoing] {
        fixture.write(0, state, &[1]);
    }
    let original = fixture.memory.content(SEGMENT).expect("a segment");
    let mut damaged = original.clone();
    damaged[original.len() / 2] ^= 1;
    fixture.memory.write(SEGMENT, damaged);

    let refused = fixture.start_load(0, 0).run();
    assert!(matches!(refused, Err(Error::Corrupt(_))), "{refused:?}");
    assert_eq!(fixture.error(0), Some(CoordinatorError::CoordinatorNotAvailable));
    assert!(fixture.manager.refused()[&0].contains("CRC"), "{:?}", fixture.manager.refused());

    // The corruption was transient.
    fixture.memory.write(SEGMENT, original);
    assert_eq!(fixture.state(&fixture.load(0, 0), 0), Some(Ongoing));
    assert!(fixture.manager.refused().is_empty());
}

#[test]
fn corruption_of_any_checksummed_byte_refuses_the_load_even_in_a_superseded_record() {
    let broker = Broker::unelected(1);
    for state in [Ongoing, PrepareCommit] {
        broker.write(0, state, &[1]);
    }
    let original = broker.memory.content(SEGMENT).expect("a segment");
    let file = broker.memory.open_writable(Path::new(SEGMENT)).expect("a segment");
    let write = |at: usize, byte| file.write_at(at as u64, &[byte]).expect("a write");

    let mut start = 0;
    // The number of damaged bytes so far also gives each election a new leader epoch.
    let mut damaged = 0;
    for batch in broker.batches(0) {
        let end = start + batch.bytes.len();
        // The CRC is at byte 17 and covers the bytes after it.
        for (at, byte) in original.iter().enumerate().take(end).skip(start + 17) {
            write(at, byte ^ 1 << (at % 8));
            broker.coordinator.become_leader(broker.election(0, damaged)).expect("a partition");
            assert_eq!(broker.coordinator.load_next(), Some(0));
            assert_eq!(refusal(&broker, 0), Some(CoordinatorError::CoordinatorNotAvailable), "byte {at}");
            write(at, *byte);
            damaged += 1;
        }
        start = end;
    }
    assert_eq!(start, original.len());
    assert!(damaged > 200);

    broker.poll();
    assert!(broker.cluster.requests().is_empty());

    broker.elect(0, damaged);
    broker.poll();
    assert_eq!(broker.cluster.request().partitions(), [[1]]);
}

/// NOT_COORDINATOR would be wrong: FindCoordinator would send the client back to this broker.
#[test]
fn a_log_that_fails_while_served_is_unavailable_until_it_is_reopened() {
    let mut broker = Broker::new(1);
    let id = broker.id(0);
    let producer = broker.begin(&id, &[0], TransactionVersion::V2);

    broker.memory.refuse_from(broker.memory.operations().len(), ErrorKind::StorageFull);
    broker.answer(broker.end(&id, producer, COMMIT, TransactionVersion::V2)).expect_err("a failed append");
    let ask = |broker: &Broker| broker.coordinator.shard("", Some(id.as_bytes())).err();
    assert_eq!(ask(&broker), Some(CoordinatorError::CoordinatorNotAvailable));
    let refused = broker.coordinator.states().refused();
    assert!(refused[&0].contains("__transaction_state-0"), "{refused:?}");

    broker.memory.refuse_from(usize::MAX, ErrorKind::StorageFull);
    broker.reopen(0);
    broker.elect(0, 0);
    assert_eq!(ask(&broker), None);
    assert_eq!(broker.coordinator.states().refused().len(), 0);
    assert_eq!(broker.state(&id), Some(Ongoing));
}
