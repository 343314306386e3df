//! The model: counters whose count determines their records, and the bounds that earlier calls set for a read.
//!
//! An *increment* is one transaction or append that raises a [`Counter`] by one. Its records have the new count as their
//! value. So a reader can tell which count it sees, and whether it has all records up to that count.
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

// The numbers of counters, which are their indexes in `NAMES`.
/// One client at a time commits to each of these.
pub(super) const OWNED: [usize; 3] = [WIDEST, 1, 2];
/// The owned counter that writes to every partition of the table, and sets a position.
const WIDEST: usize = 0;
/// Several clients take this id at once, and fence each other.
pub(super) const CONTESTED: usize = 3;
/// A Kafka client commits to this one, through the broker.
pub(super) const REMOTE: usize = 4;
/// These have one record for each count, outside any transaction. Two share a partition.
pub(super) const APPENDED: [usize; 3] = [5, 6, 7];

/// A Kafka client's open transaction would hide the commits of others, so it has a topic of its own.
pub(super) const TOPICS: [&str; 3] = ["events", "state", "remote"];

// Indexes in `TOPICS`.
pub(super) const EVENTS: usize = 0;
/// The compacted topic, which has a table.
pub(super) const STATE: usize = 1;
pub(super) const REMOTE_EVENTS: usize = 2;

/// The keys of a counter in one partition.
const KEYS: usize = 1 + BRIEF_KEYS.len() + LASTING_KEYS.len();
/// Every increment ends with this key.
pub(super) const LAST_KEY: u8 = 0;
/// Increments write these keys in turn, and each deletes that of the increment before it.
const BRIEF_KEYS: [u8; 3] = [1, 2, 3];
/// Increments write these keys in turn too, and never delete them.
const LASTING_KEYS: [u8; 8] = [4, 5, 6, 7, 8, 9, 10, 11];

const PARTITIONS_MAX: usize = 2;
/// The size of an encoded count, and so of the shortest value.
pub(super) const COUNT_BYTES: usize = 8;

/// The count that each key has as its value, or 0 without one.
pub(super) type Values = [u64; KEYS];

/// A partition of one of the [`TOPICS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) topic: usize,
    pub(super) partition: i32,
}

/// A way to read a counter. A commit need not become visible in two of these at the same moment.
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

/// Where a read of a partition may end.
#[derive(Clone, Copy)]
pub(super) enum ReadEnd {
    AfterIncrement,
    /// As in Kafka, the last stable offset can be between two batches of a committed transaction.
    Anywhere,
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

/// Where a counter is stored, and what the clients know of its count.
#[derive(Debug, Default)]
pub(super) struct Counter {
    pub(super) number: usize,
    /// Every increment writes to all of these.
    pub(super) places: Vec<Place>,
    /// Whether it also sets a position to the count.
    pub(super) has_position: bool,
    /// The highest count whose commit has begun. No read may show more.
    pub(super) requested: Highest,
    /// The highest count whose commit has ended or was abandoned, and was not refused. No restart may show more.
    pub(super) possible: Highest,
    /// The highest count whose commit has succeeded. No later read may show less.
    pub(super) acknowledged: Highest,
    /// The highest count that is durable, although it need not be visible yet. No restart may show less.
    pub(super) durable: Highest,

    // The highest count that a read of each view has shown.
    seen_in_records: [[Highest; PARTITIONS_MAX]; TOPICS.len()],
    seen_in_table: [Highest; PARTITIONS_MAX],
    seen_in_position: Highest,
}

impl Counter {
    pub(super) fn new(number: usize, partitions: i32) -> Self {
        let place = |topic, partition: usize| Place { topic, partition: partition as i32 % partitions };
        let mut places = match number {
            REMOTE => vec![place(REMOTE_EVENTS, 0), place(REMOTE_EVENTS, 1)],
            _ if number == APPENDED[2] => vec![place(STATE, 0)],
            _ if APPENDED.contains(&number) => vec![place(EVENTS, 0)],
            WIDEST => vec![place(STATE, 0), place(STATE, 1), place(EVENTS, 0)],
            _ => vec![place(STATE, 0), place(EVENTS, number)],
        };
        places.dedup();
        Self { number, places, has_position: matches!(number, WIDEST | CONTESTED), ..Self::default() }
    }

    pub(super) fn name(&self) -> &'static str {
        NAMES[self.number]
    }

    pub(super) fn key(&self, partition: i32, key: u8) -> [u8; 3] {
        [self.number as u8, partition as u8, key]
    }

    /// The records of one increment in each place. The first increment has the count 1.
    pub(super) fn changes(&self, count: u64) -> Vec<Change> {
        let last = Change { key: LAST_KEY, count };
        if APPENDED.contains(&self.number) {
            return vec![last];
        }

        let in_turn = |keys: &[u8], count: u64| keys[count as usize % keys.len()];
        vec![
            Change { key: in_turn(&LASTING_KEYS, count), count },
            Change { key: in_turn(&BRIEF_KEYS, count), count },
            Change { key: in_turn(&BRIEF_KEYS, count - 1), count: 0 },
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
            View::Records(place) => &self.seen_in_records[place.topic][place.partition as usize],
            View::Table(partition) => &self.seen_in_table[partition as usize],
            View::Position => &self.seen_in_position,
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

    /// Returns the count that a partition's records for this counter stand for.
    pub(super) fn count_in_log(&self, place: Place, changes: &[Change], end: ReadEnd) -> Checked<u64> {
        let ends = changes.iter().filter(|change| change.key == LAST_KEY);
        Invariant::Fencing.require(ends.is_sorted_by(|one, next| one.count < next.count), || {
            format!("{place:?} has an increment of {} from an outdated count: {changes:?}", self.name())
        })?;

        let found = values(changes);
        let count = found[usize::from(LAST_KEY)];
        // Compaction removes records, so in its topic only the latest values must agree.
        let agrees_with = |log: &[Change]| changes == log || (place.topic == STATE && found == values(log));

        let mut expected = self.log(count);
        if agrees_with(&expected) {
            return Ok(count);
        }
        if let ReadEnd::Anywhere = end {
            for change in self.changes(count + 1) {
                expected.push(change);
                if agrees_with(&expected) {
                    return Ok(count);
                }
            }
        }
        Err(Invariant::Atomicity.violated(format!("{place:?} lacks records of {}: {changes:?}", self.name())))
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

/// A value of `len` bytes that repeats the count, so that [`decode`] notices a change in a long one.
pub(super) fn encode(count: u64, len: usize) -> Vec<u8> {
    count.to_be_bytes().repeat(len / COUNT_BYTES)
}

pub(super) fn decode(value: Option<&[u8]>) -> u64 {
    let Some(value) = value else { return 0 };
    assert!(value[COUNT_BYTES..] == value[..value.len() - COUNT_BYTES], "a value has changed");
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

fn violated<T>(result: Checked<T>) -> Option<Invariant> {
    result.err().map(|violation| violation.invariant)
}

#[test]
fn a_stale_or_early_read_violates_its_invariant() {
    let counter = Counter::new(WIDEST, 1);
    let read = |view, count| violated(counter.observe(view, counter.floor(view), count));
    counter.requested.raise(2);
    counter.acknowledge(1);

    assert_eq!(read(View::Position, 0), Some(Invariant::Durability));
    assert_eq!(read(View::Position, 3), Some(Invariant::Atomicity));

    // A read raises the floor of its own view only.
    assert_eq!(read(View::Position, 2), None);
    assert_eq!(read(View::Position, 1), Some(Invariant::Durability));
    assert_eq!(read(View::Table(0), 1), None);
}

#[test]
fn a_partial_or_repeated_increment_violates_its_invariant() {
    let counter = Counter::new(WIDEST, 1);
    let first = counter.changes(1);
    let second = counter.changes(2);
    let split = [&first[..], &second[..1]].concat();

    let place = Place { topic: EVENTS, partition: 0 };
    let read = |changes: &[Change], end| counter.count_in_log(place, changes, end);
    assert_eq!(read(&split, ReadEnd::Anywhere), Ok(1));
    assert_eq!(violated(read(&split, ReadEnd::AfterIncrement)), Some(Invariant::Atomicity));
    assert_eq!(violated(read(&second, ReadEnd::Anywhere)), Some(Invariant::Atomicity));
    assert_eq!(violated(read(&first.repeat(2), ReadEnd::Anywhere)), Some(Invariant::Fencing));

    let without_tombstones =
        |changes: &[Change]| Vec::from_iter(changes.iter().copied().filter(|change| change.count > 0));
    assert_eq!(counter.count_in_table(&without_tombstones(&first)), Ok(1));
    assert_eq!(violated(counter.count_in_table(&without_tombstones(&split))), Some(Invariant::Tables));
}
