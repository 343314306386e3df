//! The text output of `redrive verify`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use redrive::internals::ColdSort;
use redrive::internals::verify::{CrossCheck, LeftOut, Severity, VerifyReport};

use super::order::Urgency;
use super::report::{Report, Row};
use crate::input::load::shown_path;
use crate::output::console::{Paint, Style};
use crate::output::text::{count, counted, numbered, sanitize, size};
use crate::output::wrap::Wrap;

/// The width of the column of severities.
const INDENT: usize = 7;
/// The indentation of the summary.
const SUMMARY_INDENT: usize = 2;
/// The indentation of the continuation of a wrapped line in the summary.
const CONTINUATION_INDENT: usize = 4;
/// The number of routine notes that are listed for each kind. A routine note is one that a healthy directory can have.
const ROUTINE_NOTES_MAX: u64 = 2;

/// Writes the findings, then a summary.
pub(super) fn write(out: &mut dyn Write, report: &Report, paint: Paint, wrap: Wrap) -> io::Result<()> {
    write_findings(out, report, paint, wrap)?;
    for LeftOut { path, errors, notes } in report.left_out(report.files.all_left_out()) {
        writeln!(
            out,
            "…      {}: {} more errors, {} more notes",
            shown_path(path),
            count(*errors),
            count(*notes)
        )?;
    }

    let errors = report.errors();
    let notes = report.notes();
    if errors + notes > 0 {
        writeln!(out)?;
    }

    write_counts(out, &report.files)?;
    write_cross_check(out, report, wrap)?;
    write_prediction(out, report, wrap)?;

    let verdict = match errors {
        0 if report.has_unchecked_records() => paint.style(Style::Warning, "not fully checked"),
        0 => paint.style(Style::Good, "no errors"),
        errors => paint.style(Style::Bad, counted(errors, "error")),
    };
    writeln!(out, "  {verdict}, {}", counted(notes, "note"))
}

/// Writes how much was read.
fn write_counts(out: &mut dyn Write, files: &VerifyReport) -> io::Result<()> {
    let counts = files.counts();
    writeln!(
        out,
        "  {} · {} · {} · {} · {}",
        counted(files.partitions.len() as u64, "partition"),
        counted(counts.segments, "segment"),
        size(counts.bytes),
        numbered(counts.batches, "batch", "batches"),
        counted(counts.records, "record"),
    )?;
    writeln!(
        out,
        "  {} · {} · {}",
        numbered(counts.index_entries, "index entry", "index entries"),
        numbered(counts.time_index_entries, "time index entry", "time index entries"),
        numbered(counts.transaction_index_entries, "transaction index entry", "transaction index entries"),
    )?;
    writeln!(
        out,
        "  {}, {} compared with the log",
        counted(counts.snapshots, "producer snapshot"),
        count(counts.snapshots_compared),
    )
}

/// Writes the result of checking the open transactions against the transaction log, or why that was skipped.
fn write_cross_check(out: &mut dyn Write, report: &Report, wrap: Wrap) -> io::Result<()> {
    match &report.transactions {
        Ok(CrossCheck { distinct_open, distinct_undecided, .. }) => {
            let undecided = if *distinct_undecided == 0 {
                String::new()
            } else {
                format!(", {} undecided (see redrive find-hanging)", count(*distinct_undecided as u64))
            };
            let open = counted(*distinct_open as u64, "open transaction");
            writeln!(out, "  {open} checked against the coordinators{undecided}")
        }
        Err(reason) => {
            let text = format!("transactions not checked against the coordinators: {reason}");
            wrap.write(out, "  ", CONTINUATION_INDENT, &text)
        }
    }
}

/// Writes what was not checked, and then the prediction of a broker's startup.
fn write_prediction(out: &mut dyn Write, report: &Report, wrap: Wrap) -> io::Result<()> {
    let sentence = &report.prediction.sentence;
    let mut listed = BTreeSet::new();
    for reason in report.checks.iter().filter_map(|check| check.reason.as_ref()) {
        // Each reason is printed once. Several checks can have the same reason, and the prediction may already end with
        // it.
        let is_new = listed.insert(reason);
        if is_new && !sentence.ends_with(reason) {
            wrap.write(out, "  not checked: ", CONTINUATION_INDENT, &sanitize(reason))?;
        }
    }
    wrap.paragraph(out, SUMMARY_INDENT, &sanitize(sentence))
}

/// Writes the findings, most urgent first. Most routine notes are only counted, because a crash leaves them in every
/// partition and they would push the urgent findings off the screen.
fn write_findings(out: &mut dyn Write, report: &Report, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let mut rows: Vec<_> = report.rows(report.files.all_findings()).collect();
    rows.cold_sort_by_key(|row| row.urgency);

    let mut routine_counts = BTreeMap::<&str, u64>::new();
    rows.retain(|row| {
        if row.urgency != Urgency::Routine {
            return true;
        }
        let seen = routine_counts.entry(row.kind).or_default();
        *seen += 1;
        *seen <= ROUTINE_NOTES_MAX
    });

    for (number, row) in rows.iter().enumerate() {
        write_row(out, row, paint, wrap)?;
        // A remedy that consecutive findings share is written once, after the last of them.
        let is_shared_with_next = rows.get(number + 1).is_some_and(|next| next.remedy == row.remedy);
        if !is_shared_with_next {
            row.remedy.iter().try_for_each(|step| step.write(out, INDENT, wrap))?;
        }
    }

    for (kind, total) in routine_counts.into_iter().filter(|(_, total)| *total > ROUTINE_NOTES_MAX) {
        let more = counted(total - ROUTINE_NOTES_MAX, "more note");
        wrap.write(out, "…      ", INDENT, &format!("{more} [{kind}]; --format ndjson lists all"))?;
    }
    Ok(())
}

fn write_row(out: &mut dyn Write, row: &Row<'_>, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let style = if row.severity == Severity::Error { Style::Bad } else { Style::Warning };
    // Pad first: colour codes have no width.
    let severity = paint.style(style, format_args!("{:<5}", row.severity.name()));

    // The place reads "PATH at offset 7, byte 120", or "PATH at byte 120" without an offset.
    let mut place = shown_path(row.path);
    if let Some(offset) = row.offset {
        place += &format!(" at offset {offset}");
    }
    if let Some(position) = row.position {
        place += &format!("{} byte {position}", if row.offset.is_some() { "," } else { " at" });
    }

    let is_repaired = row.is_repaired_at_start && row.severity == Severity::Error;
    let repaired = if is_repaired { "; a broker repairs this at startup" } else { "" };
    let kind = paint.style(Style::Dim, format_args!("[{}]", row.kind));
    wrap.write(
        out,
        &format!("{severity}  "),
        INDENT,
        &format!("{place}: {}{repaired} {kind}", sanitize(&row.message)),
    )
}
