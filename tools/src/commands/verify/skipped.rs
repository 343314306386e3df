//! Transactions that coordinators completed though a partition has not got their marker.

use std::collections::{BTreeSet, HashMap, HashSet};

use redrive::batch::Record;
use redrive::log_dir::EPOCH_FOR_EACH_TRANSACTION;
use redrive::transaction_log::{Key, TransactionState, TransactionView, Value, ValueFields};
use redrive::types::{Offset, ProducerId, TopicPartition};

use crate::commands::find_hanging::{Replica, Survey};

/// The markers that data partitions have.
#[derive(Debug)]
pub(super) struct Written<'a> {
    data: &'a Survey,
    /// Of each partition the time of its newest marker: it has all that were written before.
    newest: HashMap<&'a TopicPartition, i64>,
    /// Those that have any.
    producers: HashSet<ProducerId>,
}

/// What the records of one partition of the transaction log tell, one after the other.
///
/// Memory: for transactions whose marker is missing somewhere, and those are few.
#[derive(Debug)]
pub(super) struct History<'a> {
    written: &'a Written<'a>,
    /// Producers that are looked for.
    wanted: &'a BTreeSet<ProducerId>,
    /// Those of them that some record has.
    pub(super) had: BTreeSet<ProducerId>,
    /// Decided, but not completed yet.
    decided: HashMap<ProducerId, SkippedMarkers>,
    /// By rising offset of the end.
    pub(super) completed: Vec<SkippedMarkers>,
}

/// A transaction that was completed, and partitions that lack its marker though nothing is open there.
#[derive(Debug)]
pub(super) struct SkippedMarkers {
    /// As stored.
    pub(super) id: Vec<u8>,
    pub(super) producer_id: ProducerId,
    pub(super) producer_epoch: i16,
    /// PrepareCommit or PrepareAbort.
    pub(super) decision: TransactionState,
    pub(super) offset: Offset,
    pub(super) partitions: Vec<TopicPartition>,
}

impl<'a> Written<'a> {
    pub(super) fn new(data: &'a Survey) -> Self {
        let newest = |replica: &Replica| replica.ended.iter().map(|ended| ended.timestamp).max();
        let newest = data.replicas.iter().filter_map(|(name, replica)| Some((name, newest(replica)?)));
        let ended = data.replicas.values().flat_map(|replica| &replica.ended);
        let producers = ended.map(|ended| ended.producer_id).collect();
        Self { data, newest: newest.collect(), producers }
    }

    /// Whether there are none at all, so that no record has anything to tell.
    pub(super) fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    /// Whether the newest marker of the producer is of an earlier transaction. Where one is open that is another finding, and a
    /// producer that is not known may have expired.
    fn is_missing(&self, name: &TopicPartition, decided: &ValueFields<'_>) -> bool {
        let Some(replica) = self.data.replicas.get(name).filter(|replica| replica.damage.is_none()) else {
            return false;
        };
        let ended = replica.ended.binary_search_by_key(&decided.producer_id, |ended| ended.producer_id);
        let Some(ended) = ended.ok().map(|number| &replica.ended[number]) else { return false };
        let is_of_it = decided.client_transaction_version >= EPOCH_FOR_EACH_TRANSACTION
            || ended.timestamp >= decided.start_timestamp_ms;
        ended.producer_epoch < decided.producer_epoch
            || ended.producer_epoch == decided.producer_epoch && !is_of_it
    }
}

impl<'a> History<'a> {
    pub(super) fn new(written: &'a Written<'a>, wanted: &'a BTreeSet<ProducerId>) -> Self {
        Self { written, wanted, had: BTreeSet::new(), decided: HashMap::new(), completed: Vec::new() }
    }

    /// Takes in the next record.
    pub(super) fn see(&mut self, record: &Record<'_>) {
        let Some(Ok(Value::Known(fields))) = record.value.map(Value::parse) else { return };
        if !self.wanted.is_empty() {
            let ids = [fields.producer_id, fields.previous_producer_id, fields.next_producer_id];
            self.had.extend(ids.into_iter().filter(|id| self.wanted.contains(id)));
        }
        if let Ok(transaction) = fields.transaction() {
            self.see_transaction(record, &transaction);
        }
    }

    fn see_transaction(&mut self, record: &Record<'_>, value: &TransactionView<'_>) {
        let now = value.fields();
        match value.state() {
            decision @ (TransactionState::PrepareCommit | TransactionState::PrepareAbort) => {
                self.decided.remove(&now.producer_id);
                if !self.written.producers.contains(&now.producer_id) {
                    return;
                }
                let topics = value.partitions().into_iter().flatten();
                let partitions = topics.flat_map(|topic| {
                    topic.partition_ids().map(move |number| TopicPartition::new(topic.topic_name(), number))
                });
                let partitions: Vec<_> =
                    partitions.filter(|name| self.written.is_missing(name, now)).collect();
                let Some(Ok(Key::TransactionalId(id))) = record.key.map(Key::parse) else { return };
                if !partitions.is_empty() {
                    let (producer_id, producer_epoch) = (now.producer_id, now.producer_epoch);
                    let (id, offset) = (id.to_vec(), record.offset);
                    let skipped =
                        SkippedMarkers { id, producer_id, producer_epoch, decision, offset, partitions };
                    self.decided.insert(producer_id, skipped);
                }
            }
            TransactionState::CompleteCommit | TransactionState::CompleteAbort
                if !self.decided.is_empty() =>
            {
                // It may have got a new producer id with this.
                let decided = [now.producer_id, now.previous_producer_id].map(|id| self.decided.remove(&id));
                for mut skipped in decided.into_iter().flatten() {
                    // By now all markers were acknowledged. An older copy of a partition need not have them.
                    let is_newer =
                        |name: &TopicPartition| self.written.newest.get(name) >= Some(&record.timestamp);
                    skipped.partitions.retain(is_newer);
                    if !skipped.partitions.is_empty() {
                        self.completed.push(skipped);
                    }
                }
            }
            _ => {}
        }
    }
}
