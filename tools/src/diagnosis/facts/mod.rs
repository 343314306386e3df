//! The facts about a topic that its records do not show: its settings, its replicas, and their sizes and log starts.
//! Commands such as `profile` and `probe` need them to decide whether a restart is safe, and all gather them here.
//!
//! [`Facts`] come from a live cluster or from [`Directories`]. They also list which facts that source could not supply.
//! [`LostStart`] decides whether a coordinator's state survives its next load. [`Deadline`] computes when a coordinator
//! ends a transaction.
//!
//! Read `topic` and `settings` for what is gathered, `cluster` and `directories` for how, and then `lost_start`, which
//! uses `memory`, `lost_files` and `commit_again`.

mod cluster;
mod commit_again;
mod deadline;
mod directories;
mod lost_files;
mod lost_start;
mod memory;
mod settings;
mod topic;

pub(crate) use deadline::Deadline;
pub(crate) use directories::{Directories, METADATA_TOPIC, node_id};
pub(crate) use lost_files::{FileLoss, LostFiles};
pub(crate) use lost_start::{LossFlags, LostStart};
pub(crate) use settings::{CLEANER_RATE, DIRTY_RATIO, SEGMENT_BYTES, Settings};
pub(crate) use topic::{Facts, PartitionFacts, Subject, Unchecked, broker_names};
