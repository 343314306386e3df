//! Appending many markers in one call.

use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::log::validate::AppendOrigin;
use redrive::log::{AppendError, LeaderRequest, Log, LogConfig, MarkerRequest};
use redrive::producer_state::ProducerRejection;
use redrive::testing::Fault;
use redrive::types::{Offset, ProducerId};
use redrive_tests::harness::log::{
    NOW, batches_from, every_batch, lead, marker_results, memory, producers, request, transactional,
};
use redrive_tests::logs::{BatchSpec, Rng};

use crate::support::{ABORT, aborts, from_producer};

fn config() -> LogConfig {
    LogConfig { segment_bytes: 4000, index_interval_bytes: 300, segment_index_bytes: 240, ..every_batch() }
}

/// The reference model: one append per marker.
fn one_by_one(log: &Log, markers: &[MarkerRequest]) -> Vec<Result<Offset, ProducerRejection>> {
    let append = |MarkerRequest { marker, transaction_version }: &MarkerRequest| {
        let TransactionMarker { producer_id, producer_epoch, end } = *marker;
        let EndTransactionMarker { committed, coordinator_epoch } = end;
        let batch = BatchSpec::marker(0, producer_id.0, producer_epoch, committed, coordinator_epoch);
        let batch = BatchSpec { base_timestamp: NOW, ..batch };
        let request = LeaderRequest {
            origin: AppendOrigin::Coordinator,
            transaction_version: *transaction_version,
            ..request(0, NOW)
        };
        match log.append_as_leader(&mut batch.encode(), &request) {
            Ok(appended) => Ok(appended.expect("a batch").first_offset),
            Err(AppendError::Producer(rejection)) => Err(rejection),
            Err(other) => panic!("{other}"),
        }
    };
    markers.iter().map(append).collect()
}

/// Offers both logs the same transactional batch of a random producer. Both must accept it, or neither.
fn produce_to_both(rng: &mut Rng, fast: &Log, slow: &Log) {
    let producer = rng.below(12) as i64;
    let epoch = rng.below(3) as i16;
    let sequence = fast.producer_state().unwrap().entry(ProducerId(producer)).and_then(|entry| {
        let last = entry.last_batch()?.metadata.last_sequence;
        (entry.producer_epoch() == epoch).then_some(last + 1)
    });
    let batch = transactional(from_producer(producer).epoch(epoch).sequence(sequence.unwrap_or(0)).batch());

    let accepts = |log: &Log| log.append_as_leader(&mut batch.encode(), &request(0, NOW)).is_ok();
    assert_eq!(accepts(fast), accepts(slow));
}

/// Some markers have a producer id or an epoch that no batch has.
fn random_marker(rng: &mut Rng) -> MarkerRequest {
    let producer_id = ProducerId(rng.below(16) as i64);
    let producer_epoch = rng.below(4) as i16;
    let end = EndTransactionMarker { committed: rng.once_in(2), coordinator_epoch: rng.below(3) as i32 };
    let marker = TransactionMarker { producer_id, producer_epoch, end };
    MarkerRequest { marker, transaction_version: rng.below(3) as i16 }
}

#[test]
fn appending_markers_together_matches_appending_them_one_by_one() {
    let mut accepted = 0;
    let mut refused = 0;
    let mut aborted = 0;
    for seed in 0..60 {
        let rng = &mut Rng::new(seed);
        let fast = memory().0.open(&config());
        let slow = memory().0.open(&config());
        for _ in 0..30 {
            for _ in 0..rng.below(6) {
                produce_to_both(rng, &fast, &slow);
            }

            let markers: Vec<_> = (0..rng.below(20)).map(|_| random_marker(rng)).collect();
            let appended = marker_results(fast.append_markers(&markers, 0, NOW));
            let expected = one_by_one(&slow, &markers);
            assert_eq!(format!("{:?}", appended.results), format!("{expected:?}"), "seed {seed}");

            let written = expected.iter().filter(|result| result.is_ok()).count();
            assert_eq!(appended.ticket.is_some(), written > 0);
            accepted += written;
            refused += expected.len() - written;

            if rng.once_in(3) {
                let offset = Offset(rng.below(fast.log_end_offset().0 as u64 + 1) as i64);
                for log in [&fast, &slow] {
                    log.update_high_watermark(offset).expect("an offset");
                }
            }
            assert_eq!(fast.offsets(), slow.offsets(), "seed {seed}");
        }

        assert_eq!(batches_from(&fast, 0), batches_from(&slow, 0), "seed {seed}");
        assert_eq!(producers(&fast), producers(&slow));
        assert_eq!(aborts(&fast), aborts(&slow));
        aborted += aborts(&fast).len();
    }
    assert!(accepted > 2000 && refused > 2000 && aborted > 150, "{accepted}, {refused}, {aborted}");
}

fn end(producer: i64, committed: bool) -> MarkerRequest {
    MarkerRequest::new(ProducerId(producer), 0, committed)
}

#[test]
fn many_markers_in_one_call_give_the_files_of_one_call_each() {
    // With the small index, a call has to continue in the next segment.
    for (index_interval_bytes, segment_index_bytes) in
        [0, 77, 78, 156, 4096].map(|bytes| (bytes, 1 << 20)).into_iter().chain([(78, 240)])
    {
        let [together, each] = [200, 1].map(|markers_per_call| {
            let fixture = memory().0;
            let log = fixture.open(&LogConfig {
                index_interval_bytes,
                segment_index_bytes,
                ..LogConfig::default()
            });
            for round in 0..3 {
                for producer in 0..200 {
                    lead(&log, &transactional(from_producer(producer).sequence(round as i32).batch()));
                }

                // In the order in which they began, and then in two other orders.
                let stride = [1, 7, 199][round];
                let markers: Vec<_> =
                    (0..200).map(|number| end(number * stride % 200, number % 3 > 0)).collect();
                for markers in markers.chunks(markers_per_call) {
                    let appended = log.append_markers(markers, 0, NOW + 1 + round as i64).expect("an append");
                    assert!(appended.results.iter().all(Result::is_ok));
                }
            }

            log.update_high_watermark(Offset(1100)).expect("an offset");
            let offsets = log.offsets();
            log.close().expect("a close");
            (offsets, fixture.files())
        });
        assert!(together == each, "an entry every {index_interval_bytes} bytes, in {segment_index_bytes}");
    }
}

#[test]
fn aborts_that_cannot_be_indexed_stay_undecided() {
    let (fixture, storage) = memory();
    storage.inject("/log/t-0/00000000000000000000.txnindex", Fault::WriteAt(0));
    let log = fixture.open(&LogConfig::default());
    for producer in 0..3 {
        lead(&log, &transactional(from_producer(producer).batch()));
    }

    log.append_markers(&[end(0, ABORT), end(1, ABORT)], 0, NOW).expect_err("a failed write");
    assert_eq!(log.log_end_offset(), Offset(5));
    assert_eq!(log.producer_state().unwrap().first_undecided_offset(), Some(Offset(0)));
}

#[test]
fn a_rejected_marker_does_not_affect_the_others_in_its_call() {
    let log = memory().0.open(&config());
    lead(&log, &transactional(from_producer(7).epoch(5).batch()));
    let marker = |id, epoch| MarkerRequest {
        transaction_version: 2,
        ..MarkerRequest::new(ProducerId(id), epoch, ABORT)
    };

    // Transaction version 2 needs a bumped epoch, which the first marker lacks. The last marker is a retry.
    let markers = [marker(7, 5), marker(8, 1), marker(7, 6), marker(7, 6)];
    let appended = marker_results(log.append_markers(&markers, 0, NOW));
    assert!(matches!(appended.results[0], Err(ProducerRejection::InvalidProducerEpoch { .. })));
    let offsets: Vec<_> = appended.results[1..].iter().map(|result| result.clone().ok()).collect();
    assert_eq!(offsets, [Some(Offset(1)), Some(Offset(2)), Some(Offset(3))]);

    log.update_high_watermark(Offset(4)).expect("an offset");
    assert_eq!(log.last_stable_offset(), Offset(4));

    assert!(log.append_markers(&[], 0, NOW).expect("nothing").ticket.is_none());
    assert!(log.append_markers(&markers, -1, NOW).is_err());
}
