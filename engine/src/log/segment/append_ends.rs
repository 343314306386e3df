//! Remembers where a segment's latest appends have ended.
//!
//! A consumer that has caught up reads from the end of one recent append to the end of another. With their byte
//! positions at hand, its fetch searches no index.

use std::sync::atomic::Ordering;

use crate::sys::machine::sync::{AtomicU64, AtomicUsize};

/// The number of appends that are remembered. Together with their counter, they fill one cache line.
const APPENDS: usize = 7;

/// The ends of the latest appends. One thread adds to them while others read.
#[derive(Debug, Default)]
pub(super) struct AppendEnds {
    /// Each has the offset after an append, relative to the base offset, in its upper 32 bits, and the byte position
    /// after that append in its lower 32. The initial 0 is true as well: the base offset is at position 0.
    ends: [AtomicU64; APPENDS],
    /// The index of the element that the next append replaces.
    oldest: AtomicUsize,
}

impl AppendEnds {
    /// Records that the batches before `position` end below a relative offset, and that no later batch will.
    pub(super) fn push(&self, relative_offset: u64, position: u64) {
        debug_assert!(
            (relative_offset | position) >> 32 == 0,
            "a segment has at most 2^31 offsets and bytes"
        );
        let oldest = self.oldest.load(Ordering::Relaxed);
        self.ends[oldest].store(relative_offset << 32 | position, Ordering::Relaxed);
        self.oldest.store((oldest + 1) % APPENDS, Ordering::Relaxed);
    }

    /// The position at which a recent append has ended, if this relative offset is the one after that append.
    #[inline]
    pub(super) fn position_of(&self, relative_offset: u64) -> Option<u64> {
        let mut ends = self.ends.iter().map(|end| end.load(Ordering::Relaxed));
        ends.find(|end| end >> 32 == relative_offset).map(|end| end & u64::from(u32::MAX))
    }
}
