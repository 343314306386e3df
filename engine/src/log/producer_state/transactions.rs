//! Tracks the transactions that hold back a partition's last stable offset (Kafka's TxnMetadata, CompletedTxn).
//!
//! A transaction is *open* until its marker is in the log. It is then *ended* until the log *completes* it, which for
//! an abort must wait for the entry in the transaction index. Open and ended transactions are *undecided*. A completed
//! transaction is *unreplicated* until the high watermark passes its marker.

use std::collections::VecDeque;
use std::hint::select_unpredictable;

use crate::format::types::{Offset, ProducerId};
use crate::sys::threshold::Threshold;

/// Grace period in ms, beyond the maximum transaction timeout, before an idle transaction counts as late
/// (`ProducerStateManager.LATE_TRANSACTION_BUFFER_MS`).
pub const LATE_TRANSACTION_BUFFER_MS: i64 = 300_000;

/// A transaction whose marker is not in the log yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OngoingTransaction {
    /// The producer.
    pub producer_id: ProducerId,
    /// The newest epoch of the producer.
    pub producer_epoch: i16,
    /// Coordinator epoch of the producer's last marker, −1 if there was none.
    pub coordinator_epoch: i32,
    /// First offset of its data.
    pub first_offset: Offset,
    /// Timestamp of the producer's newest batch, ms, −1 = none.
    pub last_timestamp: i64,
}

impl OngoingTransaction {
    /// Whether the transaction has been idle for longer than `transaction.max.timeout.ms` plus
    /// [`LATE_TRANSACTION_BUFFER_MS`], so its coordinator should have ended it. False if it has no timestamp.
    pub fn is_late(&self, now_ms: i64, max_transaction_timeout_ms: i64) -> bool {
        let idle_ms_max = max_transaction_timeout_ms.saturating_add(LATE_TRANSACTION_BUFFER_MS);
        self.last_timestamp > 0 && now_ms.saturating_sub(self.last_timestamp) > idle_ms_max
    }
}

/// A transaction that ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletedTransaction {
    /// The producer.
    pub producer_id: ProducerId,
    /// First offset of its data.
    pub first_offset: Offset,
    /// Offset of its marker.
    pub last_offset: Offset,
    /// Whether the marker is an ABORT, which requires an entry in the transaction index.
    pub is_aborted: bool,
    /// First offset of the oldest transaction, of any producer, still open at the marker; or the offset after
    /// the marker if there is none. All transactions below it are decided.
    pub last_stable_offset: Offset,
}

/// An entry of the transaction index (Kafka's AbortedTxn).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The producer.
    pub producer_id: ProducerId,
    /// First offset of its data in this partition.
    pub first_offset: Offset,
    /// Offset of its ABORT marker.
    pub last_offset: Offset,
    /// The last stable offset after it.
    pub last_stable_offset: Offset,
}

impl CompletedTransaction {
    /// The transaction index entry; `None` for a committed transaction.
    pub fn aborted(&self) -> Option<AbortedTransaction> {
        let Self { producer_id, first_offset, last_offset, is_aborted, last_stable_offset } = *self;
        is_aborted.then_some(AbortedTransaction {
            producer_id,
            first_offset,
            last_offset,
            last_stable_offset,
        })
    }
}

/// The open, ended and unreplicated transactions of a partition. A producer has at most one open transaction.
#[derive(Clone, Debug, Default)]
pub(super) struct TransactionTracker {
    open: OpenQueue,
    /// First offsets of transactions that have a marker and await [`complete`](Self::complete).
    ended: VecDeque<Offset>,
    /// Marker offset and first offset of unreplicated transactions, in marker order. A transaction that begins after
    /// another and ends before it cannot affect the last stable offset. Such a *nested* transaction is dropped, so the
    /// first offsets ascend too.
    pub(super) unreplicated: VecDeque<(Offset, Offset)>,
}

impl TransactionTracker {
    pub(super) fn begin(&mut self, producer_id: ProducerId, first_offset: Offset) {
        self.open.begin(producer_id, first_offset);
    }

    /// Drops an open transaction without ending it.
    pub(super) fn forget(&mut self, first_offset: Offset) {
        self.open.end(first_offset);
    }

    /// Records a transaction's marker. Transactions that start after the marker must not be registered yet.
    #[inline]
    pub(super) fn end(
        &mut self,
        producer_id: ProducerId,
        first_offset: Offset,
        marker: Offset,
        is_aborted: bool,
    ) -> CompletedTransaction {
        self.open.end(first_offset);
        self.ended.push_back(first_offset);
        CompletedTransaction {
            producer_id,
            first_offset,
            last_offset: marker,
            is_aborted,
            last_stable_offset: self.open.first_offset().unwrap_or(marker.next()),
        }
    }

    /// Like [`end`](Self::end) for each of the transactions, and fills in their last stable offsets.
    ///
    /// The next call must be [`complete_all`](Self::complete_all) or [`leave_undecided`](Self::leave_undecided).
    /// Usually it is the former, which would remove the transactions from `ended` at once. To save that work, they are
    /// added to `ended` only if it already has other transactions. Both of those methods tell from `ended` which case
    /// it was.
    pub(super) fn end_all(&mut self, transactions: &mut [CompletedTransaction]) {
        let OpenQueue { queue, gaps } = &mut self.open;

        // Fast path: transactions usually end in the order in which they began, so they match the front of the queue.
        // This needs a queue without gaps. With gaps, it looks at no entry, and the slow path does all the work.
        let usable_len = if *gaps == 0 { queue.len() } else { 0 };
        let mut open_offsets = queue.range(..usable_len).map(|(first, _)| *first);
        let mut oldest_open = open_offsets.next();
        let mut count = 0;
        while let Some(ended) =
            transactions.get_mut(count).filter(|ended| oldest_open == Some(ended.first_offset))
        {
            oldest_open = open_offsets.next();
            ended.last_stable_offset = oldest_open.unwrap_or(ended.last_offset.next());
            count += 1;
        }
        queue.drain(..count);

        // Slow path, for the remaining transactions.
        for group in transactions[count..].chunks_mut(SEARCHES_MAX) {
            self.open.end_group(group);
        }

        if !self.ended.is_empty() {
            self.ended.extend(transactions.iter().map(|ended| ended.first_offset));
        }
    }

    /// Makes sure that the transactions of the last [`end_all`](Self::end_all) are in `ended`, because they cannot be
    /// completed. If `ended` is not empty, `end_all` has added them already.
    pub(super) fn leave_undecided(&mut self, transactions: &[CompletedTransaction]) {
        if self.ended.is_empty() {
            self.ended.extend(transactions.iter().map(|ended| ended.first_offset));
        }
    }

    /// Moves a transaction from `ended` to `unreplicated`. Returns false if it has not ended, or was already completed.
    #[inline(always)]
    pub(super) fn complete(&mut self, transaction: &CompletedTransaction) -> bool {
        let first_offset = transaction.first_offset;
        if self.ended.front() == Some(&first_offset) {
            self.ended.pop_front();
        } else if let Some(number) = self.ended.iter().position(|ended| *ended == first_offset) {
            self.ended.remove(number);
        } else {
            return false;
        }
        self.add_unreplicated(transaction);
        true
    }

    /// Adds a completed transaction, and drops the unreplicated ones that are nested inside it.
    #[inline(always)]
    fn add_unreplicated(
        &mut self,
        &CompletedTransaction { first_offset, last_offset, .. }: &CompletedTransaction,
    ) {
        while self.unreplicated.back().is_some_and(|(_, first)| *first > first_offset) {
            self.unreplicated.pop_back();
        }
        self.unreplicated.push_back((last_offset, first_offset));
    }

    /// Like [`complete`](Self::complete) for each of the transactions that have just ended.
    #[inline]
    pub(super) fn complete_all(&mut self, transactions: &[CompletedTransaction]) {
        if !self.ended.is_empty() {
            // In this case they have been added to `ended` too, so they must be removed from it.
            for transaction in transactions {
                self.complete(transaction);
            }
            return;
        }
        match transactions {
            // Fast path: none of them is nested in another.
            [first, rest @ ..] if transactions.is_sorted_by_key(|ended| ended.first_offset) => {
                self.add_unreplicated(first);
                self.unreplicated.extend(rest.iter().map(|ended| (ended.last_offset, ended.first_offset)));
            }
            _ => transactions.iter().for_each(|transaction| self.add_unreplicated(transaction)),
        }
    }

    /// Drops transactions whose marker is below `offset`, and so is replicated or deleted.
    pub(super) fn remove_unreplicated_below(&mut self, offset: Offset) {
        while self.unreplicated.front().is_some_and(|(marker, _)| *marker < offset) {
            self.unreplicated.pop_front();
        }
    }

    pub(super) fn first_undecided_offset(&self) -> Option<Offset> {
        self.open.first_offset().into_iter().chain(self.ended.iter().copied()).min()
    }

    pub(super) fn first_unstable_offset(&self) -> Option<Offset> {
        let unreplicated = self.unreplicated.front().map(|(_, first)| *first);
        self.first_undecided_offset().into_iter().chain(unreplicated).min()
    }

    /// First offsets and producers of the open transactions, by first offset.
    pub(super) fn open(&self) -> impl Iterator<Item = (Offset, ProducerId)> {
        self.open.iter()
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Open transactions in ascending order of first offset. They start and end in roughly FIFO order, so this is
/// a queue; ending one in the middle leaves a gap.
#[derive(Clone, Debug, Default)]
struct OpenQueue {
    /// The first offset and producer of each transaction. [`GAP`] marks a gap, which is never at the front.
    queue: VecDeque<(Offset, ProducerId)>,
    /// The number of gaps in `queue`.
    gaps: usize,
}

/// Stands in for the producer of an ended transaction. An `Option` would make the queue half as large again.
const GAP: ProducerId = ProducerId(i64::MIN);
/// The queue is not compacted until it has more gaps than this. Simulation tests may use 0 instead.
const GAPS_MIN: Threshold<usize> = Threshold::new(32, &[0]);
/// The most transactions that are searched for together.
const SEARCHES_MAX: usize = 32;

impl OpenQueue {
    fn begin(&mut self, producer_id: ProducerId, first_offset: Offset) {
        let index = match self.queue.back() {
            Some((last, _)) if *last >= first_offset => {
                self.queue.partition_point(|(first, _)| *first < first_offset)
            }
            _ => self.queue.len(),
        };
        self.queue.insert(index, (first_offset, producer_id));
    }

    #[inline(always)]
    fn end(&mut self, first_offset: Offset) {
        if self.gaps == 0 && self.first_offset() == Some(first_offset) {
            self.queue.pop_front();
        } else {
            self.end_out_of_order(first_offset);
        }
    }

    #[inline(never)]
    fn end_out_of_order(&mut self, first_offset: Offset) {
        let index = match self.queue.front() {
            Some((first, _)) if *first == first_offset => 0,
            _ => self.queue.partition_point(|(first, _)| *first < first_offset),
        };
        self.end_at(index, first_offset);
        self.compact_if_due();
    }

    /// Ends up to [`SEARCHES_MAX`] transactions in turn, and fills in their last stable offsets.
    fn end_group(&mut self, transactions: &mut [CompletedTransaction]) {
        // A binary search in a long queue waits for memory at each step. So all searches take each step together, and
        // their cache misses overlap. Each result is among the `len` elements from its index.
        let mut indexes = [0; SEARCHES_MAX];
        let mut len = self.queue.len();
        while len > 1 {
            let half = len / 2;
            for (index, ended) in indexes.iter_mut().zip(&*transactions) {
                let (middle, _) = self.queue[*index + half];
                *index = select_unpredictable(middle <= ended.first_offset, *index + half, *index);
            }
            len -= half;
        }

        // The indexes count from the front as it was during the search.
        let searched_len = self.queue.len();
        for (index, ended) in indexes.into_iter().zip(transactions) {
            let removed = searched_len - self.queue.len();
            self.end_at(index.saturating_sub(removed), ended.first_offset);
            ended.last_stable_offset = self.first_offset().unwrap_or(ended.last_offset.next());
        }
        self.compact_if_due();
    }

    /// Turns the element at `index` into a gap, if it is the transaction with this first offset. Removes the gaps at
    /// the front.
    #[inline(always)]
    fn end_at(&mut self, index: usize, first_offset: Offset) {
        if let Some((first, producer)) = self.queue.get_mut(index)
            && *first == first_offset
            && *producer != GAP
        {
            *producer = GAP;
            self.gaps += 1;
        }

        while self.queue.front().is_some_and(|(_, producer)| *producer == GAP) {
            self.queue.pop_front();
            self.gaps -= 1;
        }
    }

    /// Removes all gaps once they make up half of the queue.
    fn compact_if_due(&mut self) {
        if self.gaps > GAPS_MIN.get().max(self.queue.len() / 2) {
            self.queue.retain(|(_, producer)| *producer != GAP);
            self.gaps = 0;
        }
    }

    fn first_offset(&self) -> Option<Offset> {
        let (first, producer) = self.queue.front()?;
        debug_assert!(*producer != GAP, "the ended transaction at {first} holds back the last stable offset");
        Some(*first)
    }

    fn iter(&self) -> impl Iterator<Item = (Offset, ProducerId)> {
        self.queue.iter().copied().filter(|(_, producer)| *producer != GAP)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn transactions_that_end_out_of_order_get_the_last_stable_offsets_of_a_sorted_set() {
        const OPEN: i64 = if cfg!(miri) { 101 } else { 1009 };
        for (stride, group_len) in [(1, 7), (2, 1), (OPEN - 1, 33), (37, 64), (37, 2000)] {
            let mut tracker = TransactionTracker::default();
            let mut open = BTreeSet::from_iter((0..OPEN).map(|number| Offset(3 * number)));
            open.iter().for_each(|first| tracker.begin(ProducerId(first.0), *first));

            // `OPEN` is prime, so every stride reaches each transaction once.
            let ended = |step: i64| CompletedTransaction {
                producer_id: ProducerId(3 * (step * stride % OPEN)),
                first_offset: Offset(3 * (step * stride % OPEN)),
                last_offset: Offset(10_000 + step),
                is_aborted: true,
                last_stable_offset: Offset(-1),
            };
            for group in Vec::from_iter((0..OPEN).map(ended)).chunks_mut(group_len) {
                tracker.end_all(group);
                for ended in &*group {
                    open.remove(&ended.first_offset);
                    let expected = open.first().copied().unwrap_or(ended.last_offset.next());
                    assert_eq!(ended.last_stable_offset, expected, "stride {stride}, groups of {group_len}");
                }
                assert!(tracker.open().map(|(first, _)| first).eq(open.iter().copied()));
            }
        }
    }
}
