//! The text output of `redrive verify`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use redrive::inspect::CrossCheck;
use redrive::inspect::verify::{LeftOut, Severity};
use redrive::internals::ColdSort;

use super::order::Urgency;
use super::report::{Report, Row};
use crate::input::load::shown_path;
use crate::output::console::{Paint, Style};
use crate::output::text::{count, counted, numbered, sanitize, size};
use crate::output::wrap::Wrap;

/// The width of the column of severities.
const INDENT: usize = 7;
/// The number of routine notes that are listed for each kind. A routine note is one that a healthy directory can have.
const ROUTINE_NOTES_MAX: u64 = 2;

/// Writes the findings, then a summary.
pub(super) fn write(out: &mut dyn Write, report: &Report, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let Report { files, transactions, .. } = report;
    write_findings(out, report, paint, wrap)?;
    for LeftOut { path, errors, notes } in report.left_out(files.all_left_out()) {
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
    )?;

    match transactions {
        Ok(CrossCheck { distinct_open: open, distinct_undecided: undecided, .. }) => {
            let undecided = match undecided {
                0 => String::new(),
                some => format!(", {} undecided (see redrive find-hanging)", count(*some as u64)),
            };
            let open = counted(*open as u64, "open transaction");
            writeln!(out, "  {open} checked against the coordinators{undecided}")?;
        }
        Err(reason) => {
            wrap.write(out, "  ", 4, &format!("transactions not checked against the coordinators: {reason}"))?
        }
    }

    let sentence = &report.prediction.sentence;
    let mut listed = BTreeSet::new();
    for reason in report.checks.iter().filter_map(|check| check.reason.as_ref()) {
        // Each reason is printed once. Several checks can have the same reason, and the prediction may already end with
        // it.
        if listed.insert(reason) && !sentence.ends_with(reason) {
            wrap.write(out, "  not checked: ", 4, &sanitize(reason))?;
        }
    }
    wrap.paragraph(out, 2, &sanitize(sentence))?;

    let verdict = match errors {
        0 if report.has_unchecked_records() => paint.style(Style::Warning, "not fully checked"),
        0 => paint.style(Style::Good, "no errors"),
        errors => paint.style(Style::Bad, counted(errors, "error")),
    };
    writeln!(out, "  {verdict}, {}", counted(notes, "note"))
}

/// Writes the findings, most urgent first. Most routine notes are only counted, because a crash leaves them in every
/// partition and they would push the urgent findings off the screen.
fn write_findings(out: &mut dyn Write, report: &Report, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let mut rows: Vec<_> = report.rows(report.files.all_findings()).collect();
    rows.cold_sort_by_key(|row| row.urgency);
    let mut routine = BTreeMap::<&str, u64>::new();
    rows.retain(|row| {
        if row.urgency != Urgency::Routine {
            return true;
        }
        let seen = routine.entry(row.kind).or_default();
        *seen += 1;
        *seen <= ROUTINE_NOTES_MAX
    });

    for (number, row) in rows.iter().enumerate() {
        write_row(out, row, paint, wrap)?;
        // Consecutive findings with the same remedy share it.
        if rows.get(number + 1).is_none_or(|next| next.remedy != row.remedy) {
            row.remedy.iter().try_for_each(|step| step.write(out, INDENT, wrap))?;
        }
    }

    for (kind, total) in routine.into_iter().filter(|(_, total)| *total > ROUTINE_NOTES_MAX) {
        let more = counted(total - ROUTINE_NOTES_MAX, "more note");
        wrap.write(out, "…      ", INDENT, &format!("{more} [{kind}]; --format ndjson lists all"))?;
    }
    Ok(())
}

fn write_row(out: &mut dyn Write, row: &Row<'_>, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let style = if row.severity == Severity::Error { Style::Bad } else { Style::Warning };
    // Pad first: colour codes have no width.
    let severity = paint.style(style, format_args!("{:<5}", row.severity.name()));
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
