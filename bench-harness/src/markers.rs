//! The cost of encoding, validating, appending and syncing transaction markers.
//!
//! | row | baseline |
//! |---|---|
//! | encoding a marker with its checksum | the tests' reference encoder |
//! | appending 64 or 1,024 markers at once to each of several logs | encoding and one `pwrite` per marker |
//! | ending 1,000 transactions on 10 partitions each | `pwrite` and `fdatasync` of one marker |
//!
//! Each marker ends an open transaction, as in a broker. Opening the transaction is not timed.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::hint::black_box;
use std::num::NonZero;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use redrive::batch::{BatchBuilder, EndTransactionMarker, MarkerBatches, NewRecord, TransactionMarker};
use redrive::log::{Log, MarkerRequest};
use redrive::log_dir::{EndedTransaction, LedLog, MarkerError, end_transactions};
use redrive::sync::{Durability, GroupCommit, Syncer};
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::logs::BatchSpec;

use crate::error::BenchError;
use crate::facts::Facts;
use crate::store::{self, NOW_MS, Row, StoreResult};

/// Logs that take turns.
const LOGS: usize = 10;
/// Transactions that are outstanding at once.
const TRANSACTIONS: usize = 1000;
const SYNC_THREADS: NonZero<usize> = NonZero::new(8).unwrap();

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct MarkersSize {
    /// Rounds.
    pub repeats: NonZero<u32>,
    /// Approximate number of markers per row and round.
    pub markers: usize,
}

/// Runs the benchmark in a temporary directory under `dir`.
///
/// # Errors
/// [`BenchError`] if the directory is not writable.
///
/// # Panics
/// If a log rejects a valid marker.
pub fn run(dir: &Path, size: &MarkersSize) -> Result<StoreResult, BenchError> {
    let folder = tempfile::tempdir_in(dir).map_err(BenchError::io("create a directory in", dir))?;
    let each = "encoding and a pwrite each";
    let mut rows = [
        Row::new("encoding a marker", "the plain encoder"),
        Row::new("64 markers at once, per marker", each),
        Row::new("1,024 markers at once, per marker", each),
        Row::new("1,024 at once that end nothing, per marker", each),
        Row::new("1,000 transactions × 10 logs, durable, per marker", "sync latency"),
    ];
    for round in 0..size.repeats.get() {
        let place = folder.path().join(round.to_string());
        fs::create_dir(&place).map_err(BenchError::io("create", &place))?;
        let [encoded, plain] = encode(size.markers);
        let (written, synced) = one_by_one(&place, size.markers)?;
        let figures = [
            (encoded, plain),
            (at_once(&place, 64, size.markers, true), written),
            (at_once(&place, 1024, size.markers, true), written),
            (at_once(&place, 1024, size.markers, false), written),
            (durable(&place, size.markers), synced),
        ];
        for (row, (nanos, limit)) in rows.iter_mut().zip(figures) {
            row.nanos.push(nanos);
            row.limit_nanos.push(limit);
        }
        fs::remove_dir_all(&place).map_err(BenchError::io("remove", &place))?;
    }
    Ok(StoreResult { facts: Facts::here(dir), rows: rows.to_vec() })
}

pub(crate) fn marker(producer: usize) -> TransactionMarker {
    TransactionMarker {
        producer_id: ProducerId(producer as i64),
        producer_epoch: 0,
        end: EndTransactionMarker { committed: !producer.is_multiple_of(10), coordinator_epoch: 0 },
    }
}

/// Returns elapsed nanoseconds per operation.
fn nanos(started: Instant, count: usize) -> f64 {
    started.elapsed().as_nanos() as f64 / count as f64
}

/// The engine's encoder and the plain one.
fn encode(count: usize) -> [f64; 2] {
    let mut batches = MarkerBatches::new(Offset(0), 0);
    let started = Instant::now();
    for producer in 0..count {
        if producer.is_multiple_of(1024) {
            batches.restart(Offset(producer as i64), 0);
        }
        black_box(batches.push(&marker(producer), NOW_MS));
    }
    let own = nanos(started, count);
    let started = Instant::now();
    for producer in 0..count {
        let TransactionMarker { producer_id, producer_epoch, end } = marker(producer);
        let EndTransactionMarker { committed, coordinator_epoch } = end;
        let spec =
            BatchSpec::marker(producer as i64, producer_id.0, producer_epoch, committed, coordinator_epoch);
        black_box(spec.encode());
    }
    [own, nanos(started, count)]
}

/// Nanoseconds of a marker that is encoded and written by itself, and of one that is synced as well.
fn one_by_one(place: &Path, count: usize) -> Result<(f64, f64), BenchError> {
    let path = place.join("plain");
    let file = File::create_new(&path).map_err(BenchError::io("create", &path))?;
    let mut batches = MarkerBatches::new(Offset(0), 0);
    let mut write = |number: usize| {
        batches.restart(Offset(number as i64), 0);
        batches.push(&marker(number), NOW_MS);
        let bytes = batches.bytes();
        file.write_all_at(bytes, (number * bytes.len()) as u64).map_err(BenchError::io("write to", &path))
    };
    let started = Instant::now();
    (0..count).try_for_each(&mut write)?;
    let written = nanos(started, count);
    let syncs = (count / 1000).clamp(3, 300);
    let mut times = Vec::with_capacity(syncs);
    for number in count..count + syncs {
        let started = Instant::now();
        write(number)?;
        file.sync_data().map_err(BenchError::io("sync", &path))?;
        times.push(nanos(started, 1));
    }
    let [_, median, _] = store::spread(times.into_iter());
    Ok((written, median))
}

/// A batch of a transaction for each producer.
pub(crate) fn open_transactions(log: &Log, producers: std::ops::Range<usize>) {
    let mut bytes = Vec::new();
    let mut offset = log.log_end_offset();
    for producer in producers {
        let mut builder = BatchBuilder::new(offset);
        builder.producer(ProducerId(producer as i64), 0, 0).transactional().leader_epoch(0);
        let record = NewRecord { timestamp: NOW_MS, key: None, value: Some(b"value"), headers: &[] };
        builder.push(&record).expect("a record");
        bytes.extend(builder.build().expect("a batch"));
        offset = offset.next();
    }
    log.append_as_follower(&bytes, 0, NOW_MS).expect("an append");
}

/// So many markers at once, to several logs in turn.
fn at_once(place: &Path, group: usize, count: usize, ends: bool) -> f64 {
    let name = |number: usize| format!("group{group}{ends}{number}-0");
    let logs: Vec<Log> = (0..LOGS).map(|number| store::open(place, &name(number), true)).collect();
    let markers: Vec<_> = (0..group)
        .map(|producer| MarkerRequest { marker: marker(producer), transaction_version: 0 })
        .collect();
    let (mut written, mut taken) = (0, 0.0);
    while written < count {
        for log in &logs {
            if ends {
                open_transactions(log, 0..group);
            }
            let started = Instant::now();
            let appended = log.append_markers(&markers, 0, NOW_MS).expect("an append");
            taken += started.elapsed().as_nanos() as f64;
            assert!(appended.results.iter().all(Result::is_ok));
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
            written += group;
        }
    }
    taken / written as f64
}

/// Transactions on all logs, as many outstanding as there may be, each replaced when it has ended durably.
fn durable(place: &Path, count: usize) -> f64 {
    let syncer = Syncer::start(SYNC_THREADS).expect("threads");
    let partitions: Vec<_> =
        (0..LOGS).map(|number| TopicPartition::new(format!("durable{number}"), 0)).collect();
    let logs: Vec<Arc<Log>> = partitions
        .iter()
        .map(|partition| {
            let log = store::open(place, &partition.to_string(), true);
            open_transactions(&log, 0..TRANSACTIONS);
            log.set_durability(Durability::Group(GroupCommit::default()), Some(Arc::clone(&syncer)))
                .expect("a mode");
            Arc::new(log)
        })
        .collect();
    let lead = |partition: &TopicPartition| {
        let number = partitions.iter().position(|own| own == partition);
        let log = number.map(|number| Arc::clone(&logs[number]));
        log.map(|log| LedLog { log, leader_epoch: 0 }).ok_or(MarkerError::UnknownTopicOrPartition)
    };
    let ended = |producer: usize| EndedTransaction {
        marker: marker(producer % TRANSACTIONS),
        transaction_version: 0,
        partitions: partitions.clone(),
    };
    let transactions = (count / LOGS).max(2 * TRANSACTIONS);
    let (mut outstanding, mut begun, mut done) = (VecDeque::new(), 0, 0);
    let started = Instant::now();
    while done < transactions {
        let batch: Vec<_> = (begun..transactions.min(done + TRANSACTIONS)).map(ended).collect();
        begun += batch.len();
        let results = end_transactions(&batch, NOW_MS, lead, |_, _| {});
        outstanding.extend(results.into_iter().map(|result| result.ticket));
        outstanding.pop_front().expect("one is outstanding").wait().expect("durable");
        done += 1;
        while outstanding.front().is_some_and(|ticket| ticket.status().is_some()) {
            outstanding.pop_front();
            done += 1;
        }
    }
    nanos(started, transactions * LOGS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_run_has_every_row() {
        let dir = tempfile::tempdir().expect("a folder");
        let result = run(dir.path(), &MarkersSize { repeats: NonZero::new(2).unwrap(), markers: 2000 });
        let result = result.expect("a run");
        assert_eq!(result.rows.len(), 5);
        for row in &result.rows {
            let are_there = |nanos: &[f64]| nanos.len() == 2 && nanos.iter().all(|nanos| *nanos > 0.0);
            assert!(are_there(&row.nanos) && are_there(&row.limit_nanos), "{row:?}");
        }
    }
}
