//! Keys and values of the transaction log, checked against vectors from Kafka's own classes.

use std::collections::BTreeSet;
use std::num::NonZero;

use redrive::internals::{java_string_hash, status_code};
use redrive::transaction_log::{
    Key, TransactionState, Value, ValueError, ValueFields, ValueVersion, decode_utf8, encode_key,
    partition_for,
};
use redrive_tests::vectors;
use serde_json::{Value as Json, json};

use crate::support::{bytes_of, text};

fn known(value: &[u8]) -> ValueFields<'_> {
    match Value::parse(value) {
        Ok(Value::Known(fields)) => fields,
        other => panic!("{other:?}"),
    }
}

/// The fields in the vectors' format.
fn fields_json(fields: &ValueFields<'_>) -> Json {
    let partitions = fields.partitions().map(|topics| {
        topics
            .map(|topic| {
                let ids: Vec<i32> = topic.partition_ids().collect();
                json!({ "topic": topic.topic_name(), "partition_ids": ids })
            })
            .collect::<Vec<_>>()
    });
    let unknown: Vec<_> = fields
        .unknown_tagged_fields()
        .map(|field| json!({ "tag": field.tag, "data_hex": vectors::to_hex(field.data) }))
        .collect();
    json!({
        "version": fields.version.code(),
        "producer_id": fields.producer_id.0,
        "producer_epoch": fields.producer_epoch,
        "transaction_timeout_ms": fields.transaction_timeout_ms,
        "transaction_status": fields.status,
        "transaction_partitions": partitions,
        "transaction_last_update_timestamp_ms": fields.last_update_timestamp_ms,
        "transaction_start_timestamp_ms": fields.start_timestamp_ms,
        "previous_producer_id": fields.previous_producer_id.0,
        "next_producer_id": fields.next_producer_id.0,
        "client_transaction_version": fields.client_transaction_version,
        "next_producer_epoch": fields.next_producer_epoch,
        "unknown_tagged_fields": unknown,
    })
}

fn without(object: &Json, member: &str) -> Json {
    let mut object = object.clone();
    object.as_object_mut().expect("object").remove(member);
    object
}

#[test]
fn keys_decode_and_encode_as_in_kafka() {
    for vector in vectors::list("txn_log_keys") {
        let key = bytes_of(vector);
        let id = text(&vector["decoded"], "transactional_id");
        assert_eq!(Key::parse(&key), Ok(Key::TransactionalId(id.as_bytes())), "{vector}");

        let mut written = Vec::new();
        encode_key(id.as_bytes(), &mut written).expect("short enough");
        assert_eq!(written, key, "{vector}");
    }
}

#[test]
fn unusual_keys_are_read_skipped_or_refused_as_in_kafka() {
    for vector in vectors::list("txn_log_keys_special") {
        let key = bytes_of(vector);
        let result = match Key::parse(&key) {
            Ok(Key::TransactionalId(id)) => format!("TxnTombstone[transactionId={}]", decode_utf8(id)),
            Ok(Key::Unknown { version }) => format!("UnknownKeyVersion[version={version}]"),
            Err(_) => "refused".to_owned(),
        };
        let kafka = text(vector, "kafka_result");
        let kafka = if kafka.ends_with("Exception") { "refused" } else { kafka };
        assert_eq!(result, kafka, "{vector}");
    }
}

#[test]
fn values_decode_and_encode_as_in_kafka() {
    for vector in vectors::list("txn_log_values") {
        let value = bytes_of(vector);
        let fields = known(&value);
        assert_eq!(
            fields_json(&fields),
            without(&vector["decoded"], "transaction_status_name"),
            "{}",
            vector["name"]
        );
        assert_eq!(status_code(&value), Some(fields.status));

        let transaction = fields.transaction().expect("a coordinator takes it");
        assert_eq!(transaction.state().name(), text(&vector["decoded"], "transaction_status_name"));
        let mut written = Vec::new();
        transaction.to_metadata().encode(fields.version, &mut written).expect("what was read can be written");
        assert_eq!(vectors::to_hex(&written), text(vector, "kafka_reencoded_hex"), "{}", vector["name"]);

        // Only non-canonical vectors may encode to other bytes.
        let canonical = fields.warnings.is_empty() && vector["name"] != "v1_tags_out_of_order";
        assert_eq!(written == value, canonical, "{}", vector["name"]);

        let whole = value.len() - fields.warnings.trailing_bytes;
        for kept in 0..whole {
            assert!(Value::parse(&value[..kept]).is_err(), "{} truncated at {kept}", vector["name"]);
        }
    }
}

/// The expected handling of an unusual value.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Skipped as another version.
    Skipped(i16),
    /// Not readable by the schema.
    Refused,
    /// Readable by the schema, refused by the coordinator's rules.
    RefusedByRule(ValueError),
    /// Read, with these warnings.
    Accepted(&'static str),
}

#[test]
fn unusual_values_are_skipped_accepted_or_refused() {
    let expected = [
        ("unknown_version_2", Decision::Skipped(2)),
        ("negative_version", Decision::Skipped(-1)),
        ("truncated_v0", Decision::Refused),
        ("truncated_version", Decision::Refused),
        ("zero_length", Decision::Refused),
        (
            "ongoing_null_partitions",
            Decision::RefusedByRule(ValueError::NullPartitions(TransactionState::Ongoing)),
        ),
        ("unknown_status_9", Decision::RefusedByRule(ValueError::Status(9))),
        ("huge_array_length", Decision::Refused),
        (
            "unknown_client_transaction_version",
            Decision::Accepted("client transaction version other than 0, 1 and 2"),
        ),
        ("known_tag_wrong_size", Decision::Accepted("2 bytes after the last field")),
        ("duplicate_tag", Decision::Accepted("tagged field given more than once")),
        ("topic_negative_length", Decision::Refused),
    ];
    let names: BTreeSet<&str> =
        vectors::list("txn_log_values_special").iter().map(|vector| text(vector, "name")).collect();
    assert_eq!(names, expected.iter().map(|(name, _)| *name).collect());

    for (name, decision) in expected {
        let vector = vectors::named("txn_log_values_special", name);
        let value = bytes_of(vector);
        match Value::parse(&value) {
            Ok(Value::Unknown { version }) => assert_eq!(decision, Decision::Skipped(version), "{name}"),
            Err(_) => assert_eq!(decision, Decision::Refused, "{name}"),
            Ok(Value::Known(fields)) => {
                assert_eq!(fields_json(&fields), without(&vector["kafka_decoded"], "left_over"), "{name}");
                match (fields.transaction(), decision) {
                    (Ok(_), Decision::Accepted(warnings)) => {
                        assert_eq!(fields.warnings.to_string(), warnings, "{name}");
                    }
                    (Err(fault), decision) => {
                        assert_eq!(decision, Decision::RefusedByRule(fault), "{name}");
                    }
                    (Ok(_), decision) => panic!("{name} was accepted, not {decision:?}"),
                }
            }
        }
    }
}

#[test]
fn ids_hash_as_in_java() {
    for vector in vectors::list("partition_hash") {
        let id = text(vector, "transactional_id");
        let units: Vec<u16> = decode_utf8(id.as_bytes()).encode_utf16().collect();
        assert_eq!(json!(units), vector["utf16_units"], "{id}");
        assert_eq!(json!(java_string_hash(id.as_bytes())), vector["java_hash_code"], "{id}");
        for count in [1, 3, 16, 50] {
            let partition = partition_for(id.as_bytes(), NonZero::new(count).expect("not zero"));
            assert_eq!(json!(partition), vector[format!("partition_of_{count}")], "{id} of {count}");
        }
    }
}

#[test]
fn ids_map_to_kafkas_partitions() {
    let long_id = "A".repeat(64);
    // Each id, with its partition for some partition counts.
    let cases: [(&str, &[(u32, i32)]); 17] = [
        ("kafka-txn-0", &[(50, 30), (16, 10)]),
        ("polygenelubricants", &[(50, 0), (2, 0)]),
        ("pay-😀", &[(50, 42), (16, 8)]),
        ("tx-🚀-1", &[(50, 2)]),
        ("txn-中", &[(50, 24), (16, 10)]),
        ("orders-é", &[(50, 33), (16, 1)]),
        ("ß-id", &[(50, 43), (16, 9)]),
        ("a", &[(50, 47), (2, 1)]),
        ("", &[(50, 0), (2, 0)]),
        ("b", &[(50, 48), (2, 0)]),
        ("txn-0", &[(50, 9), (2, 1)]),
        ("txn-1", &[(50, 10), (2, 0)]),
        ("my-transactional-id", &[(50, 46), (2, 0)]),
        ("é", &[(50, 33), (2, 1)]),
        ("😀", &[(50, 49), (2, 1)]),
        ("orders-tx-π-01", &[(50, 47), (2, 1)]),
        (&long_id, &[(50, 20), (2, 0)]),
    ];

    for (id, partitions) in cases {
        for &(count, partition) in partitions {
            assert_eq!(
                partition_for(id.as_bytes(), NonZero::new(count).unwrap()),
                partition,
                "{id:?} of {count}"
            );
        }
    }
}

#[test]
fn malformed_utf8_decodes_as_in_java() {
    for vector in vectors::list("utf8_decoding") {
        let bytes = bytes_of(vector);
        let decoded = decode_utf8(&bytes);
        let units: Vec<String> = decoded.encode_utf16().map(|unit| format!("{unit:04x}")).collect();
        assert_eq!(json!(units), vector["java_utf16"], "{vector}");
        let differs = decoded != String::from_utf8_lossy(&bytes);
        assert_eq!(json!(differs), vector["rust_from_utf8_lossy_differs"], "{vector}");
    }
}

/// An Ongoing value of version 1 with one topic of empty name that has one empty tagged field, whose tag is `tag`. A
/// topic knows no tags, so any unsigned varint can stand there.
fn value_with_tag(tag: &[u8]) -> Vec<u8> {
    let mut value = vec![0, 1]; // version
    value.extend_from_slice(&[0; 8 + 2 + 4]); // producer id, epoch and timeout
    value.push(1); // Ongoing

    // A compact length is one more than the count.
    value.push(2); // one topic
    value.push(1); // an empty name
    value.push(1); // no partitions
    value.push(1); // one tagged field, as a plain count
    value.extend_from_slice(tag);
    value.push(0); // the field's size

    value.extend_from_slice(&[0; 8 + 8]); // two timestamps
    value.push(0); // no tagged fields of the value itself
    value
}

#[test]
fn unsigned_varints_decode_as_in_kafka_and_encode_in_the_shortest_form() {
    let group = vectors::group("varints");
    let entries = |name: &str| group[name].as_array().unwrap_or_else(|| panic!("{name}"));
    let unsigned = |name: &str| entries(name).iter().filter(|entry| entry["kind"] == "unsigned_varint32");

    // Returns the decoded tag, and whether the value encodes to the same bytes again.
    let read = |vector: &Json| {
        let value = value_with_tag(&bytes_of(vector));
        let topic = known(&value).partitions().expect("partitions").next().expect("topic");
        let tag = topic.unknown_tagged_fields().next().expect("tagged field").tag;
        let mut written = Vec::new();
        let metadata = known(&value).transaction().expect("taken").to_metadata();
        metadata.encode(ValueVersion::V1, &mut written).expect("written");
        (json!(tag), written == value)
    };

    for vector in entries("unsigned_varint32") {
        assert_eq!(read(vector), (vector["value"].clone(), true), "{vector}");
    }

    let odd = unsigned("non_minimal_accepted").chain(unsigned("overflow_bits_dropped"));
    assert_eq!(odd.clone().count(), 4);
    for vector in odd {
        assert_eq!(read(vector), (vector["value"].clone(), false), "{vector} is written shorter");
    }

    let tag_at = 21;
    assert_eq!(unsigned("rejected").count(), 3);
    for vector in unsigned("rejected") {
        let value = value_with_tag(&bytes_of(vector));
        let outcome = match text(vector, "why") {
            // Inside a value more bytes follow, so the value is truncated where the varint ends.
            "ends inside the varint" => Value::parse(&value[..=tag_at]),
            _ => Value::parse(&value),
        };
        assert!(outcome.is_err(), "{vector}");
    }
}
