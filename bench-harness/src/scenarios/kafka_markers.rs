//! Transaction markers written by a real broker, compared with the engine.
//!
//! Eight producers each write a record to the same fifty partitions and commit. Neither side syncs its markers. A
//! broker does more for a marker than write it, so there are three baselines:
//!
//! | baseline | time measured |
//! |---|---|
//! | transactions | everything from the first record; producers run independently |
//! | commits | from the first commit call until `read_committed` consumers can read everything |
//! | requests | sequential WriteTxnMarkers requests that end no transaction |
//!
//! The engine's time covers building the list, `end_transactions` and advancing the high watermarks. It is measured
//! again after each broker figure, so both see the same machine conditions.
//!
//! On a busy machine, wall time favours the broker's many threads, so the CPU time of both processes is reported too.
//! The broker's CPU time includes opening the transactions, and excludes the CPU time of its clients.
//!
//! The *driver*, `MarkerDriver.java`, generates the load. It fails unless the logs grow by the markers it counted.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use redrive::durability::Durability;
use redrive::log::Log;
use redrive::log_dir::{EndedTransaction, LedLog, MarkerError, end_transactions};
use redrive::types::TopicPartition;
use redrive_kafka::{Broker, Kafka, QUIET};

use super::CLEAN_SHUTDOWN;
use super::driver::Driver;
use super::markers::{marker, open_transactions};
use crate::logs::{self, NOW_MS};
use crate::suite::{Bench, Benchmark, Outcome, Unit};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "kafka-markers",
    "Transaction markers against Kafka",
    "Time per marker for 8 transactions on 50 partitions, without syncs. Kafka's time includes a loopback \
     WriteTxnMarkers request, while redrive is called in process.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 1], [2, 2]);

const PRODUCERS: usize = 8;
const PARTITIONS: usize = 50;
/// Admits a producer as soon as its previous markers are written, instead of 20 ms later.
const EAGER: [&str; 1] = ["add.partitions.to.txn.retry.backoff.ms=1"];
/// The driver's commands, one for each baseline.
pub(crate) const WORKS: [&str; 3] = ["transactions", "commits", "requests"];

fn run(b: &mut Bench) -> Outcome {
    let Some(kafka) = b.kafka() else { return Ok(()) };
    let warm_up = Duration::from_secs(b.size(1, 10, 15));
    let time = Duration::from_secs(b.size(1, 1, 2));
    let markers = b.size(1000, 200_000, 200_000);
    // The driver's other workloads include work that the engine does not do here.
    measure(b, &kafka, &["requests"], markers, [warm_up, time])
}

/// Warms the broker up with each of `works` for `warm_up`. Then each round runs each of `works` on the broker for
/// `time`, and after each one lets the engine write about `markers` markers.
pub(crate) fn measure(
    b: &mut Bench,
    kafka: &Kafka,
    works: &[&str],
    markers: usize,
    [warm_up, time]: [Duration; 2],
) -> Outcome {
    let dir = b.temp_dir()?;
    let mut driven = DrivenBroker::start(kafka, dir.path())?;
    for work in works {
        driven.seconds(work, warm_up)?;
    }

    for work in b.rounds().flat_map(|_| works) {
        let [kafka_wall, kafka_cpu] = driven.seconds(work, time)?;
        let [own_wall, own_cpu] = engine_seconds(b.temp_dir()?.path(), markers);
        for (clock, seconds) in [("wall time", [own_wall, kafka_wall]), ("CPU time", [own_cpu, kafka_cpu])] {
            b.pair(
                ["redrive", "Kafka"].map(|side| format!("{side}, {work}, {clock}")),
                Unit::Seconds,
                seconds,
            );
        }
    }
    Ok(())
}

/// Processor time of this process.
pub(super) fn processor_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("it is always known");
    let micros = (usage.user_time() + usage.system_time()).num_microseconds();
    Duration::from_micros(micros.unsigned_abs())
}

/// Returns the engine's wall and CPU seconds per marker.
fn engine_seconds(dir: &Path, count: usize) -> [f64; 2] {
    let partitions: Vec<_> =
        (0..PARTITIONS).map(|number| TopicPartition::new(format!("markers{number}"), 0)).collect();
    let open = |partition: &TopicPartition| Arc::new(logs::open(dir, &partition.to_string(), CLEAN_SHUTDOWN));
    let logs: HashMap<TopicPartition, Arc<Log>> =
        partitions.iter().map(|partition| (partition.clone(), open(partition))).collect();
    assert!(logs.values().all(|log| log.durability() == Durability::PageCache));
    let lead = |partition: &TopicPartition| {
        let log = logs.get(partition).map(Arc::clone);
        log.map(|log| LedLog { log, leader_epoch: 0 }).ok_or(MarkerError::UnknownTopicOrPartition)
    };

    // The producers start at 1, because `marker` gives producer 0 an ABORT.
    let producers = 1..PRODUCERS + 1;
    let rounds = count.div_ceil(PRODUCERS * PARTITIONS);
    let mut wall_time = Duration::ZERO;
    let mut cpu_time = Duration::ZERO;
    for _ in 0..rounds {
        logs.values().for_each(|log| open_transactions(log, producers.clone()));

        let cpu_before = processor_time();
        let started = Instant::now();
        let transaction_of = |producer| EndedTransaction {
            marker: marker(producer),
            transaction_version: 0,
            partitions: partitions.clone(),
        };
        let ended: Vec<_> = producers.clone().map(transaction_of).collect();
        let results = end_transactions(&ended, NOW_MS, lead, |_, _| {});
        for log in logs.values() {
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
        }

        wall_time += started.elapsed();
        cpu_time += processor_time() - cpu_before;
        assert!(results.iter().flat_map(|result| &result.partitions).all(Result::is_ok));
    }

    for log in logs.values() {
        // Each transaction has left one record and one marker in each log.
        let entries = (2 * rounds * PRODUCERS) as i64;
        assert_eq!([log.log_end_offset().0, log.last_stable_offset().0], [entries; 2]);
    }

    [wall_time, cpu_time].map(|time| time.as_secs_f64() / (rounds * PRODUCERS * PARTITIONS) as f64)
}

/// A broker and the program that makes it write markers; both are killed when they go out of scope.
struct DrivenBroker {
    driver: Driver,
    broker: Broker,
}

impl DrivenBroker {
    fn start(kafka: &Kafka, dir: &Path) -> Outcome<Self> {
        let broker = kafka.start(dir, &[&QUIET[..], &EAGER].concat())?;
        let mut java = kafka.java(&[]);
        java.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/broker/MarkerDriver.java"));
        java.args([broker.address(), PRODUCERS.to_string(), PARTITIONS.to_string()]);
        Ok(Self { driver: Driver::start(&mut java, dir)?, broker })
    }

    /// Runs a workload and returns the broker's wall and CPU seconds per marker.
    fn seconds(&mut self, work: &str, time: Duration) -> Outcome<[f64; 2]> {
        let cpu_before = self.broker.cpu_time()?;
        let [markers, nanos] = self.driver.ask(&format!("{work} {}", time.as_millis()))?;
        if markers == 0 {
            return Err(format!("the broker has written no marker for {work}").into());
        }

        let cpu_time = self.broker.cpu_time()? - cpu_before;
        Ok([nanos as f64 / 1e9, cpu_time.as_secs_f64()].map(|seconds| seconds / markers as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_counted_and_timed() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(engine_seconds(dir.path(), 1000).iter().all(|nanos| *nanos > 0.0));
    }
}
