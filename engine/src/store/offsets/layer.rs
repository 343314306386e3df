//! Holds the recent changes to committed offsets and groups, above an immutable state.
//!
//! A query looks at the changes first, and then at the state below. So applying a record never modifies the large
//! state. A [merge](super::merge) later folds the changes into it.
//!
//! The result of a merge is a [tree](super::tree), whose new blocks stay in memory until a checkpoint has stored them.

use std::collections::{BTreeMap, HashMap};
use std::iter;
use std::sync::Arc;

use super::tree::{GroupChange, GroupTree, Mergeable, PACKED_OFFSET_BYTES};
use crate::format::types::TopicPartition;
use crate::replay::{CommittedGroups, OffsetRef, SortedOffsets, StoredOffset, Wanted};
use crate::runtime::checkpoint::{BLOCK_BYTES, Mismatch};
use crate::runtime::throttle::Pacer;
use crate::sys::cold::ColdSort;

/// The estimated memory of a changed group, and of a changed offset, without their strings.
const GROUP_BYTES: usize = 900;
pub(super) const OFFSET_BYTES: usize = 150;

/// The changes to groups, and the immutable state below them.
///
/// A clone is a snapshot, and takes constant time. While a clone exists, the next change has to copy the map of groups,
/// and also the earlier changes of the group that it affects.
#[derive(Clone)]
pub(super) struct OffsetsLayer {
    pub(super) below: Arc<dyn Mergeable>,
    /// The changes, by group id.
    groups: Arc<HashMap<Arc<[u8]>, Arc<ChangedGroup>>>,
    /// The estimated memory of `groups`.
    changed_bytes: usize,
    /// The number of offsets in `groups`.
    changed_offsets: usize,
}

#[derive(Clone, Default)]
struct ChangedGroup {
    /// `None` if the metadata is unchanged. `Some(None)` hides the metadata below.
    metadata: Option<Option<Vec<u8>>>,
    /// `None` hides the offset below.
    offsets: BTreeMap<TopicPartition, Option<StoredOffset>>,
}

impl OffsetsLayer {
    pub(super) fn above(below: Arc<dyn Mergeable>) -> Self {
        Self { below, groups: Arc::default(), changed_bytes: 0, changed_offsets: 0 }
    }

    pub(super) fn changed_bytes(&self) -> usize {
        self.changed_bytes
    }

    /// Makes the whole layer the immutable state below a new, empty layer, and returns that state. The caller can later
    /// replace it with a merged state of equal content.
    pub(super) fn freeze(&mut self) -> Arc<dyn Mergeable> {
        *self = Self::above(Arc::new(self.clone()));
        Arc::clone(&self.below)
    }

    /// Sets an offset, or deletes it if `offset` is `None`.
    pub(super) fn set_offset(&mut self, group: &[u8], name: TopicPartition, offset: Option<StoredOffset>) {
        let key_bytes = OFFSET_BYTES + name.topic.len();
        let bytes =
            |offset: &Option<StoredOffset>| key_bytes + offset.as_ref().map_or(0, |it| it.value.len());
        self.changed_bytes += bytes(&offset);
        match self.change(group, |changed| changed.offsets.insert(name, offset)) {
            Some(earlier_change) => self.changed_bytes -= bytes(&earlier_change),
            None => self.changed_offsets += 1,
        }
    }

    /// Has the effect of `set_offset` for each offset, but is faster for a group that has no changes yet.
    pub(super) fn set_offsets(&mut self, group: &[u8], offsets: BTreeMap<TopicPartition, StoredOffset>) {
        if self.groups.contains_key(group) {
            return offsets.into_iter().for_each(|(name, offset)| self.set_offset(group, name, Some(offset)));
        }
        self.changed_offsets += offsets.len();
        for (name, offset) in &offsets {
            self.changed_bytes += OFFSET_BYTES + name.topic.len() + offset.value.len();
        }
        // Collecting sorted keys builds the map without a search for each.
        let offsets = offsets.into_iter().map(|(name, offset)| (name, Some(offset))).collect();
        self.change(group, |changed| changed.offsets = offsets);
    }

    pub(super) fn set_metadata(&mut self, group: &[u8], value: Option<&[u8]>) {
        self.changed_bytes += value.map_or(0, <[u8]>::len);
        let old = self.change(group, |changed| changed.metadata.replace(value.map(<[u8]>::to_vec)));
        self.changed_bytes -= old.flatten().map_or(0, |value| value.len());
    }

    /// Runs `change` on a group's changes, which it first creates if there are none.
    fn change<T>(&mut self, group: &[u8], change: impl FnOnce(&mut ChangedGroup) -> T) -> T {
        let groups = Arc::make_mut(&mut self.groups);
        if let Some(changed) = groups.get_mut(group) {
            return change(Arc::make_mut(changed));
        }
        self.changed_bytes += GROUP_BYTES + group.len();
        change(Arc::make_mut(groups.entry(group.into()).or_default()))
    }
}

impl CommittedGroups for OffsetsLayer {
    fn read(&self, wanted: Wanted<'_>) -> bool {
        self.below.read(wanted)
    }

    fn is_damaged(&self) -> bool {
        self.below.is_damaged()
    }

    fn has_at_most(&self, group: &[u8], offsets: usize) -> bool {
        let changed = self.groups.get(group).map_or(0, |changed| changed.offsets.len());
        changed <= offsets && self.below.has_at_most(group, offsets - changed)
    }

    fn ids(&self) -> Vec<&[u8]> {
        let mut ids = self.below.ids();
        ids.extend(self.groups.keys().map(|id| &id[..]));
        ids.cold_sort();
        ids.dedup();
        ids
    }

    fn metadata(&self, group: &[u8]) -> Option<Vec<u8>> {
        let changed = self.groups.get(group).and_then(|changed| changed.metadata.clone());
        changed.unwrap_or_else(|| self.below.metadata(group))
    }

    fn get(&self, group: &[u8], name: &TopicPartition) -> Option<OffsetRef<'_>> {
        match self.groups.get(group).and_then(|changed| changed.offsets.get_key_value(name)) {
            Some((name, offset)) => offset.as_ref().map(|offset| offset.with_name(name)),
            None => self.below.get(group, name),
        }
    }

    fn offsets(&self, group: &[u8]) -> SortedOffsets<'_> {
        let below = self.below.offsets(group);
        let Some(changed) = self.groups.get(group) else { return below };

        // Merge the two sorted sequences. A change replaces or hides the offset below it.
        let mut below = below.peekable();
        let mut changes = changed.offsets.iter().peekable();
        Box::new(iter::from_fn(move || {
            while let Some(&(name, offset)) = changes.peek() {
                let key = (name.topic.as_bytes(), name.partition);
                if let Some(unchanged) = below.next_if(|old| (old.topic, old.partition) < key) {
                    return Some(unchanged);
                }
                // Drop the offset below, if there is one with this name.
                below.next_if(|old| (old.topic, old.partition) == key);
                changes.next();
                if let Some(offset) = offset {
                    return Some(offset.with_name(name));
                }
            }
            below.next()
        }))
    }

    fn bytes(&self) -> usize {
        self.below.bytes() + self.changed_bytes
    }
}

impl Mergeable for OffsetsLayer {
    fn merged(&self, pace: Pacer<'_>) -> Result<GroupTree, Mismatch> {
        let mut groups = Vec::from_iter(&*self.groups);
        groups.cold_sort_by_key(|(id, _)| *id);
        let mut changes = Vec::with_capacity(groups.len() + self.changed_offsets);
        for (id, changed) in groups {
            if let Some(value) = &changed.metadata {
                changes.push(GroupChange::Metadata(id, value.as_deref()));
            }
            for (name, offset) in &changed.offsets {
                changes.push(GroupChange::Offset(id, name, offset.as_ref()));
            }
        }
        self.below.merged(pace)?.with_changes(&changes, pace)
    }

    fn unwritten_bytes(&self) -> usize {
        // A merge replaces each leaf that has a change. Assume that each changed group is in a different leaf.
        let replaced_bytes = self.below.unwritten_bytes() + self.groups.len() * BLOCK_BYTES.get();
        // A merge cannot replace more than the whole tree. But it has to write at least the changed offsets, even if
        // they are larger than that tree.
        let bytes_max = self.below.bytes();
        let bytes_min = self.changed_offsets * PACKED_OFFSET_BYTES;
        replaced_bytes.min(bytes_max).max(bytes_min)
    }
}
