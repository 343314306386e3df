//! A log's responses, in the format in which the corpus stores those of brokers, tools and clients.

use crate::corpus::Case;
use crate::vectors::to_hex;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use redrive::log::{FetchLimits, Log};
use redrive::producer_state::Isolation;
use redrive::types::Offset;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// The lines of an oracle file, if the case has it.
pub fn lines(case: &Case, name: &str) -> Option<Vec<Value>> {
    let text = case.oracle_text(name)?;
    Some(text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect())
}

/// Repeats a `read_committed` fetch from the corpus.
pub fn fetched(log: &Log, asked: &Value) -> Value {
    let number = |member: &str| asked[member].as_i64().unwrap_or_else(|| panic!("{member} of {asked}"));
    let limits = FetchLimits { bytes_max: number("maxBytes") as u32, ..FetchLimits::default() };
    let fetch = log.fetch(Offset(number("fetchOffset")), &limits, Isolation::ReadCommitted).expect("a fetch");
    let aborted = fetch.aborted_transactions.iter();
    json!({
        "highWatermark": fetch.offsets.high_watermark.0,
        "lastStableOffset": fetch.offsets.last_stable_offset.0,
        "logStartOffset": fetch.offsets.log_start_offset.0,
        "bytes": fetch.bytes.len(),
        "abortedTransactions":
            aborted.map(|aborted| [aborted.producer_id.0, aborted.first_offset.0]).collect::<Vec<_>>(),
    })
}

/// The longest key or value that the corpus stores in full.
const INLINE_BYTES_MAX: usize = 96;

/// A key or value as the corpus stores it: in base64 if it is short, or else as its length and hash.
fn bytes(value: Option<&[u8]>) -> Value {
    match value {
        None => Value::Null,
        Some(value) if value.len() > INLINE_BYTES_MAX => {
            json!({ "len": value.len(), "sha256": to_hex(&Sha256::digest(value)) })
        }
        Some(value) => json!(STANDARD.encode(value)),
    }
}

/// The records that a consumer gets, and its final position.
pub fn consumed(log: &Log, isolation: Isolation) -> (Vec<Value>, Offset) {
    let mut records = log.records(Offset(0), isolation);
    let mut found = Vec::new();
    while let Some(record) = records.next().expect("a record") {
        let is_append_time = record.batch.is_log_append_time();
        let headers: Vec<Value> = record
            .headers()
            .map(|header| json!([String::from_utf8_lossy(header.key), bytes(header.value)]))
            .collect();
        found.push(json!({
            "offset": record.offset.0,
            "timestamp": record.timestamp,
            "timestampType": if is_append_time { "LogAppendTime" } else { "CreateTime" },
            "key": bytes(record.key),
            "value": bytes(record.value),
            "headers": headers,
            "leaderEpoch": record.batch.partition_leader_epoch(),
        }));
    }
    (found, records.next_offset())
}

/// The producers as DescribeProducers reports them, sorted by id.
pub fn producers(log: &Log) -> Vec<Value> {
    let state = log.producer_state().unwrap();
    let described = state.entries().map(|entry| {
        json!({
            "producerId": entry.producer_id().0,
            "producerEpoch": entry.producer_epoch(),
            // Java's client reports −1 as absent.
            "coordinatorEpoch": Some(entry.coordinator_epoch()).filter(|epoch| *epoch >= 0),
            "lastSequence": entry.last_batch().map_or(-1, |batch| batch.metadata.last_sequence),
            "lastTimestamp": entry.last_timestamp(),
            "currentTransactionStartOffset": entry.current_txn_first_offset().map(|first| first.0),
        })
    });
    let mut described: Vec<_> = described.collect();
    described.sort_by_key(|producer| producer["producerId"].as_i64());
    described
}
