//! Sorting and collecting for code outside the hot paths, at a small cost in build time.
//!
//! The standard library's sort is compiled again for each element type and closure, and so is the one inside `collect`
//! into a `BTreeMap` or `BTreeSet`. Each copy has about 10 kB of code to optimise. The methods here share a single copy.

use std::cmp::Ordering;

/// Stable sorts with the results of [`slice::sort`] and its variants. They allocate a `usize` for each element, and
/// compare through a pointer.
pub trait ColdSort<T> {
    /// Sorts with a comparison.
    fn cold_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts by a key, which is computed for each comparison.
    fn cold_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.cold_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// Sorts in ascending order.
    fn cold_sort(&mut self)
    where
        T: Ord,
    {
        self.cold_sort_by(T::cmp);
    }
}

impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() > 1 {
            let sources = sorted_indexes(self.len(), &mut |one, other| compare(&self[one], &self[other]));
            permute(sources, &mut |one, other| self.swap(one, other));
        }
    }
}

#[inline(never)]
fn sorted_indexes(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indexes: Vec<usize> = (0..len).collect();
    indexes.sort_by(|one, other| compare(*one, *other));
    indexes
}

/// Moves the element at `sources[n]` to position `n`, for each `n`.
#[inline(never)]
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        // Follow the cycle through `start`. Each swap completes one position, and carries the element from `start` on to
        // the next. A complete position is marked as its own source.
        let mut position = start;
        while sources[position] != start {
            let source = sources[position];
            swap(position, source);
            sources[position] = position;
            position = source;
        }
        sources[position] = position;
    }
}

/// `collect` for B-trees.
pub trait ColdCollect: Iterator + Sized {
    /// Inserts the items one by one, without sorting them first. Of equal keys, the last value is kept, as in `collect`.
    fn cold_collect<C: Default + Extend<Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> ColdCollect for I {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// The keys are the digits of a number in base 5, so they cover every permutation and every pattern of ties.
    #[test]
    fn every_short_list_is_sorted_as_by_the_stable_sort() {
        for len in 0..=5 {
            for number in 0..5_u32.pow(len) {
                let mut items: Vec<_> = (0..len).map(|at| (number / 5_u32.pow(at) % 5, at)).collect();
                let mut expected = items.clone();
                expected.sort_by_key(|(key, _)| *key);
                items.cold_sort_by_key(|(key, _)| *key);
                assert_eq!(items, expected);
            }
        }
    }

    #[test]
    fn a_map_keeps_the_last_value_of_a_key() {
        let map: BTreeMap<_, _> = [(2, 'a'), (1, 'b'), (2, 'c')].into_iter().cold_collect();
        assert_eq!(Vec::from_iter(map), [(1, 'b'), (2, 'c')]);
    }
}
