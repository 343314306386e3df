//! The JSON and NDJSON output of `redrive verify`.

use std::io::{self, Write};

use redrive::internals::verify::{LeftOut, PartitionReport, Severity, VerifyCounts};
use serde::Serialize;

use super::report::{Report, Row};
use crate::output::json::{path_text, write_elements, write_field, write_line};

/// Counts of the findings omitted for one file.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct LeftOutJson {
    kind: &'static str,
    severity: &'static str,
    path: String,
    errors: u64,
    notes: u64,
    message: String,
}

impl From<&LeftOut> for LeftOutJson {
    fn from(left_out: &LeftOut) -> Self {
        let LeftOut { path, errors, notes } = left_out;
        let severity = if *errors > 0 { Severity::Error } else { Severity::Note };
        Self {
            kind: "left-out",
            severity: severity.name(),
            path: path_text(path.as_os_str()),
            errors: *errors,
            notes: *notes,
            message: format!("{errors} more errors and {notes} more notes of this file are not listed"),
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct CountsJson {
    segments: u64,
    bytes: u64,
    batches: u64,
    records: u64,
    index_entries: u64,
    time_index_entries: u64,
    transaction_index_entries: u64,
    snapshots: u64,
    snapshots_compared: u64,
}

impl From<&VerifyCounts> for CountsJson {
    fn from(counts: &VerifyCounts) -> Self {
        Self {
            segments: counts.segments,
            bytes: counts.bytes,
            batches: counts.batches,
            records: counts.records,
            index_entries: counts.index_entries,
            time_index_entries: counts.time_index_entries,
            transaction_index_entries: counts.transaction_index_entries,
            snapshots: counts.snapshots,
            snapshots_compared: counts.snapshots_compared,
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PartitionJson<'a> {
    topic: String,
    partition: i32,
    directory: String,
    log_start_offset: i64,
    log_end_offset: i64,
    #[serde(flatten)]
    counts: CountsJson,
    findings: Vec<Row<'a>>,
    left_out: Vec<LeftOutJson>,
}

impl<'a> PartitionJson<'a> {
    fn new(report: &Report, partition: &'a PartitionReport) -> Self {
        Self {
            topic: partition.topic_partition.topic.clone(),
            partition: partition.topic_partition.partition,
            directory: path_text(partition.path.as_os_str()),
            log_start_offset: partition.log_start_offset.0,
            log_end_offset: partition.log_end_offset.0,
            counts: (&partition.counts).into(),
            findings: partition.findings.iter().map(|finding| report.file_row(finding)).collect(),
            left_out: partition.left_out.iter().map(LeftOutJson::from).collect(),
        }
    }
}

/// Writes the totals, the directory and cross-check findings, then the partitions.
pub(super) fn write_document(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    let Report { files, transactions, .. } = report;
    write!(out, "{{\"moving\":{}", files.is_moving)?;
    write_field(out, "errors", &report.errors())?;
    write_field(out, "notes", &report.notes())?;
    write_field(out, "counts", &CountsJson::from(&files.counts()))?;
    write_field(out, "startup", &report.prediction.startup)?;
    write_field(out, "checks", &report.checks)?;

    // Both counts are null if the transaction log was not checked against the data.
    let cross_check = transactions.as_ref().ok();
    write_field(out, "openTransactions", &cross_check.map(|check| check.open))?;
    write_field(out, "undecidedTransactions", &cross_check.map(|check| check.undecided))?;

    out.write_all(b",\"findings\":[")?;
    write_elements(out, report.rows(files.findings.iter()))?;

    out.write_all(b"],\"leftOut\":[")?;
    write_elements(out, report.left_out(files.left_out.iter()).map(LeftOutJson::from))?;

    out.write_all(b"],\"partitions\":[")?;
    write_elements(out, files.partitions.iter().map(|partition| PartitionJson::new(report, partition)))?;
    out.write_all(b"]}\n")
}

/// Writes a line for each finding, and then one for each file that has more findings than are listed.
pub(super) fn write_lines(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    report.rows(report.files.all_findings()).try_for_each(|row| write_line(out, &row))?;
    report
        .left_out(report.files.all_left_out())
        .try_for_each(|more| write_line(out, &LeftOutJson::from(more)))
}
