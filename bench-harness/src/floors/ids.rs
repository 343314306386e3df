//! The *floor* for visiting every id after a replay: the plainest loop that does this work, as a baseline for the
//! engine. It decodes each record of `__transaction_state` in the order of the files.
//!
//! It accepts only values of version 1, which the generator writes. It has no index and so cannot skip superseded
//! records. The comparison is therefore fair only on a compacted log.

use std::hint::black_box;
use std::path::PathBuf;

use super::cursor::Cursor;
use super::records::{FloorPass, RecordView, visit_records};
use crate::error::Outcome;

const VALUE_VERSION: i16 = 1;
/// A key starts with its version and the length of the id.
const KEY_PREFIX_BYTES: usize = 4;

/// The fields of Kafka's `TransactionLogValue` that have a fixed size.
#[derive(Debug, PartialEq)]
struct FixedFields {
    producer_id: i64,
    producer_epoch: i16,
    timeout_ms: i32,
    status: i8,
    last_update_ms: i64,
    start_ms: i64,
    /// By tag: the previous and the next producer id, the client's transaction version, and the next producer epoch.
    tagged: [i64; 4],
}

/// An id and its value, inside a mapped segment.
struct IdView<'a> {
    id: &'a str,
    fields: FixedFields,
    topic_count: usize,
    /// Starts with the encoded topics, which have been validated.
    topics: &'a [u8],
}

/// An id with its fields, and the partitions of each of its topics.
type OwnedId = (String, FixedFields, Vec<(Vec<u8>, Vec<i32>)>);

/// Decodes each id and its value without allocating.
pub(crate) fn borrowed_ids(segments: &[PathBuf]) -> Outcome<FloorPass> {
    visit_ids(segments, |view| {
        black_box(&view);
        Some(())
    })
}

/// Decodes each id and its value into owned objects, and drops them.
pub(crate) fn owned_ids(segments: &[PathBuf]) -> Outcome<FloorPass> {
    visit_ids(segments, |view| {
        black_box(view.into_owned()?);
        Some(())
    })
}

fn visit_ids(segments: &[PathBuf], visit: impl Fn(IdView<'_>) -> Option<()>) -> Outcome<FloorPass> {
    visit_records(
        segments,
        #[inline(always)]
        |RecordView { key, value, .. }| {
            let is_tombstone = value.is_empty();
            if is_tombstone { Some(()) } else { visit(IdView::parse(key, value)?) }
        },
    )
}

impl<'a> IdView<'a> {
    #[inline(always)]
    fn parse(key: &'a [u8], value: &'a [u8]) -> Option<Self> {
        let id = str::from_utf8(key.get(KEY_PREFIX_BYTES..)?).ok()?;
        let mut value = Cursor(value);
        if value.i16()? != VALUE_VERSION {
            return None;
        }
        let producer_id = value.i64()?;
        let producer_epoch = value.i16()?;
        let timeout_ms = value.i32()?;
        let status = value.i8()?;

        let topic_count = value.compact_len()?;
        let topics = value.0;
        for _ in 0..topic_count {
            parse_topic(&mut value)?;
        }

        let last_update_ms = value.i64()?;
        let start_ms = value.i64()?;
        let tagged = parse_tagged_fields(&mut value)?;
        let fields =
            FixedFields { producer_id, producer_epoch, timeout_ms, status, last_update_ms, start_ms, tagged };
        value.0.is_empty().then_some(Self { id, fields, topic_count, topics })
    }

    #[inline(always)]
    fn into_owned(self) -> Option<OwnedId> {
        let mut encoded = Cursor(self.topics);
        let mut topics = Vec::with_capacity(self.topic_count);
        for _ in 0..self.topic_count {
            let (name, partitions) = parse_topic(&mut encoded)?;
            topics.push((name.to_vec(), partitions.iter().copied().map(i32::from_be_bytes).collect()));
        }
        Some((self.id.to_owned(), self.fields, topics))
    }
}

/// Returns a topic's name and its encoded partitions.
#[inline(always)]
fn parse_topic<'a>(value: &mut Cursor<'a>) -> Option<(&'a [u8], &'a [[u8; 4]])> {
    let name_len = value.compact_len()?;
    let name = value.bytes(name_len)?;
    let partition_count = value.compact_len()?;
    let (partitions, _) = value.bytes(partition_count.checked_mul(size_of::<i32>())?)?.as_chunks();
    let tagged_fields = value.unsigned_varint()?;
    (tagged_fields == 0).then_some((name, partitions))
}

/// Returns [`FixedFields::tagged`], with Kafka's default for each absent field.
#[inline(always)]
fn parse_tagged_fields(value: &mut Cursor<'_>) -> Option<[i64; 4]> {
    let mut fields = [-1, -1, 0, -1];
    for _ in 0..value.unsigned_varint()? {
        let field = fields.get_mut(value.unsigned_varint()? as usize)?;
        // The producer ids have 8 bytes, and the other fields 2.
        let len = value.unsigned_varint()?;
        *field = if len == 8 { value.i64()? } else { value.i16()?.into() };
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use redrive::transaction_log::encode_key;

    use super::*;

    #[test]
    fn a_value_with_a_topic_and_tagged_fields_is_decoded() {
        let mut key = Vec::new();
        encode_key(b"billing", &mut key).expect("an id");
        let value = [
            &[0, 1][..],
            &4000_i64.to_be_bytes(),
            &[0, 7],
            &60_000_i32.to_be_bytes(),
            // The state Ongoing, and the partitions 3 and 260 of the topic "t".
            &[1, 2, 2, b't', 3, 0, 0, 0, 3, 0, 0, 1, 4, 0],
            &20_i64.to_be_bytes(),
            &10_i64.to_be_bytes(),
            // Two tagged fields: the previous producer id, and the transaction version.
            &[2, 0, 8, 0, 0, 0, 0, 0, 0, 0, 99, 2, 2, 0, 2],
        ]
        .concat();

        let fields = FixedFields {
            producer_id: 4000,
            producer_epoch: 7,
            timeout_ms: 60_000,
            status: 1,
            last_update_ms: 20,
            start_ms: 10,
            tagged: [99, -1, 2, -1],
        };
        let decoded = IdView::parse(&key, &value).and_then(IdView::into_owned);
        assert_eq!(decoded, Some(("billing".to_owned(), fields, vec![(b"t".to_vec(), vec![3, 260])])));
        assert!(IdView::parse(&key, &value[..value.len() - 1]).is_none());
    }
}
