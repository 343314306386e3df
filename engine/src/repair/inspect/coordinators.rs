//! Loads `__transaction_state`, and keeps only the ids that concern the data partitions under inspection.
//!
//! A `Watch` names those partitions and their transactional producers, the *watched* producers. The result tells which
//! transactional id owns a producer id, and whether its coordinator will complete the producer's open transaction. A
//! bare "id" always means a transactional id. A [scan](super::scan) adds the evidence of superseded records.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

use super::history::IdHistory;
use super::inspector::{Inspector, Reads, ReplicaRead};
use super::placement::{LivePlacement, gcd, infer_count};
use super::scan::{Evidence, Scan, Watch};
use super::server_nodes::ServerLag;
use crate::format::error::Error;
use crate::format::transaction_log::{TRANSACTION_STATE_TOPIC, TransactionMetadata, TransactionState};
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log_dir::{LogDir, Notice, PartitionDir};
use crate::replay::{EntryRef, PartitionMap, Replay};
use crate::sys::cold::ColdCollect;
use crate::sys::machine::memory::memory_limit;

/// States in which a coordinator will still write markers.
const OPEN: [TransactionState; 4] = [
    TransactionState::Ongoing,
    TransactionState::PrepareCommit,
    TransactionState::PrepareAbort,
    TransactionState::PrepareEpochFence,
];
const MISSING_LISTED_MAX: usize = 1000;
/// Findings of one kind listed per partition; further ones are only counted.
pub(crate) const LISTED_MAX: usize = 20;

/// The latest record of a transactional id.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct IdState {
    /// The id as stored in the key.
    pub id: Vec<u8>,
    /// Offset of the record in its `__transaction_state` partition.
    pub offset: Offset,
    /// The decoded value.
    pub metadata: TransactionMetadata,
}

impl IdState {
    /// Whether the id has this producer id but has not reached this epoch.
    pub(crate) fn has_not_reached_epoch(&self, producer_id: ProducerId, epoch: i16) -> bool {
        self.metadata.producer_id == producer_id && self.metadata.producer_epoch < epoch
    }
}

pub(crate) fn partitions_of(metadata: &TransactionMetadata) -> BTreeSet<TopicPartition> {
    let topics = metadata.partitions.iter().flatten();
    topics
        .flat_map(|topic| topic.partition_ids.iter().map(|id| TopicPartition::new(topic.topic_name(), *id)))
        .cold_collect()
}

/// What the transaction log is loaded for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// Find the ids with an open transaction.
    OpenIds,
    /// Also scan the log for the watched producers.
    History,
    /// Cross-check the data partitions, with the scans that verification made.
    Verify {
        /// The scan of each partition directory.
        scans: &'a BTreeMap<PathBuf, Scan<'a>>,
        /// If set, also check the [placement](super::placement) of the live ids for this partition count.
        placement_count: Option<NonZero<u32>>,
    },
}

/// The partitions of the transaction log that the inputs have.
#[derive(Debug, Default)]
pub(crate) struct Coordinators<'a> {
    pub(crate) partitions: BTreeMap<i32, Coordinator<'a>>,
    /// Partitions whose load failed.
    pub(crate) refused: Vec<(TopicPartition, Error)>,
    pub(super) notices: Vec<Notice>,
    /// Partitions that exist but were not loaded. Any producer id may belong to them.
    pub(crate) missing: Vec<i32>,
    /// The time of the transaction log's last record. It is set only if the data partitions may have been copied later,
    /// so that they may have transactions of which the log knows nothing.
    pub(crate) known_until_ms: Option<i64>,
    /// The state that the inputs may lack because a `redrive-server` node has not caught up with its leader.
    pub(crate) server_lag: ServerLag,
    /// The ids of the watched producers, by current and by previous producer id.
    by_producer: BTreeMap<ProducerId, Vec<Arc<IdState>>>,
}

/// One partition of the transaction log.
#[derive(Debug)]
pub(crate) struct Coordinator<'a> {
    pub(crate) partition: &'a PartitionDir,
    /// Whether a broker is running on the partition's log directory.
    is_live: bool,
    log_end_offset: Offset,
    /// Whether the log still has every record ever written.
    pub(crate) is_uncompacted: bool,
    /// The number of transactional ids in the partition.
    pub(super) ids: u64,
    /// The latest records of the ids that concern the data partitions.
    pub(crate) states: Vec<Arc<IdState>>,
    pub(crate) evidence: Evidence,
    pub(crate) placement: LivePlacement,
}

impl<'a> Coordinators<'a> {
    /// Loads the best replica of each `__transaction_state` partition. The caller must have read the data partitions
    /// first, so that the coordinators know every transaction seen there.
    pub(crate) fn load(
        inspector: &'a Inspector,
        watch: &Watch<'_>,
        purpose: Purpose<'_>,
        partition_count: Option<NonZero<u32>>,
    ) -> Result<Self, Error> {
        let is_log = |name: &TopicPartition| name.topic == TRANSACTION_STATE_TOPIC;
        let names = inspector.dirs.iter().flat_map(LogDir::partitions).map(|copy| &copy.topic_partition);
        let names: BTreeSet<_> = names.filter(|name| is_log(name)).cold_collect();
        let (reads, notices) = Self::read_within_memory(inspector, &names, watch, purpose)?;

        let mut all = Self { notices, server_lag: ServerLag::of(&inspector.dirs), ..Self::default() };
        for (name, read) in reads {
            match read {
                Ok(coordinator) => {
                    all.partitions.insert(name.partition, coordinator);
                }
                Err(error) => all.refused.push((name, error)),
            }
        }

        for state in all.partitions.values().flat_map(|coordinator| &coordinator.states) {
            for id in [state.metadata.producer_id, state.metadata.previous_producer_id] {
                if watch.producers.contains_key(&id) {
                    all.by_producer.entry(id).or_default().push(Arc::clone(state));
                }
            }
        }

        let seen_count = names.last().map(|last| last.partition.unsigned_abs() + 1);
        all.missing = all.missing_partitions(seen_count, partition_count);
        if !all.is_as_new_as_data(&inspector.dirs) {
            all.known_until_ms = all.newest_record_ms();
        }
        Ok(all)
    }

    /// Loads the partitions `names` in parallel, within the memory limit of the process.
    fn read_within_memory(
        inspector: &'a Inspector,
        names: &BTreeSet<&TopicPartition>,
        watch: &Watch<'_>,
        purpose: Purpose<'_>,
    ) -> Result<Reads<Coordinator<'a>>, Error> {
        let (mut reads, mut notices) = Self::load_in_parallel(inspector, names, watch, purpose)?;

        // A partition that needs more than its share is loaded again, alone. The others have dropped their maps by now.
        let was_memory_divided = names.len() > 1 && inspector.threads.get() > 1;
        for (name, read) in &mut reads {
            if was_memory_divided && matches!(read, Err(Error::Memory { .. })) {
                let (mut alone, mut new_notices) =
                    Self::load_in_parallel(inspector, &BTreeSet::from([&*name]), watch, purpose)?;
                (_, *read) = alone.pop().expect("the selected partition");
                new_notices.retain(|notice| !notices.contains(notice));
                notices.append(&mut new_notices);
            }
        }
        Ok((reads, notices))
    }

    /// Loads the partitions `names`. Those that are loaded at once divide the threads and the memory among them.
    fn load_in_parallel(
        inspector: &'a Inspector,
        names: &BTreeSet<&TopicPartition>,
        watch: &Watch<'_>,
        purpose: Purpose<'_>,
    ) -> Result<Reads<Coordinator<'a>>, Error> {
        let concurrent = names.len().clamp(1, inspector.threads.get());
        let threads = NonZero::new(inspector.threads.get() / concurrent).unwrap_or(inspector.threads);
        let budget = memory_limit().map(|bytes| bytes / concurrent as u64);

        inspector.read_partitions(
            |name| names.contains(name),
            |dir, partition| {
                let replay = Replay::open(Arc::clone(dir.storage()), [&partition.path])?
                    .segments_only()
                    .threads_at_most(threads)
                    .memory_budget(budget)
                    .limits(inspector.limits.clone())
                    .counts_live_bytes(false);
                Coordinator::load(inspector, &replay, dir, partition, watch, purpose)
            },
        )
    }

    /// The partitions below the partition count that were not loaded.
    ///
    /// No file records that count, so this takes the largest of three hints: the count that the highest partition
    /// present shows, the count that the ids imply, and the caller's count.
    fn missing_partitions(&self, seen_count: Option<u32>, given_count: Option<NonZero<u32>>) -> Vec<i32> {
        let count = seen_count.max(self.inferred_count()).max(given_count.map(NonZero::get)).unwrap_or(0);
        let numbers = 0..i32::try_from(count).unwrap_or(i32::MAX);
        numbers.filter(|number| !self.partitions.contains_key(number)).take(MISSING_LISTED_MAX).collect()
    }

    /// The transaction log is as new as the data if both are from one clean shutdown, or if it is read from running
    /// brokers. Several stopped directories do not qualify, because they are never shut down at the same instant.
    fn is_as_new_as_data(&self, dirs: &[LogDir]) -> bool {
        matches!(dirs, [only] if only.is_clean_shutdown())
            || self.partitions.values().all(|coordinator| coordinator.is_live)
    }

    fn newest_record_ms(&self) -> Option<i64> {
        self.partitions.values().filter_map(|coordinator| coordinator.evidence.newest_ms).max()
    }

    /// The id whose coordinator will complete the producer's transaction in a partition.
    pub(super) fn completing(&self, producer_id: ProducerId, name: &TopicPartition) -> Option<&Arc<IdState>> {
        self.by_producer.get(&producer_id)?.iter().find(|state| {
            let metadata = &state.metadata;
            let mut topics = metadata.partitions.iter().flatten();
            metadata.producer_id == producer_id
                && OPEN.contains(&metadata.state)
                && topics.any(|topic| {
                    topic.topic == name.topic.as_bytes() && topic.partition_ids.contains(&name.partition)
                })
        })
    }

    /// The id that has a producer id, or else had it before its last rotation.
    pub(crate) fn owner(&self, producer_id: ProducerId) -> Option<&Arc<IdState>> {
        let states = self.by_producer.get(&producer_id)?;
        states.iter().find(|state| state.metadata.producer_id == producer_id).or(states.first())
    }

    pub(crate) fn ids(&self) -> u64 {
        self.partitions.values().map(|coordinator| coordinator.ids).sum()
    }

    /// The [divisor](super::placement) of the live ids if the load has checked them, or else of the scanned ids.
    pub(crate) fn divisor(&self) -> u32 {
        let divisor_of = |one: &Coordinator<'_>| one.placement.live_divisor.unwrap_or(one.evidence.divisor);
        self.partitions.values().map(divisor_of).fold(0, gcd)
    }

    /// The partition count that the placement of the ids implies.
    pub(crate) fn inferred_count(&self) -> Option<u32> {
        infer_count(self.divisor(), self.ids())
    }
}

impl<'a> Coordinator<'a> {
    fn load(
        inspector: &Inspector,
        replay: &Replay,
        dir: &LogDir,
        partition: &'a PartitionDir,
        watch: &Watch<'_>,
        purpose: Purpose<'_>,
    ) -> Result<Self, Error> {
        let number = partition.topic_partition.partition;
        let incomplete = || Error::Incomplete { partitions: vec![partition.topic_partition.clone()] };
        let outcome = replay.run_with(&mut (), &inspector.cancel)?.partitions.pop();
        let (map, stats) = outcome.and_then(Arc::into_inner).ok_or_else(incomplete)?.result?;

        let evidence = match purpose {
            Purpose::OpenIds => Evidence::default(),
            Purpose::Verify { scans, .. } => {
                scans.get(&partition.path).ok_or_else(incomplete)?.evidence.clone()
            }
            Purpose::History => scan_history(inspector, dir, partition, watch, stats.log_end_offset)?,
        };

        // Only the ids that concern the data partitions are kept, so that the map can be freed.
        let states = relevant_states(&map, watch, &evidence, purpose)?;
        let placement = match purpose {
            Purpose::Verify { placement_count: Some(count), .. } => {
                LivePlacement::check(&map, number, count, LISTED_MAX)?
            }
            _ => LivePlacement::default(),
        };

        let is_uncompacted = stats.log_start_offset == Offset(0) && stats.gaps == 0 && stats.tail.is_none();
        Ok(Self {
            partition,
            is_live: dir.is_held(),
            log_end_offset: stats.log_end_offset,
            is_uncompacted,
            ids: map.len()? as u64,
            states,
            evidence,
            placement,
        })
    }
}

/// Copies the latest records of the ids that concern the data partitions.
fn relevant_states(
    map: &PartitionMap,
    watch: &Watch<'_>,
    evidence: &Evidence,
    purpose: Purpose<'_>,
) -> Result<Vec<Arc<IdState>>, Error> {
    let topics: BTreeSet<_> = watch.data.keys().map(|name| name.topic.as_bytes()).cold_collect();
    let mut states = Vec::new();
    let mut keep_if_relevant = |entry: EntryRef<'_>| {
        // The load validated every value.
        let Ok(view) = entry.view() else { return };
        let producers = [view.fields().producer_id, view.fields().previous_producer_id];
        let mut transaction_topics = view.partitions().into_iter().flatten();
        let is_watched = producers.iter().any(|id| watch.producers.contains_key(id));
        // Verification also reports the ongoing transactions that have written nothing to a data partition. Their
        // producers may not be watched, so it needs every id whose transaction includes one of the topics.
        let is_verification = matches!(purpose, Purpose::Verify { .. });
        if is_watched
            || (is_verification
                && transaction_topics.any(|topic| topics.contains(topic.topic_name().as_bytes())))
        {
            let id = entry.stored_id().to_vec();
            let metadata = view.to_metadata();
            states.push(Arc::new(IdState { id, offset: entry.offset(), metadata }));
        }
    };

    // Consider all ids with an open transaction, and then the other ids that the scan has found.
    map.for_each(&OPEN, |entry| {
        keep_if_relevant(entry);
        ControlFlow::Continue(())
    })?;
    for id in &evidence.ids {
        if let Some(entry) = map.get(id)?.filter(|entry| !OPEN.contains(&entry.state())) {
            keep_if_relevant(entry.as_ref());
        }
    }
    Ok(states)
}

/// Reads all records of a transaction log partition, and returns what they say about the watched producers. The
/// partition has been loaded up to `loaded_end`.
fn scan_history(
    inspector: &Inspector,
    dir: &LogDir,
    partition: &PartitionDir,
    watch: &Watch<'_>,
    loaded_end: Offset,
) -> Result<Evidence, Error> {
    let mut scan = Scan::new(watch, partition.topic_partition.partition);
    let log = dir.pin(partition)?;
    let history = IdHistory::new(&*log.storage, &log.snapshot).limits(inspector.limits.clone());
    let result: Result<(), Error> = history.cancel(inspector.cancel.clone()).each_record(|record, _, _| {
        scan.record(record.offset, record.timestamp, record.key, record.value);
        Ok(())
    });
    match result {
        // Invalid bytes after the loaded records are a torn tail that the load tolerated, or an append in flight.
        Err(Error::Corrupt(tail)) if tail.offset >= loaded_end => {}
        result => result?,
    }
    Ok(scan.evidence)
}

impl ReplicaRead for Coordinator<'_> {
    fn log_end_offset(&self) -> Offset {
        self.log_end_offset
    }

    /// The load of a damaged replica fails, so a loaded one is intact.
    fn is_intact(&self) -> bool {
        true
    }
}
