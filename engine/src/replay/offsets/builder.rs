//! Fills the map of a partition of `__consumer_offsets`, with [steps](crate::replay::scan) from any number of threads.
//!
//! The updates of transactions that are still undecided are held back, and the others are applied.

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use super::candidates::OffsetCandidates;
use super::private_table::PrivateTable;
use super::shared_tables::SharedTables;
use super::table::OffsetTable;
use super::transactions::{Ended, LogSpan, ProducerEvent, TransactionSpans, UndecidedTransaction};
use super::update::{RecordBuffers, Update};
use crate::format::error::Error;
use crate::log::LogListing;
use crate::replay::scan::{LoadContext, MapBuilder, PartitionContext, ScannedChunk};
use crate::sys::machine::sync::Mutex;
use crate::sys::producer_hash::ProducerHash;

/// The map of a partition of `__consumer_offsets` while it loads.
#[derive(Debug)]
pub(crate) struct OffsetsBuilder {
    shared: SharedTables,
    /// One for each thread of the load's pool, or none if the partition is mostly scanned by one thread. During the
    /// scan, only its owner locks a private table.
    private: Vec<Mutex<PrivateTable>>,
    /// The memory of all private tables.
    private_bytes: AtomicUsize,
    /// The transactions that the steps so far leave undecided.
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
    /// Applies the updates whose outcome a step decides by itself, after [dropping repeats](super::repeats). The
    /// transactional updates whose marker is not in the step move to the returned span.
    #[inline(always)]
    fn apply_decided(
        &self,
        partition: &PartitionContext<'_>,
        found: &mut OffsetCandidates,
        scanned: ScannedChunk<'_>,
    ) -> Result<LogSpan, Error> {
        let OffsetCandidates {
            updates, runs, group_updates, copied, events, repeats, ended, by_table, ..
        } = found;
        // An update's key and value are either in the scanned bytes of the log or among the copies.
        let buffers = [scanned.window, &copied[..]];
        let spare = &mut ended.spare;
        let span = LogSpan::of(scanned.addresses, self.producer_hash, events, updates, &buffers, spare)
            .ok_or_else(|| self.transaction_too_large(partition))?;

        repeats.filter(partition.context.config.cpu, updates, runs, scanned.window);
        updates.append(group_updates);
        self.apply_to_tables(partition, updates, buffers, by_table)?;
        Ok(span)
    }

    /// Adds a step's transactional records and group records to the totals.
    #[inline(always)]
    fn count_records(&self, found: &OffsetCandidates) {
        let records = found
            .events
            .iter()
            .map(|event| if let ProducerEvent::Data(batch) = event { batch.updates.len() } else { 0 });
        self.transactional_records.fetch_add(records.sum::<usize>() as u64, Ordering::Relaxed);
        self.group_records.fetch_add(found.group_records, Ordering::Relaxed);
    }

    /// Joins a step's span with those of its neighbours, and applies the transactions that this brings together with
    /// their markers. Then it charges the memory budget.
    #[inline(always)]
    fn join_span(
        &self,
        partition: &PartitionContext<'_>,
        found: &mut OffsetCandidates,
        span: LogSpan,
    ) -> Result<(), Error> {
        let OffsetCandidates { ended, by_table, .. } = found;

        // The decided updates go to `ended`, so that they can be applied without the lock.
        let mut transactions = self.transactions.lock();
        ended.clear();
        let added = transactions.add(span, ended);
        let held_bytes = transactions.bytes();
        drop(transactions);
        added.ok_or_else(|| self.transaction_too_large(partition))?;

        self.apply_to_tables(partition, &ended.copies.updates, ended.copies.buffers(), by_table)?;
        self.charge(partition, held_bytes).map(drop)
    }

    /// Applies updates to their tables. `by_table` is scratch space.
    fn apply_to_tables(
        &self,
        partition: &PartitionContext<'_>,
        updates: &[Update],
        buffers: RecordBuffers<'_>,
        by_table: &mut Vec<Vec<Update>>,
    ) -> Result<(), Error> {
        if updates.is_empty() {
            return Ok(());
        }
        let failed = |source| self.allocation_failed(partition, &source);
        let Some(private) = rayon::current_thread_index().and_then(|thread| self.private.get(thread)) else {
            return self
                .shared
                .apply(partition.context.config.cpu, updates, buffers, by_table)
                .map(drop)
                .map_err(failed);
        };

        let mut private = private.lock();
        let bytes_before = private.bytes();
        let applied = private.apply(partition, &self.shared, updates, buffers, by_table);
        // The sum wraps to a subtraction if the table was freed.
        self.private_bytes.fetch_add(private.bytes().wrapping_sub(bytes_before), Ordering::Relaxed);
        applied.map_err(failed)
    }

    /// Merges all private tables, on the threads that have nothing left to scan.
    fn merge_private_tables(&self, partition: &PartitionContext<'_>) -> Result<(), Error> {
        if self.private_bytes.swap(0, Ordering::Relaxed) == 0 {
            return Ok(());
        }

        // Any waiting thread may run a merge. That cannot deadlock, because no holder of these locks waits for the pool.
        let failure = Mutex::new(None);
        let tables_per_piece = 1;
        partition.context.pool().all(self.private.len(), tables_per_piece, &|table_range| {
            let merged = self.private[table_range]
                .iter()
                .try_for_each(|private| private.lock().merge_into(&self.shared));
            merged.map_err(|source| *failure.lock() = Some(source)).is_ok()
        });
        failure.into_inner().map_or(Ok(()), |source| Err(self.allocation_failed(partition, &source)))
    }

    /// Charges the tables and `held_bytes` of open transactions to the memory budget. Returns their total size.
    fn charge(&self, partition: &PartitionContext<'_>, held_bytes: usize) -> Result<usize, Error> {
        let bytes = self.shared.bytes() + self.private_bytes.load(Ordering::Relaxed) + held_bytes;
        let keys = self.shared.keys();
        partition.keys.store(keys, Ordering::Relaxed);
        partition.charge.set_bytes(bytes as u64, keys).map(|()| bytes)
    }

    fn allocation_failed(&self, partition: &PartitionContext<'_>, source: &io::Error) -> Error {
        partition.charge.allocation_failed(self.shared.keys(), source)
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
        let sharing_threads = context.threads_sharing(listing);
        let keys = 0;
        let shared =
            SharedTables::new(sharing_threads).map_err(|source| charge.allocation_failed(keys, &source))?;
        let private_count = if sharing_threads > 1 { context.threads } else { 0 };

        let producer_hash = ProducerHash::default();
        let builder = Self {
            shared,
            private: (0..private_count).map(|_| Mutex::default()).collect(),
            private_bytes: AtomicUsize::new(0),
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
        let span = self.apply_decided(partition, found, scanned)?;
        self.count_records(found);
        self.join_span(partition, found, span)
    }

    fn finish(mut self, partition: &PartitionContext<'_>) -> Result<BuiltOffsets, Error> {
        let transactions = self.transactions.get_mut();
        let mut ended = Ended::default();
        let open = transactions.finish(&mut ended);
        let held_bytes = transactions.bytes();
        let open = open.ok_or_else(|| self.transaction_too_large(partition))?;
        self.apply_to_tables(partition, &ended.copies.updates, ended.copies.buffers(), &mut Vec::new())?;
        self.merge_private_tables(partition)?;

        let bytes = self.charge(partition, held_bytes)?;
        Ok(BuiltOffsets {
            tables: self.shared.into_tables(),
            open,
            transactional_records: self.transactional_records.into_inner(),
            group_records: self.group_records.into_inner(),
            bytes,
        })
    }
}
