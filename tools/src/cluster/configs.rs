//! The configuration of topics and brokers, read with DescribeConfigs.

use std::collections::BTreeMap;

use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use redrive::internals::ColdCollect;

use super::client::{Broker, Client};
use super::error::ClusterError;
use super::topology::{Bootstrap, Topology};

const TOPIC_RESOURCE: i8 = 2;
const BROKER_RESOURCE: i8 = 4;

/// Effective values by name, defaults included. Secrets and settings without a value are absent.
pub(crate) type Configs = BTreeMap<String, String>;

/// The reason why a configuration could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unknown {
    #[error("the user lacks DESCRIBE_CONFIGS")]
    NotPermitted,
    #[error("{0}")]
    Failed(String),
}

impl Bootstrap<'_> {
    /// Reads the topic's configuration, which needs DESCRIBE_CONFIGS on the topic.
    pub(crate) fn topic_configs(&mut self, topic: &str) -> Result<Configs, Unknown> {
        describe(self.current(), TOPIC_RESOURCE, topic.to_owned())
    }

    /// Reads one numeric setting of the topic.
    pub(crate) fn topic_config(&mut self, topic: &str, key: &str) -> Option<i64> {
        self.topic_configs(topic).ok()?.get(key)?.parse().ok()
    }
}

impl Topology {
    /// Asks each live broker for its own configuration, which needs DESCRIBE_CONFIGS on the cluster. By node id.
    pub(crate) fn broker_configs(&self, client: &Client) -> BTreeMap<i32, Result<Configs, Unknown>> {
        let read = |id: i32, address| describe(&mut client.broker(address), BROKER_RESOURCE, id.to_string());
        self.brokers.iter().map(|(&id, address)| (id, read(id, address))).cold_collect()
    }
}

fn describe(broker: &mut Broker<'_>, resource_type: i8, name: String) -> Result<Configs, Unknown> {
    use kafka_protocol::ResponseError::{ClusterAuthorizationFailed, TopicAuthorizationFailed};
    let failed = |error: ClusterError| Unknown::Failed(error.to_string());
    let resource = DescribeConfigsResource::default()
        .with_resource_type(resource_type)
        .with_resource_name(name.into())
        .with_configuration_keys(None);
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let result = broker.call(&request, 1..=4).map_err(failed)?.results.pop();
    let result = result.ok_or_else(|| Unknown::Failed("the broker's response is empty".to_owned()))?;
    if [TopicAuthorizationFailed.code(), ClusterAuthorizationFailed.code()].contains(&result.error_code) {
        return Err(Unknown::NotPermitted);
    }
    ClusterError::check(result.error_code).map_err(failed)?;
    let configs = result.configs.into_iter();
    Ok(configs.filter_map(|config| Some((config.name.to_string(), config.value?.to_string()))).cold_collect())
}
