//! The tables in which all threads collect the keys of one partition of `__consumer_offsets`.
//!
//! If threads share the partition, its keys are divided by hash among several tables, each with its own lock. A thread
//! sorts its work by table, and then locks each table once.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::apply::Apply;
use super::slot::{position, tag, tag_of};
use super::table::OffsetTable;
use super::update::{RecordBuffers, Update};
use crate::sys::machine::cpu::CpuKind;
use crate::sys::machine::sync::Mutex;

const TABLES_PER_THREAD: usize = 4;
const TABLES_MAX: usize = 64;

/// The index of the table for a hash. The number of `tables` must be a power of two.
pub(super) fn table_of(hash: u64, tables: usize) -> usize {
    table_of_tag(tag(hash), tables)
}

/// A tag's lowest bit is always set, and its highest bits select the bucket within the table.
fn table_of_tag(tag: u32, tables: usize) -> usize {
    (tag >> 1) as usize & (tables - 1)
}

#[derive(Debug)]
pub(super) struct SharedTables {
    tables: Vec<Mutex<OffsetTable>>,
    bytes: AtomicUsize,
    keys: AtomicUsize,
}

impl SharedTables {
    /// Creates the tables for a partition that `threads` threads will scan. One thread gets one table. Its updates then
    /// need no sorting, and their records are read in order.
    pub(super) fn new(threads: usize) -> io::Result<Self> {
        let count =
            if threads > 1 { (threads * TABLES_PER_THREAD).next_power_of_two().min(TABLES_MAX) } else { 1 };
        let tables = (0..count).map(|_| OffsetTable::new()).collect::<io::Result<Vec<_>>>()?;
        Ok(Self {
            bytes: AtomicUsize::new(tables.iter().map(OffsetTable::bytes).sum()),
            keys: AtomicUsize::new(0),
            tables: tables.into_iter().map(Mutex::new).collect(),
        })
    }

    /// The memory of all tables.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The number of keys in all tables.
    pub(super) fn keys(&self) -> usize {
        self.keys.load(Ordering::Relaxed)
    }

    /// Applies updates, and returns the number of new keys. `by_table` is scratch space.
    pub(super) fn apply(
        &self,
        cpu: CpuKind,
        updates: &[Update],
        buffers: RecordBuffers<'_>,
        by_table: &mut Vec<Vec<Update>>,
    ) -> io::Result<usize> {
        let tables = self.tables.len();
        let apply =
            |table: &mut OffsetTable, updates: &[Update]| cpu.run(Apply { table, updates, buffers, tables });
        if let [table] = &self.tables[..] {
            return self.change(&mut table.lock(), updates, &apply);
        }

        by_table.resize_with(tables, Vec::new);
        by_table.iter_mut().for_each(Vec::clear);
        updates.iter().for_each(|update| by_table[table_of(update.hash, tables)].push(*update));
        self.change_each(by_table, &apply)
    }

    /// Has the effect of all updates that were applied to `other`.
    pub(super) fn merge(&self, other: &OffsetTable) -> io::Result<()> {
        const PREFETCHED_ROWS: usize = 4;
        // A slot's upper half is its row's position, and its lower half the tag. Sorted rows are read in order.
        let mut slots = other.used_slots();
        slots.sort_unstable();
        let mut by_table = vec![Vec::new(); self.tables.len()];
        for slot in slots {
            by_table[table_of_tag(tag_of(slot), self.tables.len())].push(slot);
        }

        let merge_rows = |table: &mut OffsetTable, slots: &[u64]| {
            for (number, &slot) in slots.iter().enumerate() {
                if let Some(&later) = slots.get(number + PREFETCHED_ROWS) {
                    other.prefetch_key(position(later));
                }
                if let Some(&next) = slots.get(number + 1) {
                    other.prefetch_cells(position(next));
                    table.prefetch_likely_row(tag_of(next));
                }
                table.merge_row(tag_of(slot), other.row(position(slot)))?;
            }
            Ok(())
        };
        self.change_each(&mut by_table, &merge_rows).map(drop)
    }

    pub(super) fn into_tables(self) -> Vec<OffsetTable> {
        self.tables.into_iter().map(Mutex::into_inner).collect()
    }

    /// Gives each table its items, and returns the number of new keys.
    fn change_each<T>(&self, by_table: &mut [Vec<T>], work: TableWork<'_, T>) -> io::Result<usize> {
        let mut new_keys = 0;
        // First change the tables that no other thread has locked, and then wait for the others.
        for waits in [false, true] {
            for (table, items) in
                self.tables.iter().zip(&mut *by_table).filter(|(_, items)| !items.is_empty())
            {
                let locked = if waits { Some(table.lock()) } else { table.try_lock() };
                let Some(mut table) = locked else { continue };
                new_keys += self.change(&mut table, items, work)?;
                items.clear();
            }
        }
        Ok(new_keys)
    }

    /// Changes one table, and returns the number of new keys.
    fn change<T>(&self, table: &mut OffsetTable, items: &[T], work: TableWork<'_, T>) -> io::Result<usize> {
        let bytes_before = table.bytes();
        let keys_before = table.len();
        let changed = work(table, items);

        let new_keys = table.len() - keys_before;
        // If the size is unchanged, no key was added, so skip the counters that all threads share.
        if table.bytes() != bytes_before {
            self.bytes.fetch_add(table.bytes() - bytes_before, Ordering::Relaxed);
            self.keys.fetch_add(new_keys, Ordering::Relaxed);
        }
        changed.map(|()| new_keys)
    }
}

/// Applies some items to a locked table.
type TableWork<'a, T> = &'a dyn Fn(&mut OffsetTable, &[T]) -> io::Result<()>;
