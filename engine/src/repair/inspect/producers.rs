//! The transactional producers of a data partition.

use std::collections::BTreeMap;

use super::inspector::ReplicaRead;
use super::truncations::truncations;
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log::LogOffsets;
use crate::log::producer_state::OngoingTransaction;
use crate::log_dir::{LogCopy, LogDir, PartitionDir};
use crate::sys::cold::ColdCollect;

pub(super) type DataPartitions<'a> = BTreeMap<TopicPartition, Producers<'a>>;

/// Whether to read the latest marker of each producer that has no open transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LatestMarkers {
    Read,
    Skip,
}

/// The open transactions and latest markers of one replica.
#[derive(Debug)]
pub(crate) struct Producers<'a> {
    pub(crate) dir: &'a LogDir,
    pub(crate) partition: &'a PartitionDir,
    pub(super) offsets: LogOffsets,
    /// Sorted by first offset.
    pub(crate) open: Vec<OngoingTransaction>,
    /// Epoch and timestamp of the latest marker of each producer without an open transaction, if requested.
    pub(crate) markers: BTreeMap<ProducerId, (i16, i64)>,
    pub(crate) newest_marker_ms: Option<i64>,
    /// Why the log is incomplete.
    pub(crate) damage: Option<String>,
}

impl<'a> Producers<'a> {
    pub(super) fn read(
        dir: &'a LogDir,
        partition: &'a PartitionDir,
        latest_markers: LatestMarkers,
    ) -> Result<Self, Error> {
        let (copy, damage) = open_log(dir, partition)?;
        let state = (latest_markers == LatestMarkers::Read).then(|| copy.log.producer_state()).transpose()?;
        // Only a marker sets a producer's coordinator epoch, so a producer that has one has had a marker.
        let markers: BTreeMap<_, _> = (state.iter().flat_map(|state| state.entries()))
            .filter(|entry| entry.coordinator_epoch() >= 0 && entry.current_txn_first_offset().is_none())
            .map(|entry| (entry.producer_id(), (entry.producer_epoch(), entry.last_timestamp())))
            .cold_collect();
        let newest_marker_ms = markers.values().map(|(_, timestamp)| *timestamp).max();
        let offsets = copy.log.offsets();
        let open = copy.log.ongoing_transactions();
        Ok(Self { dir, partition, offsets, open, markers, newest_marker_ms, damage })
    }
}

impl ReplicaRead for Producers<'_> {
    fn log_end_offset(&self) -> Offset {
        self.offsets.log_end_offset
    }

    fn is_intact(&self) -> bool {
        self.damage.is_none()
    }
}

/// Opens a log, with the damage that has left it incomplete, if any. A check that cannot run is an error, not damage.
pub(super) fn open_log(dir: &LogDir, partition: &PartitionDir) -> Result<(LogCopy, Option<String>), Error> {
    let copy = dir.open_log(partition)?;
    // A torn tail is normal after a crash, so it does not count as damage.
    let corruption = truncations(dir, &copy).find(|(_, is_torn)| !is_torn);
    let damage = match corruption {
        Some((message, _)) => Some(message),
        None => match dir.check_complete(partition) {
            Ok(()) => None,
            Err(error) if error.is_data_error() => Some(error.to_string()),
            Err(error) => return Err(error),
        },
    };
    Ok((copy, damage))
}
