//! In-memory copies of log directories.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::internals::read_small;
use redrive::io::{EntryKind, Storage};
use redrive::testing::MemoryStorage;

/// A copy of the log directories of all nodes, at one moment.
#[derive(Clone, Default)]
pub(crate) struct Image {
    /// The log directory of each node.
    pub(crate) roots: Vec<PathBuf>,
    pub(crate) files: BTreeMap<PathBuf, Vec<u8>>,
    directories: Vec<PathBuf>,
}

impl Image {
    /// Copies log directories that are not changing.
    pub(crate) fn read(storage: &dyn Storage, roots: &[PathBuf]) -> Self {
        let mut image = Self { roots: roots.to_vec(), ..Self::default() };
        let mut pending = roots.to_vec();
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

    /// Returns a new storage with these files.
    pub(crate) fn storage(&self) -> Arc<MemoryStorage> {
        let storage = MemoryStorage::new();
        for directory in &self.directories {
            storage.create_directory(directory);
        }
        for (path, bytes) in &self.files {
            storage.write(path, bytes.clone());
        }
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
            let copy = to.join(number.to_string());
            for directory in &self.directories {
                if let Ok(relative) = directory.strip_prefix(root) {
                    fs::create_dir_all(copy.join(relative)).unwrap();
                }
            }
            for (path, bytes) in &self.files {
                if let Ok(relative) = path.strip_prefix(root) {
                    fs::write(copy.join(relative), bytes).unwrap();
                }
            }
        }
    }
}

/// The offset in the name of a segment file.
pub(crate) fn base_offset(path: &Path) -> i64 {
    path.file_name().unwrap().to_str().unwrap()[..20].parse().unwrap()
}
