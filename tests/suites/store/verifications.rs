//! A partition's leader whose coordinator is in another store.
//!
//! Before the first batch of a transaction, the leader asks the coordinator to *verify* that the transaction has the
//! partition (KIP-890). The tests carry that request, or answer it themselves.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};

use redrive::TransactionVersion::{V0, V2};
use redrive::coordinator::{Authorizer, MarkerResponse, MarkerSender, PartitionLeader, ProducerIds};
use redrive::{
    Broker, EndedTransaction, PartitionSet, ProduceParams, ProducePartition, ProducerId, ProducerIdAndEpoch,
    StoreError, StoreOptions, TopicConfig, TopicPartition, VerificationRequest, VerificationResponse,
    VerificationSender, block_on,
};

use super::client::marker;
use super::protocol::{
    CLUSTER_AUTHORIZATION_FAILED, CONCURRENT_TRANSACTIONS, COORDINATOR_LOAD_IN_PROGRESS,
    COORDINATOR_NOT_AVAILABLE, INVALID_PRODUCER_EPOCH, INVALID_PRODUCER_ID_MAPPING, INVALID_TXN_STATE,
    NO_ERROR, NOT_COORDINATOR, NOT_ENOUGH_REPLICAS, NOT_LEADER_OR_FOLLOWER, OPERATION_NOT_ATTEMPTED, PRODUCE,
    PRODUCE_V9, PRODUCE_V11, PRODUCE_V12, PRODUCER_FENCED, TOPIC_AUTHORIZATION_FAILED, TRANSACTION_ABORTABLE,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED, TXN_OFFSET_COMMIT, UNKNOWN_SERVER_ERROR,
};
use super::support::{ABORT, DIR, Outcome, STATE, batch, in_memory, init, poll_once, with_orders};

const ID: &[u8] = b"billing";
const TXN_OFFSET_COMMIT_V5: i16 = 5;
const ADD_PARTITIONS_TO_TXN_V3: i16 = 3;
const ACKS_ALL: i16 = -1;

/// Keeps each request until the test answers it.
#[derive(Default)]
struct Network(Mutex<Vec<(VerificationRequest, VerificationResponse)>>);

impl VerificationSender for Network {
    fn send(&self, _: i32, request: VerificationRequest, response: VerificationResponse) {
        self.0.lock().expect("a lock").push((request, response));
    }
}

impl MarkerSender for Network {
    fn leader(&self, _: &TopicPartition) -> PartitionLeader {
        PartitionLeader::Broker(1)
    }

    fn send(&self, _: i32, _: &[EndedTransaction], _: MarkerResponse) {}
}

impl ProducerIds for Network {
    fn next(&self) -> Option<ProducerId> {
        None
    }
}

/// Lets only this principal write.
struct Only(&'static str);

impl Authorizer for Only {
    fn may_write(&self, principal: &str, _: &[u8]) -> bool {
        principal == self.0
    }

    fn may_describe(&self, _: &str, _: &[u8]) -> bool {
        true
    }

    fn may_describe_topic(&self, _: &str, _: &[u8]) -> bool {
        true
    }
}

fn start(future: Pin<&mut impl Future>) {
    assert!(poll_once(future).is_pending());
}

/// Opens a store that leads everything but `__transaction_state`.
fn leader(options: StoreOptions) -> Outcome<Broker> {
    let (store, _) = with_orders(options.replicated())?;
    store.topic("__consumer_offsets", TopicConfig::consumer_offsets(1))?;
    for partition in store.broker().partitions().iter().filter(|one| one.topic_partition().topic != STATE) {
        partition.become_leader(0)?;
    }
    Ok(store.broker())
}

/// The two stores, and a producer that uses both.
struct Pair {
    network: Arc<Network>,
    leader: Broker,
    coordinator: Broker,
    producer: ProducerIdAndEpoch,
}

impl Pair {
    /// The producer has added partition 0.
    fn new(options: StoreOptions) -> Outcome<Self> {
        let network = Arc::new(Network::default());
        let leader = leader(
            options.markers(network.clone()).producer_ids(network.clone()).verifications(network.clone()),
        )?;

        let (store, _) = with_orders(in_memory().authorizer(Arc::new(Only("client"))))?;
        let coordinator = store.broker();
        let client = coordinator.with_principal("client");
        let producer = init(&client, ID)?;
        block_on(client.add_partitions(ID, producer, &PartitionSet::from_iter([("orders", 0)]), V0))?;
        Ok(Self { network, leader, coordinator, producer })
    }

    /// Produces to both partitions, and returns their error codes.
    async fn produce(&self, version: i16) -> Vec<i16> {
        let records = &batch(self.producer, "k", "v");
        let params = ProduceParams { version, acks: ACKS_ALL, transactional_id: Some(ID) };
        let partitions = [0, 1].map(|partition| ProducePartition { topic: "orders", partition, records });

        let results = self.leader.produce(&params, &partitions).await;
        results
            .into_iter()
            .map(|result| result.err().map_or(NO_ERROR, |error| error.error_code_for(PRODUCE, version)))
            .collect()
    }

    /// Runs a call that sends exactly one request. If `answer` returns `None`, the response handle is dropped.
    fn run<T>(
        &self,
        call: impl Future<Output = T>,
        answer: impl FnOnce(&VerificationRequest) -> Option<Vec<i16>>,
    ) -> T {
        let mut call = pin!(call);
        start(call.as_mut());

        let (request, response) = self.network.0.lock().expect("a lock").pop().expect("a request");
        match answer(&request) {
            Some(codes) => response.answer(codes),
            None => drop(response),
        }

        let result = block_on(call);
        assert!(self.network.0.lock().expect("a lock").is_empty());
        result
    }

    /// The real coordinator's answer.
    fn ask(&self, request: &VerificationRequest) -> Option<Vec<i16>> {
        Some(block_on(self.coordinator.verify_transaction(request)))
    }

    /// Appends an offset of `group`, and returns the error code.
    fn commit_offset(&self, transaction: redrive::OffsetsTransaction) -> i16 {
        let offsets = [(TopicPartition::new("orders", 0), redrive::OffsetCommit::new(1, 0))];
        let partition = block_on(self.leader.group_partition("group")).expect("a load");
        partition
            .commit("group", &offsets, Some(transaction))
            .err()
            .map_or(NO_ERROR, |error| error.error_code())
    }

    fn write_abort_marker(&self, topic: &str, coordinator_epoch: i32) {
        let mut ended = [marker(self.producer, ABORT, topic, &[0])];
        ended[0].marker.end.coordinator_epoch = coordinator_epoch;
        let partition = self.leader.partition(topic, 0).expect("a partition");
        let end_before = partition.offsets().log_end_offset;

        // No replica acknowledges the marker, so the request has no result. The log shows that it was accepted.
        start(pin!(self.leader.write_markers(&ended)));
        assert!(partition.offsets().log_end_offset > end_before);
    }
}

#[test]
fn a_produce_asks_once_for_all_partitions_and_not_for_an_open_transaction() -> Outcome {
    // The producer has not added partition 1.
    for (version, second_code) in
        [(PRODUCE_V9, INVALID_TXN_STATE), (PRODUCE_V11, TRANSACTION_ABORTABLE), (PRODUCE_V12, NO_ERROR)]
    {
        let pair = Pair::new(in_memory())?;
        assert_eq!(pair.run(pair.produce(version), |request| pair.ask(request)), [NO_ERROR, second_code]);

        if version == PRODUCE_V12 {
            assert_eq!(block_on(pair.produce(version)), [NO_ERROR; 2]);
            assert!(pair.network.0.lock().expect("a lock").is_empty());
        }
    }
    Ok(())
}

#[test]
fn a_coordinators_error_reaches_the_client_as_kafkas_code() -> Outcome {
    /// The coordinator's answer, and the code that each request of a client then gets.
    struct Case {
        name: &'static str,
        answer: Option<i16>,
        produce_v9: i16,
        produce_v12: i16,
        txn_offset_commit: i16,
    }
    let cases = [
        Case {
            name: "it is unreachable",
            answer: None,
            produce_v9: NOT_ENOUGH_REPLICAS,
            produce_v12: NOT_ENOUGH_REPLICAS,
            txn_offset_commit: COORDINATOR_LOAD_IN_PROGRESS,
        },
        Case {
            name: "it loads",
            answer: Some(COORDINATOR_LOAD_IN_PROGRESS),
            produce_v9: NOT_ENOUGH_REPLICAS,
            produce_v12: NOT_ENOUGH_REPLICAS,
            txn_offset_commit: COORDINATOR_LOAD_IN_PROGRESS,
        },
        Case {
            name: "it is unavailable",
            answer: Some(COORDINATOR_NOT_AVAILABLE),
            produce_v9: NOT_ENOUGH_REPLICAS,
            produce_v12: NOT_ENOUGH_REPLICAS,
            txn_offset_commit: COORDINATOR_NOT_AVAILABLE,
        },
        Case {
            name: "it has moved",
            answer: Some(NOT_COORDINATOR),
            produce_v9: NOT_ENOUGH_REPLICAS,
            produce_v12: NOT_ENOUGH_REPLICAS,
            txn_offset_commit: NOT_COORDINATOR,
        },
        Case {
            name: "it refuses the broker",
            answer: Some(CLUSTER_AUTHORIZATION_FAILED),
            produce_v9: INVALID_TXN_STATE,
            produce_v12: INVALID_TXN_STATE,
            txn_offset_commit: INVALID_TXN_STATE,
        },
        Case {
            name: "it does not know the producer",
            answer: Some(INVALID_PRODUCER_ID_MAPPING),
            produce_v9: INVALID_PRODUCER_ID_MAPPING,
            produce_v12: INVALID_PRODUCER_ID_MAPPING,
            txn_offset_commit: INVALID_PRODUCER_ID_MAPPING,
        },
        Case {
            name: "it is busy",
            answer: Some(CONCURRENT_TRANSACTIONS),
            produce_v9: NOT_ENOUGH_REPLICAS,
            produce_v12: CONCURRENT_TRANSACTIONS,
            txn_offset_commit: COORDINATOR_NOT_AVAILABLE,
        },
        Case {
            name: "it has fenced the producer",
            answer: Some(PRODUCER_FENCED),
            produce_v9: INVALID_PRODUCER_EPOCH,
            produce_v12: INVALID_PRODUCER_EPOCH,
            txn_offset_commit: INVALID_PRODUCER_EPOCH,
        },
    ];

    let pair = Pair::new(in_memory())?;
    for Case { name, answer, produce_v9, produce_v12, txn_offset_commit } in cases {
        let answer = |request: &VerificationRequest| answer.map(|code| vec![code; request.partitions.len()]);
        assert_eq!(pair.run(pair.produce(PRODUCE_V9), answer)[0], produce_v9, "{name}");
        assert_eq!(pair.run(pair.produce(PRODUCE_V12), answer)[0], produce_v12, "{name}");

        let error =
            pair.run(pair.leader.verify_offsets(ID, pair.producer, "group", V2), answer).expect_err(name);
        assert_eq!(
            error.error_code_for(TXN_OFFSET_COMMIT, TXN_OFFSET_COMMIT_V5),
            txn_offset_commit,
            "{name}"
        );
    }

    let codes = pair.run(pair.produce(PRODUCE_V12), |_| Some(vec![NO_ERROR]));
    assert_eq!(codes, [UNKNOWN_SERVER_ERROR; 2], "a code is missing");
    assert_eq!(pair.leader.partition("orders", 0)?.offsets().log_end_offset.0, 0);
    Ok(())
}

#[test]
fn a_verification_without_an_answer_times_out() -> Outcome {
    let pair = Pair::new(in_memory().set("request.timeout.ms", 1))?;
    assert_eq!(block_on(pair.produce(PRODUCE_V12)), [NOT_ENOUGH_REPLICAS; 2]);
    Ok(())
}

#[test]
fn an_answer_that_comes_after_the_abort_starts_no_transaction() -> Outcome {
    let pair = Pair::new(in_memory())?;
    let codes = pair.run(pair.produce(PRODUCE_V9), |request| {
        pair.ask(request).inspect(|_| pair.write_abort_marker("orders", 0))
    });
    assert_eq!(codes[0], INVALID_TXN_STATE);
    Ok(())
}

#[test]
fn a_deposed_coordinator_confirms_no_transaction_that_its_successor_has_aborted() -> Outcome {
    let pair = Pair::new(in_memory())?;
    pair.write_abort_marker("orders", 1);
    assert_eq!(pair.run(pair.produce(PRODUCE_V9), |request| pair.ask(request)), [NOT_ENOUGH_REPLICAS; 2]);
    Ok(())
}

#[test]
fn an_answer_for_an_earlier_leadership_starts_no_transaction() -> Outcome {
    let pair = Pair::new(in_memory())?;
    let partition = pair.leader.partition("orders", 0)?;
    let codes = pair.run(pair.produce(PRODUCE_V12), |request| {
        partition.become_follower().and_then(|()| partition.become_leader(2)).expect("an election");
        pair.ask(request)
    });
    assert_eq!(codes, [NOT_LEADER_OR_FOLLOWER, NO_ERROR]);
    Ok(())
}

#[test]
fn the_leader_refuses_an_unauthorized_client_without_asking() -> Outcome {
    let pair = Pair::new(in_memory().authorizer(Arc::new(Only("another"))))?;
    assert_eq!(block_on(pair.produce(PRODUCE_V12)), [TRANSACTIONAL_ID_AUTHORIZATION_FAILED; 2]);
    Ok(())
}

#[test]
fn late_offsets_join_their_own_transaction_but_not_the_next() -> Outcome {
    for (has_ended, expected) in [(false, None), (true, Some(CONCURRENT_TRANSACTIONS))] {
        let pair = Pair::new(in_memory())?;
        let group = block_on(pair.leader.group_partition("group"))?;
        let offsets = [(TopicPartition::new("orders", 0), redrive::OffsetCommit::new(1, 0))];
        let verify = || pair.leader.verify_offsets(ID, pair.producer, "group", V0);
        let verified = || pair.run(verify(), |_| Some(vec![NO_ERROR]));
        let commit = |transaction| group.commit("group", &offsets, Some(transaction)).map(drop);

        // One request is held during its verification, and another after it.
        let mut verifying = pin!(verify());
        start(verifying.as_mut());
        let (_, response) = pair.network.0.lock().expect("a lock").pop().expect("a request");
        response.answer(vec![NO_ERROR]);
        let held = verified()?;

        // The client repeats its request, and may go on to its next transaction.
        commit(verified()?)?;
        if has_ended {
            pair.write_abort_marker("__consumer_offsets", 1);
            commit(verified()?)?;
        }

        assert_eq!(block_on(verifying).err().map(|error| error.error_code()), expected);
        assert_eq!(commit(held).err().map(|error| error.error_code()), expected);
    }
    Ok(())
}

#[test]
fn verified_offsets_are_refused_in_a_later_leadership() -> Outcome {
    let pair = Pair::new(in_memory())?;
    let verify = || pair.leader.verify_offsets(ID, pair.producer, "group", V0);
    let opening = pair.run(verify(), |_| Some(vec![NO_ERROR]))?;
    assert_eq!(pair.commit_offset(opening), NO_ERROR);

    // The transaction is open, so this request has no guard that the election could cancel.
    let held = block_on(verify())?;
    let partition = pair.leader.partition("__consumer_offsets", 0)?;
    partition.become_follower()?;
    partition.become_leader(1)?;
    assert_eq!(pair.commit_offset(held), NOT_LEADER_OR_FOLLOWER);
    Ok(())
}

#[test]
fn in_version_2_the_previous_marker_does_not_outdate_verified_offsets() -> Outcome {
    let pair = Pair::new(in_memory())?;
    let verify = || pair.leader.verify_offsets(ID, pair.producer, "group", V2);
    let mut early = pin!(verify());
    start(early.as_mut());
    let (_, response) = pair.network.0.lock().expect("a lock").pop().expect("a request");

    pair.write_abort_marker("__consumer_offsets", 0);
    response.answer(vec![NO_ERROR]);
    let opening = pair.run(verify(), |_| Some(vec![NO_ERROR]))?;
    assert_eq!(pair.commit_offset(opening), NO_ERROR);
    assert_eq!(pair.commit_offset(block_on(early)?), NO_ERROR);
    Ok(())
}

#[test]
fn a_missing_transport_is_named_in_the_error() -> Outcome {
    let pair = Pair { leader: leader(in_memory())?, ..Pair::new(in_memory())? };
    assert_eq!(block_on(pair.produce(PRODUCE_V12)), [NOT_LEADER_OR_FOLLOWER; 2]);
    let error =
        block_on(pair.leader.verify_offsets(ID, pair.producer, "group", V2)).expect_err("no coordinator");
    assert!(error.to_string().contains("StoreOptions::verifications"), "{error}");

    let opened = in_memory().verifications(pair.network).open(DIR);
    assert!(matches!(opened, Err(StoreError::InvalidConfig(reason)) if reason.contains("markers")));
    Ok(())
}

#[test]
fn a_client_cannot_add_an_internal_topic_to_its_transaction() -> Outcome {
    let pair = Pair::new(in_memory())?;
    let partitions = [(STATE, 0), ("__consumer_offsets", 0), ("orders", 0)];
    let results =
        block_on(pair.leader.add_partitions_to_txn(ID, pair.producer, &partitions, ADD_PARTITIONS_TO_TXN_V3));

    let codes = Vec::from_iter(results.into_iter().map(|result| result.map_err(|error| error.error_code())));
    assert_eq!(
        codes,
        [TOPIC_AUTHORIZATION_FAILED, TOPIC_AUTHORIZATION_FAILED, OPERATION_NOT_ATTEMPTED].map(Err)
    );
    Ok(())
}
