//! The configuration of topics and brokers, read with DescribeConfigs.

use std::collections::BTreeMap;

use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use redrive::internals::ColdCollect;

use super::client::Broker;
use super::error::ClusterError;

const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;

/// Effective values by name, defaults included. Secrets and settings without a value are absent.
pub(crate) type Configs = BTreeMap<String, String>;

impl Broker<'_> {
    /// Reads a topic's configuration, which needs DESCRIBE_CONFIGS on the topic. The defaults are this broker's own.
    pub(crate) fn topic_configs(&mut self, topic: &str) -> Result<Configs, ClusterError> {
        describe(self, TOPIC_RESOURCE, topic.to_owned())
    }

    /// Reads the configuration of this broker, which has `node_id`. It needs DESCRIBE_CONFIGS on the cluster.
    pub(crate) fn broker_configs(&mut self, node_id: i32) -> Result<Configs, ClusterError> {
        describe(self, BROKER_RESOURCE, node_id.to_string())
    }
}

fn describe(broker: &mut Broker<'_>, resource_type: i8, name: String) -> Result<Configs, ClusterError> {
    use kafka_protocol::ResponseError::{ClusterAuthorizationFailed, TopicAuthorizationFailed};
    let resource = DescribeConfigsResource::default()
        .with_resource_type(resource_type)
        .with_resource_name(name.into())
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let mut response = broker.call(&request, 1..=4)?;
    broker.throttle(response.throttle_time_ms);

    let result = response
        .results
        .pop()
        .ok_or_else(|| ClusterError::Fatal("the broker's response is empty".to_owned()))?;
    if [TopicAuthorizationFailed.code(), ClusterAuthorizationFailed.code()].contains(&result.error_code) {
        return Err(ClusterError::Fatal("the user lacks DESCRIBE_CONFIGS".to_owned()));
    }
    ClusterError::check(result.error_code)?;
    let configs = result.configs.into_iter();
    Ok(configs.filter_map(|config| Some((config.name.to_string(), config.value?.to_string()))).cold_collect())
}
