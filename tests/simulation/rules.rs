//! The invariants, and the rules that check an observation of a store against the model.
//!
//! [`Model::check`] works in both directions: all that is visible must have been sent and may have been committed, and all
//! that is committed must be visible, unless a `may_be_…` rule explains its absence.

use std::collections::{BTreeMap, BTreeSet};

use redrive::internals::exhausted_epoch;

use crate::model::{Fate, Identity, Model, Place, Target, TopicVersion, Write, value};

/// A step may use up several epochs of a producer id, but never so many.
const EPOCHS_PER_STEP_MAX: i16 = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Invariant {
    /// An acknowledged write is visible and unchanged, unless a policy has removed it.
    Durability,
    /// A transaction is visible as a whole or not at all.
    Atomicity,
    /// Without a fault or damage, the store opens and calls succeed.
    Availability,
    /// An open that refuses a directory, or is read-only, changes nothing.
    Unchanged,
    /// A sealed segment that is removed or shortened is detected, also without a journal.
    Losses,
    /// A topic is as it was before a change or after it.
    Topics,
    /// A position is the latest that was committed, together with its transaction's records.
    Positions,
    /// A transactional id keeps its producer id and epoch until it expires, and no producer id is issued twice.
    Ids,
    /// A fenced producer commits nothing.
    Fencing,
    /// A partition knows the epoch and sequence of each producer in its log, until that expires.
    Producers,
    /// Every call, wait and transaction ends, and what is due for removal is removed.
    Progress,
    /// A backup opens, and equals the store at a moment during the call.
    Backup,
    /// A coordinator that has followed its log agrees with a load of that log.
    Following,
    /// A table shows the latest committed value of each key, and a snapshot of it never changes.
    Tables,
    /// A read by offset, range or time agrees with a scan of the log.
    Lookups,
    /// `verify` finds no error in a healthy directory.
    Verify,
    /// An open, `recover`, a salvage and their dry runs agree about a directory.
    Routes,
    /// Replicas have the same batches below their high watermarks.
    Replicas,
    /// A broker answers with Kafka's error codes, and asks a coordinator no more often than Kafka does.
    Protocol,
    /// No thread panics.
    NoPanic,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) invariant: Invariant,
    pub(crate) detail: String,
}

pub(crate) type Checked<T = ()> = Result<T, Violation>;

impl Invariant {
    pub(crate) fn violated(self, detail: String) -> Violation {
        Violation { invariant: self, detail }
    }

    pub(crate) fn require(self, holds: bool, detail: impl FnOnce() -> String) -> Checked {
        if holds { Ok(()) } else { Err(self.violated(detail())) }
    }
}

/// What a reader has seen while no client was writing. Parts that a failed store could not serve are left out.
#[derive(Debug, Default)]
pub(crate) struct Observation {
    pub(crate) topics: BTreeMap<&'static str, Option<TopicVersion>>,
    pub(crate) partitions: BTreeMap<Place, SeenPartition>,
    /// The serial number that each reader's position is set to.
    pub(crate) positions: Vec<(&'static str, Place, Option<usize>)>,
    pub(crate) ids: Vec<(&'static str, Option<Identity>)>,
    /// The time afterwards, if the clock had never been set back.
    pub(crate) now_ms: i64,
    /// Whether a log may have lost its end since the last observation.
    pub(crate) may_be_truncated: bool,
}

#[derive(Debug)]
pub(crate) struct SeenPartition {
    /// The log start offset after the read.
    pub(crate) start: i64,
    /// The size of the log after that.
    pub(crate) bytes: i64,
    /// The base offset of the active segment after the read.
    pub(crate) active_segment: i64,
    /// The last stable offset and the log end offset before the read.
    pub(crate) stable: i64,
    pub(crate) end: i64,
    pub(crate) records: Vec<SeenRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SeenRecord {
    pub(crate) offset: i64,
    pub(crate) serial: Option<usize>,
    pub(crate) timestamp: i64,
    /// `None` for other headers than the model's.
    pub(crate) has_headers: Option<bool>,
    pub(crate) key: String,
    pub(crate) value: Option<Vec<u8>>,
}

/// What is known about the store besides the observation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Moment {
    /// It was just opened, so its topics are those on disk.
    pub(crate) is_recovered: bool,
    /// No transaction is open or completing, so one that is not visible now never will be.
    pub(crate) is_settled: bool,
}

impl Model {
    /// Checks an observation, and removes the outcomes that it excludes.
    pub(crate) fn check(&mut self, seen: &Observation, moment: Moment) -> Checked {
        if moment.is_settled {
            self.may_have_open = false;
        }
        self.check_topics(seen, moment)?;

        // Visible writes come first, because one of them proves that its whole transaction is committed.
        for (place, partition) in &seen.partitions {
            self.learn_from_records(*place, partition)?;
            self.allow_deletion_by_size(*place, partition, moment.is_recovered || seen.may_be_truncated);
        }
        for (reader, place, serial) in &seen.positions {
            self.learn_from_position(reader, *place, *serial)?;
        }
        if moment.is_settled {
            self.resolve_unknown(seen);
        }

        // Nothing that is committed may be missing or out of date.
        self.check_complete(seen)?;
        for (reader, place, serial) in &seen.positions {
            self.check_position(reader, *place, *serial)?;
        }
        seen.ids.iter().try_for_each(|(id, identity)| self.check_identity(id, *identity, seen.now_ms))
    }

    fn check_topics(&mut self, seen: &Observation, moment: Moment) -> Checked {
        for (name, version) in &seen.topics {
            let possible = self.names.entry(name).or_default();
            Invariant::Topics.require(possible.contains(version), || {
                format!("topic {name} is {version:?}, but can only be one of {possible:?}")
            })?;
            if moment.is_recovered {
                *possible = vec![version.clone()];
            }
        }
        Ok(())
    }

    /// Checks that a record may be visible, and returns its serial number.
    pub(crate) fn check_record(&self, place: Place, record: &SeenRecord) -> Checked<usize> {
        let location = || format!("offset {} of {place:?}", record.offset);
        let serial = record.serial.filter(|serial| *serial < self.writes.len());
        let serial =
            serial.ok_or_else(|| Invariant::Durability.violated(format!("{} was not sent", location())))?;
        let write = &self.writes[serial];

        let is_on_time =
            write.timestamp.map_or(record.timestamp >= write.time_ms, |time| time == record.timestamp);
        let is_unchanged = write.place == place
            && matches!(&write.target, Target::Record { key } if *key == record.key)
            && write.len.map(|len| value(serial, len)) == record.value
            && record.has_headers == Some(write.has_headers)
            && (self.topics[place.topic].has_append_time || is_on_time)
            && write.offset.is_none_or(|offset| offset == record.offset);
        Invariant::Durability.require(is_unchanged, || {
            format!("{} at {} differs from {write:?}", location(), record.timestamp)
        })?;

        let fate = self.fate_of(write);
        let invariant = if fate == Fate::Fenced { Invariant::Fencing } else { Invariant::Atomicity };
        invariant.require(fate.may_be_committed(), || {
            format!("{} is visible but {fate:?}: {write:?}", location())
        })?;
        Ok(serial)
    }

    /// Checks a partition's records and their order, and notes their offsets and timestamps, which must never change.
    fn learn_from_records(&mut self, place: Place, partition: &SeenPartition) -> Checked {
        let is_ordered = partition.records.is_sorted_by(|one, next| one.offset < next.offset);
        Invariant::Durability.require(is_ordered, || format!("the offsets of {place:?} are out of order"))?;

        // The records of one transaction keep the order in which they were sent.
        let mut last_serials = BTreeMap::new();
        for record in &partition.records {
            let serial = self.check_record(place, record)?;
            let previous = last_serials.insert(self.writes[serial].transaction, serial);
            Invariant::Durability.require(previous < Some(serial), || {
                format!("record {serial} follows {previous:?} in {place:?}")
            })?;
            self.writes[serial].timestamp = Some(record.timestamp);
            self.writes[serial].offset = Some(record.offset);
            self.mark_seen(serial);
        }

        let deleted = self.topics[place.topic].must_start_at.get(&place.partition).copied().unwrap_or(0);
        Invariant::Durability.require(partition.start >= deleted, || {
            format!("{place:?} starts at {}, but the records before {deleted} were deleted", partition.start)
        })
    }

    /// Retention by size leaves at least `retention.bytes`. The log is still that large, unless it has shrunk otherwise.
    fn allow_deletion_by_size(&mut self, place: Place, partition: &SeenPartition, may_have_lost_end: bool) {
        let policy = &mut self.topics[place.topic];
        let may_have_shrunk = may_have_lost_end || policy.compacts || policy.retention_ms.is_some();
        if policy.retention_bytes.is_some_and(|limit| partition.bytes >= limit || may_have_shrunk) {
            let start = policy.may_start_at.entry(place.partition).or_default();
            *start = partition.start.max(*start);
        }
    }

    fn learn_from_position(&mut self, reader: &'static str, place: Place, serial: Option<usize>) -> Checked {
        let Some(serial) = serial else { return Ok(()) };
        let write = self.writes.get(serial);
        let is_possible = write.is_some_and(|write| {
            write.place == place
                && write.target == Target::Position { reader }
                && self.fate_of(write).may_be_committed()
        });
        Invariant::Positions
            .require(is_possible, || format!("{reader} is at {serial} in {place:?}, which is {write:?}"))?;
        self.mark_seen(serial);
        Ok(())
    }

    /// A write that a reader has seen must not disappear, even if it was never acknowledged.
    fn mark_seen(&mut self, serial: usize) {
        let transaction = &mut self.transactions[self.writes[serial].transaction];
        if transaction.fate == Fate::Unknown {
            transaction.fate = Fate::Seen;
        }
    }

    /// A transaction with an unknown fate was not committed if it lacks a record that nothing can have removed.
    fn resolve_unknown(&mut self, seen: &Observation) {
        for serial in self.missing(seen, |fate| fate == Fate::Unknown) {
            self.transactions[self.writes[serial].transaction].fate = Fate::Uncommitted;
        }
    }

    /// No record of a committed transaction is missing without a reason.
    fn check_complete(&self, seen: &Observation) -> Checked {
        let Some(&serial) = self.missing(seen, Fate::is_committed).first() else { return Ok(()) };
        let write = &self.writes[serial];
        let fate = self.fate_of(write);
        let invariant = if fate == Fate::Acknowledged { Invariant::Durability } else { Invariant::Atomicity };
        let SeenPartition { start, stable, end, records, .. } = &seen.partitions[&write.place];
        let offsets: Vec<_> = records.iter().map(|record| record.offset).collect();
        Err(invariant.violated(format!(
            "record {serial} is {fate:?} but missing: {write:?}; the partition has {offsets:?} from {start}, is stable \
             up to {stable} and ends at {end}"
        )))
    }

    /// Returns the serial numbers of the records that are missing without a reason, and whose fate `has_fate` accepts.
    fn missing(&self, seen: &Observation, has_fate: impl Fn(Fate) -> bool) -> Vec<usize> {
        let records = seen.partitions.values().flat_map(|partition| &partition.records);
        let visible: BTreeSet<_> = records.filter_map(|record| record.serial).collect();
        let mut missing = Vec::new();
        for (serial, write) in self.writes.iter().enumerate() {
            if let Target::Record { key } = &write.target
                && has_fate(self.fate_of(write))
                && !visible.contains(&serial)
                && let Some(partition) = seen.partitions.get(&write.place)
                && !self.may_be_hidden(write, partition)
                && !self.may_be_deleted(write, partition, seen.now_ms)
                && !self.may_be_compacted(serial, key, partition, seen.now_ms)
            {
                missing.push(serial);
            }
        }
        missing
    }

    /// Whether the record may be at or after the last stable offset.
    fn may_be_hidden(&self, write: &Write, partition: &SeenPartition) -> bool {
        let offset = write.offset.unwrap_or(partition.end - 1);
        self.may_have_open && (partition.stable..partition.end).contains(&offset)
    }

    /// Whether the record may be below the log start offset, and a request or retention has allowed that.
    fn may_be_deleted(&self, write: &Write, partition: &SeenPartition, now_ms: i64) -> bool {
        let policy = &self.topics[write.place.topic];
        let offset = write.offset.unwrap_or(write.offset_min);
        let is_requested =
            policy.may_start_at.get(&write.place.partition).is_some_and(|start| offset < *start);
        let is_expired =
            policy.retention_ms.is_some_and(|retention_ms| now_ms - write.time_ms >= retention_ms);
        offset < partition.start && (is_requested || is_expired)
    }

    /// Whether the cleaner may have removed the record, as superseded or as an expired tombstone.
    fn may_be_compacted(&self, serial: usize, key: &str, partition: &SeenPartition, now_ms: i64) -> bool {
        let write = &self.writes[serial];
        // The cleaner leaves the active segment alone.
        let is_sealed = write.offset.unwrap_or(write.offset_min) < partition.active_segment;
        let policy = &self.topics[write.place.topic];
        let has_passed = |limit: Option<i64>| limit.is_some_and(|limit| now_ms - write.time_ms >= limit);
        if !has_passed(policy.compaction_lag_ms) || !is_sealed {
            return false;
        }

        let supersedes = |other_serial: usize| {
            let other = &self.writes[other_serial];
            other.place == write.place
                && other.target == write.target
                && self.fate_of(other).may_be_committed()
                && self.may_follow(other_serial, serial)
        };
        // The write that supersedes it is usually among the next ones.
        if (serial + 1..self.writes.len()).chain(0..serial).any(supersedes) {
            return true;
        }

        // A tombstone may be removed after `delete.retention.ms`, once no older value of its key can come back.
        let hides_a_value = |record: &SeenRecord| {
            record.key == key && record.serial.is_some_and(|other| !self.may_follow(other, serial))
        };
        let is_tombstone = write.len.is_none();
        is_tombstone && has_passed(policy.delete_retention_ms) && !partition.records.iter().any(hides_a_value)
    }

    /// Whether one write may be after another in their log.
    fn may_follow(&self, serial: usize, earlier_serial: usize) -> bool {
        let write = &self.writes[serial];
        let earlier = &self.writes[earlier_serial];
        match write.offset.zip(earlier.offset) {
            Some((offset, earlier_offset)) => offset > earlier_offset,
            None if write.transaction == earlier.transaction && write.step == earlier.step => {
                serial > earlier_serial
            }
            None => write.step >= earlier.step,
        }
    }

    /// Returns the serial numbers of the writes that no committed write of a later step has replaced. `None` stands for a
    /// deletion, or for no write at all.
    pub(crate) fn possibly_last<'w>(
        &self,
        writes: impl Iterator<Item = (usize, &'w Write)> + Clone,
    ) -> Vec<Option<usize>> {
        let committed = writes.clone().filter(|(_, write)| self.fate_of(write).is_committed());
        let last_step = committed.map(|(_, write)| write.step).max();
        let latest = writes.filter(|(_, write)| Some(write.step) >= last_step);
        let mut possible: Vec<_> = latest.map(|(serial, write)| write.len.map(|_| serial)).collect();
        if last_step.is_none() {
            possible.push(None);
        }
        possible
    }

    /// A reader's position is one of the writes that may be its last.
    fn check_position(&self, reader: &'static str, place: Place, seen: Option<usize>) -> Checked {
        let target = Target::Position { reader };
        let writes = self.writes.iter().enumerate().filter(|(_, write)| {
            write.place == place && write.target == target && self.fate_of(write).may_be_committed()
        });
        let mut possible = self.possibly_last(writes);

        // As in Kafka, a client's late commit for a deleted topic replaces that of a new one with its name.
        let is_for_predecessor = |write: &Write| {
            write.target == target
                && write.place.partition == place.partition
                && write.place.topic < place.topic
                && self.topics[write.place.topic].name == self.topics[place.topic].name
        };
        let earliest = possible.iter().flatten().min().copied();
        if earliest.is_some_and(|serial| self.writes[serial..].iter().any(is_for_predecessor)) {
            possible.push(None);
        }

        Invariant::Positions.require(possible.contains(&seen), || {
            format!("{reader} is at {seen:?} in {place:?}, but can only be at one of {possible:?}")
        })
    }

    /// Checks an id's identity against the last one that was seen, and replaces that.
    ///
    /// The id keeps its producer id, with an epoch that never falls, unless it has run out of epochs or has expired.
    pub(crate) fn check_identity(
        &mut self,
        id: &'static str,
        seen: Option<Identity>,
        now_ms: i64,
    ) -> Checked {
        if let Some(last) = self.ids.remove(id) {
            let is_kept =
                seen.is_some_and(|seen| seen.producer_id == last.producer_id && seen.epoch >= last.epoch);
            let may_have_expired = now_ms - last.updated_ms >= self.id_expiration_ms;
            let is_new = seen.is_none_or(|seen| seen.producer_id != last.producer_id);
            let was_unused = |producer_id| {
                !self.owners.contains_key(&producer_id) || self.later_producer_ids.contains(&producer_id)
            };
            let is_rotated = exhausted_epoch() - last.epoch < EPOCHS_PER_STEP_MAX
                && seen.is_some_and(|seen| was_unused(seen.producer_id));

            Invariant::Ids.require(is_kept || is_rotated || may_have_expired && is_new, || {
                format!("{id} was {last:?}, and is {seen:?} at {now_ms}")
            })?;

            self.expired_ids += u64::from(!is_kept && may_have_expired);
            self.rotated_ids += u64::from(!is_kept && !may_have_expired);
        }

        let Some(seen) = seen else { return Ok(()) };
        self.ids.insert(id, seen);
        self.check_owner(seen.producer_id, Some(id))
    }

    /// Records the owner of a producer id. Only the same transactional id may get that producer id again.
    pub(crate) fn check_owner(&mut self, producer_id: i64, id: Option<&'static str>) -> Checked {
        let previous = self.owners.insert(producer_id, id);
        Invariant::Ids.require(previous.is_none() || id.is_some() && previous == Some(id), || {
            format!("producer id {producer_id} was issued to {previous:?} and to {id:?}")
        })
    }
}
