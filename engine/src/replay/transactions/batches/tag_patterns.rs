//! Validates the tagged fields of values by comparing them with earlier ones.
//!
//! A simple loop walks the fields: that is [`is_plain_tags`]. But a log has few combinations of fields, and they
//! alternate unpredictably, so that loop mispredicts its branches. Here the length of the fields selects a pattern to
//! compare with:
//!
//! ```text
//! count │ tag size data                    │ tag size data  │ tag size data  │ header count
//! 03    │ 00  08   ·· ·· ·· ·· ·· ·· ·· ·· │ 02  02   00 02 │ 04  02   ·· ·· │ 00
//! ```
//!
//! A pattern is a copy of the last fields of that length that the simple loop accepted. It masks out only data that may
//! have any value, drawn as dots above. So the simple loop would also accept whatever matches the pattern. No tag is
//! built in, so the tags of a later Kafka are as fast as today's.

use std::hint::cold_path;

use crate::format::transaction_log::is_plain_tags;

/// The bytes that are loaded to compare the tagged fields and the header count. Kafka's usual fields take 19.
pub(super) const PATTERN_BYTES: usize = 32;
const WORDS: usize = PATTERN_BYTES / 8;

#[derive(Clone, Copy, Debug)]
#[repr(align(64))]
struct TagPattern {
    expected: [u64; WORDS],
    mask: [u64; WORDS],
}

/// The patterns by length.
#[derive(Debug)]
pub(super) struct TagPatterns {
    patterns: [TagPattern; PATTERN_BYTES],
    /// Whether each length has a pattern yet.
    is_set: [bool; PATTERN_BYTES],
}

impl Default for TagPatterns {
    fn default() -> Self {
        Self { patterns: [TagPattern { expected: [0; _], mask: [0; _] }; _], is_set: [false; _] }
    }
}

impl TagPatterns {
    /// Whether the first `len` bytes are valid tagged fields without warnings, followed by a zero: the record's header
    /// count. False does not mean that they are invalid, only that the caller must parse them.
    #[inline(always)]
    pub(super) fn accepts(&mut self, bytes: &[u8; PATTERN_BYTES], len: usize) -> bool {
        let Some(TagPattern { expected, mask }) = self.patterns.get(len) else { return false };
        let found = words(bytes);
        let different_bits = |at: usize| (found[at] ^ expected[at]) & mask[at];
        let different = (0..WORDS).fold(0, |different, at| different | different_bits(at));
        if self.is_set[len] && different == 0 {
            return true;
        }
        cold_path();
        self.learn(bytes, len)
    }

    /// Decides [`accepts`](Self::accepts) with the simple loop. Valid fields become the pattern of their length.
    #[inline(never)]
    fn learn(&mut self, bytes: &[u8; PATTERN_BYTES], len: usize) -> bool {
        let mut mask = [0; PATTERN_BYTES];
        mask[..=len].fill(0xff);
        // `is_plain_tags` calls this with each range of data that may have any value. A range beyond the mask can be
        // ignored: data that ends after the fields makes them invalid anyway.
        let omit = |_, data| mask.get_mut(data).map_or((), |data: &mut [u8]| data.fill(0));
        let is_valid = bytes[len] == 0 && is_plain_tags(&bytes[..len], omit);
        if is_valid {
            self.patterns[len] = TagPattern { expected: words(bytes), mask: words(&mask) };
            self.is_set[len] = true;
        }
        is_valid
    }
}

#[inline(always)]
#[expect(clippy::host_endian_bytes, reason = "bytes that are only masked and compared")]
fn words(bytes: &[u8; PATTERN_BYTES]) -> [u64; WORDS] {
    std::array::from_fn(|at| u64::from_ne_bytes(bytes.as_chunks().0[at]))
}
