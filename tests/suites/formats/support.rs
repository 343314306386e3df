//! The layout of a batch, and accessors for the vectors.
//!
//! A vector is a JSON object from `tests/fixtures/vectors.json`: bytes, and what Kafka's own classes made of them.
//! The `naive_*` tests check the reference model (`redrive_tests::naive`) and the independent writer
//! (`redrive_tests::logs`), with which other tests compare the engine.

use std::ops::Range;

use redrive_tests::vectors;
use serde_json::Value;

// Positions in a batch. The CRC covers the bytes from the attributes on.
pub(crate) const LENGTH_FIELD: Range<usize> = 8..12;
pub(crate) const MAGIC_AT: usize = 16;
pub(crate) const CRC_AT: usize = 17;
pub(crate) const ATTRIBUTES_AT: usize = 21;
pub(crate) const HEADER_BYTES: usize = 61;

// The tagged fields of a value in the transaction log.
pub(crate) const TAG_PREVIOUS_PRODUCER_ID: u32 = 0;
pub(crate) const TAG_NEXT_PRODUCER_ID: u32 = 1;
pub(crate) const TAG_CLIENT_TRANSACTION_VERSION: u32 = 2;
pub(crate) const TAG_NEXT_PRODUCER_EPOCH: u32 = 3;

/// The bytes that a vector describes.
pub(crate) fn bytes_of(vector: &Value) -> Vec<u8> {
    vectors::bytes(vector, "hex").expect("hex")
}

pub(crate) fn int(vector: &Value, member: &str) -> i64 {
    vector[member].as_i64().unwrap_or_else(|| panic!("{member} of {vector}"))
}

pub(crate) fn text<'a>(vector: &'a Value, member: &str) -> &'a str {
    vector[member].as_str().unwrap_or_else(|| panic!("{member} of {vector}"))
}

pub(crate) fn name(vector: &Value) -> &str {
    text(vector, "name")
}

/// The records of a vector that describes a batch.
pub(crate) fn records_of(vector: &Value) -> &[Value] {
    vector["decoded"]["records"].as_array().expect("records")
}

/// The timestamps that are stored in those records.
pub(crate) fn stored_timestamps(vector: &Value) -> impl Iterator<Item = i64> {
    // With LogAppendTime, a reader reports that time for every record. The stored times are those of `plain_three`.
    let is_append_time = vector["decoded"]["timestamp_type"] == "LogAppendTime";
    let stored = if is_append_time { vectors::named("record_batches", "plain_three") } else { vector };
    records_of(stored).iter().map(|record| int(record, "timestamp"))
}

/// The key and value of each header of such a record.
pub(crate) fn headers_of(record: &Value) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let header = |pair: &Value| (pair[0].as_str().expect("a key").into(), pair[1].as_str().map(vectors::hex));
    record["headers"].as_array().expect("headers").iter().map(header).collect()
}
