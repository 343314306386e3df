//! The cleaner's map from each key to its latest record, in bounded memory (Kafka's SkimpyOffsetMap).
//!
//! A cache line holds three slots. Each has a 128-bit keyed hash and the index of the key's latest record. The
//! collision probability is at most 2⁻¹²⁶ per pair, and each cleaner has a new hash key, so collisions cannot be
//! crafted. Kafka uses 24 bytes per entry and unkeyed MD5.
//!
//! The table uses linear probing. It grows on demand, so a small one stays in cache. Keys arrive in slices, so that their
//! lines can be prefetched.
//!
//! A record is identified by its index, `number`. When the map finds that a record is superseded, it flags that index
//! as dead in the caller's `RecordFlags`, a bitmap of the records.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use crate::format::error::Error;
use crate::sys::machine::lines::{Line, Lines, WORDS};
use crate::sys::machine::prefetch::prefetch_at;
use crate::sys::threshold::Threshold;

use super::record_flags::{KeyHash, RecordFlags, ScannedRecord};

/// A key's hash, and the index of its latest record plus one. A free slot has 0 there.
type KeySlot = (KeyHash, u32);
const FREE: KeySlot = ([0; 2], 0);
/// The number of slots in a cache line. A line has their hashes first, and then their record indexes.
const IN_LINE: usize = 3;
/// The 64-bit word of a line at which its record indexes start. Each word holds two of them.
const NUMBERS_AT: usize = 2 * IN_LINE;
const _: () = assert!(WORDS == NUMBERS_AT + IN_LINE.div_ceil(2));
/// Upper bound on record indexes. The flags for this many take 32 MiB.
const RECORDS_MAX: usize = 1 << 27;
/// Prefetch distance in keys.
const AHEAD: usize = 16;
/// The keys that are inserted together, and that are looked up together.
const PUTS: usize = 256;
const LOOK_UPS: usize = 128;
/// The table grows once it has less space than for this many keys.
const ROOM_MIN: usize = 64;
/// The keys for each word of the filter. It lets about one absent key in twenty pass.
const KEYS_PER_FILTER_WORD: usize = 8;
/// Initial table size.
const SLOTS_MIN: Threshold<usize> = Threshold::new(4096, &[6]);
/// The table grows at this load while memory allows, because probes get long above it.
const GROWTH_LOAD: f64 = 0.7;

#[derive(Debug)]
pub(super) struct KeyMap {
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
    /// A Bloom filter of the keys, with two bits for each in one word. Most keys of a clean part are not in the table,
    /// and such a search reads several lines of it. Empty until [`prepare_look_ups`](Self::prepare_look_ups).
    filter: Vec<u64>,
}

impl KeyMap {
    /// Creates a map that may grow to `bytes`. Fails with [`Error::Config`] if it could not hold one key.
    pub(super) fn new(bytes: usize, load_factor: f64) -> Result<Self, Error> {
        let map = Self {
            lines: Lines::default(),
            slots: 0,
            slots_reserved: 0,
            // `bytes × IN_LINE / line size`, in two terms so that the product cannot overflow.
            slots_max: bytes / size_of::<Line>() * IN_LINE
                + bytes % size_of::<Line>() * IN_LINE / size_of::<Line>(),
            load_factor,
            usable: 0,
            len: 0,
            filter: Vec::new(),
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

    /// The most keys that the map can hold.
    pub(super) fn capacity(&self) -> usize {
        self.keys_in(self.slots_max).min(RECORDS_MAX)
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
        self.filter = Vec::new();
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

    /// Inserts the keys of consecutive records, from number `first` on, and flags each key's previous record as dead.
    /// Returns how many records it has taken before the map was full.
    pub(super) fn put_all(
        &mut self,
        records: &[ScannedRecord],
        first: usize,
        flags: &mut RecordFlags,
    ) -> usize {
        let records = &records[..records.len().min(RECORDS_MAX.saturating_sub(first))];
        records.iter().take(AHEAD).for_each(|record| prefetch(self.lines_used(), record.hash));
        let mut taken = 0;
        while let Some(next) = records.get(taken) {
            self.make_room(first + taken);
            // A record without a key needs no slot.
            let room = (self.usable - self.len).max(usize::from(!next.has_key));
            if room == 0 {
                break;
            }

            let fitting = &records[taken..records.len().min(taken + room.min(PUTS))];
            self.put_some(fitting, &records[taken..], first + taken, flags);
            taken += fitting.len();
        }
        taken
    }

    /// Inserts up to [`PUTS`] records, for which there is room. `upcoming` starts with them, and is for prefetching.
    #[inline(never)]
    fn put_some(
        &mut self,
        records: &[ScannedRecord],
        upcoming: &[ScannedRecord],
        first: usize,
        flags: &mut RecordFlags,
    ) {
        let lines = self.lines_used();
        // Flagging each record at once would make the next search wait for this one, so collect them first.
        let mut superseded = [0; PUTS];
        let mut superseded_count = 0;
        let mut keys = 0;
        for (index, record) in records.iter().enumerate() {
            if let Some(upcoming) = upcoming.get(index + AHEAD) {
                prefetch(lines, upcoming.hash);
            }
            if record.has_key {
                let (line, at) = find(lines, record.hash);
                let (_, previous) = slot_in(line, at);
                set_in(line, at, (record.hash, (first + index) as u32 + 1));
                superseded[superseded_count % PUTS] = previous;
                superseded_count += usize::from(previous != 0);
                keys += 1;
            }
        }
        superseded[..superseded_count]
            .iter()
            .for_each(|number_plus_one| flags.kill(*number_plus_one as usize - 1));
        self.len += keys - superseded_count;
    }

    /// Grows the table if it is nearly full. `records` is the number of records so far.
    fn make_room(&mut self, records: usize) {
        if self.len + ROOM_MIN > self.usable && self.slots < self.slots_reserved {
            // If at least 15 of 16 records so far had a new key, many more keys are likely. Grow by a large step then,
            // because each step moves every entry.
            let are_most_keys_new = self.len >= records / 16 * 15;
            let factor = if are_most_keys_new { 8 } else { 4 };
            self.grow(factor);
        }
    }

    /// Speeds up the lookups that follow. No key may be inserted afterwards.
    pub(super) fn prepare_look_ups(&mut self) {
        let mut filter = vec![0; self.len / KEYS_PER_FILTER_WORD + 1];
        for (hash, _) in self.entries() {
            let word = home(hash, filter.len());
            filter[word] |= filter_bits(hash);
        }
        self.filter = filter;
    }

    /// Flags each of `records`, which have the numbers from 0 on, as dead if the map has its key.
    pub(super) fn look_up_all(&self, records: &[ScannedRecord], flags: &mut RecordFlags) {
        let lines = self.lines_used();
        let may_have = |hash| {
            let word = self.filter.get(home(hash, self.filter.len()));
            word.is_none_or(|word| word & filter_bits(hash) == filter_bits(hash))
        };

        for (block, first) in records.chunks(LOOK_UPS).zip((0..).step_by(LOOK_UPS)) {
            // Collect the candidates without a branch, which could not be predicted.
            let mut candidates = [0; LOOK_UPS];
            let mut count = 0;
            for (index, record) in block.iter().enumerate() {
                candidates[count % LOOK_UPS] = index;
                count += usize::from(record.has_key & may_have(record.hash));
            }

            candidates[..count].iter().for_each(|index| prefetch(lines, block[*index].hash));
            for index in &candidates[..count] {
                if latest(lines, block[*index].hash).is_some() {
                    flags.kill(first + index);
                }
            }
        }
    }

    /// Checks the result of [`look_up_all`](Self::look_up_all) by plain lookups: the map must have each dead key.
    pub(super) fn supersedes_all_dead(&self, records: &[ScannedRecord], flags: &RecordFlags) -> bool {
        let lines = self.lines_used();
        flags
            .dead_numbers()
            .all(|number| !records[number].has_key || latest(lines, records[number].hash).is_some())
    }

    /// The number of each key's latest record, in no particular order.
    pub(super) fn latest_numbers(&self) -> impl Iterator<Item = usize> {
        self.entries().filter_map(number_of)
    }

    fn entries(&self) -> impl Iterator<Item = KeySlot> {
        let lines = self.lines_used().iter();
        let slots = lines.flat_map(|line| std::array::from_fn::<_, IN_LINE, _>(|at| slot_in(line, at)));
        slots.filter(|entry| number_of(*entry).is_some())
    }
}

/// A key's two bits in its word of the filter.
#[inline(always)]
fn filter_bits(hash: KeyHash) -> u64 {
    1 << (hash[1] % 64) | 1 << (hash[1] / 64 % 64)
}

#[inline(always)]
fn prefetch(lines: &[Line], hash: KeyHash) {
    prefetch_at(lines, home(hash, lines.len()));
    // In a nearly full table, many probes reach the next line.
    prefetch_at(lines, home(hash, lines.len()) + 1);
}

/// Stores an entry that is not in the table.
#[inline(always)]
fn reinsert(lines: &[Line], entry: KeySlot) {
    let (hash, _) = entry;
    let (line, at) = find(lines, hash);
    set_in(line, at, entry);
}

/// The number of the latest record with a key.
#[inline(always)]
fn latest(lines: &[Line], hash: KeyHash) -> Option<usize> {
    let (line, at) = find(lines, hash);
    number_of(slot_in(line, at))
}

/// Returns the line and the slot in it that has this hash, or is free for it. It branches once per line, which predicts
/// well.
#[inline(always)]
fn find(lines: &[Line], hash: KeyHash) -> (&Line, usize) {
    let mut line = home(hash, lines.len());
    loop {
        // Bit `at` is set if that slot of the line is free or has the hash.
        let ends_probe = |at: usize| {
            let (stored, number) = slot_in(&lines[line], at);
            let is_free = number == 0;
            let is_match = (stored[0] ^ hash[0]) | (stored[1] ^ hash[1]) == 0;
            u32::from(is_free | is_match) << at
        };
        let found = ends_probe(0) | ends_probe(1) | ends_probe(2);
        if found != 0 {
            return (&lines[line], (found.trailing_zeros() as usize).min(IN_LINE - 1));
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
    slot_in(&lines[at / IN_LINE], at % IN_LINE)
}

#[inline(always)]
fn slot_in(Line(line): &Line, at: usize) -> KeySlot {
    let numbers = line[NUMBERS_AT + at / 2].load(Relaxed);
    ([line[2 * at].load(Relaxed), line[2 * at + 1].load(Relaxed)], (numbers >> (at % 2 * 32)) as u32)
}

/// Writes the table's slot with index `at`.
#[inline(always)]
fn set(lines: &[Line], at: usize, entry: KeySlot) {
    set_in(&lines[at / IN_LINE], at % IN_LINE, entry);
}

#[inline(always)]
fn set_in(Line(line): &Line, at: usize, (hash, number): KeySlot) {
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
    use crate::format::types::Offset;
    use crate::sys::hash::IdHasher;
    use crate::sys::machine::cpu::CpuKind;

    /// Fills the map, repeating some keys, and compares it with a `HashMap`.
    fn fill(bytes: usize, load_factor: f64, keys_max: u64) -> usize {
        let mut map = KeyMap::new(bytes, load_factor).expect("a map");
        map.clear(keys_max).expect("memory");
        let hasher = IdHasher::new(true, CpuKind::detect());
        let mut flags = RecordFlags::default();
        let mut expected = HashMap::new();
        let mut dead = Vec::new();
        for number in 0.. {
            // Every third key is a repeat.
            let key = if number % 3 == 2 { number / 2 } else { number }.to_string();
            let hash = hasher.two_digests_of(key.as_bytes());
            let record = [ScannedRecord {
                hash,
                offset: Offset(0),
                single_size: 0,
                has_key: true,
                is_tombstone: false,
            }];
            flags.extend(&record);
            if map.put_all(&record, number, &mut flags) == 0 {
                break;
            }
            dead.extend(expected.insert(hash, number));
        }
        assert_eq!(map.len(), expected.len());
        assert_eq!(map.latest_numbers().count(), expected.len());
        assert!(map.slots * size_of::<Line>() <= bytes * IN_LINE);
        let latest = |hash| latest(map.lines_used(), hash);
        for (hash, number) in &expected {
            assert_eq!(latest(*hash), Some(*number));
        }
        assert_eq!(latest(hasher.two_digests_of(b"none")), None);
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
