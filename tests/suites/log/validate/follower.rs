//! Validation of a follower's appends. The test bytes come from the independent writer.

use redrive::log::LogConfig;
use redrive::log::validate::AppendRejection;
use redrive::types::Offset;
use redrive_tests::logs::BatchSpec;
use redrive_tests::vectors;
use redrive_tests::vectors::hex;

use super::support::*;

fn at_offsets(base_offset: i64, records: i64) -> Vec<u8> {
    BatchSpec { base_offset, ..batch(keyed_records(records)) }.encode()
}

#[test]
fn decreasing_or_overlapping_offsets_are_rejected() {
    let config = LogConfig::default();
    let offsets = [0, 1, 3, 2, 4];
    let bytes: Vec<u8> = offsets.iter().flat_map(|offset| at_offsets(*offset, 1)).collect();
    let expected = AppendRejection::OffsetsOutOfOrder {
        previous: Offset(3),
        base_offset: Offset(2),
        last_offset: Offset(2),
    };
    assert_eq!(scan(&bytes, &config, 0, 0), Err(expected.clone()));
    assert_eq!(expected.error_name(), None, "not a protocol error");

    // Ranges must not overlap either; gaps are allowed.
    assert!(scan(&[at_offsets(0, 3), at_offsets(2, 5)].concat(), &config, 0, 0).is_err());
    scan(&[at_offsets(0, 3), at_offsets(3, 5), at_offsets(20, 1)].concat(), &config, 0, 0).expect("accepted");
}

/// Asserts that a batch from `first` to `last` is rejected by a log that ends at `end`.
fn unexpected(end: i64, first: i64, last: i64) -> AppendRejection {
    let bytes = at_offsets(first, last - first + 1);
    let expected = AppendRejection::UnexpectedAppendOffset {
        first_offset: Offset(first),
        last_offset: Offset(last),
        log_end_offset: Offset(end),
    };
    let rejection = scan(&bytes, &LogConfig::default(), end, 0).expect_err("refused");
    assert_eq!(rejection, expected);
    rejection
}

#[test]
fn an_append_below_the_log_end_is_rejected() {
    assert_eq!(unexpected(2, 0, 0).restart_offset(Offset(0)), None, "the log is not empty");
    scan(&at_offsets(2, 1), &LogConfig::default(), 2, 0).expect("at the end");
    scan(&at_offsets(9, 1), &LogConfig::default(), 2, 0).expect("a gap");
}

#[test]
fn an_append_entirely_below_an_empty_log_offers_no_restart_offset() {
    let rejection = unexpected(7, 4, 6);
    assert_eq!(rejection.restart_offset(Offset(7)), None, "the end is outside the batch");
}

#[test]
fn a_batch_that_spans_the_end_of_an_empty_log_offers_a_restart_offset() {
    let restart = unexpected(7, 4, 8).restart_offset(Offset(7)).expect("an offset");
    assert_eq!(restart.0, 4);

    let bytes = at_offsets(4, 5);
    let Scanned { batches, .. } = scan(&bytes, &LogConfig::default(), restart.0, 0).expect("accepted");
    assert_eq!(batches[0].last_offset.0 + 1, 9);
}

#[test]
fn batches_of_a_newer_leader_epoch_are_skipped() {
    let encode = |(partition_leader_epoch, first, last)| {
        BatchSpec { base_offset: first, partition_leader_epoch, ..batch(keyed_records(last - first + 1)) }
            .encode()
    };
    let bytes = [(5, 0, 9), (6, 10, 12)].map(encode).concat();

    let epoch = 5;
    let Scanned { batches, skipped_newer_epoch, .. } =
        scan(&bytes, &LogConfig::default(), 0, epoch).expect("accepted");
    assert!(skipped_newer_epoch);
    assert_eq!(batches.last().expect("one").last_offset.0 + 1, 10);
    assert_eq!(batches.last().expect("one").leader_epoch, Some(epoch));

    let Scanned { valid_bytes, skipped_newer_epoch, .. } =
        scan(&bytes, &LogConfig::default(), 0, epoch + 1).expect("accepted");
    assert_eq!(valid_bytes, bytes.len());
    assert!(!skipped_newer_epoch);

    let mut damaged = bytes.clone();
    *damaged.last_mut().expect("bytes") ^= 1;
    scan(&damaged, &LogConfig::default(), 0, epoch).expect("skipped batches are not validated");
}

#[test]
fn a_legacy_message_is_accepted_without_an_epoch_and_rejected_by_a_leader() {
    let message = hex(text(&vectors::list("legacy_messages")[0]["hex"]));
    let Scanned { batches, .. } = scan(&message, &LogConfig::default(), 0, 0).expect("accepted");
    assert_eq!(batches.len(), 1);
    assert_eq!(batches[0].leader_epoch, None);

    let error = validate(&message, &LogConfig::default()).expect_err("refused").error_name();
    assert_eq!(error, Some("INVALID_RECORD"));
}
