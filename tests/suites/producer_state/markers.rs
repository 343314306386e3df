//! Transaction markers, and fencing by producer and coordinator epoch.

use redrive::internals::ProducerAppendOrigin::{Client, Coordinator, Replication};
use redrive::types::Offset;

use super::support::Ended::{Aborted, Committed};
use super::support::Outcome::Accepted;
use super::support::{ABORT, Batch, COMMIT, DATA, EMPTIED_MARKER, Partition, TXN_DATA};

#[test]
fn a_marker_without_data_sets_the_producer_epoch() {
    let mut partition = Partition::new();
    partition.accepts(Coordinator, Batch { epoch: 2, ..ABORT });
    partition.rejects(Client, Batch { epoch: 0, ..DATA }, "INVALID_PRODUCER_EPOCH");
    partition.rejects(Client, Batch { epoch: 2, sequence: 17, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");
    partition.accepts(Client, Batch { epoch: 2, ..DATA });
}

#[test]
fn a_commit_marker_ends_the_transaction_and_keeps_its_batches() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { at: Some(16), ..TXN_DATA });
    partition.accepts(Client, Batch { sequence: 1, at: Some(26), ..TXN_DATA });
    let marker = Batch { at: Some(40), ..COMMIT };
    partition.ends(Coordinator, marker, Committed { first: 16, marker: 40, stable: 41 });
    let producer = partition.producer(1);
    assert_eq!((producer.batches, producer.open, producer.epoch), (2, None, 0));
}

#[test]
fn a_marker_that_bumps_the_epoch_fences_the_old_one_and_resets_the_sequence() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.ends(Coordinator, Batch { epoch: 1, ..ABORT }, Aborted { first: 0, marker: 1, stable: 2 });
    let producer = partition.producer(1);
    assert_eq!((producer.epoch, producer.batches, producer.open), (1, 0, None));
    assert_eq!(producer.sequences, None);
    partition.rejects(Client, Batch { epoch: 0, sequence: 1, ..DATA }, "INVALID_PRODUCER_EPOCH");
    partition.rejects(Client, Batch { epoch: 1, sequence: 1, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");
    partition.accepts(Client, Batch { epoch: 1, ..DATA });
}

#[test]
fn after_an_epoch_bump_a_nonzero_sequence_is_rejected() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.ends(Coordinator, Batch { epoch: 1, ..ABORT }, Aborted { first: 0, marker: 1, stable: 2 });
    partition.rejects(Client, Batch { epoch: 1, sequence: 2, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");
    partition.rejects(Client, Batch { epoch: 2, sequence: 2, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");
}

#[test]
fn a_marker_with_an_older_epoch_is_rejected() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { epoch: 5, ..TXN_DATA });
    partition.rejects(Coordinator, Batch { epoch: 3, version: 0, ..COMMIT }, "INVALID_PRODUCER_EPOCH");
    partition.rejects(Coordinator, Batch { epoch: 3, version: 2, ..COMMIT }, "INVALID_PRODUCER_EPOCH");
}

#[test]
fn a_marker_with_the_same_epoch_ends_a_transaction_only_before_version_2() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { epoch: 5, ..TXN_DATA });
    partition.accepts(Client, Batch { producer_id: 2, epoch: 5, ..TXN_DATA });
    let marker = Batch { epoch: 5, version: 0, ..COMMIT };
    partition.ends(Coordinator, marker, Committed { first: 0, marker: 2, stable: 1 });
    let marker = Batch { producer_id: 2, epoch: 5, version: 2, ..COMMIT };
    partition.rejects(Coordinator, marker, "INVALID_PRODUCER_EPOCH");
}

#[test]
fn a_version_2_marker_with_a_newer_epoch_ends_the_transaction() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { epoch: 5, ..TXN_DATA });
    let marker = Batch { epoch: 6, version: 2, ..COMMIT };
    partition.ends(Coordinator, marker, Committed { first: 0, marker: 1, stable: 2 });
    assert_eq!(partition.producer(1).epoch, 6);
}

#[test]
fn a_retried_version_2_marker_changes_nothing() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { epoch: 5, ..TXN_DATA });
    let marker = Batch { epoch: 6, version: 2, ..COMMIT };
    partition.ends(Coordinator, marker, Committed { first: 0, marker: 1, stable: 2 });
    let producer = partition.producer(1);
    assert_eq!((producer.epoch, producer.coordinator_epoch, producer.time), (6, 0, 1000));
    assert_eq!((producer.open, producer.batches), (None, 0));
    partition.accepts(Coordinator, Batch { epoch: 6, version: 2, ..COMMIT });
    let producer = partition.producer(1);
    assert_eq!((producer.epoch, producer.coordinator_epoch, producer.time), (6, 0, 1000));
    assert_eq!((producer.open, producer.batches), (None, 0));
    assert_eq!(partition.state.first_undecided_offset(), None);
}

#[test]
fn a_marker_with_an_unknown_version_is_accepted_only_from_replication() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.rejects(Coordinator, Batch { version: -1, ..COMMIT }, "UNKNOWN_SERVER_ERROR");
    let marker = Batch { version: -1, ..COMMIT };
    partition.ends(Replication, marker, Committed { first: 0, marker: 1, stable: 2 });
}

#[test]
fn an_older_coordinator_is_fenced() {
    let mut partition = Partition::new();
    partition.accepts(Coordinator, Batch { coordinator_epoch: 1, ..COMMIT });
    partition.accepts(Coordinator, Batch { coordinator_epoch: 1, ..COMMIT });
    partition.accepts(Coordinator, Batch { coordinator_epoch: 2, ..COMMIT });
    let marker = Batch { coordinator_epoch: 1, ..COMMIT };
    partition.rejects(Coordinator, marker, "TRANSACTION_COORDINATOR_FENCED");
}

#[test]
fn an_older_coordinator_is_fenced_after_a_restart() {
    let mut partition = Partition::new();
    partition.accepts(Coordinator, Batch { coordinator_epoch: 1, ..COMMIT });
    assert!(partition.take_snapshot());
    partition.restart_at_time(2000);
    assert_eq!(partition.loaded_snapshot, Some(1));
    let marker = Batch { coordinator_epoch: 0, ..COMMIT };
    partition.rejects(Coordinator, marker, "TRANSACTION_COORDINATOR_FENCED");
}

#[test]
fn an_older_coordinator_is_fenced_without_an_open_transaction() {
    let mut partition = Partition::new();
    partition.accepts(Replication, TXN_DATA);
    let marker = Batch { coordinator_epoch: 1, ..COMMIT };
    partition.ends(Replication, marker, Committed { first: 0, marker: 1, stable: 2 });
    partition.accepts(Coordinator, Batch { coordinator_epoch: 2, ..ABORT });
    partition.accepts(Coordinator, Batch { coordinator_epoch: 2, ..ABORT });
    partition.rejects(Coordinator, Batch { coordinator_epoch: 1, ..ABORT }, "TRANSACTION_COORDINATOR_FENCED");
}

#[test]
fn a_non_transactional_batch_during_a_transaction_is_rejected() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.rejects(Client, Batch { sequence: 1, ..DATA }, "INVALID_TXN_STATE");
    partition.rejects(Replication, Batch { sequence: 1, ..DATA }, "INVALID_TXN_STATE");
}

#[test]
fn one_append_can_end_several_transactions_of_a_producer() {
    let mut partition = Partition::new();
    partition.accepts(Replication, Batch { records: 5, at: Some(16), ..TXN_DATA });
    let batches = [
        Batch { at: Some(21), ..COMMIT },
        COMMIT,
        ABORT,
        Batch { sequence: 5, records: 4, ..TXN_DATA },
        ABORT,
        ABORT,
        Batch { sequence: 9, records: 2, ..TXN_DATA },
    ];
    assert_eq!(
        partition.append(Replication, &batches),
        Accepted(vec![
            Committed { first: 16, marker: 21, stable: 22 },
            Aborted { first: 24, marker: 28, stable: 29 }
        ])
    );
    partition.set_high_watermark(32);
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(30)));
    assert_eq!(partition.state.first_undecided_offset(), Some(Offset(30)));
    assert_eq!(partition.log_end, 32);
}

#[test]
fn an_emptied_control_batch_raises_the_epoch_and_opens_no_transaction() {
    let mut partition = Partition::new();
    partition.accepts(Replication, Batch { epoch: 5, ..EMPTIED_MARKER });
    partition.accepts(Replication, Batch { epoch: 4, ..EMPTIED_MARKER });
    let producer = partition.producer(1);
    assert_eq!((producer.open, producer.batches, producer.epoch), (None, 0, 5));
    assert_eq!(partition.state.first_unstable_offset(), None);
}
