//! JSON output.

use std::io::{self, Write};

use redrive::inspect::Diagnosis;
use redrive::log_dir::LogDir;
use serde::Serialize;

use super::advice::{Step, advice};
use super::report::{Kind, Report, reason};
use crate::output::json::{Elements, ErrorJson, path_text, write_json, write_line};
use crate::output::row::Id;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct FindingJson<'a> {
    kind: String,
    path: String,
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
    transaction_status: Option<&'static str>,
    last_stable_offset: i64,
    high_watermark: i64,
    reason: String,
    message: String,
    committed: bool,
    records: Option<u64>,
    groups: Vec<&'a String>,
    remedy: Vec<Step>,
}

impl<'a> FindingJson<'a> {
    fn new(report: &Report<'_>, (kind, open): (Kind, &'a Diagnosis)) -> Self {
        let (partition, transaction, reason) =
            (&open.partition.topic_partition, open.transaction, reason(open));
        Self {
            kind: format!("{}-transaction", kind.name()),
            path: path_text(open.partition.path.as_os_str()),
            topic: &partition.topic,
            partition: partition.partition,
            offset: transaction.first_offset.0,
            producer_id: transaction.producer_id.0,
            producer_epoch: transaction.producer_epoch,
            coordinator_epoch: transaction.coordinator_epoch,
            start_offset: transaction.first_offset.0,
            last_timestamp: transaction.last_timestamp,
            duration_ms: report.idle_ms(open),
            id: open.owner.as_ref().map(|owner| Id::new(&owner.id)),
            transaction_status: open.owner.as_ref().map(|owner| owner.metadata.state.name()),
            last_stable_offset: open.offsets.last_stable_offset.0,
            high_watermark: open.offsets.high_watermark.0,
            message: format!(
                "{partition}: the transaction of producer {} epoch {}, open since offset {}, is {}: {reason}",
                transaction.producer_id,
                transaction.producer_epoch,
                transaction.first_offset,
                kind.name()
            ),
            reason,
            committed: open.committed,
            records: open.records,
            groups: open.groups.iter().collect(),
            remedy: advice(open, report.dirs),
        }
    }
}

/// A partition without a readable replica.
#[derive(Debug, Serialize)]
struct RefusedJson<'a> {
    topic: &'a str,
    partition: i32,
    error: ErrorJson,
}

pub(super) fn write_document(out: &mut dyn Write, report: &Report<'_>) -> io::Result<()> {
    write!(
        out,
        "{{\"moving\":{},\"nowMs\":{},\"partitions\":{},\"openTransactions\":{},\"refused\":",
        report.dirs.iter().any(LogDir::is_held),
        report.now_ms,
        report.open.partitions,
        report.open.transactions.len()
    )?;
    let refused = report.open.refused.iter().map(|(partition, error)| RefusedJson {
        topic: &partition.topic,
        partition: partition.partition,
        error: ErrorJson::from(error),
    });
    write_json(out, &refused.collect::<Vec<_>>())?;
    out.write_all(b",\"findings\":[")?;
    let mut elements = Elements::default();
    for finding in report.findings() {
        elements.push(out, &FindingJson::new(report, finding))?;
    }
    out.write_all(b"]}\n")
}

pub(super) fn write_lines(out: &mut dyn Write, report: &Report<'_>) -> io::Result<()> {
    report.findings().try_for_each(|finding| write_line(out, &FindingJson::new(report, finding)))
}
