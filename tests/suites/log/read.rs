//! Reads by offset and lookups by timestamp.

use redrive::Error;
use redrive::batch::Limits;
use redrive::log::{Log, LogConfig, ReadUpTo};
use redrive::types::Offset;
use redrive_tests::harness::log::{
    NOW, every_batch, fill, first, follow, lead, lead_at, log_name, places, range, segments_of, timed,
};
use redrive_tests::logs::{BatchSpec, Codec};

use crate::support::{AT_LEAST_ONE, STRICT_LIMIT, new_logs};

fn is_out_of_range(log: &Log, offset: i64) -> bool {
    let read = log.read(Offset(offset), 1000, ReadUpTo::LogEnd, AT_LEAST_ONE);
    matches!(read, Err(Error::OffsetOutOfRange { .. }))
}

#[test]
fn a_read_at_the_log_end_is_empty_and_outside_the_log_is_out_of_range() {
    for (_dir, log) in new_logs(&every_batch()) {
        fill(&log, 5);
        assert_eq!(first(&log, 5, 1000, AT_LEAST_ONE), None);

        log.update_high_watermark(log.log_end_offset()).expect("an offset");
        assert_eq!(first(&log, 1, 1000, AT_LEAST_ONE), Some(1));

        assert!(log.increment_log_start_offset(Offset(2)).expect("moved"));
        for offset in [6, 1] {
            assert!(is_out_of_range(&log, offset), "{offset}");
        }
        assert_eq!(first(&log, 2, 1000, AT_LEAST_ONE), Some(2));
    }
}

#[test]
fn a_log_with_one_record_accepts_reads_only_at_it_and_at_the_log_end() {
    let base = 1024;
    for dir in places() {
        for kind in ["log", "index", "timeindex"] {
            dir.put(format!("{base:020}.{kind}"), &[]);
        }
        let log = dir.open(&every_batch());
        assert_eq!(lead(&log, &range(0, 0)).first_offset.0, base);

        assert_eq!(first(&log, 1025, 1000, AT_LEAST_ONE), None);
        for offset in [0, 1026] {
            assert!(is_out_of_range(&log, offset), "{offset}");
        }
        assert_eq!(first(&log, base, 1000, AT_LEAST_ONE), Some(base));
    }
}

#[test]
fn a_read_in_a_gap_returns_the_next_batch_whatever_the_limit() {
    for dir in places() {
        let log = dir.open(&LogConfig { segment_bytes: 160, ..every_batch() });
        for at in [50, 57, 64, 71, 78] {
            follow(&log, &[range(at, at)]);
        }

        for limit in [1, 100, 100_000] {
            let found = first(&log, 51, limit, AT_LEAST_ONE);
            assert_eq!(found, Some(57), "{limit}");
            let read = log.read(Offset(51), limit, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read");
            assert!(!read.is_first_batch_incomplete && read.bytes.starts_with(&range(57, 57).encode()));
        }
    }
}

#[test]
fn a_limit_below_the_batch_size_returns_an_incomplete_batch() {
    for (_dir, log) in new_logs(&every_batch()) {
        for at in [50, 57] {
            follow(&log, &[range(at, at)]);
        }

        for (limit, length) in [(0, 0), (1, 1)] {
            let read = log.read(Offset(51), limit, ReadUpTo::LogEnd, STRICT_LIMIT).expect("a read");
            assert_eq!(read.bytes.len(), length);
            assert_eq!(read.is_first_batch_incomplete, length > 0);
            if length > 0 {
                assert_eq!(read.offset.0, 57);
            }
        }
    }
}

#[test]
fn a_read_in_a_gap_at_the_end_of_a_segment_continues_in_the_next() {
    for dir in places() {
        for base in [0, 10] {
            dir.put(log_name(base), &range(base, base).encode());
            dir.put(format!("{base:020}.index"), &[]);
            dir.put(format!("{base:020}.timeindex"), &[]);
        }

        let log = dir.open(&every_batch());
        assert_eq!(first(&log, 1, 1000, AT_LEAST_ONE), Some(10));
    }
}

#[test]
fn a_read_above_the_high_watermark_is_empty_unless_it_may_reach_the_log_end() {
    for (_dir, log) in new_logs(&every_batch()) {
        fill(&log, 5);
        log.update_high_watermark(Offset(1)).expect("an offset");

        let at = Offset(3);
        assert!(log.read(at, 1000, ReadUpTo::HighWatermark, AT_LEAST_ONE).expect("a read").bytes.is_empty());
        assert!(!log.read(at, 1000, ReadUpTo::LogEnd, AT_LEAST_ONE).expect("a read").bytes.is_empty());
    }
}

#[test]
fn a_read_inside_a_compressed_batch_returns_the_whole_batch() {
    for (_dir, log) in new_logs(&every_batch()) {
        for codec in [Codec::Gzip, Codec::Lz4, Codec::Zstd] {
            lead(&log, &BatchSpec { codec, ..range(0, 1) });
        }

        for (base, last) in [(0, 1), (2, 3), (4, 5)] {
            assert_eq!(first(&log, last, 1 << 20, STRICT_LIMIT), Some(base));
        }
    }
}

#[test]
fn timestamp_lookups_in_an_empty_log_find_nothing() {
    for (_dir, log) in new_logs(&every_batch()) {
        assert_eq!(log.find_by_timestamp(0, ReadUpTo::LogEnd, &Limits::default()).expect("a search"), None);
        assert_eq!(log.find_max_timestamp(&Limits::default()).expect("a search"), None);
    }
}

#[test]
fn timestamp_lookups_report_the_leader_epoch_of_the_record() {
    for (_dir, log) in new_logs(&every_batch()) {
        for epoch in 0..2 {
            lead_at(&log, &timed(0, &[NOW + i64::from(epoch)]), epoch, NOW).expect("an append");
        }

        for (time, offset, epoch) in [(0, 0, 0), (1, 1, 1)] {
            let found = log.find_by_timestamp(NOW + time, ReadUpTo::LogEnd, &Limits::default());
            let found = found.expect("a search").expect("a record");
            assert_eq!(found.timestamp, NOW + time);
            assert_eq!(found.offset.0, offset);
            assert_eq!(found.leader_epoch, Some(epoch));
        }

        let later = log.find_by_timestamp(NOW + 2, ReadUpTo::LogEnd, &Limits::default());
        assert_eq!(later.expect("a search"), None);
        let below = log.find_by_timestamp(NOW, ReadUpTo::HighWatermark, &Limits::default());
        assert_eq!(below.expect("a search"), None, "nothing is replicated yet");

        assert_eq!(log.log_start_offset(), Offset(0));
        assert_eq!(log.leader_epochs().epoch_for_offset(Offset(0)), Some(0));
        assert_eq!(log.log_end_offset(), Offset(2));
        assert_eq!(log.leader_epochs().latest_epoch(), Some(1));
    }
}

#[test]
fn the_max_timestamp_is_found_across_segments() {
    for (_dir, log) in new_logs(&segments_of(1)) {
        for time in [0, 1, 0] {
            lead(&log, &timed(0, &[NOW + time]));
        }

        let max = log.find_max_timestamp(&Limits::default()).expect("a search").expect("a record");
        assert_eq!(max.timestamp, NOW + 1);
        assert_eq!(max.offset, Offset(1));
    }
}

#[test]
fn timestamp_lookups_skip_the_records_below_the_log_start_offset() {
    let batches: [&[i64]; 4] = [&[90, 10], &[80, 20, 70], &[30, 60], &[40]];
    // The log start offset, and the offsets of the first record from time 25 on and of the newest.
    let cases = [
        (0, Some(0), Some(0)),
        (1, Some(2), Some(2)),
        (3, Some(4), Some(4)),
        (5, Some(5), Some(6)),
        (7, Some(7), Some(7)),
        (8, None, None),
    ];

    for config in [segments_of(2), every_batch()] {
        for (_dir, log) in new_logs(&config) {
            for times in batches {
                lead(&log, &timed(0, &Vec::from_iter(times.iter().map(|time| NOW + time))));
            }
            log.update_high_watermark(log.log_end_offset()).expect("a high watermark");

            for (start, first, newest) in cases {
                log.increment_log_start_offset(Offset(start)).expect("a deletion");
                let found = [
                    log.find_by_timestamp(NOW + 25, ReadUpTo::LogEnd, &Limits::default()),
                    log.find_max_timestamp(&Limits::default()),
                ];
                let offsets = found.map(|found| found.expect("a search").map(|record| record.offset.0));
                assert_eq!(offsets, [first, newest], "from offset {start}");
            }
        }
    }
}
