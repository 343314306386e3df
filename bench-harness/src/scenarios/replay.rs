//! A full replay, compared with Kafka, a plain loader and the read limit.

use std::num::NonZero;
use std::path::PathBuf;

use redrive::replay::CpuPath;

use super::every_id;
use crate::job::{IdentityName, IoName, Job, Once, Work, resolve_cpu};
use crate::logs::ONE_THREAD;
use crate::read::Pages;
use crate::storage_reads::StorageReads;
use crate::suite::{Bench, Benchmark, Cache, Dataset, Outcome, Unit};
use crate::{cores, data, read};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "replay",
    "Replay",
    "A full load with CRC checks in a fresh process, until any id can be looked up and pending completions are known. \
     It builds an index, and Kafka builds objects, so one case also decodes every id into objects and keeps them. \
     The page cache is warm unless stated. Kafka and the HashMap loader use one thread.",
    run,
)
.gib([1, 5], [4, 14])
.child(every_id::load_and_decode);

pub(super) const SINGLE: &str = "redrive, 1 thread";
pub(super) const KAFKA: &str = "Kafka, first load";
const KAFKA_WARM: &str = "Kafka, warm JVM";
const DECODED: &str = "redrive, 1 thread, every id decoded";
const COLD: &str = "redrive, cold, all threads";
const COLD_PREAD: &str = "redrive with pread, cold, all threads";
const DIRECT: &str = "direct read";
const DIRECT_HUGE: &str = "direct read into huge pages";
const PLAIN: &str = "HashMap loader";

fn run(b: &mut Bench) -> Outcome {
    if let Some(root) = b.options.log_dir.clone() {
        return compare(b, &survey(root)?);
    }
    let data = b.standard_dataset()?;
    b.note("The log is compacted and has 50 partitions.");
    b.record("ids", Unit::Count, data.ids as f64);
    b.speedup(SINGLE, KAFKA).required(40.0).goal(80.0);
    compare(b, &data)?;
    decoded_loads(b, &data)?;
    io_modes(b, &data)
}

fn decoded_loads(b: &mut Bench, data: &Dataset) -> Outcome {
    let root = data.root.to_str().ok_or("the path of --data is not UTF-8")?;
    for _ in b.rounds() {
        b.cache(&data.root, Cache::Warm)?;
        let (seconds, ids): (f64, u64) = b.in_child(&[root])?;
        b.same_answer("the decoded ids", ids, data.ids)?;
        b.record(DECODED, Unit::Seconds, seconds);
    }
    b.speedup(DECODED, KAFKA_WARM);
    Ok(())
}

fn load(threads: NonZero<usize>, io: IoName) -> Work {
    Work::Redrive { threads, identity: IdentityName::Exact, io, loads: 1 }
}

/// Counts the contents of the user's log directory.
fn survey(root: PathBuf) -> Outcome<Dataset> {
    let job = Job { root, work: load(ONE_THREAD, IoName::Auto), answer: false };
    let Once { ids, records, bytes, .. } = job.run()?.times.remove(0);
    if records == 0 || data::segments(&job.root)?.is_empty() {
        let root = job.root.display();
        return Err(format!(
            "{root} has no __transaction_state-N directory with records; pass one of log.dirs"
        )
        .into());
    }
    Ok(Dataset { root: job.root, ids, records, bytes })
}

pub(super) fn compare(b: &mut Bench, data: &Dataset) -> Outcome {
    b.note(data);
    for peer in [KAFKA, KAFKA_WARM, PLAIN] {
        b.speedup(SINGLE, peer);
    }
    b.rounds().try_for_each(|_| {
        thread_scaling(b, data).and_then(|()| other_cpu_paths(b, data)).and_then(|()| other_modes(b, data))
    })?;

    let job = |work| Job { root: data.root.clone(), work, answer: true }.run_in(&b.options.program);
    let own = job(load(b.threads(), IoName::Auto))?;
    match job(Work::Naive) {
        Ok(plain) => {
            b.same_answer("the maps of redrive and the HashMap loader", own.answer, plain.answer)?;
            b.record(PLAIN, Unit::Seconds, plain.times[0].seconds);
        }
        // Unlike redrive, it refuses a torn tail.
        Err(error) if b.options.log_dir.is_some() => b.skip(PLAIN, error),
        Err(error) => return Err(error.into()),
    }
    for kafka in b.kafka_loads(data)? {
        b.record(KAFKA, Unit::Seconds, kafka.first);
        b.record(KAFKA_WARM, Unit::Seconds, kafka.warm);
    }
    Ok(())
}

/// Runs one round on each CPU path that the machine supports but does not select.
fn other_cpu_paths(b: &mut Bench, data: &Dataset) -> Outcome {
    let selected = [CpuPath::Auto, resolve_cpu(CpuPath::Auto)?];
    for cpu in CpuPath::ALL.into_iter().filter(|cpu| cpu.is_supported() && !selected.contains(cpu)) {
        let (case, once) = (format!("{SINGLE}, {cpu}"), b.replay_on(cpu, data, ONE_THREAD, Cache::Warm)?);
        b.record(&case, Unit::Seconds, once.seconds);
        b.speedup(case, SINGLE);
    }
    Ok(())
}

/// Runs one round with each option that replaces a default.
fn other_modes(b: &mut Bench, data: &Dataset) -> Outcome {
    for (name, identity, io) in
        [("pread", IdentityName::Exact, IoName::Pread), ("by hash", IdentityName::Hash, IoName::Auto)]
    {
        b.cache(&data.root, Cache::Warm)?;
        let work = Work::Redrive { threads: ONE_THREAD, identity, io, loads: 1 };
        let once =
            Job { root: data.root.clone(), work, answer: false }.run_in(&b.options.program)?.times.remove(0);
        b.same_answer(format!("the ids with {name}"), once.ids, data.ids)?;
        b.record(format!("{SINGLE}, {name}"), Unit::Seconds, once.seconds);
        b.cost(format!("{SINGLE}, {name}"), SINGLE);
    }
    Ok(())
}

/// Runs one round on each power of two of threads, and on all.
fn thread_scaling(b: &mut Bench, data: &Dataset) -> Outcome {
    let (all, files) = (b.threads(), data::segments(&data.root)?);
    if !cores::is_enough(cores::ratio(all), all) {
        b.note("In at least one round, the processors did not each have a core of their own.");
    }
    for threads in (1..all.get()).filter(|n| n.is_power_of_two()).filter_map(NonZero::new).chain([all]) {
        let name = |line| format!("{line}, {threads} thread{}", if threads == ONE_THREAD { "" } else { "s" });
        let own = b.replay(data, threads, Cache::Warm)?.seconds;
        let first = read::first(&files, threads)?;
        let checked = read::checked(&files, threads)?;
        for (line, seconds) in [("redrive", own), ("first read", first), ("checked read", checked)] {
            b.record(name(line), Unit::Seconds, seconds).plot(
                "Load time",
                "threads",
                line,
                threads.get() as f64,
            );
        }
        b.speedup(name("redrive"), name("first read"));
        b.speedup(name("redrive"), name("checked read"));
    }
    Ok(())
}

/// Measures time and memory without a mapping, and with a cold cache.
fn io_modes(b: &mut Bench, data: &Dataset) -> Outcome {
    let mut loads = vec![("mmap", b.replay(data, b.threads(), Cache::Warm)?)];
    for _ in b.rounds_up_to(3) {
        b.cache(&data.root, Cache::Warm)?;
        let job = Job { root: data.root.clone(), work: load(b.threads(), IoName::Pread), answer: false };
        let once = job.run_in(&b.options.program)?.times.remove(0);
        b.same_answer("ids by state", &once.by_state, &loads[0].1.by_state)?;
        b.record("redrive with pread, all threads", Unit::Seconds, once.seconds);
        loads.push(("pread", once));
    }
    for _ in b.rounds() {
        let once = cold_load(b, data, COLD, IoName::Auto)?;
        b.note(format!("With a cold cache, redrive chooses {}.", once.io));
        loads.push(("cold", once));
        cold_load(b, data, COLD_PREAD, IoName::Pread)?;
        for (case, pages) in [(DIRECT, Pages::Usual), (DIRECT_HUGE, Pages::Huge)] {
            match read::cold_into(&data::segments(&data.root)?, pages) {
                Ok(read) => _ = b.record(case, Unit::Seconds, read.best.as_secs_f64()),
                Err(error) => b.skip(case, error),
            }
        }
    }
    b.cost(COLD, DIRECT).required(1.2).goal(1.0);
    b.cost(COLD, DIRECT_HUGE);
    b.cost(COLD_PREAD, DIRECT);
    b.speedup(COLD, COLD_PREAD);
    for (mode, once) in loads {
        let [loaded, peak] =
            [once.map_bytes, once.map_bytes_peak].map(|bytes| bytes as f64 / data.ids as f64);
        b.record("memory per id after the load, any mode", Unit::Bytes, loaded);
        b.record(format!("peak memory per id, {mode}"), Unit::Bytes, peak);
    }
    Ok(())
}

/// Evicts the segments, and records a load's time and the requests that the device has served.
fn cold_load(b: &mut Bench, data: &Dataset, case: &str, io: IoName) -> Outcome<Once> {
    let job = Job { root: data.root.clone(), work: load(b.threads(), io), answer: false };
    let totals = [data.bytes, data.ids, data.records];
    let requests_so_far = || StorageReads::now(&data.root).ok()?.requests;
    let before = requests_so_far();
    let (mut measured, mut invalid) = job.sample(&b.options.program, CpuPath::Auto, Cache::Cold, totals)?;
    let once = measured.times.remove(0);
    let invalid = invalid.pop();
    b.invalid.clone_from(&invalid);
    b.record(case, Unit::Seconds, once.seconds);
    if let Some((before, after)) = before.zip(requests_so_far()) {
        b.invalid = invalid;
        b.record(format!("{case}, requests"), Unit::Count, after - before);
    }
    Ok(once)
}
