//! The last producer epochs of ids that were evicted while their clients may still retry.
//!
//! Records omit that epoch. It is nearly always absent or one below the current epoch, so a bit for each record suffices.

use std::collections::BTreeMap;

use crate::types::Offset;

const OFFSETS_PER_BLOCK: i64 = u128::BITS as i64;

/// The offsets of the records whose id has its previous epoch as its last epoch.
#[derive(Default)]
pub(super) struct LastEpochs {
    blocks: BTreeMap<i64, Block>,
}

#[derive(Default)]
struct Block {
    bits: u128,
    /// The latest update of any of its ids, as Unix time in ms.
    updated_ms: i64,
}

impl LastEpochs {
    pub(super) fn insert(&mut self, offset: Offset, updated_ms: i64) {
        let block = self.blocks.entry(offset.0 / OFFSETS_PER_BLOCK).or_default();
        block.bits |= bit(offset);
        block.updated_ms = block.updated_ms.max(updated_ms);
    }

    pub(super) fn contains(&self, offset: Offset) -> bool {
        self.blocks.get(&(offset.0 / OFFSETS_PER_BLOCK)).is_some_and(|block| block.bits & bit(offset) != 0)
    }

    /// Drops the leading blocks whose ids were all updated before `since_ms`.
    pub(super) fn prune(&mut self, since_ms: i64) {
        while let Some(oldest) = self.blocks.first_entry().filter(|block| block.get().updated_ms < since_ms) {
            oldest.remove();
        }
    }
}

fn bit(offset: Offset) -> u128 {
    1 << offset.0.rem_euclid(OFFSETS_PER_BLOCK)
}
