//! The verdict on one coordinator, and the wording that its text and HTML forms share.
//!
//! A verdict is a level (good, warning or bad), a headline and some sentences of detail. It is mainly about the window,
//! which is the time that a broker needs to load the coordinator's partitions. The window is estimated from the
//! coordinator's log if that was read, and is otherwise the longest one observed in a broker log (`server.log`).
//!
//! A cause, or finding, is a reason why the load is slow or may lose state. A lockout is the period from a failed load
//! of a group coordinator's partition until the next load that succeeds.

use std::collections::BTreeSet;
use std::slice;
use std::time::Duration;

use redrive::internals::ColdCollect;
use serde::Serialize;

use super::content::{AbandonedGroups, LogContent};
use super::log_evidence::{fencing, missing_parts, periods};
use super::report::Report;
use crate::commands::profile::explanation::analysis::{Analysis, is_long};
use crate::commands::profile::explanation::broker_log::{
    BrokerLog, EarlyAnswers, FAILURE, Fault, IGNORED_LOAD, Lockout, Size, Window, longest,
};
use crate::commands::profile::explanation::diagnosis::Finding;
use crate::commands::profile::explanation::estimate::{BrokerEstimate, Estimate, Takeover, broker_name};
use crate::commands::profile::statistics::commits::{BusyGroup, OpenCommit};
use crate::commands::profile::statistics::groups::Group;
use crate::diagnosis::facts::{Unchecked, broker_names};
use crate::diagnosis::loading::{LoadProgress, TimeRange, outlook};
use crate::input::coordinator::Coordinator;
use crate::output::console::Style;
use crate::output::html::Tone;
use crate::output::row::ranges;
use crate::output::text::{count, counted, cut, duration, sanitize, size};
use crate::process::memory::is_cause_in;

/// The maximum number of rows in a ranking. The JSON output has more.
pub(crate) const ROWS_MAX: usize = 10;
/// A follower's window is mentioned if it is this many times as long as the leaders'.
const CLEARLY_SLOWER: f64 = 1.2;

/// The results for one coordinator.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Section {
    #[serde(skip)]
    pub(crate) coordinator: Coordinator,
    /// The estimated window, or else the longest observed one.
    #[serde(skip)]
    pub(crate) seconds: f64,
    /// Whether the window may be longer than `seconds` by any amount. That is so if a load fails, if part of the
    /// coordinator's log is missing, or if the broker log does not show the end of a load.
    #[serde(skip)]
    pub(crate) is_open_ended: bool,
    /// Whether a load is in progress whose time left is unknown.
    #[serde(skip)]
    pub(crate) is_lower_bound: bool,
    /// Whether the verdict is bad only because redrive could not read the whole log.
    #[serde(skip)]
    pub(crate) is_inconclusive: bool,
    /// Whether a partition is damaged or cannot be loaded, or the broker log ends during a lockout.
    #[serde(skip)]
    pub(crate) has_fault: bool,
    /// Whether the next load may lose offsets or ids that are only in the coordinator's memory.
    #[serde(skip)]
    pub(crate) is_state_at_risk: bool,
    /// The sentences of the verdict's detail.
    #[serde(skip)]
    sentences: Sentences,
    pub(crate) verdict: Verdict,
    /// `None` if only broker logs were given.
    #[serde(flatten)]
    pub(crate) report: Option<Report>,
    #[serde(flatten)]
    pub(crate) log: BrokerLog,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Verdict {
    pub(crate) level: Tone,
    pub(crate) headline: String,
    pub(crate) detail: String,
    pub(crate) max_window_exceeded: bool,
    /// The facts that the input does not show, each with the reason.
    pub(crate) not_checked: Vec<String>,
    /// The sentence of `detail` about the brokers and the period that a broker log covers.
    #[serde(skip)]
    pub(crate) period: Option<String>,
    /// The topic with the longer window, if there are two and that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) longer_window: Option<Coordinator>,
    /// Whether it is unknown if `--max-window` is met, because a load is in progress or the broker log is incomplete.
    #[serde(skip)]
    pub(crate) is_undecided: bool,
    /// The sentence of `detail` which says that `--max-window` is met by the estimate, but not by its upper end.
    #[serde(skip)]
    pub(crate) narrow_pass: Option<String>,
    /// The sentences of `detail` about faults in the broker log.
    #[serde(skip)]
    pub(crate) log_warnings: Vec<String>,
}

/// The loads of a coordinator that have not ended.
pub(crate) struct OpenLoads<'a> {
    /// The indexes of the broker log's windows that were still open when it was read.
    pub(crate) windows: &'a [usize],
    /// A load that is in progress now.
    pub(crate) current: Option<&'a LoadProgress>,
}

/// The sentences of a verdict's detail. The default screen shows the load in progress and the first cause in other
/// places, so those two are kept separate and can be left out.
#[derive(Debug)]
struct Sentences {
    /// The load in progress, and the incidents in the broker log.
    situation: Vec<String>,
    before_cause: Vec<String>,
    first_cause: Option<String>,
    after_cause: Vec<String>,
}

/// The verdict on the window alone, before the faults in the broker log are added.
struct Assessment {
    seconds: f64,
    level: Tone,
    headline: String,
    detail: Option<String>,
    first_cause: Option<String>,
}

/// What the broker log says about loads that failed or have no known end.
struct LogFaults {
    /// The sentences about faults that leave a window without a known end: a lockout that lasts too long, loads that
    /// never finished, and the parts that the broker log lacks.
    unknown_ends: Vec<String>,
    /// The sentence about a failed load that only deserves a warning.
    minor_failure: Option<String>,
    /// A lockout that has not ended by the end of the broker log.
    lasting_lockout: Option<Lockout>,
}

/// The sentences that can turn a good verdict into a warning, but never make it bad.
struct Remarks {
    /// The longest window that has ended in the broker log, to compare with the estimate.
    longest_observed: Option<String>,
    /// Whether that window was long enough to be worth shortening.
    was_long: bool,
    no_loads: Option<String>,
    replica_warnings: Vec<String>,
}

impl Verdict {
    /// Whether the command fails.
    pub(crate) fn is_bad(&self) -> bool {
        self.level == Tone::Bad
    }

    /// The limits of the verdict: the period of a broker log and, if the command passes, what was not checked.
    pub(crate) fn caveat(&self) -> Option<String> {
        let is_wanted = !self.is_bad() && !self.not_checked.is_empty();
        let not_checked = is_wanted.then(|| format!("Not checked: {}.", self.not_checked.join("; ")));
        self.period.clone().into_iter().chain(not_checked).reduce(|first, second| format!("{first} {second}"))
    }

    pub(crate) fn style(&self) -> Style {
        match self.level {
            Tone::Good => Style::Good,
            Tone::Warning => Style::Warning,
            Tone::Bad => Style::Bad,
        }
    }
}

impl LogFaults {
    /// Finds the faults. `closed` has the windows of `log` that are no longer in progress.
    fn find(of: Coordinator, log: &BrokerLog, closed: &[&Window], max_window: Option<Duration>) -> Self {
        let mut unknown_ends = Vec::new();
        let mut minor_failure = None;
        let mut lasting_lockout = None;
        if of == Coordinator::Transaction {
            minor_failure = failed_loads(&log.windows);
        } else if let Some(lockout) = Lockout::longest(&log.windows, &log.faults) {
            match lockout.seconds {
                Some(seconds) if is_over(seconds, max_window) => unknown_ends.push(lockout.describe()),
                Some(_) => minor_failure = Some(lockout.describe()),
                None => {
                    unknown_ends.push(lockout.describe());
                    lasting_lockout = Some(lockout);
                }
            }
        }
        unknown_ends.extend(missing_parts(&log.coverage));
        unknown_ends.extend(unfinished(closed, log));
        unknown_ends.extend(unparsed(log));
        Self { unknown_ends, minor_failure, lasting_lockout }
    }
}

impl Remarks {
    /// Finds the remarks. `analysis` is `None` if only broker logs were given. `closed` has the windows of `log` that
    /// are no longer in progress.
    fn find(
        analysis: Option<&Analysis>,
        log: &BrokerLog,
        closed: &[&Window],
        max_window: Option<Duration>,
    ) -> Self {
        // Without an analysis, the headline already has the longest observed window.
        let longest_window = match analysis {
            Some(_) => closed.iter().max_by(|a, b| a.seconds.total_cmp(&b.seconds)),
            None => None,
        };
        let lacks_loads = log.is_given && log.windows.is_empty();
        Self {
            longest_observed: longest_window
                .and(longest_length(log))
                .map(|length| format!("The longest window in the broker log was {length}.")),
            was_long: longest_window.is_some_and(|window| is_long(window.seconds, max_window)),
            no_loads: lacks_loads.then(|| "The broker log shows no load.".to_owned()),
            replica_warnings: analysis.map(|analysis| analysis.replica_warnings.clone()).unwrap_or_default(),
        }
    }

    fn has_warning(&self) -> bool {
        self.was_long || self.no_loads.is_some() || !self.replica_warnings.is_empty()
    }
}

impl OpenLoads<'_> {
    /// The windows of `log` that are no longer in progress.
    fn closed_windows<'log>(&self, log: &'log BrokerLog) -> Vec<&'log Window> {
        let closed = log.windows.iter().enumerate().filter(|(index, _)| !self.windows.contains(index));
        closed.map(|(_, window)| window).collect()
    }
}

/// Whether a partition is damaged or cannot be loaded, or the broker log ends during a lockout.
fn has_partition_fault(report: Option<&Report>, log: &BrokerLog, faults: &LogFaults) -> bool {
    // A load also fails when the heap runs out. Such a lockout is not a fault of the partition, because its cure is a
    // smaller log and not a repair.
    let lacks_heap = log.out_of_memory.iter().any(|error| !error.has_loaded_again)
        || report.is_some_and(|report| report.analysis.kafka.is_heap_exceeded());
    let has_lockout_fault = faults.lasting_lockout.is_some() && !lacks_heap;
    report.is_some_and(Report::has_fault) || has_lockout_fault
}

/// The sentence that compares the window with `--max-window`. A bad verdict does not mention that the limit is met.
fn max_window_sentence(
    max_window: Option<Duration>,
    is_exceeded: bool,
    is_undecided: bool,
    level: Tone,
) -> Option<String> {
    let max = duration(max_window?);
    if is_exceeded {
        Some(format!("This exceeds --max-window ({max})."))
    } else if is_undecided {
        Some(format!("--max-window ({max}) cannot be confirmed."))
    } else if level != Tone::Bad {
        Some(format!("This is within --max-window ({max})."))
    } else {
        None
    }
}

/// The warning for an estimate whose upper end exceeds `--max-window`.
fn narrow_pass(window: TimeRange, max_window: Option<Duration>) -> Option<String> {
    let max = duration(max_window?);
    is_over(window.high_seconds, max_window).then(|| {
        format!(
            "The estimate is within --max-window ({max}), but its upper end of {} is not, and Kafka can be slower than \
             estimated.",
            time(window.high_seconds)
        )
    })
}

impl Section {
    /// Builds the verdict. It starts from the assessment of the window alone. What the broker log shows, and then
    /// `--max-window`, can make the level worse and add sentences.
    pub(crate) fn new(
        coordinator: Coordinator,
        report: Option<Report>,
        log: BrokerLog,
        open: &OpenLoads<'_>,
        max_window: Option<Duration>,
    ) -> Self {
        let analysis = report.as_ref().map(|report| &report.analysis);
        let Assessment { seconds, mut level, mut headline, detail, first_cause } = match &report {
            Some(report) => estimated(report),
            None => observed(coordinator, &log, max_window),
        };

        // An estimate covers the rest of a load in progress only if that load has a time left.
        let lacks_estimate = !open.windows.is_empty() && report.is_none();
        let is_lower_bound = lacks_estimate || open.current.is_some_and(|load| load.left.is_none());
        if is_lower_bound && level != Tone::Bad {
            let least = match analysis {
                Some(analysis) => analysis.kafka.window.low_seconds,
                None => open.windows.iter().map(|index| log.windows[*index].seconds).fold(0.0, f64::max),
            };
            headline = format!("Kafka's load window{} is at least {}", subject(coordinator), time(least));
        }

        let closed = open.closed_windows(&log);
        let faults = LogFaults::find(coordinator, &log, &closed, max_window);
        let remarks = Remarks::find(analysis, &log, &closed, max_window);
        if level != Tone::Bad
            && let Some(Lockout { partition, broker, .. }) = faults.lasting_lockout
        {
            let topic = coordinator.topic();
            headline = format!("Partition {partition} of {topic} failed to load on {}", broker_name(broker));
        }
        let lacks_heap = log.out_of_memory.iter().any(|error| !error.has_loaded_again);
        if level != Tone::Bad && lacks_heap {
            level = Tone::Bad;
            headline = format!("Kafka ran out of memory while loading {}", coordinator.topic());
        }
        let outage = log.faults.outage();
        let has_broker_failed =
            outage.is_some_and(|(fault, _)| matches!(fault, Fault::FatalExit | Fault::FailedDirectory));
        if level != Tone::Bad
            && let Some((_, outage_headline)) = outage
        {
            level = if has_broker_failed { Tone::Bad } else { Tone::Warning };
            headline = outage_headline.to_owned();
        }
        let has_fault = has_partition_fault(report.as_ref(), &log, &faults);

        let has_unknown_end = !faults.unknown_ends.is_empty() || outage.is_some();
        let is_open_ended = level == Tone::Bad || has_unknown_end || lacks_estimate;
        let log_lacks_an_end = !log.coverage.is_complete() || has_unknown_end;

        let has_unended_load = log_lacks_an_end || open.current.is_some();
        let has_incident =
            !log.fencings.is_empty() || !log.out_of_memory.is_empty() || !log.faults.sentences().is_empty();
        let has_warning =
            has_unended_load || has_incident || faults.minor_failure.is_some() || remarks.has_warning();
        if level == Tone::Good && has_warning {
            level = Tone::Warning;
        }

        // If a coordinator answered before it had loaded, that becomes the headline, unless the verdict is already bad.
        let early_answers = early_answers(&log.early_answers);
        let mut before_cause = Vec::from_iter(early_answers.clone());
        if early_answers.is_some() && level != Tone::Bad {
            level = Tone::Bad;
            before_cause.push(format!("{headline}."));
            headline = "A group coordinator answered with missing or old offsets".to_owned();
        }

        let max_window_exceeded = is_over(seconds, max_window);
        let is_undecided = max_window.is_some() && has_unended_load;
        let limit_sentence = max_window_sentence(max_window, max_window_exceeded, is_undecided, level);
        if max_window_exceeded || is_undecided {
            level = Tone::Bad;
        }
        let passing = analysis.filter(|_| level != Tone::Bad);
        let narrow_pass = passing.and_then(|analysis| narrow_pass(analysis.kafka.window, max_window));
        if narrow_pass.is_some() {
            level = Tone::Warning;
        }
        before_cause.extend(narrow_pass.clone().or(limit_sentence));

        let log_warnings =
            early_answers.iter().chain(&faults.unknown_ends).chain(&faults.minor_failure).cloned().collect();
        let is_healthy = level == Tone::Good && report.is_some();
        let mut sentences = Sentences::new(open.current, &log, before_cause, first_cause);
        sentences.add_findings(faults, remarks, detail, analysis, is_healthy);

        let period = periods([(coordinator, &log.coverage)]);
        let verdict = Verdict {
            level,
            headline,
            detail: sentences.join_all(period.as_slice()),
            period,
            max_window_exceeded,
            not_checked: analysis.map(|analysis| not_checked(&analysis.unchecked)).unwrap_or_default(),
            longer_window: None,
            is_undecided,
            narrow_pass,
            log_warnings,
        };
        let is_state_at_risk = analysis.is_some_and(Analysis::is_state_at_risk);
        let has_log_problem = lacks_heap || has_broker_failed || early_answers.is_some() || is_undecided;
        let has_problem = has_log_problem || has_fault || is_state_at_risk || max_window_exceeded;
        let is_inconclusive = !has_problem && report.as_ref().is_some_and(Report::is_inconclusive);
        Self {
            coordinator,
            seconds,
            is_open_ended,
            is_lower_bound,
            is_inconclusive,
            has_fault,
            is_state_at_risk,
            sentences,
            verdict,
            report,
            log,
        }
    }

    /// The sentences of the verdict's detail, for an output that has already shown any load in progress. The first cause
    /// is left out unless `with_cause` is set.
    pub(crate) fn detail_without_load(&self, with_cause: bool) -> Vec<String> {
        let Sentences { before_cause, first_cause, after_cause, .. } = &self.sentences;
        let first_cause = if with_cause { first_cause.as_slice() } else { &[] };
        [before_cause, first_cause, after_cause].concat()
    }
}

impl Sentences {
    fn new(
        load: Option<&LoadProgress>,
        log: &BrokerLog,
        before_cause: Vec<String>,
        first_cause: Option<String>,
    ) -> Self {
        let errors = log.out_of_memory.iter().map(|error| match error.has_loaded_again {
            true => error.retrospect(),
            false => format!("{}. {}", error.headline(), error.remedy(None)),
        });
        let load = load.map(|load| format!("{}: {}.", load.headline(), outlook(slice::from_ref(load))));
        let situation = errors.chain(load).chain(fencing([log])).chain(log.faults.sentences()).collect();
        Self { situation, before_cause, first_cause, after_cause: Vec::new() }
    }

    /// Adds the remaining sentences. Those that matter most go before the first cause, and the others after it.
    fn add_findings(
        &mut self,
        faults: LogFaults,
        remarks: Remarks,
        detail: Option<String>,
        analysis: Option<&Analysis>,
        is_healthy: bool,
    ) {
        self.before_cause.extend(faults.unknown_ends);
        self.before_cause.extend(remarks.replica_warnings);
        if is_healthy {
            self.before_cause.push("The log is healthy.".to_owned());
        }
        self.before_cause.extend(detail);

        self.after_cause.extend(analysis.and_then(|analysis| slow_takeover(&analysis.kafka)));
        self.after_cause.extend(analysis.and_then(|analysis| analysis.harmless_loss.clone()));
        self.after_cause.extend(remarks.longest_observed);
        self.after_cause.extend(faults.minor_failure);
        self.after_cause.extend(remarks.no_loads);
    }

    fn join_all(&self, period: &[String]) -> String {
        let Self { situation, before_cause, first_cause, after_cause } = self;
        [situation, before_cause, first_cause.as_slice(), after_cause, period].concat().join(" ")
    }
}

/// Describes the facts that were not checked. Consecutive subjects with the same reason share one entry, in the form
/// "A, B and C (reason)".
fn not_checked(unchecked: &[Unchecked]) -> Vec<String> {
    let describe = |same: &[Unchecked]| {
        let mut subjects = same[0].subject.to_string();
        for (index, next) in same.iter().enumerate().skip(1) {
            let separator = if index + 1 == same.len() { " and" } else { "," };
            subjects += &format!("{separator} {}", next.subject);
        }
        format!("{subjects} ({})", cut(&same[0].reason, 200))
    };
    unchecked.chunk_by(|a, b| a.reason == b.reason).map(describe).collect()
}

/// A sentence which says that the estimate is for a follower that takes over. It is returned only if that follower is
/// clearly slower than every present leader.
fn slow_takeover(estimate: &Estimate) -> Option<String> {
    let takeover = estimate.takeovers.first()?;
    let led_seconds = estimate.brokers.first()?.window.seconds;
    (takeover.window.seconds > CLEARLY_SLOWER * led_seconds).then(|| {
        format!(
            "The window is that of broker {} if it takes over from broker {}; the present leaders need about {}.",
            takeover.broker,
            takeover.leader,
            time(led_seconds)
        )
    })
}

fn is_over(seconds: f64, max_window: Option<Duration>) -> bool {
    max_window.is_some_and(|max| seconds > max.as_secs_f64())
}

/// A sentence that counts the failed loads of the transaction coordinator, if there are any.
fn failed_loads(windows: &[Window]) -> Option<String> {
    let failed =
        windows.iter().flat_map(|window| &window.partitions).filter(|load| load.failed).count() as u64;
    (failed > 0).then(|| {
        format!("In the broker log, {} failed: search it for \"{FAILURE}\".", counted(failed, "load"))
    })
}

/// Describes the periods in which a group coordinator answered before it had loaded.
fn early_answers(periods: &[EarlyAnswers]) -> Option<String> {
    // `None` is the smallest value, so one unknown start makes the first start unknown.
    let start = periods.iter().map(|period| period.start.as_deref()).min()?;
    // Likewise, one unknown end makes the last end unknown.
    let ends: Option<Vec<_>> = periods.iter().map(|period| period.end.as_deref()).collect();
    let end = ends.and_then(|ends| ends.into_iter().max());
    let longest = if start.is_some() && end.is_some() {
        periods.iter().filter_map(|period| period.seconds).reduce(f64::max)
    } else {
        None
    };
    let brokers: BTreeSet<_> = periods.iter().filter_map(|period| period.broker).cold_collect();
    let partitions: BTreeSet<_> = periods.iter().map(|period| period.partition).cold_collect();
    Some(format!(
        "Between {} and {}, {} served {} {} of __consumer_offsets before the load had ended{}. This is a bug in Kafka 4 \
         after two quick elections (\"{IGNORED_LOAD}\"). A consumer that fetched its position then got an old offset, or \
         none and applied auto.offset.reset, so it may have repeated or skipped records. Check the groups with redrive \
         offsets --group ID --history, and then pass only later broker logs.",
        start.unwrap_or("an unknown time"),
        end.unwrap_or("the end of the log"),
        if brokers.is_empty() { broker_name(None) } else { broker_names(&brokers) },
        if partitions.len() == 1 { "partition" } else { "partitions" },
        ranges(&partitions),
        longest.map(|seconds| format!(", for up to {}", time(seconds))).unwrap_or_default(),
    ))
}

/// The words after "window" in a headline.
fn subject(of: Coordinator) -> &'static str {
    of.choose("", " for __consumer_offsets")
}

/// Describes the loads that a crash or the end of an old file has cut off.
fn unfinished(windows: &[&Window], log: &BrokerLog) -> Option<String> {
    let last = windows.iter().rfind(|window| window.unfinished().next().is_some())?;
    let has_restarted = !last.lacks_elections && last.unfinished().all(|load| !load.is_open);
    let advice = match has_restarted {
        true => "That broker then restarted; for the later loads alone, pass its log from there on.",
        false if log.faults.has_on(last.broker, &[Fault::FatalExit, Fault::Shutdown]) => "Check that broker.",
        false => "Check that broker, or add the missing log files.",
    };
    Some(format!(
        "{} had not finished, as far as the log shows, most recently on {} (partition {}, {}). {advice}",
        counted(windows.iter().flat_map(|window| window.unfinished()).count() as u64, "load"),
        broker_name(last.broker),
        last.unfinished().next()?.partition,
        last.start.as_deref().unwrap_or("at an unknown time"),
    ))
}

/// A sentence about the lines of the broker log that could not be parsed, if there are any.
pub(crate) fn unparsed(log: &BrokerLog) -> Option<String> {
    let first = log.first_unparsed_line.as_ref()?;
    let lines = counted(log.unparsed_lines, "line");
    Some(format!(
        "{lines} about a load could not be parsed, first at {first}; pass the log as the broker wrote it."
    ))
}

/// The length of an observed window.
pub(crate) fn length(window: &Window) -> String {
    let lacks_end = window.was_interrupted() || window.unfinished().next().is_some();
    let bound = if window.lacks_elections || lacks_end { "at least " } else { "" };
    format!("{bound}{}", time(window.seconds))
}

/// The length of the longest window in a broker log. It is a lower bound unless the log is complete.
pub(crate) fn longest_length(log: &BrokerLog) -> Option<String> {
    let window = longest(&log.windows, 1).pop()?;
    let bound = if log.coverage.is_complete() { "" } else { "at least " };
    Some(format!("{bound}{}", time(window.seconds)))
}

/// Assesses the window that was estimated from the coordinator's log.
fn estimated(report: &Report) -> Assessment {
    if let Some(failure) = assess_failure(report) {
        return failure;
    }

    let analysis = &report.analysis;
    let first_cause = analysis.findings.first().map(|first| {
        format!("{}. Fixing that {}, and takes effect {}.", first.title, saving(first), first.action.delay)
    });
    let detail = if first_cause.is_some() {
        None
    } else if analysis.is_long {
        Some("No single cause stands out. More brokers would each load fewer partitions.".to_owned())
    } else if report.records == 0 {
        let clients = report.coordinator.choose("transactions", "consumer groups");
        Some(format!("The log is empty. If the cluster uses {clients}, check the input."))
    } else {
        None
    };

    let window = analysis.kafka.window;
    Assessment {
        seconds: window.seconds,
        level: if first_cause.is_some() || detail.is_some() { Tone::Warning } else { Tone::Good },
        headline: format!("Kafka's load window{} is {}", subject(report.coordinator), about(window)),
        detail,
        first_cause,
    }
}

/// The assessment of a log whose load loses state or fails, or could not be estimated.
fn assess_failure(report: &Report) -> Option<Assessment> {
    let analysis = &report.analysis;
    let of = report.coordinator;
    let log = of.choose("this log", of.topic());
    let mut seconds = analysis.kafka.window.seconds;

    let headline;
    let detail;
    if analysis.is_state_at_risk() {
        headline = format!("A restart or leader change can lose {}", of.state_noun());
        detail = format!("Save them first. The load itself takes about {}.", time(seconds));
    } else if analysis.kafka.is_heap_exceeded() {
        let noun = report.noun();
        seconds = f64::INFINITY;
        headline = format!("Kafka would run out of heap while loading {log}");
        detail = format!(
            "The {noun}s need about {}. A broker that runs out of heap can go on to serve with {noun}s missing.",
            analysis.kafka.heap()
        );
    } else if let Some((partition, failure)) = &report.load_failure {
        headline = format!("Kafka 4.x cannot load {log}-{partition}");
        detail = format!("In that partition, {failure}. Run redrive verify for the remedy.");
    } else if let Some(error) =
        report.errors.iter().find(|error| report.is_only_unread && !is_cause_in(error))
    {
        headline = format!("The estimate is incomplete, because redrive could not read all of {log}");
        detail = format!("The rest was not checked: {}.", sanitize(error));
    } else if report.is_only_unread {
        headline = format!("The estimate is incomplete, because redrive needs more --memory for {log}");
        detail =
            "What did not fit was not checked. Raise --memory, or run redrive where more memory is free."
                .to_owned();
    } else if !report.is_complete {
        let log = of.choose("the log", log);
        headline = format!("The estimate is incomplete, because part of {log} could not be read");
        detail = format!(
            "The readable part takes Kafka about {}. Run redrive verify before you restart the broker.",
            time(seconds)
        );
    } else {
        return None;
    }
    Some(Assessment { seconds, level: Tone::Bad, headline, detail: Some(detail), first_cause: None })
}

/// Assesses the longest window in the broker log, for a run without the coordinator's log.
fn observed(of: Coordinator, log: &BrokerLog, max_window: Option<Duration>) -> Assessment {
    let seconds = longest(&log.windows, 1).pop().map_or(0.0, |window| window.seconds);
    let headline = match longest_length(log) {
        Some(length) => format!("Kafka's longest load window{} was {length}", subject(of)),
        None => format!("No load of {} was found", of.topic()),
    };
    let mut detail = format!("The broker log shows {}.", counted(log.windows.len() as u64, "window"));
    if !log.windows.is_empty() && !log.coverage.has_load_ends {
        detail += " No load has finished in it. If a filter has removed the ends, its times are wrong.";
    }
    let level = if is_long(seconds, max_window) { Tone::Warning } else { Tone::Good };
    Assessment { seconds, level, headline, detail: Some(detail), first_cause: None }
}

/// The assumptions of an estimate, as sentences.
pub(crate) fn assumptions(report: &Report) -> Vec<String> {
    let estimate = &report.analysis.kafka;
    let leaders = match estimate.leaders_known {
        true => "Each broker is assumed to load the partitions that it led when the log was mirrored.",
        false => {
            "Each broker is assumed to lead all its replicas, the worst case; select fewer with --partition."
        }
    };
    let hardware = match &estimate.calibration {
        Some(calibration) => &calibration.note,
        None => "The model assumes a warm page cache; calibrate it to your hardware with --broker-log.",
    };
    let heap = "The heap is assumed to be large enough; check that with --broker-heap.";
    let version = match &report.content {
        LogContent::Offsets(offsets) => Some(format!(
            "The model is that of Kafka {}; choose it with --kafka-version.",
            offsets.kafka_version
        )),
        LogContent::Transactions(_) => None,
    };
    let mut sentences = vec![leaders.to_owned(), hardware.to_owned()];
    if estimate.broker_heap_bytes.is_none() {
        sentences.push(heap.to_owned());
    }
    sentences.extend(version);
    sentences
}

pub(crate) fn time(seconds: f64) -> String {
    duration(Duration::from_micros((seconds * 1e6).round() as u64))
}

pub(crate) fn range(estimate: TimeRange) -> String {
    format!("{} to {}", time(estimate.low_seconds), time(estimate.high_seconds))
}

/// An estimate with its range, as every headline has it.
pub(crate) fn about(estimate: TimeRange) -> String {
    format!("about {} ({})", time(estimate.seconds), range(estimate))
}

/// The words after "the fix", such as "saves about 40 s" or "prevents a loss".
pub(crate) fn saving(finding: &Finding) -> String {
    if finding.prevents_loss() {
        return "prevents a loss".to_owned();
    }
    format!(
        "saves {}{}",
        if finding.saving_seconds < 0.001 { "" } else { "about " },
        time(finding.saving_seconds)
    )
}

/// The time at which an action takes effect, and the window from then on.
pub(crate) fn effect(finding: &Finding) -> String {
    if finding.prevents_loss() {
        return finding.action.takes_effect.clone();
    }
    format!("{} The window is then about {}.", finding.action.takes_effect, time(finding.predicted_seconds))
}

pub(crate) fn node(broker: Option<i32>) -> String {
    broker.map_or_else(|| "unknown".to_owned(), |id| id.to_string())
}

/// Broker, window, range, partitions, ids and live heap.
pub(crate) fn broker_row(estimate: &BrokerEstimate) -> [String; 6] {
    let &BrokerEstimate { broker, window, ids, heap_bytes, .. } = estimate;
    let partitions = count(estimate.partitions.len() as u64);
    [node(broker), time(window.seconds), range(window), partitions, count(ids), size(heap_bytes)]
}

/// Broker, the leader that it replaces, window, range, partitions and size.
pub(crate) fn takeover_row(takeover: &Takeover) -> [String; 6] {
    let &Takeover { broker, leader, window, bytes, .. } = takeover;
    let partitions = count(takeover.partitions.len() as u64);
    [broker.to_string(), leader.to_string(), time(window.seconds), range(window), partitions, size(bytes)]
}

/// Start, broker, window, partitions, ids or records, and slowest partition.
pub(crate) fn window_row(window: &Window) -> [String; 6] {
    let slowest = window.partitions.iter().max_by(|a, b| a.seconds.total_cmp(&b.seconds));
    [
        window.start.clone().unwrap_or_else(|| "undated".to_owned()),
        node(window.broker),
        length(window),
        count(window.partitions.len() as u64),
        match window.size {
            Size::Ids(n) | Size::Records(Some(n)) => count(n),
            Size::Records(None) => "unknown".to_owned(),
        },
        slowest.map(|load| format!("{} ({})", load.partition, time(load.seconds))).unwrap_or_default(),
    ]
}

/// Pattern, ids, records and live bytes.
pub(crate) fn group_row(group: &Group) -> [String; 4] {
    [cut(&group.pattern, 60), count(group.ids), count(group.records), size(group.live_bytes)]
}

/// Group, partition, commits, offsets and interval.
pub(crate) fn busy_row(busy: &BusyGroup) -> [String; 5] {
    let interval = busy.interval_ms.map(|ms| time(ms / 1e3)).unwrap_or_default();
    [cut(&busy.group, 60), busy.partition.to_string(), count(busy.commits), count(busy.offsets), interval]
}

/// Pattern, groups, keys and live bytes.
pub(crate) fn abandoned_row(of: &AbandonedGroups) -> [String; 4] {
    [cut(&of.pattern, 60), count(of.groups), count(of.keys), size(of.live_bytes)]
}

/// Producer id, partition, first offset and age.
pub(crate) fn open_row(open: &OpenCommit) -> [String; 4] {
    [
        open.producer_id.to_string(),
        open.partition.to_string(),
        open.first_offset.to_string(),
        time(open.age_ms as f64 / 1e3),
    ]
}
