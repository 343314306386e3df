//! Recovers the logs of a store's directory. An open, `redrive recover` and a [salvage](crate::repair::salvage) all go
//! through [`open_root`].
//!
//! The steps of `open_root` are:
//!
//! 1. Lock the directory, [claim](Claim) it, and check it against the journal and the settings file (`prepare`).
//! 2. Repair the small files, and complete the logs from the journal.
//! 3. Run crash recovery on each log, and sync it.
//! 4. Check the recovered logs against the journal (`reconcile`), find their topics, and record the claim.
//!
//! # When a directory is refused
//!
//! A store without replicas has no other copy of its records, and a transaction spans logs. So it refuses a directory
//! in which a log has lost acknowledged records, or the logs are from different moments.
//!
//! | check | refuses | files are changed |
//! |---|---|---|
//! | [`JournalRecovery::check_repairable`] | malformed log start offsets, of which the journal has no copy | no |
//! | [`topics::missing_partitions`] | a stored topic that lacks a partition | no |
//! | [`Admission`] | a log that lacks flushed records, according to its manifest or else Kafka's own files | no |
//! | [`JournalRecovery::plan_for_store`] | a damaged journal, or logs that do not match it; `log_dir/journal_recovery/case.rs` has the cases | no |
//! | [`log_start::check_copied_in`] | a partition that was copied in without its log start offset | no |
//! | [`consistency::check`] | a data log ahead of `__transaction_state`, where the journal cannot rule that out | no |
//! | [`JournalRecovery::check_recovered`] | a log that crash recovery has truncated below the journal's end | yes |
//!
//! `accept_data_loss` overrides those checks, but not these:
//!
//! - the directory is locked, or has another owner;
//! - a log has a segment that its manifest does not explain;
//! - its settings file or file of producer ids is malformed, or has a topic's policy that the store has not written;
//! - a missing partition is still there, as a `-stray` directory;
//! - crash recovery cannot read a log;
//! - `__transaction_state` has another partition count than the configured one.
//!
//! A store with replicas has only the admission.
//!
//! The losses that no check can see are listed in `docs/design/crash-recovery.md`.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::consistency::StrayLosses;
use super::interrupted::Interrupted;
use super::leftovers::{self, Leftovers};
use super::phases::Phases;
use super::topics::{self, FoundTopics};
use super::{consistency, copied, log_start};
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log::journal::Journal;
use crate::log::{Damage, Inherited, Keeps, Log, LogConfig, LogRecovery, Opener};
use crate::log_dir::files::change_file::Change;
use crate::log_dir::{
    self, AcknowledgedEnds, Admission, Claim, JournalRecovery, LockedDirectory, LogDir, LogManager,
    OpenOptions, OpenPlan, PartitionDir,
};
use crate::runtime::pool::{map_on_threads, threads_for_syncs};
use crate::store::config::Settings;
use crate::store::config::file::ConfigFile;
use crate::store::config::options::StoreOptions;
use crate::store::coordinator::services::{PRODUCER_IDS, producer_id_file};
use crate::store::error::Result;
use crate::sys::io::storage::exists;
use crate::sys::io::{FileCache, Storage};
use crate::sys::machine::descriptors::reserve_descriptors;

/// Checking fewer partitions does not pay for a thread.
const PARTITIONS_PER_CHECKING_THREAD: usize = 8;
/// The active segment and its two indexes.
const FILES_PER_PARTITION: usize = 3;
/// A time at which no producer has expired yet.
const BEFORE_ANY_EXPIRATION_MS: i64 = 0;

/// The reason for the repair of each small file, by its path.
pub(crate) type RepairReasons = BTreeMap<PathBuf, String>;

/// Options for the recovery of a store that is not going to run.
#[derive(Clone, Copy, Default)]
pub struct RecoverOptions<'a> {
    /// Whether to salvage the store, and give up its damaged batches.
    pub accepts_loss: bool,
    /// Whether to empty a log that ends before its log start offset.
    pub may_reset: bool,
    /// The threads that recover the logs, in place of the store's own setting.
    pub threads: Option<NonZero<usize>>,
    /// Called after each partition with the number done and the total.
    pub progress: Option<&'a (dyn Fn(usize, usize) + Sync)>,
}

impl fmt::Debug for RecoverOptions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecoverOptions").field("accepts_loss", &self.accepts_loss).finish_non_exhaustive()
    }
}

/// What the caller does with the recovered logs.
#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// It runs a store on them.
    Run,
    /// It closes them again.
    Close(&'a RecoverOptions<'a>),
}

/// Creates a directory and its parents durably.
pub(crate) fn create_directory(storage: &dyn Storage, path: &Path) -> Result<(), Error> {
    let resolved = storage.resolve(path);
    let Some(parent) = path.parent() else { return Ok(()) };
    if resolved.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        create_directory(storage, parent)?;
    }
    log_dir::create_directory(storage, path)
}

/// A locked directory whose logs are recovered and durable.
pub(crate) struct Recovered {
    /// The settings file as it is stored.
    pub(crate) file: ConfigFile,
    /// The store properties of that file, overridden by those of the options.
    pub(crate) settings: Settings,
    /// The log directory, with its lock and its open logs.
    pub(crate) root: LogManager,
    pub(crate) topics: FoundTopics,
    /// The storage of the logs.
    pub(crate) files: FileCache,
    /// The new journal, which is not started yet.
    pub(crate) journal: Option<Journal>,
    /// The lowest producer id that is safe to assign. Any lower one may be in use.
    pub(crate) next_producer_id: ProducerId,
    /// The interrupted deletions of topics. Their partitions are removed, but not yet the consumers' positions in them.
    pub(crate) deletions: Vec<Change>,
    /// Deleted files that are held open, so that the kernel frees them only once the store is serving.
    pub(crate) leftovers: Leftovers,
    pub(super) work: RecoveryWork,
}

/// What a recovery has done, for the report of `redrive recover`.
#[derive(Default)]
pub(super) struct RecoveryWork {
    pub(super) repairs: RepairReasons,
    pub(super) logs: BTreeMap<TopicPartition, LogRecovery>,
    /// The ends that the old journal required, and that the logs have reached.
    pub(super) acknowledged: AcknowledgedEnds,
    pub(super) stray_losses: StrayLosses,
}

/// The result of one attempt to recover a directory.
enum Attempt {
    Recovered(Box<Recovered>),
    /// Small files were repaired, including the settings file, so the attempt must be repeated. No log was opened,
    /// because recovery with the wrong settings might expire producers.
    RepairedSettings(RepairReasons),
}

/// Locks a directory and recovers every log. Transactions span logs, so it fails if any log is unreadable or
/// incomplete. As far as possible, it checks that before it changes a file.
pub(crate) fn open_root(
    path: &Path,
    options: &StoreOptions,
    purpose: Purpose<'_>,
    phases: &mut Phases,
) -> Result<Recovered> {
    let repairs = match attempt(path, options, purpose, phases)? {
        Attempt::Recovered(recovered) => return Ok(*recovered),
        Attempt::RepairedSettings(repairs) => repairs,
    };

    // The first attempt has repaired the settings file, so start again with the right settings.
    phases.finished.clear();
    match attempt(path, options, purpose, phases)? {
        Attempt::Recovered(mut recovered) => {
            recovered.work.repairs.extend(repairs);
            Ok(*recovered)
        }
        // Only another writer can have changed the file again.
        Attempt::RepairedSettings(_) => Err(Error::HeldByBroker { path: path.to_owned() }.into()),
    }
}

/// Recovers the directory with the settings that it has now.
fn attempt(
    path: &Path,
    options: &StoreOptions,
    purpose: Purpose<'_>,
    phases: &mut Phases,
) -> Result<Attempt> {
    let mut file = ConfigFile::read(&*options.storage, path)?;
    let mut settings = parse_settings(&file, options)?;

    let files = match settings.open_files_max {
        Some(limit) => FileCache::new(Arc::clone(&options.storage), limit),
        None => FileCache::shared(Arc::clone(&options.storage)),
    };
    let opener = if options.is_replicated { Opener::Replica } else { Opener::Store };
    let locked = LockedDirectory::lock(Arc::new(files.clone()), path, opener)?;
    let dir = locked.list()?;
    reserve_descriptors_for(dir.partitions().len(), &settings);

    // `file` was read without the directory's lock, so check that no other writer has changed it since.
    if !file.is_stored(&**dir.storage(), dir.root())? {
        return Err(Error::HeldByBroker { path: path.to_owned() }.into());
    }

    let is_claimed = matches!(purpose, Purpose::Run) && !options.is_read_only;
    let claim = is_claimed.then(|| Claim::of_store(&dir, &file.owner, options.role(), options.adopts));
    let claim = claim.transpose()?;

    // This also admits the logs, because the journal must not be applied to a refused one.
    let Prepared { interrupted, plan, unused_from, repairs, open, acknowledged, leftovers } =
        prepare(&dir, options, &settings, &file, phases)?;
    if !file.is_stored(&**dir.storage(), dir.root())? {
        return Ok(Attempt::RepairedSettings(repairs));
    }
    phases.finish("journal");

    let open = OpenPlan { resumes: settings.has_checkpoints(), needs_all: true, ..open };
    let config = |partition: &TopicPartition| log_config(&partition.topic, &file, &settings);
    let open_options = open_options(options, &settings, purpose, &config);
    let (root, recovery) = LogManager::recover(locked.examine()?, &open_options, open)?;
    phases.finish("logs");

    // The new journal will start from the logs' ends, and will overwrite the old one. So the logs must be durable.
    sync_inherited(&root, plan.as_ref(), &settings)?;
    if options.durability.is_synced() || !options.is_replicated {
        root.sync_logs()?;
    }
    phases.finish("sync");

    let mut next_producer_id = ProducerId(0);
    let mut stray_losses = StrayLosses::default();
    if let Some(plan) = &plan {
        let above_used_ids = reconcile(&root, plan, options, &mut stray_losses)?;
        next_producer_id = above_used_ids.max(unused_from.unwrap_or(ProducerId(0)));
    }
    let journal = next_journal(plan, options, &settings, next_producer_id);
    let topics = topics::adopt_logs(&root, options, &mut settings, &mut file, &interrupted, claim)?;
    Ok(Attempt::Recovered(Box::new(Recovered {
        file,
        settings,
        root,
        topics,
        files,
        journal,
        next_producer_id,
        deletions: interrupted.deletions,
        leftovers,
        work: RecoveryWork { repairs, logs: recovery.partitions, acknowledged, stray_losses },
    })))
}

/// Syncs what a killed process has left unsynced in the logs that recovery has only scanned. A replicated store has no
/// `plan`, and so knows nothing about that process.
fn sync_inherited(
    root: &LogManager,
    plan: Option<&JournalRecovery>,
    settings: &Settings,
) -> Result<(), Error> {
    let mut logs = root.logs();
    logs.retain(|log| log.has_inherited_changes());

    let only_appended_to = plan.map(JournalRecovery::only_appended_to).unwrap_or_default();
    let sync = |log: &Arc<Log>| {
        let is_known = only_appended_to.contains(log.topic_partition());
        log.sync_inherited_now(if is_known { Inherited::Appends } else { Inherited::Anything })
    };
    map_on_threads(&logs, threads_for_syncs(settings.recovery_threads.get()), sync).into_iter().collect()
}

/// Parses the store properties of the settings file, overridden by those of the options.
fn parse_settings(file: &ConfigFile, options: &StoreOptions) -> Result<Settings> {
    let mut properties = file.properties.clone();
    properties.extend(options.properties.clone());
    if options.is_read_only {
        // Turn the cleaner off in this copy only. A backup inherits the store's properties, and must not inherit this.
        properties.insert("log.cleaner.threads".to_owned(), "0".to_owned());
    }
    Settings::parse(&properties)
}

/// The configuration of a topic's logs. If the settings file has no valid one, the logs keep all their records.
fn log_config(topic: &str, file: &ConfigFile, settings: &Settings) -> LogConfig {
    let stored = file.topics.get(topic).and_then(|config| config.log_config(topic, settings).ok());
    stored.unwrap_or_else(|| settings.unmanaged(topic))
}

/// Creates the journal of this run, which reuses the old journal's files. A replicated store has no `plan`, and gets
/// no journal. Neither does a read-only store.
fn next_journal(
    plan: Option<JournalRecovery>,
    options: &StoreOptions,
    settings: &Settings,
    next_producer_id: ProducerId,
) -> Option<Journal> {
    if options.is_read_only {
        return None;
    }
    let is_synced = options.durability.is_synced();
    Some(Journal::new(plan?.files, is_synced, settings.journal_file_bytes, next_producer_id))
}

/// Grows the process's table of file descriptors now, while none of the store's threads exists. In a process with
/// several threads, each growth of that table blocks for 10 to 20 ms.
fn reserve_descriptors_for(partitions: usize, settings: &Settings) {
    if partitions >= PARTITIONS_PER_CHECKING_THREAD {
        let limit = settings.open_files_max.unwrap_or_else(FileCache::default_limit);
        let kept = (FILES_PER_PARTITION * partitions).min(limit.get());
        reserve_descriptors(kept + FILES_PER_PARTITION * settings.recovery_threads.get());
    }
}

/// The options for the crash recovery of the logs.
fn open_options<'a>(
    options: &StoreOptions,
    settings: &Settings,
    purpose: Purpose<'a>,
    config: &'a (dyn Fn(&TopicPartition) -> LogConfig + Sync),
) -> OpenOptions<'a> {
    let mut open = OpenOptions {
        threads: settings.recovery_threads,
        config,
        may_reset: options.is_replicated || options.accepts_data_loss,
        now_ms: options.clock.now_ms(),
        progress: None,
    };
    // After an accepted loss, keep all producers. `consistency::check` also sees expired producers, so
    // `consistency::repair` must see them too.
    if options.accepts_data_loss && !options.is_replicated {
        open.now_ms = BEFORE_ANY_EXPIRATION_MS;
    }
    if let Purpose::Close(recover) = purpose {
        open.threads = recover.threads.unwrap_or(open.threads);
        open.may_reset |= recover.may_reset;
        open.progress = recover.progress;
        // Expire no producer. That is left to the running store, because only it knows which clock it uses.
        open.now_ms = BEFORE_ANY_EXPIRATION_MS;
    }
    open
}

/// Checks the recovered logs against the old journal. If a loss is accepted, it makes the logs agree with the
/// coordinator instead. Returns a producer id above all that are in use.
fn reconcile(
    root: &LogManager,
    plan: &JournalRecovery,
    options: &StoreOptions,
    losses: &mut StrayLosses,
) -> Result<ProducerId> {
    if !options.accepts_data_loss {
        plan.check_recovered(|partition| root.log(partition).map(|log| log.log_end_offset()))?;
        return Ok(plan.next_producer_id());
    }
    let has_coordinator = root.logs().iter().any(|log| is_transaction_state(log.topic_partition()));
    if !has_coordinator || !coordinates_alone(options) {
        return Ok(plan.next_producer_id());
    }
    let unused_from = consistency::repair(&options.storage, root, options.clock.now_ms(), losses)?;
    Ok(plan.next_producer_id().max(unused_from))
}

/// What was found before crash recovery.
#[derive(Default)]
struct Prepared {
    interrupted: Interrupted,
    /// The comparison with the old journal, which has been applied. `None` in a replicated store.
    plan: Option<JournalRecovery>,
    /// A lower bound for new producer ids.
    unused_from: Option<ProducerId>,
    repairs: RepairReasons,
    open: OpenPlan,
    /// The ends that the logs must reach. There are none if a loss is accepted.
    acknowledged: AcknowledgedEnds,
    leftovers: Leftovers,
}

/// Checks the directory, and fails if it must be refused. If it passes, completes its logs from the journal, and
/// removes what interrupted topic changes have left.
fn prepare(
    dir: &LogDir,
    options: &StoreOptions,
    settings: &Settings,
    file: &ConfigFile,
    phases: &mut Phases,
) -> Result<Prepared, Error> {
    let interrupted = Interrupted::find(dir, file)?;
    let threads =
        settings.recovery_threads.get().min(dir.partitions().len() / PARTITIONS_PER_CHECKING_THREAD);
    // The steps that change files use `dir` instead.
    let unchanged = dir.for_examination();
    let admit_all = |view: &LogDir, opener: Opener| {
        let admission = Admission { accepts_loss: options.accepts_data_loss, ..Admission::new(view, opener) };
        let mut open = OpenPlan::default();
        open.admit_all(&interrupted.remaining(dir), threads, |partition| admission.admit(partition));
        open.require_all().map(|()| open)
    };
    if options.is_replicated {
        let mut open = admit_all(&unchanged, Opener::Replica)?;
        keep_durable_records(&mut open, &options.durable_ends)?;
        let leftovers = leftovers::hold(&unchanged, &interrupted);
        phases.finish("check");

        JournalRecovery::take_over_replica(dir, &interrupted.partitions, options.accepts_data_loss)?;
        interrupted.remove(dir)?;
        return Ok(Prepared { interrupted, open, leftovers, ..Prepared::default() });
    }

    topics::refuse_strays(dir, file)?;
    let mut plan = JournalRecovery::plan_for_store(
        &unchanged,
        settings.has_checkpoints(),
        &interrupted.partitions,
        threads,
    )?;
    if !options.accepts_data_loss {
        plan.check_repairable()?;
    }
    plan.check_policies()?;
    let repairs = plan.repair_reasons();

    // The checks see the small files as they will be after their repair.
    let repaired = plan.take_repaired();
    let repaired = repaired.as_ref().unwrap_or(&unchanged);
    let mut open = admit_all(repaired, Opener::Store)?;
    let mut is_damaged = false;
    for (name, admitted) in &mut open.admitted {
        // A transaction spans logs, so an accepted loss is not cut from one log, but makes all of them suspect.
        let has_lost = admitted.end_at.take().is_some();
        is_damaged |= has_lost;
        // The journal has the unflushed records and the size of the sealed segments, and so leaves no doubt.
        admitted.reports.retain(|_| has_lost || !plan.lists(name));
    }
    let unused_from = match (!is_damaged)
        .then(|| check_directory(repaired, options, file, &interrupted, &mut plan))
        .transpose()
    {
        Ok(unused_from) => unused_from,
        // Do not accept these errors as a loss. The directory may be intact once their cause is removed.
        Err(error @ (Error::Io { .. } | Error::Checkpoint { .. })) => return Err(error),
        Err(error) if options.accepts_data_loss => {
            tracing::warn!(%error, "accepting data loss");
            None
        }
        Err(error) => return Err(error),
    };
    let leftovers = leftovers::hold(&unchanged, &interrupted);
    if unused_from.is_none() {
        plan.distrust_logs(dir)?;
        topics::create_missing(dir, file)?;
    }
    phases.finish("check");

    plan.apply()?;
    interrupted.remove(dir)?;
    // A directory that the journal does not show to be the original may be a copy, which was never synced.
    if !options.is_read_only && !dir.partitions().is_empty() && !plan.is_original()? {
        copied::sync_all(
            dir,
            &interrupted.remaining(dir),
            threads_for_syncs(settings.recovery_threads.get()),
        )?;
    }
    open.acknowledged = plan.acknowledged_ends();
    let acknowledged =
        if options.accepts_data_loss { AcknowledgedEnds::new() } else { plan.acknowledged_ends() };
    for (name, end) in &acknowledged {
        open.admitted.entry(name.clone()).or_default().keeps = Keeps::Acknowledged(*end);
    }
    Ok(Prepared { interrupted, plan: Some(plan), unused_from, repairs, open, acknowledged, leftovers })
}

/// Keeps a replica's recovery from truncating a log below its offset in `ends`. As in `Logs`, those records may have no
/// other copy.
fn keep_durable_records(open: &mut OpenPlan, ends: &BTreeMap<TopicPartition, Offset>) -> Result<(), Error> {
    for (name, end) in ends {
        let Some(admitted) = open.admitted.get_mut(name) else { continue };
        admitted.keeps = Keeps::Flushed(*end);

        let Some(cut) = admitted.end_at.filter(|cut| cut < end) else { continue };
        let loss = admitted.reports.iter().find(|loss| loss.offsets.start == cut);
        let loss = loss.expect("the admission reports each loss at which it cuts").clone();
        return Err(Error::MissingRecords(Box::new(Opener::Logs.advise(Damage::LostEnd, loss))));
    }
    Ok(())
}

fn is_transaction_state(partition: &TopicPartition) -> bool {
    partition.topic == TRANSACTION_STATE_TOPIC
}

/// Whether every transaction with one of the store's producer ids is this store's.
fn coordinates_alone(options: &StoreOptions) -> bool {
    options.markers.is_none() && options.producer_ids.is_none()
}

/// Refuses a directory that is incomplete. Otherwise returns a lower bound for new producer ids. It only reads.
fn check_directory(
    dir: &LogDir,
    options: &StoreOptions,
    file: &ConfigFile,
    interrupted: &Interrupted,
    plan: &mut JournalRecovery,
) -> Result<ProducerId, Error> {
    if let Some(partition) = topics::missing_partitions(dir, file)?.first() {
        return Err(if plan.lists(partition) {
            topics::lost_partition_error(dir.root(), partition)
        } else {
            topics::missing_partition_error(Opener::Store, dir.root(), partition)
        });
    }

    let partitions = interrupted.remaining(dir);
    if let Some(refusal) = plan.take_refusal() {
        return Err(refusal);
    }

    check_copied_partitions(dir, file, plan, &partitions)?;

    if options.producer_ids.is_none() {
        // A malformed file is refused now, before anything has changed.
        producer_id_file(options, dir.root())?;
    }
    let ids = dir.root().join(PRODUCER_IDS);
    let has_own_ids = exists(&**dir.storage(), &ids).map_err(Error::io("read", &ids))?;
    // Compare the data logs with `__transaction_state`, unless the journal already shows that they agree. That works
    // only if the logs have all of the journal's records, and if this store is their only coordinator.
    let logs_are_known_to_agree = plan.shows_logs_agree();
    if !logs_are_known_to_agree && plan.is_applied() && has_own_ids && coordinates_alone(options) {
        consistency::check(dir, &partitions)
    } else {
        Ok(ProducerId(0))
    }
}

/// Checks the log start offsets of the partitions that may have been copied in. Those are the partitions that neither
/// the settings file, the recovery points nor the journal know.
fn check_copied_partitions(
    dir: &LogDir,
    file: &ConfigFile,
    plan: &JournalRecovery,
    partitions: &[PartitionDir],
) -> Result<(), Error> {
    // The checkpoints of a crashed broker may lack some of its own partitions, which would look as if copied in.
    let was_opened_by_store = plan.has_witness();
    let is_brokers_crash =
        !dir.is_clean_shutdown() && dir.recovery_points.is_readable() && !was_opened_by_store;
    if is_brokers_crash {
        return Ok(());
    }

    for partition in partitions {
        let name = &partition.topic_partition;
        let is_known = file.topics.contains_key(&name.topic)
            || dir.recovery_points.get(name).is_some()
            || plan.lists(name);
        if !is_known {
            log_start::check_copied_in(dir, partition)?;
        }
    }
    Ok(())
}
