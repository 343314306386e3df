//! Decides whether a pass must keep a log's tombstones because partitions were added to its topic.
//!
//! When a store adds partitions, keys move. A tombstone in a key's new partition then hides the value in its old partition.
//! Removing the tombstone would bring that value back.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use super::types::BeforePass;
use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::{KeptTombstones, Log};
use crate::log_dir::DirectoryName;
use crate::log_dir::files::layout::PARTITIONS_ADDED;
use crate::sys::io::storage::list_names;
use crate::sys::machine::sync::OnceLock;

/// Returns the tombstones that a pass must keep. The log's owner may have found them already. If it has not, every tombstone of
/// a topic that has grown is kept.
pub(super) fn kept_tombstones(log: &Log) -> Result<KeptTombstones, Error> {
    if let Some(found) = log.compaction.kept_tombstones.lock().clone() {
        return Ok(found);
    }
    let topic = &log.topic_partition().topic;
    if is_coordinators(topic) {
        return Ok(KeptTombstones::None);
    }
    Ok(kept_in(log, &grown_topics(log, |other| other == topic)?))
}

/// The step before each pass, for an owner that adds no partitions. One search of its directory then serves all passes.
pub(crate) fn keep_tombstones_of_grown_topics() -> BeforePass {
    let grown = OnceLock::new();
    Box::new(move |log, _| {
        // After an error, the pass searches its own topic, and reports the error if that fails too.
        if grown.get().is_none()
            && let Ok(found) = grown_topics(log, |_| true)
        {
            let _ = grown.set(found);
        }
        *log.compaction.kept_tombstones.lock() = grown.get().map(|grown| kept_in(log, grown));
    })
}

/// The key of a coordinator's record never moves.
fn is_coordinators(topic: &str) -> bool {
    topic == TRANSACTION_STATE_TOPIC || topic == CONSUMER_OFFSETS_TOPIC
}

fn kept_in(log: &Log, grown: &BTreeSet<String>) -> KeptTombstones {
    if grown.contains(&log.topic_partition().topic) { KeptTombstones::All } else { KeptTombstones::None }
}

/// The wanted topics in the directory of `log` to which partitions were added. An added partition has a `PARTITIONS_ADDED` file.
fn grown_topics(log: &Log, is_wanted: impl Fn(&str) -> bool) -> Result<BTreeSet<String>, Error> {
    let mut grown = BTreeSet::new();
    let storage = log.storage();
    let directory = log.directory();
    let Some(root) = directory.parent().filter(|root| !root.as_os_str().is_empty()) else { return Ok(grown) };

    for entry in list_names(&*storage, root).map_err(Error::io("list", root))? {
        let Some(name) = entry.name.to_str().and_then(DirectoryName::parse) else { continue };
        let TopicPartition { topic, partition } = name.topic_partition;
        // Partition 0 is never added.
        if partition == 0 || is_coordinators(&topic) || !is_wanted(&topic) {
            continue;
        }

        let path = root.join(&entry.name).join(PARTITIONS_ADDED);
        match storage.open(&path) {
            Ok(_) => _ = grown.insert(topic),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
            Err(error) => return Err(Error::io("open", path)(error)),
        }
    }
    Ok(grown)
}
