//! Applies the updates from one step of `__consumer_offsets` to a table of offsets, in a way that overlaps their cache
//! misses.
//!
//! This file has the effect of this loop:
//!
//! ```text
//! for each update:
//!     row = table.prepare_row(update)
//!     table.update(row, update)
//! ```
//!
//! An update reads a hash bucket, then a row, then a cell, and each read depends on the one before. So the loop is a
//! pipeline, in which each *tick* takes four different updates through one stage each:
//!
//! 1. Prefetch the bucket.
//! 2. Guess the row from the hash bits in the bucket, and prefetch it.
//! 3. Prefetch the cell.
//! 4. Compare the whole key with the row, and apply the update. So a wrong or outdated guess costs only time.
//!
//! A table that fits the cache needs only two stages. Its rows are guessed in one short loop, and updated in a second.
//!
//! Both variants use the table's [fast path](super::fast_apply), which declines an unusual update, such as one that needs a
//! new row. That update takes the slow path, the two calls shown above, and then the fast path continues.

use std::io;

use super::fast_apply::FastPathTable;
use super::fields::UNIT;
use super::table::OffsetTable;
use super::update::{RecordBuffers, Update};
use crate::sys::machine::cpu::{Cpu, Work, loops};
use crate::sys::machine::prefetch::prefetch_at;

/// The number of ticks between two stages of an update. Together they should take as long as a cache miss.
const DISTANCE: usize = 12;
/// By how many ticks stages 2, 3 and 4 follow stage 1, the prefetch of the bucket.
const GUESS_LAG: usize = DISTANCE;
const CELL_LAG: usize = 2 * DISTANCE;
const APPLY_LAG: usize = 3 * DISTANCE;
/// The number of guesses that are kept: those of the updates between the second stage and the last.
const GUESSES: usize = (APPLY_LAG - GUESS_LAG + 1).next_power_of_two();
/// The most updates whose rows the two-stage loop guesses before it applies them.
const ROUND_LEN_MAX: usize = GUESSES;
/// A table of this size stays in the L2 cache, where four stages cost more than they save.
const CACHED_BYTES: usize = 512 << 10;
/// This many records stay in the L2 cache between their scan and their update.
const CACHED_RECORDS: usize = 4096;

/// Applies updates to a table, in any order.
pub(super) struct Apply<'a> {
    pub(super) table: &'a mut OffsetTable,
    pub(super) updates: &'a [Update],
    pub(super) buffers: RecordBuffers<'a>,
    /// The number of tables of about this size among which the step's updates were divided.
    pub(super) tables: usize,
}

impl Work for Apply<'_> {
    type Output = io::Result<()>;
    type Loop = loops::ApplyOffsets;

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) -> io::Result<()> {
        let Self { table, mut updates, buffers, tables } = self;
        // As long as the tables fit the cache, use two stages. The fast path returns the updates that are left. It has
        // declined the first of them, which therefore takes the slow path.
        while table.bytes() * tables <= CACHED_BYTES {
            updates = cpu.call(
                loops::ApplyCachedOffsets,
                #[inline(always)]
                || {
                    table.with_fast_path(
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

        // The table is too large for the cache, so use four stages for the remaining updates.
        let prefetches_records = tables > 1 || updates.len() > CACHED_RECORDS;
        let mut pipeline = Pipeline { updates, buffers, prefetches_records, tick: 0, guesses: [0; GUESSES] };
        loop {
            let declined = cpu.call(
                loops::ApplyPrefetchedOffsets,
                #[inline(always)]
                || {
                    table.with_fast_path(
                        #[inline(always)]
                        |table| pipeline.run(cpu, table),
                    )
                },
            );
            let Some(number) = declined else { return Ok(()) };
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
    table: &mut FastPathTable<'_>,
    mut updates: &'u [Update],
    buffers: &RecordBuffers<'_>,
) -> &'u [Update] {
    // Each round guesses the rows of some updates, and then applies them. A declined update wastes the other
    // guesses of its round, and a new table declines many. So the rounds start short, and double in length.
    let mut round_len = 2;
    let mut rows = [0; ROUND_LEN_MAX];
    while !updates.is_empty() {
        let (round, rest) = updates.split_at(round_len.min(updates.len()));
        for (row_at, update) in rows.iter_mut().zip(round) {
            *row_at = table.guess_row(cpu, update);
            table.prefetch_row(update, *row_at);
            // Prefetch the record too, because a long step does not fit the L2 cache.
            prefetch_record(update, buffers);
        }

        for (number, (row_at, update)) in rows.iter().zip(round).enumerate() {
            let applied = table.apply(cpu, update, *row_at, buffers);
            if applied.is_none() {
                return &updates[number..];
            }
        }
        updates = rest;
        round_len = ROUND_LEN_MAX.min(2 * round_len);
    }
    updates
}

#[inline(always)]
fn prefetch_record(update: &Update, buffers: &RecordBuffers<'_>) {
    let bytes = buffers[usize::from(update.is_copied)];
    prefetch_at(bytes, update.key_at as usize);
    prefetch_at(bytes, update.end());
}

/// The four-stage loop, which can be resumed after an update that needed the slow path.
struct Pipeline<'a> {
    updates: &'a [Update],
    buffers: RecordBuffers<'a>,
    /// Whether the records are far apart, or have left the L2 cache since their scan.
    prefetches_records: bool,
    /// The next tick, which is also the number of the update that enters the first stage.
    tick: usize,
    /// The guessed position of each update's row, in multiples of `UNIT` bytes. The index is the update's number modulo
    /// `GUESSES`.
    guesses: [u32; GUESSES],
}

impl Pipeline<'_> {
    /// Continues until all updates are applied, or returns the number of one that needs the slow path.
    #[inline(always)]
    fn run(&mut self, cpu: impl Cpu, table: &mut FastPathTable<'_>) -> Option<usize> {
        let updates = self.updates;
        // The hash of the update whose row was guessed last.
        let mut previous_hash = 0;
        for tick in self.tick..updates.len() + APPLY_LAG {
            if let Some(update) = updates.get(tick) {
                table.prefetch_bucket(update);
            }

            // In the first ticks, no update has reached the later stages. The subtractions then wrap, and `get` finds
            // nothing.
            let to_guess = tick.wrapping_sub(GUESS_LAG);
            if let Some(update) = updates.get(to_guess) {
                // A batch usually has several consecutive partitions of one topic, which share a row and its hash.
                let row_at = if update.hash == previous_hash {
                    self.guess(to_guess.wrapping_sub(1))
                } else {
                    let row_at = table.guess_row(cpu, update);
                    table.prefetch_row(update, row_at);
                    row_at
                };
                previous_hash = update.hash;
                self.guesses[to_guess % GUESSES] = (row_at / UNIT) as u32;
            }

            let to_prefetch = tick.wrapping_sub(CELL_LAG);
            if let Some(update) = updates.get(to_prefetch) {
                table.prefetch_cell(update, self.guess(to_prefetch));
                if self.prefetches_records {
                    prefetch_record(update, &self.buffers);
                }
            }

            let to_apply = tick.wrapping_sub(APPLY_LAG);
            if let Some(update) = updates.get(to_apply) {
                let applied = table.apply(cpu, update, self.guess(to_apply), &self.buffers);
                if applied.is_none() {
                    self.tick = tick + 1;
                    return Some(to_apply);
                }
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
