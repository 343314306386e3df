//! Entries of the transaction index `B.txnindex`: the aborted transactions whose marker is in the segment with base
//! offset B (Kafka's TransactionIndex, AbortedTxn).

use super::IndexError;
use crate::format::types::{Offset, ProducerId};
pub use crate::log::producer_state::AbortedTransaction;

const VERSION: i16 = 0;

impl AbortedTransaction {
    /// Size of an entry, bytes.
    pub const BYTES: usize = 34;

    /// Decodes an entry, or returns its version if that is not 0.
    fn read(entry: &[u8; Self::BYTES]) -> Result<Self, i16> {
        let at = |position: usize| i64::from_be_bytes(std::array::from_fn(|i| entry[position + i]));
        match i16::from_be_bytes([entry[0], entry[1]]) {
            VERSION => Ok(Self {
                producer_id: ProducerId(at(2)),
                first_offset: Offset(at(10)),
                last_offset: Offset(at(18)),
                last_stable_offset: Offset(at(26)),
            }),
            version => Err(version),
        }
    }

    /// Appends the entry to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut bytes = [0; Self::BYTES];
        let (version, fields) = bytes.split_at_mut(2);
        version.copy_from_slice(&VERSION.to_be_bytes());
        let numbers =
            [self.producer_id.0, self.first_offset.0, self.last_offset.0, self.last_stable_offset.0];
        fields.copy_from_slice(numbers.map(i64::to_be_bytes).as_flattened());
        out.extend_from_slice(&bytes);
    }
}

/// A transaction index file, borrowed. All integers are big-endian.
///
/// | position | bytes | field |
/// |---|---|---|
/// | 0 | 2 | version, i16: 0 |
/// | 2 | 8 | producer id, i64 |
/// | 10 | 8 | first offset of the transaction, i64; it may be in an earlier segment |
/// | 18 | 8 | offset of its ABORT marker, i64 |
/// | 26 | 8 | last stable offset once the transaction had ended, i64 |
///
/// The file is not preallocated and does not exist before the first entry.
#[derive(Clone, Copy, Debug)]
pub struct TransactionIndex<'a> {
    base_offset: Offset,
    entries: &'a [[u8; AbortedTransaction::BYTES]],
    trailing: usize,
}

impl<'a> TransactionIndex<'a> {
    /// Wraps the content of `B.txnindex`, where B is `base_offset`.
    pub fn new(base_offset: Offset, file: &'a [u8]) -> Self {
        let (entries, rest) = file.as_chunks();
        Self { base_offset, entries, trailing: rest.len() }
    }

    /// The entries in file order. An unknown version yields [`IndexError::Version`], and iteration continues.
    pub fn entries(&self) -> impl Iterator<Item = Result<AbortedTransaction, IndexError>> + use<'a> {
        self.entries.iter().enumerate().map(|(index, entry)| {
            AbortedTransaction::read(entry).map_err(|version| IndexError::Version { index, version })
        })
    }

    /// The entry with this number, from 0; `None` after the last one, and for an unknown version.
    pub fn get(&self, number: usize) -> Option<AbortedTransaction> {
        AbortedTransaction::read(self.entries.get(number)?).ok()
    }

    /// The number of bytes after the last complete entry. Readers ignore them. A writer must rebuild the file first,
    /// or later entries would be misaligned.
    pub fn trailing_bytes(&self) -> usize {
        self.trailing
    }

    /// Kafka's sanity check of a transaction index, which it runs on every segment at startup.
    ///
    /// # Errors
    /// [`IndexError::Version`]; [`IndexError::BelowBase`] for an entry whose marker is below the segment.
    pub fn check(&self) -> Result<(), IndexError> {
        for (index, entry) in self.entries().enumerate() {
            let AbortedTransaction { last_offset: offset, .. } = entry?;
            if offset < self.base_offset {
                return Err(IndexError::BelowBase { index, offset, base_offset: self.base_offset });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(last_offset: i64) -> AbortedTransaction {
        AbortedTransaction {
            producer_id: ProducerId(1001),
            first_offset: Offset(3),
            last_offset: Offset(last_offset),
            last_stable_offset: Offset(last_offset + 1),
        }
    }

    fn file(entries: &[AbortedTransaction]) -> Vec<u8> {
        let mut out = Vec::new();
        entries.iter().for_each(|entry| entry.encode(&mut out));
        out
    }

    #[test]
    fn entries_round_trip_and_trailing_bytes_are_counted() {
        let entries = [entry(305), entry(900)];
        let mut bytes = file(&entries);
        assert_eq!(bytes.len(), 68);
        for trailing in 0..34 {
            let index = TransactionIndex::new(Offset(300), &bytes);
            assert_eq!(index.trailing_bytes(), trailing);
            assert!(index.entries().eq(entries.map(Ok)));
            assert_eq!(index.check(), Ok(()));
            bytes.push(0xff);
        }
        assert_eq!(TransactionIndex::new(Offset(0), &[]).check(), Ok(()));
        let truncated = TransactionIndex::new(Offset(300), &bytes[..67]);
        assert_eq!((truncated.entries().count(), truncated.trailing_bytes()), (1, 33));
    }

    #[test]
    fn a_marker_below_the_segment_is_refused() {
        let bytes = file(&[entry(305), entry(299)]);
        let fault = IndexError::BelowBase { index: 1, offset: Offset(299), base_offset: Offset(300) };
        assert_eq!(TransactionIndex::new(Offset(300), &bytes).check(), Err(fault));
    }

    #[test]
    fn any_other_version_is_refused() {
        for version in [1i16, 255, 256, -1] {
            let mut bytes = file(&[entry(305), entry(306)]);
            bytes[..2].copy_from_slice(&version.to_be_bytes());
            let index = TransactionIndex::new(Offset(300), &bytes);
            let fault = IndexError::Version { index: 0, version };
            assert_eq!(index.check(), Err(fault));
            assert!(index.entries().eq([Err(fault), Ok(entry(306))]));
        }
    }
}
