//! Truncates a follower's partition to a committed offset, so that the entries after that offset can be applied again.
//!
//! Compaction may have removed the record before that offset. The truncated log then ends too early, until it gets an empty
//! batch. After a crash between those steps, it would look like a log that has lost records. So the file
//! [`GAP`](files::GAP) names the partition while they run, and the next start repeats them.

use std::fs;
use std::path::Path;

use redrive::Store;
use redrive::store::Partition;
use redrive::types::Offset;
use serde::{Deserialize, Serialize};

use super::error::{Error, Result};
use super::{batches, files};

/// The content of the file [`GAP`](files::GAP).
#[derive(Serialize, Deserialize)]
struct Gap {
    topic: String,
    index: i32,
    end: i64,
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
        if end == 0 || has_batch_at(partition, end - 1)? {
            partition.truncate_to(Offset(end))?;
        } else {
            let path = partition.log().directory().with_file_name(files::GAP);
            let gap = Gap { topic: name.topic.to_string(), index: name.partition, end };
            files::replace(&path, &gap).map_err(Error::file(&path))?;
            truncate_into_gap(partition, end, &path)?;
        }
    }
    Ok(partition.set_high_watermark(Offset(end))?)
}

/// Repeats the truncation into a gap that a crash has interrupted, if there is one.
pub(super) fn resume(store: &Store, dir: &Path) -> Result {
    let path = dir.join(files::GAP);
    let Some(Gap { topic, index, end }) = files::read(&path, |reader| reader.require())? else {
        return Ok(());
    };
    tracing::info!(topic, index, to = end, "repeating an interrupted truncation");
    truncate_into_gap(&store.broker().partition(&topic, index)?, end, &path)
}

/// Makes a log durably end at `end`, although it has no record just before that offset. Then removes the file at `path`.
fn truncate_into_gap(partition: &Partition, end: i64, path: &Path) -> Result {
    if end > partition.offsets().log_start_offset.0 {
        // Truncate one offset further, to make room for the empty batch.
        partition.truncate_to(Offset(end - 1))?;
        batches::pad(partition, end)?;
    } else {
        partition.truncate_to(Offset(end))?;
    }
    partition.log().sync()?;

    // The removal must be durable too, because a file that came back would truncate later records.
    fs::remove_file(path).and_then(|()| files::sync_parent(path)).map_err(Error::file(path))
}

/// An offset below the log start counts as having none, because it cannot be read.
fn has_batch_at(partition: &Partition, offset: i64) -> Result<bool> {
    if offset < partition.offsets().log_start_offset.0 {
        return Ok(false);
    }
    let max_bytes = 1;
    Ok(batches::read(&partition.log().view(), &mut (offset..offset + 1), max_bytes)?.is_some())
}
