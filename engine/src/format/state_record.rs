//! Decodes a record of `__transaction_state`, for readers that do not use replay's fast path.
//!
//! The key and the value are separate steps, because a reader skips the values of ids that it does not want. An error
//! names the record's offset. The caller adds the file and the byte position.

use crate::format::batch::Record;
use crate::format::error::Reason;
use crate::format::transaction_log::{Key, TransactionView, Value};

/// The meaning of a record's value.
pub(crate) enum StateValue<'r> {
    /// The id is deleted.
    Tombstone,
    /// A schema version that this release does not know. As in Kafka, a load skips it.
    Unknown { version: i16 },
    /// The state of the id. `is_odd` is set if the value has [warnings](crate::transaction_log::ValueWarnings).
    Known { transaction: TransactionView<'r>, version: i16, is_odd: bool },
}

/// Decodes the key, which must not be null.
#[inline]
pub(crate) fn key<'r>(record: &Record<'r>) -> Result<Key<'r>, Reason> {
    let offset = record.offset;
    let key = record.key.ok_or(Reason::NullKey(offset))?;
    Key::parse(key).map_err(|fault| Reason::Key { offset, fault })
}

/// Decodes the value of a record whose key is a transactional id.
#[inline]
pub(crate) fn value<'r>(record: &Record<'r>) -> Result<StateValue<'r>, Reason> {
    let Some(value) = record.value else { return Ok(StateValue::Tombstone) };
    let invalid = |fault| Reason::Value { offset: record.offset, fault };
    match Value::parse(value).map_err(invalid)? {
        Value::Unknown { version } => Ok(StateValue::Unknown { version }),
        Value::Known(fields) => Ok(StateValue::Known {
            transaction: fields.transaction().map_err(invalid)?,
            version: fields.version.code(),
            is_odd: !fields.warnings.is_empty(),
        }),
    }
}
