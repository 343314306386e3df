//! Backs up the logs that `generate --into` or `mirror` is about to replace.
//!
//! A broker does not start with a foreign directory in its log directory, so the backup goes next to the log directory.
//! If the parent is read-only or on another file system, the backup goes inside the first partition, where a broker
//! ignores subdirectories. Files are hard links where possible.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::destination::{OutputError, sync};

/// Backs up files of the log directory `root`, as a durable log directory with the same owner and mode. Returns its path.
///
/// `partitions` has the directory and the files of each partition, and is not empty. The caller may delete or replace the
/// files afterwards, but not change them. Absent files are skipped.
pub(crate) fn back_up(
    root: &Path,
    root_files: &[PathBuf],
    partitions: &[(PathBuf, Vec<PathBuf>)],
) -> Result<PathBuf, OutputError> {
    let (first_partition, _) = &partitions[0];
    let backup = create(root, first_partition).map_err(OutputError::io("create a backup of", root))?;
    let fill = || {
        for (partition, files) in partitions {
            let to = backup.join(partition.file_name().unwrap_or_default());
            create_like(&to, partition).map_err(OutputError::io("create", &to))?;
            link_all(files, &to)?;
        }
        link_all(root_files, &backup)?;
        sync(backup.parent().unwrap_or(&backup))
    };
    if let Err(error) = fill() {
        let _ = fs::remove_dir_all(&backup);
        return Err(error);
    }
    Ok(backup)
}

/// Creates an empty backup directory, with the first unused number in its name.
fn create(root: &Path, first_partition: &Path) -> io::Result<PathBuf> {
    let create_numbered = |parent: &Path, name: &str| {
        let mut paths = (1..=u32::MAX).map(|number| parent.join(format!("{name}.{number}")));
        let path = paths.find(|path| fs::symlink_metadata(path).is_err()).unwrap_or_default();
        create_like(&path, root).map(|()| path)
    };

    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    let name = format!("{}.redrive-backup", root.file_name().unwrap_or_default().display());
    if let Some(parent) = root.parent()
        && device(parent) == device(root)
        && let Ok(beside) = create_numbered(parent, &name)
    {
        return Ok(beside);
    }
    create_numbered(first_partition, "redrive-backup")
}

fn create_like(path: &Path, model: &Path) -> io::Result<()> {
    fs::create_dir(path)?;
    copy_ownership(model, path)
}

/// Copies the mode and, when running as root, the owner, so that the broker can use the backup.
fn copy_ownership(from: &Path, to: &Path) -> io::Result<()> {
    let model = fs::metadata(from)?;
    fs::set_permissions(to, model.permissions())?;
    if nix::unistd::geteuid().is_root() { lchown(to, Some(model.uid()), Some(model.gid())) } else { Ok(()) }
}

fn link_all(files: &[PathBuf], directory: &Path) -> Result<(), OutputError> {
    for from in files.iter().filter(|file| file.is_file()) {
        let to = directory.join(from.file_name().unwrap_or_default());
        if fs::hard_link(from, &to).is_err() {
            fs::copy(from, &to)
                .and_then(|_| copy_ownership(from, &to))
                .map_err(OutputError::io("back up", from))?;
            sync(&to)?;
        }
    }
    sync(directory)
}
