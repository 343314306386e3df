//! `--metrics-file`: a profile's results for node_exporter's textfile collector.

use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use super::content::LogContent;
use super::report::Report;
use super::summary::Profile;
use super::verdict::Section;
use crate::failure::Failure;
use crate::output::destination::save_file;
use crate::output::metrics::{Dialect, Kind, Metrics};
use crate::output::text::now_ms;

/// Writes the metrics file, and replaces the old one atomically. If a profile fails before this call, the old file
/// stays, and its ageing timestamp raises an alert.
pub(crate) fn save(path: &Path, profile: &Profile, max_window: Option<Duration>) -> Result<(), Failure> {
    save_file(path, |out| write(out, profile, max_window))
}

fn write(out: &mut dyn Write, profile: &Profile, max_window: Option<Duration>) -> io::Result<()> {
    let mut metrics = Metrics::new(out, Dialect::Prometheus, "redrive_profile_");
    let mut gauge = |name: &str, help: &str, value: &dyn Fn(&Section, &Report) -> Option<f64>| {
        // A section is inconclusive if redrive could not read all of its log. It gets no samples, and so no
        // timestamp, which makes the alert on a stale profile fire.
        let conclusive = profile.sections.iter().filter(|section| !section.is_inconclusive);
        let samples = conclusive.filter_map(|section| {
            let report = section.report.as_ref()?;
            let cluster_id = report.cluster_id.clone().unwrap_or_default();
            Some((vec![("cluster_id", cluster_id), ("topic", report.topic.clone())], value(section, report)?))
        });
        metrics.family(name, Kind::Gauge, help, samples)
    };

    gauge("window_seconds", "Kafka's estimated load window on the slowest broker.", &|_, report| {
        Some(report.analysis.kafka.window.seconds)
    })?;
    gauge("window_high_seconds", "The upper end of the estimate's range.", &|_, report| {
        Some(report.analysis.kafka.window.high_seconds)
    })?;
    gauge("max_window_seconds", "The value of --max-window.", &|_, _| {
        max_window.map(|max| max.as_secs_f64())
    })?;
    // An open-ended window may exceed its estimate by any amount.
    gauge("estimate_valid", "0 if the load may fail, or take any longer than estimated.", &|section, _| {
        Some((!section.is_open_ended).into())
    })?;
    let help = "The age of the oldest open transaction, or 0 if none is open.";
    gauge("oldest_open_transaction_age_seconds", help, &|_, report| {
        Some(oldest_open_ms(report) as f64 / 1000.0)
    })?;
    gauge("log_bytes", "The size of the log.", &|_, report| Some(report.bytes as f64))?;
    gauge("timestamp_seconds", "The Unix time at which the profile ended.", &|_, _| {
        Some(now_ms() as f64 / 1000.0)
    })?;
    metrics.finish()
}

fn oldest_open_ms(report: &Report) -> u64 {
    let oldest = match &report.content {
        LogContent::Transactions(content) => content.oldest_open.iter().map(|open| open.age_ms).max(),
        LogContent::Offsets(content) => content.oldest_open.iter().map(|open| open.age_ms).max(),
    };
    oldest.unwrap_or(0)
}
