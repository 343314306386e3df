//! The hash table in a table's checkpoint, with a fallback for damage.
//!
//! The file is checked only as it is used, so a query may find damage long after the load. The snapshot must still give
//! the right answer. So the hash table is then rebuilt from the log, and replaces the stored one for all later queries.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::checks::Checks;
use crate::format::error::Error;
use crate::replay::key_index::{SlotTable, StoredTable, TableShape};
use crate::runtime::checkpoint::Mismatch;
use crate::sys::machine::sync::Mutex;

/// Scans the records that a checkpoint covers, into a table with the same hash function and the same entries.
pub(super) type Rebuild = Box<dyn Fn() -> Result<SlotTable, Error> + Send + Sync>;

pub(super) struct StoredSlots {
    stored: StoredTable,
    checks: Arc<Checks>,
    /// Locked during the rebuild, so that only one thread does it.
    rebuild: Mutex<Rebuild>,
    rebuilt: OnceLock<SlotTable>,
    is_checked: AtomicBool,
}

impl StoredSlots {
    pub(super) fn new(stored: StoredTable, checks: Arc<Checks>, rebuild: Rebuild) -> Self {
        Self {
            stored,
            checks,
            rebuild: Mutex::new(rebuild),
            rebuilt: OnceLock::new(),
            is_checked: AtomicBool::new(false),
        }
    }

    /// Calls `read` with the stored table. Returns `None` if `read` meets damage or the table has been replaced. The
    /// caller must then start again with the [rebuilt](Self::rebuilt) table.
    #[inline]
    pub(super) fn read<T>(&self, read: impl FnOnce(&StoredTable) -> Result<T, Mismatch>) -> Option<T> {
        if self.rebuilt.get().is_some() {
            return None;
        }
        read(&self.stored).inspect_err(|reason| self.checks.reject(reason)).ok()
    }

    /// Checks the whole table, and rebuilds it if necessary, so that no later read needs a rebuild. After one call has
    /// succeeded, later calls do nothing.
    pub(super) fn check_all(&self) -> Result<(), Error> {
        if !self.is_checked.load(Ordering::Relaxed) {
            if self.read(|table| table.visit_lines(|_| {})).is_none() {
                self.rebuilt()?;
            }
            self.is_checked.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The table as rebuilt from the log. The first call scans the log, and concurrent calls wait for it. After an
    /// error, the next call tries again.
    #[cold]
    pub(super) fn rebuilt(&self) -> Result<&SlotTable, Error> {
        if let Some(table) = self.rebuilt.get() {
            return Ok(table);
        }
        let rebuild = self.rebuild.lock();
        if let Some(table) = self.rebuilt.get() {
            return Ok(table);
        }
        let table = rebuild()?;
        Ok(self.rebuilt.get_or_init(|| table))
    }

    /// The shape of the stored table.
    pub(super) fn shape(&self) -> TableShape {
        self.stored.shape()
    }

    /// The size of the table in use.
    pub(super) fn bytes(&self) -> usize {
        self.rebuilt.get().map_or(self.stored.bytes(), SlotTable::bytes)
    }
}

impl fmt::Debug for StoredSlots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredSlots").field("stored", &self.stored).finish_non_exhaustive()
    }
}
