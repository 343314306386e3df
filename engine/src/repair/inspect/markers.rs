//! Lookup of the markers that prepared transactions wait for.

use std::collections::BTreeMap;

use super::coordinators::partitions_of;
use super::inspector::{Inspector, ReplicaRead};
use super::producers::open_log;
use crate::format::error::Error;
use crate::format::transaction_log::TransactionMetadata;
use crate::format::types::{Offset, TopicPartition};
use crate::log_dir::Completion;

/// The state of a transaction's marker in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MarkerState {
    /// The partition was read.
    Checked(Completion),
    /// The partition is not among the inputs.
    Absent,
    /// The partition is unreadable or incomplete.
    #[non_exhaustive]
    Unreadable {
        /// The error's message.
        reason: String,
        /// Whether the cause is in the data, as for [`Error::is_data_error`].
        is_data_error: bool,
    },
}

impl Inspector {
    /// Looks up the markers of transactions in `PrepareCommit` or `PrepareAbort`, returning one map per transaction.
    /// Opens only the partitions that they include, each once.
    ///
    /// # Errors
    /// [`Error::ClusterMismatch`], [`Error::Cancelled`].
    pub fn markers(
        &self,
        transactions: &[TransactionMetadata],
    ) -> Result<Vec<BTreeMap<TopicPartition, MarkerState>>, Error> {
        let mut markers = vec![BTreeMap::new(); transactions.len()];
        // For each partition, the indexes of the transactions that wait for a marker in it.
        let mut waiting: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (number, transaction) in transactions.iter().enumerate() {
            for name in partitions_of(transaction) {
                markers[number].insert(name.clone(), MarkerState::Absent);
                waiting.entry(name).or_default().push(number);
            }
        }

        let select = |name: &TopicPartition| waiting.contains_key(name);
        let (reads, _) = self.read_partitions(select, |dir, partition| {
            let (copy, damage) = open_log(dir, partition)?;
            let log = copy.completions()?;
            let found =
                waiting[&partition.topic_partition].iter().map(|number| log.of(&transactions[*number]));
            Ok(Lookup { end: copy.log.log_end_offset(), found: found.collect::<Result<_, _>>()?, damage })
        })?;

        // A marker that was found counts even in a damaged log. Its absence counts only in an intact log.
        for (name, read) in reads {
            for (index, number) in waiting[&name].iter().enumerate() {
                let state = match read.as_ref().map(|lookup| (lookup.found[index], &lookup.damage)) {
                    Ok((found @ Completion::Written(_), _) | (found, None)) => MarkerState::Checked(found),
                    Ok((_, Some(damage))) => {
                        MarkerState::Unreadable { reason: damage.clone(), is_data_error: true }
                    }
                    Err(error) => MarkerState::Unreadable {
                        reason: error.to_string(),
                        is_data_error: error.is_data_error(),
                    },
                };
                markers[*number].insert(name.clone(), state);
            }
        }
        Ok(markers)
    }
}

/// What one replica shows about the markers that are awaited in its partition.
struct Lookup {
    end: Offset,
    /// One result for each transaction that waits for this partition, in the order of the transactions.
    found: Vec<Completion>,
    damage: Option<String>,
}

impl ReplicaRead for Lookup {
    fn log_end_offset(&self) -> Offset {
        self.end
    }

    fn is_intact(&self) -> bool {
        self.damage.is_none()
    }
}
