//! File names in a log directory, and how to tell a log directory from a partition or from a parent directory.

use std::ffi::OsStr;
use std::path::Path;

use super::directory_name::DirectoryName;
use crate::format::error::Error;
use crate::log::segment::SegmentFileName;
use crate::sys::io::storage::list_names;
use crate::sys::io::{Entry, EntryKind, Storage};

/// The marker of a clean shutdown.
pub const CLEAN_SHUTDOWN: &str = ".kafka_cleanshutdown";
/// The file that a broker locks.
pub const LOCK: &str = ".lock";
/// The ids of the cluster, the node and the directory.
pub const META_PROPERTIES: &str = "meta.properties";
/// Each partition's recovery point.
pub const RECOVERY_POINTS: &str = "recovery-point-offset-checkpoint";
/// Each partition's log start offset.
pub const LOG_STARTS: &str = "log-start-offset-checkpoint";
/// Each partition's high watermark.
pub const HIGH_WATERMARKS: &str = "replication-offset-checkpoint";
/// Each partition's first dirty offset.
pub const CLEANER_OFFSETS: &str = "cleaner-offset-checkpoint";
/// A partition's leader epochs, in its directory.
pub const LEADER_EPOCHS: &str = "leader-epoch-checkpoint";
/// A partition's topic id, in its directory.
pub const PARTITION_METADATA: &str = "partition.metadata";
/// A store writes this file whenever it adds partitions to a topic, in the first of the new partitions.
pub(crate) const PARTITIONS_ADDED: &str = "redrive-partitions-added";
/// Files that identify a log directory even if it has no partitions.
pub(crate) const ROOT_FILES: [&str; 7] =
    [META_PROPERTIES, RECOVERY_POINTS, LOG_STARTS, HIGH_WATERMARKS, CLEANER_OFFSETS, CLEAN_SHUTDOWN, LOCK];
/// A checkpoint line takes about 30 bytes, so this allows ten million partitions.
pub const CHECKPOINT_BYTES_MAX: usize = 256 << 20;

/// Refuses a directory that is above a log directory. Its subdirectories may be named like partitions without being
/// any, as `broker-1` is.
pub(crate) fn check_level(storage: &dyn Storage, path: &Path, entries: &[Entry]) -> Result<(), Error> {
    if entries.iter().any(|entry| entry.name == META_PROPERTIES) {
        return Ok(());
    }
    let mut result = Ok(());
    for entry in entries.iter().filter(|entry| is_named_like_partition(entry)) {
        let Ok(inner) = list_names(storage, &path.join(&entry.name)) else { continue };
        // One real partition shows that this is a log directory.
        if has_log_files(&inner) && !has_root_files(&inner) {
            return Ok(());
        }
        // Any `.log` file counts as a partition's here, because a misnamed segment is reported when it is read.
        let is_foreign =
            |name: &OsStr| !is_partition_file(name) && Path::new(name).extension() != Some("log".as_ref());
        let has_foreign_files =
            entry.kind == EntryKind::Directory && inner.iter().any(|file| is_foreign(&file.name));
        if is_log_directory(&inner) || has_foreign_files {
            // A later entry may still be a real partition.
            result = Err(too_high(path));
        }
    }
    result
}

/// The error for a path that is above a log directory.
pub(crate) fn too_high(path: &Path) -> Error {
    Error::NotALogDirectory {
        path: path.to_path_buf(),
        reason: "a subdirectory is named like a partition but is not one; pass the directory that contains \
                 meta.properties, which may be further down",
    }
}

/// Whether a directory with these entries is a partition. Its name does not tell: `kafka-logs-1` looks like a
/// partition's name, but is common for a log directory.
pub(crate) fn is_partition(entries: &[Entry]) -> bool {
    (has_log_files(entries) || entries.is_empty()) && !is_log_directory(entries)
}

pub(crate) fn is_log_directory(entries: &[Entry]) -> bool {
    has_root_files(entries) || entries.iter().any(is_named_like_partition)
}

/// Whether there is a file that only a log directory has.
pub(crate) fn has_root_files(entries: &[Entry]) -> bool {
    entries.iter().any(|entry| ROOT_FILES.iter().any(|name| entry.name == *name))
}

/// Whether there is a file that only a partition has.
pub(crate) fn has_log_files(entries: &[Entry]) -> bool {
    let mut names = entries.iter().filter_map(|entry| entry.name.to_str());
    names.any(|name| {
        SegmentFileName::parse(name).is_some() || [PARTITION_METADATA, LEADER_EPOCHS].contains(&name)
    })
}

/// Whether a file other than a segment file is expected in a partition: Kafka's, this engine's, or a temporary file.
pub(crate) fn is_partition_file(name: &OsStr) -> bool {
    let Some(name) = name.to_str() else { return false };
    [PARTITION_METADATA, LEADER_EPOCHS].contains(&name)
        || name.ends_with(".tmp")
        || name.starts_with("redrive-")
}

fn is_named_like_partition(entry: &Entry) -> bool {
    matches!(entry.kind, EntryKind::Directory | EntryKind::Link)
        && entry.name.to_str().and_then(DirectoryName::parse).is_some()
}
