//! Fills the map of a partition of `__consumer_offsets`, with chunks from any number of threads.
//!
//! A *chunk* is the part of the log that one thread scans at a time. Each of its records is an *update*. The updates of
//! transactions that are still undecided are held back, and the others are applied. If threads share the partition, its
//! keys are divided by hash among several tables, each with its own lock. A thread sorts a chunk's updates by table,
//! and then locks each table once.

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::apply::Apply;
use super::candidates::OffsetCandidates;
use super::table::OffsetTable;
use super::transactions::{Ended, LogSpan, ProducerEvent, TransactionSpans, UndecidedTransaction};
use super::update::{RecordBuffers, Update};
use crate::error::Error;
use crate::log::LogListing;
use crate::machine::sync::Mutex;
use crate::producer_state::ProducerHash;
use crate::scan::{LoadContext, MapBuilder, PartitionContext, ScannedChunk};

const TABLES_PER_THREAD: usize = 4;
const TABLES_MAX: usize = 64;

/// The index of the table for a hash. The number of `tables` must be a power of two.
pub(super) fn table_of(hash: u64, tables: usize) -> usize {
    hash as usize & (tables - 1)
}

/// The number of tables for a partition, which is a power of two.
fn table_count(listing: &LogListing, context: &LoadContext<'_>) -> usize {
    let chunks = usize::try_from(listing.bytes() / context.chunk_bytes as u64).unwrap_or(usize::MAX);
    let threads = context.threads.min(chunks);
    // A partition that is mostly scanned by one thread gets one table. Its updates then need no sorting, and their
    // records are read in order.
    if !context.is_shared(listing) || threads <= 1 {
        return 1;
    }
    (threads.min(TABLES_MAX / TABLES_PER_THREAD) * TABLES_PER_THREAD).next_power_of_two()
}

/// The map of a partition of `__consumer_offsets` while it loads.
#[derive(Debug)]
pub(crate) struct OffsetsBuilder {
    tables: Vec<Mutex<OffsetTable>>,
    /// The memory of all tables, in bytes.
    bytes: AtomicUsize,
    /// The number of keys in all tables.
    keys: AtomicUsize,
    /// The transactions that the chunks so far leave undecided.
    transactions: Mutex<TransactionSpans>,
    producer_hash: ProducerHash,
    transactional_records: AtomicU64,
    group_records: AtomicU64,
}

/// The map of a partition whose whole log was applied.
pub(crate) struct BuiltOffsets {
    pub(super) tables: Vec<OffsetTable>,
    /// The transactions without a marker, each with only the last value of a key.
    pub(super) open: Vec<UndecidedTransaction>,
    pub(super) transactional_records: u64,
    pub(super) group_records: u64,
    pub(super) bytes: usize,
}

impl OffsetsBuilder {
    /// Applies updates to their tables. `by_table` is scratch space.
    fn update(
        &self,
        partition: &PartitionContext<'_>,
        updates: &[Update],
        buffers: RecordBuffers<'_>,
        by_table: &mut Vec<Vec<Update>>,
    ) -> Result<(), Error> {
        let apply = |table: &mut OffsetTable, updates: &[Update]| {
            let bytes_before = table.bytes();
            let keys_before = table.len();
            let applied = partition.context.config.cpu.run(Apply { table, updates, buffers });
            if table.bytes() != bytes_before || table.len() != keys_before {
                self.bytes.fetch_add(table.bytes() - bytes_before, Ordering::Relaxed);
                self.keys.fetch_add(table.len() - keys_before, Ordering::Relaxed);
            }
            applied.map_err(|source| self.allocation_failed(partition, &source))
        };

        if let [table] = &self.tables[..] {
            return apply(&mut table.lock(), updates);
        }

        by_table.resize_with(self.tables.len(), Vec::new);
        by_table.iter_mut().for_each(Vec::clear);
        updates.iter().for_each(|update| by_table[table_of(update.hash, self.tables.len())].push(*update));

        // First update the tables that no other thread has locked.
        for (table, updates) in self.tables.iter().zip(&mut *by_table) {
            if updates.is_empty() {
                continue;
            }
            let Some(mut table) = table.try_lock() else { continue };
            apply(&mut table, updates)?;
            updates.clear();
        }

        // Then wait for the tables that were skipped.
        for (table, updates) in self.tables.iter().zip(&mut *by_table) {
            if updates.is_empty() {
                continue;
            }
            let mut table = table.lock();
            apply(&mut table, updates)?;
            updates.clear();
        }
        Ok(())
    }

    /// Charges the tables and `held_bytes` of open transactions to the memory budget. Returns their total size.
    fn charge(&self, partition: &PartitionContext<'_>, held_bytes: usize) -> Result<usize, Error> {
        let bytes = self.bytes.load(Ordering::Relaxed) + held_bytes;
        let keys = self.keys.load(Ordering::Relaxed);
        partition.keys.store(keys, Ordering::Relaxed);
        partition.charge.set_bytes(bytes as u64, keys).map(|()| bytes)
    }

    fn allocation_failed(&self, partition: &PartitionContext<'_>, source: &io::Error) -> Error {
        partition.charge.allocation_failed(self.keys.load(Ordering::Relaxed), source)
    }

    fn transaction_too_large(&self, partition: &PartitionContext<'_>) -> Error {
        self.allocation_failed(
            partition,
            &io::Error::other("open transactions have more than 4 GiB of offsets"),
        )
    }
}

impl MapBuilder for OffsetsBuilder {
    type Candidates = OffsetCandidates;
    type Built = BuiltOffsets;
    type Input = ();

    /// Keeps the segments mapped if the load has several threads. If each chunk mapped its segment again, the threads
    /// would wait for each other.
    fn keeps_mappings(log: &LogListing, context: &LoadContext<'_>) -> bool {
        context.threads > 1 && context.can_keep_mappings(log)
    }

    fn new(partition: &PartitionContext<'_>, (): &()) -> Result<Self, Error> {
        let PartitionContext { listing, context, charge, .. } = partition;
        let count = table_count(listing, context);
        let tables: io::Result<Vec<_>> = (0..count).map(|_| OffsetTable::new()).collect();
        let keys = 0;
        let tables = tables.map_err(|source| charge.allocation_failed(keys, &source))?;

        let producer_hash = ProducerHash::default();
        let builder = Self {
            bytes: AtomicUsize::new(tables.iter().map(OffsetTable::bytes).sum()),
            keys: AtomicUsize::new(keys),
            tables: tables.into_iter().map(Mutex::new).collect(),
            transactions: Mutex::new(TransactionSpans::new(partition.first_address(), producer_hash)),
            producer_hash,
            transactional_records: AtomicU64::new(0),
            group_records: AtomicU64::new(0),
        };
        let held_bytes = 0;
        builder.charge(partition, held_bytes)?;
        Ok(builder)
    }

    fn apply(
        &self,
        partition: &PartitionContext<'_>,
        found: &mut OffsetCandidates,
        scanned: ScannedChunk<'_>,
    ) -> Result<(), Error> {
        let OffsetCandidates {
            updates, group_updates, copied, events, group_records, ended, by_table, ..
        } = found;
        // An update's key and value are either in the scanned bytes of the log or among the copies.
        let buffers = [scanned.window, &copied[..]];

        // Apply the updates whose outcome this chunk decides by itself. The transactional updates whose marker is not
        // in the chunk move to `span`, which summarizes the chunk's undecided transactions. The span is `None` if those
        // are too large, which is reported below.
        let span = LogSpan::of(scanned.addresses, self.producer_hash, events, updates, &buffers, ended);
        updates.append(group_updates);
        self.update(partition, updates, buffers, by_table)?;

        let records = events
            .iter()
            .map(|event| if let ProducerEvent::Data(batch) = event { batch.updates.len() } else { 0 });
        self.transactional_records.fetch_add(records.sum::<usize>() as u64, Ordering::Relaxed);
        self.group_records.fetch_add(*group_records, Ordering::Relaxed);

        // Join the span with those of the neighbouring chunks. That can bring a transaction together with its marker.
        // The updates of such transactions go to `ended`, and are applied once the lock is released.
        let mut transactions = self.transactions.lock();
        ended.clear();
        let added = span.and_then(|span| transactions.add(span, ended));
        let held_bytes = transactions.bytes();
        drop(transactions);
        added.ok_or_else(|| self.transaction_too_large(partition))?;

        self.update(partition, &ended.copies.updates, ended.copies.buffers(), by_table)?;
        self.charge(partition, held_bytes).map(drop)
    }

    fn finish(mut self, partition: &PartitionContext<'_>) -> Result<BuiltOffsets, Error> {
        let transactions = self.transactions.get_mut();
        let mut ended = Ended::default();
        let open = transactions.finish(&mut ended);
        let held_bytes = transactions.bytes();
        let open = open.ok_or_else(|| self.transaction_too_large(partition))?;
        self.update(partition, &ended.copies.updates, ended.copies.buffers(), &mut Vec::new())?;
        let bytes = self.charge(partition, held_bytes)?;
        Ok(BuiltOffsets {
            tables: self.tables.into_iter().map(Mutex::into_inner).collect(),
            open,
            transactional_records: self.transactional_records.into_inner(),
            group_records: self.group_records.into_inner(),
            bytes,
        })
    }
}
