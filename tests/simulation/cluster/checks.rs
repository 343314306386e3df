//! Compares the replicas with the ledger and with each other.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::AtomicBool;

use redrive::batch::BatchFrame;
use redrive::internals::verify::{Severity, Verify};
use redrive::io::Storage;
use redrive::replay::Replay;
use redrive::{
    FetchedOffset, ListOffsetsParams, ListOffsetsPartition, ReadUpTo, StoreError, TopicPartition,
    TransactionFilter,
};

use super::client::{coordinator_of, name_of};
use super::cluster::Cluster;
use super::ledger::{BatchIdentity, CLIENTS, Fate, RECORDS_PER_BATCH, Transaction};
use super::network::with_timeout;
use super::node::{Node, directory};
use super::plan::{Bug, CLICKS, OFFSETS, ORDERS, STOCK, all_partitions, data_partitions};
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;

const LIST_OFFSETS_VERSION: i16 = 7;
const CONSUMER_REPLICA_ID: i32 = -1;
const LATEST: i64 = -1;
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const OFFSET_NOT_AVAILABLE: i16 = 78;
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;
/// The most copies of a marker that one leader may append. A lost response, a repeated request, a late Produce and a new
/// coordinator each add one.
const MARKER_COPIES_MAX: usize = 10;

/// The serial number of each committed record, by offset.
type Committed = BTreeMap<i64, usize>;

/// A coordinator's answer to OffsetFetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupOffset {
    /// The coordinator cannot answer now, or an open transaction makes the offset unstable.
    Unavailable,
    /// The group has no offset.
    Absent,
    At(i64),
}

/// What a `read_committed` consumer reads from one replica.
struct ReplicaContent {
    name: TopicPartition,
    node_id: usize,
    /// The records below this offset may have been deleted.
    retained_from: i64,
    records: Committed,
}

impl Cluster {
    /// Asks each current leader for its latest offsets, which must not have gone back.
    pub(super) fn check_latest_offsets(&self) -> Checked {
        for name in data_partitions() {
            let assignment = self.assignment(&name);
            let Some(node) = self.node(assignment.leader) else { continue };
            let wanted = ListOffsetsPartition {
                topic: &name.topic,
                partition: name.partition,
                current_leader_epoch: assignment.epoch,
                timestamp: LATEST,
            };
            for isolation_level in [READ_UNCOMMITTED, READ_COMMITTED] {
                // Retention can raise the last stable offset, and each replica applies it at another time.
                if name.topic == CLICKS && isolation_level == READ_COMMITTED {
                    continue;
                }

                let params = ListOffsetsParams {
                    version: LIST_OFFSETS_VERSION,
                    replica_id: CONSUMER_REPLICA_ID,
                    isolation_level,
                };
                let latest = match node.broker.list_offsets(&params, &[wanted]).remove(0) {
                    Ok(found) => found.expect("a latest offset").offset.0,
                    Err(error) if error.error_code() != OFFSET_NOT_AVAILABLE => continue,
                    Err(_) if self.has_bug(Bug::ListsOffsetsAtOnce) => {
                        node.partition(&name).offsets().high_watermark.0
                    }
                    Err(_) => {
                        self.count("offsets that were not available");
                        continue;
                    }
                };

                let seen = lock(&self.ledger).latest_offsets.insert((name.clone(), isolation_level), latest);
                Invariant::Lookups.require(seen <= Some(latest), || {
                    format!("the latest offset of {name} at level {isolation_level} has fallen from {seen:?} to {latest}")
                })?;
            }
        }
        Ok(())
    }

    /// Reads the table of the current leader of `STOCK`. Unless the read fails, it shows every acknowledged commit.
    pub(super) fn check_table(&self) -> Checked {
        let name = TopicPartition::new(STOCK, 0);
        let acknowledged = {
            let ledger = lock(&self.ledger);
            let committed = ledger.transactions.iter().filter(|one| one.fate == Fate::Committed);
            let batches = committed.flat_map(|one| &one.batches).filter(|(written, _)| *written == name);
            batches.map(|(_, base_offset)| *base_offset).max()
        };

        let assignment = self.assignment(&name);
        let Some(node) = self.node(assignment.leader) else { return Ok(()) };
        let leads = || node.broker.leader_partition(STOCK, 0, assignment.epoch).is_ok();
        if !leads() {
            return Ok(());
        }

        // The first record of each batch has this key, and the lowest offset in the table.
        let is_lookup = lock(&self.random).once_in(2);
        let read = node.store.get_topic(STOCK).map(|topic| match is_lookup {
            true => topic.table()?.record([0]),
            false => topic.table()?.iter()?.next().transpose(),
        });
        let record = match read {
            Some(Err(error))
                if [OFFSET_NOT_AVAILABLE, NOT_LEADER_OR_FOLLOWER].contains(&error.error_code()) =>
            {
                self.count("refused reads of tables");
                return Ok(());
            }
            Some(read) if leads() => node.expect("a table's read", read),
            _ => None,
        };
        let Some(record) = record else { return Ok(()) };

        self.count("reads of tables");
        let shown = record.map(|record| record.offset());
        Invariant::Tables.require(shown >= acknowledged, || {
            format!("the leader's table shows offset {shown:?}, although {acknowledged:?} is committed")
        })
    }

    /// Checks a group's offset against all that its client knows, and returns it.
    pub(super) fn check_committed_offset(&self, client: usize) -> Checked<GroupOffset> {
        let known = lock(&self.ledger).committed_offsets[client];
        let answer = self.fetch_offset(client);
        let offset = match answer {
            GroupOffset::Unavailable => return Ok(answer),
            GroupOffset::Absent => None,
            GroupOffset::At(offset) => Some(offset),
        };
        self.count("fetched offsets");

        let mut ledger = lock(&self.ledger);
        let fate = offset.map(|serial| ledger.transactions[serial as usize].fate);
        Invariant::Positions.require(offset >= known && fate != Some(Fate::Uncommitted), || {
            format!("client {client} has offset {offset:?}, which is {fate:?}, after {known:?}")
        })?;
        ledger.committed_offsets[client] = ledger.committed_offsets[client].max(offset);
        Ok(answer)
    }

    fn fetch_offset(&self, client: usize) -> GroupOffset {
        let name = coordinator_of(OFFSETS, client);
        let assignment = self.assignment(&name);
        let Some(node) = self.node(assignment.leader) else { return GroupOffset::Unavailable };
        // OffsetFetch has no epoch, so as in Kafka, a deposed coordinator would give an old answer.
        if node.broker.leader_partition(OFFSETS, name.partition, assignment.epoch).is_err() {
            return GroupOffset::Unavailable;
        }

        let wanted = [TopicPartition::new(ORDERS, 0)];
        let require_stable = true;
        let response =
            with_timeout(node.broker.fetch_offsets(&name_of(client), Some(&wanted), require_stable));
        let Some(Ok(mut offsets)) = response else { return GroupOffset::Unavailable };
        node.broker.hide_stale_offsets(&mut offsets);
        match &offsets[0].1 {
            FetchedOffset::Committed(commit) => GroupOffset::At(commit.offset),
            FetchedOffset::None => GroupOffset::Absent,
            _ => GroupOffset::Unavailable,
        }
    }

    /// Compares the batches below every high watermark with those that any replica has had there.
    pub(super) fn check_replicas(&self) -> Checked {
        for node in self.live_nodes() {
            for name in all_partitions() {
                let batches = node.expect("a read", replicated_batches(&node, &name)).unwrap_or_default();
                let mut ledger = lock(&self.ledger);
                let replicated = ledger.replicated.entry(name.clone()).or_default();
                for (offset, batch) in batches {
                    let known = *replicated.entry(offset).or_insert(batch);
                    Invariant::Replicas.require(known == batch, || {
                        format!(
                            "node {} has {batch:?} in {name}, and another has had {known:?}",
                            node.link.id
                        )
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Counts the markers that follow each other without a batch of their producer, among the batches that
    /// [`check_replicas`](Self::check_replicas) has seen.
    pub(super) fn check_marker_copies(&self) -> Checked {
        for (name, batches) in &lock(&self.ledger).replicated {
            let mut copies = BTreeMap::new();
            // Compaction may have removed the batches between two markers.
            for batch in batches.values().filter(|_| name.topic == ORDERS) {
                let count =
                    copies.entry((batch.producer_id, batch.producer_epoch, batch.leader_epoch)).or_insert(0);
                *count = if batch.is_marker { *count + 1 } else { 0 };
                Invariant::Protocol.require(*count <= MARKER_COPIES_MAX, || {
                    format!("{name} has {count} copies of {batch:?}")
                })?;
            }
        }
        Ok(())
    }

    /// No replica that could be elected may still hold records whose deletion was acknowledged.
    pub(super) fn check_deletions(&self) -> Checked {
        let name = TopicPartition::new(CLICKS, 0);
        let deleted_below = lock(&self.ledger).deleted_below;
        for node in self.assignment(&name).in_sync.into_iter().filter_map(|id| self.node(id)) {
            let start = node.partition(&name).offsets().log_start_offset;
            Invariant::Durability.require(start >= deleted_below, || {
                format!(
                    "{name} starts at {start} on node {}, but was deleted up to {deleted_below}",
                    node.link.id
                )
            })?;
        }
        Ok(())
    }

    /// Describes a replica that lags, or a transaction that has not ended.
    pub(super) fn unsettled(&self) -> Option<String> {
        for node in self.live_nodes() {
            let listing = match node.broker.list_transactions(&TransactionFilter::default()) {
                Ok(listing) => listing,
                Err(error) => return Some(error.to_string()),
            };
            let mut rows = listing.transactions.iter();
            if let Some(row) =
                rows.find(|row| row.state.is_pending_completion() || row.state.name() == "Ongoing")
            {
                return Some(format!("{row:?}"));
            }
        }

        for name in all_partitions() {
            let assignment = self.assignment(&name);
            let offsets_on = |id| self.node(id).expect("every node runs").partition(&name).offsets();
            let end = offsets_on(assignment.leader).log_end_offset;
            for &id in &assignment.replicas {
                let offsets = offsets_on(id);
                if offsets.last_stable_offset != end
                    || offsets.log_end_offset != end
                    || !assignment.in_sync.contains(&id)
                {
                    return Some(format!(
                        "{name} ends at {end} with {assignment:?}, and node {id} has {offsets:?}"
                    ));
                }
            }
        }
        None
    }

    /// Checks that each replica of a settled cluster has every committed transaction once, and no other.
    pub(super) fn check_transactions(&self) -> Checked {
        let replicas = self.read_replicas();

        // A transaction whose client has had no answer counts as committed if any replica shows it.
        let visible =
            BTreeSet::from_iter(replicas.iter().flat_map(|replica| replica.records.values().copied()));
        let mut committed = Vec::from_iter(lock(&self.ledger).transactions.iter().cloned().enumerate());
        committed.retain(|(serial, one)| {
            one.fate == Fate::Committed || one.fate == Fate::Unknown && visible.contains(serial)
        });

        for replica in &replicas {
            replica.check(&committed)?;
        }

        for client in 0..CLIENTS {
            let leader = self.assignment(&coordinator_of(OFFSETS, client)).leader as i32;
            for node in self.live_nodes() {
                let found = node.broker.find_group_coordinator(&name_of(client)).ok();
                Invariant::Protocol
                    .require(found == Some(leader), || format!("{found:?} is not the group's coordinator"))?;
            }

            let last = committed.iter().rfind(|(_, one)| one.client == client && one.has_offset);
            let expected = last.map_or(GroupOffset::Absent, |(serial, _)| GroupOffset::At(*serial as i64));
            let offset = self.check_committed_offset(client)?;
            Invariant::Positions.require(offset == expected, || {
                format!("client {client} has {offset:?} instead of {expected:?}")
            })?;
        }
        Ok(())
    }

    fn read_replicas(&self) -> Vec<ReplicaContent> {
        let mut replicas = Vec::new();
        for name in data_partitions() {
            for node in self.assignment(&name).replicas.into_iter().filter_map(|id| self.node(id)) {
                let records = node.expect("a read", read_committed(&node, &name)).unwrap_or_default();
                let retained_from =
                    if name.topic == CLICKS { node.partition(&name).offsets().log_start_offset.0 } else { 0 };
                replicas.push(ReplicaContent {
                    name: name.clone(),
                    node_id: node.link.id,
                    retained_from,
                    records,
                });
            }
        }
        replicas
    }

    /// Runs `verify` and a replay on a closed store.
    pub(super) fn check_directory(&self, id: usize) -> Checked {
        let directory = directory(id);
        if self.has_bug(Bug::RollsAfterGap) {
            self.move_gaps_between_segments(id);
        }

        // Gaps are checked strictly only once the cleaner has compacted any log, and so has written its checkpoint.
        let storage = &self.disks[id].storage;
        let checkpoint = Path::new(&directory).join("cleaner-offset-checkpoint");
        if storage.content(&checkpoint).is_none() {
            storage
                .create_file(&checkpoint)
                .and_then(|file| file.write_at(0, b"0\n0\n"))
                .expect("a disk without faults");
        }

        let failed = |error: redrive::Error| Invariant::Verify.violated(error.to_string());
        let verify = Verify::open(self.disks[id].mount(), [&directory]).map_err(failed)?;
        let report = verify.run(&AtomicBool::new(false), &mut |_| {}).map_err(failed)?;
        let alarm =
            report.all_findings().find(|finding| finding.severity == Severity::Error || finding.is_latent());
        Invariant::Verify.require(alarm.is_none(), || format!("{alarm:?}"))?;

        let replay = Replay::open(self.disks[id].mount(), [&directory]).map_err(failed)?;
        let loaded = replay.run().map_err(failed)?;
        Invariant::Verify.require(loaded.is_complete(), || format!("the replay of {directory} is incomplete"))
    }

    /// Names each later segment after its first batch, and removes its other files, which a broker can rebuild.
    fn move_gaps_between_segments(&self, id: usize) {
        let storage = &self.disks[id].storage;
        for (path, _) in self.disks[id].walk(Path::new(&directory(id))) {
            let is_segment = path.extension().is_some_and(|extension| extension == "log");
            let bytes = storage.content(&path).filter(|_| is_segment).unwrap_or_default();
            let Ok((first, _)) = BatchFrame::parse(&bytes) else { continue };
            let named = |offset: i64| path.with_file_name(format!("{offset:020}.log"));
            if path != named(0) && path != named(first.base_offset().0) {
                storage.rename(&path, &named(first.base_offset().0)).expect("a disk without faults");
                for extension in ["index", "timeindex", "snapshot"] {
                    let _ = storage.remove_file(&path.with_extension(extension));
                }
            }
        }
    }
}

impl ReplicaContent {
    /// Compares the records with the committed transactions, each of which comes with its serial number.
    fn check(&self, committed: &[(usize, Transaction)]) -> Checked {
        let Self { name, node_id, retained_from, records } = self;
        let mut expected = Committed::new();
        for (serial, transaction) in committed {
            for (_, base) in transaction.batches.iter().filter(|(written, _)| written == name) {
                expected.extend((*base..base + RECORDS_PER_BATCH).map(|offset| (offset, *serial)));
            }
        }

        let extra = records.iter().find(|(offset, serial)| expected.get(offset) != Some(serial));
        Invariant::Atomicity.require(extra.is_none(), || {
            format!("{name} on node {node_id} shows the aborted or repeated (offset, transaction) {extra:?}")
        })?;

        // All batches have the same keys, so compaction need keep only the last committed one.
        let kept = if name.topic == STOCK { RECORDS_PER_BATCH as usize } else { usize::MAX };
        let lost = expected
            .range(*retained_from..)
            .rev()
            .take(kept)
            .find(|(offset, _)| !records.contains_key(offset));
        Invariant::Durability.require(lost.is_none(), || {
            format!("{name} on node {node_id} lacks (offset, transaction) {lost:?}")
        })
    }
}

/// The batch at each offset below the high watermark.
fn replicated_batches(node: &Node, name: &TopicPartition) -> Result<Vec<(i64, BatchIdentity)>, StoreError> {
    let is_compacted = ![ORDERS, CLICKS].contains(&name.topic.as_str());
    let view = node.partition(name).log().view();
    let mut next = view.offsets().log_start_offset;
    let mut batches = Vec::new();
    loop {
        let at_least_one = true;
        let read = view.read(next, 1 << 20, ReadUpTo::HighWatermark, at_least_one)?;
        if read.bytes.is_empty() {
            return Ok(batches);
        }
        let mut rest = &read.bytes[..];
        while let Ok((frame, after)) = BatchFrame::parse(rest) {
            let batch = BatchIdentity {
                base_offset: frame.base_offset(),
                leader_epoch: frame.partition_leader_epoch(),
                producer_id: frame.producer_id(),
                producer_epoch: frame.producer_epoch(),
                is_marker: frame.is_control(),
                crc: (!is_compacted).then(|| frame.computed_crc()),
            };
            next = frame.last_offset().next();
            batches.extend((batch.base_offset.0..next.0).map(|offset| (offset, batch)));
            rest = after;
        }
    }
}

fn read_committed(node: &Node, name: &TopicPartition) -> Result<Committed, StoreError> {
    let mut committed = Committed::new();
    for record in node.store.get_topic(&name.topic).expect("a topic").read_committed(name.partition, ..)? {
        let record = record?;
        let value = String::from_utf8_lossy(record.value().expect("a value"));
        committed.insert(record.offset(), value.parse().expect("a serial number"));
    }
    Ok(committed)
}
