//! Counts records per id in bounded memory.

use hashbrown::HashMap;

/// The maximum number of counters.
const IDS_MAX: usize = 1 << 20;
/// The maximum total size of their ids.
const ID_BYTES_MAX: usize = 64 << 20;
/// The number of counters however little memory there is.
const IDS_MIN: usize = 1 << 12;
/// A counter and its id, while the table grows.
const MEMORY_PER_COUNTER: usize = 256;
/// The filter has 2 to the power of this many bits, which fit in the L1 cache.
const FILTER_BITS: u32 = 17;

/// A Misra-Gries sketch: exact while all ids fit, then approximate with a known error.
///
/// When it is full, the median is subtracted from every count and counts that reach zero are removed, which
/// frees at least half. A count is never too high, and too low by at most the sum of the medians. Uses up to
/// about 150 MiB.
#[derive(Debug)]
pub(super) struct Counters {
    counts: HashMap<Box<[u8]>, u64>,
    /// A Bloom filter with one cheap hash, of all ids that have had a counter. In a compacted log, most ids never have one.
    filter: Box<[u64; 1 << FILTER_BITS >> 6]>,
    id_bytes: usize,
    /// The sum of the subtracted medians.
    taken: u64,
    ids_max: usize,
    id_bytes_max: usize,
}

impl Counters {
    /// Keeps fewer counters if `memory_bytes` requires it.
    pub(super) fn new(memory_bytes: u64) -> Self {
        let bytes = usize::try_from(memory_bytes).unwrap_or(usize::MAX);
        let ids_max = (bytes / MEMORY_PER_COUNTER).clamp(IDS_MIN, IDS_MAX);
        Self::with_limits(ids_max, ids_max * (ID_BYTES_MAX / IDS_MAX))
    }

    fn with_limits(ids_max: usize, id_bytes_max: usize) -> Self {
        let filter = Box::new([0; _]);
        Self { counts: HashMap::new(), filter, id_bytes: 0, taken: 0, ids_max, id_bytes_max }
    }

    /// Counts one occurrence.
    pub(super) fn add(&mut self, id: &[u8]) {
        if let Some(count) = self.counts.get_mut(id) {
            *count += 1;
            return;
        }
        let (word, bit) = filter_place(id);
        self.filter[word] |= bit;
        self.counts.insert(id.into(), 1);
        self.id_bytes += id.len();
        while self.counts.len() > self.ids_max || self.id_bytes > self.id_bytes_max {
            self.make_room();
        }
    }

    /// Removes the counter of an id and returns its value.
    #[inline(always)]
    pub(super) fn take(&mut self, id: &[u8]) -> u64 {
        let (word, bit) = filter_place(id);
        if self.filter[word] & bit == 0 { 0 } else { self.remove(id) }
    }

    fn remove(&mut self, id: &[u8]) -> u64 {
        self.counts.remove(id).inspect(|_| self.id_bytes -= id.len()).unwrap_or(0)
    }

    /// The number of counters.
    pub(super) fn len(&self) -> usize {
        self.counts.len()
    }

    fn make_room(&mut self) {
        let mut counts: Vec<u64> = self.counts.values().copied().collect();
        let middle = counts.len() / 2;
        let (_, median, _) = counts.select_nth_unstable(middle);
        let median = *median;
        let id_bytes = &mut self.id_bytes;
        self.counts.retain(|id, count| {
            *count = count.saturating_sub(median);
            if *count == 0 {
                *id_bytes -= id.len();
            }
            *count > 0
        });
        self.taken += median;
    }

    /// The maximum undercount, which also bounds the records of an id without a counter. 0 if all counts are
    /// exact.
    pub(super) fn error(&self) -> u64 {
        self.taken
    }

    /// The `most` largest counts, largest first, equal ones by the id.
    pub(super) fn top(self, most: usize) -> Vec<(Box<[u8]>, u64)> {
        let mut counts: Vec<_> = self.counts.into_iter().collect();
        let order = |a: &(Box<[u8]>, u64), b: &(Box<[u8]>, u64)| b.1.cmp(&a.1).then_with(|| a.0.cmp(&b.0));
        if counts.len() > most && most > 0 {
            counts.select_nth_unstable_by(most - 1, order);
        }
        counts.truncate(most);
        counts.sort_unstable_by(order);
        counts
    }
}

/// The word and the mask of an id's bit. It depends on the start and the end of the id, where most differ.
#[inline(always)]
fn filter_place(id: &[u8]) -> (usize, u64) {
    const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
    let ends = match id.first_chunk().zip(id.last_chunk()) {
        Some((first, last)) => u64::from_be_bytes(*first).rotate_left(29) ^ u64::from_be_bytes(*last),
        None => id.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    };
    let number = ends.wrapping_mul(SPREAD) >> (u64::BITS - FILTER_BITS);
    (number as usize / 64, 1 << (number % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn counts_are_exact_within_the_capacity() {
        let texts = occurrences();
        let mut counters = Counters::new(u64::MAX);
        texts.iter().for_each(|text| counters.add(text.as_bytes()));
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
                counters.add(text.as_bytes());
                assert!(counters.counts.len() <= ids_max && counters.id_bytes <= id_bytes_max);
            }
            assert_eq!(counters.id_bytes, counters.counts.keys().map(|id| id.len()).sum::<usize>());
            let error = counters.error();
            assert!(error > 0 && error < 5000, "{error}");
            for (id, count) in &exact {
                let counted = counters.counts.get(id.as_bytes()).copied().unwrap_or(0);
                assert!(counted <= *count && counted + error >= *count, "{id}: {counted} of {count}");
            }
            let names: Vec<_> = counters.top(2).into_iter().map(|(id, _)| id).collect();
            assert_eq!(names, ["hot", "warm"].map(|name| Box::from(name.as_bytes())));
        }
    }

    #[test]
    fn a_text_that_is_too_long_alone_is_let_go() {
        let mut counters = Counters::with_limits(10, 3);
        counters.add(b"long one");
        assert_eq!((counters.counts.len(), counters.error()), (0, 1));
        assert!(counters.top(0).is_empty());
    }
}
