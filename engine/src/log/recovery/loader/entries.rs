//! The entries of a partition's directory, which several steps of its open need.

use std::path::Path;
use std::sync::Arc;

use crate::format::error::Error;
use crate::log::directory_storage::DirectoryStorage;
use crate::sys::io::Entry;
use crate::sys::io::storage::list_names;

/// A listing of the directory. Most opens change no name, and so need only one.
pub(super) struct Entries {
    listed: Arc<[Entry]>,
    /// The [changes](DirectoryStorage::change_count) before the listing.
    change_count: u64,
}

impl Entries {
    pub(super) fn list(storage: &DirectoryStorage, directory: &Path) -> Result<Self, Error> {
        let change_count = storage.change_count();
        let listed = list_names(storage, directory).map_err(Error::io("list", directory))?;
        Ok(Self { listed: listed.into(), change_count })
    }

    /// The entries as they are now. Under the directory's lock, every change passes through `storage`.
    pub(super) fn current(
        &mut self,
        storage: &DirectoryStorage,
        directory: &Path,
    ) -> Result<Arc<[Entry]>, Error> {
        if self.change_count != storage.change_count() {
            *self = Self::list(storage, directory)?;
        }
        Ok(Arc::clone(&self.listed))
    }
}
