//! An index from each topic to the groups that have committed offsets for it. With it, deleting a topic need not visit
//! every group.
//!
//! A load does not build the index. At first it has only the offsets that were added since the load, and the first
//! merge or topic deletion *completes* it with the older offsets. After many deletions, a merge builds it again.

use std::collections::{BTreeSet, HashMap};

use crate::format::transaction_log::decode_utf8;
use crate::replay::CommittedGroups;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// A topic with more groups than this gets no list, which bounds the memory. Deleting such a topic visits all groups.
const LISTED_GROUPS_MAX: Threshold<usize> = Threshold::new(32, &[1]);

type GroupIds = BTreeSet<Box<[u8]>>;

/// The index. It may still list a group whose offsets for the topic were deleted. It has its own lock, so that it can
/// be completed while requests continue.
#[derive(Default)]
pub(super) struct TopicGroups(Mutex<GroupsByTopic>);

#[derive(Default)]
struct GroupsByTopic {
    /// The group ids for each topic name. `None` if there were too many.
    topics: HashMap<Box<[u8]>, Option<GroupIds>>,
    /// Whether the offsets from before the index was created were added.
    is_complete: bool,
    /// The number of offsets that were deleted since the index was created.
    deletions: usize,
}

impl TopicGroups {
    /// The index of a state without offsets.
    pub(super) fn complete_and_empty() -> Self {
        Self(Mutex::new(GroupsByTopic { is_complete: true, ..GroupsByTopic::default() }))
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.lock().is_complete
    }

    /// The groups that may have offsets for a topic. Returns `None` if only a visit to all groups can tell.
    pub(super) fn get(&self, topic: &str) -> Option<BTreeSet<String>> {
        let index = self.0.lock();
        if !index.is_complete {
            return None;
        }
        let Some(groups) = index.topics.get(topic.as_bytes()) else { return Some(BTreeSet::new()) };
        Some(groups.as_ref()?.iter().map(|group| decode_utf8(group).into_owned()).collect())
    }

    pub(super) fn add(&self, topic: &[u8], group: &[u8]) {
        let mut index = self.0.lock();
        let Some(listed) = index.topics.get_mut(topic) else {
            index.topics.insert(topic.into(), Some(BTreeSet::from([group.into()])));
            return;
        };
        if let Some(groups) = listed.as_mut()
            && !groups.contains(group)
        {
            groups.insert(group.into());
        }
        // Give up the list if it has become too long.
        listed.take_if(|groups| groups.len() > LISTED_GROUPS_MAX.get());
    }

    /// Notes that an offset was deleted. The index keeps its group, which may have other offsets for the topic.
    pub(super) fn note_deletion(&self) {
        self.0.lock().deletions += 1;
    }

    /// Whether a new index is worth a visit to all groups.
    pub(super) fn needs_rebuild(&self) -> bool {
        let index = self.0.lock();
        !index.is_complete || index.deletions > index.topics.len() / 2
    }

    /// Completes the index with all offsets of `committed`. That state must be no older than the index, and must have
    /// been read whole.
    pub(super) fn complete(&self, committed: &dyn CommittedGroups) {
        for group in committed.ids() {
            let mut previous_topic = None;
            for offset in committed.offsets(group) {
                // The offsets are sorted by topic. Add the group only at the first offset of each topic.
                if previous_topic != Some(offset.topic) {
                    previous_topic = Some(offset.topic);
                    self.add(offset.topic, group);
                }
            }
        }
        self.0.lock().is_complete = true;
    }
}
