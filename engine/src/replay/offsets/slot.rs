//! A slot of the hash table of offsets, packed into 64 bits.
//!
//! The upper half of the slot is a row's position in the arena, divided by `UNIT`. The lower half is the *tag*: 32 bits
//! of the row's hash. An empty slot is 0.

use super::fields::UNIT;

/// The tag for a hash. It also determines the bucket. Its lowest bit is set, so that a used slot is never 0.
#[inline(always)]
pub(super) fn tag(hash: u64) -> u32 {
    (hash >> 32) as u32 | 1
}

/// The first bucket in which to look for a tag.
#[inline(always)]
pub(super) fn bucket(tag: u32, buckets: usize) -> usize {
    ((u64::from(tag) * buckets as u64) >> 32) as usize
}

pub(super) fn new(tag: u32, position: usize) -> u64 {
    ((position / UNIT) as u64) << 32 | u64::from(tag)
}

/// The tag that a slot holds.
#[inline(always)]
pub(super) fn tag_of(slot: u64) -> u32 {
    slot as u32
}

/// The position of the slot's row.
#[inline(always)]
pub(super) fn position(slot: u64) -> usize {
    (slot >> 32) as usize * UNIT
}
