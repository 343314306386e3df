//! Explains a start that has failed on a full disk: whether space or inodes are lacking, and about how much of them.
//!
//! The store explains its own open. This module covers the steps after that, which write the Raft files, create the missing
//! partitions, and replay the Raft log.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use openraft::EntryPayload;

use super::disk_space::{FULL_BYTES, PARTITION_BYTES};
use super::error::Error;
use super::files::{self, FrameReader, Volume};
use super::types::{Command, Entry, State};
use super::{raft_log, seed};

/// A partition's directory, segment and indexes, and its small state files.
const PARTITION_INODES: u64 = 12;
/// The Raft files, the checkpoints and their temporary files.
const DIRECTORY_INODES: u64 = 32;
/// Each 4 KiB of batches has 20 bytes of index entries by default.
const BYTES_PER_INDEX_BYTE: u64 = 128;

/// An estimate of the free space and inodes with which the next start succeeds.
///
/// It is no upper bound, because the truncation to the snapshot copies a segment if the store is reading that one.
struct Needs {
    bytes: u64,
    inodes: u64,
}

/// Adds what is lacking to the error of a start in `dir`, if a full disk or quota has caused it.
pub(super) fn explain(dir: &Path, error: Error) -> Error {
    // The directory itself may not have fitted.
    let volume = Volume::of(dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new(".")));
    let needs = Needs::of(dir);
    let lacks_space = volume.available < needs.as_ref().map_or(FULL_BYTES, |needs| needs.bytes);
    let lacks_inodes = volume.available_inodes < needs.as_ref().map_or(1, |needs| needs.inodes);

    let is_quota = match kind_of(&error) {
        Some(ErrorKind::QuotaExceeded) => true,
        Some(ErrorKind::StorageFull) => false,
        // Raft keeps only the text of an error, so the file system has to show whether it is full.
        None if matches!(error, Error::Stopped(_)) && (lacks_space || lacks_inodes) => false,
        _ => return error,
    };
    let lack = match (is_quota, lacks_space, lacks_inodes) {
        (true, ..) => "its quota is used up",
        (_, true, true) => "its file system lacks space and inodes",
        (_, false, true) => "its file system lacks inodes",
        (_, _, false) => "its file system lacks space",
    };
    // An estimate that the file system already meets has proved too low.
    let amount = match needs.filter(|_| is_quota || lacks_space || lacks_inodes) {
        Some(Needs { bytes, inodes }) => {
            format!(", and the start needs about {} KiB and {inodes} inodes", bytes.div_ceil(1024))
        }
        None => String::new(),
    };
    let remedy = if is_quota {
        "raise the quota, or remove files outside this directory"
    } else {
        "remove files outside this directory, enlarge the file system, or copy the directory to a larger one"
    };
    Error::Invalid(format!("cannot start in {dir:?}: {lack}{amount}; {remedy} ({error})"))
}

/// The kind of the failed system call behind an error, if that is known.
fn kind_of(error: &Error) -> Option<ErrorKind> {
    let of_log = |error: &redrive::Error| match error {
        redrive::Error::Io { source, .. } => Some(source.kind()),
        _ => None,
    };
    match error {
        Error::File { source, .. } | Error::Io(source) => Some(source.kind()),
        Error::DiskFull(cause) => of_log(cause).or(Some(ErrorKind::StorageFull)),
        Error::Log(error) => of_log(error),
        Error::Invalid(_) | Error::NoLeader | Error::Stopped(_) | Error::Store(_) => None,
    }
}

impl Needs {
    /// Returns `None` without a directory. A file that cannot be read counts as empty.
    fn of(dir: &Path) -> Option<Self> {
        let is_directory = |entry: &fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
        let existing = fs::read_dir(dir).ok()?.flatten().filter(is_directory).count() as u64;

        // The partitions of a snapshot and of the entries after it may all be missing.
        let saved = seed::read(dir).ok().flatten().map(|saved| saved.state);
        let received = files::read(&dir.join(files::SNAPSHOT), FrameReader::require::<State>).ok().flatten();
        let in_snapshot = received.or(saved).map_or(0, |state| state.slots.len() as u64);
        let entries = raft_log::read_entries(&dir.join(files::LOG)).unwrap_or_default();
        let partitions = existing.max(in_snapshot) + entries.iter().map(partitions_created).sum::<u64>();

        let length = |name| fs::metadata(dir.join(name)).map_or(0, |file| file.len());
        let records = length(files::LOG) + length(files::SNAPSHOT);
        let indexes = records / BYTES_PER_INDEX_BYTE;
        Some(Self {
            bytes: records + indexes + length(files::STATE) + PARTITION_BYTES * partitions + FULL_BYTES,
            inodes: DIRECTORY_INODES + PARTITION_INODES * partitions,
        })
    }
}

/// The most partitions that an entry creates.
fn partitions_created(entry: &Entry) -> u64 {
    let count = match &entry.payload {
        EntryPayload::Normal(Command::CreateTopic(topic)) => topic.partitions,
        EntryPayload::Normal(Command::CreatePartitions(_, count)) => *count,
        _ => 0,
    };
    count.try_into().unwrap_or(0)
}
