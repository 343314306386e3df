//! Decodes the keys of `__consumer_offsets`, whose record type says what the value is. It also encodes the keys of
//! offset commits and classic groups.

use super::wire::{FormatError, Reader, atomically, write_string};

/// The protocol of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum GroupType {
    /// JoinGroup and SyncGroup, or a group that only commits offsets.
    Classic,
    /// The consumer protocol of KIP-848.
    Consumer,
    /// A share group (KIP-932).
    Share,
    /// A streams group (KIP-1071).
    Streams,
}

impl GroupType {
    /// `classic`, `consumer`, `share` or `streams`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Consumer => "consumer",
            Self::Share => "share",
            Self::Streams => "streams",
        }
    }

    /// The type of group that a record type describes; `None` for offset commits and unknown record types.
    pub fn of_record(record_type: i16) -> Option<Self> {
        match record_type {
            2 => Some(Self::Classic),
            3..=8 | 16 => Some(Self::Consumer),
            10..=15 => Some(Self::Share),
            17 | 19..=23 => Some(Self::Streams),
            _ => None,
        }
    }

    /// The record type whose tombstone deletes a group of this type.
    pub fn main_record(self) -> i16 {
        match self {
            Self::Classic => 2,
            Self::Consumer => 3,
            Self::Share => 11,
            Self::Streams => 17,
        }
    }
}

/// The key of an offset commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OffsetKey<'a> {
    /// The group id, which should be UTF-8.
    pub group: &'a [u8],
    /// The topic that the group reads.
    pub topic: &'a [u8],
    /// The partition of that topic.
    pub partition: i32,
}

impl OffsetKey<'_> {
    /// Appends the key, as record type 1.
    ///
    /// # Errors
    /// [`FormatError::TooLong`]. `out` is then unchanged.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), FormatError> {
        atomically(out, |out| {
            out.extend(1_i16.to_be_bytes());
            write_string(self.group, "group", out)?;
            write_string(self.topic, "topic", out)?;
            out.extend(self.partition.to_be_bytes());
            Ok(())
        })
    }
}

/// Appends the key of a [`ClassicGroup`](super::ClassicGroup).
///
/// # Errors
/// [`FormatError::TooLong`]. `out` is then unchanged.
pub fn encode_group_key(group: &[u8], out: &mut Vec<u8>) -> Result<(), FormatError> {
    atomically(out, |out| {
        out.extend(GroupType::Classic.main_record().to_be_bytes());
        write_string(group, "group", out)
    })
}

/// A decoded key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key<'a> {
    /// Record type 0 or 1.
    Offset(OffsetKey<'a>),
    /// The metadata of a group. Fields after the group id are not read.
    Group {
        /// See [`GroupType::of_record`].
        record_type: i16,
        /// The group id, which should be UTF-8.
        group: &'a [u8],
    },
    /// A record type that Kafka 4.4 does not define. A load skips the record.
    Unknown {
        /// The type.
        record_type: i16,
    },
}

impl<'a> Key<'a> {
    /// Decodes a key without copying it.
    ///
    /// # Errors
    /// [`FormatError`] if a field is incomplete or null.
    #[inline(always)]
    pub fn parse(key: &'a [u8]) -> Result<Self, FormatError> {
        let mut reader = Reader::of_key(key);
        Ok(match i16::from_be_bytes(reader.array("the record type")?) {
            0 | 1 => Self::Offset(OffsetKey {
                group: reader.raw_string("group")?,
                topic: reader.raw_string("topic")?,
                partition: reader.i32("partition")?,
            }),
            record_type if GroupType::of_record(record_type).is_some() => {
                Self::Group { record_type, group: reader.raw_string("group")? }
            }
            record_type => Self::Unknown { record_type },
        })
    }
}
