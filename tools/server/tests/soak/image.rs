//! In-memory copies of log directories.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::internals::read_small;
use redrive::io::{EntryKind, Storage};
use redrive::testing::MemoryStorage;

#[derive(Clone, Default)]
pub(crate) struct Image {
    pub(crate) roots: Vec<PathBuf>,
    pub(crate) files: BTreeMap<PathBuf, Vec<u8>>,
    directories: Vec<PathBuf>,
}

impl Image {
    /// Copies log directories that are not changing.
    pub(crate) fn read(storage: &dyn Storage, roots: &[PathBuf]) -> Self {
        let (mut image, mut pending) = (Self { roots: roots.to_vec(), ..Self::default() }, roots.to_vec());
        while let Some(directory) = pending.pop() {
            for entry in storage.list(&directory).unwrap() {
                let path = directory.join(entry.name);
                if entry.kind == EntryKind::Directory {
                    pending.push(path);
                } else {
                    image.files.insert(path.clone(), read_small(storage, &path, 1 << 30).unwrap());
                }
            }
            image.directories.push(directory);
        }
        image
    }

    pub(crate) fn storage(&self) -> Arc<MemoryStorage> {
        let storage = MemoryStorage::new();
        self.directories.iter().for_each(|directory| storage.create_directory(directory));
        self.files.iter().for_each(|(path, bytes)| storage.write(path, bytes.clone()));
        Arc::new(storage)
    }

    /// The files of a directory that have an extension, in offset order.
    pub(crate) fn list(&self, directory: &Path, extension: &str) -> Vec<PathBuf> {
        let paths = self.files.range(directory.to_owned()..).map(|(path, _)| path);
        let paths = paths.take_while(|path| path.starts_with(directory));
        paths.filter(|path| path.extension().is_some_and(|own| own == extension)).cloned().collect()
    }

    /// Writes the log directories to `to/0`, `to/1` and so on.
    pub(crate) fn save(&self, to: &Path) {
        for (number, root) in self.roots.iter().enumerate() {
            let copy = |path: &Path| Some(to.join(number.to_string()).join(path.strip_prefix(root).ok()?));
            self.directories
                .iter()
                .filter_map(|path| copy(path))
                .for_each(|path| fs::create_dir_all(path).unwrap());
            let files = self.files.iter().filter_map(|(path, bytes)| Some((copy(path)?, bytes)));
            files.for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
        }
    }
}

/// The offset in the name of a segment file.
pub(crate) fn base_offset(path: &Path) -> i64 {
    path.file_name().unwrap().to_str().unwrap()[..20].parse().unwrap()
}
