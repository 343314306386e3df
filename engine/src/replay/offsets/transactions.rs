//! Matches transactional offset commits with their markers, while the chunks of the log arrive in any order.
//!
//! A *chunk* is the range of the log that one thread scans at a time, and an *update* is one of its records. The
//! producer's next marker decides a commit, and is usually in the same chunk. What a chunk leaves undecided is
//! summarized as a [`LogSpan`], which has two things for each producer:
//!
//! - its first marker, which decides its commits before the span;
//! - its commits after its last marker, which are *held* until a later span has a marker.
//!
//! Adjacent spans are joined as soon as both exist, so memory depends on the open transactions and not on the length of
//! the log. The functions here return `None` only if copies of records would exceed 4 GiB.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::hash_map::{Entry, HashMap};
use std::ops::Range;

use super::update::{Effect, RecordBuffers, Update};
use crate::producer_state::ProducerHash;
use crate::types::{Offset, ProducerId};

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
    /// The range of its records among the updates of its chunk. They may include tombstones.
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

    /// Copies updates whose records are consecutive in one buffer. `effect` gives each copy its effect, or `None` to
    /// drop it. Returns `None` if the copies would exceed 4 GiB.
    fn add(
        &mut self,
        updates: &[Update],
        buffers: &RecordBuffers<'_>,
        effect: impl Fn(Effect) -> Option<Effect>,
    ) -> Option<()> {
        let (Some(first), Some(last)) = (updates.first(), updates.last()) else { return Some(()) };
        let bytes = &buffers[usize::from(first.is_copied)][first.key_at as usize..last.end()];
        u32::try_from(self.bytes.len() + bytes.len()).ok()?;
        let shift = (self.bytes.len() as u32).wrapping_sub(first.key_at);
        self.bytes.extend_from_slice(bytes);

        // Usually all updates are kept. Copying them all and then adjusting each takes fewer instructions than building
        // them one by one. `Held` here only marks the ones to drop.
        let start = self.updates.len();
        self.updates.extend_from_slice(updates);
        let mut has_dropped = false;
        for update in &mut self.updates[start..] {
            update.key_at = update.key_at.wrapping_add(shift);
            update.is_copied = true;
            update.effect = effect(update.effect).unwrap_or(Effect::Held);
            has_dropped |= update.effect == Effect::Held;
        }
        if has_dropped {
            self.updates.extract_if(start.., |update| update.effect == Effect::Held).for_each(drop);
        }
        Some(())
    }
}

/// The updates of the transactions whose marker one thread has just found. They are ready to be applied.
#[derive(Debug, Default)]
pub(super) struct Ended {
    pub(super) copies: Copies,
    /// The emptied buffers of those transactions, for the next ones.
    spare: Vec<Copies>,
}

impl Ended {
    pub(super) fn clear(&mut self) {
        self.copies.clear();
    }

    /// Keeps the buffers of an ended transaction for reuse, within the limits.
    fn keep(&mut self, mut buffers: Copies) {
        if self.spare.len() < SPARE_MAX && buffers.bytes.capacity() <= SPARE_BYTES_MAX {
            buffers.clear();
            self.spare.push(buffers);
        }
    }
}

/// A transaction whose marker has not been found.
#[derive(Debug)]
pub(super) struct UndecidedTransaction {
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

    /// Adds the transaction's updates to `ended`, as committed or as aborted.
    fn end(&self, commits: bool, ended: &mut Ended) -> Option<()> {
        // After an abort, a value is only counted. A `LateCommit` was counted before, so it is dropped.
        let aborted = |effect| (effect == Effect::Commit).then_some(Effect::Uncommitted);
        ended.copies.add(&self.held.updates, &self.held.buffers(), |effect| {
            if commits { Some(effect) } else { aborted(effect) }
        })
    }

    /// Keeps only the last value of each key, which bounds the memory of a long transaction. All values so far are
    /// first passed to `ended` as uncommitted, so that the table counts them.
    fn remove_repeated(&mut self, ended: &mut Ended) -> Option<()> {
        self.end(false, ended)?;
        let Copies { mut updates, bytes } = std::mem::take(&mut self.held);
        let buffers = [&[], &bytes[..]];
        updates.sort_unstable_by_key(|update| (update.hash, update.key(&buffers), Reverse(update.offset)));
        updates.dedup_by_key(|update| update.key(&buffers));
        self.distinct = updates.len();
        updates.chunks(1).try_for_each(|update| self.held.add(update, &buffers, |_| Some(Effect::LateCommit)))
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.held.updates[..]) + self.held.bytes.len()
    }
}

/// What a range of the log leaves undecided.
#[derive(Debug)]
pub(super) struct LogSpan {
    /// The range, as byte positions in the concatenated segments.
    addresses: Range<u64>,
    /// Whether each producer's first marker commits.
    first_markers: HashMap<ProducerId, bool, ProducerHash>,
    /// Each producer's commits after its last marker.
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

    /// Summarizes a chunk. In `updates`, it marks the aborted values as uncommitted, and moves the undecided ones to
    /// the span.
    pub(super) fn of(
        addresses: Range<u64>,
        hash: ProducerHash,
        events: &[ProducerEvent],
        updates: &mut Vec<Update>,
        buffers: &RecordBuffers<'_>,
        ended: &mut Ended,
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
                    Some(true) => {}
                    Some(false) => set_effect(&mut updates[batch.updates.clone()], Effect::Uncommitted),
                    None => undecided.push(batch),
                },
            }
        }

        span.open.reserve(undecided.len());
        let first_held = undecided.last().map_or(updates.len(), |batch| batch.updates.start);
        for batch in undecided.into_iter().rev() {
            let open = span
                .open
                .entry(batch.producer_id)
                .or_insert_with(|| UndecidedTransaction::new(batch, ended.spare.pop().unwrap_or_default()));
            open.producer_epoch = batch.producer_epoch;
            let updates = &mut updates[batch.updates.clone()];
            open.held.add(updates, buffers, |effect| (effect == Effect::Commit).then_some(effect))?;
            set_effect(updates, Effect::Held);
        }

        updates.extract_if(first_held.., |update| update.effect == Effect::Held).for_each(drop);
        span.bytes = span.open.values().map(UndecidedTransaction::bytes).sum();
        Some(span)
    }

    /// Extends the span by a later one, and adds the updates that this decides to `ended`. `is_first` says that this
    /// span starts with the log.
    fn join(&mut self, next: Self, is_first: bool, ended: &mut Ended) -> Option<()> {
        self.addresses.end = next.addresses.end;
        for (producer_id, commits) in next.first_markers {
            if let Some(open) = self.open.remove(&producer_id) {
                self.bytes -= open.bytes();
                open.end(commits, ended)?;
                ended.keep(open.held);
            }
            // The first span need not keep markers, because no commits precede it.
            if !is_first {
                self.first_markers.entry(producer_id).or_insert(commits);
            }
        }

        for (producer_id, later) in next.open {
            let open = match self.open.entry(producer_id) {
                Entry::Vacant(entry) => entry.insert(later),
                Entry::Occupied(entry) => {
                    let open = entry.into_mut();
                    self.bytes -= open.bytes();
                    open.producer_epoch = later.producer_epoch;
                    open.held.add(&later.held.updates, &later.held.buffers(), Some)?;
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
            span.join(next, false, ended)?;
        }
        match self.later.range_mut(..start).next_back() {
            Some((_, before)) if before.addresses.end == start => before.join(span, false, ended)?,
            _ if self.first.addresses.end == start => self.first.join(span, true, ended)?,
            _ => _ = self.later.insert(start, span),
        }
        Some(())
    }

    /// Joins all spans, across any ranges that were not read, and takes out the open transactions, without repeated
    /// keys.
    pub(super) fn finish(&mut self, ended: &mut Ended) -> Option<Vec<UndecidedTransaction>> {
        std::mem::take(&mut self.later)
            .into_values()
            .try_for_each(|span| self.first.join(span, true, ended))?;
        self.first.open.drain().map(|(_, mut open)| open.remove_repeated(ended).map(|()| open)).collect()
    }

    /// The memory of the held commits and markers.
    pub(super) fn bytes(&self) -> usize {
        let bytes =
            |span: &LogSpan| span.bytes + span.first_markers.capacity() * size_of::<(ProducerId, bool)>();
        self.later.values().chain([&self.first]).map(bytes).sum()
    }
}
