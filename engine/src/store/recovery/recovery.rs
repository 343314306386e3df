//! Opens a log directory and ends the transactions that a crash left unfinished.
//!
//! # When a directory is refused
//!
//! A store without replicas has no other copy of its records, and a transaction spans logs. So it refuses a directory
//! in which a log has lost acknowledged records, or the logs are from different moments.
//!
//! | check | refuses | files are changed |
//! |---|---|---|
//! | [`JournalRecovery::check_repairable`] | malformed log start offsets, of which the journal has no copy | no |
//! | [`missing_partitions`] | a stored topic that lacks a partition | no |
//! | [`LogDir::missing_records`] | a log that lacks flushed records, according to Kafka's own files | no |
//! | [`JournalRecovery::plan_without`] | a damaged journal, or logs that do not match it; `log_dir/journal_recovery/case.rs` has the cases | no |
//! | [`consistency::check`] | a data log ahead of `__transaction_state`, where the journal cannot rule that out | no |
//! | [`LogManager::open_with`] | a log that crash recovery cannot read, or could repair only by changing acknowledged batches | yes |
//! | [`JournalRecovery::check_recovered`] | a log that crash recovery has truncated below the journal's end | yes |
//! | [`state_partitions`] | a partition count of `__transaction_state` other than the configured one | yes |
//! | [`finish_transactions`] | a partition of `__transaction_state` that does not load, or a transaction that does not end | yes |
//!
//! So is a directory that is locked or has a malformed settings file or file of producer ids, or a topic's
//! policy that the store has not written.
//! `accept_data_loss` overrides the first five checks and `check_recovered`. The losses that no check can see are listed
//! in `docs/design/crash-recovery.md`.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::interrupted::{Interrupted, topic_id};
use super::leftovers::{self, Leftovers};
use super::phases::Phases;
use super::{consistency, copied};
use crate::coordinator::{Shard, TransactionFilter};
use crate::error::Error;
use crate::io::storage::exists;
use crate::io::{FileCache, Storage};
use crate::journal::Journal;
use crate::log::{Log, Opener};
use crate::log_dir::{
    self, AcknowledgedEnds, JournalRecovery, LogDir, LogManager, OpenOptions, PartitionDir,
};
use crate::machine::descriptors::reserve_descriptors;
use crate::pool::map_on_threads;
use crate::store::broker::requests::Requests;
use crate::store::broker::services::{PRODUCER_IDS, producer_id_file};
use crate::store::config::file::{self as config_file, ConfigFile};
use crate::store::config::options::StoreOptions;
use crate::store::config::{Settings, TopicConfig};
use crate::store::error::{Result, StoreError};
use crate::transaction_log::TransactionState::{Ongoing, PrepareAbort, PrepareCommit};
use crate::transaction_log::{TRANSACTION_STATE_TOPIC, decode_utf8};
use crate::types::{ProducerId, TopicPartition};

/// Kafka's default for `transaction.state.log.num.partitions`.
const KAFKA_STATE_PARTITIONS: i32 = 50;
/// Checking fewer partitions does not pay for a thread.
const PARTITIONS_PER_CHECKING_THREAD: usize = 8;
/// The active segment and its two indexes.
const FILES_PER_PARTITION: usize = 3;
const POLL: Duration = Duration::from_micros(200);

pub(crate) type Topics = BTreeMap<String, (TopicConfig, Vec<Arc<Log>>)>;

/// Creates a directory and its parents durably.
pub(crate) fn create_directory(storage: &dyn Storage, path: &Path) -> Result<(), Error> {
    match (storage.resolve(path), path.parent()) {
        (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => {
            create_directory(storage, parent)?
        }
        (_, None) => return Ok(()),
        _ => {}
    }
    log_dir::create_directory(storage, path)
}

pub(crate) struct Recovered {
    /// The settings file as it is stored.
    pub(crate) file: ConfigFile,
    /// Its store properties, overridden by those of the options.
    pub(crate) settings: Settings,
    pub(crate) root: LogManager,
    /// The storage of its logs.
    pub(crate) files: FileCache,
    /// Not started yet.
    pub(crate) journal: Option<Journal>,
    /// No lower id is unused.
    pub(crate) next_producer_id: ProducerId,
    /// Their partitions are removed.
    pub(crate) interrupted: Interrupted,
    pub(crate) leftovers: Leftovers,
}

/// Recovers every log. Transactions span logs, so it fails if one is unreadable or incomplete, and what can be known of
/// that in advance is checked before any file is changed.
pub(crate) fn open_root(path: &Path, options: &StoreOptions, phases: &mut Phases) -> Result<Recovered> {
    if let Some(recovered) = open_with_stored_settings(path, options, phases)? {
        return Ok(recovered);
    }
    phases.finished.clear();
    let recovered = open_with_stored_settings(path, options, phases)?;
    Ok(recovered.ok_or_else(|| Error::HeldByBroker { path: path.to_owned() })?)
}

/// Returns `None` if it has repaired the settings file. No log was opened then, because the old settings may expire producers.
fn open_with_stored_settings(
    path: &Path,
    options: &StoreOptions,
    phases: &mut Phases,
) -> Result<Option<Recovered>> {
    let file = ConfigFile::read(&*options.storage, path)?;
    let mut properties = file.properties.clone();
    properties.extend(options.properties.clone());
    let settings = Settings::parse(&properties)?;
    let config = |TopicPartition { topic, .. }: &TopicPartition| {
        let stored = file.topics.get(topic).and_then(|config| config.log_config(topic, &settings).ok());
        stored.unwrap_or_else(|| settings.unmanaged(topic))
    };
    let accepts_loss = options.accepts_data_loss;
    let resumes = settings.has_checkpoints();
    // Under the lock, the directory would look like a running broker's, which is checked less strictly.
    let unlocked = LogDir::open(Arc::clone(&options.storage), path).ok();
    let partitions = unlocked.as_ref().map_or(0, |dir| dir.partitions().len());
    if partitions >= PARTITIONS_PER_CHECKING_THREAD {
        // Before any of the store's threads exists.
        let kept = (FILES_PER_PARTITION * partitions).min(settings.open_files_max.get());
        reserve_descriptors(kept + FILES_PER_PARTITION * settings.recovery_threads.get());
    }
    let mut prepared = Prepared::default();
    let mut leftovers = Leftovers::new();
    let mut has_repaired_settings = false;
    let mut before_recovery = |dir: &LogDir| {
        // `file` was read without the directory's lock.
        if !file.is_stored(&**dir.storage(), dir.root())? {
            return Err(Error::HeldByBroker { path: path.to_owned() });
        }
        prepared = prepare(dir, unlocked.as_ref().unwrap_or(dir), options, &settings, &file, phases)?;
        has_repaired_settings = !file.is_stored(&**dir.storage(), dir.root())?;
        if has_repaired_settings {
            // The error only stops this attempt, and no caller sees it.
            return Err(Error::Cancelled);
        }
        phases.finish("journal");
        leftovers = leftovers::hold(dir);
        let plan = prepared.plan.as_ref().filter(|_| !accepts_loss);
        Ok(plan.map_or_else(AcknowledgedEnds::new, JournalRecovery::acknowledged_ends))
    };
    let open = OpenOptions {
        threads: settings.recovery_threads,
        config: &config,
        may_reset: options.is_replicated || accepts_loss,
        now_ms: options.clock.now_ms(),
        progress: None,
    };
    let files = FileCache::new(Arc::clone(&options.storage), settings.open_files_max);
    let opened = LogManager::open_with(
        Arc::new(files.clone()),
        path,
        &open,
        &|_| Ok(()),
        Opener::Store { resumes, acknowledged: None },
        &mut before_recovery,
    );
    if has_repaired_settings {
        return Ok(None);
    }
    let (root, _) = opened?;
    let root = root.into_complete()?;
    phases.finish("logs");
    let Prepared { interrupted, plan, unused_from } = prepared;
    // The new journal will start from the logs' ends, and the old one is then reused.
    if options.durability.is_synced() || !options.is_replicated {
        sync_recovered(root.logs(), settings.recovery_threads)?;
    }
    phases.finish("sync");
    let mut next_producer_id = ProducerId(0);
    let mut journal = None;
    if let Some(plan) = plan {
        next_producer_id = plan.next_producer_id().max(unused_from.unwrap_or(ProducerId(0)));
        if !accepts_loss {
            plan.check_recovered(|partition| root.log(partition).map(|log| log.log_end_offset()))?;
        } else if coordinates_alone(options) && root.logs().iter().any(|log| is_state(log.topic_partition()))
        {
            next_producer_id =
                next_producer_id.max(consistency::repair(&options.storage, &root, open.now_ms)?);
        }
        if !options.is_read_only {
            let is_synced = options.durability.is_synced();
            journal =
                Some(Journal::new(plan.files, is_synced, settings.journal_file_bytes, next_producer_id));
        }
    }
    Ok(Some(Recovered { file, settings, root, files, journal, next_producer_id, interrupted, leftovers }))
}

/// What was found before crash recovery.
#[derive(Default)]
struct Prepared {
    interrupted: Interrupted,
    /// It was applied. `None` in a replicated store.
    plan: Option<JournalRecovery>,
    /// A lower bound for new producer ids.
    unused_from: Option<ProducerId>,
}

/// Refuses the directory, or completes its logs from the journal and removes what topic changes have left. `unlocked`
/// is `dir` as it was seen before it was locked.
fn prepare(
    dir: &LogDir,
    unlocked: &LogDir,
    options: &StoreOptions,
    settings: &Settings,
    file: &ConfigFile,
    phases: &mut Phases,
) -> Result<Prepared, Error> {
    let interrupted = Interrupted::find(dir, file)?;
    // A replica gets missing records from its leader.
    if options.is_replicated {
        phases.finish("check");
        JournalRecovery::take_over_replica(dir, &interrupted.partitions, options.accepts_data_loss)?;
        interrupted.remove(dir)?;
        return Ok(Prepared { interrupted, plan: None, unused_from: None });
    }
    let threads =
        settings.recovery_threads.get().min(dir.partitions().len() / PARTITIONS_PER_CHECKING_THREAD);
    let mut plan =
        JournalRecovery::plan_without(dir, settings.has_checkpoints(), &interrupted.partitions, threads)?;
    if !options.accepts_data_loss {
        plan.check_repairable()?;
    }
    plan.check_policies()?;
    let repaired = plan.repaired(unlocked)?;
    let unlocked = repaired.as_ref().unwrap_or(unlocked);
    let unused_from = match check_directory(unlocked, options, file, &interrupted, &mut plan, threads) {
        Ok(unused_from) => Some(unused_from),
        // These show no loss, and the directory may be whole once their cause is removed.
        Err(error @ (Error::Io { .. } | Error::Checkpoint { .. })) => return Err(error),
        Err(error) if options.accepts_data_loss => {
            tracing::warn!(%error, "accepting data loss");
            plan.distrust_logs(dir)?;
            create_missing(dir, file)?;
            None
        }
        Err(error) => return Err(error),
    };
    phases.finish("check");
    plan.apply()?;
    interrupted.remove(dir)?;
    if !options.is_read_only && !dir.partitions().is_empty() && !plan.is_original()? {
        copied::sync_all(dir, &interrupted.remaining(dir), settings.recovery_threads.get())?;
    }
    Ok(Prepared { interrupted, plan: Some(plan), unused_from })
}

fn is_state(partition: &TopicPartition) -> bool {
    partition.topic == TRANSACTION_STATE_TOPIC
}

/// Whether every transaction with one of the store's producer ids is this store's.
fn coordinates_alone(options: &StoreOptions) -> bool {
    options.markers.is_none() && options.producer_ids.is_none()
}

/// Refuses a directory that is incomplete, or returns a lower bound for new producer ids. It only reads.
fn check_directory(
    dir: &LogDir,
    options: &StoreOptions,
    file: &ConfigFile,
    interrupted: &Interrupted,
    plan: &mut JournalRecovery,
    threads: usize,
) -> Result<ProducerId, Error> {
    if let Some(partition) = missing_partitions(dir, file)?.first() {
        let error = if plan.lists(partition) { lost_partition } else { missing_partition };
        return Err(error(dir.root(), partition));
    }
    let partitions = interrupted.remaining(dir);
    let check_partition = |partition: &PartitionDir| {
        match dir.missing_records(partition) {
            Ok(Some(missing)) if !missing.may_be_unflushed => Err(Error::MissingRecords(Box::new(missing))),
            // Recovery overwrites the evidence of a loss, so an error that may not recur must not skip this check.
            Err(error @ Error::Io { .. }) => Err(error),
            _ => Ok(()),
        }
    };
    map_on_threads(&partitions, threads, check_partition).into_iter().collect::<Result<(), Error>>()?;
    if let Some(refusal) = plan.take_refusal() {
        return Err(refusal);
    }
    if options.producer_ids.is_none() {
        // A malformed file is refused now, before anything has changed.
        producer_id_file(options, dir.root())?;
    }
    let ids = dir.root().join(PRODUCER_IDS);
    let has_own_ids = exists(&**dir.storage(), &ids).map_err(Error::io("read", &ids))?;
    // Logs that still lack the journal's records may well disagree.
    if !plan.is_vouched() && plan.is_applied() && has_own_ids && coordinates_alone(options) {
        consistency::check(dir, &partitions)
    } else {
        Ok(ProducerId(0))
    }
}

/// The partitions of stored topics that have no directory, unless the topic was recreated elsewhere.
pub(crate) fn missing_partitions(dir: &LogDir, file: &ConfigFile) -> Result<Vec<TopicPartition>, Error> {
    let found: HashMap<_, _> = dir.partitions().iter().map(|one| (&one.topic_partition, &one.path)).collect();
    let mut missing = Vec::new();
    for (name, stored) in &file.topics {
        let names = (0..stored.partitions).map(|number| TopicPartition::new(&**name, number));
        let (present, absent): (Vec<_>, Vec<_>) = names.partition(|partition| found.contains_key(partition));
        if absent.is_empty() {
            continue;
        }
        let id = match present.first() {
            Some(partition) => topic_id(&**dir.storage(), found[partition])?,
            None => None,
        };
        if id.zip(stored.id).is_none_or(|(found, stored)| found == stored) {
            missing.extend(absent);
        }
    }
    Ok(missing)
}

/// Only the settings file requires the partition. That file may be wrong, or another program has deleted the topic.
fn missing_partition(root: &Path, partition: &TopicPartition) -> Error {
    let topic = &partition.topic;
    let file = root.join(config_file::NAME);
    let reason = format!(
        "partition {partition} is missing; restore it, remove [{topic}] from {}, or open with accept_data_loss",
        file.display()
    );
    Error::Config { reason }
}

/// The journal shows that it must exist.
fn lost_partition(root: &Path, partition: &TopicPartition) -> Error {
    let reason = format!("partition {partition} is missing");
    Error::Inconsistent { path: root.join(partition.to_string()), reason }
}

fn create_missing(dir: &LogDir, file: &ConfigFile) -> Result<(), Error> {
    let missing = missing_partitions(dir, file)?;
    missing
        .iter()
        .try_for_each(|partition| create_directory(&**dir.storage(), &dir.root().join(partition.to_string())))
}

/// After a process crash, recovered records may be in the page cache only. Syncs their logs in parallel.
fn sync_recovered(mut logs: Vec<Arc<Log>>, threads: NonZero<usize>) -> Result<(), Error> {
    logs.retain(|log| log.durable_offset() < log.log_end_offset());
    map_on_threads(&logs, threads.get(), |log| log.sync()).into_iter().collect()
}

/// Matches the logs with the stored configuration, and drops the entries of topics that no longer exist.
pub(crate) fn find_topics(root: &LogManager, settings: &Settings, file: &mut ConfigFile) -> Result<Topics> {
    let mut topics = Topics::new();
    for log in root.logs() {
        let TopicPartition { topic, partition } = log.topic_partition();
        let (config, logs) = topics.entry(topic.clone()).or_insert((TopicConfig::partitions(0), Vec::new()));
        config.partitions = partition.saturating_add(1);
        if config.id.is_none() {
            config.id = topic_id(&*log.storage(), &log.directory())?;
        }
        logs.push(log);
    }
    for (name, stored) in std::mem::take(&mut file.topics) {
        if let Some((config, logs)) = topics.get(&name)
            && config.id.zip(stored.id).is_some_and(|(found, stored)| found != stored)
        {
            tracing::warn!(topic = name, "the topic was recreated elsewhere; ignoring its stored policy");
            logs.iter().for_each(|log| _ = log.set_config(settings.unmanaged(&name)));
            continue;
        }
        let mut expected = (0..stored.partitions).map(|number| TopicPartition::new(&*name, number));
        if let Some(missing) = expected.find(|partition| root.log(partition).is_none()) {
            return Err(missing_partition(root.path(), &missing).into());
        }
        topics.entry(name.clone()).and_modify(|(config, _)| config.properties = stored.properties.clone());
        file.topics.insert(name, stored);
    }
    Ok(topics)
}

/// Drops the checkpoint entries that deleted topics have left.
pub(crate) fn forget_deleted(
    root: &LogManager,
    topics: &Topics,
    file: &ConfigFile,
    interrupted: &Interrupted,
) -> Result<()> {
    // In a directory that is not wholly a store's, such an entry may be the only sign of a lost topic.
    let has_all_settings = !topics.is_empty() && file.topics.len() == topics.len();
    let is_deleted = |partition: &TopicPartition| {
        interrupted.has(partition)
            || interrupted.deletions.iter().any(|deletion| deletion.topic == partition.topic)
            || has_all_settings && !topics.contains_key(&partition.topic)
    };
    Ok(root.forget_deleted(is_deleted)?)
}

/// Settles the partition count of `__transaction_state`, and returns it with whether the topic must be created.
pub(crate) fn state_partitions(
    topics: &mut Topics,
    settings: &Settings,
    file: &ConfigFile,
) -> Result<(i32, bool)> {
    let Some((config, logs)) = topics.get_mut(TRANSACTION_STATE_TOPIC) else {
        return Ok((settings.state_partitions.unwrap_or(1), true));
    };
    let found = config.partitions;
    let is_stored = file.topics.contains_key(TRANSACTION_STATE_TOPIC);
    // Gaps mean that this is one broker's share of a cluster.
    let inferred = if logs.len() == found as usize { found } else { found.max(KAFKA_STATE_PARTITIONS) };
    let count = settings.state_partitions.unwrap_or(inferred);
    if count < found || count > found && is_stored {
        return Err(StoreError::InvalidConfig(format!(
            "transaction.state.log.num.partitions is {count}, but the log directory has {found}; the count cannot change"
        )));
    }
    config.partitions = count;
    Ok((count, !is_stored && logs.iter().all(|log| log.log_end_offset().0 == 0)))
}

pub(crate) fn unfinished() -> TransactionFilter {
    let states = [Ongoing, PrepareCommit, PrepareAbort].map(|state| state.name().to_owned()).into();
    TransactionFilter { states, ..TransactionFilter::default() }
}

/// Waits for the coordinator to load, aborts undecided transactions, and waits for all markers.
pub(crate) fn finish_transactions(requests: &Requests) -> Result<()> {
    let context = &requests.catalog.context;
    let states = requests.coordinator.states();
    while states.is_loading() {
        context.check()?;
        std::thread::sleep(POLL);
    }
    let mut left = Vec::new();
    for (number, shard) in states.partitions() {
        let explain = |error| requests.explain(number, error);
        let shard = shard.map_err(explain)?;
        let rows = shard.list_matching(&unfinished(), context.now_ms()).map_err(explain)?;
        left.extend(rows.into_iter().map(|row| (Arc::clone(&shard), row.transactional_id)));
    }
    let mut progressed = Instant::now();
    while let Some((_, id)) = left.first() {
        if progressed.elapsed() > context.request_timeout() {
            let id = decode_utf8(id);
            return Err(StoreError::Unavailable(format!(
                "the transaction of {id:?} does not complete; inspect it with `redrive describe`, or open with keep_open_transactions"
            )));
        }
        for (shard, id) in std::mem::take(&mut left) {
            match finish(requests, &shard, &id)? {
                true => progressed = Instant::now(),
                false => left.push((shard, id)),
            }
        }
        if requests.coordinator.marker_channels().stats().coordinator_fenced > 0 && raise_epochs(requests)? {
            return finish_transactions(requests);
        }
        std::thread::sleep(POLL);
    }
    context.check()
}

/// Aborts a transaction if it is undecided, and returns whether nothing is left to wait for.
fn finish(requests: &Requests, shard: &Shard, id: &[u8]) -> Result<bool> {
    let found = shard.describe(id).map_err(|error| requests.explain(shard.partition(), error))?;
    let Some(found) = found else { return Ok(true) };
    // A two-phase commit has no timeout, and only its transaction manager may decide it.
    if found.state() != Ongoing || found.transaction_timeout_ms() == i32::MAX {
        return Ok(!found.state().is_pending_completion());
    }
    let version = shard.leadership().transaction_version;
    shard.end_transaction(
        id,
        found.producer(),
        false,
        version,
        requests.catalog.context.now_ms(),
        Box::new(|_| {}),
    );
    Ok(false)
}

/// Handles a coordinator that wrote markers under an epoch and crashed before its own log recorded that epoch.
fn raise_epochs(requests: &Requests) -> Result<bool> {
    let mut newest = None;
    for partition in requests.catalog.partitions().iter() {
        let producers = partition.log().try_producer_state()?;
        newest = newest.max(producers.snapshot_entries().map(|entry| entry.coordinator_epoch).max());
    }
    let epoch = newest.unwrap_or(0);
    let mut stale = requests.catalog.state_partitions();
    stale.retain(|partition| partition.latest_epoch() < epoch);
    stale.iter().try_for_each(|partition| partition.lead(epoch))?;
    Ok(!stale.is_empty())
}
