//! Checks `redrive profile`'s model of the group coordinator's load time against Kafka 4.x and 3.9. These two
//! *generations* have different coordinators. A run at the full size also fits the model's coefficients again.

use std::path::Path;

use redrive_kafka::{Jvm, Kafka};
use serde_json::Value;

use super::kafka_model::{compare, fit};
use super::offsets_logs::{generate, kafka_load};
use crate::broker;
use crate::suite::{Bench, Benchmark, Outcome, Unit, stdout_of};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "offsets-model",
    "Estimate of Kafka's load time for consumer offsets",
    "The uncalibrated estimates of `redrive profile` against both generations of the group coordinator, on three log \
     shapes. Of these, only the Streams log on 4.x was used to fit the model.",
    run,
)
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
const SCATTERED: &str = "scattered updates";
const SCRUBBED: &str = "scrubbed collections";

/// A name, the number of keys, and the options of `redrive generate`.
type Shape = (&'static str, u64, &'static str);

const FOR_VALIDATION: [Shape; 3] = [
    ("Streams", 20_000, "streams --transactions=50 --batch-records=4 --group-keys=40 --window=16"),
    ("large groups", 200_000, "flink --transactions=20 --group-keys=1000 --metadata-bytes=40"),
    (
        "mixed",
        500_000,
        "update-heavy --transactions=4 --batch-records=3 --transactional=0.3 --tombstones=0.1",
    ),
];

/// Each shape stresses one or two terms of the model.
const FOR_FITTING: [Shape; 13] = [
    ("short", 10_000, "update-heavy --transactions=30"),
    ("batches of 10", 100_000, "update-heavy --transactions=50"),
    ("batches of 100", 1000, "flink --transactions=4000"),
    ("batches of 1", 10_000, "update-heavy --transactions=300 --batch-records=1"),
    ("long metadata", 10_000, "update-heavy --transactions=100 --metadata-bytes=600"),
    ("compacted", 2_000_000, "distinct"),
    ("transactions of 1", 10_000, "streams --transactions=30 --batch-records=1"),
    ("transactions of 30", 100_000, "streams --transactions=10 --batch-records=30"),
    ("transactions on one topic", 10_000, "streams --transactions=25 --batch-records=4 --group-keys=10"),
    ("transactions of 10", 10_000, "streams --transactions=100 --batch-records=10 --group-keys=10"),
    ("transactions of 3", 50_000, "streams --transactions=16 --batch-records=3"),
    ("many transactions of 1", 10_000, "streams --transactions=110 --batch-records=1"),
    (
        "Streams in 25 partitions",
        20_000,
        "streams --transactions=50 --batch-records=4 --group-keys=40 --window=16 --partitions=25",
    ),
];

fn run(b: &mut Bench) -> Outcome {
    let new = b.kafka();
    let old = new.as_ref().and_then(|_| {
        broker::fetch(OLD_VERSION, &b.options.cache).map_err(|reason| b.skip("Kafka 3.9", reason)).ok()
    });

    for (generation, kafka) in [("4", new), ("3", old)] {
        let kafka = kafka.map(|kafka| kafka.with_jvm(Jvm::Production { heap_mib: HEAP_MIB }));
        for shape in FOR_VALIDATION {
            let name = format!("{}, {generation}.x", shape.0);
            let (estimate, times) = measure(b, shape, generation, kafka.as_ref(), b.kafka_rounds())?;
            let estimate = estimate["seconds"].as_f64().ok_or("profile gave no estimate")?;
            b.record(format!("{name}, estimate"), Unit::Seconds, estimate);
            if !times.is_empty() {
                compare(b, &name, estimate, times);
            }
        }
        if let Some(kafka) = kafka.filter(|_| b.size(false, false, true)) {
            refit(b, generation, &kafka)?;
        }
    }

    b.note(format!("Each shape is the only log of a newly started broker with a heap of {HEAP_MIB} MiB."));
    Ok(())
}

/// Returns the broker's entry in the output of `redrive profile`, and the times of `loads` new brokers, if there is a Kafka.
fn measure(
    b: &Bench,
    (_, keys, options): Shape,
    generation: &str,
    kafka: Option<&Kafka>,
    loads: usize,
) -> Outcome<(Value, Vec<f64>)> {
    let options = format!("{options} {}", if generation == "3" { "--no-topic-ids" } else { "" });
    let logs = generate(b, keys.div_ceil(b.size(1000, 1, 1)), &options)?;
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
        let (estimate, times) = measure(b, shape, generation, Some(kafka), 1)?;
        let &[seconds] = &times[..] else { continue };
        b.record(format!("fitting: {}, {generation}.x", shape.0), Unit::Seconds, seconds);

        // The last term is the JVM's warm-up.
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
