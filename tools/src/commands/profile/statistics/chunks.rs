//! Runs a pass over one partition on several threads, with the result of reading the log in order.
//!
//! A *chunk* is the batches that start in a range of one segment's bytes. A thread *reads* a chunk into a summary, which
//! depends on no other chunk. It then waits for the chunk's *turn*, which comes in log order, and *merges* the summary
//! into the totals. So each thread holds one summary, however long the log is.
//!
//! Before its turn, a thread can only guess where the chunk's first batch is. It searches for a header with the right
//! CRC, which needs no offset index. The turn shows whether the previous chunk ended there. If it did not, or if the
//! early read failed for any reason, the thread reads the chunk again. Only that read can report an error. It is also
//! the only one that takes very large batches, so that one thread at a time needs their memory.

use std::num::NonZero;
use std::ops::Range;
use std::{mem, thread};

use parking_lot::{Condvar, Mutex};
use redrive::Error;
use redrive::batch::{HEADER_LEN, Limits};
use redrive::internals::{Access, BatchRange, Frame, Next, SegmentReader};
use redrive::io::Storage;
use redrive::log::LogListing;
use redrive::replay::{Cancel, PartitionStats};
use redrive::types::Offset;

use super::history::{Layout, Place};

/// A chunk of this size takes about a millisecond, which is long against waking a thread for its turn.
pub(super) const CHUNK_BYTES: u64 = 2 << 20;
/// A log of small or compressed records gets smaller chunks, with about this many records.
const CHUNK_RECORDS: u64 = 24_000;
/// A read stops early once its summary has about this size. The rest of the chunk is read during its turn.
pub(super) const SUMMARY_BYTES_MAX: usize = 3 << 20;
/// The largest batch, stored or decompressed, that is sure to be read before its turn. Kafka's default limit is 1 MiB.
const EARLY_BATCH_BYTES_MAX: u64 = 2 << 20;
/// The size of a positioned read, which fits in the L2 cache.
pub(super) const READ_BYTES: usize = 128 << 10;
/// The bytes that are searched for a header at once.
pub(super) const SEARCH_BYTES: usize = 4 << 10;
/// The search gives up after this many headers with a wrong CRC, so that no content can make it slow.
const FALSE_HEADERS_MAX: usize = 8;

/// The work that a pass does for each chunk.
pub(super) trait ChunkPass: Sync {
    /// The statistics of one chunk. A thread uses the same value for all its chunks, so it can hold buffers and caches.
    type Summary;
    type Totals: Send;

    /// The size of the segment reader's buffer, if the files are not mapped.
    const BUFFER_BYTES: usize;

    fn new_summary(&self) -> Self::Summary;

    /// Replaces `summary` with that of `batches`. It may stop after any batch, and must have no other effect.
    fn read(
        &self,
        summary: &mut Self::Summary,
        place: Place,
        batches: &mut BatchRange<'_>,
    ) -> Result<(), Error>;

    /// Whether a summary that was read before its turn can be merged.
    fn can_merge(&self, _summary: &Self::Summary, _totals: &Self::Totals) -> bool {
        true
    }

    /// Replaces a summary's caches with what the totals know. It is called after a read that is not merged, and before a
    /// read during the turn, which is merged in any case.
    fn catch_up(&self, _summary: &mut Self::Summary, _totals: &Self::Totals) {}

    /// Adds the part of a summary that must be added in log order.
    fn merge(&self, summary: &mut Self::Summary, place: Place, totals: &mut Self::Totals);

    /// Adds the rest of a merged summary, while later chunks have their turns.
    fn merge_unordered(&self, _summary: &Self::Summary) {}
}

/// A loaded log, and how to read it again.
#[derive(Clone, Copy)]
pub(super) struct ChunkedLog<'a> {
    pub(super) storage: &'a dyn Storage,
    pub(super) listing: &'a LogListing,
    pub(super) layout: &'a Layout<'a>,
    pub(super) stats: &'a PartitionStats,
    /// Whether the load has mapped the files and found every CRC right. Such files must not change, so the pass maps
    /// them too, and does not check the CRCs again.
    pub(super) is_mapped: bool,
    pub(super) limits: &'a Limits,
    pub(super) cancel: &'a Cancel,
    pub(super) threads: NonZero<usize>,
    pub(super) chunk_bytes_max: u64,
}

struct Chunk {
    place: Place,
    /// The byte positions in the segment.
    bytes: Range<u64>,
}

/// The place in a segment at which a batch starts or ends.
#[derive(Clone, Copy)]
struct Boundary {
    position: u64,
    /// The offset that the next batch is expected to have.
    offset: Offset,
}

/// What the chunks that have had their turns add up to.
struct Merged<'a, T> {
    totals: &'a mut T,
    /// The end of the last merged batch.
    end: Boundary,
    result: Result<(), Error>,
}

impl ChunkedLog<'_> {
    /// Adds the whole log to `totals`. After an error, they have the records before it.
    pub(super) fn run<P: ChunkPass>(&self, pass: &P, totals: &mut P::Totals) -> Result<(), Error> {
        let full_chunks = self.stats.bytes / self.chunk_bytes();
        let threads = self.threads.get().min(full_chunks as usize + 1);
        let chunks = Mutex::new(self.chunks().enumerate());
        let turns = Turns::new(threads);
        let merged =
            Mutex::new(Merged { totals, end: Boundary { position: 0, offset: Offset(0) }, result: Ok(()) });

        let work = || {
            let mut worker = ChunkWorker { log: self, pass, summary: pass.new_summary(), mapped: None };
            loop {
                let Some((number, chunk)) = chunks.lock().next() else { return };
                let turn = Turn { turns: &turns, number };
                let early = worker.read_early(&chunk);
                if !turn.wait() {
                    return;
                }

                let mut merged = merged.lock();
                match worker.take_turn(&chunk, early, &mut merged) {
                    Ok(has_unordered_rest) => {
                        drop(merged);
                        turn.pass();
                        if has_unordered_rest {
                            pass.merge_unordered(&worker.summary);
                        }
                    }
                    Err(error) => {
                        merged.result = Err(error);
                        return;
                    }
                }
            }
        };
        thread::scope(|scope| {
            for number in 1..threads {
                // If a thread cannot start, the others do its share.
                let _ =
                    thread::Builder::new().name(format!("redrive-scan-{number}")).spawn_scoped(scope, work);
            }
            work();
        });
        merged.into_inner().result
    }

    fn chunk_bytes(&self) -> u64 {
        let record_bytes = (self.stats.bytes / self.stats.records.max(1)).max(1);
        record_bytes.saturating_mul(CHUNK_RECORDS).min(self.chunk_bytes_max)
    }

    /// The chunks in log order, from the segment that holds the log start offset up to any torn tail.
    fn chunks(&self) -> impl Iterator<Item = Chunk> + Send + use<> {
        let segments = &self.listing.segments;
        let log_start = self.listing.log_start_offset();
        let first = segments.partition_point(|segment| segment.base_offset <= log_start).saturating_sub(1);

        let mut ranges = Vec::new();
        for (segment, info) in segments.iter().enumerate().skip(first) {
            let torn = self.stats.tail.as_ref().filter(|tail| tail.path == info.path);
            let len = torn.map_or(info.len, |tail| tail.position.min(info.len));
            let closed_len = self.layout.closed_bytes_in(segment).min(len);
            ranges.push((Place { segment, is_active: false }, 0..closed_len));
            ranges.push((Place { segment, is_active: true }, closed_len..len));
            if torn.is_some() {
                break;
            }
        }

        let chunk_bytes = self.chunk_bytes();
        ranges.into_iter().flat_map(move |(place, Range { start, end })| {
            let starts = (start..end).step_by(chunk_bytes as usize);
            starts.map(move |start| Chunk { place, bytes: start..end.min(start + chunk_bytes) })
        })
    }
}

/// One thread of a pass.
struct ChunkWorker<'a, P: ChunkPass> {
    log: &'a ChunkedLog<'a>,
    pass: &'a P,
    summary: P::Summary,
    /// The number and the reader of the last mapped segment. Other readers are not kept, because a large batch may have
    /// grown their buffers.
    mapped: Option<(usize, SegmentReader)>,
}

impl<P: ChunkPass> ChunkWorker<'_, P> {
    /// Tries to read a chunk before its turn. Returns the range that the summary then covers.
    fn read_early(&mut self, chunk: &Chunk) -> Option<Range<Boundary>> {
        let base_offset = self.log.listing.segments[chunk.place.segment].base_offset;
        // To a reader that ends here, a very large batch looks truncated.
        let mut reader = self.open(chunk, chunk.bytes.end + EARLY_BATCH_BYTES_MAX).ok()?;
        let start = match chunk.bytes.start {
            0 => Boundary { position: 0, offset: base_offset },
            _ => guess_first_batch(&mut reader, &chunk.bytes, base_offset)?,
        };

        let bytes_max = self.log.limits.decompressed_bytes_max.min(EARLY_BATCH_BYTES_MAX as usize);
        let limits = self.log.limits.clone().with_decompressed_bytes_max(bytes_max);
        let end = self.read(chunk, reader, start, &limits).ok()?;
        Some(start..end)
    }

    /// Merges a chunk, of which the range `early` is already in the summary. Returns whether the caller must still call
    /// [`ChunkPass::merge_unordered`].
    fn take_turn(
        &mut self,
        chunk: &Chunk,
        early: Option<Range<Boundary>>,
        merged: &mut Merged<'_, P::Totals>,
    ) -> Result<bool, Error> {
        if self.log.cancel.is_cancelled() {
            return Err(Error::Cancelled);
        }
        let segment = &self.log.listing.segments[chunk.place.segment];
        if chunk.bytes.start == 0 {
            merged.end = Boundary { position: 0, offset: segment.base_offset };
        }

        let mut has_unordered_rest = false;
        if let Some(early) = early
            && early.start.position == merged.end.position
            && self.pass.can_merge(&self.summary, merged.totals)
        {
            self.pass.merge(&mut self.summary, chunk.place, merged.totals);
            merged.end = early.end;
            has_unordered_rest = true;
        } else {
            self.pass.catch_up(&mut self.summary, merged.totals);
        }

        while merged.end.position < chunk.bytes.end {
            if has_unordered_rest {
                self.pass.merge_unordered(&self.summary);
                self.pass.catch_up(&mut self.summary, merged.totals);
            }
            let reader = self.open(chunk, segment.len)?;
            let end = self.read(chunk, reader, merged.end, self.log.limits);
            self.pass.merge(&mut self.summary, chunk.place, merged.totals);
            merged.end = end?;
            has_unordered_rest = true;
        }
        Ok(has_unordered_rest)
    }

    /// Opens the segment of a chunk. A reader that needs a buffer ends after at most `len_max` bytes.
    fn open(&mut self, chunk: &Chunk, len_max: u64) -> Result<SegmentReader, Error> {
        if let Some((_, reader)) = self.mapped.take().filter(|(segment, _)| *segment == chunk.place.segment) {
            return Ok(reader);
        }
        let segment = &self.log.listing.segments[chunk.place.segment];
        let (len, access) = if self.log.is_mapped {
            (segment.len, Access::Mapped)
        } else {
            (segment.len.min(len_max), Access::Positioned { buffer_bytes: P::BUFFER_BYTES })
        };
        SegmentReader::open(self.log.storage, &segment.path, segment.base_offset, len, access)
    }

    /// Reads a chunk into the summary, from `start` on. Returns the end of the last batch that was read.
    fn read(
        &mut self,
        chunk: &Chunk,
        mut reader: SegmentReader,
        start: Boundary,
        limits: &Limits,
    ) -> Result<Boundary, Error> {
        reader.skip_to(start.position);
        let mut batches =
            BatchRange::new(self.log.listing, &mut reader, chunk.bytes.end, start.offset, limits);
        batches.checks_crcs = !self.log.is_mapped;
        self.pass.read(&mut self.summary, chunk.place, &mut batches)?;

        let end = Boundary { offset: batches.next_offset, position: reader.position() };
        assert!(end.position > start.position, "a read takes at least one batch");
        self.mapped = self.log.is_mapped.then_some((chunk.place.segment, reader));
        Ok(end)
    }
}

/// Finds the first position in `bytes` that looks like the start of a batch. It may be inside a record.
fn guess_first_batch(
    reader: &mut SegmentReader,
    bytes: &Range<u64>,
    base_offset: Offset,
) -> Option<Boundary> {
    let mut position = bytes.start;
    let mut false_headers = 0;
    while position < bytes.end && false_headers < FALSE_HEADERS_MAX {
        let searched = (bytes.end - position).min(SEARCH_BYTES as u64);
        let block = reader.bytes_at(position, searched + HEADER_LEN as u64 - 1).ok()?;
        let Some(index) = block.windows(HEADER_LEN).position(|header| looks_like_header(header, base_offset))
        else {
            position += searched;
            continue;
        };

        position += index as u64;
        reader.skip_to(position);
        if let Next::Frame(found) = reader.next().ok()?
            && let Frame::Batch(batch) = found.frame
            && batch.verify().is_ok()
        {
            return Some(Boundary { position, offset: batch.base_offset() });
        }
        position += 1;
        false_headers += 1;
    }
    None
}

/// Whether bytes could be the header of a batch that is not very large, in the segment with `base_offset`.
#[inline(always)]
fn looks_like_header(header: &[u8], base_offset: Offset) -> bool {
    const BASE_OFFSET: Range<usize> = 0..8;
    const LENGTH: Range<usize> = 8..12;
    const MAGIC_AT: usize = 16;
    const MAGIC: u8 = 2;
    const RECORDS_COUNT: Range<usize> = 57..61;

    let field =
        |bytes: Range<usize>| header[bytes].iter().fold(0, |value, byte| value << 8 | u64::from(*byte));
    header[MAGIC_AT] == MAGIC
        && field(BASE_OFFSET).wrapping_sub(base_offset.0.cast_unsigned()) <= i32::MAX as u64
        && ((HEADER_LEN - LENGTH.end) as u64..EARLY_BATCH_BYTES_MAX).contains(&field(LENGTH))
        && field(RECORDS_COUNT) < field(LENGTH)
}

/// Whose turn it is.
struct Turns {
    /// The number of the chunk, or `None` once the pass has failed.
    current: Mutex<Option<usize>>,
    /// One for each thread. The unfinished chunks have consecutive numbers, so each has its own, and a turn wakes only
    /// the thread that can go on.
    signals: Vec<Condvar>,
}

impl Turns {
    fn new(threads: usize) -> Self {
        Self { current: Mutex::new(Some(0)), signals: (0..threads).map(|_| Condvar::new()).collect() }
    }

    fn signal(&self, number: usize) -> &Condvar {
        &self.signals[number % self.signals.len()]
    }
}

/// The turn of one chunk. If it is dropped without being passed on, after an error or a panic, the whole pass ends.
struct Turn<'a> {
    turns: &'a Turns,
    number: usize,
}

impl Turn<'_> {
    /// Waits for the earlier chunks, which never wait for later ones. Returns false if the pass has failed.
    fn wait(&self) -> bool {
        let mut current = self.turns.current.lock();
        let is_early = |current: &mut Option<usize>| current.is_some_and(|current| current < self.number);
        self.turns.signal(self.number).wait_while(&mut current, is_early);
        current.is_some()
    }

    fn pass(self) {
        if let Some(current) = &mut *self.turns.current.lock() {
            *current += 1;
        }
        self.turns.signal(self.number + 1).notify_all();
        mem::forget(self);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        *self.turns.current.lock() = None;
        for signal in &self.turns.signals {
            signal.notify_all();
        }
    }
}
