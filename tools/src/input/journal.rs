//! Finds the acknowledged records that a directory's logs may lack after a crash.
//!
//! A redrive store acknowledges a write once it is in its journal, and `redrive-server` once it is in its Raft log. Such
//! a record is *unapplied* until it has also reached its partition's files, which are all that the commands read.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use redrive::Error;
use redrive::internals::DirectoryName;
use redrive::internals::inspect::Origin;
use redrive::log_dir::{JournalStatus, LogDir};
use redrive::types::TopicPartition;

use crate::failure::Status;
use crate::input::log_dir::open_log_dir;
use crate::output::console::{Console, Style};
use crate::output::shell::CommandLine;
use crate::output::text::counted;

/// The unapplied records of a log directory.
pub(crate) enum Unapplied {
    /// These partitions lack records that are in the journal.
    Journal(Vec<TopicPartition>),
    /// Any partition may lack records that are in the Raft log.
    RaftLog,
    /// The journal or the Raft state is unreadable, or contradicts the logs. So any record may be missing.
    Unknown(Error),
}

impl Unapplied {
    /// Returns `None` if the logs have every acknowledged record.
    pub(crate) fn of(dir: &LogDir) -> Option<Self> {
        match dir.may_lack_raft_records() {
            Ok(false) => {}
            Ok(true) => return Some(Self::RaftLog),
            Err(error) => return Self::after_error(dir, error),
        }
        if dir.is_clean_shutdown() {
            return None;
        }
        let status = match dir.journal_status() {
            Ok(status) => status,
            Err(error) => return Self::after_error(dir, error),
        };
        // An open may have restored some records since they were missed, so that the comparison no longer shows them.
        if let Err(error) = dir.check_not_opened_since() {
            return Some(Self::Unknown(error));
        }
        match status {
            JournalStatus::Unapplied(partitions) => Some(Self::Journal(partitions)),
            JournalStatus::Inconsistent(error) => Some(Self::Unknown(error)),
            _ => None,
        }
    }

    /// Ignores the error unless the directory is known to be one that a store may open. Any other has nothing to apply, and
    /// may be the unreadable parent of a copied partition.
    fn after_error(dir: &LogDir, error: Error) -> Option<Self> {
        matches!(Origin::try_of(dir), Ok(Origin::Store | Origin::Server | Origin::Logs))
            .then_some(Self::Unknown(error))
    }

    /// Whether the partition may lack records.
    pub(crate) fn affects(&self, name: &TopicPartition) -> bool {
        match self {
            Self::Journal(partitions) => partitions.contains(name),
            Self::RaftLog | Self::Unknown(_) => true,
        }
    }

    /// Says what is missing in the log directory `root`, and how to get it.
    pub(crate) fn describe(&self, root: &Path) -> String {
        match self {
            Self::Journal(partitions) => format!(
                "{}: this output lacks the last records of {}, which are only in the store's journal; run `{} --in-place`",
                root.display(),
                counted(partitions.len() as u64, "partition"),
                CommandLine::new("recover").path(root),
            ),
            Self::RaftLog => format!(
                "{}: this output may lack the last records, which after a crash can be only in the server's Raft log; \
                 start redrive-server on the directory, and run this again while it serves or after a clean shutdown",
                root.display(),
            ),
            Self::Unknown(error) => error.to_string(),
        }
    }
}

/// Whether a marker or an id's state may be unapplied. No transaction can then be called hanging, because an abort
/// could discard committed records.
pub(crate) fn has_unapplied_records(dirs: &[LogDir]) -> bool {
    dirs.iter().any(|dir| Unapplied::of(dir).is_some())
}

/// The exit status of an answer from these partitions of a directory, for a command that has no coverage.
pub(crate) fn status_of<'a>(dir: &LogDir, mut names: impl Iterator<Item = &'a TopicPartition>) -> Status {
    let is_affected = Unapplied::of(dir).is_some_and(|unapplied| names.any(|name| unapplied.affects(name)));
    if is_affected { Status::Unreadable } else { Status::Fine }
}

/// Reports each log directory that has unapplied records. `paths` are log or partition directories.
pub(super) fn warn_about_unapplied(paths: &[PathBuf], console: &mut Console) {
    let mut seen = HashSet::new();
    let dirs = paths.iter().filter_map(|path| open_log_dir(path).ok());
    for dir in dirs.filter(|dir| seen.insert(dir.root().to_owned())) {
        if let Some(unapplied) = Unapplied::of(&dir) {
            console.say(Style::Warning, unapplied.describe(dir.root()));
            console.has_warned_about_unapplied = true;
        }
    }
}

/// For a command that reads single files: reports the unapplied records of their partitions, and returns the exit status.
pub(crate) fn check_files<'a>(files: impl Iterator<Item = &'a Path>, console: &mut Console) -> Status {
    let partitions =
        BTreeSet::from_iter(files.filter_map(|file| Some(file.canonicalize().ok()?.parent()?.to_owned())));
    let mut by_root = HashMap::new();
    let mut status = Status::Fine;
    for partition in &partitions {
        let name = partition.file_name().and_then(|name| DirectoryName::parse(name.to_str()?));
        let (Some(name), Some(root)) = (name, partition.parent()) else { continue };
        let read = || Unapplied::of(&open_log_dir(partition).ok()?);

        // Taking the value out reports each log directory only once.
        let unapplied = by_root.entry(root).or_insert_with(read);
        if let Some(unapplied) = unapplied.take_if(|unapplied| unapplied.affects(&name.topic_partition)) {
            console.say(Style::Bad, unapplied.describe(root));
            status = Status::Unreadable;
        }
    }
    status
}
