//! Asks a live cluster which offsets its partitions hold. `redrive offsets` compares committed offsets with these.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use kafka_protocol::ResponseError::TopicAuthorizationFailed;
use redrive::internals::ColdCollect;
use redrive::types::TopicPartition;

use super::client::Client;
use super::error::ClusterError;
use super::leaders::{Leaders, leaders};
use super::partitions::offset_ranges;
use super::topology::Bootstrap;
use crate::failure::{Failure, check_interrupt};

/// Returns each partition's offsets, from the log start to the high watermark. A partition that does not exist, or that
/// the user may not describe, gets an error without any retry.
pub(crate) fn log_ranges(
    client: &Client,
    partitions: BTreeSet<TopicPartition>,
) -> Result<BTreeMap<TopicPartition, Result<Range<i64>, ClusterError>>, Failure> {
    let mut cluster = Leaders { client, bootstrap: Bootstrap::new(client, &[]) };
    let metadata = cluster.metadata(Some(partitions.iter().map(|name| &*name.topic).cold_collect()));
    check_interrupt(&client.cancel)?;
    let metadata = metadata?;

    let visible = leaders(&metadata).map(|(name, _)| name).filter(|name| partitions.contains(name));
    let mut ranges = cluster.ask(visible, offset_ranges)?;

    let denied = metadata.topics.iter().filter(|topic| topic.error_code == TopicAuthorizationFailed.code());
    let denied: BTreeSet<_> = denied.filter_map(|topic| Some(topic.name.as_ref()?.as_str())).cold_collect();
    for name in partitions {
        ranges.entry(name).or_insert_with_key(|name| match denied.contains(&*name.topic) {
            true => Err(ClusterError::Fatal(
                "the user may not describe the topic; add a DESCRIBE ACL on it".to_owned(),
            )),
            false => Err(ClusterError::Absent("the cluster has no such partition".to_owned())),
        });
    }
    Ok(ranges)
}
