//! The records and transactions that compaction retains. Logs and expected results are in
//! `fixtures/cases/cleaner.json`; cases that need other files or settings are in `segments`.

use std::ops::ControlFlow;

use crate::logs::{Writing, check, clean, compacted, range, records, room_for, stop_and_check};
use redrive::compaction::{Cleaner, CleanerConfig};
use redrive_tests::harness::log::{NOW, lead_at, memory, produced};

// ---- the map of keys ----

#[test]
fn c03_r234_a_map_that_is_half_full_has_every_key() {
    let log = memory().0.open(&compacted());
    let keys = 3000;
    let text = |key| format!("n {key}; ");
    let once: String = (0..keys).map(text).collect();
    Writing::default().append(&log, &format!("{once} | {once} |"));
    let config = CleanerConfig {
        dedupe_buffer_bytes: (128 * keys as usize).div_ceil(3),
        load_factor: 0.5,
        ..CleanerConfig::default()
    };
    let report = clean(&log, &config, keys, NOW).expect("a cleaning");
    assert_eq!((report.keys as i64, report.end_offset.0), (keys, 2 * keys));
    assert!(records(&log).into_iter().eq(keys..2 * keys));
}

#[test]
fn c03_r235_a_full_map_finds_no_other_key_and_takes_none() {
    check("c03_r235");
}

#[test]
fn c03_r236_a_cleaner_forgets_the_keys_of_the_last_log() {
    let mut cleaner = Cleaner::new(&room_for(10)).expect("a cleaner");
    for (text, from, left) in [("n a; n b; n a |", 0, &[1, 2][..]), ("n a; n b | n c |", 2, &[0, 1, 2])] {
        let log = memory().0.open(&compacted());
        Writing::default().append(&log, text);
        let cleaned = cleaner.clean(&log, range(&log, from), NOW, &|_| ControlFlow::Continue(()));
        cleaned.expect("a cleaning");
        assert_eq!(records(&log), left);
    }
}

#[test]
fn c03_r237_a_part_of_the_keys() {
    check("c03_r237");
}

// ---- records ----

#[test]
fn c03_r238_what_a_cleaning_tells() {
    check("c03_r238");
}

/// The fourth worked example.
#[test]
fn c03_r239_x4_a_map_of_one_key() {
    check("c03_r239");
}

#[test]
fn c03_r240_keys_that_came_again_later() {
    check("c03_r240");
}

#[test]
fn c03_r241_keys_that_were_deleted() {
    check("c03_r241");
}

#[test]
fn c03_r242_the_time_of_a_tombstone_does_not_count() {
    check("c03_r242");
}

#[test]
fn c03_r243_a_tombstone_goes_at_its_horizon() {
    check("c03_r243");
}

#[test]
fn c03_r244_records_without_a_key() {
    check("c03_r244");
}

#[test]
fn c03_r246_segments_that_are_not_replicated_stay_as_they_are() {
    check("c03_r246");
}

#[test]
fn c03_r247_the_last_sequences_of_producers() {
    check("c03_r247");
}

/// The third worked example.
#[test]
fn c03_r248_x3_duplicates_are_known_after_a_cleaning() {
    check("c03_r248");
    let place = memory().0;
    let log = place.open(&compacted());
    Writing::default().append(&log, "i1 1 2 3; i2 3 1 4; i3 1 4 |");
    clean(&log, &room_for(10), 0, NOW).expect("a cleaning");
    let log = stop_and_check(&place, log, "X3");
    for (producer, count, offsets) in [(1, 3, (0, 2)), (2, 3, (3, 5)), (3, 2, (6, 7))] {
        let again = lead_at(&log, &produced(0, count, producer, 0, 0), 0, NOW).expect("no fault");
        let again = again.expect("a batch");
        assert_eq!((again.first_offset.0, again.last_offset.0), offsets);
    }
    assert_eq!(log.log_end_offset().0, 8);
}

#[test]
fn c03_r249_the_log_does_not_end_below_the_high_watermark() {
    check("c03_r249");
}

#[test]
fn c03_r250_an_empty_segment() {
    check("c03_r250");
}

// ---- batches ----

#[test]
fn c03_r251_a_batch_that_loses_a_record() {
    check("c03_r251");
}

#[test]
fn c03_r252_a_batch_that_has_gaps() {
    check("c03_r252");
}

#[test]
fn c03_r253_a_batch_of_which_only_the_header_stays() {
    check("c03_r253");
}

#[test]
fn c03_r254_a_header_that_nobody_needs_any_more() {
    check("c03_r254");
}

#[test]
fn c03_r255_a_delete_horizon_does_not_change_times() {
    check("c03_r255");
}

#[test]
fn c03_r256_times_of_the_broker_stay() {
    check("c03_r256");
}

// ---- transactions ----

#[test]
fn c03_r267_an_aborted_transaction_replaces_nothing() {
    check("c03_r267");
}

/// The first worked example.
#[test]
fn c03_r268_x1_aborted_data_and_a_small_map() {
    check("c03_r268");
}

#[test]
fn c03_r269_transactions_over_two_segments() {
    check("c03_r269");
}

#[test]
fn c03_r270_markers_of_committed_data_that_is_left() {
    check("c03_r270");
}

#[test]
fn c03_r271_a_commit_marker_without_data_goes_at_its_horizon() {
    check("c03_r271");
}

#[test]
fn c03_r272_an_abort_marker_without_data_goes_at_its_horizon() {
    check("c03_r272");
}

#[test]
fn c03_r273_an_aborted_batch_that_is_the_newest_of_its_producer() {
    check("c03_r273");
}

#[test]
fn c03_r274_an_aborted_batch_after_which_its_producer_went_on() {
    check("c03_r274");
}

#[test]
fn c03_r275_a_committed_transaction_over_two_segments() {
    check("c03_r275");
}

#[test]
fn c03_r276_an_aborted_transaction_over_two_segments() {
    check("c03_r276");
}

#[test]
fn c03_r277_a_marker_is_all_that_is_known_of_a_producer() {
    check("c03_r277");
}

#[test]
fn c03_r278_transactions_that_all_begin_at_sequence_0() {
    check("c03_r278");
}

#[test]
fn c03_r279_a_key_like_that_of_a_marker() {
    check("c03_r279");
}

#[test]
fn c03_r281_sequences_after_an_aborted_transaction() {
    check("c03_r281");
}

/// The second worked example.
#[test]
fn c03_r282_x2_headers_of_the_last_batches() {
    check("c03_r282");
}
