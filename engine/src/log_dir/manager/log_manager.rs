//! A writable log directory (one directory of Kafka's LogManager): opens, creates, reopens and closes its logs, and
//! writes its checkpoint files.
//!
//! A store's logs also have a *journal*, which keeps a copy of their log start and cleaner offsets. To `vouch` for such
//! a value is to queue it there. For a log without a journal, that does nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::io::ErrorKind;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::directories::create_directory;
use super::inactive::InactiveLog;
use super::offset_checkpoints::{CheckpointFile, Entries, OffsetCheckpoints, read_checkpoint};
use crate::error::Error;
use crate::io::Storage;
use crate::io::storage::{
    exists, list_names, read_small, remove_if_there, replace_file, temporary_path, write_temporary,
};
use crate::journal::Fact;
use crate::log::core::LogOwner;
use crate::log::{Log, LogConfig, LogRecovery, LogState, Opener};
use crate::log_dir::files::directory_name::{DirectoryName, DirectoryState};
use crate::log_dir::files::layout::{
    CLEAN_SHUTDOWN, CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use crate::log_dir::files::{CleanShutdown, PartitionMetadata, Uuid, layout};
use crate::log_dir::view::{LogDir, Notice, NoticeKind, PartitionDir, lock_root, refuse_symlink};
use crate::log_dir::{AcknowledgedEnds, JournalRecovery};
use crate::machine::fork::Process;
use crate::machine::sync::{AtomicUsize, Mutex, ReentrantMutex, RwLock};
use crate::pool::map_on_threads;
use crate::types::{Offset, TopicPartition};

/// Options for opening a [`LogManager`].
pub struct OpenOptions<'a> {
    /// Threads that open, recover and close partitions (`num.recovery.threads.per.data.dir`).
    pub threads: NonZero<usize>,
    /// The settings of each partition.
    pub config: &'a (dyn Fn(&TopicPartition) -> LogConfig + Sync),
    /// Whether to empty a log that ends before its log start offset, as a broker does.
    pub may_reset: bool,
    /// The current Unix time in ms.
    pub now_ms: i64,
    /// Called after each partition with the number done and the total.
    pub progress: Option<&'a (dyn Fn(usize, usize) + Sync)>,
}

impl fmt::Debug for OpenOptions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { threads, may_reset, now_ms, .. } = self;
        f.debug_struct("OpenOptions")
            .field("threads", threads)
            .field("may_reset", may_reset)
            .field("now_ms", now_ms)
            .finish_non_exhaustive()
    }
}

/// A log directory that this process writes to exclusively, holding the broker's lock. A partition that fails to open
/// does not affect the others.
///
/// Open it with [`open_checked`](Self::open_checked) and [`LogDir::check_complete`], so that a log that has lost segments
/// is refused:
///
/// ```
/// # use std::{num::NonZero, sync::Arc};
/// # use redrive::{io::FileSystem, log::LogConfig, log_dir::{LogDir, LogManager, OpenOptions}};
/// # let dir = tempfile::tempdir()?;
/// # redrive::Store::open(&dir)?.close()?;
/// # let path = dir.path();
/// # let threads = NonZero::<usize>::MIN;
/// # let config = &|_: &_| LogConfig::default();
/// let found = LogDir::open(Arc::new(FileSystem), path)?;
/// let options = OpenOptions { threads, config, may_reset: false, now_ms: 0, progress: None };
/// let (logs, _) = LogManager::open_checked(Arc::new(FileSystem), path, &options, &|log| found.check_complete(log))?;
/// assert!(logs.failed().is_empty());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// To change another user's directory, open it with [`PreservingFileSystem`](crate::io::PreservingFileSystem).
///
/// # Maintenance
///
/// Schedule these calls yourself. For compacted topics, also start a [`LogCleaner`](crate::compaction::LogCleaner), and stop it before
/// you close the directory.
///
/// | call | suggested interval | purpose |
/// |---|---|---|
/// | [`checkpoint`](Self::checkpoint) | 1 minute | save recovery points, log start offsets and high watermarks; a stale checkpoint costs startup time, not records |
/// | [`delete_old_segments`](Self::delete_old_segments) | 5 minutes | apply retention |
/// | [`remove_deleted`](Self::remove_deleted) | 1 minute | remove files after `file.delete.delay.ms` |
/// | [`Log::remove_expired_producers`] | 10 minutes | bound producer state |
/// | [`Log::flush`] | after a roll, unless the log has a [`Syncer`](crate::durability::Syncer) | advance the recovery point |
#[derive(Debug)]
pub struct LogManager {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) path: PathBuf,
    pub(crate) logs: RwLock<BTreeMap<TopicPartition, Arc<Log>>>,
    /// The due time and delay of each `-delete` directory, in ms.
    pub(crate) deleted: Mutex<BTreeMap<OsString, (i64, i64)>>,
    failed: BTreeMap<TopicPartition, Error>,
    notices: Vec<Notice>,
    /// The recovery points, log start offsets and high watermarks of partitions that are not open, which are written
    /// back unchanged.
    kept: Mutex<[Entries; 3]>,
    /// Deleted partitions that the checkpoint files may still name.
    pub(super) stale: Mutex<BTreeSet<TopicPartition>>,
    /// The log start offsets of tiered partitions, which are at or below the first local segment. Each value is the
    /// checkpointed offset, and the local log start offset at open. The first is preserved until the second changes.
    pub(crate) remote_starts: Mutex<BTreeMap<TopicPartition, (Offset, Offset)>>,
    /// Serialises reopening and deleting.
    pub(crate) reopening: ReentrantMutex<()>,
    was_clean: bool,
    /// The four checkpoint files, and the directory's lock.
    pub(super) points: Arc<OffsetCheckpoints>,
    /// The `-delete` logs that need crash recovery. It waits until the close, because most are removed by then.
    unrecovered: Vec<InactiveLog>,
    /// The threads that open and close logs.
    threads: usize,
    /// The process that opened the directory.
    process: Process,
}

/// The recovery that [`LogManager::open`] performed.
#[derive(Debug, Default)]
pub struct LogDirRecovery {
    /// Whether the previous shutdown was clean.
    pub was_clean: bool,
    /// The recovery of each partition that was opened.
    pub partitions: BTreeMap<TopicPartition, LogRecovery>,
}

/// Size limit for `partition.metadata`, which normally has 43 bytes.
const PARTITION_METADATA_BYTES_MAX: usize = 4096;

impl LogManager {
    /// Opens or creates a log directory. Takes the lock, removes the clean-shutdown marker and recovers every
    /// partition. After an unclean shutdown, `-future`, `-stray` and `-delete` logs are also recovered, but not kept
    /// open. The journal of a crashed [`Store`](crate::Store) is applied first, and then removed.
    ///
    /// **Like a broker, this accepts a log that has lost segments, and overwrites the checkpoints that show the loss.**
    /// Use [`open_checked`](Self::open_checked) unless the log can be fetched again from a leader.
    ///
    /// # Errors
    /// [`Error::HeldByBroker`]; [`Error::NotALogDirectory`] for the parent of a log directory; [`Error::Checkpoint`]
    /// for a malformed checkpoint, in which case the logs and the marker are unchanged; [`Error::Inconsistent`]; [`Error::Io`].
    pub fn open(
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
    ) -> Result<(Self, LogDirRecovery), Error> {
        Self::open_checked(storage, path, options, &|_| Ok(()))
    }

    /// Like [`open`](Self::open), but calls `check` before opening each partition. A rejected partition is reported in
    /// [`failed`](Self::failed), and its files and checkpoint entries stay unchanged.
    ///
    /// Pass [`LogDir::check_complete`] to refuse a log that has lost segments.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_checked(
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
        check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
    ) -> Result<(Self, LogDirRecovery), Error> {
        Self::open_with(storage, path, options, check, Opener::Manager { resumes: false }, &mut take_over)
    }

    /// Like [`open_checked`](Self::open_checked), but crash recovery scans only the batches after each log's last
    /// [recovery checkpoint](Log::checkpoint_recovery). Earlier batches are trusted, as those in flushed segments always
    /// are. A log without a matching checkpoint is recovered as usual.
    ///
    /// A checkpoint does not match if its checksum is wrong, the batches just before its position have changed, an index has lost
    /// entries, or a sync has failed. A truncation below its position, or one that removes whole segments, deletes it.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_resuming(
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
        check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
    ) -> Result<(Self, LogDirRecovery), Error> {
        Self::open_with(storage, path, options, check, Opener::Manager { resumes: true }, &mut take_over)
    }

    /// Opens the directory. `prepare` runs under the lock, before anything is changed, and must repair or refuse a malformed
    /// checkpoint.
    pub(crate) fn open_with(
        storage: Arc<dyn Storage>,
        path: &Path,
        options: &OpenOptions<'_>,
        check: &(dyn Fn(&PartitionDir) -> Result<(), Error> + Sync),
        opener: Opener,
        prepare: &mut dyn FnMut(&LogDir) -> Result<AcknowledgedEnds, Error>,
    ) -> Result<(Self, LogDirRecovery), Error> {
        create_directory(&*storage, path)?;
        let path = storage.resolve(path).map_err(Error::io("open", path))?;
        layout::check_level(
            &*storage,
            &path,
            &list_names(&*storage, &path).map_err(Error::io("list", &path))?,
        )?;
        let lock = lock_root(&*storage, &path)?;

        let read = |name| read_checkpoint(&*storage, &path.join(name));
        let list = || match opener {
            Opener::Store { .. } => LogDir::open_root_for_store(Arc::clone(&storage), &path),
            _ => LogDir::open_root_for_writing(Arc::clone(&storage), &path),
        };
        let acknowledged = prepare(&list()?)?;
        let recovery_points = read(RECOVERY_POINTS)?;
        let log_starts = read(LOG_STARTS)?;
        let high_watermarks = read(HIGH_WATERMARKS)?;
        let cleaner_offsets = read(CLEANER_OFFSETS)?;
        // `prepare` may have removed partitions or the clean shutdown marker.
        let found = list()?;

        let was_clean = found.is_clean_shutdown();
        let clean = path.join(CLEAN_SHUTDOWN);
        // The directory is synced even if the marker is absent, because an earlier removal may not be durable.
        remove_if_there(&*storage, &clean).map_err(Error::io("remove", &clean))?;
        storage.sync_directory(&path).map_err(Error::sync(&path))?;

        let state_of = |partition: &TopicPartition| LogState {
            clean_shutdown: was_clean,
            recovery_point: recovery_points.get(partition).copied().unwrap_or(Offset(0)).max(Offset(0)),
            log_start_offset: log_starts.get(partition).copied().filter(|start| start.0 >= 0),
            high_watermark: high_watermarks.get(partition).copied().filter(|offset| offset.0 >= 0),
            may_reset: options.may_reset,
            now_ms: options.now_ms,
        };
        let opened = open_all(found.partitions(), options, |partition| {
            let PartitionDir { topic_partition: name, path } = partition;
            refuse_symlink(&*storage, path)?;
            check(partition)?;
            let config = (options.config)(name);
            let opener = opener.keeping(acknowledged.get(name).copied());
            Log::open_as(opener, Arc::clone(&storage), path, name.clone(), config, &state_of(name))
        });

        let mut recovery = LogDirRecovery { was_clean, ..LogDirRecovery::default() };
        let mut logs = BTreeMap::new();
        let mut failed = BTreeMap::new();
        let mut remote_starts = BTreeMap::new();
        for (partition, result) in opened {
            match result {
                Ok((log, report)) => {
                    let state = state_of(&partition);
                    let end = log.log_end_offset();
                    if state.recovery_point > end {
                        tracing::warn!(%partition, %end, recovery_point = %state.recovery_point, "flushed records are missing");
                    }
                    if let Some(start) =
                        state.log_start_offset.filter(|start| *start <= log.first_stored_offset())
                    {
                        remote_starts.insert(partition.clone(), (start, log.log_start_offset()));
                    }
                    recovery.partitions.insert(partition.clone(), report);
                    logs.insert(partition, Arc::new(log));
                }
                Err(error) => {
                    tracing::error!(%partition, %error, "cannot open partition");
                    failed.insert(partition, error);
                }
            }
        }

        // The checkpoint entries of partitions that are not open are written back unchanged.
        let mut kept = [recovery_points, log_starts, high_watermarks].map(|mut entries| {
            entries.retain(|partition, _| !logs.contains_key(partition));
            entries
        });
        let mut notices = found.notices().to_vec();
        let mut unrecovered = Vec::new();
        if !was_clean {
            unrecovered = recover_inactive(&storage, &mut notices, &mut kept, options, opener);
        }
        tracing::info!(
            ?path,
            was_clean,
            partitions = logs.len(),
            failed = failed.len(),
            "opened log directory"
        );

        let deleted = find_deleted(&*storage, &path, options)?;
        let cleaner_offsets = without_offsets_after_end(cleaner_offsets, &logs);
        let points = OffsetCheckpoints::new(Arc::clone(&storage), path.clone(), cleaner_offsets, lock);
        points.update(CLEANER_OFFSETS, &mut points.cleaner_offsets.lock())?;

        let root = Self {
            storage,
            path,
            logs: RwLock::new(logs),
            deleted: Mutex::new(deleted),
            failed,
            notices,
            remote_starts: Mutex::new(remote_starts),
            reopening: ReentrantMutex::default(),
            kept: Mutex::new(kept),
            stale: Mutex::default(),
            was_clean,
            points: Arc::new(points),
            unrecovered,
            threads: options.threads.get(),
            process: Process::current(),
        };

        root.checkpoint()?;
        root.logs().iter().for_each(|log| log.set_checkpoint_owner(Arc::clone(&root.points) as _));
        Ok((root, recovery))
    }

    /// The canonical path of the log directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Fails in the child of a `fork`. Call it before taking a lock, which a thread of the parent may have held.
    pub(super) fn check_process(&self) -> Result<(), Error> {
        self.process.check().map_err(Error::io("write to", &self.path))
    }

    /// The log of a partition, if it is open.
    pub fn log(&self, partition: &TopicPartition) -> Option<Arc<Log>> {
        self.logs.read().get(partition).cloned()
    }

    /// All open logs.
    pub fn logs(&self) -> Vec<Arc<Log>> {
        self.logs.read().values().cloned().collect()
    }

    /// The number of open logs.
    pub(crate) fn log_count(&self) -> usize {
        self.logs.read().len()
    }

    /// Whether the directory had been shut down cleanly.
    pub(crate) fn was_clean(&self) -> bool {
        self.was_clean
    }

    /// Partitions that could not be opened, and why.
    pub fn failed(&self) -> &BTreeMap<TopicPartition, Error> {
        &self.failed
    }

    /// Fails with the error of the first partition that could not be opened.
    pub(crate) fn into_complete(mut self) -> Result<Self, Error> {
        self.failed.pop_first().map_or(Ok(self), |(_, error)| Err(error))
    }

    /// Files and directories that were not opened as partitions.
    pub fn notices(&self) -> &[Notice] {
        &self.notices
    }

    /// Creates a partition and stores its topic id, if given. If the partition exists, returns its log with its current
    /// settings, after [reopening](Self::reopen) it if it is poisoned.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Config`]; [`Error::InconsistentTopicId`]; [`Error::NotRead`] for an illegal name or a
    /// partition that failed to open.
    pub fn create(
        &self,
        partition: &TopicPartition,
        topic_id: Option<Uuid>,
        config: LogConfig,
        now_ms: i64,
    ) -> Result<Arc<Log>, Error> {
        self.reopen(partition, now_ms)?;
        let mut logs = self.logs.write();
        if let Some(log) = logs.get(partition) {
            if let Some(topic_id) = topic_id {
                self.keep_topic_id(log, topic_id)?;
            }
            return Ok(Arc::clone(log));
        }

        let name = partition.to_string();
        let path = self.path.join(&name);
        let is_name = DirectoryName::parse(&name).is_some_and(|parsed| {
            parsed.state == DirectoryState::Live && parsed.topic_partition == *partition
        });
        if !is_name || self.failed.contains_key(partition) {
            let reason = match self.failed.get(partition) {
                Some(error) => error.to_string(),
                None => "not a legal partition name".to_owned(),
            };
            return Err(Error::NotRead { path, reason });
        }

        // The checkpoint files may still have entries of an earlier partition with this name.
        if self.kept.lock().iter_mut().filter_map(|entries| entries.remove(partition)).count() > 0 {
            self.stale.lock().insert(partition.clone());
        }
        if self.stale.lock().contains(partition) {
            // Rewrite the files without those entries, so that the new partition does not inherit them.
            self.write_checkpoints(&logs, 1)?;
        }
        self.points.forget_cleaner_offsets(std::slice::from_ref(partition))?;

        let state = LogState { clean_shutdown: true, now_ms, ..LogState::default() };
        let (log, _) = Log::open(Arc::clone(&self.storage), &path, partition.clone(), config, &state)?;
        if let Some(topic_id) = topic_id {
            self.keep_topic_id(&log, topic_id)?;
        }

        log.set_checkpoint_owner(Arc::clone(&self.points) as _);
        let log = Arc::new(log);
        logs.insert(partition.clone(), Arc::clone(&log));
        Ok(log)
    }

    /// Recovers a [poisoned](Log::is_poisoned) log from its files and returns the new log. Returns a healthy log as it is,
    /// and `None` for a partition that is not open. Other partitions stay available.
    ///
    /// The new log keeps the old one's settings, durability and syncer. The old handle stays poisoned, and its pending
    /// tickets fail. A coordinator must be elected again with the new log.
    ///
    /// # Errors
    /// As [`Log::open`], and [`Error::Checkpoint`] for a malformed checkpoint of log start offsets. The log then stays
    /// poisoned, and the call can be repeated.
    pub fn reopen(&self, partition: &TopicPartition, now_ms: i64) -> Result<Option<Arc<Log>>, Error> {
        self.check_process()?;
        let old = match self.log(partition) {
            Some(log) if log.is_poisoned() => log,
            other => return Ok(other),
        };

        old.retire();
        let _reopening = self.reopening.lock();
        // Another thread may have reopened or deleted the log while this thread waited for the lock.
        match self.log(partition) {
            Some(log) if Arc::ptr_eq(&log, &old) => {}
            other => return Ok(other),
        }

        let start = old.log_start_offset().min(old.recovery_point());
        let durable_start = old.durable_log_start(Some(&*self.points))?.min(start);
        let state = LogState {
            recovery_point: old.recovery_point(),
            log_start_offset: (durable_start > old.first_stored_offset()).then_some(durable_start),
            high_watermark: Some(old.high_watermark()),
            now_ms,
            ..LogState::default()
        };
        let (log, _) =
            Log::open(Arc::clone(&self.storage), &old.directory(), partition.clone(), old.config(), &state)?;
        let end = log.log_end_offset();
        if end < start {
            return Err(Error::EndsBelowLogStart { partition: partition.clone(), end, log_start: start });
        }

        log.increment_log_start_offset(start)?;
        log.inherit_settings(&old)?;
        log.set_checkpoint_owner(Arc::clone(&self.points) as _);
        self.points.lower_recovery_point(partition, log.recovery_point())?;
        self.points.lower_cleaner_offset(partition, log.log_end_offset())?;
        tracing::info!(%partition, end = %log.log_end_offset(), "reopened poisoned log");

        let log = Arc::new(log);
        self.logs.write().insert(partition.clone(), Arc::clone(&log));
        Ok(Some(log))
    }

    /// Writes `partition.metadata`, or checks the existing one.
    pub(crate) fn keep_topic_id(&self, log: &Log, topic_id: Uuid) -> Result<(), Error> {
        let directory = log.directory();
        let path = directory.join("partition.metadata");
        match read_small(&*self.storage, &path, PARTITION_METADATA_BYTES_MAX) {
            Ok(bytes) => match PartitionMetadata::parse(&bytes) {
                Ok(found) if found.topic_id == topic_id => Ok(()),
                Ok(found) => Err(Error::InconsistentTopicId {
                    path: directory,
                    expected: topic_id.to_string(),
                    found: found.topic_id.to_string(),
                }),
                Err(fault) => Err(Error::Checkpoint { path, reason: fault.to_string() }),
            },
            Err(e) if e.kind() == ErrorKind::NotFound => {
                let text = PartitionMetadata { version: 0, topic_id }.encode();
                replace_file(&*log.directory_storage(), &path, text.as_bytes()).map_err(Error::replace(path))
            }
            Err(e) => Err(Error::io("read", path)(e)),
        }
    }

    /// Checkpoints recovery points, log start offsets and high watermarks. Preserves the entries of partitions that are
    /// not open, and the log start offsets of tiered partitions. A file that would not change is not written.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn checkpoint(&self) -> Result<(), Error> {
        self.check_process()?;
        let logs = self.logs.read().clone();
        self.write_checkpoints(&logs, 1)
    }

    /// Drops the checkpoint entries of deleted partitions that are not open. An entry without a directory would look
    /// like a lost partition.
    pub(crate) fn forget_deleted(&self, is_deleted: impl Fn(&TopicPartition) -> bool) -> Result<(), Error> {
        let mut forgotten = Vec::new();
        for entries in self.kept.lock().iter_mut() {
            forgotten.extend(entries.keys().filter(|partition| is_deleted(partition)).cloned());
            entries.retain(|partition, _| !is_deleted(partition));
        }
        if forgotten.is_empty() {
            return Ok(());
        }
        self.points.forget_cleaner_offsets(&forgotten)?;
        self.checkpoint()
    }

    fn write_checkpoints(
        &self,
        logs: &BTreeMap<TopicPartition, Arc<Log>>,
        threads: usize,
    ) -> Result<(), Error> {
        for log in logs.values().filter(|log| log.log_start_offset() > log.recovery_point()) {
            // A log must not end before its start after a power failure. A failed flush poisons the log.
            let _ = log.flush(log.log_start_offset());
        }

        let mut recovery_file = self.points.recovery_points.lock();
        // The entries of three files: recovery points, log start offsets and high watermarks, in this order.
        let mut files = self.kept.lock().clone();
        // Any log that has queued a new log start offset in the journal.
        let mut raised = None;
        for (partition, log) in logs {
            files[0].insert(partition.clone(), log.recovery_point());
            let log_start = log.log_start_offset().min(log.recovery_point());
            // Without an entry, the journal may keep an older value. That is harmless, because the first segment starts
            // at or after it.
            if let Some(start) = self.log_start_entry(log, log_start) {
                if log.vouch(Fact::LogStart(Some(start))) {
                    raised = Some(log);
                }
                files[1].insert(partition.clone(), start);
            }
            files[2].insert(partition.clone(), log.high_watermark());
        }

        // The journal must have the new offsets before the file does. The logs share it, so one sync serves all.
        raised.map_or(Ok(()), |log| log.sync_facts())?;
        self.points.write_offsets(&mut recovery_file, files, threads)?;
        self.stale.lock().retain(|partition| logs.contains_key(partition));
        Ok(())
    }

    /// The checkpoint entry of a log that starts at `log_start`. There is none if the first segment's name tells that offset.
    fn log_start_entry(&self, log: &Log, log_start: Offset) -> Option<Offset> {
        if log_start > log.first_stored_offset() {
            return Some(log_start);
        }
        let (start, local_start) = *self.remote_starts.lock().get(log.topic_partition())?;
        (local_start == log.log_start_offset()).then_some(start)
    }

    /// Queues each log's offsets, leader epochs and index digests in the journal. Call it before the journal starts or
    /// closes.
    pub(crate) fn vouch(&self) -> Result<(), Error> {
        for log in self.logs() {
            log.vouch(Fact::LogStart(self.log_start_entry(&log, log.log_start_offset())));
            log.vouch(Fact::CleanerOffset(self.cleaner_offset(log.topic_partition())));
            log.vouch_for_files()?;
        }
        Ok(())
    }

    /// The first dirty offset in `cleaner-offset-checkpoint`, or `None` if the partition was never compacted. It may be
    /// below the log start offset.
    pub fn cleaner_offset(&self, partition: &TopicPartition) -> Option<Offset> {
        self.points.cleaner_offsets.lock().entries.get(partition).copied()
    }

    /// Durably stores the first dirty offset. Returns `false` if the log was closed or deleted, or its [truncation
    /// count](Log::truncations) changed.
    pub(crate) fn set_cleaner_offset(
        &self,
        log: &Log,
        truncations: u64,
        offset: Offset,
    ) -> Result<bool, Error> {
        // Take the file's lock while no truncation can run. A later truncation waits for it, and then lowers the
        // offset.
        let file = log.unless_truncated(truncations, || self.points.cleaner_offsets.lock());
        let Some(mut file) = file else { return Ok(false) };
        log.vouch(Fact::CleanerOffset(Some(offset)));
        log.sync_facts()?;
        file.entries.insert(log.topic_partition().clone(), offset);
        file.is_outdated = true;
        self.points.update(CLEANER_OFFSETS, &mut file)?;
        Ok(true)
    }

    /// Closes the logs in parallel, writes the checkpoints and then the clean-shutdown marker, and releases the lock.
    /// The marker is withheld if a log could not be recovered after an unclean shutdown.
    ///
    /// # Errors
    /// The first failure, after every log was tried. The next startup then runs recovery.
    pub fn close(self, broker_epoch: i64) -> Result<(), Error> {
        self.check_process()?;
        let closed = self.close_logs();
        self.finish_close(closed, broker_epoch)
    }

    /// Like [`close`](Self::close), but also runs `step` while the logs close. The step must succeed too.
    ///
    /// The step may sync the log directory, because the closing logs do not. Two concurrent syncs would be unsafe: the
    /// kernel could report a failure to only one of them.
    pub(crate) fn close_beside(
        self,
        broker_epoch: i64,
        step: &(dyn Fn() -> Result<(), Error> + Sync),
    ) -> Result<(), Error> {
        self.check_process()?;
        let close_logs = || self.close_logs();
        let steps: [&(dyn Fn() -> Result<(), Error> + Sync); 2] = [step, &close_logs];
        let closed = map_on_threads(&steps, self.threads, |step| step()).into_iter().collect();
        self.finish_close(closed, broker_epoch)
    }

    fn close_logs(&self) -> Result<(), Error> {
        map_on_threads(&self.logs(), self.threads, |log| log.close_unguarded()).into_iter().collect()
    }

    /// Writes the checkpoints, and the marker if the logs were `closed` without an error.
    fn finish_close(self, closed: Result<(), Error>, broker_epoch: i64) -> Result<(), Error> {
        let logs = self.logs.read().clone();
        let checkpoint = || self.write_checkpoints(&logs, self.threads);
        let is_clean =
            closed.is_ok() && (self.was_clean || self.failed.is_empty() && self.finish_inactive_recovery());
        if !is_clean {
            return closed.and(checkpoint());
        }
        // The marker is written together with the checkpoints, and gets its name only once those are durable.
        let path = self.path.join(CLEAN_SHUTDOWN);
        let text = CleanShutdown::encode(broker_epoch);
        let write_marker = || {
            write_temporary(&*self.storage, &path, &|file| file.write_at(0, text.as_bytes()))
                .map_err(Error::replace(&path))
        };
        let steps: [&(dyn Fn() -> Result<(), Error> + Sync); 2] = [&checkpoint, &write_marker];
        map_on_threads(&steps, self.threads, |step| step()).into_iter().collect::<Result<(), Error>>()?;
        self.storage.rename(&temporary_path(&path), &path).map_err(Error::io("write", &path))?;
        self.storage.sync_directory(&self.path).map_err(Error::sync(&self.path))
    }

    /// Recovers the deleted logs that are still there, and returns whether no inactive log needs recovery any more.
    fn finish_inactive_recovery(&self) -> bool {
        let is_failed = |kind: &NoticeKind| matches!(kind, NoticeKind::InactiveFailed(_));
        // A directory that cannot be examined counts as present.
        let is_there = |path: &Path| exists(&*self.storage, path).unwrap_or(true);
        if self.notices.iter().any(|notice| is_failed(&notice.kind) && is_there(&notice.path)) {
            return false;
        }
        let has_failed = |log: &InactiveLog| is_there(&log.path) && is_failed(&log.recover(&self.storage));
        !map_on_threads(&self.unrecovered, self.threads, has_failed).contains(&true)
    }
}

/// Checks that no partition is in two log directories of one broker, which would keep Kafka from starting.
///
/// # Errors
/// [`Error::DuplicatePartition`]
pub fn check_duplicates<'r>(roots: impl IntoIterator<Item = &'r LogManager>) -> Result<(), Error> {
    let mut seen: BTreeMap<TopicPartition, PathBuf> = BTreeMap::new();
    for root in roots {
        let open: BTreeSet<TopicPartition> = root
            .logs()
            .iter()
            .map(|log| log.topic_partition().clone())
            .chain(root.failed.keys().cloned())
            .collect();
        for partition in open {
            let second = root.path.join(partition.to_string());
            if let Some(first) = seen.insert(partition.clone(), second.clone()) {
                return Err(Error::DuplicatePartition { partition, first, second });
            }
        }
    }
    Ok(())
}

/// Prepares a directory for recovery by Kafka's rules, which may truncate a log anywhere.
fn take_over(dir: &LogDir) -> Result<AcknowledgedEnds, Error> {
    JournalRecovery::take_over(dir, false)?;
    Ok(AcknowledgedEnds::new())
}

/// The due time and delay of each `-delete` directory in `root`. As in a broker, each delay starts again at an open.
fn find_deleted(
    storage: &dyn Storage,
    root: &Path,
    options: &OpenOptions<'_>,
) -> Result<BTreeMap<OsString, (i64, i64)>, Error> {
    let mut deleted = BTreeMap::new();
    for entry in list_names(storage, root).map_err(Error::io("list", root))? {
        let name = entry.name.to_str().and_then(DirectoryName::parse);
        if let Some(name) = name.filter(|name| name.state == DirectoryState::Delete) {
            let delay_ms = (options.config)(&name.topic_partition).file_delete_delay_ms;
            deleted.insert(entry.name, (options.now_ms.saturating_add(delay_ms), delay_ms));
        }
    }
    Ok(deleted)
}

/// Drops each cleaner offset that is after the end of its log, because it would mark new records as compacted.
fn without_offsets_after_end(
    mut entries: Entries,
    logs: &BTreeMap<TopicPartition, Arc<Log>>,
) -> CheckpointFile {
    let known = entries.len();
    entries.retain(|partition, offset| logs.get(partition).is_none_or(|log| *offset <= log.log_end_offset()));
    let is_outdated = entries.len() < known;
    CheckpointFile { entries, is_outdated }
}

/// Recovers the inactive (`-future`, `-stray` and `-delete`) logs among `notices` in parallel, and puts each result in
/// its notice. A store will soon remove its `-delete` logs, so for a store those are returned unrecovered.
fn recover_inactive(
    storage: &Arc<dyn Storage>,
    notices: &mut [Notice],
    entries: &mut [Entries; 3],
    options: &OpenOptions<'_>,
    opener: Opener,
) -> Vec<InactiveLog> {
    let state = LogState { may_reset: options.may_reset, now_ms: options.now_ms, ..LogState::default() };
    let mut due = Vec::new();
    let mut postponed = Vec::new();
    for notice in notices {
        match InactiveLog::new(&notice.path, entries, options.config, state) {
            Some(log) if log.is_deleted() && matches!(opener, Opener::Store { .. }) => postponed.push(log),
            Some(log) => due.push((log, notice)),
            None => {}
        }
    }
    let results = map_on_threads(&due, options.threads.get(), |(log, _)| log.recover(storage));
    for ((log, notice), result) in due.into_iter().zip(results) {
        if let NoticeKind::InactiveRecovered { end, .. } = result {
            log.lower_entries(end, entries);
        }
        notice.kind = result;
    }
    postponed
}

/// Opens the partitions in parallel and reports progress.
fn open_all<T: Send>(
    partitions: &[PartitionDir],
    options: &OpenOptions<'_>,
    open: impl Fn(&PartitionDir) -> T + Sync,
) -> Vec<(TopicPartition, T)> {
    let done = AtomicUsize::new(0);
    let open = |partition: &PartitionDir| {
        let result = open(partition);
        if let Some(progress) = options.progress {
            progress(done.fetch_add(1, Ordering::Relaxed) + 1, partitions.len());
        }
        (partition.topic_partition.clone(), result)
    };
    map_on_threads(partitions, options.threads.get(), open)
}
