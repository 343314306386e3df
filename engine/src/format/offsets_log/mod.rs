//! Codecs for the keys and values of `__consumer_offsets`, the group coordinator's log.
//!
//! This module does no I/O. All integers are big-endian, and a *string* is an i16 length and UTF-8 bytes.
//!
//! ## Key
//!
//! A key is an i16 record type, the group id (a string), and the fields of that type.
//!
//! | record types | contents | further fields | the tombstone that deletes the group |
//! |---|---|---|---|
//! | 0 (legacy), 1 | an [`OffsetCommit`] | topic (a string), partition (i32) | |
//! | 2 | a [`ClassicGroup`] | | 2 |
//! | 3–8, 16 | a part of a consumer group | some have a member id or a regular expression | 3 |
//! | 10–15 | a part of a share group | some have a member id | 11 |
//! | 17, 19–23 | a part of a streams group | some have a member id | 17 |
//!
//! ## Offset commit value
//!
//! A null value is a tombstone.
//!
//! | field | encoding | versions |
//! |---|---|---|
//! | version | i16, 0 … 4 | all |
//! | offset | i64 | all |
//! | leader epoch | i32, −1 = none | 3, 4 |
//! | metadata | a string; in version 4 its length + 1 is an unsigned varint | all |
//! | commit time, ms | i64 | all |
//! | expiry time, ms | i64, −1 = none | 1 |
//! | tagged fields | their number, then tag, size and bytes of each; tag 0 is the 16-byte topic id | 4 |
//!
//! As in Kafka, bytes after the last field of a key or value are ignored.
//!
//! ```
//! use redrive::offsets_log::{Key, OffsetCommit, OffsetKey};
//!
//! let mut key = Vec::new();
//! let mut value = Vec::new();
//! let position = OffsetKey { group: b"billing", topic: b"orders", partition: 3 };
//! position.encode(&mut key)?;
//! OffsetCommit::new(42, 1_700_000_000_000).encode(&mut value)?;
//!
//! assert_eq!(Key::parse(&key)?, Key::Offset(position));
//! assert_eq!(OffsetCommit::parse(&value)?.offset, 42);
//! # Ok::<(), redrive::offsets_log::FormatError>(())
//! ```

// `wire` has the primitive types. `key`, `commit` and `classic_group` are the codecs that a coordinator needs. `schema`
// decodes any record from its description in `tables`, for display and for `load_check`.

mod classic_group;
mod commit;
mod key;
pub(crate) mod load_check;
pub(crate) mod schema;
pub(crate) mod tables;
pub(crate) mod wire;

pub use crate::format::transaction_log::partition_for;
pub use classic_group::{ClassicGroup, ClassicMember};
pub use commit::OffsetCommit;
pub use key::{GroupType, Key, OffsetKey, encode_group_key};
pub use wire::FormatError;

/// The topic that group coordinators keep their state in.
pub const CONSUMER_OFFSETS_TOPIC: &str = "__consumer_offsets";
