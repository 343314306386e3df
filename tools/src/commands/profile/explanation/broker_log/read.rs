//! Collects the events of several files, which may be in any order and may overlap.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::{Path, PathBuf};
use std::{io, mem};

use redrive::internals::ColdSort;
use serde::Serialize;

use super::cleaner::{CleanerFaults, CleanerLog};
use super::early_answers::{self, EarlyAnswers};
use super::events::{self, Event, GroupEvent, Step, Unparsed};
use super::lines::{self, Time};
use super::loads::{Timed, loads};
use super::windows::{Window, windows};
use super::{group_events, group_loads};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::load::shown_path;
use crate::load_model::Loader;

const EVENTS_MAX: usize = 5_000_000;

/// What the broker logs say about one coordinator.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BrokerLog {
    #[serde(skip)]
    pub(crate) is_given: bool,
    /// By start time.
    #[serde(rename = "observedWindows")]
    pub(crate) windows: Vec<Window>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) early_answers: Vec<EarlyAnswers>,
    /// The lines about a load that could not be parsed.
    pub(crate) unparsed_lines: u64,
    /// The file and line number of the first.
    pub(crate) first_unparsed_line: Option<String>,
    /// The time of each broker's last line, in the log's own time zone.
    #[serde(skip)]
    pub(crate) last_line_ms: BTreeMap<Option<i32>, i64>,
    /// The code of the group coordinator's last load.
    #[serde(skip)]
    pub(crate) loader: Option<Loader>,
    #[serde(skip)]
    pub(crate) cleaner: CleanerFaults,
}

/// The latest time in a file up to an entry. It keeps the file's order even if the clock steps back.
type Order = Option<Time>;

/// Collects the events of one coordinator.
#[derive(Default)]
struct Reader {
    coordinator: Coordinator,
    log: BrokerLog,
    events: BTreeMap<Option<i32>, Vec<(Order, Timed)>>,
    /// Kafka writes the same lines to `server.log` and to standard output.
    seen: HashSet<(Option<i32>, Time, Event)>,
    count: usize,
    /// The last time in the files that have no event, and so name no broker.
    quiet_end: Option<Time>,
    /// The brokers that the current file names.
    brokers: BTreeSet<Option<i32>>,
    /// The time of the entry before the first line of a process, until the coordinator has started.
    before_start: Option<Option<Time>>,
}

/// Returns the result for each of [`Coordinator::ALL`].
pub(crate) fn read(paths: &[PathBuf]) -> Result<[BrokerLog; 2], Failure> {
    let mut readers = Coordinator::ALL.map(|coordinator| Reader { coordinator, ..Reader::default() });
    let mut cleaner = CleanerLog::default();
    for path in paths {
        read_file(path, &mut readers, &mut cleaner).map_err(|error| {
            Failure::Input(format!(
                "cannot read {}: {error}; --broker-log takes a broker's server.log, as text or gzip",
                path.display()
            ))
        })?;
        tracing::debug!(?path, events = readers[0].count + readers[1].count, "read a broker log");
    }
    Ok(readers.map(|reader| {
        let cleaner = cleaner.faults(reader.coordinator);
        BrokerLog { is_given: !paths.is_empty(), cleaner, ..reader.finish() }
    }))
}

fn read_file(path: &Path, readers: &mut [Reader], cleaner: &mut CleanerLog) -> io::Result<()> {
    let (mut time, mut order) = (None, None);
    lines::each_entry(&mut lines::open(path)?, |text, line| {
        // An entry without a time continues the previous one.
        let previous = time;
        time = lines::time(text).or(time);
        order = time.max(order);
        cleaner.add(text, order);
        // This is the first line of a process, and log recovery can take long before the coordinator starts.
        let is_first = text.contains("kafka:type=kafka.Log4jController");
        for reader in &mut *readers {
            if is_first {
                reader.before_start = Some(previous);
            }
            let of = reader.coordinator;
            match of.choose::<fn(&str) -> _>(events::parse, group_events::parse)(text) {
                Ok(None) => {}
                Ok(Some(event)) => {
                    let broker = of.choose(events::broker(text), group_events::broker(text));
                    let at = if event == Event::Restarted {
                        reader.before_start.take().unwrap_or(previous)
                    } else {
                        time
                    };
                    reader.brokers.insert(broker);
                    reader.add(broker, order, (at, event))?;
                }
                Err(Unparsed) => {
                    reader.log.unparsed_lines += 1;
                    reader
                        .log
                        .first_unparsed_line
                        .get_or_insert_with(|| format!("{}:{line}", shown_path(path)));
                }
            }
        }
        Ok(())
    })?;
    let brokers: BTreeSet<_> = readers.iter().flat_map(|reader| &reader.brokers).flatten().collect();
    cleaner.end_file(brokers.first().filter(|_| brokers.len() == 1).map(|broker| **broker));
    readers.iter_mut().try_for_each(|reader| reader.end_file(order, time))
}

impl Reader {
    fn end_file(&mut self, order: Order, time: Option<Time>) -> io::Result<()> {
        // The file ends during the startup of a new process, so the old one is no longer loading.
        if let Some(at) = self.before_start.take() {
            self.brokers
                .clone()
                .into_iter()
                .try_for_each(|broker| self.add(broker, order, (at, Event::Restarted)))?;
        }
        if self.brokers.is_empty() {
            self.quiet_end = self.quiet_end.max(time);
        }
        mem::take(&mut self.brokers)
            .into_iter()
            .try_for_each(|broker| self.add(broker, order, (time, Event::End)))
    }

    fn finish(self) -> BrokerLog {
        let (mut log, is_one_broker) = (self.log, self.events.len() == 1);
        for (broker, mut events) in self.events {
            events.extend(
                self.quiet_end.filter(|_| is_one_broker).map(|end| (Some(end), (Some(end), Event::End))),
            );
            events.cold_sort_by_key(|(order, _)| order.map(|time| time.ms));
            let events: Vec<_> = events.into_iter().map(|(_, event)| event).collect();
            let loader = events.iter().rev().find_map(|(_, event)| match event {
                Event::Group(GroupEvent {
                    step: Step::Scheduled(loader) | Step::Finished { loader, .. },
                    ..
                }) => Some(*loader),
                _ => None,
            });
            log.loader = loader.or(log.loader);
            log.last_line_ms.extend(events.iter().rev().find_map(|(time, _)| Some((broker, (*time)?.ms))));
            log.early_answers.extend(early_answers::find(broker, &events));
            let loads = self.coordinator.choose::<fn(&[Timed]) -> _>(loads, group_loads::loads)(&events);
            log.windows.extend(windows(self.coordinator, broker, loads));
        }
        log.windows.cold_sort_by_key(|window| window.start_ms);
        log
    }

    fn add(&mut self, broker: Option<i32>, order: Order, (time, event): Timed) -> io::Result<()> {
        if time.is_none_or(|time| self.seen.insert((broker, time, event))) {
            self.events.entry(broker).or_default().push((order, (time, event)));
            self.count += 1;
        }
        match self.count {
            ..=EVENTS_MAX => Ok(()),
            _ => Err(io::Error::other(format!(
                "more than {EVENTS_MAX} lines about loads, so pass a shorter period"
            ))),
        }
    }
}
