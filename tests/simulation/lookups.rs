//! Compares the reads that go through an index or a cache with a scan of the whole log, while no client writes.

use std::collections::BTreeMap;
use std::iter;
use std::ops::{Bound, Range};
use std::time::Duration;

use redrive::batch::{BatchFrame, Limits};
use redrive::log::{Log, LogView};
use redrive::transaction_log::TransactionState::{CompleteAbort, CompleteCommit};
use redrive::transaction_log::Value;
use redrive::{Fetch, FetchLimits, Isolation, Offset, ReadUpTo, Store, StoreError, Topic};
use redrive_tests::logs::Rng;

use crate::model::TOPICS;
use crate::planted::Bug;
use crate::rules::{Checked, Invariant};
use crate::world::World;

const HEALTHY: &str = "a read without a fault";

/// The batches in `bytes`, up to the first that does not parse.
pub(crate) fn frames(mut bytes: &[u8]) -> impl Iterator<Item = BatchFrame<'_>> {
    iter::from_fn(move || {
        let (frame, rest) = BatchFrame::parse(bytes).ok()?;
        bytes = rest;
        Some(frame)
    })
}

/// The batches of all segments, also those below the log start offset.
pub(crate) fn stored_bytes(view: &LogView) -> Result<Vec<u8>, StoreError> {
    let mut bytes = Vec::new();
    for segment in view.segments() {
        bytes.extend_from_slice(&segment.bytes()?);
    }
    Ok(bytes)
}

/// Checks one partition of a store that has met no fault.
pub(crate) fn check_lookups(world: &World, store: &Store, random: &mut Rng) -> Checked {
    let partitions = store.broker().partitions();
    let partition = random.pick(&partitions);
    let name = partition.topic_partition();
    check_batches(partition.log(), random)?;

    let Some(topic) = store.get_topic(&name.topic).filter(|topic| TOPICS.contains(&topic.name())) else {
        return Ok(());
    };
    let scanned = Scan::of(&topic, name.partition);
    let checked = scanned.check_reads(world, &topic, name.partition, random);
    let checked = checked.and_then(|()| scanned.check_waits(store, &topic, name.partition, random));
    world.count_event("compared lookups", (!scanned.records.is_empty()).into());
    // The cleaner, retention or a marker may have changed the log.
    if checked.is_err() && Scan::of(&topic, name.partition) != scanned { Ok(()) } else { checked }
}

fn require_equal<T: PartialEq + std::fmt::Debug>(
    found: T,
    expected: T,
    call: impl FnOnce() -> String,
) -> Checked {
    Invariant::Lookups.require(found == expected, || format!("{} gives {found:?}, not {expected:?}", call()))
}

/// Checks the leader epochs, lookups by time and a fetch.
fn check_batches(log: &Log, random: &mut Rng) -> Checked {
    let name = log.topic_partition();
    let view = log.view();
    let offsets = view.offsets();
    let start = offsets.log_start_offset;
    let is_ordered =
        [start, offsets.last_stable_offset, offsets.high_watermark, offsets.log_end_offset].is_sorted();
    Invariant::Lookups.require(is_ordered, || format!("{name} has {offsets:?}"))?;

    let bytes = stored_bytes(&view).expect(HEALTHY);
    let batches = Vec::from_iter(frames(&bytes));
    check_leader_epochs(log, offsets.log_end_offset, &batches)?;
    check_timestamps(log, &view, &batches, random)?;
    check_fetch(log, &view, &batches, random)
}

/// The leader epoch cache has the epoch of each batch, and ends that epoch where a later one begins or the log ends.
fn check_leader_epochs(log: &Log, log_end: Offset, batches: &[BatchFrame<'_>]) -> Checked {
    let name = log.topic_partition();
    let epochs = log.leader_epochs();
    // Retention trims the epochs.
    let covered = log.log_start_offset()..log_end;

    for batch in batches.iter().filter(|batch| covered.contains(&batch.base_offset())) {
        let offset = batch.base_offset();
        let epoch = batch.partition_leader_epoch();
        require_equal(epochs.epoch_for_offset(offset), Some(epoch), || {
            format!("the leader epoch of {name} at {offset}")
        })?;

        let end = epochs.end_offset_for(epoch, log_end);
        let starts_later_epoch = |offset: Offset| {
            epochs.epoch_for_offset(offset) > Some(epoch)
                && epochs.epoch_for_offset(Offset(offset.0 - 1)) == Some(epoch)
        };
        let is_right = end.is_some_and(|end| {
            end.epoch == epoch && (end.end_offset == log_end || starts_later_epoch(end.end_offset))
        });
        Invariant::Lookups
            .require(is_right, || format!("epoch {epoch} of {name} ends at {end:?} in {epochs:?}"))?;
    }
    Ok(())
}

/// A lookup by time finds the first batch that reaches the time, and the log knows its largest timestamp.
fn check_timestamps(log: &Log, view: &LogView, batches: &[BatchFrame<'_>], random: &mut Rng) -> Checked {
    let name = log.topic_partition();
    let offsets = view.offsets();
    // An emptied batch keeps a timestamp that no record has.
    let has_all_records =
        offsets.log_start_offset == Offset(0) && batches.iter().all(|batch| batch.records_count() > 0);
    if !has_all_records {
        return Ok(());
    }

    let found = view.find_max_timestamp(&Limits::default()).expect(HEALTHY);
    // A segment knows the timestamp of a marker before the log's end moves past it.
    let is_appending = found.as_ref().is_some_and(|record| record.offset >= offsets.log_end_offset);
    if log.log_end_offset() != offsets.high_watermark || is_appending || batches.is_empty() {
        return Ok(());
    }

    let time = random.pick(batches).max_timestamp();
    let first = batches.iter().find(|batch| batch.max_timestamp() >= time).expect("the chosen batch");
    let at_time = view.find_by_timestamp(time, ReadUpTo::HighWatermark, &Limits::default()).expect(HEALTHY);
    let is_first = at_time.as_ref().is_some_and(|record| {
        record.timestamp >= time && (first.base_offset()..=first.last_offset()).contains(&record.offset)
    });
    Invariant::Lookups.require(is_first, || format!("time {time} of {name} leads to {at_time:?}"))?;

    let largest = batches.iter().map(BatchFrame::max_timestamp).max();
    require_equal(found.map(|record| record.timestamp), largest, || {
        format!("the largest timestamp of {name}")
    })
}

/// A fetch from a random offset returns the next batches that its isolation level allows.
fn check_fetch(log: &Log, view: &LogView, batches: &[BatchFrame<'_>], random: &mut Rng) -> Checked {
    let name = log.topic_partition();
    let offsets = view.offsets();
    let start = offsets.log_start_offset;
    let (isolation, limit) = *random.pick(&[
        (Isolation::ReadCommitted, offsets.last_stable_offset),
        (Isolation::ReadUncommitted, offsets.high_watermark),
    ]);
    let from = Offset(within(random, start.0..offsets.log_end_offset.0 + 1));
    let limits = FetchLimits { bytes_max: *random.pick(&[1, 300, 1 << 20]), at_least_one: true };

    let fetched = view.fetch(from, &limits, isolation).expect(HEALTHY);
    let found = Vec::from_iter(frames(&fetched.bytes).map(|batch| batch.base_offset()));

    let readable = batches.iter().filter(|batch| (from..limit).contains(&batch.last_offset()));
    // Only a single batch may exceed the size limit. A fetch may end early, with its segment, but not before one batch.
    let count = if fetched.bytes.len() > limits.bytes_max as usize { 1 } else { found.len().max(1) };
    let expected = readable.take(count).map(BatchFrame::base_offset).collect();
    let call = || format!("a fetch of {name} from {from} to {limit} with {limits:?}");
    require_equal(found, expected, call)?;
    check_fetched_records(view, &fetched, call)
}

/// The records of a fetch are those of a read from the log start, which looks up its aborted transactions differently.
fn check_fetched_records(view: &LogView, fetched: &Fetch, call: impl Fn() -> String) -> Checked {
    let mut records = fetched.records();
    let mut found = Vec::new();
    while let Some(record) = records.next().expect(HEALTHY) {
        found.push((record.offset, record.value.map(<[u8]>::to_vec)));
    }

    let mut all = view.clone().into_records(Offset(0), fetched.isolation);
    let mut expected = Vec::new();
    while let Some(record) = all.next().expect(HEALTHY) {
        if (fetched.fetch_offset..records.next_offset()).contains(&record.offset) {
            expected.push((record.offset, record.value.map(<[u8]>::to_vec)));
        }
    }
    require_equal(found, expected, || format!("the records of {}", call()))
}

fn within(random: &mut Rng, range: Range<i64>) -> i64 {
    range.start + random.below(range.end.abs_diff(range.start)) as i64
}

/// A read of all committed records, which the model checks.
#[derive(PartialEq)]
struct Scan {
    readable: Range<i64>,
    /// Offsets and timestamps.
    records: Vec<(i64, i64)>,
}

impl Scan {
    fn of(topic: &Topic, partition: i32) -> Self {
        let readable = topic.offsets(partition).expect(HEALTHY);
        let records =
            topic.read_committed(partition, ..).expect(HEALTHY).map(|record| record.expect(HEALTHY));
        Self { readable, records: records.map(|record| (record.offset(), record.timestamp())).collect() }
    }

    /// Markers and aborted records after the last committed one must end no wait.
    fn check_waits(&self, store: &Store, topic: &Topic, partition: i32, random: &mut Rng) -> Checked {
        let end = self.records.last().map_or(0, |(offset, _)| offset + 1);
        let choices = [end, (end - 1).max(0), within(random, 0..self.readable.end + 1)];
        let offsets = [*random.pick(&choices), *random.pick(&choices)];
        let call = |method| format!("{method} for {offsets:?} of {}-{partition}", topic.name());

        if random.once_in(2) {
            let is_woken = topic.wait(partition, offsets[0], Duration::ZERO).expect(HEALTHY);
            return require_equal(is_woken, offsets[0] < end, || call("wait"));
        }

        let positions = offsets.map(|offset| (topic, partition, offset));
        let ready = store.wait_any(&positions, Duration::ZERO).expect(HEALTHY);
        let expected = (0..offsets.len()).filter(|index| offsets[*index] < end).collect();
        require_equal(ready, expected, || call("wait_any"))
    }

    /// A read of a random range, which may reach beyond the end, returns exactly the scanned records in that range.
    fn check_reads(&self, world: &World, topic: &Topic, partition: i32, random: &mut Rng) -> Checked {
        let name = format!("{}-{partition}", topic.name());
        let from = within(random, 0..self.readable.end + 1);
        let to = within(random, from..self.readable.end + 3);
        let last = if world.has_bug(Bug::RangeIncludesItsEnd) { to } else { to - 1 };
        let bounds = (
            *random.pick(&[Bound::Included(from), Bound::Excluded(from - 1)]),
            *random.pick(&[Bound::Included(last), Bound::Excluded(to)]),
        );
        let call = |method| format!("{method} of {name} in {bounds:?}");

        let mut read = topic.read_committed(partition, bounds).expect(HEALTHY);
        let removed = Some(from..to.min(self.readable.start)).filter(|removed| !removed.is_empty());
        require_equal(read.removed(), removed, || call("removed"))?;

        for (offset, _) in self.records.iter().filter(|(offset, _)| (from..to).contains(offset)) {
            require_equal(read.next_offset(), *offset, || call("next_offset"))?;
            require_equal(read.next().map(|record| record.expect(HEALTHY).offset()), Some(*offset), || {
                call("next")
            })?;
        }
        require_equal(read.next().is_some(), false, || call("a record after the end"))?;
        require_equal(read.next_offset(), to.min(self.readable.end), || call("the last next_offset"))?;

        // The times are within a millisecond of a record's.
        for _ in 0..self.records.len().min(3) {
            let time = random.pick(&self.records).1 + within(random, -1..2);
            let first = self.records.iter().find(|(_, timestamp)| *timestamp >= time);
            let found = topic.offset_for_time(partition, time).expect(HEALTHY);
            require_equal(found, first.map(|(offset, _)| *offset), || format!("time {time} in {name}"))?;
        }
        Ok(())
    }
}

/// In the coordinator's logs, a producer's epoch never falls, and no final record is older than its prepare record.
pub(crate) fn check_state_records(store: &Store) -> Checked {
    let topic = store.get_topic("__transaction_state").expect("the coordinator's topic");
    for partition in 0..topic.partition_count() {
        let mut latest = BTreeMap::new();
        for record in topic.read_committed(partition, ..).expect(HEALTHY) {
            let record = record.expect(HEALTHY);
            let Some(value) = record.value() else { continue };
            let Ok(Value::Known(fields)) = Value::parse(value) else {
                panic!("{record:?} is no state record")
            };
            let next = fields.transaction().expect("a valid state").to_metadata();
            let Some(last) = latest.insert(record.key().map(<[u8]>::to_vec), next.clone()) else { continue };

            let has_fallen =
                next.producer_id == last.producer_id && next.producer_epoch < last.producer_epoch;
            let is_final = last.state.is_pending_completion()
                && matches!(next.state, CompleteCommit | CompleteAbort)
                && (next.producer_id, next.producer_epoch, next.start_timestamp_ms)
                    == (last.producer_id, last.producer_epoch, last.start_timestamp_ms);

            let is_older = is_final
                && next.last_update_timestamp_ms.min(record.timestamp()) < last.last_update_timestamp_ms;
            Invariant::Ids.require(!has_fallen && !is_older, || format!("{next:?} follows {last:?}"))?;
        }
    }
    Ok(())
}
