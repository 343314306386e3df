//! The output of `redrive profile --details`.
//!
//! For each coordinator it prints the causes and the estimate of Kafka's load, then the loads observed in a broker log,
//! and then the figures of redrive's own loads.

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use redrive::internals::ColdSort;

use super::content::{LogContent, Offsets, Transactions};
use super::partition::Partition;
use super::report::Report;
use super::summary::Profile;
use super::verdict::{
    ROWS_MAX, Section, Verdict, abandoned_row, assumptions, broker_row, busy_row, effect, group_row,
    open_row, saving, takeover_row, time, window_row,
};
use crate::commands::profile::explanation::broker_log::longest;
use crate::commands::profile::timing::runs::{RunKind, Spread};
use crate::input::load::shown_path;
use crate::output::console::{Paint, Style};
use crate::output::text::{aligned, count, counted, cut, duration, nonzero_counts, percent, sanitize, size};
use crate::output::wrap::Wrap;

/// The width of the labels before a figure.
const LABEL_CHARS: usize = 20;
/// The maximum number of partitions shown. The JSON output has all of them.
const PARTITIONS_MAX: usize = 10;
/// Longest id in characters.
const ID_CHARS_MAX: usize = 60;

/// The width at which sentences are wrapped.
const LINE_CHARS_MAX: usize = 100;

/// Writes the profile and the paths of its output files.
pub(crate) fn write(
    out: &mut dyn Write,
    profile: &Profile,
    files: &[PathBuf],
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    let wrap = wrap.at_most(LINE_CHARS_MAX);
    let Profile { verdict, situation, sections, .. } = profile;
    let lead = profile.lead();
    let mut reports = sections.iter().flat_map(|of| &of.report);

    situation.write(out, paint, wrap)?;
    headline(out, verdict, paint, wrap)?;
    if !lead.is_empty() {
        wrap.paragraph(out, 2, &lead)?;
    }
    if let Some(caveat) = verdict.caveat() {
        wrap.paragraph(out, 2, &caveat)?;
    }
    if let Some(cluster) = reports.find_map(Report::cluster) {
        writeln!(out, "  {}", paint.style(Style::Dim, cluster))?;
    }

    for of in sections {
        if sections.len() > 1 {
            let title = format!("{}: the {} coordinator", of.coordinator.topic(), of.coordinator.name());
            writeln!(out, "\n{}", paint.style(Style::Bold, title))?;
            headline(out, &of.verdict, paint, wrap)?;
            wrap.paragraph(out, 2, &of.detail_without_load(true).join(" "))?;
        }
        section(out, of, paint, wrap)?;
    }

    if !files.is_empty() {
        writeln!(out)?;
    }
    for (index, path) in files.iter().enumerate() {
        let label = if index == 0 { "written" } else { "" };
        writeln!(
            out,
            "  {}{}",
            paint.style(Style::Bold, format_args!("{label:<LABEL_CHARS$}")),
            shown_path(path)
        )?;
    }
    Ok(())
}

fn headline(out: &mut dyn Write, verdict: &Verdict, paint: Paint, wrap: Wrap) -> io::Result<()> {
    wrap.paragraph(out, 2, &paint.style(verdict.style(), &verdict.headline))
}

fn section(
    out: &mut dyn Write,
    Section { coordinator, report, log, .. }: &Section,
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    if let Some(report) = report {
        causes_and_estimate(out, report, paint, wrap)?;
    }
    if !log.windows.is_empty() {
        writeln!(out)?;
        let names = [
            "OBSERVED",
            "BROKER",
            "WINDOW",
            "PARTITIONS",
            coordinator.choose("IDS", "RECORDS"),
            "SLOWEST PARTITION",
        ];
        table(out, &names, longest(&log.windows, ROWS_MAX).into_iter().map(window_row))?;
        if let more @ 1.. = log.windows.len().saturating_sub(ROWS_MAX) {
            writeln!(out, "  and {} shorter: --format json lists them", count(more as u64))?;
        }
    }
    if let Some(report) = report {
        writeln!(out)?;
        MeasurementText { report, paint, wrap }.write(out)?;
    }
    Ok(())
}

/// Writes the causes and the estimate of each broker.
fn causes_and_estimate(out: &mut dyn Write, report: &Report, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let analysis = &report.analysis;
    for (finding, rank) in analysis.findings.iter().zip(1..) {
        writeln!(out)?;
        let title = format!("{} (the fix {})", paint.style(Style::Bold, finding.title), saving(finding));
        wrap.write(out, &format!("  {rank}. "), 5, &title)?;
        wrap.paragraph(out, 5, &finding.evidence)?;
        wrap.paragraph(out, 5, &format!("Takes effect: {}", effect(finding)))?;
        for step in &finding.action.steps {
            wrap.paragraph(out, 5, &format!("Action: {}", step.guarded_text()))?;
            step.command.iter().try_for_each(|command| writeln!(out, "       {command}"))?;
        }
    }

    writeln!(out)?;
    let names =
        ["BROKER", "WINDOW", "RANGE", "PARTITIONS", report.coordinator.choose("IDS", "KEYS"), "LIVE HEAP"];
    table(out, &names, analysis.kafka.brokers.iter().map(broker_row))?;
    if let Some(slowest) = analysis.kafka.brokers.first() {
        let mut partitions: Vec<_> = slowest.partitions.iter().collect();
        partitions.cold_sort_by(|a, b| b.load.seconds.total_cmp(&a.load.seconds));
        let loads = partitions.iter().take(5).map(|p| format!("{} ({})", p.partition, time(p.load.seconds)));
        wrap.write(out, "  Slowest partitions: ", 4, &loads.collect::<Vec<_>>().join(", "))?;
    }
    if !analysis.kafka.takeovers.is_empty() {
        let names = ["FOLLOWER", "REPLACING", "WINDOW", "RANGE", "PARTITIONS", "SIZE"];
        table(out, &names, analysis.kafka.takeovers.iter().map(takeover_row))?;
    }
    assumptions(report).iter().try_for_each(|sentence| wrap.paragraph(out, 2, sentence))
}

/// Writes the figures of redrive's own loads of one log.
struct MeasurementText<'a> {
    report: &'a Report,
    paint: Paint,
    wrap: Wrap,
}

impl MeasurementText<'_> {
    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        self.head(out)?;
        self.last_partition(out)?;
        self.content(out)?;
        self.loads(out)?;
        self.comparisons(out)?;
        self.partitions(out)?;
        match &self.report.content {
            LogContent::Transactions(content) => ids(out, content),
            LogContent::Offsets(content) => groups(out, content),
        }
    }

    /// Writes a text after its label. An empty label continues the previous entry.
    fn labelled(&self, out: &mut dyn Write, label: &str, text: impl Display) -> io::Result<()> {
        // The label is padded before it is painted, because the colour codes have no width.
        let label = self.paint.style(Style::Bold, format_args!("{label:<LABEL_CHARS$}"));
        self.wrap.write(out, &format!("  {label}"), LABEL_CHARS + 2, &text.to_string())
    }

    fn head(&self, out: &mut dyn Write) -> io::Result<()> {
        let report = self.report;
        let partitions = report.partitions_loaded + report.partitions_refused;
        writeln!(
            out,
            "  {}  {} · {} · cpu: {} · page cache: {} · {}, {}",
            self.paint.style(Style::Bold, sanitize(&report.topic)),
            counted(partitions as u64, "partition"),
            size(report.bytes),
            report.cpu,
            report.cache,
            report.io,
            counted(report.threads as u64, "thread"),
        )?;

        let style = if report.partitions_refused == 0 { Style::Good } else { Style::Bad };
        let loaded = format!(
            "redrive loaded {} of {}",
            count(report.partitions_loaded as u64),
            count(partitions as u64)
        );
        // For example: "redrive loaded 50 of 50 partitions in 2 s    ids 900    records 4,000".
        writeln!(
            out,
            "\n  {} {} in {}    {}s {}    records {}\n",
            self.paint.style(style, loaded),
            if partitions == 1 { "partition" } else { "partitions" },
            duration(report.elapsed),
            report.noun(),
            count(report.ids),
            count(report.records),
        )
    }

    /// Writes which partition was ready last, and why.
    fn last_partition(&self, out: &mut dyn Write) -> io::Result<()> {
        let Some(last) = &self.report.last else { return self.labelled(out, "last partition", "none") };
        let lead = last.lead.map(|lead| format!(", {} after the previous one", duration(lead)));
        let text = format!("{} after {}{}", last.partition, duration(last.end), lead.unwrap_or_default());
        self.labelled(out, "last partition", text)?;
        self.labelled(out, "", &last.why)
    }

    fn content(&self, out: &mut dyn Write) -> io::Result<()> {
        let report = self.report;
        let text = match (report.live_bytes, report.superseded_bytes) {
            (Some(live), Some(superseded)) => {
                format!(
                    "{} live, {} superseded ({})",
                    size(live),
                    size(superseded),
                    percent(superseded, report.bytes)
                )
            }
            _ => format!("{}, live bytes could not be counted", size(report.bytes)),
        };
        self.labelled(out, "bytes", text)?;

        let number = |n| if n == 0 { "none".to_owned() } else { count(n) };
        match &report.content {
            LogContent::Transactions(content) => {
                let states = nonzero_counts(content.by_state.iter().copied());
                self.labelled(out, "states", states.as_deref().unwrap_or("no ids"))?;
                self.labelled(out, "pending completion", number(content.pending_completion))?;
            }
            LogContent::Offsets(content) => {
                self.labelled(out, "groups", number(content.groups))?;
                self.labelled(out, "committed offsets", number(content.offsets))?;
                self.labelled(out, "pending commits", number(content.pending_offsets))?;
            }
        }

        let per_id = match report.ids {
            0 => String::new(),
            ids => format!(", {:.1} bytes per {}", report.peak_map_bytes as f64 / ids as f64, report.noun()),
        };
        self.labelled(out, "maps", format!("{} at the peak{per_id}", size(report.peak_map_bytes)))
    }

    /// Writes the load times. Each row is a spread: the loads that have one page cache state and one number of threads.
    fn loads(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out)?;
        let spreads = &self.report.spreads;
        let rows = spreads.iter().map(|spread| {
            let mut kind = spread.kind.name().to_owned();
            if spread.valid_runs < spread.runs {
                kind.push_str(" (not valid)");
            }
            [
                kind,
                count(spread.threads as u64),
                count(spread.runs as u64),
                fine(spread.median),
                fine(spread.min),
                fine(spread.max),
            ]
        });
        table(out, &["LOADS", "THREADS", "RUNS", "MEDIAN", "MIN", "MAX"], rows)
    }

    /// Writes the effect of threads and of the page cache on the load time, such as "2.1 times as long as warm".
    fn comparisons(&self, out: &mut dyn Write) -> io::Result<()> {
        let spreads = &self.report.spreads;
        let is_warm = |spread: &Spread| spread.kind == RunKind::Warm;
        let warm_parallel = spreads.iter().find(|spread| is_warm(spread) && spread.threads != 1);
        let warm_single = spreads.iter().find(|spread| is_warm(spread) && spread.threads == 1);
        if let (Some(parallel), Some(single)) = (warm_parallel, warm_single) {
            let text = format!(
                "{}as long as {}, warm",
                times(single.median, parallel.median),
                counted(parallel.threads as u64, "thread")
            );
            self.labelled(out, "one thread", text)?;
        }
        if let Some(warm) = warm_parallel.or(warm_single) {
            for kind in [RunKind::AsFound, RunKind::Cold] {
                let Some(other) = spreads.iter().find(|spread| spread.kind == kind) else { continue };
                let label = if kind == RunKind::AsFound {
                    format!("{} ({})", kind.name(), self.report.cache)
                } else {
                    kind.name().to_owned()
                };
                self.labelled(out, &label, format!("{}as long as warm", times(other.median, warm.median)))?;
            }
        }

        for spread in spreads.iter().filter(|spread| spread.valid_runs < spread.runs) {
            let text = format!(
                "{} of {} loads found a page cache that was not {}",
                spread.runs - spread.valid_runs,
                spread.runs,
                spread.kind.name()
            );
            self.labelled(out, "not valid", self.paint.style(Style::Warning, text))?;
        }
        Ok(())
    }

    /// Writes the partitions that were ready last.
    fn partitions(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut partitions: Vec<&Partition> = self.report.partitions.iter().collect();
        if partitions.is_empty() {
            return Ok(());
        }
        writeln!(out)?;
        partitions.cold_sort_by_key(|partition| std::cmp::Reverse(partition.end()));
        let rows = partitions.iter().take(PARTITIONS_MAX).map(|partition| {
            let phases = &partition.phases;
            let superseded = partition.superseded_bytes;
            [
                partition.partition.to_string(),
                fine(partition.end()),
                fine(partition.wait),
                fine(phases.open),
                fine(phases.scan),
                fine(phases.index),
                fine(phases.finish),
                fine(phases.publish),
                fine(phases.decode),
                size(partition.bytes),
                superseded.map_or_else(|| "?".to_owned(), |bytes| percent(bytes, partition.bytes)),
                count(partition.ids as u64),
            ]
        });
        let names = [
            "PARTITION",
            "READY",
            "WAIT",
            "OPEN",
            "SCAN",
            "INDEX",
            "FINISH",
            "PUBLISH",
            "DECODE",
            "BYTES",
            "SUPERSEDED",
            self.report.coordinator.choose("IDS", "KEYS"),
        ];
        table(out, &names, rows)?;

        match partitions.len().saturating_sub(PARTITIONS_MAX) {
            0 => Ok(()),
            more => self.labelled(
                out,
                "",
                format_args!("and {} before them: --format json lists them", count(more as u64)),
            ),
        }
    }
}

fn ids(out: &mut dyn Write, content: &Transactions) -> io::Result<()> {
    let groups = content.id_groups.iter().filter(|group| group.ids > 1).take(ROWS_MAX);
    ranking(out, &["ID GROUP", "IDS", "RECORDS", "LIVE"], groups.map(group_row))?;
    let largest = content.largest_ids.iter().map(|id| {
        let name = cut(&id.id.transactional_id, ID_CHARS_MAX);
        [size(u64::from(id.bytes)), id.partition.to_string(), id.transaction_status.to_owned(), name]
    });
    ranking(out, &["LARGEST", "PARTITION", "STATE", "ID"], largest)?;
    let busiest = content.busiest_ids.iter().map(|id| {
        let records = match id.records_error {
            0 => count(id.records),
            error => format!("{} to {}", count(id.records), count(id.records.saturating_add(error))),
        };
        [records, id.partition.to_string(), cut(&id.transactional_id, ID_CHARS_MAX)]
    });
    ranking(out, &["RECORDS", "PARTITION", "BUSIEST ID"], busiest)
}

fn groups(out: &mut dyn Write, content: &Offsets) -> io::Result<()> {
    let names = ["BUSIEST GROUP", "PARTITION", "COMMITS", "OFFSETS", "INTERVAL"];
    ranking(out, &names, content.busiest_groups.iter().map(busy_row))?;
    let abandoned = content.abandoned_groups.iter().take(ROWS_MAX).map(abandoned_row);
    ranking(out, &["ABANDONED", "GROUPS", "KEYS", "LIVE"], abandoned)?;
    ranking(
        out,
        &["OPEN PRODUCER", "PARTITION", "FIRST OFFSET", "AGE"],
        content.oldest_open.iter().map(open_row),
    )
}

/// A table after an empty line, unless it has no rows.
fn ranking<const N: usize>(
    out: &mut dyn Write,
    names: &[&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> io::Result<()> {
    let mut rows = rows.peekable();
    if rows.peek().is_none() {
        return Ok(());
    }
    writeln!(out)?;
    table(out, names, rows)
}

/// Writes rows under their column names. Columns of text are aligned at the left, and the others at the right.
fn table<const N: usize>(
    out: &mut dyn Write,
    names: &[&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> io::Result<()> {
    let left = ["LOADS", "STATE", "ID", "BUSIEST ID", "ID GROUP", "OBSERVED", "BUSIEST GROUP", "ABANDONED"];
    writeln!(out, " {}", aligned(names, &left, rows).replace('\n', "\n "))
}

/// Formats a duration with enough precision to compare short ones.
fn fine(time: Duration) -> String {
    match time.as_micros() {
        0..1000 => format!("{} µs", time.as_micros()),
        1000..10_000 => format!("{:.1} ms", time.as_secs_f64() * 1e3),
        10_000..1_000_000 => format!("{} ms", time.as_millis()),
        1_000_000..60_000_000 => format!("{:.2} s", time.as_secs_f64()),
        _ => duration(time),
    }
}

/// The words before "as long as", such as `2.1 times `.
fn times(time: Duration, with: Duration) -> String {
    if with.is_zero() {
        return "not comparably ".to_owned();
    }
    format!("{:.1} times ", time.as_secs_f64() / with.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_stay_apart() {
        let text = |micros| fine(Duration::from_micros(micros));
        assert_eq!([text(0), text(999), text(1000), text(9949)], ["0 µs", "999 µs", "1.0 ms", "9.9 ms"]);
        assert_eq!([text(10_000), text(999_999)], ["10 ms", "999 ms"]);
        assert_eq!([text(1_000_000), text(59_940_000), text(60_000_000)], ["1.00 s", "59.94 s", "1 min"]);
        let second = Duration::from_secs(1);
        assert_eq!(times(second * 3, second * 2), "1.5 times ");
        assert_eq!(times(second, Duration::ZERO), "not comparably ");
    }
}
