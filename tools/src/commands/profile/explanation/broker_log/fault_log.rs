//! Finds the messages that begin or end a [`Fault`], and decides which faults are still in effect.
//!
//! A fault ends only on a later message of the same broker. Most of these messages name no broker, so they belong to
//! the one that their file names. A `log-cleaner.log` names none, and belongs to the broker of the `server.log` beside
//! it. If the broker remains unknown, only the fault's own file can show its end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use self::FaultEvent::*;
use super::events::says;
use super::faults::{Fault, Faults, Occurrence};
use super::time::Time;

const CLEANER_THREAD: &str = "[kafka-log-cleaner-thread-";
const FATAL_ERRORS: [&str; 6] = [
    "Shutdown broker because",
    "Halting broker because",
    "Shutting down because couldn't communicate offline log dir",
    "Fatal error during broker startup",
    "Exiting Kafka due to fatal exception",
    "Encountered fatal fault",
];
const RECOVERY_STEPS: [&str; 4] = [
    "clean shutdown file was found",
    "Attempting recovery for",
    "Recovering unflushed segment",
    "Completed load of Log(",
];
/// A broker starts its cleaner and its disk checks before its coordinators. So a fault up to this long before a
/// coordinator's start may be that of the same process.
const STARTUP_MS: i64 = 10_000;
const NAME_CHARS_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultEvent {
    /// A fault with its [name](Occurrence::name).
    Began(Fault, Box<str>),
    /// This proves no restart: a second process can write it, and then fail to lock the log directory.
    ProcessStart,
    LogsLoading,
    LogsLoaded,
    /// This proves no restart either, because a changed setting also starts the cleaner's threads again.
    CleanerStart,
    CoordinatorStart,
    CoordinatorLoad,
    /// The broker has given up its replica of this partition, as after the topic's deletion.
    Removed(Box<str>),
}

/// The writer of a line: a broker, or else the index of the line's file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Writer {
    Broker(i32),
    File(usize),
}

/// Orders the entries: first by the time in ms, if an entry has one, and then by its number among all entries.
type Position = (Option<i64>, u64);

#[derive(Default)]
pub(super) struct FaultLog {
    /// The last occurrence of each event.
    last: BTreeMap<(Writer, FaultEvent), Position>,
    /// For each file that has been read: the path of its `server.log` without the suffix, and the brokers that it names.
    files: Vec<(PathBuf, BTreeSet<i32>)>,
    /// The number of events so far.
    count: u64,
}

impl FaultLog {
    /// Adds an event of the current file.
    pub(super) fn add(&mut self, event: FaultEvent, node: Option<i32>, time: Option<Time>) {
        self.count += 1;
        let writer = node.map_or(Writer::File(self.files.len()), Writer::Broker);
        self.insert(writer, event, (time.map(|time| time.ms), self.count));
    }

    fn insert(&mut self, writer: Writer, event: FaultEvent, position: Position) {
        let last = self.last.entry((writer, event)).or_insert(position);
        *last = position.max(*last);
    }

    pub(super) fn end_file(&mut self, path: &Path, brokers: BTreeSet<i32>) {
        let name = path.file_name().unwrap_or_default().to_string_lossy().replace("log-cleaner", "server");
        self.files.push((path.with_file_name(name.split(".log").next().unwrap_or_default()), brokers));
    }

    /// Returns the faults in effect on any broker.
    pub(super) fn finish(mut self) -> Faults {
        for ((writer, event), position) in std::mem::take(&mut self.last) {
            self.insert(self.attribute(writer), event, position);
        }

        let mut faults = Faults::default();
        for ((writer, event), position) in &self.last {
            let Began(fault, name) = event else { continue };
            let (broker, has_ended) = match *writer {
                Writer::Broker(id) => (Some(id), self.has_ended(*writer, *fault, name, *position)),
                Writer::File(index) => (None, self.has_ended_in_file(index, *fault, name, *position)),
            };
            if !has_ended {
                faults.0.entry(*fault).or_default().push(Occurrence {
                    broker,
                    name: name.clone(),
                    ms: position.0,
                });
            }
        }
        faults
    }

    /// Replaces a file with the broker of its `server.log` and that log's rotated files, if they name only one.
    fn attribute(&self, writer: Writer) -> Writer {
        let Writer::File(index) = writer else { return writer };
        let related = self.files.iter().filter(|(server_log, _)| *server_log == self.files[index].0);
        let brokers: BTreeSet<_> = related.flat_map(|(_, brokers)| brokers).collect();
        brokers.first().filter(|_| brokers.len() == 1).map_or(writer, |only| Writer::Broker(**only))
    }

    /// Like [`Self::has_ended`], for a fault that any broker of a file may have logged.
    fn has_ended_in_file(&self, index: usize, fault: Fault, name: &str, position: Position) -> bool {
        let (_, brokers) = &self.files[index];
        let has_own_end = self.has_ended(Writer::File(index), fault, name, position);
        let mut writers = brokers.iter().map(|id| Writer::Broker(*id));
        match fault {
            _ if brokers.is_empty() => has_own_end,
            // Only a broker that is in its startup can be the one that recovers.
            Fault::Recovery if has_own_end => writers.all(|writer| {
                let start = self.last.get(&(writer, ProcessStart));
                start.is_none_or(|start| self.has_ended(writer, fault, name, *start))
            }),
            _ => writers.all(|writer| self.has_ended(writer, fault, name, position)),
        }
    }

    /// Whether `writer` has logged the end of a fault that was last seen at `position`.
    fn has_ended(&self, writer: Writer, fault: Fault, name: &str, position: Position) -> bool {
        let follows_by = |event, delay_ms: i64| {
            let last = self.last.get(&(writer, event));
            last.is_some_and(|(ms, number)| (ms.map(|ms| ms - delay_ms), *number) > position)
        };
        let follows = |event| follows_by(event, 0);
        let has_restarted = follows(LogsLoading) || follows_by(CoordinatorStart, STARTUP_MS);
        let is_up = follows(CoordinatorStart) || follows(CoordinatorLoad);
        let has_stopped = follows(began(Fault::FatalExit)) || follows(began(Fault::Shutdown));

        match fault {
            Fault::FatalExit => has_restarted || follows_by(CoordinatorLoad, STARTUP_MS),
            Fault::FailedDirectory | Fault::OutOfMemory => has_restarted,
            Fault::Recovery => follows(LogsLoaded) || is_up || has_stopped,
            Fault::Shutdown => has_restarted || is_up,
            Fault::DeadCleaner => has_restarted || follows(CleanerStart),
            Fault::Uncleanable => has_restarted || follows(Removed(name.into())),
        }
    }
}

fn began(fault: Fault) -> FaultEvent {
    Began(fault, Box::default())
}

impl FaultEvent {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
        let between = |start, end| Some(text.split_once(start)?.1.split_once(end)?.0);
        let owned = |name: &str| name.chars().take(NAME_CHARS_MAX).collect();

        Some(if says(text, CLEANER_THREAD, "Starting") {
            CleanerStart
        } else if says(text, CLEANER_THREAD, "Error due to") {
            began(Fault::DeadCleaner)
        } else if let Some(partition) = between("Marking its partition (", ") as uncleanable") {
            Began(Fault::Uncleanable, owned(partition))
        } else if let Some(partition) = between("Log for partition ", " is renamed to ") {
            Removed(owned(partition))
        } else if let Some((_, rest)) = text.split_once("Stopping serving replicas in dir ") {
            // The path is followed by " with uuid", or before Kafka 3.7 by the name of the logger.
            Began(Fault::FailedDirectory, owned(rest.split(" with uuid ").next()?.split(" (").next()?))
        } else if has_any(&FATAL_ERRORS) {
            began(Fault::FatalExit)
        } else if text.contains("java.lang.OutOfMemoryError") {
            began(Fault::OutOfMemory)
        } else if text.contains("] shut down completed") {
            began(Fault::Shutdown)
        } else if text.contains("Loading logs from log dirs") {
            LogsLoading
        } else if between("Loaded ", " logs in ").is_some() {
            LogsLoaded
        } else if has_any(&RECOVERY_STEPS) && !text.contains("__cluster_metadata") {
            // Every node recovers the metadata log at each startup, and logs no end of that.
            began(Fault::Recovery)
        } else {
            return None;
        })
    }
}
