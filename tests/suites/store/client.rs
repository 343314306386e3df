//! A transactional producer that uses a broker's calls. Unlike those of a `Producer`, its open and aborted records reach
//! the logs, and a store does not divide its batches.

use std::collections::{BTreeMap, BTreeSet};

use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::{
    Broker, Clock, EndedTransaction, PartitionSet, ProducerIdAndEpoch, Store, SystemClock, Topic,
    TopicPartition, TransactionVersion, block_on,
};
use redrive_tests::harness::client::transactional_batch;

use super::support::{Outcome, append_as_client, eventually, init};

/// It writes only to partition 0 of each topic.
pub(super) struct Client {
    broker: Broker,
    id: Vec<u8>,
    version: TransactionVersion,
    producer: ProducerIdAndEpoch,
    timestamp: fn() -> i64,
    /// The next sequence number in each topic.
    sequences: BTreeMap<String, i32>,
    /// The topics of the open transaction.
    topics: BTreeSet<String>,
}

impl Client {
    /// A client of transaction version 2, whose records have the timestamp 1.
    pub(super) fn new(store: &Store, id: &str) -> Outcome<Self> {
        Ok(Self { timestamp: || 1, ..Self::on_system_clock(store, id, TransactionVersion::V2)? })
    }

    /// A client whose records have the current time.
    pub(super) fn on_system_clock(store: &Store, id: &str, version: TransactionVersion) -> Outcome<Self> {
        Ok(Self {
            broker: store.broker(),
            id: id.into(),
            version,
            producer: init(&store.broker(), id.as_bytes())?,
            timestamp: || SystemClock.now_ms(),
            sequences: BTreeMap::new(),
            topics: BTreeSet::new(),
        })
    }

    /// Appends one batch, with a record for each key.
    pub(super) fn send(&mut self, topic: &str, keys: &[impl AsRef<[u8]>], value: &str) -> Outcome {
        if self.topics.insert(topic.to_owned()) {
            let partitions = PartitionSet::from_iter([(topic, 0)]);
            block_on(self.broker.add_partitions(&self.id, self.producer, &partitions, self.version))?;
        }

        let sequence = self.sequences.entry(topic.to_owned()).or_default();
        let mut batch = transactional_batch(self.producer, *sequence, (self.timestamp)(), keys, value);
        *sequence += keys.len() as i32;

        let partition = self.broker.partition(topic, 0)?;
        Ok(append_as_client(&self.broker, &partition, &mut batch, &self.id, self.version)?)
    }

    /// Ends the transaction, and waits until its markers are visible. Nothing else may write to its topics meanwhile.
    pub(super) fn end(&mut self, commits: bool) -> Outcome {
        let mut markers = Vec::new();
        for topic in std::mem::take(&mut self.topics) {
            let partition = self.broker.partition(&topic, 0)?;
            markers.push((partition.offsets().log_end_offset, partition));
        }

        let next = block_on(self.broker.end_transaction(&self.id, self.producer, commits, self.version))?;
        if self.version == TransactionVersion::V2 {
            self.producer = next;
            self.sequences.clear();
        }
        eventually(|| markers.iter().all(|(marker, partition)| partition.offsets().high_watermark > *marker));
        Ok(())
    }

    /// Like [`end`](Self::end), but also waits until the coordinator has recorded the completion.
    pub(super) fn complete(&mut self, commits: bool) -> Outcome {
        self.end(commits)?;
        wait_for_completion(&self.broker, &self.id);
        Ok(())
    }
}

pub(super) fn wait_for_completion(broker: &Broker, id: &[u8]) {
    eventually(|| {
        block_on(broker.describe_transaction(id)).is_ok_and(|it| !it.state().is_pending_completion())
    });
}

/// Writes a whole transaction on the system's clock. Each of `batches` lists the keys of one batch.
pub(super) fn client_transaction(
    store: &Store,
    topic: &Topic,
    batches: &[Vec<String>],
    value: &str,
    commits: bool,
) -> Outcome {
    let mut client = Client::on_system_clock(store, "client", TransactionVersion::V2)?;
    for keys in batches {
        client.send(topic.name(), keys, value)?;
    }
    client.end(commits)
}

/// A marker of coordinator epoch 0 without a transaction version, for some partitions of a topic.
pub(super) fn marker(
    producer: ProducerIdAndEpoch,
    committed: bool,
    topic: &str,
    partitions: &[i32],
) -> EndedTransaction {
    let ProducerIdAndEpoch { producer_id, producer_epoch } = producer;
    let end = EndTransactionMarker { committed, coordinator_epoch: 0 };
    EndedTransaction {
        marker: TransactionMarker { producer_id, producer_epoch, end },
        transaction_version: 0,
        partitions: partitions.iter().map(|number| TopicPartition::new(topic, *number)).collect(),
    }
}
