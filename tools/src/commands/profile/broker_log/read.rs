//! Collects the events of several files, which may be in any order and may overlap.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::events::{self, Event, Unparsed};
use super::lines::{self, Time};
use super::loads::{Timed, loads};
use super::windows::{Window, windows};
use crate::failure::Failure;
use crate::input::load::shown_path;

const EVENTS_MAX: usize = 5_000_000;

/// The result of reading broker logs.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BrokerLog {
    #[serde(skip)]
    pub(crate) is_given: bool,
    /// By start time.
    #[serde(rename = "observedWindows")]
    pub(crate) windows: Vec<Window>,
    /// The lines about a load that could not be parsed.
    pub(crate) unparsed_lines: u64,
    /// The file and line number of the first.
    pub(crate) first_unparsed_line: Option<String>,
}

/// The latest time in a file up to an entry. It keeps the file's order even if the clock steps back.
type Order = Option<Time>;

#[derive(Default)]
struct Reader {
    log: BrokerLog,
    events: BTreeMap<Option<i32>, Vec<(Order, Timed)>>,
    /// Kafka writes the same lines to `server.log` and to standard output.
    seen: HashSet<(Option<i32>, Time, Event)>,
    count: usize,
    /// The last time in the files that have no event, and so name no broker.
    quiet_end: Option<Time>,
}

pub(crate) fn read(paths: &[PathBuf]) -> Result<BrokerLog, Failure> {
    let mut reader = Reader::default();
    for path in paths {
        reader.read(path).map_err(|error| {
            Failure::Input(format!(
                "cannot read {}: {error}; --broker-log takes a broker's server.log, as text or gzip",
                path.display()
            ))
        })?;
        tracing::debug!(?path, events = reader.count, "read a broker log");
    }
    let (mut log, is_one_broker) = (reader.log, reader.events.len() == 1);
    for (broker, mut events) in reader.events {
        events.extend(
            reader.quiet_end.filter(|_| is_one_broker).map(|end| (Some(end), (Some(end), Event::End))),
        );
        events.sort_by_key(|(order, _)| order.map(|time| time.ms));
        let events: Vec<_> = events.into_iter().map(|(_, event)| event).collect();
        log.windows.extend(windows(broker, loads(&events)));
    }
    log.windows.sort_by_key(|window| window.start_ms);
    Ok(BrokerLog { is_given: !paths.is_empty(), ..log })
}

impl Reader {
    fn read(&mut self, path: &Path) -> io::Result<()> {
        let (mut time, mut order, mut before_start, mut brokers) = (None, None, None, BTreeSet::new());
        lines::each_entry(&mut lines::open(path)?, |text, line| {
            // An entry without a time continues the previous one.
            let previous = time;
            time = lines::time(text).or(time);
            order = time.max(order);
            // This is the first line of a process, and log recovery can take long before the coordinator starts.
            if text.contains("kafka:type=kafka.Log4jController") {
                before_start = Some(previous);
            }
            match events::parse(text) {
                Ok(None) => {}
                Ok(Some(event)) => {
                    let broker = events::broker(text);
                    let at = if event == Event::Restarted {
                        before_start.take().unwrap_or(previous)
                    } else {
                        time
                    };
                    brokers.insert(broker);
                    self.add(broker, order, (at, event))?;
                }
                Err(Unparsed) => {
                    self.log.unparsed_lines += 1;
                    self.log
                        .first_unparsed_line
                        .get_or_insert_with(|| format!("{}:{line}", shown_path(path)));
                }
            }
            Ok(())
        })?;
        if brokers.is_empty() {
            self.quiet_end = self.quiet_end.max(time);
        }
        brokers.into_iter().try_for_each(|broker| self.add(broker, order, (time, Event::End)))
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
