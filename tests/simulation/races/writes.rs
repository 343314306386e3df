//! The ways of incrementing a counter.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use redrive::TransactionVersion::V2;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::{
    Broker, Clock, CoordinatorError, Durability, InitProducerIdRequest, Offset, Producer, ProducerIdAndEpoch,
    StoreError, SystemClock, Transaction, block_on,
};

use super::client::Client;
use super::counter::{APPENDED, CONTESTED, COUNT_BYTES, Counter, EVENTS, LAST_KEY, OWNED, REMOTE, encode};
use super::race::{Platform, Race};
use super::session::{Attempt, Stop};
use crate::disk::Disk;
use crate::rules::Invariant;
use crate::scheduler::lock;

/// Each such value needs a batch of its own and bypasses the journal, and three make a large commit.
const LARGE_BYTES: usize = 88 << 10;
/// With some thresholds, an append of this size bypasses the journal, and a shorter one to the same log does not.
const MEDIUM_BYTES: usize = 640;
/// The longest timeout that a coordinator accepts by default.
const TRANSACTION_TIMEOUT_MS: i32 = 900_000;

// The values of EndTxn's `committed`.
const COMMIT: bool = true;
const ABORT: bool = false;

#[derive(Clone, Copy)]
enum AppendMethod {
    Async,
    /// The future may be dropped before it is ready, and a second append follows.
    Abandoned,
    Blocking,
}

/// How the transaction of a Kafka client ends.
#[derive(Clone, Copy)]
enum Ending {
    /// A new producer takes the id, which aborts the transaction.
    Fenced,
    Abort,
    Commit,
}

/// A commit in flight. Unless the store refuses it, it may take effect, also if its caller panics or stops waiting.
struct Request<'a> {
    counter: &'a Counter,
    count: u64,
    is_refused: bool,
    /// The simulated disk, if the store syncs it, and its writes before the request.
    disk: Option<(&'a Disk, u64)>,
}

impl<'a> Request<'a> {
    fn new(race: &Race<'a>, counter: &'a Counter, count: u64) -> Self {
        counter.requested.raise(count);
        let disk = match race.platform {
            Platform::Simulated(_, disk) if race.settings.durability != Durability::PageCache => {
                Some((&**disk, disk.writes()))
            }
            _ => None,
        };
        Self { counter, count, is_refused: false, disk }
    }

    /// Takes the result of the call. After a success, the disk must have been synced, and reads must show the count.
    fn finish<T>(mut self, result: Result<T, StoreError>) -> Attempt {
        self.is_refused = result.as_ref().is_err_and(StoreError::is_fenced);
        result?;
        if let Some((disk, writes)) = self.disk {
            disk.require_synced_after(writes)?;
        }
        self.counter.acknowledge(self.count);
        Ok(())
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        if !self.is_refused {
            self.counter.possible.raise(self.count);
        }
    }
}

impl<'a> Client<'a> {
    /// Prefers a counter that no other client holds, because a wait in the workload races with nothing in the store.
    fn choose_counter(&mut self, numbers: &[usize]) -> &'a Counter {
        let chosen = self.random.pick(numbers);
        let is_free = |number: &&usize| self.session.producers[**number].try_lock().is_ok();
        let free = [chosen].into_iter().chain(numbers).find(is_free);
        &self.race.counters[*free.unwrap_or(chosen)]
    }

    /// Increments an owned counter, sometimes twice without waiting for the first commit.
    pub(super) fn commit(&mut self) -> Attempt {
        let counter = self.choose_counter(&OWNED);
        let mut kept = lock(&self.session.producers[counter.number]);
        let (producer, mut count) = kept.take().map_or_else(|| self.take_id(counter), Ok)?;

        // The commits of one producer run in call order, whether or not their futures are kept.
        let mut earlier = None;
        if self.random.once_in(4) {
            count += 1;
            let transaction = self.fill(&producer, counter, count)?;
            let started = (Request::new(self.race, counter, count), transaction.commit_async());
            earlier = self.random.once_in(2).then_some(started);
        }

        self.increment(&producer, counter, count + 1)?;
        if let Some((request, commit)) = earlier {
            request.finish(block_on(commit))?;
        }
        *kept = Some((producer, count + 1));
        Ok(())
    }

    /// No lock of the workload keeps rivals apart. Only fencing prevents two increments from the same count.
    pub(super) fn commit_as_rival(&mut self) -> Attempt {
        match self.try_as_rival() {
            Err(Stop::Failed(error)) if error.is_fenced() => Ok(()),
            result => result,
        }
    }

    fn try_as_rival(&mut self) -> Attempt {
        let counter = &self.race.counters[CONTESTED];
        // The producer that an earlier rival has left may have been fenced since.
        let kept = lock(&self.session.producers[CONTESTED]).take_if(|_| self.random.once_in(2));
        let (producer, count) = kept.map_or_else(|| self.take_id(counter), Ok)?;

        if self.random.once_in(4) {
            let transaction = self.fill(&producer, counter, count + 1)?;
            let request = Request::new(self.race, counter, count + 1);
            // A caller with a timeout gives up on the commit, then on a new producer, and starts again.
            match self.abandon(transaction.commit_async()) {
                Some(result) => request.finish(result)?,
                None => drop(request),
            }
            self.abandon(self.session.store.producer_async(counter.name())).transpose()?;
            return self.try_as_rival();
        }

        self.increment(&producer, counter, count + 1)?;
        *lock(&self.session.producers[CONTESTED]) = Some((producer, count + 1));
        Ok(())
    }

    /// Returns a new producer, and the count that its predecessors have left.
    fn take_id(&mut self, counter: &Counter) -> Attempt<(Producer, u64)> {
        let producer = self.session.store.producer(counter.name())?;
        Ok((producer, self.read_count(counter)?))
    }

    fn increment(&mut self, producer: &Producer, counter: &Counter, count: u64) -> Attempt {
        let transaction = self.fill(producer, counter, count)?;
        let request = Request::new(self.race, counter, count);
        let is_async = self.random.once_in(3);
        request.finish(if is_async { block_on(transaction.commit_async()) } else { transaction.commit() })?;
        self.read_back(counter)
    }

    /// Sometimes reads the counter after a write. Not always, because a read could also bring the store up to date for others.
    fn read_back(&mut self, counter: &Counter) -> Attempt {
        if self.random.once_in(2) {
            self.read_count(counter)?;
        }
        Ok(())
    }

    fn choose_len(&mut self) -> usize {
        if self.race.settings.has_large_commits && self.random.once_in(3) { LARGE_BYTES } else { COUNT_BYTES }
    }

    /// Begins a transaction with the records and the position of one increment.
    fn fill(&mut self, producer: &Producer, counter: &Counter, count: u64) -> Attempt<Transaction> {
        let mut transaction = producer.begin()?;
        for (index, place) in counter.places.iter().enumerate() {
            let topic = &self.session.topics[place.topic];
            let value = encode(count, if index == 0 { self.choose_len() } else { COUNT_BYTES });
            for change in counter.changes(count) {
                let key = counter.key(place.partition, change.key);
                match change.count {
                    0 => transaction.delete(topic, place.partition, key)?,
                    _ => transaction.send(topic, place.partition, key, &value)?,
                }
            }
        }
        if counter.has_position {
            transaction.set_position(counter.name(), &self.session.topics[EVENTS], 0, count as i64)?;
        }
        Ok(transaction)
    }

    /// Returns the next count of a counter that has no `Producer`, unless an earlier attempt has an unknown outcome.
    fn next_count(&self, counter: &Counter) -> Attempt<u64> {
        let count = counter.acknowledged.get();
        if counter.requested.get() > count && self.session.may_fail.load(Relaxed) {
            return Err(StoreError::Closed.into());
        }
        Ok(count + 1)
    }

    pub(super) fn append(&mut self) -> Attempt {
        let counter = self.choose_counter(&APPENDED);
        let _only_writer = lock(&self.session.producers[counter.number]);
        let count = self.next_count(counter)?;
        let partition = counter.places[0].partition;
        let topic = &self.session.topics[counter.places[0].topic];
        let key = counter.key(partition, LAST_KEY);

        let is_longer = counter.places[0].topic == EVENTS && self.random.once_in(2);
        let value = encode(count, if is_longer { MEDIUM_BYTES } else { self.choose_len() });
        let request = Request::new(self.race, counter, count);

        let methods = [(AppendMethod::Async, 2), (AppendMethod::Abandoned, 1), (AppendMethod::Blocking, 2)];
        match self.random.pick_weighted(&methods) {
            AppendMethod::Async => request.finish(block_on(topic.append_async(partition, key, value)))?,
            AppendMethod::Abandoned => {
                // The abandoned append continues, and precedes the next one.
                self.abandon(topic.append_async(partition, key, value)).transpose()?;
                let next = Request::new(self.race, counter, count + 1);
                next.finish(block_on(topic.append_async(partition, key, encode(count + 1, COUNT_BYTES))))?;
            }
            AppendMethod::Blocking => request.finish(topic.append(partition, key, value))?,
        }
        self.read_back(counter)
    }

    /// Runs a transaction as a Kafka client does. Some are aborted, and leave the count as it is.
    pub(super) fn commit_through_broker(&mut self) -> Attempt {
        let counter = &self.race.counters[REMOTE];
        let _only_writer = lock(&self.session.producers[REMOTE]);
        let count = self.next_count(counter)?;

        let broker = self.session.store.broker().with_abortable_transactions();
        let id = counter.name().as_bytes();
        let init = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
        let producer = repeat(|| block_on(broker.init_producer_id(Some(id), &init)))?;
        let offsets = self.produce(&broker, producer, counter, count)?;

        let end = |commits| repeat(|| block_on(broker.end_transaction(id, producer, commits, V2)));
        match self.random.pick_weighted(&[(Ending::Fenced, 1), (Ending::Abort, 1), (Ending::Commit, 4)]) {
            Ending::Fenced => return self.restart_remote_client(),
            Ending::Abort => return Ok(end(ABORT).map(drop)?),
            Ending::Commit => {}
        }

        let _request = Request::new(self.race, counter, count);
        end(COMMIT)?;

        // The answer precedes the markers, so the commit is durable now, but visible only later.
        counter.durable.raise(count);
        for (place, offset) in counter.places.iter().zip(offsets) {
            let is_visible = self.session.topics[place.topic].wait(place.partition, offset, Duration::MAX)?;
            Invariant::Progress.require(is_visible, || "an unlimited wait has timed out".to_owned())?;
        }
        counter.acknowledge(count);
        self.read_back(counter)
    }

    /// Appends one increment's batch to each of the counter's places, and returns their base offsets.
    fn produce(
        &self,
        broker: &Broker,
        producer: ProducerIdAndEpoch,
        counter: &Counter,
        count: u64,
    ) -> Attempt<Vec<i64>> {
        let id = counter.name().as_bytes();
        let value = encode(count, COUNT_BYTES);
        let timestamp = SystemClock.now_ms();
        let mut offsets = Vec::new();
        for place in &counter.places {
            let mut batch = BatchBuilder::new(Offset(0));
            batch.producer(producer.producer_id, producer.producer_epoch, 0).transactional();
            for change in counter.changes(count) {
                let key = counter.key(place.partition, change.key);
                let value = (change.count > 0).then_some(&*value);
                batch
                    .push(&NewRecord { timestamp, key: Some(&key), value, headers: &[] })
                    .expect("a valid record");
            }
            let mut bytes = batch.build().expect("a valid batch");

            let partition = self.session.topics[place.topic].partition(place.partition)?;
            let ack = block_on(broker.append(&partition, &mut bytes, Some((id, V2))))?;
            offsets.push(block_on(ack)?.first_offset.0);
        }
        Ok(offsets)
    }

    fn restart_remote_client(&self) -> Attempt {
        self.session.store.producer(self.race.counters[REMOTE].name())?;
        Ok(())
    }
}

/// Repeats a request while the id's last transaction completes, as a Kafka client does.
fn repeat<T>(request: impl Fn() -> Result<T, StoreError>) -> Result<T, StoreError> {
    loop {
        match request() {
            Err(StoreError::Coordinator(CoordinatorError::ConcurrentTransactions)) => {}
            Err(StoreError::NotReplicated { .. }) => {}
            result => return result,
        }
    }
}
