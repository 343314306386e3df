//! Checks at startup that a directory still belongs to its cluster, or makes it the start of a new cluster.
//!
//! The *seed* describes that start: the voters, a hash of the directory's contents, and its highest epoch. Only nodes
//! with equal seeds talk to each other.

use std::collections::BTreeSet;
use std::fs::File;
use std::hash::Hasher;
use std::path::Path;

use redrive::Store;
use redrive::error::MissingRecords;
use redrive::log::Log;
use redrive::producer_state::Isolation;
use redrive::store::Partition;
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, Value};
use twox_hash::XxHash64;

use super::error::{Error, Result};
use super::producer_ids::{PRODUCER_ID_GAP, ProducerIdFloor};
use super::raft_log::RaftLog;
use super::types::{NodeId, Saved, Seed, Slot, State, StateV1, TopicSpec};
use super::{batches, files};

/// Producer ids at or above this are ignored when a seed is created. A client can write any id to a data
/// partition, and starting above a huge invented id would leave no ids to allocate.
const PRODUCER_ID_MAX: i64 = 1 << 62;

/// Reads the node's state file, if there is one.
pub(super) fn read(dir: &Path) -> Result<Option<Saved>> {
    files::read(&dir.join(files::STATE), |reader| {
        if !reader.is_v1 {
            return reader.require();
        }
        let Saved::<StateV1> { node_id, seed, state, is_clean } = reader.require()?;
        Ok(Saved { node_id, seed, state: State::from(state), is_clean })
    })
}

/// Checks the node's state file against the directory and the flags. A directory without that file becomes a seed.
pub(super) fn load(store: &Store, dir: &Path, node_id: NodeId, voters: BTreeSet<NodeId>) -> Result<Saved> {
    let Some(saved) = read(dir)? else {
        if dir.join(files::LOG).exists() && !RaftLog::open(dir)?.is_empty() {
            return Err(refusal(dir, &format!("has a Raft log but no {}; restore that file", files::STATE)));
        }
        let next_producer_id = 0;
        return create(store, dir, node_id, voters, next_producer_id);
    };

    let is_same_node = saved.node_id == node_id && saved.seed.voters == voters;
    // After a crash, the partitions need not end at the saved offsets, so only a clean shutdown allows this check.
    // Lost records are no change to accept. They are refused when the partition is checked against the saved state.
    let is_changed = saved.is_clean && !is_unchanged(store, &saved.state) && lost_end(store)?.is_none();
    let is_usable = is_same_node && !is_changed;
    if is_usable {
        Ok(saved)
    } else if saved.is_clean && saved.seed.voters.len() == 1 {
        // This was a single node, so no replica can disagree with a change. The directory becomes a new seed, whether
        // another program has modified it or the node's id or voters have changed.
        create(store, dir, node_id, voters, saved.state.next_producer_id)
    } else if is_same_node {
        Err(refusal(dir, "was modified while the node was stopped; undo the change"))
    } else {
        let id = saved.node_id;
        let voters = saved.seed.voters;
        Err(refusal(
            dir,
            &format!("belongs to node {id} of {voters:?}; pass the same --node-id and --peers ids"),
        ))
    }
}

fn refusal(dir: &Path, reason: &str) -> Error {
    Error::Invalid(format!("{dir:?} {reason}, or see \"Replacing a node\" in docs/embedding/server.md"))
}

/// Whether the store has exactly the partitions (`slots`) of `state`, each with the end offset that `state` records.
pub(super) fn is_unchanged(store: &Store, state: &State) -> bool {
    let broker = store.broker();
    let has_end = |slot: &Slot| {
        let partition = broker.partition(&slot.topic, slot.index);
        partition.is_ok_and(|partition| partition.offsets().log_end_offset.0 == slot.end)
    };
    broker.partitions().len() == state.slots.len() && state.slots.values().all(has_end)
}

/// Returns a loss of flushed records at the end of a partition. A replicated store opens without them, because it expects
/// to fetch them again.
pub(super) fn lost_end(store: &Store) -> Result<Option<MissingRecords>> {
    let partitions = store.broker().partitions();
    // A loss in the middle of a log is only a gap, which a healthy log can have too.
    let is_at_end = |loss: &MissingRecords| {
        let mut logs = partitions.iter().map(Partition::log);
        logs.any(|log| log.directory() == loss.directory && log.log_end_offset() < loss.offsets.end)
    };
    Ok(store.suspected_losses()?.into_iter().find(|loss| !loss.may_be_unflushed && is_at_end(loss)))
}

/// Creates a seed from the directory as it is. New epochs and producer ids will start above all that its logs have.
fn create(
    store: &Store,
    dir: &Path,
    node_id: NodeId,
    voters: BTreeSet<NodeId>,
    next_producer_id: i64,
) -> Result<Saved> {
    // The hash covers the state in the encoding of version 1, so that every release computes the same seed.
    let mut state = StateV1 { next_producer_id, ..StateV1::default() };
    let mut hash = XxHash64::with_seed(0);
    let mut base_epoch = 0;

    let mut topics = store.topics();
    topics.sort_by(|a, b| a.name().cmp(b.name()));
    for topic in topics {
        for index in 0..topic.partition_count() {
            let partition = topic.partition(index).map_err(|_| {
                let name = topic.name();
                Error::Invalid(format!(
                    "{dir:?} lacks {name}-{index}; a node needs every partition, so copy it there"
                ))
            })?;
            let log = partition.log();
            let range = log.log_start_offset().0..log.log_end_offset().0;
            state.ends.push(range.end);
            partition.set_high_watermark(log.log_end_offset())?;
            let used = max_producer_id(log)?;
            // The directory's previous writers may still hold blocks of higher ids, so leave a gap.
            if used >= 0 {
                state.next_producer_id = state.next_producer_id.max(used.saturating_add(PRODUCER_ID_GAP));
            }
            base_epoch = base_epoch.max(max_epoch(log)?);
            // The hash shows whether the nodes start with the same data. A single node has no other to compare with.
            if voters.len() > 1 {
                batches::for_each(&log.view(), range, |frame| hash.write(frame.bytes()))?;
            }
        }
        state.topics.push(TopicSpec {
            name: topic.name().to_owned(),
            id: topic.id().map(|id| id.0),
            partitions: topic.partition_count(),
            properties: topic.config().properties().clone(),
        });
    }

    hash.write(&postcard::to_vec(&state).map_err(Error::stopped)?);
    store.sync()?;
    ProducerIdFloor::open(dir)?.skip_gap()?;
    if voters.len() > 1 {
        // `RaftLog::create` syncs the directory, so the marker is durable before the state file is.
        let marker = dir.join(files::JOINING);
        File::create(&marker).map_err(Error::file(&marker))?;
    }
    RaftLog::create(dir)?;
    Ok(Saved {
        node_id,
        seed: Seed { voters, fingerprint: hash.finish(), base_epoch },
        state: state.into(),
        is_clean: false,
    })
}

fn max_epoch(log: &Log) -> Result<i32> {
    let coordinator = log.producer_state()?.entries().map(|entry| entry.coordinator_epoch()).max();
    Ok(coordinator.max(log.leader_epochs().latest_epoch()).unwrap_or(0))
}

/// The highest producer id that a log knows, or −1 if it knows none.
fn max_producer_id(log: &Log) -> Result<i64> {
    let mut max = log
        .producer_state()?
        .entries()
        .map(|entry| entry.producer_id().0)
        .filter(|id| *id < PRODUCER_ID_MAX)
        .max()
        .unwrap_or(-1);
    if log.topic_partition().topic == TRANSACTION_STATE_TOPIC {
        let mut records = log.records(log.log_start_offset(), Isolation::ReadUncommitted);
        while let Some(record) = records.next()? {
            // A value that cannot be parsed is skipped here. The coordinator reports it when it loads the log.
            if let Some(Ok(Value::Known(fields))) = record.value.map(Value::parse) {
                max = max.max(fields.producer_id.0).max(fields.next_producer_id.0);
            }
        }
    }
    Ok(max)
}
