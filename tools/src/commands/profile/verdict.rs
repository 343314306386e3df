//! The whole result of the command, and the wording that its text and HTML forms share.

use std::time::Duration;

use serde::Serialize;

use super::analysis::is_long;
use super::broker_log::{FAILURE, Window, longest};
use super::diagnosis::Finding;
use super::estimate::{BrokerEstimate, Estimate, Time};
use super::groups::Group;
use super::report::Report;
use crate::output::html::Tone;
use crate::output::text::{count, counted, cut, duration, size};

/// The maximum number of rows in a ranking. The JSON output has more.
pub(super) const ROWS_MAX: usize = 10;

/// The content of `profile.json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Profile {
    pub(super) verdict: Verdict,
    /// `None` if only broker logs were given.
    #[serde(flatten)]
    pub(super) report: Option<Report>,
    pub(super) observed_windows: Vec<Window>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Verdict {
    pub(super) level: Tone,
    pub(super) headline: String,
    pub(super) detail: String,
    pub(super) max_window_exceeded: bool,
}

impl Verdict {
    /// Whether the command exits with 1.
    pub(super) fn is_bad(&self) -> bool {
        self.level == Tone::Bad
    }
}

impl Profile {
    pub(super) fn new(
        report: Option<Report>,
        observed_windows: Vec<Window>,
        max_window: Option<Duration>,
    ) -> Self {
        let (seconds, mut level, headline, mut detail) = match &report {
            Some(report) => estimated(report),
            None => observed(&observed_windows, max_window),
        };
        if let (Some(_), Some(window)) = (&report, longest(&observed_windows, 1).first()) {
            detail += &format!(" The longest window in the broker log was {}.", time(window.seconds));
        }
        let failed = observed_windows.iter().flat_map(|window| &window.partitions).filter(|load| load.failed);
        if let failed @ 1.. = failed.count() as u64 {
            level = if level == Tone::Good { Tone::Warning } else { level };
            detail += &format!(
                " In the broker log, {} failed: search it for \"{FAILURE}\".",
                counted(failed, "load")
            );
        }
        let max_window_exceeded = max_window.is_some_and(|max| seconds > max.as_secs_f64());
        match max_window.map(duration) {
            Some(max) if max_window_exceeded => {
                (level, detail) = (Tone::Bad, format!("This exceeds --max-window ({max}). {detail}"));
            }
            Some(max) if level != Tone::Bad => {
                detail = format!("This is within --max-window ({max}). {detail}")
            }
            _ => {}
        }
        Self { verdict: Verdict { level, headline, detail, max_window_exceeded }, report, observed_windows }
    }
}

/// Returns the window in seconds, the level, the headline and the detail.
fn estimated(report: &Report) -> (f64, Tone, String, String) {
    let (analysis, window) = (&report.analysis, report.analysis.kafka.window);
    if analysis.kafka.is_heap_exceeded() {
        let detail = format!(
            "About {} would be live. A broker that runs out of heap can go on to serve with ids missing.",
            size(analysis.kafka.heap_bytes())
        );
        return (
            f64::INFINITY,
            Tone::Bad,
            "Kafka would run out of heap while loading this log".to_owned(),
            detail,
        );
    }
    if !report.is_complete {
        let detail = format!(
            "The readable part takes Kafka about {}. Run redrive verify before you restart the broker.",
            time(window.seconds)
        );
        let headline = "The estimate is incomplete, because part of the log could not be read".to_owned();
        return (window.seconds, Tone::Bad, headline, detail);
    }
    let (level, detail) = match analysis.findings.first() {
        Some(main) => (Tone::Warning, format!("{}. Fixing that {}.", main.title, saving(main))),
        None if analysis.is_long => {
            let detail =
                "The log is healthy: no cause stands out. More brokers would each load fewer partitions.";
            (Tone::Good, detail.to_owned())
        }
        None => (Tone::Good, "The log is healthy.".to_owned()),
    };
    let headline = format!("Kafka's load window is about {} ({})", time(window.seconds), range(window));
    (window.seconds, level, headline, detail)
}

fn observed(windows: &[Window], max_window: Option<Duration>) -> (f64, Tone, String, String) {
    let seconds = longest(windows, 1).first().map_or(0.0, |window| window.seconds);
    let detail = format!(
        "The broker log shows {}. Add a log directory or --bootstrap-server for an estimate and its causes.",
        counted(windows.len() as u64, "window")
    );
    let level = if is_long(seconds, max_window) { Tone::Warning } else { Tone::Good };
    (seconds, level, format!("Kafka's longest load window was {}", time(seconds)), detail)
}

/// The assumptions of an estimate, as sentences.
pub(super) fn assumptions(estimate: &Estimate) -> Vec<&str> {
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
    [leaders, hardware].into_iter().chain(estimate.broker_heap_bytes.is_none().then_some(heap)).collect()
}

pub(super) fn time(seconds: f64) -> String {
    duration(Duration::from_micros((seconds * 1e6).round() as u64))
}

pub(super) fn range(estimate: Time) -> String {
    format!("{} to {}", time(estimate.low_seconds), time(estimate.high_seconds))
}

pub(super) fn saving(finding: &Finding) -> String {
    format!(
        "saves {}{}",
        if finding.saving_seconds < 0.001 { "" } else { "about " },
        time(finding.saving_seconds)
    )
}

pub(super) fn node(broker: Option<i32>) -> String {
    broker.map_or_else(|| "unknown".to_owned(), |id| id.to_string())
}

/// Broker, window, range, partitions, ids and live heap.
pub(super) fn broker_row(estimate: &BrokerEstimate) -> [String; 6] {
    let &BrokerEstimate { broker, window, ids, heap_bytes, .. } = estimate;
    let partitions = count(estimate.partitions.len() as u64);
    [node(broker), time(window.seconds), range(window), partitions, count(ids), size(heap_bytes)]
}

/// Start, broker, window, partitions, ids and slowest partition.
pub(super) fn window_row(window: &Window) -> [String; 6] {
    let slowest = window.partitions.iter().max_by(|a, b| a.seconds.total_cmp(&b.seconds));
    [
        window.start.clone().unwrap_or_else(|| "undated".to_owned()),
        node(window.broker),
        time(window.seconds),
        count(window.partitions.len() as u64),
        count(window.ids),
        slowest.map(|load| format!("{} ({})", load.partition, time(load.seconds))).unwrap_or_default(),
    ]
}

/// Pattern, ids, records and live bytes.
pub(super) fn group_row(group: &Group) -> [String; 4] {
    [cut(&group.pattern, 60), count(group.ids), count(group.records), size(group.live_bytes)]
}
