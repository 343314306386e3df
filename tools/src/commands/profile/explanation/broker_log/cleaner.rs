//! The messages that show a log cleaner thread's death, or a partition that it has given up on:
//!
//! ```text
//! [kafka-log-cleaner-thread-0]: Error due to
//! [kafka-log-cleaner-thread-0]: Unexpected exception thrown when cleaning log LOG. Marking its partition
//!     (__consumer_offsets-7) as uncleanable
//! [kafka-log-cleaner-thread-0]: Starting
//! ```
//!
//! Both faults last until the broker restarts. The messages name no broker, so they are attributed to the broker that
//! the other lines of their file name.

use std::collections::{BTreeMap, BTreeSet};

use super::events::says;
use super::time::Time;
use crate::input::coordinator::Coordinator;

const THREAD: &str = "[kafka-log-cleaner-thread-";

/// The faults that are still in effect, because the cleaner has not started again since.
#[derive(Clone, Debug, Default)]
pub(crate) struct CleanerFaults {
    pub(crate) is_dead: bool,
    /// Partitions of one coordinator's topic.
    pub(crate) uncleanable: BTreeSet<i32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CleanerEvent {
    Started,
    Died,
    Uncleanable(Coordinator, i32),
}

/// Orders the entries: first by the time in ms, if an entry has one, and then by its number among all entries.
type Position = (Option<i64>, u64);

/// The last occurrence of each event.
#[derive(Default)]
pub(super) struct CleanerLog {
    /// The events of the files that have been read, by their broker.
    by_broker: BTreeMap<(Option<i32>, CleanerEvent), Position>,
    /// The events of the current file, whose broker is not known until its end.
    in_file: BTreeMap<CleanerEvent, Position>,
    /// The number of events so far.
    count: u64,
}

impl CleanerLog {
    pub(super) fn add(&mut self, event: CleanerEvent, time: Option<Time>) {
        self.count += 1;
        self.in_file.insert(event, (time.map(|time| time.ms), self.count));
    }

    /// Attributes the events of the current file to `broker`, which is `None` unless the file names exactly one broker.
    pub(super) fn end_file(&mut self, broker: Option<i32>) {
        for (event, position) in std::mem::take(&mut self.in_file) {
            let last = self.by_broker.entry((broker, event)).or_insert(position);
            *last = position.max(*last);
        }
    }

    /// Returns the faults in effect on any broker, with the uncleanable partitions of the coordinator `of`.
    pub(super) fn faults(&self, of: Coordinator) -> CleanerFaults {
        let starts: Vec<_> =
            self.by_broker.iter().filter(|((_, event), _)| *event == CleanerEvent::Started).collect();
        let mut faults = CleanerFaults::default();
        for (&(broker, event), position) in &self.by_broker {
            // A later start on the same broker ends a fault. An unknown broker may be any broker.
            let may_be_same = |other: Option<i32>| broker.is_none() || other.is_none() || broker == other;
            let has_restarted =
                starts.iter().any(|((other, _), start)| may_be_same(*other) && *start > position);
            if has_restarted {
                continue;
            }
            match event {
                CleanerEvent::Died => faults.is_dead = true,
                CleanerEvent::Uncleanable(topic, partition) if topic == of => {
                    faults.uncleanable.insert(partition);
                }
                _ => {}
            }
        }
        faults
    }
}

impl CleanerEvent {
    pub(super) fn parse(text: &str) -> Option<Self> {
        if !text.contains(THREAD) {
            return None;
        }
        if says(text, THREAD, "Starting") {
            return Some(Self::Started);
        }
        if says(text, THREAD, "Error due to") {
            return Some(Self::Died);
        }
        let (_, rest) = text.split_once("Marking its partition (")?;
        let (name, _) = rest.split_once(") as uncleanable")?;
        let (topic, partition) = name.rsplit_once('-')?;
        let coordinator = Coordinator::ALL.into_iter().find(|of| of.topic() == topic)?;
        Some(Self::Uncleanable(coordinator, partition.parse().ok()?))
    }
}
