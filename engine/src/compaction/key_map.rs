//! Which keys a stretch of a log has, in bounded memory (Kafka's SkimpyOffsetMap).
//!
//! Three slots lie in a cache line. A slot has 128 bits of a keyed hash, which stands for the key, and the number of the newest
//! record with it. Two keys of a log are taken for the same with a probability of at most 2⁻¹²⁶ for each pair; the hash has
//! fresh keys for each cleaner, so nobody can choose such a pair. Kafka's map has 24 bytes and an unkeyed MD5.
//!
//! The table grows with its keys, so that few of them stay in the CPU's caches. Look-ups wait for memory nevertheless. So
//! they are collected, their slots asked for, and made a few dozen later, in the same order.

use std::io;
use std::sync::atomic::Ordering::Relaxed;

use crate::error::Error;
use crate::hash::{IdHash, IdHasher};
use crate::machine::cpu::{Cpu, CpuKind};
use crate::machine::lines::{Line, Lines, WORDS};
use crate::machine::prefetch::prefetch;

use super::marks::Marks;

/// Both halves of the hash, the first of which decides the place; and the number of the record plus one, 0 where the slot is free.
type Slot = ([u64; 2], u32);
const FREE: Slot = ([0; 2], 0);
/// Slots in a line: their hashes, then their numbers.
const IN_LINE: usize = 3;
const NUMBERS_AT: usize = 2 * IN_LINE;
const _: () = assert!(WORDS == NUMBERS_AT + IN_LINE.div_ceil(2));
/// All numbers of records must be below this; what is known of so many takes 32 MiB.
pub(super) const RECORDS_MAX: usize = 1 << 27;
/// Requests that are collected.
const QUEUE: usize = 64;
/// Slots that a table begins with.
const SLOTS_MIN: usize = 4096;

#[derive(Debug)]
pub(super) struct KeyMap {
    hasher: IdHasher,
    cpu: CpuKind,
    /// Memory for as many slots as there may be.
    lines: Lines,
    /// Slots that are in use as a table, from the first on.
    slots: usize,
    /// As many as there is memory for, and as a configuration allows.
    slots_there: usize,
    slots_max: usize,
    load_factor: f64,
    /// Keys that fit into the table as it is.
    usable: usize,
    len: usize,
    /// Hashes and numbers.
    queue: Vec<([u64; 2], usize)>,
}

impl KeyMap {
    /// # Errors
    /// [`Error::Config`] for a map that has no room for a key.
    pub(super) fn new(bytes: usize, load_factor: f64) -> Result<Self, Error> {
        let cpu = CpuKind::detect();
        let map = Self {
            hasher: IdHasher::new(true, cpu),
            cpu,
            lines: Lines::default(),
            slots: 0,
            slots_there: 0,
            slots_max: bytes / size_of::<Line>() * IN_LINE
                + bytes % size_of::<Line>() * IN_LINE / size_of::<Line>(),
            load_factor,
            usable: 0,
            len: 0,
            queue: Vec::with_capacity(QUEUE),
        };
        if map.keys_in(map.slots_max) == 0 || !(0.0..=1.0).contains(&load_factor) {
            let reason = format!("a key map of {bytes} bytes filled to {load_factor} has no room for a key");
            return Err(Error::Config { reason });
        }
        Ok(map)
    }

    fn keys_in(&self, slots: usize) -> usize {
        // One slot stays free, so that a look-up ends.
        ((slots as f64 * self.load_factor) as usize).min(slots.saturating_sub(1))
    }

    /// Forgets all keys, and reserves memory for so many at most.
    ///
    /// # Errors
    /// What the system says if it has no memory at all.
    pub(super) fn clear(&mut self, keys_max: u64) -> io::Result<()> {
        self.release();
        let wanted = (keys_max as f64 / self.load_factor) as usize;
        let mut slots = wanted.saturating_add(2).min(self.slots_max);
        // Where offsets lie far apart there may be room for more keys than the machine has memory for.
        self.lines = loop {
            match Lines::zeroed(slots.div_ceil(IN_LINE)) {
                Ok(lines) => break lines,
                Err(_) if slots > SLOTS_MIN => slots /= 2,
                Err(e) => return Err(e),
            }
        };
        self.slots_there = slots;
        self.slots = slots.min(SLOTS_MIN);
        self.usable = self.keys_in(self.slots);
        Ok(())
    }

    /// Forgets all keys, and gives the memory back.
    pub(super) fn release(&mut self) {
        self.lines = Lines::default();
        (self.slots, self.slots_there, self.usable, self.len) = (0, 0, 0, 0);
        self.queue.clear();
    }

    /// Doubles the table, as far as there is memory, where it lies: a larger one has its keys in nearly the same order.
    fn grow(&mut self) {
        let (before, lines) = (self.slots, &*self.lines);
        self.slots = (2 * before).min(self.slots_there);
        let more = self.slots - before;
        // Those that found no place before the end of the table lie at its beginning.
        let mut around = Vec::new();
        for at in (0..before).take_while(|at| slot(lines, *at) != FREE) {
            if home(slot(lines, at).0, before) > at {
                around.push((at, slot(lines, at)));
            }
        }
        around.iter().for_each(|(at, _)| set(lines, *at, FREE));

        // All move to the end of the new table, and from there one by one to their places. These never reach what has not
        // been taken yet: a key moves by at most `more` from where it was, and whoever is in its way was there before it.
        for at in (0..before).rev() {
            let own = slot(lines, at);
            set(lines, at, FREE);
            set(lines, at + more, own);
        }
        for at in more..self.slots {
            let own = slot(lines, at);
            if own != FREE {
                set(lines, at, FREE);
                set(lines, self.find(own.0), own);
            }
        }
        for (_, own) in around {
            set(lines, self.find(own.0), own);
        }
        self.usable = self.keys_in(self.slots);
    }

    /// Keys that it has.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// What the hash is best computed with.
    pub(super) fn cpu(&self) -> CpuKind {
        self.cpu
    }

    /// Says that a record has this key, and kills the one that had it before. False if there is no room for another key:
    /// then nothing is changed.
    #[inline]
    pub(super) fn put(&mut self, key: &[u8], number: usize, marks: &mut Marks) -> bool {
        self.put_hash(words(self.hasher.hash(key)), number, marks)
    }

    /// The same for the `len` bytes at the front of `bytes`. `cpu` must be of the kind that [`cpu`](Self::cpu) says.
    #[inline(always)]
    pub(super) fn put_inline(
        &mut self,
        cpu: impl Cpu,
        bytes: &[u8],
        len: usize,
        number: usize,
        marks: &mut Marks,
    ) -> bool {
        let (hash, _) = self.hasher.hash_prefix(cpu, bytes, len);
        self.put_hash(words(hash), number, marks)
    }

    #[inline(always)]
    fn put_hash(&mut self, own: [u64; 2], number: usize, marks: &mut Marks) -> bool {
        if self.len + self.queue.len() >= self.usable && !self.make_room(marks) {
            return false;
        }
        if self.ask(own, number) {
            self.finish_puts(marks);
        }
        true
    }

    #[inline(always)]
    fn ask(&mut self, own: [u64; 2], number: usize) -> bool {
        // In a table that is nearly full many lie a line further.
        let line = home(own, self.slots) / IN_LINE;
        self.lines.iter().skip(line).take(2).for_each(prefetch);
        self.queue.push((own, number));
        self.queue.len() == QUEUE
    }

    #[cold]
    fn make_room(&mut self, marks: &mut Marks) -> bool {
        self.finish_puts(marks);
        if self.len + QUEUE > self.usable && self.slots < self.slots_there {
            self.grow();
        }
        self.len < self.usable
    }

    /// Makes the puts that were collected.
    pub(super) fn finish_puts(&mut self, marks: &mut Marks) {
        for (own, number) in &self.queue {
            let at = self.find(*own);
            match number_of(slot(&self.lines, at)) {
                None => self.len += 1,
                Some(before) => marks.kill(before),
            }
            set(&self.lines, at, (*own, *number as u32 + 1));
        }
        self.queue.clear();
    }

    /// Kills an older record if a newer one has its key.
    #[inline]
    pub(super) fn look_up(&mut self, key: &[u8], number: usize, marks: &mut Marks) {
        if self.ask(words(self.hasher.hash(key)), number) {
            self.finish_look_ups(marks);
        }
    }

    /// Makes the look-ups that were collected.
    pub(super) fn finish_look_ups(&mut self, marks: &mut Marks) {
        for (own, number) in &self.queue {
            if slot(&self.lines, self.find(*own)) != FREE {
                marks.kill(*number);
            }
        }
        self.queue.clear();
    }

    /// The number of the newest record with a key. Cost: one look-up, which waits for memory.
    pub(super) fn newest(&self, key: &[u8]) -> Option<usize> {
        number_of(slot(&self.lines, self.find(words(self.hasher.hash(key)))))
    }

    /// A keyed hash of some bytes.
    pub(super) fn hash(&self, bytes: &[u8]) -> u64 {
        self.hasher.hash(bytes).identity
    }

    /// Where this hash is, or the free slot where it belongs.
    #[inline]
    fn find(&self, own: [u64; 2]) -> usize {
        let lines = &*self.lines;
        let mut at = home(own, self.slots);
        loop {
            let (hash, number) = slot(lines, at);
            if number == 0 || hash == own {
                return at;
            }
            at += 1;
            if at == self.slots {
                at = 0;
            }
        }
    }
}

#[inline(always)]
fn words(hash: IdHash) -> [u64; 2] {
    [hash.place, hash.identity]
}

/// Where a key belongs in a table of so many slots: the larger its hash, the further behind.
#[inline(always)]
fn home(own: [u64; 2], slots: usize) -> usize {
    ((u128::from(own[0]) * slots as u128) >> 64) as usize
}

/// The number of the record, if there is one.
#[inline(always)]
fn number_of(slot: Slot) -> Option<usize> {
    (slot.1 as usize).checked_sub(1)
}

#[inline(always)]
fn slot(lines: &[Line], at: usize) -> Slot {
    let (line, at) = (&lines[at / IN_LINE].0, at % IN_LINE);
    let numbers = line[NUMBERS_AT + at / 2].load(Relaxed);
    ([line[2 * at].load(Relaxed), line[2 * at + 1].load(Relaxed)], (numbers >> (at % 2 * 32)) as u32)
}

#[inline(always)]
fn set(lines: &[Line], at: usize, (hash, number): Slot) {
    let (line, at) = (&lines[at / IN_LINE].0, at % IN_LINE);
    line[2 * at].store(hash[0], Relaxed);
    line[2 * at + 1].store(hash[1], Relaxed);
    let (numbers, shift) = (&line[NUMBERS_AT + at / 2], at % 2 * 32);
    let others = numbers.load(Relaxed) & !(u64::from(u32::MAX) << shift);
    numbers.store(others | u64::from(number) << shift, Relaxed);
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    /// Puts keys, some of them again, until there is no room, and compares with a map of the standard library.
    fn fill(bytes: usize, load_factor: f64, keys_max: u64) -> usize {
        let mut map = KeyMap::new(bytes, load_factor).expect("a map");
        map.clear(keys_max).expect("memory");
        let (mut marks, mut expected, mut dead) = (Marks::default(), HashMap::new(), Vec::new());
        for number in 0.. {
            // Every third one is older.
            let key = if number % 3 == 2 { number / 2 } else { number }.to_string();
            marks.push(false, false);
            if !map.put(key.as_bytes(), number, &mut marks) {
                break;
            }
            dead.extend(expected.insert(key, number));
        }
        map.finish_puts(&mut marks);
        assert_eq!(map.len(), expected.len());
        assert!(map.slots * size_of::<Line>() <= bytes * IN_LINE);
        for (key, number) in &expected {
            assert_eq!(map.newest(key.as_bytes()), Some(*number), "{key}");
        }
        assert_eq!(map.newest(b"none"), None);
        dead.sort_unstable();
        assert!((0..marks.len()).filter(|number| marks.is_dead(*number)).eq(dead));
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
    fn a_map_without_room_for_a_key_is_refused() {
        for (bytes, load_factor) in [(0, 0.9), (42, 1.0), (64, 0.3), (1 << 20, 0.0), (1 << 20, 1.1)] {
            assert!(KeyMap::new(bytes, load_factor).is_err(), "{bytes}, {load_factor}");
        }
        assert_eq!(fill(64, 1.0, 1), 2);
    }
}
