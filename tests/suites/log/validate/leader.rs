//! Validation of a leader's appends. The test bytes come from the independent writer.

use std::io::Write;

use redrive::batch::{BatchFrame, Compression, Limits, TimestampType};
use redrive::internals::{LeaderAppend, LogValidator};
use redrive::log::LogConfig;
use redrive::log::config::CompressionType;
use redrive::log::validate::{
    AppendOrigin, AppendRejection, InvalidBatch, RECORDS_LISTED_MAX, RecordRejection,
};
use redrive::types::Offset;
use redrive_tests::harness::log::NOW;
use redrive_tests::logs::{BatchSpec, Codec, LOG_APPEND_TIME, RecordSpec, Rng, TRANSACTIONAL};

use super::support::*;
use crate::support::{ATTRIBUTES_FIELD, COMMIT, MAGIC_AT, NO_TIMESTAMP};

fn offsets(batch: &[u8]) -> Vec<i64> {
    read(batch).iter().map(|record| record.offset).collect()
}

#[test]
fn more_than_one_batch_is_rejected() {
    let bytes = batch(keyed_records(1)).encode().repeat(2);
    refused(validate(&bytes, &LogConfig::default()), "INVALID_RECORD");

    let config = LogConfig::default();
    let result = validate_as(&bytes, &append(&config, AppendOrigin::Coordinator));
    assert_eq!(result, Err(InvalidBatch::SeveralBatches.into()), "for every origin");
}

#[test]
fn a_batch_without_records_is_rejected() {
    for codec in Codec::ALL {
        for payload in [None, Some(Vec::new())] {
            let bytes = BatchSpec { codec, payload, ..batch(vec![]) }.encode();
            refused(validate(&bytes, &LogConfig::default()), "INVALID_RECORD");
        }
    }
}

#[test]
fn the_offset_range_and_the_record_count_of_a_header_must_match_its_records() {
    for codec in Codec::ALL {
        let with_header = |last_offset_delta, count| {
            let spec = BatchSpec {
                codec,
                last_offset_delta: Some(last_offset_delta),
                records_count: Some(count),
                ..batch(keyed_records(3))
            };
            validate(&spec.encode(), &LogConfig::default())
        };
        accepted(with_header(2, 3));

        // The range differs from the count.
        for last_offset_delta in [0, 15, -3] {
            refused(with_header(last_offset_delta, 3), "INVALID_RECORD");
        }

        // They agree, but differ from the records.
        for count in [6, 2] {
            let rejection = refused(with_header(count - 1, count), "INVALID_RECORD");
            assert!(matches!(rejection, AppendRejection::Batch(InvalidBatch::Record(_))), "{rejection}");
        }
    }
}

#[test]
fn compressed_records_that_share_one_offset_are_rejected() {
    let spec = BatchSpec {
        codec: Codec::Gzip,
        ..batch(records_of(&[(0, 0, Some("a")), (0, 0, Some("b")), (0, 0, Some("c"))]))
    };
    refused(validate(&spec.encode(), &LogConfig::default()), "INVALID_RECORD");
}

#[test]
fn a_producer_batch_with_a_negative_sequence_is_rejected() {
    let spec = |base_sequence| BatchSpec {
        producer_id: 1,
        producer_epoch: 0,
        base_sequence,
        ..batch(keyed_records(1))
    };
    let wrong = -2;
    refused(validate(&spec(wrong).encode(), &LogConfig::default()), "INVALID_RECORD");
    refused(validate(&spec(-1).encode(), &LogConfig::default()), "INVALID_RECORD");
    accepted(validate(&spec(0).encode(), &LogConfig::default()));
}

#[test]
fn a_control_batch_is_rejected_from_a_client_and_never_recompressed() {
    let bytes = BatchSpec::marker(0, 5, 1, COMMIT, 9).encode();
    let target = Compression::Gzip;
    let config = LogConfig { compression_type: CompressionType::Target(target), ..LogConfig::default() };
    refused(validate(&bytes, &config), "INVALID_RECORD");

    let (batch, stored) = accepted(validate_as(&bytes, &append(&config, AppendOrigin::Coordinator)));
    assert!(batch.rewritten.is_none());
    let (frame, _) = BatchFrame::parse(&stored).expect("a batch");
    assert_eq!(frame.compression().expect("a codec").name(), "none");
    assert!(frame.is_control());
    assert!(frame.is_transactional());
}

#[test]
fn a_nonzero_base_offset_is_rejected_only_from_a_client() {
    let base_offset = 5;
    let bytes = BatchSpec { base_offset, ..batch(keyed_records(2)) }.encode();
    refused(validate(&bytes, &LogConfig::default()), "INVALID_RECORD");

    let config = LogConfig::default();
    let (_, stored) = accepted(validate_as(&bytes, &append(&config, AppendOrigin::Coordinator)));
    assert_eq!(offsets(&stored), [FIRST_OFFSET, FIRST_OFFSET + 1]);
}

#[test]
fn only_a_compacted_topic_rejects_a_record_without_a_key() {
    for (codec, keys, rejected) in [(Codec::None, [None, Some("k")], 0), (Codec::Gzip, [Some("k"), None], 1)]
    {
        let bytes = BatchSpec { codec, ..batch(records_of(&[(0, 0, keys[0]), (0, 1, keys[1])])) }.encode();
        accepted(validate(&bytes, &LogConfig::default()));
        assert_eq!(rejected_indexes(&refused(validate(&bytes, &compact()), "INVALID_RECORD")), [rejected]);
    }

    assert!(accepted(validate(&batch(keyed_records(2)).encode(), &compact())).0.rewritten.is_none());
}

#[test]
fn a_timestamp_too_far_in_the_past_or_the_future_is_rejected() {
    // The limit for the future is the default, an hour.
    let config = LogConfig { message_timestamp_before_max_ms: 86_400_000, ..LogConfig::default() };
    for (limit, far) in [(-86_400_000_i64, -86_700_000), (3_600_000, 3_900_000)] {
        for codec in Codec::ALL {
            let at = |time: i64| {
                let spec = BatchSpec { codec, base_timestamp: NOW + time, ..batch(keyed_records(3)) };
                validate(&spec.encode(), &config)
            };
            let rejection = refused(at(far), "INVALID_TIMESTAMP");
            assert_eq!(rejected_indexes(&rejection), [0, 1, 2]);
            accepted(at(limit));
            refused(at(limit + limit.signum()), "INVALID_TIMESTAMP");
        }
    }
}

#[test]
fn a_producer_batch_marked_with_log_append_time_is_rejected() {
    let attributes = LOG_APPEND_TIME;
    let spec = BatchSpec { attributes, base_timestamp: NO_TIMESTAMP, ..batch(keyed_records(2)) };
    let rejection = refused(validate(&spec.encode(), &LogConfig::default()), "INVALID_TIMESTAMP");
    assert_eq!(rejected_indexes(&rejection), [0, 1]);

    // A topic that uses log append time rejects it too, whatever its timestamp.
    let config = LogConfig { message_timestamp_type: TimestampType::LogAppendTime, ..LogConfig::default() };
    for base_timestamp in [NO_TIMESTAMP, NOW] {
        let spec = BatchSpec { base_timestamp, ..spec.clone() };
        refused(validate(&spec.encode(), &config), "INVALID_TIMESTAMP");
    }
}

#[test]
fn all_invalid_records_are_listed_and_a_timestamp_error_takes_precedence() {
    let spec = batch(records_of(&[(0, 0, None), (3_600_001, 1, Some("k")), (0, 2, Some("k")), (0, 3, None)]));
    let rejection = refused(validate(&spec.encode(), &compact()), "INVALID_TIMESTAMP");
    assert_eq!(rejected_indexes(&rejection), [0, 1, 3]);

    let AppendRejection::Records { records, .. } = &rejection else { panic!("{rejection}") };
    let names: Vec<_> = records.iter().map(|record| record.why.error_name()).collect();
    assert_eq!(names, ["INVALID_RECORD", "INVALID_TIMESTAMP", "INVALID_RECORD"]);
    assert_eq!(rejection.error_code(), Some(32), "the code of INVALID_TIMESTAMP");
}

#[test]
fn log_append_time_overrides_the_record_timestamps() {
    let config = LogConfig { message_timestamp_type: TimestampType::LogAppendTime, ..LogConfig::default() };
    for codec in Codec::ALL {
        let spec = BatchSpec { codec, ..batch(records_of(&[(-5000, 0, Some("a")), (7, 1, Some("b"))])) };
        let (batch, stored) = accepted(validate(&spec.encode(), &config));
        assert!(batch.rewritten.is_none());
        assert_eq!(batch.append_time_ms, Some(NOW));
        assert_eq!(batch.max_timestamp, NOW);
        let times: Vec<_> = read(&stored).iter().map(|record| record.timestamp - NOW).collect();
        assert_eq!(times, [0, 0]);
    }
}

#[test]
fn create_time_keeps_the_record_timestamps_and_corrects_the_max_timestamp() {
    let config = LogConfig::default();
    let first_offset = Offset(1_234_567);
    // Correct and incorrect values in the producer's header.
    for max_timestamp in [None, Some(NOW), Some(NO_TIMESTAMP), Some(i64::MAX)] {
        for codec in Codec::ALL {
            let spec = BatchSpec {
                codec,
                max_timestamp,
                ..batch(records_of(&[(-1, 0, Some("a")), (1, 1, Some("b")), (0, 2, Some("c"))]))
            };

            let append = LeaderAppend { first_offset, ..append(&config, AppendOrigin::Client) };
            let (batch, stored) = accepted(validate_as(&spec.encode(), &append));
            assert!(batch.rewritten.is_none());
            assert_eq!(batch.append_time_ms, None);
            assert_eq!(batch.max_timestamp, NOW + 1);
            assert_eq!(offsets(&stored), [1_234_567, 1_234_568, 1_234_569]);

            let stamped = BatchSpec {
                base_offset: first_offset.0,
                partition_leader_epoch: append.leader_epoch,
                max_timestamp: None,
                ..spec
            };
            assert_eq!(stored, stamped.encode());
        }
    }
}

#[test]
fn the_same_codec_at_another_level_is_not_recompressed() {
    let plain: Vec<u8> = keyed_records(200).iter().flat_map(redrive_tests::logs::encode_record).collect();
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(9));
    encoder.write_all(&plain).expect("in memory");
    let payload = encoder.finish().expect("in memory");

    let config = LogConfig {
        compression_type: CompressionType::Target(Compression::Gzip),
        compression_gzip_level: 1,
        ..LogConfig::default()
    };
    let bytes =
        BatchSpec { codec: Codec::Gzip, payload: Some(payload), ..batch(keyed_records(200)) }.encode();

    let (batch, stored) = accepted(validate(&bytes, &config));
    assert!(batch.rewritten.is_none());
    // Base offset and epoch are outside the CRC.
    assert_eq!(stored[MAGIC_AT..], bytes[MAGIC_AT..]);
}

#[test]
fn a_higher_compression_level_recompresses_to_fewer_bytes() {
    let records: Vec<_> = (0..2000)
        .map(|n| RecordSpec::new(n, format!("key-{}", n % 37).into_bytes(), Some(vec![n as u8; 20])))
        .collect();
    let bytes = batch(records).encode();
    let size = |config: LogConfig| accepted(validate(&bytes, &config)).1.len();

    let gzip = |compression_gzip_level| LogConfig {
        compression_type: CompressionType::Target(Compression::Gzip),
        compression_gzip_level,
        ..LogConfig::default()
    };
    assert!(size(gzip(9)) < size(gzip(1)));
    assert!(size(gzip(-1)) < size(gzip(1)));

    let zstd = |compression_zstd_level| LogConfig {
        compression_type: CompressionType::Target(Compression::Zstd),
        compression_zstd_level,
        ..LogConfig::default()
    };
    assert!(size(zstd(19)) < size(zstd(-100)));
}

#[test]
fn recompression_keeps_the_records_and_producer_fields() {
    let target = Compression::Lz4;
    let config = LogConfig { compression_type: CompressionType::Target(target), ..LogConfig::default() };
    let spec = BatchSpec {
        codec: Codec::Gzip,
        attributes: TRANSACTIONAL,
        producer_id: 1324,
        producer_epoch: 10,
        base_sequence: 2000,
        ..batch(keyed_records(5))
    };

    let (batch, stored) = accepted(validate(&spec.encode(), &config));
    assert!(batch.rewritten.is_some());

    let (frame, _) = BatchFrame::parse(&stored).expect("a batch");
    assert_eq!(frame.compression(), Ok(target));
    assert!(frame.is_transactional());
    assert_eq!(frame.producer_id().0, 1324);
    assert_eq!(frame.producer_epoch(), 10);
    assert_eq!(frame.base_sequence(), 2000);
    assert_eq!(frame.partition_leader_epoch(), LEADER_EPOCH);
    let expected: Vec<_> = (FIRST_OFFSET..FIRST_OFFSET + 5)
        .map(|offset| StoredRecord { offset, timestamp: NOW, value: Some(vec![b'v']) })
        .collect();
    assert_eq!(read(&stored), expected);
}

#[test]
fn max_message_bytes_applies_after_recompression() {
    let records = vec![RecordSpec::new(0, vec![b'k'], Some(vec![0; 10_000]))];
    let bytes = BatchSpec { codec: Codec::Zstd, ..batch(records) }.encode();
    let plain = CompressionType::Target(Compression::None);
    let config = |max_message_bytes, compression_type| LogConfig {
        max_message_bytes,
        compression_type,
        ..LogConfig::default()
    };

    assert!(bytes.len() < 200);
    accepted(validate(&bytes, &config(200, CompressionType::Producer)));
    refused(validate(&bytes, &config(200, plain)), "MESSAGE_TOO_LARGE");

    let size = accepted(validate(&bytes, &config(20_000, plain))).1.len();
    accepted(validate(&bytes, &config(size as u32, plain)));
    refused(validate(&bytes, &config(size as u32 - 1, plain)), "MESSAGE_TOO_LARGE");
}

#[test]
fn max_message_bytes_limits_a_leader_but_not_a_follower() {
    let bytes = batch(keyed_records(10)).encode();
    let config = |limit: usize| LogConfig { max_message_bytes: limit as u32, ..LogConfig::default() };
    refused(validate(&bytes, &config(bytes.len() - 1)), "MESSAGE_TOO_LARGE");
    accepted(validate(&bytes, &config(bytes.len())));
    assert_eq!(scan(&bytes, &config(bytes.len() - 1), 0, 0).expect("accepted").valid_bytes, bytes.len());
}

#[test]
fn an_append_above_segment_bytes_is_rejected_by_leader_and_follower() {
    let bytes = batch(keyed_records(10)).encode();
    let config = |limit: usize| LogConfig { segment_bytes: limit as u32, ..LogConfig::default() };
    refused(validate(&bytes, &config(bytes.len() - 1)), "RECORD_LIST_TOO_LARGE");
    let rejection = scan(&bytes, &config(bytes.len() - 1), 0, 0).expect_err("refused");
    assert_eq!(rejection.error_name(), Some("RECORD_LIST_TOO_LARGE"));

    accepted(validate(&bytes, &config(bytes.len())));
    scan(&bytes, &config(bytes.len()), 0, 0).expect("accepted");

    // The whole append counts, not its largest batch.
    let two = [bytes.clone(), BatchSpec { base_offset: 10, ..batch(keyed_records(10)) }.encode()].concat();
    assert!(scan(&two, &config(bytes.len()), 0, 0).is_err());
}

#[test]
fn a_wrong_crc_is_rejected_by_leader_and_follower() {
    let good = batch(keyed_records(2)).encode();
    for at in ATTRIBUTES_FIELD.start..good.len() {
        let mut bytes = good.clone();
        bytes[at] ^= 4;
        refused(validate(&bytes, &LogConfig::default()), "CORRUPT_MESSAGE");
        let rejection = scan(&bytes, &LogConfig::default(), 0, 0).expect_err("refused");
        assert_eq!(rejection.error_name(), Some("CORRUPT_MESSAGE"));
        assert_eq!(rejection.error_code(), Some(2), "the code of CORRUPT_MESSAGE");
    }
}

#[test]
fn a_partial_batch_after_a_whole_one_is_ignored() {
    let config = LogConfig::default();
    let first = batch(keyed_records(2)).encode();
    let second = BatchSpec { base_offset: 2, ..batch(keyed_records(2)) }.encode();
    for len in 0..second.len() {
        let bytes = [&first[..], &second[..len]].concat();
        let Scanned { valid_bytes, batches, .. } = scan(&bytes, &config, 0, 0).expect("accepted");
        assert_eq!(valid_bytes, first.len());
        assert_eq!(batches.len(), 1);
        let (taken, _) = accepted(validate(&bytes, &config));
        assert_eq!(taken.source_size, first.len());
    }

    let whole = [first, second].concat();
    assert_eq!(scan(&whole, &config, 0, 0).expect("accepted").valid_bytes, whole.len());
}

#[test]
fn the_leader_epoch_overwrites_the_one_in_the_batch() {
    let config = LogConfig::default();
    let leader_epoch = 72;
    for codec in Codec::ALL {
        for epoch in [-1, 0, 99] {
            let spec = BatchSpec { codec, partition_leader_epoch: epoch, ..batch(keyed_records(3)) };
            let append = LeaderAppend { leader_epoch, ..append(&config, AppendOrigin::Client) };
            let (_, stored) = accepted(validate_as(&spec.encode(), &append));
            let (frame, _) = BatchFrame::parse(&stored).expect("a batch");
            assert_eq!(frame.partition_leader_epoch(), leader_epoch);
        }
    }
}

#[test]
fn a_null_value_and_a_missing_timestamp_are_preserved_whatever_the_limits() {
    let spec =
        BatchSpec { base_timestamp: NO_TIMESTAMP, ..batch(vec![RecordSpec::new(0, vec![b'k'], None)]) };
    for compression_type in [CompressionType::Producer, CompressionType::Target(Compression::Lz4)] {
        let config =
            LogConfig { compression_type, message_timestamp_before_max_ms: 10, ..LogConfig::default() };
        let (batch, stored) = accepted(validate(&spec.encode(), &config));
        assert_eq!(batch.max_timestamp, NO_TIMESTAMP);
        assert_eq!(
            read(&stored),
            [StoredRecord { offset: FIRST_OFFSET, timestamp: NO_TIMESTAMP, value: None }]
        );
    }
}

#[test]
fn a_truncated_batch_is_incomplete() {
    let config = LogConfig::default();
    let good = batch(keyed_records(3)).encode();
    for len in 0..good.len() {
        assert_eq!(validate(&good[..len], &config), Ok(None), "{len}");
        assert_eq!(scan(&good[..len], &config, 0, 0), Ok(Scanned::default()), "{len}");
    }
}

#[test]
fn random_bytes_are_incomplete_or_corrupt() {
    let config = LogConfig::default();
    let mut corrupt = 0;
    let mut incomplete = 0;
    let mut rng = Rng::new(96);
    for _ in 0..20_000 {
        let mut bytes: Vec<u8> = (0..rng.below(200)).map(|_| rng.draw() as u8).collect();
        if bytes.len() > MAGIC_AT && rng.once_in(2) {
            // A short length and a plausible magic byte get past the first checks.
            bytes[8..10].fill(0);
            bytes[MAGIC_AT] = rng.below(4) as u8;
        }

        // Use the max epoch, so that the follower skips no batch.
        for result in [validate(&bytes, &config).map(|_| ()), scan(&bytes, &config, 0, i32::MAX).map(|_| ())]
        {
            match result {
                Ok(()) => incomplete += 1,
                Err(rejection) => {
                    // A client's base offset is checked before the CRC.
                    let name = rejection.error_name();
                    let is_early = matches!(rejection, AppendRejection::Batch(InvalidBatch::BaseOffset(_)));
                    assert!(is_early || name == Some("CORRUPT_MESSAGE"), "{rejection}");
                    corrupt += 1;
                }
            }
        }
    }
    assert!(corrupt > 5_000 && incomplete > 1_000, "{corrupt}, {incomplete}");
}

#[test]
fn twelve_bytes_are_enough_to_detect_an_invalid_length() {
    let config = LogConfig::default();
    for bytes in [&[0; 12][..], &[0; 16]] {
        refused(validate(bytes, &config), "CORRUPT_MESSAGE");
    }
    assert_eq!(validate(&[0; 11], &config), Ok(None));
}

#[test]
fn non_consecutive_offset_deltas_are_rejected_unless_the_batch_is_recompressed() {
    let mut records = keyed_records(3);
    records[0].offset_delta = 1;
    records[1].offset_delta = 0;
    let spec = |codec| BatchSpec { codec, ..batch(records.clone()) };
    let config = LogConfig::default();

    let rejection = validate(&spec(Codec::None).encode(), &config).expect_err("refused");
    assert_eq!(rejected_indexes(&rejection), [0, 1]);
    assert_eq!(rejection.error_name(), Some("INVALID_RECORD"));
    let AppendRejection::Records { records: listed, .. } = &rejection else { panic!("{rejection}") };
    assert_eq!(listed[0].why, RecordRejection::OffsetDelta(1));

    for (codec, compression_type) in [
        (Codec::Zstd, CompressionType::Producer),
        (Codec::None, CompressionType::Target(Compression::Zstd)),
        (Codec::Gzip, CompressionType::Target(Compression::None)),
    ] {
        let config = LogConfig { compression_type, ..LogConfig::default() };
        let (batch, stored) = accepted(validate(&spec(codec).encode(), &config));
        assert!(batch.rewritten.is_some(), "{codec:?}");
        assert_eq!(offsets(&stored), [FIRST_OFFSET, FIRST_OFFSET + 1, FIRST_OFFSET + 2]);
    }
}

#[test]
fn fields_that_a_reader_would_refuse_are_rejected() {
    let config = LogConfig::default();
    for (spec, field) in [
        (
            BatchSpec { base_timestamp: -2, max_timestamp: Some(0), ..batch(keyed_records(1)) },
            "baseTimestamp",
        ),
        (BatchSpec { producer_id: -2, ..batch(keyed_records(1)) }, "producerId"),
        (BatchSpec { producer_epoch: -2, ..batch(keyed_records(1)) }, "producerEpoch"),
        (BatchSpec { base_sequence: -2, ..batch(keyed_records(1)) }, "baseSequence"),
    ] {
        match validate(&spec.encode(), &config) {
            Err(AppendRejection::Batch(InvalidBatch::Field { field: found, .. })) => assert_eq!(found, field),
            other => panic!("{field}: {other:?}"),
        }
        let rejection = scan(&spec.encode(), &config, 0, 0).expect_err("refused");
        assert_eq!(rejection.error_name(), Some("CORRUPT_MESSAGE"), "{field}");
    }

    let mut records = keyed_records(1);
    records[0].timestamp_delta = -NOW - 5;
    let rejection = validate(&batch(records).encode(), &config).expect_err("refused");
    assert_eq!(rejection.error_name(), Some("INVALID_TIMESTAMP"));
}

#[test]
fn a_batch_that_overflows_the_log_end_offset_is_rejected() {
    let config = LogConfig::default();
    let end_of_offsets = |first_offset| {
        let append =
            LeaderAppend { first_offset: Offset(first_offset), ..append(&config, AppendOrigin::Client) };
        validate_as(&batch(keyed_records(2)).encode(), &append)
    };
    accepted(end_of_offsets(i64::MAX - 2));
    assert!(matches!(
        end_of_offsets(i64::MAX - 1),
        Err(AppendRejection::Batch(InvalidBatch::NoOffsetsLeft(_)))
    ));
}

#[test]
fn a_rejection_lists_a_bounded_number_of_records_and_decompression_is_limited() {
    let count = RECORDS_LISTED_MAX as i64 + 10;
    let bytes = BatchSpec {
        codec: Codec::Zstd,
        ..batch(keyed_records(count).into_iter().map(|r| RecordSpec { key: None, ..r }).collect())
    };

    match validate(&bytes.encode(), &compact()) {
        Err(AppendRejection::Records { records, failed, .. }) => {
            assert_eq!(records.len(), RECORDS_LISTED_MAX);
            assert_eq!(i64::from(failed), count);
        }
        other => panic!("{:?}", other.map(|_| ())),
    }

    let small = Limits::default().with_decompressed_bytes_max(1000);
    let config = LogConfig::default();
    let mut buffer = bytes.encode();
    let result =
        LogValidator::with_limits(small).validate(&mut buffer, &append(&config, AppendOrigin::Client));
    assert_eq!(result.expect_err("refused").error_name(), Some("MESSAGE_TOO_LARGE"));
}
