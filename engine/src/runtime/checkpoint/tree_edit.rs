//! Copy-on-write changes of a [tree](super::tree).
//!
//! A changed leaf and its ancestors are replaced by *unwritten* blocks, which are only in memory. The new tree shares
//! all other blocks with the old tree, even blocks that were never read. So an [update](super::updates) appends only
//! the unwritten blocks.

use std::sync::Arc;

use super::tree::{BLOCK_BYTES, Blocks, Content, Leaf, Reference, Summary, TreeBlock};
use crate::sys::io::Region;
use crate::sys::machine::crc::crc32c;

/// The position of a block that is in no file.
const UNWRITTEN: u64 = u64::MAX;

impl<L: Leaf + Clone + AsRef<Region>> TreeBlock<L> {
    /// An unwritten leaf, which has less than 4 GiB.
    pub(crate) fn new_leaf(summary: L::Summary, leaf: L) -> Arc<Self> {
        let bytes = leaf.as_ref();
        let len = u32::try_from(bytes.len()).expect("a block ends after the item that fills it");
        let reference = Reference { position: UNWRITTEN, len, crc: crc32c(bytes), height: 0, summary };
        Arc::new(Self { reference, content: Content::Leaf(leaf).into() })
    }

    /// Divides blocks of one height evenly among unwritten parents.
    pub(crate) fn new_parents(mut children: &[Arc<Self>]) -> Blocks<L> {
        // There is a parent for each whole block that the children's references fill, and at least one. But each parent
        // should have at least two children, so that the height stays logarithmic.
        let whole_blocks = Self::encode(children).len() / BLOCK_BYTES.get();
        let parent_count = whole_blocks.min(children.len() / 2).max(1);

        let mut parents = Vec::new();
        while let Some(first) = children.first() {
            let parents_left = parent_count - parents.len();
            let (group, rest) = children.split_at(children.len() / parents_left);
            let mut summary = first.summary().clone();
            group[1..].iter().for_each(|child| summary.extend(child.summary()));
            let reference = Reference {
                position: UNWRITTEN,
                len: Self::encode(group).len() as u32,
                // The CRC depends on the children's positions, so it is computed when the block is placed.
                crc: 0,
                height: first.reference.height + 1,
                summary,
            };
            parents.push(Arc::new(Self { reference, content: Content::Inner(group.to_vec()).into() }));
            children = rest;
        }
        parents
    }

    /// Adds levels above blocks of one height, until they fit a header.
    pub(crate) fn new_root(mut blocks: Blocks<L>) -> Blocks<L> {
        while blocks.len() > 1 && Self::encode(&blocks).len() > BLOCK_BYTES.get() {
            blocks = Self::new_parents(&blocks);
        }
        blocks
    }

    /// The size of the unwritten blocks among these and their descendants.
    pub(crate) fn unwritten_bytes(blocks: &[Arc<Self>]) -> usize {
        let mut bytes = 0;
        for block in blocks.iter().filter(|block| !block.is_written()) {
            bytes += block.bytes();
            if let Some(Content::Inner(children)) = block.content() {
                bytes += Self::unwritten_bytes(children);
            }
        }
        bytes
    }

    pub(crate) fn is_written(&self) -> bool {
        self.reference.position != UNWRITTEN
    }

    /// The bytes of an inner block or a root with these children.
    pub(crate) fn encode(children: &[Arc<Self>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        children.iter().for_each(|child| child.reference.write(&mut bytes));
        bytes
    }
}

/// Which blocks get a new position when a tree is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Placement {
    /// Only the unwritten blocks, for an update of the file that has all other blocks.
    Unwritten,
    /// All blocks, for a new file. Every block must have been read.
    All,
}

/// A tree whose blocks have been given their positions in a file, and the bytes to write there.
pub(crate) struct PlacedTree<L: Leaf> {
    pub(crate) root: Blocks<L>,
    /// The blocks to write, in order. They share the memory of the leaves.
    pub(crate) blocks: Vec<Region>,
    /// The position after them.
    end: u64,
}

impl<L: Leaf + Clone + AsRef<Region>> PlacedTree<L> {
    /// Gives consecutive positions, from `start` on, to the blocks that `placement` selects.
    pub(crate) fn new(root: &Blocks<L>, placement: Placement, start: u64) -> Self {
        let mut tree = Self { root: Vec::new(), blocks: Vec::new(), end: start };
        tree.root = root.iter().map(|block| tree.place(block, placement)).collect();
        tree
    }

    /// Gives a block its position, after its children have got theirs. Returns the block with its new reference.
    fn place(&mut self, block: &Arc<TreeBlock<L>>, placement: Placement) -> Arc<TreeBlock<L>> {
        if placement == Placement::Unwritten && block.is_written() {
            return Arc::clone(block);
        }
        let mut reference = block.reference.clone();
        let (content, bytes) = match block.content().expect("a block is read before it is moved") {
            Content::Leaf(leaf) => (Content::Leaf(leaf.clone()), leaf.as_ref().clone()),
            Content::Inner(children) => {
                let children = Vec::from_iter(children.iter().map(|child| self.place(child, placement)));
                let bytes = TreeBlock::encode(&children);
                reference.crc = crc32c(&bytes);
                (Content::Inner(children), Region::from(bytes))
            }
        };
        reference.position = self.end;
        reference.len = bytes.len() as u32;
        self.end += bytes.len() as u64;
        self.blocks.push(bytes);
        Arc::new(TreeBlock { reference, content: content.into() })
    }
}
