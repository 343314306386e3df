//! Parses and encodes the producer snapshot file (Kafka's ProducerSnapshot).
//!
//! The file `S.snapshot` has the state of every producer of a partition after all records below offset S, so a restart
//! replays only the batches at or after S.

use crate::format::batch::decrement_sequence;
use crate::format::types::{Offset, ProducerId};
use crate::sys::threshold::Threshold;
use std::collections::HashSet;
use std::io;

const VERSION: i16 = 1;
/// The position of the CRC.
const CRC_AT: usize = 2;
/// The position of the first byte that the CRC covers.
const CRC_FROM: usize = 6;
const HEADER_BYTES: usize = 10;
const ENTRY_BYTES: usize = 46;
/// The number of entries that [`encode_in_pieces`] writes at a time. Simulation tests may use 2 instead.
const PIECE_ENTRIES: Threshold<usize> = Threshold::new(16_384, &[2]);

/// A corrupt snapshot. Kafka deletes the file and falls back to the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// Shorter than its header.
    #[error("snapshot of {0} bytes is shorter than its header of 10")]
    TooShort(usize),
    /// The version is not 1.
    #[error("snapshot version {0} is not defined")]
    Version(i16),
    /// CRC mismatch. The CRC also covers any trailing bytes.
    #[error("snapshot CRC does not match: stored {stored:#010x}, computed {computed:#010x}")]
    Crc {
        /// The CRC in the file.
        stored: u32,
        /// The CRC of the bytes.
        computed: u32,
    },
    /// The entry count does not match the file size.
    #[error("snapshot declares {count} entries of 46 bytes each, but has {bytes} bytes of entries")]
    Count {
        /// The declared entry count.
        count: i32,
        /// Bytes after the header.
        bytes: usize,
    },
}

/// The sequence and offset range of a data batch. A snapshot stores only each producer's latest batch; up to
/// five are cached in memory for duplicate detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchMetadata {
    /// Sequence number of the batch's last record.
    pub last_sequence: i32,
    /// Log offset of the batch's last record, from 0.
    pub last_offset: Offset,
    /// Last offset minus first offset, which is also the sequence delta.
    pub offset_delta: i32,
}

impl BatchMetadata {
    /// Sequence number of the batch's first record.
    pub const fn first_sequence(&self) -> i32 {
        decrement_sequence(self.last_sequence, self.offset_delta)
    }

    /// Log offset of the batch's first record.
    pub const fn first_offset(&self) -> Offset {
        Offset(self.last_offset.0.saturating_sub(self.offset_delta as i64))
    }
}

/// One producer in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerEntry {
    /// Producer id.
    pub producer_id: ProducerId,
    /// The producer epoch, −1 if none is known.
    pub producer_epoch: i16,
    /// Its newest data batch; `None` if only markers were seen (a negative last offset in the file).
    pub last_batch: Option<BatchMetadata>,
    /// The max timestamp of the latest data batch or marker, as Unix time in ms; −1 if none.
    pub last_timestamp: i64,
    /// Coordinator epoch of its last marker, −1 if none.
    pub coordinator_epoch: i32,
    /// First offset of its open transaction; `None` if none is open (negative in the file).
    pub current_txn_first_offset: Option<Offset>,
}

impl ProducerEntry {
    /// Decodes an entry. The documentation of `ProducerSnapshot` has the positions.
    fn read(entry: &[u8; ENTRY_BYTES]) -> Self {
        fn at<const N: usize>(entry: &[u8; ENTRY_BYTES], position: usize) -> [u8; N] {
            std::array::from_fn(|i| entry[position + i])
        }
        let last_offset = i64::from_be_bytes(at(entry, 14));
        let current_txn_first_offset = i64::from_be_bytes(at(entry, 38));
        Self {
            producer_id: ProducerId(i64::from_be_bytes(at(entry, 0))),
            producer_epoch: i16::from_be_bytes(at(entry, 8)),
            last_batch: (last_offset >= 0).then(|| BatchMetadata {
                last_sequence: i32::from_be_bytes(at(entry, 10)),
                last_offset: Offset(last_offset),
                offset_delta: i32::from_be_bytes(at(entry, 22)),
            }),
            last_timestamp: i64::from_be_bytes(at(entry, 26)),
            coordinator_epoch: i32::from_be_bytes(at(entry, 34)),
            current_txn_first_offset: (current_txn_first_offset >= 0)
                .then_some(Offset(current_txn_first_offset)),
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        let (last_sequence, last_offset, offset_delta) = match self.last_batch {
            Some(batch) => (batch.last_sequence, batch.last_offset.0, batch.offset_delta),
            None => (-1, -1, 0),
        };
        out.extend_from_slice(&self.producer_id.0.to_be_bytes());
        out.extend_from_slice(&self.producer_epoch.to_be_bytes());
        out.extend_from_slice(&last_sequence.to_be_bytes());
        out.extend_from_slice(&last_offset.to_be_bytes());
        out.extend_from_slice(&offset_delta.to_be_bytes());
        out.extend_from_slice(&self.last_timestamp.to_be_bytes());
        out.extend_from_slice(&self.coordinator_epoch.to_be_bytes());
        out.extend_from_slice(&self.current_txn_first_offset.map_or(-1, |offset| offset.0).to_be_bytes());
    }
}

/// Content of a snapshot file. All integers are big-endian.
///
/// | position | bytes | field |
/// |---|---|---|
/// | 0 | 2 | version, i16: 1 |
/// | 2 | 4 | CRC-32C of everything from position 6 on |
/// | 6 | 4 | number of entries, i32 |
/// | 10 | 46 each | entries |
///
/// | in an entry | bytes | field | none |
/// |---|---|---|---|
/// | 0 | 8 | producer id, i64 | |
/// | 8 | 2 | producer epoch, i16 | |
/// | 10 | 4 | last sequence of the newest data batch, i32 | −1 |
/// | 14 | 8 | last offset of that batch, i64 | −1 |
/// | 22 | 4 | last offset delta of that batch, i32 | 0 |
/// | 26 | 8 | last timestamp of the producer, i64, ms | −1 |
/// | 34 | 4 | coordinator epoch of its last marker, i32 | −1 |
/// | 38 | 8 | first offset of its open transaction, i64 | −1 |
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerSnapshot {
    /// The producers in file order. Kafka writes them in hash order, so ignore order when comparing.
    pub entries: Vec<ProducerEntry>,
}

impl ProducerSnapshot {
    /// Parses a whole file. Validates the version, CRC and entry count before allocating.
    ///
    /// # Errors
    /// [`SnapshotError`] if the file is corrupt; no part of it may be used.
    pub fn parse(file: &[u8]) -> Result<Self, SnapshotError> {
        let (header, entries) =
            file.split_first_chunk::<HEADER_BYTES>().ok_or(SnapshotError::TooShort(file.len()))?;
        let [v0, v1, c0, c1, c2, c3, n0, n1, n2, n3] = *header;
        let version = i16::from_be_bytes([v0, v1]);
        if version != VERSION {
            return Err(SnapshotError::Version(version));
        }

        let stored = u32::from_be_bytes([c0, c1, c2, c3]);
        let computed = crc32c::crc32c(&file[CRC_FROM..]);
        if stored != computed {
            return Err(SnapshotError::Crc { stored, computed });
        }

        let count = i32::from_be_bytes([n0, n1, n2, n3]);
        let (chunks, rest) = entries.as_chunks::<ENTRY_BYTES>();
        if !rest.is_empty() || usize::try_from(count) != Ok(chunks.len()) {
            return Err(SnapshotError::Count { count, bytes: entries.len() });
        }
        Ok(Self { entries: chunks.iter().map(ProducerEntry::read).collect() })
    }

    /// Encodes the snapshot file, preserving entry order.
    ///
    /// # Errors
    /// [`SnapshotError::Count`] for more than 2^31 − 1 entries.
    pub fn encode(&self) -> Result<Vec<u8>, SnapshotError> {
        let bytes = self.entries.len().saturating_mul(ENTRY_BYTES);
        let count =
            i32::try_from(self.entries.len()).map_err(|_| SnapshotError::Count { count: i32::MAX, bytes })?;

        let mut file = Vec::with_capacity(HEADER_BYTES + bytes);
        file.extend_from_slice(&VERSION.to_be_bytes());
        file.extend_from_slice(&[0; 4]);
        file.extend_from_slice(&count.to_be_bytes());
        for entry in &self.entries {
            entry.write(&mut file);
        }

        let crc = crc32c::crc32c(&file[CRC_FROM..]);
        file[CRC_AT..CRC_FROM].copy_from_slice(&crc.to_be_bytes());
        Ok(file)
    }

    /// The first duplicate producer id, if any. Kafka uses the last entry; a strict check rejects the file.
    pub fn repeated_producer_id(&self) -> Option<ProducerId> {
        let mut seen = HashSet::with_capacity(self.entries.len());
        self.entries.iter().map(|entry| entry.producer_id).find(|&id| !seen.insert(id))
    }
}

/// Encodes a snapshot file of `count` entries in bounded memory. `write` gets each piece and its position.
pub(crate) fn encode_in_pieces(
    count: usize,
    mut entries: impl Iterator<Item = ProducerEntry>,
    mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let declared = i32::try_from(count).map_err(|_| io::ErrorKind::FileTooLarge)?;
    let crc_placeholder = [0_u8; 4];
    let mut first = [&VERSION.to_be_bytes()[..], &crc_placeholder, &declared.to_be_bytes()].concat();
    entries.by_ref().take(PIECE_ENTRIES.get()).for_each(|entry| entry.write(&mut first));

    let mut crc = crc32c::crc32c(&first[CRC_FROM..]);
    let mut position = first.len();
    let mut piece = Vec::new();
    for _ in 1..count.div_ceil(PIECE_ENTRIES.get()) {
        piece.clear();
        entries.by_ref().take(PIECE_ENTRIES.get()).for_each(|entry| entry.write(&mut piece));
        crc = crc32c::crc32c_append(crc, &piece);
        write(position as u64, &piece)?;
        position += piece.len();
    }
    debug_assert_eq!(position, HEADER_BYTES + count * ENTRY_BYTES);

    // The first piece is written last, because its header has the CRC of all pieces.
    first[CRC_AT..CRC_FROM].copy_from_slice(&crc.to_be_bytes());
    write(0, &first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> ProducerSnapshot {
        let entry = |id, last_batch, open: Option<i64>| ProducerEntry {
            producer_id: ProducerId(id),
            producer_epoch: 3,
            last_batch,
            last_timestamp: 1_700_000_000_000,
            coordinator_epoch: -1,
            current_txn_first_offset: open.map(Offset),
        };
        let batch = BatchMetadata { last_sequence: 0, last_offset: Offset(42), offset_delta: 2 };
        let first = BatchMetadata { last_sequence: 0, last_offset: Offset(0), offset_delta: 0 };
        ProducerSnapshot {
            entries: vec![
                entry(7, Some(batch), Some(40)),
                entry(8, None, None),
                entry(9, Some(first), Some(0)),
            ],
        }
    }

    #[test]
    fn entries_round_trip() {
        for snapshot in [sample(), ProducerSnapshot::default()] {
            let file = snapshot.encode().unwrap();
            assert_eq!(file.len(), 10 + 46 * snapshot.entries.len());
            assert_eq!(ProducerSnapshot::parse(&file), Ok(snapshot));
        }
    }

    #[test]
    fn every_truncation_bit_flip_and_surplus_byte_is_refused() {
        let file = sample().encode().unwrap();
        // Use a sample of the cases under Miri, which is slow.
        let step = if cfg!(miri) { 11 } else { 1 };
        for kept in (0..file.len()).step_by(step) {
            assert!(ProducerSnapshot::parse(&file[..kept]).is_err(), "truncated to {kept}");
        }
        for position in (0..file.len()).step_by(step) {
            for bit in 0..8 {
                let mut damaged = file.clone();
                damaged[position] ^= 1 << bit;
                assert!(ProducerSnapshot::parse(&damaged).is_err(), "bit {bit} of byte {position}");
            }
        }
        let longer = [&file[..], &[0]].concat();
        assert!(matches!(ProducerSnapshot::parse(&longer), Err(SnapshotError::Crc { .. })));
    }

    #[test]
    fn a_wrong_count_with_a_valid_crc_is_refused() {
        for count in [2, 4, -1, i32::MAX] {
            let mut file = sample().encode().unwrap();
            file[6..10].copy_from_slice(&i32::to_be_bytes(count));
            let crc = crc32c::crc32c(&file[6..]);
            file[2..6].copy_from_slice(&crc.to_be_bytes());
            assert_eq!(ProducerSnapshot::parse(&file), Err(SnapshotError::Count { count, bytes: 138 }));
        }
    }

    #[test]
    fn a_repeated_producer_is_found() {
        let mut snapshot = sample();
        assert_eq!(snapshot.repeated_producer_id(), None);
        snapshot.entries.push(snapshot.entries[0]);
        assert_eq!(snapshot.repeated_producer_id(), Some(ProducerId(7)));
    }
}
