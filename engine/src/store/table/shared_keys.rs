//! Decides which record counts when a key is in several partitions of a table. That happens after an
//! [addition](crate::store::partition) of partitions, or because a writer chose so.
//!
//! Each of those partitions has a latest record for the key, and the newest of them decides; see [`NewestOfKey`].
//!
//! A lookup simply asks each partition that may have the key. Counting and iterating need all keys that have hidden
//! records. [`SharedKeys`] first finds those by reading the partitions in order, and then keeps up by checking only the
//! keys of new records.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use hashbrown::HashTable;

use super::hidden_keys::{Hidden, HiddenKeys};
use super::partition::Version;
use crate::format::types::Offset;
use crate::replay::TableRecord;
use crate::replay::table::Placement;
use crate::store::error::Result;
use crate::store::partition::additions::Additions;
use crate::store::partition::partitioner::partition_for;
use crate::sys::io::Region;
use crate::sys::threshold::Threshold;

/// The memory for a shared key besides its bytes: its slot in a map that may be half full, and its allocation.
const ENTRY_BYTES: u64 = 64;
/// The number of shared keys that are decided in one round, which reads all partitions. It bounds the copies of the
/// keys, which are outside the budget. A large table takes more keys per round, so that it needs at most [`ROUNDS_MAX`]
/// rounds.
const ROUND_KEYS: Threshold<usize> = Threshold::new(1 << 18, &[1]);
const ROUNDS_MAX: usize = 8;
/// Looking up and ranking one key takes about as long as reading this many entries in order.
const ENTRIES_PER_CHECK: Threshold<usize> = Threshold::new(16, &[0]);

/// Orders the records of one key in different partitions. The greatest is the newest. The fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RecordRank {
    /// How many times the topic had gained partitions before the record was appended.
    additions_before: usize,
    timestamp: i64,
    /// Whether the record is in the partition that the default partitioner gave its key at that time.
    is_in_default_partition: bool,
}

/// What orders the records of different partitions, besides their timestamps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ranking {
    pub(super) partition_count: i32,
    pub(super) additions: Additions,
}

impl Ranking {
    /// Ranks a record. Offsets tell only whether partitions were added between two records. If none were, the timestamp
    /// decides. In a tie, the key's default partition of that time was most likely written last. If that ties too, the
    /// callers choose the higher partition.
    fn rank(&self, key: &[u8], partition: i32, record: &TableRecord) -> RecordRank {
        let additions_before = self.additions.count_before(partition, record.offset());
        let count_then =
            self.additions.partition_count_after(additions_before).unwrap_or(self.partition_count);
        RecordRank {
            additions_before,
            timestamp: record.consumed().timestamp,
            is_in_default_partition: partition == partition_for(key, count_then),
        }
    }

    /// The value of a key, and the partition that it comes from. `found` has the version of each partition with a
    /// record of the key, in ascending order, together with that record's value.
    pub(super) fn live_value(
        &self,
        key: &[u8],
        mut found: Vec<(Arc<Version>, Option<Region>)>,
    ) -> Result<Option<(i32, Region)>> {
        // Ranking a record costs a search for its batch, so that is done only if there are two to compare.
        if found.len() < 2 {
            return Ok(match found.pop() {
                Some((version, Some(value))) => Some((version.number, value)),
                Some((_, None)) | None => None,
            });
        }
        let live = self.live_record(key, found.iter().map(|(version, _)| version))?;
        Ok(live.map(|(partition, record)| (partition, record.value())))
    }

    /// The record that decides a key, and its partition. Returns `None` if that is a tombstone. `versions` must be in
    /// ascending order.
    pub(super) fn live_record<'a>(
        &self,
        key: &[u8],
        versions: impl Iterator<Item = &'a Arc<Version>>,
    ) -> Result<Option<(i32, TableRecord)>> {
        let mut newest = NewestOfKey::new(key, self);
        for version in versions {
            if let Some(record) = version.snapshot.latest_alone(key)? {
                newest.offer(version.number, record);
            }
        }
        Ok(newest.live())
    }
}

/// Picks the record that decides a key. It is offered the key's latest record in each partition, in ascending order of
/// the partitions.
pub(crate) struct NewestOfKey<'a> {
    key: &'a [u8],
    ranking: &'a Ranking,
    best: Option<(i32, TableRecord)>,
}

impl<'a> NewestOfKey<'a> {
    pub(crate) fn new(key: &'a [u8], ranking: &'a Ranking) -> Self {
        Self { key, ranking, best: None }
    }

    pub(crate) fn offer(&mut self, partition: i32, record: TableRecord) {
        let rank = |partition: i32, record: &TableRecord| self.ranking.rank(self.key, partition, record);
        let is_newest = match &self.best {
            Some((best_partition, best)) => rank(partition, &record) >= rank(*best_partition, best),
            None => true,
        };
        if is_newest {
            self.best = Some((partition, record));
        }
    }

    /// The partition and its record, unless the key is absent or deleted.
    pub(crate) fn live(self) -> Option<(i32, TableRecord)> {
        self.best.filter(|(_, record)| !record.is_tombstone())
    }
}

/// A key's latest record in one partition. The greatest decides the key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RankedRecord {
    rank: RecordRank,
    partition: i32,
    is_live: bool,
}

/// Like [`NewestOfKey`], but keeps no record, and also counts the partitions in which the key is live.
#[derive(Default)]
struct KeyTally {
    /// The newest record in the partitions before that of `latest`.
    best: Option<RankedRecord>,
    /// The record that was added last. A later record of the same partition supersedes it.
    latest: Option<RankedRecord>,
    /// The number of partitions in which the key's latest record has a value.
    live_count: u32,
}

impl KeyTally {
    /// Takes a key's records in the order of their partitions and offsets.
    fn add(&mut self, key: &[u8], partition: i32, record: &TableRecord, ranking: &Ranking) {
        let rank = ranking.rank(key, partition, record);
        let is_live = !record.is_tombstone();
        if is_live {
            self.live_count += 1;
        }
        let previous = self.latest.replace(RankedRecord { rank, partition, is_live });
        match previous {
            Some(superseded) if superseded.partition == partition => {
                if superseded.is_live {
                    self.live_count -= 1;
                }
            }
            // The previous record was the last of its partition, so it now competes with the other partitions.
            _ => self.best = self.best.max(previous),
        }
    }

    fn hidden(&self) -> Option<Hidden> {
        let newest = self.best.max(self.latest)?;
        // All live records are hidden, except for the newest record if that is live.
        let count = if newest.is_live { self.live_count - 1 } else { self.live_count };
        (count > 0).then_some(Hidden { except: newest.is_live.then_some(newest.partition), count })
    }
}

/// How far the search for shared keys has read a partition. It keeps no snapshot, because that would pin segments.
#[derive(Clone, Debug)]
struct CoveredVersion {
    /// How often the partition had been loaded. Versions of different loads cannot be compared by their offsets.
    loads: u64,
    /// How often its index had been rebuilt since that load. A rebuild drops the keys that the log no longer has.
    rebuilds: u64,
    log_start_offset: Offset,
    offset: Offset,
}

impl CoveredVersion {
    fn of(Version { loads, rebuilds, snapshot, .. }: &Version) -> Self {
        Self {
            loads: *loads,
            rebuilds: *rebuilds,
            log_start_offset: snapshot.log_start_offset(),
            offset: snapshot.offset(),
        }
    }

    fn may_have_lost_keys(&self, later: &Version) -> bool {
        self.rebuilds != later.rebuilds || self.log_start_offset != later.snapshot.log_start_offset()
    }
}

/// The keys of a table that have hidden records, up to some version of each partition.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedKeys {
    /// An entry for each partition. The ranking of records changes only when the number of partitions does.
    covered: Vec<CoveredVersion>,
    /// The keys, shared with iterators.
    pub(crate) hidden: Arc<HiddenKeys>,
    /// The number of hidden records.
    pub(super) hidden_count: usize,
    pub(super) memory_bytes: u64,
}

impl SharedKeys {
    /// Brings the keys up to `versions`, which must be no older than those of the last call. `reserve` is called
    /// whenever their memory changes, and may refuse it.
    pub(super) fn update(
        mut self,
        versions: &[Arc<Version>],
        ranking: &Ranking,
        mut reserve: impl FnMut(&Self) -> Result<()>,
    ) -> Result<Self> {
        let covered = std::mem::take(&mut self.covered);
        let has_same_loads = covered.len() == versions.len()
            && covered.iter().zip(versions).all(|(covered, version)| covered.loads == version.loads);
        let may_have_lost_keys =
            covered.iter().zip(versions).any(|(covered, version)| covered.may_have_lost_keys(version));
        let entries = || versions.iter().map(|version| version.snapshot.entries()).sum();
        // If keys may have been lost, each listed key must be looked up again. With many, reading everything is faster.
        let is_full_search_faster =
            may_have_lost_keys && self.hidden_count * ENTRIES_PER_CHECK.get() > entries();

        let only_own_keys = Some(Placement { partition_count: ranking.partition_count, is_default: true });
        if versions.iter().all(|version| version.placement == only_own_keys) {
            // Every key is in its default partition, so none is shared.
            self = Self::default();
            reserve(&self)?;
        } else if has_same_loads && !is_full_search_faster {
            // Update the result incrementally. When retention or compaction removes a record, a hidden record can
            // become visible, but none can become hidden. So a loss concerns only the keys that are already listed.
            if may_have_lost_keys {
                for key in Arc::clone(&self.hidden).keys() {
                    self.update_key(key, versions, ranking)?;
                }
                reserve(&self)?;
            }
            self.update_changed_keys(&covered, versions, ranking, reserve)?;
        } else {
            self = Self::default();
            reserve(&self)?;
            self.find_all(versions, ranking, reserve)?;
        }

        self.covered = Vec::from_iter(versions.iter().map(|version| CoveredVersion::of(version)));
        Ok(self)
    }

    /// Updates the entry of each key that has a record after the `covered` part of its partition.
    fn update_changed_keys(
        &mut self,
        covered: &[CoveredVersion],
        versions: &[Arc<Version>],
        ranking: &Ranking,
        mut reserve: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        for (CoveredVersion { offset, .. }, version) in covered.iter().zip(versions) {
            // To keep transactions whole, a snapshot can have records at or above its own offset.
            let has_new_records =
                *offset != version.snapshot.offset() || version.snapshot.has_records_from_its_offset();
            if !has_new_records {
                continue;
            }
            for record in version.snapshot.changes(*offset)? {
                self.update_key(&record?.key(), versions, ranking)?;
                reserve(self)?;
            }
        }
        Ok(())
    }

    /// Finds all shared keys by reading the partitions in order: once to find the key hashes that occur in several, and
    /// then in rounds to rank those keys' records. Lookups would be slower. Each key would be looked up in every
    /// partition, and each record that is found would need a search for its batch.
    fn find_all(
        &mut self,
        versions: &[Arc<Version>],
        ranking: &Ranking,
        mut reserve: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        if versions.iter().filter(|version| version.snapshot.entries() > 0).count() < 2 {
            return Ok(());
        }

        let hasher = RandomState::new();
        let shared = shared_hashes(versions, &hasher)?;
        for hashes in shared.chunks(ROUND_KEYS.get().max(shared.len().div_ceil(ROUNDS_MAX))) {
            for TalliedKey { key, tally } in tally_keys(versions, ranking, hashes, &hasher)? {
                let old_entry = None;
                self.replace(key, old_entry, tally.hidden());
                reserve(self)?;
            }
        }
        Ok(())
    }

    /// Updates the entry of one key.
    fn update_key(&mut self, key: &[u8], versions: &[Arc<Version>], ranking: &Ranking) -> Result<()> {
        let mut partitions_with_key = 0_usize;
        for version in versions {
            if version.snapshot.lookup(key)?.is_some() {
                partitions_with_key += 1;
            }
        }

        let mut tally = KeyTally::default();
        if partitions_with_key > 1 {
            for version in versions {
                if let Some(record) = version.snapshot.latest_alone(key)? {
                    tally.add(key, version.number, &record, ranking);
                }
            }
        }
        self.replace(key, self.hidden.get(key).copied(), tally.hidden());
        Ok(())
    }

    fn replace(&mut self, key: impl Into<Box<[u8]>>, old: Option<Hidden>, new: Option<Hidden>) {
        if old == new {
            return;
        }
        let key = key.into();
        let entry_bytes = ENTRY_BYTES + key.len() as u64;
        if let Some(old) = old {
            self.hidden_count -= old.count as usize;
            self.memory_bytes -= entry_bytes;
        }
        if let Some(new) = new {
            self.hidden_count += new.count as usize;
            self.memory_bytes += entry_bytes;
        }
        Arc::make_mut(&mut self.hidden).set(key, new);
    }
}

/// The key hashes that occur in several partitions. It needs 8 bytes of memory for each entry of the indexes.
fn shared_hashes(versions: &[Arc<Version>], hasher: &RandomState) -> Result<Vec<u64>> {
    let mut all = Vec::with_capacity(versions.iter().map(|version| version.snapshot.entries()).sum());
    for Version { snapshot, .. } in versions.iter().map(|version| &**version) {
        let mut hashes = Vec::with_capacity(snapshot.entries());
        snapshot.all_keys_from(snapshot.log_start_offset(), |key| {
            hashes.push(hasher.hash_one(key));
            true
        })?;
        // An updated key is in several layers of one index, but must count once.
        hashes.sort_unstable();
        hashes.dedup();
        all.append(&mut hashes);
    }
    all.sort_unstable();
    Ok(all.chunk_by(u64::eq).filter(|equal| equal.len() > 1).map(|equal| equal[0]).collect())
}

struct TalliedKey {
    key: Box<[u8]>,
    tally: KeyTally,
}

/// Reads all partitions, and tallies the records of each key that has one of these hashes.
fn tally_keys(
    versions: &[Arc<Version>],
    ranking: &Ranking,
    hashes: &[u64],
    hasher: &RandomState,
) -> Result<Vec<TalliedKey>> {
    let mut wanted = HashTable::with_capacity(hashes.len());
    for hash in hashes {
        wanted.insert_unique(*hash, *hash, |hash| *hash);
    }

    let mut tallies: Vec<TalliedKey> = Vec::with_capacity(hashes.len());
    // Finds a key's index in `tallies`.
    let mut indexes: HashTable<usize> = HashTable::with_capacity(hashes.len());
    for Version { number, snapshot, .. } in versions.iter().map(|version| &**version) {
        for record in snapshot.changes(snapshot.log_start_offset())? {
            let record = record?;
            let key = &*record.key();
            let hash = hasher.hash_one(key);
            if wanted.find(hash, |other| *other == hash).is_none() {
                continue;
            }
            let key_at = |index: &usize| &*tallies[*index].key;
            let entry =
                indexes.entry(hash, |index| key_at(index) == key, |index| hasher.hash_one(key_at(index)));
            let index = *entry.or_insert(tallies.len()).get();
            let is_new_key = index == tallies.len();
            if is_new_key {
                tallies.push(TalliedKey { key: key.into(), tally: KeyTally::default() });
            }
            tallies[index].tally.add(key, *number, &record, ranking);
        }
    }
    Ok(tallies)
}
