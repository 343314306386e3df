//! Runs a shell command that prints credentials, with limits on its time and output.

use std::convert::Infallible;
use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::process::{self, Child, ExitStatus, Stdio};
use std::str::FromStr;
use std::thread;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};

use crate::cancel::Cancel;
use crate::error::LoginError;

const TIME_MAX: Duration = Duration::from_secs(60);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Adjusts the process of a [`Command`] before it starts, for example to lift a resource limit.
pub type BeforeSpawn = fn(&mut process::Command) -> &mut process::Command;

/// The text of a command, which may contain a secret.
#[derive(Clone)]
pub struct Command(String);

impl Command {
    pub(super) fn new(text: String) -> Self {
        Self(text)
    }

    /// Runs the command with `sh`, and returns its standard output. `name` is the setting that it came from.
    pub(super) fn output(
        &self,
        name: &str,
        before_spawn: BeforeSpawn,
        cancel: &Cancel,
    ) -> Result<Vec<u8>, LoginError> {
        let failed = |reason: String| LoginError::Fatal(format!("{name} {reason}"));
        let mut shell = process::Command::new("/bin/sh");
        // The command's error output is dropped, because a trace or a failed request may quote a secret.
        shell.arg("-c").arg(&self.0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        before_spawn(&mut shell);
        let mut child = shell.spawn().map_err(|error| failed(format!("needs /bin/sh: {error}")))?;

        match collect(&mut child, cancel) {
            Ok((status, output)) if status.success() => Ok(output),
            Ok((status, _)) => Err(failed(format!("failed ({status}); run it in a shell to see why"))),
            Err(error) => {
                // Both calls fail only if the child has already ended.
                let _ = child.kill();
                let _ = child.wait();
                Err(failed(format!("was stopped: {error}")))
            }
        }
    }
}

/// Reads the child's output until it exits. It cannot wait for the end of the pipe, because a daemon that the child
/// starts inherits the pipe.
fn collect(child: &mut Child, cancel: &Cancel) -> io::Result<(ExitStatus, Vec<u8>)> {
    let pipe = child.stdout.take().ok_or(ErrorKind::BrokenPipe)?;
    fcntl(&pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    let mut pipe = pipe.take(OUTPUT_BYTES_MAX);
    let mut output = Vec::new();
    let started = Instant::now();

    loop {
        // Get the status before reading, so that the read gets everything that an ended child wrote.
        let status = child.try_wait()?;
        let read = pipe.read_to_end(&mut output);
        if let Err(error) = read
            && error.kind() != ErrorKind::WouldBlock
        {
            return Err(error);
        }
        if pipe.limit() == 0 {
            return Err(io::Error::other("it printed 1 MiB or more"));
        }

        match status {
            Some(status) => return Ok((status, output)),
            None if cancel.is_cancelled() => return Err(io::Error::other("interrupted")),
            None if started.elapsed() >= TIME_MAX => return Err(io::Error::other("it ran for a minute")),
            None => thread::sleep(POLL_INTERVAL),
        }
    }
}

impl FromStr for Command {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self::new(text.to_owned()))
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Command(hidden)")
    }
}
