//! The calls that read a log directory without changing it.

use std::path::Path;
use std::sync::Arc;

use redrive::internals::inspect::IdHistory;
use redrive::internals::{Access, Next, SegmentFileName, SegmentReader};
use redrive::io::Storage;
use redrive::log::{RecoveryPoint, retry_if_changed};
use redrive::log_dir::LogDir;
use redrive::{Error, FetchLimits, Isolation, Offset, ProducerId};
use redrive_tests::harness::log::{fill, lead, lead_marker, log_name, on_disk, range, transactional};

use super::support::{LOG_DIR, NO_BROKER_EPOCH, create, memory_storage, opened};
use crate::support::{ABORT, from_producer};

/// A closed log with an aborted record of producer 1, its marker, and an open transaction of producer 2. Only the
/// first two offsets are replicated.
fn stopped_directory() -> (Arc<dyn Storage>, LogDir) {
    let (_, storage) = memory_storage();
    let (manager, _) = opened(&storage);
    let log = create(&manager, 0);
    lead(&log, &transactional(from_producer(1).batch()));
    lead_marker(&log, 1, 0, ABORT);
    lead(&log, &transactional(from_producer(2).batch()));
    log.update_high_watermark(Offset(2)).unwrap();
    drop(log);
    manager.close(NO_BROKER_EPOCH).unwrap();

    let dir = LogDir::open(Arc::clone(&storage), Path::new(LOG_DIR)).unwrap();
    (storage, dir)
}

#[test]
fn only_a_log_that_is_opened_as_it_was_left_hides_its_unreplicated_records() {
    let (_, dir) = stopped_directory();
    let partition = &dir.partitions()[0];

    assert_eq!(dir.open_log_as_left(partition).unwrap().log.high_watermark(), Offset(2));
    assert_eq!(dir.open_log(partition).unwrap().log.high_watermark(), Offset(3));
}

#[test]
fn only_a_producer_whose_transaction_has_ended_has_a_newest_marker() {
    let (_, dir) = stopped_directory();
    let completions = dir.open_log(&dir.partitions()[0]).unwrap().completions().unwrap();

    let abort = completions.newest_marker(ProducerId(1)).unwrap().unwrap();
    assert_eq!(abort.offset, Offset(1));
    assert!(!abort.marker.end.committed);
    assert_eq!(completions.newest_marker(ProducerId(2)).unwrap(), None);
    assert_eq!(completions.newest_marker(ProducerId(3)).unwrap(), None);
}

#[test]
fn a_fetch_of_only_aborted_records_has_no_next_record_for_read_committed() {
    let (_, dir) = stopped_directory();
    let log = dir.open_log(&dir.partitions()[0]).unwrap().log;
    let records = |isolation| log.fetch(Offset(0), &FetchLimits::default(), isolation).unwrap().records();

    assert!(!records(Isolation::ReadCommitted).has_next().unwrap());

    let mut uncommitted = records(Isolation::ReadUncommitted);
    assert!(uncommitted.has_next().unwrap());
    assert_eq!(uncommitted.next().unwrap().unwrap().offset, Offset(0));
}

#[test]
fn a_history_visits_only_the_records_of_the_wanted_batches() {
    let (storage, dir) = stopped_directory();
    let (listing, _) = dir.listing(&dir.partitions()[0]).unwrap();

    let mut offsets = Vec::new();
    let visited = IdHistory::new(&*storage, &listing).each_record_of(
        |batch| !batch.is_control(),
        |_, record, _, _| {
            offsets.push(record.offset);
            Ok::<(), Error>(())
        },
    );

    visited.unwrap();
    assert_eq!(offsets, [Offset(0), Offset(2)]);
}

#[test]
fn a_partition_that_is_opened_alone_has_the_recovery_point_of_its_parent() {
    let (storage, whole) = stopped_directory();
    let single = LogDir::open(storage, &whole.partitions()[0].path).unwrap();
    assert!(single.is_single_partition());
    assert!(!whole.is_single_partition());

    let (listing, _) = single.listing(&single.partitions()[0]).unwrap();
    assert_eq!(listing.recovery.recovery_point.as_broker(), Offset(3));
    assert_eq!(RecoveryPoint::Absent.as_broker(), Offset(0));
    assert_eq!(RecoveryPoint::Unreadable.as_broker(), Offset(0));
}

#[test]
fn a_read_is_repeated_only_while_the_log_changes() {
    let changed = || Error::Changed { path: LOG_DIR.into(), position: 0, reason: "replaced".to_owned() };
    let mut results = [Err(changed()), Err(changed()), Ok(7), Err(Error::Cancelled), Ok(8)].into_iter();

    assert_eq!(retry_if_changed(|| results.next().unwrap()).unwrap(), 7);
    assert!(matches!(retry_if_changed(|| results.next().unwrap()), Err(Error::Cancelled)));
}

#[test]
fn the_records_of_a_view_omit_later_appends() {
    let dir = on_disk();
    let log = dir.open(&Default::default());
    fill(&log, 2);
    log.update_high_watermark(Offset(2)).unwrap();
    let view = log.view();
    fill(&log, 1);
    log.update_high_watermark(Offset(3)).unwrap();

    let mut records = view.into_records(Offset(1), Isolation::ReadCommitted);

    assert_eq!(records.next().unwrap().unwrap().offset, Offset(1));
    assert!(records.next().unwrap().is_none());
}

#[test]
fn a_segment_reader_seeks_to_a_batch_and_notices_a_later_truncation() {
    for access in [Access::Mapped, Access::Positioned { buffer_bytes: 4096 }] {
        let dir = on_disk();
        let first = range(0, 0).encode();
        let bytes = [first.clone(), range(1, 4).encode()].concat();
        dir.put(log_name(0), &bytes);
        let path = dir.path(log_name(0));
        let mut reader =
            SegmentReader::open(&*dir.storage, &path, Offset(0), bytes.len() as u64, access).unwrap();
        assert!(!reader.is_empty());
        assert_eq!(reader.mapped().as_deref(), matches!(access, Access::Mapped).then_some(&bytes[..]));

        reader.skip_to(first.len() as u64);
        let Next::Frame(second) = reader.next().unwrap() else { panic!("no second batch") };
        assert_eq!(second.position, first.len() as u64);
        reader.check_not_shrunk().unwrap();

        std::fs::write(&path, first).unwrap();
        assert!(matches!(reader.check_not_shrunk(), Err(Error::Corrupt(_))));
    }
}

#[test]
fn only_live_and_swapped_log_files_are_part_of_the_log() {
    let cases =
        [("log", true), ("log.swap", true), ("log.cleaned", false), ("log.deleted", false), ("index", false)];
    for (suffix, is_part) in cases {
        let name = SegmentFileName::parse(&format!("00000000000000000000.{suffix}")).unwrap();
        assert_eq!(name.is_part_of_log(), is_part, "{suffix}");
    }
}
