//! Administration: topic changes, deleting records, compaction and backups.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use redrive::io::Storage;
use redrive::{Partition, StoreError, Topic, TopicConfig, block_on};

use super::{Action, Chosen};
use crate::history::{Focus, Operation, UNSET};
use crate::lookups::{frames, stored_bytes};
use crate::model::{Policy, TOPICS, TopicVersion};
use crate::observe::{topic_id, version};
use crate::offline::BackupTarget;
use crate::planted::Bug;
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;

const PARTITIONS_MAX: i32 = 5;
/// The cleanup policies, of which a topic gets one unless its history's focus needs another.
const POLICIES: [&[(&str, &str)]; 11] = [
    &[("cleanup.policy", "delete")],
    &[("cleanup.policy", "delete")],
    &[("cleanup.policy", "delete"), ("retention.ms", "3600000")],
    &[("cleanup.policy", "delete"), ("retention.bytes", "1000")],
    &[("cleanup.policy", "delete"), ("retention.bytes", "600"), ("segment.bytes", "300")],
    &[("cleanup.policy", "compact")],
    &[("cleanup.policy", "compact"), ("delete.retention.ms", "60000"), ("max.compaction.lag.ms", "60000")],
    &[
        ("cleanup.policy", "compact"),
        ("min.compaction.lag.ms", "60000"),
        ("min.cleanable.dirty.ratio", "0.01"),
    ],
    &[("cleanup.policy", "compact"), ("delete.retention.ms", "0"), ("min.cleanable.dirty.ratio", "0.01")],
    &[("cleanup.policy", "compact"), ("delete.retention.ms", "1000"), ("min.cleanable.dirty.ratio", "0.01")],
    &[("cleanup.policy", "compact,delete"), ("delete.retention.ms", "0"), ("retention.ms", "60000")],
];
/// The other topic properties, each with the values to draw from.
const PROPERTIES: [(&str, &[&str]); 7] = [
    ("message.timestamp.type", &["CreateTime", "CreateTime", "CreateTime", "CreateTime", "LogAppendTime"]),
    ("segment.ms", &["60000", UNSET, UNSET, UNSET]),
    ("segment.bytes", &["300", "1000", "2000", "1000000", UNSET, UNSET]),
    ("index.interval.bytes", &["1", "200", "4096"]),
    ("file.delete.delay.ms", &["0", "60000", UNSET]),
    ("compression.type", &["producer", "producer", "producer", "producer", "lz4"]),
    ("preallocate", &["false", "false", "false", "false", "true"]),
];

/// The calls that manage free disk space.
#[derive(Clone, Copy)]
enum SpaceCall {
    ReleaseReserve,
    RestoreReserve,
    RemoveDeleted,
}

impl Action<'_> {
    pub(super) fn create_topic(&mut self) -> Checked {
        self.claim(|topic| topic.is_none()).map_or(Ok(()), |(name, _)| self.create(name))
    }

    fn create(&mut self, name: &'static str) -> Checked {
        let mut model = self.world.model();
        let number = model.topics.len();
        model.topics.push(Policy { name, ..Policy::default() });
        drop(model);

        let is_narrow =
            !matches!(self.world.settings.focus, Focus::Everything | Focus::Tables | Focus::Recovery);
        let partitions = if is_narrow { 1 } else { *self.random.pick(&[1, 2, 2, 3]) };
        let wanted = TopicVersion { number, partitions, properties: self.choose_properties() };
        let config = config(&wanted).id(topic_id(number));
        self.world.model().propose(name, Some(wanted.clone()));

        let created = if self.world.has_bug(Bug::CreationInTwoCalls) {
            let first = self.store().topic(name, TopicConfig::partitions(1).id(topic_id(number)));
            first.and_then(|_| self.store().topic(name, config))
        } else if self.random.once_in(2) {
            self.store().create_topic(name, config)
        } else {
            self.store().topic(name, config)
        };

        // The store reserves the name of its journal.
        if matches!(created, Err(StoreError::InvalidName { .. })) && name == "redrive-journal" {
            self.world.model().names.insert(name, vec![None]);
            return Ok(());
        }
        self.finish_change(name, wanted, created)
    }

    pub(super) fn change_topic(&mut self) -> Checked {
        let Some((name, Some(topic))) = self.claim(|topic| topic.is_some()) else { return Ok(()) };
        let mut wanted = version(&topic);
        if self.operation == Operation::GrowTopic {
            wanted.partitions = (wanted.partitions + 1 + self.random.below(2) as i32).min(PARTITIONS_MAX);
        }
        if self.operation == Operation::ReconfigureTopic || self.random.once_in(3) {
            wanted.properties.extend(self.choose_properties());
        }
        self.world.model().propose(name, Some(wanted.clone()));

        // A property that the call leaves out keeps its value.
        let mut change = wanted.clone();
        if !self.random.once_in(3) {
            let current = version(&topic).properties;
            change.properties.retain(|property, value| current.get(property) != Some(value));
        }
        let changed = self.store().topic(name, config(&change));
        self.finish_change(name, wanted, changed)
    }

    /// Takes the result of creating or changing a topic. After a success, `wanted` is its only possible state.
    fn finish_change(
        &self,
        name: &'static str,
        wanted: TopicVersion,
        result: Result<Topic, StoreError>,
    ) -> Checked {
        let Some(topic) = self.finish(&format!("{name} as {wanted:?}"), result)? else { return Ok(()) };
        self.world.model().names.insert(name, vec![Some(wanted)]);
        self.plant_wrong_limits(&topic);
        self.lead_new_partitions(&topic)
    }

    /// With one of two planted bugs, gives the first partition a lower limit than the model knows of.
    fn plant_wrong_limits(&self, topic: &Topic) {
        let Some(bug @ (Bug::RetentionKeepsTooLittle | Bug::TombstonesExpireEarly)) = self.world.bug else {
            return;
        };
        let Ok(partition) = topic.partition(0) else { return };
        let mut config = partition.log().config();
        if bug == Bug::TombstonesExpireEarly {
            config.delete_retention_ms = 0;
        } else {
            config.retention_bytes = 300;
        }
        partition.log().set_config_unguarded(config).expect("valid settings");
    }

    pub(super) fn delete_topic(&mut self) -> Checked {
        let Some((name, _)) = self.claim(|topic| topic.is_some()) else { return Ok(()) };
        self.world.model().propose(name, None);
        if self.finish(name, self.store().delete_topic(name))?.is_none() {
            return Ok(());
        }
        self.world.model().names.insert(name, vec![None]);
        if self.world.is_replicated() {
            let deleted = block_on(self.store().broker().delete_topic_offsets(name));
            self.answer("delete_topic_offsets", deleted, self.may_be_interrupted())?;
        }
        Ok(())
    }

    pub(super) fn replace_topic(&mut self) -> Checked {
        let Some((name, _)) = self.claim(|topic| topic.is_some()) else { return Ok(()) };
        self.world.model().propose(name, None);

        let store = self.store();
        thread::scope(|scope| {
            let deletion = scope.spawn(|| store.delete_topic(name));
            while store.get_topic(name).is_some() && !deletion.is_finished() {
                thread::sleep(Duration::from_millis(1));
            }
            if store.get_topic(name).is_none() {
                self.create(name)?;
                store.get_topic(name).map_or(Ok(()), |topic| self.commit_positions(&topic))?;
            }
            let deleted = deletion.join().expect("a deletion without a panic");
            self.answer("delete_topic", deleted, self.may_fail()).map(drop)
        })
    }

    /// Reserves a name that no other operation of this step changes, and returns it with its topic, if that exists.
    fn claim(
        &mut self,
        is_suitable: impl Fn(&Option<Topic>) -> bool,
    ) -> Option<(&'static str, Option<Topic>)> {
        let names = self.names();
        let mut changed = lock(&self.process.changed_topics);
        let free = names.into_iter().filter(|name| !changed.contains(name));
        let (name, topic) =
            free.map(|name| (name, self.store().get_topic(name))).find(|(_, topic)| is_suitable(topic))?;
        changed.insert(name);
        Some((name, topic))
    }

    fn choose_properties(&mut self) -> BTreeMap<String, String> {
        let mut properties =
            Vec::from(PROPERTIES.map(|(property, values)| (property, *self.random.pick(values))));

        // A later value replaces an earlier one.
        properties.extend_from_slice(match self.world.settings.focus {
            Focus::Everything | Focus::Administration => {
                POLICIES[self.random.below(POLICIES.len() as u64) as usize]
            }
            Focus::Backups => &[("cleanup.policy", "compact"), ("segment.bytes", "1500")],
            Focus::TornWrites | Focus::Offsets | Focus::Recovery => {
                &[("cleanup.policy", "delete"), ("segment.bytes", "20000")]
            }
            Focus::Tables | Focus::Clients | Focus::ShortLives if self.random.once_in(3) => {
                &[("cleanup.policy", "compact")]
            }
            Focus::Tables | Focus::Clients | Focus::ShortLives => {
                &[("cleanup.policy", "compact"), ("delete.retention.ms", "0")]
            }
            Focus::Retention if self.random.once_in(2) => {
                &[("cleanup.policy", "delete"), ("retention.ms", "60000"), ("segment.bytes", "500")]
            }
            Focus::Retention => {
                &[("cleanup.policy", "delete"), ("retention.bytes", "1500"), ("segment.bytes", "500")]
            }
            Focus::Truncations => &[
                ("cleanup.policy", "compact"),
                ("delete.retention.ms", "0"),
                ("min.cleanable.dirty.ratio", "0.01"),
                ("segment.bytes", "300"),
            ],
        });

        properties.retain(|(_, value)| *value != UNSET);
        // A segment of the default size would fill the simulated disk's memory.
        if !properties.iter().any(|(property, _)| *property == "segment.bytes") {
            properties.push(("preallocate", "false"));
        }
        properties.into_iter().map(|(property, value)| (property.to_owned(), value.to_owned())).collect()
    }

    pub(super) fn delete_records(&mut self) -> Checked {
        // The leader of a follower would have deleted them too.
        if self.concurrent.contains(&Operation::Refetch) || self.concurrent.contains(&Operation::Diverge) {
            return Ok(());
        }

        let Some(Chosen { topic, place }) = self.choose_partition() else { return Ok(()) };
        let Ok(partition) = topic.partition(place.partition) else { return Ok(()) };
        let end = partition.offsets().high_watermark.0;
        let mut before = self.random.below(end.unsigned_abs() + 1) as i64;
        if self.random.once_in(2) {
            before = inside_last_long_batch(&partition).filter(|offset| *offset <= end).unwrap_or(before);
        }

        // The log may start there as soon as the call begins, and must once it has succeeded.
        let raise = |starts: &mut BTreeMap<i32, i64>| {
            let start = starts.entry(place.partition).or_default();
            *start = before.max(*start);
        };
        raise(&mut self.world.model().topics[place.topic].may_start_at);
        let call = format!("{partition:?} before {before}");
        if let Some(start) = self.finish_write(&call, topic.delete_records(place.partition, before))? {
            Invariant::Durability.require(start >= before, || format!("{call} returned {start}"))?;
            raise(&mut self.world.model().topics[place.topic].must_start_at);
        }
        Ok(())
    }

    pub(super) fn compact(&mut self) -> Checked {
        let is_compacted = |topic: &Topic| {
            topic.config().properties().get("cleanup.policy").is_some_and(|policy| policy.contains("compact"))
        };
        let mut topics = self.store().topics();
        topics.retain(is_compacted);
        if topics.is_empty() {
            return Ok(());
        }
        let topic = self.focused_topic().unwrap_or_else(|| self.random.pick(&topics).clone());

        // A pass must be complete only if no concurrent operation, compaction lag or open transaction limits it.
        let is_stable = |number| {
            let offsets = topic.partition(number).map(|partition| partition.offsets());
            offsets.is_ok_and(|offsets| offsets.last_stable_offset == offsets.log_end_offset)
        };
        let is_cleanable = self.concurrent.is_empty()
            && TOPICS.contains(&topic.name())
            && !topic.config().properties().contains_key("min.compaction.lag.ms")
            && (0..topic.partition_count()).all(is_stable);

        let end_offset = |number| topic.partition(number).ok().map(|one| one.offsets().log_end_offset);
        let end_offsets = || Vec::from_iter((0..topic.partition_count()).map(end_offset));
        let ends_before = end_offsets();
        let compacted = self.finish_write(topic.name(), topic.compact())?;

        // A marker that is sent again keeps its segment from being compacted until the replicas have it.
        let is_unchanged = end_offsets() == ends_before;
        if compacted.is_some() && is_cleanable && is_unchanged && !self.may_fail() {
            self.check_compacted(&topic)?;
        }
        Ok(())
    }

    /// A complete pass leaves one record of each key.
    fn check_compacted(&self, topic: &Topic) -> Checked {
        for partition in 0..topic.partition_count() {
            let records =
                topic.read_committed(partition, ..).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            let mut keys = BTreeSet::new();
            for record in self.answer("a read", records, self.may_fail())?.iter().flatten() {
                Invariant::Progress.require(keys.insert(record.key().map(<[u8]>::to_vec)), || {
                    format!(
                        "compaction has left a record that offset {} of {}-{partition} supersedes",
                        record.offset(),
                        topic.name()
                    )
                })?;
            }
        }
        self.world.count_event("complete compactions", 1);
        Ok(())
    }

    pub(super) fn free_space(&mut self) -> Checked {
        let calls = [SpaceCall::ReleaseReserve, SpaceCall::RestoreReserve, SpaceCall::RemoveDeleted];
        let finished = match self.random.pick(&calls) {
            SpaceCall::ReleaseReserve => self.finish("release_reserve", self.store().release_reserve()),
            SpaceCall::RestoreReserve => self.finish("restore_reserve", self.store().restore_reserve()),
            SpaceCall::RemoveDeleted => self.finish("remove_deleted", self.store().remove_deleted()),
        };
        finished.map(drop)
    }

    pub(super) fn back_up(&mut self) -> Checked {
        let storage = &self.world.disk.storage;
        let target = PathBuf::from(format!("/backup-{:x}", self.random.draw()));
        if self.random.once_in(4) {
            // The root of a new volume.
            storage.create_dir(&target).expect("a new directory");
            storage.create_dir(&target.join("lost+found")).expect("a new directory");
            storage.sync_directory("/".as_ref()).expect("a disk without faults");
        }

        let is_complete = self.finish(&target.to_string_lossy(), self.store().backup(&target))?.is_some();
        self.backup = Some(BackupTarget { directory: target, is_complete });
        Ok(())
    }
}

/// An offset that splits a batch whose records are unlikely to be superseded yet.
fn inside_last_long_batch(partition: &Partition) -> Option<i64> {
    let bytes = stored_bytes(&partition.log().view()).ok()?;
    frames(&bytes).filter(|batch| batch.records_count() > 1).last().map(|batch| batch.last_offset().0)
}

fn config(version: &TopicVersion) -> TopicConfig {
    let config = TopicConfig::partitions(version.partitions);
    version.properties.iter().fold(config, |config, (property, value)| config.set(property, value))
}
