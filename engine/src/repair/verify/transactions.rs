//! Checks a segment's transaction index against its markers.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::endings::{Endings, IndexDifference};
use super::finding::{FindingKind, Severity};
use super::report::{Findings, Location, VerifyCounts};
use crate::format::types::Offset;
use crate::log::producer_state::AbortedTransaction;
use crate::log::segment::index::{IndexError, TransactionIndex};
use crate::sys::io::Storage;
use crate::sys::io::storage::read_small;

/// Maximum index size in bytes, about 8 million aborted transactions.
const INDEX_BYTES_MAX: usize = 256 << 20;

/// Result of scanning the segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Walked<'a> {
    pub(super) base_offset: Offset,
    /// The aborts that the scan has found in the segment.
    pub(super) endings: &'a Endings,
    /// Entries from this offset on were appended after the scan and are not checked.
    pub(super) end: Offset,
    /// Whether every batch of the segment could be read.
    pub(super) is_whole: bool,
    /// If false, this is a copy without indexes, which is reported once per partition.
    pub(super) has_offset_index: bool,
    /// Whether a broker rebuilds the index at startup.
    pub(super) is_repaired_at_start: bool,
}

/// Collects the index entries whose last stable offset is too large, to decide at the end of the log whether they do
/// harm. Healthy followers write such entries. A lookup stops at one, and so misses the later entries. That matters
/// only if a later entry is for a transaction that began below the wrong last stable offset.
#[derive(Debug, Default)]
pub(super) struct StableOffsets {
    entries: Vec<TooLarge>,
    /// The marker offset and the first offset of aborted transactions, in marker order. An abort is dropped when a
    /// later one began earlier, so the first offsets increase too. Hence the first element after a given marker has the
    /// earliest start of all aborts after that marker.
    aborts: Vec<(Offset, Offset)>,
}

#[derive(Debug)]
struct TooLarge {
    path: PathBuf,
    position: u64,
    entry: AbortedTransaction,
    /// The right last stable offset.
    correct_offset: Offset,
    is_repaired_at_start: bool,
}

impl StableOffsets {
    /// Adds the aborts of the segment that was just checked. They matter only after an entry that is too large.
    pub(super) fn add_aborts(&mut self, aborts: impl Iterator<Item = (Offset, Offset)>) {
        if self.entries.is_empty() {
            return;
        }
        for (marker, first) in aborts {
            self.aborts.truncate(self.aborts.partition_point(|(_, earlier)| *earlier < first));
            self.aborts.push((marker, first));
        }
    }

    /// Reports each entry: as an error if it hides an aborted transaction, otherwise as a note.
    pub(super) fn report(self, findings: &mut Findings) {
        for TooLarge { path, position, entry, correct_offset, is_repaired_at_start } in self.entries {
            let marker = entry.last_offset;
            let wrong_offset = entry.last_stable_offset;
            let later = self.aborts.get(self.aborts.partition_point(|(other, _)| *other <= marker));
            let hides_abort = later.is_some_and(|(_, first)| *first < wrong_offset);
            findings.push_as(
                if hides_abort { Severity::Error } else { Severity::Note },
                Location::at(&path, position, marker).repaired_if(is_repaired_at_start),
                FindingKind::StableOffsetTooLarge { index: wrong_offset, log: correct_offset },
            );
        }
    }
}

/// Checks a transaction index. The caller must have scanned the segment, because a running broker writes batches before
/// their entries.
pub(super) fn check(
    storage: &dyn Storage,
    path: &Path,
    walked: Walked<'_>,
    stable_offsets: &mut StableOffsets,
    counts: &mut VerifyCounts,
    findings: &mut Findings,
) {
    let repaired = walked.is_repaired_at_start;
    let bytes = match read_small(storage, path, INDEX_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == ErrorKind::NotFound => {
            // Against an empty index, every abort with records is a difference.
            let count = walked.endings.compare(&[]).len() as u64;
            if count > 0 && walked.has_offset_index {
                let kind = FindingKind::MissingTransactionIndex { count };
                findings.push(Location::file(path).repaired_if(repaired), kind);
            }
            return;
        }
        Err(e) => return findings.push_io(Location::file(path), &e),
    };

    let index = TransactionIndex::new(walked.base_offset, &bytes);
    // Kafka's sanity check reads the entries in order, and rebuilds the index at the first one below the segment.
    let mut readable = index.entries().map_while(Result::ok).enumerate();
    if let Some((number, entry)) = readable.find(|(_, entry)| entry.last_offset < walked.base_offset) {
        let location = Location::at(path, entry_position(number), entry.last_offset).repaired_if(true);
        return findings.push_as(Severity::Note, location, FindingKind::IndexBelowSegment);
    }

    if index.trailing_bytes() > 0 {
        let kind = FindingKind::IndexSize {
            bytes: bytes.len() as u64,
            entry_bytes: AbortedTransaction::BYTES as u64,
        };
        findings.push(Location::file(path).repaired_if(repaired), kind);
    }

    // Only the readable entries that are in order are compared with the log.
    let mut entries = Vec::new();
    let mut last = None;
    for (number, entry) in index.entries().enumerate() {
        counts.transaction_index_entries += 1;
        let at = entry_position(number);
        let entry = match entry {
            Ok(entry) => entry,
            Err(fault) => {
                let version = if let IndexError::Version { version, .. } = fault { version } else { 0 };
                let location = Location { position: Some(at), ..Location::file(path) };
                findings.push(location, FindingKind::TransactionIndexVersion(version));
                continue;
            }
        };
        let marker = entry.last_offset;
        if last.is_some_and(|last| marker <= last) {
            findings.push(Location::at(path, at, marker).repaired_if(repaired), FindingKind::IndexOrder);
        } else if marker < walked.end {
            entries.push((number, entry));
        }
        last = last.max(Some(marker));
    }

    compare_entries(path, entries, walked, stable_offsets, findings);
}

/// The byte position of an index entry.
fn entry_position(number: usize) -> u64 {
    (number * AbortedTransaction::BYTES) as u64
}

/// Reports the differences between the markers of a segment and these entries, each of which has its number in the
/// index.
fn compare_entries(
    path: &Path,
    entries: Vec<(usize, AbortedTransaction)>,
    walked: Walked<'_>,
    stable_offsets: &mut StableOffsets,
    findings: &mut Findings,
) {
    let repaired = walked.is_repaired_at_start;
    // A difference gives an entry's number in `entries`. That is not its number in the file if some were left out.
    let (file_numbers, entries): (Vec<usize>, Vec<AbortedTransaction>) = entries.into_iter().unzip();
    let position_of = |number: usize| entry_position(file_numbers[number]);
    for difference in walked.endings.compare(&entries) {
        let (position, offset, kind) = match difference {
            IndexDifference::Missing(AbortedTransaction {
                producer_id, first_offset, last_offset, ..
            }) => (None, last_offset, FindingKind::AbortedTransactionMissing { producer_id, first_offset }),
            // The entry's marker may be in a corrupt range, so the entry may be right.
            IndexDifference::Wrong { .. } if !walked.is_whole => continue,
            IndexDifference::Wrong { number } => {
                let AbortedTransaction { producer_id, first_offset, last_offset, .. } = entries[number];
                let kind = FindingKind::AbortedTransactionFalse { producer_id, first_offset };
                (Some(position_of(number)), last_offset, kind)
            }
            IndexDifference::StableOffsetTooSmall { number, correct } => {
                let entry = entries[number];
                let kind =
                    FindingKind::StableOffsetTooSmall { index: entry.last_stable_offset, log: correct };
                (Some(position_of(number)), entry.last_offset, kind)
            }
            // The severity depends on later aborts, so this is reported at the end of the log.
            IndexDifference::StableOffsetTooLarge { number, correct } => {
                stable_offsets.entries.push(TooLarge {
                    path: path.to_path_buf(),
                    position: position_of(number),
                    entry: entries[number],
                    correct_offset: correct,
                    is_repaired_at_start: repaired,
                });
                continue;
            }
        };
        let location =
            Location { position, offset: Some(offset), ..Location::file(path).repaired_if(repaired) };
        findings.push(location, kind);
    }
}
