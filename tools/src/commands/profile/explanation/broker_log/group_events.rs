//! The messages that Kafka logs about a load of the group coordinator, up to 3.9 and from 4.0:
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
//! The share coordinator logs the second form too, about its own topic.

use super::events::{Event, GroupEvent, Step, Unparsed, node_id, numbers, says};
use crate::load_model::Loader;

/// The starts of the errors of 4.x and 3.x.
pub(crate) const GROUP_FAILURES: [&str; 2] = ["Failed to load metadata from", "Error loading offsets from"];
/// The start of the message about a load whose coordinator is no longer loading.
pub(crate) const IGNORED_LOAD: &str = "Ignored load completion from";
const PREFIXES: [&str; 3] =
    ["[GroupMetadataManager brokerId=", "[GroupCoordinator id=", "[GroupCoordinator "];
const TOPIC: &str = "__consumer_offsets-";
/// The two forms name their subject like this.
const SUBJECTS: [(&str, Loader); 2] =
    [("offsets and group metadata from ", Loader::Group3), ("of metadata from ", Loader::Group4)];
/// The reasons of a "Failed to load" message that are no fault of the log.
const STOPS: [&str; 2] = ["Stopped loading records from", "Coordinator loader is closed"];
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
    if !text.contains("[Group") && !text.contains("oading") && !text.contains(TOPIC)
        || text.contains("__share_group_state")
    {
        return Ok(None);
    }

    let has = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    let starts = |start| PREFIXES.iter().any(|prefix| says(text, prefix, start));
    let loader = |verb: &str| {
        let (_, rest) = text.split_once(verb)?;
        SUBJECTS.iter().find(|(subject, _)| rest.starts_with(subject)).map(|(_, loader)| *loader)
    };
    let partition = numbers(text, [TOPIC]).map(|[partition]| partition);

    let step =
        if let Some(loader) = loader("Scheduling loading of ").or_else(|| loader("Scheduling loading ")) {
            Step::Scheduled(loader)
        } else if let Some(loader) = loader("Finished loading ") {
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
        } else {
            let lifecycle = [("Shutting down.", Event::ShuttingDown), ("Starting up.", Event::Restarted)];
            return Ok(lifecycle.into_iter().find(|(start, _)| starts(start)).map(|(_, event)| event));
        };

    let epoch =
        [" with epoch ", " for epoch "].iter().find_map(|label| numbers(text, [label])).map(|[epoch]| epoch);
    Ok(Some(Event::Group(GroupEvent { partition: partition.ok_or(Unparsed)?, epoch, step })))
}

/// Reads a line about an ignored load. It names the state in which the end of an earlier load has left the coordinator.
fn ignored(text: &str) -> Option<Step> {
    let (state, _) = text.split_once(" context is in ")?.1.split_once(" state")?;
    Some(match state {
        "ACTIVE" => Step::Ignored,
        "FAILED" => Step::Failed,
        _ => Step::Stopped,
    })
}

/// Reads each number together with its unit, which proves that the line was not cut inside it.
fn finished(text: &str, loader: Loader) -> Option<Step> {
    let before = |label: &str, unit: &str| -> Option<u64> {
        let (_, message) = text.split_once("Finished loading ")?;
        message.split_once(label)?.1.split_once(unit)?.0.parse().ok()
    };
    let ms = |label, unit| u32::try_from(before(label, unit)?).ok();

    let (total, wait) = match loader {
        Loader::Group3 if text.contains(", of") => {
            (ms(" in ", " milliseconds")?, ms(", of which ", " milli")?)
        }
        Loader::Group3 => (ms(" in ", " milliseconds")?, 0),
        _ if text.contains(" and LoadSummary") => {
            return Some(Step::Finished { loader, times_ms: None, records: None });
        }
        // Builds before 3.8 print the partition and the total in each other's place.
        _ => (ms(" in ", "ms ").or_else(|| ms("metadata from ", " in "))?, ms(" where ", "ms ")?),
    };
    Some(Step::Finished {
        loader,
        times_ms: Some((total, wait.min(total))),
        records: before(" Loaded ", " records"),
    })
}
