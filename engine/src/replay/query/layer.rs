//! The index of one replayed range of a log, usually all of it.

use std::ops::ControlFlow;
use std::sync::Arc;

use parking_lot::Mutex;

use super::entry::{TransactionEntry, canonical};
use super::generation::Generation;
use super::records::{Cursor, LogRecords, REPLACED, Visitor};
use crate::batch::{FramePrefix, Record};
use crate::compaction::types::LivePosition;
use crate::error::Error;
use crate::hash::IdHasher;
use crate::machine::cpu::CpuKind;
use crate::machine::prefetch::prefetch_at;
use crate::replay::checkpoint::{Location, is_final};
use crate::replay::index::{Generations, Index, Keys, Mark, Newest, Side, SideRecord, sort_by_address};
use crate::replay::scan::{Finished, PartitionStats, Start, StateCounts};
use crate::transaction_log::{Key, TransactionState};
use crate::types::Offset;

/// The newest record of every id from `start` to the end of the log as it was loaded.
#[derive(Debug)]
pub(crate) struct Layer {
    pub(crate) index: Index,
    pub(crate) side: Side,
    pub(crate) hasher: Arc<IdHasher>,
    /// Resolves the addresses in `index` and `side`.
    pub(crate) generations: Generations<Generation>,
    /// Held during a compaction pass.
    pub(crate) cleaning: Mutex<()>,
    /// Held while batched tombstones get side entries.
    expanding: Mutex<()>,
    pub(crate) counts: StateCounts,
    pub(crate) start: Start,
    /// Of the whole log, including the part before `start`.
    pub(crate) stats: PartitionStats,
    last_batch_end: Option<Offset>,
}

impl Layer {
    pub(crate) fn new(
        finished: Finished<(Index, Side)>,
        start: Start,
        hasher: Arc<IdHasher>,
        records: LogRecords,
    ) -> Self {
        let Finished { built: (index, side), stats, last_batch_end } = finished;
        let mut by_mark = index.counts();
        if by_mark[Mark::Side.code()] > 0 {
            index
                .with_marks([Mark::Side])
                .into_iter()
                .for_each(|entry| by_mark[side.mark(entry).code()] += 1);
        }
        let counts =
            StateCounts(TransactionState::ALL.map(|state| by_mark[Mark::State(state).code()] as u64));
        let generations = Generations::new(Generation::new(Arc::new(records), None));
        let (cleaning, expanding) = Default::default();
        Self { index, side, hasher, generations, cleaning, expanding, counts, start, stats, last_batch_end }
    }

    pub(crate) fn cpu(&self) -> CpuKind {
        self.hasher.cpu()
    }

    pub(crate) fn is_by_hash(&self) -> bool {
        self.hasher.has_digests()
    }

    /// The segments as of the load or the last compaction pass.
    pub(crate) fn records(&self) -> Arc<LogRecords> {
        Arc::clone(&self.generations.current().records)
    }

    /// Where a later load continues.
    pub(crate) fn end(&self) -> Start {
        let segments = &self.records().snapshot.segments;
        let len = segments.last().map_or(0, |last| last.len);
        Start {
            segment: segments.len().saturating_sub(1),
            position: self.stats.tail.as_ref().map_or(len, |torn| torn.position),
            last_batch_end: self.last_batch_end,
            stats: self.stats.clone(),
        }
    }

    /// Memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.index.bytes() + self.side.bytes()
    }

    /// Looks up a canonical id.
    pub(crate) fn get(&self, id: &[u8], cursor: &mut Cursor) -> Result<Option<TransactionEntry>, Error> {
        let lookup = |generation: &Generation| {
            let mut found = Ok(None);
            self.find(id, &mut |newest| {
                found = self.read_if_id(generation, newest, id, cursor);
                !matches!(found, Ok(None))
            });
            found
        };
        self.generations.read(lookup).1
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
        cursor: &mut Cursor,
    ) -> Result<Option<TransactionEntry>, Error> {
        let newest = generation.now(newest);
        let Some(wanted) = self.wanted(newest) else { return Ok(None) };
        let found = generation.records.entry(self.cpu(), cursor, wanted)?;
        match canonical(found.stored_id()) {
            stored if *stored == *id => Ok(Some(found)),
            // Another id is a tag collision only if it hashes to this slot too.
            other if self.find(&other, &mut |slot| generation.now(slot) == newest) => Ok(None),
            _ => Err(generation.records.changed(wanted.batch, REPLACED)),
        }
    }

    /// The newest record of an id in an upper layer, which is never compacted: `Some(None)` for a tombstone, and `None`
    /// if a lower layer decides.
    pub(crate) fn newest(
        &self,
        id: &[u8],
        cursor: &mut Cursor,
    ) -> Result<Option<Option<TransactionEntry>>, Error> {
        let mut batches = Vec::new();
        self.find(id, &mut |slot| {
            batches.extend(self.side.batch(slot));
            false
        });
        if !batches.is_empty()
            && let Some(entry) = self.get(id, cursor)?
        {
            return Ok(Some(Some(entry)));
        }
        // The newest record has no value, so any tombstone of the id shows that it is deleted.
        let mut is_deleted = false;
        for batch in batches {
            self.records().read_batch(cursor, batch, |record, _, _| {
                is_deleted |=
                    record.value.is_none() && id_of(&record).is_some_and(|key| *canonical(key) == *id);
            })?;
        }
        Ok(is_deleted.then_some(None))
    }

    /// Visits the canonical ids that an upper layer deletes. May repeat them, and add ids that have an entry in it.
    pub(crate) fn deleted_ids(&self, visit: &mut dyn FnMut(&[u8])) -> Result<(), Error> {
        let records = self.records();
        let cursor = &mut Cursor::default();
        let slots = self.index.with_marks([Mark::Tombstone, Mark::BatchedTombstone, Mark::Side]);
        let mut batches: Vec<_> = slots.into_iter().filter_map(|slot| self.side.batch(slot)).collect();
        batches.sort_unstable();
        batches.dedup();
        batches.into_iter().try_for_each(|batch| {
            records.read_batch(cursor, batch, |record, _, _| {
                id_of(&record)
                    .filter(|_| record.value.is_none())
                    .into_iter()
                    .for_each(|id| visit(&canonical(id)));
            })
        })
    }

    /// Visits the entries in `states` in log order.
    pub(crate) fn for_each(&self, states: &[TransactionState], visit: Visitor<'_>) -> Result<(), Error> {
        let (records, wanted) = self.locate(&|state| states.contains(&state));
        records.read(self.cpu(), &mut Cursor::default(), &wanted, visit)
    }

    /// The records in the states that `keep` accepts, in log order, found from the index alone.
    pub(crate) fn locate(&self, keep: &dyn Fn(TransactionState) -> bool) -> (Arc<LogRecords>, Vec<Location>) {
        let needs_final = TransactionState::ALL.into_iter().any(|state| keep(state) && is_final(state));
        let (generation, wanted) = self.generations.read(|generation| match generation.unfinished.get() {
            Some(known) if !needs_final => known.iter().filter(|at| keep(at.state)).copied().collect(),
            _ => self.scan(generation, keep),
        });
        (Arc::clone(&generation.records), wanted)
    }

    /// Finds the records in non-final states ahead of an election. Compaction must not run concurrently.
    pub(crate) fn remember_unfinished(&self) {
        let generation = self.generations.current();
        generation.unfinished.get_or_init(|| self.scan(&generation, &|state| !is_final(state)));
    }

    fn scan(&self, generation: &Generation, keep: &dyn Fn(TransactionState) -> bool) -> Vec<Location> {
        let kept = self.counts.iter().filter(|(state, count)| *count > 0 && keep(*state));
        let marks: Vec<_> = kept.map(|(state, _)| Mark::State(state)).collect();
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
    }

    /// The record of an entry; `None` for a tombstone.
    #[inline]
    fn wanted(&self, newest: Newest) -> Option<Location> {
        let (batch, SideRecord { ordinal, mark }) = match newest.mark() {
            Mark::Side => self.side.get(newest.address())?,
            mark => (newest.address(), SideRecord { ordinal: 0, mark }),
        };
        let Mark::State(state) = mark else { return None };
        Some(Location { batch, ordinal, state })
    }

    /// The position of each id's newest record, including tombstones, in log order.
    pub(crate) fn live_positions(&self) -> Result<Vec<LivePosition>, Error> {
        self.expand_tombstones()?;
        let (_, mut live) = self.generations.read(|generation| {
            let mut entries = Vec::with_capacity(self.index.len());
            self.index.for_each(|newest| entries.push(generation.now(newest)));
            // After this radix sort, the final sort is one pass.
            sort_by_address(&mut entries);
            let mut live = Vec::with_capacity(entries.len());
            for newest in entries {
                let location = match newest.mark() {
                    Mark::Side => {
                        self.side.get(newest.address()).map(|(batch, record)| (batch, record.ordinal))
                    }
                    _ => generation.batch(newest.address()).map(|batch| (batch, 0)),
                };
                live.extend(location.map(|(batch, index)| generation.records.position(batch, index)));
            }
            live
        });
        live.sort_unstable();
        Ok(live)
    }

    /// Replaces batched tombstones with side entries. Only compaction needs their indexes in the batch, so the load
    /// does not store them. This always runs before the first pass moves an entry.
    fn expand_tombstones(&self) -> Result<(), Error> {
        let _expanding = self.expanding.lock();
        let batches = self.side.tombstone_batches(|batches| batches.clone());
        if batches.is_empty() {
            return Ok(());
        }
        let mut entries = self.index.with_marks([Mark::BatchedTombstone]);
        sort_by_address(&mut entries);
        let log = &self.generations.current().records;
        let mut cursor = Cursor::default();
        let mut expanded = Vec::with_capacity(entries.len());
        let mut side = Vec::new();
        for batch in batches {
            let mut address = batch;
            let mut records = Vec::new();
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
    pub(crate) fn live_bytes(
        &self,
        mapped: Option<&impl Keys>,
        is_stopped: impl Fn() -> bool,
    ) -> Result<u64, Error> {
        // The length fields are enough if every record has its own mapped batch and compaction has moved nothing.
        if let Some(mapped) = mapped
            && let singles = self.index.with_marks(TransactionState::ALL.map(Mark::State))
            && singles.len() == self.counts.total()
            && self.generations.current().records.pinned.get().is_none()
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
        self.for_each(&TransactionState::ALL, &mut |entry| {
            bytes += u64::from(entry.stored_bytes);
            if is_stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if is_stopped() { Err(Error::Cancelled) } else { Ok(bytes) }
    }
}

fn id_of<'r>(record: &Record<'r>) -> Option<&'r [u8]> {
    match Key::parse(record.key?) {
        Ok(Key::TransactionalId(id)) => Some(id),
        _ => None,
    }
}
