//! Child processes, ports and polling.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

/// A child process that is killed when dropped.
#[derive(Debug)]
pub struct Process(pub Child);

impl Process {
    pub(crate) fn kill(&mut self) {
        // Both fail only for a child that has already been reaped.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs a command and returns its standard output, then its standard error. A non-zero exit status is an error.
pub fn output(command: &mut Command) -> io::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run `{program}`: {error}")))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if !output.status.success() {
        return Err(io::Error::other(format!("`{program}` failed ({}): {}", output.status, text.trim())));
    }
    Ok(text)
}

/// Returns the first of two adjacent free ports below the ephemeral range. Successive calls return different pairs.
pub fn free_port() -> io::Result<u16> {
    const FIRST: u32 = 20_000;
    const PAIRS: u32 = 6_000;
    static TRIED: AtomicU32 = AtomicU32::new(0);

    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    // Concurrent processes start far apart, so that they seldom race for a pair.
    let start = std::process::id() % PAIRS * 97;
    (0..PAIRS)
        .map(|_| (FIRST + 2 * ((start + TRIED.fetch_add(1, Ordering::Relaxed)) % PAIRS)) as u16)
        .find(|&port| is_free(port) && is_free(port + 1))
        .ok_or_else(|| io::Error::other("no pair of adjacent ports is free on 127.0.0.1"))
}

/// Polls every 50 ms until there is a value or an error, or `limit` has passed.
pub fn wait_for<T>(
    what: &str,
    limit: Duration,
    mut poll: impl FnMut() -> io::Result<Option<T>>,
) -> io::Result<T> {
    let started = Instant::now();
    loop {
        if let Some(value) = poll()? {
            return Ok(value);
        }
        if started.elapsed() > limit {
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("waited {limit:?} for {what}")));
        }
        thread::sleep(Duration::from_millis(50));
    }
}
