//! Tells the next recovery of a log that one of its syncs has failed.
//!
//! After a failed sync, the page cache may hold bytes that never reach the disk, although later syncs succeed. So the
//! partition's directory gets a *marker*: an empty file, ignored by brokers, which makes recovery write the unflushed data
//! again. The marker need not be durable, because a power loss that removes it also clears the page cache.
//!
//! The fault that has failed the sync may also fail the marker. The marker is then *owed*, and this process remembers that
//! beyond the lifetime of the log. Each open, health check and close of that log tries again. Another process cannot know,
//! so the errors advise a reboot.

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::{FileId, Storage};

pub(crate) const SYNC_FAILED: &str = "redrive-sync-failed";

static OWED: Mutex<Vec<Debtor>> = Mutex::new(Vec::new());
/// Keeps a healthy process from taking the lock, which the child of a `fork` could inherit.
static HAS_EVER_OWED: AtomicBool = AtomicBool::new(false);

/// The log that owes a marker.
enum Debtor {
    /// One of its segments. Unlike a path, that is the same however the directory is reached, and differs between storages.
    File(FileId),
    /// Its directory, if the storage has no identities for files. Another such storage that has the same path may take the
    /// debt for its own.
    Directory(PathBuf),
}

impl Debtor {
    fn is(&self, directory: &Path, segment: Option<&FileId>) -> bool {
        match self {
            Self::File(owing) => segment.is_some_and(|segment| segment.is_same_in_process(owing)),
            Self::Directory(owing) => segment.is_none() && owing == directory,
        }
    }
}

/// The cause of an error about an owed marker.
#[derive(Debug, thiserror::Error)]
#[error(
    "{failure} (that could not be recorded for recovery, so restart the machine before another process opens the directory: \
     cannot create {SYNC_FAILED}: {marker_error})"
)]
pub(crate) struct Unrecorded {
    failure: String,
    marker_error: io::Error,
}

/// Creates the marker of the log that has this `segment`, or else notes that it is owed.
pub(crate) fn record(storage: &dyn Storage, directory: &Path, segment: Option<FileId>) -> io::Result<()> {
    create_marker(storage, directory).inspect_err(|_| {
        let mut owed = OWED.lock();
        owed.retain(|debtor| {
            !debtor.is(directory, segment.as_ref()) && !matches!(debtor, Debtor::File(file) if file.is_gone())
        });
        owed.push(segment.map_or_else(|| Debtor::Directory(directory.to_owned()), Debtor::File));
        HAS_EVER_OWED.store(true, Ordering::Release);
    })
}

/// Adds the advice to reboot to the `failure` of a sync whose marker could not be created.
pub(crate) fn with_advice(failure: io::Error, marker_error: io::Error) -> io::Error {
    if has_advice(&failure) {
        return failure;
    }
    io::Error::new(failure.kind(), advise(&failure, marker_error))
}

/// The text of a `failure` with the advice to reboot.
pub(crate) fn advise(failure: &dyn Display, marker_error: io::Error) -> Unrecorded {
    Unrecorded { failure: failure.to_string(), marker_error }
}

pub(crate) fn has_advice(failure: &io::Error) -> bool {
    failure.get_ref().is_some_and(|cause| cause.is::<Unrecorded>())
}

/// Whether the log that has this `segment` owes its marker.
pub(crate) fn is_owed(directory: &Path, segment: Option<&FileId>) -> bool {
    HAS_EVER_OWED.load(Ordering::Acquire) && OWED.lock().iter().any(|debtor| debtor.is(directory, segment))
}

/// Creates the marker of the log that has these `segments`, if it is owed. An error has the advice to reboot.
pub(crate) fn create_if_owed(
    storage: &dyn Storage,
    directory: &Path,
    segments: &mut dyn Iterator<Item = Option<FileId>>,
) -> io::Result<()> {
    if !HAS_EVER_OWED.load(Ordering::Acquire) {
        return Ok(());
    }
    for segment in segments.filter(|segment| is_owed(directory, segment.as_ref())) {
        create_marker(storage, directory).map_err(|marker_error| {
            with_advice(io::Error::new(marker_error.kind(), "a sync has failed"), marker_error)
        })?;
        OWED.lock().retain(|debtor| !debtor.is(directory, segment.as_ref()));
    }
    Ok(())
}

fn create_marker(storage: &dyn Storage, directory: &Path) -> io::Result<()> {
    match storage.create_file(&directory.join(SYNC_FAILED)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}
