//! The sentences that describe the salvage of a store. Salvage is the recovery of a damaged store with
//! `--accept-data-loss`, which removes the damaged batches and keeps the rest.

use std::ops::Range;

use redrive::internals::{SalvageReport, SalvagedLog};

use crate::input::load::shown_path;
use crate::output::text::numbered;

/// A sentence for each change to a log. `be` precedes each verb: it is "would be " in a dry run, and otherwise empty.
pub(super) fn changes(log: &SalvagedLog, be: &str) -> Vec<String> {
    let mut changes = Vec::new();
    for lost in &log.lost_offsets {
        changes.push(format!("{be}lost: {}", offsets(lost)));
    }
    for aborted in &log.aborted_offsets {
        changes.push(format!("{be}aborted: a transaction of unknown outcome, at {}", offsets(aborted)));
    }
    if log.repaired_batches > 0 {
        changes.push(format!("{be}repaired: {}", numbered(log.repaired_batches as u64, "batch", "batches")));
    }
    changes
}

/// Describes a range of offsets. An empty range stands for a loss whose end is unknown.
fn offsets(Range { start, end }: &Range<i64>) -> String {
    match end - start {
        0 => format!("any offsets from {start} on"),
        1 => format!("offset {start}"),
        _ => format!("offsets {start} to {}", end - 1),
    }
}

pub(super) fn warnings(report: &SalvageReport) -> Vec<String> {
    let mut warnings = Vec::new();
    if report.was_resumed {
        warnings.push(
            "an earlier run was interrupted; the transactions that it aborted are not listed".to_owned(),
        );
    }
    if report.has_lost_journal {
        warnings.push("the journal is damaged or missing, so the latest commits may be lost".to_owned());
    }
    for path in &report.removed_files {
        warnings
            .push(format!("{} is damaged, and some or all of its contents are dropped", shown_path(path)));
    }
    if report.has_loss() {
        warnings.push("older values, deleted keys and older positions may return, and a transaction may be incomplete; --in-place \
             saves all that it removes in files named redrive-removed-*".to_owned());
    }
    warnings
}
