//! Group commit: many appends share one sync.

use std::time::Duration;

use redrive::Error;
use redrive::durability::{Durability, GroupCommit};
use redrive::log::LogConfig;
use redrive::types::Offset;
use redrive_tests::harness::log::{bounds, memory, range};

use crate::support::TicketState::{Durable, Waiting};
use crate::support::{BY_COUNT, append, config, syncs, ticket_state};

#[test]
fn a_group_is_synced_at_its_append_byte_or_time_limit() {
    let (dir, storage) = memory();

    // The append limit.
    let (_logs, log) = dir.open_in_logs(&config(), Durability::Group(BY_COUNT));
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
    log.set_durability(Durability::Group(by_bytes)).expect("set");
    let first = append(&log);
    assert_eq!(ticket_state(&first), Waiting);
    append(&log).ticket.wait().expect("durable");
    assert_eq!(ticket_state(&first), Durable);

    // The time limit.
    let by_time = GroupCommit { appends: 100, interval: Duration::from_millis(1), ..BY_COUNT };
    log.set_durability(Durability::Group(by_time)).expect("set");
    append(&log).ticket.wait().expect("durable after the interval");
}

#[test]
fn group_commit_is_refused_once_the_handle_is_closed() {
    let (logs, log) = memory().0.open_in_logs(&config(), Durability::PageCache);
    logs.close().expect("closed");
    let refused = log.set_durability(Durability::Group(GroupCommit::default()));
    assert!(matches!(refused, Err(Error::Config { .. })), "{refused:?}");
    assert_eq!(log.durability(), Durability::PageCache);
}

#[test]
fn the_appends_that_wait_together_share_one_sync() {
    let (dir, storage) = memory();
    let config = LogConfig { segment_bytes: 1 << 20, ..config() };
    let (logs, log) = dir.open_manually(&config, Durability::Group(GroupCommit::default()));
    let before = syncs(&storage, ".log");

    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..250).for_each(|_| drop(append(&log))));
        }
    });
    assert_eq!(log.durable_offset(), Offset(0));

    logs.run_after(0);
    assert_eq!(log.durable_offset(), Offset(1000));
    assert_eq!(syncs(&storage, ".log") - before, 1);
}

#[test]
fn concurrent_appends_are_durable_when_their_tickets_complete() {
    let (dir, _) = memory();
    let config = LogConfig { segment_bytes: 1 << 20, ..config() };
    let (_logs, log) = dir.open_in_logs(&config, Durability::Group(GroupCommit::default()));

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
fn changing_the_limits_completes_waiting_tickets() {
    let (_logs, log) = memory().0.open_in_logs(&config(), Durability::Group(BY_COUNT));
    let first = append(&log).ticket;

    let soon = GroupCommit { interval: Duration::from_millis(1), ..BY_COUNT };
    log.set_durability(Durability::Group(soon)).expect("set");
    append(&log).ticket.wait().expect("durable");
    first.wait().expect("durable");
}
