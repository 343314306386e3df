//! Waits for other threads in tests. Unlike a sleep, these also wait for a thread that a busy machine has not run yet.
//!
//! The unit tests and the `redrive-tests` crate both compile this file.

#![allow(unreachable_pub, reason = "public in redrive-tests")]

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

/// Polls a condition until it holds. Fails the test after a minute.
#[track_caller]
pub fn eventually(mut is_true: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_true() {
        assert!(started.elapsed() < Duration::from_secs(60), "the condition never became true");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Shows one thread's state in the kernel to other threads.
#[derive(Debug)]
pub struct ThreadProbe {
    status: PathBuf,
}

impl ThreadProbe {
    /// Returns the probe of the calling thread.
    pub fn current() -> Self {
        Self { status: fs::canonicalize("/proc/thread-self/status").expect("procfs") }
    }

    /// Returns once the thread sleeps in the kernel or has ended.
    #[track_caller]
    pub fn wait_until_blocked(&self) {
        /// The number of samples in a row that must find the thread asleep, because a call that is not blocked may also
        /// sleep briefly.
        const SAMPLES: usize = 50;
        let mut asleep = 0;
        eventually(|| {
            // The file is removed when its thread ends.
            let Ok(status) = fs::read_to_string(&self.status) else { return !self.status.exists() };
            asleep = if status.contains("S (sleeping)") { asleep + 1 } else { 0 };
            asleep >= SAMPLES
        });
    }
}

/// Runs a call on a new thread, and returns once that thread sleeps in the kernel or has ended.
#[track_caller]
pub fn spawn_until_blocked<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    call: impl FnOnce() -> T + Send + 'scope,
) -> ScopedJoinHandle<'scope, T> {
    let (sender, receiver) = mpsc::channel();
    let handle = scope.spawn(move || {
        sender.send(ThreadProbe::current()).expect("a receiver");
        call()
    });
    receiver.recv().expect("a probe").wait_until_blocked();
    handle
}
