//! Appends: the size limit, and a follower's offset rules.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use redrive::batch::TimestampType;
use redrive::log::validate::AppendRejection;
use redrive::log::{AppendError, LogConfig, ReadUpTo};
use redrive::producer_state::ProducerRejection;
use redrive::types::Offset;
use redrive_tests::harness::log::{
    NOW, bases, batches_from, bounds, every_batch, follow, follow_at, lead, lead_at, memory, produced, range,
    request, segments_of, timed, transactional,
};
use redrive_tests::logs::{BatchSpec, CONTROL, DELETE_HORIZON, LOG_APPEND_TIME, TRANSACTIONAL};

use crate::support::{AT_LEAST_ONE, from_producer, new_logs};

#[test]
fn an_append_larger_than_a_segment_is_rejected() {
    for (_dir, log) in new_logs(&segments_of(1)) {
        let refused = lead_at(&log, &range(0, 9), 0, NOW).expect_err("too large");
        assert_eq!(refused.error_name(), Some("RECORD_LIST_TOO_LARGE"));

        let refused = follow_at(&log, &[range(0, 0), range(1, 1)], 0).expect_err("too large");
        assert_eq!(refused.error_name(), Some("RECORD_LIST_TOO_LARGE"));

        assert_eq!(log.log_end_offset(), Offset(0));
        assert_eq!(log.size(), 0);
        assert!(!log.is_poisoned());
    }
}

/// The refused offsets and the log end, if the append was refused for its offsets.
fn unexpected(refused: &AppendError) -> Option<(RangeInclusive<i64>, i64)> {
    match refused {
        AppendError::Rejected(AppendRejection::UnexpectedAppendOffset {
            first_offset,
            last_offset,
            log_end_offset,
        }) => Some((first_offset.0..=last_offset.0, log_end_offset.0)),
        _ => None,
    }
}

#[test]
fn a_follower_append_below_the_log_end_is_rejected() {
    for (_dir, log) in new_logs(&every_batch()) {
        follow(&log, &[range(0, 1)]);

        let refused = follow_at(&log, &[range(0, 0)], 0).expect_err("refused");
        assert_eq!(unexpected(&refused), Some((0..=0, 2)));
        assert_eq!(bounds(&log), [(0, 1)]);
    }
}

#[test]
fn a_follower_append_entirely_below_an_empty_log_is_rejected() {
    let start = 7;
    for (_dir, log) in new_logs(&every_batch()) {
        log.truncate_fully_and_start_at(Offset(start), None, NOW).expect("restarted");

        let refused = follow_at(&log, &[range(4, 6)], 0).expect_err("refused");
        assert_eq!(unexpected(&refused), Some((4..=6, start)));
        assert_eq!(log.log_start_offset(), Offset(start));
        assert_eq!(log.log_end_offset(), Offset(start));
    }
}

#[test]
fn a_follower_batch_that_spans_the_end_of_an_empty_log_restarts_the_log_at_it() {
    for (_dir, log) in new_logs(&every_batch()) {
        log.truncate_fully_and_start_at(Offset(7), None, NOW).expect("restarted");

        follow(&log, &[range(4, 8)]);
        assert_eq!(log.log_start_offset(), Offset(4));
        assert_eq!(log.log_end_offset(), Offset(9));
        assert_eq!(bases(&log), [4]);
        assert_eq!(bounds(&log), [(4, 8)]);
    }
}

#[test]
fn a_follower_stores_duplicate_batches() {
    for (_dir, log) in new_logs(&every_batch()) {
        follow(&log, &[from_producer(1).records(2).batch(), from_producer(1).records(2).at(2).batch()]);
        assert_eq!(log.log_end_offset(), Offset(4));
        assert_eq!(bounds(&log), [(0, 1), (2, 3)]);
    }
}

#[test]
fn a_follower_preserves_attribute_bits_through_truncation_and_recovery() {
    const ALL_DEFINED: i16 = LOG_APPEND_TIME | TRANSACTIONAL | CONTROL | DELETE_HORIZON;
    const RESERVED: i16 = 0x7f80;
    let attribute_sets =
        [LOG_APPEND_TIME, TRANSACTIONAL, CONTROL, DELETE_HORIZON, ALL_DEFINED, RESERVED | TRANSACTIONAL];

    for (dir, log) in new_logs(&every_batch()) {
        let mut batches = Vec::new();
        for (offset, attributes) in (0..).zip(attribute_sets) {
            // A control batch without a marker record ends no transaction.
            let is_control = attributes & CONTROL != 0;
            let batch = if is_control {
                range(offset, offset)
            } else {
                from_producer(100 + offset).at(offset).batch()
            };
            batches.push(BatchSpec { attributes, ..batch });
        }
        // Five records, but a last offset delta of 0.
        let inconsistent = BatchSpec { last_offset_delta: Some(0), ..timed(6, &[NOW; 5]) };
        batches.push(inconsistent);

        for batch in &batches {
            follow(&log, std::slice::from_ref(batch));
        }
        let expected: Vec<Vec<u8>> = batches.iter().map(BatchSpec::encode).collect();
        assert_eq!(batches_from(&log, 0), expected);

        // The borrowed bytes force the truncation to copy the segment.
        let borrowed = log.read(Offset(0), 1 << 20, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
        follow(&log, &[range(7, 7)]);
        assert!(log.truncate_to(Offset(7), NOW).expect("truncated"));
        assert_eq!(batches_from(&log, 0), expected);
        assert_eq!(&borrowed.bytes[..], &expected.concat()[..]);

        drop(log);
        assert_eq!(batches_from(&dir.open_unclean(&every_batch()).0, 0), expected);
    }
}

#[test]
fn a_follower_rejects_a_plain_batch_only_inside_a_transaction_of_its_producer() {
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Kind {
        Plain,
        Transactional,
        Marker,
    }
    let choices =
        [Kind::Plain, Kind::Transactional, Kind::Marker].map(|kind| [(1, kind), (2, kind)]).concat();

    // Every sequence of four batches from two producers. The first is appended alone, and the others together.
    for number in 0..choices.len().pow(4) {
        let sequence = [0, 1, 2, 3].map(|place| choices[number / choices.len().pow(place) % choices.len()]);
        let mut open = BTreeSet::new();
        let mut rejected_at = None;
        let mut batches = Vec::new();
        for (offset, (producer_id, kind)) in (0..).zip(sequence) {
            let data = produced(offset, 1, producer_id, 0, 0);
            batches.push(match kind {
                Kind::Plain => data,
                Kind::Transactional => transactional(data),
                Kind::Marker => BatchSpec::marker(offset, producer_id, 0, true, 0),
            });
            match kind {
                Kind::Plain if open.contains(&producer_id) => _ = rejected_at.get_or_insert(offset),
                Kind::Plain => {}
                Kind::Transactional => _ = open.insert(producer_id),
                Kind::Marker => _ = open.remove(&producer_id),
            }
        }

        let log = memory().0.open(&every_batch());
        follow(&log, &batches[..1]);
        match follow_at(&log, &batches[1..], 0) {
            Ok(_) => {
                assert_eq!(rejected_at, None, "{sequence:?}");
                let ongoing = log.ongoing_transactions().into_iter().map(|ongoing| ongoing.producer_id.0);
                assert_eq!(BTreeSet::from_iter(ongoing), open, "{sequence:?}");
            }
            Err(AppendError::Producer(ProducerRejection::NotTransactional { offset, .. })) => {
                assert_eq!((Some(offset.0), log.log_end_offset()), (rejected_at, Offset(1)), "{sequence:?}");
            }
            Err(other) => panic!("{sequence:?}: {other}"),
        }
    }
}

#[test]
fn a_buffer_can_be_appended_again_after_a_failed_append() {
    let config = LogConfig { message_timestamp_type: TimestampType::LogAppendTime, ..every_batch() };
    let log = memory().0.open(&config);
    lead(&log, &produced(0, 1, 7, 0, 0));

    // The second sequence number is missing, which shows only after the offset and the time were assigned.
    let original = produced(0, 1, 7, 0, 2).encode();
    let mut buffer = original.clone();
    let early = log.append_as_leader(&mut buffer, &request(0, NOW + 1));
    assert!(matches!(early, Err(AppendError::Producer(_))), "{early:?}");
    assert_eq!(buffer, original);

    lead(&log, &produced(0, 1, 7, 0, 1));
    let appended =
        log.append_as_leader(&mut buffer, &request(0, NOW + 1)).expect("a retry").expect("a batch");
    assert_eq!(appended.first_offset, Offset(2));
}
