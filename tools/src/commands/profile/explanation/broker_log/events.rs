//! The messages that Kafka 3.x and 4.x log about a load of the transaction coordinator. In order, for one partition:
//!
//! ```text
//! [TransactionCoordinator id=1] Elected as the txn coordinator for partition 7 at epoch 2
//! [Transaction State Manager 1]: Loading transaction metadata from __transaction_state-7 at epoch 2
//! [Transaction State Manager 1]: Finished loading 26 transaction metadata from __transaction_state-7 in 41
//!     milliseconds, of which 38 milliseconds was spent in the scheduler.
//! [Transaction State Manager 1]: Completed loading transaction metadata from __transaction_state-7 for coordinator
//!     epoch 2
//! ```
//!
//! Clients wait from the first message to the last. Between the last two, Kafka installs the loaded ids in its cache.
//!
//! This file parses these messages into events, and defines the events of both coordinators.

use std::str::FromStr;

use crate::load_model::Loader;

/// Kafka logs this and then reports the load as finished, with the ids that it has read so far.
pub(crate) const FAILURE: &str = "Error loading transactions from transaction log";
/// The logging prefixes of the two classes, up to the node id.
const MANAGER: &str = "[Transaction State Manager ";
const COORDINATOR: &str = "[TransactionCoordinator id=";
/// Each message about a load contains one of these. So do most pieces of a message that was split or truncated.
const PHRASES: [&str; 3] =
    [" transaction metadata from", "as the txn coordinator", "milliseconds was spent in the sched"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Event {
    Elected {
        partition: i32,
        epoch: i32,
    },
    Loading {
        partition: i32,
        epoch: i32,
    },
    Failed,
    Finished {
        partition: i32,
        ids: u32,
        total_ms: u32,
        wait_ms: u32,
    },
    Completed {
        partition: i32,
        epoch: i32,
    },
    Resigned {
        partition: i32,
    },
    /// The other events of the group coordinator's loads.
    Group(GroupEvent),
    ShuttingDown,
    /// The process started again. The event has the time of the previous process's last line, if the file has that
    /// line.
    Restarted,
    /// The last entry of a file.
    End,
}

impl Event {
    /// The partition, if the event is an election of either coordinator.
    pub(super) fn elected_partition(self) -> Option<i32> {
        match self {
            Self::Elected { partition, .. }
            | Self::Group(GroupEvent { partition, step: Step::Scheduled(_), .. }) => Some(partition),
            _ => None,
        }
    }
}

/// An event of the group coordinator. Kafka 2.7 and older log no epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct GroupEvent {
    pub(super) partition: i32,
    pub(super) epoch: Option<i32>,
    pub(super) step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    Scheduled(Loader),
    /// The partition was already loaded or loading, so the election starts no load.
    Skipped,
    /// The load has ended. `times_ms` has its total time and its time in the queue; the preview in Kafka 3.7 logs
    /// neither. Only 4.x counts the records.
    Finished {
        loader: Loader,
        times_ms: Option<(u32, u32)>,
        records: Option<u64>,
    },
    Failed,
    /// The broker lost the partition or shut down. This can be logged before the resignation.
    Stopped,
    /// The load has ended, but an earlier one had already activated its coordinator.
    Ignored,
}

/// A message about a load that has none of the known forms.
pub(super) struct Unparsed;

/// Returns the node id in a message's prefix.
pub(super) fn broker(text: &str) -> Option<i32> {
    node_id(text, &[MANAGER, COORDINATOR])
}

/// Returns the number between the first matching one of `prefixes` and the next `]`.
pub(super) fn node_id(text: &str, prefixes: &[&str]) -> Option<i32> {
    prefixes.iter().find_map(|prefix| {
        let (_, rest) = text.split_once(prefix)?;
        let (id, _) = rest.split_once(']')?;
        id.parse().ok()
    })
}

/// Whether the message after a logging prefix begins with `start`.
pub(super) fn says(text: &str, prefix: &str, start: &str) -> bool {
    let message = text.split_once(prefix).and_then(|(_, rest)| rest.split_once(']'));
    message.is_some_and(|(_, message)| message.trim_start_matches([':', ' ']).starts_with(start))
}

/// Returns the event of a line, or `None` if the line is about something else.
pub(super) fn parse(text: &str) -> Result<Option<Event>, Unparsed> {
    // Most lines are rejected by this quick test. "ransaction" matches the word with either initial.
    if !text.contains("ransaction") && !text.contains("txn coord") {
        return Ok(None);
    }

    let says = |prefix, start| says(text, prefix, start);
    let is_other_coordinator = text.contains("__consumer_offsets") || text.contains("__share_group_state");
    let has_load_phrase = PHRASES.iter().any(|phrase| text.contains(phrase)) && !is_other_coordinator;
    let is_about_load = has_load_phrase
        || ["Loading", "Finished", "Completed"].iter().any(|start| says(MANAGER, start))
        || says(COORDINATOR, "Elected");

    Ok(if text.contains(FAILURE) || text.contains("Attempted to load transaction metadata from") {
        Some(Event::Failed)
    } else if says(COORDINATOR, "Shutting down.") {
        Some(Event::ShuttingDown)
    } else if says(COORDINATOR, "Starting up.") {
        Some(Event::Restarted)
    } else if is_about_load && !text.contains(" with buffer larger (") {
        // The excluded message is a warning about the size of the read buffer, and no step of a load.
        Some(load_event(text).ok_or(Unparsed)?)
    } else {
        None
    })
}

fn load_event(text: &str) -> Option<Event> {
    if let Some([partition, epoch]) =
        numbers(text, ["Elected as the txn coordinator for partition ", " at epoch "])
    {
        return Some(Event::Elected { partition, epoch });
    }
    let loading = ["Loading transaction metadata from __transaction_state-", " at epoch "];
    if let Some([partition, epoch]) = numbers(text, loading) {
        return Some(Event::Loading { partition, epoch });
    }
    let completed =
        ["Completed loading transaction metadata from __transaction_state-", " for coordinator epoch "];
    if let Some([partition, epoch]) = numbers(text, completed) {
        return Some(Event::Completed { partition, epoch });
    }
    if let Some([partition]) = numbers(text, ["Resigned as the txn coordinator for partition "]) {
        return Some(Event::Resigned { partition });
    }
    finished(text)
}

/// Parses a "Finished loading" message.
fn finished(text: &str) -> Option<Event> {
    let (head, tail) = text.split_once(" milliseconds")?;
    let labels = ["Finished loading ", " transaction metadata from __transaction_state-", " in "];
    let [ids, partition, total]: [i32; 3] = numbers(head, labels)?;
    // The unit must directly follow the total. That proves that the line was not truncated inside the number.
    if !head.ends_with(&format!(" {total}")) {
        return None;
    }

    // Before Kafka 2.6 the message ends with that unit, and has no time in the queue.
    let [wait] = if tail.starts_with(',') {
        let (clause, _) = tail.split_once(" milli")?;
        numbers(clause, [", of which "])?
    } else {
        [0]
    };
    let [ids, total_ms, wait_ms] = [ids, total, wait.min(total)].map(i32::unsigned_abs);
    Some(Event::Finished { partition, ids, total_ms, wait_ms })
}

/// Finds the pattern "label, number, label, number" and so on in `text`, and returns the numbers.
pub(super) fn numbers<T: FromStr + Copy + Default, const N: usize>(
    text: &str,
    labels: [&str; N],
) -> Option<[T; N]> {
    let mut rest = &text[text.find(labels[0])?..];
    let mut numbers = [T::default(); N];
    for (label, number) in labels.iter().zip(&mut numbers) {
        let value = rest.strip_prefix(label)?;
        let (digits, tail) = value.split_at(value.bytes().take_while(u8::is_ascii_digit).count());
        *number = digits.parse().ok()?;
        rest = tail;
    }
    Some(numbers)
}
