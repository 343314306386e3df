//! Committed offsets and groups in a [tree of blocks](crate::checkpoint), on the heap or in a checkpoint.
//!
//! Each leaf is a run of [packed groups](super::packed). A large group continues in the next leaves, and only its first has its
//! metadata. The summary of a block is its first key:
//!
//! ```text
//! key   group │ whether an offset's name follows u8 │ topic │ partition i32
//! ```

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::packed::{PackedGroups, PackedWriter, put_sized, take_sized};
use super::stored::{CommittedGroups, OffsetRef, SortedOffsets, Wanted};
use crate::checkpoint::{
    BLOCK_BYTES, BlockSource, Blocks, Checkpoint, Content, Damage, EncodedTree, Leaf, Summary, TreeBlock,
    TreeWriter,
};
use crate::io::Region;
use crate::types::TopicPartition;

/// A place within a group, in the order of the leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place<'a> {
    Metadata,
    /// A topic and partition.
    Offset(&'a [u8], i32),
    End,
}

type Key<'a> = (&'a [u8], Place<'a>);

#[derive(Clone, Debug)]
pub(crate) struct FirstKey {
    group: Box<[u8]>,
    /// `None` if the block starts with the group.
    name: Option<(Box<[u8]>, i32)>,
}

impl FirstKey {
    fn key(&self) -> Key<'_> {
        match &self.name {
            Some((topic, partition)) => (&self.group, Place::Offset(topic, *partition)),
            None => (&self.group, Place::Metadata),
        }
    }
}

impl Summary for FirstKey {
    fn write(&self, out: &mut Vec<u8>) {
        put_sized(out, &self.group);
        out.put_u8(self.name.is_some().into());
        if let Some((topic, partition)) = &self.name {
            put_sized(out, topic);
            out.put_i32(*partition);
        }
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let group = take_sized(bytes)?.into();
        let name = match bytes.try_get_u8().ok()? {
            0 => None,
            _ => Some((take_sized(bytes)?.into(), bytes.try_get_i32().ok()?)),
        };
        Some(Self { group, name })
    }

    fn extend(&mut self, _: &Self) {}
}

impl Leaf for PackedGroups {
    type Summary = FirstKey;

    fn parse(bytes: Region) -> Option<Self> {
        Self::new(bytes)
    }
}

/// A tree as it is written to a checkpoint.
pub(crate) struct EncodedGroups {
    pub(super) root: Vec<u8>,
    pub(super) blocks: Region,
}

impl EncodedGroups {
    /// Copies the groups that have metadata or an offset. All of `groups` must have been [read](CommittedGroups::read).
    pub(crate) fn of(groups: &dyn CommittedGroups) -> Self {
        let mut leaves = LeafWriter { tree: TreeWriter::at(0), leaf: PackedWriter::default(), first: None };
        for id in groups.ids() {
            leaves.push_group(id, &groups.metadata(id).unwrap_or_default(), groups.offsets(id));
        }
        leaves.end_leaf();
        let EncodedTree { root, mut blocks } = leaves.tree.finish();
        blocks.shrink_to_fit();
        Self { root, blocks: Region::from(blocks) }
    }
}

struct LeafWriter {
    tree: TreeWriter<FirstKey>,
    leaf: PackedWriter,
    /// `None` while the leaf is empty.
    first: Option<FirstKey>,
}

impl LeafWriter {
    fn push_group(&mut self, id: &[u8], metadata: &[u8], offsets: SortedOffsets<'_>) {
        let mut offsets = offsets.peekable();
        if metadata.is_empty() && offsets.peek().is_none() {
            return;
        }
        // Lookups of the earlier groups would have to read large metadata too.
        if self.leaf.len() + metadata.len() >= BLOCK_BYTES.get() {
            self.end_leaf();
        }
        self.first.get_or_insert_with(|| FirstKey { group: id.into(), name: None });
        self.leaf.begin_group(id, metadata);
        // Each leaf repeats the id, which does not count, so that a long one cannot leave a leaf for each offset.
        let leaf_bytes = BLOCK_BYTES.get() + id.len();
        for offset in offsets {
            if self.leaf.len() >= leaf_bytes {
                self.end_leaf();
                let name = Some((offset.topic.into(), offset.partition));
                self.first = Some(FirstKey { group: id.into(), name });
                self.leaf.begin_group(id, &[]);
            }
            self.leaf.push(offset);
        }
    }

    fn end_leaf(&mut self) {
        if let Some(first) = self.first.take() {
            self.tree.push(first, &self.leaf.finish());
        }
    }
}

/// A tree whose blocks are read when they are first wanted.
pub(crate) struct GroupTree {
    root: Blocks<PackedGroups>,
    /// `None` if all blocks were read from the start.
    source: Option<BlockSource>,
    bytes: usize,
    /// The name of the partition whose checkpoint is the source.
    partition: String,
    damage: Damage,
}

impl GroupTree {
    pub(crate) fn empty() -> Self {
        Self { root: Vec::new(), source: None, bytes: 0, partition: String::new(), damage: Damage::default() }
    }

    /// Shares the bytes.
    pub(crate) fn of(encoded: &EncodedGroups) -> Self {
        let tree = Self::new(&encoded.root, BlockSource::Memory(encoded.blocks.clone()), String::new());
        tree.and_then(|tree| tree.fully_loaded().ok()).expect("the tree was just encoded")
    }

    /// The caller has verified the checksum of `root`.
    pub(super) fn new(root: &[u8], source: BlockSource, partition: String) -> Option<Self> {
        let bytes = source.len() as usize;
        Some(Self {
            root: TreeBlock::parse_root(root)?,
            source: Some(source),
            bytes,
            partition,
            ..Self::empty()
        })
    }

    /// Reads all blocks, and releases their file.
    pub(super) fn fully_loaded(mut self) -> io::Result<Self> {
        if let Some(source) = self.source.take() {
            read_blocks(&self.root, None, &source)?;
        }
        Ok(self)
    }

    /// The only leaf that can have a key.
    fn leaf(&self, key: Key<'_>) -> Option<&PackedGroups> {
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
        if let Some(source) = &self.source
            && let Err(error) = read_blocks(&self.root, keys_of(wanted).as_ref(), source)
        {
            self.damage.record(Checkpoint::Offsets, &self.partition, &error);
            return false;
        }
        true
    }

    fn is_damaged(&self) -> bool {
        self.damage.is_found()
    }

    fn ids(&self) -> Vec<&[u8]> {
        let mut ids = Vec::from_iter(self.leaves(Wanted::All).into_iter().flat_map(PackedGroups::ids));
        ids.dedup();
        ids
    }

    fn metadata(&self, group: &[u8]) -> Option<Vec<u8>> {
        self.leaf((group, Place::Metadata))?.metadata(group)
    }

    fn get(&self, group: &[u8], name: &TopicPartition) -> Option<OffsetRef<'_>> {
        self.leaf(key_of(group, name))?.get(group, name)
    }

    fn offsets(&self, group: &[u8]) -> SortedOffsets<'_> {
        let parts = Vec::from_iter(self.leaves(Wanted::Group(group)).into_iter().map(|it| it.offsets(group)));
        Box::new(parts.into_iter().flatten())
    }

    fn bytes(&self) -> usize {
        self.bytes
    }
}

type Keys<'a> = RangeInclusive<Key<'a>>;

fn key_of<'a>(group: &'a [u8], name: &'a TopicPartition) -> Key<'a> {
    (group, Place::Offset(name.topic.as_bytes(), name.partition))
}

/// `None` for all keys.
fn keys_of(wanted: Wanted<'_>) -> Option<Keys<'_>> {
    match wanted {
        Wanted::Offset(group, name) => Some(key_of(group, name)..=key_of(group, name)),
        Wanted::Group(group) => Some((group, Place::Metadata)..=(group, Place::End)),
        Wanted::All => None,
    }
}

/// The blocks that can have any of the keys.
fn covering<'b>(
    blocks: &'b Blocks<PackedGroups>,
    keys: Option<&Keys<'_>>,
) -> &'b [Arc<TreeBlock<PackedGroups>>] {
    let Some(keys) = keys else { return blocks };
    let starting_up_to = |key: Key<'_>| blocks.partition_point(|block| block.summary().key() <= key);
    &blocks[starting_up_to(*keys.start()).saturating_sub(1)..starting_up_to(*keys.end())]
}

fn content(block: &TreeBlock<PackedGroups>) -> &Content<PackedGroups> {
    block.content().expect("groups must be read before they are used")
}

fn read_blocks(
    blocks: &Blocks<PackedGroups>,
    keys: Option<&Keys<'_>>,
    source: &BlockSource,
) -> io::Result<()> {
    for block in covering(blocks, keys) {
        if let Content::Inner(children) = block.read(source)? {
            read_blocks(children, keys, source)?;
        }
    }
    Ok(())
}

fn collect_leaves<'b>(
    blocks: &'b Blocks<PackedGroups>,
    keys: Option<&Keys<'_>>,
    leaves: &mut Vec<&'b PackedGroups>,
) {
    for block in covering(blocks, keys) {
        match content(block) {
            Content::Leaf(leaf) => leaves.push(leaf),
            Content::Inner(children) => collect_leaves(children, keys, leaves),
        }
    }
}
