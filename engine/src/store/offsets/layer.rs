//! The changes of committed offsets and groups, above an immutable state.

use std::collections::{BTreeMap, HashMap};
use std::iter;
use std::sync::Arc;

use crate::cold::ColdSort;
use crate::replay::{CommittedGroups, OffsetRef, SortedOffsets, StoredOffset, Wanted};
use crate::types::TopicPartition;

/// About the memory of a changed group and of a changed offset, without their strings.
const GROUP_BYTES: usize = 900;
pub(super) const OFFSET_BYTES: usize = 150;

/// A clone is a snapshot, and takes constant time. While one exists, a change copies the table of groups, and the
/// changes of its own group.
#[derive(Clone)]
pub(super) struct Layer {
    pub(super) below: Arc<dyn CommittedGroups>,
    groups: Arc<HashMap<Arc<[u8]>, Arc<ChangedGroup>>>,
    /// About the memory of `groups`.
    changed_bytes: usize,
}

#[derive(Clone, Default)]
struct ChangedGroup {
    /// `Some(None)` hides the metadata below.
    metadata: Option<Option<Vec<u8>>>,
    /// `None` hides the offset below.
    offsets: BTreeMap<TopicPartition, Option<StoredOffset>>,
}

impl Layer {
    pub(super) fn above(below: Arc<dyn CommittedGroups>) -> Self {
        Self { below, groups: Arc::default(), changed_bytes: 0 }
    }

    pub(super) fn changed_bytes(&self) -> usize {
        self.changed_bytes
    }

    /// Moves the changes below, and returns the state there. The caller can replace it with an equal one.
    pub(super) fn freeze(&mut self) -> Arc<dyn CommittedGroups> {
        *self = Self::above(Arc::new(self.clone()));
        Arc::clone(&self.below)
    }

    pub(super) fn set_offset(&mut self, group: &[u8], name: TopicPartition, offset: Option<StoredOffset>) {
        let key_bytes = OFFSET_BYTES + name.topic.len();
        let bytes =
            |offset: &Option<StoredOffset>| key_bytes + offset.as_ref().map_or(0, |it| it.value.len());
        self.changed_bytes += bytes(&offset);
        let old = self.change(group, |changed| changed.offsets.insert(name, offset));
        self.changed_bytes -= old.as_ref().map_or(0, bytes);
    }

    pub(super) fn set_metadata(&mut self, group: &[u8], value: Option<&[u8]>) {
        self.changed_bytes += value.map_or(0, <[u8]>::len);
        let old = self.change(group, |changed| changed.metadata.replace(value.map(<[u8]>::to_vec)));
        self.changed_bytes -= old.flatten().map_or(0, |value| value.len());
    }

    fn change<T>(&mut self, group: &[u8], change: impl FnOnce(&mut ChangedGroup) -> T) -> T {
        let groups = Arc::make_mut(&mut self.groups);
        if let Some(changed) = groups.get_mut(group) {
            return change(Arc::make_mut(changed));
        }
        self.changed_bytes += GROUP_BYTES + group.len();
        change(Arc::make_mut(groups.entry(group.into()).or_default()))
    }
}

impl CommittedGroups for Layer {
    fn read(&self, wanted: Wanted<'_>) -> bool {
        self.below.read(wanted)
    }

    fn is_damaged(&self) -> bool {
        self.below.is_damaged()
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
        let mut below = below.peekable();
        let mut changes = changed.offsets.iter().peekable();
        Box::new(iter::from_fn(move || {
            while let Some(&(name, offset)) = changes.peek() {
                let key = (name.topic.as_bytes(), name.partition);
                if let Some(unchanged) = below.next_if(|old| (old.topic, old.partition) < key) {
                    return Some(unchanged);
                }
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
