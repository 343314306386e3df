//! The transport with which a partition's leader asks a transaction coordinator on another broker.

use crate::coordinator::ProducerIdAndEpoch;
use crate::format::types::TopicPartition;
use crate::store::task::Sender;

/// Carries a leader's questions to the coordinators on other brokers (Kafka's AddPartitionsToTxnManager).
///
/// Before a batch starts a transaction in a partition, the coordinator must confirm that it will send that partition a
/// marker. This is a *verification* (KIP-890). Without it, a late batch could start a transaction that never ends.
pub trait VerificationSender: Send + Sync {
    /// Sends `request` to [`Broker::verify_transaction`](crate::Broker::verify_transaction) on `broker`. It must not
    /// block. Any number of requests may be in flight, and they may be lost, repeated or reordered.
    fn send(&self, broker: i32, request: VerificationRequest, response: VerificationResponse);
}

/// One transaction of a broker's AddPartitionsToTxn request, which has version 4 or higher.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerificationRequest {
    /// The transactional id.
    pub transactional_id: Vec<u8>,
    /// The producer of the batches.
    pub producer: ProducerIdAndEpoch,
    /// The partitions in which the batches would start the transaction.
    pub partitions: Vec<TopicPartition>,
    /// Whether the client must have added the partitions itself, as it must before transaction version 2.
    pub verify_only: bool,
    /// The newest coordinator epoch among the producer's markers in these partitions, or −1. A coordinator with an
    /// older epoch has been deposed, and might confirm a transaction that its successor has aborted, so it refuses.
    /// Kafka's request lacks this field, and so this protection.
    pub coordinator_epoch: i32,
}

impl VerificationRequest {
    /// Builds a request that has arrived over the network. Set [`coordinator_epoch`](Self::coordinator_epoch) too, if
    /// your wire format has it.
    pub fn new(
        transactional_id: Vec<u8>,
        producer: ProducerIdAndEpoch,
        partitions: Vec<TopicPartition>,
        verify_only: bool,
    ) -> Self {
        Self { transactional_id, producer, partitions, verify_only, coordinator_epoch: -1 }
    }
}

/// The completion handle of a [`VerificationRequest`]. If it is dropped, or not answered within `request.timeout.ms`,
/// the client gets an error that it retries.
#[derive(Debug)]
#[must_use = "dropping it reports the broker as unreachable"]
pub struct VerificationResponse(pub(crate) Sender<Vec<i16>>);

impl VerificationResponse {
    /// Completes the request, from any thread, with Kafka's error code for each of its partitions, in order.
    pub fn answer(self, codes: Vec<i16>) {
        self.0.send(codes);
    }
}
