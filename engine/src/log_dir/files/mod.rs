//! The names and formats of the small files in a log directory and its partitions.
//!
//! The checkpoint files (Kafka's CheckpointFile, OffsetCheckpointFile, LeaderEpochCheckpointFile) are text, with one
//! item per line:
//!
//! | line | content |
//! |---|---|
//! | 1 | version: 0 |
//! | 2 | number of entries |
//! | 3 … | one entry each |
//!
//! | file | entry |
//! |---|---|
//! | `recovery-point-offset-checkpoint`, `log-start-offset-checkpoint`, `replication-offset-checkpoint`, `cleaner-offset-checkpoint` | topic, partition, offset |
//! | `leader-epoch-checkpoint` | epoch, start offset |
//!
//! An empty file is normal: Kafka creates it before it has anything to store. Reading keeps at most a fixed
//! multiple of the file's size in memory.
//!
//! The identity files are:
//!
//! | file | content |
//! |---|---|
//! | `meta.properties` | Java properties: `version`, `node.id` (version 0: `broker.id`), `cluster.id`, `directory.id` |
//! | `partition.metadata` | `version: 0`, line feed, `topic_id: ` and 22 characters, no line feed |
//! | `.kafka_cleanshutdown` | `{"version":0,"brokerEpoch":N}`; up to Kafka 3.6 no bytes |
//!
//! [`layout`] has the file names.

pub(crate) mod change_file;
pub(crate) mod directory_name;
pub(crate) mod guard;
pub(crate) mod identity;
pub mod layout;
pub(crate) mod offset_checkpoint;
pub(crate) mod recorded_owner;
pub(crate) mod settings_file;
pub(crate) mod topic_policy;

pub(crate) use identity::{CleanShutdown, PartitionMetadata};
pub use identity::{IdentityError, MetaProperties, NotAUuid, Uuid};
pub(crate) use offset_checkpoint::OffsetCheckpoint;

pub use crate::log::{CheckpointError, LeaderEpochCheckpoint, LeaderEpochEntry};
