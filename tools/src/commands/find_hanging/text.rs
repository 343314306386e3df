//! Prints the report of `redrive find-hanging` for people. A transaction with many partitions is shown once, and not
//! for each of them.

use std::collections::{BTreeMap, HashSet};
use std::io::{self, Write};
use std::time::Duration;

use redrive::internals::{ColdCollect, ColdSort};

use super::report::{FindingKind, HangingReport, TransactionFinding};
use crate::cluster::partitions::EndOffsets;
use crate::diagnosis::step::Step;
use crate::output::console::{Paint, Style};
use crate::output::row::ranges;
use crate::output::text::{count, counted, cut, duration, sanitize};
use crate::output::wrap::Wrap;

/// The indentation of the lines below a transaction's first line.
const DETAIL_INDENT: usize = 6;

/// Writes each transaction once, under the partitions that it blocks, and then a summary.
pub(super) fn write(out: &mut dyn Write, report: &HangingReport, paint: Paint, wrap: Wrap) -> io::Result<()> {
    // A transaction is a list of findings, one for each of its partitions. Transactions that block the same partitions
    // share a heading.
    let mut by_partitions = BTreeMap::<Vec<_>, Vec<_>>::new();
    for findings in report.by_transaction() {
        let partitions = findings.iter().map(|finding| &finding.partition).collect();
        by_partitions.entry(partitions).or_default().push(findings);
    }

    for mut transactions in by_partitions.into_values() {
        transactions.cold_sort_by_key(|findings| findings[0].transaction.first_offset);
        for same_topic in transactions[0].chunk_by(|a, b| a.partition.topic == b.partition.topic) {
            write_heading(out, same_topic, paint)?;
        }
        for findings in &transactions {
            write_transaction(out, report, findings, paint, wrap)?;
            // Committed records must be saved before any abort, so their partitions come first, with their own steps.
            let (committed, others): (Vec<_>, Vec<_>) =
                findings.iter().copied().partition(|finding| finding.committed);
            write_remedies(out, &committed, wrap)?;
            write_remedies(out, &others, wrap)?;
        }
        writeln!(out)?;
    }

    write_summary(out, report, paint)
}

/// Names the blocked partitions of one topic, and says how far their last stable offsets lag.
fn write_heading(out: &mut dyn Write, findings: &[&TransactionFinding], paint: Paint) -> io::Result<()> {
    let lag_of =
        |offsets: EndOffsets| u64::try_from(offsets.high_watermark - offsets.last_stable_offset).unwrap_or(0);
    let (name, lag_text) = if let [only] = findings {
        let lag_text = only.offsets.map(|offsets| {
            let lag = count(lag_of(offsets));
            format!("  last stable offset {}, {lag} below the high watermark", offsets.last_stable_offset)
        });
        (only.partition.to_string(), lag_text)
    } else {
        let numbers = ranges(&findings.iter().map(|finding| finding.partition.partition).cold_collect());
        let name = format!("{}, partitions {numbers}", findings[0].partition.topic);
        let max_lag = findings.iter().filter_map(|finding| finding.offsets).map(lag_of).max();
        let lag_text =
            max_lag.map(|lag| format!("  last stable offsets up to {} below the high watermark", count(lag)));
        (name, lag_text)
    };
    writeln!(out, "{}{}", paint.style(Style::Bold, sanitize(&name)), lag_text.unwrap_or_default())
}

fn write_transaction(
    out: &mut dyn Write,
    report: &HangingReport,
    findings: &[&TransactionFinding],
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    let TransactionFinding { kind, transaction, .. } = findings[0];
    let style =
        if matches!(kind, FindingKind::Hanging | FindingKind::Late) { Style::Bad } else { Style::Warning };
    let label = paint.style(style, format_args!("{}-transaction", kind.name()));
    let place = match findings.len() {
        1 => format!("since offset {}", transaction.first_offset),
        partitions => format!("in {}", counted(partitions as u64, "partition")),
    };
    let idle_ms = findings.iter().filter_map(|finding| report.idle_ms(finding)).min();
    let idle = idle_ms.map(|ms| format!(", last record {} ago", duration(Duration::from_millis(ms))));
    let facts = format!(
        "producer {} epoch {}, open {place}{}",
        transaction.producer_id,
        transaction.producer_epoch,
        idle.unwrap_or_default()
    );
    wrap.write(out, &format!("  {label}  "), DETAIL_INDENT, &facts)?;

    let mut seen = HashSet::new();
    for finding in findings {
        let is_new_reason = seen.insert(&finding.reason);
        if is_new_reason {
            wrap.paragraph(out, DETAIL_INDENT, &sanitize(&finding.reason))?;
        }
    }
    Ok(())
}

/// Writes each action once, with the command for each partition that needs its own.
fn write_remedies(out: &mut dyn Write, findings: &[&TransactionFinding], wrap: Wrap) -> io::Result<()> {
    let mut seen = HashSet::new();
    let mut steps: Vec<&Step> = findings.iter().flat_map(|finding| &finding.remedy).collect();
    steps.retain(|step| seen.insert((step.action(), step.command())));

    let mut first_positions = BTreeMap::new();
    for (position, step) in steps.iter().enumerate() {
        first_positions.entry(step.action()).or_insert(position);
    }
    // Put the steps without a command, which are warnings, before the first command.
    steps.sort_by_key(|step| (step.command().is_some(), first_positions[step.action()]));
    for same_action in steps.chunk_by(|a, b| a.action() == b.action()) {
        same_action[0].write(out, DETAIL_INDENT, wrap)?;
        for command in same_action[1..].iter().filter_map(|step| step.command()) {
            writeln!(out, "        {command}")?;
        }
    }
    Ok(())
}

fn write_summary(out: &mut dyn Write, report: &HangingReport, paint: Paint) -> io::Result<()> {
    let kinds = [FindingKind::Hanging, FindingKind::Late, FindingKind::Undecided]
        .into_iter()
        .filter(|kind| report.count(*kind) > 0);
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
        counted(report.distinct_transactions() as u64, "open transaction")
    )
}
