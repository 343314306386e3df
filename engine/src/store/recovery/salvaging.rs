//! `redrive-salvaging`, the empty file that keeps a store from opening while a salvage replaces its segments.

use std::path::{Path, PathBuf};

use crate::format::error::Error;
use crate::runtime::checkpoint::StoreFileKind;
use crate::sys::io::Storage;
use crate::sys::io::storage::file_exists;

/// The path of `redrive-salvaging`.
pub(crate) fn salvaging_path(root: &Path) -> PathBuf {
    root.join(StoreFileKind::Salvaging.facts().name)
}

pub(crate) fn is_unfinished(storage: &dyn Storage, root: &Path) -> Result<bool, Error> {
    let path = salvaging_path(root);
    file_exists(storage, &path).map_err(Error::io("read", path))
}

/// Fails for a directory whose salvage was interrupted, because some of its segments may be replaced and others not.
pub(crate) fn refuse_unfinished(storage: &dyn Storage, root: &Path) -> Result<(), Error> {
    if !is_unfinished(storage, root)? {
        return Ok(());
    }
    let reason = format!(
        "the recovery of {} was interrupted; run `redrive recover --in-place --accept-data-loss` on it again",
        root.display()
    );
    Err(Error::Config { reason })
}
