//! Counts the superseded commits of each key of `__consumer_offsets`, to find the groups that commit too often.
//!
//! A thread first adds up the commits of one [chunk](super::chunks). The table that all threads share thus gets about
//! one update for each key of a chunk. Keys are matched by a 64-bit hash.

use hashbrown::HashTable;
use parking_lot::Mutex;

use super::commits::FREQUENT_MS;

/// The default of `auto.commit.interval.ms`. A group that commits too often is compared with this interval.
const USUAL_MS: f64 = 5000.0;
/// A key needs this many superseded commits before their interval is computed.
const COMMITS_MIN: u64 = 10;
/// The shared table has this many parts, each with its own lock.
const SHARDS: usize = 64;
/// The size of [`ChunkSeries::recent`].
const RECENT_KEYS: usize = 128 * SHARDS;

/// The number and time span of one key's superseded commits. The derived order compares the number first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Series {
    commits: u64,
    first_ms: i64,
    last_ms: i64,
}

impl Series {
    pub(super) fn interval_ms(&self) -> Option<f64> {
        let period_ms = self.last_ms.saturating_sub(self.first_ms).max(0);
        (self.commits >= COMMITS_MIN).then(|| period_ms as f64 / (self.commits - 1) as f64)
    }

    /// The number of commits that would not have been written at the usual interval, or 0 if they are not frequent.
    pub(super) fn excess(&self) -> u64 {
        let frequent = self.interval_ms().filter(|ms| *ms < FREQUENT_MS);
        frequent.map_or(0, |ms| (self.commits as f64 * (1.0 - ms / USUAL_MS)) as u64)
    }
}

/// Successive commits of one key in one chunk.
struct SeriesPart {
    hash: u64,
    first_ms: i64,
    last_ms: i64,
    commits: u32,
    group: u32,
}

#[derive(Clone, Copy, Default)]
struct RecentKey {
    /// Some bits of the key's hash, which spare most other keys a look at the part.
    tag: u32,
    part: u32,
}

/// The superseded commits of one chunk.
pub(super) struct ChunkSeries {
    /// By shard. The parts of one key are in log order.
    parts: [Vec<SeriesPart>; SHARDS],
    /// A direct-mapped cache of the index of each key's last part. A key that another has displaced gets a further part.
    recent: Box<[RecentKey; RECENT_KEYS]>,
    len: usize,
}

impl Default for ChunkSeries {
    fn default() -> Self {
        Self {
            parts: [const { Vec::new() }; SHARDS],
            recent: Box::new([RecentKey::default(); RECENT_KEYS]),
            len: 0,
        }
    }
}

impl ChunkSeries {
    /// Forgets all commits. `recent` can stay, because `add` checks what it finds there.
    pub(super) fn clear(&mut self) {
        self.parts.iter_mut().for_each(Vec::clear);
        self.len = 0;
    }

    pub(super) fn bytes(&self) -> usize {
        self.len * size_of::<SeriesPart>()
    }

    /// Adds a commit of the key with `hash`, which belongs to the group with the number `group`.
    #[inline(always)]
    pub(super) fn add(&mut self, hash: u64, group: u32, ms: i64) {
        // The hash tables use the lowest and the highest bits of a hash, so this takes those in the middle.
        let slot = (hash >> u32::BITS) as usize % RECENT_KEYS;
        let parts = &mut self.parts[slot % SHARDS];
        let recent = &mut self.recent[slot];
        let tag = hash as u32;
        if recent.tag == tag
            && let Some(part) = parts.get_mut(recent.part as usize)
            && part.hash == hash
        {
            part.commits += 1;
            part.last_ms = ms;
            return;
        }

        *recent = RecentKey { tag, part: parts.len() as u32 };
        parts.push(SeriesPart { hash, first_ms: ms, last_ms: ms, commits: 1, group });
        self.len += 1;
    }
}

struct KeySeries {
    hash: u64,
    series: Series,
    group: u32,
    /// The numbers of the chunks that have the first and the last commit. Timestamps need not increase, so only these
    /// numbers tell which commit is the earlier.
    first_chunk: u32,
    last_chunk: u32,
}

/// The series of all keys of a partition.
pub(super) struct SeriesTable([Mutex<HashTable<KeySeries>>; SHARDS]);

impl SeriesTable {
    pub(super) fn new() -> Self {
        Self([const { Mutex::new(HashTable::new()) }; SHARDS])
    }

    /// Adds a chunk, whose `number` is its place in log order. Chunks may be added in any order.
    pub(super) fn add(&self, chunk: &ChunkSeries, number: u32) {
        // A thread that waited for each shard in order would queue behind the same thread again and again.
        let mut busy = Vec::new();
        for (shard, parts) in self.0.iter().zip(&chunk.parts).filter(|(_, parts)| !parts.is_empty()) {
            match shard.try_lock() {
                Some(mut table) => add_parts(&mut table, parts, number),
                None => busy.push((shard, parts)),
            }
        }
        for (shard, parts) in busy {
            add_parts(&mut shard.lock(), parts, number);
        }
    }

    /// Each key's series with the number of its group, in no particular order.
    pub(super) fn into_series(self) -> impl Iterator<Item = (u32, Series)> {
        self.0.into_iter().flat_map(Mutex::into_inner).map(|key| (key.group, key.series))
    }
}

fn add_parts(table: &mut HashTable<KeySeries>, parts: &[SeriesPart], chunk: u32) {
    for &SeriesPart { hash, first_ms, last_ms, commits, group } in parts {
        let Some(key) = table.find_mut(hash, |key| key.hash == hash) else {
            let series = Series { commits: commits.into(), first_ms, last_ms };
            let key = KeySeries { hash, series, group, first_chunk: chunk, last_chunk: chunk };
            table.insert_unique(hash, key, |key| key.hash);
            continue;
        };

        key.series.commits += u64::from(commits);
        if chunk < key.first_chunk {
            key.first_chunk = chunk;
            key.series.first_ms = first_ms;
        }
        if chunk >= key.last_chunk {
            key.last_chunk = chunk;
            key.series.last_ms = last_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_in_any_order_give_the_first_and_last_time_of_the_log() {
        // The two hashes have the same slot, so each displaces the other.
        const HASH: u64 = 1;
        const OTHER_HASH: u64 = 2;
        let chunks = [[50, 10], [90, 5], [70, 60]].map(|times| {
            let mut chunk = ChunkSeries::default();
            for ms in times {
                chunk.add(HASH, 0, ms);
                chunk.add(OTHER_HASH, 1, 0);
            }
            chunk
        });

        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0], [2, 0, 1]] {
            let table = SeriesTable::new();
            order.into_iter().for_each(|number| table.add(&chunks[number], number as u32));
            let (_, series) = table.into_series().find(|(group, _)| *group == 0).unwrap();
            assert_eq!((series.commits, series.first_ms, series.last_ms), (6, 50, 60), "{order:?}");
        }
    }
}
