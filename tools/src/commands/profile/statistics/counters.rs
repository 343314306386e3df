//! Counts records per id in bounded memory.

use hashbrown::{HashMap, HashTable};

/// The maximum number of counters.
const IDS_MAX: usize = 1 << 20;
/// The maximum total size of the ids that are kept.
const ID_BYTES_MAX: usize = 64 << 20;
/// The minimum number of counters, even with very little memory.
const IDS_MIN: usize = 1 << 12;
/// The bytes for a counter and its id, including the old table while the new one is filled.
const MEMORY_PER_COUNTER: usize = 256;
/// The size of [`Counters::filter`]: 16 KiB, which stay in the CPU's cache.
const FILTER_WORDS: usize = 1 << 11;

/// A Misra-Gries sketch: exact while all ids fit, then approximate with a known error.
///
/// When it is full, the median is subtracted from every count, and the counters that reach zero are removed. That
/// frees at least half of them. A count is never too high, and is too low by at most the sum of the medians. The
/// sketch uses up to about 150 MiB.
///
/// A counter is found by a 64-bit hash of its id, and does not store the id. Usually that is enough: when the caller
/// reaches the id's live (latest) record, it takes the counter out, and reads the id from that record. An id that was
/// deleted has no live record, so the caller stores its text as the counter's [name](Self::name).
#[derive(Debug)]
pub(crate) struct Counters {
    counts: HashTable<Counter>,
    /// A Bloom filter with one bit for each hash that has had a counter. Most ids of a compacted log have no counter.
    /// The filter shows that more cheaply than a lookup in the table, which mispredicts too many branches.
    filter: Box<[u64; FILTER_WORDS]>,
    /// By hash, for the counters that have a name.
    names: HashMap<u64, Box<[u8]>>,
    /// The total length of `names`.
    id_bytes: usize,
    /// The sum of the subtracted medians.
    subtracted: u64,
    ids_max: usize,
    id_bytes_max: usize,
}

#[derive(Debug)]
struct Counter {
    hash: u64,
    count: u64,
}

impl Counters {
    /// Keeps fewer counters if `memory_bytes` requires it.
    pub(crate) fn new(memory_bytes: u64) -> Self {
        let bytes = usize::try_from(memory_bytes).unwrap_or(usize::MAX);
        let ids_max = (bytes / MEMORY_PER_COUNTER).clamp(IDS_MIN, IDS_MAX);
        Self::with_limits(ids_max, ids_max * (ID_BYTES_MAX / IDS_MAX))
    }

    /// The most memory that the counters for `records` records can need.
    pub(crate) fn bytes_max(records: u64) -> u64 {
        records.min(IDS_MAX as u64) * MEMORY_PER_COUNTER as u64
    }

    fn with_limits(ids_max: usize, id_bytes_max: usize) -> Self {
        Self {
            counts: HashTable::new(),
            filter: Box::new([0; FILTER_WORDS]),
            names: HashMap::new(),
            id_bytes: 0,
            subtracted: 0,
            ids_max,
            id_bytes_max,
        }
    }

    /// Counts one occurrence.
    #[inline(always)]
    pub(crate) fn add(&mut self, hash: u64) {
        match self.counts.find_mut(hash, |counter| counter.hash == hash) {
            Some(counter) => counter.count += 1,
            None => self.insert(hash),
        }
    }

    #[inline(never)]
    fn insert(&mut self, hash: u64) {
        let (word, bit) = filter_bit(hash);
        self.filter[word] |= bit;
        self.counts.insert_unique(hash, Counter { hash, count: 1 }, |counter| counter.hash);
        if self.counts.len() > self.ids_max {
            self.shrink();
        }
    }

    /// Keeps the text of an id for as long as it has a counter.
    pub(crate) fn name(&mut self, hash: u64, id: &[u8]) {
        if self.get(hash) > 0 && !self.names.contains_key(&hash) {
            self.names.insert(hash, id.into());
            self.id_bytes += id.len();
        }
        while self.id_bytes > self.id_bytes_max {
            self.shrink();
        }
    }

    fn get(&self, hash: u64) -> u64 {
        self.counts.find(hash, |counter| counter.hash == hash).map_or(0, |counter| counter.count)
    }

    /// Removes the counter of an id and returns its value.
    #[inline(always)]
    pub(crate) fn take(&mut self, hash: u64) -> u64 {
        let (word, bit) = filter_bit(hash);
        if self.filter[word] & bit == 0 {
            return 0;
        }
        let Ok(entry) = self.counts.find_entry(hash, |counter| counter.hash == hash) else { return 0 };
        self.id_bytes -= self.names.remove(&hash).map_or(0, |id| id.len());
        let (counter, _) = entry.remove();
        counter.count
    }

    /// The number of counters.
    pub(crate) fn len(&self) -> usize {
        self.counts.len()
    }

    /// Subtracts the median from every count, and removes the counters that reach zero.
    fn shrink(&mut self) {
        let mut counts: Vec<u64> = self.counts.iter().map(|counter| counter.count).collect();
        let middle = counts.len() / 2;
        let (_, median, _) = counts.select_nth_unstable(middle);
        let median = *median;
        self.counts.retain(|Counter { hash, count }| {
            *count = count.saturating_sub(median);
            if *count == 0 {
                self.id_bytes -= self.names.remove(hash).map_or(0, |id| id.len());
            }
            *count > 0
        });
        self.subtracted += median;
    }

    /// The maximum undercount, which also bounds the records of an id without a counter. 0 if all counts are
    /// exact.
    pub(crate) fn error(&self) -> u64 {
        self.subtracted
    }

    /// Up to `most` of the named ids with their counts, sorted by descending count and then by id.
    pub(crate) fn top(mut self, most: usize) -> Vec<(Box<[u8]>, u64)> {
        let names = std::mem::take(&mut self.names);
        let mut counts: Vec<_> = names.into_iter().map(|(hash, id)| (id, self.get(hash))).collect();
        let order = |(id, count): &(Box<[u8]>, u64), (other_id, other_count): &(Box<[u8]>, u64)| {
            other_count.cmp(count).then_with(|| id.cmp(other_id))
        };
        if counts.len() > most && most > 0 {
            counts.select_nth_unstable_by(most - 1, order);
        }
        counts.truncate(most);
        counts.sort_unstable_by(order);
        counts
    }
}

/// The word and the mask of a hash in [`Counters::filter`].
#[inline(always)]
fn filter_bit(hash: u64) -> (usize, u64) {
    let word_bits = u64::from(u64::BITS);
    ((hash / word_bits) as usize % FILTER_WORDS, 1 << (hash % word_bits))
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    use super::*;

    fn hash(text: &str) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(text)
    }

    fn add_named(counters: &mut Counters, text: &str) {
        counters.add(hash(text));
        counters.name(hash(text), text.as_bytes());
    }

    /// Texts of which a few are frequent, from a small generator of our own.
    fn occurrences() -> Vec<String> {
        let mut state = 1u64;
        let mut next = move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state >> 33
        };
        (0..50_000)
            .map(|_| match next() % 10 {
                0..=1 => "hot".to_owned(),
                2 => "warm".to_owned(),
                _ => format!("id-{}", next() % 20_000),
            })
            .collect()
    }

    fn exact(texts: &[String]) -> HashMap<&str, u64> {
        let mut exact = HashMap::new();
        for text in texts {
            *exact.entry(text.as_str()).or_insert(0) += 1;
        }
        exact
    }

    #[test]
    fn taking_a_counter_gives_its_count_once() {
        let texts = occurrences();
        let mut counters = Counters::new(u64::MAX);
        texts.iter().for_each(|text| counters.add(hash(text)));
        assert_eq!(counters.take(hash("absent")), 0);
        for (text, count) in exact(&texts) {
            assert_eq!(counters.take(hash(text)), count, "{text}");
            assert_eq!(counters.take(hash(text)), 0, "{text}");
        }
    }

    #[test]
    fn counts_are_exact_within_the_capacity() {
        let texts = occurrences();
        let mut counters = Counters::new(u64::MAX);
        texts.iter().for_each(|text| add_named(&mut counters, text));
        assert_eq!(counters.error(), 0);
        let mut expected: Vec<_> = exact(&texts).into_iter().collect();
        expected.sort_by(|a, b| b.1.cmp(&a.1).then(a.0.cmp(b.0)));
        let top = counters.top(10);
        assert_eq!(top.len(), 10);
        for ((id, count), expected) in top.iter().zip(expected) {
            assert_eq!((&**id, *count), (expected.0.as_bytes(), expected.1));
        }
    }

    #[test]
    fn counts_above_the_capacity_stay_within_the_stated_error() {
        let texts = occurrences();
        let exact = exact(&texts);
        for (ids_max, id_bytes_max) in [(64, usize::MAX), (usize::MAX, 700)] {
            let mut counters = Counters::with_limits(ids_max, id_bytes_max);
            for text in &texts {
                add_named(&mut counters, text);
                assert!(counters.counts.len() <= ids_max && counters.id_bytes <= id_bytes_max);
            }
            assert_eq!(counters.id_bytes, counters.names.values().map(|id| id.len()).sum::<usize>());
            let error = counters.error();
            assert!(error > 0 && error < 5000, "{error}");
            for (id, count) in &exact {
                let counted = counters.get(hash(id));
                assert!(counted <= *count && counted + error >= *count, "{id}: {counted} of {count}");
            }
            let names: Vec<_> = counters.top(2).into_iter().map(|(id, _)| id).collect();
            assert_eq!(names, ["hot", "warm"].map(|name| Box::from(name.as_bytes())));
        }
    }

    #[test]
    fn a_text_that_is_too_long_alone_is_let_go() {
        let mut counters = Counters::with_limits(10, 3);
        add_named(&mut counters, "long one");
        assert_eq!((counters.counts.len(), counters.error()), (0, 1));
        assert!(counters.top(0).is_empty());
    }
}
