//! Checks batches and hashes their keys. The key scan uses it for the dirty range, and the sweep for the clean part.

use std::ops::Range;

use super::record_flags::ScannedRecord;
use super::records::{AHEAD, RecordFields, RecordReader, SegmentBatch};
use crate::format::batch::{HEADER_LEN, SingleRecord, all_spans, has_valid_crc, single_record};
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::segment::segment::Segment;
use crate::log::segment::{Frame, SegmentWalk};
use crate::sys::hash::IdHasher;
use crate::sys::machine::cpu::{Cpu, Work, loops};
use crate::sys::machine::prefetch::{fault_ahead, prefetch_ahead, prefetch_at};

/// The bytes that the fast path reads between two calls of [`fault_ahead`].
const RUN_BYTES: usize = 32 << 10;
/// The start of a larger batch is prefetched up to here. The CPU's own prefetcher takes over in the rest.
const PREFETCHED_BYTES_MAX: usize = 4096;

/// The result of scanning consecutive batches.
#[derive(Debug)]
pub(super) struct Scanned<'s> {
    pub(super) records: Vec<ScannedRecord>,
    /// The transactional and control batches, each with the range of its `records`. A control batch has none.
    pub(super) in_transactions: Vec<(SegmentBatch<'s>, Range<usize>)>,
}

impl Scanned<'_> {
    /// An empty result with space for `bytes` of a coordinator's records, which have about 100 bytes or more.
    pub(super) fn with_space_for(bytes: u64) -> Self {
        const RECORDS_MAX: u64 = 4096;
        Self {
            records: Vec::with_capacity((bytes / 80).min(RECORDS_MAX) as usize),
            in_transactions: Vec::new(),
        }
    }
}

/// Scans the batches of one segment.
#[derive(Clone, Copy)]
pub(super) struct Scanner<'s> {
    pub(super) segment: &'s Segment,
    pub(super) hasher: &'s IdHasher,
}

impl<'s> Scanner<'s> {
    /// Adds the batches that start before `end` to `scanned`. It stops after a compressed batch or a message of magic 0
    /// or 1, so that `reader` still has that batch's decompressed records.
    pub(super) fn scan(
        self,
        reader: &mut RecordReader,
        walk: &mut SegmentWalk<'s>,
        end: u64,
        scanned: &mut Scanned<'s>,
    ) -> Result<(), Error> {
        self.hasher.cpu().run(ScanBatches { scanner: self, reader, walk, end, scanned })
    }

    /// The fast path for single-record batches. It stops at any other batch.
    #[inline(always)]
    fn scan_singles(
        self,
        cpu: impl Cpu,
        walk: &mut SegmentWalk<'s>,
        end: u64,
        records: &mut Vec<ScannedRecord>,
    ) -> Result<(), Error> {
        let bytes = walk.rest();
        let run_end = (end - walk.position()) as usize;
        let mut next_offset = walk.order().next.0;
        let mut at = 0;
        let mut next_fault = 0;
        while at < run_end
            && let Some(SingleRecord { size, offset, key, value }) = single_record(&bytes[at..], cpu)
            && offset >= next_offset
        {
            if at >= next_fault {
                fault_ahead(bytes, at);
                next_fault = at + RUN_BYTES;
            }
            prefetch_ahead(bytes, at + AHEAD);
            let (key_at, key_len) = key;
            records.push(ScannedRecord {
                // Pass the bytes after the key too, so that the hasher can read past its end instead of copying it.
                hash: self.hasher.two_digests(cpu, &bytes[at + key_at..], key_len),
                offset: Offset(offset),
                single_size: if at == 0 { 0 } else { u16::try_from(size).unwrap_or(0) },
                has_key: true,
                is_tombstone: value.is_none(),
            });
            next_offset = Offset(offset).next().0;
            at += size;
        }
        if at == 0 { Ok(()) } else { walk.skip_run(at, Offset(next_offset)) }
    }

    /// Adds the records of a data batch whose CRC is valid. `rest` is the segment from that batch on.
    #[inline(always)]
    fn scan_records(
        self,
        cpu: impl Cpu,
        reader: &mut RecordReader,
        batch: &SegmentBatch<'s>,
        rest: &[u8],
        records: &mut Vec<ScannedRecord>,
    ) -> Result<(), Error> {
        if let Frame::Batch(frame) = &batch.frame {
            reader.decompress(batch, frame)?;
            let own_bytes = reader.record_bytes(frame);
            let key_bytes = if frame.needs_decompression() { own_bytes } else { &rest[HEADER_LEN..] };
            let len_before = records.len();
            let is_regular = all_spans(
                frame,
                own_bytes,
                #[inline(always)]
                |span| {
                    records.push(ScannedRecord {
                        hash: self.hasher.two_digests(cpu, &key_bytes[span.key_at..], span.key_len),
                        offset: Offset(frame.base_offset().0.wrapping_add(span.offset_delta.into())),
                        single_size: 0,
                        has_key: span.has_key,
                        is_tombstone: !span.has_value,
                    });
                },
            );
            if is_regular {
                return Ok(());
            }
            records.truncate(len_before);
        }

        // The full parser reads the old formats, and decides about records that the fast path has refused.
        reader.each(batch, |RecordFields { offset, key, value, .. }| {
            records.push(ScannedRecord {
                hash: self.hasher.two_digests_of(key.unwrap_or_default()),
                offset,
                single_size: 0,
                has_key: key.is_some(),
                is_tombstone: value.is_none(),
            });
        })
    }
}

/// A call of [`Scanner::scan`] that can be dispatched to a CPU path.
struct ScanBatches<'a, 's> {
    scanner: Scanner<'s>,
    reader: &'a mut RecordReader,
    walk: &'a mut SegmentWalk<'s>,
    end: u64,
    scanned: &'a mut Scanned<'s>,
}

impl Work for ScanBatches<'_, '_> {
    type Output = Result<(), Error>;
    type Loop = loops::ScanKeys;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> Self::Output {
        let Self { scanner, reader, walk, end, scanned } = self;
        while walk.position() < end {
            cpu.call(
                loops::ScanSingleKeys,
                #[inline(always)]
                || scanner.scan_singles(cpu, walk, end, &mut scanned.records),
            )?;
            if walk.position() >= end {
                break;
            }

            let rest = walk.rest();
            let Some(found) = walk.next_usual_first()? else { break };
            fault_ahead(rest, 0);
            for at in (0..PREFETCHED_BYTES_MAX.min(found.size as usize)).step_by(64) {
                prefetch_at(rest, at + PREFETCHED_BYTES_MAX);
            }
            let batch = match found.frame {
                Frame::Batch(frame) if has_valid_crc(frame.bytes(), cpu) => {
                    SegmentBatch::checked(scanner.segment, &found)
                }
                _ => reader.check(scanner.segment, &found)?,
            };

            let first = scanned.records.len();
            if !batch.is_control() {
                scanner.scan_records(cpu, reader, &batch, rest, &mut scanned.records)?;
            }
            if batch.is_in_transaction() {
                scanned.in_transactions.push((batch, first..scanned.records.len()));
            }
            if !matches!(found.frame, Frame::Batch(frame) if !frame.needs_decompression()) {
                break;
            }
        }
        Ok(())
    }
}
