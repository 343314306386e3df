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
    scan(&at_offsets(9, 1), &config, 2, 0).expect("a gap after the log end");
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
