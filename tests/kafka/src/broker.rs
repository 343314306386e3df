//! One broker or controller process.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::process::{Process, wait_for};

/// The longest wait for startup, shutdown or replication.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(300);
const LOG_FILE: &str = "broker.log";

/// A Kafka process. It is killed when dropped.
#[derive(Debug)]
pub struct Broker {
    command: Command,
    process: Process,
    dir: PathBuf,
    port: u16,
}

impl Broker {
    pub(crate) fn spawn(mut command: Command, dir: &Path, port: u16) -> io::Result<Self> {
        Ok(Self { process: spawn(&mut command, dir)?, command, dir: dir.to_owned(), port })
    }

    pub(crate) fn wait_until_started(&mut self) -> io::Result<()> {
        self.wait_for("startup", WAIT_LIMIT, |log| log.contains("Kafka Server started").then_some(()))
    }

    /// The port of the plaintext listener. A controller listens on the next one.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The `host:port` of the plaintext listener.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The process id of the JVM.
    pub fn pid(&self) -> u32 {
        self.process.0.id()
    }

    /// The directory in `log.dirs`.
    pub fn log_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// The server log. Each start truncates it.
    pub fn log_file(&self) -> PathBuf {
        self.dir.join(LOG_FILE)
    }

    /// Reads the server log.
    pub fn log(&self) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.log_file())?).into_owned())
    }

    /// Polls the server log until `find` returns a value. Fails at once if the process exits.
    pub fn wait_for<T>(
        &mut self,
        what: &str,
        limit: Duration,
        mut find: impl FnMut(&str) -> Option<T>,
    ) -> io::Result<T> {
        let found = wait_for(what, limit, || match (self.process.0.try_wait()?, find(&self.log()?)) {
            (Some(status), None) => Err(io::Error::other(format!("Kafka exited ({status}) before {what}"))),
            (_, found) => Ok(found),
        });
        found.map_err(|error| io::Error::other(format!("{error}; the log ends with:\n{}", self.log_tail())))
    }

    /// The CPU time used so far, in steps of 10 ms.
    pub fn cpu_time(&self) -> io::Result<Duration> {
        let text = fs::read_to_string(format!("/proc/{}/stat", self.pid()))?;
        // The name, in parentheses, may contain spaces. User and system time are the 12th and 13th fields after it.
        let fields = text.rsplit(')').next().unwrap_or_default().split_whitespace();
        let ticks: u64 = fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
        Ok(Duration::from_millis(10 * ticks))
    }

    /// Sends a signal. Fails if the process has exited.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        match self.process.0.try_wait()? {
            Some(status) => Err(io::Error::other(format!("Kafka has already exited ({status})"))),
            None => Ok(kill(Pid::from_raw(self.pid().cast_signed()), signal)?),
        }
    }

    /// Shuts down cleanly and waits for the exit.
    pub fn stop(&mut self) -> io::Result<()> {
        self.signal(Signal::SIGTERM)?;
        wait_for("shutdown", WAIT_LIMIT, || self.process.0.try_wait()).map(drop)
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// The command of the next start. Its further arguments are `property=value` settings.
    pub fn command(&mut self) -> &mut Command {
        &mut self.command
    }

    /// Starts again with the same ports and settings, and waits until it serves. A running process is killed first.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill();
        self.process = spawn(&mut self.command, &self.dir)?;
        self.wait_until_started()
    }

    fn log_tail(&self) -> String {
        let log =
            ["format.log", LOG_FILE].map(|name| fs::read(self.dir.join(name)).unwrap_or_default()).concat();
        String::from_utf8_lossy(&log[log.len().saturating_sub(4000)..]).into_owned()
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{} ends with:\n{}", self.log_file().display(), self.log_tail());
        }
    }
}

fn spawn(command: &mut Command, dir: &Path) -> io::Result<Process> {
    fs::create_dir_all(dir)?;
    // The log of an earlier run would say that the broker has started.
    fs::write(dir.join(LOG_FILE), "")?;
    command.spawn().map(Process)
}
