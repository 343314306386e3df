//! Lets a search of a transaction index skip the entries that cannot matter to it.
//!
//! A fetch lists the aborted transactions that began below its end offset. Its search ends at the first entry whose
//! last stable offset has reached that end. While a long transaction is open, no entry does, and the search would read
//! every abort up to that transaction's marker.
//!
//! So the entries are summarised in a tree. Level 0 has a summary for each *block* of entries, and each further level
//! has one for each block of the summaries below it. Only full blocks have a summary, so it never changes.

use super::index::AbortedTransaction;
use crate::format::types::Offset;
use crate::sys::threshold::Threshold;

/// The number of entries or summaries in a block. The values in brackets are alternatives for tests.
pub(super) const BLOCK_LEN: Threshold<usize> = Threshold::new(32, &[2, 3]);

/// The bounds of some consecutive entries.
#[derive(Clone, Copy, Debug)]
struct Summary {
    min_first_offset: Offset,
    max_last_stable_offset: Offset,
}

impl Summary {
    const EMPTY: Self = Self { min_first_offset: Offset(i64::MAX), max_last_stable_offset: Offset(i64::MIN) };

    fn of(entry: AbortedTransaction) -> Self {
        Self { min_first_offset: entry.first_offset, max_last_stable_offset: entry.last_stable_offset }
    }

    fn merge(self, other: Self) -> Self {
        Self {
            min_first_offset: self.min_first_offset.min(other.min_first_offset),
            max_last_stable_offset: self.max_last_stable_offset.max(other.max_last_stable_offset),
        }
    }

    /// Whether no entry begins below `end`, and none ends a search up to `end`.
    fn can_skip(self, end: Offset) -> bool {
        self.min_first_offset >= end && self.max_last_stable_offset < end
    }
}

/// The tree for one transaction index. It takes about half a byte for each entry, and is empty until a search needs it.
#[derive(Debug, Default)]
pub(super) struct AbortSummaries {
    levels: Vec<Vec<Summary>>,
}

impl AbortSummaries {
    /// Summarises the full blocks among `len` entries that have no summary yet. `entry` returns an entry by its number.
    pub(super) fn extend(&mut self, len: usize, entry: impl Fn(usize) -> Option<AbortedTransaction>) {
        let block_len = BLOCK_LEN.get();
        let blocks = self.levels.first().map_or(0, Vec::len);
        for block in blocks..len / block_len {
            let entries = (block * block_len..(block + 1) * block_len).filter_map(&entry);
            self.push(0, entries.map(Summary::of).fold(Summary::EMPTY, Summary::merge));
        }
    }

    /// Adds a summary to a level, and one to the level above if that fills a block.
    fn push(&mut self, level: usize, summary: Summary) {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        let summaries = &mut self.levels[level];
        summaries.push(summary);

        if summaries.len().is_multiple_of(BLOCK_LEN.get()) {
            let block = summaries.iter().rev().take(BLOCK_LEN.get());
            let above = block.copied().fold(Summary::EMPTY, Summary::merge);
            self.push(level + 1, above);
        }
    }

    /// The number of the entry at which a search up to `end` continues, if it has reached entry `number`, which must be
    /// the first of a block. Cost: at most two blocks of summaries on each level.
    pub(super) fn skip(&self, number: usize, end: Offset) -> usize {
        let block_len = BLOCK_LEN.get();
        debug_assert!(number.is_multiple_of(block_len));
        let can_skip = |level: usize, index: usize| {
            let summary = self.levels.get(level).and_then(|summaries| summaries.get(index));
            summary.is_some_and(|summary| summary.can_skip(end))
        };

        let mut level = 0;
        let mut index = number / block_len;
        loop {
            if index.is_multiple_of(block_len) && can_skip(level + 1, index / block_len) {
                level += 1;
                index /= block_len;
            } else if can_skip(level, index) {
                index += 1;
            } else if level > 0 {
                level -= 1;
                index *= block_len;
            } else {
                return index * block_len;
            }
        }
    }
}
