//! Finds the bytes that a recovery would remove, other than torn tails, and keeps them.
//!
//! A *trial* runs the recovery in memory. Its segments are then compared with those on disk, which also covers the
//! inactive logs and a log that is refused after its truncation.
//!
//! A segment's removed bytes stay in its directory, as `redrive-removed-BASE-from-byte-POSITION`. A broker ignores that
//! file, because its name has no suffix.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{
    DirectoryName, DirectoryState, Segment, SegmentFileState, StoreFileKind, has_intact_batch, read_full_at,
};
use redrive::io::{FileSystem, Storage, StorageFile};
use redrive::log::{LogListing, RecoveryPoint, SegmentInfo};
use redrive::log_dir::{JournalStatus, LogDir, NoticeKind, PartitionDir};
use redrive::types::Offset;

use super::report::{Report, Settings};
use crate::failure::io_error;
use crate::input::load::shown_path;
use crate::output::text::{count, first_few};

/// The bytes of a batch that its length does not count: the base offset and the length itself.
const LOG_OVERHEAD: usize = 12;
const COPY_BYTES: usize = 1 << 20;
/// The most logs that a refusal names.
const NAMED_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Removals {
    files: Vec<RemovedBytes>,
    /// For each log that needs `--accept-data-loss`, words such as "512 bytes of orders-0, from offset 7".
    losses: Vec<String>,
}

/// The end of a file, or all of it.
#[derive(Debug)]
struct RemovedBytes {
    path: PathBuf,
    position: u64,
    /// Whether recovery deletes the file without changing it first, so that a hard link keeps its bytes.
    is_only_unlinked: bool,
    kept_in: PathBuf,
}

/// What the trial has done to a log that may have lost bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrialOutcome {
    Truncated,
    /// It was emptied, as the user has asked with `--reset`.
    Reset,
    /// It may have been truncated before that, or be unreadable.
    Refused,
}

impl Removals {
    /// Compares the directory `found` with the storage of a `trial`, whose result is `report`. For a store, only the logs
    /// that `--reset` empties count: its recovery removes nothing that was acknowledged, and a salvage keeps its own copies.
    pub(super) fn find(
        found: &LogDir,
        trial: &Arc<dyn Storage>,
        report: &Report,
        settings: &Settings,
        is_store: bool,
    ) -> Result<Self, Error> {
        let mut removals = Self::default();
        for partition in &report.partitions {
            let outcome = match partition.recovered().map(|recovered| &recovered.recovery) {
                Some(recovery) if recovery.was_reset => TrialOutcome::Reset,
                _ if is_store => continue,
                Some(recovery) if recovery.lost_records() => TrialOutcome::Truncated,
                Some(_) => continue,
                None => TrialOutcome::Refused,
            };
            let topic_partition = partition.topic_partition.clone();
            let path = found.root().join(topic_partition.to_string());
            removals.add_log(found, &PartitionDir { topic_partition, path }, trial, settings, outcome)?;
        }
        if is_store {
            return Ok(removals);
        }

        for notice in &report.notices {
            let outcome = match notice.kind {
                NoticeKind::InactiveRecovered { was_truncated: true, .. } => TrialOutcome::Truncated,
                NoticeKind::InactiveFailed(_) => TrialOutcome::Refused,
                _ => continue,
            };
            let name = notice.path.file_name().and_then(|name| DirectoryName::parse(name.to_str()?));
            // The user has already deleted the records of a `-delete` log.
            if let Some(name) = name.filter(|name| name.state != DirectoryState::Delete) {
                let log = PartitionDir { topic_partition: name.topic_partition, path: notice.path.clone() };
                removals.add_log(found, &log, trial, settings, outcome)?;
            }
        }

        // The trial has already refused this journal unless its loss is accepted.
        if matches!(found.journal_status(), Ok(JournalStatus::Inconsistent(_))) {
            for entry in FileSystem.list(found.root()).map_err(io_error("list", found.root()))? {
                let name = entry.name.to_string_lossy();
                if StoreFileKind::of(&name) == Some(StoreFileKind::Journal) {
                    let path = found.root().join(&*name);
                    let kept_in = unused_path(found.root(), &name);
                    removals.files.push(RemovedBytes { path, position: 0, is_only_unlinked: false, kept_in });
                }
            }
        }
        Ok(removals)
    }

    /// Adds what the trial has removed from one log.
    fn add_log(
        &mut self,
        found: &LogDir,
        partition: &PartitionDir,
        trial: &Arc<dyn Storage>,
        settings: &Settings,
        outcome: TrialOutcome,
    ) -> Result<(), Error> {
        let log = match found.listing(partition) {
            Ok((log, _)) => log,
            // Recovery cannot have changed the segments of a log that cannot be listed.
            Err(_) if outcome == TrialOutcome::Refused => return Ok(()),
            Err(error) => return Err(error),
        };
        let last_with_bytes = log.segments.iter().rfind(|segment| segment.len > 0);

        let mut first_offset = None;
        let mut bytes = 0;
        for segment in &log.segments {
            // A `.swap` file has its final name once it is recovered.
            let base = format!("{:020}", segment.base_offset.0);
            let remains =
                trial.open(&segment.path).or_else(|_| trial.open(&log.directory.join(format!("{base}.log"))));
            let remaining_len = match remains.and_then(|file| file.size()) {
                Ok(len) => Some(len),
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                Err(_) if outcome == TrialOutcome::Refused => continue,
                Err(error) => return Err(io_error("read", &segment.path)(error)),
            };
            let position = remaining_len.unwrap_or(0);
            if position >= segment.len {
                continue;
            }

            let remains =
                Segment::open(Arc::clone(trial), &log.directory, segment.base_offset, SegmentFileState::Live);
            let offset = remains.and_then(|remains| remains.next_offset()).unwrap_or(segment.base_offset);
            let is_tail = last_with_bytes.is_some_and(|last| last.base_offset == segment.base_offset);
            if is_tail && is_torn(&log, segment, position, offset).map_err(io_error("read", &segment.path))? {
                continue;
            }

            first_offset.get_or_insert(offset);
            bytes += segment.len - position;
            self.files.push(RemovedBytes {
                path: segment.path.clone(),
                position,
                // A reset may delete a segment that recovery has truncated just before.
                is_only_unlinked: remaining_len.is_none() && !settings.may_reset,
                kept_in: unused_path(&log.directory, &format!("{base}-from-byte-{position}")),
            });
        }

        if let Some(offset) = first_offset.filter(|_| outcome != TrialOutcome::Reset) {
            let name = shown_path(Path::new(partition.path.file_name().unwrap_or_default()));
            self.losses.push(format!("{} bytes of {name}, from offset {offset}", count(bytes)));
        }
        Ok(())
    }

    /// Says what needs the user's consent, if anything does.
    pub(super) fn loss(&self) -> Option<String> {
        let logs = first_few(self.losses.iter().map(|loss| format!("({loss})")), NAMED_MAX);
        (!self.losses.is_empty()).then(|| {
            format!("recovery would remove more than a torn tail {logs}, which a starting broker does without a copy")
        })
    }

    /// The files that [`keep`](Self::keep) creates.
    pub(super) fn kept_files(&self) -> impl Iterator<Item = &Path> {
        self.files.iter().map(|removed| &*removed.kept_in)
    }

    /// Durably keeps the bytes. After a failure, it leaves no file.
    pub(super) fn keep(&self, storage: &dyn Storage) -> Result<(), Error> {
        for (number, removed) in self.files.iter().enumerate() {
            if let Err(error) = removed.keep(storage) {
                for path in self.kept_files().take(number + 1) {
                    let _ = storage.remove_file(path);
                }
                return Err(io_error("keep the bytes to remove in", &removed.kept_in)(error));
            }
        }
        Ok(())
    }
}

impl RemovedBytes {
    fn keep(&self, storage: &dyn Storage) -> io::Result<()> {
        // A link needs no disk space, but not every file system has links.
        let is_linked = self.is_only_unlinked && fs::hard_link(&self.path, &self.kept_in).is_ok();
        if is_linked {
            fs::File::open(&self.kept_in)?.sync_all()?;
        } else {
            let source = storage.open(&self.path)?;
            let copy = storage.create_file(&self.kept_in)?;
            let mut buffer = vec![0; COPY_BYTES];
            for position in (self.position..source.size()?).step_by(COPY_BYTES) {
                let read = read_full_at(&*source, position, &mut buffer)?;
                copy.write_at(position - self.position, &buffer[..read])?;
            }
            copy.sync_data()?;
        }
        self.kept_in.parent().map_or(Ok(()), |directory| storage.sync_directory(directory))
    }
}

/// Whether the end of a log's last segment, from `position` and `offset` on, is what an interrupted write leaves.
fn is_torn(log: &LogListing, segment: &SegmentInfo, position: u64, offset: Offset) -> io::Result<bool> {
    let file = FileSystem.open(&segment.path)?;
    if has_intact_batch(&*file, position)? {
        return Ok(false);
    }
    match log.recovery.recovery_point {
        // No crash tears flushed records, whatever is left of them.
        RecoveryPoint::At(flushed) if flushed > offset => is_all_zeros(&*file, position),
        RecoveryPoint::At(_) if !log.recovery.clean_shutdown => Ok(true),
        RecoveryPoint::At(_) => is_incomplete(&*file, position),
        // A clean shutdown has flushed everything.
        _ if log.recovery.clean_shutdown => is_all_zeros(&*file, position),
        // A batch that has all its bytes can be torn only if it was never flushed.
        _ => is_incomplete(&*file, position),
    }
}

/// Whether the file has only zeros from `start` on, so that a copy would keep nothing.
fn is_all_zeros(file: &dyn StorageFile, start: u64) -> io::Result<bool> {
    let mut buffer = vec![0; COPY_BYTES];
    for position in (start..file.size()?).step_by(COPY_BYTES) {
        let read = read_full_at(file, position, &mut buffer)?;
        if buffer[..read].iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the batch at `position` was never begun, or extends beyond the end of the file.
fn is_incomplete(file: &dyn StorageFile, position: u64) -> io::Result<bool> {
    let mut prefix = [0; LOG_OVERHEAD];
    let read = read_full_at(file, position, &mut prefix)?;
    let [.., a, b, c, d] = prefix;
    let length = u64::from(u32::from_be_bytes([a, b, c, d]));
    Ok(read < LOG_OVERHEAD || length == 0 || position + LOG_OVERHEAD as u64 + length > file.size()?)
}

/// The path for removed bytes called `name`. It gets a number if an earlier recovery has used that name.
fn unused_path(directory: &Path, name: &str) -> PathBuf {
    let mut path = directory.join(format!("redrive-removed-{name}"));
    let mut number = 0;
    while path.symlink_metadata().is_ok() {
        number += 1;
        path = directory.join(format!("redrive-removed-{name}.{number}"));
    }
    path
}
