//! Prints the result of `redrive abort` for people.

use std::io::{self, Write};

use redrive::log_dir::PartitionDir;

use super::aborted::Aborted;
use crate::output::console::{Paint, Style};
use crate::output::text::{counted, sanitize};
use crate::output::wrap::Wrap;

/// The indentation of the heading's continuation lines, and of the reason below it.
const HEADING_INDENT: usize = 6;
/// The indentation of the continuation lines of each detail.
const DETAIL_INDENT: usize = 4;

/// Writes which transaction was aborted, where its marker is, and how the last stable offset has moved.
pub(super) fn write(
    out: &mut dyn Write,
    partition: &PartitionDir,
    aborted: &Aborted,
    is_dry_run: bool,
    paint: Paint,
    wrap: Wrap,
) -> io::Result<()> {
    let Aborted { transaction, why, marker, offset, leader_epoch, segment, before, after, open, .. } =
        aborted;
    let name = sanitize(&partition.topic_partition.to_string());
    let file = segment.file_name().unwrap_or_default().to_string_lossy();

    let action = format!(
        "{} the transaction of producer {} epoch {}, open since offset {}",
        paint.style(Style::Good, if is_dry_run { "would abort" } else { "aborted" }),
        transaction.producer_id,
        transaction.producer_epoch,
        transaction.first_offset,
    );
    wrap.write(out, &format!("{}  ", paint.style(Style::Bold, name)), HEADING_INDENT, &action)?;
    wrap.paragraph(out, HEADING_INDENT, &sanitize(&why.reason))?;

    let place = format!(
        "marker at offset {offset}, coordinator epoch {}, leader epoch {leader_epoch}, in {}",
        marker.end.coordinator_epoch,
        sanitize(&file)
    );
    wrap.write(out, "  ", DETAIL_INDENT, &place)?;

    let mut effect = format!(
        "last stable offset {} from {} to {}",
        if is_dry_run { "would move" } else { "moved" },
        before.last_stable_offset,
        after.last_stable_offset
    );
    if let Some(next) = open.first() {
        let transactions = counted(open.len() as u64, "transaction");
        effect += &format!("; {transactions} still open, the oldest from producer {}", next.producer_id);
    }
    wrap.write(out, "  ", DETAIL_INDENT, &effect)
}
