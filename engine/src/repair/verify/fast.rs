//! The fast path for runs of single-record batches, which make up nearly all of a transaction log.
//!
//! It accepts a batch only if the slow path would find nothing wrong with it, and would not have to compare it with an
//! index entry or a snapshot. A run therefore ends at the next index entry, producer snapshot or leader epoch, and at
//! the first unusual batch.

use crate::format::batch::{HEADER_LEN, SingleRecord, single_record};
use crate::format::types::Offset;
use crate::repair::inspect::scan::Scan;
use crate::sys::machine::cpu::{Cpu, Work, loops};

/// Byte positions in a batch header.
const LEADER_EPOCH: usize = 12;
const BASE_TIMESTAMP: usize = 27;
const MAX_TIMESTAMP: usize = 35;

pub(super) struct FastRun<'a, 'w> {
    pub(super) bytes: &'a [u8],
    /// The offsets that the run may cover.
    pub(super) offsets: std::ops::Range<Offset>,
    pub(super) leader_epoch: i32,
    /// Receives each record, if this is a transaction log whose state is checked against the data partitions.
    pub(super) scan: Option<&'a mut Scan<'w>>,
}

/// The batches that a run has accepted.
pub(super) struct Checked {
    pub(super) bytes: usize,
    pub(super) batches: u64,
    pub(super) next_offset: Offset,
    pub(super) max_timestamp: i64,
}

impl Work for FastRun<'_, '_> {
    type Output = Checked;
    type Loop = loops::VerifyBatches;

    #[inline(always)]
    fn run<C: Cpu>(mut self, cpu: C) -> Checked {
        let mut done = Checked { bytes: 0, batches: 0, next_offset: self.offsets.start, max_timestamp: -1 };
        // Accept each single-record batch whose two timestamps are equal, whose leader epoch is the expected one, and
        // whose offset is in order and within the run.
        while let batch = &self.bytes[done.bytes..]
            && let Some(header) = batch.first_chunk::<HEADER_LEN>()
            && let Some(SingleRecord { size, offset, key, value }) = single_record(batch, cpu)
            && let Some(timestamp) = header[MAX_TIMESTAMP..].first_chunk()
            && header[BASE_TIMESTAMP..].starts_with(timestamp)
            && header[LEADER_EPOCH..].starts_with(&self.leader_epoch.to_be_bytes())
            && (done.next_offset..self.offsets.end).contains(&Offset(offset))
        {
            let timestamp = i64::from_be_bytes(*timestamp);
            if let Some(scan) = &mut self.scan {
                let field = |(at, len)| &batch[at..at + len];
                scan.record(Offset(offset), timestamp, Some(field(key)), value.map(field));
            }
            done.bytes += size;
            done.batches += 1;
            done.next_offset = Offset(offset + 1);
            done.max_timestamp = done.max_timestamp.max(timestamp);
        }
        done
    }
}
