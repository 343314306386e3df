//! JSON output of `recover`.

use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;

use redrive::internals::FileChange;
use redrive::log::{LogRecovery, ProducerReport, RecoveryReason, SegmentRecovery};
use redrive::types::Offset;
use serde::Serialize;

use super::report::{Outcome, PartitionReport, Recovered, Report, participle};
use super::salvage;
use crate::output::json::{ErrorJson, NoticeJson, path_text, write_line};

/// The whole document.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ReportJson<'a> {
    log_dir: String,
    clean_shutdown: bool,
    segments_recovered: usize,
    segments_cut: usize,
    bytes_cut: u64,
    segments_dropped: usize,
    logs_reset: usize,
    partitions_changed: usize,
    partitions_refused: usize,
    notices: Vec<NoticeJson>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    /// Every changed file, including those of the partitions.
    files: Vec<FileJson<'a>>,
    partitions: Vec<PartitionJson<'a>>,
}

#[derive(Debug, Serialize)]
struct FileJson<'a> {
    /// Relative to the log directory.
    path: String,
    change: &'static str,
    /// Why a small file was repaired.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PartitionJson<'a> {
    topic: &'a str,
    partition: i32,
    #[serde(flatten)]
    outcome: OutcomeJson<'a>,
    files: Vec<FileJson<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "outcome", rename_all = "camelCase")]
enum OutcomeJson<'a> {
    Recovered(RecoveredJson<'a>),
    Refused { error: &'a ErrorJson },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct RecoveredJson<'a> {
    log_start_offset: i64,
    log_end_offset: i64,
    /// Whether anything was done.
    changed: bool,
    lost_records: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    missing_records: Option<String>,
    tidied: &'a [String],
    segments: Vec<SegmentJson>,
    dropped: Vec<i64>,
    was_reset: bool,
    epochs_changed: bool,
    sync_had_failed: bool,
    producers: ProducersJson<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    salvage: Option<SalvageJson<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct SalvageJson<'a> {
    lost_offsets: &'a [Range<i64>],
    aborted_offsets: &'a [Range<i64>],
    repaired_batches: usize,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct SegmentJson {
    base_offset: i64,
    why: &'static str,
    reason: String,
    batches: u64,
    cut: Option<TruncationJson>,
    leaves_gap: bool,
}

#[derive(Debug, Serialize)]
struct TruncationJson {
    /// The first offset removed.
    offset: Option<i64>,
    position: u64,
    bytes: u64,
    reason: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ProducersJson<'a> {
    snapshot: Option<i64>,
    unusable: Vec<UnusableJson<'a>>,
    replayed_batches: u64,
}

#[derive(Debug, Serialize)]
struct UnusableJson<'a> {
    offset: i64,
    reason: &'a str,
}

impl SegmentJson {
    fn new(segment: &SegmentRecovery, truncated_at: Option<Offset>) -> Self {
        let SegmentRecovery { base_offset, why, batches, cut, leaves_gap } = segment;
        Self {
            base_offset: base_offset.0,
            why: reason_name(why),
            reason: why.to_string(),
            batches: *batches,
            cut: cut.as_ref().map(|cut| TruncationJson {
                offset: truncated_at.map(|offset| offset.0),
                position: cut.position,
                bytes: cut.bytes,
                reason: cut.reason.to_string(),
            }),
            leaves_gap: *leaves_gap,
        }
    }
}

/// The stable name of a reason.
fn reason_name(why: &RecoveryReason) -> &'static str {
    match why {
        RecoveryReason::Unclean => "unclean",
        RecoveryReason::Files(_) | RecoveryReason::NoTimeIndex => "index-files",
        RecoveryReason::WrongIndex => "wrong-index",
        RecoveryReason::TornTail => "torn-tail",
        RecoveryReason::Split => "split",
        _ => "other",
    }
}

impl<'a> FileJson<'a> {
    fn new(report: &'a Report, path: &Path, change: FileChange) -> Self {
        Self {
            path: path_text(path.strip_prefix(&report.root).unwrap_or(path).as_os_str()),
            change: participle(change),
            reason: report.repairs.get(path).map(String::as_str),
        }
    }
}

impl<'a> RecoveredJson<'a> {
    fn new(recovered: &'a Recovered, changed: bool) -> Self {
        let LogRecovery { tidied, segments, dropped, was_reset, producers, epochs_changed, sync_had_failed } =
            &recovered.recovery;
        let ProducerReport { snapshot, unusable, replayed_batches } = producers;
        let truncated_at =
            |segment: &SegmentRecovery| recovered.truncated_at.get(&segment.base_offset).copied();
        Self {
            log_start_offset: recovered.log_start_offset.0,
            log_end_offset: recovered.log_end_offset.0,
            changed,
            lost_records: recovered.lost_records(),
            missing_records: recovered.missing.as_ref().map(ToString::to_string),
            tidied,
            segments: segments
                .iter()
                .map(|segment| SegmentJson::new(segment, truncated_at(segment)))
                .collect(),
            dropped: dropped.iter().map(|offset| offset.0).collect(),
            was_reset: *was_reset,
            epochs_changed: *epochs_changed,
            sync_had_failed: *sync_had_failed,
            producers: ProducersJson {
                snapshot: snapshot.map(|offset| offset.0),
                unusable: unusable
                    .iter()
                    .map(|(offset, reason)| UnusableJson { offset: offset.0, reason })
                    .collect(),
                replayed_batches: *replayed_batches,
            },
            salvage: recovered.salvaged.as_ref().map(|log| SalvageJson {
                lost_offsets: &log.lost_offsets,
                aborted_offsets: &log.aborted_offsets,
                repaired_batches: log.repaired_batches,
            }),
        }
    }
}

impl<'a> PartitionJson<'a> {
    fn new(report: &'a Report, partition: &'a PartitionReport) -> Self {
        let name = &partition.topic_partition;
        let outcome = match &partition.outcome {
            Outcome::Recovered(recovered) => {
                OutcomeJson::Recovered(RecoveredJson::new(recovered, report.is_changed(partition)))
            }
            Outcome::Refused { error, .. } => OutcomeJson::Refused { error },
        };
        let files =
            report.files_of(name).into_iter().map(|(path, change)| FileJson::new(report, path, change));
        Self { topic: &name.topic, partition: name.partition, outcome, files: files.collect() }
    }
}

/// One document: the sums, then the partitions.
pub(super) fn write_document(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    let document = ReportJson {
        log_dir: path_text(report.root.as_os_str()),
        clean_shutdown: report.was_clean,
        segments_recovered: report.segments(),
        segments_cut: report.truncations().count(),
        bytes_cut: report.truncations().sum(),
        segments_dropped: report.dropped(),
        logs_reset: report.resets(),
        partitions_changed: report.changed(),
        partitions_refused: report.refused(),
        notices: report.notices.iter().map(NoticeJson::from).collect(),
        warnings: salvage::warnings(&report.salvage),
        files: report.files.iter().map(|(path, change)| FileJson::new(report, path, *change)).collect(),
        partitions: report.partitions.iter().map(|partition| PartitionJson::new(report, partition)).collect(),
    };
    write_line(out, &document)
}

/// Writes one line per partition.
pub(super) fn write_lines(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    report.partitions.iter().try_for_each(|partition| write_line(out, &PartitionJson::new(report, partition)))
}
