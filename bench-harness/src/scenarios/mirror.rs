//! Times `redrive mirror`, which copies the transaction log from a live broker, against reading the same log with
//! `kafka-consumer-perf-test.sh`.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::time::Duration;

use redrive_kafka::{Cluster, Controllers, Kafka, QUIET, output, wait_for};
use serde_json::Value;

use crate::suite::{Bench, Benchmark, Outcome, Unit, Writer, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "mirror",
    "Mirroring a live cluster",
    "Reads all of the transaction log from one broker over loopback, without TLS. The mirror's time is the whole \
     command, which also writes and syncs the log. Kafka's consumer performance tool discards the records, and its \
     fetch time excludes JVM startup and joining the group.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 4], [4, 6]);

const PARTITIONS: u32 = 50;
const MIRROR: &str = "redrive mirror";
const FETCH: &str = "Kafka's consumer, fetch time";
const COMMAND: &str = "Kafka's consumer, whole command";
const LOAD_LIMIT: Duration = Duration::from_secs(300);

fn run(b: &mut Bench) -> Outcome {
    let Some(kafka) = b.kafka() else { return Ok(()) };
    let data = b.dataset(Writer::UpdateHeavy, b.size(2_000, 100_000, 200_000), PARTITIONS)?;
    let dir = b.temp_dir()?;

    let settings =
        |_| QUIET.iter().chain(&["group.initial.rebalance.delay.ms=0"]).map(ToString::to_string).collect();
    let brokers = 1;
    let mut cluster = Cluster::start(&kafka, dir.path(), brokers, Controllers::First, settings)?;
    cluster.create_transaction_log(Some(&data.root))?;
    let is_loaded = |log: &str| {
        (log.matches("Completed loading transaction").count() >= PARTITIONS as usize).then_some(())
    };
    cluster.broker(1).wait_for("the load", LOAD_LIMIT, is_loaded)?;
    let bootstrap = cluster.bootstrap();

    // The log grows while the broker completes prepared transactions. So mirror it until two consecutive copies have
    // the same number of records. Those copies also warm up the broker's fetch path.
    let mut previous = None;
    let records = wait_for("a quiet log", LOAD_LIMIT, || {
        let (records, _) = mirror(b, &bootstrap, data.ids).map_err(std::io::Error::other)?;
        let is_unchanged = previous == Some(records);
        previous = Some(records);
        Ok(is_unchanged.then_some(records))
    })?;

    for _ in b.rounds_up_to(3) {
        let (mirrored, seconds) = mirror(b, &bootstrap, data.ids)?;
        b.record(MIRROR, Unit::Seconds, seconds);
        let (consumed, seconds) = timed(|| consume(&kafka, &bootstrap, records));
        let (consumed, fetch_seconds) = consumed?;
        b.same_answer("records", mirrored, consumed)?;
        b.record(FETCH, Unit::Seconds, fetch_seconds);
        b.record(COMMAND, Unit::Seconds, seconds);
    }

    b.note(&data);
    b.speedup(MIRROR, FETCH).required(1.0);
    b.speedup(MIRROR, COMMAND);
    Ok(())
}

/// Mirrors into a new directory, and returns the number of records and the seconds.
fn mirror(b: &Bench, bootstrap: &str, ids: u64) -> Outcome<(u64, f64)> {
    let out = b.temp_dir()?;
    let (result, seconds) = timed(|| {
        output(b.redrive().args(["mirror", "--bootstrap-server", bootstrap, "--out"]).arg(out.path()))
    });
    result?;

    let replay = b.redrive().args(["replay", "--format", "json"]).arg(out.path()).output()?;
    let replay: Value = serde_json::from_slice(&replay.stdout)?;
    b.same_answer("ids", replay["ids"].as_u64(), Some(ids))?;
    Ok((replay["records"].as_u64().ok_or("the replay counted no records")?, seconds))
}

/// Runs Kafka's tool, and returns the number of records and the fetch time in seconds.
fn consume(kafka: &Kafka, bootstrap: &str, records: u64) -> Outcome<(u64, f64)> {
    let args = format!(
        "--bootstrap-server {bootstrap} --topic __transaction_state --messages {records} --timeout 60000"
    );
    let text = kafka.tool("ConsumerPerformance", &args.split(' ').collect::<Vec<_>>())?;

    // The tool prints a line of column names, and then a line of values. Both have more than five commas, which tells
    // them from its other output.
    let column = |name: &str| {
        let mut rows = text.lines().filter(|line| line.matches(',').count() > 5).map(|line| line.split(", "));
        let headers = rows.next()?;
        let values = rows.next()?;
        let (_, value) = headers.zip(values).find(|(header, _)| *header == name)?;
        value.parse::<u64>().ok()
    };
    let found = column("data.consumed.in.nMsg").zip(column("fetch.time.ms"));
    let (records, ms) = found.ok_or_else(|| format!("unexpected output from ConsumerPerformance: {text}"))?;
    Ok((records, ms as f64 / 1000.0))
}
