//! Reads the entries and the small files of a partition.
//!
//! Before a directory is recovered, the journal's checks and the admission each look at every partition. That is the
//! *examination*. Nothing changes during it, so its [view](LogDir::for_examination) passes on what the first check has read.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io;
use std::sync::OnceLock;

use super::log_dir::{LogDir, PartitionDir, SMALL_FILE_BYTES_MAX};
use super::remembered::ExaminedFiles;
use crate::format::error::Error;
use crate::log_dir::files::layout::{LEADER_EPOCHS, PARTITION_METADATA};
use crate::log_dir::files::{LeaderEpochCheckpoint, LeaderEpochEntry};
use crate::sys::io::Entry;
use crate::sys::io::storage::{list_names, read_small};

/// Limit on repeated listings of a partition that a running broker keeps changing.
const LISTINGS_MAX: usize = 20;

/// Returns the content of `slot`, which the first successful `read` fills. Without a slot, it reads each time.
fn read_once<T: Clone, E>(
    slot: Option<&OnceLock<Vec<T>>>,
    read: impl FnOnce() -> Result<Vec<T>, E>,
) -> Result<Cow<'_, [T]>, E> {
    let Some(slot) = slot else { return read().map(Cow::Owned) };
    if let Some(known) = slot.get() {
        return Ok(Cow::Borrowed(known));
    }
    let found = read()?;
    Ok(Cow::Borrowed(slot.get_or_init(|| found)))
}

impl LogDir {
    fn examined_files(&self, partition: &PartitionDir) -> Option<&ExaminedFiles> {
        Some(&self.examined.as_ref()?[self.partitions().binary_search(partition).ok()?])
    }

    /// Lists a partition once, with the lengths of its `.log` files in any state.
    pub(crate) fn list_log_lengths(&self, partition: &PartitionDir) -> Result<Cow<'_, [Entry]>, Error> {
        // A segment file's name starts with a base offset of 20 digits.
        let is_log =
            |name: &OsStr| name.as_encoded_bytes().get(20..).is_some_and(|end| end.starts_with(b".log"));
        let path = &partition.path;
        let slot = self.examined_files(partition).map(|files| &files.entries);
        read_once(slot, || self.storage().list_some_lengths(path, &is_log).map_err(Error::io("list", path)))
    }

    /// Lists a partition for a caller that needs no lengths. A listing can miss a file that a running broker renames, so it is
    /// repeated until two agree.
    pub(crate) fn list_names(&self, partition: &PartitionDir) -> Result<Cow<'_, [Entry]>, Error> {
        if self.examined.is_some() {
            return self.list_log_lengths(partition);
        }

        let path = &partition.path;
        let list = || list_names(&**self.storage(), path).map_err(Error::io("list", path));
        let mut entries = list()?;
        let repeats_max = if self.is_held() { LISTINGS_MAX } else { 0 };
        for _ in 0..repeats_max {
            let earlier = std::mem::replace(&mut entries, list()?);
            if earlier.iter().map(|entry| &entry.name).eq(entries.iter().map(|entry| &entry.name)) {
                break;
            }
        }
        Ok(Cow::Owned(entries))
    }

    /// The content of a partition's `partition.metadata`.
    pub(crate) fn read_metadata(&self, partition: &PartitionDir) -> io::Result<Cow<'_, [u8]>> {
        let slot = self.examined_files(partition).map(|files| &files.metadata);
        read_once(slot, || self.read_in(partition, PARTITION_METADATA))
    }

    /// The content of a partition's `leader-epoch-checkpoint`.
    pub(crate) fn read_epochs(&self, partition: &PartitionDir) -> io::Result<Cow<'_, [u8]>> {
        let slot = self.examined_files(partition).map(|files| &files.epochs);
        read_once(slot, || self.read_in(partition, LEADER_EPOCHS))
    }

    /// The leader epochs of a partition, or none if their file is missing, unreadable or malformed.
    pub(crate) fn leader_epochs(&self, partition: &PartitionDir) -> Vec<LeaderEpochEntry> {
        let parsed =
            self.read_epochs(partition).ok().and_then(|bytes| LeaderEpochCheckpoint::parse(&bytes).ok());
        parsed.unwrap_or_default().entries
    }

    fn read_in(&self, partition: &PartitionDir, name: &str) -> io::Result<Vec<u8>> {
        read_small(&**self.storage(), &partition.path.join(name), SMALL_FILE_BYTES_MAX)
    }
}
