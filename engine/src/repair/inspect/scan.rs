//! Evidence collected in one pass over all records of a `__transaction_state` partition, including superseded ones.
//!
//! The pass looks only at the [watched](super::coordinators) producers. It finds their transactional ids, their
//! commits, and their decisions that were completed although a marker is missing.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::placement::narrow;
use super::producers::DataPartitions;
use crate::format::transaction_log::{
    Key, TransactionState, TransactionView, Value, ValueFields, plain_producers,
};
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log_dir::EPOCH_FOR_EACH_TRANSACTION;
use crate::sys::producer_hash::ProducerHash;

/// A coordinator's decision to commit or abort.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Decision {
    /// The transactional id as stored.
    pub id: Vec<u8>,
    /// The producer id.
    pub producer_id: ProducerId,
    /// The producer epoch of the markers.
    pub producer_epoch: i16,
    /// `PrepareCommit` or `PrepareAbort`.
    pub state: TransactionState,
    /// The partitions that lack the marker.
    pub partitions: Vec<TopicPartition>,
    /// Unix time in ms at which the transaction began.
    pub(crate) start_ms: i64,
}

/// The data partitions that a scan checks the transaction log against.
#[derive(Debug)]
pub(crate) struct Watch<'a> {
    pub(crate) data: &'a DataPartitions<'a>,
    /// Each transactional producer, with the partitions in which it has an open transaction.
    pub(crate) producers: HashMap<ProducerId, Vec<&'a TopicPartition>, ProducerHash>,
}

impl<'a> Watch<'a> {
    pub(crate) fn new(data: &'a DataPartitions<'a>) -> Self {
        let ended = data.values().flat_map(|producers| producers.markers.keys());
        let mut producers: HashMap<_, _, _> = ended.map(|id| (*id, Vec::new())).collect();
        for (name, partition) in data {
            partition.open.iter().for_each(|open| producers.entry(open.producer_id).or_default().push(name));
        }
        Self { data, producers }
    }

    /// Whether a partition has an open transaction that a decision could apply to.
    fn is_open(&self, name: &TopicPartition, decided: &ValueFields<'_>) -> bool {
        // Under transaction version 2, a decision has an epoch one above that of the transaction's records.
        let bumps_epoch = decided.client_transaction_version >= EPOCH_FOR_EACH_TRANSACTION;
        let records_epoch =
            if bumps_epoch { decided.producer_epoch.saturating_sub(1) } else { decided.producer_epoch };
        // The open transaction's epoch may also be newer, because a transaction that lost its marker absorbs the
        // producer's later records.
        self.producers.get(&decided.producer_id).is_some_and(|open| open.contains(&name))
            && self.data[name]
                .open
                .iter()
                .any(|open| open.producer_id == decided.producer_id && open.producer_epoch >= records_epoch)
    }

    /// Whether a partition lacks the marker of a decision, because the producer's latest marker there is older. The
    /// result is false for a damaged partition, and for an unknown producer, whose state may just have expired.
    fn lacks_marker(&self, name: &TopicPartition, decided: &ValueFields<'_>) -> bool {
        let intact = self.data.get(name).filter(|producers| producers.damage.is_none());
        let latest_marker = intact.and_then(|producers| producers.markers.get(&decided.producer_id));
        let Some(&(epoch, timestamp)) = latest_marker else { return false };
        if epoch != decided.producer_epoch {
            return epoch < decided.producer_epoch;
        }
        // Before transaction version 2, transactions share an epoch, so only the time tells them apart.
        decided.client_transaction_version < EPOCH_FOR_EACH_TRANSACTION
            && timestamp < decided.start_timestamp_ms
    }
}

/// One pass over a partition of the transaction log. Its memory grows with the watched producers, not with the log.
#[derive(Debug)]
pub(crate) struct Scan<'a> {
    watch: &'a Watch<'a>,
    pub(super) partition: i32,
    pub(crate) evidence: Evidence,
    /// Decisions with missing markers that are not completed yet, each with the offset of its record.
    prepared: BTreeMap<ProducerId, (Offset, Decision)>,
}

/// What a [`Scan`] has found.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evidence {
    /// The largest timestamp of any record, as Unix time in ms.
    pub(super) newest_ms: Option<i64>,
    /// The [divisor](super::placement) of the scanned ids, including expired ones.
    pub(crate) divisor: u32,
    /// Whether a key or value cannot be decoded.
    pub(crate) has_invalid: bool,
    /// The watched producers that appear in any record, and their transactional ids.
    pub(crate) producers: HashSet<ProducerId, ProducerHash>,
    pub(super) ids: BTreeSet<Vec<u8>>,
    /// Time of the latest commit that matches the producer, epoch and partition of an open transaction.
    pub(super) commits: BTreeMap<(ProducerId, TopicPartition), i64>,
    /// Decisions that were completed although markers are missing, by the offset of the decision's record.
    pub(crate) lacking_markers: BTreeMap<Offset, Decision>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(watch: &'a Watch<'a>, partition: i32) -> Self {
        Self { watch, partition, evidence: Evidence::default(), prepared: BTreeMap::new() }
    }

    #[inline(always)]
    pub(crate) fn record(
        &mut self,
        offset: Offset,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
    ) {
        let evidence = &mut self.evidence;
        evidence.newest_ms = evidence.newest_ms.max(Some(timestamp));
        let id = match key.map(Key::parse) {
            Some(Ok(Key::TransactionalId(id))) => id,
            Some(Ok(_)) => return,
            None | Some(Err(_)) => {
                evidence.has_invalid = true;
                return;
            }
        };
        evidence.divisor = narrow(evidence.divisor, id, self.partition);

        let Some(value) = value else { return };
        // Most records are of other producers. `plain_producers` shows that cheaply: it returns the current and the
        // previous producer id without parsing the whole value, if the value has the usual layout.
        let is_watched = |id| id >= 0 && self.watch.producers.contains_key(&ProducerId(id));
        if plain_producers(value)
            .is_some_and(|[current, previous]| !is_watched(current) && !is_watched(previous))
        {
            return;
        }
        self.parse_value(offset, timestamp, id, value);
    }

    fn parse_value(&mut self, offset: Offset, timestamp: i64, id: &[u8], value: &[u8]) {
        match Value::parse(value) {
            Ok(Value::Known(fields)) => match fields.transaction() {
                Ok(value) => self.observe_transaction(offset, timestamp, id, &value),
                Err(_) => self.evidence.has_invalid = true,
            },
            // A value of an unknown version is ignored.
            Ok(_) => {}
            Err(_) => self.evidence.has_invalid = true,
        }
    }

    /// Adds a record's state to the evidence, if one of its producer ids is watched.
    fn observe_transaction(
        &mut self,
        offset: Offset,
        timestamp: i64,
        id: &[u8],
        value: &TransactionView<'_>,
    ) {
        let fields = value.fields();
        let watch = self.watch;
        let producer_ids =
            [fields.producer_id, fields.previous_producer_id, fields.next_producer_id].into_iter();
        let mut watched =
            producer_ids.filter(|id| id.is_some() && watch.producers.contains_key(id)).peekable();
        if watched.peek().is_none() {
            return;
        }

        self.evidence.producers.extend(watched);
        if !self.evidence.ids.contains(id) {
            self.evidence.ids.insert(id.to_vec());
        }

        match value.state() {
            TransactionState::PrepareCommit | TransactionState::PrepareAbort => {
                self.observe_decision(offset, id, value)
            }
            TransactionState::CompleteCommit | TransactionState::CompleteAbort => {
                self.observe_completion(timestamp, fields);
            }
            _ => {}
        }
    }

    /// Handles a `PrepareCommit` or `PrepareAbort` record. It notes the open transactions that a commit may apply to,
    /// and remembers the decision if some partitions lack its marker.
    fn observe_decision(&mut self, offset: Offset, id: &[u8], value: &TransactionView<'_>) {
        let fields = value.fields();
        let ValueFields { producer_id, producer_epoch, .. } = *fields;
        let state = value.state();
        let watch = self.watch;

        self.prepared.remove(&producer_id);
        let names = value.partitions().into_iter().flatten().flat_map(|topic| {
            topic.partition_ids().map(move |number| TopicPartition::new(topic.topic_name(), number))
        });
        let mut partitions: Vec<_> = names.collect();
        if state == TransactionState::PrepareCommit {
            for name in partitions.iter().filter(|name| watch.is_open(name, fields)) {
                self.evidence.commits.insert((producer_id, name.clone()), fields.last_update_timestamp_ms);
            }
        }

        partitions.retain(|name| watch.lacks_marker(name, fields));
        if !partitions.is_empty() {
            let start_ms = fields.start_timestamp_ms;
            let decision =
                Decision { id: id.to_vec(), producer_id, producer_epoch, state, partitions, start_ms };
            self.prepared.insert(producer_id, (offset, decision));
        }
    }

    /// Handles a `CompleteCommit` or `CompleteAbort` record. The coordinator writes one only after all markers, so a
    /// remembered decision that lacks a marker now becomes evidence.
    fn observe_completion(&mut self, timestamp: i64, fields: &ValueFields<'_>) {
        let watch = self.watch;
        // Completion may rotate the producer id, so the decision may be stored under the previous one.
        let prepared = [fields.producer_id, fields.previous_producer_id].map(|id| self.prepared.remove(&id));
        for (offset, mut decision) in prepared.into_iter().flatten() {
            // Ignore a partition whose newest marker is older than this record. It may have been copied before
            // this transaction's marker arrived.
            decision.partitions.retain(|name| watch.data[name].newest_marker_ms >= Some(timestamp));
            if !decision.partitions.is_empty() {
                self.evidence.lacking_markers.insert(offset, decision);
            }
        }
    }
}
