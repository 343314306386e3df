//! The record that a log has no replicas, which lets an open after a crash publish all that it recovers.
//!
//! The checkpoint of the high watermarks is some seconds old. With replicas, that is all a log can know, because its later
//! records may still be truncated. Without replicas, it would hide records that readers have already seen.
//!
//! So [`Log::sync_and_publish`] creates an empty file in the partition's directory. Its name looks like the leftover of a
//! deleted segment, so that Kafka, earlier releases and a replicated store delete it when they open the log. The calls that
//! only a log with replicas needs remove it too. The file can therefore not outlive the fact.

use std::io::ErrorKind;

use super::log::Log;
use super::writer::UnreplicatedFile;
use crate::format::error::Error;
use crate::sys::io::Storage;

/// The file which shows that the log has no replicas. Release 0.10.0 would take a name with `…80#` for a store's file.
pub(crate) const UNREPLICATED: &str = "09223372036854775799.index.deleted";
/// The name of that file while it is being removed. Like any leftover, it makes an open sync the directory.
const WITHDRAWN: &str = "09223372036854775798.index.deleted";

impl Log {
    /// Durably records that the log has no replicas. Only the first call writes.
    pub(super) fn record_no_replicas(&self) -> Result<(), Error> {
        if self.unreplicated_file() != UnreplicatedFile::Present {
            self.change(|writer| {
                let path = writer.directory.join(UNREPLICATED);
                match self.core.storage.create_file(&path) {
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                        return Err(Error::io("create", path)(error));
                    }
                    _ => self.core.storage.require_sync(),
                }
                writer.unreplicated = UnreplicatedFile::Present;
                Ok(())
            })?;
        }

        // The file may also be from another thread, a failed call or a killed process that has not synced its name.
        if !self.core.storage.is_sync_required() {
            return Ok(());
        }
        let synced = self.sync_directory_if_required();
        self.core.notify();
        synced
    }

    /// Durably withdraws that record, if there is one. It must precede each call that relies on replicas.
    pub(super) fn allow_replicas(&self) -> Result<(), Error> {
        if self.unreplicated_file() == UnreplicatedFile::Absent {
            return Ok(());
        }
        self.change(|writer| {
            writer.unreplicated = UnreplicatedFile::Unknown;
            let storage = &*self.core.storage;
            let path = writer.directory.join(UNREPLICATED);
            let withdrawn = writer.directory.join(WITHDRAWN);

            // If the file were only removed, a kill before the sync would leave no trace of it. The next process would
            // take the removal for durable, and a power loss could undo it.
            match storage.rename(&path, &withdrawn) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(Error::io("rename", path)(error));
                }
                _ => storage.sync(&writer.directory)?,
            }
            writer.unreplicated = UnreplicatedFile::Absent;

            // The next open removes the file if this fails.
            let _ = storage.remove_file(&withdrawn);
            Ok(())
        })
    }

    /// Syncs and publishes the records that crash recovery has found, if the log has no replicas.
    pub(super) fn publish_recovered(&self) -> Result<(), Error> {
        let end = self.log_end_offset();
        if self.unreplicated_file() == UnreplicatedFile::Absent || self.high_watermark() == end {
            return Ok(());
        }
        // After a kill, the records may be only in the page cache.
        self.sync()?;
        self.increment_high_watermark_unguarded(end).map(drop)
    }

    fn unreplicated_file(&self) -> UnreplicatedFile {
        self.lock().unreplicated
    }
}
