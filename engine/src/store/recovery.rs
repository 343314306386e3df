//! Opens a log directory and ends the transactions that a crash left unfinished.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rayon::prelude::*;

use super::config::{Settings, TopicConfig};
use super::config_file::{self, ConfigFile};
use super::error::{Result, StoreError};
use super::options::StoreOptions;
use super::requests::Requests;
use crate::coordinator::{Shard, TransactionFilter};
use crate::error::Error;
use crate::inspect::pool::pool;
use crate::io::storage::read_small;
use crate::io::{FileCache, Storage};
use crate::log::Log;
use crate::log_dir::files::layout::PARTITION_METADATA;
use crate::log_dir::files::{PartitionMetadata, Uuid};
use crate::log_dir::{LogDir, LogManager, OpenOptions, PartitionDir};
use crate::transaction_log::TransactionState::{Ongoing, PrepareAbort, PrepareCommit};
use crate::transaction_log::{TRANSACTION_STATE_TOPIC, decode_utf8};
use crate::types::TopicPartition;

/// Kafka's default for `transaction.state.log.num.partitions`.
const KAFKA_STATE_PARTITIONS: i32 = 50;
const POLL: Duration = Duration::from_micros(200);

pub(super) type Topics = BTreeMap<String, (TopicConfig, Vec<Arc<Log>>)>;

/// Creates a directory and its parents durably.
pub(super) fn create_directory(storage: &dyn Storage, path: &Path) -> Result<(), Error> {
    let Some(parent) = path.parent().filter(|_| storage.resolve(path).is_err()) else { return Ok(()) };
    create_directory(storage, parent)?;
    match storage.create_dir(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(Error::io("create", path)(error)),
        _ => storage.sync_directory(parent).map_err(Error::sync(parent)),
    }
}

/// Recovers every log. Fails if one is unreadable or has lost flushed records, because transactions span logs.
pub(super) fn open_root(
    path: &Path,
    options: &StoreOptions,
    settings: &Settings,
    file: &ConfigFile,
) -> Result<LogManager> {
    let config = |TopicPartition { topic, .. }: &TopicPartition| {
        let stored = file.topics.get(topic).and_then(|config| config.log_config(topic, settings).ok());
        stored.unwrap_or_else(|| settings.unmanaged(topic))
    };
    // A replica gets missing records from its leader.
    let found = (!options.is_replicated).then(|| LogDir::open(Arc::clone(&options.storage), path));
    let check = |partition: &PartitionDir| {
        let missing = found.iter().flatten().find_map(|found| found.missing_records(partition).ok()?);
        let missing = missing.filter(|missing| !missing.may_be_unflushed);
        missing.map_or(Ok(()), |missing| Err(Error::MissingRecords(Box::new(missing))))
    };
    let open = OpenOptions {
        threads: settings.recovery_threads,
        config: &config,
        may_reset: options.is_replicated,
        now_ms: options.clock.now_ms(),
        progress: None,
    };
    let storage = Arc::new(FileCache::new(Arc::clone(&options.storage), settings.open_files_max));
    let recover =
        if settings.has_checkpoints() { LogManager::open_resuming } else { LogManager::open_checked };
    let (root, _) = recover(storage, path, &open, &check)?;
    let root = root.into_complete()?;
    if options.durability.is_synced() {
        sync_recovered(root.logs(), settings.recovery_threads)?;
    }
    Ok(root)
}

/// After a process crash, recovered records may be in the page cache only. Syncs their logs in parallel.
fn sync_recovered(mut logs: Vec<Arc<Log>>, threads: NonZero<usize>) -> Result<(), Error> {
    logs.retain(|log| log.durable_offset() < log.log_end_offset());
    let Some(count) = NonZero::new(logs.len()) else { return Ok(()) };
    pool(threads.min(count))?.install(|| logs.par_iter().try_for_each(|log| log.sync()))
}

/// Matches the logs with the stored configuration, and drops the entries of topics that no longer exist.
pub(super) fn find_topics(root: &LogManager, settings: &Settings, file: &mut ConfigFile) -> Result<Topics> {
    let mut topics = Topics::new();
    for log in root.logs() {
        let TopicPartition { topic, partition } = log.topic_partition();
        let (config, logs) = topics.entry(topic.clone()).or_insert((TopicConfig::partitions(0), Vec::new()));
        config.partitions = partition.saturating_add(1);
        config.id = config.id.or_else(|| topic_id(&log));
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
            return Err(StoreError::InvalidConfig(format!(
                "partition {missing} is missing; restore it, or remove [{name}] from {}",
                root.path().join(config_file::NAME).display()
            )));
        }
        topics.entry(name.clone()).and_modify(|(config, _)| config.properties = stored.properties.clone());
        file.topics.insert(name, stored);
    }
    Ok(topics)
}

fn topic_id(log: &Log) -> Option<Uuid> {
    let bytes = read_small(&*log.storage(), &log.directory().join(PARTITION_METADATA), 4096).ok()?;
    Some(PartitionMetadata::parse(&bytes).ok()?.topic_id)
}

/// Settles the partition count of `__transaction_state`, and returns it with whether the topic must be created.
pub(super) fn state_partitions(
    topics: &mut Topics,
    settings: &Settings,
    file: &ConfigFile,
) -> Result<(i32, bool)> {
    let Some((config, logs)) = topics.get_mut(TRANSACTION_STATE_TOPIC) else {
        return Ok((settings.state_partitions.unwrap_or(1), true));
    };
    let (found, is_stored) = (config.partitions, file.topics.contains_key(TRANSACTION_STATE_TOPIC));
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

pub(super) fn unfinished() -> TransactionFilter {
    let states = [Ongoing, PrepareCommit, PrepareAbort].map(|state| state.name().to_owned()).into();
    TransactionFilter { states, ..TransactionFilter::default() }
}

/// Waits for the coordinator to load, aborts undecided transactions, and waits for all markers.
pub(super) fn finish_transactions(requests: &Requests) -> Result<()> {
    let (context, states) = (&requests.catalog.context, requests.coordinator.states());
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
        if requests.coordinator.markers().stats().coordinator_fenced > 0 && raise_epochs(requests)? {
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
    let newest = |log: &Log| log.producer_state().entries().map(|entry| entry.coordinator_epoch()).max();
    let epoch = requests
        .catalog
        .partitions()
        .iter()
        .filter_map(|partition| newest(partition.log()))
        .max()
        .unwrap_or(0);
    let mut stale = requests.catalog.state_partitions();
    stale.retain(|partition| partition.latest_epoch() < epoch);
    stale.iter().try_for_each(|partition| partition.lead(epoch))?;
    Ok(!stale.is_empty())
}
