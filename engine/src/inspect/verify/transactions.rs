//! Checks a segment's transaction index against its markers.

use std::io::ErrorKind;
use std::path::Path;

use super::endings::{Endings, IndexDifference};
use super::finding::FindingKind;
use super::report::{Findings, Place, VerifyCounts};
use crate::io::{Storage, read_small};
use crate::producer_state::AbortedTransaction;
use crate::segment::index::{IndexFault, TransactionIndex};
use crate::types::Offset;

/// Maximum index size in bytes, about 8 million aborted transactions.
const INDEX_BYTES_MAX: usize = 256 << 20;

/// Result of scanning the segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Walked<'a> {
    pub(super) base_offset: Offset,
    pub(super) endings: &'a Endings,
    /// Entries from this offset on were appended after the scan and are not checked.
    pub(super) end: Offset,
    /// Whether every batch of the segment could be read.
    pub(super) is_whole: bool,
    /// If false, this is a copy without indexes, which is reported once per partition.
    pub(super) has_offset_index: bool,
    /// A broker rebuilds the index at startup.
    pub(super) is_repaired_at_start: bool,
}

/// Checks an index. Call it after the scan, because a running broker writes batches before their entries.
pub(super) fn check(
    storage: &dyn Storage,
    path: &Path,
    walked: Walked<'_>,
    counts: &mut VerifyCounts,
    findings: &mut Findings,
) {
    let repaired = walked.is_repaired_at_start;
    let bytes = match read_small(storage, path, INDEX_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == ErrorKind::NotFound => {
            let count = walked.endings.compare(&[]).len() as u64;
            if count > 0 && walked.has_offset_index {
                let kind = FindingKind::MissingTransactionIndex { count };
                findings.push(Place::file(path).repaired_if(repaired), kind);
            }
            return;
        }
        Err(e) => return findings.push_io(Place::file(path), &e),
    };
    let index = TransactionIndex::new(walked.base_offset, &bytes);
    if index.trailing_bytes() > 0 {
        let kind = FindingKind::IndexSize {
            bytes: bytes.len() as u64,
            entry_bytes: AbortedTransaction::BYTES as u64,
        };
        findings.push(Place::file(path).repaired_if(repaired), kind);
    }
    let position = |number: usize| (number * AbortedTransaction::BYTES) as u64;
    let mut entries = Vec::new();
    let mut last = None;
    for (number, entry) in index.entries().enumerate() {
        counts.transaction_index_entries += 1;
        let at = position(number);
        let entry = match entry {
            Ok(entry) => entry,
            Err(fault) => {
                let version = if let IndexFault::Version { version, .. } = fault { version } else { 0 };
                let place = Place { position: Some(at), ..Place::file(path) };
                findings.push(place, FindingKind::TransactionIndexVersion(version));
                continue;
            }
        };
        let marker = entry.last_offset;
        if marker < walked.base_offset {
            // This fails Kafka's sanity check, which triggers a rebuild.
            findings.push(Place::at(path, at, marker).repaired_if(true), FindingKind::IndexBelowSegment);
        } else if last.is_some_and(|last| marker <= last) {
            findings.push(Place::at(path, at, marker).repaired_if(repaired), FindingKind::IndexOrder);
        } else if marker < walked.end {
            entries.push((number, entry));
        }
        last = last.max(Some(marker));
    }
    let (numbers, entries): (Vec<usize>, Vec<AbortedTransaction>) = entries.into_iter().unzip();
    for difference in walked.endings.compare(&entries) {
        let (position, offset, kind) = match difference {
            IndexDifference::Missing(AbortedTransaction {
                producer_id, first_offset, last_offset, ..
            }) => (None, last_offset, FindingKind::AbortedTransactionMissing { producer_id, first_offset }),
            // Its marker may be in a corrupt range.
            IndexDifference::False(_) if !walked.is_whole => continue,
            IndexDifference::False(at) => {
                let AbortedTransaction { producer_id, first_offset, last_offset, .. } = entries[at];
                let kind = FindingKind::AbortedTransactionFalse { producer_id, first_offset };
                (Some(position(numbers[at])), last_offset, kind)
            }
            IndexDifference::StableOffsetTooLarge(at, log) => {
                let AbortedTransaction { last_offset, last_stable_offset: index, .. } = entries[at];
                let kind = FindingKind::StableOffsetTooLarge { index, log };
                (Some(position(numbers[at])), last_offset, kind)
            }
        };
        let place = Place { position, offset: Some(offset), ..Place::file(path).repaired_if(repaired) };
        findings.push(place, kind);
    }
}
