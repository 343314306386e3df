//! Counts the records of each transactional id, to find the busiest ids and the records of each [`Group`].
//!
//! An id needs a counter only between its first record and its live one, so a compacted log needs almost no counters.
//! Once the [`Counters`] are full, their counts depend on the order of the records. So the reader of a
//! [chunk](super::chunks) only lists the hashes of its ids, and they are counted during the chunk's turn.

use std::borrow::Cow;

use redrive::internals::status_code;
use redrive::transaction_log::{TransactionState, decode_utf8};

use super::counters::Counters;
use super::groups::Group;
use super::ids::{BusiestId, IDS_MAX, rank};

/// The ids of a chunk's records, in log order.
#[derive(Default)]
pub(super) struct ChunkIds {
    records: Vec<IdRecord>,
    /// The ids that may be needed, one after the other, as Kafka decodes them.
    texts: Vec<u8>,
}

struct IdRecord {
    hash: u64,
    /// The number of its bytes in [`ChunkIds::texts`].
    text_len: u32,
    /// For a live record, the index of its group among those of the chunk.
    group: u16,
    role: IdRole,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IdRole {
    Superseded,
    /// A record that is not live, with the id's text.
    Named,
    Live,
    /// The live record of a transaction that has completed.
    Completed,
}

impl ChunkIds {
    pub(super) fn clear(&mut self) {
        self.records.clear();
        self.texts.clear();
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.records) + self.texts.len()
    }

    /// Adds a record that is not live. `id` must be given if no live record may follow to read it from.
    #[inline(always)]
    pub(super) fn add_superseded(&mut self, hash: u64, id: Option<&[u8]>) {
        match id {
            Some(id) => self.add_with_text(hash, id, 0, IdRole::Named),
            None => self.records.push(IdRecord { hash, text_len: 0, group: 0, role: IdRole::Superseded }),
        }
    }

    #[inline(always)]
    pub(super) fn add_live(&mut self, hash: u64, id: &[u8], value: Option<&[u8]>, group: u16) {
        let role = if value.is_some_and(is_completed) { IdRole::Completed } else { IdRole::Live };
        self.add_with_text(hash, id, group, role);
    }

    #[inline(always)]
    fn add_with_text(&mut self, hash: u64, id: &[u8], group: u16, role: IdRole) {
        let text = canonical(id);
        self.texts.extend_from_slice(&text);
        self.records.push(IdRecord { hash, text_len: text.len() as u32, group, role });
    }
}

/// The busiest ids of a partition so far.
pub(super) struct Busiest {
    partition: i32,
    counters: Counters,
    ranking: Vec<BusiestId>,
}

impl Busiest {
    pub(super) fn new(partition: i32, counters: Counters) -> Self {
        Self { partition, counters, ranking: Vec::new() }
    }

    /// The number of ids that have had a record, but no live one yet.
    pub(super) fn unfinished_ids(&self) -> u64 {
        self.counters.len() as u64
    }

    /// Counts the next chunk, and adds the superseded records of its live ids to their `groups`. `group_indexes` has the
    /// index in `groups` of each group of the chunk.
    pub(super) fn add(&mut self, chunk: &ChunkIds, groups: &mut [Group], group_indexes: &[u16]) {
        let mut texts = &chunk.texts[..];
        for &IdRecord { hash, text_len, group, role } in &chunk.records {
            if role == IdRole::Superseded {
                self.counters.add(hash);
                continue;
            }

            let (id, later_texts) = texts.split_at(text_len as usize);
            texts = later_texts;
            if role == IdRole::Named {
                self.counters.add(hash);
                self.counters.name(hash, id);
                continue;
            }

            let superseded = self.counters.take(hash);
            if superseded > 0 {
                let group = &mut groups[usize::from(group_indexes[usize::from(group)])];
                group.records += superseded;
                // A completed transaction lists no topics, but the record before it does. So this id can serve as the
                // group's example, which should lead to a topic.
                if role == IdRole::Completed {
                    group.offer_completed(id);
                }
            }
            rank_id(&mut self.ranking, self.partition, id, superseded + 1);
        }
    }

    pub(super) fn finish(self) -> Vec<BusiestId> {
        let Self { partition, counters, mut ranking } = self;
        // An id that still has a counter had no live record, so it has expired. It can still be among the busiest.
        let error = counters.error();
        counters.top(IDS_MAX).iter().for_each(|(id, records)| rank_id(&mut ranking, partition, id, *records));
        ranking.iter_mut().for_each(|id| id.records_error = error);
        ranking
    }
}

/// Offers an id to the ranking. More records rank first, and then the lower id.
#[inline(always)]
fn rank_id(ranking: &mut Vec<BusiestId>, partition: i32, id: &[u8], records: u64) {
    let stays_ahead = move |other: &BusiestId| {
        other.records > records
            || (other.records == records && is_after(id, other.transactional_id.as_bytes()))
    };
    let busy = move || BusiestId {
        partition,
        transactional_id: decode_utf8(id).into_owned(),
        records,
        records_error: 0,
    };
    rank(ranking, stays_ahead, busy);
}

/// The UTF-8 bytes of the text that Kafka decodes from an id.
#[inline(always)]
fn canonical(id: &[u8]) -> Cow<'_, [u8]> {
    if is_ascii(id) {
        return Cow::Borrowed(id);
    }
    match decode_utf8(id) {
        Cow::Borrowed(_) => Cow::Borrowed(id),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    }
}

/// A faster [`slice::is_ascii`]. It combines the id's 16-byte words with OR, and tests the high bits once. The last 16
/// bytes are read as a further word, which may overlap the one before, so that no loop over single bytes is needed.
#[inline(always)]
fn is_ascii(id: &[u8]) -> bool {
    const HIGH_BITS: u128 = u128::from_be_bytes([0x80; 16]);
    let Some(last) = id.last_chunk() else { return id.is_ascii() };
    let (words, _) = id.as_chunks::<16>();
    let all = words.iter().fold(u128::from_be_bytes(*last), |all, word| all | u128::from_be_bytes(*word));
    all & HIGH_BITS == 0
}

/// Computes `id > other`. It compares 16 bytes at a time, which avoids a call to `memcmp` if the ids differ early.
#[inline(always)]
fn is_after(id: &[u8], other: &[u8]) -> bool {
    let (parts, _) = id.as_chunks::<16>();
    let (other_parts, _) = other.as_chunks::<16>();
    for (part, other_part) in parts.iter().zip(other_parts) {
        if part != other_part {
            return u128::from_be_bytes(*part) > u128::from_be_bytes(*other_part);
        }
    }
    id > other
}

fn is_completed(value: &[u8]) -> bool {
    let state = status_code(value).and_then(TransactionState::from_code);
    matches!(state, Some(TransactionState::CompleteCommit | TransactionState::CompleteAbort))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_by_words_agree_with_those_by_bytes() {
        let mut ids = Vec::new();
        for len in [0, 1, 15, 16, 17, 32, 41] {
            ids.push(vec![b'm'; len]);
            for (at, byte) in (0..len).flat_map(|at| [(at, b'a'), (at, 0x80)]) {
                let mut id = vec![b'm'; len];
                id[at] = byte;
                ids.push(id);
            }
        }
        for id in &ids {
            assert_eq!(is_ascii(id), id.is_ascii(), "{id:?}");
            ids.iter().for_each(|other| assert_eq!(is_after(id, other), id > other, "{id:?} {other:?}"));
        }
    }
}
