//! The last loop of the fast path. It turns the records of a run into candidates, and merges the candidates that have
//! the same id.
//!
//! The records of a transaction are close together in the log, and only the last one matters. Merging their candidates
//! while both ids are in the CPU cache costs about a third of an index update.
//!
//! A simple loop would hash each id and add a candidate. This one first looks for an earlier candidate in a small
//! cache, by the producer id, which needs no hash of the id. A hit is only a guess: two candidates are merged only if
//! their ids are equal. If the cache misses a merge, the index makes it later.
//!
//! An id is *short* if it fits one block of 64 bytes, the *head* of a candidate, and otherwise *long*. Each record also
//! takes one step of prefetching the next run.

use std::hint::cold_path;

use super::framing::Single;
use super::layout::{PRODUCER_ID_AT, RunPrefetcher, RunView, bytes, is_in_view};
use crate::replay::transactions::index::{CandidateList, IdCandidate, NewestRecord};
use crate::sys::hash::{IdHasher, short_hash};
use crate::sys::machine::cpu::{BLOCK, Cpu, loops, prefix_mask};

/// The position in a value of the lower half of the producer id, which the records of one transaction share.
const PRODUCER_ID_LOW_AT: usize = PRODUCER_ID_AT + 4;
const SLOT_BITS: u32 = 12;
/// The number of records after which the hit rate is evaluated.
const SAMPLE: usize = 8192;
/// The number of records that bypass the cache after a sample with few hits, as in a compacted log.
const PAUSE: usize = 32 * SAMPLE;

// A whole block is loaded for an id of any length, and the bytes after the id are masked when it is compared or hashed.
// For a tombstone, the bytes that stand in for the producer id are those of the batch header.
const _: () = assert!(is_in_view(BLOCK) && is_in_view(PRODUCER_ID_LOW_AT + 4));

/// A slot is selected by the top bits of a hash of the producer id. Its upper half is a *tag*, the 16 low bits of that
/// hash. Its lower half is the index of a candidate in the list. A stale index only costs a comparison.
type RecentIdSlots = [u32; 1 << SLOT_BITS];

/// The cache, and the hit rate that decides whether to use it.
#[derive(Debug)]
pub(crate) struct RecentIds {
    cache: RecentIdSlots,
    /// The records in the current sample, and how many of them were merged.
    sampled: usize,
    merged: usize,
    /// The number of records that will still bypass the cache.
    paused_for: usize,
}

impl Default for RecentIds {
    fn default() -> Self {
        Self { cache: [0; _], sampled: 0, merged: 0, paused_for: 0 }
    }
}

/// The valid records of a run.
#[derive(Clone, Copy)]
pub(super) struct RunRecords<'a> {
    pub(crate) view: &'a RunView,
    /// The byte position in the whole log that corresponds to the start of the view.
    pub(crate) address: u64,
    /// The positions of each record's fields in the view. The loops remove records from the front as they add them.
    pub(crate) singles: &'a [Single],
    pub(crate) hasher: &'a IdHasher,
    pub(crate) prefetcher: RunPrefetcher,
}

impl RecentIds {
    #[inline(always)]
    pub(super) fn is_merging(&self) -> bool {
        self.paused_for == 0
    }

    /// Adds a run's records to a list. A record replaces an earlier candidate with its id if the cache finds that
    /// candidate. Returns `None` if an id is not valid UTF-8.
    #[inline(always)]
    pub(super) fn add(
        &mut self,
        cpu: impl Cpu,
        mut records: RunRecords<'_>,
        list: &mut CandidateList,
    ) -> Option<()> {
        let len_before = list.len;
        let count = records.singles.len();
        // A slot of the cache has 16 bits for the index of a candidate, so a longer list cannot use the cache.
        let merges = self.is_merging() && len_before + count <= usize::from(u16::MAX);
        list.may_have_merged |= merges;
        // A list with at most one candidate is usually new, and the indexes in the cache are then stale.
        if merges && len_before <= 1 {
            self.cache.fill(u32::MAX);
        }
        // `add_short` writes each record to the slot after the last candidate, and then decides whether to keep it.
        list.reserve(count);

        // Without merges every id needs a hash, which is cheapest to compute while the id is still in registers.
        if !merges && let Some(keys) = records.hasher.short_keys() {
            records = cpu.call(
                loops::HashIds,
                #[inline(always)]
                || records.add_hashed(cpu, *keys, list),
            );
        }

        // Add the other records without hashes. Short and long ids have separate loops, which alternate.
        let first_unhashed = list.len;
        while !records.singles.is_empty() {
            let cache = &mut self.cache;
            records = match merges {
                true => cpu.call(
                    loops::MergeIds,
                    #[inline(always)]
                    || records.add_short::<true>(cpu, cache, list),
                ),
                false => cpu.call(
                    loops::CopyIds,
                    #[inline(always)]
                    || records.add_short::<false>(cpu, cache, list),
                ),
            };
            while let Some((single, rest)) = records.singles.split_first()
                && usize::from(single.id_len) > BLOCK
            {
                records.prefetcher.step(records.view);
                let merge_cache = if merges { Some(&mut *cache) } else { None };
                records.add_long(cpu, single, merge_cache, list)?;
                records.singles = rest;
            }
        }

        self.paused_for = self.paused_for.saturating_sub(count);
        if merges {
            self.sampled += count;
            let added = list.len - len_before;
            self.merged += count - added;
        }
        self.end_sample_if_full();

        // Hash only the ids that are left after merging.
        let CandidateList { slots, len, long_ids, .. } = list;
        cpu.call(
            loops::HashIds,
            #[inline(always)]
            || hash_all(cpu, records.hasher, &mut slots[first_unhashed..*len], long_ids),
        )
    }

    /// Once the sample is full, starts the next one, and pauses the merging if it does not pay.
    #[inline(always)]
    fn end_sample_if_full(&mut self) {
        if self.sampled >= SAMPLE {
            // A lookup costs a third of the index update that a hit saves.
            self.paused_for = if 3 * self.merged < self.sampled { PAUSE } else { 0 };
            self.sampled = 0;
            self.merged = 0;
        }
    }
}

impl<'a> RunRecords<'a> {
    /// The record's position in the log and its state, as the index stores them.
    #[inline(always)]
    fn newest(self, single: &Single) -> NewestRecord {
        single.newest.at(self.address)
    }

    /// A record's slot in the cache, and its tag, shifted to its place above the index.
    #[inline(always)]
    fn cache_slot<'c>(self, single: &Single, cache: &'c mut RecentIdSlots) -> (&'c mut u32, u32) {
        let producer_id =
            u32::from_be_bytes(*bytes(self.view, usize::from(single.value_at) + PRODUCER_ID_LOW_AT));
        // Fibonacci hashing: 2³² divided by the golden ratio.
        let hash = producer_id.wrapping_mul(0x9e37_79b9);
        (&mut cache[hash as usize >> (32 - SLOT_BITS)], hash << 16)
    }

    /// Adds records with their hashes, up to the first id that is long or not ASCII. Returns the remaining records.
    #[inline(always)]
    fn add_hashed(mut self, cpu: impl Cpu, keys: [u64; 8], list: &mut CandidateList) -> Self {
        let mut added = 0;
        for (single, candidate) in self.singles.iter().zip(&mut list.slots[list.len..]) {
            let len @ ..=BLOCK = usize::from(single.id_len) else { break };
            let head = *bytes(self.view, single.id_at.into());
            let (hash, is_ascii) = short_hash(cpu, &keys, &head, len);
            if !is_ascii {
                break;
            }
            self.prefetcher.step(self.view);
            candidate.head = head;
            candidate.hash = hash;
            candidate.newest = self.newest(single);
            candidate.id_len = len as u32;
            added += 1;
        }
        list.len += added;
        Self { singles: &self.singles[added..], ..self }
    }

    /// Adds records without hashes, up to the first id that is longer than a block. Returns the remaining records.
    #[inline(always)]
    fn add_short<const MERGES: bool>(
        mut self,
        cpu: impl Cpu,
        cache: &mut RecentIdSlots,
        list: &mut CandidateList,
    ) -> Self {
        let slots = &mut list.slots[..];
        // The index that the next new candidate gets.
        let mut next = list.len;
        let mut rest = self.singles.iter();
        while let Some(single) = rest.as_slice().first()
            && let len @ ..=BLOCK = usize::from(single.id_len)
        {
            rest.next();
            self.prefetcher.step(self.view);
            let head = *bytes(self.view, single.id_at.into());
            let slots = &mut slots[..=next];
            slots[next].head = head;
            slots[next].id_len = len as u32;

            if MERGES {
                // Hits are unpredictable, so there is no branch for them: after a miss, the record is "merged" with its
                // own copy in `slots[next]`. The only branch is for a tag that matches a candidate with another id.
                let (cached, tag) = self.cache_slot(single, cache);
                // If the tag matches, the XOR leaves the index. Otherwise it is at least 2¹⁶, and `min` selects `next`.
                let at = next.min((*cached ^ tag) as usize);
                let old = &mut slots[at];
                if old.id_len as usize == len && cpu.is_like(&old.head, &head, prefix_mask(len)) {
                    *cached = tag | at as u32;
                    old.newest = self.newest(single);
                    // After a miss, keep the copy as a new candidate.
                    let is_miss = at >= next;
                    next += usize::from(is_miss);
                    continue;
                }
                cold_path();
                *cached = tag | next as u32;
            }
            slots[next].newest = self.newest(single);
            next += 1;
        }
        list.len = next;
        Self { singles: rest.as_slice(), ..self }
    }

    /// Adds a record whose id is longer than a block, or merges it if `cache` is given and finds its id. Returns `None`
    /// if the list's long ids would exceed 4 GiB.
    #[inline(always)]
    fn add_long(
        self,
        cpu: impl Cpu,
        single: &Single,
        cache: Option<&mut RecentIdSlots>,
        list: &mut CandidateList,
    ) -> Option<()> {
        let id = &self.view[single.id_at.into()..];
        let len = usize::from(single.id_len);
        if let Some(cache) = cache {
            let (cached, tag) = self.cache_slot(single, cache);
            // If the tag matches, the XOR leaves the index. Otherwise the result is past the end of the list.
            if let Some(old) = list.slots[..list.len].get_mut((*cached ^ tag) as usize)
                && old.id_len as usize == len
                && cpu.is_same_start(old.blocks(&list.long_ids), id, len)
            {
                old.newest = self.newest(single);
                return Some(());
            }
            *cached = tag | list.len as u32;
        }
        // `hash_all` computes the hash later.
        let no_hash = 0;
        list.push(id, len, no_hash, self.newest(single))
    }
}

/// Hashes the ids of the candidates. Returns `None` if one is not valid UTF-8.
#[inline(always)]
fn hash_all(cpu: impl Cpu, hasher: &IdHasher, candidates: &mut [IdCandidate], long_ids: &[u8]) -> Option<()> {
    let short_keys = hasher.short_keys().copied();
    for candidate in candidates {
        let len = candidate.id_len as usize;
        candidate.hash = if let Some(keys) = &short_keys
            && len <= BLOCK
            && let (hash, is_ascii) = short_hash(cpu, keys, &candidate.head, len)
            && is_ascii
        {
            hash
        } else {
            hash_text(cpu, hasher, candidate.blocks(long_ids), len)?
        };
    }
    Some(())
}

/// The hash of the first `len` bytes. `None` for invalid UTF-8.
#[inline(always)]
pub(crate) fn hash_text(cpu: impl Cpu, hasher: &IdHasher, bytes: &[u8], len: usize) -> Option<u64> {
    #[cold]
    fn is_utf8(bytes: &[u8], len: usize) -> bool {
        str::from_utf8(&bytes[..len]).is_ok()
    }
    let (hash, is_ascii) = hasher.hash_prefix(cpu, bytes, len);
    (is_ascii || is_utf8(bytes, len)).then_some(hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replay::transactions::index::RelativeRecord;
    use crate::sys::machine::cpu::{CpuKind, Work};

    struct Add<'a>(RunRecords<'a>, &'a mut CandidateList);

    impl Work for Add<'_> {
        type Output = Option<()>;
        type Loop = loops::Test;

        #[inline(always)]
        fn run<C: Cpu>(self, cpu: C) -> Option<()> {
            RecentIds::default().add(cpu, self.0, self.1)
        }
    }

    #[test]
    fn only_equal_ids_are_merged_when_all_producer_ids_are_equal() {
        for (cpu, len) in CpuKind::all().into_iter().flat_map(|cpu| [3, 64, 65, 130].map(|len| (cpu, len))) {
            let mut view: Vec<u8> =
                b"aaabb".iter().flat_map(|last| [vec![b'x'; len - 1], vec![*last]].concat()).collect();
            view.resize(size_of::<RunView>(), 0);
            let single = |(number, id_len): (usize, usize)| Single {
                newest: RelativeRecord::new(number, 0),
                id_at: (number * len) as u16,
                id_len: id_len as u16,
                value_at: 0,
            };
            let singles = &[(0, len), (1, len), (2, len), (3, len), (4, len - 1)].map(single);
            let hasher = &IdHasher::new(false, cpu);
            let mut list = CandidateList::default();
            let records = RunRecords {
                view: bytes(&view, 0),
                address: 0,
                singles,
                hasher,
                prefetcher: RunPrefetcher::new(0),
            };
            cpu.run(Add(records, &mut list)).expect("ASCII");
            assert!(list.candidates().iter().map(|kept| kept.newest.address()).eq([2, 3, 4]), "{len} bytes");
        }
    }
}
