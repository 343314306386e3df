//! The committed offsets and groups of one partition as an immutable, sorted tree, which is also the body of its
//! checkpoint. It builds on `tree` and `tree_edit` in [`checkpoint`](crate::runtime::checkpoint), which explain leaves and
//! unwritten blocks.
//!
//! Read `packed` first: it lays out the groups of one leaf. `key` defines their order, and `tree` finds a group among
//! the leaves. `merge` applies changes by replacing only the blocks that they touch, and `checkpoint` writes those
//! blocks to a file.

mod checkpoint;
mod key;
mod merge;
mod packed;
mod tree;

pub(super) use checkpoint::{OffsetsCheckpoint, WrittenTree};
pub(super) use merge::{GroupChange, Mergeable};
pub(super) use packed::ENTRY_BYTES as PACKED_OFFSET_BYTES;
pub(super) use tree::GroupTree;
