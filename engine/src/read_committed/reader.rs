//! Consumer-side filtering of fetched batches (Kafka's CompletedFetch). The broker sends whole batches, and the
//! consumer skips aborted ones and markers.
//!
//! There are two ways to read. [`CommittedRecords::next`] is the *simple loop*, which returns one record at a time.
//! [`CommittedRecords::take_run`] is the *fast path*, which passes many adjacent records to a [`RecordSink`]. It calls
//! three functions in turn:
//!
//! 1. `take_from_batch` passes on the records of the current batch, which may be compressed or only partly wanted.
//! 2. `take_whole_batches` passes on the uncompressed batches that follow. It is the fastest.
//! 3. `next_batch`, which the simple loop uses too, skips the batch at which step 2 stopped, or makes it current.
//!
//! The fast path is compiled once for each supported instruction set, and shares its CRC and record decoders with the
//! replay. It leaves any batch or record that it does not accept to the simple loop's functions, which report errors.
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
use super::consumed::{ConsumeError, ConsumeErrorKind, ConsumeOptions, ConsumedRecord, Isolation};
use super::large_batches::{CheckedBatch, LARGE_BATCH_BYTES, LargeBatches};
use crate::batch::cursor::{BatchCursor, Frame};
use crate::batch::marker::MARKER_LEN;
use crate::batch::{
    BatchFrame, Compression, ControlRecord, Decompressor, FrameError, HEADER_LEN, OffsetOrder, RecordSpan,
    Records, all_spans, common_span, has_valid_crc, record_span,
};
use crate::io::Region;
use crate::machine::cpu::{BLOCK, Cpu, CpuKind, Work, loops};
use crate::machine::prefetch::{fault_ahead, prefetch_ahead, prefetch_at, prefetch_far};
use crate::types::{Offset, ProducerId};

/// The prefetch distance in bytes at the start of each batch.
const BATCH_AHEAD: usize = 2048;
/// The prefetch distance in bytes in a run of whole batches.
const RUN_AHEAD: usize = 4 << 10;
/// The prefetch distance in bytes at each record. It exceeds the size of a store's batch, because the CRC check reads
/// the whole next batch before its first record.
const RECORD_AHEAD: usize = 10 << 10;
/// The number of cache lines that are prefetched at each record.
const RECORD_AHEAD_LINES: usize = 2;
/// A caller asks for runs of this size only during a long read, so the reader then takes its page faults ahead of time.
const LONG_RUN_BYTES: usize = 20 << 10;

/// The receiver of the fast path's records.
pub(crate) trait RecordSink {
    /// Sets the segment that contains the batches of the following records.
    fn set_segment(&mut self, bytes: &Region);

    /// Takes the record at `span` in `records`, which are the bytes after the header of `frame`, decompressed.
    fn push(&mut self, frame: &BatchFrame<'_>, records: &[u8], span: &RecordSpan);

    /// Removes the last `count` records, because their batch turned out to be invalid.
    fn take_back(&mut self, count: usize);
}

/// The records that a consumer receives from one fetch, in offset order. Each is borrowed until the next call.
///
/// An aborted transaction is skipped from its first offset to its ABORT marker. Markers are skipped at both isolation
/// levels. Batches emptied by compaction still advance the position. An incomplete last batch is left for the next
/// fetch.
///
/// Cost: one CRC per batch, and no copy except for decompression. Memory: the largest decompressed batch and the list
/// of aborted transactions.
#[derive(Debug)]
pub struct CommittedRecords<B> {
    bytes: B,
    /// The byte position of the next batch.
    at: usize,
    /// The lowest offset that is still to be returned.
    next_offset: Offset,
    /// The offset at which the reader pauses, because `aborted` has only the transactions below it.
    pause_offset: Offset,
    aborted: AbortFilter,
    /// Set if the bytes are a segment of an open log rather than the response to a fetch.
    segment: Option<InSegment>,
    batch: Option<CurrentBatch>,
    /// The cached form of `batch`, if the reader has started inside a large batch.
    cached: Option<Arc<CheckedBatch>>,
    decompressor: Decompressor,
    options: ConsumeOptions,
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

impl<B: AsRef<[u8]>> CommittedRecords<B> {
    /// Wraps the bytes of a fetch from `offset`. `aborted` may be in any order, and is used only for
    /// [`ReadCommitted`](Isolation::ReadCommitted).
    pub fn new(
        bytes: B,
        offset: Offset,
        isolation: Isolation,
        aborted: impl IntoIterator<Item = (ProducerId, Offset)>,
    ) -> Self {
        let aborted = match isolation {
            Isolation::ReadCommitted => AbortFilter::new(aborted),
            Isolation::ReadUncommitted => AbortFilter::default(),
        };
        Self {
            bytes,
            at: 0,
            next_offset: offset,
            pause_offset: Offset(i64::MAX),
            aborted,
            segment: None,
            batch: None,
            cached: None,
            decompressor: Decompressor::new(),
            options: ConsumeOptions::default(),
        }
    }

    /// Reads `offsets` from the bytes of a segment, starting with the batch at `at`. It is paused until
    /// [`resume`](Self::resume).
    pub(crate) fn in_segment(
        bytes: B,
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
            ..Self::new(bytes, offsets.start, Isolation::ReadUncommitted, [])
        }
    }

    /// The offset from which a paused reader would continue, or `None` after the last visible batch. Call it between
    /// batches.
    pub(crate) fn paused_at(&self) -> Option<Offset> {
        debug_assert!(self.batch.is_none());
        // If the reader has paused before a batch that follows a gap in the offsets, this is that batch's base offset.
        let next_batch_offset = self.segment.as_ref()?.order.next;
        let has_more_batches = self.at < self.bytes.as_ref().len();
        has_more_batches.then_some(self.next_offset.max(next_batch_offset))
    }

    /// Lets the reader continue through the batches that start below `pause_offset`. `aborted` has their aborted
    /// transactions.
    pub(crate) fn resume(
        &mut self,
        pause_offset: Offset,
        aborted: impl IntoIterator<Item = (ProducerId, Offset)>,
    ) {
        self.pause_offset = pause_offset;
        self.aborted = AbortFilter::new(aborted);
    }

    pub(crate) fn bytes(&self) -> &B {
        &self.bytes
    }

    /// Sets the options.
    pub fn options(mut self, options: ConsumeOptions) -> Self {
        self.options = options;
        self
    }

    /// The next fetch offset: after the last returned record, or after the last batch once the records are exhausted.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }

    /// Returns the next record, or `None` after the last complete batch.
    ///
    /// # Errors
    /// [`ConsumeError`] for an unreadable batch. The iterator does not advance past it.
    #[expect(
        clippy::should_implement_trait,
        reason = "the record borrows from this, which Iterator cannot say"
    )]
    #[inline]
    pub fn next(&mut self) -> Result<Option<ConsumedRecord<'_>>, ConsumeError> {
        if !self.has_next()? {
            return Ok(None);
        }
        self.read_record()
    }

    /// Skips filtered records, and returns whether another record follows.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    #[inline]
    pub fn has_next(&mut self) -> Result<bool, ConsumeError> {
        loop {
            let Some(CurrentBatch { bytes, next_byte, indexes }) = self.batch.clone() else {
                let has_advanced = self.next_batch(|frame| frame.verify().is_ok())?;
                if has_advanced {
                    continue;
                }
                return Ok(false);
            };
            let frame = BatchFrame::already_parsed(&self.bytes.as_ref()[bytes]);
            if indexes.is_empty() {
                self.end_block(frame.last_offset())?;
                continue;
            }

            let records = records_of(&frame, self.cached.as_deref(), &self.decompressor);
            match Records::resume(&frame, &records[next_byte..], indexes.start).peek_offset() {
                // Skip the records before the fetch offset. As in Kafka, this also skips a record whose offset is not
                // above the previous one's. That is not corruption: a leader accepts such deltas, and the CRC covers
                // them.
                Some(offset) if offset < self.next_offset => _ = self.read_record()?,
                _ => return Ok(true),
            }
        }
    }

    /// Reads the next record of the current batch.
    #[inline]
    fn read_record(&mut self) -> Result<Option<ConsumedRecord<'_>>, ConsumeError> {
        let Some(CurrentBatch { bytes, next_byte, indexes }) = &mut self.batch else { return Ok(None) };
        let frame = BatchFrame::already_parsed(&self.bytes.as_ref()[bytes.clone()]);
        let base_offset = frame.base_offset();
        let fault = |what| ConsumeError { position: bytes.start, offset: base_offset, what };
        let records = records_of(&frame, self.cached.as_deref(), &self.decompressor);
        let Some(record) = Records::resume(&frame, &records[*next_byte..], indexes.start).next() else {
            return Ok(None);
        };
        let record = record.map_err(|malformed| fault(malformed.into()))?;

        *next_byte += record.size;
        indexes.start += 1;
        self.next_offset = self.next_offset.max(record.offset.next());
        Ok(Some(ConsumedRecord { record, batch: frame }))
    }

    /// Passes up to `count_max` records of a segment to `sink`, and returns their number, which is 0 only if the reader
    /// has paused or ended. After the first record, it starts no batch beyond the next `bytes_max` bytes, so a caller
    /// that stops early wastes little work.
    ///
    /// # Errors
    /// Same as [`next`](Self::next). The records before the error were passed.
    pub(crate) fn take_run(
        &mut self,
        count_max: usize,
        bytes_max: usize,
        sink: &mut impl RecordSink,
    ) -> Result<usize, ConsumeError> {
        debug_assert!(self.segment.is_some() && count_max > 0);
        CpuKind::detect().run(TakeRun { reader: self, count_max, bytes_max, sink })
    }
}

/// The loop of [`CommittedRecords::take_run`].
struct TakeRun<'a, B, S> {
    reader: &'a mut CommittedRecords<B>,
    count_max: usize,
    bytes_max: usize,
    sink: &'a mut S,
}

impl<B: AsRef<[u8]>, S: RecordSink> Work for TakeRun<'_, B, S> {
    type Output = Result<usize, ConsumeError>;
    type Loop = loops::ReadCommitted;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        let Self { reader, count_max, bytes_max, sink } = self;
        let until_byte = reader.at + bytes_max;
        if bytes_max >= LONG_RUN_BYTES {
            fault_ahead(reader.bytes.as_ref(), reader.at);
        }

        let mut count = 0;
        loop {
            // Finish the current batch, if there is one. Then take as many whole batches as possible.
            count += reader.take_from_batch(count_max - count, sink)?;
            if reader.batch.is_none() {
                count += cpu.call(
                    loops::ReadCommittedBatches,
                    #[inline(always)]
                    || reader.take_whole_batches(cpu, count_max - count, until_byte, sink),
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
                #[inline(always)]
                |frame| has_valid_crc(frame.bytes(), cpu),
            )?;
            if !has_advanced {
                return Ok(count);
            }
        }
    }
}

// The steps of `TakeRun::run`. The simple loop shares those from `end_block` on.
impl<B: AsRef<[u8]>> CommittedRecords<B> {
    /// Passes whole uncompressed batches to `sink`, and returns the number of records. Stops after the last batch that
    /// starts at or before `until_byte`, and before a batch that is invalid or only partly wanted. Reports no
    /// error, because the caller then continues with [`next_batch`](Self::next_batch).
    #[inline(always)]
    fn take_whole_batches(
        &mut self,
        cpu: impl Cpu,
        count_max: usize,
        until_byte: usize,
        sink: &mut impl RecordSink,
    ) -> usize {
        // This loop never passes on control records, so it cannot serve a caller that wants them.
        let Some(segment) = self.segment.as_mut().filter(|_| !self.options.control_records) else { return 0 };
        let bytes = self.bytes.as_ref();
        // The highest last offset that this loop accepts. A batch that reaches the pause or the visible end fails the
        // order check below, and is left to `next_batch`.
        let last = Offset(self.pause_offset.min(segment.visible_end).0 - 1).min(segment.order.last);
        // If the first wanted offset is above the end of the previous batch, the reader may be starting inside the next
        // batch. That batch would be only partly wanted.
        if self.next_offset > segment.order.next {
            return 0;
        }

        let mut order = OffsetOrder { last, ..segment.order };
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
            prefetch_two_lines(bytes, at + RUN_AHEAD);
            // Every second batch may be a marker. For its fixed size, the CRC compiles to a few instructions.
            let has_valid_crc = match <&[u8; MARKER_LEN]>::try_from(frame.bytes()) {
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
                        prefetch_two_lines(records, span.start + BLOCK + RUN_AHEAD);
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
            segment.order.next = order.next;
        }
        count
    }

    /// Passes up to `count_max` records of the current batch to `sink`, and returns their number.
    #[inline(always)]
    fn take_from_batch(
        &mut self,
        count_max: usize,
        sink: &mut impl RecordSink,
    ) -> Result<usize, ConsumeError> {
        let Some(current) = &mut self.batch else { return Ok(0) };
        let frame = BatchFrame::already_parsed(&self.bytes.as_ref()[current.bytes.clone()]);
        let records = records_of(&frame, self.cached.as_deref(), &self.decompressor);

        let last_index = frame.records_count() - 1;
        // The lowest offset delta that is still wanted.
        let mut wanted_delta = self.next_offset.0 - frame.base_offset().0;
        let mut next_byte = current.next_byte;
        let mut indexes = current.indexes.clone();
        let mut count = 0;
        let mut is_valid = true;
        while is_valid && !indexes.is_empty() && count < count_max {
            let record_at = next_byte;
            // Consumes the record at `span`, and passes it on if its offset is wanted. Returns false if the batch is
            // malformed, because bytes follow its last record.
            let mut take = inlined(
                #[inline(always)]
                |span: RecordSpan| {
                    if indexes.start == last_index && span.end != records.len() {
                        return false;
                    }
                    if i64::from(span.offset_delta) >= wanted_delta {
                        prefetch_far(records, span.start + RECORD_AHEAD, RECORD_AHEAD_LINES);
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

        self.next_offset = Offset(frame.base_offset().0.saturating_add(wanted_delta));
        current.next_byte = next_byte;
        current.indexes.start = indexes.start;
        if indexes.is_empty() {
            self.end_block(frame.last_offset())?;
        }
        if is_valid { Ok(count) } else { Err(self.declined_record()) }
    }

    /// Returns the error that the simple loop reports for the record that the fast path has declined.
    #[cold]
    fn declined_record(&mut self) -> ConsumeError {
        self.read_record().expect_err("both loops accept the same records")
    }

    /// Continues once the checked records are used up. A cached batch may have another block. If not, the batch ends.
    #[inline(always)]
    fn end_block(&mut self, last_offset: Offset) -> Result<(), ConsumeError> {
        let has_next_block = self.cached.is_some() && self.next_block()?;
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
    fn next_block(&mut self) -> Result<bool, ConsumeError> {
        let (Some(current), Some(cached), Some(segment)) = (&mut self.batch, &self.cached, &self.segment)
        else {
            return Ok(false);
        };
        let frame = BatchFrame::already_parsed(&self.bytes.as_ref()[current.bytes.clone()]);
        let offset = frame.base_offset();
        let wanted_delta = self.next_offset.0 - offset.0;
        let Some(block) = cached.block_from(wanted_delta) else {
            segment.large_batches.remove(&frame);
            self.cached = None;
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
    fn next_batch(&mut self, has_valid_crc: impl Fn(&BatchFrame<'_>) -> bool) -> Result<bool, ConsumeError> {
        let position = self.at;
        let rest = &self.bytes.as_ref()[position..];
        if rest.is_empty() || self.next_offset >= self.pause_offset {
            return Ok(false);
        }
        prefetch_ahead(rest, BATCH_AHEAD);
        let Ok(frame) = BatchFrame::new(rest) else {
            self.check_unparsed_rest()?;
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
                let records = frame.without_crc_check().records(&mut self.decompressor, &self.options.limits);
                records.map_err(|unread| fault(unread.into()))?;
            }
            let mut indexes = 0..frame.records_count();
            if starts_inside && let Some(cached) = cached.or_else(|| self.offer_to_cache(&frame)) {
                // Start with no records, so that `next_block` checks the first block that is needed.
                indexes = 0..0;
                self.cached = Some(cached);
            }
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
    fn check_unparsed_rest(&self) -> Result<(), ConsumeError> {
        let mut cursor = BatchCursor::new(self.bytes.as_ref(), self.at as u64);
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

/// The bytes after the header of the current batch, decompressed. Those of a compressed batch are in its cached form if
/// it has one, and otherwise in the decompressor.
#[inline(always)]
fn records_of<'r>(
    frame: &BatchFrame<'r>,
    cached: Option<&'r CheckedBatch>,
    decompressor: &'r Decompressor,
) -> &'r [u8] {
    if !frame.needs_decompression() {
        return &frame.bytes()[HEADER_LEN..];
    }
    cached.map_or_else(|| decompressor.decompressed(), |cached| &cached.decompressed)
}

/// Whether a control batch aborts its transaction. One whose record was compacted away ends nothing.
fn is_abort_marker(
    frame: &BatchFrame<'_>,
    decompressor: &mut Decompressor,
    options: &ConsumeOptions,
) -> Result<bool, ConsumeErrorKind> {
    let mut records = frame.without_crc_check().records(decompressor, &options.limits)?;
    let Some(record) = records.next() else { return Ok(false) };
    let record = record?;
    Ok(ControlRecord::parse(&record)?.marker.is_some_and(|marker| !marker.committed))
}
