//! Checkpoint files that are read block by block, and that can grow by updates.

mod tree;
mod updates;

pub(crate) use tree::{
    BLOCK_BYTES, BYTES_PER_SEEK, BlockSource, Blocks, Content, EncodedTree, Leaf, Reference,
    SMALL_TREE_BYTES, Summary, TreeBlock, TreeWriter,
};
pub(crate) use updates::{LINK_BYTES, Updatable, link_to, linked_header};
