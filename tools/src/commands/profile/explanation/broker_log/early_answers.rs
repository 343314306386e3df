//! Finds the periods in which a group coordinator of Kafka 4 answered before it had loaded.
//!
//! If a broker resigns and is elected again during a load, the end of that load activates the new, empty coordinator:
//!
//! ```text
//! Scheduling loading of metadata from __consumer_offsets-7 with epoch 1
//! Scheduling unloading of metadata for __consumer_offsets-7 with epoch OptionalInt[2]
//! Scheduling loading of metadata from __consumer_offsets-7 with epoch 3
//! Finished loading of metadata from __consumer_offsets-7 with epoch 1 …
//! Ignored load completion from __consumer_offsets-7 because context is in ACTIVE state.
//! ```
//!
//! The period is between the last two lines. The "Ignored" line is missing if the broker resigns again, or if the log
//! ends first.

use std::collections::BTreeMap;

use serde::Serialize;

use super::events::{Event, GroupEvent, Step};
use super::loads::{Timed, elapsed_ms};
use super::time::Time;
use crate::load_model::Loader;
use crate::output::text::utc;

/// A period of wrong answers about one partition. Its times are in the log's own zone, and `None` if the log lacks
/// them.
#[derive(Debug, Serialize)]
pub(crate) struct EarlyAnswers {
    pub(crate) broker: Option<i32>,
    pub(crate) partition: i32,
    pub(crate) start: Option<String>,
    pub(crate) end: Option<String>,
    pub(crate) seconds: Option<f64>,
}

/// One partition's coordinator, from an election to the next resignation.
#[derive(Default)]
struct Leadership {
    /// Whether the log shows the resignation that ended the previous leadership.
    follows_resignation: bool,
    /// The epoch of its first election.
    epoch: Option<i32>,
    /// The time from which the coordinator answered requests.
    activated: Option<Time>,
    /// Whether this leadership's own load was still running at `activated`.
    is_early: bool,
    /// The time of the last ignored load.
    loaded: Option<Time>,
}

/// Returns the periods of one broker from its events, which are in order.
pub(super) fn find(broker: Option<i32>, events: &[Timed]) -> Vec<EarlyAnswers> {
    let mut current = BTreeMap::<i32, Leadership>::new();
    let mut periods = Vec::new();
    // The restart that is added at the end closes all leaderships that are still open.
    for &(time, event) in events.iter().chain([&(None, Event::Restarted)]) {
        match event {
            Event::Group(event) => current.entry(event.partition).or_default().apply(event, time),
            Event::Resigned { partition } => {
                let next = Leadership { follows_resignation: true, ..Leadership::default() };
                let ended = current.insert(partition, next);
                periods.extend(ended.and_then(|ended| ended.period(broker, partition, time)));
            }
            Event::ShuttingDown | Event::Restarted => {
                for (partition, ended) in std::mem::take(&mut current) {
                    periods.extend(ended.period(broker, partition, time));
                }
            }
            _ => {}
        }
    }
    periods
}

impl Leadership {
    fn apply(&mut self, GroupEvent { epoch, step, .. }: GroupEvent, time: Option<Time>) {
        match step {
            Step::Scheduled(_) => self.epoch = self.epoch.or(epoch),
            // A finished load activates the coordinator. If that load is of an earlier epoch, the coordinator may be
            // answering early. This is only a suspicion: Kafka logs a resignation before it applies it, so the old load
            // can still have ended in the old coordinator. The new load then finishes as usual, and this arm clears
            // `is_early` again. An ignored load is proof of early answers, so this arm is skipped once there was one.
            Step::Finished { loader: Loader::Group4, .. } if self.loaded.is_none() => {
                self.activated = time;
                let is_of_earlier_epoch = epoch.is_some() && epoch < self.epoch;
                self.is_early = self.follows_resignation && is_of_earlier_epoch;
            }
            Step::Ignored => {
                self.is_early = true;
                self.loaded = time;
            }
            _ => {}
        }
    }

    /// The period of early answers, if this leadership had one. It ends with the ignored load, or else at `resigned`.
    fn period(self, broker: Option<i32>, partition: i32, resigned: Option<Time>) -> Option<EarlyAnswers> {
        let end = self.loaded.or(resigned);
        let has_both_times = self.activated.is_some() && end.is_some();
        self.is_early.then(|| EarlyAnswers {
            broker,
            partition,
            start: self.activated.map(|time| utc(time.ms)),
            end: end.map(|time| utc(time.ms)),
            seconds: has_both_times.then(|| elapsed_ms(self.activated, end) as f64 / 1e3),
        })
    }
}
