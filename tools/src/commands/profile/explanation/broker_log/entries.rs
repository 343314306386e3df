//! Keeps the lines of one broker log that are about loads, faults or a restart. Each becomes an entry with a time,
//! and the entries are put in the order in which the broker wrote them.
//!
//! A line can have two times: one in its text, and one in the JSON or CSV record around it. The first is the broker's,
//! and is preferred. The second may be in another time zone, or be the time at which a log service received the line.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;

use redrive::internals::ColdSort;

use super::events::{self, Event, GroupEvent, Step, Unparsed};
use super::fault_events::FaultEvent;
use super::group_events;
use super::incidents::Incident;
use super::time::{Period, Time};
use super::timeline::{Stamp, Timeline};
use crate::cluster::BROKERS_MAX;
use crate::input::coordinator::Coordinator;

/// The maximum number of events for each coordinator.
pub(super) const EVENTS_MAX: usize = 5_000_000;
/// Phrases that begin a message about a load. One message has at most one of them.
const MESSAGE_STARTS: [&str; 6] = [
    "Finished loading ",
    "Completed loading transaction ",
    "Loading transaction metadata ",
    " as the txn coordinator ",
    "Scheduling loading ",
    "Scheduling unloading ",
];
/// Logging prefixes that only a broker has, besides those of its coordinators.
const BROKER_PREFIXES: [&str; 4] =
    ["[Broker id=", "[BrokerServer id=", "[BrokerLifecycleManager id=", "[KafkaServer id="];
const FETCHER_PREFIX: &str = "[ReplicaFetcherManager on broker ";

/// What a line says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// An early line of a process. Log recovery can take long before a coordinator starts.
    ProcessStart,
    /// A broker begins to apply a change of leaders. The same thread then logs all elections of that change.
    LeaderChange,
    Fault(FaultEvent),
    Incident(Incident),
    /// A coordinator drops a partition, which proves that it was elected for it.
    Unloaded {
        of: Coordinator,
        partition: i32,
    },
    /// Kafka 3.x announces an election of the group coordinator. Unlike the lines about the load, this one does not name
    /// the topic, so it survives a filter on that name.
    GroupElection {
        partition: i32,
    },
    Coordinator {
        of: Coordinator,
        event: Event,
    },
    /// The line with this number is about a load, but has none of the known forms.
    Unparsed {
        of: Coordinator,
        line: u64,
    },
}

/// Where an entry's time comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimeSource {
    Text,
    Record,
    /// The line has no time of its own. It takes the time of an earlier line, if there is one.
    EarlierLine,
}

#[derive(Clone, Debug)]
pub(super) struct LogEntry {
    pub(super) message: Message,
    /// The node that the line names as its source.
    pub(super) node: Option<i32>,
    /// The line's time, with that of the line before it and its sort key.
    pub(super) stamp: Stamp,
    source: TimeSource,
}

/// A file that has been read.
pub(super) struct LogFile {
    /// Oldest first.
    pub(super) entries: Vec<LogEntry>,
    /// The stamp of the last line.
    pub(super) end: Stamp,
    pub(super) period: Option<Period>,
    /// Each node that a line names as its source, with the period of those lines if their text has times.
    pub(super) nodes: BTreeMap<i32, Option<Period>>,
    /// Those of the nodes whose lines show that they are brokers.
    pub(super) brokers: BTreeSet<i32>,
}

/// The entries of the file that is being read.
#[derive(Default)]
pub(super) struct Entries {
    kept: Vec<LogEntry>,
    /// See [`LogFile::nodes`].
    nodes: BTreeMap<i32, Option<Period>>,
    /// See [`LogFile::brokers`].
    brokers: BTreeSet<i32>,
    /// The times in the text of all lines, including those that are not kept.
    text_times: Timeline,
    /// The times of the JSON or CSV records.
    record_times: Timeline,
    /// Whether any entry was in a JSON or CSV record.
    pub(super) is_export: bool,
    /// Whether the entries are the result of a search, whose order means nothing.
    pub(super) is_search_result: bool,
}

impl Entries {
    pub(super) fn count(&self) -> usize {
        self.kept.len()
    }

    /// Adds a line as the broker wrote it. `line` is its number in the file.
    pub(super) fn add_text(&mut self, text: &str, line: u64) -> io::Result<()> {
        let time = Time::of_line(text);
        let stamp = self.text_times.add(time);
        let source = if time.is_some() { TimeSource::Text } else { TimeSource::EarlierLine };
        let node = source_node(text);
        if let Some(id) = node {
            Period::include(self.nodes.entry(id).or_default(), stamp.time);
            if !self.brokers.contains(&id) && is_from_broker(text) {
                self.brokers.insert(id);
            }
        }
        if self.nodes.len() > BROKERS_MAX {
            return Err(io::Error::other(format!("it names more than {BROKERS_MAX} nodes")));
        }
        let mut keep = |message| self.kept.push(LogEntry { message, node, stamp, source });

        if text.contains("kafka:type=kafka.Log4jController")
            || text.contains("] Transition from SHUTDOWN to STARTING")
        {
            keep(Message::ProcessStart);
        }
        if is_leader_change(text) {
            keep(Message::LeaderChange);
        }
        if let Some(event) = FaultEvent::parse(text) {
            keep(Message::Fault(event));
        }
        if let Some(incident) = Incident::parse(text) {
            keep(Message::Incident(incident));
        }
        if let Some([partition]) = events::numbers(text, ["Elected as the group coordinator for partition "])
        {
            keep(Message::GroupElection { partition });
        }
        for of in Coordinator::ALL {
            if let Some(partition) = unloaded_partition(of, text) {
                keep(Message::Unloaded { of, partition });
            }
            let parsed = match of {
                Coordinator::Transaction => events::parse(text),
                Coordinator::Group => group_events::parse(text),
            };
            match parsed {
                Ok(None) => {}
                Ok(Some(event)) if !has_several_messages(text) => {
                    keep(Message::Coordinator { of, event });
                }
                Ok(Some(_)) | Err(Unparsed) => keep(Message::Unparsed { of, line }),
            }
        }
        if self.kept.len() > Coordinator::ALL.len() * EVENTS_MAX { Err(too_many_events()) } else { Ok(()) }
    }

    /// Adds the time of a JSON or CSV record, whose entries start at index `first`. Those without a time of their own
    /// get `time`.
    ///
    /// `is_line` is false if the record seems to wrap other records. Its time is then added to the timeline only if an
    /// entry takes it.
    pub(super) fn add_record_time(&mut self, time: Time, first: usize, is_line: bool) {
        let is_undated = |entry: &LogEntry| entry.source == TimeSource::EarlierLine;
        let entries = &mut self.kept[first..];
        if is_line || entries.iter().any(is_undated) {
            let stamp = self.record_times.add(Some(time));
            for entry in entries.iter_mut().filter(|entry| is_undated(entry)) {
                entry.stamp = stamp;
                entry.source = TimeSource::Record;
            }
        }
    }

    pub(super) fn finish(mut self) -> io::Result<LogFile> {
        self.drop_copies_without_text_time();
        let has_source = |source| self.kept.iter().any(|entry| entry.source == source);
        let uses_record_times = has_source(TimeSource::Record) || self.text_times.last.time.is_none();
        let timeline = if uses_record_times { &self.record_times } else { &self.text_times };
        if uses_record_times {
            // Any times in the text may be in another zone.
            self.nodes.values_mut().for_each(|period| *period = None);
        }
        let is_as_written = timeline.is_oldest_first() && !self.is_search_result;
        if self.is_export || !is_as_written {
            self.check_times(timeline, is_as_written)?;
        }

        // Time also steps back between chunks that are out of order, so only evidence of a changed clock keeps such a
        // file's order.
        let mut end = timeline.last;
        let keeps_order = is_as_written && (timeline.is_sorted() || was_clock_set_back(&self.kept));
        if !keeps_order {
            sort(&mut self.kept, timeline);
            end = timeline.sorted_stamp(timeline.last.order);
        }
        Ok(LogFile {
            entries: self.kept,
            end,
            period: timeline.period,
            nodes: self.nodes,
            brokers: self.brokers,
        })
    }

    /// Fails if an entry about a load has no time.
    fn check_times(&self, timeline: &Timeline, is_as_written: bool) -> io::Result<()> {
        // Lines that are out of order must be sorted by time. And in an export without times,
        // loads that overlap would count as separate, shorter windows. A time taken from the preceding line is valid
        // only if the file is in the order in which the broker wrote it.
        let is_undated = |entry: &LogEntry| {
            let has_own_time = entry.source != TimeSource::EarlierLine;
            let has_valid_earlier_time = entry.stamp.time.is_some() && timeline.is_oldest_first();
            matches!(entry.message, Message::Coordinator { .. }) && !has_own_time && !has_valid_earlier_time
        };
        // The last record of a log that is being written may be cut off before its time.
        let complete = match self.kept.split_last() {
            Some((_, earlier)) if is_as_written && timeline.last.time.is_some() => earlier,
            _ => &self.kept[..],
        };
        if complete.iter().any(is_undated) {
            return Err(io::Error::other(
                "the order of its lines is unknown, because the time of some cannot be parsed; export it with Unix or ISO 8601 times",
            ));
        }

        Ok(())
    }

    /// Drops one copy of a line that a record holds twice: whole, and as a bare message that took the record's time.
    /// The two times may be in different zones, so the copy with the time in its text is the one that is kept.
    fn drop_copies_without_text_time(&mut self) {
        self.kept.dedup_by(|later, earlier| {
            let sources = [earlier.source, later.source];
            let is_copy = later.message == earlier.message
                && later.node == earlier.node
                && sources.contains(&TimeSource::Text)
                && sources.contains(&TimeSource::Record);
            // `dedup_by` always removes `later`, so the copy to keep is moved into `earlier`.
            if is_copy && later.source == TimeSource::Text {
                *earlier = later.clone();
            }
            is_copy
        });
    }
}

/// By default, Kafka writes the first of these messages to `state-change.log`, and the second to `server.log`.
fn is_leader_change(text: &str) -> bool {
    text.contains(" partition(s) to local leaders")
        || events::says(text, FETCHER_PREFIX, "Removed fetcher for partitions")
}

fn unloaded_partition(of: Coordinator, text: &str) -> Option<i32> {
    let (_, rest) =
        text.split_once(of.choose("Unloaded transaction metadata", "Started unloading metadata"))?;
    let (_, rest) = rest.split_once(of.topic())?;
    events::numbers(rest, ["-"]).map(|[partition]| partition)
}

fn sort(entries: &mut [LogEntry], timeline: &Timeline) {
    // The sort is stable and does not reorder lines with the same time. Reversing first puts those oldest first.
    if timeline.is_mostly_newest_first() {
        entries.reverse();
    }
    entries.cold_sort_by_key(|entry| entry.stamp.time.map(|time| time.ms));
    for entry in entries {
        entry.stamp = timeline.sorted_stamp(entry.stamp.time);
    }
}

/// Whether some load ends at an earlier time than its own election.
fn was_clock_set_back(entries: &[LogEntry]) -> bool {
    // The earliest time of each, by node, coordinator, partition and epoch.
    let mut elections = HashMap::new();
    let mut ends = HashMap::new();
    for entry in entries {
        let (&Message::Coordinator { of, event }, Some(time)) = (&entry.message, entry.stamp.time) else {
            continue;
        };
        let (times, partition, epoch) = match event {
            Event::Elected { partition, epoch }
            | Event::Group(GroupEvent { partition, epoch: Some(epoch), step: Step::Scheduled(_) }) => {
                (&mut elections, partition, epoch)
            }
            Event::Completed { partition, epoch }
            | Event::Group(GroupEvent { partition, epoch: Some(epoch), step: Step::Finished { .. } }) => {
                (&mut ends, partition, epoch)
            }
            _ => continue,
        };
        let earliest = times.entry((entry.node, of, partition, epoch)).or_insert(time);
        *earliest = time.min(*earliest);
    }
    ends.iter().any(|(load, end)| elections.get(load).is_some_and(|election| end < election))
}

/// The node id in a logging prefix of a coordinator or a manager of replicas, or in any other of the form `[BrokerServer id=1]`.
fn source_node(text: &str) -> Option<i32> {
    let of_any_class = || {
        let (before, after) = text.split_once(" id=")?;
        let (_, class) = before.rsplit_once('[')?;
        let (id, _) = after.split_once([']', ' '])?;
        id.parse().ok().filter(|_| class.bytes().all(|byte| byte.is_ascii_alphabetic()))
    };
    events::broker(text)
        .or_else(|| group_events::broker(text))
        .or_else(|| {
            events::node_id(text, &[FETCHER_PREFIX, "[ReplicaManager broker=", "[KafkaRaftServer nodeId="])
        })
        .or_else(of_any_class)
}

fn is_from_broker(text: &str) -> bool {
    let is_from_coordinator = events::broker(text).is_some() || group_events::broker(text).is_some();
    is_from_coordinator || BROKER_PREFIXES.iter().any(|prefix| text.contains(prefix))
}

/// Whether an export in an unknown format has joined several messages into one line. Reading only the first message
/// would make a load seem shorter than it was.
fn has_several_messages(text: &str) -> bool {
    MESSAGE_STARTS.iter().flat_map(|start| text.matches(start)).nth(1).is_some()
}

pub(super) fn too_many_events() -> io::Error {
    io::Error::other(format!("more than {EVENTS_MAX} lines about loads, so pass a shorter period"))
}
