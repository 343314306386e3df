//! Parses the messages that Kafka logs about a load of the group coordinator. They have one form up to Kafka 3.9, and
//! another from 4.0:
//!
//! ```text
//! [GroupMetadataManager brokerId=1] Scheduling loading of offsets and group metadata from __consumer_offsets-7 for
//!     epoch 2
//! [GroupMetadataManager brokerId=1] Finished loading offsets and group metadata from __consumer_offsets-7 in 44
//!     milliseconds for epoch 2, of which 29 milliseconds was spent in the scheduler.
//!
//! [GroupCoordinator id=1] Scheduling loading of metadata from __consumer_offsets-7 with epoch 2
//! [GroupCoordinator id=1] Finished loading of metadata from __consumer_offsets-7 with epoch 2 in 313ms where 263ms
//!     was spent in the scheduler. Loaded 392 records which total to 38992 bytes.
//! ```
//!
//! The share coordinator logs the second form too, about its own topic, and those lines are ignored. The preview of the
//! new coordinator in Kafka 3.7 ends its "Finished" message with a `LoadSummary` instead of the times.

use super::events::{Event, GroupEvent, Step, Unparsed, node_id, numbers, says};
use crate::load_model::Loader;

/// The starts of the messages about a failed load, in Kafka 4.x and in 3.x.
pub(crate) const GROUP_FAILURES: [&str; 2] = ["Failed to load metadata from", "Error loading offsets from"];
/// The start of the message about a load whose coordinator is no longer loading.
pub(crate) const IGNORED_LOAD: &str = "Ignored load completion from";
const PREFIXES: [&str; 3] =
    ["[GroupMetadataManager brokerId=", "[GroupCoordinator id=", "[GroupCoordinator "];
const TOPIC: &str = "__consumer_offsets-";
/// The words after "loading" that tell the two forms apart, each with the version of Kafka's loader that logs it.
const SUBJECTS: [(&str, Loader); 2] =
    [("offsets and group metadata from ", Loader::Group3), ("of metadata from ", Loader::Group4)];
/// The reasons of a "Failed to load" message that are no fault of the log.
const STOPS: [&str; 2] = ["Stopped loading records from", "Coordinator loader is closed"];
/// Phrases which say that an election starts no load, as when the partition is already loaded or loading.
const SKIPS: [&str; 5] = [
    " is already active",
    " is already loading",
    "Ignored loading metadata from",
    "Already loading offsets",
    "Not loading offsets",
];

/// Returns the node id in a message's prefix.
pub(super) fn broker(text: &str) -> Option<i32> {
    node_id(text, &PREFIXES)
}

/// Returns the event of a line, or `None` if the line is about something else.
pub(super) fn parse(text: &str) -> Result<Option<Event>, Unparsed> {
    // Most lines are rejected by this quick test. "oading" matches both "Loading" and "loading".
    let may_be_relevant = text.contains("[Group") || text.contains("oading") || text.contains(TOPIC);
    if !may_be_relevant || text.contains("__share_group_state") {
        return Ok(None);
    }

    let has = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    // Whether the message after the logging prefix begins with `start`.
    let starts = |start| PREFIXES.iter().any(|prefix| says(text, prefix, start));
    // Recognizes Kafka's loader by the words that follow `verb`.
    let loader_after = |verb: &str| {
        let (_, rest) = text.split_once(verb)?;
        SUBJECTS.iter().find(|(subject, _)| rest.starts_with(subject)).map(|(_, loader)| *loader)
    };
    let partition = numbers(text, [TOPIC]).map(|[partition]| partition);

    let step = if let Some(loader) =
        loader_after("Scheduling loading of ").or_else(|| loader_after("Scheduling loading "))
    {
        Step::Scheduled(loader)
    } else if let Some(loader) = loader_after("Finished loading ") {
        finished(text, loader).ok_or(Unparsed)?
    } else if text.contains(IGNORED_LOAD) {
        ignored(text).ok_or(Unparsed)?
    } else if has(&GROUP_FAILURES) {
        if has(&STOPS) { Step::Stopped } else { Step::Failed }
    } else if starts("Scheduling load") || starts("Finished load") {
        return Err(Unparsed);
    } else if has(&SKIPS) && partition.is_some() {
        Step::Skipped
    } else if text.contains("Scheduling unloading of ") {
        return Ok(partition.map(|partition| Event::Resigned { partition }));
    } else if starts("Shutting down.") {
        return Ok(Some(Event::ShuttingDown));
    } else if starts("Starting up.") {
        return Ok(Some(Event::Restarted));
    } else {
        return Ok(None);
    };

    let epoch =
        [" with epoch ", " for epoch "].iter().find_map(|label| numbers(text, [label])).map(|[epoch]| epoch);
    Ok(Some(Event::Group(GroupEvent { partition: partition.ok_or(Unparsed)?, epoch, step })))
}

/// Parses a message about an ignored load.
///
/// Kafka ignores a load if an earlier load has already ended the coordinator's loading state. The message names the
/// state that the coordinator is in instead, which shows whether it is answering requests.
fn ignored(text: &str) -> Option<Step> {
    let (_, rest) = text.split_once(" context is in ")?;
    let (state, _) = rest.split_once(" state")?;
    Some(match state {
        "ACTIVE" => Step::Ignored,
        "FAILED" => Step::Failed,
        _ => Step::Stopped,
    })
}

/// Parses a "Finished loading" message. Returns `None` if a time is missing from it.
fn finished(text: &str, loader: Loader) -> Option<Step> {
    // The number after `label` and before `unit`. The unit proves that the line was not truncated inside the number.
    let number_between = |label: &str, unit: &str| -> Option<u64> {
        let (_, message) = text.split_once("Finished loading ")?;
        let (_, rest) = message.split_once(label)?;
        let (number, _) = rest.split_once(unit)?;
        number.parse().ok()
    };
    let ms = |label, unit| u32::try_from(number_between(label, unit)?).ok();

    let (total, wait) = match loader {
        Loader::Group3 if text.contains(", of") => {
            (ms(" in ", " milliseconds")?, ms(", of which ", " milli")?)
        }
        Loader::Group3 => (ms(" in ", " milliseconds")?, 0),
        // The preview in Kafka 3.7.
        _ if text.contains(" and LoadSummary") => {
            return Some(Step::Finished { loader, times_ms: None, records: None });
        }
        _ => {
            // Builds before 3.8 print the partition and the total in each other's place.
            let total = ms(" in ", "ms ").or_else(|| ms("metadata from ", " in "))?;
            (total, ms(" where ", "ms ")?)
        }
    };
    Some(Step::Finished {
        loader,
        times_ms: Some((total, wait.min(total))),
        records: number_between(" Loaded ", " records"),
    })
}
