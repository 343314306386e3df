//! The guarantees of each durability mode.

use std::time::Duration;

use redrive::durability::{Durability, GroupCommit};
use redrive::log::{Appended, ReadUpTo};
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, bounds, fill, memory, produced, request};

use crate::support::TicketState::{Durable, Waiting};
use crate::support::{MODES, append, config, syncs, ticket_state};

#[test]
fn page_cache_mode_completes_appends_at_once_without_a_sync() {
    let (dir, storage) = memory();
    let (_logs, log) = dir.open_manually(&config(), Durability::PageCache);

    for end in 1..9 {
        let appended = append(&log);
        assert_eq!(ticket_state(&appended), Durable);
        assert_eq!(appended.ticket.offset(), Offset(end));
        appended.ticket.wait().expect("done");
    }
    assert_eq!(syncs(&storage, ".log"), 0);
    assert_eq!(log.durable_offset(), Offset(0));
    assert_eq!(bounds(&log).len(), 8);

    log.flush(Offset(5)).expect("flushed");
    assert_eq!(log.recovery_point(), Offset(5));
    assert_eq!(log.durable_offset(), Offset(5));
}

#[test]
fn each_append_mode_syncs_before_the_append_returns() {
    let (dir, storage) = memory();
    let (_logs, log) = dir.open_manually(&config(), Durability::PageCache);
    append(&log);

    log.set_durability(Durability::EachAppend).expect("set");
    assert_eq!(syncs(&storage, ".log"), 1, "earlier appends are synced too");
    assert_eq!(log.durable_offset(), Offset(1), "earlier appends are synced too");

    for end in 2..5 {
        let appended = append(&log);
        assert_eq!(ticket_state(&appended), Durable);
        assert_eq!(log.durable_offset(), Offset(end));
    }

    // Indexes are not synced: recovery rebuilds them.
    assert_eq!(syncs(&storage, ".log"), 4);
    assert_eq!(syncs(&storage, "index"), 0);
    assert_eq!(log.recovery_point(), Offset(0));
}

#[test]
fn on_flush_mode_completes_tickets_up_to_the_flushed_offset() {
    let (dir, storage) = memory();
    let (_logs, log) = dir.open_in_logs(&config(), Durability::OnFlush);

    let appended: Vec<Appended> = (0..3).map(|_| append(&log)).collect();
    assert_eq!(syncs(&storage, ".log"), 0);
    assert_eq!(appended.iter().map(ticket_state).collect::<Vec<_>>(), [Waiting; 3]);
    assert!(appended[0].ticket.wait_timeout(Duration::from_millis(1)).is_none());

    log.flush(Offset(2)).expect("flushed");
    assert_eq!(appended.iter().map(ticket_state).collect::<Vec<_>>(), [Durable, Durable, Waiting]);
    assert_eq!(log.recovery_point(), Offset(2));
    assert_eq!(log.durable_offset(), Offset(2));

    log.sync().expect("synced");
    assert_eq!(ticket_state(&appended[2]), Durable);
    assert_eq!(log.recovery_point(), Offset(2));
    appended[2].ticket.wait_timeout(Duration::from_secs(3600)).expect("done").expect("durable");
}

#[test]
fn synced_modes_hide_unsynced_records_from_readers_and_the_high_watermark() {
    for mode in MODES {
        let (_logs, log) = memory().0.open_manually(&config(), mode);

        fill(&log, 2);
        let seen = if mode == Durability::EachAppend { 2 } else { 0 };
        assert_eq!(bounds(&log).len(), seen, "{mode:?}");
        assert_eq!(log.log_end_offset(), Offset(2));
        let view = log.view();

        // With group commit, the high watermark waits for the sync.
        let published = if mode == Durability::OnFlush { Offset(0) } else { Offset(2) };
        assert_eq!(log.update_high_watermark(Offset(2)).expect("an offset"), published);
        log.increment_high_watermark(Offset(2)).expect("an offset");
        assert_eq!((log.high_watermark(), log.durable_offset()), (published, published));

        log.sync().expect("synced");
        assert_eq!(bounds(&log).len(), 2);
        log.increment_high_watermark(Offset(2)).expect("an offset");
        assert_eq!(log.high_watermark(), Offset(2));
        let read = view.read(Offset(0), 1 << 20, ReadUpTo::LogEnd, true).expect("a read");
        assert_eq!(read.bytes.is_empty(), seen == 0, "an earlier view is unchanged");
    }
}

#[test]
fn a_duplicate_append_completes_when_the_original_is_durable() {
    let (_logs, log) = memory().0.open_manually(&config(), Durability::OnFlush);
    let send = || {
        let result = log.append_as_leader(&mut produced(0, 1, 7, 0, 0).encode(), &request(0, NOW));
        result.expect("an append").expect("a batch")
    };

    let first = send();
    let again = send();
    assert!(again.is_duplicate);
    assert!(!first.is_duplicate);
    assert_eq!(ticket_state(&again), Waiting);
    assert_eq!(again.ticket.offset(), first.ticket.offset());

    log.sync().expect("synced");
    assert_eq!(ticket_state(&again), Durable);
}

#[test]
fn rolled_segments_are_flushed_in_the_background() {
    for durability in [Durability::PageCache, Durability::Group(GroupCommit::default())] {
        let (logs, log) = memory().0.open_manually(&config(), durability);

        fill(&log, 8);
        assert_eq!(log.recovery_point(), Offset(0));

        logs.run_after(0);
        let bases = log.segment_base_offsets();
        assert!(bases.len() > 1);
        assert_eq!(Some(&log.recovery_point()), bases.last(), "{durability:?}");
    }
}
