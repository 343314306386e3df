//! Text output.

use std::io::{self, Write};
use std::time::Duration;

use super::report::{Kind, Report};
use crate::output::console::{Paint, Style};
use crate::output::text::{count, counted, cut, duration, sanitize};
use crate::output::wrap::Wrap;

/// Writes the findings by partition, then a summary.
pub(super) fn write(out: &mut dyn Write, report: &Report, paint: Paint, wrap: Wrap) -> io::Result<()> {
    for findings in report.findings.chunk_by(|a, b| a.partition == b.partition) {
        let offsets = findings[0].offsets.map(|(stable, end)| {
            let lag = count(u64::try_from(end - stable).unwrap_or(0));
            format!("  last stable offset {stable}, {lag} below the high watermark")
        });
        let name = paint.style(Style::Bold, sanitize(&findings[0].partition.to_string()));
        writeln!(out, "{name}{}", offsets.unwrap_or_default())?;
        for open in findings {
            let kind = open.kind;
            let style = if matches!(kind, Kind::Hanging | Kind::Late) { Style::Bad } else { Style::Warning };
            let idle = report
                .idle_ms(open)
                .map(|ms| format!(", last record {} ago", duration(Duration::from_millis(ms))));
            let label = paint.style(style, format_args!("{}-transaction", kind.name()));
            let facts = format!(
                "producer {} epoch {}, open since offset {}{}",
                open.transaction.producer_id,
                open.transaction.producer_epoch,
                open.transaction.first_offset,
                idle.unwrap_or_default(),
            );
            wrap.write(out, &format!("  {label}  "), 6, &facts)?;
            wrap.paragraph(out, 6, &sanitize(&open.reason))?;
            open.remedy.iter().try_for_each(|step| step.write(out, 6, wrap))?;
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
    if report.hides_topics {
        found.push("topics may be hidden".to_owned());
    }
    let verdict = if found.is_empty() {
        paint.style(Style::Good, "none hanging")
    } else {
        paint.style(Style::Bad, found.join(", "))
    };
    let cluster =
        report.cluster_id.as_ref().map(|id| format!("cluster {} · ", cut(id, 100))).unwrap_or_default();
    let partitions = counted(report.partitions as u64, "partition");
    writeln!(
        out,
        "  {cluster}{partitions} · {} · {verdict}",
        counted(report.open_transactions as u64, "open transaction")
    )
}
