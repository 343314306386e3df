//! The overall answer: will a broker start with all its data?

use std::collections::BTreeSet;

use redrive::inspect::verify::{Finding, FindingKind as Kind, Severity, VerifyReport};
use redrive::inspect::{Assignments, Origin};
use redrive::log_dir::LogDir;

use super::inputs::{Inputs, node_id};
use crate::input::load::shown_path;

pub(super) const METADATA_TOPIC: &str = "__cluster_metadata";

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

impl Startup {
    fn after(finding: &Finding) -> Self {
        let is_metadata = finding.topic_partition.as_ref().is_some_and(|name| name.topic == METADATA_TOPIC);
        match finding.kind {
            Kind::NotChecked(_) | Kind::Unreadable(_) | Kind::Changed(_) => Self::Unknown,
            _ if finding.severity == Severity::Note || finding.is_repaired_at_start => Self::Ok,
            Kind::MissingFile if finding.topic_partition.is_some() => Self::LosesData,
            Kind::ForeignName
            | Kind::MisleadingName
            | Kind::Identity(_)
            | Kind::MissingFile
            | Kind::Checkpoint(_)
            | Kind::DuplicatePartition { .. }
            | Kind::LongerThanData { .. }
            | Kind::SegmentTooLarge { .. }
            | Kind::TransactionIndexVersion(_)
            | Kind::Producer(_) => Self::Fails,
            _ if is_log_damaged(finding) && is_metadata => Self::Fails,
            _ if is_log_damaged(finding) => Self::LosesData,
            _ => Self::NeedsRepair,
        }
    }

    /// The worst outcome of all findings, with a sentence that states it.
    pub(super) fn of(files: &VerifyReport, inputs: &Inputs, is_filtered: bool) -> (Self, String) {
        let worst = files.all_findings().map(Self::after).max().unwrap_or(Self::Ok);
        let doubt = match worst {
            Self::Fails | Self::LosesData => None,
            Self::NeedsRepair => inputs.dirs.iter().find_map(other_writer),
            Self::Unknown => Some("some files or batches were not checked".to_owned()),
            Self::Ok => doubt(files, inputs, is_filtered),
        };
        if let Some(why) = doubt {
            return (
                Self::Unknown,
                format!("cannot tell whether a broker will start with all its data: {why}"),
            );
        }
        let sentence = match worst {
            Self::Fails => "a broker is likely to fail at startup",
            Self::LosesData => "a broker will not have all its data: records are corrupt or missing",
            Self::NeedsRepair => "a broker will start, but may answer wrongly until the errors are repaired",
            _ if inputs.dirs.iter().all(LogDir::is_clean_shutdown) => "a broker will start with all its data",
            // A power failure can lose unflushed records without a trace.
            _ => "a broker will start with all the data that reached the disk",
        };
        (worst, sentence.to_owned())
    }
}

/// Why files without errors do not prove that a broker will start with all its data.
fn doubt(files: &VerifyReport, inputs: &Inputs, is_filtered: bool) -> Option<String> {
    let dirs = &inputs.dirs;
    if let Some(why) = dirs.iter().find_map(other_writer) {
        return Some(why);
    }
    if is_filtered || dirs.iter().any(LogDir::is_single_partition) {
        return Some("only some partitions were checked".to_owned());
    }
    if let Some(dir) = dirs.iter().find(|dir| dir.meta_properties().is_none()) {
        return Some(format!("{} has no meta.properties, which a broker needs", shown_path(dir.root())));
    }
    let mut absent = dirs.iter().flat_map(LogDir::absent_partitions);
    if let Some((name, _)) = absent.next() {
        return Some(format!(
            "checkpointed partitions are absent ({} in total, such as {name})",
            absent.count() + 1
        ));
    }
    let is_beyond_log = |finding: &&Finding| {
        matches!(
            finding.kind,
            Kind::SnapshotBeyondLog { .. } | Kind::EpochBeyondLog { .. } | Kind::IndexBeyondLog { .. }
        )
    };
    if let Some(name) =
        files.all_findings().find(is_beyond_log).and_then(|finding| finding.topic_partition.as_ref())
    {
        return Some(format!("the last records of {name} were lost in a crash, or were being truncated"));
    }
    let brokers: BTreeSet<_> = dirs.iter().filter_map(node_id).collect();
    brokers.into_iter().find_map(|broker| assignment_mismatch(inputs, broker))
}

fn other_writer(dir: &LogDir) -> Option<String> {
    let root = shown_path(dir.root());
    let writer = match Origin::of(dir) {
        Origin::Broker => return None,
        Origin::Mirror => return Some(format!("{root} is a mirror, not a broker's log directory")),
        Origin::Server => "redrive-server",
        _ => "a redrive Store",
    };
    Some(format!(
        "{writer} has written to {root}; Kafka renames partitions that it did not create to -stray, and its \
         transaction markers can be fenced, which leaves commits unreadable"
    ))
}

/// Compares a broker's partitions with those that the cluster metadata assigns to it.
fn assignment_mismatch(inputs: &Inputs, broker: i32) -> Option<String> {
    let Some(assignments) = inputs.assignments_of(broker) else {
        return Some(format!(
            "topic ids and assignments were not checked without {METADATA_TOPIC}-0 of broker {broker}"
        ));
    };
    let (mut absent, mut stray) = (BTreeSet::from_iter(assignments.hosted_by(broker)), Vec::new());
    for dir in inputs.dirs.iter().filter(|dir| node_id(dir) == Some(broker)) {
        for partition in dir.partitions() {
            let name = &partition.topic_partition;
            let is_assigned =
                |id| assignments.replicas(id, name.partition).is_some_and(|all| all.contains(&broker));
            // Only an empty partition may lack its topic id without an error.
            if !(absent.remove(name) && Assignments::topic_id(dir, partition).is_none_or(is_assigned)) {
                stray.push(name);
            }
        }
    }
    if let Some(name) = stray.first() {
        return Some(format!(
            "broker {broker} will rename partitions that are not assigned to it to -stray ({} in total, such as {name})",
            stray.len()
        ));
    }
    let name = absent.first()?;
    Some(format!(
        "partitions assigned to broker {broker} are absent ({} in total, such as {name}); pass all of its log.dirs",
        absent.len()
    ))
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
        | Kind::CheckpointBeyondLog { .. }
        | Kind::MissingRecords { .. } => true,
        Kind::ReplicaDiverges(_) => finding.severity == Severity::Error,
        Kind::SnapshotBeyondLog { .. } | Kind::EpochBeyondLog { .. } => !finding.is_repaired_at_start,
        _ => false,
    }
}
