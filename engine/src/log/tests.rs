//! The log on a file system in memory. The comparisons with Kafka's behaviour are in the test crate.

use std::path::Path;
use std::sync::Arc;

use super::append::CoordinatorRecord;
use super::{AppendError, AppendInfo, LeaderRequest, Log, LogConfig, LogState, MarkerRequest, ReadUpTo};
use crate::format::batch::{BatchBuilder, BatchFrame, EndTransactionMarker, NewRecord, TransactionMarker};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::runtime::durability::Durability;
use crate::sys::io::Storage;
use crate::sys::io::memory::MemoryStorage;

fn open(storage: &Arc<MemoryStorage>, config: &LogConfig, clean: bool) -> Log {
    let storage: Arc<dyn Storage> = Arc::clone(storage) as _;
    let state = LogState { clean_shutdown: clean, now_ms: 1000, ..LogState::default() };
    let partition = TopicPartition::new("t", 0);
    Log::open(storage, Path::new("/r/t-0"), partition, config.clone(), &state).expect("a log").0
}

/// Index files are made at full length, and those of 10 MiB take Miri minutes.
fn config() -> LogConfig {
    LogConfig { segment_index_bytes: 1200, ..LogConfig::default() }
}

fn storage() -> Arc<MemoryStorage> {
    let storage = Arc::new(MemoryStorage::new());
    storage.create_directory("/r");
    storage
}

fn batch(values: &[&str]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(Offset(0));
    for value in values {
        let record =
            NewRecord { timestamp: 500, key: Some(b"k"), value: Some(value.as_bytes()), headers: &[] };
        builder.push(&record).expect("a record");
    }
    builder.build().expect("a batch")
}

fn transactional(producer_id: ProducerId) -> Vec<u8> {
    let mut builder = BatchBuilder::new(Offset(0));
    let record = NewRecord { timestamp: 500, key: Some(b"k"), value: Some(b"v"), headers: &[] };
    builder.push(&record).expect("a record").producer(producer_id, 0, 0).transactional();
    builder.build().expect("a batch")
}

fn append(log: &Log, values: &[&str]) -> AppendInfo {
    let request = LeaderRequest::new(2, 1000);
    log.append_as_leader(&mut batch(values), &request).expect("an append").expect("a batch").info
}

/// Base and last offset of every batch that a consumer reads.
fn batches(log: &Log) -> Vec<(i64, i64)> {
    let mut at = log.log_start_offset();
    let mut found = Vec::new();
    loop {
        let read = log.read(at, 1 << 20, ReadUpTo::LogEnd, true).expect("a read");
        if read.bytes.is_empty() {
            return found;
        }
        let mut rest = &read.bytes[..];
        while !rest.is_empty() {
            let (frame, after) = BatchFrame::parse(rest).expect("a batch");
            assert_eq!(frame.partition_leader_epoch(), 2);
            found.push((frame.base_offset().0, frame.last_offset().0));
            at = frame.last_offset().next();
            rest = after;
        }
    }
}

#[test]
fn appended_records_survive_rolls_and_restarts() {
    let storage = storage();
    let config = LogConfig { segment_bytes: 210, index_interval_bytes: 0, ..config() };
    for (round, is_clean) in [true, false, true].into_iter().enumerate() {
        let log = open(&storage, &config, is_clean || round == 0);
        let before = round as i64 * 6;
        assert_eq!(log.log_end_offset(), Offset(before));
        assert_eq!(append(&log, &["a", "b"]).last_offset, Offset(before + 1));
        assert_eq!(append(&log, &["c"]).first_offset, Offset(before + 2));
        let record = |key| CoordinatorRecord { timestamp_ms: 7, key, value: None };
        let info = log.append_as_coordinator([record(&b"x"[..]), record(b"y"), record(b"z")], 2, 1000);
        let info = info.expect("an append").expect("records");
        assert_eq!((info.first_offset, info.last_offset), (Offset(before + 3), Offset(before + 5)));
        let expected: Vec<_> = (0..=round as i64)
            .flat_map(|round| {
                [(0, 1), (2, 2), (3, 3), (4, 4), (5, 5)].map(|(b, l)| (b + 6 * round, l + 6 * round))
            })
            .collect();
        assert_eq!(batches(&log), expected);
        assert!(log.segments_count() > round + 1);
        assert_eq!(log.leader_epochs().latest_epoch(), Some(2));
        // The second round ends as by a crash.
        if round != 1 {
            log.close().expect("closed");
            assert!(matches!(log.roll(1), Err(Error::Closed { .. })));
        }
    }
}

#[test]
fn truncation_leaves_an_earlier_view_readable() {
    let storage = storage();
    let config = LogConfig { segment_bytes: 300, index_interval_bytes: 0, ..config() };
    let log = open(&storage, &config, true);
    for _ in 0..10 {
        append(&log, &["value", "more"]);
    }
    let view = log.view();
    let whole: Vec<_> = view.segments().iter().map(|segment| segment.bytes().expect("bytes")).collect();
    let copies: Vec<Vec<u8>> = whole.iter().map(|region| region.to_vec()).collect();

    assert!(log.truncate_to(Offset(7), 1000).expect("truncated"));
    assert_eq!((log.log_end_offset(), batches(&log).last()), (Offset(7), Some(&(4, 5))));
    assert_eq!(append(&log, &["new"]).first_offset, Offset(7));
    assert_eq!(batches(&log).last(), Some(&(7, 7)));
    log.truncate_fully_and_start_at(Offset(40), None, 1000).expect("restarted");
    assert_eq!((log.log_start_offset(), log.log_end_offset()), (Offset(40), Offset(40)));
    log.remove_deleted(i64::MAX).expect("removed");
    for (region, copy) in whole.iter().zip(&copies) {
        assert_eq!(&region[..], &copy[..]);
    }
    let read = view.read(Offset(12), 1 << 20, ReadUpTo::LogEnd, true).expect("a read");
    let (frame, _) = BatchFrame::parse(&read.bytes).expect("a batch");
    assert_eq!(frame.base_offset(), Offset(12));
}

/// One append can bring more batches than an index has capacity for.
#[test]
fn an_append_spans_as_many_segments_as_its_index_entries_need() {
    // Miri takes its time for each.
    let end = if cfg!(miri) { 8 } else { 20 };
    let storage = storage();
    let config = LogConfig { segment_index_bytes: 36, index_interval_bytes: 0, ..config() };
    let log = open(&storage, &config, true);
    let bytes: Vec<u8> = (0..end)
        .flat_map(|offset| {
            let mut builder = BatchBuilder::new(Offset(offset));
            let record = NewRecord { timestamp: offset, key: None, value: Some(b"v"), headers: &[] };
            builder.push(&record).expect("a record").leader_epoch(2);
            builder.build().expect("a batch")
        })
        .collect();
    let info = log.append_as_follower(&bytes, 2, 1000).expect("an append").expect("batches");
    assert_eq!((info.first_offset, info.last_offset), (Offset(0), Offset(end - 1)));
    let expected: Vec<_> = (0..end).map(|offset| (offset, offset)).collect();
    assert_eq!(batches(&log), expected);
    assert!(log.segments_count() > 2, "{} segments", log.segments_count());
    drop(log);
    let log = open(&storage, &config, false);
    assert_eq!((log.log_end_offset(), batches(&log)), (Offset(end), expected));
}

#[test]
fn a_refused_append_leaves_the_log_unchanged() {
    let storage = storage();
    let config = LogConfig { segment_bytes: 210, ..config() };
    let log = open(&storage, &config, true);
    append(&log, &["a", "b", "c"]);
    let before = (log.segment_base_offsets(), log.leader_epochs(), log.log_end_offset());
    let request = LeaderRequest::new(3, 1000);
    // A producer that begins with a sequence it cannot have.
    let producer = |epoch, sequence| {
        let mut builder = BatchBuilder::new(Offset(0));
        let record = NewRecord { timestamp: 500, key: Some(b"k"), value: Some(b"v"), headers: &[] };
        builder.push(&record).expect("a record").producer(ProducerId(7), epoch, sequence);
        builder.build().expect("a batch")
    };
    log.append_as_leader(&mut producer(0, 0), &LeaderRequest { leader_epoch: 2, ..request })
        .expect("in order");
    let before = (log.segment_base_offsets(), log.log_end_offset(), before.1);
    assert!(log.append_as_leader(&mut producer(0, 5), &request).is_err());
    assert!(
        log.append_as_leader(&mut batch(&["d"]), &LeaderRequest { leader_epoch: -1, ..request }).is_err()
    );
    assert!(log.append_as_leader(&mut batch(&["e"; 60]), &request).is_err());
    assert_eq!((log.segment_base_offsets(), log.log_end_offset(), log.leader_epochs()), before);
    assert!(!log.is_poisoned());
    // A duplicate returns its original offsets.
    let again = log.append_as_leader(&mut producer(0, 0), &request).expect("a duplicate").expect("a batch");
    assert!(again.is_duplicate && again.first_offset == Offset(3));
}

#[test]
fn a_transaction_that_needs_verification_begins_only_with_its_guard() {
    let storage = storage();
    let log = open(&storage, &config(), true);
    log.set_transaction_verification(true);
    let mut request = LeaderRequest::new(2, 1000);
    assert!(log.append_as_leader(&mut transactional(ProducerId(7)), &request).is_err());
    request.verification_guard = log.start_verification(ProducerId(7), 0, 0, false, 1000).expect("known");
    assert!(request.verification_guard.is_some());
    log.append_as_leader(&mut transactional(ProducerId(7)), &request).expect("verified");
    assert_eq!(log.start_verification(ProducerId(7), 1, 0, false, 1000), Ok(None));
    // An open transaction keeps its producer.
    assert_eq!((log.remove_expired_producers(i64::MAX), log.producer_state().unwrap().len()), (0, 1));
}

#[test]
fn an_append_truncated_before_its_sync_is_not_durable() {
    let log = open(&storage(), &config(), true);
    log.set_durability(Durability::EachAppend).expect("set");
    let end = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
    let marker = TransactionMarker { producer_id: ProducerId(7), producer_epoch: 0, end };
    let markers = [MarkerRequest { marker, transaction_version: 0 }];
    for is_grown in [false, true] {
        append(&log, &["stays"]);
        let end_offset = log.log_end_offset();
        let ticket = log.write_markers(&markers, 2, 1000).expect("written").ticket.expect("a marker");
        log.truncate_to(end_offset, 1000).expect("truncated");
        if is_grown {
            append(&log, &["another", "and more"]);
        }
        let error = log.sync_each_append(&ticket).expect_err("it is gone");
        assert!(matches!(error, AppendError::NotDurable(_)), "{error}");
        assert_eq!(error.error_name(), Some("NOT_LEADER_OR_FOLLOWER"));
    }
    let ticket = log.write_markers(&markers, 2, 1000).expect("written").ticket.expect("a marker");
    log.sync_each_append(&ticket).expect("durable");
    assert_eq!(log.durable_offset(), log.log_end_offset());
}

#[test]
fn markers_and_coordinator_records_with_invalid_headers_are_rejected() {
    let storage = storage();
    let log = open(&storage, &config(), true);
    let end = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
    let accepted = [(-2, 0, 0), (-1, 0, 0), (0, -2, 0), (0, -1, 0), (0, 0, -2), (0, 0, -1)].map(
        |(id, producer_epoch, now_ms)| {
            let marker = TransactionMarker { producer_id: ProducerId(id), producer_epoch, end };
            let appended = log.append_markers(&[MarkerRequest { marker, transaction_version: 0 }], 2, now_ms);
            appended.is_ok()
        },
    );
    assert_eq!(accepted, [false, false, false, false, false, true]);
    let accepted = [-2, -1].map(|timestamp_ms| {
        log.append_as_coordinator([CoordinatorRecord { timestamp_ms, key: b"k", value: None }], 2, 0).is_ok()
    });
    assert_eq!(accepted, [false, true]);
    drop(log);
    assert_eq!(batches(&open(&storage, &config(), false)), [(0, 0), (1, 1)]);
}

#[test]
fn an_interrupted_reset_keeps_no_epochs_unless_the_log_may_be_tiered() {
    for (log_start_offset, epoch) in [(None, None), (Some(Offset(0)), Some(2))] {
        let storage = storage();
        storage.write("/r/t-0/00000000000000000000.log.deleted", batch(&["a"]));
        storage.write("/r/t-0/00000000000000000027.log", Vec::new());
        storage.write("/r/t-0/leader-epoch-checkpoint", b"0\n1\n2 0\n".to_vec());
        let state = LogState { log_start_offset, ..LogState::default() };
        let opened = Log::open(storage, Path::new("/r/t-0"), TopicPartition::new("t", 0), config(), &state);
        assert_eq!(opened.expect("a log").0.leader_epochs().latest_epoch(), epoch);
    }
}

#[test]
fn dropping_the_epochs_of_deleted_segments_is_reported() {
    let storage = storage();
    let mut kept = batch(&["b"]);
    kept[..8].copy_from_slice(&27_i64.to_be_bytes());
    storage.write("/r/t-0/00000000000000000000.log.deleted", batch(&["a"]));
    storage.write("/r/t-0/00000000000000000027.log", kept);
    storage.write("/r/t-0/leader-epoch-checkpoint", b"0\n1\n2 0\n".to_vec());
    let opened =
        Log::open(storage, Path::new("/r/t-0"), TopicPartition::new("t", 0), config(), &LogState::default());
    let (log, report) = opened.expect("a log");
    assert_eq!((log.leader_epochs().entries()[0].start_offset, report.epochs_changed), (Offset(27), true));
}

#[test]
fn the_savepoint_of_a_recovery_keeps_only_the_transactions_with_unreplicated_markers() {
    let storage = storage();
    let log = open(&storage, &config(), true);
    // Each transaction has a record at an even offset, and its marker at the next.
    for producer_id in [7, 8, 9].map(ProducerId) {
        let verification_guard =
            log.start_verification(producer_id, 0, 0, false, 1000).expect("a new producer");
        let request = LeaderRequest { verification_guard, ..LeaderRequest::new(2, 1000) };
        log.append_as_leader(&mut transactional(producer_id), &request).expect("an append");
        let end = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
        let marker = TransactionMarker { producer_id, producer_epoch: 0, end };
        let appended = log
            .append_markers(&[MarkerRequest { marker, transaction_version: 0 }], 2, 1000)
            .expect("a marker");
        assert!(appended.results[0].is_ok());
    }
    drop(log);

    let state = LogState { high_watermark: Some(Offset(4)), now_ms: 1000, ..LogState::default() };
    let opened = Log::open(storage, Path::new("/r/t-0"), TopicPartition::new("t", 0), config(), &state);
    let log = opened.expect("a log").0;
    let unreplicated = log.lock().savepoints.newest().expect("a savepoint").unreplicated();
    assert_eq!(unreplicated, [(Offset(5), Offset(4))]);
}
