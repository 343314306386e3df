//! Batch builders and assertions for the validation tests.

use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::internals::{FollowerAppend, LeaderAppend, LogValidator, StoredBatch, ValidatedBatch};
use redrive::log::validate::{AppendOrigin, AppendRejection};
use redrive::log::{CleanupPolicy, LogConfig};
use redrive::types::Offset;
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::{BatchSpec, RecordSpec};
use serde_json::Value;

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

/// A producer's batch with the base timestamp `NOW`.
pub(crate) fn batch(records: Vec<RecordSpec>) -> BatchSpec {
    BatchSpec { partition_leader_epoch: -1, base_timestamp: NOW, records, ..BatchSpec::default() }
}

/// Records with the given timestamp delta, offset delta and key.
pub(crate) fn records_of(records: &[(i64, i32, Option<&str>)]) -> Vec<RecordSpec> {
    let record = |&(timestamp_delta, offset_delta, key): &(i64, i32, Option<&str>)| RecordSpec {
        timestamp_delta,
        offset_delta,
        key: key.map(|key| key.into()),
        value: Some(vec![b'v']),
        ..RecordSpec::default()
    };
    records.iter().map(record).collect()
}

/// `count` small keyed records at the batch's base timestamp.
pub(crate) fn keyed_records(count: i64) -> Vec<RecordSpec> {
    (0..count).map(|n| RecordSpec::new(n as i32, vec![b'k'], Some(vec![b'v']))).collect()
}

// The base offset and the epoch that the leader assigns to an accepted batch.
pub(crate) const FIRST_OFFSET: i64 = 100;
pub(crate) const LEADER_EPOCH: i32 = 3;

pub(crate) fn append(config: &LogConfig, origin: AppendOrigin) -> LeaderAppend<'_> {
    LeaderAppend {
        config,
        origin,
        first_offset: Offset(FIRST_OFFSET),
        leader_epoch: LEADER_EPOCH,
        now_ms: NOW,
    }
}

/// The result of validation. An accepted batch comes with the bytes to write.
pub(crate) type Validated = Result<Option<(ValidatedBatch, Vec<u8>)>, AppendRejection>;

pub(crate) fn validate_as(bytes: &[u8], append: &LeaderAppend<'_>) -> Validated {
    let mut buffer = bytes.to_vec();
    let result = LogValidator::default().validate(&mut buffer, append);
    if !matches!(result, Ok(Some(_))) {
        assert_eq!(buffer, bytes, "a rejected or incomplete append changes nothing");
    }
    Ok(result?.map(|batch| {
        let bytes = batch.bytes(&buffer).to_vec();
        (batch, bytes)
    }))
}

/// Validates a client's bytes as a leader does.
pub(crate) fn validate(bytes: &[u8], config: &LogConfig) -> Validated {
    validate_as(bytes, &append(config, AppendOrigin::Client))
}

#[track_caller]
pub(crate) fn accepted(result: Validated) -> (ValidatedBatch, Vec<u8>) {
    let (batch, bytes) = result.expect("accepted").expect("a batch");
    let (frame, rest) = BatchFrame::parse(&bytes).expect("a header in range");
    assert!(rest.is_empty());
    frame.verify().expect("a valid CRC");
    assert_eq!(batch.first_offset, frame.base_offset());
    assert_eq!(batch.last_offset, frame.last_offset());
    assert_eq!(batch.max_timestamp, frame.max_timestamp());
    (batch, bytes)
}

#[track_caller]
pub(crate) fn refused(result: Validated, error: &str) -> AppendRejection {
    let rejection = result.expect_err("refused");
    assert_eq!(rejection.error_name(), Some(error), "{rejection}");
    rejection
}

/// The indexes of the rejected records.
pub(crate) fn rejected_indexes(rejection: &AppendRejection) -> Vec<i64> {
    match rejection {
        AppendRejection::Records { records, failed, .. } => {
            assert_eq!(records.len(), *failed as usize);
            records.iter().map(|record| record.index.into()).collect()
        }
        other => panic!("{other}"),
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct StoredRecord {
    pub(crate) offset: i64,
    pub(crate) timestamp: i64,
    pub(crate) value: Option<Vec<u8>>,
}

/// The records of a batch.
pub(crate) fn read(bytes: &[u8]) -> Vec<StoredRecord> {
    let (frame, _) = BatchFrame::parse(bytes).expect("a batch");
    let mut decompressor = Decompressor::new();
    let batch = frame.verify().expect("a valid CRC");
    let records = batch.records(&mut decompressor, &Limits::default()).expect("records");
    records
        .map(|record| {
            let record = record.expect("a record");
            StoredRecord {
                offset: record.offset.0,
                timestamp: record.timestamp,
                value: record.value.map(<[u8]>::to_vec),
            }
        })
        .collect()
}

pub(crate) fn compact() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() }
}

/// The part of an append that a follower accepts.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Scanned {
    pub(crate) valid_bytes: usize,
    pub(crate) batches: Vec<StoredBatch>,
    pub(crate) skipped_newer_epoch: bool,
}

/// Validates bytes as a follower with this log end and leader epoch does.
pub(crate) fn scan(
    bytes: &[u8],
    config: &LogConfig,
    log_end_offset: i64,
    leader_epoch: i32,
) -> Result<Scanned, AppendRejection> {
    let append = FollowerAppend { config, log_end_offset: Offset(log_end_offset), leader_epoch };
    let mut batches = vec![];
    let scan = append.scan_up_to(config.segment_bytes, bytes, |batch, _| batches.push(*batch))?;
    assert_eq!(scan.valid_bytes, batches.iter().map(|batch| batch.size).sum::<usize>());
    Ok(Scanned { valid_bytes: scan.valid_bytes, batches, skipped_newer_epoch: scan.skipped_newer_epoch })
}
