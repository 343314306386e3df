//! The first undecided, first unstable and last stable offsets. `log/read_committed` has the cases that a consumer sees.

use redrive::internals::ProducerAppendOrigin::{Client, Coordinator, Replication};

use super::support::Ended::{Aborted, Committed};
use super::support::Outcome::Accepted;
use super::support::{ABORT, Batch, COMMIT, DATA, Partition, TXN_DATA};

/// The first undecided and the first unstable offset.
fn first_offsets(partition: &Partition) -> [Option<i64>; 2] {
    [partition.state.first_undecided_offset(), partition.state.first_unstable_offset()]
        .map(|first| Some(first?.0))
}

#[test]
fn non_transactional_data_is_never_unstable() {
    let mut partition = Partition::new();
    partition.accepts(Client, DATA);
    partition.accepts(Client, Batch { sequence: 1, ..DATA });
    assert_eq!(first_offsets(&partition), [None, None]);
}

#[test]
fn a_marker_decides_a_transaction_and_its_replication_stabilizes_it() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { at: Some(99), ..TXN_DATA });
    assert_eq!(first_offsets(&partition), [Some(99), Some(99)]);

    partition.accepts(Client, Batch { producer_id: 2, at: Some(105), ..TXN_DATA });
    assert_eq!(first_offsets(&partition), [Some(99), Some(99)]);

    let marker = Batch { at: Some(109), ..COMMIT };
    partition.ends(Coordinator, marker, Committed { first: 99, marker: 109, stable: 105 });
    assert_eq!(first_offsets(&partition), [Some(105), Some(99)]);

    partition.set_high_watermark(100);
    assert_eq!(first_offsets(&partition), [Some(105), Some(99)]);

    partition.set_high_watermark(110);
    assert_eq!(first_offsets(&partition), [Some(105), Some(105)]);

    let marker = Batch { producer_id: 2, at: Some(112), ..ABORT };
    partition.ends(Coordinator, marker, Aborted { first: 105, marker: 112, stable: 113 });
    assert_eq!(first_offsets(&partition), [None, Some(105)]);

    partition.set_high_watermark(113);
    assert_eq!(first_offsets(&partition), [None, None]);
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
