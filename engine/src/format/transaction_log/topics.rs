//! Zero-copy views of a transaction's partitions, grouped by topic.

use super::key::STRING_BYTES_MAX;
use super::reader::ValueReader;
use super::schema::{ValueError, ValueVersion};
use super::tagged::{TaggedFields, read_tagged_fields};
use super::text::decode_utf8;
use std::borrow::Cow;

// The names of the fields in errors.
const TOPICS: &str = "topics";
const TOPIC: &str = "topic name";
const PARTITION_IDS: &str = "partition ids";

/// One topic of a transaction with its partition ids, borrowed from the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TopicView<'a> {
    /// The raw topic name, 0 … 32,767 bytes. Expected to be UTF-8 but not validated.
    pub topic: &'a [u8],
    partition_ids: &'a [u8],
    tagged_fields: TaggedFields<'a>,
}

impl<'a> TopicView<'a> {
    /// The name as Kafka reads it; see [`decode_utf8`].
    pub fn topic_name(&self) -> Cow<'a, str> {
        decode_utf8(self.topic)
    }

    /// The partition ids in stored order, unchecked.
    pub fn partition_ids(&self) -> PartitionIds<'a> {
        PartitionIds(self.partition_ids)
    }

    /// Tagged fields of this topic. Kafka defines none today.
    pub fn unknown_tagged_fields(&self) -> TaggedFields<'a> {
        self.tagged_fields
    }
}

/// Iterator over the partition ids of one topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionIds<'a>(&'a [u8]);

impl Iterator for PartitionIds<'_> {
    type Item = i32;

    fn next(&mut self) -> Option<i32> {
        let (id, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(i32::from_be_bytes(*id))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.0.len() / 4;
        (left, Some(left))
    }
}

impl ExactSizeIterator for PartitionIds<'_> {}

/// Iterator over the topics of a value, in stored order. The bytes were checked when the value was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Topics<'a> {
    pub(super) reader: ValueReader<'a>,
    pub(super) left: u32,
    pub(super) version: ValueVersion,
}

impl<'a> Iterator for Topics<'a> {
    type Item = TopicView<'a>;

    fn next(&mut self) -> Option<TopicView<'a>> {
        self.left = self.left.checked_sub(1)?;
        let (topic, _) = read_topic(&mut self.reader, self.version).ok()?;
        Some(topic)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left as usize, Some(self.left as usize))
    }
}

impl ExactSizeIterator for Topics<'_> {}

/// Reads the partition array (`None` if null). Also returns whether any topic repeats a tag.
#[inline]
pub(super) fn read_topics<'a>(
    reader: &mut ValueReader<'a>,
    version: ValueVersion,
) -> Result<(Option<Topics<'a>>, bool), ValueError> {
    let Some(left) = read_count(reader, version, TOPICS)? else {
        return Ok((None, false));
    };
    let topics = Topics { reader: *reader, left, version };
    let mut repeated_tag = false;
    for _ in 0..left {
        let (_, topic_repeats_tag) = read_topic(reader, version)?;
        repeated_tag |= topic_repeats_tag;
    }
    Ok((Some(topics), repeated_tag))
}

/// Reads one topic. Also returns whether it repeats a tag.
fn read_topic<'a>(
    reader: &mut ValueReader<'a>,
    version: ValueVersion,
) -> Result<(TopicView<'a>, bool), ValueError> {
    let position = reader.position();
    let length = match version {
        ValueVersion::V0 => i64::from(reader.i16(TOPIC)?),
        ValueVersion::V1 => i64::from(reader.unsigned_varint(TOPIC)?) - 1,
    };
    let length = match usize::try_from(length) {
        Ok(length) if length <= STRING_BYTES_MAX => length,
        _ => return Err(ValueError::TopicLength { position, length }),
    };
    let topic = reader.take(length, TOPIC)?;

    let position = reader.position();
    let count = read_count(reader, version, PARTITION_IDS)?
        .ok_or(ValueError::NullPartitionIds { position })? as usize;
    let partition_ids = reader.take(count * size_of::<i32>(), PARTITION_IDS)?;

    let (tagged_fields, repeated_tag) = match version {
        ValueVersion::V0 => (TaggedFields::NONE, false),
        // Kafka defines no tagged fields for a topic, so none is known.
        ValueVersion::V1 => read_tagged_fields(reader, &[], |_| Ok(()))?,
    };
    Ok((TopicView { topic, partition_ids, tagged_fields }, repeated_tag))
}

/// Reads an array length (`None` if null). Every element takes at least one byte, so a length above the
/// remaining bytes is rejected and callers can trust the result.
#[inline]
fn read_count(
    reader: &mut ValueReader<'_>,
    version: ValueVersion,
    field: &'static str,
) -> Result<Option<u32>, ValueError> {
    let position = reader.position();
    let count = match version {
        ValueVersion::V0 => i64::from(reader.i32(field)?),
        ValueVersion::V1 => i64::from(reader.unsigned_varint(field)?) - 1,
    };
    match u32::try_from(count) {
        Ok(count) if count as usize <= reader.left() => Ok(Some(count)),
        Err(_) if count == -1 => Ok(None),
        _ => Err(ValueError::Count { field, position, count, left: reader.left() }),
    }
}
