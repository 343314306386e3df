//! The temporary directory of `--grow-to`, and the signal handling that lets the program delete it after Ctrl-C.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{env, fs, panic, thread};

use nix::sys::signal::{SigSet, Signal};
use nix::sys::statvfs::statvfs;
use nix::unistd::mkdtemp;
use redrive::internals::{is_signal_ignored, memory_limit};
use redrive::replay::Cancel;

use crate::units::bytes;

/// A private directory below `TMPDIR`. Dropping it deletes its files.
pub(crate) struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    /// Creates the directory. Fails if the log would not fit on its disk, or if the log and its index would not fit in
    /// memory together.
    pub(crate) fn create(log_bytes: u64, index_bytes: u64) -> Result<Self, Box<dyn Error>> {
        // `env::temp_dir` would take an empty value for a path.
        let chosen = env::var_os("TMPDIR").filter(|directory| !directory.is_empty());
        let parent = PathBuf::from(chosen.unwrap_or_else(|| "/tmp".into()));
        let place = parent.display();
        let unusable = |error| format!("cannot write to {place}: {error}; set TMPDIR to another directory");

        let disk = statvfs(&parent).map_err(unusable)?;
        let free_disk = disk.blocks_available().saturating_mul(disk.fragment_size());
        // ramfs, and a tmpfs without a limit, report no blocks at all.
        let has_size = disk.blocks() > 0;
        if has_size && log_bytes > free_disk {
            let needed = bytes(log_bytes);
            let free = bytes(free_disk);
            return Err(format!(
                "the copy needs {needed}, but {place} has {free} free; lower --grow-to, or set TMPDIR"
            )
            .into());
        }

        // The log counts, because the replay is measured with the log in the page cache.
        let memory_bytes = log_bytes.saturating_add(index_bytes);
        if let Some(free_memory) = available_memory()
            && memory_bytes > free_memory
        {
            let needed = bytes(memory_bytes);
            let free = bytes(free_memory);
            return Err(format!(
                "the copy and its index need {needed} of memory, but {free} is free; lower --grow-to"
            )
            .into());
        }

        // `mkdtemp` replaces the six final letters X with random characters.
        let template = parent.join(format!("redrive-replay-{}", "X".repeat(6)));
        let directory = mkdtemp(&template).map_err(unusable)?;

        // In the `quick` profile a panic aborts the process, and no destructor runs.
        if cfg!(panic = "abort") {
            delete_after_panic(directory.clone());
        }
        Ok(Self(directory))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        delete(&self.0);
    }
}

fn delete_after_panic(directory: PathBuf) {
    let print_message = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        print_message(panic);
        // The hook stays installed after the directory has been dropped.
        if directory.exists() {
            delete(&directory);
        }
    }));
}

fn delete(directory: &Path) {
    if let Err(error) = fs::remove_dir_all(directory) {
        crate::report("warning", &format!("cannot delete {}: {error}", directory.display()));
    }
}

/// The bytes that are free on the machine or in the container, whichever is less.
fn available_memory() -> Option<u64> {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kibibytes = line.and_then(|line| line.trim_end_matches("kB").trim().parse::<u64>().ok());
    [kibibytes.map(|kibibytes| kibibytes * 1024), memory_limit()].into_iter().flatten().min()
}

/// Turns the signals that would end the process into a cancellation, so that destructors still run.
pub(crate) struct Interruption {
    pub(crate) cancel: Cancel,
    signal: Arc<OnceLock<Signal>>,
}

impl Interruption {
    /// Blocks those signals, and starts a thread that waits for them. Call this before any other thread starts, because
    /// a thread inherits the blocked signals only when it starts.
    pub(crate) fn catch() -> Result<Self, Box<dyn Error>> {
        let mut signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGQUIT]);
        if !is_signal_ignored(Signal::SIGHUP as i32) {
            signals.add(Signal::SIGHUP);
        }
        signals.thread_block()?;

        let interruption = Self { cancel: Cancel::new(), signal: Arc::default() };
        let cancel = interruption.cancel.clone();
        let received = Arc::clone(&interruption.signal);
        thread::Builder::new().spawn(move || {
            if let Ok(signal) = signals.wait() {
                received.get_or_init(|| signal);
                cancel.cancel();
            }
        })?;
        Ok(interruption)
    }

    /// The exit code by which a shell reports the signal, if one has arrived.
    pub(crate) fn exit_code(&self) -> Option<u8> {
        self.signal.get().map(|signal| 128 + *signal as u8)
    }
}
