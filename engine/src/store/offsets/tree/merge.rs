//! Builds a [tree](super::tree) of groups, and merges changes into it.
//!
//! The tree is copy-on-write. A merge reads and replaces only the blocks with a changed key, and shares the others with
//! the old tree.

use std::sync::Arc;

use super::key::{FirstKey, PlaceInGroup, TreeKey};
use super::packed::{ENTRY_BYTES, PackedGroups, PackedWriter};
use super::tree::{GroupBlock, GroupTree, content};
use crate::format::types::TopicPartition;
use crate::replay::{CommittedGroups, GroupedMap, OffsetRef, StoredOffset};
use crate::runtime::checkpoint::{BLOCK_BYTES, Blocks, Content, Mismatch};
use crate::runtime::throttle::{Pacer, pace_or_cancel};

/// Committed groups that can be turned into one tree.
pub(crate) trait Mergeable: CommittedGroups {
    /// Returns the groups as one tree.
    ///
    /// # Errors
    /// `pace` has cancelled the merge, or a block of the checkpoint is damaged.
    fn merged(&self, pace: Pacer<'_>) -> Result<GroupTree, Mismatch>;

    /// The approximate size of the blocks of that tree that no checkpoint has yet.
    fn unwritten_bytes(&self) -> usize;
}

/// A new value for a group's metadata or for one of its offsets. The first field is the group's id, and the last is the
/// value. `None` there deletes the old value.
#[derive(Clone, Copy)]
pub(crate) enum GroupChange<'a> {
    Metadata(&'a [u8], Option<&'a [u8]>),
    Offset(&'a [u8], &'a TopicPartition, Option<&'a StoredOffset>),
}

impl<'a> GroupChange<'a> {
    fn key(self) -> TreeKey<'a> {
        match self {
            Self::Metadata(group, _) => (group, PlaceInGroup::Metadata),
            Self::Offset(group, name, _) => {
                (group, PlaceInGroup::Offset(name.topic.as_bytes(), name.partition))
            }
        }
    }
}

impl Mergeable for GroupedMap {
    fn merged(&self, pace: Pacer<'_>) -> Result<GroupTree, Mismatch> {
        let mut writer = LeafWriter::new(pace);
        for id in self.ids() {
            writer.push_metadata(id, &self.metadata(id).unwrap_or_default())?;
            self.offsets(id).try_for_each(|offset| writer.push_offset(id, offset))?;
        }
        let replaced_bytes = 0;
        Ok(GroupTree::default().with_blocks(writer.finish()?, replaced_bytes))
    }

    fn unwritten_bytes(&self) -> usize {
        self.bytes()
    }
}

impl Mergeable for GroupTree {
    fn merged(&self, _: Pacer<'_>) -> Result<GroupTree, Mismatch> {
        Ok(self.clone())
    }

    fn unwritten_bytes(&self) -> usize {
        self.unwritten_bytes
    }
}

impl GroupTree {
    /// The tree after some changes. They must be sorted by group, and within a group have the metadata first and then
    /// the offsets by name.
    pub(crate) fn with_changes(
        &self,
        changes: &[GroupChange<'_>],
        pace: Pacer<'_>,
    ) -> Result<Self, Mismatch> {
        debug_assert!(changes.is_sorted_by(|one, next| one.key() < next.key()));
        let mut replaced_bytes = 0;
        let blocks = self.change_blocks(&self.root, changes, &mut replaced_bytes, pace)?;
        Ok(self.with_blocks(blocks, replaced_bytes))
    }

    /// The tree that has `blocks` instead of this tree's root. `replaced_bytes` is the size of the written blocks that
    /// it no longer has.
    fn with_blocks(&self, blocks: Blocks<PackedGroups>, replaced_bytes: usize) -> Self {
        let root = GroupBlock::new_root(blocks);
        Self {
            source: self.source.clone(),
            written_bytes: self.written_bytes.saturating_sub(replaced_bytes),
            unwritten_bytes: GroupBlock::unwritten_bytes(&root),
            root,
        }
    }

    /// Applies changes to some sibling blocks, and returns the blocks that take their place. Adds the size of the
    /// dropped blocks that were in a checkpoint to `replaced_bytes`.
    fn change_blocks(
        &self,
        blocks: &Blocks<PackedGroups>,
        mut changes: &[GroupChange<'_>],
        replaced_bytes: &mut usize,
        pace: Pacer<'_>,
    ) -> Result<Blocks<PackedGroups>, Mismatch> {
        let mut new_blocks = Vec::new();
        // Neighbouring leaves share the writer, which joins those that have shrunk.
        let mut writer = LeafWriter::new(pace);
        for (number, block) in blocks.iter().enumerate() {
            // This block gets the changes that sort before the next block's first key.
            let count = match blocks.get(number + 1) {
                Some(next) => changes.partition_point(|change| change.key() < next.summary().key()),
                None => changes.len(),
            };
            let (own_changes, later_changes) = changes.split_at(count);
            changes = later_changes;
            if own_changes.is_empty() {
                // The new tree shares this block. The leaves that were built so far come before it.
                new_blocks.extend(writer.finish()?);
                new_blocks.push(Arc::clone(block));
                continue;
            }

            let content = self.read_block(block)?;
            if matches!(content, Content::Leaf(leaf) if can_start_next_leaf(own_changes, leaf)) {
                new_blocks.extend(writer.finish()?);
                new_blocks.push(Arc::clone(block));
                own_changes.iter().try_for_each(|change| writer.push_change(*change))?;
                continue;
            }

            // The block is replaced.
            if block.is_written() {
                *replaced_bytes += block.bytes();
            }
            match content {
                Content::Leaf(leaf) => writer.push_leaf(leaf, own_changes)?,
                Content::Inner(children) => {
                    let children = self.change_blocks(children, own_changes, replaced_bytes, pace)?;
                    new_blocks.extend(GroupBlock::new_parents(&children));
                }
            }
        }

        // Changes are left only if the tree is empty.
        changes.iter().try_for_each(|change| writer.push_change(*change))?;
        new_blocks.extend(writer.finish()?);
        Ok(new_blocks)
    }
}

/// Whether the changes can go into a new leaf after `leaf`, which then stays as it is. They must all be for groups that
/// sort after the leaf's groups, and must fill at least half a block.
fn can_start_next_leaf(changes: &[GroupChange<'_>], leaf: &PackedGroups) -> bool {
    let (first_group, _) = changes[0].key();
    changes.len() * ENTRY_BYTES >= BLOCK_BYTES.get() / 2 && leaf.groups().all(|(id, ..)| id < first_group)
}

/// Packs values that are given in order into unwritten leaves.
struct LeafWriter<'a> {
    pace: Pacer<'a>,
    /// The target size of a leaf. A leaf ends between two groups once it has this size, but inside a group only at one
    /// and a half times this size. So most leaves end between groups, and a commit of a whole group seldom changes the
    /// leaves of its neighbours.
    leaf_bytes: usize,
    /// The finished leaves.
    leaves: Blocks<PackedGroups>,
    /// The leaf that is being filled.
    leaf: PackedWriter,
    /// The first key of that leaf, or `None` while it is empty.
    first_key: Option<FirstKey>,
    /// The id of the leaf's last group.
    group: Vec<u8>,
}

impl<'a> LeafWriter<'a> {
    fn new(pace: Pacer<'a>) -> Self {
        Self {
            pace,
            leaf_bytes: BLOCK_BYTES.get(),
            leaves: Vec::new(),
            leaf: PackedWriter::default(),
            first_key: None,
            group: Vec::new(),
        }
    }

    /// Writes the contents of an old leaf, with its changes merged in.
    fn push_leaf(&mut self, leaf: &PackedGroups, mut changes: &[GroupChange<'_>]) -> Result<(), Mismatch> {
        for (id, metadata, offsets) in leaf.groups() {
            let is_replaced = self.push_changes_up_to((id, PlaceInGroup::Metadata), &mut changes)?;
            if !is_replaced {
                self.push_metadata(id, metadata)?;
            }
            for offset in offsets {
                let key = (id, PlaceInGroup::Offset(offset.topic, offset.partition));
                let is_replaced = self.push_changes_up_to(key, &mut changes)?;
                if !is_replaced {
                    self.push_offset(id, offset)?;
                }
            }
        }
        changes.iter().try_for_each(|change| self.push_change(*change))
    }

    /// Writes the changes whose keys are at most `key`, and removes them from the front of `changes`. Returns whether
    /// one of them has exactly that key, and so replaces its old value.
    fn push_changes_up_to(
        &mut self,
        key: TreeKey<'_>,
        changes: &mut &[GroupChange<'_>],
    ) -> Result<bool, Mismatch> {
        while let Some((change, later)) = changes.split_first() {
            let order = change.key().cmp(&key);
            if order.is_gt() {
                break;
            }
            self.push_change(*change)?;
            *changes = later;
            if order.is_eq() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn push_change(&mut self, change: GroupChange<'_>) -> Result<(), Mismatch> {
        match change {
            GroupChange::Metadata(group, Some(value)) => self.push_metadata(group, value),
            GroupChange::Offset(group, name, Some(offset)) => self.push_offset(group, offset.with_name(name)),
            GroupChange::Metadata(_, None) | GroupChange::Offset(_, _, None) => Ok(()),
        }
    }

    fn push_metadata(&mut self, group: &[u8], metadata: &[u8]) -> Result<(), Mismatch> {
        if metadata.is_empty() { Ok(()) } else { self.begin_group((group, PlaceInGroup::Metadata), metadata) }
    }

    fn push_offset(&mut self, group: &[u8], offset: OffsetRef<'_>) -> Result<(), Mismatch> {
        // Each leaf of a group repeats the group id, so the limit is raised by the id's length. Without that, a very
        // long id would give each offset a leaf of its own.
        let is_full = self.leaf.len() >= self.leaf_bytes.saturating_add(self.leaf_bytes / 2 + group.len());
        if self.first_key.is_none() || self.group != group || is_full {
            self.begin_group((group, PlaceInGroup::Offset(offset.topic, offset.partition)), &[])?;
        }
        self.leaf.push(offset);
        Ok(())
    }

    /// Starts a group, or continues one in a new leaf. `key` is the key of the first value that follows. The current
    /// leaf ends first if it has reached its target size.
    fn begin_group(&mut self, key: TreeKey<'_>, metadata: &[u8]) -> Result<(), Mismatch> {
        let (group, _) = key;
        // Count the metadata, so that large metadata starts a new leaf. Otherwise lookups of the earlier groups would
        // read it too.
        if self.leaf.len() + metadata.len() >= self.leaf_bytes {
            self.end_leaf()?;
        }
        self.first_key.get_or_insert_with(|| FirstKey::new(key));
        self.leaf.begin_group(group, metadata);
        group.clone_into(&mut self.group);
        Ok(())
    }

    fn end_leaf(&mut self) -> Result<(), Mismatch> {
        if let Some(first_key) = self.first_key.take() {
            pace_or_cancel(self.pace, self.leaf.len())?;
            self.leaves.push(GroupBlock::new_leaf(first_key, self.leaf.finish()));
        }
        Ok(())
    }

    /// Returns the leaves, and starts again without any.
    fn finish(&mut self) -> Result<Blocks<PackedGroups>, Mismatch> {
        self.end_leaf()?;
        let mut leaves = std::mem::take(&mut self.leaves);
        // A short last leaf joins the leaf before it. Otherwise each insertion into a full leaf would split off a tiny
        // one.
        if let [.., previous, last] = &leaves[..]
            && last.bytes() < self.leaf_bytes / 2
            && previous.bytes() < 2 * self.leaf_bytes
        {
            // Without a size limit, this writer puts the contents of both leaves into one.
            let mut joined = Self { leaf_bytes: usize::MAX, ..Self::new(self.pace) };
            for block in leaves.split_off(leaves.len() - 2) {
                let Content::Leaf(leaf) = content(&block) else { unreachable!("the writer has only leaves") };
                joined.push_leaf(leaf, &[])?;
            }
            leaves.extend(joined.finish()?);
        }
        Ok(leaves)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::format::types::Offset;
    use crate::runtime::checkpoint::{PlacedTree, Placement};
    use crate::runtime::throttle::UNPACED;

    /// By group and partition, the log offset of a commit, or `None` for its deletion.
    type Commits = BTreeMap<(Vec<u8>, i32), Option<i64>>;

    fn merge(tree: &GroupTree, commits: &Commits) -> GroupTree {
        let stored = Vec::from_iter(commits.iter().map(|((group, partition), offset)| {
            let offset = offset.map(|offset| StoredOffset { log_offset: Offset(offset), value: vec![0; 24] });
            (group, TopicPartition::new("t", *partition), offset)
        }));
        let changes =
            stored.iter().map(|(group, name, offset)| GroupChange::Offset(group, name, offset.as_ref()));
        tree.with_changes(&Vec::from_iter(changes), UNPACED).expect("no source")
    }

    fn random(seed: &mut u64, end: u64) -> u64 {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*seed >> 33) % end
    }

    #[test]
    #[cfg_attr(miri, ignore = "is too slow there")]
    fn random_merges_equal_a_map_and_count_their_blocks() {
        let seed = &mut 1;
        let mut tree = GroupTree::default();
        let mut model = Commits::new();

        for round in 0..40 {
            let mut commits = Commits::new();
            for _ in 0..=random(seed, 12) {
                // Long ids give a small tree several levels.
                let group = format!("{:0900}", random(seed, 60)).into_bytes();
                let first = random(seed, 3) as i32 * 70;
                let count = [1, 3, 60, 300][random(seed, 4) as usize];
                let offset = (random(seed, 3) > 0).then_some(round);
                commits.extend((first..first + count).map(|partition| ((group.clone(), partition), offset)));
            }

            if round == 30 {
                commits = model.keys().map(|key| (key.clone(), None)).collect();
            }
            tree = merge(&tree, &commits);
            for ((group, partition), offset) in &commits {
                let found = tree.get(group, &TopicPartition::new("t", *partition));
                assert_eq!(found.map(|found| found.log_offset.0), *offset);
            }

            model.extend(commits);
            model.retain(|_, offset| offset.is_some());
            let all = tree.ids().into_iter().flat_map(|id| {
                tree.offsets(id).map(|offset| ((id.to_vec(), offset.partition), Some(offset.log_offset.0)))
            });
            assert!(all.eq(model.clone()), "round {round}");

            let size = |placement| {
                PlacedTree::new(&tree.root, placement, 0)
                    .blocks
                    .iter()
                    .map(|block| block.len())
                    .sum::<usize>()
            };
            assert_eq!(
                [tree.unwritten_bytes, tree.bytes()],
                [Placement::Unwritten, Placement::All].map(size)
            );
            if round % 3 == 0 {
                let root = PlacedTree::new(&tree.root, Placement::Unwritten, 0).root;
                tree = GroupTree { root, written_bytes: tree.bytes(), ..GroupTree::default() };
            }
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "is too slow there")]
    fn single_insertions_leave_no_tiny_leaves() {
        let mut tree = GroupTree::default();
        for number in (0..300).rev() {
            tree = merge(&tree, &Commits::from([((format!("{number:03}").into_bytes(), 0), Some(1))]));
        }
        assert!(tree.root.iter().all(|leaf| leaf.is_leaf() && (2048..8192).contains(&leaf.bytes())));
    }
}
