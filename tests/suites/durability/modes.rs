//! What each durability mode promises, who is told of it and when, and what a storage that loses things leaves.

use std::sync::Arc;
use std::time::Duration;

use redrive::log::{Appended, ReadUpTo};
use redrive::sync::{Durability, GroupCommit, Syncer};
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, bounds, memory, produced, request};

use crate::support::{MODES, append, config, done, syncs};

#[test]
fn in_the_page_cache_mode_an_append_is_done_at_once_and_nothing_is_synced() {
    let (place, storage) = memory();
    let log = place.open(&config());
    for end in 1..9 {
        let appended = append(&log);
        assert_eq!((done(&appended), appended.ticket.offset()), (Some(true), Offset(end)));
        appended.ticket.wait().expect("done");
    }
    assert_eq!((syncs(&storage, ".log"), log.durable_offset()), (0, Offset(0)));
    assert_eq!(bounds(&log).len(), 8);
    log.flush(Offset(5)).expect("flushed");
    assert_eq!((log.recovery_point(), log.durable_offset()), (Offset(5), Offset(5)));
}

#[test]
fn each_append_is_synced_before_it_returns() {
    let (place, storage) = memory();
    let log = place.open(&config());
    append(&log);
    log.set_durability(Durability::EachAppend, None).expect("set");
    assert_eq!((syncs(&storage, ".log"), log.durable_offset()), (1, Offset(1)), "what was there, too");
    for end in 2..5 {
        let appended = append(&log);
        assert_eq!((done(&appended), log.durable_offset()), (Some(true), Offset(end)));
    }
    // Indexes are left to a start after a crash.
    assert_eq!((syncs(&storage, ".log"), syncs(&storage, "index")), (4, 0));
    assert_eq!(log.recovery_point(), Offset(0));
}

#[test]
fn the_owner_flushes() {
    let (place, storage) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let appended: Vec<Appended> = (0..3).map(|_| append(&log)).collect();
    assert_eq!(syncs(&storage, ".log"), 0);
    assert_eq!(appended.iter().map(done).collect::<Vec<_>>(), [None; 3]);
    assert!(appended[0].ticket.wait_timeout(Duration::from_millis(1)).is_none());
    log.flush(Offset(2)).expect("flushed");
    assert_eq!(appended.iter().map(done).collect::<Vec<_>>(), [Some(true), Some(true), None]);
    assert_eq!((log.recovery_point(), log.durable_offset()), (Offset(2), Offset(2)));
    log.sync().expect("synced");
    assert_eq!((done(&appended[2]), log.recovery_point()), (Some(true), Offset(2)));
    appended[2].ticket.wait_timeout(Duration::from_secs(3600)).expect("done").expect("durable");
}

#[test]
fn readers_and_the_high_watermark_see_what_is_synced() {
    for mode in MODES {
        let (place, _) = memory();
        let log = place.open(&config());
        let syncer = Syncer::without_threads();
        log.set_durability(mode, Some(Arc::clone(&syncer))).expect("set");
        (0..2).for_each(|_| drop(append(&log)));
        let seen = if mode == Durability::EachAppend { 2 } else { 0 };
        assert_eq!(bounds(&log).len(), seen, "{mode:?}");
        assert_eq!(log.log_end_offset(), Offset(2));
        assert_eq!(log.update_high_watermark(Offset(2)).expect("an offset"), Offset(seen as i64));
        log.increment_high_watermark(Offset(2)).expect("an offset");
        assert_eq!(log.high_watermark(), Offset(seen as i64));
        let held = log.snapshot();
        log.sync().expect("synced");
        assert_eq!(bounds(&log).len(), 2);
        log.increment_high_watermark(Offset(2)).expect("an offset");
        assert_eq!(log.high_watermark(), Offset(2));
        let read = held.read(Offset(0), 1 << 20, ReadUpTo::LogEnd, true).expect("a read");
        assert_eq!(read.bytes.is_empty(), seen == 0, "what was held stays what it was");
    }
}

#[test]
fn a_duplicate_is_as_durable_as_what_it_repeats() {
    let (place, _) = memory();
    let log = place.open(&config());
    log.set_durability(Durability::OnFlush, None).expect("set");
    let send = || {
        let result = log.append_as_leader(&mut produced(0, 1, 7, 0, 0).encode(), &request(0, NOW));
        result.expect("an append").expect("a batch")
    };
    let (first, again) = (send(), send());
    assert!(again.is_duplicate && !first.is_duplicate);
    assert_eq!((done(&again), again.ticket.offset()), (None, first.ticket.offset()));
    log.sync().expect("synced");
    assert_eq!(done(&again), Some(true));
}

#[test]
fn rolled_segments_are_flushed_in_the_background() {
    for durability in [Durability::PageCache, Durability::Group(GroupCommit::default())] {
        let (place, _) = memory();
        let log = place.open(&config());
        let syncer = Syncer::without_threads();
        log.set_durability(durability, Some(Arc::clone(&syncer))).expect("set");
        (0..8).for_each(|_| drop(append(&log)));
        assert_eq!(log.recovery_point(), Offset(0));
        syncer.sync_waiting();
        let bases = log.segment_base_offsets();
        assert!(bases.len() > 1);
        assert_eq!(Some(&log.recovery_point()), bases.last(), "{durability:?}");
    }
}
