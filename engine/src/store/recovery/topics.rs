//! Compares the partitions in a directory with the topics in its settings file, before and after the logs are
//! recovered.

use std::collections::{BTreeMap, HashMap};
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use super::interrupted::{Interrupted, topic_id};
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::{Damage, Log, Opener};
use crate::log_dir::files::layout::PARTITION_METADATA;
use crate::log_dir::files::{Uuid, change_file};
use crate::log_dir::{Claim, LogDir, LogManager, NoticeKind, create_directory};
use crate::store::config::file::{self as config_file, ConfigFile};
use crate::store::config::options::StoreOptions;
use crate::store::config::{Settings, TopicConfig};
use crate::store::error::{Result, StoreError};
use crate::sys::io::storage::exists;

/// Kafka's default for `transaction.state.log.num.partitions`.
const KAFKA_STATE_PARTITIONS: i32 = 50;

/// Each topic's configuration and logs, by name.
pub(crate) type TopicLogs = BTreeMap<String, (TopicConfig, Vec<Arc<Log>>)>;

/// The topics of a recovered directory.
pub(crate) struct FoundTopics {
    pub(crate) logs: TopicLogs,
    /// The partition count of `__transaction_state`, if the store has yet to create that topic.
    pub(crate) new_state_partitions: Option<i32>,
}

/// What recovery has determined about `__transaction_state`.
struct StateTopic {
    partition_count: i32,
    /// Whether the store has yet to create the topic.
    is_new: bool,
}

/// The partitions that the settings file has, but that have no directory. It leaves out a topic that another program
/// has recreated, because the settings of the old topic do not apply to that.
pub(crate) fn missing_partitions(dir: &LogDir, file: &ConfigFile) -> Result<Vec<TopicPartition>, Error> {
    let found: HashMap<_, _> = dir.partitions().iter().map(|one| (&one.topic_partition, &one.path)).collect();
    let mut missing = Vec::new();
    for (name, stored) in &file.topics {
        let names = (0..stored.partitions).map(|number| TopicPartition::new(&**name, number));
        let (present, absent): (Vec<_>, Vec<_>) = names.partition(|partition| found.contains_key(partition));
        if absent.is_empty() {
            continue;
        }

        let id = match present.first() {
            Some(partition) => topic_id(&**dir.storage(), found[partition])?,
            None => None,
        };
        if !is_recreated(id, stored.id) {
            missing.extend(absent);
        }
    }
    Ok(missing)
}

/// Whether another program has deleted a topic and created it again. That is certain only if the id in its partitions
/// and the id in the settings file are both known, and they differ.
fn is_recreated(found_id: Option<Uuid>, stored_id: Option<Uuid>) -> bool {
    found_id.is_some() && stored_id.is_some() && found_id != stored_id
}

/// Fails if a broker has renamed a missing partition to `-stray`. This applies even with `accept_data_loss`, because
/// the records still exist in that directory and need not be given up.
pub(crate) fn refuse_strays(dir: &LogDir, file: &ConfigFile) -> Result<(), Error> {
    if !dir.notices().iter().any(|notice| notice.kind == NoticeKind::Stray) {
        return Ok(());
    }
    for partition in missing_partitions(dir, file)? {
        if let Some(reason) = dir.explain_stray(&partition) {
            return Err(Error::Config { reason: format!("partition {partition} is missing: {reason}") });
        }
    }
    Ok(())
}

/// The error for a missing partition that only the settings file requires. It need not be a loss: that file may be
/// wrong, or another program may have deleted the topic.
pub(crate) fn missing_partition_error(opener: Opener, root: &Path, partition: &TopicPartition) -> Error {
    let reason = format!(
        "partition {partition} is missing; {}. If its topic was deleted, remove [{}] from {}",
        opener.remedy(Damage::NoDirectory),
        partition.topic,
        root.join(config_file::NAME).display()
    );
    Error::Config { reason }
}

/// The error for a missing partition that the journal lists, and that has therefore been lost.
pub(super) fn lost_partition_error(root: &Path, partition: &TopicPartition) -> Error {
    let reason = format!("partition {partition} is missing");
    Opener::Store.inconsistent(Damage::NoDirectory, root.join(partition.to_string()), &reason)
}

/// Creates an empty directory for each missing partition.
pub(super) fn create_missing(dir: &LogDir, file: &ConfigFile) -> Result<(), Error> {
    let missing = missing_partitions(dir, file)?;
    missing
        .iter()
        .try_for_each(|partition| create_directory(&**dir.storage(), &dir.root().join(partition.to_string())))
}

/// The last step of recovery: groups the recovered logs by topic, and updates the settings file and the file of topic
/// changes to match. `root` is the manager of the log directory, and has the open logs. A store that is going
/// to write has a `claim`.
pub(super) fn adopt_logs(
    root: &LogManager,
    options: &StoreOptions,
    settings: &mut Settings,
    file: &mut ConfigFile,
    interrupted: &Interrupted,
    claim: Option<Claim>,
) -> Result<FoundTopics> {
    let mut wanted = file.clone();
    wanted.properties.extend(options.properties.clone());
    let mut logs = find_topics(root, settings, &mut wanted)?;
    forget_deleted(root, &logs, &wanted, interrupted)?;
    let StateTopic { partition_count, is_new } = state_topic(&mut logs, settings, &wanted)?;
    settings.coordinator.partition_count =
        NonZero::new(partition_count.unsigned_abs()).unwrap_or(NonZero::<u32>::MIN);

    if let Some(claim) = claim {
        file.record(&*options.storage, root.path(), claim)?;
        wanted.owner = file.owner.clone();
    }
    file.update(&*options.storage, root.path(), |file| *file = wanted)?;
    if interrupted.is_recorded {
        // Recovery has finished all interrupted changes, except that the consumer positions in deleted topics must
        // still be deleted. That needs a running store, so the deletions stay recorded.
        change_file::write(&*options.storage, root.path(), &interrupted.deletions)?;
    }
    Ok(FoundTopics { logs, new_state_partitions: is_new.then_some(partition_count) })
}

/// Groups the logs by topic, and gives each topic its stored properties. It removes from `file` the topics that another
/// program has recreated.
fn find_topics(root: &LogManager, settings: &Settings, file: &mut ConfigFile) -> Result<TopicLogs> {
    let mut topics = TopicLogs::new();
    for log in root.logs() {
        let TopicPartition { topic, partition } = log.topic_partition();
        let (config, logs) = topics.entry(topic.clone()).or_insert((TopicConfig::partitions(0), Vec::new()));
        config.partitions = partition.saturating_add(1);
        if config.id.is_none() {
            config.id = topic_id(&*log.storage(), &log.directory())?;
        }
        logs.push(log);
    }

    for (name, stored) in std::mem::take(&mut file.topics) {
        if let Some((config, logs)) = topics.get(&name)
            && is_recreated(config.id, stored.id)
        {
            tracing::warn!(topic = name, "the topic was recreated elsewhere; ignoring its stored policy");
            // These logs were opened with the old topic's policy. Replace it with one that keeps all records.
            for log in logs {
                _ = log.set_config(settings.unmanaged(&name));
            }
            continue;
        }
        let mut expected = (0..stored.partitions).map(|number| TopicPartition::new(&*name, number));
        if let Some(missing) = expected.find(|partition| root.log(partition).is_none()) {
            return Err(missing_partition_error(root.opener, root.path(), &missing).into());
        }
        if let Some((config, _)) = topics.get_mut(&name) {
            config.properties = stored.properties.clone();
            config.id = config.id.or(stored.id);
        }
        file.topics.insert(name, stored);
    }

    // An operator replaces a damaged partition with an empty directory, which lacks the topic id.
    for (config, logs) in topics.values() {
        let Some(id) = config.id else { continue };
        for log in logs.iter().filter(|log| log.size() == 0) {
            let path = log.directory().join(PARTITION_METADATA);
            if !exists(&*log.storage(), &path).map_err(Error::io("read", path))? {
                root.keep_topic_id(log, id)?;
            }
        }
    }
    Ok(topics)
}

/// Drops the entries of deleted topics from Kafka's checkpoint files.
fn forget_deleted(
    root: &LogManager,
    topics: &TopicLogs,
    file: &ConfigFile,
    interrupted: &Interrupted,
) -> Result<()> {
    // If every topic has settings, the store manages the whole directory, and an entry for any other topic is from a
    // deletion. If not, a broker may have used the directory, and such an entry may be the only sign of a lost topic.
    let has_all_settings = !topics.is_empty() && file.topics.len() == topics.len();
    let is_deleted = |partition: &TopicPartition| {
        let is_interrupted_deletion =
            interrupted.deletions.iter().any(|deletion| deletion.topic == partition.topic);
        let is_earlier_deletion = has_all_settings && !topics.contains_key(&partition.topic);
        interrupted.has(partition) || is_interrupted_deletion || is_earlier_deletion
    };
    Ok(root.forget_deleted(is_deleted)?)
}

/// Determines the partition count of `__transaction_state`, and sets it in `topics`.
fn state_topic(topics: &mut TopicLogs, settings: &Settings, file: &ConfigFile) -> Result<StateTopic> {
    let Some((config, logs)) = topics.get_mut(TRANSACTION_STATE_TOPIC) else {
        return Ok(StateTopic { partition_count: settings.state_partitions.unwrap_or(1), is_new: true });
    };

    let found = config.partitions;
    let is_stored = file.topics.contains_key(TRANSACTION_STATE_TOPIC);
    // If partition numbers are missing, this is one broker's share of a cluster, which probably has Kafka's default.
    let inferred = if logs.len() == found as usize { found } else { found.max(KAFKA_STATE_PARTITIONS) };
    let count = settings.state_partitions.unwrap_or(inferred);

    // The count can never be lower than what is there. It can be higher only if the store has not yet stored one.
    let is_allowed = if is_stored { count == found } else { count >= found };
    if !is_allowed {
        return Err(StoreError::InvalidConfig(format!(
            "transaction.state.log.num.partitions is {count}, but the log directory has {found}; the count cannot change"
        )));
    }

    config.partitions = count;
    let is_new = !is_stored && logs.iter().all(|log| log.log_end_offset().0 == 0);
    Ok(StateTopic { partition_count: count, is_new })
}
