//! Text output.

use std::io::{self, Write};
use std::time::Duration;

use redrive::inspect::Diagnosis;

use super::advice::advice;
use super::report::{Kind, Report, reason};
use crate::output::console::{Paint, Style};
use crate::output::text::{count, counted, duration, sanitize};

/// Writes the findings by partition, then a summary.
pub(super) fn write(out: &mut dyn Write, report: &Report<'_>, paint: Paint) -> io::Result<()> {
    let findings: Vec<_> = report.findings().collect();
    for findings in findings.chunk_by(|a, b| a.1.partition == b.1.partition) {
        let Diagnosis { partition, offsets, .. } = findings[0].1;
        let stable = offsets.last_stable_offset;
        writeln!(
            out,
            "{}  last stable offset {stable}, {} below the high watermark",
            paint.style(Style::Bold, sanitize(&partition.topic_partition.to_string())),
            count(u64::try_from(offsets.high_watermark.0 - stable.0).unwrap_or(0))
        )?;
        for &(kind, open) in findings {
            let style = if kind == Kind::Undecided { Style::Warning } else { Style::Bad };
            let idle = report
                .idle_ms(open)
                .map(|ms| format!(", last record {} ago", duration(Duration::from_millis(ms))));
            writeln!(
                out,
                "  {}  producer {} epoch {}, open since offset {}{}\n      {}",
                paint.style(style, format_args!("{}-transaction", kind.name())),
                open.transaction.producer_id,
                open.transaction.producer_epoch,
                open.transaction.first_offset,
                idle.unwrap_or_default(),
                sanitize(&reason(open))
            )?;
            advice(open, report.dirs).iter().try_for_each(|step| step.write(out, "      "))?;
        }
        writeln!(out)?;
    }
    let kinds =
        [Kind::Hanging, Kind::Late, Kind::Undecided].into_iter().filter(|kind| report.count(*kind) > 0);
    let mut found: Vec<_> =
        kinds.map(|kind| format!("{} {}", count(report.count(kind) as u64), kind.name())).collect();
    if report.incomplete() > 0 {
        found.push(format!("{} not fully checked", counted(report.incomplete() as u64, "partition")));
    }
    let verdict = if found.is_empty() {
        paint.style(Style::Good, "none hanging")
    } else {
        paint.style(Style::Bad, found.join(", "))
    };
    let partitions = counted(report.open.partitions as u64, "partition");
    writeln!(
        out,
        "  {partitions} · {} · {verdict}",
        counted(report.open.transactions.len() as u64, "open transaction")
    )
}
