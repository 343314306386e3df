//! Text output of `recover`.

use std::collections::BTreeMap;
use std::io::{self, Write};

use redrive::log::SegmentRecovery;

use super::report::{Outcome, PartitionReport, Recovered, Report};
use super::salvage;
use crate::input::load::shown_path;
use crate::output::console::{Paint, Style};
use crate::output::text::{count, counted, numbered, sanitize};
use crate::output::wrap::Wrap;

/// Maximum number of names shown in a list.
const NAMES_MAX: usize = 6;

/// A paragraph for each changed partition, then the totals.
pub(super) fn write(out: &mut dyn Write, report: &Report, paint: Paint, wrap: Wrap) -> io::Result<()> {
    let be = if report.is_dry_run { "would be " } else { "" };
    for partition in &report.partitions {
        write_partition(out, partition, be, paint, wrap)?;
    }
    for notice in &report.notices {
        let text = format!("{}: {}", shown_path(&notice.path), sanitize(&notice.kind.to_string()));
        wrap.write(out, "note: ", 6, &text)?;
    }
    let warnings = salvage::warnings(&report.salvage);
    for warning in &warnings {
        wrap.write(out, "warning: ", 9, warning)?;
    }
    if report.changed() + report.refused() + report.notices.len() + warnings.len() > 0 {
        writeln!(out)?;
    }
    let before = if report.was_clean { "was cleanly shut down" } else { "was not cleanly shut down" };
    let totals = format!(
        "{} {before} · {} · {} scanned",
        shown_path(&report.root),
        counted(report.partitions.len() as u64, "partition"),
        counted(report.segments() as u64, "segment"),
    );
    wrap.write(out, "  ", 4, &totals)?;
    let truncations: Vec<u64> = report.truncations().collect();
    let mut verdict = Vec::new();
    if report.salvage.has_loss() {
        verdict.push(format!("{be}salvaged with losses"));
    }
    if !truncations.is_empty() {
        verdict.push(format!(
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
            verdict.push(format!("{} {be}{participle}", counted(number as u64, noun)));
        }
    }
    let verdict = match (verdict.is_empty(), report.changed()) {
        (true, 0) if report.was_clean => paint.style(Style::Good, "nothing to do"),
        (true, _) => paint.style(Style::Good, format!("{be}recovered, no record lost")),
        (false, _) => paint.style(Style::Bad, verdict.join(" · ")),
    };
    wrap.write(out, "  ", 4, &verdict)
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
        Outcome::Recovered(recovered) if recovered.is_changed() => {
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
        let bases = names(recovery.dropped.iter().map(ToString::to_string));
        changes.push(format!("later segments {be}{dropped}, by base offset: {bases}"));
    }
    let mut by_reason: BTreeMap<String, (usize, u64)> = BTreeMap::new();
    for segment in &recovery.segments {
        let (segments, batches) = by_reason.entry(segment.why.to_string()).or_default();
        (*segments, *batches) = (*segments + 1, *batches + segment.batches);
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
    if recovery.epochs_changed {
        changes.push(format!("leader epochs {be}repaired"));
    }
    if !recovery.tidied.is_empty() {
        changes.push(format!(
            "leftover files {be}cleaned up: {}",
            names(recovery.tidied.iter().map(|name| sanitize(name)))
        ));
    }
    changes
}

/// Describes a truncation.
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

/// The first names of a list, and how many more there are.
fn names(all: impl ExactSizeIterator<Item = String>) -> String {
    let more = all.len().saturating_sub(NAMES_MAX);
    let shown = all.take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    if more == 0 { shown } else { format!("{shown} and {} more", count(more as u64)) }
}
