//! Offsets and groups as a table, JSON, or the CSV of `kafka-consumer-groups.sh`.

use std::borrow::Cow;
use std::io::{self, Write};
use std::ops::Range;

use redrive::replay::{CommittedOffset, Group};
use serde::Serialize;
use unicode_width::UnicodeWidthStr;

use super::ranges::{RangeJson, Ranges};
use crate::input::view::LoadView;
use crate::output::json::{write_elements, write_json, write_line};
use crate::output::text::{counted, cut, is_formula, or_none, utc};

const CELL_CHARS_MAX: usize = 80;

/// What a JSON document says about the origin of its rows.
pub(super) struct Source<'a> {
    pub(super) load: &'a LoadView<'a>,
    pub(super) as_of: Option<AsOf<'a>>,
    /// With `--check-range`.
    pub(super) ranges: Option<&'a Ranges>,
}

/// The time of `--as-of`, and the reasons why the rows may differ from the state then.
pub(super) struct AsOf<'a> {
    pub(super) time_ms: i64,
    pub(super) doubts: &'a [String],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    /// A table
    #[default]
    Text,
    /// One JSON document
    Json,
    /// One JSON object per line
    Ndjson,
    /// The input of kafka-consumer-groups.sh --reset-offsets --from-file. With a single --group it names no group,
    /// so that it can be applied to another one
    Csv,
}

/// Which of a group's commits are printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PrintedCommits {
    Committed,
    /// The commits of open transactions.
    Pending,
}

/// A group that was selected for output.
pub(super) struct Selected {
    pub(super) group: Group,
    /// The partition of `__consumer_offsets`.
    pub(super) log_partition: i32,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct OffsetRow<'a> {
    group: &'a str,
    topic: &'a str,
    partition: i32,
    offset: i64,
    leader_epoch: i32,
    metadata: &'a str,
    commit_timestamp_ms: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    producer_id: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    producer_epoch: Option<i16>,
    log_partition: i32,
    log_offset: i64,
    #[serde(flatten)]
    range: Option<RangeJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct GroupRow<'a> {
    group: &'a str,
    r#type: &'static str,
    has_members: bool,
    offsets: usize,
    pending: usize,
    last_commit_ms: Option<i64>,
    log_partition: i32,
}

impl Selected {
    fn rows<'a>(
        &'a self,
        commits: PrintedCommits,
        ranges: Option<&'a Ranges>,
    ) -> impl Iterator<Item = OffsetRow<'a>> {
        // One of the two lists is empty. Chaining them gives both cases the same iterator type.
        let (committed, pending) = match commits {
            PrintedCommits::Committed => (&self.group.offsets[..], &[][..]),
            PrintedCommits::Pending => (&[][..], &self.group.pending[..]),
        };
        let committed_rows = committed.iter().map(move |offset| OffsetRow {
            range: ranges.map(|ranges| ranges.json(offset)),
            ..self.row(offset)
        });
        let pending_rows = pending.iter().map(move |pending| OffsetRow {
            producer_id: Some(pending.producer_id.0),
            producer_epoch: Some(pending.producer_epoch),
            ..self.row(&pending.offset)
        });
        committed_rows.chain(pending_rows)
    }

    fn row<'a>(&'a self, offset: &'a CommittedOffset) -> OffsetRow<'a> {
        OffsetRow {
            group: &self.group.id,
            topic: &offset.topic,
            partition: offset.partition,
            offset: offset.commit.offset,
            leader_epoch: offset.commit.leader_epoch,
            metadata: &offset.commit.metadata,
            commit_timestamp_ms: offset.commit.commit_timestamp_ms,
            producer_id: None,
            producer_epoch: None,
            log_partition: self.log_partition,
            log_offset: offset.log_offset.0,
            range: None,
        }
    }
}

pub(super) fn offsets(
    out: &mut dyn Write,
    groups: &[Selected],
    commits: PrintedCommits,
    format: Format,
    source: &Source<'_>,
) -> io::Result<()> {
    let rows = || groups.iter().flat_map(|group| group.rows(commits, source.ranges));
    if format != Format::Text {
        return json(out, "offsets", rows(), format, source);
    }

    let is_pending = commits == PrintedCommits::Pending;
    let last = if is_pending { "PRODUCER ID" } else { "METADATA" };
    let names = ["GROUP", "TOPIC", "PARTITION", "OFFSET", "LEADER EPOCH", "COMMIT TIME (UTC)", last];
    let numeric_columns = 2..5;
    table(out, names, numeric_columns, || rows().map(|row| cells(&row)))?;
    let shown = groups.iter().filter(|group| group.rows(commits, None).next().is_some()).count();
    let kind = if is_pending { "pending commit" } else { "offset" };
    writeln!(out, "\n{} of {}", counted(rows().count() as u64, kind), counted(shown as u64, "group"))
}

/// Writes a heading and rows. The `numeric` columns are aligned to the right.
pub(super) fn table<I: Iterator<Item = [String; 7]>>(
    out: &mut dyn Write,
    names: [&str; 7],
    numeric: Range<usize>,
    rows: impl Fn() -> I,
) -> io::Result<()> {
    // There can be millions of rows, so they are not kept. They are formatted once for the widths, and again to print.
    let lines = || [names.map(str::to_owned)].into_iter().chain(rows());
    let widths = lines().fold([0; 7], |widths, line| std::array::from_fn(|i| widths[i].max(line[i].width())));
    for line in lines() {
        let mut text = String::new();
        for (column, (cell, width)) in line.iter().zip(widths).enumerate() {
            let padding = " ".repeat(width - cell.width());
            text.extend(if numeric.contains(&column) {
                [&padding, cell, "  "]
            } else {
                [cell.as_str(), &padding, "  "]
            });
        }
        writeln!(out, " {}", text.trim_end())?;
    }
    Ok(())
}

fn cells(row: &OffsetRow<'_>) -> [String; 7] {
    let metadata = || if row.metadata.is_empty() { String::new() } else { cut(row.metadata, CELL_CHARS_MAX) };
    [
        cut(row.group, CELL_CHARS_MAX),
        cut(row.topic, CELL_CHARS_MAX),
        row.partition.to_string(),
        row.offset.to_string(),
        or_none(row.leader_epoch.into()),
        utc(row.commit_timestamp_ms),
        row.producer_id.map_or_else(metadata, |id| id.to_string()),
    ]
}

/// Writes the groups that Kafka 4.x lists. Text has their exact ids, which must be safe to print.
pub(super) fn groups(
    out: &mut dyn Write,
    groups: &[Selected],
    format: Format,
    source: &Source<'_>,
) -> io::Result<()> {
    let mut rows = groups.iter().filter_map(|Selected { group, log_partition }| {
        Some(GroupRow {
            group: &group.id,
            r#type: group.group_type?.name(),
            has_members: group.has_members(),
            offsets: group.offsets.len(),
            pending: group.pending.len(),
            last_commit_ms: group.offsets.iter().map(|offset| offset.commit.commit_timestamp_ms).max(),
            log_partition: *log_partition,
        })
    });
    match format {
        Format::Text => rows.try_for_each(|row| writeln!(out, "{}", row.group)),
        _ => json(out, "groups", rows, format, source),
    }
}

/// Writes a line for each row in NDJSON, or else one document with the rows in an array that is called `name`.
pub(super) fn json(
    out: &mut dyn Write,
    name: &str,
    mut rows: impl Iterator<Item = impl Serialize>,
    format: Format,
    source: &Source<'_>,
) -> io::Result<()> {
    if format == Format::Ndjson {
        return rows.try_for_each(|row| write_line(out, &row));
    }
    source.load.write_head(out, name)?;
    write_elements(out, rows)?;
    out.write_all(b"]")?;
    if let Some(AsOf { time_ms, doubts }) = &source.as_of {
        write!(out, ",\"asOfMs\":{time_ms},\"doubts\":")?;
        write_json(out, doubts)?;
    }
    writeln!(out, "}}")
}

pub(super) fn csv(out: &mut dyn Write, groups: &[Selected], has_group_column: bool) -> io::Result<()> {
    groups.iter().flat_map(|group| group.rows(PrintedCommits::Committed, None)).try_for_each(|row| {
        let group = if has_group_column { format!("{},", csv_field(row.group)) } else { String::new() };
        writeln!(out, "{group}{},{},{}", csv_field(row.topic), row.partition, row.offset)
    })
}

fn csv_field(text: &str) -> Cow<'_, str> {
    assert!(!is_formula(text), "the export has left out such rows");
    let needs_no_quotes =
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    match needs_no_quotes {
        true => text.into(),
        false => format!("\"{}\"", text.replace('"', "\"\"")).into(),
    }
}
