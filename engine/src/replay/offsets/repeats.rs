//! Drops the commits that a later commit of the same [step](crate::replay::scan) supersedes, before they reach a table.
//!
//! A log is huge because a few consumers commit the same keys over and over. This filter goes backwards through a step's
//! updates, and keeps only the first commit that it meets for each key. The map also counts the values of each
//! [row], so one more update for each row carries the number of its dropped commits.
//!
//! A consumer usually commits several partitions of a topic together, which gives a [run](StemRun) of keys with one
//! [stem](super). Where neighbours have different topics, a run costs more than it saves. Where keys do not repeat, the
//! whole filter costs more than it saves. So it has three modes:
//!
//! - *By run*, at first: the fast path lists the runs, and only one key of each is compared.
//! - *By key*, after a step with short runs: every key is compared. After [`STEPS_WITHOUT_RUNS`] filtered steps, runs
//!   are tried again.
//! - *Paused*, after two filtered steps in a row have not paid: nothing is dropped. The interrupted mode then continues,
//!   and each further failure in a row starts a longer pause, up to [`PAUSE_STEPS_MAX`].
//!
//! The filter runs once the step's transactions are decided, so a committed transactional value is dropped like any other.
//! Tombstones and uncommitted values are always kept, and supersede nothing here. Every record has been validated before.

use std::hint::cold_path;
use std::ops::Range;

use super::row::{self, COLUMNS};
use super::update::{Effect, Update};
use crate::sys::machine::cpu::{Cpu, CpuKind, Work, loops};
use crate::sys::machine::prefetch::prefetch_at;

/// The size of the direct-mapped cache of stems. A stem whose place is taken keeps all its updates.
const PLACES: usize = 4096;
/// The last byte of a key selects its row and its column.
const ROWS_PER_STEM: usize = 256 / COLUMNS;

// The measured costs from which the filter estimates whether it pays. Only their ratios matter.
/// Applying a commit to a table that is in the CPU's cache.
const COMMIT_COST: usize = 10;
/// Adding the count of its dropped commits to a row.
const COUNT_COST: usize = 50;
/// Listing and filtering a run.
const RUN_COST: usize = 22;
/// Filtering an update without runs.
const KEY_COST: usize = 6;

/// The bounds for the steps that are left unfiltered after the filter has not paid twice in a row.
const PAUSE_STEPS_MIN: u32 = 8;
const PAUSE_STEPS_MAX: u32 = 1024;
/// The filtered steps that do without runs before they are tried again. A failed try makes one step half again as slow.
const STEPS_WITHOUT_RUNS: u32 = 32;
/// How far before the current key the log is prefetched while every key is compared. A step does not fit the L1 cache.
const PREFETCH_BYTES: usize = 2 << 10;

/// Consecutive records of one batch that have one shape and one [stem](super). A transaction treats them alike, so
/// their updates stay together and have one effect.
#[derive(Debug)]
pub(super) struct StemRun {
    /// The position of the last key in the window. It identifies the run after held updates were removed from the list.
    pub(super) last_key_at: u32,
    pub(super) len: u32,
}

/// A stem that has a commit later in the step.
#[derive(Debug)]
struct SeenStem {
    /// The position of a key with this stem.
    key_at: u32,
    /// The rows from this one on have no commit. Most topics need only the first few.
    rows_end: u8,
    rows: [SeenRow; ROWS_PER_STEM],
}

#[derive(Clone, Copy, Debug, Default)]
struct SeenRow {
    /// A bit for each column that has a commit later in the step. It is wider than needed, because rows without padding are
    /// faster to clear.
    columns: u32,
    /// The index of one of those commits among the updates.
    kept: u32,
    dropped: u32,
}

/// One thread's filter. It keeps no record from one step to the next.
///
/// | mode | `paused_steps_left` | `steps_without_runs_left` |
/// |---|---|---|
/// | by run | 0 | 0 |
/// | by key | 0 | above 0 |
/// | paused | above 0 | kept for after the pause |
#[derive(Debug, Default)]
pub(super) struct RepeatFilter {
    stems: Vec<SeenStem>,
    /// The length of the next pause, in steps. It grows while keys do not repeat, so that such a log costs almost nothing.
    pause_steps: u32,
    /// While this is above 0, the filter is paused.
    paused_steps_left: u32,
    /// Outside a pause, the filter works by key while this is above 0, and otherwise by run.
    steps_without_runs_left: u32,
}

impl RepeatFilter {
    /// Whether the next call of [`Self::filter`] needs the runs of its step.
    #[inline(always)]
    pub(super) fn needs_runs(&self) -> bool {
        self.paused_steps_left == 0 && self.steps_without_runs_left == 0
    }

    /// Replaces a step's updates, which are in log order, by fewer updates with the same effect on a table.
    pub(super) fn filter(
        &mut self,
        cpu: CpuKind,
        updates: &mut Vec<Update>,
        runs: &[StemRun],
        window: &[u8],
    ) {
        if self.paused_steps_left > 0 {
            self.paused_steps_left -= 1;
            return;
        }

        self.stems.clear();
        let runs = self.needs_runs().then_some(runs);
        let dropped = cpu.run(DropRepeats { updates, runs, window, stems: &mut self.stems });
        let kept = updates.len() - dropped;

        // Append the counts, which gives `[ dropped | kept | counts ]`. The drain must come last, because it shifts the
        // updates to which `row.kept` points.
        let rows = self.stems.iter().flat_map(|stem| &stem.rows[..stem.rows_end.into()]);
        for row in rows.filter(|row| row.dropped > 0) {
            let count = updates[row.kept as usize].superseded(row.dropped);
            updates.push(count);
        }
        updates.drain(..dropped);

        let filter_cost = match runs {
            Some(runs) => RUN_COST * runs.len(),
            None => KEY_COST * (kept + dropped),
        };
        let counts = updates.len() - kept;
        let has_paid = COMMIT_COST * dropped > filter_cost + COUNT_COST * counts;
        self.plan_next_steps(runs, has_paid);
    }

    /// Decides from a filtered step whether the next ones have runs, and whether they are filtered at all.
    fn plan_next_steps(&mut self, runs: Option<&[StemRun]>, has_paid: bool) {
        match runs {
            Some(runs) if are_short(runs) => self.steps_without_runs_left = STEPS_WITHOUT_RUNS,
            Some(_) => {}
            None => self.steps_without_runs_left -= 1,
        }

        if has_paid {
            self.pause_steps = 0;
        } else {
            // At the first failure `pause_steps` is still 0, so one unusual step causes no pause.
            self.paused_steps_left = self.pause_steps;
            self.pause_steps = (4 * self.pause_steps).clamp(PAUSE_STEPS_MIN, PAUSE_STEPS_MAX);
        }
    }
}

/// Whether comparing every key would have been cheaper.
fn are_short(runs: &[StemRun]) -> bool {
    let records: usize = runs.iter().map(|run| run.len as usize).sum();
    KEY_COST * records < RUN_COST * runs.len()
}

/// Moves the updates that are to be kept to the end, and returns the number of the others.
struct DropRepeats<'a> {
    updates: &'a mut [Update],
    runs: Option<&'a [StemRun]>,
    window: &'a [u8],
    /// Empty at first.
    stems: &'a mut Vec<SeenStem>,
}

impl Work for DropRepeats<'_> {
    type Output = usize;
    type Loop = loops::DropRepeatedOffsets;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> usize {
        let Self { updates, runs, window, stems } = self;
        let mut places = [u16::MAX; PLACES];
        // The updates from here on are the result.
        let mut first_kept = updates.len();

        let Some(runs) = runs else {
            // By key: each update is a run of its own.
            for number in (0..updates.len()).rev() {
                let update = &updates[number];
                prefetch_at(window, (update.key_at as usize).wrapping_sub(PREFETCH_BYTES));
                let mut stem = None;
                if takes_part(update) {
                    stem = find_or_add_stem(cpu, &mut places, stems, update, window);
                }
                filter_run(updates, number..number + 1, stem, &mut first_kept);
            }
            return first_kept;
        };

        // By run: the stem of a run's last update stands for the whole run.
        let mut earlier_runs = runs.iter();
        let mut unvisited = updates.len();
        while let Some(last) = updates[..unvisited].last() {
            let mut run_len = 1;
            let mut stem = None;
            if takes_part(last) {
                let run =
                    earlier_runs.rfind(|run| run.last_key_at == last.key_at).expect("its run is listed");
                run_len = run.len as usize;
                stem = find_or_add_stem(cpu, &mut places, stems, last, window);
            }
            filter_run(updates, unvisited - run_len..unvisited, stem, &mut first_kept);
            unvisited -= run_len;
        }
        first_kept
    }
}

/// Only the fast path's commits are dropped or supersede others. Those of the slow path are copies, and in a lenient load
/// their offsets may go back.
#[inline(always)]
fn takes_part(update: &Update) -> bool {
    update.effect == Effect::Commit && !update.is_copied
}

/// Moves the updates of `run` in front of `first_kept`, except those whose key `stem` has seen.
#[inline(always)]
fn filter_run(
    updates: &mut [Update],
    run: Range<usize>,
    stem: Option<&mut SeenStem>,
    first_kept: &mut usize,
) {
    let Some(stem) = stem else {
        *first_kept -= run.len();
        updates.copy_within(run, *first_kept);
        return;
    };

    for number in run.rev() {
        let update = &updates[number];
        debug_assert!(takes_part(update));
        let row_number = update.last_byte / COLUMNS as u8;
        let row = &mut stem.rows[usize::from(row_number)];
        let column = 1 << row::column(update.last_byte);
        if row.columns & column != 0 {
            debug_assert!(update.offset < updates[row.kept as usize].offset);
            debug_assert_eq!(update.hash, updates[row.kept as usize].hash);
            row.dropped += 1;
        } else {
            *first_kept -= 1;
            updates[*first_kept] = updates[number];
            row.columns |= column;
            row.kept = *first_kept as u32;
            stem.rows_end = stem.rows_end.max(row_number + 1);
        }
    }
}

/// The entry for an update's stem, unless another stem has its place. Each of `places` has an index into `stems`, which is
/// out of bounds while the place is free.
#[inline(always)]
fn find_or_add_stem<'a>(
    cpu: impl Cpu,
    places: &mut [u16; PLACES],
    stems: &'a mut Vec<SeenStem>,
    update: &Update,
    window: &[u8],
) -> Option<&'a mut SeenStem> {
    let place = &mut places[row::stem_hash(update) as usize % PLACES];
    if usize::from(*place) >= stems.len() {
        cold_path();
        *place = stems.len() as u16;
        stems.push(SeenStem { key_at: update.key_at, rows_end: 0, rows: Default::default() });
        return stems.last_mut();
    }

    // Each name has a length prefix, so no stem is a prefix of another.
    let stem = &mut stems[usize::from(*place)];
    let stem_len = update.key_len as usize - 1;
    cpu.is_same_start(&window[stem.key_at as usize..], &window[update.key_at as usize..], stem_len)
        .then_some(stem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::types::Offset;

    /// Filters a step of 60 commits of one key, which the fast path has read in runs of this length.
    fn filter_step(filter: &mut RepeatFilter, run_len: u32) {
        // The window has only zeros, so the key is the same at every position.
        let window = [0; 256];
        let commit =
            |key_at: u32| Update { offset: Offset(key_at.into()), key_at, key_len: 10, ..Update::NONE };
        let mut updates = Vec::from_iter((0..60).map(commit));
        let mut runs = Vec::new();
        if filter.needs_runs() {
            runs.extend(
                (1..=60 / run_len).map(|run| StemRun { last_key_at: run * run_len - 1, len: run_len }),
            );
        }

        filter.filter(CpuKind::detect(), &mut updates, &runs, &window);

        let count = Update { effect: Effect::Superseded, value_len: 59, ..commit(59) };
        assert_eq!(updates, [commit(59), count]);
    }

    #[test]
    fn after_short_runs_repeats_are_dropped_without_runs_until_the_next_try() {
        let mut filter = RepeatFilter::default();
        filter_step(&mut filter, 1);

        for _ in 0..STEPS_WITHOUT_RUNS {
            assert!(!filter.needs_runs());
            filter_step(&mut filter, 1);
        }
        assert!(filter.needs_runs());
    }

    #[test]
    fn rows_that_repeat_too_rarely_to_pay_for_their_counts_pause_the_filter() {
        // Each of ten rows has seven commits of one key.
        let commit = |number: u8| {
            let last_byte = number % 10 * COLUMNS as u8;
            let hash = row::row_hash(0, last_byte);
            Update { hash, last_byte, offset: Offset(number.into()), key_len: 10, ..Update::NONE }
        };
        let mut filter = RepeatFilter { steps_without_runs_left: STEPS_WITHOUT_RUNS, ..Default::default() };

        let remaining = [(); 3].map(|()| {
            let mut updates = Vec::from_iter((0..70).map(commit));
            filter.filter(CpuKind::detect(), &mut updates, &[], &[0; 256]);
            updates.len()
        });

        assert_eq!(remaining, [20, 20, 70], "a commit and a count for each row, until the pause");
    }

    #[test]
    fn after_long_runs_the_next_step_has_runs_too() {
        let mut filter = RepeatFilter::default();
        filter_step(&mut filter, 6);
        assert!(filter.needs_runs());
    }
}
