//! Verification guards, which prove that a partition was added to a transaction.

use redrive::internals::ProducerAppendOrigin::{Client, Coordinator};

use super::support::Ended::Committed;
use super::support::{ABORT, Batch, COMMIT, DATA, NO_PRODUCER, Partition, Pending, TXN_DATA, VERIFY, Verify};

#[test]
fn a_new_producer_verified_with_epoch_bumps_must_start_at_sequence_zero() {
    let mut partition = Partition::verifying();
    let guard = partition.verify(Verify { sequence: 5, bumps_epoch: true, ..VERIFY });
    let batch = Batch { sequence: 5, guard: Some(guard), ..TXN_DATA };
    partition.rejects(Client, batch, "OUT_OF_ORDER_SEQUENCE_NUMBER");
    partition.accepts(Client, Batch { guard: Some(guard), ..TXN_DATA });
}

#[test]
fn a_new_producer_verified_without_epoch_bumps_may_start_at_its_verified_sequence() {
    let mut partition = Partition::new();
    partition.accepts(Client, NO_PRODUCER);
    partition.state.set_transaction_verification(true);
    let guard = partition.verify(Verify { sequence: 5, ..VERIFY });
    assert_eq!(partition.verification(1), Some(Pending { lowest_sequence: 5, epoch: 0 }));
    partition.accepts(Client, Batch { sequence: 5, guard: Some(guard), ..TXN_DATA });
}

#[test]
fn repeated_verification_keeps_the_guard_and_tracks_the_lowest_sequence_of_the_newest_epoch() {
    let mut partition = Partition::new();
    let first = partition.verify(Verify { sequence: 1, ..VERIFY });
    assert_eq!(partition.verify(Verify { sequence: 1, ..VERIFY }), first);
    partition.verify(Verify { sequence: 2, ..VERIFY });
    assert_eq!(partition.verification(1), Some(Pending { lowest_sequence: 1, epoch: 0 }));

    partition.verify(Verify { sequence: 0, ..VERIFY });
    assert_eq!(partition.verification(1), Some(Pending { lowest_sequence: 0, epoch: 0 }));

    let second = partition.verify(Verify { epoch: 1, sequence: 7, ..VERIFY });
    assert_eq!(partition.verification(1), Some(Pending { lowest_sequence: 7, epoch: 1 }));
    partition.verify(Verify { epoch: 0, sequence: 0, ..VERIFY });
    assert_eq!(partition.verification(1), Some(Pending { lowest_sequence: 7, epoch: 1 }));
    assert_eq!(first, second);
}

#[test]
fn a_first_sequence_above_the_lowest_verified_one_is_rejected() {
    let mut partition = Partition::new();
    let guard = partition.verify(Verify { sequence: 0, ..VERIFY });
    let batch = Batch { sequence: 4, guard: Some(guard), ..TXN_DATA };
    partition.rejects(Client, batch, "OUT_OF_ORDER_SEQUENCE_NUMBER");
    partition.accepts(Client, Batch { guard: Some(guard), ..TXN_DATA });
}

#[test]
fn starting_a_transaction_requires_the_guard_and_consumes_it() {
    let mut partition = Partition::verifying();
    let guard = partition.verify(VERIFY);
    partition.rejects(Client, TXN_DATA, "INVALID_TXN_STATE");
    partition.rejects(Coordinator, Batch { sequence: -1, ..TXN_DATA }, "INVALID_TXN_STATE");
    partition.accepts(Client, Batch { guard: Some(guard), ..TXN_DATA });
    assert_eq!(partition.verification(1), None);
}

#[test]
fn an_open_transaction_needs_no_guard() {
    let mut partition = Partition::verifying();
    let guard = partition.verify(VERIFY);
    partition.accepts(Client, Batch { guard: Some(guard), ..TXN_DATA });
    assert_eq!(partition.try_verify(Verify { sequence: 1, ..VERIFY }), Ok(None));
    partition.accepts(Client, Batch { sequence: 1, ..TXN_DATA });
    assert_eq!(partition.verification(1), None);
}

#[test]
fn a_non_transactional_append_keeps_the_guard() {
    let mut partition = Partition::verifying();
    let guard = partition.verify(Verify { sequence: 1, ..VERIFY });
    partition.accepts(Client, DATA);
    partition.accepts(Client, Batch { sequence: 1, guard: Some(guard), ..TXN_DATA });
}

#[test]
fn a_marker_invalidates_the_guard() {
    let mut partition = Partition::new();
    partition.verify(Verify { bumps_epoch: true, ..VERIFY });
    partition.accepts(Coordinator, Batch { epoch: 1, version: 2, ..ABORT });
    assert_eq!(partition.verification(1), None);

    partition.verify(Verify { producer_id: 2, ..VERIFY });
    partition.accepts(Coordinator, Batch { producer_id: 2, version: 1, ..ABORT });
    assert_eq!(partition.verification(2), None);
}

#[test]
fn a_marker_invalidates_the_guard_of_a_client_that_has_left_version_2() {
    for epoch in [1, 2] {
        let mut partition = Partition::new();
        partition.verify(Verify { epoch: 1, bumps_epoch: true, ..VERIFY });
        partition.verify(Verify { epoch, ..VERIFY });
        partition.accepts(Coordinator, Batch { epoch, version: 1, ..ABORT });
        assert_eq!(partition.verification(1), None);
    }
}

#[test]
fn a_late_version_2_marker_keeps_the_guard_of_the_next_transaction() {
    let mut partition = Partition::new();
    let guard = partition.verify(Verify { epoch: 1, bumps_epoch: true, ..VERIFY });
    partition.accepts(Coordinator, Batch { epoch: 1, version: 2, ..ABORT });
    assert_eq!(partition.verification(1), Some(Pending { lowest_sequence: 0, epoch: 1 }));

    partition.state.set_transaction_verification(true);
    partition.accepts(Client, Batch { epoch: 1, guard: Some(guard), ..TXN_DATA });
}

#[test]
fn an_append_with_verification_disabled_clears_the_guard() {
    let mut partition = Partition::verifying();
    partition.verify(VERIFY);
    partition.state.set_transaction_verification(false);
    partition.accepts(Client, TXN_DATA);
    assert_eq!(partition.verification(1), None);
}

#[test]
fn a_guard_is_valid_for_one_transaction() {
    let mut partition = Partition::verifying();
    let first = partition.verify(VERIFY);
    partition.accepts(Client, Batch { guard: Some(first), ..TXN_DATA });
    partition.ends(Coordinator, COMMIT, Committed { first: 0, marker: 1, stable: 2 });
    partition.rejects(Client, Batch { sequence: 1, guard: Some(first), ..TXN_DATA }, "INVALID_TXN_STATE");

    let second = partition.verify(Verify { sequence: 1, ..VERIFY });
    assert_ne!(first, second);
    partition.rejects(Client, Batch { sequence: 1, guard: Some(first), ..TXN_DATA }, "INVALID_TXN_STATE");
    partition.accepts(Client, Batch { sequence: 1, guard: Some(second), ..TXN_DATA });
}

#[test]
fn an_older_epoch_is_fenced_before_verification() {
    let mut partition = Partition::verifying();
    let guard = partition.verify(Verify { epoch: 6, ..VERIFY });
    partition.accepts(Client, Batch { epoch: 6, guard: Some(guard), ..TXN_DATA });
    partition.ends(Coordinator, Batch { epoch: 6, ..COMMIT }, Committed { first: 0, marker: 1, stable: 2 });

    assert_eq!(partition.try_verify(Verify { epoch: 5, ..VERIFY }), Err("INVALID_PRODUCER_EPOCH"));
    partition.rejects(Client, Batch { epoch: 5, sequence: 1, ..TXN_DATA }, "INVALID_PRODUCER_EPOCH");
}
