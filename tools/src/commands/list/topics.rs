//! Sorts a transaction's partitions in buffers that are reused from row to row.

use redrive::transaction_log::{PartitionIds, TransactionView};

#[derive(Default)]
pub(super) struct TopicSorter<'a> {
    topics: Vec<(&'a [u8], PartitionIds<'a>)>,
    ids: Vec<i32>,
}

impl<'a> TopicSorter<'a> {
    /// Visits each topic once, in the byte order of the names. Its partition numbers are sorted and have no duplicates.
    pub(super) fn for_each(&mut self, view: &TransactionView<'a>, mut visit: impl FnMut(&'a [u8], &[i32])) {
        let Some(topics) = view.partitions().filter(|topics| topics.len() > 0) else { return };
        self.topics.clear();
        self.topics.extend(topics.map(|topic| (topic.topic, topic.partition_ids())));
        self.topics.sort_unstable_by_key(|(name, _)| *name);
        for same_topic in self.topics.chunk_by(|(name, _), (next_name, _)| name == next_name) {
            let (name, _) = same_topic[0];
            self.ids.clear();
            self.ids.extend(same_topic.iter().flat_map(|(_, ids)| *ids));
            self.ids.sort_unstable();
            self.ids.dedup();
            visit(name, &self.ids);
        }
    }
}
