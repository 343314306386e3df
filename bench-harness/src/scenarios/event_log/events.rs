//! The events, and the reads that every engine offers.

use std::hint::black_box;

use crate::suite::Outcome;

/// A key of 16 bytes, and a value of 100 of which half compresses.
pub(super) type Event = [u8; 116];
pub(super) const KEY_BYTES: usize = 16;
const RANDOM_BYTES: usize = 64;

/// A bijection that scatters consecutive numbers.
pub(super) fn scatter(number: u64) -> u64 {
    let product = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    product ^ product >> 29
}

pub(super) fn event(number: u64) -> Event {
    let mut event = [0; _];
    for (word, index) in event[..RANDOM_BYTES].as_chunks_mut().0.iter_mut().zip(8 * number..) {
        *word = scatter(index).to_be_bytes();
    }
    event
}

/// Touches a value, so that a mapped one is really read, and counts it.
#[inline]
pub(super) fn consume(value: &[u8]) -> u64 {
    black_box(value[value.len() / 2]);
    1
}

/// A log that was just opened.
pub(super) trait EventLog {
    /// Reads up to `count_max` events from a position. Returns their number, and the position at which to go on.
    fn read(&self, from: u64, count_max: usize) -> Outcome<(u64, u64)>;
}
