//! Compares replay, appends and reads with the krabka-log crate. Its half of each measurement runs in a separate
//! executable, the *peer*, which is built from `bench-harness/krabka`.
//!
//! `b.size` picks a value for a smoke, default or full run.

#[path = "../../krabka/src/workload.rs"]
mod workload;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use redrive::log::ReadUpTo;
use redrive::types::Offset;

use crate::logs::{self, ONE_THREAD, OpenLog};
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, Writer, stdout_of};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "krabka",
    "Against krabka-log",
    "krabka-log 1.0.8 is another Rust implementation of Kafka's log format. Both sides use one thread and the page \
     cache, check CRCs on append and replay, and touch every cache line that they read. krabka-log has no loader, so \
     its replay feeds its borrowing decoder into a HashMap, without parsing values or counting the time to open logs.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 2], [2, 2]);

struct RedriveLog {
    log: OpenLog,
    /// The batch that is appended again and again.
    batch: Vec<u8>,
}

impl workload::Subject for RedriveLog {
    fn append(&mut self, offset: i64) {
        logs::append_at(&self.log, &mut self.batch, offset);
    }

    fn read(&self, offset: i64, bytes: u32) -> u64 {
        let at_least_one = true;
        workload::digest(
            &self.log.read(Offset(offset), bytes, ReadUpTo::LogEnd, at_least_one).expect("a read").bytes,
        )
    }
}

fn run(b: &mut Bench) -> Outcome {
    let peer = match peer(&b.options.cache) {
        Ok(peer) => peer,
        Err(reason) => {
            b.skip("krabka-log", reason);
            return Ok(());
        }
    };

    replay(b, &peer)?;
    b.note("For appends and reads, a round takes each side's best of three alternating runs.");
    for _ in b.rounds() {
        log(b, &peer, "200 B", logs::batch(200)?, b.size(1000, 50_000, 100_000))?;
        log(b, &peer, "16 KiB", logs::batch(16 << 10)?, b.size(100, 4_000, 8_000))?;
    }
    Ok(())
}

/// Returns the peer's executable. Only the `krabka` feature builds it.
fn peer(cache: &Path) -> Outcome<PathBuf> {
    let target = cache.join("krabka");
    if cfg!(feature = "krabka") {
        let mut cargo = Command::new("cargo");
        cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/krabka"));
        stdout_of(cargo.args(["build", "--quiet", "--release", "--locked", "--target-dir"]).arg(&target))?;
    }
    Ok(target
        .join("release/krabka-peer")
        .canonicalize()
        .map_err(|_| "add --features krabka to the cargo command")?)
}

/// Records a sample of redrive and one of the peer, in that order.
fn record(b: &mut Bench, case: &str, seconds: [f64; 2]) {
    b.pair([case, &format!("krabka-log, {case}")], Unit::Seconds, seconds).required(1.0).goal(3.0);
}

fn replay(b: &mut Bench, peer: &Path) -> Outcome {
    let partition_count = 50;
    let data = b.dataset(Writer::Distinct, b.size(1000, 1_000_000, 1_000_000), partition_count)?;
    b.note(&data);
    // krabka-log writes to the directories that it opens, so it gets a copy.
    let copy = b.temp_dir()?;
    data.copy_to(&copy)?;

    let loaded = redrive::replay(&data.root)?.run()?;
    let partitions: Vec<_> =
        loaded.partitions.iter().map(|one| copy.path().join(one.topic_partition.to_string())).collect();
    let offsets: Outcome<i64> =
        loaded.maps().flat_map(|map| map.iter()).map(|entry| Ok(entry?.offset().0)).sum();
    let expected = (data.ids, offsets?);

    for _ in b.rounds() {
        let own = b.replay(&data, ONE_THREAD, Cache::Warm)?.seconds;
        b.cache(&copy, Cache::Warm)?;
        let (other, answer) =
            serde_json::from_slice(&stdout_of(Command::new(peer).arg("replay").args(&partitions))?)?;
        b.same_answer("the number of ids and the sum of their offsets", expected, answer)?;
        record(b, "replay", [own, other]);
    }
    Ok(())
}

/// Records one round of appending, scanning and randomly reading `count` copies of a batch.
fn log(b: &mut Bench, peer: &Path, size: &str, batch: Vec<u8>, count: i64) -> Outcome {
    let dir = b.temp_dir()?;
    let root = dir.path().join("logs");
    let log_dir = root.join("log-0");
    let batch_file = dir.path().join("batch");
    fs::write(&batch_file, &batch)?;

    // Returns the CRC of the written segment, and deletes the log so that the next run starts empty.
    let take_checksum = || -> Outcome<u32> {
        let mut crc = crc32c::Crc32cWriter::new(io::sink());
        io::copy(&mut fs::File::open(log_dir.join("00000000000000000000.log"))?, &mut crc)?;
        fs::remove_dir_all(&root)?;
        fs::create_dir(&root)?;
        Ok(crc.crc32c())
    };

    // A virtual machine returns free pages to its host every few seconds, which doubles the next run's append time. So
    // keep the best of three runs. Each array has one time for each phase: append, scan and random read.
    let mut own_best = [f64::MAX; 3];
    let mut peer_best = [f64::MAX; 3];
    for _ in 0..3 {
        let log = logs::open_log(&root, "log-0");
        let (own, digest) =
            workload::run(&mut RedriveLog { log, batch: batch.clone() }, batch.len() as u32, count);
        let expected = (digest, take_checksum()?);

        let output =
            stdout_of(Command::new(peer).arg("log").args([&log_dir, &batch_file]).arg(count.to_string()))?;
        let (other, digest): ([f64; 3], u64) = serde_json::from_slice(&output)?;
        b.same_answer("the bytes read and written", expected, (digest, take_checksum()?))?;

        keep_best(&mut own_best, own);
        keep_best(&mut peer_best, other);
    }

    for (index, phase) in ["append", "scan", "random read"].iter().enumerate() {
        let per_batch = [own_best[index], peer_best[index]].map(|seconds| seconds / count as f64);
        record(b, &format!("{phase}, per {size} batch"), per_batch);
    }
    Ok(())
}

fn keep_best(best: &mut [f64; 3], times: [f64; 3]) {
    for (best, time) in best.iter_mut().zip(times) {
        *best = best.min(time);
    }
}
