//! A Produce request, and the broker's handler for it. The handler also checks two rules:
//!
//! - A request sends at most one verification to the coordinator, and none if it only continues an open transaction.
//! - A healthy node that leads a partition throughout the request does not answer NOT_LEADER_OR_FOLLOWER.

use redrive::batch::BatchFrame;
use redrive::error::{error_code, error_code_for};
use redrive::{
    Ack, Clock, ProduceParams, ProducePartition, ProducerIdAndEpoch, StoreError, SystemClock, TopicPartition,
    VerificationRequest,
};

use super::network::VERIFICATIONS;
use super::node::Node;
use super::plan::Bug;
use crate::rules::{Checked, Invariant};

/// The API key.
const PRODUCE: i16 = 0;
const ACKS_ALL: i16 = -1;

#[derive(Clone)]
pub(super) struct Produce {
    pub(super) transactional_id: String,
    pub(super) producer: ProducerIdAndEpoch,
    pub(super) version: i16,
    pub(super) batches: Vec<(TopicPartition, Vec<u8>)>,
    /// Whether all its partitions have acknowledged an earlier batch of the transaction.
    pub(super) is_open: bool,
}

impl Produce {
    /// The broker's handler. Returns each partition's base offset or error code.
    pub(super) async fn handle(self, node: &Node) -> Vec<(TopicPartition, Result<i64, i16>)> {
        let cluster = &node.link.cluster;
        let epochs = Vec::from_iter(self.batches.iter().map(|(name, _)| node.partition(name).leader_epoch()));
        VERIFICATIONS.set(0);
        let appended = self.append(node).await;
        cluster.report(self.check_verifications(&appended));

        let mut results = Vec::new();
        for (((name, _), ack), epoch) in self.batches.iter().zip(appended).zip(epochs) {
            let acknowledged = async { ack?.await }.await;
            let result = acknowledged.map(|info| info.first_offset.0).map_err(|error| {
                match cluster.has_bug(Bug::MovedCoordinatorMeansNotLeader) {
                    true => error_code_for(error.error_code(), PRODUCE, self.version),
                    false => error.error_code_for(PRODUCE, self.version),
                }
            });

            let leads =
                epoch.is_some() && epoch == node.partition(name).leader_epoch() && node.link.is_healthy();
            let denies = result == Err(error_code("NOT_LEADER_OR_FOLLOWER"));
            cluster.report(
                Invariant::Protocol.require(!(leads && denies), || format!("the leader of {name} denies it")),
            );
            results.push((name.clone(), result));
        }
        results
    }

    fn check_verifications(&self, appended: &[Result<Ack, StoreError>]) -> Checked {
        // A duplicate or a rejected batch may have arrived after the end of its transaction.
        let continues =
            self.is_open && appended.iter().all(|ack| ack.as_ref().is_ok_and(|ack| !ack.info.is_duplicate));
        let sent = VERIFICATIONS.get();
        let allowed = if continues { 0 } else { 1 };
        Invariant::Protocol.require(sent <= allowed, || {
            format!("a Produce has sent {sent} verifications instead of {allowed}")
        })
    }

    /// Calls `produce`, with the planted bugs around it.
    async fn append(&self, node: &Node) -> Vec<Result<Ack, StoreError>> {
        let cluster = &node.link.cluster;
        let id = self.transactional_id.clone().into_bytes();
        let params = ProduceParams { version: self.version, acks: ACKS_ALL, transactional_id: Some(&id) };
        let partitions = Vec::from_iter(self.batches.iter().map(|(name, records)| ProducePartition {
            topic: &name.topic,
            partition: name.partition,
            records,
        }));

        if self.is_open && cluster.has_bug(Bug::AsksForOpenTransaction) {
            let names = self.batches.iter().map(|(name, _)| name.clone()).collect();
            let verify_only = true;
            let codes = node
                .broker
                .verify_transaction(&VerificationRequest::new(id.clone(), self.producer, names, verify_only))
                .await;
            assert_eq!(codes.len(), self.batches.len());
            VERIFICATIONS.set(1);
        }

        let per_call = if cluster.has_bug(Bug::AsksForEachPartition) { 1 } else { partitions.len() };
        let mut appended = Vec::new();
        for partitions in partitions.chunks(per_call) {
            appended.extend(node.broker.produce(&params, partitions).await);
        }

        for ((name, batch), result) in self.batches.iter().zip(&mut appended) {
            if cluster.has_bug(Bug::TakesGuardAfterAnswer) && matches!(result, Err(StoreError::Rejected(_))) {
                *result = self.append_with_new_guard(node, name, batch);
            }
        }
        appended
    }

    /// Imitates [`Bug::TakesGuardAfterAnswer`].
    fn append_with_new_guard(
        &self,
        node: &Node,
        name: &TopicPartition,
        batch: &[u8],
    ) -> Result<Ack, StoreError> {
        let ProducerIdAndEpoch { producer_id, producer_epoch } = self.producer;
        let partition = node.partition(name);
        let sequence = BatchFrame::new(batch).expect("a batch").base_sequence();
        let is_v2 = false;
        let guard = partition.log().start_verification(
            producer_id,
            sequence,
            producer_epoch,
            is_v2,
            SystemClock.now_ms(),
        );
        partition.append(&mut batch.to_vec(), guard.ok().flatten())
    }
}
