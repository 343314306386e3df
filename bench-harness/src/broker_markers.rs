//! Transaction markers written by a real broker, compared with the engine.
//!
//! Eight producers each write a record to the same fifty partitions and commit. Neither side syncs its markers. A
//! broker does more for a marker than write it, so there are three baselines:
//!
//! | baseline | time measured |
//! |---|---|
//! | transactions | everything from the first record; producers run independently |
//! | commits | from the first commit call until `read_committed` consumers can read everything |
//! | bare requests | sequential WriteTxnMarkers requests that end no transaction |
//!
//! The engine's time covers building the list, `end_transactions` and advancing the high watermarks. It is measured
//! again after each broker figure, so both see the same machine conditions.
//!
//! On a busy machine, wall time favours the broker's many threads, so the CPU time of both processes is reported too.
//! The broker's includes opening the transactions and excludes its clients.
//!
//! `MarkerDriver.java` generates the load, and fails unless the logs grow by the markers it counted.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use redrive::log::Log;
use redrive::log_dir::{EndedTransaction, LedLog, MarkerError, end_transactions};
use redrive::sync::Durability;
use redrive::types::TopicPartition;

use crate::broker::{self, Broker};
use crate::error::BenchError;
use crate::markers::{MarkersSize, marker, open_transactions};
use crate::store::{self, NOW_MS, Row};

const PRODUCERS: usize = 8;
const PARTITIONS: usize = 50;
/// Admits a producer as soon as its previous markers are written, instead of 20 ms later.
const EAGER: [&str; 1] = ["add.partitions.to.txn.retry.backoff.ms=1"];
/// Driver commands and their baseline names.
const WORKS: [(&str, &str); 3] =
    [("transactions", "transactions"), ("commits", "commits"), ("requests", "bare requests")];

/// Durations of the broker's workloads.
#[derive(Clone, Copy, Debug)]
pub struct BrokerTimes {
    /// Warm-up of each workload before the first round.
    pub warm_up: Duration,
    /// Duration of each measurement.
    pub figure: Duration,
}

/// Measures a broker and the engine alternately, in temporary directories under `dir`. Jars are kept in `cache`.
///
/// # Errors
/// [`BenchError::Broker`] if the broker cannot run or wrote the wrong number of markers; [`BenchError::Io`].
///
/// # Panics
/// If a log rejects a valid marker.
pub fn rows(
    version: &str,
    cache: &Path,
    dir: &Path,
    size: &MarkersSize,
    times: &BrokerTimes,
) -> Result<Vec<Row>, BenchError> {
    let folder = tempfile::tempdir_in(dir).map_err(BenchError::io("create a directory in", dir))?;
    let mut driven = Driven::start(&broker::jars(version, cache)?, folder.path())?;
    for (work, _) in WORKS {
        driven.nanos(work, times.warm_up)?;
    }
    let name = format!("{PRODUCERS} transactions × {PARTITIONS} logs, per marker");
    let row = |name: &str, called: &str| Row::new(name, &format!("broker {version}, {called}"));
    let mut rows = WORKS.map(|(_, called)| [row(&name, called), row("broker CPU time", called)]);
    for _ in 0..size.repeats.get() {
        for (rows, (work, _)) in rows.iter_mut().zip(WORKS) {
            let limits = driven.nanos(work, times.figure)?;
            let place = folder.path().join("own");
            fs::create_dir(&place).map_err(BenchError::io("create", &place))?;
            for (row, (nanos, limit)) in
                rows.iter_mut().zip(own(&place, size.markers).into_iter().zip(limits))
            {
                row.nanos.push(nanos);
                row.limit_nanos.push(limit);
            }
            fs::remove_dir_all(&place).map_err(BenchError::io("remove", &place))?;
        }
    }
    driven.broker.stop()?;
    Ok(rows.into_iter().flatten().collect())
}

/// Processor time of this process.
fn processor_time() -> Duration {
    let usage = getrusage(UsageWho::RUSAGE_SELF).expect("it is always known");
    let micros = (usage.user_time() + usage.system_time()).num_microseconds();
    Duration::from_micros(micros.unsigned_abs())
}

/// Returns the engine's wall and CPU nanoseconds per marker.
fn own(place: &Path, count: usize) -> [f64; 2] {
    let partitions: Vec<_> =
        (0..PARTITIONS).map(|number| TopicPartition::new(format!("markers{number}"), 0)).collect();
    let open = |partition: &TopicPartition| Arc::new(store::open(place, &partition.to_string(), true));
    let logs: HashMap<TopicPartition, Arc<Log>> =
        partitions.iter().map(|partition| (partition.clone(), open(partition))).collect();
    assert!(logs.values().all(|log| log.durability() == Durability::PageCache));
    let lead = |partition: &TopicPartition| {
        let log = logs.get(partition).map(Arc::clone);
        log.map(|log| LedLog { log, leader_epoch: 0 }).ok_or(MarkerError::UnknownTopicOrPartition)
    };
    // Markers of producer 0 would say that it aborted.
    let producers = 1..PRODUCERS + 1;
    let rounds = count.div_ceil(PRODUCERS * PARTITIONS);
    let mut taken = [Duration::ZERO; 2];
    for _ in 0..rounds {
        logs.values().for_each(|log| open_transactions(log, producers.clone()));
        let (used, started) = (processor_time(), Instant::now());
        let ended = |producer| EndedTransaction {
            marker: marker(producer),
            transaction_version: 0,
            partitions: partitions.clone(),
        };
        let ended: Vec<_> = producers.clone().map(ended).collect();
        let results = end_transactions(&ended, NOW_MS, lead, |_, _| {});
        for log in logs.values() {
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
        }
        taken[0] += started.elapsed();
        taken[1] += processor_time() - used;
        assert!(results.iter().flat_map(|result| &result.partitions).all(Result::is_ok));
    }
    for log in logs.values() {
        let entries = (2 * rounds * PRODUCERS) as i64;
        assert_eq!([log.log_end_offset().0, log.last_stable_offset().0], [entries; 2]);
    }
    taken.map(|taken| taken.as_nanos() as f64 / (rounds * PRODUCERS * PARTITIONS) as f64)
}

/// A broker and the program that makes it write markers; both are killed when they go out of scope.
struct Driven {
    driver: Child,
    answers: BufReader<ChildStdout>,
    said: PathBuf,
    broker: Broker,
}

impl Driven {
    fn start(jars: &Path, folder: &Path) -> Result<Self, BenchError> {
        let broker = Broker::start(jars, folder, PARTITIONS as u32, &EAGER)?;
        let said = folder.join("driver.log");
        let log = File::create(&said).map_err(BenchError::io("create", &said))?;
        let java = Path::new("java");
        let mut driver = Command::new(java)
            .args(["-Xmx512m", "-cp", &format!("{}/*", jars.display())])
            .arg(broker::scripts().join("MarkerDriver.java"))
            .args([broker.address(), PRODUCERS.to_string(), PARTITIONS.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .map_err(BenchError::io("start", java))?;
        let answers = BufReader::new(driver.stdout.take().expect("it is piped"));
        Ok(Self { driver, answers, said, broker })
    }

    /// Runs a workload and returns the broker's wall and CPU nanoseconds per marker.
    fn nanos(&mut self, work: &str, time: Duration) -> Result<[f64; 2], BenchError> {
        let used = self.broker.processor_time()?;
        let mut answer = String::new();
        let asked = writeln!(self.driver.stdin.as_ref().expect("it is piped"), "{work} {}", time.as_millis());
        let heard = asked.and_then(|()| self.answers.read_line(&mut answer));
        let (markers, nanos) = parse(&answer).ok_or_else(|| {
            let said = fs::read(&self.said).unwrap_or_default();
            let said = String::from_utf8_lossy(&said);
            BenchError::Broker(format!(
                "unexpected driver reply {answer:?} to {work} ({heard:?}); its output:\n{said}"
            ))
        })?;
        let used = self.broker.processor_time()? - used;
        Ok([nanos, used.as_nanos() as f64].map(|nanos| nanos / markers))
    }
}

impl Drop for Driven {
    fn drop(&mut self) {
        // Both fail only for one that has ended and been waited for.
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}

/// The number of markers and their nanoseconds, of an answer.
fn parse(answer: &str) -> Option<(f64, f64)> {
    let (markers, nanos) = answer.trim_end().split_once(' ')?;
    let (markers, nanos): (u64, u64) = (markers.parse().ok()?, nanos.parse().ok()?);
    (markers > 0).then_some((markers as f64, nanos as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_counted_and_timed() {
        let dir = tempfile::tempdir().expect("a folder");
        assert!(own(dir.path(), 1000).iter().all(|nanos| *nanos > 0.0));
        assert_eq!(parse("400 1000\n"), Some((400.0, 1000.0)));
        for answer in ["", "400", "0 1000\n", "x 1\n"] {
            assert_eq!(parse(answer), None, "{answer:?}");
        }
    }
}
