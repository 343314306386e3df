//! One layer of a map: a finished [index](crate::replay::transactions::index), with the means to read its records.
//!
//! A lookup probes the index for the address of an id's newest record, and reads the record from there. The index
//! stores no ids, so the record's key must confirm a match.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use super::entry::{TransactionEntry, canonical};
use super::position::LivePosition;
use super::records::{EntryVisitor, REPLACED, ReadCursor, RecordReader};
use crate::format::batch::{FramePrefix, Record};
use crate::format::error::Error;
use crate::format::transaction_log::{Key, TransactionState};
use crate::format::types::Offset;
use crate::replay::scan::stats::{PartitionStats, StateCounts};
use crate::replay::scan::{Finished, ScanStart};
use crate::replay::transactions::checkpoint::{IdLocation, is_final};
use crate::replay::transactions::fill::builder::BuiltIndex;
use crate::replay::transactions::index::{
    IdIndex, LogKeys, NewestRecord, RecordKind, Side, SideRecord, sort_by_address,
};
use crate::replay::transactions::live::LiveRecords;
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::CpuKind;
use crate::sys::machine::prefetch::prefetch_at;
use crate::sys::threshold::Threshold;

/// The number of entries whose locations a visit holds at a time.
const LOCATED_AT_ONCE: Threshold<usize> = Threshold::new(4096, &[3]);

/// The newest record of every id, for the range from `start` to the end of the log as it was loaded. A layer never
/// changes: a later load adds another.
#[derive(Debug)]
pub(crate) struct IdLayer {
    pub(crate) index: IdIndex,
    pub(crate) side: Side,
    pub(crate) hasher: Arc<IdHasher>,
    /// Resolves the addresses in `index` and `side`.
    pub(crate) records: Arc<RecordReader>,
    /// The records in non-final states, so that an election needs no table scan.
    unfinished: OnceLock<Vec<IdLocation>>,
    /// The total size of each id's newest record. It is known here if the scan kept the sizes of all those batches.
    live_bytes: Option<u64>,
    pub(crate) counts: StateCounts,
    /// The point in the log at which the layer's range starts.
    pub(crate) start: ScanStart,
    /// The statistics of the whole log, including the part before `start`.
    pub(crate) stats: PartitionStats,
    /// The offset after the last batch.
    last_batch_end: Option<Offset>,
}

/// What an upper layer knows about an id.
pub(crate) enum InLayer {
    Entry(TransactionEntry),
    Deleted,
    /// The layer has no record of the id, so a lower layer decides.
    Absent,
}

impl IdLayer {
    pub(crate) fn new(
        finished: Finished<BuiltIndex>,
        start: ScanStart,
        hasher: Arc<IdHasher>,
        records: RecordReader,
    ) -> Self {
        let Finished { built: BuiltIndex { index, side, sizes }, stats, last_batch_end, .. } = finished;

        let mut by_kind = index.counts();
        // The index counted side entries without their states, which only `side` knows.
        if by_kind[RecordKind::Side.code()] > 0 {
            for entry in index.with_kinds([RecordKind::Side]) {
                by_kind[side.kind(entry).code()] += 1;
            }
        }
        let counts =
            StateCounts(TransactionState::ALL.map(|state| by_kind[RecordKind::State(state).code()] as u64));

        // Add up the sizes now, while the index is in the CPU's cache. The next partition can then reuse their memory.
        let live_bytes = sizes.live_bytes(&index, counts.total(), records.listing.bytes());
        Self {
            index,
            side,
            hasher,
            records: Arc::new(records),
            unfinished: OnceLock::new(),
            live_bytes,
            counts,
            start,
            stats,
            last_batch_end,
        }
    }

    pub(crate) fn cpu(&self) -> CpuKind {
        self.hasher.cpu()
    }

    pub(crate) fn is_by_hash(&self) -> bool {
        self.hasher.has_digests()
    }

    /// Where a later load continues.
    pub(crate) fn end(&self) -> ScanStart {
        let segments = &self.records.listing.segments;
        let len = segments.last().map_or(0, |last| last.len);
        ScanStart {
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
    pub(crate) fn get(&self, id: &[u8], cursor: &mut ReadCursor) -> Result<Option<TransactionEntry>, Error> {
        let mut found = Ok(None);
        self.find(id, &mut |newest| {
            found = self.read_if_id(newest, id, cursor);
            // Stop the search at the id's entry, or at an error.
            !matches!(found, Ok(None))
        });
        found
    }

    /// Calls `is_key` for each slot whose tag matches `id`, until it returns true. Returns whether it did.
    fn find(&self, id: &[u8], is_key: &mut dyn FnMut(NewestRecord) -> bool) -> bool {
        self.index.find(self.hasher.cpu(), self.hasher.hash(id), is_key).is_some()
    }

    /// Reads the record of a slot whose tag matches `id`. Returns `None` for a tombstone, or if the record is of
    /// another id.
    fn read_if_id(
        &self,
        newest: NewestRecord,
        id: &[u8],
        cursor: &mut ReadCursor,
    ) -> Result<Option<TransactionEntry>, Error> {
        let Some(wanted) = self.location_of(newest) else { return Ok(None) };
        let found = self.records.entry(self.cpu(), cursor, wanted)?;
        let stored_id = canonical(found.stored_id());
        if *stored_id == *id {
            return Ok(Some(found));
        }

        // The record has another id. If a lookup of that id also leads to this slot, two tags have collided, which is
        // harmless. If not, the log has changed.
        let is_collision = self.find(&stored_id, &mut |slot| slot == newest);
        if is_collision { Ok(None) } else { Err(self.records.changed(wanted.batch, REPLACED)) }
    }

    /// Looks up a canonical id in an upper layer, where a tombstone hides the id's entries in the lower layers.
    pub(crate) fn get_or_tombstone(&self, id: &[u8], cursor: &mut ReadCursor) -> Result<InLayer, Error> {
        // Collect the batches of all slots whose tag matches. Returning false continues the search.
        let mut batches = Vec::new();
        self.find(id, &mut |slot| {
            batches.extend(self.side.batch(slot));
            false
        });
        if !batches.is_empty()
            && let Some(entry) = self.get(id, cursor)?
        {
            return Ok(InLayer::Entry(entry));
        }

        // The layer has no value for the id. So if any of these batches has a tombstone of it, the id is deleted.
        let mut is_deleted = false;
        for batch in batches {
            self.records.read_batch(cursor, batch, |record, _, _| {
                is_deleted |=
                    record.value.is_none() && id_of(&record).is_some_and(|key| *canonical(key) == *id);
            })?;
        }
        Ok(if is_deleted { InLayer::Deleted } else { InLayer::Absent })
    }

    /// Visits the canonical ids that an upper layer deletes. It may visit an id twice, or one that the layer has since
    /// written again.
    pub(crate) fn deleted_ids(&self, visit: &mut dyn FnMut(&[u8])) -> Result<(), Error> {
        let cursor = &mut ReadCursor::default();
        let slots =
            self.index.with_kinds([RecordKind::Tombstone, RecordKind::BatchedTombstone, RecordKind::Side]);
        let mut batches: Vec<_> = slots.into_iter().filter_map(|slot| self.side.batch(slot)).collect();
        batches.sort_unstable();
        batches.dedup();
        batches.into_iter().try_for_each(|batch| {
            self.records.read_batch(cursor, batch, |record, _, _| {
                if let Some(id) = id_of(&record)
                    && record.value.is_none()
                {
                    visit(&canonical(id));
                }
            })
        })
    }

    /// Visits the entries in `states` in log order.
    pub(crate) fn for_each(&self, states: &[TransactionState], visit: EntryVisitor<'_>) -> Result<(), Error> {
        let keep = |state| states.contains(&state);
        let cursor = &mut ReadCursor::default();
        // Few ids are in non-final states, so their records are located all at once.
        if !states.iter().copied().any(is_final) {
            return self.records.read(self.cpu(), cursor, &self.locate(&keep), visit);
        }
        // The query may select all ids, whose locations would not stay in the CPU cache. So locate them a chunk at a
        // time.
        let mut flow = ControlFlow::Continue(());
        for entries in self.sorted_entries(&keep).chunks(LOCATED_AT_ONCE.get()) {
            self.records.read(self.cpu(), cursor, &self.locations_of(entries, &keep), &mut |entry| {
                flow = visit(entry);
                flow
            })?;
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// The records in the states that `keep` accepts, in log order, found from the index alone.
    pub(crate) fn locate(&self, keep: &dyn Fn(TransactionState) -> bool) -> Vec<IdLocation> {
        let needs_final = TransactionState::ALL.into_iter().any(|state| keep(state) && is_final(state));
        match self.unfinished.get() {
            Some(known) if !needs_final => known.iter().filter(|at| keep(at.state)).copied().collect(),
            _ => self.scan(keep),
        }
    }

    /// Finds the records in non-final states ahead of an election.
    pub(crate) fn remember_unfinished(&self) {
        self.unfinished.get_or_init(|| self.scan(&|state| !is_final(state)));
    }

    /// Locates the records in the accepted states by scanning the whole table.
    fn scan(&self, keep: &dyn Fn(TransactionState) -> bool) -> Vec<IdLocation> {
        self.locations_of(&self.sorted_entries(keep), keep)
    }

    /// The entries that may be in the accepted states, in log order.
    pub(crate) fn sorted_entries(&self, keep: &dyn Fn(TransactionState) -> bool) -> Vec<NewestRecord> {
        let kept = self.counts.iter().filter(|(state, count)| *count > 0 && keep(*state));
        let kinds: Vec<_> = kept.map(|(state, _)| RecordKind::State(state)).collect();
        if kinds.is_empty() {
            return Vec::new();
        }
        let mut entries = self.index.with_kinds(kinds.iter().copied().chain([RecordKind::Side]));
        sort_by_address(&mut entries);
        entries
    }

    /// The locations of the entries that have a value in an accepted state. `entries` come from `sorted_entries`, so
    /// only the side entries among them can still be in another state.
    pub(crate) fn locations_of(
        &self,
        entries: &[NewestRecord],
        keep: &dyn Fn(TransactionState) -> bool,
    ) -> Vec<IdLocation> {
        let mut wanted = Vec::with_capacity(entries.len());
        for &entry in entries {
            if let Some(location) = self.location_of(entry)
                && (!entry.is_side() || keep(location.state))
            {
                wanted.push(location);
            }
        }
        wanted
    }

    pub(crate) fn live_records(&self) -> LiveRecords {
        LiveRecords::new(&self.index, self.locate_sides(), self.counts.total(), self.records.listing.bytes())
    }

    /// The records with a value that are in compressed or multi-record batches, in log order.
    fn locate_sides(&self) -> Vec<IdLocation> {
        if self.index.counts()[RecordKind::Side.code()] == 0 {
            return Vec::new();
        }
        let mut entries = self.index.with_kinds([RecordKind::Side]);
        sort_by_address(&mut entries);
        entries.into_iter().filter_map(|entry| self.location_of(entry)).collect()
    }

    /// Where the record of an entry is, or `None` for a tombstone.
    #[inline]
    fn location_of(&self, newest: NewestRecord) -> Option<IdLocation> {
        let (batch, SideRecord { ordinal, kind }) = match newest.kind() {
            RecordKind::Side => self.side.get(newest.address())?,
            kind => (newest.address(), SideRecord { ordinal: 0, kind }),
        };
        let RecordKind::State(state) = kind else { return None };
        Some(IdLocation { batch, ordinal, state })
    }

    /// The position of each id's newest record, including tombstones, in log order.
    pub(crate) fn live_positions(&self) -> Result<Vec<LivePosition>, Error> {
        let mut entries = Vec::with_capacity(self.index.len());
        self.index.for_each(|newest| entries.push(newest));
        sort_by_address(&mut entries);

        let mut live = Vec::with_capacity(entries.len());
        let mut cursor = ReadCursor::default();
        // Each entry gives one position, so `live.len()` is also the index of the next entry.
        while let Some(&newest) = entries.get(live.len()) {
            let address = newest.address();
            let missing = || self.records.changed(address, REPLACED);
            match newest.kind() {
                RecordKind::State(_) | RecordKind::Tombstone => {
                    let only_record = 0;
                    live.push(self.records.position(address, only_record));
                }
                RecordKind::Side => {
                    let (batch, record) = self.side.get(address).ok_or_else(missing)?;
                    live.push(self.records.position(batch, record.ordinal));
                }
                // The load does not store the index of such a record in its batch, because only compaction needs it.
                // Read the batch to find the indexes of all its live tombstones. The first record has the address of
                // the batch, and each record's size leads to the address of the next.
                RecordKind::BatchedTombstone => {
                    let batch = self.side.batch(newest).ok_or_else(missing)?;
                    let before = live.len();
                    let mut record_address = batch;
                    self.records.read_batch(&mut cursor, batch, |record, ordinal, _| {
                        if entries.get(live.len()).is_some_and(|next| next.address() == record_address) {
                            live.push(self.records.position(batch, ordinal));
                        }
                        record_address += record.size as u64;
                    })?;
                    if live.len() == before {
                        return Err(missing());
                    }
                }
            }
        }
        debug_assert!(live.is_sorted(), "addresses rise in log order");
        Ok(live)
    }

    /// Total size of the newest records, each with its share of the batch header. `mapped` has the load's mappings.
    ///
    /// # Errors
    /// [`Error::Cancelled`] once `is_stopped` is true, [`Error::Io`], [`Error::Changed`].
    pub(crate) fn live_bytes(
        &self,
        mapped: Option<&impl LogKeys>,
        is_stopped: &dyn Fn() -> bool,
    ) -> Result<u64, Error> {
        if let Some(bytes) = self.live_bytes {
            return Ok(bytes);
        }
        if let Some(mapped) = mapped
            && let Some(bytes) = self.sum_of_batch_lengths(mapped, is_stopped)
        {
            return Ok(bytes);
        }

        let mut bytes = 0;
        self.for_each(&TransactionState::ALL, &mut |entry| {
            bytes += u64::from(entry.stored_bytes);
            if is_stopped() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if is_stopped() { Err(Error::Cancelled) } else { Ok(bytes) }
    }

    /// The live bytes, from the length fields of the batches in the mapped log. Returns `None` if those lengths are
    /// not enough or cannot be read, or once `is_stopped` is true.
    fn sum_of_batch_lengths(&self, mapped: &impl LogKeys, is_stopped: &dyn Fn() -> bool) -> Option<u64> {
        const PREFETCHED_BATCHES: usize = 64;
        /// The position in a batch at which its length field ends.
        const LENGTH_END: usize = 12;

        // Each live record must have a batch to itself.
        let singles = self.index.with_kinds(TransactionState::ALL.map(RecordKind::State));
        if singles.len() != self.counts.total() {
            return None;
        }
        // Compaction must have moved nothing. It pins the segments (holds them open) before it starts, so segments
        // that are not pinned are unchanged.
        if self.records.pinned.get().is_some() {
            return None;
        }

        let sums = singles.chunks(PREFETCHED_BATCHES).map(|entries| {
            entries.iter().for_each(|entry| prefetch_at(mapped.from(entry.address()), LENGTH_END));
            let batches = entries.iter().map(|entry| mapped.from(entry.address()));
            let sizes = batches.map(|batch| Some(FramePrefix::parse(batch, batch.len() as u64).ok()?.size));
            let sum = sizes.sum::<Option<u64>>()?;
            if is_stopped() { None } else { Some(sum) }
        });
        sums.sum()
    }
}

pub(in crate::replay) fn id_of<'r>(record: &Record<'r>) -> Option<&'r [u8]> {
    match Key::parse(record.key?) {
        Ok(Key::TransactionalId(id)) => Some(id),
        _ => None,
    }
}
