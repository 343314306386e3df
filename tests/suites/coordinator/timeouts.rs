//! The periodic check that aborts timed-out transactions.

use std::thread;

use redrive::coordinator::{Clock, TransactionVersion};
use redrive::transaction_log::TransactionMetadata;
use redrive::transaction_log::TransactionState::{Empty, Ongoing, PrepareAbort, PrepareCommit};
use redrive::types::Offset;

use crate::harness::broker::{Broker, serving};
use crate::harness::topic::value;
use crate::harness::{COMMIT, DAY_MS, NOW, TRANSACTION_TIMEOUT_MS, V2};

const TIMEOUT_MS: i64 = TRANSACTION_TIMEOUT_MS as i64;

#[test]
fn a_transaction_is_aborted_only_after_its_timeout() {
    let broker = Broker::new(1);
    let id = broker.id(0);
    broker.begin(&id, &[1], TransactionVersion::V2);

    // At the first check, the transaction is exactly at its timeout.
    broker.maintain_after(TIMEOUT_MS);
    assert_eq!(broker.known(&id).pending_state(), None);

    broker.maintain_after(1);
    assert!(broker.known(&id).pending_state().is_some());
}

#[test]
fn a_clock_set_back_does_not_delay_the_timeout_check() {
    let broker = Broker::new(1);
    let id = broker.id(0);
    broker.maintain_after(DAY_MS);
    broker.clock.advance(-DAY_MS);

    broker.begin(&id, &[1], TransactionVersion::V2);
    broker.coordinator.run_maintenance();
    broker.maintain_after(TIMEOUT_MS + 1);
    assert!(broker.known(&id).pending_state().is_some());
    assert!(broker.logs[0].high_watermark() > Offset(0));
}

#[test]
fn a_clock_set_back_affects_neither_loading_nor_updates_nor_timeouts() {
    let at = |state, partitions: &[i32], start_timestamp_ms, last_update_timestamp_ms| TransactionMetadata {
        start_timestamp_ms,
        last_update_timestamp_ms,
        ..value(state, partitions)
    };
    let values = [
        ("a", at(Empty, &[], -1, 1000)),
        ("a", at(Ongoing, &[1], 950, 950)),
        ("a", at(PrepareCommit, &[1], 950, 900)),
    ];
    let broker = serving(&values, V2);
    assert_eq!(broker.known("a").last_update_timestamp_ms(), 900);

    let producer = broker.begin("b", &[1], V2);
    broker.clock.advance(-1000);
    assert!(broker.answer(broker.add("b", producer, &[2], V2)).is_ok());
    assert_eq!(broker.known("b").last_update_timestamp_ms(), NOW - 1000);

    broker.maintain_after(1000 + TIMEOUT_MS + 1);
    broker.poll();
    assert_eq!(broker.state("b"), Some(PrepareAbort));
}

#[test]
fn commits_racing_the_timeout_check_each_get_exactly_one_outcome() {
    const IDS: usize = 300;
    let broker = Broker::new(1);
    let ids: Vec<_> = broker.ids(0).take(IDS).collect();
    let producers: Vec<_> = ids.iter().map(|id| broker.begin(id, &[1], V2)).collect();
    broker.clock.advance(TIMEOUT_MS + 1);

    let shard = broker.shard(&ids[0]);
    let now_ms = broker.clock.now_ms();
    let aborted = thread::scope(|scope| {
        let sweep = scope.spawn(|| shard.abort_timed_out(now_ms));
        // Reverse order, so that the two threads cross.
        let ends = ids.iter().zip(&producers).rev();
        let answers: Vec<_> = ends.map(|(id, producer)| broker.end(id, *producer, COMMIT, V2)).collect();
        let aborted = sweep.join().expect("no panic");
        broker.poll();
        let answers = answers.into_iter().map(|answer| answer.recv().expect("an answer"));
        let committed = answers.filter(Result::is_ok).count();
        assert_eq!(committed + aborted, IDS);
        aborted
    });

    let decided = |id: &String| {
        let records = broker.records(id).into_iter().filter_map(|(_, state)| state);
        records.filter(|state| state.is_pending_completion()).collect::<Vec<_>>()
    };
    let decisions: Vec<_> = ids.iter().map(decided).collect();
    assert!(decisions.iter().all(|decisions| decisions.len() == 1));
    assert_eq!(decisions.iter().filter(|decisions| decisions[0] == PrepareAbort).count(), aborted);
    assert_eq!(shard.abort_timed_out(now_ms), 0);
}
