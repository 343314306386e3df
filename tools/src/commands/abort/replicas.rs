//! Which brokers have a replica of a partition. Every broker keeps the cluster's metadata log in one of its log directories, as
//! `__cluster_metadata-0`, with snapshots of what its first part amounts to (KRaft).
//!
//! The value of a record is a message: 1, its number and its version as varints, then its fields (MetadataRecordSerde).
//!
//! | message | fields, as far as they are read |
//! |---|---|
//! | 3, PartitionRecord | partition (i32), topic id (16 bytes), replicas |
//! | 5, PartitionChangeRecord | partition, topic id, tagged fields: their number, and of each tag, length and bytes; 2 are the replicas |
//!
//! Replicas are their number plus one as a varint, and an i32 for each: the id of its broker.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive::log_dir::checkpoint::{PartitionMetadata, Uuid};
use redrive::producer_state::Isolation;
use redrive::types::Offset;

const METADATA_LOG: &str = "__cluster_metadata-0";
const PARTITION_RECORD: u64 = 3;
const PARTITION_CHANGE_RECORD: u64 = 5;
const REPLICAS_TAG: u64 = 2;

/// A partition as the metadata log names it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Named {
    topic_id: Uuid,
    partition: i32,
}

impl Named {
    /// From a partition's folder; `None` where it does not have the id of its topic.
    pub(super) fn of(folder: &Path, partition: i32) -> Option<Self> {
        let file = fs::read(folder.join("partition.metadata")).ok()?;
        Some(Self { topic_id: PartitionMetadata::parse(&file).ok()?.topic_id, partition })
    }

    /// The brokers that have a replica, by the metadata log of a log directory; `None` where it has none, or that does not
    /// know the partition.
    pub(super) fn replicas(self, root: &Path) -> Result<Option<Vec<i32>>, Error> {
        let folder = root.join(METADATA_LOG);
        if !folder.is_dir() {
            return Ok(None);
        }
        let (mut from, mut replicas) = (Offset(0), None);
        if let Some((end, bytes)) = newest_snapshot(&folder) {
            from = end;
            replicas = self.in_snapshot(&bytes);
        }
        let dir = LogDir::open(Arc::new(FileSystem), &folder)?;
        let Some(partition) = dir.partitions().first() else { return Ok(replicas) };
        let mut records = dir.open_log(partition)?.log.records(from, Isolation::ReadUncommitted);
        while let Some(record) = records.next()? {
            replicas = record.value.and_then(|value| self.in_message(value)).or(replicas);
        }
        Ok(replicas)
    }

    /// A snapshot is a file of batches. What lies behind one that cannot be read is not known.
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

    /// The replicas of the partition, if a message gives it others.
    fn in_message(self, mut message: &[u8]) -> Option<Vec<i32>> {
        let message = &mut message;
        let [frame, number, _version] = [varint(message)?, varint(message)?, varint(message)?];
        let is_meant = frame == 1
            && [PARTITION_RECORD, PARTITION_CHANGE_RECORD].contains(&number)
            && number_of(message)? == self.partition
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

/// The offset up to which the newest snapshot goes, and its bytes. Its name has that offset and an epoch.
fn newest_snapshot(folder: &Path) -> Option<(Offset, Vec<u8>)> {
    let names = fs::read_dir(folder).ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let snapshots = names.filter_map(|name| {
        let (offset, epoch) = name.strip_suffix(".checkpoint")?.split_once('-')?;
        Some((offset.parse::<i64>().ok()?, epoch.parse::<i32>().ok()?, name.clone()))
    });
    let (offset, _, name) = snapshots.max()?;
    Some((Offset(offset), fs::read(folder.join(name)).ok()?))
}

fn brokers(bytes: &mut &[u8]) -> Option<Vec<i32>> {
    (1..varint(bytes)?).map(|_| number_of(bytes)).collect()
}

fn number_of(bytes: &mut &[u8]) -> Option<i32> {
    Some(i32::from_be_bytes(bytes.split_off(..4)?.try_into().ok()?))
}

/// Seven bits a byte, the lowest first; a byte with the highest bit is followed by another.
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
        let named = Named { topic_id, partition: 3 };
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
            assert_eq!(Named { partition: 4, ..named }.in_message(&message), None);
            assert_eq!(Named { topic_id: Uuid([1; 16]), ..named }.in_message(&message), None);
            for len in 0..message.len() {
                // Cut short it is no other one.
                let cut = named.in_message(&message[..len]);
                assert!(cut.is_none() || cut == expected, "{hex}, {len} bytes");
            }
        }
    }
}
