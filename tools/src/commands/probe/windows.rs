//! Turns probe results into windows of unavailability.
//!
//! A *window* runs from a partition's first failed probe to its next successful one, and is *open* until then. It has
//! one *phase* for each change of cause. Time is *unobserved* if the probe was too late to know the partition's state.
//!
//! A probe that is over 1 s late because of throttling, a handshake, a missing token or a pause of its process is
//! reported as unobserved time. That time counts towards a window only if the probes before and after it both failed. A
//! window that is next to unobserved time, or still open at the end, is reported as "at least" its length.

use std::collections::VecDeque;

use serde::{Serialize, Serializer};

use crate::diagnosis::question::Cause;
use crate::input::coordinator::Coordinator;
use crate::output::text::sanitize;

/// The number of windows that are kept. Older windows remain only in the totals.
const WINDOWS_MAX: usize = 10_000;
/// After this many changes of cause, the last phase of a window absorbs the rest.
const PHASES_MAX: usize = 64;
/// The longest delay that is ignored. A broker that is silent for this long counts as unavailable since the request was
/// sent. If a probe is later than this for any other reason, the delay counts as unobserved time.
pub(super) const DELAY_MS_MAX: u64 = 1000;
/// The default of `transaction.state.log.min.isr`, and the usual `min.insync.replicas` of a replicated cluster.
pub(super) const USUAL_MIN_ISR: usize = 2;

/// The reason why the end of a window is uncertain.
pub(super) const REPEATED_ELECTION: &str = "a group coordinator may have been elected twice, after which Kafka 4 can \
                                            answer with missing or old offsets while it still loads";

/// Everything observed so far. Times are Unix time in ms.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ProbeReport {
    pub(super) cluster_id: String,
    pub(super) bootstrap_server: String,
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
    pub(super) interval_ms: u64,
    pub(super) partitions: Vec<Partition>,
    /// In the order in which they ended.
    pub(super) windows: VecDeque<Window>,
    /// The number of old windows that were removed from `windows`.
    pub(super) dropped_windows: usize,
    /// For how long a coordinator may have given wrong answers after an uncertain window, or `None` if no window is
    /// uncertain. It is the maximum over all partitions, because a broker loads them in turn.
    #[serde(skip)]
    pub(super) doubt_ms: Option<u64>,
}

/// What is watched of a coordinator. In JSON it is the field `partition` or `name`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Subject {
    Partition(usize),
    /// A group or transactional id, whose partition is unknown.
    Name(String),
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Partition {
    pub(super) topic: Coordinator,
    #[serde(flatten)]
    pub(super) subject: Subject,
    /// The broker that last answered without an error.
    pub(super) coordinator: Option<i32>,
    /// The number of windows so far, including an open one.
    pub(super) windows: u64,
    pub(super) longest_ms: u64,
    /// Indexed by [`Cause`].
    #[serde(serialize_with = "by_cause")]
    pub(super) unavailable_ms: [u64; Cause::ALL.len()],
    /// The time in which the probe was throttled, connecting or paused.
    pub(super) unobserved_ms: u64,
    /// The leader's `min.insync.replicas`, if it could be read.
    pub(super) min_isr: Option<usize>,
    /// Whether `min_isr` is unknown, and the ISR is too small for its usual value.
    pub(super) writes_in_doubt: bool,
    /// The time of the last result, or 0 before the first.
    #[serde(skip)]
    pub(super) observed_ms: u64,
    /// The window that has not ended yet.
    #[serde(skip)]
    pub(super) open: Option<Window>,
}

/// The time from a partition's first failed probe to its next successful one.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Window {
    pub(super) topic: Coordinator,
    #[serde(flatten)]
    pub(super) subject: Subject,
    pub(super) start_ms: u64,
    pub(super) duration_ms: u64,
    /// `None` if the window began before the probe.
    pub(super) from_broker: Option<i32>,
    /// `None` if the window has not ended.
    pub(super) to_broker: Option<i32>,
    pub(super) phases: Vec<Phase>,
    /// Unobserved time just before and after the window, by which it may have been longer.
    pub(super) unobserved_ms: u64,
    /// Whether the answer that ended the window may have preceded the end of the load.
    pub(super) uncertain: bool,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Phase {
    pub(super) cause: Cause,
    pub(super) start_ms: u64,
    pub(super) duration_ms: u64,
}

impl Default for Subject {
    fn default() -> Self {
        Self::Partition(0)
    }
}

impl Subject {
    /// A partition's number, with its topic unless that is the transaction log; or the name.
    pub(super) fn label(&self, topic: Coordinator) -> String {
        match (self, topic) {
            (Self::Partition(number), Coordinator::Transaction) => number.to_string(),
            (Self::Partition(number), Coordinator::Group) => format!("{}-{number}", topic.topic()),
            (Self::Name(name), _) => sanitize(name),
        }
    }

    /// The label with its noun, such as "partition 7".
    pub(super) fn describe(&self, topic: Coordinator) -> String {
        let noun = if matches!(self, Self::Name(_)) { topic.id_noun() } else { "partition" };
        format!("{noun} {}", self.label(topic))
    }

    /// Like [`describe`](Self::describe), but a partition always has its topic.
    pub(super) fn describe_fully(&self, topic: Coordinator) -> String {
        match self {
            Self::Partition(number) => format!("partition {}-{number}", topic.topic()),
            Self::Name(_) => self.describe(topic),
        }
    }
}

impl ProbeReport {
    /// Records that a broker answered for a partition, or why none did.
    pub(super) fn observe(&mut self, partition: usize, at_ms: u64, result: Result<i32, Cause>) {
        let state = &mut self.partitions[partition];
        let unobserved_ms = state.unobserved_until(at_ms, self.interval_ms);
        state.unobserved_ms += unobserved_ms;
        state.observed_ms = state.observed_ms.max(at_ms);
        // Unobserved time belongs to a window only if the probes on both sides of it failed.
        let window_end_ms = if result.is_ok() { at_ms - unobserved_ms } else { at_ms };
        state.extend_to(window_end_ms);

        match result {
            Ok(broker) => {
                state.coordinator = Some(broker);
                if let Some(open) = state.open.take() {
                    let unobserved_ms = open.unobserved_ms + unobserved_ms;
                    self.windows.push_back(Window { to_broker: Some(broker), unobserved_ms, ..open });
                }
                if self.windows.len() > WINDOWS_MAX {
                    self.windows.pop_front();
                    self.dropped_windows += 1;
                }
            }
            Err(cause) => {
                if state.open.is_none() {
                    state.windows += 1;
                }
                let new = Window {
                    topic: state.topic,
                    subject: state.subject.clone(),
                    start_ms: at_ms,
                    from_broker: state.coordinator,
                    unobserved_ms,
                    ..Window::default()
                };
                let Window { phases, start_ms, duration_ms, .. } = state.open.get_or_insert(new);
                let is_new_cause = phases.last().is_none_or(|last| last.cause != cause);
                if is_new_cause && phases.len() < PHASES_MAX {
                    phases.push(Phase { cause, start_ms: *start_ms + *duration_ms, duration_ms: 0 });
                }
            }
        }
    }

    /// Marks a partition's open window as uncertain. It may really end up to `doubt_ms` after the answer that closes
    /// it.
    pub(super) fn mark_uncertain(&mut self, partition: usize, doubt_ms: u64) {
        let Some(window) = &mut self.partitions[partition].open else { return };
        window.uncertain = true;
        self.doubt_ms = self.doubt_ms.max(Some(doubt_ms));
    }

    /// The greatest length that an uncertain window may have had, if there is such a window.
    pub(super) fn longest_uncertain_ms(&self) -> Option<u64> {
        let uncertain = self.windows.iter().filter(|window| window.uncertain);
        Some(uncertain.map(|window| window.duration_ms).max()? + self.doubt_ms?)
    }

    /// Records that a partition was unavailable throughout a period.
    pub(super) fn observe_period(&mut self, partition: usize, (from_ms, to_ms): (u64, u64), cause: Cause) {
        self.observe(partition, from_ms.max(self.partitions[partition].observed_ms), Err(cause));
        let state = &mut self.partitions[partition];
        state.observed_ms = state.observed_ms.max(to_ms);
        state.extend_to(to_ms);
    }

    /// Returns the report up to `end_ms`, with the open windows last.
    pub(super) fn snapshot(&mut self, end_ms: u64) -> Self {
        // An open window is assumed to last until the next probe is due, but no longer.
        for partition in &mut self.partitions {
            partition.extend_to(end_ms.min(partition.observed_ms.saturating_add(self.interval_ms)));
        }
        let mut report = Self { end_ms, ..self.clone() };
        for partition in &mut report.partitions {
            partition.unobserved_ms += partition.unobserved_until(end_ms, self.interval_ms);
        }
        report.windows.extend(self.partitions.iter().filter_map(|partition| partition.open.clone()));
        report
    }

    /// Returns the windows after the first `seen`, and advances that count.
    pub(super) fn unseen(&self, seen: &mut usize) -> Vec<Window> {
        let before = std::mem::replace(seen, self.dropped_windows + self.windows.len());
        self.windows.iter().skip(before.saturating_sub(self.dropped_windows)).cloned().collect()
    }

    pub(super) fn has(&self, topic: Coordinator) -> bool {
        self.partitions.iter().any(|partition| partition.topic == topic)
    }

    /// The noun for the things that the report counts.
    pub(super) fn noun(&self) -> &'static str {
        let is_named = |partition: &Partition| matches!(partition.subject, Subject::Name(_));
        if self.partitions.first().is_some_and(is_named) { "id" } else { "partition" }
    }

    /// Whether every partition has been probed.
    pub(super) fn covers_all(&self) -> bool {
        self.partitions.iter().all(Partition::is_probed)
    }

    /// Whether any coordinator was found serving, loading or unable to write.
    pub(super) fn has_answers(&self) -> bool {
        let is_answer = |open: &Window| {
            open.time_ms(Cause::Loading).is_some() || open.time_ms(Cause::NotEnoughReplicas).is_some()
        };
        self.partitions
            .iter()
            .any(|partition| partition.coordinator.is_some() || partition.open.iter().any(is_answer))
    }

    pub(super) fn longest_ms(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.longest_ms).max().unwrap_or(0)
    }
}

impl Partition {
    pub(super) fn is_probed(&self) -> bool {
        self.coordinator.is_some() || self.windows > 0
    }

    /// The time by which a result at `at_ms` is late. It is 0 for the first result, and for a short delay.
    fn unobserved_until(&self, at_ms: u64, interval_ms: u64) -> u64 {
        let late_ms = at_ms.saturating_sub(self.observed_ms.saturating_add(interval_ms));
        if self.observed_ms > 0 && late_ms > DELAY_MS_MAX { late_ms } else { 0 }
    }

    /// Extends the open window, if there is one, and its last phase up to `at_ms`.
    fn extend_to(&mut self, at_ms: u64) {
        let Some(Window { phases, start_ms, duration_ms, .. }) = &mut self.open else { return };
        let Some(phase) = phases.last_mut() else { return };
        let more = at_ms.saturating_sub(*start_ms + *duration_ms);
        *duration_ms += more;
        phase.duration_ms += more;
        self.unavailable_ms[phase.cause as usize] += more;
        self.longest_ms = self.longest_ms.max(*duration_ms);
    }
}

impl Window {
    /// The total length of the phases with this cause, if there are any.
    pub(super) fn time_ms(&self, cause: Cause) -> Option<u64> {
        self.phases
            .iter()
            .filter(|phase| phase.cause == cause)
            .map(|phase| phase.duration_ms)
            .reduce(|a, b| a + b)
    }
}

fn by_cause<S: Serializer>(times: &[u64; Cause::ALL.len()], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(Cause::ALL.iter().zip(times))
}

#[cfg(test)]
mod tests {
    use super::Cause::{Disconnected, Loading, NoResponse};
    use super::*;

    fn report(results: impl IntoIterator<Item = (u64, Result<i32, Cause>)>) -> ProbeReport {
        let mut report = ProbeReport {
            partitions: vec![Partition::default()],
            interval_ms: 100,
            ..ProbeReport::default()
        };
        results.into_iter().for_each(|(at_ms, result)| report.observe(0, at_ms, result));
        report
    }

    #[test]
    fn a_window_runs_from_the_first_failure_to_the_next_success() {
        let results = [Ok(1), Err(Disconnected), Err(Loading), Err(Loading), Ok(2), Err(NoResponse)];
        let report = report([0, 10, 30, 25, 100, 200].into_iter().zip(results)).snapshot(205);
        let windows: Vec<_> =
            report.windows.iter().map(|w| (w.start_ms, w.duration_ms, w.from_broker, w.to_broker)).collect();
        assert_eq!(windows, [(10, 90, Some(1), Some(2)), (200, 5, Some(2), None)]);
        assert_eq!(report.windows[0].time_ms(Loading), Some(70));
        assert_eq!((report.partitions[0].unavailable_ms, report.longest_ms()), ([20, 5, 0, 0, 70, 0], 90));
    }

    #[test]
    fn unobserved_time_lengthens_a_window_only_between_failures() {
        let results =
            [Ok(1), Err(Loading), Err(Loading), Ok(1), Err(Loading), Err(Loading), Ok(1), Err(Loading)];
        let times = [1, 5101, 5201, 9301, 9401, 12_501, 12_601, 12_701];
        let report = report(times.into_iter().zip(results)).snapshot(99_000);
        let windows: Vec<_> = report.windows.iter().map(|w| (w.duration_ms, w.unobserved_ms)).collect();
        assert_eq!(windows, [(200, 9000), (3200, 0), (100, 0)]);
        assert_eq!(
            report.partitions[0].unobserved_ms,
            12_000 + 86_199,
            "the time after the last probe counts too"
        );
    }

    #[test]
    fn a_silent_broker_counts_as_observed() {
        let mut report = report([(1, Ok(1))]);
        report.observe_period(0, (101, 8101), NoResponse);
        report.observe(0, 8111, Ok(1));
        assert_eq!((report.longest_ms(), report.partitions[0].unobserved_ms), (8010, 0));
    }

    #[test]
    fn memory_is_bounded_and_totals_stay_exact() {
        let many = report((0..30_000).zip([Err(Loading), Ok(1)].into_iter().cycle()));
        assert_eq!(
            (many.windows.len(), many.dropped_windows, many.partitions[0].windows),
            (10_000, 5000, 15_000)
        );
        assert_eq!(many.unseen(&mut 14_998).len(), 2);
        let long =
            report((0..1000).zip([Err(Loading), Err(Disconnected)].into_iter().cycle())).snapshot(1000);
        assert_eq!((long.windows[0].phases.len(), long.longest_ms()), (64, 1000));
    }
}
