//! The memory budget for the maps of a load.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::error::Error;
use crate::machine::lines::{Line, Lines};
use crate::replay::index::{Arena, Form, GrowError, Index, Side};
use crate::replay::pieces::Threads;
use crate::types::TopicPartition;

/// Maximum number of tables kept for reuse.
const SPARE_MAX: usize = 64;
/// The lines of a huge page.
const HUGE_PAGE_LINES: usize = 1 << 15;
/// An id takes at most 40 bytes of a table, so a guess takes at most 1 % of the free budget.
const FREE_BYTES_PER_GUESSED_ID: u64 = 4000;

/// The memory of all partitions' maps together.
///
/// Fresh memory costs page faults, so an outgrown table is kept for the next request of the same size.
#[derive(Debug)]
pub(crate) struct Budget {
    /// Bytes; `u64::MAX` for no limit.
    limit: u64,
    /// Includes `spare`.
    used: AtomicU64,
    peak: AtomicU64,
    spare: Mutex<Vec<Lines>>,
    /// Empty arenas for the next partitions: at most one per thread, each up to 1/64 of the limit. They count as
    /// buffers, not toward `used`.
    arenas: Mutex<Vec<Arena>>,
    /// The ids and log bytes of the partition that finished last.
    last_loaded: Mutex<(usize, u64)>,
}

impl Budget {
    pub(crate) fn new(limit: Option<u64>) -> Self {
        Self {
            limit: limit.unwrap_or(u64::MAX),
            used: AtomicU64::new(0),
            peak: AtomicU64::new(0),
            spare: Mutex::default(),
            arenas: Mutex::default(),
            last_loaded: Mutex::default(),
        }
    }

    /// The limit in bytes.
    pub(crate) fn limit(&self) -> Option<u64> {
        Some(self.limit).filter(|limit| *limit < u64::MAX)
    }

    /// Peak memory use in bytes.
    pub(crate) fn peak(&self) -> u64 {
        self.peak.load(Ordering::Relaxed)
    }

    /// Records a finished partition for [`likely_ids`](Self::likely_ids).
    pub(crate) fn loaded(&self, ids: usize, log_bytes: u64) {
        *self.last_loaded.lock() = (ids, log_bytes);
    }

    /// Estimates a partition's ids from the previous one, so that its table need not grow. Ids are spread evenly by hash,
    /// so a longer log is assumed to be less compacted. Returns 0 if a wrong guess could use up much of the budget.
    pub(crate) fn likely_ids(&self, log_bytes: u64) -> usize {
        let (ids, bytes) = *self.last_loaded.lock();
        let ids = (ids as f64 * (log_bytes as f64 / bytes.max(1) as f64).min(1.0)) as usize;
        let free = self.limit.saturating_sub(self.used.load(Ordering::Relaxed));
        if ids as u64 <= free / FREE_BYTES_PER_GUESSED_ID { ids } else { 0 }
    }

    /// Zeroed lines, from `spare` if possible.
    fn lines(&self, count: usize, threads: Threads) -> io::Result<Lines> {
        let found = {
            let mut spare = self.spare.lock();
            let at = spare.iter().position(|lines| lines.len() == count);
            at.map(|at| spare.swap_remove(at))
        };
        match found {
            Some(mut lines) => {
                // The caller is charged for them.
                self.release(lines.bytes() as u64);
                lines.clear();
                Ok(lines)
            }
            None => Lines::zeroed(count).inspect(|lines| {
                threads.all(count, HUGE_PAGE_LINES, &|piece| {
                    lines.populate(piece);
                    true
                });
            }),
        }
    }

    /// Keeps lines for reuse.
    fn keep(&self, lines: Lines) {
        let bytes = lines.bytes() as u64;
        // Outside the lock, since `take` may empty `spare`.
        if bytes == 0 || self.take(bytes).is_err() {
            return;
        }
        let mut spare = self.spare.lock();
        if spare.len() < SPARE_MAX {
            spare.push(lines);
        } else {
            self.release(bytes);
        }
    }

    /// Reserves bytes. The error is the total that would exceed the limit.
    fn take(&self, bytes: u64) -> Result<(), u64> {
        let add = || {
            let mut used = self.used.load(Ordering::Relaxed);
            loop {
                let sum = used.checked_add(bytes).filter(|sum| *sum <= self.limit).ok_or(used)?;
                match self.used.compare_exchange_weak(used, sum, Ordering::Relaxed, Ordering::Relaxed) {
                    Ok(_) => return Ok(sum),
                    Err(now) => used = now,
                }
            }
        };
        let taken = add().or_else(|_| {
            // Free the spare tables and retry.
            let spare: u64 = self.spare.lock().drain(..).map(|lines| lines.bytes() as u64).sum();
            self.release(spare);
            add()
        });
        let used = taken.map_err(|used: u64| used.saturating_add(bytes))?;
        self.peak.fetch_max(used, Ordering::Relaxed);
        Ok(())
    }

    fn release(&self, bytes: u64) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// One partition's share of a budget, released on drop.
#[derive(Debug)]
pub(crate) struct Charge<'a> {
    budget: &'a Budget,
    partition: &'a TopicPartition,
    threads: Threads,
    charged: Mutex<u64>,
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

impl<'a> Charge<'a> {
    pub(crate) fn new(budget: &'a Budget, partition: &'a TopicPartition, threads: Threads) -> Self {
        Self { budget, partition, threads, charged: Mutex::new(0) }
    }

    /// Releases the current share and allocates an empty index.
    ///
    /// # Errors
    /// [`Error::Memory`].
    pub(crate) fn renew(&self, form: Form, capacity: usize) -> Result<Index, Error> {
        self.release();
        // Populating a table above the budget could get the process killed before `set` refuses it.
        let allocate = |count: usize| {
            let free = self.budget.limit.saturating_sub(self.budget.used.load(Ordering::Relaxed));
            if (count * size_of::<Line>()) as u64 > free || capacity == 0 {
                Lines::zeroed(count)
            } else {
                self.budget.lines(count, self.threads)
            }
        };
        let mut index = Index::new(capacity, allocate).map_err(|fault| self.fault(0, fault))?;
        self.set(&index, &Side::default())?;
        if form != Form::InLog {
            self.start_notes(&mut index, form)?;
        }
        Ok(index)
    }

    /// Gives an index a form with notes.
    ///
    /// # Errors
    /// [`Error::Memory`]. The index is then unchanged.
    pub(crate) fn start_notes(&self, index: &mut Index, form: Form) -> Result<(), Error> {
        let bytes = (index.lines() * size_of::<Line>()) as u64;
        self.budget.take(bytes).map_err(|needed| self.refused(needed, index.len()))?;
        *self.charged.lock() += bytes;
        let notes = self.budget.lines(index.lines(), self.threads);
        let notes = notes.map_err(|source| self.allocation_failed(index.len(), &source))?;
        index.start_notes(form, notes, || self.budget.arenas.lock().pop().unwrap_or_default());
        Ok(())
    }

    /// Grows an index to hold `ids`, and at least doubles it.
    ///
    /// # Errors
    /// [`Error::Memory`]. The index is then unchanged.
    pub(crate) fn grow(&self, index: &mut Index, ids: usize) -> Result<(), Error> {
        // If the estimate exceeds the budget, only double.
        let mut result = Ok(());
        for ids in [ids, 0] {
            result = self.grow_to(index, ids);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// # Errors
    /// [`Error::Memory`].
    pub(crate) fn grow_arena(&self, index: &mut Index) -> Result<(), Error> {
        index.grow_arena().map_err(|source| self.allocation_failed(index.len(), &source))
    }

    /// Leaves the bytes charged until the load ends, since a published map can outlive its charge.
    pub(crate) fn detach(&self) {
        *self.charged.lock() = 0;
    }

    fn grow_to(&self, index: &mut Index, ids: usize) -> Result<(), Error> {
        let bytes = index.bytes_to_grow(ids) as u64;
        self.budget.take(bytes).map_err(|needed| self.refused(needed, index.len()))?;
        match index.grow(ids, self.threads, |count| self.budget.lines(count, self.threads)) {
            Ok(old) => {
                // The new lines replace the old ones in the share.
                let old_bytes = old.iter().map(Lines::bytes).sum::<usize>() as u64;
                self.budget.release(old_bytes);
                let mut charged = self.charged.lock();
                *charged = (*charged + bytes).saturating_sub(old_bytes);
                drop(charged);
                old.into_iter().for_each(|lines| self.budget.keep(lines));
                Ok(())
            }
            Err(fault) => {
                self.budget.release(bytes);
                Err(self.fault(index.len(), fault))
            }
        }
    }

    /// Reduces a complete map to what lookups need: no copies of ids, and no spare capacity.
    ///
    /// # Errors
    /// [`Error::Memory`].
    pub(crate) fn trim(&self, mut index: Index, side: &mut Side) -> Result<Index, Error> {
        let (notes, arena) = index.end_notes();
        if let Some(mut arena) = arena.filter(|arena| arena.bytes() as u64 <= self.budget.limit / 64) {
            arena.clear();
            self.budget.arenas.lock().push(arena);
        }
        side.drop_keys();
        self.set(&index, side)?;
        self.budget.keep(notes);
        let old = index.shrink(self.threads, |count| {
            let bytes = (count * size_of::<Line>()) as u64;
            self.budget.take(bytes).map_err(|_| io::ErrorKind::OutOfMemory)?;
            *self.charged.lock() += bytes;
            self.budget.lines(count, self.threads)
        });
        self.set(&index, side)?;
        old.into_iter().for_each(|lines| self.budget.keep(lines));
        Ok(index)
    }

    /// Sets the share to the map's current size.
    ///
    /// # Errors
    /// [`Error::Memory`].
    pub(crate) fn set(&self, index: &Index, side: &Side) -> Result<(), Error> {
        self.set_bytes((index.bytes() + side.bytes()) as u64, index.len())
    }

    /// Sets the share for a map with this many keys.
    ///
    /// # Errors
    /// [`Error::Memory`].
    pub(crate) fn set_bytes(&self, bytes: u64, ids: usize) -> Result<(), Error> {
        let mut charged = self.charged.lock();
        match bytes.checked_sub(*charged) {
            Some(more) => self.budget.take(more).map_err(|needed| self.refused(needed, ids))?,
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
    pub(crate) fn allocation_failed(&self, ids: usize, source: &io::Error) -> Error {
        let needed = self.budget.used.load(Ordering::Relaxed);
        self.error(needed, ids, format!("allocation failed: {source}; load fewer partitions"))
    }

    fn refused(&self, needed: u64, ids: usize) -> Error {
        self.error(
            needed,
            ids,
            format!("the budget is {} bytes for all partitions; raise it or load fewer", self.budget.limit),
        )
    }

    fn fault(&self, ids: usize, fault: GrowError) -> Error {
        self.error(self.budget.used.load(Ordering::Relaxed), ids, fault.to_string())
    }

    fn error(&self, needed: u64, ids: usize, reason: String) -> Error {
        Error::Memory { partition: self.partition.clone(), needed, ids: ids as u64, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_map_stays_charged() {
        let partition = TopicPartition::new("t", 0);
        let budget = Budget::new(None);
        let charge = Charge::new(&budget, &partition, Threads::One);
        let index = charge.renew(Form::InLog, 1).unwrap();
        charge.detach();
        drop(charge);
        assert_eq!(budget.used.load(Ordering::Relaxed), index.bytes() as u64);
    }

    #[test]
    fn a_guess_is_bounded_by_the_last_partition_and_the_budget() {
        let budget = Budget::new(Some(4_000_000));
        assert_eq!(budget.likely_ids(100_000), 0);
        budget.loaded(1000, 100_000);
        assert_eq!(
            [0, 50_000, 100_000, u64::MAX].map(|bytes| budget.likely_ids(bytes)),
            [0, 500, 1000, 1000]
        );
        budget.take(1).unwrap();
        assert_eq!([50_000, 100_000].map(|bytes| budget.likely_ids(bytes)), [500, 0]);
    }

    fn lines(count: usize) -> Lines {
        Lines::zeroed(count).unwrap()
    }

    #[test]
    fn spare_tables_are_freed_before_a_refusal() {
        let budget = Budget::new(Some(1000));
        budget.take(640).unwrap();
        budget.release(640);
        budget.keep(lines(10));
        assert_eq!(budget.take(361).map(|()| budget.spare.lock().len()), Ok(0), "the kept ones went");
        assert_eq!(budget.take(640), Err(1001));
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
        let budget = Budget::new(Some(1000));
        budget.keep(lines(5));
        budget.take(600).unwrap();
        budget.keep(lines(10));
        assert_eq!((budget.spare.lock().len(), budget.used.load(Ordering::Relaxed)), (0, 600));
    }

    #[test]
    fn a_grown_table_stays_charged() {
        let partition = TopicPartition { topic: "t".to_owned(), partition: 0 };
        let budget = Budget::new(Some(100_000));
        let charge = Charge::new(&budget, &partition, Threads::One);
        let mut index = charge.renew(Form::ByHash, 1).unwrap();
        let mut bytes = index.bytes() as u64;
        assert_eq!(budget.used.load(Ordering::Relaxed), bytes);
        // An estimate above the budget falls back to doubling.
        charge.grow(&mut index, 1_000_000).unwrap();
        assert_eq!(index.bytes() as u64, 2 * bytes);
        assert_eq!(*charge.charged.lock(), 2 * bytes);
        assert_eq!(budget.used.load(Ordering::Relaxed), 3 * bytes, "with the old lines, kept");
        bytes *= 2;
        while let Ok(()) = charge.grow(&mut index, 0) {
            bytes *= 2;
        }
        assert!(bytes <= 100_000 && 3 * bytes > 100_000, "{bytes}: the old and the new table together");
        assert_eq!((index.bytes() as u64, *charge.charged.lock()), (bytes, bytes), "as it was");
        drop(charge);
        let spare: u64 = budget.spare.lock().iter().map(|lines| lines.bytes() as u64).sum();
        assert_eq!(budget.used.load(Ordering::Relaxed), spare);
        assert!(budget.peak() <= 100_000);
    }

    #[test]
    #[cfg_attr(miri, ignore = "reads /proc")]
    fn a_first_table_above_the_budget_is_never_resident() {
        let partition = TopicPartition { topic: "t".to_owned(), partition: 0 };
        let budget = Budget::new(Some(1000));
        let refused =
            Charge::new(&budget, &partition, Threads::One).renew(Form::InLog, 100_000_000).map(drop);
        assert!(matches!(refused, Err(Error::Memory { needed: 0x4000_0000, .. })), "{refused:?}");
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let peak_kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
        assert!(peak_kib.parse::<u64>().unwrap() < 1 << 20, "{peak_kib} KiB");
    }
}
