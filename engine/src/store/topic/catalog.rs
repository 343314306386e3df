//! The catalog: finds the topics of a store, and creates, changes and deletes them so that a crash leaves each change
//! whole or undone.
//!
//! A change is first recorded in a file of changes. Replacing the settings file then *decides* it. After a crash,
//! recovery completes a decided change and undoes any other.
//!
//! The store's journal keeps *facts* about small files, such as a checksum of each topic's settings, and `vouch` queues
//! one. The *reserve* is a file that sets disk space aside, so that a deletion works on a full disk.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::{MappedMutexGuard, MutexGuard};

use super::additions;
use super::clock::TopicClock;
use super::partition::Partition;
use crate::durability::Syncer;
use crate::journal::{Fact, JournalFiles, create_witness};
use crate::log::{Log, LogConfig};
use crate::log_dir::LogManager;
use crate::log_dir::files::Uuid;
use crate::log_dir::files::change_file::{self, Action, Change};
use crate::machine::sync::{AtomicBool, AtomicUsize, Mutex, RwLock};
use crate::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::scheduler::Due;
use crate::store::commit::gate::CommitGate;
use crate::store::config::TopicConfig;
use crate::store::config::file::ConfigFile;
use crate::store::context::Context;
use crate::store::error::{NAME_CHARS_MAX, Result, StoreError};
use crate::store::job::{Job, Work};
use crate::store::recovery::{policies, reserve};
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::TopicPartition;

/// A topic with this name is refused, because its partitions would have the names of the journal's files.
const JOURNAL_TOPIC: &str = "redrive-journal";
/// The lowest batch size limit for an internal topic. With less, a coordinator could not write its records, and
/// transactions would never end.
const INTERNAL_BATCH_BYTES_MIN: usize = 256;

pub(crate) struct Catalog {
    pub(crate) context: Arc<Context>,
    pub(crate) topics: RwLock<BTreeMap<String, Arc<TopicState>>>,
    /// Held for the whole of a topic change, also while a deletion waits for commits. Taken before `directory`.
    pub(crate) changing: Mutex<()>,
    /// `None` once the store is closed.
    pub(crate) directory: Mutex<Option<Directory>>,
}

pub(crate) struct Directory {
    pub(crate) root: Arc<LogManager>,
    pub(crate) file: ConfigFile,
    /// The topic changes that have begun and not ended.
    pub(crate) changes: Vec<Change>,
    pub(crate) syncer: Arc<Syncer>,
    /// Whether a topic has been deleted since the store was opened.
    pub(crate) has_deleted: bool,
    /// Whether the caller has taken the reserve's space, so that topic changes must not fill it again.
    pub(crate) is_reserve_released: bool,
}

#[derive(Debug)]
pub(crate) struct TopicState {
    pub(crate) name: String,
    /// Unique in the store, unlike the name.
    pub(crate) serial: usize,
    clock: Arc<TopicClock>,
    pub(crate) config: RwLock<TopicConfig>,
    /// A broker's directory may hold only some of the partitions.
    pub(crate) partitions: RwLock<BTreeMap<i32, Partition>>,
    /// The length of `partitions`, set under its lock, for a table to read without it.
    pub(crate) partitions_len: AtomicUsize,
    /// Held while a checkpoint of a table or of offsets is written, and while the topic is removed. Taken before `directory`.
    pub(crate) table_files: Mutex<()>,
    /// Set while a deletion waits for `table_files`, whose holder may be throttled and must then give up.
    pub(crate) is_deletion_waiting: AtomicBool,
    /// The commits that set positions in this topic.
    pub(crate) position_commits: Arc<CommitGate>,
    /// For `__consumer_offsets`: whether a write has used the partition count to place a group, so that the count must
    /// no longer change. Set under `directory`.
    pub(crate) is_count_fixed: AtomicBool,
}

impl Directory {
    /// Durably records changes, before any of their files is touched.
    fn begin_changes(&mut self, context: &Context, changes: &[Change]) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        // On a full disk a deletion is tried again, and must not be listed twice.
        self.changes.retain(|begun| !changes.contains(begun));
        self.changes.extend_from_slice(changes);
        self.store_changes(context)
    }

    /// Drops the record of a topic's changes, if it has one.
    pub(crate) fn end_change(&mut self, context: &Context, topic: &str) -> Result<()> {
        let count = self.changes.len();
        self.changes.retain(|change| change.topic != topic);
        if self.changes.len() < count { self.store_changes(context) } else { Ok(()) }
    }

    fn store_changes(&self, context: &Context) -> Result<()> {
        Ok(change_file::write(&*context.options.storage, self.root.path(), &self.changes)?)
    }

    pub(crate) fn fill_reserve(&self, context: &Context) {
        if !self.is_reserve_released {
            reserve::fill(&*context.options.storage, &self.root);
        }
    }
}

impl TopicState {
    pub(crate) fn partition(&self, number: i32) -> Result<Partition> {
        self.partitions.read().get(&number).cloned().ok_or_else(|| unknown(&self.name, number))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.partitions.read().values().all(|partition| partition.log().log_end_offset().0 == 0)
    }
}

impl Catalog {
    pub(crate) fn directory(&self) -> Result<MappedMutexGuard<'_, Directory>> {
        self.context.check_process()?;
        MutexGuard::try_map(self.directory.lock(), Option::as_mut).map_err(|_| StoreError::Closed)
    }

    pub(crate) fn topic(&self, name: &str) -> Option<Arc<TopicState>> {
        self.topics.read().get(name).cloned()
    }

    pub(crate) fn topic_by_id(&self, id: Uuid) -> Option<Arc<TopicState>> {
        self.topics.read().values().find(|topic| topic.config.read().id == Some(id)).cloned()
    }

    pub(crate) fn partition(&self, topic: &str, number: i32) -> Result<Partition> {
        self.context.check_process()?;
        self.topics.read().get(topic).ok_or_else(|| unknown(topic, number))?.partition(number)
    }

    pub(crate) fn partitions(&self) -> Vec<Partition> {
        let mut all = Vec::new();
        self.topics.read().values().for_each(|topic| all.extend(topic.partitions.read().values().cloned()));
        all
    }

    pub(crate) fn state_partitions(&self) -> Vec<Partition> {
        let topic = self.topic(TRANSACTION_STATE_TOPIC);
        topic.map(|topic| topic.partitions.read().values().cloned().collect()).unwrap_or_default()
    }

    /// Creates, grows or reconfigures a topic, atomically.
    pub(crate) fn configure(
        &self,
        name: &str,
        config: TopicConfig,
        must_be_new: bool,
    ) -> Result<Arc<TopicState>> {
        self.context.check_process()?;
        config.validate(name)?;
        let _changing = self.changing.lock();
        let mut directory = self.directory()?;
        self.context.check()?;
        let config = self.resolve(&directory, name, config, must_be_new)?;
        let log_config = config.log_config(name, &self.context.settings)?;
        self.check_internal(&directory, name, &config, &log_config)?;
        for number in new_partitions(&directory, name, &config) {
            let path = directory.root.path().join(TopicPartition::new(name, number).to_string());
            crate::log_dir::refuse_foreign_directory(&*self.context.options.storage, &path)?;
        }
        // Stop the store after an error, because only recovery can tell what a failed write left in the directory.
        self.apply(&mut directory, name, config, &log_config)
            .inspect_err(|error| self.context.stopped.set(error.clone()))
    }

    /// Returns the settings that a topic has after `config` is applied to it.
    fn resolve(
        &self,
        directory: &Directory,
        name: &str,
        config: TopicConfig,
        must_be_new: bool,
    ) -> Result<TopicConfig> {
        let known = self.topic(name);
        // A topic that has neither settings nor records counts as new. An older release could crash after it had
        // created the partitions, and before it had stored the settings.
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
                let is_unused = || known.is_empty() && !known.is_count_fixed.load(Ordering::Relaxed);
                let may_grow = name != TRANSACTION_STATE_TOPIC && (!is_internal(name) || is_unused());
                merge(name, known.config.read().clone(), config, may_grow)?
            }
            None => config,
        };
        if is_new && name != TRANSACTION_STATE_TOPIC {
            config.id.get_or_insert_with(random_id);
        }
        Ok(config)
    }

    /// Refuses what would harm the store's own data. This is not part of validation, so that a directory that already
    /// has such a topic still opens.
    fn check_internal(
        &self,
        directory: &Directory,
        name: &str,
        config: &TopicConfig,
        log_config: &LogConfig,
    ) -> Result<()> {
        let invalid = |reason: &str| Err(StoreError::InvalidConfig(format!("topic {name}: {reason}")));
        if name == CONSUMER_OFFSETS_TOPIC && log_config.cleanup_policy.delete {
            return invalid("retention would delete positions; use cleanup.policy=compact");
        }
        if is_internal(name) && log_config.batch_bytes_max() < INTERNAL_BATCH_BYTES_MIN {
            return invalid(&format!(
                "its records would not fit; set max.message.bytes and segment.bytes to {INTERNAL_BATCH_BYTES_MIN} or more"
            ));
        }
        let has_journal = self.context.journal.is_some();
        if name == JOURNAL_TOPIC && has_journal && !new_partitions(directory, name, config).is_empty() {
            return Err(StoreError::invalid_name(name, "the journal's files have that name; choose another"));
        }
        Ok(())
    }

    /// Creates the missing partitions and stores the settings. The settings file decides the change: until that file is replaced,
    /// the next open removes what was created.
    fn apply(
        &self,
        directory: &mut Directory,
        name: &str,
        config: TopicConfig,
        log_config: &LogConfig,
    ) -> Result<Arc<TopicState>> {
        let context = &*self.context;
        let storage = &context.options.storage;
        let root = Arc::clone(&directory.root);
        if name == JOURNAL_TOPIC && context.journal.is_none() {
            // An earlier run without replicas may have left journal files with the partitions' names. Opening has made them obsolete.
            JournalFiles::list(storage, root.path())?.remove()?;
        }

        let change = |action| Change { topic: name.to_owned(), id: config.id, action };
        let numbers = new_partitions(directory, name, &config);
        let gets_id = self.topic(name).is_some_and(|known| known.config.read().id != config.id);
        let mut changes = Vec::new();
        changes.extend((!numbers.is_empty()).then(|| change(Action::Create(numbers))));
        changes.extend(gets_id.then(|| change(Action::AssignId)));
        directory.begin_changes(context, &changes)?;

        let mut logs = Vec::new();
        for number in 0..config.partitions {
            let partition = TopicPartition::new(name, number);
            // Reuse an open log. If that log has failed, `create` would open and recover it again, and the journal and
            // the partition would still have the old one.
            let log = match root.log(&partition) {
                Some(log) => {
                    config.id.map_or(Ok(()), |id| root.keep_topic_id(&log, id))?;
                    log
                }
                None => root.create(&partition, config.id, log_config.clone(), context.now_ms())?,
            };
            logs.push(log);
        }

        let mut has_grown = false;
        if let Some(known) = self.topic(name) {
            let count = known.config.read().partitions as usize;
            let earlier = Vec::from_iter(known.partitions.read().values().cloned());
            if let Some(first_new) = logs.get(count) {
                additions::write(context, &earlier, first_new)?;
                has_grown = true;
            }
        }

        let first = Arc::clone(&logs[0]);
        let policy = Some(policies::checksum(&config));
        // The journal has a checksum of the topic's settings. Clear it before they change, because a crash may leave
        // either version of the settings file. The new checksum is queued below.
        if directory.file.topics.get(name).map(policies::checksum) != policy
            && first.vouch(Fact::Policy(None))
        {
            first.sync_facts()?;
        }
        directory.file.set_topic(&**storage, root.path(), name, Some(&config))?;
        directory.end_change(context, name)?;

        for log in &logs {
            log.set_config_unguarded(log_config.clone())
                .map_err(|error| StoreError::InvalidConfig(error.to_string()))?;
        }
        directory.fill_reserve(context);
        // A broker's `-delete` directories are removed only once all topics are configured, which may now be the case.
        if directory.root.next_removal_ms().is_some() {
            context.scheduler.schedule(&Job::RemoveTopics, Due::Now);
        }
        let topic = self.publish(name, config, logs, &directory.syncer)?;
        first.vouch(Fact::Policy(policy));
        if has_grown {
            // Sync the journal's copy of the offsets at which the partitions were added. Nothing else could restore
            // them if their file were damaged.
            first.sync_facts()?;
        }
        Ok(topic)
    }

    /// Makes a topic and its logs available.
    pub(crate) fn publish(
        &self,
        name: &str,
        config: TopicConfig,
        logs: Vec<Arc<Log>>,
        syncer: &Arc<Syncer>,
    ) -> Result<Arc<TopicState>> {
        let topic = self.topic(name).unwrap_or_else(|| {
            Arc::new(TopicState {
                name: name.to_owned(),
                serial: self.context.next_serial.fetch_add(1, Ordering::Relaxed),
                clock: Arc::default(),
                config: RwLock::new(config.clone()),
                partitions: RwLock::default(),
                partitions_len: AtomicUsize::new(0),
                table_files: Mutex::default(),
                is_deletion_waiting: AtomicBool::new(false),
                position_commits: Arc::default(),
                is_count_fixed: AtomicBool::new(false),
            })
        });

        // Once a compacted topic has gained partitions, its timestamps must never go back. If the file that records an
        // addition is unreadable, assume an addition here. Only the topic's tables fail with that error.
        let has_moved_keys =
            |log: &Arc<Log>| log.config().cleanup_policy.compact && !matches!(additions::read(log), Ok(None));
        if logs.iter().skip(1).any(has_moved_keys) {
            topic.clock.make_monotonic(logs.iter().map(|log| &**log))?;
        }

        let topic_id = config.id.map_or([0; 16], |id| id.0);
        for log in logs {
            let number = log.topic_partition().partition;
            log.set_reclaim(config.reclaim(&log, &self.context.settings, self.context.options.is_broker()));
            if let Ok(partition) = topic.partition(number) {
                log.vouch_for_topic_id(topic_id);
                partition.config_changed();
                continue;
            }

            // The log is new to the store. Apply the store's settings before a `Partition` takes it over.
            log.set_durability(self.context.options.durability, Some(Arc::clone(syncer)))?;
            log.set_transaction_verification(true);
            if let Some(count) = self.context.options.active_producers_min {
                log.set_active_producers_min(count);
            }
            // This has an effect only in a replicated store with a synced mode, because a journal combines writes itself.
            log.set_write_coalescing(true);
            if self.context.options.is_replicated && !self.context.options.durability.is_synced() {
                // Write the file of leader epochs in the background. Writing it at once would make a failover wait for
                // two syncs per partition, one after the other.
                log.defer_epochs();
            }
            if let Some(journal) = &self.context.journal {
                log.attach(journal, topic_id)?;
                additions::vouch(&log);
            }

            let partition =
                Partition::new(Arc::clone(&self.context), log, topic.serial, Arc::clone(&topic.clock));
            if partition.is_state() {
                self.context
                    .coordinator()?
                    .follow(Arc::clone(partition.log()), &self.context.settings.standby)?;
            }
            if !self.context.options.is_replicated {
                partition.lead(partition.latest_epoch())?;
            }

            let mut partitions = topic.partitions.write();
            partitions.insert(number, partition);
            topic.partitions_len.store(partitions.len(), Ordering::Release);
        }

        *topic.config.write() = config;
        self.topics.write().insert(name.to_owned(), Arc::clone(&topic));
        // Only now can jobs find the partitions. New settings may also make work due.
        for partition in topic.partitions.read().values() {
            partition.follow_soon();
            if name == CONSUMER_OFFSETS_TOPIC && partition.leader_epoch().is_some() {
                partition.schedule(Work::LoadOffsets, Due::Now);
            }
        }
        Ok(topic)
    }

    /// The first three steps of a [deletion](super::deletion). The caller holds `changing`.
    pub(crate) fn delete(&self, name: &str) -> Result<Arc<TopicState>> {
        if name == TRANSACTION_STATE_TOPIC {
            return Err(StoreError::invalid_name(name, "the coordinator's topic cannot be deleted"));
        }
        let topic = self.topic(name);
        let _table_files = topic.as_ref().map(|topic| {
            topic.is_deletion_waiting.store(true, Ordering::Release);
            let files = topic.table_files.lock();
            topic.is_deletion_waiting.store(false, Ordering::Release);
            files
        });
        let mut directory = self.directory()?;
        match self.context.check() {
            Ok(()) | Err(StoreError::DiskFull(_)) => {}
            Err(error) => return Err(error),
        }
        let topic = topic.clone().ok_or_else(|| unknown(name, 0))?;
        // Stop the store after an error, because only recovery can tell whether the deletion was decided.
        self.remove(&mut directory, &topic).inspect_err(|error| self.context.stopped.set(error.clone()))?;
        Ok(topic)
    }

    fn remove(&self, directory: &mut Directory, topic: &TopicState) -> Result<()> {
        let context = &*self.context;
        let storage = &*context.options.storage;
        let root = Arc::clone(&directory.root);
        let name = &topic.name;
        let paths = Vec::from_iter(topic.partitions.read().values().map(|one| one.log().directory()));
        // Put a *witness* file in each partition. Any other program deletes it when it opens the partition, which tells
        // recovery not to complete an interrupted deletion.
        for path in paths {
            reserve::retry(storage, root.path(), || Ok(create_witness(storage, &path)?))?;
        }
        let change = Change { topic: name.clone(), id: topic.config.read().id, action: Action::Delete };
        reserve::retry(storage, root.path(), || directory.begin_changes(context, slice::from_ref(&change)))?;
        reserve::retry(storage, root.path(), || directory.file.set_topic(storage, root.path(), name, None))?;
        directory.has_deleted = true;

        let names = self.withdraw(topic);
        context.scheduler.forget(|job| job.is_of_topic(name));
        // Freeing large files is slow. A replica leaves that to the background, so that its caller can go on applying
        // its replication log.
        let frees_now = !context.options.is_replicated;
        reserve::retry(storage, root.path(), || Ok(root.delete_all(&names, frees_now, context.now_ms())?))?;

        // If the journal has failed, it still lists the deleted partitions. Stop the store, so that the record of this
        // deletion stays, and tells the next recovery why they are missing.
        if let Some(Err(error)) = context.journal.as_ref().map(|journal| journal.check()) {
            context.stopped.set(error.into());
        }

        // Kafka's checkpoint files still have entries for the deleted topic. If every topic has settings, recovery can
        // tell that they are obsolete. If not, it would take them for a lost topic, so rewrite those files now.
        if directory.file.topics.len() < self.topics.read().len() {
            reserve::retry(storage, root.path(), || Ok(root.checkpoint()?))?;
        }
        directory.fill_reserve(context);
        if let Some(due_ms) = root.next_removal_ms() {
            context.scheduler.schedule(&Job::RemoveTopics, Due::WallClock(due_ms));
        }
        context.scheduler.schedule(
            &Job::CheckpointDirectory,
            context.after_opening(context.settings.checkpoint_interval_ms),
        );
        Ok(())
    }

    /// Makes a topic unknown and ends its waits, at one moment for all writers. Returns the names of its partitions.
    fn withdraw(&self, topic: &TopicState) -> Vec<TopicPartition> {
        let _roles = self.context.roles.write();
        topic.position_commits.close();
        self.topics.write().remove(&topic.name);
        let mut listed = topic.partitions.write();
        let partitions = std::mem::take(&mut *listed);
        topic.partitions_len.store(0, Ordering::Release);
        drop(listed);
        partitions.values().for_each(Partition::mark_deleted);
        partitions.values().rev().map(|partition| partition.topic_partition().clone()).collect()
    }
}

/// The partitions that a topic lacks to have the count of `config`.
fn new_partitions(directory: &Directory, name: &str, config: &TopicConfig) -> Vec<i32> {
    let is_new = |number: &i32| directory.root.log(&TopicPartition::new(name, *number)).is_none();
    (0..config.partitions).filter(is_new).collect()
}

/// Whether a coordinator keeps its state in this topic, and finds a key's partition by the partition count.
pub(crate) fn is_internal(name: &str) -> bool {
    [TRANSACTION_STATE_TOPIC, CONSUMER_OFFSETS_TOPIC].contains(&name)
}

/// Applies `change` to an existing topic's settings. Properties that it does not mention are kept.
fn merge(name: &str, mut config: TopicConfig, change: TopicConfig, may_grow: bool) -> Result<TopicConfig> {
    let count = config.partitions;
    let wanted = change.partitions;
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
    // Clear the top bit, so that the text form never starts with a dash, as in Kafka.
    Uuid(((half() << 64 | half()) >> 1).to_be_bytes())
}

fn unknown(topic: &str, number: i32) -> StoreError {
    // Shorten an overlong name. A request can name thousands of partitions of one topic, and each error copies it.
    let name = topic.char_indices().nth(NAME_CHARS_MAX).map_or(topic, |(end, _)| &topic[..end]);
    StoreError::UnknownPartition(TopicPartition::new(name, number))
}
