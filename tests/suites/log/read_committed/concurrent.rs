//! `read_committed` readers that race with appends, high watermark updates and truncations. Producers with even ids
//! always commit and those with odd ids always abort, so each record shows whether it may be delivered.
//!
//! The [`Writer`] records every [`State`] that the log passes through. Readers must observe no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use redrive::log::{FetchLimits, Log, LogConfig, LogOffsets};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    Fixture, NOW, every_batch, lead, lead_marker, memory, on_disk, range, transactional,
};
use redrive_tests::harness::stop_flag::SetOnDrop;
use redrive_tests::logs::Rng;

use super::support::{By, COMMITTED, UNCOMMITTED, append, bounds, consumed, replicate};
use crate::support::from_producer;

/// The number of producers. Ids start at 1.
const PRODUCERS: i64 = 8;
/// Stands for a batch without a producer. It is even, because such records are always delivered.
const NO_PRODUCER: i64 = 0;
// Between these numbers of steps, the writer stops once readers have seen enough states.
const STEPS_MIN: usize = 3000;
const STEPS_MAX: usize = 100_000;
/// The number of distinct states that readers must observe.
const STATES_SEEN: usize = 100;

fn commits(producer: i64) -> bool {
    producer % 2 == 0
}

/// The offsets of the log at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    start: i64,
    stable: i64,
    high_watermark: i64,
    end: i64,
}

fn state(offsets: &LogOffsets) -> State {
    State {
        start: offsets.log_start_offset.0,
        stable: offsets.last_stable_offset.0,
        high_watermark: offsets.high_watermark.0,
        end: offsets.log_end_offset.0,
    }
}

#[derive(Clone, Copy)]
enum Step {
    Data,
    Marker,
    Replicate,
}

/// An observed state that the log never had, if any.
fn impossible(seen: &BTreeSet<State>, actual: &BTreeSet<State>) -> Option<State> {
    seen.difference(actual).next().copied()
}

/// The writer's model of the log.
#[derive(Debug, Default)]
struct Writer {
    /// First offsets of open transactions, by producer.
    open: BTreeMap<i64, i64>,
    /// The marker offset and first offset of each ended transaction.
    ended: Vec<(i64, i64)>,
    next_sequences: BTreeMap<i64, i32>,
    high_watermark: i64,
    end: i64,
    /// The offsets of the records that must be delivered.
    committed: Vec<i64>,
    states: BTreeSet<State>,
}

impl Writer {
    /// Records the current state. A transaction holds back the last stable offset until its marker is replicated.
    fn record_state(&mut self) {
        let undecided =
            self.ended.iter().filter(|(marker, _)| *marker >= self.high_watermark).map(|(_, first)| first);
        let stable = undecided.chain(self.open.values()).min().copied().unwrap_or(i64::MAX);
        self.states.insert(State {
            start: 0,
            stable: stable.min(self.high_watermark),
            high_watermark: self.high_watermark,
            end: self.end,
        });
    }

    fn data(&mut self, log: &Log, producer: i64, records: usize) {
        if producer == NO_PRODUCER {
            lead(log, &range(0, records as i64 - 1));
        } else {
            let next = self.next_sequences.entry(producer).or_default();
            lead(log, &transactional(from_producer(producer).sequence(*next).records(records).batch()));
            *next += records as i32;
            self.open.entry(producer).or_insert(self.end);
        }

        let offsets = self.end..self.end + records as i64;
        self.end = offsets.end;
        if commits(producer) {
            self.committed.extend(offsets);
        }
        self.record_state();
    }

    fn marker(&mut self, log: &Log, producer: i64) {
        let Some(first) = self.open.remove(&producer) else { return };
        lead_marker(log, producer, 0, commits(producer));
        self.ended.push((self.end, first));
        self.end += 1;
        self.record_state();
    }

    fn replicate(&mut self, log: &Log, to: i64) {
        log.update_high_watermark(Offset(to)).expect("an offset");
        self.high_watermark = to;
        self.record_state();
        self.ended.retain(|(marker, _)| *marker >= to);
    }

    fn step(&mut self, log: &Log, rng: &mut Rng) {
        let producer = rng.below(PRODUCERS as u64 + 1).cast_signed();
        match rng.pick(&[Step::Data, Step::Marker, Step::Replicate]) {
            Step::Data => self.data(log, producer, 1 + rng.below(3) as usize),
            Step::Marker => self.marker(log, producer),
            Step::Replicate => {
                let ahead = self.end - self.high_watermark;
                self.replicate(log, self.high_watermark + rng.below(ahead.unsigned_abs() + 1).cast_signed());
            }
        }
    }
}

/// A reader's observations.
#[derive(Debug, Default)]
struct Seen {
    states: BTreeSet<State>,
    records: Vec<i64>,
    fetches: usize,
}

/// Tails the log until the writer has finished and the log end is reached.
fn tail(log: &Log, seed: u64, is_done: &AtomicBool, states_seen: &AtomicUsize) -> Seen {
    let mut seen = Seen::default();
    let mut rng = Rng::new(seed);
    let mut at = 0;
    loop {
        // The flag is read first, so that an empty fetch after it means the final log end.
        let was_done = is_done.load(Ordering::Acquire);

        // Each round also fetches from a random earlier offset, at the other isolation level.
        let limits = FetchLimits { bytes_max: rng.below(3000) as u32, at_least_one: true };
        let uncommitted =
            log.fetch(Offset(rng.below(at as u64 + 1).cast_signed()), &limits, UNCOMMITTED).expect("a fetch");
        let limit = uncommitted.offsets.high_watermark.0;
        assert!(bounds(&uncommitted.bytes).iter().all(|(_, last)| *last < limit), "a batch above {limit}");

        let fetch = log.fetch(Offset(at), &limits, COMMITTED).expect("a fetch");
        let limit = fetch.offsets.last_stable_offset.0;
        assert!(bounds(&fetch.bytes).iter().all(|(_, last)| *last < limit), "a batch above {limit}");
        let mut records = fetch.records();
        while let Some(record) = records.next().expect("a record") {
            let producer = record.batch.producer_id().0;
            assert!(producer == -1 || commits(producer), "{} was aborted", record.offset);
            seen.records.push(record.offset.0);
        }
        at = records.next_offset().0;

        for offsets in [uncommitted.offsets, fetch.offsets, log.offsets()] {
            if seen.states.insert(state(&offsets)) {
                states_seen.fetch_add(1, Ordering::Relaxed);
            }
        }
        seen.fetches += 2;

        if fetch.bytes.is_empty() {
            if was_done {
                return seen;
            }
            thread::yield_now();
        }
    }
}

/// Runs one writer against three readers.
fn run(dir: &Fixture, seed: u64) -> (Writer, Vec<Seen>) {
    let log = dir.open(&LogConfig { segment_bytes: 5000, ..every_batch() });
    let is_done = AtomicBool::new(false);
    let states_seen = AtomicUsize::new(0);
    let mut writer = Writer::default();
    let mut rng = Rng::new(seed);
    writer.record_state();

    let seen = thread::scope(|scope| {
        let stop_readers = SetOnDrop(&is_done);
        let readers: Vec<_> = (0..3)
            .map(|reader| {
                let log = &log;
                let is_done = &is_done;
                let states_seen = &states_seen;
                scope.spawn(move || tail(log, reader, is_done, states_seen))
            })
            .collect();

        for step in 0..STEPS_MAX {
            writer.step(&log, &mut rng);
            if step > STEPS_MIN && states_seen.load(Ordering::Relaxed) > STATES_SEEN {
                break;
            }
        }

        // Ending every transaction lets the readers reach the log end.
        (1..=PRODUCERS).for_each(|producer| writer.marker(&log, producer));
        writer.replicate(&log, writer.end);
        drop(stop_readers);
        readers.into_iter().map(|reader| reader.join().expect("a reader that saw nothing wrong")).collect()
    });
    assert!(log.segments_count() > 10);
    (writer, seen)
}

#[test]
fn readers_see_consistent_offsets_and_each_committed_record_once() {
    for (seed, dir) in [memory().0, on_disk()].iter().enumerate() {
        let (writer, seen) = run(dir, seed as u64);
        for Seen { states, records, fetches } in &seen {
            assert_eq!(impossible(states, &writer.states), None, "inconsistent offsets");
            assert!(
                *records == writer.committed,
                "a reader that follows the log gets every committed record once"
            );
            assert!(*fetches > 100, "{fetches} fetches");
        }
        assert!(seen.iter().map(|seen| seen.states.len()).sum::<usize>() > STATES_SEEN);

        // The check detects offsets mixed from two states.
        let states: Vec<_> = writer.states.iter().collect();
        let mixed = states.windows(2).map(|pair| State { stable: pair[0].stable, ..*pair[1] });
        let mixed: Vec<_> =
            mixed.filter(|mixed| impossible(&[*mixed].into(), &writer.states).is_some()).collect();
        assert!(mixed.len() > 20, "{} mixtures are noticed", mixed.len());
    }
}

/// A marker is truncated and rewritten in a different segment from its records, which must never appear committed.
#[test]
fn aborted_records_stay_hidden_while_their_marker_is_truncated() {
    for (dir, rounds) in [(memory().0, 300), (on_disk(), 60)] {
        let log = dir.open(&every_batch());
        append(&log, "p1 0, n 1 | n 2 | A(p1)@3, n 4", By::Leader);
        replicate(&log);

        let is_done = AtomicBool::new(false);
        let reads = thread::scope(|scope| {
            let stop_readers = SetOnDrop(&is_done);
            let readers: Vec<_> = (0..2)
                .map(|_| {
                    scope.spawn(|| {
                        let mut reads = 0;
                        while !is_done.load(Ordering::Acquire) {
                            let fetch =
                                log.fetch(Offset(0), &FetchLimits::default(), COMMITTED).expect("a fetch");
                            let mut records = fetch.records();
                            while let Some(record) = records.next().expect("a record") {
                                assert_eq!(record.offset, Offset(1), "{:?}", fetch.offsets);
                            }
                            reads += 1;
                        }
                        reads
                    })
                })
                .collect();

            for _ in 0..rounds {
                // This deletes the marker's whole segment.
                assert!(log.truncate_to(Offset(2), NOW).expect("truncated"));
                append(&log, "n 2 | A(p1)@3, n 4", By::Follower);
                replicate(&log);
            }
            drop(stop_readers);
            readers.into_iter().map(|reader| reader.join().expect("nothing aborted")).sum::<usize>()
        });

        assert_eq!(consumed(&log, 0, COMMITTED), (vec![1, 2, 4], 5));
        assert!(reads > 100, "{reads} reads");
    }
}

/// The log start offset stays unchanged across these full truncations.
#[test]
fn a_full_truncation_never_exposes_an_open_transaction() {
    let log = memory().0.open(&every_batch());
    let is_done = AtomicBool::new(false);
    let reads = AtomicUsize::new(0);
    thread::scope(|scope| {
        let stop_readers = SetOnDrop(&is_done);
        for _ in 0..2 {
            scope.spawn(|| {
                while !is_done.load(Ordering::Acquire) {
                    let view = log.view();
                    let first = view.segments()[0].base_offset();
                    let fetch = view.fetch(first, &FetchLimits::default(), COMMITTED).expect("a fetch");
                    assert!(fetch.bytes.is_empty(), "{:?}", fetch.offsets);
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            });
        }

        for round in 0..3000 {
            lead(&log, &transactional(from_producer(1).batch()));
            replicate(&log);
            log.truncate_fully_and_start_at(Offset(10 * (round + 1)), Some(Offset(0)), NOW)
                .expect("restarted");
            log.remove_deleted(i64::MAX).expect("removed");
        }
        drop(stop_readers);
    });
    assert!(reads.into_inner() > 1000);
}
