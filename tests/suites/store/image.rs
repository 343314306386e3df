//! Crashes of a store, and the files that it leaves, as an [`Image`] to copy, damage and compare.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use redrive::Store;
use redrive::io::{EntryKind, Storage};
use redrive::testing::{CrashFault, CrashStorage};

use super::layout::WITNESS_NAME;
use super::support::{DIR, Outcome};

/// Contents by path below the store's directory.
pub(super) type Image = BTreeMap<PathBuf, Vec<u8>>;

/// Copies the files below [`DIR`].
pub(super) fn capture(storage: &CrashStorage) -> Image {
    let mut image = Image::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in storage.list(&Path::new(DIR).join(&directory)).unwrap_or_default() {
            let path = directory.join(entry.name);
            match entry.kind {
                EntryKind::Directory => directories.push(path),
                _ => image.extend(storage.content(Path::new(DIR).join(&path)).map(|bytes| (path, bytes))),
            }
        }
    }
    image
}

/// The number of partition directories that wait for their removal.
pub(super) fn deleted_partitions(storage: &CrashStorage) -> usize {
    let entries = storage.list(Path::new(DIR)).expect("a directory");
    entries.iter().filter(|entry| entry.name.to_string_lossy().ends_with("-delete")).count()
}

/// Returns a new storage with the files, none of them synced.
pub(super) fn restore(image: &Image) -> CrashStorage {
    let storage = CrashStorage::new(0);
    restore_into(&storage, image);
    storage
}

pub(super) fn restore_into(storage: &CrashStorage, image: &Image) {
    for (path, bytes) in image {
        let path = Path::new(DIR).join(path);
        let parents = Vec::from_iter(path.ancestors().skip(1));
        for parent in parents.iter().rev() {
            // The directory may exist already.
            let _ = storage.create_dir(parent);
        }
        storage.create_file(&path).and_then(|file| file.write_at(0, bytes)).expect("a file");
    }
}

/// The way in which a run of a store ends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Ending {
    Closed,
    Killed,
}

impl Ending {
    pub(super) fn apply(self, storage: &CrashStorage, store: &Store) -> Outcome {
        match self {
            Self::Closed => store.close()?,
            Self::Killed => kill(storage, store),
        }
        Ok(())
    }
}

/// Ends a store as SIGKILL does: its writes survive, even without a sync.
pub(super) fn kill(storage: &CrashStorage, store: &Store) {
    stop_without_writing(storage, store);
    storage.kill();
    storage.clear_fault();
}

/// Ends a store as a power loss does. The seed selects the unsynced changes that survive.
pub(super) fn lose_power(storage: &CrashStorage, store: &Store, seed: u64) {
    stop_without_writing(storage, store);
    storage.power_loss(seed);
    storage.clear_fault();
}

/// Ends the store's threads. The fault keeps the shutdown from reaching the disk.
fn stop_without_writing(storage: &CrashStorage, store: &Store) {
    storage.set_fault(storage.operations(), CrashFault::Stop);
    drop(store.close());
}

/// The path is either absolute, or below the store's directory.
pub(super) fn is_journal(path: &Path) -> bool {
    path.strip_prefix(DIR).unwrap_or(path).to_string_lossy().starts_with("redrive-journal-")
}

pub(super) fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

/// Replaces a directory of `image` with that of `other`.
pub(super) fn take_from(image: &mut Image, other: &Image, directory: &str) {
    image.retain(|path, _| !path.starts_with(directory));
    image.extend(other.clone().into_iter().filter(|(path, _)| path.starts_with(directory)));
}

/// The files as a release without a journal leaves them.
pub(super) fn without_journal(mut image: Image) -> Image {
    image.retain(|path, _| !is_journal(path) && !path.ends_with(WITNESS_NAME));
    image
}
