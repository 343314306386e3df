//! Decides whether what a transaction has read is still true at its place in the order of commits.
//!
//! The check runs in the commit's batch, which holds `roles` exclusively until the commit's records and markers are in their
//! logs. So no append comes between the check and the commit. A record that precedes the commit is in one of these places:
//!
//! | the record | is found in |
//! |---|---|
//! | is visible | the table, which also shows what retention and `delete_records` have removed |
//! | waits for its sync | the same, once the check has [flushed](Partition::flush_appends) it |
//! | is in or after an open transaction | the log after the last stable offset |
//! | belongs to an earlier commit of this batch | that commit's buffers |
//!
//! A record of an open transaction counts, because it would take effect at its offset, before this commit. Only a broker's client
//! can have one here, as [admission](super::admission) keeps large commits away.

use std::collections::{BTreeMap, HashMap};
use std::ops::{ControlFlow, Range};

use super::admission::Topics;
use super::buffer::{BatchRun, Write};
use super::pending::PendingWrite;
use super::reads::{Read, Reads, TableReads};
use crate::batch::{Decompressor, Limits};
use crate::producer_state::Isolation::ReadCommitted;
use crate::store::error::{Result, StoreError};
use crate::store::table::TableReader;
use crate::store::topic::partition::Partition;
use crate::types::Offset;

/// The offsets of the batches that a commit has appended before its check.
type OwnBatches = [(Partition, Range<i64>)];

/// Checks the commits of one batch, in their order.
pub(super) struct Checker {
    /// The topics that any of the commits has read.
    topics: Topics,
    /// The keys that the commits so far have written to those topics, by the topic's serial number.
    written: BTreeMap<usize, HashMap<Box<[u8]>, BatchWrite>>,
    /// The number of those records, by the serial number of their partition.
    counts: BTreeMap<usize, i64>,
    decompressor: Decompressor,
}

/// The latest record of a key among the commits so far.
struct BatchWrite {
    /// `None` if the key was written to several partitions.
    partition: Option<i32>,
    value: Option<Vec<u8>>,
}

impl Checker {
    pub(super) fn new<'a>(reads: impl Iterator<Item = &'a Reads>) -> Self {
        Self {
            topics: reads.flat_map(Reads::topics).collect(),
            written: BTreeMap::new(),
            counts: BTreeMap::new(),
            decompressor: Decompressor::new(),
        }
    }

    /// Records a commit's sealed batches, which are not in their logs yet, for the later checks.
    pub(super) fn add(&mut self, writes: &[Write]) {
        for Write { partition, batches, .. } in writes {
            if !self.topics.contains(&partition.0.topic_serial) {
                continue;
            }
            let number = partition.topic_partition().partition;
            let written = self.written.entry(partition.0.topic_serial).or_default();
            for frame in batches.iter().flat_map(BatchRun::frames) {
                *self.counts.entry(partition.0.serial).or_default() += i64::from(frame.records_count());
                let batch = frame.without_crc_check();
                let records = batch.records(&mut self.decompressor, &Limits::default());
                for record in records.expect("this process has sealed the small batch") {
                    let record = record.expect("this process has encoded the record");
                    let Some(key) = record.key else { continue };
                    let is_only_here =
                        written.get(key).is_none_or(|earlier| earlier.partition == Some(number));
                    let value = record.value.map(<[u8]>::to_vec);
                    written
                        .insert(key.into(), BatchWrite { partition: is_only_here.then_some(number), value });
                }
            }
        }
    }

    /// # Errors
    /// A conflict, or the failure to read a table or log.
    pub(super) fn check(&self, reads: &Reads, own: &OwnBatches) -> Result<()> {
        if let Some(conflict) = &reads.conflict {
            return Err(conflict.clone());
        }
        for (topic, table_reads) in &reads.tables {
            self.check_table(*topic, table_reads, own)?;
        }
        reads.ends.values().try_for_each(|(partition, end)| self.check_end(partition, *end, own))
    }

    fn check_table(&self, topic: usize, reads: &TableReads, own: &OwnBatches) -> Result<()> {
        let TableReads { table, keys, .. } = reads;
        let Some(first_key) = keys.keys().next() else { return Ok(()) };
        let partitions = table.partitions();
        if partitions.is_empty() {
            // The topic was deleted.
            return Err(table.conflict(first_key));
        }
        // Before the table, which then has all that precedes the hidden records.
        for partition in &partitions {
            partition.check_deletions_are_durable()?;
            partition.flush_appends()?;
            check_hidden_records(partition, reads, own)?;
        }
        for (key, read) in keys {
            let written = self.written.get(&topic).and_then(|written| written.get(key));
            let is_unchanged = match read {
                Read::Stored(version) => written.is_none() && table.is_unchanged(key, version)?,
                Read::Pending(write) => matches_pending_write(table, key, write, written)?,
            };
            if !is_unchanged {
                return Err(table.conflict(key));
            }
        }
        Ok(())
    }

    fn check_end(&self, partition: &Partition, end: Offset, own: &OwnBatches) -> Result<()> {
        let conflict =
            || StoreError::OffsetConflict { partition: partition.topic_partition().clone(), offset: end.0 };
        if partition.is_deleted() {
            return Err(conflict());
        }
        let batch_count = self.counts.get(&partition.0.serial).copied().unwrap_or(0);
        if batch_count > 0 && partition.log().log_end_offset().0 + batch_count > end.0 {
            return Err(conflict());
        }
        partition.check_deletions_are_durable()?;
        partition.flush_appends()?;
        let found = visit_records(partition, end, own, |_, _| ControlFlow::Break(()))?;
        // Read last: the search cannot tell whether the offsets that were deleted before it had records.
        if found.is_break() || partition.log().log_start_offset() > end {
            return Err(conflict());
        }
        Ok(())
    }
}

/// Whether a key has the value of the pending write that was read. `written` is its record in this batch.
fn matches_pending_write(
    table: &TableReader,
    key: &[u8],
    read: &PendingWrite,
    written: Option<&BatchWrite>,
) -> Result<bool> {
    let (stored, version) = table.read(key)?;
    let has_value = match written {
        Some(BatchWrite { partition, value }) => {
            *partition == Some(read.partition) && value.as_deref() == read.value.as_deref()
        }
        None => stored.as_deref() == read.value.as_deref(),
    };
    Ok(has_value && version.is_only_in(read.partition))
}

/// Fails if a key that was read has a record that the table cannot show yet.
fn check_hidden_records(partition: &Partition, reads: &TableReads, own: &OwnBatches) -> Result<()> {
    let number = partition.topic_partition().partition;
    let found = visit_records(partition, partition.log().last_stable_offset(), own, |offset, key| {
        match key.and_then(|key| reads.keys.get_key_value(key)) {
            // A table shows the rest of a transaction that begins below the last stable offset.
            Some((_, Read::Stored(version))) if version.covers(number, offset) => ControlFlow::Continue(()),
            Some((key, _)) => ControlFlow::Break(reads.table.conflict(key)),
            None => ControlFlow::Continue(()),
        }
    })?;
    found.break_value().map_or(Ok(()), Err)
}

/// Visits the offset and key of each record from `start` to the high watermark, except for aborted records and those in `own`.
fn visit_records<B>(
    partition: &Partition,
    start: Offset,
    own: &OwnBatches,
    mut visit: impl FnMut(Offset, Option<&[u8]>) -> ControlFlow<B>,
) -> Result<ControlFlow<B>> {
    let end = partition.log().high_watermark();
    let own = own.iter().filter(|(other, _)| other.0.serial == partition.0.serial);
    let mut next = start.0;
    // Each round reads the gap before one of the commit's batches, so that it need not read those.
    for skipped in own.map(|(_, offsets)| offsets.clone()).chain([Range { start: end.0, end: end.0 }]) {
        if next < skipped.start {
            let view = partition.log().view().with_open_transactions();
            let mut records = view.into_records(Offset(next), ReadCommitted);
            while let Some(record) = records.next()?.filter(|record| record.offset.0 < skipped.start) {
                if let ControlFlow::Break(found) = visit(record.offset, record.key) {
                    return Ok(ControlFlow::Break(found));
                }
            }
        }
        next = next.max(skipped.end);
    }
    Ok(ControlFlow::Continue(()))
}
