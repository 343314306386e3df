//! What `sync_and_publish` promises after a crash, and who takes that promise back.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::internals::verify::Verify;
use redrive::internals::{Crash, crashed_copy};
use redrive::io::Storage;
use redrive::log::Log;
use redrive::testing::{CrashFault, CrashStorage};
use redrive::{Error, Logs, Offset, Store};
use redrive_tests::harness::faults::disk_with;

use super::handle::{Outcome, open_on, put, values};

const UNREPLICATED: &str = "09223372036854775799.index.deleted";
const CRASHES: [Crash; 4] = [Crash::Kill, Crash::LosesAll, Crash::KeepsNames, Crash::KeepsData];

fn has_no_replicas(disk: &CrashStorage) -> bool {
    disk.content(Path::new("/logs/stock-0").join(UNREPLICATED)).is_some()
}

/// The values that a consumer gets once the directory has been opened.
fn visible_in(disk: &CrashStorage) -> Outcome<Vec<Vec<u8>>> {
    values(&*open_on(disk)?.log("stock", 0)?)
}

/// A log on a new disk, with one published record.
fn published() -> Outcome<(CrashStorage, Logs, Arc<Log>)> {
    let disk = disk_with("/logs", 0);
    let logs = open_on(&disk)?;
    let log = logs.log("stock", 0)?;
    put(&log, "apples", b"12")?;
    log.sync_and_publish()?;
    Ok((disk, logs, log))
}

/// The disk of a killed process that has published one record, and appended another.
fn killed_after_publishing() -> Outcome<CrashStorage> {
    let (disk, _logs, log) = published()?;
    put(&log, "pears", b"3")?;
    Ok(crashed_copy(&disk, Crash::Kill))
}

#[test]
fn published_records_are_visible_after_any_crash() -> Outcome {
    let (disk, _logs, _log) = published()?;

    for crash in CRASHES {
        assert_eq!(visible_in(&crashed_copy(&disk, crash))?, [b"12"], "{crash:?}");
    }
    Ok(())
}

#[test]
fn a_closed_log_refuses_to_publish_what_the_next_open_would_hide() -> Outcome {
    let (disk, logs, log) = published()?;
    put(&log, "pears", b"3")?;
    logs.close()?;

    assert!(matches!(log.sync_and_publish(), Err(Error::Closed { .. })));
    drop(log);
    assert_eq!(visible_in(&disk)?, [b"12"]);
    Ok(())
}

#[test]
fn the_open_after_a_kill_syncs_the_records_that_it_publishes() -> Outcome {
    let disk = killed_after_publishing()?;
    let logs = open_on(&disk)?;
    let seen = values(&*logs.log("stock", 0)?)?;

    assert_eq!(seen, [&b"12"[..], b"3"]);
    assert_eq!(visible_in(&crashed_copy(&disk, Crash::LosesAll))?, seen);
    Ok(())
}

#[test]
fn a_log_that_gets_replicas_publishes_nothing_by_itself_after_a_crash() -> Outcome {
    type Call = fn(&Log) -> Outcome;
    let calls: [(&str, Call); 3] = [
        ("It sets the high watermark.", |log| Ok(log.update_high_watermark(Offset(1)).map(drop)?)),
        ("It raises the high watermark.", |log| Ok(log.increment_high_watermark(Offset(1)).map(drop)?)),
        ("It follows a leader.", |log| {
            let record = NewRecord { key: Some(b"plums"), value: Some(b"5"), ..NewRecord::default() };
            let batch = BatchBuilder::new(Offset(1)).leader_epoch(0).push(&record)?.build()?;
            Ok(log.append_as_follower(&batch, 0, 0).map(drop)?)
        }),
    ];
    for (case, call) in calls {
        let (disk, _logs, log) = published()?;
        assert!(has_no_replicas(&disk));

        call(&log)?;
        put(&log, "pears", b"3")?;

        for crash in CRASHES {
            let seen = visible_in(&crashed_copy(&disk, crash))?;
            assert!(seen.iter().all(|value| value == b"12"), "{case} {crash:?}: {seen:?}");
        }
    }
    Ok(())
}

#[test]
fn a_kill_at_any_step_of_getting_replicas_leaves_nothing_that_a_power_loss_could_undo() -> Outcome {
    for step in 0.. {
        let disk = killed_after_publishing()?;
        let logs = open_on(&disk)?;
        let log = logs.log("stock", 0)?;
        disk.set_fault(disk.operations() + step, CrashFault::Stop);
        let has_ended = log.update_high_watermark(Offset(2)).is_ok();

        let restarted = crashed_copy(&disk, Crash::Kill);
        restarted.clear_fault();
        let logs = open_on(&restarted)?;
        logs.log("stock", 0)?.update_high_watermark(Offset(2))?;
        assert!(!has_no_replicas(&crashed_copy(&restarted, Crash::LosesAll)), "step {step}");

        if has_ended {
            assert!(step > 0, "the call has written nothing");
            break;
        }
    }
    Ok(())
}

#[test]
fn a_replica_takes_the_record_back_and_a_single_store_keeps_it() -> Outcome {
    for is_replicated in [false, true] {
        let disk = killed_after_publishing()?;
        let options = Store::options().storage(Arc::new(disk.clone()));
        let _store = if is_replicated { options.replicated() } else { options }.open("/logs")?;

        assert_eq!(has_no_replicas(&crashed_copy(&disk, Crash::LosesAll)), !is_replicated);
    }
    Ok(())
}

#[test]
fn a_log_that_kafka_has_opened_publishes_nothing_by_itself() -> Outcome {
    let disk = killed_after_publishing()?;
    // Kafka and earlier releases delete these files when they load a log.
    let directory = Path::new("/logs/stock-0");
    for entry in disk.list(directory)? {
        if entry.name.as_encoded_bytes().ends_with(b".deleted") {
            disk.remove_file(&directory.join(entry.name))?;
        }
    }

    assert!(!visible_in(&disk)?.contains(&b"3".to_vec()));
    Ok(())
}

#[test]
fn a_raised_log_start_offset_survives_any_crash_once_it_is_published() -> Outcome {
    let disk = disk_with("/logs", 0);
    let logs = open_on(&disk)?;
    let log = logs.log("stock", 0)?;
    for (key, value) in [("apples", b"1"), ("pears", b"2"), ("plums", b"3")] {
        put(&log, key, value)?;
    }
    log.sync_and_publish()?;
    log.increment_log_start_offset(Offset(2))?;
    log.sync_and_publish()?;

    for crash in CRASHES {
        assert_eq!(visible_in(&crashed_copy(&disk, crash))?, [b"3"], "{crash:?}");
    }
    Ok(())
}

#[test]
fn verify_does_not_take_the_record_for_a_leftover() -> Outcome {
    let disk = killed_after_publishing()?;
    open_on(&disk)?.close()?;
    assert!(has_no_replicas(&disk));

    let report = Verify::open(Arc::new(disk), ["/logs"])?.run(&AtomicBool::new(false), &mut |_| {})?;

    let findings = format!("{:?}", Vec::from_iter(report.all_findings()));
    assert!(report.errors() == 0 && !findings.contains(UNREPLICATED), "{findings}");
    Ok(())
}
