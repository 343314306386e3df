//! Compaction throughput, compared with copying the same files.
//!
//! The copy maps each file and writes it with `pwrite` in 1 MiB pieces.
//!
//! A pass *by key* reads the log to find the latest record of each key. An *index-driven* pass skips that step, because
//! a replay of the log has already found the positions of the live records.
//!
//! The passes of this file run on the calling thread. [`background`] measures a pass beside appends, [`commits`] a
//! store's commits during a pass, and [`passes`] compares passes with Kafka's.

mod background;
mod commits;
mod passes;

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange, CleaningReport};
use redrive::internals::CoordinatorBatches;
use redrive::io::{FileSystem, Storage};
use redrive::log::Log;
use redrive::transaction_log::{TransactionMetadata, TransactionState, ValueVersion, encode_key};
use redrive::types::{Offset, ProducerId};

use crate::logs::{self, NOW_MS, ONE_THREAD, OpenLog};
use crate::statistics::median;
use crate::suite::{Bench, Benchmark, Outcome, Unit, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "compaction",
    "Compaction",
    "Log bytes compacted per second, against a plain copy of the same files. An index-driven pass takes the live \
     positions from a loaded map. It compacts `__transaction_state`, \
     whose new segments are checked against the old; the other rates are for an ordinary topic. The cases that have a \
     floor are in CPU time per pass, under --data.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 3], [3, 4]);

/// Records per key in the logs in which 95% of the records are superseded.
pub(crate) const VERSIONS: usize = 20;
/// The bytes of each write of the copy.
const PIECE: usize = 1 << 20;
/// The directory name of a partition of an ordinary topic.
pub(crate) const LOG: &str = "log-0";
const STATE_LOG: &str = "__transaction_state-0";
/// Bytes of a transactional id.
const ID_BYTES: usize = 36;
/// Records that are appended at once.
const APPENDED: usize = 4096;

/// A log to write and then compact.
#[derive(Clone, Copy)]
struct DirtyLog<'a> {
    name: &'a str,
    bytes: u64,
    /// The approximate number of records per key.
    versions: usize,
}

fn run(b: &mut Bench) -> Outcome {
    let mib = b.size(1, 64, 256);
    let memory = b.memory_dir((7 * mib) << 20);
    let medium = if memory.is_some() { "in memory (tmpfs)" } else { "on disk, since /dev/shm is too small" };
    b.note(format!("Each log that is compared with a copy has {mib} MiB and is {medium}."));
    let dir = memory.clone().unwrap_or_else(|| b.options.scratch.clone());
    let is_disk = memory.is_none();
    measure(b, &dir, mib << 20, is_disk)?;
    background::measure(b)?;
    commits::measure(b)?;
    passes::measure(b)
}

/// Measures logs of `bytes` each, in directories below `parent`. Compaction syncs its output, so on a disk it is also
/// compared with a synced copy.
fn measure(b: &mut Bench, parent: &Path, bytes: u64, is_disk: bool) -> Outcome {
    for _ in b.rounds_within(0) {
        for (case, name, versions) in [
            ("all live", LOG, 1),
            ("95% superseded", LOG, VERSIONS),
            ("95% superseded, index-driven", STATE_LOG, VERSIONS),
        ] {
            let pass =
                |dir: &Path| if name == LOG { clean(dir, name, versions) } else { clean_index_driven(dir) };
            against_copy(b, case, parent, DirtyLog { name, bytes, versions }, is_disk, pass)?;
        }
        let rates = load_during_compaction(tempfile::tempdir_in(parent)?.path(), bytes)
            .map(|seconds| bytes as f64 / seconds);
        b.pair(["replay during compaction", "replay alone"], Unit::BytesPerSecond, rates);
    }
    b.speedup("all live", "copy, all live").required(0.45).goal(0.8);
    Ok(())
}

/// Writes a log, and records one round of a pass over it and of its copy. `pass` gets the log directory, and returns
/// its seconds and the bytes that the log had before.
fn against_copy(
    b: &mut Bench,
    case: &str,
    parent: &Path,
    log: DirtyLog<'_>,
    is_disk: bool,
    pass: impl FnOnce(&Path) -> (f64, f64),
) -> Outcome {
    let dir = tempfile::tempdir_in(parent)?;
    let dir = dir.path();
    write(dir, log.name, log.bytes, log.versions);

    // The pass rewrites the log, so the two cannot alternate: the copy always runs first.
    // Copy twice and keep the second time. The first copy touches memory that a hypervisor may not have backed yet,
    // which is a cost that the compaction would not pay.
    copy(&dir.join(log.name), dir)?;
    let [copied, synced] = copy(&dir.join(log.name), dir)?;
    let (seconds, bytes) = pass(dir);

    let baseline = format!("copy, {case}");
    b.pair([case, &baseline], Unit::BytesPerSecond, [bytes / seconds, bytes / copied]);
    if is_disk {
        b.record(format!("synced {baseline}"), Unit::BytesPerSecond, bytes / synced);
        b.speedup(case, format!("synced {baseline}"));
    }
    Ok(())
}

/// Writes a log of single records, as a coordinator does, with about `versions` records for each id.
pub(crate) fn write(dir: &Path, name: &str, bytes: u64, versions: usize) {
    let log = logs::open_log(dir, name);
    fill(&log, bytes, versions);
    log.close().expect("closed");
}

/// Like [`write()`], for an empty log that stays open. Returns the number of ids that [`id_at`] chooses from.
fn fill(log: &Log, bytes: u64, versions: usize) -> u64 {
    let mut key = Vec::new();
    let value = completed_value();
    // The batch header and the framing of the key and the record take about 75 bytes.
    let record_bytes = (ID_BYTES + value.len() + 75) as u64;
    let ids = (bytes / record_bytes / versions as u64).max(1);

    let mut batches = CoordinatorBatches::new(Offset(0), 0);
    let mut number = 0_u64;
    while log.size() < bytes {
        batches.restart(log.log_end_offset(), 0);
        for _ in 0..APPENDED {
            let id = if versions == 1 { number } else { id_at(number, ids) };
            write_key(id, &mut key);
            batches.push(NOW_MS, &key, Some(&value)).expect("a record");
            number += 1;
        }
        log.append_as_follower(batches.bytes(), 0, NOW_MS).expect("an append");
    }

    // The cleaner leaves the active segment alone.
    log.roll(NOW_MS).expect("a roll");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    ids
}

/// Returns the id that the record at `offset` updates. It looks random, so that live records are spread over the log.
fn id_at(offset: u64, ids: u64) -> u64 {
    let mixed = offset.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let random = (mixed ^ mixed >> 31).wrapping_mul(0xD6E8_FEB8_6659_FD93) >> 20;
    random % ids
}

/// Replaces `key` by the record key of an id.
fn write_key(id: u64, key: &mut Vec<u8>) {
    key.clear();
    encode_key(format!("{id:0ID_BYTES$}").as_bytes(), key).expect("an id");
}

/// Returns the seconds for a copy, without and with a sync.
fn copy(log: &Path, dir: &Path) -> Outcome<[f64; 2]> {
    let mut files = Vec::new();
    let started = Instant::now();
    for source in logs::files(log, "log")? {
        let bytes = FileSystem.open(&source).and_then(|file| file.map())?;
        let path = dir.join("copy").with_extension(files.len().to_string());
        let file = File::create_new(&path)?;
        for (number, piece) in bytes.chunks(PIECE).enumerate() {
            file.write_all_at(piece, (number * PIECE) as u64)?;
        }
        files.push((file, path));
    }
    let written = started.elapsed().as_secs_f64();

    for (file, _) in &files {
        file.sync_data()?;
    }
    let synced = started.elapsed().as_secs_f64();

    for (_, path) in &files {
        fs::remove_file(path)?;
    }
    Ok([written, synced])
}

/// Opens a log and its cleaner.
pub(crate) fn open(dir: &Path, name: &str) -> (OpenLog, Cleaner) {
    let log = logs::open_log(dir, name);
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let config = CleanerConfig { dedupe_buffer_bytes: 1 << 30, ..CleanerConfig::default() };
    (log, Cleaner::new(&config).expect("a cleaner"))
}

/// Compacts a log by key. Returns the seconds, and the bytes of the log before.
fn clean(dir: &Path, name: &str, versions: usize) -> (f64, f64) {
    let (log, mut cleaner) = open(dir, name);
    pass(&log, &mut cleaner, versions)
}

/// Like `clean`, for a log that is already open.
pub(crate) fn pass(log: &Log, cleaner: &mut Cleaner, versions: usize) -> (f64, f64) {
    let end = *log.segment_base_offsets().last().expect("a segment");
    let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: end };
    let (report, seconds) =
        timed(|| cleaner.clean(log, range, NOW_MS, &|_| ControlFlow::Continue(())).expect("a pass"));
    assert_eq!(report.end_offset, end);
    (seconds, bytes_before(&report, versions))
}

/// Like [`clean`], but takes the live positions from a map that was loaded before.
fn clean_index_driven(dir: &Path) -> (f64, f64) {
    let loaded = redrive::replay(dir).expect("a log directory").run().expect("a load");
    let (log, mut cleaner) = open(dir, STATE_LOG);
    let end = *log.segment_base_offsets().last().expect("a segment");
    let started = Instant::now();
    let live = loaded.partitions[0].live_positions().expect("a map that knows them");
    let report = cleaner
        .clean_by_positions(&log, end, &live, NOW_MS, &|_| ControlFlow::Continue(()))
        .expect("a compaction pass");
    (started.elapsed().as_secs_f64(), bytes_before(&report, VERSIONS))
}

/// Returns the log's size before a pass. If the log had superseded records, checks that the pass removed most of it.
fn bytes_before(report: &CleaningReport, versions: usize) -> f64 {
    assert!(versions == 1 || report.bytes_after * 10 < report.bytes_before, "{report:?}");
    report.bytes_before as f64
}

/// Returns the seconds of a replay while other logs are compacted, and alone.
fn load_during_compaction(dir: &Path, bytes: u64) -> [f64; 2] {
    let replayed = dir.join("replayed");
    write(&replayed, STATE_LOG, bytes, 1);
    let replay = redrive::replay(&replayed).expect("a log directory").threads(ONE_THREAD);
    let load = || {
        let started = Instant::now();
        let loaded = replay.run().expect("a load");
        assert!(loaded.is_complete());
        started.elapsed().as_secs_f64()
    };

    // Compact other logs than the one being replayed, so that the two compete only for the machine.
    let dirty = [0, 1, 2, 3].map(|number| dir.join(format!("dirty{number}")));
    for root in &dirty {
        write(root, LOG, bytes, VERSIONS);
    }

    // The first load warms up, and is not counted.
    load();
    let alone = [load(), load(), load()];
    let is_over = AtomicBool::new(false);
    let during = std::thread::scope(|scope| {
        scope.spawn(|| {
            for root in &dirty {
                clean(root, LOG, VERSIONS);
            }
            is_over.store(true, Ordering::Release);
        });

        // The load during which the compaction ends is dropped, unless it is the only one.
        let mut times = vec![load()];
        loop {
            let time = load();
            if is_over.load(Ordering::Acquire) {
                return times;
            }
            times.push(time);
        }
    });
    [median(during), median(alone)]
}

/// The record value of a committed transaction.
pub(super) fn completed_value() -> Vec<u8> {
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
    let mut value = Vec::new();
    metadata.encode(ValueVersion::V1, &mut value).expect("a value");
    value
}
