//! Operations of the `Broker` API: remote clients, whose transactions stay open across steps and restarts, and committed
//! offsets.
//!
//! There are two [clients](Client), and a `slot` is an index of [`CLIENT_IDS`]. The first client uses transaction
//! version 2, and the second version 1.

use std::collections::{BTreeMap, BTreeSet};

use redrive::batch::{BatchBuilder, Compression, NewRecord};
use redrive::internals::exhausted_epoch;
use redrive::offsets_log::{ClassicGroup, OffsetCommit, OffsetKey};
use redrive::store::FetchedOffset;
use redrive::{
    CoordinatorError, InitProducerIdRequest, Offset, PartitionSet, ProducerIdAndEpoch, StoreError,
    TopicPartition, TransactionVersion, block_on,
};

use super::{Action, Chosen};
use crate::history::{Mode, Operation};
use crate::model::{CLIENT_IDS, Fate, Identity, POSITION_IS_SET, Place, Policy, READERS, Target, value};
use crate::observe::{CLIENT_LEADER_EPOCH, topic_id, topic_number};
use crate::producers::EXPIRATION_MS;
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;

const TIMEOUT_MS: i32 = 60_000;
const INIT_RETRIES: usize = 20;
const VALUE_BYTES: usize = 16;
/// The transactional id that writes to the internal topics.
pub(super) const INTRUDER: &str = "intruder";

/// The result of a client's request that has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Done,
    /// There was no topic to write to, or no transaction to end.
    Skipped,
}

/// The calls that delete a group's offsets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OffsetDeletion {
    Group,
    Offsets,
    Expiration,
}

/// The ways in which a user can try to change an internal topic.
#[derive(Clone, Copy)]
enum Intrusion {
    Append,
    DeleteRecords,
    Transaction,
    IdempotentBatch,
}

/// A transactional client. After a failed request it starts again, as a new instance of an application would.
#[derive(Default)]
pub(crate) struct Client {
    session: Option<Session>,
    /// The last session that has failed or was replaced.
    previous: Option<Session>,
    /// Whether a later session has got its identity.
    is_previous_fenced: bool,
}

/// One instance of a client, from its InitProducerId on.
#[derive(Clone)]
struct Session {
    slot: usize,
    producer: ProducerIdAndEpoch,
    sequences: BTreeMap<Place, i32>,
    /// The open transaction's number in the model.
    transaction: Option<usize>,
    /// The topics that the open transaction has written to.
    topics: BTreeSet<String>,
    version: TransactionVersion,
    /// The time before its last transaction began, or else before the session did.
    began_ms: i64,
    created_ms: i64,
    /// The reader and partition of the last offset that it has sent.
    last_offset: Option<(&'static str, TopicPartition)>,
    /// The number of attempts to open the store before the session began.
    opens: usize,
}

impl Client {
    fn has_transaction(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.transaction.is_some())
    }

    fn abandon_session(&mut self) {
        if let Some(session) = self.session.take() {
            self.previous = Some(session);
            self.is_previous_fenced = false;
        }
    }
}

impl Action<'_> {
    pub(super) fn run_client(&mut self) -> Checked {
        let mut slot = self.random.below(2) as usize;
        let needs_transaction = matches!(self.operation, Operation::BrokerEnd | Operation::BrokerFencedSend);
        if needs_transaction && !lock(&self.world.clients[slot]).has_transaction() {
            slot = 1 - slot;
        }
        self.request(slot, self.operation)
    }

    pub(super) fn overlap_clients(&mut self) -> Checked {
        let first = self.random.below(2) as usize;
        let sends =
            *self.random.pick(&[Operation::BrokerSend, Operation::BrokerSend, Operation::BrokerSendOffsets]);
        [first, 1 - first, first].into_iter().try_for_each(|slot| self.request(slot, sends))?;
        self.request(first, Operation::BrokerEnd)
    }

    /// Makes a request of one client, which starts a session if it has none, and checks the consequences.
    fn request(&mut self, slot: usize, operation: Operation) -> Checked {
        let mut client = lock(&self.world.clients[slot]);
        if operation == Operation::BrokerFencedSend {
            return self.request_as_fenced(slot, &mut client);
        }

        if operation == Operation::BrokerInit || client.session.is_none() {
            self.try_start_session(slot, &mut client)?;
        }
        let Some(session) = &mut client.session else { return Ok(()) };

        let before = session.clone();
        let commits = !self.random.once_in(3);
        let result = match operation {
            Operation::BrokerSend => self.send(session),
            Operation::BrokerSendOffsets => self.send_offsets(session),
            Operation::BrokerEnd => self.end(session, commits),
            _ => Ok(Request::Done),
        };

        let may_fail = result.as_ref().is_err_and(|error| self.may_refuse(&before, error));
        match self.answer(CLIENT_IDS[slot], result, may_fail)? {
            Some(Request::Done) => {
                self.world.count_success(self.operation);
                match operation {
                    Operation::BrokerEnd => self.end_again(&before, commits, session.producer)?,
                    Operation::BrokerSend => self.send_without_adding(session)?,
                    Operation::BrokerSendOffsets => self.check_unstable(session)?,
                    _ => {}
                }
            }
            Some(Request::Skipped) => {}
            None => client.abandon_session(),
        }
        Ok(())
    }

    /// Lets a replaced session try to write. It was replaced either just now or in an earlier step.
    fn request_as_fenced(&mut self, slot: usize, client: &mut Client) -> Checked {
        if client.previous.is_none() || self.random.once_in(2) {
            self.try_start_session(slot, client)?;
            self.resume_fenced(client)?;
        }

        let fenced = client.previous.clone().filter(|_| client.is_previous_fenced);
        fenced.map_or(Ok(()), |session| self.send_fenced(session))
    }

    /// Whether the session's transaction may have been aborted, or its id may have expired.
    fn may_have_ended(&self, session: &Session) -> bool {
        let is_open = session.transaction.is_some();
        let limit_ms = if is_open { TIMEOUT_MS.into() } else { self.world.settings.id_expiration_ms };
        let is_reopened = self.world.model().opens != session.opens;
        self.may_be_interrupted()
            || self.world.latest_ms() - session.began_ms >= limit_ms
            || is_open && is_reopened && self.world.settings.mode == Mode::Default
    }

    /// Whether the store has a reason to answer a request of the session with this error.
    fn may_refuse(&self, session: &Session, error: &StoreError) -> bool {
        use CoordinatorError::{ConcurrentTransactions, CoordinatorLoadInProgress};
        let has_own_reason = match error {
            StoreError::Coordinator(ConcurrentTransactions | CoordinatorLoadInProgress) => true,
            StoreError::NotReplicated { .. } => true,
            // A partition forgets a sequence with time, and with its records.
            StoreError::Rejected(_) => {
                self.world.model().topics.iter().any(Policy::may_delete)
                    || self.world.latest_ms() - session.created_ms >= EXPIRATION_MS / 2
            }
            _ => false,
        };
        has_own_reason || self.may_have_ended(session)
    }

    /// A repeated EndTxn gets the same answer, and cannot reverse the decision.
    fn end_again(&mut self, session: &Session, has_committed: bool, answer: ProducerIdAndEpoch) -> Checked {
        // Otherwise no later operation would meet the markers in flight.
        if !self.random.once_in(3) {
            return Ok(());
        }

        let id = CLIENT_IDS[session.slot];
        let commits = self.random.once_in(2);
        let ended = block_on(self.store().broker().end_transaction(
            id.as_bytes(),
            session.producer,
            commits,
            session.version,
        ));

        // As in Kafka, a retry is fenced while the producer id rotates.
        let may_fail = commits != has_committed
            || answer.producer_id != session.producer.producer_id
            || ended.as_ref().is_err_and(|error| self.may_refuse(session, error));
        let Some(again) = self.answer("a second EndTxn", ended, may_fail)? else { return Ok(()) };

        let is_same_answer = again == answer || session.version != TransactionVersion::V2;
        Invariant::Atomicity.require(commits == has_committed && is_same_answer, || {
            format!("{id} has ended with {has_committed} as {answer:?}, and then with {commits} as {again:?}")
        })
    }

    /// Before version 2, a batch for a partition that the client has not added would get no marker.
    fn send_without_adding(&mut self, session: &Session) -> Checked {
        let Some(Chosen { topic, place }) = self.choose_partition() else { return Ok(()) };
        if session.version == TransactionVersion::V2 || session.topics.contains(topic.name()) {
            return Ok(());
        }
        let Ok(partition) = topic.partition(place.partition) else { return Ok(()) };

        let id = CLIENT_IDS[session.slot];
        let sequence = session.sequences.get(&place).copied().unwrap_or(0);
        let ProducerIdAndEpoch { producer_id, producer_epoch } = session.producer;
        let mut batch = self.unwanted_batch(
            BatchBuilder::new(Offset(0)).producer(producer_id, producer_epoch, sequence).transactional(),
        );

        let sent = block_on(self.store().broker().append(
            &partition,
            &mut batch,
            Some((id.as_bytes(), session.version)),
        ));
        Invariant::Producers
            .require(sent.is_err(), || format!("{id} has written to {place:?} without adding it"))
    }

    /// A fetch of stable offsets must report the offset that the session has just sent as unstable.
    fn check_unstable(&self, session: &Session) -> Checked {
        let Some((reader, name)) = session.last_offset.clone() else { return Ok(()) };
        let require_stable = true;
        let fetched = block_on(self.store().broker().fetch_offsets(reader, Some(&[name]), require_stable));
        let Some(fetched) = self.answer("fetch_offsets", fetched, self.may_be_interrupted())? else {
            return Ok(());
        };

        let may_be_stable =
            self.may_have_ended(session) || self.concurrent.contains(&Operation::DeleteOffsets);
        Invariant::Positions.require(fetched[0].1 == FetchedOffset::Unstable || may_be_stable, || {
            format!("{reader} has a pending offset, but gets {fetched:?}")
        })
    }

    pub(super) fn restart_clients(&self) -> Checked {
        let mut clients = self.world.clients.iter().enumerate();
        clients.try_for_each(|(slot, client)| self.start_session(slot, &mut lock(client), self.may_fail()))
    }

    /// Like [`start_session`](Self::start_session), but any error only leaves the client without a session.
    fn try_start_session(&self, slot: usize, client: &mut Client) -> Checked {
        let may_fail = true;
        self.start_session(slot, client, may_fail)
    }

    /// Replaces the client's session. InitProducerId must return an identity that differs from the last one.
    fn start_session(&self, slot: usize, client: &mut Client, may_fail: bool) -> Checked {
        client.abandon_session();
        let id = CLIENT_IDS[slot];
        let updated_ms = self.world.scheduler.now_ms();

        let broker = self.store().broker().with_abortable_transactions().with_principal("User:client");
        let request = InitProducerIdRequest::new(TIMEOUT_MS);
        let mut result = block_on(broker.init_producer_id(Some(id.as_bytes()), &request));
        // The broker holds a request only briefly while the id's last transaction completes.
        for _ in 0..INIT_RETRIES {
            if let Err(StoreError::Coordinator(_)) = result {
                result = block_on(broker.init_producer_id(Some(id.as_bytes()), &request));
            }
        }
        let Some(producer) = self.answer(id, result, may_fail || self.may_fail())? else { return Ok(()) };
        Invariant::Ids
            .require(producer.producer_epoch <= exhausted_epoch(), || format!("{id} has got {producer:?}"))?;

        let version = if slot == 0 { TransactionVersion::V2 } else { TransactionVersion::V1 };
        client.session = Some(Session {
            slot,
            producer,
            sequences: BTreeMap::new(),
            transaction: None,
            topics: BTreeSet::new(),
            version,
            began_ms: updated_ms,
            created_ms: updated_ms,
            last_offset: None,
            opens: self.world.model().opens,
        });
        client.is_previous_fenced = true;

        let identity =
            Identity { producer_id: producer.producer_id.0, epoch: producer.producer_epoch, updated_ms };
        let mut model = self.world.model();
        let last = model.ids.get(id).copied();
        let is_reissued =
            last.is_some_and(|last| (last.producer_id, last.epoch) == (identity.producer_id, identity.epoch));
        Invariant::Ids.require(!is_reissued, || format!("{id} has got {identity:?} twice"))?;
        model.check_identity(id, Some(identity), self.world.latest_ms())
    }

    /// Returns the number of the session's transaction, which may from now on hide later records.
    fn open_transaction(&self, session: &mut Session) -> usize {
        if session.transaction.is_none() {
            session.began_ms = self.world.scheduler.now_ms();
        }
        let mut model = self.world.model();
        model.may_have_open = true;
        *session.transaction.get_or_insert_with(|| model.begin(Fate::Uncommitted))
    }

    /// Sends a batch in the session's transaction.
    fn send(&mut self, session: &mut Session) -> Result<Request, StoreError> {
        let Some(chosen) = self.choose_partition() else { return Ok(Request::Skipped) };
        let id = CLIENT_IDS[session.slot].as_bytes();
        let version = session.version;
        let broker = self.store().broker();
        let partition = chosen.topic.partition(chosen.place.partition)?;

        let transaction = self.open_transaction(session);
        if version != TransactionVersion::V2 {
            let partitions = PartitionSet::from_iter([(chosen.topic.name(), chosen.place.partition)]);
            block_on(broker.add_partitions(id, session.producer, &partitions, version))?;
            block_on(broker.verify_partitions(id, session.producer, &partitions))?;
        }
        session.topics.insert(chosen.topic.name().to_owned());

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
        Ok(Request::Done)
    }

    /// Adds one or two records to a batch and to the model, and returns their serial numbers.
    pub(super) fn fill_batch(
        &mut self,
        batch: &mut BatchBuilder,
        transaction: usize,
        chosen: &Chosen,
    ) -> Vec<usize> {
        if self.random.once_in(6) {
            batch.compression(Compression::Lz4);
        }

        let mut serials = Vec::new();
        for _ in 0..=self.random.below(2) {
            let key = self.choose_key();
            let serial =
                self.register(transaction, chosen, Target::Record { key: key.clone() }, Some(VALUE_BYTES));
            let timestamp = self.choose_timestamp(serial);
            let value = value(serial, VALUE_BYTES);
            let record =
                NewRecord { timestamp, key: Some(key.as_bytes()), value: Some(&value), headers: &[] };
            batch.push(&record).expect("a valid record");
            serials.push(serial);
        }
        serials
    }

    /// Gives the model the offsets of an acknowledged batch.
    pub(super) fn note_batch(&self, serials: &[usize], first_offset: Offset) {
        let mut model = self.world.model();
        for (serial, offset) in serials.iter().zip(first_offset.0..) {
            model.writes[*serial].offset = Some(offset);
        }
    }

    fn send_offsets(&mut self, session: &mut Session) -> Result<Request, StoreError> {
        let Some(chosen) = self.choose_partition() else { return Ok(Request::Skipped) };
        let id = CLIENT_IDS[session.slot].as_bytes();
        let version = session.version;
        let reader = *self.random.pick(&READERS);
        let broker = self.store().broker();

        let transaction = self.open_transaction(session);
        if version != TransactionVersion::V2 {
            block_on(broker.add_offsets(id, session.producer, reader, version))?;
        }
        let verified = block_on(broker.verify_offsets(id, session.producer, reader, version))?;

        let offsets = [self.offset_commit(transaction, reader, &chosen)];
        session.last_offset = Some((reader, offsets[0].0.clone()));
        block_on(broker.commit_offsets(reader, &offsets, Some(verified))).map(|()| Request::Done)
    }

    /// Adds a position to the model, and returns the offset commit that sets it.
    fn offset_commit(
        &self,
        transaction: usize,
        reader: &'static str,
        chosen: &Chosen,
    ) -> (TopicPartition, OffsetCommit) {
        let serial = self.register(transaction, chosen, Target::Position { reader }, POSITION_IS_SET);
        let commit = OffsetCommit {
            topic_id: Some(topic_id(chosen.place.topic).0),
            leader_epoch: CLIENT_LEADER_EPOCH,
            ..OffsetCommit::new(serial as i64, self.world.scheduler.now_ms())
        };
        (TopicPartition::new(chosen.topic.name(), chosen.place.partition), commit)
    }

    fn end(&self, session: &mut Session, commits: bool) -> Result<Request, StoreError> {
        let Some(transaction) = session.transaction.take() else { return Ok(Request::Skipped) };
        session.topics.clear();
        crate::trace(|| {
            format!("  transaction {transaction} {}", if commits { "commits" } else { "aborts" })
        });

        if commits {
            self.world.model().set_fate(transaction, Fate::Unknown);
        }
        let id = CLIENT_IDS[session.slot].as_bytes();
        let version = session.version;
        let next = block_on(self.store().broker().end_transaction(id, session.producer, commits, version))?;
        if commits && !self.process.is_dead(self.world) {
            self.world.model().set_fate(transaction, Fate::Acknowledged);
        }

        // In version 2, each transaction has a new epoch, whose sequences start at 0.
        if version == TransactionVersion::V2 {
            session.producer = next;
            session.sequences.clear();
        }
        Ok(Request::Done)
    }

    /// A session that was just replaced cannot take its id back by presenting its epoch (KIP-360).
    fn resume_fenced(&self, client: &Client) -> Checked {
        let Some(fenced) = &client.previous else { return Ok(()) };
        // An id that has expired accepts any producer.
        if client.session.is_none() || self.may_be_interrupted() {
            return Ok(());
        }

        let id = CLIENT_IDS[fenced.slot];
        let request =
            InitProducerIdRequest { producer: fenced.producer, ..InitProducerIdRequest::new(TIMEOUT_MS) };
        let broker = self.store().broker().with_abortable_transactions();
        let resumed = block_on(broker.init_producer_id(Some(id.as_bytes()), &request));
        Invariant::Fencing
            .require(resumed.is_err(), || format!("the fenced {:?} has got {resumed:?}", fenced.producer))
    }

    /// Both requests must fail, and the records must never become visible.
    fn send_fenced(&mut self, mut session: Session) -> Checked {
        session.transaction = Some(self.world.model().begin(Fate::Fenced));
        let sent = self.send(&mut session);
        let sent = self.answer_if_ok("a fenced send", sent)?;

        let id = CLIENT_IDS[session.slot].as_bytes();
        let commits = true;
        let ended =
            block_on(self.store().broker().end_transaction(id, session.producer, commits, session.version));
        let ended = self.answer_if_ok("a fenced commit", ended)?;

        Invariant::Fencing.require(sent != Some(Request::Done) && ended.is_none(), || {
            format!("the fenced {:?} has got {sent:?} and {ended:?}", session.producer)
        })?;
        self.world.count_success(self.operation);
        Ok(())
    }

    pub(super) fn idempotent_producer(&self) -> Checked<Option<ProducerIdAndEpoch>> {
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

        let method =
            *self.random.pick(&[OffsetDeletion::Group, OffsetDeletion::Offsets, OffsetDeletion::Expiration]);
        let deleted = block_on(async {
            let partition = self.store().broker().group_partition(reader).await?;
            partition.acknowledged().await?;
            match method {
                OffsetDeletion::Group => partition.delete_group(reader)?.await.map(drop),
                OffsetDeletion::Offsets => {
                    partition.delete_offsets(Some(reader), |_| true)?;
                    partition.acknowledged().await
                }
                OffsetDeletion::Expiration => {
                    partition.expire(reader, false, |_, _| true)?;
                    partition.acknowledged().await
                }
            }
        });

        // Expiration spares some offsets, so the fate of its deletions stays unknown.
        if self.finish_write("deleting offsets", deleted)?.is_some() && method != OffsetDeletion::Expiration {
            let mut model = self.world.model();
            deletions.into_iter().for_each(|transaction| model.set_fate(transaction, Fate::Acknowledged));
        }
        Ok(())
    }

    /// Tries to write to a coordinator's topic as a user. The store may refuse that, and must not be harmed by it.
    pub(super) fn write_internal(&mut self) -> Checked {
        let name = *self.random.pick(&["__consumer_offsets", "__consumer_offsets", "__transaction_state"]);
        let Some(topic) = self.store().get_topic(name) else { return Ok(()) };

        let intrusions =
            [Intrusion::Append, Intrusion::DeleteRecords, Intrusion::Transaction, Intrusion::IdempotentBatch];
        let result = match self.random.pick(&intrusions) {
            Intrusion::Append => topic.append(0, "key", "value").map(drop),
            Intrusion::DeleteRecords => topic.delete_records(0, 1).map(drop),
            Intrusion::Transaction => self.store().producer(INTRUDER).and_then(|producer| {
                let mut transaction = producer.begin()?;
                transaction.send(&topic, 0, "key", "value")?;
                transaction.commit()
            }),
            Intrusion::IdempotentBatch => {
                let Some(producer) = self.idempotent_producer()? else { return Ok(()) };
                let mut batch = offset_commit_batch("intruder", producer, self.world.scheduler.now_ms());
                topic
                    .partition(0)
                    .and_then(|partition| block_on(partition.append(&mut batch, None)?))
                    .map(drop)
            }
        };

        self.world.count_success(self.operation);
        self.answer_if_ok(name, result).map(drop)
    }
}

/// A valid offset commit without a transaction, in a topic that the model does not know.
pub(super) fn offset_commit_batch(group: &str, producer: ProducerIdAndEpoch, timestamp: i64) -> Vec<u8> {
    let mut key = Vec::new();
    OffsetKey { group: group.as_bytes(), topic: b"elsewhere", partition: 0 }
        .encode(&mut key)
        .expect("a valid key");
    let mut value = Vec::new();
    OffsetCommit::new(1, timestamp).encode(&mut value).expect("a valid value");

    let mut batch = BatchBuilder::new(Offset(0));
    if producer != ProducerIdAndEpoch::NONE {
        batch.producer(producer.producer_id, producer.producer_epoch, 0);
    }
    let record = NewRecord { timestamp, key: Some(&key), value: Some(&value), headers: &[] };
    batch.push(&record).and_then(|batch| batch.build()).expect("a valid batch")
}
