//! Findings for people.

use std::fmt::Display;
use std::io::{self, Write};

use redrive::inspect::verify::{Finding, LeftOut, Severity};

use super::command::Report;
use super::transactions::Transactions;
use crate::input::load::shown_path;
use crate::output::console::{Paint, Style};
use crate::output::text::{count, counted, sanitize, size};

/// A line for each finding, then what was looked at.
pub(super) fn write(out: &mut dyn Write, report: &Report, paint: Paint) -> io::Result<()> {
    let Report { files, transactions } = report;
    write_findings(out, &files.findings, &files.left_out, paint)?;
    for partition in &files.partitions {
        write_findings(out, &partition.findings, &partition.left_out, paint)?;
    }
    if let Ok(Transactions { findings, left_out, .. }) = transactions {
        for finding in findings {
            write_finding(out, (finding.severity, finding.kind), finding, "", paint)?;
        }
        left_out.iter().try_for_each(|left_out| write_left_out(out, left_out))?;
    }
    let (errors, notes) = (report.errors(), report.notes());
    if errors + notes > 0 {
        writeln!(out)?;
    }
    let counts = files.counts();
    writeln!(
        out,
        "  {} · {} · {} · {} batches · {} records",
        counted(files.partitions.len() as u64, "partition"),
        counted(counts.segments, "segment"),
        size(counts.bytes),
        count(counts.batches),
        count(counts.records),
    )?;
    writeln!(
        out,
        "  {} index entries · {} time index entries · {} of aborted transactions",
        count(counts.index_entries),
        count(counts.time_index_entries),
        count(counts.transaction_index_entries),
    )?;
    writeln!(
        out,
        "  {} producer snapshots, {} compared with the log",
        count(counts.snapshots),
        count(counts.snapshots_compared),
    )?;
    match transactions {
        Ok(Transactions { open, undecided, .. }) => {
            let undecided = match undecided {
                0 => String::new(),
                some => format!(", {} undecided: redrive find-hanging says why", count(*some as u64)),
            };
            let open = counted(*open as u64, "open transaction");
            writeln!(out, "  {open} held against the coordinators{undecided}")?;
        }
        Err(reason) => writeln!(out, "  transactions not held against the coordinators: {reason}")?,
    }
    let verdict = match errors {
        0 => paint.style(Style::Good, "no errors"),
        errors => paint.style(Style::Bad, counted(errors, "error")),
    };
    writeln!(out, "  {verdict}, {}", counted(notes, "note"))
}

fn write_findings(
    out: &mut dyn Write,
    findings: &[Finding],
    left_out: &[LeftOut],
    paint: Paint,
) -> io::Result<()> {
    for finding in findings {
        let repaired = match finding.is_repaired_at_start && finding.severity == Severity::Error {
            true => "; a broker puts it right at its start",
            false => "",
        };
        write_finding(out, (finding.severity, finding.kind.name()), finding, repaired, paint)?;
    }
    left_out.iter().try_for_each(|left_out| write_left_out(out, left_out))
}

fn write_finding(
    out: &mut dyn Write,
    (severity, kind): (Severity, &str),
    sentence: &impl Display,
    more: &str,
    paint: Paint,
) -> io::Result<()> {
    let style = match severity {
        Severity::Error => Style::Bad,
        Severity::Note => Style::Warning,
    };
    // Padded before it is painted: the codes have no width.
    let severity = paint.style(style, format_args!("{:<5}", severity.name()));
    let kind = paint.style(Style::Dim, format_args!("[{kind}]"));
    writeln!(out, "{severity}  {}{more} {kind}", sanitize(&sentence.to_string()))
}

fn write_left_out(out: &mut dyn Write, LeftOut { path, errors, notes }: &LeftOut) -> io::Result<()> {
    let path = shown_path(path);
    writeln!(out, "…      {path}: {} more errors, {} more notes", count(*errors), count(*notes))
}
