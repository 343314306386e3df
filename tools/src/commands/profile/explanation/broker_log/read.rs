//! Reads the files of `--broker-log`, which may be in any order and may overlap. It collects each broker's events, and
//! turns them into windows: the periods in which that broker was loading a coordinator's partitions.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use redrive::internals::ColdSort;
use serde::Serialize;

use super::coverage::{BrokerEvidence, Gap, LogCoverage};
use super::csv::CsvReader;
use super::early_answers::{self, EarlyAnswers};
use super::entries::{EVENTS_MAX, LogEntry, LogFile, Message, too_many_events};
use super::events::{Event, GroupEvent, Step};
use super::fault_events::FaultEvent;
use super::fault_log::FaultLog;
use super::faults::{Fault, Faults};
use super::incidents::{BrokerHistory, Fencing, LoggedIncident, OutOfMemory};
use super::json::JsonReader;
use super::loads::{Timed, loads};
use super::pages::Pages;
use super::records::Records;
use super::time::{Period, Time};
use super::windows::{Window, windows};
use super::{group_loads, lines, ties};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::load::shown_path;
use crate::load_model::Loader;

/// A broker log is recognized within this many bytes.
const RECOGNITION_BYTES: u64 = 64 << 10;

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
    #[serde(rename = "brokerLogCoverage")]
    pub(crate) coverage: LogCoverage,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) out_of_memory: Vec<OutOfMemory>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) fencings: BTreeSet<Fencing>,
    /// The version of Kafka's loader that ran the group coordinator's last load.
    #[serde(skip)]
    pub(crate) loader: Option<Loader>,
    /// These are the same for both coordinators.
    #[serde(skip)]
    pub(crate) faults: Faults,
}

/// An entry's sort key: the latest time in its file up to that entry. Unlike the entry's own time, it never decreases,
/// so sorting keeps the file's order even if the clock steps back.
type Order = Option<Time>;

/// What the files have of one node.
#[derive(Default)]
struct NodeLog {
    /// The events of each of [`Coordinator::ALL`].
    events: [Vec<(Order, Timed)>; 2],
    /// The time of each coordinator's first startup.
    startup_ms: [Option<i64>; 2],
    /// The time and the partition of each coordinator's unloads.
    unloads: [Vec<(i64, i32)>; 2],
    /// The times of the elections of both coordinators.
    elections_ms: BTreeSet<i64>,
    /// The time of the first [`Message::LeaderChange`].
    leader_change_ms: Option<i64>,
    /// The partitions of each [`Message::GroupElection`].
    group_elections: BTreeSet<i32>,
    /// The period of the node's lines in each file.
    files: Vec<Period>,
    /// Whether any line shows that the node is a broker, and not only a controller.
    is_broker: bool,
}

/// Collects the entries of all files.
#[derive(Default)]
struct Reader {
    logs: [BrokerLog; 2],
    /// The key is `None` for lines whose node is unknown.
    nodes: BTreeMap<Option<i32>, NodeLog>,
    /// The events so far, to drop duplicates. Kafka writes the same lines to `server.log` and to standard output.
    seen: HashSet<(Option<i32>, Coordinator, Time, Event)>,
    /// The number of events of each coordinator.
    counts: [usize; 2],
    incidents: BTreeSet<LoggedIncident>,
    faults: FaultLog,
    pages: Pages,
}

/// Whether a path that was given as `LOG_DIR` is a broker log: a pipe, or text with dated lines.
pub(crate) fn is_broker_log(path: &Path) -> bool {
    if path == Path::new("-") || path.metadata().is_ok_and(|found| found.file_type().is_fifo()) {
        return true;
    }
    if !path.is_file() || path.extension().is_some_and(|extension| extension == "properties") {
        return false;
    }
    let mut start = Vec::new();
    let read = lines::open(path).and_then(|input| input.take(RECOGNITION_BYTES).read_to_end(&mut start));
    let is_logged = |line: &str| {
        !line.starts_with('#') && (Time::of_line(line).is_some() || line.contains("Finished loading"))
    };
    // A rotation leaves an empty file. The name of a segment starts with a digit.
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if start.is_empty() {
        return read.is_ok() && name.contains(".log") && name.starts_with(char::is_alphabetic);
    }
    // Every segment and tar archive has zero bytes.
    read.is_ok() && !start.contains(&0) && String::from_utf8_lossy(&start).lines().any(is_logged)
}

/// Reads the files, and returns what they say about each of [`Coordinator::ALL`].
pub(crate) fn read(paths: &[PathBuf]) -> Result<[BrokerLog; 2], Failure> {
    let mut reader = Reader::default();
    for path in paths {
        reader.read_file(path).map_err(|error| {
            let formats = "as text, JSON or CSV, or one of those in gzip";
            let path = path.display();
            Failure::Input(format!(
                "cannot read {path}: {error}; --broker-log takes a broker's server.log, {formats}"
            ))
        })?;
        tracing::debug!(?path, events = reader.counts.iter().sum::<usize>(), "read a broker log");
    }
    Ok(reader.finish().map(|log| BrokerLog { is_given: !paths.is_empty(), ..log }))
}

/// Reads a file of text, JSON or CSV.
fn read_entries(path: &Path, pages: &mut Pages) -> io::Result<LogFile> {
    let mut records = Records::new(pages);
    let outer_depth = 0;
    let mut json = JsonReader::new(outer_depth);
    let mut csv: Option<CsvReader> = None;
    lines::each_line(&mut lines::open(path)?, |line| {
        refuse_pasted(line)?;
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

/// Refuses a coordinator's line whose words are separated by no-break spaces. Skipping it could leave a load without its end.
fn refuse_pasted(line: lines::Line<'_>) -> io::Result<()> {
    let is_pasted = line.text.chars().find(|c| c.is_whitespace()).is_some_and(|space| !space.is_ascii());
    if is_pasted && ["oordinator", "Manager"].iter().any(|name| line.text.contains(name)) {
        let number = line.number;
        return Err(io::Error::other(format!(
            "line {number} has no-break spaces, as pasted text does; replace them, or pass the broker's own file"
        )));
    }
    Ok(())
}

/// Drops each start of an unnamed process after which a coordinator continues without a startup. That line is from
/// another process.
fn drop_foreign_starts(entries: &mut Vec<LogEntry>) {
    let mut coordinator_continues = false;
    entries.reverse();
    entries.retain(|entry| {
        if let Message::Coordinator { event, .. } = entry.message {
            coordinator_continues = event != Event::Restarted;
        }
        !(entry.message == Message::ProcessStart && entry.node.is_none() && coordinator_continues)
    });
    entries.reverse();
}

impl Reader {
    fn read_file(&mut self, path: &Path) -> io::Result<()> {
        let LogFile { mut entries, end, period, nodes, brokers } = read_entries(path, &mut self.pages)?;
        self.pages.end_file();
        drop_foreign_starts(&mut entries);
        for id in &brokers {
            self.nodes.entry(Some(*id)).or_default().is_broker = true;
        }

        // Many lines name no node. They are attributed to one only if the file names no other.
        let is_shared = nodes.len() > 1;
        let only_node = nodes.keys().next().copied().filter(|_| !is_shared);
        for mut entry in entries {
            entry.node = entry.node.or(only_node);
            if is_shared {
                entry.stamp.previous = None;
            }
            let is_of_any_process =
                is_shared && entry.message == Message::ProcessStart && entry.node.is_none();
            if !is_of_any_process {
                self.add_entry(entry, path)?;
            }
        }
        self.faults.end_file(path, brokers, nodes.keys().copied().collect());

        if !is_shared {
            return self.end_file(only_node, period, end.order, end.time);
        }
        // The logs that were joined may end at different times.
        for (id, own_period) in nodes {
            let period = own_period.or(period);
            let last_line = period.zip(end.time).map(|(period, time)| Time { ms: period.end_ms, ..time });
            self.end_file(Some(id), period, last_line, last_line)?;
        }
        Ok(())
    }

    fn add_entry(&mut self, entry: LogEntry, path: &Path) -> io::Result<()> {
        let LogEntry { message, node, stamp, .. } = entry;
        let ms = stamp.time.map(|time| time.ms);
        let log = self.nodes.entry(node).or_default();
        // A restart gets the time of the previous process's last line, because that process's loads ended then.
        let restart = (stamp.previous, Event::Restarted);
        let mut add_fault_event = |event| self.faults.add(event, node, stamp.order);
        match message {
            Message::ProcessStart => {
                add_fault_event(FaultEvent::ProcessStart);
                self.add_to_both(node, stamp.order, restart)?;
            }
            Message::Fault(event) => add_fault_event(event),
            Message::LeaderChange => log.leader_change_ms = log.leader_change_ms.into_iter().chain(ms).min(),
            Message::Unloaded { of, partition } => {
                log.unloads[of as usize].extend(ms.map(|ms| (ms, partition)))
            }
            Message::GroupElection { partition } => {
                log.group_elections.insert(partition);
            }
            Message::Incident(incident) => {
                self.incidents.insert(LoggedIncident { ms, node, incident });
            }
            Message::Coordinator { of, event } => {
                log.is_broker = true;
                if event.elected_partition().is_some() {
                    log.elections_ms.extend(stamp.order.map(|time| time.ms));
                }
                match event {
                    Event::Restarted => add_fault_event(FaultEvent::CoordinatorStart),
                    Event::ShuttingDown | Event::Resigned { .. } => {}
                    _ => add_fault_event(FaultEvent::CoordinatorLoad),
                }
                if event != Event::Restarted {
                    return self.add(node, of, stamp.order, (stamp.time, event));
                }
                let startup_ms = &mut log.startup_ms[of as usize];
                *startup_ms = startup_ms.iter().copied().chain(ms).min();
                self.add(node, of, stamp.order, restart)?;
            }
            Message::Unparsed { of, line } => {
                let log = &mut self.logs[of as usize];
                log.unparsed_lines += 1;
                log.first_unparsed_line.get_or_insert_with(|| format!("{}:{line}", shown_path(path)));
                log.coverage.gaps.insert(Gap::UnparsedLines);
            }
        }
        Ok(())
    }

    /// Records the end of a node's lines in a file. `order` and `time` are those of the last one.
    fn end_file(
        &mut self,
        node: Option<i32>,
        period: Option<Period>,
        order: Order,
        time: Option<Time>,
    ) -> io::Result<()> {
        self.nodes.entry(node).or_default().files.extend(period);
        self.add_to_both(node, order, (time, Event::End))
    }

    fn add_to_both(&mut self, node: Option<i32>, order: Order, event: Timed) -> io::Result<()> {
        Coordinator::ALL.into_iter().try_for_each(|of| self.add(node, of, order, event))
    }

    /// Adds an event, unless it is a duplicate. An event without a time is always added.
    fn add(
        &mut self,
        node: Option<i32>,
        of: Coordinator,
        order: Order,
        (time, event): Timed,
    ) -> io::Result<()> {
        let is_new = time.is_none_or(|time| self.seen.insert((node, of, time, event)));
        if is_new {
            self.nodes.entry(node).or_default().events[of as usize].push((order, (time, event)));
            self.counts[of as usize] += 1;
        }
        if self.counts[of as usize] > EVENTS_MAX { Err(too_many_events()) } else { Ok(()) }
    }

    /// Adds the files that name no node to the log of the broker, if there is only one.
    fn attribute_unnamed_files(&mut self) {
        if self.nodes.get(&None).is_some_and(|unnamed| unnamed.is_broker) {
            return;
        }
        let Some(unnamed) = self.nodes.remove(&None) else { return };
        let mut brokers: Vec<_> = self.nodes.values_mut().filter(|node| node.is_broker).collect();
        if let [only] = &mut brokers[..] {
            only.files.extend(unnamed.files);
            only.events.iter_mut().zip(unnamed.events).for_each(|(own, others)| own.extend(others));
        }
    }

    fn finish(mut self) -> [BrokerLog; 2] {
        self.attribute_unnamed_files();
        let incidents = Vec::from_iter(self.incidents);
        let mut faults = self.faults.finish();
        for (of, log) in Coordinator::ALL.into_iter().zip(&mut self.logs) {
            for (broker, node) in self.nodes.iter_mut().filter(|(_, node)| node.is_broker) {
                log.add_broker(of, *broker, node, &incidents, &faults);
            }
            log.windows.cold_sort_by_key(|window| window.start_ms);
            // The log of a broker with an outage is not incomplete without a load.
            let outages = [Fault::FatalExit, Fault::FailedDirectory, Fault::Recovery];
            log.coverage.uncovered.retain(|id| !faults.has_on(Some(*id), &outages));
            log.coverage.finish(&log.windows);
            log.coverage.shortfall = self.pages.shortfall();
            if log.coverage.shortfall.is_some() {
                log.coverage.gaps.insert(Gap::Pages);
            }
        }

        // An error during a load has sentences of its own.
        for error in self.logs.iter().flat_map(|log| &log.out_of_memory).filter(|it| !it.has_loaded_again) {
            let broker = error.broker.filter(|_| error.is_attributed);
            faults.in_effect.entry(Fault::OutOfMemory).or_default().retain(|other| other.broker != broker);
        }
        self.logs.map(|log| BrokerLog { faults: faults.clone(), ..log })
    }
}

impl BrokerLog {
    /// Takes one broker's events of the coordinator `of`, and adds what they show.
    fn add_broker(
        &mut self,
        of: Coordinator,
        broker: Option<i32>,
        node: &mut NodeLog,
        incidents: &[LoggedIncident],
        faults: &Faults,
    ) {
        let mut ordered = std::mem::take(&mut node.events[of as usize]);
        ordered.cold_sort_by_key(|(order, _)| order.map(|time| time.ms));
        let times_ms = |is_wanted: fn(&Event) -> bool| {
            let wanted = ordered.iter().filter(move |(_, (_, event))| is_wanted(event));
            wanted.filter_map(|(order, _)| order.map(|time| time.ms))
        };
        let restarts_ms: Vec<_> = times_ms(|event| *event == Event::Restarted).collect();
        let interruption_ms = times_ms(|event| {
            matches!(event, Event::Restarted | Event::ShuttingDown | Event::Resigned { .. })
        })
        .next();

        let mut events: Vec<_> = ordered.into_iter().map(|(_, event)| event).collect();
        ties::restore_order(&mut events);
        let loader = last_group_loader(&events);
        self.loader = loader.or(self.loader);
        self.early_answers.extend(early_answers::find(broker, &events));
        let loads = match of {
            Coordinator::Transaction => loads(&events),
            Coordinator::Group => group_loads::loads(&events),
        };

        let scheduled: BTreeSet<_> =
            events.iter().filter_map(|(_, event)| event.elected_partition()).collect();
        self.coverage.add(&BrokerEvidence {
            coordinator: of,
            broker,
            files: node.files.clone(),
            loads: &loads,
            unloads: &node.unloads[of as usize],
            elections_ms: &node.elections_ms,
            leader_change_ms: node.leader_change_ms,
            may_reorder_loads: loader == Some(Loader::Group4),
            has_election_without_load: of == Coordinator::Group
                && !node.group_elections.is_subset(&scheduled),
            startup_ms: node.startup_ms[of as usize],
            has_any_startup: node.startup_ms.iter().any(Option::is_some),
            has_resignation: events.iter().any(|(_, event)| matches!(event, Event::Resigned { .. })),
            interruption_ms,
        });
        let has_exited = faults.has_on(broker, &[Fault::FatalExit, Fault::Shutdown]);
        if !has_exited && let Some(last_line) = events.iter().rev().find_map(|(time, _)| *time) {
            self.coverage.last_line_ms.insert(broker, last_line.ms);
        }

        let windows = windows(of, broker, loads);
        let history = BrokerHistory { broker, windows: &windows, restarts_ms: &restarts_ms, incidents };
        self.out_of_memory.extend(history.out_of_memory());
        self.fencings.extend(history.fencings());
        self.windows.extend(windows);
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
