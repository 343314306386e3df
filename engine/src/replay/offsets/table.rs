//! A hash table from record keys to their newest values and tombstones.
//!
//! A bucket is a cache line of eight slots, each with 32 hash bits and the position of an entry. An entry is a header,
//! the key and space for the value, aligned to a cache line. An update of a typical key touches one bucket and two
//! lines, all prefetched.

use std::io;
use std::sync::atomic::Ordering;

use crate::machine::cpu::{BLOCK, Cpu, Work};
use crate::machine::lines::{Lines, WORDS};
use crate::machine::pages::Pages;
use crate::machine::prefetch::{prefetch_at, prefetch_for_write};
use crate::types::Offset;

/// Positions in an entry's header. The first three are log offsets plus one, or 0 for none.
const COMMITTED: usize = 0;
const UNCOMMITTED: usize = 8;
const DELETED: usize = 16;
/// These are 32-bit numbers.
const VALUES: usize = 24;
const KEY_LEN: usize = 28;
const VALUE_LEN: usize = KEY_LEN + 4;
/// The size of the entry in lines.
const LINES: usize = 36;
const HEADER: usize = 40;

/// The key length of an entry that outgrew its space and was copied. No key is empty.
const MOVED: u32 = 0;
/// The table doubles at this many keys for each bucket.
const KEYS_PER_BUCKET: usize = 5;
/// Updates whose cache misses overlap.
const GROUP: usize = 16;
/// The size of a view of an entry or record, in which one-byte lengths need no bounds checks.
const VIEW: usize = 1024;

/// What a record does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// A plain or committed value.
    Commit,
    /// An aborted value, or one whose marker has not been found. It is only counted.
    Uncommitted,
    /// A value that was applied as uncommitted, and has now been committed.
    LateCommit,
    Delete,
    /// Moved to its open transaction, and not to be applied now.
    Held,
}

/// A record. Its value starts `gap` bytes after its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Update {
    pub(super) hash: u64,
    pub(super) offset: Offset,
    pub(super) key_at: u32,
    pub(super) key_len: u32,
    pub(super) value_len: u32,
    pub(super) gap: u8,
    /// Whether it is in the copied bytes and not in the window.
    pub(super) is_copied: bool,
    pub(super) effect: Effect,
}

/// The window and the copied bytes.
pub(super) type Buffers<'a> = [&'a [u8]; 2];

impl Update {
    /// A placeholder.
    pub(super) const NONE: Self = Self {
        hash: 0,
        offset: Offset(0),
        key_at: 0,
        key_len: 0,
        value_len: 0,
        gap: 0,
        is_copied: false,
        effect: Effect::Commit,
    };

    /// The bytes from the key to the end of its buffer.
    #[inline(always)]
    fn bytes<'a>(&self, buffers: &Buffers<'a>) -> &'a [u8] {
        &buffers[usize::from(self.is_copied)][self.key_at as usize..]
    }

    #[inline(always)]
    pub(super) fn key<'a>(&self, buffers: &Buffers<'a>) -> &'a [u8] {
        &self.bytes(buffers)[..self.key_len as usize]
    }

    /// The position after the value.
    pub(super) fn end(&self) -> usize {
        self.key_at as usize + self.key_len as usize + usize::from(self.gap) + self.value_len as usize
    }

    pub(super) fn value<'a>(&self, buffers: &Buffers<'a>) -> &'a [u8] {
        &self.bytes(buffers)[self.key_len as usize + usize::from(self.gap)..][..self.value_len as usize]
    }
}

/// The bytes from the start of an entry.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a>(&'a [u8]);

impl<'a> Entry<'a> {
    #[inline(always)]
    fn number(self, at: usize) -> usize {
        u32::from_be_bytes(self.0[at..at + 4].as_chunks().0[0]) as usize
    }

    #[inline(always)]
    fn word(self, at: usize) -> u64 {
        u64::from_be_bytes(self.0[at..at + 8].as_chunks().0[0])
    }

    fn offset(self, at: usize) -> Option<Offset> {
        self.word(at).checked_sub(1).map(|offset| Offset(offset.cast_signed()))
    }

    pub(super) fn key(self) -> &'a [u8] {
        &self.0[HEADER..][..self.number(KEY_LEN)]
    }

    /// The committed value with its log offset, unless a tombstone follows it.
    pub(super) fn live(self) -> Option<(Offset, &'a [u8])> {
        let offset = self.offset(COMMITTED).filter(|_| self.word(COMMITTED) > self.word(DELETED))?;
        Some((offset, &self.0[HEADER + self.number(KEY_LEN)..][..self.number(VALUE_LEN)]))
    }

    /// The log offset of the last tombstone.
    pub(super) fn deleted(self) -> Option<Offset> {
        self.offset(DELETED)
    }

    /// The log offset of the last value, whether or not it was committed.
    pub(super) fn written(self) -> Option<Offset> {
        self.offset(COMMITTED).max(self.offset(UNCOMMITTED))
    }

    /// How many values the log has.
    pub(super) fn values(self) -> u64 {
        self.number(VALUES) as u64
    }
}

#[inline(always)]
fn set_number(entry: &mut [u8], at: usize, number: u32) {
    entry[at..at + 4].copy_from_slice(&number.to_be_bytes());
}

/// Raises a log offset in a header, and returns whether it was lower.
#[inline(always)]
fn raise(entry: &mut [u8], at: usize, offset: Offset) -> bool {
    let rank = offset.0.cast_unsigned() + 1;
    let is_higher = rank > Entry(entry).word(at);
    if is_higher {
        entry[at..at + 8].copy_from_slice(&rank.to_be_bytes());
    }
    is_higher
}

/// Applies an update to the entry of its key, which has space for the value.
fn update_entry(entry: &mut [u8], update: &Update, buffers: &Buffers<'_>) {
    if matches!(update.effect, Effect::Commit | Effect::Uncommitted) {
        set_number(entry, VALUES, (Entry(entry).number(VALUES) as u32).saturating_add(1));
    }
    match update.effect {
        Effect::Commit | Effect::LateCommit => {
            if raise(entry, COMMITTED, update.offset) {
                set_number(entry, VALUE_LEN, update.value_len);
                let value = update.value(buffers);
                entry[HEADER + update.key_len as usize..][..value.len()].copy_from_slice(value);
            }
        }
        Effect::Uncommitted => _ = raise(entry, UNCOMMITTED, update.offset),
        Effect::Held => {}
        Effect::Delete => _ = raise(entry, DELETED, update.offset),
    }
}

/// The hash bits of a slot, which also determine its bucket. Never 0.
#[inline(always)]
fn tag(hash: u64) -> u32 {
    (hash >> 32) as u32 | 1
}

#[inline(always)]
fn bucket(tag: u32, buckets: usize) -> usize {
    ((u64::from(tag) * buckets as u64) >> 32) as usize
}

#[inline(always)]
fn position(slot: u64) -> usize {
    (slot >> 32) as usize * BLOCK
}

/// The keys of a partition, or of a share of its hash values.
#[derive(Debug)]
pub(super) struct Table {
    buckets: Lines,
    entries: Pages,
    /// Bytes of `entries` in use.
    used: usize,
    len: usize,
}

impl Table {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { buckets: Lines::zeroed(64)?, entries: Pages::zeroed(64 << 10)?, used: 0, len: 0 })
    }

    /// The number of keys, deleted ones included.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Memory in use.
    pub(super) fn bytes(&self) -> usize {
        self.buckets.bytes() + self.used
    }

    pub(super) fn get(&self, hash: u64, key: &[u8]) -> Option<Entry<'_>> {
        let (_, found) = self.find(tag(hash), |at| Entry(&self.entries[at..]).key() == key);
        Some(Entry(&self.entries[found?..]))
    }

    /// All entries, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = Entry<'_>> {
        let mut rest = &self.entries[..self.used];
        let next = move || rest.split_off(..(!rest.is_empty()).then(|| Entry(rest).number(LINES))? * BLOCK);
        std::iter::from_fn(next).map(Entry).filter(|entry| entry.number(KEY_LEN) != MOVED as usize)
    }

    /// The number of a key's slot and the position of its entry, or the number of the first free slot.
    fn find(&self, tag: u32, is_key: impl Fn(usize) -> bool) -> (usize, Option<usize>) {
        let slots = self.buckets.flat();
        let mut number = bucket(tag, self.buckets.len()) * WORDS;
        loop {
            match slots[number].load(Ordering::Relaxed) {
                0 => return (number, None),
                slot if slot as u32 == tag && is_key(position(slot)) => {
                    return (number, Some(position(slot)));
                }
                _ => number = (number + 1) & (slots.len() - 1),
            }
        }
    }

    /// Applies any update: adds its key, or moves an entry that is too small.
    #[inline(never)]
    fn apply_one(&mut self, update: &Update, buffers: &Buffers<'_>) -> io::Result<()> {
        if self.len >= KEYS_PER_BUCKET * self.buckets.len() {
            self.grow()?;
        }
        let key = update.key(buffers);
        let tag = tag(update.hash);
        let (slot, found) = self.find(tag, |at| Entry(&self.entries[at..]).key() == key);
        let size = found.map_or(0, |at| Entry(&self.entries[at..]).number(LINES) * BLOCK);
        let needed = HEADER + key.len() + update.value_len as usize;
        let mut at = found.unwrap_or_default();
        if needed > size {
            // Growing by half bounds the space of all abandoned copies to twice the entry's.
            let lines = needed.max(size + size / 2).div_ceil(BLOCK);
            let new = self.allocate(lines)?;
            if found.is_some() {
                self.entries.copy_within(at..at + size, new);
                set_number(&mut self.entries[at..], KEY_LEN, MOVED);
            } else {
                set_number(&mut self.entries[new..], KEY_LEN, update.key_len);
                self.entries[new + HEADER..][..key.len()].copy_from_slice(key);
                self.len += 1;
            }
            at = new;
            set_number(&mut self.entries[at..], LINES, lines as u32);
            self.buckets.flat()[slot].store(((at / BLOCK) as u64) << 32 | u64::from(tag), Ordering::Relaxed);
        }
        update_entry(&mut self.entries[at..], update, buffers);
        Ok(())
    }

    /// Returns the position of new, zeroed lines.
    fn allocate(&mut self, lines: usize) -> io::Result<usize> {
        let end = self.used + lines * BLOCK;
        u32::try_from(end / BLOCK).map_err(|_| io::ErrorKind::OutOfMemory)?;
        if end + VIEW > self.entries.len() {
            self.entries.grow((end + VIEW).next_power_of_two())?;
        }
        Ok(std::mem::replace(&mut self.used, end))
    }

    fn grow(&mut self) -> io::Result<()> {
        let larger = Lines::populated(2 * self.buckets.len())?;
        let old = std::mem::replace(&mut self.buckets, larger);
        for slot in old.flat().iter().map(|slot| slot.load(Ordering::Relaxed)).filter(|slot| *slot != 0) {
            self.buckets.flat()[self.find(slot as u32, |_| false).0].store(slot, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Applies updates to a table, in any order.
pub(super) struct Apply<'a> {
    pub(super) table: &'a mut Table,
    pub(super) updates: &'a [Update],
    pub(super) buffers: Buffers<'a>,
}

impl Work for Apply<'_> {
    type Output = io::Result<()>;

    /// Works on three groups at a time, so that their cache misses overlap. It prefetches the buckets of the third. For the
    /// second, it guesses each entry from the hash bits in its first bucket, and prefetches it. It updates the entries of
    /// the first, and leaves wrong guesses and unusual updates to [`Table::apply_one`].
    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> io::Result<()> {
        let Self { table, updates, buffers } = self;
        let group = |number: usize| updates.chunks(GROUP).nth(number).unwrap_or_default();
        let mut guesses = [[0; GROUP]; 2];
        for number in 0..updates.len().div_ceil(GROUP) + 2 {
            let buckets = &mut table.buckets[..];
            let entries = &mut table.entries[..];
            for update in group(number) {
                prefetch_at(buckets, bucket(tag(update.hash), buckets.len()));
            }
            let Some(second) = number.checked_sub(1) else { continue };
            for (update, guess) in group(second).iter().zip(&mut guesses[second % 2]) {
                let slots = buckets[bucket(tag(update.hash), buckets.len())].words();
                let (equal, _) = cpu.probe(slots, u32::MAX, tag(update.hash));
                *guess = slots[equal.trailing_zeros() as usize % WORDS];
                prefetch_for_write(entries, position(*guess));
                prefetch_for_write(entries, position(*guess) + BLOCK);
            }
            let Some(first) = number.checked_sub(2) else { continue };
            let mut left = 0_u32;
            for (index, (update, &guess)) in group(first).iter().zip(&guesses[first % 2]).enumerate() {
                if overwrite(cpu, entries, position(guess), update, &buffers).is_none() {
                    left |= 1 << index;
                }
            }
            while left != 0 {
                table.apply_one(&group(first)[left.trailing_zeros() as usize], &buffers)?;
                left &= left - 1;
            }
        }
        Ok(())
    }
}

/// [`update_entry`] for the common case: a commit whose key is that of the entry at `at`, and whose key and value are
/// short and have the lengths of the entry's. Otherwise it changes nothing and returns `None`.
#[inline(always)]
fn overwrite(
    cpu: impl Cpu,
    entries: &mut [u8],
    at: usize,
    update: &Update,
    buffers: &Buffers<'_>,
) -> Option<()> {
    let entry: &mut [u8; VIEW] = entries.get_mut(at..at + VIEW)?.first_chunk_mut()?;
    let from = update.key_at as usize;
    let record: &[u8; VIEW] = buffers[usize::from(update.is_copied)].get(from..from + VIEW)?.first_chunk()?;
    let lengths = u64::from(update.key_len) << 32 | u64::from(update.value_len);
    let key_len = usize::from(update.key_len as u8);
    let len = usize::from(update.value_len as u8);
    if update.effect != Effect::Commit
        || Entry(entry).word(KEY_LEN) != lengths
        || lengths & !0xff_0000_00ff != 0
        || !cpu.is_same_start(&entry[HEADER..], record, key_len)
    {
        return None;
    }
    let values = (Entry(entry).number(VALUES) as u32).checked_add(1)?;
    set_number(entry, VALUES, values);
    if raise(entry, COMMITTED, update.offset) {
        let to = &mut entry[HEADER + key_len..];
        let from = &record[key_len + usize::from(update.gap)..];
        match len {
            32..=64 => copy_ends::<32>(to, from, len),
            16..32 => copy_ends::<16>(to, from, len),
            _ => to[..len].copy_from_slice(&from[..len]),
        }
    }
    Some(())
}

/// Copies `N` to `2 * N` bytes with two overlapping moves, which is faster than a call.
#[inline(always)]
fn copy_ends<const N: usize>(to: &mut [u8], from: &[u8], len: usize) {
    to[..N].copy_from_slice(&from[..N]);
    to[len - N..][..N].copy_from_slice(&from[len - N..][..N]);
}
