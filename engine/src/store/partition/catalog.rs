//! The catalog: finds the topics of a store, and creates, changes and deletes them so that a crash leaves each change
//! whole or undone.
//!
//! Each change of a topic takes three steps:
//!
//! 1. It is recorded in a file of changes, before any other file is touched.
//! 2. The settings file, which lists all topics, is replaced. This is the commit point. After a crash, recovery
//!    completes a change that has reached this point, and undoes any other.
//! 3. The record from step 1 is removed.
//!
//! The store's journal keeps [facts](crate::log::journal) about the small files, and `Log::queue_fact` queues one for the
//! journal's next write.
//!
//! The [`reserve`] lets a deletion work on a full disk. `reserve::retry` runs an operation, and if the disk is full,
//! removes the reserve and runs the operation again.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::additions;
use super::clock::TopicClock;
use super::deletion_gate::CommitGate;
use super::partition::Partition;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::journal::{Fact, JournalFiles, create_witness};
use crate::log::{Log, LogConfig};
use crate::log_dir::LogManager;
use crate::log_dir::files::Uuid;
use crate::log_dir::files::change_file::{self, Action, Change};
use crate::logs::core::CoreJob;
use crate::runtime::scheduler::Due;
use crate::store::config::file::ConfigFile;
use crate::store::config::{TopicConfig, policies};
use crate::store::context::context::Context;
use crate::store::context::job::Work;
use crate::store::context::reserve;
use crate::store::error::{NAME_CHARS_MAX, Result, StoreError};
use crate::sys::lock_order::{
    DeletedTopics, MappedOrderedGuard, OrderedGuard, OrderedMutex, OrderedRwLock, StoreDirectory, TableFiles,
    TopicChange, Topics,
};
use crate::sys::machine::sync::{AtomicBool, AtomicUsize};

/// A topic with this name is refused, because its partitions would have the names of the journal's files.
const JOURNAL_TOPIC: &str = "redrive-journal";
/// The lowest batch size limit for an internal topic. With less, a coordinator could not write its records, and
/// transactions would never end.
const INTERNAL_BATCH_BYTES_MIN: usize = 256;
/// The journal's id for a topic that has none.
const NO_TOPIC_ID: [u8; 16] = [0; 16];

pub(crate) struct Catalog {
    pub(crate) context: Arc<Context>,
    pub(crate) topics: OrderedRwLock<Topics, BTreeMap<String, Arc<TopicState>>>,
    /// Held for the whole of a topic change, also while a deletion waits for commits.
    pub(crate) changing: OrderedMutex<TopicChange, ()>,
    /// With a marker transport, the topics that were deleted since the open, by name.
    pub(crate) deleted: OrderedMutex<DeletedTopics, BTreeMap<String, DeletedTopic>>,
    /// `None` once the store is closed.
    pub(crate) directory: OrderedMutex<StoreDirectory, Option<Directory>>,
}

/// The store's log directory, and the state of the files in it that describe topics.
pub(crate) struct Directory {
    pub(crate) root: Arc<LogManager>,
    /// The settings file.
    pub(crate) file: ConfigFile,
    /// The topic changes that have begun and not ended.
    pub(crate) changes: Vec<Change>,
    /// Whether a topic has been deleted since the store was opened.
    pub(crate) has_deleted: bool,
    pub(crate) reserve: Reserve,
}

/// The state of the [`reserve`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reserve {
    Kept,
    /// It has not fitted on the disk, so each checkpoint of the directory tries again.
    Short,
    /// The caller has taken its space, so that nothing must fill it again.
    Released,
}

#[derive(Debug)]
pub(crate) struct TopicState {
    pub(crate) name: String,
    /// Unique in the store, unlike the name.
    pub(crate) serial: usize,
    clock: Arc<TopicClock>,
    pub(crate) config: OrderedRwLock<Topics, TopicConfig>,
    /// A broker's directory may hold only some of the partitions.
    pub(crate) partitions: OrderedRwLock<Topics, BTreeMap<i32, Partition>>,
    /// The length of `partitions`, set under its lock, for a table to read without it.
    pub(crate) partitions_len: AtomicUsize,
    /// Held while a checkpoint of a table or of offsets is written, and while the topic is removed.
    pub(crate) table_files: OrderedMutex<TableFiles, ()>,
    /// Set while a deletion waits for `table_files`, whose holder may be throttled and must then give up.
    pub(crate) is_deletion_waiting: AtomicBool,
    /// The commits that set positions (consumer offsets) in this topic. A deletion waits for them.
    pub(crate) position_commits: Arc<CommitGate>,
    /// For `__consumer_offsets`: whether a write has used the partition count to place a group, so that the count must
    /// no longer change. Set under `directory`.
    pub(crate) is_count_fixed: AtomicBool,
}

impl Directory {
    /// Whether `topic` and the settings file have exactly this `config`, and none of its partitions is missing.
    fn has_applied(&self, topic: &TopicState, config: &TopicConfig) -> bool {
        self.file.topics.get(&topic.name) == Some(config)
            && *topic.config.read() == *config
            && topic.partitions.read().keys().copied().eq(0..config.partitions)
    }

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

    /// Call this whenever the number of partitions has changed.
    pub(crate) fn fill_reserve(&mut self, context: &Context) -> Result<()> {
        context.core.files.warn_if_outgrown(self.root.log_count());
        if self.reserve == Reserve::Released {
            return Ok(());
        }
        let filled = reserve::fill(&self.root);
        self.reserve = if filled.is_ok() { Reserve::Kept } else { Reserve::Short };
        match filled {
            // The store must go on, so that its topics can be deleted.
            Err(error) if error.is_disk_full() => Ok(()),
            // Appends would take the space that the next open needs.
            filled => context.stop_on(filled),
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

/// What a store remembers of a topic that it has deleted.
#[derive(Clone, Copy)]
pub(crate) struct DeletedTopic {
    /// A higher partition belongs to a later topic of the same name.
    last_partition: i32,
    /// The Unix time in ms of the deletion.
    at_ms: i64,
}

impl Catalog {
    pub(crate) fn directory(&self) -> Result<MappedOrderedGuard<'_, Directory>> {
        self.context.check_process()?;
        OrderedGuard::try_map(self.directory.lock(), Option::as_mut).map_err(|_| StoreError::Closed)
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

    /// Whether a partition is missing because its topic was deleted. One that the store has never had may be elsewhere.
    pub(crate) fn has_deleted(&self, name: &TopicPartition) -> bool {
        let had_partition = |deleted: &DeletedTopic| name.partition <= deleted.last_partition;
        let deleted = self.deleted.lock().get(&name.topic).copied();
        let was_deleted =
            deleted.is_some_and(|deleted| had_partition(&deleted) && self.is_remembered(&deleted));
        was_deleted && self.partition(&name.topic, name.partition).is_err()
    }

    /// A deletion counts for as long as the transactional ids that have used the topic may live.
    fn is_remembered(&self, deleted: &DeletedTopic) -> bool {
        let expiration_ms = self.context.settings.leadership.config.transactional_id_expiration_ms;
        self.context.now_ms().saturating_sub(deleted.at_ms) < expiration_ms.into()
    }

    fn note_deletion(&self, topic: &TopicState) {
        let last_partition = topic.partitions.read().keys().copied().max().unwrap_or(-1);
        let mut deleted = self.deleted.lock();
        deleted.retain(|_, earlier| self.is_remembered(earlier));

        // A transaction may still have a partition of an earlier, larger topic of this name.
        let earlier = deleted.get(&topic.name).map_or(-1, |earlier| earlier.last_partition);
        let at_ms = self.context.now_ms();
        deleted
            .insert(topic.name.clone(), DeletedTopic { last_partition: last_partition.max(earlier), at_ms });
    }

    pub(crate) fn partitions(&self) -> Vec<Partition> {
        let mut all = Vec::new();
        self.topics.read().values().for_each(|topic| all.extend(topic.partitions.read().values().cloned()));
        all
    }

    /// The partitions of `__transaction_state`.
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
        if let Some(topic) = self.topic(name).filter(|topic| directory.has_applied(topic, &config)) {
            return Ok(topic);
        }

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
        let existing = self.topic(name);
        // A topic that has neither settings nor records counts as new. An older release could crash after it had
        // created the partitions, and before it had stored the settings.
        let is_new = match &existing {
            Some(topic) => !directory.file.topics.contains_key(name) && topic.is_empty(),
            None => true,
        };
        if must_be_new && !is_new {
            return Err(StoreError::TopicExists(name.to_owned()));
        }

        if is_new
            && let Some(id) = config.id
            && let Some(owner) = self.topic_by_id(id).filter(|owner| owner.name != name)
        {
            let reason = format!(
                "topic {name}: id {id} belongs to topic {}; omit it, or call `without_id`, to get a new one",
                owner.name
            );
            return Err(StoreError::InvalidConfig(reason));
        }

        let mut config = match existing {
            Some(existing) => {
                // A coordinator hashes its keys by the partition count. So `__transaction_state` can never grow, and
                // `__consumer_offsets` can grow only before its first use.
                let is_unused = || existing.is_empty() && !existing.is_count_fixed.load(Ordering::Relaxed);
                let may_grow = name != TRANSACTION_STATE_TOPIC && (!is_internal(name) || is_unused());
                merge(name, existing.config.read().clone(), config, may_grow)?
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

    /// Creates the missing partitions and stores the settings. If a crash comes before the settings file is replaced,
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
            // An earlier run that had a journal may have left its files, whose names the new partitions need. This run
            // has no journal, and opening the store has made those files obsolete.
            JournalFiles::list(storage, root.path())?.remove()?;
        }

        let changes = self.changes_for(directory, name, &config);
        directory.begin_changes(context, &changes)?;
        let logs_before = root.log_count();
        let logs = self.open_logs(&root, name, &config, log_config)?;
        let has_grown = self.record_addition(name, &logs)?;

        // The journal has a checksum of the topic's settings, which it stores with partition 0. A crash during the
        // change may leave either version of the settings file, so neither checksum would be safe. Clear it durably
        // first. The new checksum is queued below.
        let first_log = Arc::clone(&logs[0]);
        let old_checksum = directory.file.topics.get(name).map(policies::checksum);
        let new_checksum = Some(policies::checksum(&config));
        if old_checksum != new_checksum {
            first_log.record_fact(Fact::Policy(None))?;
        }
        directory.file.set_topic(&**storage, root.path(), name, Some(&config))?;
        directory.end_change(context, name)?;

        for log in &logs {
            log.set_config_unguarded(log_config.clone())
                .map_err(|error| StoreError::InvalidConfig(error.to_string()))?;
        }
        // Only new logs need a larger reserve.
        if root.log_count() > logs_before {
            directory.fill_reserve(context)?;
        }
        // A broker may have left `-delete` directories. The store leaves them alone until every topic is in the
        // settings file. This topic may have been the last one missing, so run the job that removes them.
        if directory.root.next_removal_ms().is_some() {
            context.core.schedule(CoreJob::RemovePartitions, Due::Now);
        }
        let topic = self.publish(name, config, logs)?;
        first_log.queue_fact(Fact::Policy(new_checksum));
        if has_grown {
            // Sync the journal's copy of the offsets at which the partitions were added. Nothing else could restore
            // them if their file were damaged.
            first_log.sync_facts()?;
        }
        Ok(topic)
    }

    /// The changes that must be recorded before a topic is given the partitions and the id of `config`.
    fn changes_for(&self, directory: &Directory, name: &str, config: &TopicConfig) -> Vec<Change> {
        let change = |action| Change { topic: name.to_owned(), id: config.id, action };
        let numbers = new_partitions(directory, name, config);
        let gets_id = self.topic(name).is_some_and(|existing| existing.config.read().id != config.id);

        let mut changes = Vec::new();
        if !numbers.is_empty() {
            changes.push(change(Action::Create(numbers)));
        }
        if gets_id {
            changes.push(change(Action::AssignId));
        }
        changes
    }

    /// Returns the logs of all partitions of `config` in order, and creates those that are missing.
    fn open_logs(
        &self,
        root: &Arc<LogManager>,
        name: &str,
        config: &TopicConfig,
        log_config: &LogConfig,
    ) -> Result<Vec<Arc<Log>>> {
        let names = Vec::from_iter((0..config.partitions).map(|number| TopicPartition::new(name, number)));
        let mut missing = Vec::new();
        for partition in &names {
            // An open log stays as it is, even if it has failed, because the journal and the partition have that log.
            match (root.log(partition), config.id) {
                (Some(log), Some(id)) => root.keep_topic_id(&log, id)?,
                (Some(_), None) => {}
                (None, _) => missing.push(partition.clone()),
            }
        }

        root.create_all(&missing, config.id, log_config, self.context.now_ms())?;
        Ok(names
            .iter()
            .map(|partition| root.log(partition).expect("it is open or was just created"))
            .collect())
    }

    /// If `logs` adds partitions to an existing topic, stores the offsets at which the earlier partitions end. Those
    /// offsets order the records of a key that moves to another partition. Returns whether partitions were added.
    fn record_addition(&self, name: &str, logs: &[Arc<Log>]) -> Result<bool> {
        let Some(existing) = self.topic(name) else { return Ok(false) };
        let old_count = existing.config.read().partitions as usize;
        let earlier = Vec::from_iter(existing.partitions.read().values().cloned());
        let Some(first_new) = logs.get(old_count) else { return Ok(false) };
        additions::write(&self.context, &earlier, first_new)?;
        Ok(true)
    }

    /// Makes a topic and its logs available.
    pub(crate) fn publish(
        &self,
        name: &str,
        config: TopicConfig,
        logs: Vec<Arc<Log>>,
    ) -> Result<Arc<TopicState>> {
        let topic = self.topic(name).unwrap_or_else(|| {
            Arc::new(TopicState {
                name: name.to_owned(),
                serial: self.context.next_serial.fetch_add(1, Ordering::Relaxed),
                clock: Arc::default(),
                config: OrderedRwLock::new(config.clone()),
                partitions: OrderedRwLock::default(),
                partitions_len: AtomicUsize::new(0),
                table_files: OrderedMutex::default(),
                is_deletion_waiting: AtomicBool::new(false),
                position_commits: Arc::default(),
                is_count_fixed: AtomicBool::new(false),
            })
        });

        // Adding partitions moves keys, so in a compacted topic the timestamps must never go back after that. The first
        // new partition of each addition has a file that records it. If such a file is unreadable, assume an addition.
        // The error is not returned here, because only the topic's tables need the file, and they report it.
        let may_record_addition = |log: &Log| match additions::read(log) {
            Ok(addition) => addition.is_some(),
            Err(_) => true,
        };
        let may_have_moved_keys =
            logs.iter().skip(1).any(|log| log.config().cleanup_policy.compact && may_record_addition(log));
        if may_have_moved_keys {
            topic.clock.make_monotonic(logs.iter().map(|log| &**log))?;
        }

        let topic_id = config.id.map_or(NO_TOPIC_ID, |id| id.0);
        for log in logs {
            let number = log.topic_partition().partition;
            log.set_reclaim(config.reclaim(&log, &self.context.settings, self.context.options.is_broker()));
            if let Ok(partition) = topic.partition(number) {
                log.record_topic_id(topic_id);
                *partition.0.topic_id.lock() = config.id;
                partition.config_changed();
                continue;
            }

            // The log is new to the store.
            self.prepare_log(&log, topic_id)?;
            let partition =
                Partition::new(Arc::clone(&self.context), log, topic.serial, Arc::clone(&topic.clock));
            *partition.0.topic_id.lock() = config.id;
            if partition.is_transaction_state() {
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

    /// Applies the store's settings to a log and attaches it to the journal, before a `Partition` takes it over.
    fn prepare_log(&self, log: &Arc<Log>, topic_id: [u8; 16]) -> Result<()> {
        let options = &self.context.options;
        log.join_syncer(options.durability, &self.context.core.syncer)?;
        log.set_transaction_verification(true);
        if let Some(count) = options.active_producers_min {
            log.keep_active_producers(count);
        }
        // This has an effect only in a replicated store with a synced mode, because a journal combines writes itself.
        log.set_write_coalescing(true);
        // Write the file of leader epochs in the background. Writing it at once would make the first append to a new
        // partition, and the first after an election, wait for two syncs.
        log.defer_epochs();
        if options.is_replicated && !options.is_read_only {
            log.restore_lost_epochs()?;
        }
        if let Some(journal) = &self.context.journal {
            log.attach(journal, topic_id)?;
            additions::copy_to_journal(log);
        }
        Ok(())
    }

    /// Records a topic's [deletion](crate::store::api::topic_deletion), takes the topic out of the settings file, and removes its
    /// partitions. The caller must hold `changing`, and must then delete the topic's positions and end the change.
    pub(crate) fn delete(&self, name: &str) -> Result<Arc<TopicState>> {
        if name == TRANSACTION_STATE_TOPIC {
            return Err(StoreError::invalid_name(name, "the coordinator's topic cannot be deleted"));
        }
        let topic = self.topic(name);
        // Wait for any checkpoint that is being written. The flag makes a throttled writer give up.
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
        // Stop the store after an error, because only recovery can tell whether the settings file was replaced.
        self.remove(&mut directory, &topic).inspect_err(|error| self.context.stopped.set(error.clone()))?;
        Ok(topic)
    }

    fn remove(&self, directory: &mut Directory, topic: &TopicState) -> Result<()> {
        let context = &*self.context;
        let storage = &*context.options.storage;
        let root = Arc::clone(&directory.root);
        let name = &topic.name;
        let paths = Vec::from_iter(topic.partitions.read().values().map(|one| one.log().directory()));
        // Put a witness file in each partition. If another program removes it, recovery does not complete an
        // interrupted deletion.
        for path in paths {
            reserve::retry(storage, root.path(), || Ok(create_witness(storage, &path)?))?;
        }
        let change = Change { topic: name.clone(), id: topic.config.read().id, action: Action::Delete };
        reserve::retry(storage, root.path(), || directory.begin_changes(context, slice::from_ref(&change)))?;
        reserve::retry(storage, root.path(), || directory.file.set_topic(storage, root.path(), name, None))?;
        directory.has_deleted = true;

        if context.options.markers.is_some() {
            self.note_deletion(topic);
        }
        let names = self.withdraw(topic);
        context.scheduler.forget(|job| job.is_of_topic(name));
        // Freeing large files is slow. A replica leaves that to the background, so that its caller can go on applying
        // its replication log.
        let freeing = (!context.options.is_replicated).then_some(&context.core.freeing);
        reserve::retry(storage, root.path(), || Ok(root.delete_all(&names, freeing, context.now_ms())?))?;

        // If the journal has failed, it still lists the deleted partitions. Stop the store, so that the record of this
        // deletion stays, and tells the next recovery why they are missing.
        if let Some(Err(error)) = context.journal.as_ref().map(|journal| journal.check()) {
            context.stopped.set(error.into());
        }

        // Kafka's checkpoint files still have entries for the deleted topic. If every topic is in the settings file,
        // recovery can tell that an entry for any other topic is obsolete. But if some topics are not in that file,
        // recovery would take the entries for signs of a lost topic. In that case, rewrite the checkpoint files now.
        let has_unconfigured_topics = directory.file.topics.len() < self.topics.read().len();
        if has_unconfigured_topics {
            reserve::retry(storage, root.path(), || Ok(root.checkpoint()?))?;
        }
        directory.fill_reserve(context)?;
        context.core.schedule_removal_of_partitions();
        context.core.schedule_checkpoint();
        Ok(())
    }

    /// Removes a topic from the catalog, and fails every call that waits on one of its partitions. Returns the names of
    /// the partitions, highest number first, which is the order in which they are deleted.
    fn withdraw(&self, topic: &TopicState) -> Vec<TopicPartition> {
        // Every write holds this lock shared. So each write sees either all of the topic's partitions or none.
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

/// Reports that a reader does not get its committed offsets, because they have another topic id than the catalog.
pub(crate) fn warn_of_stale_offsets(topic: &str) {
    tracing::warn!(
        ?topic,
        "ignoring offsets that were committed under another topic id; \
         unless the topic was deleted, create it on every store with the same TopicConfig::id"
    );
}

/// Applies `change` to an existing topic's settings. Properties that it does not mention are kept.
fn merge(name: &str, mut config: TopicConfig, change: TopicConfig, may_grow: bool) -> Result<TopicConfig> {
    let count = config.partitions;
    let wanted = change.partitions;
    let shrinks = wanted < count;
    let grows = wanted > count;
    if shrinks || (grows && !may_grow) {
        return Err(StoreError::InvalidConfig(format!(
            "topic {name} has {count} partitions and cannot change to {wanted}"
        )));
    }
    if let Some(id) = config.id
        && let Some(wanted_id) = change.id
        && id != wanted_id
    {
        return Err(StoreError::InvalidConfig(format!(
            "topic {name} has id {id}, not {wanted_id}; delete it first"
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
