//! The calls of [`Logs`].

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use super::options::LogsOptions;
use super::policies;
use super::upkeep::{Upkeep, active_base_offset};
use crate::format::error::{Error, MissingRecords};
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{Offset, TopicPartition};
use crate::log::{Log, create_owed_markers};
use crate::log_dir::{DirectoryName, LogManager, reserve, shortage};
use crate::replay::{Loaded, Replay, ReplayedPartition};
use crate::sys::io::{FileCache, FileSystem};

/// How long [`Logs::compact`] waits for other threads to publish their records and end their transactions.
const UNSTABLE_WAIT: Duration = Duration::from_secs(1);

/// A directory of *bare logs*: partitions in Kafka's format, whose appends, transactions and high watermarks are yours.
/// The handle checks the logs when it opens them, and keeps them in shape. Threads can share it.
///
/// ```
/// use redrive::batch::BatchBuilder;
/// use redrive::log::{CleanupPolicy, LogConfig};
/// use redrive::{Clock, Isolation, Logs, NewRecord, Offset, SystemClock};
///
/// # let dir = tempfile::tempdir()?;
/// let logs = Logs::open(&dir, LogConfig { cleanup_policy: CleanupPolicy::COMPACT, ..LogConfig::default() })?;
/// let log = logs.log("stock", 0)?;
///
/// let leader_epoch = 0;
/// let now_ms = SystemClock.now_ms();
/// for value in [b"12", b"11"] {
///     let record = NewRecord { timestamp: now_ms, key: Some(b"apples"), value: Some(value), headers: &[] };
///     log.append_batch(BatchBuilder::new(Offset(0)).push(&record)?, leader_epoch, now_ms)?;
/// }
/// log.sync_and_publish()?;
///
/// logs.compact(&log)?; // Or leave it to the background.
/// let mut records = log.records(Offset(0), Isolation::ReadCommitted);
/// assert_eq!(records.next()?.and_then(|record| record.value), Some(&b"11"[..]));
/// logs.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// [The crate's example](crate#use-all-five-parts) adds transactions and a replay.
///
/// # Upkeep
///
/// | in the background | when |
/// |---|---|
/// | group commit | after each append, unless you choose another [durability](LogsOptions::durability) |
/// | compaction | once most of a log is dead, and that is 1 MiB and its equal share of 16 MiB; or by Kafka's rules |
/// | retention | within about a second of a segment exceeding a limit |
/// | freeing the files that those two have replaced | at once, or when their last reader or [map](Self::replay) is dropped |
/// | a flush | after a roll, and of the synced records before each checkpoint |
/// | the checkpoint files | five seconds after a change, plus the time of those flushes |
/// | a [recovery checkpoint](Log::checkpoint_recovery), after which a crash does not make the open scan the log again | when a log has grown by 4 MiB, or by 1 MiB at the close |
/// | expiring producers | at most every five minutes |
///
/// A setting that differs from its default keeps Kafka's meaning. So a log is compacted only by Kafka's rules if it sets
/// `segment_bytes`, `segment_ms`, `min_cleanable_dirty_ratio` or `min_compaction_lag_ms`, or has retention too. And
/// its old files wait if it sets `file_delete_delay_ms`.
///
/// Compaction and retention stop at the high watermark, so [publish](Log::sync_and_publish) what you append. Compaction also
/// stops at an open transaction. It keeps each marker and tombstone for `delete_retention_ms`, a day by default, so lower
/// that if no replica or consumer lags so far.
///
/// After a crash, the open compacts a log that earlier crashes have left to grow by half.
///
/// A job that fails is retried, and [`check`](Self::check) reports it. An idle handle has one thread, which sleeps. In the
/// [manual mode](LogsOptions::manual) it has none.
pub struct Logs {
    /// `None` only during a close.
    upkeep: Option<Arc<Upkeep>>,
    options: LogsOptions,
    suspected_losses: Vec<MissingRecords>,
}

impl fmt::Debug for Logs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Logs").field("path", &self.upkeep().root.path()).finish_non_exhaustive()
    }
}

impl Logs {
    /// Opens or creates a directory, whose parent must exist. It recovers the logs after a crash, refuses any that has
    /// lost [flushed](Log::flush) records, and starts the upkeep. `options` is a [`LogConfig`](crate::log::LogConfig) for all topics, or
    /// [`LogsOptions`].
    ///
    /// Retention starts at once, if the settings have a limit. A segment whose timestamps are all 0 is as old as its file.
    ///
    /// # Errors
    /// - [`Error::MissingRecords`], [`Error::Inconsistent`] or [`Error::Corrupt`] for a refused log, unless the options
    ///   [skip those](LogsOptions::skip_refused).
    /// - [`Error::Config`] for an invalid setting, or one that would remove more records than a topic's [stored policy](LogsOptions).
    ///   Also for a directory that belongs to a [`Store`](crate::Store), or to Kafka unless the options [adopt](LogsOptions::adopt) it.
    /// - [`Error::Io`] if the open lacks disk space or inodes. The message says which, and how much it needs.
    /// - [`Error::HeldByBroker`] if the directory is open, and [`Error::NotALogDirectory`] for the parent of a log directory.
    /// - [`Error::Checkpoint`] for a malformed checkpoint file, in which case no log has changed.
    pub fn open(path: impl AsRef<Path>, options: impl Into<LogsOptions>) -> Result<Self, Error> {
        Self::open_with(path.as_ref(), options.into())
    }

    fn open_with(path: &Path, options: LogsOptions) -> Result<Self, Error> {
        options.check()?;
        // It is unused if the options have a storage.
        let files = FileCache::shared(Arc::new(FileSystem));
        let storage = options.storage.clone().unwrap_or_else(|| Arc::new(files.clone()));

        let mut suspected_losses = Vec::new();
        let mut open = || options.open_root(&storage, path, &mut suspected_losses).map(|(root, _)| root);
        let mut opened = open();
        let has_failed_log = |root: &LogManager| root.failed().values().any(Error::is_disk_full);
        let was_full = opened.as_ref().map_or_else(Error::is_disk_full, has_failed_log);
        if was_full && reserve::release(&*storage, path)? {
            drop(opened);
            opened = open();
        }

        let mut root = opened.map_err(|error| shortage::explain_if_full(&*storage, path, error))?;
        shortage::explain_each_if_full(&*storage, path, root.failed.values_mut());
        let is_full = was_full || reserve::fill(&root).is_err_and(|error| error.is_disk_full());

        root.end_recovery();
        let upkeep = Upkeep::start(root, files, options.core_settings(), options.durability)?;
        let logs = Self { upkeep: Some(upkeep), options, suspected_losses };
        logs.upkeep().despite_full_disk(is_full, || Ok(()))?;
        logs.upkeep().fill_reserve();
        logs.warn_of_small_cache();
        Ok(logs)
    }

    fn warn_of_small_cache(&self) {
        if self.options.storage.is_none() {
            self.upkeep().core.files.warn_if_outgrown(self.upkeep().root.log_count());
        }
    }

    fn upkeep(&self) -> &Upkeep {
        self.upkeep.as_ref().expect("a close consumes the handle")
    }

    /// Returns a partition's log, and creates it if it is new. If a failed write has [poisoned](Log::is_poisoned) the
    /// log, this recovers it from its files, and returns a new one.
    ///
    /// After a crash, a log that uses [`Log::sync_and_publish`] shows all its records. The high watermark of a log with
    /// replicas is that of the last checkpoint.
    ///
    /// After a full disk, this also recovers the other logs that it has poisoned, applies retention, and removes all deleted
    /// files. It refuses new logs, and appends other than markers, until `redrive-reserve` fits on the disk again. Drop each old handle,
    /// because it keeps the space of its segments in use.
    ///
    /// # Errors
    /// [`Error::NotRead`] for an illegal name or a refused log; [`Error::Io`]. A recovery fails as the open would after a
    /// kill, and can be repeated. If that open would only report a loss of published or flushed records, the log is recovered,
    /// and this call alone fails with [`Error::MissingRecords`].
    pub fn log(&self, topic: &str, partition: i32) -> Result<Arc<Log>, Error> {
        let upkeep = self.upkeep();
        let name = TopicPartition::new(topic, partition);
        upkeep.root.check_process()?;
        let old = match upkeep.root.log(&name) {
            Some(log) if !log.is_poisoned() => return Ok(log),
            old => old,
        };
        let was_full = old.as_ref().map(|old| old.is_disk_full());
        // A strong reference would keep the space of the log's expired segments.
        let old = old.map(|old| Arc::downgrade(&old));

        let topic_id = None;
        let create = || {
            let config = self.options.config_of(topic);
            policies::before_creation(&upkeep.root, &name, &config)?;
            let created = upkeep.root.create(&name, topic_id, config, upkeep.core.now_ms());
            // A reopen that reports a loss has replaced the log too.
            upkeep.watch_successor(&name, old.as_ref());
            created
        };
        let log = match was_full {
            Some(was_full) => upkeep
                .despite_full_disk(was_full, create)
                .map_err(|error| shortage::explain_if_full(&*upkeep.root.storage, upkeep.root.path(), error)),
            None => upkeep.beside_reserve(create),
        };
        self.warn_of_small_cache();
        log
    }

    /// All open logs, by topic and partition.
    pub fn all(&self) -> Vec<Arc<Log>> {
        self.upkeep().root.logs()
    }

    /// The logs that the open has [skipped](LogsOptions::skip_refused), and why. Their files are unchanged.
    pub fn refused(&self) -> &BTreeMap<TopicPartition, Error> {
        self.upkeep().root.failed()
    }

    /// The losses that the open has accepted: unflushed records that are damaged or gone, as after a power loss, and offset gaps that
    /// may be lost segments, although compaction on a leader or a truncation can leave the same gap. Each is reported once. If the options skip refused logs, it also
    /// lists each partition whose whole directory was gone. Creating that with [`log`](Self::log) accepts the loss.
    ///
    /// The evidence for unflushed records is the checkpoint of the high watermarks, which is some seconds old. An open that fails
    /// reports its losses only as warnings.
    pub fn suspected_losses(&self) -> &[MissingRecords] {
        &self.suspected_losses
    }

    /// Loads the state of all transactional ids from the partitions of `__transaction_state`, in parallel. It has the
    /// records that were appended before the call, and no later ones. Create those partitions first, with
    /// [`log`](Self::log).
    ///
    /// The result stays valid through compaction and retention. It reads its entries from the segments
    /// of this moment, so **their disk space stays in use until you drop it,** although their names are gone. That includes
    /// what is appended to them later. A truncation can fail its lookups.
    ///
    /// # Errors
    /// - The reason for refusing a partition, such as [`Error::Corrupt`]. If the options
    ///   [skip refused logs](LogsOptions::skip_refused), that is left to [`Loaded::refused`].
    /// - [`Error::Incomplete`] if the open has skipped a partition of this topic.
    /// - [`Error::NoPartitions`], [`Error::Poisoned`].
    pub fn replay(&self) -> Result<Loaded, Error> {
        let root = &self.upkeep().root;
        root.check_process()?;
        let is_state = |name: &TopicPartition| name.topic == TRANSACTION_STATE_TOPIC;
        let name_of = |loss: &MissingRecords| DirectoryName::parse(loss.directory.file_name()?.to_str()?);
        let lost = self.suspected_losses.iter().filter_map(name_of).map(|name| name.topic_partition);
        let mut partitions = Vec::from_iter(root.failed().keys().cloned().chain(lost));
        partitions.retain(|name| is_state(name) && root.log(name).is_none());
        if !partitions.is_empty() {
            return Err(Error::Incomplete { partitions });
        }
        let mut logs = root.logs();
        logs.retain(|log| is_state(log.topic_partition()));
        if logs.is_empty() {
            let topic = TRANSACTION_STATE_TOPIC.to_owned();
            let paths = vec![root.path().to_owned()];
            return Err(Error::NoPartitions { topic, partitions: Vec::new(), paths });
        }

        let loaded = self.replay_between_truncations(&logs)?;
        if self.options.skips_refused { Ok(loaded) } else { into_complete(loaded) }
    }

    /// A load that overlaps a truncation may mix two versions of a log, and is repeated.
    fn replay_between_truncations(&self, logs: &[Arc<Log>]) -> Result<Loaded, Error> {
        let truncations = || logs.iter().map(|log| log.truncations()).collect::<Result<Vec<_>, _>>();
        let mut replay = Replay::open(Arc::clone(&self.upkeep().root.storage), Vec::<PathBuf>::new())?;
        if self.options.is_manual {
            replay = replay.threads(self.options.threads());
        }
        loop {
            let before = truncations()?;
            let loaded = replay.clone().limits(logs[0].limits()).of_logs(logs).run()?;
            if truncations()? == before {
                return Ok(loaded);
            }
        }
    }

    /// Compacts a log now, on all cores, and returns the offset below which it is compacted. The call starts a new segment,
    /// so that offset is usually the log end offset at the time of the call.
    ///
    /// A pass leaves out each segment with an unpublished record or an open transaction, and all later ones. The call waits up
    /// to a second for other threads to finish those. The old files are freed in the background. Without new records, the
    /// call does nothing, and so removes no expired tombstone.
    ///
    /// # Errors
    /// [`Error::Config`] if the log's policy is not `compact`, or it is not one of these logs; otherwise as
    /// [`Cleaner::clean`](crate::compaction::Cleaner::clean).
    pub fn compact(&self, log: &Arc<Log>) -> Result<Offset, Error> {
        let upkeep = self.upkeep();
        let name = log.topic_partition();
        upkeep.root.check_process()?;
        log.check_not_poisoned()?;
        if !upkeep.root.log(name).is_some_and(|open| Arc::ptr_eq(&open, log)) {
            let reason =
                format!("this {name} is not open in {}; use Logs::log", upkeep.root.path().display());
            return Err(Error::Config { reason });
        }
        if !log.config().cleanup_policy.compact {
            let reason = format!("{name} is not compacted; set its cleanup_policy to COMPACT");
            return Err(Error::Config { reason });
        }

        log.roll_in_background(upkeep.core.now_ms())?;
        let end = active_base_offset(log);
        let started = Instant::now();
        while log.last_stable_offset() < end && started.elapsed() < UNSTABLE_WAIT {
            thread::sleep(Duration::from_millis(1));
        }

        upkeep.core.cleaner.clean_now(log, end, self.options.threads())?;
        Ok(upkeep.root.cleaner_offset(name).unwrap_or_default().max(log.log_start_offset()))
    }

    /// Durably deletes a partition, and returns whether it was open. Its files are removed after its
    /// `file_delete_delay_ms`, or by the close. Bytes that readers hold stay valid.
    ///
    /// A directory that cannot be renamed, as in a lower layer of overlayfs, is removed at once. A crash or an error may then
    /// leave a part of the partition. Call this again, or remove its directory if the next open refuses it.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn delete(&self, topic: &str, partition: i32) -> Result<bool, Error> {
        let upkeep = self.upkeep();
        let name = TopicPartition::new(topic, partition);
        upkeep.root.check_process()?;
        upkeep.forget(&name);
        let was_full = upkeep.root.log(&name).map(|log| log.is_disk_full());
        let delete = || upkeep.root.delete(&name, upkeep.core.now_ms());
        // A first attempt that meets a full disk may already have renamed the directory.
        let deleted = upkeep
            .despite_full_disk(was_full == Some(true), delete)
            .map(|existed| existed || was_full.is_some());

        // After an error, the log may still be open, or already renamed.
        if let Some(log) = upkeep.root.log(&name) {
            upkeep.watch(&log);
        }
        upkeep.core.cleaner.prune(topic);
        upkeep.core.schedule_removal_of_partitions();
        upkeep.core.schedule_checkpoint();
        deleted
    }

    /// In the [manual mode](LogsOptions::manual), runs the upkeep that is due on this thread, which may include a whole compaction
    /// pass. Call it about ten times a second. [`check`](Self::check) reports a job that has failed.
    ///
    /// # Errors
    /// [`Error::Config`] if the handle has its own threads.
    pub fn run_due_jobs(&self) -> Result<(), Error> {
        self.upkeep().root.check_process()?;
        if !self.options.is_manual {
            let reason = "these logs run their own upkeep; open them with LogsOptions::manual".to_owned();
            return Err(Error::Config { reason });
        }
        self.upkeep().core.scheduler.run_due();
        Ok(())
    }

    /// Checks the health of the logs and their upkeep. Cost: one `stat` for each log.
    ///
    /// # Errors
    /// [`Error::Poisoned`]; [`Error::Io`] if a log's active segment was removed, or while a full disk stops appends; [`Error::Background`] until a job
    /// that has failed succeeds, and for good after a job has panicked, or a full disk has cost published records.
    pub fn check(&self) -> Result<(), Error> {
        self.upkeep().root.check_process()?;
        create_owed_markers(&self.upkeep().root.logs())?;
        self.upkeep().check()?;
        self.upkeep().check_reserve()
    }

    /// Runs retention and short compaction passes a last time, removes the replaced segments, and closes the logs. It also
    /// waits for a long pass if earlier runs were too short for it. Dropping the handle does the same, but can only log an
    /// error. In the callback of a ticket, it may do so on another thread.
    ///
    /// # Errors
    /// The first failure to close a log, after which the next open runs recovery; those of [`check`](Self::check). The
    /// directory is closed even then. [`Error::Config`] on a thread of the upkeep.
    pub fn close(mut self) -> Result<(), Error> {
        self.shut_down()
    }

    fn shut_down(&mut self) -> Result<(), Error> {
        let Some(upkeep) = self.upkeep.take() else { return Ok(()) };
        // The child of a `fork` has none of the threads, and must leave the files to its parent.
        upkeep.root.check_process()?;
        if !upkeep.core.scheduler.is_own_thread() {
            return upkeep.close();
        }

        // A job has run a ticket's callback, and that has dropped the handle. The close must wait for that job.
        let closing =
            thread::Builder::new().name("redrive-close".to_owned()).spawn(|| log_error(upkeep.close()));
        closing.map_err(|source| Error::Threads { threads: 1, source })?;
        Err(Error::Config {
            reason: "a callback cannot wait for the close; another thread finishes it".to_owned(),
        })
    }
}

impl Drop for Logs {
    fn drop(&mut self) {
        log_error(self.shut_down());
    }
}

fn log_error(closed: Result<(), Error>) {
    if let Err(error) = closed {
        tracing::error!(%error, "the logs closed with an error");
    }
}

/// Fails with the error of the first refused partition.
fn into_complete(mut loaded: Loaded) -> Result<Loaded, Error> {
    let Some(index) = loaded.partitions.iter().position(|outcome| outcome.result.is_err()) else {
        return Ok(loaded);
    };
    let name = loaded.partitions[index].topic_partition.clone();
    match Arc::into_inner(loaded.partitions.swap_remove(index)) {
        Some(ReplayedPartition { result: Err(error), .. }) => Err(error),
        _ => Err(Error::Incomplete { partitions: vec![name] }),
    }
}
