//! Finds the expired tombstones that hide a value in another partition of their topic, as a store does before each pass.
//!
//! Keys move when partitions are added. Without its tombstone, a key's value in its old partition would count again.

use std::collections::BTreeMap;

use redrive::Error;
use redrive::internals::ExpiredTombstones;
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::replay::{IoChoice, TableSettings, TableSnapshot};

use super::cleaning::Cleaning;
use super::work::Work;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::coverage::TopicPartitions;
use crate::input::partition::cuts;
use crate::output::console::{Console, Style};
use crate::output::row::ranges;
use crate::output::text::counted;
use crate::process::memory;

pub(super) struct Search<'s> {
    pub(super) dir: &'s LogDir,
    pub(super) topic: &'s str,
    pub(super) cleaning: &'s Cleaning,
    pub(super) work: &'s Work,
}

impl Search<'_> {
    /// Returns the tombstones of each chosen partition, unless no key can be in two. It holds one index at a time.
    pub(super) fn run(
        &self,
        chosen: &[PartitionDir],
        console: &mut Console,
    ) -> Result<BTreeMap<i32, ExpiredTombstones>, Failure> {
        let mut found = BTreeMap::new();
        if Coordinator::of_topic(self.topic).is_some() {
            return Ok(found);
        }
        let partitions = TopicPartitions::find(std::slice::from_ref(self.dir), self.topic)?;
        if partitions.present.len() + partitions.missing.len() < 2 {
            return Ok(found);
        }
        for partition in chosen {
            match self
                .load(partition)
                .and_then(|(table, _)| ExpiredTombstones::find(&table, self.cleaning.now_ms))
            {
                Ok(expired) => _ = found.insert(partition.topic_partition.partition, expired),
                // The plan might succeed after these, and would then drop a tombstone that was never checked.
                Err(
                    error @ (Error::Memory { .. }
                    | Error::Io { .. }
                    | Error::Threads { .. }
                    | Error::Cancelled),
                ) => {
                    return Err(error.into());
                }
                // The plan refuses a partition that cannot be decoded, and says why.
                Err(_) => {}
            }
        }
        if found.values().all(ExpiredTombstones::is_empty) {
            return Ok(found);
        }

        let mut unsearched = partitions.missing;
        for other in self.dir.partitions().iter().filter(|other| other.topic_partition.topic == self.topic) {
            let number = other.topic_partition.partition;
            match self.check_against(other, &mut found) {
                Ok(true) => {}
                Err(Error::Cancelled) => return Err(Failure::Interrupted),
                Ok(false) | Err(_) => _ = unsearched.insert(number),
            }
        }
        for (number, expired) in &mut found {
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
        Ok(found)
    }

    /// Marks the tombstones that hide a value in `other`. Returns whether all of its records were seen.
    fn check_against(
        &self,
        other: &PartitionDir,
        found: &mut BTreeMap<i32, ExpiredTombstones>,
    ) -> Result<bool, Error> {
        self.dir.check_complete(other)?;
        let (table, is_whole) = self.load(other)?;
        for (_, expired) in found.iter_mut().filter(|(number, _)| **number != other.topic_partition.partition)
        {
            expired.check_against(&table)?;
        }
        Ok(is_whole)
    }

    /// Also returns whether the table has every record. It lacks those after an open transaction or a corrupt batch.
    fn load(&self, partition: &PartitionDir) -> Result<(TableSnapshot, bool), Error> {
        if self.work.cancel.is_cancelled() {
            return Err(Error::Cancelled);
        }
        let copy = self.dir.open_log_as_left(partition)?;
        copy.log.set_limits(self.cleaning.limits.clone());
        let mut settings = TableSettings::default();
        settings.threads = self.work.threads;
        settings.memory_budget = memory::map_budget(None, settings.threads);
        if self.dir.is_held() {
            settings.io = IoChoice::Pread;
        }
        let table = TableSnapshot::load(&copy.log, &settings)?;
        let is_whole =
            table.offset() == copy.log.log_end_offset() && cuts(&copy).iter().all(|cut| cut.is_torn);
        Ok((table, is_whole))
    }
}
