//! Consumer-side filtering of fetched batches (Kafka's CompletedFetch). The broker sends whole batches, and the
//! consumer skips aborted ones and markers.
//!
//! Every read goes through [`RunReader::take_run`], which passes a *run* of adjacent records to a [`RecordSink`]. It
//! calls three functions in turn:
//!
//! 1. `take_from_batch` passes on the records of the current batch, which may be compressed or only partly wanted.
//! 2. `take_whole_batches` passes on the uncompressed batches that follow. It is the fastest.
//! 3. `next_batch` skips the batch at which step 2 stopped, makes it current, or reports what is wrong with it.
//!
//! This code is compiled once for each supported instruction set, and shares its CRC and record decoders with the
//! replay.
//!
//! A reader of a log's segment gets the aborted transactions for one range of offsets at a time. It *pauses* at the end
//! of each range, until its caller *resumes* it with the aborted transactions of the next range.
//!
//! A caller may read a large batch in several pages, each with a new reader that starts inside the batch. So that they
//! do not all check and decompress the whole batch, these readers share its [cached blocks](super::large_batches).

use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use super::aborted::AbortFilter;
use super::consumed::{ConsumeError, ConsumeErrorKind, ConsumeOptions};
use super::large_batches::{CheckedBatch, LARGE_BATCH_BYTES, LargeBatches};
use super::spare::SpareDecompressor;
use crate::format::batch::cursor::{BatchCursor, Frame};
use crate::format::batch::marker::MARKER_LEN;
use crate::format::batch::{
    BatchFrame, Compression, ControlRecord, FrameError, HEADER_LEN, OffsetOrder, RecordSpan, Records,
    all_spans, common_span, has_valid_crc, record_span,
};
use crate::format::types::{Offset, ProducerId};
use crate::sys::io::Region;
use crate::sys::machine::cpu::{BLOCK, Cpu, CpuKind, Work, loops};
use crate::sys::machine::prefetch::{fault_ahead, prefetch_ahead, prefetch_at, prefetch_far};

/// The prefetch distance in bytes at the start of each batch.
const BATCH_AHEAD: usize = 2048;
/// The prefetch distance in bytes in a run of whole batches.
const RUN_AHEAD: usize = 4 << 10;
/// The bounds of the prefetch distance in bytes at each record. Between them it is the size of the current batch,
/// because the CRC check reads the whole next batch before its first record.
const RECORD_AHEAD_MIN: usize = 10 << 10;
const RECORD_AHEAD_MAX: usize = 128 << 10;
/// The number of cache lines that are prefetched at each record.
const RECORD_AHEAD_LINES: usize = 2;
/// A caller asks for runs of this size only during a long read, so the reader then takes its page faults ahead of time.
const LONG_RUN_BYTES: usize = 20 << 10;

/// The receiver of a run's records.
pub(crate) trait RecordSink {
    /// Whether the sink leaves decompressed records in the reader instead of copying them. A run then ends with its
    /// first compressed batch, because the next one would overwrite them.
    const BORROWS_DECOMPRESSED: bool = false;

    /// Sets the segment that contains the batches of the following records.
    fn set_segment(&mut self, bytes: &Region);

    /// Takes the record at `span` in `records`, which are the bytes after the header of `frame`, decompressed.
    fn push(&mut self, frame: &BatchFrame<'_>, records: &[u8], span: &RecordSpan);

    /// Removes the last `count` records, because their batch turned out to be invalid.
    fn take_back(&mut self, count: usize);
}

/// A position in the batches of a fetch or of a segment. Every call must get the same bytes.
#[derive(Debug)]
pub(super) struct RunReader {
    /// The byte position of the next batch.
    at: usize,
    /// The lowest offset that is still to be returned.
    next_offset: Offset,
    /// The offset at which the reader pauses, because `aborted` has only the transactions below it.
    pause_offset: Offset,
    aborted: AbortFilter,
    /// Set if the bytes are a segment of an open log rather than the response to a fetch.
    segment: Option<InSegment>,
    /// Set if the bytes are a fetch from an open log, whose offsets must rise. It is the highest that they can reach.
    pub(super) fetch_last_offset: Option<Offset>,
    batch: Option<CurrentBatch>,
    /// The cached form of the latest current batch, if the reader has started inside that batch and it is large.
    cached: Option<Arc<CheckedBatch>>,
    decompressor: SpareDecompressor,
    pub(super) options: ConsumeOptions,
}

/// The extra state for reading a segment of an open log, where an incomplete batch or one out of order is an error.
#[derive(Debug)]
struct InSegment {
    /// The offsets that the next batch may have. `order.last` is the highest offset that the segment can hold.
    /// `order.next` is the offset after the previous batch. It is also where a paused reader resumes, so a pause before
    /// a batch that follows a gap raises it to that batch's base offset.
    order: OffsetOrder,
    /// The offset up to which the isolation level allows reading. A batch that contains it or follows it is not
    /// returned.
    visible_end: Offset,
    // Unwind safety: the cache's entries are either complete or absent, so a panic cannot leave one half updated.
    large_batches: AssertUnwindSafe<Arc<LargeBatches>>,
}

/// The batch whose records are being returned.
#[derive(Clone, Debug)]
struct CurrentBatch {
    /// The position of the batch in the reader's bytes.
    bytes: Range<usize>,
    /// The byte position of the next record in the batch's records, after decompression.
    next_byte: usize,
    /// The indexes of the records that have passed the CRC check and are still unread. They are the rest of the batch
    /// or, in a cached large batch, the rest of one block.
    indexes: Range<i32>,
}

impl RunReader {
    /// Reads the response to a fetch from `offset`.
    #[inline]
    pub(super) fn new(offset: Offset, aborted: AbortFilter) -> Self {
        Self {
            at: 0,
            next_offset: offset,
            pause_offset: Offset(i64::MAX),
            aborted,
            segment: None,
            fetch_last_offset: None,
            batch: None,
            cached: None,
            decompressor: SpareDecompressor::default(),
            options: ConsumeOptions::default(),
        }
    }

    /// Reads `offsets` from a segment, starting with the batch at `at`. It is paused until [`resume`](Self::resume).
    pub(super) fn in_segment(
        at: usize,
        order: OffsetOrder,
        offsets: Range<Offset>,
        large_batches: Arc<LargeBatches>,
    ) -> Self {
        let large_batches = AssertUnwindSafe(large_batches);
        Self {
            at,
            pause_offset: offsets.start,
            segment: Some(InSegment { order, visible_end: offsets.end, large_batches }),
            ..Self::new(offsets.start, AbortFilter::default())
        }
    }

    /// The offset from which a paused reader would continue, or `None` after the last visible batch. Call it between
    /// batches.
    pub(super) fn paused_at(&self, bytes: &[u8]) -> Option<Offset> {
        debug_assert!(self.batch.is_none());
        // If the reader has paused before a batch that follows a gap in the offsets, this is that batch's base offset.
        let next_batch_offset = self.segment.as_ref()?.order.next;
        let has_more_batches = self.at < bytes.len();
        has_more_batches.then_some(self.next_offset.max(next_batch_offset))
    }

    /// Lets the reader continue through the batches that start below `pause_offset`. `aborted` has their aborted
    /// transactions.
    pub(super) fn resume(
        &mut self,
        pause_offset: Offset,
        aborted: impl IntoIterator<Item = (ProducerId, Offset)>,
    ) {
        self.pause_offset = pause_offset;
        let reached = self.segment.as_ref().map_or(Offset(0), |segment| segment.order.next);
        self.aborted = AbortFilter::new(aborted, reached);
    }

    /// The offset after the last run and the batches that were skipped since.
    pub(super) fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// The bytes after the header of a batch of the last run, decompressed. Those of a compressed batch are in its
    /// cached form if it has one, and otherwise in the decompressor.
    #[inline(always)]
    pub(super) fn records_of<'r>(&'r self, frame: &BatchFrame<'r>) -> &'r [u8] {
        records_of(frame, self.cached.as_deref(), &self.decompressor)
    }

    /// Passes up to `count_max` records to `sink`, and returns their number, which is 0 only if the reader has paused
    /// or ended. After the first record, it starts no batch beyond the next `bytes_max` bytes, so a caller that stops
    /// early wastes little work.
    ///
    /// # Errors
    /// [`ConsumeError`] for an unreadable batch or record. The records before it were passed, and the next call starts
    /// with it again.
    pub(super) fn take_run(
        &mut self,
        bytes: &[u8],
        count_max: usize,
        bytes_max: usize,
        sink: &mut impl RecordSink,
    ) -> Result<usize, ConsumeError> {
        debug_assert!(count_max > 0);
        if self.at == bytes.len() && self.batch.is_none() {
            return Ok(0);
        }
        CpuKind::detect().run(TakeRun { reader: self, bytes, count_max, bytes_max, sink })
    }
}

/// The loop of [`RunReader::take_run`].
struct TakeRun<'a, S> {
    reader: &'a mut RunReader,
    bytes: &'a [u8],
    count_max: usize,
    bytes_max: usize,
    sink: &'a mut S,
}

impl<S: RecordSink> Work for TakeRun<'_, S> {
    type Output = Result<usize, ConsumeError>;
    type Loop = loops::ReadCommitted;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        let Self { reader, bytes, count_max, bytes_max, sink } = self;
        let until_byte = reader.at + bytes_max;
        if bytes_max >= LONG_RUN_BYTES {
            fault_ahead(bytes, reader.at);
        }

        let mut count = 0;
        loop {
            // Finish the current batch, if there is one. Then take as many whole batches as possible.
            let is_borrowed = S::BORROWS_DECOMPRESSED && reader.is_in_compressed_batch(bytes);
            count += reader.take_from_batch(bytes, count_max - count, sink)?;
            if is_borrowed && count > 0 {
                return Ok(count);
            }
            if reader.batch.is_none() {
                count += cpu.call(
                    loops::ReadCommittedBatches,
                    #[inline(always)]
                    || reader.take_whole_batches(cpu, bytes, count_max - count, until_byte, sink),
                );
            }

            // A run need not be full. Filling it would split the next batch, and both parts would go through
            // the slower `take_from_batch`.
            let has_enough_records = count > count_max / 2;
            let has_read_enough_bytes = count > 0 && reader.at > until_byte;
            if has_enough_records || has_read_enough_bytes {
                return Ok(count);
            }
            // A cached batch has another block.
            if reader.batch.is_some() {
                continue;
            }

            // `take_whole_batches` has stopped before the next batch, so open or skip that batch.
            let has_advanced = reader.next_batch(
                bytes,
                #[inline(always)]
                |frame| has_valid_crc(frame.bytes(), cpu),
            )?;
            if !has_advanced {
                return Ok(count);
            }
        }
    }
}

// The steps of `TakeRun::run`.
impl RunReader {
    #[inline(always)]
    fn is_in_compressed_batch(&self, bytes: &[u8]) -> bool {
        let frame = self.batch.as_ref().map(|batch| BatchFrame::already_parsed(&bytes[batch.bytes.clone()]));
        frame.is_some_and(|frame| frame.needs_decompression())
    }

    /// Passes whole uncompressed batches to `sink`, and returns the number of records. Stops after the last batch that
    /// starts at or before `until_byte`, and before a batch that is invalid or only partly wanted. Reports no
    /// error, because the caller then continues with [`next_batch`](Self::next_batch).
    #[inline(always)]
    fn take_whole_batches(
        &mut self,
        cpu: impl Cpu,
        bytes: &[u8],
        count_max: usize,
        until_byte: usize,
        sink: &mut impl RecordSink,
    ) -> usize {
        // This loop never passes on control records, so it cannot serve a caller that wants them.
        if self.options.control_records {
            return 0;
        }
        let Some(mut order) = self.order_of_whole_batches() else { return 0 };
        let checks_crcs = self.options.check_crcs;
        // At the log end, a prefetch would search the page tables in vain.
        let ahead = if bytes.len() - self.at > RUN_AHEAD { RUN_AHEAD } else { 0 };

        let mut at = self.at;
        let mut count = 0;
        // `plain` accepts only an uncompressed batch with a usual header.
        while at <= until_byte
            && let Some(frame) = BatchFrame::plain(&bytes[at..], cpu)
        {
            let end = at + frame.size();
            let is_data = !frame.is_control();
            // Stop before a batch that has more records than are still wanted, or whose offsets are out of range.
            let has_too_many = is_data && frame.records_count() as usize > count_max - count;
            let last_offset = frame.last_offset();
            if has_too_many || order.check(frame.base_offset(), last_offset, &bytes[end..]).is_err() {
                break;
            }

            // The loop over the records prefetches the other cache lines. Requesting all at once would fill the CPU's
            // queue of memory requests, and stall.
            prefetch_two_lines(bytes, at + ahead);
            // Every second batch may be a marker. For its fixed size, the CRC compiles to a few instructions.
            let has_valid_crc = match <&[u8; MARKER_LEN]>::try_from(frame.bytes()) {
                _ if !checks_crcs => true,
                Ok(marker) => has_valid_crc(marker, cpu),
                Err(_) => has_valid_crc(frame.bytes(), cpu),
            };
            if !has_valid_crc {
                break;
            }

            // Aborted data and the markers of committed transactions take neither branch, and are skipped.
            let is_aborted = self.aborted.contains(&frame);
            if is_data && !is_aborted {
                let records = &frame.bytes()[HEADER_LEN..];
                let mut pushed = 0;
                let is_valid = all_spans(
                    &frame,
                    records,
                    #[inline(always)]
                    |span| {
                        prefetch_two_lines(records, span.start + BLOCK + ahead);
                        sink.push(&frame, records, span);
                        pushed += 1;
                    },
                );
                if !is_valid {
                    sink.take_back(pushed);
                    break;
                }
                count += pushed;
            } else if !is_data && is_aborted {
                // Leave the marker to `next_batch`, which decodes it to end the aborted transaction.
                break;
            }

            // This cannot overflow, because `last_offset` is at most `last`.
            order.next = Offset(last_offset.0 + 1);
            at = end;
        }

        if at > self.at {
            self.at = at;
            self.next_offset = order.next;
            if let Some(segment) = &mut self.segment {
                segment.order.next = order.next;
            }
        }
        count
    }

    /// The offsets of the batches that `take_whole_batches` may take, if any. A batch that is only partly wanted, or
    /// reaches the pause or the visible end, fails the check against them, and is left to `next_batch`.
    #[inline(always)]
    fn order_of_whole_batches(&self) -> Option<OffsetOrder> {
        let Some(segment) = &self.segment else {
            let last = self.fetch_last_offset.unwrap_or(Offset(self.pause_offset.0 - 1));
            return Some(OffsetOrder { next: self.next_offset, last });
        };
        let last = Offset(self.pause_offset.min(segment.visible_end).0 - 1).min(segment.order.last);
        // If the first wanted offset is above the end of the previous batch, the reader may be starting inside the next
        // batch.
        (self.next_offset <= segment.order.next).then_some(OffsetOrder { last, ..segment.order })
    }

    /// Passes up to `count_max` records of the current batch to `sink`, and returns their number.
    #[inline(always)]
    fn take_from_batch(
        &mut self,
        bytes: &[u8],
        count_max: usize,
        sink: &mut impl RecordSink,
    ) -> Result<usize, ConsumeError> {
        let Some(current) = &mut self.batch else { return Ok(0) };
        let frame = BatchFrame::already_parsed(&bytes[current.bytes.clone()]);
        let records = records_of(&frame, self.cached.as_deref(), &self.decompressor);

        let ahead = frame.size().clamp(RECORD_AHEAD_MIN, RECORD_AHEAD_MAX);
        let last_index = frame.records_count() - 1;
        // The lowest offset delta that is still wanted.
        let mut wanted_delta = self.next_offset.0.saturating_sub(frame.base_offset().0);
        let mut next_byte = current.next_byte;
        let mut indexes = current.indexes.clone();
        let mut count = 0;
        let mut is_valid = true;
        while is_valid && !indexes.is_empty() && count < count_max {
            let record_at = next_byte;
            // Consumes the record at `span`, and passes it on if its offset is wanted. Returns false if the batch is
            // malformed, because bytes follow its last record.
            //
            // As in Kafka, a record whose offset is not above the previous one's is skipped. That is not corruption: a
            // leader accepts such deltas, and the CRC covers them.
            let mut take = inlined(
                #[inline(always)]
                |span: RecordSpan| {
                    if indexes.start == last_index && span.end != records.len() {
                        return false;
                    }
                    if i64::from(span.offset_delta) >= wanted_delta {
                        prefetch_far(records, span.start + ahead, RECORD_AHEAD_LINES);
                        sink.push(&frame, records, &span);
                        wanted_delta = i64::from(span.offset_delta) + 1;
                        count += 1;
                    }
                    next_byte = span.end;
                    indexes.start += 1;
                    true
                },
            );
            // `common_span` decodes only the usual records, and `record_span` any valid one. `take` is called in each
            // branch, because merging the two spans would make the compiler pass them through memory.
            is_valid = if let Some(span) = common_span(records, record_at) {
                take(span)
            } else if let Some(span) = record_span(records, record_at) {
                take(span)
            } else {
                false
            };
        }

        if count > 0 {
            self.next_offset = Offset(frame.base_offset().0.saturating_add(wanted_delta));
        }
        current.next_byte = next_byte;
        current.indexes.start = indexes.start;
        if !is_valid {
            return Err(malformed_record(&frame, records, current));
        }
        if indexes.is_empty() {
            self.end_block(bytes, frame.last_offset())?;
        }
        Ok(count)
    }

    /// Continues once the checked records are used up. A cached batch may have another block. If not, the batch ends.
    #[inline(always)]
    fn end_block(&mut self, bytes: &[u8], last_offset: Offset) -> Result<(), ConsumeError> {
        let has_next_block = self.cached.is_some() && self.next_block(bytes)?;
        if !has_next_block {
            // Use the header's last offset, because compaction may have removed the batch's last records.
            self.next_offset = self.next_offset.max(last_offset.next());
            self.batch = None;
        }
        Ok(())
    }

    /// Moves to the block of the cached batch that has the next record, and checks it. If there is no such block, this
    /// removes the batch from the cache and returns false.
    #[inline(never)]
    fn next_block(&mut self, bytes: &[u8]) -> Result<bool, ConsumeError> {
        let (Some(current), Some(cached), Some(segment)) = (&mut self.batch, &self.cached, &self.segment)
        else {
            return Ok(false);
        };
        let frame = BatchFrame::already_parsed(&bytes[current.bytes.clone()]);
        let offset = frame.base_offset();
        let wanted_delta = self.next_offset.0 - offset.0;
        let Some(block) = cached.block_from(wanted_delta) else {
            segment.large_batches.remove(&frame);
            return Ok(false);
        };

        // If the block has changed since it was cached, check the whole batch again, which reports the error.
        if !block.is_intact(records_of(&frame, Some(cached), &self.decompressor)) {
            let position = current.bytes.start;
            frame.verify().map_err(|mismatch| ConsumeError { position, offset, what: mismatch.into() })?;
        }
        current.next_byte = block.bytes.start;
        current.indexes = block.indexes.clone();
        Ok(true)
    }

    /// Checks the next batch, and either skips it or makes it the current one. Returns false at the end or at the
    /// pause.
    #[inline(always)]
    fn next_batch(
        &mut self,
        bytes: &[u8],
        has_valid_crc: impl Fn(&BatchFrame<'_>) -> bool,
    ) -> Result<bool, ConsumeError> {
        let position = self.at;
        let rest = &bytes[position..];
        if rest.is_empty() || self.next_offset >= self.pause_offset {
            return Ok(false);
        }
        prefetch_ahead(rest, BATCH_AHEAD);
        let Ok(frame) = BatchFrame::new(rest) else {
            self.check_unparsed_rest(bytes)?;
            return Ok(false);
        };
        let base_offset = frame.base_offset();
        let last_offset = frame.last_offset();
        let fault = |what| ConsumeError { position, offset: base_offset, what };

        // Check the CRC, unless the reader starts inside a batch that an earlier reader has checked and cached.
        let starts_inside = base_offset < self.next_offset;
        let cached = if starts_inside { self.find_cached(&frame) } else { None };
        if cached.is_none() && self.options.check_crcs && !has_valid_crc(&frame) {
            // `has_valid_crc` gives no details, so check again to get the error.
            frame.verify().map_err(|mismatch| fault(mismatch.into()))?;
        }

        // The fetch has checked its first batch, which may start before the requested offset.
        if let Some(last) = self.fetch_last_offset
            && position > 0
        {
            let order = OffsetOrder { next: self.next_offset, last };
            if let Err(misplaced) = order.check(base_offset, last_offset, &rest[frame.size()..]) {
                return Err(ConsumeError { position, offset: order.next, what: misplaced.into() });
            }
        }

        // In a segment, check the order of offsets, and stop at the visible end or at the pause.
        if let Some(InSegment { order, visible_end, .. }) = &mut self.segment {
            if let Err(misplaced) = order.check(base_offset, last_offset, &rest[frame.size()..]) {
                return Err(ConsumeError { position, offset: order.next, what: misplaced.into() });
            }
            if last_offset >= *visible_end {
                // No later batch is visible either, so skip all remaining bytes.
                self.at += rest.len();
                return Ok(false);
            }
            if base_offset >= self.pause_offset {
                // Tell `paused_at` where the reader will continue.
                order.next = base_offset;
                return Ok(false);
            }
        }

        // An ABORT marker ends its producer's aborted transaction.
        let is_aborted = self.aborted.contains(&frame);
        if is_aborted
            && frame.is_control()
            && is_abort_marker(&frame, &mut self.decompressor, &self.options).map_err(fault)?
        {
            self.aborted.end(frame.producer_id());
        }

        // Make the batch the current one if its records are to be returned, and otherwise skip its offsets.
        let end = position + frame.size();
        let is_returned = if frame.is_control() { self.options.control_records } else { !is_aborted };
        if is_returned {
            if cached.is_none() && frame.compression() != Ok(Compression::None) {
                // The records stay in the decompressor, where `records_of` finds them.
                let records =
                    frame.without_crc_check().records(self.decompressor.get(), &self.options.limits);
                records.map_err(|unread| fault(unread.into()))?;
            }
            self.cached = if starts_inside { cached.or_else(|| self.offer_to_cache(&frame)) } else { None };
            // A cached batch starts with no records, so that `next_block` checks the first block that is needed.
            let indexes = if self.cached.is_some() { 0..0 } else { 0..frame.records_count() };
            self.batch = Some(CurrentBatch { bytes: position..end, next_byte: 0, indexes });
        } else {
            self.next_offset = self.next_offset.max(last_offset.next());
        }

        if let Some(segment) = &mut self.segment {
            segment.order.next = last_offset.next();
        }
        self.at = end;
        Ok(true)
    }

    /// Looks up a large batch that the reader of an earlier page has cached.
    #[cold]
    fn find_cached(&self, frame: &BatchFrame<'_>) -> Option<Arc<CheckedBatch>> {
        // A small uncompressed batch is never cached. A small compressed one may have large records.
        if !frame.needs_decompression() && frame.size() < LARGE_BATCH_BYTES.get() {
            return None;
        }
        let cached = self.segment.as_ref()?.large_batches.get(frame)?;
        // The earlier reader may have had a higher limit on decompression.
        (cached.decompressed.len() <= self.options.limits.decompressed_bytes_max).then_some(cached)
    }

    /// Offers a large batch, which was just checked and decompressed, to the cache for the readers of later pages.
    /// Returns the cached form if the cache has made one.
    #[cold]
    fn offer_to_cache(&self, frame: &BatchFrame<'_>) -> Option<Arc<CheckedBatch>> {
        let records = records_of(frame, None, &self.decompressor);
        if !self.options.check_crcs || records.len() < LARGE_BATCH_BYTES.get() {
            return None;
        }
        self.segment.as_ref()?.large_batches.insert(frame, records)
    }

    /// Examines the remaining bytes, which do not start with a whole batch of format 2. The response to a fetch may end
    /// with an incomplete batch, which is no error. For anything else, the error says what is wrong.
    #[cold]
    fn check_unparsed_rest(&self, bytes: &[u8]) -> Result<(), ConsumeError> {
        let mut cursor = BatchCursor::new(bytes, self.at as u64);
        let found = if self.segment.is_some() { cursor.next() } else { cursor.next_before_torn_tail() };
        let what = match found.map(|found| found.map(|found| found.frame)) {
            Err(fault) => fault.into(),
            // Verify the message, so that a corrupt magic byte is not reported as an old message format.
            Ok(Some(Frame::Legacy(message))) => match message.verify() {
                Ok(()) => FrameError::Magic { magic: message.magic() }.into(),
                Err(mismatch) => mismatch.into(),
            },
            Ok(_) => return Ok(()),
        };
        Err(ConsumeError { position: self.at, offset: self.next_offset, what })
    }
}

#[inline(always)]
fn prefetch_two_lines(bytes: &[u8], at: usize) {
    prefetch_at(bytes, at);
    prefetch_at(bytes, at + BLOCK);
}

/// Returns its argument. Rust allows an inline attribute on a closure only if the closure is an argument.
#[inline(always)]
fn inlined<F: FnMut(RecordSpan) -> bool>(closure: F) -> F {
    closure
}

/// The error for the next record of `current`, which has no span or is followed by stray bytes.
#[cold]
fn malformed_record(frame: &BatchFrame<'_>, records: &[u8], current: &CurrentBatch) -> ConsumeError {
    let record = Records::resume(frame, &records[current.next_byte..], current.indexes.start).next();
    let malformed = record.and_then(Result::err).expect("the full parser refuses the same records");
    ConsumeError { position: current.bytes.start, offset: frame.base_offset(), what: malformed.into() }
}

/// [`RunReader::records_of`], for a caller that has borrowed other fields of the reader.
#[inline(always)]
fn records_of<'r>(
    frame: &BatchFrame<'r>,
    cached: Option<&'r CheckedBatch>,
    decompressor: &'r SpareDecompressor,
) -> &'r [u8] {
    if !frame.needs_decompression() {
        return &frame.bytes()[HEADER_LEN..];
    }
    cached.map_or_else(|| decompressor.decompressed(), |cached| &cached.decompressed)
}

/// Whether a control batch aborts its transaction. One whose record was compacted away ends nothing.
fn is_abort_marker(
    frame: &BatchFrame<'_>,
    decompressor: &mut SpareDecompressor,
    options: &ConsumeOptions,
) -> Result<bool, ConsumeErrorKind> {
    let mut records = frame.without_crc_check().records(decompressor.get(), &options.limits)?;
    let Some(record) = records.next() else { return Ok(false) };
    let record = record?;
    Ok(ControlRecord::parse(&record)?.marker.is_some_and(|marker| !marker.committed))
}
