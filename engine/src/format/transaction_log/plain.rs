//! The fast path for validating and decoding a value of `__transaction_state`.
//!
//! It accepts only *plain* values, which have the form that coordinators write: short lengths, tags in order, and
//! nothing that [`Value::parse`] would warn about. It builds no error. Any other value goes to that parser.
//!
//! The parent module gives the [layout of a value](super#value).
//!
//! | entry point | result | caller |
//! |---|---|---|
//! | [`plain_state`] | the state | a replay, to validate a record |
//! | [`is_plain_tags`] | whether the tagged fields are plain | a replay, as the check that `plain_state` leaves to it |
//! | [`plain_producers`] | the producer ids | an inspection, to skip the records of other producers |
//! | [`parse_view`] | all fields | a query of a replayed map |

use std::ops::Range;

use super::reader::ValueReader;
use super::schema::{ValueError, ValueVersion};
use super::state::TransactionState;
use super::tagged::TaggedFields;
use super::topics::Topics;
use super::value::{
    CLIENT_TRANSACTION_VERSION_DEFAULT, CLIENT_TRANSACTION_VERSION_MAX, KNOWN_TAG_SIZES, NO_EPOCH,
    STATUS_POSITION, TAG_CLIENT_TRANSACTION_VERSION, TAG_NEXT_PRODUCER_EPOCH, TAG_NEXT_PRODUCER_ID,
    TAG_PREVIOUS_PRODUCER_ID, TransactionView, Value, ValueFields, ValueWarnings,
};
use crate::format::batch::short_varint;
use crate::format::types::ProducerId;

/// The smallest unsigned varint that takes two bytes.
const ONE_BYTE_LIMIT: u8 = 0x80;

// The positions of the fixed fields, which are the same in both versions.
const PRODUCER_ID_AT: usize = 2;
const PRODUCER_EPOCH_AT: usize = 10;
const TIMEOUT_AT: usize = 12;
const TOPICS_AT: usize = STATUS_POSITION + 1;
/// The size of the two timestamps that follow the topics.
const TIMESTAMPS_LEN: usize = 2 * size_of::<i64>();

/// Validates a plain value, and returns its state. `None` means that the value is not plain, and needs the full parser.
///
/// `accepts_tags` checks the tagged fields of a version 1 value. It gets the position at which they start, and they
/// run to the end of the value.
#[inline(always)]
pub(crate) fn plain_state(
    value: &[u8],
    accepts_tags: impl FnOnce(usize) -> bool,
) -> Option<TransactionState> {
    let head = value.first_chunk::<{ TOPICS_AT + 4 }>()?;
    let state = TransactionState::from_code(head[STATUS_POSITION].cast_signed())?;
    let is_empty_state = state == TransactionState::Empty;
    let version = u16::from_be_bytes([head[0], head[1]]);
    let is_plain = match version {
        1 => {
            let tags_at = topics_end_v1(value, is_empty_state)? + TIMESTAMPS_LEN;
            tags_at < value.len() && accepts_tags(tags_at)
        }
        0 => {
            let after_topics = skip_topics_v0(&value[TOPICS_AT..], is_empty_state)?;
            after_topics.len() == TIMESTAMPS_LEN
        }
        _ => false,
    };
    is_plain.then_some(state)
}

/// Checks the topic list of version 0, and returns the bytes after it.
#[inline(always)]
fn skip_topics_v0(bytes: &[u8], is_empty_state: bool) -> Option<&[u8]> {
    let (count, mut rest) = bytes.split_first_chunk::<4>()?;
    let count = i32::from_be_bytes(*count);
    if is_empty_state {
        // The list must be null (-1) or empty.
        return (count == -1 || count == 0).then_some(rest);
    }
    for _ in 0..usize::try_from(count).ok()? {
        let (name_len, from_name) = rest.split_first_chunk::<2>()?;
        let name_len = usize::try_from(i16::from_be_bytes(*name_len)).ok()?;
        let (id_count, from_ids) = from_name.get(name_len..)?.split_first_chunk::<4>()?;
        let id_count = usize::try_from(i32::from_be_bytes(*id_count)).ok()?;
        rest = from_ids.get(4 * id_count..)?;
    }
    Some(rest)
}

/// Checks the topic list of version 1, and returns the position after it.
#[inline(always)]
fn topics_end_v1(value: &[u8], is_empty_state: bool) -> Option<usize> {
    if is_empty_state {
        // The list must be null (0) or empty (1).
        return (*value.get(TOPICS_AT)? <= 1).then_some(TOPICS_AT + 1);
    }
    let (count, mut at) = compact_length(value, TOPICS_AT)?;
    for _ in 0..count {
        let (name_len, name_at) = compact_length(value, at)?;
        let (id_count, ids_at) = compact_length(value, name_at + name_len)?;
        at = ids_at + 4 * id_count + 1;
        // The topic's last byte is its count of tagged fields, which must be 0.
        if *value.get(at - 1)? != 0 {
            return None;
        }
    }
    Some(at)
}

/// Reads a compact length, which is a varint of the length plus one. Returns the length and the position after it.
/// Returns `None` for null, which is stored as 0, and for a varint of over two bytes.
#[inline(always)]
fn compact_length(value: &[u8], at: usize) -> Option<(usize, usize)> {
    let length = usize::from(*value.get(at)?).wrapping_sub(1);
    // A null wraps around to a large number, so this accepts only a length of one byte that is not null.
    if length < 0x7f {
        return Some((length, at + 1));
    }
    let (stored, after) = short_varint(value, at)?;
    (1..1 << 14).contains(&stored).then(|| (stored - 1, after))
}

/// Whether `bytes` are exactly a plain section of tagged fields: in order, and with a count, tags and sizes of one byte
/// each.
///
/// The only data that this function checks is the client transaction version, which must be 0, 1 or 2. It calls
/// `on_unchecked` with the tag and the data range of every other field. If the result is false, a range may
/// have been past the end.
#[inline(always)]
pub(crate) fn is_plain_tags(bytes: &[u8], mut on_unchecked: impl FnMut(u32, Range<usize>)) -> bool {
    let Some(&count @ ..ONE_BYTE_LIMIT) = bytes.first() else { return false };
    let mut at = 1;
    let mut tag_min = 0;
    for _ in 0..count {
        let Some(&[tag @ ..ONE_BYTE_LIMIT, size @ ..ONE_BYTE_LIMIT, ..]) = bytes.get(at..) else {
            return false;
        };
        let tag = u32::from(tag);
        if tag < tag_min || KNOWN_TAG_SIZES.get(tag as usize).is_some_and(|known_size| size != *known_size) {
            return false;
        }

        let data = at + 2..at + 2 + usize::from(size);
        at = data.end;
        tag_min = tag + 1;
        if tag != TAG_CLIENT_TRANSACTION_VERSION {
            on_unchecked(tag, data);
            continue;
        }
        // The client transaction version is a big-endian i16 from 0 to 2.
        if !matches!(bytes.get(data), Some([0, 0..=2])) {
            return false;
        }
    }
    at == bytes.len()
}

/// The current and the previous producer id (-1 for none) of a plain value. Returns `None` if the value is not plain,
/// or has a next producer id.
#[inline(always)]
pub(crate) fn plain_producers(value: &[u8]) -> Option<[i64; 2]> {
    // One pass validates the value and notes its tagged producer ids. Plain tags ascend, so each comes at most once.
    let mut previous_at = None;
    let mut has_next = false;
    plain_state(
        value,
        #[inline(always)]
        |tags_at| {
            is_plain_tags(&value[tags_at..], |tag, data| {
                if tag == TAG_PREVIOUS_PRODUCER_ID {
                    previous_at = Some(tags_at + data.start);
                }
                has_next |= tag == TAG_NEXT_PRODUCER_ID;
            })
        },
    )?;

    let id_at = |at: usize| Some(i64::from_be_bytes(*value.get(at..)?.first_chunk()?));
    let current = id_at(PRODUCER_ID_AT)?;
    let previous = match previous_at {
        Some(at) => id_at(at)?,
        None => -1,
    };
    (!has_next).then_some([current, previous])
}

/// [`Value::parse`] and [`ValueFields::transaction`], with a fast path. It is inlined, because returning a view
/// through memory costs as much as decoding it.
#[inline]
pub(crate) fn parse_view(value: &[u8]) -> Result<TransactionView<'_>, ValueError> {
    match plain_view(value) {
        Some(view) => Ok(view),
        None => full_parser_view(value),
    }
}

#[inline(never)]
fn full_parser_view(value: &[u8]) -> Result<TransactionView<'_>, ValueError> {
    match Value::parse(value)? {
        Value::Known(fields) => fields.transaction(),
        Value::Unknown { version } => Err(ValueError::Version(version)),
    }
}

/// The known tagged fields of a value, each with its default if it is absent.
struct KnownFields {
    previous_producer_id: ProducerId,
    next_producer_id: ProducerId,
    client_transaction_version: i16,
    next_producer_epoch: i16,
    /// Whether other fields follow the known ones.
    has_unknown: bool,
}

impl KnownFields {
    const ABSENT: Self = Self {
        previous_producer_id: ProducerId::NONE,
        next_producer_id: ProducerId::NONE,
        client_transaction_version: CLIENT_TRANSACTION_VERSION_DEFAULT,
        next_producer_epoch: NO_EPOCH,
        has_unknown: false,
    };

    /// Decodes a section of tagged fields, and returns whether it is plain. The tags of a plain section are in order, so
    /// the known fields come first, and each has only one possible place.
    #[inline(always)]
    fn decode(&mut self, section: &[u8]) -> bool {
        let Some((&count, mut rest)) = section.split_first() else { return false };
        let mut known_count = 0;
        if let Some(data) = take_field(&mut rest, TAG_PREVIOUS_PRODUCER_ID) {
            self.previous_producer_id = ProducerId(i64::from_be_bytes(data));
            known_count += 1;
        }
        if let Some(data) = take_field(&mut rest, TAG_NEXT_PRODUCER_ID) {
            self.next_producer_id = ProducerId(i64::from_be_bytes(data));
            known_count += 1;
        }
        if let Some(data) = take_field(&mut rest, TAG_CLIENT_TRANSACTION_VERSION) {
            self.client_transaction_version = i16::from_be_bytes(data);
            known_count += 1;
        }
        if let Some(data) = take_field(&mut rest, TAG_NEXT_PRODUCER_EPOCH) {
            self.next_producer_epoch = i16::from_be_bytes(data);
            known_count += 1;
        }

        self.has_unknown = !rest.is_empty();
        if self.has_unknown {
            return is_plain_tags(section, |_, _| {});
        }
        let versions = CLIENT_TRANSACTION_VERSION_DEFAULT..=CLIENT_TRANSACTION_VERSION_MAX;
        count == known_count && versions.contains(&self.client_transaction_version)
    }
}

/// If `fields` starts with the field `tag` of `N` bytes, removes that field and returns its data.
#[inline(always)]
fn take_field<const N: usize>(fields: &mut &[u8], tag: u32) -> Option<[u8; N]> {
    let (data, after) = fields.strip_prefix(&[tag as u8, N as u8])?.split_first_chunk()?;
    *fields = after;
    Some(*data)
}

/// The view of a value that [`plain_state`] accepts. After `None`, the slow path must decide.
#[inline(always)]
fn plain_view(value: &[u8]) -> Option<TransactionView<'_>> {
    // Version 0 has no tagged fields, so for that version this stays at the end of the value.
    let mut tags_at = value.len();
    let mut known = KnownFields::ABSENT;
    let state = plain_state(
        value,
        #[inline(always)]
        |at| {
            tags_at = at;
            known.decode(&value[at..])
        },
    )?;

    let i64_at = |at: usize| Some(i64::from_be_bytes(*value.get(at..)?.first_chunk()?));
    let i32_at = |at: usize| Some(i32::from_be_bytes(*value.get(at..)?.first_chunk()?));
    let i16_at = |at: usize| Some(i16::from_be_bytes(*value.get(at..)?.first_chunk()?));

    let version = ValueVersion::from_code(i16_at(0)?)?;
    // The number of topics, and the position of the first. The value is valid, so `None` can only mean a null list.
    let topic_list = match version {
        ValueVersion::V0 => usize::try_from(i32_at(TOPICS_AT)?).ok().map(|count| (count, TOPICS_AT + 4)),
        ValueVersion::V1 => compact_length(value, TOPICS_AT),
    };
    let tagged_fields = if known.has_unknown {
        let reader = ValueReader::at(value, tags_at + 1);
        TaggedFields { reader, left: value[tags_at].into(), known_sizes: &KNOWN_TAG_SIZES }
    } else {
        TaggedFields::NONE
    };

    let fields = ValueFields {
        version,
        producer_id: ProducerId(i64_at(PRODUCER_ID_AT)?),
        producer_epoch: i16_at(PRODUCER_EPOCH_AT)?,
        transaction_timeout_ms: i32_at(TIMEOUT_AT)?,
        status: state.code(),
        last_update_timestamp_ms: i64_at(tags_at - TIMESTAMPS_LEN)?,
        start_timestamp_ms: i64_at(tags_at - size_of::<i64>())?,
        previous_producer_id: known.previous_producer_id,
        next_producer_id: known.next_producer_id,
        next_producer_epoch: known.next_producer_epoch,
        client_transaction_version: known.client_transaction_version,
        warnings: ValueWarnings::default(),
        topics: topic_list.map(|(count, at)| Topics {
            reader: ValueReader::at(value, at),
            left: count as u32,
            version,
        }),
        tagged_fields,
    };
    Some(TransactionView { state, fields })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::transaction_log::{TaggedField, TopicPartitions, TransactionMetadata};

    fn fast_path(value: &[u8]) -> Option<TransactionState> {
        plain_state(value, |tags_at| is_plain_tags(&value[tags_at..], |_, _| {}))
    }

    #[test]
    fn producer_ids_match_the_full_parser() {
        let plain = samples().into_iter().filter_map(|value| Some((plain_producers(&value)?, value)));
        let plain: Vec<_> = plain.collect();
        assert!(!plain.is_empty());
        for ([current, previous], value) in plain {
            let Ok(Value::Known(fields)) = Value::parse(&value) else { panic!("{value:?}") };
            let expected = [fields.producer_id, fields.previous_producer_id, fields.next_producer_id];
            assert_eq!([current, previous, -1].map(ProducerId), expected);
        }
    }

    fn samples() -> Vec<Vec<u8>> {
        let topics = |names: &[&str]| {
            names
                .iter()
                .map(|name| TopicPartitions {
                    topic: name.as_bytes().to_vec(),
                    partition_ids: vec![0, 7],
                    unknown_tagged_fields: Vec::new(),
                })
                .collect::<Vec<_>>()
        };
        let mut samples = Vec::new();
        for state in TransactionState::ALL {
            for (number, names) in
                [&[][..], &["orders"], &["a", "long-name-of-a-topic", ""]].iter().enumerate()
            {
                for version in [ValueVersion::V0, ValueVersion::V1] {
                    let has_tags = version == ValueVersion::V1 && number > 0;
                    let newer = [(4, 2), (9, 5)].map(|(tag, size)| TaggedField { tag, data: vec![3; size] });
                    let metadata = TransactionMetadata {
                        producer_id: ProducerId(7),
                        producer_epoch: 3,
                        transaction_timeout_ms: 60_000,
                        state,
                        partitions: (state != TransactionState::Empty).then(|| topics(names)),
                        last_update_timestamp_ms: 1_700_000_000_000,
                        start_timestamp_ms: -1,
                        previous_producer_id: ProducerId(if has_tags { 6 } else { -1 }),
                        next_producer_id: ProducerId(if has_tags && number > 1 { 8 } else { -1 }),
                        next_producer_epoch: if has_tags && number > 1 { 0 } else { -1 },
                        client_transaction_version: if has_tags { 2 } else { 0 },
                        unknown_tagged_fields: newer[..if has_tags { number } else { 0 }].to_vec(),
                    };
                    let mut value = Vec::new();
                    metadata.encode(version, &mut value).unwrap();
                    samples.push(value);
                }
            }
        }
        samples.extend(with_each_set_of_known_tags());
        samples
    }

    /// The values that coordinators write most: no topics, and no unknown field.
    fn with_each_set_of_known_tags() -> impl Iterator<Item = Vec<u8>> {
        (0..1 << KNOWN_TAG_SIZES.len()).map(|tags: u32| {
            let has = |tag: u32| tags & 1 << tag != 0;
            let metadata = TransactionMetadata {
                producer_id: ProducerId(7),
                producer_epoch: 3,
                transaction_timeout_ms: 60_000,
                state: TransactionState::CompleteCommit,
                partitions: Some(Vec::new()),
                last_update_timestamp_ms: 1_700_000_000_000,
                start_timestamp_ms: -1,
                previous_producer_id: ProducerId(if has(TAG_PREVIOUS_PRODUCER_ID) { 6 } else { -1 }),
                next_producer_id: ProducerId(if has(TAG_NEXT_PRODUCER_ID) { 8 } else { -1 }),
                next_producer_epoch: if has(TAG_NEXT_PRODUCER_EPOCH) { 0 } else { -1 },
                client_transaction_version: if has(TAG_CLIENT_TRANSACTION_VERSION) { 2 } else { 0 },
                unknown_tagged_fields: Vec::new(),
            };
            let mut value = Vec::new();
            metadata.encode(ValueVersion::V1, &mut value).unwrap();
            value
        })
    }

    /// The full parser's result for a value without warnings.
    fn slow_path(value: &[u8]) -> Option<TransactionState> {
        let Ok(Value::Known(fields)) = Value::parse(value) else { return None };
        let view = fields.transaction().ok()?;
        (fields.warnings.is_empty()).then_some(view.state())
    }

    #[test]
    fn coordinator_values_are_plain() {
        for value in samples() {
            assert_eq!(fast_path(&value), slow_path(&value));
            assert!(fast_path(&value).is_some(), "{value:02x?}");
        }
    }

    /// The fast path agrees with the slow path on every mutation, truncation and one-byte extension of the samples.
    #[test]
    fn a_value_accepted_as_plain_matches_the_full_parser() {
        let step = if cfg!(miri) { 101 } else { 1 };
        let mut plain = 0;
        let mut check = |value: &[u8]| {
            if let Some(state) = fast_path(value) {
                assert_eq!(slow_path(value), Some(state), "{value:02x?}");
                assert_eq!(plain_view(value), full_parser_view(value).ok(), "{value:02x?}");
                plain += 1;
            } else {
                assert_eq!(plain_view(value), None, "{value:02x?}");
            }
        };
        for sample in samples().iter().step_by(step.min(11)) {
            for at in 0..sample.len() {
                check(&sample[..at]);
                for byte in (0..=255).step_by(step) {
                    let mut changed = sample.clone();
                    changed[at] = byte;
                    check(&changed);
                    changed.push(byte);
                    check(&changed);
                }
            }
        }
        assert!(plain > 0);
    }
}
