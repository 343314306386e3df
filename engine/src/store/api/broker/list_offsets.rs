//! Kafka's rules for a ListOffsets request (ReplicaManager.fetchOffset).

use std::collections::BTreeMap;

use super::broker::Broker;
use super::checks::isolation_of;
use crate::format::error::kafka;
use crate::log::ReadUpTo;
use crate::log::producer_state::Isolation;
use crate::log::segment::TimestampedRecord;
use crate::store::error::{Result, StoreError};

/// The timestamps that ask for something other than a time.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
/// The first version that can ask for `MAX_TIMESTAMP` (KIP-734).
const MAX_TIMESTAMP_VERSION: i16 = 7;
/// The first version whose response has a leader epoch.
const LEADER_EPOCH_VERSION: i16 = 4;
/// The first version whose clients know OFFSET_NOT_AVAILABLE (KIP-207).
const OFFSET_NOT_AVAILABLE_VERSION: i16 = 5;
const CONSUMER_REPLICA_ID: i32 = -1;
/// The replica id with which a tool asks any replica for its own offsets.
const DEBUGGING_REPLICA_ID: i32 = -2;
/// The bytes of a topic name that are compared to find repeated partitions: one more than the longest valid name. The
/// limit bounds the work for a request with very long names.
const NAME_BYTES_COMPARED: usize = 250;

/// The fields of a ListOffsets request that apply to all of its partitions.
#[derive(Clone, Copy, Debug)]
pub struct ListOffsetsParams {
    /// The request's version, from 1 to 7.
    pub version: i16,
    /// −1 for a consumer. Any other id sees the log up to its end. With −2, a follower answers too.
    pub replica_id: i32,
    /// 0 for `read_uncommitted`, or 1 for `read_committed`.
    pub isolation_level: i8,
}

/// One partition of a ListOffsets request.
#[derive(Clone, Copy, Debug)]
pub struct ListOffsetsPartition<'a> {
    /// The topic's name.
    pub topic: &'a str,
    /// The partition's index.
    pub partition: i32,
    /// The leader epoch that the client knows, or −1 (KIP-320).
    pub current_leader_epoch: i32,
    /// A Unix time in ms; or −1 for the latest offset, −2 for the earliest, and −3 for the record with the largest
    /// timestamp.
    pub timestamp: i64,
}

impl ListOffsetsPartition<'_> {
    /// A key that is equal for two entries of the same partition.
    fn key(&self) -> (i32, &[u8]) {
        let name = self.topic.as_bytes();
        (self.partition, &name[..name.len().min(NAME_BYTES_COMPARED)])
    }
}

impl Broker {
    /// Handles ListOffsets, and returns a result for each partition, in order. `None` means that no record matches:
    /// respond with −1 for the offset and the timestamp. A search by time blocks while it reads the log.
    ///
    /// A new leader's high watermark may be below its predecessor's. Until it has reached the log end offset of the
    /// election, the latest offset and a search that finds nothing get OFFSET_NOT_AVAILABLE (78), or
    /// LEADER_NOT_AVAILABLE (5) before version 5 (KIP-207).
    ///
    /// # Errors
    /// Those of [`leader_partition`](Self::leader_partition) and
    /// [`Log::find_by_timestamp`](crate::log::Log::find_by_timestamp); [`StoreError::Protocol`] for a repeated
    /// partition, an unknown isolation level, or a negative timestamp that the version does not have.
    #[must_use = "each partition can fail on its own; check each result"]
    pub fn list_offsets(
        &self,
        params: &ListOffsetsParams,
        partitions: &[ListOffsetsPartition<'_>],
    ) -> Vec<Result<Option<TimestampedRecord>>> {
        let mut counts = BTreeMap::new();
        for wanted in partitions {
            *counts.entry(wanted.key()).or_insert(0_usize) += 1;
        }

        let list = |wanted: &ListOffsetsPartition<'_>| {
            if counts[&wanted.key()] > 1 {
                let reason = "the request repeats this partition";
                return Err(StoreError::Protocol { code: kafka::INVALID_REQUEST, reason });
            }
            let mut found = self.find_offset(params, wanted)?;
            if let Some(found) = &mut found
                && params.version < LEADER_EPOCH_VERSION
            {
                found.leader_epoch = None;
            }
            Ok(found)
        };
        partitions.iter().map(list).collect()
    }

    fn find_offset(
        &self,
        params: &ListOffsetsParams,
        wanted: &ListOffsetsPartition<'_>,
    ) -> Result<Option<TimestampedRecord>> {
        let is_consumer = params.replica_id == CONSUMER_REPLICA_ID;
        let is_debugging = params.replica_id == DEBUGGING_REPLICA_ID;
        let partition = self.partition(wanted.topic, wanted.partition)?;
        let role = partition.role();
        let log = partition.log();
        let offsets = partition.offsets();
        // A follower does not know the current epoch, so it cannot check the client's.
        if !is_debugging || role.leader_epoch.is_some() {
            self.leader_partition(wanted.topic, wanted.partition, wanted.current_leader_epoch)?;
            // The offsets count only if they were read in this leadership.
            partition.check_role(role)?;
        }
        let start = offsets.log_start_offset;
        let isolation = isolation_of(params.isolation_level)?;
        let (end, up_to) = match isolation {
            _ if !is_consumer => (offsets.log_end_offset, ReadUpTo::LogEnd),
            Isolation::ReadCommitted => (offsets.last_stable_offset, ReadUpTo::HighWatermark),
            Isolation::ReadUncommitted => (offsets.high_watermark, ReadUpTo::HighWatermark),
        };

        let check_end_is_known = || {
            if !is_consumer || offsets.high_watermark >= role.elected_at {
                return Ok(());
            }
            let is_known_code = params.version >= OFFSET_NOT_AVAILABLE_VERSION;
            let code = if is_known_code { kafka::OFFSET_NOT_AVAILABLE } else { kafka::LEADER_NOT_AVAILABLE };
            let reason = "the new leader's high watermark has not reached the start of its epoch; retry";
            Err(StoreError::Protocol { code, reason })
        };

        let boundary =
            |offset, leader_epoch| Ok(Some(TimestampedRecord { timestamp: -1, offset, leader_epoch }));
        let found = match wanted.timestamp {
            LATEST => return check_end_is_known().and(boundary(end, role.leader_epoch)),
            EARLIEST => return boundary(start, log.leader_epochs().epoch_for_offset(start)),
            MAX_TIMESTAMP if params.version >= MAX_TIMESTAMP_VERSION => {
                log.find_max_timestamp(&log.limits())?
            }
            timestamp @ 0.. => log.find_by_timestamp(timestamp, up_to, &log.limits())?,
            _ => {
                let reason = "this version of ListOffsets has no such negative timestamp";
                return Err(StoreError::Protocol { code: kafka::UNSUPPORTED_VERSION, reason });
            }
        };
        match found {
            Some(found) if found.offset < end => Ok(Some(found)),
            _ => check_end_is_known().map(|()| None),
        }
    }
}
