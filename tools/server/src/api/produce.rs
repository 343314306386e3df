//! Produce. The store appends the batches. This file adds the limits on disk space and memory, and waits for
//! replication.

use kafka_protocol::ResponseError::RequestTimedOut;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{ApiKey, ProduceRequest, ProduceResponse};
use redrive::error::error_code_for;
use redrive::log::AppendInfo;
use redrive::store::{Ack, ProduceParams, ProducePartition};
use tokio::time::{Instant, timeout_at};

use super::context::{ANY_LEADER_EPOCH, ApiError, Context, wait_limit};

/// About the memory of a task that waits for an acknowledgement.
const TASK_BYTES: usize = 1024;

pub(super) async fn produce(context: &Context, request: &ProduceRequest, version: i16) -> ProduceResponse {
    let mut appended = append(context, request, version).await.into_iter();

    // Kafka applies the request's timeout only to acks=all, so acks=1 gets the longest wait that `wait_limit` allows.
    let timeout_ms = if request.acks == 1 { i32::MAX } else { request.timeout_ms };
    let deadline = Instant::now() + wait_limit(timeout_ms);
    let mut topics = Vec::new();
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

/// Appends the batches for which the disk has space. Returns a result for each partition, in request order.
async fn append(context: &Context, request: &ProduceRequest, version: i16) -> Vec<Result<Ack, ApiError>> {
    let mut admitted = Vec::new();
    let mut admissions = Vec::new();
    for topic in &request.topic_data {
        for data in &topic.partition_data {
            let records = data.records.as_deref().unwrap_or_default();
            // A batch that the store refuses in any case takes no space. It is passed on, to get the store's error.
            let store_will_refuse = !(-1..=1).contains(&request.acks)
                || redrive::Broker::is_internal(&topic.name)
                || context.broker.leader_partition(&topic.name, data.index, ANY_LEADER_EPOCH).is_err();
            let is_admitted = store_will_refuse || context.node.disk().admits_batch(records.len());
            if is_admitted {
                admitted.push(ProducePartition { topic: &topic.name, partition: data.index, records });
            }
            admissions.push(is_admitted);
        }
    }

    let transactional_id = request.transactional_id.as_ref().map(|id| id.as_bytes());
    let params = ProduceParams { version, acks: request.acks, transactional_id };
    let mut appended = context.broker.produce(&params, &admitted).await.into_iter();
    let result = |is_admitted| match is_admitted {
        true => Ok(appended.next().expect("each batch has a result")?),
        false => Err(ApiError::disk_full()),
    };
    admissions.into_iter().map(result).collect()
}

/// With `acks=0`, waits only if replication has fallen behind. The connection is then not read, which slows the client.
async fn throttle(context: &Context, ack: Ack) -> Result<AppendInfo, ApiError> {
    let info = ack.info;
    if let Some(reservation) = context.unreplicated.try_reserve(info.bytes + TASK_BYTES) {
        // A task holds the reservation until the batch is replicated.
        tokio::spawn(async move {
            let _ = ack.await;
            drop(reservation);
        });
    } else {
        ack.await?;
    }
    Ok(info)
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
            .with_error_code(error_code_for(error.code, ApiKey::Produce as i16, version))
            .with_error_message(error.message),
    }
}
