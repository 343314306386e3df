//! Produce. All partitions are appended before the first is awaited, so that they share one sync.

use kafka_protocol::ResponseError::{self, *};
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};
use redrive::batch::{BatchFrame, FrameError};
use redrive::coordinator::{PartitionSet, ProducerIdAndEpoch, TransactionVersion};
use redrive::log::AppendInfo;
use redrive::store::{Ack, Partition};
use tokio::time::{Instant, timeout_at};

use super::context::{ApiError, Context, wait_limit};
use crate::replication::is_internal;

/// From this version on, Produce adds its partitions to the transaction (KIP-890).
const IMPLICIT_ADD_VERSION: i16 = 12;
/// About the memory of a task that waits for an acknowledgement.
const TASK_BYTES: usize = 1024;

struct Batch<'a> {
    partition: Partition,
    bytes: &'a [u8],
    /// Set if the batch is transactional.
    producer: Option<ProducerIdAndEpoch>,
}

pub(super) async fn produce(context: &Context, request: &ProduceRequest, version: i16) -> ProduceResponse {
    let mut appended = append(context, request, version).await.into_iter();
    // Kafka applies the timeout only to acks=all.
    let timeout_ms = if request.acks == 1 { i32::MAX } else { request.timeout_ms };
    let (mut topics, deadline) = (Vec::new(), Instant::now() + wait_limit(timeout_ms));
    for topic in &request.topic_data {
        let mut results = Vec::new();
        for (data, appended) in topic.partition_data.iter().zip(&mut appended) {
            let acknowledged = async {
                match request.acks {
                    0 => throttle(context, appended?).await,
                    _ => Ok(timeout_at(deadline, appended?).await.map_err(|_| RequestTimedOut)??),
                }
            };
            results.push(partition_response(acknowledged.await, version).with_index(data.index));
        }
        topics.push(
            TopicProduceResponse::default().with_name(topic.name.clone()).with_partition_responses(results),
        );
    }
    ProduceResponse::default().with_responses(topics)
}

/// With `acks=0`, waits only if replication has fallen behind. The connection is then not read, which slows the client.
async fn throttle(context: &Context, ack: Ack) -> Result<AppendInfo, ApiError> {
    let info = ack.info;
    match context.unreplicated.try_reserve(info.bytes + TASK_BYTES) {
        Some(reservation) => drop(tokio::spawn(async move { drop((ack.await, reservation)) })),
        None => _ = ack.await?,
    }
    Ok(info)
}

/// Returns a result for each partition, in request order.
async fn append(context: &Context, request: &ProduceRequest, version: i16) -> Vec<Result<Ack, ApiError>> {
    let batches = batches(context, request);
    let protocol =
        if version >= IMPLICIT_ADD_VERSION { TransactionVersion::V2 } else { TransactionVersion::V0 };
    let transaction = request.transactional_id.as_ref().map(|id| (id.as_bytes(), protocol));
    let prepared = match transaction {
        Some((id, protocol)) if batches.len() > 1 => prepare(context, id, protocol, &batches).await,
        _ => Ok(()),
    };
    let mut results = Vec::with_capacity(batches.len());
    for batch in batches {
        let appended = async {
            let Batch { partition, bytes, .. } = batch?;
            prepared.clone()?;
            Ok(context.broker.append(&partition, &mut bytes.to_vec(), transaction).await?)
        };
        results.push(appended.await);
    }
    results
}

fn batches<'a>(context: &Context, request: &'a ProduceRequest) -> Vec<Result<Batch<'a>, ApiError>> {
    let entries = request
        .topic_data
        .iter()
        .flat_map(|topic| topic.partition_data.iter().map(|data| (&topic.name, data)));
    let batches = entries.map(|(topic, data)| {
        if !(-1..=1).contains(&request.acks) {
            return Err(InvalidRequiredAcks.into());
        }
        let bytes = data.records.as_deref().unwrap_or_default();
        if is_internal(topic) {
            return Err(ApiError::new(InvalidTopicException, "only its coordinator writes to this topic"));
        }
        let frame = match BatchFrame::parse(bytes) {
            Ok((frame, _)) => Some(frame).filter(BatchFrame::is_transactional),
            Err(FrameError::Incomplete { .. }) => {
                context.led_partition(topic, data.index, -1)?;
                return Err(ApiError::new(InvalidRecord, "the records hold no complete batch"));
            }
            // The log reports what else is wrong.
            Err(_) => None,
        };
        let producer = frame.map(|frame| ProducerIdAndEpoch {
            producer_id: frame.producer_id(),
            producer_epoch: frame.producer_epoch(),
        });
        if producer.is_some() && request.transactional_id.is_none() {
            return Err(ApiError::new(
                TransactionalIdAuthorizationFailed,
                "a transactional batch needs a transactional id",
            ));
        }
        let partition = context.led_partition(topic, data.index, -1)?;
        if !context.node.disk().admits_batch(bytes.len()) {
            return Err(ApiError::disk_full());
        }
        Ok(Batch { partition, bytes, producer })
    });
    batches.collect()
}

/// Asks the coordinator about all partitions at once. Otherwise each append would wait for its own record or hold.
async fn prepare(
    context: &Context,
    id: &[u8],
    protocol: TransactionVersion,
    batches: &[Result<Batch<'_>, ApiError>],
) -> Result<(), ApiError> {
    let Some((producer, partitions)) = transactional_partitions(batches) else { return Ok(()) };
    match protocol {
        TransactionVersion::V2 => context.broker.add_partitions(id, producer, &partitions, protocol).await?,
        _ => drop(context.broker.verify_partitions(id, producer, &partitions).await?),
    }
    Ok(())
}

fn transactional_partitions(
    batches: &[Result<Batch<'_>, ApiError>],
) -> Option<(ProducerIdAndEpoch, PartitionSet)> {
    let producer = batches.iter().flatten().find_map(|batch| batch.producer)?;
    let names = batches
        .iter()
        .flatten()
        .filter(|batch| batch.producer == Some(producer))
        .map(|batch| batch.partition.topic_partition());
    Some((producer, names.map(|name| (&name.topic, name.partition)).collect()))
}

fn partition_response(result: Result<AppendInfo, ApiError>, version: i16) -> PartitionProduceResponse {
    let response = PartitionProduceResponse::default();
    match result {
        Ok(info) => response
            .with_base_offset(info.first_offset.0)
            .with_log_append_time_ms(info.append_time_ms.unwrap_or(-1))
            .with_log_start_offset(info.log_start_offset.0),
        Err(error) => response
            .with_base_offset(-1)
            .with_error_code(produce_error(error.code, version))
            .with_error_message(error.message),
    }
}

/// Replaces the errors that a client does not expect from this version of Produce.
fn produce_error(code: i16, version: i16) -> i16 {
    match ResponseError::try_from_code(code) {
        // The coordinator and the partition leader are the same node.
        Some(NotCoordinator) => NotLeaderOrFollower.code(),
        Some(KafkaStorageError) if version < 4 => NotLeaderOrFollower.code(),
        Some(CoordinatorLoadInProgress | CoordinatorNotAvailable) => NotEnoughReplicas.code(),
        Some(ConcurrentTransactions) if version < IMPLICIT_ADD_VERSION => NotEnoughReplicas.code(),
        Some(TransactionAbortable) if version < 11 => InvalidTxnState.code(),
        Some(ProducerFenced) => InvalidProducerEpoch.code(),
        _ => code,
    }
}
