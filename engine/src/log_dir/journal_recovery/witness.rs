//! The [witness file](WITNESS) during a store's open.
//!
//! The file's state tells the next open whether the store's journal describes the logs:
//!
//! | file | meaning |
//! |---|---|
//! | named `WITNESS` | only the store has written to the logs |
//! | named [`OPENING_WITNESS`] | only the store has written to the logs, but its last recovery was interrupted |
//! | absent | another program may have changed any log, for example by compacting it |
//!
//! An interrupted recovery matters, because recovery changes the logs without recording that in the journal, and its
//! syncs can fail. So a store renames the file before recovery, and renames it back once its new journal has started.
//! After a clean shutdown the logs need nothing from the journal, so the file is not renamed.
//!
//! The renamed file also has content. Recovery may complete an interrupted swap. The log's sealed segments then no
//! longer have the total size that the journal has recorded, and the next open would take that for a lost segment. So
//! the renamed file lists the new sizes, in the format of an offset checkpoint. It is empty if there are none.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{Offset, TopicPartition};
use crate::log::journal::{WITNESS, create_witness};
use crate::log::segment::OPENING_WITNESS;
use crate::log_dir::files::OffsetCheckpoint;
use crate::log_dir::files::layout::CHECKPOINT_BYTES_MAX;
use crate::log_dir::view::LogDir;
use crate::sys::io::Storage;
use crate::sys::io::storage::{file_exists, read_small, remove_if_there, replace_file};

/// For each log with an interrupted swap, the bytes in its sealed segments once recovery has completed the swap.
pub(super) type SwappedSizes = BTreeMap<TopicPartition, u64>;

/// The witness files of a directory. There is at most one, unless files were copied into it.
#[derive(Debug, Default)]
pub(super) struct Witness {
    /// The files that were found, under either name.
    paths: Vec<PathBuf>,
    /// The directory in which a store creates the file: that of the first partition of `__transaction_state`.
    directory: Option<PathBuf>,
    /// Whether a store's open was interrupted.
    pub(super) is_opening: bool,
    /// The sizes that the interrupted open has recorded.
    pub(super) swapped: SwappedSizes,
}

impl Witness {
    pub(super) fn find(dir: &LogDir) -> Result<Self, Error> {
        let storage = &**dir.storage();
        let partitions =
            dir.partitions().iter().filter(|one| one.topic_partition.topic == TRANSACTION_STATE_TOPIC);
        let first = partitions.clone().min_by_key(|one| one.topic_partition.partition);
        let mut found = Self { directory: first.map(|one| one.path.clone()), ..Self::default() };
        for path in partitions.flat_map(|one| [OPENING_WITNESS, WITNESS].map(|name| one.path.join(name))) {
            if !file_exists(storage, &path).map_err(Error::io("read", &path))? {
                continue;
            }
            if path.ends_with(OPENING_WITNESS) {
                found.is_opening = true;
                found.swapped = read_sizes(storage, &path)?;
            }
            found.paths.push(path);
        }
        Ok(found)
    }

    pub(super) fn exists(&self) -> bool {
        !self.paths.is_empty()
    }

    /// Whether the directory has the ordinary witness file where a store puts it, and no other.
    pub(super) fn is_in_place(&self) -> bool {
        let Some(directory) = &self.directory else { return false };
        self.paths == [directory.join(WITNESS)]
    }

    /// Durably records that a store is opening, by renaming the witness file and writing the `swapped` sizes to it.
    /// Any witness files in other partitions are removed. No file is created if the right partition has none.
    pub(super) fn mark_opening(&self, storage: &dyn Storage, swapped: &SwappedSizes) -> Result<(), Error> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let Some(kept) = self.paths.iter().find(|path| path.starts_with(directory)) else {
            return self.remove(storage);
        };
        for other in self.paths.iter().filter(|path| *path != kept) {
            remove_durably(storage, other)?;
        }

        let opening = directory.join(OPENING_WITNESS);
        if *kept != opening {
            storage.rename(kept, &opening).map_err(Error::io("rename", kept))?;
        }
        // Sync even without a rename, because an earlier attempt may have renamed the file and failed to sync.
        storage.sync_directory(directory).map_err(Error::sync(directory))?;

        if *swapped == self.swapped {
            return Ok(());
        }
        let entries =
            swapped.iter().map(|(partition, bytes)| (partition.clone(), Offset(bytes.cast_signed())));
        let sizes = OffsetCheckpoint { entries: entries.collect(), repeated: Vec::new() };
        replace_file(storage, &opening, sizes.encode().as_bytes()).map_err(Error::replace(opening))
    }

    /// Durably removes the witness files, to record that the journal may no longer describe the logs.
    pub(super) fn remove(&self, storage: &dyn Storage) -> Result<(), Error> {
        match &self.directory {
            // An earlier attempt may have failed to sync the removal.
            Some(directory) if !self.exists() => {
                storage.sync_directory(directory).map_err(Error::sync(directory))
            }
            _ => self.paths.iter().try_for_each(|path| remove_durably(storage, path)),
        }
    }
}

/// Durably gives a partition of `__transaction_state` the ordinary witness file, once the new journal has started.
pub(crate) fn restore_witness(storage: &dyn Storage, partition: &Path) -> Result<(), Error> {
    let ordinary = partition.join(WITNESS);
    // If the file has this name already, the last shutdown was clean and recovery has not renamed it. There is nothing
    // to sync then.
    if file_exists(storage, &ordinary).map_err(Error::io("read", &ordinary))? {
        return Ok(());
    }

    let opening = partition.join(OPENING_WITNESS);
    match storage.open(&opening).and_then(|file| file.size()) {
        Ok(0) => {}
        // Empty the file, because the new journal has the current sizes.
        Ok(_) => replace_file(storage, &opening, &[]).map_err(Error::replace(&opening))?,
        Err(error) if error.kind() == ErrorKind::NotFound => return create_witness(storage, partition),
        Err(error) => return Err(Error::io("read", opening)(error)),
    }
    storage.rename(&opening, &ordinary).map_err(Error::io("rename", opening))?;
    storage.sync_directory(partition).map_err(Error::sync(partition))
}

/// Reads the sizes in a renamed witness file. A damaged file gives none, so the logs must then match the journal.
fn read_sizes(storage: &dyn Storage, path: &Path) -> Result<SwappedSizes, Error> {
    let bytes = read_small(storage, path, CHECKPOINT_BYTES_MAX).map_err(Error::io("read", path))?;
    let mut sizes = SwappedSizes::new();
    for (partition, size) in OffsetCheckpoint::parse(&bytes).unwrap_or_default().entries {
        sizes.insert(partition, size.0.cast_unsigned());
    }
    Ok(sizes)
}

/// Removes a file and syncs its directory. It syncs even if the file is absent, because an earlier attempt may have
/// removed the file and failed to sync.
pub(super) fn remove_durably(storage: &dyn Storage, path: &Path) -> Result<(), Error> {
    remove_if_there(storage, path).map_err(Error::io("remove", path))?;
    let Some(parent) = path.parent() else { return Ok(()) };
    storage.sync_directory(parent).map_err(Error::sync(parent))
}
