//! The model: counters whose count determines their records, and the bounds that earlier calls set for a read.
//!
//! A read takes its lower bound before it starts, and its upper bound after it has returned. So it must show every
//! commit that had returned, and all that an earlier read of any thread had shown.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, fence};

use redrive::store::Record;

use crate::rules::{Checked, Invariant};

/// The name of each counter is also its transactional id and its reader.
pub(super) const NAMES: [&str; 8] =
    ["own-0", "own-1", "own-2", "contested", "remote", "plain-0", "plain-1", "plain-2"];
/// One client at a time commits to each of these.
pub(super) const OWNED: [usize; 3] = [0, 1, 2];
pub(super) const CONTESTED: usize = 3;
pub(super) const REMOTE: usize = 4;
/// These have one record for each count, outside any transaction. Two share a partition.
pub(super) const APPENDED: [usize; 3] = [5, 6, 7];

/// A client's open transaction would hide the commits of others, so it has a topic of its own.
pub(super) const TOPICS: [&str; 3] = ["events", "state", "remote"];
pub(super) const EVENTS: usize = 0;
/// The compacted topic, which has a table.
pub(super) const STATE: usize = 1;
pub(super) const REMOTE_EVENTS: usize = 2;

/// The keys of a counter in one partition.
const KEYS: usize = 12;
/// Every increment ends with this key.
pub(super) const LAST_KEY: u8 = 0;

/// The count that each key has as its value, or 0 without one.
pub(super) type Values = [u64; KEYS];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) topic: usize,
    pub(super) partition: i32,
}

/// A commit need not become visible in two of these at the same moment.
#[derive(Clone, Copy, Debug)]
pub(super) enum View {
    Records(Place),
    Table(i32),
    Position,
}

/// A record of a counter. The count of a tombstone is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) key: u8,
    pub(super) count: u64,
}

/// A maximum that threads share. It is ordered by fences, which ThreadSanitizer ignores, so it hides no data race.
#[derive(Debug, Default)]
pub(super) struct Highest(AtomicU64);

impl Highest {
    pub(super) fn get(&self) -> u64 {
        self.raise(0)
    }

    /// Returns the previous value.
    pub(super) fn raise(&self, count: u64) -> u64 {
        fence(SeqCst);
        let previous = self.0.fetch_max(count, Relaxed);
        fence(SeqCst);
        previous
    }
}

#[derive(Debug, Default)]
pub(super) struct Counter {
    pub(super) number: usize,
    /// Every increment writes to all of these.
    pub(super) places: Vec<Place>,
    /// Whether it also sets a position to the count.
    pub(super) has_position: bool,
    pub(super) requested: Highest,
    /// Of the commits that have ended or were abandoned, without an error that rules them out.
    pub(super) possible: Highest,
    pub(super) acknowledged: Highest,
    /// Of the commits that are durable, although they need not be visible yet.
    pub(super) durable: Highest,
    /// By view and partition.
    seen: [[Highest; 2]; TOPICS.len() + 2],
}

impl Counter {
    pub(super) fn new(number: usize, partitions: i32) -> Self {
        let place = |topic, partition: usize| Place { topic, partition: partition as i32 % partitions };
        let mut places = match number {
            REMOTE => vec![place(REMOTE_EVENTS, 0), place(REMOTE_EVENTS, 1)],
            _ if number == APPENDED[2] => vec![place(STATE, 0)],
            _ if APPENDED.contains(&number) => vec![place(EVENTS, 0)],
            0 => vec![place(STATE, 0), place(STATE, 1), place(EVENTS, 0)],
            _ => vec![place(STATE, 0), place(EVENTS, number)],
        };
        places.dedup();
        Self { number, places, has_position: matches!(number, 0 | CONTESTED), ..Self::default() }
    }

    pub(super) fn name(&self) -> &'static str {
        NAMES[self.number]
    }

    pub(super) fn key(&self, partition: i32, key: u8) -> [u8; 3] {
        [self.number as u8, partition as u8, key]
    }

    /// The records of one increment in each place: a key that stays for long, one that the next increment deletes, and
    /// [`LAST_KEY`].
    pub(super) fn changes(&self, count: u64) -> Vec<Change> {
        let last = Change { key: LAST_KEY, count };
        if APPENDED.contains(&self.number) {
            return vec![last];
        }
        vec![
            Change { key: 4 + (count % 8) as u8, count },
            Change { key: 1 + (count % 3) as u8, count },
            Change { key: 1 + ((count + 2) % 3) as u8, count: 0 },
            last,
        ]
    }

    /// The records of all increments up to `count`.
    pub(super) fn log(&self, count: u64) -> Vec<Change> {
        let mut log = Vec::new();
        for count in 1..=count {
            log.append(&mut self.changes(count));
        }
        log
    }

    fn seen(&self, view: View) -> &Highest {
        match view {
            View::Records(place) => &self.seen[place.topic][place.partition as usize],
            View::Table(partition) => &self.seen[TOPICS.len()][partition as usize],
            View::Position => &self.seen[TOPICS.len() + 1][0],
        }
    }

    /// The lowest count that a read may show if it starts now.
    pub(super) fn floor(&self, view: View) -> u64 {
        self.acknowledged.get().max(self.seen(view).get())
    }

    pub(super) fn acknowledge(&self, count: u64) {
        self.durable.raise(count);
        self.acknowledged.raise(count);
    }

    /// Checks the count that a read has returned, and makes it the floor of later reads.
    pub(super) fn observe(&self, view: View, floor: u64, count: u64) -> Checked {
        let shown = || format!("{view:?} shows {} at {count}", self.name());
        Invariant::Durability
            .require(count >= floor, || format!("{}, after {floor} was acknowledged or read", shown()))?;
        Invariant::Atomicity
            .require(count <= self.requested.get(), || format!("{}, before its commit", shown()))?;
        self.durable.raise(count);
        self.seen(view).raise(count);
        Ok(())
    }

    /// Returns the count that a table's records for this counter stand for.
    pub(super) fn count_in_table(&self, changes: &[Change]) -> Checked<u64> {
        let found = values(changes);
        let count = found[usize::from(LAST_KEY)];
        Invariant::Tables
            .require(found == values(&self.log(count)) && live_keys(&found) == changes.len(), || {
                format!("a table has no whole transaction of {}: {changes:?}", self.name())
            })?;
        Ok(count)
    }

    /// Returns the count that a partition's records for this counter stand for. As in Kafka, the last stable offset can be
    /// between two batches of a committed transaction, so with `may_be_split` the start of the next increment may follow.
    pub(super) fn count_in_log(&self, place: Place, changes: &[Change], may_be_split: bool) -> Checked<u64> {
        let ends = changes.iter().filter(|change| change.key == LAST_KEY);
        Invariant::Fencing.require(ends.is_sorted_by(|one, next| one.count < next.count), || {
            format!("{place:?} has an increment of {} from an outdated count: {changes:?}", self.name())
        })?;
        let found = values(changes);
        let count = found[usize::from(LAST_KEY)];
        let mut expected = self.log(count);
        let mut next = self.changes(count + 1).into_iter().filter(|_| may_be_split);
        while changes != expected && (place.topic != STATE || found != values(&expected)) {
            expected.push(next.next().ok_or_else(|| {
                Invariant::Atomicity
                    .violated(format!("{place:?} lacks records of {}: {changes:?}", self.name()))
            })?);
        }
        Ok(count)
    }
}

pub(super) fn values(changes: &[Change]) -> Values {
    let mut values = [0; KEYS];
    for change in changes {
        values[usize::from(change.key)] = change.count;
    }
    values
}

pub(super) fn live_keys(values: &Values) -> usize {
    values.iter().filter(|count| **count > 0).count()
}

pub(super) fn encode(count: u64, len: usize) -> Vec<u8> {
    count.to_be_bytes().repeat(len / 8)
}

pub(super) fn decode(value: Option<&[u8]>) -> u64 {
    let Some(value) = value else { return 0 };
    assert!(value[8..] == value[..value.len() - 8], "a value has changed");
    u64::from_be_bytes(*value.first_chunk().expect("a count"))
}

/// Returns the records of one partition, by counter.
pub(super) fn by_counter(records: &[Record], partition: i32) -> [Vec<Change>; NAMES.len()] {
    let mut changes = [const { Vec::new() }; NAMES.len()];
    for record in records {
        if let Some(&[counter, of_partition, key]) = record.key()
            && i32::from(of_partition) == partition
        {
            changes[usize::from(counter)].push(Change { key, count: decode(record.value()) });
        }
    }
    changes
}

#[test]
fn a_stale_early_partial_or_repeated_increment_violates_its_invariant() {
    fn violated<T>(result: Checked<T>) -> Option<Invariant> {
        result.err().map(|violation| violation.invariant)
    }
    let counter = Counter::new(0, 1);
    let read = |view, count| violated(counter.observe(view, counter.floor(view), count));
    counter.requested.raise(2);
    counter.acknowledge(1);
    assert_eq!(read(View::Position, 0), Some(Invariant::Durability));
    assert_eq!(read(View::Position, 3), Some(Invariant::Atomicity));
    assert_eq!(read(View::Position, 2), None);
    assert_eq!(read(View::Position, 1), Some(Invariant::Durability));
    assert_eq!(read(View::Table(0), 1), None);

    let place = Place { topic: EVENTS, partition: 0 };
    let log = counter.log(2);
    assert_eq!(counter.count_in_log(place, &log[..5], true), Ok(1));
    assert_eq!(violated(counter.count_in_log(place, &log[..5], false)), Some(Invariant::Atomicity));
    assert_eq!(violated(counter.count_in_log(place, &log[4..], true)), Some(Invariant::Atomicity));
    assert_eq!(violated(counter.count_in_log(place, &log[..4].repeat(2), true)), Some(Invariant::Fencing));
    assert_eq!(counter.count_in_table(&[log[0], log[1], log[3]]), Ok(1));
    assert_eq!(violated(counter.count_in_table(&[log[0], log[1], log[3], log[4]])), Some(Invariant::Tables));
}
