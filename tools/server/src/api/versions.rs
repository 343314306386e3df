//! ApiVersions.

use std::ops::RangeInclusive;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::api_versions_response::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey};
use kafka_protocol::messages::{ApiKey, ApiVersionsRequest, ApiVersionsResponse};

use super::context::Context;

const TRANSACTION_VERSION: &str = "transaction.version";

/// The supported versions of each API. Each range starts at Kafka 4's lowest version. The versions above a range add
/// tiered storage, inter-broker requests, or topic ids in place of names.
static APIS: &[(ApiKey, RangeInclusive<i16>)] = &[
    (ApiKey::Produce, 3..=12),
    (ApiKey::Fetch, 4..=12),
    (ApiKey::ListOffsets, 1..=7),
    (ApiKey::Metadata, 0..=13),
    (ApiKey::OffsetForLeaderEpoch, 2..=4),
    (ApiKey::DescribeCluster, 0..=2),
    (ApiKey::DescribeConfigs, 1..=4),
    (ApiKey::FindCoordinator, 0..=5),
    (ApiKey::ApiVersions, 0..=4),
    (ApiKey::CreateTopics, 2..=7),
    (ApiKey::CreatePartitions, 0..=3),
    (ApiKey::DeleteTopics, 1..=6),
    (ApiKey::DeleteRecords, 0..=2),
    (ApiKey::InitProducerId, 0..=5),
    (ApiKey::AddPartitionsToTxn, 0..=3),
    (ApiKey::EndTxn, 0..=5),
    (ApiKey::WriteTxnMarkers, 1..=1),
    (ApiKey::DescribeProducers, 0..=0),
    (ApiKey::DescribeTransactions, 0..=0),
    (ApiKey::ListTransactions, 0..=2),
    (ApiKey::JoinGroup, 0..=9),
    (ApiKey::SyncGroup, 0..=5),
    (ApiKey::Heartbeat, 0..=4),
    (ApiKey::LeaveGroup, 0..=5),
    (ApiKey::ListGroups, 0..=5),
    (ApiKey::DescribeGroups, 0..=6),
    (ApiKey::DeleteGroups, 0..=2),
    (ApiKey::OffsetCommit, 2..=9),
    (ApiKey::OffsetFetch, 1..=9),
    (ApiKey::OffsetDelete, 0..=0),
    (ApiKey::AddOffsetsToTxn, 0..=4),
    (ApiKey::TxnOffsetCommit, 0..=5),
];

pub(super) fn supported(key: i16, version: i16) -> Option<ApiKey> {
    APIS.iter().find(|(api, versions)| *api as i16 == key && versions.contains(&version)).map(|(api, _)| *api)
}

pub(super) fn api_versions(
    context: &Context,
    request: ApiVersionsRequest,
    version: i16,
) -> ApiVersionsResponse {
    let has_valid_labels =
        is_valid(&request.client_software_name) && is_valid(&request.client_software_version);
    if version >= 3 && !has_valid_labels {
        return ApiVersionsResponse::default().with_error_code(ResponseError::InvalidRequest.code());
    }
    let level = context.broker.transaction_version().level();
    // Clients before version 4 reject a minimum of 0 (KAFKA-17011), so they are told 1.
    let supported = SupportedFeatureKey::default()
        .with_name(TRANSACTION_VERSION.into())
        .with_min_version(if version < 4 { 1 } else { 0 })
        .with_max_version(2);
    let finalized = FinalizedFeatureKey::default()
        .with_name(TRANSACTION_VERSION.into())
        .with_min_version_level(level)
        .with_max_version_level(level);
    let response = ApiVersionsResponse::default()
        .with_api_keys(APIS.iter().map(advertised).collect())
        .with_supported_features(vec![supported]);
    match level {
        0 => response,
        _ => response.with_finalized_features(vec![finalized]).with_finalized_features_epoch(0),
    }
}

/// Tells a newer client which version of ApiVersions to retry with. It must be encoded as version 0.
pub(super) fn downgrade() -> ApiVersionsResponse {
    let own = APIS.iter().filter(|(api, _)| *api == ApiKey::ApiVersions).map(advertised).collect();
    ApiVersionsResponse::default()
        .with_error_code(ResponseError::UnsupportedVersion.code())
        .with_api_keys(own)
}

fn advertised((api, versions): &(ApiKey, RangeInclusive<i16>)) -> ApiVersion {
    // Like Kafka, list Produce from version 0. Older librdkafka compresses only if the broker lists that version.
    let min = if *api == ApiKey::Produce { 0 } else { *versions.start() };
    ApiVersion::default().with_api_key(*api as i16).with_min_version(min).with_max_version(*versions.end())
}

/// Kafka's rule for a client's software name and version (KIP-511).
fn is_valid(label: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    label.starts_with(is_alphanumeric)
        && label.ends_with(is_alphanumeric)
        && label.chars().all(|c| is_alphanumeric(c) || c == '.' || c == '-')
}
