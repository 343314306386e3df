//! The cleaner's map from each key to its latest record, in bounded memory (Kafka's SkimpyOffsetMap).
//!
//! A cache line holds three slots. Each has a 128-bit keyed hash and the index of the key's latest record. The
//! collision probability is at most 2⁻¹²⁶ per pair, and each cleaner has a new hash key, so collisions cannot be
//! crafted. Kafka uses 24 bytes per entry and unkeyed MD5.
//!
//! The table uses linear probing. It grows on demand, so a small one stays in cache. Operations are queued, prefetched
//! and then applied in order. Inserts and lookups share that queue, so the caller must finish one kind before it starts
//! the other.
//!
//! A record is identified by its index, `number`. When the map finds that a record is superseded, it flags that index
//! as dead in the caller's `RecordFlags`, a bitmap of the records.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use crate::error::Error;
use crate::hash::IdHasher;
use crate::machine::cpu::{Cpu, CpuKind, loops};
use crate::machine::lines::{Line, Lines, WORDS};
use crate::machine::prefetch::{prefetch_at, prefetch_far};
use crate::threshold::Threshold;

use super::record_flags::RecordFlags;

/// A key's 128-bit hash. Its first half selects the line.
type KeyHash = [u64; 2];
/// A key's hash, and the index of its latest record plus one. A free slot has 0 there.
type KeySlot = (KeyHash, u32);
const FREE: KeySlot = ([0; 2], 0);
/// The number of slots in a cache line. A line has their hashes first, and then their record indexes.
const IN_LINE: usize = 3;
/// The 64-bit word of a line at which its record indexes start. Each word holds two of them.
const NUMBERS_AT: usize = 2 * IN_LINE;
const _: () = assert!(WORDS == NUMBERS_AT + IN_LINE.div_ceil(2));
/// Upper bound on record indexes. The flags for this many take 32 MiB.
pub(super) const RECORDS_MAX: usize = 1 << 27;
/// Operations per prefetch batch.
pub(super) const QUEUE: usize = 64;
/// The typical distance in bytes between a key and the key [`QUEUE`] records later.
const NEXT_RUN: usize = 12 << 10;
/// The cache lines of the log that are prefetched for each key.
const LINES_PER_KEY: usize = 3;
/// Initial table size.
const SLOTS_MIN: Threshold<usize> = Threshold::new(4096, &[6]);
/// The table grows at this load while memory allows, because probes get long above it.
const GROWTH_LOAD: f64 = 0.7;

/// The position and length of a key.
pub(super) type KeySpan = (usize, usize);

#[derive(Debug)]
pub(super) struct KeyMap {
    hasher: IdHasher,
    cpu: CpuKind,
    /// Memory reserved for the largest table.
    lines: Lines,
    /// The current size of the table.
    slots: usize,
    /// The number of slots that `lines` has space for.
    slots_reserved: usize,
    /// The configured limit on the slots.
    slots_max: usize,
    load_factor: f64,
    /// Key capacity at the current size.
    usable: usize,
    len: usize,
    /// Queued hashes and record indexes.
    queue: Vec<(KeyHash, usize)>,
}

impl KeyMap {
    /// Creates a map that may grow to `bytes`. Fails with [`Error::Config`] if it could not hold one key.
    pub(super) fn new(bytes: usize, load_factor: f64) -> Result<Self, Error> {
        let has_digests = true;
        let cpu = CpuKind::detect();
        let map = Self {
            hasher: IdHasher::new(has_digests, cpu),
            cpu,
            lines: Lines::default(),
            slots: 0,
            slots_reserved: 0,
            // `bytes × IN_LINE / line size`, in two terms so that the product cannot overflow.
            slots_max: bytes / size_of::<Line>() * IN_LINE
                + bytes % size_of::<Line>() * IN_LINE / size_of::<Line>(),
            load_factor,
            usable: 0,
            len: 0,
            queue: Vec::with_capacity(QUEUE),
        };
        if map.keys_in(map.slots_max) == 0 || !(0.0..=1.0).contains(&load_factor) {
            let reason = format!(
                "a key map of {bytes} bytes with load factor {load_factor} cannot hold a key; raise \
                 log.cleaner.dedupe.buffer.size and use a load factor in (0, 1]"
            );
            return Err(Error::Config { reason });
        }
        Ok(map)
    }

    /// The number of keys that a table of `slots` may hold.
    fn keys_in(&self, slots: usize) -> usize {
        // One slot stays free, so that probing terminates.
        ((slots as f64 * self.load_factor) as usize).min(slots.saturating_sub(1))
    }

    /// Empties the map and reserves memory for up to `keys_max` keys. Fails only if even a minimal table cannot be
    /// allocated.
    pub(super) fn clear(&mut self, keys_max: u64) -> io::Result<()> {
        self.release();
        let wanted = (keys_max as f64 / self.load_factor.min(GROWTH_LOAD)) as usize;
        let mut slots = wanted.saturating_add(2).min(self.slots_max);
        // `keys_max` counts offsets. If they are sparse, the table may exceed the machine's memory, so try smaller
        // ones.
        self.lines = loop {
            match Lines::zeroed(slots.div_ceil(IN_LINE)) {
                Ok(lines) => break lines,
                Err(_) if slots > SLOTS_MIN.get() => slots /= 2,
                Err(e) => return Err(e),
            }
        };
        self.slots_reserved = slots;
        self.resize(SLOTS_MIN.get());
        Ok(())
    }

    /// Sets the table's size and capacity, without moving any entry.
    fn resize(&mut self, slots: usize) {
        self.slots = slots.min(self.slots_reserved);
        self.usable = self.keys_in(self.slots);
        if self.slots < self.slots_reserved {
            self.usable = self.usable.min((self.slots as f64 * GROWTH_LOAD) as usize);
        }
    }

    #[inline(always)]
    fn lines_used(&self) -> &[Line] {
        &self.lines[..self.slots.div_ceil(IN_LINE)]
    }

    /// Empties the map and frees its memory.
    pub(super) fn release(&mut self) {
        self.lines = Lines::default();
        self.slots = 0;
        self.slots_reserved = 0;
        self.usable = 0;
        self.len = 0;
        self.queue.clear();
    }

    /// Grows the table in place, up to the reservation. A key's first line rises with its hash, so the keys keep nearly
    /// the same order.
    fn grow(&mut self, factor: usize) {
        let old_slots = self.lines_used().len() * IN_LINE;
        self.resize(factor * self.slots);
        let lines = self.lines_used();
        let added_slots = lines.len() * IN_LINE - old_slots;

        // Set aside the entries whose probes wrapped around from the end of the table. They are all before the first
        // free slot, and each is in an earlier line than the one at which its probe started.
        let mut wrapped = Vec::new();
        for at in (0..old_slots).take_while(|at| slot(lines, *at) != FREE) {
            let (hash, _) = slot(lines, at);
            if home(hash, old_slots / IN_LINE) > at / IN_LINE {
                wrapped.push((at, slot(lines, at)));
            }
        }
        wrapped.iter().for_each(|(at, _)| set(lines, *at, FREE));

        // Shift all entries to the end of the table, and then reinsert them in order. An insert never reaches an entry
        // that is still waiting: a key's slot moves by at most `added_slots`, and only earlier keys can displace it.
        for at in (0..old_slots).rev() {
            let entry = slot(lines, at);
            set(lines, at, FREE);
            set(lines, at + added_slots, entry);
        }
        for at in added_slots..added_slots + old_slots {
            let entry = slot(lines, at);
            if entry != FREE {
                set(lines, at, FREE);
                reinsert(lines, entry);
            }
        }
        for (_, entry) in wrapped {
            reinsert(lines, entry);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The CPU path used for hashing.
    pub(super) fn cpu(&self) -> CpuKind {
        self.cpu
    }

    /// Inserts a key and flags its previous record as dead. Returns `false`, changing nothing, if the map is full.
    #[inline]
    pub(super) fn put(&mut self, key: &[u8], number: usize, flags: &mut RecordFlags) -> bool {
        if self.len + self.queue.len() >= self.usable && !self.make_room(flags) {
            return false;
        }
        let is_queue_full = self.enqueue(self.hasher.two_digests_of(key), number);
        if is_queue_full {
            self.finish_puts(flags);
        }
        true
    }

    /// How many keys [`put_all`](Self::put_all) can take now, at most [`QUEUE`]. Grows the table if necessary.
    pub(super) fn room(&mut self, flags: &mut RecordFlags) -> usize {
        if self.len + self.queue.len() + QUEUE > self.usable || !self.queue.is_empty() {
            self.make_room(flags);
        }
        self.usable.saturating_sub(self.len).min(QUEUE)
    }

    /// Like [`put`](Self::put), for consecutive records from index `first` on, whose flags have been pushed. `cpu` must
    /// match [`cpu`](Self::cpu).
    #[inline(always)]
    pub(super) fn put_all(
        &mut self,
        cpu: impl Cpu,
        bytes: &[u8],
        keys: &[KeySpan],
        first: usize,
        flags: &mut RecordFlags,
    ) {
        let hashes = self.hash_all(cpu, bytes, keys);
        self.len += cpu.call(
            loops::FillKeyMap,
            #[inline(always)]
            || put(self.lines_used(), hashes.into_iter().zip(first..first + keys.len()), flags),
        );
    }

    /// Hashes up to [`QUEUE`] keys, and prefetches their slots. `cpu` must match [`cpu`](Self::cpu).
    #[inline(always)]
    pub(super) fn hash_all(&self, cpu: impl Cpu, bytes: &[u8], keys: &[KeySpan]) -> [KeyHash; QUEUE] {
        cpu.call(
            loops::HashDirtyKeys,
            #[inline(always)]
            || {
                let mut hashes = [[0; 2]; QUEUE];
                let lines = self.lines_used();
                for (hash, &(at, len)) in hashes.iter_mut().zip(keys) {
                    // Pass the bytes after the key too, so that the hasher can read past its end instead of copying it.
                    *hash = self.hasher.two_digests(cpu, &bytes[at..], len);
                    prefetch(lines, *hash);
                    // Hashing leaves the memory bus idle, so prefetch the log's next records.
                    prefetch_far(bytes, at + NEXT_RUN, LINES_PER_KEY);
                }
                hashes
            },
        )
    }

    /// Queues an operation and prefetches its line. Returns whether the queue is full.
    #[inline(always)]
    fn enqueue(&mut self, hash: KeyHash, number: usize) -> bool {
        prefetch(self.lines_used(), hash);
        self.queue.push((hash, number));
        self.queue.len() == QUEUE
    }

    /// Applies the queued inserts, and grows the table if it is nearly full. Returns whether another key fits.
    #[cold]
    fn make_room(&mut self, flags: &mut RecordFlags) -> bool {
        self.finish_puts(flags);
        if self.len + QUEUE > self.usable && self.slots < self.slots_reserved {
            // If at least 15 of 16 records so far had a new key, many more keys are likely. Grow by a large step then,
            // because each step moves every entry.
            let are_most_keys_new = self.len >= flags.len() / 16 * 15;
            let factor = if are_most_keys_new { 8 } else { 2 };
            self.grow(factor);
        }
        self.len < self.usable
    }

    /// Applies the queued inserts.
    pub(super) fn finish_puts(&mut self, flags: &mut RecordFlags) {
        self.len += put(self.lines_used(), self.queue.iter().copied(), flags);
        self.queue.clear();
    }

    /// Flags a record as dead if the map has its key.
    #[inline]
    pub(super) fn look_up(&mut self, key: &[u8], number: usize, flags: &mut RecordFlags) {
        let is_queue_full = self.enqueue(self.hasher.two_digests_of(key), number);
        if is_queue_full {
            self.finish_look_ups(flags);
        }
    }

    /// Applies the queued lookups.
    pub(super) fn finish_look_ups(&mut self, flags: &mut RecordFlags) {
        for (hash, number) in &self.queue {
            if slot(&self.lines, find(self.lines_used(), *hash)) != FREE {
                flags.kill(*number);
            }
        }
        self.queue.clear();
    }

    /// Returns the index of a key's latest record, without prefetching.
    pub(super) fn newest(&self, key: &[u8]) -> Option<usize> {
        self.newest_of(self.hasher.two_digests_of(key))
    }

    /// Like [`newest`](Self::newest), for a result of [`hash_all`](Self::hash_all).
    #[inline(always)]
    pub(super) fn newest_of(&self, hash: KeyHash) -> Option<usize> {
        number_of(slot(&self.lines, find(self.lines_used(), hash)))
    }
}

#[inline(always)]
fn prefetch(lines: &[Line], hash: KeyHash) {
    prefetch_at(lines, home(hash, lines.len()));
    // In a nearly full table, many probes reach the next line.
    prefetch_at(lines, home(hash, lines.len()) + 1);
}

/// Inserts hashes with their record indexes, and returns how many were new.
#[inline(always)]
fn put(lines: &[Line], records: impl Iterator<Item = (KeyHash, usize)>, flags: &mut RecordFlags) -> usize {
    let mut added = 0;
    for (hash, number) in records {
        let at = find(lines, hash);
        match number_of(slot(lines, at)) {
            None => added += 1,
            Some(superseded) => flags.kill(superseded),
        }
        set(lines, at, (hash, number as u32 + 1));
    }
    added
}

/// Stores an entry that is not in the table.
#[inline(always)]
fn reinsert(lines: &[Line], entry: KeySlot) {
    let (hash, _) = entry;
    set(lines, find(lines, hash), entry);
}

/// Returns the slot with this hash, or the free slot for it. It branches once per line, which predicts well.
#[inline(always)]
fn find(lines: &[Line], hash: KeyHash) -> usize {
    let mut line = home(hash, lines.len());
    loop {
        // Bit `at` is set if that slot of the line is free or has the hash.
        let ends_probe = |at: usize| {
            let (stored, number) = slot(std::slice::from_ref(&lines[line]), at);
            let is_free = number == 0;
            let is_match = (stored[0] ^ hash[0]) | (stored[1] ^ hash[1]) == 0;
            u32::from(is_free | is_match) << at
        };
        let found = ends_probe(0) | ends_probe(1) | ends_probe(2);
        if found != 0 {
            return line * IN_LINE + found.trailing_zeros() as usize;
        }
        line = if line + 1 == lines.len() { 0 } else { line + 1 };
    }
}

/// The line at which the probe for a hash starts. A larger hash never has an earlier line.
#[inline(always)]
fn home(hash: KeyHash, lines: usize) -> usize {
    ((u128::from(hash[0]) * lines as u128) >> 64) as usize
}

/// The record index in a slot, or `None` if the slot is free.
#[inline(always)]
fn number_of((_, number_plus_one): KeySlot) -> Option<usize> {
    (number_plus_one as usize).checked_sub(1)
}

/// Reads the table's slot with index `at`.
#[inline(always)]
fn slot(lines: &[Line], at: usize) -> KeySlot {
    let line = &lines[at / IN_LINE].0;
    let at = at % IN_LINE;
    let numbers = line[NUMBERS_AT + at / 2].load(Relaxed);
    ([line[2 * at].load(Relaxed), line[2 * at + 1].load(Relaxed)], (numbers >> (at % 2 * 32)) as u32)
}

/// Writes the table's slot with index `at`.
#[inline(always)]
fn set(lines: &[Line], at: usize, (hash, number): KeySlot) {
    let line = &lines[at / IN_LINE].0;
    let at = at % IN_LINE;
    line[2 * at].store(hash[0], Relaxed);
    line[2 * at + 1].store(hash[1], Relaxed);
    // Two slots share a word for their record indexes, so keep the other slot's half.
    let numbers = &line[NUMBERS_AT + at / 2];
    let shift = at % 2 * 32;
    let others = numbers.load(Relaxed) & !(u64::from(u32::MAX) << shift);
    numbers.store(others | u64::from(number) << shift, Relaxed);
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    /// Fills the map, repeating some keys, and compares it with a `HashMap`.
    fn fill(bytes: usize, load_factor: f64, keys_max: u64) -> usize {
        let mut map = KeyMap::new(bytes, load_factor).expect("a map");
        map.clear(keys_max).expect("memory");
        let mut flags = RecordFlags::default();
        let mut expected = HashMap::new();
        let mut dead = Vec::new();
        for number in 0.. {
            // Every third key is a repeat.
            let key = if number % 3 == 2 { number / 2 } else { number }.to_string();
            flags.push(false, false);
            if !map.put(key.as_bytes(), number, &mut flags) {
                break;
            }
            dead.extend(expected.insert(key, number));
        }
        map.finish_puts(&mut flags);
        assert_eq!(map.len(), expected.len());
        assert!(map.slots * size_of::<Line>() <= bytes * IN_LINE);
        for (key, number) in &expected {
            assert_eq!(map.newest(key.as_bytes()), Some(*number), "{key}");
        }
        assert_eq!(map.newest(b"none"), None);
        dead.sort_unstable();
        assert!((0..flags.len()).filter(|number| flags.is_dead(*number)).eq(dead));
        expected.len()
    }

    #[test]
    fn a_table_that_grows_loses_nothing() {
        assert_eq!(fill(64 * 3, 1.0, u64::MAX), 8);
        assert_eq!(fill(64 * 1700, 1.0, u64::MAX), 5099);
        if !cfg!(miri) {
            assert_eq!(fill(64 * 40_000, 0.9, u64::MAX), 108_000);
            assert_eq!(fill(64 * 23_334, 1.0, u64::MAX), 70_001);
            assert!((50_000..50_010).contains(&fill(64 * 40_000, 0.5, 50_000)));
        }
    }

    #[test]
    fn a_map_too_small_for_one_key_is_refused() {
        for (bytes, load_factor) in [(0, 0.9), (42, 1.0), (64, 0.3), (1 << 20, 0.0), (1 << 20, 1.1)] {
            assert!(KeyMap::new(bytes, load_factor).is_err(), "{bytes}, {load_factor}");
        }
        assert_eq!(fill(64, 1.0, 1), 2);
    }
}
