//! The result of `verify`, with file findings and cross-check findings in one form.
//!
//! A file finding is about the files of one log or directory. The cross-check compares the transaction log with the
//! transactions in the data partitions.

use std::path::Path;

use redrive::internals::inspect::Decision;
use redrive::internals::verify::{
    CrossCheck, Finding, FindingKind, Inconsistency, InconsistencyKind, LeftOut, Severity, VerifyReport,
};
use redrive::types::TopicPartition;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::checks::Check;
use super::fields::fields;
use super::order::Urgency;
use super::remedy::{hanging_remedy, next_offset, remedy};
use super::startup::{Prediction, Startup};
use crate::diagnosis::facts::Directories;
use crate::diagnosis::hanging::{reason, shown_id, state_of};
use crate::diagnosis::step::Step;
use crate::output::json::path_text;
use crate::output::row::Id;
use crate::output::shell::CommandLine;
use crate::output::text::{count, cut};

/// A longer list of partitions is truncated in a message.
const PARTITION_LIST_CHARS_MAX: usize = 100;

#[derive(Debug)]
pub(super) struct Report {
    pub(super) inputs: Directories,
    pub(super) checks: Vec<Check>,
    pub(super) prediction: Prediction,
    pub(super) files: VerifyReport,
    /// The cross-check, or why it was skipped.
    pub(super) transactions: Result<CrossCheck, &'static str>,
    /// Every row needs this, so the findings are searched for it only once.
    pub(super) has_unreadable_file: bool,
    /// Whether a crash may have left records [unapplied](crate::input::journal).
    pub(super) may_lack_records: bool,
    /// Whether the partition count of `__transaction_state` was given.
    pub(super) has_partition_count: bool,
}

/// A finding ready for output.
#[derive(Debug, Serialize)]
pub(super) struct Row<'a> {
    pub(super) kind: &'static str,
    #[serde(serialize_with = "severity_name")]
    pub(super) severity: Severity,
    #[serde(skip)]
    pub(super) urgency: Urgency,
    #[serde(serialize_with = "lossy_path")]
    pub(super) path: &'a Path,
    topic: Option<&'a str>,
    partition: Option<i32>,
    pub(super) offset: Option<i64>,
    pub(super) position: Option<u64>,
    #[serde(rename = "repairedAtStart")]
    pub(super) is_repaired_at_start: bool,
    pub(super) remedy: Vec<Step>,
    pub(super) message: String,
    /// A JSON object with the fields of this kind.
    #[serde(flatten)]
    fields: Value,
    /// The transactional id that the finding is about.
    #[serde(flatten)]
    id: Option<Id<'a>>,
}

fn severity_name<S: Serializer>(severity: &Severity, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(severity.name())
}

fn lossy_path<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&path_text(path.as_os_str()))
}

/// The parts of a `Row` that depend on the kind of a cross-check finding.
struct Description<'a> {
    kind: &'static str,
    transactional_id: Option<&'a Vec<u8>>,
    message: String,
    fields: Value,
}

impl Report {
    pub(super) fn errors(&self) -> u64 {
        self.files.errors() + self.transactions.as_ref().map_or(0, |check| check.count(Severity::Error))
    }

    pub(super) fn notes(&self) -> u64 {
        self.files.notes() + self.transactions.as_ref().map_or(0, |check| check.count(Severity::Note))
    }

    /// Whether a limit or a missing codec kept some records from being checked, some may be lost or unapplied, or a
    /// file has an unknown version.
    pub(super) fn has_unchecked_records(&self) -> bool {
        self.may_lack_records
            || self.files.all_findings().any(|finding| {
                matches!(
                    finding.kind,
                    FindingKind::NotChecked(_)
                        | FindingKind::UnknownVersion(_)
                        | FindingKind::UncertainEnd { .. }
                )
            })
    }

    /// The rows of `findings`, followed by those of the cross-check.
    pub(super) fn rows<'a>(
        &'a self,
        findings: impl Iterator<Item = &'a Finding>,
    ) -> impl Iterator<Item = Row<'a>> {
        let cross = self.transactions.iter().flat_map(|check| &check.findings);
        findings.map(|finding| self.file_row(finding)).chain(cross.map(|finding| self.cross_row(finding)))
    }

    /// The counts of findings that are not listed: those in `counts`, followed by those of the cross-check.
    pub(super) fn left_out<'a>(
        &'a self,
        counts: impl Iterator<Item = &'a LeftOut>,
    ) -> impl Iterator<Item = &'a LeftOut> {
        counts.chain(self.transactions.iter().flat_map(|check| &check.left_out))
    }

    pub(super) fn file_row<'a>(&self, finding: &'a Finding) -> Row<'a> {
        let &Finding { severity, ref path, offset, position, is_repaired_at_start, ref kind, .. } = finding;
        let topic_partition = finding.topic_partition.as_ref();
        let mut message = kind.to_string();
        let mut fields = fields(kind);
        if let Some(next) = next_offset(finding) {
            message += &format!("; the next readable offset is {next}");
            fields["nextOffset"] = json!(next.0);
        }
        let steps = remedy(finding, &self.files, &self.inputs);
        Row {
            kind: kind.name(),
            severity,
            urgency: Urgency::of(finding, Startup::after(finding, &self.inputs.dirs)),
            path,
            topic: topic_partition.map(|name| &*name.topic),
            partition: topic_partition.map(|name| name.partition),
            offset: offset.map(|offset| offset.0),
            position,
            is_repaired_at_start,
            message,
            fields,
            id: None,
            remedy: if finding.is_unreadable() { steps } else { self.unless_in_doubt(steps) },
        }
    }

    /// Withholds a repair while any file is unreadable. That file may explain the finding, or have damage that makes the
    /// repair lose records.
    fn unless_in_doubt(&self, steps: Vec<Step>) -> Vec<Step> {
        if steps.is_empty() || !self.has_unreadable_file {
            return steps;
        }
        vec![Step::new("repair nothing yet; verify again once every file can be read")]
    }

    fn describe<'a>(&self, finding: &'a Inconsistency) -> Description<'a> {
        match &finding.kind {
            InconsistencyKind::Hanging(open) => {
                let id = open.transaction.producer_id.0;
                let epoch = open.transaction.producer_epoch;
                Description {
                    kind: "hanging-transaction",
                    transactional_id: open.owner.as_ref().map(|owner| &owner.id),
                    message: format!(
                        "no coordinator will complete the transaction of producer {id} epoch {epoch}: {}",
                        reason(open)
                    ),
                    fields: json!({ "producerId": id, "producerEpoch": epoch, "startOffset": open.transaction.first_offset.0 }),
                }
            }
            InconsistencyKind::MarkerWithoutTransaction { producer_id: id, producer_epoch: epoch, owner } => {
                let why = match owner {
                    Some(owner) => {
                        &format!("{}, with epoch {}", state_of(owner), owner.metadata.producer_epoch)
                    }
                    None if finding.severity == Severity::Error => {
                        "no transactional id has ever had that producer id"
                    }
                    None => {
                        "its transactional id expired and was compacted away, or is not in these directories"
                    }
                };
                Description {
                    kind: "marker-without-transaction",
                    transactional_id: owner.as_ref().map(|owner| &owner.id),
                    message: format!(
                        "a marker of producer {id} epoch {epoch} matches no known transaction: {why}"
                    ),
                    fields: json!({ "producerId": id.0, "producerEpoch": epoch }),
                }
            }
            InconsistencyKind::CompletedWithoutMarker(decision) => {
                let Decision { id, producer_id, producer_epoch: epoch, state, partitions, .. } = decision;
                Description {
                    kind: "completed-without-marker",
                    transactional_id: Some(id),
                    message: format!(
                        "{state} of transactional id {}, producer {producer_id} epoch {epoch}, was completed \
                         without a marker in {}; no consumer is blocked",
                        shown_id(id),
                        partition_list(partitions),
                    ),
                    fields: json!({ "producerId": producer_id.0, "producerEpoch": epoch, "topicPartitions": names(partitions) }),
                }
            }
            InconsistencyKind::OngoingWithoutData(state, partitions) => {
                let id = state.metadata.producer_id.0;
                let epoch = state.metadata.producer_epoch;
                Description {
                    kind: "ongoing-without-data",
                    transactional_id: Some(&state.id),
                    message: format!(
                        "{}, but has no open transaction in {}",
                        state_of(state),
                        partition_list(partitions)
                    ),
                    fields: json!({ "producerId": id, "producerEpoch": epoch, "topicPartitions": names(partitions) }),
                }
            }
            InconsistencyKind::MisplacedId { id, expected, partition_count } => Description {
                kind: "misplaced-id",
                transactional_id: Some(id),
                message: format!(
                    "transactional id {} belongs in partition {expected} of {partition_count} ({} \
                     --transaction-partitions), so its coordinator will not find it",
                    shown_id(id),
                    if self.has_partition_count { "set by" } else { "assumed; override with" },
                ),
                fields: json!({ "expectedPartition": expected, "partitionCount": partition_count }),
            },
            InconsistencyKind::PartitionCountUnknown { assumed, misplaced, ids } => Description {
                kind: "partition-count-unknown",
                transactional_id: None,
                message: format!(
                    "{} of {} transactional ids would be misplaced if __transaction_state had {assumed} \
                     partitions; pass the real count with --transaction-partitions",
                    count(*misplaced),
                    count(*ids),
                ),
                fields: json!({ "partitionCount": assumed }),
            },
            other => Description {
                kind: "inconsistency",
                transactional_id: None,
                message: format!("{other:?}"),
                fields: json!({}),
            },
        }
    }

    fn cross_row<'a>(&self, finding: &'a Inconsistency) -> Row<'a> {
        let &Inconsistency { severity, ref path, offset, .. } = finding;
        let Description { kind, transactional_id, message, fields } = self.describe(finding);
        let remedy = match &finding.kind {
            InconsistencyKind::Hanging(open) => hanging_remedy(open, &self.inputs),
            _ if severity == Severity::Note => Vec::new(),
            InconsistencyKind::MisplacedId { .. } => vec![Step::with_command(
                "the partition count must never change; check this partition for transactions that will now hang",
                CommandLine::new("list").path(path).option("--state", "Ongoing"),
            )],
            _ => vec![Step::with_command(
                "no consumer is blocked; find out whether a tool wrote the marker or the transaction log lost records",
                CommandLine::new("describe-producers").path(path),
            )],
        };

        let topic_partition = finding.topic_partition.as_ref();
        let id = transactional_id.map(|id| Id::new(id));
        Row {
            kind,
            severity,
            urgency: if severity == Severity::Error { Urgency::OtherError } else { Urgency::Doubt },
            path,
            topic: topic_partition.map(|name| &*name.topic),
            partition: topic_partition.map(|name| name.partition),
            offset: offset.map(|offset| offset.0),
            position: None,
            is_repaired_at_start: false,
            remedy: self.unless_in_doubt(remedy),
            message,
            fields,
            id,
        }
    }
}

fn names(partitions: &[TopicPartition]) -> Vec<String> {
    partitions.iter().map(ToString::to_string).collect()
}

fn partition_list(partitions: &[TopicPartition]) -> String {
    cut(&names(partitions).join(" "), PARTITION_LIST_CHARS_MAX)
}
