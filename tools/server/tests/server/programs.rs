//! Real clients that keep running while a test injects a fault.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use redrive_kafka::{Kafka, Process, Signal};
use tempfile::NamedTempFile;

use crate::harness::{eventually, send_signal};

/// The path of the server's executable.
pub(crate) const SERVER: &str = env!("CARGO_BIN_EXE_redrive-server");

/// A client's process, which is killed when dropped. Arguments are given in one string, separated by spaces.
pub(crate) struct Program {
    process: Process,
    /// Standard output and standard error.
    printed: NamedTempFile,
}

impl Program {
    pub(crate) fn kcat(bootstrap: &[SocketAddr], arguments: &str) -> Self {
        let mut kcat = Command::new("kcat");
        // The flags ignore the user's configuration file, wait 60 s for metadata, and leave the output unbuffered.
        kcat.args(["-F", "/dev/null", "-m", "60", "-u", "-b", &join(bootstrap)]);
        Self::spawn(kcat.args(arguments.split(' ')))
    }

    /// Runs a class of `org.apache.kafka.tools`, which is the first of the arguments.
    pub(crate) fn java(kafka: &Kafka, bootstrap: &[SocketAddr], arguments: &str) -> Self {
        let arguments = format!("org.apache.kafka.tools.{arguments} --bootstrap-server {}", join(bootstrap));
        Self::spawn(kafka.java(&[]).args(arguments.split(' ')))
    }

    pub(crate) fn spawn(command: &mut Command) -> Self {
        let printed = NamedTempFile::new().unwrap();
        let file = printed.reopen().unwrap();
        command.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).stderr(file);
        Self { process: Process(command.spawn().unwrap()), printed }
    }

    /// A program that has exited takes no input, which [`finish`](Self::finish) then shows.
    pub(crate) fn write(&mut self, input: &str) -> &mut Self {
        let _ = self.process.0.stdin.as_mut().unwrap().write_all(input.as_bytes());
        self
    }

    pub(crate) fn end_input(&mut self) {
        self.process.0.stdin = None;
    }

    pub(crate) fn terminate(&self) {
        send_signal(&self.process, Signal::SIGTERM);
    }

    pub(crate) fn printed(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.printed).unwrap()).into_owned()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.0.try_wait().unwrap().is_none()
    }

    /// Ends the input and waits. Returns what the program printed, as an error if it failed.
    pub(crate) fn finish(&mut self) -> Result<String, String> {
        self.end_input();
        eventually("a client to exit", || !self.is_running());
        if self.process.0.wait().unwrap().success() { Ok(self.printed()) } else { Err(self.printed()) }
    }
}

/// Formats addresses as a list of bootstrap servers.
pub(crate) fn join(addresses: &[SocketAddr]) -> String {
    Vec::from_iter(addresses.iter().map(SocketAddr::to_string)).join(",")
}

/// Writes records of 64 KiB until that many MiB are acknowledged, or one is refused.
pub(crate) fn produce_mib(bootstrap: &[SocketAddr], topic: &str, mib: usize) -> Result<String, String> {
    let arguments =
        format!("-P -t {topic} -p 0 -X retries=0 -X batch.size=262144 -X message.timeout.ms=30000");
    let record = "x".repeat((64 << 10) - 1) + "\n";
    Program::kcat(bootstrap, &arguments).write(&record.repeat(16 * mib)).finish()
}
