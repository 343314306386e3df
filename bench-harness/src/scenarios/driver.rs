//! A *driver*: a Java program that answers each line on its standard input with a line of numbers.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};

use redrive_kafka::Process;

use crate::suite::Outcome;

/// A running driver, which is killed when it is dropped.
pub(super) struct Driver {
    process: Process,
    replies: BufReader<ChildStdout>,
    log_file: PathBuf,
}

impl Driver {
    /// Starts a driver, whose standard error goes to a file in `dir`.
    pub(super) fn start(java: &mut Command, dir: &Path) -> Outcome<Self> {
        let log_file = dir.join("driver.log");
        let mut child =
            java.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log_file)?).spawn()?;
        let replies = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Self { process: Process(child), replies, log_file })
    }

    /// Sends a request, and returns the `N` numbers of its reply.
    pub(super) fn ask<const N: usize>(&mut self, request: &str) -> Outcome<[i64; N]> {
        let mut reply = String::new();
        let sent = writeln!(self.process.0.stdin.as_ref().expect("it is piped"), "{request}");
        // An I/O error leaves the reply empty or incomplete. It is reported below, with the driver's output.
        let received = sent.and_then(|()| self.replies.read_line(&mut reply));

        parse(&reply).ok_or_else(|| {
            let output = fs::read(&self.log_file).unwrap_or_default();
            let output = String::from_utf8_lossy(&output);
            format!("unexpected driver reply {reply:?} to {request:?} ({received:?}); its output:\n{output}")
                .into()
        })
    }
}

fn parse<const N: usize>(reply: &str) -> Option<[i64; N]> {
    let numbers: Option<Vec<i64>> = reply.split_whitespace().map(|word| word.parse().ok()).collect();
    numbers?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_needs_exactly_its_numbers() {
        assert_eq!(parse("400 1000\n"), Some([400, 1000]));
        for reply in ["", "400", "1 2 3\n", "x 1\n"] {
            assert_eq!(parse::<2>(reply), None, "{reply:?}");
        }
    }
}
