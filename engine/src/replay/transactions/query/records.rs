//! Reads records back from the log after the load, because the index holds only their addresses.
//!
//! A read takes a list of locations in log order, and fetches neighbouring batches together. The log may have changed
//! since the load, so each record's CRC and state are checked again.
//!
//! A long read may use the replay's [fast path](crate::replay::transactions::batches).

use std::fmt::Display;
use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use super::dense::visit_dense;
use super::entry::{EntryRef, TransactionEntry};
use super::position::LivePosition;
use crate::format::batch::{
    BatchFrame, Decompressor, FramePrefix, HEADER_LEN, Limits, Record, RecordsError, single_record,
};
use crate::format::error::Error;
use crate::format::transaction_log::value::status_code;
use crate::format::transaction_log::{Key, TransactionState};
use crate::format::types::Offset;
use crate::log::segment::segment::Segment;
use crate::log::{Addresses, LogListing};
use crate::replay::scan::open_log::PinnedFiles;
use crate::replay::scan::{ReadBuffer, ScanWindow, WINDOW_LEAD};
use crate::replay::transactions::batches::fast_path::RunScratch;
use crate::replay::transactions::checkpoint::IdLocation;
use crate::sys::io::{Cache, Region, Storage, StorageFile};
use crate::sys::machine::cpu::{BLOCK, Cpu, CpuKind, Work, loops};
use crate::sys::machine::prefetch::{fault_ahead, prefetch_ahead};
use crate::sys::threshold::Threshold;

/// Bytes read for one batch of unknown size.
const BATCH_BYTES: u64 = 512;
/// The largest gap between two batches of one read. Copying it costs about as much as a system call.
const GAP_MAX: u64 = 4 << 10;
/// The largest read of several batches.
const READ_BYTES_MAX: u64 = 128 << 10;
/// A read of at least this many bytes is worth the spare memory that lets the fast path work without a copy.
const LONG_READ_BYTES: Threshold<usize> = Threshold::new(32 << 10, &[1]);
/// Records are *dense* if they are on average at most this far apart. One page fault maps at least as much, and a disk
/// transfers as much in the time of one random read.
const DENSE_GAP: u64 = 64 << 10;
/// Fewer records do not pay for sampling the page cache and for a mapping.
const DENSE_RECORDS_MIN: usize = 32;
/// The pages that are sampled to decide whether a segment is cached.
const CACHE_SAMPLES: usize = 4;
/// How many records ahead a mapped batch is prefetched.
const PREFETCHED_RECORDS: usize = 8;

/// A read of at least this many records may use the replay's fast path. Fewer do not pay for allocating its scratch
/// memory.
const RUNS_FROM_RECORDS: Threshold<usize> = Threshold::new(1024, &[2]);

/// Reads records from the segments of a loaded log, by their addresses.
#[derive(Clone, Debug)]
pub(crate) struct RecordReader {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) listing: Arc<LogListing>,
    pub(crate) addresses: Addresses,
    pub(crate) limits: Limits,
    /// The segments, once they are held open. That happens before the first compaction pass, because the pass writes
    /// new files under the old names. No descriptor is held until then.
    pub(crate) pinned: OnceLock<Vec<Arc<Segment>>>,
}

/// A reader's open file and buffers.
#[derive(Debug, Default)]
pub(crate) struct ReadCursor {
    open: Option<CursorFile>,
    buffer: ReadBuffer,
    decompressor: Decompressor,
    /// The scratch memory of the replay's fast path, once a read was long enough to use it.
    scratch: Option<Box<RunScratch>>,
    /// Set if the records are scattered over parts of the log that the load has not read.
    scattered: Option<LogAccess>,
    /// How the open file is read.
    method: ReadMethod,
}

/// The segment that a cursor has open.
#[derive(Debug)]
struct CursorFile {
    log: Arc<LogListing>,
    /// The segment's number in `log`.
    number: usize,
    file: Arc<dyn StorageFile>,
}

/// The ways in which a query may read the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogAccess {
    /// Only positioned reads, because the files may be truncated.
    Positioned,
    /// Also mappings of cached segments.
    MayMap,
}

/// How the records of one segment are read.
#[derive(Debug, Default)]
enum ReadMethod {
    /// One read for records that are at most [`GAP_MAX`] apart.
    #[default]
    ShortReads,
    /// One read for records that are at most [`DENSE_GAP`] apart, so that a disk reads sequentially.
    LongReads,
    Mapped(Region),
}

impl ReadCursor {
    /// A cursor for one [`RecordReader::read`] of many records that may be far apart, and not cached.
    pub(crate) fn scattered(access: LogAccess) -> Self {
        Self { scattered: Some(access), ..Self::default() }
    }
}

impl RecordReader {
    /// A storage in which the paths of `listing` lead to the loaded segments.
    pub(crate) fn files(&self) -> Arc<dyn Storage> {
        let storage = Arc::clone(&self.storage);
        match self.pinned.get() {
            Some(pinned) => Arc::new(PinnedFiles { storage, segments: pinned.clone() }),
            None => storage,
        }
    }

    /// The pinned segments; none before [`pin`](Self::pin).
    pub(crate) fn pinned(&self) -> &[Arc<Segment>] {
        self.pinned.get().map_or(&[], |pinned| pinned)
    }

    /// Pins the loaded segments, so that they stay readable when their files are replaced. `segments` must start with
    /// the loaded segments. Does nothing if they are pinned already.
    ///
    /// # Errors
    /// [`Error::Changed`] if they are not the loaded segments.
    pub(crate) fn pin(&self, segments: &[Arc<Segment>]) -> Result<(), Error> {
        if self.pinned.get().is_some() {
            return Ok(());
        }

        let loaded = &self.listing.segments;
        for (number, info) in loaded.iter().enumerate() {
            if segments.get(number).is_none_or(|segment| segment.base_offset() != info.base_offset) {
                return Err(self.changed(self.addresses.start(number), "another segment has replaced it"));
            }
        }
        self.pinned.get_or_init(|| segments[..loaded.len()].to_vec());
        Ok(())
    }

    /// The file of a segment.
    fn file(&self, number: usize) -> Result<Arc<dyn StorageFile>, Error> {
        let pinned = || self.pinned.get().and_then(|pinned| pinned.get(number)).map(|segment| segment.file());
        if let Some(file) = pinned() {
            return Ok(file);
        }
        let path = &self.listing.segments[number].path;
        let opened = self.storage.open(path);
        // Check again after opening. If the segments were pinned just now, a compaction pass may have replaced the file
        // at this path. If they are still not pinned, no pass has started, and the opened file is the loaded one.
        match pinned() {
            Some(file) => Ok(file),
            None => opened.map(Arc::from).map_err(Error::io("open", path)),
        }
    }

    /// Chooses how to read segment `number`. `next` has the remaining wanted records, and starts in this segment.
    fn choose_method(
        &self,
        file: &dyn StorageFile,
        number: usize,
        next: &[IdLocation],
        access: LogAccess,
    ) -> ReadMethod {
        let len = self.listing.segments[number].len;
        let end = self.addresses.start(number) + len;
        let wanted = &next[..next.partition_point(|record| record.batch < end)];
        let [first, .., last] = wanted else { return ReadMethod::ShortReads };
        let are_dense = last.batch - first.batch <= wanted.len() as u64 * DENSE_GAP;
        if wanted.len() < DENSE_RECORDS_MIN || !are_dense {
            return ReadMethod::ShortReads;
        }

        match (file.cached(len, CACHE_SAMPLES), access) {
            (Cache::Warm, LogAccess::MayMap) => {
                file.map_prefix(len).map_or(ReadMethod::ShortReads, ReadMethod::Mapped)
            }
            (Cache::Warm, LogAccess::Positioned) => ReadMethod::ShortReads,
            _ => ReadMethod::LongReads,
        }
    }

    /// Reads the batch at an address, and reads ahead for the wanted records in `next`. The batch's length is checked
    /// again, because a broker may have changed the log.
    ///
    /// Returns a window that has the whole batch, and perhaps others before and after it. The window's `at` is an
    /// address too.
    fn fetch_batch<'c>(
        &self,
        cursor: &'c mut ReadCursor,
        address: u64,
        next: &[IdLocation],
    ) -> Result<ScanWindow<'c>, Error> {
        let (number, position) = self.addresses.locate(address);
        let segment = &self.listing.segments[number];
        // The address may come from a checkpoint file.
        let bytes_left = segment
            .len
            .checked_sub(position)
            .ok_or_else(|| self.changed(address, "the position is past the end"))?;

        let is_open = cursor
            .open
            .as_ref()
            .is_some_and(|open| open.number == number && Arc::ptr_eq(&open.log, &self.listing));
        let ReadCursor { open, buffer, scattered, method, .. } = cursor;
        if !is_open {
            let file = self.file(number)?;
            *method = match *scattered {
                Some(access) => self.choose_method(&*file, number, next, access),
                None => ReadMethod::ShortReads,
            };
            *open = Some(CursorFile { log: Arc::clone(&self.listing), number, file });
            buffer.begin(0);
        }

        let gap_max = match method {
            ReadMethod::ShortReads => GAP_MAX,
            ReadMethod::LongReads => DENSE_GAP,
            ReadMethod::Mapped(mapping) => {
                let rest = mapping.get(position as usize..).unwrap_or_default();
                if let Some(later) = next.get(PREFETCHED_RECORDS) {
                    let ahead = (later.batch - address) as usize;
                    fault_ahead(rest, ahead);
                    prefetch_ahead(rest, ahead);
                }
                let prefix = FramePrefix::parse(rest, rest.len() as u64);
                let size = prefix.map_err(|fault| self.changed(address, fault))?.size as usize;
                return Ok(ScanWindow::exact(&rest[..size], address));
            }
        };

        let Some(CursorFile { file, .. }) = open else {
            return Err(self.changed(address, "it cannot be opened"));
        };
        // The batch's size is not known yet, so first ask for its header, and then for all of it.
        let mut needed = (bytes_left.min(HEADER_LEN as u64)) as usize;
        loop {
            let is_buffered = position >= buffer.start
                && position - buffer.start + needed as u64 <= buffer.bytes().len() as u64;
            if !is_buffered {
                // Read the needed bytes, and the wanted batches that follow closely.
                let last = last_nearby_batch(address, next, gap_max);
                let read_bytes = bytes_left.min((last - address + BATCH_BYTES).max(needed as u64)) as usize;
                let read = read_into(buffer, &**file, position, read_bytes);
                if read.map_err(Error::io("read", &segment.path))? < needed {
                    return Err(self.changed(address, "the file was truncated"));
                }
            }

            let from = (position - buffer.start) as usize;
            let prefix = FramePrefix::parse(&buffer.bytes()[from..], bytes_left)
                .map_err(|fault| self.changed(address, fault))?;
            if from + prefix.size as usize <= buffer.bytes().len() {
                return Ok(ScanWindow { at: address - from as u64, ..buffer.window() });
            }
            needed = prefix.size as usize;
        }
    }

    /// The position of a record, from the address of its batch and its ordinal.
    pub(crate) fn position(&self, batch: u64, ordinal: u32) -> LivePosition {
        let (number, position) = self.addresses.locate(batch);
        // No segment has 2^31 bytes.
        LivePosition {
            base_offset: self.listing.segments[number].base_offset,
            position: position as u32,
            index: ordinal,
        }
    }

    /// Calls `visit` with the records in `wanted`, which is in log order. Checks the CRC and state of each again.
    pub(crate) fn read(
        &self,
        cpu: CpuKind,
        cursor: &mut ReadCursor,
        wanted: &[IdLocation],
        visit: EntryVisitor<'_>,
    ) -> Result<(), Error> {
        let mut scratch = cursor.scratch.take();
        if let Some(scratch) = &mut scratch {
            scratch.forget_window();
        } else if wanted.len() >= RUNS_FROM_RECORDS.get() {
            scratch = Some(RunScratch::boxed());
        }
        let read =
            cpu.run(ReadEntries { records: self, cursor, scratch: scratch.as_deref_mut(), wanted, visit });
        cursor.scratch = scratch;
        read
    }

    /// Reads one record.
    pub(crate) fn entry(
        &self,
        cpu: CpuKind,
        cursor: &mut ReadCursor,
        at: IdLocation,
    ) -> Result<TransactionEntry, Error> {
        let mut found = None;
        self.read(cpu, cursor, &[at], &mut |entry| {
            found = Some(entry.to_entry());
            ControlFlow::Break(())
        })?;
        found.ok_or_else(|| self.changed(at.batch, REPLACED))
    }

    /// Calls `visit` with each record of a batch, its ordinal, and its share of the batch header. That share is the
    /// header's size divided among the records, and counts towards each record's stored size.
    pub(crate) fn read_batch(
        &self,
        cursor: &mut ReadCursor,
        address: u64,
        mut visit: impl FnMut(Record<'_>, u32, usize),
    ) -> Result<(), Error> {
        let changed = |reason: &dyn Display| self.changed(address, reason);
        let mut decompressor = std::mem::take(&mut cursor.decompressor);
        let read_ahead_for = &[];
        let bytes = bytes_from(self.fetch_batch(cursor, address, read_ahead_for)?, address);
        let frame = BatchFrame::new(bytes).map_err(|fault| changed(&fault))?;
        let batch = frame.verify().map_err(|fault| changed(&fault))?;
        let share = HEADER_LEN.div_ceil(frame.records_count().max(1) as usize);
        let records = batch
            .records(&mut decompressor, &self.limits)
            .map_err(|fault| self.unreadable(address, frame.base_offset(), &fault))?;
        for (record, ordinal) in records.zip(0..) {
            visit(record.map_err(|fault| changed(&fault))?, ordinal, share);
        }
        cursor.decompressor = decompressor;
        Ok(())
    }

    /// The error for a log that has changed at an address.
    pub(crate) fn changed(&self, address: u64, reason: impl Display) -> Error {
        let (number, position) = self.addresses.locate(address);
        Error::Changed {
            path: self.listing.segments[number].path.clone(),
            position,
            reason: reason.to_string(),
        }
    }

    /// The error for a batch that the load could decompress, but a later read cannot. A lack of memory is no sign
    /// that the batch has changed.
    #[cold]
    pub(crate) fn unreadable(&self, address: u64, offset: Offset, fault: &RecordsError) -> Error {
        if !fault.is_unsupported() {
            return self.changed(address, fault);
        }
        let (number, position) = self.addresses.locate(address);
        let path = self.listing.segments[number].path.clone();
        Error::unsupported(path, offset, position, fault.to_string())
    }
}

/// Fills a buffer with `count` bytes of a file from `position` on, and returns how many of them the file has.
fn read_into(
    buffer: &mut ReadBuffer,
    file: &dyn StorageFile,
    position: u64,
    count: usize,
) -> io::Result<usize> {
    if count < LONG_READ_BYTES.get() {
        buffer.begin(position);
        buffer.fill(file, count)?;
        return Ok(buffer.bytes().len());
    }

    // The fast path copies its input unless there are spare bytes on both sides of it.
    let start = position.saturating_sub(WINDOW_LEAD as u64) & !(BLOCK as u64 - 1);
    let lead = (position - start) as usize;
    buffer.begin(start);
    Ok(buffer.fill_window(file, lead + count)?.len.saturating_sub(lead))
}

/// The bytes of a window from an address on.
#[inline(always)]
fn bytes_from(window: ScanWindow<'_>, address: u64) -> &[u8] {
    &window.log()[(address - window.at) as usize..]
}

/// The address of the last batch in `next` that can share a read with the batch at `address`. No gap in that read is
/// larger than `gap_max`.
#[inline(always)]
fn last_nearby_batch(address: u64, next: &[IdLocation], gap_max: u64) -> u64 {
    let mut last = address;
    for IdLocation { batch, .. } in next {
        if batch.wrapping_sub(last) > gap_max || batch - address > READ_BYTES_MAX {
            break;
        }
        last = *batch;
    }
    last
}

pub(crate) type EntryVisitor<'a> = &'a mut dyn FnMut(EntryRef<'_>) -> ControlFlow<()>;

/// The reason of an [`Error::Changed`].
pub(crate) const REPLACED: &str = "a different record is at this position";

/// [`RecordReader::read`], in the form that is compiled for each CPU path.
struct ReadEntries<'a> {
    records: &'a RecordReader,
    cursor: &'a mut ReadCursor,
    scratch: Option<&'a mut RunScratch>,
    wanted: &'a [IdLocation],
    visit: EntryVisitor<'a>,
}

impl Work for ReadEntries<'_> {
    type Output = Result<(), Error>;
    type Loop = loops::ReadEntries;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        let Self { records, cursor, mut scratch, mut wanted, visit } = self;
        let mut flow = ControlFlow::Continue(());
        // Continue with the next wanted record until none is left, or the visitor has stopped.
        while let Some(&IdLocation { batch: address, .. }) = wanted.first()
            && flow.is_continue()
        {
            let window = records.fetch_batch(cursor, address, wanted)?;
            let buffered = bytes_from(window, address);
            let left_before = wanted.len();

            // Where most buffered batches are wanted, check many at once on the fast path.
            if let Some(scratch) = &mut scratch {
                let visited = visit_dense(cpu, scratch, window, &mut wanted, visit);
                if visited.is_break() {
                    return Ok(());
                }
            }

            // Take the following single-record batches from the buffer, one by one.
            while let [IdLocation { batch: next, ordinal: 0, state }, rest @ ..] = wanted
                && let Some(batch) = buffered.get(next.wrapping_sub(address) as usize..)
                && let Some(entry) = entry_of_single(cpu, batch, *state)
            {
                if visit(entry).is_break() {
                    return Ok(());
                }
                wanted = rest;
            }
            if wanted.len() < left_before {
                continue;
            }

            // Neither loop has taken the next record, so its batch is of another kind. Parse all of that batch.
            records.read_batch(cursor, address, |record, ordinal, share| {
                if let [next, rest @ ..] = wanted
                    && (next.batch, next.ordinal) == (address, ordinal)
                    && flow.is_continue()
                    && let Some(entry) =
                        entry_of(record.key, record.value, record.offset, record.size + share, next.state)
                {
                    flow = visit(entry);
                    wanted = rest;
                }
            })?;
            // A record that is still wanted from this batch was not found in it.
            if flow.is_continue() && wanted.first().is_some_and(|next| next.batch == address) {
                return Err(records.changed(address, REPLACED));
            }
        }
        Ok(())
    }
}

/// The entry for the batch at the start of `batch`. Returns `None` unless that batch is valid and complete, and its
/// only record is a transaction in the expected state.
#[inline(always)]
fn entry_of_single(cpu: impl Cpu, batch: &[u8], state: TransactionState) -> Option<EntryRef<'_>> {
    let record = single_record(batch, cpu)?;
    let slice = |(at, len): (usize, usize)| &batch[at..at + len];
    entry_of(Some(slice(record.key)), record.value.map(slice), Offset(record.offset), record.size, state)
}

/// Builds the entry for a record. Returns `None` unless the record is a transaction in the expected state.
#[inline(always)]
fn entry_of<'a>(
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    offset: Offset,
    size: usize,
    state: TransactionState,
) -> Option<EntryRef<'a>> {
    let Ok(Key::TransactionalId(id)) = Key::parse(key?) else { return None };
    let value = value.filter(|value| status_code(value) == Some(state.code()))?;
    Some(EntryRef { offset, state, stored_bytes: u32::try_from(size).unwrap_or(u32::MAX), id, value })
}
