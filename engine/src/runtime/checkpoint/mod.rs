//! The code that all checkpoints share, and the list of a store's files.
//!
//! A checkpoint is a cache file that is derived from a log, so that a restart need not read the whole log. The log's
//! *tail* is the part after the checkpoint, which a restart still has to read.
//!
//! | file | job |
//! |---|---|
//! | `store_file` | every kind of file: its checksum, how it is matched to the log, and what its damage means |
//! | `checkpoint` | the six checkpoints: their names and versions, and how they are opened, replaced and discarded |
//! | `updates` | appending to a checkpoint |
//! | `tree_edit` | changing a tree without reading or writing its other blocks |
//! | `format`, `blocks`, `tree` | the checksums of a header, of a hash table and of sorted data |
//! | `mismatch`, `damage` | the reason to reject a checkpoint, at its load or later |
//!
//! The module that owns a checkpoint defines its layout, compares it with the log, and rebuilds it.

mod blocks;
mod checkpoint;
mod damage;
mod format;
mod mismatch;
mod store_file;
mod tree;
mod tree_edit;
mod updates;

pub(crate) use blocks::{BlockChecksums, BlockLayout, BlockSet, CheckedBlocks, block_bits};
pub use checkpoint::Checkpoint;
pub(crate) use damage::Damage;
pub(crate) use format::{Format, HeaderBytes, TRUNCATED, checked, count, read};
pub(crate) use mismatch::Mismatch;
pub use store_file::{AfterDamage, FileFacts, StoreFileKind};
pub(crate) use tree::{
    BLOCK_BYTES, BYTES_PER_SEEK, BlockSource, Blocks, Content, EncodedTree, Leaf, Reference,
    SMALL_TREE_BYTES, Summary, TreeBlock, TreeWriter,
};
pub(crate) use tree_edit::{PlacedTree, Placement};
pub(crate) use updates::{LINK_BYTES, Updatable, link_to, linked_header};
