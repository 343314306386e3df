//! Drops the commits that a later commit of the same step supersedes, before they reach a table.
//!
//! A log is huge because a few consumers commit the same keys over and over. This filter goes backwards through a step's
//! updates, and keeps only the first commit that it meets for each key. The map also counts the values of each
//! [row](super::row), so one more update for each row carries the number of its dropped commits.
//!
//! It runs once the step's transactions are decided, so a committed transactional value is dropped like any other.
//! Tombstones and uncommitted values are always kept, and supersede nothing here. Every record has been validated before.

use super::row::{self, SHORT_KEY_END};
use super::update::{Effect, Update};
use crate::machine::cpu::{Cpu, CpuKind, Work, cold_path, loops};
use crate::machine::prefetch::prefetch_at;

/// The size of the direct-mapped cache of rows. A row whose place is taken keeps all its updates.
const PLACES: usize = 4096;
/// How far before the current key the log is prefetched. A step does not fit the L1 cache.
const PREFETCH_BYTES: usize = 2 << 10;
/// Adding a count to a row takes about as long as applying this many commits.
const COMMITS_PER_COUNT: usize = 4;
/// The most steps that are left unfiltered after the filter has not paid.
const PAUSE_STEPS_MAX: u32 = 256;

/// A row that has a commit later in the step.
#[derive(Debug)]
struct SeenRow {
    /// The row's last commit.
    last: Update,
    /// A bit for each column that has a commit.
    columns: u16,
    dropped: u32,
}

/// One thread's filter. It keeps no record from one step to the next.
#[derive(Debug, Default)]
pub(super) struct RepeatFilter {
    rows: Vec<SeenRow>,
    /// The length of the last pause, in steps. It grows while keys do not repeat, so that such a log costs almost nothing.
    pause_steps: u32,
    paused_steps_left: u32,
}

impl RepeatFilter {
    /// Replaces a step's updates, which are in log order, by fewer updates with the same effect on a table.
    pub(super) fn filter(&mut self, cpu: CpuKind, updates: &mut Vec<Update>, window: &[u8]) {
        if self.paused_steps_left > 0 {
            self.paused_steps_left -= 1;
            return;
        }

        let dropped = cpu.run(DropRepeats { updates, window, rows: &mut self.rows });
        updates.drain(..dropped);
        let kept = updates.len();
        for row in self.rows.drain(..).filter(|row| row.dropped > 0) {
            updates.push(Update { effect: Effect::Superseded, value_len: row.dropped, ..row.last });
        }

        // Filtering an update costs less than half as much as applying it.
        let counts = updates.len() - kept;
        if dropped >= kept + COMMITS_PER_COUNT * counts {
            self.pause_steps = 0;
        } else {
            self.paused_steps_left = self.pause_steps;
            self.pause_steps = (4 * self.pause_steps).clamp(1, PAUSE_STEPS_MAX);
        }
    }
}

/// Moves the updates that are to be kept to the end, and returns the number of the others.
struct DropRepeats<'a> {
    updates: &'a mut [Update],
    window: &'a [u8],
    /// Empty at first.
    rows: &'a mut Vec<SeenRow>,
}

impl Work for DropRepeats<'_> {
    type Output = usize;
    type Loop = loops::DropRepeatedOffsets;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> usize {
        let Self { updates, window, rows } = self;
        // Each place has an index into `rows`. That of a free place is out of bounds.
        let mut places = [u16::MAX; PLACES];
        let mut first_kept = updates.len();

        for number in (0..updates.len()).rev() {
            let update = &updates[number];
            prefetch_at(window, (update.key_at as usize).wrapping_sub(PREFETCH_BYTES));

            // Only the fast path's commits take part. Those of the slow path are copies, and in a lenient load their
            // offsets may go back.
            if update.effect == Effect::Commit && !update.is_copied {
                let place = &mut places[update.hash as usize % PLACES];
                let column = 1 << row::column(update.last_byte);
                match rows.get_mut(usize::from(*place)) {
                    Some(row) if !row.is_for(cpu, update, window) => {}
                    Some(row) if row.columns & column != 0 => {
                        debug_assert!(update.offset < row.last.offset);
                        row.dropped += 1;
                        continue;
                    }
                    Some(row) => row.columns |= column,
                    // A key at the very end of the window could not be compared, and would block its place.
                    None if key_view(update, window).is_none() => {}
                    None => {
                        cold_path();
                        *place = rows.len() as u16;
                        rows.push(SeenRow { last: *update, columns: column, dropped: 0 });
                    }
                }
            }

            first_kept -= 1;
            updates[first_kept] = updates[number];
        }
        first_kept
    }
}

impl SeenRow {
    /// Whether an update's key belongs in this row. It may wrongly say no, which only keeps the update.
    #[inline(always)]
    fn is_for(&self, cpu: impl Cpu, update: &Update, window: &[u8]) -> bool {
        let Some(own_key) = key_view(&self.last, window) else { return false };
        let Some(key) = key_view(update, window) else { return false };
        // A key contains the lengths of its names, so keys that agree in the bytes of one have the same length.
        let Ok(key_len) = u8::try_from(update.key_len) else { return false };
        row::share_row(cpu, own_key, key, key_len)
    }
}

/// The bytes from an update's key on, unless that is too close to the end of the window.
#[inline(always)]
fn key_view<'a>(update: &Update, window: &'a [u8]) -> Option<&'a [u8; SHORT_KEY_END]> {
    let key_at = update.key_at as usize;
    window.get(key_at..key_at + SHORT_KEY_END)?.first_chunk()
}
