//! Encodes transaction markers: control batches of 78 bytes that end a transaction on a partition (Kafka's
//! EndTransactionMarker). All markers have the same layout, so each is a template with a few fields filled in.

use std::ops::Range;

use super::{CRC_START, EndTransactionMarker, HEADER_LEN, LOG_OVERHEAD, layout};
use crate::format::types::{Offset, ProducerId};
use crate::sys::machine::cpu::{Cpu, CpuKind, Work, loops};

/// The marker that ends a transaction on a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionMarker {
    /// The producer of the transaction.
    pub producer_id: ProducerId,
    /// The producer's epoch. With transaction version 2, it is one above the epoch of the transaction's records.
    pub producer_epoch: i16,
    /// The outcome, and the epoch of the coordinator that decided it.
    pub end: EndTransactionMarker,
}

/// Bytes of a marker.
pub const MARKER_LEN: usize = 78;

// The positions of the record's fields in a marker.
const KEY_LENGTH_AT: usize = 65;
/// The low byte of the control type: 0 for ABORT, and 1 for COMMIT.
const TYPE_AT: usize = 69;
const VALUE_LENGTH_AT: usize = 70;
const COORDINATOR_EPOCH: Range<usize> = 73..77;

/// The constant fields: magic 2, transactional and control bits, no sequence, and one record with a version 0 key and
/// value.
const TEMPLATE: [u8; MARKER_LEN] = {
    let mut marker = [0; MARKER_LEN];
    marker[layout::LENGTH.end - 1] = (MARKER_LEN - LOG_OVERHEAD) as u8;
    marker[layout::MAGIC_AT] = 2;
    marker[layout::FLAGS_AT] = (layout::TRANSACTIONAL | layout::CONTROL) as u8;
    layout::fill(&mut marker, layout::BASE_SEQUENCE, 0xff);
    marker[layout::RECORDS_COUNT.end - 1] = 1;

    // The record has 16 bytes, its key 4 and its value 6. Zigzag encoding doubles each length.
    marker[HEADER_LEN] = 2 * 16;
    marker[KEY_LENGTH_AT] = 2 * 4;
    marker[VALUE_LENGTH_AT] = 2 * 6;
    marker
};

/// Encodes consecutive markers, with the same output as [`BatchBuilder`](super::BatchBuilder).
///
/// A marker costs a template copy, five stores and the CRC. The buffer is reused.
#[derive(Clone, Debug)]
pub struct MarkerBatches {
    markers: Vec<[u8; MARKER_LEN]>,
    cpu: CpuKind,
    next_offset: Offset,
    leader_epoch: i32,
}

impl MarkerBatches {
    /// Creates an empty buffer. The first marker gets `base_offset`, and every marker gets `leader_epoch` (−1 = none).
    pub fn new(base_offset: Offset, leader_epoch: i32) -> Self {
        Self { markers: Vec::new(), cpu: CpuKind::detect(), next_offset: base_offset, leader_epoch }
    }

    /// Like [`new`](Self::new), with space for `count` markers.
    pub(crate) fn with_capacity(base_offset: Offset, leader_epoch: i32, count: usize) -> Self {
        Self { markers: Vec::with_capacity(count), ..Self::new(base_offset, leader_epoch) }
    }

    /// Clears the buffer and keeps its capacity.
    pub fn restart(&mut self, base_offset: Offset, leader_epoch: i32) {
        self.markers.clear();
        self.next_offset = base_offset;
        self.leader_epoch = leader_epoch;
    }

    /// Appends a marker with a Unix time in ms, and returns its offset.
    #[inline]
    pub fn push(&mut self, marker: &TransactionMarker, timestamp_ms: i64) -> Offset {
        let offset = self.next_offset;
        self.extend(std::iter::once(marker), timestamp_ms);
        offset
    }

    /// Appends several markers with the same timestamp.
    pub(crate) fn extend<'m>(
        &mut self,
        markers: impl ExactSizeIterator<Item = &'m TransactionMarker>,
        timestamp_ms: i64,
    ) {
        let mut template = TEMPLATE;
        let first = self.markers.len();
        template[layout::LEADER_EPOCH].copy_from_slice(&self.leader_epoch.to_be_bytes());
        template[layout::BASE_TIMESTAMP].copy_from_slice(&timestamp_ms.to_be_bytes());
        template[layout::MAX_TIMESTAMP].copy_from_slice(&timestamp_ms.to_be_bytes());
        self.markers.resize(first + markers.len(), template);

        let mut offset = self.next_offset;
        for (bytes, marker) in self.markers[first..].iter_mut().zip(markers) {
            bytes[layout::BASE_OFFSET].copy_from_slice(&offset.0.to_be_bytes());
            bytes[layout::PRODUCER_ID].copy_from_slice(&marker.producer_id.0.to_be_bytes());
            bytes[layout::PRODUCER_EPOCH].copy_from_slice(&marker.producer_epoch.to_be_bytes());
            bytes[TYPE_AT] = u8::from(marker.end.committed);
            bytes[COORDINATOR_EPOCH].copy_from_slice(&marker.end.coordinator_epoch.to_be_bytes());
            offset = offset.next();
        }
        self.next_offset = offset;

        // The CRCs get a loop of their own. A CRC reads words that span several of the fields above, and the CPU stalls
        // if it must assemble a word from stores that it has only just made.
        self.cpu.run(SetCrcs(&mut self.markers[first..]));
    }

    /// All markers, ready to be written.
    pub fn bytes(&self) -> &[u8] {
        self.markers.as_flattened()
    }

    /// Returns the number of markers.
    pub fn len(&self) -> usize {
        self.markers.len()
    }

    /// Returns whether there are no markers.
    pub fn is_empty(&self) -> bool {
        self.markers.is_empty()
    }

    /// Offset that the next marker gets.
    pub fn next_offset(&self) -> Offset {
        self.next_offset
    }
}

/// Computes and stores the CRC of each marker. As a `Work`, it is compiled once for each kind of CPU. A marker's length
/// is a constant, so the compiler can unroll its CRC.
struct SetCrcs<'a>(&'a mut [[u8; MARKER_LEN]]);

impl Work for SetCrcs<'_> {
    type Output = ();
    type Loop = loops::SealMarkers;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) {
        for bytes in self.0 {
            let crc = cpu.crc32c(&bytes[CRC_START..]);
            bytes[layout::CRC].copy_from_slice(&crc.to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::batch::{BatchBuilder, BatchFrame};

    #[test]
    fn marker_batches_equal_the_builders_output() {
        let mut batches = MarkerBatches::new(Offset(0), 0);
        let mut random = 1_u64;
        let mut next = || {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 1).cast_signed()
        };
        for _ in 0..if cfg!(miri) { 4 } else { 500 } {
            let base = next() >> 1;
            let epoch = (next() >> 33) as i32;
            let time = next();
            batches.restart(Offset(base), epoch);
            let markers: [TransactionMarker; 3] = std::array::from_fn(|_| TransactionMarker {
                producer_id: ProducerId(next()),
                producer_epoch: (next() >> 48) as i16,
                end: EndTransactionMarker {
                    committed: next() % 2 == 0,
                    coordinator_epoch: (next() >> 33) as i32,
                },
            });

            let mut expected = Vec::new();
            for (number, marker) in markers.iter().enumerate() {
                let offset = Offset(base + number as i64);
                assert_eq!(batches.push(marker, time), offset);
                let mut builder = BatchBuilder::new(offset);
                builder.producer(marker.producer_id, marker.producer_epoch, -1).transactional().control();
                builder.push_marker(time, marker.end).expect("a marker").leader_epoch(epoch);
                expected.extend(builder.build().expect("a batch"));
            }

            assert_eq!(batches.bytes(), expected);
            let (first, _) = BatchFrame::parse(batches.bytes()).expect("a batch");
            first.verify().expect("a good checksum");
            assert_eq!(batches.next_offset(), Offset(base + 3));
        }
    }
}
