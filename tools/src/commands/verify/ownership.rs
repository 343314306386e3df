//! Whether one user can reach and write all files of a node. Otherwise Kafka exits, or takes a directory offline.
//!
//! No file says which user runs the broker, and a copy has owners and modes of its own. So a mismatch is a reason to
//! withhold a good prediction, and never an error.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use redrive::internals::has_acl;
use redrive::log_dir::LogDir;
use redrive::log_dir::files::layout::META_PROPERTIES;

use crate::input::load::shown_path;

const READ: u32 = 0o4;
const WRITE: u32 = 0o2;
const SEARCH: u32 = 0o1;
const ROOT_UID: u32 = 0;

/// The user and group that own most of a node's files, and so presumably run the broker.
#[derive(Clone, Copy)]
struct Owner {
    user: u32,
    group: u32,
}

/// Describes the files and directories of one node that the owner of most of them may be unable to use, if there are any.
pub(super) fn inaccessible_files(dirs: &[&LogDir]) -> Option<String> {
    let all_files = || dirs.iter().copied().flat_map(files);
    let mut counts = BTreeMap::<_, u64>::new();
    all_files().for_each(|(_, file)| *counts.entry((file.uid(), file.gid())).or_default() += 1);
    let ((user, group), _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let owner = Owner { user, group };

    let mut unusable =
        all_files().filter(|(path, file)| !owner.may(needed_permissions(path, file), path, file));
    let Some((path, file)) = unusable.next() else {
        return dirs.iter().find_map(|dir| owner.closed_ancestor(dir));
    };
    Some(format!(
        "uid {user} owns most files, but cannot read or write some ({} in total, such as {}), so a broker may exit or take \
         the directory offline; unless it is a copy, give it to the broker's user with chown -R and chmod -R u+rwX",
        unusable.count() + 1,
        describe(&path, &file),
    ))
}

impl Owner {
    /// Whether the owner is certain to have these permissions on a file.
    fn may(self, needed: u32, path: &Path, file: &Metadata) -> bool {
        let permissions = if file.uid() == self.user {
            file.mode() >> 6
        } else if has_acl(path) {
            // An ACL can give any other user less than the mode shows.
            0
        } else if file.gid() == self.group {
            // A volume's top directory often belongs to root, and lets the broker write through its group.
            file.mode() >> 3
        } else {
            file.mode()
        };
        permissions & needed == needed
    }

    /// Describes a directory above a log directory that the owner may be unable to pass through.
    fn closed_ancestor(self, dir: &LogDir) -> Option<String> {
        let ancestors = dir.root().ancestors().skip(1).filter(|_| self.user != ROOT_UID);
        let mut examined = ancestors.filter_map(|path| Some((path, fs::metadata(path).ok()?)));
        let (path, file) = examined.find(|(path, file)| !self.may(SEARCH, path, file))?;
        Some(format!(
            "uid {} owns most files, but cannot enter a directory above them ({}), so a broker may exit; unless the \
             broker reaches them by another path, as in a container, let its user search that directory",
            self.user,
            describe(path, &file),
        ))
    }
}

/// The permissions that a broker needs on a file in its log directory.
fn needed_permissions(path: &Path, file: &Metadata) -> u32 {
    // KRaft makes its snapshots read-only, and changes `meta.properties` only by a rename.
    let is_snapshot = path.extension().is_some_and(|extension| extension == "checkpoint");
    if file.is_dir() {
        READ | WRITE | SEARCH
    } else if is_snapshot || path.ends_with(META_PROPERTIES) {
        READ
    } else {
        READ | WRITE
    }
}

fn describe(path: &Path, file: &Metadata) -> String {
    let acl = if has_acl(path) { ", and an ACL that may deny it" } else { "" };
    format!("{}, with uid {} and mode {:o}{acl}", shown_path(path), file.uid(), file.mode() & 0o777)
}

/// The log directory, its entries, and those of its subdirectories, because a broker also opens the `-delete`, `-future`
/// and `-stray` ones. Skips a file that cannot be examined: a running broker has deleted it, or the verification reports
/// it as unreadable.
fn files(dir: &LogDir) -> impl Iterator<Item = (PathBuf, Metadata)> {
    let children =
        |parent: &Path| fs::read_dir(parent).into_iter().flatten().flatten().map(|entry| entry.path());
    // The parent of a single partition need not be a log directory, and may hold anything.
    let top = match dir.is_single_partition() {
        true => Vec::from_iter(dir.partitions().iter().map(|partition| partition.path.clone())),
        false => Vec::from_iter(children(dir.root())),
    };
    let below = top.into_iter().flat_map(move |entry| children(&entry).chain([entry]));
    below.chain([dir.root().to_owned()]).filter_map(|path| fs::metadata(&path).ok().map(|file| (path, file)))
}
