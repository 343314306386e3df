//! A radix sort that puts the entries of an index into log order, so that their records can be read sequentially.
//!
//! One pass distributes the entries by their highest digit. Each of the resulting buckets fits in the CPU cache, and is
//! sorted there from its lowest digit up. So a large index crosses the memory bus once, and not once for each digit.

use crate::sys::threshold::Threshold;

/// The bits of the highest digit. With more buckets, the pages being written would not all fit in the TLB.
const TOP_BITS: u32 = 8;
/// The most bits of the other digits.
const DIGIT_BITS_MAX: u32 = 11;
/// Fewer than 1,024 entries are faster to sort by comparisons. Tests may lower the threshold to 2.
const RADIX_FROM: Threshold<usize> = Threshold::new(1024, &[2]);

/// [`sort_by_rank`] is used only if its bitmap takes at most half as much memory as the entries.
const ENTRIES_PER_WORD_MIN: usize = 4;

/// Sorts by `key`, which must agree with the order of the entries. It needs a temporary copy of the entries.
pub(crate) fn radix_sort<T: Copy + Ord>(entries: &mut Vec<T>, key: impl Fn(T) -> u64 + Copy) {
    if entries.len() < RADIX_FROM.get() {
        return entries.sort_unstable();
    }

    // The highest digit starts at the highest bit in which any keys differ.
    let first = key(entries[0]);
    let different = entries.iter().fold(0, |bits, entry| bits | (key(*entry) ^ first));
    let low_bits = (u64::BITS - different.leading_zeros()).saturating_sub(TOP_BITS);
    let mut sorted = vec![entries[0]; entries.len()];
    let mut ends = [0; 1 << TOP_BITS];
    distribute(entries, &mut sorted, &mut ends, |entry| key(entry) >> low_bits);

    // Sort each bucket by its low bits, in pairs of passes: one to the spare memory, and one back. `sorted` now has all
    // entries, so `entries` can serve as the spare memory.
    let pairs = low_bits.div_ceil(2 * DIGIT_BITS_MAX).max(1);
    let digit_bits = low_bits.div_ceil(2 * pairs);
    let mut counts = vec![0; 1 << digit_bits];
    let mut start = 0;
    for end in ends {
        let bucket = &mut sorted[start..end];
        start = end;
        // For a bucket this small, clearing and summing the counts would cost more than a comparison sort.
        if bucket.len() < counts.len() / 8 {
            bucket.sort_unstable();
            continue;
        }
        let spare = &mut entries[..bucket.len()];
        for pair in 0..pairs {
            let shift = 2 * pair * digit_bits;
            distribute(bucket, spare, &mut counts, |entry| key(entry) >> shift);
            distribute(spare, bucket, &mut counts, |entry| key(entry) >> (shift + digit_bits));
        }
    }
    debug_assert!(sorted.is_sorted());
    *entries = sorted;
}

/// Sorts entries whose keys are distinct and close together, as in a compacted log. For other keys, it returns false
/// and changes nothing.
///
/// It sets a bit for each key. The place of an entry, its *rank*, is then the number of bits below its own.
pub(crate) fn sort_by_rank<T: Copy>(entries: &mut Vec<T>, key: impl Fn(T) -> u64) -> bool {
    const WORD_BITS: u64 = u64::BITS as u64;
    let word_count = entries.iter().map(|entry| key(*entry) / WORD_BITS + 1).max().unwrap_or(0);
    let is_dense = word_count <= (entries.len() / ENTRIES_PER_WORD_MIN) as u64;
    if entries.len() < RADIX_FROM.get() || !is_dense {
        return false;
    }

    let mut words = vec![RankedWord { bits: 0, bits_before: 0 }; word_count as usize];
    for entry in entries.iter() {
        let key = key(*entry);
        words[(key / WORD_BITS) as usize].bits |= 1 << (key % WORD_BITS);
    }
    let mut distinct_keys = 0;
    for word in &mut words {
        word.bits_before = distinct_keys;
        distinct_keys += word.bits.count_ones() as usize;
    }
    if distinct_keys < entries.len() {
        return false;
    }

    let mut sorted = vec![entries[0]; entries.len()];
    for entry in entries.iter() {
        let key = key(*entry);
        let word = words[(key / WORD_BITS) as usize];
        let bits_below = word.bits & ((1 << (key % WORD_BITS)) - 1);
        sorted[word.bits_before + bits_below.count_ones() as usize] = *entry;
    }
    *entries = sorted;
    true
}

/// The bits of 64 consecutive keys, and the number of bits that are set in all earlier words.
#[derive(Clone, Copy)]
struct RankedWord {
    bits: u64,
    bits_before: usize,
}

/// A stable counting sort by the low bits of `digit`. The length of `ends` must be a power of two. It receives the end
/// of each bucket.
#[inline(always)]
fn distribute<T: Copy>(from: &[T], to: &mut [T], ends: &mut [usize], digit: impl Fn(T) -> u64) {
    let mask = ends.len() - 1;
    ends.fill(0);
    for entry in from {
        ends[digit(*entry) as usize & mask] += 1;
    }

    // Turn the counts into the start of each bucket. Placing the entries then advances each start to its end.
    let mut total = 0;
    for end in ends.iter_mut() {
        let count = std::mem::replace(end, total);
        total += count;
    }

    for entry in from {
        let end = &mut ends[digit(*entry) as usize & mask];
        to[*end] = *entry;
        *end += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys in a scattered order, with both ends of a word among them, and words without any.
    fn dense_keys() -> Vec<u64> {
        let keys = (0..4096).map(|number| number * 1237 % 4096);
        keys.filter(|key| key % 5 != 1 && !(128..256).contains(key)).collect()
    }

    #[test]
    fn distinct_and_dense_keys_are_sorted_by_rank() {
        let mut keys = dense_keys();
        let mut expected = keys.clone();
        expected.sort_unstable();
        assert!(sort_by_rank(&mut keys, |key| key));
        assert_eq!(keys, expected);
    }

    #[test]
    fn a_repeated_or_distant_key_leaves_the_entries_unchanged() {
        for extra_key in [63, 1 << 40] {
            let mut keys = dense_keys();
            keys.push(extra_key);
            let before = keys.clone();
            assert!(!sort_by_rank(&mut keys, |key| key));
            assert_eq!(keys, before);
        }
    }
}
