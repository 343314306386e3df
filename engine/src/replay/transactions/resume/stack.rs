//! A map in layers, for a load that did not scan the whole log.
//!
//! The *bottom* covers the start of the log. It is a checkpoint, an earlier replay, or the [id offsets](IdOffsets). The
//! upper layers index the ranges that were appended later.
//!
//! The layers answer lookups, the counts, and queries for ids in non-final states. In three cases the stack instead
//! replays the whole log into one layer, which then answers everything:
//!
//! - A query reads every id, which costs as much as a replay anyway.
//! - A query finds that the checkpoint does not match the log.
//! - A query needs counts, and the bottom is the id offsets, which have none.
//!
//! A layer *is resumed* if its range starts after the start of the log, which makes it an upper layer.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::base_checkpoint::OpenCheckpoint;
use super::changed_ids::{ChangedIds, check_collision};
use super::id_offsets::IdOffsets;
use crate::format::error::{Corruption, Error};
use crate::format::transaction_log::TransactionState;
use crate::log::LogListing;
use crate::replay::scan::checkpoint::CheckpointStatus;
use crate::replay::scan::stats::StateCounts;
use crate::replay::scan::{
    Cancel, IoUsed, LoadContext, LogRange, MapBudget, ScanConfig, ScanStart, Totals, scan_partition,
};
use crate::replay::transactions::checkpoint::{StoredRecord, StoredRecords};
use crate::replay::transactions::fill::IndexBuilder;
use crate::replay::transactions::query::{
    EntryRef, IdLayer, InLayer, LogAccess, ReadCursor, RecordReader, TransactionEntry, canonical,
};
use crate::runtime::checkpoint::{Checkpoint, Mismatch};
use crate::runtime::throttle::Pacer;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// Records that a replay reads in the time that it takes to look up an id in all layers.
const RECORDS_PER_LOOKUP: u64 = 12;
/// Up to this many lookups are always made, because they cost too little to be worth a replay.
const FREE_LOOKUPS: Threshold<u64> = Threshold::new(256, &[0]);
/// The memory that a batch of lookups takes for a typical id: its copy, and its place in the lists of candidates.
const BYTES_PER_LOOKUP: u64 = 128;

/// The part of a map that a load does not have to replay.
#[derive(Clone, Debug, Default)]
pub(crate) struct Base {
    pub(crate) checkpoint: Option<Arc<OpenCheckpoint>>,
    /// The id offsets, if they are used in place of a checkpoint.
    pub(crate) id_offsets: Option<Arc<IdOffsets>>,
    /// Why there is no checkpoint.
    pub(crate) rejected: Option<String>,
    /// The layers of earlier loads, oldest first. If the first one covers the start of the log, it is the bottom. If
    /// not, they are all above the checkpoint or the id offsets.
    pub(crate) layers: Vec<Arc<IdLayer>>,
    /// Where the load continues.
    pub(crate) end: ScanStart,
}

/// Totals over all ids.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MapTotals {
    pub(crate) counts: StateCounts,
    /// Known only if the bottom is a checkpoint, which stores it.
    pub(crate) live_bytes: Option<u64>,
}

/// The layers of a map.
#[derive(Debug)]
pub(crate) struct Stack {
    base: Base,
    /// The layer that this load scanned.
    pub(crate) top: Arc<IdLayer>,
    /// One layer for the whole log. Once it exists, it answers everything.
    whole: OnceLock<Arc<IdLayer>>,
    /// Held during the replay for `whole`. It stores any corruption that the replay found, for later queries.
    replaying: Mutex<Option<Box<Corruption>>>,
    /// The totals over all layers, once they are computed.
    summary: OnceLock<MapTotals>,
    /// The limit in bytes for the replay and the lookups that a query may need.
    memory_budget: Option<u64>,
}

impl Stack {
    pub(crate) fn new(base: Base, top: IdLayer, memory_budget: Option<u64>) -> Self {
        let top = Arc::new(top);
        let whole = if top.start.is_resumed() { OnceLock::new() } else { OnceLock::from(Arc::clone(&top)) };
        Self { base, top, whole, replaying: Mutex::default(), summary: OnceLock::new(), memory_budget }
    }

    /// The base for a later load of `log`, which must have had only appends since this map was loaded.
    ///
    /// A layer is kept only if it is more than twice as large as the log after it. A smaller one is dropped, and the
    /// later load replays its range again. The number of layers thus stays logarithmic.
    pub(crate) fn base_for(&self, log: &LogListing) -> Option<Base> {
        let mut layers: Vec<_> = if let Some(whole) = self.whole.get() {
            vec![Arc::clone(whole)]
        } else if self.is_rejected() {
            return None;
        } else {
            self.layers().cloned().collect()
        };
        let mut end = layers.last()?.end();
        // The log must still reach the point at which the newest layer ends.
        if log.segments.get(end.segment)?.len < end.position {
            return None;
        }

        // Drop the small layers, newest first. The bytes that remain from a layer's start are the layer plus the log
        // after it. So a layer is at most twice as large as that log if the sum is at most three times as large.
        while let Some(last) = layers.pop_if(|last| last.start.remaining(log) <= 3 * end.remaining(log)) {
            end = last.start.clone();
        }
        Some(Base { layers, end, ..self.base.clone() })
    }

    /// The layer that reads the current segments.
    pub(crate) fn newest(&self) -> &IdLayer {
        self.whole.get().unwrap_or(&self.top)
    }

    /// All layers, oldest first.
    fn layers(&self) -> impl DoubleEndedIterator<Item = &Arc<IdLayer>> {
        self.base.layers.iter().chain([&self.top])
    }

    /// Whether no layer covers the start of the log, so that the bottom is a checkpoint or the id offsets.
    fn is_bottom_a_file(&self) -> bool {
        self.layers().all(|layer| layer.start.is_resumed())
    }

    /// The checkpoint, if it is the bottom.
    fn checkpoint(&self) -> Option<&OpenCheckpoint> {
        let checkpoint = self.base.checkpoint.as_deref()?;
        self.is_bottom_a_file().then_some(checkpoint)
    }

    /// The id offsets, if they are the bottom.
    fn id_offsets(&self) -> Option<&IdOffsets> {
        let id_offsets = self.base.id_offsets.as_deref()?;
        self.is_bottom_a_file().then_some(id_offsets)
    }

    pub(crate) fn began_with_id_offsets(&self) -> bool {
        self.base.id_offsets.is_some()
    }

    /// Whether the map still depends on the id offsets.
    pub(crate) fn is_provisional(&self) -> bool {
        self.id_offsets().is_some() && self.whole.get().is_none()
    }

    /// Whether the bottom is a file in which a mismatch was found.
    fn is_rejected(&self) -> bool {
        self.checkpoint().is_some_and(|checkpoint| checkpoint.damage.is_found())
            || self.id_offsets().is_some_and(|id_offsets| id_offsets.damage.is_found())
    }

    pub(crate) fn status(&self) -> CheckpointStatus {
        if let Some(id_offsets) = self.id_offsets()
            && self.is_provisional()
        {
            return id_offsets.status();
        }
        let rejected = self.base.rejected.clone();
        let replayed = CheckpointStatus { rejected, is_verified: true, ..CheckpointStatus::default() };
        self.base.checkpoint.as_ref().map_or(replayed, |checkpoint| checkpoint.status())
    }

    /// Memory use in bytes. A checkpoint is only in the page cache.
    pub(crate) fn bytes(&self) -> usize {
        // After a full scan, `whole` is the top layer itself, and must not be counted twice.
        let replayed = if self.top.start.is_resumed() { self.whole.get() } else { None };
        self.layers().chain(replayed).map(|layer| layer.bytes()).sum()
    }

    /// One layer for the whole log. Replays it on this thread if necessary.
    pub(crate) fn whole(&self) -> Result<&IdLayer, Error> {
        if let Some(whole) = self.whole.get() {
            return Ok(whole);
        }
        let mut corruption = self.replaying.lock();
        // Another thread may have replayed the log while this one waited for the lock.
        if let Some(whole) = self.whole.get() {
            return Ok(whole);
        }
        if let Some(found) = &*corruption {
            return Err(Error::Corrupt(found.clone()));
        }

        let replayed = self.replay();
        if let Err(error @ Error::Corrupt(found)) = &replayed {
            *corruption = Some(found.clone());
            self.reject(error);
        }
        let whole = Arc::new(replayed?);
        // The replay has checked every byte that the checkpoint let the load skip.
        if let Some(checkpoint) = self.checkpoint() {
            checkpoint.is_verified.store(true, Ordering::Relaxed);
        }
        Ok(self.whole.get_or_init(|| whole))
    }

    /// Replays the whole log on this thread.
    fn replay(&self) -> Result<IdLayer, Error> {
        let records = RecordReader::clone(&self.top.records);
        let start = ScanStart::default();
        let context = LoadContext {
            storage: &*records.files(),
            io: IoUsed::Pread,
            config: ScanConfig::strict(records.limits.clone(), self.top.cpu()),
            hasher: &self.top.hasher,
            threads: 1,
            segments: records.listing.segments.len(),
            bytes: records.listing.bytes(),
            chunk_bytes: 256 << 10,
            budget: &MapBudget::new(self.memory_budget),
            cancel: &Cancel::new(),
            is_abandoned: &AtomicBool::new(false),
            totals: &Totals::default(),
        };
        let range = LogRange { listing: &records.listing, addresses: &records.addresses, start: &start };
        let finished = scan_partition::<IndexBuilder, _>(range, &(), &context, Ok)?;
        Ok(IdLayer::new(finished, start.clone(), Arc::clone(&self.top.hasher), records.clone()))
    }

    /// Stops using the checkpoint or the id offsets, after a mismatch.
    fn reject(&self, reason: &dyn std::fmt::Display) {
        let records = &self.top.records;
        let partition = &records.listing.topic_partition;
        if let Some(checkpoint) = self.checkpoint() {
            checkpoint.damage.record(Checkpoint::Index, partition, reason);
        } else if let Some(id_offsets) = self.id_offsets() {
            let is_first_mismatch = id_offsets.damage.record(Checkpoint::IdOffsets, partition, reason);
            if is_first_mismatch {
                IdOffsets::discard(records);
            }
        }
    }

    /// Whether the layers answer queries: there is no layer for the whole log yet, and no mismatch was found.
    fn uses_layers(&self) -> bool {
        self.whole.get().is_none() && !self.is_rejected()
    }

    /// Runs a query on the layers. `None` means that [`whole`](Self::whole) must answer it.
    fn try_on_layers<T>(&self, query: impl FnOnce() -> Result<T, Mismatch>) -> Option<T> {
        if !self.uses_layers() {
            return None;
        }
        query().inspect_err(|mismatch| self.reject(mismatch)).ok()
    }

    /// Looks up a canonical id.
    pub(crate) fn get(&self, id: &[u8]) -> Result<Option<TransactionEntry>, Error> {
        let mut upper_cursor = ReadCursor::default();
        let mut bottom_cursor = ReadCursor::default();
        match self.try_on_layers(|| self.get_layered(id, &mut upper_cursor, &mut bottom_cursor)) {
            Some(found) => Ok(found),
            None => self.whole()?.get(id, &mut upper_cursor),
        }
    }

    /// Looks up an id from the top layer down. The two cursors keep the files of the upper layers and of the bottom
    /// open.
    fn get_layered(
        &self,
        id: &[u8],
        upper_cursor: &mut ReadCursor,
        bottom_cursor: &mut ReadCursor,
    ) -> Result<Option<TransactionEntry>, Mismatch> {
        for layer in self.upper_layers() {
            match layer.get_or_tombstone(id, upper_cursor)? {
                InLayer::Entry(entry) => return Ok(Some(entry)),
                InLayer::Deleted => return Ok(None),
                InLayer::Absent => {}
            }
        }
        self.get_bottom(id, bottom_cursor)
    }

    /// The oldest layer. It is the bottom unless a checkpoint or the id offsets are.
    fn oldest_layer(&self) -> &IdLayer {
        self.base.layers.first().unwrap_or(&self.top)
    }

    /// Looks up an id in the bottom.
    fn get_bottom(&self, id: &[u8], cursor: &mut ReadCursor) -> Result<Option<TransactionEntry>, Mismatch> {
        if let Some(id_offsets) = self.id_offsets() {
            return id_offsets.get(id, &self.top.records, cursor);
        }
        let Some(OpenCheckpoint { image, .. }) = self.checkpoint() else {
            return Ok(self.oldest_layer().get(id, cursor)?);
        };
        // A checkpoint stores no ids, so read each record whose hash matches, and compare its id.
        for location in image.candidates(self.top.cpu(), id)? {
            let entry = self.top.records.entry(self.top.cpu(), cursor, location)?;
            let found = canonical(entry.stored_id());
            if *found == *id {
                return Ok(Some(entry));
            }
            check_collision(image, &self.top, &found, location)?;
        }
        Ok(None)
    }

    /// The entries in some non-final states, in log order; `None` if [`whole`](Self::whole) must find them.
    pub(crate) fn unfinished(&self, states: &[TransactionState]) -> Option<UnfinishedEntries> {
        self.try_on_layers(|| {
            let mut found = UnfinishedEntries::default();
            if let Some(checkpoint) = self.checkpoint() {
                found.stored = checkpoint.image.stored(states)?;
            }
            let cursor = &mut ReadCursor::default();
            if let Some(id_offsets) = self.id_offsets() {
                found.entries = id_offsets.unfinished(states, &self.top.records, cursor)?.into_iter();
            }

            // From the bottom up, each layer replaces or deletes some of the entries so far, and adds its own.
            for layer in self.layers().filter(|layer| layer.index.len() > 0) {
                let mut entries = Vec::new();
                for entry in std::mem::take(&mut found) {
                    if let InLayer::Absent = layer.get_or_tombstone(&canonical(entry.stored_id()), cursor)? {
                        entries.push(entry);
                    }
                }
                layer.for_each(states, &mut |entry| {
                    entries.push(entry.to_entry());
                    ControlFlow::Continue(())
                })?;
                found.entries = entries.into_iter();
            }
            Ok(found)
        })
    }

    /// The totals of the bottom.
    fn bottom_summary(&self) -> MapTotals {
        match self.checkpoint().map(|checkpoint| &checkpoint.image.header) {
            Some(header) => {
                MapTotals { counts: StateCounts(header.ids), live_bytes: Some(header.live_bytes) }
            }
            None => MapTotals { counts: self.oldest_layer().counts, live_bytes: None },
        }
    }

    /// The totals. The first call looks up the ids of the upper layers, or replays the log if that is faster or the
    /// lookups would exceed the memory budget.
    pub(crate) fn summary(&self, access: LogAccess) -> Result<MapTotals, Error> {
        // Reuse the earlier result while the layers still answer queries.
        if let Some(summary) = self.summary.get()
            && self.uses_layers()
        {
            return Ok(*summary);
        }

        if self.can_count_by_lookups()
            && let Some(summary) = self.try_on_layers(|| self.layered_summary(access))
        {
            return Ok(*self.summary.get_or_init(|| summary));
        }
        Ok(MapTotals { counts: self.whole()?.counts, live_bytes: None })
    }

    /// Whether the totals should come from looking up each id of the upper layers in the bottom. The bottom must have
    /// totals, and the lookups must be few enough to be faster than a replay and to fit the memory budget.
    fn can_count_by_lookups(&self) -> bool {
        let lookups = self.upper_layers().map(|layer| layer.index.len() as u64).sum::<u64>();
        let max_by_time = self.top.stats.records / RECORDS_PER_LOOKUP;
        let max_by_memory = self.memory_budget.map_or(u64::MAX, |bytes| bytes / BYTES_PER_LOOKUP);
        let has_totals = self.id_offsets().is_none();
        has_totals && lookups <= FREE_LOOKUPS.get().max(max_by_time.min(max_by_memory))
    }

    /// The layers above the bottom, newest first.
    fn upper_layers(&self) -> impl Iterator<Item = &Arc<IdLayer>> {
        self.layers().rev().take_while(|layer| layer.start.is_resumed())
    }

    /// The totals of the bottom, plus the entries of the upper layers, minus the entries that those replace or delete.
    fn layered_summary(&self, access: LogAccess) -> Result<MapTotals, Mismatch> {
        let mut summary = self.bottom_summary();
        let mut changed = ChangedIds::default();
        // From the top down, count each entry unless a newer layer has changed its id.
        for layer in self.upper_layers() {
            let mut changed_here = ChangedIds::default();
            let newer: HashSet<&[u8]> = changed.iter().collect();
            layer.for_each(&TransactionState::ALL, &mut |entry| {
                let id = canonical(entry.stored_id());
                if !newer.contains(&*id) {
                    summary.add(entry);
                    changed_here.push(&id);
                }
                ControlFlow::Continue(())
            })?;
            layer.deleted_ids(&mut |id| changed_here.push(id))?;
            changed.append(changed_here);
        }

        let subtract = &mut |entry: EntryRef<'_>| summary.subtract(entry);
        match self.checkpoint() {
            Some(checkpoint) => changed.find_in_checkpoint(&checkpoint.image, &self.top, access, subtract)?,
            None => changed.find_in_layer(self.oldest_layer(), subtract)?,
        }
        Ok(summary)
    }

    /// Checks the bytes that the checkpoint let the load skip. After a mismatch, a replay decides whether they are
    /// corrupt.
    pub(crate) fn verify(&self, pace: Pacer<'_>) -> Result<(), Error> {
        let Some(checkpoint) = self.checkpoint() else {
            // The id offsets have no checksums of all covered bytes, so only a replay can check those.
            return if self.is_provisional() { self.whole().map(drop) } else { Ok(()) };
        };

        let records = &self.top.records;
        let image = &checkpoint.image;
        let files = records.files();
        let mut segments = image.header.segments.iter().zip(&records.listing.segments);
        // Check the checkpoint's own file. Then check the covered segments, unless they were compared already.
        let mut checked = image.verify(pace);
        if checked.is_ok() && !checkpoint.is_verified.load(Ordering::Relaxed) {
            checked = segments.try_for_each(|(covered, info)| covered.check_content(&*files, info, pace));
        }

        match checked {
            Ok(()) => checkpoint.is_verified.store(true, Ordering::Relaxed),
            Err(Mismatch::Log(Error::Cancelled)) => return Err(Error::Cancelled),
            Err(mismatch) => self.reject(&mismatch),
        }
        if self.is_rejected() { self.whole().map(drop) } else { Ok(()) }
    }
}

/// Unfinished transactions in log order. They come either straight from a checkpoint's records, which are copied one at
/// a time, or from a list that combines all layers.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedEntries {
    /// The checkpoint's records.
    stored: StoredRecords,
    /// The index of the next record in `stored`.
    next: usize,
    /// The list that combines the layers.
    entries: std::vec::IntoIter<TransactionEntry>,
}

impl Iterator for UnfinishedEntries {
    type Item = TransactionEntry;

    fn next(&mut self) -> Option<TransactionEntry> {
        let Some((state, StoredRecord { offset, stored_bytes, id, value })) = self.stored.get(self.next)
        else {
            return self.entries.next();
        };
        self.next += 1;
        Some(EntryRef { offset, state, stored_bytes, id, value }.to_entry())
    }
}

impl MapTotals {
    fn add(&mut self, entry: EntryRef<'_>) {
        self.change(entry, 1);
    }

    fn subtract(&mut self, entry: EntryRef<'_>) {
        self.change(entry, -1);
    }

    /// Adds an entry to the totals if `sign` is 1, and subtracts it if `sign` is −1.
    fn change(&mut self, entry: EntryRef<'_>, sign: i64) {
        let count = &mut self.counts.0[entry.state() as usize];
        *count = count.saturating_add_signed(sign);
        let bytes = sign * i64::from(entry.stored_bytes());
        self.live_bytes = self.live_bytes.map(|total| total.saturating_add_signed(bytes));
    }
}
