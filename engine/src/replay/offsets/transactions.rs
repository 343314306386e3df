//! Matching transactional commits with their markers, while parts of the log arrive in any order.
//!
//! A commit's outcome is its producer's next marker. Most markers are in the same chunk. For the others, a part of the
//! log is summarized as a [`Span`]: each producer's first marker, and its commits after its last marker. Adjacent spans
//! are joined as soon as both exist, so memory depends on the open transactions and not on the length of the log.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::hash_map::{Entry, HashMap};
use std::ops::Range;

use super::candidates::{DataBatch, Event};
use super::table::{Buffers, Effect, Update};
use crate::producer_state::ProducerHash;
use crate::types::ProducerId;

/// Copies of the commits of a transaction whose marker has not been found.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) first: DataBatch,
    /// The epoch of its last batch.
    pub(super) producer_epoch: i16,
    pub(super) updates: Vec<Update>,
    pub(super) copied: Vec<u8>,
    /// The number of updates when repeated keys were last removed.
    distinct: usize,
}

impl Open {
    fn new(first: &DataBatch) -> Self {
        let (updates, copied, producer_epoch) = (Vec::new(), Vec::new(), first.producer_epoch);
        Self { first: first.clone(), producer_epoch, updates, copied, distinct: 0 }
    }

    /// Copies the values among `updates`. `None` if the transaction then has more than 4 GiB of them.
    fn hold(&mut self, updates: &[Update], buffers: &Buffers<'_>) -> Option<()> {
        self.updates.reserve(updates.len());
        self.copied.reserve(updates.iter().map(|update| (update.key_len + update.value_len) as usize).sum());
        for update in updates.iter().filter(|update| update.effect != Effect::Delete) {
            let key_at = u32::try_from(self.copied.len()).ok()?;
            self.copied.extend_from_slice(update.key(buffers));
            self.copied.extend_from_slice(update.value(buffers));
            self.updates.push(Update {
                key_at,
                gap: 0,
                is_copied: true,
                effect: Effect::LateCommit,
                ..*update
            });
        }
        Some(())
    }

    /// Keeps only the last commit of each key.
    pub(super) fn remove_repeated(&mut self) -> Option<()> {
        let (mut updates, copied) = (std::mem::take(&mut self.updates), std::mem::take(&mut self.copied));
        let buffers = [&[], &copied[..]];
        updates.sort_unstable_by_key(|update| (update.hash, update.key(&buffers), Reverse(update.offset)));
        updates.dedup_by_key(|update| update.key(&buffers));
        self.distinct = updates.len();
        self.hold(&updates, &buffers)
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.updates[..]) + self.copied.len()
    }
}

/// What a range of the log leaves undecided.
#[derive(Debug)]
pub(super) struct Span {
    addresses: Range<u64>,
    /// Whether each producer's first marker commits.
    first_markers: HashMap<ProducerId, bool, ProducerHash>,
    open: HashMap<ProducerId, Open, ProducerHash>,
    /// The memory of `open`.
    bytes: usize,
}

impl Span {
    fn new(addresses: Range<u64>, hash: ProducerHash) -> Self {
        Self {
            addresses,
            first_markers: HashMap::with_hasher(hash),
            open: HashMap::with_hasher(hash),
            bytes: 0,
        }
    }

    /// Summarizes a chunk. Marks the values that it does not commit as [`Effect::Uncommitted`].
    pub(super) fn of(
        addresses: Range<u64>,
        hash: ProducerHash,
        events: &[Event],
        updates: &mut [Update],
        buffers: &Buffers<'_>,
    ) -> Option<Self> {
        let mut span = Self::new(addresses, hash);
        span.first_markers.reserve(events.len() / 2);
        let mut undecided = Vec::new();
        // Going backwards, the first marker so far is the next one.
        for event in events.iter().rev() {
            match event {
                Event::Marker { producer_id, committed } => {
                    span.first_markers.insert(*producer_id, *committed);
                }
                Event::Data(batch) => {
                    let committed = span.first_markers.get(&batch.producer_id);
                    if committed != Some(&true) {
                        let values = updates[batch.updates.clone()]
                            .iter_mut()
                            .filter(|update| update.effect == Effect::Commit);
                        values.for_each(|update| update.effect = Effect::Uncommitted);
                        undecided.extend(committed.is_none().then_some(batch));
                    }
                }
            }
        }
        for batch in undecided.into_iter().rev() {
            let open = span.open.entry(batch.producer_id).or_insert_with(|| Open::new(batch));
            open.producer_epoch = batch.producer_epoch;
            open.hold(&updates[batch.updates.clone()], buffers)?;
        }
        span.bytes = span.open.values().map(Open::bytes).sum();
        Some(span)
    }

    /// Extends the span by a later one. Adds the transactions that this commits to `committed`.
    fn join(&mut self, next: Self, is_first: bool, committed: &mut Vec<Open>) -> Option<()> {
        self.addresses.end = next.addresses.end;
        for (producer_id, commits) in next.first_markers {
            let ended = self.open.remove(&producer_id).inspect(|open| self.bytes -= open.bytes());
            committed.extend(ended.filter(|_| commits));
            // Nothing precedes the start of the log.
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
                    open.hold(&later.updates, &[&[], &later.copied])?;
                    if open.updates.len() > 2 * open.distinct {
                        open.remove_repeated()?;
                    }
                    open
                }
            };
            self.bytes += open.bytes();
        }
        Some(())
    }
}

/// The spans of a partition so far.
#[derive(Debug)]
pub(super) struct Transactions {
    /// From the start of the log.
    first: Span,
    /// By their first address. There is a gap before each.
    later: BTreeMap<u64, Span>,
}

impl Transactions {
    pub(super) fn new(start: u64, hash: ProducerHash) -> Self {
        Self { first: Span::new(start..start, hash), later: BTreeMap::new() }
    }

    /// Adds a span, and returns the transactions that are now known to be committed.
    pub(super) fn add(&mut self, mut span: Span) -> Option<Vec<Open>> {
        let (Range { start, end }, mut committed) = (span.addresses.clone(), Vec::new());
        if start == end {
            return Some(committed);
        }
        if let Some(next) = self.later.remove(&end) {
            span.join(next, false, &mut committed)?;
        }
        match self.later.range_mut(..start).next_back() {
            Some((_, before)) if before.addresses.end == start => before.join(span, false, &mut committed)?,
            _ if self.first.addresses.end == start => self.first.join(span, true, &mut committed)?,
            _ => drop(self.later.insert(start, span)),
        }
        Some(committed)
    }

    /// Joins all spans, across any ranges that were not read. Returns the last committed transactions, and the open ones.
    pub(super) fn finish(mut self) -> Option<(Vec<Open>, Vec<Open>)> {
        let mut committed = Vec::new();
        self.later.into_values().try_for_each(|span| self.first.join(span, true, &mut committed))?;
        Some((committed, self.first.open.into_values().collect()))
    }

    /// The memory of the held commits.
    pub(super) fn bytes(&self) -> usize {
        self.first.bytes + self.later.values().map(|span| span.bytes).sum::<usize>()
    }
}
