//! Predicts from the findings of `verify` whether a broker will start with all its data.
//!
//! Each finding has an outcome of its own, and the worst one decides. A latent finding is a note about a file that does
//! no harm now, but can cause wrong answers after a truncation or a crash.

use std::fs;

use redrive::internals::verify::{
    CrossCheck, Finding, FindingKind as Kind, InconsistencyKind, PartitionReport, Severity, VerifyReport,
};
use redrive::log::SegmentInfo;
use redrive::log_dir::{LogDir, PartitionDir};

use super::checks::{Check, is_skipped, other_writer};
use crate::diagnosis::facts::METADATA_TOPIC;

const OFFSET_INDEX_ENTRY_BYTES: u64 = 8;

/// The outcome of a broker startup on the inputs, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Startup {
    Ok,
    Unknown,
    NeedsRepair,
    LosesData,
    Fails,
}

/// An outcome, with the sentence that states it.
#[derive(Debug)]
pub(super) struct Prediction {
    pub(super) startup: Startup,
    pub(super) sentence: String,
}

impl Startup {
    /// The outcome of a startup if this were the only finding.
    pub(super) fn after(finding: &Finding, dirs: &[LogDir]) -> Self {
        // A skipped file has no outcome. It makes a required check incomplete instead.
        if is_skipped(finding) {
            return Self::Ok;
        }
        if finding.is_latent() {
            return Self::NeedsRepair;
        }
        if finding.severity == Severity::Note || finding.is_repaired_at_start {
            return Self::Ok;
        }
        if finding.stops_startup() || fails_log_load(finding, dirs) {
            return Self::Fails;
        }
        if is_log_damaged(finding) {
            return if is_metadata(finding) { Self::Fails } else { Self::LosesData };
        }

        match finding.kind {
            Kind::MissingFile
            | Kind::GroupLoad(_)
            | Kind::CoordinatorLogStart(_)
            | Kind::MissingMetadataLog(_) => Self::LosesData,
            // This concerns a consumer, and the broker has all its data.
            Kind::CommitBeyondLog { .. } => Self::Ok,
            _ => Self::NeedsRepair,
        }
    }
}

impl Prediction {
    /// Takes the worst outcome of all findings. It says that a broker will start only if every required check ran.
    pub(super) fn new(
        files: &VerifyReport,
        transactions: Option<&CrossCheck>,
        dirs: &[LogDir],
        checks: &[Check],
    ) -> Self {
        let mut inconsistencies = transactions.iter().flat_map(|check| &check.findings);
        let has_misplaced_id =
            inconsistencies.any(|one| matches!(one.kind, InconsistencyKind::MisplacedId { .. }));
        let cross_check_outcome = if has_misplaced_id { Startup::NeedsRepair } else { Startup::Ok };
        let file_outcomes = files.all_findings().map(|finding| Startup::after(finding, dirs));
        let worst = file_outcomes.fold(cross_check_outcome, Startup::max);

        // Without errors, `NeedsRepair` can only come from latent findings.
        let has_errors = has_misplaced_id || files.errors() > 0;
        let unchecked_reason =
            checks.iter().filter(|check| check.required).find_map(|check| check.reason.clone());
        let doubt = match worst {
            // The errors may be false. For example, two replicas are duplicates unless their node ids can be read.
            _ if worst > Startup::Unknown && files.has_unreadable_file() => {
                Some("some files cannot be read".to_owned())
            }
            // A check that did not run cannot make these outcomes better.
            Startup::Fails | Startup::LosesData => None,
            // The errors need repair whatever else was not checked, unless the directory is not a broker's at all.
            Startup::NeedsRepair if has_errors => dirs.iter().find_map(other_writer),
            // A good outcome needs every required check.
            Startup::Ok | Startup::Unknown | Startup::NeedsRepair => unchecked_reason.clone(),
        };
        if let Some(why) = doubt {
            let sentence = format!("cannot tell whether a broker will start with all its data: {why}");
            return Self { startup: Startup::Unknown, sentence };
        }

        let fails_group_load = files.all_findings().any(|finding| matches!(finding.kind, Kind::GroupLoad(_)));
        let lacks_metadata =
            files.all_findings().any(|finding| matches!(finding.kind, Kind::MissingMetadataLog(_)));
        let mut losses =
            files.all_findings().filter(|finding| Startup::after(finding, dirs) == Startup::LosesData);
        let is_only_retention = losses.all(|finding| matches!(finding.kind, Kind::CoordinatorLogStart(_)));
        let sentence = match worst {
            Startup::Fails => "a broker is likely to fail at startup",
            Startup::LosesData if lacks_metadata => {
                "a broker will start without its topics, and rename every partition to -stray"
            }
            Startup::LosesData if fails_group_load => {
                "a broker will not serve all its data: the group coordinator cannot load a partition"
            }
            Startup::LosesData if is_only_retention => {
                "a broker may not have all its data: retention has deleted the start of a coordinator's log"
            }
            Startup::LosesData => "a broker will not have all its data: records are corrupt or missing",
            Startup::NeedsRepair if !has_errors => {
                "a broker will start and serve its records, but may answer wrongly after a truncation or a crash \
                 until the noted files are repaired"
            }
            Startup::NeedsRepair if unchecked_reason.is_some() => {
                "a broker may answer wrongly until the errors are repaired"
            }
            Startup::NeedsRepair => {
                "a broker will start, but may answer wrongly until the errors are repaired"
            }
            _ if files.all_findings().any(|finding| matches!(finding.kind, Kind::CommitBeyondLog { .. })) => {
                "a broker will start, but a group will skip new records unless you move its offset back"
            }
            _ if dirs.iter().all(LogDir::is_clean_shutdown) => "a broker will start with all its data",
            // A power failure can lose unflushed records without a trace.
            _ => "a broker will start with all the data that reached the disk",
        };
        Self { startup: worst, sentence: sentence.to_owned() }
    }
}

/// Whether a finding is in the metadata log, which KRaft recovers at every startup.
pub(super) fn is_metadata(finding: &Finding) -> bool {
    finding.topic_partition.as_ref().is_some_and(|name| name.topic == METADATA_TOPIC)
}

/// Whether an error makes a broker fail while it loads the log, because the load reads the corrupt bytes.
fn fails_log_load(error: &Finding, dirs: &[LogDir]) -> bool {
    match error.kind {
        // A batch whose offset is below its segment's base offset. Recovery can neither index such a batch nor split it
        // off. After a clean shutdown, a broker recovers only segments that have no offset index.
        Kind::BelowBase { .. } => {
            let Some(FindingSegment { dir, segment, .. }) = segment_of(error, dirs) else { return false };
            !dir.is_clean_shutdown() || !segment.has_index
        }
        // An index entry that points to no batch. A broker finds the log end offset by reading on from the last entry
        // of the last segment's index, so only that entry matters.
        Kind::IndexEntryFalse { found: None, .. } => {
            let Some(FindingSegment { is_last, .. }) = segment_of(error, dirs) else { return false };
            let entry_end = error.position.map(|position| position + OFFSET_INDEX_ENTRY_BYTES);
            is_last && entry_end == fs::metadata(&error.path).ok().map(|index| index.len())
        }
        _ => false,
    }
}

/// The segment that a finding's file belongs to.
struct FindingSegment<'a> {
    dir: &'a LogDir,
    segment: SegmentInfo,
    /// Whether it is the last segment of its log.
    is_last: bool,
}

fn segment_of<'a>(finding: &Finding, dirs: &'a [LogDir]) -> Option<FindingSegment<'a>> {
    let contains_file = |partition: &&PartitionDir| finding.path.parent() == Some(&partition.path);
    let (dir, partition) =
        dirs.iter().find_map(|dir| Some((dir, dir.partitions().iter().find(contains_file)?)))?;
    let (listing, _notices) = dir.listing(partition).ok()?;

    let mut segments = listing.segments;
    let number = segments.iter().position(|segment| segment.path == finding.path.with_extension("log"))?;
    let is_last = number + 1 == segments.len();
    Some(FindingSegment { dir, segment: segments.swap_remove(number), is_last })
}

/// Whether the records themselves are corrupt or missing, as opposed to a file that is derived from them.
pub(super) fn is_log_damaged(finding: &Finding) -> bool {
    match finding.kind {
        Kind::Frame(_)
        | Kind::Crc(_)
        | Kind::HeaderField { .. }
        | Kind::OffsetGoesBack { .. }
        | Kind::BelowBase { .. }
        | Kind::OutOfReach { .. }
        | Kind::RecordBeyondBatch { .. }
        | Kind::Records(_)
        | Kind::Record(_)
        | Kind::Control(_)
        | Kind::PayloadOfNoRecords { .. }
        | Kind::SegmentTooLarge { .. }
        | Kind::EndsBelowLogStart { .. }
        | Kind::EpochGoesBack { .. }
        | Kind::Producer(_)
        | Kind::MissingRecords { .. } => true,
        Kind::ReplicaDiverges(_) | Kind::CheckpointBeyondLog { .. } => finding.severity == Severity::Error,
        Kind::SnapshotBeyondLog { .. } | Kind::EpochBeyondLog { .. } => !finding.is_repaired_at_start,
        _ => false,
    }
}

pub(super) fn partition_dir(report: &PartitionReport) -> PartitionDir {
    PartitionDir { topic_partition: report.topic_partition.clone(), path: report.path.clone() }
}
