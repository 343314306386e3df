//! Times a replay of `__consumer_offsets`, compared with Kafka, on three shapes of log: uncompacted, compacted, and
//! with large batches.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within(0)` gives just enough rounds for a
//! confidence interval.

use std::num::NonZero;
use std::path::Path;

use redrive::replay::CpuPath;
use serde::{Deserialize, Serialize};

use super::offsets_logs::{generate, kafka_load};
use super::replay::{KAFKA, SINGLE, other_cpu_paths};
use crate::facts::resident_bytes_peak;
use crate::logs::ONE_THREAD;
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, alternating, count, quantity};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "offsets",
    "Replay of consumer offsets",
    "A full load of one partition of `__consumer_offsets` with CRC checks, in a fresh process with a warm page cache, \
     until any offset can be answered. Unless a case names another shape, the log is uncompacted, and each batch has 10 \
     commits of one random group.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([5, 5], [8, 8])
.child(child);

/// The options of `redrive generate` for the uncompacted log, which has 100 commits of each key.
const COMMITS: &str = "update-heavy --transactions=100";

const MEMORY_CASES: [&str; 2] = ["peak map size", "peak resident set"];

/// The batch size in Kafka's `GroupCoordinatorShardLoadingBenchmark`.
const LARGE_BATCH: u64 = 2048;

/// One load in a fresh process.
#[derive(Serialize, Deserialize)]
pub(super) struct OffsetsLoad {
    pub(super) seconds: f64,
    pub(super) bytes: u64,
    pub(super) records: u64,
    pub(super) offsets: u64,
    map_bytes: u64,
    resident_bytes: u64,
}

impl OffsetsLoad {
    fn rate(&self) -> f64 {
        self.bytes as f64 / self.seconds
    }
}

fn run(b: &mut Bench) -> Outcome {
    uncompacted(b)?;
    compacted(b)?;
    large_batches(b)
}

/// A load of one of the uncompacted logs.
#[derive(Clone, Copy)]
enum Variant {
    /// Plain commits on one thread, which is the baseline of the others.
    Usual,
    Transactional,
    /// A log with a tenth of the records, over the same keys.
    Short,
    AllThreads,
    OnCpu(CpuPath),
}

fn uncompacted(b: &mut Bench) -> Outcome {
    const TRANSACTIONAL: &str = "every commit in a transaction";
    const PLAIN: &str = "plain commits";
    const ALL_THREADS: &str = "redrive, all threads";
    const SHORT: &str = ", a tenth of the records";

    let keys = b.size(200, 100_000, 100_000);
    let plain = generate(b, keys, COMMITS)?;
    let transactional = generate(b, keys, &format!("{COMMITS} --transactional=1"))?;
    let short = generate(b, keys, "update-heavy --transactions=10")?;

    let mut variants = vec![Variant::Usual, Variant::Transactional, Variant::Short, Variant::AllThreads];
    variants.extend(other_cpu_paths()?.into_iter().map(Variant::OnCpu));
    for round in b.rounds_within(0) {
        for variant in alternating(round, &variants) {
            match *variant {
                Variant::Usual => {
                    let own = load(b, plain.path(), ONE_THREAD, CpuPath::Auto)?;
                    b.same_answer("offsets and records", (own.offsets, own.records), (keys, 100 * keys))?;
                    b.record(SINGLE, Unit::Seconds, own.seconds);
                    b.record(PLAIN, Unit::BytesPerSecond, own.rate());
                    record_memory(b, &own, "");

                    let records = count(own.records as f64);
                    let bytes = quantity(own.bytes as f64, Unit::Bytes);
                    b.note(format!(
                        "The log has {records} commits over {} keys in {bytes}.",
                        count(keys as f64)
                    ));
                }
                Variant::Transactional => {
                    let other = load(b, transactional.path(), ONE_THREAD, CpuPath::Auto)?;
                    b.same_answer("offsets in transactions", other.offsets, keys)?;
                    b.record(TRANSACTIONAL, Unit::BytesPerSecond, other.rate());
                }
                Variant::Short => {
                    let other = load(b, short.path(), ONE_THREAD, CpuPath::Auto)?;
                    record_memory(b, &other, SHORT);
                }
                Variant::AllThreads => {
                    let other = load(b, plain.path(), b.threads(), CpuPath::Auto)?;
                    b.record(ALL_THREADS, Unit::Seconds, other.seconds);
                }
                Variant::OnCpu(cpu) => {
                    let case = format!("{SINGLE}, {cpu}");
                    let other = load(b, plain.path(), ONE_THREAD, cpu)?;
                    b.record(&case, Unit::Seconds, other.seconds);
                    b.speedup(case, SINGLE);
                }
            }
        }
    }

    b.speedup(TRANSACTIONAL, PLAIN).required(0.6).goal(0.9);
    for case in MEMORY_CASES {
        b.cost(case, format!("{case}{SHORT}")).required(1.2).goal(1.0);
    }
    b.speedup(ALL_THREADS, SINGLE);
    b.speedup(SINGLE, KAFKA).required(15.0).goal(40.0);
    b.note("64 transactions are open at once. The resident set includes one mapped segment of 100 MiB.");

    // Kafka's copy of the log needs the disk space.
    drop((transactional, short));
    record_kafka(b, KAFKA, plain.path(), b.kafka_rounds())
}

fn record_memory(b: &mut Bench, load: &OffsetsLoad, suffix: &str) {
    for (case, bytes) in MEMORY_CASES.into_iter().zip([load.map_bytes, load.resident_bytes]) {
        b.record(format!("{case}{suffix}"), Unit::Bytes, bytes as f64);
    }
}

/// Measures a log with one commit of each key, as the cleaner leaves it.
fn compacted(b: &mut Bench) -> Outcome {
    const OWN: &str = "compacted, redrive, 1 thread";
    const OTHER: &str = "compacted, Kafka, first load";
    let keys = b.size(2000, 3_000_000, 3_000_000);
    let logs = generate(b, keys, "distinct")?;
    for _ in b.rounds_within(0) {
        let own = load(b, logs.path(), ONE_THREAD, CpuPath::Auto)?;
        b.same_answer("offsets and records when compacted", (own.offsets, own.records), (keys, keys))?;
        b.record(OWN, Unit::Seconds, own.seconds);
        b.record("keys of a compacted log, 1 thread", Unit::PerSecond, keys as f64 / own.seconds);
        b.record("compacted, map size per key", Unit::Bytes, own.map_bytes as f64 / keys as f64);
        let bytes = quantity(own.bytes as f64, Unit::Bytes);
        b.note(format!(
            "The compacted log has {} keys in {bytes}. Each group reads 10 topics of 10 partitions.",
            count(keys as f64)
        ));
    }
    b.speedup(OWN, OTHER);
    record_kafka(b, OTHER, logs.path(), b.kafka_rounds())
}

/// The shape of Kafka's own benchmark of its loader: in each batch, one group commits partition 0 of the same 2,048
/// topics.
fn large_batches(b: &mut Bench) -> Outcome {
    const OWN: &str = "batches of 2,048, redrive, 1 thread";
    const OTHER: &str = "batches of 2,048, Kafka, first load";
    let batches = b.size(4, 8192, 8192);
    let shape = format!("--batch-records={LARGE_BATCH} --group-keys={LARGE_BATCH} --topic-partitions=1");
    let logs = generate(b, LARGE_BATCH, &format!("update-heavy --transactions={batches} {shape}"))?;
    for _ in b.rounds() {
        let own = load(b, logs.path(), ONE_THREAD, CpuPath::Auto)?;
        let expected = (LARGE_BATCH, batches * LARGE_BATCH);
        b.same_answer("offsets and records in large batches", (own.offsets, own.records), expected)?;
        b.record(OWN, Unit::Seconds, own.seconds);
        b.note(format!(
            "The log with batches of 2,048 has {} commits of one group to 2,048 topics in {}, like that of Kafka's \
             `GroupCoordinatorShardLoadingBenchmark`. Here a new broker reads it from files; that benchmark runs the \
             loader alone, in a warm JVM and without files.",
            count(own.records as f64),
            quantity(own.bytes as f64, Unit::Bytes)
        ));
    }
    b.speedup(OWN, OTHER);

    // No published figure needs this case, so only a full run starts the usual number of brokers.
    record_kafka(b, OTHER, logs.path(), b.size(1, 1, b.kafka_rounds()))
}

/// Records the loads of a log by new brokers, unless Kafka is skipped.
pub(super) fn record_kafka(b: &mut Bench, case: &str, logs: &Path, brokers: usize) -> Outcome {
    let Some(kafka) = b.kafka() else { return Ok(()) };
    for _ in 0..brokers {
        let seconds = kafka_load(b, &kafka, logs)?;
        b.record(case, Unit::Seconds, seconds);
    }
    Ok(())
}

/// Warms the page cache, and loads the log directory in a child process.
pub(super) fn load(
    b: &mut Bench,
    logs: &Path,
    threads: NonZero<usize>,
    cpu: CpuPath,
) -> Outcome<OffsetsLoad> {
    b.cache(logs, Cache::Warm)?;
    let path = logs.to_str().ok_or("the data directory's path is not UTF-8")?;
    b.in_child(&[path, &threads.to_string(), cpu.name()])
}

/// Takes a log directory, a number of threads and a CPU path. Prints an `OffsetsLoad` as JSON.
pub(super) fn child(arguments: &[String]) -> Outcome {
    let [path, threads, cpu] = arguments else { return Err("expected three arguments".into()) };
    let threads: NonZero<usize> = threads.parse()?;
    let mut loaded = redrive::replay(path)?.threads(threads).cpu(cpu.parse()?).run_offsets()?;
    let (map, stats) = loaded.partitions.remove(0).result?;
    let load = OffsetsLoad {
        seconds: loaded.elapsed.as_secs_f64(),
        bytes: stats.bytes,
        records: stats.records,
        offsets: map.counts().offsets,
        map_bytes: loaded.peak_map_bytes,
        resident_bytes: resident_bytes_peak(),
    };
    println!("{}", serde_json::to_string(&load)?);
    Ok(())
}
