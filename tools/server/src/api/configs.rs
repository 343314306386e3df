//! DescribeConfigs, for topics and for this broker.

use std::collections::{BTreeMap, HashSet};

use kafka_protocol::ResponseError::InvalidRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::{DescribeConfigsRequest, DescribeConfigsResponse};
use redrive::StoreError;
use redrive::batch::TimestampType;
use redrive::log::LogConfig;
use redrive::store::Topic;
use tokio::task::block_in_place;

use super::context::{ApiError, Context, text, unknown_topic};

/// Kafka's resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;

/// Kafka's `ConfigSource`.
const TOPIC_CONFIG: i8 = 1;
const STATIC_BROKER_CONFIG: i8 = 4;
const DEFAULT_CONFIG: i8 = 5;

/// The value and source of each property.
type Properties = BTreeMap<String, (String, i8)>;

pub(super) fn describe(context: &Context, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    // A repeated resource is described once, so that a small request cannot multiply a large response.
    let mut seen = HashSet::new();
    let resources =
        request.resources.iter().filter(|wanted| seen.insert((wanted.resource_type, &wanted.resource_name)));
    let results = resources.map(|wanted| {
        let result = DescribeConfigsResult::default()
            .with_resource_type(wanted.resource_type)
            .with_resource_name(wanted.resource_name.clone());
        let keys = wanted.configuration_keys.as_deref().unwrap_or_default();
        let configs = properties(context, wanted).map(|properties| {
            let listed = properties
                .into_iter()
                .filter(|(name, _)| keys.is_empty() || keys.iter().any(|key| key.as_str() == name));
            listed
                .map(|(name, (value, source))| entry(name, value, source, request.include_synonyms))
                .collect()
        });
        match configs {
            Ok(configs) => result.with_error_message(None).with_configs(configs),
            Err(error) => result.with_error_code(error.code).with_error_message(error.message),
        }
    });
    DescribeConfigsResponse::default().with_results(block_in_place(|| results.collect()))
}

fn entry(name: String, value: String, source: i8, has_synonyms: bool) -> DescribeConfigsResourceResult {
    let name = text(name);
    let value = Some(text(value));
    let synonym = DescribeConfigsSynonym::default().with_name(name.clone()).with_value(value.clone());
    DescribeConfigsResourceResult::default()
        .with_name(name)
        .with_value(value)
        // No API changes a property.
        .with_read_only(true)
        .with_config_source(source)
        .with_synonyms(if has_synonyms { vec![synonym.with_source(source)] } else { Vec::new() })
        .with_documentation(None)
}

fn properties(context: &Context, wanted: &DescribeConfigsResource) -> Result<Properties, ApiError> {
    let name = wanted.resource_name.as_str();
    let id = context.node.id();
    match wanted.resource_type {
        TOPIC => {
            let topic = context.node.store().get_topic(name).ok_or_else(|| unknown_topic(name))?;
            Ok(of_topic(context, &topic)?)
        }
        // The empty name stands for the cluster's dynamic defaults.
        BROKER if name.is_empty() => Ok(Properties::new()),
        BROKER if name.parse() == Ok(id) => Ok(of_broker(context)),
        _ => Err(ApiError::new(InvalidRequest, format!("this node describes only topics and broker {id}"))),
    }
}

/// Returns the values in effect for a topic. Those that are stored with the topic have the source `TOPIC_CONFIG`, and
/// all others count as defaults.
pub(super) fn of_topic(context: &Context, topic: &Topic) -> Result<Properties, StoreError> {
    let log = topic.partition(0)?.log().config();
    let stored = topic.config();

    let policies = [(log.cleanup_policy.compact, "compact"), (log.cleanup_policy.delete, "delete")];
    let policies: Vec<_> = policies.iter().filter(|(is_on, _)| *is_on).map(|(_, name)| *name).collect();
    let timestamp_type = match log.message_timestamp_type {
        TimestampType::LogAppendTime => "LogAppendTime",
        _ => "CreateTime",
    };
    let mut properties = defaults(&[
        ("cleanup.policy", &policies.join(",")),
        ("compression.gzip.level", &log.compression_gzip_level),
        ("compression.type", &log.compression_type.name()),
        ("compression.zstd.level", &log.compression_zstd_level),
        ("delete.retention.ms", &log.delete_retention_ms),
        ("file.delete.delay.ms", &log.file_delete_delay_ms),
        ("index.interval.bytes", &log.index_interval_bytes),
        ("max.compaction.lag.ms", &log.max_compaction_lag_ms),
        ("max.message.bytes", &log.max_message_bytes),
        ("message.timestamp.after.max.ms", &log.message_timestamp_after_max_ms),
        ("message.timestamp.before.max.ms", &log.message_timestamp_before_max_ms),
        ("message.timestamp.type", &timestamp_type),
        ("min.cleanable.dirty.ratio", &log.min_cleanable_dirty_ratio),
        ("min.compaction.lag.ms", &log.min_compaction_lag_ms),
        ("min.insync.replicas", &(context.node.voter_count() / 2 + 1)),
        ("preallocate", &log.preallocate),
        ("retention.bytes", &log.retention_bytes),
        ("retention.ms", &log.retention_ms),
        ("segment.bytes", &log.segment_bytes),
        ("segment.index.bytes", &log.segment_index_bytes),
        ("segment.jitter.ms", &log.segment_jitter_ms),
        ("segment.ms", &log.segment_ms),
    ]);
    properties.extend(
        stored.properties().iter().map(|(name, value)| (name.clone(), (value.clone(), TOPIC_CONFIG))),
    );
    Ok(properties)
}

fn of_broker(context: &Context) -> Properties {
    let config = &context.config;
    let nodes = context.node.voter_count();
    let mut properties = defaults(&[
        ("auto.create.topics.enable", &true),
        ("default.replication.factor", &nodes),
        ("delete.topic.enable", &true),
        ("log.cleanup.policy", &"delete"),
        ("log.dirs", &config.log_dir.display()),
        ("log.retention.ms", &-1),
        ("max.connections", &config.limits.max_connections),
        ("message.max.bytes", &LogConfig::default().max_message_bytes),
        ("min.insync.replicas", &(nodes / 2 + 1)),
        ("node.id", &context.node.id()),
        ("num.partitions", &config.default_partitions),
        ("socket.request.max.bytes", &config.limits.max_request_bytes),
    ]);
    let set = config.properties.iter().cloned();
    properties.extend(set.map(|(name, value)| (name, (value, STATIC_BROKER_CONFIG))));
    properties
}

fn defaults(values: &[(&str, &dyn ToString)]) -> Properties {
    values.iter().map(|(name, value)| ((*name).to_owned(), (value.to_string(), DEFAULT_CONFIG))).collect()
}
