//! A transactional producer that retries as Kafka's clients do.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use redrive::batch::{BatchBuilder, BatchFrame};
use redrive::error::error_code_for;
use redrive::transaction_log::partition_for;
use redrive::{
    Ack, Broker, Clock, InitProducerIdRequest, NewRecord, Offset, OffsetCommit, ProduceParams,
    ProducePartition, ProducerIdAndEpoch, StoreError, SystemClock, TopicPartition, TransactionVersion,
    VerificationRequest,
};

use super::cluster::Cluster;
use super::ledger::{Fate, RECORDS_PER_BATCH, Transaction};
use super::network::{ANSWER_DELAY, VERIFICATIONS, spawn, with_timeout};
use super::node::Node;
use super::plan::{Bug, COORDINATOR_PARTITIONS, OFFSETS, ORDERS, STATE, data_partitions};
use crate::rules::Invariant;
use crate::scheduler::lock;
use crate::trace;

pub(super) const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(120);
const ATTEMPTS_MAX: u64 = 12;
/// Long enough for an abort and its markers.
const LATE_ANSWER_DELAY: Duration = Duration::from_secs(5);

const PRODUCE: i16 = 0;
const END_TXN: i16 = 26;
const TXN_OFFSET_COMMIT: i16 = 28;

const PRODUCE_RETRIES: [&str; 4] =
    ["NOT_LEADER_OR_FOLLOWER", "NOT_ENOUGH_REPLICAS", "CONCURRENT_TRANSACTIONS", "KAFKA_STORAGE_ERROR"];
const COORDINATOR_RETRIES: [&str; 4] = [
    "COORDINATOR_LOAD_IN_PROGRESS",
    "COORDINATOR_NOT_AVAILABLE",
    "NOT_COORDINATOR",
    "CONCURRENT_TRANSACTIONS",
];
/// The errors after a timeout, an expiration or a late copy of a request. The client then starts a new epoch.
const REFUSALS: [&str; 6] = [
    "OUT_OF_ORDER_SEQUENCE_NUMBER",
    "INVALID_PRODUCER_EPOCH",
    "INVALID_TXN_STATE",
    "INVALID_PRODUCER_ID_MAPPING",
    "PRODUCER_FENCED",
    "TRANSACTION_ABORTABLE",
];

fn is_among(code: i16, names: &[&str]) -> bool {
    names.iter().any(|name| redrive::error::error_code(name) == code)
}

/// A client's transactional id, and also its group.
pub(super) fn name_of(client: usize) -> String {
    format!("client-{client}")
}

pub(super) fn coordinator_of(topic: &str, client: usize) -> TopicPartition {
    let count = NonZero::new(COORDINATOR_PARTITIONS as u32).expect("partitions");
    TopicPartition::new(topic, partition_for(name_of(client).as_bytes(), count))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Commit,
    Abort,
    /// The abort overtakes the coordinator's answer for the first batches.
    AbortDuringProduce,
    /// The client crashes.
    Abandon,
}

pub(super) struct Client {
    cluster: Arc<Cluster>,
    number: usize,
    version: TransactionVersion,
    /// `None` after a failure.
    producer: Option<ProducerIdAndEpoch>,
    sequences: BTreeMap<TopicPartition, i32>,
    /// Kept until a request fails, so that deposed leaders get requests too.
    leaders: BTreeMap<TopicPartition, usize>,
}

impl Client {
    pub(super) fn new(cluster: &Arc<Cluster>, number: usize) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            number,
            version: cluster.pick(&[TransactionVersion::V0, TransactionVersion::V2]),
            producer: None,
            sequences: BTreeMap::new(),
            leaders: BTreeMap::new(),
        }
    }

    pub(super) fn run_during_faults(mut self) -> Self {
        use Ending::*;
        while self.cluster.has_faults.load(Relaxed) {
            self.transact(self.cluster.pick(&[
                Commit,
                Commit,
                Commit,
                Commit,
                Commit,
                Abort,
                AbortDuringProduce,
                Abandon,
            ]));
        }
        self
    }

    /// Returns `None` unless the transaction has ended in a way that lets the producer continue.
    pub(super) fn transact(&mut self, ending: Ending) -> Option<()> {
        let producer = self.producer.take().or_else(|| self.init())?;
        let has_offset = !lock(&self.cluster.random).once_in(3);
        let serial = {
            let transactions = &mut lock(&self.cluster.ledger).transactions;
            transactions.push(Transaction {
                client: self.number,
                fate: Fate::Uncommitted,
                batches: Vec::new(),
                has_offset,
            });
            transactions.len() - 1
        };
        trace(|| {
            format!(
                "  client {} begins {serial} with {producer:?}, {:?}, {ending:?}",
                self.number, self.version
            )
        });

        let orders = TopicPartition::new(ORDERS, self.cluster.pick(&[0, 1]));
        let mut partitions = Vec::from(data_partitions());
        partitions.retain(|name| *name == orders || !lock(&self.cluster.random).once_in(4));
        self.add_partitions(producer, &partitions)?;
        let mut request = self.build(producer, serial, &partitions);
        if ending == Ending::AbortDuringProduce {
            self.abort_during(producer, request, &orders);
            return None;
        }
        self.produce(serial, request)?;
        if lock(&self.cluster.random).once_in(4) {
            request = Produce { is_open: true, ..self.build(producer, serial, &[orders]) };
            self.produce(serial, request)?;
        }
        if has_offset {
            self.commit_offset(producer, serial)?;
        }

        let next = match ending {
            Ending::Commit => self.commit(producer, serial)?,
            Ending::Abort => self.end(producer, Ending::Abort)?,
            _ => return None,
        };
        if self.version == TransactionVersion::V2 {
            self.sequences.clear();
            self.producer = Some(next);
        } else {
            self.producer = Some(producer);
        }
        Some(())
    }

    fn leader(&mut self, name: &TopicPartition) -> usize {
        *self.leaders.entry(name.clone()).or_insert_with(|| self.cluster.assignment(name).leader)
    }

    fn back_off(&mut self, attempt: u64) -> Option<()> {
        self.leaders.clear();
        thread::sleep(Duration::from_millis(200 * attempt));
        self.cluster.checked().ok()
    }

    /// Returns `None` if the client must give up after this error.
    fn may_retry(&self, code: i16, retries: &[&str]) -> Option<()> {
        trace(|| format!("  client {} gets error {code}", self.number));
        let is_expected = is_among(code, retries) || is_among(code, &REFUSALS);
        self.cluster.report(
            Invariant::Protocol.require(is_expected, || format!("error {code} is not in {retries:?}")),
        );
        is_among(code, retries).then_some(())
    }

    /// Sends a request to the client's coordinator in `topic`. These are not repeated late, because neither
    /// InitProducerId nor the older protocol tolerates that.
    fn ask<T>(
        &mut self,
        topic: &str,
        request: impl AsyncFn(&Broker, &str) -> Result<T, StoreError>,
    ) -> Option<T> {
        let name = name_of(self.number);
        let api_key = if topic == OFFSETS { TXN_OFFSET_COMMIT } else { END_TXN };
        let version = if self.version == TransactionVersion::V2 { 5 } else { 3 };
        for attempt in 1..=ATTEMPTS_MAX {
            let leader = self.leader(&coordinator_of(topic, self.number));
            match self.cluster.call_once(None, leader, |node| with_timeout(request(&node.broker, &name))) {
                Some(Ok(answer)) => return Some(answer),
                Some(Err(error)) => {
                    self.may_retry(error.error_code_for(api_key, version), &COORDINATOR_RETRIES)?
                }
                None => {}
            }
            self.back_off(attempt)?;
        }
        None
    }

    fn init(&mut self) -> Option<ProducerIdAndEpoch> {
        self.sequences.clear();
        let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT.as_millis() as i32);
        self.ask(STATE, async |broker, id| broker.init_producer_id(Some(id.as_bytes()), &request).await)
    }

    fn add_partitions(&mut self, producer: ProducerIdAndEpoch, partitions: &[TopicPartition]) -> Option<()> {
        const VERSION: i16 = 3;
        if self.version == TransactionVersion::V2 {
            return Some(());
        }
        let names = Vec::from_iter(partitions.iter().map(|name| (name.topic.as_str(), name.partition)));
        self.ask(STATE, async |broker, id| {
            broker.add_partitions_to_txn(id.as_bytes(), producer, &names, VERSION).await.into_iter().collect()
        })
    }

    fn build(
        &mut self,
        producer: ProducerIdAndEpoch,
        serial: usize,
        partitions: &[TopicPartition],
    ) -> Produce {
        let timestamp = SystemClock.now_ms();
        let value = serial.to_string();
        let mut batches = Vec::new();
        for name in partitions {
            let sequence = self.sequences.entry(name.clone()).or_default();
            let mut batch = BatchBuilder::new(Offset(0));
            batch.producer(producer.producer_id, producer.producer_epoch, *sequence).transactional();
            // In the compacted topic, each commit supersedes all earlier ones.
            for key in 0..RECORDS_PER_BATCH as u8 {
                let record =
                    NewRecord { timestamp, key: Some(&[key]), value: Some(value.as_bytes()), headers: &[] };
                batch.push(&record).expect("a small record");
                *sequence += 1;
            }
            batches.push((name.clone(), batch.build().expect("a batch")));
        }
        let version = if self.version == TransactionVersion::V2 { 12 } else { 9 };
        Produce { client: self.number, producer, version, batches, is_open: false }
    }

    /// Sends each leader its batches, until all are acknowledged.
    fn produce(&mut self, serial: usize, mut unsent: Produce) -> Option<()> {
        let mut attempts = 1..=ATTEMPTS_MAX;
        while let Some((first, _)) = unsent.batches.first() {
            let leader = self.leader(first);
            let mut request = unsent.clone();
            request.batches.retain(|(name, _)| self.leader(name) == leader);
            let response = self.cluster.call(None, leader, move |node| with_timeout(request.handle(node)));

            let mut has_failed = response.is_none();
            for (name, result) in response.into_iter().flatten() {
                match result {
                    Ok(offset) => {
                        unsent.batches.retain(|(other, _)| *other != name);
                        lock(&self.cluster.ledger).transactions[serial].batches.push((name, offset));
                    }
                    Err(code) => {
                        self.may_retry(code, &PRODUCE_RETRIES)?;
                        has_failed = true;
                    }
                }
            }
            if has_failed {
                self.back_off(attempts.next()?)?;
            }
        }
        Some(())
    }

    fn abort_during(&mut self, producer: ProducerIdAndEpoch, request: Produce, partition: &TopicPartition) {
        let leader = self.leader(partition);
        let cluster = Arc::clone(&self.cluster);
        let producing = spawn("late-produce".to_owned(), move || {
            ANSWER_DELAY.set(LATE_ANSWER_DELAY);
            cluster.call_once(None, leader, |node| with_timeout(request.handle(node)));
        });
        self.cluster.delay();
        if self.end(producer, Ending::Abort).is_some() && !producing.is_finished() {
            self.cluster.count("aborts during a Produce");
        }
        producing.join().expect("no panic");
    }

    fn commit_offset(&mut self, producer: ProducerIdAndEpoch, serial: usize) -> Option<()> {
        let version = self.version;
        if version != TransactionVersion::V2 {
            self.ask(STATE, async |broker, name| {
                broker.add_offsets(name.as_bytes(), producer, name, version).await
            })?;
        }
        self.ask(OFFSETS, async |broker, name| {
            let transaction = broker.verify_offsets(name.as_bytes(), producer, name, version).await?;
            let entry = broker.check_offset_commit(
                ORDERS,
                0,
                OffsetCommit::new(serial as i64, SystemClock.now_ms()),
            )?;
            broker.commit_offsets(name, &[entry], Some(transaction)).await
        })
    }

    fn commit(&mut self, producer: ProducerIdAndEpoch, serial: usize) -> Option<ProducerIdAndEpoch> {
        lock(&self.cluster.ledger).transactions[serial].fate = Fate::Unknown;
        let next = self.end(producer, Ending::Commit)?;
        trace(|| format!("  client {} has committed {serial}", self.number));
        let is_v2 = self.version == TransactionVersion::V2;
        self.cluster.count(if is_v2 { "commits in version 2" } else { "commits before version 2" });

        let mut ledger = lock(&self.cluster.ledger);
        ledger.transactions[serial].fate = Fate::Committed;
        if ledger.transactions[serial].has_offset {
            ledger.committed_offsets[self.number] = Some(serial as i64);
        }
        Some(next)
    }

    fn end(&mut self, producer: ProducerIdAndEpoch, ending: Ending) -> Option<ProducerIdAndEpoch> {
        let version = self.version;
        let committed = ending == Ending::Commit;
        self.ask(STATE, async |broker, id| {
            broker.end_transaction(id.as_bytes(), producer, committed, version).await
        })
    }
}

#[derive(Clone)]
struct Produce {
    client: usize,
    producer: ProducerIdAndEpoch,
    version: i16,
    batches: Vec<(TopicPartition, Vec<u8>)>,
    /// Whether all its partitions have acknowledged an earlier batch of the transaction.
    is_open: bool,
}

impl Produce {
    /// The broker's handler. Returns each partition's base offset or error code.
    async fn handle(self, node: &Node) -> Vec<(TopicPartition, Result<i64, i16>)> {
        let cluster = &node.link.cluster;
        let epochs = Vec::from_iter(self.batches.iter().map(|(name, _)| node.partition(name).leader_epoch()));
        VERIFICATIONS.set(0);
        let appended = self.append(node).await;
        let continues =
            self.is_open && appended.iter().all(|ack| ack.as_ref().is_ok_and(|ack| !ack.info.is_duplicate));
        let sent = VERIFICATIONS.get();
        let allowed = if continues { 0 } else { 1 };
        cluster.report(Invariant::Protocol.require(sent <= allowed, || {
            format!("a Produce has sent {sent} verifications instead of {allowed}")
        }));

        let mut results = Vec::new();
        for (((name, _), ack), epoch) in self.batches.iter().zip(appended).zip(epochs) {
            let acknowledged = async { ack?.await }.await;
            let result = acknowledged.map(|info| info.first_offset.0).map_err(|error| {
                match cluster.has_bug(Bug::MovedCoordinatorMeansNotLeader) {
                    true => error_code_for(error.error_code(), PRODUCE, self.version),
                    false => error.error_code_for(PRODUCE, self.version),
                }
            });
            let leads =
                epoch.is_some() && epoch == node.partition(name).leader_epoch() && node.link.is_healthy();
            let denies = result.is_err_and(|code| is_among(code, &["NOT_LEADER_OR_FOLLOWER"]));
            cluster.report(
                Invariant::Protocol.require(!(leads && denies), || format!("the leader of {name} denies it")),
            );
            results.push((name.clone(), result));
        }
        results
    }

    /// Calls `produce`, with the planted bugs around it.
    async fn append(&self, node: &Node) -> Vec<Result<Ack, StoreError>> {
        let cluster = &node.link.cluster;
        let id = name_of(self.client).into_bytes();
        let params = ProduceParams { version: self.version, acks: -1, transactional_id: Some(&id) };
        let partitions = Vec::from_iter(self.batches.iter().map(|(name, records)| ProducePartition {
            topic: &name.topic,
            partition: name.partition,
            records,
        }));
        if self.is_open && cluster.has_bug(Bug::AsksForOpenTransaction) {
            let names = self.batches.iter().map(|(name, _)| name.clone()).collect();
            let verify_only = true;
            let codes = node
                .broker
                .verify_transaction(&VerificationRequest::new(id.clone(), self.producer, names, verify_only))
                .await;
            assert_eq!(codes.len(), self.batches.len());
            VERIFICATIONS.set(1);
        }

        let per_call = if cluster.has_bug(Bug::AsksForEachPartition) { 1 } else { partitions.len() };
        let mut appended = Vec::new();
        for partitions in partitions.chunks(per_call) {
            appended.extend(node.broker.produce(&params, partitions).await);
        }

        for ((name, batch), result) in self.batches.iter().zip(&mut appended) {
            if cluster.has_bug(Bug::TakesGuardAfterAnswer) && matches!(result, Err(StoreError::Rejected(_))) {
                let ProducerIdAndEpoch { producer_id, producer_epoch } = self.producer;
                let partition = node.partition(name);
                let sequence = BatchFrame::new(batch).expect("a batch").base_sequence();
                let is_v2 = false;
                let guard = partition.log().start_verification(
                    producer_id,
                    sequence,
                    producer_epoch,
                    is_v2,
                    SystemClock.now_ms(),
                );
                *result = partition.append(&mut batch.clone(), guard.ok().flatten());
            }
        }
        appended
    }
}
