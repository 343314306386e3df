//! Lists, reads and copies directories of the real file system.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The files and directories in `dir`, sorted by name.
pub fn paths_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut paths = Vec::from_iter(entries.map(|entry| entry.expect("an entry").path()));
    paths.sort();
    paths
}

/// The files in `dir` with this extension, sorted by name. For a partition's files, that is offset order.
pub fn files_in(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut paths = paths_in(dir);
    paths.retain(|path| path.extension().is_some_and(|own| own == extension));
    paths
}

/// The files and directories at any depth below `dir`. Symbolic links are followed.
pub fn paths_below(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in paths_in(dir) {
        if path.is_dir() {
            found.extend(paths_below(&path));
        }
        found.push(path);
    }
    found
}

/// Like [`paths_below`], without the directories.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    paths_below(dir).into_iter().filter(|path| !path.is_dir()).collect()
}

/// The bytes of each file below `dir`, by its path relative to `dir`.
pub fn read_tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| {
        let name = path.strip_prefix(dir).expect("a path below the directory");
        (name.to_owned(), fs::read(&path).expect("a readable file"))
    };
    files_below(dir).into_iter().map(read).collect()
}

/// Copies everything below `from` into `to`, which is created if it is missing.
pub fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
