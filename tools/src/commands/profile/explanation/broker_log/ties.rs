//! Restores the order of events that have the same time.
//!
//! A load logs several lines within one millisecond, and a log service returns those in any order. Events stay in the order of
//! the file unless no broker can have written them in that order.

use std::collections::BTreeMap;

use redrive::internals::ColdSort;

use super::events::{Event, GroupEvent, Step};
use super::loads::Timed;

/// Reorders the events of one broker and coordinator, which are sorted by time.
pub(super) fn restore_order(events: &mut [Timed]) {
    for tied in events.chunk_by_mut(|(a, _), (b, _)| a == b).filter(|tied| is_impossible(tied)) {
        tied.reverse();
        if is_impossible(tied) {
            tied.reverse();
            // Without times, the events are those of the whole log, and not of one step of its loads.
            if tied[0].0.is_some() {
                tied.cold_sort_by_key(|(_, event)| stage(*event));
            }
        }
    }
}

/// Whether a step of a load precedes an earlier step of the same load.
fn is_impossible(events: &[Timed]) -> bool {
    let mut last_of_partition = BTreeMap::new();
    let has_swapped_steps = events.iter().any(|&(_, event)| {
        let earlier = partition(event).and_then(|partition| last_of_partition.insert(partition, event));
        earlier.is_some_and(|earlier| is_swapped(earlier, event))
    });

    // A failure names no partition. It belongs to the load that finishes next, which must have begun.
    let is_late_failure = |pair: &[Timed]| {
        matches!(pair, [(Some(_), Event::Finished { .. } | Event::Completed { .. }), (_, Event::Failed)])
    };
    has_swapped_steps || events.windows(2).any(is_late_failure)
}

/// Compares consecutive events of one partition.
fn is_swapped(first: Event, second: Event) -> bool {
    match (first, second) {
        (
            Event::Loading { epoch, .. } | Event::Completed { epoch, .. },
            Event::Elected { epoch: other, .. },
        )
        | (Event::Completed { epoch, .. }, Event::Loading { epoch: other, .. })
        // The "Finished" line belongs between these two.
        | (Event::Loading { epoch, .. }, Event::Completed { epoch: other, .. }) => epoch == other,
        (Event::Completed { .. }, Event::Finished { .. }) => true,
        // Otherwise this may be the end of an earlier load.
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
