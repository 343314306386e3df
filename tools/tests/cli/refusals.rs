//! A refusal says what a broker would do with the partition, in every output format.

use std::path::Path;

use redrive::error::BrokerView;
use redrive_tests::logs::BatchSpec;

use crate::common::{
    COMPLETE_COMMIT, ONGOING, PREPARE_COMMIT, edit_file, mark_clean_shutdown, redrive, states, write_file,
    write_log,
};

/// Asserts that the log is refused, and that every format says what a broker would do.
fn assert_broker_action(root: &Path, view: BrokerView) {
    let dir = root.to_str().unwrap();
    let sentence = view.to_string();
    for format in ["json", "ndjson"] {
        let document = redrive(["replay", "--format", format, dir]).expect(1).json();
        let partition = if format == "json" { &document["partitions"][0] } else { &document };
        assert_eq!(partition["error"]["broker"], *sentence, "{partition}");
    }

    let document = redrive(["list", "--format", "json", dir]).expect(1).json();
    assert_eq!(document["refused"][0]["error"]["broker"], *sentence, "{document}");
    let text = redrive(["replay", dir]).expect(1);
    assert!(text.text().lines().any(|line| line.trim() == sentence), "{sentence:?} in {}", text.text());

    let list = redrive(["list", dir]).expect(1);
    assert!(list.stderr.trim_end().ends_with(&sentence), "{sentence:?} in {}", list.stderr);
}

fn three_batches() -> Vec<BatchSpec> {
    states(&[("a", ONGOING), ("b", PREPARE_COMMIT), ("c", COMPLETE_COMMIT)])
}

#[test]
fn a_broker_would_truncate_at_a_bad_crc_unless_the_shutdown_was_clean() {
    let root = tempfile::tempdir().unwrap();
    let mut batches = three_batches();
    batches[1].crc_flip = 1;
    let log = write_log(root.path(), 0, &batches);
    let bytes = batches[1..].iter().map(|batch| batch.encode().len() as u64).sum();
    assert_broker_action(root.path(), BrokerView::Cuts { bytes, later_segments: 0, later_bytes: 0 });
    write_file(log.with_extension("index"), "");
    mark_clean_shutdown(root.path());
    assert_broker_action(root.path(), BrokerView::Serves);
}

#[test]
fn a_broker_would_not_load_a_clean_log_with_an_invalid_length() {
    let root = tempfile::tempdir().unwrap();
    let log = write_log(root.path(), 0, &three_batches());
    write_file(log.with_extension("index"), "");
    mark_clean_shutdown(root.path());

    // The length field of the second batch becomes 3, which is less than a header.
    let at = three_batches()[0].encode().len();
    edit_file(&log, |bytes| bytes[at + 8..at + 12].copy_from_slice(&3_i32.to_be_bytes()));
    assert_broker_action(root.path(), BrokerView::RefusesToLoad);
}

#[test]
fn a_broker_would_split_a_segment_whose_offsets_overflow() {
    let root = tempfile::tempdir().unwrap();
    let mut batches = three_batches();
    batches[2].base_offset = i64::from(i32::MAX) + 1;
    write_log(root.path(), 0, &batches);
    assert_broker_action(root.path(), BrokerView::Splits);
}

#[test]
fn a_broker_would_not_detect_an_undecodable_value() {
    let root = tempfile::tempdir().unwrap();
    let mut batches = three_batches();
    batches[1].records[0].value = Some(vec![0, 0, 1]);
    write_log(root.path(), 0, &batches);
    assert_broker_action(root.path(), BrokerView::Overlooks);
}

#[test]
fn a_broker_would_empty_a_log_that_ends_below_its_start() {
    let root = tempfile::tempdir().unwrap();
    write_log(root.path(), 0, &three_batches());
    write_file(root.path().join("log-start-offset-checkpoint"), "0\n1\n__transaction_state 0 9\n");
    assert_broker_action(root.path(), BrokerView::DropsLog);
}
