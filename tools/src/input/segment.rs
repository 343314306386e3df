//! Reads segment files that were copied out of their partition directory.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::io::{Entry, EntryKind, FileSystem, Storage, StorageFile};
use redrive::types::TopicPartition;

use crate::failure::Failure;
use crate::output::console::{Console, Style};

/// Returns the storage and the directories to open for resolved paths. Segment files are presented as `partition`.
pub(crate) fn storage_for(
    paths: &[PathBuf],
    partition: &TopicPartition,
    console: &mut Console,
) -> Result<(Arc<dyn Storage>, Vec<PathBuf>), Failure> {
    let Some(first) = paths.iter().find(|path| path.is_file()) else {
        return Ok((Arc::new(FileSystem), paths.to_vec()));
    };
    if let Some(other) = paths.iter().find(|path| !path.is_file() || path.parent() != first.parent()) {
        return Err(Failure::Usage(format!(
            "cannot combine the segment {} with {}; move it into a directory named after its partition",
            first.display(),
            other.display()
        )));
    }
    console.say(
        Style::Warning,
        format!("reading only the given segments, as {partition}; other segments of the log could change the result"),
    );
    let directory =
        FileSystem.resolve(first).unwrap_or_else(|_| first.clone()).with_file_name(partition.to_string());
    Ok((Arc::new(LooseSegments { directory: directory.clone(), files: paths.to_vec() }), vec![directory]))
}

/// A read-only storage with one virtual directory, which holds `files`.
#[derive(Debug)]
struct LooseSegments {
    directory: PathBuf,
    files: Vec<PathBuf>,
}

impl LooseSegments {
    fn file(&self, path: &Path) -> io::Result<&PathBuf> {
        let file = self.files.iter().find(|file| file.file_name() == path.file_name());
        file.ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Storage for LooseSegments {
    fn list(&self, directory: &Path) -> io::Result<Vec<Entry>> {
        let entry = |file: &PathBuf| {
            let name = file.file_name().unwrap_or_default().to_owned();
            Ok(Entry { name, kind: EntryKind::File { len: file.metadata()?.len() } })
        };
        if Some(directory) == self.directory.parent() {
            let name = self.directory.file_name().unwrap_or_default().to_owned();
            return Ok(vec![Entry { name, kind: EntryKind::Directory }]);
        }
        if directory != self.directory {
            return Ok(Vec::new());
        }
        self.files.iter().map(entry).collect()
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        // Only the virtual directory, its ancestors and the files exist.
        if !self.directory.starts_with(path) {
            self.file(path)?;
        }
        Ok(path.to_owned())
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn StorageFile>> {
        FileSystem.open(self.file(path)?)
    }

    fn is_locked(&self, _: &Path) -> io::Result<bool> {
        Ok(false)
    }
}
