//! Findings for people.

use std::io::{self, Write};
use std::time::Duration;

use super::command::Report;
use super::judge::{Finding, Kind};
use crate::output::console::{Paint, Style, shell_word};
use crate::output::text::{count, counted, duration, sanitize};

/// The findings by partition, what to do about them, and what was looked at.
pub(super) fn write(out: &mut dyn Write, report: &Report<'_>, paint: Paint) -> io::Result<()> {
    let same = |a: &Finding<'_>, b: &Finding<'_>| std::ptr::eq(a.replica, b.replica);
    for findings in report.findings.chunk_by(same) {
        write_partition(out, findings, paint)?;
    }
    let of = |kind| report.findings.iter().find(|finding| finding.kind == kind);
    if let Some(Finding { replica, transaction, .. }) = of(Kind::Hanging) {
        let partition = &replica.partition.topic_partition;
        writeln!(
            out,
            "  a hanging one has to be aborted: kafka-transactions.sh --bootstrap-server HOST:PORT abort --topic {} \
             --partition {} --start-offset {}",
            sanitize(&partition.topic),
            partition.partition,
            transaction.first_offset
        )?;
        if let Some(root) = replica.partition.path.parent().filter(|_| !report.is_moving) {
            writeln!(
                out,
                "  while its broker is stopped: redrive abort {} {} --producer-id {} --dry-run",
                shell_word(root.as_os_str()),
                sanitize(&partition.to_string()),
                transaction.producer_id
            )?;
        }
    }
    if of(Kind::Late).is_some() {
        writeln!(
            out,
            "  a late one is its coordinator's: redrive describe LOG_DIR ID --history says how far that got"
        )?;
    }
    if of(Kind::Undecided).is_some() {
        writeln!(
            out,
            "  an undecided one takes the directories of all brokers to decide, copied at one moment"
        )?;
    }
    let kinds = [(Kind::Hanging, "hanging"), (Kind::Late, "late"), (Kind::Undecided, "undecided")];
    let found = kinds.map(|(kind, name)| (report.count(kind), name));
    let found: Vec<_> = found.iter().filter(|(number, _)| *number > 0).collect();
    let verdict = match &found[..] {
        [] => paint.style(Style::Good, "none hangs"),
        found => {
            let found: Vec<_> =
                found.iter().map(|(number, name)| format!("{} {name}", count(*number as u64))).collect();
            paint.style(Style::Bad, found.join(", "))
        }
    };
    writeln!(
        out,
        "  {} · {} · {verdict}",
        counted(report.partitions as u64, "partition"),
        counted(report.open as u64, "open transaction")
    )
}

fn write_partition(out: &mut dyn Write, findings: &[Finding<'_>], paint: Paint) -> io::Result<()> {
    let Some(Finding { replica, .. }) = findings.first() else { return Ok(()) };
    let name = sanitize(&replica.partition.topic_partition.to_string());
    let (stable, high) = (replica.offsets.last_stable_offset, replica.offsets.high_watermark);
    let behind = u64::try_from(high.0 - stable.0).unwrap_or(0);
    writeln!(
        out,
        "{}  committed records can be read up to offset {stable}, {} below the high watermark",
        paint.style(Style::Bold, name),
        count(behind)
    )?;
    for Finding { kind, transaction, reason, idle_ms, .. } in findings {
        let style = if *kind == Kind::Undecided { Style::Warning } else { Style::Bad };
        let idle = idle_ms.and_then(|ms| u64::try_from(ms).ok()).map(Duration::from_millis);
        let idle = idle.map_or_else(String::new, |idle| format!(", last record {} ago", duration(idle)));
        writeln!(
            out,
            "  {}  producer {} epoch {}, open since offset {}{idle}\n      {}",
            paint.style(style, kind.name()),
            transaction.producer_id,
            transaction.producer_epoch,
            transaction.first_offset,
            sanitize(reason)
        )?;
    }
    writeln!(out)
}
