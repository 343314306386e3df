//! The requests of `kafka-transactions.sh` (KIP-664). A repeated id or partition is described once, so that a small
//! request cannot multiply a large response.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::join_all;
use kafka_protocol::ResponseError::{
    CoordinatorNotAvailable, InvalidRequest, NotLeaderOrFollower, RequestTimedOut,
};
use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::describe_transactions_response::{TopicData, TransactionState as Described};
use kafka_protocol::messages::list_transactions_response::TransactionState as Listed;
use kafka_protocol::messages::write_txn_markers_request::WritableTxnMarker;
use kafka_protocol::messages::write_txn_markers_response::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
};
use kafka_protocol::messages::{
    ApiKey, DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest,
    DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse, TransactionalId,
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::coordinator::TransactionFilter;
use redrive::log_dir::EndedTransaction;
use redrive::producer_state::ProducerStateEntry;
use redrive::store::Partition;
use redrive::types::{ProducerId, TopicPartition};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use super::context::{Context, lookup_name, text};

/// Holds ListTransactions until there is a leader and no partition is loading, for at most `redrive.hold.max.ms`.
pub(super) async fn hold_during_loads(context: &Context) {
    let loaded = async {
        context.node.leader_known().await;
        while context.broker.coordinator().states().is_loading() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    let _ = timeout(context.broker.max_hold(), loaded).await;
}

pub(super) fn list_transactions(
    context: &Context,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let filter = TransactionFilter {
        producer_ids: request.producer_id_filters.iter().map(|id| ProducerId(id.0)).collect(),
        states: request.state_filters.iter().map(ToString::to_string).collect(),
        duration_ms: request.duration_filter,
        transactional_id_pattern: request.transactional_id_pattern.unwrap_or_default().to_string(),
    };
    let response = ListTransactionsResponse::default();
    block_in_place(|| match context.broker.list_transactions(&filter) {
        Ok(listing) if listing.missing.is_empty() && context.node.view().leader.is_some() => {
            let rows = listing.transactions.into_iter().map(|row| {
                Listed::default()
                    .with_transactional_id(text(row.transactional_id).into())
                    .with_producer_id(row.producer_id.0.into())
                    .with_transaction_state(row.state.name().into())
            });
            response
                .with_transaction_states(rows.collect())
                .with_unknown_state_filters(listing.unknown_state_filters.iter().map(text).collect())
        }
        // Some partitions are missing from the listing, or there is no leader. The response has no way to mark a
        // partial list, so the whole request fails.
        Ok(_) => response.with_error_code(CoordinatorNotAvailable.code()),
        Err(error) => response.with_error_code(error.error_code()),
    })
}

pub(super) async fn describe_transactions(
    context: &Context,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut ids = request.transactional_ids;
    let mut seen = HashSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    let states = join_all(ids.into_iter().map(|id| describe_transaction(context, id))).await;
    DescribeTransactionsResponse::default().with_transaction_states(states)
}

async fn describe_transaction(context: &Context, id: TransactionalId) -> Described {
    let described = context.broker.describe_transaction(id.as_bytes()).await;
    let entry = Described::default().with_transactional_id(id);
    let transaction = match described {
        Ok(transaction) => transaction,
        Err(error) => {
            let version = 0;
            return entry.with_error_code(error.error_code_for(ApiKey::DescribeTransactions as i16, version));
        }
    };
    let topics = transaction.partitions().topics().map(|(topic, partitions)| {
        TopicData::default().with_topic(text(topic).into()).with_partitions(partitions.collect())
    });
    entry
        .with_transaction_state(transaction.state().name().into())
        .with_transaction_timeout_ms(transaction.transaction_timeout_ms())
        .with_transaction_start_time_ms(transaction.start_timestamp_ms())
        .with_producer_id(transaction.producer().producer_id.0.into())
        .with_producer_epoch(transaction.producer().producer_epoch)
        .with_topics(topics.collect())
}

pub(super) fn describe_producers(
    context: &Context,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let mut seen = HashSet::new();
    let topics = request.topics.iter().map(|topic| {
        let indexes =
            topic.partition_indexes.iter().filter(|index| seen.insert((lookup_name(&topic.name), **index)));
        let partitions = indexes.map(|&index| {
            let response = PartitionResponse::default().with_partition_index(index);
            // Followers answer too, which lets `--broker-id` compare replicas.
            let partition = context.broker.partition(lookup_name(&topic.name), index);
            match partition.and_then(|partition| Ok(partition.log().producer_state()?)) {
                Ok(state) => response.with_active_producers(state.entries().map(producer_state).collect()),
                Err(error) => response.with_error_code(error.error_code()),
            }
        });
        TopicResponse::default().with_name(topic.name.clone()).with_partitions(partitions.collect())
    });
    DescribeProducersResponse::default().with_topics(block_in_place(|| topics.collect()))
}

fn producer_state(entry: ProducerStateEntry<'_>) -> ProducerState {
    ProducerState::default()
        .with_producer_id(entry.producer_id().0.into())
        .with_producer_epoch(entry.producer_epoch().into())
        .with_last_sequence(entry.to_snapshot().last_batch.map_or(-1, |batch| batch.last_sequence))
        .with_last_timestamp(entry.last_timestamp())
        .with_coordinator_epoch(entry.coordinator_epoch())
        .with_current_txn_start_offset(entry.current_txn_first_offset().map_or(-1, |offset| offset.0))
}

pub(super) async fn write_markers(
    context: &Context,
    request: WriteTxnMarkersRequest,
) -> WriteTxnMarkersResponse {
    let epoch = context.node.view().epoch;
    let mut transactions: Vec<_> = request.markers.iter().map(ended_transaction).collect();
    // A marker with an epoch above the coordinator's would fence the coordinator's own markers. Removing its
    // partitions keeps it from being written.
    for transaction in &mut transactions {
        if transaction.marker.end.coordinator_epoch > epoch {
            transaction.partitions.clear();
        }
    }

    let codes = write_until_replicated(context, &transactions).await;
    let results = request.markers.into_iter().zip(codes).map(|(marker, codes)| {
        // The store returns no codes for a marker that was not written, so each of its partitions gets INVALID_REQUEST.
        let mut codes = codes.into_iter().chain(std::iter::repeat(InvalidRequest.code()));
        let topics = marker.topics.into_iter().map(|topic| {
            let partitions = topic.partition_indexes.into_iter().zip(&mut codes).map(|(index, code)| {
                WritableTxnMarkerPartitionResult::default().with_partition_index(index).with_error_code(code)
            });
            WritableTxnMarkerTopicResult::default()
                .with_name(topic.name)
                .with_partitions(partitions.collect())
        });
        WritableTxnMarkerResult::default().with_producer_id(marker.producer_id).with_topics(topics.collect())
    });
    WriteTxnMarkersResponse::default().with_markers(results.collect())
}

/// Writes markers, and goes on waiting for those that the store has not seen replicated within its short wait.
///
/// No marker is written twice. No coordinator holds its producer back, so a second copy could end the next transaction.
async fn write_until_replicated(context: &Context, transactions: &[EndedTransaction]) -> Vec<Vec<i16>> {
    let leadership = |name: &TopicPartition| {
        let partition = context.broker.leader_partition(&name.topic, name.partition, -1).ok()?;
        Some((partition.leader_epoch(), partition))
    };
    let leaderships = Vec::from_iter(transactions.iter().flat_map(|ended| &ended.partitions).map(leadership));

    let mut codes = context.broker.write_markers(transactions).await;
    for (code, leadership) in codes.iter_mut().flatten().zip(leaderships) {
        if *code == RequestTimedOut.code()
            && let Some((epoch, partition)) = leadership
        {
            *code = wait_for_log_end(&partition, epoch).await;
        }
    }
    codes
}

/// Waits until the high watermark has reached the present log end offset, and returns the error code.
async fn wait_for_log_end(partition: &Partition, leader_epoch: Option<i32>) -> i16 {
    const POLL_INTERVAL: Duration = Duration::from_millis(10);
    let end = partition.offsets().log_end_offset;
    loop {
        // The high watermark counts only if it was read in the leadership that has appended the marker.
        let is_replicated = partition.offsets().high_watermark >= end;
        if partition.leader_epoch() != leader_epoch {
            return NotLeaderOrFollower.code();
        }
        if is_replicated {
            return 0;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn ended_transaction(request: &WritableTxnMarker) -> EndedTransaction {
    let end = EndTransactionMarker {
        committed: request.transaction_result,
        coordinator_epoch: request.coordinator_epoch,
    };
    let marker = TransactionMarker {
        producer_id: ProducerId(request.producer_id.0),
        producer_epoch: request.producer_epoch,
        end,
    };
    let partitions = request.topics.iter().flat_map(|topic| {
        topic.partition_indexes.iter().map(|index| TopicPartition::new(lookup_name(&topic.name), *index))
    });
    EndedTransaction { marker, transaction_version: 0, partitions: partitions.collect() }
}
