//! A writable log directory (one directory of Kafka's LogManager): opens, creates and reopens its logs, and writes its
//! checkpoint files.
//!
//! A store's [journal](crate::log::journal) keeps the log start and cleaner offsets as facts. `Log::queue_fact` queues a
//! fact for the journal, and `Log::sync_facts` makes it durable. For a log without a journal, both do nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::io::ErrorKind;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::admission::{Admitted, OpenPlan};
use super::inactive::InactiveLog;
use super::locked::{ExaminedDirectory, LockedDirectory};
use super::offset_checkpoints::{CheckpointFile, CheckpointedOffsets, Entries, OffsetCheckpoints};
use crate::format::error::{Error, MissingRecords};
use crate::format::types::{Offset, TopicPartition};
use crate::log::journal::Fact;
use crate::log::manifest_file::Recording;
use crate::log::{Log, LogConfig, LogPlan, LogRecovery, LogState, Opener};
use crate::log_dir::files::directory_name::{DirectoryName, DirectoryState};
use crate::log_dir::files::layout::{CLEAN_SHUTDOWN, CLEANER_OFFSETS};
use crate::log_dir::files::{PartitionMetadata, Uuid};
use crate::log_dir::view::{LogDir, Notice, NoticeKind, PartitionDir};
use crate::runtime::durability::{Durability, Syncer};
use crate::runtime::pool::{map_on_threads, threads_for_syncs};
use crate::sys::io::Storage;
use crate::sys::io::storage::{list_names, read_small, remove_if_there, replace_file};
use crate::sys::machine::fork::Process;
use crate::sys::machine::sync::{AtomicUsize, Mutex, OnceLock, ReentrantMutex, RwLock};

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

/// The open logs of a locked directory, and its checkpoint files. It runs no background work: [`Logs`](crate::Logs) and a
/// [`Store`](crate::Store) add that, and the commands need none. Each of them first [locks and examines](LockedDirectory) the directory.
///
/// A partition that fails to open does not affect the others, so look at [`failed`](Self::failed).
#[derive(Debug)]
pub struct LogManager {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) path: PathBuf,
    pub(crate) logs: RwLock<BTreeMap<TopicPartition, Arc<Log>>>,
    /// The `-delete` directories that wait for their removal, by name.
    pub(super) deleted: Mutex<BTreeMap<OsString, PendingRemoval>>,
    pub(crate) failed: BTreeMap<TopicPartition, Error>,
    notices: Vec<Notice>,
    suspected_losses: Vec<MissingRecords>,
    pub(crate) opener: Opener,
    pub(super) recording: Recording,
    /// The recovery points, log start offsets and high watermarks of partitions that are not open, which are written
    /// back unchanged.
    unopened_entries: Mutex<CheckpointedOffsets>,
    /// Deleted partitions that the checkpoint files may still name.
    pub(super) stale: Mutex<BTreeSet<TopicPartition>>,
    /// The partitions whose checkpointed log start offset is at or below their first local segment, as with tiered
    /// storage.
    pub(super) remote_starts: Mutex<BTreeMap<TopicPartition, TieredStart>>,
    /// Serialises creating, reopening, deleting and checkpoints.
    pub(crate) reopening: ReentrantMutex<()>,
    was_clean: bool,
    /// The four checkpoint files, and the directory's lock.
    pub(super) checkpoints: Arc<OffsetCheckpoints>,
    /// The `-delete` logs that need crash recovery. It is postponed until the close, because most are removed by then.
    pub(super) unrecovered: Vec<InactiveLog>,
    /// The threads that open and close logs.
    pub(crate) threads: usize,
    /// The durability of each log that is created, and its syncer.
    durability: OnceLock<(Durability, Arc<Syncer>)>,
    /// The process that opened the directory.
    process: Process,
}

/// When a `-delete` directory may be removed.
#[derive(Debug)]
pub(super) struct PendingRemoval {
    /// A Unix time in ms.
    pub(super) due_ms: i64,
    pub(super) delay_ms: i64,
}

impl PendingRemoval {
    pub(super) fn new(now_ms: i64, delay_ms: i64) -> Self {
        Self { due_ms: now_ms.saturating_add(delay_ms), delay_ms }
    }
}

/// The log start offset of a partition whose first records may be in remote storage.
#[derive(Clone, Copy, Debug)]
pub(super) struct TieredStart {
    /// The offset in the checkpoint file. It is written back as long as the local log start offset does not change.
    checkpointed: Offset,
    local_at_open: Offset,
}

/// The recovery that an open has performed.
#[derive(Debug, Default)]
pub struct LogDirRecovery {
    /// Whether the previous shutdown was clean: the directory had a clean-shutdown marker. A new directory has none, so
    /// this is `false` at the first start too, although there is nothing to recover.
    pub was_clean: bool,
    /// The recovery of each partition that was opened.
    pub partitions: BTreeMap<TopicPartition, LogRecovery>,
}

/// Size limit for `partition.metadata`, which normally has 43 bytes.
const PARTITION_METADATA_BYTES_MAX: usize = 4096;
/// The thread count of a checkpoint while the directory is open. Only a close writes the files in parallel.
const ONE_THREAD: usize = 1;

impl LogManager {
    /// Recovers the logs that the `plan` has not refused. This is the first step that changes them, and it removes the
    /// clean shutdown marker.
    pub(crate) fn recover(
        examined: ExaminedDirectory,
        options: &OpenOptions<'_>,
        mut plan: OpenPlan,
    ) -> Result<(Self, LogDirRecovery), Error> {
        let ExaminedDirectory { locked, found, mut offsets, cleaner_offsets } = examined;
        let LockedDirectory { storage, path, opener, lock } = locked;

        let was_clean = found.is_clean_shutdown();
        remove_clean_shutdown_marker(&*storage, &path)?;

        let OpenedLogs { logs, reports, mut failed, remote_starts } =
            Self::open_partitions(&storage, &found, options, opener, &mut plan, &offsets);
        let mut suspected_losses = Vec::new();
        for (name, log) in &logs {
            suspected_losses.extend(plan.take_losses(&found, log, &reports[name])?);
        }
        for loss in &suspected_losses {
            tracing::warn!(directory = ?loss.directory, offsets = ?loss.offsets, "records may be missing");
        }
        // The checkpoints then stay as they are, so the next open still finds the losses of the other logs.
        if plan.needs_all
            && let Some((_, error)) = failed.pop_first()
        {
            return Err(error);
        }

        // Only the entries of partitions that are not open are kept. The open logs supply their own.
        for entries in offsets.files_mut() {
            entries.retain(|partition, _| !logs.contains_key(partition));
        }
        let mut notices = found.notices().to_vec();
        let mut unrecovered = Vec::new();
        if !was_clean {
            unrecovered = recover_inactive(&storage, &mut notices, &mut offsets, options, opener);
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
        let checkpoints = OffsetCheckpoints::new(Arc::clone(&storage), path.clone(), cleaner_offsets, lock);
        checkpoints.update(CLEANER_OFFSETS, &mut checkpoints.cleaner_offsets.lock())?;

        let manager = Self {
            storage,
            path,
            logs: RwLock::new(logs),
            deleted: Mutex::new(deleted),
            failed,
            notices,
            suspected_losses,
            opener,
            recording: recording_in(&found, opener),
            remote_starts: Mutex::new(remote_starts),
            reopening: ReentrantMutex::default(),
            unopened_entries: Mutex::new(offsets),
            stale: Mutex::default(),
            was_clean,
            checkpoints: Arc::new(checkpoints),
            unrecovered,
            threads: options.threads.get(),
            durability: OnceLock::new(),
            process: Process::current(),
        };

        manager.checkpoint()?;
        for log in &manager.logs() {
            log.set_owner(Arc::clone(&manager.checkpoints) as _);
        }
        Ok((manager, LogDirRecovery { was_clean, partitions: reports }))
    }

    /// Opens and recovers each partition of `found` that was not refused, starting from its checkpointed `offsets`.
    fn open_partitions(
        storage: &Arc<dyn Storage>,
        found: &LogDir,
        options: &OpenOptions<'_>,
        opener: Opener,
        plan: &mut OpenPlan,
        offsets: &CheckpointedOffsets,
    ) -> OpenedLogs {
        let was_clean = found.is_clean_shutdown();
        let state_of = |partition: &TopicPartition| LogState {
            clean_shutdown: was_clean,
            recovery_point: offsets.recovery_point(partition),
            log_start_offset: offsets.log_start(partition),
            high_watermark: offsets.high_watermark(partition),
            may_reset: options.may_reset,
            now_ms: options.now_ms,
        };
        let refused = Mutex::new(std::mem::take(&mut plan.refused));
        // A store's journal may have brought a partition back since the admission.
        let unexamined = Admitted::default();
        // After a crash, `Logs` syncs each log whose records it publishes. A store syncs in a later step.
        let waits_for_syncs = opener == Opener::Logs && !was_clean;
        let threads = options.threads.get();
        let threads = if waits_for_syncs { threads_for_syncs(threads) } else { threads };
        let results = open_all(found.partitions(), threads, options, |partition| {
            let PartitionDir { topic_partition: name, path } = partition;
            if let Some(error) = refused.lock().remove(name) {
                return Err(error);
            }
            found.refuse_symlink(partition)?;
            let &Admitted { keeps, end_at, .. } = plan.admitted.get(name).unwrap_or(&unexamined);
            let plan = LogPlan {
                opener,
                recording: recording_in(found, opener),
                resumes: plan.resumes,
                // The removal of the clean shutdown marker has synced the log directory.
                is_name_synced: true,
                keeps,
                end_at,
            };
            let config = (options.config)(name);
            let (log, report) =
                Log::open_as(plan, Arc::clone(storage), path, name.clone(), config, &state_of(name))?;
            // A log has 2 kB, which the list of all results would hold a second time.
            Ok((Arc::new(log), report))
        });
        OpenedLogs::new(results, &state_of)
    }

    /// The canonical path of the log directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Fails in the child of a `fork`. Call it before taking a lock, which a thread of the parent may have held.
    pub(crate) fn check_process(&self) -> Result<(), Error> {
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

    /// Syncs the logs in parallel. After a process crash, their last records may be only in the page cache.
    pub(crate) fn sync_logs(&self) -> Result<(), Error> {
        let mut logs = self.logs();
        logs.retain(|log| log.durable_offset() < log.log_end_offset());
        map_on_threads(&logs, threads_for_syncs(self.threads), |log| log.sync()).into_iter().collect()
    }

    /// Lets other processes read the directory as a running one. The owner calls it once the logs have every acknowledged record.
    pub(crate) fn end_recovery(&self) {
        self.checkpoints.lock.end_recovery();
    }

    /// Sets the durability of all logs, also of those that are created later.
    pub(crate) fn set_durability(&self, durability: Durability, syncer: &Arc<Syncer>) -> Result<(), Error> {
        assert!(self.durability.set((durability, Arc::clone(syncer))).is_ok(), "the owner sets it once");
        self.logs().iter().try_for_each(|log| log.join_syncer(durability, syncer))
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

    /// Files and directories that were not opened as partitions.
    pub fn notices(&self) -> &[Notice] {
        &self.notices
    }

    /// The losses that the open has accepted: records that a checkpoint or a manifest shows, but that were gone or have been
    /// cut. It also lists the offset gaps that may be lost segments, although compaction on a leader or a truncation can
    /// leave the same gap. The open replaces the evidence, so each is reported once.
    pub fn suspected_losses(&self) -> &[MissingRecords] {
        &self.suspected_losses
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
        // A mere lookup must not wait for the lock below, which another partition's recovery may hold.
        if let Some(log) = self.reopen(partition, now_ms)?.filter(|_| topic_id.is_none()) {
            return Ok(log);
        }

        let path = self.path_of_new(partition)?;
        let _reopening = self.reopening.lock();
        // This may run callbacks, which can create the partition themselves. So it precedes the lookup.
        self.forget_predecessor(partition)?;
        if let Some(log) = self.log(partition) {
            if let Some(topic_id) = topic_id {
                self.keep_topic_id(&log, topic_id)?;
            }
            return Ok(log);
        }
        self.checkpoints.forget_cleaner_offsets(std::slice::from_ref(partition))?;

        let state = LogState { clean_shutdown: true, now_ms, ..LogState::default() };
        let storage = Arc::clone(&self.storage);
        let (log, _) =
            Log::open_recording(self.recording, storage, &path, partition.clone(), config, &state)?;
        self.add_new(log, topic_id)
    }

    /// The directory of a partition that may be created.
    pub(super) fn path_of_new(&self, partition: &TopicPartition) -> Result<PathBuf, Error> {
        let path = self.path.join(partition.to_string());
        if let Some(error) = self.failed.get(partition) {
            return Err(Error::NotRead { path, reason: error.to_string() });
        }
        if !DirectoryName::is_legal(partition) {
            return Err(Error::NotRead { path, reason: "not a legal partition name".to_owned() });
        }
        Ok(path)
    }

    /// Gives a log that was just created its topic id and the directory's settings, and lists it.
    pub(super) fn add_new(&self, log: Log, topic_id: Option<Uuid>) -> Result<Arc<Log>, Error> {
        if let Some(topic_id) = topic_id {
            self.keep_topic_id(&log, topic_id)?;
        }

        // This precedes the listing of the log, because another thread may then append to it.
        if let Some((durability, syncer)) = self.durability.get() {
            log.join_syncer(*durability, syncer)?;
        }
        log.set_owner(Arc::clone(&self.checkpoints) as _);
        let log = Arc::new(log);
        self.logs.write().insert(log.topic_partition().clone(), Arc::clone(&log));
        Ok(log)
    }

    /// Rewrites the checkpoint files if they still have entries of an earlier partition with this name, which a new one
    /// would inherit.
    pub(super) fn forget_predecessor(&self, partition: &TopicPartition) -> Result<(), Error> {
        let had_entries = self.unopened_entries.lock().remove(partition);
        if had_entries {
            self.stale.lock().insert(partition.clone());
        }
        let is_stale = self.stale.lock().contains(partition);
        if is_stale { self.checkpoint() } else { Ok(()) }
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
        // Without this lock, a slow checkpoint could write the entries of a log back after its deletion.
        let _reopening = self.reopening.lock();
        let logs = self.logs.read().clone();
        self.write_checkpoints(&logs, ONE_THREAD)
    }

    /// Checkpoints only the log start offset of one log, which must be flushed up to that offset.
    pub(crate) fn checkpoint_log_start(&self, log: &Arc<Log>) -> Result<(), Error> {
        let partition = log.topic_partition();
        let _reopening = self.reopening.lock();
        if !self.log(partition).is_some_and(|open| Arc::ptr_eq(&open, log)) {
            return Ok(());
        }
        // A truncation lowers the stored offset under this lock, so the offset is read under it too.
        let _writing = self.checkpoints.recovery_points.lock();
        let start = self.log_start_entry(log, log.log_start_offset().min(log.recovery_point()));
        // The journal must have the new offset before the file does.
        if start.is_some() {
            log.record_fact(Fact::LogStart(start))?;
        }
        self.checkpoints.set_log_start(partition, start)
    }

    /// Makes sure that a crash leaves a log's high watermark at `offset` or above, if it is that high now.
    pub(crate) fn checkpoint_high_watermark(&self, log: &Log, offset: Offset) -> Result<(), Error> {
        // With a journal, the high watermark after a crash is the log end offset.
        let is_safe = log.has_journal()
            || self.checkpoints.stored_high_watermark(log.topic_partition()) >= Some(offset);
        if is_safe { Ok(()) } else { self.checkpoint() }
    }

    /// Drops the checkpoint entries of deleted partitions that are not open. An entry without a directory would look
    /// like a lost partition.
    pub(crate) fn forget_deleted(&self, is_deleted: impl Fn(&TopicPartition) -> bool) -> Result<(), Error> {
        let mut forgotten = Vec::new();
        for entries in self.unopened_entries.lock().files_mut() {
            forgotten.extend(entries.keys().filter(|partition| is_deleted(partition)).cloned());
            entries.retain(|partition, _| !is_deleted(partition));
        }
        if forgotten.is_empty() {
            return Ok(());
        }
        self.checkpoints.forget_cleaner_offsets(&forgotten)?;
        self.checkpoint()
    }

    pub(super) fn write_checkpoints(
        &self,
        logs: &BTreeMap<TopicPartition, Arc<Log>>,
        threads: usize,
    ) -> Result<(), Error> {
        for log in logs.values().filter(|log| log.log_start_offset() > log.recovery_point()) {
            // A log must not end before its start after a power failure, so it is flushed up to its start. An error can
            // be ignored: it poisons the log, and the start offset is capped at the recovery point below.
            let _ = log.flush(log.log_start_offset());
        }

        let mut recovery_file = self.checkpoints.recovery_points.lock();
        let mut offsets = self.unopened_entries.lock().clone();
        // Any log that has queued a new log start offset in the journal.
        let mut log_with_new_fact = None;
        for (partition, log) in logs {
            let (recovery_point, high_watermark) = log.offsets_to_checkpoint();
            offsets.recovery_points.insert(partition.clone(), recovery_point);
            let log_start = log.log_start_offset().min(log.recovery_point());
            // If the log needs no entry, the journal may keep an older log start offset. That is harmless, because the
            // first segment starts at or after that offset.
            if let Some(start) = self.log_start_entry(log, log_start) {
                let is_new = log.queue_fact(Fact::LogStart(Some(start)));
                if is_new {
                    log_with_new_fact = Some(log);
                }
                offsets.log_starts.insert(partition.clone(), start);
            }
            offsets.high_watermarks.insert(partition.clone(), high_watermark);
        }

        // The journal must have the new offsets before the file does. There is one journal, so one sync is enough.
        if let Some(log) = log_with_new_fact {
            log.sync_facts()?;
        }
        // A failed journal may lack an offset that an earlier call has queued. That is no error here, because a deletion
        // must still free a full disk.
        if logs.values().any(|log| log.has_failed_journal()) {
            self.checkpoints.cap_at_stored_log_starts(&mut offsets.log_starts)?;
        }
        self.checkpoints.write_offsets(&mut recovery_file, offsets, threads)?;
        self.stale.lock().retain(|partition| logs.contains_key(partition));
        Ok(())
    }

    /// The checkpoint entry of a log that starts at `log_start`. There is none if the first segment's name tells that
    /// offset.
    pub(super) fn log_start_entry(&self, log: &Log, log_start: Offset) -> Option<Offset> {
        if log_start > log.first_stored_offset() {
            return Some(log_start);
        }
        let tiered = *self.remote_starts.lock().get(log.topic_partition())?;
        (tiered.local_at_open == log.log_start_offset()).then_some(tiered.checkpointed)
    }

    /// Queues each log's offsets, leader epochs and index digests in the journal. Call it before the journal starts or
    /// closes.
    pub(crate) fn queue_facts(&self) -> Result<(), Error> {
        for log in self.logs() {
            log.queue_fact(Fact::LogStart(self.log_start_entry(&log, log.log_start_offset())));
            log.queue_fact(Fact::CleanerOffset(self.cleaner_offset(log.topic_partition())));
            log.queue_file_facts()?;
        }
        Ok(())
    }

    /// The first dirty offset in `cleaner-offset-checkpoint`, or `None` if the partition was never compacted. It may be
    /// below the log start offset.
    pub fn cleaner_offset(&self, partition: &TopicPartition) -> Option<Offset> {
        self.checkpoints.cleaner_offsets.lock().entries.get(partition).copied()
    }

    /// Sets the first dirty offset, which is durable after [`save_cleaner_offsets`](Self::save_cleaner_offsets). Returns `false` if the log was closed or deleted, or its [truncation
    /// count](Log::truncations) changed.
    pub(crate) fn set_cleaner_offset(
        &self,
        log: &Log,
        truncations: u64,
        offset: Offset,
    ) -> Result<bool, Error> {
        // Take the file's lock while no truncation can run. A later truncation must wait for that lock, so it lowers
        // the offset only after this call has stored it.
        let file = log.unless_truncated(truncations, || self.checkpoints.cleaner_offsets.lock());
        let Some(mut file) = file else { return Ok(false) };
        log.queue_fact(Fact::CleanerOffset(Some(offset)));
        log.sync_facts()?;
        file.entries.insert(log.topic_partition().clone(), offset);
        file.is_outdated = true;
        Ok(true)
    }

    /// Writes `cleaner-offset-checkpoint`, if an offset has changed.
    pub(crate) fn save_cleaner_offsets(&self) -> Result<(), Error> {
        self.checkpoints.update(CLEANER_OFFSETS, &mut self.checkpoints.cleaner_offsets.lock())
    }

    /// The number of entries that each such write has.
    pub(crate) fn cleaner_offset_count(&self) -> usize {
        self.checkpoints.cleaner_offsets.lock().entries.len()
    }
}

/// The outcome of opening all partitions of a directory.
#[derive(Default)]
struct OpenedLogs {
    logs: BTreeMap<TopicPartition, Arc<Log>>,
    reports: BTreeMap<TopicPartition, LogRecovery>,
    failed: BTreeMap<TopicPartition, Error>,
    remote_starts: BTreeMap<TopicPartition, TieredStart>,
}

/// The result of opening one partition.
type LogOrError = Result<(Arc<Log>, LogRecovery), Error>;

impl OpenedLogs {
    /// Separates the open logs from the failures. `state_of` returns a partition's checkpoint entries.
    fn new(
        results: Vec<(TopicPartition, LogOrError)>,
        state_of: &dyn Fn(&TopicPartition) -> LogState,
    ) -> Self {
        let mut opened = Self::default();
        for (partition, result) in results {
            let (log, report) = match result {
                Ok(recovered) => recovered,
                Err(error) => {
                    tracing::error!(%partition, %error, "cannot open partition");
                    opened.failed.insert(partition, error);
                    continue;
                }
            };

            let state = state_of(&partition);
            if let Some(checkpointed) = state.log_start_offset
                && checkpointed <= log.first_stored_offset()
            {
                let start = TieredStart { checkpointed, local_at_open: log.log_start_offset() };
                opened.remote_starts.insert(partition.clone(), start);
            }
            opened.reports.insert(partition.clone(), report);
            opened.logs.insert(partition, log);
        }
        opened
    }
}

/// Durably removes the marker. It syncs even if the marker is absent, because an earlier removal may not be durable.
fn remove_clean_shutdown_marker(storage: &dyn Storage, root: &Path) -> Result<(), Error> {
    let marker = root.join(CLEAN_SHUTDOWN);
    remove_if_there(storage, &marker).map_err(Error::io("remove", &marker))?;
    storage.sync_directory(root).map_err(Error::sync(root))
}

/// Decides when the logs of a directory get their manifests.
fn recording_in(dir: &LogDir, opener: Opener) -> Recording {
    let is_brokers = dir.meta_properties().is_some() && !opener.is_store();
    if is_brokers { Recording::FromFirstChange } else { Recording::FromOpen }
}

/// Finds the `-delete` directories in `root`. As in a broker, the delay of each starts again at an open.
fn find_deleted(
    storage: &dyn Storage,
    root: &Path,
    options: &OpenOptions<'_>,
) -> Result<BTreeMap<OsString, PendingRemoval>, Error> {
    let mut deleted = BTreeMap::new();
    for entry in list_names(storage, root).map_err(Error::io("list", root))? {
        let name = entry.name.to_str().and_then(DirectoryName::parse);
        if let Some(name) = name.filter(|name| name.state == DirectoryState::Delete) {
            let delay_ms = (options.config)(&name.topic_partition).file_delete_delay_ms;
            deleted.insert(entry.name, PendingRemoval::new(options.now_ms, delay_ms));
        }
    }
    Ok(deleted)
}

/// Drops each cleaner offset that is after the end of its log, because it would mark new records as compacted.
fn without_offsets_after_end(
    mut entries: Entries,
    logs: &BTreeMap<TopicPartition, Arc<Log>>,
) -> CheckpointFile {
    let count_before = entries.len();
    entries.retain(|partition, offset| logs.get(partition).is_none_or(|log| *offset <= log.log_end_offset()));
    let is_outdated = entries.len() < count_before;
    CheckpointFile { entries, is_outdated }
}

/// Recovers the inactive (`-future`, `-stray` and `-delete`) logs among `notices` in parallel, and puts each result in
/// its notice. A store will soon remove its `-delete` logs, so for a store those are returned unrecovered.
fn recover_inactive(
    storage: &Arc<dyn Storage>,
    notices: &mut [Notice],
    offsets: &mut CheckpointedOffsets,
    options: &OpenOptions<'_>,
    opener: Opener,
) -> Vec<InactiveLog> {
    let state = LogState { may_reset: options.may_reset, now_ms: options.now_ms, ..LogState::default() };
    let mut to_recover = Vec::new();
    let mut postponed = Vec::new();
    for notice in notices {
        match InactiveLog::new(&notice.path, offsets, options.config, state) {
            Some(log) if log.is_deleted() && opener.is_store() => postponed.push(log),
            Some(log) => to_recover.push((log, notice)),
            None => {}
        }
    }

    let results = map_on_threads(&to_recover, options.threads.get(), |(log, _)| log.recover(storage));
    for ((log, notice), result) in to_recover.into_iter().zip(results) {
        if let NoticeKind::InactiveRecovered { end, .. } = result {
            log.lower_entries(end, offsets);
        }
        notice.kind = result;
    }
    postponed
}

/// Opens the partitions in parallel and reports progress.
fn open_all<T: Send>(
    partitions: &[PartitionDir],
    threads: usize,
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
    map_on_threads(partitions, threads, open)
}
