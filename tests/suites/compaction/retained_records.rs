//! Records and producer state that survive a pass, where `retained_records_cases` cannot express the test.

use redrive::producer_state::Isolation;
use redrive::types::Offset;
use redrive_tests::harness::log::{NOW, batches_from, lead_at, memory, produced};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, TransactionValue, encode_key};
use redrive_tests::rows::{lists, number, numbers};

use crate::harness::notation::{
    Writing, append, batches, clean, committed, compacted, last_offsets, last_sequences, records, room_for,
    stop_and_check,
};
use crate::retained_records_cases::{check, check_files};

fn row(name: &str) -> serde_json::Value {
    redrive_tests::rows::row("cleaner.json", name)
}

#[test]
fn fc_05_unknown_tags_outlive_a_cleaning() {
    let place = memory().0;
    let log = place.open(&compacted());
    let value = |tags: &[(u32, &[u8])]| {
        let tags = tags.iter().map(|(tag, bytes)| (*tag, bytes.to_vec())).collect();
        TransactionValue { version: 1, producer_id: 1000, tags, ..TransactionValue::default() }.encode()
    };
    let [previous, next] = [900_i64, 1200].map(i64::to_be_bytes);
    let tagged = value(&[(0, &previous), (1, &next), (2, &2_i16.to_be_bytes()), (9, b"new")]);
    let record = |delta, id: &[u8], value| RecordSpec::new(delta, encode_key(0, id), Some(value));
    // The first record goes, so that the others are written again.
    for codec in [Codec::None, Codec::Zstd] {
        let base_offset = log.log_end_offset().0;
        let both = vec![record(0, b"old", value(&[])), record(1, b"new", tagged.clone())];
        append(&log, &BatchSpec { base_offset, codec, records: both, ..BatchSpec::default() });
        let newer = vec![record(0, b"old", value(&[]))];
        append(&log, &BatchSpec { base_offset: base_offset + 2, records: newer, ..BatchSpec::default() });
        log.roll(NOW).expect("a roll");
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        clean(&log, &room_for(10), base_offset, NOW).expect("a cleaning");
        assert_eq!(records(&log), [base_offset + 1, base_offset + 2]);
        assert_eq!(batches(&log)[0].records[0].2.as_ref(), Some(&tagged));
    }
}

#[test]
fn fc_07_a_record_without_a_key() {
    check("fc_07");
    let log = memory().0.open(&compacted());
    let records = [Some("a"), None, Some("b")].into_iter().enumerate().map(|(delta, key)| RecordSpec {
        offset_delta: delta as i32,
        key: key.map(|key| key.as_bytes().to_vec()),
        value: Some(vec![]),
        ..RecordSpec::default()
    });
    let batch = BatchSpec { base_timestamp: NOW, records: records.collect(), ..BatchSpec::default() };
    let refused = lead_at(&log, &batch, 0, NOW).expect_err("a record without a key");
    assert!(refused.to_string().contains("key"), "{refused}");
    assert_eq!((log.size(), log.log_end_offset()), (0, Offset(0)));
}

#[test]
fn fc_45_a_control_batch_without_its_record_is_cleaned() {
    let place = memory().0;
    let log = place.open(&compacted());
    let mut writing = Writing::default();
    writing.append(&log, "n a; n b; n c");
    let marker = BatchSpec::marker(3, 4, 0, true, 0);
    append(&log, &BatchSpec { records: vec![], last_offset_delta: Some(0), ..marker });
    writing.append(&log, "n d |");
    let log = stop_and_check(&place, log, "a control batch without its record");
    clean(&log, &room_for(10), 0, NOW).expect("a cleaning");
    assert_eq!((committed(&log), last_offsets(&log)), (vec![0, 1, 2, 4], vec![0, 1, 2, 4]));
    stop_and_check(&place, log, "a control batch without its record");
}

#[test]
fn fc_48_data_and_marker_are_cleaned_apart() {
    check("fc_48");
    check("fc_48_aborted");
}

#[test]
fn fc_49_the_transaction_index_of_a_segment_that_was_cleaned_in_part() {
    check("fc_49");
}

#[test]
fn fc_50_tombstones_and_markers_have_a_delay_of_their_own() {
    check("fc_50");
    check("fc_50_last_position");
}

#[test]
fn fc_66_a_copy_that_missed_a_marker() {
    let config = compacted();
    let first = memory().0.open(&config);
    Writing::default().append(&first, "p1 k; A1; n d |");
    // The producer is forgotten, so that nothing of it needs to stay.
    assert_eq!(first.remove_expired_producers(i64::MAX), 1);
    let copy = || {
        let place = memory().0;
        let log = place.open(&config);
        Writing::default().append(&log, "p1 k");
        for batch in batches_from(&first, 1) {
            log.append_as_follower(&batch, 0, NOW).expect("an append").expect("a batch");
        }
        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        stop_and_check(&place, log, "a copy")
    };
    for (after, left) in [(0, &[1, 2][..]), (0, &[1, 2]), (49_999, &[1, 2]), (50_000, &[2])] {
        clean(&first, &room_for(10), 0, NOW + after).expect("a cleaning");
        assert_eq!(records(&first), left);
        let second = copy();
        let open: Vec<_> = second.ongoing_transactions().iter().map(|open| open.first_offset.0).collect();
        if left[0] == 1 {
            assert_eq!((committed(&second), second.last_stable_offset().0, open), (vec![2], 3, vec![]));
        } else {
            assert_eq!((committed(&second), second.last_stable_offset().0, open), (vec![], 0, vec![0]));
        }
    }
}

#[test]
fn fc_51_the_last_position_of_a_producer() {
    check("fc_51");
    let (row, place) = (row("fc_51_one_sequence"), memory().0);
    let log = place.open(&compacted());
    Writing::default().append(&log, &format!("{} C6; n k |", "g6 k; ".repeat(100)));
    clean(&log, &room_for(10), 0, NOW).expect("a cleaning");
    let log = stop_and_check(&place, log, "one sequence");
    assert_eq!(
        (records(&log), last_offsets(&log), last_sequences(&log)),
        (numbers(&row["records"]), numbers(&row["batches"]), lists(&row["sequences"]))
    );
}

#[test]
fn fc_52_a_segment_of_headers() {
    check("fc_52");
}

#[test]
fn fc_67_the_end_of_what_was_cleaned() {
    let (row, place) = (row("fc_67"), memory().0);
    let log = place.open(&compacted());
    Writing::default().append(&log, row["log"].as_str().expect("a log"));
    assert_eq!(log.remove_expired_producers(i64::MAX), 1);
    for (after, left) in [0, 0, 50_000].into_iter().zip(lists(&row["records"])) {
        clean(&log, &room_for(100), 0, NOW + after).expect("a cleaning");
        assert_eq!(records(&log), left);
    }
    assert_eq!(last_offsets(&log), numbers(&row["batches"]));
    drop(log);
    let end = number(&row["end"]);
    let last = place.names().into_iter().filter(|name| name.starts_with(&format!("{end:020}")));
    last.for_each(|name| place.remove(name));
    let (log, _) = place.open_unclean(&compacted());
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    let mut reader = log.records(Offset(0), Isolation::ReadCommitted);
    while reader.next().expect("a record").is_some() {}
    assert_eq!((log.log_end_offset().0, reader.next_offset().0), (end, end));
}

#[test]
fn fc_57_a_clean_offset_in_a_gap() {
    check_files("fc_57");
}

#[test]
fn fc_58_what_is_not_replicated_or_decided_replaces_nothing() {
    check("fc_58");
    check("fc_58_open");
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
