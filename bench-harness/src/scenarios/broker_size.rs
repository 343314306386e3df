//! Measures commits and opens with as many partitions as a large broker has.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use redrive::io::FileSystem;
use redrive::log::LogConfig;
use redrive::log_dir::files::layout::META_PROPERTIES;
use redrive::{Durability, Logs, LogsOptions, Store, TopicConfig, block_on};

use self::hooked::hooked;
use super::nodes::finish_writeback;
use super::sides::start_log_driver;
use crate::logs::{NOW_MS, RECORD, forget_shutdown, raise_descriptor_limit};
use crate::suite::{Bench, Benchmark, Outcome, Unit, alternating, timed};

#[path = "../../../tests/support/harness/hooked.rs"]
#[expect(dead_code, unreachable_pub, reason = "the tests use the rest")]
pub(super) mod hooked;

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "broker-size",
    "A broker's number of partitions",
    "A store takes 2,000 commits a second, each to two partitions, for long enough to switch its journal. A latency counts from \
     when the commit was due. A simulated slow disk delays each sync by 1 ms. `Logs`, with `PageCache`, and Kafka's LogManager then open the same \
     files in turn, with a warm cache and a thread for each core. After a kill, each log has one unflushed batch.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 2], [3, 3]);

const COMMIT_INTERVAL: Duration = Duration::from_micros(500);
/// Each has at most one commit in flight.
const PRODUCERS: usize = 200;
const SLOW_SYNC: Duration = Duration::from_millis(1);

fn run(b: &mut Bench) -> Outcome {
    let descriptors = raise_descriptor_limit()?;
    let partitions = b.size(20, 10_000, 10_000);
    b.note(format!("There are {partitions} partitions, and {descriptors} descriptors."));
    commit(b, partitions, descriptors)?;
    open(b, partitions)
}

fn commit(b: &mut Bench, partitions: u32, descriptors: u64) -> Outcome {
    let dir = b.temp_dir()?;
    let disk = Arc::new((AtomicBool::new(false), AtomicU64::new(0)));
    let (is_slow, syncs) = &*disk;
    let hook = Arc::clone(&disk);
    let storage = hooked(Arc::new(FileSystem), move |call, _| {
        if call.starts_with("sync") {
            hook.1.fetch_add(1, Relaxed);
            hook.0.load(Relaxed).then(|| sleep(SLOW_SYNC));
        }
        Ok(())
    });
    // As the guide advises for this size. Otherwise each append could evict a file, and cost a sync.
    let open_files = (4 * u64::from(partitions)).min(descriptors / 4 * 3);
    let store = Store::options().set("redrive.max.open.files", open_files).storage(storage).open(&dir)?;
    let topic = store.topic("orders", TopicConfig::partitions(partitions as i32))?;
    let producers = (0..PRODUCERS).map(|number| store.producer(&format!("producer-{number}")));
    let producers = producers.collect::<Result<Vec<_>, _>>()?;

    let count = b.size(400, 100_000, 400_000);
    for (case, slow) in [("commit", false), ("commit, simulated syncs of 1 ms", true)] {
        is_slow.store(slow, Relaxed);
        syncs.store(0, Relaxed);
        let started = Instant::now();
        let mut latencies = Vec::new();
        let mut in_flight = VecDeque::new();
        for (number, producer) in (0..count).zip(producers.iter().cycle()) {
            let due = started + COMMIT_INTERVAL * number;
            let mut transaction = producer.begin()?;
            for partition in [2 * number, 2 * number + 1] {
                transaction.send(&topic, (partition % partitions) as i32, "key", [7; 100])?;
            }
            in_flight.push_back((due, transaction.commit_async()));
            // Until the next commit is due, this thread waits for the earlier ones.
            let must_wait = |waiting| {
                waiting == PRODUCERS || number + 1 == count || Instant::now() < due + COMMIT_INTERVAL
            };
            while must_wait(in_flight.len())
                && let Some((due, commit)) = in_flight.pop_front()
            {
                block_on(commit)?;
                latencies.push(due.elapsed());
            }
            sleep((due + COMMIT_INTERVAL).saturating_duration_since(Instant::now()));
        }
        b.latencies(case, latencies);
        b.record(format!("{case}, syncs"), Unit::Count, syncs.load(Relaxed) as f64);
    }
    is_slow.store(false, Relaxed);
    Ok(store.close()?)
}

fn open(b: &mut Bench, partitions: u32) -> Outcome {
    let dir = b.temp_dir()?;
    let root = dir.path().join("logs");
    let config = LogConfig { retention_ms: -1, ..LogConfig::default() };
    // Kafka's mode, in which an open after a kill does not sync the logs.
    let options = LogsOptions::new(config).durability(Durability::PageCache);
    let logs = Logs::open(&root, options.clone())?;
    for partition in 0..partitions as i32 {
        logs.log("orders", partition)?.append_as_coordinator([RECORD], 0, NOW_MS)?;
    }
    logs.close()?;

    let mut kafka = b.kafka().map(|kafka| start_log_driver(kafka, dir.path())).transpose()?;
    for (case, is_killed) in [("clean open", false), ("open after a kill", true)] {
        let of_kafka = format!("{case}, Kafka");
        for round in b.fewest_rounds() {
            for driver in alternating(round, [None].into_iter().chain(kafka.as_mut().map(Some))) {
                is_killed.then(|| forget_shutdown(&root)).transpose()?;
                finish_writeback(b)?;
                let (name, seconds, records) = if let Some(driver) = driver {
                    let [_, nanos, records] = without_guard(&root, || driver.ask("open logs"))?;
                    (of_kafka.as_str(), nanos as f64 / 1e9, records)
                } else {
                    let (logs, seconds) = timed(|| Logs::open(&root, options.clone()));
                    (case, seconds, logs?.all().iter().map(|log| log.log_end_offset().0).sum())
                };
                b.same_answer("records", records, partitions.into())?;
                b.record(name, Unit::Seconds, seconds);
            }
        }
        kafka.is_some().then(|| b.speedup(case, of_kafka));
    }
    Ok(())
}

/// Hides the file that keeps Kafka out, and puts it back, so that the next open of `Logs` does not have to write it.
fn without_guard<T>(root: &Path, run: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
    let guard = root.join(META_PROPERTIES);
    let hidden = root.with_extension("guard");
    fs::rename(&guard, &hidden)?;
    let result = run();
    fs::rename(&hidden, &guard)?;
    result
}
