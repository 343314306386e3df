//! Reads everything that a store shows to its users into an [`Observation`], which the [rules](crate::rules) check.
//!
//! It also compares both coordinators with a fresh load of their logs, and runs `verify` on a closed directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::AtomicBool;

use redrive::coordinator::CoordinatorError::TransactionalIdNotFound;
use redrive::internals::verify::{Finding, FindingKind, Severity, Verify};
use redrive::replay::{Replay, load_offsets};
use redrive::store::{FetchedOffset, Record};
use redrive::transaction_log::TransactionState;
use redrive::{
    Offset, Partition, ProducerIdAndEpoch, Store, StoreError, Topic, TopicPartition, TransactionFilter, Uuid,
    block_on,
};

use crate::model::{
    CLIENT_IDS, Identity, PRODUCER_IDS, Place, READERS, SERIAL_DIGITS, TOPICS, TopicVersion, headers,
};
use crate::planted::Bug;
use crate::rules::{Checked, Invariant, Observation, SeenPartition, SeenRecord};
use crate::scheduler::lock;
use crate::world::{DIRECTORY, World};

/// The leader epoch of the offsets that `Broker` clients commit. Those of `set_position` have none.
pub(crate) const CLIENT_LEADER_EPOCH: i32 = 0;
/// Kafka reserves the lowest topic ids.
const FIRST_TOPIC_ID: u128 = 1000;

/// The id of the topic with this number.
pub(crate) fn topic_id(number: usize) -> Uuid {
    Uuid((FIRST_TOPIC_ID + number as u128).to_be_bytes())
}

/// The reverse of [`topic_id`]. A topic outside the model gets a number that no topic in it has.
pub(crate) fn topic_number(topic: &Topic) -> usize {
    let id = topic.id().map_or(0, |id| u128::from_be_bytes(id.0));
    usize::try_from(id.wrapping_sub(FIRST_TOPIC_ID)).unwrap_or(usize::MAX)
}

pub(crate) fn version(topic: &Topic) -> TopicVersion {
    let properties = topic.config().properties().clone();
    TopicVersion { number: topic_number(topic), partitions: topic.partition_count(), properties }
}

/// A record has its serial number at the start of its value. A tombstone has it in a header or as its key.
pub(crate) fn seen_record(record: &Record) -> SeenRecord {
    let header = record.headers().next().and_then(|(_, value)| value);
    let digits = record.value().and_then(|value| value.get(..SERIAL_DIGITS)).or(header).or(record.key());
    SeenRecord {
        offset: record.offset(),
        timestamp: record.timestamp(),
        has_headers: match header {
            Some(digits) => record.headers().eq(headers(digits)).then_some(true),
            None => record.headers().next().is_none().then_some(false),
        },
        serial: digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()),
        key: String::from_utf8_lossy(record.key().unwrap_or_default()).into_owned(),
        value: record.value().map(<[u8]>::to_vec),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Writable,
    /// The store has no coordinators, so only its logs can be read.
    ReadOnly,
    /// Neither the positions nor the transactional ids are read.
    RecordsOnly,
}

pub(crate) struct Observer<'a> {
    pub(crate) world: &'a World<'a>,
    pub(crate) store: &'a Store,
    /// Whether errors are expected, and leave a gap in the observation.
    pub(crate) may_fail: bool,
    pub(crate) access: Access,
    /// Whether a compacted segment may have become the active one: in a truncated follower, or after a loss.
    pub(crate) may_be_truncated: bool,
}

impl Observer<'_> {
    pub(crate) fn observe(&self) -> Checked<Observation> {
        let mut seen = Observation {
            may_be_truncated: self.may_be_truncated || self.may_fail,
            ..Observation::default()
        };

        for name in TOPICS {
            let topic = self.store.get_topic(name);
            seen.topics.insert(name, topic.as_ref().map(version));
            let Some(topic) = topic else { continue };
            for partition in 0..topic.partition_count() {
                let place = Place { topic: topic_number(&topic), partition };
                if let Some(records) =
                    self.tolerate("a read", read_partition(&topic, partition, self.may_be_truncated))?
                {
                    seen.partitions.insert(place, records);
                }
                for reader in READERS.into_iter().filter(|_| self.access != Access::RecordsOnly) {
                    if let Some(position) = self.position(reader, &topic, partition)? {
                        seen.positions.push((reader, place, position.map(|serial| serial as usize)));
                    }
                }
            }
        }

        if self.access == Access::Writable {
            for id in PRODUCER_IDS.into_iter().chain(CLIENT_IDS) {
                if let Some(identity) = self.tolerate("describe_transaction", self.identity(id))? {
                    seen.ids.push((id, identity));
                }
            }
            // As in Kafka, a new coordinator loads and describes records that a power loss can still take.
            let is_unsettled = |one: &Partition| one.offsets().high_watermark < one.offsets().log_end_offset;
            let mut states = self.store.broker().partitions();
            states.retain(|one| one.topic_partition().topic == "__transaction_state");
            if self.world.is_replicated() && states.iter().any(is_unsettled) {
                seen.ids.clear();
            }
        }
        seen.now_ms = self.world.latest_ms();
        Ok(seen)
    }

    /// Turns an error into `None` if errors are expected, and otherwise into a violation.
    fn tolerate<T>(&self, call: &str, result: Result<T, impl std::fmt::Display>) -> Checked<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(_) if self.may_fail => Ok(None),
            Err(error) => Err(Invariant::Availability.violated(format!("{call} failed: {error}"))),
        }
    }

    /// Returns `None` if the position waits for an open transaction or cannot be read, and `Some(None)` if it is not set.
    fn position(&self, reader: &str, topic: &Topic, partition: i32) -> Checked<Option<Option<i64>>> {
        if self.access == Access::Writable && self.world.model().may_have_open {
            let name = [TopicPartition::new(topic.name(), partition)];
            let require_stable = true;
            let fetched = block_on(self.store.broker().fetch_offsets(reader, Some(&name), require_stable));
            let fetched = self.tolerate("fetch_offsets", fetched)?;
            if fetched.is_none_or(|fetched| fetched[0].1 == FetchedOffset::Unstable) {
                return Ok(None);
            }
        }
        self.tolerate("position", self.store.position(reader, topic, partition))
    }

    fn identity(&self, id: &str) -> Result<Option<Identity>, StoreError> {
        match block_on(self.store.broker().describe_transaction(id.as_bytes())) {
            // As in Kafka, an id whose first record could not be written is known without an epoch.
            Ok(found) if found.producer().producer_epoch < 0 => Ok(None),
            Ok(found) => Ok(Some(Identity {
                producer_id: found.producer().producer_id.0,
                epoch: found.producer().producer_epoch,
                updated_ms: found.last_update_timestamp_ms(),
            })),
            Err(StoreError::Coordinator(TransactionalIdNotFound)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Checks that no position is left of a deleted topic, which `Store::position` would hide.
    pub(crate) fn check_deleted_positions(&self) -> Checked {
        for reader in READERS {
            let require_stable = false;
            let fetched = block_on(self.store.broker().fetch_offsets(reader, None, require_stable));
            for (name, fetched) in self.tolerate("fetch_offsets", fetched)?.unwrap_or_default() {
                let FetchedOffset::Committed(commit) = fetched else { continue };
                let current = self.store.get_topic(&name.topic).and_then(|topic| topic.id());
                // A client may commit an offset for any name, also after a deletion.
                let is_allowed =
                    commit.leader_epoch == CLIENT_LEADER_EPOCH || commit.topic_id.map(Uuid) == current;
                Invariant::Topics
                    .require(is_allowed, || format!("{reader} still has {commit:?} in the deleted {name}"))?;
            }
        }
        Ok(())
    }

    /// Compares the group coordinator with a load of its log. No transaction may be open.
    pub(crate) fn check_followed_offsets(&self) -> Checked {
        let broker = self.store.broker();
        // This call catches up on the calling thread. Its answer depends on the other threads, and so is not checked.
        broker.are_offsets_loaded();

        let partitions = self.tolerate("group_partitions", block_on(broker.group_partitions()))?;
        for partition in partitions.unwrap_or_default() {
            let mut followed = BTreeMap::new();
            for (group, metadata) in
                self.tolerate("groups", block_on(partition.groups()))?.unwrap_or_default()
            {
                // `Operation::Diverge` writes groups with such names, and then truncates them.
                Invariant::Following
                    .require(!group.starts_with("unwanted"), || format!("the truncated {group} is listed"))?;

                if let Some(found) = self.tolerate("group", block_on(partition.group(&group)))? {
                    Invariant::Following.require(found.as_ref() == Some(&metadata), || {
                        format!("{group} is listed with {metadata:?}, but has {found:?}")
                    })?;
                }

                let offsets = self.tolerate("fetch", block_on(partition.fetch(&group, None, false)))?;
                for (name, fetched) in offsets.unwrap_or_default() {
                    followed.insert((group.clone(), name), fetched);
                }
            }

            let end = partition.partition().offsets().high_watermark;
            let end = if self.world.has_bug(Bug::LoadStopsEarly) { Offset(end.0 / 2) } else { end };
            let map = load_offsets(partition.partition().log(), Some(end));
            let Some(map) = self.tolerate("load_offsets", map)? else { continue };
            let mut loaded = BTreeMap::new();
            for group in map.groups() {
                for offset in group.offsets {
                    let name = TopicPartition::new(offset.topic, offset.partition);
                    loaded.insert((group.id.clone(), name), FetchedOffset::Committed(offset.commit));
                }
            }

            Invariant::Following
                .require(followed == loaded, || format!("followed {followed:?}, loaded {loaded:?}"))?;
        }
        Ok(())
    }
}

fn read_partition(topic: &Topic, number: i32, may_be_truncated: bool) -> Result<SeenPartition, StoreError> {
    let partition = topic.partition(number)?;
    let before = partition.offsets();
    let records = topic.read_committed(number, ..)?.map(|record| record.map(|record| seen_record(&record)));
    Ok(SeenPartition {
        records: records.collect::<Result<_, _>>()?,
        start: partition.offsets().log_start_offset.0,
        bytes: partition.log().size() as i64,
        active_segment: match partition.log().segment_base_offsets().last() {
            Some(base_offset) if !may_be_truncated => base_offset.0,
            _ => i64::MAX,
        },
        stable: before.last_stable_offset.0,
        end: before.log_end_offset.0,
    })
}

/// Checks the identities that the coordinator has reported against a full replay of the closed store.
pub(crate) fn check_replayed_ids(world: &World) -> Checked {
    let failed = |error| Invariant::Following.violated(format!("the replay failed: {error}"));
    let loaded =
        Replay::open(world.disk.mount(), [DIRECTORY]).and_then(|replay| replay.run()).map_err(failed)?;
    for id in PRODUCER_IDS.into_iter().chain(CLIENT_IDS) {
        let identity = loaded.get(id).map_err(failed)?.map(|entry| {
            let metadata = entry.metadata().expect("a value that the load has checked");
            Identity {
                producer_id: metadata.producer_id.0,
                epoch: metadata.producer_epoch,
                updated_ms: metadata.last_update_timestamp_ms,
            }
        });
        let checked = world.model().check_identity(id, identity, world.latest_ms());
        checked.map_err(|violation| Invariant::Following.violated(violation.detail))?;
    }
    Ok(())
}

/// The fields of a transactional id that the coordinator and a replay must agree on.
#[derive(Clone, Copy, Debug, PartialEq)]
struct IdState {
    state: TransactionState,
    producer: ProducerIdAndEpoch,
    timeout_ms: i32,
    updated_ms: i64,
}

/// Compares each id that the coordinator serves with a full replay of its log. No transaction may be open.
///
/// An id may expire at any moment, so a difference counts only if the coordinator still gives the same answer afterwards.
pub(crate) fn check_followed_ids(world: &World, store: &Store) -> Checked {
    let describe = |id: &str| {
        let found = block_on(store.broker().describe_transaction(id.as_bytes())).ok()?;
        Some(IdState {
            state: found.state(),
            producer: found.producer(),
            timeout_ms: found.transaction_timeout_ms(),
            updated_ms: found.last_update_timestamp_ms(),
        })
    };

    let ids = Vec::from_iter(PRODUCER_IDS.into_iter().chain(CLIENT_IDS));
    let followed = Vec::from_iter(ids.iter().map(|id| describe(id)));

    // The listing has one row for each id that can be described, and none for the others.
    let listing = store.broker().list_transactions(&TransactionFilter::default());
    let listing =
        listing.map_err(|error| Invariant::Availability.violated(format!("the listing failed: {error}")))?;
    for (id, followed) in ids.iter().zip(&followed) {
        let rows = listing.transactions.iter().filter(|row| *row.transactional_id == *id.as_bytes());
        let described = followed.map(|found| (found.state, found.producer.producer_id));
        let agrees = rows.map(|row| (row.state, row.producer_id)).eq(described);
        Invariant::Following.require(agrees || describe(id) != *followed, || {
            format!("{id} is {followed:?}, but the listing is {listing:?}")
        })?;
    }

    // The cleaner may replace a segment during the replay, and an id may expire.
    let loaded = Replay::open(world.disk.mount(), [DIRECTORY]).and_then(|replay| replay.run());
    let Some(loaded) = loaded.ok().filter(|loaded| loaded.is_complete()) else { return Ok(()) };
    for (id, followed) in ids.into_iter().zip(followed) {
        let Ok(entry) = loaded.get(id) else { continue };
        let replayed = entry.map(|entry| {
            let metadata = entry.metadata().expect("a value that the load has checked");
            let producer = ProducerIdAndEpoch {
                producer_id: metadata.producer_id,
                producer_epoch: metadata.producer_epoch,
            };
            IdState {
                state: metadata.state,
                producer,
                timeout_ms: metadata.transaction_timeout_ms,
                updated_ms: metadata.last_update_timestamp_ms,
            }
        });
        Invariant::Following.require(replayed == followed || describe(id) != followed, || {
            format!("{id} is {followed:?} in the coordinator, and {replayed:?} in its log")
        })?;
        world.count_event("replayed ids", 1);
    }
    Ok(())
}

/// `verify` must raise no alarm about a healthy directory.
pub(crate) fn verify(world: &World, directory: &Path) -> Checked {
    let verify = Verify::open(world.disk.mount(), [directory]);
    let report = verify.and_then(|verify| verify.run(&AtomicBool::new(false), &mut |_| {}));
    let report = report.map_err(|error| Invariant::Verify.violated(format!("verify failed: {error}")))?;
    world.count_event("verified directories", 1);

    // A follower that has not caught up may have been truncated into a gap between offsets.
    let may_end_in_gap = lock(&world.unfetched).is_some();
    let is_alarm = |finding: &&Finding| match finding.kind {
        FindingKind::UncertainEnd { .. } => !may_end_in_gap,
        _ => finding.severity == Severity::Error || finding.is_latent(),
    };
    match report.all_findings().find(is_alarm) {
        Some(finding) => Err(Invariant::Verify.violated(format!("{finding:?}"))),
        None => Ok(()),
    }
}
