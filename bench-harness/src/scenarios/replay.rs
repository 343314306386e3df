//! Times a full replay of `__transaction_state`. The baselines are Kafka, a plain `HashMap` loader, and reads of the
//! files. The scenario also compares thread counts, CPU paths and I/O modes.
//!
//! A *CPU path* is the set of SIMD instructions that a load uses. A case is *warm* if the log is in the page cache, and
//! *cold* if it is not.
//!
//! `b.rounds_within(0)` gives just enough rounds for a confidence interval.

use std::num::NonZero;
use std::path::PathBuf;

use redrive::internals::probe_uring;
use redrive::replay::CpuPath;
use redrive_tools::text::counted;

use super::every_id;
use crate::job::{Job, LoadOptions, Once, Work, resolve_cpu};
use crate::logs::ONE_THREAD;
use crate::storage_reads::StorageReads;
use crate::suite::{Bench, Benchmark, Cache, Dataset, Outcome, Unit, alternating};
use crate::{cores, data, page_cache, read};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "replay",
    "Replay",
    "A full load with CRC checks in a fresh process, until any id can be looked up and pending completions are known. \
     It builds an index, and Kafka builds a map of objects. So one case also decodes every id into a list, and another \
     into a map. The page cache is warm unless stated. Kafka and the HashMap loader use one thread.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 5], [4, 14])
.child(every_id::load_and_decode);

pub(crate) const SINGLE: &str = "redrive, 1 thread";
/// The same load as [`SINGLE`]. Any difference between the two is the machine's noise.
pub(crate) const SINGLE_AGAIN: &str = "redrive, 1 thread, again";
pub(super) const KAFKA: &str = "Kafka, first load";
pub(super) const CHECKED: &str = "checked read, 1 thread";
const KAFKA_WARM: &str = "Kafka, warm JVM";
const DECODED: &str = "redrive, 1 thread, every id decoded";
const DECODED_INTO_MAP: &str = "redrive, 1 thread, every id in a map";
const COLD: &str = "redrive, cold, all threads";
const COLD_PREAD: &str = "redrive with pread, cold, all threads";
const DIRECT_HUGE: &str = "direct read into huge pages";
const PLAIN: &str = "HashMap loader";

/// The time budget for the rounds of all warm cases. A slow, noisy machine needs about 40 rounds of 2 s to show the
/// gain of a CPU path.
const WARM_SECONDS: u64 = 80;

/// A case that runs with a warm page cache.
pub(super) struct WarmCase {
    name: String,
    work: WarmWork,
    /// The case's line and number of threads in the chart of load times.
    point: Option<(&'static str, NonZero<usize>)>,
}

enum WarmWork {
    /// A load in a fresh process.
    Load(LoadOptions, CpuPath),
    /// A plain read of the files through a fresh mapping, on this many threads. No load can be faster.
    FirstRead(NonZero<usize>),
    /// A read that also follows the batches and checks their CRCs, on this many threads.
    CheckedRead(NonZero<usize>),
}

fn run(b: &mut Bench) -> Outcome {
    if let Some(root) = b.options.log_dir.clone() {
        return compare(b, &survey(root)?, WARM_SECONDS);
    }
    let data = b.standard_dataset()?;
    b.note("The log is compacted, has 50 partitions, and was written in 4 KiB appends.");
    b.record("ids", Unit::Count, data.ids as f64);

    compare(b, &data, WARM_SECONDS)?;
    b.speedup(SINGLE, CHECKED).required(0.4).goal(0.7);
    decoded_loads(b, &data)?;
    // This comes last, because its cold cases evict the pages that the appends have left.
    io_modes(b, &data)
}

/// Times loads that also decode every id into objects. Kafka's loader keeps its objects in a map.
fn decoded_loads(b: &mut Bench, data: &Dataset) -> Outcome {
    let root = data.root.to_str().ok_or("the path of --data is not UTF-8")?;
    for round in b.rounds_within(0) {
        for (case, collection) in alternating(round, [(DECODED, "list"), (DECODED_INTO_MAP, "map")]) {
            b.cache(&data.root, Cache::Warm)?;
            let (seconds, ids): (f64, u64) = b.in_child(&[root, collection])?;
            b.same_answer("the decoded ids", ids, data.ids)?;
            b.record(case, Unit::Seconds, seconds);
        }
    }
    b.speedup(DECODED, KAFKA_WARM).goal(10.0);
    b.speedup(DECODED_INTO_MAP, KAFKA_WARM);
    Ok(())
}

/// Loads the user's log directory once, to count its ids, records and bytes.
fn survey(root: PathBuf) -> Outcome<Dataset> {
    let job = Job { root, work: Work::Redrive(LoadOptions::USUAL), answer: false };
    let Once { ids, records, bytes, .. } = job.run(CpuPath::Auto)?.times.remove(0);
    if records == 0 || data::segments(&job.root)?.is_empty() {
        let root = job.root.display();
        return Err(format!(
            "{root} has no __transaction_state-N directory with records; pass one of log.dirs"
        )
        .into());
    }
    Ok(Dataset { root: job.root, ids, records, bytes })
}

/// Measures redrive's warm loads for about `seconds`, and then the plain loader and Kafka.
pub(super) fn compare(b: &mut Bench, data: &Dataset, seconds: u64) -> Outcome {
    b.note(data);
    for peer in [KAFKA, KAFKA_WARM, PLAIN] {
        b.speedup(SINGLE, peer);
    }

    let mut cases = by_threads(b);
    cases.extend(variants(b)?);
    measure_warm(b, data, &cases, seconds)?;

    plain_load(b, data)?;
    for kafka in b.kafka_loads(data)? {
        b.record(KAFKA, Unit::Seconds, kafka.first);
        b.record(KAFKA_WARM, Unit::Seconds, kafka.warm);
    }
    Ok(())
}

/// Returns the powers of two below the number of processors, and that number itself.
pub(super) fn thread_counts(b: &Bench) -> Vec<NonZero<usize>> {
    let all = b.threads();
    let fewer = (1..all.get()).filter(|count| count.is_power_of_two()).filter_map(NonZero::new);
    fewer.chain([all]).collect()
}

/// Returns three cases for each thread count: a load, a first read and a checked read. Also declares their ratios.
pub(super) fn by_threads(b: &mut Bench) -> Vec<WarmCase> {
    let mut cases = Vec::new();
    for threads in thread_counts(b) {
        let name = |line| format!("{line}, {}", counted(threads.get() as u64, "thread"));
        for (line, work) in [
            ("redrive", WarmWork::Load(LoadOptions::on(threads), CpuPath::Auto)),
            ("first read", WarmWork::FirstRead(threads)),
            ("checked read", WarmWork::CheckedRead(threads)),
        ] {
            cases.push(WarmCase { name: name(line), work, point: Some((line, threads)) });
        }

        b.speedup(name("redrive"), name("first read"));
        b.speedup(name("redrive"), name("checked read"));
        if threads != ONE_THREAD {
            b.speedup(name("redrive"), SINGLE);
        }
    }
    cases
}

/// Returns the loads on one thread that differ from [`SINGLE`] in one option, and [`SINGLE_AGAIN`]. Declares their
/// ratios.
fn variants(b: &mut Bench) -> Outcome<Vec<WarmCase>> {
    let variant = |name, options, cpu| WarmCase { name, work: WarmWork::Load(options, cpu), point: None };
    let usual = LoadOptions::USUAL;

    let mut cases = Vec::new();
    for cpu in other_cpu_paths()? {
        let name = format!("{SINGLE}, {cpu}");
        b.speedup(&name, SINGLE);
        cases.push(variant(name, usual, cpu));
    }

    for (name, options) in [
        (format!("{SINGLE}, pread"), LoadOptions { uses_pread: true, ..usual }),
        (format!("{SINGLE}, by hash"), LoadOptions { is_by_hash: true, ..usual }),
        (SINGLE_AGAIN.to_owned(), usual),
    ] {
        b.cost(&name, SINGLE);
        cases.push(variant(name, options, CpuPath::Auto));
    }
    Ok(cases)
}

/// Returns the CPU paths that the machine supports but does not select.
pub(super) fn other_cpu_paths() -> Outcome<Vec<CpuPath>> {
    let selected = [CpuPath::Auto, resolve_cpu(CpuPath::Auto)?];
    Ok(CpuPath::ALL.into_iter().filter(|cpu| cpu.is_supported() && !selected.contains(cpu)).collect())
}

/// Runs every case in each round, with a time budget of `seconds`.
pub(super) fn measure_warm(b: &mut Bench, data: &Dataset, cases: &[WarmCase], seconds: u64) -> Outcome {
    let files = data::segments(&data.root)?;
    for round in b.rounds_within(seconds) {
        let parallel_speedup = cores::ratio(b.threads());
        if !cores::is_enough(parallel_speedup, b.threads()) {
            b.note("In at least one round, the processors did not each have a core of their own.");
        }

        for case in alternating(round, cases) {
            let seconds = match &case.work {
                WarmWork::Load(options, cpu) => b.sample(data, *options, *cpu, Cache::Warm)?.seconds,
                WarmWork::FirstRead(threads) => read::first(&files, *threads)?,
                WarmWork::CheckedRead(threads) => read::checked(&files, *threads)?,
            };
            let recorded = b.record(&case.name, Unit::Seconds, seconds);
            if let Some((line, threads)) = case.point {
                recorded.plot("Load time", "threads", line, threads.get() as f64);
            }
        }
    }
    Ok(())
}

/// Times the plain `HashMap` loader once, and checks that its map equals redrive's.
fn plain_load(b: &mut Bench, data: &Dataset) -> Outcome {
    // `answer` makes the job return a digest of its map.
    let run_job =
        |work| Job { root: data.root.clone(), work, answer: true }.run_in(&b.options.program, CpuPath::Auto);
    let own = run_job(Work::Redrive(LoadOptions::on(b.threads())))?;
    match run_job(Work::Naive) {
        Ok(plain) => {
            b.same_answer("the maps of redrive and the HashMap loader", own.answer, plain.answer)?;
            b.record(PLAIN, Unit::Seconds, plain.times[0].seconds);
        }
        // Unlike redrive, the plain loader refuses a torn tail, which a user's log may have.
        Err(error) if b.options.log_dir.is_some() => b.skip(PLAIN, error),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Measures time and memory without a mapping, and with a cold cache.
fn io_modes(b: &mut Bench, data: &Dataset) -> Outcome {
    let usual = LoadOptions::on(b.threads());
    let with_pread = LoadOptions { uses_pread: true, ..usual };
    let mapped = b.replay(data, b.threads(), Cache::Warm)?;
    record_memory(b, data, "mmap", &mapped);

    for _ in b.rounds_up_to(3) {
        let once = b.sample(data, with_pread, CpuPath::Auto, Cache::Warm)?;
        b.same_answer("ids by state", &once.by_state, &mapped.by_state)?;
        b.record("redrive with pread, all threads", Unit::Seconds, once.seconds);
        record_memory(b, data, "pread", &once);
    }

    // Without io_uring, the default load is the one with `pread`, and would only be compared with itself.
    let cases = match probe_uring(b.threads().get()) {
        Ok(()) => &[COLD, COLD_PREAD, DIRECT_HUGE][..],
        Err(error) => {
            b.skip(
                "the cold load through io_uring",
                format!("the kernel or the container refuses io_uring: {error}"),
            );
            b.cost(COLD_PREAD, DIRECT_HUGE);
            &[COLD_PREAD, DIRECT_HUGE]
        }
    };
    for round in b.rounds_within(8) {
        for &case in alternating(round, cases) {
            match case {
                COLD => {
                    let once = cold_load(b, data, COLD, usual)?;
                    if b.valid_sample(COLD, round).is_some() {
                        b.note(format!("With a cold cache, redrive chooses {}.", once.io));
                        record_memory(b, data, "cold", &once);
                    }
                }
                COLD_PREAD => {
                    cold_load(b, data, COLD_PREAD, with_pread)?;
                }
                _ => direct_read(b, data)?,
            }
        }
    }
    b.cost(COLD, DIRECT_HUGE);
    b.speedup(COLD, COLD_PREAD);
    Ok(())
}

/// Records the time of reading the segments with direct I/O, or skips the case if that read fails.
fn direct_read(b: &mut Bench, data: &Dataset) -> Outcome {
    let segments = data::segments(&data.root)?;
    // Where files cannot be evicted, direct I/O only copies memory.
    let not_cold = page_cache::bring_and_check(&segments, Cache::Cold)?.err();
    match read::cold(&segments) {
        Ok(read) => {
            b.invalid = not_cold;
            b.record(DIRECT_HUGE, Unit::Seconds, read.best.as_secs_f64());
        }
        Err(error) => b.skip(DIRECT_HUGE, error),
    }
    Ok(())
}

fn record_memory(b: &mut Bench, data: &Dataset, mode: &str, load: &Once) {
    let ids = data.ids as f64;
    b.record("memory per id after the load, any mode", Unit::Bytes, load.map_bytes as f64 / ids);
    b.record(format!("peak memory per id, {mode}"), Unit::Bytes, load.map_bytes_peak as f64 / ids);
}

/// Evicts the segments, and records a load's time and the requests that the device has served.
fn cold_load(b: &mut Bench, data: &Dataset, case: &str, options: LoadOptions) -> Outcome<Once> {
    let requests_so_far = || StorageReads::now(&data.root).ok()?.requests;
    let before = requests_so_far();
    let once = b.sample(data, options, CpuPath::Auto, Cache::Cold)?;

    // `b.invalid` is set if the cache or the I/O mode was not as asked. Recording a sample clears it, so restore it for
    // the second sample.
    let invalid = b.invalid.clone();
    b.record(case, Unit::Seconds, once.seconds);
    if let Some((before, after)) = before.zip(requests_so_far()) {
        b.invalid = invalid;
        b.record(format!("{case}, requests"), Unit::Count, after - before);
    }
    Ok(once)
}
