//! Matches transactional offset commits with their markers, while the scan's [steps](crate::replay::scan) arrive in any order.
//!
//! A *value* is the record of an offset commit. It has the effect `Commit` from the start, even while it is undecided.
//! The producer's next marker decides a value, and is usually in the same step. What a step leaves undecided is
//! summarized as a [`LogSpan`], which has two things for each producer:
//!
//! - its first marker, which decides its values before the span;
//! - its values after its last marker, which are *held* until a later span has a marker.
//!
//! Adjacent spans are joined as soon as both exist, so memory depends on the open transactions and not on the length of
//! the log. The functions here return `None` only if copies of records would exceed 4 GiB.
//!
//! An update's *effect* tells the map of offsets what to do. The map counts every value in the log exactly once, even
//! if the value is aborted or superseded:
//!
//! | effect | the map |
//! |---|---|
//! | `Commit` | counts the value and stores it |
//! | `Uncommitted` | only counts the value |
//! | `LateCommit` | only stores the value, which it has already counted as `Uncommitted` |
//! | `Superseded` | only counts the values of a row that the [filter](super::repeats) has dropped |
//! | `Delete` | records the tombstone, which never waits for a marker |
//! | `Removed` | does not get the update; this effect marks the entries to remove from a list |

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::hash_map::{Entry, HashMap};
use std::ops::Range;

use super::update::{Effect, RecordBuffers, Update};
use crate::format::types::{Offset, ProducerId};
use crate::sys::producer_hash::ProducerHash;

/// The number and size of the buffers that a thread keeps for reuse.
const SPARE_MAX: usize = 1024;
const SPARE_BYTES_MAX: usize = 4 << 10;

/// A batch that has a producer id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProducerEvent {
    Data(DataBatch),
    Marker { producer_id: ProducerId, committed: bool },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DataBatch {
    pub(super) producer_id: ProducerId,
    pub(super) producer_epoch: i16,
    pub(super) is_transactional: bool,
    pub(super) offset: Offset,
    pub(super) timestamp_ms: i64,
    /// The range of its records among the updates of its step. They may include tombstones.
    pub(super) updates: Range<usize>,
}

/// Updates with their own copy of their keys and values, in the same order.
#[derive(Debug, Default)]
pub(super) struct Copies {
    pub(super) updates: Vec<Update>,
    bytes: Vec<u8>,
}

impl Copies {
    pub(super) fn buffers(&self) -> RecordBuffers<'_> {
        // The first buffer would be the scanned log, to which no copy refers.
        [&[], &self.bytes]
    }

    fn clear(&mut self) {
        self.updates.clear();
        self.bytes.clear();
    }

    /// Copies updates whose records are consecutive in one buffer. `new_effect` maps an update's effect to that of its
    /// copy, or to `None` to drop the update. Returns `None` if the copies would exceed 4 GiB.
    fn add(
        &mut self,
        updates: &[Update],
        buffers: &RecordBuffers<'_>,
        new_effect: impl Fn(Effect) -> Option<Effect>,
    ) -> Option<()> {
        let (Some(first), Some(last)) = (updates.first(), updates.last()) else { return Some(()) };
        let bytes = &buffers[usize::from(first.is_copied)][first.key_at as usize..last.end()];
        u32::try_from(self.bytes.len() + bytes.len()).ok()?;
        // The distance by which each key's position changes. It wraps if the new position is lower.
        let shift = (self.bytes.len() as u32).wrapping_sub(first.key_at);
        self.bytes.extend_from_slice(bytes);

        // Usually all updates are kept. Copying them all and then adjusting each takes fewer instructions than building
        // them one by one.
        let start = self.updates.len();
        self.updates.extend_from_slice(updates);
        let mut has_dropped = false;
        for update in &mut self.updates[start..] {
            update.key_at = update.key_at.wrapping_add(shift);
            update.is_copied = true;
            update.effect = new_effect(update.effect).unwrap_or(Effect::Removed);
            has_dropped |= update.effect == Effect::Removed;
        }
        if has_dropped {
            self.updates.extract_if(start.., |update| update.effect == Effect::Removed).for_each(drop);
        }
        Some(())
    }
}

/// The updates of the transactions whose marker one thread has just found. They are ready to be applied.
#[derive(Debug, Default)]
pub(super) struct Ended {
    pub(super) copies: Copies,
    /// The emptied buffers of those transactions, for the next ones.
    pub(super) spare: Vec<Copies>,
}

impl Ended {
    pub(super) fn clear(&mut self) {
        self.copies.clear();
    }

    /// Keeps the buffers of an ended transaction for reuse, within the limits.
    fn recycle(&mut self, mut buffers: Copies) {
        if self.spare.len() < SPARE_MAX && buffers.bytes.capacity() <= SPARE_BYTES_MAX {
            buffers.clear();
            self.spare.push(buffers);
        }
    }
}

/// A transaction whose marker has not been found.
#[derive(Debug)]
pub(super) struct UndecidedTransaction {
    /// Its first batch.
    pub(super) first: DataBatch,
    /// The epoch of its last batch.
    pub(super) producer_epoch: i16,
    /// Its values, with the effects that they have if it commits.
    pub(super) held: Copies,
    /// The number of updates when repeated keys were last removed.
    distinct: usize,
}

impl UndecidedTransaction {
    fn new(first: &DataBatch, held: Copies) -> Self {
        Self { first: first.clone(), producer_epoch: first.producer_epoch, held, distinct: 0 }
    }

    /// Copies the held updates to `ended`, from where they are applied: as committed values, or else only to be
    /// counted.
    fn copy_to(&self, ended: &mut Ended, is_committed: bool) -> Option<()> {
        // A value that is not committed is only counted. A `LateCommit` was counted before, so it is dropped.
        let count_only = |effect| (effect == Effect::Commit).then_some(Effect::Uncommitted);
        ended.copies.add(&self.held.updates, &self.held.buffers(), |effect| {
            if is_committed { Some(effect) } else { count_only(effect) }
        })
    }

    /// Keeps only the last value of each key, which bounds the memory of a long transaction.
    fn remove_repeated(&mut self, ended: &mut Ended) -> Option<()> {
        // The map must also count the values that are about to be removed. So let it count all values now.
        let is_committed = false;
        self.copy_to(ended, is_committed)?;

        // Sort the newest value of each key first, because that is the one that `dedup_by_key` keeps.
        let Copies { mut updates, bytes } = std::mem::take(&mut self.held);
        let buffers = [&[], &bytes[..]];
        updates.sort_unstable_by_key(|update| (update.hash, update.key(&buffers), Reverse(update.offset)));
        updates.dedup_by_key(|update| update.key(&buffers));
        self.distinct = updates.len();

        // The remaining records are no longer consecutive, so copy them one at a time. They have now been counted.
        updates.chunks(1).try_for_each(|update| self.held.add(update, &buffers, |_| Some(Effect::LateCommit)))
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.held.updates[..]) + self.held.bytes.len()
    }
}

/// Where a span starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpanStart {
    /// After a part of the log that has not arrived yet.
    AfterGap,
    LogStart,
}

/// What a range of the log leaves undecided.
#[derive(Debug)]
pub(super) struct LogSpan {
    /// The range, as byte positions in the concatenated segments.
    addresses: Range<u64>,
    /// Whether each producer's first marker commits.
    first_markers: HashMap<ProducerId, bool, ProducerHash>,
    /// Each producer's values after its last marker.
    open: HashMap<ProducerId, UndecidedTransaction, ProducerHash>,
    /// The memory of `open`.
    bytes: usize,
}

impl LogSpan {
    fn new(addresses: Range<u64>, hash: ProducerHash) -> Self {
        Self {
            addresses,
            first_markers: HashMap::with_hasher(hash),
            open: HashMap::with_hasher(hash),
            bytes: 0,
        }
    }

    /// Summarizes a step. In `updates`, it marks the aborted values as uncommitted, and moves the undecided ones to
    /// the span. It reuses the empty buffers in `spare` for them.
    pub(super) fn of(
        addresses: Range<u64>,
        hash: ProducerHash,
        events: &[ProducerEvent],
        updates: &mut Vec<Update>,
        buffers: &RecordBuffers<'_>,
        spare: &mut Vec<Copies>,
    ) -> Option<Self> {
        let mut span = Self::new(addresses, hash);
        span.first_markers.reserve(events.len() / 2);

        let mut undecided = Vec::new();
        // Go backwards, so that `first_markers` always has each producer's next marker.
        for event in events.iter().rev() {
            match event {
                ProducerEvent::Marker { producer_id, committed } => {
                    span.first_markers.insert(*producer_id, *committed);
                }
                ProducerEvent::Data(batch) => match span.first_markers.get(&batch.producer_id) {
                    // The transaction commits, so its values keep their effect.
                    Some(true) => {}
                    // The transaction aborts.
                    Some(false) => set_effect(&mut updates[batch.updates.clone()], Effect::Uncommitted),
                    // The marker is not in this step.
                    None => undecided.push(batch),
                },
            }
        }

        // Move the values of the undecided batches to the span, in log order. `undecided` is in reverse order.
        span.open.reserve(undecided.len());
        let first_held = undecided.last().map_or(updates.len(), |batch| batch.updates.start);
        for batch in undecided.into_iter().rev() {
            let open = span
                .open
                .entry(batch.producer_id)
                .or_insert_with(|| UndecidedTransaction::new(batch, spare.pop().unwrap_or_default()));
            open.producer_epoch = batch.producer_epoch;
            let batch_updates = &mut updates[batch.updates.clone()];
            let values_only = |effect: Effect| (effect == Effect::Commit).then_some(effect);
            open.held.add(batch_updates, buffers, values_only)?;
            set_effect(batch_updates, Effect::Removed);
        }

        updates.extract_if(first_held.., |update| update.effect == Effect::Removed).for_each(drop);
        span.bytes = span.open.values().map(UndecidedTransaction::bytes).sum();
        Some(span)
    }

    /// Extends the span by a later one, and adds the updates that this decides to `ended`. `start` is where `self`
    /// starts.
    fn join(&mut self, next: Self, start: SpanStart, ended: &mut Ended) -> Option<()> {
        self.addresses.end = next.addresses.end;

        // The first markers of the later span end the open transactions of this one.
        for (producer_id, is_committed) in next.first_markers {
            if let Some(open) = self.open.remove(&producer_id) {
                self.bytes -= open.bytes();
                open.copy_to(ended, is_committed)?;
                ended.recycle(open.held);
            }
            // Keep the marker only if earlier commits can still arrive.
            if start == SpanStart::AfterGap {
                self.first_markers.entry(producer_id).or_insert(is_committed);
            }
        }

        // Each open transaction of the later span is either new, or continues one that is still open in this span.
        for (producer_id, later) in next.open {
            let open = match self.open.entry(producer_id) {
                Entry::Vacant(entry) => entry.insert(later),
                Entry::Occupied(entry) => {
                    let open = entry.into_mut();
                    self.bytes -= open.bytes();
                    open.producer_epoch = later.producer_epoch;
                    let same_effect = Some;
                    open.held.add(&later.held.updates, &later.held.buffers(), same_effect)?;
                    // Waiting until the updates have doubled keeps the amortized cost of sorting them low.
                    if open.held.updates.len() > 2 * open.distinct {
                        open.remove_repeated(ended)?;
                    }
                    open
                }
            };
            self.bytes += open.bytes();
        }
        Some(())
    }
}

/// Changes the effect of values, but not of tombstones, which never wait for a marker.
fn set_effect(updates: &mut [Update], effect: Effect) {
    updates
        .iter_mut()
        .filter(|update| update.effect == Effect::Commit)
        .for_each(|update| update.effect = effect);
}

/// The spans of a partition so far.
#[derive(Debug)]
pub(super) struct TransactionSpans {
    /// The span from the start of the log.
    first: LogSpan,
    /// The other spans, by their first address. Before each is a gap: a part of the log that has not arrived yet.
    later: BTreeMap<u64, LogSpan>,
}

impl TransactionSpans {
    pub(super) fn new(start: u64, hash: ProducerHash) -> Self {
        Self { first: LogSpan::new(start..start, hash), later: BTreeMap::new() }
    }

    /// Adds a span and joins it with its neighbours. The updates that this decides go to `ended`.
    pub(super) fn add(&mut self, mut span: LogSpan, ended: &mut Ended) -> Option<()> {
        let Range { start, end } = span.addresses;
        if start == end {
            return Some(());
        }

        if let Some(next) = self.later.remove(&end) {
            span.join(next, SpanStart::AfterGap, ended)?;
        }

        if let Some((_, previous)) = self.later.range_mut(..start).next_back()
            && previous.addresses.end == start
        {
            return previous.join(span, SpanStart::AfterGap, ended);
        }
        if self.first.addresses.end == start {
            return self.first.join(span, SpanStart::LogStart, ended);
        }
        self.later.insert(start, span);
        Some(())
    }

    /// Joins all spans, across any ranges that were not read, and takes out the open transactions, without repeated
    /// keys.
    pub(super) fn finish(&mut self, ended: &mut Ended) -> Option<Vec<UndecidedTransaction>> {
        for span in std::mem::take(&mut self.later).into_values() {
            self.first.join(span, SpanStart::LogStart, ended)?;
        }

        let mut still_open = Vec::new();
        for (_, mut open) in self.first.open.drain() {
            open.remove_repeated(ended)?;
            still_open.push(open);
        }
        Some(still_open)
    }

    /// The memory of the held commits and markers.
    pub(super) fn bytes(&self) -> usize {
        let bytes =
            |span: &LogSpan| span.bytes + span.first_markers.capacity() * size_of::<(ProducerId, bool)>();
        self.later.values().chain([&self.first]).map(bytes).sum()
    }
}
