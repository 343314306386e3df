//! Tickets, which report when an append is durable.

use std::future::Future;
use std::num::NonZero;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};

use redrive::log::Appended;
use redrive::sync::{Durability, GroupCommit, NotDurable, Syncer, WhyNotDurable};
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, memory};

use crate::support::{append, config, done, syncs};

struct Count(AtomicUsize);

impl Wake for Count {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn a_ticket_is_a_future() {
    let (place, _) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let (first, second) = (append(&log).ticket, append(&log).ticket);
    let count = Arc::new(Count(AtomicUsize::new(0)));
    let waker = Waker::from(Arc::clone(&count));
    let context = &mut Context::from_waker(&waker);
    let mut first = pin!(first);
    for _ in 0..100 {
        assert!(first.as_mut().poll(context).is_pending());
    }
    {
        // One that is dropped is not woken.
        let mut second = pin!(second);
        assert!(second.as_mut().poll(context).is_pending());
    }
    log.sync().expect("synced");
    assert_eq!(count.0.load(Ordering::SeqCst), 1, "once, however often it was polled");
    assert!(matches!(first.as_mut().poll(context), Poll::Ready(Ok(()))));
}

#[test]
fn callbacks_run_once_in_order_and_even_if_one_panics() {
    let (place, _) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let (tell, told) = mpsc::channel();
    for number in 0..4 {
        let tell = tell.clone();
        append(&log).ticket.on_done(move |result| {
            tell.send((number, result.is_ok())).expect("somebody listens");
            assert_ne!(number, 1, "this one panics");
        });
    }
    log.flush(Offset(3)).expect("flushed");
    assert_eq!(told.try_iter().collect::<Vec<_>>(), [(0, true), (1, true), (2, true)]);
    log.flush(Offset(4)).expect("flushed");
    assert_eq!(told.try_iter().collect::<Vec<_>>(), [(3, true)]);
    let at_once = append(&log).ticket;
    log.sync().expect("synced");
    let tell_at_once = tell.clone();
    at_once.on_done(move |result| tell_at_once.send((9, result.is_ok())).expect("somebody listens"));
    assert_eq!(told.try_iter().collect::<Vec<_>>(), [(9, true)]);
}

/// What a callback does: raise the high watermark, for a record may be seen once it is durable.
#[test]
fn a_callback_may_use_the_log() {
    let (place, _) = memory();
    let log = Arc::new(place.open(&config()));
    log.set_durability(Durability::OnFlush, None).expect("set");
    let raise = |appended: Appended| {
        let own = Arc::clone(&log);
        let end = appended.ticket.offset();
        appended.ticket.on_done(move |_| drop(own.update_high_watermark(end)));
    };
    raise(append(&log));
    log.sync().expect("synced");
    assert_eq!(log.high_watermark(), Offset(1));
    raise(append(&log));
    raise(append(&log));
    log.truncate_to(Offset(2), NOW).expect("cut");
    assert_eq!(log.high_watermark(), Offset(2));
    raise(append(&log));
    log.set_durability(Durability::PageCache, None).expect("set");
    log.set_durability(Durability::OnFlush, None).expect("set");
    raise(append(&log));
    log.close().expect("closed");
    assert_eq!(log.high_watermark(), Offset(4));
}

#[test]
fn a_truncation_ends_the_tickets_above_it() {
    let (place, _) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let appended: Vec<Appended> = (0..4).map(|_| append(&log)).collect();
    log.truncate_to(Offset(2), NOW).expect("truncated");
    assert_eq!(
        appended.iter().map(done).collect::<Vec<_>>(),
        [Some(true), Some(true), Some(false), Some(false)]
    );
    let Some(Err(NotDurable { offset: Offset(4), reason, .. })) = appended[3].ticket.status() else {
        panic!("{:?}", appended[3].ticket.status());
    };
    assert!(matches!(reason, WhyNotDurable::Truncated(Offset(2))), "{reason}");
    assert_eq!(log.durable_offset(), Offset(2));
    // Others have these offsets now.
    let again = append(&log);
    assert_eq!(done(&again), None);
    assert_eq!(done(&appended[2]), Some(false));
    log.sync().expect("synced");
    assert_eq!((done(&again), done(&appended[2])), (Some(true), Some(false)));
    let last = append(&log);
    log.truncate_fully_and_start_at(Offset(50), None, NOW).expect("truncated");
    assert_eq!((done(&last), log.durable_offset()), (Some(false), Offset(50)));
}

#[test]
fn tickets_of_a_log_that_goes_away_end() {
    let (place, storage) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let last = append(&log);
    drop(log);
    let Some(Err(NotDurable { reason: WhyNotDurable::Closed, .. })) = last.ticket.status() else {
        panic!("{:?}", last.ticket.status());
    };
    let (log, _) = place.open_unclean(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let last = append(&log);
    log.close().expect("closed");
    assert_eq!((done(&last), log.durable_offset()), (Some(true), Offset(2)));
    // What waits for a syncer is still done.
    let log = place.open(&config());
    let syncer = Syncer::start(NonZero::<usize>::MIN).expect("a thread");
    log.set_durability(Durability::Group(GroupCommit::default()), Some(syncer)).expect("set");
    let before = syncs(&storage, ".log");
    let last = append(&log);
    drop(log);
    last.ticket.wait().expect("durable");
    assert!(syncs(&storage, ".log") > before);
}
