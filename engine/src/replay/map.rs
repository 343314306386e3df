//! Queries on a loaded partition.

use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::Mutex;

use super::entry::{EntryRef, TransactionEntry, canonical};
use super::generation::Generation;
use super::records::{Cursor, LogRecords, REPLACED, Wanted};
use super::sorted::{SortedEntries, callers_threads, map_on_callers_pool};
use super::stats::StateCounts;
use crate::batch::FramePrefix;
use crate::compaction::LivePosition;
use crate::error::Error;
use crate::hash::IdHasher;
use crate::machine::cpu::CpuKind;
use crate::machine::prefetch::prefetch_at;
use crate::map::{Generations, Index, Keys, Mark, Newest, Side, SideRecord, sort_by_address};
use crate::transaction_log::TransactionState;

/// The newest state of every transactional id of one partition.
///
/// An id is the text that Kafka decodes from the key, so two keys with invalid UTF-8 can be the same id (see
/// [`decode_utf8`](crate::transaction_log::decode_utf8)). The map holds the state of each id and the position of its
/// newest record. Ids and values stay in the log: a query reads them and checks their CRC again. It fails with
/// [`Error::Io`] or [`Error::Changed`] if a broker has deleted or rewritten the segment. To compact the log in this
/// process and keep the map valid, use [`PartitionOutcome::clean`](super::PartitionOutcome::clean).
#[derive(Debug)]
pub struct PartitionMap {
    pub(super) index: Index,
    pub(super) side: Side,
    hasher: Arc<IdHasher>,
    /// Resolves the addresses in `index` and `side`.
    pub(super) generations: Generations<Generation>,
    /// Held during a compaction pass.
    pub(super) cleaning: Mutex<()>,
    /// Held while batched tombstones get side entries.
    expanding: Mutex<()>,
    counts: StateCounts,
    ids: usize,
}

impl PartitionMap {
    pub(super) fn new(index: Index, side: Side, hasher: Arc<IdHasher>, records: LogRecords) -> Self {
        let mut by_mark = index.counts();
        if by_mark[Mark::Side.code()] > 0 {
            index
                .with_marks([Mark::Side])
                .into_iter()
                .for_each(|entry| by_mark[side.mark(entry).code()] += 1);
        }
        let counts =
            StateCounts(TransactionState::ALL.map(|state| by_mark[Mark::State(state).code()] as u64));
        let ids = counts.0.iter().sum::<u64>() as usize;
        let generations = Generations::new(Generation::loaded(records));
        let (cleaning, expanding) = Default::default();
        Self { index, side, hasher, generations, cleaning, expanding, counts, ids }
    }

    /// Number of ids.
    pub fn len(&self) -> usize {
        self.ids
    }

    /// Whether there are no ids.
    pub fn is_empty(&self) -> bool {
        self.ids == 0
    }

    /// Number of ids whose newest record is a tombstone. [`len`](Self::len) does not count them.
    pub fn tombstones(&self) -> usize {
        self.index.len() - self.ids
    }

    /// Number of ids in each state.
    pub fn by_state(&self) -> StateCounts {
        self.counts
    }

    /// Memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.index.bytes() + self.side.bytes()
    }

    /// Looks up an id. Cost: one table probe, and one read of the log if the id exists.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Changed`].
    pub fn get(&self, id: impl AsRef<[u8]>) -> Result<Option<TransactionEntry>, Error> {
        let id = canonical(id.as_ref());
        let lookup = |generation: &Generation| {
            let mut found = Ok(None);
            self.find(&id, &mut |newest| {
                found = self.read_if_id(generation, newest, &id);
                !matches!(found, Ok(None))
            });
            found
        };
        self.generations.look(lookup).1
    }

    fn find(&self, id: &[u8], is_key: &mut dyn FnMut(Newest) -> bool) -> bool {
        self.index.find(self.hasher.cpu(), self.hasher.hash(id), is_key).is_some()
    }

    /// Reads the record of a slot whose tag matches `id`.
    fn read_if_id(
        &self,
        generation: &Generation,
        newest: Newest,
        id: &[u8],
    ) -> Result<Option<TransactionEntry>, Error> {
        let newest = generation.now(newest);
        let Some(wanted) = self.wanted(newest) else { return Ok(None) };
        let mut found = None;
        generation.records.read(self.hasher.cpu(), &mut Cursor::default(), &[wanted], &mut |entry| {
            found = Some(entry.to_entry());
            ControlFlow::Break(())
        })?;
        match found.as_ref().map(|entry| canonical(entry.stored_id())) {
            Some(stored) if *stored == *id => Ok(found),
            // Another id is a tag collision only if it hashes to this slot too.
            Some(other) if self.find(&other, &mut |slot| generation.now(slot) == newest) => Ok(None),
            _ => Err(generation.records.changed(wanted.batch, REPLACED)),
        }
    }

    /// Every entry, in log order. Cost: one sequential read of the live records, and 24 bytes of memory per entry.
    ///
    /// The iterator ends after an error: [`Error::Io`] or [`Error::Changed`].
    pub fn iter(&self) -> impl Iterator<Item = Result<TransactionEntry, Error>> + '_ {
        self.entries(|_| true)
    }

    /// Like [`iter`](Self::iter), for the entries in `states`. Other records are not read.
    pub fn in_states<'a>(
        &'a self,
        states: &'a [TransactionState],
    ) -> impl Iterator<Item = Result<TransactionEntry, Error>> + 'a {
        self.entries(|state| states.contains(&state))
    }

    /// Like [`iter`](Self::iter), for PrepareCommit and PrepareAbort: the transactions that a new coordinator must
    /// complete.
    pub fn pending_completion(&self) -> impl Iterator<Item = Result<TransactionEntry, Error>> + '_ {
        self.entries(TransactionState::is_pending_completion)
    }

    /// Like [`in_states`](Self::in_states), without an allocation per entry. Stops when `visit` breaks.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Changed`].
    pub fn for_each(
        &self,
        states: &[TransactionState],
        mut visit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let (records, wanted) = self.locate(&|state| states.contains(&state));
        records.read(self.hasher.cpu(), &mut Cursor::default(), &wanted, &mut visit)
    }

    /// The entries in `states` that `keep` accepts, sorted by the bytes of the id. When called inside a rayon pool, it
    /// reads and sorts on that pool's threads.
    ///
    /// ```
    /// # use redrive::transaction_log::TransactionState::Ongoing;
    /// # let loaded = redrive::replay("../tests/fixtures/txn-state-50")?.run()?;
    /// for map in loaded.maps() {
    ///     let open = map.select(&[Ongoing], |entry| entry.id().starts_with("acct-"))?;
    ///     open.range(0..10).for_each(|entry| println!("{}", entry.id()));
    /// }
    /// # Ok::<(), redrive::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Changed`].
    pub fn select(
        &self,
        states: &[TransactionState],
        keep: impl Fn(EntryRef<'_>) -> bool + Sync,
    ) -> Result<SortedEntries, Error> {
        self.select_dyn(states, &keep)
    }

    fn select_dyn(
        &self,
        states: &[TransactionState],
        keep: &(dyn Fn(EntryRef<'_>) -> bool + Sync),
    ) -> Result<SortedEntries, Error> {
        let (records, wanted) = self.locate(&|state| states.contains(&state));
        let parts = wanted.chunks(wanted.len().div_ceil(callers_threads()).max(256)).collect();
        let parts = map_on_callers_pool(parts, |wanted| {
            let (mut part, mut copied) = (SortedEntries::default(), Ok(()));
            records.read(self.hasher.cpu(), &mut Cursor::default(), wanted, &mut |entry| {
                if keep(entry) {
                    copied = part.push(entry);
                }
                if copied.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            copied.map(|()| part).map_err(Error::io("sort the ids of", &records.snapshot.directory))
        });
        drop(wanted);
        parts.into_iter().collect::<Result<_, _>>().map(SortedEntries::sort)
    }

    /// Every entry, sorted by the bytes of the id. [`select`](Self::select) needs less than half the memory.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Changed`].
    pub fn sorted(&self) -> Result<Vec<TransactionEntry>, Error> {
        let all = self.select(&TransactionState::ALL, |_| true)?;
        Ok(all.range(0..all.len()).map(EntryRef::to_entry).collect())
    }

    pub(crate) fn entries(&self, keep: impl Fn(TransactionState) -> bool) -> Entries {
        let (records, wanted) = self.locate(&keep);
        let (ready, cursor) = Default::default();
        Entries { records, cpu: self.hasher.cpu(), wanted, next: 0, ready, cursor }
    }

    /// The records in the states that `keep` accepts, in log order, found from the index alone.
    fn locate(&self, keep: &dyn Fn(TransactionState) -> bool) -> (Arc<LogRecords>, Vec<Wanted>) {
        let kept = self.counts.iter().filter(|(state, count)| *count > 0 && keep(*state));
        let marks: Vec<_> = kept.map(|(state, _)| Mark::State(state)).collect();
        let (generation, wanted) = self.generations.look(|generation| {
            if marks.is_empty() {
                return Vec::new();
            }
            let mut entries = self.index.with_marks(marks.iter().copied().chain([Mark::Side]));
            entries.iter_mut().for_each(|entry| *entry = generation.now(*entry));
            sort_by_address(&mut entries);
            let mut wanted = Vec::with_capacity(entries.len());
            for entry in entries {
                wanted.extend(self.wanted(entry).filter(|record| !entry.is_side() || keep(record.state)));
            }
            wanted
        });
        (Arc::clone(&generation.records), wanted)
    }

    /// The record of an entry; `None` for a tombstone.
    #[inline]
    fn wanted(&self, newest: Newest) -> Option<Wanted> {
        let (batch, SideRecord { ordinal, mark }) = match newest.mark() {
            Mark::Side => self.side.get(newest.address())?,
            mark => (newest.address(), SideRecord { ordinal: 0, mark }),
        };
        let Mark::State(state) = mark else { return None };
        Some(Wanted { batch, ordinal, state })
    }

    /// The position of each id's newest record, including tombstones, in log order.
    pub(super) fn live_positions(&self) -> Result<Vec<LivePosition>, Error> {
        self.expand_tombstones()?;
        let (_, mut live) = self.generations.look(|generation| {
            let mut live = Vec::with_capacity(self.index.len());
            self.index.for_each(|newest| {
                let newest = generation.now(newest);
                let place = match newest.mark() {
                    Mark::Side => {
                        self.side.get(newest.address()).map(|(batch, record)| (batch, record.ordinal))
                    }
                    _ => generation.batch(newest.address()).map(|batch| (batch, 0)),
                };
                live.extend(place.map(|(batch, index)| generation.records.position(batch, index)));
            });
            live
        });
        live.sort_unstable();
        Ok(live)
    }

    /// Replaces batched tombstones with side entries. Only compaction needs their indexes in the batch, so the load
    /// does not store them. This always runs before the first pass moves an entry.
    fn expand_tombstones(&self) -> Result<(), Error> {
        let _expanding = self.expanding.lock();
        let mut batches = self.side.tombstone_batches(|batches| batches.clone());
        if batches.is_empty() {
            return Ok(());
        }
        batches.sort_unstable();
        let mut entries = self.index.with_marks([Mark::BatchedTombstone]);
        sort_by_address(&mut entries);
        let (log, mut cursor) = (&self.generations.current().records, Cursor::default());
        let (mut expanded, mut side) = (Vec::with_capacity(entries.len()), Vec::new());
        for batch in batches {
            let (mut address, mut records) = (batch, Vec::new());
            log.read_batch(&mut cursor, batch, |record, ordinal, _| {
                if entries.get(expanded.len()).is_some_and(|next| next.address() == address) {
                    expanded.push(Newest::new(batch + records.len() as u64, Mark::Side));
                    records.push(SideRecord { ordinal, mark: Mark::Tombstone });
                }
                address += record.size as u64;
            })?;
            side.extend((!records.is_empty()).then_some((batch, records)));
        }
        if let Some(missing) = entries.get(expanded.len()) {
            return Err(log.changed(missing.address(), REPLACED));
        }
        side.into_iter().for_each(|(batch, records)| self.side.add(batch, records, Vec::new()));
        self.index.renew_all(|entry| match entry.mark() {
            Mark::BatchedTombstone => entries.binary_search(&entry).map_or(entry, |number| expanded[number]),
            _ => entry,
        });
        self.side.tombstone_batches(std::mem::take);
        Ok(())
    }

    /// Total size of the newest records, each with its share of the batch header. `mapped` is the log as it was loaded.
    ///
    /// # Errors
    /// [`Error::Cancelled`] once `is_stopped` is true, [`Error::Io`], [`Error::Changed`].
    pub(super) fn live_bytes(
        &self,
        mapped: Option<&impl Keys>,
        is_stopped: impl Fn() -> bool,
    ) -> Result<u64, Error> {
        // The length fields are enough if every record has its own mapped batch and compaction has moved nothing.
        if let Some(mapped) = mapped
            && let singles = self.index.with_marks(TransactionState::ALL.map(Mark::State))
            && singles.len() == self.ids
            && self.generations.current().records.held.get().is_none()
        {
            let sum = singles.chunks(64).map(|entries| {
                entries.iter().for_each(|entry| prefetch_at(mapped.from(entry.address()), 12));
                let batches = entries.iter().map(|entry| mapped.from(entry.address()));
                let sizes =
                    batches.map(|batch| Some(FramePrefix::parse(batch, batch.len() as u64).ok()?.size));
                sizes.sum::<Option<u64>>().filter(|_| !is_stopped())
            });
            if let Some(bytes) = sum.sum() {
                return Ok(bytes);
            }
        }
        let mut bytes = 0;
        self.for_each(&TransactionState::ALL, |entry| {
            bytes += u64::from(entry.stored_bytes);
            if is_stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if is_stopped() { Err(Error::Cancelled) } else { Ok(bytes) }
    }
}

/// Owned entries in log order.
pub(crate) struct Entries {
    records: Arc<LogRecords>,
    cpu: CpuKind,
    wanted: Vec<Wanted>,
    next: usize,
    ready: std::collections::VecDeque<TransactionEntry>,
    cursor: Cursor,
}

impl Iterator for Entries {
    type Item = Result<TransactionEntry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let Self { records, cpu, wanted, next, ready, cursor } = self;
        if ready.is_empty() {
            // One whole batch at a time, so that it is decompressed once.
            let batch = wanted.get(*next)?.batch;
            let read = records.read(*cpu, cursor, &wanted[*next..], &mut |entry| {
                ready.push_back(entry.to_entry());
                *next += 1;
                let has_more = wanted.get(*next).is_some_and(|record| record.batch == batch);
                if has_more { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            if let Err(error) = read {
                *next = wanted.len();
                ready.clear();
                return Some(Err(error));
            }
        }
        ready.pop_front().map(Ok)
    }
}
