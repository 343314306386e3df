//! Truncates a follower's partition to a committed offset, so that the entries after that offset can be applied again.
//!
//! Compaction or retention may have removed the records before that offset. The truncated log then ends too early, until it
//! gets an empty batch. After a crash between those steps, it would look like a log that has lost records. So the file
//! [`GAP`](files::GAP) says which offsets had none, and the next start appends the empty batch.

use std::fs;
use std::ops::Range;
use std::path::Path;

use redrive::Store;
use redrive::store::Partition;
use redrive::types::Offset;
use serde::{Deserialize, Serialize};

use super::error::{Error, Result};
use super::types::Slot;
use super::{batches, files};

/// Committed offsets at which a partition has no records. That stays true, so an outdated file does no harm.
#[derive(Serialize, Deserialize)]
pub(super) struct Gap {
    topic: String,
    index: i32,
    offsets: Range<i64>,
}

impl Gap {
    /// The gap of the truncation that a crash has interrupted, if there is one.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>> {
        files::read(&dir.join(files::GAP), |reader| reader.require())
    }

    /// The offset after a snapshot's last record in a partition, as far as this gap shows it.
    pub(super) fn records_end(&self, slot: &Slot) -> i64 {
        let is_same_partition = slot.topic == self.topic && slot.index == self.index;
        let ends_in_gap = is_same_partition && self.offsets.contains(&(slot.end - 1));
        if ends_in_gap { self.offsets.start } else { slot.end }
    }
}

/// Truncates a follower to the committed offset `end`. The caller has locked the replica, so there is one call at a time.
pub(super) fn rewind(partition: &Partition, end: i64) -> Result {
    let name = partition.topic_partition();
    let found = partition.offsets().log_end_offset.0;
    if found < end {
        return Err(Error::Invalid(format!(
            "{name} ends at offset {found}, but was durable up to {end}; see \"Replacing a node\" in docs/embedding/server.md"
        )));
    }

    if found > end {
        tracing::info!(partition = %name, from = found, to = end, "truncating to the applied offset");
        let offsets = gap_before(partition, end)?;
        if offsets.is_empty() {
            partition.truncate_to(Offset(end))?;
        } else {
            truncate_into_gap(partition, offsets)?;
        }
    }
    Ok(partition.set_high_watermark(Offset(end))?)
}

/// Completes the truncation into a gap that a crash has interrupted, if the log already ends in that gap. A longer log is
/// left for [`rewind`] to truncate again, and a shorter one for it to refuse.
pub(super) fn resume(store: &Store, dir: &Path) -> Result {
    let Some(Gap { topic, index, offsets }) = Gap::read(dir)? else { return Ok(()) };
    if let Ok(partition) = store.broker().partition(&topic, index) {
        if partition.offsets().log_end_offset.0 < offsets.start {
            // The file is needed again once the lost records are restored.
            return Ok(());
        }
        batches::pad(&partition, offsets.end)?;
        partition.log().sync()?;
    }
    let path = dir.join(files::GAP);
    fs::remove_file(&path).map_err(Error::file(&path))
}

/// Makes a log durably end where the gap `offsets` ends.
fn truncate_into_gap(partition: &Partition, offsets: Range<i64>) -> Result {
    let end = offsets.end;
    let name = partition.topic_partition();
    let gap = Gap { topic: name.topic.to_string(), index: name.partition, offsets };
    let path = partition.log().directory().with_file_name(files::GAP);
    files::replace(&path, &gap).map_err(Error::file(&path))?;

    if end > partition.offsets().log_start_offset.0 {
        // Truncate one offset further, to make room for the empty batch.
        partition.truncate_to(Offset(end - 1))?;
        batches::pad(partition, end)?;
    } else {
        partition.truncate_to(Offset(end))?;
    }
    partition.log().sync()?;
    fs::remove_file(&path).map_err(Error::file(&path))
}

/// The offsets between the last batch below `end`, and `end`. Batches below the log start do not count.
fn gap_before(partition: &Partition, end: i64) -> Result<Range<i64>> {
    let log = partition.log().view();
    let log_start = log.offsets().log_start_offset.0;
    let max_bytes = 1;
    let has_batch_from =
        |offset| batches::read(&log, &mut (offset..end), max_bytes).map(|read| read.is_some());
    if end > log_start && has_batch_from(end - 1)? {
        return Ok(end..end);
    }
    if end <= log_start || !has_batch_from(log_start)? {
        return Ok(0..end);
    }

    // A log cannot be read backwards, so bisect it.
    let mut before_gap = log_start;
    let mut in_gap = end - 1;
    while in_gap - before_gap > 1 {
        let middle = before_gap.midpoint(in_gap);
        if has_batch_from(middle)? {
            before_gap = middle;
        } else {
            in_gap = middle;
        }
    }
    Ok(in_gap..end)
}
