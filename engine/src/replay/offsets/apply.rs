//! Applies the updates from one chunk of `__consumer_offsets` to a table of offsets, in a way that overlaps their cache
//! misses.
//!
//! An *update* is one record. A *row* holds up to 16 neighbouring partitions of a group's topic, and a *cell* holds one
//! partition's value. This file has the effect of this loop:
//!
//! ```text
//! for each update:
//!     row = table.prepare_row(update)
//!     table.update(row, update)
//! ```
//!
//! An update reads a hash bucket, then a row, then a cell, and each read depends on the one before. So the loop is a
//! pipeline, in which each step takes four different updates through one stage each:
//!
//! 1. Prefetch the bucket.
//! 2. Guess the row from the hash bits in the bucket, and prefetch it.
//! 3. Prefetch the cell.
//! 4. Compare the whole key with the row, and apply the update. So a wrong or outdated guess costs only time.
//!
//! A table that fits the cache needs only two stages. Its rows are guessed in one short loop, and updated in a second.

use std::io;

use super::common::Common;
use super::fields::UNIT;
use super::table::OffsetTable;
use super::update::{RecordBuffers, Update};
use crate::machine::cpu::{Cpu, Work, loops};
use crate::machine::prefetch::prefetch_at;

/// The number of steps between two stages of an update. Together they should take as long as a cache miss.
const DISTANCE: usize = 12;
/// By how many steps each stage follows the prefetch of the bucket.
const GUESS_LAG: usize = DISTANCE;
const CELL_LAG: usize = 2 * DISTANCE;
const APPLY_LAG: usize = 3 * DISTANCE;
/// The number of guesses that are kept: those of the updates between the second stage and the last.
const GUESSES: usize = (APPLY_LAG - GUESS_LAG + 1).next_power_of_two();
/// A table of this size stays in the L2 cache, where four stages cost more than they save.
const CACHED_BYTES: usize = 512 << 10;

/// Applies updates to a table, in any order.
pub(super) struct Apply<'a> {
    pub(super) table: &'a mut OffsetTable,
    pub(super) updates: &'a [Update],
    pub(super) buffers: RecordBuffers<'a>,
}

impl Work for Apply<'_> {
    type Output = io::Result<()>;
    type Loop = loops::ApplyOffsets;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> io::Result<()> {
        let Self { table, mut updates, buffers } = self;
        // The first loop is for a table that fits the cache, and the second for a larger one. Both run the fast path
        // until it meets an update that it cannot apply, and then apply that update by the slow path.
        while table.bytes() <= CACHED_BYTES {
            updates = cpu.call(
                loops::ApplyCachedOffsets,
                #[inline(always)]
                || {
                    table.with_common(
                        #[inline(always)]
                        |table| apply_cached(cpu, table, updates, &buffers),
                    )
                },
            );
            let Some((update, rest)) = updates.split_first() else { return Ok(()) };
            let row_at = table.prepare_row(updates, &buffers)?;
            table.update(row_at, update, &buffers)?;
            updates = rest;
        }

        let mut pipeline = Pipeline { updates, buffers, step: 0, guesses: [0; GUESSES] };
        loop {
            let stopped = cpu.call(
                loops::ApplyPrefetchedOffsets,
                #[inline(always)]
                || {
                    table.with_common(
                        #[inline(always)]
                        |table| pipeline.run(cpu, table),
                    )
                },
            );
            let Some(number) = stopped else { return Ok(()) };
            let row_at = table.prepare_row(&updates[number..], &buffers)?;
            table.update(row_at, &updates[number], &buffers)?;
            pipeline.correct_guesses(number, row_at);
        }
    }
}

/// Applies updates until one needs the slow path, and returns the remaining updates, starting with that one.
#[inline(always)]
fn apply_cached<'u>(
    cpu: impl Cpu,
    table: &mut Common<'_>,
    mut updates: &'u [Update],
    buffers: &RecordBuffers<'_>,
) -> &'u [Update] {
    // The guesses are lost when an update needs the slow path, which is frequent in a new table. So start with a few at
    // a time.
    let mut count = 2;
    let mut rows = [0; GUESSES];
    while !updates.is_empty() {
        let (next, rest) = updates.split_at(count.min(updates.len()));
        for (row_at, update) in rows.iter_mut().zip(next) {
            *row_at = table.guess_row(cpu, update);
            table.prefetch_row(update, *row_at);
            // Prefetch the record too, because a chunk does not fit the L2 cache.
            let bytes = buffers[usize::from(update.is_copied)];
            prefetch_at(bytes, update.key_at as usize);
            prefetch_at(bytes, update.end());
        }

        for (number, (row_at, update)) in rows.iter().zip(next).enumerate() {
            if table.apply(cpu, update, *row_at, buffers).is_none() {
                return &updates[number..];
            }
        }
        updates = rest;
        count = GUESSES.min(2 * count);
    }
    updates
}

/// The four-stage loop, which can be resumed after an update that needed the slow path.
struct Pipeline<'a> {
    updates: &'a [Update],
    buffers: RecordBuffers<'a>,
    /// The next step, which is also the number of the update that enters the first stage.
    step: usize,
    /// The guessed position of each update's row, in multiples of `UNIT` bytes. The index is the update's number modulo
    /// `GUESSES`.
    guesses: [u32; GUESSES],
}

impl Pipeline<'_> {
    /// Continues until all updates are applied, or returns the number of one that needs the slow path.
    #[inline(always)]
    fn run(&mut self, cpu: impl Cpu, table: &mut Common<'_>) -> Option<usize> {
        let updates = self.updates;
        let mut guessed_hash = 0;
        for step in self.step..updates.len() + APPLY_LAG {
            if let Some(update) = updates.get(step) {
                table.prefetch_bucket(update);
            }

            // In the first steps these subtractions wrap, and `get` finds no update.
            let number = step.wrapping_sub(GUESS_LAG);
            if let Some(update) = updates.get(number) {
                // A batch usually has several consecutive partitions of one topic, which share a row.
                let row_at = if update.hash == guessed_hash {
                    self.guess(number.wrapping_sub(1))
                } else {
                    let row_at = table.guess_row(cpu, update);
                    table.prefetch_row(update, row_at);
                    row_at
                };
                guessed_hash = update.hash;
                self.guesses[number % GUESSES] = (row_at / UNIT) as u32;
            }

            let number = step.wrapping_sub(CELL_LAG);
            if let Some(update) = updates.get(number) {
                table.prefetch_cell(update, self.guess(number));
            }

            let number = step.wrapping_sub(APPLY_LAG);
            if let Some(update) = updates.get(number)
                && table.apply(cpu, update, self.guess(number), &self.buffers).is_none()
            {
                self.step = step + 1;
                return Some(number);
            }
        }
        None
    }

    #[inline(always)]
    fn guess(&self, number: usize) -> usize {
        self.guesses[number % GUESSES] as usize * UNIT
    }

    /// Corrects the guesses of the updates that directly follow update `number` and have its hash. They were made
    /// before its row existed at `row_at`.
    fn correct_guesses(&mut self, number: usize, row_at: usize) {
        let hash = self.updates[number].hash;
        let guessed = self.updates.iter().enumerate().skip(number + 1).take(APPLY_LAG - GUESS_LAG);
        for (next, _) in guessed.take_while(|(_, update)| update.hash == hash) {
            self.guesses[next % GUESSES] = (row_at / UNIT) as u32;
        }
    }
}
