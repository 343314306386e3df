//! Finds the records that a load cannot see, because they are not in the segments of its log directories.
//!
//! A broker has only its share of a topic, so a gap in the partition numbers proves nothing. A partition is *absent* only
//! if a file of a directory says that it should be there, and none of the load's directories has it.
//!
//! For a broker's directory, all of this costs one lookup.

use std::collections::BTreeSet;

use super::job::LogOrigin;
use super::log_kind::LogKind;
use super::omission::Omission;
use super::plan::Plan;
use crate::format::error::{Error, MissingRecords};
use crate::format::types::{Offset, TopicPartition};
use crate::log::{Damage, Opener};
use crate::log_dir::LogDir;
use crate::log_dir::files::layout::RECOVERY_POINTS;
use crate::log_dir::files::settings_file;
use crate::log_dir::view::Origin;
use crate::runtime::checkpoint::StoreFileKind;

/// No store has more partitions of a topic. It bounds the work for a damaged settings file.
const PARTITIONS_MAX: i32 = 100_000;

/// The omissions of a planned load. A check that cannot be made counts as one.
pub(super) fn find(plan: &Plan<'_, impl LogKind>) -> Vec<Omission> {
    let found = plan.jobs.iter().map(|job| job.topic_partition.partition).collect();
    let mut omissions = Vec::new();
    for dir in plan.directories {
        let is_from_dir =
            |origin| matches!(origin, LogOrigin::Directory { log_dir, .. } if std::ptr::eq(log_dir, dir));
        let jobs = plan.jobs.iter().filter(|job| is_from_dir(job.origin));
        let search = Search {
            dir,
            topic: plan.topic,
            loaded: jobs.map(|job| &job.topic_partition).collect(),
            found: &found,
            wants_all: plan.settings.partitions.is_none() && !dir.is_single_partition(),
        };
        if let Err(cause) = search.run(&mut omissions) {
            omissions.push(search.of_all_loaded(cause));
        }
    }
    omissions
}

/// The error of a load that may not skip its omissions, if it has any.
pub(super) fn refuse(omissions: Vec<Omission>) -> Result<(), Error> {
    let partitions: BTreeSet<_> = omissions.iter().flat_map(|one| one.partitions.iter().cloned()).collect();
    let Some(first) = omissions.into_iter().next() else { return Ok(()) };
    Err(Error::Refused { partitions: partitions.into_iter().collect(), cause: Box::new(first.cause) })
}

/// The checks of one log directory.
struct Search<'a> {
    dir: &'a LogDir,
    topic: &'a str,
    /// The partitions that the load takes from this directory.
    loaded: Vec<&'a TopicPartition>,
    /// The numbers of the partitions that the load takes from any directory.
    found: &'a BTreeSet<i32>,
    /// False if the caller has chosen partitions, by number or by path.
    wants_all: bool,
}

impl Search<'_> {
    fn run(&self, omissions: &mut Vec<Omission>) -> Result<(), Error> {
        let has_settings = self.dir.has_file(StoreFileKind::Settings.facts().name)?;
        // `Logs` does not update the partition count that a visiting store has left.
        let is_store = has_settings && Origin::try_of(self.dir)? != Origin::Logs;
        if self.wants_all {
            // A store's settings decide, because its checkpoints can still name the partitions of a deleted topic.
            match if is_store { self.stored_count()? } else { None } {
                Some(count) => self.add_absent_from_settings(count, omissions)?,
                None => self.add_absent_from_checkpoints(omissions)?,
            }
        }
        // A store may have crashed during a visit to a directory of `Logs`.
        if !has_settings || self.loaded.is_empty() {
            return Ok(());
        }

        let needs_recovery = |reason: &str| Error::NeedsRecovery {
            path: self.dir.root().to_owned(),
            reason: reason.to_owned(),
        };
        if self.dir.may_lack_raft_records()? {
            omissions.push(self.of_all_loaded(needs_recovery(
                "its server has not shut down cleanly, so records may be only in the Raft log; start the server",
            )));
        }
        let partitions = self.dir.lagging_behind_journal(&self.loaded)?;
        if !partitions.is_empty() {
            let cause = needs_recovery(
                "its store has crashed, and some records are only in the journal; open the store, or run `redrive recover`",
            );
            omissions.push(Omission { partitions, cause });
        }
        self.dir.check_not_opened_since()
    }

    fn of_all_loaded(&self, cause: Error) -> Omission {
        Omission { partitions: self.loaded.iter().copied().cloned().collect(), cause }
    }

    /// The topic's partition count in a store's settings.
    fn stored_count(&self) -> Result<Option<i32>, Error> {
        let text = settings_file::read(&**self.dir.storage(), self.dir.root())?;
        Ok(settings_file::partition_counts(&text).get(self.topic).map(|count| PARTITIONS_MAX.min(*count)))
    }

    /// A store has every partition of the topics in its settings.
    fn add_absent_from_settings(&self, count: i32, omissions: &mut Vec<Omission>) -> Result<(), Error> {
        for number in (0..count).filter(|number| !self.found.contains(number)) {
            let partition = TopicPartition::new(self.topic, number);
            if self.is_still_absent(&partition)? {
                let path = self.dir.root().join(partition.to_string());
                let reason = self.dir.explain_stray(&partition);
                let reason = reason.as_deref().unwrap_or("the partition is missing");
                omissions.push(Omission::of(
                    partition,
                    Opener::Store.inconsistent(Damage::NoDirectory, path, reason),
                ));
            }
        }
        Ok(())
    }

    /// A partition has had records here if it has a recovery point, and that or its high watermark is above 0. The high
    /// watermark alone is not enough, because Kafka can leave one for a partition that has moved away.
    fn add_absent_from_checkpoints(&self, omissions: &mut Vec<Omission>) -> Result<(), Error> {
        // This saves the search among all topics, which a broker can have thousands of.
        if self.dir.recovery_points.numbers_of(self.topic).all(|number| self.found.contains(&number)) {
            return Ok(());
        }

        for (partition, recovery_point) in self.dir.absent_recovery_points() {
            let end = recovery_point.max(self.dir.high_watermarks.get(&partition).unwrap_or_default());
            let is_wanted = partition.topic == self.topic && !self.found.contains(&partition.partition);
            if is_wanted && end > Offset(0) && self.is_still_absent(&partition)? {
                let directory = self.dir.root().join(partition.to_string());
                let evidence = self.dir.root().join(RECOVERY_POINTS);
                let may_be_unflushed = false;
                let mut missing = MissingRecords::new(directory, Offset(0)..end, evidence, may_be_unflushed);
                missing.remedy = "restore the partition's directory, or add a log directory that has it";
                omissions.push(Omission::of(partition, Error::MissingRecords(Box::new(missing))));
            }
        }
        Ok(())
    }

    /// A running program may have created the partition since the directory was listed.
    fn is_still_absent(&self, partition: &TopicPartition) -> Result<bool, Error> {
        Ok(!self.dir.is_held() || !self.dir.has_file(&partition.to_string())?)
    }
}
