//! Drops the commits that a later commit of the same step supersedes, before they reach a table.
//!
//! A log is huge because a few consumers commit the same keys over and over. This filter goes backwards through a step's
//! updates, and keeps only the first commit that it meets for each key. The map also counts the values of each
//! [row], so one more update for each row carries the number of its dropped commits.
//!
//! The fast path has already found the runs of records with one [stem](row::row_hash), so only one key of a run is compared.
//!
//! The filter runs once the step's transactions are decided, so a committed transactional value is dropped like any other.
//! Tombstones and uncommitted values are always kept, and supersede nothing here. Every record has been validated before.

use super::row::{self, COLUMNS};
use super::update::{Effect, Update};
use crate::machine::cpu::{Cpu, CpuKind, Work, cold_path, loops};

/// The size of the direct-mapped cache of stems. A stem whose place is taken keeps all its updates.
const PLACES: usize = 4096;
/// The last byte of a key selects its row and its column.
const ROWS_PER_STEM: usize = 256 / COLUMNS;
/// Adding a count to a row takes about as long as applying this many commits.
const COMMITS_PER_COUNT: usize = 4;
/// The bounds for the steps that are left unfiltered after the filter has not paid twice in a row.
const PAUSE_STEPS_MIN: u32 = 8;
const PAUSE_STEPS_MAX: u32 = 256;

/// Consecutive records of one batch that have one shape and one stem. A transaction treats them alike, so their updates stay
/// together and have one effect.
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
    rows: [SeenRow; ROWS_PER_STEM],
}

#[derive(Clone, Copy, Debug, Default)]
struct SeenRow {
    /// A bit for each column that has a commit later in the step.
    columns: u16,
    /// The index of one of those commits among the updates.
    kept: u32,
    dropped: u32,
}

/// One thread's filter. It keeps no record from one step to the next.
#[derive(Debug, Default)]
pub(super) struct RepeatFilter {
    stems: Vec<SeenStem>,
    /// The length of the last pause, in steps. It grows while keys do not repeat, so that such a log costs almost nothing.
    pause_steps: u32,
    paused_steps_left: u32,
}

impl RepeatFilter {
    /// Whether the next call of [`Self::filter`] does nothing, and so needs no runs.
    #[inline(always)]
    pub(super) fn is_paused(&self) -> bool {
        self.paused_steps_left > 0
    }

    /// Replaces a step's updates, which are in log order, by fewer updates with the same effect on a table.
    pub(super) fn filter(
        &mut self,
        cpu: CpuKind,
        updates: &mut Vec<Update>,
        runs: &[StemRun],
        window: &[u8],
    ) {
        if self.is_paused() {
            self.paused_steps_left -= 1;
            return;
        }

        self.stems.clear();
        let dropped = cpu.run(DropRepeats { updates, runs, window, stems: &mut self.stems });
        let kept = updates.len() - dropped;
        for row in self.stems.iter().flat_map(|stem| &stem.rows).filter(|row| row.dropped > 0) {
            updates.push(Update {
                effect: Effect::Superseded,
                value_len: row.dropped,
                ..updates[row.kept as usize]
            });
        }
        updates.drain(..dropped);

        // Filtering an update costs less than half as much as applying it.
        let counts = updates.len() - kept;
        if dropped >= kept + COMMITS_PER_COUNT * counts {
            self.pause_steps = 0;
        } else {
            self.paused_steps_left = self.pause_steps;
            self.pause_steps = (4 * self.pause_steps).clamp(PAUSE_STEPS_MIN, PAUSE_STEPS_MAX);
        }
    }
}

/// Moves the updates that are to be kept to the end, and returns the number of the others.
struct DropRepeats<'a> {
    updates: &'a mut [Update],
    runs: &'a [StemRun],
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
        let mut earlier_runs = runs.iter();
        // The updates before `unvisited` are still to be filtered, and those from `first_kept` on are the result.
        let mut unvisited = updates.len();
        let mut first_kept = updates.len();

        while let Some(last) = updates[..unvisited].last() {
            // Only the fast path's commits take part. Those of the slow path are copies, and in a lenient load their
            // offsets may go back.
            let mut run_len = 1;
            let mut stem = None;
            if last.effect == Effect::Commit && !last.is_copied {
                let run =
                    earlier_runs.rfind(|run| run.last_key_at == last.key_at).expect("its run is listed");
                run_len = run.len as usize;
                stem = find_or_add_stem(cpu, &mut places, stems, last, window);
            }
            let run = unvisited - run_len..unvisited;
            unvisited = run.start;

            let Some(stem) = stem else {
                first_kept -= run_len;
                updates.copy_within(run, first_kept);
                continue;
            };
            for number in run.rev() {
                let update = &updates[number];
                debug_assert!(update.effect == Effect::Commit && !update.is_copied);
                let row = &mut stem.rows[usize::from(update.last_byte) / COLUMNS];
                let column = 1 << row::column(update.last_byte);
                if row.columns & column != 0 {
                    debug_assert!(update.offset < updates[row.kept as usize].offset);
                    debug_assert_eq!(update.hash, updates[row.kept as usize].hash);
                    row.dropped += 1;
                } else {
                    first_kept -= 1;
                    updates[first_kept] = updates[number];
                    row.columns |= column;
                    row.kept = first_kept as u32;
                }
            }
        }
        first_kept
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
        stems.push(SeenStem { key_at: update.key_at, rows: Default::default() });
        return stems.last_mut();
    }

    // A stem contains the lengths of its names, so stems that agree in the bytes of one have the same length.
    let stem = &mut stems[usize::from(*place)];
    let stem_len = update.key_len as usize - 1;
    cpu.is_same_start(&window[stem.key_at as usize..], &window[update.key_at as usize..], stem_len)
        .then_some(stem)
}
