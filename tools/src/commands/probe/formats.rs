//! A probe's results as text, metrics, an HdrHistogram log and HTML.
//!
//! A *window* is a period in which a partition's coordinator was unavailable. Time is *unobserved* if the probe could
//! not ask. A window is *uncertain* if the answer that ended it may have come before the coordinator had loaded.

use std::cmp::Reverse;
use std::io::{self, Write};
use std::time::Duration;

use redrive::internals::ColdSort;

use super::windows::{Partition, ProbeReport, REPEATED_ELECTION, Subject, Window};
use crate::diagnosis::question::Cause;
use crate::input::coordinator::Coordinator;
use crate::output::hlog::{self, Interval};
use crate::output::html::{Axis, Bars, Color, Page, Tone};
use crate::output::metrics::{Dialect, Kind, Labels, Metrics};
use crate::output::text::{counted, duration, sanitize, utc};

const TABLE_ROWS_MAX: usize = 100;
const PREFIX: &str = "redrive_probe_";

pub(super) fn window_line(window: &Window) -> String {
    let subject = window.subject.describe(window.topic);
    let [start, _, length, brokers, causes] = cells(window);
    format!("{start} UTC  {subject} unavailable for {length}, broker {brokers}: {causes}")
}

/// The last line of the text output.
pub(super) fn summary(report: &ProbeReport) -> String {
    let unobserved = unobserved(report).map(|text| format!("; {text}")).unwrap_or_default();
    let uncertain = uncertain(report).map(|text| format!("; {text}")).unwrap_or_default();
    format!("cluster {}: {}{unobserved}{uncertain}", cluster(report), headline(report))
}

fn cluster(report: &ProbeReport) -> String {
    sanitize(&format!("{} at {}", report.cluster_id, report.bootstrap_server))
}

/// A clause about the unobserved time, if there was any.
fn unobserved(report: &ProbeReport) -> Option<String> {
    let ms = report.partitions.iter().map(|partition| partition.unobserved_ms).max().filter(|ms| *ms > 0)?;
    Some(format!(
        "up to {} per partition was unobserved, while the probe was throttled, connecting or paused",
        time(ms)
    ))
}

/// A clause about the uncertain windows, if there are any.
fn uncertain(report: &ProbeReport) -> Option<String> {
    let windows = report.windows.iter().filter(|window| window.uncertain).count() as u64;
    (windows > 0).then(|| format!(
        "the end of {} is uncertain, because {REPEATED_ELECTION}; `redrive profile --broker-log` shows whether it did",
        counted(windows, "window")
    ))
}

/// The result in one clause, such as "3 windows on 2 of 50 partitions in 5 min; the longest lasted 4 s".
fn headline(report: &ProbeReport) -> String {
    let all = counted(report.partitions.len() as u64, report.noun());
    let period = time(report.end_ms - report.start_ms);
    let affected = report.partitions.iter().filter(|partition| partition.windows > 0).count();
    let windows = report.partitions.iter().map(|partition| partition.windows).sum();
    if windows == 0 {
        return format!("{all} stayed available for {period}");
    }
    let totals = format!("{} on {affected} of {all} in {period}", counted(windows, "window"));
    let longest = time(report.longest_ms());
    match report.partitions.iter().filter(|partition| partition.open.is_some()).count() {
        // `doubt_ms` is set if any window is uncertain.
        0 if report.doubt_ms.is_some() => format!("{totals}; the longest lasted at least {longest}"),
        0 => format!("{totals}; the longest lasted {longest}"),
        open => format!("{totals}, {open} still open; the longest lasted at least {longest}"),
    }
}

pub(super) fn prometheus(out: &mut dyn Write, report: &ProbeReport) -> io::Result<()> {
    metrics(out, report, Dialect::Prometheus)
}

/// The metrics of a probe that has not found a coordinator yet.
pub(super) fn prometheus_while_waiting(out: &mut dyn Write, bootstrap_server: &str) -> io::Result<()> {
    let mut metrics = Metrics::new(out, Dialect::Prometheus, PREFIX);
    waiting(&mut metrics, vec![("bootstrap_server", bootstrap_server.to_owned())], true)?;
    metrics.finish()
}

fn waiting(metrics: &mut Metrics<'_>, labels: Labels, is_waiting: bool) -> io::Result<()> {
    let help = "1 until the probe has found a coordinator's topic, and has a result for each partition.";
    metrics.family("waiting", Kind::Gauge, help, [(labels, is_waiting.into())])
}

pub(super) fn metrics(out: &mut dyn Write, report: &ProbeReport, dialect: Dialect) -> io::Result<()> {
    let mut metrics = Metrics::new(out, dialect, PREFIX);
    let cluster = ("cluster_id", report.cluster_id.clone());
    let info = vec![cluster.clone(), ("bootstrap_server", report.bootstrap_server.clone())];
    waiting(&mut metrics, info.clone(), !report.covers_all())?;
    metrics.family("cluster_info", Kind::Gauge, "The probed cluster.", [(info, 1.0)])?;
    let help = "The Unix time of these values.";
    metrics.family("timestamp_seconds", Kind::Gauge, help, [(vec![cluster], seconds(report.end_ms))])?;

    // The samples of one metric: one for each partition for which `value` returns a number.
    let each = |value: fn(&Partition) -> Option<f64>| {
        report.partitions.iter().filter_map(move |one| Some((labels(report, one), value(one)?)))
    };
    let available = each(|one| one.is_probed().then(|| one.open.is_none().into()));
    metrics.family(
        "available",
        Kind::Gauge,
        "Whether the coordinator answered the last probe, and has enough in-sync replicas to write.",
        available,
    )?;
    metrics.family(
        "windows",
        Kind::Counter,
        "Windows of unavailability.",
        each(|one| Some(one.windows as f64)),
    )?;
    let help = "1 if only the leader is in sync, and min.insync.replicas cannot be read.";
    metrics.family("writes_in_doubt", Kind::Gauge, help, each(|one| Some(one.writes_in_doubt.into())))?;
    let longest = each(|one| Some(seconds(one.longest_ms)));
    metrics.family("longest_window_seconds", Kind::Gauge, "The longest window.", longest)?;
    let by_cause = report.partitions.iter().flat_map(|one| {
        Cause::ALL.map(|cause| {
            let mut labels = labels(report, one);
            labels.push(("cause", cause.name().to_owned()));
            (labels, seconds(one.unavailable_ms[cause as usize]))
        })
    });
    metrics.family("unavailable_seconds", Kind::Counter, "Time in windows, by cause.", by_cause)?;
    let help = "Time in which the probe was throttled, connecting or paused.";
    metrics.family(
        "unobserved_seconds",
        Kind::Counter,
        help,
        each(|one| Some(seconds(one.unobserved_ms))),
    )?;
    metrics.finish()
}

/// The labels of a partition's series. They include the cluster id, because node_exporter drops a series if the file of
/// another cluster has one with the same labels.
fn labels(report: &ProbeReport, partition: &Partition) -> Labels {
    let cluster = ("cluster_id", report.cluster_id.clone());
    let topic = partition.topic;
    match &partition.subject {
        Subject::Partition(number) => {
            vec![cluster, ("topic", topic.topic().to_owned()), ("partition", number.to_string())]
        }
        Subject::Name(name) => vec![cluster, (topic.choose("transactional_id", "group"), name.to_string())],
    }
}

pub(super) fn histograms(out: &mut dyn Write, report: &ProbeReport) -> io::Result<()> {
    let times = |of: &dyn Fn(&Window) -> Option<u64>| {
        report.windows.iter().filter_map(of).map(Duration::from_millis).collect()
    };
    let mut histograms = vec![("window", times(&|window| Some(window.duration_ms)))];
    histograms.extend(Cause::ALL.map(|cause| (cause.name(), times(&|window| window.time_ms(cause)))));
    let interval = Interval {
        comment: format!("cluster {}, probed every {} ms", cluster(report), report.interval_ms),
        start_ms: report.start_ms.cast_signed(),
        length: Duration::from_millis(report.end_ms - report.start_ms),
        histograms,
    };
    hlog::write(out, "redrive probe: microseconds per window, in total and by cause", &[interval])
}

pub(super) fn html(out: &mut dyn Write, report: &ProbeReport) -> io::Result<()> {
    let subtitle = format!(
        "Cluster {}, from {} to {} UTC",
        cluster(report),
        clock(report.start_ms),
        clock(report.end_ms)
    );
    let title = match (report.has(Coordinator::Transaction), report.has(Coordinator::Group)) {
        (true, false) => "Transaction coordinator availability",
        (false, true) => "Group coordinator availability",
        _ => "Coordinator availability",
    };
    let mut page = Page::new(title, &subtitle);

    // Windows that are still open come last, and have no `to_broker`.
    let tone = match report.windows.back() {
        None => Tone::Good,
        Some(last) if last.to_broker.is_some() => Tone::Warning,
        Some(_) => Tone::Bad,
    };
    let detail = format!(
        "Each partition was probed every {}. A window runs from the first failed probe to the next successful one.",
        time(report.interval_ms)
    );
    page.verdict(tone, &headline(report), &detail);
    if let Some(unobserved) = unobserved(report) {
        page.text(&format!("Windows may be missing: {unobserved}."));
    }
    if let Some(uncertain) = uncertain(report) {
        page.text(&format!("Windows may have been longer: {uncertain}."));
    }

    if let Some(first_ms) = report.windows.iter().map(|window| window.start_ms).min() {
        let mut longest: Vec<_> = report.windows.iter().collect();
        longest.cold_sort_by_key(|window| Reverse(window.duration_ms));
        page.heading("Timeline");
        let has_windows = |topic: &Coordinator| report.windows.iter().any(|window| window.topic == *topic);
        for topic in Coordinator::ALL.into_iter().filter(has_windows) {
            page.text(topic.topic())
                .chart("Windows by partition and cause", &timeline(report, topic, first_ms));
        }
        page.heading("Longest windows").table(
            &["Start (UTC)", ">Partition", ">Length", "Broker", "Causes"],
            longest.into_iter().take(TABLE_ROWS_MAX).map(cells),
        );
    }
    out.write_all(page.render()?.as_bytes())
}

fn timeline(report: &ProbeReport, topic: Coordinator, origin_ms: u64) -> Bars {
    // Indexed by cause. Kafka's names are too long for a narrow screen.
    const SERIES: [(&str, Color); Cause::ALL.len()] = [
        ("disconnected", Color::Gray),
        ("no response", Color::Purple),
        ("not available (15)", Color::Red),
        ("not coordinator (16)", Color::Blue),
        ("loading (14)", Color::Orange),
        ("below min ISR (19)", Color::PaleOrange),
    ];
    let mut bars = Bars::new(Axis::clock(origin_ms).title(&format!("UTC, from {}", clock(origin_ms))));
    bars.headings("Partition", "Unavailable");
    for (name, color) in SERIES {
        bars.series(name, color);
    }

    for partition in
        report.partitions.iter().filter(|partition| partition.topic == topic && partition.windows > 0)
    {
        let windows = report
            .windows
            .iter()
            .filter(|window| window.topic == topic && window.subject == partition.subject);
        let spans = windows.flat_map(|window| &window.phases).map(|phase| {
            let start_ms = phase.start_ms - origin_ms;
            let (series, _) = SERIES[phase.cause as usize];
            (series, seconds(start_ms), seconds(start_ms + phase.duration_ms))
        });
        // The chart is about one topic, so the label needs no topic. Labels of the transaction log have none.
        let label = partition.subject.label(Coordinator::Transaction);
        bars.spans(&label, spans, &time(partition.unavailable_ms.iter().sum()));
    }
    bars
}

/// A window as a table row: its start, partition, length, old and new broker, and causes.
fn cells(window: &Window) -> [String; 5] {
    let brokers = [window.from_broker, window.to_broker];
    let is_lower_bound = brokers.contains(&None) || window.unobserved_ms > 0 || window.uncertain;
    let causes = Cause::ALL
        .iter()
        .filter_map(|&cause| Some(format!("{} {}", cause.name(), time(window.time_ms(cause)?))));
    [
        utc(window.start_ms.cast_signed()),
        window.subject.label(window.topic),
        format!("{}{}", if is_lower_bound { "at least " } else { "" }, time(window.duration_ms)),
        brokers.map(|broker| broker.map_or("?".to_owned(), |id| id.to_string())).join(" → "),
        causes.collect::<Vec<_>>().join(", "),
    ]
}

/// The date and time, to the second.
fn clock(ms: u64) -> String {
    utc(ms.cast_signed()).split('.').take(1).collect()
}

fn time(ms: u64) -> String {
    duration(Duration::from_millis(ms))
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}
