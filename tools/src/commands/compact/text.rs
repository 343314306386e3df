//! Prints the report of `redrive compact` for people.

use std::io::{self, Write};

use super::cleaning::Cleaned;
use super::report::{CompactedPartition, CompactionReport};
use crate::input::load::shown_path;
use crate::output::console::{Paint, Style};
use crate::output::text::{aligned, counted, cut, duration, percent, sanitize, size};
use crate::output::wrap::Wrap;

const COLUMNS: [&str; 7] = ["PARTITION", "SIZE", "LIVE", "DEAD", "AFTER", "SEGMENTS", "LOAD"];
/// Longest name of a partition, in characters.
const NAME_CHARS_MAX: usize = 60;

/// Writes a row per partition, remarks and totals.
pub(super) fn write(
    out: &mut dyn Write,
    report: &CompactionReport,
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    let row_unless_refused = |one: &CompactedPartition| one.outcome().ok().map(|cleaned| row(one, cleaned));
    if report.cleaned().next().is_some() {
        let rows = report.partitions.iter().filter_map(row_unless_refused);
        let left_aligned = &COLUMNS[..1];
        writeln!(out, "{}\n", aligned(&COLUMNS, left_aligned, rows))?;
    }
    for partition in &report.partitions {
        write_remark(out, partition, paint, wrap)?;
    }
    write_sum(out, report, paint, wrap)
}

fn row(partition: &CompactedPartition, cleaned: &Cleaned) -> [String; COLUMNS.len()] {
    let Cleaned { bytes_before, bytes_after, segments, report, .. } = *cleaned;
    let live = partition.live_bytes();
    let or_dash = |figure: Option<String>| figure.unwrap_or_else(|| "–".to_owned());
    [
        cut(&partition.dir.topic_partition.to_string(), NAME_CHARS_MAX),
        size(bytes_before),
        or_dash(live.map(size)),
        or_dash(live.map(|live| size(bytes_before.saturating_sub(live)))),
        size(bytes_after),
        format!("{} of {segments} → {}", report.replaced, report.written),
        or_dash(
            partition
                .load_times()
                .map(|[before, after]| format!("{} → {}", duration(before), duration(after))),
        ),
    ]
}

/// Explains why a partition was not fully compacted.
fn write_remark(
    out: &mut dyn Write,
    partition: &CompactedPartition,
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    let name = paint.style(Style::Bold, sanitize(&partition.dir.topic_partition.to_string()));
    let remark = match partition.outcome() {
        Err(error) => {
            let refused = paint.style(Style::Bad, "refused");
            format!("{refused}: {}", sanitize(&error.to_string()))
        }
        Ok(Cleaned {
            end_offset,
            log_end_offset,
            high_watermark,
            last_stable_offset,
            is_held_by_lag,
            ..
        }) if end_offset < log_end_offset => {
            let reason = if *is_held_by_lag {
                "that segment has a record that is younger than min.compaction.lag.ms".to_owned()
            } else if last_stable_offset < high_watermark {
                format!("a transaction is open since offset {last_stable_offset}")
            } else {
                format!("records from offset {high_watermark} are not known to be replicated")
            };
            format!("cannot be compacted from offset {end_offset}: {reason}")
        }
        Ok(_) => return Ok(()),
    };
    wrap.write(out, &format!("{name}  "), 4, &remark)?;
    writeln!(out)
}

fn write_sum(out: &mut dyn Write, report: &CompactionReport, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let before = report.sum(|one| one.bytes_before);
    let after = report.sum(|one| one.bytes_after);
    let partitions = counted(report.partitions.len() as u64, "partition");
    writeln!(out, "  {}  {partitions} · {}", shown_path(&report.root), size(before))?;
    if report.cleaned().next().is_some() {
        let verb = if report.out.is_some() { "left" } else { "would be left" };
        let left = format!("{verb}: {} ({})", size(after), percent(after, before));
        writeln!(out, "  {}", paint.style(Style::Good, left))?;
    }

    if let (Some(input_load), Some([time_before, time_after])) = (&report.before, report.load_times()) {
        let how = match &report.after {
            Some(copy_load) => format!("measured, page cache: {}", copy_load.cache.name()),
            None => "estimated from the remaining size".to_owned(),
        };
        let time_before = duration(time_before);
        let time_after = duration(time_after);
        let cache = input_load.cache.name();
        let times =
            format!("{time_before} before (measured, page cache: {cache}), {time_after} after ({how})");
        wrap.write(out, "  redrive's load: ", 4, &times)?;
    }

    if report.refused() > 0 {
        let refused = counted(report.refused() as u64, "partition") + " refused";
        writeln!(out, "  {}", paint.style(Style::Bad, refused))?;
    }
    match &report.out {
        Some(path) => writeln!(out, "  compacted copy: {}", shown_path(path)),
        None => Ok(()),
    }
}
