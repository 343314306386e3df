//! Fencing of older producer instances, and epoch exhaustion.

use redrive::coordinator::{CoordinatorError, ProducerIdAndEpoch};
use redrive::transaction_log::TransactionMetadata;
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Empty, Ongoing, PrepareAbort,
};
use redrive::types::ProducerId;

use crate::harness::broker::{Broker, init_and_poll, producer, serving, set_max_message_bytes};
use crate::harness::error_codes::{INVALID_PRODUCER_EPOCH, INVALID_PRODUCER_ID_MAPPING, PRODUCER_FENCED};
use crate::harness::topic::value;
use crate::harness::{ABORT, ANY_RECORD_FITS, COMMIT, CONCURRENT, LOADED_ID, NO_RECORD_FITS, V0, V2};

#[test]
fn a_new_instance_aborts_the_open_transaction_before_it_gets_an_epoch() {
    let open = TransactionMetadata { producer_epoch: 5, ..value(Ongoing, &[1]) };
    let broker = serving(&[("a", open)], V2);
    assert_eq!(init_and_poll(&broker, "a"), CONCURRENT);
    let epoch = || broker.known("a").producer().producer_epoch;
    assert_eq!(broker.state("a"), Some(PrepareAbort));
    assert_eq!(epoch(), 6);

    broker.write_markers();
    assert_eq!(broker.state("a"), Some(CompleteAbort));
    assert_eq!(epoch(), 6);
    assert_eq!(init_and_poll(&broker, "a"), Ok(producer(LOADED_ID, 7)));
}

/// Fence and abort are atomic: a concurrent request from the old client comes before both or after both.
#[test]
fn no_request_runs_between_a_fence_and_its_abort() {
    for committed in [COMMIT, ABORT] {
        let broker = Broker::new(1);
        let old = broker.begin("a", &[1], V2);
        let fence = broker.init("a");
        let pending = broker.known("a").pending_state();
        assert_eq!(pending, Some(PrepareAbort));
        assert_eq!(broker.end("a", old, committed, V2).try_recv(), Ok(CONCURRENT));

        broker.poll();
        assert_eq!(fence.try_recv(), Ok(CONCURRENT), "until the transaction has ended");
        let request = broker.cluster.request();
        let marker = request.transactions[0].marker;
        assert!(!marker.end.committed);
        assert_eq!(marker.producer_epoch, old.producer_epoch + 1);

        request.written();
        broker.poll();
        let states: Vec<_> = broker.records("a").into_iter().filter_map(|(_, state)| state).collect();
        assert_eq!(states, [Empty, Ongoing, PrepareAbort, CompleteAbort]);

        let late = broker.end("a", old, COMMIT, V2);
        assert_eq!(late.try_recv(), Ok(Err(CoordinatorError::ProducerFenced)));
    }
}

#[test]
fn a_fence_that_fails_repeatedly_bumps_the_epoch_once() {
    // Only the older protocol bumps the epoch in memory before the record is written.
    for (level, cached) in [(V0, 6), (V2, 5)] {
        let open = TransactionMetadata { producer_epoch: 5, ..value(Ongoing, &[1]) };
        let broker = serving(&[("a", open)], level);
        set_max_message_bytes(&broker, 0, NO_RECORD_FITS);
        for _ in 0..5 {
            assert_eq!(init_and_poll(&broker, "a"), Err(CoordinatorError::RecordTooLarge));
            assert_eq!(broker.known("a").producer(), producer(LOADED_ID, cached), "{level:?}");
        }

        set_max_message_bytes(&broker, 0, ANY_RECORD_FITS);
        assert_eq!(init_and_poll(&broker, "a"), CONCURRENT);
        let request = broker.cluster.request();
        assert_eq!(request.transactions[0].marker.producer_epoch, 6, "{level:?}");

        // The log has the same epoch.
        broker.elect(0, 1);
        assert_eq!(broker.known("a").producer(), producer(LOADED_ID, 6), "{level:?}");
    }
}

#[test]
fn the_producer_id_rotates_at_epoch_32766_and_not_before() {
    for (epoch, next) in [(32_766, None), (32_765, Some(producer(1000, 32_766)))] {
        let producer_id = ProducerId(1000);
        let producer_epoch = epoch;
        let broker = serving(
            &[("a", TransactionMetadata { producer_id, producer_epoch, ..value(CompleteCommit, &[]) })],
            V2,
        );
        let answer = init_and_poll(&broker, "a").expect("a producer");
        match next {
            Some(next) => assert_eq!(answer, next),
            None => assert!(answer.producer_id != producer_id && answer.producer_epoch == 0, "{answer:?}"),
        }
    }
}

#[test]
fn a_delayed_end_txn_does_not_affect_the_next_transaction() {
    let open = TransactionMetadata { producer_epoch: 3, ..value(Ongoing, &[1]) };
    let broker = serving(&[("a", open)], V2);
    let end = |epoch, committed| broker.answer(broker.end("a", producer(LOADED_ID, epoch), committed, V2));

    assert_eq!(end(3, COMMIT), Ok(producer(LOADED_ID, 4)));
    assert_eq!([end(3, COMMIT), end(3, ABORT)], [CONCURRENT; 2]);

    broker.write_markers();
    assert!(broker.answer(broker.add("a", producer(LOADED_ID, 4), &[1], V2)).is_ok());

    // An abort from the previous transaction's epoch arrives late.
    assert_eq!(end(3, ABORT), Err(CoordinatorError::ProducerFenced));
    assert_eq!(broker.state("a"), Some(Ongoing));
    assert_eq!(end(4, COMMIT), Ok(producer(LOADED_ID, 5)));
}

/// As in Kafka, no record stores the last epoch.
#[test]
fn an_init_producer_id_retry_is_fenced_after_a_failover() {
    let broker = Broker::new(1);
    let ask = |producer: ProducerIdAndEpoch| broker.answer(broker.init_again("a", producer));

    let first = ask(ProducerIdAndEpoch::NONE).expect("a producer");
    let second = ask(first).expect("a producer");
    assert_eq!(second.producer_epoch, first.producer_epoch + 1);
    assert_eq!(ask(first), Ok(second));

    broker.elect(0, 1);
    assert_eq!(ask(first), Err(CoordinatorError::ProducerFenced));
    assert!(ask(second).is_ok());
}

#[test]
fn producer_fenced_is_reported_only_to_clients_that_know_it() {
    // Each API has its key, and its first version with PRODUCER_FENCED.
    for (api, key, first) in [
        ("InitProducerId", 22, 4),
        ("AddPartitionsToTxn", 24, 2),
        ("AddOffsetsToTxn", 25, 2),
        ("EndTxn", 26, 2),
    ] {
        let codes =
            |error: CoordinatorError| [first - 1, first].map(|version| error.error_code_for(key, version));
        assert_eq!(
            codes(CoordinatorError::ProducerFenced),
            [INVALID_PRODUCER_EPOCH, PRODUCER_FENCED],
            "{api}"
        );
        assert_eq!(
            codes(CoordinatorError::InvalidProducerIdMapping),
            [INVALID_PRODUCER_ID_MAPPING; 2],
            "{api}"
        );
    }
}
