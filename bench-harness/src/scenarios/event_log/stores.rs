//! Writes the same events to a `Store` in several shapes: plain appends, commits of a fixed size, or interleaved
//! transactions. It also reads them back. The codec `producer` means no compression here.

use std::path::{Path, PathBuf};

use redrive::batch::BatchBuilder;
use redrive::types::ProducerId;
use redrive::{Durability, Store, Topic, TopicConfig};

use super::events::{EventLog, EventsRead, KEY_BYTES, consume, event};
use crate::logs::{self, NOW_MS};
use crate::suite::Outcome;

const TOPIC: &str = "events";
const PARTITION: &str = "events-0";
const PRODUCERS: u64 = 64;
/// The records of an interleaved transaction, each in a batch of its own.
const TRANSACTION_RECORDS: u64 = 5;
const LEADER_EPOCH: i32 = 0;
const PRODUCER_EPOCH: i16 = 0;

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
                logs::import_partition(dir, PARTITION, |staged| write_interleaved(staged, records))?;
                Ok(Store::open(dir)?.close()?)
            }
        }
    }
}

/// Writes the partition's batches directly, as a broker's clients would. A store's own producers could not create this
/// log, because they do not write the records of a transaction that they abort.
fn write_interleaved(dir: &Path, records: u64) -> Outcome {
    let log = logs::open_log(dir, PARTITION);
    let mut committed = 0;
    let mut round = 0;

    while committed < records {
        // In a round, every producer has one transaction. The producers append one record each in every turn but the
        // last, in which they append their markers.
        for turn in 0..=TRANSACTION_RECORDS {
            for producer in 0..PRODUCERS {
                let producer_id = ProducerId(producer as i64);
                let will_commit = !(round + producer).is_multiple_of(10);
                let offset = log.log_end_offset();

                let batch = if turn == TRANSACTION_RECORDS {
                    logs::marker_batch(offset, producer_id, PRODUCER_EPOCH, will_commit)?
                } else if committed < records {
                    let event = event(committed);
                    let (key, value) = event.split_at(KEY_BYTES);
                    let sequence = (round * TRANSACTION_RECORDS + turn) as i32;
                    let mut batch = BatchBuilder::new(offset);
                    batch
                        .producer(producer_id, PRODUCER_EPOCH, sequence)
                        .transactional()
                        .leader_epoch(LEADER_EPOCH);
                    batch.push(&logs::record(NOW_MS, key, value))?;
                    if will_commit {
                        committed += 1;
                    }
                    batch.build()?
                } else {
                    // The log has enough records. Only the markers of this round are still to be written.
                    continue;
                };
                log.append_as_follower(&batch, LEADER_EPOCH, NOW_MS)?;
            }
        }
        round += 1;
    }
    log.close()
}

/// Lists the segments of the events' partition.
pub(super) fn segments(dir: &Path) -> Outcome<Vec<PathBuf>> {
    logs::files(&dir.join(PARTITION), "log")
}

/// Opens the store without a table checkpoint. Dropping the topic closes it.
pub(super) fn open(dir: &Path) -> Outcome<Topic> {
    let checkpoint = dir.join(format!("{PARTITION}/redrive-table-checkpoint"));
    if checkpoint.exists() {
        std::fs::remove_file(checkpoint)?;
    }
    Ok(Store::open(dir)?.get_topic(TOPIC).ok_or("the topic is missing")?)
}

impl EventLog for Topic {
    fn read(&self, from: u64, count_max: usize) -> Outcome<EventsRead> {
        let mut records = self.read_committed(0, from as i64..)?;
        let mut count = 0;
        for record in records.by_ref().take(count_max) {
            count += consume(record?.value().ok_or("an event has no value")?);
        }
        Ok(EventsRead { count, next: records.next_offset() as u64 })
    }
}
