//! One sequential pass over a loaded log, which tells the live records from the superseded ones.

use super::partition_map::PartitionMap;
use super::query::{EntryRef, Layer, LiveRecords, REPLACED};
use crate::batch::{
    BatchFrame, Decompressor, HEADER_LEN, has_valid_crc, only_record, single_header_on, single_timestamp,
};
use crate::error::Error;
use crate::log::LogListing;
use crate::machine::cpu::{Cpu, Work};
use crate::machine::prefetch::{fault_ahead, prefetch_ahead};
use crate::replay::scan::{Cancel, IoUsed};
use crate::segment::{Access, Frame, Next, SegmentReader};
use crate::transaction_log::value::status_code;
use crate::transaction_log::{Key, TransactionState};
use crate::types::Offset;

/// The bytes that are read at once, and between two checks for cancellation.
const WINDOW_BYTES: usize = 64 << 10;
/// How far ahead of a batch the log is prefetched.
const PREFETCH_BYTES: usize = 4 << 10;
/// The most records in one visit. They and their batches stay in the L1 cache while the visitor makes several short loops over
/// them, which the CPU overlaps better than one long loop.
const RECORDS_PER_VISIT: usize = 48;

type Visitor<'a> = &'a mut dyn FnMut(&[WalkedRecord<'_>]);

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
    /// Set if it is the newest record of its id and has a value: its state, and its size with its share of the batch header.
    pub live: Option<(TransactionState, u32)>,
}

impl<'a> WalkedRecord<'a> {
    /// The map's entry, if the record is live.
    #[inline(always)]
    pub fn entry(&self) -> Option<EntryRef<'a>> {
        let (state, stored_bytes) = self.live?;
        Some(EntryRef { offset: self.offset, state, stored_bytes, id: self.id?, value: self.value? })
    }
}

/// The log that a map was loaded from.
#[derive(Debug)]
pub struct LogWalk<'a> {
    map: &'a PartitionMap,
    io: IoUsed,
    cancel: &'a Cancel,
}

impl<'a> LogWalk<'a> {
    /// `io` is the mode of the load. If that mapped the files, which requires that they do not change, so does the walk,
    /// and it relies on the load's checks of single-record batches. Otherwise it checks every CRC again.
    pub fn new(map: &'a PartitionMap, io: IoUsed, cancel: &'a Cancel) -> Self {
        Self { map, io, cancel }
    }

    /// Whether a later listing shows the same log, except for appends.
    pub fn is_start_of(&self, later: &LogListing) -> bool {
        let stack = self.map.stack();
        let loaded = &stack.newest().records.snapshot;
        let is_unchanged = |number: usize| {
            let segment = &loaded.segments[number];
            let may_grow = number + 1 == loaded.segments.len();
            later.segments.get(number).is_some_and(|now| {
                now.base_offset == segment.base_offset
                    && (now.len == segment.len || may_grow && now.len > segment.len)
            })
        };
        loaded.log_start_offset() == later.log_start_offset() && (0..loaded.segments.len()).all(is_unchanged)
    }

    /// Visits the loaded records in log order, several at a time. Takes at most half as much memory as the map, and 16 bytes for each entry
    /// in a compressed or multi-record batch.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Cancelled`]. [`Error::Changed`] or [`Error::Corrupt`] if the log has changed, or has corruption
    /// that a lenient load skipped.
    pub fn for_each(&self, visit: &mut dyn FnMut(&[WalkedRecord<'_>])) -> Result<(), Error> {
        let stack = self.map.stack();
        let layer = stack.whole()?;
        let log = &layer.records.snapshot;
        let mut walker = Walker {
            layer,
            live: LiveRecords::new(layer),
            entries: 0,
            log_start: log.log_start_offset(),
            segment_start: 0,
            is_mapped: self.io == IoUsed::Mmap,
            decompressor: Decompressor::new(),
        };
        let access =
            if walker.is_mapped { Access::Mapped } else { Access::Positioned { buffer_bytes: WINDOW_BYTES } };
        let files = layer.records.files();
        let first = log.segments.partition_point(|segment| segment.base_offset <= walker.log_start);
        for (number, segment) in log.segments.iter().enumerate().skip(first.saturating_sub(1)) {
            let torn = layer.stats.tail.as_ref().filter(|tail| tail.path == segment.path);
            let len = torn.map_or(segment.len, |tail| tail.position);
            let reader = SegmentReader::open(&*files, &segment.path, segment.base_offset, len, access)?;
            walker.segment_start = layer.records.addresses.start(number);
            walker.segment(reader, self.cancel, visit)?;
            if torn.is_some() {
                break;
            }
        }
        if walker.entries == layer.counts.total() { Ok(()) } else { Err(layer.records.changed(0, REPLACED)) }
    }
}

struct Walker<'a> {
    layer: &'a Layer,
    live: LiveRecords<'a>,
    /// The live records so far.
    entries: usize,
    log_start: Offset,
    /// The address of the current segment.
    segment_start: u64,
    is_mapped: bool,
    decompressor: Decompressor,
}

impl Walker<'_> {
    fn segment(
        &mut self,
        mut reader: SegmentReader,
        cancel: &Cancel,
        visit: Visitor<'_>,
    ) -> Result<(), Error> {
        let mapping = reader.mapped();
        while reader.position() < reader.len() {
            if cancel.is_cancelled() {
                return Err(Error::Cancelled);
            }
            let position = reader.position();
            if let Some(mapping) = &mapping {
                fault_ahead(mapping, position as usize);
            }
            let walked = self.window(reader.bytes_at(position, WINDOW_BYTES as u64)?, position, visit)?;
            if walked > 0 {
                reader.skip_to(position + walked as u64);
                continue;
            }
            // The batch is larger than a window, or not valid.
            let Next::Frame(found) = reader.next()? else { return Err(self.replaced(position)) };
            let Frame::Batch(frame) = found.frame else { return Err(self.replaced(position)) };
            self.batch(&frame, position, visit)?;
        }
        Ok(())
    }

    /// Visits the whole batches at the start of `window`, and returns their size.
    fn window(&mut self, window: &[u8], start: u64, visit: Visitor<'_>) -> Result<usize, Error> {
        let mut records = Vec::with_capacity(RECORDS_PER_VISIT);
        let mut walked = 0;
        loop {
            let bytes = &window[walked..];
            let position = start + walked as u64;
            walked += self.layer.cpu().run(Singles { walker: self, bytes, position, records: &mut records });
            visit(&records);
            let is_full = records.len() == RECORDS_PER_VISIT;
            records.clear();
            if !is_full {
                let Ok((frame, _)) = BatchFrame::parse(&window[walked..]) else { return Ok(walked) };
                self.batch(&frame, start + walked as u64, visit)?;
                walked += frame.size();
            }
        }
    }

    /// The fast path, for a single-record batch at the start of `bytes`. `None` leaves it to [`batch`](Self::batch).
    #[inline(always)]
    fn single<'b>(&mut self, cpu: impl Cpu, bytes: &'b [u8], position: u64) -> Option<WalkedRecord<'b>> {
        let (size, offset) = single_header_on(bytes, cpu)?;
        let offset = Offset(offset);
        let batch = &bytes[..size];
        let (key, value) = only_record(batch)?;
        if offset < self.log_start || !self.is_mapped && !has_valid_crc(batch, cpu) {
            return None;
        }
        let part = |(at, len): (usize, usize)| &batch[at..at + len];
        let id = Some(id_of(part(key))?);
        let value = value.map(part);
        let timestamp = single_timestamp(batch)?;
        let size = size - HEADER_LEN;
        let mut record = WalkedRecord { position, offset, timestamp, size, id, value, live: None };
        if self.live.has_single(self.segment_start + position) {
            record.live = Some(live_of(&record, HEADER_LEN)?);
            self.entries += 1;
        }
        Some(record)
    }

    /// Visits the records of any batch.
    fn batch(&mut self, frame: &BatchFrame<'_>, position: u64, visit: Visitor<'_>) -> Result<(), Error> {
        let records = &self.layer.records;
        let address = self.segment_start + position;
        let batch = frame.verify().map_err(|fault| records.changed(address, fault))?;
        if frame.is_control() || frame.last_offset() < self.log_start {
            return Ok(());
        }
        let share = HEADER_LEN.div_ceil(frame.records_count().max(1) as usize);
        let all = batch.records(&mut self.decompressor, &records.limits);
        for (found, ordinal) in all.map_err(|fault| records.changed(address, fault))?.zip(0..) {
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
                record.live =
                    Some(live_of(&record, share).ok_or_else(|| records.changed(address, REPLACED))?);
                self.entries += 1;
            }
            visit(&[record]);
        }
        Ok(())
    }

    fn replaced(&self, position: u64) -> Error {
        self.layer.records.changed(self.segment_start + position, REPLACED)
    }
}

/// Reads single-record batches until `records` is full or another kind follows. Returns their size.
struct Singles<'a, 'w, 'b> {
    walker: &'a mut Walker<'w>,
    bytes: &'b [u8],
    /// The position of `bytes` in the segment.
    position: u64,
    records: &'a mut Vec<WalkedRecord<'b>>,
}

impl Work for Singles<'_, '_, '_> {
    type Output = usize;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> usize {
        let Self { walker, bytes, position, records } = self;
        let mut walked = 0;
        while records.len() < RECORDS_PER_VISIT
            && let Some(record) = walker.single(cpu, &bytes[walked..], position + walked as u64)
        {
            prefetch_ahead(bytes, walked + PREFETCH_BYTES);
            walked += HEADER_LEN + record.size;
            records.push(record);
        }
        walked
    }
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
    let state = TransactionState::from_code(status_code(record.id.and(record.value)?)?)?;
    Some((state, u32::try_from(record.size + share).unwrap_or(u32::MAX)))
}
