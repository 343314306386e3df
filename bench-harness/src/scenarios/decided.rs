//! Leaves a store with transactions that are decided but have no markers, and times their re-drive.

use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use redrive::batch::BatchBuilder;
use redrive::coordinator::{MarkerResponse, MarkerSender, PartitionLeader};
use redrive::{
    Ack, Clock, EndedTransaction, InitProducerIdRequest, NewRecord, Offset, Partition, PartitionSet,
    ProducerIdAndEpoch, Store, StoreOptions, SystemClock, TopicConfig, TopicPartition,
    TransactionVersion::V2, block_on,
};

use crate::suite::Outcome;

pub(super) const ORDERS: &str = "orders";
pub(super) const STATE_PARTITIONS: i32 = 50;
/// Every tenth transaction aborts.
const ABORT_INTERVAL: i32 = 10;
/// Each partition has this many batches of 4 kB before its transactions.
const EARLIER_BATCHES: usize = 40;
const WAIT_LIMIT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// The decided transactions of an unreplicated store.
#[derive(Clone, Copy)]
pub(super) struct Decided {
    pub(super) partitions: i32,
    pub(super) transactions: i32,
    /// The partitions of each transaction. It has one record in each.
    pub(super) width: i32,
}

/// The seconds from the start of an open.
pub(super) struct Window {
    pub(super) opened: f64,
    /// Until the coordinator has answered an InitProducerId.
    pub(super) first_answer: f64,
    /// Until a `read_committed` consumer can read every partition to its end.
    pub(super) last_marker: f64,
}

/// A transport that loses every marker.
struct Unreachable;

impl MarkerSender for Unreachable {
    fn leader(&self, _: &TopicPartition) -> PartitionLeader {
        PartitionLeader::Broker(0)
    }

    fn send(&self, _: i32, _: &[EndedTransaction], _: MarkerResponse) {}
}

pub(super) fn options() -> StoreOptions {
    Store::options().keep_open_transactions().set("transaction.state.log.num.partitions", STATE_PARTITIONS)
}

impl Decided {
    /// Creates the store. The caller kills or closes it.
    pub(super) fn create(self, path: &Path) -> Outcome<Store> {
        let store = options().markers(Arc::new(Unreachable)).open(path)?;
        let topic = store.topic(ORDERS, TopicConfig::partitions(self.partitions))?;
        for _ in 0..EARLIER_BATCHES {
            let append = |number| topic.append_async(number, "key", [7; 4000]);
            for appended in Vec::from_iter((0..self.partitions).map(append)) {
                block_on(appended)?;
            }
        }

        // The partitions of a store that has run for more than a few seconds have their files of leader epochs.
        for number in 0..self.partitions {
            let epochs = path.join(format!("{ORDERS}-{number}/leader-epoch-checkpoint"));
            wait_until("the leader epochs", || epochs.exists())?;
        }

        let broker = store.broker();
        run_concurrently(self.transactions, async |number| {
            let id = id_of(number);
            let producer = broker.init_producer_id(Some(&id), &init_request()).await?;
            let written = self.partitions_of(number).map(|partition| (ORDERS, partition));
            broker.add_partitions(&id, producer, &PartitionSet::from_iter(written), V2).await?;
            for partition in self.partitions_of(number) {
                append(&topic.partition(partition)?, producer)?.await?;
            }
            broker.end_transaction(&id, producer, is_committed(number), V2).await?;
            Ok(())
        })?;
        Ok(store)
    }

    fn partitions_of(self, transaction: i32) -> impl Iterator<Item = i32> {
        (0..self.width).map(move |step| (transaction * self.width + step) % self.partitions)
    }

    /// The offset after the records of each partition. The last stable offset reaches it with the partition's last marker.
    pub(super) fn record_ends(self) -> Vec<i64> {
        self.records_where(|_| true)
    }

    /// The records that a `read_committed` consumer must get from each partition.
    pub(super) fn committed_records(self) -> Vec<i64> {
        self.records_where(is_committed)
    }

    fn records_where(self, is_counted: impl Fn(i32) -> bool) -> Vec<i64> {
        let mut counts = vec![EARLIER_BATCHES as i64; self.partitions as usize];
        for transaction in (0..self.transactions).filter(|number| is_counted(*number)) {
            self.partitions_of(transaction).for_each(|partition| counts[partition as usize] += 1);
        }
        counts
    }

    /// Opens the store, times its window, and then checks what a consumer reads. It calls `on_last_marker` before that check.
    pub(super) fn resume(
        self,
        path: &Path,
        options: StoreOptions,
        on_last_marker: impl FnOnce(),
    ) -> Outcome<Window> {
        let ends = self.record_ends();
        let started = Instant::now();
        let store = options.open(path)?;
        let opened = started.elapsed().as_secs_f64();

        block_on(store.broker().init_producer_id(Some(b"first"), &init_request()))?;
        let first_answer = started.elapsed().as_secs_f64();

        let topic = store.get_topic(ORDERS).ok_or("no topic")?;
        for (number, end) in (0..).zip(ends) {
            let partition = topic.partition(number)?;
            wait_until("the markers", || partition.offsets().last_stable_offset.0 >= end)?;
        }
        let last_marker = started.elapsed().as_secs_f64();
        on_last_marker();

        for (number, expected) in (0..).zip(self.committed_records()) {
            let records = topic.read_committed(number, ..)?.collect::<Result<Vec<_>, _>>()?.len();
            if records as i64 != expected {
                return Err(format!(
                    "partition {number} has {records} committed records instead of {expected}"
                )
                .into());
            }
        }
        store.close()?;
        Ok(Window { opened, first_answer, last_marker })
    }
}

fn is_committed(transaction: i32) -> bool {
    transaction % ABORT_INTERVAL != 0
}

pub(super) fn id_of(transaction: i32) -> Vec<u8> {
    format!("billing-{transaction}").into_bytes()
}

/// No transaction times out during a run.
pub(super) fn init_request() -> InitProducerIdRequest {
    InitProducerIdRequest::new(WAIT_LIMIT.as_millis() as i32)
}

/// Runs a task for each number below `count`. They run concurrently, so that they share their syncs.
pub(super) fn run_concurrently(count: i32, task: impl AsyncFn(i32) -> Outcome) -> Outcome {
    let mut running = Vec::from_iter((0..count).map(|number| Box::pin(task(number))));
    let mut result = Ok(());
    wait_until("the decisions", || {
        running.retain_mut(|task| match task.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => true,
            Poll::Ready(Ok(())) => false,
            Poll::Ready(failed) => {
                result = failed;
                false
            }
        });
        running.is_empty()
    })?;
    result
}

/// Appends a transaction's only record in a partition, which the coordinator has added.
pub(super) fn append(partition: &Partition, producer: ProducerIdAndEpoch) -> Outcome<Ack> {
    let ProducerIdAndEpoch { producer_id, producer_epoch } = producer;
    let timestamp = SystemClock.now_ms();
    let sequence = 0;
    let is_v2 = true;
    let guard =
        partition.log().start_verification(producer_id, sequence, producer_epoch, is_v2, timestamp)?;
    let mut batch = BatchBuilder::new(Offset(0));
    batch.producer(producer_id, producer_epoch, sequence).transactional();
    batch.push(&NewRecord { timestamp, value: Some(b"12 apples"), ..NewRecord::default() })?;
    Ok(partition.append(&mut batch.build()?, guard)?)
}

pub(super) fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) -> Outcome {
    let started = Instant::now();
    while !is_done() {
        if started.elapsed() > WAIT_LIMIT {
            return Err(format!("{what} have taken more than {WAIT_LIMIT:?}").into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
