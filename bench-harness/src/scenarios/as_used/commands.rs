//! Runs and times `redrive` commands on a generated log, and checks their output against the generator's counts.
//!
//! No real broker runs. Holding the log directory's lock makes a command behave as if one did.

use std::path::Path;
use std::process::{Command, Output};

use redrive_tools::text::count;
use serde_json::Value;

use super::files::{GROUP_KEYS, LogFiles, LogWorkload};
use crate::error::BenchError;
use crate::scenarios::binaries;
use crate::suite::{Bench, Outcome, timed};

/// A command, and the state of the broker while it runs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Task {
    StoppedLoad,
    RunningLoad,
    JsonLoad,
    Profile,
    Verify,
}

impl Task {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::StoppedLoad => "load, stopped broker",
            Self::RunningLoad => "load, running broker",
            Self::JsonLoad => "load as JSON, stopped broker",
            Self::Profile => "profile, running broker",
            Self::Verify => "verify, running broker",
        }
    }

    fn is_broker_running(self) -> bool {
        matches!(self, Self::RunningLoad | Self::Profile | Self::Verify)
    }

    fn arguments(self, workload: LogWorkload) -> &'static [&'static str] {
        match self {
            Self::StoppedLoad | Self::RunningLoad if workload == LogWorkload::Offsets => {
                &["offsets", "--list-groups"]
            }
            Self::StoppedLoad | Self::RunningLoad => &["replay"],
            Self::JsonLoad => &["replay", "--format=json"],
            Self::Profile => &["profile"],
            Self::Verify => &["verify"],
        }
    }
}

/// A `redrive` CLI.
#[derive(Clone, Copy)]
pub(super) enum Program<'a> {
    /// The CLI that is compiled into `bench`.
    BuiltIn,
    Executable(&'a Path),
}

/// A command that has ended.
struct Finished {
    command: Command,
    stdout: String,
    seconds: f64,
}

impl Program<'_> {
    /// Returns the wall time of a task in seconds. Fails if its answer is wrong.
    pub(super) fn time(self, b: &Bench, log: &LogFiles, task: Task, flags: &[&str]) -> Outcome<f64> {
        let finished = self.run(b, log, task, flags)?;
        finished.check(b, log, task)?;
        Ok(finished.seconds)
    }

    /// Checks the counts of a profile, which only its JSON form has, and that it noticed the broker's lock.
    pub(super) fn check_profile(self, b: &Bench, log: &LogFiles) -> Outcome {
        let finished = self.run(b, log, Task::Profile, &["--format=json"])?;
        let json = finished.json()?;
        // For the offsets log, the counts are in a section of their own.
        let report = json.get("consumerOffsets").unwrap_or(&json);
        finished.check_report(b, log, Task::Profile, report)
    }

    fn run(self, b: &Bench, log: &LogFiles, task: Task, flags: &[&str]) -> Outcome<Finished> {
        let mut command = match self {
            Self::BuiltIn => b.redrive(),
            Self::Executable(path) => binaries::command(path),
        };
        command.args(task.arguments(log.workload)).args(flags).arg(log.path());

        let _lock = if task.is_broker_running() { Some(log.lock()?) } else { None };
        let (output, seconds) = timed(|| command.output());
        let Output { status, stdout, stderr } =
            output.map_err(BenchError::io("start", Path::new(command.get_program())))?;

        let stdout = String::from_utf8_lossy(&stdout).into_owned();
        // `profile` exits with 1 for a bad verdict, which an intact log can get too.
        let is_bad_verdict = task == Task::Profile && status.code() == Some(1);
        if !status.success() && !is_bad_verdict {
            let stderr = String::from_utf8_lossy(&stderr);
            return Err(format!("{command:?} failed ({status}): {stderr}{stdout:.2000}").into());
        }
        Ok(Finished { command, stdout, seconds })
    }
}

impl Finished {
    fn check(&self, b: &Bench, log: &LogFiles, task: Task) -> Outcome {
        let totals = &log.totals;
        match task {
            Task::StoppedLoad | Task::RunningLoad if log.workload == LogWorkload::Offsets => {
                let groups = self.stdout.lines().count() as u64;
                b.same_answer(self.subject("groups"), groups, totals.ids.div_ceil(GROUP_KEYS))
            }
            Task::StoppedLoad | Task::RunningLoad => {
                self.check_printed(&format!(" ids {} ", count(totals.ids)))?;
                self.check_printed(&format!(" records {} ", count(totals.records)))
            }
            Task::JsonLoad => {
                let report = self.json()?;
                self.check_report(b, log, task, &report)?;
                let partitions = report["partitions"].as_array().into_iter().flatten();
                let live_bytes: Option<u64> =
                    partitions.map(|partition| partition["liveBytes"].as_u64()).sum();
                b.same_answer(self.subject("live bytes"), live_bytes, totals.live_bytes)
            }
            // The text has no counts. `Program::check_profile` covers them.
            Task::Profile => Ok(()),
            Task::Verify => self.check_printed(&format!(" {} batches ", count(totals.batches))),
        }
    }

    /// Checks a JSON report's counts, and its `moving` field, which says whether the command found a running broker.
    fn check_report(&self, b: &Bench, log: &LogFiles, task: Task, report: &Value) -> Outcome {
        for (field, expected) in [("ids", log.totals.ids), ("records", log.totals.records)] {
            b.same_answer(self.subject(field), report[field].as_u64(), Some(expected))?;
        }
        b.same_answer(
            self.subject("broker state"),
            report["moving"].as_bool(),
            Some(task.is_broker_running()),
        )
    }

    fn check_printed(&self, expected: &str) -> Outcome {
        let Self { command, stdout, .. } = self;
        if !stdout.contains(expected) {
            return Err(format!("{command:?} did not print {:?}: {stdout:.2000}", expected.trim()).into());
        }
        Ok(())
    }

    fn json(&self) -> Result<Value, BenchError> {
        serde_json::from_str(&self.stdout).map_err(BenchError::content(self.subject("output")))
    }

    /// Names a part of this command's answer, for an error message.
    fn subject(&self, what: &str) -> String {
        format!("the {what} of {:?}", self.command)
    }
}
