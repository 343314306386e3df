//! Keys that are in several partitions, after partitions were added or because the writer chose so.
//!
//! Each partition has a latest record for such a key, and the newest of those decides: see [`Newest`]. A lookup asks
//! those that may have it. Counting and iterating need the keys whose live records are hidden by another partition's, so
//! [`SharedKeys`] finds them in one pass, and then keeps up by checking only the keys of new records.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use super::partition::Version;
use crate::io::Region;
use crate::replay::{Placement, TableRecord};
use crate::store::error::Result;
use crate::store::topic::additions::Additions;
use crate::store::topic::partitioner::partition_for;
use crate::types::Offset;

/// The memory for a shared key besides its bytes: its slot in a map that may be half full, and its allocation.
const ENTRY_BYTES: u64 = 64;

/// What orders the records of different partitions, besides their timestamps.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranking {
    pub(super) partition_count: i32,
    pub(super) additions: Additions,
}

impl Ranking {
    /// The value of a key and its partition. `found` has the versions with a record of the key in ascending order, each with the
    /// value of that record.
    pub(super) fn live_value(
        &self,
        key: &[u8],
        mut found: Vec<(Arc<Version>, Option<Region>)>,
    ) -> Result<Option<(i32, Region)>> {
        // Ranking a record costs a search for its batch, so that is done only if there are two to compare.
        if found.len() < 2 {
            return Ok(found.pop().and_then(|(version, value)| Some((version.number, value?))));
        }
        let live = self.live_record(key, found.iter().map(|(version, _)| version))?;
        Ok(live.map(|(partition, record)| (partition, record.value())))
    }

    /// The record that decides a key among some versions in ascending order, and its partition, unless it is a tombstone.
    pub(super) fn live_record<'a>(
        &self,
        key: &[u8],
        versions: impl Iterator<Item = &'a Arc<Version>>,
    ) -> Result<Option<(i32, TableRecord)>> {
        let mut newest = Newest::new(key, self);
        for version in versions {
            if let Some(record) = version.snapshot.latest_alone(key)? {
                newest.offer(version.number, record);
            }
        }
        Ok(newest.live())
    }
}

/// Picks the record that decides a key, from the latest ones of its partitions in ascending order.
pub(super) struct Newest<'a> {
    key: &'a [u8],
    ranking: &'a Ranking,
    best: Option<(i32, TableRecord)>,
}

impl<'a> Newest<'a> {
    pub(super) fn new(key: &'a [u8], ranking: &'a Ranking) -> Self {
        Self { key, ranking, best: None }
    }

    /// Offsets of two partitions can be compared only if partitions were added between them. Otherwise the timestamp decides.
    /// In a tie, the partition that the key went to at that time was most likely written last, and after it the one that was added last.
    pub(super) fn offer(&mut self, partition: i32, record: TableRecord) {
        let rank = |partition: i32, record: &TableRecord| {
            let additions = self.ranking.additions.count_before(partition, record.offset());
            let count = self.ranking.additions.partition_count_after(additions);
            let is_default =
                partition == partition_for(self.key, count.unwrap_or(self.ranking.partition_count));
            (additions, record.consumed().timestamp, is_default)
        };
        if self.best.as_ref().is_none_or(|(other, best)| rank(partition, &record) >= rank(*other, best)) {
            self.best = Some((partition, record));
        }
    }

    /// The partition and its record, unless the key is absent or deleted.
    pub(super) fn live(self) -> Option<(i32, TableRecord)> {
        self.best.filter(|(_, record)| !record.is_tombstone())
    }
}

/// A key with live records that do not count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hidden {
    /// The partition whose record counts. `None` if a tombstone decides.
    pub(super) except: Option<i32>,
    count: u32,
}

pub(super) type HiddenKeys = HashMap<Box<[u8]>, Hidden>;

/// How far a partition is covered. No snapshot is kept, as it pins segments.
#[derive(Clone, Debug)]
struct Covered {
    loads: u64,
    rebuilds: u64,
    log_start_offset: Offset,
    offset: Offset,
}

impl Covered {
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

#[derive(Clone, Debug, Default)]
pub(super) struct SharedKeys {
    /// One for each partition. The ranking changes only with their number.
    covered: Vec<Covered>,
    /// Iterators share it.
    pub(super) hidden: Arc<HiddenKeys>,
    /// The live records that do not count.
    pub(super) hidden_count: usize,
    pub(super) memory_bytes: u64,
}

impl SharedKeys {
    /// Brings it up to `versions`, which are no older than those of the last call. `reserve` gets its size as that
    /// changes, and may refuse it.
    pub(super) fn update(
        mut self,
        versions: &[Arc<Version>],
        ranking: &Ranking,
        mut reserve: impl FnMut(&Self) -> Result<()>,
    ) -> Result<Self> {
        let covered = std::mem::take(&mut self.covered);
        let has_same_loads = covered.len() == versions.len()
            && covered.iter().zip(versions).all(|(covered, version)| covered.loads == version.loads);
        let default = Some(Placement { partition_count: ranking.partition_count, is_default: true });
        if versions.iter().all(|version| version.placement == default) {
            self = Self::default();
            reserve(&self)?;
        } else if has_same_loads {
            // The loss of a record can reveal another, but hides none.
            if covered.iter().zip(versions).any(|(covered, version)| covered.may_have_lost_keys(version)) {
                for key in Arc::clone(&self.hidden).keys() {
                    self.check(key, versions, ranking)?;
                }
                reserve(&self)?;
            }
            for (Covered { offset, .. }, version) in covered.iter().zip(versions) {
                if *offset == version.snapshot.offset() && !version.snapshot.has_records_from_its_offset() {
                    continue;
                }
                for record in version.snapshot.changes(*offset)? {
                    self.check(&record?.key(), versions, ranking)?;
                    reserve(&self)?;
                }
            }
        } else {
            self = Self::default();
            reserve(&self)?;
            self.find_all(versions, ranking, reserve)?;
        }
        self.covered = Vec::from_iter(versions.iter().map(|version| Covered::of(version)));
        Ok(self)
    }

    /// Asking every partition for every key would multiply the cost by their number. A filter of the keys so far leaves
    /// only those that occur twice, and a few others.
    fn find_all(
        &mut self,
        versions: &[Arc<Version>],
        ranking: &Ranking,
        mut reserve: impl FnMut(&Self) -> Result<()>,
    ) -> Result<()> {
        if versions.iter().filter(|version| version.snapshot.entries() > 0).count() < 2 {
            return Ok(());
        }
        // A fifth of the indexes' size is about 16 bits for each key.
        let index_bytes: u64 = versions.iter().map(|version| version.snapshot.memory_bytes()).sum();
        let mut seen = BloomFilter::new(index_bytes as usize / 5);
        for Version { snapshot, .. } in versions.iter().map(|version| &**version) {
            for record in snapshot.changes(snapshot.log_start_offset())? {
                let key = record?.key();
                if seen.insert(&key) {
                    self.check(&key, versions, ranking)?;
                    reserve(self)?;
                }
            }
        }
        Ok(())
    }

    /// Updates the entry of one key.
    fn check(&mut self, key: &[u8], versions: &[Arc<Version>], ranking: &Ranking) -> Result<()> {
        let mut holders = 0;
        for version in versions {
            holders += usize::from(version.snapshot.lookup(key)?.is_some());
        }
        if holders < 2 && !self.hidden.contains_key(key) {
            return Ok(());
        }
        let mut newest = Newest::new(key, ranking);
        let mut live_count = 0;
        for version in versions {
            if let Some(record) = version.snapshot.latest_alone(key)? {
                live_count += u32::from(!record.is_tombstone());
                newest.offer(version.number, record);
            }
        }
        let except = newest.live().map(|(partition, _)| partition);
        let count = live_count - u32::from(except.is_some());
        if count == 0 && !self.hidden.contains_key(key) {
            return Ok(());
        }
        let hidden = Arc::make_mut(&mut self.hidden);
        let entry_bytes = ENTRY_BYTES + key.len() as u64;
        if let Some(old) = hidden.remove(key) {
            self.hidden_count -= old.count as usize;
            self.memory_bytes -= entry_bytes;
        }
        if count > 0 {
            hidden.insert(key.into(), Hidden { except, count });
            self.hidden_count += count as usize;
            self.memory_bytes += entry_bytes;
        }
        Ok(())
    }
}

/// A Bloom filter that sets three bits of one word for each key.
struct BloomFilter {
    words: Vec<u64>,
    hasher: RandomState,
}

impl BloomFilter {
    fn new(bytes: usize) -> Self {
        Self { words: vec![0; bytes / 8 + 1], hasher: RandomState::new() }
    }

    /// Adds a key, and returns whether it may have been there.
    fn insert(&mut self, key: &[u8]) -> bool {
        let hash = self.hasher.hash_one(key);
        let bits = 1 << (hash & 63) | 1 << (hash >> 6 & 63) | 1 << (hash >> 12 & 63);
        let index = (hash >> 18) as usize % self.words.len();
        let was_there = self.words[index] & bits == bits;
        self.words[index] |= bits;
        was_there
    }
}
