//! A transactional producer that retries as Kafka's clients do.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use redrive::transaction_log::partition_for;
use redrive::{
    Broker, Clock, InitProducerIdRequest, OffsetCommit, ProducerIdAndEpoch, StoreError, SystemClock,
    TopicPartition, TransactionVersion,
};
use redrive_tests::harness::client::transactional_batch;

use super::cluster::Cluster;
use super::ledger::{Fate, RECORDS_PER_BATCH, Transaction};
use super::network::{ANSWER_DELAY, spawn, with_timeout};
use super::node::Node;
use super::plan::{COORDINATOR_PARTITIONS, OFFSETS, ORDERS, STATE, data_partitions};
use super::produce::Produce;
use crate::rules::Invariant;
use crate::scheduler::lock;
use crate::trace;

pub(super) const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(120);
const ATTEMPTS_MAX: u64 = 12;
/// Long enough for an abort and its markers.
const LATE_ANSWER_DELAY: Duration = Duration::from_secs(5);

// API keys.
const END_TXN: i16 = 26;
const TXN_OFFSET_COMMIT: i16 = 28;

// The versions of requests, with transaction version 2 and before it. EndTxn and TxnOffsetCommit use the same ones.
const PRODUCE_VERSION_V2: i16 = 12;
const PRODUCE_VERSION_BEFORE_V2: i16 = 9;
const COORDINATOR_VERSION_V2: i16 = 5;
const COORDINATOR_VERSION_BEFORE_V2: i16 = 3;
pub(super) const ADD_PARTITIONS_VERSION: i16 = 3;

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

/// The client gives up its producer epoch. Its next transaction starts with InitProducerId.
pub(super) struct GiveUp;

/// A transaction whose records are acknowledged.
pub(super) struct Begun {
    producer: ProducerIdAndEpoch,
    serial: usize,
}

/// The handler of a request that its client has given up. The broker does not drop it, but is slow to poll it.
type Abandoned = Pin<Box<dyn Future<Output = ()> + Send>>;

fn poll_once<F: Future + ?Sized>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

/// Is pending once, as a broker's handler may be between two calls of the store.
async fn yield_now() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await
}

pub(super) struct Client {
    cluster: Arc<Cluster>,
    number: usize,
    pub(super) version: TransactionVersion,
    /// `None` after a failure.
    producer: Option<ProducerIdAndEpoch>,
    sequences: BTreeMap<TopicPartition, i32>,
    /// Kept until a request fails, so that deposed leaders get requests too.
    leaders: BTreeMap<TopicPartition, usize>,
    /// One in so many requests to a coordinator arrives twice.
    pub(super) repeat_rate: u64,
    /// Before one in so many later requests, an abandoned copy goes on.
    pub(super) resume_rate: u64,
    abandoned: Vec<Abandoned>,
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
            repeat_rate: 4,
            resume_rate: 3,
            abandoned: Vec::new(),
        }
    }

    pub(super) fn run_during_faults(mut self) -> Self {
        use Ending::*;
        while self.cluster.has_faults.load(Relaxed) {
            let endings = [(Commit, 5), (Abort, 1), (AbortDuringProduce, 1), (Abandon, 1)];
            let ending = lock(&self.cluster.random).pick_weighted(&endings);
            if lock(&self.cluster.random).once_in(4) {
                self.change_protocol();
                // Java's client starts a new epoch for version 2, so that no batch can join the previous transaction.
                self.producer = self.producer.filter(|_| !self.is_v2());
            }
            // Faults excuse a failure. The final checks use the ledger.
            let _ = self.transact(ending);
        }
        self.finish_abandoned();
        self
    }

    /// Uses the other protocol from the next transaction on, and keeps the producer epoch. A change to version 2 then
    /// needs the previous transaction's markers to be appended, because no request to the coordinator waits for them.
    pub(super) fn change_protocol(&mut self) {
        self.cluster.count("changes of protocol");
        self.version = if self.is_v2() { TransactionVersion::V0 } else { TransactionVersion::V2 };
    }

    /// Runs one transaction. Succeeds if that has ended in a way that lets the producer continue.
    pub(super) fn transact(&mut self, ending: Ending) -> Result<(), GiveUp> {
        let producer = self.take_producer()?;
        let has_offset = !lock(&self.cluster.random).once_in(3);
        let serial = self.add_to_ledger(has_offset);
        trace(|| {
            format!(
                "  client {} begins {serial} with {producer:?}, {:?}, {ending:?}",
                self.number, self.version
            )
        });

        // Each transaction writes to one partition of `ORDERS`, and to most of the other partitions.
        let orders = TopicPartition::new(ORDERS, self.cluster.pick(&[0, 1]));
        let mut partitions = Vec::from(data_partitions());
        partitions.retain(|name| *name == orders || !lock(&self.cluster.random).once_in(4));
        self.add_partitions(producer, &partitions)?;

        let request = self.build(producer, serial, &partitions);
        if ending == Ending::AbortDuringProduce {
            self.abort_during(producer, request, &orders);
            return Err(GiveUp);
        }
        self.produce(serial, request)?;
        if lock(&self.cluster.random).once_in(4) {
            let request = Produce { is_open: true, ..self.build(producer, serial, &[orders]) };
            self.produce(serial, request)?;
        }
        if has_offset {
            self.commit_offset(producer, serial)?;
        }
        self.finish(Begun { producer, serial }, ending)
    }

    /// Begins a transaction with one batch in each partition.
    pub(super) fn begin(&mut self, partitions: &[TopicPartition]) -> Result<Begun, GiveUp> {
        let producer = self.take_producer()?;
        let has_offset = false;
        let serial = self.add_to_ledger(has_offset);
        self.add_partitions(producer, partitions)?;
        let request = self.build(producer, serial, partitions);
        self.produce(serial, request)?;
        Ok(Begun { producer, serial })
    }

    /// Commits the transaction's serial number as the offset of the client's group.
    pub(super) fn add_offset(&mut self, transaction: &Begun) -> Result<(), GiveUp> {
        lock(&self.cluster.ledger).transactions[transaction.serial].has_offset = true;
        self.commit_offset(transaction.producer, transaction.serial)
    }

    pub(super) fn finish(&mut self, Begun { producer, serial }: Begun, ending: Ending) -> Result<(), GiveUp> {
        let next = match ending {
            Ending::Commit => self.commit(producer, serial)?,
            Ending::Abort => self.end(producer, Ending::Abort)?,
            Ending::Abandon | Ending::AbortDuringProduce => return Err(GiveUp),
        };
        if self.is_v2() {
            // Each transaction has a new epoch, whose sequences start at 0.
            self.sequences.clear();
            self.producer = Some(next);
        } else {
            self.producer = Some(producer);
        }
        Ok(())
    }

    /// The producer for the next transaction, unless that needs an InitProducerId.
    pub(super) fn producer(&self) -> Option<ProducerIdAndEpoch> {
        self.producer
    }

    fn take_producer(&mut self) -> Result<ProducerIdAndEpoch, GiveUp> {
        match self.producer.take() {
            Some(producer) => Ok(producer),
            None => self.init(),
        }
    }

    /// Returns the serial number of the new transaction.
    fn add_to_ledger(&self, has_offset: bool) -> usize {
        let transactions = &mut lock(&self.cluster.ledger).transactions;
        transactions.push(Transaction {
            client: self.number,
            fate: Fate::Uncommitted,
            batches: Vec::new(),
            has_offset,
        });
        transactions.len() - 1
    }

    pub(super) fn is_v2(&self) -> bool {
        self.version == TransactionVersion::V2
    }

    fn leader(&mut self, name: &TopicPartition) -> usize {
        *self.leaders.entry(name.clone()).or_insert_with(|| self.cluster.assignment(name).leader)
    }

    /// Forgets the leaders, and sleeps. Gives up once any thread has reported a violation, so that the run ends.
    fn back_off(&mut self, attempt: u64) -> Result<(), GiveUp> {
        self.leaders.clear();
        thread::sleep(Duration::from_millis(200 * attempt));
        self.cluster.checked().map_err(|_| GiveUp)
    }

    /// Gives up unless the error is among `retries`. One that is not among the [`REFUSALS`] either is a violation.
    fn require_retriable(&self, code: i16, retries: &[&str]) -> Result<(), GiveUp> {
        trace(|| format!("  client {} gets error {code}", self.number));
        let is_expected = is_among(code, retries) || is_among(code, &REFUSALS);
        self.cluster.report(
            Invariant::Protocol.require(is_expected, || format!("error {code} is not in {retries:?}")),
        );
        if is_among(code, retries) { Ok(()) } else { Err(GiveUp) }
    }

    /// Runs a request's handler, and sometimes that of a copy. The copy arrives second, but before the request's record
    /// is replicated. Neither InitProducerId nor the older protocol tolerates a later one.
    fn handle<F: Future + Send + 'static>(
        &mut self,
        node: &Node,
        request: impl Fn() -> F,
    ) -> Option<F::Output> {
        let mut awaited = Box::pin(request());
        if !lock(&self.cluster.random).once_in(self.repeat_rate) {
            return with_timeout(awaited);
        }

        let copy = request();
        let mut copy: Abandoned = Box::pin(async move { drop(copy.await) });
        let first_poll = node.without_replication(|| {
            let first_poll = poll_once(awaited.as_mut());
            if first_poll.is_pending() && poll_once(copy.as_mut()).is_pending() {
                self.cluster.count("abandoned requests");
                self.abandoned.push(copy);
            }
            first_poll
        });
        match first_poll {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => with_timeout(awaited),
        }
    }

    /// Lets some of the abandoned requests go on.
    fn poll_abandoned(&mut self) {
        let is_skipped = || !lock(&self.cluster.random).once_in(self.resume_rate);
        self.abandoned.retain_mut(|copy| is_skipped() || poll_once(copy.as_mut()).is_pending());
    }

    pub(super) fn finish_abandoned(&mut self) {
        self.abandoned.drain(..).for_each(|copy| _ = with_timeout(copy));
    }

    /// Sends a request to the client's coordinator in `topic`.
    fn ask<T, F>(&mut self, topic: &str, request: impl Fn(Broker, String) -> F) -> Result<T, GiveUp>
    where
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        self.poll_abandoned();
        let cluster = Arc::clone(&self.cluster);
        let name = name_of(self.number);
        // The API key only selects the error codes. The client treats the errors of all requests to the transaction
        // coordinator alike, so EndTxn stands for them all.
        let api_key = if topic == OFFSETS { TXN_OFFSET_COMMIT } else { END_TXN };
        let version = if self.is_v2() { COORDINATOR_VERSION_V2 } else { COORDINATOR_VERSION_BEFORE_V2 };

        for attempt in 1..=ATTEMPTS_MAX {
            let leader = self.leader(&coordinator_of(topic, self.number));
            match cluster.call_once(None, leader, |node| {
                self.handle(node, || request(node.broker.clone(), name.clone()))
            }) {
                Some(Ok(answer)) => return Ok(answer),
                Some(Err(error)) => {
                    self.require_retriable(error.error_code_for(api_key, version), &COORDINATOR_RETRIES)?
                }
                // The request or its answer was lost.
                None => {}
            }
            self.back_off(attempt)?;
        }
        Err(GiveUp)
    }

    fn init(&mut self) -> Result<ProducerIdAndEpoch, GiveUp> {
        self.sequences.clear();
        let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT.as_millis() as i32);
        self.ask(
            STATE,
            |broker, id| async move { broker.init_producer_id(Some(id.as_bytes()), &request).await },
        )
    }

    fn add_partitions(
        &mut self,
        producer: ProducerIdAndEpoch,
        partitions: &[TopicPartition],
    ) -> Result<(), GiveUp> {
        // In version 2, the leader of a partition adds it.
        if self.is_v2() {
            return Ok(());
        }
        self.ask(STATE, |broker, id| {
            let partitions = partitions.to_vec();
            async move {
                let names =
                    Vec::from_iter(partitions.iter().map(|name| (name.topic.as_str(), name.partition)));
                let add =
                    broker.add_partitions_to_txn(id.as_bytes(), producer, &names, ADD_PARTITIONS_VERSION);
                add.await.into_iter().collect()
            }
        })
    }

    /// Builds a request with one batch for each partition, and advances their sequences.
    fn build(
        &mut self,
        producer: ProducerIdAndEpoch,
        serial: usize,
        partitions: &[TopicPartition],
    ) -> Produce {
        let timestamp = SystemClock.now_ms();
        let value = serial.to_string();
        // In the compacted topic, each commit supersedes all earlier ones.
        let keys = Vec::from_iter((0..RECORDS_PER_BATCH as u8).map(|key| [key]));
        let mut batches = Vec::new();
        for name in partitions {
            let sequence = self.sequences.entry(name.clone()).or_default();
            batches.push((name.clone(), transactional_batch(producer, *sequence, timestamp, &keys, &value)));
            *sequence += RECORDS_PER_BATCH as i32;
        }

        let version = if self.is_v2() { PRODUCE_VERSION_V2 } else { PRODUCE_VERSION_BEFORE_V2 };
        Produce { transactional_id: name_of(self.number), producer, version, batches, is_open: false }
    }

    /// Sends each leader its batches, until all are acknowledged.
    fn produce(&mut self, serial: usize, mut unsent: Produce) -> Result<(), GiveUp> {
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
                        self.require_retriable(code, &PRODUCE_RETRIES)?;
                        has_failed = true;
                    }
                }
            }
            if has_failed {
                self.back_off(attempts.next().ok_or(GiveUp)?)?;
            }
        }
        Ok(())
    }

    /// Aborts while the leader of `partition` may still be waiting for the verification of `request`.
    fn abort_during(&mut self, producer: ProducerIdAndEpoch, request: Produce, partition: &TopicPartition) {
        let leader = self.leader(partition);
        let cluster = Arc::clone(&self.cluster);
        let producing = spawn("late-produce".to_owned(), move || {
            ANSWER_DELAY.set(LATE_ANSWER_DELAY);
            cluster.call_once(None, leader, |node| with_timeout(request.handle(node)));
        });
        self.cluster.delay();
        if self.end(producer, Ending::Abort).is_ok() && !producing.is_finished() {
            self.cluster.count("aborts during a Produce");
        }
        producing.join().expect("no panic");
    }

    fn commit_offset(&mut self, producer: ProducerIdAndEpoch, serial: usize) -> Result<(), GiveUp> {
        let version = self.version;
        if version != TransactionVersion::V2 {
            self.ask(STATE, |broker, name| async move {
                broker.add_offsets(name.as_bytes(), producer, &name, version).await
            })?;
        }
        self.ask(OFFSETS, |broker, name| async move {
            let transaction = broker.verify_offsets(name.as_bytes(), producer, &name, version).await?;
            yield_now().await;
            let entry = broker.check_offset_commit(
                ORDERS,
                0,
                OffsetCommit::new(serial as i64, SystemClock.now_ms()),
            )?;
            broker.commit_offsets(&name, &[entry], Some(transaction)).await
        })
    }

    fn commit(&mut self, producer: ProducerIdAndEpoch, serial: usize) -> Result<ProducerIdAndEpoch, GiveUp> {
        lock(&self.cluster.ledger).transactions[serial].fate = Fate::Unknown;
        let next = self.end(producer, Ending::Commit)?;
        trace(|| format!("  client {} has committed {serial}", self.number));
        self.cluster.count(if self.is_v2() { "commits in version 2" } else { "commits before version 2" });

        let mut ledger = lock(&self.cluster.ledger);
        ledger.transactions[serial].fate = Fate::Committed;
        if ledger.transactions[serial].has_offset {
            ledger.committed_offsets[self.number] = Some(serial as i64);
        }
        Ok(next)
    }

    fn end(&mut self, producer: ProducerIdAndEpoch, ending: Ending) -> Result<ProducerIdAndEpoch, GiveUp> {
        let version = self.version;
        let committed = ending == Ending::Commit;
        self.ask(STATE, |broker, id| async move {
            broker.end_transaction(id.as_bytes(), producer, committed, version).await
        })
    }
}
