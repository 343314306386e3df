//! Reads whole logs, and checks them against the [ledger](super::ledger).

use std::collections::BTreeSet;

use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::log::{Log, LogView};
use redrive::{Isolation, Offset, ReadUpTo, StoreError};

use super::ledger::{Content, Ledger, PARTITIONS, Place, Removal, Write, serial_of};
use crate::rules::{Checked, Invariant, Violation};

/// A record or a marker in a log.
#[derive(Clone, Copy, Debug)]
struct Found {
    offset: i64,
    timestamp: i64,
    epoch: i32,
    producer: i64,
    is_marker: bool,
}

/// All that a log shows. The default stands for a partition that does not exist.
#[derive(Debug, Default)]
pub(super) struct Reading {
    start: i64,
    last_stable: i64,
    /// From the log start offset to the log end offset.
    found: Vec<Found>,
    /// The serial numbers of the records that a `read_committed` reader gets.
    committed: BTreeSet<usize>,
}

impl Reading {
    pub(super) fn of(view: &LogView) -> Result<Self, StoreError> {
        let offsets = view.offsets();
        let mut reading = Self {
            start: offsets.log_start_offset.0,
            last_stable: offsets.last_stable_offset.0,
            ..Self::default()
        };

        // Each read takes one batch, so that each passes through the offset index.
        let mut next = offsets.log_start_offset;
        let mut decompressor = Decompressor::default();
        loop {
            let at_least_one = true;
            let read = view.read(next, 1, ReadUpTo::LogEnd, at_least_one)?;
            if read.bytes.is_empty() {
                break;
            }
            let (frame, _) = BatchFrame::parse(&read.bytes).expect("a whole batch");
            assert!(frame.last_offset() >= next, "a read at {next} goes back to {}", frame.last_offset());
            next = Offset(frame.last_offset().0 + 1);

            let batch = frame.verify().expect("an intact batch");
            for record in batch.records(&mut decompressor, &Limits::default()).expect("records") {
                let record = record.expect("a record");
                reading.found.push(Found {
                    offset: record.offset.0,
                    timestamp: record.timestamp,
                    epoch: frame.partition_leader_epoch(),
                    producer: frame.producer_id().0,
                    is_marker: frame.is_control(),
                });
            }
        }
        reading.found.retain(|found| found.offset >= reading.start);

        let mut records = view.clone().into_records(offsets.log_start_offset, Isolation::ReadCommitted);
        while let Some(record) = records.next()? {
            reading.committed.extend(serial_of(record.timestamp));
        }
        Ok(reading)
    }

    /// The one rule that also holds for a read during other operations.
    pub(super) fn check_no_aborted(&self, ledger: &Ledger) -> Checked {
        let aborted = self.committed.iter().find(|serial| ledger.writes[**serial].content.is_aborted());
        Invariant::Atomicity
            .require(aborted.is_none(), || format!("an aborted record is read as committed: {aborted:?}"))
    }

    fn offsets(&self) -> Vec<i64> {
        self.found.iter().map(|found| found.offset).collect()
    }
}

/// Checks the logs of both partitions, whose high watermarks must be at their ends. `is_needed` says which writes they
/// must have, unless something has removed those. Returns the serial numbers of the writes that they have.
pub(super) fn check_logs(
    logs: [Option<&Log>; PARTITIONS],
    ledger: &Ledger,
    is_needed: &dyn Fn(&Write) -> bool,
    are_commits_whole: bool,
) -> Checked<BTreeSet<usize>> {
    let mut readings = Vec::new();
    let mut present = BTreeSet::new();
    for (partition, log) in logs.into_iter().enumerate() {
        // The owner's jobs may compact the log during the check.
        let view = log.map(Log::view);
        let reading = view.as_ref().map_or(Ok(Reading::default()), Reading::of).map_err(failed_read)?;
        reading.check_no_aborted(ledger)?;
        present.extend(check_found(partition, &reading, ledger)?);
        log.zip(view)
            .map_or(Ok(()), |(log, view)| check_derived_state(log, &view, partition, &reading, ledger))?;
        readings.push(reading);
    }

    for (serial, write) in ledger.writes.iter().enumerate().filter(|(serial, _)| !present.contains(serial)) {
        let reading = &readings[write.partition];
        if may_be_removed(serial, reading, ledger, &present) {
            continue;
        }
        let missing =
            |what| format!("{what}: {serial} is {write:?}, and the log has {:?}", reading.offsets());
        Invariant::Durability.require(!is_needed(write), || missing("a promised record is lost"))?;

        let is_later = |other: &usize| {
            let other = &ledger.writes[*other];
            other.handle == write.handle && other.last_offset() > write.last_offset()
        };
        let is_aborted = reading.found.iter().any(|found| serial_of(found.timestamp) == Some(serial));
        // Only the manifest tells a sealed segment that a power loss has shortened from a compacted one.
        let is_hole =
            write.offsets.is_some() && !is_aborted && present.iter().any(is_later) && !ledger.was_full;
        Invariant::Durability.require(!is_hole, || missing("the log has a hole"))?;

        let is_partial =
            matches!(write.content, Content::Committed { partner, .. } if present.contains(&partner));
        Invariant::Atomicity
            .require(!(is_partial && are_commits_whole), || missing("a commit is partial"))?;
    }
    Ok(present)
}

/// Checks the high watermark and the log start offset with which a partition was opened after a crash.
pub(super) fn check_places(partition: usize, log: &Log, ledger: &Ledger) -> Checked {
    let offsets = log.offsets();
    for write in ledger.writes.iter().filter(|write| write.partition == partition) {
        let Some(last) = write.last_offset().map(Offset) else { continue };
        let (holds, what) = match write.place {
            Place::Anywhere => continue,
            Place::BelowHighWatermark => (last < offsets.high_watermark, "a published record is hidden"),
            Place::AboveHighWatermark => {
                (last >= offsets.high_watermark, "an unreplicated record is visible")
            }
            Place::BelowLogStart => (last < offsets.log_start_offset, "a deleted record is back"),
        };
        Invariant::Durability.require(holds, || format!("{what}: {write:?} in {offsets:?}"))?;
    }
    Ok(())
}

fn failed_read(error: impl Into<StoreError>) -> Violation {
    Invariant::Availability.violated(format!("a read fails: {}", error.into()))
}

/// Checks that each record may be where it is, and returns their serial numbers.
fn check_found(partition: usize, reading: &Reading, ledger: &Ledger) -> Checked<Vec<usize>> {
    let mut present = Vec::new();
    for found in &reading.found {
        let Some(serial) = serial_of(found.timestamp) else { continue };
        let write = &ledger.writes[serial];
        let wrong = |what| format!("{what}: {serial} is {write:?}, and is at offset {}", found.offset);

        let is_in_place = write.offsets.as_ref().is_none_or(|offsets| offsets.contains(&found.offset));
        Invariant::Durability
            .require(is_in_place && write.partition == partition, || wrong("a record has moved"))?;
        Invariant::Durability
            .require(write.removal != Removal::Certain, || wrong("a removed record is back"))?;

        let is_hidden = found.offset < reading.last_stable && !reading.committed.contains(&serial);
        if is_hidden && matches!(write.content, Content::Committed { .. }) {
            // The store has aborted this commit, so its records count as missing.
            continue;
        }
        let is_wrongly_hidden = is_hidden && write.content.visible_key().is_some();
        Invariant::Durability.require(!is_wrongly_hidden, || wrong("a committed record is hidden"))?;
        present.push(serial);
    }
    Ok(present)
}

/// Whether a removal, retention or compaction explains that a write is missing.
fn may_be_removed(serial: usize, reading: &Reading, ledger: &Ledger, present: &BTreeSet<usize>) -> bool {
    let write = &ledger.writes[serial];
    // An interrupted truncation may have lowered the log start offset again, and left any part of the records below it.
    let start = if write.has_met_removal() { i64::MAX } else { reading.start };
    let deleted_below = start.min(ledger.start_max[write.partition]);
    let is_deleted = write.last_offset().unwrap_or(0) < deleted_below;
    let is_being_removed = write.offsets.is_none() && ledger.unfinished_deletions[write.partition] > 0;

    // A newer record of the key excuses the old one only if it has not been lost itself.
    let supersedes = |(later_serial, later): (usize, &Write)| {
        later.partition == write.partition
            && later.content.visible_key() == write.content.visible_key()
            && (present.contains(&later_serial) || later.removal != Removal::None)
    };
    let is_superseded = write.content.visible_key().is_some()
        && ledger.writes.iter().enumerate().skip(serial + 1).any(supersedes);
    let is_compacted = ledger.may_be_compacted && (is_superseded || write.content.is_aborted());

    write.removal != Removal::None || is_deleted || is_being_removed || is_compacted
}

/// Checks the time indexes, the leader epochs and the producer state against the batches.
fn check_derived_state(
    log: &Log,
    view: &LogView,
    partition: usize,
    reading: &Reading,
    ledger: &Ledger,
) -> Checked {
    let epochs = log.leader_epochs();
    for found in &reading.found {
        let first = reading.found.iter().find(|first| first.timestamp >= found.timestamp);
        let expected = first.map(|first| first.offset);
        let by_time = view.find_by_timestamp(found.timestamp, ReadUpTo::LogEnd, &Limits::default());
        let by_time = by_time.map_err(failed_read)?.map(|record| record.offset.0);
        Invariant::Lookups.require(by_time == expected, || {
            format!("a lookup by time is wrong: {by_time:?}, not {expected:?}")
        })?;

        // A crash can bring back records that were deleted, whose epochs are gone.
        let has_epoch = epochs.epoch_for_offset(Offset(found.offset)) == Some(found.epoch);
        let may_lack_epoch = ledger.has_stale_epoch || found.offset < ledger.start_max[partition];
        Invariant::Lookups.require(has_epoch || may_lack_epoch, || {
            format!("a leader epoch is wrong: {found:?} in {:?}", epochs.entries())
        })?;
    }

    for open in log.ongoing_transactions() {
        let is_its_marker = |found: &Found| {
            found.is_marker && found.producer == open.producer_id.0 && found.offset > open.first_offset.0
        };
        Invariant::Producers.require(!reading.found.iter().any(is_its_marker), || {
            format!("an ended transaction is open: {open:?}")
        })?;
    }
    Ok(())
}
