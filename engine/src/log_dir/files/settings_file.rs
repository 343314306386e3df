//! Reads a store's settings file, `redrive-store.conf`, without validating it. Recovery and the read-only view of a log
//! directory need a few of its values, but cannot depend on the store's code.
//!
//! `store/config/file.rs` has the format, and `recorded_owner.rs` that of its first lines. No other code writes it.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::layout::CHECKPOINT_BYTES_MAX;
use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::runtime::checkpoint::StoreFileKind;
use crate::sys::cold::ColdCollect;
use crate::sys::io::Storage;
use crate::sys::io::storage::read_small;

/// The first line of the file of a store without replicas.
pub(crate) const SETTINGS_HEADER: &str = "version=1";

pub(crate) fn path(root: &Path) -> PathBuf {
    let file_name = StoreFileKind::Settings.facts().name;
    root.join(file_name)
}

/// Returns the text of the file. A missing file counts as one without settings.
pub(crate) fn read(storage: &dyn Storage, root: &Path) -> Result<String, Error> {
    let path = path(root);
    match read_small(storage, &path, CHECKPOINT_BYTES_MAX) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(format!("{SETTINGS_HEADER}\n")),
        read => Ok(String::from_utf8_lossy(&read.map_err(Error::io("read", &path))?).into_owned()),
    }
}

/// Whether a store has topics of its own in the directory. A store that has only visited it stores just the internal ones.
pub(crate) fn has_store_topics(storage: &dyn Storage, root: &Path) -> Result<bool, Error> {
    let is_own = |(topic, _)| !matches!(topic, TRANSACTION_STATE_TOPIC | CONSUMER_OFFSETS_TOPIC);
    Ok(sections(&read(storage, root)?).any(is_own))
}

/// The name and the lines of each topic. A topic's section starts with its name in square brackets.
pub(crate) fn sections(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split("\n[").skip(1).filter_map(|section| section.split_once(']'))
}

pub(crate) fn properties(section: &str) -> BTreeMap<String, String> {
    let pairs = section.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).cold_collect()
}

/// The partition count of each topic.
pub(crate) fn partition_counts(text: &str) -> BTreeMap<&str, i32> {
    sections(text).filter_map(|(topic, lines)| Some((topic, partition_count(lines)?))).cold_collect()
}

/// The properties of a partition's topic, if the file has that partition.
pub(crate) fn stored_topic(text: &str, partition: &TopicPartition) -> Option<BTreeMap<String, String>> {
    let (_, lines) = sections(text).find(|(topic, _)| *topic == partition.topic)?;
    (partition.partition < partition_count(lines)?).then(|| properties(lines))
}

fn partition_count(section: &str) -> Option<i32> {
    section.lines().find_map(|line| line.strip_prefix("partitions="))?.parse().ok()
}
