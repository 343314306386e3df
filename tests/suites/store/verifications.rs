//! A partition's leader whose coordinator is in another store.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use redrive::TransactionVersion::{V0, V2};
use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::coordinator::{Authorizer, MarkerResponse, MarkerSender, PartitionLeader, ProducerIds};
use redrive::{
    Broker, EndedTransaction, PartitionSet, ProduceParams, ProducePartition, ProducerId, ProducerIdAndEpoch,
    StoreError, StoreOptions, TopicConfig, TopicPartition, VerificationRequest, VerificationResponse,
    VerificationSender, block_on,
};

use super::support::{DIR, Outcome, STATE, batch, in_memory, init, with_orders};

const ID: &[u8] = b"billing";
const PRODUCE: i16 = 0;
const TXN_OFFSET_COMMIT: i16 = 28;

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
    assert!(future.poll(&mut Context::from_waker(Waker::noop())).is_pending());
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
        let coordinator = with_orders(in_memory().authorizer(Arc::new(Only("client"))))?.0.broker();
        let client = coordinator.with_principal("client");
        let producer = init(&client, ID)?;
        block_on(client.add_partitions(ID, producer, &PartitionSet::from_iter([("orders", 0)]), V0))?;
        Ok(Self { network, leader, coordinator, producer })
    }

    /// Produces to both partitions, and returns their error codes.
    async fn produce(&self, version: i16) -> Vec<i16> {
        let records = &batch(self.producer, "k", "v");
        let params = ProduceParams { version, acks: -1, transactional_id: Some(ID) };
        let partitions = [0, 1].map(|partition| ProducePartition { topic: "orders", partition, records });
        let results = self.leader.produce(&params, &partitions).await;
        results
            .into_iter()
            .map(|result| result.err().map_or(0, |error| error.error_code_for(PRODUCE, version)))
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

    fn ask(&self, request: &VerificationRequest) -> Option<Vec<i16>> {
        Some(block_on(self.coordinator.verify_transaction(request)))
    }

    fn write_abort_marker(&self, coordinator_epoch: i32) {
        let ProducerIdAndEpoch { producer_id, producer_epoch } = self.producer;
        let end = EndTransactionMarker { committed: false, coordinator_epoch };
        let marker = TransactionMarker { producer_id, producer_epoch, end };
        let partitions = vec![TopicPartition::new("orders", 0)];
        start(pin!(self.leader.write_markers(&[EndedTransaction {
            marker,
            transaction_version: 0,
            partitions
        }])));
    }
}

#[test]
fn a_produce_asks_once_for_all_partitions_and_not_for_an_open_transaction() -> Outcome {
    for (version, expected) in [(9, [0, 48]), (11, [0, 120]), (12, [0, 0])] {
        let pair = Pair::new(in_memory())?;
        assert_eq!(pair.run(pair.produce(version), |request| pair.ask(request)), expected);
        if version == 12 {
            assert_eq!(block_on(pair.produce(version)), [0, 0]);
            assert!(pair.network.0.lock().expect("a lock").is_empty());
        }
    }
    Ok(())
}

#[test]
fn a_coordinators_error_reaches_the_client_as_kafkas_code() -> Outcome {
    let pair = Pair::new(in_memory())?;
    // The expected codes are for Produce 9, Produce 12 and TxnOffsetCommit 5.
    for (case, code, expected) in [
        ("it is unreachable", None, [19, 19, 14]),
        ("it loads", Some(14), [19, 19, 14]),
        ("it is unavailable", Some(15), [19, 19, 15]),
        ("it has moved", Some(16), [19, 19, 16]),
        ("it refuses the broker", Some(31), [48, 48, 48]),
        ("it does not know the producer", Some(49), [49, 49, 49]),
        ("it is busy", Some(51), [19, 51, 15]),
        ("it has fenced the producer", Some(90), [47, 47, 47]),
    ] {
        let answer = |request: &VerificationRequest| code.map(|code| vec![code; request.partitions.len()]);
        let [old, new] = [9, 12].map(|version| pair.run(pair.produce(version), answer)[0]);
        let offsets = pair.run(pair.leader.verify_offsets(ID, pair.producer, "group", V2), answer);
        assert_eq!(
            [old, new, offsets.expect_err(case).error_code_for(TXN_OFFSET_COMMIT, 5)],
            expected,
            "{case}"
        );
    }
    assert_eq!(pair.run(pair.produce(12), |_| Some(vec![0])), [-1, -1], "a code is missing");
    assert_eq!(pair.leader.partition("orders", 0)?.offsets().log_end_offset.0, 0);
    Ok(())
}

#[test]
fn a_verification_without_an_answer_times_out() -> Outcome {
    let pair = Pair::new(in_memory().set("request.timeout.ms", 1))?;
    assert_eq!(block_on(pair.produce(12)), [19, 19]);
    Ok(())
}

#[test]
fn an_answer_that_comes_after_the_abort_starts_no_transaction() -> Outcome {
    let pair = Pair::new(in_memory())?;
    let codes =
        pair.run(pair.produce(9), |request| pair.ask(request).inspect(|_| pair.write_abort_marker(0)));
    assert_eq!(codes[0], 48);
    Ok(())
}

#[test]
fn a_deposed_coordinator_confirms_no_transaction_that_its_successor_has_aborted() -> Outcome {
    let pair = Pair::new(in_memory())?;
    pair.write_abort_marker(1);
    assert_eq!(pair.run(pair.produce(9), |request| pair.ask(request)), [19, 19]);
    Ok(())
}

#[test]
fn an_answer_for_an_earlier_leadership_starts_no_transaction() -> Outcome {
    let pair = Pair::new(in_memory())?;
    let partition = pair.leader.partition("orders", 0)?;
    let codes = pair.run(pair.produce(12), |request| {
        partition.become_follower().and_then(|()| partition.become_leader(2)).expect("an election");
        pair.ask(request)
    });
    assert_eq!(codes, [6, 0]);
    Ok(())
}

#[test]
fn the_leader_refuses_an_unauthorized_client_without_asking() -> Outcome {
    let pair = Pair::new(in_memory().authorizer(Arc::new(Only("another"))))?;
    assert_eq!(block_on(pair.produce(12)), [53, 53]);
    Ok(())
}

#[test]
fn a_missing_transport_is_named_in_the_error() -> Outcome {
    let pair = Pair { leader: leader(in_memory())?, ..Pair::new(in_memory())? };
    assert_eq!(block_on(pair.produce(12)), [6, 6]);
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
    let results = block_on(pair.leader.add_partitions_to_txn(ID, pair.producer, &partitions, 3));
    let codes = Vec::from_iter(results.into_iter().map(|result| result.map_err(|error| error.error_code())));
    assert_eq!(codes, [Err(29), Err(29), Err(55)]);
    Ok(())
}
