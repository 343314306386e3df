//! The events that the `event-log` scenario writes to every engine, and the interface through which it reads them.

use std::hint::black_box;

use crate::suite::Outcome;

/// A key of 16 bytes, and a value of 100 of which half compresses.
pub(super) type Event = [u8; 116];
pub(super) const KEY_BYTES: usize = 16;
/// The length of an event's pseudo-random start. The rest is zeros.
const RANDOM_BYTES: usize = 64;

/// A bijection that scatters consecutive numbers.
pub(super) fn scatter(number: u64) -> u64 {
    let product = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    product ^ product >> 29
}

pub(super) fn event(number: u64) -> Event {
    let mut event = [0; _];
    let (words, _) = event[..RANDOM_BYTES].as_chunks_mut::<8>();
    for (word, index) in words.iter_mut().zip(8 * number..) {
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

/// The result of one read.
pub(super) struct EventsRead {
    pub(super) count: u64,
    /// The position at which the next read goes on.
    pub(super) next: u64,
}

/// A log that was just opened.
pub(super) trait EventLog {
    /// Reads up to `count_max` events from a position.
    fn read(&self, from: u64, count_max: usize) -> Outcome<EventsRead>;
}
