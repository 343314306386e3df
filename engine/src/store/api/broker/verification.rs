//! Both sides of a [verification](VerificationSender): the partition's leader that asks, and the coordinator that
//! answers.
//!
//! If a verification fails, the client gets the same error code as from Kafka:
//!
//! | the coordinator | Produce | TxnOffsetCommit |
//! |---|---|---|
//! | still loads after `redrive.hold.max.ms` | NOT_ENOUGH_REPLICAS (19) | COORDINATOR_LOAD_IN_PROGRESS (14); before version 2, COORDINATOR_NOT_AVAILABLE (15) |
//! | is unreachable, or silent for `request.timeout.ms` | NOT_ENOUGH_REPLICAS | as above |
//! | is unknown | NOT_ENOUGH_REPLICAS | COORDINATOR_NOT_AVAILABLE |
//! | has moved | NOT_ENOUGH_REPLICAS | NOT_COORDINATOR (16) |
//! | has fenced the producer | INVALID_PRODUCER_EPOCH (47) | INVALID_PRODUCER_EPOCH |
//! | lacks the partition in the transaction | TRANSACTION_ABORTABLE (120); before version 11, INVALID_TXN_STATE (48) | TRANSACTION_ABORTABLE; before version 4, INVALID_TXN_STATE |
//! | is on another broker, and `verifications` is not set | NOT_LEADER_OR_FOLLOWER (6) | NOT_COORDINATOR |

use std::time::Instant;

use super::broker::Broker;
use crate::coordinator::{
    CoordinatorError, PartitionLeader, PartitionSet, ProducerIdAndEpoch, Shard, TransactionVersion,
};
use crate::format::batch::BatchFrame;
use crate::format::error::kafka;
use crate::format::transaction_log::{TRANSACTION_STATE_TOPIC, partition_for};
use crate::format::types::TopicPartition;
use crate::log::AppendError;
use crate::log::producer_state::VerificationGuard;
use crate::store::config::verification_sender::{
    VerificationRequest, VerificationResponse, VerificationSender,
};
use crate::store::coordinator::requests::Requests;
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::Partition;
use crate::store::task::{oneshot, unless};

/// A transactional batch that waits to be appended.
#[derive(Clone, Copy)]
pub(crate) struct UnverifiedBatch<'a> {
    pub(crate) partition: &'a Partition,
    pub(crate) producer: ProducerIdAndEpoch,
    pub(crate) base_sequence: i32,
}

impl<'a> UnverifiedBatch<'a> {
    /// Returns `None` unless the bytes start with a transactional batch.
    pub(super) fn parse(partition: &'a Partition, bytes: &[u8]) -> Option<Self> {
        let (frame, _) = BatchFrame::parse(bytes).ok()?;
        let producer =
            ProducerIdAndEpoch { producer_id: frame.producer_id(), producer_epoch: frame.producer_epoch() };
        frame.is_transactional().then(|| Self { partition, producer, base_sequence: frame.base_sequence() })
    }

    fn start_verification(&self, version: TransactionVersion) -> Result<Option<VerificationGuard>> {
        let guard = self.partition.log().start_verification(
            self.producer.producer_id,
            self.base_sequence,
            self.producer.producer_epoch,
            version == TransactionVersion::V2,
            self.partition.0.context.now_ms(),
        );
        Ok(guard.map_err(AppendError::from)?)
    }
}

impl Broker {
    /// Handles another broker's AddPartitionsToTxn, which its [`VerificationSender`] has sent, and returns Kafka's
    /// error code for each partition, in order. Like a client's request, it is held during a load.
    ///
    /// The other broker has authorized its client, so this call does not. Accept it only from brokers.
    #[must_use = "each partition can fail on its own; check each error code"]
    pub async fn verify_transaction(&self, request: &VerificationRequest) -> Vec<i16> {
        let requests = Requests { is_authorized: true, ..self.requests.clone() };
        let code = |result: Result<()>| match result {
            Ok(()) => kafka::NONE,
            Err(error) => kafka::for_coordinator(error.error_code()),
        };
        self.ask_own_coordinator(&requests, request).await.into_iter().map(code).collect()
    }

    /// Verifies the batches of one producer, with one request to the coordinator. Returns the guard for each batch's
    /// append, in order. A batch whose transaction is already open in its partition needs no request and no guard.
    pub(crate) async fn verify(
        &self,
        id: &[u8],
        version: TransactionVersion,
        batches: &[UnverifiedBatch<'_>],
    ) -> Vec<Result<Option<VerificationGuard>>> {
        let options = &self.requests.catalog.context.options;
        if !options.authorizer.may_write(&self.requests.principal, id) {
            return vec![Err(CoordinatorError::TransactionalIdAuthorizationFailed.into()); batches.len()];
        }

        // Take the guards before asking. A marker that overtakes the answer then invalidates its guard.
        let mut guards = Vec::with_capacity(batches.len());
        let mut asked = Vec::new();
        for (index, batch) in batches.iter().enumerate() {
            let role = batch.partition.role();
            let guard = batch.start_verification(version);
            if matches!(guard, Ok(Some(_))) {
                asked.push((index, role));
            }
            guards.push(guard);
        }

        if let Some(&(first, _)) = asked.first() {
            let producer = batches[first].producer;
            let verify_only = version != TransactionVersion::V2;
            let mut request = VerificationRequest::new(id.to_vec(), producer, Vec::new(), verify_only);
            for (index, _) in &asked {
                let partition = batches[*index].partition;
                request.partitions.push(partition.topic_partition().clone());
                if options.verifications.is_some() {
                    let epoch = partition.log().coordinator_epoch(producer.producer_id);
                    request.coordinator_epoch = request.coordinator_epoch.max(epoch);
                }
            }

            let answers = match &options.verifications {
                Some(sender) => self.ask_any_coordinator(&**sender, request).await,
                None => self.ask_own_coordinator(&self.requests, &request).await,
            };
            for ((index, role), answer) in asked.into_iter().zip(answers) {
                if let Err(error) = answer.and_then(|()| batches[index].partition.check_role(role)) {
                    guards[index] = Err(error);
                }
            }
        }
        guards
    }

    /// Returns this store's answer for each partition.
    async fn ask_own_coordinator(
        &self,
        requests: &Requests,
        request: &VerificationRequest,
    ) -> Vec<Result<()>> {
        let missing = self.missing_partitions(requests, request).await;
        let answer = |name: &TopicPartition| match &missing {
            Ok(missing) if missing.contains(name.topic.as_bytes(), name.partition) => {
                Err(CoordinatorError::TransactionAbortable.into())
            }
            Ok(_) => Ok(()),
            Err(error) => Err(error.clone()),
        };
        request.partitions.iter().map(answer).collect()
    }

    /// Adds the partitions if the request allows it, and returns those that are not in the transaction.
    async fn missing_partitions(
        &self,
        requests: &Requests,
        request: &VerificationRequest,
    ) -> Result<PartitionSet> {
        let id = &request.transactional_id;
        let names = request.partitions.iter().map(|name| (&name.topic, name.partition));
        let partitions = PartitionSet::from_iter(names);

        // In transaction version 2 every marker fences the producer's epoch, so a deposed coordinator can do no harm.
        if !request.verify_only {
            self.check_addable(&partitions)?;
            requests.add(id, request.producer, &partitions, TransactionVersion::V2).await?;
            return Ok(PartitionSet::default());
        }

        let verify = |shard: &Shard| {
            if shard.leadership().epoch < request.coordinator_epoch {
                return Err(CoordinatorError::NotCoordinator);
            }
            shard.verify_partitions(id, request.producer, &partitions)
        };
        requests.verify(id, verify).await
    }

    /// Returns the answer for each partition from the id's coordinator, in this store or in another.
    async fn ask_any_coordinator(
        &self,
        sender: &dyn VerificationSender,
        request: VerificationRequest,
    ) -> Vec<Result<()>> {
        let context = &self.requests.catalog.context;
        let count = request.partitions.len();
        let number = partition_for(&request.transactional_id, context.settings.coordinator.partition_count);
        let coordinator = TopicPartition::new(TRANSACTION_STATE_TOPIC, number);
        let is_local =
            self.partition(TRANSACTION_STATE_TOPIC, number).is_ok_and(|state| state.leader_epoch().is_some());
        let markers = context.options.markers.as_ref().expect("the open has checked the options");

        let codes = if is_local {
            self.verify_transaction(&request).await
        } else if let PartitionLeader::Broker(broker) = markers.leader(&coordinator) {
            let (response, answer) = oneshot();
            sender.send(broker, request, VerificationResponse(response));
            let timeout = context.sleep_until(Instant::now() + context.request_timeout());
            match unless(timeout, answer).await.flatten() {
                Some(codes) if codes.len() == count => codes,
                Some(codes) => {
                    let codes = codes.len();
                    tracing::error!(
                        broker,
                        partitions = count,
                        codes,
                        "a verification needs one code for each partition"
                    );
                    vec![kafka::UNKNOWN_SERVER_ERROR; count]
                }
                None => vec![kafka::NETWORK_EXCEPTION; count],
            }
        } else {
            vec![kafka::COORDINATOR_NOT_AVAILABLE; count]
        };
        codes.into_iter().map(|code| result_of(code, &coordinator)).collect()
    }
}

/// Converts a coordinator's error code. A refusal of the producer is the same error as without a transport.
fn result_of(code: i16, coordinator: &TopicPartition) -> Result<()> {
    let refusal = match code {
        kafka::NONE => return Ok(()),
        kafka::PRODUCER_FENCED => CoordinatorError::ProducerFenced,
        kafka::TRANSACTION_ABORTABLE => CoordinatorError::TransactionAbortable,
        kafka::CONCURRENT_TRANSACTIONS => CoordinatorError::ConcurrentTransactions,
        kafka::INVALID_PRODUCER_ID_MAPPING => CoordinatorError::InvalidProducerIdMapping,
        // The broker lacks a permission, which Kafka does not report as the client's.
        kafka::CLUSTER_AUTHORIZATION_FAILED => CoordinatorError::InvalidTxnState,
        code => return Err(StoreError::Unverified { coordinator: coordinator.clone(), code }),
    };
    Err(refusal.into())
}
