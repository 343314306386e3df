//! Replica assignments and dynamic settings from the KRaft metadata log, `__cluster_metadata-0`, and its snapshots.
//!
//! A record value starts with three varints: frame version 1, record type and record version (MetadataRecordSerde).
//!
//! | Record type | Fields that are read |
//! |---|---|
//! | 2, TopicRecord | name (its length plus one as a varint, then the bytes), topic id |
//! | 3, PartitionRecord | partition (i32), topic id (16 bytes), replicas, three more such arrays, three i32, the directories (from version 1) |
//! | 4, ConfigRecord | resource type (i8), resource name, name, value (null deletes the setting) |
//! | 5, PartitionChangeRecord | partition, topic id, tagged fields (count, then tag, length and bytes); tag 2 is replicas, 8 directories |
//! | 9, RemoveTopicRecord | topic id |
//! | 12, FeatureLevelRecord | name, level (i16) |
//!
//! Replicas are a compact array: the count plus one as a varint, then one i32 broker id each. Directories are an array
//! with the `directory.id` of each replica.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, ErrorKind};
use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use super::truncations::truncations;
use crate::format::batch::{BatchFrame, Decompressor, Limits};
use crate::format::error::Error;
use crate::format::offsets_log::FormatError;
use crate::format::offsets_log::wire::Reader;
use crate::format::types::{Offset, TopicPartition};
use crate::log_dir::files::layout::PARTITION_METADATA;
use crate::log_dir::files::{PartitionMetadata, Uuid};
use crate::log_dir::{LogDir, PartitionDir};
use crate::read_committed::Isolation;
use crate::sys::io::Storage;
use crate::sys::io::storage::read_small;

pub(crate) const METADATA_LOG: &str = "__cluster_metadata-0";
const PARTITION_METADATA_BYTES_MAX: usize = 1 << 20;
const FRAME_VERSION: i32 = 1;
const TOPIC_RECORD: i32 = 2;
const PARTITION_RECORD: i32 = 3;
const CONFIG_RECORD: i32 = 4;
const PARTITION_CHANGE_RECORD: i32 = 5;
const REMOVE_TOPIC_RECORD: i32 = 9;
const FEATURE_LEVEL_RECORD: i32 = 12;
const REPLICAS_TAG: u32 = 2;
const DIRECTORIES_TAG: u32 = 8;
/// Lower directory ids have a special meaning, such as "lost" (DirectoryId.reserved).
pub(crate) const DIRECTORY_ID_MIN: u128 = 100;
const TOPIC_RESOURCE: u8 = 2;
const BROKER_RESOURCE: u8 = 4;

/// Returns the ids of the brokers that host `partition`, according to the metadata log in `dir`.
///
/// The result is `None` if `dir` has no metadata log, or the partition's topic id is missing or not in that log.
///
/// # Errors
/// [`Error::Io`] or [`Error::Corrupt`] if the topic id or any part of the metadata log cannot be read.
pub fn assigned_replicas(dir: &LogDir, partition: &PartitionDir) -> Result<Option<Vec<i32>>, Error> {
    let Some(assignments) = Assignments::read(dir)? else { return Ok(None) };
    if assignments.is_partial {
        let cause = io::Error::other("its latest snapshot or some of its records are missing or unreadable");
        return Err(Error::io("read", dir.root().join(METADATA_LOG))(cause));
    }

    let path = partition.path.join(PARTITION_METADATA);
    let bytes = match read_small(&**dir.storage(), &path, PARTITION_METADATA_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("read", path)(error)),
    };
    let metadata = PartitionMetadata::parse(&bytes).map_err(io::Error::other);
    let topic_id = metadata.map_err(Error::io("read", path))?.topic_id;
    Ok(assignments.replicas(topic_id, partition.topic_partition.partition).map(<[i32]>::to_vec))
}

/// Whether a directory has a metadata log. A symlink to a disk that is not mounted is an error.
pub(crate) fn has_metadata_log(dir: &LogDir) -> Result<bool, Error> {
    if dir.has_file(METADATA_LOG)? {
        return Ok(true);
    }
    // A symlink without a target still appears in the listing. A failed listing is ignored: if the input is a copy of
    // one partition, the user may not be allowed to list its parent directory.
    let entries = dir.storage().list(dir.root()).unwrap_or_default();
    if entries.iter().any(|entry| entry.name == METADATA_LOG) {
        let cause = io::Error::other("it is a symlink whose target does not exist");
        return Err(Error::io("open", dir.root().join(METADATA_LOG))(cause));
    }
    Ok(false)
}

/// The ids that the cluster metadata and the replicas in `dirs` give each topic name. A name has several if the topic was
/// created again, and some files are older than that. A file that cannot be read adds no id.
pub fn topic_ids_in(dirs: &[LogDir]) -> BTreeMap<String, BTreeSet<Uuid>> {
    let mut ids = BTreeMap::<_, BTreeSet<_>>::new();
    for dir in dirs {
        let metadata = Assignments::read(dir).ok().flatten().unwrap_or_default();
        for (id, topic) in metadata.topics {
            ids.entry(topic.name).or_default().insert(id);
        }
        for partition in dir.partitions() {
            let Some(id) = Assignments::topic_id(dir, partition) else { continue };
            ids.entry(partition.topic_partition.topic.clone()).or_default().insert(id);
        }
    }
    ids
}

/// The replicas of every partition of a cluster, as one node last knew them.
#[derive(Clone, Debug, Default)]
pub struct Assignments {
    topics: HashMap<Uuid, Topic>,
    /// Unix time in ms of the last record. Even an idle controller writes two records each second, so this is about
    /// when the node stopped.
    newest_ms: i64,
    /// Whether some records could not be read, so that any assignment may be absent or old.
    is_partial: bool,
    metadata_version: Option<i16>,
    /// Values by name, for each resource type and name. The brokers' default has an empty resource name.
    settings: HashMap<(u8, String), BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default)]
struct Topic {
    name: String,
    /// Broker ids by partition number.
    replicas: BTreeMap<i32, Vec<i32>>,
    /// The directory id of each of those replicas.
    directories: BTreeMap<i32, Vec<Uuid>>,
}

/// The fields of a partition that a record sets.
#[derive(Default)]
struct Placement {
    replicas: Option<Vec<i32>>,
    directories: Option<Vec<Uuid>>,
}

impl Assignments {
    /// Reads the latest snapshot of the metadata log in `dir` and the records after it. `None` if there is no such log.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::Corrupt`].
    pub fn read(dir: &LogDir) -> Result<Option<Self>, Error> {
        let storage = dir.storage();
        let directory = dir.root().join(METADATA_LOG);
        if !has_metadata_log(dir)? {
            return Ok(None);
        }

        let (snapshot_end, snapshot) = newest_snapshot(&**storage, &directory).unwrap_or_default();
        let mut assignments = Self::default();
        if assignments.apply_snapshot(&snapshot).is_none() {
            assignments.is_partial = true;
        }

        // The records after the snapshot bring the state up to date, unless some of them are lost.
        let metadata_dir = LogDir::open(Arc::clone(storage), &directory)?;
        if let Some(partition) = metadata_dir.partitions().first() {
            let copy = metadata_dir.open_log(partition)?;
            // A torn tail is normal after a crash. Any other range that recovery would truncate is corruption.
            let is_corrupt = truncations(&metadata_dir, &copy).any(|(_, is_torn)| !is_torn);
            let lost = metadata_dir.missing_records(partition)?;
            let has_loss = lost.is_some_and(|lost| lost.offsets.end > snapshot_end);
            assignments.is_partial |= is_corrupt || has_loss || snapshot_end < copy.log.log_start_offset();

            // The snapshot may be newer than the log's end.
            let mut records = copy.log.view().into_records(snapshot_end, Isolation::ReadUncommitted);
            while let Some(record) = records.next()? {
                assignments.apply(record.value.unwrap_or_default());
                assignments.newest_ms = record.timestamp;
            }
        }
        Ok(Some(assignments))
    }

    /// The topic id in a partition's `partition.metadata`.
    pub fn topic_id(dir: &LogDir, partition: &PartitionDir) -> Option<Uuid> {
        Some(dir.read_optional(&partition.path.join(PARTITION_METADATA), PartitionMetadata::parse)?.topic_id)
    }

    /// The brokers that host a partition; `None` if the cluster does not have it.
    pub fn replicas(&self, topic_id: Uuid, partition: i32) -> Option<&[i32]> {
        self.topics.get(&topic_id)?.replicas.get(&partition).map(Vec::as_slice)
    }

    /// The `directory.id` of the disk on which the controller expects a broker's replica, if it has recorded one.
    pub fn directory(&self, topic_id: Uuid, partition: i32, broker: i32) -> Option<Uuid> {
        let position = self.replicas(topic_id, partition)?.iter().position(|replica| *replica == broker)?;
        let id = *self.topics.get(&topic_id)?.directories.get(&partition)?.get(position)?;
        (u128::from_be_bytes(id.0) >= DIRECTORY_ID_MIN).then_some(id)
    }

    /// The number of partitions of a topic; `None` if the cluster does not have it.
    pub fn partition_count(&self, topic_id: Uuid) -> Option<NonZero<u32>> {
        NonZero::new(u32::try_from(self.topics.get(&topic_id)?.replicas.len()).ok()?)
    }

    /// The level of the feature `metadata.version`. Every broker is at least as new as the release that added it.
    pub fn metadata_version(&self) -> Option<i16> {
        self.metadata_version
    }

    /// A topic's own value of a setting; `None` if it has the brokers' default.
    pub fn topic_setting(&self, topic: &str, name: &str) -> Option<&str> {
        self.setting(TOPIC_RESOURCE, topic, name)
    }

    /// Whether the cluster has a topic of this name.
    pub fn has_topic(&self, name: &str) -> bool {
        self.topics.values().any(|topic| topic.name == name)
    }

    /// The dynamic value of a broker's `log.*` setting; `None` if `server.properties` decides.
    pub fn cleaner_setting(&self, broker: i32, name: &str) -> Option<&str> {
        self.setting(BROKER_RESOURCE, &broker.to_string(), name)
            .or_else(|| self.setting(BROKER_RESOURCE, "", name))
    }

    fn setting(&self, kind: u8, resource: &str, name: &str) -> Option<&str> {
        self.settings.get(&(kind, resource.to_owned()))?.get(name).map(String::as_str)
    }

    /// The partitions that a broker hosts, in arbitrary order.
    pub fn hosted_by(&self, broker: i32) -> impl Iterator<Item = TopicPartition> {
        self.topics.values().flat_map(move |topic| {
            let hosted = topic.replicas.iter().filter(move |(_, brokers)| brokers.contains(&broker));
            hosted.map(|(number, _)| TopicPartition::new(&topic.name, *number))
        })
    }

    /// If `dirs` are only part of a cluster, returns the Unix time in ms at which the first of their brokers stopped.
    /// They are only part of it if a replicated partition has a replica on a broker that is not among `dirs`.
    pub(crate) fn partial_cluster_stopped_ms(dirs: &[LogDir]) -> Option<i64> {
        let given: Vec<_> = dirs.iter().filter_map(|dir| dir.meta_properties()?.node_id).collect();
        let has_replica_elsewhere = |assignments: &Self| {
            let mut replicas = assignments.topics.values().flat_map(|topic| topic.replicas.values());
            replicas.any(|brokers| brokers.len() > 1 && brokers.iter().any(|broker| !given.contains(broker)))
        };
        let readable = dirs.iter().filter_map(|dir| Self::read(dir).ok()?);
        readable.filter(has_replica_elsewhere).map(|assignments| assignments.newest_ms).min()
    }

    /// Applies the batches of a snapshot. Returns `None` at the first corrupt one.
    fn apply_snapshot(&mut self, mut bytes: &[u8]) -> Option<()> {
        let mut decompressor = Decompressor::new();
        while !bytes.is_empty() {
            let (frame, rest) = BatchFrame::parse(bytes).ok()?;
            bytes = rest;
            let batch = frame.verify().ok()?;
            let records = batch.records(&mut decompressor, &Limits::default()).ok()?;
            if frame.is_control() {
                continue;
            }
            for record in records {
                self.apply(record.ok()?.value.unwrap_or_default());
            }
        }
        Some(())
    }

    /// Applies a record, unless it is malformed. All its fields are read first, so a record is never partly applied.
    fn apply(&mut self, value: &[u8]) {
        if let Some((record_type, mut fields)) = unframe(value) {
            let _ = self.apply_fields(record_type, &mut fields);
        }
    }

    fn apply_fields(&mut self, record_type: i32, fields: &mut Reader<'_>) -> Result<(), FormatError> {
        match record_type {
            TOPIC_RECORD => {
                let name = fields.text("name")?;
                let topic_id = Uuid(fields.array("topic id")?);
                self.topics.entry(topic_id).or_default().name = name;
            }
            FEATURE_LEVEL_RECORD => {
                let name = fields.text("name")?;
                let level = i16::from_be_bytes(fields.array("level")?);
                if name == "metadata.version" {
                    self.metadata_version = Some(level);
                }
            }
            CONFIG_RECORD => self.apply_setting(fields)?,
            REMOVE_TOPIC_RECORD => {
                if let Some(topic) = self.topics.remove(&Uuid(fields.array("topic id")?)) {
                    self.settings.remove(&(TOPIC_RESOURCE, topic.name));
                }
            }
            PARTITION_RECORD | PARTITION_CHANGE_RECORD => {
                let partition = fields.i32("partition")?;
                let topic_id = Uuid(fields.array("topic id")?);
                let Placement { replicas, directories } = if record_type == PARTITION_RECORD {
                    placement(fields)?
                } else {
                    changed_placement(fields)?
                };
                if let Some(replicas) = replicas {
                    self.topics.entry(topic_id).or_default().replicas.insert(partition, replicas);
                }
                if let Some(directories) = directories {
                    self.topics.entry(topic_id).or_default().directories.insert(partition, directories);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn apply_setting(&mut self, fields: &mut Reader<'_>) -> Result<(), FormatError> {
        let [kind] = fields.array("resource type")?;
        let resource = fields.text("resource name")?;
        let name = fields.text("name")?;
        let value = fields.nullable_text("value")?;
        // Of a broker's settings keep only `log.*`, because the others can be passwords.
        if kind == TOPIC_RESOURCE || name.starts_with("log.") {
            let settings = self.settings.entry((kind, resource)).or_default();
            match value {
                Some(value) => settings.insert(name, value),
                None => settings.remove(&name),
            };
        }
        Ok(())
    }
}

/// End offset and contents of the latest snapshot, named `OFFSET-EPOCH.checkpoint`.
fn newest_snapshot(storage: &dyn Storage, directory: &Path) -> Option<(Offset, Vec<u8>)> {
    let names = storage.list(directory).ok()?.into_iter().filter_map(|entry| entry.name.into_string().ok());
    let ((end, _), name) = names.filter_map(|name| Some((snapshot_id(&name)?, name))).max()?;
    Some((end, read_small(storage, &directory.join(name), i32::MAX as usize).ok()?))
}

/// The end offset and the epoch in the name of a snapshot.
pub(crate) fn snapshot_id(name: &str) -> Option<(Offset, i32)> {
    let (offset, epoch) = name.strip_suffix(".checkpoint")?.split_once('-')?;
    let is_padded = offset.len() == 20 && epoch.len() == 10;
    is_padded.then_some((Offset(offset.parse().ok()?), epoch.parse().ok()?))
}

/// Checks the frame of a record's value. Its type and fields depend on the Kafka version, so they are not checked.
pub(crate) fn check_metadata_record(value: Option<&[u8]>) -> Result<(), &'static str> {
    let value = value.ok_or("a metadata record has no value")?;
    match unframe(value) {
        Some(_) => Ok(()),
        None => Err("a metadata record does not begin with frame version 1, its type and its version"),
    }
}

/// The type of a record and a reader of its fields; `None` if its frame is malformed.
fn unframe(value: &[u8]) -> Option<(i32, Reader<'_>)> {
    let is_flexible = true;
    let mut fields = Reader::new(value, is_flexible);
    let frame_version = fields.varint("frame version").ok()?;
    let record_type = fields.varint("record type").ok()?;
    fields.varint("record version").ok()?;
    (frame_version == FRAME_VERSION).then_some((record_type, fields))
}

/// The number of elements of the array that follows; `None` if it is null.
fn array_length(fields: &mut Reader<'_>, name: &'static str) -> Result<Option<usize>, FormatError> {
    let is_string = false;
    fields.length(is_string, name)
}

/// An array of broker ids; `None` if it is null.
fn brokers(fields: &mut Reader<'_>) -> Result<Option<Vec<i32>>, FormatError> {
    let Some(count) = array_length(fields, "replicas")? else { return Ok(None) };
    let mut brokers = Vec::new();
    for _ in 0..count {
        brokers.push(fields.i32("a replica")?);
    }
    Ok(Some(brokers))
}

/// An array of directory ids; `None` if it is null.
fn directories(fields: &mut Reader<'_>) -> Result<Option<Vec<Uuid>>, FormatError> {
    let Some(count) = array_length(fields, "directories")? else { return Ok(None) };
    (0..count).map(|_| fields.array("a directory").map(Uuid)).collect::<Result<_, _>>().map(Some)
}

/// Reads the rest of a PartitionRecord, starting at its `replicas` field.
fn placement(fields: &mut Reader<'_>) -> Result<Placement, FormatError> {
    let replicas = brokers(fields)?;
    Ok(Placement { replicas, directories: directories_after_replicas(fields) })
}

/// Skips the fields of a PartitionRecord between its replicas and its directories, and reads the directories. Returns
/// `None` if they are null, or if a field is malformed.
fn directories_after_replicas(fields: &mut Reader<'_>) -> Option<Vec<Uuid>> {
    // Skip the ISR, the replicas being removed and the replicas being added.
    for _ in 0..3 {
        brokers(fields).ok()?;
    }
    fields.array::<12>("leader and epochs").ok()?;
    // Version 0 has the count of its tagged fields here, which reads as a null or an empty array.
    directories(fields).ok()?
}

/// Reads the tagged fields of a PartitionChangeRecord.
fn changed_placement(fields: &mut Reader<'_>) -> Result<Placement, FormatError> {
    let mut changed = Placement::default();
    // The closure returns whether it has read the field. The reader skips the other fields.
    fields.tagged_fields(|tag, field| {
        match tag {
            REPLICAS_TAG => changed.replicas = brokers(field)?,
            DIRECTORIES_TAG => changed.directories = directories(field)?,
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    Ok(changed)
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
    fn records_from_kafka_give_the_assigned_replicas() {
        let topic_id = Uuid(std::array::from_fn(|at| at as u8 + 1));
        let replicas = |message: &[u8], topic_id, partition| {
            let mut all = Assignments::default();
            all.apply(message);
            all.replicas(topic_id, partition).map(<[i32]>::to_vec)
        };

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
            // PartitionChangeRecord: one changes only the ISR, one also the replicas.
            (format!("010502{id}0200050200000001010400000001"), None),
            (format!("010502{id}040005020000012c0205020000012c030101040101"), Some(vec![300])),
            // TopicRecord
            ("01020002740102030405060708090a0b0c0d0e0f1000".to_owned(), None),
        ];

        let mut all = Assignments::default();
        for (hex, expected) in cases {
            let message = bytes(&hex);
            all.apply(&message);
            assert_eq!(replicas(&message, topic_id, 3), expected, "{hex}");
            assert_eq!(replicas(&message, topic_id, 4), None);
            assert_eq!(replicas(&message, Uuid([1; 16]), 3), None);
            for len in 0..message.len() {
                // A truncated record must not yield different replicas.
                let truncated = replicas(&message[..len], topic_id, 3);
                assert!(truncated.is_none() || truncated == expected, "{hex}, {len} bytes");
            }
        }

        assert_eq!(Vec::from_iter(all.hosted_by(300)), [TopicPartition::new("t", 3)]);
        assert_eq!(all.hosted_by(1).count(), 0);
        // RemoveTopicRecord
        all.apply(&bytes("0109000102030405060708090a0b0c0d0e0f1000"));
        assert_eq!(all.replicas(topic_id, 3), None);
    }
}
