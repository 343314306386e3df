//! Finds the messages that begin or end a [`Fault`].

use self::FaultEvent::*;
use super::events::says;
use super::faults::Fault;
use crate::diagnosis::facts::METADATA_TOPIC;

const CLEANER_THREAD: &str = "[kafka-log-cleaner-thread-";
/// The lines with these prefixes quote the ids that clients have chosen, which can be any phrase.
const COORDINATORS: [&str; 4] =
    ["[GroupCoordinator", "[GroupMetadataManager", "[Transaction", "[ShareCoordinator"];
pub(super) const LOCK_REFUSED: &str = "Failed to acquire lock on file .lock";
pub(super) const BROKER_NOT_STARTED: &str = "Fatal error during broker startup";
pub(super) const NODE_NOT_STARTED: &str = "Exiting Kafka due to fatal exception";
pub(super) const NODE_FAULT: &str = "Encountered fatal fault";
pub(super) const FATAL_ERRORS: [&str; 8] = [
    "Stopping the server as it failed to initialize",
    "Stopped due to fatal error",
    "Shutdown broker because",
    "Halting broker because",
    "Shutting down because couldn't communicate offline log dir",
    BROKER_NOT_STARTED,
    NODE_NOT_STARTED,
    NODE_FAULT,
];
const STARTUP_STEPS: [&str; 5] = [
    "] Transition from SHUTDOWN to STARTING",
    "clean shutdown file was found",
    "Attempting recovery for",
    "Recovering unflushed segment",
    "Completed load of Log(",
];
/// A shutdown that hangs or is killed logs only the first.
const SHUTDOWN_STEPS: [&str; 2] = ["] Transition from STARTED to SHUTTING_DOWN", "] shut down completed"];
const NAME_CHARS_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultEvent {
    /// A fault with its [name](Occurrence::name).
    Began(Fault, Box<str>),
    /// This proves no restart: a second process can write it, and then fail to lock the log directory.
    ProcessStart,
    MetadataLoaded,
    LogsLoading,
    LogsLoaded,
    /// The end of a startup. A node that is only a controller logs no other sign of it.
    NodeStarted,
    /// This proves no restart either, because a changed setting also starts the cleaner's threads again.
    CleanerStart,
    CoordinatorStart,
    CoordinatorLoad,
    /// The broker has given up its replica of this partition, as after the topic's deletion.
    Removed(Box<str>),
}

pub(super) fn began(fault: Fault) -> FaultEvent {
    Began(fault, Box::default())
}

impl FaultEvent {
    pub(super) fn is_exit(&self, errors: &[&str]) -> bool {
        matches!(self, Began(Fault::FatalExit, error) if errors.contains(&&**error))
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
        let between = |start, end| Some(text.split_once(start)?.1.split_once(end)?.0);
        let owned = |name: &str| name.chars().take(NAME_CHARS_MAX).collect();
        let is_out_of_memory = text.contains("java.lang.OutOfMemoryError");

        Some(if has_any(&COORDINATORS) {
            is_out_of_memory.then(|| began(Fault::OutOfMemory))?
        } else if says(text, CLEANER_THREAD, "Starting") {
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
        } else if let Some(error) = [LOCK_REFUSED].iter().chain(&FATAL_ERRORS).find(|it| text.contains(*it)) {
            Began(Fault::FatalExit, owned(error))
        } else if is_out_of_memory {
            began(Fault::OutOfMemory)
        } else if has_any(&SHUTDOWN_STEPS) {
            began(Fault::Shutdown)
        } else if text.contains("Loading logs from log dirs") {
            LogsLoading
        } else if between("Loaded ", " logs in ").is_some() {
            LogsLoaded
        } else if text.contains("] Kafka Server started") {
            NodeStarted
        } else if text.contains("Initialized snapshots with IDs") {
            MetadataLoaded
        } else if has_any(&STARTUP_STEPS) {
            // The metadata log is recovered before the others, and that recovery has an end of its own.
            Began(Fault::Recovery, owned(if text.contains(METADATA_TOPIC) { METADATA_TOPIC } else { "" }))
        } else {
            return None;
        })
    }
}
