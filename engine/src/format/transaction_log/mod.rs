//! Codecs for the keys and values of `__transaction_state`, and the mapping from transactional id to
//! partition (Kafka's TransactionLog, TransactionLogKey and TransactionLogValue; KIP-98, KIP-890, KIP-915,
//! KIP-939).
//!
//! This module does no I/O. All integers are big-endian.
//!
//! ## Key
//!
//! | position | bytes | field |
//! |---|---|---|
//! | 0 | 2 | version, i16: 0. Records with any other version are skipped |
//! | 2 | 2 | length of the id, i16, 0 … 32767 |
//! | 4 | n | transactional id, UTF-8 |
//!
//! ## Value
//!
//! A null value is a tombstone, which deletes the id. Other values have this layout:
//!
//! | position | field | version 0 | version 1 |
//! |---|---|---|---|
//! | 0 | version | i16 = 0 | i16 = 1 |
//! | 2 | producer id | i64 | i64 |
//! | 10 | producer epoch | i16 | i16 |
//! | 12 | transaction timeout, ms | i32 | i32 |
//! | 16 | status, see [`TransactionState`] | i8 | i8 |
//! | 17 | partitions: number of topics | i32, −1 = null | unsigned varint of number + 1, 0 = null |
//! | … | last update, ms | i64 | i64 |
//! | … | start, ms; −1 = none started | i64 | i64 |
//! | … | tagged fields | – | unsigned varint number, then the fields |
//!
//! | each topic | version 0 | version 1 |
//! |---|---|---|
//! | name | i16 length, UTF-8 | unsigned varint of length + 1, UTF-8 |
//! | partition ids | i32 number, i32 each | unsigned varint of number + 1, i32 each |
//! | tagged fields | – | unsigned varint number, then the fields (none defined) |
//!
//! A tagged field is an unsigned varint tag, an unsigned varint size, and `size` bytes. The known tags are
//! omitted when they have their default value:
//!
//! | tag | field | type | default |
//! |---|---|---|---|
//! | 0 | previous producer id | i64 | −1 |
//! | 1 | next producer id | i64 | −1 |
//! | 2 | client transaction version | i16 | 0 |
//! | 3 | next producer epoch | i16 | −1 |
//!
//! A known field is read by its type, whatever `size` says, as in Kafka. Unknown tags are preserved,
//! because a newer Kafka may have written them.
//!
//! Kafka after 4.4 adds tag 4, the last producer epoch (i16, default −1; KAFKA-20357). [`ValueFields::last_producer_epoch`]
//! decodes it. It is also among the unknown fields, where programs written for earlier releases find it.
//!
//! ## Parsing and validation
//!
//! [`Value::parse`] checks only the schema, so it also reads records that a coordinator would reject.
//! [`ValueFields::transaction`] applies the coordinator's rules and returns a [`TransactionView`]. Both are
//! zero-copy; [`TransactionMetadata`] is the owned form.

// Reading order: `key`, then `value` with its parts `topics` and `tagged`, then `metadata` for the encoder. `plain` and
// `outline` are the fast paths of a replay.

mod key;
mod metadata;
pub(crate) mod outline;
pub(crate) mod partitioner;
mod plain;
mod reader;
mod schema;
mod state;
mod tagged;
#[cfg(test)]
mod tests;
mod text;
mod topics;
pub(crate) mod value;

pub(crate) use key::STRING_BYTES_MAX;
pub use key::{IdTooLong, Key, KeyError, encode_key};
pub use metadata::{EncodeError, TopicPartitions, TransactionMetadata};
pub use partitioner::partition_for;
pub(crate) use plain::{is_plain_tags, parse_view, plain_producers, plain_state};
pub(crate) use reader::write_unsigned_varint;
pub use schema::{ValueError, ValueVersion};
pub use state::{TransactionState, UnknownStateName};
pub use tagged::{TaggedField, TaggedFieldView, TaggedFields};
pub use text::decode_utf8;
pub use topics::{PartitionIds, TopicView, Topics};
pub use value::{TransactionView, Value, ValueFields, ValueWarnings};

/// The topic that coordinators keep their state in (Kafka's Topic.TRANSACTION_STATE_TOPIC_NAME).
pub const TRANSACTION_STATE_TOPIC: &str = "__transaction_state";
