//! One pass over a loaded log, which tells its visitor for every record whether it is live. Several threads can share
//! the pass, each with its own ranges of the segments.
//!
//! The profiler uses this to explain what a log consists of. The walk reads each segment one window at a time. For
//! runs, it reuses the framing and CRC checks of the replay's [fast path](crate::replay::transactions::batches). That
//! path returns the run's view, and a `Single` with the positions of each record's fields in the view. The walk reads
//! any other batch record by record.
//!
//! [`LogWalk`] is the entry point. It lends a [`SharedWalk`] to the threads. Each range gets a [`Walker`], whose fast
//! path is [`WalkRun`].

use std::hint::select_unpredictable;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::partition_map::PartitionMap;
use crate::format::batch::{BatchFrame, Decompressor, HEADER_LEN, Limits, single_timestamp};
use crate::format::error::Error;
use crate::format::transaction_log::value::status_code;
use crate::format::transaction_log::{Key, TransactionState};
use crate::format::types::Offset;
use crate::log::LogListing;
use crate::log::segment::{Access, Frame, Next, SegmentReader};
use crate::replay::scan::{Cancel, IoUsed, ReadBuffer, ScanWindow};
use crate::replay::transactions::batches::fast_path::RunScratch;
use crate::replay::transactions::batches::framing::Single;
use crate::replay::transactions::batches::layout::{RUN_START, RunView, batch_size, bytes};
use crate::replay::transactions::batches::recent::hash_text;
use crate::replay::transactions::live::{LiveRange, LiveRecords};
use crate::replay::transactions::query::{EntryRef, IdLayer, REPLACED, canonical};
use crate::sys::hash::IdHasher;
use crate::sys::io::Storage;
use crate::sys::machine::cpu::{BLOCK, Cpu, Work, loops};

/// The bytes that are read at once, and between two checks for cancellation.
const WINDOW_BYTES: usize = 112 << 10;
/// The most records in one visit. They and their batches stay in the L1 cache while the visitor makes several short
/// loops over them, which the CPU overlaps better than one long loop.
const RECORDS_PER_VISIT: usize = 48;
/// The size of a cache line.
const CACHE_LINE: u64 = BLOCK as u64;

/// Takes some records, and the hash of each one's id.
type WalkVisitor<'a> = &'a mut dyn FnMut(&[WalkedRecord<'_>], &[u64]);
/// A [`WalkVisitor`] that can ask the walk to stop. It then still gets the rest of the current batch or run.
type RangeVisitor<'a> = &'a mut dyn FnMut(&[WalkedRecord<'_>], &[u64]) -> ControlFlow<()>;

/// A record that is not in a control batch.
#[derive(Clone, Copy, Debug)]
pub struct WalkedRecord<'a> {
    /// Byte position of its batch in the segment.
    pub position: u64,
    /// Offset of the record.
    pub offset: Offset,
    /// Unix time in ms.
    pub timestamp: i64,
    /// Size in bytes, without the batch header.
    pub size: usize,
    /// The id as stored; `None` if the key has an unknown version.
    pub id: Option<&'a [u8]>,
    /// `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// Set if the record is the newest of its id and has a value. It has the record's state, and its size including an
    /// equal share of the batch header.
    pub live: Option<(TransactionState, u32)>,
}

impl<'a> WalkedRecord<'a> {
    const NONE: Self =
        Self { position: 0, offset: Offset(0), timestamp: 0, size: 0, id: None, value: None, live: None };

    /// The map's entry, if the record is live.
    #[inline(always)]
    pub fn entry(&self) -> Option<EntryRef<'a>> {
        let (state, stored_bytes) = self.live?;
        Some(EntryRef { offset: self.offset, state, stored_bytes, id: self.id?, value: self.value? })
    }
}

/// A sequential pass over the log that a map was loaded from.
#[derive(Debug)]
pub struct LogWalk<'a> {
    map: &'a PartitionMap,
    io: IoUsed,
    cancel: &'a Cancel,
}

impl<'a> LogWalk<'a> {
    /// Prepares a walk. `io` is the mode of the load. A load that mapped the files required them not to change, so the
    /// walk then maps them too, and does not check the CRCs of single-record batches again. In any other mode it checks
    /// every CRC.
    pub fn new(map: &'a PartitionMap, io: IoUsed, cancel: &'a Cancel) -> Self {
        Self { map, io, cancel }
    }

    /// Whether a later listing shows the same log, except for appends.
    pub fn is_start_of(&self, later: &LogListing) -> bool {
        let stack = self.map.stack();
        let loaded = &stack.newest().records.listing;
        let is_unchanged = |number: usize| {
            let segment = &loaded.segments[number];
            let may_grow = number + 1 == loaded.segments.len();
            let Some(now) = later.segments.get(number) else { return false };
            let has_grown = may_grow && now.len > segment.len;
            now.base_offset == segment.base_offset && (now.len == segment.len || has_grown)
        };
        loaded.log_start_offset() == later.log_start_offset() && (0..loaded.segments.len()).all(is_unchanged)
    }

    /// Visits the loaded records in log order, several at a time. It needs up to 8 bytes for each entry of the map, or 16
    /// for one in a compressed or multi-record batch.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Cancelled`]. [`Error::Changed`] or [`Error::Corrupt`] if the log has changed, or has
    /// corruption that a lenient load skipped.
    pub fn for_each(&self, visit: &mut dyn FnMut(&[WalkedRecord<'_>])) -> Result<(), Error> {
        self.for_each_hashed(&mut |records, _| visit(records))
    }

    /// Like [`for_each`](Self::for_each), with a hash of each record's id as Kafka decodes it. The hash function is
    /// seeded at random for each load.
    ///
    /// # Errors
    /// As for `for_each`.
    pub fn for_each_hashed(&self, visit: WalkVisitor<'_>) -> Result<(), Error> {
        self.share(|walk| {
            let log = walk.listing();
            let files = walk.files();
            let limits = &walk.layer.records.limits;
            let access =
                if walk.is_mapped { Access::Mapped } else { Access::Positioned { buffer_bytes: HEADER_LEN } };
            let mut buffers = WalkBuffers::default();
            let mut live_count = 0;

            // Start with the segment that holds the log start offset, and stop at a torn tail.
            let log_start = log.log_start_offset();
            let first =
                log.segments.partition_point(|segment| segment.base_offset <= log_start).saturating_sub(1);
            for (number, segment) in log.segments.iter().enumerate().skip(first) {
                let torn = walk.layer.stats.tail.as_ref().filter(|tail| tail.path == segment.path);
                let len = torn.map_or(segment.len, |tail| tail.position);
                let mut reader =
                    SegmentReader::open(&*files, &segment.path, segment.base_offset, len, access)?;
                live_count +=
                    walk.range(number, &mut reader, len, limits, &mut buffers, &mut |records, hashes| {
                        visit(records, hashes);
                        ControlFlow::Continue(())
                    })?;
                if torn.is_some() {
                    break;
                }
            }
            walk.check_complete(live_count)
        })
    }

    /// Finds the live records, and lends `read` a walk that any number of threads can share.
    ///
    /// # Errors
    /// Those of a query of the map, and that of `read`.
    pub fn share<T>(&self, read: impl FnOnce(&SharedWalk<'_>) -> Result<T, Error>) -> Result<T, Error> {
        let stack = self.map.stack();
        let layer = stack.whole()?;
        let is_mapped = self.io == IoUsed::Mmap;
        read(&SharedWalk { layer, live: layer.live_records(), is_mapped, cancel: self.cancel })
    }
}

/// A [`LogWalk`] whose caller divides the log into ranges.
#[derive(Debug)]
pub struct SharedWalk<'a> {
    layer: &'a IdLayer,
    live: LiveRecords,
    is_mapped: bool,
    cancel: &'a Cancel,
}

/// The buffers of one thread of a [`SharedWalk`].
pub struct WalkBuffers {
    window: ReadBuffer,
    scratch: Box<RunScratch>,
}

impl Default for WalkBuffers {
    fn default() -> Self {
        Self { window: ReadBuffer::default(), scratch: RunScratch::boxed() }
    }
}

impl std::fmt::Debug for WalkBuffers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("WalkBuffers").finish_non_exhaustive()
    }
}

impl SharedWalk<'_> {
    /// The segments as they were loaded.
    pub fn listing(&self) -> &LogListing {
        &self.layer.records.listing
    }

    /// A storage in which the paths of the listing lead to the loaded segments.
    pub fn files(&self) -> Arc<dyn Storage> {
        self.layer.records.files()
    }

    /// Visits the batches of segment number `segment` that start between the position of `reader` and byte `until`.
    /// Leaves the reader after the last visited batch, and returns the number of live records.
    ///
    /// # Errors
    /// As for [`LogWalk::for_each`]. A batch that exceeds `limits` counts as a change.
    pub fn range(
        &self,
        segment: usize,
        reader: &mut SegmentReader,
        until: u64,
        limits: &Limits,
        buffers: &mut WalkBuffers,
        visit: RangeVisitor<'_>,
    ) -> Result<usize, Error> {
        let until = until.min(reader.len());
        let segment_start = self.layer.records.addresses.start(segment);
        let mut walker = Walker {
            layer: self.layer,
            live: self.live.range(segment_start + reader.position()..segment_start + until),
            live_count: 0,
            log_start: self.listing().log_start_offset(),
            segment_start,
            is_mapped: self.is_mapped,
            is_stopped: false,
            decompressor: Decompressor::new(),
            limits,
        };
        walker.walk_range(reader, until, buffers, self.cancel, visit)?;
        Ok(walker.live_count)
    }

    /// Checks that the ranges, which had `live_count` live records in all, have met every entry of the map.
    ///
    /// # Errors
    /// [`Error::Changed`]. The place of the change is unknown, so the error names the start of the log.
    pub fn check_complete(&self, live_count: usize) -> Result<(), Error> {
        if live_count != self.layer.counts.total() {
            let log_start_address = 0;
            return Err(self.layer.records.changed(log_start_address, REPLACED));
        }
        Ok(())
    }
}

/// The state of a walk through one range.
struct Walker<'a> {
    /// The map's index of the whole log, with the reader of its records.
    layer: &'a IdLayer,
    live: LiveRange<'a>,
    /// The number of live records so far.
    live_count: usize,
    log_start: Offset,
    /// The address of the current segment: the position of its first byte in the concatenated segments.
    segment_start: u64,
    is_mapped: bool,
    /// Whether the visitor has asked to stop.
    is_stopped: bool,
    decompressor: Decompressor,
    limits: &'a Limits,
}

impl Walker<'_> {
    /// Visits the batches that start before byte `until`, a window at a time.
    fn walk_range(
        &mut self,
        reader: &mut SegmentReader,
        until: u64,
        WalkBuffers { window: buffer, scratch }: &mut WalkBuffers,
        cancel: &Cancel,
        visit: RangeVisitor<'_>,
    ) -> Result<(), Error> {
        let mapping = reader.mapped();
        while reader.position() < until && !self.is_stopped {
            if cancel.is_cancelled() {
                return Err(Error::Cancelled);
            }

            let position = reader.position();
            let end = until.min(position + WINDOW_BYTES as u64);
            let window = match &mapping {
                Some(mapping) => ScanWindow { bytes: mapping, len: mapping.len().min(end as usize), at: 0 },
                None => {
                    // Include the bytes that a view needs before its run. Then round down to a cache line, from whose
                    // start the kernel copies faster.
                    let start = position.saturating_sub(RUN_START as u64) / CACHE_LINE * CACHE_LINE;
                    buffer.begin(start);
                    buffer
                        .fill_window(reader.file(), (end - start) as usize)
                        .map_err(Error::io("read", reader.path()))?
                }
            };
            // `window.at` is the position of the window's first byte in the segment.
            let window_end = window.at + window.len as u64;
            if window_end < end {
                return Err(self.replaced(position));
            }

            let first_byte = (position - window.at) as usize;
            let walked_bytes = self.walk_window(window, first_byte, scratch, visit)?;
            if walked_bytes > 0 {
                reader.skip_to(position + walked_bytes as u64);
                continue;
            }

            // The batch is larger than a window, ends after the range, or is not valid.
            let Next::Frame(found) = reader.next()? else { return Err(self.replaced(position)) };
            let Frame::Batch(frame) = found.frame else { return Err(self.replaced(position)) };
            self.walk_batch(&frame, position, visit)?;
        }
        Ok(())
    }

    /// Visits the batches that are completely in the window, from its byte `first_byte` on. Returns their total size.
    fn walk_window(
        &mut self,
        window: ScanWindow<'_>,
        first_byte: usize,
        scratch: &mut RunScratch,
        visit: RangeVisitor<'_>,
    ) -> Result<usize, Error> {
        scratch.forget_window();
        let mut window_byte = first_byte;
        while !self.is_stopped {
            let walked_bytes =
                self.layer.cpu().run(WalkRun { walker: self, window, window_byte, scratch, visit });
            window_byte += walked_bytes;
            // The fast path took nothing, so read one batch of any kind.
            if walked_bytes == 0 {
                let Ok((frame, _)) = BatchFrame::parse(&window.log()[window_byte..]) else {
                    break;
                };
                let position = window.at + window_byte as u64;
                self.walk_batch(&frame, position, visit)?;
                window_byte += frame.size();
            }
        }
        Ok(window_byte - first_byte)
    }

    /// The record of the single-record batch at `start` in a view. `position` is the batch's position in its segment.
    /// After `None`, the caller must read the batch with `walk_batch`.
    #[inline(always)]
    fn single_record<'v>(
        &mut self,
        view: &'v RunView,
        single: &Single,
        start: u16,
        position: u64,
    ) -> Option<WalkedRecord<'v>> {
        let start = usize::from(start);
        let size = batch_size(view, start);
        let value_at = usize::from(single.value_at);
        let is_tombstone = single.is_tombstone(start);
        // A value ends before the batch's last byte, the header count.
        let value = if is_tombstone { None } else { Some(view.get(value_at..start + size - 1)?) };

        let mut record = WalkedRecord {
            position,
            offset: Offset(i64::from_be_bytes(*bytes(view, start))),
            timestamp: single_timestamp(&view[start..])?,
            size: size - HEADER_LEN,
            id: Some(view[single.id_at.into()..].get(..single.id_len.into())?),
            value,
            live: None,
        };

        // Live records come at random, so select without a branch. A live record without a valid state is not counted,
        // which fails the check at the end of the walk.
        let is_live = self.live.has_single(self.segment_start + position);
        record.live = select_unpredictable(is_live, live_of(&record, HEADER_LEN), None);
        self.live_count += usize::from(record.live.is_some());
        Some(record)
    }

    /// Visits the records of any batch.
    fn walk_batch(
        &mut self,
        frame: &BatchFrame<'_>,
        position: u64,
        visit: RangeVisitor<'_>,
    ) -> Result<(), Error> {
        let records = &self.layer.records;
        let address = self.segment_start + position;
        let batch = frame.verify().map_err(|fault| records.changed(address, fault))?;
        if frame.is_control() || frame.last_offset() < self.log_start {
            return Ok(());
        }

        let header_share = HEADER_LEN.div_ceil(frame.records_count().max(1) as usize);
        let all = batch
            .records(&mut self.decompressor, self.limits)
            .map_err(|fault| records.unreadable(address, frame.base_offset(), &fault))?;
        for (found, ordinal) in all.zip(0..) {
            let found = found.map_err(|fault| records.changed(address, fault))?;
            let mut record = WalkedRecord {
                position,
                offset: found.offset,
                timestamp: found.timestamp,
                size: found.size,
                id: found.key.and_then(id_of),
                value: found.value,
                live: None,
            };
            if self.live.has(address, ordinal) {
                let live =
                    live_of(&record, header_share).ok_or_else(|| records.changed(address, REPLACED))?;
                record.live = Some(live);
                self.live_count += 1;
            }
            let hash = hash_decoded(&self.layer.hasher, record.id.unwrap_or_default());
            self.is_stopped |= visit(&[record], &[hash]).is_break();
        }
        Ok(())
    }

    /// The error for a current segment that no longer has the loaded batch at `position`.
    fn replaced(&self, position: u64) -> Error {
        self.layer.records.changed(self.segment_start + position, REPLACED)
    }
}

/// The fast path: visits one run of single-record batches, and returns its size.
struct WalkRun<'a, 'w> {
    walker: &'a mut Walker<'w>,
    window: ScanWindow<'a>,
    /// The position in the window of the run's first byte.
    window_byte: usize,
    scratch: &'a mut RunScratch,
    visit: RangeVisitor<'a>,
}

impl Work for WalkRun<'_, '_> {
    type Output = usize;
    type Loop = loops::WalkRecords;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> usize {
        let Self { walker, window, window_byte, scratch, visit } = self;
        let checks_crcs = !walker.is_mapped;
        // Each step of the prefetcher fetches a cache line of the next run. It is tuned to four steps for each batch:
        // one in the framing loop, one in the CRC loop, and one in each of the two loops below.
        let Some((view, singles, mut prefetcher)) = scratch.frame(cpu, window, window_byte, checks_crcs)
        else {
            return 0;
        };

        let hasher = &*walker.layer.hasher;
        let run_position = window.at + window_byte as u64;
        let mut records = [WalkedRecord::NONE; RECORDS_PER_VISIT];
        let mut hashes = [0; RECORDS_PER_VISIT];
        let mut walked_bytes = 0;
        for singles in singles.chunks(RECORDS_PER_VISIT) {
            let mut count = 0;
            for (slot, single) in records.iter_mut().zip(singles) {
                prefetcher.step(view);
                let start = (RUN_START + walked_bytes) as u16;
                let Some(record) =
                    walker.single_record(view, single, start, run_position + walked_bytes as u64)
                else {
                    break;
                };
                walked_bytes += HEADER_LEN + record.size;
                *slot = record;
                count += 1;
            }

            for (hash, single) in hashes.iter_mut().zip(singles) {
                prefetcher.step(view);
                if walker.is_mapped {
                    // Take the prefetch step of the CRC loop too, which did not run.
                    prefetcher.step(view);
                }
                let id = &view[single.id_at.into()..];
                let len = usize::from(single.id_len);
                // `hash_text` fails for an id that is not valid UTF-8.
                *hash = hash_text(cpu, hasher, id, len).unwrap_or_else(|| hash_decoded(hasher, &id[..len]));
            }

            // Leave out the records below the log start offset.
            let first = records[..count].iter().take_while(|record| record.offset < walker.log_start).count();
            walker.is_stopped |= visit(&records[first..count], &hashes[first..count]).is_break();
            if count < singles.len() {
                break;
            }
        }
        walked_bytes
    }
}

/// The hash of an id as Kafka decodes it, with any malformed UTF-8 replaced.
#[inline(never)]
fn hash_decoded(hasher: &IdHasher, id: &[u8]) -> u64 {
    hasher.hash(&canonical(id))
}

#[inline(always)]
fn id_of(key: &[u8]) -> Option<&[u8]> {
    match Key::parse(key) {
        Ok(Key::TransactionalId(id)) => Some(id),
        _ => None,
    }
}

/// [`WalkedRecord::live`] for a record with an id and a value. `share` is its part of the batch header.
#[inline(always)]
fn live_of(record: &WalkedRecord<'_>, share: usize) -> Option<(TransactionState, u32)> {
    record.id?;
    let status = status_code(record.value?)?;
    let state = TransactionState::from_code(status)?;
    Some((state, u32::try_from(record.size + share).unwrap_or(u32::MAX)))
}
