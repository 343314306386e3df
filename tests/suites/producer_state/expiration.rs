//! Expiration of producers and guards, and late transactions.

use redrive::internals::ProducerAppendOrigin::{Client, Coordinator};

use super::support::Ended::{Aborted, Committed};
use super::support::{ABORT, Batch, COMMIT, DATA, Partition, Pending, TXN_DATA, VERIFY};

#[test]
fn an_idle_producer_expires_and_may_then_resume_at_any_sequence() {
    let mut partition = Partition::with_expiration_ms(1000);
    partition.accepts(Client, Batch { time: 1000, ..DATA });
    assert_eq!(partition.state.remove_expired(1500), 0);
    assert_eq!(partition.state.len(), 1);

    assert_eq!(partition.state.remove_expired(2000), 1);
    assert_eq!(partition.state.len(), 0);
    assert!(!partition.knows(1));
    partition.accepts(Client, Batch { sequence: 1, ..DATA });
}

#[test]
fn an_expired_producer_accepts_a_marker_from_an_older_coordinator() {
    let mut partition = Partition::with_expiration_ms(1000);
    partition.accepts(Coordinator, Batch { coordinator_epoch: 5, ..COMMIT });
    assert_eq!(partition.state.remove_expired(5000), 1);
    partition.accepts(Coordinator, Batch { time: 5000, coordinator_epoch: 4, ..COMMIT });
    partition.restart_at_time(5000);
    let producer = partition.producer(1);
    assert_eq!(producer.coordinator_epoch, 4);
    assert_eq!(producer.time, 5000);
}

#[test]
fn a_guard_expires() {
    let mut partition = Partition::with_expiration_ms(1000);
    partition.verify(VERIFY);
    assert_eq!(partition.state.remove_expired(1999), 0);
    assert_eq!(partition.verification(1), Some(Pending { lowest_sequence: 0, epoch: 0 }));
    assert_eq!(partition.state.remove_expired(2000), 0);
    assert_eq!(partition.verification(1), None);
}

#[test]
fn a_transaction_is_late_after_the_timeout_plus_five_minutes_until_it_ends() {
    const TIMEOUT_MS: i64 = 900_000;
    const LAST_IN_TIME_MS: i64 = TXN_DATA.time + TIMEOUT_MS + 5 * 60_000;
    const MUCH_LATER_MS: i64 = 9_000_000;

    let mut partition = Partition::new();
    partition.accepts(Client, TXN_DATA);
    assert!(partition.state.has_late_transaction(MUCH_LATER_MS, TIMEOUT_MS));
    partition.truncate_to(0);
    assert!(!partition.state.has_late_transaction(MUCH_LATER_MS, TIMEOUT_MS));

    partition.accepts(Client, TXN_DATA);
    partition.accepts(Client, Batch { producer_id: 2, ..TXN_DATA });
    assert!(!partition.state.has_late_transaction(LAST_IN_TIME_MS, TIMEOUT_MS));
    assert!(partition.state.has_late_transaction(LAST_IN_TIME_MS + 1, TIMEOUT_MS));

    let marker = Batch { time: MUCH_LATER_MS, ..COMMIT };
    partition.ends(Coordinator, marker, Committed { first: 0, marker: 2, stable: 1 });
    assert!(partition.state.has_late_transaction(MUCH_LATER_MS, TIMEOUT_MS));
    let marker = Batch { producer_id: 2, time: MUCH_LATER_MS, ..ABORT };
    partition.ends(Coordinator, marker, Aborted { first: 1, marker: 3, stable: 4 });
    assert!(!partition.state.has_late_transaction(MUCH_LATER_MS, TIMEOUT_MS));

    // A transaction without a timestamp is never late.
    partition.accepts(Client, Batch { producer_id: 3, time: -1, ..TXN_DATA });
    assert!(!partition.state.has_late_transaction(MUCH_LATER_MS, TIMEOUT_MS));
}

#[test]
fn loading_a_snapshot_drops_expired_producers() {
    let mut partition = Partition::with_expiration_ms(1000);
    partition.accepts(Client, Batch { time: 1000, ..DATA });
    partition.accepts(Client, Batch { producer_id: 2, time: 1001, ..DATA });
    assert!(partition.take_snapshot());

    partition.restart_at_time(2000);
    assert_eq!(partition.loaded_snapshot, Some(2));
    assert_eq!(partition.state.len(), 1);
    assert!(!partition.knows(1));
    assert_eq!(partition.producer(2).sequences, Some((0, 0)));
}

#[test]
fn a_producer_with_an_open_transaction_never_expires() {
    let mut partition = Partition::with_expiration_ms(200);
    partition.accepts(Client, Batch { time: 0, ..TXN_DATA });
    assert_eq!(partition.state.remove_expired(900_000), 0);
    assert_eq!(partition.producer(1).open, Some(0));
}
