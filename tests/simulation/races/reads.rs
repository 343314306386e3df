//! Reads, waits and backups, each checked against the calls that had returned before it.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use redrive::store::Record;
use redrive::{StoreError, TopicConfig, block_on};

use super::client::Client;
use super::counter::{
    Counter, LAST_KEY, NAMES, Place, ReadEnd, STATE, View, by_counter, decode, live_keys, values,
};
use super::handles::{KeptSnapshot, concurrently};
use super::race::Backup;
use super::session::Attempt;
use crate::preemption::{Window, overtake};
use crate::rules::{Checked, Invariant};
use crate::scheduler::{Rank, hold_back_as, lock};

/// A count for each counter.
type Counts = [u64; NAMES.len()];

/// The calls that wait for a record.
#[derive(Clone, Copy)]
enum WaitMethod {
    Blocking,
    Async,
    AnyOfSeveral,
}

/// A thread that waits for a partition's next record.
pub(super) struct Waiter {
    place: Place,
    offset: i64,
    thread: JoinHandle<Attempt>,
}

impl<'a> Client<'a> {
    pub(super) fn counters_in(&self, place: Place) -> impl Iterator<Item = &'a Counter> + use<'a> {
        self.race.counters.iter().filter(move |counter| counter.places.contains(&place))
    }

    fn floors(&self, view: View) -> Counts {
        self.race.counters.each_ref().map(|counter| counter.floor(view))
    }

    /// Reads a counter in any of the ways that show it.
    pub(super) fn read_count(&mut self, counter: &Counter) -> Attempt<u64> {
        let place = *self.random.pick(&counter.places);
        if counter.has_position && self.random.once_in(3) {
            self.position(counter)
        } else if place.topic == STATE && self.random.once_in(2) {
            self.get(counter, place.partition)
        } else {
            Ok(self.read(place)?[counter.number])
        }
    }

    pub(super) fn read(&self, place: Place) -> Attempt<Counts> {
        let view = View::Records(place);
        let floors = self.floors(view);
        let changes = by_counter(&self.session.records(place)?, place.partition);

        // With these settings, a commit can have several batches in one partition.
        let settings = &self.race.settings;
        let may_be_split = (settings.has_large_commits || settings.has_small_batches) && place.topic == STATE;
        let end = if may_be_split { ReadEnd::Anywhere } else { ReadEnd::AfterIncrement };

        let mut counts = Counts::default();
        for counter in self.counters_in(place) {
            let number = counter.number;
            counts[number] = counter.count_in_log(place, &changes[number], end)?;
            counter.observe(view, floors[number], counts[number])?;
        }
        Ok(counts)
    }

    pub(super) fn get(&self, counter: &Counter, partition: i32) -> Attempt<u64> {
        let table = self.session.table()?;
        let view = View::Table(partition);
        let floor = counter.floor(view);
        let count = decode(table.get(counter.key(partition, LAST_KEY))?.as_deref());
        counter.observe(view, floor, count)?;
        Ok(count)
    }

    /// A lookup skips the other partitions as long as their keys are where the partitioner puts them. This races a
    /// lookup with a partition's first key that is not. It needs its own topic, because the counters' keys ignore the
    /// partitioner from the start.
    pub(super) fn misplace_keys(&mut self) -> Attempt {
        const PARTITIONS: i32 = 3;
        let store = &self.session.store;
        let topic = store.create_topic("placed", TopicConfig::partitions(PARTITIONS))?;
        let table = topic.table()?;
        let mut keys = (0..u32::MAX).map(u32::to_be_bytes);
        for partition in 0..PARTITIONS {
            let placed = keys.find(|key| topic.partition_for(key) == partition).expect("a key");
            let misplaced = keys.find(|key| topic.partition_for(key) != partition).expect("a key");
            topic.append(partition, placed, "value")?;

            overtake(Window::Early, &mut self.random);
            let append = || {
                hold_back_as(Rank::Latecomer);
                topic.append(partition, misplaced, "value")
            };
            let (appended, read) = concurrently(append, || table.get(misplaced));
            appended?;
            read?;

            for key in [misplaced, placed] {
                Invariant::Tables.require(table.get(key)?.is_some(), || {
                    format!("the acknowledged {key:?} of partition {partition} is missing")
                })?;
            }
        }
        store.delete_topic(topic.name())?;
        Ok(())
    }

    pub(super) fn position(&self, counter: &Counter) -> Attempt<u64> {
        let floor = counter.floor(View::Position);
        let count = self.session.position(counter)?;
        counter.observe(View::Position, floor, count)?;
        Ok(count)
    }

    /// Takes a snapshot and leaves it unread, so that it has not mapped its segments yet.
    pub(super) fn keep_snapshot(&self, partition: i32) -> Attempt {
        let floors = self.floors(View::Table(partition));
        let snapshot = self.session.table()?.snapshot(partition)?;
        let kept =
            KeptSnapshot { snapshot, partition, process: self.session.process, counts: self.ranges(floors) };
        let _replaced = lock(&self.race.snapshot).replace(kept);
        Ok(())
    }

    pub(super) fn snapshot(&self, partition: i32) -> Attempt {
        let table = self.session.table()?;
        let floors = self.floors(View::Table(partition));
        let snapshot = table.snapshot(partition)?;
        let records: Vec<_> = snapshot.iter().collect::<Result<_, _>>()?;
        let len = snapshot.len()?;
        Invariant::Tables
            .require(len == records.len(), || format!("{} records have the length {len}", records.len()))?;
        Ok(self.check_table(partition, &floors, &records)?)
    }

    /// The counts from `floors` to those that a read could show now.
    fn ranges(&self, floors: Counts) -> Vec<RangeInclusive<u64>> {
        self.race
            .counters
            .iter()
            .zip(floors)
            .map(|(counter, floor)| floor..=counter.requested.get())
            .collect()
    }

    pub(super) fn scan(&self) -> Attempt {
        let table = self.session.table()?;
        let partitions = 0..self.race.settings.partitions;
        let floors = Vec::from_iter(partitions.clone().map(|partition| self.floors(View::Table(partition))));
        let len = table.len()?;
        let records: Vec<_> = table.iter()?.collect::<Result<_, _>>()?;

        // No increment lowers the number of keys. So `len` is between that at the floors and that of the later scan.
        let mut len_min = 0;
        for (partition, floors) in partitions.zip(&floors) {
            self.check_table(partition, floors, &records)?;
            for counter in self.counters_in(Place { topic: STATE, partition }) {
                len_min += live_keys(&values(&counter.log(floors[counter.number])));
            }
        }
        let allowed = len_min..=records.len();
        Ok(Invariant::Tables
            .require(allowed.contains(&len), || format!("the length {len} is outside {allowed:?}"))?)
    }

    fn check_table(&self, partition: i32, floors: &Counts, records: &[Record]) -> Checked {
        let changes = by_counter(records, partition);
        self.counters_in(Place { topic: STATE, partition }).try_for_each(|counter| {
            let count = counter.count_in_table(&changes[counter.number])?;
            counter.observe(View::Table(partition), floors[counter.number], count)
        })
    }

    /// Takes a backup, which is checked at the end of the race.
    pub(super) fn back_up(&mut self) -> Attempt {
        let directory = self.race.path(&format!("backup-{}", self.random.draw()));
        let floors = self.race.counters.each_ref().map(|counter| counter.durable.get());
        self.session.store.backup(&directory)?;
        lock(&self.race.backups).push(Backup { directory, counts: self.ranges(floors) });
        Ok(())
    }

    /// Starts a [`Waiter`], which may outlast the round.
    pub(super) fn start_wait(&mut self) -> Attempt {
        let place = self.choose_place();
        let partition = place.partition;
        let store = self.session.store.clone();
        let topic = self.session.topics[place.topic].clone();
        let offset = topic.offsets(partition)?.end;

        let method = *self.random.pick(&[WaitMethod::Blocking, WaitMethod::Async, WaitMethod::AnyOfSeveral]);
        let waited = topic.clone();
        let wait = move || {
            match method {
                WaitMethod::Blocking => _ = waited.wait(partition, offset, Duration::MAX)?,
                WaitMethod::Async => block_on(waited.wait_async(partition, offset))?,
                WaitMethod::AnyOfSeveral => {
                    // The other position is at the end of partition 0, and may become ready first.
                    let own = (&waited, partition, offset);
                    let other = || waited.offsets(0).map(|offsets| (&waited, 0, offsets.end));
                    while !store.wait_any(&[other()?, own], Duration::MAX)?.contains(&1) {}
                }
            }
            let record = waited.read_committed(partition, offset..)?.next().transpose()?;
            Ok(Invariant::Progress
                .require(record.is_some(), || format!("{place:?} has no record from {offset} on"))?)
        };
        let thread = thread::Builder::new().name(format!("waiter at {offset} of {place:?}")).spawn(wait);
        lock(&self.race.waiters).push(Waiter { place, offset, thread: thread.expect("a thread") });

        // A wait that is cancelled must not take the wake-up of the other with it.
        self.abandon(topic.wait_async(partition, offset)).transpose()?;
        Ok(())
    }

    /// Joins the waiters whose record has arrived, and all of a store that is closed. No write follows that could wake
    /// them, so a lost wake-up is a hang.
    pub(super) fn end_waits(&mut self) -> Checked {
        let is_ending = self.session.may_fail.load(Relaxed);
        if is_ending {
            // `Race::reopen` closes it again, and checks the result.
            let _ = self.session.store.close();
        }

        let waiters = std::mem::take(&mut *lock(&self.race.waiters));
        for waiter in waiters {
            self.attempt("a wait", |client| {
                if is_ending || client.has_record(&waiter)? {
                    return waiter.thread.join().expect("a wait without a panic");
                }
                lock(&client.race.waiters).push(waiter);
                Ok(())
            })?;
        }
        Ok(())
    }

    fn has_record(&self, Waiter { place, offset, .. }: &Waiter) -> Result<bool, StoreError> {
        let mut records = self.session.topics[place.topic].read_committed(place.partition, *offset..)?;
        Ok(records.next().transpose()?.is_some())
    }
}
