//! Limits the memory of the maps that a load builds. Each partition has one map, a hash table of its keys.
//!
//! All partitions share one [`MapBudget`]. Each has a [`Charge`], which records how many of the bytes are its own. A
//! partition that would exceed the budget is refused. The budget also allocates the hash tables, in whole
//! [lines](crate::replay::key_index). When a map outgrows its table, the budget keeps that table as a *spare* for another map.

use std::fmt::Display;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::format::error::Error;
use crate::format::types::TopicPartition;
use crate::runtime::pieces::Threads;
use crate::sys::machine::lines::Lines;
use crate::sys::machine::sync::Mutex;

/// Maximum number of tables kept for reuse.
const SPARE_MAX: usize = 64;
/// Up to this many lines come from the heap, because they are not worth the three system calls of a mapping.
const HEAP_LINES_MAX: usize = 256;
/// The lines of a huge page.
const HUGE_PAGE_LINES: usize = 1 << 15;
/// An estimate of a partition's keys is used only if the budget has this much free for each. A key takes at most 40
/// bytes of a table, so a wrong estimate wastes at most 1 % of the free budget.
const FREE_BYTES_PER_GUESSED_KEY: u64 = 4000;

/// The memory of all partitions' maps together.
///
/// Fresh memory costs page faults, so an outgrown table is kept for the next request of the same size.
#[derive(Debug)]
pub(crate) struct MapBudget {
    /// Bytes; `u64::MAX` for no limit.
    limit: u64,
    /// The bytes in use, including those in `spare`.
    used: AtomicU64,
    peak: AtomicU64,
    /// Outgrown tables that are kept for reuse.
    spare: Mutex<Vec<Lines>>,
    /// Buffers for copies of keys, kept for the next partitions. There is at most one per thread, and each uses at most
    /// 1/64 of the limit. They do not count toward `used`.
    key_buffers: Mutex<Vec<Lines>>,
    /// The size of the partition that finished last.
    last_loaded: Mutex<LoadedSize>,
}

/// The size of a partition that has been loaded.
#[derive(Clone, Copy, Debug, Default)]
struct LoadedSize {
    keys: usize,
    log_bytes: u64,
}

impl MapBudget {
    pub(crate) fn new(limit: Option<u64>) -> Self {
        Self {
            limit: limit.unwrap_or(u64::MAX),
            used: AtomicU64::new(0),
            peak: AtomicU64::new(0),
            spare: Mutex::default(),
            key_buffers: Mutex::default(),
            last_loaded: Mutex::default(),
        }
    }

    /// Bytes in use.
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Bytes that are left.
    pub(crate) fn free(&self) -> u64 {
        self.limit.saturating_sub(self.used())
    }

    /// Peak memory use in bytes.
    pub(crate) fn peak(&self) -> u64 {
        self.peak.load(Ordering::Relaxed)
    }

    /// Records a finished partition for [`likely_keys`](Self::likely_keys).
    pub(crate) fn loaded(&self, keys: usize, log_bytes: u64) {
        *self.last_loaded.lock() = LoadedSize { keys, log_bytes };
    }

    /// Estimates a partition's keys from the previous partition, so that its table need not grow. A shorter log is
    /// assumed to have fewer keys, in proportion. A longer log is assumed to have the same number and to be less
    /// compacted, because ids are spread evenly over the partitions. Returns 0 if a wrong estimate could use up much of
    /// the budget.
    pub(crate) fn likely_keys(&self, log_bytes: u64) -> usize {
        let previous = *self.last_loaded.lock();
        let size_ratio = (log_bytes as f64 / previous.log_bytes.max(1) as f64).min(1.0);
        let keys = (previous.keys as f64 * size_ratio) as usize;
        let affordable_keys = self.free() / FREE_BYTES_PER_GUESSED_KEY;
        if keys as u64 <= affordable_keys { keys } else { 0 }
    }

    /// Zeroed lines, from `spare` if possible. The caller must already have added their size to its `Charge`.
    pub(crate) fn lines(&self, count: usize, threads: Threads) -> io::Result<Lines> {
        let found = {
            let mut spare = self.spare.lock();
            let at = spare.iter().position(|lines| lines.len() == count);
            at.map(|at| spare.swap_remove(at))
        };
        match found {
            Some(mut lines) => {
                // The caller's charge now covers these lines, so they must stop counting as spare.
                self.release(lines.bytes() as u64);
                lines.clear();
                Ok(lines)
            }
            None if count <= HEAP_LINES_MAX => Ok(Lines::on_heap(count)),
            None => Lines::zeroed(count).inspect(|lines| {
                // Fault the pages in now, on all threads that are available. No piece can fail, so each returns true.
                threads.all(count, HUGE_PAGE_LINES, &|piece| {
                    lines.populate(piece);
                    true
                });
            }),
        }
    }

    /// Keeps an outgrown table as a spare, if the budget allows it. Otherwise frees it.
    pub(crate) fn keep(&self, lines: Lines) {
        let bytes = lines.bytes() as u64;
        if bytes == 0 {
            return;
        }
        // Reserve before locking `spare`, because `reserve` may lock it too.
        let Ok(()) = self.reserve(bytes) else { return };

        let mut spare = self.spare.lock();
        if spare.len() < SPARE_MAX {
            spare.push(lines);
        } else {
            self.release(bytes);
        }
    }

    /// Keeps a buffer for copies of keys, unless it uses too much memory. `resident` is the number of bytes that were
    /// written.
    pub(crate) fn keep_key_buffer(&self, lines: Lines, resident: u64) {
        if resident <= self.limit / 64 {
            self.key_buffers.lock().push(lines);
        }
    }

    /// A buffer for copies of keys, with arbitrary content. It may be empty.
    pub(crate) fn key_buffer(&self) -> Lines {
        self.key_buffers.lock().pop().unwrap_or_default()
    }

    /// Adds bytes to `used`, and frees the spare tables first if that is necessary. The error is the total that would
    /// exceed the limit.
    fn reserve(&self, bytes: u64) -> Result<(), u64> {
        let mut added = self.add_within_limit(bytes);
        if added.is_err() {
            let spare_bytes: u64 = self.spare.lock().drain(..).map(|lines| lines.bytes() as u64).sum();
            self.release(spare_bytes);
            added = self.add_within_limit(bytes);
        }

        let used = added?;
        self.peak.fetch_max(used, Ordering::Relaxed);
        Ok(())
    }

    /// Atomically adds bytes to `used`, and returns the new total. If that total would exceed the limit, nothing
    /// changes and the total is the error.
    fn add_within_limit(&self, bytes: u64) -> Result<u64, u64> {
        let mut used = self.used.load(Ordering::Relaxed);
        loop {
            let Some(total) = used.checked_add(bytes).filter(|total| *total <= self.limit) else {
                return Err(used.saturating_add(bytes));
            };
            match self.used.compare_exchange_weak(used, total, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return Ok(total),
                Err(current) => used = current,
            }
        }
    }

    fn release(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// One partition's share of a budget, released on drop.
#[derive(Debug)]
pub(crate) struct Charge<'a> {
    pub(crate) budget: &'a MapBudget,
    partition: &'a TopicPartition,
    threads: Threads,
    /// The size of the share in bytes.
    charged: Mutex<u64>,
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

impl<'a> Charge<'a> {
    pub(crate) fn new(budget: &'a MapBudget, partition: &'a TopicPartition, threads: Threads) -> Self {
        Self { budget, partition, threads, charged: Mutex::new(0) }
    }

    /// Makes the share's bytes count as used until the load ends, even after this `Charge` is dropped. A finished map
    /// that is handed to the caller needs that, because it can outlive its `Charge`.
    pub(crate) fn detach(&self) {
        *self.charged.lock() = 0;
    }

    /// The threads that may work on the partition's table.
    pub(crate) fn threads(&self) -> Threads {
        self.threads
    }

    /// Adds bytes to the share. `keys`, the number of keys in the map, is only for the error.
    ///
    /// # Errors
    /// [`Error::Memory`].
    pub(crate) fn add(&self, bytes: u64, keys: usize) -> Result<(), Error> {
        self.budget.reserve(bytes).map_err(|needed| self.refused(needed, keys))?;
        *self.charged.lock() += bytes;
        Ok(())
    }

    /// Takes bytes off the share.
    pub(crate) fn subtract(&self, bytes: u64) {
        let mut charged = self.charged.lock();
        *charged = charged.saturating_sub(bytes);
        self.budget.release(bytes);
    }

    /// Sets the share to `bytes`. `keys`, the number of keys in the map, is only for the error.
    ///
    /// # Errors
    /// [`Error::Memory`].
    pub(crate) fn set_bytes(&self, bytes: u64, keys: usize) -> Result<(), Error> {
        let mut charged = self.charged.lock();
        match bytes.checked_sub(*charged) {
            Some(more) => self.budget.reserve(more).map_err(|needed| self.refused(needed, keys))?,
            None => self.budget.release(*charged - bytes),
        }
        *charged = bytes;
        Ok(())
    }

    /// Releases the share.
    pub(crate) fn release(&self) {
        self.budget.release(std::mem::take(&mut *self.charged.lock()));
    }

    /// The error for a failed allocation.
    pub(crate) fn allocation_failed(&self, keys: usize, source: &io::Error) -> Error {
        let needed = self.budget.used.load(Ordering::Relaxed);
        self.error(needed, keys, format!("allocation failed: {source}; load fewer partitions"))
    }

    fn refused(&self, needed: u64, keys: usize) -> Error {
        self.error(
            needed,
            keys,
            format!("the budget is {} bytes for all partitions; raise it or load fewer", self.budget.limit),
        )
    }

    /// The error for a table that cannot grow.
    pub(crate) fn cannot_grow(&self, keys: usize, reason: &dyn Display) -> Error {
        self.error(self.budget.used(), keys, reason.to_string())
    }

    fn error(&self, needed: u64, keys: usize, reason: String) -> Error {
        Error::Memory { partition: self.partition.clone(), needed, ids: keys as u64, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_map_stays_charged() {
        let partition = TopicPartition::new("t", 0);
        let budget = MapBudget::new(None);
        let charge = Charge::new(&budget, &partition, Threads::One);
        charge.add(2048, 0).unwrap();
        charge.detach();
        drop(charge);
        assert_eq!(budget.used.load(Ordering::Relaxed), 2048);
    }

    #[test]
    fn a_guess_is_bounded_by_the_last_partition_and_the_budget() {
        let budget = MapBudget::new(Some(4_000_000));
        assert_eq!(budget.likely_keys(100_000), 0);
        budget.loaded(1000, 100_000);
        assert_eq!(
            [0, 50_000, 100_000, u64::MAX].map(|bytes| budget.likely_keys(bytes)),
            [0, 500, 1000, 1000]
        );
        budget.reserve(1).unwrap();
        assert_eq!([50_000, 100_000].map(|bytes| budget.likely_keys(bytes)), [500, 0]);
    }

    fn lines(count: usize) -> Lines {
        Lines::zeroed(count).unwrap()
    }

    #[test]
    fn spare_tables_are_freed_before_a_refusal() {
        let budget = MapBudget::new(Some(1000));
        budget.reserve(640).unwrap();
        budget.release(640);
        budget.keep(lines(10));
        assert_eq!(budget.reserve(361).map(|()| budget.spare.lock().len()), Ok(0), "the kept ones went");
        assert_eq!(budget.reserve(640), Err(1001));
        budget.release(361);
        assert_eq!((budget.used.load(Ordering::Relaxed), budget.peak()), (0, 640));
        budget.keep(lines(10));
        let again = budget.lines(10, Threads::One).unwrap();
        assert_eq!(
            (again.bytes(), budget.used.load(Ordering::Relaxed)),
            (640, 0),
            "charged to their next owner"
        );
    }

    /// Trying to keep lines that exceed the budget frees the other spare tables.
    #[test]
    fn lines_that_do_not_fit_are_freed() {
        let budget = MapBudget::new(Some(1000));
        budget.keep(lines(5));
        budget.reserve(600).unwrap();
        budget.keep(lines(10));
        assert_eq!((budget.spare.lock().len(), budget.used.load(Ordering::Relaxed)), (0, 600));
    }
}
