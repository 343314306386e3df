//! Asks a cluster for the ids of its topics.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::MetadataRequest;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use redrive::internals::ColdCollect;
use redrive::log_dir::files::Uuid;

use super::client::Client;
use super::topology::{Bootstrap, topic_name};

/// Returns the ids of the topics in `names`, or of all that the user may describe. There are none if the cluster does
/// not answer.
pub(crate) fn topic_ids(client: &Client, names: Option<BTreeSet<&str>>) -> BTreeMap<String, Uuid> {
    let topic = |name| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
    let request = MetadataRequest::default()
        .with_topics(names.map(|names| names.into_iter().map(topic).collect()))
        .with_allow_auto_topic_creation(false);
    let mut bootstrap = Bootstrap::new(client, &[]);
    let response = client.retry(|| bootstrap.ask_any(|broker| broker.call(&request, 9..=12)));

    let topics = response.map(|metadata| metadata.topics).unwrap_or_default();
    let described = topics.into_iter().filter(|topic| topic.error_code == 0 && !topic.topic_id.is_nil());
    let ids =
        described.filter_map(|topic| Some((topic.name?.to_string(), Uuid(topic.topic_id.into_bytes()))));
    ids.cold_collect()
}
