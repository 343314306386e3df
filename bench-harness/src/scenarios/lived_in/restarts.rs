//! Fills a store, and times its restarts after kills and clean shutdowns.
//!
//! A `History` defines the store's transactions, and a `Life` is one process that opens the store. The processes form a
//! chain: the way in which each ends decides which kind of restart the next one measures.
//!
//! A *cold* restart begins with the store's files evicted from the page cache. Each `b.size` picks a value for a smoke,
//! a default or a full run. Setting `b.invalid` to a reason excludes the next sample that is recorded.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

use super::history::{History, HistoryShape};
use super::life::{Ending, Fill, Life, Restart, Task};
use crate::scenarios::nodes::finish_writeback;
use crate::scenarios::table_logs::scramble;
use crate::storage_reads::StorageReads;
use crate::suite::{Bench, Cache, Outcome, Unit, count, quantity, timed};
use crate::{data, logs, page_cache};

pub(super) const CLEAN: &str = "clean restart";
pub(super) const KILLED: &str = "restart after a kill";
/// Ends the names of the cases that count a cold restart's reads.
pub(super) const UNTIL_COMMIT: &str = "until the first commit";
const COMPACTED: &str = "restart after a compaction and a kill";

/// A closed store, and the answers that a server must give on a copy of it.
pub(super) struct FilledStore {
    pub(super) history: History,
    pub(super) dir: TempDir,
    pub(super) ids: u64,
    /// The committed offset of the first consumer group in partition 0.
    pub(super) position: i64,
}

/// Fills a store, and times the chain of restarts that `endings` defines.
pub(super) fn measure(b: &mut Bench, history: History) -> Outcome<FilledStore> {
    let dir = b.temp_dir()?;
    let life = |task| Life { dir: dir.path().to_owned(), history, task };
    let (fill, seconds) = timed(|| life(Task::Fill).spawn::<Fill>(b));
    let fill = fill?;
    record_fill(b, history, &fill, seconds);

    // Each process measures the restart after the previous one's ending.
    let mut kind = KILLED;
    let mut cache = Cache::Warm;
    let mut acknowledged = fill.acknowledged;
    let mut slowest = 0_f64;
    let mut last = None;
    for ((ending, next_cache), number) in endings(b).into_iter().zip(1_u64..) {
        let invalid = prepare_cache(b, dir.path(), cache)?;
        let first = first_transaction(number);
        let task = Task::Restart { acknowledged: Box::new(acknowledged), first, ending };
        let restart: Restart = life(task).spawn(b)?;

        if cache == Cache::Warm && invalid.is_none() {
            slowest = slowest.max(restart.seconds);
        }
        match cache {
            Cache::Warm => record_restart(b, history, kind, &restart, invalid),
            Cache::Cold => {
                record_cold(b, &format!("{history}, cold {kind}"), restart.seconds, restart.reads, invalid)
            }
        }

        cache = next_cache;
        kind = match ending {
            Ending::Close => CLEAN,
            Ending::Kill(_) => KILLED,
            Ending::KillAfterCompaction => COMPACTED,
        };
        acknowledged = restart.acknowledged.clone();
        last = Some(restart);
    }
    b.invalid = (slowest == 0.0).then(|| "no restart had a warm page cache".to_owned());
    b.record(format!("{history}, slowest restart"), Unit::Seconds, slowest);

    let Restart { ids, position, .. } = last.expect("the last process closes the store");
    let segments = logs::files(dir.path(), "log")?;
    let bytes: u64 = segments.iter().flat_map(std::fs::metadata).map(|file| file.len()).sum();
    b.note(format!(
        "After its restarts, the {history} store has {} ids and {} of segments.",
        count(ids as f64),
        quantity(bytes as f64, Unit::Bytes)
    ));
    Ok(FilledStore { history, dir, ids, position })
}

/// Returns the number of a restarted process's first transaction. Each process has a range of numbers of its own,
/// because a killed process may have begun any transaction in its range.
fn first_transaction(process_number: u64) -> u64 {
    process_number << 32
}

/// Measures a store with a tenth of the transactions, to show how a restart grows with the store. It is the baseline
/// for two figures of `history`: the bytes that a cold, clean restart reads, and the time of a restart after a kill.
pub(super) fn measure_tenth(b: &mut Bench, history: History) -> Outcome {
    let dir = b.temp_dir()?;
    let tenth = History { transactions: history.transactions / 10, ..history };
    let life = |task| Life { dir: dir.path().to_owned(), history: tenth, task };
    let mut acknowledged = life(Task::Fill).spawn::<Fill>(b)?.acknowledged;
    let mut number = 0_u64;
    let mut restart = |b: &Bench, ending| -> Outcome<Restart> {
        number += 1;
        let first = first_transaction(number);
        let task = Task::Restart { acknowledged: Box::new(acknowledged.clone()), first, ending };
        let restarted: Restart = life(task).spawn(b)?;
        acknowledged = restarted.acknowledged.clone();
        Ok(restarted)
    };

    // The fill has ended with a kill. Close the store once, so that the next restart is a clean one.
    restart(b, Ending::Close)?;
    let case = format!("{history} with a tenth of the ids, cold {CLEAN}");
    for _ in b.rounds() {
        let invalid = prepare_cache(b, dir.path(), Cache::Cold)?;
        let restarted = restart(b, Ending::Close)?;
        record_cold(b, &case, restarted.seconds, restarted.reads, invalid);
    }
    b.cost(format!("{history}, cold {CLEAN}, read {UNTIL_COMMIT}"), format!("{case}, read {UNTIL_COMMIT}"))
        .required(2.0)
        .goal(1.0);

    // The writers add ids until each kill. The kills therefore come last and after short delays, so that the store
    // stays near a tenth of the size.
    let longest_ms = b.size(20, 1500, 1500);
    restart(b, Ending::Kill(Duration::from_millis(longest_ms)))?;
    let case = format!("{history} with a tenth of the ids, {KILLED}");
    for round in b.rounds() {
        let invalid = prepare_cache(b, dir.path(), Cache::Warm)?;
        let seconds = restart(b, Ending::Kill(random_delay(round, longest_ms)))?.seconds;
        b.invalid = invalid;
        b.record(&case, Unit::Seconds, seconds);
    }
    b.cost(format!("{history}, {KILLED}"), case).required(3.0).goal(1.0);
    Ok(())
}

/// How each process ends, and the page cache that the next one finds. The forced compactions come late, so that the
/// other restarts find the logs as the cleaner keeps them.
fn endings(b: &Bench) -> Vec<(Ending, Cache)> {
    // The kills must find checkpoints of every age. At the default size, the longest delay spans the interval between
    // recovery checkpoints. At the full size, it spans the interval of every kind of checkpoint.
    let longest_ms = b.size(20, 1500, 6000);
    let kill = |round| Ending::Kill(random_delay(round, longest_ms));
    let mut endings = Vec::new();
    endings.extend(b.rounds_or(b.size(1, 6, 20)).map(|round| (kill(round), Cache::Warm)));
    endings.extend(b.rounds().map(|round| (kill(round), Cache::Cold)));
    endings.extend(b.rounds().map(|_| (Ending::Close, Cache::Warm)));
    endings.extend(b.rounds().map(|_| (Ending::Close, Cache::Cold)));
    endings.extend(b.rounds().map(|_| (Ending::KillAfterCompaction, Cache::Warm)));
    endings.push((Ending::Close, Cache::Warm));
    endings
}

/// Returns a delay below `longest_ms` that varies with the round, and is the same in every run.
pub(super) fn random_delay(round: u32, longest_ms: u64) -> Duration {
    Duration::from_millis(scramble(round.into()) % longest_ms)
}

/// Waits for the writeback of earlier work, and then caches or evicts only the files below `dir`. Returns the reason if
/// the page cache did not reach that state.
pub(super) fn prepare_cache(b: &Bench, dir: &Path, cache: Cache) -> Outcome<Option<String>> {
    finish_writeback(b)?;
    let mut files = data::files_below(dir)?;
    if cache == Cache::Warm {
        // Skip sparse files. A kill leaves gigabytes of padding in the index files, which no restart reads.
        let is_fully_allocated = |metadata: std::fs::Metadata| metadata.blocks() * 512 >= metadata.len();
        files.retain(|file| file.metadata().is_ok_and(is_fully_allocated));
    }
    Ok(page_cache::bring_and_check(&files, cache)?.err())
}

/// Returns the name and the number of the items that dominate a store's size: ids for Flink, and offsets for Streams.
pub(super) fn dominant_items(history: History, ids: u64) -> (&'static str, f64) {
    match history.shape {
        HistoryShape::Flink => ("id", ids as f64),
        HistoryShape::Streams => ("offset", history.offsets() as f64),
    }
}

/// Records the figures of the fill, which took `seconds`.
fn record_fill(b: &mut Bench, history: History, fill: &Fill, seconds: f64) {
    let (item, items) = dominant_items(history, history.transactions);
    b.record(format!("{history}, {item}s"), Unit::Count, items);
    b.record(format!("{history}, fill"), Unit::Seconds, seconds);
    b.record(format!("{history}, fill, longest commit"), Unit::Seconds, fill.acknowledged.longest_seconds);
    b.record(format!("{history}, fill, heap per {item}"), Unit::Bytes, fill.heap_bytes / items);
    if let Some(bytes) = fill.written_bytes {
        b.record(format!("{history}, fill, written per {item}"), Unit::Bytes, bytes / items);
    }
}

fn record_restart(b: &mut Bench, history: History, kind: &str, restart: &Restart, invalid: Option<String>) {
    let (item, items) = dominant_items(history, restart.ids);
    b.record(format!("{history}, heap per {item}"), Unit::Bytes, restart.heap_bytes / items);

    let case = format!("{history}, {kind}");
    let totals = [(case.clone(), restart.seconds), (format!("{case}, open"), restart.open_seconds)];
    let phases = restart.phases.iter().map(|(phase, seconds)| (format!("{case}, open, {phase}"), *seconds));
    for (case, seconds) in totals.into_iter().chain(phases) {
        b.invalid.clone_from(&invalid);
        b.record(case, Unit::Seconds, seconds);
    }
}

/// Records a cold restart's time and its reads. Unlike the time, the reads also hold for other disks.
pub(super) fn record_cold(
    b: &mut Bench,
    case: &str,
    seconds: f64,
    reads: Option<StorageReads>,
    invalid: Option<String>,
) {
    if let Some(reads) = reads {
        reads.record(b, case, UNTIL_COMMIT, &invalid);
    }
    b.invalid = invalid;
    b.record(case, Unit::Seconds, seconds);
}
