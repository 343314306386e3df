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

/// A log of one partition.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Uniform(Uniform),
    /// A workload of `redrive generate`, with its number of ids.
    Generated(Writer, u64, ValueVersions),
}

/// The logs for fitting. Each stresses one or two terms of the model. The arguments of `Uniform::new` are the ids, the
/// records per id, and a transaction's topics and partitions per topic.
pub(super) fn for_fitting() -> Vec<(&'static str, Shape)> {
    let shapes = [
        ("small records", Uniform::new(1000, 1500, (0, 0))),
        ("4 topics", Uniform::new(1000, 800, (4, 1))),
        ("100 partitions", Uniform::new(1000, 150, (1, 100))),
        ("compacted", Uniform::new(600_000, 1, (0, 0))),
        ("compacted, long ids", Uniform { id_bytes: 200, ..Uniform::new(300_000, 1, (0, 0)) }),
        ("5 records per id", Uniform::new(200_000, 5, (1, 2))),
        ("open transactions", Uniform { end: Some(Ongoing), ..Uniform::new(100_000, 1, (2, 10)) }),
        ("tombstones", Uniform { end: None, ..Uniform::new(400_000, 2, (1, 1)) }),
        ("long ids", Uniform { id_bytes: 400, ..Uniform::new(1000, 500, (1, 1)) }),
        ("20 records per id", Uniform::new(50_000, 20, (2, 2))),
    ];
    shapes.map(|(name, shape)| (name, Shape::Uniform(shape))).into()
}

pub(super) fn for_validation() -> Vec<(&'static str, Shape)> {
    vec![
        ("Streams", Shape::Generated(Writer::Streams, 400, ValueVersions::V1)),
        ("distinct", Shape::Generated(Writer::Distinct, 1_000_000, ValueVersions::V1)),
        ("Flink", Shape::Generated(Writer::Flink, 250_000, ValueVersions::V1)),
        ("update-heavy v0", Shape::Generated(Writer::UpdateHeavy, 60_000, ValueVersions::V0)),
        ("wide", Shape::Uniform(Uniform::new(2000, 20, (12, 32)))),
    ]
}

impl Shape {
    /// Creates a partition directory, with the number of ids divided by `shrink`.
    pub(super) fn write(self, directory: &Path, shrink: u64) -> Outcome {
        let (writer, ids, value_versions) = match self {
            Self::Uniform(shape) => {
                return Uniform { ids: shape.ids.div_ceil(shrink), ..shape }.write(directory);
            }
            Self::Generated(writer, ids, versions) => (writer, ids.div_ceil(shrink), versions),
        };

        let volume = Volume::Ids(ids);
        let partitions = 1.try_into()?;
        let mut spec = Spec { volume, partitions, value_versions, ..Spec::new(writer, 1, now_ms()) };
        // Leave no prepared transactions. The broker would complete each in the partition that its id hashes to, which
        // need not be this one.
        spec.ends.prepare_commit = 0.0;
        spec.ends.prepare_abort = 0.0;

        let root = directory.with_file_name("generated");
        generate(&spec, &root, &mut ())?;
        fs::rename(root.join("__transaction_state-0"), directory)?;
        Ok(fs::remove_dir_all(root)?)
    }
}

/// A log in which every id has the same history.
#[derive(Clone, Copy)]
pub(super) struct Uniform {
    ids: u64,
    id_bytes: usize,
    /// Records per id.
    records: u64,
    /// The topics of an Ongoing record, and the partitions of each.
    width: (u32, i32),
    /// The state in each id's last record, or `None` for a tombstone. Earlier records are Ongoing.
    end: Option<TransactionState>,
}

impl Uniform {
    const fn new(ids: u64, records: u64, width: (u32, i32)) -> Self {
        Self { ids, id_bytes: 40, records, width, end: Some(CompleteCommit) }
    }

    fn value(&self, state: TransactionState, now: i64) -> Outcome<Vec<u8>> {
        let topics = (0..if state == Ongoing { self.width.0 } else { 0 }).map(|topic| TopicPartitions {
            topic: format!("topic-{topic}-events").into_bytes(),
            partition_ids: (0..self.width.1).collect(),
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

    /// Writes one segment. A thousand ids are active at a time.
    fn write(&self, directory: &Path) -> Outcome {
        let now = now_ms();
        let ongoing = self.value(Ongoing, now)?;
        let last = self.end.map(|end| self.value(end, now)).transpose()?;

        fs::create_dir(directory)?;
        let mut segment =
            SegmentWriter::create(Arc::new(FileSystem), directory, Offset(0), SegmentConfig::default(), now)?;
        let mut batches = CoordinatorBatches::new(Offset(0), 0);

        for first in (0..self.ids).step_by(1000) {
            let key = |id: u64| {
                let hex = format!("{:x}", id.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                let mut key = Vec::new();
                encode_key(("-".repeat(self.id_bytes - hex.len()) + &hex).as_bytes(), &mut key).map(|()| key)
            };
            let keys = (first..self.ids.min(first + 1000)).map(key).collect::<Result<Vec<_>, _>>()?;

            for record in 1..=self.records {
                let value = if record < self.records { Some(&ongoing[..]) } else { last.as_deref() };
                let mut facts = Vec::new();
                for key in &keys {
                    let batch = batches.push(now, key, value)?;
                    facts.push(BatchFacts::of(&BatchFrame::new(&batches.bytes()[batch])?));
                }
                segment.append(batches.bytes(), &facts)?;
                batches.restart(batches.next_offset(), 0);
            }
        }
        segment.seal()?;
        Ok(())
    }
}
