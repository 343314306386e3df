//! The open transactions of every partition.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use redrive::Error;
use redrive::batch::Limits;
use redrive::log::LogOffsets;
use redrive::log_dir::{LogDir, PartitionDir};
use redrive::producer_state::{OngoingTransaction, ProducerStateManager};
use redrive::types::{ProducerId, TopicPartition};

use super::coordinators::Wanted;
use crate::input::partition::cuts;
use crate::parallel::look_at_each;

/// The topic of coordinators, in which there are no transactions.
pub(crate) const TRANSACTION_STATE: &str = "__transaction_state";

/// What is kept of a partition's producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kept {
    /// Their open transactions.
    Open,
    /// Also the last marker of each.
    Markers,
}

/// A producer whose last transaction was ended by a marker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended {
    pub(crate) producer_id: ProducerId,
    /// Of the marker.
    pub(crate) producer_epoch: i16,
    /// Of the marker, ms since 1970.
    pub(crate) timestamp: i64,
}

/// One copy of a partition, as far as transactions are concerned.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) partition: PartitionDir,
    /// Number of its directory.
    pub(crate) dir: usize,
    pub(crate) offsets: LogOffsets,
    /// By rising first offset.
    pub(crate) open: Vec<OngoingTransaction>,
    /// By producer id; none if they were not to be kept.
    pub(crate) ended: Vec<Ended>,
    /// What lies behind its end, where the log is damaged.
    pub(crate) damage: Option<String>,
    /// Largest timestamp, of the transaction log only: there all are a broker's.
    pub(crate) newest_ms: Option<i64>,
}

/// A copy that cannot be read.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) topic_partition: TopicPartition,
    pub(crate) error: Error,
    /// Whether another copy could be read.
    pub(crate) is_replaced: bool,
}

/// What was found in all directories.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Of each partition the copy that reaches furthest, and of those the first that was given.
    pub(crate) replicas: BTreeMap<TopicPartition, Replica>,
    pub(crate) refused: Vec<Refused>,
}

impl Survey {
    /// Opens every copy of the partitions that are wanted, one at a time on each thread, and keeps what is open in it.
    pub(crate) fn run(
        dirs: &[LogDir],
        is_wanted: impl Fn(&TopicPartition) -> bool,
        kept: Kept,
        threads: NonZero<usize>,
        shows_progress: bool,
    ) -> Result<Self, Error> {
        let mut seen = BTreeSet::new();
        let mut jobs = Vec::new();
        for (number, dir) in dirs.iter().enumerate() {
            let wanted = dir.partitions().iter().filter(|partition| is_wanted(&partition.topic_partition));
            // A folder may have been given by itself and with its root.
            jobs.extend(wanted.filter(|partition| seen.insert(&partition.path)).map(|job| (number, job)));
        }
        let open = |job: &(usize, &PartitionDir)| Replica::open(dirs, job.0, job.1, kept);
        let found = look_at_each(&jobs, threads, shows_progress, open)?;
        let mut survey = Self::default();
        for ((_, partition), replica) in jobs.iter().zip(found) {
            let topic_partition = partition.topic_partition.clone();
            match replica {
                Ok(replica) => survey.keep(replica),
                Err(error) => survey.refused.push(Refused { topic_partition, error, is_replaced: false }),
            }
        }
        for refused in &mut survey.refused {
            refused.is_replaced = survey.replicas.contains_key(&refused.topic_partition);
        }
        Ok(survey)
    }

    fn keep(&mut self, replica: Replica) {
        let name = &replica.partition.topic_partition;
        let known = self.replicas.get(name);
        if known.is_none_or(|known| replica.offsets.log_end_offset > known.offsets.log_end_offset) {
            self.replicas.insert(name.clone(), replica);
        }
    }

    /// The producers with open transactions.
    pub(crate) fn wanted(&self) -> Wanted {
        let mut wanted = Wanted::new();
        for replica in self.replicas.values() {
            for transaction in &replica.open {
                let partitions = wanted.entry(transaction.producer_id).or_default();
                partitions.insert(replica.partition.topic_partition.clone());
            }
        }
        wanted
    }

    /// The newest time that is known, ms since 1970: of the transaction log, or of transactions that are open.
    pub(crate) fn newest_ms(&self) -> Option<i64> {
        let replicas = self.replicas.values();
        replicas
            .flat_map(|replica| {
                let open = replica.open.iter().map(|transaction| transaction.last_timestamp);
                open.chain(replica.newest_ms)
            })
            .max()
    }
}

impl Replica {
    /// Looks at a partition as it is now.
    pub(crate) fn open(
        dirs: &[LogDir],
        dir: usize,
        partition: &PartitionDir,
        kept: Kept,
    ) -> Result<Self, Error> {
        let copy = dirs[dir].open_log(partition)?;
        let damage = cuts(&copy).into_iter().find(|cut| !cut.is_torn).map(|cut| cut.sentence);
        let log = copy.log;
        let newest_ms = match partition.topic_partition.topic == TRANSACTION_STATE {
            true => log.find_max_timestamp(&Limits::default())?.map(|record| record.timestamp),
            false => None,
        };
        let ended = if kept == Kept::Markers { ended(&log.producer_state()) } else { Vec::new() };
        let (offsets, open) = (log.offsets(), log.ongoing_transactions());
        Ok(Self { partition: partition.clone(), dir, offsets, open, ended, damage, newest_ms })
    }

    /// Whether a transaction is open in it.
    pub(crate) fn has_open(&self, transaction: &OngoingTransaction) -> bool {
        let is_same = |open: &OngoingTransaction| {
            (open.producer_id, open.first_offset) == (transaction.producer_id, transaction.first_offset)
        };
        self.open.iter().any(is_same)
    }
}

fn ended(producers: &ProducerStateManager) -> Vec<Ended> {
    // Only markers come from a coordinator.
    let ended = producers.entries().filter(|producer| {
        producer.coordinator_epoch() >= 0 && producer.current_txn_first_offset().is_none()
    });
    let mut ended: Vec<_> = ended
        .map(|producer| Ended {
            producer_id: producer.producer_id(),
            producer_epoch: producer.producer_epoch(),
            timestamp: producer.last_timestamp(),
        })
        .collect();
    ended.sort_unstable_by_key(|ended| ended.producer_id);
    ended
}
