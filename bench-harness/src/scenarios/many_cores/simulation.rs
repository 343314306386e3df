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
    /// Takes the table's lock exclusively.
    Lock,
    Unlock,
    /// The times of pieces of work. Idle cores, and cores that wait for a table's lock, may run some of them.
    Pieces(Vec<f64>),
}

#[derive(Clone, Debug)]
pub(super) struct TracedChunk {
    /// Whether it is the first chunk of its segment, and so has no other chunk to wait for.
    pub(super) starts_segment: bool,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Partition {
    pub(super) open: Vec<Step>,
    /// In log order.
    pub(super) chunks: Vec<TracedChunk>,
    pub(super) finish: Vec<Step>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct TracedLoad {
    /// The time before the workers start, without the listings.
    pub(super) serial: f64,
    /// The time that it takes to list each directory.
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
    /// This core's clock, in seconds since the start of the load.
    now: f64,
    /// The partition of the current or the last task.
    partition: usize,
    task: Option<Task>,
    /// The steps that the task has left.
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
    /// The number of chunks that some core has started.
    claimed_chunks: usize,
    done_chunks: usize,
    /// By chunk, whether it has had its turn.
    had_turn: Vec<bool>,
    /// Whether a core holds the table's lock exclusively.
    is_locked: bool,
    /// When the last holder of the shared lock releases it.
    applies_end: f64,
}

struct Simulation<'a> {
    partitions: &'a [Partition],
    progress: Vec<PartitionProgress>,
    cores: Vec<Core>,
    claimed_partitions: usize,
    finished_partitions: usize,
}

impl TracedLoad {
    /// The time until the last directory is listed. Each listing goes to the thread that is free first.
    fn listing_seconds(&self, cores: usize) -> f64 {
        let threads = cores.min(self.listings.len() / LISTINGS_PER_THREAD).max(1);
        let mut free_at = vec![0.0_f64; threads];
        for seconds in &self.listings {
            free_at.sort_by(f64::total_cmp);
            free_at[0] += seconds;
        }
        free_at.into_iter().fold(0.0, f64::max)
    }

    /// The time until the last partition is finished.
    pub(super) fn seconds_on(&self, cores: usize) -> f64 {
        let mut now = self.serial + self.listing_seconds(cores);

        let progress = |partition: &Partition| PartitionProgress {
            had_turn: vec![false; partition.chunks.len()],
            ..PartitionProgress::default()
        };
        let mut simulation = Simulation {
            partitions: &self.partitions,
            progress: self.partitions.iter().map(progress).collect(),
            cores: vec![Core { now, ..Core::default() }; cores],
            claimed_partitions: 0,
            finished_partitions: 0,
        };

        // The core whose clock is earliest takes the next step.
        while simulation.finished_partitions < self.partitions.len() {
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
                let starts_segment = self.partitions[core.partition].chunks[chunk].starts_segment;
                let is_its_turn = starts_segment || progress.had_turn[chunk - 1];
                if !is_its_turn {
                    core.now += POLL;
                    core.waited += POLL;
                    return;
                }

                let has_fallen_asleep = core.waited > SLEEP;
                core.waited = 0.0;
                if has_fallen_asleep {
                    core.now += WAKE_UP;
                    return;
                }
                progress.had_turn[chunk] = true;
            }
            Some(Step::Apply(_) | Step::Lock) if progress.is_locked => return self.help(number),
            Some(Step::Apply(seconds)) => {
                core.now += *seconds;
                progress.applies_end = progress.applies_end.max(core.now);
            }
            Some(Step::Lock) => {
                progress.is_locked = true;
                core.now = core.now.max(progress.applies_end);
            }
            Some(Step::Unlock) => progress.is_locked = false,
            Some(Step::Pieces(pieces)) => core.pieces = std::mem::take(pieces),
        }
        core.steps.pop_front();
    }

    /// Runs a piece of another core, or waits.
    fn help(&mut self, number: usize) {
        let now = self.cores[number].now;
        let mut busy_seconds = POLL;
        for owner in &mut self.cores {
            if let Some(seconds) = owner.pieces.pop() {
                owner.pieces_end = owner.pieces_end.max(now + seconds);
                busy_seconds = seconds;
                break;
            }
        }
        self.cores[number].now += busy_seconds;
    }

    /// Ends a core's task and picks its next. A core works through its own partition and then claims a new one.
    fn next_task(&mut self, number: usize) {
        let own = self.cores[number].partition;
        let ended = self.cores[number].task.take();
        match ended {
            Some(Task::Open) => self.progress[own].is_open = true,
            Some(Task::Chunk(chunk)) => {
                self.progress[own].had_turn[chunk] = true;
                self.progress[own].done_chunks += 1;
            }
            Some(Task::Finish) => self.finished_partitions += 1,
            None => {}
        }

        let is_loading_own = matches!(ended, Some(Task::Open | Task::Chunk(_)));
        let are_all_chunks_done = self.progress[own].done_chunks == self.partitions[own].chunks.len();
        if is_loading_own && are_all_chunks_done {
            self.start(number, own, Task::Finish);
        } else if is_loading_own && self.has_unclaimed_chunks(own) {
            self.start_next_chunk(number, own);
        } else if self.claimed_partitions < self.partitions.len() {
            let partition = self.claimed_partitions;
            self.claimed_partitions += 1;
            self.start(number, partition, Task::Open);
        } else {
            self.join_other_partition(number);
        }
    }

    /// Once all partitions are claimed, lets an idle core work on the last partition that has chunks left.
    fn join_other_partition(&mut self, number: usize) {
        let last = (0..self.partitions.len()).rfind(|partition| self.has_unclaimed_chunks(*partition));
        match last {
            Some(partition) if self.progress[partition].is_open => self.start_next_chunk(number, partition),
            // That partition is still being opened, so look again later.
            Some(_) => self.cores[number].now += POLL,
            None => self.help(number),
        }
    }

    fn has_unclaimed_chunks(&self, partition: usize) -> bool {
        self.progress[partition].claimed_chunks < self.partitions[partition].chunks.len()
    }

    fn start_next_chunk(&mut self, number: usize, partition: usize) {
        let chunk = self.progress[partition].claimed_chunks;
        self.progress[partition].claimed_chunks += 1;
        self.start(number, partition, Task::Chunk(chunk));
    }

    /// Gives a core a task and its steps.
    fn start(&mut self, number: usize, partition: usize, task: Task) {
        let steps = match task {
            Task::Open => &self.partitions[partition].open,
            Task::Chunk(chunk) => &self.partitions[partition].chunks[chunk].steps,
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
        let chunks = chunks
            .iter()
            .enumerate()
            .map(|(number, steps)| TracedChunk { starts_segment: number == 0, steps: steps.to_vec() })
            .collect();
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
        let steps = vec![Run(1.0), AwaitTurn, Apply(2.0), Lock, Pieces(vec![4.0, 8.0]), Unlock];
        let chunks = vec![TracedChunk { starts_segment: true, steps }];
        let partition = Partition { open: vec![Run(16.0)], chunks, finish: vec![Run(32.0)] };
        let load = TracedLoad { serial: 64.0, listings: vec![128.0; 2], partitions: vec![partition; 2] };
        assert_eq!(load.seconds_on(1), 2.0 * 63.0 + 64.0 + 256.0);
    }
}
