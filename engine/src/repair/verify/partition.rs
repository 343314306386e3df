//! Verification of one partition directory: its file names, its small files, its log with the indexes and snapshots,
//! and finally whether the log ends where the checkpoints say.
//!
//! `RootOffsets` are the offsets in the checkpoint files of the partition's log directory. Some checks depend on
//! whether that directory is [held](crate::log_dir::LogDir::is_held).

use std::collections::{BTreeMap, HashSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

use super::contents::Contents;
use super::duplicates::is_duplicate;
use super::finding::{Finding, FindingKind, Severity};
use super::indexes::{Indexes, Presence};
use super::kraft::{check_metadata_log, is_raft_file};
use super::report::{Findings, Location, PartitionReport, VerifyCounts};
use super::root::RootOffsets;
use super::snapshots::Snapshots;
use super::walk::{LogWalk, SegmentFacts, StartOffsets, VerifyContext, kind_of};
use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::types::Offset;
use crate::log::journal::WITNESS;
use crate::log::manifest::{MANIFEST, MANIFEST_WITNESS, Manifest};
use crate::log::segment::{OPENING_WITNESS, SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log::{
    LeaderEpochCheckpoint, LeaderEpochFileCache, LogListing, RecoveryPoint, RecoveryState, SegmentInfo,
    UNREPLICATED,
};
use crate::log_dir::files::PartitionMetadata;
use crate::log_dir::files::layout::{LEADER_EPOCHS, PARTITION_METADATA};
use crate::log_dir::{LogDir, Notice, NoticeKind, PartitionDir, PinnedLog};
use crate::repair::inspect::assignment::METADATA_LOG;
use crate::repair::inspect::inspector::RETRY_PAUSES;
use crate::repair::inspect::scan::Scan;
use crate::repair::inspect::server_nodes::is_installing_snapshot;
use crate::sys::cold::ColdSort;
use crate::sys::io::storage::{file_exists, read_small};
use crate::sys::io::{EntryKind, Storage};

/// Half a million epochs.
const LEADER_EPOCHS_BYTES_MAX: usize = 16 << 20;
const METADATA_BYTES_MAX: usize = 1 << 20;
const INDEX_KINDS: [SegmentFileKind; 2] = [SegmentFileKind::OffsetIndex, SegmentFileKind::TimeIndex];

/// Checks every file of a partition. Fails only with [`Error::Cancelled`].
///
/// A running broker updates related files one at a time, so a pass can see them in an inconsistent state. Under such a
/// broker, a pass is repeated if it finds an error or a changed file. If no retry is clean, an error counts only if the
/// last two passes both find it.
///
/// If there is a `scan`, the first pass shows it each record.
pub(super) fn verify_partition(
    context: VerifyContext<'_>,
    dir: &LogDir,
    partition: &PartitionDir,
    offsets: &RootOffsets,
    scan: Option<&mut Scan<'_>>,
) -> Result<PartitionReport, Error> {
    let mut report = verify_once(context, dir, partition, offsets, scan)?;
    if !dir.is_held() {
        return Ok(report);
    }

    let is_changed = |finding: &Finding| matches!(finding.kind, FindingKind::Changed(_));
    for pause in RETRY_PAUSES {
        if !report.findings.iter().any(|finding| is_error_or_torn_tail(finding) || is_changed(finding)) {
            break;
        }
        std::thread::sleep(pause);
        let Ok(dir) = dir.reread_checkpoints() else { break };
        let offsets = RootOffsets::read(context.storage, &dir, &mut Findings::default());

        // The first pass has already counted the bytes as progress, and has shown the records to `scan`.
        let uncounted_bytes = AtomicU64::new(0);
        let retry_context = VerifyContext { bytes: &uncounted_bytes, ..context };
        let previous = report;
        report = verify_once(retry_context, &dir, partition, &offsets, None)?;
        let is_last_retry = Some(&pause) == RETRY_PAUSES.last();
        if is_last_retry && report.findings.iter().any(is_error_or_torn_tail) {
            // A pass that could not read a file neither confirms an error nor refutes it.
            if previous.findings.iter().any(Finding::is_unreadable) {
                return Ok(previous);
            }
            downgrade_new_errors(&mut report, &previous);
        }
    }
    Ok(report)
}

fn is_error_or_torn_tail(finding: &Finding) -> bool {
    finding.severity == Severity::Error || matches!(finding.kind, FindingKind::TornTail { .. })
}

/// Turns each error or torn tail that the `previous` pass did not find into a note about a changed file. An unreadable
/// file stays an error, because it may hide others.
fn downgrade_new_errors(report: &mut PartitionReport, previous: &PartitionReport) {
    let key = |finding: &Finding| (finding.path.clone(), finding.position, finding.kind.name());
    let earlier: HashSet<_> = previous.findings.iter().map(key).collect();
    for finding in &mut report.findings {
        if is_error_or_torn_tail(finding) && !finding.is_unreadable() && !earlier.contains(&key(finding)) {
            finding.severity = Severity::Note;
            finding.kind = FindingKind::Changed(finding.kind.to_string());
        }
    }

    // Unlisted errors cannot be compared between the passes. They count only if a listed finding has persisted.
    if !report.findings.iter().any(is_error_or_torn_tail) {
        report.left_out.retain(|omitted| omitted.errors == 0);
    }
}

/// Makes one pass over the files of a partition.
fn verify_once(
    context: VerifyContext<'_>,
    dir: &LogDir,
    partition: &PartitionDir,
    offsets: &RootOffsets,
    scan: Option<&mut Scan<'_>>,
) -> Result<PartitionReport, Error> {
    if context.is_cancelled() {
        return Err(Error::Cancelled);
    }
    let mut findings = Findings::new(Some(partition.topic_partition.clone()));
    findings.is_after_crash = !dir.is_clean_shutdown() && !dir.is_held();
    let mut report = PartitionReport {
        topic_partition: partition.topic_partition.clone(),
        path: partition.path.clone(),
        log_start_offset: Offset(0),
        log_end_offset: Offset(0),
        counts: VerifyCounts::default(),
        findings: Vec::new(),
        left_out: Vec::new(),
    };

    let is_metadata = partition.path.ends_with(METADATA_LOG);
    match dir.pin(partition) {
        Ok(PinnedLog { snapshot: mut listing, mut notices, storage, .. }) => {
            let context = VerifyContext { storage: &*storage, ..context };
            if is_metadata {
                // KRaft recovers its log at every startup.
                listing.recovery = RecoveryState::default();
                let raft_files = notices.extract_if(.., |notice| is_raft_file(&notice.path));
                let raft_files: Vec<_> = raft_files.map(|notice| notice.path).collect();
                check_metadata_log(context.storage, &listing, &raft_files, &mut findings);
            }

            let files = check_names(context.storage, &partition.path, &notices, &mut findings);
            let last_snapshot = files.snapshots.last().map(|(offset, _)| *offset);
            if let Some(end) = check_log(context, dir, &listing, files, scan, &mut report, &mut findings)? {
                check_for_lost_records(dir, partition, &listing, offsets, &report, &mut findings);
                let has_final_snapshot = last_snapshot == Some(end);
                if has_final_snapshot && listing.recovery.clean_shutdown {
                    findings.downgrade_older_snapshots(end);
                }
            }
        }
        Err(error) => report_read_error(dir, partition, &error, &mut findings),
    }

    (report.findings, report.left_out) = findings.finish();
    // KRaft leaves its indexes preallocated even after a clean shutdown.
    if is_metadata {
        report.findings.retain(|finding| !matches!(finding.kind, FindingKind::Preallocated { .. }));
    }
    Ok(report)
}

/// Reports an error at the file that it names, or else at the partition.
fn report_read_error(dir: &LogDir, partition: &PartitionDir, error: &Error, findings: &mut Findings) {
    let path = match error {
        Error::Io { path, .. } | Error::NotRead { path, .. } => path,
        _ => &partition.path,
    };
    findings.push(Location::file(path), kind_of(error, dir.is_held()));
}

/// Looks for signs that the scanned log has lost records, at its end or before. `report` has the results of the scan.
fn check_for_lost_records(
    dir: &LogDir,
    partition: &PartitionDir,
    log: &LogListing,
    offsets: &RootOffsets,
    report: &PartitionReport,
    findings: &mut Findings,
) {
    let end = report.log_end_offset;
    // A `redrive-server` node that installs a Raft snapshot replaces its partitions before it updates the
    // checkpoints, and its startup completes that. Until then the two cannot be compared.
    let can_compare = !is_installing_snapshot(dir);

    let is_end_uncertain = check_uncertain_end(log, offsets, report, findings);
    // The end is confirmed if a clean shutdown has checkpointed it. Files that refer to later offsets are then more
    // likely to be wrong than the log.
    let has_later_snapshot = findings.has_later_snapshot();
    let is_end_confirmed = offsets.confirms_end(&partition.topic_partition, end, has_later_snapshot);
    if can_compare && !is_end_uncertain && !log.segments.is_empty() {
        offsets.check(dir.root(), &partition.topic_partition, end, is_end_confirmed, findings);
    }
    if is_end_confirmed {
        findings.downgrade_later_snapshots();
    }
    if !can_compare || partition.path.ends_with(METADATA_LOG) {
        return;
    }

    check_manifest(dir, partition, findings);

    // A search returns only one loss. If the end is explained, search only before it, so that an apparent loss at the
    // end cannot hide a real one.
    let is_end_explained = is_end_confirmed || is_end_uncertain;
    let search =
        if is_end_explained { dir.missing_before_end(partition) } else { dir.missing_records(partition) };
    let missing = match search {
        Ok(Some(missing)) => missing,
        // The search also reads files that the scan does not, such as the manifest.
        Err(error @ Error::Io { .. }) if !findings.has_unreadable_file() => {
            return report_read_error(dir, partition, &error, findings);
        }
        // The scan has reported the cause of any other error.
        Ok(None) | Err(_) => return,
    };
    let is_loss_explained = is_end_explained && missing.offsets.start >= end;
    if !is_loss_explained {
        findings.push_missing(missing, end);
    }
}

/// Checks the manifest of a stopped log, unless another program has removed its witness.
fn check_manifest(dir: &LogDir, partition: &PartitionDir, findings: &mut Findings) {
    let storage = &**dir.storage();
    if dir.is_held() || !file_exists(storage, &partition.path.join(MANIFEST_WITNESS)).unwrap_or(false) {
        return;
    }
    let checks_end = false;
    if let Ok(None) = Manifest::read(storage, &partition.path) {
        // A crash during the first write of a manifest leaves the same files.
        let severity = if dir.is_clean_shutdown() { Severity::Error } else { Severity::Note };
        let text = "it is missing or damaged, so a lost segment may go unnoticed; the next open records the segments that it finds";
        findings.push_as(
            severity,
            Location::file(&partition.path.join(MANIFEST)),
            FindingKind::Manifest(text.to_owned()),
        );
    } else if let Some(cause) =
        dir.examine_before_open(partition, checks_end).ok().and_then(|found| found.describe_unrecorded())
    {
        findings.push(Location::file(&partition.path), FindingKind::Manifest(cause));
    }
}

/// Returns whether the files fit two causes equally: the log ends in a compaction gap, or it has lost its end. If so,
/// replaces the findings about the end with one note.
fn check_uncertain_end(
    log: &LogListing,
    offsets: &RootOffsets,
    report: &PartitionReport,
    findings: &mut Findings,
) -> bool {
    let (Some(first), Some(last)) = (log.segments.first(), log.segments.last()) else { return false };
    let end = report.log_end_offset;
    let has_gaps = report.counts.records < end.0.abs_diff(first.base_offset.0);
    let closed_at = offsets.closed_in_gap(&log.topic_partition, end, last.base_offset, has_gaps);
    let Some(closed_at) = closed_at else { return false };
    findings.merge_uncertain_end(&log.directory, end, closed_at)
}

/// The files of a partition other than its `.log` files.
#[derive(Debug, Default)]
struct OtherFiles {
    /// Producer snapshots, in offset order.
    snapshots: Vec<(Offset, PathBuf)>,
    /// The `.swap` files that startup renames, by base offset and kind.
    swaps: BTreeMap<(Offset, SegmentFileKind), PathBuf>,
}

impl OtherFiles {
    /// The path of the index that a segment will have after startup. Compaction renames a segment's `.swap` files one
    /// at a time, so an index may still have that suffix when its log does not.
    fn index(&self, segment: &SegmentInfo, kind: SegmentFileKind) -> PathBuf {
        self.swaps.get(&(segment.base_offset, kind)).cloned().unwrap_or_else(|| beside(&segment.path, kind))
    }
}

/// Path of another file of the same segment, with the same state suffix (such as `.swap`).
fn beside(log: &Path, kind: SegmentFileKind) -> PathBuf {
    let name = log.file_name().and_then(|name| name.to_str()).and_then(SegmentFileName::parse);
    // Segment names always parse.
    name.map_or_else(
        || log.to_path_buf(),
        |name| log.with_file_name(SegmentFileName { kind, ..name }.to_string()),
    )
}

/// Reports foreign, leftover and orphaned files by their names, and returns the files that the scan of the log needs.
fn check_names(
    storage: &dyn Storage,
    directory: &Path,
    notices: &[Notice],
    findings: &mut Findings,
) -> OtherFiles {
    for Notice { path, kind } in notices {
        let kind = match kind {
            NoticeKind::Foreign if is_misleading(path) => FindingKind::MisleadingName,
            NoticeKind::Foreign => FindingKind::ForeignName,
            other => FindingKind::PassedOver(other.to_string()),
        };
        findings.push(Location::file(path), kind);
    }

    let entries = match storage.list(directory) {
        Ok(entries) => entries,
        Err(e) => {
            findings.push_io(Location::file(directory), &e);
            return OtherFiles::default();
        }
    };

    let mut files: Vec<(SegmentFileName, PathBuf)> = Vec::new();
    let mut swaps = BTreeMap::new();
    let mut first_cleaned = Offset(i64::MAX);
    for entry in entries {
        // These files are named like deleted segments, so that another program deletes them. They are not leftovers.
        if [WITNESS, OPENING_WITNESS, MANIFEST_WITNESS, UNREPLICATED]
            .iter()
            .any(|witness| entry.name == *witness)
        {
            continue;
        }
        let path = directory.join(&entry.name);
        match (entry.name.to_str().and_then(SegmentFileName::parse), entry.kind) {
            (Some(name), EntryKind::File { .. } | EntryKind::Link) => match name.state {
                SegmentFileState::Live => files.push((name, path)),
                state => {
                    findings.push(Location::file(&path).repaired_if(true), FindingKind::Leftover);
                    if state == SegmentFileState::Swap {
                        swaps.insert((name.offset, name.kind), path);
                    } else if state == SegmentFileState::Cleaned {
                        first_cleaned = first_cleaned.min(name.offset);
                    }
                }
            },
            (None, EntryKind::File { .. }) if entry.name.as_encoded_bytes().ends_with(b".tmp") => {
                findings.push(Location::file(&path), FindingKind::Leftover);
            }
            _ => {}
        }
    }

    files.cold_sort_by_key(|(name, _)| (name.offset, name.kind));
    let logs: HashSet<Offset> = files
        .iter()
        .filter(|(name, _)| name.kind == SegmentFileKind::Log)
        .map(|(name, _)| name.offset)
        .collect();
    let mut snapshots = Vec::new();
    for (name, path) in files {
        match name.kind {
            SegmentFileKind::Snapshot => snapshots.push((name.offset, path)),
            SegmentFileKind::Log => {}
            // Any other file is an index, which needs its segment.
            _ => {
                let has_segment = logs.contains(&name.offset);
                if !has_segment {
                    findings.push(Location::file(&path).repaired_if(true), FindingKind::NoSegment);
                }
            }
        }
    }

    // Startup renames only the `.swap` files below the first `.cleaned` file.
    swaps.retain(|(offset, _), _| *offset < first_cleaned);
    OtherFiles { snapshots, swaps }
}

/// Whether a foreign file has a suffix that a broker acts on.
fn is_misleading(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    [
        SegmentFileKind::Log,
        SegmentFileKind::OffsetIndex,
        SegmentFileKind::TimeIndex,
        SegmentFileKind::TransactionIndex,
        SegmentFileKind::Snapshot,
    ]
    .iter()
    .map(|kind| kind.suffix())
    .chain([".cleaned", ".swap"])
    .any(|suffix| name.ends_with(suffix.as_bytes()))
}

/// Scans the log, checks the files that refer to it, and returns the log end offset. That is `None` if a segment is
/// unreadable, because the log would then seem to lack the records that the other files know of.
fn check_log(
    context: VerifyContext<'_>,
    dir: &LogDir,
    log: &LogListing,
    mut files: OtherFiles,
    mut scan: Option<&mut Scan<'_>>,
    report: &mut PartitionReport,
    findings: &mut Findings,
) -> Result<Option<Offset>, Error> {
    let storage = context.storage;
    let epochs = check_small_files(storage, dir, log, findings);
    let originals = find_duplicates(storage, log, &mut files, findings);

    let log_start = log.log_start_offset();
    let first_base = log.segments.first().map_or(Offset(0), |first| first.base_offset);
    // A broker deletes the snapshots up to the log start offset without reading them. They are normal, because
    // retention leaves those that a clean shutdown wrote.
    files.snapshots.retain(|(offset, _)| *offset > log_start);
    // Retention and DeleteRecords trim the leader epochs before they delete segments or checkpoint the new start
    // offset. So the first epoch may show a later start than the checkpoint does.
    let first_epoch = epochs.as_ref().and_then(|epochs| epochs.entries().first());
    let latest_start = first_epoch.map_or(log_start, |first| first.start_offset.max(log_start));
    // After a clean shutdown the checkpointed start offset is exact. Consumers can read every record from there on, so
    // the transaction indexes must cover them all.
    let aborts_from = if log.recovery.clean_shutdown { log_start } else { latest_start };
    let starts = StartOffsets { epochs_from: latest_start, aborts_from };

    let new_walk = |epochs, snapshots, contents, base| {
        LogWalk::new(context, dir.is_held(), starts, epochs, snapshots, contents, base)
    };
    let contents = if log.directory.ends_with(METADATA_LOG) {
        Contents::Metadata
    } else if log.topic_partition.topic == CONSUMER_OFFSETS_TOPIC {
        Contents::groups(log.topic_partition.partition, context.group_partitions, log_start)
    } else {
        Contents::Opaque
    };
    let snapshots = Snapshots::new(storage, std::mem::take(&mut files.snapshots), first_base, latest_start);
    let mut walk = new_walk(epochs.clone(), snapshots, contents, first_base);

    let mut missing_indexes = [0_u64; INDEX_KINDS.len()];
    for number in 0..log.segments.len() {
        let (mut segment, indexes, presence) = open_segment(storage, log, number, &files, findings);
        segment.is_duplicate = number > 0 && originals.contains(&(number - 1));
        for (count, presence) in missing_indexes.iter_mut().zip(presence) {
            if presence == Presence::Missing {
                *count += 1;
            }
        }
        let (offset_entries, time_entries) = indexes.entries();
        walk.counts.index_entries += offset_entries;
        walk.counts.time_index_entries += time_entries;

        if originals.contains(&number) {
            // The next segment duplicates this one, and the batches must count only once. So a separate walk checks
            // this segment's indexes, without the leader epochs, producer snapshots or record contents.
            let base = segment.base_offset;
            let no_epochs = None;
            let no_snapshots = Snapshots::new(storage, Vec::new(), base, latest_start.max(base));
            let mut separate_walk = new_walk(no_epochs, no_snapshots, Contents::Opaque, base);
            separate_walk.walk_segment(&segment, indexes, None, findings)?;
        } else {
            walk.walk_segment(&segment, indexes, scan.as_deref_mut(), findings)?;
        }
    }
    for (count, kind) in missing_indexes.into_iter().zip(INDEX_KINDS) {
        if count > 0 {
            let location = Location::file(&log.directory).repaired_if(true);
            findings.push(location, FindingKind::MissingIndexes { count, suffix: kind.suffix() });
        }
    }

    let has_unread_batches = walk.has_unread_batches();
    let (end, counts) = walk.finish(&log.directory, findings);
    report.log_start_offset = log_start;
    report.log_end_offset = end;
    report.counts = counts;
    if has_unread_batches {
        return Ok(None);
    }

    check_end(log, epochs.as_ref(), end, findings);
    Ok(Some(end))
}

/// Checks the topic id and the leader epochs. Returns the epochs with which a broker would start, or `None` if there
/// are none to check the batches against.
fn check_small_files(
    storage: &dyn Storage,
    dir: &LogDir,
    log: &LogListing,
    findings: &mut Findings,
) -> Option<LeaderEpochFileCache> {
    let epochs = leader_epochs(storage, &log.directory, findings);
    let metadata = log.directory.join(PARTITION_METADATA);
    if let Some(bytes) = findings.optional_file(&metadata, read_small(storage, &metadata, METADATA_BYTES_MAX))
        && let Err(fault) = PartitionMetadata::parse(&bytes)
    {
        findings.push(Location::file(&metadata), FindingKind::Identity(fault));
    }

    // Only a KRaft broker is known to write both `partition.metadata` and the leader epoch checkpoint.
    let is_kraft = dir.meta_properties().is_some_and(|meta| meta.version == 1)
        || storage.resolve(&dir.root().join(METADATA_LOG)).is_ok();
    let is_absent =
        |path: &Path| storage.resolve(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    if is_kraft && !log.directory.ends_with(METADATA_LOG) && log.bytes() > 0 && is_absent(&metadata) {
        findings.push(Location::file(&metadata), FindingKind::MissingFile);
    }

    // Without the checkpoint a broker starts with no epochs, and adds only those of the segments that it recovers. If
    // no segment has an index, it recovers them all, and so gets every epoch back.
    let is_rebuilt = log.segments.iter().all(|segment| !segment.has_index);
    if is_kraft && !is_rebuilt && is_absent(&log.directory.join(LEADER_EPOCHS)) {
        return Some(LeaderEpochFileCache::default());
    }
    epochs
}

/// Reports each segment that duplicates the previous one, and returns the numbers of those originals.
fn find_duplicates(
    storage: &dyn Storage,
    log: &LogListing,
    files: &mut OtherFiles,
    findings: &mut Findings,
) -> Vec<usize> {
    let mut originals = Vec::new();
    for (number, pair) in log.segments.windows(2).enumerate() {
        let [original, copy] = pair else { unreachable!("a window has two segments") };
        if is_duplicate(storage, original, copy) {
            originals.push(number);
            let kind = FindingKind::DuplicateSegment { original: original.path.clone() };
            findings.push(Location::file(&copy.path), kind);
            // When a broker recovers the copy, it writes a snapshot with the copy's base offset. That snapshot has the
            // state before the copy's first batch, so check it at the original's base offset.
            for (offset, _) in files.snapshots.iter_mut().filter(|(offset, _)| *offset == copy.base_offset) {
                *offset = original.base_offset;
            }
        }
    }
    originals
}

/// Works out how a startup would treat a segment, and reads its indexes. Also says which of the [`INDEX_KINDS`] exist.
fn open_segment(
    storage: &dyn Storage,
    log: &LogListing,
    number: usize,
    files: &OtherFiles,
    findings: &mut Findings,
) -> (SegmentFacts, Indexes, [Presence; 2]) {
    let info = &log.segments[number];
    let next_base = log.segments.get(number + 1).map(|next| next.base_offset);
    let is_clean = log.recovery.clean_shutdown;
    // A broker recovers from offset 0 if the recovery point is absent or unreadable.
    let recovery_point = log.recovery.recovery_point.as_broker();
    let is_recovered_at_start = !is_clean && next_base.is_none_or(|next| next > recovery_point);

    let [offset_path, time_path] = INDEX_KINDS.map(|kind| files.index(info, kind));
    let (indexes, presence) =
        Indexes::read(storage, (&offset_path, &time_path), info.base_offset, is_recovered_at_start, findings);
    let [offset_index, _] = presence;

    let segment = SegmentFacts {
        path: info.path.clone(),
        transaction_index: files.index(info, SegmentFileKind::TransactionIndex),
        base_offset: info.base_offset,
        len: info.len,
        is_last: next_base.is_none(),
        is_recovered_at_start,
        has_offset_index: offset_index == Presence::Present,
        is_clean,
        flushed_below: match log.recovery.recovery_point {
            // Without a usable recovery point, no torn tail is tolerated.
            RecoveryPoint::Unreadable => Offset(i64::MAX),
            _ => recovery_point,
        },
        is_duplicate: false,
    };
    (segment, indexes, presence)
}

/// Checks that neither the log start offset nor a leader epoch is after the log's `end`.
fn check_end(log: &LogListing, epochs: Option<&LeaderEpochFileCache>, end: Offset, findings: &mut Findings) {
    if let Some(start) = log.log_start_checkpoint
        && start > end
        && !log.segments.is_empty()
    {
        let location = Location { offset: Some(end), ..Location::file(&log.directory) };
        findings.push(location, FindingKind::EndsBelowLogStart { end, start });
    }

    let beyond = epochs.iter().flat_map(|epochs| epochs.entries()).filter(|entry| entry.start_offset > end);
    for entry in beyond {
        let epoch = entry.epoch;
        let found = entry.start_offset;
        let path = log.directory.join(LEADER_EPOCHS);
        let location = Location { offset: Some(found), ..Location::file(&path).repaired_if(true) };
        findings.push(location, FindingKind::EpochBeyondLog { epoch, found, end });
    }
}

fn leader_epochs(
    storage: &dyn Storage,
    directory: &Path,
    findings: &mut Findings,
) -> Option<LeaderEpochFileCache> {
    let path = directory.join(LEADER_EPOCHS);
    let bytes = findings.optional_file(&path, read_small(storage, &path, LEADER_EPOCHS_BYTES_MAX))?;
    match LeaderEpochCheckpoint::parse(&bytes) {
        Ok(checkpoint) => {
            if checkpoint.dropped > 0 {
                let kind = FindingKind::EpochsNotRising { dropped: checkpoint.dropped };
                findings.push(Location::file(&path), kind);
            }
            Some(LeaderEpochFileCache::from_checkpoint(checkpoint))
        }
        Err(fault) => {
            findings.push(Location::file(&path), FindingKind::Checkpoint(fault));
            None
        }
    }
}
