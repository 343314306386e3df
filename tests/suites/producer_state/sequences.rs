//! Idempotence: sequence numbers, producer epochs and duplicates.

use redrive::internals::ProducerAppendOrigin::{Client, Coordinator, Replication};

use super::support::Outcome::{Accepted, Duplicate, Rejected};
use super::support::{Batch, DATA, NO_PRODUCER, Partition, TXN_DATA};

#[test]
fn a_sequence_must_continue_or_restart_with_a_new_epoch() {
    let mut partition = Partition::new();
    let batches = [DATA, Batch { sequence: 1, ..DATA }, Batch { sequence: 1, ..DATA }];
    assert_eq!(partition.append(Client, &batches), Rejected("OUT_OF_ORDER_SEQUENCE_NUMBER"));

    partition.accepts(Client, DATA);
    partition.accepts(Client, Batch { sequence: 1, ..DATA });
    for (epoch, sequence) in [(0, 3), (0, 5), (1, 5)] {
        partition.rejects(Client, Batch { epoch, sequence, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");
    }

    partition.accepts(Client, Batch { epoch: 1, ..DATA });
    for sequence in [0, 2] {
        partition.rejects(Client, Batch { epoch: 0, sequence, ..DATA }, "INVALID_PRODUCER_EPOCH");
    }
}

#[test]
fn only_exact_retries_of_the_last_five_batches_are_duplicates() {
    let mut partition = Partition::new();
    for sequence in 0..6 {
        partition.accepts(Client, Batch { sequence, ..DATA });
    }
    partition.accepts(Client, Batch { sequence: 6, records: 3, ..DATA });

    let retry = Batch { sequence: 6, records: 3, ..DATA };
    assert_eq!(partition.append(Client, &[retry]), Duplicate(6, 8));
    assert_eq!(partition.log_end, 9, "a retry appends nothing");
    partition.rejects(Client, Batch { sequence: 7, records: 2, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");

    // Sequence 2 is the oldest of the last five batches.
    let retry = Batch { sequence: 2, ..DATA };
    assert_eq!(partition.append(Client, &[retry]), Duplicate(2, 2));
    partition.rejects(Client, Batch { sequence: 1, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");
}

#[test]
fn the_max_sequence_is_followed_by_zero() {
    let mut partition = Partition::new();
    partition.accepts(Client, NO_PRODUCER);
    partition.accepts(Client, Batch { sequence: i32::MAX, ..DATA });
    partition.accepts(Client, DATA);
    partition.accepts(Client, Batch { producer_id: 2, sequence: i32::MAX, ..DATA });
    partition.rejects(Client, Batch { producer_id: 2, sequence: 1, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");
}

#[test]
fn a_batch_whose_sequence_wraps_is_recognized_as_a_duplicate() {
    let mut partition = Partition::new();
    partition.accepts(Client, Batch { sequence: 2_147_483_637, records: 21, at: Some(2000), ..DATA });
    let producer = partition.producer(1);
    assert_eq!(producer.sequences, Some((2_147_483_637, 9)));
    assert_eq!(producer.offsets, Some((2000, 2020)));

    let retry = Batch { sequence: 2_147_483_637, records: 21, ..DATA };
    assert_eq!(partition.append(Client, &[retry]), Duplicate(2000, 2020));
}

#[test]
fn a_replicated_batch_may_start_at_any_sequence() {
    let mut partition = Partition::new();
    partition.accepts(Replication, Batch { epoch: 5, sequence: 16, ..DATA });
    let producer = partition.producer(1);
    assert_eq!(producer.epoch, 5);
    assert_eq!(producer.sequences, Some((16, 16)));
    assert_eq!(producer.batches, 1);
}

#[test]
fn a_replicated_batch_may_leave_a_sequence_gap() {
    let mut partition = Partition::new();
    partition.accepts(Client, DATA);
    partition.accepts(Replication, Batch { sequence: 3, ..DATA });
    assert_eq!(partition.producer(1).sequences, Some((3, 3)));
}

#[test]
fn a_partition_that_never_held_a_record_takes_only_sequence_zero_first() {
    let mut partition = Partition::new();
    partition.rejects(Client, Batch { sequence: 1, ..DATA }, "OUT_OF_ORDER_SEQUENCE_NUMBER");
    partition.accepts(Client, DATA);
    partition.accepts(Client, Batch { sequence: 1, ..DATA });
}

#[test]
fn an_unknown_producer_may_start_at_any_sequence_in_an_emptied_partition() {
    let mut partition = Partition::new();
    partition.truncate_fully_and_start_at(7);
    partition.accepts(Client, Batch { sequence: 42, ..DATA });
    assert_eq!(partition.producer(1).sequences, Some((42, 42)));
}

#[test]
fn an_analysis_that_is_not_applied_changes_nothing() {
    let mut partition = Partition::new();
    partition.would_accept(DATA);
    assert!(!partition.knows(1));
    assert_eq!(partition.state.map_end_offset().0, 0);
    assert_eq!(partition.state.len(), 0);

    partition.accepts(Client, DATA);
    partition.would_accept(Batch { sequence: 1, ..TXN_DATA });
    let producer = partition.producer(1);
    assert_eq!(producer.sequences, Some((0, 0)));
    assert_eq!(producer.open, None);
    assert_eq!(partition.state.first_undecided_offset(), None);
}

#[test]
fn one_append_updates_each_of_its_producers() {
    let mut partition = Partition::new();
    let batches = [
        Batch { producer_id: 1, sequence: 7, records: 2, at: Some(10), ..DATA },
        Batch { producer_id: 2, epoch: 3, ..DATA },
        Batch { producer_id: 1, sequence: 9, ..DATA },
        Batch { producer_id: 3, sequence: 100, records: 5, ..DATA },
        Batch { producer_id: 2, epoch: 3, sequence: 1, ..DATA },
    ];
    assert_eq!(partition.append(Replication, &batches), Accepted(vec![]));

    let producer = partition.producer(1);
    assert_eq!(producer.offsets, Some((13, 13)));
    assert_eq!(producer.sequences, Some((9, 9)));
    assert_eq!(producer.batches, 2);
    assert_eq!(producer.epoch, 0);

    let producer = partition.producer(2);
    assert_eq!(producer.offsets, Some((19, 19)));
    assert_eq!(producer.sequences, Some((1, 1)));
    assert_eq!(producer.batches, 2);
    assert_eq!(producer.epoch, 3);

    let producer = partition.producer(3);
    assert_eq!(producer.offsets, Some((14, 18)));
    assert_eq!(producer.sequences, Some((100, 104)));
    assert_eq!(producer.batches, 1);
}

#[test]
fn coordinator_batches_need_no_sequence() {
    let mut partition = Partition::new();
    partition.accepts(Coordinator, Batch { sequence: -1, ..DATA });
    partition.accepts(Coordinator, Batch { sequence: -1, ..DATA });
    assert_eq!(partition.producer(1).batches, 2);
}

#[test]
fn records_removed_by_compaction_still_count_towards_the_sequence() {
    let mut partition = Partition::new();
    partition.accepts(Replication, Batch { records: 4, kept: Some(&[0, 2]), at: Some(23), ..DATA });
    let producer = partition.producer(1);
    assert_eq!(producer.sequences, Some((0, 3)));
    assert_eq!(producer.offsets, Some((23, 26)));
}

#[test]
fn an_emptied_batch_still_counts_towards_the_sequence() {
    let mut partition = Partition::new();
    partition.accepts(Replication, Batch { records: 2, kept: Some(&[]), at: Some(23), ..DATA });
    partition.accepts(Replication, Batch { sequence: 2, ..DATA });
    partition.truncate_to(25);
    let producer = partition.producer(1);
    assert_eq!(producer.sequences, Some((0, 1)));
    assert_eq!(producer.offsets, Some((23, 24)));
    assert_eq!(partition.log_end, 25);
}
