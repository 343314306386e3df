//! Batches that go straight to a partition: those of idempotent producers, their retries, and what must be rejected.

use redrive::batch::{BatchBuilder, EndTransactionMarker, NewRecord, TransactionMarker};
use redrive::log::AppendInfo;
use redrive::{EndedTransaction, Offset, ProducerId, ProducerIdAndEpoch, StoreError, block_on};

use super::{Action, Chosen};
use crate::model::Fate;
use crate::producers::{EXPIRATION_MS, last_batches};
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;

// Kafka's error codes.
const NO_ERROR: i16 = 0;
const CORRUPT_MESSAGE: i16 = 2;
const INVALID_TIMESTAMP: i16 = 32;
const OUT_OF_ORDER_SEQUENCE: i16 = 45;
const INVALID_PRODUCER_EPOCH: i16 = 47;
const INVALID_TXN_STATE: i16 = 48;
const COORDINATOR_FENCED: i16 = 52;
const INVALID_RECORD: i16 = 87;

/// The batches of a producer that a partition recognises as duplicates. After a reload, it may know only the last.
const BATCHES_RETAINED: usize = 5;
/// More than the hour that `message.timestamp.after.max.ms` allows by default.
const TOO_FAR_AHEAD_MS: i64 = 4_000_000;

/// An idempotent producer of one partition. It outlives the store's processes.
pub(crate) struct Sequencer {
    producer: ProducerIdAndEpoch,
    next_sequence: i32,
    /// Its last batch, whether or not that was acknowledged.
    last: Option<Sent>,
}

/// A batch that can be sent again, with its numbers in the model.
#[derive(Clone)]
struct Sent {
    bytes: Vec<u8>,
    transaction: usize,
    serials: Vec<usize>,
}

impl Action<'_> {
    /// Repeats the producer's last batch, as after a lost response, and then sends new ones.
    pub(super) fn append_idempotent(&mut self) -> Checked {
        let Some(chosen) = self.choose_partition() else { return Ok(()) };
        let kept = lock(&self.world.sequencers).remove(&chosen.place);
        let kept = kept.filter(|kept| kept.last.as_ref().is_some_and(|last| self.must_know(&chosen, last)));
        let mut sequencer = match kept {
            Some(sequencer) => sequencer,
            None => {
                let Some(producer) = self.idempotent_producer()? else { return Ok(()) };
                Sequencer { producer, next_sequence: 0, last: None }
            }
        };

        self.send_sequence(&chosen, &mut sequencer)?;
        lock(&self.world.sequencers).insert(chosen.place, sequencer);
        Ok(())
    }

    /// Whether the partition must still know the batch's producer, whose state expires with time and with its records.
    fn must_know(&self, chosen: &Chosen, sent: &Sent) -> bool {
        let write = self.world.model().writes[sent.serials[0]].clone();
        let offset = write.offset.unwrap_or(write.offset_min);
        chosen.topic.offsets(chosen.place.partition).is_ok_and(|readable| readable.start <= offset)
            && self.is_unexpired(write.time_ms)
    }

    /// Whether producer state from this time is safe from expiration, by a wide margin, and from concurrent operations.
    fn is_unexpired(&self, time_ms: i64) -> bool {
        let may_change = self.concurrent.iter().any(|other| other.interrupts_writes());
        !may_change && self.world.latest_ms() - time_ms < EXPIRATION_MS / 2
    }

    fn send_sequence(&mut self, chosen: &Chosen, sequencer: &mut Sequencer) -> Checked {
        if let Some(last) = &sequencer.last {
            if !self.deliver(chosen, last)? {
                return Ok(());
            }
            self.world.count_event("retries in later steps", 1);
            if self.random.once_in(3) {
                sequencer.producer.producer_epoch += 1;
                sequencer.next_sequence = 0;
            }
        }

        let ProducerIdAndEpoch { producer_id, producer_epoch } = sequencer.producer;
        let mut batches = Vec::new();
        for _ in 0..*self.random.pick(&[1, 1, 2, BATCHES_RETAINED + 1]) {
            let transaction = self.world.model().begin(Fate::Unknown);
            let mut batch = BatchBuilder::new(Offset(0));
            batch.producer(producer_id, producer_epoch, sequencer.next_sequence);
            let serials = self.fill_batch(&mut batch, transaction, chosen);
            sequencer.next_sequence += serials.len() as i32;
            let sent = Sent { bytes: batch.build().expect("a valid batch"), transaction, serials };
            batches.push(sent.clone());
            if !self.deliver(chosen, sequencer.last.insert(sent))? {
                return Ok(());
            }
        }

        // The oldest batch that the log still remembers is sent again.
        let oldest = &batches[batches.len().saturating_sub(BATCHES_RETAINED)];
        if !self.must_know(chosen, oldest) || !self.deliver(chosen, oldest)? {
            return Ok(());
        }

        // A batch that skips a sequence number, or starts an epoch with another number than 0, must be rejected.
        let next = sequencer.next_sequence;
        let (epoch, sequence) = *self.random.pick(&[(producer_epoch, next + 1), (producer_epoch + 1, next)]);
        let gap = self.unwanted_batch(BatchBuilder::new(Offset(0)).producer(producer_id, epoch, sequence));
        self.require_rejected(chosen, gap, OUT_OF_ORDER_SEQUENCE)
    }

    /// Returns whether the batch was acknowledged. However often it is sent, it has one offset.
    fn deliver(&self, chosen: &Chosen, sent: &Sent) -> Checked<bool> {
        let mut model = self.world.model();
        let known = model.writes[sent.serials[0]].offset;
        if known.is_none() {
            model.set_fate(sent.transaction, Fate::Unknown);
            for serial in &sent.serials {
                model.writes[*serial].step = model.step;
            }
        }
        drop(model);

        let Some(info) = self.finish_write("append", append(chosen, sent.bytes.clone()))? else {
            return Ok(false);
        };

        let is_once = known.is_none_or(|offset| info.is_duplicate && info.first_offset.0 == offset);
        let is_whole = info.last_offset.0 - info.first_offset.0 + 1 == sent.serials.len() as i64;
        Invariant::Producers
            .require(is_once && is_whole, || format!("the batch at {known:?} has got {info:?}"))?;

        self.note_batch(&sent.serials, info.first_offset);
        self.world.model().set_fate(sent.transaction, Fate::Acknowledged);
        Ok(true)
    }

    /// Sends a batch and markers with epochs that a partition's log shows to be old.
    pub(super) fn append_old_epoch(&mut self) -> Checked {
        let Some(chosen) = self.choose_partition() else { return Ok(()) };
        let Ok(partition) = chosen.topic.partition(chosen.place.partition) else { return Ok(()) };
        for (producer_id, last) in last_batches(partition.log()).unwrap_or_default() {
            if last.epoch == 0 || !self.is_unexpired(last.timestamp) {
                continue;
            }

            let batch =
                self.unwanted_batch(BatchBuilder::new(Offset(0)).producer(producer_id, last.epoch - 1, 0));
            self.require_rejected(&chosen, batch, INVALID_PRODUCER_EPOCH)?;

            // Only one of the marker's two epochs is old. A partition knows a coordinator epoch only from a marker.
            let (producer_epoch, coordinator_epoch, code) = match last.has_marker && self.random.once_in(2) {
                true => (i16::MAX, -1, COORDINATOR_FENCED),
                false => (last.epoch - 1, i32::MAX, INVALID_PRODUCER_EPOCH),
            };
            let end = EndTransactionMarker { committed: true, coordinator_epoch };
            let ended = EndedTransaction {
                marker: TransactionMarker { producer_id, producer_epoch, end },
                transaction_version: 1 + self.random.below(2) as i16,
                partitions: vec![partition.topic_partition().clone()],
            };
            let codes = block_on(self.store().broker().write_markers(&[ended]));
            self.require_code(&chosen, codes[0][0], code)?;
        }
        Ok(())
    }

    /// Sends batches and records that are each invalid in one way, and expects Kafka's error code for each.
    pub(super) fn append_invalid(&mut self) -> Checked {
        let Some(chosen) = self.choose_partition() else { return Ok(()) };
        let mut corrupt = self.unwanted_batch(&mut BatchBuilder::new(Offset(0)));
        *corrupt.last_mut().expect("a record") ^= 1;
        self.require_rejected(&chosen, corrupt, CORRUPT_MESSAGE)?;

        // No coordinator knows of this transaction, so it would never end.
        let unverified =
            self.unwanted_batch(BatchBuilder::new(Offset(0)).producer(ProducerId(8), 0, 0).transactional());
        self.require_rejected(&chosen, unverified, INVALID_TXN_STATE)?;

        // The other rules depend on the topic's settings and the clock.
        if self.may_be_interrupted() {
            return Ok(());
        }

        let config = chosen.topic.config();
        let timestamp = self.world.scheduler.now_ms();
        let keyless = NewRecord { timestamp, value: Some(b"unwanted"), ..NewRecord::default() };
        let future = NewRecord { timestamp: timestamp + TOO_FAR_AHEAD_MS, key: Some(b"unwanted"), ..keyless };
        for (property, value, record, code) in [
            ("cleanup.policy", "compact", keyless, INVALID_RECORD),
            ("message.timestamp.type", "CreateTime", future, INVALID_TIMESTAMP),
        ] {
            if config.properties().get(property).is_some_and(|found| found.contains(value)) {
                let appended = chosen.topic.append_record(chosen.place.partition, &record);
                self.require_code(&chosen, code_of(appended), code)?;
                let batch = BatchBuilder::new(Offset(0)).push(&record).and_then(|batch| batch.build());
                self.require_rejected(&chosen, batch.expect("a well-formed batch"), code)?;
            }
        }
        Ok(())
    }

    /// Completes a batch with a record that the model does not know, so no reader may ever see it.
    pub(super) fn unwanted_batch(&self, batch: &mut BatchBuilder) -> Vec<u8> {
        let timestamp = self.world.scheduler.now_ms();
        let record = NewRecord { timestamp, key: Some(b"unwanted"), value: Some(b"unwanted"), headers: &[] };
        batch.push(&record).and_then(|batch| batch.build()).expect("a valid batch")
    }

    fn require_rejected(&self, chosen: &Chosen, batch: Vec<u8>, code: i16) -> Checked {
        self.require_code(chosen, code_of(append(chosen, batch)), code)
    }

    /// A request that is interrupted may fail with another code, but must never succeed.
    fn require_code(&self, chosen: &Chosen, found: i16, expected: i16) -> Checked {
        if found == expected {
            self.world.count_success(self.operation);
            return Ok(());
        }
        Invariant::Producers.require(found != NO_ERROR && self.may_be_interrupted(), || {
            format!("{:?} has answered with error code {found}, not {expected}", chosen.place)
        })
    }
}

fn append(Chosen { topic, place }: &Chosen, mut batch: Vec<u8>) -> Result<AppendInfo, StoreError> {
    block_on(topic.partition(place.partition)?.append(&mut batch, None)?)
}

fn code_of<T>(result: Result<T, StoreError>) -> i16 {
    result.map_or_else(|error| error.error_code(), |_| NO_ERROR)
}
