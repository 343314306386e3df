//! A replicated leader whose high watermarks and markers the test controls. The simulation has whole clusters.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use redrive::TransactionVersion::{V0, V2};
use redrive::coordinator::{MarkerResponse, MarkerSender, PartitionLeader};
use redrive::internals::StateManagerSteps;
use redrive::{
    Broker, EndedTransaction, ListOffsetsParams, ListOffsetsPartition, Offset, Partition, PartitionSet,
    ProduceParams, ProducePartition, ProducerId, ProducerIdAndEpoch, Store, StoreError, StoreOptions, Table,
    Topic, TopicConfig, TopicPartition, block_on,
};

use super::client::marker;
use super::protocol::{
    CONCURRENT_TRANSACTIONS, COORDINATOR_NOT_AVAILABLE, FENCED_LEADER_EPOCH, INVALID_PRODUCER_ID_MAPPING,
    NO_ERROR, PRODUCE_V12, REQUEST_TIMED_OUT, UNKNOWN_TOPIC_OR_PARTITION,
};
use super::support::{
    COMMIT, LOG_END, Outcome, append_as_client, batch, clock, eventually, in_memory, init, poll_once,
    spawn_until_blocked, text, with_orders,
};

const ID: &[u8] = b"client";
const PRODUCER: ProducerIdAndEpoch = ProducerIdAndEpoch::first(ProducerId(7));

/// A store that leads both partitions of `orders`, and no other.
fn leader(options: StoreOptions) -> Outcome<(Store, Topic, [Partition; 2])> {
    let (store, orders) = with_orders(options.replicated())?;
    let partitions = [orders.partition(0)?, orders.partition(1)?];
    partitions.iter().try_for_each(|partition| partition.become_leader(0))?;
    Ok((store, orders, partitions))
}

/// Opens a transaction of `producer` with one record, whose value is `new`.
fn begin(partition: &Partition, producer: ProducerIdAndEpoch, key: &str) -> Outcome {
    let ProducerIdAndEpoch { producer_id, producer_epoch } = producer;
    let guard = partition.log().start_verification(producer_id, 0, producer_epoch, false, 0)?;
    drop(partition.append(&mut batch(producer, key, "new"), guard)?);
    Ok(partition.log().sync()?)
}

fn replicate(partition: &Partition) -> Outcome {
    partition.log().sync()?;
    Ok(partition.set_high_watermark(LOG_END)?)
}

/// Sends a commit marker to partitions of `orders`, and returns their codes.
fn write_commit(broker: &Broker, producer: ProducerIdAndEpoch, partitions: &[i32]) -> Vec<i16> {
    block_on(broker.write_markers(&[marker(producer, COMMIT, "orders", partitions)])).remove(0)
}

#[test]
fn a_marker_that_is_not_replicated_times_out_and_its_repetition_is_not_appended() -> Outcome {
    let (store, _, [stalled, healthy]) = leader(in_memory())?;
    let broker = store.broker();
    assert_eq!(write_commit(&broker, PRODUCER, &[0, 1]), [REQUEST_TIMED_OUT; 2]);

    replicate(&healthy)?;
    assert_eq!(write_commit(&broker, PRODUCER, &[0, 1]), [REQUEST_TIMED_OUT, NO_ERROR]);
    assert_eq!([&stalled, &healthy].map(|one| one.offsets().log_end_offset), [Offset(1); 2]);

    // The producer's next transaction has the same marker, and needs a copy of its own.
    begin(&stalled, PRODUCER, "key")?;
    assert_eq!(write_commit(&broker, PRODUCER, &[0]), [REQUEST_TIMED_OUT]);
    replicate(&stalled)?;
    assert_eq!(write_commit(&broker, PRODUCER, &[0]), [NO_ERROR]);
    assert_eq!(stalled.offsets().last_stable_offset, Offset(3));
    Ok(())
}

#[test]
fn a_repetition_is_appended_only_if_it_invalidates_a_guard() -> Outcome {
    // A guard of version 2 with the marker's epoch belongs to the next transaction, and outlives every copy.
    for (is_guard_v2, copies) in [(true, 1), (false, 2)] {
        let (store, _, [partition, _]) = leader(in_memory())?;
        assert_eq!(write_commit(&store.broker(), PRODUCER, &[0]), [REQUEST_TIMED_OUT]);
        let ProducerIdAndEpoch { producer_id, producer_epoch } = PRODUCER;
        partition.log().start_verification(producer_id, 0, producer_epoch, is_guard_v2, 0)?;
        for _ in 0..2 {
            assert_eq!(write_commit(&store.broker(), PRODUCER, &[0]), [REQUEST_TIMED_OUT]);
        }
        assert_eq!(partition.offsets().log_end_offset, Offset(copies));
    }
    Ok(())
}

#[test]
fn a_request_waits_for_its_repetitions_only_if_it_has_no_new_marker() -> Outcome {
    let clock = clock();
    let (store, _, [stalled, healthy]) = leader(in_memory().clock(clock.clone()))?;
    let broker = store.broker();
    let only_stalled = [marker(PRODUCER, COMMIT, "orders", &[0])];
    for _first_copy_and_repetition in 0..2 {
        let mut request = pin!(broker.write_markers(&only_stalled));
        assert!(poll_once(request.as_mut()).is_pending());
        clock.advance(115);
        assert_eq!(block_on(request), [[REQUEST_TIMED_OUT]]);
    }
    assert_eq!(store.metrics().marker_append.count(), 0, "no marker is acknowledged");

    // The clock stands still, so only the new marker's acknowledgement can end the wait.
    let both = [marker(PRODUCER, COMMIT, "orders", &[0, 1])];
    let mut request = pin!(broker.write_markers(&both));
    assert!(poll_once(request.as_mut()).is_pending());
    replicate(&healthy)?;
    assert_eq!(poll_once(request), Poll::Ready(vec![vec![REQUEST_TIMED_OUT, NO_ERROR]]));

    let mut request = pin!(broker.write_markers(&only_stalled));
    assert!(poll_once(request.as_mut()).is_pending());
    replicate(&stalled)?;
    assert_eq!(poll_once(request), Poll::Ready(vec![vec![NO_ERROR]]));
    assert_eq!(store.metrics().marker_append.count(), 2);
    Ok(())
}

fn value(table: &Table, key: &str) -> Result<String, StoreError> {
    Ok(text(table.get(key)?.as_deref()))
}

#[test]
fn a_table_fails_rather_than_miss_a_commit_that_may_be_acknowledged() -> Outcome {
    let (store, orders, [partition, _]) = leader(in_memory().set("request.timeout.ms", 1))?;
    let table = orders.table()?;
    let is_unstable = |key| matches!(value(&table, key), Err(StoreError::Unstable { offset: 0, .. }));

    // The new leader's high watermark has not reached its predecessor's.
    begin(&partition, PRODUCER, "open")?;
    partition.become_leader(1)?;
    assert!(is_unstable("other"));

    // A commit is complete, but follows a transaction that is open, or lacks its marker.
    let second = ProducerIdAndEpoch::first(ProducerId(8));
    begin(&partition, second, "hidden")?;
    assert_eq!(write_commit(&store.broker(), second, &[0]), [REQUEST_TIMED_OUT]);
    replicate(&partition)?;
    assert!(is_unstable("hidden") && is_unstable("open"));
    assert!(matches!(table.len(), Err(StoreError::Unstable { .. })));
    assert!(matches!(table.snapshot(0), Err(StoreError::Unstable { .. })));
    assert_eq!(value(&table, "other")?, "");
    assert_eq!(table.snapshot(1)?.len()?, 0);

    partition.become_follower()?;
    assert_eq!(value(&table, "hidden")?, "", "a follower may lag");
    Ok(())
}

/// Keeps the marker requests until the test delivers them. It knows a leader only for `orders` and `elsewhere`.
#[derive(Default)]
struct Transport(Mutex<Vec<(Vec<EndedTransaction>, MarkerResponse)>>);

impl MarkerSender for Transport {
    fn leader(&self, name: &TopicPartition) -> PartitionLeader {
        match name.topic.as_str() {
            "orders" | "elsewhere" => PartitionLeader::Broker(7),
            _ => PartitionLeader::Unknown,
        }
    }

    fn send(&self, _: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        self.0.lock().expect("a lock").push((transactions.to_vec(), response));
    }
}

impl Transport {
    /// Waits for a request, and lets the store answer it.
    fn deliver(&self, broker: &Broker) {
        eventually(|| !self.0.lock().expect("a lock").is_empty());
        let (transactions, response) = self.0.lock().expect("a lock").remove(0);
        response.answer(block_on(broker.write_markers(&transactions)));
    }
}

/// A store whose client has committed the key `counter`, although the marker has not arrived.
fn decided(options: StoreOptions) -> Outcome<(Store, Topic, Arc<Transport>, ProducerIdAndEpoch)> {
    let transport = Arc::new(Transport::default());
    let (store, orders) = with_orders(options.markers(transport.clone()))?;
    let broker = store.broker();
    let producer = init(&broker, ID)?;
    block_on(broker.add_partitions(ID, producer, &PartitionSet::from_iter([("orders", 0)]), V0))?;
    append_as_client(&broker, &orders.partition(0)?, &mut batch(producer, "counter", "1"), ID, V0)?;
    block_on(broker.end_transaction(ID, producer, COMMIT, V0))?;
    Ok((store, orders, transport, producer))
}

#[test]
fn a_read_of_a_table_waits_for_the_marker_of_an_acknowledged_commit() -> Outcome {
    let (store, orders, transport, _) = decided(in_memory())?;
    let table = orders.table()?;
    let read = std::thread::scope(|scope| {
        let reading = spawn_until_blocked(scope, || value(&table, "counter"));
        transport.deliver(&store.broker());
        reading.join().expect("no panic")
    });
    assert_eq!(read?, "1");
    Ok(())
}

#[test]
fn a_held_request_does_not_act_on_the_next_transaction() -> Outcome {
    let (store, _, transport, producer) =
        decided(in_memory().keep_open_transactions().set("redrive.hold.max.ms", 600_000))?;
    let broker = store.broker();
    let partitions = PartitionSet::from_iter([("orders", 0)]);
    let request = redrive::InitProducerIdRequest::new(60_000);
    let mut end = pin!(broker.end_transaction(ID, producer, COMMIT, V0));
    let mut new_producer = pin!(broker.init_producer_id(Some(ID), &request));
    let mut verification = pin!(broker.verify_partitions(ID, producer, &partitions));
    let mut add = pin!(broker.add_partitions(ID, producer, &partitions, V0));
    assert!(poll_once(end.as_mut()).is_pending() && poll_once(new_producer.as_mut()).is_pending());
    assert!(poll_once(verification.as_mut()).is_pending() && poll_once(add.as_mut()).is_pending());

    transport.deliver(&broker);
    block_on(broker.add_partitions(ID, producer, &partitions, V0))?;
    let errors = [block_on(end).err(), block_on(new_producer).err(), block_on(verification).err()];
    assert_eq!(errors.map(|error| error.map(|error| error.error_code())), [Some(CONCURRENT_TRANSACTIONS); 3]);

    // The addition was meant for this transaction, and must not begin a third.
    block_on(broker.end_transaction(ID, producer, !COMMIT, V0))?;
    transport.deliver(&broker);
    eventually(|| {
        block_on(broker.describe_transaction(ID)).is_ok_and(|found| found.state().name() == "CompleteAbort")
    });
    assert_eq!(block_on(add).map_err(|error| error.error_code()), Err(CONCURRENT_TRANSACTIONS));
    Ok(())
}

#[test]
fn an_id_is_evicted_only_after_its_held_request_has_succeeded() -> Outcome {
    let options =
        in_memory().set("redrive.hold.max.ms", 600_000).set("transaction.state.log.num.partitions", 1);
    let (store, _, transport, producer) = decided(options.keep_open_transactions())?;
    let broker = store.broker();
    let states = broker.coordinator().states();
    let shard = states.shard(Some(ID))?;
    let evict_idle_ids = || eventually(|| states.renew(0, i64::MAX).expect("a load"));

    let request = redrive::InitProducerIdRequest::new(60_000);
    let mut new_producer = pin!(broker.init_producer_id(Some(ID), &request));
    assert!(poll_once(new_producer.as_mut()).is_pending());

    // The commit completes, and the id is idle before the request runs again.
    transport.deliver(&broker);
    eventually(|| {
        block_on(broker.describe_transaction(ID)).is_ok_and(|found| found.state().name() == "CompleteCommit")
    });
    evict_idle_ids();
    assert_eq!(block_on(new_producer)?.producer_epoch, producer.producer_epoch + 1);

    // A renewal evicts only the ids whose last record its index has, and the index may lag behind the answer.
    eventually(|| {
        evict_idle_ids();
        shard.decoded() == 0
    });
    Ok(())
}

#[test]
fn a_partition_that_the_store_lacks_can_be_added_only_if_it_has_a_leader_and_was_not_deleted() -> Outcome {
    let (store, _) = with_orders(in_memory().markers(Arc::new(Transport::default())))?;
    let broker = store.broker();
    let producer = init(&broker, ID)?;
    store.delete_topic("orders")?;
    for (topic, code) in [
        ("unknown", UNKNOWN_TOPIC_OR_PARTITION),
        ("orders", UNKNOWN_TOPIC_OR_PARTITION),
        ("elsewhere", NO_ERROR),
    ] {
        let added = block_on(broker.add_partitions(ID, producer, &PartitionSet::from_iter([(topic, 0)]), V2));
        assert_eq!(added.err().map_or(NO_ERROR, |error| error.error_code()), code, "{topic}");
    }
    Ok(())
}

#[test]
fn a_group_has_a_coordinator_once_its_partition_has_a_leader() -> Outcome {
    let (store, ..) = leader(in_memory())?;
    let find = || store.broker().find_group_coordinator("billing").map_err(|error| error.error_code());
    assert_eq!(find(), Err(COORDINATOR_NOT_AVAILABLE));

    // Java's hash of the name is -109829509.
    let offsets = store.topic("__consumer_offsets", TopicConfig::consumer_offsets(4))?;
    offsets.partition(0)?.become_leader(0)?;
    assert_eq!(find(), Err(COORDINATOR_NOT_AVAILABLE));
    offsets.partition(1)?.become_leader(0)?;
    assert_eq!(find(), Ok(0));
    Ok(())
}

#[test]
fn a_replica_or_a_tool_lists_offsets_up_to_the_log_end_in_the_current_epoch() -> Outcome {
    const LATEST: i64 = -1;
    const FOLLOWER: i32 = 2;
    const TOOL: i32 = -2;
    let (store, _, [partition, _]) = leader(in_memory().clock(clock()))?;
    begin(&partition, PRODUCER, "unreplicated")?;
    partition.become_leader(1)?;

    let list = |replica_id, current_leader_epoch, timestamp| {
        let params = ListOffsetsParams { version: 7, replica_id, isolation_level: 1 };
        let wanted = ListOffsetsPartition { topic: "orders", partition: 0, current_leader_epoch, timestamp };
        let found = store.broker().list_offsets(&params, &[wanted]).remove(0);
        found.map(|found| found.map(|found| found.offset.0)).map_err(|error| error.error_code())
    };
    for replica_id in [FOLLOWER, TOOL] {
        assert_eq!(list(replica_id, 1, LATEST), Ok(Some(1)));
        assert_eq!(list(replica_id, 1, 0), Ok(Some(0)));
        assert_eq!(list(replica_id, 0, LATEST), Err(FENCED_LEADER_EPOCH));
    }
    Ok(())
}

#[test]
fn a_produce_with_the_batches_of_two_producers_appends_neither() -> Outcome {
    let (store, orders) = with_orders(in_memory())?;
    let broker = store.broker();
    let batches = [init(&broker, ID)?, PRODUCER].map(|producer| batch(producer, "key", "value"));
    let partitions = [0, 1].map(|partition| ProducePartition {
        topic: "orders",
        partition,
        records: &batches[partition as usize],
    });
    let params = ProduceParams { version: PRODUCE_V12, acks: -1, transactional_id: Some(ID) };
    for result in block_on(broker.produce(&params, &partitions)) {
        assert_eq!(result.err().map(|error| error.error_code()), Some(INVALID_PRODUCER_ID_MAPPING));
    }
    assert_eq!(orders.partition(0)?.offsets().log_end_offset, Offset(0));
    Ok(())
}
