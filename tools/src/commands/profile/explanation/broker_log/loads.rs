//! Pairs the transaction coordinator's events of one broker into loads, including those that never finished.
//!
//! A load logs "Elected", "Loading", "Finished" and "Completed", in that order. Between the last two, Kafka installs
//! the loaded ids in its cache. Any of the lines can be missing, and "Finished" has no epoch.

use std::collections::BTreeMap;
use std::mem;

use serde::Serialize;

use super::events::Event;
use super::time::Time;

/// The longest time from "Finished" to "Completed" that is believed when no epoch pairs the two. A longer gap means
/// that lines are missing.
const INSTALL_MS_MAX: i64 = 600_000;
const HOUR_MS: i64 = 3_600_000;
/// The epoch of a load whose first message is "Finished".
const UNKNOWN_EPOCH: i32 = -1;

pub(super) type Timed = (Option<Time>, Event);

/// How a load ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Outcome {
    #[default]
    Finished,
    /// The broker resigned, was elected again or shut down first.
    Interrupted,
    /// The log lacks its end, its start or its times, so the time is a lower bound.
    Unfinished,
    /// The group coordinator was already answering when the load ended.
    Ignored,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub(super) partition: i32,
    /// The time of the election.
    pub(super) start: Option<Time>,
    pub(super) ids: u32,
    /// Only the group coordinator of Kafka 4.x logs this.
    pub(super) records: Option<u64>,
    pub(super) total_ms: i64,
    pub(super) wait_ms: i64,
    pub(super) failed: bool,
    pub(super) outcome: Outcome,
}

/// A load without its "Completed" message.
#[derive(Clone, Copy, Default)]
struct Pending {
    epoch: i32,
    elected: Option<Time>,
    /// Set once the load has left the queue. The inner value is the time of that line, if it has one.
    loading: Option<Option<Time>>,
    /// Set once the broker has resigned or shut down, with the time of that line in the same way.
    stopped: Option<Option<Time>>,
    /// The load's index in [`Tracker::loads`] once it has a "Finished" message, and the time of that message.
    finished: Option<(usize, Option<Time>)>,
    /// The index of an interrupted load of the partition, whose "Finished" message can still come.
    previous: Option<usize>,
}

/// The loads of one broker so far.
#[derive(Default)]
struct Tracker {
    loads: Vec<Load>,
    pending: BTreeMap<i32, Pending>,
    /// The epoch of each partition's last "Completed" message.
    completed: BTreeMap<i32, i32>,
    /// Whether an error was logged. It names no partition, and belongs to the next "Finished" message.
    is_failing: bool,
    /// Whether the log has "Completed" messages. A filtered or very old one may not.
    has_completions: bool,
}

/// Returns the loads of one broker from its events, which are in order.
pub(super) fn loads(events: &[Timed]) -> Vec<Load> {
    let has_completions = events.iter().any(|(_, event)| matches!(event, Event::Completed { .. }));
    let mut tracker = Tracker { has_completions, ..Tracker::default() };
    let mut last = None;
    // The restart that is added at the end closes all loads that are still open.
    for &(time, event) in events.iter().chain([&(None, Event::Restarted)]) {
        last = if event == Event::Restarted { time.or(last) } else { time };
        tracker.apply(last, event);
    }
    tracker.loads
}

/// The time between two entries, or 0 if it is unknown. If a time has only whole seconds, a difference of one second
/// also counts as 0, because the entries may be only milliseconds apart.
pub(super) fn elapsed_ms(from: Option<Time>, to: Option<Time>) -> i64 {
    let Some((from, to)) = from.zip(to) else { return 0 };
    let noise_ms = if from.is_coarse || to.is_coarse { 1000 } else { 0 };
    Some(to.ms - from.ms).filter(|ms| *ms > noise_ms).unwrap_or(0)
}

impl Tracker {
    fn apply(&mut self, time: Option<Time>, event: Event) {
        match event {
            Event::Elected { partition, epoch } => self.begin(partition, epoch, time),
            Event::Loading { partition, epoch } => {
                self.begin(partition, epoch, time);
                if let Some(pending) = self.pending.get_mut(&partition).filter(|it| it.epoch == epoch) {
                    pending.loading = Some(time);
                    pending.previous = None;
                }
            }
            Event::Failed => self.is_failing = true,
            Event::Finished { partition, ids, total_ms, wait_ms } => {
                let start = time.map(|time| Time { ms: time.ms - i64::from(total_ms), ..time });
                let total_ms = total_ms.into();
                let wait_ms = wait_ms.into();
                let failed = mem::take(&mut self.is_failing);
                self.finish(
                    Load { partition, start, ids, total_ms, wait_ms, failed, ..Load::default() },
                    time,
                );
            }
            Event::Completed { partition, epoch } => {
                let is_own = |it: &Pending| it.epoch == epoch || it.epoch == UNKNOWN_EPOCH;
                let is_repeated = self.completed.insert(partition, epoch) == Some(epoch);
                match self.pending.get(&partition).map(is_own) {
                    Some(true) => _ = self.end(partition, time, Outcome::Finished),
                    None if !is_repeated => {
                        self.loads.push(Load {
                            partition,
                            start: time,
                            outcome: Outcome::Unfinished,
                            ..Load::default()
                        });
                    }
                    _ => {}
                }
            }
            Event::Resigned { partition } => {
                self.pending.entry(partition).and_modify(|pending| _ = pending.stopped.get_or_insert(time));
            }
            Event::ShuttingDown => {
                self.pending.values_mut().for_each(|it| _ = it.stopped.get_or_insert(time))
            }
            Event::Restarted => {
                while let Some((&partition, _)) = self.pending.first_key_value() {
                    self.end(partition, time, Outcome::Unfinished);
                }
                self.is_failing = false;
            }
            Event::End | Event::Group(_) => {}
        }
    }

    /// Starts a load at `epoch`, unless a load at that epoch is still running or one at a later epoch is pending.
    fn begin(&mut self, partition: i32, epoch: i32, elected: Option<Time>) {
        let is_over = |it: &Pending| it.epoch < epoch || it.epoch == epoch && it.finished.is_some();
        if self.pending.get(&partition).is_none_or(is_over) {
            let previous = self.end(partition, elected, Outcome::Interrupted);
            self.pending.insert(partition, Pending { epoch, elected, previous, ..Pending::default() });
        }
    }

    /// Records a "Finished" message. The load stays pending until Kafka has installed its map.
    fn finish(&mut self, mut load: Load, time: Option<Time>) {
        let pending = self.pending.get_mut(&load.partition).filter(|pending| pending.finished.is_none());
        let Some(pending) = pending else {
            self.end(load.partition, time, Outcome::Interrupted);
            let finished = Some((self.loads.len(), time));
            self.pending
                .insert(load.partition, Pending { epoch: UNKNOWN_EPOCH, finished, ..Pending::default() });
            return self.loads.push(load);
        };

        if pending.stopped.is_some() || pending.previous.is_some() {
            load.outcome = Outcome::Interrupted;
        }
        // Kafka's loader takes the elections in order. If an interrupted load still lacks its "Finished" message, the
        // message therefore belongs to that load, and the pending load goes on.
        if let Some(index) = pending.previous.take() {
            return self.loads[index] = load;
        }
        pending.finished = Some((self.loads.len(), time));
        self.loads.push(load);
    }

    /// Ends the partition's pending load. Returns its index in `loads` if it had no "Finished" message.
    fn end(&mut self, partition: i32, time: Option<Time>, outcome: Outcome) -> Option<usize> {
        let pending = self.pending.remove(&partition)?;
        let (time, outcome) = match pending.stopped {
            Some(stopped) if outcome != Outcome::Finished => (stopped, Outcome::Interrupted),
            _ => (time, outcome),
        };

        // The "Finished" message gave the time of reading. The time to install the ids is added here.
        if let Some((index, finished)) = pending.finished {
            let load = &mut self.loads[index];
            let install_ms = elapsed_ms(finished, time);
            let is_paired = self.has_completions && pending.epoch != UNKNOWN_EPOCH;
            if outcome == Outcome::Finished && (HOUR_MS..HOUR_MS + 60_000).contains(&install_ms) {
                // A gap of just over an hour is taken to be the clock's jump at the start of daylight saving time.
                load.total_ms += install_ms - HOUR_MS;
            } else if is_paired || outcome == Outcome::Finished && install_ms < INSTALL_MS_MAX {
                load.total_ms += install_ms;
                load.outcome = if outcome == Outcome::Finished { load.outcome } else { outcome };
            }
            return None;
        }

        // Without a "Finished" message, only the times of the lines show how long the load ran.
        let start = pending.elected;
        let total_ms = elapsed_ms(pending.elected, time);
        let wait_ms = pending.loading.map_or(total_ms, |loading| elapsed_ms(start, loading).min(total_ms));
        let outcome = if start.is_some() { outcome } else { Outcome::Unfinished };
        self.loads.push(Load { partition, start, total_ms, wait_ms, outcome, ..Load::default() });
        Some(self.loads.len() - 1)
    }
}
