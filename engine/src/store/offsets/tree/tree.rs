//! The committed offsets and groups of a partition in a sorted [tree of blocks](crate::runtime::checkpoint), on the heap or in a
//! checkpoint.
//!
//! A checkpoint's blocks are read only when a query needs them, so a store can serve a group without loading all
//! others. Each leaf has consecutive [packed groups](super::packed). A large group continues in the next leaves, and
//! only the first has its metadata.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::key::{FirstKey, PlaceInGroup, TreeKey};
use super::packed::{ENTRY_BYTES, PackedGroups};
use crate::format::types::TopicPartition;
use crate::replay::{CommittedGroups, OffsetRef, SortedOffsets, Wanted};
use crate::runtime::checkpoint::{
    BlockSource, Blocks, Checkpoint, Content, Damage, Leaf, Mismatch, TreeBlock,
};
use crate::runtime::throttle::{Pacer, UNPACED, pace_or_cancel};
use crate::sys::cold::ColdSort;
use crate::sys::io::Region;

pub(super) type GroupBlock = TreeBlock<PackedGroups>;

impl Leaf for PackedGroups {
    type Summary = FirstKey;

    fn parse(bytes: Region) -> Option<Self> {
        Self::new(bytes)
    }
}

/// A tree whose blocks are read when they are first wanted. A clone shares them.
#[derive(Clone, Default)]
pub(crate) struct GroupTree {
    /// The blocks of the top level. Each is a leaf, or an inner block whose content is further blocks.
    pub(super) root: Blocks<PackedGroups>,
    /// `None` if all blocks are in memory.
    pub(super) source: Option<Arc<TreeSource>>,
    /// The size of the blocks that have a position in a file.
    pub(super) written_bytes: usize,
    /// The size of the blocks that are only in memory.
    pub(super) unwritten_bytes: usize,
}

/// The checkpoint from which a tree was loaded.
pub(super) struct TreeSource {
    pub(super) blocks: BlockSource,
    /// The name of its partition.
    pub(super) partition: String,
    pub(super) damage: Damage,
}

impl GroupTree {
    /// Reads all blocks, and releases their file.
    pub(crate) fn fully_loaded(mut self, pace: Pacer<'_>) -> Result<Self, Mismatch> {
        self.read_all(pace)?;
        self.source = None;
        Ok(self)
    }

    fn read_all(&self, pace: Pacer<'_>) -> Result<(), Mismatch> {
        let mut level = Vec::from_iter(&self.root);
        // A tree without a source is in memory already.
        while self.source.is_some() && !level.is_empty() {
            // Updates of the checkpoint scatter the blocks over its file. Read each level of the tree in file order, so
            // that the kernel's read-ahead still helps.
            level.cold_sort_by_key(|block| block.position());
            for block in std::mem::take(&mut level) {
                let needs_read = block.content().is_none();
                if needs_read {
                    pace_or_cancel(pace, block.bytes())?;
                }
                if let Content::Inner(children) = self.read_block(block)? {
                    level.extend(children);
                }
            }
        }
        Ok(())
    }

    /// Reads the blocks that can have any of the keys.
    fn read_keys(&self, blocks: &Blocks<PackedGroups>, keys: &TreeKeyRange<'_>) -> Result<(), Mismatch> {
        for block in covering(blocks, Some(keys)) {
            if let Content::Inner(children) = self.read_block(block)? {
                self.read_keys(children, keys)?;
            }
        }
        Ok(())
    }

    /// Reads a block, unless it is in memory. A failure marks every tree with this source as damaged.
    pub(super) fn read_block<'b>(
        &self,
        block: &'b GroupBlock,
    ) -> Result<&'b Content<PackedGroups>, Mismatch> {
        let Some(source) = &self.source else { return Ok(content(block)) };
        block.read(&source.blocks).map_err(|error| {
            source.damage.record(Checkpoint::Offsets, &source.partition, &error);
            error.into()
        })
    }

    /// The only leaf that can have a key.
    fn leaf(&self, key: TreeKey<'_>) -> Option<&PackedGroups> {
        let mut blocks = &self.root;
        loop {
            match content(covering(blocks, Some(&(key..=key))).first()?) {
                Content::Leaf(leaf) => return Some(leaf),
                Content::Inner(children) => blocks = children,
            }
        }
    }

    fn leaves(&self, wanted: Wanted<'_>) -> Vec<&PackedGroups> {
        let mut leaves = Vec::new();
        collect_leaves(&self.root, keys_of(wanted).as_ref(), &mut leaves);
        leaves
    }
}

impl CommittedGroups for GroupTree {
    fn read(&self, wanted: Wanted<'_>) -> bool {
        if self.source.is_none() {
            return true;
        }
        match keys_of(wanted) {
            Some(keys) => self.read_keys(&self.root, &keys).is_ok(),
            None => self.read_all(UNPACED).is_ok(),
        }
    }

    fn is_damaged(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.damage.is_found())
    }

    /// Estimates the group's offsets from the sizes of its leaves, without reading them. A group that spans several
    /// inner blocks counts as too large.
    fn has_at_most(&self, group: &[u8], offsets: usize) -> bool {
        let keys = keys_of(Wanted::Group(group));
        let mut blocks = &self.root;
        loop {
            let candidates = covering(blocks, keys.as_ref());
            if candidates.iter().all(|block| block.is_leaf()) {
                // Leave out the first leaf, because most of it usually belongs to other groups.
                let bytes = candidates.iter().skip(1).map(|leaf| leaf.bytes()).sum::<usize>();
                return bytes / ENTRY_BYTES <= offsets;
            }

            let [inner_block] = candidates else { return false };
            let Ok(Content::Inner(children)) = self.read_block(inner_block) else { return false };
            blocks = children;
        }
    }

    fn ids(&self) -> Vec<&[u8]> {
        let mut ids = Vec::from_iter(self.leaves(Wanted::All).into_iter().flat_map(PackedGroups::ids));
        ids.dedup();
        ids
    }

    fn metadata(&self, group: &[u8]) -> Option<Vec<u8>> {
        self.leaf((group, PlaceInGroup::Metadata))?.metadata(group)
    }

    fn get(&self, group: &[u8], name: &TopicPartition) -> Option<OffsetRef<'_>> {
        self.leaf(key_of(group, name))?.get(group, name)
    }

    fn offsets(&self, group: &[u8]) -> SortedOffsets<'_> {
        let parts = Vec::from_iter(self.leaves(Wanted::Group(group)).into_iter().map(|it| it.offsets(group)));
        Box::new(parts.into_iter().flatten())
    }

    fn bytes(&self) -> usize {
        self.written_bytes + self.unwritten_bytes
    }
}

type TreeKeyRange<'a> = RangeInclusive<TreeKey<'a>>;

fn key_of<'a>(group: &'a [u8], name: &'a TopicPartition) -> TreeKey<'a> {
    (group, PlaceInGroup::Offset(name.topic.as_bytes(), name.partition))
}

/// The range of the wanted keys, or `None` for all keys.
fn keys_of(wanted: Wanted<'_>) -> Option<TreeKeyRange<'_>> {
    match wanted {
        Wanted::Offset(group, name) => Some(key_of(group, name)..=key_of(group, name)),
        Wanted::Group(group) => Some((group, PlaceInGroup::Metadata)..=(group, PlaceInGroup::End)),
        Wanted::All => None,
    }
}

/// The blocks that can have any of the keys. `None` stands for all keys. A block's `summary` is its first key.
fn covering<'b>(blocks: &'b Blocks<PackedGroups>, keys: Option<&TreeKeyRange<'_>>) -> &'b [Arc<GroupBlock>] {
    let Some(keys) = keys else { return blocks };
    let count_starting_up_to =
        |key: TreeKey<'_>| blocks.partition_point(|block| block.summary().key() <= key);
    // Start with the last block that begins at or before the first key, because that block may contain it.
    let start = count_starting_up_to(*keys.start()).saturating_sub(1);
    let end = count_starting_up_to(*keys.end());
    &blocks[start..end]
}

/// The content of a block that is already in memory.
pub(super) fn content(block: &GroupBlock) -> &Content<PackedGroups> {
    block.content().expect("groups must be read before they are used")
}

fn collect_leaves<'b>(
    blocks: &'b Blocks<PackedGroups>,
    keys: Option<&TreeKeyRange<'_>>,
    leaves: &mut Vec<&'b PackedGroups>,
) {
    for block in covering(blocks, keys) {
        match content(block) {
            Content::Leaf(leaf) => leaves.push(leaf),
            Content::Inner(children) => collect_leaves(children, keys, leaves),
        }
    }
}
