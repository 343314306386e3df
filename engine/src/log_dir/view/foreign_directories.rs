//! Tells a store's partitions from other directories that are named like one, such as `exports-2026`.
//!
//! A broker takes every such name for a partition. A store shares its directory with an application, and knows which
//! partitions it has created. So a directory is a partition only if it has the files of a log, or one of the store's
//! own files names it.

use std::io::ErrorKind;
use std::path::Path;

use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::log_dir::files::change_file::{self, Action, Change};
use crate::log_dir::files::layout::{PARTITION_METADATA, has_log_files, is_partition_file};
use crate::log_dir::files::settings_file;
use crate::sys::io::storage::list_names;
use crate::sys::io::{Entry, Storage};

/// Returns those of the `candidates` in a store's directory that are not partitions.
pub(super) fn find_foreign(
    storage: &dyn Storage,
    root: &Path,
    mut candidates: Vec<TopicPartition>,
) -> Result<Vec<TopicPartition>, Error> {
    if candidates.is_empty() {
        return Ok(candidates);
    }
    let settings = settings_file::read(storage, root)?;
    let counts = settings_file::partition_counts(&settings);
    // A partition that the settings file lists is the store's, so only the others need a look.
    let is_listed =
        |name: &TopicPartition| counts.get(&*name.topic).is_some_and(|count| name.partition < *count);
    candidates.retain(|name| !is_listed(name));

    let mut foreign = Vec::new();
    for name in candidates {
        let path = root.join(name.to_string());
        let is_partition = match list_names(storage, &path) {
            Ok(mut entries) => {
                // A topic id alone is no log.
                entries.retain(|entry| entry.name != PARTITION_METADATA);
                has_log_files(&entries) || is_left_by_change(storage, root, &name, &entries)?
            }
            // A dangling symlink, or another user's directory.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                is_left_by_change(storage, root, &name, &[])?
            }
            // A symlink to a file.
            Err(error) if error.kind() == ErrorKind::NotADirectory => false,
            Err(error) => return Err(Error::io("list", path)(error)),
        };
        if !is_partition {
            foreign.push(name);
        }
    }
    Ok(foreign)
}

/// Whether an interrupted creation or deletion of a topic explains a directory that has no log.
fn is_left_by_change(
    storage: &dyn Storage,
    root: &Path,
    name: &TopicPartition,
    entries: &[Entry],
) -> Result<bool, Error> {
    if !entries.iter().all(|entry| is_partition_file(&entry.name)) {
        return Ok(false);
    }
    let explains = |change: &Change| match &change.action {
        Action::Create(numbers) => change.topic == name.topic && numbers.contains(&name.partition),
        Action::Delete => change.topic == name.topic,
        Action::AssignId => false,
    };
    Ok(change_file::read_unless_damaged(storage, root)?.iter().any(explains))
}
