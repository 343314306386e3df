//! Warm standby, background checkpoints and index-driven compaction.
//!
//! A standby keeps an index of the newest record of each id while it follows the log. An election is *warm* if it starts from
//! that index. `bytes_replayed` then stays as it was. Tests call `catch_up` and `maintain_standby` in place of the standby's thread.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread;

use redrive::Error;
use redrive::coordinator::{Clock, CoordinatorError, InitProducerIdRequest, ProducerIdAndEpoch};
use redrive::internals::{CoordinatorRecord, Leadership, StandbyConfig, StateManagerSteps, Truncated};
use redrive::io::FileSystem;
use redrive::replay::Checkpoints;
use redrive::transaction_log::TransactionState::{Ongoing, PrepareCommit};
use redrive::types::Offset;
use tempfile::TempDir;

use crate::harness::replica::{Pass, Replica, Shutdown, eager, id};
use crate::harness::topic::send_init;
use crate::harness::{DAY_MS, NOW, TRANSACTION_TIMEOUT_MS};

/// A follower that has indexed 100 ids, with two records each.
fn warm() -> Replica {
    let replica = Replica::in_memory(&eager());
    replica.commit((0..100).chain(0..100));
    replica.coordinator.catch_up();
    replica
}

/// A follower on real files, with two records for each of 200 ids.
fn on_disk() -> (TempDir, Replica) {
    let directory = tempfile::tempdir().expect("a directory");
    let replica = Replica::open(Arc::new(FileSystem), directory.path(), &eager(), NOW, Shutdown::Unclean);
    replica.commit((0..200).chain(0..200));
    (directory, replica)
}

#[test]
fn the_index_follows_the_high_watermark() {
    let replica = warm();
    replica.append(0..7, Some(Ongoing));
    replica.coordinator.catch_up();
    assert_eq!(replica.status().lag, 7);
    assert_eq!(replica.status().indexed_offset, Some(Offset(200)));

    replica.replicate();
    replica.coordinator.catch_up();
    assert_eq!(replica.status().lag, 0);
    assert_eq!(replica.status().bytes_replayed, replica.log.size());
}

#[test]
fn elections_stay_warm_through_resignation_truncation_and_compaction() {
    let mut replica = warm();
    let replayed = replica.status().bytes_replayed;
    let changes: [fn(&Replica); 3] = [
        |replica| replica.append(3..9, None),
        |replica| assert!(replica.log.truncate_to(replica.log.high_watermark(), NOW).expect("a truncation")),
        |replica| {
            replica.replicate();
            assert_eq!(replica.compact(Pass::Indexed).records_after, 100);
        },
    ];

    for (number, change) in (50..).zip(changes) {
        change(&replica);
        replica.append([number], Some(Ongoing));
        replica.promote();
        replica.check_against_replay(0..100, &[]);
        assert_eq!(replica.status().bytes_replayed, replayed);
        replica.resign();
    }
}

#[test]
fn a_tombstone_compacted_away_before_it_was_indexed_still_deletes() {
    let mut replica = warm();
    replica.append([5], None);
    replica.commit([6]);

    // The first pass sets the tombstone's delete horizon, and the second removes it.
    for _ in 0..2 {
        replica.clock.advance(2 * DAY_MS);
        replica.compact(Pass::Indexed);
    }

    replica.promote();
    assert_eq!(replica.coordinator.describe("", b"id-5"), Err(CoordinatorError::TransactionalIdNotFound));
}

#[test]
fn a_restart_replays_nothing_and_redrives_markers() {
    let (_directory, replica) = on_disk();
    replica.append([3], Some(PrepareCommit));
    replica.replicate();

    let mut replica = replica.restart(Shutdown::Clean, || {});
    replica.promote();
    let status = replica.status();
    assert_eq!(status.bytes_replayed, 0);
    // The checkpoint covers the 400 records of `on_disk`, and the prepare record.
    assert_eq!(status.checkpoint_offset, Some(Offset(401)));
    assert!(!status.is_verified);

    replica.coordinator.poll();
    assert_eq!(replica.cluster.request().partitions(), [[1]]);

    replica.coordinator.maintain_standby();
    assert!(replica.status().is_verified);
    assert_eq!(replica.coordinator.write_checkpoints().expect("no error"), 0);
    replica.check_against_replay(0..200, &[]);
}

#[test]
fn the_crc_pass_refuses_a_corrupt_partition() {
    let (_directory, replica) = on_disk();
    let segment = replica.log.directory().join("00000000000000000000.log");
    let mut replica = replica.restart(Shutdown::Clean, || {
        // The byte is in the first record, which is superseded.
        File::options()
            .write(true)
            .open(&segment)
            .and_then(|file| file.write_all_at(b"#", 71))
            .expect("a write");
    });

    replica.promote();
    let shard = replica.shard().expect("the checkpoint skips the corrupt batch");
    replica.coordinator.maintain_standby();
    assert!(shard.has_resigned());
    assert!(replica.status().error.is_some_and(|error| error.contains("00000000000000000000.log")));
    assert_eq!(replica.cluster.events.lock().expect("no panic").len(), 1);

    for _ in 0..2 {
        assert_eq!(replica.coordinator.describe("", b"id-9"), Err(CoordinatorError::CoordinatorNotAvailable));
        replica.promote();
    }
}

#[test]
fn a_checkpoint_found_corrupt_while_serving_is_replaced() {
    let (_directory, replica) = on_disk();
    let path = replica.checkpoint_path();
    let mut replica = replica.restart(Shutdown::Clean, || {
        let mut bytes = std::fs::read(&path).expect("a checkpoint");
        *bytes.last_mut().expect("a table") ^= 1;
        std::fs::write(&path, bytes).expect("a write");
    });

    replica.promote();
    replica.replicate();
    replica.coordinator.maintain_standby();
    assert!(replica.status().checkpoint_bytes_written > 0);
    replica.check_against_replay(0..200, &[]);
}

#[test]
fn checkpoints_end_at_the_high_watermark_and_follow_compaction() {
    let replica = warm();
    replica.append(0..10, None);
    replica.coordinator.maintain_standby();
    assert_eq!(replica.status().checkpoint_offset, Some(Offset(200)));
    assert!(replica.log.durable_offset() >= Offset(200));

    replica.replicate();
    replica.compact(Pass::Indexed);
    replica.coordinator.maintain_standby();

    let replica = replica.restart(Shutdown::Unclean, || {});
    replica.coordinator.catch_up();
    assert_eq!(replica.status().checkpoint_offset, Some(Offset(210)));
    assert_eq!(replica.status().bytes_replayed, 0);
}

#[test]
fn checkpoint_bytes_stay_below_a_quarter_of_the_appended_bytes() {
    // Every record has a new id, or the records cycle through 500 ids.
    for (ids, compacts) in [(u64::MAX, false), (500, false), (500, true)] {
        let replica = Replica::in_memory(&eager());
        let mut appended = 0;
        for round in 0..30 {
            let before = replica.log.size();
            replica.commit((100 * round..100 * (round + 1)).map(|number| number % ids));
            appended += replica.log.size() - before;
            replica.coordinator.maintain_standby();
            if compacts {
                replica.compact(Pass::Indexed);
                replica.coordinator.maintain_standby();
            }
        }

        let written = replica.status().checkpoint_bytes_written;
        assert!((appended / 20..appended / 4).contains(&written), "{written} of {appended}");
    }
}

#[test]
fn no_checkpoint_is_written_for_a_small_log_or_when_off() {
    let mut off = eager();
    off.checkpoints = Checkpoints::Off;
    for config in [StandbyConfig::default(), off] {
        let replica = Replica::in_memory(&config);
        replica.commit(0..100);
        replica.coordinator.maintain_standby();
        assert_eq!(replica.coordinator.write_checkpoints().expect("no error"), 0);
        assert!(replica.log.storage().open(&replica.checkpoint_path()).is_err());
    }
}

#[test]
fn a_failed_checkpoint_is_reported_and_retried() {
    let mut config = eager();
    config.checkpoints = Checkpoints::In("/cache".into());
    let mut replica = Replica::in_memory(&config);
    replica.commit(0..100);
    replica.promote();
    replica.coordinator.maintain_standby();
    assert!(replica.status().error.is_some_and(|error| error.contains("/cache")));
    replica.check_against_replay(0..100, &[]);

    replica.log.storage().create_dir("/cache".as_ref()).expect("a directory");
    replica.coordinator.maintain_standby();
    assert_eq!(replica.status().error, None);
    assert_eq!(replica.status().checkpoint_offset, Some(Offset(100)));
}

#[test]
fn a_throttled_checkpoint_blocks_neither_catching_up_nor_shutdown() {
    let mut config = eager();
    config.io_max_bytes_per_second = 1.0;
    let replica = Replica::in_memory(&config);
    replica.commit(0..100);
    thread::scope(|scope| {
        scope.spawn(|| replica.coordinator.maintain_standby());
        // A checkpoint syncs the log before it waits for the throttle.
        while replica.log.durable_offset() < Offset(100) {
            thread::yield_now();
        }
        for _ in 0..3 {
            replica.commit(0..100);
            while replica.status().lag > 0 {
                replica.coordinator.catch_up();
            }
        }
        replica.coordinator.shut_down();
    });
    assert_eq!(replica.status().checkpoint_offset, None);
    assert_eq!(replica.status().error, None);
}

#[test]
fn a_bad_rate_and_the_promotion_of_a_log_that_is_not_followed_are_rejected() {
    let replica = warm();
    let mut config = eager();
    for rate in [0.0, -1.0, f64::NAN] {
        config.io_max_bytes_per_second = rate;
        assert!(matches!(
            replica.coordinator.follow(Arc::clone(&replica.log), &config),
            Err(Error::Config { .. })
        ));
    }

    assert!(matches!(replica.coordinator.promote(1, Leadership::new(9)), Err(Error::Config { .. })));
}

#[test]
fn indexed_compaction_writes_the_same_bytes_as_compaction_by_key() {
    for has_unknown_record in [false, true] {
        let [by_key, indexed] = [Pass::ByKey, Pass::Indexed].map(|pass| {
            let replica = warm();
            replica.append(20..30, None);
            if has_unknown_record {
                let record = CoordinatorRecord { timestamp_ms: NOW, key: &[0, 99, 1], value: Some(b"new") };
                replica.log.append_as_coordinator([record], 0, NOW).expect("an append");
            }
            replica.commit(25..40);
            replica.log.roll(NOW).expect("a roll");
            replica.append(0..50, Some(Ongoing));

            // An indexed pass falls back to a pass by key if the log has a record that a replay skips.
            let has_key_map = replica.compact(pass).keys > 0;
            assert_eq!(has_key_map, pass == Pass::ByKey || has_unknown_record);
            Vec::from_iter(
                replica.log.view().segments().iter().map(|segment| segment.bytes().expect("bytes")),
            )
        });
        assert_eq!(by_key, indexed);
    }
}

#[test]
fn memory_stays_flat_while_ids_are_created_and_expire() {
    const IDS: u64 = 600;
    let mut replica = Replica::in_memory(&eager());
    replica.promote();
    let shard = replica.shard().expect("a shard");
    let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
    let sizes = Vec::from_iter((0..10).map(|turnover| {
        for number in (0..IDS).map(|number| 10_000 + turnover * IDS + number) {
            shard.init_producer_id(id(number).as_bytes(), &request, replica.clock.now_ms(), Box::new(|_| {}));
        }
        replica.coordinator.poll();

        replica.clock.advance(8 * DAY_MS);
        replica.coordinator.run_maintenance();
        replica.coordinator.poll();
        assert_eq!(shard.removed() as u64, IDS);

        replica.compact(Pass::Indexed);
        replica.coordinator.maintain_standby();
        assert_eq!(shard.decoded(), 0);
        assert_eq!(shard.removed(), 0);
        (shard.map_bytes(), replica.log.size())
    }));

    let (early_map_bytes, early_log_bytes) = sizes[1];
    for &(map_bytes, log_bytes) in &sizes {
        assert!(map_bytes <= 2 * early_map_bytes, "{sizes:?}");
        assert!(log_bytes <= 2 * early_log_bytes, "{sizes:?}");
    }
}

#[test]
fn a_promoted_standby_completes_prepared_transactions_and_aborts_timed_out_ones() {
    let mut replica = warm();
    replica.append(0..3, Some(PrepareCommit));
    replica.append(10..15, Some(Ongoing));
    replica.commit([0]);
    replica.coordinator.catch_up();
    replica.append([10], Some(PrepareCommit));
    replica.commit([1]);

    // Ids 2 and 10 are still prepared, and ids 11 to 14 are open.
    replica.promote();
    let shard = replica.shard().expect("a shard");
    assert_eq!(shard.decoded(), 3, "open transactions are read later");
    let decided = shard.take_decided(usize::MAX);
    assert_eq!(Vec::from_iter(decided.iter().map(|one| &*one.transactional_id)), [&b"id-10"[..], b"id-2"]);
    assert_eq!(shard.abort_timed_out(NOW + DAY_MS), 4);
}

#[test]
fn ids_that_expire_undecoded_are_pending_until_acknowledged_or_truncated() {
    let mut replica = Replica::in_memory(&eager());
    replica.commit(0..600);
    replica.promote();
    replica.clock.advance(8 * DAY_MS);
    let shard = replica.shard().expect("a shard");
    let now_ms = replica.clock.now_ms();
    let init = |number| send_init(&shard, &id(number), ProducerIdAndEpoch::NONE, now_ms).try_recv().ok();
    let expire = || shard.remove_expired(now_ms).expect("tombstones");

    assert_eq!([expire(), expire()], [600, 0]);
    assert_eq!([3, 300].map(init), [Some(Err(CoordinatorError::ConcurrentTransactions)); 2]);

    // This is inside the second batch of 256 tombstones, so only the first batch takes effect.
    assert_eq!(shard.truncate_to(Offset(900), now_ms).expect("a truncation"), Truncated::Goes);
    replica.coordinator.poll();
    assert_eq!(replica.replayed().len(), 600 - 256);
    replica.check_against_replay([3, 4, 300, 301], &[]);

    // These requests are accepted, and wait for their records. That keeps id 300 from expiring again.
    assert_eq!([3, 4, 300].map(init), [None; 3]);
    assert_eq!(expire(), 600 - 256 - 1);
    replica.coordinator.poll();
    replica.check_against_replay(0..600, &[]);

    assert!(replica.coordinator.states().renew(0, now_ms).expect("a load"));
    assert_eq!(shard.removed(), 0);
    assert_eq!(replica.replayed().len(), 3);
    replica.check_against_replay(0..600, &[]);
}

#[test]
fn a_new_index_does_not_end_expiry_early() {
    let mut replica = Replica::in_memory(&eager());
    (0..17).for_each(|part| replica.commit(1000 * part..1000 * (part + 1)));
    replica.commit([0]);
    replica.promote();
    replica.compact(Pass::ByKey);

    let shard = replica.shard().expect("a shard");
    let end = replica.log.log_end_offset();
    thread::scope(|scope| {
        let expiry = scope.spawn(|| shard.remove_expired(NOW + 8 * DAY_MS).expect("tombstones"));
        while !expiry.is_finished() {
            // The expiry cannot write all its tombstones before the first poll, so `catch_up` runs in the middle of it.
            if replica.log.log_end_offset() > end {
                replica.coordinator.catch_up();
                replica.coordinator.poll();
            }
            thread::sleep(std::time::Duration::from_millis(5));
        }
        assert_eq!(expiry.join().expect("no panic"), 17_000);
    });
}
