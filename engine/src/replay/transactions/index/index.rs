//! [`IdIndex`], the hash table from each transactional id to the address of its newest record.
//!
//! The table stores no ids. While it loads, its [`Form`] says what a new id is compared with when the hashes match.

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::apply::IdRules;
use super::candidate::IdCandidate;
use super::entry::{NewestRecord, RecordKind};
use super::identity::{Digest, InLog, LogKeys, Noted};
use super::list::{AddToList, IdList, ListWithArena};
use super::side::Side;
use crate::replay::key_index::arena::{Arena, ArenaExtent};
use crate::replay::key_index::{CONTENT_SHIFT, GrowError, Growable, SlotTable, Upsert};
use crate::runtime::pieces::Threads;
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::CpuKind;
use crate::sys::machine::lines::{Lines, WORDS};

/// How ids are compared. A new index is `InLog`, and a load changes its form with these methods of [`IdIndex`]:
///
/// | from | to | method | when |
/// |---|---|---|---|
/// | `InLog` | `Listed` | `start_list` | at the start, if the log does not stay mapped |
/// | `InLog` | `Arena`, `ByHash` | `start_notes` | instead of `start_list`, with little memory or with digests |
/// | `InLog` | `Arena`, `ByHash` | `start_notes` | the log stays mapped, and most records are updates |
/// | `Listed` | `Arena` | `end_list` | the list has cost more than notes would |
/// | any | `InLog` | `end_notes` | at the end, or if the notes for a mapped log take too much memory |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// With the key of the older record, in the log.
    InLog,
    /// With a copy of the id, in a list that is searched by address. The candidates must be applied in log order.
    Listed,
    /// With a copy of the id, to which the slot's note points.
    Arena,
    /// With a digest of the id, which is the slot's note.
    ByHash,
}

/// The index of one partition.
#[derive(Debug)]
pub(crate) struct IdIndex {
    table: SlotTable,
    form: Form,
    /// Whether the index already had entries when it started to keep notes. Those entries have no note.
    has_unnoted_entries: bool,
    /// The copies of the ids, in `Form::Listed` and `Form::Arena`.
    arena: Option<Arena>,
    /// Empty except in [`Form::Listed`].
    list: IdList,
    /// The number of entries for each [`RecordKind::code`]. The records of compressed and multi-record batches have the
    /// code of `RecordKind::Side`, and are not counted by their state.
    counts: [AtomicUsize; 16],
}

/// What applying a thread's candidates needs besides the index.
pub(crate) struct ApplyContext<'a, K> {
    pub(crate) hasher: &'a IdHasher,
    /// The bytes of the candidates' ids that are too long for a candidate itself.
    pub(crate) long_ids: &'a [u8],
    /// The log, for comparing an id with the key of an older record.
    pub(crate) keys: &'a K,
    /// The extra entries that locate records in compressed and multi-record batches.
    pub(crate) side: &'a Side,
    /// The part of the arena into which this thread copies ids.
    pub(crate) extent: &'a mut ArenaExtent,
}

/// Applies candidates through `SlotTable::exclusive` or `SlotTable::shared`, with the comparison of ids that the
/// index's form requires. Evaluates to the number that were applied. It is a macro because those two methods borrow the
/// index differently.
macro_rules! apply {
    ($index:ident, $access:ident, $candidates:ident, $with:expr) => {{
        let ApplyContext { hasher, long_ids, keys, side, extent } = $with;
        let candidates = $candidates;
        let cpu = hasher.cpu();
        let shape = $index.table.shape();
        let has_unnoted_entries = $index.has_unnoted_entries;
        let (words, notes) = $index.table.$access();
        let log = InLog { long_ids, keys, side };
        let changes = &mut [0; 16];

        let applied = match ($index.form, &$index.arena) {
            (Form::InLog, _) => {
                let rules = IdRules { side, identity: log, changes };
                cpu.run(Upsert { shape, words, candidates, rules })
            }
            (Form::Listed, Some(arena)) => {
                let ids = ListWithArena { list: &$index.list, arena };
                let is_listed = cpu.run(AddToList { ids, candidates, long_ids }).is_some();
                if is_listed {
                    // The list stands in for the log: it finds an id by the address of its record.
                    let identity = InLog { long_ids, keys: &ids, side };
                    cpu.run(Upsert { shape, words, candidates, rules: IdRules { side, identity, changes } })
                } else {
                    // The arena must grow before any candidate can be applied.
                    0
                }
            }
            (Form::Arena, Some(arena)) => {
                let identity = Noted { notes, kind: arena.writer(extent), log, has_unnoted_entries };
                cpu.run(Upsert { shape, words, candidates, rules: IdRules { side, identity, changes } })
            }
            (Form::ByHash, _) => {
                let identity = Noted { notes, kind: Digest(hasher), log, has_unnoted_entries };
                cpu.run(Upsert { shape, words, candidates, rules: IdRules { side, identity, changes } })
            }
            (Form::Listed | Form::Arena, None) => unreachable!("these forms have an arena"),
        };

        for (count, change) in $index.counts.iter().zip(*changes).filter(|(_, change)| *change != 0) {
            count.fetch_add(change, Ordering::Relaxed);
        }
        applied
    }};
}

impl IdIndex {
    /// An empty index for `capacity` ids, which compares them in the log.
    pub(crate) fn new(
        capacity: usize,
        allocate: impl FnOnce(usize) -> io::Result<Lines>,
    ) -> Result<Self, GrowError> {
        let table = SlotTable::with_capacity(capacity, allocate)?;
        Ok(Self {
            table,
            form: Form::InLog,
            has_unnoted_entries: false,
            arena: None,
            list: IdList::default(),
            counts: Default::default(),
        })
    }

    pub(crate) fn form(&self) -> Form {
        self.form
    }

    /// Changes from [`Form::InLog`] to a form with notes. `notes` is as many zeroed lines as the table has. The log
    /// must stay available for the entries that exist already.
    pub(crate) fn start_notes(&mut self, form: Form, notes: Lines, arena: impl FnOnce() -> Arena) {
        self.table.replace_notes(notes);
        self.form = form;
        self.has_unnoted_entries = self.len() > 0;
        self.arena = (form == Form::Arena).then(arena);
    }

    /// Changes an empty index to [`Form::Listed`].
    pub(crate) fn start_list(&mut self, arena: Arena) {
        assert!(self.len() == 0 && self.form == Form::InLog, "the list must have every id");
        self.form = Form::Listed;
        self.arena = Some(arena);
    }

    /// Adds to the cost of the list, measured as the number of notes that could be written in the same time.
    pub(crate) fn add_list_cost(&self, notes: usize) {
        self.list.add_cost(notes);
    }

    /// Whether the list has cost more than notes for all ids would, so that it is time for [`end_list`](Self::end_list).
    pub(crate) fn needs_notes(&self) -> bool {
        self.list.cost() > self.len()
    }

    /// Changes from [`Form::Listed`] to [`Form::Arena`]. `notes` is as many zeroed lines as the table has.
    pub(crate) fn end_list(&mut self, cpu: CpuKind, notes: Lines, threads: Threads) {
        let (Form::Listed, Some(arena)) = (self.form, &self.arena) else {
            unreachable!("the index has no list")
        };
        self.table.replace_notes(notes);
        let list = &std::mem::take(&mut self.list);
        ListWithArena { list, arena }.write_notes(cpu, &self.table, threads);
        self.form = Form::Arena;
    }

    /// Returns to [`Form::InLog`], and hands the notes and the arena to the caller.
    pub(crate) fn end_notes(&mut self) -> (Lines, Option<Arena>) {
        self.form = Form::InLog;
        self.list = IdList::default();
        (self.table.replace_notes(Lines::default()), self.arena.take())
    }

    /// Number of ids, including deleted ones.
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.table.bytes() + self.list.bytes() + self.arena.as_ref().map_or(0, |arena| arena.bytes())
    }

    /// Bytes that [`grow`](Self::grow) would allocate.
    pub(crate) fn bytes_to_grow(&self, ids: usize) -> usize {
        self.table.bytes_to_grow(ids)
    }

    /// Number of lines in the table.
    pub(crate) fn lines(&self) -> usize {
        self.table.lines().len()
    }

    pub(crate) fn is_arena_full(&self) -> bool {
        self.arena.as_ref().is_some_and(Arena::is_full)
    }

    /// Doubles the arena's address space. Only the part that is in use counts as memory.
    pub(crate) fn grow_arena(&mut self) -> io::Result<()> {
        self.arena.iter_mut().try_for_each(Arena::grow)
    }

    /// Grows the table to hold `ids`, and at least doubles it. Returns the old lines and notes.
    pub(crate) fn grow(
        &mut self,
        ids: usize,
        threads: Threads,
        allocate: impl FnMut(usize) -> io::Result<Lines>,
    ) -> Result<[Lines; 2], GrowError> {
        self.table.grow(ids, threads, allocate)
    }

    /// Shrinks an oversized table after the load, if `allocate` permits. Returns the old lines.
    pub(crate) fn shrink(
        &mut self,
        threads: Threads,
        allocate: impl FnMut(usize) -> io::Result<Lines>,
    ) -> Option<Lines> {
        self.table.shrink(threads, allocate)
    }

    /// Applies candidates until the table or the arena must grow, and returns how many were applied.
    pub(crate) fn apply_exclusive(
        &mut self,
        candidates: &[IdCandidate],
        with: ApplyContext<'_, impl LogKeys>,
    ) -> usize {
        apply!(self, exclusive, candidates, with)
    }

    /// [`apply_exclusive`](Self::apply_exclusive) for one of several concurrent threads.
    pub(crate) fn apply_shared(
        &self,
        candidates: &[IdCandidate],
        with: ApplyContext<'_, impl LogKeys>,
    ) -> usize {
        apply!(self, shared, candidates, with)
    }

    /// The first entry that matches `hash` and that `is_key` accepts.
    pub(crate) fn find(
        &self,
        cpu: CpuKind,
        hash: u64,
        is_key: &mut dyn FnMut(NewestRecord) -> bool,
    ) -> Option<NewestRecord> {
        self.table
            .find(cpu, hash, |slot| is_key(NewestRecord(slot.content())))
            .map(|slot| NewestRecord(slot.content()))
    }

    /// Calls `visit` with the newest record of every id, in no order.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(NewestRecord)) {
        self.table.for_each_line(|slots| {
            let is_occupied = |entry: &NewestRecord| entry.0 != 0;
            slots.iter().map(newest).filter(is_occupied).for_each(&mut visit)
        });
    }

    /// Number of entries by [`RecordKind::code`].
    pub(crate) fn counts(&self) -> [usize; 16] {
        self.counts.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    /// The entries with one of `kinds`, in no order.
    pub(crate) fn with_kinds(&self, kinds: impl IntoIterator<Item = RecordKind>) -> Vec<NewestRecord> {
        let mut found = Vec::new();
        self.for_each_with_kinds(kinds, |entries| found.extend_from_slice(entries));
        found
    }

    /// Visits the entries with one of `kinds`, several at a time.
    pub(crate) fn for_each_with_kinds(
        &self,
        kinds: impl IntoIterator<Item = RecordKind>,
        mut visit: impl FnMut(&[NewestRecord]),
    ) {
        const BUFFER_LEN: usize = 256;
        // One bit for each wanted code.
        let wanted = kinds.into_iter().fold(0_usize, |set, kind| set | 1 << kind.code());
        let mut buffer = [NewestRecord(0); BUFFER_LEN];
        let mut count = 0;
        self.table.for_each_line(|slots| {
            for entry in slots.iter().map(newest) {
                // Write every entry, but keep only a wanted one. A branch here would be unpredictable.
                buffer[count % BUFFER_LEN] = entry;
                count += (wanted >> entry.code()) & 1;
            }
            // Empty the buffer unless another whole line fits.
            if count > BUFFER_LEN - WORDS {
                visit(&buffer[..std::mem::take(&mut count)]);
            }
        });
        visit(&buffer[..count]);
    }
}

impl Growable for IdIndex {
    fn size(&self) -> usize {
        self.lines() + self.arena.as_ref().map_or(0, Arena::reserved)
    }
}

/// The content of a slot.
#[inline(always)]
fn newest(word: &AtomicU64) -> NewestRecord {
    NewestRecord(word.load(Ordering::Acquire) >> CONTENT_SHIFT)
}
