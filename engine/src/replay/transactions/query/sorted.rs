//! Copies of entries, sorted by id, for listings of millions of ids.
//!
//! Comparing ids directly costs two cache misses per comparison, and real ids share long prefixes. So the sort works in
//! rounds on groups of ids that are still tied. A round skips the common prefix of a group, copies the next seven bytes
//! of each id into an array of small items, and sorts those items.

use std::ops::Range;
use std::{fmt, io};

use memmap2::MmapMut;
use rayon::prelude::*;

use super::entry::{EntryRef, canonical};
use crate::format::transaction_log::TransactionState;
use crate::format::types::Offset;
use crate::sys::machine::prefetch::prefetch_at;

/// Size of a packed entry's header.
///
/// ```text
/// │ sort key length 4 │ id length 4 │ value length 4 │ stored bytes 4 │ offset 8 │ state 1 │ sort key │ id │ value │
/// ```
///
/// The sort key is the canonical id, in which malformed UTF-8 is replaced. If the stored id equals the sort key, the id
/// field is omitted, and its length is 0.
const HEADER: usize = STATE_AT + 1;
/// The indexes of the four 32-bit fields in that header.
const KEY_LEN_FIELD: usize = 0;
const ID_LEN_FIELD: usize = 1;
const VALUE_LEN_FIELD: usize = 2;
const STORED_BYTES_FIELD: usize = 3;
/// The positions of its other fields.
const OFFSET_AT: usize = 16;
const STATE_AT: usize = 24;
/// The number of id bytes in [`SortItem::prefix`]. Its eighth and lowest byte says how many of them the id really has.
const PREFIX: usize = 7;
/// Prefetch distance, in entries.
const AHEAD: usize = 16;
/// Size of a buffer: two huge pages.
const BUFFER_BYTES: usize = 4 << 20;
/// The first buffer is smaller, because many selections have few entries.
const FIRST_BUFFER_BYTES: usize = 64 << 10;
/// Fewer items are sorted on one thread.
const PARALLEL_ITEMS_MIN: usize = 1 << 12;

/// What is sorted in place of an entry: its current prefix, and its position in the buffers.
#[derive(Clone, Copy)]
struct SortItem {
    prefix: u64,
    buffer: u32,
    at: u32,
}

/// Entries sorted by the bytes of their ids, from [`PartitionMap::select`](crate::replay::PartitionMap::select).
///
/// Each entry takes 41 bytes of memory, plus its id and value.
#[derive(Default)]
pub struct SortedEntries {
    buffers: Vec<MmapMut>,
    /// Bytes used in the last buffer.
    used: usize,
    items: Vec<SortItem>,
}

impl SortedEntries {
    /// Number of entries.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The entries at a range of positions. Positions past the end are ignored.
    pub fn range(&self, positions: Range<usize>) -> impl Iterator<Item = EntryRef<'_>> {
        let items = self.items.get(positions.start..positions.end.min(self.len())).unwrap_or_default();
        (0..items.len()).map(|number| {
            let packed = packed(&self.buffers, items, number);
            let (key, rest) = packed[HEADER..].split_at(field(packed, KEY_LEN_FIELD));
            let (id, rest) = rest.split_at(field(packed, ID_LEN_FIELD));
            EntryRef {
                offset: Offset(i64::from_be_bytes(packed.as_chunks().0[OFFSET_AT / 8])),
                state: TransactionState::ALL[usize::from(packed[STATE_AT])],
                stored_bytes: field(packed, STORED_BYTES_FIELD) as u32,
                id: if id.is_empty() { key } else { id },
                value: &rest[..field(packed, VALUE_LEN_FIELD)],
            }
        })
    }

    /// Adds a copy of an entry, unsorted.
    pub(crate) fn push(&mut self, entry: EntryRef<'_>) -> io::Result<()> {
        let key = canonical(entry.id);
        let is_canonical = std::ptr::eq(&*key, entry.id);
        let id = if is_canonical { &[] } else { entry.id };
        let size = HEADER + key.len() + id.len() + entry.value.len();

        let fits = self.buffers.last().is_some_and(|buffer| buffer.len() - self.used >= size);
        if !fits {
            let usual_bytes = if self.is_empty() { FIRST_BUFFER_BYTES } else { BUFFER_BYTES };
            let buffer = MmapMut::map_anon(size.max(usual_bytes))?;
            // Without huge pages this only takes more page faults.
            #[cfg(not(miri))]
            let _ = buffer.advise(memmap2::Advice::HugePage);
            self.buffers.push(buffer);
            self.used = 0;
        }

        let buffer = self.buffers.len() - 1;
        self.items.push(SortItem { prefix: 0, buffer: buffer as u32, at: self.used as u32 });
        let (header, body) = self.buffers[buffer][self.used..][..size].split_at_mut(HEADER);
        let fields = [key.len() as u32, id.len() as u32, entry.value.len() as u32, entry.stored_bytes];
        header[..OFFSET_AT].copy_from_slice(fields.map(u32::to_be_bytes).as_flattened());
        header[OFFSET_AT..STATE_AT].copy_from_slice(&entry.offset.0.to_be_bytes());
        header[STATE_AT] = entry.state as u8;
        body[..key.len()].copy_from_slice(&key);
        body[key.len()..][..id.len()].copy_from_slice(id);
        body[key.len() + id.len()..].copy_from_slice(entry.value);
        self.used += size;
        Ok(())
    }

    /// Joins unsorted parts and sorts them, on `threads` threads of the caller's pool.
    pub(crate) fn sort(parts: Vec<Self>, threads: usize) -> Self {
        let mut parts = parts.into_iter();
        let mut all = parts.next().unwrap_or_default();
        for part in parts {
            let before = all.buffers.len() as u32;
            all.items
                .extend(part.items.iter().map(|item| SortItem { buffer: before + item.buffer, ..*item }));
            all.buffers.extend(part.buffers);
        }

        // Each group comes with its depth, the number of leading bytes that its ids are known to share.
        let first_depth = 0;
        let mut groups = vec![(&mut all.items[..], first_depth)];
        while !groups.is_empty() {
            let ties = map_on_callers_pool(groups, threads, |(group, depth)| {
                sort_group(&all.buffers, group, depth, threads)
            });
            groups = ties.into_iter().flatten().collect();
        }
        all
    }
}

impl fmt::Debug for SortedEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SortedEntries({})", self.len())
    }
}

/// The threads of the rayon pool that the caller runs in, or 1. The engine never starts the global pool.
pub(crate) fn callers_threads() -> usize {
    rayon::current_thread_index().map_or(1, |_| rayon::current_num_threads())
}

/// Maps `items` on the caller's rayon pool. With more than one thread, the caller runs that pool's other tasks while it
/// waits, so it must hold no lock of the engine.
pub(crate) fn map_on_callers_pool<T: Send, U: Send>(
    items: Vec<T>,
    threads: usize,
    map: impl Fn(T) -> U + Send + Sync,
) -> Vec<U> {
    match threads {
        1 => items.into_iter().map(map).collect(),
        _ => items.into_par_iter().map(map).collect(),
    }
}

/// One round for a group of ids whose first `depth` bytes are equal. Returns the groups that are still tied, each with
/// its new depth.
fn sort_group<'a>(
    buffers: &[MmapMut],
    group: &'a mut [SortItem],
    mut depth: usize,
    threads: usize,
) -> Vec<(&'a mut [SortItem], usize)> {
    // The sort key of an item, without its first `depth` bytes.
    let key_from = |items: &[SortItem], number: usize, depth: usize| {
        let packed = packed(buffers, items, number);
        &packed[HEADER + depth..HEADER + field(packed, KEY_LEN_FIELD)]
    };
    if group.is_empty() {
        return Vec::new();
    }

    // Skip the bytes that all ids of the group share.
    let mut common = key_from(group, 0, depth);
    for number in 1..group.len() {
        let key = key_from(group, number, depth);
        if !key.starts_with(common) {
            common = &common[..common.iter().zip(key).take_while(|(a, b)| a == b).count()];
        }
        if common.is_empty() {
            break;
        }
    }
    depth += common.len();

    // Give each item its next seven bytes, padded with zeros, and then the number of those bytes that are real. An id
    // that ends here thus sorts before one that continues with zeros.
    for number in 0..group.len() {
        let key = key_from(group, number, depth);
        let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
        let bytes = key.first_chunk().copied().unwrap_or_else(padded);
        group[number].prefix = (u64::from_be_bytes(bytes) & !0xff) | key.len().min(PREFIX) as u64;
    }
    sort_by_prefix(group, threads);

    depth += PREFIX;
    // Ids with the same full prefix are still tied. A few are compared directly, and more go to the next round.
    let mut ties = Vec::new();
    let is_full_prefix = |item: &SortItem| item.prefix as u8 == PREFIX as u8;
    for tie in group.chunk_by_mut(|a, b| a.prefix == b.prefix).filter(|tie| is_full_prefix(&tie[0])) {
        match tie.len() {
            1 => {}
            2..8 => tie.sort_unstable_by_key(|item| key_from(&[*item], 0, depth)),
            _ => ties.push((tie, depth)),
        }
    }
    ties
}

/// Splits at medians until each thread has a part for the standard library's branchless sort.
fn sort_by_prefix(items: &mut [SortItem], threads: usize) {
    if threads == 1 || items.len() < PARALLEL_ITEMS_MIN {
        return items.sort_unstable_by_key(|item| item.prefix);
    }
    let (low, _, high) = items.select_nth_unstable_by_key(items.len() / 2, |item| item.prefix);
    rayon::join(|| sort_by_prefix(low, threads.div_ceil(2)), || sort_by_prefix(high, threads.div_ceil(2)));
}

/// The packed bytes of item `number`, and the rest of its buffer. Also prefetches a later entry.
#[inline(always)]
fn packed<'a>(buffers: &'a [MmapMut], items: &[SortItem], number: usize) -> &'a [u8] {
    if let Some(next) = items.get(number + AHEAD) {
        // A usual entry spans about three cache lines.
        (0..3).for_each(|line| prefetch_at(&buffers[next.buffer as usize], next.at as usize + 60 * line));
    }
    &buffers[items[number].buffer as usize][items[number].at as usize..]
}

/// One of the four 32-bit fields at the start of a packed entry.
#[inline(always)]
fn field(packed: &[u8], number: usize) -> usize {
    u32::from_be_bytes(packed.as_chunks().0[number]) as usize
}
