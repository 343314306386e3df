//! The owned state of a transactional id, which a coordinator changes and then encodes as the value of a record.

use super::key::STRING_BYTES_MAX;
use super::reader::write_unsigned_varint;
use super::schema::ValueVersion;
use super::state::TransactionState;
use super::tagged::{TaggedField, TaggedFieldView};
use super::text::decode_utf8;
use super::topics::Topics;
use super::value::{
    CLIENT_TRANSACTION_VERSION_DEFAULT, NO_EPOCH, TAG_CLIENT_TRANSACTION_VERSION, TAG_NEXT_PRODUCER_EPOCH,
    TAG_NEXT_PRODUCER_ID, TAG_PREVIOUS_PRODUCER_ID, TransactionView, UNKNOWN_TAGS_FROM, last_producer_epoch,
};
use crate::format::types::ProducerId;
use crate::sys::cold::ColdSort;
use std::borrow::Cow;

/// The partitions of one topic in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TopicPartitions {
    /// The raw topic name, at most 32,767 bytes. Expected to be UTF-8, but kept as bytes so that it
    /// round-trips unchanged.
    pub topic: Vec<u8>,
    /// Partition ids in stored order.
    pub partition_ids: Vec<i32>,
    /// Tagged fields of this topic. Kafka defines none today.
    pub unknown_tagged_fields: Vec<TaggedField>,
}

impl TopicPartitions {
    /// The name as Kafka reads it; see [`decode_utf8`].
    pub fn topic_name(&self) -> Cow<'_, str> {
        decode_utf8(&self.topic)
    }
}

/// The coordinator's state for a transactional id (Kafka's TransactionMetadata).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionMetadata {
    /// Producer id of the transactional id.
    pub producer_id: ProducerId,
    /// The producer epoch.
    pub producer_epoch: i16,
    /// Time after which the coordinator aborts an open transaction, ms.
    pub transaction_timeout_ms: i32,
    /// State of the transaction.
    pub state: TransactionState,
    /// Partitions of the transaction, in stored order. `None` if and only if the state is Empty.
    ///
    /// In CompleteCommit and CompleteAbort, a coordinator writes an empty list, because no partition still waits for a
    /// marker. The partitions of that transaction are in the preceding PrepareCommit or PrepareAbort record.
    pub partitions: Option<Vec<TopicPartitions>>,
    /// Time of the last state change, as Unix time in ms.
    pub last_update_timestamp_ms: i64,
    /// Start of the transaction, as Unix time in ms; −1 if none was started.
    pub start_timestamp_ms: i64,
    /// Producer id before the last rotation; [`ProducerId::NONE`] if there is none.
    pub previous_producer_id: ProducerId,
    /// Producer id after the pending rotation; [`ProducerId::NONE`] if there is none.
    pub next_producer_id: ProducerId,
    /// Epoch to use with a prepared transaction (KIP-939); −1 if there is none.
    pub next_producer_epoch: i16,
    /// Transaction version of the client that wrote last (KIP-890), 0 if not known.
    pub client_transaction_version: i16,
    /// Unknown tagged fields, with unique tags of 4 or more. Decoding sorts them by tag.
    pub unknown_tagged_fields: Vec<TaggedField>,
}

/// An error encoding a [`TransactionMetadata`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// The field has a non-default value, which version 0 cannot represent.
    #[error("value version 0 cannot hold the {field}")]
    NeedsVersion1 {
        /// Name of the field.
        field: &'static str,
    },
    /// Only Empty has no partition list.
    #[error("null partitions with state {0}; null is valid only for Empty")]
    NullPartitions(TransactionState),
    /// A topic name longer than 32,767 bytes.
    #[error("topic name of {0} bytes exceeds the limit of 32767")]
    TopicTooLong(usize),
    /// A list has more than 2^31 − 2 elements, or a tagged field more than that many bytes.
    #[error("cannot encode {0} elements: the limit is 2147483646")]
    TooMany(usize),
    /// An unknown field reuses the tag of another field.
    #[error("tag {0} of an unknown field is already in use")]
    Tag(u32),
}

/// A tagged field that this release knows, ready to be encoded.
struct KnownField<'a> {
    /// The field's name in an error.
    name: &'static str,
    tag: u32,
    data: &'a [u8],
    /// Whether the value differs from the field's default. Only then is the field written.
    is_set: bool,
}

impl TransactionView<'_> {
    /// An owned copy. Allocates in proportion to the value.
    #[inline]
    pub fn to_metadata(&self) -> TransactionMetadata {
        TransactionMetadata::from_view(self)
    }
}

impl TransactionMetadata {
    #[inline]
    pub(super) fn from_view(view: &TransactionView<'_>) -> Self {
        let fields = view.fields();
        // A complete transaction has no topics, and most transactions are complete.
        let copy = |topics: Topics<'_>| if topics.len() == 0 { Vec::new() } else { copy_topics(topics) };
        let partitions = view.partitions().map(copy);
        Self {
            producer_id: fields.producer_id,
            producer_epoch: fields.producer_epoch,
            transaction_timeout_ms: fields.transaction_timeout_ms,
            state: view.state(),
            partitions,
            last_update_timestamp_ms: fields.last_update_timestamp_ms,
            start_timestamp_ms: fields.start_timestamp_ms,
            previous_producer_id: fields.previous_producer_id,
            next_producer_id: fields.next_producer_id,
            next_producer_epoch: fields.next_producer_epoch,
            client_transaction_version: fields.client_transaction_version,
            unknown_tagged_fields: fields.unknown_tagged_fields().to_owned_fields(),
        }
    }

    /// The state that InitProducerId gives an id: no transaction, and a client's default timeout of one minute.
    pub fn empty(producer_id: ProducerId, producer_epoch: i16, now_ms: i64) -> Self {
        Self {
            producer_id,
            producer_epoch,
            transaction_timeout_ms: 60_000,
            state: TransactionState::Empty,
            partitions: None,
            last_update_timestamp_ms: now_ms,
            start_timestamp_ms: -1,
            previous_producer_id: ProducerId::NONE,
            next_producer_id: ProducerId::NONE,
            next_producer_epoch: -1,
            client_transaction_version: 0,
            unknown_tagged_fields: Vec::new(),
        }
    }

    /// See [`ValueFields::last_producer_epoch`](super::ValueFields::last_producer_epoch).
    pub fn last_producer_epoch(&self) -> Option<i16> {
        let fields = self.unknown_tagged_fields.iter();
        last_producer_epoch(fields.map(|field| TaggedFieldView { tag: field.tag, data: &field.data }))
    }

    /// Appends the value to `out` in Kafka's canonical form: null partitions only for Empty, ascending tags,
    /// and defaults omitted.
    ///
    /// # Errors
    /// [`EncodeError`] if `version` cannot represent the fields. `out` is left unchanged.
    pub fn encode(&self, version: ValueVersion, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let start = out.len();
        self.write(version, out).inspect_err(|_| out.truncate(start))
    }

    fn write(&self, version: ValueVersion, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        out.extend_from_slice(&version.code().to_be_bytes());
        out.extend_from_slice(&self.producer_id.0.to_be_bytes());
        out.extend_from_slice(&self.producer_epoch.to_be_bytes());
        out.extend_from_slice(&self.transaction_timeout_ms.to_be_bytes());
        out.extend_from_slice(&self.state.code().to_be_bytes());
        if self.state == TransactionState::Empty {
            write_null(version, out);
        } else {
            let Some(topics) = &self.partitions else { return Err(EncodeError::NullPartitions(self.state)) };
            write_topics(topics, version, out)?;
        }
        out.extend_from_slice(&self.last_update_timestamp_ms.to_be_bytes());
        out.extend_from_slice(&self.start_timestamp_ms.to_be_bytes());
        self.write_tagged_section(version, out)
    }

    /// Writes the tagged fields that end a value. Version 0 has none, so for that version it only checks that no
    /// information would be lost.
    #[inline(always)]
    fn write_tagged_section(&self, version: ValueVersion, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let previous_producer_id = self.previous_producer_id.0.to_be_bytes();
        let next_producer_id = self.next_producer_id.0.to_be_bytes();
        let client_transaction_version = self.client_transaction_version.to_be_bytes();
        let next_producer_epoch = self.next_producer_epoch.to_be_bytes();
        let known_fields = [
            KnownField {
                name: "previous producer id",
                tag: TAG_PREVIOUS_PRODUCER_ID,
                data: &previous_producer_id,
                is_set: self.previous_producer_id != ProducerId::NONE,
            },
            KnownField {
                name: "next producer id",
                tag: TAG_NEXT_PRODUCER_ID,
                data: &next_producer_id,
                is_set: self.next_producer_id != ProducerId::NONE,
            },
            KnownField {
                name: "client transaction version",
                tag: TAG_CLIENT_TRANSACTION_VERSION,
                data: &client_transaction_version,
                is_set: self.client_transaction_version != CLIENT_TRANSACTION_VERSION_DEFAULT,
            },
            KnownField {
                name: "next producer epoch",
                tag: TAG_NEXT_PRODUCER_EPOCH,
                data: &next_producer_epoch,
                is_set: self.next_producer_epoch != NO_EPOCH,
            },
        ];

        let mut set_fields = known_fields.into_iter().filter(|field| field.is_set);
        match version {
            ValueVersion::V0 => {
                if let Some(field) = set_fields.next() {
                    return Err(EncodeError::NeedsVersion1 { field: field.name });
                }
                refuse_unknown_tags(&self.unknown_tagged_fields)
            }
            ValueVersion::V1 => {
                let known: Vec<_> =
                    set_fields.map(|field| TaggedFieldView { tag: field.tag, data: field.data }).collect();
                write_tagged_fields(&known, &self.unknown_tagged_fields, UNKNOWN_TAGS_FROM, out)
            }
        }
    }
}

fn copy_topics(topics: Topics<'_>) -> Vec<TopicPartitions> {
    let mut copies = Vec::with_capacity(topics.len());
    for topic in topics {
        copies.push(TopicPartitions {
            topic: topic.topic.to_vec(),
            partition_ids: topic.partition_ids().collect(),
            unknown_tagged_fields: topic.unknown_tagged_fields().to_owned_fields(),
        });
    }
    copies
}

fn write_topics(
    topics: &[TopicPartitions],
    version: ValueVersion,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    write_count(topics.len(), version, out)?;
    for topic in topics {
        let length = topic.topic.len();
        if length > STRING_BYTES_MAX {
            return Err(EncodeError::TopicTooLong(length));
        }
        match version {
            ValueVersion::V0 => out.extend_from_slice(&(length as i16).to_be_bytes()),
            ValueVersion::V1 => write_unsigned_varint(length as u32 + 1, out),
        }
        out.extend_from_slice(&topic.topic);
        write_count(topic.partition_ids.len(), version, out)?;
        for id in &topic.partition_ids {
            out.extend_from_slice(&id.to_be_bytes());
        }
        match version {
            ValueVersion::V0 => refuse_unknown_tags(&topic.unknown_tagged_fields)?,
            ValueVersion::V1 => {
                // A topic has no known fields, so an unknown field may have any tag.
                let unknown_from = 0;
                write_tagged_fields(&[], &topic.unknown_tagged_fields, unknown_from, out)?;
            }
        }
    }
    Ok(())
}

fn write_null(version: ValueVersion, out: &mut Vec<u8>) {
    match version {
        ValueVersion::V0 => out.extend_from_slice(&(-1i32).to_be_bytes()),
        ValueVersion::V1 => write_unsigned_varint(0, out),
    }
}

fn write_count(count: usize, version: ValueVersion, out: &mut Vec<u8>) -> Result<(), EncodeError> {
    let count = checked_count(count)?;
    match version {
        ValueVersion::V0 => out.extend_from_slice(&count.to_be_bytes()),
        ValueVersion::V1 => write_unsigned_varint(count + 1, out),
    }
    Ok(())
}

/// Checks that `count` fits an `i32` even after the compact encoding adds one.
fn checked_count(count: usize) -> Result<u32, EncodeError> {
    match u32::try_from(count) {
        Ok(counted) if counted < i32::MAX.unsigned_abs() => Ok(counted),
        _ => Err(EncodeError::TooMany(count)),
    }
}

fn refuse_unknown_tags(unknown: &[TaggedField]) -> Result<(), EncodeError> {
    match unknown {
        [] => Ok(()),
        _ => Err(EncodeError::NeedsVersion1 { field: "unknown tagged fields" }),
    }
}

/// Writes a tagged-field section in ascending order of tags. The tags of `known` are ascending and below
/// `unknown_from`, so only the unknown fields need sorting.
fn write_tagged_fields(
    known: &[TaggedFieldView<'_>],
    unknown: &[TaggedField],
    unknown_from: u32,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let mut sorted: Vec<_> =
        unknown.iter().map(|field| TaggedFieldView { tag: field.tag, data: &field.data }).collect();
    sorted.cold_sort_by_key(|field| field.tag);
    if let Some(lowest) = sorted.first()
        && lowest.tag < unknown_from
    {
        return Err(EncodeError::Tag(lowest.tag));
    }
    if let Some(duplicates) = sorted.windows(2).find(|pair| pair[0].tag == pair[1].tag) {
        return Err(EncodeError::Tag(duplicates[0].tag));
    }

    write_unsigned_varint(checked_count(known.len() + sorted.len())?, out);
    for field in known.iter().chain(&sorted) {
        write_unsigned_varint(field.tag, out);
        write_unsigned_varint(checked_count(field.data.len())?, out);
        out.extend_from_slice(field.data);
    }
    Ok(())
}
