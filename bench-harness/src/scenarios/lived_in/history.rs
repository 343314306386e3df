//! The transactions that fill a store, and the first requests after a restart.
//!
//! A *reader* is a consumer group, and a *position* is its committed offset. A transaction's number determines its id,
//! its reader and its partitions. The number is also the position that the transaction commits. The *fill* is the first
//! run of transactions, which creates the store's contents.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;
use std::{fmt, thread};

use redrive::store::Producer;
use redrive::{Durability, Store, Topic, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::suite::{Outcome, timed};

/// The number of writing threads, which take the transaction numbers in turn. The numbers of readers and of reused ids
/// are multiples of it. So each reader and each id is used by only one thread, and a reader's position only rises.
pub(super) const WRITERS: usize = 8;
pub(super) const VALUE: [u8; 100] = [7; 100];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HistoryShape {
    /// Each id commits once, with one record and one position.
    Flink,
    /// A few ids commit again and again, with records in several partitions and a position in each.
    Streams,
}

/// The shape and size of a store's contents. It displays as its shape.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct History {
    pub(super) shape: HistoryShape,
    /// The transactions of the fill.
    pub(super) transactions: u64,
    pub(super) readers: u64,
    pub(super) partitions: i32,
}

/// The acknowledged commits of the writers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Acknowledged {
    records: u64,
    /// The last transaction of each writer.
    last: [Option<u64>; WRITERS],
    pub(super) longest_seconds: f64,
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.shape)
    }
}

impl History {
    pub(super) const STREAMS_IDS: u64 = 64;
    pub(super) const STREAMS_RECORDS: u64 = 8;

    pub(crate) fn flink(ids: u64) -> Self {
        Self { shape: HistoryShape::Flink, transactions: ids, readers: 1000, partitions: 4 }
    }

    pub(super) fn streams(readers: u64, partitions: i32) -> Self {
        assert!(readers.is_multiple_of(WRITERS as u64), "two writers would share a reader");
        Self { shape: HistoryShape::Streams, transactions: readers, readers, partitions }
    }

    pub(super) fn topic_name(&self) -> &'static str {
        match self.shape {
            HistoryShape::Flink => "orders",
            HistoryShape::Streams => "counts",
        }
    }

    /// The transactional id of a transaction.
    pub(super) fn id(&self, number: u64) -> String {
        match self.shape {
            HistoryShape::Flink => format!("orders-enrichment-sink-{}-{}", number % 64, number / 64),
            HistoryShape::Streams => format!("word-count-{}", number % Self::STREAMS_IDS),
        }
    }

    pub(super) fn reader(&self, number: u64) -> String {
        format!("reader-{}", number % self.readers)
    }

    /// The number of committed offsets after the fill.
    pub(super) fn offsets(&self) -> u64 {
        self.readers.min(self.transactions) * self.positions().len() as u64
    }

    /// The partitions in which a transaction sets a position.
    fn positions(&self) -> Range<i32> {
        match self.shape {
            HistoryShape::Flink => 0..1,
            HistoryShape::Streams => 0..self.partitions,
        }
    }

    fn records_per_transaction(&self) -> u64 {
        match self.shape {
            HistoryShape::Flink => 1,
            HistoryShape::Streams => Self::STREAMS_RECORDS,
        }
    }

    fn topic(&self, store: &Store) -> Outcome<Topic> {
        Ok(store.get_topic(self.topic_name()).ok_or("the store has lost its topic")?)
    }

    /// Creates and fills a store, and leaves it open.
    pub(super) fn fill(&self, dir: &Path, acknowledged: &Mutex<Acknowledged>) -> Outcome<Store> {
        // The fill takes seconds instead of days, so it does not wait for syncs, and the cleaner checks for work more
        // often.
        let options = Store::options().durability(Durability::PageCache);
        let store = options.set("log.cleaner.backoff.ms", 1000).open(dir)?;
        store.topic(self.topic_name(), TopicConfig::partitions(self.partitions))?;

        thread::scope(|scope| {
            let store = &store;
            let start =
                |writer| scope.spawn(move || self.write(store, writer, 0..self.transactions, acknowledged));
            let writers: [_; WRITERS] = std::array::from_fn(start);
            writers.into_iter().try_for_each(|writer| writer.join().map_err(|_| "a writer panicked")?)
        })?;
        Ok(store)
    }

    /// Creates, fills and closes a store.
    pub(crate) fn create(&self, dir: &Path) -> Outcome {
        Ok(self.fill(dir, &Mutex::default())?.close()?)
    }

    /// Commits one writer's share of the transactions.
    pub(super) fn write(
        &self,
        store: &Store,
        writer: usize,
        numbers: Range<u64>,
        acknowledged: &Mutex<Acknowledged>,
    ) -> Outcome {
        let topic = self.topic(store)?;
        // Only the Streams shape uses an id again, so only its producers are kept.
        let mut reused = HashMap::new();
        let is_own = |number: &u64| number % WRITERS as u64 == writer as u64;
        for number in numbers.filter(is_own) {
            let (committed, seconds) = timed(|| match reused.entry(self.id(number)) {
                Entry::Occupied(entry) => self.commit(entry.get(), &topic, number),
                Entry::Vacant(entry) => {
                    let producer = store.producer(entry.key())?;
                    self.commit(&producer, &topic, number)?;
                    if self.shape == HistoryShape::Streams {
                        entry.insert(producer);
                    }
                    Ok(())
                }
            });
            committed?;

            let mut acknowledged = acknowledged.lock().expect("no holder panics");
            acknowledged.records += self.records_per_transaction();
            acknowledged.last[writer] = Some(number);
            acknowledged.longest_seconds = acknowledged.longest_seconds.max(seconds);
        }
        Ok(())
    }

    fn commit(&self, producer: &Producer, topic: &Topic, number: u64) -> Outcome {
        let mut txn = producer.begin()?;
        for record in 0..self.records_per_transaction() {
            let partition = ((number + record) % self.partitions as u64) as i32;
            txn.send(topic, partition, "key", VALUE)?;
        }
        let reader = self.reader(number);
        for partition in self.positions() {
            txn.set_position(&reader, topic, partition, number.try_into()?)?;
        }
        Ok(txn.commit()?)
    }

    /// Opens the store with default options. Then the oldest id reads its reader's position and commits a record.
    pub(crate) fn restart(&self, dir: &Path) -> Outcome<Restarted> {
        let store = Store::open(dir)?;

        let topic = self.topic(&store)?;
        let producer = store.producer(&self.id(0))?;
        let position = store.position(&self.reader(0), &topic, 0)?.ok_or("the store has lost a position")?;
        let mut txn = producer.begin()?;
        txn.send(&topic, 0, "key", VALUE)?;
        txn.commit()?;
        Ok(Restarted { store, position })
    }

    /// Fails if the store lacks an acknowledged commit. It must follow [`Self::restart`], which has added one record.
    ///
    /// It then sets `acknowledged.records` to the number of records in the store. A kill can leave commits that were
    /// never acknowledged, and if those stayed uncounted, they could hide a later loss.
    pub(super) fn check(&self, store: &Store, acknowledged: &mut Acknowledged) -> Outcome {
        let topic = self.topic(store)?;
        for &number in acknowledged.last.iter().flatten() {
            let reader = self.reader(number);
            let position = store.position(&reader, &topic, 0)?;
            // A missing position fails too, because `None` is less than any `Some`.
            if position < Some(number.try_into()?) {
                return Err(format!("{reader} committed position {number}, but has {position:?}").into());
            }
        }

        let mut records = 0;
        for partition in 0..self.partitions {
            for record in topic.read_committed(partition, ..)? {
                record?;
                records += 1;
            }
        }

        let expected = acknowledged.records + 1;
        if records < expected {
            return Err(format!("{expected} records were committed, but the store has {records}").into());
        }
        acknowledged.records = records;
        Ok(())
    }
}

/// A store after its first commit.
pub(crate) struct Restarted {
    pub(crate) store: Store,
    /// The position of the first reader in partition 0.
    pub(super) position: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_record_or_position_fails_the_check() -> Outcome {
        let dir = tempfile::tempdir()?;
        let history = History::streams(16, 2);
        let acknowledged = Mutex::default();
        history.fill(dir.path(), &acknowledged)?.close()?;
        let acknowledged = acknowledged.into_inner()?;
        let store = history.restart(dir.path())?.store;
        let check = |mut claimed| history.check(&store, &mut claimed).map_err(|error| error.to_string());

        assert_eq!(check(acknowledged.clone()), Ok(()));
        assert_eq!(
            check(Acknowledged { records: 129, ..acknowledged.clone() }),
            Err("130 records were committed, but the store has 129".to_owned())
        );
        assert_eq!(
            check(Acknowledged { last: [Some(19); WRITERS], ..acknowledged }),
            Err("reader-3 committed position 19, but has Some(3)".to_owned())
        );
        Ok(())
    }
}
