//! Groups transactional ids by the pattern of their names, to find the application that owns them.
//!
//! A pattern is an id with `*` in place of its numbers and random parts. A group here is the set of ids with one
//! pattern, and not a consumer group. Each group has an example id. One whose records list a topic is preferred,
//! because the topic helps to identify the application.

use hashbrown::HashMap;
use redrive::internals::ColdSort;
use serde::Serialize;

use super::pattern::{ID_BYTES_MAX, write_pattern};
use super::templates::Templates;
use crate::load_model::Work;

/// The number of patterns per partition. Further ids go to the group [`OTHER`].
const GROUPS_MAX: usize = 4096;
const OTHER: &[u8] = b"(other patterns)";

/// The live ids that share a pattern.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Group {
    pub(crate) pattern: String,
    pub(crate) example: String,
    /// Whether a record of the example lists a topic.
    #[serde(skip)]
    pub(crate) example_has_topics: bool,
    /// The fallback for `example`, if no live record lists a topic. It is the first id whose transaction has completed,
    /// and whose superseded records therefore list one.
    #[serde(skip)]
    pub(crate) completed_example: Option<Box<[u8]>>,
    pub(crate) ids: u64,
    /// All records of these ids.
    pub(crate) records: u64,
    pub(crate) live_bytes: u64,
    /// The cost for Kafka of loading the latest records of the ids that have no open transaction.
    #[serde(skip)]
    pub(crate) idle: Work,
}

impl Group {
    fn add_counts(&mut self, other: &Self) {
        self.ids += other.ids;
        self.records += other.records;
        self.live_bytes += other.live_bytes;
        self.idle += other.idle;
    }

    /// Takes an id with a record that lists a topic as the example, unless there already is one.
    #[inline]
    pub(crate) fn offer_example(&mut self, id: &[u8]) {
        if !self.example_has_topics && id.len() <= ID_BYTES_MAX {
            self.example = String::from_utf8_lossy(id).into_owned();
            self.example_has_topics = true;
        }
    }

    /// Remembers `id` as a fallback example. Its latest record must be a completed transaction, which lists no topics,
    /// and it must have superseded records. The last of those is the commit or abort decision, which does list them.
    pub(crate) fn offer_completed(&mut self, id: &[u8]) {
        if self.completed_example.is_none() && id.len() <= ID_BYTES_MAX {
            self.completed_example = Some(id.into());
        }
    }
}

/// The groups of one partition.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    pub(crate) all: Vec<Group>,
    /// The index in `all` of each pattern.
    indexes: HashMap<Box<[u8]>, u16>,
    /// A cache of the indexes. A template matches the ids that differ from an earlier id only in their variable digits.
    templates: Templates,
    /// A buffer for the pattern of the current id.
    pattern: Vec<u8>,
}

impl Groups {
    /// Returns the index of an id's group, which is created if needed.
    #[inline(always)]
    pub(crate) fn index(&mut self, id: &[u8]) -> u16 {
        self.templates.find(id).unwrap_or_else(|| self.index_and_learn(id))
    }

    /// Ends the collection. A group that has no example with a topic takes its `completed_example`. The templates are
    /// freed, because they can take 2 MiB for each partition.
    pub(crate) fn finish(&mut self) {
        self.templates = Templates::default();
        for group in &mut self.all {
            if let Some(id) = group.completed_example.take() {
                group.offer_example(&id);
            }
        }
    }

    /// Sets the counts of all groups to zero.
    pub(super) fn clear_counts(&mut self) {
        for group in self.all.iter_mut().filter(|group| group.ids > 0) {
            group.ids = 0;
            group.records = 0;
            group.live_bytes = 0;
            group.idle = Work::default();
        }
    }

    /// The patterns of the groups from index `first` on, in their order.
    fn patterns_from(&self, first: usize) -> Vec<&[u8]> {
        let mut patterns = vec![&[][..]; self.all.len() - first];
        if !patterns.is_empty() {
            for (pattern, index) in &self.indexes {
                if let Some(position) = usize::from(*index).checked_sub(first) {
                    patterns[position] = pattern;
                }
            }
        }
        patterns
    }

    #[inline(never)]
    fn index_and_learn(&mut self, id: &[u8]) -> u16 {
        // A template caches the index for ids of the same shape. It never becomes wrong, because a pattern keeps its
        // index for good, even if that is the index of `OTHER`.
        let index = self.index_by_pattern(id);
        self.templates.learn(id, index);
        index
    }

    fn index_by_pattern(&mut self, id: &[u8]) -> u16 {
        write_pattern(id, &mut self.pattern, |_| {});
        // A pattern that has no group yet gets its own, or joins `OTHER` once there are too many.
        let new_pattern = if self.all.len() < GROUPS_MAX { &self.pattern[..] } else { OTHER };
        if let Some(index) = self.indexes.get(&self.pattern[..]).or_else(|| self.indexes.get(new_pattern)) {
            return *index;
        }

        let pattern = String::from_utf8_lossy(new_pattern).into_owned();
        let example = String::from_utf8_lossy(&id[..id.len().min(ID_BYTES_MAX)]).into_owned();
        let index = self.all.len() as u16;
        self.indexes.insert(new_pattern.into(), index);
        self.all.push(Group { pattern, example, ..Group::default() });
        index
    }
}

/// Links the groups that one thread has found in its [chunks](super::chunks) to those of the whole partition.
///
/// The first [`GROUPS_MAX`] patterns in log order get a group, and a thread cannot know which those are. That matters
/// only once the limit is reached. The thread then takes a copy of the partition's patterns, and reads its chunk again.
#[derive(Default)]
pub(super) struct GroupLinks {
    /// The partition's index for each of the thread's groups that has been merged.
    pub(super) indexes: Vec<u16>,
}

impl GroupLinks {
    /// Whether the `own` groups of a thread have each id where the `partition` would have put it.
    pub(super) fn can_merge(&self, own: &Groups, partition: &Groups) -> bool {
        let has_final_patterns = self.indexes.len() >= GROUPS_MAX;
        let unlinked = own.patterns_from(self.indexes.len());
        let new = unlinked.into_iter().filter(|pattern| !partition.indexes.contains_key(*pattern)).count();
        has_final_patterns || partition.all.len() + new < GROUPS_MAX
    }

    /// Replaces the `own` groups of a thread with those of the `partition`.
    pub(super) fn catch_up(&mut self, own: &mut Groups, partition: &Groups) {
        *own = Groups { all: partition.all.clone(), indexes: partition.indexes.clone(), ..Groups::default() };
        self.indexes = (0..own.all.len() as u16).collect();
    }

    /// Adds the counts and the examples of a thread's `own` groups to the `partition`.
    pub(super) fn merge(&mut self, own: &Groups, partition: &mut Groups) {
        let linked = self.indexes.len();
        for (pattern, group) in own.patterns_from(linked).into_iter().zip(&own.all[linked..]) {
            let index = partition.indexes.entry(pattern.into()).or_insert_with(|| {
                let Group { pattern, example, .. } = group.clone();
                partition.all.push(Group { pattern, example, ..Group::default() });
                partition.all.len() as u16 - 1
            });
            self.indexes.push(*index);
        }

        for (group, index) in own.all.iter().zip(&self.indexes).filter(|(group, _)| group.ids > 0) {
            let sum = &mut partition.all[usize::from(*index)];
            sum.add_counts(group);
            if group.example_has_topics && !sum.example_has_topics {
                sum.example.clone_from(&group.example);
                sum.example_has_topics = true;
            }
        }
    }
}

/// Merges the groups of several partitions, and sorts them by descending number of ids.
pub(crate) fn merge<'a>(groups: impl Iterator<Item = &'a Group>) -> Vec<Group> {
    let mut merged = HashMap::<&str, Group>::new();
    for group in groups {
        let add = |sum: &mut Group| {
            sum.add_counts(group);
            if group.example_has_topics {
                sum.offer_example(group.example.as_bytes());
            }
        };
        merged.entry(&group.pattern).and_modify(add).or_insert_with(|| group.clone());
    }
    let mut merged: Vec<_> = merged.into_values().collect();
    merged.cold_sort_by(|a, b| b.ids.cmp(&a.ids).then_with(|| a.pattern.cmp(&b.pattern)));
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn templates_give_every_id_the_group_of_its_pattern() {
        const SAMPLES: [&str; 8] = [
            "kafka-sink-12-90817",
            "scoring-abcdefab-1f2e-beef-9a0b-0123456789ab-3",
            "billing-7d9f8b6c5-xkqpz",
            "k8s.s3.producer42",
            "a1-face-1a2-cafe",
            "0123456789abcdef",
            "注文-7",
            "7",
        ];
        let mut fast = Groups::default();
        let mut simple = Groups::default();
        let mut hits = 0;
        for sample in SAMPLES.map(str::as_bytes) {
            for at in 0..sample.len() {
                for byte in 0..=u8::MAX {
                    // Each changed id meets only the template of its sample.
                    fast.templates = Templates::default();
                    assert_eq!(fast.index(sample), simple.index_by_pattern(sample));
                    let mut id = sample.to_vec();
                    id[at] = byte;
                    hits += usize::from(fast.templates.find(&id).is_some());
                    assert_eq!(fast.index(&id), simple.index_by_pattern(&id), "{id:?}");
                }
            }
            fast = Groups::default();
            simple = Groups::default();
        }
        assert!(hits > 1000, "{hits}");
    }

    #[test]
    fn an_id_after_a_run_of_another_pattern_gets_its_own_group() {
        let mut fast = Groups::default();
        let mut simple = Groups::default();
        for run in 1..20 {
            // The last two have the same hash.
            for name in ["sink", "slab", "sled"] {
                for number in 0..run {
                    let id = format!("{name}-{number:02}").into_bytes();
                    assert_eq!(fast.index(&id), simple.index_by_pattern(&id), "{name} {run} {number}");
                }
            }
        }
        assert_eq!(fast.all.len(), 3);
    }

    #[test]
    fn the_number_of_groups_is_bounded() {
        let mut groups = Groups::default();
        for number in 0..5000 {
            groups.index(&number.to_string().bytes().map(|digit| digit - b'0' + b'm').collect::<Vec<_>>());
        }
        assert_eq!((groups.all.len(), groups.index(b"m")), (GROUPS_MAX + 1, 0));
        assert_eq!(groups.all[GROUPS_MAX].pattern.as_bytes(), OTHER);
    }
}
