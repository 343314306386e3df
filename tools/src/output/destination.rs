//! The rules for the place and the permissions of every command's output.
//!
//! - It is outside every log directory. A broker does not start if its log directory has a subdirectory that is no
//!   partition, and it deletes a partition's directory with all that is in it.
//! - If it is derived from a log or a cluster, it is private. The mode of a log's files does not show who may read them,
//!   because a parent directory or Kafka's ACLs may be their only protection.

use std::collections::HashSet;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use nix::sys::stat::{Mode, umask};
use redrive::internals::{StoreFileKind, replace_file};
use redrive::io::FileSystem;
use redrive::log_dir::files::layout::{
    CLEAN_SHUTDOWN, LEADER_EPOCHS, META_PROPERTIES, PARTITION_METADATA, RECOVERY_POINTS,
};

use crate::failure::Failure;

/// The mode of a directory that only its owner can use.
pub(crate) const PRIVATE: u32 = 0o700;
/// The permission bits of users who are neither the owner nor in the group.
const OTHERS: u32 = 0o007;
/// Directories that all users need, although they may be empty in a container.
const SHARED: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// The output cannot be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OutputError {
    #[error("{} is inside the log directory {}; choose a path outside it", path.display(), log_dir.display())]
    InLogDirectory { path: PathBuf, log_dir: PathBuf },
    #[error("{} is not an empty directory: choose a new or empty one", path.display())]
    Occupied { path: PathBuf },
    #[error("other programs need {}: choose a new directory inside it", path.display())]
    Shared { path: PathBuf },
    /// The operating system refused. `operation` is a verb.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
}

impl OutputError {
    pub(super) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::Io { operation, path, source }
    }
}

impl From<OutputError> for Failure {
    fn from(error: OutputError) -> Self {
        match error {
            OutputError::InLogDirectory { .. } | OutputError::Shared { .. } => Self::Usage(error.to_string()),
            _ => Self::Input(error.to_string()),
        }
    }
}

/// Refuses a path that is, or is inside, a log directory or a partition's directory. `inputs` count as such even without
/// the usual files. Returns the path without symlinks. It need not exist.
pub(crate) fn check_outside_logs(out: &Path, inputs: &[&Path]) -> Result<PathBuf, OutputError> {
    let allows_log_directory = false;
    check_place(out, inputs, allows_log_directory)
}

/// Like [`check_outside_logs`], but `out` itself may be a log directory other than the `inputs`. The caller then refuses it as
/// not empty, or resumes its own work there.
pub(crate) fn check_parent_outside_logs(out: &Path, inputs: &[&Path]) -> Result<PathBuf, OutputError> {
    let allows_log_directory = true;
    check_place(out, inputs, allows_log_directory)
}

fn check_place(out: &Path, inputs: &[&Path], allows_log_directory: bool) -> Result<PathBuf, OutputError> {
    let resolved = resolve(out)?;

    // An input's subdirectory may be a link to another place. Device and inode also identify it under a bind mount.
    let identity = |path: &Path| {
        let found = fs::metadata(path).ok().filter(fs::Metadata::is_dir)?;
        Some((found.dev(), found.ino()))
    };
    let mut input_ids = HashSet::new();
    for input in inputs {
        input_ids.extend(identity(input));
        let entries = fs::read_dir(input).into_iter().flatten().flatten();
        input_ids.extend(entries.filter_map(|entry| identity(&entry.path())));
    }

    let settings = StoreFileKind::Settings.facts().name;
    let signs =
        [META_PROPERTIES, CLEAN_SHUTDOWN, RECOVERY_POINTS, settings, PARTITION_METADATA, LEADER_EPOCHS];
    // Users copy single files of a log into a directory such as `/tmp`, which does not make it a log directory.
    let has_sign = |directory: &Path| {
        let names = if is_shared(directory) { &[META_PROPERTIES][..] } else { &signs };
        names.iter().any(|name| directory.join(name).exists())
    };
    let holds_logs = |directory: &&Path| {
        let is_input = identity(directory).is_some_and(|id| input_ids.contains(&id));
        let is_allowed = allows_log_directory && *directory == resolved;
        is_input || (!is_allowed && has_sign(directory))
    };
    match resolved.ancestors().filter(holds_logs).last() {
        Some(log_dir) => Err(OutputError::InLogDirectory { path: out.into(), log_dir: log_dir.into() }),
        None => Ok(resolved),
    }
}

/// Makes a path absolute, and resolves `..` and the symlinks in the part of it that exists.
fn resolve(out: &Path) -> Result<PathBuf, OutputError> {
    let mut resolved = PathBuf::new();
    for component in std::path::absolute(out).map_err(OutputError::io("open", out))?.components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
            resolved = fs::canonicalize(&resolved).unwrap_or(resolved);
        }
    }
    Ok(resolved)
}

/// Creates a private directory, unless it exists. Missing parents get the usual mode.
pub(crate) fn create_private_directory(path: &Path) -> Result<(), OutputError> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created
        .and_then(|()| DirBuilder::new().recursive(true).mode(PRIVATE).create(path))
        .map_err(OutputError::io("create", path))
}

/// Makes a directory that holds only a command's output private, if it is open to all users. One that is open only to its
/// group stays so, which lets the user share the output.
pub(crate) fn make_private(directory: &Path) -> Result<(), OutputError> {
    let mode = fs::metadata(directory).map_err(OutputError::io("open", directory))?.mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    check_not_shared(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(mode & !0o077)).map_err(|error| {
        let advice = format!("{error}; choose a new directory inside it");
        OutputError::io("keep other users out of", directory)(io::Error::new(error.kind(), advice))
    })
}

/// Refuses to take over a directory such as `/tmp`, by replacing it or by changing its mode.
pub(super) fn check_not_shared(directory: &Path) -> Result<(), OutputError> {
    if is_shared(&resolve(directory)?) {
        return Err(OutputError::Shared { path: directory.into() });
    }
    Ok(())
}

fn is_shared(resolved: &Path) -> bool {
    SHARED.iter().any(|shared| resolved == Path::new(shared))
}

/// Runs `write`, during which every new file of the process is private. This is for output in a directory that may have
/// other uses, and so must keep its mode.
pub(crate) fn with_private_files<T>(write: impl FnOnce() -> T) -> T {
    let usual = umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let result = write();
    umask(usual);
    result
}

/// Replaces a file atomically with the bytes that `write` produces.
pub(crate) fn save_file(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), Failure> {
    let mut bytes = Vec::new();
    write(&mut bytes)
        .and_then(|()| replace_file(&FileSystem, path, &bytes).map_err(|error| error.source))
        .map_err(|source| Failure::writing(path, source))
}

/// Makes a file or a directory durable.
pub(crate) fn sync(path: &Path) -> Result<(), OutputError> {
    fs::File::open(path).and_then(|file| file.sync_all()).map_err(OutputError::io("sync", path))
}
