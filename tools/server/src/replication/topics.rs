//! Brings a store's topics in line with the replicated state. Each function can be repeated after a crash.

use std::collections::BTreeMap;

use redrive::log_dir::files::Uuid;
use redrive::store::{Partition, Topic};
use redrive::{Broker, Store, TopicConfig};

use super::error::Result;
use super::types::{SlotId, State, TopicSpec};

pub(super) fn config(spec: &TopicSpec) -> TopicConfig {
    let mut config = TopicConfig::partitions(spec.partitions);
    if let Some(id) = spec.id {
        config = config.id(Uuid(id));
    }
    spec.properties.iter().fold(config, |config, (key, value)| config.set(key, value))
}

/// Opens the partition of each slot that has none yet, and creates missing topics. A slot is a partition's entry in the
/// replicated state.
pub(super) fn open_missing(store: &Store, state: &State) -> Result<Vec<(SlotId, Partition)>> {
    let mut topics = BTreeMap::new();
    let mut partitions = Vec::new();
    for (id, slot) in state.slots.iter().filter(|(_, slot)| slot.partition.is_none()) {
        if !topics.contains_key(&slot.topic) {
            topics.insert(&slot.topic, open(store, &state.topics[&slot.topic])?);
        }
        partitions.push((*id, topics[&slot.topic].partition(slot.index)?));
    }
    Ok(partitions)
}

fn open(store: &Store, spec: &TopicSpec) -> Result<Topic> {
    // A crash during creation can leave a topic without some partitions, or without its properties.
    let is_complete = |topic: &Topic| {
        let stored = topic.config();
        (0..spec.partitions).all(|index| topic.partition(index).is_ok())
            && spec.properties.keys().all(|key| stored.properties().contains_key(key))
    };
    match store.get_topic(&spec.name) {
        Some(topic) if is_complete(&topic) => Ok(topic),
        found => {
            // After a crash, the store can have partitions whose entry has not been replayed yet. They are kept.
            let partitions = found.map_or(0, |topic| topic.partition_count()).max(spec.partitions);
            Ok(store.topic(&spec.name, config(&TopicSpec { partitions, ..spec.clone() }))?)
        }
    }
}

pub(super) fn delete(store: &Store, name: &str) -> Result {
    if store.get_topic(name).is_some() {
        store.delete_topic(name)?;
    }
    Ok(())
}

/// Deletes the topics whose deletion this node missed.
pub(super) fn delete_others(store: &Store, state: &State) -> Result {
    for topic in store.topics().iter().filter(|topic| !Broker::is_internal(topic.name())) {
        let is_same = |spec: &TopicSpec| spec.id.is_none_or(|id| topic.id() == Some(Uuid(id)));
        if !state.topics.get(topic.name()).is_some_and(is_same) {
            store.delete_topic(topic.name())?;
        }
    }
    Ok(())
}
