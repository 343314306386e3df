//! Pairs the group coordinator's events of one broker into loads, including those that failed or never finished.

use std::collections::BTreeMap;

use super::events::{Event, GroupEvent, Step};
use super::loads::{Load, LoggedLine, Outcome, Timed, elapsed_ms};
use super::time::Time;

/// An election whose load has not ended.
#[derive(Clone, Copy)]
struct Scheduled {
    epoch: Option<i32>,
    /// The epoch of the last election that has found this load running.
    latest_epoch: Option<i32>,
    /// The time of the line about the election, if that line has one.
    at: Option<Time>,
    /// The first line that says that the broker has resigned or shut down.
    stopped: Option<LoggedLine>,
}

impl Scheduled {
    /// Records that the broker has resigned or shut down, unless an earlier line has said so.
    fn stop(&mut self, time: Option<Time>) {
        self.stopped.get_or_insert(LoggedLine { time });
    }

    /// Ends a load that has no message about its end. If the broker had resigned or shut down, the load was interrupted
    /// then. If not, it ends at `now` with `outcome`.
    fn cut_short(self, partition: i32, now: Option<Time>, outcome: Outcome) -> Load {
        let (end, outcome) = match self.stopped {
            Some(stopped) => (stopped.time, Outcome::Interrupted),
            None => (now, outcome),
        };
        let outcome = if self.at.is_some() { outcome } else { Outcome::Unfinished };
        Load {
            partition,
            start: self.at,
            total_ms: elapsed_ms(self.at, end),
            outcome,
            has_election: true,
            ..Load::default()
        }
    }
}

/// Returns the loads of one broker from its events, which are in order.
pub(super) fn loads(events: &[Timed]) -> Vec<Load> {
    let mut queues = BTreeMap::<i32, Vec<Scheduled>>::new();
    let mut loads = Vec::new();
    let mut now = None;
    for &(time, event) in events {
        // A restart without a time takes that of the event before it.
        now = if event == Event::Restarted { time.or(now) } else { time };
        match event {
            Event::Group(event) => apply(event, now, queues.entry(event.partition).or_default(), &mut loads),
            Event::Resigned { partition } => {
                if let Some(latest) = queues.entry(partition).or_default().last_mut() {
                    latest.stop(now);
                }
            }
            Event::ShuttingDown => queues.values_mut().flatten().for_each(|scheduled| scheduled.stop(now)),
            Event::Restarted => {
                for (partition, queue) in std::mem::take(&mut queues) {
                    loads.extend(queue.iter().map(|it| it.cut_short(partition, now, Outcome::Unfinished)));
                }
            }
            _ => {}
        }
    }

    for (partition, queue) in queues {
        let open = queue.iter().map(|it| it.cut_short(partition, now, Outcome::Unfinished));
        loads.extend(open.map(|load| Load { is_open: true, ..load }));
    }
    loads
}

/// Applies an event to its partition's `queue` of elections, and adds the loads that it ends to `loads`.
fn apply(event: GroupEvent, now: Option<Time>, queue: &mut Vec<Scheduled>, loads: &mut Vec<Load>) {
    let GroupEvent { partition, epoch, step } = event;
    let (times_ms, records) = match step {
        Step::Scheduled(_) => {
            queue.push(Scheduled { epoch, latest_epoch: epoch, at: now, stopped: None });
            return;
        }
        // The latest election starts no load after all.
        Step::Skipped => {
            if let Some(skipped) = queue.pop()
                && let Some(running) = queue.last_mut()
            {
                running.latest_epoch = skipped.epoch;
            }
            return;
        }
        Step::Finished { times_ms, records, .. } => (times_ms, records),
        Step::Failed | Step::Stopped | Step::Ignored => (None, None),
    };

    // Kafka's loader takes the elections in order, so the event ends every election up to its epoch. An event without
    // an epoch ends only the oldest election. The last one ended is the event's own, and the others were interrupted.
    let count = match epoch {
        Some(_) => queue.iter().take_while(|scheduled| scheduled.epoch <= epoch).count(),
        None => queue.len().min(1),
    };
    let mut ended: Vec<_> = queue.drain(..count).collect();
    let own = ended.pop();
    loads.extend(ended.iter().map(|it| it.cut_short(partition, now, Outcome::Interrupted)));

    let mut load = Load { partition, start: now, records, failed: step == Step::Failed, ..Load::default() };
    load.has_election = own.is_some_and(|own| own.latest_epoch >= epoch);
    // The times in the message are preferred. Without them, the load is timed from the line about its election.
    match (times_ms, own.filter(|own| own.at.is_some())) {
        (Some((total_ms, wait_ms)), _) => {
            load.total_ms = total_ms.into();
            load.wait_ms = wait_ms.into();
            load.start = now.map(|now| Time { ms: now.ms - load.total_ms, ..now });
            if load.has_election {
                load.count_from(own.and_then(|own| own.at));
            }
        }
        (None, Some(own)) => {
            load.start = own.at;
            load.total_ms = elapsed_ms(own.at, now);
        }
        // Neither gives a time. A failure is still a known end, but any other load counts as unfinished.
        (None, None) if load.failed => {}
        (None, None) => load.outcome = Outcome::Unfinished,
    }

    if step == Step::Ignored && load.outcome == Outcome::Finished {
        load.outcome = Outcome::Ignored;
    }
    if step == Step::Stopped || own.is_some_and(|own| own.stopped.is_some()) {
        load.outcome = Outcome::Interrupted;
    }
    loads.push(load);
}
