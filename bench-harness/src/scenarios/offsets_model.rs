//! Checks `redrive profile`'s model of the group coordinator's load time against Kafka 4.x and 3.9. These two
//! *generations* have different coordinators. A run at the full size also fits the model's coefficients again.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::path::Path;

use redrive_kafka::{Jvm, Kafka};
use serde_json::Value;

use super::kafka_model::{compare, fit};
use super::offsets_logs::{generate, kafka_load};
use crate::broker;
use crate::suite::{Bench, Benchmark, Outcome, Size, Unit, stdout_of};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "offsets-model",
    "Estimate of Kafka's load time for consumer offsets",
    "The uncalibrated estimates of `redrive profile` against both generations of the group coordinator, on three log \
     shapes. Of these, only the Streams log on 4.x was used to fit the model.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 2], [6, 6]);

const HEAP_MIB: u64 = 4096;
/// The last release with the old group coordinator.
const OLD_VERSION: &str = "3.9.1";
/// The quantities from which the model computes a load time. Each is a field of `work` in the profile's JSON, except
/// for `SCATTERED` and `SCRUBBED`, which are computed from such fields.
const TERMS: [&str; 9] = [
    "records",
    "bytes",
    "batches",
    "transactionalRecords",
    "markers",
    "ids",
    SCATTERED,
    "collections",
    SCRUBBED,
];
/// The superseded commits, weighted by the size of the map, because an update of a large map misses the CPU's caches.
const SCATTERED: &str = "scattered updates";
/// The maps and sets that Kafka 4.x creates for transactions, weighted by the cost of removing them from its registry.
const SCRUBBED: &str = "scrubbed collections";

/// A log to generate.
#[derive(Clone, Copy)]
struct OffsetsShape {
    name: &'static str,
    keys: u64,
    /// The options of `redrive generate`.
    options: &'static str,
}

const fn shape(name: &'static str, keys: u64, options: &'static str) -> OffsetsShape {
    OffsetsShape { name, keys, options }
}

const FOR_VALIDATION: [OffsetsShape; 3] = [
    shape("Streams", 20_000, "streams --transactions=50 --batch-records=4 --group-keys=40 --window=16"),
    shape("large groups", 200_000, "flink --transactions=20 --group-keys=1000 --metadata-bytes=40"),
    shape(
        "mixed",
        500_000,
        "update-heavy --transactions=4 --batch-records=3 --transactional=0.3 --tombstones=0.1",
    ),
];

/// Each shape stresses one or two terms of the model.
const FOR_FITTING: [OffsetsShape; 13] = [
    shape("short", 10_000, "update-heavy --transactions=30"),
    shape("batches of 10", 100_000, "update-heavy --transactions=50"),
    shape("batches of 100", 1000, "flink --transactions=4000"),
    shape("batches of 1", 10_000, "update-heavy --transactions=300 --batch-records=1"),
    shape("long metadata", 10_000, "update-heavy --transactions=100 --metadata-bytes=600"),
    shape("compacted", 2_000_000, "distinct"),
    shape("transactions of 1", 10_000, "streams --transactions=30 --batch-records=1"),
    shape("transactions of 30", 100_000, "streams --transactions=10 --batch-records=30"),
    shape("transactions on one topic", 10_000, "streams --transactions=25 --batch-records=4 --group-keys=10"),
    shape("transactions of 10", 10_000, "streams --transactions=100 --batch-records=10 --group-keys=10"),
    shape("transactions of 3", 50_000, "streams --transactions=16 --batch-records=3"),
    shape("many transactions of 1", 10_000, "streams --transactions=110 --batch-records=1"),
    shape(
        "Streams in 25 partitions",
        20_000,
        "streams --transactions=50 --batch-records=4 --group-keys=40 --window=16 --partitions=25",
    ),
];

fn run(b: &mut Bench) -> Outcome {
    let new = b.kafka();
    let mut old = None;
    if new.is_some() {
        match broker::fetch(OLD_VERSION, &b.options.cache) {
            Ok(kafka) => old = Some(kafka),
            Err(reason) => b.skip("Kafka 3.9", reason),
        }
    }

    for (generation, kafka) in [("4", new), ("3", old)] {
        let kafka = kafka.map(|kafka| kafka.with_jvm(Jvm::Production { heap_mib: HEAP_MIB }));
        for shape in FOR_VALIDATION {
            let name = format!("{}, {generation}.x", shape.name);
            let (estimate, times) = measure(b, shape, generation, kafka.as_ref(), b.kafka_rounds())?;
            let estimate = estimate["seconds"].as_f64().ok_or("profile gave no estimate")?;
            b.record(format!("{name}, estimate"), Unit::Seconds, estimate);
            if !times.is_empty() {
                compare(b, &name, estimate, times);
            }
        }
        if b.options.size == Size::Full
            && let Some(kafka) = kafka
        {
            refit(b, generation, &kafka)?;
        }
    }

    b.note(format!("Each shape is the only log of a newly started broker with a heap of {HEAP_MIB} MiB."));
    Ok(())
}

/// Generates a log, and returns the broker's entry in the output of `redrive profile`. Also returns the load times of
/// `loads` new brokers, or no times if `kafka` is `None`.
fn measure(
    b: &Bench,
    shape: OffsetsShape,
    generation: &str,
    kafka: Option<&Kafka>,
    loads: usize,
) -> Outcome<(Value, Vec<f64>)> {
    let options = format!("{} {}", shape.options, if generation == "3" { "--no-topic-ids" } else { "" });
    // A smoke run has a thousandth of the keys.
    let keys = shape.keys.div_ceil(b.size(1000, 1, 1));
    let logs = generate(b, keys, &options)?;
    let estimate = estimate(b, logs.path(), generation)?;
    let Some(kafka) = kafka else { return Ok((estimate, Vec::new())) };
    let times: Outcome<_> = (0..loads).map(|_| kafka_load(b, kafka, logs.path())).collect();
    Ok((estimate, times?))
}

fn estimate(b: &Bench, logs: &Path, generation: &str) -> Outcome<Value> {
    const POINTER: &str = "/consumerOffsets/kafka/brokers/0";
    let options =
        ["profile", "--runs=0", "--format=json", "--coordinator=group", "--kafka-version", generation];
    let stdout = stdout_of(b.redrive().args(options).arg(format!("--broker-heap={HEAP_MIB}M")).arg(logs))?;
    Ok(serde_json::from_slice::<Value>(&stdout)?.pointer_mut(POINTER).ok_or(POINTER)?.take())
}

/// Measures the fitting shapes, and notes the coefficients for this machine.
fn refit(b: &mut Bench, generation: &str, kafka: &Kafka) -> Outcome {
    let mut samples = Vec::new();
    for shape in FOR_FITTING {
        let loads = 1;
        let (estimate, times) = measure(b, shape, generation, Some(kafka), loads)?;
        let &[seconds] = &times[..] else { continue };
        b.record(format!("fitting: {}, {generation}.x", shape.name), Unit::Seconds, seconds);

        // The terms are summed over the partitions, in billions, so that their coefficients come out in nanoseconds.
        // One more term is always 1. Its coefficient is the JVM's warm-up, in seconds.
        let mut terms = [0.0; TERMS.len() + 1];
        terms[TERMS.len()] = 1.0;
        for partition in estimate["partitions"].as_array().ok_or("profile gave no partitions")? {
            let work = |name: &'static str| partition["work"][name].as_u64().ok_or(name);
            for (term, name) in terms.iter_mut().zip(TERMS) {
                let count = match name {
                    SCATTERED => {
                        redrive_tools::scattered_updates(work("records")?, work("markers")?, work("ids")?)
                    }
                    SCRUBBED => redrive_tools::scrubbed_collections(work("collections")?),
                    _ => work(name)?,
                };
                *term += count as f64 / 1e9;
            }
        }
        samples.push((terms, seconds));
    }

    let [nanos @ .., warm_up] = fit(&samples);
    let terms: Vec<_> = TERMS.iter().zip(nanos).map(|(name, nanos)| format!("`{name}` {nanos:.1}")).collect();
    b.note(format!(
        "A fit to this run gives {warm_up:.2} s of warm-up for {generation}.x, and in ns: {}.",
        terms.join(", ")
    ));
    Ok(())
}
