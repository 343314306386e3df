//! Makes a consistent copy of a running store, in six steps:
//!
//! 1. With writes excluded, take a *view* of every log: its segments and offsets at that moment. Together the views are
//!    a state that a crash could have left.
//! 2. Copy the batches of those views. A view keeps its segments readable during retention and compaction.
//! 3. Run crash recovery on the copy, which checks every CRC and builds the indexes and producer snapshots.
//! 4. Write the copy's [journal](crate::log::journal) as a clean shutdown would leave it. It records the logs' sizes and the
//!    values that have no checksum elsewhere. Damage to the copy is then detected as in a closed store.
//! 5. Replace the last producer snapshots with the store's producer state. Recovery built them from the copied batches,
//!    so they lack what retention and compaction have removed.
//! 6. Write the settings file. Until then it is a placeholder, which keeps stores from opening the copy.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use super::store::Store;
use crate::format::error::Error;
use crate::format::types::{NO_BROKER_EPOCH, Offset, ProducerId, TopicPartition};
use crate::log::journal::{Journal, JournalFiles};
use crate::log::producer_state::ProducerStateManager;
use crate::log::segment::segment::Segment;
use crate::log::segment::{SegmentFileKind, SegmentFileName, SegmentFileState};
use crate::log::{Log, LogView, compacting_below, marker_path};
use crate::log_dir::files::change_file::{self, Action, Change};
use crate::log_dir::files::layout::{CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, PARTITION_METADATA};
use crate::log_dir::files::recorded_owner::RecordedOwner;
use crate::log_dir::files::{OffsetCheckpoint, PartitionMetadata, Uuid, guard};
use crate::log_dir::{LogManager, OpenOptions, open_like_kafka};
use crate::store::config::file::{self as config_file, ConfigFile};
use crate::store::coordinator::services::PRODUCER_IDS;
use crate::store::error::{Result, StoreError};
use crate::store::partition::additions;
use crate::store::recovery::{create_directory, new_journal};
use crate::sys::cold::ColdCollect;
use crate::sys::io::storage::{read_small, remove_if_there, replace_file};
use crate::sys::io::{Entry, EntryKind, FileCache, Storage};

/// The most files of the copy that are open at once. It is low, because the store's own files may already take half of
/// the process's descriptors.
const OPEN_FILES_MAX: NonZero<usize> = NonZero::new(64).unwrap();
/// The most bytes that are read from the file of producer ids, which holds one number.
const PRODUCER_IDS_BYTES_MAX: usize = 4096;

/// The store at the moment of the backup.
struct BackupMoment {
    settings: ConfigFile,
    /// The deleted topics whose positions (consumer offsets) the store has not removed yet. The copy removes them when
    /// it is opened.
    deletions: Vec<Change>,
    sources: Vec<Source>,
}

/// A log that belongs in the backup, with the values that must be read before its view is taken.
struct SelectedLog {
    log: Arc<Log>,
    topic_id: Option<Uuid>,
    first_dirty: Option<Offset>,
}

/// One partition at the moment of the backup.
struct Source {
    log: Arc<Log>,
    view: LogView,
    producers: ProducerStateManager,
    topic_id: Option<Uuid>,
    /// The cleaner's checkpoint: the first offset that has not been compacted.
    first_dirty: Option<Offset>,
    /// The offset up to which compaction may have changed the view's records, if that is after `first_dirty`.
    compacting_below: Option<Offset>,
    /// When a topic gains partitions, the first new partition stores where the topic's logs ended at that time. This is
    /// that list of offsets, if the partition has one.
    addition: Option<OffsetCheckpoint>,
}

impl Store {
    /// Writes a durable copy of the store to a new or empty directory, which may have a `lost+found`, while commits
    /// continue. The copy has every commit that returned before the call, and no part of any transaction without the
    /// rest. To restore it, open it, or copy it to an empty directory. A copy that is unfinished, or has lost records
    /// since, cannot be opened.
    ///
    /// The target loses each permission that the store's directory does not give to the same users.
    ///
    /// It also works on a [read-only](crate::store::StoreOptions::read_only) store, and on one that has stopped, as on a full
    /// disk. The copy may then lack a commit that has returned an error.
    ///
    /// Cost: writes every segment and reads it back. Segments that are deleted during the call keep their disk space.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(dir.path().join("data"))?;
    /// # let path = dir.path().join("monday");
    /// store.backup(&path)?;
    /// let copy = redrive::Store::options().read_only().open(&path)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`StoreError::InvalidConfig`] for a replicated store, or a target that has files or is inside the store;
    /// [`StoreError::Storage`] if a batch is corrupt or the copy cannot be written, which does not stop the store.
    pub fn backup(&self, target: impl AsRef<Path>) -> Result<()> {
        let context = self.0.context();
        context.check_process()?;
        if context.is_closed() {
            return Err(StoreError::Closed);
        }
        if context.options.is_replicated {
            let reason = "a replica's logs may have records that are not replicated; back up a stopped node";
            return Err(StoreError::InvalidConfig(reason.to_owned()));
        }

        let target = target.as_ref();
        let target = &std::path::absolute(target).map_err(Error::io("open", target))?;
        let storage = &*self.0.disk;
        // Report even a full target disk as `Storage`. The advice in `DiskFull` is about the store's own disk.
        let storage_error = |error| StoreError::Storage(Arc::new(error));
        check_target(storage, &self.0.path, target)?;
        create_directory(storage, target).map_err(storage_error)?;
        let restricted = storage.restrict_access(target, &self.0.path);
        restricted.map_err(Error::io("restrict the permissions of", target)).map_err(storage_error)?;
        let settings_path = target.join(config_file::NAME);
        write(storage, &settings_path, config_file::UNFINISHED_BACKUP).map_err(storage_error)?;

        let had_stopped = context.check().is_err();
        let moment = self.capture_moment()?;
        // Sync the logs first, because a copy must not have commits that the store itself could still lose.
        for source in &moment.sources {
            let synced = source.log.sync();
            // This stops the store if the sync has poisoned the log.
            context.stop_if_poisoned(&source.log);
            match synced {
                // The log's topic has been deleted since the view was taken.
                Err(Error::Closed { .. }) if context.check().is_ok() => {}
                // The store writes no more, so its segments stay as a crash would have left them.
                Err(_) if had_stopped || matches!(context.check(), Err(StoreError::DiskFull(_))) => {}
                synced => synced?,
            }
        }

        self.write_copy(&moment, target).map_err(storage_error)?;
        write(storage, &settings_path, moment.settings.encode()).map_err(storage_error)
    }

    /// Step 1: takes the views, and everything else that the copy needs from the running store.
    fn capture_moment(&self) -> Result<BackupMoment> {
        let catalog = self.0.catalog();
        let mut logs = Vec::new();
        // Exclude topic changes. Otherwise a deletion could have removed a topic, but not yet its consumer offsets.
        let _changing = catalog.changing.lock();
        let directory = catalog.directory()?;
        for log in directory.root.logs() {
            let name = log.topic_partition();
            let stored = directory.file.topics.get(&name.topic);
            // A topic change that has failed may have left a log that neither the settings nor the readers know.
            let is_stored = stored.is_some_and(|topic| name.partition < topic.partitions);
            let is_left_over = !is_stored && catalog.partition(&name.topic, name.partition).is_err();
            if is_left_over {
                continue;
            }
            let topic_id =
                stored.and_then(|topic| topic.id).or_else(|| catalog.topic(&name.topic)?.config.read().id);
            // Read the cleaner's checkpoint before taking the view. If it were read later, it could count records as
            // compacted that the view still has uncompacted.
            let first_dirty = directory.root.cleaner_offset(name);
            logs.push(SelectedLog { log, topic_id, first_dirty });
        }

        // Every write shares the `roles` lock, so holding it exclusively gives all views the same moment.
        let roles = catalog.context.roles.write();
        let mut sources =
            Vec::from_iter(logs.into_iter().map(|SelectedLog { log, topic_id, first_dirty }| Source {
                view: log.view(),
                producers: log.clone_producers_without_io(),
                log,
                topic_id,
                first_dirty,
                compacting_below: None,
                addition: None,
            }));
        drop(roles);

        for source in &mut sources {
            // The copy of the producer state was made without I/O. Now read the producers that were not in memory.
            source.producers.read_all_idle()?;
            // Find how far compaction may have changed the view. A running pass has a marker file with its end offset.
            // The pass stores that end in the checkpoint before it removes the marker, so take the higher of the two.
            let path = source.log.directory();
            let entries = catalog.context.options.storage.list(&path).map_err(Error::io("list", path))?;
            let end = compacting_below(&entries).max(directory.root.cleaner_offset(source.name()));
            source.compacting_below = end.filter(|end| Some(*end) > source.first_dirty);
            source.addition = additions::read(&source.log)?;
        }

        let mut deletions = directory.changes.clone();
        deletions.retain(|change| change.action == Action::Delete && catalog.topic(&change.topic).is_none());

        // A read-only store can back up a replica, and the copy is a single store.
        let mut settings = directory.file.clone();
        if settings.owner == RecordedOwner::Replica {
            settings.owner = RecordedOwner::Store;
        }
        Ok(BackupMoment { settings, deletions, sources })
    }

    /// Steps 2 to 5: writes everything but the settings file.
    fn write_copy(&self, moment: &BackupMoment, target: &Path) -> Result<(), Error> {
        let BackupMoment { settings, deletions, sources } = moment;
        let context = self.0.context();

        // Step 2.
        let storage = FileCache::new(Arc::clone(&self.0.disk), OPEN_FILES_MAX);
        sources.iter().try_for_each(|source| source.copy(&storage, target))?;
        if !deletions.is_empty() {
            change_file::write(&storage, target, deletions)?;
        }
        guard::write(&storage, target)?;
        let next_producer_id = copy_producer_ids(&storage, &self.0.path, target)?;
        let checkpoint = |name, offset| write_checkpoint(&storage, &target.join(name), sources, offset);
        checkpoint(LOG_STARTS, Source::raised_log_start)?;
        checkpoint(HIGH_WATERMARKS, |source| Some(source.view.offsets().log_end_offset))?;
        checkpoint(CLEANER_OFFSETS, |source| source.first_dirty)?;

        // Step 3.
        let copy = self.recover_copy(storage, sources, target)?;

        // Step 4.
        let files = JournalFiles::list(&self.0.disk, copy.path())?;
        let is_synced = true;
        let journal = Journal::new(files, is_synced, context.settings.journal_file_bytes, next_producer_id);
        let topic_ids = sources.iter().map(|source| (&*source.name().topic, source.topic_id));
        let topic_ids: BTreeMap<_, _> = topic_ids.cold_collect();
        new_journal::write_closed(journal, &copy, settings, &|topic| *topic_ids.get(topic)?)?;

        // Step 5. A source has the producer state at the end of its view. The copy of a stopped store may end earlier,
        // so use that state only for the logs that were copied whole.
        let is_whole = |source: &&Source| {
            copy.log(source.name())
                .is_some_and(|log| log.log_end_offset() == source.view.offsets().log_end_offset)
        };
        let whole = Vec::from_iter(sources.iter().filter(is_whole));
        copy.close(NO_BROKER_EPOCH)?;
        whole.into_iter().try_for_each(|source| source.write_producers(&*self.0.disk, target))
    }

    /// Step 3: opens the copy, which runs crash recovery on it. Fails if that recovery has dropped any record.
    fn recover_copy(
        &self,
        storage: FileCache,
        sources: &[Source],
        target: &Path,
    ) -> Result<LogManager, Error> {
        let context = self.0.context();
        let logs = sources.iter().map(|source| (source.name(), &source.log)).cold_collect::<BTreeMap<_, _>>();
        let options = OpenOptions {
            threads: context.settings.recovery_threads,
            config: &|name| logs.get(name).map(|log| log.config()).unwrap_or_default(),
            may_reset: false,
            now_ms: context.now_ms(),
            progress: None,
        };
        let (mut copy, recovery) = open_like_kafka(Arc::new(storage), target, &options)?;
        copy.failed.pop_first().map_or(Ok(()), |(_, error)| Err(error))?;
        if let Some((name, _)) = recovery.partitions.iter().find(|(_, log)| log.lost_records()) {
            let cause =
                io::Error::new(ErrorKind::InvalidData, "it has a corrupt batch; run `redrive verify`");
            return Err(Error::io("back up", self.0.path.join(name.to_string()))(cause));
        }
        Ok(copy)
    }
}

/// Copies the store's file of producer ids, and returns the id that it holds. Returns 0 if there is no file.
fn copy_producer_ids(storage: &dyn Storage, store: &Path, target: &Path) -> Result<ProducerId, Error> {
    let from = store.join(PRODUCER_IDS);
    match read_small(storage, &from, PRODUCER_IDS_BYTES_MAX) {
        Ok(bytes) => {
            let next_producer_id = ProducerId(String::from_utf8_lossy(&bytes).trim().parse().unwrap_or(0));
            write(storage, &target.join(PRODUCER_IDS), bytes)?;
            Ok(next_producer_id)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(ProducerId(0)),
        Err(error) => Err(Error::io("read", from)(error)),
    }
}

/// Writes one of Kafka's offset checkpoint files, with an entry for each source for which `offset` returns a value.
fn write_checkpoint(
    storage: &dyn Storage,
    path: &Path,
    sources: &[Source],
    offset: fn(&Source) -> Option<Offset>,
) -> Result<(), Error> {
    let entries = sources.iter().filter_map(|source| Some((source.name().clone(), offset(source)?)));
    write(storage, path, OffsetCheckpoint { entries: entries.collect(), repeated: Vec::new() }.encode())
}

impl Source {
    fn name(&self) -> &TopicPartition {
        self.log.topic_partition()
    }

    /// The log start offset if it is above the first segment's base offset. Only then must a checkpoint record it.
    fn raised_log_start(&self) -> Option<Offset> {
        let start = self.view.offsets().log_start_offset;
        let first_segment = self.view.segments().first()?;
        (first_segment.base_offset() < start).then_some(start)
    }

    /// Step 5 for one partition: writes the producer state as a snapshot at the end of the copied log.
    fn write_producers(&self, storage: &dyn Storage, target: &Path) -> Result<(), Error> {
        let offset = self.view.offsets().log_end_offset;
        // The producer state ends at another offset if the user has appended directly to the log, and not through the
        // store, just after the view was taken.
        if self.producers.is_empty() || self.producers.map_end_offset() != offset {
            return Ok(());
        }
        let path_at = |offset| {
            let name =
                SegmentFileName { offset, kind: SegmentFileKind::Snapshot, state: SegmentFileState::Live };
            target.join(self.name().to_string()).join(name.to_string())
        };
        let snapshot = self.producers.snapshot();
        let mut transaction_starts =
            snapshot.entries.iter().filter_map(|entry| entry.current_txn_first_offset);
        if transaction_starts.any(|start| start < self.view.offsets().log_start_offset) {
            // An open transaction began below the log start offset. The snapshots that recovery has rebuilt lack that
            // transaction and would contradict this one, so remove them.
            for segment in self.view.segments() {
                let path = path_at(segment.base_offset());
                remove_if_there(storage, &path).map_err(Error::io("remove", path))?;
            }
        }
        let path = path_at(offset);
        let bytes = snapshot.encode().map_err(io::Error::other);
        write(storage, &path, bytes.map_err(Error::io("write", &path))?)
    }

    /// Step 2 for one partition: creates its directory, with its small files and its segments.
    fn copy(&self, storage: &dyn Storage, target: &Path) -> Result<(), Error> {
        let directory = target.join(self.name().to_string());
        storage.create_dir(&directory).map_err(Error::io("create", &directory))?;
        if let Some(topic_id) = self.topic_id {
            let metadata = PartitionMetadata { version: 0, topic_id };
            write(storage, &directory.join(PARTITION_METADATA), metadata.encode())?;
        }
        if let Some(ends) = &self.addition {
            write(storage, &directory.join(additions::FILE), ends.encode())?;
        }
        if let Some(end) = self.compacting_below {
            let path = marker_path(&directory, end);
            storage.create_file(&path).map_err(Error::io("create", path))?;
        }

        for segment in self.view.segments() {
            self.copy_segment(storage, segment, &directory)?;
        }
        storage.sync_directory(&directory).map_err(Error::sync(&directory))
    }

    /// Copies the batches of the view. After a failed write, the file may end before the view does.
    fn copy_segment(&self, storage: &dyn Storage, segment: &Segment, directory: &Path) -> Result<(), Error> {
        let bytes = segment.bytes()?;
        let end = self.view.offsets().log_end_offset;
        let mut walk = segment.walk_at(&bytes, 0);
        let mut next_offset = segment.base_offset();
        let mut copied_len = 0;
        while next_offset < end
            && let Some(found) = walk.next()?
        {
            // Check the CRC here, because the recovery of the copy would take a corrupt batch for a torn tail, and
            // truncate the log there.
            segment.check_crc(&found)?;
            next_offset = found.frame.last_offset().next();
            copied_len = (found.position + found.size) as usize;
        }

        let kind = SegmentFileKind::Log;
        let state = SegmentFileState::Live;
        let path = directory.join(SegmentFileName { offset: segment.base_offset(), kind, state }.to_string());
        let modified_ms = segment.modified_ms()?;
        let file = storage.create_file(&path).map_err(Error::io("create", &path))?;
        file.write_at(0, &bytes[..copied_len])
            .and_then(|()| file.set_modified_ms(modified_ms))
            .map_err(Error::io("write", &path))?;
        file.sync_data().map_err(Error::sync(path))
    }
}

/// Fails unless `target` is outside the store, and is missing or empty.
fn check_target(storage: &dyn Storage, store: &Path, target: &Path) -> Result<()> {
    // The target may not exist yet, so resolve its closest ancestor that does.
    let resolved = target.ancestors().find_map(|path| storage.resolve(path).ok());
    let is_inside_store = resolved.is_some_and(|path| path.starts_with(store));
    let listing = storage.list(target);
    // The root of a new ext4 volume has this directory, and still counts as empty.
    let is_lost_and_found = |entry: &Entry| entry.name == "lost+found" && entry.kind == EntryKind::Directory;

    let problem = if is_inside_store {
        "is inside the store"
    } else {
        match listing {
            Ok(entries) if entries.iter().all(is_lost_and_found) => return Ok(()),
            Ok(_) => "is not empty",
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(Error::io("list", target)(error).into()),
        }
    };
    Err(StoreError::InvalidConfig(format!(
        "the backup directory {} {problem}; choose another",
        target.display()
    )))
}

fn write(storage: &dyn Storage, path: &Path, bytes: impl AsRef<[u8]>) -> Result<(), Error> {
    replace_file(storage, path, bytes.as_ref()).map_err(Error::replace(path))
}
