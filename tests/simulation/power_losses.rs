//! Holds a reopened store against the durable offsets of its logs, and opens other crash states than the history's own.
//!
//! A history goes on with one outcome of each crash, and in `PageCache` mode always with a kill, because its model cannot
//! forget a write. So the other outcomes are tried on copies of the disk, at the end of the history.

use std::collections::HashSet;
use std::sync::Arc;

use redrive::internals::{Crash, content_hash, crashed_copy};
use redrive::testing::CrashStorage;
use redrive::{Error, Offset, Partition, Store, StoreError, TopicPartition, Uuid};
use redrive_tests::logs::Rng;

use crate::disk::Disk;
use crate::faults::FaultKind;
use crate::history::{Mode, Syncs};
use crate::model::{Model, Place};
use crate::observe::{Access, Observer, topic_number};
use crate::rules::{Checked, Invariant, Moment, Observation};
use crate::scheduler::lock;
use crate::trace;
use crate::world::{DIRECTORY, World};

/// What one log of a process had promised when that process ended.
#[derive(Clone, Debug)]
pub(crate) struct Promise {
    name: TopicPartition,
    topic_id: Option<Uuid>,
    durable_offset: Offset,
    recovery_point: Offset,
}

/// The disk as a process has left it, with its unsynced changes.
pub(crate) struct Remains {
    storage: CrashStorage,
    model: Model,
    promises: Vec<Promise>,
}

/// The promises of a store that is about to end. A follower that is being truncated has withdrawn its own.
pub(crate) fn promises_of(world: &World, store: &Store) -> Vec<Promise> {
    if lock(&world.unfetched).is_some() {
        return Vec::new();
    }
    let promise = |partition: &Partition| {
        let name = partition.topic_partition().clone();
        let topic_id = store.get_topic(&name.topic)?.id();
        let log = partition.log();

        // A log that ends in a gap ends at its last batch after a restart, as in Kafka.
        let gap = lock(&world.truncated_gaps).get(&name).cloned().unwrap_or_default();
        let before_gap = |offset| if gap.start < offset && offset <= gap.end { gap.start } else { offset };
        Some(Promise {
            name,
            topic_id,
            durable_offset: before_gap(log.durable_offset()),
            recovery_point: before_gap(log.recovery_point()),
        })
    };
    store.broker().partitions().iter().filter_map(promise).collect()
}

/// Whether an open has refused a directory for records that it lacks, which `accept_data_loss` overrides.
pub(crate) fn is_refusal_of_loss(error: &StoreError) -> bool {
    let StoreError::Storage(error) = error else { return false };
    matches!(**error, Error::Inconsistent { .. } | Error::MissingRecords(_))
}

/// Each log that still exists must reach the offset that `promised` chooses. The model knows which topics must exist.
fn check_ends(store: &Store, promises: &[Promise], promised: fn(&Promise) -> Offset) -> Checked {
    for promise in promises {
        let topic = store.get_topic(&promise.name.topic).filter(|topic| topic.id() == promise.topic_id);
        let Some(partition) = topic.and_then(|topic| topic.partition(promise.name.partition).ok()) else {
            continue;
        };
        let end = partition.offsets().log_end_offset;
        Invariant::Durability
            .require(end >= promised(promise), || format!("a log ends at {end}: {promise:?}"))?;
    }
    Ok(())
}

/// Checks a store after a crash that its durability mode is meant to survive.
pub(crate) fn check_durable_offsets(store: &Store, promises: &[Promise]) -> Checked {
    check_ends(store, promises, |promise| promise.durable_offset)
}

impl Remains {
    /// Returns `None` if a power loss would change nothing, or if a follower lacks records of the model.
    pub(crate) fn take(world: &World, promises: Vec<Promise>) -> Option<Self> {
        let storage = &world.disk.storage;
        let hash_after = |crash| content_hash(&crashed_copy(storage, crash));
        let is_synced = hash_after(Crash::LosesAll) == hash_after(Crash::KeepsAll);
        let is_wanted = !is_synced && !promises.is_empty();
        is_wanted.then(|| Self {
            storage: crashed_copy(storage, Crash::Kill),
            model: world.model().clone(),
            promises,
        })
    }

    /// Opens the store after three different power losses.
    pub(crate) fn check(&self, world: &World, random: &mut Rng) -> Checked {
        let mut hashes = HashSet::new();
        let partial = *random.pick(&[Crash::KeepsNames, Crash::KeepsData]);
        for crash in [Crash::LosesAll, partial, Crash::Random(random.draw())] {
            let storage = crashed_copy(&self.storage, crash);
            let is_new = hashes.insert(content_hash(&storage));
            if !is_new {
                continue;
            }

            trace(|| format!("the disk of step {} after {crash:?}", self.model.step));
            world.scheduler.reseed(random.draw());
            let disk = Disk::with_content(storage, world.settings.file_system);
            self.open_and_check(world, &disk)?;
            let is_synced = world.settings.syncs != Syncs::PageCache;
            world.count_event(
                if is_synced { "other crash states" } else { "power losses in PageCache mode" },
                1,
            );
        }
        Ok(())
    }

    fn open_and_check(&self, world: &World, disk: &Arc<Disk>) -> Checked {
        let is_synced = world.settings.syncs != Syncs::PageCache;
        let has_unsynced_journal = !is_synced && !world.is_replicated();
        let options = || world.options_in_mode().storage(disk.mount());
        let opened = match options().open(DIRECTORY) {
            // Such a store may be refused after a power loss.
            Err(error) if has_unsynced_journal && is_refusal_of_loss(&error) => {
                options().accept_data_loss().open(DIRECTORY)
            }
            opened => opened,
        };
        let store =
            opened.map_err(|error| Invariant::Availability.violated(format!("open failed: {error}")))?;

        let checked = self.check_opened(world, &store, is_synced, has_unsynced_journal);
        // This only spares the close its work.
        disk.crash(FaultKind::Kill, 0);
        checked
    }

    fn check_opened(
        &self,
        world: &World,
        store: &Store,
        is_synced: bool,
        has_unsynced_journal: bool,
    ) -> Checked {
        // The durable offsets of such a store stand only for the page cache.
        let promised: fn(&Promise) -> Offset = if has_unsynced_journal {
            |promise| promise.recovery_point
        } else {
            |promise| promise.durable_offset
        };
        check_ends(store, &self.promises, promised)?;

        if world.is_replicated() {
            for partition in store.broker().partitions() {
                let published = partition.set_high_watermark(partition.offsets().log_end_offset);
                published.map_err(|error| Invariant::Availability.violated(error.to_string()))?;
            }
        }
        // A replica has no coordinator until it is elected, and without syncs a coordinator may have forgotten anything.
        let has_coordinators = is_synced && !world.is_replicated();
        let observer = Observer {
            world,
            store,
            may_fail: false,
            access: if has_coordinators { Access::Writable } else { Access::RecordsOnly },
            may_be_truncated: !has_coordinators,
        };
        let mut seen = observer.observe()?;
        if !is_synced {
            self.excuse_unsynced(store, &mut seen, has_unsynced_journal);
        }

        let is_settled = is_synced && world.settings.mode == Mode::Default;
        self.model.clone().check(&seen, Moment { is_recovered: true, is_settled })
    }

    /// Makes the records from the durable offset on count as hidden, so that the model does not miss them. Without a synced
    /// journal, that is all records, because the store aborts each transaction whose outcome it has lost.
    fn excuse_unsynced(&self, store: &Store, seen: &mut Observation, has_unsynced_journal: bool) {
        for (place, partition) in &mut seen.partitions {
            let is_at_place = |promise: &&Promise| {
                let topic =
                    store.get_topic(&promise.name.topic).filter(|topic| topic.id() == promise.topic_id);
                topic.map(|topic| Place { topic: topic_number(&topic), partition: promise.name.partition })
                    == Some(*place)
            };
            let promise = self.promises.iter().find(is_at_place).filter(|_| !has_unsynced_journal);
            partition.stable = partition.stable.min(promise.map_or(0, |promise| promise.durable_offset.0));
            partition.end = i64::MAX;
        }
    }
}
