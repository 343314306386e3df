//! Remedies for open transactions.

use std::fmt::Display;
use std::io::{self, Write};

use redrive::inspect::{Diagnosis, Verdict};
use redrive::log_dir::LogDir;
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, decode_utf8};
use serde::Serialize;

use crate::output::console::shell_word;
use crate::output::shell::CommandLine;
use crate::output::text::{counted, cut, sanitize};

/// One step of a remedy.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Step {
    action: String,
    /// A shell command, with every argument quoted.
    command: Option<String>,
}

impl Step {
    pub(crate) fn new(action: impl Into<String>) -> Self {
        Self { action: action.into(), command: None }
    }

    pub(crate) fn run(action: impl Into<String>, command: impl Display) -> Self {
        Self { action: action.into(), command: Some(command.to_string()) }
    }

    pub(crate) fn write(&self, out: &mut dyn Write, indent: &str) -> io::Result<()> {
        let command =
            self.command.as_ref().map_or_else(String::new, |command| format!(":\n{indent}  {command}"));
        writeln!(out, "{indent}{}{command}", sanitize(&self.action))
    }
}

/// What an abort would lose, if the transaction is known to be committed.
pub(crate) fn commit_warning(open: &Diagnosis) -> Option<String> {
    let records = open.records.map_or_else(|| "records".to_owned(), |records| counted(records, "record"));
    open.committed.then(|| {
        format!(
            "this transaction was committed, but its marker is missing from {}: an abort would lose its {records} \
             there for read_committed consumers",
            open.partition.topic_partition
        )
    })
}

/// The next steps for a hanging, late or undecided transaction.
pub(crate) fn advice(open: &Diagnosis, dirs: &[LogDir]) -> Vec<Step> {
    let Diagnosis { partition, transaction, .. } = open;
    let (name, root) = (&partition.topic_partition, partition.path.parent().unwrap_or(&partition.path));
    let has_log = |dir: &&LogDir| {
        dir.partitions().iter().any(|one| one.topic_partition.topic == TRANSACTION_STATE_TOPIC)
    };
    let mut coordinators: Vec<_> = dirs.iter().filter(has_log).map(LogDir::root).collect();
    coordinators.dedup();
    let kafka = |subcommand: &str| {
        let topic = shell_word(name.topic.as_ref());
        format!(
            "kafka-transactions.sh --bootstrap-server HOST:PORT {subcommand} --topic {topic} --partition {}",
            name.partition
        )
    };
    let mut steps = Vec::new();
    if !open.groups.is_empty() {
        let groups: Vec<_> = open.groups.iter().map(|group| cut(group, 100)).collect();
        steps.push(Step::new(format!("it holds up the offsets of consumer group {}", groups.join(", "))));
    }
    if let Some(warning) = commit_warning(open) {
        let read = CommandLine::new("read")
            .path(&partition.path)
            .option("--from", transaction.first_offset.to_string());
        let filter = format!("grep '\"producerId\":{},'", transaction.producer_id);
        steps.push(Step::new(warning));
        steps.push(Step::run(
            "first save its records, so that you can produce them again",
            format!("{read} --format ndjson | {filter}"),
        ));
    }
    match (&open.verdict, &open.owner) {
        (Verdict::Hanging, _) => {
            let abort = format!("{} --start-offset {}", kafka("abort"), transaction.first_offset);
            let action = match open.committed {
                true => {
                    "only if you accept that loss, unblock consumers by aborting it on the running cluster"
                }
                false => "to unblock consumers and discard its records, abort it on the running cluster",
            };
            steps.push(Step::run(action, abort));
            // `abort` refuses a partition that is replicated or in use.
            let mut others =
                dirs.iter().flat_map(LogDir::partitions).filter(|other| other.path != partition.path);
            if !others.any(|other| other.topic_partition == *name)
                && !dirs.iter().any(|dir| dir.root() == root && dir.is_held())
            {
                let abort = CommandLine::new("abort").path(root).arg(name.to_string());
                let abort = abort.option("--producer-id", transaction.producer_id.to_string());
                let abort = if open.committed { abort.arg("--even-if-committed") } else { abort };
                let abort = coordinators
                    .iter()
                    .filter(|dir| **dir != root)
                    .fold(abort, |abort, dir| abort.option("--coordinator", dir));
                steps.push(Step::run(
                    "or after a clean shutdown of its broker (--in-place writes the marker)",
                    abort.arg("--dry-run"),
                ));
            }
        }
        (Verdict::Coordinated, Some(owner)) => {
            let describe = CommandLine::new("describe").paths(coordinators.first());
            let describe =
                coordinators.iter().skip(1).fold(describe, |describe, dir| describe.option("--log-dir", dir));
            let describe = describe.option("--transactional-id", &*decode_utf8(&owner.id)).arg("--history");
            steps.push(Step::run(
                "do not abort it; check that its coordinator is running, and review its history",
                describe,
            ));
        }
        _ => steps.push(Step::run(
            "pass intact log directories of all brokers, copied at the same time, or ask the running cluster",
            kafka("find-hanging"),
        )),
    }
    steps
}
