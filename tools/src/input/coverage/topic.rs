//! The partitions that the inputs have of a topic, and those that they lack.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use redrive::internals::inspect::{Assignments, Origin};
use redrive::internals::topic_ids_in;
use redrive::log_dir::LogDir;
use redrive::log_dir::files::Uuid;
use redrive::transaction_log::partition_for;
use redrive::types::TopicPartition;

use crate::failure::{Failure, Status};
use crate::input::inactive::warn_about_absent_partitions;
use crate::input::log_dir::partitions_in;
use crate::input::manifest::read_manifests;
use crate::output::console::{Console, Style};
use crate::output::row::ranges;
use crate::output::text::counted;

/// The maximum length of the list of missing partitions. Without it, one directory named with a huge partition number
/// would make that list huge.
const MISSING_MAX: usize = 10_000;

pub(crate) struct TopicPartitions {
    pub(crate) present: BTreeSet<i32>,
    /// The partitions that are known to exist but are not in the inputs. Only the lowest [`MISSING_MAX`] are listed.
    pub(crate) missing: BTreeSet<i32>,
    /// The topic's partition count, if a mirror's manifest, a store's directory or the cluster's metadata log shows it.
    pub(crate) count: Option<u32>,
}

impl TopicPartitions {
    /// # Errors
    /// The inputs have no partition of the topic, or partitions of two topics with this name.
    pub(crate) fn find(dirs: &[LogDir], topic: &str) -> Result<Self, Failure> {
        let mut present = BTreeSet::new();
        // The first topic id that was found, with the path of its partition.
        let mut topic_id = None;
        for dir in dirs {
            for partition in partitions_in(dir, topic) {
                present.insert(partition.topic_partition.partition);
                let Some(id) = Assignments::topic_id(dir, partition) else { continue };
                let (first_id, first_path) = *topic_id.get_or_insert((id, &partition.path));
                if id != first_id {
                    return Err(Failure::Input(format!(
                        "{} and {} have different topic ids, so one is left from a deleted topic; pass only the current \
                         one's directories",
                        first_path.display(),
                        partition.path.display()
                    )));
                }
            }
        }
        let Some(&last_present) = present.last() else {
            let paths: Vec<_> = dirs.iter().map(|dir| dir.root().to_string_lossy()).collect();
            return Err(Failure::Input(format!(
                "no partition of topic {topic:?} in {}; check the name and the paths",
                paths.join(", ")
            )));
        };

        let counts = dirs.iter().filter_map(|dir| stated_count(dir, topic, topic_id.map(|(id, _)| id)));
        // A topic only gains partitions, so a count that does not cover the partitions present is out of date.
        let count = counts.max().filter(|count| *count > last_present.unsigned_abs());

        // Every partition up to the highest that any file mentions must exist.
        let absent = dirs.iter().flat_map(LogDir::absent_partitions).filter(|(name, _)| name.topic == topic);
        let last_checkpointed = absent.map(|(name, _)| name.partition).max().unwrap_or(0);
        let last_counted = count.map_or(0, |count| i32::try_from(count - 1).unwrap_or(i32::MAX));
        let last = last_present.max(last_checkpointed).max(last_counted);
        let missing = (0..=last).filter(|number| !present.contains(number)).take(MISSING_MAX).collect();
        Ok(Self { present, missing, count })
    }

    /// Like [`Self::find`] for a coordinator's topic. Returns `None` if that fails, or if the user has chosen single
    /// partitions by number or by path.
    pub(crate) fn of_load(dirs: &[LogDir], topic: &str, chosen: &[i32]) -> Option<Self> {
        let is_whole = chosen.is_empty() && !dirs.iter().any(LogDir::is_single_partition);
        if is_whole { Self::find(dirs, topic).ok() } else { None }
    }

    /// Says which partitions of a coordinator's topic are missing, and returns the exit status of an answer about the
    /// whole topic. `contents` names what the partitions hold, such as "ids".
    pub(crate) fn report_load(
        &self,
        dirs: &[LogDir],
        topic: &str,
        contents: &str,
        console: &mut Console,
    ) -> Status {
        warn_about_absent_partitions(dirs, topic, &self.present, console);
        if self.missing.is_empty() {
            return Status::Fine;
        }
        let sentence = format!(
            "the {contents} in these partitions of {topic} are missing: {}; add the directories of the other brokers, \
             or select partitions with --partition",
            ranges(&self.missing)
        );
        console.say(Style::Bad, sentence);
        Status::Unreadable
    }

    /// Whether a missing partition may be the one that holds this transactional id or group.
    pub(crate) fn may_hide(&self, id: &str) -> bool {
        match self.count.and_then(NonZero::new) {
            Some(count) => self.missing.contains(&partition_for(id.as_bytes(), count)),
            None => !self.missing.is_empty(),
        }
    }

    /// Says which partitions are missing, or that the partition count is unknown. Returns the resulting exit status.
    pub(crate) fn report(&self, topic: &str, console: &mut Console) -> Status {
        if !self.missing.is_empty() {
            let missing = counted(self.missing.len() as u64, "partition");
            let sentence = format!(
                "the output is incomplete: the input lacks {missing} of {topic} ({}); add the other brokers' \
                 directories, separated by commas, or copy the topic with `redrive mirror --topic`",
                ranges(&self.missing)
            );
            console.say(Style::Bad, sentence);
            return Status::Unreadable;
        }
        if self.count.is_none() {
            let sentence = format!(
                "found {} of {topic}; it may have more, because the input does not state their number",
                counted(self.present.len() as u64, "partition")
            );
            console.say(Style::Warning, sentence);
        }
        Status::Fine
    }
}

/// The partitions of the wanted topics that the inputs are known to lack, from the cluster metadata or from a gap in the
/// numbering. There are none if the user has chosen single partitions by path.
pub(crate) fn missing_partitions(dirs: &[LogDir], is_wanted: impl Fn(&str) -> bool) -> Vec<TopicPartition> {
    if dirs.iter().any(LogDir::is_single_partition) {
        return Vec::new();
    }
    let present =
        BTreeSet::from_iter(dirs.iter().flat_map(LogDir::partitions).map(|one| &one.topic_partition));
    // The partitions are sorted, so each topic keeps its highest number.
    let mut last = BTreeMap::from_iter(present.iter().map(|name| (name.topic.clone(), name.partition)));

    let metadata = Vec::from_iter(dirs.iter().filter_map(|dir| Assignments::read(dir).ok()?));
    for (topic, ids) in topic_ids_in(dirs) {
        let counts = ids.iter().flat_map(|id| metadata.iter().filter_map(|node| node.partition_count(*id)));
        let Some(count) = counts.max() else { continue };
        let number = last.entry(topic).or_default();
        *number = i32::try_from(count.get() - 1).unwrap_or(i32::MAX).max(*number);
    }

    let topics = last.iter().filter(|(topic, _)| is_wanted(topic));
    let all =
        topics.flat_map(|(topic, last)| (0..=*last).map(move |number| TopicPartition::new(topic, number)));
    all.filter(|name| !present.contains(name)).take(MISSING_MAX).collect()
}

/// The topic's partition count, as far as one directory shows it.
fn stated_count(dir: &LogDir, topic: &str, topic_id: Option<Uuid>) -> Option<u32> {
    if let Some(manifest) = read_manifests(dir.root()).ok()?.get(topic) {
        return u32::try_from(manifest.partitions.len()).ok();
    }
    // Each node of a redrive-server has every partition, and so does a store. The exception is a store that has adopted
    // a broker's directory, which has only that broker's partitions.
    if !dir.is_single_partition()
        && matches!(Origin::try_of(dir), Ok(Origin::Server | Origin::Store))
        && matches!(dir.comes_from_broker(), Ok(false))
    {
        let last = dir.partitions().iter().rfind(|one| one.topic_partition.topic == topic)?;
        return Some(last.topic_partition.partition.unsigned_abs() + 1);
    }
    // An unreadable metadata log only leaves the count unknown. `verify` reports it.
    let topic_id = topic_id?;
    let metadata = Assignments::read(dir).ok().flatten()?;
    Some(metadata.partition_count(topic_id)?.get())
}
