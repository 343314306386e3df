//! The operations. Each records what it has read and written.

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use redrive::TransactionVersion::V2;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::store::Record;
use redrive::{
    Clock, InitProducerIdRequest, Offset, Producer, Result, Store, StoreError, SystemClock, Table, Topic,
    TopicConfig, Transaction, block_on,
};
use redrive_tests::logs::Rng;

use super::checker::{Call, Fate, KEYS, State, Step};
use super::guarded::Inventory;
use super::unpolled::poll_between_commits;
use crate::scheduler::{hold_back, lock};

/// A compacted topic with two partitions has the keys below this, and a topic that loses old records has the next two.
const COMPACTED_KEYS: usize = 4;
/// Each write of this key goes to any partition, and follows a read of it.
const MOVING_KEY: usize = 3;
/// Stands for the last record of a log without a table.
const STREAM: usize = KEYS - 1;
/// Keys that are outside the history. One kind of writer sets each in both partitions at once, as `name-0` and `name-1`.
const PAIRS: [&str; 2] = ["producer", "client"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    /// Reads and writes, and commits once.
    Commit,
    /// The same with retries.
    Transact,
    /// The same as a future that is polled late, and may be dropped.
    Unpolled,
    GuardedScan,
    /// Writes without reading.
    BlindCommit,
    Snapshot,
    Compact,
    Append,
    DeleteRecords,
    /// A transaction of a broker's client.
    Client,
}

/// A check that the workload leaves out, to show that the checker notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Omission {
    Get,
    ExpectNoRecords,
    SnapshotAll,
}

/// What most writes of a round are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Short,
    /// With some thresholds, a long value makes a commit large or bypasses the journal.
    Long,
    Tombstones,
}

/// An open store.
pub(super) struct Session {
    pub(super) store: Store,
    topics: [Topic; 3],
    tables: [Table; 2],
    inventory: Inventory,
    /// Fewer than there are threads, so that some are shared.
    producers: Vec<Producer>,
}

/// What the threads of one round share.
pub(super) struct Round<'a> {
    pub(super) session: &'a Session,
    pub(super) omission: Option<Omission>,
    /// Gives the times and the values.
    pub(super) counter: &'a AtomicU64,
    pub(super) before: State,
    /// Most calls of the round use these two keys.
    pub(super) hot_keys: [usize; 2],
    pub(super) style: Style,
    /// The end of the topic that loses old records, when the round began.
    pub(super) old_end: i64,
    /// Whether snapshots are part of the history. Other writers can become visible before a commit that precedes them.
    pub(super) has_only_producers: bool,
    /// Two large commits that read nothing may interleave their records, as in Kafka.
    pub(super) blind_writer: Mutex<()>,
    pub(super) client: Mutex<()>,
    pub(super) calls: Mutex<Vec<Call>>,
    pub(super) torn_snapshots: Mutex<Vec<String>>,
    pub(super) wrong_scans: Mutex<Vec<String>>,
}

fn name(key: usize) -> [u8; 1] {
    [key as u8]
}

fn decode(value: Option<&[u8]>) -> u64 {
    value.map_or(0, |value| u64::from_be_bytes(*value.first_chunk().expect("a value")))
}

impl Session {
    pub(super) fn new(store: Store) -> Result<Self> {
        let config = |partitions| TopicConfig::partitions(partitions).set("segment.bytes", 4000);
        let topics = [
            store.topic("compacted", config(2).compacted())?,
            store.topic("trimmed", config(1).set("compression.type", "lz4"))?,
            store.topic("stream", config(1))?,
        ];
        let tables = [topics[0].table()?, topics[1].table()?];
        let producers = ["a", "b", "c"].iter().map(|id| store.producer(id)).collect::<Result<_>>()?;
        Ok(Self { inventory: Inventory::new(&store)?, store, topics, tables, producers })
    }

    /// The values, while no call runs.
    pub(super) fn state(&self) -> Result<State> {
        let mut state = [0; KEYS];
        for (key, value) in state.iter_mut().enumerate().take(STREAM) {
            *value = decode(self.table(key).get(name(key))?.as_deref());
        }
        state[STREAM] = self.read_stream()?.0;
        Ok(state)
    }

    pub(super) fn trimmed_end(&self) -> Result<i64> {
        Ok(self.topics[1].offsets(0)?.end)
    }

    fn table(&self, key: usize) -> &Table {
        &self.tables[usize::from(key >= COMPACTED_KEYS)]
    }

    fn place(&self, key: usize, random: &mut Rng) -> (&Topic, i32) {
        match key {
            MOVING_KEY => (&self.topics[0], random.below(2) as i32),
            ..COMPACTED_KEYS => (&self.topics[0], key as i32 % 2),
            STREAM => (&self.topics[2], 0),
            _ => (&self.topics[1], 0),
        }
    }

    /// The value of the last record, and the offset after it.
    fn read_stream(&self) -> Result<(u64, i64)> {
        let last = self.topics[2].read_committed(0, ..)?.last().transpose()?;
        Ok(last.map_or((0, 0), |record| (decode(record.value()), record.offset() + 1)))
    }
}

impl Round<'_> {
    pub(super) fn run(&self, operation: Operation, random: &mut Rng) -> Result<()> {
        let started = self.next();
        let mut steps = Vec::new();
        let producer = random.pick(&self.session.producers);
        let result = match operation {
            Operation::Commit => self.commit(producer, &mut steps, random),
            Operation::Transact => self.transact(producer, &mut steps, random),
            Operation::Unpolled => self.transact_unpolled(producer, &mut steps, random),
            Operation::GuardedScan => {
                let mismatch = self.session.inventory.add_item(producer, random)?;
                lock(&self.wrong_scans).extend(mismatch);
                return Ok(());
            }
            Operation::BlindCommit => self.commit_blindly(producer, &mut steps, random),
            Operation::Snapshot => self.snapshot(&mut steps),
            Operation::Compact => self.session.topics[0].compact().map(|()| Fate::Committed),
            Operation::Append => self.append(&mut steps, random),
            Operation::DeleteRecords => self.delete_records(&mut steps),
            Operation::Client => self.commit_as_client(&mut steps, random),
        };

        let fate = match &result {
            Ok(fate) => *fate,
            Err(StoreError::Conflict { key, .. }) => Fate::Conflict(key[0].into()),
            Err(StoreError::OffsetConflict { .. }) => Fate::Conflict(STREAM),
            Err(_) => Fate::Unknown,
        };

        let returned = self.next();
        if operation == Operation::DeleteRecords && fate == Fate::Unknown {
            // An interrupted deletion may have removed only some segments.
            let calls = steps.into_iter().map(|step| Call { steps: vec![step], fate, started, returned });
            lock(&self.calls).extend(calls);
        } else {
            lock(&self.calls).push(Call { steps, fate, started, returned });
        }
        result.map(drop)
    }

    fn next(&self) -> u64 {
        self.counter.fetch_add(1, Relaxed)
    }

    fn key(&self, random: &mut Rng) -> usize {
        if random.once_in(4) { random.below(KEYS as u64) as usize } else { *random.pick(&self.hot_keys) }
    }

    /// Any key but the one that moves.
    fn fixed_key(&self, random: &mut Rng) -> usize {
        Some(self.key(random)).filter(|key| *key != MOVING_KEY).unwrap_or(0)
    }

    fn is_in_style(&self, style: Style, random: &mut Rng) -> bool {
        if self.style == style { !random.once_in(3) } else { random.once_in(8) }
    }

    fn encode(&self, value: u64, random: &mut Rng) -> Vec<u8> {
        value.to_be_bytes().repeat(if self.is_in_style(Style::Long, random) { 80 } else { 1 })
    }

    fn commit(&self, producer: &Producer, steps: &mut Vec<Step>, random: &mut Rng) -> Result<Fate> {
        let mut transaction = producer.begin()?;
        self.read_and_write(&mut transaction, steps, random)?;
        if random.once_in(10) {
            transaction.abort();
            return Ok(Fate::Aborted);
        }
        finish(transaction, random)
    }

    fn transact(&self, producer: &Producer, steps: &mut Vec<Step>, random: &mut Rng) -> Result<Fate> {
        let mut seed = random.draw();
        // Each run may use other keys, and so other topics.
        let seed_step = random.below(2);
        let gives_up = random.once_in(8);
        // The error is `None` if the closure gives up.
        let body = |transaction: &mut Transaction| {
            steps.clear();
            seed = seed.wrapping_add(seed_step);
            self.read_and_write(transaction, steps, &mut Rng::new(seed))?;
            if gives_up { Err(None) } else { Ok(()) }
        };
        let result: Result<(), Option<StoreError>> =
            if random.once_in(3) { block_on(producer.transact_async(body)) } else { producer.transact(body) };
        if gives_up {
            // What it had read before its first write must hold all the same.
            *steps =
                Vec::from_iter(steps.iter().copied().take_while(|step| matches!(step, Step::Read { .. })));
        }
        result.or_else(|error| error.map_or(Ok(()), Err)).map(|()| Fate::Committed)
    }

    fn transact_unpolled(
        &self,
        producer: &Producer,
        steps: &mut Vec<Step>,
        random: &mut Rng,
    ) -> Result<Fate> {
        let seed = random.draw();
        let future = producer.transact_async(|transaction| {
            steps.clear();
            self.read_and_write(transaction, steps, &mut Rng::new(seed))
        });
        match poll_between_commits(producer, future, 1 + random.below(12))? {
            (Some(result), _) => result.map(|()| Fate::Committed),
            (None, _) => Ok(Fate::Unknown),
        }
    }

    fn read_and_write(
        &self,
        transaction: &mut Transaction,
        steps: &mut Vec<Step>,
        random: &mut Rng,
    ) -> Result<()> {
        let mut has_written_stream = false;
        for index in 0..1 + random.below(4) {
            let key = self.key(random);
            let reads = index == 0 || key == MOVING_KEY || !random.once_in(4);
            if reads && !(key == STREAM && has_written_stream) {
                steps.push(Step::Read { key, value: self.read(transaction, key)? });
            }
            // For a moment, or until other calls have ended.
            match random.below(6) {
                0 | 1 => hold_back(),
                2 => thread::sleep(Duration::from_millis(1)),
                _ => {}
            }
            if !random.once_in(3) {
                has_written_stream |= key == STREAM;
                self.write(transaction, key, steps, random)?;
            }
        }
        Ok(())
    }

    fn read(&self, transaction: &mut Transaction, key: usize) -> Result<u64> {
        if key == STREAM {
            let (value, end) = self.session.read_stream()?;
            if self.omission != Some(Omission::ExpectNoRecords) {
                transaction.expect_no_records_from(&self.session.topics[2], 0, end)?;
            }
            return Ok(value);
        }
        let table = self.session.table(key);
        let value = match self.omission {
            Some(Omission::Get) => table.get(name(key))?,
            _ => transaction.get(table, name(key))?,
        };
        Ok(decode(value.as_deref()))
    }

    fn write(
        &self,
        transaction: &mut Transaction,
        key: usize,
        steps: &mut Vec<Step>,
        random: &mut Rng,
    ) -> Result<()> {
        let (topic, partition) = self.session.place(key, random);
        let value =
            if key != STREAM && self.is_in_style(Style::Tombstones, random) { 0 } else { self.next() };
        steps.push(Step::Write { key, value });
        let is_default = key != STREAM && partition == topic.partition_for(name(key));
        match value {
            0 if is_default => transaction.remove(self.session.table(key), name(key)),
            _ if is_default => {
                transaction.put(self.session.table(key), name(key), self.encode(value, random))
            }
            0 => transaction.delete(topic, partition, name(key)),
            _ => transaction.send(topic, partition, name(key), self.encode(value, random)),
        }
    }

    fn commit_blindly(&self, producer: &Producer, steps: &mut Vec<Step>, random: &mut Rng) -> Result<Fate> {
        let _only_writer = lock(&self.blind_writer);
        let mut transaction = producer.begin()?;
        for _ in 0..1 + random.below(3) {
            self.write(&mut transaction, self.fixed_key(random), steps, random)?;
        }
        if random.once_in(2) {
            let value = self.next().to_be_bytes();
            for partition in 0..2 {
                transaction.send(
                    &self.session.topics[0],
                    partition,
                    format!("{}-{partition}", PAIRS[0]),
                    value,
                )?;
            }
        }
        finish(transaction, random)
    }

    fn append(&self, steps: &mut Vec<Step>, random: &mut Rng) -> Result<Fate> {
        let key = self.fixed_key(random);
        let value = self.next();
        let (topic, partition) = self.session.place(key, random);
        steps.push(Step::Write { key, value });
        let bytes = self.encode(value, random);
        match random.once_in(2) {
            true => topic.append(partition, name(key), bytes)?,
            false => block_on(topic.append_async(partition, name(key), bytes))?,
        };
        Ok(Fate::Committed)
    }

    fn delete_records(&self, steps: &mut Vec<Step>) -> Result<Fate> {
        steps.extend((COMPACTED_KEYS..STREAM).map(|key| Step::Expire { key, value: self.before[key] }));
        self.session.topics[1].delete_records(0, self.old_end).map(|_| Fate::Committed)
    }

    /// Writes one key of the history, and a pair.
    fn commit_as_client(&self, steps: &mut Vec<Step>, random: &mut Rng) -> Result<Fate> {
        let _only_client = lock(&self.client);
        let key = self.fixed_key(random);
        let value = self.next();
        let (topic, partition) = self.session.place(key, random);
        let mut records = vec![(topic.partition(partition)?, name(key).to_vec())];
        for partition in 0..2 {
            let key = format!("{}-{partition}", PAIRS[1]).into_bytes();
            records.push((self.session.topics[0].partition(partition)?, key));
        }
        steps.push(Step::Write { key, value });

        let broker = self.session.store.broker();
        let id = format!("client-{value}").into_bytes();
        let producer = block_on(broker.init_producer_id(Some(&id), &InitProducerIdRequest::new(900_000)))?;
        let mut ends = Vec::new();
        for (index, (partition, key)) in records.iter().enumerate() {
            let is_same = |(other, _): &&(redrive::Partition, _)| {
                other.topic_partition() == partition.topic_partition()
            };
            let sequence = records[..index].iter().filter(is_same).count() as i32;
            let mut batch = BatchBuilder::new(Offset(0));
            batch.producer(producer.producer_id, producer.producer_epoch, sequence).transactional();
            let value = value.to_be_bytes();
            let record = NewRecord {
                timestamp: SystemClock.now_ms(),
                key: Some(key),
                value: Some(&value),
                headers: &[],
            };
            let mut bytes = batch.push(&record).and_then(|batch| batch.build()).expect("a valid batch");
            let ack = block_on(broker.append(partition, &mut bytes, Some((&id, V2))))?;
            ends.push((partition, block_on(ack)?.last_offset));
            hold_back();
        }
        let commits = !random.once_in(3);
        block_on(broker.end_transaction(&id, producer, commits, V2))?;
        // The answer precedes the markers.
        while ends.iter().any(|(partition, last)| partition.offsets().last_stable_offset <= *last) {
            self.session.store.check()?;
            thread::sleep(Duration::from_millis(1));
        }
        Ok(if commits { Fate::Committed } else { Fate::Aborted })
    }

    fn snapshot(&self, steps: &mut Vec<Step>) -> Result<Fate> {
        let table = &self.session.tables[0];
        let mut records = Vec::new();
        let mut agrees = true;
        if self.omission == Some(Omission::SnapshotAll) {
            for partition in 0..2 {
                records.extend(table.snapshot(partition)?.iter().collect::<Result<Vec<_>>>()?);
                hold_back();
            }
            records.retain(|record| record.key() != Some(&name(MOVING_KEY)));
        } else {
            let snapshot = table.snapshot_all()?;
            records = snapshot.iter().collect::<Result<_>>()?;
            agrees &= snapshot.len()? == records.len() && snapshot.is_empty()? == records.is_empty();
            for record in &records {
                let key = record.key().expect("a key");
                agrees &= snapshot.get(key)?.as_deref() == record.value();
                agrees &= snapshot.record(key)?.map(|found| found.offset()) == Some(record.offset());
            }
        }

        let value =
            |key: &[u8]| decode(records.iter().find(|one| one.key() == Some(key)).and_then(Record::value));
        for pair in PAIRS {
            agrees &= value(format!("{pair}-0").as_bytes()) == value(format!("{pair}-1").as_bytes());
        }
        if !agrees {
            lock(&self.torn_snapshots).push(format!("{records:?}"));
        }

        if self.has_only_producers && self.omission.is_none() {
            steps.extend((0..COMPACTED_KEYS).map(|key| Step::Read { key, value: value(&name(key)) }));
        }
        Ok(Fate::Committed)
    }
}

fn finish(transaction: Transaction, random: &mut Rng) -> Result<Fate> {
    let committed =
        if random.once_in(3) { block_on(transaction.commit_async()) } else { transaction.commit() };
    committed.map(|()| Fate::Committed)
}
