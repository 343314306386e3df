//! A consumer's handling of a fetch response. See `support` for the log notation.

use redrive::Error;
use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::io::Region;
use redrive::producer_state::{CommittedRecords, ConsumeErrorKind, ConsumeOptions, Isolation};
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::log::{every_batch, log_name};
use redrive_tests::logs::{BatchSpec, Codec, LOG_APPEND_TIME, RecordSpec, Rng};

use super::support::{
    By, COMMITTED, Listed, P1_FROM_0, UNCOMMITTED, all_batches, append, fetch, offsets, replicate,
};
use crate::support::{new_logs, shut_down};

fn respond(text: &str, from: i64, isolation: Isolation, aborted: &[Listed]) -> CommittedRecords<Region> {
    let bytes: Vec<u8> = all_batches(text).iter().flat_map(BatchSpec::encode).collect();
    let aborted = aborted.iter().map(|entry| (ProducerId(entry.producer), Offset(entry.first)));
    CommittedRecords::new(Region::from(bytes), Offset(from), isolation, aborted)
}

/// A fetch response, and the result of consuming it.
#[derive(Default)]
struct Response {
    batches: &'static str,
    from: i64,
    aborted: &'static [Listed],
    /// The offsets delivered under `read_committed`.
    committed: Option<&'static str>,
    /// The offsets delivered under `read_uncommitted`.
    uncommitted: Option<&'static str>,
    /// The consumer's position after each batch.
    positions: &'static [i64],
}

fn check_response(response: Response) {
    let Response { batches, from, aborted, committed, uncommitted, positions } = response;
    let items: Vec<&str> = batches.split(", ").collect();
    assert_eq!(items.len(), positions.len());
    for (isolation, expected) in [(COMMITTED, committed), (UNCOMMITTED, uncommitted)] {
        let Some(expected) = expected else { continue };
        let mut records = respond(batches, from, isolation, aborted);
        let mut found = Vec::new();
        while let Some(record) = records.next().expect("a record") {
            assert!(!record.batch.is_control());
            found.push(record.offset.0);
        }
        assert_eq!(found, offsets(expected), "{isolation:?}");

        for (number, position) in positions.iter().enumerate() {
            let mut records = respond(&items[..=number].join(", "), from, isolation, aborted);
            while records.next().expect("a record").is_some() {}
            assert_eq!(records.next_offset().0, *position, "{isolation:?}, after {}", items[number]);
        }
    }
}

#[test]
fn a_listed_transaction_without_data_ends_at_its_marker() {
    check_response(Response {
        batches: "A(p1)@5, p1 6-8, C(p1)@9",
        aborted: P1_FROM_0,
        committed: Some("6-8"),
        positions: &[6, 9, 10],
        ..Response::default()
    });
}

#[test]
fn aborted_records_are_skipped_when_compaction_removed_the_start_of_their_transaction() {
    check_response(Response {
        batches: "p3 3-4, p2 15-17, p1 22-23, A(p2)@28, p3 30-32, C(p3)@35, p1 39-40",
        aborted: &[Listed { producer: 2, first: 6 }, Listed { producer: 1, first: 0 }],
        committed: Some("3-4, 30-32"),
        positions: &[5, 18, 24, 29, 33, 36, 41],
        ..Response::default()
    });
}

#[test]
fn markers_are_never_delivered() {
    check_response(Response {
        batches: "n 0, C(p1)@1, n 2, A(p2)@3, n 4",
        committed: Some("0, 2, 4"),
        uncommitted: Some("0, 2, 4"),
        positions: &[1, 2, 3, 4, 5],
        ..Response::default()
    });
}

#[test]
fn an_emptied_batch_advances_the_position() {
    check_response(Response {
        batches: "n 37-54 emptied",
        from: 37,
        committed: Some(""),
        uncommitted: Some(""),
        positions: &[55],
        ..Response::default()
    });
}

#[test]
fn an_emptied_abort_marker_does_not_end_its_transaction() {
    check_response(Response {
        batches: "p1 0, A(p1)@1 emptied, p1 2, A(p1)@3, p1 4",
        aborted: P1_FROM_0,
        committed: Some("4"),
        uncommitted: Some("0, 2, 4"),
        positions: &[1, 2, 3, 4, 5],
        ..Response::default()
    });
}

#[test]
fn a_wrong_crc_stops_the_consumer_at_that_batch_unless_checks_are_off() {
    let damaged = 1;
    for (dir, log) in new_logs(&every_batch()) {
        append(&log, "n 0, n 1, n 2", By::Follower);
        shut_down(log);

        let size = all_batches("n 0")[0].encode().len();
        // The last byte of a record is the number of its headers, the one before belongs to its value.
        dir.edit(log_name(0), |bytes| bytes[(damaged as usize + 1) * size - 2] = b'x');
        let log = dir.open(&every_batch());
        replicate(&log);

        for isolation in [COMMITTED, UNCOMMITTED] {
            let mut records = log.records(Offset(0), isolation);
            assert_eq!(records.next().expect("a record").map(|record| record.offset), Some(Offset(0)));
            let Err(Error::Corrupt(corruption)) = records.next() else { panic!("a wrong checksum") };
            assert_eq!(corruption.offset.0, damaged);
            assert_eq!(corruption.position, damaged as u64 * size as u64);
            let text = corruption.to_string();
            assert!(text.contains("t-0"), "{text}");
            assert!(text.contains(&format!("offset {damaged}")), "{text}");
            assert_eq!(records.next_offset(), Offset(damaged), "the position does not advance");
            assert!(records.next().is_err());

            let unchecked = ConsumeOptions { check_crcs: false, ..ConsumeOptions::default() };
            let mut records = log.records(Offset(damaged), isolation).options(unchecked);
            let record = records.next().expect("a record").expect("a record");
            assert_eq!(record.offset.0, damaged);
            assert_eq!(record.value, Some(&b"x"[..]));
        }

        let mut response = fetch(&log, 0, 1 << 20, COMMITTED).records();
        assert!(response.next().expect("a record").is_some());
        let fault = response.next().map(|_| ()).expect_err("a wrong checksum");
        assert!(matches!(fault.what, ConsumeErrorKind::Crc(_)), "{fault}");
        assert_eq!(fault.offset.0, damaged, "{fault}");
    }
}

/// A batch in any form that a record may have. One in 30 is malformed, because it has one record too few or too many.
fn random_batch(rng: &mut Rng, base_offset: i64) -> BatchSpec {
    let field = |rng: &mut Rng| {
        let len = *rng.pick(&[0, 5, 70, 9000]);
        (!rng.once_in(5)).then(|| vec![rng.below(256) as u8; len])
    };
    let mut offset_delta = -1;
    let mut records = Vec::new();
    for _ in 0..*rng.pick(&[1, 1, 2, 7, 150]) {
        offset_delta += 1 + i32::from(rng.once_in(10));
        let header_count = *rng.pick(&[0, 0, 0, 2]);
        records.push(RecordSpec {
            attributes: 0,
            timestamp_delta: *rng.pick(&[0, -3, 5000, 1 << 40]),
            offset_delta,
            key: field(rng).filter(|key| key.len() < 100),
            value: field(rng),
            headers: (0..header_count).map(|_| (b"name".to_vec(), field(rng))).collect(),
        });
    }

    let miscount = if records.len() > 1 && rng.once_in(30) { *rng.pick(&[-1, 1]) } else { 0 };
    BatchSpec {
        base_offset,
        attributes: if rng.once_in(5) { LOG_APPEND_TIME } else { 0 },
        codec: if rng.once_in(3) { *rng.pick(&Codec::ALL) } else { Codec::None },
        base_sequence: *rng.pick(&[-1, 0, i32::MAX - 3]),
        records_count: Some(records.len() as i32 + miscount),
        records,
        ..BatchSpec::default()
    }
}

#[test]
fn decoding_ahead_gives_the_records_positions_and_errors_of_a_loop_over_single_records() {
    let mut errors = 0;
    'seeds: for seed in 0..60 {
        let mut rng = Rng::new(seed);
        let mut batches = Vec::new();
        let mut end = 0;
        for _ in 0..25 {
            let base_offset = end + i64::from(rng.once_in(8));
            let batch = random_batch(&mut rng, base_offset);
            end = batch.last_offset() + 1;
            batches.push(batch.encode());
        }
        let from = Offset(rng.below(20) as i64);
        let mut records = CommittedRecords::new(batches.concat(), from, COMMITTED, []);

        let mut position = 0;
        let mut decompressor = Decompressor::new();
        for bytes in &batches {
            let batch = BatchFrame::new(bytes).expect("a batch").verify().expect("a right CRC");
            for expected in batch.records(&mut decompressor, &Limits::default()).expect("records") {
                match expected {
                    Ok(expected) if expected.offset < from => {}
                    Ok(expected) => {
                        let found = records.next().expect("no error").expect("a record");
                        assert_eq!(found.record, expected, "seed {seed}");
                        assert_eq!(found.batch.bytes(), bytes, "seed {seed}");
                        assert_eq!(records.next_offset(), expected.offset.next(), "seed {seed}");
                    }
                    Err(malformed) => {
                        for _ in 0..2 {
                            let error = records.next().expect_err("the reader stays at the error");
                            assert_eq!(
                                (error.position, error.what),
                                (position, malformed.into()),
                                "seed {seed}"
                            );
                        }
                        errors += 1;
                        continue 'seeds;
                    }
                }
            }
            position += bytes.len();
        }
        assert!(records.next().expect("no error").is_none(), "seed {seed}");
        assert_eq!(records.next_offset(), Offset(end), "seed {seed}");
    }
    assert!((10..50).contains(&errors), "{errors} of 60 seeds have a malformed batch");
}
