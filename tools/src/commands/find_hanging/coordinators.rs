//! What the transaction log knows of some producer ids.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive::replay::{Cancel, PartitionMap, Replay, TransactionEntry, memory_limit};
use redrive::transaction_log::{TransactionMetadata, TransactionState, partition_for};
use redrive::types::{Offset, ProducerId, TopicPartition};

use super::survey::TRANSACTION_STATE;
use crate::failure::Failure;
use crate::progress::Bar;

/// States in which a coordinator will still write markers.
const OPEN: [TransactionState; 4] = [
    TransactionState::Ongoing,
    TransactionState::PrepareCommit,
    TransactionState::PrepareAbort,
    TransactionState::PrepareEpochFence,
];
/// Ids from which the number of partitions is taken. With fewer it might be a multiple of the right one.
const IDS_MIN: u64 = 8;
/// Most partitions that the transaction log is believed to have because of its ids.
const PARTITIONS_MAX: u64 = 10_000;
/// Most missing partitions that are named.
const MISSING_MAX: usize = 1000;
/// Most misplaced ids of a partition that are named.
const MISPLACED_MAX: usize = 20;
/// As many partitions as there are hashes: an id's number is then its hash.
const HASHES: NonZero<u32> = NonZero::new(1 << 31).expect("not 0");

/// Partitions with open transactions, by producer.
pub(crate) type Wanted = BTreeMap<ProducerId, BTreeSet<TopicPartition>>;

/// How much of the transaction log is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// What tells who ends the open transactions of the producers.
    OpenTransactions,
    /// Every id: those with an open transaction are kept too, and those that lie elsewhere than their hashes say where the
    /// topic has so many partitions.
    EveryId(NonZero<u32>),
}

/// A transactional id that has one of the producer ids, or had it before the last rotation.
#[derive(Clone, Debug)]
pub(crate) struct Known {
    /// As stored.
    pub(crate) id: Vec<u8>,
    /// Partition of the transaction log.
    pub(crate) partition: i32,
    /// Of its newest record.
    pub(crate) offset: Offset,
    pub(crate) metadata: TransactionMetadata,
}

/// A transactional id in a partition to which its hash does not lead.
#[derive(Clone, Debug)]
pub(crate) struct Misplaced {
    /// As stored.
    pub(crate) id: Vec<u8>,
    /// Of its newest record.
    pub(crate) offset: Offset,
    /// The partition in which a coordinator looks for it.
    pub(crate) expected: i32,
}

/// The coordinators of all directories, as far as some producers are concerned.
#[derive(Debug, Default)]
pub(crate) struct Coordinators {
    /// Of each partition the copy that reaches furthest.
    partitions: BTreeMap<i32, Partition>,
    /// By the producer id that they have, and by the one before.
    by_producer: BTreeMap<ProducerId, Vec<Arc<Known>>>,
    /// Copies that cannot be used.
    refused: Vec<(TopicPartition, Error)>,
    /// Number of partitions that the transaction log is said to have at least.
    told: i64,
}

/// One partition of the transaction log.
#[derive(Debug)]
pub(crate) struct Partition {
    end: Offset,
    /// Whether it has every record that was ever written to it.
    is_whole: bool,
    known: Vec<Arc<Known>>,
    pub(crate) ids: u64,
    /// Ids that lie elsewhere than they should.
    pub(crate) misplaced: u64,
    /// The first of them, by rising offset.
    pub(crate) first_misplaced: Vec<Misplaced>,
    /// Divides the distance of each id's hash from the partition's number, as the number of partitions does.
    divisor: u64,
}

impl Known {
    /// Whether the coordinator is going to end the producer's transaction in a partition.
    fn explains(&self, producer_id: ProducerId, partition: &TopicPartition) -> bool {
        let TransactionMetadata { state, partitions, .. } = &self.metadata;
        let holds = partitions.iter().flatten().any(|held| {
            held.topic == partition.topic.as_bytes() && held.partition_ids.contains(&partition.partition)
        });
        self.metadata.producer_id == producer_id && OPEN.contains(state) && holds
    }

    fn is_wanted(&self, wanted: &Wanted) -> bool {
        let TransactionMetadata { producer_id, previous_producer_id, .. } = &self.metadata;
        wanted.contains_key(producer_id) || wanted.contains_key(previous_producer_id)
    }
}

impl Coordinators {
    /// Loads the transaction log of each directory that has any of it, one after the other, and keeps what concerns the
    /// producers.
    ///
    /// Cost: a load; where that leaves a transaction unexplained, or every id is asked for, every value is read.
    pub(super) fn load(
        dirs: &[(&PathBuf, &LogDir)],
        wanted: &Wanted,
        scope: Scope,
        threads: NonZero<usize>,
        shows_progress: bool,
    ) -> Result<Self, Failure> {
        let told = if let Scope::EveryId(partitions) = scope { partitions.get().into() } else { 0 };
        let mut coordinators = Self { told, ..Self::default() };
        for (path, dir) in dirs {
            let mut partitions = dir.partitions().iter();
            if !partitions.any(|partition| partition.topic_partition.topic == TRANSACTION_STATE) {
                continue;
            }
            let replay = Replay::open(Arc::new(FileSystem), [path])?
                .threads(threads)
                .memory_budget(memory_limit())
                .counts_live_bytes(false);
            let loaded = replay.run_with(&mut Bar::new(TRANSACTION_STATE, shows_progress), &Cancel::new())?;
            let open =
                |map: &PartitionMap, number| Partition::read(map.in_states(&OPEN), number, wanted, scope);
            let all = |map: &PartitionMap, number| Partition::read(map.iter(), number, wanted, scope);
            let mut found = Vec::new();
            // Nobody else has them.
            for outcome in loaded.partitions.into_iter().filter_map(Arc::into_inner) {
                let name = outcome.topic_partition;
                match outcome.result.and_then(|(map, stats)| Ok((open(&map, name.partition)?, map, stats))) {
                    Ok((partition, map, stats)) => found.push((name, partition, map, stats)),
                    Err(error) => coordinators.refused.push((name, error)),
                }
            }
            let known = by_producer(found.iter().flat_map(|(_, partition, ..)| &partition.known));
            let is_all_explained = wanted.iter().all(|(producer_id, partitions)| {
                partitions.iter().all(|partition| explaining(&known, *producer_id, partition).is_some())
            });
            let is_enough = is_all_explained && scope == Scope::OpenTransactions;
            for (name, partition, map, stats) in found {
                let partition = if is_enough { Ok(partition) } else { all(&map, name.partition) };
                let end = stats.log_end_offset;
                let is_whole = stats.log_start_offset == Offset(0) && stats.gaps == 0 && stats.tail.is_none();
                match partition {
                    Ok(partition) => {
                        coordinators.keep(name.partition, Partition { end, is_whole, ..partition });
                    }
                    Err(error) => coordinators.refused.push((name, error)),
                }
            }
        }
        let known = coordinators.partitions.values().flat_map(|partition| &partition.known);
        coordinators.by_producer = by_producer(known);
        Ok(coordinators)
    }

    fn keep(&mut self, number: i32, partition: Partition) {
        if self.partitions.get(&number).is_none_or(|known| partition.end > known.end) {
            self.partitions.insert(number, partition);
        }
    }

    /// The transactional id whose coordinator is going to end the producer's transaction in a partition.
    pub(super) fn explaining(&self, producer_id: ProducerId, partition: &TopicPartition) -> Option<&Known> {
        explaining(&self.by_producer, producer_id, partition)
    }

    /// The transactional id that has a producer id, or else the one that had it before.
    pub(crate) fn of_producer(&self, producer_id: ProducerId) -> Option<&Known> {
        let known = self.by_producer.get(&producer_id)?;
        let has = known.iter().find(|known| known.metadata.producer_id == producer_id);
        has.or(known.first()).map(|known| &**known)
    }

    /// Partitions of which no copy can be used, with the reasons.
    pub(super) fn refused(&self) -> impl Iterator<Item = (&TopicPartition, &Error)> {
        let lost = self.refused.iter().filter(|(name, _)| !self.partitions.contains_key(&name.partition));
        lost.map(|(name, error)| (name, error))
    }

    /// Whether nothing of the transaction log could be loaded.
    pub(super) fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// The partitions that are known, by number.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = (i32, &Partition)> {
        self.partitions.iter().map(|(number, partition)| (*number, partition))
    }

    /// The ids that are known, by partition.
    pub(crate) fn known(&self) -> impl Iterator<Item = &Known> {
        self.partitions.values().flat_map(|partition| &partition.known).map(|known| &**known)
    }

    /// Whether every record that coordinators ever wrote is there, as far as partitions are.
    pub(crate) fn is_whole(&self) -> bool {
        self.partitions.values().all(|partition| partition.is_whole)
    }

    /// What the number of partitions divides if every id lies where it belongs; 0 if any number does.
    fn divisor(&self) -> u64 {
        self.partitions.values().fold(0, |divisor, partition| gcd(divisor, partition.divisor))
    }

    /// The number of partitions by the ids, if they are enough to tell.
    pub(crate) fn partitions_by_ids(&self) -> Option<u32> {
        let ids: u64 = self.partitions.values().map(|partition| partition.ids).sum();
        let divisor = self.divisor();
        u32::try_from(divisor).ok().filter(|_| ids >= IDS_MIN && divisor <= PARTITIONS_MAX)
    }

    /// Whether every id lies where it belongs if there are more partitions than so many.
    pub(crate) fn fit_more_partitions_than(&self, number: u32) -> bool {
        (u64::from(number) + 1..=PARTITIONS_MAX).contains(&self.divisor())
    }

    /// Partitions of the transaction log that are not known: ids in them may have any producer id.
    ///
    /// Nothing in a directory says how many there are. But an id lies in the partition that is its hash modulo their number.
    pub(crate) fn missing(&self) -> Vec<i32> {
        let found = self.partitions.last_key_value().map_or(0, |(last, _)| i64::from(*last) + 1);
        let by_ids = self.partitions_by_ids().map_or(0, i64::from);
        let refused = self.refused.iter().map(|(name, _)| i64::from(name.partition) + 1).max().unwrap_or(0);
        let numbers = 0..i32::try_from(found.max(by_ids).max(refused).max(self.told)).unwrap_or(i32::MAX);
        numbers.filter(|number| !self.partitions.contains_key(number)).take(MISSING_MAX).collect()
    }
}

impl Partition {
    fn read(
        entries: impl Iterator<Item = Result<TransactionEntry, Error>>,
        number: i32,
        wanted: &Wanted,
        scope: Scope,
    ) -> Result<Self, Error> {
        let mut partition = Self {
            end: Offset(0),
            is_whole: false,
            known: Vec::new(),
            ids: 0,
            misplaced: 0,
            first_misplaced: Vec::new(),
            divisor: 0,
        };
        for entry in entries {
            let entry = entry?;
            let hash = partition_for(entry.stored_id(), HASHES);
            partition.ids += 1;
            partition.divisor = gcd(partition.divisor, u64::from(hash.abs_diff(number)));
            let offset = entry.offset();
            let mut is_asked_for = false;
            if let Scope::EveryId(partitions) = scope {
                is_asked_for = OPEN.contains(&entry.state());
                let expected = partition_for(entry.stored_id(), partitions);
                if expected != number {
                    partition.misplaced += 1;
                    if partition.first_misplaced.len() < MISPLACED_MAX {
                        let id = entry.stored_id().to_vec();
                        partition.first_misplaced.push(Misplaced { id, offset, expected });
                    }
                }
            }
            // Every value was looked at before its id entered the map.
            let Ok(metadata) = entry.metadata() else { continue };
            let known = Known { id: entry.stored_id().to_vec(), partition: number, offset, metadata };
            if is_asked_for || known.is_wanted(wanted) {
                partition.known.push(Arc::new(known));
            }
        }
        Ok(partition)
    }
}

fn by_producer<'a>(all: impl Iterator<Item = &'a Arc<Known>>) -> BTreeMap<ProducerId, Vec<Arc<Known>>> {
    let mut by_producer: BTreeMap<ProducerId, Vec<Arc<Known>>> = BTreeMap::new();
    for known in all {
        let TransactionMetadata { producer_id, previous_producer_id, .. } = known.metadata;
        by_producer.entry(producer_id).or_default().push(Arc::clone(known));
        if previous_producer_id != producer_id && previous_producer_id.is_some() {
            by_producer.entry(previous_producer_id).or_default().push(Arc::clone(known));
        }
    }
    by_producer
}

fn explaining<'a>(
    known: &'a BTreeMap<ProducerId, Vec<Arc<Known>>>,
    producer_id: ProducerId,
    partition: &TopicPartition,
) -> Option<&'a Known> {
    let mut known = known.get(&producer_id)?.iter();
    known.find(|known| known.explains(producer_id, partition)).map(|known| &**known)
}

fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a
}
