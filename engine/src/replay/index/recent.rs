//! A small cache of recent ids in front of the index.
//!
//! The records of a transaction are close together in the log. Merging their candidates while both ids are in the CPU
//! cache costs about a third of an index update.

use std::hint::select_unpredictable;

use super::entry::Candidate;
use crate::machine::cpu::{BLOCK, Cpu, Work, prefix_mask};

const SLOT_BITS: u32 = 12;
/// Candidates after which the hit rate is evaluated.
const SAMPLE: usize = 8192;
/// Candidates that bypass the cache after a sample with few hits, as in a compacted log.
const PAUSE: usize = 32 * SAMPLE;

#[derive(Debug)]
pub(crate) struct RecentIds {
    /// By the top bits of a hash: 16 more of its bits, and the index of its candidate. A stale index is only a miss.
    slots: [u32; 1 << SLOT_BITS],
    sampled: usize,
    hits: usize,
    paused_for: usize,
}

impl Default for RecentIds {
    fn default() -> Self {
        Self { slots: [0; _], sampled: 0, hits: 0, paused_for: 0 }
    }
}

/// Merges the candidates from `first` onward, whose ids are in `window`, into earlier ones with the same id. Their
/// hashes only suggest which ids to compare.
pub(crate) struct MergeRecent<'a> {
    pub(crate) recent: &'a mut RecentIds,
    pub(crate) window: &'a [u8],
    pub(crate) candidates: &'a mut Vec<Candidate>,
    pub(crate) first: usize,
}

impl Work for MergeRecent<'_> {
    type Output = ();

    #[inline(always)]
    fn run<C: Cpu>(self, cpu: C) {
        let Self { recent, window, candidates, first } = self;
        if recent.paused_for > 0 {
            recent.paused_for = recent.paused_for.saturating_sub(candidates.len() - first);
            return;
        }
        if first <= 1 {
            recent.slots.fill(0);
        }
        let all = &mut candidates[..];
        // One sample decides, since the loop for short ids has half the instructions.
        let kept = match all.last().is_some_and(|last| last.id.len() > BLOCK) {
            true => merge::<true>(cpu, &mut recent.slots, window, all, first),
            false => merge::<false>(cpu, &mut recent.slots, window, all, first),
        };
        recent.sampled += all.len() - first;
        recent.hits += all.len() - kept;
        if recent.sampled >= SAMPLE {
            recent.paused_for = if 3 * recent.hits < recent.sampled { PAUSE } else { 0 };
            (recent.sampled, recent.hits) = (0, 0);
        }
        candidates.truncate(kept);
    }
}

/// Returns the number of candidates left. Ids longer than a block are merged only if `LONG` is set.
#[inline(always)]
fn merge<const LONG: bool>(
    cpu: impl Cpu,
    slots: &mut [u32; 1 << SLOT_BITS],
    window: &[u8],
    all: &mut [Candidate],
    first: usize,
) -> usize {
    let mut kept = first;
    for number in first..all.len() {
        all[kept] = all[number];
        let Candidate { hash, newest, id_at, id } = all[number];
        let slot = &mut slots[(hash.position >> (u64::BITS - SLOT_BITS)) as usize];
        let tag = (hash.position >> 20) as u32 & 0xffff_0000;
        let at = (*slot ^ tag) as usize;
        // Hits are unpredictable, so a miss is merged with itself. Only a hash collision takes a branch.
        let at = select_unpredictable(at < kept, at, kept);
        *slot = tag ^ at as u32;
        let old = &mut all[at];
        let (one, other, len) = (old.id_at as usize, id_at as usize, id.0 as usize);
        // Equal shapes also mean that both ids are in the window.
        let is_same = old.id.0 == id.0
            && if LONG {
                cpu.is_same_start(&window[one..], &window[other..], len)
            } else {
                let block = |at: usize| &window[at..at + BLOCK].as_chunks().0[0];
                len <= BLOCK
                    && one + BLOCK <= window.len()
                    && other + BLOCK <= window.len()
                    && cpu.is_like(block(one), block(other), prefix_mask(len))
            };
        if is_same {
            (old.newest, old.id_at) = (old.newest.max(newest), id_at);
            kept += usize::from(at == kept);
        } else {
            *slot = tag ^ kept as u32;
            kept += 1;
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::cpu::CpuKind;
    use crate::replay::index::{IdShape, Mark, Newest};

    #[test]
    fn only_equal_ids_are_merged_when_all_hashes_collide() {
        for (cpu, len) in CpuKind::all().into_iter().flat_map(|cpu| [3, 64, 66].map(|len| (cpu, len))) {
            let window: Vec<u8> = b"aaabb"
                .iter()
                .flat_map(|last| [vec![b'x'; len - 1], vec![*last]].concat())
                .chain([0; BLOCK])
                .collect();
            let candidate = |(id, id_len, address): (usize, _, _)| Candidate {
                newest: Newest::new(address, Mark::Tombstone),
                id_at: (id * len) as u32,
                id: IdShape::new(id_len, false),
                ..Candidate::default()
            };
            let mut all =
                [(0, len, 1), (1, len, 9), (2, len, 4), (3, len, 2), (4, len - 1, 3)].map(candidate).to_vec();
            cpu.run(MergeRecent {
                recent: &mut RecentIds::default(),
                window: &window,
                candidates: &mut all,
                first: 0,
            });
            assert_eq!(all.iter().map(|kept| kept.newest.address()).collect::<Vec<_>>(), [9, 2, 3]);
        }
    }
}
