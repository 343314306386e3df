//! The index in a checkpoint. A snapshot never changes, so if the checkpoint turns out to be damaged, its index is rebuilt in place.

use std::fmt;
use std::sync::{Arc, OnceLock};

use super::checks::Checks;
use crate::error::Error;
use crate::machine::sync::Mutex;
use crate::replay::checkpoint::Mismatch;
use crate::replay::index::{Shape, StoredTable, Table};

/// Scans the records that a checkpoint covers, into a table with the same hash function and the same entries.
pub(super) type Rebuild = Box<dyn Fn() -> Result<Table, Error> + Send + Sync>;

pub(super) struct StoredSlots {
    stored: StoredTable,
    checks: Arc<Checks>,
    /// Locked while it runs.
    rebuild: Mutex<Rebuild>,
    rebuilt: OnceLock<Table>,
}

impl StoredSlots {
    pub(super) fn new(stored: StoredTable, checks: Arc<Checks>, rebuild: Rebuild) -> Self {
        Self { stored, checks, rebuild: Mutex::new(rebuild), rebuilt: OnceLock::new() }
    }

    /// Calls `read` with the stored table. `None` if the checkpoint was rejected before or during that, and the caller must
    /// start over with the [rebuilt](Self::rebuilt) one.
    #[inline]
    pub(super) fn read<T>(&self, read: impl FnOnce(&StoredTable) -> Result<T, Mismatch>) -> Option<T> {
        if self.checks.is_rejected() {
            return None;
        }
        let result = read(&self.stored).inspect_err(|reason| self.checks.reject(reason));
        result.ok().filter(|_| !self.checks.is_rejected())
    }

    /// The first call scans the log, and concurrent ones wait for it. After an error, the next call tries again.
    #[cold]
    pub(super) fn rebuilt(&self) -> Result<&Table, Error> {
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
    pub(super) fn shape(&self) -> Shape {
        self.stored.shape()
    }

    /// The size of the table in use.
    pub(super) fn bytes(&self) -> usize {
        self.rebuilt.get().map_or(self.stored.bytes(), Table::bytes)
    }
}

impl fmt::Debug for StoredSlots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredSlots").field("stored", &self.stored).finish_non_exhaustive()
    }
}
