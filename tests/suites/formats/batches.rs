//! Record batches and legacy messages, checked against vectors from Kafka's own classes.

use redrive::batch::{
    Batch, BatchBuilder, BatchFrame, ControlRecord, Decompressor, FrameError, FramePrefix, LOG_OVERHEAD,
    Limits, NewRecord,
};
use redrive::internals::legacy::LegacyMessage;
use redrive::types::{Offset, ProducerId};
use redrive_tests::logs::{BatchSpec, RecordSpec, reseal};
use redrive_tests::{naive, vectors};
use serde_json::{Value, json};

use crate::support::{
    ATTRIBUTES_AT, HEADER_BYTES, LENGTH_FIELD, MAGIC_AT, bytes_of, headers_of, int, name, records_of,
    stored_timestamps, text,
};

/// A batch's records in the vectors' format, or the error.
fn records_json(batch: &Batch<'_>) -> Result<Vec<Value>, String> {
    let mut decompressor = Decompressor::new();
    let records = batch.records(&mut decompressor, &Limits::default()).map_err(|fault| fault.to_string())?;
    records
        .map(|record| {
            let record = record.map_err(|fault| fault.to_string())?;
            let hex = |bytes: Option<&[u8]>| bytes.map(vectors::to_hex);
            let headers: Vec<_> = record
                .headers()
                .map(|header| json!([naive::java_text(header.key), hex(header.value)]))
                .collect();
            Ok(json!({
                "offset": record.offset.0,
                "timestamp": record.timestamp,
                "sequence": record.sequence,
                "key_hex": hex(record.key),
                "value_hex": hex(record.value),
                "headers": headers,
            }))
        })
        .collect()
}

#[test]
fn batch_headers_and_records_decode_as_in_kafka() {
    let mut control_records = 0;
    for vector in vectors::list("record_batches") {
        let bytes = bytes_of(vector);
        let decoded = &vector["decoded"];
        let (frame, rest) =
            BatchFrame::parse(&bytes).unwrap_or_else(|fault| panic!("{}: {fault}", name(vector)));
        assert!(rest.is_empty());
        let batch = frame.verify().unwrap_or_else(|fault| panic!("{}: {fault}", name(vector)));

        let compression = frame.compression().expect("a codec");
        let read = json!({
            "base_offset": frame.base_offset().0,
            "batch_length": frame.size() - LOG_OVERHEAD,
            "partition_leader_epoch": frame.partition_leader_epoch(),
            "magic": frame.bytes()[MAGIC_AT],
            "crc": frame.crc(),
            "attributes": frame.attributes(),
            "compression": compression.name(),
            "timestamp_type": if frame.is_log_append_time() { "LogAppendTime" } else { "CreateTime" },
            "is_transactional": frame.is_transactional(),
            "is_control": frame.is_control(),
            "has_delete_horizon": frame.delete_horizon_ms().is_some(),
            "delete_horizon_ms": frame.delete_horizon_ms(),
            "last_offset_delta": frame.last_offset_delta(),
            "last_offset": frame.last_offset().0,
            "base_timestamp": frame.base_timestamp(),
            "max_timestamp": frame.max_timestamp(),
            "producer_id": frame.producer_id().0,
            "producer_epoch": frame.producer_epoch(),
            "base_sequence": frame.base_sequence(),
            "last_sequence": frame.last_sequence(),
            "record_count": frame.records_count(),
            "size_in_bytes": frame.size(),
        });

        let members = decoded.as_object().expect("members");
        for (member, expected) in members {
            if member != "records" {
                assert_eq!(read[member], *expected, "{}: {member}", name(vector));
            }
        }
        assert_eq!(records_json(&batch), Ok(records_of(vector).to_vec()), "{}", name(vector));

        let mut decompressor = Decompressor::new();
        for record in batch.records(&mut decompressor, &Limits::default()).expect("records") {
            if frame.is_control() {
                ControlRecord::parse(&record.expect("a record")).expect("a control record");
                control_records += 1;
            }
        }
    }
    assert!(control_records >= 6, "{control_records}");
}

/// Adds a record that is in the vectors' format.
fn push_record(builder: &mut BatchBuilder, record: &Value, timestamp: i64) {
    let key = vectors::bytes(record, "key_hex");
    let value = vectors::bytes(record, "value_hex");
    let owned_headers = headers_of(record);
    let headers: Vec<_> = owned_headers.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();

    let new = NewRecord { timestamp, key: key.as_deref(), value: value.as_deref(), headers: &headers };
    builder.push_at(Offset(int(record, "offset")), &new).expect("fits");
}

/// Skips compressed batches, whose bytes depend on the encoder, and reserved bits, which the builder cannot set.
#[test]
fn uncompressed_batches_are_rebuilt_byte_for_byte() {
    let mut rebuilt = 0;
    for vector in vectors::list("record_batches") {
        let decoded = &vector["decoded"];
        if decoded["compression"] != "none" || name(vector) == "reserved_attribute_bits" {
            continue;
        }

        let mut builder = BatchBuilder::new(Offset(int(decoded, "base_offset")));
        builder.leader_epoch(int(decoded, "partition_leader_epoch") as i32);
        builder.last_offset(Offset(int(decoded, "last_offset")));
        builder.producer(
            ProducerId(int(decoded, "producer_id")),
            int(decoded, "producer_epoch") as i16,
            int(decoded, "base_sequence") as i32,
        );
        if decoded["is_transactional"] == true {
            builder.transactional();
        }
        if decoded["is_control"] == true {
            builder.control();
        }
        if let Some(horizon) = decoded["delete_horizon_ms"].as_i64() {
            builder.delete_horizon(horizon);
        }
        if decoded["timestamp_type"] == "LogAppendTime" {
            builder.log_append_time(int(decoded, "max_timestamp"));
        }
        if records_of(vector).is_empty() {
            builder.max_timestamp(int(decoded, "max_timestamp"));
        }

        for (record, timestamp) in records_of(vector).iter().zip(stored_timestamps(vector)) {
            push_record(&mut builder, record, timestamp);
        }

        let built = builder.build().expect("built");
        assert_eq!(vectors::to_hex(&built), vector["hex"], "{}", name(vector));
        rebuilt += 1;
    }
    assert_eq!(rebuilt, 18);
}

#[derive(Debug)]
struct FileRead {
    /// The record count or the error of each batch.
    batches: Vec<Result<usize, String>>,
    /// Why the rest of the file is not a batch, if there is a rest.
    framing_error: Option<String>,
}

fn read_file(bytes: &[u8]) -> FileRead {
    let mut rest = bytes;
    let mut batches = Vec::new();
    loop {
        if rest.is_empty() {
            return FileRead { batches, framing_error: None };
        }
        match BatchFrame::parse(rest) {
            Err(fault) => return FileRead { batches, framing_error: Some(format!("{fault:?}")) },
            Ok((frame, after)) => {
                let read = frame.verify().map_err(|fault| format!("{fault:?}"));
                batches.push(read.and_then(|batch| records_json(&batch)).map(|records| records.len()));
                rest = after;
            }
        }
    }
}

/// The record count of each batch as Kafka's file reader found it, or `None` where it threw an exception. For example,
/// `["batch size=118, valid, records read=3", "iteration -> CorruptRecordException"]` gives `[Some(3), None]`.
fn kafka_record_counts(vector: &Value) -> Vec<Option<usize>> {
    let count_of = |outcome: &Value| {
        let (_, count) = outcome.as_str().expect("text").split_once("valid, records read=")?;
        Some(count.parse().expect("a count"))
    };
    vector["kafka_file_reader"].as_array().expect("outcomes").iter().map(count_of).collect()
}

/// Kafka's file reader accepts these: it treats any magic above 2 as 2, and checks no other header field.
const REFUSED_ONLY_BY_REDRIVE: [&str; 2] = ["magic_3", "last_offset_delta_negative"];

fn is_control(vector: &Value) -> bool {
    name(vector).starts_with("control_")
}

#[test]
fn invalid_batches_are_refused_as_in_kafka() {
    let mut checked = 0;
    for vector in vectors::list("invalid_batches") {
        if is_control(vector) || REFUSED_ONLY_BY_REDRIVE.contains(&name(vector)) {
            continue;
        }
        let read = read_file(&bytes_of(vector));
        let kafka = kafka_record_counts(vector);
        let what = format!("{}: {read:?}, Kafka {kafka:?}", name(vector));

        // The readable batches have the same record counts.
        assert!(read.batches.iter().flatten().eq(kafka.iter().flatten()), "{what}");

        // A batch that Kafka does not read is refused, not skipped.
        let is_whole = read.batches.iter().all(Result::is_ok) && read.framing_error.is_none();
        let is_whole_in_kafka = kafka.iter().all(Option::is_some) && int(vector, "kafka_bytes_left") == 0;
        assert_eq!(is_whole, is_whole_in_kafka, "{what}");
        checked += 1;
    }
    assert_eq!(checked, 27);
}

#[test]
fn invalid_headers_that_kafka_accepts_are_refused() {
    for name in REFUSED_ONLY_BY_REDRIVE {
        let read = read_file(&bytes_of(vectors::named("invalid_batches", name)));
        assert!(read.batches.is_empty(), "{name}: {read:?}");
        assert!(read.framing_error.is_some(), "{name}: {read:?}");
    }
}

#[test]
fn invalid_control_records_are_refused_as_in_kafka() {
    let mut checked = 0;
    for vector in vectors::list("invalid_batches").iter().filter(|vector| is_control(vector)) {
        let bytes = bytes_of(vector);
        let (frame, _) = BatchFrame::parse(&bytes).expect("a frame");
        let batch = frame.verify().expect("a right CRC");
        let mut decompressor = Decompressor::new();
        let record = batch.records(&mut decompressor, &Limits::default()).expect("records").next();
        let record = record.expect("a record").expect("well-formed");

        // Kafka parses the record of a control batch too, so its outcome is that of the control record.
        let is_read_by_kafka = kafka_record_counts(vector).iter().any(Option::is_some);
        let parsed = ControlRecord::parse(&record);
        assert_eq!(parsed.is_ok(), is_read_by_kafka, "{}: {parsed:?}", name(vector));
        checked += 1;
    }
    assert_eq!(checked, 4);
}

#[test]
fn an_incomplete_batch_and_a_bad_length_are_different_errors() {
    let prefix = |name: &str| {
        let bytes = bytes_of(vectors::named("invalid_batches", name));
        FramePrefix::parse(&bytes, bytes.len() as u64)
    };
    for stop in ["truncated_tail", "short_header_17", "short_header_18"] {
        assert!(matches!(prefix(stop), Err(FrameError::Incomplete { .. })), "{stop}: {:?}", prefix(stop));
    }
    for refuse in ["length_13", "length_negative", "length_20_magic_2"] {
        assert!(matches!(prefix(refuse), Err(FrameError::Length { .. })), "{refuse}: {:?}", prefix(refuse));
    }
    assert_eq!(prefix("magic_3"), Err(FrameError::Magic { magic: 3 }));
    assert_eq!(prefix("magic_minus_1"), Err(FrameError::Magic { magic: -1 }));
    let zeros = FramePrefix::parse(&[0; 17], 17);
    assert_eq!(zeros, Err(FrameError::Length { length: 0, magic: 0, least: 14 }));
}

#[test]
fn compressed_variants_are_read_or_refused_as_by_kafka() {
    let mut read = 0;
    let mut refused = 0;
    for vector in vectors::list("compressed_variants") {
        let bytes = bytes_of(vector);
        let FileRead { batches, framing_error } = read_file(&bytes);
        assert_eq!(batches.len(), 1, "{}", name(vector));
        assert_eq!(framing_error, None, "{}", name(vector));
        let kafka = vector["kafka_file_reader"][0].as_str().expect("an outcome");
        match &batches[0] {
            Ok(count) => {
                assert_eq!(kafka_record_counts(vector)[0], Some(*count), "{}: {kafka}", name(vector));
                read += 1;
            }
            Err(fault) => {
                assert!(kafka.contains("valid, records -> "), "{}: {fault}, Kafka {kafka}", name(vector));
                refused += 1;
            }
        }
    }
    assert_eq!(read, 13);
    assert_eq!(refused, 10);
}

#[test]
fn legacy_messages_decode_as_in_kafka() {
    for vector in vectors::list("legacy_messages") {
        let bytes = bytes_of(vector);
        let decoded = &vector["decoded"];
        let (message, rest) = LegacyMessage::parse(&bytes).expect("a message");
        assert!(rest.is_empty());
        message.verify().expect("a right CRC");

        let mut decompressor = Decompressor::new();
        let records = message.records(&mut decompressor, &Limits::default()).expect("records");
        let hex = |bytes: Option<&[u8]>| bytes.map(vectors::to_hex);
        let shown = records.iter().map(|record| {
            assert!(record.is_valid);
            json!({
                "offset": record.offset.0,
                "timestamp": record.timestamp,
                "key_hex": hex(record.key),
                "value_hex": hex(record.value),
            })
        });
        let read = json!({
            "magic": message.magic(),
            "last_offset": message.offset().0,
            "size_in_bytes": message.size(),
            "records": shown.collect::<Vec<_>>(),
        });
        assert_eq!(read, *decoded, "{}", name(vector));

        // It is not a format 2 batch, and the CRC detects every changed byte.
        assert!(matches!(BatchFrame::parse(&bytes), Err(FrameError::Magic { magic: 0 | 1 })));
        for at in MAGIC_AT + 1..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            let (message, _) = LegacyMessage::parse(&changed).expect("a message");
            assert!(message.verify().is_err(), "{} byte {at}", name(vector));
        }
    }
}

#[test]
fn the_batch_checksum_is_crc32c() {
    for vector in vectors::list("crc32c") {
        let data = vectors::bytes(vector, "data_hex").expect("hex");
        let expected = vector["crc"].as_u64().expect("a checksum") as u32;
        // The CRC also covers the header from the attributes on, so combine the two checksums.
        let header_only = BatchBuilder::new(Offset(0)).build().expect("built");
        let mut batch = [&header_only[..], &data].concat();
        let length = (batch.len() - LOG_OVERHEAD) as i32;
        batch[LENGTH_FIELD].copy_from_slice(&length.to_be_bytes());

        let frame = BatchFrame::unchecked_fields(&batch).expect("a batch");
        let header = &batch[ATTRIBUTES_AT..HEADER_BYTES];
        assert_eq!(
            frame.computed_crc(),
            crc32c::crc32c_combine(crc32c::crc32c(header), expected, data.len())
        );
    }
}

/// Reads a record with these raw bytes as its two deltas, and returns its timestamp and offset.
fn read_deltas(timestamp_delta: &[u8], offset_delta: &[u8]) -> Result<(i64, i64), String> {
    let attributes: &[u8] = &[0];
    let no_key_value_or_headers: &[u8] = &[0x01, 0x01, 0x00];
    let body = [attributes, timestamp_delta, offset_delta, no_key_value_or_headers].concat();
    let payload = [redrive_tests::logs::varint(body.len() as i32), body].concat();
    let spec = BatchSpec {
        base_timestamp: 0,
        max_timestamp: Some(0),
        last_offset_delta: Some(i32::MAX),
        payload: Some(payload),
        records: vec![RecordSpec::default()],
        ..BatchSpec::default()
    };
    let mut bytes = spec.encode();
    reseal(&mut bytes);

    let (frame, _) = BatchFrame::parse(&bytes).expect("a frame");
    let mut decompressor = Decompressor::new();
    let batch = frame.verify().expect("a right CRC");
    let mut records = batch.records(&mut decompressor, &Limits::default()).expect("records");
    let record = records.next().expect("a record").map_err(|fault| fault.to_string())?;
    Ok((record.timestamp, record.offset.0))
}

/// The timestamp delta is a 64-bit varint, and the offset delta a 32-bit one.
#[test]
fn record_varints_decode_and_encode_as_in_kafka() {
    let varints = vectors::group("varints");

    let list = |member: &str| varints[member].as_array().unwrap_or_else(|| panic!("{member}"));

    // Reads a vector's bytes as the delta of this kind. The other delta must not be affected.
    let read = |kind: &str, vector: &Value| {
        let (delta, other) = if kind == "zigzag_varlong64" {
            read_deltas(&bytes_of(vector), &[0])?
        } else {
            let (timestamp, offset) = read_deltas(&[0], &bytes_of(vector))?;
            (offset, timestamp)
        };
        assert_eq!(other, 0, "{vector}");
        Ok::<_, String>(delta)
    };

    for kind in ["zigzag_varlong64", "zigzag_varint32"] {
        for vector in list(kind) {
            assert_eq!(read(kind, vector), Ok(int(vector, "value")), "{vector}");
        }
    }

    for vector in list("non_minimal_accepted").iter().chain(list("overflow_bits_dropped")) {
        let value = int(vector, "value");
        let expected = match text(vector, "kind") {
            "zigzag_varlong64" | "zigzag_varint32" => value,
            // The same groups of seven bits, read with a sign.
            "unsigned_varint32" => (value >> 1) ^ -(value & 1),
            other => panic!("{other}"),
        };
        assert_eq!(read(text(vector, "kind"), vector), Ok(expected), "{vector}");
    }

    // A truncated varint continues into the next field, so only overlong ones are certain to be refused.
    for vector in list("rejected").iter().filter(|vector| bytes_of(vector).len() >= 5) {
        let result = read(text(vector, "kind"), vector);
        assert!(result.is_err(), "{vector}: {result:?}");
    }

    // The builder writes the shortest form, as the independent writer does.
    for value in [0, 1, -1, 63, 64, -64, -65, i64::from(i32::MAX), i64::MAX - 1] {
        let mut builder = BatchBuilder::new(Offset(0));
        let record = |timestamp| NewRecord { timestamp, ..NewRecord::default() };
        builder.push(&record(0)).expect("fits").push(&record(value)).expect("fits");
        let built = builder.build().expect("built");
        let records = vec![
            RecordSpec::default(),
            RecordSpec { offset_delta: 1, timestamp_delta: value, ..RecordSpec::default() },
        ];
        let spec =
            BatchSpec { base_timestamp: 0, partition_leader_epoch: -1, records, ..BatchSpec::default() };
        assert_eq!(built, spec.encode(), "{value}");
    }
}
