//! A probe's results as text, metrics, an HdrHistogram log and HTML.

use std::cmp::Reverse;
use std::io::{self, Write};
use std::time::Duration;

use redrive::internals::ColdSort;

use super::windows::{Cause, Partition, Report, Subject, Window};
use crate::input::coordinator::Coordinator;
use crate::output::hlog::{self, Interval};
use crate::output::html::{Axis, Bars, Color, Page, Tone};
use crate::output::text::{counted, duration, sanitize, utc};

const TABLE_ROWS_MAX: usize = 100;

pub(super) fn window_line(window: &Window) -> String {
    let subject = window.subject.describe(window.topic);
    let [start, _, length, brokers, causes] = cells(window);
    format!("{start} UTC  {subject} unavailable for {length}, broker {brokers}: {causes}")
}

/// The last line of the text output.
pub(super) fn summary(report: &Report) -> String {
    let unobserved = unobserved(report).map(|text| format!("; {text}")).unwrap_or_default();
    format!("cluster {}: {}{unobserved}", cluster(report), headline(report))
}

fn cluster(report: &Report) -> String {
    sanitize(&format!("{} at {}", report.cluster_id, report.bootstrap_server))
}

fn unobserved(report: &Report) -> Option<String> {
    let ms = report.partitions.iter().map(|partition| partition.unobserved_ms).max().filter(|ms| *ms > 0)?;
    Some(format!(
        "up to {} per partition was unobserved, while the probe was throttled, connecting or paused",
        time(ms)
    ))
}

fn headline(report: &Report) -> String {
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
        0 => format!("{totals}; the longest lasted {longest}"),
        open => format!("{totals}, {open} still open; the longest lasted at least {longest}"),
    }
}

pub(super) fn open_metrics(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    metrics(out, report, "")
}

/// Prometheus's text format. Unlike OpenMetrics, it declares a counter by the name of its samples.
pub(super) fn prometheus(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    metrics(out, report, "_total")
}

fn metrics(out: &mut dyn Write, report: &Report, declared_suffix: &str) -> io::Result<()> {
    let escape = |label: &String| sanitize(label).replace('\\', "\\\\").replace('"', "\\\"");
    let [id, address] = [&report.cluster_id, &report.bootstrap_server].map(escape);
    let info = "redrive_probe_cluster_info";
    writeln!(out, "# TYPE {info} gauge\n# HELP {info} The probed cluster.")?;
    writeln!(out, "{info}{{cluster_id=\"{id}\",bootstrap_server=\"{address}\"}} 1")?;
    // A new label would end the series of a probe that watches only the transaction log.
    let names_topics = report.has(Coordinator::Group);
    let mut family =
        |name: &str, kind: &str, help: &str, samples: &dyn Fn(&Partition) -> Vec<(String, f64)>| {
            let name = format!("redrive_probe_{name}");
            let (declared, suffix) = if kind == "counter" { (declared_suffix, "_total") } else { ("", "") };
            writeln!(out, "# TYPE {name}{declared} {kind}\n# HELP {name}{declared} {help}")?;
            for partition in &report.partitions {
                let topic = partition.topic;
                let subject = match &partition.subject {
                    Subject::Partition(number) if names_topics => {
                        format!("topic=\"{}\",partition=\"{number}\"", topic.topic())
                    }
                    Subject::Partition(number) => format!("partition=\"{number}\""),
                    Subject::Name(name) => {
                        format!("{}=\"{}\"", topic.choose("transactional_id", "group"), escape(name))
                    }
                };
                for (labels, value) in samples(partition) {
                    writeln!(out, "{name}{suffix}{{{subject}{labels}}} {value}")?;
                }
            }
            io::Result::Ok(())
        };
    let one = |value| vec![(String::new(), value)];
    family("available", "gauge", "Whether the coordinator answered the last probe.", &|p| {
        if p.is_probed() { one(p.open.is_none().into()) } else { Vec::new() }
    })?;
    family("windows", "counter", "Windows of unavailability.", &|p| one(p.windows as f64))?;
    family("longest_window_seconds", "gauge", "The longest window.", &|p| one(seconds(p.longest_ms)))?;
    family("unavailable_seconds", "counter", "Time in windows, by cause.", &|p| {
        Cause::ALL
            .map(|cause| (format!(",cause=\"{}\"", cause.name()), seconds(p.unavailable_ms[cause as usize])))
            .into()
    })?;
    let help = "Time in which the probe was throttled, connecting or paused.";
    family("unobserved_seconds", "counter", help, &|p| one(seconds(p.unobserved_ms)))?;
    writeln!(out, "# EOF")
}

pub(super) fn histograms(out: &mut dyn Write, report: &Report) -> io::Result<()> {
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

pub(super) fn html(out: &mut dyn Write, report: &Report) -> io::Result<()> {
    let subtitle = format!(
        "Cluster {}, from {} to {} UTC",
        cluster(report),
        clock(report.start_ms),
        clock(report.end_ms)
    );
    let title = match Coordinator::ALL.map(|topic| report.has(topic)) {
        [true, false] => "Transaction coordinator availability",
        [false, true] => "Group coordinator availability",
        _ => "Coordinator availability",
    };
    let mut page = Page::new(title, &subtitle);
    let tone = match report.windows.back() {
        None => Tone::Good,
        Some(last) => last.to_broker.map_or(Tone::Bad, |_| Tone::Warning),
    };
    let detail = format!(
        "Each partition was probed every {}. A window runs from the first failed probe to the next successful one.",
        time(report.interval_ms)
    );
    page.verdict(tone, &headline(report), &detail);
    if let Some(unobserved) = unobserved(report) {
        page.text(&format!("Windows may be missing: {unobserved}."));
    }
    if let Some(first_ms) = report.windows.iter().map(|window| window.start_ms).min() {
        let mut longest: Vec<_> = report.windows.iter().collect();
        longest.cold_sort_by_key(|window| Reverse(window.duration_ms));
        page.heading("Timeline");
        for topic in
            Coordinator::ALL.into_iter().filter(|of| report.windows.iter().any(|window| window.topic == *of))
        {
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

fn timeline(report: &Report, topic: Coordinator, origin_ms: u64) -> Bars {
    // Indexed by cause. Kafka's names are too long for a narrow screen.
    const SERIES: [(&str, Color); Cause::ALL.len()] = [
        ("disconnected", Color::Gray),
        ("no response", Color::Purple),
        ("not available (15)", Color::Red),
        ("not coordinator (16)", Color::Blue),
        ("loading (14)", Color::Orange),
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
            (SERIES[phase.cause as usize].0, seconds(start_ms), seconds(start_ms + phase.duration_ms))
        });
        // The chart is about one topic, so the label needs none.
        let label = partition.subject.label(Coordinator::Transaction);
        bars.spans(&label, spans, &time(partition.unavailable_ms.iter().sum()));
    }
    bars
}

fn cells(window: &Window) -> [String; 5] {
    let brokers = [window.from_broker, window.to_broker];
    let is_partial = brokers.contains(&None) || window.unobserved_ms > 0;
    let causes = Cause::ALL
        .iter()
        .filter_map(|&cause| Some(format!("{} {}", cause.name(), time(window.time_ms(cause)?))));
    [
        utc(window.start_ms.cast_signed()),
        window.subject.label(window.topic),
        format!("{}{}", if is_partial { "at least " } else { "" }, time(window.duration_ms)),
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
