//! Load times of a real broker on the same log.
//!
//! A new broker adopts a copy of the log when it creates the topic, and logs each load time:
//!
//! ```text
//! Finished loading 2500125 transaction metadata from __transaction_state-1 in 9342 milliseconds,
//!     of which 5120 milliseconds was spent in the scheduler.
//! ```
//!
//! One broker thread loads all partitions in turn while the others wait "in the scheduler". The load time is the sum
//! of the logged times minus those waits.
//!
//! Each startup gives two figures. The first load runs in a cold JVM, as after a crash. For the second, the process is
//! suspended until its controller fences the broker. On resuming, the broker loses its partitions, is re-elected and
//! loads them again with compiled code, as after a failover.
//!
//! The broker uses the same garbage collector and compilers as Kafka's start script, and also sets `-Xms` equal to
//! `-Xmx`. Its heap is larger than the script's: ten million ids do not fit in the default 1 GB.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use kafka_protocol::messages::ListTransactionsRequest;
use redrive::transaction_log::TransactionState;
use redrive_kafka::{Cluster, Controllers, Jvm, Kafka, QUIET, Signal, wait_for};

use crate::data;
use crate::error::{BenchError, Outcome};
use crate::page_cache::{self, Cache};

const LOAD_LIMIT: Duration = Duration::from_secs(1200);
/// The numbers of a partition's loads, in the order in which the broker logs them.
const FIRST_LOAD: usize = 0;
const SECOND_LOAD: usize = 1;
/// Logged by the controller when it fences a broker.
pub(crate) const FENCING: &str = "because its session has timed out";
/// The node ids of the cluster's only broker and of its controller.
pub(crate) const BROKER: i32 = 1;
pub(crate) const CONTROLLER: i32 = 2;

/// Finds or downloads Kafka. Its heap is half the memory; the other half caches the log.
pub(crate) fn fetch(version: &str, cache: &Path) -> Result<Kafka, BenchError> {
    let kafka = Kafka::fetch(version, cache)
        .map_err(|error| BenchError::Broker(format!("{error}; it needs JDK 25 and Maven 3.10")))?;
    let half_of_memory_mib = (crate::facts::memory_bytes() >> 20) / 2;
    Ok(kafka.with_jvm(Jvm::Production { heap_mib: half_of_memory_mib }))
}

/// Starts a cluster in `dir`. Each node has these settings, and the [`QUIET`] ones.
pub(crate) fn start(
    kafka: &Kafka,
    dir: &Path,
    brokers: usize,
    controllers: Controllers,
    settings: &[&str],
) -> Outcome<Cluster> {
    let settings_of_node = |_| QUIET.iter().chain(settings).map(ToString::to_string).collect();
    Ok(Cluster::start(kafka, dir, brokers, controllers, settings_of_node)?)
}

/// Runs a broker in `dir` on a copy of the log directory `root`, and checks its answers against a replay. Returns the
/// seconds of the first load and of the load after re-election. If the page cache was not warm, it also returns the
/// reason.
pub(crate) fn load(kafka: &Kafka, root: &Path, dir: &Path) -> Outcome<([f64; 2], Option<String>)> {
    let expected = Expected::of(root)?;
    let count = format!("transaction.state.log.num.partitions={}", expected.partitions);
    let settings = [&count, "log.cleaner.enable=false"];
    let brokers = 1;
    let mut cluster = start(kafka, dir, brokers, Controllers::Dedicated, &settings)?;

    // The broker adopts the copied partitions when it creates the topic.
    let copy = cluster.broker(BROKER).log_dir();
    let mut files = data::partition_files(root)?;
    // The new cluster has its own topic id and leader epochs.
    files.retain(|file| !file.ends_with("partition.metadata") && !file.ends_with("leader-epoch-checkpoint"));
    data::copy(&files, root, &copy)?;
    let warm_up = || page_cache::bring_and_check(&data::segments(&copy)?, Cache::Warm);

    // The first load runs in a new JVM.
    let first_warm_up = warm_up()?;
    cluster.create_transaction_log(None)?;
    let first_seconds = expected.wait_for_load(&mut cluster, FIRST_LOAD)?;

    // A fenced broker loses its partitions, and loads them again once it is re-elected.
    cluster.broker(BROKER).signal(Signal::SIGSTOP)?;
    cluster.broker(CONTROLLER).wait_for("fencing", LOAD_LIMIT, |log| log.contains(FENCING).then_some(()))?;
    let second_warm_up = warm_up()?;
    cluster.broker(BROKER).signal(Signal::SIGCONT)?;
    let second_seconds = expected.wait_for_load(&mut cluster, SECOND_LOAD)?;

    let why_not_warm = first_warm_up.err().or(second_warm_up.err());
    Ok(([first_seconds, second_seconds], why_not_warm))
}

/// Gives a stopped broker the logs of a store. It removes the broker's files whose names have one of the `removed`
/// endings, and copies the store's files that have one of the `copied` endings. The cluster's metadata stays.
pub(crate) fn replace_logs(store: &Path, broker: &Path, removed: &[&str], copied: &[&str]) -> Outcome {
    let files = |dir: &Path, endings: &[&str]| {
        let mut files = data::files_below(dir)?;
        files.retain(|file| !file.starts_with(dir.join("__cluster_metadata-0")));
        files.retain(|file| endings.iter().any(|ending| file.to_string_lossy().ends_with(ending)));
        Outcome::Ok(files)
    };
    files(broker, removed)?.iter().try_for_each(std::fs::remove_file)?;
    data::copy(&files(store, copied)?, store, broker)
}

/// The state that a broker must load.
struct Expected {
    partitions: usize,
    ids: u64,
    /// The ids that are in the state `Ongoing`.
    ongoing: BTreeSet<String>,
}

impl Expected {
    fn of(root: &Path) -> Outcome<Self> {
        let loaded = redrive::replay(root)?.run()?;
        let numbers = loaded.partitions.iter().map(|one| one.topic_partition.partition as usize);
        let highest_plus_one = numbers.map(|number| number + 1).max().unwrap_or(0);
        let has_gaps = highest_plus_one != loaded.partitions.len();
        let ongoing = loaded.maps().flat_map(|map| map.in_states(&[TransactionState::Ongoing]));
        Ok(Self {
            // If the partition numbers have gaps, the directory is from one broker of a cluster, and the real count is
            // unknown. Assume at least Kafka's default of 50.
            partitions: if has_gaps { highest_plus_one.max(50) } else { highest_plus_one },
            ids: loaded.maps().map(|map| map.len()).sum::<Result<usize, _>>()? as u64,
            ongoing: ongoing.map(|entry| Ok(entry?.id().into_owned())).collect::<Outcome<_>>()?,
        })
    }

    /// Waits until every partition has finished its `nth` load (from 0), checks the loaded state, and returns the load
    /// time in seconds.
    fn wait_for_load(&self, cluster: &mut Cluster, nth: usize) -> Outcome<f64> {
        let finished = |log: &str| {
            let finished_loads = nth_loads(&loads(log), nth);
            (finished_loads.len() == self.partitions).then_some(finished_loads)
        };
        let loads = cluster.broker(BROKER).wait_for("the load", LOAD_LIMIT, finished)?;

        let ids: u64 = loads.iter().map(|load| load.ids).sum();
        if ids != self.ids {
            return Err(format!("Kafka loaded {ids} ids, but redrive loaded {}", self.ids).into());
        }

        let request = ListTransactionsRequest::default().with_state_filters(vec!["Ongoing".into()]);
        let list = wait_for("ListTransactions", LOAD_LIMIT, || {
            let response = cluster.call(&request)?;
            Ok((response.error_code == 0).then_some(response))
        })?;
        let ongoing =
            list.transaction_states.iter().map(|state| state.transactional_id.to_string()).collect();
        if let Some(id) = self.ongoing.symmetric_difference(&ongoing).next() {
            return Err(format!("Kafka and redrive disagree on whether {id:?} is Ongoing").into());
        }

        let loading_ms: u64 = loads.iter().map(|load| load.ms.saturating_sub(load.scheduler_ms)).sum();
        Ok(loading_ms as f64 / 1e3)
    }
}

/// A "Finished loading" line of a broker's log.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LoggedLoad {
    partition: String,
    ids: u64,
    ms: u64,
    scheduler_ms: u64,
}

/// The finished loads in a broker's log.
fn loads(log: &str) -> Vec<LoggedLoad> {
    let parse = |line: &str| {
        let (_, rest) = line.split_once("Finished loading ")?;
        let (ids, rest) = rest.split_once(" transaction metadata from ")?;
        let (partition, rest) = rest.split_once(" in ")?;
        let (ms, rest) = rest.split_once(" milliseconds, of which ")?;
        let (scheduler_ms, _) = rest.split_once(" milliseconds was spent in the scheduler")?;
        let ids = ids.parse().ok()?;
        let ms = ms.parse().ok()?;
        Some(LoggedLoad {
            partition: partition.to_owned(),
            ids,
            ms,
            scheduler_ms: scheduler_ms.parse().ok()?,
        })
    };
    log.lines().filter_map(parse).collect()
}

/// The ids of the last partition that a broker has loaded.
pub(crate) fn loaded_ids(log: &str) -> Option<u64> {
    loads(log).last().map(|load| load.ids)
}

/// Returns the `nth` load (from 0) of each partition that has been loaded that often.
fn nth_loads(loads: &[LoggedLoad], nth: usize) -> Vec<LoggedLoad> {
    let earlier_loads_of_partition =
        |at: usize| loads[..at].iter().filter(|load| load.partition == loads[at].partition).count();
    (0..loads.len()).filter(|&at| earlier_loads_of_partition(at) == nth).map(|at| loads[at].clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lines as broker 4.4.0 writes them.
    #[test]
    fn finished_loading_lines_are_parsed_and_grouped_by_load() {
        let log = "\
[2026-11-30T20:15:02,119] INFO Loading transaction metadata from __transaction_state-1 at epoch 3 (x)
[2026-11-30T20:15:11,461] INFO [Transaction State Manager 1]: Finished loading 2500125 transaction metadata from \
__transaction_state-1 in 9342 milliseconds, of which 5120 milliseconds was spent in the scheduler. (x)
[2026-11-30T20:15:11,461] INFO Completed loading transaction metadata from __transaction_state-1 (x)
";
        let load = |partition: &str, ids| LoggedLoad {
            partition: partition.to_owned(),
            ids,
            ms: 9342,
            scheduler_ms: 5120,
        };
        assert_eq!(loads(log), [load("__transaction_state-1", 2_500_125)]);

        let loads = [load("a", 1), load("b", 2), load("a", 3), load("a", 4)];
        assert_eq!(nth_loads(&loads, 0), [load("a", 1), load("b", 2)]);
        assert_eq!(nth_loads(&loads, 1), [load("a", 3)]);
    }
}
