//! The checks that every command makes before it changes a log directory: no other process uses the files, and the user has
//! consented to any loss.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::fcntl::OFlag;
use redrive::Error;
use redrive::internals::{FileUsers, Overlay, is_open_elsewhere};
use redrive::io::{FileCache, FileSystem, PreservingFileSystem, Storage};
use redrive::log_dir::LogDir;

use crate::failure::{Failure, io_error};
use crate::output::console::{Console, Style};

/// How long another process gets to close a file, as a scanner soon does.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The user's answer, in advance, to a command that would lose data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Consent {
    /// `--accept-data-loss`.
    pub(crate) is_given: bool,
    pub(crate) is_dry_run: bool,
}

impl Consent {
    /// Refuses the `loss` unless it is accepted. A dry run continues with a warning. `outcome` completes the words "pass
    /// --accept-data-loss to".
    pub(crate) fn require(self, loss: &str, outcome: &str, console: &mut Console) -> Result<(), Failure> {
        if self.is_given {
            return Ok(());
        }
        if self.is_dry_run {
            console.say(Style::Warning, format!("{loss}. A real run needs --accept-data-loss to {outcome}"));
            return Ok(());
        }
        Err(Failure::Input(format!("{loss}. Nothing was changed; pass --accept-data-loss to {outcome}")))
    }
}

/// Checks that `partitions` can be changed without harming the broker, and returns the storage to write through. That
/// storage preserves the owner and mode of files. For a dry run, it keeps all changes in memory.
pub(crate) fn preflight(
    dir: &LogDir,
    partitions: &[&Path],
    is_dry_run: bool,
) -> Result<Arc<dyn Storage>, Error> {
    if dir.is_held() {
        return Err(Error::HeldByBroker { path: dir.root().to_path_buf() });
    }
    let is_empty = |path: &Path| fs::read_dir(path).is_ok_and(|mut files| files.next().is_none());
    if partitions.iter().copied().all(is_empty) {
        let reason = "no partition in it has any files; pass an entry of the broker's log.dirs";
        return Err(Error::NotALogDirectory { path: dir.root().to_path_buf(), reason });
    }
    if is_dry_run {
        check_unused(partitions, FileUsers::Writers)?;
        return Ok(in_memory());
    }
    // Symlinked partitions are refused individually when they are opened.
    for path in partitions.iter().filter(|path| !path.is_symlink()) {
        check_owner(path).map_err(io_error("write to", path))?;
    }
    // A reader counts too, because a truncation takes away what it has mapped.
    check_unused(partitions, FileUsers::All)?;
    Ok(within_file_limit(PreservingFileSystem::default()))
}

/// A storage that reads the files, and keeps all changes in memory.
pub(crate) fn in_memory() -> Arc<dyn Storage> {
    within_file_limit(Overlay::new(Arc::new(FileSystem)))
}

/// Fails if one of `users` has a file of `partitions` open. Unlike the lock, this also finds a broker whose `.lock` was
/// deleted.
pub(crate) fn check_unused(partitions: &[&Path], users: FileUsers) -> Result<(), Error> {
    let started = Instant::now();
    while let Some(path) = find_used_file(partitions, users) {
        if started.elapsed() >= CLOSE_TIMEOUT {
            let cause = "another process has it open, such as a broker whose .lock was deleted; stop that process, \
                         which `fuser -v` names";
            let source = io::Error::new(io::ErrorKind::ResourceBusy, cause);
            return Err(Error::Io { operation: "use", path, source });
        }
        thread::sleep(CLOSE_TIMEOUT / 10);
    }
    Ok(())
}

/// Skips what cannot be read, which the command reports when it gets there.
fn find_used_file(partitions: &[&Path], users: FileUsers) -> Option<PathBuf> {
    let visible = LazyCell::new(|| visibly_open_files(users));
    let is_used = |path: &PathBuf| {
        // The name may have become a pipe since it was listed.
        let opened = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path);
        let answer = opened.ok().and_then(|file| is_open_elsewhere(&file, users));
        answer.unwrap_or_else(|| visible.contains(path))
    };
    let entries = partitions.iter().flat_map(fs::read_dir).flatten().flatten();
    let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    files.map(|entry| entry.path()).find(is_used)
}

/// The files that `users` have open, as far as `/proc` shows them to this process.
fn visibly_open_files(users: FileUsers) -> HashSet<PathBuf> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let descriptors =
        processes.flat_map(|process| fs::read_dir(process.path().join("fd"))).flatten().flatten();
    // A descriptor's link is writable if the descriptor is.
    let counts = |link: &fs::DirEntry| {
        users == FileUsers::All || link.metadata().is_ok_and(|link| !link.permissions().readonly())
    };
    descriptors.filter(counts).filter_map(|link| fs::read_link(link.path()).ok()).collect()
}

/// Wraps a storage in a cache of open files, so that logs can have more segments than the process may keep open.
pub(crate) fn within_file_limit(storage: impl Storage + 'static) -> Arc<dyn Storage> {
    Arc::new(FileCache::new(Arc::new(storage), FileCache::default_limit()))
}

/// Fails unless this process can create files that belong to the partition's owner.
fn check_owner(partition: &Path) -> io::Result<()> {
    let owner = fs::metadata(partition)?.uid();
    // This `chown` to the current owner changes nothing. It tests for the privilege to give files to that owner.
    if owner == nix::unistd::geteuid().as_raw() || chown(partition, Some(owner), None).is_ok() {
        return Ok(());
    }
    let advice = format!("it belongs to the user with id {owner}: run this as that user");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_tells_writers_from_readers() {
        let dir = tempfile::tempdir().unwrap();
        let written = dir.path().canonicalize().unwrap().join("written");
        let read = Path::new("Cargo.toml").canonicalize().unwrap();
        let _open = [File::create(&written).unwrap(), File::open(&read).unwrap()];

        for (users, expected) in [(FileUsers::Writers, [true, false]), (FileUsers::All, [true, true])] {
            let found = visibly_open_files(users);
            assert_eq!([found.contains(&written), found.contains(&read)], expected, "{users:?}");
        }
    }
}
