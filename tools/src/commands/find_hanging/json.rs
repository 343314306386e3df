//! Prints the report of `redrive find-hanging` as JSON or NDJSON.

use std::io::{self, Write};

use serde::Serialize;

use super::report::{FindingKind, HangingReport, Refused, TransactionFinding};
use crate::diagnosis::facts::Deadline;
use crate::diagnosis::step::Step;
use crate::input::coverage::Coverage;
use crate::output::json::{path_text, write_line};
use crate::output::row::Id;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct HangingFindingJson<'a> {
    kind: String,
    path: Option<String>,
    topic: &'a str,
    partition: i32,
    /// First offset of the transaction.
    offset: i64,
    producer_id: i64,
    producer_epoch: i16,
    coordinator_epoch: i32,
    start_offset: i64,
    last_timestamp: i64,
    /// Time since `last_timestamp`, if there is one.
    duration_ms: Option<u64>,
    #[serde(flatten)]
    id: Option<Id<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    transaction_status: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    transaction_timeout_ms: Option<i32>,
    /// The Unix time in ms after which the coordinator aborts the transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    deadline_ms: Option<i64>,
    last_stable_offset: Option<i64>,
    high_watermark: Option<i64>,
    reason: &'a str,
    message: String,
    committed: bool,
    records: Option<u64>,
    groups: &'a [String],
    remedy: &'a [Step],
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct HangingReportJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_id: Option<&'a str>,
    moving: bool,
    now_ms: i64,
    partitions: usize,
    /// Counts a transaction once for each of its partitions.
    open_transactions: usize,
    distinct_transactions: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    topics_hidden: Option<bool>,
    refused: &'a [Refused],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    coverage: &'a [Coverage],
    findings: Vec<HangingFindingJson<'a>>,
    /// Long-running transactions are listed apart from the findings, because nothing is wrong with the cluster.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    long_running: Vec<HangingFindingJson<'a>>,
}

impl<'a> HangingFindingJson<'a> {
    fn new(report: &HangingReport, finding: &'a TransactionFinding) -> Self {
        let TransactionFinding { kind, partition, transaction, reason, .. } = finding;
        Self {
            kind: format!("{}-transaction", kind.name()),
            path: finding.path.as_ref().map(|path| path_text(path.as_os_str())),
            topic: &partition.topic,
            partition: partition.partition,
            offset: transaction.first_offset.0,
            producer_id: transaction.producer_id.0,
            producer_epoch: transaction.producer_epoch,
            coordinator_epoch: transaction.coordinator_epoch,
            start_offset: transaction.first_offset.0,
            last_timestamp: transaction.last_timestamp,
            duration_ms: report.idle_ms(finding),
            id: finding.owner.as_ref().map(|owner| Id::new(&owner.id)),
            transaction_status: finding.owner.as_ref().map(|owner| owner.state.as_str()),
            transaction_timeout_ms: finding.deadline.map(|deadline| deadline.timeout_ms),
            deadline_ms: finding.deadline.filter(|deadline| !deadline.is_decided).and_then(Deadline::at_ms),
            last_stable_offset: finding.offsets.map(|offsets| offsets.last_stable_offset),
            high_watermark: finding.offsets.map(|offsets| offsets.high_watermark),
            message: format!(
                "{partition}: the transaction of producer {} epoch {}, open since offset {}, is {}: {reason}",
                transaction.producer_id,
                transaction.producer_epoch,
                transaction.first_offset,
                kind.name()
            ),
            reason,
            committed: finding.committed,
            records: finding.records,
            groups: &finding.groups,
            remedy: &finding.remedy,
        }
    }
}

pub(super) fn write_document(out: &mut dyn Write, report: &HangingReport) -> io::Result<()> {
    let (long_running, findings): (Vec<_>, Vec<_>) =
        report.findings.iter().partition(|finding| finding.kind == FindingKind::LongRunning);
    let document = HangingReportJson {
        cluster_id: report.cluster_id.as_deref(),
        moving: report.is_moving,
        now_ms: report.now_ms,
        partitions: report.partitions,
        open_transactions: report.open.len(),
        distinct_transactions: report.distinct_transactions(),
        topics_hidden: report.cluster_id.as_ref().map(|_| report.hides_topics),
        refused: &report.refused,
        coverage: &report.coverage,
        findings: findings.iter().map(|finding| HangingFindingJson::new(report, finding)).collect(),
        long_running: long_running.iter().map(|finding| HangingFindingJson::new(report, finding)).collect(),
    };
    write_line(out, &document)
}

pub(super) fn write_lines(out: &mut dyn Write, report: &HangingReport) -> io::Result<()> {
    let mut findings = report.findings.iter().filter(|finding| finding.kind != FindingKind::LongRunning);
    findings.try_for_each(|finding| write_line(out, &HangingFindingJson::new(report, finding)))
}
