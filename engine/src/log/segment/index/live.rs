//! In-memory segment indexes with one writer and any number of concurrent readers. Kafka's OffsetIndex and TimeIndex
//! use mapped files instead.
//!
//! To open a large segment quickly, an index may start with only its last entries. The entries before them are
//! *skipped* until a search needs them. The *closing entry* of a time index is appended when the segment is sealed, and
//! has the segment's largest timestamp.
//!
//! Both indexes store each entry as a pair of a key and a value, with offsets relative to the base offset. The pair is
//! (offset, position) in the offset index, and (timestamp, offset) in the time index.

use std::sync::atomic::Ordering;

use super::{OffsetIndexEntry, OffsetOutOfIndex, TimeIndexEntry, absolute, relative};
use crate::format::types::Offset;
use crate::log::segment::append_only::{AppendOnlyVec, AtomicSlot};
use crate::sys::machine::sync::{AtomicI32, AtomicI64, AtomicU64, AtomicUsize};

/// The reason why an index rejected an entry. The index is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IndexRefusal {
    /// The index is full (IllegalArgumentException).
    #[error("the index is full with {entries} entries")]
    Full {
        /// The number of entries.
        entries: usize,
    },
    /// The offset is out of order (InvalidOffsetException). A time index may repeat an offset, but an offset index may
    /// not.
    #[error("offset {offset} does not follow {last}, the one before it in the index")]
    OffsetBack {
        /// Offset of the last entry.
        last: Offset,
        /// The offset.
        offset: Offset,
    },
    /// The timestamp is below that of the last entry (IllegalStateException).
    #[error("timestamp {timestamp} is below {last}, the one before it in the index")]
    TimestampBack {
        /// Timestamp of the last entry.
        last: i64,
        /// The timestamp.
        timestamp: i64,
    },
    /// The offset is too far from the base of the segment.
    #[error(transparent)]
    Range(#[from] OffsetOutOfIndex),
}

/// The methods that both indexes have.
macro_rules! common_methods {
    ($entry:ident) => {
        /// An empty index with capacity for the entries that fit in `bytes`. Memory is allocated as it grows.
        pub fn new(base_offset: Offset, bytes: usize) -> Self {
            let capacity = AtomicUsize::new(bytes / $entry::BYTES);
            Self { base_offset, capacity, entries: AppendOnlyVec::default(), skipped: AtomicUsize::new(0) }
        }

        /// An index of `len` entries, of which only the last ones are loaded. `end` has those entries. They must be in
        /// order, and there must be at least one unless the index is empty.
        pub(in crate::log::segment) fn of_end(base_offset: Offset, len: usize, end: &[$entry]) -> Self {
            let skipped = len - end.len();
            let index = Self {
                entries: AppendOnlyVec::unset(skipped),
                skipped: AtomicUsize::new(skipped),
                ..Self::new(base_offset, len * $entry::BYTES)
            };
            end.iter().for_each(|entry| index.push(*entry));
            index
        }

        /// The number of leading entries that are not loaded. While there are any, only the end of the index may be
        /// used.
        pub(in crate::log::segment) fn skipped(&self) -> usize {
            self.skipped.load(Ordering::Acquire)
        }

        /// Fills in the skipped entries. `start` is an index that was loaded from the start of the same file. To be
        /// called by one thread at a time.
        ///
        /// An entry that is missing or out of order is replaced with the last good entry. A search then starts earlier,
        /// and still finds the right batch.
        pub(in crate::log::segment) fn complete(&self, start: &Self) {
            let skipped = self.skipped();
            if skipped == 0 {
                return;
            }
            let Some((first_loaded_key, first_loaded_value)) = self.entries.get(skipped) else { return };

            let mut last_good = Self::BEFORE_ALL;
            for number in 0..skipped {
                // A good entry exists in `start`, and precedes the first entry that was already loaded.
                if let Some((key, value)) = start.entries.get(number)
                    && key < first_loaded_key
                    && value <= first_loaded_value
                {
                    last_good = (key, value);
                }
                self.entries.set(number, last_good);
            }
            self.skipped.store(0, Ordering::Release);
        }

        /// Base offset of the segment.
        pub fn base_offset(&self) -> Offset {
            self.base_offset
        }

        /// The maximum number of entries, including a time index's closing entry.
        pub fn capacity(&self) -> usize {
            self.capacity.load(Ordering::Relaxed)
        }

        /// Sets the capacity to the entries that fit in `bytes`, but not below the current length.
        pub fn resize(&self, bytes: usize) {
            self.capacity.store((bytes / $entry::BYTES).max(self.len()), Ordering::Relaxed);
        }

        /// The number of entries.
        pub fn len(&self) -> usize {
            self.entries.len()
        }

        /// Whether the index has no entry.
        pub fn is_empty(&self) -> bool {
            self.len() == 0
        }

        /// The entry with this number, from 0.
        pub fn get(&self, index: usize) -> Option<$entry> {
            self.entries.get(index).map(|entry| self.entry(entry))
        }

        /// The entries, by ascending offset.
        pub fn entries(&self) -> impl Iterator<Item = $entry> {
            self.entries.iter().map(|entry| self.entry(entry))
        }

        /// A copy without the entries at or after `offset`, with capacity for the entries that fit in `bytes`.
        pub fn truncated(&self, offset: Offset, bytes: usize) -> Self {
            let len = self.entries.partition_point(|entry| self.entry(entry).offset < offset);
            let kept = Self { entries: self.entries.prefix(len), ..Self::new(self.base_offset, bytes) };
            // Raise the capacity if the kept entries exceed it.
            kept.resize(bytes);
            kept
        }
    };
}

/// An entry of the offset index: the relative offset in the upper 32 bits, and the position in the lower 32.
#[derive(Debug, Default)]
struct OffsetSlot(AtomicU64);

impl AtomicSlot for OffsetSlot {
    /// Relative offset and position.
    type Value = (i32, i32);

    fn store(&self, (relative, position): (i32, i32)) {
        let packed = u64::from(relative.cast_unsigned()) << 32 | u64::from(position.cast_unsigned());
        self.0.store(packed, Ordering::Relaxed);
    }

    fn load(&self) -> (i32, i32) {
        let packed = self.0.load(Ordering::Relaxed);
        ((packed >> 32) as u32 as i32, packed as u32 as i32)
    }
}

/// The offset index of a segment. It maps the last offset of a batch to the batch's byte position, in 8 bytes per
/// entry.
#[derive(Debug)]
pub struct LiveOffsetIndex {
    base_offset: Offset,
    capacity: AtomicUsize,
    entries: AppendOnlyVec<OffsetSlot>,
    /// The number of leading entries that are not loaded.
    skipped: AtomicUsize,
}

impl LiveOffsetIndex {
    /// An entry that sorts before all others: the base offset at position 0.
    const BEFORE_ALL: (i32, i32) = (0, 0);

    common_methods!(OffsetIndexEntry);

    /// Whether no further entry fits.
    pub fn is_full(&self) -> bool {
        self.len() >= self.capacity()
    }

    fn entry(&self, (relative, position): (i32, i32)) -> OffsetIndexEntry {
        OffsetIndexEntry { offset: absolute(relative, self.base_offset), position }
    }

    /// Offset of the last entry, or the base offset.
    pub fn last_offset(&self) -> Offset {
        self.entries.last().map_or(self.base_offset, |entry| self.entry(entry).offset)
    }

    /// Appends an entry. To be called by one thread at a time.
    ///
    /// # Errors
    /// [`IndexRefusal`]
    pub fn append(&self, entry: OffsetIndexEntry) -> Result<(), IndexRefusal> {
        if self.is_full() {
            return Err(IndexRefusal::Full { entries: self.len() });
        }
        let last = self.last_offset();
        if !self.is_empty() && entry.offset <= last {
            return Err(IndexRefusal::OffsetBack { last, offset: entry.offset });
        }
        self.entries.push((relative(entry.offset, self.base_offset)?, entry.position));
        Ok(())
    }

    /// Number of the first loaded entry whose batch begins after a byte position.
    pub(crate) fn first_after(&self, position: u64) -> usize {
        let is_before = |(_, at)| u64::try_from(at).is_ok_and(|at| at <= position);
        self.entries.partition_point_from(self.skipped(), is_before)
    }

    /// Like [`lookup`](Self::lookup), or `None` if the result may be a skipped entry.
    pub(in crate::log::segment) fn lookup_in_end(&self, target: Offset) -> Option<OffsetIndexEntry> {
        let skipped = self.skipped();
        if skipped == 0 {
            return Some(self.lookup(target));
        }
        let first_above =
            self.entries.partition_point_from(skipped, |entry| self.entry(entry).offset <= target);
        if first_above > skipped { self.get(first_above - 1) } else { None }
    }

    /// The entry with the largest offset that is not above `target`, or (base offset, 0). Cost: a binary search.
    pub fn lookup(&self, target: Offset) -> OffsetIndexEntry {
        let first_above = self.entries.partition_point(|entry| self.entry(entry).offset <= target);
        let found = first_above.checked_sub(1).and_then(|index| self.get(index));
        found.unwrap_or(OffsetIndexEntry { offset: self.base_offset, position: 0 })
    }

    /// An upper bound for the offsets in `size` bytes at `position`: the offset of the first entry after them, if
    /// any.
    pub fn upper_bound(&self, position: u64, size: u64) -> Option<Offset> {
        let end = i64::try_from(position.saturating_add(size)).unwrap_or(i64::MAX);
        let index = self.entries.partition_point(|(_, entry_position)| i64::from(entry_position) < end);
        self.get(index).map(|entry| entry.offset)
    }

    /// Appends an entry that is known to be in order, ignoring the capacity.
    pub(in crate::log::segment) fn push(&self, entry: OffsetIndexEntry) {
        if let Ok(relative) = relative(entry.offset, self.base_offset) {
            self.entries.push((relative, entry.position));
        }
    }
}

#[derive(Debug, Default)]
struct TimeSlot {
    timestamp: AtomicI64,
    relative: AtomicI32,
}

impl AtomicSlot for TimeSlot {
    /// Timestamp and relative offset.
    type Value = (i64, i32);

    fn store(&self, (timestamp, relative): (i64, i32)) {
        self.timestamp.store(timestamp, Ordering::Relaxed);
        self.relative.store(relative, Ordering::Relaxed);
    }

    fn load(&self) -> (i64, i32) {
        (self.timestamp.load(Ordering::Relaxed), self.relative.load(Ordering::Relaxed))
    }
}

/// The time index of a segment. It maps the largest timestamp so far to the last offset of the first batch with that
/// timestamp, in 16 bytes per entry.
#[derive(Debug)]
pub struct LiveTimeIndex {
    base_offset: Offset,
    capacity: AtomicUsize,
    entries: AppendOnlyVec<TimeSlot>,
    /// The number of leading entries that are not loaded.
    skipped: AtomicUsize,
}

impl LiveTimeIndex {
    /// An entry that sorts before all others: timestamp −1 at the base offset.
    const BEFORE_ALL: (i64, i32) = (-1, 0);

    common_methods!(TimeIndexEntry);

    /// Whether only the slot reserved for the closing entry is left.
    pub fn is_full(&self) -> bool {
        self.len() + 1 >= self.capacity()
    }

    fn entry(&self, (timestamp, relative): (i64, i32)) -> TimeIndexEntry {
        TimeIndexEntry { timestamp, offset: absolute(relative, self.base_offset) }
    }

    /// The last entry, or (−1, base offset).
    pub fn last_entry(&self) -> TimeIndexEntry {
        self.entries.last().map_or(self.no_timestamp_entry(), |entry| self.entry(entry))
    }

    fn no_timestamp_entry(&self) -> TimeIndexEntry {
        TimeIndexEntry { timestamp: -1, offset: self.base_offset }
    }

    /// Appends an entry, or does nothing if its timestamp is not above the last one's. To be called by one thread at
    /// a time.
    ///
    /// # Errors
    /// [`IndexRefusal`]
    pub fn append(&self, entry: TimeIndexEntry) -> Result<(), IndexRefusal> {
        if self.is_full() {
            return Err(IndexRefusal::Full { entries: self.len() });
        }
        // Apart from the capacity, the closing entry has the same rules as any other.
        self.append_closing(entry)
    }

    /// Appends the closing entry, ignoring the capacity.
    ///
    /// # Errors
    /// [`IndexRefusal`], but not [`Full`](IndexRefusal::Full)
    pub fn append_closing(&self, entry: TimeIndexEntry) -> Result<(), IndexRefusal> {
        let last = self.last_entry();
        if !self.is_empty() && entry.offset < last.offset {
            return Err(IndexRefusal::OffsetBack { last: last.offset, offset: entry.offset });
        }
        if !self.is_empty() && entry.timestamp < last.timestamp {
            return Err(IndexRefusal::TimestampBack { last: last.timestamp, timestamp: entry.timestamp });
        }
        if entry.timestamp > last.timestamp {
            self.entries.push((entry.timestamp, relative(entry.offset, self.base_offset)?));
        }
        Ok(())
    }

    /// The entry with the largest timestamp that is not above `timestamp`, or (−1, base offset). Cost: a binary search.
    pub fn lookup(&self, timestamp: i64) -> TimeIndexEntry {
        let first_above = self.entries.partition_point(|(entry_timestamp, _)| entry_timestamp <= timestamp);
        let found = first_above.checked_sub(1).and_then(|index| self.get(index));
        found.unwrap_or_else(|| self.no_timestamp_entry())
    }

    /// Appends an entry that is known to be in order, ignoring the capacity.
    pub(in crate::log::segment) fn push(&self, entry: TimeIndexEntry) {
        if let Ok(relative) = relative(entry.offset, self.base_offset) {
            self.entries.push((entry.timestamp, relative));
        }
    }
}
