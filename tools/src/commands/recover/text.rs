//! Text output of `recover`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::Path;

use redrive::internals::FileChange;
use redrive::log::SegmentRecovery;

use super::report::{Outcome, PartitionReport, Recovered, Report, participle};
use super::salvage;
use crate::input::load::shown_path;
use crate::output::console::{Paint, Style};
use crate::output::text::{count, counted, first_few, numbered, sanitize};
use crate::output::wrap::Wrap;

/// Maximum number of names shown in a list.
const NAMES_MAX: usize = 6;

/// Writes a paragraph for each partition with findings, then the repairs and the changed files, and then the totals.
pub(super) fn write(out: &mut dyn Write, report: &Report, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let be = verb_prefix(report);
    for partition in &report.partitions {
        write_partition(out, partition, be, paint, wrap)?;
    }
    for (path, reason) in &report.repairs {
        let text = format!("{}: {}", shown_path(relative_to(&report.root, path)), sanitize(reason));
        wrap.write(out, &format!("{be}repaired: "), 4, &text)?;
    }
    write_files(out, report, be, wrap)?;

    for notice in &report.notices {
        let text = format!("{}: {}", shown_path(&notice.path), sanitize(&notice.kind.to_string()));
        wrap.write(out, "note: ", 6, &text)?;
    }
    let warnings = salvage::warnings(&report.salvage);
    for warning in &warnings {
        wrap.write(out, "warning: ", 9, warning)?;
    }
    let items_written =
        report.changed() + report.refused() + report.files.len() + report.notices.len() + warnings.len();
    if items_written > 0 {
        writeln!(out)?;
    }

    let shutdown = if report.was_clean { "was cleanly shut down" } else { "was not cleanly shut down" };
    let totals = format!(
        "{} {shutdown} · {} · {} scanned",
        shown_path(&report.root),
        counted(report.partitions.len() as u64, "partition"),
        counted(report.segments() as u64, "segment"),
    );
    wrap.write(out, "  ", 4, &totals)?;
    wrap.write(out, "  ", 4, &verdict(report, be, paint))
}

/// The words before each verb, which the functions in this file call `be`. They turn "2 segments truncated" into
/// "2 segments would be truncated" in a dry run.
fn verb_prefix(report: &Report) -> &'static str {
    if report.is_dry_run { "would be " } else { "" }
}

/// The last line: the losses and refusals, or that there are none.
fn verdict(report: &Report, be: &str, paint: Paint) -> String {
    let mut problems = Vec::new();
    if report.salvage.has_loss() {
        problems.push(format!("{be}salvaged with losses"));
    }
    if report.missing_partition.is_some() {
        problems.push("a partition is missing".to_owned());
    }
    let truncations: Vec<u64> = report.lossy_truncations().collect();
    if !truncations.is_empty() {
        problems.push(format!(
            "{} {be}truncated by {} bytes",
            counted(truncations.len() as u64, "segment"),
            count(truncations.iter().sum())
        ));
    }
    for (number, noun, participle) in [
        (report.dropped(), "segment", "deleted"),
        (report.resets(), "log", "emptied"),
        (report.recovered().filter(|one| one.missing.is_some()).count(), "log", "left incomplete"),
        (report.refused() + report.inactive_failed(), "partition", "refused"),
    ] {
        if number > 0 {
            problems.push(format!("{} {be}{participle}", counted(number as u64, noun)));
        }
    }

    if !problems.is_empty() {
        paint.style(Style::Bad, problems.join(" · "))
    } else if report.had_nothing_to_do() {
        paint.style(Style::Good, "no repair was needed")
    } else {
        paint.style(Style::Good, format!("{be}recovered, no record lost"))
    }
}

/// Lists every changed file, with a line for each kind of change in each directory.
fn write_files(out: &mut dyn Write, report: &Report, be: &str, wrap: Wrap) -> io::Result<()> {
    let mut lines: BTreeMap<(&Path, FileChange), Vec<String>> = BTreeMap::new();
    for (path, change) in &report.files {
        let directory = relative_to(&report.root, path.parent().unwrap_or(path));
        let name = sanitize(&path.file_name().unwrap_or_default().to_string_lossy());
        lines.entry((directory, *change)).or_default().push(name);
    }

    if !lines.is_empty() {
        writeln!(out, "files")?;
    }
    for ((directory, change), names) in lines {
        let place =
            if directory == Path::new("") { String::new() } else { format!(" in {}", shown_path(directory)) };
        // For example: "would be removed in orders-0: a.index, b.index".
        wrap.write(out, "    ", 6, &format!("{be}{}{place}: {}", participle(change), names.join(", ")))?;
    }
    Ok(())
}

/// A sentence for each changed file that belongs to none of the reported partitions, and so to no line of ndjson.
pub(super) fn changes_outside_partitions(report: &Report) -> Vec<String> {
    let be = verb_prefix(report);
    let partitions: BTreeSet<_> =
        report.partitions.iter().map(|one| report.root.join(one.topic_partition.to_string())).collect();

    let mut sentences = Vec::new();
    for (path, change) in &report.files {
        if path.ancestors().any(|directory| partitions.contains(directory)) {
            continue;
        }
        let name = shown_path(relative_to(&report.root, path));
        let reason = report.repairs.get(path).map(|reason| format!(": {reason}")).unwrap_or_default();
        sentences.push(format!("{be}{}: {name}{reason}", participle(*change)));
    }
    sentences
}

fn relative_to<'p>(root: &Path, path: &'p Path) -> &'p Path {
    path.strip_prefix(root).unwrap_or(path)
}

fn write_partition(
    out: &mut dyn Write,
    partition: &PartitionReport,
    be: &str,
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    let name = sanitize(&partition.topic_partition.to_string());
    match &partition.outcome {
        Outcome::Refused { sentence, hint, .. } => {
            let refused = paint.style(Style::Bad, "refused");
            let text = format!("{refused}: {}{hint}", sanitize(sentence));
            wrap.write(out, &format!("{}  ", paint.style(Style::Bold, name)), 4, &text)
        }
        Outcome::Recovered(recovered) if recovered.has_findings() => {
            writeln!(
                out,
                "{}  offsets {} to {}",
                paint.style(Style::Bold, name),
                recovered.log_start_offset,
                recovered.log_end_offset
            )?;
            changes(recovered, be, paint).iter().try_for_each(|change| wrap.write(out, "    ", 6, change))
        }
        Outcome::Recovered(_) => Ok(()),
    }
}

/// A sentence for each change to a partition.
fn changes(recovered: &Recovered, be: &str, paint: Paint) -> Vec<String> {
    let mut changes = recovered.salvaged.as_ref().map_or_else(Vec::new, |log| salvage::changes(log, be));
    let recovery = &recovered.recovery;
    if let Some(missing) = &recovered.missing {
        changes.push(paint.style(Style::Bad, sanitize(&missing.to_string())));
    }
    for segment in &recovery.segments {
        if let Some(sentence) = describe_truncation(recovered, segment) {
            changes.push(format!("{be}{}: {}", paint.style(Style::Bad, "truncated"), sanitize(&sentence)));
        }
    }
    if recovery.was_reset {
        let emptied = paint.style(Style::Bad, "emptied");
        changes.push(format!("{be}{emptied}: the log ends before its log start offset"));
    }
    if !recovery.dropped.is_empty() {
        let dropped = paint.style(Style::Bad, "deleted");
        let bases = first_few(recovery.dropped.iter().map(ToString::to_string), NAMES_MAX);
        changes.push(format!("later segments {be}{dropped}, by base offset: {bases}"));
    }

    let mut by_reason: BTreeMap<String, (usize, u64)> = BTreeMap::new();
    for segment in &recovery.segments {
        let (segments, batches) = by_reason.entry(segment.why.to_string()).or_default();
        *segments += 1;
        *batches += segment.batches;
    }
    for (reason, (segments, batches)) in by_reason {
        changes.push(format!(
            "indexes {be}rebuilt for {}, {}: {}",
            counted(segments as u64, "segment"),
            numbered(batches, "batch", "batches"),
            sanitize(&reason)
        ));
    }

    for (offset, reason) in &recovery.producers.unusable {
        let unusable = paint.style(Style::Warning, "unusable");
        changes.push(format!("producer snapshot {offset} {unusable}, {be}deleted: {}", sanitize(reason)));
    }
    if recovery.sync_had_failed {
        changes.push(format!("{be}rewritten from the recovery point: a sync failed before the shutdown"));
    }
    if !recovery.tidied.is_empty() {
        changes.push(format!(
            "leftover files {be}cleaned up: {}",
            first_few(recovery.tidied.iter().map(|name| sanitize(name)), NAMES_MAX)
        ));
    }
    changes
}

/// Describes a segment's truncation, if it has one: "NAME.log at offset 7, byte 512, 90 bytes: REASON".
fn describe_truncation(recovered: &Recovered, segment: &SegmentRecovery) -> Option<String> {
    let cut = segment.cut.as_ref()?;
    let offset = match recovered.truncated_at.get(&segment.base_offset) {
        Some(offset) => format!("offset {offset}, "),
        None => String::new(),
    };
    let gap = if segment.leaves_gap { "; later segments are kept, which leaves an offset gap" } else { "" };
    Some(format!(
        "{:020}.log at {offset}byte {}, {} bytes: {}{gap}",
        segment.base_offset.0,
        count(cut.position),
        count(cut.bytes),
        cut.reason
    ))
}
