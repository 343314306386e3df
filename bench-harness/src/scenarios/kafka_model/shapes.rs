//! Writes the transaction logs on which the model of Kafka's load time is fitted and validated. Each *shape* of log
//! becomes one partition, so one broker start measures a whole set.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use redrive::batch::BatchFrame;
use redrive::internals::{BatchFacts, CoordinatorBatches, SegmentConfig, SegmentWriter};
use redrive::io::FileSystem;
use redrive::transaction_log::TransactionState::{self, CompleteCommit, Ongoing};
use redrive::transaction_log::{TopicPartitions, TransactionMetadata, ValueVersion, encode_key};
use redrive::types::{Offset, ProducerId};
use redrive_tools::generate::{Spec, ValueVersions, Volume, generate};
use redrive_tools::text::now_ms;

use crate::suite::{Outcome, Writer};

const LEADER_EPOCH: i32 = 0;
/// A uniform log interleaves the records of this many ids. The next ids start once those have all their records.
const ACTIVE_IDS: u64 = 1000;

/// A log of one partition.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Uniform(Uniform),
    /// A workload of `redrive generate`.
    Generated {
        writer: Writer,
        ids: u64,
        versions: ValueVersions,
    },
}

/// The logs for fitting. Each stresses one or two terms of the model, such as the cost of a record or of an id.
pub(super) fn for_fitting() -> Vec<(&'static str, Shape)> {
    let shapes = [
        ("small records", Uniform { ids: 1000, records: 1500, ..BASE }),
        ("4 topics", Uniform { ids: 1000, records: 800, topics: 4, partitions: 1, ..BASE }),
        ("100 partitions", Uniform { ids: 1000, records: 150, topics: 1, partitions: 100, ..BASE }),
        ("compacted", Uniform { ids: 600_000, ..BASE }),
        ("compacted, long ids", Uniform { ids: 300_000, id_bytes: 200, ..BASE }),
        ("5 records per id", Uniform { ids: 200_000, records: 5, topics: 1, partitions: 2, ..BASE }),
        (
            "open transactions",
            Uniform { ids: 100_000, topics: 2, partitions: 10, end: Some(Ongoing), ..BASE },
        ),
        ("tombstones", Uniform { ids: 400_000, records: 2, topics: 1, partitions: 1, end: None, ..BASE }),
        ("long ids", Uniform { ids: 1000, id_bytes: 400, records: 500, topics: 1, partitions: 1, ..BASE }),
        ("20 records per id", Uniform { ids: 50_000, records: 20, topics: 2, partitions: 2, ..BASE }),
    ];
    shapes.map(|(name, shape)| (name, Shape::Uniform(shape))).into()
}

pub(super) fn for_validation() -> Vec<(&'static str, Shape)> {
    let generated = |writer, ids, versions| Shape::Generated { writer, ids, versions };
    vec![
        ("Streams", generated(Writer::Streams, 400, ValueVersions::V1)),
        ("distinct", generated(Writer::Distinct, 1_000_000, ValueVersions::V1)),
        ("Flink", generated(Writer::Flink, 250_000, ValueVersions::V1)),
        ("update-heavy v0", generated(Writer::UpdateHeavy, 60_000, ValueVersions::V0)),
        ("wide", Shape::Uniform(Uniform { ids: 2000, records: 20, topics: 12, partitions: 32, ..BASE })),
    ]
}

impl Shape {
    /// Creates a partition directory, with the number of ids divided by `shrink`.
    pub(super) fn write(self, directory: &Path, shrink: u64) -> Outcome {
        match self {
            Self::Uniform(shape) => Uniform { ids: shape.ids.div_ceil(shrink), ..shape }.write(directory),
            Self::Generated { writer, ids, versions } => {
                write_generated(directory, writer, ids.div_ceil(shrink), versions)
            }
        }
    }
}

/// Generates a log of one partition, and moves that partition to `directory`.
fn write_generated(directory: &Path, writer: Writer, ids: u64, value_versions: ValueVersions) -> Outcome {
    let volume = Volume::Ids(ids);
    let partitions = 1.try_into()?;
    let seed = 1;
    let mut spec = Spec { volume, partitions, value_versions, ..Spec::new(writer, seed, now_ms()) };
    // Leave no prepared transactions. The broker would complete each in the partition that its id hashes to, which
    // need not be this one.
    spec.ends.prepare_commit = 0.0;
    spec.ends.prepare_abort = 0.0;

    let root = directory.with_file_name("generated");
    generate(&spec, &root, &mut ())?;
    fs::rename(root.join("__transaction_state-0"), directory)?;
    Ok(fs::remove_dir_all(root)?)
}

/// A log in which every id has the same history.
#[derive(Clone, Copy)]
pub(super) struct Uniform {
    ids: u64,
    id_bytes: usize,
    /// Records per id.
    records: u64,
    /// The topics in an Ongoing record.
    topics: u32,
    /// The partitions of each of those topics.
    partitions: i32,
    /// The state in each id's last record, or `None` for a tombstone. Earlier records are Ongoing.
    end: Option<TransactionState>,
}

/// The defaults of a uniform log.
const BASE: Uniform =
    Uniform { ids: 1000, id_bytes: 40, records: 1, topics: 0, partitions: 0, end: Some(CompleteCommit) };

impl Uniform {
    /// Encodes the key of an id. The id is a hash of its number, padded in front to `id_bytes`.
    fn key(&self, number: u64) -> Outcome<Vec<u8>> {
        let hex = format!("{:x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let id = "-".repeat(self.id_bytes - hex.len()) + &hex;
        let mut key = Vec::new();
        encode_key(id.as_bytes(), &mut key)?;
        Ok(key)
    }

    fn value(&self, state: TransactionState, now: i64) -> Outcome<Vec<u8>> {
        let topic_count = if state == Ongoing { self.topics } else { 0 };
        let topics = (0..topic_count).map(|topic| TopicPartitions {
            topic: format!("topic-{topic}-events").into_bytes(),
            partition_ids: (0..self.partitions).collect(),
            unknown_tagged_fields: Vec::new(),
        });
        let metadata = TransactionMetadata {
            producer_id: ProducerId(7),
            producer_epoch: 1,
            transaction_timeout_ms: 900_000,
            state,
            partitions: Some(topics.collect()),
            last_update_timestamp_ms: now,
            start_timestamp_ms: now,
            previous_producer_id: ProducerId::NONE,
            next_producer_id: ProducerId::NONE,
            next_producer_epoch: -1,
            client_transaction_version: 2,
            unknown_tagged_fields: Vec::new(),
        };

        let mut value = Vec::new();
        metadata.encode(ValueVersion::V1, &mut value)?;
        Ok(value)
    }

    /// Writes the log as one segment.
    fn write(&self, directory: &Path) -> Outcome {
        let now = now_ms();
        let ongoing = self.value(Ongoing, now)?;
        let last = match self.end {
            Some(state) => Some(self.value(state, now)?),
            None => None,
        };

        fs::create_dir(directory)?;
        let mut segment =
            SegmentWriter::create(Arc::new(FileSystem), directory, Offset(0), SegmentConfig::default(), now)?;
        let mut batches = CoordinatorBatches::new(Offset(0), LEADER_EPOCH);

        for first in (0..self.ids).step_by(ACTIVE_IDS as usize) {
            let active = first..self.ids.min(first + ACTIVE_IDS);
            let keys = active.map(|number| self.key(number)).collect::<Outcome<Vec<_>>>()?;

            for record in 1..=self.records {
                let value = if record < self.records { Some(&ongoing[..]) } else { last.as_deref() };
                // The segment writer needs a summary of each batch, which is its `BatchFacts`.
                let mut facts = Vec::new();
                for key in &keys {
                    let batch = batches.push(now, key, value)?;
                    facts.push(BatchFacts::of(&BatchFrame::new(&batches.bytes()[batch])?));
                }
                segment.append(batches.bytes(), &facts)?;
                batches.restart(batches.next_offset(), LEADER_EPOCH);
            }
        }
        segment.seal()?;
        Ok(())
    }
}
