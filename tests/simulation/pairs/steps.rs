//! Runs each [`Step`] on the subject, and records its effect in the ledger.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use redrive::batch::{BatchBuilder, EndTransactionMarker};
use redrive::durability::Ticket;
use redrive::log::{AppendError, CleanupPolicy, LogConfig, MarkerRequest};
use redrive::{
    Durability, InitProducerIdRequest, NewRecord, Offset, ProducerId, ProducerIdAndEpoch, StoreError,
    TransactionVersion, block_on,
};
use redrive_tests::harness::handle::CHECKPOINT_INTERVAL_MS;

use super::checks::Reading;
use super::ledger::{
    Content, NOW_MS, Ownership, PARTITIONS, Place, Publisher, RETENTION_MS, Survives, Write, commits,
};
use super::operations::{PREPARED_END, ROLLING, SHORT, Step};
use super::ownership::disown;
use super::session::Session;
use super::settings::{Feature, Owner};
use super::subject::{CLEANER_BACKOFF_MS, Handle, Subject, log_config};
use crate::faults::Call;
use crate::rules::Invariant;
use crate::scheduler::lock;

/// The first offset of a removal that takes all records.
const WHOLE_LOG: i64 = -1;
/// Enough for a tick of the jobs, and for the cleaner's backoff after it.
const JOBS_TIME: Duration = Duration::from_millis(CLEANER_BACKOFF_MS + 200);
const TRANSACTION_TIMEOUT_MS: i32 = 600_000;
const VERSION: TransactionVersion = TransactionVersion::V2;

/// A batch to append.
#[derive(Clone, Copy)]
struct NewBatch {
    content: Content,
    value_len: usize,
    records: i64,
    /// The offsets that a follower's batch skips.
    gap: i64,
    /// Whether a replica leads for this append.
    leads: bool,
}

impl NewBatch {
    fn of(content: Content) -> Self {
        Self { content, value_len: SHORT, records: 1, gap: 0, leads: false }
    }

    fn build(
        &self,
        base_offset: Offset,
        producer: ProducerIdAndEpoch,
        epoch: i32,
        timestamp: i64,
    ) -> Vec<u8> {
        let mut batch = BatchBuilder::new(base_offset);
        batch.leader_epoch(epoch);
        let key = match self.content {
            Content::Plain { key } | Content::Committed { key, .. } => key,
            Content::Transactional { key, .. } => {
                batch.producer(producer.producer_id, producer.producer_epoch, 0).transactional();
                key
            }
            Content::Marker { producer: number } => {
                let marker = EndTransactionMarker { committed: commits(number), coordinator_epoch: 0 };
                batch.producer(producer.producer_id, producer.producer_epoch, -1).transactional().control();
                return batch
                    .push_marker(timestamp, marker)
                    .and_then(|batch| batch.build())
                    .expect("a marker");
            }
        };

        let value = vec![key; self.value_len];
        let record = NewRecord { timestamp, key: Some(&[key]), value: Some(&value), headers: &[] };
        for _ in 0..self.records {
            batch.push(&record).expect("a small record");
        }
        batch.build().expect("a small batch")
    }
}

/// The result of an append: its offsets, and its ticket if it has one.
type Sent = Result<(RangeInclusive<i64>, Option<Ticket>), StoreError>;

fn transactional_id(producer: i64) -> Vec<u8> {
    format!("client-{producer}").into_bytes()
}

impl Session {
    pub(super) fn run_step(self: &Arc<Self>, step: Step, partition: usize) -> Result<(), StoreError> {
        let new_record = NewBatch::of(Content::Plain { key: self.ledger().new_key() });
        let is_journaled = self.setting.owner == Owner::Store;
        let is_manual = self.setting.owner == Owner::Manual;
        match step {
            Step::Append(value_len) => self.append(partition, NewBatch { value_len, ..new_record }),
            Step::Put(key) => self.append(partition, NewBatch::of(Content::Plain { key })),
            Step::AppendThree => self.append(partition, NewBatch { records: 3, ..new_record }),
            Step::AppendAfterGap => {
                let append = || self.append(partition, NewBatch { value_len: ROLLING, gap: 3, ..new_record });
                self.publishing(partition, Publisher::Replicas, append).map(drop)
            }
            Step::NewEpoch => {
                self.ledger().start_epoch();
                self.append(partition, NewBatch { leads: true, ..new_record })
            }
            Step::Begin(producer, key) => {
                self.append(partition, NewBatch::of(Content::Transactional { key, producer }))
            }
            Step::End(producer) if is_journaled => self.end_through_coordinator(producer, partition),
            Step::End(producer) => self.append(partition, NewBatch::of(Content::Marker { producer })),
            Step::Commit(value_len) => self.commit(value_len),
            Step::FailWrite(kind) => {
                self.fail_next(kind, Call::Write);
                let failed = self.run(&[Step::On(partition), Step::Append(SHORT), Step::Sync]);
                self.disk.arm(None);
                failed
            }
            Step::Background if is_manual => self.with_subject(Subject::run_due_jobs),
            Step::Background => {
                thread::sleep(JOBS_TIME);
                Ok(())
            }
            Step::Checkpoint if is_manual => {
                thread::sleep(Duration::from_millis(CHECKPOINT_INTERVAL_MS as u64));
                self.with_subject(Subject::run_due_jobs)
            }
            Step::Checkpoint if self.setting.is_store() => self.with_subject(Subject::sync_store),
            // `Logs` leaves this to its threads.
            Step::Checkpoint => Ok(()),
            Step::Delete => self.delete(partition),
            Step::Create => {
                self.with_subject(|subject| subject.create(self.setting, partition))?;
                self.refresh_handles()
            }
            Step::Close => self.close(),
            Step::Open => {
                self.is_opening.store(true, Relaxed);
                self.open()
            }
            Step::FirstOpen => self.open(),
            Step::Disown(ownership) => {
                disown(&self.disk.storage, self.setting, ownership);
                self.ledger().ownership = ownership;
                Ok(())
            }
            Step::CreateTopic => self.with_subject(Subject::create_topic),
            _ => self.run_on_log(step, partition),
        }
    }

    /// Runs a step that needs only the partition's handle.
    fn run_on_log(&self, step: Step, partition: usize) -> Result<(), StoreError> {
        let (number, handle) = self.handle(partition)?;
        let log = &handle.log;
        let is_own = |write: &Write| write.handle == number;
        match step {
            Step::Sync => self.make_durable(&is_own, || Ok(log.sync()?)),
            Step::Flush => self.make_durable(&is_own, || Ok(log.flush(log.log_end_offset())?)),
            Step::CloseLog => {
                self.has_closed.store(true, Relaxed);
                Ok(log.close()?)
            }
            Step::Roll => Ok(log.roll(NOW_MS).map(drop)?),
            Step::Publish(offset) => self.publish(partition, &handle, offset),
            Step::SyncAndPublish => self.sync_and_publish(partition, &handle, &is_own),
            Step::Truncate(offset) => self.remove(&[partition], offset, || match &handle.in_store {
                Some((_, follower)) => follower.truncate_to(Offset(offset)).map(|()| true),
                None => Ok(log.truncate_to(Offset(offset), NOW_MS)?),
            }),
            Step::Reset(offset) => self.remove(&[partition], WHOLE_LOG, || match &handle.in_store {
                Some((_, follower)) => follower.reset(Offset(offset)).map(|()| true),
                None => Ok(log.truncate_fully_and_start_at(Offset(offset), None, NOW_MS).map(|()| true)?),
            }),
            Step::RaiseStart(offset) => {
                let offset = offset.min(log.high_watermark().0);
                self.allow_start(partition, offset);
                match &handle.in_store {
                    Some((topic, _)) => topic.delete_records(partition as i32, offset).map(drop),
                    None => {
                        log.increment_log_start_offset(Offset(offset))?;
                        let is_below = |write: &Write| write.last_offset() < Some(offset);
                        let mut ledger = self.ledger();
                        for serial in ledger.appended(|write| is_own(write) && is_below(write)) {
                            ledger.writes[serial].is_deleted = true;
                        }
                        Ok(())
                    }
                }
            }
            Step::DeleteSegments => Ok(log.delete_segments_below_start(NOW_MS).map(drop)?),
            Step::Expire => {
                self.allow_start(partition, PREPARED_END);
                let cleanup_policy = CleanupPolicy::DELETE;
                let config =
                    LogConfig { cleanup_policy, retention_ms: RETENTION_MS, ..log_config(self.setting) };
                log.set_config(config).expect("valid settings");
                Ok(log.delete_old_segments(NOW_MS).map(drop)?)
            }
            Step::RemoveDeleted => self.with_subject(|subject| subject.remove_deleted(&handle)),
            Step::Compact => {
                self.ledger().may_be_compacted = true;
                self.with_subject(|subject| subject.compact(&handle))
            }
            Step::CheckpointRecovery => Ok(log.checkpoint_recovery(0).map(drop)?),
            Step::SwitchDurability => {
                let was_skipping = self.may_skip_syncs.swap(true, Relaxed);
                let other = if was_skipping { Durability::OnFlush } else { Durability::PageCache };
                Ok(log.set_durability(other)?)
            }
            Step::Read => {
                let reading = Reading::of(&log.view())?;
                let checked = reading.check_no_aborted(&self.ledger());
                self.report(checked);
                Ok(())
            }
            Step::CheckIndexes => {
                let wrong = log.check_transaction_indexes(Offset(0))?;
                let detail = || format!("a transaction index is wrong: {wrong:?}");
                // After a failed write, the index in memory can have the entry of a marker that is not in the file.
                let is_excused = self.has_fault.load(Relaxed);
                self.report(Invariant::Lookups.require(wrong.is_empty() || is_excused, detail));
                Ok(())
            }
            _ => unreachable!("{step:?} needs more than a handle"),
        }
    }

    // ---- writes ----

    fn append(self: &Arc<Self>, partition: usize, batch: NewBatch) -> Result<(), StoreError> {
        let (number, handle) = self.handle(partition)?;
        let mut ledger = self.ledger();
        let serial = ledger.begin_write(partition, number, batch.content);
        let timestamp = ledger.timestamp_of(serial);
        let epoch = ledger.epoch;
        drop(ledger);

        let sent = self.send(&handle, batch, epoch, timestamp);
        self.ledger().end_write(serial, sent.as_ref().ok().map(|(offsets, _)| offsets.clone()));
        match sent? {
            (_, Some(ticket)) => self.await_ticket(serial, ticket),
            // A replica in a synced mode promises nothing until its durable offset rises.
            (_, None) if self.setting.owner == Owner::Replica && self.setting.durability.is_synced() => {}
            (_, None) => self.acknowledge(serial),
        }
        Ok(())
    }

    fn send(&self, handle: &Handle, batch: NewBatch, epoch: i32, timestamp: i64) -> Sent {
        let log = &handle.log;
        let producer = match batch.content {
            Content::Transactional { producer, .. } | Content::Marker { producer } => producer,
            Content::Plain { .. } | Content::Committed { .. } => -1,
        };
        let identity = ProducerIdAndEpoch { producer_id: ProducerId(producer), producer_epoch: 0 };
        let next = log.log_end_offset().0 + batch.gap;
        let as_follower = || batch.build(Offset(next), identity, epoch, timestamp);
        let as_client = |identity| batch.build(Offset(0), identity, epoch, timestamp);

        let appended = match (&handle.in_store, batch.content) {
            (None, Content::Marker { .. }) => {
                let request = MarkerRequest::new(identity.producer_id, 0, commits(producer));
                let mut appended = log.append_markers(&[request], epoch, timestamp)?;
                let offset = appended.results.remove(0).map_err(AppendError::from)?;
                return Ok((offset.0..=offset.0, appended.ticket));
            }
            (None, _) if batch.gap > 0 => log.append_as_follower(&as_follower(), epoch, NOW_MS)?,
            (None, _) => log.append_as_leader(
                &mut as_client(identity),
                &redrive::log::LeaderRequest::new(epoch, NOW_MS),
            )?,
            (Some((_, partition)), _) if self.setting.owner == Owner::Replica && batch.leads => {
                partition.become_leader(epoch)?;
                let ack = partition.append(&mut as_client(identity), None);
                partition.become_follower()?;
                let info = ack?.info;
                return Ok((info.first_offset.0..=info.last_offset.0, None));
            }
            (Some((_, partition)), _) if self.setting.owner == Owner::Replica => {
                partition.append_as_follower(&as_follower())?;
                return Ok((next..=next + batch.records - 1, None));
            }
            (Some((_, partition)), Content::Transactional { .. }) => {
                let broker = self.broker()?;
                let id = transactional_id(producer);
                let request = InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS);
                let identity = block_on(broker.init_producer_id(Some(&id), &request))?;
                lock(&self.producers).insert(producer, identity);
                let ack = block_on(broker.append(partition, &mut as_client(identity), Some((&id, VERSION))))?;
                let info = block_on(ack)?;
                return Ok((info.first_offset.0..=info.last_offset.0, None));
            }
            (Some((_, partition)), _) => {
                let info = block_on(partition.append(&mut as_client(identity), None)?)?;
                return Ok((info.first_offset.0..=info.last_offset.0, None));
            }
        };
        let appended = appended.expect("a batch with a record");
        Ok((appended.first_offset.0..=appended.last_offset.0, Some(appended.ticket)))
    }

    fn acknowledge(&self, serial: usize) {
        let survives = if self.may_skip_syncs.load(Relaxed) { Survives::Kill } else { Survives::PowerLoss };
        self.ledger().writes[serial].promise(survives);
    }

    fn await_ticket(self: &Arc<Self>, serial: usize, ticket: Ticket) {
        self.ledger().writes[serial].has_pending_ticket = true;
        let session = Arc::downgrade(self);
        ticket.on_done(move |outcome| {
            let Some(session) = session.upgrade() else { return };
            session.ledger().writes[serial].has_pending_ticket = false;
            if outcome.is_ok() {
                session.acknowledge(serial);
            }
            if session.setting.has(Feature::Callbacks) {
                // A callback may take any lock.
                session.try_with_subject(|subject| {
                    drop(subject.handle(0).map(|handle| handle.log.leader_epochs()));
                    // No such partition exists, but the call takes the lock of all deletions and checkpoints.
                    drop(subject.delete(PARTITIONS));
                });
            }
        });
    }

    fn store(&self) -> Result<redrive::Store, StoreError> {
        self.with_subject(|subject| match subject {
            Subject::Store(store) => Ok(store.clone()),
            _ => unreachable!("a step of a store"),
        })
    }

    fn broker(&self) -> Result<redrive::Broker, StoreError> {
        Ok(self.store()?.broker().with_abortable_transactions())
    }

    /// Ends a transaction in a store without replicas, and waits for its marker.
    fn end_through_coordinator(&self, producer: i64, partition: usize) -> Result<(), StoreError> {
        let (_, handle) = self.handle(partition)?;
        let identity = lock(&self.producers)[&producer];
        block_on(self.broker()?.end_transaction(
            &transactional_id(producer),
            identity,
            commits(producer),
            VERSION,
        ))?;

        let is_open = || handle.log.last_stable_offset() < handle.log.log_end_offset();
        (0..10).take_while(|_| is_open()).for_each(|_| thread::sleep(Duration::from_millis(1)));
        Ok(())
    }

    fn commit(&self, value_len: usize) -> Result<(), StoreError> {
        let handles = [self.handle(0)?, self.handle(1)?];
        let (topic, _) = handles[0].1.in_store.as_ref().expect("a store's log");
        let id = format!("producer-{}", thread::current().name().unwrap_or("main"));
        let mut transaction = self.store()?.producer(&id)?.begin()?;

        let mut ledger = self.ledger();
        let first = ledger.writes.len();
        let key = ledger.new_key();
        for (partition, (number, _)) in handles.iter().enumerate() {
            ledger.begin_write(
                partition,
                *number,
                Content::Committed { key, partner: first + 1 - partition },
            );
        }
        let timestamps = [first, first + 1].map(|serial| ledger.timestamp_of(serial));
        drop(ledger);

        let send = || {
            for (partition, value_len) in [value_len, SHORT].into_iter().enumerate() {
                let value = vec![key; value_len];
                let timestamp = timestamps[partition];
                let record = NewRecord { timestamp, key: Some(&[key]), value: Some(&value), headers: &[] };
                transaction.send_record(topic, partition as i32, &record)?;
            }
            transaction.commit_with_offsets()
        };
        let committed = send();
        for partition in 0..PARTITIONS {
            let offset =
                committed.as_ref().ok().and_then(|offsets| offsets.get(topic, partition as i32).next());
            self.ledger().end_write(first + partition, offset.map(|offset| offset..=offset));
            if committed.is_ok() {
                self.acknowledge(first + partition);
            }
        }
        committed.map(drop)
    }

    // ---- promises and removals ----

    /// Runs a call which promises that the earlier appends that it covers survive a power loss.
    fn make_durable(
        &self,
        is_covered: &dyn Fn(&Write) -> bool,
        call: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let earlier = self.ledger().appended(is_covered);
        call()?;
        earlier.into_iter().for_each(|serial| self.ledger().writes[serial].promise(Survives::PowerLoss));
        Ok(())
    }

    /// Runs a call that changes which records are visible, and returns whether its promise holds.
    fn publishing(
        &self,
        partition: usize,
        kind: Publisher,
        call: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<bool, StoreError> {
        let ended_before = self.ledger().begin_publishing(partition, kind);
        let result = call();
        let has_promised = self.ledger().end_publishing(partition, kind, ended_before, result.is_ok());
        result.map(|()| has_promised)
    }

    pub(super) fn publish(&self, partition: usize, handle: &Handle, offset: i64) -> Result<(), StoreError> {
        let publish = || handle.publish(offset, self.setting.owner);
        self.publishing(partition, Publisher::Replicas, publish).map(drop)
    }

    fn sync_and_publish(
        &self,
        partition: usize,
        handle: &Handle,
        is_own: &dyn Fn(&Write) -> bool,
    ) -> Result<(), StoreError> {
        let is_covered = |write: &Write| is_own(write) && !write.has_met_removal();
        let published = self.ledger().appended(is_covered);
        let deleted = self.ledger().appended(|write| is_covered(write) && write.is_deleted);

        let call = || self.make_durable(is_own, || Ok(handle.log.sync_and_publish()?));
        if self.publishing(partition, Publisher::SyncAndPublish, call)? {
            let writes = &mut self.ledger().writes;
            published.into_iter().for_each(|serial| writes[serial].place = Place::BelowHighWatermark);
            deleted.into_iter().for_each(|serial| writes[serial].place = Place::BelowLogStart);
        }
        Ok(())
    }

    fn allow_start(&self, partition: usize, offset: i64) {
        let start_max = &mut self.ledger().start_max[partition];
        *start_max = offset.max(*start_max);
    }

    /// Runs a call that removes the batches of these partitions from offset `from` on, and returns whether it has.
    fn remove(
        &self,
        partitions: &[usize],
        from: i64,
        call: impl FnOnce() -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let doomed =
            Vec::from_iter(partitions.iter().map(|partition| self.ledger().begin_removal(*partition, from)));
        let begin = |partition: &usize| self.ledger().begin_publishing(*partition, Publisher::Removal);
        let ended_before = Vec::from_iter(partitions.iter().map(begin));
        let result = call();
        for ((partition, doomed), ended_before) in partitions.iter().zip(doomed).zip(ended_before) {
            self.ledger().end_publishing(*partition, Publisher::Removal, ended_before, result.is_ok());
            let removed = if matches!(result, Ok(true)) { &doomed[..] } else { &[] };
            self.ledger().end_removal(*partition, from, removed);
        }
        result.map(drop)
    }

    fn delete(&self, partition: usize) -> Result<(), StoreError> {
        self.has_closed.store(true, Relaxed);
        let partitions = if self.setting.is_store() { vec![0, 1] } else { vec![partition] };
        partitions.iter().for_each(|partition| self.ledger().unfinished_deletions[*partition] += 1);
        let deleted =
            self.remove(&partitions, WHOLE_LOG, || self.with_subject(|subject| subject.delete(partition)));
        if deleted.is_ok() || !self.has_fault.load(Relaxed) {
            partitions.iter().for_each(|partition| self.ledger().unfinished_deletions[*partition] -= 1);
        }
        deleted
    }

    fn open(&self) -> Result<(), StoreError> {
        let adopts = self.ledger().ownership == Ownership::Kafkas;
        self.replace_subject(Some(Subject::open(self.setting, self.disk.mount(), adopts)?));
        self.ledger().end_open();
        self.refresh_handles()
    }

    fn close(&self) -> Result<(), StoreError> {
        self.has_closed.store(true, Relaxed);
        self.make_durable(&|write| write.survives >= Survives::Kill, || {
            // Unlike the other owners, a store can be closed while its other calls run.
            let closed_early = self.with_subject(|subject| match subject {
                Subject::Store(store) => store.close(),
                Subject::Logs(_) => Ok(()),
            });
            let closed = self.replace_subject(None).map_or(Err(StoreError::Closed), Subject::close);
            closed_early.and(closed)
        })
    }
}
