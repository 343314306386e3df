//! Finds the expired tombstones that compaction must keep, as a store does before each of its compaction passes.
//!
//! When partitions are added to a topic, keys move to other partitions. A key's tombstone may then hide its old value
//! in another partition. Without the tombstone, that value would count again.

use std::collections::{BTreeMap, BTreeSet};

use redrive::Error;
use redrive::internals::inspect::IdHistory;
use redrive::internals::{ExpiredTombstones, TableSettings, TableSnapshot, truncations};
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::replay::IoChoice;

use super::cleaning::{Cleaning, Kept};
use super::work::CompactionPhases;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::coverage::TopicPartitions;
use crate::input::log_dir::partitions_in;
use crate::output::console::{Console, Style};
use crate::output::row::ranges;
use crate::output::text::counted;
use crate::process::memory;
use crate::restart;

/// The memory that an expired tombstone takes besides its key, including the spare capacity of the list.
const TOMBSTONE_BYTES: u64 = 128;

pub(super) struct TombstoneSearch<'s> {
    pub(super) dir: &'s LogDir,
    pub(super) topic: &'s str,
    pub(super) cleaning: &'s Cleaning,
    pub(super) phases: &'s CompactionPhases,
}

/// A partition's latest record for each key.
struct KeyedPartition {
    table: TableSnapshot,
    /// Whether the table has every record. It lacks the records after an open transaction or a corrupt batch.
    is_whole: bool,
}

impl TombstoneSearch<'_> {
    /// Returns which tombstones each chosen partition must keep. The result is empty if no key can be in two
    /// partitions. Only one partition's index of keys is in memory at a time.
    pub(super) fn run(
        &self,
        chosen: &[PartitionDir],
        console: &mut Console,
    ) -> Result<BTreeMap<i32, Kept>, Failure> {
        // The partition count of a coordinator's topic never changes, so its keys never move.
        if Coordinator::of_topic(self.topic).is_some() {
            return Ok(BTreeMap::new());
        }
        let partitions = TopicPartitions::find(std::slice::from_ref(self.dir), self.topic)?;
        if partitions.present.len() + partitions.missing.len() < 2 {
            return Ok(BTreeMap::new());
        }

        let mut found = BTreeMap::new();
        let mut too_large = BTreeSet::new();
        let mut without_expired = Vec::new();
        // The tombstones get a quarter of the memory, and the indexes get the rest.
        let mut budget = memory::share(self.phases.threads) / 4;
        for partition in chosen {
            let number = partition.topic_partition.partition;
            // A failed scan is ignored here. The load below meets the same error, and handles it.
            let bytes = self.expired_bytes(partition).ok();
            if bytes == Some(0) {
                without_expired.push(number);
                continue;
            }
            let Some(rest) = budget.checked_sub(bytes.unwrap_or(0)) else {
                too_large.insert(number);
                continue;
            };
            budget = rest;
            let expired = self
                .load(partition)
                .and_then(|loaded| ExpiredTombstones::find(&loaded.table, self.cleaning.now_ms));
            match expired {
                Ok(expired) => _ = found.insert(number, expired),
                Err(Error::Memory { .. } | Error::Threads { .. }) => _ = too_large.insert(number),
                // These errors may be transient. The planning that follows could then succeed, and would drop a
                // tombstone that was never checked. So the command fails here.
                Err(error @ (Error::Io { .. } | Error::Cancelled)) => return Err(error.into()),
                // The planning that follows refuses a partition that cannot be decoded, and says why.
                Err(_) => {}
            }
        }

        if !too_large.is_empty() {
            let numbers = ranges(&too_large);
            console.say(Style::Warning, format!("keeping the expired tombstones of these partitions, because checking them needs more --memory: {numbers}"));
        }
        if !found.values().all(ExpiredTombstones::is_empty) {
            self.mark_needed(&mut found, partitions.missing, console)?;
        }

        let checked = found.into_iter().map(|(number, expired)| (number, Kept::Needed(expired)));
        // A partition without an entry would make the cleaner search the whole topic again.
        let unchecked = too_large.into_iter().chain(without_expired).map(|number| (number, Kept::All));
        Ok(checked.chain(unchecked).collect())
    }

    /// The memory that a partition's expired tombstones would take. This builds no index, and decodes only the batches
    /// whose delete horizon has passed.
    fn expired_bytes(&self, partition: &PartitionDir) -> Result<u64, Error> {
        let log = self.dir.pin(partition)?;
        let records = IdHistory::new(&*log.storage, &log.snapshot).limits(self.cleaning.limits.clone());
        let mut bytes = 0;
        records.cancel(self.phases.cancel.clone()).each_record_of::<Error>(
            |batch| batch.delete_horizon_ms().is_some_and(|horizon_ms| horizon_ms <= self.cleaning.now_ms),
            |_, record, _, _| {
                if record.value.is_none() {
                    bytes += TOMBSTONE_BYTES + record.key.unwrap_or_default().len() as u64;
                }
                Ok(())
            },
        )?;
        Ok(bytes)
    }

    /// Marks the tombstones that hide a value in any other partition, or that might. `unsearched` has the partitions
    /// that are not in the directory.
    fn mark_needed(
        &self,
        found: &mut BTreeMap<i32, ExpiredTombstones>,
        mut unsearched: BTreeSet<i32>,
        console: &mut Console,
    ) -> Result<(), Failure> {
        for other in partitions_in(self.dir, self.topic) {
            let number = other.topic_partition.partition;
            let is_searched = match self.check_against(other, found) {
                Ok(has_seen_all) => has_seen_all,
                Err(Error::Cancelled) => return Err(Failure::Interrupted),
                Err(_) => false,
            };
            if !is_searched {
                unsearched.insert(number);
            }
        }

        // A tombstone might hide a value in any unsearched partition other than its own.
        for (number, expired) in found.iter_mut() {
            if unsearched.iter().any(|other| other != number) {
                expired.assume_needed();
            }
        }

        let needed: usize = found.values().map(ExpiredTombstones::needed).sum();
        if needed > 0 {
            let why = match unsearched.is_empty() {
                true => "they hide values in other partitions".to_owned(),
                false => format!(
                    "they may hide values in partitions that cannot be read in full here: {}",
                    ranges(&unsearched)
                ),
            };
            console.say(
                Style::Dim,
                format!("keeping {}, because {why}", counted(needed as u64, "expired tombstone")),
            );
        }
        Ok(())
    }

    /// Marks the tombstones that hide a value in `other`. Returns whether all of its records were seen.
    fn check_against(
        &self,
        other: &PartitionDir,
        found: &mut BTreeMap<i32, ExpiredTombstones>,
    ) -> Result<bool, Error> {
        self.dir.check_complete(other)?;
        let KeyedPartition { table, is_whole } = self.load(other)?;
        for (_, expired) in found.iter_mut().filter(|(number, _)| **number != other.topic_partition.partition)
        {
            expired.check_against(&table)?;
        }
        Ok(is_whole)
    }

    /// Indexes a partition by key.
    fn load(&self, partition: &PartitionDir) -> Result<KeyedPartition, Error> {
        if self.phases.cancel.is_cancelled() {
            return Err(Error::Cancelled);
        }
        let copy = self.dir.open_log_as_left(partition)?;
        copy.log.set_limits(self.cleaning.limits.clone());
        let mut settings = TableSettings::default();
        settings.threads = self.phases.threads;
        settings.memory_budget = memory::map_budget(None, settings.threads);
        // A running broker may truncate a segment, which is not safe while the segment is mapped.
        if self.dir.is_held() {
            settings.io = IoChoice::Pread;
        }
        let table = TableSnapshot::load(&copy.log, &settings).inspect_err(|error| {
            if matches!(error, Error::Memory { .. } | Error::Threads { .. }) {
                restart::try_on_one_thread();
            }
        })?;
        let is_whole = table.offset() == copy.log.log_end_offset()
            && truncations(self.dir, &copy).all(|(_, is_torn)| is_torn);
        Ok(KeyedPartition { table, is_whole })
    }
}
