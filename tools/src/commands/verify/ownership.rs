//! Whether one user can write all files of a node. Otherwise Kafka exits, or takes a directory offline.
//!
//! No file says which user runs the broker, and a copy has owners and modes of its own. So a mismatch is a reason to
//! withhold a good prediction, and never an error.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use redrive::log_dir::LogDir;

use crate::commands::facts::METADATA_TOPIC;
use crate::input::load::shown_path;

/// Describes the files in one node's directories that the owner of most of them cannot write, if there are any.
pub(super) fn unwritable_files(dirs: &[&LogDir]) -> Option<String> {
    let all_files = || dirs.iter().copied().flat_map(files);
    let mut counts = BTreeMap::<_, u64>::new();
    all_files().for_each(|(_, file)| *counts.entry((file.uid(), file.gid())).or_default() += 1);
    let ((user, group), _) = counts.into_iter().max_by_key(|(_, count)| *count)?;

    let mut unwritable = all_files().filter(|(path, file)| {
        // A volume's top directory often belongs to root, and lets the broker write through its group.
        let permissions = match (file.uid() == user, file.gid() == group) {
            (true, _) => file.mode() >> 6,
            (false, true) => file.mode() >> 3,
            (false, false) => file.mode(),
        };
        let needed = if file.is_dir() { 0o7 } else { 0o6 };
        // KRaft makes its snapshots read-only.
        permissions & needed != needed && path.extension().is_none_or(|extension| extension != "checkpoint")
    });
    let (path, file) = unwritable.next()?;
    Some(format!(
        "uid {user} owns most files, but cannot write some ({} in total, such as {}, with uid {} and mode {:o}), so a broker \
         may exit or take the directory offline; unless it is a copy, give it to the broker's user with chown -R and \
         chmod -R u+rwX",
        unwritable.count() + 1,
        shown_path(&path),
        file.uid(),
        file.mode() & 0o777,
    ))
}

/// The log directory, its entries and those of its partitions. Skips a file that cannot be examined: a running broker
/// has deleted it, or the verification reports it as unreadable.
fn files(dir: &LogDir) -> impl Iterator<Item = (PathBuf, Metadata)> {
    let partitions = dir.partitions().iter().map(|partition| partition.path.clone());
    let parents = partitions.chain([dir.root().to_owned(), dir.root().join(format!("{METADATA_TOPIC}-0"))]);
    let entries = parents.filter_map(|parent| fs::read_dir(parent).ok()).flatten().flatten();
    let paths = entries.map(|entry| entry.path()).chain([dir.root().to_owned()]);
    paths.filter_map(|path| fs::metadata(&path).ok().map(|file| (path, file)))
}
