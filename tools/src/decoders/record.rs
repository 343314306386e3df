//! Decodes a record of `__transaction_state` or `__consumer_offsets`, or a KRaft control record, to JSON text. The text
//! and the error messages are those of `kafka-dump-log` (Kafka's `CoordinatorRecordMessageFormatter`).

use redrive::internals::{group_record, kraft_record};
use redrive::transaction_log::{Key, Value, decode_utf8};

use super::json::{Escaping, JsonStyle, message, object};
use crate::output::json::base64_unless_text;

/// How keys and values are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecoderKind {
    /// As plain bytes.
    Plain,
    /// As records of `__transaction_state`.
    TransactionLog,
    /// As records of `__consumer_offsets`.
    Offsets,
}

/// The result of decoding a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decoded {
    /// Key and value are JSON objects.
    Record {
        /// `{"type":"…","data":{…}}`
        key: String,
        /// `{"version":"…","data":{…}}`; `None` for a tombstone.
        value: Option<String>,
    },
    /// The message for a type or version that Kafka 4.4 does not define. This is not corruption.
    Unknown(String),
    /// The message for bytes that violate their schema.
    Failed(String),
}

/// Decodes a record. `offset` is only for messages.
///
/// With [`Escaping::Safe`], an id or topic that is not UTF-8 is also given in base64, next to its text.
pub(crate) fn decode(
    kind: DecoderKind,
    offset: i64,
    key: &[u8],
    value: Option<&[u8]>,
    escaping: Escaping,
) -> Decoded {
    let read = match kind {
        DecoderKind::TransactionLog => transaction_log(key, value, escaping),
        _ => offsets(key, value, escaping),
    };

    let error = |what: String| format!("Error at offset {offset}, skipping. {what}");
    match read {
        Ok((key, value)) => Decoded::Record { key, value },
        Err(Skipped::Type(version)) => {
            Decoded::Unknown(format!("Unknown record type {version} at offset {offset}, skipping."))
        }
        Err(Skipped::Version { version, record_type }) => Decoded::Unknown(error(format!(
            "Found an unknown record version {version} for {record_type} type"
        ))),
        Err(Skipped::NoVersion(part)) => {
            Decoded::Failed(error(format!("Could not read version from {part}'s buffer.")))
        }
        Err(Skipped::Damaged { part, version, why }) => Decoded::Failed(error(format!(
            "Could not read record with version {version} from {part}'s buffer due to: {why}."
        ))),
    }
}

/// Why a record is skipped.
enum Skipped {
    /// The key's record type is unknown.
    Type(i16),
    /// The value's version is unknown for its record type.
    Version { version: i16, record_type: i16 },
    /// The named part, "key" or "value", is too short to have a version.
    NoVersion(&'static str),
    /// The named part violates its schema.
    Damaged { part: &'static str, version: i16, why: String },
}

impl Skipped {
    fn damaged(part: &'static str, version: i16, why: impl ToString) -> Self {
        Self::Damaged { part, version, why: why.to_string() }
    }
}

/// The JSON of a key, and of its value unless the record is a tombstone.
type Texts = (String, Option<String>);

/// Takes the version off the front of a key or value.
fn split_version<'a>(bytes: &'a [u8], part: &'static str) -> Result<(i16, &'a [u8]), Skipped> {
    let (version, rest) = bytes.split_first_chunk().ok_or(Skipped::NoVersion(part))?;
    Ok((i16::from_be_bytes(*version), rest))
}

fn offsets(key: &[u8], value: Option<&[u8]>, escaping: Escaping) -> Result<Texts, Skipped> {
    let (record_type, body) = split_version(key, "key")?;
    let (key_message, value_message) = group_record(record_type).ok_or(Skipped::Type(record_type))?;
    // A key has only one version, because its version field holds the record type.
    let key_version = 0;
    let data = message(key_message, key_version, body, escaping)
        .map_err(|fault| Skipped::damaged("key", record_type, fault))?;
    let key_text = format!(r#"{{"type":"{record_type}","data":{data}}}"#);

    let Some(value) = value else { return Ok((key_text, None)) };
    let (version, body) = split_version(value, "value")?;
    if !(0..=value_message.version_max).contains(&version) {
        return Err(Skipped::Version { version, record_type });
    }
    let data = message(value_message, version, body, escaping)
        .map_err(|fault| Skipped::damaged("value", version, fault))?;
    Ok((key_text, Some(format!(r#"{{"version":"{version}","data":{data}}}"#))))
}

fn transaction_log(key: &[u8], value: Option<&[u8]>, escaping: Escaping) -> Result<Texts, Skipped> {
    let (record_type, _) = split_version(key, "key")?;
    let id = match Key::parse(key) {
        Ok(Key::TransactionalId(id)) => id,
        Ok(Key::Unknown { version }) => return Err(Skipped::Type(version)),
        Err(fault) => return Err(Skipped::damaged("key", record_type, fault)),
    };

    let base64 = |bytes| if escaping == Escaping::Safe { base64_unless_text(bytes) } else { None };
    let data = object! {
        transactional_id: decode_utf8(id),
        #[optional] transactional_id_base64: base64(id),
    };
    let key_text = JsonStyle::json(escaping).format(object! { r#type: record_type.to_string(), data: data });

    let Some(value) = value else { return Ok((key_text, None)) };
    let (version, _) = split_version(value, "value")?;
    let value = match Value::parse(value).map_err(|fault| Skipped::damaged("value", version, fault))? {
        Value::Known(fields) => fields,
        Value::Unknown { version } => return Err(Skipped::Version { version, record_type }),
    };
    let topics = value.partitions().map(|topics| {
        Vec::from_iter(topics.map(|topic| {
            object! {
                topic: decode_utf8(topic.topic),
                #[optional] topic_base64: base64(topic.topic),
                partition_ids: Vec::from_iter(topic.partition_ids()),
            }
        }))
    });

    // The fields are in the order of Kafka's schema. Tagged fields appear only if they differ from their defaults.
    let data = object! {
        producer_id: value.producer_id.0,
        #[optional] previous_producer_id: Some(value.previous_producer_id.0).filter(|&n| n != -1),
        #[optional] next_producer_id: Some(value.next_producer_id.0).filter(|&n| n != -1),
        producer_epoch: value.producer_epoch,
        #[optional] next_producer_epoch: Some(value.next_producer_epoch).filter(|&n| n != -1),
        transaction_timeout_ms: value.transaction_timeout_ms,
        transaction_status: value.state().map_or_else(|| value.status.to_string(), |state| state.name().into()),
        transaction_partitions: topics,
        transaction_last_update_timestamp_ms: value.last_update_timestamp_ms,
        transaction_start_timestamp_ms: value.start_timestamp_ms,
        #[optional] client_transaction_version: Some(value.client_transaction_version).filter(|&n| n != 0),
    };
    Ok((
        key_text,
        Some(JsonStyle::json(escaping).format(object! { version: version.to_string(), data: data })),
    ))
}

/// Decodes a KRaft control record (types 2 to 6). Returns the label that Kafka prints before it, and its JSON. Returns
/// `None` for other types.
///
/// # Errors
/// The reason why the value is not a valid message of that type.
pub(crate) fn kraft_control(
    record_type: i16,
    value: Option<&[u8]>,
    escaping: Escaping,
) -> Option<Result<(&'static str, String), String>> {
    let table = kraft_record(record_type)?;
    let label = match record_type {
        2 => "LeaderChange:",
        3 => "SnapshotHeader",
        4 => "SnapshotFooter",
        5 => "KRaftVersion",
        _ => "KRaftVoters",
    };

    let value = value.unwrap_or_default();
    let Some((version, _)) = value.split_first_chunk() else {
        return Some(Err(format!("value of {} bytes is too short for its version", value.len())));
    };
    // The version is the message's own first field. Like Kafka, read an unknown version as the nearest known version.
    let version = i16::from_be_bytes(*version).clamp(0, table.version_max);
    Some(
        message(table, version, value, escaping).map(|text| (label, text)).map_err(|fault| fault.to_string()),
    )
}
