//! The aborted transactions whose markers are in a segment: the content of its `.txnindex` file, which `read_committed`
//! readers search.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::abort_summaries::{AbortSummaries, BLOCK_LEN};
use super::append_only::{AppendOnlyVec, AtomicSlot};
use super::index::{AbortedTransaction, IndexError, TransactionIndex};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};
use crate::sys::io::storage::read_or_map;
use crate::sys::io::{Region, Storage};
use crate::sys::machine::sync::{AtomicI64, Mutex};

/// A search first tries whether its result is among this many last entries, as that of a fetch at the log end is.
const RECENT_ENTRIES: usize = 8;

/// The aborted transactions of one segment, in the order of their markers.
#[derive(Debug)]
pub(super) struct AbortedTransactions {
    entries: AbortEntries,
    /// Built and extended by the searches that need them, so an append does not pay for them.
    summaries: Mutex<AbortSummaries>,
}

/// The active segment keeps its entries in memory, 32 bytes each. Sealed segments read them from the file.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is one for each segment, on the heap")]
enum AbortEntries {
    /// The entries are in memory, where the writer can append to them.
    Written(AppendOnlyVec<TransactionSlot>),
    /// The entries are decoded from the bytes of the file when they are needed.
    Stored {
        base_offset: Offset,
        /// Every entry was checked, and is of a known version.
        file: Region,
    },
}

impl AbortedTransactions {
    fn new(entries: AbortEntries) -> Self {
        Self { entries, summaries: Mutex::default() }
    }

    pub(super) fn written(entries: impl IntoIterator<Item = AbortedTransaction>) -> Self {
        let list = AppendOnlyVec::default();
        entries.into_iter().for_each(|entry| list.push(entry));
        Self::new(AbortEntries::Written(list))
    }

    /// Loads the entries of a `.txnindex` file. A missing file has no entries.
    ///
    /// # Errors
    /// [`Error::Io`]; [`Error::Index`] for an entry of an unknown version.
    pub(super) fn stored(storage: &dyn Storage, path: &Path, base_offset: Offset) -> Result<Self, Error> {
        let file = match storage.open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Self::written([])),
            Err(e) => return Err(Error::io("open", path)(e)),
        };

        let file = read_or_map(&*file).map_err(Error::io("read", path))?;
        let fault = TransactionIndex::new(base_offset, &file).entries().find_map(Result::err);
        match fault {
            Some(fault) => Err(Error::Index { path: path.to_path_buf(), reason: fault.to_string() }),
            None => Ok(Self::new(AbortEntries::Stored { base_offset, file })),
        }
    }

    /// Detects a marker below the base offset, or a partial last entry.
    pub(super) fn fault(&self) -> Option<IndexError> {
        let AbortEntries::Stored { base_offset, file } = &self.entries else { return None };
        let index = TransactionIndex::new(*base_offset, file);
        if let Err(fault) = index.check() {
            return Some(fault);
        }
        let partial_entry = IndexError::Size { bytes: file.len(), entry_bytes: AbortedTransaction::BYTES };
        (index.trailing_bytes() > 0).then_some(partial_entry)
    }

    pub(super) fn is_in_memory(&self) -> bool {
        matches!(self.entries, AbortEntries::Written(_))
    }

    /// Appends entries, if the others are in memory. Only one thread may do so at a time.
    pub(super) fn extend(&self, new: &[AbortedTransaction]) {
        if let AbortEntries::Written(entries) = &self.entries {
            new.iter().for_each(|entry| entries.push(*entry));
        }
    }

    pub(super) fn len(&self) -> usize {
        match &self.entries {
            AbortEntries::Written(entries) => entries.len(),
            AbortEntries::Stored { file, .. } => file.len() / AbortedTransaction::BYTES,
        }
    }

    #[inline]
    pub(super) fn get(&self, number: usize) -> Option<AbortedTransaction> {
        match &self.entries {
            AbortEntries::Written(entries) => entries.get(number),
            AbortEntries::Stored { base_offset, file } => {
                TransactionIndex::new(*base_offset, file).get(number)
            }
        }
    }

    pub(super) fn last(&self) -> Option<AbortedTransaction> {
        self.get(self.len().checked_sub(1)?)
    }

    /// The number of the first entry whose marker is at or above `offset`.
    pub(super) fn first_from(&self, offset: Offset) -> usize {
        let is_before = |number| self.get(number).is_some_and(|entry| entry.last_offset < offset);
        let mut to = self.len();
        let recent = to.saturating_sub(RECENT_ENTRIES);
        let mut from = if is_before(recent) { recent + 1 } else { 0 }.min(to);
        while from < to {
            let middle = from.midpoint(to);
            if is_before(middle) {
                from = middle + 1;
            } else {
                to = middle;
            }
        }
        from
    }

    /// Adds to `found` the entries with a marker at or above `start`, and a first offset below `end`. Breaks if an
    /// entry shows that no later one, in any segment, has such a first offset.
    pub(super) fn collect(
        &self,
        start: Offset,
        end: Offset,
        found: &mut Vec<AbortedTransaction>,
    ) -> ControlFlow<()> {
        let len = self.len();
        let mut number = self.first_from(start);
        // The number of entries that were read in vain since the last one that was found.
        let mut misses = 0;
        while number < len
            && let Some(mut entry) = self.get(number)
        {
            // Each entry has the last stable offset as of its marker. A follower replica may have stored a value beyond
            // the marker, based on transactions that began later. That could end this search too early, so cap the
            // value.
            entry.last_stable_offset = entry.last_stable_offset.min(entry.last_offset.next());
            if entry.first_offset < end {
                found.push(entry);
                misses = 0;
            } else {
                misses += 1;
            }
            // Every transaction that began below `end` was decided before this marker.
            if entry.last_stable_offset >= end {
                return ControlFlow::Break(());
            }

            number += 1;
            if misses >= BLOCK_LEN.get() && number.is_multiple_of(BLOCK_LEN.get()) {
                number = self.skip(number, end);
            }
        }
        ControlFlow::Continue(())
    }

    /// Brings the summaries up to date, and [skips](AbortSummaries::skip) entries with them.
    #[inline(never)]
    fn skip(&self, number: usize, end: Offset) -> usize {
        let mut summaries = self.summaries.lock();
        summaries.extend(self.len(), |number| self.get(number));
        summaries.skip(number, end)
    }

    /// A copy without the entries whose marker is at or after `offset`.
    pub(super) fn truncated(&self, offset: Offset) -> Self {
        let len = self.first_from(offset);
        match &self.entries {
            AbortEntries::Written(entries) => Self::new(AbortEntries::Written(entries.prefix(len))),
            AbortEntries::Stored { .. } => Self::written((0..len).map_while(|number| self.get(number))),
        }
    }

    /// Iterates over the current entries from number `first` on, in the order of their markers.
    pub(super) fn iter_from(self: Arc<Self>, first: usize) -> impl Iterator<Item = AbortedTransaction> {
        (first..self.len()).map_while(move |number| self.get(number))
    }
}

/// The four fields of an [`AbortedTransaction`], as atomics.
#[derive(Debug, Default)]
pub(super) struct TransactionSlot([AtomicI64; 4]);

impl AtomicSlot for TransactionSlot {
    type Value = AbortedTransaction;

    fn store(&self, entry: AbortedTransaction) {
        let fields =
            [entry.producer_id.0, entry.first_offset.0, entry.last_offset.0, entry.last_stable_offset.0];
        for (slot, field) in self.0.iter().zip(fields) {
            slot.store(field, Ordering::Relaxed);
        }
    }

    fn load(&self) -> AbortedTransaction {
        let [producer_id, first_offset, last_offset, last_stable_offset] =
            [0, 1, 2, 3].map(|field: usize| self.0[field].load(Ordering::Relaxed));
        AbortedTransaction {
            producer_id: ProducerId(producer_id),
            first_offset: Offset(first_offset),
            last_offset: Offset(last_offset),
            last_stable_offset: Offset(last_stable_offset),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transaction n has offsets 2n and 2n + 1, unless it is `long`: pairs of a transaction and its first offset.
    fn entries(count: i64, long: &[(i64, i64)]) -> Vec<AbortedTransaction> {
        let entry = |number: i64| {
            let first = long.iter().find(|(long, _)| *long == number).map_or(2 * number, |(_, first)| *first);
            let still_open = long.iter().filter(|(long, _)| *long > number).map(|(_, first)| *first);
            AbortedTransaction {
                producer_id: ProducerId(number),
                first_offset: Offset(first),
                last_offset: Offset(2 * number + 1),
                last_stable_offset: Offset(still_open.fold(2 * number + 2, i64::min)),
            }
        };
        (0..count).map(entry).collect()
    }

    #[test]
    #[cfg_attr(miri, ignore = "is too slow there")]
    fn a_search_among_long_transactions_finds_what_a_scan_finds_while_the_index_grows() {
        // The last long transaction is still open at the end.
        let long = [(100, 2), (1023, 50), (1024, 700), (33_000, 1500), (39_990, 60_000), (50_000, 70_000)];
        let all = entries(40_000, &long);
        let index = AbortedTransactions::written([]);

        for len in [31, 32, 1024, 1500, 32_768, 40_000] {
            index.extend(&all[index.len()..len]);
            for start in (0..2 * len as i64).step_by(len / 20 + 1).chain(0..20).map(Offset) {
                let end = Offset(start.0 + 5);
                let mut found = Vec::new();
                let is_complete = index.collect(start, end, &mut found).is_break();

                let later = all[..len].iter().filter(|entry| entry.last_offset >= start);
                let expected =
                    Vec::from_iter(later.clone().filter(|entry| entry.first_offset < end).copied());
                assert_eq!(found, expected, "from {start} among {len}");
                assert_eq!(is_complete, later.clone().any(|entry| entry.last_stable_offset >= end));
            }
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "is too slow there")]
    fn a_search_skips_to_the_block_with_the_marker_of_a_long_transaction() {
        let index = AbortedTransactions::written(entries(40_000, &[(39_000, 0)]));
        assert_eq!(index.skip(64, Offset(10)), 38_976);
    }
}
