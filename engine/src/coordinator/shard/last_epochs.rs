//! Remembers the last producer epoch of ids that were evicted from memory while their clients may still retry.
//!
//! Records do not store the [last epoch](crate::coordinator::state_machine). It is nearly always absent or one below
//! the current epoch, so one bit for each record is enough.

use std::collections::BTreeMap;

use crate::format::types::Offset;

const OFFSETS_PER_BLOCK: i64 = u128::BITS as i64;

/// A sparse bit set of record offsets. A set bit means that the record's last epoch is its epoch minus one.
#[derive(Default)]
pub(super) struct LastEpochs {
    blocks: BTreeMap<i64, EpochBits>,
}

/// The bits of [`OFFSETS_PER_BLOCK`] consecutive offsets.
#[derive(Default)]
struct EpochBits {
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
