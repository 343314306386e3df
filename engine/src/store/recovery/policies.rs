//! Ties the settings that delete records to the journal.
//!
//! The settings file has no checksum, and one digit of `retention.ms` or one lost line could delete most of a topic. So the
//! journal has a checksum of those settings, as a fact of each topic's partition 0.

use std::path::Path;

use crate::error::Error;
use crate::journal::Fact;
use crate::log_dir::{JournalRecovery, LogManager};
use crate::machine::crc::crc32c;
use crate::store::config::TopicConfig;
use crate::store::config::file::{self as config_file, ConfigFile};
use crate::types::TopicPartition;

const PROPERTIES: [&str; 5] =
    ["cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms", "min.compaction.lag.ms"];

/// The id is included, because a policy with another id is dropped.
pub(crate) fn checksum(config: &TopicConfig) -> u32 {
    let mut bytes = config.id.map_or([0; 16], |id| id.0).to_vec();
    for name in PROPERTIES {
        bytes.extend(config.properties.get(name).into_iter().flat_map(|value| value.bytes()));
        bytes.push(b'\n');
    }
    crc32c(&bytes)
}

/// Queues the checksum of every topic in the settings file.
pub(crate) fn vouch(root: &LogManager, file: &ConfigFile) {
    for (name, config) in &file.topics {
        if let Some(log) = root.log(&TopicPartition::new(&**name, 0)) {
            log.vouch(Fact::Policy(Some(checksum(config))));
        }
    }
}

/// Refuses a policy that the store has not written. A topic without a section has no policy, and so loses no records.
pub(super) fn check(root: &Path, file: &ConfigFile, plan: &JournalRecovery) -> Result<(), Error> {
    let policies = plan.policies();
    for (name, config) in &file.topics {
        if policies.get(&**name).is_some_and(|recorded| *recorded != checksum(config)) {
            let reason = format!(
                "{}: the id, cleanup policy or retention of [{name}] is not what the store has written; restore the file, \
                 or remove that section and configure the topic again with Store::topic",
                root.join(config_file::NAME).display()
            );
            return Err(Error::Config { reason });
        }
    }
    Ok(())
}
