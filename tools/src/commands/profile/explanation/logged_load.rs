//! Decides whether a broker log ends in a load that is still running, or was only cut off during one.
//!
//! The load counts as running if the log's last line is recent. The log's times have no zone, so they are tried both as
//! UTC and in this machine's zone. If the broker is known to be running, the line may be recent in any zone. Any other
//! load that the log ends in may still be running, because a broker can be quiet for as long as one partition takes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::broker_log::{BrokerLog, ObservedLoad, Outcome, Window};
use super::calibration::ZONE_MS_MAX;
use super::estimate::broker_name;
use crate::diagnosis::loading::{Age, FinishedLoad, OpenLoad};
use crate::output::text::{duration, utc};

/// A last line is recent up to this age.
const RECENT_MS: i64 = 300_000;
/// How far the broker's clock may be ahead of this machine's.
const CLOCK_SKEW_MS: i64 = 60_000;

/// A load that a broker log ends in.
#[derive(Debug)]
pub(crate) struct LoggedLoad {
    /// The index of its window in the broker log.
    pub(crate) window: usize,
    /// The load as of the last line.
    pub(crate) load: OpenLoad,
    /// The time of that line in the log's own zone.
    pub(crate) last_line_ms: i64,
    /// The Unix time of that line, if it is recent.
    pub(crate) recent_ms: Option<i64>,
    /// Whether the load is taken to be running now. If not, it only may be.
    pub(crate) is_current: bool,
}

impl LoggedLoad {
    /// Returns at most one load for each broker. `is_running` says whether a broker is known to be running.
    pub(crate) fn find(log: &BrokerLog, now_ms: i64, is_running: impl Fn(Option<i32>) -> bool) -> Vec<Self> {
        let mut found = Vec::new();
        for (&broker, &last_line_ms) in &log.coverage.last_line_ms {
            let Some(window) = log.windows.iter().rposition(|window| window.broker == broker) else {
                continue;
            };
            let Some(load) = open_load(&log.windows[window], last_line_ms) else { continue };

            let recent_ms = recent_time(last_line_ms, now_ms);
            // No zone explains a larger difference, so such a log is an old file even if its broker runs.
            let may_be_recent = now_ms.abs_diff(last_line_ms) <= (ZONE_MS_MAX + RECENT_MS).unsigned_abs();
            let reaches_present = recent_ms.is_some() || (may_be_recent && is_running(broker));
            // The end of the load may be in the part of an export that was cut off.
            let is_current = reaches_present && log.coverage.shortfall.is_none();
            found.push(Self { window, load, last_line_ms, recent_ms, is_current });
        }
        found
    }

    /// The load at the moment when the log was read, if the broker had logged nothing more by then.
    pub(crate) fn at(&self, read_ms: i64) -> OpenLoad {
        let mut load = self.load.clone();
        if let Some(recent_ms) = self.recent_ms {
            let silence = read_ms.saturating_sub(recent_ms).max(0) as f64 / 1e3;
            load.current_seconds += silence;
            load.age.min_seconds += silence;
            load.age.max_seconds = (!load.has_unknown_queue).then_some(load.age.min_seconds);
            load.has_missed_start = false;
        }
        load
    }

    /// Completes `live`, a load that the cluster reports, with the start and the finished partitions from the broker
    /// log. Does nothing if `live` is a different load.
    pub(crate) fn complete(&self, live: &mut OpenLoad, now_ms: i64) {
        let logged = self.at(now_ms);
        let is_same_coordinator = (logged.coordinator, logged.broker) == (live.coordinator, live.broker);
        // If the log shows a partition as ready that is pending now, then a new load has begun since.
        let has_begun_again = !logged.ready.is_disjoint(&live.pending);
        if !is_same_coordinator || has_begun_again {
            return;
        }

        if logged.pending == live.pending {
            live.current_seconds = live.current_seconds.max(logged.current_seconds);
            live.has_missed_start &= logged.has_missed_start;
        }
        if logged.age.min_seconds > live.age.min_seconds {
            live.age = logged.age;
        }
        // After a failover, the broker also serves partitions that were never part of this load.
        if !logged.has_unknown_queue {
            live.ready.retain(|number| logged.ready.contains(number) || logged.pending.contains(number));
        }
        // Where both sources have timed a partition, the log's time is used. The log's loads are older, so they go
        // first.
        live.finished.retain(|load| load.partitions.iter().all(|number| !logged.ready.contains(number)));
        live.finished.splice(..0, logged.finished);
    }
}

/// Whether a log would show any load that is in progress at `now_ms`.
pub(crate) fn shows_the_present(log: &BrokerLog, now_ms: i64) -> bool {
    log.coverage.shows_the_present(|ms| recent_time(ms, now_ms).is_some())
}

/// The sentence about the load that ended last. Returns `None` unless that load is dated and has succeeded.
pub(crate) fn last_end(logs: &[&BrokerLog], now_ms: i64) -> Option<String> {
    let end_ms =
        |window: &Window| Some(window.start_ms?.saturating_add((window.seconds * 1e3).round() as i64));
    let last = logs.iter().flat_map(|log| &log.windows).max_by_key(|window| end_ms(window))?;
    let has_failed = last.partitions.iter().any(|load| load.failed);
    if has_failed || last.was_interrupted() || last.unfinished().next().is_some() {
        return None;
    }

    let end_ms = end_ms(last)?;
    let age_seconds = recent_time(end_ms, now_ms).map(|ms| now_ms.saturating_sub(ms) / 1000);
    let age = match age_seconds {
        Some(seconds @ 1..) => format!(", {} ago", duration(Duration::from_secs(seconds.unsigned_abs()))),
        _ => String::new(),
    };
    let broker = broker_name(last.broker);
    Some(format!("The last load in the broker log ended at {} on {broker}{age}.", utc(end_ms)))
}

/// The state of a window at the log's last line. Returns `None` if its loads had ended by then, or if the broker's
/// process had.
fn open_load(window: &Window, last_line_ms: i64) -> Option<OpenLoad> {
    // All times below are seconds from the start of the window.
    let end = |load: &ObservedLoad| load.start_seconds + load.wait_seconds + load.seconds;
    let elapsed = last_line_ms.saturating_sub(window.start_ms?) as f64 / 1e3;
    let queue: Vec<_> = window.unfinished().filter(|load| load.is_open).collect();
    let first_election = queue.iter().map(|load| load.start_seconds).reduce(f64::min)?;
    let pending: BTreeSet<_> = queue.iter().map(|load| load.partition).collect();

    let finished: Vec<_> =
        window.partitions.iter().filter(|load| load.outcome == Outcome::Finished && !load.failed).collect();
    let last_end = finished.iter().map(|load| end(load)).fold(0.0, f64::max);
    let timed = |load: &&ObservedLoad| FinishedLoad {
        partitions: vec![load.partition],
        seconds: load.seconds,
        has_missed_start: false,
    };

    Some(OpenLoad {
        coordinator: window.topic,
        broker: window.broker,
        ready: finished
            .iter()
            .map(|load| load.partition)
            .filter(|number| !pending.contains(number))
            .collect(),
        has_unknown_queue: window.lacks_elections,
        // The time since the last line is unknown, unless that line is recent.
        has_missed_start: true,
        pending,
        finished: finished.iter().map(timed).collect(),
        current_seconds: (elapsed - last_end.max(first_election)).max(0.0),
        age: Age { min_seconds: elapsed, max_seconds: None },
        ..OpenLoad::default()
    })
}

/// Converts a time of the log to Unix time, if UTC or this machine's zone makes it recent.
fn recent_time(logged_ms: i64, now_ms: i64) -> Option<i64> {
    let offsets_ms = [0].into_iter().chain(local_offset_ms(now_ms));
    let mut times_ms = offsets_ms.map(|offset_ms| logged_ms.saturating_sub(offset_ms));
    times_ms.find(|ms| (-CLOCK_SKEW_MS..=RECENT_MS).contains(&now_ms.saturating_sub(*ms)))
}

/// This machine's offset from UTC, by `TZ` or else by `/etc/localtime`.
fn local_offset_ms(now_ms: i64) -> Option<i64> {
    let from_file = |path: &Path| {
        if !path.is_file() {
            return None;
        }
        let bytes = fs::read(path).ok()?;
        TimeZone::tzif("local", &bytes).ok()
    };
    let zone = match env::var("TZ") {
        Ok(name) => from_file(&Path::new("/usr/share/zoneinfo").join(name.trim_start_matches(':')))
            .or_else(|| TimeZone::posix(&name).ok()),
        Err(_) => from_file(Path::new("/etc/localtime")),
    };
    let offset = zone?.to_offset(Timestamp::from_millisecond(now_ms).ok()?);
    Some(i64::from(offset.seconds()) * 1000)
}
