//! The first lines of a profile: which coordinators are loading now, for how much longer, and what to do.
//!
//! Two sources can show a load in progress. A survey asks the brokers of a live cluster. A broker log, such as
//! `server.log`, shows one if it ends before that load has finished.

use std::cmp::Reverse;
use std::io::{self, Write};
use std::slice;

use redrive::internals::ColdSort;

use super::log_evidence::fencing;
use super::report::Report;
use super::verdict::time;
use crate::cluster::StoredReplica;
use crate::commands::profile::explanation::broker_log::{BrokerLog, OutOfMemory};
use crate::commands::profile::explanation::estimate::broker_name;
use crate::commands::profile::explanation::logged_load::{LoggedLoad, last_end, shows_the_present};
use crate::diagnosis::loading::{self, Age, LoadProgress, OpenLoad, RESTART_WARNING, SurveyResult};
use crate::input::coordinator::Coordinator;
use crate::output::console::{Paint, Style};
use crate::output::html::{Page, Tone};
use crate::output::text::{count, counted, cut, sanitize, size, utc};
use crate::output::wrap::Wrap;

/// The number of loads that the terminal shows. The JSON output and the HTML report have all.
const LOADS_SHOWN_MAX: usize = 2;
/// If the broker log was read at least this long ago, the output says how old its figures are.
const STALE_MS: i64 = 5000;

/// The sources from which the loads in progress are determined.
pub(crate) struct Evidence<'a> {
    /// The answers of a live cluster.
    pub(crate) survey: Option<&'a SurveyResult>,
    /// The coordinators that may be loading, and what the broker logs say about each.
    pub(crate) coordinators: &'a [Coordinator],
    pub(crate) logs: Vec<&'a BrokerLog>,
    /// The loads of both coordinators that are still in progress at the end of the broker logs.
    pub(crate) logged: Vec<&'a LoggedLoad>,
    /// The Unix time in ms at which the broker logs were read, and the present one.
    pub(crate) read_ms: i64,
    pub(crate) now_ms: i64,
    pub(crate) has_running_broker: bool,
    /// The profiled logs, if they have been read yet.
    pub(crate) reports: Vec<&'a Report>,
    /// The command that follows a load to its end.
    pub(crate) probe_command: &'a str,
}

/// What is happening now.
#[derive(Debug)]
pub(crate) struct Situation {
    /// The loads in progress, starting with the one that will end last. `None` if the input cannot show them.
    pub(crate) loads: Option<Vec<LoadProgress>>,
    /// The headline and the remedy of an `OutOfMemoryError`, which precede everything else.
    alarm: Option<(String, String)>,
    /// What to do, and the limits of the evidence, as sentences.
    advice: Vec<String>,
    /// The command that the last of those sentences introduces.
    command: Option<String>,
    /// Sentences about the faults and the earlier incidents in the broker log.
    history: Vec<String>,
}

impl Evidence<'_> {
    fn current_logged(&self) -> impl Iterator<Item = &&LoggedLoad> {
        self.logged.iter().filter(|logged| logged.is_current)
    }

    /// The errors that no restart has ended yet.
    fn memory_errors(&self) -> impl Iterator<Item = &OutOfMemory> {
        self.logs.iter().flat_map(|log| &log.out_of_memory).filter(|error| !error.has_loaded_again)
    }

    fn alarm(&self) -> Option<(String, String)> {
        let error = self.memory_errors().max_by_key(|error| &error.time)?;
        let heaps = self.reports.iter().filter_map(|report| report.analysis.kafka.fullest());
        let needed_bytes = heaps.map(|broker| broker.heap_bytes).reduce(u64::saturating_add);
        Some((error.headline(), error.remedy(needed_bytes)))
    }

    fn history(&self) -> Vec<String> {
        let ended =
            self.logs.iter().flat_map(|log| &log.out_of_memory).filter(|error| error.has_loaded_again);
        let last_error = ended.max_by_key(|error| &error.time).map(OutOfMemory::retrospect);
        let faults = self.logs.first().map(|log| log.faults.sentences()).unwrap_or_default();
        faults.into_iter().chain(last_error).chain(fencing(self.logs.iter().copied())).collect()
    }

    /// Says that the evidence rules out a load.
    fn no_load(&self) -> String {
        match self.coordinators {
            [only] => format!("The {} coordinator is not loading.", only.name()),
            _ => "Neither coordinator is loading.".to_owned(),
        }
    }

    /// Says that the broker logs end in a load, or lack a part that could have one.
    fn doubt(&self) -> Option<String> {
        if let Some(LoggedLoad { load, last_line_ms, .. }) = self.logged.first() {
            return Some(format!(
                "The {} coordinator on {} may still be loading: its log ends at {}, with {} ready. A broker can be \
                 quiet during a load, or log in another time zone.",
                load.coordinator.name(),
                broker_name(load.broker),
                utc(*last_line_ms),
                ready_partitions(&load.progress())
            ));
        }
        let may_hide_loads = self.logs.iter().any(|log| log.coverage.may_hide_loads());
        may_hide_loads
            .then(|| "The broker log is incomplete, so it cannot rule out a load in progress.".to_owned())
    }

    /// The loads in progress. The cluster's answers are preferred to a broker log, which can be out of date.
    fn open_loads(&self) -> Vec<OpenLoad> {
        // A survey that saw no load proves nothing if an obstacle kept it from asking every coordinator.
        let is_conclusive = |survey: &&SurveyResult| !survey.loads.is_empty() || survey.obstacle.is_none();
        let Some(survey) = self.survey.filter(is_conclusive) else {
            return self.current_logged().map(|logged| logged.at(self.read_ms)).collect();
        };

        // The broker log adds what the cluster does not tell, such as the time at which a load started.
        let mut loads = survey.loads.clone();
        for load in &mut loads {
            self.current_logged().for_each(|logged| logged.complete(load, self.now_ms));
        }
        loads
    }

    /// Gives a load the modelled time of each partition's records. The figures of the loading broker's own
    /// replicas are used if those were read, and otherwise those of another broker.
    fn add_sizes(&self, load: &mut OpenLoad) {
        let Some(report) = self.reports.iter().find(|report| report.coordinator == load.coordinator) else {
            return;
        };
        let estimate = &report.analysis.kafka;
        // The estimate may be scaled to the loads in a broker log. Dividing by this factor gives the unscaled times.
        let factor = estimate.calibration.as_ref().and_then(|found| found.factor).unwrap_or(1.0);
        let mut brokers: Vec<_> = estimate.brokers.iter().collect();
        // The loading broker sorts first, and `or_insert` keeps the first size of each partition.
        brokers.cold_sort_by_key(|broker| broker.broker != load.broker);
        for partition in brokers.iter().flat_map(|broker| &broker.partitions) {
            let replica = StoredReplica { bytes: partition.work.bytes, log_dir: String::new() };
            load.sizes.replicas.entry(partition.partition).or_insert(replica);
            load.sizes.counted_seconds.entry(partition.partition).or_insert(partition.load.seconds / factor);
        }
    }

    /// The sentences for an operator who has found `loads` in progress.
    fn advice(&self, loads: &[LoadProgress]) -> Vec<String> {
        let mut sentences = Vec::new();
        let is_from_broker_log = self.survey.is_none_or(|survey| survey.loads.is_empty());
        // `recent_ms` is `None` if the last line of the broker log is not recent.
        if is_from_broker_log
            && let Some(logged) = self.current_logged().find(|logged| logged.recent_ms.is_none())
        {
            let last_line = utc(logged.last_line_ms);
            sentences.push(format!("This is as of {last_line}, when the broker log ends."));
        }
        if let Some(obstacle) = self.survey.and_then(|survey| survey.obstacle.as_ref()) {
            sentences.push(format!("There may be other loads: {}.", sanitize(&cut(obstacle, 200))));
        }
        let delay_ms = self.now_ms.saturating_sub(self.read_ms);
        if is_from_broker_log && delay_ms >= STALE_MS {
            sentences
                .push(format!("That was {} ago, when the broker log was read.", time(delay_ms as f64 / 1e3)));
        }
        if is_from_broker_log && self.logged.iter().any(|logged| logged.load.has_unknown_queue) {
            sentences.push("More partitions may be queued: add the log file with the elections.".to_owned());
        }

        if self.memory_errors().next().is_some() {
            sentences.push("To follow the load after the restart:".to_owned());
            return sentences;
        }

        let lacks_sizes = loads.iter().any(|load| load.bytes.is_none());
        let stalled_seconds = loads.iter().find_map(|load| load.stalled_seconds);
        if self.reports.iter().any(|report| report.analysis.kafka.is_heap_exceeded()) {
            sentences.push("Waiting may not help, because the heap is too small for this log.".to_owned());
        } else if let Some(seconds) = stalled_seconds {
            let cause = if lacks_sizes { "One may be far larger than the others. " } else { "" };
            sentences.push(format!(
                "No partition has become ready for {}. {cause}Look for long GC pauses on the broker, and \
                 otherwise wait.",
                time(seconds)
            ));
        } else {
            sentences.push("Wait.".to_owned());
        }
        let purpose =
            if lacks_sizes && is_from_broker_log { "This command knows the sizes:" } else { "To follow it:" };
        sentences.push(format!("{RESTART_WARNING} {purpose}"));
        sentences
    }
}

impl Situation {
    pub(crate) fn new(evidence: &Evidence<'_>) -> Self {
        let mut loads = Vec::new();
        for mut load in evidence.open_loads() {
            evidence.add_sizes(&mut load);
            let mut progress = load.progress();
            if evidence.memory_errors().any(|error| error.broker == load.broker) {
                progress.left = None;
                progress.min_seconds_left = None;
            }
            loads.push(progress);
        }
        loads.cold_sort_by_key(|load| Reverse(load.rank()));

        if loads.is_empty() {
            return Self::without_loads(evidence);
        }
        let command = Some(evidence.probe_command.to_owned());
        Self {
            advice: evidence.advice(&loads),
            loads: Some(loads),
            command,
            alarm: evidence.alarm(),
            history: evidence.history(),
        }
    }

    /// The situation if no load was found. `loads` becomes an empty list if the evidence rules a load out, and stays
    /// `None` if it does not.
    fn without_loads(evidence: &Evidence<'_>) -> Self {
        let mut situation = Self {
            loads: None,
            advice: Vec::new(),
            command: None,
            alarm: evidence.alarm(),
            history: evidence.history(),
        };
        let last_end = last_end(&evidence.logs, evidence.now_ms);
        if let Some(survey) = evidence.survey {
            if let Some(obstacle) = &survey.obstacle {
                let reason = sanitize(&cut(obstacle, 200));
                situation.advice.push(format!("An open load window could not be ruled out: {reason}."));
            } else {
                situation.loads = Some(Vec::new());
                if let Some(ms) = survey.last_load_ms {
                    let end = utc(ms.cast_signed());
                    situation.advice.push(format!("The load has ended. It ran until {end} UTC."));
                } else if evidence.current_logged().next().is_some() {
                    situation.advice.push("The load has ended since the broker log's last line.".to_owned());
                } else {
                    situation.advice.push(evidence.no_load());
                    situation.advice.extend(last_end);
                }
            }
        } else if let Some(doubt) = evidence.doubt() {
            situation.advice.push(doubt);
            if situation.alarm.is_none() {
                situation.advice.push(RESTART_WARNING.to_owned());
            }
            situation.advice.push("To find out:".to_owned());
            situation.command = Some(evidence.probe_command.to_owned());
        } else if evidence.logs.iter().all(|log| shows_the_present(log, evidence.read_ms)) {
            situation.loads = Some(Vec::new());
            situation.advice.extend(last_end);
        } else {
            situation.advice.extend(last_end);
            if evidence.has_running_broker {
                let sentence = "A running broker's directory does not show an open load window. This does:";
                situation.advice.push(sentence.to_owned());
                situation.command = Some(evidence.probe_command.to_owned());
            }
        }
        situation
    }

    pub(crate) fn loads(&self) -> &[LoadProgress] {
        self.loads.as_deref().unwrap_or_default()
    }

    /// Whether the operator should read this before the logs are copied or scanned.
    pub(crate) fn is_urgent(&self) -> bool {
        self.has_alarm() || !self.loads().is_empty()
    }

    pub(crate) fn has_alarm(&self) -> bool {
        self.alarm.is_some()
    }

    /// The lines for a terminal, with an empty one at the end. There are none if there is nothing to say.
    pub(crate) fn lines(&self, paint: Paint, wrap: Wrap) -> Vec<String> {
        let paragraph = |text: &str| wrap.lines("  ", 2, text);
        let mut lines = Vec::new();
        if let Some((headline, remedy)) = &self.alarm {
            lines.extend(paragraph(&paint.style(Style::Bad, headline)));
            lines.extend(paragraph(remedy));
        }
        for load in self.loads().iter().take(LOADS_SHOWN_MAX) {
            lines.extend(paragraph(&paint.style(Style::Bad, load.headline())));
            lines.extend(paragraph(&figures(load)));
        }
        if let more @ 1.. = self.loads().len().saturating_sub(LOADS_SHOWN_MAX) {
            lines.extend(paragraph(&format!("--format json lists {}.", counted(more as u64, "other load"))));
        }

        if !self.advice.is_empty() {
            lines.extend(paragraph(&self.advice.join(" ")));
            lines.extend(self.command.iter().map(|command| format!("    {command}")));
        }
        lines.extend(self.history.iter().flat_map(|sentence| paragraph(sentence)));
        if !lines.is_empty() {
            lines.push(String::new());
        }
        lines
    }

    pub(crate) fn write(&self, out: &mut dyn Write, paint: Paint, wrap: Wrap) -> io::Result<()> {
        self.lines(paint, wrap).iter().try_for_each(|line| writeln!(out, "{line}"))
    }

    /// The text of `lines` as messages for standard error. They are used if standard output has JSON, or if the report
    /// must wait for a long read.
    pub(crate) fn messages(&self) -> Vec<String> {
        let mut messages =
            Vec::from_iter(self.alarm.iter().map(|(headline, remedy)| format!("{headline}. {remedy}")));
        messages.extend(self.loads().iter().map(|load| format!("{}. {}", load.headline(), figures(load))));
        let advice = [self.advice.as_slice(), self.command.as_slice()].concat().join(" ");
        if !advice.is_empty() {
            messages.push(advice);
        }
        messages.extend(self.history.clone());
        messages
    }

    /// Starts the HTML report.
    pub(crate) fn render(&self, page: &mut Page) {
        if let Some((headline, remedy)) = &self.alarm {
            page.verdict(Tone::Bad, headline, remedy);
        }
        for load in self.loads() {
            let (left, range) =
                load.left.map(loading::rounded).unwrap_or(("unknown".to_owned(), String::new()));
            let partitions = format!("{} of {}", count(load.partitions_ready), count(load.partitions));
            page.verdict(Tone::Bad, &load.headline(), &figures(load))
                .figure("Time left", &left, &range)
                .figure("Partitions ready", &partitions, &bytes(load).unwrap_or_default());
        }

        let advice = self.advice.join(" ");
        if let Some(command) = &self.command {
            let title = if self.loads().is_empty() { "Not visible here" } else { "What to do now" };
            page.card(title, "", &[("", &advice), ("$", command)]);
        } else if !advice.is_empty() {
            page.text(&advice);
        }
        for sentence in &self.history {
            page.text(sentence);
        }
    }
}

/// The sentence about how far a load has come, such as "3 of 50 partitions (1 GB of 9 GB) ready after 20 s", and then
/// its time left.
fn figures(load: &LoadProgress) -> String {
    format!(
        "{}{} ready after {}; {}.",
        ready_partitions(load),
        bytes(load).map(|bytes| format!(" ({bytes})")).unwrap_or_default(),
        age(load.elapsed),
        loading::outlook(slice::from_ref(load)),
    )
}

fn ready_partitions(load: &LoadProgress) -> String {
    if load.has_unknown_queue {
        return format!("at least {}", counted(load.partitions_ready, "partition"));
    }
    format!("{} of {}", count(load.partitions_ready), counted(load.partitions, "partition"))
}

fn bytes(load: &LoadProgress) -> Option<String> {
    Some(format!("{} of {}", size(load.bytes_ready?), size(load.bytes?)))
}

fn age(age: Age) -> String {
    let min = time(age.min_seconds);
    match age.max_seconds {
        Some(max) if max <= age.min_seconds => min,
        Some(max) => format!("at most {}", time(max)),
        None => format!("at least {min}"),
    }
}
