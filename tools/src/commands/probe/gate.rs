//! Decides when a cluster is ready for the next step of a rolling restart, for `probe --wait-for`.
//!
//! A *failback* is the return of a partition's leadership to its preferred replica.

use std::collections::BTreeSet;
use std::time::Duration;

use redrive::internals::ColdCollect;

use super::poller::PollerState;
use super::windows::{REPEATED_ELECTION, USUAL_MIN_ISR};
use crate::diagnosis::question::Cause;
use crate::output::text::{counted, duration};

/// A state to wait for. Each state includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Goal {
    /// Every coordinator answers, and has enough in-sync replicas to write
    Serving,
    /// Also, every replica of their topics is in the ISR, its broker answers, and a load would lose no offset or id
    InSync,
    /// Also, every partition is led by its preferred replica, so no failback is pending
    Balanced,
}

/// The condition of `--wait-for`. The gate is closed until the goal has held for `stable_for`, and then opens.
pub(super) struct Gate {
    goal: Goal,
    stable_for: Duration,
    /// `None` while the goal does not hold.
    stable_period: Option<StablePeriod>,
    /// Why the gate is closed, or `None` once it is open.
    pub(super) obstacle: Option<String>,
    /// The time until the gate opens, while it waits for a possible second load.
    pub(super) wait_left: Option<Duration>,
}

/// A period in which the goal has held, without a window or an election.
#[derive(Clone, Copy)]
struct StablePeriod {
    since_ms: u64,
    /// The count of windows and elections at the start. If the count changes, a new period starts.
    changes: u64,
}

impl Gate {
    pub(super) fn new(goal: Goal, stable_for: Duration) -> Self {
        Self {
            goal,
            stable_for,
            stable_period: None,
            wait_left: None,
            obstacle: Some("no coordinator has been probed".to_owned()),
        }
    }

    /// Returns a description of the cluster if the gate opens.
    pub(super) fn update(&mut self, state: &PollerState) -> Option<String> {
        self.wait_left = None;
        self.obstacle = self.find_obstacle(state);
        if self.obstacle.is_some() {
            self.stable_period = None;
            return None;
        }

        let held_for = self.update_stable_period(state);
        // After repeated elections, a group coordinator may answer before it has really loaded. `doubt` is the extra
        // time that is allowed for that load.
        let doubt = state.report.doubt_ms.map(Duration::from_millis);
        if let Some(doubt) = doubt
            && held_for <= self.stable_for.saturating_add(doubt)
        {
            self.obstacle = Some(REPEATED_ELECTION.to_owned());
            self.wait_left = Some(self.stable_for.saturating_add(doubt) - held_for);
            return None;
        }
        if held_for <= self.stable_for {
            self.obstacle = Some(format!(
                "the state is reached, but has not lasted {} yet (--stable-for)",
                duration(self.stable_for)
            ));
            return None;
        }
        Some(self.ready_message(state, doubt))
    }

    /// Continues or restarts the stable period, and returns for how long the goal is confirmed to have held.
    fn update_stable_period(&mut self, state: &PollerState) -> Duration {
        // The leader epochs count too, so that an election restarts the period even if its window fell between two
        // probes.
        let epochs = state.topology.leaders.iter().map(|leader| u64::from(leader.epoch.unsigned_abs()));
        let changes: u64 =
            state.report.partitions.iter().map(|partition| partition.windows).chain(epochs).sum();
        let period = match self.stable_period {
            Some(period) if period.changes == changes => period,
            _ => StablePeriod { since_ms: state.now_ms(), changes },
        };
        self.stable_period = Some(period);

        // Time alone proves nothing. The period is confirmed only up to the time by which every partition and broker
        // has answered.
        let partitions = state.report.partitions.iter().map(|partition| partition.observed_ms);
        let brokers = self.required_brokers(state).into_iter().map(|id| answered_ms(state, id).unwrap_or(0));
        let confirmed_ms = partitions.chain(brokers).min().unwrap_or(0);
        Duration::from_millis(confirmed_ms.saturating_sub(period.since_ms))
    }

    /// The message of an open gate, such as "ready: every coordinator answers, and every replica is in sync; no
    /// failback is pending". Anything that could not be checked is added at the end.
    fn ready_message(&self, state: &PollerState, doubt: Option<Duration>) -> String {
        let mut caveat = unchecked_writes(state).to_owned();
        if let Some(doubt) = doubt {
            caveat += &format!(
                "; a possible second load of offsets got {}, but its end cannot be checked",
                duration(doubt)
            );
        }
        if state.has_unchecked_load {
            caveat +=
                "; a last commit could not be read, so after a crash, check `redrive profile server.log`";
        }
        if state.is_named {
            return format!(
                "ready: the coordinator of each named id answers; other ids were not checked{caveat}"
            );
        }
        let others = match state.topology.topics.len() {
            1 => " (the other coordinator was not checked)",
            _ => "",
        };
        let in_sync = if self.goal >= Goal::InSync { ", and every replica is in sync" } else { "" };
        let failback = pending_failback(state).unwrap_or_else(|| "no failback is pending".to_owned());
        let covered = match &state.topology.topics[..] {
            [only] => format!("{} coordinator", only.coordinator.name()),
            _ => "coordinator".to_owned(),
        };
        format!("ready: every {covered} answers{in_sync}; {failback}{caveat}{others}")
    }

    /// Returns the first reason why the goal does not hold now, if there is one.
    fn find_obstacle(&self, state: &PollerState) -> Option<String> {
        let mut unavailable = Vec::new();
        for (partition, leader) in state.report.partitions.iter().zip(&state.topology.leaders) {
            // The last phase of an open window has the current cause.
            let is_unavailable = match partition.open.as_ref().and_then(|window| window.phases.last()) {
                // A coordinator that only lacks replicas still answers. `failing_writes` reports that case below.
                Some(phase) => phase.cause != Cause::NotEnoughReplicas,
                // Without a window, the last answer must have come from the current leader.
                None => partition.coordinator != Some(leader.id),
            };
            if is_unavailable {
                unavailable.push(partition);
            }
        }
        if let Some(first) = unavailable.first() {
            let phase = first.open.as_ref().and_then(|window| window.phases.last());
            return Some(format!(
                "no coordinator for {}, such as {} ({})",
                counted(unavailable.len() as u64, state.report.noun()),
                first.subject.describe_fully(first.topic),
                phase.map_or("not probed yet", |phase| phase.cause.name())
            ));
        }

        if let Some(obstacle) = failing_writes(state) {
            return Some(obstacle);
        }
        // Only one coordinator is watched, because Kafka cannot create the topic of the other.
        if let (Some(obstacle), [watched]) = (&state.creation_obstacle, &state.topology.topics[..]) {
            return Some(format!(
                "{obstacle}; if no client needs it, pass --coordinator {}",
                watched.coordinator.name()
            ));
        }

        for id in self.required_brokers(state) {
            if answered_ms(state, id).is_none() {
                return Some(format!("broker {id} does not answer"));
            }
            let replicas = state.topology.replicas.iter();
            let lagging =
                replicas.filter(|of| of.assigned.contains(&id) && !of.in_sync.contains(&id)).count();
            if lagging > 0 {
                return Some(format!(
                    "broker {id} is not in the ISR of {}",
                    counted(lagging as u64, "partition")
                ));
            }
        }

        if self.goal != Goal::Balanced {
            return None;
        }
        let failback = pending_failback(state)?;
        Some(format!("{failback}; run kafka-leader-election.sh --election-type preferred"))
    }

    /// The brokers that must answer and be in sync: none for `Goal::Serving`, and else every broker with a replica.
    fn required_brokers(&self, state: &PollerState) -> BTreeSet<i32> {
        if self.goal == Goal::Serving {
            return BTreeSet::new();
        }
        state.topology.replicas.iter().flat_map(|replicas| &replicas.assigned).copied().cold_collect()
    }
}

/// Describes the partitions whose coordinator answers, but lacks the replicas to write.
fn failing_writes(state: &PollerState) -> Option<String> {
    let partitions = state.report.partitions.iter().zip(&state.topology.replicas);
    let mut failing = partitions.filter(|(partition, replicas)| {
        // A broker that has crashed stays in the ISR until it is fenced, and acknowledges nothing.
        let is_silent =
            |id: i32| state.links.get(&(id, partition.topic)).is_some_and(|link| link.answered_ms.is_none());
        let mut replicas = (*replicas).clone();
        replicas.in_sync.retain(|&id| !is_silent(id));
        partition.open.is_some() || replicas.is_below(partition.min_isr.unwrap_or(USUAL_MIN_ISR))
    });
    let (first, _) = failing.next()?;
    let all = counted(1 + failing.count() as u64, state.report.noun());
    let example = first.subject.describe_fully(first.topic);
    Some(match first.min_isr {
        Some(min_isr) => format!(
            "writes fail for {all}, such as {example}: fewer replicas than min.insync.replicas={min_isr} are in sync and \
             answer; start the others, or lower that setting"
        ),
        None => format!(
            "writes may fail for {all}, such as {example}: only the leader is in sync, and min.insync.replicas is \
             unknown; start the other replicas, or grant DESCRIBE_CONFIGS on {}",
            first.topic.topic()
        ),
    })
}

/// A caveat for the end of the "ready" message, if the probe cannot tell whether writes work. It may be empty.
fn unchecked_writes(state: &PollerState) -> &'static str {
    let mut partitions = state.report.partitions.iter().zip(&state.topology.replicas);
    if state.topology.replicas.iter().any(|of| of.assigned.is_empty()) {
        "; the ISR is hidden, so writes were not checked"
    } else if partitions
        .any(|(partition, of)| partition.min_isr.is_none() && of.in_sync.len() < of.assigned.len())
    {
        "; min.insync.replicas cannot be read, and writes may fail if it is above 2"
    } else {
        ""
    }
}

/// The oldest of the times at which a broker's coordinators last answered, or `None` if one of them does not answer.
fn answered_ms(state: &PollerState, broker: i32) -> Option<u64> {
    state
        .topology
        .topics
        .iter()
        .map(|topic| state.links.get(&(broker, topic.coordinator))?.answered_ms)
        // `None` sorts before any time, so a single one makes the minimum `None`.
        .min()?
}

fn pending_failback(state: &PollerState) -> Option<String> {
    let partitions = state.topology.leaders.iter().zip(&state.topology.replicas);
    let moved =
        partitions.filter(|(leader, of)| of.assigned.first().is_some_and(|id| *id != leader.id)).count();
    (moved > 0).then(|| format!("failback is pending for {}", counted(moved as u64, "partition")))
}
