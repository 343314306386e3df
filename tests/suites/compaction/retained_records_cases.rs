//! Table-driven tests of the records and batches that compaction retains, and their interpreter.
//!
//! `fixtures/cases/compaction.json` has one group per test. A group maps a sentence to a case: a log and a list of
//! `passes`. Each case runs three times: in memory, in memory with an unclean restart after each pass, and on disk with
//! zstd and restarts.
//!
//! # Setup
//!
//! | key | meaning | default |
//! |---|---|---|
//! | `log` | the batches, in the notation of `harness::notation` | |
//! | `firstBatch` | a batch before them, given field by field | none |
//! | `settings` | topic settings, applied after the log is written | `delete.retention.ms` 50000 |
//! | `mapKeys` | capacity of the offset map | 100 |
//!
//! # Input of a pass
//!
//! | key | meaning | default |
//! |---|---|---|
//! | `append` | batches to append first | none |
//! | `highWatermark` | the high watermark | the log end |
//! | `firstDirty` | the first dirty offset | the end of the previous pass |
//! | `afterMs` | the time since the log was written at 1700000000000 | 0 |
//!
//! # Expectations after a pass
//!
//! Only `records` is required. Segments after the cleanable range must always be unchanged.
//!
//! | key | compared with |
//! |---|---|
//! | `records` | offsets of all records, including markers |
//! | `batches` | last offsets of all batches, including empty ones |
//! | `committed` | offsets that a read_committed consumer sees |
//! | `segments` | base offsets |
//! | `aborted` | transaction index entries: producer, first offset, marker, last stable offset |
//! | `sequences` | each producer and its last sequence |
//! | `headers` | the listed fields of the first batches |
//! | `unchanged` | `true` if every batch must keep its bytes |
//! | `end`, `keys`, `read`, `written`, `invalid` | the cleaner's report |
//!
//! `attributes` omits the codec: 8 is log append time, 16 transactional, 32 control and 64 delete horizon.
//!
//! # Segment files
//!
//! A case can instead list `logs`, each compacted in one pass with the expectations above. Their `files` give each
//! segment's base offset, then the offsets of its records, which have distinct keys. `opened` is the expected list of
//! base offsets after recovery.

use redrive::compaction::CleaningReport;
use redrive::log::Log;
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, NOW, bases, memory, on_disk};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec};
use redrive_tests::models::compaction::ParsedBatch;
use redrive_tests::rows::{self, lists, number, numbers};
use serde_json::{Value, json};

use crate::harness::notation::{
    NotationWriter, append, batches, check_unclean_restart, clean, committed, compacted, last_offsets,
    last_sequences, range, records, with_map_for,
};
use crate::harness::random_log::aborted;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Restarts {
    AtTheEnd,
    AfterEachPass,
}

fn check_group(group: &str) {
    rows::check_group("compaction.json", group, |name, case| {
        if let Some(logs) = case.get("logs") {
            return check_files(name, logs);
        }
        check_passes(name, case, &memory().0, Codec::None, Restarts::AtTheEnd);
        check_passes(name, case, &memory().0, Codec::None, Restarts::AfterEachPass);
        check_passes(name, case, &on_disk(), Codec::Zstd, Restarts::AfterEachPass);
    });
}

fn check_passes(name: &str, case: &Value, dir: &Fixture, codec: Codec, restarts: Restarts) {
    let mut log = dir.open(&compacted());
    let mut writer = NotationWriter { codec, ..NotationWriter::default() };
    if let Some(first) = case.get("firstBatch") {
        append(&log, &first_batch(first, codec));
    }
    writer.append(&log, case["log"].as_str().expect("a log"));
    apply_settings(&log, case);
    let config = with_map_for(case.get("mapKeys").map_or(100, number) as usize);

    let mut from = 0;
    for (pass, expected) in case["passes"].as_array().expect("passes").iter().enumerate() {
        let context = format!("{name}, pass {pass}, {codec:?}, restarts: {restarts:?}");
        if let Some(text) = expected["append"].as_str() {
            writer.append(&log, text);
        }
        if let Some(offset) = expected.get("highWatermark") {
            log.update_high_watermark(Offset(number(offset))).expect("an offset");
        }
        from = expected.get("firstDirty").map_or(from, number);
        let now_ms = NOW + expected.get("afterMs").map_or(0, number);

        let untouched = range(&log, from).first_uncleanable_offset.0;
        let tail = || -> Vec<ParsedBatch> {
            batches(&log).into_iter().filter(|batch| batch.last_offset() >= untouched).collect()
        };
        let before = tail();

        // Only delete horizons count, not modification times.
        touch(dir, if pass % 2 == 0 { 0 } else { 2 * NOW });
        let all = batches(&log);
        let report = clean(&log, &config, from, now_ms).unwrap_or_else(|error| panic!("{context}: {error}"));
        assert_eq!(tail(), before, "{context}");
        assert!(expected["unchanged"] != true || batches(&log) == all, "{context}");
        check_retained(&log, expected, &context);
        check_report(&report, expected, &context);

        from = report.end_offset.0;
        if restarts == Restarts::AfterEachPass {
            log = check_unclean_restart(dir, log, &context);
        }
    }
    check_unclean_restart(dir, log, name);
}

fn apply_settings(log: &Log, case: &Value) {
    let mut config = log.config();
    for (name, value) in case.get("settings").and_then(Value::as_object).into_iter().flatten() {
        match name.as_str() {
            "segment.bytes" => config.segment_bytes = number(value) as u32,
            "delete.retention.ms" => config.delete_retention_ms = number(value),
            _ => panic!("unknown setting {name}"),
        }
    }
    log.set_config(config).expect("settings");
}

/// Sets the modification time of every segment.
fn touch(dir: &Fixture, ms: i64) {
    for name in dir.with_suffix(".log") {
        let file = dir.storage.open_writable(&dir.path(name)).expect("a file");
        file.set_modified_ms(ms).expect("another time");
    }
}

fn check_report(report: &CleaningReport, expected: &Value, context: &str) {
    let counts = [
        ("end", report.end_offset.0),
        ("keys", report.keys as i64),
        ("read", report.records_before as i64),
        ("written", report.records_after as i64),
        ("invalid", report.invalid_records as i64),
    ];
    for (name, count) in counts {
        assert_eq!(count, expected.get(name).map_or(count, number), "{name}, {context}");
    }
}

fn check_retained(log: &Log, expected: &Value, context: &str) {
    assert_eq!(records(log), numbers(&expected["records"]), "records, {context}");
    if let Some(batches) = expected.get("batches") {
        assert_eq!(last_offsets(log), numbers(batches), "batches, {context}");
    }
    if let Some(entries) = expected.get("aborted") {
        assert_eq!(lists(entries), aborted(log), "transaction index, {context}");
    }
    if let Some(offsets) = expected.get("committed") {
        assert_eq!(committed(log), numbers(offsets), "committed records, {context}");
    }
    if let Some(sequences) = expected.get("sequences") {
        assert_eq!(last_sequences(log), lists(sequences), "sequences, {context}");
    }
    if let Some(offsets) = expected.get("segments") {
        assert_eq!(bases(log), numbers(offsets), "segments, {context}");
    }

    let stored = batches(log);
    for (index, fields) in expected["headers"].as_array().into_iter().flatten().enumerate() {
        let batch = stored.get(index).unwrap_or_else(|| panic!("batch {index} is missing, {context}"));
        for (name, value) in fields.as_object().expect("fields") {
            assert_eq!(field(batch, name), *value, "{name} of batch {index}, {context}");
        }
    }
}

/// Returns a header field by its name in the case table.
fn field(batch: &ParsedBatch, name: &str) -> Value {
    const CODEC_BITS: i16 = 7;
    let header = &batch.header;
    match name {
        "bytes" => json!(batch.bytes.len()),
        "base" => json!(header.base_offset),
        "last" => json!(batch.last_offset()),
        "leaderEpoch" => json!(header.partition_leader_epoch),
        "codec" => json!(header.attributes & CODEC_BITS),
        "attributes" => json!(header.attributes & !CODEC_BITS),
        "baseTimestamp" => json!(header.base_timestamp),
        "maxTimestamp" => json!(header.max_timestamp),
        "producer" => json!(header.producer_id),
        "epoch" => json!(header.producer_epoch),
        "sequence" => json!(header.base_sequence),
        "count" => json!(header.records_count),
        "times" => batch.records.iter().map(|record| record.timestamp).collect(),
        "offsets" => batch.records.iter().map(|record| record.offset).collect(),
        _ => panic!("unknown field {name}"),
    }
}

/// Builds a case's `firstBatch`.
fn first_batch(batch: &Value, codec: Codec) -> BatchSpec {
    let list = |name: &str| batch.get(name).map(numbers);
    let offsets = list("offsets").expect("offsets");
    let times = list("times").unwrap_or_else(|| vec![NOW; offsets.len()]);
    let keys = batch["keys"].as_array().expect("keys").iter().map(|key| key.as_str().expect("a key"));
    let base_offset = number(&batch["base"]);
    let records = keys.zip(offsets.iter().zip(&times)).map(|(key, (offset, time))| RecordSpec {
        timestamp_delta: time - times[0],
        ..RecordSpec::new(
            (offset - base_offset) as i32,
            key.trim_start_matches('-').as_bytes().to_vec(),
            (!key.starts_with('-')).then(|| b"value".to_vec()),
        )
    });

    let producer = list("producer").unwrap_or_else(|| vec![-1; 3]);
    BatchSpec {
        base_offset,
        partition_leader_epoch: batch.get("leaderEpoch").map_or(0, number) as i32,
        attributes: batch.get("attributes").map_or(0, number) as i16,
        base_timestamp: times[0],
        max_timestamp: batch.get("maxTimestamp").map(number),
        producer_id: producer[0],
        producer_epoch: producer[1] as i16,
        base_sequence: producer[2] as i32,
        records: records.collect(),
        codec,
        ..BatchSpec::default()
    }
}

fn check_files(name: &str, logs: &Value) {
    for (number, expected) in logs.as_array().expect("logs").iter().enumerate() {
        let (dir, _) = memory();
        for file in lists(&expected["files"]) {
            let batches = file[1..].iter().flat_map(|offset| {
                let key = offset.to_string().into_bytes();
                let batch = BatchSpec::single(*offset, key, Some(b"value".to_vec()));
                BatchSpec { base_timestamp: NOW, ..batch }.encode()
            });
            dir.put(format!("{:020}.log", file[0]), &batches.collect::<Vec<u8>>());
        }

        let log = dir.open_unclean(&compacted()).0;
        if let Some(opened) = expected.get("opened") {
            assert_eq!(bases(&log), numbers(opened), "{name}, log {number}");
        }

        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        let from = expected.get("firstDirty").map_or(0, rows::number);
        let report = clean(&log, &with_map_for(100), from, NOW).expect("a pass");
        let context = format!("{name}, log {number}");
        check_report(&report, expected, &context);
        check_retained(&log, expected, &context);
        check_unclean_restart(&dir, log, &context);
    }
}

#[test]
fn a_pass_ends_where_the_offset_map_is_full() {
    check_group("offset_map");
}

#[test]
fn superseded_records_are_removed() {
    check_group("superseded_records");
}

#[test]
fn tombstones_stay_until_their_horizon() {
    check_group("tombstones");
}

#[test]
fn retained_batches_keep_their_header_fields() {
    check_group("batch_headers");
}

#[test]
fn a_pass_preserves_producer_state() {
    check_group("producer_state");
}

#[test]
fn aborted_records_and_spent_markers_are_removed() {
    check_group("transactions");
}

#[test]
fn sparse_offsets_survive_a_pass() {
    check_group("sparse_offsets");
}

#[test]
fn every_group_in_the_table_has_a_test() {
    for group in rows::all("compaction.json").as_object().expect("groups").keys() {
        assert!(
            include_str!("retained_records_cases.rs").contains(&format!("check_group({group:?})")),
            "{group}"
        );
    }
}
