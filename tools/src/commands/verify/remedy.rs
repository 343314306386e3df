//! The remedy for each error, and the overall answer: will a broker start with all its data?

use std::path::Path;

use redrive::inspect::verify::{Finding, FindingKind as Kind, Severity, VerifyReport};
use redrive::log_dir::LogDir;

use crate::commands::find_hanging::Step;
use crate::output::console::shell_word;
use crate::output::shell::CommandLine;

const METADATA_TOPIC: &str = "__cluster_metadata";

/// What to expect of a broker that starts on the inputs, from best to worst.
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
    pub(super) fn after(finding: &Finding) -> Self {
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
    pub(super) fn of(files: &VerifyReport, dirs: &[LogDir], is_filtered: bool) -> (Self, String) {
        let worst = files.all_findings().map(Self::after).max().unwrap_or(Self::Ok);
        let unknown = |why: &str| {
            (Self::Unknown, format!("cannot tell whether a broker will start with all its data: {why}"))
        };
        let sentence = match worst {
            Self::Fails => "a broker is likely to fail at startup",
            Self::LosesData => "a broker will not have all its data: records are corrupt or missing",
            Self::NeedsRepair => "a broker will start, but may answer wrongly until the errors are repaired",
            Self::Unknown => return unknown("some files or batches were not checked"),
            Self::Ok if is_filtered || dirs.iter().any(LogDir::is_single_partition) => {
                return unknown("only some partitions were checked");
            }
            Self::Ok => {
                if let Some(dir) = dirs.iter().find(|dir| dir.meta_properties().is_none()) {
                    return unknown(&format!(
                        "{} has no meta.properties, which a broker needs",
                        dir.root().display()
                    ));
                }
                let mut absent = dirs.iter().flat_map(LogDir::absent_partitions);
                if let Some((name, _)) = absent.next() {
                    return unknown(&format!(
                        "checkpointed partitions are absent ({} in total, such as {name})",
                        absent.count() + 1
                    ));
                }
                "a broker will start with all its data"
            }
        };
        (worst, sentence.to_owned())
    }
}

/// Whether the records themselves are corrupt or missing, as opposed to a file that is derived from them.
fn is_log_damaged(finding: &Finding) -> bool {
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
        | Kind::MissingRecords { .. }
        | Kind::ReplicaDiverges(_) => true,
        Kind::SnapshotBeyondLog { .. } | Kind::EpochBeyondLog { .. } => !finding.is_repaired_at_start,
        _ => false,
    }
}

pub(super) fn remedy(finding: &Finding, files: &VerifyReport, dirs: &[LogDir]) -> Vec<Step> {
    if finding.severity == Severity::Note || finding.is_repaired_at_start {
        return Vec::new();
    }
    let (path, name) = (&finding.path, finding.topic_partition.as_ref());
    let roots = dirs.iter().map(LogDir::root).filter(|root| path.starts_with(root));
    let Some(root) = roots.max() else { return Vec::new() };
    let first = files.partitions.partition_point(|report| Some(&report.topic_partition) < name);
    let mut replicas =
        files.partitions[first..].iter().take_while(|report| Some(&report.topic_partition) == name);
    let report = replicas.find(|report| report.path.parent() == Some(root));
    let word = |path: &Path| shell_word(path.as_os_str());
    // A directory that stays inside the log directory would stop the broker.
    let move_out =
        |path| format!("mv {} \"$(mktemp -d -p {})\"", word(path), word(root.parent().unwrap_or(root)));
    let offline =
        |action: &str, command: String| Step::run(format!("with the broker stopped, {action}"), command);
    let topics = |topic: &str| {
        format!(
            "kafka-topics.sh --bootstrap-server HOST:PORT --describe --topic {}",
            shell_word(topic.as_ref())
        )
    };
    let dump = || CommandLine::new("dump").path(path);
    match (&finding.kind, report) {
        (Kind::Unreadable(_), _) => {
            vec![Step::run("check the permissions and the disk", format!("ls -ld {}", word(path)))]
        }
        (Kind::ForeignName | Kind::MisleadingName, _) => {
            vec![Step::run("move it out of the log directory", move_out(path))]
        }
        (Kind::DuplicatePartition { other }, _) => vec![Step::run(
            "if they belong to different brokers, include each meta.properties; otherwise compare them and move the stale one out of the log directory",
            format!("ls -l {} {}", word(path), word(other)),
        )],
        (Kind::MaxTimestamp { .. }, _) => {
            vec![Step::run("only lookups by time and retention are affected; identify the producer", dump())]
        }
        (Kind::Identity(_) | Kind::MissingFile, None) => vec![offline(
            "restore it from a backup, or rewrite it with the node.id of server.properties, the cluster.id of another node and the directory id in the broker's earlier log lines (directories=[…]); with a new directory id, partitions that have no other replica can stay leaderless",
            format!(
                "printf 'version=1\\nnode.id=%s\\ncluster.id=%s\\n%s\\n' \"${{NODE_ID:?}}\" \"${{CLUSTER_ID:?}}\" \"${{DIRECTORY_ID:+directory.id=$DIRECTORY_ID}}\" > {}",
                word(path)
            ),
        )],
        (Kind::Identity(_) | Kind::MissingFile, Some(report))
            if report.topic_partition.topic != METADATA_TOPIC =>
        {
            vec![
                Step::run(
                    "set TOPIC_ID from another partition.metadata of the topic, or from the cluster",
                    topics(&report.topic_partition.topic),
                ),
                offline(
                    "rewrite the file",
                    format!("printf 'version: 0\\ntopic_id: %s' \"${{TOPIC_ID:?}}\" > {}", word(path)),
                ),
            ]
        }
        (Kind::Checkpoint(_), None) if path.ends_with("log-start-offset-checkpoint") => {
            vec![offline("move it away (records removed by DeleteRecords may reappear)", move_out(path))]
        }
        (Kind::Checkpoint(_), None) => {
            vec![offline("move it away; the broker writes a new one", move_out(path))]
        }
        (_, None) => {
            vec![Step::new("restore the partition from a backup, or let the broker fetch it from the leader")]
        }
        (_, Some(report)) if report.topic_partition.topic == METADATA_TOPIC => vec![offline(
            "and only if this node is not a controller, move the metadata log away so that it is fetched again",
            move_out(&report.path),
        )],
        // Rebuilding an index runs log recovery, which would truncate the segment at the corrupt batch.
        (_, Some(report)) if report.findings.iter().any(is_log_damaged) => vec![
            Step::run(
                "confirm that another broker leads the partition; without one, restore it from a backup",
                topics(&report.topic_partition.topic),
            ),
            offline("move this replica away so that it is fetched again", move_out(&report.path)),
        ],
        // After a clean shutdown, a broker recovers only segments that have no offset index.
        (Kind::EpochMismatch { .. } | Kind::EpochsNotRising { .. } | Kind::Checkpoint(_), Some(report)) => {
            vec![offline(
                "make it rebuild the epoch history from all segments (for a tiered topic, replace the replica instead)",
                format!("rm -f {0}/*.index {0}/leader-epoch-checkpoint", word(&report.path)),
            )]
        }
        (_, Some(report)) if path.extension().is_some_and(|suffix| suffix == "snapshot") => {
            vec![offline(
                "make it rebuild producer state from all segments",
                format!("rm -f {}/*.index {}", word(&report.path), word(path)),
            )]
        }
        _ => vec![offline(
            "make it recover this segment and rebuild its indexes",
            format!("rm -f {}", word(&path.with_extension("index"))),
        )],
    }
}
