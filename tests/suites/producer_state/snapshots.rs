//! Rebuilding producer state from snapshots at a restart or truncation. `log/producer_snapshots.rs` has the cases with files.

use redrive::internals::ProducerAppendOrigin::{Client, Coordinator};
use redrive::internals::{ReplayRange, gets_snapshot_on_rebuild};
use redrive::producer_state::{ProducerEntry, ProducerSnapshot, ProducerStateManager};
use redrive::types::{Offset, ProducerId};

use super::support::Ended::Aborted;
use super::support::{ABORT, Batch, DATA, Partition, TXN_DATA};

const ENTRY: ProducerEntry = ProducerEntry {
    producer_id: ProducerId(7),
    producer_epoch: 0,
    last_batch: None,
    last_timestamp: 1,
    coordinator_epoch: -1,
    current_txn_first_offset: None,
};

#[test]
fn truncation_without_snapshots_replays_the_log() {
    let mut partition = Partition::new();
    partition.accepts(Client, DATA);
    assert!(partition.take_snapshot());
    partition.accepts(Client, Batch { sequence: 1, ..DATA });
    assert!(partition.take_snapshot());

    partition.snapshots.clear();
    partition.truncate_to(1);
    assert_eq!(partition.state.len(), 1);
    assert_eq!(partition.loaded_snapshot, None);
    assert_eq!(partition.producer(1).sequences, Some((0, 0)));
}

#[test]
fn a_snapshot_restores_an_open_transaction() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.accepts(Client, Batch { sequence: 1, ..TXN_DATA });
    assert!(partition.take_snapshot());

    partition.restart_at_time(2000);
    assert_eq!(partition.loaded_snapshot, Some(2));
    assert_eq!(partition.state.first_undecided_offset(), Some(Offset(0)));
    let producer = partition.producer(1);
    assert_eq!(producer.sequences, Some((1, 1)));
    assert_eq!(producer.open, Some(0));
    assert_eq!(producer.batches, 1);
    partition.accepts(Client, Batch { sequence: 2, ..TXN_DATA });
}

#[test]
fn a_snapshot_after_an_abort_has_no_open_transaction() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.ends(Coordinator, ABORT, Aborted { first: 0, marker: 1, stable: 2 });
    assert!(partition.take_snapshot());

    partition.restart_at_time(2000);
    assert_eq!(partition.loaded_snapshot, Some(2));
    assert_eq!(partition.state.first_undecided_offset(), None);
    assert_eq!(partition.producer(1).open, None);
}

#[test]
fn a_snapshot_restores_a_producer_known_only_from_a_marker() {
    let mut partition = Partition::new();
    partition.accepts(Coordinator, Batch { time: 4242, ..ABORT });
    assert!(partition.take_snapshot());

    partition.restart_at_time(2000);
    assert_eq!(partition.loaded_snapshot, Some(1));
    let producer = partition.producer(1);
    assert_eq!(producer.time, 4242);
    assert_eq!(producer.batches, 0);
    assert_eq!(producer.sequences, None);
    assert_eq!(producer.epoch, 0);
}

#[test]
fn a_rebuild_takes_snapshots_at_the_last_two_segments() {
    let bases = [0, 10, 20, 30].map(Offset);
    let taken = bases.map(|base| gets_snapshot_on_rebuild(&bases, base));
    assert_eq!(taken, [false, false, true, true]);
    assert!(gets_snapshot_on_rebuild(&bases[..1], Offset(0)));
    assert!(!gets_snapshot_on_rebuild(&[], Offset(0)));
}

#[test]
fn a_reload_clears_the_state_and_replays_the_batches_after_the_snapshot() {
    let snapshot = ProducerSnapshot { entries: vec![ENTRY] };

    // The old state ends below, at and above the new log end.
    for old_end in [40, 50, 60] {
        let mut state = ProducerStateManager::new(1000);
        state.load_snapshot(&snapshot, Offset(old_end), 0);

        // The log is 10..50. Only a snapshot above its start and not above its end is usable, and the newest comes first.
        let reload = state.plan_reload(&[10, 30, 20, 60, 5].map(Offset), Offset(10), Offset(50));
        assert!(state.is_empty());
        assert_eq!(reload.candidates, [30, 20].map(Offset));
        assert_eq!(reload.outside, [10, 60, 5].map(Offset));

        let range = ReplayRange::new(&state, Offset(10), Offset(50));
        assert_eq!(range.from, Offset(10));
        assert_eq!(range.end, Offset(50));
        assert!(!range.is_empty());
        // The batch that contains the log start is replayed.
        let batches = [(5, 9), (8, 10), (10, 12), (49, 49), (50, 50)];
        let taken = batches.map(|(base, last)| range.contains(Offset(base), Offset(last)));
        assert_eq!(taken, [false, true, true, true, false]);

        // With a snapshot, only the batches that start at or after its offset are replayed.
        state.load_snapshot(&snapshot, Offset(30), 0);
        let range = ReplayRange::new(&state, Offset(10), Offset(50));
        assert_eq!(range.from, Offset(30));
        assert_eq!(range.end, Offset(50));
        assert!(!range.is_empty());
        let batches = [(20, 29), (28, 30), (30, 32), (49, 49), (50, 50)];
        let taken = batches.map(|(base, last)| range.contains(Offset(base), Offset(last)));
        assert_eq!(taken, [false, false, true, true, false]);
    }
}

/// Kafka skips this replay: it assumes that an empty state was also empty at lower offsets.
#[test]
fn truncation_replays_the_log_even_if_the_state_is_empty() {
    let mut state = ProducerStateManager::new(1000);
    state.set_map_end_offset(Offset(50));
    state.plan_reload(&[], Offset(0), Offset(40));
    let range = ReplayRange::new(&state, Offset(0), Offset(40));
    assert_eq!(range.from, Offset(0));
    assert!(!range.is_empty());

    // An empty log needs no replay.
    state.plan_reload(&[], Offset(40), Offset(40));
    assert!(ReplayRange::new(&state, Offset(40), Offset(40)).is_empty());
}

#[test]
fn the_last_of_duplicate_snapshot_entries_wins() {
    let entry = |last_timestamp, open: Option<i64>| ProducerEntry {
        last_timestamp,
        current_txn_first_offset: open.map(Offset),
        ..ENTRY
    };
    let snapshot = ProducerSnapshot { entries: vec![entry(1, Some(3)), entry(2, Some(5))] };

    let mut state = ProducerStateManager::new(1000);
    state.load_snapshot(&snapshot, Offset(9), 0);
    assert_eq!(state.len(), 1);
    assert_eq!(state.first_undecided_offset(), Some(Offset(5)));
    assert_eq!(state.entry(ProducerId(7)).map(|entry| entry.last_timestamp()), Some(2));
}
