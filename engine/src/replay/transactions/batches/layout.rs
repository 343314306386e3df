//! Where the fast path expects the fields of a batch, and the [`RunView`] through which it reads them.
//!
//! The fast path is quickest for the layout that coordinators usually write.
//!
//! # The common batch
//!
//! It has one record, whose length field takes two bytes. That record has an id of `n` < 60 bytes, and a value. "v"
//! marks a zigzag varint. "From a table" means that the expected bytes are looked up by the named number.
//!
//! ```text
//! at      bytes  field                  expected
//!  0        8    base offset            above the previous one          ┐
//!  8        4    length                 size − 12, below 8 KiB          │
//! 12        4    leader epoch           not negative                    │
//! 16        1    magic                  2                               │
//! 17        4    CRC                    of the bytes from 21 on         │ the header:
//! 21        2    attributes             0, but for the timestamp type   │ one masked comparison
//! 23        4    last offset delta      0                               │
//! 27       16    two timestamps         not negative                    │
//! 43       14    producer id to sequence  −1                            │
//! 57        4    record count           1                               ┘
//! 61        2 v  record length          size − 63                       by size, from a table
//! 63        3    attributes and deltas  0, 0, 0                         ┐
//! 66        1 v  key length             n + 4                           │ by n, from a table
//! 67        2    key version            0                               │
//! 69        2    id length              n                               ┘
//! 71        n    id                     UTF-8
//! 71 + n  1–2 v  value length           what is left, less the last byte  by size − 71 − n, from a table
//!                value
//! size − 1  1 v  header count           0
//! ```
//!
//! # The common value
//!
//! It has version 1, in which a count or length is stored plus one, and 0 is null.
//!
//! ```text
//! at      bytes  field
//!  0        2    version
//!  2        8    producer id
//! 10        2    producer epoch
//! 12        4    timeout
//! 16        1    status
//! 17        1    topic count + 1
//! 18             each topic: name length + 1 │ name │ partition count + 1 │ 4 bytes for each │ tag count 0
//!          16    update time, start time
//!                tagged fields
//! ```

use crate::format::batch::{HEADER_LEN, LOG_OVERHEAD};
use crate::replay::scan::{WINDOW_LEAD, WINDOW_SLACK};
use crate::sys::machine::cpu::BLOCK;
use crate::sys::machine::prefetch::prefetch_far;

/// Positions in the common batch.
pub(super) const LENGTH_AT: usize = 8;
pub(super) const RECORD_LENGTH_AT: usize = HEADER_LEN;
pub(super) const RECORD_BODY_AT: usize = RECORD_LENGTH_AT + 2;
/// After the attributes, both deltas and the key length.
const KEY_AT: usize = RECORD_BODY_AT + 4;
pub(super) const COMMON_ID_AT: usize = KEY_AT + ID_IN_KEY_AT;

/// The position of the id in any key: after the version and the id length.
pub(super) const ID_IN_KEY_AT: usize = 2 + 2;

/// Positions in a value. The producer id and the status are at the same positions in versions 0 and 1.
pub(super) const PRODUCER_ID_AT: usize = 2;
pub(super) const STATUS_AT: usize = PRODUCER_ID_AT + 8 + 2 + 4;
pub(super) const TOPIC_COUNT_AT: usize = STATUS_AT + 1;

// Check the positions against the drawings at the top of this file.
const _: () = assert!(COMMON_ID_AT == 71 && STATUS_AT == 16 && LENGTH_AT + 4 == LOG_OVERHEAD);

/// The position of a run's first batch in its view. The CRC may load the bytes before it as padding.
pub(crate) const RUN_START: usize = 16;
/// No batch of a run starts at or after this position, so that a run fits an L1 cache of 32 KiB.
pub(super) const RUN_BYTES: usize = 28 << 10;
/// The length field of a batch on the fast path is below this.
pub(super) const LENGTH_LIMIT: usize = 8 << 10;
/// The most bytes that a run can cover: its last batch starts as late and is as large as possible.
pub(super) const SPAN: usize = RUN_BYTES + LOG_OVERHEAD + LENGTH_LIMIT;

/// The number of 16-bit positions.
const POSITIONS: usize = 1 << u16::BITS;
/// The bytes of a view after the last 16-bit position.
const REACH_MAX: usize = 16 << 10;

/// The bytes of a run, with arbitrary ones before and after it. The size is fixed, so that the compiler can see that a
/// 16-bit position plus a few one-byte lengths needs no bounds check.
pub(crate) type RunView = [u8; POSITIONS + REACH_MAX];

/// Whether `reach` bytes can be read from any 16-bit position without leaving the view.
pub(super) const fn is_in_view(reach: usize) -> bool {
    POSITIONS + reach <= size_of::<RunView>()
}

const _: () = assert!(RUN_START + SPAN < POSITIONS, "every position in a run fits 16 bits");
const _: () = assert!(RUN_START + SPAN <= size_of::<RunView>(), "a copy of one view holds a run");
const _: () =
    assert!(RUN_START <= WINDOW_LEAD && size_of::<RunView>() <= WINDOW_SLACK, "a read buffer needs no copy");

/// The start and end of a range in a [`RunView`].
pub(super) type ViewSpan = [u16; 2];

/// The `N` bytes at a position. The bounds are checked, unless the compiler can prove them.
#[inline(always)]
pub(crate) fn bytes<const N: usize>(view: &[u8], at: usize) -> &[u8; N] {
    &view[at..at + N].as_chunks().0[0]
}

/// The size of the batch at `start`. It reads only the low half of the length field, which is enough for a batch on the
/// fast path.
#[inline(always)]
pub(crate) fn batch_size(view: &RunView, start: usize) -> usize {
    LOG_OVERHEAD + usize::from(u16::from_be_bytes(*bytes(view, start + LENGTH_AT + 2)))
}

/// Prefetches the next run into the L2 cache. The fast path has four loops over a run's batches, and each iteration of
/// each loop fetches one cache line. Fetching in ascending order like this is a sixth faster than prefetching at a
/// fixed distance from each batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunPrefetcher {
    /// The next position to prefetch, counted from the start of the current view.
    at: usize,
    /// The bytes by which each step advances.
    step: usize,
}

impl RunPrefetcher {
    /// The loops that take a step for each batch.
    pub(super) const LOOPS: usize = 4;
    /// The first position to prefetch: a page into the next run, where the previous run's prefetches have ended.
    const FIRST: usize = RUN_BYTES + (4 << 10);

    /// A prefetcher for batches of about `size` bytes: the steps for one batch together advance by that size. A step
    /// fetches one cache line, so it never advances further than that. The CRC loop takes extra steps for larger
    /// batches.
    pub(crate) fn new(size: usize) -> Self {
        Self { at: Self::FIRST, step: size.div_ceil(Self::LOOPS).min(BLOCK) }
    }

    /// Prefetches one cache line, and advances.
    #[inline(always)]
    pub(crate) fn step(&mut self, view: &RunView) {
        prefetch_far(view, self.at, 1);
        self.at += self.step;
    }
}
