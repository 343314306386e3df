//! Reads the batches that a table's locations point into, and caches the decompressed ones.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::location::KeyLocation;
use super::part::{SegmentPart, Target};
use super::segments::Segments;
use crate::format::batch::cursor::{Frame, FrameAt};
use crate::format::batch::{BatchFrame, Decompressor, HEADER_LEN, RecordSpan, all_spans, record_span};
use crate::format::error::{Error, Reason};
use crate::format::types::Offset;
use crate::log::segment::SegmentFileKind;
use crate::sys::io::Region;
use crate::sys::machine::mapping::Pattern;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// Up to this many bytes or offsets ahead, walking over batches is faster than a search in the offset index.
pub(super) const NEAR_BYTES: Threshold<u64> = Threshold::new(4 << 10, &[0, 200]);
const NEAR_OFFSETS: Threshold<u64> = Threshold::new(32, &[0, 3]);
/// The memory of a cached batch besides its records.
const ENTRY_BYTES: usize = 256;
/// The `cache` argument of a read that neither searches nor fills the cache.
pub(super) const NO_CACHE: Option<&BatchCache> = None;

/// A batch that was read. Its CRC has been checked, unless it was read [for one record](Self::for_one_record).
#[derive(Debug)]
pub(super) struct ReadBatch {
    /// As stored, or converted from an old format.
    stored: Region,
    /// The bytes after the header, decompressed.
    pub(super) records: Region,
    /// Its addresses in the log.
    addresses: Range<u64>,
    /// The ordinals of its offsets.
    ordinals: Range<u64>,
    /// The start of each record, in offset order. Empty unless the batch was read for a compressed location.
    starts: Vec<RecordStart>,
}

#[derive(Debug)]
struct RecordStart {
    offset_delta: i32,
    /// The record's position in the decompressed records of its batch.
    position: usize,
}

impl ReadBatch {
    pub(super) fn frame(&self) -> BatchFrame<'_> {
        BatchFrame::already_parsed(&self.stored)
    }

    pub(super) fn offset_of(&self, span: &RecordSpan) -> Offset {
        Offset(self.frame().base_offset().0.wrapping_add(span.offset_delta.into()))
    }

    /// The address after the batch's last byte.
    pub(super) fn end_address(&self) -> u64 {
        self.addresses.end
    }

    /// Reads the batch that has the byte at an address.
    pub(super) fn at_address(
        segments: &Segments,
        address: u64,
        decompressor: &mut Decompressor,
    ) -> Result<Self, Error> {
        let is_tombstone = false;
        let location = KeyLocation::in_place(address, is_tombstone);
        let previous = None;
        Self::read(segments, location, previous, Pattern::Scan, decompressor)
    }

    /// Reads the batch of an in-place record. Its other records may be unchecked, so they must not be used.
    pub(super) fn for_one_record(
        segments: &Segments,
        location: KeyLocation,
    ) -> Result<(Arc<Self>, RecordSpan), Error> {
        let part = segments.part_at(location.number());
        let position = location.number() - part.address;
        let found = segments.checks.batch_of_record(part, position)?;
        let batch = Self::decode(segments, location, found, Pattern::Lookup, &mut Decompressor::default())?;
        let span = batch.span(location).ok_or_else(|| part.changed(position))?;
        Ok((Arc::new(batch), span))
    }

    /// Reads the batch of a location. `previous` is the batch that was read last. If it ends shortly before the
    /// location, the search walks on from its end instead of using the offset index.
    fn read(
        segments: &Segments,
        location: KeyLocation,
        previous: Option<&Self>,
        pattern: Pattern,
        decompressor: &mut Decompressor,
    ) -> Result<Self, Error> {
        let number = location.number();
        let part = part_of(segments, location);
        let target = if location.is_compressed() {
            Target::Offset(part.offset_of(number))
        } else {
            Target::Position(number - part.address)
        };

        // If the location is before the end of `previous`, the difference wraps to a large number, which is not near.
        let is_near = |previous: &&Self| {
            if location.is_compressed() {
                number.wrapping_sub(previous.ordinals.end) < NEAR_OFFSETS.get()
            } else {
                number.wrapping_sub(previous.addresses.end) < NEAR_BYTES.get()
            }
        };
        let walk_from =
            previous.filter(is_near).map(|previous| previous.addresses.end.saturating_sub(part.address));
        let found = part.find_batch(target, walk_from, pattern)?;
        Self::decode(segments, location, found, pattern, decompressor)
    }

    /// Converts and decompresses a location's batch as necessary, so that its records can be read.
    fn decode(
        segments: &Segments,
        location: KeyLocation,
        found: FrameAt<'_>,
        pattern: Pattern,
        decompressor: &mut Decompressor,
    ) -> Result<Self, Error> {
        let part = part_of(segments, location);
        let position = found.position;
        segments.checks.check_base_offset(part, position, pattern)?;
        let offset = found.frame.base_offset();
        let unsupported = |reason| {
            let path = part.segment.path(SegmentFileKind::Log);
            Error::unsupported(path, offset, position, reason)
        };
        let corrupt = |reason| part.segment.corrupt(position, offset, reason);

        let stored = match found.frame {
            Frame::Batch(_) => {
                part.bytes(pattern)?.slice(position as usize..(position + found.size) as usize)
            }
            Frame::Legacy(message) => match message.to_batch(part.segment.base_offset(), &segments.limits) {
                Ok(batch) => Region::from(batch),
                Err(fault) if fault.is_unsupported() => return Err(unsupported(fault.to_string())),
                Err(fault) => return Err(corrupt(Reason::Records(fault.to_string()))),
            },
        };

        let frame = BatchFrame::already_parsed(&stored);
        let records = if frame.needs_decompression() {
            match frame.without_crc_check().records(decompressor, &segments.limits) {
                Ok(records) => Region::from(records.rest().to_vec()),
                Err(fault) => return Err(Reason::from_records(fault).map_or_else(unsupported, corrupt)),
            }
        } else {
            stored.slice(HEADER_LEN..)
        };

        // A compressed location gives only an offset, so list where the record of each offset starts.
        let mut starts = Vec::new();
        if location.is_compressed() {
            let is_valid = all_spans(&frame, &records, |span| {
                starts.push(RecordStart { offset_delta: span.offset_delta, position: span.start });
            });
            if !is_valid {
                return Err(part.changed(position));
            }
        }

        let addresses = part.address + position..part.address + position + found.size;
        let ordinals = part.ordinal_of(frame.base_offset())..part.ordinal_of(frame.last_offset()) + 1;
        Ok(Self { stored, records, addresses, ordinals, starts })
    }

    /// The positions of the fields of a location's record, or `None` if it is not in this batch.
    fn span(&self, location: KeyLocation) -> Option<RecordSpan> {
        let number = location.number();
        let start = if location.is_compressed() {
            let delta = i32::try_from(number.checked_sub(self.ordinals.start)?).ok()?;
            let found = self.starts.binary_search_by_key(&delta, |start| start.offset_delta).ok()?;
            self.starts[found].position
        } else if self.addresses.contains(&number) {
            ((number - self.addresses.start) as usize).checked_sub(HEADER_LEN)?
        } else {
            return None;
        };
        record_span(&self.records, start)
    }

    fn memory_bytes(&self) -> usize {
        ENTRY_BYTES + self.records.len() + self.starts.capacity() * size_of::<RecordStart>()
    }
}

fn part_of(segments: &Segments, location: KeyLocation) -> &SegmentPart {
    let number = location.number();
    if location.is_compressed() { segments.part_of_ordinal(number) } else { segments.part_at(number) }
}

/// A cache of decompressed batches. Eviction gives a second chance to a batch that was used since it was queued.
#[derive(Debug)]
pub(super) struct BatchCache {
    bytes_max: usize,
    entries: Mutex<CachedBatches>,
}

#[derive(Debug, Default)]
struct CachedBatches {
    /// The batches by their first ordinal.
    batches: BTreeMap<u64, QueuedBatch>,
    /// Their first ordinals, in the order of eviction.
    queue: VecDeque<u64>,
    bytes: usize,
}

#[derive(Debug)]
struct QueuedBatch {
    batch: Arc<ReadBatch>,
    /// Whether the batch was used again since it was queued.
    is_used: bool,
}

impl BatchCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, entries: Mutex::default() }
    }

    fn get(&self, ordinal: u64) -> Option<Arc<ReadBatch>> {
        let mut entries = self.entries.lock();
        let (_, QueuedBatch { batch, is_used }) = entries.batches.range_mut(..=ordinal).next_back()?;
        if !batch.ordinals.contains(&ordinal) {
            return None;
        }
        *is_used = true;
        Some(Arc::clone(batch))
    }

    fn insert(&self, batch: &Arc<ReadBatch>) {
        let CachedBatches { batches, queue, bytes } = &mut *self.entries.lock();
        let first = batch.ordinals.start;
        // Another thread may have read it too.
        if batches.contains_key(&first) {
            return;
        }

        *bytes += batch.memory_bytes();
        while *bytes > self.bytes_max
            && let Some(oldest) = queue.pop_front()
        {
            match batches.remove(&oldest) {
                Some(QueuedBatch { batch: used, is_used: true }) => {
                    batches.insert(oldest, QueuedBatch { batch: used, is_used: false });
                    queue.push_back(oldest);
                }
                Some(QueuedBatch { batch: unused, is_used: false }) => *bytes -= unused.memory_bytes(),
                None => debug_assert!(false, "a queued batch is cached"),
            }
        }

        batches.insert(first, QueuedBatch { batch: Arc::clone(batch), is_used: false });
        queue.push_back(first);
    }
}

/// Reads records by location. It keeps the last batch, so locations in order read each batch once.
#[derive(Debug, Default)]
pub(super) struct RecordCursor {
    batch: Option<Arc<ReadBatch>>,
    decompressor: Decompressor,
    pattern: Pattern,
}

impl RecordCursor {
    /// A cursor for an access pattern. The default cursor is for a pass in log order, and reads ahead.
    #[inline]
    pub(super) fn new(pattern: Pattern) -> Self {
        Self { batch: None, decompressor: Decompressor::default(), pattern }
    }

    /// Reads a record, and returns it with its batch. A pass over many records should use `NO_CACHE`, so that it does
    /// not evict the batches that lookups use.
    pub(super) fn read(
        &mut self,
        segments: &Segments,
        cache: Option<&BatchCache>,
        location: KeyLocation,
    ) -> Result<(&Arc<ReadBatch>, RecordSpan), Error> {
        let previous = self.batch.take();
        if let Some(span) = previous.as_ref().and_then(|batch| batch.span(location))
            && let Some(batch) = previous
        {
            return Ok((self.batch.insert(batch), span));
        }

        // Only the batches of compressed records are cached. An in-place record needs no decompression.
        let cache = if location.is_compressed() { cache } else { NO_CACHE };
        let batch = match cache.and_then(|cache| cache.get(location.number())) {
            Some(batch) => batch,
            None => {
                let previous = previous.as_deref();
                let batch = Arc::new(ReadBatch::read(
                    segments,
                    location,
                    previous,
                    self.pattern,
                    &mut self.decompressor,
                )?);
                if let Some(cache) = cache {
                    cache.insert(&batch);
                }
                batch
            }
        };

        let Some(span) = batch.span(location) else {
            let part = part_of(segments, location);
            return Err(part.changed(batch.addresses.start - part.address));
        };
        Ok((self.batch.insert(batch), span))
    }

    /// The positions of a record's fields, and the bytes that they refer to. For an in-place record, this reads no
    /// batch header.
    #[inline]
    pub(super) fn fields<'a>(
        &'a mut self,
        segments: &'a Segments,
        cache: Option<&BatchCache>,
        location: KeyLocation,
    ) -> Result<(&'a Region, RecordSpan), Error> {
        if location.is_compressed() {
            self.read(segments, cache, location).map(|(batch, span)| (&batch.records, span))
        } else {
            segments.in_place(location, self.pattern)
        }
    }

    /// Whether a record whose hash matches `key` has that key. If not, it is checked, because damage to its key is a
    /// likelier cause than a hash collision.
    #[inline]
    pub(super) fn has_key(
        &mut self,
        segments: &Segments,
        cache: Option<&BatchCache>,
        location: KeyLocation,
        key: &[u8],
    ) -> Result<bool, Error> {
        let has_key = self.key(segments, cache, location)? == key;
        if !has_key && !location.is_compressed() {
            segments.check_record(location)?;
        }
        Ok(has_key)
    }

    /// The key of a record. That of an in-place record is not checked again.
    #[inline]
    pub(super) fn key<'a>(
        &'a mut self,
        segments: &'a Segments,
        cache: Option<&BatchCache>,
        location: KeyLocation,
    ) -> Result<&'a [u8], Error> {
        let (bytes, span) = self.fields(segments, cache, location)?;
        Ok(&bytes[span.key_at..][..span.key_len])
    }
}
