//! Interpreter of the case table.

use redrive::compaction::CleaningReport;
use redrive::log::Log;
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, NOW, memory, on_disk};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec};
use redrive_tests::rows::{lists, number, numbers, row};
use serde_json::Value;

use crate::harness::notation::{
    Left, Writing, aborted, append, batches, clean, committed, compacted, last_offsets, last_sequences,
    range, records, room_for, stop_and_check,
};

// ---- rows ----

/// Carries out a row: as it stands, and with an unclean shutdown after each cleaning.
pub(crate) fn check(name: &str) {
    for (place, codec, restarts) in
        [(memory().0, Codec::None, false), (memory().0, Codec::None, true), (on_disk(), Codec::Zstd, true)]
    {
        check_in(name, &place, codec, restarts);
    }
}

fn check_in(name: &str, place: &Fixture, codec: Codec, restarts: bool) {
    let row = row("cleaner.json", name);
    let mut log = place.open(&compacted());
    let mut writing = Writing { codec, ..Writing::default() };
    if let Some(first) = row.get("first") {
        append(&log, &described(first, codec));
    }
    writing.append(&log, row["log"].as_str().expect("a log"));
    set_limits(&log, &row);
    let room = room_for(row.get("room").map_or(100, number) as usize);
    // A start knows less of a producer of which only an emptied marker is left.
    let restarts = restarts && row["restarts"] != false;
    let mut from = 0;
    for (round, expected) in row["rounds"].as_array().expect("rounds").iter().enumerate() {
        let why = format!("{name}, cleaning {round}, {codec:?}, restarts: {restarts}");
        if let Some(text) = expected["append"].as_str() {
            writing.append(&log, text);
        }
        if let Some(offset) = expected.get("replicated") {
            log.update_high_watermark(Offset(number(offset))).expect("an offset");
        }
        from = expected.get("from").map_or(from, number);
        let now_ms = NOW + expected.get("after").map_or(0, number);
        let untouched = range(&log, from).first_uncleanable_offset.0;
        let behind = || -> Vec<Left> {
            batches(&log).into_iter().filter(|batch| batch.last_offset >= untouched).collect()
        };
        let before = behind();
        // Times of files mean nothing since there are delete horizons.
        touch(place, if round % 2 == 0 { 0 } else { 2 * NOW });
        let all = batches(&log);
        let report = clean(&log, &room, from, now_ms).unwrap_or_else(|error| panic!("{why}: {error}"));
        assert_eq!(behind(), before, "{why}");
        assert!(expected["unchanged"] != true || batches(&log) == all, "{why}");
        check_left(&log, expected, &why);
        check_report(&report, expected, &why);
        from = report.end_offset.0;
        if restarts {
            log = stop_and_check(place, log, &why);
        }
    }
    stop_and_check(place, log, name);
}

/// Gives the log the settings that a row names.
pub(crate) fn set_limits(log: &Log, row: &Value) {
    let mut config = log.config();
    for (name, value) in row.get("settings").and_then(Value::as_object).into_iter().flatten() {
        match name.as_str() {
            "segment.bytes" => config.segment_bytes = number(value) as u32,
            "segment.index.bytes" => config.segment_index_bytes = number(value) as u32,
            "index.interval.bytes" => config.index_interval_bytes = number(value) as u32,
            "max.message.bytes" => config.max_message_bytes = number(value) as u32,
            "delete.retention.ms" => config.delete_retention_ms = number(value),
            _ => panic!("no setting is called {name}"),
        }
    }
    log.set_config(config).expect("settings");
}

/// Lets the files look as if they were changed at another time.
fn touch(place: &Fixture, ms: i64) {
    for name in place.with_suffix(".log") {
        let file = place.storage.open_writable(&place.path(name)).expect("a file");
        file.set_modified_ms(ms).expect("another time");
    }
}

fn check_report(report: &CleaningReport, expected: &Value, why: &str) {
    let counts = [
        ("end", report.end_offset.0),
        ("keys", report.keys as i64),
        ("read", report.records_before as i64),
        ("written", report.records_after as i64),
        ("invalid", report.invalid_records as i64),
    ];
    for (name, count) in counts {
        assert_eq!(count, expected.get(name).map_or(count, number), "{name}, {why}");
    }
}

pub(crate) fn check_left(log: &Log, expected: &Value, why: &str) {
    assert_eq!(records(log), numbers(&expected["records"]), "records, {why}");
    if let Some(batches) = expected.get("batches") {
        assert_eq!(last_offsets(log), numbers(batches), "batches, {why}");
    }
    if let Some(entries) = expected.get("aborted") {
        assert_eq!(aborted(log), lists(entries), "transaction index, {why}");
    }
    if let Some(offsets) = expected.get("committed") {
        assert_eq!(committed(log), numbers(offsets), "committed records, {why}");
    }
    if let Some(sequences) = expected.get("sequences") {
        assert_eq!(last_sequences(log), lists(sequences), "sequences, {why}");
    }
    if let Some(bases) = expected.get("segments") {
        let found: Vec<i64> = log.segment_base_offsets().iter().map(|base| base.0).collect();
        assert_eq!(found, numbers(bases), "segments, {why}");
    }
    for (batch, fields) in batches(log).iter().zip(expected["headers"].as_array().into_iter().flatten()) {
        for (name, value) in fields.as_object().expect("fields") {
            assert_eq!(batch.field(name), *value, "{name} of the batch up to {}, {why}", batch.last_offset);
        }
    }
}

/// The batch that a row describes.
fn described(batch: &Value, codec: Codec) -> BatchSpec {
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

/// Cleans logs whose files a row describes.
pub(crate) fn check_files(name: &str) {
    for (number, expected) in row("cleaner.json", name)["logs"].as_array().expect("logs").iter().enumerate() {
        let place = memory().0;
        for file in lists(&expected["files"]) {
            let batches = file[1..].iter().flat_map(|offset| {
                let key = offset.to_string().into_bytes();
                let batch = BatchSpec::single(*offset, key, Some(b"value".to_vec()));
                BatchSpec { base_timestamp: NOW, ..batch }.encode()
            });
            place.put(format!("{:020}.log", file[0]), &batches.collect::<Vec<u8>>());
        }
        let log = place.open_unclean(&compacted()).0;
        if let Some(opened) = expected.get("opened") {
            let found: Vec<i64> = log.segment_base_offsets().iter().map(|base| base.0).collect();
            assert_eq!(found, numbers(opened), "{name}, log {number}");
        }
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        let from = expected.get("from").map_or(0, redrive_tests::rows::number);
        let report = clean(&log, &room_for(100), from, NOW).expect("a cleaning");
        let why = format!("{name}, log {number}");
        check_report(&report, expected, &why);
        check_left(&log, expected, &why);
        stop_and_check(&place, log, &why);
    }
}
