//! Reads the few fields of a `__transaction_state` value that a load's statistics need. The load has validated the
//! value, so this skips over the rest of its [layout](super#value).

use super::value::{STATUS_POSITION, Value};

/// The position of the transaction timeout, the same in both versions.
const TIMEOUT_POSITION: usize = STATUS_POSITION - 4;

/// A few fields of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueOutline {
    /// The number of topic partitions that are stored, whatever the state is.
    pub partitions: u64,
    /// As in [`ValueFields`](super::ValueFields).
    pub transaction_timeout_ms: i32,
    /// As in [`ValueFields`](super::ValueFields).
    pub last_update_timestamp_ms: i64,
    /// As in [`ValueFields`](super::ValueFields).
    pub start_timestamp_ms: i64,
}

impl ValueOutline {
    /// Reads a value that a load has validated. `None` if its version is unknown. An invalid value gives `None` or
    /// meaningless numbers.
    #[inline(always)]
    pub fn of(value: &[u8]) -> Option<Self> {
        Self::of_common(value).or_else(|| Self::parse(value))
    }

    /// The fast path: for version 0, and for version 1 if the topics have one-byte lengths and no tagged fields.
    #[inline(always)]
    fn of_common(value: &[u8]) -> Option<Self> {
        let (head, topics) = value.split_first_chunk::<{ STATUS_POSITION + 1 }>()?;
        let (partitions, rest) = match head {
            [0, 0, ..] => count_v0(topics)?,
            [0, 1, ..] => count_v1(topics)?,
            _ => return None,
        };
        let (last_update, rest) = rest.split_first_chunk()?;
        Some(Self {
            partitions,
            transaction_timeout_ms: i32::from_be_bytes(*head[TIMEOUT_POSITION..].first_chunk()?),
            last_update_timestamp_ms: i64::from_be_bytes(*last_update),
            start_timestamp_ms: i64::from_be_bytes(*rest.first_chunk()?),
        })
    }

    #[cold]
    fn parse(value: &[u8]) -> Option<Self> {
        let Ok(Value::Known(fields)) = Value::parse(value) else { return None };
        let topics = fields.partitions().into_iter().flatten();
        Some(Self {
            partitions: topics.map(|topic| topic.partition_ids().len() as u64).sum(),
            transaction_timeout_ms: fields.transaction_timeout_ms,
            last_update_timestamp_ms: fields.last_update_timestamp_ms,
            start_timestamp_ms: fields.start_timestamp_ms,
        })
    }
}

/// Skips a list of topics of version 0. Returns the number of partitions in it, and the bytes after it.
#[inline(always)]
fn count_v0(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (topic_count, mut rest) = bytes.split_first_chunk()?;
    let mut partitions = 0;
    // A null list has the count -1, so the loop does not run.
    for _ in 0..i32::from_be_bytes(*topic_count) {
        let (name_len, from_name) = rest.split_first_chunk()?;
        let after_name = from_name.get(usize::from(u16::from_be_bytes(*name_len))..)?;
        let (id_count, from_ids) = after_name.split_first_chunk()?;
        let id_count = u32::from_be_bytes(*id_count);
        partitions += u64::from(id_count);
        rest = from_ids.get((id_count as usize).checked_mul(4)?..)?;
    }
    Some((partitions, rest))
}

/// Like [`count_v0`], for version 1, which stores each length plus one as a varint, and null as 0.
///
/// It handles only varints of one byte. The first byte of a longer varint is negative as an `i8`, so the range patterns
/// below reject it, and the result is `None`.
#[inline(always)]
fn count_v1(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (first_byte, mut rest) = bytes.split_first()?;
    let topic_count_plus_one @ 0.. = first_byte.cast_signed() else { return None };
    let mut partitions = 0;
    for _ in 1..topic_count_plus_one {
        // Skipping the name's length plus one skips both the length byte and the name.
        let name_len_plus_one @ 1.. = rest.first()?.cast_signed() else { return None };
        let after_name = rest.get(name_len_plus_one as usize..)?;

        let (count_byte, from_ids) = after_name.split_first()?;
        let id_count_plus_one @ 1.. = count_byte.cast_signed() else { return None };
        let id_count = id_count_plus_one as usize - 1;
        partitions += id_count as u64;

        // After the partition ids comes the topic's count of tagged fields, which must be 0.
        let [0, after_topic @ ..] = from_ids.get(4 * id_count..)? else { return None };
        rest = after_topic;
    }
    Some((partitions, rest))
}
