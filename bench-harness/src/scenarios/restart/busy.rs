//! The window of a broker that is killed while it is busy: from the restart to the coordinator's first answer, and to the last
//! of the markers that the kill has left unwritten.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use kafka_protocol::messages::ListOffsetsRequest;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::protocol::StrBytes;
use redrive::log_dir::files::layout::CLEAN_SHUTDOWN;
use redrive_kafka::{Cluster, Controllers, Kafka, wait_for};
use redrive_wire::{Client, Producer, Protocol};
use tempfile::TempDir;

use super::kill_after_reply;
use crate::broker::{self, BROKER};
use crate::scenarios::decided::{self, Decided, ORDERS, STATE_PARTITIONS};
use crate::scenarios::nodes::{WAIT_LIMIT, finish_writeback};
use crate::suite::{Bench, Outcome, Unit};

/// The first argument of this file's child processes.
pub(super) const CHILD: &str = "busy";
const CASES: [&str; 2] = ["busy store, first answer", "busy store, last marker"];
/// The partitions of each transaction.
const WIDTH: i32 = 4;

pub(super) fn run(b: &mut Bench) -> Outcome {
    let decided =
        Decided { partitions: b.size(6, 500, 500), transactions: b.size(60, 8000, 8000), width: WIDTH };
    b.record("busy partitions", Unit::Count, decided.partitions.into());
    b.record("decided transactions", Unit::Count, decided.transactions.into());

    for _ in b.fewest_rounds() {
        let dir = killed_store(b, decided)?;
        finish_writeback(b)?;
        let [opened, first_answer, last_marker] = in_child(b, "resume", dir.path(), decided)?;
        b.record("busy store, open", Unit::Seconds, opened);
        b.record(CASES[0], Unit::Seconds, first_answer);
        b.record(CASES[1], Unit::Seconds, last_marker);
    }

    if let Some(kafka) = b.kafka() {
        measure_kafka(b, &kafka, decided)?;
        b.note("Kafka restarts on a copy of the killed store's segments, and its time includes the start of its JVM.");
    }
    Ok(())
}

fn killed_store(b: &Bench, decided: Decided) -> Outcome<TempDir> {
    let dir = b.temp_dir()?;
    in_child::<()>(b, "decide", dir.path(), decided)?;
    Ok(dir)
}

fn in_child<T: serde::de::DeserializeOwned>(
    b: &Bench,
    step: &str,
    path: &Path,
    decided: Decided,
) -> Outcome<T> {
    let path = path.to_str().ok_or("the data directory's path is not UTF-8")?;
    kill_after_reply(
        b,
        &[CHILD, step, path, &decided.partitions.to_string(), &decided.transactions.to_string()],
    )
}

/// Either decides the transactions and waits for its kill, or restarts and replies with the times.
pub(super) fn child(arguments: &[String]) -> Outcome {
    let [step, path, partitions, transactions] = arguments else {
        return Err("expected a step, a directory and two numbers".into());
    };
    let decided =
        Decided { partitions: partitions.parse()?, transactions: transactions.parse()?, width: WIDTH };

    if step == "decide" {
        let _store = decided.create(path.as_ref())?;
        println!("null");
        thread::sleep(WAIT_LIMIT);
        return Err("the process was not killed".into());
    }
    let window = decided.resume(path.as_ref(), decided::options(), || {})?;
    println!("{}", serde_json::to_string(&[window.opened, window.first_answer, window.last_marker])?);
    Ok(())
}

fn measure_kafka(b: &mut Bench, kafka: &Kafka, decided: Decided) -> Outcome {
    let dir = b.temp_dir()?;
    let count = format!("transaction.state.log.num.partitions={STATE_PARTITIONS}");
    let mut cluster = broker::start(kafka, dir.path(), 1, Controllers::Dedicated, &[&count])?;
    cluster.create_transaction_log(None)?;

    let address = cluster.broker(BROKER).address().parse()?;
    let new_client = || {
        let mut client = Client::new(&[address]);
        // A shorter pause would take processor time from Kafka's load.
        client.retry_backoff = Duration::from_millis(10);
        client
    };
    new_client().create_topic(ORDERS, decided.partitions, 1, &[])?;
    wait_for_stable_offsets(&cluster, &vec![0; decided.partitions as usize])?;

    for _ in 0..b.kafka_rounds() {
        // A broker that has shut down is fenced already, so its restart does not wait for a session to expire.
        cluster.broker(BROKER).stop()?;
        replace_logs(killed_store(b, decided)?.path(), &cluster.broker(BROKER).log_dir())?;
        finish_writeback(b)?;

        let started = Instant::now();
        cluster.broker(BROKER).restart()?;
        Producer::init(new_client(), "first", Protocol::V2)?;
        let first_answer = started.elapsed();
        wait_for_stable_offsets(&cluster, &decided.record_ends())?;
        let last_marker = started.elapsed();

        let records = new_client().read_committed(ORDERS, 0)?.len() as i64;
        b.same_answer("Kafka's committed records", records, decided.committed_records()[0])?;
        for (case, time) in CASES.into_iter().zip([first_answer, last_marker]) {
            b.record(format!("{case}, Kafka"), Unit::Seconds, time.as_secs_f64());
            b.speedup(case, format!("{case}, Kafka"));
        }
    }
    Ok(())
}

/// Leaves a stopped broker's directory as after a kill, with the store's segments. Recovery rebuilds their indexes.
fn replace_logs(store: &Path, broker: &Path) -> Outcome {
    let of_logs = [".log", "index", ".snapshot", "-offset-checkpoint", "-epoch-checkpoint", CLEAN_SHUTDOWN];
    broker::replace_logs(store, broker, &of_logs, &[".log"])
}

/// Waits until the last stable offset of each partition has reached its offset in `ends`.
fn wait_for_stable_offsets(cluster: &Cluster, ends: &[i64]) -> Outcome {
    const LATEST: i64 = -1;
    const READ_COMMITTED: i8 = 1;
    let partition =
        |number| ListOffsetsPartition::default().with_partition_index(number).with_timestamp(LATEST);
    let topic = ListOffsetsTopic::default()
        .with_name(StrBytes::from_static_str(ORDERS).into())
        .with_partitions((0..ends.len() as i32).map(partition).collect());
    let request = ListOffsetsRequest::default()
        .with_replica_id((-1).into())
        .with_isolation_level(READ_COMMITTED)
        .with_topics(vec![topic]);

    Ok(wait_for("the last stable offsets", WAIT_LIMIT, || {
        let response = cluster.call(&request)?;
        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let reached =
            partitions.filter(|one| one.error_code == 0 && one.offset >= ends[one.partition_index as usize]);
        Ok((reached.count() == ends.len()).then_some(()))
    })?)
}
