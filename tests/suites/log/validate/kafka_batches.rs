//! Validation of batches that Kafka's own classes wrote.

use redrive::batch::Compression;
use redrive::log::LogConfig;
use redrive::log::config::CompressionType;
use redrive::log::validate::AppendOrigin;
use redrive_tests::logs::{LOG_APPEND_TIME, reseal};
use redrive_tests::rows::number;
use redrive_tests::vectors;
use redrive_tests::vectors::hex;

use super::support::*;
use crate::support::{ATTRIBUTES_FIELD, BASE_OFFSET_FIELD, LEADER_EPOCH_FIELD};

#[test]
fn valid_batches_are_stamped_and_otherwise_unchanged() {
    let config = LogConfig { message_timestamp_after_max_ms: i64::MAX, ..LogConfig::default() };
    let mut taken = 0;
    let mut refused = 0;
    for vector in vectors::list("record_batches") {
        let bytes = hex(text(&vector["hex"]));
        let decoded = &vector["decoded"];
        let count = number(&decoded["record_count"]);
        let offsets =
            decoded["records"].as_array().expect("records").iter().map(|record| number(&record["offset"]));
        let is_whole = count > 0
            && number(&decoded["last_offset_delta"]) == count - 1
            && offsets.eq(number(&decoded["base_offset"])..=number(&decoded["last_offset"]));

        let result = validate_as(&bytes, &append(&config, AppendOrigin::Coordinator));
        // A follower also accepts compacted batches.
        let Scanned { valid_bytes, .. } = scan(&bytes, &config, 0, i32::MAX).expect("accepted");
        assert_eq!(valid_bytes, bytes.len());
        if !is_whole {
            assert!(result.is_err(), "{}", vector["name"]);
            refused += 1;
            continue;
        }

        let (batch, stored) = accepted(result);
        assert!(batch.rewritten.is_none(), "{}", vector["name"]);
        let is_append_time = decoded["timestamp_type"] == "LogAppendTime";
        let mut expected = bytes.clone();
        expected[BASE_OFFSET_FIELD].copy_from_slice(&FIRST_OFFSET.to_be_bytes());
        expected[LEADER_EPOCH_FIELD].copy_from_slice(&LEADER_EPOCH.to_be_bytes());
        if is_append_time {
            // The topic uses create time, so the leader clears this attribute.
            expected[ATTRIBUTES_FIELD.end - 1] &= !(LOG_APPEND_TIME as u8);
            reseal(&mut expected);
        }
        assert_eq!(stored, expected, "{}", vector["name"]);

        // A client may send each of them with base offset 0, except control batches.
        let mut sent = bytes.clone();
        sent[BASE_OFFSET_FIELD].fill(0);
        let is_control = decoded["is_control"] == true;
        assert_eq!(validate(&sent, &config).is_err(), is_control, "{}", vector["name"]);
        taken += 1;
    }
    assert!(taken >= 15, "{taken}, {refused}");
    assert!(refused >= 3, "{taken}, {refused}");
}

#[test]
fn damaged_batches_are_rejected_unless_the_damage_is_harmless() {
    let config = LogConfig { message_timestamp_after_max_ms: i64::MAX, ..LogConfig::default() };
    // The CRC covers neither the base offset nor the epoch, a length below −1 reads as null, record attributes are
    // unused, and markers are parsed after validation.
    let harmless = [
        "leader_epoch_changed",
        "base_offset_changed",
        "key_length_minus_2",
        "record_attributes_nonzero",
        "control_key_short",
        "control_key_negative_version",
        "control_value_short",
        "control_value_version_1",
    ];
    let incomplete = ["truncated_tail", "short_header_17", "short_header_18"];

    for vector in vectors::list("invalid_batches") {
        let bytes = hex(text(&vector["hex"]));
        let name = text(&vector["name"]);
        let is_corrupt = ["kafka_memory_reader", "kafka_file_reader"].iter().any(|reader| {
            vector[reader]
                .as_array()
                .expect("outcomes")
                .iter()
                .any(|what| text(what).contains("CorruptRecord"))
        });

        let result = validate_as(&bytes, &append(&config, AppendOrigin::Coordinator));
        let decided = result.map(|batch| batch.is_some()).map_err(|rejection| rejection.error_name());
        let expected = match name {
            _ if harmless.contains(&name) => Ok(true),
            _ if incomplete.contains(&name) => Ok(false),
            _ if is_corrupt => Err(Some("CORRUPT_MESSAGE")),
            _ => Err(Some("INVALID_RECORD")),
        };
        assert_eq!(decided, expected, "{name}");
    }
}

#[test]
fn compression_framings_are_accepted_exactly_when_kafka_reads_them() {
    let config = LogConfig { message_timestamp_after_max_ms: i64::MAX, ..LogConfig::default() };
    let mut taken = 0;
    let mut refused = 0;
    for vector in vectors::list("compressed_variants") {
        let bytes = hex(text(&vector["hex"]));
        let is_read = text(&vector["kafka_file_reader"][0]).contains("records read=");
        let target = CompressionType::Target(Compression::None);
        for compression_type in [CompressionType::Producer, target] {
            let config = LogConfig { compression_type, ..config.clone() };
            match validate_as(&bytes, &append(&config, AppendOrigin::Coordinator)) {
                Ok(taken_as) => {
                    assert!(is_read, "{}", vector["name"]);
                    let (batch, stored) = accepted(Ok(taken_as));
                    assert_eq!(batch.rewritten.is_some(), compression_type == target);
                    assert_eq!(read(&stored).len(), 4, "{}", vector["name"]);
                    taken += 1;
                }
                Err(rejection) => {
                    assert!(!is_read, "{}: {rejection}", vector["name"]);
                    assert_eq!(rejection.error_name(), Some("INVALID_RECORD"));
                    refused += 1;
                }
            }
        }
    }
    assert_eq!(taken, 26);
    assert_eq!(refused, 20);
}
