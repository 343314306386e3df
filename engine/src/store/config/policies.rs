//! Records the settings that delete records or expire ids as [facts](crate::log::journal) in the journal, so that the next
//! open can detect a damaged settings file before it acts on it.

use super::TopicConfig;
use super::file::ConfigFile;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::journal::Fact;
use crate::log_dir::{LogManager, expirations, policy_checksum};

pub(crate) fn checksum(config: &TopicConfig) -> u32 {
    policy_checksum(config.id, &config.properties)
}

/// Queues the store's expiration times, and the checksum of every topic in the settings file. A topic's checksum is
/// stored with its partition 0.
pub(crate) fn queue_facts(root: &LogManager, file: &ConfigFile) {
    if let Some(state) = root.logs().iter().find(|log| log.topic_partition().topic == TRANSACTION_STATE_TOPIC)
    {
        state.queue_fact(Fact::Expirations(expirations(&file.properties)));
    }
    for (name, config) in &file.topics {
        if let Some(log) = root.log(&TopicPartition::new(&**name, 0)) {
            log.queue_fact(Fact::Policy(Some(checksum(config))));
        }
    }
}
