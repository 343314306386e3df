//! Checks a segment's offset and time indexes against its batches.
//!
//! The entries are read first and sorted into the order of the log. The scan then shows each batch to `observe`, which
//! checks the entries that the scan has reached. `finish` reports the entries that no batch has matched.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::finding::{FindingKind, Severity};
use super::report::{Findings, Location};
use crate::format::types::Offset;
use crate::log::segment::index::{OffsetIndexEntry, TimeIndexEntry};
use crate::sys::io::Storage;
use crate::sys::io::storage::read_small;

/// Maximum index size in bytes. Kafka's default is 10 MiB.
const INDEX_BYTES_MAX: usize = 256 << 20;

/// The batch fields that indexes refer to.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedBatch {
    pub(super) position: u64,
    /// For a compressed message of magic 0 or 1 that cannot be decoded, the offset of its last record.
    pub(super) base_offset: Offset,
    pub(super) last_offset: Offset,
    pub(super) max_timestamp: i64,
}

/// The entries of an index file and the size of its zero padding.
#[derive(Debug)]
struct CheckedIndex<E> {
    path: PathBuf,
    /// Entries in scan order, each with its byte position in the index.
    entries: Vec<(E, u64)>,
    /// The number of leading `entries` that have been checked.
    checked: usize,
    /// The number of entries in the file, including the invalid ones that `entries` leaves out.
    count: u64,
    /// The number of bytes in the all-zero entries at the end of the file.
    padding: u64,
}

/// An offset index entry that points at an earlier batch than the one with its offset.
#[derive(Clone, Copy, Debug)]
struct EarlyEntry {
    entry: OffsetIndexEntry,
    /// The entry's byte position in the index.
    at: u64,
    /// The last offset of the batch that the entry points at.
    found: Offset,
}

/// Whether a file exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Missing,
    Present,
}

/// Both indexes of a segment.
#[derive(Debug)]
pub(super) struct Indexes {
    offset: Option<CheckedIndex<OffsetIndexEntry>>,
    time: Option<CheckedIndex<TimeIndexEntry>>,
    /// The path of the time index, if there is no such file.
    missing_time: Option<PathBuf>,
    /// Early entries whose offsets the scan has not reached yet.
    early: Vec<EarlyEntry>,
    largest_timestamp: i64,
    first_batch: Option<IndexedBatch>,
    /// Whether corrupt bytes were skipped since the previous batch.
    has_skipped: bool,
    base_offset: Offset,
    /// Whether a broker rebuilds both indexes at startup.
    is_repaired_at_start: bool,
}

impl Indexes {
    /// Reads both indexes, and checks the ranges and the order of their entries. `is_repaired_at_start` says whether a
    /// broker rebuilds them. Also returns whether the offset index and the time index exist, in that order.
    pub(super) fn read(
        storage: &dyn Storage,
        (offset_path, time_path): (&Path, &Path),
        base_offset: Offset,
        is_repaired_at_start: bool,
        findings: &mut Findings,
    ) -> (Self, [Presence; 2]) {
        let mut read = |path: &Path| match read_small(storage, path, INDEX_BYTES_MAX) {
            Ok(bytes) => (Some(bytes), Presence::Present),
            Err(e) if e.kind() == ErrorKind::NotFound => (None, Presence::Missing),
            Err(e) => {
                findings.push_io(Location::file(path), &e);
                (None, Presence::Present)
            }
        };
        let (offset, has_offset) = read(offset_path);
        let (time, has_time) = read(time_path);

        let offset = offset
            .map(|bytes| offset_entries(offset_path, &bytes, base_offset, is_repaired_at_start, findings));
        let time =
            time.map(|bytes| time_entries(time_path, &bytes, base_offset, is_repaired_at_start, findings));

        let indexes = Self {
            offset,
            time,
            missing_time: (has_time == Presence::Missing).then(|| time_path.to_path_buf()),
            early: Vec::new(),
            largest_timestamp: -1,
            first_batch: None,
            has_skipped: false,
            base_offset,
            is_repaired_at_start,
        };
        (indexes, [has_offset, has_time])
    }

    /// The entry counts of the offset index and the time index.
    pub(super) fn entries(&self) -> (u64, u64) {
        (
            self.offset.as_ref().map_or(0, |index| index.count),
            self.time.as_ref().map_or(0, |index| index.count),
        )
    }

    /// Checks the entries against the next batch. The time index is checked only if `is_in_order`, meaning that
    /// the batch's offsets exceed all previous ones.
    pub(super) fn observe(&mut self, batch: &IndexedBatch, is_in_order: bool, findings: &mut Findings) {
        self.first_batch.get_or_insert(*batch);
        self.check_offset_entries(batch, findings);
        if is_in_order {
            self.check_time_entries(batch, findings);
        }
    }

    /// The next byte position and the next offset of the segment that an unchecked entry refers to. Each is the maximum
    /// of its type if there is none. The fast path may skip batches only until it reaches either, and must then pass
    /// them to [`observe`](Self::observe) again.
    pub(super) fn next_entry(&self) -> (u64, Offset) {
        let offset_entry = self.offset.as_ref().and_then(|index| index.entries.get(index.checked));
        let time_entry = self.time.as_ref().and_then(|index| index.entries.get(index.checked));
        let early_offsets = self.early.iter().map(|early| early.entry.offset);
        let offsets = early_offsets.chain(time_entry.map(|(entry, _)| entry.offset));
        let position = offset_entry.map_or(u64::MAX, |(entry, _)| entry.position.unsigned_abs().into());
        (position, offsets.min().unwrap_or(Offset(i64::MAX)))
    }

    /// Accounts for skipped batches before the [next entry](Self::next_entry), given their largest timestamp.
    pub(super) fn skip(&mut self, max_timestamp: i64) {
        self.largest_timestamp = self.largest_timestamp.max(max_timestamp);
    }

    /// Checks the offset index entries that point at or before `batch`. An entry should have the batch's position and
    /// its last offset.
    fn check_offset_entries(&mut self, batch: &IndexedBatch, findings: &mut Findings) {
        let Some(index) = &mut self.offset else { return };
        let path = &index.path;
        let location =
            |at: u64, offset| Location::at(path, at, offset).repaired_if(self.is_repaired_at_start);

        while let Some(&(entry, at)) = index.entries.get(index.checked) {
            // Negative positions were filtered out.
            let position = u64::try_from(entry.position).unwrap_or(0);
            if position > batch.position {
                break;
            }
            index.checked += 1;
            if position < batch.position {
                findings
                    .push(location(at, entry.offset), FindingKind::IndexEntryFalse { position, found: None });
            } else if entry.offset > batch.last_offset {
                self.early.push(EarlyEntry { entry, at, found: batch.last_offset });
            } else if entry.offset < batch.last_offset {
                let found = Some(batch.last_offset);
                findings.push(location(at, entry.offset), FindingKind::IndexEntryFalse { position, found });
            }
        }

        // An early entry is reported once the scan reaches its offset. It is harmless if a batch ends at that offset.
        self.early.retain(|&EarlyEntry { entry, at, found }| {
            let position = u64::try_from(entry.position).unwrap_or(0);
            if entry.offset > batch.last_offset {
                return true;
            }
            let kind = if entry.offset == batch.last_offset {
                FindingKind::IndexEntryEarly { position, found }
            } else {
                FindingKind::IndexEntryFalse { position, found: Some(found) }
            };
            findings.push(location(at, entry.offset), kind);
            false
        });
    }

    /// Checks the time index entries up to the last offset of `batch`. An entry should have the timestamp and the last
    /// offset of a batch that has raised the segment's largest timestamp.
    fn check_time_entries(&mut self, batch: &IndexedBatch, findings: &mut Findings) {
        let is_largest = batch.max_timestamp > self.largest_timestamp;
        self.largest_timestamp = self.largest_timestamp.max(batch.max_timestamp);
        let Some(index) = &mut self.time else { return };
        while let Some(&(entry, at)) = index.entries.get(index.checked) {
            if entry.offset > batch.last_offset {
                break;
            }
            index.checked += 1;
            let location = Location::at(&index.path, at, entry.offset).repaired_if(self.is_repaired_at_start);
            let timestamp = entry.timestamp;
            if entry.offset < batch.base_offset {
                // The entry's batch may be one that could not be read.
                if !self.has_skipped {
                    findings.push(location, FindingKind::TimeEntryFalse { timestamp, found: None });
                }
            } else if !is_largest || timestamp != batch.max_timestamp {
                let found = Some(self.largest_timestamp);
                findings.push(location, FindingKind::TimeEntryFalse { timestamp, found });
            } else if entry.offset < batch.last_offset {
                findings.push(location, FindingKind::TimeEntryInside { last: batch.last_offset });
            }
        }
        self.has_skipped = false;
    }

    /// Skips the entries that point into a corrupt range ending at `to`.
    pub(super) fn skip_corrupt(&mut self, to: u64) {
        self.has_skipped = true;
        if let Some(index) = &mut self.offset {
            let ahead = &index.entries[index.checked..];
            index.checked +=
                ahead.partition_point(|(entry, _)| u64::try_from(entry.position).unwrap_or(0) < to);
        }
    }

    /// Ignores the remaining entries, which a running broker appended after the segment was listed.
    pub(super) fn ignore_rest(&mut self) {
        self.early.clear();
        self.offset.iter_mut().for_each(|index| index.checked = index.entries.len());
        self.time.iter_mut().for_each(|index| index.checked = index.entries.len());
    }

    /// The largest timestamp of the batches so far, or -1.
    pub(super) fn largest_timestamp(&self) -> i64 {
        self.largest_timestamp
    }

    /// Checks that the time index ends with the largest timestamp, which a broker adds when it closes a segment.
    pub(super) fn check_largest_timestamp(&self, is_last: bool, findings: &mut Findings) {
        // Nothing can be wrong if startup rebuilds the time index. A missing offset index causes that rebuild. A
        // missing time index alone does not: the broker then starts with an empty one.
        if self.is_repaired_at_start || self.offset.is_none() {
            return;
        }
        let (path, last) = match (&self.time, &self.missing_time) {
            (Some(index), _) if index.padding == 0 => (&index.path, index.entries.last()),
            (None, Some(path)) => (path, None),
            // Padding and read errors have their own findings.
            _ => return,
        };

        let is_incomplete = match last {
            Some((entry, _)) => entry.timestamp < self.largest_timestamp,
            // With an empty index, a broker uses the file's modification time as the largest timestamp. That time may
            // be later than the records of the following segments, so lookups for those records may choose this
            // segment.
            None => !is_last && self.largest_timestamp >= 0,
        };
        if is_incomplete {
            let kind = FindingKind::TimeIndexIncomplete { timestamp: self.largest_timestamp };
            findings.push(Location::file(path), kind);
        }
    }

    /// Reports the entries that remain after the last batch, which ends at byte `data_end` and before offset `end`.
    /// Then reports trailing zeros; `is_preallocated` says whether those are expected.
    pub(super) fn finish(
        mut self,
        data_end: u64,
        end: Offset,
        is_preallocated: bool,
        findings: &mut Findings,
    ) {
        let repaired = self.is_repaired_at_start;
        let beyond = FindingKind::IndexBeyondLog { data_end, end };

        if let Some(index) = &self.offset {
            let location =
                |at: u64, offset: Offset| Location::at(&index.path, at, offset).repaired_if(repaired);
            for &(entry, at) in &index.entries[index.checked..] {
                let position = u64::try_from(entry.position).unwrap_or(0);
                let kind = if position < data_end {
                    FindingKind::IndexEntryFalse { position, found: None }
                } else {
                    beyond.clone()
                };
                findings.push(location(at, entry.offset), kind);
            }
            for early in &self.early {
                findings.push(location(early.at, early.entry.offset), beyond.clone());
            }
        }

        if let Some(index) = &mut self.time {
            for &(entry, at) in &index.entries[index.checked..] {
                findings
                    .push(Location::at(&index.path, at, entry.offset).repaired_if(repaired), beyond.clone());
            }
            // One all-zero entry is real, and not padding, if the first record has the base offset and timestamp 0.
            let has_zero_entry = self
                .first_batch
                .is_some_and(|first| first.last_offset == self.base_offset && first.max_timestamp == 0);
            if index.count == 0 && has_zero_entry {
                index.padding = index.padding.saturating_sub(TimeIndexEntry::BYTES as u64);
            }
        }

        // A broker reads unexpected padding as entries. In an offset index, a zero entry sends a lookup to the start of
        // the segment, which is only slower. In a time index it becomes the segment's largest timestamp, which is
        // wrong.
        if let Some(index) = &self.offset {
            index.report_padding(is_preallocated, Severity::Note, findings);
        }
        if let Some(index) = &self.time {
            index.report_padding(is_preallocated, Severity::Error, findings);
        }
    }
}

impl<E> CheckedIndex<E> {
    /// Reports the trailing zeros, if there are any. They get `severity` unless they are the expected preallocation.
    fn report_padding(&self, is_preallocated: bool, severity: Severity, findings: &mut Findings) {
        let bytes = self.padding;
        if bytes == 0 {
            return;
        }
        let location = Location::file(&self.path);
        if is_preallocated {
            findings.push(location.repaired_if(true), FindingKind::Preallocated { bytes });
        } else {
            findings.push_as(severity, location, FindingKind::Padding { bytes });
        }
    }
}

/// Splits an index into entries and trailing zero bytes, and reports a partial entry.
fn split<'a, const N: usize>(
    path: &Path,
    bytes: &'a [u8],
    repaired: bool,
    findings: &mut Findings,
) -> (&'a [[u8; N]], u64) {
    let (entries, rest) = bytes.as_chunks::<N>();
    if !rest.is_empty() {
        let kind = FindingKind::IndexSize { bytes: bytes.len() as u64, entry_bytes: N as u64 };
        // A broker ignores the partial entry.
        findings.push_as(Severity::Note, Location::file(path).repaired_if(repaired), kind);
    }
    let used = entries.iter().rposition(|entry| *entry != [0; N]).map_or(0, |last| last + 1);
    (&entries[..used], ((entries.len() - used) * N) as u64)
}

/// Parses an offset index, and reports the entries that are out of order or point before the segment.
fn offset_entries(
    path: &Path,
    bytes: &[u8],
    base_offset: Offset,
    repaired: bool,
    findings: &mut Findings,
) -> CheckedIndex<OffsetIndexEntry> {
    let (chunks, padding) = split::<{ OffsetIndexEntry::BYTES }>(path, bytes, repaired, findings);
    let mut entries = Vec::with_capacity(chunks.len());
    let mut previous: Option<OffsetIndexEntry> = None;
    for (number, chunk) in chunks.iter().enumerate() {
        let [r0, r1, r2, r3, p0, p1, p2, p3] = *chunk;
        let relative = i32::from_be_bytes([r0, r1, r2, r3]);
        let entry = OffsetIndexEntry {
            offset: Offset(base_offset.0.saturating_add(i64::from(relative))),
            position: i32::from_be_bytes([p0, p1, p2, p3]),
        };

        let at = (number * OffsetIndexEntry::BYTES) as u64;
        let location = Location::at(path, at, entry.offset).repaired_if(repaired);
        if previous.is_some_and(|last| entry.offset <= last.offset || entry.position <= last.position) {
            findings.push(location, FindingKind::IndexOrder);
        }
        if relative < 0 || entry.position < 0 {
            findings.push(location, FindingKind::IndexBelowSegment);
        } else {
            entries.push((entry, at));
        }
        previous = Some(entry);
    }

    // Sort into scan order.
    entries.sort_by_key(|(entry, _)| (entry.position, entry.offset));
    CheckedIndex { path: path.to_path_buf(), entries, checked: 0, count: chunks.len() as u64, padding }
}

/// Parses a time index, and reports the entries that are out of order or point before the segment.
fn time_entries(
    path: &Path,
    bytes: &[u8],
    base_offset: Offset,
    repaired: bool,
    findings: &mut Findings,
) -> CheckedIndex<TimeIndexEntry> {
    let (chunks, padding) = split::<{ TimeIndexEntry::BYTES }>(path, bytes, repaired, findings);
    let mut entries = Vec::with_capacity(chunks.len());
    let mut previous: Option<TimeIndexEntry> = None;
    for (number, chunk) in chunks.iter().enumerate() {
        let [t0, t1, t2, t3, t4, t5, t6, t7, r0, r1, r2, r3] = *chunk;
        let relative = i32::from_be_bytes([r0, r1, r2, r3]);
        let entry = TimeIndexEntry {
            timestamp: i64::from_be_bytes([t0, t1, t2, t3, t4, t5, t6, t7]),
            offset: Offset(base_offset.0.saturating_add(i64::from(relative))),
        };

        let at = (number * TimeIndexEntry::BYTES) as u64;
        let location = Location::at(path, at, entry.offset).repaired_if(repaired);
        if previous.is_some_and(|last| entry.timestamp <= last.timestamp || entry.offset < last.offset) {
            findings.push(location, FindingKind::IndexOrder);
        }
        if relative < 0 {
            findings.push(location, FindingKind::IndexBelowSegment);
        } else {
            entries.push((entry, at));
        }
        previous = Some(entry);
    }

    entries.sort_by_key(|(entry, _)| (entry.offset, entry.timestamp));
    CheckedIndex { path: path.to_path_buf(), entries, checked: 0, count: chunks.len() as u64, padding }
}
