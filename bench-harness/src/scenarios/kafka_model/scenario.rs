//! Has a broker load logs of several shapes, and compares its load times with the estimates of `redrive profile`. A run
//! at the full size also tries a small heap, and fits the model's coefficients again.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use redrive_kafka::{Controllers, Jvm, Kafka};
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use super::fit::fit;
use super::shapes::{self, Shape};
use crate::broker;
use crate::suite::{Bench, Benchmark, Outcome, Unit, stdout_of};

pub(in crate::scenarios) const BENCHMARK: Benchmark = Benchmark::new(
    "kafka-model",
    "Estimate of Kafka's load time",
    "The uncalibrated estimates of `redrive profile` against a broker, on five log shapes that were not used to fit \
     the model.",
    run,
)
// Disk space and then memory, each at the default and at the full size.
.gib([3, 4], [6, 8]);

pub(in crate::scenarios) const HEAP_MIB: u64 = 6144;
/// The validation logs fill almost nine tenths of this heap.
const SMALL_HEAP_MIB: u64 = 660;
/// The quantities from which the model computes a load time. Each is a field of `work` in the profile's JSON.
const TERMS: [&str; 5] = ["records", "bytes", "topicPartitions", "ids", "liveTopicPartitions"];

/// An estimated or observed load in `profile.json`.
#[derive(Deserialize)]
pub(in crate::scenarios) struct PartitionLoad {
    pub(in crate::scenarios) partition: usize,
    seconds: f64,
    ids: Option<u64>,
    #[serde(default)]
    work: Value,
}

fn run(b: &mut Bench) -> Outcome {
    let shapes = shapes::for_validation();
    // The values are for a smoke, a default and a full run.
    let is_full = b.size(false, false, true);
    let logs = write_logs(b, &shapes)?;
    let estimates = estimate(b, logs.path(), HEAP_MIB)?;
    for ((name, _), estimate) in shapes.iter().zip(&estimates) {
        b.record(format!("{name}, estimate"), Unit::Seconds, estimate.seconds);
    }

    let Some(kafka) = b.kafka() else { return Ok(()) };
    let mut times = vec![Vec::new(); shapes.len()];
    for _ in 0..b.kafka_rounds() {
        for load in observe(b, &kafka, logs.path(), HEAP_MIB, &estimates)? {
            times[load.partition].push(load.seconds);
        }
    }
    for (((name, _), estimate), times) in shapes.iter().zip(&estimates).zip(times) {
        compare(b, name, estimate.seconds, times);
    }
    b.note(format!("Each shape is one partition of a newly started broker with a heap of {HEAP_MIB} MiB."));

    if !is_full {
        return Ok(());
    }
    compare_in_small_heap(b, &kafka, logs.path(), &estimates)?;
    drop(logs);
    refit(b, &kafka)
}

/// Compares the total load time of all shapes with its estimate, in a heap that they almost fill. `expected` has the
/// ids that the broker must find in each partition.
fn compare_in_small_heap(b: &mut Bench, kafka: &Kafka, logs: &Path, expected: &[PartitionLoad]) -> Outcome {
    let name = format!("all five in {SMALL_HEAP_MIB} MiB");
    let estimated = total_seconds(&estimate(b, logs, SMALL_HEAP_MIB)?);
    let mut observed = Vec::new();
    for _ in 0..b.kafka_rounds() {
        observed.push(total_seconds(&observe(b, kafka, logs, SMALL_HEAP_MIB, expected)?));
    }

    b.record(format!("{name}, estimate"), Unit::Seconds, estimated);
    compare(b, &name, estimated, observed);
    b.note("The small-heap case helped to set the heap term, so it is not an independent check.");
    Ok(())
}

pub(in crate::scenarios) fn total_seconds(loads: &[PartitionLoad]) -> f64 {
    loads.iter().map(|load| load.seconds).sum()
}

/// Records Kafka's times, and declares their ratio to the estimate. The longer time is always the numerator, and the
/// required ratio is that end of the estimate's range.
pub(in crate::scenarios) fn compare(b: &mut Bench, name: &str, estimate: f64, times: Vec<f64>) {
    let [estimated, observed] = ["estimate", "Kafka"].map(|side| format!("{name}, {side}"));
    for seconds in &times {
        b.record(&observed, Unit::Seconds, *seconds);
    }
    let is_low = estimate < crate::statistics::median(times);
    let ratio = if is_low { b.cost(observed, estimated) } else { b.cost(estimated, observed) };
    ratio.required(if is_low { 2.0 } else { 3.0 }).goal(1.25);
}

/// Measures the fitting shapes, and notes the coefficients for this machine.
fn refit(b: &mut Bench, kafka: &Kafka) -> Outcome {
    let shapes = shapes::for_fitting();
    let logs = write_logs(b, &shapes)?;
    let estimates = estimate(b, logs.path(), HEAP_MIB)?;
    let mut samples = Vec::new();
    for _ in b.rounds_up_to(1) {
        for (order, load) in observe(b, kafka, logs.path(), HEAP_MIB, &estimates)?.iter().enumerate() {
            let (shape_name, _) = shapes[load.partition];
            b.record(format!("fitting: {shape_name}"), Unit::Seconds, load.seconds);

            // Each quantity is in billions, so that its coefficient comes out in nanoseconds.
            let mut terms = [0.0_f64; TERMS.len() + 1];
            for (term, name) in terms.iter_mut().zip(TERMS) {
                *term = estimates[load.partition].work[name].as_f64().ok_or(name)? / 1e9;
            }
            // One more term stands for the JVM's warm-up, which delays only the first load.
            if order == 0 {
                terms[TERMS.len()] = 1.0;
            }
            samples.push((terms, load.seconds));
        }
    }

    let [nanos @ .., warm_up] = fit(&samples);
    let terms: Vec<_> = TERMS.iter().zip(nanos).map(|(name, nanos)| format!("`{name}` {nanos:.1}")).collect();
    b.note(format!("A fit to this run gives {warm_up:.2} s of warm-up, and in ns: {}.", terms.join(", ")));
    Ok(())
}

/// Writes a log directory with one partition for each shape.
fn write_logs(b: &Bench, shapes: &[(&str, Shape)]) -> Outcome<TempDir> {
    let dir = b.temp_dir()?;
    let shrink = b.size(1000, 1, 1);
    for (partition, (_, shape)) in shapes.iter().enumerate() {
        shape.write(&dir.path().join(format!("__transaction_state-{partition}")), shrink)?;
    }
    Ok(dir)
}

/// Runs `redrive profile` and returns the loads at a JSON pointer.
fn profile(b: &Bench, args: [&OsStr; 2], pointer: &str) -> Outcome<Vec<PartitionLoad>> {
    let stdout = stdout_of(b.redrive().args(["profile", "--runs=0", "--format=json"]).args(args))?;
    let report: Value = serde_json::from_slice(&stdout)?;
    let loads = report.pointer(pointer).ok_or(pointer)?;
    Ok(Vec::deserialize(loads)?)
}

pub(in crate::scenarios) fn estimate(b: &Bench, logs: &Path, heap_mib: u64) -> Outcome<Vec<PartitionLoad>> {
    profile(b, [format!("--broker-heap={heap_mib}M").as_ref(), logs.as_ref()], "/kafka/brokers/0/partitions")
}

/// Has a new broker load a copy of the logs, and checks that it found the `expected` ids in each partition. Returns the
/// loads in the order in which they ran.
pub(in crate::scenarios) fn observe(
    b: &Bench,
    kafka: &Kafka,
    logs: &Path,
    heap_mib: u64,
    expected: &[PartitionLoad],
) -> Outcome<Vec<PartitionLoad>> {
    let dir = b.temp_dir()?;
    let kafka = kafka.clone().with_jvm(Jvm::Production { heap_mib });
    let count = format!("transaction.state.log.num.partitions={}", expected.len());
    let brokers = 1;
    let mut cluster = broker::start(&kafka, dir.path(), brokers, Controllers::First, &[&count])?;
    cluster.create_transaction_log(Some(logs))?;

    let broker = cluster.broker(1);
    let ending = broker.wait_for("the load", Duration::from_secs(300), |log| {
        if log.contains("OutOfMemoryError") {
            return Some(Err(format!("Kafka ran out of its {heap_mib} MiB of heap")));
        }
        let completed = log.matches("Completed loading transaction metadata").count();
        (completed >= expected.len()).then_some(Ok(()))
    })?;
    ending?;
    broker.kill();

    let loads =
        profile(b, ["--broker-log".as_ref(), broker.log_file().as_ref()], "/observedWindows/0/partitions")?;
    b.same_answer("partitions", loads.len(), expected.len())?;
    for load in &loads {
        b.same_answer("ids", load.ids, expected[load.partition].work["ids"].as_u64())?;
    }
    Ok(loads)
}
