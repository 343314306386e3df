//! Sends the markers of decided transactions to the partitions' leaders (Kafka's TransactionMarkerChannelManager).
//!
//! Each broker has a queue, or *channel*, with at most one request in flight. A marker that fails waits for a backoff
//! and is then routed again, because its partition's leader may have changed. Nothing announces such a change, so every
//! marker that waits, even for a response, has its leader looked up at [short intervals](LEADER_CHECK_MS).
//! [`MarkerChannels::drive`] runs all of these steps.
//!
//! Each [shard](crate::coordinator::shard) hands over its decided transactions. Their markers are sent only while
//! cluster metadata *confirms* that this broker leads the shard's partition.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::backlog::{Backlog, MarkedTransaction, Markers, Rejection};
use super::sender::{
    Answers, Codes, MarkerRequestId, MarkerResponse, MarkerSender, Ownership, PartitionLeader,
};
use crate::coordinator::services::{Notify, catch_panic};
use crate::coordinator::shard::{DecidedTransaction, Shard};
use crate::coordinator::state_machine::PartitionSet;
use crate::format::error::kafka;
use crate::format::types::TopicPartition;
use crate::log_dir::EndedTransaction;
use crate::sys::lock_order::{MarkerDeliveries, OrderedMutex};
use crate::sys::machine::sync::{AtomicBool, Mutex, SegQueue};
use crate::sys::threshold::Threshold;

/// The longest time in ms between two lookups of a waiting marker's leader. It also limits the backoff after a retriable
/// failure, because a broker that has restarted or caught up looks the same as before.
const LEADER_CHECK_MS: i64 = 100;
/// The default of [`MarkerConfig::markers_max`].
const MARKERS_MAX: Threshold<usize> = Threshold::new(10_000, &[3]);

/// Settings for sending transaction markers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MarkerConfig {
    /// Maximum markers per request. A larger backlog is divided between partitions, or by a store without a transport
    /// between whole transactions. Default 10,000.
    pub markers_max: NonZero<usize>,
    /// `request.timeout.ms`: the time after which a broker counts as unreachable. Default 30 seconds.
    pub request_timeout_ms: i64,
    /// Initial retry backoff in ms, doubled after each failure up to 100 ms. It counts from the sending of the failed
    /// request. Default 50.
    pub retry_backoff_ms: i64,
    /// Maximum retry backoff in ms. It applies after an error that is not retriable, unless the partition gets another
    /// leader. Default 5,000.
    pub retry_backoff_max_ms: i64,
}

impl Default for MarkerConfig {
    fn default() -> Self {
        Self {
            markers_max: NonZero::new(MARKERS_MAX.get()).expect("no alternative is 0"),
            request_timeout_ms: 30_000,
            retry_backoff_ms: 50,
            retry_backoff_max_ms: 5_000,
        }
    }
}

impl MarkerConfig {
    /// The backoff after this many failures. It doubles with each one, up to the interval of the leader checks.
    fn backoff_ms(&self, failures: u32) -> i64 {
        let factor = 1i64 << failures.saturating_sub(1).min(32);
        let limit_ms = LEADER_CHECK_MS.max(self.retry_backoff_ms).min(self.retry_backoff_max_ms);
        self.retry_backoff_ms.saturating_mul(factor).min(limit_ms)
    }
}

/// What a `Store` adds to the transport.
#[derive(Clone)]
pub(crate) struct MarkerHost {
    /// The requests that one broker may have in flight. An embedder's transport is promised 1.
    pub(crate) requests_max: usize,
    /// Whether a request must have all of a transaction's markers, so that readers find all of them or none.
    pub(crate) needs_whole_transactions: bool,
    /// Whether the store has deleted a partition. That counts only if the transport finds no replica either.
    pub(crate) has_deleted: Arc<dyn Fn(&TopicPartition) -> bool + Send + Sync>,
}

impl Default for MarkerHost {
    fn default() -> Self {
        Self { requests_max: 1, needs_whole_transactions: false, has_deleted: Arc::new(|_| false) }
    }
}

/// Marker counters and queue sizes. A transaction has one marker per partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MarkerStats {
    /// Requests that were sent.
    pub requests: u64,
    /// Requests that were not answered.
    pub unanswered: u64,
    /// Markers written or no longer needed.
    pub written: u64,
    /// Markers rejected with a retriable error.
    pub retried: u64,
    /// Markers rejected with INVALID_PRODUCER_EPOCH, which needs an operator's attention. They are retried at the
    /// maximum backoff.
    pub invalid_producer_epoch: u64,
    /// Markers rejected with TRANSACTION_COORDINATOR_FENCED. As in Kafka, the next election sends them again.
    pub coordinator_fenced: u64,
    /// Markers with an unexpected or missing error code. They are retried at the maximum backoff.
    pub unexpected: u64,
    /// Markers in flight.
    pub in_flight: usize,
    /// Markers waiting for a leader (UnknownDestinationQueueSize) or a retry.
    pub delayed: usize,
}

/// Sends the markers of decided transactions, retrying until they are written. Markers are
/// batched, with one request in flight per broker.
pub struct MarkerChannels {
    sender: Arc<dyn MarkerSender>,
    config: MarkerConfig,
    host: MarkerHost,
    answers: Arc<Answers>,
    state: OrderedMutex<MarkerDeliveries, Deliveries>,
}

/// All markers that are not written yet.
#[derive(Default)]
struct Deliveries {
    /// The queue of each broker, by broker id.
    channels: BTreeMap<i32, Channel>,
    /// The markers that wait for a retry, by due time and sequence number.
    delayed: BTreeMap<(i64, u64), Markers>,
    /// For each partition of `__transaction_state`, the epoch under which this broker is confirmed as its leader.
    confirmed: HashMap<i32, i32>,
    /// Shards whose partition has another leader.
    superseded: Vec<Arc<Shard>>,
    /// The last sequence number that was given to a request or a delayed entry.
    last_number: u64,
    stats: MarkerStats,
}

impl Deliveries {
    /// The Unix time in ms at which the next backoff ends, or the next request times out or has its leaders checked.
    fn next_deadline_ms(&self, requests_max: usize) -> Option<i64> {
        let delayed_ms = self.delayed.keys().next().map(|(due_ms, _)| *due_ms);
        let sent_ms = self.sent().map(|sent| sent.until_ms.min(sent.check_ms));
        let can_send = |channel: &&Channel| !channel.waiting.is_empty() && channel.sent.len() < requests_max;
        let waiting_ms = self.channels.values().filter(can_send).map(|channel| channel.not_before_ms);
        sent_ms.chain(waiting_ms).chain(delayed_ms).min()
    }

    fn sent(&self) -> impl Iterator<Item = &SentRequest> {
        self.channels.values().flat_map(|channel| &channel.sent)
    }
}

/// The queue of one broker.
#[derive(Default)]
struct Channel {
    waiting: Backlog,
    sent: Vec<SentRequest>,
    /// The number of consecutive requests that got no response.
    failures: u32,
    /// The end of the backoff after those failures.
    not_before_ms: i64,
}

/// A request in flight, which times out at `until_ms`.
struct SentRequest {
    number: u64,
    sent_ms: i64,
    until_ms: i64,
    /// When the leaders of its partitions are next looked up.
    check_ms: i64,
    /// Whether the broker learns the transaction versions, by which it refuses a late marker of version 2.
    has_versions: bool,
    markers: Vec<Markers>,
    /// The partitions that have got another leader since. Their markers were routed again, so their codes are ignored.
    moved: BTreeSet<TopicPartition>,
    /// The transactions that [wait](super::backlog::Overtaken) for the end of this request, once for each time that they
    /// were counted.
    holds_back: Vec<Arc<MarkedTransaction>>,
}

impl fmt::Debug for MarkerChannels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MarkerChannels").field("config", &self.config).finish_non_exhaustive()
    }
}

impl MarkerChannels {
    /// `wake` is notified of each response.
    pub(crate) fn new(
        sender: Arc<dyn MarkerSender>,
        config: MarkerConfig,
        host: MarkerHost,
        wake: Notify,
    ) -> Self {
        let answers = Arc::new(Answers { new: SegQueue::new(), wake });
        Self { sender, config, host, answers, state: OrderedMutex::default() }
    }

    /// Returns the current counters.
    pub fn stats(&self) -> MarkerStats {
        let state = self.state.lock();
        // The markers of a resigned shard stay queued until they are next handled, so leave them out of the counts.
        let count = |markers: &Markers| match markers.transaction.shard.has_resigned() {
            true => 0,
            false => markers.partitions.len(),
        };
        let in_flight = state.sent().flat_map(|sent| &sent.markers).map(count).sum();
        MarkerStats { in_flight, delayed: state.delayed.values().map(count).sum(), ..state.stats }
    }

    /// Processes responses, collects decided transactions from `shards` and sends the markers that are due. Returns the
    /// next deadline as Unix time in ms. Call it earlier after a response or a new decision.
    pub fn drive(&self, shards: &[Arc<Shard>], now_ms: i64) -> Option<i64> {
        let mut state = self.state.lock();
        self.process_answers(&mut state, now_ms);
        self.route_moved(&mut state, now_ms);
        self.route_delayed(&mut state, now_ms);
        let collect_ms = self.collect_decided(&mut state, shards, now_ms);
        let is_collecting = collect_ms == Some(now_ms);
        let requests = self.due_requests(&mut state, is_collecting, now_ms);
        let next_ms = collect_ms.into_iter().chain(state.next_deadline_ms(self.host.requests_max)).min();
        drop(state);

        // Send without the lock, because the sender may respond at once.
        for (request, transactions) in requests {
            let response = MarkerResponse::new(&self.answers, request);
            // A panic drops the response, which reports a failure.
            catch_panic("MarkerSender::send", || self.sender.send(request.broker, &transactions, response));
        }

        // Take the shards one at a time, so that the others stay listed if a reply callback panics.
        while let Some(shard) = self.pop_superseded() {
            shard.resign();
        }
        next_ms
    }

    /// Processes the new responses, and treats each request that has timed out as unanswered.
    fn process_answers(&self, state: &mut Deliveries, now_ms: i64) {
        while let Some((request, codes)) = self.answers.new.pop() {
            self.process_answer(state, request, codes, now_ms);
        }

        let mut timed_out = Vec::new();
        for (broker, channel) in &state.channels {
            for sent in &channel.sent {
                if is_due(sent.until_ms, self.config.request_timeout_ms, now_ms) {
                    timed_out.push(MarkerRequestId { broker: *broker, number: sent.number });
                }
            }
        }
        for request in timed_out {
            let no_response = None;
            self.process_answer(state, request, no_response, now_ms);
        }
    }

    /// Routes the markers again that a slow request holds up: those in it whose leader has changed, and those after it.
    fn route_moved(&self, state: &mut Deliveries, now_ms: i64) {
        let mut held_up = Vec::new();
        for (broker, Channel { sent, waiting, .. }) in &mut state.channels {
            for sent in sent.iter_mut().filter(|sent| is_due(sent.check_ms, LEADER_CHECK_MS, now_ms)) {
                sent.check_ms = now_ms.saturating_add(LEADER_CHECK_MS);
                held_up.extend(self.take_moved(*broker, sent));
                held_up.extend(
                    waiting.take_for_routing(|name| self.leader(name) != PartitionLeader::Broker(*broker)),
                );
            }
        }
        for markers in held_up {
            self.route(state, markers, now_ms);
        }
    }

    /// Returns copies of the markers in a request to `broker` whose partitions have moved since the last call.
    fn take_moved(&self, broker: i32, sent: &mut SentRequest) -> Vec<Markers> {
        let partitions = sent.markers.iter().flat_map(|markers| &markers.partitions);
        let mut moved = BTreeSet::from_iter(partitions.filter(|name| !sent.moved.contains(*name)));
        moved.retain(|name| {
            ![PartitionLeader::Broker(broker), PartitionLeader::Unknown].contains(&self.leader(name))
        });

        let mut copies = Vec::new();
        for Markers { transaction, partitions, .. } in &sent.markers {
            let partitions = Vec::from_iter(partitions.iter().filter(|name| moved.contains(name)).cloned());
            if partitions.is_empty() {
                continue;
            }
            let is_refused_if_late =
                sent.has_versions && transaction.decided.transaction_version.raises_epoch();
            if !is_refused_if_late {
                transaction.overtaken.lock().requests += 1;
                sent.holds_back.push(Arc::clone(transaction));
            }
            copies.push(Markers {
                transaction: Arc::clone(transaction),
                partitions,
                failures: 0,
                rejection: None,
            });
        }
        sent.moved.extend(moved.into_iter().cloned());
        copies
    }

    fn leader(&self, partition: &TopicPartition) -> PartitionLeader {
        match catch_panic("MarkerSender::leader", || self.sender.leader(partition)) {
            Some(PartitionLeader::Unknown) if (self.host.has_deleted)(partition) => PartitionLeader::Deleted,
            leader => leader.unwrap_or(PartitionLeader::Unknown),
        }
    }

    /// Routes the delayed markers whose backoff has ended.
    fn route_delayed(&self, state: &mut Deliveries, now_ms: i64) {
        // Split the entries in three: those that are due, those that are due `later`, and those `too_far` ahead.
        let first_key_after = |time_ms: i64| (time_ms.saturating_add(1), 0_u64);
        let mut later = state.delayed.split_off(&first_key_after(now_ms));
        // A deadline beyond the longest backoff means that the clock was set back, so it counts as due.
        let farthest_ms = now_ms.saturating_add(self.config.backoff_ms(u32::MAX));
        let too_far = later.split_off(&first_key_after(farthest_ms));

        let due = std::mem::replace(&mut state.delayed, later);
        for markers in due.into_values().chain(too_far.into_values()) {
            self.route(state, markers, now_ms);
        }
    }

    /// Queues the markers of the shards' newly decided transactions. If a shard is left with uncollected transactions,
    /// returns the Unix time in ms at which to collect again. That is `now_ms` only for the rest of a large backlog.
    fn collect_decided(&self, state: &mut Deliveries, shards: &[Arc<Shard>], now_ms: i64) -> Option<i64> {
        let mut again_ms = Vec::new();
        for shard in shards.iter().filter(|shard| shard.has_decided() && !shard.is_taking_over()) {
            let is_confirmed = self.confirm_ownership(state, shard);
            if !is_confirmed {
                again_ms.push(now_ms.saturating_add(self.config.retry_backoff_ms.max(1)));
                continue;
            }
            let transactions = shard.take_decided(self.config.markers_max.get());
            if shard.has_decided() {
                again_ms.push(now_ms);
            }
            for decided in transactions {
                self.begin(state, shard, decided, now_ms);
            }
        }
        again_ms.into_iter().min()
    }

    fn pop_superseded(&self) -> Option<Arc<Shard>> {
        self.state.lock().superseded.pop()
    }

    /// Returns whether this broker is confirmed as the leader of the shard's partition, and asks the sender if that is
    /// not cached. If another leader has superseded the shard, the shard stops serving.
    fn confirm_ownership(&self, state: &mut Deliveries, shard: &Arc<Shard>) -> bool {
        let partition = shard.partition();
        let epoch = shard.leadership().epoch;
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
                // Reject new requests now. `drive` answers the pending ones after it has released the lock.
                shard.end();
                state.superseded.push(Arc::clone(shard));
                false
            }
        }
    }

    /// Queues the markers of a newly decided transaction.
    fn begin(&self, state: &mut Deliveries, shard: &Arc<Shard>, decided: DecidedTransaction, now_ms: i64) {
        let mut partitions = Vec::new();
        let mut nonexistent = Vec::new();
        for (topic, id) in decided.partitions.iter() {
            match str::from_utf8(topic) {
                Ok(topic) => partitions.push(TopicPartition::new(topic, id)),
                // A topic name is always valid UTF-8, so this topic cannot exist and needs no marker.
                Err(_) => nonexistent.push((topic, id)),
            }
        }
        if !nonexistent.is_empty() {
            state.stats.written += nonexistent.len() as u64;
            shard.markers_written(&decided, &nonexistent.into_iter().collect(), now_ms);
        }

        let transaction = Arc::new(MarkedTransaction {
            shard: Arc::clone(shard),
            decided,
            overtaken: Mutex::default(),
            is_fenced: AtomicBool::new(false),
        });
        self.route(state, Markers { transaction, partitions, failures: 0, rejection: None }, now_ms);
    }

    /// Queues markers for their partitions' current leaders.
    fn route(&self, state: &mut Deliveries, markers: Markers, now_ms: i64) {
        if markers.transaction.shard.has_resigned() {
            return;
        }
        let is_confirmed = self.confirm_ownership(state, &markers.transaction.shard);
        if !is_confirmed {
            return self.delay(state, markers, now_ms);
        }
        // The transport may confirm a coordinator that is deposed.
        if markers.transaction.is_fenced.load(Ordering::Relaxed) {
            return;
        }

        let Markers { transaction, partitions, failures, rejection } = markers;
        let rejection = rejection
            .filter(|rejection| !is_due(rejection.until_ms, self.config.retry_backoff_max_ms, now_ms));
        let mut deleted = Vec::new();
        let mut unroutable = Vec::new();
        let mut by_broker: Vec<(i32, Vec<TopicPartition>)> = Vec::new();
        for partition in partitions {
            match self.leader(&partition) {
                PartitionLeader::Broker(id) if rejection.is_some_and(|rejection| rejection.broker == id) => {
                    unroutable.push(partition);
                }
                PartitionLeader::Broker(id) => match by_broker.iter_mut().find(|(broker, _)| *broker == id) {
                    Some((_, partitions)) => partitions.push(partition),
                    None => by_broker.push((id, vec![partition])),
                },
                PartitionLeader::Unknown => unroutable.push(partition),
                PartitionLeader::Deleted => deleted.push(partition),
            }
        }

        self.report_written(state, &transaction, deleted, now_ms);
        for (broker, partitions) in by_broker {
            let transaction = Arc::clone(&transaction);
            let waiting = &mut state.channels.entry(broker).or_default().waiting;
            waiting.arrivals.push(Markers { transaction, partitions, failures, rejection: None });
        }

        self.delay(state, Markers { transaction, partitions: unroutable, failures, rejection }, now_ms);
    }

    /// Counts a failure and schedules a retry, unless `markers` has no partitions. The backoff counts from `tried_ms`,
    /// the start of the failed attempt, because a leader that has timed a marker out has already spent most of it.
    fn delay(&self, state: &mut Deliveries, mut markers: Markers, tried_ms: i64) {
        if markers.partitions.is_empty() {
            return;
        }
        markers.failures = markers.failures.saturating_add(1);
        let mut due_ms = tried_ms.saturating_add(self.config.backoff_ms(markers.failures));
        if let Some(rejection) = markers.rejection.filter(|rejection| rejection.until_ms > tried_ms) {
            due_ms = due_ms.min(rejection.until_ms);
        }
        state.last_number += 1;
        state.delayed.insert((due_ms, state.last_number), markers);
    }

    /// Tells the transaction's shard that the partitions in `done` need no more markers.
    fn report_written(
        &self,
        state: &mut Deliveries,
        transaction: &MarkedTransaction,
        done: Vec<TopicPartition>,
        now_ms: i64,
    ) {
        if done.is_empty() {
            return;
        }
        let mut overtaken = transaction.overtaken.lock();
        if overtaken.requests > 0 {
            return overtaken.written.extend(done);
        }
        drop(overtaken);

        state.stats.written += done.len() as u64;
        let done: PartitionSet = done.iter().map(|done| (done.topic.as_bytes(), done.partition)).collect();
        transaction.shard.markers_written(&transaction.decided, &done, now_ms);
    }

    /// Applies the response to a request: each marker is either finished or scheduled for a retry.
    fn process_answer(
        &self,
        state: &mut Deliveries,
        MarkerRequestId { broker, number }: MarkerRequestId,
        codes: Codes,
        now_ms: i64,
    ) {
        let channel = state.channels.entry(broker).or_default();
        // Ignore a response to a request that has timed out.
        let Some(index) = channel.sent.iter().position(|sent| sent.number == number) else { return };
        let mut sent = channel.sent.remove(index);
        let markers = std::mem::take(&mut sent.markers);
        if let Some(codes) = codes {
            channel.failures = 0;
            let mut codes_by_transaction = codes.into_iter();
            for markers in markers {
                let partition_codes = codes_by_transaction.next().unwrap_or_default();
                self.apply_codes(state, broker, markers, partition_codes, &sent, now_ms);
            }
        } else {
            channel.failures = channel.failures.saturating_add(1);
            channel.not_before_ms = now_ms.saturating_add(self.config.backoff_ms(1));
            // The retries come too often to log each.
            if channel.failures.is_power_of_two() {
                tracing::warn!(
                    broker,
                    failures = channel.failures,
                    "WriteTxnMarkers got no response; retrying"
                );
            }

            // Leaders may change, so reroute the queued markers too.
            let queued = channel.waiting.take_all();
            state.stats.unanswered += 1;
            for mut markers in markers {
                markers.partitions.retain(|name| !sent.moved.contains(name));
                self.delay(state, markers, sent.sent_ms);
            }
            queued.for_each(|markers| self.delay(state, markers, now_ms));
        }

        for transaction in sent.holds_back {
            let mut overtaken = transaction.overtaken.lock();
            overtaken.requests -= 1;
            let written = std::mem::take(&mut overtaken.written);
            drop(overtaken);
            self.report_written(state, &transaction, written, now_ms);
        }
    }

    /// Applies a broker's error codes for one transaction, which has one code for each partition of `markers`.
    fn apply_codes(
        &self,
        state: &mut Deliveries,
        broker: i32,
        markers: Markers,
        codes: Vec<i16>,
        sent: &SentRequest,
        now_ms: i64,
    ) {
        let Markers { transaction, partitions, failures, .. } = markers;
        let mut codes = codes.into_iter();
        let mut done = Vec::new();
        let mut retriable = Vec::new();
        let mut rejected = Vec::new();
        let mut is_fenced = false;
        for partition in partitions {
            let code = codes.next();
            if sent.moved.contains(&partition) {
                continue;
            }
            let is_deleted =
                code == Some(kafka::UNKNOWN_TOPIC_OR_PARTITION) && (self.host.has_deleted)(&partition);
            match MarkerOutcome::of(code) {
                MarkerOutcome::Written => done.push(partition),
                MarkerOutcome::Retry if is_deleted => done.push(partition),
                MarkerOutcome::Retry => retriable.push(partition),
                MarkerOutcome::InvalidProducerEpoch => {
                    state.stats.invalid_producer_epoch += 1;
                    rejected.push(partition);
                }
                MarkerOutcome::CoordinatorFenced => {
                    is_fenced = true;
                    state.stats.coordinator_fenced += 1;
                    rejected.push(partition);
                }
                MarkerOutcome::Unexpected => {
                    state.stats.unexpected += 1;
                    rejected.push(partition);
                }
            }
        }

        state.stats.retried += retriable.len() as u64;
        self.report_written(state, &transaction, done, now_ms);
        if is_fenced {
            // Recheck leadership, and stop sending if it was lost.
            state.confirmed.remove(&transaction.shard.partition());
            self.confirm_ownership(state, &transaction.shard);
            transaction.is_fenced.store(true, Ordering::Relaxed);
            tracing::warn!(broker, "a newer coordinator has fenced a marker, which is not retried");
        }

        let rejection =
            Rejection { broker, until_ms: now_ms.saturating_add(self.config.retry_backoff_max_ms) };
        for (partitions, rejection) in [(retriable, None), (rejected, Some(rejection))] {
            let transaction = Arc::clone(&transaction);
            self.delay(state, Markers { transaction, partitions, failures, rejection }, sent.sent_ms);
        }
    }

    /// Builds a request for each broker that has queued markers, may get another request, and has no backoff.
    /// `is_collecting` says that the next call brings more of a large backlog.
    fn due_requests(
        &self,
        state: &mut Deliveries,
        is_collecting: bool,
        now_ms: i64,
    ) -> Vec<(MarkerRequestId, Vec<EndedTransaction>)> {
        let Deliveries { channels, confirmed, last_number, stats, .. } = state;
        let mut requests = Vec::new();
        let mut unconfirmed = Vec::new();
        let is_confirmed =
            |shard: &Shard| confirmed.get(&shard.partition()) == Some(&shard.leadership().epoch);
        for (broker, channel) in channels {
            let is_ready = is_due(channel.not_before_ms, self.config.backoff_ms(1), now_ms);
            if channel.sent.len() >= self.host.requests_max || !is_ready {
                continue;
            }

            let mut markers = match self.host.needs_whole_transactions {
                true => channel.waiting.take_transactions(self.config.markers_max.get()),
                false => channel.waiting.take_partitions(self.config.markers_max.get(), is_collecting),
            };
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
            *last_number += 1;
            let number = *last_number;
            stats.requests += 1;
            requests.push((MarkerRequestId { broker: *broker, number }, transactions.collect()));
            let has_versions = catch_panic("MarkerSender::delivers_transaction_version", || {
                self.sender.delivers_transaction_version()
            });
            channel.sent.push(SentRequest {
                number,
                sent_ms: now_ms,
                until_ms: now_ms.saturating_add(self.config.request_timeout_ms),
                check_ms: now_ms.saturating_add(LEADER_CHECK_MS),
                has_versions: has_versions == Some(true),
                markers,
                moved: BTreeSet::new(),
                holds_back: Vec::new(),
            });
        }

        for markers in unconfirmed {
            self.delay(state, markers, now_ms);
        }
        requests
    }
}

/// Whether a deadline has passed. A deadline more than `wait_ms_max` ahead also counts, because the clock was set back.
fn is_due(at_ms: i64, wait_ms_max: i64, now_ms: i64) -> bool {
    !(1..=wait_ms_max).contains(&at_ms.saturating_sub(now_ms))
}

/// The meaning of a marker's error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MarkerOutcome {
    Written,
    Retry,
    InvalidProducerEpoch,
    CoordinatorFenced,
    Unexpected,
}

impl MarkerOutcome {
    fn of(code: Option<i16>) -> Self {
        match code {
            // An UNSUPPORTED error means that the producer cannot have written to the partition either, so the
            // partition needs no marker.
            Some(kafka::NONE | kafka::UNSUPPORTED_VERSION | kafka::UNSUPPORTED_FOR_MESSAGE_FORMAT) => {
                Self::Written
            }
            Some(
                kafka::UNKNOWN_TOPIC_OR_PARTITION
                | kafka::NOT_LEADER_OR_FOLLOWER
                | kafka::REQUEST_TIMED_OUT
                | kafka::NOT_ENOUGH_REPLICAS
                | kafka::NOT_ENOUGH_REPLICAS_AFTER_APPEND
                | kafka::KAFKA_STORAGE_ERROR,
            ) => Self::Retry,
            Some(kafka::INVALID_PRODUCER_EPOCH) => Self::InvalidProducerEpoch,
            Some(kafka::TRANSACTION_COORDINATOR_FENCED) => Self::CoordinatorFenced,
            _ => Self::Unexpected,
        }
    }
}
