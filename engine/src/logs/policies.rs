//! Keeps an open of [`Logs`](super::Logs) from removing more records than the earlier ones, unless its options say so.
//!
//! The settings file has each topic's [policy](TopicPolicy). That is only compared with the options, and never applied. So
//! a damaged policy cannot remove a record.

use std::collections::BTreeSet;

use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::LogConfig;
use crate::log_dir::files::recorded_owner::{RecordedOwner, TopicPolicies};
use crate::log_dir::files::topic_policy::TopicPolicy;
use crate::log_dir::{DirectoryName, LogDir, LogManager};

/// Returns the policies that an open stores, or refuses it. They leave out the topics that were deleted. `may_replace` says
/// whether the options accept any change of a topic's policy.
pub(super) fn at_open(
    dir: &LogDir,
    stored: &TopicPolicies,
    config_of: &dyn Fn(&str) -> LogConfig,
    may_replace: &dyn Fn(&str) -> bool,
) -> Result<TopicPolicies, Error> {
    // A lost partition may yet be restored, so its topic keeps its policy.
    let lost = dir.absent_partitions();
    let names =
        dir.partitions().iter().map(|one| &one.topic_partition).chain(lost.iter().map(|(name, _)| name));
    let topics = BTreeSet::from_iter(names.map(|name| &*name.topic).filter(|topic| has_policy(topic)));

    let mut policies = TopicPolicies::new();
    for topic in topics {
        let wanted = TopicPolicy::of(&config_of(topic));
        let policy = match stored.get(topic).filter(|_| !may_replace(topic)) {
            Some(stored) if wanted.removes_more_than(stored) => {
                let reason = format!(
                    "the topic {topic:?} in {} has {stored}, and the general settings would remove more of its records, \
                     with {wanted}; give it its settings with LogsOptions::topic, or accept the general ones for all \
                     topics with LogsOptions::adopt",
                    dir.root().display()
                );
                return Err(Error::Config { reason });
            }
            Some(stored) => *stored,
            None => wanted,
        };
        policies.insert(topic.to_owned(), policy);
    }
    Ok(policies)
}

/// Durably stores the policy of a topic whose first partition is about to be created. For any other, it does nothing.
pub(super) fn before_creation(
    root: &LogManager,
    name: &TopicPartition,
    config: &LogConfig,
) -> Result<(), Error> {
    let is_new_topic = || {
        let partitions = TopicPartition::new(&*name.topic, 0)..=TopicPartition::new(&*name.topic, i32::MAX);
        // A refused partition keeps its records, and so its topic's policy.
        root.failed().range(partitions.clone()).next().is_none()
            && root.logs.read().range(partitions).next().is_none()
    };
    // The creation reports an illegal name, which must not get into the file.
    if !has_policy(&name.topic) || !DirectoryName::is_legal(name) || !is_new_topic() {
        return Ok(());
    }

    // The lock of creations keeps two new topics from overwriting each other's policy.
    let _creating = root.reopening.lock();
    let mut policies = match RecordedOwner::read(&*root.storage, root.path())? {
        RecordedOwner::Logs(policies) => policies,
        // The file was removed while the directory is open.
        RecordedOwner::Store | RecordedOwner::Replica => TopicPolicies::new(),
    };
    // The file is written even if it has this policy. An earlier attempt may have replaced it, and then failed to sync it.
    policies.insert(name.topic.clone(), TopicPolicy::of(config));
    RecordedOwner::Logs(policies).write(&*root.storage, root.path())
}

/// The coordinators' topics need none, because they are always compacted, and have no retention.
fn has_policy(topic: &str) -> bool {
    !matches!(topic, TRANSACTION_STATE_TOPIC | CONSUMER_OFFSETS_TOPIC)
}
