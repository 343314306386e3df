//! The broker level: remote clients, whose transactions stay open across steps and restarts, and committed offsets.

use std::collections::BTreeMap;

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::offsets_log::{ClassicGroup, OffsetCommit, OffsetKey};
use redrive::{
    InitProducerIdRequest, Offset, PartitionSet, ProducerIdAndEpoch, StoreError, TopicPartition,
    TransactionVersion, block_on,
};

use super::{Action, Chosen};
use crate::history::Operation;
use crate::model::{CLIENT_IDS, Fate, Identity, Place, READERS, Target, value};
use crate::observe::{CLIENT_LEADER_EPOCH, topic_id, topic_number};
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;

/// The transaction version of each client in `CLIENT_IDS`.
const VERSIONS: [TransactionVersion; 2] = [TransactionVersion::V2, TransactionVersion::V1];
const TIMEOUT_MS: i32 = 60_000;

/// A transactional client. Its id may time out or expire at any moment, so any of its requests may fail. It then starts
/// again, as a new instance of an application would.
#[derive(Default)]
pub(crate) struct Client {
    session: Option<Session>,
    /// The last session that has failed or was replaced.
    previous: Option<Session>,
    /// Whether a later session has got its identity.
    is_previous_fenced: bool,
}

#[derive(Clone)]
struct Session {
    slot: usize,
    producer: ProducerIdAndEpoch,
    sequences: BTreeMap<Place, i32>,
    /// The open transaction's number in the model.
    transaction: Option<usize>,
}

impl Client {
    fn abandon_session(&mut self) {
        if let Some(session) = self.session.take() {
            self.previous = Some(session);
            self.is_previous_fenced = false;
        }
    }
}

impl Action<'_> {
    pub(super) fn run_client(&mut self) -> Checked {
        let slot = self.random.below(2) as usize;
        let mut client = lock(&self.world.clients[slot]);
        if self.operation == Operation::BrokerFencedSend {
            let fenced = client.previous.clone().filter(|_| client.is_previous_fenced);
            return fenced.map_or(Ok(()), |session| self.send_fenced(session));
        }
        if self.operation == Operation::BrokerInit || client.session.is_none() {
            self.start_session(slot, &mut client, true)?;
        }
        let Some(session) = &mut client.session else { return Ok(()) };
        let result = match self.operation {
            Operation::BrokerSend => self.send(session),
            Operation::BrokerSendOffsets => self.send_offsets(session),
            Operation::BrokerEnd => self.end(session),
            _ => Ok(true),
        };
        match self.answer(CLIENT_IDS[slot], result, true)? {
            Some(true) => self.world.count_success(self.operation),
            Some(false) => {}
            None => client.abandon_session(),
        }
        Ok(())
    }

    pub(super) fn restart_clients(&self) -> Checked {
        let mut clients = self.world.clients.iter().enumerate();
        clients.try_for_each(|(slot, client)| self.start_session(slot, &mut lock(client), self.may_fail()))
    }

    fn start_session(&self, slot: usize, client: &mut Client, may_fail: bool) -> Checked {
        client.abandon_session();
        let id = CLIENT_IDS[slot];
        let updated_ms = self.world.scheduler.now_ms();
        let broker = self.store().broker().with_principal("User:client");
        let request = InitProducerIdRequest::new(TIMEOUT_MS);
        let mut result = block_on(broker.init_producer_id(Some(id.as_bytes()), &request));
        // The broker holds a request only briefly while the id's last transaction completes.
        for _ in 0..20 {
            if let Err(StoreError::Coordinator(_)) = result {
                result = block_on(broker.init_producer_id(Some(id.as_bytes()), &request));
            }
        }
        let Some(producer) = self.answer(id, result, may_fail || self.may_fail())? else { return Ok(()) };
        client.session = Some(Session { slot, producer, sequences: BTreeMap::new(), transaction: None });
        client.is_previous_fenced = true;
        let identity =
            Identity { producer_id: producer.producer_id.0, epoch: producer.producer_epoch, updated_ms };
        let mut model = self.world.model();
        let last = model.ids.get(id).copied();
        let is_reissued =
            last.is_some_and(|last| (last.producer_id, last.epoch) == (identity.producer_id, identity.epoch));
        Invariant::Ids.require(!is_reissued, || format!("{id} has got {identity:?} twice"))?;
        model.check_identity(id, Some(identity), self.world.scheduler.now_ms())
    }

    /// Returns the number of the session's transaction, which may from now on hide later records.
    fn open_transaction(&self, session: &mut Session) -> usize {
        let mut model = self.world.model();
        model.may_have_open = true;
        *session.transaction.get_or_insert_with(|| model.begin(Fate::Uncommitted))
    }

    /// Like the other requests, it returns whether there was something to do.
    fn send(&mut self, session: &mut Session) -> Result<bool, StoreError> {
        let Some(chosen) = self.choose_partition() else { return Ok(false) };
        let id = CLIENT_IDS[session.slot].as_bytes();
        let version = VERSIONS[session.slot];
        let broker = self.store().broker();
        let partition = chosen.topic.partition(chosen.place.partition)?;
        let transaction = self.open_transaction(session);
        if version != TransactionVersion::V2 {
            let partitions = PartitionSet::from_iter([(chosen.topic.name(), chosen.place.partition)]);
            block_on(broker.add_partitions(id, session.producer, &partitions, version))?;
            block_on(broker.verify_partitions(id, session.producer, &partitions))?;
        }
        let sequence = session.sequences.entry(chosen.place).or_default();
        let mut batch = BatchBuilder::new(Offset(0));
        batch
            .producer(session.producer.producer_id, session.producer.producer_epoch, *sequence)
            .transactional();
        let serials = self.fill_batch(&mut batch, transaction, &chosen);
        *sequence += serials.len() as i32;
        let mut bytes = batch.build().expect("a valid batch");
        let ack = block_on(broker.append(&partition, &mut bytes, Some((id, version))))?;
        self.note_batch(&serials, block_on(ack)?.first_offset);
        Ok(true)
    }

    fn fill_batch(&mut self, batch: &mut BatchBuilder, transaction: usize, chosen: &Chosen) -> Vec<usize> {
        let mut serials = Vec::new();
        for _ in 0..=self.random.below(2) {
            let key = self.choose_key();
            let serial = self.register(transaction, chosen, Target::Record { key: key.clone() }, Some(16));
            let timestamp = self.world.scheduler.now_ms();
            let value = value(serial, 16);
            let record =
                NewRecord { timestamp, key: Some(key.as_bytes()), value: Some(&value), headers: &[] };
            batch.push(&record).expect("a valid record");
            serials.push(serial);
        }
        serials
    }

    fn note_batch(&self, serials: &[usize], first_offset: Offset) {
        let mut model = self.world.model();
        for (serial, offset) in serials.iter().zip(first_offset.0..) {
            model.writes[*serial].offset = Some(offset);
        }
    }

    fn send_offsets(&mut self, session: &mut Session) -> Result<bool, StoreError> {
        let Some(chosen) = self.choose_partition() else { return Ok(false) };
        let id = CLIENT_IDS[session.slot].as_bytes();
        let version = VERSIONS[session.slot];
        let reader = *self.random.pick(&READERS);
        let broker = self.store().broker();
        let transaction = self.open_transaction(session);
        if version != TransactionVersion::V2 {
            block_on(broker.add_offsets(id, session.producer, reader, version))?;
        }
        let verified = block_on(broker.verify_offsets(id, session.producer, reader, version))?;
        let offsets = [self.offset_commit(transaction, reader, &chosen)];
        block_on(broker.commit_offsets(reader, &offsets, Some(verified))).map(|()| true)
    }

    fn offset_commit(
        &self,
        transaction: usize,
        reader: &'static str,
        chosen: &Chosen,
    ) -> (TopicPartition, OffsetCommit) {
        let serial = self.register(transaction, chosen, Target::Position { reader }, Some(0));
        let commit = OffsetCommit::new(serial as i64, self.world.scheduler.now_ms());
        let name = TopicPartition::new(chosen.topic.name(), chosen.place.partition);
        (
            name,
            OffsetCommit {
                topic_id: Some(topic_id(chosen.place.topic).0),
                leader_epoch: CLIENT_LEADER_EPOCH,
                ..commit
            },
        )
    }

    fn end(&mut self, session: &mut Session) -> Result<bool, StoreError> {
        let Some(transaction) = session.transaction.take() else { return Ok(false) };
        let commits = !self.random.once_in(3);
        crate::trace(|| {
            format!("  transaction {transaction} {}", if commits { "commits" } else { "aborts" })
        });
        if commits {
            self.world.model().set_fate(transaction, Fate::Unknown);
        }
        let id = CLIENT_IDS[session.slot].as_bytes();
        let version = VERSIONS[session.slot];
        let next = block_on(self.store().broker().end_transaction(id, session.producer, commits, version))?;
        if commits && !self.process.is_dead(self.world) {
            self.world.model().set_fate(transaction, Fate::Acknowledged);
        }
        if version == TransactionVersion::V2 {
            session.producer = next;
            session.sequences.clear();
        }
        Ok(true)
    }

    /// Whatever the answers are, the records must never become visible.
    fn send_fenced(&mut self, mut session: Session) -> Checked {
        session.transaction = Some(self.world.model().begin(Fate::Fenced));
        let sent = self.send(&mut session);
        self.answer("a fenced send", sent, true)?;
        let id = CLIENT_IDS[session.slot].as_bytes();
        let ended = block_on(self.store().broker().end_transaction(
            id,
            session.producer,
            true,
            VERSIONS[session.slot],
        ));
        self.answer("a fenced commit", ended, true)?;
        self.world.count_success(self.operation);
        Ok(())
    }

    /// Sends a batch twice, as after a lost response.
    pub(super) fn append_idempotent(&mut self) -> Checked {
        let Some(chosen) = self.choose_partition() else { return Ok(()) };
        let Some(producer) = self.idempotent_producer()? else { return Ok(()) };
        let transaction = self.world.model().begin(Fate::Unknown);
        let mut batch = BatchBuilder::new(Offset(0));
        batch.producer(producer.producer_id, producer.producer_epoch, 0);
        let serials = self.fill_batch(&mut batch, transaction, &chosen);
        let append = || {
            let partition = chosen.topic.partition(chosen.place.partition)?;
            block_on(partition.append(&mut batch.build().expect("a valid batch"), None)?)
        };
        let Some(info) = self.finish_write("append", append())? else { return Ok(()) };
        self.note_batch(&serials, info.first_offset);
        self.world.model().set_fate(transaction, Fate::Acknowledged);
        // A producer's state expires with time, and with its records.
        let may_expire = self.concurrent.contains(&Operation::StepClock) || self.world.is_replicated();
        if !may_expire {
            self.answer("a duplicate append", append(), self.may_be_interrupted())?;
        }
        Ok(())
    }

    fn idempotent_producer(&self) -> Checked<Option<ProducerIdAndEpoch>> {
        let request = InitProducerIdRequest::new(TIMEOUT_MS);
        let producer = block_on(self.store().broker().init_producer_id(None, &request));
        let Some(producer) = self.answer("init_producer_id", producer, self.may_fail())? else {
            return Ok(None);
        };
        self.world.model().check_owner(producer.producer_id.0, None)?;
        Ok(Some(producer))
    }

    pub(super) fn commit_offsets(&mut self) -> Checked {
        let Some(chosen) = self.choose_partition() else { return Ok(()) };
        let reader = *self.random.pick(&READERS);
        let transaction = self.world.model().begin(Fate::Unknown);
        let offsets = [self.offset_commit(transaction, reader, &chosen)];
        let broker = self.store().broker();
        let committed = if self.random.once_in(2) {
            block_on(broker.commit_offsets(reader, &offsets, None))
        } else {
            block_on(async {
                let partition = broker.group_partition(reader).await?;
                let metadata =
                    ClassicGroup { protocol_type: "consumer".to_owned(), ..ClassicGroup::default() };
                partition.store_group(reader, &metadata)?.await?;
                partition.commit(reader, &offsets, None)?.await.map(drop)
            })
        };
        if self.finish_write("commit_offsets", committed)?.is_some() {
            self.world.model().set_fate(transaction, Fate::Acknowledged);
        }
        Ok(())
    }

    /// Deletes all positions of a reader. The deletions are not atomic, so each is a transaction in the model.
    pub(super) fn delete_offsets(&mut self) -> Checked {
        let reader = *self.random.pick(&READERS);
        let mut deletions = Vec::new();
        let topics = self.names().into_iter().filter_map(|name| self.store().get_topic(name));
        for topic in topics {
            for partition in 0..topic.partition_count() {
                let chosen =
                    Chosen { topic: topic.clone(), place: Place { topic: topic_number(&topic), partition } };
                let transaction = self.world.model().begin(Fate::Unknown);
                self.register(transaction, &chosen, Target::Position { reader }, None);
                deletions.push(transaction);
            }
        }
        // A topic that is created or grown during the call would lose positions that the model does not know of.
        if self.concurrent.iter().any(|other| other.changes_topic()) {
            return Ok(());
        }
        let method = self.random.below(3);
        let deleted = block_on(async {
            let partition = self.store().broker().group_partition(reader).await?;
            partition.acknowledged().await?;
            match method {
                0 => partition.delete_group(reader)?.await.map(|_| true),
                1 => {
                    partition.delete_offsets(Some(reader), |_| true)?;
                    partition.acknowledged().await.map(|()| true)
                }
                // Expiration spares some offsets.
                _ => {
                    partition.expire(reader, false, |_, _| true)?;
                    partition.acknowledged().await.map(|()| false)
                }
            }
        });
        if self.finish_write("deleting offsets", deleted)? == Some(true) {
            let mut model = self.world.model();
            deletions.into_iter().for_each(|transaction| model.set_fate(transaction, Fate::Acknowledged));
        }
        Ok(())
    }

    /// Tries to write to a coordinator's topic as a user. The store may refuse that, and must not be harmed by it.
    pub(super) fn write_internal(&mut self) -> Checked {
        let name = *self.random.pick(&["__consumer_offsets", "__consumer_offsets", "__transaction_state"]);
        let Some(topic) = self.store().get_topic(name) else { return Ok(()) };
        let result = match self.random.below(4) {
            0 => topic.append(0, "key", "value").map(drop),
            1 => topic.delete_records(0, 1).map(drop),
            2 => self.store().producer("intruder").and_then(|producer| {
                let mut transaction = producer.begin()?;
                transaction.send(&topic, 0, "key", "value")?;
                transaction.commit()
            }),
            _ => {
                let Some(producer) = self.idempotent_producer()? else { return Ok(()) };
                let mut batch = idempotent_offset_commit(producer, self.world.scheduler.now_ms());
                topic
                    .partition(0)
                    .and_then(|partition| block_on(partition.append(&mut batch, None)?))
                    .map(drop)
            }
        };
        self.world.count_success(self.operation);
        self.answer(name, result, true).map(drop)
    }
}

/// A valid offset commit with a producer id but without a transaction.
fn idempotent_offset_commit(producer: ProducerIdAndEpoch, timestamp: i64) -> Vec<u8> {
    let mut key = Vec::new();
    OffsetKey { group: b"intruder", topic: b"elsewhere", partition: 0 }
        .encode(&mut key)
        .expect("a valid key");
    let mut value = Vec::new();
    OffsetCommit::new(1, timestamp).encode(&mut value).expect("a valid value");
    let mut batch = BatchBuilder::new(Offset(0));
    batch.producer(producer.producer_id, producer.producer_epoch, 0);
    let record = NewRecord { timestamp, key: Some(&key), value: Some(&value), headers: &[] };
    batch.push(&record).and_then(|batch| batch.build()).expect("a valid batch")
}
