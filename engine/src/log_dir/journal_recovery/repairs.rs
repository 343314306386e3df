//! Finds and replaces damaged small files, which have no checksums of their own. It checks them against the journal's
//! facts.
//!
//! | file | with the journal's [facts](Facts) | without them, if it is malformed |
//! |---|---|---|
//! | log start offsets | restored | refused, because deleted records would return |
//! | cleaner offsets | restored | removed, so the next pass reads the whole log |
//! | recovery points, high watermarks | an entry that the segments do not reach is corrected | rewritten without entries |
//! | leader epochs | restored | rebuilt from the batches |
//! | topic id | restored, unless Kafka has [assigned](is_assigned) the other one | left |
//! | `redrive-partitions-added` | restored | left |
//! | the expiration times in `redrive-store.conf` | restored | left |
//! | `.txnindex` | removed with its offset index, so that any recovery rebuilds both | left to the log's recovery |
//!
//! A partition that was created just before a crash is only in the settings file. Its entries in the four checkpoints
//! are dropped if its segments do not reach them.
//!
//! The facts count only while the witness file exists. But that file is in only one partition, and a program may have
//! changed other partitions of a closed store. So the files of a partition are replaced only if it has the segments
//! that the journal has recorded.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::assigned_id::is_assigned;
use super::comparison::Comparison;
use super::policies::{describe_expirations, stored_topic_id, with_expirations};
use super::preview::Preview;
use super::witness::remove_durably;
use crate::format::batch::cursor::{BatchCursor, Frame};
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::LeaderEpochFileCache;
use crate::log::journal::{AbortDigest, Contents, Expected, Expirations, Facts};
use crate::log::segment::failed_syncs::note_if_failed_sync;
use crate::log::segment::index::TransactionIndex;
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log_dir::files::layout::{
    CHECKPOINT_BYTES_MAX, CLEANER_OFFSETS, HIGH_WATERMARKS, LEADER_EPOCHS, LOG_STARTS, PARTITION_METADATA,
    PARTITIONS_ADDED, RECOVERY_POINTS,
};
use crate::log_dir::files::settings_file::{self, stored_topic};
use crate::log_dir::files::{LeaderEpochCheckpoint, OffsetCheckpoint, PartitionMetadata, Uuid};
use crate::log_dir::view::{Lengths, LogDir, PartitionDir, end_of, refuse_symlink};
use crate::runtime::pool::map_on_threads;
use crate::sys::cold::ColdCollect;
use crate::sys::io::storage::{file_exists, read_or_map, read_small, replace_file};
use crate::sys::io::{Overlay, Region, Storage};

/// A checkpoint file of the log directory. A partition's entry in it is an `Option<Offset>`. The comparisons in this
/// file rely on `None`, for no entry, being less than every offset.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RootCheckpoint {
    RecoveryPoints,
    LogStarts,
    HighWatermarks,
    CleanerOffsets,
}

impl RootCheckpoint {
    const ALL: [Self; 4] =
        [Self::RecoveryPoints, Self::LogStarts, Self::HighWatermarks, Self::CleanerOffsets];

    fn path(self, dir: &LogDir) -> PathBuf {
        dir.root().join(match self {
            Self::RecoveryPoints => RECOVERY_POINTS,
            Self::LogStarts => LOG_STARTS,
            Self::HighWatermarks => HIGH_WATERMARKS,
            Self::CleanerOffsets => CLEANER_OFFSETS,
        })
    }
}

/// A file that must be replaced.
#[derive(Debug)]
pub(crate) struct Repair {
    pub(crate) path: PathBuf,
    pub(crate) fault: FileFault,
    action: Action,
}

/// The reason for a [`Repair`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileFault {
    #[error("{0}")]
    Malformed(String),
    /// A difference from the journal that only damage explains.
    #[error("{0}")]
    Wrong(String),
    /// A difference that a crash or a failed write can leave too.
    #[error("{0}")]
    Outdated(String),
    /// A store writes new leader epochs in the background, so any crash can leave thousands of such files.
    #[error("it lacks the newest leader epochs, which the store had not written yet")]
    DeferredEpochs,
}

#[derive(Debug)]
enum Action {
    Write(String),
    Remove,
    /// Removes a transaction index, and first the offset index, whose absence makes recovery scan the segment.
    RemoveIndexes,
}

/// The repairs of a directory.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    pub(super) list: Vec<Repair>,
    /// The error for a checkpoint that may be removed only if the caller accepts a loss.
    pub(super) refusal: Option<Error>,
}

/// What the journal knows of a partition.
#[derive(Clone, Copy)]
enum InJournal<'a> {
    /// It expects this of the partition.
    Listed(&'a Expected),
    /// It lists another topic with the same name.
    OtherTopic,
    /// The store has created the partition after the journal's last frame, and then crashed.
    JustCreated,
    /// It lacks the partition for another reason, or there is no current journal.
    Unlisted,
}

impl Repairs {
    /// Examines a store's directory, and only reads. `journal` is `None` if it is missing, damaged or outdated.
    pub(super) fn find(
        dir: &LogDir,
        journal: Option<&Contents>,
        ignored: &[TopicPartition],
        threads: usize,
    ) -> Result<Self, Error> {
        let logs = journal.iter().flat_map(|journal| journal.logs.values());
        let logs: HashMap<_, _> = logs.map(|expected| (&expected.entry.partition, expected)).collect();
        let partitions: Vec<_> =
            dir.partitions().iter().filter(|one| !ignored.contains(&one.topic_partition)).collect();
        let settings = match journal {
            Some(_) => Some(settings_file::read(&**dir.storage(), dir.root())?),
            None => None,
        };
        let search = Search {
            dir,
            settings,
            storage: &**dir.storage(),
            // The format gained the identity and the facts together, so a journal has both or neither.
            has_facts: journal.is_some_and(|journal| journal.identity.is_some()),
            is_closed: journal.is_some_and(|journal| journal.is_closed),
        };

        let mut repairs = Self::default();
        let mut checked = Vec::new();
        let results = map_on_threads(&partitions, threads, |partition| {
            search.check_partition(partition, logs.get(&partition.topic_partition).copied())
        });
        for (result, partition) in results.into_iter().zip(partitions) {
            let (list, in_journal) = result?;
            repairs.list.extend(list);
            checked.push((partition, in_journal));
        }

        for checkpoint in RootCheckpoint::ALL {
            let Some(repair) = search.check_checkpoint(checkpoint, &checked)? else { continue };
            if checkpoint == RootCheckpoint::LogStarts && !search.has_facts {
                let reason = format!(
                    "{}; restore the file, or remove it and then repeat any delete_records, because deleted records may return",
                    repair.fault
                );
                repairs.refusal = Some(Error::Checkpoint { path: repair.path.clone(), reason });
            }
            repairs.list.push(repair);
        }

        if let Some(recorded) = logs.values().find_map(|log| log.facts.expirations) {
            repairs.list.extend(search.check_expirations(recorded));
        }
        Ok(repairs)
    }

    /// The result for a broker's directory, in which nothing is repaired. Any malformed checkpoint is a refusal.
    pub(super) fn check_only(dir: &LogDir) -> Result<Self, Error> {
        for checkpoint in RootCheckpoint::ALL {
            let path = checkpoint.path(dir);
            if let Err(fault) = OffsetCheckpoint::parse(&read_or_empty(&**dir.storage(), &path)?) {
                let refusal = Some(Error::Checkpoint { path, reason: fault.to_string() });
                return Ok(Self { list: Vec::new(), refusal });
            }
        }
        Ok(Self::default())
    }

    /// The directory with the repairs made in memory, or `None` if it needs none. The later checks use this preview,
    /// so that the files are still unchanged if they refuse the directory.
    pub(super) fn preview(&self, dir: &LogDir) -> Result<Option<LogDir>, Error> {
        if self.list.is_empty() {
            return Ok(None);
        }
        let overlay = Overlay::new(Arc::clone(dir.storage()));
        self.list.iter().try_for_each(|repair| repair.apply(&overlay))?;
        let repaired = self.list.iter().flat_map(Repair::changed_files).collect();

        let preview = Arc::new(Preview::new(Arc::clone(dir.storage()), overlay, repaired));
        let has_changed = |partition: &PartitionDir| preview.has_changed(&partition.path);
        dir.with_checkpoints_from(preview.clone(), has_changed).map(Some)
    }

    /// Replaces the files durably, in up to `threads` partitions at once. Safe to interrupt and repeat.
    pub(super) fn apply(self, storage: &dyn Storage, root: &Path, threads: usize) -> Result<(), Error> {
        self.list.iter().for_each(Repair::announce);
        let (in_root, in_partitions): (Vec<_>, Vec<_>) =
            self.list.iter().partition(|repair| repair.directory() == root);

        // A partition's repairs are adjacent. They share a thread, because only one of two concurrent syncs of their
        // directory might see a failure.
        let by_partition = Vec::from_iter(in_partitions.chunk_by(|a, b| a.directory() == b.directory()));
        let repair_partition = |repairs: &&[&Repair]| {
            let partition = repairs[0].directory();
            refuse_symlink(storage, partition)?;
            let repaired = repairs.iter().try_for_each(|repair| repair.apply(storage));
            repaired.map_err(|error| note_if_failed_sync(storage, partition, None, error))
        };
        map_on_threads(&by_partition, threads, repair_partition)
            .into_iter()
            .collect::<Result<(), Error>>()?;

        in_root.iter().try_for_each(|repair| repair.apply(storage))
    }
}

impl Repair {
    fn directory(&self) -> &Path {
        self.path.parent().expect("a file has a directory")
    }

    fn changed_files(&self) -> impl Iterator<Item = PathBuf> {
        let offset_index =
            matches!(self.action, Action::RemoveIndexes).then(|| self.path.with_extension("index"));
        offset_index.into_iter().chain([self.path.clone()])
    }

    fn announce(&self) {
        let Self { path, fault, .. } = self;
        if matches!(fault, FileFault::DeferredEpochs) {
            tracing::debug!(?path, "restoring the leader epochs from the journal");
        } else {
            tracing::warn!(?path, reason = %fault, "rebuilding a damaged or outdated file");
        }
    }

    fn apply(&self, storage: &dyn Storage) -> Result<(), Error> {
        let path = &self.path;
        match &self.action {
            Action::Write(text) => replace_file(storage, path, text.as_bytes()).map_err(Error::replace(path)),
            Action::Remove => remove_durably(storage, path),
            Action::RemoveIndexes => {
                remove_durably(storage, &path.with_extension("index"))?;
                remove_durably(storage, path)
            }
        }
    }
}

/// How a partition's topic id compares with the journal's.
enum TopicId {
    Same,
    Damaged(Repair),
    /// Another program has replaced the topic or taken it over, so the journal's record of it is outdated.
    OfAnotherTopic,
}

/// The content of a partition's `leader-epoch-checkpoint`.
enum StoredEpochs {
    Parsed(LeaderEpochFileCache),
    /// Has the reason why the file does not parse.
    Malformed(String),
}

/// The search for the files that need a repair. Each `check_` method returns the repairs that it finds necessary.
struct Search<'a> {
    dir: &'a LogDir,
    storage: &'a dyn Storage,
    /// The text of the settings file, or `None` if the journal is missing, damaged or outdated.
    settings: Option<String>,
    /// Whether the journal has facts. A journal of a release up to 0.5.0 has only topic ids and the ends of the logs.
    has_facts: bool,
    /// Whether the store was closed, and did not crash.
    is_closed: bool,
}

impl Search<'_> {
    /// Returns the repairs of a partition's files, and what the journal knows of it. `expected` is what the journal has
    /// under the partition's name.
    fn check_partition<'e>(
        &self,
        partition: &PartitionDir,
        expected: Option<&'e Expected>,
    ) -> Result<(Vec<Repair>, InJournal<'e>), Error> {
        let mut repairs = Vec::new();
        let in_journal = match expected {
            None => {
                repairs.extend(self.check_unjournaled_topic_id(partition)?);
                if self.is_just_created(partition) { InJournal::JustCreated } else { InJournal::Unlisted }
            }
            Some(expected) => match self.compare_topic_id(partition, expected)? {
                TopicId::Same => InJournal::Listed(expected),
                TopicId::Damaged(repair) => {
                    repairs.push(repair);
                    InJournal::Listed(expected)
                }
                TopicId::OfAnotherTopic => InJournal::OtherTopic,
            },
        };

        match in_journal {
            InJournal::Listed(expected) if self.has_facts => {
                repairs.extend(self.check_epochs(partition, Some(expected))?);
                repairs.extend(self.check_partitions_added(partition, &expected.facts)?);
                for (segment, digest) in &expected.facts.aborts {
                    repairs.extend(self.check_transaction_index(partition, *segment, *digest)?);
                }
            }
            _ => repairs.extend(self.check_epochs(partition, None)?),
        }
        Ok((repairs, in_journal))
    }

    /// Whether no program has written to a log since the journal's last frame. It lists the partition, so it is called
    /// only after a difference was found.
    fn is_as_recorded(&self, partition: &PartitionDir, expected: &Expected) -> Result<bool, Error> {
        let log = Comparison::new(self.dir, partition, expected)?;
        if self.is_closed {
            return Ok(log.has_recorded_sizes());
        }
        // In an open-ended log, the store itself may have appended batches that bypassed the journal.
        Ok(expected.entry.is_open_ended || !log.has_batch_after_end()?)
    }

    /// The text of the settings file, if the store has crashed. A new partition is durable in that file at once, but in
    /// the journal only with the next frame.
    fn settings_after_crash(&self) -> Option<&str> {
        self.settings.as_deref().filter(|_| !self.is_closed)
    }

    /// Whether the store has created a partition that the journal does not list.
    fn is_just_created(&self, partition: &PartitionDir) -> bool {
        self.settings_after_crash()
            .is_some_and(|text| stored_topic(text, &partition.topic_partition).is_some())
    }

    /// Restores the topic id of a partition that the journal does not list yet, from the settings file. If the two ids
    /// merely differ, either could be the damaged one. So only a missing or malformed `partition.metadata` is replaced.
    fn check_unjournaled_topic_id(&self, partition: &PartitionDir) -> Result<Option<Repair>, Error> {
        let Some(settings) = self.settings_after_crash() else { return Ok(None) };
        let Some(topic_id) = stored_topic_id(settings, &partition.topic_partition) else { return Ok(None) };
        let path = partition.path.join(PARTITION_METADATA);
        let Err(fault) = PartitionMetadata::parse(&read_or_empty(self.storage, &path)?) else {
            return Ok(None);
        };
        let action = Action::Write(PartitionMetadata { version: 0, topic_id }.encode());
        Ok(Some(Repair { path, fault: FileFault::Malformed(fault.to_string()), action }))
    }

    fn compare_topic_id(&self, partition: &PartitionDir, expected: &Expected) -> Result<TopicId, Error> {
        let topic_id = Uuid(expected.entry.topic_id);
        let topic_has_no_id = topic_id == Uuid([0; 16]);
        if topic_has_no_id {
            return Ok(TopicId::Same);
        }

        let right = PartitionMetadata { version: 0, topic_id };
        let path = partition.path.join(PARTITION_METADATA);
        let found = PartitionMetadata::parse(&or_empty(self.dir.read_metadata(partition), &path)?).ok();
        if found.as_ref() == Some(&right) {
            return Ok(TopicId::Same);
        }
        if !self.is_as_recorded(partition, expected)? {
            return Ok(TopicId::OfAnotherTopic);
        }

        let reason = match found.map(|found| found.topic_id).filter(|found| *found != topic_id) {
            Some(found) if is_assigned(self.dir, &partition.topic_partition.topic, found)? => {
                return Ok(TopicId::OfAnotherTopic);
            }
            Some(found) => format!(
                "it has topic id {found}, but the store's journal has {topic_id}; if you have changed the id to move the \
                 topic to Kafka, each open or recovery restores the store's id, so write {found} back before you start the broker"
            ),
            None => format!("it does not match topic id {topic_id} in the store's journal"),
        };
        let action = Action::Write(right.encode());
        Ok(TopicId::Damaged(Repair { path, fault: FileFault::Wrong(reason), action }))
    }

    /// Checks a partition's leader epochs. `expected` is the journal's record of the partition, if it has facts.
    fn check_epochs(
        &self,
        partition: &PartitionDir,
        expected: Option<&Expected>,
    ) -> Result<Option<Repair>, Error> {
        let path = partition.path.join(LEADER_EPOCHS);
        let stored = self.stored_epochs(partition)?;
        if let Some(expected) = expected {
            let epochs = self.epochs_of_journal(partition, expected)?;
            let is_right =
                matches!(&stored, StoredEpochs::Parsed(found) if found.entries() == epochs.entries());
            if !is_right && self.is_as_recorded(partition, expected)? {
                let reason = "its leader epochs differ from those in the store's journal".to_owned();
                let fault = match stored {
                    StoredEpochs::Malformed(problem) => FileFault::Malformed(problem),
                    StoredEpochs::Parsed(_) if self.dir.is_clean_shutdown() => FileFault::Wrong(reason),
                    StoredEpochs::Parsed(found) if epochs.entries().starts_with(found.entries()) => {
                        FileFault::DeferredEpochs
                    }
                    StoredEpochs::Parsed(_) => FileFault::Outdated(reason),
                };
                return Ok(Some(Repair { path, fault, action: Action::Write(epochs.encode()) }));
            }
        }

        // The journal is of no help, so only a malformed file is repaired.
        let StoredEpochs::Malformed(problem) = stored else { return Ok(None) };
        let action = Action::Write(self.epochs_of_batches(partition)?.encode());
        Ok(Some(Repair { path, fault: FileFault::Malformed(problem), action }))
    }

    fn stored_epochs(&self, partition: &PartitionDir) -> Result<StoredEpochs, Error> {
        match self.dir.read_epochs(partition).map(|bytes| LeaderEpochCheckpoint::parse(&bytes)) {
            Ok(Ok(checkpoint)) => Ok(StoredEpochs::Parsed(LeaderEpochFileCache::from_checkpoint(checkpoint))),
            Ok(Err(fault)) => Ok(StoredEpochs::Malformed(fault.to_string())),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Ok(StoredEpochs::Parsed(LeaderEpochFileCache::default()))
            }
            Err(error) => Err(Error::io("read", partition.path.join(LEADER_EPOCHS))(error)),
        }
    }

    /// The epochs that the partition must have according to the journal.
    fn epochs_of_journal(
        &self,
        partition: &PartitionDir,
        expected: &Expected,
    ) -> Result<LeaderEpochFileCache, Error> {
        let mut epochs = LeaderEpochFileCache::default();
        for (epoch, start_offset) in &expected.facts.epochs {
            // This cannot fail, because the journal copied the epochs from another `LeaderEpochFileCache`.
            let _ = epochs.assign(*epoch, *start_offset);
        }
        if let Some(start) = self.later_log_start(partition, expected)? {
            epochs.truncate_from_start(start);
        }
        Ok(epochs)
    }

    /// The epochs that a new follower would derive from the log. Cost: reads every batch.
    fn epochs_of_batches(&self, partition: &PartitionDir) -> Result<LeaderEpochFileCache, Error> {
        let log = self.dir.list_segments(partition, Lengths::OfLogs)?.log;
        let mut epochs = LeaderEpochFileCache::default();
        for segment in &log.segments {
            let mapped = self.storage.open(&segment.path).and_then(|file| file.map());
            let bytes = mapped.map_err(Error::io("read", &segment.path))?;
            let mut cursor = BatchCursor::new(&bytes, 0);
            while let Ok(Some(found)) = cursor.next()
                && found.frame.verify().is_ok()
            {
                if let Frame::Batch(batch) = found.frame
                    && epochs.latest_epoch() < Some(batch.partition_leader_epoch())
                {
                    // A batch without an epoch has -1. `assign` refuses that, and the batch is skipped.
                    let _ = epochs.assign(batch.partition_leader_epoch(), batch.base_offset());
                }
            }
        }
        Ok(epochs)
    }

    /// Returns the checkpointed log start offset if it is above the journal's, and the leader epochs agree with it. Two
    /// files then outweigh the journal, which must have lost its last frame. That loss looks like a torn write, so the
    /// journal does not report it.
    fn later_log_start(
        &self,
        partition: &PartitionDir,
        expected: &Expected,
    ) -> Result<Option<Offset>, Error> {
        let start = self.dir.log_starts.get(&partition.topic_partition);
        // A missing entry is never later, and any entry is later if the journal has no log start offset.
        if start <= expected.facts.log_start {
            return Ok(None);
        }
        let StoredEpochs::Parsed(epochs) = self.stored_epochs(partition)? else { return Ok(None) };
        let first_epoch_start = epochs.entries().first().map(|first| first.start_offset);
        Ok(if first_epoch_start == start { start } else { None })
    }

    /// Checks `redrive-partitions-added` against the journal. That file has the end offsets of a topic's partitions at
    /// the time when more partitions were added.
    fn check_partitions_added(
        &self,
        partition: &PartitionDir,
        facts: &Facts,
    ) -> Result<Option<Repair>, Error> {
        if facts.addition.is_empty() {
            return Ok(None);
        }
        let mut ends = OffsetCheckpoint::default();
        for (number, end) in &facts.addition {
            ends.entries.push((TopicPartition::new(&*partition.topic_partition.topic, *number), *end));
        }
        let path = partition.path.join(PARTITIONS_ADDED);
        let stored = OffsetCheckpoint::parse(&read_or_empty(self.storage, &path)?);
        if stored.is_ok_and(|stored| stored == ends) {
            return Ok(None);
        }
        let fault = FileFault::Wrong("its offsets differ from those in the store's journal".to_owned());
        Ok(Some(Repair { path, fault, action: Action::Write(ends.encode()) }))
    }

    /// Checks a segment's `.txnindex` against the journal's digest of its first entries. Crash recovery rebuilds any
    /// later entries.
    fn check_transaction_index(
        &self,
        partition: &PartitionDir,
        segment: Offset,
        digest: AbortDigest,
    ) -> Result<Option<Repair>, Error> {
        let path_of =
            |kind, state| partition.path.join(SegmentFileName { offset: segment, kind, state }.to_string());
        let path = path_of(SegmentFileKind::TransactionIndex, SegmentFileState::Live);
        let bytes = match self.storage.open(&path).and_then(|file| read_or_map(&*file)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Region::from(Vec::new()),
            mapped => mapped.map_err(Error::io("read", &path))?,
        };

        let entries = TransactionIndex::new(segment, &bytes).entries().map_while(Result::ok);
        let found = entries.take(digest.count as usize).fold(AbortDigest::default(), AbortDigest::with);
        if found == digest {
            return Ok(None);
        }

        let has = |kind, state| {
            let path = path_of(kind, state);
            file_exists(self.storage, &path).map_err(Error::io("read", path))
        };
        // Skip a segment that compaction is replacing or that is gone. During a replacement, the digest is that of the
        // new index.
        if has(SegmentFileKind::TransactionIndex, SegmentFileState::Swap)?
            || !has(SegmentFileKind::Log, SegmentFileState::Live)?
        {
            return Ok(None);
        }

        // The mismatch need not be damage. Another program may have rebuilt the index of a compacted segment. That
        // index has fewer entries, but is correct.
        let fault = FileFault::Outdated("it does not match its checksum in the store's journal".to_owned());
        Ok(Some(Repair { path, fault, action: Action::RemoveIndexes }))
    }

    fn check_expirations(&self, recorded: Expirations) -> Option<Repair> {
        let restored = with_expirations(self.settings.as_ref()?, recorded)?;
        // An open writes new times to the settings file before it writes them to the journal, and may fail in between.
        let fault = FileFault::Outdated(format!(
            "its expiration times differ from those in the store's journal, which has {}",
            describe_expirations(recorded)
        ));
        Some(Repair { path: settings_file::path(self.dir.root()), fault, action: Action::Write(restored) })
    }

    /// Checks a checkpoint's format, and its entries for those `logs` that are listed or were just created.
    fn check_checkpoint(
        &self,
        checkpoint: RootCheckpoint,
        logs: &[(&PartitionDir, InJournal<'_>)],
    ) -> Result<Option<Repair>, Error> {
        let path = checkpoint.path(self.dir);
        let parsed = OffsetCheckpoint::parse(&read_or_empty(self.storage, &path)?);
        let mut fault = parsed.as_ref().err().map(|fault| FileFault::Malformed(fault.to_string()));
        let mut entries: BTreeMap<_, _> = parsed.unwrap_or_default().entries.into_iter().cold_collect();

        for (partition, in_journal) in logs {
            let log = &partition.topic_partition;
            let found = entries.get(log).copied();
            let right = match in_journal {
                InJournal::Listed(expected) => self.right_entry(checkpoint, found, partition, expected)?,
                InJournal::JustCreated => self.right_entry_of_new_log(found, partition)?,
                InJournal::OtherTopic | InJournal::Unlisted => continue,
            };
            if found == right {
                continue;
            }
            match right {
                Some(offset) => entries.insert(log.clone(), offset),
                None => entries.remove(log),
            };
            // Only one fault is reported. The first that shows damage takes precedence over an outdated entry.
            if matches!(fault, None | Some(FileFault::Outdated(_))) {
                fault = Some(self.entry_fault(checkpoint, log, found, right));
            }
        }
        let Some(fault) = fault else { return Ok(None) };

        // An empty file of cleaner offsets would claim that no log was ever compacted, and the offset gaps from
        // compaction would look like lost segments. So the file is removed instead.
        let action = if entries.is_empty() && checkpoint == RootCheckpoint::CleanerOffsets {
            Action::Remove
        } else {
            let entries = entries.into_iter().collect();
            Action::Write(OffsetCheckpoint { entries, repeated: Vec::new() }.encode())
        };
        Ok(Some(Repair { path, fault, action }))
    }

    /// The entry that a checkpoint must have in place of `found`.
    fn right_entry(
        &self,
        checkpoint: RootCheckpoint,
        found: Option<Offset>,
        partition: &PartitionDir,
        expected: &Expected,
    ) -> Result<Option<Offset>, Error> {
        let Expected { entry, facts, .. } = expected;
        // The highest offset that is valid without a look at the segments. For a recovery point, that is where the
        // journal's records start: after a power loss they may be in no segment, and then they were never flushed.
        let trusted_end = if checkpoint == RootCheckpoint::RecoveryPoints {
            expected.tail_offset()
        } else {
            entry.end.offset
        };
        match checkpoint {
            RootCheckpoint::LogStarts if self.has_facts => {
                // An entry at or below the first segment has no effect, like a missing one.
                let first = Some(entry.first);
                if found.max(first) != facts.log_start.max(first) {
                    return Ok(self.later_log_start(partition, expected)?.or(facts.log_start));
                }
                if found >= facts.log_start {
                    return Ok(found);
                }

                // A crash can leave a segment that the journal no longer lists. Only the entry hides its records.
                let log = self.dir.list_segments(partition, Lengths::OfLogs)?.log;
                let first_stored = log.segments.first().map_or(entry.first, |segment| segment.base_offset);
                Ok(if facts.log_start > Some(first_stored) { facts.log_start } else { found })
            }
            RootCheckpoint::CleanerOffsets if self.has_facts => Ok(facts.cleaner_offset),
            RootCheckpoint::RecoveryPoints | RootCheckpoint::HighWatermarks
                if found.is_some_and(|found| found > trusted_end) =>
            {
                // Batches that have bypassed the journal may follow its end.
                if found <= Comparison::new(self.dir, partition, expected)?.stored_end()? {
                    return Ok(found);
                }
                // The entry is after the end of the log. A high watermark is lowered to that end. A recovery point is
                // dropped, so that no segment counts as flushed.
                Ok(if checkpoint == RootCheckpoint::HighWatermarks { Some(entry.end.offset) } else { None })
            }
            _ => Ok(found),
        }
    }

    /// The entry that a checkpoint must have for a log that is newer than the journal's last frame. An entry that the
    /// segments do not reach is dropped. Such an entry shows no loss, because the log has no acknowledged record yet.
    /// It may be left from a deleted topic with the same name.
    fn right_entry_of_new_log(
        &self,
        found: Option<Offset>,
        partition: &PartitionDir,
    ) -> Result<Option<Offset>, Error> {
        if found.is_none_or(|found| found <= Offset(0)) {
            return Ok(found);
        }
        let log = self.dir.list_segments(partition, Lengths::OfLogs)?.log;
        let Some(last) = log.segments.last() else { return Ok(None) };
        let end = end_of(self.storage, last)?.offset;
        Ok(found.filter(|found| *found <= end))
    }

    /// Describes and classifies a checkpoint entry that is `found` and must be `right`.
    fn entry_fault(
        &self,
        checkpoint: RootCheckpoint,
        log: &TopicPartition,
        found: Option<Offset>,
        right: Option<Offset>,
    ) -> FileFault {
        let text = |offset: Option<Offset>| {
            offset.map_or("no offset".to_owned(), |offset| format!("offset {offset}"))
        };
        if checkpoint == RootCheckpoint::RecoveryPoints || checkpoint == RootCheckpoint::HighWatermarks {
            return FileFault::Outdated(format!(
                "it has {} for {log}, after the end of that log",
                text(found)
            ));
        }

        let reason = format!("it has {} for {log}, but the store's journal has {}", text(found), text(right));
        // The journal is written first, so a crash can leave the file with a lower value, but not a higher one. After a
        // clean shutdown the log start offsets must match, because a close brings them up to date.
        let must_match = checkpoint == RootCheckpoint::LogStarts && self.dir.is_clean_shutdown();
        if found > right || must_match { FileFault::Wrong(reason) } else { FileFault::Outdated(reason) }
    }
}

fn read_or_empty(storage: &dyn Storage, path: &Path) -> Result<Vec<u8>, Error> {
    or_empty(read_small(storage, path, CHECKPOINT_BYTES_MAX), path)
}

/// Takes a missing file for an empty one.
fn or_empty<T: Default>(read: io::Result<T>, path: &Path) -> Result<T, Error> {
    match read {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        read => read.map_err(Error::io("read", path)),
    }
}
