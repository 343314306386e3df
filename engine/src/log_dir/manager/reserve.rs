//! The *reserve*: the file `redrive-reserve`, which only occupies disk space. A store or `Logs` deletes it to get that
//! space when a full disk would keep it from opening, or from deleting anything. The file is never read.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use super::log_manager::LogManager;
use crate::format::error::Error;
use crate::sys::io::storage::remove_if_there;
use crate::sys::io::{Storage, WritableFile};
use crate::sys::threshold::Threshold;

const NAME: &str = "redrive-reserve";
/// The smallest reserve. A `Threshold` has a default, and then the values that tests may use.
const BYTES_MIN: Threshold<u64> = Threshold::new(256 << 10, &[1, 100, 4096]);
const BYTES_MAX: u64 = 64 << 20;
/// Recovery may need a new block in each of a partition's six files.
const PARTITION_BYTES: Threshold<u64> = Threshold::new(24 << 10, &[1, 10, 100]);
const WRITE_BYTES: u64 = 64 << 10;

/// Grows the reserve to the size that the partitions need.
pub(crate) fn fill(root: &LogManager) -> Result<(), Error> {
    let path = root.path().join(NAME);
    let wanted = recovery_margin(root.log_count() as u64).min(BYTES_MAX);
    let filled = open_or_create(&*root.storage, &path).and_then(|file| {
        let steps = || file.written() / BYTES_MIN.get();
        let steps_before = steps();
        let mut grown = Ok(());
        while grown.is_ok() && file.written() < wanted {
            grown = file.write_at(file.written(), &noise(file.written()));
        }
        // A power loss could give unsynced space to another program. It may take less than the margin, but nothing that the
        // partitions need.
        if steps() > steps_before { grown.and(file.sync_data()) } else { grown }
    });
    filled
        .inspect_err(|error| tracing::warn!(?path, %error, "cannot reserve disk space for recovery"))
        .map_err(Error::io("write to", path))
}

/// The space that the usual recovery of so many partitions may need.
pub(super) fn recovery_margin(partitions: u64) -> u64 {
    BYTES_MIN.get() + PARTITION_BYTES.get() * partitions
}

fn open_or_create(storage: &dyn Storage, path: &Path) -> io::Result<Arc<dyn WritableFile>> {
    match storage.open_writable(path) {
        // The file may be another user's, such as root's after a restore.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            remove_if_there(storage, path).and_then(|_| storage.create_file(path))
        }
        opened => opened,
    }
}

/// Returns whether there was a reserve.
pub(crate) fn release(storage: &dyn Storage, directory: &Path) -> Result<bool, Error> {
    let path = directory.join(NAME);
    remove_if_there(storage, &path).map_err(Error::io("remove", path))
}

/// Returns bytes that a file system can neither compress nor deduplicate.
fn noise(mut state: u64) -> Vec<u8> {
    let mut bytes = vec![0; WRITE_BYTES as usize];
    for word in bytes.as_chunks_mut().0 {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        *word = state.to_be_bytes();
    }
    bytes
}
