//! Reads the files of `--broker-log`, which may be in any order and may overlap. It collects each broker's events, and
//! turns them into windows: the periods in which that broker was loading a coordinator's partitions.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::{io, mem};

use redrive::internals::ColdSort;
use serde::Serialize;

use super::cleaner::{CleanerFaults, CleanerLog};
use super::csv::CsvReader;
use super::early_answers::{self, EarlyAnswers};
use super::entries::{EVENTS_MAX, LogEntry, Message, too_many_events};
use super::events::{Event, GroupEvent, Step};
use super::json::JsonReader;
use super::loads::{LoggedLine, Timed, loads};
use super::pages::Pages;
use super::records::Records;
use super::time::Time;
use super::timeline::Stamp;
use super::windows::{Window, windows};
use super::{group_loads, lines, ties};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::load::shown_path;
use crate::load_model::Loader;

/// What the broker logs say about one coordinator.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BrokerLog {
    /// Whether `--broker-log` named any file.
    #[serde(skip)]
    pub(crate) is_given: bool,
    /// By start time.
    #[serde(rename = "observedWindows")]
    pub(crate) windows: Vec<Window>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) early_answers: Vec<EarlyAnswers>,
    /// The number of lines about a load that could not be parsed.
    pub(crate) unparsed_lines: u64,
    /// The file and line number of the first unparsed line.
    pub(crate) first_unparsed_line: Option<String>,
    /// The time of each broker's last line, in the log's own time zone. A broker that has exited has none.
    #[serde(skip)]
    pub(crate) last_line_ms: BTreeMap<Option<i32>, i64>,
    /// The version of Kafka's loader that ran the group coordinator's last load.
    #[serde(skip)]
    pub(crate) loader: Option<Loader>,
    #[serde(skip)]
    pub(crate) cleaner: CleanerFaults,
}

/// An entry's sort key: the latest time in its file up to that entry. Unlike the entry's own time, it never decreases,
/// so sorting keeps the file's order even if the clock steps back.
type Order = Option<Time>;

/// Collects the events of one coordinator.
#[derive(Default)]
struct Reader {
    coordinator: Coordinator,
    log: BrokerLog,
    /// The events of each broker. The key is `None` for lines that name no broker.
    events: BTreeMap<Option<i32>, Vec<(Order, Timed)>>,
    /// The events so far, to drop duplicates. Kafka writes the same lines to `server.log` and to standard output.
    seen: HashSet<(Option<i32>, Time, Event)>,
    /// The number of events of all brokers.
    count: usize,
    /// The last time in the files that have no event, and so name no broker.
    quiet_end: Option<Time>,
    /// The brokers that the current file names.
    brokers: BTreeSet<Option<i32>>,
    /// The last line of the previous process. It is set from the first line of a new process until that process starts
    /// its coordinator.
    before_start: Option<LoggedLine>,
    /// Whether the current file has had the end of a shutdown since its last event.
    has_exited: bool,
    /// For each file that ends with a completed shutdown, its brokers and the time of its last line in ms.
    exits: BTreeSet<(Option<i32>, i64)>,
}

/// Reads the files, and returns what they say about each of [`Coordinator::ALL`].
pub(crate) fn read(paths: &[PathBuf]) -> Result<[BrokerLog; 2], Failure> {
    let mut readers = Coordinator::ALL.map(|coordinator| Reader { coordinator, ..Reader::default() });
    let mut cleaner = CleanerLog::default();
    let mut pages = Pages::default();
    for path in paths {
        read_file(path, &mut readers, &mut cleaner, &mut pages).map_err(|error| {
            Failure::Input(format!(
                "cannot read {}: {error}; --broker-log takes a broker's server.log, as text, JSON or CSV, or one of those in gzip",
                path.display()
            ))
        })?;
        tracing::debug!(?path, events = readers[0].count + readers[1].count, "read a broker log");
    }
    if let Some(shortfall) = pages.shortfall() {
        return Err(Failure::Input(format!(
            "the export of the broker log is only partial, because {shortfall}; export all pages, or a shorter period"
        )));
    }

    Ok(readers.map(|reader| {
        let cleaner = cleaner.faults(reader.coordinator);
        BrokerLog { is_given: !paths.is_empty(), cleaner, ..reader.finish() }
    }))
}

/// Returns the entries of a file of text, JSON or CSV, oldest first, and the stamp of its end.
fn read_entries(path: &Path, pages: &mut Pages) -> io::Result<(Vec<LogEntry>, Stamp)> {
    let mut records = Records::new(pages);
    let outer_depth = 0;
    let mut json = JsonReader::new(outer_depth);
    let mut csv: Option<CsvReader> = None;
    lines::each_line(&mut lines::open(path)?, |line| {
        let is_first = records.line == 0;
        records.line = line.number;
        if is_first && let Some(reader) = CsvReader::of_header(line.text) {
            csv = Some(reader);
            return Ok(());
        }
        match &mut csv {
            Some(csv) => csv.read(line, &mut records),
            None => json.read(line, &mut records),
        }
    })?;

    if records.is_in_search_result() {
        return Err(io::Error::other("its JSON cannot be parsed, because it ends early; export it again"));
    }
    records.end_to(0);
    records.entries.finish()
}

fn read_file(
    path: &Path,
    readers: &mut [Reader],
    cleaner: &mut CleanerLog,
    pages: &mut Pages,
) -> io::Result<()> {
    let (entries, end) = read_entries(path, pages)?;
    pages.end_file();
    for LogEntry { message, stamp, .. } in entries {
        if let Message::Cleaner(event) = message {
            cleaner.add(event, stamp.order);
        }
        readers.iter_mut().try_for_each(|reader| reader.add_message(message, stamp, path))?;
    }

    // The cleaner's messages name no broker. They are attributed to one only if the file names no other.
    let brokers: BTreeSet<_> = readers.iter().flat_map(|reader| &reader.brokers).flatten().collect();
    let only_broker = if brokers.len() == 1 { brokers.first().map(|broker| **broker) } else { None };
    cleaner.end_file(only_broker);
    readers.iter_mut().try_for_each(|reader| reader.end_file(end.order, end.time))
}

impl Reader {
    /// Takes in a message of the file `path`, if it concerns this coordinator.
    fn add_message(&mut self, message: Message, stamp: Stamp, path: &Path) -> io::Result<()> {
        match message {
            Message::ProcessStart => self.before_start = Some(LoggedLine { time: stamp.previous }),
            Message::ProcessEnd => self.has_exited = true,
            Message::Coordinator { of, broker, event } if of == self.coordinator => {
                self.has_exited = false;

                // A restart gets the time of the previous process's last line, because that process's loads ended then.
                let time = match event {
                    Event::Restarted => self.before_start.take().map_or(stamp.previous, |line| line.time),
                    _ => stamp.time,
                };
                self.brokers.insert(broker);
                self.add(broker, stamp.order, (time, event))?;
            }
            Message::Unparsed { of, line } if of == self.coordinator => {
                self.log.unparsed_lines += 1;
                self.log.first_unparsed_line.get_or_insert_with(|| format!("{}:{line}", shown_path(path)));
            }
            _ => {}
        }
        Ok(())
    }

    /// Records the end of a file. `order` and `time` are those of its last line.
    fn end_file(&mut self, order: Order, time: Option<Time>) -> io::Result<()> {
        // If the file ends during the startup of a new process, the old process is no longer loading.
        if let Some(last_line) = self.before_start.take() {
            for broker in self.brokers.clone() {
                self.add(broker, order, (last_line.time, Event::Restarted))?;
            }
        }

        let has_exited = mem::take(&mut self.has_exited);
        if has_exited && let Some(time) = time {
            self.exits.extend(self.brokers.iter().map(|broker| (*broker, time.ms)));
        }
        if self.brokers.is_empty() {
            self.quiet_end = self.quiet_end.max(time);
        }
        for broker in mem::take(&mut self.brokers) {
            self.add(broker, order, (time, Event::End))?;
        }
        Ok(())
    }

    fn finish(self) -> BrokerLog {
        let mut log = self.log;
        let is_one_broker = self.events.len() == 1;
        for (broker, mut events) in self.events {
            // A file without events can be attributed only if there is a single broker. It then extends that broker's
            // log.
            if is_one_broker && let Some(end) = self.quiet_end {
                let timed = (Some(end), Event::End);
                events.push((Some(end), timed));
            }
            events.cold_sort_by_key(|(order, _)| order.map(|time| time.ms));
            let mut events: Vec<_> = events.into_iter().map(|(_, event)| event).collect();
            ties::restore_order(&mut events);

            log.loader = last_group_loader(&events).or(log.loader);
            if let Some(last_line) = events.iter().rev().find_map(|(time, _)| *time)
                && !self.exits.contains(&(broker, last_line.ms))
            {
                log.last_line_ms.insert(broker, last_line.ms);
            }
            log.early_answers.extend(early_answers::find(broker, &events));

            let loads = match self.coordinator {
                Coordinator::Transaction => loads(&events),
                Coordinator::Group => group_loads::loads(&events),
            };
            log.windows.extend(windows(self.coordinator, broker, loads));
        }
        log.windows.cold_sort_by_key(|window| window.start_ms);
        log
    }

    /// Adds an event, unless it is a duplicate. An event without a time is always added.
    fn add(&mut self, broker: Option<i32>, order: Order, (time, event): Timed) -> io::Result<()> {
        let is_new = match time {
            Some(time) => self.seen.insert((broker, time, event)),
            None => true,
        };
        if is_new {
            self.events.entry(broker).or_default().push((order, (time, event)));
            self.count += 1;
        }
        if self.count > EVENTS_MAX { Err(too_many_events()) } else { Ok(()) }
    }
}

/// The version of Kafka's loader in the last event that shows one. Only the group coordinator's events do.
fn last_group_loader(events: &[Timed]) -> Option<Loader> {
    events.iter().rev().find_map(|(_, event)| match event {
        Event::Group(GroupEvent {
            step: Step::Scheduled(loader) | Step::Finished { loader, .. }, ..
        }) => Some(*loader),
        _ => None,
    })
}
