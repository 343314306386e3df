//! Findings for programs.

use std::io::{self, Write};

use serde::Serialize;

use super::command::Report;
use super::judge::Finding;
use crate::output::json::{Elements, ErrorJson, path_text, write_json, write_line};
use crate::output::row::Id;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct FindingJson<'a> {
    kind: &'static str,
    path: String,
    topic: &'a str,
    partition: i32,
    /// Where the transaction begins.
    offset: i64,
    producer_id: i64,
    producer_epoch: i16,
    coordinator_epoch: i32,
    start_offset: i64,
    last_timestamp: i64,
    /// Time since then; none without a timestamp.
    duration_ms: Option<i64>,
    #[serde(flatten)]
    id: Option<Id<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    transaction_status: Option<&'static str>,
    last_stable_offset: i64,
    high_watermark: i64,
    reason: &'a str,
    message: String,
}

impl<'a> From<&'a Finding<'_>> for FindingJson<'a> {
    fn from(finding: &'a Finding<'_>) -> Self {
        let Finding { kind, replica, transaction, known, reason, idle_ms } = finding;
        let partition = &replica.partition.topic_partition;
        Self {
            kind: kind.name(),
            path: path_text(replica.partition.path.as_os_str()),
            topic: &partition.topic,
            partition: partition.partition,
            offset: transaction.first_offset.0,
            producer_id: transaction.producer_id.0,
            producer_epoch: transaction.producer_epoch,
            coordinator_epoch: transaction.coordinator_epoch,
            start_offset: transaction.first_offset.0,
            last_timestamp: transaction.last_timestamp,
            duration_ms: *idle_ms,
            id: known.map(|known| Id::new(&known.id)),
            transaction_status: known.map(|known| known.metadata.state.name()),
            last_stable_offset: replica.offsets.last_stable_offset.0,
            high_watermark: replica.offsets.high_watermark.0,
            reason,
            message: finding.to_string(),
        }
    }
}

/// A copy of a partition that was refused.
#[derive(Debug, Serialize)]
struct RefusedJson<'a> {
    topic: &'a str,
    partition: i32,
    error: ErrorJson,
}

/// One document: what was looked at, what could not be, then the findings.
pub(super) fn write_document(out: &mut dyn Write, report: &Report<'_>) -> io::Result<()> {
    write!(
        out,
        "{{\"moving\":{},\"nowMs\":{},\"partitions\":{},\"openTransactions\":{},\"refused\":",
        report.is_moving, report.now_ms, report.partitions, report.open
    )?;
    let refused = report.refused.iter().map(|(partition, error)| RefusedJson {
        topic: &partition.topic,
        partition: partition.partition,
        error: ErrorJson::from(*error),
    });
    write_json(out, &refused.collect::<Vec<_>>())?;
    out.write_all(b",\"findings\":[")?;
    let mut elements = Elements::default();
    for finding in &report.findings {
        elements.push(out, &FindingJson::from(finding))?;
    }
    out.write_all(b"]}\n")
}

/// An object a line for each finding.
pub(super) fn write_lines(out: &mut dyn Write, report: &Report<'_>) -> io::Result<()> {
    report.findings.iter().try_for_each(|finding| write_line(out, &FindingJson::from(finding)))
}
