//! Delivery of markers to partition leaders.

use std::io::ErrorKind;
use std::thread;

use redrive::coordinator::{Ownership, PartitionLeader, TransactionVersion};
use redrive::internals::{MarkerStats, Truncated};
use redrive::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Ongoing, PrepareAbort, PrepareCommit,
};
use redrive::transaction_log::{TopicPartitions, TransactionMetadata};

use crate::harness::broker::{
    Broker, Request, init_and_poll, orders, producer, serving, set_max_message_bytes,
};
use crate::harness::topic::value;
use crate::harness::{ABORT, COMMIT, CONCURRENT, LOADED_ID, MAX_BACKOFF_MS, NO_RECORD_FITS, NOW, V0, V2};

/// Returns the leader epoch of each completion record of an id.
pub(crate) fn completions(broker: &Broker, id: &str) -> Vec<i32> {
    let is_end = |state| matches!(state, Some(CompleteCommit | CompleteAbort));
    broker.records(id).into_iter().filter(|(_, state)| is_end(*state)).map(|(epoch, _)| epoch).collect()
}

/// Returns a broker and an id with a prepared commit on these partitions.
pub(crate) fn decided(partitions: &[i32]) -> (Broker, String) {
    decided_with_leaders(partitions, &[])
}

/// Like [`decided`], but some partitions have another leader than broker 1.
pub(crate) fn decided_with_leaders(
    partitions: &[i32],
    leaders: &[(i32, PartitionLeader)],
) -> (Broker, String) {
    let broker = Broker::new(1);
    for &(partition, leader) in leaders {
        broker.cluster.set_leader(partition, leader);
    }
    let id = broker.id(0);
    assert!(broker.answer(broker.begin_and_commit(&id, partitions)).is_ok());
    (broker, id)
}

#[test]
fn end_txn_returns_once_prepared_and_the_id_is_free_right_after_the_last_marker() {
    let broker = Broker::new(1);
    let producer = broker.answer(broker.begin_and_commit("a", &[1])).expect("a prepared transaction");
    let request = broker.cluster.request();
    assert_eq!(broker.state("a"), Some(PrepareCommit));
    assert_eq!(broker.add("a", producer, &[2], V2).try_recv(), Ok(CONCURRENT));

    // The clock does not advance between the last marker and the completion.
    request.written();
    broker.poll();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
    assert!(broker.answer(broker.add("a", producer, &[2], V2)).is_ok());
}

#[test]
fn markers_are_batched_into_one_request_per_broker() {
    let broker = Broker::new(2);
    broker.cluster.set_leader(2, PartitionLeader::Broker(2));
    let x = broker.id(0);
    let y = broker.id(1);
    let x_producer = broker.begin(&x, &[1, 2], V2);
    let y_producer = broker.begin(&y, &[1], V2);
    drop(broker.end(&x, x_producer, COMMIT, V2));
    drop(broker.end(&y, y_producer, COMMIT, V2));

    broker.poll();
    let requests = broker.cluster.requests();
    let sent: Vec<_> = requests.iter().map(|request| (request.broker, request.partitions())).collect();
    assert_eq!(sent, [(1, vec![vec![1], vec![1]]), (2, vec![vec![2]])]);
    broker.poll();
    assert!(broker.cluster.requests().is_empty());
}

#[test]
fn an_open_transaction_sends_no_markers() {
    let broker = Broker::new(1);
    broker.begin(&broker.id(0), &[1], V2);
    broker.poll_after(MAX_BACKOFF_MS);
    assert!(broker.cluster.requests().is_empty());
}

#[test]
fn a_deleted_partition_gets_no_marker() {
    let (broker, id) = decided_with_leaders(&[1, 2], &[(1, PartitionLeader::Deleted)]);

    assert_eq!(*broker.known(&id).partitions(), orders(&[2]));
    assert_eq!(broker.write_markers().partitions, [[2]]);
    assert_eq!(broker.state(&id), Some(CompleteCommit));
}

#[test]
fn a_transaction_whose_partitions_are_all_deleted_completes_without_requests() {
    let (broker, id) = decided_with_leaders(&[1], &[(1, PartitionLeader::Deleted)]);
    assert_eq!(broker.state(&id), Some(CompleteCommit));
    assert_eq!(broker.coordinator.markers().stats().requests, 0);
}

#[test]
fn markers_wait_indefinitely_for_a_leader_and_delay_no_other_partition() {
    let (broker, id) = decided_with_leaders(&[1, 2], &[(1, PartitionLeader::Unknown)]);
    assert_eq!(broker.write_markers().partitions, [[2]]);
    for _ in 0..1000 {
        assert_eq!(broker.state(&id), Some(PrepareCommit));
        assert_eq!(broker.coordinator.markers().stats().delayed, 1);
        broker.poll_after(MAX_BACKOFF_MS);
    }

    broker.cluster.set_leader(1, PartitionLeader::Broker(3));
    broker.poll_after(MAX_BACKOFF_MS);
    let sent = broker.write_markers();
    assert_eq!(sent.broker, 3);
    assert_eq!(sent.partitions, [[1]]);
    assert_eq!(broker.state(&id), Some(CompleteCommit));
    assert_eq!(broker.coordinator.markers().stats().delayed, 0);
}

/// One request is in flight, and markers from two shards are queued for the same broker.
fn with_queued_markers() -> (Broker, [String; 2], Request) {
    let broker = Broker::new(3);
    broker.decide(&broker.id(2), &[7]);
    let first = broker.cluster.request();
    let ids = [broker.id(0), broker.id(1)];
    let _ = ids.each_ref().map(|id| broker.begin_and_commit(id, &[1]));
    broker.poll();
    assert!(broker.cluster.requests().is_empty(), "one request at a time");
    (broker, ids, first)
}

#[test]
fn resigning_drops_only_the_queued_markers_of_that_partition() {
    let (broker, [_, kept], first) = with_queued_markers();

    broker.coordinator.resign(0, None);
    first.written();
    broker.poll();
    let request = broker.cluster.request();
    assert_eq!(request.transactions.len(), 1);
    let producer = broker.known(&kept).producer();
    assert_eq!(request.transactions[0].marker.producer_id, producer.producer_id);
}

#[test]
fn an_election_replaces_queued_markers_with_markers_of_the_new_epoch() {
    let (broker, [elected, _], first) = with_queued_markers();
    assert!(broker.coordinator.become_leader(broker.election(0, 1)).expect("a partition"));
    first.written();
    broker.poll();
    let request = broker.cluster.request();
    assert_eq!(request.transactions.len(), 1, "only those of the other partition");
    request.written();

    assert_eq!(broker.coordinator.load_next(), Some(0));
    broker.poll();
    assert_eq!(broker.write_markers().marker.end.coordinator_epoch, 1);
    assert_eq!(completions(&broker, &elected), [1]);
}

#[test]
fn concurrent_responses_complete_a_transaction_once() {
    for _ in 0..100 {
        let partitions: Vec<i32> = (0..8).collect();
        let leaders = Vec::from_iter((0..8).map(|number| (number, PartitionLeader::Broker(number))));
        let (broker, id) = decided_with_leaders(&partitions, &leaders);

        let requests = broker.cluster.requests();
        assert_eq!(requests.len(), partitions.len());
        thread::scope(|scope| {
            for request in requests {
                scope.spawn(|| {
                    request.written();
                    broker.poll();
                });
            }
        });

        broker.poll();
        assert_eq!(broker.state(&id), Some(CompleteCommit));
        assert_eq!(completions(&broker, &id).len(), 1);
    }
}

#[test]
fn a_response_to_an_older_coordinator_epoch_is_ignored() {
    for (is_written, is_loaded) in [(true, true), (false, true), (true, false), (false, false)] {
        let (broker, id) = decided(&[1]);
        let old = broker.cluster.request();
        assert!(broker.coordinator.become_leader(broker.election(0, 2)).expect("a partition"));
        let load = || assert_eq!(broker.coordinator.load_next(), Some(0));
        if is_loaded {
            load();
            broker.poll();
        }
        if is_written {
            old.written()
        } else {
            drop(old)
        }

        broker.poll();
        if !is_loaded {
            load();
        }
        broker.poll_after(MAX_BACKOFF_MS);
        assert_eq!(broker.state(&id), Some(PrepareCommit));
        assert!(completions(&broker, &id).is_empty());

        assert_eq!(broker.write_markers().marker.end.coordinator_epoch, 2);
        broker.poll_after(MAX_BACKOFF_MS);
        assert_eq!(broker.state(&id), Some(CompleteCommit));
        assert_eq!(completions(&broker, &id), [2]);
    }
}

#[test]
fn a_transaction_completes_only_after_the_last_response() {
    let (broker, id) = decided_with_leaders(&[1, 2], &[(2, PartitionLeader::Broker(2))]);

    let [first, second] = broker.cluster.requests().try_into().expect("two requests");
    second.written();
    broker.poll();
    // DescribeTransactions shows only the partitions that still need markers.
    let found = broker.coordinator.describe("", id.as_bytes()).expect("a known id");
    assert_eq!(found.state(), PrepareCommit);
    assert_eq!(*found.partitions(), orders(&[1]));
    assert!(completions(&broker, &id).is_empty());

    first.written();
    broker.poll();
    assert_eq!(completions(&broker, &id), [0]);
}

#[test]
fn a_response_after_resignation_appends_nothing() {
    #[derive(Debug)]
    enum Partition {
        Moved,
        Reloading,
        ServedInNewerEpoch,
    }

    for partition in [Partition::Moved, Partition::Reloading, Partition::ServedInNewerEpoch] {
        let (broker, id) = decided(&[1]);
        let request = broker.cluster.request();
        match partition {
            Partition::Moved => broker.coordinator.resign(0, None),
            Partition::Reloading => drop(broker.coordinator.become_leader(broker.election(0, 1))),
            Partition::ServedInNewerEpoch => broker.elect(0, 1),
        }

        let end = broker.logs[0].log_end_offset();
        request.written();
        broker.poll();
        assert_eq!(broker.logs[0].log_end_offset(), end, "{partition:?}");
        assert!(completions(&broker, &id).is_empty(), "{partition:?}");
    }
}

#[test]
fn a_late_marker_response_does_not_complete_the_next_transaction() {
    let open = TransactionMetadata { producer_epoch: 2, ..value(Ongoing, &[1]) };
    let broker = serving(&[("a", open)], V2);
    let shard = broker.shard("a");
    let commit = |epoch| {
        let answer = broker.end("a", producer(LOADED_ID, epoch), COMMIT, V2);
        shard.append_waiting(NOW);
        broker.replicate(0);
        shard.acknowledge(NOW);
        assert_eq!(answer.try_recv(), Ok(Ok(producer(LOADED_ID, epoch + 1))));
    };

    commit(2);
    let [earlier] = &shard.take_decided(usize::MAX)[..] else { panic!("one transaction") };
    shard.markers_written(earlier, &earlier.partitions, NOW);
    broker.poll();

    assert!(broker.answer(broker.add("a", producer(LOADED_ID, 3), &[1], V2)).is_ok());
    commit(3);

    // The response for the earlier transaction arrives again.
    shard.markers_written(earlier, &earlier.partitions, NOW);
    broker.poll();
    assert_eq!(broker.state("a"), Some(PrepareCommit));
    assert_eq!(broker.write_markers().marker.producer_epoch, 4);
    assert_eq!(broker.state("a"), Some(CompleteCommit));
}

#[test]
fn nothing_is_sent_before_the_cluster_has_confirmed_the_election() {
    let broker = Broker::new(1);
    broker.cluster.set_ownership(Ownership::Unconfirmed);
    let id = broker.id(0);
    broker.decide(&id, &[1]);
    broker.poll_after(MAX_BACKOFF_MS);
    assert!(broker.cluster.requests().is_empty());

    broker.cluster.set_ownership(Ownership::Confirmed);
    broker.poll_after(MAX_BACKOFF_MS);
    broker.write_markers();
    assert_eq!(completions(&broker, &id), [0]);
}

/// Truncates the completion record before it is replicated, and checks that it is appended again.
fn check_truncated_completion(client: TransactionVersion) {
    let broker = Broker::new(1);
    let id = broker.id(0);
    let producer = broker.begin(&id, &[1], client);
    let _ = broker.end(&id, producer, COMMIT, client);
    broker.poll();
    let end = broker.logs[0].log_end_offset();

    broker.cluster.stall_replication();
    broker.write_markers();
    assert_eq!(completions(&broker, &id).len(), 1);

    let shard = broker.shard(&id);
    assert_eq!(shard.truncate_to(end, 0).expect("a log"), Truncated::Goes);
    assert_eq!(completions(&broker, &id).len(), 0);
    let transaction = broker.known(&id);
    assert_eq!(transaction.state(), PrepareCommit);
    assert_eq!(transaction.pending_state(), Some(CompleteCommit));

    broker.cluster.resume_replication();
    broker.poll();
    let transaction = broker.known(&id);
    assert_eq!(transaction.state(), CompleteCommit);
    assert_eq!(transaction.pending_state(), None);
    assert_eq!(completions(&broker, &id).len(), 1);
    let stats = broker.coordinator.markers().stats();
    assert_eq!(stats.in_flight, 0);
    assert_eq!(stats.delayed, 0);
    assert_eq!(stats.written, 1);
}

#[test]
fn a_truncated_completion_record_is_appended_again() {
    check_truncated_completion(V2);
    check_truncated_completion(V0);
}

#[test]
fn a_completion_that_fails_on_a_full_disk_is_redriven_after_reopening() {
    let (mut broker, id) = decided(&[1]);
    let shard = broker.shard(&id);
    broker.memory.refuse_from(0, ErrorKind::StorageFull);
    broker.cluster.request().written();
    for _ in 0..10 {
        broker.poll_after(MAX_BACKOFF_MS);
    }

    let transaction = shard.describe(id.as_bytes()).expect("the leader").expect("a known id");
    assert_eq!(transaction.state(), PrepareCommit);
    assert_eq!(transaction.pending_state(), None);
    assert!(broker.cluster.requests().is_empty());
    assert!(completions(&broker, &id).is_empty());

    broker.memory.refuse_from(usize::MAX, ErrorKind::StorageFull);
    broker.reopen(0);
    broker.elect(0, 0);
    broker.poll();
    broker.write_markers();
    assert_eq!(completions(&broker, &id), [0]);
}

#[test]
fn a_rejected_completion_record_is_retried_without_resending_markers() {
    let broker = Broker::new(1);
    broker.decide("a", &[1]);

    let config = broker.logs[0].config();
    set_max_message_bytes(&broker, 0, NO_RECORD_FITS);
    broker.write_markers();
    assert_eq!(broker.state("a"), Some(PrepareCommit));

    set_max_message_bytes(&broker, 0, config.max_message_bytes);
    broker.maintain_after(10_000);
    broker.poll();
    assert_eq!(broker.state("a"), Some(CompleteCommit));
    assert!(broker.cluster.requests().is_empty(), "the marker is already written");
}

#[test]
fn gauges_count_markers_in_flight_and_delayed_until_shutdown() {
    let broker = Broker::unelected(1);
    assert_eq!(broker.coordinator.markers().stats(), MarkerStats::default());

    broker.elect(0, 0);
    broker.cluster.set_leader(2, PartitionLeader::Unknown);
    broker.decide(&broker.id(0), &[1, 2, 3]);
    let stats = broker.coordinator.markers().stats();
    assert_eq!(stats.in_flight, 2);
    assert_eq!(stats.delayed, 1);

    broker.coordinator.shut_down();
    let stats = broker.coordinator.markers().stats();
    assert_eq!(stats.in_flight, 0);
    assert_eq!(stats.delayed, 0);
}

#[test]
fn an_empty_abort_does_not_consume_the_marker_of_the_next_transaction() {
    let broker = Broker::new(1);
    let id = broker.id(0);
    let producer = init_and_poll(&broker, &id).expect("a producer");

    // Both transactions are prepared before the first poll for markers.
    let shard = broker.shard(&id);
    let log = &broker.logs[0];
    let append = || {
        for _ in 0..3 {
            shard.append_waiting(0);
            log.update_high_watermark(log.log_end_offset()).expect("an offset");
            shard.acknowledge(0);
        }
    };

    let answer = broker.end(&id, producer, ABORT, V2);
    append();
    let producer = answer.try_recv().expect("an answer").expect("nothing is left to abort");
    assert_eq!(broker.state(&id), Some(CompleteAbort));

    let _ = broker.add(&id, producer, &[1], V2);
    append();
    let _ = broker.end(&id, producer, COMMIT, V2);
    append();

    broker.poll();
    let request = broker.cluster.request();
    assert_eq!(request.transactions.len(), 1);
    assert_eq!(request.transactions[0].marker.producer_epoch, 2);
}

#[test]
fn a_topic_name_that_is_not_utf8_gets_no_marker() {
    let broker = Broker::unelected(1);
    let id = broker.id(0);
    let topic = |topic: &[u8], partition| TopicPartitions {
        topic: topic.to_vec(),
        partition_ids: vec![partition],
        unknown_tagged_fields: Vec::new(),
    };
    let topics = vec![topic(b"a\xff", 1), topic(b"b", 2)];
    let value = TransactionMetadata { partitions: Some(topics), ..value(PrepareAbort, &[]) };
    broker.write_value(0, &id, &value, 0);

    broker.elect(0, 0);
    broker.poll();
    assert_eq!(broker.write_markers().partitions, [[2]]);
    assert_eq!(broker.state(&id), Some(CompleteAbort));
}
