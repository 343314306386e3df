//! The high watermark and its bounds.

use redrive::Error;
use redrive::log::ReadUpTo;
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, every_batch, fill, follow, memory, range};

use crate::support::{AT_LEAST_ONE, new_logs};

#[test]
fn the_high_watermark_stays_within_the_log_through_appends_and_truncations() {
    for (_dir, log) in new_logs(&every_batch()) {
        assert_eq!(log.high_watermark(), Offset(0));

        fill(&log, 3);
        log.increment_high_watermark(Offset(1)).expect("raised");
        assert_eq!(log.high_watermark(), Offset(1));
        log.update_high_watermark(Offset(5)).expect("an offset");
        assert_eq!(log.high_watermark(), Offset(3), "capped at the log end");

        follow(&log, &[range(3, 5)]);
        log.update_high_watermark(Offset(6)).expect("an offset");
        assert_eq!(log.high_watermark(), Offset(6));

        assert!(log.truncate_to(Offset(3), NOW).expect("truncated"));
        assert_eq!(log.high_watermark(), Offset(3));
        fill(&log, 3);
        assert_eq!(log.high_watermark(), Offset(3), "an append does not raise it");

        log.truncate_fully_and_start_at(Offset(4), None, NOW).expect("emptied");
        assert_eq!(log.high_watermark(), Offset(4));
    }
}

#[test]
fn a_high_watermark_update_is_capped_at_the_log_end() {
    let log = memory().0.open(&every_batch());
    fill(&log, 100);

    for (requested, changed_to) in [(99, Some(99)), (99, None), (100, Some(100)), (100, None), (101, None)] {
        let before = log.high_watermark();
        let now = log.update_high_watermark(Offset(requested)).expect("an offset");
        assert_eq!(Some(now.0).filter(|now| *now != before.0), changed_to, "{requested}");
    }
}

#[test]
fn incrementing_the_high_watermark_above_the_log_end_fails() {
    let log = memory().0.open(&every_batch());
    fill(&log, 5);

    let refused = log.increment_high_watermark(Offset(6));
    assert!(matches!(refused, Err(Error::OffsetOutOfRange { .. })), "{refused:?}");
    assert_eq!(log.high_watermark(), Offset(0));
}

#[test]
fn raising_the_log_start_above_the_high_watermark_fails() {
    let log = memory().0.open(&every_batch());
    fill(&log, 30);
    log.update_high_watermark(Offset(25)).expect("an offset");

    let refused = log.increment_log_start_offset(Offset(26));
    assert!(matches!(refused, Err(Error::OffsetOutOfRange { .. })), "{refused:?}");
    assert_eq!(log.log_start_offset(), Offset(0));
    assert!(!log.is_poisoned());
}

#[test]
fn a_record_in_a_new_segment_is_readable_once_the_high_watermark_passes_it() {
    for (_dir, log) in new_logs(&every_batch()) {
        fill(&log, 3);
        log.update_high_watermark(Offset(3)).expect("an offset");
        assert!(log.roll(NOW).expect("rolled"));
        assert!(!log.roll(NOW).expect("an empty segment is not rolled"));

        let read = || log.read(Offset(3), 1000, ReadUpTo::HighWatermark, AT_LEAST_ONE).expect("a read");
        assert_eq!(read().position, None);
        fill(&log, 1);
        assert_eq!(read().position, None);

        log.update_high_watermark(Offset(4)).expect("an offset");
        assert_eq!(read().position, Some((Offset(3), 0)));
    }
}
