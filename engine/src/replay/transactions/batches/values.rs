//! The third loop of the fast path, which validates the values of a run.
//!
//! A simple loop parses each value, with a bounds check for every field: that is [`has_warnings`]. But in the
//! [common value](super::layout) most bytes cannot be invalid. [`is_common`] only follows the lengths from topic to
//! topic, and checks once that they lead to the end of the batch. The values are sorted by their number of topics, so
//! the end of that inner loop is predictable.
//!
//! A value stores each length and count plus one, and 0 means null. The view may be read past the end of a batch.

use std::hint::cold_path;

use super::framing::{CLASSES, FramedRun};
use super::layout::{RunPrefetcher, RunView, STATUS_AT, TOPIC_COUNT_AT, ViewSpan, bytes, is_in_view};
use super::tag_patterns::{PATTERN_BYTES, TagPatterns};
use crate::format::transaction_log::{TransactionState, Value, is_plain_tags, plain_state};

/// The first two bytes of a value of version 1.
const VERSION_1: [u8; 2] = [0, 1];
/// The number of status codes. Empty has code 0.
const STATUSES: u8 = TransactionState::ALL.len() as u8;
/// The most topics that [`is_common`] follows. Values are sorted into classes by their stored count, which is the
/// number of topics plus one. The last class has all larger counts and is left to the parser.
const TOPICS_MAX: usize = CLASSES - 2 - 1;
/// The largest varint of one byte.
const STORED_LENGTH_MAX: usize = i8::MAX as usize;
/// The largest topic with one-byte lengths: the name with its length, the partition count, the partitions and the tag
/// count.
const TOPIC_BYTES_MAX: usize = STORED_LENGTH_MAX + 1 + 4 * (STORED_LENGTH_MAX - 1) + 1;
/// From the last byte of the topics to the tagged fields: that byte, and two timestamps.
const TAGS_AT: usize = 1 + 2 * 8;
/// The bytes from the topic count on that [`is_common`] may load, whatever the lengths are.
const REACH: usize = 10 << 10;

const _: () = assert!(TOPICS_MAX * TOPIC_BYTES_MAX + TAGS_AT + PATTERN_BYTES <= REACH);
const _: () = assert!(is_in_view(TOPIC_COUNT_AT + REACH));

/// Validates a run's values, and returns the number of *odd* ones, which are valid but have warnings. Returns `None` if
/// a value is invalid, or if its record has headers.
#[inline(always)]
pub(super) fn count_odd(
    view: &RunView,
    batches: &FramedRun,
    tags: &mut TagPatterns,
    mut prefetcher: RunPrefetcher,
) -> Option<(u64, RunPrefetcher)> {
    let mut odd = 0;
    for (stored_count, values) in batches.by_topics.lists() {
        // The usual counts get loops without inner loops.
        odd += match stored_count {
            1 => count_in_class(view, tags, &mut prefetcher, values, 1),
            2 => count_in_class(view, tags, &mut prefetcher, values, 2),
            3 => count_in_class(view, tags, &mut prefetcher, values, 3),
            4 => count_in_class(view, tags, &mut prefetcher, values, 4),
            5 => count_in_class(view, tags, &mut prefetcher, values, 5),
            _ => count_in_class(view, tags, &mut prefetcher, values, stored_count),
        }?;
    }
    Some((odd, prefetcher))
}

/// Does the work of [`count_odd`] for the values with one topic count. `stored_count` is that count plus one, or 0 for
/// null.
#[inline(always)]
fn count_in_class(
    view: &RunView,
    tags: &mut TagPatterns,
    prefetcher: &mut RunPrefetcher,
    values: &[ViewSpan],
    stored_count: usize,
) -> Option<u64> {
    let mut odd = 0;
    for &[at, end] in values {
        prefetcher.step(view);
        let is_last_class = stored_count >= CLASSES - 1;
        if is_last_class || !is_common(view, tags, at, end, stored_count) {
            cold_path();
            odd += u64::from(has_warnings(view, tags, at, end)?);
        }
    }
    Some(odd)
}

/// Whether a value is valid without warnings, as [`plain_state`] would find, and its record has no headers. `at..end`
/// is the value and the header count.
///
/// It accepts only version 1 with one-byte lengths and short tagged fields. After false, the full parser decides.
#[inline(always)]
fn is_common(view: &RunView, tags: &mut TagPatterns, at: u16, end: u16, stored_count: usize) -> bool {
    debug_assert!(stored_count <= TOPICS_MAX + 1);
    let at = usize::from(at);
    let status = view[at + STATUS_AT];
    // The permitted status codes. Only Empty (0) may have a null list of topics, and Empty must have no topic.
    let statuses = match stored_count {
        0 => 0..1,
        1 => 0..STATUSES,
        _ => 1..STATUSES,
    };
    if *bytes(view, at) != VERSION_1 || !statuses.contains(&status) {
        return false;
    }

    // `rest[0]` is the last byte that was read: the topic count, then each topic's count of tagged fields. `rest` may
    // move past the end of the batch. The check after the loop detects that.
    let mut rest = &view[at + TOPIC_COUNT_AT..][..REACH];
    for _ in 1..stored_count {
        // Read as a signed byte, a stored length is 0 if null, and negative if its varint has more bytes. A length is
        // stored plus one, so this is the size of the name and its length byte together.
        let name_bytes @ 1.. = rest[1].cast_signed() else { return false };
        rest = &rest[name_bytes as usize..];
        let stored_partitions @ 1.. = rest[1].cast_signed() else { return false };
        // Advance by 1 byte for the count, 4 for each of `stored_partitions - 1` partitions, and 1 for the tag count.
        rest = &rest[4 * stored_partitions as usize - 2..];
        // The topic must have no tagged fields.
        if rest[0] != 0 {
            return false;
        }
    }

    // This one check covers all the lengths above: the tagged fields must fill the bytes up to the header count, which
    // ends the batch. If a length has led past that, the subtraction wraps, and no pattern of tags is so long.
    let batch_end = view[end.into()..].as_ptr().addr();
    let tags_start = rest.as_ptr().addr() + TAGS_AT;
    let tags_len = batch_end.wrapping_sub(tags_start + 1);
    tags.accepts(bytes(rest, TAGS_AT), tags_len)
}

/// Validates any value, and the header count after it. Returns whether the value has warnings, or `None` if either is
/// invalid.
#[inline(never)]
fn has_warnings(view: &RunView, tags: &mut TagPatterns, at: u16, end: u16) -> Option<bool> {
    let at = usize::from(at);
    // The last byte is the header count, which must be 0.
    let value = view.get(at..end.into())?.strip_suffix(&[0])?;

    // `plain_state` accepts only a value without warnings, and leaves the check of the tagged fields to the closure.
    // Large transactions always come here, so that check tries the patterns before it parses the fields.
    let state = plain_state(
        value,
        #[inline(always)]
        |tags_at| {
            let fields = &value[tags_at..];
            tags.accepts(bytes(view, at + tags_at), fields.len()) || is_plain_tags(fields, |_, _| {})
        },
    );
    if state.is_some() {
        return Some(false);
    }

    let Ok(Value::Known(fields)) = Value::parse(value) else { return None };
    fields.transaction().ok().map(|_| !fields.warnings.is_empty())
}
