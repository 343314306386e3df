//! Gives the journal a checksum of the settings that delete records, as a fact of each topic's partition 0.

use crate::journal::Fact;
use crate::log_dir::{LogManager, policy_checksum};
use crate::store::config::TopicConfig;
use crate::store::config::file::ConfigFile;
use crate::types::TopicPartition;

pub(crate) fn checksum(config: &TopicConfig) -> u32 {
    policy_checksum(config.id, &config.properties)
}

/// Queues the checksum of every topic in the settings file.
pub(crate) fn vouch(root: &LogManager, file: &ConfigFile) {
    for (name, config) in &file.topics {
        if let Some(log) = root.log(&TopicPartition::new(&**name, 0)) {
            log.vouch(Fact::Policy(Some(checksum(config))));
        }
    }
}
