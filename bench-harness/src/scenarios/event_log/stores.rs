//! Writes the same events to a `Store` in several shapes: plain appends, commits of a fixed size, or interleaved
//! transactions. It also reads them back. The codec `producer` means no compression here.

use std::path::{Path, PathBuf};

use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord};
use redrive::types::ProducerId;
use redrive::{Durability, Store, Topic, TopicConfig};

use super::events::{EventLog, KEY_BYTES, consume, event};
use crate::logs::{self, NOW_MS};
use crate::suite::Outcome;

const TOPIC: &str = "events";
const PRODUCERS: u64 = 64;
/// The records of an interleaved transaction, each in a batch of its own.
const TRANSACTION_RECORDS: u64 = 5;

#[derive(Clone, Copy)]
pub(super) enum CommitShape {
    Appends,
    Commits {
        records: u64,
        codec: &'static str,
    },
    /// The producers take turns, and abort one transaction in ten.
    Interleaved,
}

impl CommitShape {
    /// Whether the baseline loops can read the log. They support neither compressed batches nor aborted transactions.
    pub(super) fn suits_a_bare_loop(self) -> bool {
        matches!(self, Self::Appends | Self::Commits { codec: "producer", .. })
    }

    /// Writes this many committed records.
    pub(super) fn fill(self, dir: &Path, records: u64) -> Outcome {
        let open = |codec: &str| {
            let store = Store::options().durability(Durability::PageCache).open(dir)?;
            let topic = store.topic(TOPIC, TopicConfig::partitions(1).set("compression.type", codec))?;
            Outcome::Ok((store, topic))
        };

        match self {
            Self::Appends => {
                let (store, topic) = open("producer")?;
                for event in (0..records).map(event) {
                    topic.append(0, &event[..KEY_BYTES], &event[KEY_BYTES..])?;
                }
                Ok(store.close()?)
            }
            Self::Commits { records: per_commit, codec } => {
                let (store, topic) = open(codec)?;
                let producer = store.producer("writer")?;
                for first in (0..records).step_by(per_commit as usize) {
                    let mut txn = producer.begin()?;
                    for event in (first..records.min(first + per_commit)).map(event) {
                        txn.send(&topic, 0, &event[..KEY_BYTES], &event[KEY_BYTES..])?;
                    }
                    txn.commit()?;
                }
                Ok(store.close()?)
            }
            Self::Interleaved => {
                write_interleaved(dir, records)?;
                Ok(Store::open(dir)?.close()?)
            }
        }
    }
}

/// Writes the partition's batches directly, as a broker's clients would. A store's own producers could not create this
/// log, because they do not write the records of a transaction that they abort.
fn write_interleaved(dir: &Path, records: u64) -> Outcome {
    let log = logs::open(dir, &format!("{TOPIC}-0"), true);
    let mut committed = 0;
    let mut round = 0;

    while committed < records {
        // In each turn, every producer appends one record. The last turn has their markers.
        for turn in 0..=TRANSACTION_RECORDS {
            for producer in 0..PRODUCERS {
                let commits = !(round + producer).is_multiple_of(10);
                let mut batch = BatchBuilder::new(log.log_end_offset());
                batch.leader_epoch(0).transactional();

                if turn == TRANSACTION_RECORDS {
                    let marker = EndTransactionMarker { committed: commits, coordinator_epoch: 0 };
                    batch
                        .producer(ProducerId(producer as i64), 0, -1)
                        .control()
                        .push_marker(NOW_MS, marker)?;
                } else if committed < records {
                    let event = event(committed);
                    let (key, value) = event.split_at(KEY_BYTES);
                    batch.producer(
                        ProducerId(producer as i64),
                        0,
                        (round * TRANSACTION_RECORDS + turn) as i32,
                    );
                    batch.push(&NewRecord {
                        timestamp: NOW_MS,
                        key: Some(key),
                        value: Some(value),
                        headers: &[],
                    })?;
                    committed += u64::from(commits);
                } else {
                    continue;
                }
                log.append_as_follower(&batch.build()?, 0, NOW_MS)?;
            }
        }
        round += 1;
    }
    Ok(log.close()?)
}

/// Lists the segments of the events' partition.
pub(super) fn segments(dir: &Path) -> Outcome<Vec<PathBuf>> {
    logs::files(&dir.join(format!("{TOPIC}-0")), "log")
}

/// Opens the store without a table checkpoint. Dropping the topic closes it.
pub(super) fn open(dir: &Path) -> Outcome<Topic> {
    let checkpoint = dir.join(format!("{TOPIC}-0/redrive-table-checkpoint"));
    if checkpoint.exists() {
        std::fs::remove_file(checkpoint)?;
    }
    Ok(Store::open(dir)?.get_topic(TOPIC).ok_or("the topic is missing")?)
}

impl EventLog for Topic {
    fn read(&self, from: u64, count_max: usize) -> Outcome<(u64, u64)> {
        let mut records = self.read_committed(0, from as i64..)?;
        let mut count = 0;
        for record in records.by_ref().take(count_max) {
            count += consume(record?.value().ok_or("an event has no value")?);
        }
        Ok((count, records.next_offset() as u64))
    }
}
