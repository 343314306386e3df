//! Compaction throughput, compared with copying the same files.
//!
//! | row | log |
//! |---|---|
//! | all live | one record per id |
//! | 95 % dead | 20 records per id |
//! | 95 % dead, by known positions | the same, using a loaded map; each segment is checked before it is replaced |
//! | load during compaction | one thread loads an all-live log while another compacts; the baseline is the load alone |
//!
//! The copy maps each file and writes it with `pwrite` in 1 MiB pieces. Compaction syncs its output before the swap,
//! so a synced copy is measured too. `--data /dev/shm` takes the disk out of the comparison.

use std::fs::{self, File};
use std::num::NonZero;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use redrive::batch::CoordinatorBatches;
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange, CleaningReport};
use redrive::io::{FileSystem, Storage};
use redrive::log::Log;
use redrive::transaction_log::{TransactionMetadata, TransactionState, ValueVersion, encode_key};
use redrive::types::{Offset, ProducerId};

use crate::error::BenchError;
use crate::facts::Facts;
use crate::store::{self, NOW_MS, Row, StoreResult, spread};

/// Versions of each key where 95 % are dead.
const VERSIONS: usize = 20;
const PIECE: usize = 1 << 20;
/// Directory names of the logs compacted by key and by known position.
const LOG: &str = "log-0";
const STATE_LOG: &str = "__transaction_state-0";
/// Bytes of a transactional id.
const ID_BYTES: usize = 36;
/// Records that are appended at once.
const APPENDED: usize = 4096;

/// The size of a run.
#[derive(Clone, Copy, Debug)]
pub struct CleanSize {
    /// Rounds.
    pub repeats: NonZero<u32>,
    /// Bytes of each log.
    pub log_bytes: u64,
}

/// Runs the benchmark in a temporary directory under `dir`.
///
/// # Errors
/// [`BenchError`] if the directory is not writable.
///
/// # Panics
/// If a log cannot be cleaned.
pub fn run(dir: &Path, size: &CleanSize) -> Result<StoreResult, BenchError> {
    let folder = tempfile::tempdir_in(dir).map_err(BenchError::io("create a directory in", dir))?;
    let place = folder.path();
    let cleanings =
        [(LOG, 1, "all live"), (LOG, VERSIONS, "95 % dead"), (STATE_LOG, VERSIONS, "95 % dead, known")];
    let mut rows = Vec::new();
    for (_, _, name) in cleanings {
        rows.push(Row::new(format!("compaction, {name}, per MiB"), "copy throughput"));
        rows.push(Row::new(format!("compaction, {name}, per MiB"), "synced copy throughput"));
    }
    let mut beside = Row::new("load during compaction, per MiB", "the load alone");
    for _ in 0..size.repeats.get() {
        for (number, (name, versions, _)) in cleanings.into_iter().enumerate() {
            let directory = place.join(name);
            write(place, name, size.log_bytes, versions);
            let copies = copy(&directory, place)?;
            let (seconds, mib) = if name == LOG { clean(place, name, versions) } else { clean_known(place) };
            for (row, copy) in rows[2 * number..].iter_mut().zip(copies) {
                row.nanos.push(seconds * 1e9 / mib);
                row.limit_nanos.push(copy * 1e9 / mib);
            }
            remove(&directory)?;
        }
        load_beside_cleaning(place, size.log_bytes, &mut beside)?;
    }
    rows.push(beside);
    Ok(StoreResult { facts: Facts::here(dir), rows })
}

fn remove(directory: &Path) -> Result<(), BenchError> {
    fs::remove_dir_all(directory).map_err(BenchError::io("remove", directory))
}

/// A log of single records as a coordinator writes them.
fn write(place: &Path, name: &str, bytes: u64, versions: usize) {
    let log = store::open(place, name, true);
    let metadata = TransactionMetadata {
        producer_id: ProducerId(4000),
        producer_epoch: 7,
        transaction_timeout_ms: 60_000,
        state: TransactionState::CompleteCommit,
        partitions: Some(Vec::new()),
        last_update_timestamp_ms: NOW_MS,
        start_timestamp_ms: NOW_MS,
        previous_producer_id: ProducerId(4000),
        next_producer_id: ProducerId(-1),
        next_producer_epoch: -1,
        client_transaction_version: 2,
        unknown_tagged_fields: Vec::new(),
    };
    let (mut key, mut value) = (Vec::new(), Vec::new());
    metadata.encode(ValueVersion::V1, &mut value).expect("a value");
    let record_bytes = (ID_BYTES + value.len() + 75) as u64;
    let ids = (bytes / record_bytes / versions as u64).max(1);
    let mut batches = CoordinatorBatches::new(Offset(0), 0);
    let mut number = 0_u64;
    while log.size() < bytes {
        batches.restart(log.log_end_offset(), 0);
        for _ in 0..APPENDED {
            // Pick ids at random, so that live records are spread over the log.
            let any = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
            let any = (any ^ any >> 31).wrapping_mul(0xD6E8_FEB8_6659_FD93) >> 20;
            let id = if versions == 1 { number } else { any % ids };
            key.clear();
            encode_key(format!("{id:0ID_BYTES$}").as_bytes(), &mut key).expect("an id");
            batches.push(NOW_MS, &key, Some(&value)).expect("a record");
            number += 1;
        }
        log.append_as_follower(batches.bytes(), 0, NOW_MS).expect("an append");
    }
    log.roll(NOW_MS).expect("a roll");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log.close().expect("closed");
}

/// Returns the seconds for a copy, without and with a sync.
fn copy(log: &Path, place: &Path) -> Result<[f64; 2], BenchError> {
    let (mut files, started) = (Vec::new(), Instant::now());
    for source in segments(log)? {
        let bytes =
            FileSystem.open(&source).and_then(|file| file.map()).map_err(BenchError::io("map", &source))?;
        let path = place.join("copy").with_extension(files.len().to_string());
        let file = File::create_new(&path).map_err(BenchError::io("create", &path))?;
        for (number, piece) in bytes.chunks(PIECE).enumerate() {
            file.write_all_at(piece, (number * PIECE) as u64).map_err(BenchError::io("write to", &path))?;
        }
        files.push((file, path));
    }
    let written = started.elapsed().as_secs_f64();
    for (file, path) in &files {
        file.sync_data().map_err(BenchError::io("sync", path))?;
    }
    let synced = started.elapsed().as_secs_f64();
    for (_, path) in &files {
        fs::remove_file(path).map_err(BenchError::io("remove", path))?;
    }
    Ok([written, synced])
}

fn segments(log: &Path) -> Result<Vec<PathBuf>, BenchError> {
    let entries = fs::read_dir(log).map_err(BenchError::io("list", log))?;
    let paths = entries.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| path.extension().is_some_and(|ending| ending == "log")).collect())
}

/// Opens a log and its cleaner.
fn open(place: &Path, name: &str) -> (Log, Cleaner) {
    let log = store::open(place, name, true);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let config = CleanerConfig { dedupe_buffer_bytes: 1 << 30, ..CleanerConfig::default() };
    (log, Cleaner::new(&config).expect("a cleaner"))
}

/// Seconds, and MiB that were cleaned.
fn clean(place: &Path, name: &str, versions: usize) -> (f64, f64) {
    let (log, mut cleaner) = open(place, name);
    let end = *log.segment_base_offsets().last().expect("a segment");
    let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: end };
    let started = Instant::now();
    let report = cleaner.clean(&log, range, NOW_MS, &|_| ControlFlow::Continue(())).expect("a cleaning");
    let seconds = started.elapsed().as_secs_f64();
    assert_eq!(report.end_offset, end);
    (seconds, mib(&report, versions))
}

/// The same with a map that was loaded before.
fn clean_known(place: &Path) -> (f64, f64) {
    let loaded = redrive::replay(place).expect("a log directory").run().expect("a load");
    let (log, mut cleaner) = open(place, STATE_LOG);
    let end = *log.segment_base_offsets().last().expect("a segment");
    let started = Instant::now();
    let live = loaded.partitions[0].live_positions().expect("a map that knows them");
    let report = cleaner
        .clean_known(&log, end, &live, NOW_MS, &|_| ControlFlow::Continue(()), &mut |_| {})
        .expect("a cleaning");
    (started.elapsed().as_secs_f64(), mib(&report, VERSIONS))
}

fn mib(report: &CleaningReport, versions: usize) -> f64 {
    assert!(versions == 1 || report.bytes_after * 10 < report.bytes_before, "{report:?}");
    report.bytes_before as f64 / f64::from(1 << 20)
}

fn load_beside_cleaning(place: &Path, bytes: u64, row: &mut Row) -> Result<(), BenchError> {
    write(place, STATE_LOG, bytes, 1);
    let replay = redrive::replay(place).expect("a log directory").threads(NonZero::<usize>::MIN);
    let load = || {
        let started = Instant::now();
        let loaded = replay.run().expect("a load");
        assert!(loaded.is_complete());
        started.elapsed().as_secs_f64() * 1e9 / (bytes >> 20).max(1) as f64
    };
    // Other files, so that only the machine is shared.
    let dirty = [LOG, "log-1", "log-2", "log-3"];
    for name in dirty {
        write(place, name, bytes, VERSIONS);
    }
    load();
    let (alone, is_over) = ([load(), load(), load()], AtomicBool::new(false));
    let beside = std::thread::scope(|scope| {
        scope.spawn(|| {
            for name in dirty {
                clean(place, name, VERSIONS);
            }
            is_over.store(true, Ordering::Release);
        });
        let mut beside = vec![load()];
        loop {
            let time = load();
            if is_over.load(Ordering::Acquire) {
                return beside;
            }
            beside.push(time);
        }
    });
    let median = |times: &[f64]| spread(times.iter().copied())[1];
    row.nanos.push(median(&beside));
    row.limit_nanos.push(median(&alone));
    for name in dirty {
        remove(&place.join(name))?;
    }
    remove(&place.join(STATE_LOG))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_run_has_every_row() {
        let dir = tempfile::tempdir().expect("a folder");
        let size = CleanSize { repeats: NonZero::new(2).unwrap(), log_bytes: 8 << 20 };
        let result = run(dir.path(), &size).expect("a run");
        assert_eq!(result.rows.len(), 7);
        for row in &result.rows {
            let are_there = |nanos: &[f64]| nanos.len() == 2 && nanos.iter().all(|nanos| *nanos > 0.0);
            assert!(are_there(&row.nanos) && are_there(&row.limit_nanos), "{row:?}");
        }
        assert_eq!(fs::read_dir(dir.path()).expect("a folder").count(), 0);
    }
}
