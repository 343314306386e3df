//! The index files of a segment with base offset B: `B.index` and `B.timeindex` (Kafka's OffsetIndex and TimeIndex),
//! shown below, and the [`TransactionIndex`] `B.txnindex`. Integers are big-endian. The offset and time indexes store
//! offsets relative to B.
//!
//! | `.index`, 8 bytes each | bytes | field |
//! |---|---|---|
//! | 0 | 4 | last offset of a batch, relative, i32 |
//! | 4 | 4 | byte position of that batch in the log file, i32 |
//!
//! | `.timeindex`, 12 bytes each | bytes | field |
//! |---|---|---|
//! | 0 | 8 | largest timestamp in the segment so far, i64, ms |
//! | 8 | 4 | last offset of the batch that has it, relative, i32 |
//!
//! A running broker preallocates both files with zeros, which a crash leaves in place, so the file size does not give
//! the number of entries. There are two ways to find the end: `entries_as_kafka_tool` stops where `kafka-dump-log`
//! does, and `entries_used` at the first entry that is out of order. Entries are hints, and are checked against the log
//! when used.
//!
//! [`OffsetIndex`] and [`TimeIndex`] parse the files.

pub(crate) mod live;
pub(crate) mod stored;
mod transaction;

pub use transaction::{AbortedTransaction, TransactionIndex};

use crate::format::types::Offset;

/// A failure of Kafka's index sanity checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IndexError {
    /// The size is not a multiple of the entry size.
    #[error("index size {bytes} is not a multiple of the entry size {entry_bytes}")]
    Size {
        /// Size of the file, bytes.
        bytes: usize,
        /// Size of an entry, bytes.
        entry_bytes: usize,
    },
    /// An entry's offset is below the base offset of the segment.
    #[error("entry {index} has offset {offset}, below the base offset {base_offset}")]
    BelowBase {
        /// Number of the entry, from 0.
        index: usize,
        /// Its offset.
        offset: Offset,
        /// Base offset of the segment.
        base_offset: Offset,
    },
    /// The last timestamp is below the first. Zero padding after the entries also causes this.
    #[error("last timestamp {last} is below the first, {first}")]
    TimestampBack {
        /// Timestamp of the first entry.
        first: i64,
        /// Timestamp of the last entry.
        last: i64,
    },
    /// A transaction index entry has a version other than 0.
    #[error("entry {index} has version {version}, only 0 is defined")]
    Version {
        /// Number of the entry, from 0.
        index: usize,
        /// Its version.
        version: i16,
    },
}

/// An offset that an index of this segment cannot hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("offset {offset} is not within 2147483647 above the base offset {base_offset}")]
pub struct OffsetOutOfIndex {
    /// The offset.
    pub offset: Offset,
    /// Base offset of the segment.
    pub base_offset: Offset,
}

/// Checks that an offset can be stored relative to the base offset.
#[inline]
pub(super) fn check_relative_offset(offset: Offset, base_offset: Offset) -> Result<(), OffsetOutOfIndex> {
    relative(offset, base_offset).map(drop)
}

#[inline]
fn relative(offset: Offset, base_offset: Offset) -> Result<i32, OffsetOutOfIndex> {
    let relative = offset.0.checked_sub(base_offset.0).and_then(|difference| i32::try_from(difference).ok());
    relative.filter(|&relative| relative >= 0).ok_or(OffsetOutOfIndex { offset, base_offset })
}

fn absolute(relative: i32, base_offset: Offset) -> Offset {
    Offset(base_offset.0.saturating_add(i64::from(relative)))
}

/// An entry of the offset index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetIndexEntry {
    /// Last offset of a batch.
    pub offset: Offset,
    /// Byte position of that batch's first byte in the log file. Negative only in a damaged file.
    pub position: i32,
}

impl OffsetIndexEntry {
    /// Size of an entry, bytes.
    pub const BYTES: usize = 8;

    fn read(entry: &[u8; Self::BYTES], base_offset: Offset) -> Self {
        let [r0, r1, r2, r3, p0, p1, p2, p3] = *entry;
        Self {
            offset: absolute(i32::from_be_bytes([r0, r1, r2, r3]), base_offset),
            position: i32::from_be_bytes([p0, p1, p2, p3]),
        }
    }

    /// Appends the entry to `out`.
    ///
    /// # Errors
    /// [`OffsetOutOfIndex`] if the offset cannot be stored; nothing is appended then.
    pub fn encode(&self, base_offset: Offset, out: &mut Vec<u8>) -> Result<(), OffsetOutOfIndex> {
        let relative = relative(self.offset, base_offset)?;
        out.extend_from_slice(&relative.to_be_bytes());
        out.extend_from_slice(&self.position.to_be_bytes());
        Ok(())
    }
}

/// An offset index file, borrowed.
#[derive(Clone, Copy, Debug)]
pub struct OffsetIndex<'a> {
    base_offset: Offset,
    file: &'a [u8],
    entries: &'a [[u8; OffsetIndexEntry::BYTES]],
}

impl<'a> OffsetIndex<'a> {
    /// Wraps the content of `B.index`, where B is `base_offset`. Bytes after the last whole entry are ignored, except
    /// by [`check`](Self::check).
    pub fn new(base_offset: Offset, file: &'a [u8]) -> Self {
        Self { base_offset, file, entries: file.as_chunks().0 }
    }

    fn all(&self) -> impl Iterator<Item = OffsetIndexEntry> + use<'a> {
        let base_offset = self.base_offset;
        self.entries.iter().map(move |entry| OffsetIndexEntry::read(entry, base_offset))
    }

    /// The entries that Kafka's dump tool shows. It stops at the first entry after entry 0 whose offset is the base
    /// offset, and checks nothing else. So a file of zeros gives one entry, (base offset, 0).
    pub fn entries_as_kafka_tool(&self) -> impl Iterator<Item = OffsetIndexEntry> + use<'a> {
        let base_offset = self.base_offset;
        self.all()
            .enumerate()
            .take_while(move |(i, entry)| *i == 0 || entry.offset != base_offset)
            .map(|(_, e)| e)
    }

    /// The valid entries. Stops at the first that is all zeros, does not increase in both offset and position, or
    /// points at or after `log_bytes`, the size of the log file.
    pub fn entries_used(&self, log_bytes: u64) -> impl Iterator<Item = OffsetIndexEntry> + use<'a> {
        let base_offset = self.base_offset;
        let mut previous: Option<OffsetIndexEntry> = None;
        self.all().take_while(move |entry| {
            let is_padding = entry.offset == base_offset && entry.position == 0;
            let is_ascending = match previous {
                Some(previous) => entry.offset > previous.offset && entry.position > previous.position,
                None => entry.offset >= base_offset,
            };
            let is_in_log = u64::try_from(entry.position).is_ok_and(|position| position < log_bytes);
            previous = Some(*entry);
            !is_padding && is_ascending && is_in_log
        })
    }

    /// Kafka's sanity check of an offset index. It passes a file with zeros after its entries.
    ///
    /// # Errors
    /// [`IndexError::Size`]; [`IndexError::BelowBase`] for the last entry.
    pub fn check(&self) -> Result<(), IndexError> {
        check_size(self.file, OffsetIndexEntry::BYTES)?;
        let last = self.entries.last().map(|last| OffsetIndexEntry::read(last, self.base_offset).offset);
        check_last(last, self.entries.len(), self.base_offset)
    }
}

/// An entry of the time index: every record with a later timestamp is above the offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeIndexEntry {
    /// Largest timestamp in the segment so far, Unix time in ms.
    pub timestamp: i64,
    /// Last offset of the first batch that has this timestamp.
    pub offset: Offset,
}

impl TimeIndexEntry {
    /// Size of an entry, bytes.
    pub const BYTES: usize = 12;

    fn read(entry: &[u8; Self::BYTES], base_offset: Offset) -> Self {
        let [t0, t1, t2, t3, t4, t5, t6, t7, r0, r1, r2, r3] = *entry;
        Self {
            timestamp: i64::from_be_bytes([t0, t1, t2, t3, t4, t5, t6, t7]),
            offset: absolute(i32::from_be_bytes([r0, r1, r2, r3]), base_offset),
        }
    }

    /// Appends the entry to `out`.
    ///
    /// # Errors
    /// [`OffsetOutOfIndex`] if the offset cannot be stored; nothing is appended then.
    pub fn encode(&self, base_offset: Offset, out: &mut Vec<u8>) -> Result<(), OffsetOutOfIndex> {
        let relative = relative(self.offset, base_offset)?;
        out.extend_from_slice(&self.timestamp.to_be_bytes());
        out.extend_from_slice(&relative.to_be_bytes());
        Ok(())
    }
}

/// A time index file, borrowed.
#[derive(Clone, Copy, Debug)]
pub struct TimeIndex<'a> {
    base_offset: Offset,
    file: &'a [u8],
    entries: &'a [[u8; TimeIndexEntry::BYTES]],
}

impl<'a> TimeIndex<'a> {
    /// Wraps the content of `B.timeindex`, where B is `base_offset`. Bytes after the last whole entry are ignored,
    /// except by [`check`](Self::check).
    pub fn new(base_offset: Offset, file: &'a [u8]) -> Self {
        Self { base_offset, file, entries: file.as_chunks().0 }
    }

    fn all(&self) -> impl Iterator<Item = TimeIndexEntry> + use<'a> {
        let base_offset = self.base_offset;
        self.entries.iter().map(move |entry| TimeIndexEntry::read(entry, base_offset))
    }

    /// The entries that Kafka's dump tool shows. It stops at the first entry after entry 0 whose offset is the base
    /// offset, and checks nothing else. So a file of zeros gives one entry, (0, base offset).
    pub fn entries_as_kafka_tool(&self) -> impl Iterator<Item = TimeIndexEntry> + use<'a> {
        let base_offset = self.base_offset;
        self.all()
            .enumerate()
            .take_while(move |(i, entry)| *i == 0 || entry.offset != base_offset)
            .map(|(_, e)| e)
    }

    /// The valid entries. The first entry must not be all zeros or below the base offset. Each later entry must have a
    /// larger timestamp than the previous one, and an offset that is neither lower nor the base offset. Iteration
    /// stops at the first entry that breaks these rules.
    pub fn entries_used(&self) -> impl Iterator<Item = TimeIndexEntry> + use<'a> {
        let base_offset = self.base_offset;
        let mut previous: Option<TimeIndexEntry> = None;
        self.all().take_while(move |entry| {
            let is_valid = match previous {
                Some(previous) => {
                    entry.offset != base_offset
                        && entry.timestamp > previous.timestamp
                        && entry.offset >= previous.offset
                }
                None => {
                    let is_padding = entry.offset == base_offset && entry.timestamp == 0;
                    entry.offset >= base_offset && !is_padding
                }
            };
            previous = Some(*entry);
            is_valid
        })
    }

    /// Kafka's sanity check of a time index. It rejects zero padding after the entries, which every unclean shutdown
    /// leaves.
    ///
    /// # Errors
    /// [`IndexError::Size`]; [`IndexError::TimestampBack`]; [`IndexError::BelowBase`] for the last entry.
    pub fn check(&self) -> Result<(), IndexError> {
        check_size(self.file, TimeIndexEntry::BYTES)?;
        let read = |entry| TimeIndexEntry::read(entry, self.base_offset);
        if let (Some(first), Some(last)) = (self.entries.first().map(read), self.entries.last().map(read)) {
            if last.timestamp < first.timestamp {
                return Err(IndexError::TimestampBack { first: first.timestamp, last: last.timestamp });
            }
            check_last(Some(last.offset), self.entries.len(), self.base_offset)?;
        }
        Ok(())
    }
}

fn check_size(file: &[u8], entry_bytes: usize) -> Result<(), IndexError> {
    match file.len() % entry_bytes {
        0 => Ok(()),
        _ => Err(IndexError::Size { bytes: file.len(), entry_bytes }),
    }
}

/// Checks the offset of the file's last entry. As in Kafka, that entry may be padding.
fn check_last(last: Option<Offset>, entries: usize, base_offset: Offset) -> Result<(), IndexError> {
    match last {
        Some(offset) if offset < base_offset => {
            Err(IndexError::BelowBase { index: entries.saturating_sub(1), offset, base_offset })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: Offset = Offset(100);

    fn offset_file(entries: &[(i32, i32)]) -> Vec<u8> {
        entries
            .iter()
            .flat_map(|(relative, position)| [relative.to_be_bytes(), position.to_be_bytes()].concat())
            .collect()
    }

    fn time_file(entries: &[(i64, i32)]) -> Vec<u8> {
        entries
            .iter()
            .flat_map(|(timestamp, relative)| {
                [&timestamp.to_be_bytes()[..], &relative.to_be_bytes()].concat()
            })
            .collect()
    }

    fn used(entries: &[(i32, i32)], log_bytes: u64) -> usize {
        OffsetIndex::new(BASE, &offset_file(entries)).entries_used(log_bytes).count()
    }

    fn shown(entries: &[(i32, i32)]) -> usize {
        OffsetIndex::new(BASE, &offset_file(entries)).entries_as_kafka_tool().count()
    }

    fn time_used(entries: &[(i64, i32)]) -> usize {
        TimeIndex::new(BASE, &time_file(entries)).entries_used().count()
    }

    #[test]
    fn padding_ends_both_lists() {
        let padded = [(5, 4200), (31, 9001), (0, 0), (0, 0), (77, 9999)];
        assert_eq!(used(&padded, 10_000), 2);
        assert_eq!(shown(&padded), 2);
        assert_eq!(used(&[(0, 0); 9], 10_000), 0, "a file of zeros has no entries");
        assert_eq!(shown(&[(0, 0); 9]), 1, "Kafka's tool shows one");
        assert_eq!(used(&[(0, 61)], 10_000), 1, "entry 0 may have the base offset");
        assert_eq!((used(&[], 1), shown(&[])), (0, 0));
    }

    #[test]
    fn an_out_of_order_entry_ends_only_the_trusted_list() {
        for (entries, log_bytes, good) in [
            (&[(5, 100), (5, 200), (9, 300)][..], 1000, 1),
            (&[(5, 100), (9, 100)], 1000, 1),
            (&[(5, 100), (3, 200)], 1000, 1),
            (&[(5, 100), (9, 1000)], 1000, 1),
            (&[(5, 100), (9, 999)], 1000, 2),
            (&[(5, -100), (9, 200)], 1000, 0),
            (&[(-5, 100), (9, 200)], 1000, 0),
            (&[(5, 100)], 0, 0),
        ] {
            assert_eq!(used(entries, log_bytes), good, "{entries:?}");
            assert_eq!(shown(entries), entries.len(), "{entries:?}");
        }
        assert_eq!(time_used(&[(10, 5), (10, 6)]), 1);
        assert_eq!(time_used(&[(10, 5), (11, 4)]), 1);
        assert_eq!(time_used(&[(10, 5), (11, 5)]), 2, "offsets may stay");
        assert_eq!(time_used(&[(10, 0), (11, 5), (0, 0)]), 2);
        assert_eq!(time_used(&[(0, 0), (0, 0)]), 0);
        assert_eq!(time_used(&[(10, -1)]), 0);
    }

    #[test]
    fn sanity_checks_match_kafka() {
        let offsets = |entries: &[(i32, i32)]| OffsetIndex::new(BASE, &offset_file(entries)).check();
        assert_eq!(offsets(&[]), Ok(()));
        assert_eq!(offsets(&[(5, 100), (0, 0)]), Ok(()));
        let below = IndexError::BelowBase { index: 1, offset: Offset(99), base_offset: BASE };
        assert_eq!(offsets(&[(5, 100), (-1, 0)]), Err(below));
        assert_eq!(
            OffsetIndex::new(BASE, &[0; 9]).check(),
            Err(IndexError::Size { bytes: 9, entry_bytes: 8 })
        );

        let times = |entries: &[(i64, i32)]| TimeIndex::new(BASE, &time_file(entries)).check();
        assert_eq!(times(&[]), Ok(()));
        assert_eq!(times(&[(0, 0), (0, 0)]), Ok(()));
        assert_eq!(times(&[(5, 1), (7, 9), (5, 3)]), Ok(()));
        assert_eq!(times(&[(5, 1), (0, 0)]), Err(IndexError::TimestampBack { first: 5, last: 0 }));
        assert_eq!(times(&[(5, 1), (6, -1)]), Err(below));
        assert_eq!(
            TimeIndex::new(BASE, &[0; 8]).check(),
            Err(IndexError::Size { bytes: 8, entry_bytes: 12 })
        );
    }

    #[test]
    fn entries_round_trip() {
        let mut out = Vec::new();
        let entry = OffsetIndexEntry { offset: Offset(100 + i64::from(i32::MAX)), position: 7 };
        entry.encode(BASE, &mut out).unwrap();
        assert!(OffsetIndex::new(BASE, &out).entries_used(8).eq([entry]));
        for offset in [99, 101 + i64::from(i32::MAX), i64::MIN, i64::MAX] {
            let offset = Offset(offset);
            let fault = OffsetOutOfIndex { offset, base_offset: BASE };
            assert_eq!(OffsetIndexEntry { offset, position: 0 }.encode(BASE, &mut out), Err(fault));
            assert_eq!(TimeIndexEntry { timestamp: 0, offset }.encode(BASE, &mut out), Err(fault));
        }
        assert_eq!(out.len(), 8, "a refused entry appends nothing");
        let mut out = Vec::new();
        let entry = TimeIndexEntry { timestamp: -1, offset: BASE };
        entry.encode(BASE, &mut out).unwrap();
        assert!(TimeIndex::new(BASE, &out).entries_used().eq([entry]));
    }
}
