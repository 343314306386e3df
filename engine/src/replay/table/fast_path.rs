//! Turns the batches of a keyed topic into candidates, each with a record's key, hash and location. The fast path takes
//! every valid batch with records, of any size and codec.
//!
//! # The simple loop
//!
//! The fast path has the effect of this loop. The slow path, [`read_batch`](Candidates::read_batch), runs it as is:
//!
//! ```text
//! while the next batch starts before the end of the chunk:
//!     check its length, header, offsets and CRC, and decompress it
//!     for each record:
//!         parse it, and check its offset
//!         copy its key, hash it, and add a candidate
//! ```
//!
//! # Why the code differs
//!
//! - Records are read as [spans](crate::batch::all_spans), in one pass that is compiled for each CPU path. A key is
//!   hashed with vector instructions, 64 bytes at a time, and an in-place record's key stays in the window.
//! - Each in-place record prefetches the log ahead of it, so memory is read while records are parsed. The CRC is
//!   checked after the records, when their batch is in the CPU cache. A compressed batch has its CRC checked first,
//!   since a codec should not see corrupt input. Its records prefetch the next batches.
//! - The fast path reports no errors. It stops at the first batch that it does not accept, drops that batch's
//!   candidates, and leaves the batch to the slow path.
//!
//! # Why it cannot read past its chunk
//!
//! The window here has only bytes of the segment, and the loops are safe Rust. No batch is taken that starts at or
//! after the end of the chunk, or that `BatchFrame::new` does not find whole in the window. Spans are taken from the
//! batch's own bytes. A hash loads past its key, but masks those bytes.

use std::ops::Range;

use super::candidates::{KeyCandidate, KeyCandidates};
use super::counts::TableCounts;
use super::location::KeyLocation;
use crate::format::batch::{Batch, BatchFrame, HEADER_LEN, all_spans, has_valid_crc};
use crate::replay::key_index::ArenaExtent;
use crate::replay::scan::{
    BatchFailure, BatchScanner, Candidates, FastRead, ScanError, ScanWindow, SegmentContext,
};
use crate::sys::hash::{IdHasher, short_hash};
use crate::sys::machine::cpu::{BLOCK, Cpu, Work, loops};
use crate::sys::machine::prefetch::{fault_ahead, prefetch_far};

/// How far ahead the log is prefetched.
const AHEAD: usize = 4 << 10;
/// The cache lines that are prefetched for each record. For a larger record, the hardware prefetcher loads the rest.
const AHEAD_LINES: usize = 3;
/// The candidates must be applied once there are this many, which take 8 MiB.
const CANDIDATES_MAX: usize = 1 << 18;
/// The values of `IS_COMPRESSED` for `add_records`.
const COMPRESSED: bool = true;
const IN_PLACE: bool = false;

impl Candidates for KeyCandidates {
    /// If this many bytes are read before the candidates are applied, the candidates and keys stay in the L2 cache.
    fn step_bytes(&self) -> usize {
        128 << 10
    }

    fn read_fast(
        scan: &mut BatchScanner<'_, Self>,
        segment: &SegmentContext<'_>,
        window: ScanWindow<'_>,
        positions: Range<usize>,
    ) -> FastRead {
        let address = segment.address + window.at;
        scan.config.cpu.run(ReadTableBatches { scan, segment, window: window.log(), address, positions })
    }

    fn read_batch(
        scan: &mut BatchScanner<'_, Self>,
        batch: &Batch<'_>,
        segment: &SegmentContext<'_>,
        position: u64,
        in_window: Option<(&[u8], usize)>,
    ) -> Result<(), BatchFailure> {
        let frame = batch.frame();
        if frame.is_control() {
            return scan.each_record(batch, segment, position, |_, _| Ok(()));
        }

        let batch_address = segment.address + position;
        let mut address = batch_address + HEADER_LEN as u64;
        let mut counts = TableCounts::default();
        let read = scan.each_record(batch, segment, position, |scan, record| {
            let location = KeyLocation::in_place(address, record.value.is_none());
            address += record.size as u64;
            if record.offset < segment.log_start {
                return Ok(());
            }
            counts.records += 1;
            counts.record_bytes += record.size as u64;
            let Some(key) = record.key else {
                counts.keyless_records += 1;
                return Ok(());
            };
            counts.tombstones += u64::from(location.is_tombstone());

            if !scan.found.has_room(key.len()) {
                let error = ScanError::Unsupported("the keys of one batch exceed 2 GiB".to_owned());
                return Err((error, None));
            }
            let hash = scan.hasher.hash(key);
            let key_at = scan.found.copy_key(key, key.len());
            let rank = record.offset.0 as u64;
            scan.found.list.push(KeyCandidate { hash, location, rank, key_at, key_len: key.len() as u32 });
            Ok(())
        });

        // A batch that is not in the window may have been converted from an old format. Its records could then not be
        // read in place in the log, so they count as compressed.
        let is_compressed = frame.needs_decompression() || in_window.is_none();
        match read {
            Ok(()) => scan.found.end_batch(frame, batch_address, is_compressed, counts),
            Err(_) => scan.found.discard_batch(),
        }
        read
    }

    fn len(&self) -> usize {
        self.list.len()
    }

    fn is_full(&self) -> bool {
        self.list.len() >= CANDIDATES_MAX || self.copied.len() >= Self::COPIED_BYTES_MAX
    }

    fn clear(&mut self) {
        self.list.clear();
        self.batches.clear();
        self.copied.clear();
    }

    fn leave(&mut self) {
        self.extent = ArenaExtent::default();
    }
}

/// Reads and counts the batches that start within `positions`.
struct ReadTableBatches<'a, 's> {
    scan: &'a mut BatchScanner<'s, KeyCandidates>,
    segment: &'a SegmentContext<'a>,
    window: &'a [u8],
    /// The byte position of the window in the concatenated segments of the scan.
    address: u64,
    /// A range of `window`.
    positions: Range<usize>,
}

impl Work for ReadTableBatches<'_, '_> {
    type Output = FastRead;
    type Loop = loops::ReadTableBatches;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> FastRead {
        let Self { scan, segment, window, address, positions } = self;
        let BatchScanner { config, hasher, found, stats, tracker, decompressor, .. } = scan;
        let mut at = positions.start;
        while at < positions.end && !found.is_full() {
            let Ok(frame) = BatchFrame::new(&window[at..]) else { break };
            // Leave a batch with unexpected offsets, or without records, to the slow path.
            if frame.base_offset() < tracker.expected
                || frame.last_offset() > segment.last_offset()
                || frame.records_count() == 0
            {
                break;
            }

            fault_ahead(window, at);
            let is_compressed = frame.needs_decompression();
            let records_start = at + HEADER_LEN;
            // `counts` is `None` if a record is malformed.
            let counts = if frame.is_control() {
                let is_valid = !is_compressed && all_spans(&frame, &frame.bytes()[HEADER_LEN..], |_| {});
                is_valid.then(TableCounts::default)
            } else if is_compressed {
                if !has_valid_crc(frame.bytes(), cpu) {
                    break;
                }
                let Ok(records) = frame.without_crc_check().records(decompressor, &config.limits) else {
                    break;
                };
                let bytes = records.rest();
                if !found.has_room(bytes.len()) {
                    break;
                }
                let records = RecordBytes {
                    bytes,
                    start: 0,
                    len: bytes.len(),
                    address: 0,
                    to_prefetch: &window[at + frame.size()..],
                };
                cpu.call(
                    loops::ReadTableRecords,
                    #[inline(always)]
                    || add_records::<COMPRESSED>(cpu, hasher, &frame, records, found),
                )
            } else {
                let records = RecordBytes {
                    bytes: window,
                    start: records_start,
                    len: frame.size() - HEADER_LEN,
                    address,
                    to_prefetch: &[],
                };
                cpu.call(
                    loops::ReadTableRecords,
                    #[inline(always)]
                    || add_records::<IN_PLACE>(cpu, hasher, &frame, records, found),
                )
            };

            // A compressed batch's CRC was checked before decompressing it. Any other is checked now, while it is in
            // the cache.
            let counts = match counts {
                Some(counts) if is_compressed || has_valid_crc(frame.bytes(), cpu) => counts,
                _ => {
                    found.discard_batch();
                    break;
                }
            };
            if !frame.is_control() {
                found.end_batch(&frame, address + at as u64, is_compressed, counts);
            }
            stats.records += counts.records;
            tracker.accept(&frame, stats);
            at += frame.size();
        }
        if at > positions.start { FastRead::Accepted { end: at } } else { FastRead::Declined { until: at } }
    }
}

/// The records of a batch, in a buffer that may go on after them.
#[derive(Clone, Copy)]
struct RecordBytes<'a> {
    /// The buffer: the window for an uncompressed batch, or the decompressed bytes of a compressed one.
    bytes: &'a [u8],
    /// The position of the first record in the buffer.
    start: usize,
    /// The size of all records.
    len: usize,
    /// The byte position of the buffer in the concatenated segments of the scan. It is 0 for a compressed batch, whose
    /// records get their locations later.
    address: u64,
    /// The log after a compressed batch, which is prefetched while the batch's records are parsed.
    to_prefetch: &'a [u8],
}

/// Adds the candidates of a batch, and counts its records. `None` if one is malformed.
#[inline(always)]
fn add_records<const IS_COMPRESSED: bool>(
    cpu: impl Cpu,
    hasher: &IdHasher,
    frame: &BatchFrame<'_>,
    buffer: RecordBytes<'_>,
    found: &mut KeyCandidates,
) -> Option<TableCounts> {
    let hash_secrets = hasher.short_keys()?;
    let bytes = &buffer.bytes[buffer.start..];
    let address = buffer.address + buffer.start as u64;
    let base_offset = frame.base_offset().0 as u64;
    let candidates_before = found.list.len();
    let mut tombstones = 0;
    let mut prefetched = 0;

    let is_valid = all_spans(
        frame,
        &bytes[..buffer.len],
        #[inline(always)]
        |span| {
            if IS_COMPRESSED {
                prefetch_far(buffer.to_prefetch, prefetched, 1);
                prefetched += BLOCK;
            } else {
                prefetch_far(bytes, span.start + AHEAD, AHEAD_LINES);
            }
            if !span.has_key {
                return;
            }

            let from_key = &bytes[span.key_at..];
            let hash = match from_key.first_chunk() {
                Some(key) if span.key_len <= BLOCK => {
                    let (hash, _) = short_hash(cpu, hash_secrets, key, span.key_len);
                    hash
                }
                _ => long_hash(cpu, hasher, from_key, span.key_len),
            };
            let key_at = if IS_COMPRESSED {
                found.copy_key(from_key, span.key_len)
            } else {
                (buffer.start + span.key_at) as u32
            };
            let is_tombstone = !span.has_value;
            tombstones += u64::from(is_tombstone);
            found.list.push(KeyCandidate {
                hash,
                location: KeyLocation::in_place(address + span.start as u64, is_tombstone),
                rank: base_offset.wrapping_add(span.offset_delta as u64),
                key_at,
                key_len: span.key_len as u32,
            });
        },
    );

    let records = frame.records_count() as u64;
    is_valid.then(|| TableCounts {
        records,
        tombstones,
        keyless_records: records - (found.list.len() - candidates_before) as u64,
        record_bytes: buffer.len as u64,
        aborted_records: 0,
    })
}

/// The hash of a key that is longer than one 64-byte block, or so close to the end of its buffer that a whole block
/// cannot be loaded.
#[inline(always)]
fn long_hash(cpu: impl Cpu, hasher: &IdHasher, from_key: &[u8], len: usize) -> u64 {
    cpu.call(
        loops::HashKey,
        #[inline(always)]
        || hasher.hash_prefix(cpu, from_key, len).0,
    )
}
