//! Replay throughput on log shapes that occur in production, compared with the plain shape.
//!
//! Every shape starts as a generated update-heavy log and differs from the plain one in one respect. Logs are
//! rewritten for each run, because the size of the writes determines the page cache's folio size and so the cost of
//! mapping a file.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within` takes a time budget in seconds.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::num::NonZero;
use std::path::Path;
use std::{fmt, fs};

use clap::ValueEnum;
use redrive::batch::{BatchBuilder, BatchFrame, Decompressor, Limits, NewRecord};
use redrive::log::{Log, LogConfig};
use redrive::replay::CpuPath;
use redrive::transaction_log::{
    TRANSACTION_STATE_TOPIC, TaggedField, TopicPartitions, Value, encode_key, partition_for,
};
use redrive::types::TopicPartition;
use redrive_tools::generate::{Scenario, Spec, Volume, generate};

use crate::data;
use crate::job::{IdentityName, IoName, Job, Work};
use crate::logs::{self, NOW_MS, ONE_THREAD};
use crate::suite::{Bench, Benchmark, Cache, Outcome, Unit, alternating};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "shapes",
    "Log shapes",
    "Replay throughput on one thread. Each shape differs from a plain update-heavy log in one respect: 50 \
     partitions, ids of 80 to 200 bytes, transactions over 200 partitions or 40 topics, expired ids, small writes, or \
     the next Kafka's tagged field.",
    run,
)
// The GiB of disk space and then of memory, each at the default and the full size.
.gib([2, 4], [2, 4]);

/// Bytes per append, except for [`Shape::SingleAppends`].
const APPEND_BYTES: usize = 8 << 20;
/// A key has a 2-byte version and a 2-byte length before its id.
const KEY_HEADER_BYTES: usize = 4;
/// The tag of the last producer epoch in a value.
const LAST_EPOCH_TAG: u32 = 4;

/// A shape of transaction log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Shape {
    /// The baseline: update-heavy, 4 partitions, 41-byte ids, small transactions
    Plain,
    /// Kafka's default of 50 partitions
    FiftyPartitions,
    /// Ids of 80 to 200 bytes, as Kafka Streams and Flink use
    LongIds,
    /// Transactions over 200 partitions (a quarter of the ids, for a log of similar size)
    WideTransactions,
    /// Transactions over 40 topics (a quarter of the ids, for a log of similar size)
    ManyTopics,
    /// Half the ids expired by multi-record tombstone batches
    HalfExpired,
    /// Written one batch per append, as a broker writes
    SingleAppends,
    /// Each value has the last producer epoch, a tagged field that Kafka adds after 4.4
    LastEpoch,
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// Options of a run.
#[derive(Clone, Debug, clap::Args)]
pub struct ShapesOptions {
    /// Shapes to compare with the plain one [default: all]
    shapes: Vec<Shape>,
    /// Transactional ids per log; each shape takes about 4 kB of disk and page cache per id
    #[arg(long, value_name = "N", default_value = "250000")]
    ids: NonZero<u32>,
    /// Replay threads
    #[arg(long, value_name = "N", default_value = "1")]
    threads: NonZero<usize>,
    /// Keep the logs in a new `shapes-*` directory under --data
    #[arg(long)]
    keep: bool,
}

fn run(b: &mut Bench) -> Outcome {
    let ids = b.size(40, 30_000, 100_000).try_into()?;
    b.note(format!("The plain log has {ids} ids."));
    for shape in Shape::value_variants() {
        match shape {
            Shape::Plain => continue,
            Shape::LastEpoch => b.speedup(shape, Shape::Plain).required(0.87).goal(0.97),
            _ => b.speedup(shape, Shape::Plain).required(0.7).goal(0.9),
        };
    }

    let run = b.options.clone();
    let options = ShapesOptions { shapes: Vec::new(), ids, threads: ONE_THREAD, keep: false };
    measure(b, &run.scratch, &options, &run.program, CpuPath::Auto)
}

/// Writes the logs under `dir`, then loads each once per round, warm, in a fresh process of `program`.
pub(crate) fn measure(
    b: &mut Bench,
    dir: &Path,
    options: &ShapesOptions,
    program: &Path,
    cpu: CpuPath,
) -> Outcome {
    let ShapesOptions { ref shapes, ids, threads, keep } = *options;
    let scratch = tempfile::Builder::new().prefix("shapes-").disable_cleanup(keep).tempdir_in(dir)?;

    let mut logs = Vec::new();
    for &shape in Shape::value_variants() {
        if shape == Shape::Plain || shapes.is_empty() || shapes.contains(&shape) {
            let root = scratch.path().join(shape.to_string());
            let work = Work::Redrive { threads, identity: IdentityName::Exact, io: IoName::Auto, loads: 1 };
            let written = write(shape, ids.get().into(), &root)?;
            logs.push((shape, written, Job { root, work, answer: false }));
        }
    }

    for round in b.rounds_within(10) {
        for (shape, written, job) in alternating(round, &logs) {
            b.cache(&job.root, Cache::Warm)?;
            let once = job.run_in_on(program, cpu)?.times.remove(0);
            b.same_answer(format!("the ids and records of {shape}"), (once.ids, once.records), *written)?;
            b.record(shape, Unit::BytesPerSecond, once.bytes as f64 / once.seconds);
        }
    }
    Ok(())
}

/// Writes a log directory and returns its numbers of live ids and records.
fn write(shape: Shape, ids: u64, path: &Path) -> Outcome<(u64, u64)> {
    let seed = 1;
    let mut spec = Spec::new(Scenario::UpdateHeavy, seed, NOW_MS);
    spec.volume = Volume::Ids(ids);
    spec.partitions = 4.try_into()?;
    match shape {
        Shape::FiftyPartitions => spec.partitions = 50.try_into()?,
        Shape::WideTransactions | Shape::ManyTopics => spec.volume = Volume::Ids(ids.div_ceil(4)),
        Shape::HalfExpired => spec.ends.tombstones = 0.5,
        Shape::Plain | Shape::LongIds | Shape::SingleAppends | Shape::LastEpoch => {}
    }

    let source = path.with_extension("source");
    let summary = generate(&spec, &source, &mut ())?;
    let segments = data::segments(&source)?;

    // The generated log is appended to a new one, which gives its files the shape's batches and size of writes.
    let root = logs::root(path);
    let config = || LogConfig { segment_bytes: 100 << 20, ..LogConfig::default() };
    for number in summary.partitions.iter().map(|written| written.partition) {
        let partition = TopicPartition::new(TRANSACTION_STATE_TOPIC, number);
        let log = root.create(&partition, None, config(), NOW_MS)?;
        for segment in segments.iter().filter(|file| file.starts_with(source.join(partition.to_string()))) {
            append_reshaped(&log, &fs::read(segment)?, shape, spec.partitions)?;
        }
        log.update_high_watermark(log.log_end_offset())?;
    }

    fs::remove_dir_all(source)?;
    let no_broker_epoch = -1;
    root.close(no_broker_epoch)?;
    let total = summary.total();
    Ok((total.ids, total.records))
}

/// Appends the batches of a generated segment to `log`, with the keys, values and size of writes of `shape`.
fn append_reshaped(log: &Log, segment: &[u8], shape: Shape, partitions: NonZero<u32>) -> Outcome {
    let mut rest = segment;
    let mut pending = Vec::new();
    while !rest.is_empty() {
        let (frame, after) = BatchFrame::parse(rest)?;
        rest = after;
        reshape(shape, frame, partitions, &mut pending)?;
        if shape == Shape::SingleAppends || pending.len() >= APPEND_BYTES || rest.is_empty() {
            log.append_as_follower(&pending, i32::MAX, NOW_MS)?;
            pending.clear();
        }
    }
    Ok(())
}

/// Appends the batch to `out`, with the keys and values of `shape`.
fn reshape(shape: Shape, frame: BatchFrame<'_>, partitions: NonZero<u32>, out: &mut Vec<u8>) -> Outcome {
    if !matches!(shape, Shape::LongIds | Shape::WideTransactions | Shape::ManyTopics | Shape::LastEpoch) {
        out.extend_from_slice(frame.bytes());
        return Ok(());
    }

    let mut builder = BatchBuilder::new(frame.base_offset());
    builder.leader_epoch(frame.partition_leader_epoch());
    for record in frame.without_crc_check().records(&mut Decompressor::new(), &Limits::default())? {
        let record = record?;
        let mut key = record.key.unwrap_or_default().to_vec();
        let mut value = record.value.map(Vec::from);

        match (shape, &mut value) {
            (Shape::LongIds, _) => key = lengthen(&key, partitions)?,
            (Shape::WideTransactions, Some(value)) => {
                *value = widen(value, Width { topics: 1, partitions_each: 200 })?
            }
            (Shape::ManyTopics, Some(value)) => {
                *value = widen(value, Width { topics: 40, partitions_each: 1 })?
            }
            (Shape::LastEpoch, Some(value)) => *value = with_last_epoch(value)?,
            _ => {}
        }

        builder.push(&NewRecord {
            timestamp: record.timestamp,
            key: Some(&key),
            value: value.as_deref(),
            headers: &[],
        })?;
    }
    out.extend(builder.build()?);
    Ok(())
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// Gives the id a long common prefix, and a last letter that keeps it in its partition.
fn lengthen(key: &[u8], partitions: NonZero<u32>) -> Outcome<Vec<u8>> {
    let id = std::str::from_utf8(&key[KEY_HEADER_BYTES..])?;
    // With its last letter, the new id has 80 to 200 bytes.
    let width = 79 + (hash(id) % 121) as usize;
    let padded = format!("{id:x>width$}");
    let long = ('a'..='z')
        .map(|last| format!("{padded}{last}"))
        .find(|long| partition_for(long.as_bytes(), partitions) == partition_for(id.as_bytes(), partitions))
        .ok_or("no long id maps to the same partition")?;
    let mut key = Vec::new();
    encode_key(long.as_bytes(), &mut key)?;
    Ok(key)
}

/// The size of a transaction's list of topics and partitions.
#[derive(Clone, Copy)]
struct Width {
    topics: usize,
    partitions_each: i32,
}

/// Replaces a non-empty topic list. The new list derives from the old one, so lists repeat no more often than before.
fn widen(value: &[u8], width: Width) -> Outcome<Vec<u8>> {
    let Value::Known(fields) = Value::parse(value)? else { return Ok(value.to_vec()) };
    let mut metadata = fields.transaction()?.to_metadata();
    if let Some(list) = metadata.partitions.as_mut().filter(|list| !list.is_empty()) {
        let old = hash(list.iter().map(|topic| (&topic.topic, &topic.partition_ids)).collect::<Vec<_>>());
        let topic = |number| {
            let first = (hash((old, number)) % 10_000) as i32;
            TopicPartitions {
                topic: format!("orders-changelog-{number}").into_bytes(),
                partition_ids: (first..first + width.partitions_each).collect(),
                unknown_tagged_fields: Vec::new(),
            }
        };
        *list = (0..width.topics).map(topic).collect();
    }

    let mut value = Vec::new();
    metadata.encode(fields.version, &mut value)?;
    Ok(value)
}

/// Adds the tagged field with the last producer epoch to a value.
fn with_last_epoch(value: &[u8]) -> Outcome<Vec<u8>> {
    let Value::Known(fields) = Value::parse(value)? else { return Ok(value.to_vec()) };
    let mut metadata = fields.transaction()?.to_metadata();
    let data = (metadata.producer_epoch - 1).max(0).to_be_bytes().to_vec();
    metadata.unknown_tagged_fields.push(TaggedField { tag: LAST_EPOCH_TAG, data });
    let mut value = Vec::new();
    metadata.encode(fields.version, &mut value)?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use redrive_naive::{self as naive, NaiveOptions};

    use super::*;

    #[test]
    fn the_reference_loader_finds_each_shape() {
        let scratch = data::scratch_dir();
        for &shape in Shape::value_variants() {
            let root = scratch.path().join(shape.to_string());
            let (ids, _) = write(shape, 600, &root).expect("written");
            let maps =
                naive::load_root(&root, TRANSACTION_STATE_TOPIC, &NaiveOptions::default()).expect("listed");
            assert_eq!(maps.len(), if shape == Shape::FiftyPartitions { 50 } else { 4 });
            let entries: Vec<_> = maps.into_values().flat_map(|map| map.expect("loaded").entries).collect();
            assert_eq!(entries.len() as u64, ids, "{shape}");
            let mut lists = entries.iter().filter_map(|(_, entry)| entry.partitions.as_ref());
            let holds = match shape {
                Shape::LongIds => entries.iter().all(|(id, _)| (80..=200).contains(&id.len())),
                Shape::WideTransactions => lists.flatten().any(|(_, partitions)| partitions.len() == 200),
                Shape::ManyTopics => lists.any(|topics| topics.len() == 40),
                Shape::HalfExpired => (250..350).contains(&ids),
                _ => ids > 570,
            };
            assert!(holds, "{shape}");
        }
    }
}
