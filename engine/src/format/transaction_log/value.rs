//! The full parser for the values of `__transaction_state`. It borrows the value's bytes, and reports the field and
//! position of any error. The module's front page has the layout.

use super::reader::ValueReader;
use super::schema::{ValueError, ValueVersion};
use super::state::TransactionState;
use super::tagged::{TaggedFieldView, TaggedFields, read_tagged_fields};
use super::topics::{Topics, read_topics};
use crate::format::types::ProducerId;
use std::fmt;

/// Position of the status byte, the same in both versions.
pub(super) const STATUS_POSITION: usize = 16;

pub(super) const TAG_PREVIOUS_PRODUCER_ID: u32 = 0;
pub(super) const TAG_NEXT_PRODUCER_ID: u32 = 1;
pub(super) const TAG_CLIENT_TRANSACTION_VERSION: u32 = 2;
pub(super) const TAG_NEXT_PRODUCER_EPOCH: u32 = 3;
pub(super) const UNKNOWN_TAGS_FROM: u32 = 4;
/// Kafka adds this tag after 4.4. The field is kept among the unknown fields.
pub(crate) const TAG_LAST_PRODUCER_EPOCH: u32 = 4;
/// The size of each known field, by its tag.
pub(super) const KNOWN_TAG_SIZES: [u8; UNKNOWN_TAGS_FROM as usize] = [8, 8, 2, 2];

pub(super) const NO_EPOCH: i16 = -1;
pub(super) const CLIENT_TRANSACTION_VERSION_DEFAULT: i16 = 0;
/// Highest client transaction version that Kafka defines (KIP-890).
pub(super) const CLIENT_TRANSACTION_VERSION_MAX: i16 = 2;

/// Anomalies in a value that is still readable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueWarnings {
    /// Number of bytes after the last field. They are ignored and not re-encoded.
    pub trailing_bytes: usize,
    /// State Empty with partitions. Kafka ignores them, and so does [`TransactionView::partitions`].
    pub partitions_with_empty: bool,
    /// The client transaction version is not 0, 1 or 2. Kafka stops loading at such a record; this crate
    /// keeps the number.
    pub odd_client_transaction_version: bool,
    /// A tag is repeated. The last occurrence takes effect.
    pub repeated_tag: bool,
}

impl ValueWarnings {
    /// Whether there are no warnings.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for ValueWarnings {
    /// Writes the warnings as a comma-separated list.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        if self.trailing_bytes > 0 {
            write!(f, "{} bytes after the last field", self.trailing_bytes)?;
            separator = ", ";
        }
        for (holds, phrase) in [
            (self.partitions_with_empty, "partitions given with state Empty"),
            (self.odd_client_transaction_version, "client transaction version other than 0, 1 and 2"),
            (self.repeated_tag, "tagged field given more than once"),
        ] {
            if holds {
                write!(f, "{separator}{phrase}")?;
                separator = ", ";
            }
        }
        Ok(())
    }
}

/// A value checked only against its schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// Schema version 0 or 1.
    Known(ValueFields<'a>),
    /// An unknown schema version. Replay skips it; compaction preserves it.
    Unknown {
        /// The value's version field.
        version: i16,
    },
}

/// The raw fields of a value. Only the structure is validated: the status may be undefined or inconsistent
/// with the partitions. [`transaction`](Self::transaction) applies the coordinator's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueFields<'a> {
    /// Schema version.
    pub version: ValueVersion,
    /// Producer id of the transactional id.
    pub producer_id: ProducerId,
    /// The producer epoch.
    pub producer_epoch: i16,
    /// Time after which the coordinator aborts an open transaction, ms.
    pub transaction_timeout_ms: i32,
    /// Status as stored; see [`TransactionState::from_code`].
    pub status: i8,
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
    /// Transaction version of the last client to write (KIP-890). A value other than 0, 1 or 2 sets a
    /// warning.
    pub client_transaction_version: i16,
    /// Anomalies found during parsing.
    pub warnings: ValueWarnings,
    pub(super) topics: Option<Topics<'a>>,
    pub(super) tagged_fields: TaggedFields<'a>,
}

impl<'a> Value<'a> {
    /// Parses a non-null value (null is a tombstone). Validates it in one pass, so accessors cannot fail.
    /// Bytes after the last field are ignored with a warning.
    ///
    /// Allocates nothing, except for values whose tags are out of order.
    ///
    /// # Errors
    /// [`ValueError`] if the bytes do not match the schema.
    pub fn parse(value: &'a [u8]) -> Result<Self, ValueError> {
        let mut reader = ValueReader::new(value);
        let version = reader.i16("version")?;
        match ValueVersion::from_code(version) {
            Some(version) => ValueFields::read(reader, version).map(Self::Known),
            None => Ok(Self::Unknown { version }),
        }
    }
}

impl<'a> ValueFields<'a> {
    fn read(mut reader: ValueReader<'a>, version: ValueVersion) -> Result<Self, ValueError> {
        let producer_id = ProducerId(reader.i64("producer id")?);
        let producer_epoch = reader.i16("producer epoch")?;
        let transaction_timeout_ms = reader.i32("transaction timeout")?;
        let status = reader.i8("transaction status")?;
        let (topics, repeated_in_topic) = read_topics(&mut reader, version)?;
        let last_update_timestamp_ms = reader.i64("last update timestamp")?;
        let start_timestamp_ms = reader.i64("start timestamp")?;

        let mut fields = Self {
            version,
            producer_id,
            producer_epoch,
            transaction_timeout_ms,
            status,
            last_update_timestamp_ms,
            start_timestamp_ms,
            previous_producer_id: ProducerId::NONE,
            next_producer_id: ProducerId::NONE,
            next_producer_epoch: NO_EPOCH,
            client_transaction_version: CLIENT_TRANSACTION_VERSION_DEFAULT,
            warnings: ValueWarnings::default(),
            topics,
            tagged_fields: TaggedFields::NONE,
        };

        let mut repeated_in_value = false;
        if version >= ValueVersion::V1 {
            let known = |field| fields.read_known_tag(field);
            (fields.tagged_fields, repeated_in_value) =
                read_tagged_fields(&mut reader, &KNOWN_TAG_SIZES, known)?;
        }

        let defined_client_versions = CLIENT_TRANSACTION_VERSION_DEFAULT..=CLIENT_TRANSACTION_VERSION_MAX;
        fields.warnings = ValueWarnings {
            trailing_bytes: reader.left(),
            partitions_with_empty: status == TransactionState::Empty.code()
                && topics.is_some_and(|topics| topics.len() > 0),
            odd_client_transaction_version: !defined_client_versions
                .contains(&fields.client_transaction_version),
            repeated_tag: repeated_in_topic || repeated_in_value,
        };
        Ok(fields)
    }

    fn read_known_tag(&mut self, field: TaggedFieldView<'a>) -> Result<(), ValueError> {
        const NAME: &str = "tagged field";
        let mut data = ValueReader::new(field.data);
        match field.tag {
            TAG_PREVIOUS_PRODUCER_ID => self.previous_producer_id = ProducerId(data.i64(NAME)?),
            TAG_NEXT_PRODUCER_ID => self.next_producer_id = ProducerId(data.i64(NAME)?),
            TAG_CLIENT_TRANSACTION_VERSION => self.client_transaction_version = data.i16(NAME)?,
            TAG_NEXT_PRODUCER_EPOCH => self.next_producer_epoch = data.i16(NAME)?,
            _ => {}
        }
        Ok(())
    }

    /// The partition array as stored: `None` is null, which is not the same as empty.
    pub fn partitions(&self) -> Option<Topics<'a>> {
        self.topics
    }

    /// The value's unknown tagged fields, in stored order.
    pub fn unknown_tagged_fields(&self) -> TaggedFields<'a> {
        self.tagged_fields
    }

    /// The epoch before the last bump, which Kafka stores after version 4.4. `None` unless tag 4 is present with an
    /// i16.
    pub fn last_producer_epoch(&self) -> Option<i16> {
        last_producer_epoch(self.tagged_fields)
    }

    /// The decoded status; `None` if the code is undefined.
    pub fn state(&self) -> Option<TransactionState> {
        TransactionState::from_code(self.status)
    }

    /// Validates the fields as a coordinator does when it loads them.
    ///
    /// # Errors
    /// [`ValueError::Status`] for an undefined status, and [`ValueError::NullPartitions`] for null partitions
    /// in a state other than Empty. Kafka stops loading in both cases.
    pub fn transaction(&self) -> Result<TransactionView<'a>, ValueError> {
        let state = self.state().ok_or(ValueError::Status(self.status))?;
        if self.topics.is_none() && state != TransactionState::Empty {
            return Err(ValueError::NullPartitions(state));
        }
        Ok(TransactionView { state, fields: *self })
    }
}

pub(super) fn last_producer_epoch<'a>(unknown: impl Iterator<Item = TaggedFieldView<'a>>) -> Option<i16> {
    let field = unknown.filter(|field| field.tag == TAG_LAST_PRODUCER_EPOCH).last()?;
    field.data.try_into().ok().map(i16::from_be_bytes)
}

/// Returns a value's status byte without validating the rest. `None` if the value is too short or its version
/// is not 0 or 1.
#[inline]
pub fn status_code(value: &[u8]) -> Option<i8> {
    let (version, _) = value.split_first_chunk()?;
    ValueVersion::from_code(i16::from_be_bytes(*version))?;
    value.get(STATUS_POSITION).map(|status| status.cast_signed())
}

/// A validated, zero-copy view of a transaction: its state is defined and consistent with its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionView<'a> {
    pub(super) state: TransactionState,
    pub(super) fields: ValueFields<'a>,
}

impl<'a> TransactionView<'a> {
    /// State of the transaction.
    pub fn state(&self) -> TransactionState {
        self.state
    }

    /// The other fields.
    pub fn fields(&self) -> &ValueFields<'a> {
        &self.fields
    }

    /// The partitions; `None` if and only if the state is Empty, for which stored partitions are ignored.
    pub fn partitions(&self) -> Option<Topics<'a>> {
        self.fields.topics.filter(|_| self.state != TransactionState::Empty)
    }
}
