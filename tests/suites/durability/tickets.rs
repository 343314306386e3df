//! Tickets, which report when an append is durable.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};

use redrive::durability::{Durability, GroupCommit, NotDurable, WhyNotDurable};
use redrive::log::Appended;
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, memory};

use crate::support::TicketState::{Durable, Failed, Waiting};
use crate::support::{append, config, syncs, ticket_state};

struct WakeCount(AtomicUsize);

impl Wake for WakeCount {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn a_polled_ticket_wakes_its_task_once_unless_it_was_dropped() {
    let (_logs, log) = memory().0.open_in_logs(&config(), Durability::OnFlush);
    let first = append(&log).ticket;
    let second = append(&log).ticket;
    let count = Arc::new(WakeCount(AtomicUsize::new(0)));
    let waker = Waker::from(Arc::clone(&count));
    let context = &mut Context::from_waker(&waker);

    let mut first = pin!(first);
    for _ in 0..100 {
        assert!(first.as_mut().poll(context).is_pending());
    }
    {
        // A dropped ticket is not woken.
        let mut second = pin!(second);
        assert!(second.as_mut().poll(context).is_pending());
    }

    log.sync().expect("synced");
    assert_eq!(count.0.load(Ordering::SeqCst), 1, "once, however often it was polled");
    assert!(matches!(first.as_mut().poll(context), Poll::Ready(Ok(()))));
}

#[test]
fn callbacks_run_once_and_in_order_even_if_one_panics() {
    let (_logs, log) = memory().0.open_in_logs(&config(), Durability::OnFlush);
    let (sender, results) = mpsc::channel();
    for number in 0..4 {
        let sender = sender.clone();
        append(&log).ticket.on_done(move |result| {
            sender.send((number, result.is_ok())).expect("a receiver");
            assert_ne!(number, 1, "this one panics");
        });
    }

    log.flush(Offset(3)).expect("flushed");
    assert_eq!(results.try_iter().collect::<Vec<_>>(), [(0, true), (1, true), (2, true)]);
    log.flush(Offset(4)).expect("flushed");
    assert_eq!(results.try_iter().collect::<Vec<_>>(), [(3, true)]);

    // The callback of a ticket that is already complete runs at once.
    let at_once = append(&log).ticket;
    log.sync().expect("synced");
    let late_sender = sender.clone();
    at_once.on_done(move |result| late_sender.send((9, result.is_ok())).expect("a receiver"));
    assert_eq!(results.try_iter().collect::<Vec<_>>(), [(9, true)]);
}

#[test]
fn a_callback_may_raise_the_high_watermark_without_deadlock() {
    let (_logs, log) = memory().0.open_in_logs(&config(), Durability::OnFlush);
    let raise = |appended: Appended| {
        let own = Arc::clone(&log);
        let end = appended.ticket.offset();
        appended.ticket.on_done(move |_| drop(own.update_high_watermark(end)));
    };

    // Callbacks run in a sync, a truncation, a change of mode and a close. None may hold the log's lock.
    raise(append(&log));
    log.sync().expect("synced");
    assert_eq!(log.high_watermark(), Offset(1));

    raise(append(&log));
    raise(append(&log));
    log.truncate_to(Offset(2), NOW).expect("truncated");
    assert_eq!(log.high_watermark(), Offset(2));

    raise(append(&log));
    log.set_durability(Durability::PageCache).expect("set");
    log.set_durability(Durability::OnFlush).expect("set");

    raise(append(&log));
    log.close().expect("closed");
    assert_eq!(log.high_watermark(), Offset(4));
}

#[test]
fn truncation_fails_the_tickets_above_it() {
    let (_logs, log) = memory().0.open_in_logs(&config(), Durability::OnFlush);
    let appended: Vec<Appended> = (0..4).map(|_| append(&log)).collect();

    log.truncate_to(Offset(2), NOW).expect("truncated");
    assert_eq!(appended.iter().map(ticket_state).collect::<Vec<_>>(), [Durable, Durable, Failed, Failed]);
    let Some(Err(NotDurable { offset: Offset(4), reason, .. })) = appended[3].ticket.status() else {
        panic!("{:?}", appended[3].ticket.status());
    };
    assert!(matches!(reason, WhyNotDurable::Truncated(Offset(2))), "{reason}");
    assert_eq!(log.durable_offset(), Offset(2));

    // New appends reuse these offsets.
    let again = append(&log);
    assert_eq!(ticket_state(&again), Waiting);
    assert_eq!(ticket_state(&appended[2]), Failed);
    log.sync().expect("synced");
    assert_eq!(ticket_state(&again), Durable);
    assert_eq!(ticket_state(&appended[2]), Failed);

    let last = append(&log);
    log.truncate_fully_and_start_at(Offset(50), None, NOW).expect("truncated");
    assert_eq!(ticket_state(&last), Failed);
    assert_eq!(log.durable_offset(), Offset(50));
}

#[test]
fn dropping_or_closing_a_log_resolves_its_tickets() {
    let (dir, storage) = memory();
    let log = dir.open(&config());
    log.set_durability(Durability::OnFlush).expect("set");
    let last = append(&log);
    drop(log);
    let Some(Err(NotDurable { reason: WhyNotDurable::Closed, .. })) = last.ticket.status() else {
        panic!("{:?}", last.ticket.status());
    };

    let (log, _) = dir.open_unclean(&config());
    log.set_durability(Durability::OnFlush).expect("set");
    let last = append(&log);
    log.close().expect("closed");
    assert_eq!(ticket_state(&last), Durable);
    assert_eq!(log.durable_offset(), Offset(2));

    // A ticket that waits for group commit still completes.
    let (_logs, log) = dir.open_in_logs(&config(), Durability::Group(GroupCommit::default()));
    let before = syncs(&storage, ".log");
    let last = append(&log);
    drop(log);
    last.ticket.wait().expect("durable");
    assert!(syncs(&storage, ".log") > before);
}
