//! Repairs a damaged store's small files, such as its settings and checkpoints. It handles those whose damage would
//! make an open fail, and that cannot be rebuilt from the logs. Each replacement is atomic. The journal has
//! [facts](crate::log::journal) about some of these files.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use super::plan::LogPlan;
use super::staging::{removed_path, staged_path, sync_directory};
use crate::format::error::Error;
use crate::log::journal::Contents;
use crate::log_dir::files::layout::{CHECKPOINT_BYTES_MAX, LOG_STARTS, PARTITION_METADATA};
use crate::log_dir::files::{OffsetCheckpoint, PartitionMetadata, Uuid, change_file};
use crate::log_dir::{JournalRecovery, LogDir, PartitionDir};
use crate::runtime::checkpoint::StoreFileKind;
use crate::store::config::file::{self as config_file, ConfigFile};
use crate::store::config::policies;
use crate::store::coordinator::services::PRODUCER_IDS;
use crate::store::error::{Result, StoreError};
use crate::store::partition::additions;
use crate::store::recovery::{RepairReasons, topic_id};
use crate::sys::io::Storage;
use crate::sys::io::storage::{read_small, replace_file};

type TopicIds = BTreeMap<String, Uuid>;

pub(super) struct SmallFiles<'a> {
    pub(super) storage: &'a dyn Storage,
    pub(super) root: &'a Path,
}

impl SmallFiles<'_> {
    fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        match read_small(self.storage, path, CHECKPOINT_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(Error::io("read", path)),
        }
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> Result<(), Error> {
        replace_file(self.storage, path, bytes).map_err(Error::replace(path))
    }

    /// Saves a copy of a file's damaged contents under another name.
    fn save_copy(&self, path: &Path) -> Result<(), Error> {
        // The copy keeps its staged name until the salvage completes. If this attempt is interrupted, the next one
        // recognizes the copy by that name, and still reports the file.
        let copy = staged_path(&removed_path(self.storage, path)?);
        self.write(&copy, &self.read(path)?.unwrap_or_default())
    }

    fn save_and_replace(&self, path: &Path, text: &str) -> Result<(), Error> {
        self.save_copy(path)?;
        self.write(path, text.as_bytes())
    }

    fn save_and_remove(&self, path: &Path) -> Result<(), Error> {
        self.save_copy(path)?;
        self.storage.remove_file(path).map_err(Error::io("remove", path))?;
        sync_directory(self.storage, path.parent().unwrap_or(self.root))
    }

    /// Repairs the settings file, and returns its new contents. It keeps the intact sections. If there is a journal, it
    /// also drops what contradicts the journal.
    pub(super) fn repair_settings(&self, dir: &LogDir, journal: Option<&Contents>) -> Result<ConfigFile> {
        let path = self.root.join(config_file::NAME);
        let stored = ConfigFile::read(self.storage, self.root);
        let mut file = match &stored {
            Ok(file) => file.clone(),
            Err(error @ StoreError::InvalidConfig(_)) => {
                let bytes = self.read(&path)?.unwrap_or_default();
                ConfigFile::intact_sections(&String::from_utf8_lossy(&bytes)).ok_or_else(|| error.clone())?
            }
            Err(error) => return Err(error.clone()),
        };

        if let Some(journal) = journal {
            drop_unknown_partitions(&mut file, dir, journal);
            drop_damaged_policies(&mut file, journal);
        }

        let is_unchanged = stored.is_ok_and(|stored| stored == file);
        if !is_unchanged {
            self.save_and_replace(&path, &file.encode())?;
        }
        Ok(file)
    }

    /// Repairs the files of which the journal has a copy, and returns the reasons.
    pub(super) fn restore_from_journal(&self, dir: &LogDir) -> Result<RepairReasons, Error> {
        let resumes_at_checkpoints = false;
        let mut recovery = JournalRecovery::plan(dir, resumes_at_checkpoints)?;
        // This check fails if the file of log start offsets is malformed, and the journal has no copy of it.
        if recovery.check_repairable().is_err() {
            self.save_and_remove(&self.root.join(LOG_STARTS))?;
        }
        let reasons = recovery.repair_reasons();
        recovery.repair_files()?;
        Ok(reasons)
    }

    /// Removes the record of unfinished topic changes if it is malformed.
    pub(super) fn repair_topic_changes(&self) -> Result<(), Error> {
        match change_file::read(self.storage, self.root) {
            Ok(_) => Ok(()),
            Err(error @ Error::Io { .. }) => Err(error),
            Err(_) => self.save_and_remove(&self.root.join(StoreFileKind::TopicChanges.facts().name)),
        }
    }

    /// Repairs the file with the next producer id. If the journal has a higher id, that is written to the file, because
    /// the journal is going to be removed.
    pub(super) fn repair_producer_ids(&self, journal: Option<&Contents>) -> Result<(), Error> {
        let path = self.root.join(PRODUCER_IDS);
        let Some(bytes) = self.read(&path)? else { return Ok(()) };
        let parsed = String::from_utf8_lossy(&bytes).trim_end().parse::<i64>().ok();
        let Some(stored) = parsed.filter(|next| *next >= 0) else {
            // The file is malformed, so remove it. The next ids are then derived from the clock.
            return self.save_and_remove(&path);
        };

        let next = journal.map_or(0, |journal| journal.next_producer_id);
        if stored < next {
            self.write(&path, format!("{next}\n").as_bytes())?;
        }
        Ok(())
    }

    /// The id of each topic that has one. Without a stored id, that is the id of its partitions, as the next open will
    /// find it. A creation or an assignment may have been interrupted, so some partitions can lack it.
    pub(super) fn topic_ids(&self, dir: &LogDir, settings: &ConfigFile) -> Result<TopicIds, Error> {
        let stored = settings.topics.iter().filter_map(|(name, topic)| Some((name.clone(), topic.id?)));
        let mut ids = TopicIds::from_iter(stored);
        // An intact record of topic changes may still undo the assignment of an id.
        if dir.has_file(StoreFileKind::TopicChanges.facts().name)? {
            return Ok(ids);
        }
        for partition in dir.partitions() {
            let topic = &partition.topic_partition.topic;
            if !ids.contains_key(topic)
                && let Some(id) = topic_id(self.storage, &partition.path)?
            {
                ids.insert(topic.clone(), id);
            }
        }
        Ok(ids)
    }

    /// Repairs a partition's two small files: the one with its topic id, and the one that records when it was added to
    /// its topic.
    pub(super) fn repair_partition(&self, partition: &PartitionDir, ids: &TopicIds) -> Result<(), Error> {
        let path = partition.path.join(PARTITION_METADATA);
        let topic_id = ids.get(&partition.topic_partition.topic).copied();
        let correct_text = topic_id.map(|topic_id| PartitionMetadata { version: 0, topic_id }.encode());
        let stored = self.read(&path)?;
        let is_malformed = stored.as_ref().is_some_and(|bytes| PartitionMetadata::parse(bytes).is_err());
        match correct_text {
            Some(text) if is_malformed => self.save_and_replace(&path, &text)?,
            Some(text) if stored.is_none() => self.write(&path, text.as_bytes())?,
            None if is_malformed => self.save_and_remove(&path)?,
            _ => {}
        }

        let path = partition.path.join(additions::FILE);
        if self.read(&path)?.is_some_and(|bytes| OffsetCheckpoint::parse(&bytes).is_err()) {
            self.save_and_replace(&path, "")?;
        }
        Ok(())
    }

    /// Repairs the checkpoint of log start offsets. It removes the file if that is malformed. It also removes each
    /// offset that is after the end of its log, because recovery would empty that log.
    pub(super) fn repair_log_starts(&self, logs: &[LogPlan]) -> Result<(), Error> {
        let path = self.root.join(LOG_STARTS);
        let Some(bytes) = self.read(&path)? else { return Ok(()) };
        let Ok(mut starts) = OffsetCheckpoint::parse(&bytes) else { return self.save_and_remove(&path) };
        let count = starts.entries.len();
        for log in logs {
            starts.entries.retain(|(name, start)| {
                let is_after_end = *name == log.partition.topic_partition && start.0 > log.end_offset();
                !is_after_end
            });
        }
        if starts.entries.len() < count {
            self.save_and_replace(&path, &starts.encode())?;
        }
        Ok(())
    }
}

/// Drops the last partitions of each topic if neither the directory nor the journal has them. A topic that is left
/// without partitions is dropped too.
fn drop_unknown_partitions(file: &mut ConfigFile, dir: &LogDir, journal: &Contents) {
    let listed = journal.logs.values().map(|log| &log.entry.partition);
    let existing = Vec::from_iter(listed.chain(dir.partitions().iter().map(|one| &one.topic_partition)));
    for (topic, config) in &mut file.topics {
        let last = existing.iter().filter(|one| one.topic == *topic).map(|one| one.partition).max();
        config.partitions = config.partitions.min(last.map_or(0, |last| last.saturating_add(1)));
    }
    file.topics.retain(|_, config| config.partitions > 0);
}

/// Drops a topic's settings if they do not match the checksum in the journal. A damaged policy could delete records,
/// whereas a topic without settings keeps them all.
fn drop_damaged_policies(file: &mut ConfigFile, journal: &Contents) {
    for log in journal.logs.values() {
        let Some(expected) = log.facts.policy else { continue };
        let topic = &log.entry.partition.topic;
        if file.topics.get(topic).is_some_and(|config| policies::checksum(config) != expected) {
            file.topics.remove(topic);
        }
    }
}
