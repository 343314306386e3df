//! Decides whether what a transaction has read is still true at its place in the order of commits.
//!
//! The check runs in the commit's [batch](super::batch), the group of commits that are written together. That batch
//! holds the store's `roles` lock exclusively until the commit's records and markers are in their logs. Every append
//! needs that lock, so no append comes between the check and the commit.
//!
//! A transaction reads keys from a [table](crate::store::table). It may also expect a partition to have no records at
//! or after an offset. The check must find every record that precedes the commit:
//!
//! | the record | is found in |
//! |---|---|
//! | is visible | the table, which also shows what retention and `delete_records` have removed |
//! | waits for its sync | the table, once the check has [flushed](Partition::flush_appends) the record |
//! | is in or after an open transaction | the log after the last stable offset |
//! | belongs to an earlier commit of this batch | that commit's buffers |
//!
//! A record of an open transaction counts as a change, because it would take effect at its offset, before this commit.
//! A large commit appends records before its check, and so is an open transaction too. But its
//! [admission](super::admission) claim is exclusive, so only a broker's client can have another transaction open during
//! the check.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::{ControlFlow, Range};

use super::admission::Topics;
use super::buffer::{AppendBuffer, Write};
use super::reads::{TableReads, TransactionReads};
use crate::format::batch::{Decompressor, Limits};
use crate::format::types::Offset;
use crate::read_committed::ConsumeOptions;
use crate::read_committed::Isolation::{ReadCommitted, ReadUncommitted};
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::Partition;

/// The offsets of the record batches that a commit has appended before its check. Only a large commit has any.
type OwnBatches = [(Partition, Range<i64>)];

/// Checks the commits of one batch, in their order.
pub(super) struct Checker {
    /// The topics that any of the commits has read.
    topics: Topics,
    /// The keys that the commits so far have written to those topics, by the topic's serial number.
    written: BTreeMap<usize, HashSet<Box<[u8]>>>,
    /// The serial numbers of the partitions to which those keys were written.
    written_partitions: BTreeSet<usize>,
    decompressor: Decompressor,
}

impl Checker {
    pub(super) fn new<'a>(reads: impl Iterator<Item = &'a TransactionReads>) -> Self {
        Self {
            topics: reads.flat_map(TransactionReads::topics).collect(),
            written: BTreeMap::new(),
            written_partitions: BTreeSet::new(),
            decompressor: Decompressor::new(),
        }
    }

    /// Records a commit's sealed batches, which are not in their logs yet, for the later checks.
    pub(super) fn add(&mut self, writes: &[Write]) {
        for Write { partition, buffers, .. } in writes {
            if !self.topics.contains(&partition.0.topic_serial) {
                continue;
            }

            self.written_partitions.insert(partition.0.serial);
            let written = self.written.entry(partition.0.topic_serial).or_default();
            for frame in buffers.iter().flat_map(AppendBuffer::frames) {
                let batch = frame.without_crc_check();
                let records = batch.records(&mut self.decompressor, &Limits::default());
                for record in records.expect("this process has sealed the small batch") {
                    let record = record.expect("this process has encoded the record");
                    written.extend(record.key.map(Box::from));
                }
            }
        }
    }

    /// Checks that all of a transaction's reads still hold. The transaction's own records, `own`, are ignored.
    ///
    /// # Errors
    /// A conflict, or the failure to read a table or log.
    pub(super) fn check(&self, reads: &TransactionReads, own: &OwnBatches) -> Result<()> {
        if let Some(conflict) = &reads.conflict {
            return Err(conflict.clone());
        }

        for (topic, table_reads) in &reads.tables {
            self.check_table(*topic, table_reads, own)?;
        }
        for (partition, end) in reads.ends.values() {
            self.check_end(partition, *end, own)?;
        }
        Ok(())
    }

    /// Checks that no key that was read from a table has changed. `topic` is the serial number of the table's topic.
    fn check_table(&self, topic: usize, reads: &TableReads, own: &OwnBatches) -> Result<()> {
        let TableReads { table, keys, .. } = reads;
        let Some(first_key) = keys.keys().next() else { return Ok(()) };
        if table.is_deleted() {
            return Err(table.conflict(first_key));
        }

        // The table does not show the records after a log's last stable offset, so search those in the log first. The
        // last stable offset only rises. So when the table is read afterwards, it has every record that the search did
        // not cover.
        //
        // A partition is *unsettled* if it has records that the table cannot show yet, or a deletion of records that a
        // crash could undo. The check fails on such a deletion.
        for partition in &table.unsettled_partitions()? {
            partition.check_deletions_are_durable()?;
            partition.flush_appends()?;
            check_hidden_records(partition, reads, own)?;
        }

        for (key, version) in keys {
            let is_written = self.written.get(&topic).is_some_and(|written| written.contains(key));
            if is_written || !table.is_unchanged(key, version)? {
                return Err(table.conflict(key));
            }
        }
        Ok(())
    }

    /// Checks that a partition has no record of another commit at or after `end`.
    fn check_end(&self, partition: &Partition, end: Offset, own: &OwnBatches) -> Result<()> {
        let conflict =
            || StoreError::OffsetConflict { partition: partition.topic_partition().clone(), offset: end.0 };
        // An expected offset is never beyond the end of the log. So if an earlier commit of this batch has written to
        // the partition, its records come at or after `end`.
        if partition.is_deleted() || self.written_partitions.contains(&partition.0.serial) {
            return Err(conflict());
        }

        partition.check_deletions_are_durable()?;
        partition.flush_appends()?;
        let stop_at_first_record = |_: Offset, _: Option<&[u8]>| ControlFlow::Break(());
        let has_record = visit_records(partition, end, own, stop_at_first_record)?.is_break();
        // Check for lost offsets last, because records may have been deleted just before the search reached them.
        if has_record || has_lost_offsets(partition, end, own)? {
            return Err(conflict());
        }
        Ok(())
    }
}

/// Whether a transaction that expects no records at or after `end` is certain to conflict, now and in any retry. That
/// is so if the cause does not depend on how an open transaction ends.
pub(crate) fn is_outdated_for_good(partition: &Partition, end: Offset) -> Result<bool> {
    if partition.is_deleted() {
        return Ok(true);
    }
    let has_committed_record = partition.log().records(end, ReadCommitted).next()?.is_some();
    Ok(has_committed_record || has_lost_offsets(partition, end, &[])?)
}

/// Whether compaction or a deletion has removed an offset at or after `start`. That counts as a conflict, because the
/// log cannot tell whether the offset held another commit's record.
fn has_lost_offsets(partition: &Partition, start: Offset, own: &OwnBatches) -> Result<bool> {
    for range in ranges_of_others(partition, start, own) {
        let view = partition.log().view();
        let limits = view.limits.clone();
        let options = ConsumeOptions { control_records: true, limits, ..ConsumeOptions::default() };
        let mut records = view.into_records(Offset(range.start), ReadUncommitted).options(options);
        // This read includes markers and aborted records, so each offset must have a record unless it was removed.
        for offset in range {
            let is_present = records.next()?.is_some_and(|record| record.offset.0 == offset);
            if !is_present {
                return Ok(true);
            }
        }
    }
    Ok(partition.log().log_start_offset() > start)
}

/// Fails if a key that was read has a record that the table cannot show yet.
fn check_hidden_records(partition: &Partition, reads: &TableReads, own: &OwnBatches) -> Result<()> {
    let number = partition.topic_partition().partition;
    let found = visit_records(partition, partition.log().last_stable_offset(), own, |offset, key| {
        match key.and_then(|key| reads.keys.get_key_value(key)) {
            // The transaction's read has already seen this record. That can happen above the last stable offset,
            // because a table shows all records of a transaction that begins below that offset.
            Some((_, version)) if version.covers(number, offset) => ControlFlow::Continue(()),
            Some((key, _)) => ControlFlow::Break(reads.table.conflict(key)),
            None => ControlFlow::Continue(()),
        }
    })?;
    match found {
        ControlFlow::Break(conflict) => Err(conflict),
        ControlFlow::Continue(()) => Ok(()),
    }
}

/// Visits the offset and key of each record from `start` to the high watermark, except for aborted records and those
/// in `own`.
fn visit_records<B>(
    partition: &Partition,
    start: Offset,
    own: &OwnBatches,
    mut visit: impl FnMut(Offset, Option<&[u8]>) -> ControlFlow<B>,
) -> Result<ControlFlow<B>> {
    for range in ranges_of_others(partition, start, own) {
        let view = partition.log().view().with_open_transactions();
        let mut records = view.into_records(Offset(range.start), ReadCommitted);
        while let Some(record) = records.next()?.filter(|record| record.offset.0 < range.end) {
            if let ControlFlow::Break(found) = visit(record.offset, record.key) {
                return Ok(ControlFlow::Break(found));
            }
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// The offsets from `start` to the high watermark that are not in `own`, and so belong to other commits. No range is
/// empty.
fn ranges_of_others(partition: &Partition, start: Offset, own: &OwnBatches) -> Vec<Range<i64>> {
    let end = partition.log().high_watermark().0;
    let own = own.iter().filter(|(other, _)| other.0.serial == partition.0.serial);

    let mut ranges = Vec::new();
    let mut next = start.0;
    // Collect the gaps between the own ranges. The empty range at `end` closes the last gap.
    for skipped in own.map(|(_, offsets)| offsets).chain([&(end..end)]) {
        if next < skipped.start {
            ranges.push(next..skipped.start);
        }
        next = next.max(skipped.end);
    }
    ranges
}
