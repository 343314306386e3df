//! Restores the order of events that have the same time.
//!
//! A load logs several lines within one millisecond, and a log service returns those in any order. Each run of events
//! with the same time is handled in the first of these ways that applies:
//!
//! 1. If a broker can have written the events in the order of the file, they stay as they are.
//! 2. If it can have written them in the reverse order, they are reversed.
//! 3. They are sorted into the usual order of a load: "Elected", "Loading", "Finished", "Completed".

use std::collections::BTreeMap;

use redrive::internals::ColdSort;

use super::events::{Event, GroupEvent, Step};
use super::loads::Timed;

/// Reorders the events of one broker and coordinator, which are sorted by time.
pub(super) fn restore_order(events: &mut [Timed]) {
    for tied in events.chunk_by_mut(|(a, _), (b, _)| a == b).filter(|tied| is_impossible(tied)) {
        tied.reverse();
        if is_impossible(tied) {
            // Reversing did not help, so it is undone before the stable sort.
            tied.reverse();
            // Events without a time all compare as tied, so this run may span the whole log. Sorting it by stage would
            // mix different loads. Only a run that has a time is therefore sorted.
            let (time, _) = tied[0];
            if time.is_some() {
                tied.cold_sort_by_key(|(_, event)| stage(*event));
            }
        }
    }
}

/// Whether no broker can have written the events in this order, because the steps of some load are out of sequence.
fn is_impossible(events: &[Timed]) -> bool {
    let mut last_of_partition = BTreeMap::new();
    for &(_, event) in events {
        let Some(partition) = partition(event) else { continue };
        let earlier = last_of_partition.insert(partition, event);
        if earlier.is_some_and(|earlier| is_swapped(earlier, event)) {
            return true;
        }
    }

    // A failure names no partition, so the test above misses it. Kafka logs a failure after a load's "Loading" and
    // before its "Finished". It therefore cannot directly follow a "Finished" or "Completed".
    let is_late_failure = |pair: &[Timed]| {
        matches!(pair, [(Some(_), Event::Finished { .. } | Event::Completed { .. }), (_, Event::Failed)])
    };
    events.windows(2).any(is_late_failure)
}

/// Whether `second` cannot directly follow `first`, given that both are events of one partition at the same time.
fn is_swapped(first: Event, second: Event) -> bool {
    match (first, second) {
        // Within one epoch, "Elected" precedes the other steps, and "Loading" precedes "Completed". The last pair is in
        // the right order, but is impossible too, because "Finished" belongs between its two events.
        (
            Event::Loading { epoch, .. } | Event::Completed { epoch, .. },
            Event::Elected { epoch: other, .. },
        )
        | (Event::Completed { epoch, .. }, Event::Loading { epoch: other, .. })
        | (Event::Loading { epoch, .. }, Event::Completed { epoch: other, .. }) => epoch == other,
        (Event::Completed { .. }, Event::Finished { .. }) => true,
        // "Finished" has no epoch, so it may end an earlier load than the one that starts here. It is taken to be of
        // the same load only if that load spent all its time in the queue, and so started and finished at the same
        // time.
        (Event::Finished { total_ms, wait_ms, .. }, Event::Loading { .. }) => total_ms == wait_ms,
        (
            Event::Group(GroupEvent { step: Step::Finished { .. }, epoch, .. }),
            Event::Group(GroupEvent { step: Step::Scheduled(_), epoch: other, .. }),
        ) => epoch == other,
        _ => false,
    }
}

fn partition(event: Event) -> Option<i32> {
    match event {
        Event::Elected { partition, .. }
        | Event::Loading { partition, .. }
        | Event::Finished { partition, .. }
        | Event::Completed { partition, .. }
        | Event::Resigned { partition }
        | Event::Group(GroupEvent { partition, .. }) => Some(partition),
        Event::Failed | Event::ShuttingDown | Event::Restarted | Event::End => None,
    }
}

/// The usual place of an event in the life of a coordinator.
fn stage(event: Event) -> u8 {
    match event {
        Event::Restarted => 0,
        Event::Resigned { .. } => 1,
        Event::Elected { .. } | Event::Group(GroupEvent { step: Step::Scheduled(_), .. }) => 2,
        Event::Loading { .. } => 3,
        Event::Failed => 4,
        Event::Finished { .. } | Event::Group(_) => 5,
        Event::Completed { .. } => 6,
        Event::ShuttingDown | Event::End => 7,
    }
}
