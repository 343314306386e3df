//! `report.html`.

use std::cmp::Reverse;
use std::io;

use super::analysis::Analysis;
use super::broker_log::{Window, longest};
use super::estimate::BrokerEstimate;
use super::report::Report;
use super::verdict::{
    Profile, ROWS_MAX, assumptions, broker_row, effect, group_row, node, range, saving, time, window_row,
};
use crate::output::html::{Axis, Bars, Color, Page, Unit};
use crate::output::text::{count, counted, cut, percent, short, size};

/// The maximum number of partitions in a chart.
const PARTITIONS_MAX: usize = 200;
const ID_CHARS_MAX: usize = 120;
const QUEUED: &str = "Kafka, queued";
const LOADING: &str = "Kafka, loading";
const REDRIVE: &str = "redrive";

pub(super) fn render(profile: &Profile) -> io::Result<String> {
    let Profile { verdict, report, log } = profile;
    let subtitle = report.as_ref().map_or("From the broker log".to_owned(), |report| {
        let partitions = counted(report.partitions_loaded as u64, "partition");
        let cluster = report.cluster().map(|cluster| format!("{cluster} · ")).unwrap_or_default();
        format!("{cluster}{} · {partitions} · as of {}", report.topic, report.analysis.clock)
    });
    let mut page = Page::new("Transaction coordinator load profile", &subtitle);
    page.verdict(verdict.level, &verdict.headline, &verdict.detail);
    if let Some(report) = report {
        summary(&mut page, report);
        timelines(&mut page, report);
    }
    observed(&mut page, &log.windows);
    if let Some(report) = report {
        bytes(&mut page, report);
        ids(&mut page, report);
        open_transactions(&mut page, &report.analysis);
    }
    page.render()
}

fn summary(page: &mut Page, report: &Report) {
    let Analysis { kafka, findings, .. } = &report.analysis;
    let superseded =
        report.superseded_bytes.map(|bytes| format!("{} superseded", percent(bytes, report.bytes)));
    let conditions = format!("{}, {} cache", counted(report.threads as u64, "thread"), report.cache);
    match kafka.is_heap_exceeded() {
        true => page.figure("Kafka, estimated", "fails", "out of heap"),
        false => page.figure("Kafka, estimated", &time(kafka.window.seconds), &range(kafka.window)),
    };
    page.figure("redrive, measured", &time(report.elapsed.as_secs_f64()), &conditions)
        .figure("Log size", &size(report.bytes), &superseded.unwrap_or_default())
        .figure("Transactional ids", &short(report.ids), &kafka.heap());
    if !report.errors.is_empty() {
        page.heading("Unreadable data").table(&["`Error"], report.errors.iter().map(|error| [error.clone()]));
    }
    if !findings.is_empty() {
        page.heading("Causes");
    }
    for (finding, rank) in findings.iter().zip(1..) {
        let (action, effect) = (&finding.action, effect(finding));
        let mut rows = vec![("Evidence", &*finding.evidence), ("Preconditions", &action.preconditions)];
        for step in &action.steps {
            rows.push(("Action", &step.text));
            rows.extend(step.command.as_deref().map(|command| ("$", command)));
        }
        rows.push(("Takes effect", &effect));
        page.card(&format!("{rank}. {}", finding.title), &saving(finding), &rows);
    }
    if findings.len() > 1 {
        page.text("Causes can overlap, so their savings do not add up.");
    }
}

fn timeline() -> Bars {
    let mut bars = Bars::new(Axis::new(Unit::Seconds).title("time since the election, by partition"));
    bars.series(QUEUED, Color::PaleOrange).series(LOADING, Color::Orange);
    bars
}

fn timelines(page: &mut Page, report: &Report) {
    let kafka = &report.analysis.kafka;
    page.heading("Load timeline").text(
        "Kafka loads one partition at a time, and clients get COORDINATOR_LOAD_IN_PROGRESS until theirs is done. \
         The order can differ on a broker.",
    );
    for broker in kafka.brokers.iter().take(ROWS_MAX) {
        if kafka.brokers.len() > 1 {
            page.text(&format!("Broker {}: {}", node(broker.broker), time(broker.window.seconds)));
        }
        page.chart(
            "Kafka's estimated and redrive's measured time per partition",
            &estimated_timeline(broker, report),
        );
        note_omitted(page, broker.partitions.len());
    }
    let columns = ["Broker", ">Window", ">Range", ">Partitions", ">Ids", ">Live heap"];
    page.table(&columns, kafka.brokers.iter().map(broker_row)).text(&assumptions(kafka).join(" "));
}

fn estimated_timeline(broker: &BrokerEstimate, report: &Report) -> Bars {
    let mut bars = timeline();
    bars.series(REDRIVE, Color::Blue);
    for kafka in broker.partitions.iter().take(PARTITIONS_MAX) {
        let own = report.partitions.iter().find(|own| own.partition == kafka.partition);
        let own = own.map_or(0.0, |own| own.end().as_secs_f64());
        let (start, end) = (kafka.wait_seconds, kafka.wait_seconds + kafka.load.seconds);
        let spans = [(QUEUED, 0.0, start), (LOADING, start, end)];
        let note = format!("{} vs {}", Unit::Seconds.format(end), Unit::Seconds.format(own));
        bars.spans(&kafka.partition.to_string(), spans, &note).beside(REDRIVE, own);
    }
    bars
}

fn note_omitted(page: &mut Page, partitions: usize) {
    if partitions > PARTITIONS_MAX {
        page.text(&format!(
            "The chart shows {PARTITIONS_MAX} of {partitions} partitions; profile.json has all."
        ));
    }
}

fn observed(page: &mut Page, windows: &[Window]) {
    let shown = longest(windows, ROWS_MAX);
    let Some(first) = shown.first() else { return };
    let mut bars = timeline();
    for load in first.partitions.iter().take(PARTITIONS_MAX) {
        let start = load.start_seconds + load.wait_seconds;
        let spans = [(QUEUED, load.start_seconds, start), (LOADING, start, start + load.seconds)];
        bars.spans(&load.partition.to_string(), spans, &time(load.wait_seconds + load.seconds));
    }
    let total = counted(windows.len() as u64, "window");
    page.heading("Observed windows")
        .text(&format!("The broker log has {total}. The longest is listed first, and drawn below."))
        .table(
            &["Start", ">Broker", ">Window", ">Partitions", ">Ids", ">Slowest partition"],
            shown.iter().copied().map(window_row),
        )
        .chart("The longest observed window per partition", &bars);
    note_omitted(page, first.partitions.len());
}

fn bytes(page: &mut Page, report: &Report) {
    let mut bars = Bars::new(Axis::new(Unit::Bytes).title("log size, by partition"));
    bars.series("live", Color::Green).series("superseded", Color::Gray);
    let mut partitions: Vec<_> = report.partitions.iter().collect();
    partitions.sort_by_key(|partition| Reverse(partition.bytes));
    for partition in partitions.iter().take(PARTITIONS_MAX) {
        let all = partition.bytes as f64;
        let spans = match partition.live_bytes {
            Some(live) => vec![("superseded", live as f64, all), ("live", 0.0, live as f64)],
            None => vec![("unknown", 0.0, all)],
        };
        bars.spans(&partition.partition.to_string(), spans, &size(partition.bytes));
    }
    page.heading("Live and superseded bytes")
        .text("Only the latest record of each id is live, but Kafka decodes every record.")
        .chart("Live and superseded bytes per partition", &bars);
    note_omitted(page, partitions.len());
}

fn ids(page: &mut Page, report: &Report) {
    let groups = report.analysis.id_groups.iter().take(ROWS_MAX);
    let mut bars = Bars::new(Axis::new(Unit::Count).title("ids"));
    for group in groups.clone() {
        bars.bar(&cut(&group.pattern, 60), "", group.ids as f64, None);
    }
    page.heading("Id groups");
    if report.ids == 0 {
        page.text("The log has no live ids.");
        return;
    }
    let rows = groups.map(|group| group_row(group).into_iter().chain([cut(&group.example, ID_CHARS_MAX)]));
    let busiest = report.busiest_ids.iter();
    page.text(
        "The largest groups of ids with similar names. A * stands for numbers, UUIDs and random suffixes.",
    )
    .chart("Ids per group", &bars)
    .table(&["`Pattern", ">Ids", ">Records", ">Live bytes", "`Example"], rows)
    .heading("Busiest ids")
    .table(
        &["`Transactional id", ">Partition", ">Records"],
        busiest
            .map(|id| [cut(&id.transactional_id, ID_CHARS_MAX), id.partition.to_string(), count(id.records)]),
    );
}

fn open_transactions(page: &mut Page, analysis: &Analysis) {
    page.heading("Open transactions by age");
    if analysis.oldest_open.is_empty() {
        page.text("No transaction is open.");
        return;
    }
    let mut bars = Bars::new(Axis::new(Unit::Count).title("transactions"));
    for class in &analysis.open_by_age {
        bars.bar(class.age, "", class.transactions as f64, None);
    }
    let rows = analysis.oldest_open.iter().map(|open| {
        let [age, timeout] = [open.age_ms as f64, open.timeout_ms.into()].map(|ms| time(ms / 1e3));
        [cut(&open.id.transactional_id, ID_CHARS_MAX), age, timeout, open.transaction_status.to_owned()]
    });
    page.text("These transactions cannot end during a load, and read_committed consumers wait for them.")
        .chart("Open transactions by age", &bars)
        .table(&["`Oldest", ">Age", ">Timeout", "State"], rows);
}
