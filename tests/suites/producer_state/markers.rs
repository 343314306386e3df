//! Replicated markers, and the batches that a marker leaves in the cache. The `log` suite tests which markers a leader
//! accepts, in `marker_fencing`.

use redrive::internals::ProducerAppendOrigin::{Client, Coordinator, Replication};
use redrive::types::Offset;

use super::support::Ended::{Aborted, Committed};
use super::support::Outcome::Accepted;
use super::support::{ABORT, Batch, COMMIT, DATA, EMPTIED_MARKER, Partition, TXN_DATA};

#[test]
fn a_commit_marker_ends_the_transaction_and_keeps_its_batches() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { at: Some(16), ..TXN_DATA });
    partition.accepts(Client, Batch { sequence: 1, at: Some(26), ..TXN_DATA });
    let marker = Batch { at: Some(40), ..COMMIT };
    partition.ends(Coordinator, marker, Committed { first: 16, marker: 40, stable: 41 });
    let producer = partition.producer(1);
    assert_eq!(producer.batches, 2);
    assert_eq!(producer.open, None);
    assert_eq!(producer.epoch, 0);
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
    assert_eq!(producer.open, None);
    assert_eq!(producer.batches, 0);
    assert_eq!(producer.epoch, 5);
    assert_eq!(partition.state.first_unstable_offset(), None);
}
