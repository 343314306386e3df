//! The durability, the clock and the manual mode of `Logs`.

use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::durability::Ticket;
use redrive::internals::{Crash, crashed_copy};
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::store::block_on;
use redrive::testing::{CrashFault, CrashStorage, ManualClock};
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, TransactionMetadata};
use redrive::{Durability, Error, Logs, LogsOptions, Offset, ProducerId};
use redrive_tests::harness::faults::disk_with;
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::{NOW, bases};

use super::handle::Outcome;

const DIRECTORY: &str = "/logs";
const HOUR_MS: i64 = 3_600_000;

fn small_indexes() -> LogConfig {
    LogConfig { segment_index_bytes: 4096, ..LogConfig::default() }
}

fn options(disk: &CrashStorage) -> LogsOptions {
    LogsOptions::new(small_indexes()).storage(Arc::new(disk.clone())).clock(Arc::new(ManualClock::new(NOW)))
}

fn put(log: &Log, value: &[u8]) -> Outcome<Ticket> {
    let record = NewRecord { timestamp: NOW, key: Some(b"apples"), value: Some(value), headers: &[] };
    Ok(log.append_batch(BatchBuilder::new(Offset(0)).push(&record)?, 0, NOW)?.ticket)
}

/// The end of `stock-0` after a power loss that keeps nothing unsynced.
fn durable_end(disk: &CrashStorage) -> Outcome<i64> {
    let crashed = crashed_copy(disk, Crash::LosesAll);
    let logs = Logs::open(DIRECTORY, options(&crashed).manual())?;
    Ok(logs.log("stock", 0)?.log_end_offset().0)
}

#[test]
fn by_default_a_completed_ticket_survives_a_power_loss_in_a_new_a_reopened_and_a_found_log() -> Outcome {
    let disk = disk_with(DIRECTORY, 0);
    let logs = Logs::open(DIRECTORY, options(&disk))?;
    let new = logs.log("stock", 0)?;
    put(&new, b"1")?.wait()?;
    assert_eq!(durable_end(&disk)?, 1);

    disk.set_fault(disk.operations(), CrashFault::IoFromHere);
    assert!(put(&new, b"lost").is_err());
    disk.clear_fault();
    put(&*logs.log("stock", 0)?, b"2")?.wait()?;
    assert_eq!(durable_end(&disk)?, 2);

    // The failure may have reached a background job too.
    drop(logs);
    let logs = Logs::open(DIRECTORY, options(&disk))?;
    put(&*logs.log("stock", 0)?, b"3")?.wait()?;
    assert_eq!(durable_end(&disk)?, 3);
    Ok(())
}

#[test]
fn only_with_group_commit_does_a_high_watermark_sync_the_records_below_it() -> Outcome {
    // The durability, and then the high watermark and the durable end.
    for (durability, expected) in
        [(None, (2, 2)), (Some(Durability::PageCache), (2, 0)), (Some(Durability::OnFlush), (0, 0))]
    {
        let disk = disk_with(DIRECTORY, 0);
        let manual = options(&disk).manual();
        let logs = Logs::open(DIRECTORY, durability.into_iter().fold(manual, LogsOptions::durability))?;
        let log = logs.log("stock", 0)?;

        put(&log, b"1")?;
        log.update_high_watermark(Offset(1))?;
        assert_eq!(log.high_watermark().0, expected.0.min(1), "{durability:?}");
        put(&log, b"2")?;
        log.increment_high_watermark(Offset(2))?;
        assert_eq!((log.high_watermark().0, durable_end(&disk)?), expected, "{durability:?}");
    }
    Ok(())
}

#[test]
fn in_the_manual_mode_a_wait_a_poll_and_the_due_jobs_each_complete_a_ticket() -> Outcome {
    let disk = disk_with(DIRECTORY, 0);
    let logs = Logs::open(DIRECTORY, options(&disk).manual())?;
    let log = logs.log("stock", 0)?;
    let completions: [&dyn Fn(Ticket) -> Outcome; 3] =
        [&|ticket| Ok(ticket.wait()?), &|ticket| Ok(block_on(ticket)?), &|_| Ok(logs.run_due_jobs()?)];

    for (count, complete) in (1..).zip(completions) {
        let ticket = put(&log, b"1")?;
        assert!(ticket.status().is_none());
        complete(ticket.clone())?;
        assert!(matches!(ticket.status(), Some(Ok(()))));
        assert_eq!(durable_end(&disk)?, count);
    }

    let pending = put(&log, b"1")?;
    logs.close()?;
    assert!(matches!(pending.status(), Some(Ok(()))));
    Ok(())
}

#[test]
fn in_the_manual_mode_the_caller_does_all_work_and_its_clock_decides_when() -> Outcome {
    let threads = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&threads);
    let storage = hooked(Arc::new(disk_with(DIRECTORY, 0)), move |_, _| {
        seen.lock().unwrap().push(thread::current().id());
        Ok(())
    });
    let clock = Arc::new(ManualClock::new(NOW));
    let options = LogsOptions::new(LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..small_indexes() })
        .topic("clicks", LogConfig { retention_ms: HOUR_MS, ..small_indexes() })
        .storage(storage)
        .clock(clock.clone())
        .manual();
    let logs = Logs::open(DIRECTORY, options.clone())?;

    let stock = logs.log("stock", 0)?;
    (0..40).try_for_each(|number| put(&stock, &[number; 500_000]).map(drop))?;
    stock.sync_and_publish()?;
    assert!(stock.size() > 20_000_000);
    logs.run_due_jobs()?;
    assert!(stock.size() < 1_000_000, "{}", stock.size());

    let clicks = logs.log("clicks", 0)?;
    put(&clicks, b"1")?;
    clicks.roll(NOW)?;
    clicks.sync_and_publish()?;
    logs.run_due_jobs()?;
    assert_eq!((bases(&clicks), clicks.recovery_point()), (vec![0, 1], Offset(1)));
    clock.advance(HOUR_MS + 1);
    logs.run_due_jobs()?;
    assert_eq!(bases(&clicks), [1]);

    for partition in 0..20 {
        let state = TransactionMetadata::empty(ProducerId(7), 0, NOW);
        logs.log(TRANSACTION_STATE_TOPIC, partition)?.append_state("billing", &state, 0, NOW)?;
    }
    assert_eq!(logs.replay()?.partitions.len(), 20);
    put(&stock, b"1")?;
    stock.sync_and_publish()?;
    logs.compact(&stock)?;
    logs.close()?;
    Logs::open(DIRECTORY, options)?.close()?;

    assert!(threads.lock().unwrap().iter().all(|thread| *thread == thread::current().id()));
    Ok(())
}

/// Appends until the log refuses, each time when the previous append is durable.
fn append_on_and_on(log: Arc<Log>, ended: mpsc::Sender<()>) {
    match put(&log, b"1") {
        Ok(ticket) => ticket.on_done(move |_| append_on_and_on(log, ended)),
        Err(_) => ended.send(()).unwrap(),
    }
}

#[test]
fn a_close_ends_although_each_sync_is_followed_by_another_append() -> Outcome {
    for is_manual in [false, true] {
        let options = options(&disk_with(DIRECTORY, 0));
        let logs = Logs::open(DIRECTORY, if is_manual { options.manual() } else { options })?;
        let (ended, has_ended) = mpsc::channel();
        append_on_and_on(logs.log("stock", 0)?, ended);
        if is_manual {
            logs.run_due_jobs()?;
        }

        logs.close()?;
        has_ended.recv()?;
    }
    Ok(())
}

#[test]
fn a_handle_with_its_own_threads_refuses_to_run_the_due_jobs() -> Outcome {
    let logs = Logs::open(DIRECTORY, options(&disk_with(DIRECTORY, 0)))?;
    let refused = logs.run_due_jobs();
    assert!(matches!(&refused, Err(Error::Config { reason }) if reason.contains("LogsOptions::manual")));
    Ok(())
}
