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

use redrive::types::TopicPartition;

use super::events::says;
use super::time::Time;
use crate::input::coordinator::Coordinator;
use crate::output::text::cut;

const THREAD: &str = "[kafka-log-cleaner-thread-";
/// The number of uncleanable partitions that a sentence names.
const NAMED_MAX: usize = 5;
/// Kafka's limit for the length of a topic's name.
const TOPIC_BYTES_MAX: usize = 249;

/// The faults that are still in effect, because the cleaner has not started again since.
#[derive(Clone, Debug, Default)]
pub(crate) struct CleanerFaults {
    pub(crate) is_dead: bool,
    /// Partitions of any topic.
    uncleanable: BTreeSet<TopicPartition>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CleanerEvent {
    Started,
    Died,
    Uncleanable(Box<TopicPartition>),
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

impl CleanerFaults {
    /// The uncleanable partitions of a coordinator's topic.
    pub(crate) fn uncleanable_of(&self, of: Coordinator) -> BTreeSet<i32> {
        self.uncleanable.iter().filter(|name| name.topic == of.topic()).map(|name| name.partition).collect()
    }

    /// A sentence for each kind of fault.
    pub(crate) fn sentences(&self) -> Vec<String> {
        let mut sentences = Vec::new();
        if self.is_dead {
            sentences.push(
                "A log cleaner thread has died, so compacted topics grow until that broker restarts."
                    .to_owned(),
            );
        }
        let named = self.uncleanable.iter().take(NAMED_MAX);
        let mut names: Vec<_> = named.map(|name| cut(&name.to_string(), 300)).collect();
        if let more @ 1.. = self.uncleanable.len() - names.len() {
            names.push(format!("and {more} more"));
        }
        if !names.is_empty() {
            sentences.push(format!(
                "The log cleaner has marked {} as uncleanable until that broker restarts; redrive verify shows any damage.",
                names.join(", ")
            ));
        }
        sentences
    }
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

    /// Returns the faults in effect on any broker.
    pub(super) fn faults(&self) -> CleanerFaults {
        let starts: Vec<_> =
            self.by_broker.iter().filter(|((_, event), _)| *event == CleanerEvent::Started).collect();
        let mut faults = CleanerFaults::default();
        for ((broker, event), position) in &self.by_broker {
            // A later start on the same broker ends a fault. An unknown broker may be any broker.
            let may_be_same = |other: Option<i32>| broker.is_none() || other.is_none() || *broker == other;
            let has_restarted =
                starts.iter().any(|((other, _), start)| may_be_same(*other) && *start > position);
            if has_restarted {
                continue;
            }
            match event {
                CleanerEvent::Died => faults.is_dead = true,
                CleanerEvent::Uncleanable(partition) => {
                    faults.uncleanable.insert(TopicPartition::clone(partition));
                }
                CleanerEvent::Started => {}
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
        let (topic, partition) = name.rsplit_once('-').filter(|(topic, _)| topic.len() <= TOPIC_BYTES_MAX)?;
        Some(Self::Uncleanable(Box::new(TopicPartition::new(topic, partition.parse().ok()?))))
    }
}
