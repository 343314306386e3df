//! Replica assignments from the KRaft metadata log, `__cluster_metadata-0`, and its snapshots.
//!
//! A record value starts with three varints: frame version 1, record type and record version (MetadataRecordSerde).
//!
//! | Record type | Fields that are read |
//! |---|---|
//! | 3, PartitionRecord | partition (i32), topic id (16 bytes), replicas |
//! | 5, PartitionChangeRecord | partition, topic id, tagged fields (count, then tag, length and bytes); tag 2 is replicas |
//!
//! Replicas are a compact array: the count plus one as a varint, then one i32 broker id each.

use std::path::Path;
use std::sync::Arc;

use crate::batch::{BatchFrame, Decompressor, Limits};
use crate::error::Error;
use crate::io::{Storage, read_small};
use crate::log_dir::checkpoint::{PartitionMetadata, Uuid};
use crate::log_dir::layout::PARTITION_METADATA;
use crate::log_dir::{LogDir, PartitionDir};
use crate::producer_state::Isolation;
use crate::types::Offset;

pub(super) const METADATA_LOG: &str = "__cluster_metadata-0";
const PARTITION_RECORD: u64 = 3;
const PARTITION_CHANGE_RECORD: u64 = 5;
const REPLICAS_TAG: u64 = 2;

/// Returns the ids of the brokers that host `partition`, according to the metadata log in `dir`.
///
/// The result is `None` if `dir` has no metadata log, or the partition's topic id is missing or not in that log.
///
/// # Errors
/// [`Error::Io`] or [`Error::Corrupt`] if the metadata log cannot be read.
pub fn assigned_replicas(dir: &LogDir, partition: &PartitionDir) -> Result<Option<Vec<i32>>, Error> {
    let (storage, folder) = (dir.storage(), dir.root().join(METADATA_LOG));
    let metadata = dir.read_optional(&partition.path.join(PARTITION_METADATA), PartitionMetadata::parse);
    let (Some(metadata), Ok(_)) = (metadata, storage.resolve(&folder)) else { return Ok(None) };
    let id = PartitionId { topic_id: metadata.topic_id, partition: partition.topic_partition.partition };
    let (from, snapshot) = newest_snapshot(&**storage, &folder).unwrap_or_default();
    let mut replicas = id.in_snapshot(&snapshot);
    let dir = LogDir::open(Arc::clone(storage), &folder)?;
    let Some(log) = dir.partitions().first() else { return Ok(replicas) };
    let mut records = dir.open_log(log)?.log.records(from, Isolation::ReadUncommitted);
    while let Some(record) = records.next()? {
        replicas = record.value.and_then(|value| id.in_message(value)).or(replicas);
    }
    Ok(replicas)
}

#[derive(Clone, Copy, Debug)]
struct PartitionId {
    topic_id: Uuid,
    partition: i32,
}

impl PartitionId {
    /// Reads the batches of a snapshot up to the first corrupt one.
    fn in_snapshot(self, mut bytes: &[u8]) -> Option<Vec<i32>> {
        let (mut replicas, mut decompressor) = (None, Decompressor::new());
        while let Ok((frame, rest)) = BatchFrame::parse(bytes) {
            bytes = rest;
            let Ok(batch) = frame.verify() else { break };
            let Ok(records) = batch.records(&mut decompressor, &Limits::default()) else { break };
            let values = records.map_while(Result::ok).filter_map(|record| record.value);
            if !frame.is_control() {
                replicas = values.filter_map(|value| self.in_message(value)).last().or(replicas);
            }
        }
        replicas
    }

    /// The partition's new replicas, if this record assigns any.
    fn in_message(self, mut message: &[u8]) -> Option<Vec<i32>> {
        let message = &mut message;
        let [frame, number, _version] = [varint(message)?, varint(message)?, varint(message)?];
        let is_meant = frame == 1
            && [PARTITION_RECORD, PARTITION_CHANGE_RECORD].contains(&number)
            && int32(message)? == self.partition
            && message.split_off(..16)? == self.topic_id.0;
        if !is_meant {
            return None;
        }
        if number == PARTITION_RECORD {
            return brokers(message);
        }
        for _ in 0..varint(message)? {
            let (tag, length) = (varint(message)?, varint(message)?);
            let mut field = message.split_off(..usize::try_from(length).ok()?)?;
            if tag == REPLICAS_TAG {
                return brokers(&mut field);
            }
        }
        None
    }
}

/// End offset and contents of the latest snapshot, named `OFFSET-EPOCH.checkpoint`.
fn newest_snapshot(storage: &dyn Storage, folder: &Path) -> Option<(Offset, Vec<u8>)> {
    let names = storage.list(folder).ok()?.into_iter().filter_map(|entry| entry.name.into_string().ok());
    let snapshots = names.filter_map(|name| {
        let (offset, epoch) = name.strip_suffix(".checkpoint")?.split_once('-')?;
        Some((offset.parse::<i64>().ok()?, epoch.parse::<i32>().ok()?, name.clone()))
    });
    let (offset, _, name) = snapshots.max()?;
    Some((Offset(offset), read_small(storage, &folder.join(name), i32::MAX as usize).ok()?))
}

fn brokers(bytes: &mut &[u8]) -> Option<Vec<i32>> {
    (1..varint(bytes)?).map(|_| int32(bytes)).collect()
}

fn int32(bytes: &mut &[u8]) -> Option<i32> {
    Some(i32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?))
}

/// An unsigned varint.
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..35).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect()
    }

    /// As Kafka 4.4's MetadataRecordSerde writes them.
    #[test]
    fn messages_of_kafka() {
        let topic_id = Uuid(std::array::from_fn(|at| at as u8 + 1));
        let named = PartitionId { topic_id, partition: 3 };
        let id = "000000030102030405060708090a0b0c0d0e0f10";
        let cases = [
            // PartitionRecord, versions 0 and 1.
            (
                format!("010300{id}0300000001000000020200000001010100000001000000040000000500"),
                Some(vec![1, 2]),
            ),
            (
                format!(
                    "010301{id}03000000010000000202000000010101000000010000000400000005\
                     0304320ec1e75147758f3f50e8c7d41cd912cf6764b4244949a2c0a666e1120e4b00"
                ),
                Some(vec![1, 2]),
            ),
            // PartitionChangeRecord: of the replicas in sync only, and of all.
            (format!("010502{id}0200050200000001010400000001"), None),
            (format!("010502{id}040005020000012c0205020000012c030101040101"), Some(vec![300])),
            // TopicRecord
            ("01020002740102030405060708090a0b0c0d0e0f1000".to_owned(), None),
        ];
        for (hex, expected) in cases {
            let message = bytes(&hex);
            assert_eq!(named.in_message(&message), expected, "{hex}");
            assert_eq!(PartitionId { partition: 4, ..named }.in_message(&message), None);
            assert_eq!(PartitionId { topic_id: Uuid([1; 16]), ..named }.in_message(&message), None);
            for len in 0..message.len() {
                // A truncated record must not yield different replicas.
                let cut = named.in_message(&message[..len]);
                assert!(cut.is_none() || cut == expected, "{hex}, {len} bytes");
            }
        }
    }
}
