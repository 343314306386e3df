//! Keeps the lines of one broker log that are about loads, the cleaner or a restart. Each becomes an entry with a time,
//! and the entries are put in the order in which the broker wrote them.
//!
//! A line can have two times: one in its text, and one in the JSON or CSV record around it. The first is the broker's,
//! and is preferred. The second may be in another time zone, or be the time at which a log service received the line.

use std::io;

use redrive::internals::ColdSort;

use super::cleaner::CleanerEvent;
use super::events::{self, Event, Unparsed};
use super::group_events;
use super::time::Time;
use super::timeline::{Stamp, Timeline};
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

/// What a line says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// The first line of a process. Log recovery can take long before a coordinator starts.
    ProcessStart,
    /// The end of a shutdown. After an error, the coordinators may not have logged theirs.
    ProcessEnd,
    Cleaner(CleanerEvent),
    Coordinator {
        of: Coordinator,
        broker: Option<i32>,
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

#[derive(Clone, Copy, Debug)]
pub(super) struct LogEntry {
    pub(super) message: Message,
    /// The line's time, with that of the line before it and its sort key.
    pub(super) stamp: Stamp,
    source: TimeSource,
}

/// The entries of the file that is being read.
#[derive(Default)]
pub(super) struct Entries {
    kept: Vec<LogEntry>,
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
        let mut keep = |message| self.kept.push(LogEntry { message, stamp, source });

        if text.contains("kafka:type=kafka.Log4jController") {
            keep(Message::ProcessStart);
        }
        if text.contains("] shut down completed") {
            keep(Message::ProcessEnd);
        }
        if let Some(event) = CleanerEvent::parse(text) {
            keep(Message::Cleaner(event));
        }
        for of in Coordinator::ALL {
            let parsed = match of {
                Coordinator::Transaction => events::parse(text),
                Coordinator::Group => group_events::parse(text),
            };
            match parsed {
                Ok(None) => {}
                Ok(Some(event)) if !has_several_messages(text) => {
                    let broker = of.choose(events::broker(text), group_events::broker(text));
                    keep(Message::Coordinator { of, broker, event });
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

    /// Returns the entries, oldest first, and the stamp of the file's end.
    pub(super) fn finish(mut self) -> io::Result<(Vec<LogEntry>, Stamp)> {
        self.drop_copies_without_text_time();
        let has_source = |source| self.kept.iter().any(|entry| entry.source == source);
        let uses_record_times = has_source(TimeSource::Record) || self.text_times.last.time.is_none();
        let timeline = if uses_record_times { &self.record_times } else { &self.text_times };
        let is_in_order = timeline.is_oldest_first() && !self.is_search_result;
        if is_in_order && !self.is_export {
            return Ok((self.kept, timeline.last));
        }

        // Each entry now needs a time. Lines that are out of order must be sorted by it. And in an export without times,
        // loads that overlap would count as separate, shorter windows. A time taken from the preceding line is valid
        // only if the file is in the order in which the broker wrote it.
        let is_undated = |entry: &LogEntry| {
            let has_own_time = entry.source != TimeSource::EarlierLine;
            let has_valid_earlier_time = entry.stamp.time.is_some() && timeline.is_oldest_first();
            matches!(entry.message, Message::Coordinator { .. }) && !has_own_time && !has_valid_earlier_time
        };
        // The last record of a log that is being written may be cut off before its time.
        let complete = match self.kept.split_last() {
            Some((_, earlier)) if is_in_order && timeline.last.time.is_some() => earlier,
            _ => &self.kept[..],
        };
        if complete.iter().any(is_undated) {
            return Err(io::Error::other(
                "the order of its lines is unknown, because the time of some cannot be parsed; export it with Unix or ISO 8601 times",
            ));
        }

        if is_in_order {
            return Ok((self.kept, timeline.last));
        }

        // The sort is stable and does not reorder lines with the same time. Reversing first puts those oldest first.
        if timeline.is_mostly_newest_first() {
            self.kept.reverse();
        }
        self.kept.cold_sort_by_key(|entry| entry.stamp.time.map(|time| time.ms));
        for entry in &mut self.kept {
            entry.stamp = timeline.sorted_stamp(entry.stamp.time);
        }
        Ok((self.kept, timeline.sorted_stamp(timeline.last.order)))
    }

    /// Drops one copy of a line that a record holds twice: whole, and as a bare message that took the record's time.
    /// The two times may be in different zones, so the copy with the time in its text is the one that is kept.
    fn drop_copies_without_text_time(&mut self) {
        self.kept.dedup_by(|later, earlier| {
            let sources = [earlier.source, later.source];
            let is_copy = later.message == earlier.message
                && sources.contains(&TimeSource::Text)
                && sources.contains(&TimeSource::Record);
            // `dedup_by` always removes `later`, so the copy to keep is moved into `earlier`.
            if is_copy && later.source == TimeSource::Text {
                *earlier = *later;
            }
            is_copy
        });
    }
}

/// Whether an export in an unknown format has joined several messages into one line. Reading only the first message
/// would make a load seem shorter than it was.
fn has_several_messages(text: &str) -> bool {
    MESSAGE_STARTS.iter().flat_map(|start| text.matches(start)).nth(1).is_some()
}

pub(super) fn too_many_events() -> io::Error {
    io::Error::other(format!("more than {EVENTS_MAX} lines about loads, so pass a shorter period"))
}
