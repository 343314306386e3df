//! Decides whether a pass must keep a log's tombstones because partitions were added to its topic.
//!
//! When a store adds partitions, keys move. A tombstone in a key's new partition then hides the value in its old partition.
//! Removing the tombstone would bring that value back.

use std::io::ErrorKind;

use crate::error::Error;
use crate::log::{KeptTombstones, Log};
use crate::log_dir::DirectoryName;
use crate::log_dir::files::layout::PARTITIONS_ADDED;
use crate::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::transaction_log::TRANSACTION_STATE_TOPIC;

/// Returns the tombstones that a pass must keep. The store may have found them already, by reading the topic's other
/// partitions. If it has not, every tombstone of a topic that has grown is kept.
pub(super) fn kept_tombstones(log: &Log) -> Result<KeptTombstones, Error> {
    if let Some(found) = log.compaction.kept_tombstones.lock().clone() {
        return Ok(found);
    }
    Ok(if has_grown(log)? { KeptTombstones::All } else { KeptTombstones::None })
}

/// Whether partitions were added to the log's topic. An added partition has a `PARTITIONS_ADDED` file.
fn has_grown(log: &Log) -> Result<bool, Error> {
    let topic = &log.topic_partition().topic;
    // The key of a coordinator's record never moves.
    if topic == TRANSACTION_STATE_TOPIC || topic == CONSUMER_OFFSETS_TOPIC {
        return Ok(false);
    }

    let storage = log.storage();
    let directory = log.directory();
    let Some(root) = directory.parent().filter(|root| !root.as_os_str().is_empty()) else { return Ok(false) };
    for entry in storage.list(root).map_err(Error::io("list", root))? {
        let Some(name) = entry.name.to_str().and_then(DirectoryName::parse) else { continue };
        // Partition 0 is never added.
        if name.topic_partition.topic != *topic || name.topic_partition.partition == 0 {
            continue;
        }
        let path = root.join(&entry.name).join(PARTITIONS_ADDED);
        match storage.open(&path) {
            Ok(_) => return Ok(true),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            Err(error) => return Err(Error::io("open", path)(error)),
        }
    }
    Ok(false)
}
