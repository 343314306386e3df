//! Renders a profile as `report.html`: the verdict, and then each coordinator's causes, timelines and statistics.
//!
//! In the column titles of a table, a leading `>` aligns the column to the right, and a leading backtick sets it as
//! code.

use std::cmp::Reverse;
use std::io;

use redrive::internals::ColdSort;

use super::content::{LogContent, Offsets, Transactions};
use super::report::Report;
use super::summary::Profile;
use super::verdict::{
    ROWS_MAX, Section, abandoned_row, assumptions, broker_row, busy_row, effect, group_row, node, open_row,
    range, saving, takeover_row, time, window_row,
};
use crate::commands::profile::explanation::analysis::Analysis;
use crate::commands::profile::explanation::broker_log::{Window, longest};
use crate::commands::profile::explanation::estimate::BrokerEstimate;
use crate::output::html::{Axis, Bars, Color, Page, Unit};
use crate::output::text::{count, counted, cut, percent, short, size};

/// The maximum number of partitions in a chart.
const PARTITIONS_MAX: usize = 200;
const ID_CHARS_MAX: usize = 120;
const LABEL_CHARS_MAX: usize = 60;
/// The series of a chart that has only one, and so needs no name for it.
const UNNAMED_SERIES: &str = "";
const QUEUED: &str = "Kafka, queued";
const LOADING: &str = "Kafka, loading";
const REDRIVE: &str = "redrive";

pub(crate) fn render(profile: &Profile) -> io::Result<String> {
    let Profile { verdict, situation, sections, .. } = profile;
    let subtitle = subtitle(sections);
    let title = match &sections[..] {
        [only] => {
            only.coordinator.choose("Transaction coordinator load profile", "Group coordinator load profile")
        }
        _ => "Coordinator load profile",
    };

    let mut page = Page::new(title, &subtitle);
    situation.render(&mut page);
    page.verdict(verdict.level, &verdict.headline, &profile.lead());
    if let Some(caveat) = verdict.caveat() {
        page.text(&caveat);
    }

    // A coordinator with a bad verdict comes first, and then the one with the longer window.
    let mut sections: Vec<_> = sections.iter().collect();
    sections.cold_sort_by_key(|of| {
        let has_longer_window = verdict.longer_window == Some(of.coordinator);
        Reverse((of.verdict.is_bad(), has_longer_window))
    });
    for &of in &sections {
        if sections.len() > 1 {
            page.part(&format!("{}: the {} coordinator", of.coordinator.topic(), of.coordinator.name()))
                .text(&format!("{}. {}", of.verdict.headline, of.verdict.detail));
        }
        section(&mut page, of);
    }
    page.render()
}

/// The cluster, each profiled topic with its number of partitions, and the time, separated by dots.
fn subtitle(sections: &[Section]) -> String {
    let reports: Vec<_> = sections.iter().flat_map(|section| &section.report).collect();
    let Some(first) = reports.first() else { return "From the broker log".to_owned() };
    let mut parts = Vec::from_iter(first.cluster());
    for report in &reports {
        parts.push(format!("{} · {}", report.topic, counted(report.partitions_loaded as u64, "partition")));
    }
    format!("{} · as of {}", parts.join(" · "), first.analysis.clock)
}

fn section(page: &mut Page, Section { report, log, .. }: &Section) {
    if let Some(report) = report {
        summary(page, report);
        causes(page, &report.analysis);
        timelines(page, report);
    }
    observed(page, &log.windows);
    let Some(report) = report else { return };
    bytes(page, report);
    match &report.content {
        LogContent::Transactions(content) => {
            ids(page, report, content);
            open_transactions(page, content);
        }
        LogContent::Offsets(content) => groups(page, content),
    }
}

fn summary(page: &mut Page, report: &Report) {
    let kafka = &report.analysis.kafka;
    let superseded =
        report.superseded_bytes.map(|bytes| format!("{} superseded", percent(bytes, report.bytes)));
    let conditions = format!("{}, {} cache", counted(report.threads as u64, "thread"), report.cache);
    match kafka.is_heap_exceeded() {
        true => page.figure("Kafka, estimated", "fails", "out of heap"),
        false => page.figure("Kafka, estimated", &time(kafka.window.seconds), &range(kafka.window)),
    };
    page.figure("redrive, measured", &time(report.elapsed.as_secs_f64()), &conditions)
        .figure("Log size", &size(report.bytes), &superseded.unwrap_or_default())
        .figure(
            report.coordinator.choose("Transactional ids", "Live keys"),
            &short(report.ids),
            &kafka.heap(),
        );
    if !report.errors.is_empty() {
        let heading = if report.is_only_unread { "Data that was not read" } else { "Unreadable data" };
        page.heading(heading).table(&["`Error"], report.errors.iter().map(|error| [error.clone()]));
    }
}

fn causes(page: &mut Page, analysis: &Analysis) {
    let findings = &analysis.findings;
    if !findings.is_empty() {
        page.heading("Causes");
    }
    if let Some(index) = analysis.quicker_fix() {
        let quickest = &findings[index];
        page.text(&format!(
            "Cause {} has the quickest fix, which {} and takes effect {}.",
            index + 1,
            saving(quickest),
            quickest.action.delay
        ));
    }

    for (finding, rank) in findings.iter().zip(1..) {
        let effect = effect(finding);
        // Each row is a label and a text. An empty label continues the row above, and `$` marks a command.
        let mut rows = vec![("Evidence", &*finding.evidence), ("Takes effect", &effect)];
        for step in &finding.action.steps {
            rows.push(("Action", &step.text));
            rows.extend(step.preconditions.iter().map(|sentence| ("", &**sentence)));
            rows.extend(step.command.as_deref().map(|command| ("$", command)));
        }
        page.card(&format!("{rank}. {}", finding.title), &saving(finding), &rows);
    }
    if findings.len() > 1 {
        page.text("Causes can overlap, so their savings do not add up.");
    }
}

fn empty_timeline() -> Bars {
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
    let columns = [
        "Broker",
        ">Window",
        ">Range",
        ">Partitions",
        report.coordinator.choose(">Ids", ">Keys"),
        ">Live heap",
    ];
    page.table(&columns, kafka.brokers.iter().map(broker_row)).text(&assumptions(report).join(" "));
    if !kafka.takeovers.is_empty() {
        let columns = ["Follower", "Replacing", ">Window", ">Range", ">Partitions", ">Size"];
        page.table(&columns, kafka.takeovers.iter().map(takeover_row));
    }
}

/// Draws Kafka's estimated wait and load time for each partition of a broker, beside redrive's measured time.
fn estimated_timeline(broker: &BrokerEstimate, report: &Report) -> Bars {
    let mut bars = empty_timeline();
    bars.series(REDRIVE, Color::Blue);
    for kafka in broker.partitions.iter().take(PARTITIONS_MAX) {
        let measured = report.partitions.iter().find(|loaded| loaded.partition == kafka.partition);
        let redrive_end = measured.map_or(0.0, |loaded| loaded.end().as_secs_f64());
        let start = kafka.wait_seconds;
        let end = start + kafka.load.seconds;
        let spans = [(QUEUED, 0.0, start), (LOADING, start, end)];
        let note = format!("{} vs {}", Unit::Seconds.format(end), Unit::Seconds.format(redrive_end));
        bars.spans(&kafka.partition.to_string(), spans, &note).beside(REDRIVE, redrive_end);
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
    let mut bars = empty_timeline();
    for load in first.partitions.iter().take(PARTITIONS_MAX) {
        let start = load.start_seconds + load.wait_seconds;
        let spans = [(QUEUED, load.start_seconds, start), (LOADING, start, start + load.seconds)];
        bars.spans(&load.partition.to_string(), spans, &time(load.wait_seconds + load.seconds));
    }
    let total = counted(windows.len() as u64, "window");
    page.heading("Observed windows")
        .text(&format!("The broker log has {total}. The longest is listed first, and drawn below."))
        .table(
            &[
                "Start",
                ">Broker",
                ">Window",
                ">Partitions",
                first.topic.choose(">Ids", ">Records"),
                ">Slowest partition",
            ],
            shown.iter().copied().map(window_row),
        )
        .chart("The longest observed window per partition", &bars);
    note_omitted(page, first.partitions.len());
}

fn bytes(page: &mut Page, report: &Report) {
    let mut bars = Bars::new(Axis::new(Unit::Bytes).title("log size, by partition"));
    bars.series("live", Color::Green).series("superseded", Color::Gray);
    let mut partitions: Vec<_> = report.partitions.iter().collect();
    partitions.cold_sort_by_key(|partition| Reverse(partition.bytes));
    for partition in partitions.iter().take(PARTITIONS_MAX) {
        let all = partition.bytes as f64;
        let spans = match partition.live_bytes {
            Some(live) => vec![("superseded", live as f64, all), ("live", 0.0, live as f64)],
            None => vec![("unknown", 0.0, all)],
        };
        bars.spans(&partition.partition.to_string(), spans, &size(partition.bytes));
    }
    page.heading("Live and superseded bytes")
        .text(&format!(
            "Only the latest record of each {} is live, but Kafka decodes every record.",
            report.noun()
        ))
        .chart("Live and superseded bytes per partition", &bars);
    note_omitted(page, partitions.len());
}

fn ids(page: &mut Page, report: &Report, content: &Transactions) {
    let groups = content.id_groups.iter().take(ROWS_MAX);
    let mut bars = Bars::new(Axis::new(Unit::Count).title("ids"));
    for group in groups.clone() {
        bars.bar(&cut(&group.pattern, LABEL_CHARS_MAX), UNNAMED_SERIES, group.ids as f64, None);
    }
    page.heading("Id groups");
    if report.ids == 0 {
        page.text("The log has no live ids.");
        return;
    }
    let rows = groups.map(|group| group_row(group).into_iter().chain([cut(&group.example, ID_CHARS_MAX)]));
    let busiest = content.busiest_ids.iter();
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

fn open_transactions(page: &mut Page, content: &Transactions) {
    page.heading("Open transactions by age");
    if content.oldest_open.is_empty() {
        page.text("No transaction is open.");
        return;
    }
    let mut bars = Bars::new(Axis::new(Unit::Count).title("transactions"));
    for class in &content.open_by_age {
        bars.bar(class.age, UNNAMED_SERIES, class.transactions as f64, None);
    }
    let rows = content.oldest_open.iter().map(|open| {
        let age = time(open.age_ms as f64 / 1e3);
        let timeout = time(f64::from(open.timeout_ms) / 1e3);
        [cut(&open.id.transactional_id, ID_CHARS_MAX), age, timeout, open.transaction_status.to_owned()]
    });
    page.text("These transactions cannot end during a load, and read_committed consumers wait for them.")
        .chart("Open transactions by age", &bars)
        .table(&["`Oldest", ">Age", ">Timeout", "State"], rows);
}

fn groups(page: &mut Page, content: &Offsets) {
    if !content.busiest_groups.is_empty() {
        let mut bars = Bars::new(Axis::new(Unit::Count).title("commits in the log"));
        for busy in &content.busiest_groups {
            bars.bar(&cut(&busy.group, LABEL_CHARS_MAX), UNNAMED_SERIES, busy.commits as f64, None);
        }
        page.heading("Busiest groups")
            .text("Each commit of a partition is one record. The interval is the mean time between two of them, for the group's busiest partition.")
            .chart("Commits per group", &bars)
            .table(&["`Group", ">Partition", ">Commits", ">Offsets", ">Interval"], content.busiest_groups.iter().map(busy_row));
    }
    if !content.abandoned_groups.is_empty() {
        page.heading("Abandoned groups")
            .text("They have no members, and no commit for a day. A * stands for numbers, UUIDs and random suffixes.")
            .table(&["`Pattern", ">Groups", ">Keys", ">Live bytes"], content.abandoned_groups.iter().take(ROWS_MAX).map(abandoned_row));
    }
    if !content.oldest_open.is_empty() {
        page.heading("Open transactions")
            .text("The cleaner stops before the oldest one of each partition.")
            .table(
                &[">Producer id", ">Partition", ">First offset", ">Age"],
                content.oldest_open.iter().map(open_row),
            );
    }
}
