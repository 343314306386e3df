//! Prints the report of `redrive compact` as JSON or NDJSON.

use std::io::{self, Write};

use serde::Serialize;

use super::cleaning::Cleaned;
use super::report::{CompactedPartition, CompactionReport};
use crate::output::json::{ErrorJson, path_text, write_line};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct CompactionJson<'a> {
    log_dir: String,
    out: Option<String>,
    partitions_refused: usize,
    bytes_before: u64,
    live_bytes: Option<u64>,
    bytes_after: u64,
    load_seconds_before: Option<f64>,
    load_seconds_after: Option<f64>,
    /// Page cache state before each load.
    cache_before: Option<&'static str>,
    cache_after: Option<&'static str>,
    partitions: Vec<CompactedPartitionJson<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct CompactedPartitionJson<'a> {
    topic: &'a str,
    partition: i32,
    #[serde(flatten)]
    outcome: CompactionOutcomeJson,
}

#[derive(Debug, Serialize)]
#[serde(tag = "outcome", rename_all = "camelCase")]
enum CompactionOutcomeJson {
    Cleaned(CleanedJson),
    Refused { error: Box<ErrorJson> },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct CleanedJson {
    bytes_before: u64,
    live_bytes: Option<u64>,
    dead_bytes: Option<u64>,
    bytes_after: u64,
    records_before: u64,
    records_after: u64,
    segments: usize,
    segments_replaced: usize,
    segments_written: usize,
    cleaned_to_offset: i64,
    log_end_offset: i64,
    load_seconds_before: Option<f64>,
    load_seconds_after: Option<f64>,
}

impl<'a> From<&'a CompactedPartition> for CompactedPartitionJson<'a> {
    fn from(partition: &'a CompactedPartition) -> Self {
        let live_bytes = partition.live_bytes();
        let load = partition.load_times().map(|times| times.map(|time| time.as_secs_f64()));
        let cleaned = |cleaned: &Cleaned| CleanedJson {
            bytes_before: cleaned.bytes_before,
            live_bytes,
            dead_bytes: live_bytes.map(|live| cleaned.bytes_before.saturating_sub(live)),
            bytes_after: cleaned.bytes_after,
            records_before: cleaned.report.records_before,
            records_after: cleaned.report.records_after,
            segments: cleaned.segments,
            segments_replaced: cleaned.report.replaced,
            segments_written: cleaned.report.written,
            cleaned_to_offset: cleaned.end_offset.0,
            log_end_offset: cleaned.log_end_offset.0,
            load_seconds_before: load.map(|[before, _]| before),
            load_seconds_after: load.map(|[_, after]| after),
        };
        Self {
            topic: &partition.dir.topic_partition.topic,
            partition: partition.dir.topic_partition.partition,
            outcome: match partition.outcome() {
                Ok(done) => CompactionOutcomeJson::Cleaned(cleaned(done)),
                Err(error) => CompactionOutcomeJson::Refused { error: Box::new(error.into()) },
            },
        }
    }
}

/// Writes one document, with the totals and then the partitions.
pub(super) fn write_document(out: &mut dyn Write, report: &CompactionReport) -> io::Result<()> {
    let load = report.load_times().map(|times| times.map(|time| time.as_secs_f64()));
    let document = CompactionJson {
        log_dir: path_text(report.root.as_os_str()),
        out: report.out.as_ref().map(|out| path_text(out.as_os_str())),
        partitions_refused: report.refused(),
        bytes_before: report.sum(|cleaned| cleaned.bytes_before),
        live_bytes: report.live_bytes(),
        bytes_after: report.sum(|cleaned| cleaned.bytes_after),
        load_seconds_before: load.map(|[before, _]| before),
        load_seconds_after: load.map(|[_, after]| after),
        cache_before: report.before.as_ref().map(|load| load.cache.name()),
        cache_after: report.after.as_ref().map(|load| load.cache.name()),
        partitions: report.partitions.iter().map(CompactedPartitionJson::from).collect(),
    };
    write_line(out, &document)
}

/// Writes one line per partition.
pub(super) fn write_lines(out: &mut dyn Write, report: &CompactionReport) -> io::Result<()> {
    report
        .partitions
        .iter()
        .try_for_each(|partition| write_line(out, &CompactedPartitionJson::from(partition)))
}
