//! Pairs the transaction coordinator's events of one broker into loads, including those that never finished.
//!
//! A load logs "Elected", "Loading", "Finished" and "Completed", in that order. Between the last two, Kafka installs
//! the loaded ids in its cache. Any of the lines can be missing, and "Finished" has no epoch.

use std::collections::BTreeMap;
use std::mem;

use serde::Serialize;

use super::events::Event;
use super::time::Time;

/// The longest plausible time from "Finished" to "Completed", for two lines that no epoch pairs. A longer gap means
/// that lines are missing.
const INSTALL_MS_MAX: i64 = 600_000;
const HOUR_MS: i64 = 3_600_000;
/// The epoch of a load whose first message is "Finished".
const UNKNOWN_EPOCH: i32 = -1;

/// An event, with the time of its line if that is known.
pub(super) type Timed = (Option<Time>, Event);

/// A line that the log is known to have, although its time may be unknown.
#[derive(Clone, Copy)]
pub(super) struct LoggedLine {
    pub(super) time: Option<Time>,
}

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

impl Outcome {
    /// Whether the log shows that Kafka's loader reached the end of the load.
    pub(super) fn has_run_to_end(self) -> bool {
        matches!(self, Self::Finished | Self::Ignored)
    }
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
    /// The part of `total_ms` that the load spent in the queue.
    pub(super) wait_ms: i64,
    pub(super) failed: bool,
    pub(super) outcome: Outcome,
    /// Whether the log has the line about the election.
    pub(super) has_election: bool,
    /// Whether `total_ms` omits the time to install the ids, for lack of a "Completed" message.
    pub(super) lacks_completion: bool,
    /// Whether the load was still pending at the broker's last line.
    pub(super) is_open: bool,
}

impl Load {
    /// Moves the start back to the line about the election. Clients wait from then on, but on a busy broker the time in
    /// a "Finished" message starts later.
    pub(super) fn count_from(&mut self, election: Option<Time>) {
        let delay_ms = elapsed_ms(election, self.start);
        // A longer delay comes from a clock that was set forward.
        if (1..HOUR_MS / 2).contains(&delay_ms) {
            self.start = election;
            self.total_ms += delay_ms;
            self.wait_ms += delay_ms;
        }
    }
}

/// A load without its "Completed" message.
#[derive(Clone, Copy, Default)]
struct Pending {
    epoch: i32,
    elected: Option<Time>,
    has_election: bool,
    /// The line that says that the load has left the queue.
    loading: Option<LoggedLine>,
    /// The first line that says that the broker has resigned or shut down.
    stopped: Option<LoggedLine>,
    finished: Option<FinishedMessage>,
    /// The index in `Tracker::loads` of an interrupted load of the partition, whose "Finished" message can still come.
    previous: Option<usize>,
}

/// The "Finished" message of a pending load.
#[derive(Clone, Copy)]
struct FinishedMessage {
    /// The index in `Tracker::loads` of the load that the message describes.
    index: usize,
    time: Option<Time>,
}

impl Pending {
    /// Records that the broker has resigned or shut down, unless an earlier line has said so.
    fn stop(&mut self, time: Option<Time>) {
        self.stopped.get_or_insert(LoggedLine { time });
    }
}

/// The loads of one broker so far.
#[derive(Default)]
struct Tracker {
    loads: Vec<Load>,
    pending: BTreeMap<i32, Pending>,
    /// The epoch of each partition's last "Elected" message.
    elected: BTreeMap<i32, i32>,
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
    let mut now = None;
    for &(time, event) in events {
        // A restart without a time takes that of the event before it.
        now = if event == Event::Restarted { time.or(now) } else { time };
        tracker.apply(now, event);
    }

    while let Some((&partition, &Pending { finished, .. })) = tracker.pending.first_key_value() {
        let added = tracker.end(partition, now, Outcome::Unfinished);
        if let Some(index) = added.or(finished.map(|message| message.index)) {
            tracker.loads[index].is_open = true;
        }
    }
    tracker.loads
}

/// The time between two entries, or 0 if it is unknown. If a time has only whole seconds, a difference of one second
/// also counts as 0, because the entries may be only milliseconds apart.
pub(super) fn elapsed_ms(from: Option<Time>, to: Option<Time>) -> i64 {
    let Some((from, to)) = from.zip(to) else { return 0 };
    let noise_ms = if from.is_coarse || to.is_coarse { 1000 } else { 0 };
    let ms = to.ms - from.ms;
    if ms > noise_ms { ms } else { 0 }
}

impl Tracker {
    fn apply(&mut self, time: Option<Time>, event: Event) {
        match event {
            Event::Elected { partition, epoch } => {
                self.elected.insert(partition, epoch);
                self.begin(partition, epoch, time);
            }
            Event::Loading { partition, epoch } => {
                self.begin(partition, epoch, time);
                if let Some(pending) = self.pending.get_mut(&partition).filter(|it| it.epoch == epoch) {
                    pending.loading = Some(LoggedLine { time });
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
            Event::Completed { partition, epoch } => self.complete(partition, epoch, time),
            Event::Resigned { partition } => {
                if let Some(pending) = self.pending.get_mut(&partition) {
                    pending.stop(time);
                }
            }
            Event::ShuttingDown => self.pending.values_mut().for_each(|pending| pending.stop(time)),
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
        let is_over = |it: &Pending| it.epoch < epoch || (it.epoch == epoch && it.finished.is_some());
        if self.pending.get(&partition).is_none_or(is_over) {
            let previous = self.end(partition, elected, Outcome::Interrupted);
            let has_election = self.elected.get(&partition).is_some_and(|last| *last >= epoch);
            self.pending
                .insert(partition, Pending { epoch, elected, has_election, previous, ..Pending::default() });
        }
    }

    /// Records a "Finished" message. The load stays pending until Kafka has installed its map.
    fn finish(&mut self, mut load: Load, time: Option<Time>) {
        let pending = self.pending.get_mut(&load.partition).filter(|pending| pending.finished.is_none());
        let Some(pending) = pending else {
            // No load is waiting for this message, so the log lacks the start of a new one.
            self.end(load.partition, time, Outcome::Interrupted);
            let finished = Some(FinishedMessage { index: self.loads.len(), time });
            self.pending
                .insert(load.partition, Pending { epoch: UNKNOWN_EPOCH, finished, ..Pending::default() });
            self.loads.push(load);
            return;
        };

        if pending.stopped.is_some() || pending.previous.is_some() {
            load.outcome = Outcome::Interrupted;
        }
        // Kafka's loader takes the elections in order. If an interrupted load still lacks its "Finished" message, the
        // message therefore belongs to that load, and the pending load goes on.
        if let Some(index) = pending.previous.take() {
            load.count_from(self.loads[index].start);
            self.loads[index] = Load { has_election: self.loads[index].has_election, ..load };
            return;
        }
        load.has_election = pending.has_election;
        load.count_from(pending.elected);
        pending.finished = Some(FinishedMessage { index: self.loads.len(), time });
        self.loads.push(load);
    }

    /// Records a "Completed" message.
    fn complete(&mut self, partition: i32, epoch: i32, time: Option<Time>) {
        let last_completed_epoch = self.completed.insert(partition, epoch);
        let is_repeated = last_completed_epoch == Some(epoch);
        if let Some(pending) = self.pending.get(&partition) {
            if pending.epoch == epoch || pending.epoch == UNKNOWN_EPOCH {
                self.end(partition, time, Outcome::Finished);
            }
        } else if !is_repeated {
            // The log has only the last line of this load.
            self.loads.push(Load { partition, start: time, outcome: Outcome::Unfinished, ..Load::default() });
        }
    }

    /// Ends the partition's pending load. Returns its index in `loads` if it had no "Finished" message.
    fn end(&mut self, partition: i32, time: Option<Time>, outcome: Outcome) -> Option<usize> {
        let pending = self.pending.remove(&partition)?;
        // A load that never completed was interrupted when the broker resigned or shut down, if it did.
        let (time, outcome) = match pending.stopped {
            Some(stopped) if outcome != Outcome::Finished => (stopped.time, Outcome::Interrupted),
            _ => (time, outcome),
        };

        // The "Finished" message gave the time of reading. The time to install the ids is added here.
        if let Some(finished) = pending.finished {
            let load = &mut self.loads[finished.index];
            let install_ms = elapsed_ms(finished.time, time);
            let has_completed = outcome == Outcome::Finished;
            // With a known epoch, in a log that has "Completed" messages, the whole gap belongs to this load. In any
            // other case the gap counts only if it is short and ends with "Completed".
            let is_paired = self.has_completions && pending.epoch != UNKNOWN_EPOCH;
            let is_plausible = has_completed && install_ms < INSTALL_MS_MAX;

            if has_completed && (HOUR_MS..HOUR_MS + 60_000).contains(&install_ms) {
                // A gap of just over an hour is taken to be the clock's jump at the start of daylight saving time.
                load.total_ms += install_ms - HOUR_MS;
            } else if is_paired || is_plausible {
                load.total_ms += install_ms;
                if !has_completed {
                    load.outcome = outcome;
                }
            } else {
                load.lacks_completion = load.outcome == Outcome::Finished;
            }
            return None;
        }

        // Without a "Finished" message, only the times of the lines show how long the load ran.
        let start = pending.elected;
        let total_ms = elapsed_ms(pending.elected, time);
        let wait_ms =
            pending.loading.map_or(total_ms, |loading| elapsed_ms(start, loading.time).min(total_ms));
        let outcome = if start.is_some() { outcome } else { Outcome::Unfinished };
        let has_election = pending.has_election;
        self.loads.push(Load {
            partition,
            start,
            total_ms,
            wait_ms,
            outcome,
            has_election,
            ..Load::default()
        });
        Some(self.loads.len() - 1)
    }
}
