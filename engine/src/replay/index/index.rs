//! The index in its three forms.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use super::apply::Apply;
use super::arena::{Arena, Extent};
use super::entry::{Candidate, IdBytes, Mark, Newest};
use super::generations::renew;
use super::identity::{ByHash, InArena, InLog, Keys};
use super::side::Side;
use super::table::{BY_HASH, CONTENT_SHIFT, EXACT, GrowError, PROBE_MASK, Table};
use crate::hash::IdHash;
use crate::machine::cpu::CpuKind;
use crate::machine::lines::Lines;
use crate::machine::prefetch::prefetch;

/// How ids are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    InLog,
    Arena,
    ByHash,
}

/// The index of one partition. Entries can be read only after [`Index::drop_keys`].
#[derive(Debug)]
pub(crate) enum Index {
    InLog(Table<EXACT>),
    Arena(Table<EXACT>, Box<Arena>),
    ByHash(Table<BY_HASH>),
}

/// The context for applying candidates.
pub(crate) struct ApplyContext<'a, K> {
    pub(crate) cpu: CpuKind,
    pub(crate) ids: IdBytes<'a>,
    pub(crate) keys: &'a K,
    pub(crate) side: &'a Side,
    pub(crate) extent: &'a mut Extent,
}

/// Evaluates an expression on the table, whose type depends on the form.
macro_rules! on_table {
    ($index:expr, $table:ident => $body:expr) => {
        match $index {
            Index::InLog($table) | Index::Arena($table, _) => $body,
            Index::ByHash($table) => $body,
        }
    };
}

/// Applies candidates through `Table::exclusive` or `Table::shared`.
macro_rules! apply {
    ($index:expr, $access:ident, $candidates:ident, $with:expr) => {{
        let (ApplyContext { cpu, ids, keys, side, extent }, candidates) = ($with, $candidates);
        match $index {
            Index::InLog(table) => {
                let identity = InLog { ids, keys, side };
                cpu.run(Apply { shape: table.shape(), words: table.$access(), candidates, side, identity })
            }
            Index::Arena(table, arena) => {
                let identity = InArena { ids, arena, extent };
                cpu.run(Apply { shape: table.shape(), words: table.$access(), candidates, side, identity })
            }
            Index::ByHash(table) => {
                let identity = ByHash;
                cpu.run(Apply { shape: table.shape(), words: table.$access(), candidates, side, identity })
            }
        }
    }};
}

impl Index {
    /// An empty index for `capacity` ids.
    pub(crate) fn new(
        form: Form,
        capacity: usize,
        allocate: impl FnOnce(usize) -> io::Result<Lines>,
    ) -> Result<Self, GrowError> {
        Ok(match form {
            Form::InLog => Self::InLog(Table::with_capacity(capacity, allocate)?),
            Form::Arena => Self::Arena(Table::with_capacity(capacity, allocate)?, Box::default()),
            Form::ByHash => Self::ByHash(Table::with_capacity(capacity, allocate)?),
        })
    }

    /// Number of ids, including deleted ones.
    pub(crate) fn len(&self) -> usize {
        on_table!(self, table => table.len())
    }

    /// Memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let keys = if let Self::Arena(_, arena) = self { arena.bytes() } else { 0 };
        keys + on_table!(self, table => table.bytes())
    }

    /// Number of lines that [`grow`](Self::grow) would allocate.
    pub(crate) fn lines_to_grow(&self, ids: usize) -> usize {
        on_table!(self, table => table.lines_to_grow(ids))
    }

    /// Number of lines in the table.
    pub(crate) fn lines(&self) -> usize {
        on_table!(self, table => table.lines().len())
    }

    /// Grows the table to hold `ids`, and at least doubles it. Returns the old lines.
    pub(crate) fn grow(
        &mut self,
        ids: usize,
        allocate: impl FnMut(usize) -> io::Result<Lines>,
    ) -> Result<Lines, GrowError> {
        on_table!(self, table => table.grow(ids, allocate))
    }

    /// Shrinks an oversized table after the load, if `allocate` permits. Returns the old lines.
    pub(crate) fn shrink(&mut self, allocate: impl FnMut(usize) -> io::Result<Lines>) -> Option<Lines> {
        on_table!(self, table => table.shrink(allocate))
    }

    /// Applies candidates until the table must grow, and returns how many were applied.
    ///
    /// # Errors
    /// The system has no memory for a copy of an id.
    pub(crate) fn apply_exclusive(
        &mut self,
        candidates: &[Candidate],
        with: ApplyContext<'_, impl Keys>,
    ) -> io::Result<usize> {
        apply!(self, exclusive, candidates, with)
    }

    /// [`apply_exclusive`](Self::apply_exclusive) for one of several concurrent threads.
    pub(crate) fn apply_shared(
        &self,
        candidates: &[Candidate],
        with: ApplyContext<'_, impl Keys>,
    ) -> io::Result<usize> {
        apply!(self, shared, candidates, with)
    }

    /// Moves the newest records from the arena into the slots, and passes the arena to `recycle`.
    pub(crate) fn drop_keys(self, recycle: impl FnOnce(Box<Arena>)) -> Self {
        let Self::Arena(table, arena) = self else { return self };
        let entry = |slot: &AtomicU64| &arena.entry(newest(slot).address())[0];
        for slots in table.lines().flat().chunks(256) {
            // Collected without a branch, since occupancy is unpredictable.
            let (mut used, mut count) = ([&slots[0]; 256], 0);
            for slot in slots {
                used[count % 256] = slot;
                count += usize::from(slot.load(Ordering::Relaxed) != 0);
            }
            used[..count].iter().for_each(|slot| prefetch(entry(slot)));
            for slot in &used[..count] {
                let probe = slot.load(Ordering::Relaxed) & PROBE_MASK;
                slot.store(newest(entry(slot)).0 << CONTENT_SHIFT | probe, Ordering::Relaxed);
            }
        }
        recycle(arena);
        Self::InLog(table)
    }

    /// The first entry that matches `hash` and that `is_key` accepts.
    pub(crate) fn find(
        &self,
        cpu: CpuKind,
        hash: IdHash,
        is_key: &mut dyn FnMut(Newest) -> bool,
    ) -> Option<Newest> {
        let found = on_table!(self, table => table.find(cpu, hash, |content| is_key(Newest(content))));
        found.map(|found| Newest(found.content()))
    }

    /// Calls `visit` with the slots of each line, including empty ones.
    #[inline(always)]
    fn for_each_line(&self, mut visit: impl FnMut(&[AtomicU64])) {
        debug_assert!(!matches!(self, Self::Arena(..)), "the slots still point into the arena");
        on_table!(self, table => table.for_each_line(&mut visit));
    }

    /// Calls `visit` with the newest record of every id, in no order.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(Newest)) {
        self.for_each_line(|slots| {
            slots.iter().map(newest).filter(|entry| entry.0 != 0).for_each(&mut visit)
        });
    }

    /// Number of entries by [`Mark::code`].
    pub(crate) fn counts(&self) -> [usize; 16] {
        // Separate counters for each slot keep consecutive increments independent.
        let mut counts = [[0; 16]; EXACT];
        self.for_each_line(|slots| {
            slots.iter().zip(&mut counts).for_each(|(slot, counts)| counts[newest(slot).code()] += 1);
        });
        std::array::from_fn(|code| counts.iter().map(|counts| counts[code]).sum())
    }

    /// The entries with one of `marks`, in no order.
    pub(crate) fn with_marks(&self, marks: impl IntoIterator<Item = Mark>) -> Vec<Newest> {
        let wanted = marks.into_iter().fold(0_usize, |set, mark| set | 1 << mark.code());
        let (mut found, mut buffer, mut count) = (Vec::new(), [Newest(0); 256], 0);
        self.for_each_line(|slots| {
            for entry in slots.iter().map(newest) {
                buffer[count % 256] = entry;
                count += wanted >> entry.code() & 1;
            }
            if count > 256 - EXACT {
                found.extend_from_slice(&buffer[..std::mem::take(&mut count)]);
            }
        });
        found.extend_from_slice(&buffer[..count]);
        found
    }

    /// Replaces every entry with `next(entry)` while other threads use the index. `next` is called again for an entry
    /// that changes concurrently.
    pub(crate) fn renew_all(&self, next: impl Fn(Newest) -> Newest) {
        let next = |word: u64| match word >> CONTENT_SHIFT {
            0 => word,
            content => next(Newest(content)).0 << CONTENT_SHIFT | word & PROBE_MASK,
        };
        self.for_each_line(|slots| slots.iter().for_each(|slot| renew(slot, next)));
    }
}

/// The content of a slot, or of the first word of an arena entry.
#[inline(always)]
fn newest(word: &AtomicU64) -> Newest {
    Newest(word.load(Ordering::Acquire) >> CONTENT_SHIFT)
}
