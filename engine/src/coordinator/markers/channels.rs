//! Markers on their way to the leaders of partitions (Kafka's TransactionMarkerChannelManager).

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::num::NonZero;
use std::sync::Arc;

use crossbeam::queue::SegQueue;
use parking_lot::Mutex;

use crate::coordinator::notify::Notify;
use crate::coordinator::services::catch_panic;
use crate::coordinator::shard::{DecidedTransaction, Shard};
use crate::coordinator::state_machine::PartitionSet;
use crate::log_dir::EndedTransaction;
use crate::types::TopicPartition;

/// Who leads a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionLeader {
    /// The broker with this id.
    Broker(i32),
    /// Nobody that can be reached now. Its markers wait.
    Unknown,
    /// The cluster has no such partition any more. It needs no marker.
    Deleted,
}

/// Whether this broker leads a partition of `__transaction_state`, as far as the cluster has told it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// It does, under this epoch.
    Confirmed,
    /// That is not certain yet: after a restart a broker may know an old state of the cluster only.
    Unconfirmed,
    /// Somebody else does, or it does under a newer epoch.
    Superseded,
}

/// How markers get to the leaders of partitions. What it is called with must not be called back.
pub trait MarkerSender: Send + Sync {
    /// Who leads a partition now.
    fn leader(&self, partition: &TopicPartition) -> PartitionLeader;

    /// Whether this broker leads a partition of `__transaction_state` under an epoch. No marker is sent before.
    fn ownership(&self, partition: i32, epoch: i32) -> Ownership {
        let _ = (partition, epoch);
        Ownership::Confirmed
    }

    /// Sends markers to a broker: one WriteTxnMarkers request. There is one at a time for each broker. `response` may be answered
    /// at once, or from any thread; dropped, it says that the broker could not be reached.
    fn send(&self, broker: i32, transactions: &[EndedTransaction], response: MarkerResponse);
}

/// What takes the answer of a broker.
#[must_use = "unanswered, it says that the broker could not be reached"]
pub struct MarkerResponse {
    answers: Arc<Answers>,
    request: Request,
    is_answered: bool,
}

impl fmt::Debug for MarkerResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MarkerResponse").field(&self.request).finish()
    }
}

impl MarkerResponse {
    /// The answer: Kafka's error code for each partition of each transaction, both in the order of the request; 0 for a marker that
    /// is written.
    pub fn answer(mut self, codes: Vec<Vec<i16>>) {
        self.is_answered = true;
        self.answers.push(self.request, Some(codes));
    }
}

impl Drop for MarkerResponse {
    fn drop(&mut self) {
        if !self.is_answered {
            self.answers.push(self.request, None);
        }
    }
}

/// Settings of [`MarkerChannels`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkerConfig {
    /// Most markers in a request.
    pub markers_max: NonZero<usize>,
    /// Time after which a broker counts as not reached, ms: `request.timeout.ms`.
    pub request_timeout_ms: i64,
    /// Time until something that failed is tried again, ms; doubled with each time that it fails.
    pub retry_backoff_ms: i64,
    /// Where that ends, ms.
    pub retry_backoff_max_ms: i64,
}

impl Default for MarkerConfig {
    fn default() -> Self {
        Self {
            markers_max: const { NonZero::new(10_000).unwrap() },
            request_timeout_ms: 30_000,
            retry_backoff_ms: 50,
            retry_backoff_max_ms: 5_000,
        }
    }
}

impl MarkerConfig {
    fn backoff_ms(&self, failures: u32) -> i64 {
        let factor = 1i64 << failures.saturating_sub(1).min(32);
        self.retry_backoff_ms.saturating_mul(factor).min(self.retry_backoff_max_ms)
    }
}

/// What became of markers so far, and what waits. Counts are of markers: one for each partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MarkerStats {
    /// Requests that were sent.
    pub requests: u64,
    /// Requests that were not answered.
    pub unanswered: u64,
    /// Written, or not needed.
    pub written: u64,
    /// Refused for now: they are sent again.
    pub retried: u64,
    /// Refused by a leader that knows a newer producer epoch (INVALID_PRODUCER_EPOCH): something is wrong, and stays so until
    /// a person looks. They are sent again slowly.
    pub invalid_producer_epoch: u64,
    /// Refused by a leader that knows a newer coordinator (TRANSACTION_COORDINATOR_FENCED).
    pub coordinator_fenced: u64,
    /// Refused with an error that no leader should give, or not answered for. They are sent again slowly.
    pub unexpected: u64,
    /// In requests that are under way.
    pub in_flight: usize,
    /// Waiting for a leader (UnknownDestinationQueueSize), or to be sent again.
    pub delayed: usize,
}

/// Sends the markers of decided transactions until they are written, whatever happens to the brokers meanwhile: one request at a
/// time for each broker, with all that waits for it. What failed is tried again later and later.
pub struct MarkerChannels {
    sender: Arc<dyn MarkerSender>,
    config: MarkerConfig,
    answers: Arc<Answers>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    channels: BTreeMap<i32, Channel>,
    /// By the time at which they are due.
    delayed: BTreeMap<(i64, u64), Markers>,
    /// Leaderships that were confirmed: epochs by partition.
    confirmed: HashMap<i32, i32>,
    /// Shards whose partition has another leader.
    superseded: Vec<Arc<Shard>>,
    number: u64,
    stats: MarkerStats,
}

/// What waits for one broker.
#[derive(Default)]
struct Channel {
    waiting: Vec<Markers>,
    sent: Option<Sent>,
    failures: u32,
    not_before_ms: i64,
}

struct Sent {
    number: u64,
    until_ms: i64,
    markers: Vec<Markers>,
}

/// The marker of a transaction for some of its partitions.
struct Markers {
    transaction: Arc<Transaction>,
    partitions: Vec<TopicPartition>,
    failures: u32,
}

struct Transaction {
    shard: Arc<Shard>,
    decided: DecidedTransaction,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    broker: i32,
    number: u64,
}

/// What a broker said of each partition of each transaction; nothing if it was not reached.
type Codes = Option<Vec<Vec<i16>>>;

/// Answers that nobody has looked at yet.
struct Answers {
    new: SegQueue<(Request, Codes)>,
    wake: Notify,
}

impl Answers {
    fn push(&self, request: Request, codes: Codes) {
        self.new.push((request, codes));
        self.wake.notify();
    }
}

impl fmt::Debug for MarkerChannels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MarkerChannels").field("config", &self.config).finish_non_exhaustive()
    }
}

impl MarkerChannels {
    /// Has nothing to send yet. `bell` is rung for each answer.
    pub(crate) fn new(sender: Arc<dyn MarkerSender>, config: MarkerConfig, wake: Notify) -> Self {
        let answers = Arc::new(Answers { new: SegQueue::new(), wake });
        Self { sender, config, answers, state: Mutex::default() }
    }

    /// What became of markers so far.
    pub fn stats(&self) -> MarkerStats {
        let state = self.state.lock();
        // Those of partitions that others lead by now are dropped when their turn comes.
        let count = |markers: &Markers| match markers.transaction.shard.has_resigned() {
            true => 0,
            false => markers.partitions.len(),
        };
        let sent = state.channels.values().filter_map(|channel| channel.sent.as_ref());
        let in_flight = sent.flat_map(|sent| &sent.markers).map(count).sum();
        MarkerStats { in_flight, delayed: state.delayed.values().map(count).sum(), ..state.stats }
    }

    /// Does all that can be done now: takes the answers of brokers, and what these shards have decided, and sends what is due. Says
    /// when there is something to do again, if no answer and no decision comes before.
    pub fn drive(&self, shards: &[Arc<Shard>], now_ms: i64) -> Option<i64> {
        let mut state = self.state.lock();
        while let Some((request, codes)) = self.answers.new.pop() {
            self.take_answer(&mut state, request, codes, now_ms);
        }
        let late = |(broker, channel): (&i32, &Channel)| {
            let sent = channel.sent.as_ref();
            let sent = sent.filter(|sent| is_due(sent.until_ms, self.config.request_timeout_ms, now_ms))?;
            Some(Request { broker: *broker, number: sent.number })
        };
        for request in state.channels.iter().filter_map(late).collect::<Vec<_>>() {
            self.take_answer(&mut state, request, None, now_ms);
        }
        let mut later = state.delayed.split_off(&(now_ms.saturating_add(1), 0));
        // As `is_due` has it.
        let farthest_ms = now_ms.saturating_add(self.config.retry_backoff_max_ms);
        let too_late = later.split_off(&(farthest_ms.saturating_add(1), 0));
        for markers in
            std::mem::replace(&mut state.delayed, later).into_values().chain(too_late.into_values())
        {
            self.route(&mut state, markers, now_ms);
        }
        let mut undecided_ms = Vec::new();
        for shard in shards.iter().filter(|shard| shard.has_decided()) {
            if !self.is_confirmed(&mut state, shard) {
                undecided_ms.push(now_ms.saturating_add(self.config.retry_backoff_ms));
                continue;
            }
            for decided in shard.take_decided(self.config.markers_max.get()) {
                self.begin(&mut state, shard, decided, now_ms);
            }
            if shard.has_decided() {
                undecided_ms.push(now_ms);
            }
        }
        let requests = self.due_requests(&mut state, now_ms);
        let due = state.delayed.keys().next().map(|(due_ms, _)| *due_ms);
        let channel = |channel: &Channel| match &channel.sent {
            Some(sent) => Some(sent.until_ms),
            None => (!channel.waiting.is_empty()).then_some(channel.not_before_ms),
        };
        let next_ms =
            undecided_ms.into_iter().chain(due).chain(state.channels.values().filter_map(channel)).min();
        drop(state);
        for (request, transactions) in requests {
            let response = MarkerResponse { answers: Arc::clone(&self.answers), request, is_answered: false };
            // One that panics has dropped the response, which is an answer.
            catch_panic("MarkerSender::send", || self.sender.send(request.broker, &transactions, response));
        }
        // One by one: whoever waits for an answer may panic.
        while let Some(shard) = self.superseded() {
            shard.resign();
        }
        next_ms
    }

    fn superseded(&self) -> Option<Arc<Shard>> {
        self.state.lock().superseded.pop()
    }

    fn is_confirmed(&self, state: &mut State, shard: &Arc<Shard>) -> bool {
        let (partition, epoch) = (shard.partition(), shard.leadership().epoch);
        if state.confirmed.get(&partition) == Some(&epoch) {
            return true;
        }
        let ownership = catch_panic("MarkerSender::ownership", || self.sender.ownership(partition, epoch));
        match ownership.unwrap_or(Ownership::Unconfirmed) {
            Ownership::Confirmed => {
                state.confirmed.insert(partition, epoch);
                true
            }
            Ownership::Unconfirmed => false,
            Ownership::Superseded => {
                // Who waits for it is answered once nothing is locked.
                shard.end();
                state.superseded.push(Arc::clone(shard));
                false
            }
        }
    }

    fn begin(&self, state: &mut State, shard: &Arc<Shard>, decided: DecidedTransaction, now_ms: i64) {
        let (mut partitions, mut nameless) = (Vec::new(), Vec::new());
        for (topic, id) in decided.partitions.iter() {
            match str::from_utf8(topic) {
                Ok(topic) => partitions.push(TopicPartition::new(topic, id)),
                // No topic can have that name, and none gets a marker.
                Err(_) => nameless.push((topic, id)),
            }
        }
        if !nameless.is_empty() {
            state.stats.written += nameless.len() as u64;
            shard.markers_written(&decided, &nameless.into_iter().collect(), now_ms);
        }
        let transaction = Arc::new(Transaction { shard: Arc::clone(shard), decided });
        self.route(state, Markers { transaction, partitions, failures: 0 }, now_ms);
    }

    /// Gives markers to the channels of the leaders as they are now.
    fn route(&self, state: &mut State, markers: Markers, now_ms: i64) {
        if markers.transaction.shard.has_resigned() {
            return;
        }
        if !self.is_confirmed(state, &markers.transaction.shard) {
            return self.delay(state, markers, now_ms, false);
        }
        let Markers { transaction, partitions, failures } = markers;
        let (mut deleted, mut waiting) = (Vec::new(), Vec::new());
        let mut by_broker: Vec<(i32, Vec<TopicPartition>)> = Vec::new();
        for partition in partitions {
            let leader = catch_panic("MarkerSender::leader", || self.sender.leader(&partition));
            match leader.unwrap_or(PartitionLeader::Unknown) {
                PartitionLeader::Broker(id) => match by_broker.iter_mut().find(|(broker, _)| *broker == id) {
                    Some((_, partitions)) => partitions.push(partition),
                    None => by_broker.push((id, vec![partition])),
                },
                PartitionLeader::Unknown => waiting.push(partition),
                PartitionLeader::Deleted => deleted.push(partition),
            }
        }
        self.written(state, &transaction, deleted, now_ms);
        for (broker, partitions) in by_broker {
            let transaction = Arc::clone(&transaction);
            let waiting = &mut state.channels.entry(broker).or_default().waiting;
            waiting.push(Markers { transaction, partitions, failures });
        }
        let failures = failures + 1;
        self.delay(state, Markers { transaction, partitions: waiting, failures }, now_ms, false);
    }

    /// Tries markers again later: much later where a person may have to look first.
    fn delay(&self, state: &mut State, markers: Markers, now_ms: i64, is_slow: bool) {
        if markers.partitions.is_empty() {
            return;
        }
        let backoff_ms = match is_slow {
            true => self.config.retry_backoff_max_ms,
            false => self.config.backoff_ms(markers.failures),
        };
        state.number += 1;
        state.delayed.insert((now_ms.saturating_add(backoff_ms), state.number), markers);
    }

    fn written(&self, state: &mut State, transaction: &Transaction, done: Vec<TopicPartition>, now_ms: i64) {
        if done.is_empty() {
            return;
        }
        state.stats.written += done.len() as u64;
        let done: PartitionSet = done.iter().map(|done| (done.topic.as_bytes(), done.partition)).collect();
        transaction.shard.markers_written(&transaction.decided, &done, now_ms);
    }

    fn take_answer(&self, state: &mut State, Request { broker, number }: Request, codes: Codes, now_ms: i64) {
        let channel = state.channels.entry(broker).or_default();
        // An answer that comes too late is to a request that was given up.
        let Some(sent) = channel.sent.take_if(|sent| sent.number == number) else { return };
        let Some(codes) = codes else {
            channel.failures += 1;
            channel.not_before_ms = now_ms + self.config.backoff_ms(channel.failures);
            state.stats.unanswered += 1;
            tracing::warn!(broker, failures = channel.failures, "WriteTxnMarkers got no response; retrying");
            // Another broker may lead them by then, and what waits as well.
            for markers in sent.markers.into_iter().chain(std::mem::take(&mut channel.waiting)) {
                let failures = markers.failures + 1;
                self.delay(state, Markers { failures, ..markers }, now_ms, false);
            }
            return;
        };
        channel.failures = 0;
        let mut codes = codes.into_iter();
        for Markers { transaction, partitions, failures } in sent.markers {
            let mut codes = codes.next().unwrap_or_default().into_iter();
            let (mut done, mut again, mut slowly) = (Vec::new(), Vec::new(), Vec::new());
            let mut is_fenced = false;
            for partition in partitions {
                match Verdict::of(codes.next()) {
                    Verdict::Written => done.push(partition),
                    Verdict::Retry => again.push(partition),
                    refused => {
                        is_fenced |= refused == Verdict::CoordinatorFenced;
                        match refused {
                            Verdict::InvalidProducerEpoch => state.stats.invalid_producer_epoch += 1,
                            Verdict::CoordinatorFenced => state.stats.coordinator_fenced += 1,
                            _ => state.stats.unexpected += 1,
                        }
                        slowly.push(partition);
                    }
                }
            }
            state.stats.retried += again.len() as u64;
            self.written(state, &transaction, done, now_ms);
            if is_fenced {
                // Is it still ours? If not, nothing of it is sent any more.
                state.confirmed.remove(&transaction.shard.partition());
                self.is_confirmed(state, &transaction.shard);
            }
            let failures = failures + 1;
            for (partitions, is_slow) in [(again, false), (slowly, true)] {
                let transaction = Arc::clone(&transaction);
                self.delay(state, Markers { transaction, partitions, failures }, now_ms, is_slow);
            }
        }
    }

    /// A request for each broker that takes one.
    fn due_requests(&self, state: &mut State, now_ms: i64) -> Vec<(Request, Vec<EndedTransaction>)> {
        let State { channels, confirmed, number, stats, .. } = state;
        let (mut requests, mut unconfirmed) = (Vec::new(), Vec::new());
        let is_confirmed =
            |shard: &Shard| confirmed.get(&shard.partition()) == Some(&shard.leadership().epoch);
        for (broker, channel) in channels {
            let is_ready = is_due(channel.not_before_ms, self.config.retry_backoff_max_ms, now_ms);
            if channel.sent.is_some() || !is_ready {
                continue;
            }
            let mut count = 0;
            let fits = |markers: &&Markers| {
                count += markers.partitions.len();
                count <= self.config.markers_max.get() || count == markers.partitions.len()
            };
            let taken = channel.waiting.iter().take_while(fits).count();
            let mut markers: Vec<_> = channel.waiting.drain(..taken).collect();
            markers.retain(|markers| !markers.transaction.shard.has_resigned());
            unconfirmed.extend(markers.extract_if(.., |markers| !is_confirmed(&markers.transaction.shard)));
            if markers.is_empty() {
                continue;
            }
            let transactions = markers.iter().map(|markers| EndedTransaction {
                marker: markers.transaction.decided.marker,
                transaction_version: markers.transaction.decided.transaction_version.level(),
                partitions: markers.partitions.clone(),
            });
            *number += 1;
            stats.requests += 1;
            requests.push((Request { broker: *broker, number: *number }, transactions.collect()));
            let until_ms = now_ms.saturating_add(self.config.request_timeout_ms);
            channel.sent = Some(Sent { number: *number, until_ms, markers });
        }
        for markers in unconfirmed {
            self.delay(state, markers, now_ms, false);
        }
        requests
    }
}

/// Whether it is time for something that was to wait for so long at most. If it seems to be longer, the clock was set back.
fn is_due(at_ms: i64, wait_ms_max: i64, now_ms: i64) -> bool {
    !(1..=wait_ms_max).contains(&at_ms.saturating_sub(now_ms))
}

/// What an error code says of a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Written,
    Retry,
    InvalidProducerEpoch,
    CoordinatorFenced,
    Unexpected,
}

impl Verdict {
    fn of(code: Option<i16>) -> Self {
        match code {
            // With UNSUPPORTED_FOR_MESSAGE_FORMAT and UNSUPPORTED_VERSION the producer cannot have written there.
            Some(0 | 35 | 43) => Self::Written,
            // UNKNOWN_TOPIC_OR_PARTITION, NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT, NOT_ENOUGH_REPLICAS,
            // NOT_ENOUGH_REPLICAS_AFTER_APPEND, KAFKA_STORAGE_ERROR
            Some(3 | 6 | 7 | 19 | 20 | 56) => Self::Retry,
            Some(47) => Self::InvalidProducerEpoch,
            Some(52) => Self::CoordinatorFenced,
            _ => Self::Unexpected,
        }
    }
}
