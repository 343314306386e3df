//! A table that one thread fills alone, and later merges into the [shared tables](super::shared_tables).
//!
//! An update of the shared tables costs more than one of a single table: it is sorted, its record is read out of order,
//! and its cell may be in another core's cache. If each key has many records, it is cheaper to collect them privately, so
//! that the shared work grows with the keys and not with the records. Ranks make the order of the merges irrelevant.
//!
//! A private table would double the work on distinct keys. So a thread starts without one, and gives it up if it fills
//! before it has paid.

use std::io;

use super::apply::Apply;
use super::shared_tables::SharedTables;
use super::table::OffsetTable;
use super::update::{RecordBuffers, Update};
use crate::replay::scan::PartitionContext;

/// A private table pays for its merge once each key gets this many updates, on average.
const UPDATES_PER_KEY_MIN: u64 = 8;
/// The size of a typical commit in the log.
const RECORD_BYTES: u64 = 100;
/// A private table is full at the size of this many chunks of the log, which is 16 MiB by default.
const SIZE_IN_CHUNKS: usize = 16;
/// The size that a table may have however small the chunks are. An empty one takes more than half of it.
const BYTES_MIN: usize = 8 << 10;
/// The private tables of all threads take at most the free memory budget divided by this.
const BUDGET_DIVISOR: u64 = 8;

/// Where one thread puts its updates of a partition.
///
/// - `NotStarted` becomes `Filling` when keys repeat and enough of the log is left.
/// - A full table that has [paid](UPDATES_PER_KEY_MIN) is merged, and becomes `NotStarted` again.
/// - A full table that has not paid is merged, and becomes `GivenUp` for the rest of the scan.
#[derive(Debug, Default)]
pub(super) enum PrivateTable {
    /// In the shared tables, until the keys repeat.
    #[default]
    NotStarted,
    Filling {
        table: OffsetTable,
        updates: u64,
    },
    /// In the shared tables, because the keys that repeat are too many.
    GivenUp,
}

impl PrivateTable {
    pub(super) fn bytes(&self) -> usize {
        if let Self::Filling { table, .. } = self { table.bytes() } else { 0 }
    }

    /// Applies updates to this table or to the shared ones. `by_table` is scratch space.
    pub(super) fn apply(
        &mut self,
        partition: &PartitionContext<'_>,
        shared: &SharedTables,
        updates: &[Update],
        buffers: RecordBuffers<'_>,
        by_table: &mut Vec<Vec<Update>>,
    ) -> io::Result<()> {
        let cpu = partition.context.config.cpu;
        let Self::Filling { table, updates: applied } = self else {
            let new_keys = shared.apply(cpu, updates, buffers, by_table)?;
            let do_keys_repeat = 2 * new_keys < updates.len();
            if matches!(self, Self::NotStarted)
                && do_keys_repeat
                && has_enough_log_left(partition, shared.keys())
            {
                *self = Self::Filling { table: OffsetTable::new()?, updates: 0 };
            }
            return Ok(());
        };

        cpu.run(Apply { table, updates, buffers, tables: 1 })?;
        *applied += updates.len() as u64;
        if table.bytes() > bytes_max(partition) {
            let has_paid = *applied >= UPDATES_PER_KEY_MIN * table.len() as u64;
            self.merge_into(shared)?;
            if !has_paid {
                *self = Self::GivenUp;
            }
        }
        Ok(())
    }

    /// Moves the table's keys to the shared tables, and frees it. The state becomes `NotStarted`.
    pub(super) fn merge_into(&mut self, shared: &SharedTables) -> io::Result<()> {
        match std::mem::take(self) {
            Self::Filling { table, .. } => shared.merge(&table),
            Self::NotStarted | Self::GivenUp => Ok(()),
        }
    }
}

/// Whether a thread's share of the remaining log pays for a table with all `keys` that are known so far.
fn has_enough_log_left(partition: &PartitionContext<'_>, keys: usize) -> bool {
    let own_records = partition.unscanned_bytes() / RECORD_BYTES / partition.context.threads as u64;
    own_records >= UPDATES_PER_KEY_MIN * keys as u64
}

fn bytes_max(partition: &PartitionContext<'_>) -> usize {
    let context = partition.context;
    let affordable = context.budget.free() / BUDGET_DIVISOR / context.threads as u64;
    context.chunk_bytes.saturating_mul(SIZE_IN_CHUNKS).max(BYTES_MIN).min(affordable as usize)
}
