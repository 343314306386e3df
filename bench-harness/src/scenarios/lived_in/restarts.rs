//! Fills a store, and restarts it after kills and clean shutdowns. Each restart checks the acknowledged commits, and
//! gives a sample of the heap.
//!
//! A `History` defines the store's transactions, and a `Life` is one process that opens the store. Each `b.size` picks a
//! value for a smoke, a default or a full run.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

use super::history::{History, HistoryShape};
use super::life::{Ending, Fill, Life, Restart, Task};
use crate::scenarios::nodes::finish_writeback;
use crate::scenarios::table_logs::scramble;
use crate::suite::{Bench, Cache, Outcome, Unit, count, quantity, timed};
use crate::{data, logs, page_cache};

/// A closed store, and the answers that a server must give on a copy of it.
pub(super) struct FilledStore {
    pub(super) history: History,
    pub(super) dir: TempDir,
    pub(super) ids: u64,
    /// The committed offset of the first consumer group in partition 0.
    pub(super) position: i64,
}

/// Fills a store, and records its heap after each restart in the chain that `endings` defines.
pub(super) fn measure(b: &mut Bench, history: History) -> Outcome<FilledStore> {
    let dir = b.temp_dir()?;
    let life = |task| Life { dir: dir.path().to_owned(), history, task };
    let (fill, seconds) = timed(|| life(Task::Fill).spawn::<Fill>(b));
    let fill = fill?;
    record_fill(b, history, &fill, seconds);

    let mut acknowledged = fill.acknowledged;
    let mut last = None;
    for (ending, number) in endings(b).into_iter().zip(1_u64..) {
        // A cold open reads its files by another route.
        prepare_cache(b, dir.path(), if number % 2 == 0 { Cache::Cold } else { Cache::Warm })?;
        let first = first_transaction(number);
        let task = Task::Restart { acknowledged: Box::new(acknowledged), first, ending };
        let restart: Restart = life(task).spawn(b)?;

        let (item, items) = dominant_items(history, restart.ids);
        b.record(format!("{history}, heap per {item}"), Unit::Bytes, restart.heap_bytes / items);
        acknowledged = restart.acknowledged.clone();
        last = Some(restart);
    }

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

/// How each process ends. The forced compactions come late, so that the other restarts find the logs as the cleaner
/// keeps them.
fn endings(b: &Bench) -> Vec<Ending> {
    // The kills must find checkpoints of every age. At the default size, the longest delay spans the interval between
    // recovery checkpoints. At the full size, it spans the interval of every kind of checkpoint.
    let longest_ms = b.size(20, 1500, 6000);
    let kill = |round| Ending::Kill(random_delay(round, longest_ms));
    let mut endings = Vec::new();
    endings.extend(b.rounds_or(b.size(2, 9, 26)).map(kill));
    endings.extend(b.rounds().map(|_| Ending::Close));
    endings.extend(b.rounds().map(|_| Ending::KillAfterCompaction));
    endings.push(Ending::Close);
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
