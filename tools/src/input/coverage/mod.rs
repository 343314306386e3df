//! The account of what a command saw of a log: which offsets, and why not the others.
//!
//! A command gets a [`Coverage`] for each partition that it opens or loads, and narrows it to what the user asked for. Its
//! warnings, the JSON field `coverage` and its exit status all come from that value. [`TopicPartitions`] does the same for
//! the partitions of a topic that the input lacks.

mod account;
mod evidence;
mod topic;

pub(crate) use account::{Coverage, Reason};
pub(crate) use evidence::Evidence;
pub(crate) use topic::{TopicPartitions, missing_partitions};
