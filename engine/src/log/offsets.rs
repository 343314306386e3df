//! The offsets that bound a log, published together.

use std::sync::atomic::Ordering;

use crate::format::types::Offset;
use crate::sys::machine::sync::{AtomicI64, AtomicU64};

/// A consistent set of a log's offsets. Each field's value is at most that of the next field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogOffsets {
    /// The smallest offset that may be read.
    pub log_start_offset: Offset,
    /// Every transaction below this offset is decided, and its marker is replicated.
    pub last_stable_offset: Offset,
    /// Records below this offset are known to be replicated.
    pub high_watermark: Offset,
    /// The offset that the next record gets.
    pub log_end_offset: Offset,
}

impl LogOffsets {
    fn are_ordered(&self) -> bool {
        [self.log_start_offset, self.last_stable_offset, self.high_watermark, self.log_end_offset].is_sorted()
    }
}

/// A sequence lock: one writer at a time, and readers that retry instead of blocking.
#[derive(Debug)]
pub(super) struct PublishedOffsets {
    /// Odd while a change is being made.
    stamp: AtomicU64,
    log_start: AtomicI64,
    last_stable: AtomicI64,
    high_watermark: AtomicI64,
    log_end: AtomicI64,
}

/// Attempts before a reader yields, in case the writer needs the CPU.
const SPINS: u32 = 64;

impl PublishedOffsets {
    pub(super) fn new(offsets: LogOffsets) -> Self {
        debug_assert!(offsets.are_ordered(), "{offsets:?}");
        Self {
            stamp: AtomicU64::new(0),
            log_start: AtomicI64::new(offsets.log_start_offset.0),
            last_stable: AtomicI64::new(offsets.last_stable_offset.0),
            high_watermark: AtomicI64::new(offsets.high_watermark.0),
            log_end: AtomicI64::new(offsets.log_end_offset.0),
        }
    }

    pub(super) fn read(&self) -> LogOffsets {
        let mut spins = 0_u32;
        loop {
            let stamp = self.stamp.load(Ordering::Acquire);
            // With `Acquire`, the second load of the stamp comes after these loads. So if one of them reads a value
            // from a concurrent update, that second load finds a changed stamp.
            let offsets = LogOffsets {
                log_start_offset: Offset(self.log_start.load(Ordering::Acquire)),
                last_stable_offset: Offset(self.last_stable.load(Ordering::Acquire)),
                high_watermark: Offset(self.high_watermark.load(Ordering::Acquire)),
                log_end_offset: Offset(self.log_end.load(Ordering::Acquire)),
            };
            if stamp.is_multiple_of(2) && self.stamp.load(Ordering::Relaxed) == stamp {
                return offsets;
            }
            spins += 1;
            if spins.is_multiple_of(SPINS) {
                std::thread::yield_now();
            } else {
                std::hint::spin_loop();
            }
        }
    }

    /// A number that rises with each change, before a reader can see that change.
    #[inline]
    pub(super) fn stamp(&self) -> u64 {
        self.stamp.load(Ordering::Acquire)
    }

    /// The log end offset alone. Everything below it is readable.
    pub(super) fn log_end(&self) -> Offset {
        Offset(self.log_end.load(Ordering::Acquire))
    }

    /// Publishes new offsets.
    pub(super) fn write(&self, offsets: LogOffsets) {
        debug_assert!(offsets.are_ordered(), "{offsets:?}");
        let stamp = self.stamp.load(Ordering::Relaxed);
        debug_assert!(stamp.is_multiple_of(2), "two threads publish offsets at once");
        self.stamp.store(stamp + 1, Ordering::Relaxed);
        // With `Release`, a reader that sees one of these stores sees the odd stamp as well.
        self.log_start.store(offsets.log_start_offset.0, Ordering::Release);
        self.last_stable.store(offsets.last_stable_offset.0, Ordering::Release);
        self.high_watermark.store(offsets.high_watermark.0, Ordering::Release);
        self.log_end.store(offsets.log_end_offset.0, Ordering::Release);
        self.stamp.store(stamp + 2, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offsets(n: i64) -> LogOffsets {
        LogOffsets {
            log_start_offset: Offset(n),
            last_stable_offset: Offset(2 * n),
            high_watermark: Offset(3 * n),
            log_end_offset: Offset(4 * n),
        }
    }

    #[test]
    fn offsets_read_during_updates_are_consistent() {
        let many = if cfg!(miri) { 100 } else { 200_000 };
        let published = PublishedOffsets::new(offsets(0));
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    let mut last = 0;
                    while last < many {
                        let found = published.read();
                        let n = found.log_start_offset.0;
                        assert!(n >= last, "{n} after {last}");
                        assert_eq!(found, offsets(n));
                        last = n;
                    }
                });
            }
            (1..=many).for_each(|n| published.write(offsets(n)));
        });
        assert_eq!(published.log_end(), Offset(4 * many));
    }
}
