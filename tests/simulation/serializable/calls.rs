//! The operations. Each records what it has read and written.

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use redrive::TransactionVersion::V2;
use redrive::store::Record;
use redrive::{
    Clock, InitProducerIdRequest, Producer, Result, StoreError, SystemClock, Transaction, block_on,
};
use redrive_tests::harness::client::transactional_batch;
use redrive_tests::logs::Rng;

use super::checker::{Call, Fate, KEYS, NO_VALUE, State, Step};
use super::session::{COMPACTED_KEYS, MOVING_KEY, STREAM, Session, decode, name};
use super::unpolled::poll_between_commits;
use crate::scheduler::{hold_back, lock};

/// The longest timeout that a coordinator accepts by default.
const TRANSACTION_TIMEOUT_MS: i32 = 900_000;

// A pair is two keys outside the history, one in each partition of the compacted topic. One kind of writer sets both to
// the same value, so a snapshot in which they differ is torn.
const PRODUCER_PAIR: &str = "producer";
const CLIENT_PAIR: &str = "client";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    /// Reads and writes, and commits once.
    Commit,
    /// The same with retries.
    Transact,
    /// The same as a future that is polled late, and may be dropped.
    Unpolled,
    /// See [`super::guarded`].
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

impl Operation {
    /// Whether it changes keys without a [`Producer`].
    pub(super) fn is_other_writer(self) -> bool {
        matches!(self, Self::Append | Self::DeleteRecords | Self::Client)
    }
}

/// A check that the workload leaves out, to show that the checker notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Omission {
    /// Reads from the table, and not through the transaction.
    Get,
    /// Reads the stream without telling the transaction.
    ExpectNoRecords,
    /// Takes a snapshot of each partition in turn.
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

/// A transaction's pause between a read and a write, in which other calls can change the key.
#[derive(Clone, Copy)]
enum Pause {
    HoldBack,
    Sleep,
    Skip,
}

/// Each entry is equally likely.
const PAUSES: [Pause; 6] =
    [Pause::HoldBack, Pause::HoldBack, Pause::Sleep, Pause::Skip, Pause::Skip, Pause::Skip];

/// What the threads of one round share.
pub(super) struct Round<'a> {
    pub(super) session: &'a Session,
    pub(super) omission: Option<Omission>,
    /// The source of unique numbers, for the times of calls and the values that they write.
    pub(super) counter: &'a AtomicU64,
    /// The values when the round began.
    pub(super) before: State,
    /// Most calls of the round use these two keys.
    pub(super) hot_keys: [usize; 2],
    pub(super) style: Style,
    /// The end of the topic that loses old records, when the round began.
    pub(super) old_end: i64,
    /// Whether the round has no [other writer](Operation::is_other_writer). Only then are snapshots part of the
    /// history, because such a write can become visible before a commit that precedes it.
    pub(super) has_only_producers: bool,
    /// Serializes the transactions of the broker's clients, whose batches can interleave, as in Kafka.
    pub(super) client: Mutex<()>,
    /// The calls that have returned, for the checker.
    pub(super) calls: Mutex<Vec<Call>>,
    /// The records of each snapshot that has contradicted itself.
    pub(super) torn_snapshots: Mutex<Vec<String>>,
    /// A description of each scan that has disagreed with its guard.
    pub(super) wrong_scans: Mutex<Vec<String>>,
}

fn pair_key(pair: &str, partition: i32) -> String {
    format!("{pair}-{partition}")
}

impl Round<'_> {
    /// Runs an operation, and adds it to the round's calls.
    pub(super) fn run(&self, operation: Operation, random: &mut Rng) -> Result<()> {
        let started = self.unique_number();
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
            Operation::Compact => self.session.compacted.compact().map(|()| Fate::Committed),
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

        let returned = self.unique_number();
        if operation == Operation::DeleteRecords && fate == Fate::Unknown {
            // An interrupted deletion may have removed only some segments.
            let calls = steps.into_iter().map(|step| Call { steps: vec![step], fate, started, returned });
            lock(&self.calls).extend(calls);
        } else {
            lock(&self.calls).push(Call { steps, fate, started, returned });
        }
        result.map(drop)
    }

    /// A number that no other time or value has.
    fn unique_number(&self) -> u64 {
        self.counter.fetch_add(1, Relaxed)
    }

    fn key(&self, random: &mut Rng) -> usize {
        if random.once_in(4) { random.below(KEYS as u64) as usize } else { *random.pick(&self.hot_keys) }
    }

    /// Any key but the one that moves.
    fn fixed_key(&self, random: &mut Rng) -> usize {
        match self.key(random) {
            MOVING_KEY => 0,
            key => key,
        }
    }

    /// Whether the next write has this style, which is likely if the round has it.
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
            // The store checks the reads of a closure that gives up. So it counts as a committed read-only call,
            // without the reads that may have seen its own writes.
            *steps =
                Vec::from_iter(steps.iter().copied().take_while(|step| matches!(step, Step::Read { .. })));
        }
        match result {
            Ok(()) | Err(None) => Ok(Fate::Committed),
            Err(Some(error)) => Err(error),
        }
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

        let polls_max = 1 + random.below(12);
        let (result, _longest_wait) = poll_between_commits(producer, future, polls_max)?;
        match result {
            Some(result) => result.map(|()| Fate::Committed),
            // The future was dropped, perhaps after its commit had begun.
            None => Ok(Fate::Unknown),
        }
    }

    /// The body of a transaction: for each of up to four keys, usually a read, and usually a write.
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
            // A read of the stream would not see the transaction's own record.
            if reads && !(key == STREAM && has_written_stream) {
                steps.push(Step::Read { key, value: self.read(transaction, key)? });
            }

            match random.pick(&PAUSES) {
                Pause::HoldBack => hold_back(),
                Pause::Sleep => thread::sleep(Duration::from_millis(1)),
                Pause::Skip => {}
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
                transaction.expect_no_records_from(&self.session.stream, 0, end)?;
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
        let value = if key != STREAM && self.is_in_style(Style::Tombstones, random) {
            NO_VALUE
        } else {
            self.unique_number()
        };
        steps.push(Step::Write { key, value });

        // `put` and `remove` can write only to the key's default partition.
        let is_default = key != STREAM && partition == topic.partition_for(name(key));
        match value {
            NO_VALUE if is_default => transaction.remove(self.session.table(key), name(key)),
            _ if is_default => {
                transaction.put(self.session.table(key), name(key), self.encode(value, random))
            }
            NO_VALUE => transaction.delete(topic, partition, name(key)),
            _ => transaction.send(topic, partition, name(key), self.encode(value, random)),
        }
    }

    fn commit_blindly(&self, producer: &Producer, steps: &mut Vec<Step>, random: &mut Rng) -> Result<Fate> {
        let mut transaction = producer.begin()?;
        for _ in 0..1 + random.below(3) {
            self.write(&mut transaction, self.fixed_key(random), steps, random)?;
        }

        if random.once_in(2) {
            let value = self.unique_number().to_be_bytes();
            for partition in 0..2 {
                transaction.send(
                    &self.session.compacted,
                    partition,
                    pair_key(PRODUCER_PAIR, partition),
                    value,
                )?;
            }
        }
        finish(transaction, random)
    }

    fn append(&self, steps: &mut Vec<Step>, random: &mut Rng) -> Result<Fate> {
        let key = self.fixed_key(random);
        let value = self.unique_number();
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
        self.session.trimmed.delete_records(0, self.old_end).map(|_| Fate::Committed)
    }

    /// Writes one key of the history, and a pair.
    fn commit_as_client(&self, steps: &mut Vec<Step>, random: &mut Rng) -> Result<Fate> {
        let _only_client = lock(&self.client);
        let key = self.fixed_key(random);
        let value = self.unique_number();
        let (topic, partition) = self.session.place(key, random);
        let mut records = vec![(topic.partition(partition)?, name(key).to_vec())];
        for partition in 0..2 {
            let key = pair_key(CLIENT_PAIR, partition).into_bytes();
            records.push((self.session.compacted.partition(partition)?, key));
        }
        steps.push(Step::Write { key, value });

        let broker = self.session.store.broker().with_abortable_transactions();
        let id = format!("client-{value}").into_bytes();
        let producer = block_on(
            broker.init_producer_id(Some(&id), &InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS)),
        )?;

        let mut ends = Vec::new();
        for (index, (partition, key)) in records.iter().enumerate() {
            let is_same = |(other, _): &&(redrive::Partition, _)| {
                other.topic_partition() == partition.topic_partition()
            };
            let sequence = records[..index].iter().filter(is_same).count() as i32;
            let mut bytes =
                transactional_batch(producer, sequence, SystemClock.now_ms(), &[key], value.to_be_bytes());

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

    /// Reads the whole compacted table, and notes a snapshot that contradicts itself.
    fn snapshot(&self, steps: &mut Vec<Step>) -> Result<Fate> {
        let table = &self.session.compacted_table;
        let mut records = Vec::new();
        let mut agrees = true;
        if self.omission == Some(Omission::SnapshotAll) {
            for partition in 0..2 {
                records.extend(table.snapshot(partition)?.iter().collect::<Result<Vec<_>>>()?);
                hold_back();
            }
            // This key can be in both partitions.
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
        for pair in [PRODUCER_PAIR, CLIENT_PAIR] {
            agrees &= value(pair_key(pair, 0).as_bytes()) == value(pair_key(pair, 1).as_bytes());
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

/// Commits by the blocking or the async call.
fn finish(transaction: Transaction, random: &mut Rng) -> Result<Fate> {
    let committed =
        if random.once_in(3) { block_on(transaction.commit_async()) } else { transaction.commit() };
    committed.map(|()| Fate::Committed)
}
