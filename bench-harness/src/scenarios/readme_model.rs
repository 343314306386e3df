//! Checks `redrive profile`'s model of Kafka's load time on the log of the README's first command: the live records of
//! the `txn-state-50` fixture, repeated under new ids as `redrive-replay --grow-to` does.

use std::fs;
use std::num::NonZero;
use std::path::Path;

use redrive::Offset;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::transaction_log::{encode_key, partition_for};

use super::kafka_model::{HEAP_MIB, compare, estimate, observe, total_seconds};
use crate::dataset::SHIPPED;
use crate::suite::{Bench, Benchmark, Outcome, Unit};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "readme-model",
    "Estimate of Kafka's load time for the README's log",
    "The uncalibrated estimate of `redrive profile` against a broker, on 2 M compacted ids in 50 partitions.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([1, 1], [6, 6]);

const PARTITIONS: NonZero<u32> = NonZero::new(50).unwrap();

fn run(b: &mut Bench) -> Outcome {
    let logs = b.temp_dir()?;
    write_log(logs.path(), b.size(2000, 2_000_000, 2_000_000))?;
    let mut estimates = estimate(b, logs.path(), HEAP_MIB)?;
    estimates.sort_by_key(|load| load.partition);
    let estimated = total_seconds(&estimates);
    b.record("2 M ids, estimate", Unit::Seconds, estimated);

    let Some(kafka) = b.kafka() else { return Ok(()) };
    let mut times = Vec::new();
    for _ in 0..b.kafka_rounds() {
        times.push(total_seconds(&observe(b, &kafka, logs.path(), HEAP_MIB, &estimates)?));
    }
    compare(b, "2 M ids", estimated, times);
    Ok(())
}

/// Writes one record for each of `ids` new ids, and one segment for each partition.
fn write_log(directory: &Path, ids: usize) -> Outcome {
    let fixture = redrive::replay(SHIPPED)?.run()?;
    let samples = fixture.maps().flat_map(|map| map.iter()).collect::<Result<Vec<_>, _>>()?;

    // The next offset and the bytes of each partition.
    let mut partitions = vec![(0, Vec::new()); PARTITIONS.get() as usize];
    for (number, sample) in samples.iter().cycle().take(ids).enumerate() {
        let id = format!("{}-{number}", sample.id());
        let mut key = Vec::new();
        encode_key(id.as_bytes(), &mut key)?;
        let record = NewRecord { key: Some(&key), value: Some(sample.value()), ..NewRecord::default() };

        let (offset, bytes) = &mut partitions[partition_for(id.as_bytes(), PARTITIONS) as usize];
        bytes.extend(BatchBuilder::new(Offset(*offset)).leader_epoch(0).push(&record)?.build()?);
        *offset += 1;
    }

    for (number, (_, bytes)) in partitions.iter().enumerate() {
        let partition = directory.join(format!("__transaction_state-{number}"));
        fs::create_dir(&partition)?;
        fs::write(partition.join("00000000000000000000.log"), bytes)?;
    }
    Ok(())
}
