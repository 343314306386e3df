//! The loop of the fast path that validates values.

use super::framing::{Ahead, Batches, CLASSES, STATUS_AT, Span, TOPIC_COUNT_AT, View, bytes};
use crate::machine::cpu::cold_path;
use crate::transaction_log::{Value, is_common_tags_then_zero, plain_state};

/// The number of values with warnings. `None` if one is invalid, or if its record has headers.
#[inline(always)]
pub(super) fn count_odd(view: &View, batches: &Batches, mut ahead: Ahead) -> Option<(u64, Ahead)> {
    let mut odd = 0;
    for (stored_count, values) in batches.by_topics.lists() {
        // The usual counts get loops without inner loops.
        odd += match stored_count {
            1 => count_in_class(view, &mut ahead, values, 1),
            2 => count_in_class(view, &mut ahead, values, 2),
            3 => count_in_class(view, &mut ahead, values, 3),
            4 => count_in_class(view, &mut ahead, values, 4),
            5 => count_in_class(view, &mut ahead, values, 5),
            _ => count_in_class(view, &mut ahead, values, stored_count),
        }?;
    }
    Some((odd, ahead))
}

#[inline(always)]
fn count_in_class(view: &View, ahead: &mut Ahead, values: &[Span], stored_count: usize) -> Option<u64> {
    let mut odd = 0;
    for &[at, end] in values {
        ahead.step(view);
        if stored_count >= CLASSES - 1 || !is_common(view, at, end, stored_count) {
            cold_path();
            odd += u64::from(has_warnings(view.get(at.into()..end.into())?)?);
        }
    }
    Some(odd)
}

/// [`plain_state`] and no headers, for version 1 with one-byte lengths and the common tags. A compact length is stored plus
/// one.
#[inline(always)]
fn is_common(view: &View, at: u16, end: u16, stored_count: usize) -> bool {
    let at = usize::from(at);
    let status = view[at + STATUS_AT];
    // Only Empty may have a null list, and it must have no topic.
    let statuses = match stored_count {
        0 => 0..1,
        1 => 0..8,
        _ => 1..8,
    };
    if *bytes(view, at) != [0, 1] || !statuses.contains(&status) {
        return false;
    }
    // From the last byte that was read: the topic count, then each topic's count of tagged fields.
    let mut rest = &view[at + TOPIC_COUNT_AT..][..10 << 10];
    for _ in 1..stored_count {
        let name @ 1.. = rest[1].cast_signed() else { return false };
        rest = &rest[name as usize..];
        let ids @ 1.. = rest[1].cast_signed() else { return false };
        rest = &rest[4 * ids as usize - 2..];
        if rest[0] != 0 {
            return false;
        }
    }
    // Two timestamps, the tags and the header count follow.
    let len = view[end.into()..].as_ptr().addr().wrapping_sub(rest.as_ptr().addr() + 18);
    is_common_tags_then_zero(bytes(rest, 17), len)
}

/// Validates any value, which is followed by its record's header count. `None` if either is invalid.
#[inline(never)]
fn has_warnings(bytes: &[u8]) -> Option<bool> {
    let value = bytes.strip_suffix(&[0])?;
    if plain_state(value).is_some() {
        return Some(false);
    }
    let Ok(Value::Known(fields)) = Value::parse(value) else { return None };
    fields.transaction().ok().map(|_| !fields.warnings.is_empty())
}
