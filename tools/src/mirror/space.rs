//! Checks that a temporary mirror fits in `TMPDIR`, so that a command fails early instead of filling that file system.

use std::path::{Path, PathBuf};

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use redrive::internals::free_container_memory;

use crate::failure::Failure;
use crate::output::text::size;

/// The space for a temporary mirror.
pub(super) struct TemporarySpace {
    directory: PathBuf,
    free_bytes: u64,
    /// Whether the limit comes from the container's memory, and not from the file system.
    is_memory: bool,
}

impl TemporarySpace {
    pub(super) fn of(directory: &Path) -> Result<Self, Failure> {
        let file_system = statfs(directory).map_err(|error| unusable(directory, &error.to_string()))?;
        let block_bytes = u64::try_from(file_system.block_size()).unwrap_or(0);
        let available = file_system.blocks_available().saturating_mul(block_bytes);
        // Files in a tmpfs count towards the memory limit. Leave half of the free memory for the load and for a broker.
        let is_tmpfs = file_system.filesystem_type() == TMPFS_MAGIC;
        let free_memory = if is_tmpfs { free_container_memory() } else { None };
        let memory = free_memory.map(|free| free / 2).filter(|memory| *memory < available);
        Ok(Self {
            directory: directory.to_path_buf(),
            free_bytes: memory.unwrap_or(available),
            is_memory: memory.is_some(),
        })
    }

    /// Describes a mirror that is about to start, given its size if that is known.
    pub(super) fn announce(&self, bytes: Option<u64>) -> String {
        let place = format!(
            "a temporary mirror in {}, which has {} free",
            self.directory.display(),
            size(self.free_bytes)
        );
        match bytes {
            Some(bytes) => format!("copying {} to {place}", size(bytes)),
            None => format!("copying to {place}; the size is unknown"),
        }
    }

    /// Fails if a mirror of `bytes` does not fit.
    pub(super) fn check(&self, bytes: u64) -> Result<(), Failure> {
        if bytes <= self.free_bytes {
            return Ok(());
        }
        let cause = if self.is_memory {
            ", because its files count towards the container's memory limit"
        } else {
            ""
        };
        let reason =
            format!("it needs at least {}, but only {} is free{cause}", size(bytes), size(self.free_bytes));
        Err(unusable(&self.directory, &reason))
    }
}

pub(crate) fn unusable(directory: &Path, reason: &str) -> Failure {
    Failure::Input(format!(
        "cannot keep a temporary mirror in {}: {reason}; set TMPDIR to a writable directory with enough space",
        directory.display()
    ))
}
