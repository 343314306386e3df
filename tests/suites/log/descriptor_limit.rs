//! Logs in a process that runs out of file descriptors.

use std::io;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::durability::Durability;
use redrive::internals::LogState;
use redrive::io::{FileCache, Storage};
use redrive::log::{AppendError, LeaderRequest, Log, LogConfig, MarkerRequest};
use redrive::producer_state::Isolation;
use redrive::testing::CrashStorage;
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::hooked::{hooked, with_open_hook};
use redrive_tests::harness::log::Fixture;

const PLENTY: usize = usize::MAX;

fn open(storage: Arc<dyn Storage>, state: &LogState) -> Log {
    let config = LogConfig {
        segment_bytes: 400,
        segment_index_bytes: 1200,
        index_interval_bytes: 0,
        ..LogConfig::default()
    };
    Fixture::on(storage, "/t-0").open_as(&config, state).0
}

/// A storage, and the number of opens that succeed before all others fail with EMFILE.
fn limited_storage(storage: &CrashStorage) -> (Arc<dyn Storage>, Arc<AtomicUsize>) {
    let left = Arc::new(AtomicUsize::new(PLENTY));
    let shared = Arc::clone(&left);
    let hook = move || {
        if shared.load(SeqCst) == 0 {
            return Err(io::Error::from_raw_os_error(nix::libc::EMFILE));
        }
        shared.fetch_sub(1, SeqCst);
        Ok(())
    };
    (with_open_hook(Arc::new(storage.clone()), hook), left)
}

/// A log on a [`limited_storage`].
fn limited(storage: &CrashStorage) -> (Log, Arc<AtomicUsize>) {
    let (storage, left) = limited_storage(storage);
    (open(storage, &LogState::default()), left)
}

/// Even offsets are transactional records and odd ones their markers. Every third transaction commits.
fn append(log: &Log, offset: i32) -> Result<(), AppendError> {
    let producer_id = ProducerId((offset / 2).into());
    let leader_epoch = offset / 7;
    if offset % 2 == 1 {
        let marker = MarkerRequest::new(producer_id, 0, producer_id.0 % 3 == 0);
        let appended = log.append_markers(&[marker], leader_epoch, 1)?;
        assert!(appended.results.iter().all(Result::is_ok), "{:?}", appended.results);
        return Ok(());
    }

    let mut batch = BatchBuilder::new(Offset(0));
    batch.producer(producer_id, 0, 0).transactional().push(&NewRecord::default())?;
    log.append_as_leader(&mut batch.build()?, &LeaderRequest::new(leader_epoch, 1)).map(drop)
}

fn committed(log: &Log) -> Vec<i64> {
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let mut records = log.records(Offset(0), Isolation::ReadCommitted);
    std::iter::from_fn(|| Some(records.next().expect("a record")?.offset.0)).collect()
}

#[test]
fn appends_rolls_and_flushes_can_be_retried_wherever_descriptors_run_out() {
    for opens in 0.. {
        let storage = CrashStorage::new(1);
        let (log, left) = limited(&storage);
        left.store(opens, SeqCst);
        let mut failures = 0;
        let mut recover = || {
            failures += 1;
            left.store(PLENTY, SeqCst);
        };

        for offset in 0..16 {
            if append(&log, offset).is_err() {
                recover();
                append(&log, offset).expect("the second attempt");
            }
            // This roll is not retried, so the next append uses the same segment.
            if offset == 8 && log.roll(1).is_err() {
                recover();
            }
        }

        if log.flush(Offset(16)).is_err() {
            recover();
            log.flush(Offset(16)).expect("the second attempt");
        }
        assert_eq!(committed(&log), [0, 6, 12], "{opens}");
        assert_eq!(log.log_end_offset(), Offset(16), "{opens}");

        storage.power_loss(opens as u64);
        let reopened =
            open(Arc::new(storage), &LogState { recovery_point: Offset(16), ..LogState::default() });
        assert_eq!(committed(&reopened), [0, 6, 12], "{opens}");
        assert_eq!(reopened.leader_epochs(), log.leader_epochs(), "{opens}");

        // The sweep ends once the limit is high enough for the whole run.
        if failures == 0 {
            return assert!(opens > 30, "only {opens} opens");
        }
    }
}

#[test]
fn changes_that_cannot_stop_halfway_fail_before_they_start() {
    let (log, left) = limited(&CrashStorage::new(1));
    log.set_durability(Durability::EachAppend).expect("a mode");
    for offset in 0..8 {
        append(&log, offset).expect("an append");
    }
    log.roll(1).expect("a roll");

    left.store(0, SeqCst);
    assert!(append(&log, 8).is_err());
    assert!(log.truncate_to(Offset(2), 1).is_err());
    assert!(log.truncate_fully_and_start_at(Offset(20), None, 1).is_err());
    assert!(log.close().is_err());
    assert!(!log.is_poisoned());
    assert_eq!(log.log_end_offset(), Offset(8));

    left.store(PLENTY, SeqCst);
    log.truncate_to(Offset(2), 1).expect("a truncation");
    log.close().expect("a clean shutdown");
    assert_eq!(committed(&log), [0]);
}

#[test]
fn a_leader_epoch_that_cannot_be_stored_is_not_started() {
    let (log, opens_left) = limited(&CrashStorage::new(0));
    append(&log, 0).expect("an append in epoch 0");

    opens_left.store(0, SeqCst);
    log.assign_leader_epoch(1).expect_err("no descriptor");
    opens_left.store(PLENTY, SeqCst);

    append(&log, 1).expect("another append in epoch 0");
    assert_eq!(log.leader_epochs().epoch_for_offset(Offset(0)), Some(0));
}

#[test]
fn coalesced_appends_that_find_no_descriptor_poison_the_log() {
    let (storage, opens_left) = limited_storage(&CrashStorage::new(0));
    let cache = Arc::new(FileCache::new(storage, NonZero::<usize>::MIN));
    let log = open(cache.clone(), &LogState::default());
    log.set_durability(Durability::OnFlush).expect("a mode");
    log.set_write_coalescing(true);
    for offset in 0..3 {
        append(&log, offset).expect("an append");
    }
    log.sync().expect("a sync");

    // This makes the cache close the segment. The abort marker then cannot leave the buffer.
    let _other = cache.create_file(Path::new("/other")).expect("a file");
    opens_left.store(0, SeqCst);
    append(&log, 3).expect_err("no descriptor");

    // No retry could end the transaction, so the owner has to recover the log.
    assert!(log.is_poisoned());
}

#[test]
fn a_roll_that_leaves_its_new_segment_behind_poisons_the_log() {
    // A file cache fails like this if it has closed the file since its creation.
    let storage = hooked(Arc::new(CrashStorage::new(0)), |call, path| {
        let extends_new_segment = call == "set_len" && path.ends_with("00000000000000000001.log");
        if extends_new_segment { Err(io::Error::from_raw_os_error(nix::libc::EMFILE)) } else { Ok(()) }
    });
    let config = LogConfig { preallocate: true, segment_bytes: 4096, ..LogConfig::default() };
    let log = Fixture::on(storage, "/t-0").open(&config);
    append(&log, 0).expect("an append");

    // The old segment would otherwise grow past the base offset of the new one.
    log.roll(1).expect_err("no descriptor");
    assert!(log.is_poisoned());
}
