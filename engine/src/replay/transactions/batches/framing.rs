//! The first loop of the fast path. It checks the headers, offsets and record framing of a run, and sorts the batches
//! into *classes* by size and by number of topics, so that the later loops have predictable branches.
//!
//! A simple loop would decode each varint of a record, and check at the end that they add up to the size of the batch.
//! Each read then depends on the one before. But in the [common batch](super::layout) the size and the id length
//! determine all other lengths, so their expected bytes are looked up in tables and compared.

use std::hint::black_box;

use super::layout::{
    COMMON_ID_AT, ID_IN_KEY_AT, LENGTH_AT, LENGTH_LIMIT, RECORD_BODY_AT, RECORD_LENGTH_AT, RUN_BYTES,
    RUN_START, RunPrefetcher, RunView, SPAN, STATUS_AT, TOPIC_COUNT_AT, ViewSpan, batch_size, bytes,
    is_in_view,
};
use crate::format::batch::{CRC_START, HEADER_LEN, SINGLE_HEADER, only_record};
use crate::replay::transactions::index::{RecordKind, RelativeRecord};
use crate::sys::machine::cpu::{BLOCK, Cpu};
use crate::sys::machine::prefetch::prefetch_at;

/// The most batches in a run. About this many of the smallest batches with a value fit in [`RUN_BYTES`].
const BATCHES: usize = 256;
/// The number of lists into which batches are sorted, by size and by topics. The last list takes all larger numbers.
pub(super) const CLASSES: usize = 16;
/// The unit in which the CRC advances, and so the difference between two size classes.
pub(super) const CRC_BLOCK: usize = 32;
/// Common batches are smaller than this, so that their size class is below the last without a check.
const COMMON_BYTES: usize = CRC_START + CRC_BLOCK * (CLASSES - 2) + 1;
/// For each batch, `NEAR_LINES` cache lines are prefetched into the L1 cache, starting `NEAR_BYTES` ahead of it. A
/// usual batch is about `NEAR_LINES` lines long.
const NEAR_BYTES: usize = 768;
const NEAR_LINES: usize = 3;
/// The smallest length whose zigzag varint has two bytes.
const TWO_BYTE_LENGTH: usize = 64;
/// The most bytes after an id if the value length has one byte: that byte, the value and the header count.
const AFTER_ID_SHORT_MAX: usize = 1 + (TWO_BYTE_LENGTH - 1) + 1;

/// The header of a single-record batch. Only the bits that are set in [`HEADER_MASK`] matter.
const EXPECTED_HEADER: [u8; BLOCK] = SINGLE_HEADER.0;
/// The mask of [`SINGLE_HEADER`], extended so that it also requires a length below [`LENGTH_LIMIT`].
const HEADER_MASK: [u8; BLOCK] = {
    let (_, mut mask) = SINGLE_HEADER;
    let too_long = (!(LENGTH_LIMIT as u32 - 1)).to_be_bytes();
    let mut at = 0;
    while at < too_long.len() {
        mask[LENGTH_AT + at] = too_long[at];
        at += 1;
    }
    mask
};

const _: () = assert!(LENGTH_LIMIT.is_power_of_two(), "a mask can test it");
const _: () = assert!(LENGTH_LIMIT <= 1 << u16::BITS, "the low half of the length field is the length");
const _: () = assert!(size_class(COMMON_BYTES - 1) == CLASSES - 2 && size_class(COMMON_BYTES) == CLASSES - 1);
// From the start of a batch, `find` loads the header. It also follows any one-byte id length and a value length of two
// bytes to the topic count, and that may be outside the batch.
const _: () =
    assert!(is_in_view(BLOCK) && is_in_view(COMMON_ID_AT + u8::MAX as usize + 2 + TOPIC_COUNT_AT + 1));
// `add_uncommon` loads the topic count of a value that starts within its batch, however short the value is.
const _: () = assert!(is_in_view(TOPIC_COUNT_AT + 1));

/// A batch of one record, by the positions of its fields in the [`RunView`].
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(crate) struct Single {
    /// The start of the batch and its status.
    pub(crate) newest: RelativeRecord,
    pub(crate) id_at: u16,
    pub(crate) id_len: u16,
    /// The start of the value. For a tombstone, it is the start of the batch.
    pub(crate) value_at: u16,
}

impl Single {
    /// The position of the batch in its view.
    pub(crate) fn start(&self) -> usize {
        self.newest.position()
    }

    /// Whether the record has no value. `start` is the position of its batch, which `value_at` then holds.
    #[inline(always)]
    pub(crate) fn is_tombstone(&self, start: usize) -> bool {
        usize::from(self.value_at) == start
    }
}

/// Up to [`BATCHES`] spans in each of [`CLASSES`] lists. A loop over one list has predictable branches.
#[derive(Debug)]
pub(super) struct Classes {
    /// The positions in `items` after each list.
    ends: [u32; CLASSES],
    items: [ViewSpan; ITEMS],
}

/// The capacity of all lists together. It is a power of two, so that a mask replaces the bounds check.
const ITEMS: usize = (CLASSES * Classes::STRIDE).next_power_of_two();

const _: () = assert!(BATCHES <= Classes::STRIDE, "a full list ends before the next begins");
const _: () = assert!(CLASSES <= u32::BITS as usize, "`lists` has a bit for each");

impl Classes {
    /// The distance between the lists keeps them in different cache sets.
    const STRIDE: usize = BATCHES + 32;

    fn new() -> Self {
        Self { ends: [0; _], items: [[0; 2]; _] }
    }

    #[inline(always)]
    fn clear(&mut self) {
        self.ends = std::array::from_fn(|class| (class * Self::STRIDE) as u32);
    }

    #[inline(always)]
    fn push(&mut self, class: usize, item: ViewSpan) {
        // Both remainders change nothing. They only replace bounds checks.
        debug_assert!(class < CLASSES);
        let end = &mut self.ends[class % CLASSES];
        let at = *end;
        debug_assert!((at as usize) < class * Self::STRIDE + BATCHES);
        *end = at + 1;
        self.items[at as usize % self.items.len()] = item;
    }

    /// The lists that are not empty, with their classes.
    #[inline(always)]
    pub(super) fn lists(&self) -> impl Iterator<Item = (usize, &[ViewSpan])> {
        let is_used = |class: usize| u32::from(self.ends[class] != (class * Self::STRIDE) as u32);
        // `used` has a bit for each list that is not empty. The iterator takes and clears the lowest bit. Once no bit
        // is left, `class` is 32, for which `ends` has no element, and the iterator ends.
        let mut used = (0..CLASSES).fold(0, |used, class| used | is_used(class) << class);
        std::iter::from_fn(move || {
            let class = used.trailing_zeros() as usize;
            let list = &self.items[class * Self::STRIDE..*self.ends.get(class)? as usize];
            used &= used - 1;
            Some((class, list))
        })
    }
}

/// The batches of a run.
#[derive(Debug)]
pub(super) struct FramedRun {
    singles: [Single; BATCHES],
    /// The base offsets as they are stored, from index 1. Index 0 has the first permitted offset minus one.
    offsets: [[u8; 8]; BATCHES + 1],
    /// The number of batches.
    len: usize,
    /// The start and end of each batch, by [`size_class`].
    pub(super) by_size: Classes,
    /// The start of each value and the end of its batch, by the byte at [`TOPIC_COUNT_AT`].
    pub(super) by_topics: Classes,
    pub(super) tombstones: u64,
}

impl Default for FramedRun {
    fn default() -> Self {
        let singles = [Single::default(); _];
        Self {
            singles,
            offsets: [[0; 8]; _],
            len: 0,
            by_size: Classes::new(),
            by_topics: Classes::new(),
            tombstones: 0,
        }
    }
}

/// The result of checking a run's offsets.
#[derive(Debug)]
pub(super) struct RunOffsets {
    /// The number of batches that do not directly follow the previous offset.
    pub(super) gaps: u64,
    /// The offset after the last batch.
    pub(super) after_last: i64,
    /// The offset after the batch before the last. For a run of one batch, it is the first permitted offset.
    pub(super) after_previous: i64,
}

/// The expected bytes of common records.
struct ExpectedBytes {
    /// By batch size, from [`RECORD_LENGTH_AT`]: the record length, the attributes and the timestamp delta.
    record_lengths: [[u8; 4]; COMMON_BYTES],
    /// By the low byte of the id length, from [`RECORD_BODY_AT`]: the attributes, both deltas, the key length, the key
    /// version and the id length.
    key_prefixes: [[u8; 8]; 256],
    /// By the number of bytes after the id: the value length. If that has one byte, the second byte here is the first
    /// byte of the value's version, which is 0.
    value_lengths: [[u8; 2]; COMMON_BYTES],
}

/// The zigzag varint of a length below 8,192, padded with a zero, and its width. It holds twice the length, seven bits
/// at a time from the lowest, and the top bit of a byte says that another follows.
const fn varint(len: usize) -> ([u8; 2], usize) {
    let zigzag = 2 * len;
    if len < TWO_BYTE_LENGTH {
        ([zigzag as u8, 0], 1)
    } else {
        ([zigzag as u8 | 0x80, (zigzag >> 7) as u8], 2)
    }
}

static EXPECTED: ExpectedBytes = {
    // Some entries are for lengths that no common batch has, and the loop below does not set them. Their initial values
    // let no batch through, so a lookup needs no separate check for those lengths:
    // - An unset record length is four bytes of 0xff. Its last two bytes are also the first two of the key prefix,
    //   which must be zeros. So the two cannot both match.
    // - The key prefix for an id length of 60 or more is all zeros. But in the batch, its last byte is that length. So
    //   it cannot match.
    // - The value length for fewer than two bytes after the id is zeros. It can match, but the value then starts at or
    //   after the end of its batch, and the loop that validates the values declines it.
    let mut all = ExpectedBytes {
        record_lengths: [[0xff; 4]; _],
        key_prefixes: [[0; 8]; _],
        value_lengths: [[0; 2]; _],
    };
    let mut n = 0;
    while n < COMMON_BYTES {
        // An id of n bytes.
        if let ([key_length, _], 1) = varint(ID_IN_KEY_AT + n) {
            all.key_prefixes[n] = [0, 0, 0, key_length, 0, 0, 0, n as u8];
        }
        let ([first, second], width) = varint(n);
        // A record of n bytes.
        let size = RECORD_BODY_AT + n;
        if width == 2 && size < COMMON_BYTES {
            all.record_lengths[size] = [first, second, 0, 0];
        }
        // A value of n bytes. The header count follows it.
        let after_id = width + n + 1;
        if after_id < COMMON_BYTES {
            all.value_lengths[after_id] = [first, second];
        }
        n += 1;
    }
    // The loop sets nothing for 66 bytes after the id: a value of 63 bytes gives 65, and one of 64 bytes gives 67,
    // because its length takes two bytes. 66 occurs if the length 63 is padded to two bytes, which is a valid encoding.
    let ([longest_short, _], _) = varint(TWO_BYTE_LENGTH - 1);
    all.value_lengths[AFTER_ID_SHORT_MAX + 1] = [longest_short | 0x80, 0];
    all
};

impl FramedRun {
    #[inline(always)]
    pub(crate) fn singles(&self) -> &[Single] {
        &self.singles[..self.len]
    }

    /// Finds the run's batches. The first is at [`RUN_START`]. Each must start before `until`, end by `log_end`, and
    /// have a valid header and a well-formed record. Returns the position after them, and the advanced prefetcher. The
    /// records' header counts are checked later, with the values.
    #[inline(always)]
    pub(super) fn find(
        &mut self,
        cpu: impl Cpu,
        view: &RunView,
        until: usize,
        log_end: usize,
        mut prefetcher: RunPrefetcher,
    ) -> (usize, RunPrefetcher) {
        debug_assert!(log_end <= RUN_START + SPAN, "positions are stored in 16 bits");
        self.by_size.clear();
        self.by_topics.clear();
        self.tombstones = 0;
        // Hide the table's address from the compiler, which would otherwise compute it again for each use.
        let expected = black_box(&EXPECTED);

        let mut start = RUN_START;
        let mut count = 0;
        let until = until.min(RUN_BYTES);
        while count < BATCHES && start < until {
            prefetcher.step(view);
            // The run is in the L2 cache, and the next length must be in L1 when the loop gets there.
            (0..NEAR_LINES).for_each(|line| prefetch_at(view, start + NEAR_BYTES + line * BLOCK));

            // `batch_size` reads only the low half of the length. `HEADER_MASK` checks below that the high half is 0.
            let size = batch_size(view, start);
            let end = start + size;
            // Stop at a batch that is not completely in the window. The bytes after `log_end` are arbitrary.
            if end > log_end || !cpu.is_like(bytes(view, start), &EXPECTED_HEADER, &HEADER_MASK) {
                break;
            }

            self.offsets[count + 1] = *bytes(view, start);
            // A value stores its number of topics plus one. A common batch has a class for that stored count.
            if let Some((id_len, value_at)) = common_record(expected, view, start, size)
                && let stored_count @ ..CLASSES = usize::from(view[value_at + TOPIC_COUNT_AT])
            {
                // The status byte is not validated yet. If it is invalid, `values` declines the run before any use.
                let single = &mut self.singles[count];
                single.id_at = (start + COMMON_ID_AT) as u16;
                single.id_len = id_len as u16;
                single.value_at = value_at as u16;
                single.newest = RelativeRecord::new(start, view[value_at + STATUS_AT]);
                self.by_topics.push(stored_count, [value_at as u16, end as u16]);
                self.by_size.push(size_class(size), [start as u16, end as u16]);
            } else {
                let Some(()) = self.add_uncommon(view, start, size, count) else { break };
            }

            start = end;
            count += 1;
        }

        self.len = count;
        (start, prefetcher)
    }

    /// Checks that the offsets rise, and that none is below `first_offset`. Returns `None` if the check fails or the
    /// run is empty.
    #[inline(always)]
    pub(super) fn check_offsets(&mut self, first_offset: i64) -> Option<RunOffsets> {
        self.offsets[0] = (first_offset - 1).to_be_bytes();
        let offsets = &self.offsets[..=self.len];
        let mut gaps = 0;
        let mut is_rising = true;
        for (previous, offset) in offsets.iter().zip(&offsets[1..]) {
            let [previous, offset] = [*previous, *offset].map(i64::from_be_bytes);
            gaps += u64::from(offset - 1 != previous);
            is_rising &= offset > previous;
        }
        let [before, last] = offsets.last_chunk()?.map(i64::from_be_bytes);
        is_rising.then(|| RunOffsets { gaps, after_last: last.wrapping_add(1), after_previous: before + 1 })
    }

    /// Adds a batch that is not a common one: a tombstone, a large batch or one with a long id. Returning `None` leaves
    /// the batch to the slow path.
    #[inline(never)]
    #[cold]
    fn add_uncommon(&mut self, view: &RunView, start: usize, size: usize, number: usize) -> Option<()> {
        if size < HEADER_LEN {
            return None;
        }
        let batch = view.get(start..start + size)?;
        let ((key_at, key_len), value) = only_record(batch)?;
        let id_at = (start + key_at + ID_IN_KEY_AT) as u16;
        let id_len = id_len(batch, key_at, key_len)? as u16;

        let (value_at, status) = match value {
            Some((at, _)) => (start + at, view[start + at + STATUS_AT]),
            // A tombstone has no status. `RelativeRecord::at` will add one, and so arrive at the code of a tombstone.
            None => (start, RecordKind::Tombstone.code() as u8 - 1),
        };
        self.singles[number] =
            Single { newest: RelativeRecord::new(start, status), id_at, id_len, value_at: value_at as u16 };

        let end = (start + size) as u16;
        self.by_size.push(size_class(size).min(CLASSES - 1), [start as u16, end]);
        match value {
            Some(_) => {
                let stored_count = usize::from(view[value_at + TOPIC_COUNT_AT]);
                self.by_topics.push(stored_count.min(CLASSES - 1), [value_at as u16, end]);
            }
            None => self.tombstones += 1,
        }
        Some(())
    }
}

/// The number of blocks, whole or partial, that the CRC of a batch covers.
#[inline(always)]
const fn size_class(size: usize) -> usize {
    (size + CRC_BLOCK - 1 - CRC_START) / CRC_BLOCK
}

/// The length of the id and the position of the value, if the batch is a common one. The lengths of its record, key and
/// value then add up to its size.
#[inline(always)]
fn common_record(
    expected: &ExpectedBytes,
    view: &RunView,
    start: usize,
    size: usize,
) -> Option<(usize, usize)> {
    // Read only the low byte of the id length. The comparison of the key prefix checks that the high byte is 0.
    let id_len = usize::from(view[start + COMMON_ID_AT - 1]);
    let id_end = start + COMMON_ID_AT + id_len;
    // For an id that ends after the batch, this wraps to an index that no table has.
    let after_id = size.wrapping_sub(COMMON_ID_AT + id_len);
    let is_common = expected.record_lengths.get(size)? == bytes(view, start + RECORD_LENGTH_AT)
        && expected.key_prefixes[id_len] == *bytes(view, start + RECORD_BODY_AT)
        && expected.value_lengths.get(after_id)? == bytes(view, id_end);
    // The value follows its length, which has two bytes if many bytes follow the id, and otherwise one.
    let has_long_length = after_id > AFTER_ID_SHORT_MAX;
    let value_at = id_end + 1 + usize::from(has_long_length);
    is_common.then_some((id_len, value_at))
}

/// The length of the id in a key that has version 0 and nothing after the id.
#[inline(always)]
pub(crate) fn id_len(bytes: &[u8], key_at: usize, key_len: usize) -> Option<usize> {
    // Read the version and the id length as one number. A version other than 0 then gives a length that is too large
    // for any key on the fast path.
    let len = u32::from_be_bytes(*bytes.get(key_at..key_at + ID_IN_KEY_AT)?.first_chunk()?) as usize;
    (len + ID_IN_KEY_AT == key_len).then_some(len)
}
