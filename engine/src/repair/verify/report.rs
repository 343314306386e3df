//! The result of a verification, and the collector that limits how many findings it lists for each file.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use super::finding::{Finding, FindingKind, Severity};
use crate::format::error::MissingRecords;
use crate::format::types::{Offset, TopicPartition};
use crate::sys::cold::ColdSort;
use crate::sys::io::FileChanged;

/// Findings listed per file. Further ones are only counted, except the first error of each kind.
const FINDINGS_PER_FILE_MAX: u64 = 20;

/// Counts of checked items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyCounts {
    /// Segments.
    pub segments: u64,
    /// Log bytes.
    pub bytes: u64,
    /// Batches with a good checksum.
    pub batches: u64,
    /// Records in them.
    pub records: u64,
    /// Entries of offset indexes.
    pub index_entries: u64,
    /// Entries of time indexes.
    pub time_index_entries: u64,
    /// Entries of transaction indexes.
    pub transaction_index_entries: u64,
    /// Producer snapshots that could be read.
    pub snapshots: u64,
    /// The number of those snapshots whose producers were compared with a replay of the log.
    pub snapshots_compared: u64,
}

impl VerifyCounts {
    fn add(&mut self, other: &Self) {
        let Self {
            segments,
            bytes,
            batches,
            records,
            index_entries,
            time_index_entries,
            transaction_index_entries,
            snapshots,
            snapshots_compared,
        } = other;
        self.segments += segments;
        self.bytes += bytes;
        self.batches += batches;
        self.records += records;
        self.index_entries += index_entries;
        self.time_index_entries += time_index_entries;
        self.transaction_index_entries += transaction_index_entries;
        self.snapshots += snapshots;
        self.snapshots_compared += snapshots_compared;
    }
}

/// Counts of the findings omitted for one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftOut {
    /// The file.
    pub path: PathBuf,
    /// Errors that are not listed.
    pub errors: u64,
    /// Notes that are not listed.
    pub notes: u64,
}

/// Verification result for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionReport {
    /// The partition.
    pub topic_partition: TopicPartition,
    /// The partition directory.
    pub path: PathBuf,
    /// Log start offset.
    pub log_start_offset: Offset,
    /// Offset after the last readable batch.
    pub log_end_offset: Offset,
    /// Counts of checked items.
    pub counts: VerifyCounts,
    /// Findings sorted by path and byte position: 20 per file, and the first error of each further kind.
    pub findings: Vec<Finding>,
    /// Counts of omitted findings.
    pub left_out: Vec<LeftOut>,
}

/// Verification result for all directories.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "damage is reported as findings, not as an error"]
pub struct VerifyReport {
    /// Results sorted by topic, partition and path.
    pub partitions: Vec<PartitionReport>,
    /// Findings about the log directories themselves, limited like those of a partition.
    pub findings: Vec<Finding>,
    /// Counts of omitted findings.
    pub left_out: Vec<LeftOut>,
    /// Whether a broker is running on one of the directories, so the result is not a consistent snapshot.
    pub is_moving: bool,
}

impl VerifyReport {
    /// All findings, starting with those about log directories.
    pub fn all_findings(&self) -> impl Iterator<Item = &Finding> {
        self.findings.iter().chain(self.partitions.iter().flat_map(|partition| &partition.findings))
    }

    /// Whether a file could not be read. Any other finding may then be a result of what is unknown.
    pub fn has_unreadable_file(&self) -> bool {
        self.all_findings().any(Finding::is_unreadable)
    }

    /// All counts of findings that are not listed.
    pub fn all_left_out(&self) -> impl Iterator<Item = &LeftOut> {
        self.left_out.iter().chain(self.partitions.iter().flat_map(|partition| &partition.left_out))
    }

    /// Number of errors, including omitted ones.
    pub fn errors(&self) -> u64 {
        self.listed(Severity::Error) + self.all_left_out().map(|more| more.errors).sum::<u64>()
    }

    /// Number of notes, including omitted ones.
    pub fn notes(&self) -> u64 {
        self.listed(Severity::Note) + self.all_left_out().map(|more| more.notes).sum::<u64>()
    }

    fn listed(&self, severity: Severity) -> u64 {
        self.all_findings().filter(|finding| finding.severity == severity).count() as u64
    }

    /// Counts summed over all partitions.
    pub fn counts(&self) -> VerifyCounts {
        let mut counts = VerifyCounts::default();
        self.partitions.iter().for_each(|partition| counts.add(&partition.counts));
        counts
    }
}

/// Collects findings, up to a limit per file.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Whether the writer has crashed. Any fault that startup repairs is then expected, and is only a note.
    pub(super) is_after_crash: bool,
    topic_partition: Option<TopicPartition>,
    kept: Vec<Finding>,
    /// Counts per file.
    files: HashMap<PathBuf, Tally>,
}

/// Counts of the findings about one file.
#[derive(Debug, Default)]
struct Tally {
    /// All findings, listed or not.
    found: u64,
    /// The kinds of error that are listed.
    error_kinds: Vec<&'static str>,
    omitted_errors: u64,
    omitted_notes: u64,
}

/// Location of a finding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Location<'a> {
    pub(super) path: &'a Path,
    pub(super) position: Option<u64>,
    pub(super) offset: Option<Offset>,
    pub(super) is_repaired_at_start: bool,
}

impl<'a> Location<'a> {
    /// A file as a whole.
    pub(super) fn file(path: &'a Path) -> Self {
        Self { path, position: None, offset: None, is_repaired_at_start: false }
    }

    pub(super) fn at(path: &'a Path, position: u64, offset: Offset) -> Self {
        Self { position: Some(position), offset: Some(offset), ..Self::file(path) }
    }

    /// Sets whether a broker repairs the fault at startup.
    pub(super) fn repaired_if(self, is_repaired_at_start: bool) -> Self {
        Self { is_repaired_at_start, ..self }
    }
}

impl Findings {
    pub(super) fn new(topic_partition: Option<TopicPartition>) -> Self {
        Self { topic_partition, ..Self::default() }
    }

    pub(super) fn push(&mut self, location: Location<'_>, kind: FindingKind) {
        self.push_as(kind.severity(), location, kind);
    }

    /// Reports lost records.
    ///
    /// If the loss is at the log's `end`, a checkpoint, leader epoch or snapshot beyond that end may already have a
    /// finding. Then no finding is added, and the existing ones become errors. A finding that startup repairs keeps its
    /// severity if a power failure can explain the loss.
    pub(super) fn push_missing(&mut self, missing: MissingRecords, end: Offset) {
        use FindingKind::{CheckpointBeyondLog, EpochBeyondLog, SnapshotBeyondLog};
        let is_at_end = missing.offsets.start >= end;
        let mut is_reported = false;
        for finding in &mut self.kept {
            let is_beyond_log = matches!(
                finding.kind,
                CheckpointBeyondLog { .. } | EpochBeyondLog { .. } | SnapshotBeyondLog { .. }
            );
            if is_at_end && is_beyond_log {
                finding.is_repaired_at_start &= missing.may_be_unflushed;
                if !finding.is_repaired_at_start {
                    finding.severity = Severity::Error;
                }
                is_reported = true;
            }
        }

        if !is_reported {
            let location =
                Location { offset: Some(missing.offsets.start), ..Location::file(&missing.directory) };
            self.push(
                location,
                FindingKind::MissingRecords { offsets: missing.offsets, evidence: missing.evidence },
            );
        }
    }

    pub(super) fn has_unreadable_file(&self) -> bool {
        self.kept.iter().any(Finding::is_unreadable)
    }

    /// Whether a producer snapshot is beyond the log end offset.
    pub(super) fn has_later_snapshot(&self) -> bool {
        self.kept.iter().any(|finding| matches!(finding.kind, FindingKind::SnapshotBeyondLog { .. }))
    }

    /// Lowers each finding of a snapshot beyond the log to a note. Call it once the log is known to be complete: a
    /// broker then only deletes those snapshots.
    pub(super) fn downgrade_later_snapshots(&mut self) {
        for finding in &mut self.kept {
            if matches!(finding.kind, FindingKind::SnapshotBeyondLog { .. }) {
                finding.severity = Severity::Note;
            }
        }
    }

    /// Lowers the findings of wrong snapshots before `latest` to notes, because a clean startup reads only the latest.
    /// It does nothing if there is any other fault, which can make a broker recover a segment from an older snapshot.
    pub(super) fn downgrade_older_snapshots(&mut self, latest: Offset) {
        let is_older = |finding: &Finding| {
            finding.kind.is_wrong_snapshot() && finding.offset.is_some_and(|offset| offset < latest)
        };
        let is_harmless = |finding: &Finding| matches!(finding.kind, FindingKind::ProducersMissing { .. });
        if !self.kept.iter().all(|finding| is_older(finding) || is_harmless(finding)) {
            return;
        }

        for finding in &mut self.kept {
            finding.severity = Severity::Note;
        }
        // The first error of each kind is always listed, so the omitted errors are of the kinds just lowered.
        for tally in self.files.values_mut() {
            tally.omitted_notes += std::mem::take(&mut tally.omitted_errors);
        }
    }

    /// Handles a log whose batches stop at `end`, although it was closed at the later offset `closed_at`. A harmless
    /// truncation to an offset in a compaction gap leaves such a log, with a producer snapshot at `closed_at`. If that
    /// explains all signs of lost records, this replaces their findings with one note and returns true.
    pub(super) fn merge_uncertain_end(&mut self, directory: &Path, end: Offset, closed_at: Offset) -> bool {
        use FindingKind::{EpochBeyondLog, IndexBeyondLog, NoSegment, SnapshotBeyondLog};
        let is_explained = |finding: &Finding| {
            matches!(finding.kind, SnapshotBeyondLog { .. } | EpochBeyondLog { .. })
                && finding.offset.is_some_and(|offset| offset <= closed_at)
        };
        // A truncation would also have shortened or deleted the indexes, so leftover indexes indicate a loss.
        let is_other_sign = |finding: &Finding| {
            let is_unexplained_error = finding.severity == Severity::Error && !is_explained(finding);
            is_unexplained_error || matches!(finding.kind, NoSegment | IndexBeyondLog { .. })
        };
        let is_last_snapshot = |finding: &Finding| {
            matches!(finding.kind, SnapshotBeyondLog { .. }) && finding.offset == Some(closed_at)
        };
        if self.kept.iter().any(is_other_sign) || !self.kept.iter().any(is_last_snapshot) {
            return false;
        }

        self.kept.retain(|finding| !is_explained(finding));
        let location = Location { offset: Some(end), ..Location::file(directory) };
        self.push(location, FindingKind::UncertainEnd { end, closed_at });
        true
    }

    /// Reports a failed read.
    pub(super) fn push_io(&mut self, location: Location<'_>, error: &std::io::Error) {
        let kind = if FileChanged::caused(error) { FindingKind::Changed } else { FindingKind::Unreadable };
        self.push(location, kind(error.to_string()));
    }

    /// Returns the contents of an optional file. A failed read is reported, unless the file is missing.
    pub(super) fn optional_file(&mut self, path: &Path, read: std::io::Result<Vec<u8>>) -> Option<Vec<u8>> {
        if let Err(error) = &read
            && error.kind() != std::io::ErrorKind::NotFound
        {
            self.push_io(Location::file(path), error);
        }
        read.ok()
    }

    pub(super) fn push_as(&mut self, severity: Severity, location: Location<'_>, kind: FindingKind) {
        if !self.files.contains_key(location.path) {
            self.files.insert(location.path.to_path_buf(), Tally::default());
        }
        let Some(tally) = self.files.get_mut(location.path) else { return };
        tally.found += 1;
        let severity =
            if self.is_after_crash && location.is_repaired_at_start { Severity::Note } else { severity };

        // List the first error of each kind even beyond the limit. The overall result and the suggested remedies depend
        // on which kinds of error there are.
        let is_new_error = severity == Severity::Error && !tally.error_kinds.contains(&kind.name());
        if is_new_error {
            tally.error_kinds.push(kind.name());
        } else if tally.found > FINDINGS_PER_FILE_MAX {
            match severity {
                Severity::Error => tally.omitted_errors += 1,
                Severity::Note => tally.omitted_notes += 1,
            }
            return;
        }

        self.kept.push(Finding {
            severity,
            topic_partition: self.topic_partition.clone(),
            path: location.path.to_path_buf(),
            position: location.position,
            offset: location.offset,
            is_repaired_at_start: location.is_repaired_at_start,
            kind,
        });
    }

    /// Returns the findings sorted by path and position, and the omitted counts.
    pub(super) fn finish(self) -> (Vec<Finding>, Vec<LeftOut>) {
        let Self { mut kept, files, .. } = self;
        // A stable sort keeps findings at one position in discovery order.
        kept.cold_sort_by(|a, b| (&a.path, a.position).cmp(&(&b.path, b.position)));
        let mut left_out: Vec<LeftOut> = files
            .into_iter()
            .filter(|(_, tally)| tally.omitted_errors + tally.omitted_notes > 0)
            .map(|(path, tally)| LeftOut { path, errors: tally.omitted_errors, notes: tally.omitted_notes })
            .collect();
        left_out.cold_sort_by(|a, b| a.path.cmp(&b.path));
        (kept, left_out)
    }
}
