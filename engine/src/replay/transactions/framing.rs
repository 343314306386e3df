//! The first loop of the fast path. It checks the headers, offsets and record framing of a group of batches, and sorts
//! them for the later loops.
//!
//! The common record has a length of two bytes, an id of fewer than 60 bytes and a value. Its varints are compared with
//! tables instead of being decoded.

use std::hint::black_box;

use crate::batch::{CRC_START, HEADER_LEN, LOG_OVERHEAD, SINGLE_HEADER, only_record};
use crate::machine::cpu::{BLOCK, Cpu};
use crate::machine::prefetch::prefetch_far;
use crate::replay::index::{Mark, Newest};

/// Bytes after which a group ends.
pub(super) const GROUP_BYTES: usize = 28 << 10;
/// Upper bounds for the batches and the bytes of a group.
pub(super) const BATCHES: usize = 256;
pub(super) const SPAN: usize = GROUP_BYTES + LOG_OVERHEAD + (8 << 10);
/// The mask of [`SINGLE_HEADER`], which also requires a length below 8 KiB.
const HEADER_MASK: [u8; BLOCK] = {
    let mut mask = SINGLE_HEADER.1;
    mask[8] = 0xff;
    mask[9] = 0xff;
    mask[10] = 0xe0;
    mask
};
/// Bytes before a group's first batch that the CRC may read as padding.
pub(super) const LEAD: usize = 16;
/// Common batches are smaller.
const COMMON_BYTES: usize = 32 * (CLASSES - 1) + CRC_START - 31;
/// The last class takes all larger numbers.
pub(super) const CLASSES: usize = 16;

const COMMON_ID_AT: usize = HEADER_LEN + 10;

/// Positions in a value. The topic count is compact in version 1.
pub(super) const STATUS_AT: usize = 16;
pub(super) const TOPIC_COUNT_AT: usize = 17;

/// The bytes of a group. The size is fixed and has slack, so a 16-bit position plus a few one-byte lengths needs no bounds
/// check. Lengths are checked against their batch after they were followed.
pub(super) type View = [u8; (1 << 16) + (16 << 10)];

#[inline(always)]
pub(super) fn bytes<const N: usize>(view: &[u8], at: usize) -> &[u8; N] {
    &view[at..at + N].as_chunks().0[0]
}

/// Prefetches the next group into the L2 cache, a little in every turn of the four main loops. In ascending order, this is a
/// sixth faster than prefetching at a distance from each batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ahead {
    at: usize,
    step: usize,
}

impl Ahead {
    /// For batches of about `size` bytes. The loop over the CRCs takes more steps for those that need them.
    pub(super) fn new(size: usize) -> Self {
        Self { at: GROUP_BYTES + (4 << 10), step: size.div_ceil(4).min(BLOCK) }
    }

    #[inline(always)]
    pub(super) fn step(&mut self, view: &View) {
        prefetch_far(view, self.at, 1);
        self.at += self.step;
    }
}

/// Where the fields of a batch are in its [`View`].
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub(super) struct Single {
    /// The start of the batch and its status, as [`Newest::relative`] packs them.
    pub(super) newest: u32,
    pub(super) id_at: u16,
    pub(super) id_len: u16,
    /// The start of the batch for a tombstone.
    pub(super) value_at: u16,
}

/// Two positions in a [`View`].
pub(super) type Span = [u16; 2];

/// Up to [`BATCHES`] spans in each of [`CLASSES`] lists. A loop over one list has predictable branches.
#[derive(Debug)]
pub(super) struct Classes {
    /// The positions in `items` after each list.
    ends: [u32; CLASSES],
    items: [Span; CLASSES * BATCHES * 2],
}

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
    fn push(&mut self, class: usize, item: Span) {
        let end = &mut self.ends[class % CLASSES];
        let at = *end;
        *end = at + 1;
        self.items[at as usize % self.items.len()] = item;
    }

    /// The lists that are not empty, with their classes.
    #[inline(always)]
    pub(super) fn lists(&self) -> impl Iterator<Item = (usize, &[Span])> {
        let is_used = |class: usize| u32::from(self.ends[class] != (class * Self::STRIDE) as u32);
        let mut used = (0..CLASSES).fold(0, |used, class| used | is_used(class) << class);
        std::iter::from_fn(move || {
            let class = used.trailing_zeros() as usize;
            let list = &self.items[class * Self::STRIDE..*self.ends.get(class)? as usize];
            used &= used - 1;
            Some((class, list))
        })
    }
}

/// The batches of a group.
#[derive(Debug)]
pub(super) struct Batches {
    singles: [Single; BATCHES],
    /// One more before them is the offset before the first permitted one.
    offsets: [[u8; 8]; BATCHES + 1],
    len: usize,
    /// Their starts and ends, by the number of 32-byte blocks under the CRC.
    pub(super) by_size: Classes,
    /// The starts of their values and their ends, by the byte at [`TOPIC_COUNT_AT`].
    pub(super) by_topics: Classes,
    pub(super) tombstones: u64,
}

impl Default for Batches {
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

/// The expected bytes of common records.
struct Expected {
    /// By batch size: the record length, and then as many zeros as fit.
    record_lengths: [[u8; 4]; COMMON_BYTES],
    /// By id length: zero attributes and deltas, the key length, key version 0 and the id length.
    key_prefixes: [[u8; 8]; 256],
    /// By the bytes after the id: the value length. If that has one byte, the first byte of the version follows. With fewer
    /// than two bytes, the value starts after the batch ends, which its validation finds.
    value_lengths: [[u8; 2]; COMMON_BYTES],
}

/// The varint of a length below 8,192, padded with a zero, and its width.
const fn varint(len: usize) -> ([u8; 2], usize) {
    if len < 64 { ([2 * len as u8, 0], 1) } else { ([(2 * len) as u8 | 0x80, (len >> 6) as u8], 2) }
}

static EXPECTED: Expected = {
    // No record has these lengths or keys, because the key prefix ends with its index and starts in the record length.
    let mut all =
        Expected { record_lengths: [[0xff; 4]; _], key_prefixes: [[0; 8]; _], value_lengths: [[0; 2]; _] };
    let mut n = 0;
    while n < COMMON_BYTES {
        if let ([key_length, _], 1) = varint(n + 4) {
            all.key_prefixes[n] = [0, 0, 0, key_length, 0, 0, 0, n as u8];
        }
        let ([first, second], width) = varint(n);
        let length = HEADER_LEN + 2 + n;
        if width == 2 && length < COMMON_BYTES {
            all.record_lengths[length] = [first, second, 0, 0];
        }
        // The header count follows the value.
        if width + n + 1 < COMMON_BYTES {
            all.value_lengths[width + n + 1] = [first, second];
        }
        n += 1;
    }
    // The varint grows at 64, so 63 bytes end there only with a padded one, which is valid.
    all.value_lengths[66] = [(2 * 63) | 0x80, 0];
    all
};

impl Batches {
    #[inline(always)]
    pub(super) fn singles(&self) -> &[Single] {
        &self.singles[..self.len]
    }

    /// Finds the batches from [`LEAD`] on that start before `until`, end within `len` bytes, and have valid headers and
    /// well-formed records. Returns the position after them. The header counts are checked with the values.
    #[inline(always)]
    pub(super) fn find(
        &mut self,
        cpu: impl Cpu,
        view: &View,
        until: usize,
        len: usize,
        mut ahead: Ahead,
    ) -> (usize, Ahead) {
        self.by_size.clear();
        self.by_topics.clear();
        self.tombstones = 0;
        // Otherwise the address is computed again for each use.
        let expected = black_box(&EXPECTED);
        let mut start = LEAD;
        let mut count = 0;
        let until = until.min(GROUP_BYTES);
        while count < BATCHES && start < until {
            ahead.step(view);
            let size = LOG_OVERHEAD + usize::from(u16::from_be_bytes(*bytes(view, start + 10)));
            let end = start + size;
            if end > len || !cpu.is_like(bytes(view, start), &SINGLE_HEADER.0, &HEADER_MASK) {
                break;
            }
            self.offsets[count + 1] = *bytes(view, start);
            if let Some((id_len, value_at)) = common_record(expected, view, start, size)
                && let stored_count @ ..CLASSES = usize::from(view[value_at + TOPIC_COUNT_AT])
            {
                let single = &mut self.singles[count];
                single.id_at = (start + COMMON_ID_AT) as u16;
                single.id_len = id_len as u16;
                single.value_at = value_at as u16;
                single.newest = Newest::relative(start, view[value_at + STATUS_AT]);
                self.by_topics.push(stored_count, [value_at as u16, end as u16]);
                self.by_size.push(size_class(size), [start as u16, end as u16]);
            } else if self.any_record(view, start, size, count).is_none() {
                break;
            }
            start = end;
            count += 1;
        }
        self.len = count;
        (start, ahead)
    }

    /// The number of gaps from `first_offset` on, and the offsets after the last two batches. `None` unless the offsets rise.
    #[inline(always)]
    pub(super) fn gaps(&mut self, first_offset: i64) -> Option<(u64, [i64; 2])> {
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
        is_rising.then(|| (gaps, [last.wrapping_add(1), before + 1]))
    }

    /// Adds a tombstone, a large batch or one with a long id. `None` leaves it to the slow path.
    #[inline(never)]
    #[cold]
    fn any_record(&mut self, view: &View, start: usize, size: usize, number: usize) -> Option<()> {
        let batch = view.get(start..start + size).filter(|_| size >= HEADER_LEN)?;
        let ((key_at, key_len), value) = only_record(batch)?;
        let id_at = (start + key_at + 4) as u16;
        let id_len = id_len(batch, key_at, key_len)? as u16;
        let (value_at, status) = match value {
            Some((at, _)) => (start + at, view[start + at + STATUS_AT]),
            None => (start, Mark::Tombstone.code() as u8 - 1),
        };
        self.singles[number] =
            Single { newest: Newest::relative(start, status), id_at, id_len, value_at: value_at as u16 };
        let span = [start as u16, (start + size) as u16];
        self.by_size.push(size_class(size).min(CLASSES - 1), span);
        match value {
            Some(_) => {
                let stored_count = usize::from(view[value_at + TOPIC_COUNT_AT]);
                self.by_topics.push(stored_count.min(CLASSES - 1), [value_at as u16, span[1]]);
            }
            None => self.tombstones += 1,
        }
        Some(())
    }
}

#[inline(always)]
fn size_class(size: usize) -> usize {
    (size + 31 - CRC_START) / 32
}

/// The length of the id, and the position of the value.
#[inline(always)]
fn common_record(expected: &Expected, view: &View, start: usize, size: usize) -> Option<(usize, usize)> {
    let id_len = usize::from(view[start + COMMON_ID_AT - 1]);
    let id_end = start + COMMON_ID_AT + id_len;
    let after_id = size.wrapping_sub(COMMON_ID_AT + id_len);
    let is_common = expected.record_lengths.get(size)? == bytes(view, start + HEADER_LEN)
        && expected.key_prefixes[id_len] == *bytes(view, start + HEADER_LEN + 2)
        && expected.value_lengths.get(after_id)? == bytes(view, id_end);
    is_common.then_some((id_len, id_end + 1 + usize::from(after_id > 65)))
}

/// The length of the id in a key that has version 0 and nothing after the id.
#[inline(always)]
pub(super) fn id_len(bytes: &[u8], key_at: usize, key_len: usize) -> Option<usize> {
    let len = u32::from_be_bytes(*bytes.get(key_at..key_at + 4)?.first_chunk()?) as usize;
    (len + 4 == key_len).then_some(len)
}
