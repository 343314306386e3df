//! The topics of a store.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};

use super::config::TopicConfig;
use super::config_file::ConfigFile;
use super::context::Context;
use super::error::{Result, StoreError};
use super::partition::Partition;
use super::reserve;
use crate::durability::Syncer;
use crate::log::Log;
use crate::log_dir::LogManager;
use crate::log_dir::files::Uuid;
use crate::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::TopicPartition;

pub(super) struct Catalog {
    pub(super) context: Arc<Context>,
    pub(super) topics: RwLock<BTreeMap<String, Arc<TopicState>>>,
    /// `None` once the store is closed. The lock serialises topic changes.
    pub(super) directory: Mutex<Option<Directory>>,
}

pub(super) struct Directory {
    pub(super) root: Arc<LogManager>,
    pub(super) file: ConfigFile,
    pub(super) syncer: Arc<Syncer>,
    pub(super) has_deleted: bool,
}

#[derive(Debug)]
pub(super) struct TopicState {
    pub(super) name: String,
    pub(super) config: RwLock<TopicConfig>,
    /// A broker's directory may hold only some of the partitions.
    pub(super) partitions: RwLock<BTreeMap<i32, Partition>>,
}

impl TopicState {
    pub(super) fn partition(&self, number: i32) -> Result<Partition> {
        self.partitions.read().get(&number).cloned().ok_or_else(|| unknown(&self.name, number))
    }

    fn is_empty(&self) -> bool {
        self.partitions.read().values().all(|partition| partition.log().log_end_offset().0 == 0)
    }
}

impl Catalog {
    pub(super) fn directory(&self) -> Result<MappedMutexGuard<'_, Directory>> {
        MutexGuard::try_map(self.directory.lock(), Option::as_mut).map_err(|_| StoreError::Closed)
    }

    pub(super) fn topic(&self, name: &str) -> Option<Arc<TopicState>> {
        self.topics.read().get(name).cloned()
    }

    pub(super) fn topic_by_id(&self, id: Uuid) -> Option<Arc<TopicState>> {
        self.topics.read().values().find(|topic| topic.config.read().id == Some(id)).cloned()
    }

    pub(super) fn partition(&self, topic: &str, number: i32) -> Result<Partition> {
        self.topics.read().get(topic).ok_or_else(|| unknown(topic, number))?.partition(number)
    }

    pub(super) fn partitions(&self) -> Vec<Partition> {
        let mut all = Vec::new();
        self.topics.read().values().for_each(|topic| all.extend(topic.partitions.read().values().cloned()));
        all
    }

    pub(super) fn state_partitions(&self) -> Vec<Partition> {
        let topic = self.topic(TRANSACTION_STATE_TOPIC);
        topic.map(|topic| topic.partitions.read().values().cloned().collect()).unwrap_or_default()
    }

    /// Creates, grows or reconfigures a topic. The configuration is stored last, so a crash leaves at most some empty
    /// partitions, which repeating the call completes.
    pub(super) fn configure(
        &self,
        name: &str,
        config: TopicConfig,
        must_be_new: bool,
    ) -> Result<Arc<TopicState>> {
        config.validate(name)?;
        let mut directory = self.directory()?;
        self.context.check()?;
        let known = self.topic(name);
        let is_unfinished =
            |topic: &Arc<TopicState>| !directory.file.topics.contains_key(name) && topic.is_empty();
        let is_new = known.as_ref().is_none_or(is_unfinished);
        if must_be_new && !is_new {
            return Err(StoreError::TopicExists(name.to_owned()));
        }
        if let Some(id) = config.id.filter(|_| is_new)
            && let Some(owner) = self.topic_by_id(id).filter(|owner| owner.name != name)
        {
            let reason =
                format!("topic {name}: id {id} belongs to topic {}; omit it to get a new one", owner.name);
            return Err(StoreError::InvalidConfig(reason));
        }
        let mut config = match known {
            Some(known) => {
                let may_grow = name != TRANSACTION_STATE_TOPIC && (!is_internal(name) || known.is_empty());
                merge(name, known.config.read().clone(), config, may_grow)?
            }
            None => config,
        };
        if is_new && name != TRANSACTION_STATE_TOPIC {
            config.id.get_or_insert_with(random_id);
        }
        let Directory { root, file, syncer, .. } = &mut *directory;
        let log_config = config.log_config(name, &self.context.settings)?;
        // Not part of validation, so that a directory that has stored such a policy still opens.
        if name == CONSUMER_OFFSETS_TOPIC && log_config.cleanup_policy.delete {
            let reason =
                format!("topic {name}: retention would delete positions; use cleanup.policy=compact");
            return Err(StoreError::InvalidConfig(reason));
        }
        let create = |number| {
            root.create(
                &TopicPartition::new(name, number),
                config.id,
                log_config.clone(),
                self.context.now_ms(),
            )
        };
        let logs =
            (0..config.partitions).map(create).collect::<Result<Vec<_>, _>>().map_err(StoreError::from);
        let storage = &*self.context.options.storage;
        let logs = logs
            .and_then(|logs| file.set_topic(storage, root.path(), name, Some(&config)).map(|()| logs))
            // Only recovery can tell what a failed write left in the directory.
            .inspect_err(|error| self.context.stopped.set(error.clone()))?;
        for log in &logs {
            log.set_config(log_config.clone())
                .map_err(|error| StoreError::InvalidConfig(error.to_string()))?;
        }
        reserve::fill(storage, root);
        self.publish(name, config, logs, syncer)
    }

    /// Makes a topic and its logs available.
    pub(super) fn publish(
        &self,
        name: &str,
        config: TopicConfig,
        logs: Vec<Arc<Log>>,
        syncer: &Arc<Syncer>,
    ) -> Result<Arc<TopicState>> {
        let topic = self.topic(name).unwrap_or_else(|| {
            let config = RwLock::new(config.clone());
            Arc::new(TopicState { name: name.to_owned(), config, partitions: RwLock::default() })
        });
        for log in logs {
            let number = log.topic_partition().partition;
            if let Ok(partition) = topic.partition(number) {
                partition.config_changed();
                continue;
            }
            log.set_durability(self.context.options.durability, Some(Arc::clone(syncer)))?;
            log.set_transaction_verification(true);
            log.set_write_coalescing(true);
            if self.context.options.is_replicated && !self.context.options.durability.is_synced() {
                // Otherwise a failover would wait for two syncs per partition, one after the other.
                log.defer_epochs();
            }
            if let Some(journal) = &self.context.journal {
                log.attach(journal, config.id.map_or([0; 16], |id| id.0))?;
            }
            let partition = Partition::new(Arc::clone(&self.context), log);
            if partition.is_state() {
                self.context
                    .coordinator()?
                    .follow(Arc::clone(partition.log()), &self.context.settings.standby)?;
            }
            if !self.context.options.is_replicated {
                partition.lead(partition.latest_epoch())?;
            }
            topic.partitions.write().insert(number, partition);
        }
        *topic.config.write() = config;
        self.topics.write().insert(name.to_owned(), Arc::clone(&topic));
        Ok(topic)
    }

    pub(super) fn delete(&self, name: &str) -> Result<()> {
        if name == TRANSACTION_STATE_TOPIC {
            return Err(StoreError::invalid_name(name, "the coordinator's topic cannot be deleted"));
        }
        let Directory { root, file, has_deleted, .. } = &mut *self.directory()?;
        match self.context.check() {
            Ok(()) | Err(StoreError::DiskFull(_)) => {}
            Err(error) => return Err(error),
        }
        let (topic, options) = (self.topic(name).ok_or_else(|| unknown(name, 0))?, &self.context.options);
        let storage = &*options.storage;
        reserve::retry(storage, root.path(), || file.set_topic(storage, root.path(), name, None))?;
        *has_deleted = true;
        // Markers wait for a follower but skip an unknown partition, so the topic stays known until it is fully deleted.
        let mut names = Vec::new();
        for partition in topic.partitions.read().values().rev() {
            partition.resign();
            names.push(partition.topic_partition().clone());
        }
        // Freeing large files is slow, and a replica's caller also has a replication log to apply.
        let delete = || Ok(root.delete_all(&names, !options.is_replicated, self.context.now_ms())?);
        reserve::retry(storage, root.path(), delete)
            .inspect_err(|error| self.context.stopped.set(error.clone()))?;
        topic.partitions.write().clear();
        self.topics.write().remove(name);
        reserve::fill(storage, root);
        Ok(())
    }
}

/// Whether a coordinator keeps its state in this topic, and finds a key's partition by the partition count.
pub(super) fn is_internal(name: &str) -> bool {
    [TRANSACTION_STATE_TOPIC, CONSUMER_OFFSETS_TOPIC].contains(&name)
}

/// Applies `change` to an existing topic's settings. Properties that it does not mention are kept.
fn merge(name: &str, mut config: TopicConfig, change: TopicConfig, may_grow: bool) -> Result<TopicConfig> {
    let (count, wanted) = (config.partitions, change.partitions);
    if wanted < count || wanted > count && !may_grow {
        return Err(StoreError::InvalidConfig(format!(
            "topic {name} has {count} partitions and cannot change to {wanted}"
        )));
    }
    if let Some((id, wanted)) = config.id.zip(change.id).filter(|(id, wanted)| id != wanted) {
        return Err(StoreError::InvalidConfig(format!(
            "topic {name} has id {id}, not {wanted}; delete it first"
        )));
    }
    config.properties.extend(change.properties);
    Ok(TopicConfig { partitions: wanted, id: config.id.or(change.id), ..config })
}

fn random_id() -> Uuid {
    let half = || u128::from(RandomState::new().hash_one(0));
    // As in Kafka, the text form never starts with a dash.
    Uuid(((half() << 64 | half()) >> 1).to_be_bytes())
}

fn unknown(topic: &str, number: i32) -> StoreError {
    StoreError::UnknownPartition(TopicPartition::new(topic, number))
}
