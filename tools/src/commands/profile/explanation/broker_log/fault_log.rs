//! Decides which [`Fault`]s are still in effect.
//!
//! A fault ends only on a later message of the same broker. Most such messages name no broker, so they belong to
//! the one that their file names. A `log-cleaner.log` names none, and belongs to the broker of the `server.log` beside
//! it. If the broker remains unknown, only the fault's own file can show its end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::entries::{LogEntry, Message};
use super::fault_events::FaultEvent::{self, *};
use super::fault_events::{
    BROKER_NOT_STARTED, FATAL_ERRORS, LOCK_REFUSED, NODE_FAULT, NODE_NOT_STARTED, began,
};
use super::faults::{Fault, Faults, Occurrence};
use super::time::Time;
use crate::commands::facts::METADATA_TOPIC;

/// A broker starts its cleaner and its disk checks before its coordinators. So a fault up to this long before a
/// coordinator's start may be that of the same process.
const STARTUP_MS: i64 = 10_000;

/// The writer of a line: a broker, or else the index of the line's file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Writer {
    Broker(i32),
    File(usize),
}

/// Orders the entries: first by the time in ms, if an entry has one, and then by its number among all entries.
type Position = (Option<i64>, u64);

/// A file that has been read.
struct Source {
    /// The path of its `server.log`, without the suffix.
    server_log: PathBuf,
    brokers: BTreeSet<i32>,
    /// The brokers and controllers that it names.
    nodes: BTreeSet<i32>,
}

impl Source {
    /// The nodes that may have logged an event.
    fn candidates(&self, event: &FaultEvent) -> &BTreeSet<i32> {
        let is_of_any_node = event.is_exit(&[NODE_NOT_STARTED, NODE_FAULT]);
        if is_of_any_node || self.nodes.len() == 1 { &self.nodes } else { &self.brokers }
    }
}

#[derive(Default)]
pub(super) struct FaultLog {
    /// The last occurrence of each event.
    last: BTreeMap<(Writer, FaultEvent), Position>,
    files: Vec<Source>,
    /// The number of events so far.
    count: u64,
}

impl FaultLog {
    /// Adds an event of the current file.
    pub(super) fn add(&mut self, event: FaultEvent, node: Option<i32>, time: Option<Time>) {
        // The line that ends the faults of the previous process does not show that this one serves.
        if event == LogsLoading {
            self.add(began(Fault::Recovery), node, time);
        }

        self.count += 1;
        let writer = node.map_or(Writer::File(self.files.len()), Writer::Broker);
        self.insert(writer, event, (time.map(|time| time.ms), self.count));
    }

    fn insert(&mut self, writer: Writer, event: FaultEvent, position: Position) {
        let last = self.last.entry((writer, event)).or_insert(position);
        *last = position.max(*last);
    }

    pub(super) fn end_file(&mut self, path: &Path, brokers: BTreeSet<i32>, nodes: BTreeSet<i32>) {
        let name = path.file_name().unwrap_or_default().to_string_lossy().replace("log-cleaner", "server");
        let server_log = path.with_file_name(name.split(".log").next().unwrap_or_default());
        self.files.push(Source { server_log, brokers, nodes });
    }

    /// Returns the faults in effect on any broker.
    pub(super) fn finish(mut self) -> Faults {
        for ((writer, event), position) in std::mem::take(&mut self.last) {
            self.insert(self.attribute(writer, &event), event, position);
        }

        let mut faults = Faults::default();
        for ((writer, event), position) in &self.last {
            let broker = if let Writer::Broker(id) = *writer { Some(id) } else { None };
            let occurrence = |name: &str| Occurrence { broker, name: name.into(), ms: position.0 };
            if let Removed(name) = event {
                faults.removals.push(occurrence(name));
            } else if let Began(fault, name) = event
                && let Some(lasting) = self.lasting(*writer, *fault, name, *position)
            {
                faults.in_effect.entry(lasting).or_default().push(occurrence(name));
            }
        }

        // One exit can log several fatal errors.
        faults.in_effect.entry(Fault::FatalExit).or_default().dedup_by_key(|exit| exit.broker);
        faults
    }

    /// Replaces a file with the node of its `server.log` and that log's rotated files, if they name only one candidate.
    fn attribute(&self, writer: Writer, event: &FaultEvent) -> Writer {
        let Writer::File(index) = writer else { return writer };
        let related = self.files.iter().filter(|file| file.server_log == self.files[index].server_log);
        let nodes: BTreeSet<_> = related.flat_map(|file| file.candidates(event)).collect();
        nodes.first().filter(|_| nodes.len() == 1).map_or(writer, |only| Writer::Broker(**only))
    }

    /// What remains of a fault that was last seen at `position`, or `None` if it has ended.
    fn lasting(&self, writer: Writer, fault: Fault, name: &str, position: Position) -> Option<Fault> {
        let has_own_end = self.has_ended(writer, fault, name, position);
        let Writer::File(index) = writer else { return (!has_own_end).then_some(fault) };

        // Any candidate of the file may have logged it.
        let candidates = self.files[index].candidates(&Began(fault, name.into()));
        let writers = || candidates.iter().map(|id| Writer::Broker(*id));
        let has_ended = match fault {
            _ if candidates.is_empty() => has_own_end,
            // Only a broker that is in its startup can be the one that recovers.
            Fault::Recovery if has_own_end => writers().all(|writer| {
                let start = self.last.get(&(writer, ProcessStart));
                start.is_none_or(|start| self.has_ended(writer, fault, name, *start))
            }),
            _ => writers().all(|writer| self.has_ended(writer, fault, name, position)),
        };

        // A load is no sign of a restart here: the others load the partitions of a broker that has exited.
        let has_started = |writer| {
            self.has_restarted(writer, position) || self.follows_by(writer, NodeStarted, 0, position)
        };
        let is_in_doubt = fault == Fault::FatalExit && writers().any(has_started);
        (!has_ended).then_some(if is_in_doubt { Fault::PossibleExit } else { fault })
    }

    /// Whether `writer` has logged `event` more than `delay_ms` after `position`.
    fn follows_by(&self, writer: Writer, event: FaultEvent, delay_ms: i64, position: Position) -> bool {
        let last = self.last.get(&(writer, event));
        last.is_some_and(|(ms, number)| (ms.map(|ms| ms - delay_ms), *number) > position)
    }

    fn has_restarted(&self, writer: Writer, position: Position) -> bool {
        self.follows_by(writer, LogsLoading, 0, position)
            || self.follows_by(writer, CoordinatorStart, STARTUP_MS, position)
    }

    /// Whether `writer` has logged the end of a fault that was last seen at `position`.
    fn has_ended(&self, writer: Writer, fault: Fault, name: &str, position: Position) -> bool {
        let follows_by = |event, delay_ms| self.follows_by(writer, event, delay_ms, position);
        let follows = |event| follows_by(event, 0);
        let has_restarted = self.has_restarted(writer, position);
        let is_up = follows(CoordinatorStart) || follows(CoordinatorLoad) || follows(NodeStarted);
        let has_exited = FATAL_ERRORS.into_iter().any(|error| follows(Began(Fault::FatalExit, error.into())));
        let has_stopped = has_exited || follows(began(Fault::Shutdown));

        match fault {
            // The process that was refused is a second one, if the logs show any other.
            Fault::FatalExit if name == LOCK_REFUSED => {
                [LogsLoading, CoordinatorStart, CoordinatorLoad, NodeStarted]
                    .into_iter()
                    .any(|event| self.last.contains_key(&(writer, event)))
            }
            Fault::FatalExit | Fault::PossibleExit => {
                has_restarted || follows(NodeStarted) || follows_by(CoordinatorLoad, STARTUP_MS)
            }
            Fault::FailedDirectory | Fault::OutOfMemory => has_restarted,
            Fault::Recovery if name == METADATA_TOPIC && (follows(MetadataLoaded) || has_restarted) => true,
            Fault::Recovery => follows(LogsLoaded) || is_up || has_stopped,
            Fault::Shutdown => has_restarted || is_up,
            Fault::DeadCleaner => has_restarted || follows(CleanerStart),
            Fault::Uncleanable => has_restarted || follows(Removed(name.into())),
        }
    }
}

/// Drops the exit of each process that could not lock a log directory, so that only the refusal stands for it. Such a
/// process writes to the `server.log` of the broker that has the lock.
pub(super) fn drop_refused_exits(entries: &mut Vec<LogEntry>) {
    let refusals_ms: BTreeSet<_> = entries
        .iter()
        .filter(|entry| matches!(&entry.message, Message::Fault(event) if event.is_exit(&[LOCK_REFUSED])))
        .filter_map(|entry| Some(entry.stamp.order?.ms))
        .collect();

    entries.retain(|entry| {
        let (Message::Fault(event), Some(Time { ms, .. })) = (&entry.message, entry.stamp.order) else {
            return true;
        };
        let follows = refusals_ms.range(ms - STARTUP_MS..=ms).next().is_some();
        let precedes = refusals_ms.range(ms..=ms + STARTUP_MS).next().is_some();
        // The refused process shuts down between two reports of its error. Any other shutdown is the broker's.
        let is_its_shutdown = *event == began(Fault::Shutdown) && follows && precedes;
        let is_its_exit = event.is_exit(&[BROKER_NOT_STARTED, NODE_NOT_STARTED]) && (follows || precedes);
        !is_its_shutdown && !is_its_exit
    });
}
