//! InitProducerId, AddPartitionsToTxn and EndTxn. While the coordinator loads, the store makes these requests wait.

use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, ApiKey, EndTxnRequest, EndTxnResponse,
    InitProducerIdRequest, InitProducerIdResponse,
};
use redrive::StoreError;
use redrive::coordinator::{self, ProducerIdAndEpoch, TransactionVersion};
use redrive::internals::note_arrival;
use redrive::types::ProducerId;

use super::context::Context;
use super::id_limits;

pub(super) async fn init(
    context: &Context,
    request: InitProducerIdRequest,
    version: i16,
) -> InitProducerIdResponse {
    let id = request.transactional_id.as_ref().map(|id| id.as_bytes());
    let fields = coordinator::InitProducerIdRequest {
        producer: producer(request.producer_id.0, request.producer_epoch),
        ..coordinator::InitProducerIdRequest::new(request.transaction_timeout_ms)
    };
    // The admission can wait, and the client may repeat the request and go on during that time.
    let broker = note_arrival(&context.broker, id.unwrap_or_default());
    let (code, next) = match id_limits::admit(context, id).await {
        Ok(()) => outcome(broker.init_producer_id(id, &fields).await, ApiKey::InitProducerId, version),
        Err(code) => (code, ProducerIdAndEpoch::NONE),
    };
    InitProducerIdResponse::default()
        .with_error_code(code)
        .with_producer_id(next.producer_id.0.into())
        .with_producer_epoch(next.producer_epoch)
}

pub(super) async fn add_partitions(
    context: &Context,
    request: AddPartitionsToTxnRequest,
    version: i16,
) -> AddPartitionsToTxnResponse {
    let id = request.v3_and_below_transactional_id.as_bytes();
    let producer = producer(request.v3_and_below_producer_id.0, request.v3_and_below_producer_epoch);
    let mut partitions = Vec::new();
    for topic in &request.v3_and_below_topics {
        partitions.extend(topic.partitions.iter().map(|index| (topic.name.as_str(), *index)));
    }
    let mut added =
        context.broker.add_partitions_to_txn(id, producer, &partitions, version).await.into_iter();

    let results = request.v3_and_below_topics.iter().map(|topic| {
        let results = topic.partitions.iter().zip(&mut added).map(|(&index, added)| {
            let code = added
                .err()
                .map_or(0, |error| error.error_code_for(ApiKey::AddPartitionsToTxn as i16, version));
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(index)
                .with_partition_error_code(code)
        });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name.clone())
            .with_results_by_partition(results.collect())
    });
    AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(results.collect())
}

pub(super) async fn end(context: &Context, request: EndTxnRequest, version: i16) -> EndTxnResponse {
    let id = request.transactional_id.as_bytes();
    let protocol = TransactionVersion::of_end_txn(version);
    let producer = producer(request.producer_id.0, request.producer_epoch);
    let ended = context.broker.end_transaction(id, producer, request.committed, protocol).await;
    let (code, next) = outcome(ended, ApiKey::EndTxn, version);
    EndTxnResponse::default()
        .with_error_code(code)
        .with_producer_id(next.producer_id.0.into())
        .with_producer_epoch(next.producer_epoch)
}

pub(super) fn producer(id: i64, producer_epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { producer_id: ProducerId(id), producer_epoch }
}

fn outcome(
    result: Result<ProducerIdAndEpoch, StoreError>,
    api: ApiKey,
    version: i16,
) -> (i16, ProducerIdAndEpoch) {
    match result {
        Ok(producer) => (0, producer),
        Err(error) => (error.error_code_for(api as i16, version), ProducerIdAndEpoch::NONE),
    }
}
