//! Decides which [`Fault`]s are still in effect.
//!
//! A fault ends only on a later message of the same broker. Most such messages name no broker, so they belong to
//! the one that their file names. A `log-cleaner.log` names none, and belongs to the broker of the `server.log` beside
//! it. If the broker remains unknown, only the fault's own file can show its end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::fault_events::FaultEvent::{self, *};
use super::fault_events::{
    BROKER_NOT_STARTED, FATAL_ERRORS, LOCK_REFUSED, NODE_FAULT, NODE_NOT_STARTED, began,
};
use super::faults::{Fault, Faults, Occurrence};
use super::time::Time;
use crate::diagnosis::facts::METADATA_TOPIC;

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
        for fault in [Fault::FatalExit, Fault::PossibleExit] {
            faults.in_effect.entry(fault).or_default().dedup_by_key(|exit| exit.broker);
        }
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
        let fault =
            if self.may_be_of_second_process(writer, name, position) { Fault::PossibleExit } else { fault };
        let Writer::File(index) = writer else { return (!has_own_end).then_some(fault) };

        // Any candidate of the file may have logged it.
        let candidates = self.files[index].candidates(&Began(fault, name.into()));
        let writers = || candidates.iter().map(|id| Writer::Broker(*id));
        let shows_starts = writers().any(|writer| self.last.contains_key(&(writer, ProcessStart)));
        let has_ended = match fault {
            _ if candidates.is_empty() => has_own_end,
            // Only a broker that is in its startup can be the one that recovers.
            Fault::Recovery if has_own_end && (shows_starts || name == METADATA_TOPIC) => {
                !writers().any(|writer| self.is_starting(writer))
            }
            _ => writers().all(|writer| self.has_ended(writer, fault, name, position)),
        };

        // A load is no sign of a restart here: the others load the partitions of a broker that has exited.
        let has_started = |writer| {
            self.has_restarted(writer, position) || self.follows_by(writer, NodeStarted, 0, position)
        };
        let is_in_doubt = fault == Fault::FatalExit && writers().any(has_started);
        (!has_ended).then_some(if is_in_doubt { Fault::PossibleExit } else { fault })
    }

    /// Whether a failed startup may be that of a process that could not lock a log directory. Such a process writes to the
    /// `server.log` of the broker that has the lock, so the log cannot tell whether that broker still runs.
    fn may_be_of_second_process(&self, writer: Writer, error: &str, position: Position) -> bool {
        let refusal = Began(Fault::FatalExit, LOCK_REFUSED.into());
        let signs_of_first = [LogsLoading, CoordinatorStart, CoordinatorLoad, NodeStarted];
        [LOCK_REFUSED, BROKER_NOT_STARTED, NODE_NOT_STARTED].contains(&error)
            && self.follows_by(writer, refusal, -STARTUP_MS, position)
            && signs_of_first.into_iter().any(|event| self.last.contains_key(&(writer, event)))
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

    /// Whether a startup that was under way at `position` has succeeded or failed.
    fn has_startup_ended(&self, writer: Writer, position: Position) -> bool {
        let exits = FATAL_ERRORS.map(|error| Began(Fault::FatalExit, error.into()));
        let others = [CoordinatorStart, CoordinatorLoad, NodeStarted, began(Fault::Shutdown)];
        exits.into_iter().chain(others).any(|event| self.follows_by(writer, event, 0, position))
    }

    fn is_starting(&self, writer: Writer) -> bool {
        self.last.get(&(writer, ProcessStart)).is_some_and(|start| !self.has_startup_ended(writer, *start))
    }

    /// Whether `writer` has logged the end of a fault that was last seen at `position`.
    fn has_ended(&self, writer: Writer, fault: Fault, name: &str, position: Position) -> bool {
        let follows_by = |event, delay_ms| self.follows_by(writer, event, delay_ms, position);
        let follows = |event| follows_by(event, 0);
        let has_restarted = self.has_restarted(writer, position);
        let is_up = follows(CoordinatorStart) || follows(CoordinatorLoad) || follows(NodeStarted);

        match fault {
            Fault::FatalExit | Fault::PossibleExit => {
                // A process that meets a fatal error late in its startup can still log the end of that startup.
                let is_new_process = follows(ProcessStart) || follows_by(NodeStarted, STARTUP_MS);
                has_restarted
                    || (is_new_process && follows(NodeStarted))
                    || follows_by(CoordinatorLoad, STARTUP_MS)
            }
            Fault::FailedDirectory | Fault::OutOfMemory => has_restarted,
            Fault::Recovery => {
                let has_metadata = name == METADATA_TOPIC && (follows(MetadataLoaded) || has_restarted);
                let has_logs = has_metadata || follows(LogsLoaded);
                self.has_startup_ended(writer, position) || (has_logs && !self.is_starting(writer))
            }
            // A process that is refused the lock shuts down too. The refusal remains, as a fault that leaves this open.
            Fault::Shutdown => {
                has_restarted || is_up || follows(Began(Fault::FatalExit, LOCK_REFUSED.into()))
            }
            Fault::DeadCleaner => has_restarted || follows(CleanerStart),
            Fault::Uncleanable => has_restarted || follows(Removed(name.into())),
        }
    }
}
