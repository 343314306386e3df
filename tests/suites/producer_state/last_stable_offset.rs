//! The first undecided, first unstable and last stable offsets.

use redrive::internals::ProducerAppendOrigin::{Client, Coordinator, Replication};
use redrive::types::Offset;

use super::support::Ended::{Aborted, Committed};
use super::support::Outcome::Accepted;
use super::support::{ABORT, Batch, COMMIT, DATA, NO_PRODUCER, Partition, TXN_DATA};

#[test]
fn non_transactional_data_is_never_unstable() {
    let mut partition = Partition::new();
    partition.accepts(Client, DATA);
    partition.accepts(Client, Batch { sequence: 1, ..DATA });
    assert_eq!(partition.state.first_unstable_offset(), None);
    assert_eq!(partition.state.first_undecided_offset(), None);
}

#[test]
fn a_transaction_is_unstable_until_its_marker_is_replicated() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.ends(Coordinator, COMMIT, Committed { first: 0, marker: 1, stable: 2 });
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(0)));
    partition.set_high_watermark(2);
    assert_eq!(partition.state.first_unstable_offset(), None);
}

#[test]
fn the_oldest_undecided_transaction_sets_the_last_stable_offset() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { records: 5, ..TXN_DATA });
    partition.accepts(Client, Batch { records: 3, ..NO_PRODUCER });
    partition.accepts(Client, Batch { producer_id: 2, records: 2, ..TXN_DATA });
    partition.accepts(Client, Batch { sequence: 5, records: 4, ..TXN_DATA });
    partition.accepts(Client, Batch { records: 2, ..NO_PRODUCER });
    partition.accepts(Client, Batch { sequence: 9, records: 10, ..TXN_DATA });
    partition.set_high_watermark(26);
    assert_eq!(partition.last_stable_offset(), 0);
    assert_eq!(partition.log_end, 26);
    partition.ends(Coordinator, COMMIT, Committed { first: 0, marker: 26, stable: 8 });
    assert_eq!(partition.last_stable_offset(), 0);
    partition.set_high_watermark(27);
    assert_eq!(partition.last_stable_offset(), 8);
    let marker = Batch { producer_id: 2, ..ABORT };
    partition.ends(Coordinator, marker, Aborted { first: 8, marker: 27, stable: 28 });
    assert_eq!(partition.last_stable_offset(), 8);
    partition.set_high_watermark(28);
    assert_eq!(partition.last_stable_offset(), 28);
}

#[test]
fn each_marker_records_the_first_offset_of_the_oldest_other_transaction() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.accepts(Client, Batch { producer_id: 2, ..TXN_DATA });
    partition.accepts(Client, Batch { producer_id: 3, ..TXN_DATA });
    partition.ends(Coordinator, ABORT, Aborted { first: 0, marker: 3, stable: 1 });
    let marker = Batch { producer_id: 3, ..ABORT };
    partition.ends(Coordinator, marker, Aborted { first: 2, marker: 4, stable: 1 });
    let marker = Batch { producer_id: 2, ..ABORT };
    partition.ends(Coordinator, marker, Aborted { first: 1, marker: 5, stable: 6 });
}

#[test]
fn the_last_stable_offset_is_never_below_the_log_start() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.accepts(Client, Batch { records: 13, ..NO_PRODUCER });
    partition.set_high_watermark(14);
    assert_eq!(partition.last_stable_offset(), 0);
    assert_eq!(partition.log_end, 14);
    partition.set_log_start(5);
    assert_eq!(partition.last_stable_offset(), 5);
    partition.set_log_start(8);
    assert_eq!(partition.last_stable_offset(), 8);
}

#[test]
fn a_truncated_transaction_is_no_longer_unstable() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.truncate_to(0);
    assert_eq!(partition.state.first_unstable_offset(), None);
    partition.accepts(Client, Batch { producer_id: 2, ..TXN_DATA });
    partition.accepts(Client, TXN_DATA);
    partition.truncate_to(1);
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(0)));
}

#[test]
fn an_aborted_transaction_is_stable_after_a_restart_without_snapshots() {
    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    partition.ends(Coordinator, ABORT, Aborted { first: 0, marker: 1, stable: 2 });
    partition.restart_at_time(2000);
    assert_eq!(partition.loaded_snapshot, None);
    partition.set_high_watermark(2);
    assert_eq!(partition.state.first_unstable_offset(), None);
}

#[test]
fn a_marker_decides_a_transaction_and_its_replication_stabilizes_it() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { at: Some(99), ..TXN_DATA });
    assert_eq!(partition.state.first_undecided_offset(), Some(Offset(99)));
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(99)));
    partition.accepts(Client, Batch { producer_id: 2, at: Some(105), ..TXN_DATA });
    assert_eq!(partition.state.first_undecided_offset(), Some(Offset(99)));
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(99)));
    let marker = Batch { at: Some(109), ..COMMIT };
    partition.ends(Coordinator, marker, Committed { first: 99, marker: 109, stable: 105 });
    assert_eq!(partition.state.first_undecided_offset(), Some(Offset(105)));
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(99)));
    partition.set_high_watermark(100);
    assert_eq!(partition.state.first_undecided_offset(), Some(Offset(105)));
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(99)));
    partition.set_high_watermark(110);
    assert_eq!(partition.state.first_undecided_offset(), Some(Offset(105)));
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(105)));
    let marker = Batch { producer_id: 2, at: Some(112), ..ABORT };
    partition.ends(Coordinator, marker, Aborted { first: 105, marker: 112, stable: 113 });
    assert_eq!(partition.state.first_undecided_offset(), None);
    assert_eq!(partition.state.first_unstable_offset(), Some(Offset(105)));
    partition.set_high_watermark(113);
    assert_eq!(partition.state.first_undecided_offset(), None);
    assert_eq!(partition.state.first_unstable_offset(), None);
}

#[test]
fn a_transaction_begun_earlier_in_the_same_append_limits_a_markers_stable_offset() {
    let mut partition = Partition::new();
    partition.accepts(Replication, TXN_DATA);
    partition.accepts(Replication, Batch { producer_id: 2, ..TXN_DATA });
    let batches =
        [Batch { producer_id: 2, ..ABORT }, Batch { producer_id: 2, sequence: 1, ..TXN_DATA }, COMMIT];
    assert_eq!(
        partition.append(Replication, &batches),
        Accepted(vec![
            Aborted { first: 1, marker: 2, stable: 0 },
            Committed { first: 0, marker: 4, stable: 3 }
        ])
    );
}
