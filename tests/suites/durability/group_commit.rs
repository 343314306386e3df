//! Group commit: many appends share one sync.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use redrive::Error;
use redrive::durability::{Durability, GroupCommit, Syncer};
use redrive::log::LogConfig;
use redrive::types::Offset;
use redrive_tests::harness::log::{bounds, memory, range};

use crate::support::TicketState::{Durable, Waiting};
use crate::support::{BY_COUNT, append, config, syncs, ticket_state};

#[test]
fn a_group_is_synced_at_its_append_byte_or_time_limit() {
    let (dir, storage) = memory();
    let log = dir.open(&config());

    // The append limit.
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(BY_COUNT), Some(syncer)).expect("set");
    let before = syncs(&storage, ".log");
    let first = [append(&log), append(&log)];
    assert_eq!(first.each_ref().map(ticket_state), [Waiting, Waiting], "no limit is reached yet");
    let third = append(&log);
    third.ticket.wait().expect("durable");
    assert_eq!(first.each_ref().map(ticket_state), [Durable; 2]);
    assert_eq!(syncs(&storage, ".log") - before, 1);
    assert_eq!(log.durable_offset(), Offset(3));

    // The byte limit.
    let bytes = range(0, 0).encode().len() as u64;
    let by_bytes = GroupCommit { appends: 100, bytes: 2 * bytes, ..BY_COUNT };
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(by_bytes), Some(syncer)).expect("set");
    let first = append(&log);
    assert_eq!(ticket_state(&first), Waiting);
    append(&log).ticket.wait().expect("durable");
    assert_eq!(ticket_state(&first), Durable);

    // The time limit.
    let by_time = GroupCommit { appends: 100, interval: Duration::from_millis(1), ..BY_COUNT };
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(by_time), Some(syncer)).expect("set");
    append(&log).ticket.wait().expect("durable after the interval");
}

#[test]
fn group_commit_without_a_syncer_is_refused() {
    let (dir, _) = memory();
    let log = dir.open(&config());
    let refused = log.set_durability(Durability::Group(GroupCommit::default()), None);
    assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    assert_eq!(log.durability(), Durability::PageCache);
}

#[test]
fn the_appends_that_wait_for_the_syncer_share_one_sync() {
    let (dir, storage) = memory();
    let log = dir.open(&LogConfig { segment_bytes: 1 << 20, ..config() });
    let syncer = Syncer::without_threads();
    log.set_durability(Durability::Group(GroupCommit::default()), Some(Arc::clone(&syncer))).expect("set");
    let before = syncs(&storage, ".log");

    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..250).for_each(|_| drop(append(&log))));
        }
    });
    assert_eq!(log.durable_offset(), Offset(0));

    syncer.sync_waiting();
    assert_eq!(log.durable_offset(), Offset(1000));
    assert_eq!(syncs(&storage, ".log") - before, 1);
}

#[test]
fn concurrent_appends_are_durable_when_their_tickets_complete() {
    let (dir, _) = memory();
    let log = dir.open(&LogConfig { segment_bytes: 1 << 20, ..config() });
    let syncer = Syncer::start(NonZero::new(2).expect("two")).expect("threads");
    log.set_durability(Durability::Group(GroupCommit::default()), Some(syncer)).expect("set");

    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..5 {
                    let tickets: Vec<_> = (0..50).map(|_| append(&log).ticket).collect();
                    for ticket in tickets {
                        ticket.wait().expect("durable");
                        assert!(log.durable_offset() >= ticket.offset());
                    }
                }
            });
        }
    });

    assert_eq!(log.durable_offset(), Offset(1000));
    assert_eq!(bounds(&log).len(), 1000);
}

#[test]
fn changing_the_syncer_or_the_limits_completes_waiting_tickets() {
    let (dir, _) = memory();
    let log = dir.open(&config());
    let idle = Syncer::without_threads();
    log.set_durability(Durability::Group(GroupCommit::default()), Some(idle)).expect("set");
    drop(append(&log));

    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(BY_COUNT), Some(Arc::clone(&syncer))).expect("set");
    let first = append(&log).ticket;

    let soon = GroupCommit { interval: Duration::from_millis(1), ..BY_COUNT };
    log.set_durability(Durability::Group(soon), Some(syncer)).expect("set");
    append(&log).ticket.wait().expect("durable");
    first.wait().expect("durable");
}
