//! Reads, waits and inspection, concurrently with the writes of their step.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::{
    EndedTransaction, FetchLimits, Isolation, Offset, ProducerId, Store, StoreError, Topic,
    TransactionFilter, block_on,
};

use super::{Action, Chosen};
use crate::model::{Place, READERS};
use crate::observe::{seen_record, topic_id};
use crate::planted::Bug;
use crate::rules::{Checked, Invariant, Observation};
use crate::scheduler::lock;

/// Kafka's error code for success.
const NO_ERROR: i16 = 0;
const REQUEST_TIMED_OUT: i16 = 7;
/// No history writes so many records.
const UNREACHED_OFFSET: i64 = 1 << 40;

/// The calls that wait for a record.
#[derive(Clone, Copy)]
enum WaitCall {
    Topic,
    TopicAsync,
    Any,
    AnyAsync,
    Partition,
}

const WAIT_CALLS: [WaitCall; 5] =
    [WaitCall::Topic, WaitCall::TopicAsync, WaitCall::Any, WaitCall::AnyAsync, WaitCall::Partition];

/// A call that tells a reader whether its offset is beyond the end of the log.
#[derive(Clone, Copy)]
enum Probe {
    Read,
    Wait(WaitCall),
}

/// A thread that waits for a partition's next record, without a timeout and across steps.
pub(crate) struct Waiter {
    place: Place,
    offset: i64,
    thread: JoinHandle<Checked>,
}

impl Waiter {
    /// Whether its record has arrived, or its topic is gone.
    pub(crate) fn must_end(&self, seen: &Observation) -> bool {
        let has_topic = seen.topics.values().flatten().any(|version| version.number == self.place.topic);
        let last = seen.partitions.get(&self.place).and_then(|partition| partition.records.last());
        !has_topic || last.is_some_and(|record| record.offset >= self.offset)
    }

    /// If the wait does not end, the scheduler reports a hang.
    pub(crate) fn join(self) -> Checked {
        self.thread
            .join()
            .unwrap_or_else(|_| Err(Invariant::NoPanic.violated("a waiter has panicked".to_owned())))
    }
}

impl Action<'_> {
    /// Starts a [`Waiter`] at the end of a partition.
    pub(super) fn wait(&mut self) -> Checked {
        let Some(Chosen { topic, place }) = self.choose_partition() else { return Ok(()) };
        let Ok(readable) = topic.offsets(place.partition) else { return Ok(()) };
        let offset = readable.end;
        let misses_records = self.world.has_bug(Bug::WaitMissesRecord);
        let call = *self.random.pick(&WAIT_CALLS);

        let store = self.store().clone();
        let may_truncate = self.world.is_replicated();
        let wait = move || {
            let wait_at = |offset| wait_for(&store, &topic, place.partition, offset, call).is_ok();
            let mut is_woken = wait_at(offset);
            while misses_records && is_woken {
                is_woken = topic.offsets(place.partition).is_ok_and(|readable| wait_at(readable.end));
            }
            let is_early = topic.offsets(place.partition).is_ok_and(|readable| readable.end <= offset);
            Invariant::Progress.require(!is_woken || !is_early || may_truncate, || {
                format!("a wait for offset {offset} of {place:?} has returned before it")
            })
        };

        let thread = thread::Builder::new().name(format!("waiter at {offset} of {place:?}")).spawn(wait);
        lock(&self.process.waiters).push(Waiter { place, offset, thread: thread.expect("a thread") });
        self.world.count_success(self.operation);
        Ok(())
    }

    /// Whatever runs concurrently, a reader sees only committed records, in order.
    pub(super) fn read(&mut self) -> Checked {
        let Some(chosen) = self.choose_partition() else { return Ok(()) };
        let from = self.random.below(20) as i64;
        self.read_beyond_end(&chosen)?;
        // A read from beyond the end fails.
        let end = chosen.topic.offsets(chosen.place.partition).map_or(0, |readable| readable.end);
        let from = from.min(end);

        let Some(seen) = self.finish_write("read", read_from(&chosen, from))? else { return Ok(()) };
        let Read { records, next_offset, removed_until, first_at_time } = seen;

        for record in &records {
            self.world.model().check_record(chosen.place, &seen_record(record))?;
        }

        // The offsets must rise, from the first one that was asked for and not removed.
        let mut offsets = vec![from.max(removed_until) - 1];
        offsets.extend(records.iter().map(|record| record.offset()));
        Invariant::Durability.require(offsets.is_sorted_by(|one, next| one < next), || {
            format!("a read of {:?} from {from} has returned the offsets {offsets:?}", chosen.place)
        })?;
        let last = records.last().map_or(-1, |record| record.offset());
        Invariant::Durability
            .require(next_offset > last, || format!("offset {next_offset} follows {last}"))?;

        // The time of the last record must lead to it or to an earlier one, unless they have been removed since.
        let policy = self.world.model().topics[chosen.place.topic].clone();
        let is_kept = !policy.compacts && !policy.may_delete();
        let is_found = records.is_empty() || first_at_time.is_some_and(|offset| offset <= last);
        Invariant::Durability.require(is_found || !is_kept || self.may_be_interrupted(), || {
            format!("the time of offset {last} of {:?} has led to {first_at_time:?}", chosen.place)
        })
    }

    /// A reader whose offset no history reaches must be told so, and a reader at the start must not.
    fn read_beyond_end(&mut self, Chosen { topic, place }: &Chosen) -> Checked {
        // Half of the probes are waits.
        let mut probes = vec![Probe::Read; WAIT_CALLS.len()];
        probes.extend(WAIT_CALLS.map(Probe::Wait));
        let probe = *self.random.pick(&probes);

        let is_beyond = |offset| {
            let result = match probe {
                Probe::Read => topic.read_committed(place.partition, offset..).map(drop),
                // A wait at the start of an empty partition would not end.
                Probe::Wait(_) if offset == 0 => Ok(()),
                Probe::Wait(call) => wait_for(self.store(), topic, place.partition, offset, call),
            };
            match result {
                Err(StoreError::OffsetBeyondEnd { .. }) => Ok(true),
                result => result.map(|()| false),
            }
        };

        for (offset, expected) in [(0, false), (UNREACHED_OFFSET, true)] {
            let Some(found) = self.answer("a read", is_beyond(offset), self.may_be_interrupted())? else {
                continue;
            };
            Invariant::Progress.require(found == expected, || {
                format!("offset {offset} of {place:?} is beyond the end: {found}")
            })?;
            self.world.count_event("offsets beyond the end", found.into());
        }
        Ok(())
    }

    /// Makes the calls that change nothing that the model knows of.
    pub(super) fn inspect(&mut self) -> Checked {
        let store = self.store();
        let broker = store.broker();
        store.metrics();
        self.answer("check", store.check(), self.may_fail())?;
        self.answer_if_ok("list_transactions", broker.list_transactions(&TransactionFilter::default()))?;

        let reader = *self.random.pick(&READERS);
        if !self.world.model().may_have_open && self.concurrent.is_empty() {
            let stable = block_on(broker.wait_for_stable_offsets(reader));
            self.answer("wait_for_stable_offsets", stable, self.may_fail())?;
        }

        if let Some(Chosen { topic, place }) = self.choose_partition() {
            let found = store.topic_by_id(topic_id(place.topic));
            Invariant::Topics.require(found.is_some() || self.may_be_interrupted(), || {
                format!("topic {} is not found by its id", topic.name())
            })?;

            // Another broker's coordinator aborts a transaction that wrote nothing here.
            let end = EndTransactionMarker { committed: false, coordinator_epoch: 0 };
            let marker = TransactionMarker { producer_id: ProducerId(7), producer_epoch: 0, end };
            let partitions = vec![redrive::TopicPartition::new(topic.name(), place.partition)];
            let ended = [EndedTransaction { marker, transaction_version: 1, partitions }];
            let mut codes = block_on(broker.write_markers(&ended));
            while codes == [[REQUEST_TIMED_OUT]] {
                thread::sleep(Duration::from_millis(100));
                codes = block_on(broker.write_markers(&ended));
            }
            let written = if codes == [[NO_ERROR]] { Ok(()) } else { Err(format!("error codes {codes:?}")) };
            self.answer("write_markers", written, self.may_be_interrupted())?;
        }

        self.finish("properties", store.properties()).map(drop)
    }
}

fn wait_for(
    store: &Store,
    topic: &Topic,
    partition: i32,
    offset: i64,
    call: WaitCall,
) -> Result<(), StoreError> {
    let positions = [(topic, partition, offset)];
    match call {
        WaitCall::Topic => topic.wait(partition, offset, Duration::MAX).map(drop),
        WaitCall::TopicAsync => block_on(topic.wait_async(partition, offset)),
        WaitCall::Any => store.wait_any(&positions, Duration::MAX).map(drop),
        WaitCall::AnyAsync => block_on(store.wait_any_async(&positions)).map(drop),
        WaitCall::Partition => {
            block_on(topic.partition(partition)?.wait_for(Offset(offset), Isolation::ReadCommitted))
        }
    }
}

/// The results of one read of a partition, up to its end.
struct Read {
    records: Vec<redrive::store::Record>,
    next_offset: i64,
    /// The end of the requested offsets that had been removed, or 0.
    removed_until: i64,
    /// The offset that the time of the last record leads to.
    first_at_time: Option<i64>,
}

fn read_from(Chosen { topic, place }: &Chosen, from: i64) -> Result<Read, StoreError> {
    let mut iterator = topic.read_committed(place.partition, from..)?;
    let removed_until = iterator.removed().map_or(0, |removed| removed.end);
    let records: Vec<_> = iterator.by_ref().collect::<Result<_, _>>()?;

    let mut first_at_time = None;
    if let Some(last) = records.last() {
        first_at_time = topic.offset_for_time(place.partition, last.timestamp())?;
        // Retention may have removed it by now.
        let partition = topic.partition(place.partition)?;
        match partition.fetch(Offset(last.offset()), &FetchLimits::default(), Isolation::ReadCommitted) {
            Err(_) if partition.offsets().log_start_offset.0 > last.offset() => {}
            fetched => drop(fetched?),
        }
    }
    Ok(Read { records, next_offset: iterator.next_offset(), removed_until, first_at_time })
}
