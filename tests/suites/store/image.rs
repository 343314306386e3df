//! A directory's files in memory, to copy, damage and compare.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use redrive::Store;
use redrive::io::{EntryKind, Storage};
use redrive::testing::{CrashFault, CrashStorage};

use super::support::DIR;

/// Contents by path below the store's directory.
pub(super) type Image = BTreeMap<PathBuf, Vec<u8>>;

pub(super) fn capture(storage: &CrashStorage) -> Image {
    let (mut image, mut directories) = (Image::new(), vec![PathBuf::new()]);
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
        parents.iter().rev().for_each(|parent| _ = storage.create_dir(parent));
        storage.create_file(&path).and_then(|file| file.write_at(0, bytes)).expect("a file");
    }
}

/// Kills a store. With a seed, the power fails too.
pub(super) fn crash(storage: &CrashStorage, store: &Store, power_loss: Option<u64>) {
    storage.set_fault(storage.operations(), CrashFault::Stop);
    drop(store.close());
    match power_loss {
        Some(seed) => storage.power_loss(seed),
        None => storage.kill(),
    }
    storage.clear_fault();
}

pub(super) fn is_journal(path: &Path) -> bool {
    path.to_string_lossy().starts_with("redrive-journal-")
}

pub(super) fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
}

/// The files as a release without a journal leaves them.
pub(super) fn without_journal(mut image: Image) -> Image {
    image.retain(|path, _| !is_journal(path) && !path.ends_with("09223372036854775807.index.deleted"));
    image
}
