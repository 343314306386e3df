//! Translating a map's addresses across a compaction pass.
//!
//! Successive generations alternate between the first two quarters of the address space, so an address identifies its
//! generation. The upper half is reserved for records appended after the load, which are newer than any that move.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::records::LogRecords;
use crate::compaction::types::{LivePosition, Moved};
use crate::error::Error;
use crate::log::{Addresses, Log, LogListing, SegmentInfo};
use crate::replay::checkpoint::Location;
use crate::replay::index::{ADDRESS_BITS, Mark, Newest, Side, SideRecord};
use crate::segment::SegmentFileKind;
use crate::segment::segment::Segment;
use crate::types::Offset;

/// The address range of one generation: 256 GiB.
const GENERATION_BYTES: u64 = 1 << (ADDRESS_BITS - 2);
/// The address of a tombstone that compaction deleted.
pub(crate) const GONE: u64 = 2 * GENERATION_BYTES - 1;

/// The segments that a map's addresses refer to.
#[derive(Debug)]
pub(crate) struct Generation {
    pub(crate) records: Arc<LogRecords>,
    /// Translates old addresses while the entries are updated.
    pub(crate) moves: Option<Moves>,
    /// The records in non-final states, so that an election needs no table scan.
    pub(crate) unfinished: OnceLock<Vec<Location>>,
}

impl Generation {
    pub(crate) fn new(records: Arc<LogRecords>, moves: Option<Moves>) -> Self {
        Self { records, moves, unfinished: OnceLock::new() }
    }

    /// Translates an entry to this generation.
    pub(crate) fn now(&self, newest: Newest) -> Newest {
        self.moves.as_ref().map_or(newest, |moves| moves.now(newest))
    }

    /// The current address of a batch; `None` if it was deleted.
    pub(crate) fn batch(&self, address: u64) -> Option<u64> {
        let moves = self.moves.as_ref().filter(|moves| moves.old.contains(&address));
        moves.map_or(Some(address), |moves| moves.batch(address)).filter(|address| *address != GONE)
    }
}

/// The address changes of one compaction pass.
#[derive(Debug)]
pub(crate) struct Moves {
    /// The previous generation's addresses.
    pub(crate) old: Range<u64>,
    /// Sorted by old address.
    ranges: Vec<MovedRange>,
    /// Old and new addresses of records that have side entries, by the old one.
    records: Vec<(u64, u64)>,
}

/// Batches that are contiguous both before and after the pass.
#[derive(Debug)]
struct MovedRange {
    from: u64,
    len: u64,
    to: u64,
    /// Whether tombstones were deleted; `None` in an unchanged segment, where records keep their indexes.
    drops_tombstones: Option<bool>,
}

impl Moves {
    pub(crate) fn new(old: &LogRecords, next: &LogRecords, moved: &[Moved]) -> Self {
        let mut ranges = Vec::with_capacity(old.snapshot.segments.len() + moved.len());
        for (number, segment) in old.pinned().iter().enumerate() {
            if let Some(same) = next.number_of(segment) {
                let from = old.address(number, 0);
                let to = next.address(same, 0);
                let len = old.snapshot.segments[number].len;
                ranges.push(MovedRange { from, len, to, drops_tombstones: None });
            }
        }
        for Moved { from, len, to, drops_tombstones } in moved {
            if let (Some(before), Some(after)) = (old.number_at(from.0), next.number_at(to.0)) {
                let from = old.address(before, from.1);
                let to = next.address(after, to.1);
                let drops_tombstones = Some(*drops_tombstones);
                ranges.push(MovedRange { from, len: (*len).into(), to, drops_tombstones });
            }
        }
        ranges.retain(|range| range.len > 0);
        ranges.sort_unstable_by_key(|range| range.from);
        Self { old: old.base..old.base + GENERATION_BYTES, ranges, records: Vec::new() }
    }

    /// The side entries of the live records that survive the pass.
    pub(crate) fn side_entries(
        &mut self,
        old: &LogRecords,
        live: &[LivePosition],
        side: &Side,
    ) -> Vec<(u64, Vec<SideRecord>)> {
        let mut moved = Vec::new();
        let batches = side.map(|batch, records| {
            let range = self.range(batch)?;
            let to = range.to + (batch - range.from);
            let mut left = Vec::new();
            for (rank, record) in records.iter().enumerate() {
                let is_live = live.binary_search(&old.position(batch, record.ordinal)).is_ok();
                let is_dropped = range.drops_tombstones == Some(true) && record.mark == Mark::Tombstone;
                if is_live && !is_dropped {
                    let number = left.len() as u32;
                    let ordinal = range.drops_tombstones.map_or(record.ordinal, |_| number);
                    moved.push((batch + rank as u64, to + u64::from(number)));
                    left.push(SideRecord { ordinal, ..*record });
                }
            }
            (!left.is_empty()).then_some((to, left))
        });
        self.records = moved;
        batches.into_iter().flatten().collect()
    }

    fn range(&self, address: u64) -> Option<&MovedRange> {
        let after = self.ranges.partition_point(|range| range.from <= address);
        let range = self.ranges.get(after.checked_sub(1)?)?;
        (address - range.from < range.len).then_some(range)
    }

    fn batch(&self, address: u64) -> Option<u64> {
        self.range(address).map(|range| range.to + (address - range.from))
    }

    pub(crate) fn now(&self, newest: Newest) -> Newest {
        let address = newest.address();
        if !self.old.contains(&address) {
            return newest;
        }
        let to = match newest.mark() {
            Mark::Side => {
                let found = self.records.binary_search_by_key(&address, |(from, _)| *from);
                found.ok().map(|number| self.records[number].1)
            }
            _ => self.batch(address),
        };
        to.map_or(Newest::new(GONE, Mark::Tombstone), |to| Newest::new(to, newest.mark()))
    }
}

impl LogRecords {
    /// Pins the loaded segments, so that they stay readable when their files are replaced. Returns the offset below
    /// which every segment was loaded completely.
    pub(crate) fn pin(&self, log: &Log) -> Result<Offset, Error> {
        let view = log.view();
        let known = &self.snapshot.segments;
        let segments = view.segments();
        self.pin_if(segments, |number, segment| {
            let len = known[number].len;
            let has_grown = number + 1 == known.len() && segment.size() > len;
            (segment.size() == len || has_grown)
                && self.pinned.get().is_none_or(|pinned| Arc::ptr_eq(&pinned[number], segment))
        })?;
        let Some(last) = known.last() else { return Ok(Offset(0)) };
        let next = segments.get(known.len()).filter(|_| segments[known.len() - 1].size() == last.len);
        Ok(next.map_or(last.base_offset, |next| next.base_offset()))
    }

    /// Pins `segments` if they are the loaded ones.
    pub(crate) fn pin_if(
        &self,
        segments: &[Arc<Segment>],
        is_same: impl Fn(usize, &Arc<Segment>) -> bool,
    ) -> Result<(), Error> {
        let known = &self.snapshot.segments;
        for (number, info) in known.iter().enumerate() {
            let found = segments.get(number).filter(|segment| segment.base_offset() == info.base_offset);
            if !found.is_some_and(|segment| is_same(number, segment)) {
                return Err(self.changed(self.address(number, 0), "another segment has replaced it"));
            }
        }
        self.pinned.get_or_init(|| segments[..known.len()].to_vec());
        Ok(())
    }

    /// The next generation, after compaction below `end`; `None` if no segment was replaced.
    pub(crate) fn cleaned(&self, log: &Log, end: Offset) -> Result<Option<Self>, Error> {
        let view = log.view();
        let last = self.snapshot.segments.last().map(|last| last.base_offset);
        let is_known = |base_offset| base_offset < end || Some(base_offset) == last;
        let pinned: Vec<_> =
            view.segments().iter().take_while(|segment| is_known(segment.base_offset())).cloned().collect();
        if pinned.iter().map(Arc::as_ptr).eq(self.pinned().iter().map(Arc::as_ptr)) {
            return Ok(None);
        }
        let infos = pinned.iter().map(|segment| SegmentInfo {
            base_offset: segment.base_offset(),
            path: segment.path(SegmentFileKind::Log),
            // The map does not cover bytes appended after the load.
            len: self.number_of(segment).map_or(segment.size(), |same| self.snapshot.segments[same].len),
            has_index: true,
        });
        let snapshot = LogListing { segments: infos.collect(), ..LogListing::clone(&self.snapshot) };
        check_len(&snapshot)?;
        Ok(Some(Self {
            storage: Arc::clone(&self.storage),
            addresses: Addresses::of(&snapshot)?,
            snapshot: Arc::new(snapshot),
            base: self.base ^ GENERATION_BYTES,
            limits: self.limits.clone(),
            pinned: OnceLock::from(pinned),
        }))
    }

    pub(crate) fn pinned(&self) -> &[Arc<Segment>] {
        self.pinned.get().map_or(&[], |pinned| pinned)
    }

    /// Number of the segment with a base offset.
    fn number_at(&self, base_offset: Offset) -> Option<usize> {
        self.pinned().binary_search_by_key(&base_offset, |segment| segment.base_offset()).ok()
    }

    /// Number of a segment, if it is among these.
    fn number_of(&self, segment: &Arc<Segment>) -> Option<usize> {
        self.number_at(segment.base_offset()).filter(|number| Arc::ptr_eq(&self.pinned()[*number], segment))
    }

    fn address(&self, number: usize, position: u32) -> u64 {
        self.base + self.addresses.start(number) + u64::from(position)
    }
}

/// # Errors
/// [`Error::LogTooLong`] if the log exceeds the address range of a generation.
pub(crate) fn check_len(snapshot: &LogListing) -> Result<(), Error> {
    let bytes = snapshot.bytes();
    let most = GENERATION_BYTES - 1;
    let partition = || snapshot.topic_partition.clone();
    if bytes <= most { Ok(()) } else { Err(Error::LogTooLong { partition: partition(), bytes, most }) }
}
