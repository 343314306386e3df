//! Starts a command again on one thread after it has run out of memory on several.
//!
//! More cores must never cost an answer. The engine repeats a load whose maps exceed their budget, but that is not enough
//! under the bound of `--memory`: a failed allocation cannot be recovered from, and the C library keeps the stacks and
//! heaps of ended threads reserved. So the process replaces itself with a new run of the same command line.
//!
//! That is safe only while the command has had no lasting effect. Whatever is about to have one calls [`forbid`] first.

use std::io::{self, Write};
use std::num::NonZero;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, fs};

use parking_lot::Mutex;
use redrive::internals::lift_memory_bound;

use crate::exit::{LOCK_TIMEOUT, delete_unfinished, print_unlocked};
use crate::failure::{Failure, Status};

/// The environment variable that tells the new process to use one thread.
const RESTARTED: &str = "REDRIVE_RESTARTED_ON_ONE_THREAD";

/// The new run, for as long as it is safe. It is built in advance, while there is memory.
static NEW_RUN: Mutex<Option<Command>> = Mutex::new(None);
static HAS_CHOSEN_SEVERAL_THREADS: AtomicBool = AtomicBool::new(false);
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Allows a restart of this process, whose memory must already be bounded.
pub(crate) fn allow() {
    let Some(program) = own_executable() else { return };
    let mut command = Command::new(program);
    command.args(env::args_os().skip(1)).env(RESTARTED, "1");
    lift_memory_bound(&mut command);
    *NEW_RUN.lock() = Some(command);
}

/// The file that starts this program again. Under `ld.so PROGRAM` there is none, because the process's executable is the
/// loader. The kernel's copy of the command line then has more arguments than the program was given.
fn own_executable() -> Option<PathBuf> {
    let command_line = fs::read("/proc/self/cmdline").ok()?;
    let arguments = command_line.iter().filter(|byte| **byte == 0).count();
    env::current_exe().ok().filter(|_| arguments == env::args_os().len())
}

/// Rules out a restart from now on. If one has already begun, this blocks until the process is replaced.
pub(crate) fn forbid() {
    *NEW_RUN.lock() = None;
}

/// Like [`forbid`], for a signal, of which a new process would not know. It also stops a restart that has begun.
pub(crate) fn interrupt() {
    IS_INTERRUPTED.store(true, Ordering::Relaxed);
    forbid();
}

/// Returns the number of threads to use in place of `wanted`, which is one after a restart. So there is no second restart.
pub(crate) fn choose_threads(wanted: NonZero<usize>) -> NonZero<usize> {
    if env::var_os(RESTARTED).is_some() {
        return NonZero::<usize>::MIN;
    }
    HAS_CHOSEN_SEVERAL_THREADS.fetch_or(wanted.get() > 1, Ordering::Relaxed);
    wanted
}

/// Call this when memory has run out. It returns only if a restart is not safe or cannot help.
pub(crate) fn try_on_one_thread() {
    if !HAS_CHOSEN_SEVERAL_THREADS.load(Ordering::Relaxed) {
        return;
    }
    let Some(mut new_run) = NEW_RUN.try_lock_for(LOCK_TIMEOUT) else { return };
    let Some(command) = new_run.as_mut() else { return };

    let _unfinished = delete_unfinished();
    print_unlocked("redrive: not enough memory for several threads; starting again on one\n");
    if IS_INTERRUPTED.load(Ordering::Relaxed) {
        signal_hook::low_level::exit(Failure::Interrupted.code().into());
    }
    let error = command.exec();

    // The command cannot continue, because its files are deleted and its memory is no longer bounded.
    print_unlocked(&format!("redrive: cannot start again: {error}; pass --threads 1, or raise --memory\n"));
    signal_hook::low_level::exit(Status::Unreadable.code().into())
}

/// Standard output. Its first byte rules out a restart, which would print that byte again.
pub(crate) struct FinalOutput(pub(crate) io::Stdout);

impl Write for FinalOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        forbid();
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
