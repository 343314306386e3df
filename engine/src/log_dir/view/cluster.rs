//! Log directories of several brokers, treated as one cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::log_dir::{LogDir, PartitionDir};
use super::notice::{Notice, NoticeKind};
use super::segments;
use crate::format::error::Error;
use crate::format::types::{Offset, TopicPartition};
use crate::log::LeaderEpochEntry;
use crate::log::segment::SegmentEnd;
use crate::log_dir::files::PartitionMetadata;
use crate::log_dir::files::layout::PARTITION_METADATA;
use crate::sys::cold::ColdSort;

/// The partitions in a set of log directories, each with its replicas.
#[derive(Clone, Debug)]
pub struct Cluster<'a> {
    dirs: &'a [LogDir],
    replicas: BTreeMap<&'a TopicPartition, Vec<(&'a LogDir, &'a PartitionDir)>>,
}

/// The replica to read for a partition.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Replica<'a> {
    /// The log directory that contains the replica.
    pub dir: &'a LogDir,
    /// The replica's partition directory.
    pub partition: &'a PartitionDir,
    /// One notice for each other replica that lags, diverges or is damaged.
    pub notices: Vec<Notice>,
}

impl<'a> Cluster<'a> {
    /// Groups the partitions of `dirs`, without I/O. A partition directory that is given twice counts once.
    ///
    /// # Errors
    /// [`Error::ClusterMismatch`] if two directories have different `cluster.id` values.
    pub fn new(dirs: &'a [LogDir]) -> Result<Self, Error> {
        let mut ids =
            dirs.iter().filter_map(|dir| Some((dir.root(), dir.meta_properties()?.cluster_id.as_ref()?)));
        if let Some((first, first_id)) = ids.next()
            && let Some((second, second_id)) = ids.find(|(_, id)| *id != first_id)
        {
            let directories = [(first.into(), first_id.clone()), (second.into(), second_id.clone())];
            return Err(Error::ClusterMismatch { directories: Box::new(directories) });
        }

        let mut replicas: BTreeMap<_, Vec<(&LogDir, &PartitionDir)>> = BTreeMap::new();
        for dir in dirs {
            for partition in dir.partitions() {
                let known = replicas.entry(&partition.topic_partition).or_default();
                if known.iter().all(|(_, known)| known.path != partition.path) {
                    known.push((dir, partition));
                }
            }
        }
        Ok(Self { dirs, replicas })
    }

    /// Every partition once, sorted by topic and number.
    pub fn partitions(&self) -> impl Iterator<Item = &'a TopicPartition> {
        self.replicas.keys().copied()
    }

    /// The replicas of a partition, in input order. Empty if no input has the partition.
    pub fn replicas(&self, partition: &TopicPartition) -> &[(&'a LogDir, &'a PartitionDir)] {
        self.replicas.get(partition).map_or(&[], Vec::as_slice)
    }

    /// Chooses the replica that the others would truncate to: the highest leader epoch, then the longest log, then the
    /// lowest `node.id`. If that replica has lost records, an intact replica that reaches as far is chosen instead.
    ///
    /// Cost: none for a single replica, otherwise [`LogDir::missing_records`] for each. Replicas are compared by leader
    /// epochs, end offset and last batch, not record by record.
    ///
    /// # Errors
    /// [`Error::NoPartitions`]; [`Error::DuplicatePartition`] unless `meta.properties` shows that the replicas belong
    /// to different brokers; [`Error::InconsistentTopicId`]; as [`LogDir::listing`] if a replica is unreadable, since
    /// it may be the newest.
    pub fn authoritative(&self, partition: &TopicPartition) -> Result<Replica<'a>, Error> {
        let replicas = self.replicas(partition);
        if let [(dir, partition)] = *replicas {
            return Ok(Replica { dir, partition, notices: Vec::new() });
        }
        check_identities(replicas)?;

        let states = replicas.iter().map(|&(dir, partition)| {
            // A running broker may rename a segment between the listing and the read, so try up to three times.
            let read = || crate::log::retry_if_changed(|| ReplicaState::read(dir, partition));
            read().or_else(|_| read()).or_else(|_| read())
        });
        let mut states = states.collect::<Result<Vec<_>, _>>()?;
        // Newest first: by highest epoch, then longest log, then an intact end before a torn one, then lowest node id.
        states.cold_sort_by_key(|state| {
            (Reverse((state.epoch(), state.known_end)), state.end.is_torn(), node_id(state.dir))
        });

        let newest = states.first().ok_or_else(|| Error::NoPartitions {
            topic: partition.topic.clone(),
            partitions: vec![partition.partition],
            paths: self.dirs.iter().map(|dir| dir.root().to_path_buf()).collect(),
        })?;
        // A damaged replica is replaced by one that is undamaged, reaches as far, and has not diverged from it.
        let can_replace_newest = |state: &&ReplicaState<'a>| {
            state.damage.is_none()
                && state.end.offset >= newest.known_end
                && state.divergence(newest).is_none()
        };
        let chosen = match newest.damage {
            Some(_) => states.iter().find(can_replace_newest).unwrap_or(newest),
            None => newest,
        };

        let others = states.iter().filter(|state| state.partition != chosen.partition);
        let notices = others.filter_map(|state| state.notice(chosen)).collect();
        Ok(Replica { dir: chosen.dir, partition: chosen.partition, notices })
    }
}

fn node_id(dir: &LogDir) -> Option<i32> {
    dir.meta_properties()?.node_id
}

/// Checks that the replicas belong to different brokers and to the same topic.
fn check_identities(replicas: &[(&LogDir, &PartitionDir)]) -> Result<(), Error> {
    let mut topic_id = None;
    for (number, (dir, partition)) in replicas.iter().enumerate() {
        // Two directories may belong to the same broker unless both have a node id, and the ids differ.
        let may_be_same = |other| node_id(dir).zip(node_id(other)).is_none_or(|(a, b)| a == b);
        if let Some((_, first)) = replicas[..number].iter().find(|(other, _)| may_be_same(other)) {
            return Err(Error::DuplicatePartition {
                partition: partition.topic_partition.clone(),
                first: first.path.clone(),
                second: partition.path.clone(),
            });
        }

        let metadata = dir.read_optional(&partition.path.join(PARTITION_METADATA), PartitionMetadata::parse);
        let Some(found) = metadata.map(|metadata| metadata.topic_id) else { continue };
        let expected = *topic_id.get_or_insert(found);
        if found != expected {
            let expected = expected.to_string();
            let found = found.to_string();
            return Err(Error::InconsistentTopicId { path: partition.path.clone(), expected, found });
        }
    }
    Ok(())
}

/// What is read of a replica to compare it with the others.
struct ReplicaState<'a> {
    dir: &'a LogDir,
    partition: &'a PartitionDir,
    epochs: Vec<LeaderEpochEntry>,
    /// The end of the active segment, which is never compacted.
    end: SegmentEnd,
    /// The end offset that the replica is known to have reached. It is above `end` if records were lost there.
    known_end: Offset,
    /// The leader epoch of the last batch.
    batch_epoch: Option<i32>,
    /// A description of the records that the replica has lost, if any.
    damage: Option<String>,
}

impl<'a> ReplicaState<'a> {
    fn read(dir: &'a LogDir, partition: &'a PartitionDir) -> Result<Self, Error> {
        let crate::log_dir::PinnedLog { snapshot: log, storage, .. } = dir.pin(partition)?;
        let mut ends = log.segments.iter().rev().map(|segment| segments::end_of(&*storage, segment));
        let end = match ends.next() {
            Some(end) => end?,
            None => SegmentEnd::default(),
        };
        // If the active segment is empty, the last batch is in an earlier one.
        let mut last = end.last_batch;
        while last.is_none()
            && let Some(earlier) = ends.next()
        {
            last = earlier?.last_batch;
        }

        let flushed = log.recovery.recovery_point.as_broker();
        let (known_end, damage) = match dir.missing_records(partition)? {
            Some(missing) => (
                missing.offsets.end,
                Some(format!("records are missing from offset {}", missing.offsets.start)),
            ),
            None if end.is_torn() && flushed > end.offset => {
                (flushed, Some(format!("corrupt at offset {}", end.offset)))
            }
            None => (end.offset, None),
        };
        let known_end = known_end.max(end.offset);
        let batch_epoch = last.map(|last| last.leader_epoch);
        Ok(Self { dir, partition, epochs: dir.leader_epochs(partition), end, known_end, batch_epoch, damage })
    }

    /// The replica's latest leader epoch, from its last batch or its epoch file. The file can be ahead, because a new
    /// leader checkpoints its epoch before it appends anything.
    fn epoch(&self) -> Option<i32> {
        self.batch_epoch.max(self.epochs.last().map(|last| last.epoch))
    }

    /// The offset to which this replica would truncate as a follower of `leader` (KIP-101, KIP-279).
    fn divergence(&self, leader: &Self) -> Option<Offset> {
        let epoch = self.batch_epoch?;
        // An epoch ends where the next one starts, or else at the end of the log.
        let end_of = |state: &Self, epoch: i32| {
            state
                .epochs
                .iter()
                .find(|entry| entry.epoch > epoch)
                .map_or(state.known_end, |next| next.start_offset)
        };

        // The logs agree up to the end of the leader's latest epoch that is not above this replica's.
        let common_epoch =
            leader.epochs.iter().rfind(|entry| entry.epoch <= epoch).map_or(epoch, |entry| entry.epoch);
        let agreed_end = end_of(leader, common_epoch).min(end_of(self, common_epoch));
        // A running leader may have appended since it was read, so a follower that is merely longer has not diverged.
        let may_have_grown = leader.dir.is_held() && agreed_end == leader.known_end;
        if agreed_end < self.end.offset && !may_have_grown {
            return Some(agreed_end);
        }

        // The epochs agree. Two logs with the same end have still diverged if their last batches differ.
        let (own, theirs) = self.end.last_batch.zip(leader.end.last_batch)?;
        (self.end.offset == leader.end.offset && own != theirs).then_some(own.base_offset)
    }

    fn notice(&self, leader: &Self) -> Option<Notice> {
        let end = self.end.offset;
        let chosen = leader.partition.path.clone();
        let kind = match (&self.damage, self.divergence(leader)) {
            (Some(damage), _) => NoticeKind::ReplicaDamaged(damage.clone()),
            (None, Some(offset)) => NoticeKind::ReplicaDiverges { offset, chosen },
            (None, None) if end < leader.known_end && !leader.dir.is_held() => {
                NoticeKind::ReplicaLags { end, chosen, chosen_end: leader.known_end }
            }
            (None, None) => return None,
        };
        Some(Notice { path: self.partition.path.clone(), kind })
    }
}
