//! Consumer reads and header scans, compared with memory latency and bandwidth.
//!
//! | row | baseline |
//! |---|---|
//! | header scan, 16 KiB batches | memory latency: one dependent load |
//! | header scan, 200-byte batches | read bandwidth |
//! | `read_committed`, 10 % aborted | `read_uncommitted` |
//! | rebuilding the last stable offset and open transactions without snapshots | read bandwidth |
//!
//! Logs are in the page cache. Scans and their baseline use mappings that are already faulted in. Opening a log maps
//! it again, so it is also compared with reading a new mapping.

use std::fs;
use std::hint::black_box;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Instant;

use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord};
use redrive::log::Log;
use redrive::producer_state::Isolation;
use redrive::segment::Frame;
use redrive::types::{Offset, ProducerId};

use crate::error::BenchError;
use crate::facts::Facts;
use crate::read;
use crate::store::{self, NOW_MS, Row, StoreResult};

/// Producers whose transactions are open at once.
const PRODUCERS: usize = 20;
/// Batches of a transaction.
const TRANSACTION_BATCHES: usize = 10;
/// Bytes that are appended at once.
const APPEND_BYTES: usize = 1 << 20;
/// Size of the pointer-chasing buffer, larger than any CPU cache.
const CHASE_BYTES: usize = 1 << 30;
const CHASES: usize = 4_000_000;

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct CommittedSize {
    /// Rounds.
    pub repeats: NonZero<u32>,
    /// Bytes of each log.
    pub log_bytes: u64,
    /// Size of the pointer-chasing buffer, in bytes.
    pub chase_bytes: usize,
}

impl CommittedSize {
    /// Sets the rounds and log size, with the default pointer-chasing buffer.
    pub fn new(repeats: NonZero<u32>, log_bytes: u64) -> Self {
        Self { repeats, log_bytes, chase_bytes: CHASE_BYTES }
    }
}

/// Runs the benchmark in a temporary directory under `dir`.
///
/// # Errors
/// [`BenchError`] if the directory is not writable.
///
/// # Panics
/// If an append fails or a read returns a wrong result.
pub fn run(dir: &Path, size: &CommittedSize) -> Result<StoreResult, BenchError> {
    let folder = tempfile::tempdir_in(dir).map_err(BenchError::io("create a directory in", dir))?;
    let mut rows = [
        Row::new("header scan, 16 KiB batches, per batch", "memory latency"),
        Row::new("header scan, 200 B batches, per batch", "read bandwidth"),
        Row::new("read_committed, 10 % aborted, per record", "read_uncommitted"),
        Row::new("open without snapshots, 16 KiB, per batch", "read bandwidth"),
        Row::new("open without snapshots, 200 B, per batch", "read bandwidth"),
        Row::new("open without snapshots, 16 KiB, per batch", "read bandwidth, new mapping"),
        Row::new("open without snapshots, 200 B, per batch", "read bandwidth, new mapping"),
    ];
    let logs = [(16 << 10, "large-0"), (200, "small-0")];
    for (bytes, name) in logs {
        write(folder.path(), name, bytes, size.log_bytes)?;
    }
    let chain = Chain::new(size.chase_bytes);
    for _ in 0..size.repeats.get() {
        for (number, (_, name)) in logs.into_iter().enumerate() {
            let place = folder.path().join(name);
            remove_snapshots(&place)?;
            let started = Instant::now();
            let log = store::open(folder.path(), name, true);
            let opened = started.elapsed();
            assert!(
                log.last_stable_offset() <= log.log_end_offset() && !log.ongoing_transactions().is_empty()
            );

            let (batches, hop) =
                (0..3).map(|_| hop(&log)).min_by(|a, b| a.1.total_cmp(&b.1)).unwrap_or_default();
            let segments: Vec<PathBuf> = segments(&place)?;
            let read = read::warm(&segments, NonZero::<usize>::MIN)?;
            let [first, touched] = [read.first, read.best].map(|time| time.as_nanos() as f64 / batches);
            let (row, limit) =
                if number == 0 { (&mut rows[0], chain.chase()) } else { (&mut rows[1], touched) };
            row.nanos.push(hop);
            row.limit_nanos.push(limit);
            for (row, limit) in [(3 + number, touched), (5 + number, first)] {
                rows[row].nanos.push(opened.as_nanos() as f64 / batches);
                rows[row].limit_nanos.push(limit);
            }
            if number == 1 {
                log.update_high_watermark(log.log_end_offset()).expect("an offset");
                let [committed, uncommitted] = [Isolation::ReadCommitted, Isolation::ReadUncommitted]
                    .map(|isolation| consume(&log, isolation, log.last_stable_offset()));
                rows[2].nanos.push(committed);
                rows[2].limit_nanos.push(uncommitted);
            }
            log.close().expect("closed");
        }
    }
    Ok(StoreResult { facts: Facts::here(dir), rows: rows.to_vec() })
}

/// A log of transactions of several producers that take turns, a tenth of them aborted, the last ones open.
fn write(place: &Path, name: &str, batch_bytes: usize, log_bytes: u64) -> Result<(), BenchError> {
    let log = store::open(place, name, true);
    let value: Vec<u8> = (0..batch_bytes - 75).map(|i| (i * 31 % 251) as u8).collect();
    let mut data: Vec<Vec<u8>> = (0..PRODUCERS).map(|producer| batch(producer, Some(&value), true)).collect();
    let mut markers: Vec<Vec<u8>> =
        (0..2 * PRODUCERS).map(|number| batch(number / 2, None, number % 2 == 0)).collect();
    let (mut next, mut steps, mut bytes) = (0_i64, 0_usize, Vec::with_capacity(2 * APPEND_BYTES));
    while log.size() < log_bytes {
        bytes.clear();
        while bytes.len() < APPEND_BYTES {
            let (producer, turn) = (steps % PRODUCERS, steps / PRODUCERS);
            // Each ends when it is its turn, one after the other.
            let is_marker = (turn + producer) % (TRANSACTION_BATCHES + 1) == TRANSACTION_BATCHES;
            let is_committed = !steps.is_multiple_of(10);
            let batch = match is_marker {
                true => &mut markers[2 * producer + usize::from(!is_committed)],
                false => &mut data[producer],
            };
            batch[..8].copy_from_slice(&next.to_be_bytes());
            bytes.extend_from_slice(batch);
            (next, steps) = (next + 1, steps + 1);
        }
        log.append_as_follower(&bytes, 0, NOW_MS).expect("an append");
    }
    log.close().expect("closed");
    Ok(())
}

/// A batch of one record, or a marker; offsets are stamped into it.
fn batch(producer: usize, value: Option<&[u8]>, committed: bool) -> Vec<u8> {
    let mut builder = BatchBuilder::new(Offset(0));
    builder.producer(ProducerId(producer as i64), 0, if value.is_some() { 0 } else { -1 }).transactional();
    match value {
        Some(_) => builder.push(&NewRecord { timestamp: NOW_MS, key: Some(b"k"), value, headers: &[] }),
        None => {
            builder.control().push_marker(NOW_MS, EndTransactionMarker { committed, coordinator_epoch: 0 })
        }
    }
    .expect("a record")
    .leader_epoch(0);
    builder.build().expect("a batch")
}

fn segments(place: &Path) -> Result<Vec<PathBuf>, BenchError> {
    with_ending(place, "log")
}

fn remove_snapshots(place: &Path) -> Result<(), BenchError> {
    let remove = |path: &PathBuf| fs::remove_file(path).map_err(BenchError::io("remove", path));
    with_ending(place, "snapshot")?.iter().try_for_each(remove)
}

fn with_ending(place: &Path, ending: &str) -> Result<Vec<PathBuf>, BenchError> {
    let entries = fs::read_dir(place).map_err(BenchError::io("list", place))?;
    let paths = entries.filter_map(Result::ok).map(|entry| entry.path());
    let mut found: Vec<_> = paths.filter(|path| path.extension().is_some_and(|own| own == ending)).collect();
    found.sort();
    Ok(found)
}

/// How many batches, and nanoseconds for each.
fn hop(log: &Log) -> (f64, f64) {
    let held = log.snapshot();
    let (mut batches, mut sum) = (0_u64, 0);
    let started = Instant::now();
    for segment in held.segments() {
        let visited = segment.visit_from(segment.base_offset(), |found| {
            batches += 1;
            if let Frame::Batch(frame) = &found.frame {
                sum ^= frame.producer_id().0 ^ i64::from(frame.attributes());
            }
            Ok(ControlFlow::Continue(()))
        });
        visited.expect("a sound segment");
    }
    black_box(sum);
    (batches as f64, started.elapsed().as_nanos() as f64 / batches as f64)
}

/// Returns nanoseconds per record below an offset, counting filtered records too.
fn consume(log: &Log, isolation: Isolation, end: Offset) -> f64 {
    let mut records = log.records(Offset(0), isolation);
    let (mut sum, started) = (0, Instant::now());
    while let Some(record) = records.next().expect("a record") {
        if record.offset >= end {
            break;
        }
        sum += record.value.map_or(0, <[u8]>::len);
    }
    black_box(sum);
    started.elapsed().as_nanos() as f64 / end.0 as f64
}

/// Cache lines each of which names the next.
struct Chain(Vec<[u32; 16]>);

impl Chain {
    fn new(bytes: usize) -> Self {
        let count = bytes / 64;
        let mut order: Vec<u32> = (0..count as u32).collect();
        let mut random = 1_u64;
        // Sattolo's shuffle: one cycle through all.
        for last in (1..count).rev() {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            order.swap(last, (random >> 33) as usize % last);
        }
        Self(order.into_iter().map(|next| [next; 16]).collect())
    }

    /// Nanoseconds of each load.
    fn chase(&self) -> f64 {
        let (mut at, started) = (0_u32, Instant::now());
        for _ in 0..CHASES {
            at = self.0[at as usize][0];
        }
        black_box(at);
        started.elapsed().as_nanos() as f64 / CHASES as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_run_has_every_row() {
        let dir = tempfile::tempdir().expect("a folder");
        let size =
            CommittedSize { repeats: NonZero::new(2).unwrap(), log_bytes: 1 << 20, chase_bytes: 1 << 20 };
        let result = run(dir.path(), &size).expect("a run");
        assert_eq!(result.rows.len(), 7);
        for row in &result.rows {
            let are_there = |nanos: &[f64]| nanos.len() == 2 && nanos.iter().all(|nanos| *nanos > 0.0);
            assert!(are_there(&row.nanos) && are_there(&row.limit_nanos), "{row:?}");
        }
    }
}
