//! The keys by which a [tree](super::tree) of groups is sorted: by group id, then the group's metadata, then its
//! offsets by topic and partition. A parent block finds a child by the child's first key, which it stores like this:
//!
//! ```text
//! key   group │ whether an offset's name follows u8 │ topic │ partition i32
//! ```

use bytes::{Buf, BufMut};

use super::packed::{put_sized, take_sized};
use crate::runtime::checkpoint::Summary;

/// A place within a group, in the order of the leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PlaceInGroup<'a> {
    Metadata,
    /// A topic and partition.
    Offset(&'a [u8], i32),
    /// After everything in the group. It is only the upper bound of a range.
    End,
}

/// A group id, and a place within that group.
pub(super) type TreeKey<'a> = (&'a [u8], PlaceInGroup<'a>);

/// An owned copy of a block's first key.
#[derive(Clone, Debug)]
pub(crate) struct FirstKey {
    group: Box<[u8]>,
    /// `None` if the block starts with the group's metadata.
    name: Option<(Box<[u8]>, i32)>,
}

impl FirstKey {
    pub(super) fn new((group, place): TreeKey<'_>) -> Self {
        let name = match place {
            PlaceInGroup::Offset(topic, partition) => Some((topic.into(), partition)),
            PlaceInGroup::Metadata | PlaceInGroup::End => None,
        };
        Self { group: group.into(), name }
    }

    pub(super) fn key(&self) -> TreeKey<'_> {
        match &self.name {
            Some((topic, partition)) => (&self.group, PlaceInGroup::Offset(topic, *partition)),
            None => (&self.group, PlaceInGroup::Metadata),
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

    /// A parent block's first key is that of its first child, so later children change nothing.
    fn extend(&mut self, _: &Self) {}
}
