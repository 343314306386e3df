//! [`PartitionMap`], the public queries on one loaded partition of `__transaction_state`.
//!
//! A full replay gives a stack of one layer. A load that continued from a checkpoint or an earlier load has several.
//!
//! Lookups and queries for unfinished transactions use the layers as they are. Other queries need one layer for the
//! whole log. `Stack::whole` returns it, and replays the log if there is none.

use std::ops::ControlFlow;
use std::sync::Arc;

use rayon::prelude::*;

use crate::format::error::Error;
use crate::format::transaction_log::TransactionState;
use crate::replay::scan::stats::StateCounts;
use crate::replay::transactions::checkpoint::{IdLocation, is_final};
use crate::replay::transactions::query::{
    EntryQueue, EntryRef, IdLayer, LogAccess, ReadCursor, RecordReader, SortedEntries, TransactionEntry,
    callers_threads, canonical, map_on_callers_pool,
};
use crate::replay::transactions::resume::{Stack, UnfinishedEntries};
use crate::sys::machine::cpu::CpuKind;

/// The newest state of every transactional id of one partition.
///
/// An id is the text that Kafka decodes from the key, so two keys with invalid UTF-8 can be the same id (see
/// [`decode_utf8`](crate::transaction_log::decode_utf8)). The map holds the state of each id and the position of its
/// newest record. Ids and values stay in the log: a query reads them and checks their CRC again. It fails with
/// [`Error::Io`] or [`Error::Changed`] if a broker has deleted or rewritten the segment.
///
/// A map that was loaded from a [checkpoint](crate::replay::Checkpoints) may have to replay the whole log, once and on
/// the calling thread. It does so when it is asked for entries in a final state, such as CompleteCommit, or when it
/// finds that the checkpoint does not match the log. Its queries can then fail as a load does.
#[derive(Debug)]
pub struct PartitionMap {
    stack: Stack,
}

impl PartitionMap {
    pub(in crate::replay) fn new(stack: Stack) -> Self {
        Self { stack }
    }

    pub(in crate::replay) fn stack(&self) -> &Stack {
        &self.stack
    }

    /// Number of ids: the total of [`by_state`](Self::by_state).
    ///
    /// # Errors
    /// As [`by_state`](Self::by_state).
    pub fn len(&self) -> Result<usize, Error> {
        Ok(self.by_state()?.total())
    }

    /// Whether there are no ids.
    ///
    /// # Errors
    /// As [`by_state`](Self::by_state).
    pub fn is_empty(&self) -> Result<bool, Error> {
        Ok(self.len()? == 0)
    }

    /// Number of ids whose newest record is a tombstone. [`len`](Self::len) does not count them. A checkpoint does not
    /// store them, so a map that was loaded from one replays the log.
    ///
    /// # Errors
    /// As [`by_state`](Self::by_state).
    pub fn tombstones(&self) -> Result<usize, Error> {
        self.stack().whole().map(|layer| layer.index.len() - layer.counts.total())
    }

    /// Number of ids in each state, computed now if [`Replay::counts_states`](crate::replay::Replay::counts_states)
    /// deferred it.
    ///
    /// # Errors
    /// The errors of a load, and only if the map was loaded from a checkpoint.
    pub fn by_state(&self) -> Result<StateCounts, Error> {
        Ok(self.stack().summary(LogAccess::Positioned)?.counts)
    }

    /// Memory use in bytes, without a mapped checkpoint.
    pub fn bytes(&self) -> usize {
        self.stack().bytes()
    }

    /// Looks up an id. Cost: one table probe, and one read of the log if the id exists.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Changed`].
    pub fn get(&self, id: impl AsRef<[u8]>) -> Result<Option<TransactionEntry>, Error> {
        self.stack().get(&canonical(id.as_ref()))
    }

    /// Every entry, in log order. Cost: one sequential read of the live records, and 24 bytes of memory per entry.
    ///
    /// The iterator ends after an error: [`Error::Io`] or [`Error::Changed`].
    pub fn iter(&self) -> impl Iterator<Item = Result<TransactionEntry, Error>> + '_ {
        self.entries(|_| true)
    }

    /// Like [`iter`](Self::iter), as a parallel iterator of the `rayon` crate, so that several threads read and decode
    /// the entries of one partition. It runs in the pool that consumes it, and collecting it keeps the log order.
    ///
    /// Cost: this call sorts the entries on the calling thread, and needs up to 16 bytes of memory for each.
    ///
    /// ```
    /// use rayon::prelude::*;
    ///
    /// # let loaded = redrive::replay("../tests/fixtures/txn-state-50")?.run()?;
    /// for map in loaded.maps() {
    ///     let decoded = map.par_iter()?.map(|entry| entry.map(|entry| entry.metadata()));
    ///     let all = decoded.collect::<Result<Vec<_>, _>>()?;
    ///     assert_eq!(all.len(), map.len()?);
    /// }
    /// # Ok::<(), redrive::Error>(())
    /// ```
    ///
    /// # Errors
    /// The errors of a load, and only if the map was loaded from a checkpoint. An item can be [`Error::Io`] or
    /// [`Error::Changed`], and some of the entries after it are then missing.
    pub fn par_iter(
        &self,
    ) -> Result<impl ParallelIterator<Item = Result<TransactionEntry, Error>> + '_, Error> {
        let all_states = |_| true;
        let layer = self.stack.whole()?;
        let entries = layer.sorted_entries(&all_states);

        // Each part is a consecutive range of the log, so that its thread reads sequentially.
        let part_len = entries.len().div_ceil(PARALLEL_PARTS_MAX).max(PART_RECORDS_MIN);
        let starts = (0..entries.len()).into_par_iter().step_by(part_len);
        Ok(starts.flat_map_iter(move |start| {
            let part = &entries[start..entries.len().min(start + part_len)];
            EntryIterator::new(layer, layer.locations_of(part, &all_states))
        }))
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
        let Some(mut entries) = self.unfinished(&|state| states.contains(&state)) else {
            return self.stack().whole()?.for_each(states, &mut visit);
        };
        let _ = entries.try_for_each(|entry| visit(entry.as_ref()));
        Ok(())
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
        self.select_on(callers_threads(), states, &keep)
    }

    /// Like [`select`](Self::select), on `threads` threads of the caller's pool. A caller that holds a lock must pass
    /// 1, because with more threads it runs the pool's other tasks while it waits.
    pub(crate) fn select_on(
        &self,
        threads: usize,
        states: &[TransactionState],
        keep: &(dyn Fn(EntryRef<'_>) -> bool + Sync),
    ) -> Result<SortedEntries, Error> {
        let stack = self.stack();
        let directory = &stack.top.records.listing.directory;
        let failed = |source| Error::io("sort the ids of", directory)(source);

        if let Some(entries) = self.unfinished(&|state| states.contains(&state)) {
            let mut part = SortedEntries::default();
            let mut kept = entries.filter(|entry| keep(entry.as_ref()));
            kept.try_for_each(|entry| part.push(entry.as_ref())).map_err(failed)?;
            return Ok(SortedEntries::sort(vec![part], threads));
        }

        // Each thread copies a consecutive part of the records, so that it reads the log sequentially.
        let layer = stack.whole()?;
        let wanted = layer.locate(&|state| states.contains(&state));
        let part_len = wanted.len().div_ceil(threads).max(PART_RECORDS_MIN);
        let wanted_parts = wanted.chunks(part_len).collect();
        let parts = map_on_callers_pool(wanted_parts, threads, |wanted| {
            let mut part = SortedEntries::default();
            let mut copied = Ok(());
            layer.records.read(layer.cpu(), &mut ReadCursor::default(), wanted, &mut |entry| {
                if keep(entry) {
                    copied = part.push(entry);
                }
                if copied.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            copied.map(|()| part).map_err(failed)
        });

        drop(wanted);
        Ok(SortedEntries::sort(parts.into_iter().collect::<Result<_, _>>()?, threads))
    }

    /// Every entry, sorted by the bytes of the id. [`select`](Self::select) needs less than half the memory.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Changed`].
    pub fn sorted(&self) -> Result<Vec<TransactionEntry>, Error> {
        let all = self.select(&TransactionState::ALL, |_| true)?;
        Ok(all.range(0..all.len()).map(EntryRef::to_entry).collect())
    }

    /// The entries in the states that `keep` accepts, in log order.
    pub(crate) fn entries(&self, keep: impl Fn(TransactionState) -> bool) -> OwnedEntries {
        self.entries_dyn(&keep)
    }

    fn entries_dyn(&self, keep: &dyn Fn(TransactionState) -> bool) -> OwnedEntries {
        if let Some(entries) = self.unfinished(keep) {
            return Box::new(entries.map(Ok));
        }
        match self.stack().whole() {
            Ok(layer) => Box::new(EntryIterator::new(layer, layer.locate(keep))),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    /// The entries in the accepted states, read from the layers as they are. Returns `None` if the caller must use one
    /// layer for the whole log instead. That is the case if such a layer exists, if `keep` accepts a final state, or if
    /// the checkpoint does not match the log.
    fn unfinished(&self, keep: &dyn Fn(TransactionState) -> bool) -> Option<UnfinishedEntries> {
        let states: Vec<_> = TransactionState::ALL.into_iter().filter(|state| keep(*state)).collect();
        if states.iter().copied().any(is_final) { None } else { self.stack().unfinished(&states) }
    }
}

/// Owned entries in log order.
pub(crate) type OwnedEntries = Box<dyn Iterator<Item = Result<TransactionEntry, Error>> + Send + Sync>;

/// The most parts that `par_iter` makes. Each opens and maps its segments again.
const PARALLEL_PARTS_MAX: usize = 256;
/// The fewest records that a query gives to one thread.
const PART_RECORDS_MIN: usize = 256;
/// The bytes of log whose entries an iterator reads at once.
const RUN_BYTES: u64 = 128 << 10;

/// An iterator that reads the wanted entries from the log, [`RUN_BYTES`] at a time.
struct EntryIterator {
    records: Arc<RecordReader>,
    cpu: CpuKind,
    /// The locations of all entries, in log order.
    wanted: Vec<IdLocation>,
    /// The index in `wanted` of the first entry that was not read yet.
    next: usize,
    /// The entries that were read and not yet returned.
    ready: EntryQueue,
    /// The error that follows the ready entries.
    error: Option<Error>,
    cursor: ReadCursor,
}

impl EntryIterator {
    fn new(layer: &IdLayer, wanted: Vec<IdLocation>) -> Self {
        Self {
            records: Arc::clone(&layer.records),
            cpu: layer.cpu(),
            wanted,
            next: 0,
            ready: EntryQueue::default(),
            error: None,
            cursor: ReadCursor::default(),
        }
    }
}

impl Iterator for EntryIterator {
    type Item = Result<TransactionEntry, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let Self { records, cpu, wanted, next, ready, error, cursor } = self;
        if ready.is_empty() && *next < wanted.len() {
            let until = wanted[*next].batch + RUN_BYTES;
            let read = records.read(*cpu, cursor, &wanted[*next..], &mut |entry| {
                ready.push(entry);
                *next += 1;
                // Stop only between batches, so that each is decompressed once.
                let has_more = wanted.get(*next).is_some_and(|record| record.batch < until);
                if has_more { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            if let Err(failure) = read {
                *next = wanted.len();
                *error = Some(failure);
            }
        }
        match ready.pop() {
            Some(entry) => Some(Ok(entry)),
            None => error.take().map(Err),
        }
    }
}
