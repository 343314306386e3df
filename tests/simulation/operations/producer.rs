//! Operations of an application: `Producer`, `Transaction` and plain appends.
//!
//! A transaction is filled by [`Action::fill_any`]. The model learns of its commit in [`Action::request_commit`], and of
//! the answer in [`Action::end_commit`]. A `slot` is an index of [`PRODUCER_IDS`].

use std::time::{Duration, Instant};

use redrive::batch::NewRecord;
use redrive::store::CommittedOffsets;
use redrive::{
    CoordinatorError, InitProducerIdRequest, Producer, StoreError, Topic, TopicConfig, Transaction, block_on,
};

use super::broker::INTRUDER;
use super::{Action, Chosen, MANY_KEYS};
use crate::history::{Focus, Operation, Syncs};
use crate::model::{Fate, POSITION_IS_SET, PRODUCER_IDS, Place, READERS, Target, headers, value};
use crate::observe::topic_number;
use crate::planted::Bug;
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;

/// Three such values make a commit that writes its own batches, and one bypasses the journal.
const LARGE_BYTES: usize = 90 << 10;
/// Just enough for a serial number.
const SMALL_BYTES: usize = 8;

/// An id and a topic outside the model, for commits that must be refused.
const DOOMED: &str = "doomed";

/// The keys of a run of appends.
#[derive(Clone, Copy)]
enum RunKeys {
    AllNew,
    OnlyOne,
    Usual,
}

#[derive(Clone, Copy)]
enum AppendCall {
    KeyValue,
    Record,
    KeyValueAsync,
    RecordAsync,
}

#[derive(Clone, Copy)]
enum CommitCall {
    Plain,
    WithOffsets,
    Async,
    WithOffsetsAsync,
}

/// A transaction that is filled but not committed.
pub(crate) struct Prepared {
    transaction: Transaction,
    /// Its number in the model.
    number: usize,
    /// The records and positions, in the order in which they were added.
    serials: Vec<(usize, Chosen)>,
    /// An index of `PRODUCER_IDS`.
    slot: usize,
}

impl Action<'_> {
    pub(super) fn commit(&mut self) -> Checked {
        let Some(prepared) = self.fill_any()? else { return Ok(()) };
        self.commit_transaction(prepared, self.may_be_interrupted())
    }

    pub(super) fn commit_many(&mut self) -> Checked {
        let started = Instant::now();
        for _ in 0..4 + self.random.below(12) {
            // While a partition has no leader, each commit waits for its timeouts, and many of those would look like a hang.
            if started.elapsed() > Duration::from_secs(30) {
                break;
            }
            self.commit()?;
        }
        Ok(())
    }

    /// Starts several commits before it awaits the first. One among them may be doomed, which must not fail the others.
    pub(super) fn commit_together(&mut self) -> Checked {
        let mut filled = Vec::new();
        for _ in 0..2 + self.random.below(4) {
            filled.extend(self.fill_any()?);
        }

        let mut started = Vec::new();
        let mut doomed = self.fill_doomed()?;
        let mut refused = None;
        for Prepared { transaction, number, serials, slot } in filled {
            if let Some(doomed) = doomed.take_if(|_| self.random.once_in(2)) {
                refused = Some(doomed.commit_async());
            }
            self.request_commit(number, &serials);
            started.push((transaction.commit_with_offsets_async(), number, serials, slot));
        }

        let may_fail = false;
        for (commit, number, serials, slot) in started {
            self.end_commit(block_on(commit).map(Some), number, &serials, slot, may_fail)?;
        }

        let Some(refused) = refused else { return Ok(()) };
        self.world.count_event("refused commits among others", 1);
        Invariant::Fencing.require(block_on(refused).is_err(), || {
            "a commit has succeeded after the loss of its id or topic".to_owned()
        })
    }

    /// Sometimes returns a transaction that has lost its id to a remote client, or one of its topics.
    fn fill_doomed(&mut self) -> Checked<Option<Transaction>> {
        if !self.concurrent.is_empty() || self.random.once_in(4) {
            return Ok(None);
        }
        let Some(Chosen { topic, place }) = self.choose_partition() else { return Ok(None) };
        let loses_topic = !self.world.is_replicated() && self.random.once_in(4);

        let store = self.store();
        let fill = || {
            let mut transaction = store.producer(DOOMED)?.begin()?;
            // The model does not know this record, so no reader may ever see it.
            transaction.send(&topic, place.partition, DOOMED, DOOMED)?;
            if loses_topic {
                transaction.send(&store.topic(DOOMED, TopicConfig::partitions(1))?, 0, DOOMED, DOOMED)?;
                store.delete_topic(DOOMED)?;
            } else {
                let request = InitProducerIdRequest::new(60_000);
                let broker = store.broker().with_abortable_transactions();
                block_on(broker.init_producer_id(Some(DOOMED.as_bytes()), &request))?;
            }
            Ok::<_, StoreError>(transaction)
        };
        self.answer("a doomed transaction", fill(), self.may_fail())
    }

    /// Commits a position for every reader in a topic's first partition.
    pub(super) fn commit_positions(&mut self, topic: &Topic) -> Checked {
        let slot = self.choose_slot();
        let Some(mut prepared) = self.begin(slot, None)? else { return Ok(()) };
        let chosen =
            Chosen { topic: topic.clone(), place: Place { topic: topic_number(topic), partition: 0 } };
        for reader in READERS {
            self.add_position(&mut prepared, reader, chosen.clone())?;
        }
        self.commit_transaction(prepared, self.may_be_interrupted())
    }

    pub(super) fn prepare(&mut self) -> Checked {
        if let Some(prepared) = self.fill_any()? {
            lock(&self.process.prepared).push(prepared);
            self.world.count_success(self.operation);
        }
        Ok(())
    }

    pub(super) fn commit_prepared(&mut self) -> Checked {
        let prepared = lock(&self.process.prepared).pop();
        // The transaction's producer may have been fenced since it was filled, and its topics changed.
        let may_fail = true;
        prepared.map_or(Ok(()), |prepared| self.commit_transaction(prepared, may_fail))
    }

    pub(super) fn abort(&mut self) -> Checked {
        if let Some(prepared) = self.fill_any()? {
            prepared.transaction.abort();
            self.world.count_success(self.operation);
        }
        Ok(())
    }

    pub(super) fn new_producer(&mut self) -> Checked {
        let slot = self.choose_slot();
        let mut current = lock(&self.process.producers[slot]);
        let previous = current.take();
        let id =
            if self.world.has_bug(Bug::NewProducerTakesAnotherId) { "another" } else { PRODUCER_IDS[slot] };
        *current = self.finish_write(id, block_on(self.store().producer_async(id)))?;
        if current.is_some() {
            lock(&self.process.fenced_producers).extend(previous);
        }
        Ok(())
    }

    pub(super) fn fenced_commit(&mut self) -> Checked {
        let Some(producer) = lock(&self.process.fenced_producers).last().cloned() else { return Ok(()) };
        let Ok(transaction) = producer.begin() else { return Ok(()) };
        let number = self.world.model().begin(Fate::Fenced);
        let mut prepared = Prepared { transaction, number, serials: Vec::new(), slot: 0 };

        if self.add_record(&mut prepared, SMALL_BYTES)? {
            let committed = self.answer_if_ok("commit", prepared.transaction.commit())?;
            Invariant::Fencing
                .require(committed.is_none(), || format!("the fenced {producer:?} has committed"))?;
            self.world.count_success(self.operation);
        }
        Ok(())
    }

    pub(super) fn append(&mut self) -> Checked {
        let Some(chosen) = self.choose_partition() else { return Ok(()) };
        if self.operation == Operation::AppendMany {
            return self.append_many(&chosen);
        }
        let len = if self.random.once_in(16) { LARGE_BYTES } else { self.choose_len() };
        let key = self.choose_key();
        self.append_to(&chosen, key, len)
    }

    /// Some runs have only new keys and some only one, so that compaction leaves full segments and wide gaps.
    fn append_many(&mut self, chosen: &Chosen) -> Checked {
        let keys = *self.random.pick(&[RunKeys::AllNew, RunKeys::OnlyOne, RunKeys::Usual]);
        for _ in 0..10 + self.random.below(50) {
            let key = match keys {
                RunKeys::AllNew => format!("key-{}", self.random.below(MANY_KEYS)),
                RunKeys::OnlyOne => "key-0".to_owned(),
                RunKeys::Usual => self.choose_key(),
            };
            self.append_to(chosen, key, SMALL_BYTES)?;
        }
        Ok(())
    }

    fn append_to(&mut self, chosen: &Chosen, key: String, len: usize) -> Checked {
        let number = self.world.model().begin(Fate::Unknown);
        let serial = self.register(number, chosen, Target::Record { key: key.clone() }, Some(len));
        let value = value(serial, len);
        let Chosen { topic, place } = chosen;
        let record = NewRecord { key: Some(key.as_bytes()), value: Some(&value), ..NewRecord::default() };

        let writes = self.world.disk.writes();
        let call = self.random.pick_weighted(&[
            (AppendCall::KeyValue, 2),
            (AppendCall::Record, 2),
            (AppendCall::KeyValueAsync, 1),
            (AppendCall::RecordAsync, 1),
        ]);
        let appended = match call {
            AppendCall::KeyValue => topic.append(place.partition, &key, &value),
            AppendCall::Record => topic.append_record(place.partition, &record),
            AppendCall::KeyValueAsync => block_on(topic.append_async(place.partition, &key, &value)),
            AppendCall::RecordAsync => block_on(topic.append_record_async(place.partition, &record)),
        };

        if let Err(StoreError::TooLarge { .. }) = appended {
            self.world.model().set_fate(number, Fate::Uncommitted);
        } else if let Some(offset) = self.finish_write("append", appended)? {
            if self.world.settings.syncs != Syncs::PageCache {
                self.world.disk.require_synced_after(writes)?;
            }
            let mut model = self.world.model();
            model.set_fate(number, Fate::Acknowledged);
            model.writes[serial].offset = Some(offset);
        }
        Ok(())
    }

    /// Takes every transactional id, which ends its open transaction.
    pub(super) fn end_transactions(&mut self) -> Checked {
        for (slot, current) in self.process.producers.iter().enumerate() {
            lock(current).take();
            self.producer(slot)?;
        }
        self.answer(INTRUDER, self.store().producer(INTRUDER), self.may_be_interrupted())?;
        self.restart_clients()?;
        self.world.count_success(self.operation);
        Ok(())
    }

    fn choose_slot(&mut self) -> usize {
        *self.random.pick(&[0, 0, 0, 1, 1, 2])
    }

    pub(super) fn producer(&self, slot: usize) -> Checked<Option<Producer>> {
        let mut current = lock(&self.process.producers[slot]);
        if current.is_none() {
            let id = PRODUCER_IDS[slot];
            *current = self.answer(id, self.store().producer(id), self.may_be_interrupted())?;
        }
        Ok(current.clone())
    }

    /// Begins a transaction of a random producer, and adds random records and positions.
    fn fill_any(&mut self) -> Checked<Option<Prepared>> {
        let slot = self.choose_slot();
        let Some(mut prepared) = self.begin(slot, None)? else { return Ok(None) };

        let is_large = self.operation == Operation::CommitLarge;
        let count = if is_large { 4 } else { *self.random.pick(&[0, 0, 1, 1, 2, 2, 3, 4, 8]) };
        for _ in 0..count {
            let len = if is_large { LARGE_BYTES } else { self.choose_len() };
            self.add_record(&mut prepared, len)?;
        }

        // These planted bugs make two commits of what the model takes for one transaction.
        if self.world.has_bug(Bug::CommitInTwoParts) || self.world.has_bug(Bug::PositionInOwnCommit) {
            let Some(second) = self.begin(slot, Some(prepared.number))? else { return Ok(None) };
            self.world.model().set_fate(prepared.number, Fate::Unknown);
            let _ = std::mem::replace(&mut prepared, second).transaction.commit();
            if self.world.has_bug(Bug::CommitInTwoParts) {
                self.add_record(&mut prepared, SMALL_BYTES)?;
            }
        }

        // A transaction without records sets the position of every reader.
        for reader in READERS {
            if self.random.once_in(if count == 0 { 1 } else { 3 })
                && let Some(chosen) = self.choose_partition()
            {
                self.add_position(&mut prepared, reader, chosen)?;
            }
        }
        Ok(Some(prepared))
    }

    /// Begins a transaction. With `number`, the model counts it as a part of that earlier transaction.
    fn begin(&self, slot: usize, number: Option<usize>) -> Checked<Option<Prepared>> {
        let Some(producer) = self.producer(slot)? else { return Ok(None) };
        let begun = producer.begin();
        // A concurrent commit of the same producer may have failed.
        let may_fail = self.may_be_interrupted() || self.concurrent.contains(&Operation::CommitPrepared);
        let Some(transaction) = self.answer("begin", begun, may_fail)? else { return Ok(None) };
        let number = number.unwrap_or_else(|| self.world.model().begin(Fate::Uncommitted));
        Ok(Some(Prepared { transaction, number, serials: Vec::new(), slot }))
    }

    /// Returns whether the transaction took the record.
    fn add_record(&mut self, prepared: &mut Prepared, len: usize) -> Checked<bool> {
        let Some((chosen, mut key)) = self.choose_target() else { return Ok(false) };
        let Chosen { topic, place } = &chosen;
        // With the focus on tables, the key has chosen the partition, and the store sets the timestamps.
        let is_plain = self.world.settings.focus == Focus::Tables;
        let is_tombstone = len != LARGE_BYTES && self.random.once_in(6);
        let len = (!is_tombstone).then_some(len);
        let serial = self.register(prepared.number, &chosen, Target::Record { key: key.clone() }, len);

        let digits = serial.to_string();
        let transaction = &mut prepared.transaction;
        let sent = match len {
            Some(len) if !self.random.once_in(4) => {
                transaction.send(topic, place.partition, &key, value(serial, len))
            }
            // This tombstone has no header, so its key must identify it.
            None if !is_plain && self.random.once_in(8) => {
                key = digits;
                self.world.model().writes[serial].target = Target::Record { key: key.clone() };
                transaction.delete(topic, place.partition, &key)
            }
            _ => {
                self.world.model().writes[serial].has_headers = true;
                let value = len.map(|len| value(serial, len));
                let record = NewRecord {
                    timestamp: if is_plain || len.is_none() { 0 } else { self.choose_timestamp(serial) },
                    key: Some(key.as_bytes()),
                    value: value.as_deref(),
                    headers: &headers(digits.as_bytes()),
                };
                transaction.send_record(topic, place.partition, &record)
            }
        };

        self.finish_add(prepared, serial, chosen, sent)
    }

    fn add_position(&self, prepared: &mut Prepared, reader: &'static str, chosen: Chosen) -> Checked<bool> {
        let serial = self.register(prepared.number, &chosen, Target::Position { reader }, POSITION_IS_SET);
        let set =
            prepared.transaction.set_position(reader, &chosen.topic, chosen.place.partition, serial as i64);
        self.finish_add(prepared, serial, chosen, set)
    }

    /// Takes the result of adding a write, and returns whether the transaction took it.
    fn finish_add(
        &self,
        prepared: &mut Prepared,
        serial: usize,
        chosen: Chosen,
        result: Result<(), StoreError>,
    ) -> Checked<bool> {
        let Err(error) = result else {
            prepared.serials.push((serial, chosen));
            return Ok(true);
        };

        let may_fail = self.may_be_interrupted() || matches!(error, StoreError::TooLarge { .. });
        self.answer("send", Err::<(), _>(error), may_fail)?;

        // The transaction is still usable, so the model moves the refused write to one that never commits.
        let mut model = self.world.model();
        model.writes[serial].transaction = model.begin(Fate::Uncommitted);
        Ok(false)
    }

    /// Tells the model that the transaction's writes may reach the log from this step on.
    fn request_commit(&self, number: usize, serials: &[(usize, Chosen)]) {
        let mut model = self.world.model();
        model.set_fate(number, Fate::Unknown);
        for (serial, _) in serials {
            model.writes[*serial].step = model.step;
        }
    }

    fn commit_transaction(&mut self, prepared: Prepared, may_fail: bool) -> Checked {
        let Prepared { transaction, number, serials, slot } = prepared;
        self.request_commit(number, &serials);

        let calls =
            [CommitCall::Plain, CommitCall::WithOffsets, CommitCall::Async, CommitCall::WithOffsetsAsync];
        let result = match self.random.pick(&calls) {
            _ if self.world.has_bug(Bug::CommitReturnsEarly) => {
                drop(transaction.commit_async());
                Ok(None)
            }
            CommitCall::Plain => transaction.commit().map(|()| None),
            CommitCall::WithOffsets => transaction.commit_with_offsets().map(Some),
            CommitCall::Async => block_on(transaction.commit_async()).map(|()| None),
            CommitCall::WithOffsetsAsync => block_on(transaction.commit_with_offsets_async()).map(Some),
        };
        self.end_commit(result, number, &serials, slot, may_fail)
    }

    /// Gives the model the answer to a commit, and checks that an acknowledged one can be read.
    fn end_commit(
        &self,
        result: Result<Option<CommittedOffsets>, StoreError>,
        number: usize,
        serials: &[(usize, Chosen)],
        slot: usize,
        may_fail: bool,
    ) -> Checked {
        if let Err(error) = &result {
            lock(&self.process.producers[slot]).take();
            let is_abortable =
                matches!(error, StoreError::Coordinator(CoordinatorError::TransactionAbortable));
            let mut model = self.world.model();
            model.may_have_open = true;
            // These errors promise that nothing was committed. After any other, the fate stays unknown.
            if error.is_fenced() || is_abortable || matches!(error, StoreError::Rejected(_)) {
                model.set_fate(number, Fate::Uncommitted);
            }
        }

        // A failed commit makes the next operation on its id take a new producer, which fences the others.
        let may_fail =
            may_fail || self.may_be_interrupted() || self.concurrent.contains(&Operation::CommitPrepared);
        let call = format!("commit of transaction {number}");
        let Some(offsets) = self.counted(self.answer(&call, result, may_fail))? else { return Ok(()) };

        self.world.model().set_fate(number, Fate::Acknowledged);
        if let Some(offsets) = offsets {
            self.note_offsets(serials, &offsets)?;
        }
        serials.iter().try_for_each(|(serial, chosen)| self.check_visible(*serial, chosen))
    }

    /// Gives the model each record's offset. The commit lists those of a partition in the order in which they were sent.
    fn note_offsets(&self, serials: &[(usize, Chosen)], offsets: &CommittedOffsets) -> Checked {
        let mut model = self.world.model();
        let is_record = |serial: &usize| matches!(model.writes[*serial].target, Target::Record { .. });
        let records: Vec<_> = serials.iter().filter(|(serial, _)| is_record(serial)).collect();
        for (index, (serial, Chosen { topic, place })) in records.iter().enumerate() {
            let earlier = records[..index].iter().filter(|(_, other)| other.place == *place).count();
            let offset = offsets.get(topic, place.partition).nth(earlier);
            Invariant::Durability.require(offset.is_some(), || {
                format!("the commit has returned no offset for record {serial}")
            })?;
            model.writes[*serial].offset = offset;
        }
        Ok(())
    }

    /// A commit returns only when its records can be read.
    fn check_visible(&self, serial: usize, chosen: &Chosen) -> Checked {
        let Ok(readable) = chosen.topic.offsets(chosen.place.partition) else { return Ok(()) };
        let model = self.world.model();
        let is_hidden = model.writes[serial].offset.is_some_and(|offset| offset >= readable.end);
        Invariant::Durability.require(!is_hidden || model.may_have_open || self.may_be_interrupted(), || {
            format!("the commit of record {serial} has returned, but only {readable:?} can be read")
        })
    }
}
