//! Asks a cluster for the ids of its topics.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::ColdCollect;
use redrive::log_dir::files::Uuid;

use super::client::Client;
use super::leaders::Leaders;
use super::topology::Bootstrap;

/// Returns the ids of the topics in `names`, or of all that the user may describe. There are none if the cluster does
/// not answer.
pub(crate) fn topic_ids(client: &Client, names: Option<BTreeSet<&str>>) -> BTreeMap<String, Uuid> {
    let response = Leaders { client, bootstrap: Bootstrap::new(client, &[]) }.metadata(names);

    let topics = response.map(|metadata| metadata.topics).unwrap_or_default();
    let described = topics.into_iter().filter(|topic| topic.error_code == 0 && !topic.topic_id.is_nil());
    let ids =
        described.filter_map(|topic| Some((topic.name?.to_string(), Uuid(topic.topic_id.into_bytes()))));
    ids.cold_collect()
}
