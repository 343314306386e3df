//! Reads a log for its model, and checks its producer state.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use redrive::batch::BatchFrame;
use redrive::internals::{LogState, recover_partition};
use redrive::log::{Log, LogRecords, ReadUpTo};
use redrive::producer_state::{AbortedTransaction, ProducerEntry};
use redrive::testing::MemoryStorage;
use redrive::types::Offset;

use crate::harness::log::{log_name, producers, state};
use crate::models::partition::{Found, Invariant, Partition, Shown, Violation, violated};

/// Splits bytes into batches with valid checksums.
fn split(mut bytes: &[u8], batches: &mut Vec<Vec<u8>>) -> Result<(), Violation> {
    while !bytes.is_empty() {
        let parsed = BatchFrame::parse(bytes).ok().filter(|(frame, _)| frame.verify().is_ok());
        let Some((frame, rest)) = parsed else {
            return violated(Invariant::NothingElse, format!("no batch after the first {}", batches.len()));
        };
        batches.push(frame.bytes().to_vec());
        bytes = rest;
    }
    Ok(())
}

fn last_offset(batch: &[u8]) -> Offset {
    BatchFrame::new(batch).expect("a batch").last_offset()
}

fn unreadable(error: impl ToString) -> Violation {
    Violation { invariant: Invariant::Opens, what: error.to_string() }
}

/// Every batch that reads from the log start return.
///
/// # Errors
/// A read fails, or returns something other than batches.
pub fn read_all(log: &Log) -> Result<Vec<Vec<u8>>, Violation> {
    let mut batches = Vec::new();
    let mut at = log.log_start_offset();
    loop {
        let read = log.read(at, 1 << 20, ReadUpTo::LogEnd, true).map_err(unreadable)?;
        if read.bytes.is_empty() {
            return Ok(batches);
        }
        split(&read.bytes, &mut batches)?;
        at = last_offset(&batches[batches.len() - 1]).next();
    }
}

/// The content of a log's segments.
///
/// # Errors
/// The segments cannot be read, or reads return other batches than they have.
pub fn found(log: &Log) -> Result<Found, Violation> {
    let view = log.view();
    let mut batches = Vec::new();
    for segment in view.segments() {
        split(&segment.bytes().map_err(unreadable)?, &mut batches)?;
    }

    let offsets = log.offsets();
    // In the synced modes, reads end at the durable offset.
    let limit = if log.durability().is_synced() { log.durable_offset() } else { offsets.log_end_offset };
    let is_readable = |bytes: &&Vec<u8>| (offsets.log_start_offset..limit).contains(&last_offset(bytes));
    let read = read_all(log)?;
    if !batches.iter().filter(is_readable).eq(&read) {
        let ends = |batches: &[Vec<u8>]| batches.iter().map(|bytes| last_offset(bytes).0).collect::<Vec<_>>();
        let what = format!("reads return batches {:?} of {:?}, {offsets:?}", ends(&read), ends(&batches));
        return violated(Invariant::Kept, what);
    }

    Ok(Found {
        first_segment: view.segments()[0].base_offset().0,
        start: offsets.log_start_offset.0,
        high_watermark: offsets.high_watermark.0,
        end: offsets.log_end_offset.0,
        batches,
    })
}

/// The remaining records of a consumer.
pub fn consumed(records: &mut LogRecords) -> Vec<Shown> {
    let mut consumed = Vec::new();
    while let Some(record) = records.next().expect("a record") {
        consumed.push((record.offset.0, record.key.map(<[u8]>::to_vec), record.value.map(<[u8]>::to_vec)));
    }
    consumed
}

/// Checks that no transaction is open whose marker compaction has removed. Nothing would ever end it.
///
/// # Errors
/// [`Invariant::StaysEnded`]
pub fn check_stays_ended(log: &Log, model: &Partition) -> Result<(), Violation> {
    let open = log.ongoing_transactions();
    match open.iter().find(|open| model.ended_for_good.contains(&open.first_offset.0)) {
        Some(open) => violated(Invariant::StaysEnded, format!("{open:?}")),
        None => Ok(()),
    }
}

/// Checks producers and transactions against those of a log that is rebuilt from the `.log` files alone.
///
/// # Errors
/// The first violation.
pub fn check_producers(log: &Log, model: &Partition) -> Result<(), Violation> {
    check_stays_ended(log, model)?;
    let rebuilt = rebuild(log)?;

    if model.is_compacted() {
        check_open_transactions(log, &rebuilt, model.deleted)
    } else if model.deleted == 0 {
        check_whole_state(log, &rebuilt)
    } else {
        check_producers_after_deletion(log, &rebuilt)
    }
}

fn differs(own: &dyn Debug, expected: &dyn Debug) -> Result<(), Violation> {
    violated(Invariant::Producers, format!("{own:?} instead of {expected:?}"))
}

/// After compaction, snapshots remember epochs, timestamps and first offsets whose batches are gone. So this checks only
/// that each open transaction of `rebuilt` is open in `log`, unless it began below `deleted`.
fn check_open_transactions(log: &Log, rebuilt: &Log, deleted: i64) -> Result<(), Violation> {
    let own = producers(log);
    let is_open = |id| own.iter().any(|own| own.producer_id == id && own.current_txn_first_offset.is_some());

    let open = rebuilt.ongoing_transactions();
    let is_same = open.iter().all(|open| open.first_offset.0 < deleted || is_open(open.producer_id));
    if is_same { Ok(()) } else { differs(&own, &open) }
}

/// A log that still has every batch must have exactly the rebuilt state.
fn check_whole_state(log: &Log, rebuilt: &Log) -> Result<(), Violation> {
    let own = (producers(log), log.ongoing_transactions(), aborted(log)?);
    let expected = (producers(rebuilt), rebuilt.ongoing_transactions(), aborted(rebuilt)?);
    if own == expected { Ok(()) } else { differs(&own, &expected) }
}

/// After a deletion, the log must know each producer of `rebuilt`, and may know more.
fn check_producers_after_deletion(log: &Log, rebuilt: &Log) -> Result<(), Violation> {
    let own = producers(log);
    for mut expected in producers(rebuilt) {
        let found = own.iter().find(|own| own.producer_id == expected.producer_id);
        if let Some(found) = found {
            // Snapshots also cover deleted markers, transaction starts and data batches.
            expected.coordinator_epoch = found.coordinator_epoch;
            expected.current_txn_first_offset = found.current_txn_first_offset;
            let last = |entry: &ProducerEntry| entry.last_batch.map(|batch| batch.last_offset);
            if last(found) > last(&expected) {
                expected.last_batch = found.last_batch;
            }
        }
        if found != Some(&expected) {
            return differs(&found, &expected);
        }
    }
    Ok(())
}

/// Recovers a copy of the log that has no snapshots or indexes.
fn rebuild(log: &Log) -> Result<Log, Violation> {
    let memory = MemoryStorage::new();
    let directory = Path::new("/bare").join(log.topic_partition().to_string());
    // Whether recovery scans a batch below the log start depends on the recovery point, so its producer may be forgotten.
    let view = log.view();
    let below_start =
        view.segments().iter().skip(1).filter(|next| next.base_offset() <= log.log_start_offset()).count();
    for segment in &view.segments()[below_start..] {
        let mut batches = Vec::new();
        split(&segment.bytes().map_err(unreadable)?, &mut batches)?;
        batches.retain(|batch| last_offset(batch) >= log.log_start_offset());
        // An empty segment must not end below the log start.
        let lowest_base = if batches.is_empty() { log.log_start_offset() } else { Offset(0) };
        memory.write(directory.join(log_name(segment.base_offset().max(lowest_base).0)), batches.concat());
    }

    let state = LogState {
        log_start_offset: Some(log.log_start_offset()),
        high_watermark: Some(log.high_watermark()),
        ..state(false)
    };
    let opened =
        recover_partition(Arc::new(memory), &directory, log.topic_partition().clone(), log.config(), &state);
    Ok(opened.map_err(|error| unreadable(format!("a copy of the segments: {error}")))?.0)
}

fn aborted(log: &Log) -> Result<Vec<AbortedTransaction>, Violation> {
    let mut aborted = Vec::new();
    for segment in log.view().segments() {
        aborted.extend(segment.aborted_transactions().map_err(unreadable)?);
    }
    Ok(aborted)
}
