//! Simulates a load on any number of cores, from the traced times of its tasks. It follows the rules of the engine's
//! scheduler and locks.
//!
//! A load first lists the partitions' directories. Each partition then has three kinds of task: one that opens it, one
//! for each *chunk* (a part of a segment), and one that finishes it. A segment's chunks are parsed in parallel, but
//! each must wait for its *turn*, in log order, before it applies its records to the partition's hash table. Growing
//! that table takes an exclusive lock, and can be split into *pieces* that other cores help with.

use std::collections::VecDeque;

/// Seconds after which a waiting core looks again.
const POLL: f64 = 5e-6;
/// A core sleeps after waiting this long for its turn, as in the engine.
const SLEEP: f64 = 2e-3;
/// The assumed time that it then takes to wake up.
const WAKE_UP: f64 = 50e-6;
/// Partitions for each thread that lists them, as in the engine.
const LISTINGS_PER_THREAD: usize = 8;

/// A part of a task. Times are in seconds.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Run(f64),
    /// Waits until the previous chunk of the segment has had its turn.
    AwaitTurn,
    /// Runs under the shared lock of the partition's table.
    Apply(f64),
    /// Takes that lock exclusively.
    Lock,
    Unlock,
    /// Work that idle cores, and those that wait for a table, may share.
    Pieces(Vec<f64>),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Partition {
    pub(super) open: Vec<Step>,
    /// In log order, each with whether it is the first of its segment.
    pub(super) chunks: Vec<(bool, Vec<Step>)>,
    pub(super) finish: Vec<Step>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct TracedLoad {
    /// The time before the workers start, without the listings.
    pub(super) serial: f64,
    pub(super) listings: Vec<f64>,
    /// In the order in which they are claimed.
    pub(super) partitions: Vec<Partition>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Open,
    Chunk(usize),
    Finish,
}

#[derive(Clone, Debug, Default)]
struct Core {
    now: f64,
    partition: usize,
    task: Option<Task>,
    steps: VecDeque<Step>,
    /// The pieces of work that this core has offered, and that no core has taken yet.
    pieces: Vec<f64>,
    /// When the last piece that another core has taken ends.
    pieces_end: f64,
    /// How long this core has waited for its turn.
    waited: f64,
}

#[derive(Clone, Debug, Default)]
struct PartitionProgress {
    is_open: bool,
    claimed: usize,
    done: usize,
    /// By chunk, whether it has had its turn.
    turns: Vec<bool>,
    is_locked: bool,
    /// When the last holder of the shared lock releases it.
    applied: f64,
}

struct Simulation<'a> {
    partitions: &'a [Partition],
    progress: Vec<PartitionProgress>,
    cores: Vec<Core>,
    claimed: usize,
    finished: usize,
}

impl TracedLoad {
    /// The time until the last partition is finished.
    pub(super) fn seconds_on(&self, cores: usize) -> f64 {
        // Each listing goes to the thread that is free first.
        let mut listers = vec![0.0_f64; cores.min(self.listings.len() / LISTINGS_PER_THREAD).max(1)];
        for seconds in &self.listings {
            listers.sort_by(f64::total_cmp);
            listers[0] += seconds;
        }
        let mut now = self.serial + listers.into_iter().fold(0.0, f64::max);

        let progress = |partition: &Partition| PartitionProgress {
            turns: vec![false; partition.chunks.len()],
            ..PartitionProgress::default()
        };
        let mut simulation = Simulation {
            partitions: &self.partitions,
            progress: self.partitions.iter().map(progress).collect(),
            cores: vec![Core { now, ..Core::default() }; cores],
            claimed: 0,
            finished: 0,
        };

        // The core whose clock is earliest takes the next step.
        while simulation.finished < self.partitions.len() {
            let by_time = |one: &usize, other: &usize| {
                simulation.cores[*one].now.total_cmp(&simulation.cores[*other].now)
            };
            let earliest = (0..cores).min_by(by_time).unwrap_or_default();
            now = simulation.cores[earliest].now;
            simulation.advance(earliest);
        }
        now
    }
}

impl Simulation<'_> {
    /// Lets a core take one step of its task.
    fn advance(&mut self, number: usize) {
        let core = &mut self.cores[number];
        let progress = &mut self.progress[core.partition];

        // A core that has offered pieces works on them too, and then waits for its helpers.
        if let Some(seconds) = core.pieces.pop() {
            core.now += seconds;
            return;
        }
        if core.pieces_end > core.now {
            core.now = core.pieces_end;
            return;
        }

        // A step that must wait returns early, and so stays at the front.
        match core.steps.front_mut() {
            None => return self.next_task(number),
            Some(Step::Run(seconds)) => core.now += *seconds,
            Some(Step::AwaitTurn) => {
                let Some(Task::Chunk(chunk)) = core.task else { unreachable!("only chunks take turns") };
                // A chunk waits for the previous one, unless it is the first of its segment.
                if !self.partitions[core.partition].chunks[chunk].0 && !progress.turns[chunk - 1] {
                    core.now += POLL;
                    core.waited += POLL;
                    return;
                }
                if std::mem::take(&mut core.waited) > SLEEP {
                    core.now += WAKE_UP;
                    return;
                }
                progress.turns[chunk] = true;
            }
            Some(Step::Apply(_) | Step::Lock) if progress.is_locked => return self.help(number),
            Some(Step::Apply(seconds)) => {
                core.now += *seconds;
                progress.applied = progress.applied.max(core.now);
            }
            Some(Step::Lock) => {
                progress.is_locked = true;
                core.now = core.now.max(progress.applied);
            }
            Some(Step::Unlock) => progress.is_locked = false,
            Some(Step::Pieces(pieces)) => core.pieces = std::mem::take(pieces),
        }
        core.steps.pop_front();
    }

    /// Runs a piece of another core, or waits.
    fn help(&mut self, number: usize) {
        let now = self.cores[number].now;
        let mut owners = self.cores.iter_mut();
        let piece = owners.find_map(|owner| {
            owner.pieces.pop().inspect(|seconds| owner.pieces_end = owner.pieces_end.max(now + seconds))
        });
        self.cores[number].now += piece.unwrap_or(POLL);
    }

    /// Ends a core's task and picks its next. A core works through its own partition and then claims a new one. Once all are claimed,
    /// it helps with the last partition that has chunks left.
    fn next_task(&mut self, number: usize) {
        let Core { partition: own, task: done, .. } = self.cores[number];
        match done {
            Some(Task::Open) => self.progress[own].is_open = true,
            Some(Task::Chunk(chunk)) => {
                self.progress[own].turns[chunk] = true;
                self.progress[own].done += 1;
            }
            Some(Task::Finish) => self.finished += 1,
            None => {}
        }

        let has_chunks =
            |partition: usize| self.progress[partition].claimed < self.partitions[partition].chunks.len();
        let is_at_work = matches!(done, Some(Task::Open | Task::Chunk(_)));
        self.cores[number].task = None;
        let (partition, task) = if is_at_work && self.progress[own].done == self.partitions[own].chunks.len()
        {
            (own, Task::Finish)
        } else if is_at_work && has_chunks(own) {
            (own, Task::Chunk(self.progress[own].claimed))
        } else if self.claimed < self.partitions.len() {
            self.claimed += 1;
            (self.claimed - 1, Task::Open)
        } else {
            match (0..self.partitions.len()).rfind(|partition| has_chunks(*partition)) {
                Some(latest) if self.progress[latest].is_open => {
                    (latest, Task::Chunk(self.progress[latest].claimed))
                }
                // That partition is still being opened, so look again later.
                Some(_) => return self.cores[number].now += POLL,
                None => return self.help(number),
            }
        };

        let steps = match task {
            Task::Open => &self.partitions[partition].open,
            Task::Chunk(chunk) => {
                self.progress[partition].claimed += 1;
                &self.partitions[partition].chunks[chunk].1
            }
            Task::Finish => &self.partitions[partition].finish,
        };
        let core = &mut self.cores[number];
        core.partition = partition;
        core.task = Some(task);
        core.steps = steps.clone().into();
    }
}

#[cfg(test)]
mod tests {
    use super::Step::*;
    use super::*;

    /// Milliseconds of one partition whose chunks have these steps, on four cores.
    fn on_four_cores(chunks: &[&[Step]]) -> f64 {
        let chunks = chunks.iter().enumerate().map(|(number, steps)| (number == 0, steps.to_vec())).collect();
        let partition = Partition { open: vec![Run(0.001)], chunks, finish: vec![Run(0.002)] };
        (TracedLoad { partitions: vec![partition], ..TracedLoad::default() }.seconds_on(4) * 1000.0).round()
            - 3.0
    }

    #[test]
    fn chunks_overlap_until_they_wait_for_a_turn_or_the_table() {
        let chunk = [Run(0.004), AwaitTurn, Apply(0.001)];
        let slow = [Run(0.010), AwaitTurn, Apply(0.001)];
        assert_eq!(on_four_cores(&[&chunk[..]; 8]), 10.0, "two rounds");
        assert_eq!(on_four_cores(&[&slow, &chunk, &chunk, &chunk, &chunk]), 16.0, "all wait for the first");
        let serial = [Run(0.001), AwaitTurn, Lock, Run(0.020), Unlock];
        assert_eq!(on_four_cores(&[&serial, &chunk]), 22.0, "the second waits for the table");
        let shared = [Run(0.001), AwaitTurn, Lock, Pieces(vec![0.001; 25]), Unlock];
        assert_eq!(on_four_cores(&[&shared, &chunk]), 9.0, "three cores take 9 pieces, and four the rest");
    }

    #[test]
    fn one_core_takes_the_total_of_all_tasks() {
        let chunks =
            vec![(true, vec![Run(1.0), AwaitTurn, Apply(2.0), Lock, Pieces(vec![4.0, 8.0]), Unlock])];
        let partition = Partition { open: vec![Run(16.0)], chunks, finish: vec![Run(32.0)] };
        let load = TracedLoad { serial: 64.0, listings: vec![128.0; 2], partitions: vec![partition; 2] };
        assert_eq!(load.seconds_on(1), 2.0 * 63.0 + 64.0 + 256.0);
    }
}
