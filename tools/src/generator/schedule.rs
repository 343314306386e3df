//! Generates one partition of `__transaction_state`, by interleaving the transactions of its ids.
//!
//! A fixed number of transactions, the *window*, is open at once. In each step, a random open transaction writes its
//! next record. When a transaction ends, a random id that has transactions left begins the next, so the updates of an
//! id are spread over the log. Transactions that stay open begin last, as in a log that was copied from a running
//! broker. Expired ids get tombstones, and some superseded records are left out, as if compacted.

use std::ops::ControlFlow;

use redrive::internals::BatchFacts;
use redrive::producer_state::ProducerEntry;
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, ValueVersion};
use redrive::types::Offset;

use super::batch::{StateEncoder, set_key, write_tombstones};
use super::error::GenerateError;
use super::life::{Choices, IdLife, Moment, StepResult, Transaction};
use super::meter::Meter;
use super::plan::{Assignment, LogLayout, Plan, assign_names};
use super::random::{Random, scale};
use super::segments::LogWriter;
use super::spec::{Scenario, Spec, ValueVersions};
use super::summary::PartitionSummary;
use super::topics::{ADDS_MAX, TopicSets};
use super::workload::Workload;

/// One transaction in this many is the first after a restart of its client.
const RESTARTS: u64 = 64;
/// One transaction in this many adds partitions three times. The others do so twice.
const THIRD_ADDS: u64 = 4;
/// Records between progress reports and cancellation checks.
const REPORT_EVERY: u64 = 4096;
/// Largest batch of tombstones.
const TOMBSTONES_MAX: usize = 100;
/// The clock counts ticks of 2^-`TICK_BITS` ms, because many records fall in one millisecond.
const TICK_BITS: u32 = 20;

impl Workload for Plan {
    fn layout(&self) -> LogLayout {
        let Spec { seed, partitions, segment_bytes, threads, .. } = self.spec;
        LogLayout {
            topic: TRANSACTION_STATE_TOPIC,
            seed,
            partitions,
            segment_bytes,
            threads,
            bytes: self.bytes,
        }
    }

    /// Takes about 40 ns per id, and much longer for a hot partition, which skips most names.
    fn assignment(
        &self,
        check_cancelled: impl FnMut() -> ControlFlow<()>,
    ) -> Result<Assignment, GenerateError> {
        let name = |number, id: &mut _| self.names.write(number, id);
        assign_names(&self.layout(), self.spec.scenario, self.ids, name, check_cancelled)
    }

    fn write(
        &self,
        partition: u32,
        assignment: &Assignment,
        log: &mut LogWriter,
        leader_epoch: i32,
        meter: &Meter,
    ) -> Result<(PartitionSummary, Vec<ProducerEntry>), GenerateError> {
        let numbers = &assignment.partitions[partition as usize];
        let mut schedule = Schedule::new(self, partition, numbers, assignment.numbers_end, leader_epoch);
        let mut writer = CountedLog { log, summary: PartitionSummary::default() };
        writer.summary.partition = partition.cast_signed();
        schedule.run(&mut writer, meter)?;
        writer.summary.segments = writer.log.segments();
        Ok((writer.summary, Vec::new()))
    }
}

/// A partition's log, with the counts of what was appended to it.
struct CountedLog<'a> {
    log: &'a mut LogWriter,
    summary: PartitionSummary,
}

impl CountedLog<'_> {
    /// Appends a batch with `records` records, starting at `offset`.
    fn append(
        &mut self,
        batch: &[u8],
        offset: i64,
        records: u64,
        timestamp_ms: i64,
    ) -> Result<(), GenerateError> {
        let summary = &mut self.summary;
        let missing = (offset - summary.log_end_offset).unsigned_abs();
        if missing > 0 && summary.batches > 0 {
            summary.gaps += 1;
            summary.gap_offsets += missing;
        }

        let end_offset = offset + records.cast_signed();
        let base_offset = Offset(offset);
        let last_offset = Offset(end_offset - 1);
        let size = batch.len() as u32;
        self.log.append(batch, BatchFacts { size, base_offset, last_offset, max_timestamp: timestamp_ms })?;
        summary.bytes += batch.len() as u64;
        summary.batches += 1;
        summary.records += records;
        summary.log_end_offset = end_offset;
        Ok(())
    }
}

/// The state of one partition while it is generated.
struct Schedule<'a> {
    plan: &'a Plan,
    random: Random,
    encoder: StateEncoder,
    /// The producer id, epoch and progress of every id of the partition.
    lives: Vec<IdLife>,
    /// The indexes in `lives` of the ids that have transactions left, and none in flight.
    waiting: Vec<usize>,
    /// Whether the next id is taken from the end of `waiting`, instead of at random.
    is_in_order: bool,
    /// The ids whose last transaction stays open. They wait for the end of the log.
    held_back: Vec<usize>,
    /// Whether the ids in `held_back` have been moved to `waiting`, because no others were left.
    has_released_held_back: bool,
    /// The number of transactions that have begun.
    begun: u64,
    /// The total number of transactions.
    transactions: u64,
    /// Keys of ids that expired and whose tombstones are not written yet.
    expired: Vec<Vec<u8>>,
    /// How many expired ids make the next batch of tombstones.
    expired_batch: usize,
    /// Offset of the next record, written or compacted away.
    offset: i64,
    /// The time since the start of the log, and the time that each record adds.
    ticks: u64,
    ticks_per_record: u64,
    /// The producer id for the next id whose epoch is exhausted.
    next_producer_id: i64,
    /// Buffer for the current id.
    id: Vec<u8>,
}

impl<'a> Schedule<'a> {
    fn new(plan: &'a Plan, partition: u32, numbers: &[u32], numbers_end: u64, leader_epoch: i32) -> Self {
        let mut random = Random::new(plan.spec.seed, u64::from(partition));
        let mut numbers = numbers.to_vec();
        // Flink uses its ids in the order of their numbers. Other ids are used in random order. If each is used only
        // once, they are shuffled in advance, because drawing each in the main loop would cost two cache misses.
        let is_flink = plan.spec.scenario == Scenario::Flink;
        let is_shuffled = !is_flink && plan.transactions == 1;
        let is_in_order = is_flink || is_shuffled;
        if is_shuffled {
            for last in (1..numbers.len()).rev() {
                numbers.swap(last, random.below(last + 1));
            }
        }

        let lives: Vec<IdLife> =
            numbers.iter().map(|&number| IdLife::new(number, i64::from(number))).collect();
        let waiting = (0..lives.len()).rev().collect();
        let transactions = lives.len() as u64 * u64::from(plan.transactions);

        // Estimate the records: two or three Ongoing, a Prepare and a Complete for each transaction, and an Empty for
        // each restart and each id.
        let records =
            transactions * 4 + transactions / THIRD_ADDS + transactions / RESTARTS + lives.len() as u64;
        let span_ticks = (plan.spec.now_ms - plan.start_ms).unsigned_abs() << TICK_BITS;
        Self {
            plan,
            random,
            encoder: StateEncoder::new(leader_epoch),
            lives,
            waiting,
            is_in_order,
            held_back: Vec::new(),
            has_released_held_back: false,
            begun: 0,
            transactions,
            expired: Vec::new(),
            expired_batch: TOMBSTONES_MAX,
            offset: 0,
            ticks: 0,
            // Round down a little, so that the clock does not reach the end before the last records.
            ticks_per_record: span_ticks / (records + records / 64).max(1),
            // An id's first producer id is its number. Later producer ids start above all numbers, and are interleaved
            // between the partitions.
            next_producer_id: numbers_end.cast_signed() + i64::from(partition),
            id: Vec::new(),
        }
    }

    fn run(&mut self, writer: &mut CountedLog<'_>, meter: &Meter) -> Result<(), GenerateError> {
        // The partition gets its share of the window, in proportion to its ids.
        let ids = self.lives.len() as u128;
        let window = u128::from(self.plan.window) * ids / u128::from(self.plan.ids.max(1));
        let window = usize::try_from(window.clamp(1, ids.max(1))).expect("not more than there are ids");
        let mut open = Vec::with_capacity(window);
        while open.len() < window
            && let Some(transaction) = self.begin(Vec::new())
        {
            open.push(transaction);
        }

        let mut reported = PartitionSummary::default();
        let mut until_report = REPORT_EVERY;
        while !open.is_empty() {
            let random = self.random.next();
            let at = scale(random, open.len());
            let lag_ms = random & 3;
            let result = self.advance(&mut open[at], lag_ms, writer)?;
            if result != StepResult::Continues {
                self.replace(&mut open, at, result);
                if self.expired.len() >= self.expired_batch {
                    self.write_tombstones(writer)?;
                }
            }
            until_report -= 1;
            if until_report == 0 {
                until_report = REPORT_EVERY;
                meter.report(&mut reported, &writer.summary)?;
            }
        }

        self.write_tombstones(writer)?;
        meter.report(&mut reported, &writer.summary)
    }

    fn now_ms(&self) -> i64 {
        let elapsed = (self.ticks >> TICK_BITS).cast_signed();
        (self.plan.start_ms + elapsed).min(self.plan.spec.now_ms)
    }

    fn version(&self) -> ValueVersion {
        match self.plan.spec.value_versions {
            ValueVersions::V0 => ValueVersion::V0,
            ValueVersions::V1 => ValueVersion::V1,
            ValueVersions::Mixed if self.begun * 2 > self.transactions => ValueVersion::V1,
            ValueVersions::Mixed => ValueVersion::V0,
        }
    }

    /// Writes the next record of a transaction, or only skips its offset to imitate compaction. The record's update
    /// time is `lag_ms` before the timestamp of its batch.
    fn advance(
        &mut self,
        transaction: &mut Transaction,
        lag_ms: u64,
        writer: &mut CountedLog<'_>,
    ) -> Result<StepResult, GenerateError> {
        self.ticks += self.ticks_per_record;
        let timestamp_ms = self.now_ms();
        let moment = Moment {
            version: self.version(),
            timeout_ms: self.plan.timeout_ms,
            now_ms: timestamp_ms - lag_ms.cast_signed(),
            topics: &self.plan.topics,
        };

        let step = i64::from(self.plan.spec.partitions.get());
        let next_producer_id = &mut self.next_producer_id;
        let allocate = || {
            let allocated = *next_producer_id;
            *next_producer_id += step;
            allocated
        };
        let (image, result) = transaction.advance(&mut self.lives[transaction.life_index], &moment, allocate);

        let offset = self.offset;
        self.offset += 1;
        // Compaction never removes an id's newest record.
        let is_newest = matches!(result, StepResult::Ended(_));
        let gaps = self.plan.gaps;
        let is_compacted = !is_newest && !gaps.is_never() && gaps.happens(self.random.next());
        if is_compacted {
            return Ok(result);
        }

        let batch = self.encoder.encode(offset, timestamp_ms, &transaction.key, &image);
        if let StepResult::Ended(state) = result {
            writer.summary.count_state(state, batch.len() as u64);
        }
        let records = 1;
        writer.append(batch, offset, records, timestamp_ms)?;
        Ok(result)
    }

    /// Replaces the finished transaction `open[at]` with a new one, or removes it if no id is waiting.
    fn replace(&mut self, open: &mut Vec<Transaction>, at: usize, result: StepResult) {
        let finished = &mut open[at];
        let mut key = std::mem::take(&mut finished.key);
        match result {
            StepResult::Done => self.waiting.push(finished.life_index),
            StepResult::Expires => self.expired.push(std::mem::take(&mut key)),
            StepResult::Continues | StepResult::Ended(_) => {}
        }
        match self.begin(key) {
            Some(next) => *finished = next,
            None => {
                open.swap_remove(at);
            }
        }
    }

    /// Begins a transaction of an id that has one left. `key` is a buffer to reuse.
    fn begin(&mut self, mut key: Vec<u8>) -> Option<Transaction> {
        let index = self.pick()?;
        let plan = self.plan;
        let life = &self.lives[index];
        let version = self.version();
        self.begun += 1;
        self.id.clear();
        plan.names.write(life.number, &mut self.id);
        set_key(&mut key, &self.id);

        // Three choices share one random number, and each uses other bits of it.
        let random = self.random.next();
        let choices = Choices {
            restarts: random.is_multiple_of(RESTARTS),
            adds: if (random >> 8).is_multiple_of(THIRD_ADDS) { ADDS_MAX } else { ADDS_MAX - 1 },
            topic_set: TopicSets::choose(random),
            commits: !plan.aborts.happens(self.random.next()),
            is_newer_client: version == ValueVersion::V1 && plan.is_newer_client(life.number),
            end: self.has_one_transaction_left(index).then(|| plan.end_of(life.number)),
        };
        Some(Transaction::begin(key, index, life, choices))
    }

    fn has_one_transaction_left(&self, index: usize) -> bool {
        self.lives[index].completed + 1 == self.plan.transactions
    }

    /// Chooses the id for the next transaction, and returns its index in `lives`.
    fn pick(&mut self) -> Option<usize> {
        loop {
            if self.waiting.is_empty() {
                if self.held_back.is_empty() {
                    return None;
                }
                std::mem::swap(&mut self.waiting, &mut self.held_back);
                self.has_released_held_back = true;
            }

            let index = if self.is_in_order {
                self.waiting.pop()?
            } else {
                let at = self.random.below(self.waiting.len());
                self.waiting.swap_remove(at)
            };

            let stays_open =
                self.has_one_transaction_left(index) && self.plan.end_of(self.lives[index].number).is_open();
            if !stays_open || self.has_released_held_back {
                return Some(index);
            }
            self.held_back.push(index);
        }
    }

    /// Writes one batch with the tombstones of all expired ids.
    fn write_tombstones(&mut self, writer: &mut CountedLog<'_>) -> Result<(), GenerateError> {
        let count = self.expired.len() as u64;
        if count == 0 {
            return Ok(());
        }
        let timestamp_ms = self.now_ms();
        let mut batch = Vec::new();
        write_tombstones(&mut batch, self.offset, self.encoder.leader_epoch, timestamp_ms, &self.expired);
        writer.append(&batch, self.offset, count, timestamp_ms)?;
        writer.summary.tombstones += count;
        writer.summary.tombstoned_ids += count;
        self.offset += count.cast_signed();
        self.expired.clear();
        self.expired_batch = 1 + self.random.below(TOMBSTONES_MAX);
        Ok(())
    }
}
